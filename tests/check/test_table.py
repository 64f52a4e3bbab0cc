"""Which mistakes in a PostgreSQL table the check finds, through `allow`."""

import json

import pytest

from checking import REQUEST, report
from database import Postgres
from table import CLAIM, SCHEMA

PROVIDERS = {
    "keys": '"POST /charges" = { key = "Idempotency-Key" }',
    "lookup": '"POST /charges" = {}\n"GET /charges" = { finds = "POST /charges" }',
    "neither": '"POST /charges" = {}',
}
# For each mistake: the provider at which it does harm, the run that shows it, and its failure.
FOUND = {
    "check_then_insert": ("neither", "duplicate:port-{port}:3", "twice"),
    "charge_in_transaction": ("neither", "kill-after:post-charges:1", "twice"),
    "endless_claim": ("keys", "kill-before:post-charges:1", "stuck"),
    "new_key": ("keys", "lost-response:post-charges:1", "twice"),
    "delete_after_error": ("neither", "silence:post-charges:1", "twice"),
    "hasty_lookup": ("lookup", "late:post-charges:1", "twice"),
    "no_lookup_for_new_row": ("lookup", "restore", "twice"),
}
MISSED = {
    # It needs two faults: a worker that outlasts its claim, and then an error.
    "ending_any_claim": "lookup",
    # An unknown outcome that is reported passes.
    "giving_up_on_receipt": "neither",
}
# `restore` deletes only the row of its own run.
OVERLAPPING = "--parallel", "6"


@pytest.fixture(scope="module")
def port():
    with Postgres() as postgres:
        postgres.sql(SCHEMA)
        yield postgres.port


def file(port, provider, mistake="", address=None):
    url = f"postgres://postgres@127.0.0.1:{address or port}/postgres?sslmode=disable&gssencmode=disable"
    # Without keys or a lookup, nothing can recognise a payment whose row is lost.
    delete = f"psql -h 127.0.0.1 -p {port} -U postgres -c \"delete from payments where id = '$ID'\""
    restore = "" if provider == "neither" else f"restore = {json.dumps(delete)}"

    return f"""run = "DATABASE_URL=\\"{url}\\" python -m table {provider} {mistake}"
{REQUEST}
{restore}
allow = [{port}]
patience = {CLAIM + 3}

[provider.BANK]
{PROVIDERS[provider]}
"""


@pytest.mark.parametrize("provider", PROVIDERS)
def test_the_careful_table_passes_every_run(tmp_path, port, provider):
    result = report(tmp_path, file(port, provider), *OVERLAPPING)

    assert result["failures"] == []
    assert provider == "neither" or {run["result"] for run in result["runs"]} == {"passed"}


@pytest.mark.parametrize("mistake", FOUND)
def test_a_mistake_is_found(tmp_path, port, mistake):
    provider, run, kind = FOUND[mistake]

    result = report(tmp_path, file(port, provider, mistake), "--only", run.format(port=port))

    assert [failure["kind"] for failure in result["failures"]] == [kind]


@pytest.mark.parametrize("mistake", MISSED)
def test_a_mistake_is_missed(tmp_path, port, mistake):
    result = report(tmp_path, file(port, MISSED[mistake], mistake), *OVERLAPPING)

    assert result["failures"] == []


def test_a_receipt_that_is_given_up_counts_as_an_unknown_outcome(tmp_path, port):
    run = f"lost-request:port-{port}:3"

    careful, careless = (
        report(tmp_path, file(port, "neither", mistake), "--only", run) for mistake in ("", "giving_up_on_receipt")
    )

    assert [careful["runs"][0]["result"], careless["runs"][0]["result"]] == ["passed", "unknown"]


def test_without_isolation_a_race_is_found_through_the_variable_of_the_port(tmp_path, port):
    provider, run, kind = FOUND["check_then_insert"]
    text = file(port, provider, "check_then_insert", address=f"$PORT_{port}")

    result = report(tmp_path, text, "--no-isolation", "--only", run.format(port=port))

    assert [failure["kind"] for failure in result["failures"]] == [kind]
