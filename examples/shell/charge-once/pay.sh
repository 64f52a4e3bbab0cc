# Simulates a provider that charges once for each idempotency key.
grep -qsx "$TENURE_KEY" provider.log || echo "$TENURE_KEY" >> provider.log
sleep "${delay:-0}"
echo "paid"
