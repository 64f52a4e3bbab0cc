# Simulates a provider that charges once for each idempotency key.
read -r order
charge="$order $TENURE_JOB_KEY"
grep -qsx "$charge" provider.log || echo "$charge" >> provider.log
sleep "${delay:-0}"
