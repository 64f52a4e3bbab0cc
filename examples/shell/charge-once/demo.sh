#!/bin/bash
# A client asks you to charge an order, and the connection breaks. Its retry must not charge again.
# `tenure once` runs the charge under a key, and later calls get the stored output.
source "$(dirname "$0")/../setup.sh"

# The second call runs nothing. A payment that fails may have charged the card, and exit code 124
# reports that as an unknown outcome.
tenure once order-51 --retry-failures sh -c 'sh charge.sh 51 || exit 124'
tenure once order-51 --retry-failures sh -c 'sh charge.sh 51 || exit 124'
#> receipt for order 51
#> already done by ... ago
#> receipt for order 51

# Kill a charge in the middle. Its outcome is unknown, so the key needs a decision.
delay=600 tenure once order-52 --ttl 3s --retry-failures sh -c 'sh charge.sh 52 || exit 124' &
until grep -qs 52 charges.log; do sleep 0.1; done; kill -9 $!
tenure once order-52 --wait 1m --retry-failures sh -c 'sh charge.sh 52 || exit 124'
#> error: attempt 1 of `order-52` died or lost contact, and may have done ...

# The provider has charged this order, so record that. Otherwise you would `release` the key.
tenure once reconcile order-52 complete --body $'receipt for order 52\n'
tenure once order-52 --retry-failures sh -c 'sh charge.sh 52 || exit 124'
cat charges.log
#> decided
#> already done by ...
#> receipt for order 52
#> order 51
#> order 52

# If the provider has idempotency keys, a second attempt does no harm, so allow it.
delay=600 tenure once order-53 --ttl 3s --on-unknown retry sh -c 'sh pay.sh || exit 124' &
until [ -s provider.log ]; do sleep 0.1; done; kill -9 $!
tenure once order-53 --wait 1m --on-unknown retry --retry-failures sh -c 'sh pay.sh || exit 124'
echo "charges: $(wc -l < provider.log)"
#> paid
#> charges: 1

wait
