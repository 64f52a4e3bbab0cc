#!/bin/bash
# Ann and Bob edit the same page. Each save names the version that it has read, so the second cannot
# erase the first, and no one has to wait. This needs PostgreSQL.
source "$(dirname "$0")/../setup.sh"

# Install the guards, and create the page.
tenure guard sql postgres | psql -q -v ON_ERROR_STOP=1
psql -qf schema.sql
psql -qc "insert into page values ('home', 1, 'Welcome.')"

# Ann opens the page, and Bob saves first. `1` is the number of saved pages.
sh open.sh Ann
sh open.sh Bob; sh save.sh Bob
sh save.sh Ann
#> 1
#> ERROR:  no row was changed: another has changed or deleted it
#> HINT:  Read the row again and repeat the change.

# Ann reads the page again, and repeats her change.
sh open.sh Ann; sh save.sh Ann
psql -Atc 'select body from page'
#> 1
#> Welcome. Bob was here. Ann was here.

# Without the version, both saves succeed, and Dan's words are lost.
grep -v 'and version = ' save.sh > careless.sh
sh open.sh Cleo
sh open.sh Dan; sh careless.sh Dan
sh careless.sh Cleo
psql -Atc 'select body from page'
#> 1
#> 1
#> Welcome. Bob was here. Ann was here. Cleo was here.

wait
