# Confirms the seat before it pays, because a hold would expire if this died after the payment. The
# order's id is also the provider's idempotency key. The payment is kept as long as the sale's key.
tenure reserve finale 1 --key "$1" --key-retention 90d true || exit
result=$(tenure once "finale=$1" --retention 90d --ttl "${ttl:-1m}" --wait 2m \
  --on-unknown retry --retry-failures sh charge.sh "$1") || exit
if [ "$result" = declined ]; then
  tenure pool return finale 1 --key "$1"
  exit 100
fi
