#!/bin/sh
# A decline is a result, which `tenure once` stores. Any other failure may have come after the
# charge, and exit code 124 reports that as an unknown outcome.
sh pay.sh "$1" >&2
case $? in
  0) echo paid ;;
  100) echo declined ;;
  *) exit 124 ;;
esac
