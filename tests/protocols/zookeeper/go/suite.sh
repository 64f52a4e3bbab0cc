#!/bin/sh
# Runs the tests of go-zookeeper/zk, except the ones excluded in tests.txt:
#
#     suite.sh [FLAGS OF go test]
#
# They start each server with `zkServer.sh start-foreground zoo.cfg`. Here that name is a link to
# TENURE, the absolute path of the tenure binary. They cannot start the real ZooKeeper 3.9.4,
# because go-zookeeper cannot read the date in its response to `srvr`.
set -eu
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
ln -s "$TENURE" "$scratch/zkServer.sh"
left_out=$(sed -n 's/^- \([^:]*\):.*/^\1$/p' tests.txt | paste -sd '|')
status=0
ZOOKEEPER_BIN_PATH=$scratch go test -v -count=1 -vet=off -timeout 20m -skip "$left_out" "$@" \
    github.com/go-zookeeper/zk >"$scratch/log" 2>&1 || status=$?
[ $status = 0 ] || sed -e '/^FAIL/d' -e 's/^--- FAIL: \([^ ]*\).*/FAIL \1\nrepeat: -run ^\1$/' "$scratch/log"
echo "$(grep -c '^--- PASS' "$scratch/log") passed, $(grep -c '^--- FAIL' "$scratch/log") failed"
exit $status
