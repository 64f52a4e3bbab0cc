#!/bin/sh
# Writes its result twice: once without the token of its lock, and once with it. Run it under a
# lock:
#
#   tenure lock demo/report ./job.sh monday
#
# The job works for WORK seconds. With GO=FILE it works until FILE exists, and writes its process id
# to FILE.pid, so that demo.sh can freeze it at the worst moment.
set -eu
worker=${1:?usage: job.sh WORKER}
: "${TENURE_LOCK:?run this job under: tenure lock NAME -- $0 $worker}"
tenure=${TENURE:-tenure}

echo "worker $worker: I hold $TENURE_LOCK under token $TENURE_TOKEN"
if [ -n "${GO:-}" ]; then
    echo $$ > "$GO.pid"
    until [ -e "$GO" ]; do sleep 0.05; done
else
    sleep "${WORK:-3}"
fi

# Without the fence, the server cannot know who writes this: a late write overwrites that of a newer
# owner. A write to any system that does not check tokens is like this one.
"$tenure" put report/careless "written by $worker" --no-fence > /dev/null
echo "worker $worker: careless write done"

# Under `tenure lock`, the token is sent with the write, and is checked in the same commit.
code=0
"$tenure" put report/guarded "written by $worker" > /dev/null || code=$?
if [ "$code" -ne 0 ]; then
    echo "worker $worker: guarded write refused, exit code $code"
    exit "$code"
fi
echo "worker $worker: guarded write done"
