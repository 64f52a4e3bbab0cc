#!/bin/sh
# Types and tests. `TENURE` names the binary of the server. Arguments go to pytest. If they name
# tests, such as `tests/test_locks.py::test_permits_and_readers`, only these run.
set -e
cd "$(dirname "$0")"
case "$*" in *tests/*) exec pytest -q "$@" ;; esac
mypy src recipes tests conformance.py bench.py
# Some tests wait for a ttl, so more of them run in parallel than there are processors.
# The suite `own-clients/python-frameworks` runs the tests that need Celery and Kafka.
exec pytest -q -n 4 --dist worksteal --ignore tests/test_brokers.py "$@"
