# Simulates a provider that charges once for each key, and would exit with 100 for a decline.
charge="$TENURE_JOB_KEY $1"
grep -qsx "$charge" provider.log || echo "$charge" >> provider.log
sleep "${delay:-0}"
