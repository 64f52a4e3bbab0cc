"""Python runs this before each program of a test. `TEST_ROLE` is one of:

- `survives`: its leases do not expire, and the work of a recipe takes no time.
- `pauses`: the same, but it waits in the middle of that work until the test resumes it.
- `freezes`: it pauses, and by its own clock the pause outlasts its leases.
- `dies`: it pauses, and has a short ttl, so that its leases expire soon after a kill.
- `impatient`: it has the real limits of the client.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import patience
import tenure

ROLE = os.environ.get("TEST_ROLE", "survives")
RECIPES = Path(__file__).parents[1] / "recipes"
sleep = time.sleep


def is_recipe_calling() -> bool:
    return Path(sys._getframe(2).f_code.co_filename).parent == RECIPES


def sleep_or_pause(seconds: float) -> None:
    """Replaces the long sleeps that stand for work in recipes."""
    if seconds < 1 or not is_recipe_calling():
        sleep(seconds)
    elif ROLE != "survives":
        resume = Path(f"resume-{os.getpid()}")
        while not resume.exists():
            sleep(0.02)
        resume.unlink()

        if ROLE == "freezes":
            patience.skip(patience.LONG)


def with_test_ttl(call: Callable[..., Any], ttl_option: str) -> Callable[..., Any]:
    """Makes a recipe's call use the ttl of this program's role."""

    def replaced(*args: Any, **options: Any) -> Any:
        if is_recipe_calling():
            options[ttl_option] = 4 if ROLE == "dies" else patience.LONG
        return call(*args, **options)

    return replaced


if ROLE != "impatient":
    for namespace, name, value in patience.LIMITS:
        namespace[name] = value
    vars(time)["sleep"] = sleep_or_pause

for name in ("idempotent", "leader", "lock", "once", "reserve", "run_as_leader", "worker"):
    ttl_option = "visibility" if name == "worker" else "ttl"
    vars(tenure)[name] = with_test_ttl(vars(tenure)[name], ttl_option)
tenure.Job.step = with_test_ttl(tenure.Job.step, "ttl")  # type: ignore[method-assign]
