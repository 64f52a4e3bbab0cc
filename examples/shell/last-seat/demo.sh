#!/bin/bash
# Eight customers see one free seat, and only one of them may get it. This compares three ways to
# ensure that, and then kills a buyer. It needs Python and PostgreSQL.
source "$(dirname "$0")/../setup.sh"

# All three ways sell each seat once. If everyone wants the same concert, the lock makes them pay
# one after another, and the optimistic check makes most of them pay in vain.
psql -qf schema.sql
python3 sell.py
#> concerts: 1
#> pessimistic  8 sold,  8 payments,  0 conflicts, ... s
#> optimistic   8 sold, ... payments, ... conflicts, ... s
#> reservation  8 sold,  8 payments,  0 conflicts, ... s
#> concerts: 8
#> pessimistic  8 sold,  8 payments,  0 conflicts, ... s
#> optimistic   8 sold,  8 payments,  0 conflicts, ... s
#> reservation  8 sold,  8 payments,  0 conflicts, ... s

# Ann dies after her payment. Bob does not get her seat, and her second try does not pay again.
tenure pool create finale 1
delay=600 ttl=3s sh buy.sh ann &
until grep -qs ann payments.log; do sleep 0.1; done; kill -9 %%
sh buy.sh bob
sh buy.sh ann
cat payments.log
#> error: ...
#> already confirmed ...
#> ann pays

wait
