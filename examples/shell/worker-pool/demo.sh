#!/bin/bash
# A worker dies after it has sent a mail, so another one gets the same job. `tenure once` keeps that
# one from sending a second mail.
source "$(dirname "$0")/../setup.sh"

# Kill the first worker after it has sent the mail. The second one gets the job after 3 s.
tenure queue put news ada@example.org
delay=600 ttl=3s tenure queue work news --visibility 3s sh send.sh &
until grep -qs ada mails.log; do sleep 0.1; done; kill -9 $!
tenure queue work news sh send.sh &
until tenure queue jobs news --state done | grep -q done; do sleep 0.1; done
kill $!; wait $!
cat mails.log
#> may already be done: ...
#> ...
#> ada@example.org

wait
