"""Spans, with the real SDK of OpenTelemetry."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Programs, Server
from opentelemetry import propagate, trace
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from patience import LONG, SOON, skip, until
from tenure._jobs import async_worker
from tenure._jobs import attempt as _attempt
from tenure._transport import traces as _traces
from test_queue import await_state, both_workers, read_job, working

TRACEPARENT = f"00-{1:032x}-{2:016x}-01"


class Traces:
    def __init__(self) -> None:
        self.provider, self.exporter = TracerProvider(), InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("test")

    def named(self, name: str) -> list[Any]:
        return [span for span in self.exporter.get_finished_spans() if span.name == name]


@pytest.fixture
def traces(monkeypatch: pytest.MonkeyPatch) -> Iterator[Traces]:
    """The global provider can be set only once, and would affect all later tests."""
    traces = Traces()
    monkeypatch.setattr(_traces, "_tracer", traces.provider.get_tracer("tenure"))
    yield traces
    traces.provider.shutdown()


def remote(state: dict[str, str]) -> Any:
    """Makes `TRACEPARENT` the current context during a block."""
    flags, entries = trace.TraceFlags(1), trace.TraceState(list(state.items()))
    return trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, True, flags, entries)))


def messaging(operation: str, queue: str, id: str) -> dict[str, Any]:
    return {
        "messaging.system": "tenure",
        "messaging.destination.name": queue,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.message.id": id,
    }


def failure(span: Any) -> Any:
    return span.attributes["error.type"] if span.status.status_code == StatusCode.ERROR else None


@both_workers
def test_a_trace_follows_a_job_into_each_attempt(
    client: tenure.Client,
    name: str,
    traces: Traces,
    is_async: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", CompositePropagator([]))

    def work(job: tenure.Job) -> None:
        traces.tracer.start_span("query").end()
        if job.attempt == 1:
            raise tenure.RetryableError(delay=0)

    with remote({"shop": "7"}):
        id = client.enqueue(name, "").id
    with working(name, work, is_async):
        await_state(client, id, "done")
    [send], attempts = traces.named(f"send {name}"), traces.named(f"process {name}")
    assert (send.kind, send.parent.span_id) == (SpanKind.PRODUCER, 2)
    assert send.attributes == messaging("send", name, id)
    assert [failure(span) for span in attempts] == ["tenure.RetryableError", None]
    assert attempts[1].attributes == {**messaging("process", name, id), "tenure.job.attempt": 2}
    for span, query in zip(attempts, traces.named("query"), strict=True):
        assert (span.kind, span.context.trace_id) == (SpanKind.CONSUMER, 1)
        assert span.parent.span_id == span.links[0].context.span_id == send.context.span_id
        assert span.context.trace_state["shop"] == "7"
        assert query.parent == span.context


@pytest.mark.parametrize("traceparent", ["", "nonsense"])
def test_a_job_without_a_valid_context_starts_a_new_trace(
    server: Server, client: tenure.Client, name: str, traces: Traces, traceparent: str
) -> None:
    async def run() -> None:
        async with tenure.AsyncClient(server.address) as other:
            worker: tenure.AsyncWorker = other.worker(name, lambda job: worker.stop())
            await worker.run()

    client.change("queues:enqueue", {"queue": name, "jobs": [{"traceparent": traceparent}]})
    with remote({}):
        asyncio.run(run())
    [span] = traces.named(f"process {name}")
    assert span.parent is None and not span.links and span.context.trace_id != 1


@both_workers
def test_the_span_of_an_abandoned_handler_ends_with_its_attempt(
    client: tenure.Client, name: str, traces: Traces, is_async: bool
) -> None:
    began, may_end = threading.Event(), threading.Event()

    def in_thread(job: tenure.Job) -> None:
        began.set()
        may_end.wait(SOON)

    async def in_task(job: tenure.Job) -> None:
        began.set()
        while not may_end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.02)

    id = client.enqueue(name, "", max_attempts=1).id
    with working(name, in_task if is_async else in_thread, is_async, job_timeout=60):
        assert began.wait(SOON)
        skip(60 + _attempt.ABANDON_AFTER)
        await_state(client, id, "dead")
        assert [failure(span) for span in traces.named(f"process {name}")] == ["timeout"]
        may_end.set()
        until(lambda: not async_worker._disowned, "the end of the task")


def test_jobs_in_a_transaction_carry_the_context_of_its_run(
    client: tenure.Client, name: str
) -> None:
    own = TRACEPARENT.replace("2", "3")
    nested = {"job_enqueue": {"queue": name, "jobs": [{}, {"traceparent": own}]}}
    txn = tenure.Transaction().enqueue(name, "").then({"txn": {"then": [nested]}})
    with remote({}):
        client.transaction(txn)
    client.transaction(txn)
    jobs = client.change("queues:receive", {"queues": [name], "max": 10})["jobs"]
    assert [job["traceparent"] for job in jobs] == [TRACEPARENT, TRACEPARENT, own, "", "", own]


@pytest.mark.parametrize(
    ("capacity", "fields"),
    [(61, ["traceparent", "tracestate"]), (60, ["traceparent"]), (54, [])],
)
def test_a_context_that_does_not_fit_is_left_out(
    client: tenure.Client, name: str, traces: Traces, capacity: int, fields: list[str]
) -> None:
    with remote({"shop": "7"}):
        headers = {"a": "é" + "x" * (8189 - capacity)}
        job = read_job(client, client.enqueue(name, "", headers=headers).id)
    assert [field for field in ("traceparent", "tracestate") if job[field]] == fields


@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_a_broken_span_processor_does_not_fail_an_enqueue(
    client: tenure.Client, name: str, traces: Traces, method: str
) -> None:
    broken = SpanProcessor()
    setattr(broken, method, lambda *args, **options: 1 / 0)
    traces.provider.add_span_processor(broken)
    assert read_job(client, client.enqueue(name, "").id)["state"] == "ready"


def test_spans_and_errors_name_the_job_and_a_snooze_is_not_an_error(
    client: tenure.Client, name: str, traces: Traces, caplog: pytest.LogCaptureFixture
) -> None:
    transfer = Mock(side_effect=[tenure.Snooze(0), tenure.Reject("closed")])
    payout = client.enqueue(name, "", key="seller-123")

    with working(name, lambda job: job.step("transfer", transfer), False):
        with pytest.raises(tenure.JobFailedError, match="seller-123"):
            payout.result(wait=SOON)

    attempts = traces.named(f"process {name}")
    steps = traces.named("step transfer")
    assert attempts[0].attributes["tenure.job.key"] == "seller-123"
    assert steps[0].attributes["tenure.step.name"] == "transfer"
    for spans in (attempts, steps):
        assert [failure(span) for span in spans] == [None, "tenure.FailedError"]
    assert f"job {payout.id} (key `seller-123`) of `{name}` has failed" in caplog.text


def test_once_is_the_parent_of_its_work(client: tenure.Client, name: str, traces: Traces) -> None:
    for _ in range(2):
        client.once(name, lambda attempt: traces.tracer.start_span("query").end(), scope="test")
    with pytest.raises(ZeroDivisionError):
        client.once(f"{name}-2", lambda attempt: 1 / 0, scope="test")
    first, again, failed = traces.named("once")
    assert (first.kind, failure(first)) == (SpanKind.INTERNAL, None)
    assert first.attributes == {"tenure.once.key": name, "tenure.once.ran": True}
    assert again.attributes == {"tenure.once.key": name, "tenure.once.ran": False}
    assert (failure(failed), failed.attributes["tenure.once.ran"]) == ("ZeroDivisionError", True)
    assert [span.parent for span in traces.named("query")] == [first.context]
    assert trace.get_current_span() is trace.INVALID_SPAN


def test_the_span_of_a_lock_covers_only_the_wait(
    client: tenure.Client, name: str, traces: Traces
) -> None:
    with client.lock(name, ttl=LONG) as held:
        [granted] = traces.named("lock")
        assert trace.get_current_span() is trace.INVALID_SPAN
        with pytest.raises(tenure.HeldError):
            client.lock(name).acquire()
    assert (granted.kind, failure(granted)) == (SpanKind.INTERNAL, None)
    assert granted.attributes == {"tenure.lock.name": name, "tenure.token": held.token}
    assert failure(traces.named("lock")[1]) == "tenure.HeldError"


PROGRAM = """
import sys, tenure
name = sys.argv[1]
def work(job):
    worker.stop()
    with tenure.lock(name):
        print(tenure.once(name, lambda attempt: job.text, scope="test").result)
