// Traces, with OpenTelemetry's real SDK. `package.test.ts` runs the client without OpenTelemetry.

import assert from "node:assert/strict";
import { mock, test } from "node:test";

import { context, createTraceState, SpanKind, SpanStatusCode, trace, type TraceState } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { Client, HeldError, type Job, Snooze, type WorkerOptions } from "tenure-client";

import { internal, LONG, RENEWAL_MS, skip } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
mock.method(console, "error", () => {});

const exporter = new InMemorySpanExporter();
const processor = new SimpleSpanProcessor(exporter);
// Without a propagator, these tests show that the client does not depend on one.
new NodeTracerProvider({ spanProcessors: [processor] }).register({ propagator: null });

const [traceId, spanId] = ["0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"];
const traceparent = `00-${traceId}-${spanId}-01`;

function inRequest<T>(work: () => T, traceState: TraceState = createTraceState("shop=1")): T {
  return context.with(trace.setSpanContext(context.active(), { traceId, spanId, traceFlags: 1, traceState }), work);
}

const currentId = () => trace.getActiveSpan()?.spanContext().spanId;
const spans = (name: string) => exporter.getFinishedSpans().filter((span) => span.name === name);
const last = (name: string) => spans(name).at(-1) ?? assert.fail(`no span \`${name}\` has ended`);
const jobOf = async (id: string) => (await client.read<any>("jobs:get", { id })).job;

/** Runs one attempt, and returns its span. */
async function attempt(queue: string, handler: (job: Job) => unknown, options: WorkerOptions = {}) {
  const stop = new AbortController();
  const working = client.worker(queue, { visibility: LONG, signal: stop.signal, ...options }, (job) => {
    stop.abort();
    return handler(job);
  });
  await soon("the attempt", working);
  return last(`process ${queue}`);
}

test("a trace follows a request into its job", async () => {
  const { id } = await inRequest(() => client.enqueue("mails", ""));
  let current: string | undefined;
  const processed = await attempt("mails", (job) => job.progress("half").then(() => (current = currentId())));
  const sent = last("send mails");
  const attributes = (operation: string) => ({
    "messaging.system": "tenure",
    "messaging.destination.name": "mails",
    "messaging.operation.name": operation,
    "messaging.operation.type": operation,
    "messaging.message.id": id,
  });
  assert.deepEqual([sent.kind, processed.kind], [SpanKind.PRODUCER, SpanKind.CONSUMER]);
  assert.deepEqual(sent.attributes, attributes("send"));
  assert.deepEqual(processed.attributes, { ...attributes("process"), "tenure.job.attempt": 1 });
  assert.equal(sent.instrumentationScope.name, "tenure");
  assert.equal(sent.parentSpanContext?.spanId, spanId);
  assert.equal(processed.parentSpanContext?.spanId, sent.spanContext().spanId);
  assert.deepEqual(
    processed.links.map((link) => link.context.spanId),
    [sent.spanContext().spanId],
  );
  assert.equal(processed.spanContext().traceId, traceId);
  assert.equal(processed.spanContext().traceState?.serialize(), "shop=1");
  assert.equal(processed.spanContext().spanId, current);
  assert.equal(processed.status.code, SpanStatusCode.UNSET);
});

test("the jobs of a piece share its span", async () => {
  const added = await inRequest(() => client.enqueueMany("pieces", [{ payload: "a" }, { payload: "b" }]));

  const sent = last("send pieces");
  assert.equal(sent.attributes["messaging.message.id"], undefined);
  assert.equal(sent.attributes["messaging.batch.message_count"], 2);
  for (const { id } of added)
    assert.equal((await jobOf(id)).traceparent, `00-${traceId}-${sent.spanContext().spanId}-01`);
});

test("a job without a valid context starts a new trace", async () => {
  for (const invalid of ["", "nonsense", `${traceparent}-more`, `00-${"0".repeat(32)}-${spanId}-01`]) {
    await client.change("queues:enqueue", { queue: "orphans", jobs: [{ payload: "", traceparent: invalid }] });
    const span = await inRequest(() => attempt("orphans", () => {}));
    assert.deepEqual([span.parentSpanContext, span.links], [undefined, []]);
    assert.notEqual(span.spanContext().traceId, traceId);
  }
});

test("a failed attempt has an error, and its span ends even if the handler is abandoned", async () => {
  for (const [type, handler] of [
    ["TypeError", () => Promise.reject(new TypeError("a bug"))],
    ["timeout", () => new Promise(() => {})],
  ] as const) {
    await client.enqueue(type, "");
    const { status, attributes } = await attempt(type, handler, { jobTimeout: "10ms" });
    assert.deepEqual([status.code, attributes["error.type"]], [SpanStatusCode.ERROR, type]);
  }
});

