#!/bin/bash
# Ann leads, and is about to publish her address when her machine freezes. Bob takes over. When Ann
# wakes up, the database refuses her write. This needs PostgreSQL.
source "$(dirname "$0")/../setup.sh"

# Install the guards, and create the table.
tenure guard sql postgres | psql -q -v ON_ERROR_STOP=1
psql -qf schema.sql
psql -qc "insert into leader values ('careless', ''), ('guarded', '')"

# Ann's machine freezes: a file stops the script, and a signal stops `tenure`. Bob takes over.
touch frozen-ann
tenure elect main --ttl 3s sh lead.sh ann &
until grep -qs ann lead.log; do sleep 0.1; done; kill -STOP $!
tenure elect main sh lead.sh bob & bob=$!
until grep -qs 'bob leads' lead.log; do sleep 0.1; done
psql -Atc 'select * from leader order by name'
#> careless|bob:5432
#> guarded|bob:5432

# Ann's script wakes up. Its careless write is wrong, and its guarded write is refused.
rm frozen-ann
until grep ERROR lead.log; do sleep 0.1; done
psql -Atc 'select * from leader order by name'
#> ERROR:  token ... for "leader" is stale: token ... has been used
#> careless|ann:5432
#> guarded|bob:5432

# When her `tenure` wakes up too, it ends with an error.
fg '%?ann'
kill $bob
#> error: ...

# A protected table refuses even the careless write.
psql -qAtc "select tenure_protect('leader', 'leader')"
psql -qc "update leader set address = 'ann:5432' where name = 'careless'"
#> ERROR:  table "leader" is protected: ...

wait
