"""Each mistake is found, and the same program passes once it has followed the fix."""

import shlex
from typing import NamedTuple

import pytest

from checking import JOB, REQUEST, ROOT, report, run, shop

KEYED = '[provider.BANK]\n"POST /charges" = { key = "Key" }\n'
DECLINING = '[provider.BANK]\n"POST /charges" = { key = "Key", decline = 402 }\n'
FORGETTING = '[provider.BANK]\n"POST /charges" = { key = "Key", forgets = "24h" }\n'
LOOKUP = '[provider.BANK]\n"POST /charges" = {}\n"GET /charges" = { finds = "POST /charges" }\n'
SAGA = """[provider.BANK]
"POST /charges" = { key = "Key" }
"POST /refunds" = { key = "Key", undoes = "POST /charges" }
"POST /orders/*/shipments" = { key = "Key", decline = 402 }
"""
WEBHOOK = """[provider.BANK]
"POST /orders/*/shipments" = { key = "Key" }
[provider.BANK."POST /charges"]
key = "Key"
webhook = { request = "POST /webhooks", body = '{"charge": "$EFFECT", "order": "$ID"}' }
"""
FORM = 'request = "POST /payments"\nbody = "order=$ID&amount=30"\n'
GATE = "gate = 'on_unknown = \"retry\"'\n"
STATE = """state = '''python -c "import sqlite3; print(sqlite3.connect('$SCRATCH/db').execute(
    'select value from orders').fetchall())"'''\n"""
EXCLUSIVE = "exclusive = true\n"
FENCED = '[provider.BANK]\n"PUT /report" = { fence = "Token" }\n'


class Mistake(NamedTuple):
    file: str
    # The run that shows it, the kind of its failure, and a part of the fix.
    run: str
    kind: str
    fix: str
    # Other commands of the program.
    beside: tuple = ()


MISTAKES = {
    "no_key": Mistake(FORM + KEYED, "lost-response:post-charges:1", "twice", "has no `Key`"),
    "new_key": Mistake(REQUEST + KEYED, "duplicate:post-charges:1", "twice", "sends a new `Key`"),
    "shared_key": Mistake(REQUEST + KEYED, "second-order", "changed", "Two orders share a key"),
    "changed_body": Mistake(REQUEST + KEYED, "kill-after:post-charges:1", "changed", "Leave out times"),
    "error_is_decline": Mistake(REQUEST + DECLINING, "silence:post-charges:1", "paid-but-declined", "A timeout"),
    "decline_is_error": Mistake(REQUEST + DECLINING, "clean:declined-post-charges", "endless-retries", "is final"),
    "endless_claim": Mistake(REQUEST + KEYED, "kill-before:post-charges:1", "stuck", "A claim must expire"),
    "behind_gate": Mistake(REQUEST + GATE + KEYED, "error-after:post-charges:1", "twice", "`Tenure-Key`"),
    "forgotten_key": Mistake(REQUEST + FORGETTING, "outage:post-charges:1", "twice", "had forgotten the key"),
    "commit_then_enqueue": Mistake(
        REQUEST, "kill-before:JobEnqueue:1", "lost", "in every attempt", ("mail_outside_step fixed",)
    ),
    "enqueue_without_key": Mistake(REQUEST, "repeat", "twice", "added twice", ("mail_outside_step fixed",)),
    "undeclared_decline": Mistake(JOB + DECLINING, "clean:declined-post-charges", "endless-retries", "`fails_with`"),
    "webhook": Mistake(REQUEST + WEBHOOK, "early-webhook:post-charges:1", "lost", "5xx to a webhook"),
    "webhook_twice": Mistake(REQUEST + WEBHOOK, "webhook-twice:post-charges:1", "twice", "has no `Key`"),
    "late_webhook": Mistake(JOB + WEBHOOK, "late-webhook:post-charges:1", "lost", "Wait longer", ("webhook_to_job",)),
    "mail_outside_step": Mistake(JOB, "kill-before:JobAck:1", "twice", "outside of a step"),
    "refund_in_catch": Mistake(JOB + SAGA, "refused:post-orders-any-shipments:1", "lost", "only `FailedError`"),
    "credit_twice": Mistake(JOB + STATE, "kill-before:JobAck:1", "wrong-state", "a unique key"),
    "hasty_settle": Mistake(LOOKUP, "late:post-charges:1", "twice", "two minutes old"),
    "unfenced_report": Mistake(EXCLUSIVE + FENCED, "freeze:put-report:1", "overwritten", "token in `Token`"),
    "unfenced_row": Mistake(EXCLUSIVE + STATE, "freeze:LockAcquire:1", "overwritten", "stored token"),
}


SAMPLE = ["behind_gate", "webhook", "mail_outside_step", "hasty_settle", "unfenced_report"]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.sample] * (name in SAMPLE)) for name in MISTAKES]
)
def test_a_mistake_is_found(tmp_path, name):
    mistake = MISTAKES[name]

    result = report(tmp_path, shop(name, *mistake.beside) + mistake.file, "--only", mistake.run)

    [failure] = result["failures"]
    assert failure["kind"] == mistake.kind, failure
    assert mistake.fix in failure["fix"]


@pytest.mark.parametrize("name", MISTAKES)
def test_following_the_fix_passes_every_run(tmp_path, name):
    mistake = MISTAKES[name]

    result = report(tmp_path, shop(f"{name} fixed", *mistake.beside) + mistake.file)

    assert result["failures"] == []
    assert mistake.run in [it["name"] for it in result["runs"]]


def test_a_frozen_call_arrives_although_its_sender_gives_up_as_it_wakes(tmp_path):
    result = report(tmp_path, shop("slow_report") + EXCLUSIVE + FENCED, "--only", "freeze:put-report:1")

    assert [it["kind"] for it in result["failures"]] == ["overwritten"]


def test_a_skipped_step_counts_as_unknown_although_its_job_has_ended(tmp_path):
    result = report(tmp_path, shop("skipped_mail") + JOB, "--only", "kill-before:mail:1")

    assert [it["result"] for it in result["runs"]] == ["unknown"]


def test_the_example_fails_and_the_printed_command_repeats_its_story():
    example = ROOT / "examples/check"

    whole = run(example, None)
    story, _, command = whole.stdout.partition("  $ tenure check ")
    repeat = run(example, None, *shlex.split(command.splitlines()[0]))

    assert (whole.returncode, repeat.returncode) == (1, 1), whole.stderr
    assert repeat.stdout.startswith(story)
    assert story.strip("\n") in (ROOT / "docs/guides/check.md").read_text()


def test_the_protected_example_passes_even_without_namespaces():
    assert report(ROOT / "examples/check", None, "protected.toml", "--no-isolation")["passed"]
