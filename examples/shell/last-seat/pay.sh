# Simulates a provider that charges once for each order, and would exit with 100 for a decline.
grep -qsx "$1 pays" payments.log || echo "$1 pays" >> payments.log
sleep "${delay:-0}"
