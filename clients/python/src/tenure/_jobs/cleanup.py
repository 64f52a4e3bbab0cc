"""What the handler of a cleanup can find out about the job that has ended badly (preview).

Reading an outcome is a step without work. The server decides, and anything but a definite outcome
ends the attempt, so a handler never refunds on a guess.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, NoReturn

from .._once.failures import decode_failure
from .._once.results import decode, json_or_text, lacks_value
from .._once.settle import SettleResult, UnknownAttempt, check_settle, unknown_attempt_of
from .._once.work import Once
from .._transport.core import Core, Json
from .._transport.errors import (
    FailedError,
    NotRetainedError,
    RefusedError,
    command_line,
    describe_job,
    refused,
)
from .._transport.flows import Flow
from .steps import GuardedCoroutine, Placeholder, StepWork, check_name, ends_attempt_if_misused

if TYPE_CHECKING:
    from .job import Job

_STEP_OUTCOME = "/v1/jobs:step-outcome"

Settle = Callable[[UnknownAttempt], SettleResult]


class EndedJob:
    """A job that has ended badly, as its cleanup sees it. Cleanups are a preview."""

    def __init__(self, cleanup: Job, ended: Json) -> None:
        self.id: str = ended["id"]
        self.queue: str = ended["queue"]
        self.cause: str = ended["cause"]
        """`attempts-spent`, `rejected`, `expired` or `cancelled`."""
        self.reason: str = ended["reason"]
        """The reason for the cancellation, or else the job's last error."""
        self.effect_key: str = ended["effect_key"]
        """The job's own effect key, by which to look for an effect outside of steps."""
        self.steps: list[str] = ended["steps"]
        """The names of the steps that have begun."""
        self.may_have_run: bool = ended["may_have_run"]
        """Whether its handler may have begun, so code outside of steps may have had its effect."""

        self._cleanup = cleanup
        self._steps = cleanup._steps
        self._begun_steps = tuple(self.steps)  # The handler may change the public list.
        cleanup._attempt.note_ended_steps(self._begun_steps)

    @ends_attempt_if_misused
    def outcome(self, name: str, settle: Settle | None = None) -> StepOutcome:
        """Returns what this job's step has done. In an `AsyncWorker`, await it.

        name: the step's name.
        settle: looks up an unknown outcome, as for a step. `NotDone()` means that it had no effect.

        A misspelt name looks like a step that never began. So after asking about such a step, the
        cleanup must also have asked about all of `steps`, or passed them to `ignore`, before its
        next step or its return. Otherwise it is dead.

        Like steps, these calls run one at a time, in the handler's own task or thread.

        An outcome that stays unknown ends the attempt with `AttemptEnded`, and so does any error.
        Without `settle`, the cleanup then waits for a person's decision.
        """
        check_name(name, "step")
        check_settle(settle, "ask")

        outcome: StepOutcome = self._steps.run(OutcomeRead(self, name, settle))
        return outcome

    @ends_attempt_if_misused
    def ignore(self, *names: str) -> None:
        """Declares that the steps with these `names` need no undoing, so that they count as asked
        about. This makes no call and needs no `await`. An unknown outcome stays unknown."""
        for name in names:
            check_name(name, "step")
            self._steps.attempt.note_asked(name, never_began=False)

    @ends_attempt_if_misused
    def received(self, name: str) -> Any:
        """Returns the value that was sent to this job under `name`, as `Job.wait` would, or `None`
        if there is none. It runs like `outcome`. In an `AsyncWorker`, await it."""
        check_name(name, "wait")
        return self._steps.run(ValueRead(self, name))

    def __repr__(self) -> str:
        return f"<EndedJob {self.id} of {self.queue}, {self.cause}>"


class StepOutcome:
    """What a step of an ended job has done. Test `is_done`: `if outcome:` makes the job dead."""

    def __init__(
        self,
        read: OutcomeRead,
        *,
        is_done: bool,
        value: Any = None,
        failure: FailedError | None = None,
    ) -> None:
        self._read = read
        self.is_done = is_done
        """Whether the step has had its effect."""
        self.has_value = is_done and type(value) is not Placeholder
        """Whether the step is done, and its value was stored."""
        self.value = value
        """What the step has returned, or `None` if it is not done. If the value was not stored,
        this is a placeholder, and using it makes the cleanup dead."""
        self.failure = failure
        """The step's stored failure, or `None`."""

    def __bool__(self) -> NoReturn:
        self._read.steps.attempt.refuse(f"{self._read} is used as a condition: test its `is_done`")

    def __eq__(self, other: object) -> bool:
        # `outcome == "done"` would be false for a step that is done.
        return bool(self) if isinstance(other, (str, bool)) else self is other

    def __repr__(self) -> str:
        return (
            f"StepOutcome(is_done={self.is_done}, value={self.value!r}, failure={self.failure!r})"
        )

    if TYPE_CHECKING:
        # Both kinds of workers share `Job`, so the type must allow an `await`.
        def __await__(self) -> Generator[Any, None, StepOutcome]: ...


