// Time in tests, and in the programs that they start. No test relies on a fast machine.

import { createRequire } from "node:module";
import os from "node:os";

/** The limit of every wait. It only ends a test that hangs. */
export const SOON_MS = 60_000;
/** A TTL that never expires during a test. A test that waits for it to expire times out. */
export const LONG_MS = 600_000;
export const LONG = { ms: LONG_MS };
/** After this time, every lease is due for a renewal. */
export const RENEWAL_MS = 10_000;

/** Loads a module of the package that users cannot import. */
export const internal = (name: string) => createRequire(import.meta.url)(`../package/${name}.js`);

// The client gives up on calls after a time that a busy machine would exceed by chance: 5 s by
// default, and less than a second while it stops.
const duration = internal("transport/duration");
const { millisOr } = duration;
duration.millisOr = (given: unknown, name: string, otherwise: unknown) =>
  millisOr(given, name, name === "timeout" ? SOON_MS : otherwise);

// Ignore the short timeouts of single calls too.
const calls = internal("transport/calls").Calls.prototype;
const { repeat } = calls;
calls.repeat = function (path: string, body: unknown, options: object) {
  return repeat.call(this, path, body, { ...options, timeoutMs: undefined });
};

// The client detects a suspension by this clock, so `skip` moves it.
const { uptime } = os;
let skippedMs = 0;
os.uptime = () => uptime() + skippedMs / 1000;

/**
 * Advances the clock of all clients in this process, like a suspension. Timers do not notice it. A
 * test that calls this must not run beside others.
 */
export function skip(ms: number): void {
  skippedMs += ms;
  internal("transport/clock").measureSuspensions();
}

/**
 * Keeps the renewal thread from learning of any lease, as if it were not available. Its heartbeats
 * would bypass the faults that a test injects in this thread. Returns a function that ends this.
 */
export function withoutRenewalThread(): () => void {
  const { renewalThread } = internal("leases/renewal-thread");
  renewalThread.update = () => {};
  renewalThread.updateReceive = () => {};
  return () => {
    delete renewalThread.update;
    delete renewalThread.updateReceive;
  };
}