test("jobs in a transaction carry the current context, unless they have their own", async () => {
  const own = `00-${"1".repeat(32)}-${spanId}-01`;
  const add = (job: object = {}) => ({ job_enqueue: { queue: "orders", jobs: [{ payload: "", ...job }] } });
  const nested = [{ txn: { then: [add()] } }, { once: { record: { scope: "work", key: "order-1" }, ops: [add()] } }];
  const then = [add(), ...nested, add({ traceparent: own })];
  const before = structuredClone(then);
  await inRequest(() => client.transaction({ then }));
  assert.deepEqual(then, before);
  const { jobs } = await client.change<any>("queues:receive", { queues: ["orders"], max: 4 });
  assert.deepEqual(
    jobs.map((job: any) => job.traceparent),
    [traceparent, traceparent, traceparent, own],
  );
});

test("a retried enqueue adds one job, with one span", async () => {
  const proxy = await TestProxy.to(address);
  proxy.losesResponses = true;
  const adding = new Client({ endpoints: proxy.address }).enqueue("retried", "");
  await until("a retry", () => proxy.count("queues:enqueue") > 1);
  proxy.losesResponses = false;
  const job = await jobOf((await adding).id);
  assert.equal(proxy.count(job.traceparent), proxy.count("queues:enqueue"));
  assert.equal(spans("send retried").length, 1);
});

test("a context that the server would refuse is left out", async () => {
  for (const [headerBytes, state, lengths] of [
    [8192 - 55 - 3, "a=1", [55, 3]],
    [8192 - 55 - 2, "a=1", [55, 0]],
    [8192 - 54, "a=1", [0, 0]],
    [2, `a=${"1".repeat(9000)}`, [55, 0]],
    [2, "a=\0", [55, 0]],
  ] as const) {
    const headers = { é: "x".repeat(headerBytes - 2) };
    const traceState = { serialize: () => state } as TraceState;
    const { id } = await inRequest(() => client.enqueue("full", "", { headers }), traceState);
    const job = await jobOf(id);
    assert.deepEqual([job.traceparent.length, job.tracestate.length], lengths);
  }
});

test("a broken span processor does not make a call fail", async (t) => {
  for (const method of ["onStart", "onEnd"] as const) {
    const broken = t.mock.method(processor, method, () => assert.fail("it is broken"));
    assert(await client.enqueue("broken", ""));
    broken.mock.restore();
  }
});

test("once is a span, which is current while the work runs", async () => {
  for (const ran of [true, false]) {
    const { result } = await inRequest(() => client.once({ mail: 42 }, { scope: "work" }, currentId));
    const span = last("once");
    assert.deepEqual([span.kind, span.parentSpanContext?.spanId], [SpanKind.INTERNAL, spanId]);
    assert.deepEqual(span.attributes, { "tenure.once.key": "mail=42", "tenure.once.ran": ran });
    assert.equal(result === span.spanContext().spanId, ran);
  }
  await assert.rejects(client.once({ mail: 43 }, { scope: "work" }, () => Promise.reject(new RangeError("a bug"))));
  const { status, attributes } = last("once");
  assert.deepEqual([status.code, attributes["error.type"]], [SpanStatusCode.ERROR, "RangeError"]);
});

test("the span of a lock ends with the wait, and is not the parent of the work or of renewals", async (t) => {
  const calls = internal("transport/calls").Calls.prototype;
  const [{ renew }, parents] = [calls, [] as unknown[]];
  t.mock.method(calls, "renew", function (this: unknown, ...args: unknown[]) {
    if (args[0] === "/v1/sessions:renew") parents.push(currentId());
    return renew.apply(this, args);
  });
  await inRequest(() =>
    client.lock("report", { ttl: LONG }, async ({ token }) => {
      assert.equal(last("lock").kind, SpanKind.INTERNAL);
      assert.deepEqual(last("lock").attributes, { "tenure.lock.name": "report", "tenure.token": token });
      assert.equal(currentId(), spanId);
      await assert.rejects(client.lock("report"), HeldError);
      assert.deepEqual(last("lock").attributes, { "tenure.lock.name": "report", "error.type": "HeldError" });
      skip(RENEWAL_MS);
      await until("a renewal", () => parents.length > 0);
      assert.equal(parents[0], spanId);
    }),
  );
});

test("spans name the step and the job's key, and a snooze is not an error", async () => {
  await client.enqueue("payouts", "", { key: "seller-123" });

  const processed = await attempt("payouts", (job) => job.step("transfer", () => Promise.reject(new Snooze("1h"))));

  const step = last("step transfer");
  assert.equal(processed.attributes["tenure.job.key"], "seller-123");
  assert.equal(step.attributes["tenure.step.name"], "transfer");
  assert.deepEqual([processed.status.code, step.status.code], [SpanStatusCode.UNSET, SpanStatusCode.UNSET]);
});
