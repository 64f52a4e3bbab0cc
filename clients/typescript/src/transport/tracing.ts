// Spans for OpenTelemetry, whose API is an optional dependency. Without it, nothing here has an
// effect.
//
// A job carries its producer's context in the W3C format, whatever propagator the application has
// chosen, because the worker may be written in another language.
//
// Keep the types of OpenTelemetry out of the public declarations: users may not have them.

import type * as otel from "@opentelemetry/api";

import { describeError, errorType } from "./thrown.js";

/** The server's limit for a job's headers and trace context together. */
const HEADER_BYTES_MAX = 8192;
const TRACEPARENT = /^(?!ff)([\da-f]{2})-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})(-.*)?$/;

let api: typeof otel | undefined;
try {
  // Bundlers accept a missing package only if its `require` is directly inside a `try`.
  api = require("@opentelemetry/api");
} catch {
  // The application does not use OpenTelemetry.
}

/** The fields of a job that hold its trace context. */
export interface TraceFields {
  traceparent?: string;
  tracestate?: string;
}

/**
 * A span. It is current only inside `run`, so that renewals and heartbeats do not become its
 * children.
 */
export class Span {
  readonly #span: otel.Span | undefined;
  readonly #context: otel.Context | undefined;

  /** The parent is the current span. With `job`, it is that job's producer, or there is none. */
  constructor(name: string, kind: keyof typeof otel.SpanKind, attributes: otel.Attributes, job?: TraceFields) {
    if (api === undefined) return;
    const producer = job && parse(job);
    const base = job ? api.ROOT_CONTEXT : api.context.active();
    this.#context = producer ? api.trace.setSpanContext(base, producer) : base;
    const options = { kind: api.SpanKind[kind], attributes, links: producer ? [{ context: producer }] : [] };
    try {
      // Do not cache the tracer: the application may register its SDK later.
      this.#span = api.trace.getTracer("tenure").startSpan(name, options, this.#context);
      this.#context = api.trace.setSpan(this.#context, this.#span);
    } catch (error) {
      api.diag.error("tenure: a span could not be started", error);
    }
  }

  /** Calls `work` with this span as the current one. */
  run<T>(work: () => T): T {
    return api && this.#context ? api.context.with(this.#context, work) : work();
  }

  set(name: string, value: otel.AttributeValue): void {
    this.#span?.setAttribute(name, value);
  }

  fail(error: unknown, type?: string): void {
    if (!api || !this.#span?.isRecording()) return;
    this.#span.setAttribute("error.type", type ?? errorType(error) ?? "_OTHER");
    this.#span.setStatus({ code: api.SpanStatusCode.ERROR, message: describeError(error) });
  }

  /** Calls `work`, records its error unless it is expected, and ends the span. */
  async endAfter<T>(work: () => Promise<T>, isExpected?: (error: unknown) => boolean): Promise<T> {
    try {
      return await work();
    } catch (error) {
      if (!isExpected?.(error)) this.fail(error);
      throw error;
    } finally {
      try {
        this.#span?.end();
      } catch (error) {
        // A broken span processor must not hide that a job was added or a lock was granted.
        api?.diag.error("tenure: a span could not be ended", error);
      }
    }
  }
}

/** Starts a span that follows OpenTelemetry's conventions for messaging. */
export function messagingSpan(
  operation: "send" | "process",
  queue: string,
  attributes: otel.Attributes = {},
  job?: TraceFields,
): Span {
  const all = {
    "messaging.system": "tenure",
    "messaging.destination.name": queue,
    "messaging.operation.name": operation,
    "messaging.operation.type": operation,
    ...attributes,
  };
  return new Span(`${operation} ${queue}`, operation === "send" ? "PRODUCER" : "CONSUMER", all, job);
}

/** The current context, for a job with these headers. It omits what the server would refuse. */
export function traceFields(headers: object | undefined): TraceFields {
  const context = api?.trace.getSpanContext(api.context.active());
  if (!context || !api?.isSpanContextValid(context)) return {};
  const flags = (context.traceFlags & 0xff).toString(16).padStart(2, "0");
  const traceparent = `00-${context.traceId}-${context.spanId}-${flags}`.toLowerCase();
  const used = Buffer.byteLength(
    Object.entries(headers ?? {})
      .flat()
      .join("") + traceparent,
  );
  if (used > HEADER_BYTES_MAX) return {};
  const tracestate = context.traceState?.serialize() ?? "";
  const isAccepted = /^[ -~]+$/.test(tracestate) && used + tracestate.length <= HEADER_BYTES_MAX;
  return isAccepted ? { traceparent, tracestate } : { traceparent };
}

function parse({ traceparent = "", tracestate }: TraceFields): otel.SpanContext | undefined {
  const [, version, traceId = "", spanId = "", flags = "", rest] = TRACEPARENT.exec(traceparent) ?? [];
  const context = { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true };
  // Only later versions of the format may have more fields.
  if (!api?.isSpanContextValid(context) || (version === "00" && rest)) return undefined;
  return tracestate ? { ...context, traceState: api.createTraceState(tracestate) } : context;
}
