"""The Python examples in the documentation.

A test takes an example with `example` or `run_example`, and names it by a constant of this module
and a literal part of its code. `examples_in_tests` finds those calls in the source of the tests, so
an example without a test is noticed even if only some of the tests run.
"""

import ast
import contextlib
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tenure

TESTS = Path(__file__).parent
ROOT = TESTS.parents[2]

README = "clients/python/README.md"
CLIENTS = "docs/guides/clients.md"
KEYS = "docs/guides/keys.md"
GUARDS = "docs/guides/guards.md"
JOBS = "docs/guides/jobs.md"
SCHEDULES = "docs/guides/schedules.md"
STEPS = "docs/guides/steps.md"
WAITS = "docs/guides/waits.md"
VERSIONING = "docs/guides/versioning.md"
CLEANUPS = "docs/guides/cleanups.md"
DEPLOY = "docs/guides/deploy.md"
OUTBOX = "docs/guides/outbox.md"
LEADERS = "docs/guides/leaders.md"
SETTINGS = "docs/guides/settings.md"
DISCOVERY = "docs/guides/discovery.md"
CELERY = "docs/guides/celery.md"
KAFKA = "docs/guides/kafka.md"
ONCE = "docs/guides/once.md"
MIDDLEWARE = "docs/guides/middleware.md"
LOCKS = "docs/guides/locks.md"
RESERVATIONS = "docs/guides/reservations.md"
TESTING = "docs/start/testing.md"

CHECK_AT_THE_WORKER = "docs/tour/check-at-the-worker.md"
CHECK_FIRST = "docs/tour/check-first.md"
DEAD_HOLDER = "docs/tour/dead-holder.md"
DEAD_LEADER = "docs/tour/dead-leader.md"
HOW_LONG_TO_REMEMBER = "docs/tour/how-long-to-remember.md"
LAST_SEAT = "docs/tour/last-seat.md"
LIVE_SETTINGS = "docs/tour/live-settings.md"
LOST_REPLY = "docs/tour/lost-reply.md"
LOST_UPDATE = "docs/tour/lost-update.md"
PARTITION = "docs/tour/partition.md"
PAUSED_WORKER = "docs/tour/paused-worker.md"
THREE_DELIVERIES = "docs/tour/three-deliveries.md"
TWO_LOST_MESSAGES = "docs/tour/two-lost-messages.md"
WELCOME_MAIL = "docs/tour/welcome-mail.md"
WHO_MAKES_THE_KEY = "docs/tour/who-makes-the-key.md"
WIKI_PAGE = "docs/tour/wiki-page.md"

# The tests of these pages take their examples in another way.
TESTED_ELSEWHERE = [
    DEPLOY,  # its worker is in tests/operations/deploy
    "docs/guides/django.md",  # test_django.py
    "docs/moving/zookeeper.md",  # tests/protocols/zookeeper
]
NOT_FOR_USERS = ("docs/contributing/", "docs/design/")


def pages_that_need_tests() -> list[str]:
    shared = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("docs/**/*.md"))
    for_users = [page for page in shared if not page.startswith(NOT_FOR_USERS)]
    return [README] + [it for it in for_users if it not in TESTED_ELSEWHERE]


def blocks(page: str) -> list[str]:
    return re.findall("```python\n(.*?)```", (ROOT / page).read_text(), re.S)


def example(page: str, containing: str) -> str:
    found = [block for block in blocks(page) if containing in block]
    assert len(found) == 1, f"{page} has {len(found)} examples with `{containing}`"
    return found[0]


def run_example(page: str, containing: str, **placeholders: Any) -> dict[str, Any]:
    """Runs an example in this process, and returns its variables."""
    variables = {"tenure": tenure, **placeholders}
    exec(example(page, containing), variables)
    return variables


def examples_in_tests() -> set[tuple[str, str]]:
    """Returns the page and the code of each example that a test takes."""
    call = re.compile(r"""example\(\s*([A-Z_]+),\s*("[^"]*"|'[^']*')""")
    found = set()
    for path in TESTS.glob("test_*.py"):
        for constant, literal in call.findall(path.read_text()):
            page = globals()[constant]
            found.add((page, example(page, ast.literal_eval(literal))))
    return found


@contextlib.contextmanager
def running(worker: tenure.Worker) -> Iterator[None]:
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()
