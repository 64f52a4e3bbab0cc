#!/bin/bash
# A scheduler must run on one machine, and another one must take over when that dies. `tenure elect`
# runs the program on the machine that holds a lock.
source "$(dirname "$0")/../setup.sh"

# Ann leads and publishes her address, and Bob waits.
tenure elect planner --ttl 5s --value ann:8080 sh scheduler.sh ann & ann=$!
until grep -qs ann leaders.log; do sleep 0.1; done
tenure elect planner --value bob:8080 sh scheduler.sh bob & bob=$!
until tenure elect planner | grep -q '1 standby'; do sleep 0.1; done
tenure elect planner
#> election `planner` has a leader and 1 standby
#> value: ann:8080
#> ...

# Ann dies, and Bob leads when her lease has expired.
kill -9 $ann
until grep -qs bob leaders.log; do sleep 0.1; done
cat leaders.log
tenure elect planner
kill $bob
#> ann leads
#> bob leads
#> election `planner` has a leader and no standby
#> value: bob:8080
#> ...

wait
