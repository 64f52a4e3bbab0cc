#!/bin/sh
# Two workers, one lock, and a freeze at the worst moment. Needs `tenure` on the PATH, or
# TENURE=/path/to/tenure. Starts its own server on a free port, and removes it at the end.
#
# `job.sh` writes its result twice: carelessly, and with the fencing token of its lock. Worker A is
# frozen together with its `tenure lock`, like a virtual machine that is paused, so worker B takes
# over. Then A's script wakes up. Its careless write destroys B's result, and its guarded write is
# refused.
#
# The script wakes up before `tenure lock` on purpose. On a real machine, either may be first, so it
# is not enough to stop the command: the server must check the token.
set -eu
TENURE=${TENURE:-tenure}
export TENURE
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
server='' supervisor=''

cleanup() {
    for pid in $supervisor $server; do
        kill -s CONT "$pid" 2> /dev/null || true
        kill "$pid" 2> /dev/null || true
    done
    wait 2> /dev/null || true
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 1' INT TERM

say() { printf '\n== %s\n' "$*"; }
wait_for() {
    tries=0
    until "$@" > /dev/null 2>&1; do
        tries=$((tries + 1))
        [ "$tries" -lt 1200 ] || { echo "gave up waiting for: $*" >&2; cat "$work/log" >&2; exit 1; }
        sleep 0.05
    done
}

"$TENURE" serve --listen 127.0.0.1:0 --data-dir "$work/data" 2> "$work/log" &
server=$!
wait_for grep 'serving on .* at revision' "$work/log"
TENURE_ENDPOINTS=$(sed -n 's/.*serving on \(.*\) at revision.*/\1/p' "$work/log")
export TENURE_ENDPOINTS
wait_for "$TENURE" put demo/ready yes

say 'Worker A takes the lock and starts to work'
GO="$work/go" "$TENURE" lock demo/report --ttl 5s -- "$here/job.sh" A &
supervisor=$!
wait_for test -s "$work/go.pid"
job=$(cat "$work/go.pid")

say 'The machine of A freezes: tenure and the script stop, and the lock is not renewed'
kill -s STOP "$supervisor"
kill -s STOP -- "-$job"

say 'Worker B waits for the lock, gets it when that of A has expired, and finishes'
WORK=0 "$TENURE" lock demo/report --wait 1m -- "$here/job.sh" B

say 'A wakes up. Its script runs for a moment before tenure does'
touch "$work/go"
kill -s CONT -- "-$job"
# The script is a child of `tenure lock`, which is still frozen. So it stays a zombie when it has
# ended.
wait_for sh -c "grep -qs '^State:.Z' /proc/$job/status || ! test -e /proc/$job"
kill -s CONT "$supervisor"
code=0
wait "$supervisor" || code=$?
supervisor=''
echo "tenure lock of worker A: exit code $code"

say 'What is in the store'
echo "careless: $("$TENURE" get report/careless)"
echo "guarded:  $("$TENURE" get report/guarded)"
echo 'B was the last owner. The careless value is the damage; the guarded one is right.'
