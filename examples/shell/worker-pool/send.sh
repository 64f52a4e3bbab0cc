# With `skip`, a mail counts as sent if its worker dies: it may be lost, but is never sent twice.
# With `retry`, it may be sent twice, but is never lost. With `ask`, it needs a decision.
# A script that fails may have sent the mail. Exit code 124 reports that, and needs a decision too.
read -r address
tenure once "$TENURE_QUEUE=$address" --ttl "${ttl:-1m}" --wait 1m \
  --on-unknown skip --retry-failures sh -c 'sh mail.sh "$0" || exit 124' "$address"
