# The customer's app. It has a new random key for each purchase, and keeps it for all retries.
exec curl -s --retry 60 --retry-connrefused --retry-delay 1 -w '\n' \
  http://127.0.0.1:8080/charges -H "Idempotency-Key: $1" \
  -H 'Content-Type: application/json' -d "{\"card\": \"$2\"}"
