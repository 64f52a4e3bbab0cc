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
  TenureError,
  UnavailableError,
  UnknownError,
} from "tenure-client";

import { LONG } from "./patience.js";
import { nowhere, serve } from "./server.js";

const { client } = await serve();
let keys = 0;

/** Whether the next caller must ask after `work` has failed. */
async function isUnknown(work: () => Promise<unknown>, signal?: AbortSignal): Promise<boolean> {
  const key = keys++;
  await assert.rejects(client.once(key, { ttl: LONG, signal }, work));
  const next = await client.once(key, () => {}).catch((error) => error);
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

test("all causes count, except those below a RetryableError", async () => {
  const timeout = failure("timeout of 5ms exceeded", { code: "ECONNABORTED" });
  const connect = failure("", { code: "ETIMEDOUT", syscall: "connect" });
  const retryable = new RetryableError("only a read", { cause: timeout });
  const circle = failure("declined");
  circle.cause = circle;
  const unknown = [
    ...[timeout, new LostError("it", "frozen"), new UnknownError("it", "502", { cause: connect })],
    ...["FENCED", "SESSION_EXPIRED"].map((code) => new TenureError(code, "refused")),
    failure("Stripe", { code: "idempotency_key_in_use" }),
    failure("Stripe", { rawType: "idempotency_error", statusCode: 409 }),
    new AggregateError([retryable, connect, timeout]),
    failure("Stripe", { detail: failure("", { exception: { code: "ECONNRESET" } }) }),
    ...["stream has been aborted", "Query read timeout", "4 DEADLINE_EXCEEDED: late"].map((it) => failure(it)),
  ];
  const notDone = [
    ...[retryable, circle, undefined, new UnavailableError("put", "timed out"), failure("timeout must be a number")],
    failure("409", { statusCode: 409, code: "SESSION_EXPIRED" }),
    failure("Stripe", { rawType: "idempotency_error", statusCode: 400 }),
    failure("", { code: "ETIMEDOUT", errors: [connect] }),
    failure("Timeout awaiting 'connect' for 5ms", { name: "TimeoutError" }),
  ];
  for (const cause of [...unknown, ...notDone]) {
    const work = () => Promise.reject(new Error("the charge failed", { cause }));
    assert.equal(await isUnknown(work), unknown.includes(cause as Error), inspect(cause));
  }
  const stop = new AbortController();
  assert(!(await isUnknown(() => (stop.abort(), Promise.reject(retryable)), stop.signal)));
});
