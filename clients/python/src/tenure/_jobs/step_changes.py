"""How a handler declares that a deployment has changed its steps: `Job.patched` and `Job.retire`.

Each is one call, which runs under the rules of a step. The server decides, and stores its decision.
Neither has an effect or uses up a name, so the handler may call them again and again.
"""

from __future__ import annotations

from collections.abc import Sequence

from .._once.work import Once
from .._transport.core import Core, Json
from .._transport.flows import Flow
from .steps import JobSteps, StepWork, check_name


class StepChange(StepWork):
    """It is tracked like a step whose work never begins."""

    needs_unique_name = False
    must_be_awaited_at_once = True
    is_step_change = True

    def __init__(self, steps: JobSteps, name: str, request: Json) -> None:
        super().__init__(steps, name, {"key": name}, lambda attempt: None, None, None)
        self._request = request


class Patch(StepChange):
    kind = "patch"

    def __init__(self, steps: JobSteps, receipt: Json, name: str) -> None:
        check_name(name, "patch")
        super().__init__(steps, name, {**receipt, "name": name})

    def run(self, core: Core) -> Flow[Once]:
        reply = yield from self.steps.request(self, core.change("/v1/jobs:patch", self._request))
        return Once(reply["patched"])


class Retirement(StepChange):
    kind = "retire"

    def __init__(self, steps: JobSteps, receipt: Json, names: Sequence[str]) -> None:
        for name in names:
            check_name(name, "retired step")
        super().__init__(steps, ", ".join(names), {**receipt, "names": list(names)})

    def __str__(self) -> str:
        return f"the retirement of `{self.name}`"

    def run(self, core: Core) -> Flow[Once]:
        yield from self.steps.request(self, core.change("/v1/jobs:retire", self._request))
        return Once()