SETUP
tenure.enqueue(name, "done")
tenure.transaction(tenure.Transaction().enqueue(name, "later"))
worker = tenure.worker(name, work)
worker.run()
"""


def test_a_provider_that_is_set_after_the_import_gets_the_spans(
    programs: Programs, name: str
) -> None:
    setup = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
line = lambda span: f"{span.instrumentation_scope.name}:{span.name},"
provider = TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(export.ConsoleSpanExporter(formatter=line)))
trace.set_tracer_provider(provider)
"""
    output = programs.run("-c", PROGRAM.replace("SETUP", setup), name)
    assert output == f"tenure:send {name},tenure:lock,tenure:once,done\ntenure:process {name},"


def test_the_client_works_without_opentelemetry(programs: Programs, name: str) -> None:
    setup = "import sitecustomize; assert 'opentelemetry' not in sys.modules"
    assert programs.run_bare("-c", PROGRAM.replace("SETUP", setup), name) == "done\n"


def test_each_piece_of_a_bulk_enqueue_has_a_span_that_its_jobs_carry(
    client: tenure.Client, name: str, traces: Traces
) -> None:
    jobs = client.enqueue_many(name, [tenure.NewJob("")] * 102)

    first, second = traces.named(f"send {name}")
    assert first.attributes["messaging.batch.message_count"] == 100
    for job, span in [(jobs[0], first), (jobs[99], first), (jobs[100], second)]:
        assert f"{span.context.span_id:016x}" in read_job(client, job.id)["traceparent"]
