# Confirms the seat before it pays, because a hold would expire if this died after the payment. The
# order's id is also the provider's idempotency key.
tenure reserve finale 1 --key "$1" true || exit
sh pay.sh "$1"; status=$?
[ $status = 100 ] && tenure pool return finale 1 --key "$1"
exit $status
