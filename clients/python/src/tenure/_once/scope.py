"""Nested work: a job's handler, and the steps and `once` calls inside it.

The handler and the work of each step or `once` are nested scopes. A step's error ends the scopes
that enclose it, and the client then refuses their changes. A running `once` can still finish.

A task can outlive the scope that started it, and serve other jobs. So changes are refused only
until the work has returned, or the handler's attempt is reported. New steps stay refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Protocol

from .._transport.context import BegunWork, Binding, RunningWork, current_context
from .._transport.core import Json
from .._transport.errors import AttemptEnded, RefusedError, describe
from .._transport.flows import Flow

if TYPE_CHECKING:
    from .work import Work


class EnclosingJob(Protocol):
    """What work reports to the job that it runs in. `JobSteps` implements this."""

    def is_running(self) -> bool:
        """Whether the job's handler is still running."""

    def admit_once(self, work: Work) -> None:
        """Raises `AttemptEnded` if a `once` may not begin here."""

    def begin_work(self, work: Work) -> None: ...
    def end_work(self, work: Work) -> None: ...

    def revive(self) -> Flow[None]:
        """Renews the job's lease at once if it has only ended on this worker's clock."""

    def note_keyed_call(self, call: str) -> None:
        """The handler has made a call with a key, which a wait would make it repeat."""

    def note_change(self, change: str) -> None:
        """The same for a change without a key, whose repeat would have its effect again."""

    # A scope passes these on from the call context: see `RunningWork`.

    def with_parent_job(self, path: str, body: Json) -> Json: ...
    def check_refusal(self, refusal: RefusedError) -> None: ...
    def note_lock(self, is_released: Callable[[], bool], exclusive_name: str | None) -> None: ...
    def note_hold(self, has_ended: Callable[[], bool]) -> None: ...


class WorkScope(RunningWork):
    """A handler, or the work of a step or of `once`."""

    def __init__(self, parent: WorkScope | None = None, job: EnclosingJob | None = None) -> None:
        self._parent = parent
        self._job: EnclosingJob | None = job if parent is None else parent._job
        self.is_protected = False
        """No other process can begin this work, so the local end of a lease does not stop it."""
        self.is_over = False
        """The work has returned, or the handler's attempt is reported."""
        self.error: Exception | None = None
        """The error of a step that has ended this scope."""
        self.begun: BegunWork | None = None
        """Set while the program's function runs."""

    def current(self) -> Binding:
        return Binding(work=self)

    def enclosing(self) -> Iterator[WorkScope]:
        """Yields this scope, and then the scopes around it."""
        scope: WorkScope | None = self
        while scope is not None:
            yield scope
            scope = scope._parent

    def running_job(self) -> EnclosingJob | None:
        """The job that this scope belongs to, unless its handler has ended."""
        job = self._job
        return job if job is not None and job.is_running() else None

    def is_in_protected_work(self) -> bool:
        return any(scope.is_protected and not scope.is_over for scope in self.enclosing())

    def finish(self) -> None:
        self.is_over = True
        self.begun = None

    def leave_job(self) -> None:
        """Called when the handler has ended. Its job refers to this scope, so the two would
        otherwise remain a reference cycle."""
        self._job = None
        self.begun = None

    def end(self, error: Exception) -> None:
        for scope in self.enclosing():
            if scope.error is None:
                scope.error = error

    def check(self) -> None:
        """Raises `AttemptEnded` if code in this scope may no longer change anything."""
        if not self.is_over:
            self.check_step()

    def check_step(self) -> None:
        """Raises `AttemptEnded` if this scope has ended, even if its work is over."""
        if self.error is not None:
            raise AttemptEnded(describe(self.error)) from self.error

    def begun_work(self) -> list[BegunWork]:
        return [begun for scope in self.enclosing() if (begun := scope.begun)]

    def with_parent_job(self, path: str, body: Json) -> Json:
        job = self.running_job()
        return body if job is None else job.with_parent_job(path, body)

    def check_refusal(self, refusal: RefusedError) -> None:
        if job := self.running_job():
            job.check_refusal(refusal)

    def note_lock(self, is_released: Callable[[], bool], exclusive_name: str | None) -> None:
        if job := self.running_job():
            job.note_lock(is_released, exclusive_name)

    def note_hold(self, has_ended: Callable[[], bool]) -> None:
        if job := self.running_job():
            job.note_hold(has_ended)


# The scope of all code outside of handlers and work. It never ends.
_OUTSIDE = WorkScope()


def current_work() -> WorkScope:
    work = current_context().work
    return work if isinstance(work, WorkScope) else _OUTSIDE


def end_work_outside_of_jobs(error: Exception) -> None:
    """Ends the work around the caller if it belongs to no job. A handler's `once` looks like that
    in a thread pool, which does not pass the context on."""
    *works, outermost = current_work().enclosing()
    if outermost is not _OUTSIDE:
        return

    for work in works:
        if work.error is None:
            work.error = error
