#!/bin/bash
# A new customer gets a credit and a mail, from a job that is delivered twice. The database stores
# the job's key with the credit, and the mail goes into its outbox. This needs PostgreSQL.
source "$(dirname "$0")/../setup.sh"

# Install the guards, and create the table.
tenure guard sql postgres | psql -q -v ON_ERROR_STOP=1
psql -qf schema.sql

# Kill the first worker after its commit.
tenure queue put customers ada
delay=600 tenure queue work customers --visibility 3s sh welcome.sh &
until grep -qs ada out.log; do sleep 0.1; done; kill -9 $!
tenure queue work customers sh welcome.sh &
until grep -qs 'new: f' out.log; do sleep 0.1; done; kill $!; wait $!
cat out.log
#> ...
#> ada is new: t
#> ada is new: f

# There is one credit and one mail, which `tenure relay` would move to its queue.
psql -Atc 'select * from credit'
psql -Atc 'select queue, payload from tenure_outbox'
#> ada|500
#> mails|Welcome, ada

wait
