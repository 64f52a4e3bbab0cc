#!/bin/bash
# Three machines have the nightly report in their crontab, so that any of them may be down. The
# first one runs it, and another one takes over if that dies. See the file `crontab`.
source "$(dirname "$0")/../setup.sh"

# Machine 1 dies. One of the other two replaces its report, and the third does nothing.
report() {
  tenure once report=monday --wait 1h --quiet --on-unknown retry --retry-for forever sh report.sh
}
machine=1 delay=600 \
  tenure once report=monday --ttl 3s --on-unknown retry --retry-for forever sh report.sh &
until ls | grep -q report-; do sleep 0.1; done; kill -9 $!
machine=2 report &
machine=3 report; wait $!
echo "reports: $(ls | grep -c report-)"
tenure once get report=monday
#> reports: 1
#> report=monday ... completed ...

# A schedule needs no cron. Each machine would run `tenure queue work reports ./report.sh`.
tenure schedule put nightly '0 3 * * *' reports full \
  --zone Europe/Berlin --no-overlap
tenure schedule run nightly > /dev/null
tenure queue jobs reports
#> ... full

wait
