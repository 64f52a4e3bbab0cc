// Compares this client with ioredis: puts and gets of 256 bytes, locks, and work that runs once.
//
// Each of N callers makes one call after the other, with its own key. As in a web service, all of
// them share one client. The results of each kind of call are printed as one line of JSON.

import { randomUUID } from "node:crypto";
import { parseArgs } from "node:util";

import { Redis } from "ioredis";
import { Client } from "tenure-client";

const text = { type: "string" } as const;
const { values } = parseArgs({ options: { tenure: text, redis: text, clients: text, seconds: text, only: text } });
const [clients, seconds] = [Number(values.clients), Number(values.seconds)];
if (!values.tenure || !values.redis || !(clients >= 1) || !(seconds > 0)) {
  console.error("usage: bench --tenure HOST:PORT --redis HOST:PORT --clients N --seconds S [--only put|get|lock|once]");
  process.exit(1);
}

const value = "x".repeat(256);
const tenure = new Client({ endpoints: values.tenure });
// Do not retry, so that errors are reported at once.
const redis = new Redis(`redis://${values.redis}`, { retryStrategy: () => null });

async function measure(peer: string, work: string, call: (key: string) => Promise<unknown>): Promise<void> {
  if (values.only && values.only !== work) return;

  const took: number[] = [];
  const began = performance.now();
  const end = began + seconds * 1000;
  const caller = async (_: unknown, number: number) => {
    for (let now = performance.now(); now < end;) {
      await call(`bench/${number}`);
      const then = performance.now();
      took.push(then - now);
      now = then;
    }
  };
  await Promise.all(Array.from({ length: clients }, caller));
  const per_second = took.length / ((performance.now() - began) / 1000);
  took.sort((a, b) => a - b);
  const [p50_ms, p99_ms] = [0.5, 0.99].map((part) => took[Math.floor(took.length * part)]);
  console.log(JSON.stringify({ peer, work, clients, per_second, p50_ms, p99_ms }));
}

const RELEASE = 'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) end return 0';

async function redisLock(key: string, release: string): Promise<void> {
  const owner = randomUUID();
  if (!(await redis.set(key, owner, "PX", 15_000, "NX"))) throw new Error(`${key} is held`);
  await redis.evalsha(release, 1, key, owner);
}

async function redisOnce(key: string): Promise<void> {
  if (!(await redis.set(key, "running", "PX", 15_000, "NX"))) throw new Error(`${key} is not new`);
  await redis.set(key, "done", "EX", 30 * 86_400);
}

try {
  const release = (await redis.script("LOAD", RELEASE)) as string;
  await measure("tenure", "put", (key) => tenure.put(key, value));
  await measure("redis", "put", (key) => redis.set(key, value));
  await measure("tenure", "get", (key) => tenure.get(key));
  await measure("redis", "get", (key) => redis.get(key));
  await measure("tenure", "lock", (key) => tenure.lock(`lock/${key}`, { ttl: "15s" }, () => {}));
  await measure("redis", "lock", (key) => redisLock(`lock/${key}`, release));
  await measure("tenure", "once", () => tenure.once({ bench: randomUUID() }, { scope: "bench" }, () => "done"));
  await measure("redis", "once", () => redisOnce(`bench=${randomUUID()}`));
  process.exit();
} catch (error) {
  console.error(String(error));
  process.exit(1);
}
