#!/bin/bash
# The machine that writes the nightly report is frozen, so another one writes it. When the first one
# wakes up, the database refuses its old total. This needs PostgreSQL.
source "$(dirname "$0")/../setup.sh"

# Install the guards, and create the tables.
tenure guard sql postgres | psql -q -v ON_ERROR_STOP=1
psql -qf schema.sql
psql -qc "insert into report values ('careless', 0), ('guarded', 0)"

# Machine 1 counts the sales and freezes: a file stops the script, and a signal stops `tenure`.
# Another sale comes in, and machine 2 takes over.
touch frozen-1
machine=1 tenure once total=monday --ttl 3s --on-unknown retry --retry-for forever sh total.sh &
until grep -qs counts total.log; do sleep 0.1; done; kill -STOP $!
psql -qc 'insert into sale values (50)'
machine=2 tenure once total=monday --wait 1m --on-unknown retry --retry-for forever sh total.sh
psql -Atc 'select * from report order by name'
#> careless|150
#> guarded|150

# Machine 1 wakes up, first the script and then `tenure`, which is the worst case.
rm frozen-1
until grep ERROR total.log; do sleep 0.1; done
psql -Atc 'select * from report order by name'
fg
#> ERROR:  token ... for "report" is stale: token ... has been used
#> careless|100
#> guarded|150
#> error: ...

# A protected table refuses even the careless write.
psql -qAtc "select tenure_protect('report', 'report')"
psql -qc "update report set total = 100 where name = 'careless'"
#> ERROR:  table "report" is protected: ...

wait
