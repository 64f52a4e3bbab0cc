#!/bin/sh
# Replaces a script of the shell recipes with a call to the provider: provider.sh ACTION KEY
key=$(printf %s "$2" | tr -d '"')
status=$(curl -sS -m "$PROVIDER_TIMEOUT" -o /dev/null -w '%{http_code}' "$PROVIDER/$1" --json "{\"key\": \"$key\"}")
case $status in
  2??) echo receipt ;;
  402) exit 100 ;;
  *) exit 1 ;;
esac
