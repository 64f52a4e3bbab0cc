#!/bin/bash
# A phone sends its payment again, because it got no response. `tenure gate` forwards each
# idempotency key only once, and the service needs no change. This uses the ports 8000 and 8080.
source "$(dirname "$0")/../setup.sh"

# Start the service, and the gate in front of it.
python3 shop.py 2> shop.out & shop=$!
until curl -so /dev/null 127.0.0.1:8000; do sleep 0.1; done
tenure gate http://127.0.0.1:8000 --service shop \
  --listen 127.0.0.1:8080 &> gate.out & gate=$!

# The first request is aborted after the charge, as if the phone had lost its network.
touch hang
sh buy.sh 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60 4242 &
until grep -qs 4242 charges.log; do sleep 0.1; done; kill -9 $!
rm hang
sh buy.sh 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60 4242
cat charges.log
#> {"charged": "4242"}
#> charged 4242

# Kill the service during a charge. The gate cannot know the outcome, so it forwards no retry.
key=6c84fb90-77aa-41d2-9a3e-5d0f7b2c8e14
touch hang
sh buy.sh $key 1881 > /dev/null & buy=$!
until grep -qs 1881 charges.log; do sleep 0.1; done; kill -9 $shop
wait $shop; wait $buy; rm hang
python3 shop.py 2> shop.out & shop=$!
sh buy.sh $key 1881
#> ...urn:tenure:idempotency:needs-reconcile...

# The card was charged, so set the response for the retries.
tenure gate list
tenure gate settle complete $key --status 201 \
  --body '{"charged": "1881"}'
sh buy.sh $key 1881
cat charges.log
kill $shop $gate
#> 6c84fb90-77aa-41d2-9a3e-5d0f7b2c8e14 ...
#> settled 1 of 1
#> {"charged": "1881"}
#> charged 4242
#> charged 1881

wait
