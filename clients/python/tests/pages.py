"""The Python examples in the documentation.

A test takes an example with `example` or `run_example`, and names it by a constant of this module
and a literal part of its code. `examples_in_tests` finds those calls in the source of the tests, so
an example without a test is noticed even if only some of the tests run.
"""

from __future__ import annotations

import ast
import contextlib
import re
import threading
from pathlib import Path
from typing import Any, Dict, Iterator, List, Set, Tuple

import tenure

TESTS = Path(__file__).parent
ROOT = TESTS.parents[2]

README = "clients/python/README.md"
GUIDE = "clients/python/guide.md"
FRAMEWORKS = "clients/python/frameworks.md"
CLIENTS = "docs/guides/clients.md"
RULES = "docs/guides/rules.md"
JOBS = "docs/guides/jobs.md"
STEPS = "docs/guides/steps.md"
WAITS = "docs/guides/waits.md"
CLEANUPS = "docs/guides/cleanups.md"
OUTAGES = "docs/guides/outages.md"
OUTBOX = "docs/guides/outbox.md"
ONCE = "docs/guides/clients/once.md"
MIDDLEWARE = "docs/guides/clients/middleware.md"
LOCKS = "docs/guides/clients/locks.md"
RESERVATIONS = "docs/guides/clients/reservations.md"
TESTING = "docs/start/testing.md"

# Every example on these pages needs a test.
PAGES = [
    README,
    GUIDE,
    FRAMEWORKS,
    CLIENTS,
    RULES,
    JOBS,
    STEPS,
    WAITS,
    CLEANUPS,
    OUTAGES,
    OUTBOX,
    ONCE,
    MIDDLEWARE,
    LOCKS,
    RESERVATIONS,
    TESTING,
    # These have no Python so far.
    "docs/guides/clients/interface.md",
    "docs/operating/monitor.md",
    "docs/reference/once.md",
    "docs/reference/steps.md",
    "docs/reference/workers.md",
]


def blocks(page: str) -> List[str]:
    return re.findall("```python\n(.*?)```", (ROOT / page).read_text(), re.S)


def example(page: str, containing: str) -> str:
    found = [block for block in blocks(page) if containing in block]
    assert len(found) == 1, f"{page} has {len(found)} examples with `{containing}`"
    return found[0]


def run_example(page: str, containing: str, **placeholders: Any) -> Dict[str, Any]:
    """Runs an example in this process, and returns its variables."""
    variables = {"tenure": tenure, **placeholders}
    exec(example(page, containing), variables)
    return variables


def examples_in_tests() -> Set[Tuple[str, str]]:
    """Returns the page and the code of each example that a test takes."""
    call = re.compile(r"""example\(\s*([A-Z]+),\s*("[^"]*"|'[^']*')""")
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
