"""Which changes forbid a later wait, by the table that all clients share."""

import json
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure._jobs.parent_job import ParentJob, with_parent_job
from test_steps import outcome

ROOT = Path(__file__).parents[3]
TABLE = json.loads((ROOT / "tests/clients/conformance/repeats.json").read_text())

KEYED_JOBS = {"queue": "mails", "jobs": [{"key": "7"}]}
# For each call whose arguments decide: some arguments, and what they amount to.
BY_ARGUMENTS: dict[str, list[tuple[dict[str, Any], list[str]]]] = {
    "/v1/idempotency:begin": [({"key": "7"}, ["keyed"]), ({"key": "7", "job_id": "1-0"}, [])],
    "/v1/idempotency:once": [({"key": "7"}, ["keyed"])],
    "/v1/queues:enqueue": [(KEYED_JOBS, ["keyed"]), ({"jobs": [{}]}, ["repeats"])],
    "/v1/reservations:reserve": [
        ({"key": "7"}, ["keyed"]),
        ({"confirm": True}, ["repeats"]),
        ({}, []),
    ],
    "/v1/txn:run": [
        ({"then": [{"put": {}}, {"delete": {}}, {"range": {}}]}, []),
        ({"then": [{"lock_release": {}}, {"session_end": {}}, {"job_ack": {}}]}, []),
        ({"then": [{"idempotency_complete": {}}, {"schedule_put": {}}]}, []),
        ({"then": [{"job_enqueue": KEYED_JOBS}, {"once": {"record": {}}}]}, ["keyed"] * 2),
        ({"then": [{"config_publish": {}}], "otherwise": [{"pool_return": {}}]}, ["repeats"] * 2),
        ({"then": [{"txn": {"otherwise": [{"schedule_run": {}}]}}]}, ["repeats"]),
        ({"then": [{"rocket_launch": {}}, {"launch": {}}]}, ["repeats"] * 2),
    ],
}


def verdicts(path: str, body: dict[str, Any]) -> list[str]:
    noted: list[str] = []
    job = ParentJob("1-0", lambda _: noted.append("keyed"), lambda _: noted.append("repeats"))
    with_parent_job(path, body, job)
    return noted


@pytest.mark.parametrize(("group", "expected"), [("harmless", []), ("repeats", ["repeats"])])
def test_each_call_counts_as_the_table_says(group: str, expected: list[str]) -> None:
    found = {path: verdicts(path, {"key": "7"}) for path in TABLE[group]}

    assert found == dict.fromkeys(TABLE[group], expected)


def test_the_table_has_no_other_group() -> None:
    assert TABLE.keys() == {"harmless", "repeats", "by_arguments"}


@pytest.mark.parametrize("path", TABLE["by_arguments"])
def test_the_arguments_decide_for_the_other_calls(path: str) -> None:
    for body, expected in BY_ARGUMENTS[path]:
        assert verdicts(path, body) == expected, body


def test_an_unknown_call_counts_as_repeating() -> None:
    assert verdicts("/v1/rockets:launch", {}) == ["repeats"]


def test_a_wait_may_follow_harmless_changes_and_reads(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> str:
        client.transaction(tenure.Transaction().put(name, "a").delete(f"{name}-old"))
        client.read("kv:get", {"key": name})
        job.sleep("pause", 0)
        return "slept"

    assert outcome(client, name, handle) == "slept"


def test_a_wait_may_follow_a_step_that_was_settled(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> str:
        job.step("charge", lambda step: 1 / 0, settle=lambda attempt: tenure.Done())
        job.sleep("pause", 0)
        return "slept"

    assert outcome(client, name, handle, attempts=2) == "slept"


def test_an_operation_in_a_frozendict_counts_too() -> None:
    operation: Any = frozendict(job_enqueue=frozendict(jobs=[{}]))

    assert verdicts("/v1/txn:run", {"then": [operation]}) == ["repeats"]
