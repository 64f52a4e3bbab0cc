#!/bin/bash
# A worker charges a card, and dies before it can report that. The queue delivers the job again, but
# with the same effect key, so the provider charges once.
source "$(dirname "$0")/../setup.sh"

# Kill the first worker after its charge. The second `put` adds nothing, because of its key.
tenure queue put charges order-71 --key order-71
delay=600 ttl=3s tenure queue work charges --visibility 3s sh collect.sh &
until [ -s provider.log ]; do sleep 0.1; done; kill -9 $!
tenure queue work charges sh collect.sh &
until tenure queue jobs charges --state done | grep -q done; do sleep 0.1; done
tenure queue put charges order-71 --key order-71
kill $!; wait $!
echo "charges: $(grep -c order-71 provider.log)"
#> ...
#> charges: 1

wait
