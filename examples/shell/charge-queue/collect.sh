#!/bin/sh
# Charges the order of a job. After a crash, `tenure once` repeats the charge for 23 hours. Then it
# needs a decision, because the provider may have forgotten the key.
read -r order
tenure once "charge=$TENURE_JOB_KEY" --ttl "${ttl:-1m}" --wait 2m \
  --on-unknown retry --retry-failures sh charge.sh "$order"
