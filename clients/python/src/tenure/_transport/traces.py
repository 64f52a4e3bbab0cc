"""Spans for OpenTelemetry, if its API is installed. Without it, everything here does nothing.

Spans for jobs follow the semantic conventions for messaging. A job carries the context of its
producer in the W3C format, whatever the program's propagator is, because workers in other languages
must be able to read it.

A span is current only while the user's code runs in it. The background thread inherits the context
of its caller, so the renewals of a lock would otherwise belong to the wait for it.
"""

from __future__ import annotations

import logging
from typing import Any, Literal

from .core import Json
from .errors import JobTimeoutError, describe

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _tracer = None
else:
    # This tracer also uses a provider that the program sets later.
    _tracer = trace.get_tracer("tenure")
    _W3C = TraceContextTextMapPropagator()

log = logging.getLogger("tenure")

# The server's limit for the headers and the trace context of a job together.
HEADER_BYTES_MAX = 8192
_FIELDS = ("traceparent", "tracestate")


class Span:
    """A span that ends with its `with` block. A failure of the SDK is only logged."""

    def __init__(
        self,
        name: str,
        attributes: Json,
        kind: Literal["INTERNAL", "PRODUCER", "CONSUMER"] = "INTERNAL",
        carrier: dict[str, str] | None = None,
    ) -> None:
        """With a `carrier`, the parent is the context in it, and never the current span."""
        self._span: trace.Span | None = None
        if _tracer is None:
            return
        try:
            parent, links = None, []
            if carrier is not None:
                parent = _W3C.extract(carrier, context.Context())
                producer = trace.get_current_span(parent).get_span_context()
                links = [trace.Link(producer)] if producer.is_valid else []
            self._span = _tracer.start_span(name, parent, trace.SpanKind[kind], attributes, links)
        except Exception:
            log.exception("the span `%s` cannot be started", name)

    def set(self, attribute: str, value: Any) -> None:
        if self._span is not None:
            self._span.set_attribute(attribute, value)

    def current(self) -> _Current:
        """Makes this the current span during a `with` block."""
        return _Current(self._span)

    def inject(self, job: Json) -> Json:
        """Returns a new job that carries the context of this span."""
        return job if self._span is None else _inject(job, trace.set_span_in_context(self._span))

    def end(self, error: BaseException | None = None) -> None:
        span, self._span = self._span, None
        if span is None:
            return
        try:
            if error is not None and span.is_recording():
                span.set_attribute("error.type", _error_type(error))
                span.set_status(trace.Status(trace.StatusCode.ERROR, describe(error)))
            span.end()
        except Exception:
            log.exception("a span cannot be ended")

    def __enter__(self) -> Span:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.end(error)


class _Current:
    """Unlike `trace.use_span`, this leaves errors alone. A `contextmanager` assigns to their
    traceback, which fails for a frozen dataclass."""

    def __init__(self, span: trace.Span | None) -> None:
        self._span = span

    def __enter__(self) -> None:
        if self._span is not None:
            self._token = context.attach(trace.set_span_in_context(self._span))

    def __exit__(self, *error: object) -> None:
        if self._span is not None:
            context.detach(self._token)


def send_span(queue: str) -> Span:
    return Span(f"send {queue}", _messaging("send", queue), "PRODUCER")


def process_span(
    queue: str, id: str, key: str | None, attempt: int, carrier: dict[str, str]
) -> Span:
    attributes = {"messaging.message.id": id, "tenure.job.attempt": attempt}
    if key:
        attributes["tenure.job.key"] = key
    attributes.update(_messaging("process", queue))
    return Span(f"process {queue}", attributes, "CONSUMER", carrier)


def carrier_of(job: Json) -> dict[str, str]:
    """The trace context of a job that the server has delivered."""
    return {field: job[field] for field in _FIELDS if job.get(field)}


def with_current_context(txn: Json) -> Json:
    """Returns a transaction whose jobs carry the current context. The original is not changed,
    because a program may run it again in another trace."""
    if _tracer is None or not trace.get_current_span().get_span_context().is_valid:
        return txn
    traced: Json = _inject_all(txn)
    return traced


def _inject_all(part: Any) -> Any:
    if isinstance(part, list):
        return [_inject_all(item) for item in part]
    if not isinstance(part, (dict, frozendict)):
        return part
    if isinstance(part.get("jobs"), list):
        return {**part, "jobs": [_inject(job) for job in part["jobs"]]}
    return {field: _inject_all(value) for field, value in part.items()}


def _inject(job: Json, source: context.Context | None = None) -> Json:
    """Adds as much of a context as fits beside the headers, unless the job has its own."""
    carrier: dict[str, str] = {}
    try:
        _W3C.inject(carrier, source)
        if not carrier or any(field in job for field in _FIELDS):
            return job
        headers = job.get("headers") or {}
        capacity = HEADER_BYTES_MAX - sum(len(f"{k}{v}".encode()) for k, v in headers.items())
    except Exception:
        return job  # The job is malformed, and the server explains that better.
    job = dict(job)
    for field in _FIELDS:
        capacity -= len(carrier.get(field, ""))
        if field in carrier and capacity >= 0:
            job[field] = carrier[field]
    return job


def _messaging(operation: str, queue: str) -> Json:
    return {
        "messaging.system": "tenure",
        "messaging.destination.name": queue,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }


def _error_type(error: BaseException) -> str:
    if isinstance(error, JobTimeoutError):
        return "timeout"
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