class OutcomeRead(StepWork):
    """One call of `outcome`. It is tracked like a step whose work never begins."""

    kind = "outcome"
    needs_unique_name = False

    def __init__(self, ended: EndedJob, name: str, settle: Settle | None) -> None:
        body = {"key": f"{name}@{ended.effect_key}"}
        super().__init__(ended._steps, name, body, lambda attempt: None, settle, None)
        self._ended = ended
        self.label = f"the step `{name}` of {describe_job(ended.id, ended._cleanup.key)}"

    def __str__(self) -> str:
        return f"the outcome of `{self.name}`"

    def guard(self, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        return OutcomeCoroutine(self, coroutine)

    def run(self, core: Core) -> Flow[Once]:
        reply = yield from self.steps.request(self, self._read_or_settle(core))

        outcome = self._outcome_of(reply)
        never_began = reply["outcome"] == "no-effect" and self.name not in self._ended._begun_steps
        self.steps.attempt.note_asked(self.name, never_began=never_began)
        return Once(outcome)

    def _read_or_settle(self, core: Core) -> Flow[Json]:
        cleanup = self._ended._cleanup
        request = {"id": cleanup.id, "token": cleanup.token, "name": self.name}

        # A repeat is harmless, and a large value would not be remembered under a request id.
        reply = yield from core.read(_STEP_OUTCOME, request)
        settler = self.settler(core)
        if reply["outcome"] != "unknown" or settler is None:
            return reply

        record = reply["record"]
        decision = yield from settler.decide(unknown_attempt_of(self.key, record))
        if not decision:
            return reply

        request["decision"] = {"attempt": record["attempt"], **decision}
        return (yield from core.read(_STEP_OUTCOME, request))

    def _outcome_of(self, reply: Json) -> StepOutcome:
        if reply["outcome"] == "done":
            return StepOutcome(self, is_done=True, value=self._value_of(reply["result"]))
        if reply["outcome"] == "failed":
            failure = decode_failure(self.key, self.name, reply["result"])
            return StepOutcome(self, is_done=False, failure=failure)
        if reply["outcome"] == "no-effect":
            return StepOutcome(self, is_done=False)
        raise self._needs_decision()

    def _value_of(self, stored: Json) -> Any:
        if stored.get("not_retained") or lacks_value(stored):
            return Placeholder(self.name, self._miss_value)
        return decode(stored)

    def _miss_value(self) -> NoReturn:
        cleanup = self._ended._cleanup
        retry = command_line(cleanup._core.namespace, "job retry", cleanup.id)
        detail = (
            f"{self.label} is done, but its value was not stored: make the handler check "
            f"`has_value`, and continue with `{retry}`"
        )
        error = refused({"code": "RESULT_NOT_RETAINED", "detail": detail})
        self.steps.attempt.refuse_missing_value(error)

    def _needs_decision(self) -> RefusedError:
        facts = {"step": self.name}
        if self.settle is not None:
            facts["undecided"] = "true"

        detail = f"the outcome of {self.label} is unknown"
        return refused({"code": "NEEDS_RECONCILE", "detail": detail, "facts": facts})


class ValueRead(StepWork):
    """One call of `received`. It is tracked like a step whose work never begins."""

    kind = "received"
    needs_unique_name = False
    must_be_awaited_at_once = True

    def __init__(self, ended: EndedJob, name: str) -> None:
        super().__init__(ended._steps, name, {"key": name}, lambda attempt: None, None, None)
        cleanup = ended._cleanup
        self._request = {"id": cleanup.id, "token": cleanup.token, "name": name, "wait": True}

    def __str__(self) -> str:
        return f"the value of `{self.name}`"

    def run(self, core: Core) -> Flow[Once]:
        try:
            reply = yield from self.steps.request(self, core.read(_STEP_OUTCOME, self._request))
        except NotRetainedError as error:
            self.steps.attempt.refuse_missing_value(error)
        return Once(json_or_text(reply["value"]) if reply["outcome"] == "received" else None)


class OutcomeCoroutine(GuardedCoroutine):
    """After a forgotten `await`, a handler might catch the `AttributeError`, and refund."""

    def __getattr__(self, name: str) -> Any:
        if name in ("is_done", "has_value", "value", "failure"):
            self._refuse()
        return super().__getattr__(name)
