// Which errors of the work leave the outcome of `once` unknown.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { inspect, promisify } from "node:util";

import pg from "pg";
import {
  LostError,
  NeedsReconcileError,
  RetryableError,
  retryableIfRefused,
  TenureError,
  UnavailableError,
  UnknownError,
} from "tenure-client";

import { LONG, LONG_MS, skip } from "./patience.js";
import { nowhere, serve } from "./server.js";

const { client } = await serve();
let keys = 0;

/** Whether the next caller must ask after `work` has failed inside the wrapper. */
async function isUnknown(work: () => Promise<unknown>, signal?: AbortSignal): Promise<boolean> {
  const key = keys++;
  await assert.rejects(client.once(key, { scope: "work", ttl: LONG, signal }, () => retryableIfRefused(work)));
  const next = await client.once(key, { scope: "work" }, () => {}).catch((error) => error);
  assert(next.ran || next instanceof NeedsReconcileError, inspect(next));
  return !next.ran;
}

const failure = (message: string, fields = {}) => Object.assign(new Error(message), fields);

test("a request that was sent and not answered has an unknown outcome", async (t) => {
  const viaFetch = async (at: string, signal?: AbortSignal) => (await fetch(`http://${at}`, { signal })).text();
  const viaHttp = async (at: string, signal?: AbortSignal) =>
    text((await once(http.get(`http://${at}`, { signal }), "response"))[0]);
  const viaPg = (at: string) => new pg.Pool({ connectionString: `postgres://ann@${at}` }).query("commit");
  const provider = async (fault: (socket: net.Socket) => unknown) => {
    const server = net.createServer((socket) => socket.on("error", () => {}).once("data", () => fault(socket)));
    t.after(() => server.close());
    await once(server.listen(0, "127.0.0.1"), "listening");
    return `127.0.0.1:${(server.address() as net.AddressInfo).port}`;
  };
  for (const call of [viaFetch, viaHttp, viaPg]) {
    assert(await isUnknown(() => provider((socket) => socket.end()).then<unknown>(call)));
    assert(await isUnknown(() => provider((socket) => socket.resetAndDestroy()).then<unknown>(call)));
    assert(!(await isUnknown(() => call(nowhere))));
  }
  for (const call of [viaFetch, viaHttp]) {
    const truncated = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npaid";
    for (const response of [truncated, "HTTP/1.1 200 OK\r\ncontent-ty", "junk\r\n\r\n"]) {
      assert(await isUnknown(() => provider((socket) => socket.end(response)).then<unknown>(call)));
    }
    assert(await isUnknown(async () => call(await provider(() => {}), AbortSignal.timeout(10))));
  }
  assert(await isUnknown(() => promisify(execFile)("sleep", ["600"], { timeout: 1 })));
});

const refusal = () => failure("connect ECONNREFUSED", { code: "ECONNREFUSED" });

test("a refusal outside the wrapper needs a decision, even with `skip`", async () => {
  for (const error of [refusal(), failure("", { status: 429 })]) {
    for (const onUnknown of ["ask", "skip"] as const) {
      const key = keys++;
      const call = () => client.once(key, { scope: "work", ttl: LONG, onUnknown }, () => Promise.reject(error));
      await assert.rejects(call, error);
      await assert.rejects(call, NeedsReconcileError);
    }
  }
});

test("an error in the wrapper leaves the outcome unknown, unless it shows that nothing was done", async () => {
  const timeout = failure("timeout of 5ms exceeded", { code: "ECONNABORTED" });
  const connect = failure("", { code: "ETIMEDOUT", syscall: "connect" });
  const retryable = new RetryableError("only a read", { cause: timeout });
  const circle = refusal();
  circle.cause = circle;
  const unknown: unknown[] = [
    ...[timeout, circle, undefined, "ECONNREFUSED", new TypeError("no receipt"), new AggregateError([])],
    ...[402, 409, 503, 504].map((status) => failure("", { status })),
    ...[new LostError("it", "frozen"), new UnavailableError("put", "connect ECONNREFUSED")],
    ...[new UnknownError("it", "502", { cause: retryable }), new TenureError("QUOTA", "", { cause: connect })],
    new AggregateError([retryable, connect, timeout]),
    failure("", { error: connect, suppressed: timeout }),
    failure("", { code: "ECONNREFUSED", cause: timeout }),
    ...[timeout, new UnknownError("it", "late")].map((cause) => failure("", { status: 429, cause })),
    failure("", { code: "ECONNECTION", responseCode: 421, command: "CONN" }),
    failure("", { code: "EENVELOPE", responseCode: 550, command: "RCPT TO", recipient: "one@example.org" }),
    failure("", { status: 504, cause: connect }),
    ...[{ name: "AbortError" }, { status: 504 }, { attempts: 2 }].map((it) => failure("", { ...it, cause: retryable })),
  ];
  const notDone = [retryable, new AggregateError([retryable, retryable])];
  for (const cause of [...unknown, ...notDone]) {
    for (const error of [cause, new Error("the charge failed", { cause })]) {
      assert.equal(await isUnknown(() => Promise.reject(error)), unknown.includes(cause), inspect(error));
    }
  }
  const stop = new AbortController();
  const abortAndFail = () => {
    stop.abort(retryable);
    return Promise.reject(retryable);
  };
  assert(await isUnknown(abortAndFail, stop.signal));
});

test("the error of a nested once says nothing about the outer work", async () => {
  for (const call of [() => Promise.reject(new RetryableError("no mail")), () => fetch(`http://${nowhere}`)]) {
    const inner = () => client.once("inner", { scope: "work" }, () => retryableIfRefused(call));
    assert(await isUnknown(inner));
    assert(!(await isUnknown(() => inner().catch((cause) => Promise.reject(new RetryableError("no", { cause }))))));
  }
});

test("work that did nothing is released even after its lease was lost", async () => {
  const declineLate = () => {
    skip(LONG_MS);
    return Promise.reject(new RetryableError("declined"));
  };
  assert(!(await isUnknown(declineLate)));
});

test("the record keeps the reason, whatever was thrown", async () => {
  for (const [error, reason] of [
    [new TypeError("fetch failed", { cause: failure("closed") }), /^TypeError: fetch failed: closed$/],
    [new DOMException("too late", "TimeoutError"), /^TimeoutError: too late$/],
    [failure(`\ud800${"x".repeat(5e6)}`), /^Error: \ufffdxxx/],
    [failure("", { message: Object.create(null) }), /cannot be printed/],
    [undefined, /undefined/],
  ] as const) {
    const key = keys++;
    await assert.rejects(client.once(key, { scope: "work", ttl: LONG }, () => Promise.reject(error)));
    assert.match(await client.once(key, { scope: "work" }, () => {}).catch((next) => next.facts.reason), reason);
  }
});
