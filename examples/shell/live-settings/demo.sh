#!/bin/bash
# A limit must change on all machines, without a restart. `tenure config run` checks each new
# version, replaces a file, and sends the program a signal.
source "$(dirname "$0")/../setup.sh"

# The program reloads its file after each change.
tenure config put shop/limits '{"rate": 100}'
tenure config run shop/limits --file limits.json --signal hup \
  --check 'sh check.sh "$TENURE_FILE"' sh app.sh 2> run.log &
until grep -qs 100 app.log; do sleep 0.1; done
tenure config put shop/limits '{"rate": 200}' --reason "more customers"
until grep -qs 200 app.log; do sleep 0.1; done
cat app.log
#> published (current: version 1)
#> published (current: version 2)
#> limits are {"rate": 100}
#> limits are {"rate": 200}

# The check refuses a bad version, so the program keeps its file. `rollback` withdraws the version.
tenure config put shop/limits '{"rte": 300}'
until grep -qs refused run.log; do sleep 0.1; done
cat run.log limits.json; echo
tenure config rollback shop/limits --if-version 3
#> published (current: version 3)
#> error: version 3 of setting `shop/limits` is refused: the check has failed...
#> {"rate": 200}
#> rolled back (current: version 4)

# After a crash, the program starts with the newest settings.
kill -9 $!; rm app.log
tenure config run shop/limits --file limits.json --signal hup \
  --check 'sh check.sh "$TENURE_FILE"' sh app.sh &
until grep -qs limits app.log; do sleep 0.1; done; kill $!
cat app.log
#> limits are {"rate": 200}

# With a schema, the server refuses a wrong value before any program sees it.
tenure config set-schema shop/limits '{
  "type": "object", "required": ["rate"], "additionalProperties": false,
  "properties": {"rate": {"type": "integer", "minimum": 1, "maximum": 1000}}
}' > /dev/null
tenure config put shop/limits '{"rate": 20000}'
tenure config put shop/limits '{"rte": 200}'
#> error: ...
#> error: ...

# Go back to an earlier version.
tenure config history shop/limits
tenure config rollback shop/limits 1
tenure config get shop/limits
#> 4 ...current, copy of 2...
#> {"rate": 100}

# Give a value to a tenth of the machines, and then to all.
tenure config put shop/limits '{"rate": 300}' --candidate 10
tenure config promote shop/limits > /dev/null
tenure config get shop/limits
#> published (current: version 5, candidate 6, schema 1)
#> {"rate": 300}

wait
