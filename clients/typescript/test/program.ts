// Node.js runs this before a program of a test. `TEST_ROLE` is one of:
//
// - `survives`: its leases do not expire, and the work of a recipe takes almost no time.
// - `pauses`: the same, but it waits in the middle of that work until it reads a line.
// - `freezes`: it pauses, and by its own clock the pause outlasts its leases.
// - `dies`: it pauses, and its leases are short, so that they expire soon after a kill.
//
// With `TEST_PAUSE_AFTER`, it also pauses after each SQL statement that contains this text.

import { syncBuiltinESMExports } from "node:module";
import { createInterface } from "node:readline";
import type { TimerOptions } from "node:timers";
import timers from "node:timers/promises";

import { internal, LONG_MS, skip } from "./patience.js";

const role = process.env.TEST_ROLE ?? "survives";

// The role decides the length of every lease, whatever the program asks for.
const duration = internal("transport/duration");
const { millisOr } = duration;
const leaseMs = role === "dies" ? 5000 : LONG_MS;
duration.millisOr = (given: unknown, name: string, otherwise: unknown) =>
  name === "ttl" || name === "visibility" ? leaseMs : millisOr(given, name, otherwise);

const sleep = timers.setTimeout;
let lines: AsyncIterator<string> | undefined;

/** Replaces the sleeps that stand for work in recipes. */
async function pauseForTest(_ms: number, value: unknown, options?: TimerOptions): Promise<unknown> {
  if (role === "survives") return sleep(50, value, options);

  lines ??= createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  console.log("paused");
  await Promise.race([lines.next(), sleep(LONG_MS, value, { ...options, ref: false })]);

  if (role === "freezes") skip(LONG_MS);
  return value;
}

Object.assign(timers, { setTimeout: pauseForTest });
syncBuiltinESMExports();

const statement = process.env.TEST_PAUSE_AFTER;
if (statement) {
  const { Client, Pool } = (await import("pg")).default;
  for (const { prototype } of [Client, Pool] as any[]) {
    const { query } = prototype;
    prototype.query = function (sql: string, ...rest: unknown[]) {
      // A pool calls its client with a callback, and gets no promise.
      return query
        .call(this, sql, ...rest)
        ?.then((rows: unknown) => (sql.includes(statement) ? pauseForTest(0, rows) : rows));
    };
  }
}

// The date does not change during a test.
Date.prototype.toISOString = () => "2030-01-01T12:00:00.000Z";
