// A clock that also runs while the machine is suspended.
//
// The deadline of a lease needs such a clock, because the server continues to count. On Linux,
// `process.uptime()` and timers stop during a suspension. `os.uptime()` does not, but has steps of
// 10 ms. On macOS and Windows, `process.uptime()` does not stop either.
//
// `bootTime()` never decreases, and is at most 10 ms behind. Timers can run late, so code that
// needs to know the time has to read the clock.

import os from "node:os";

/**
 * A monotonic clock that all threads share, and that may stop during a suspension. Fake timers
 * replace `performance.now()` and `process.hrtime()`, but not this.
 */
export const awakeTime = () => process.uptime() * 1000;

/** The largest known difference between the time since boot and `process.uptime()`. */
let ahead = 0;

/** Milliseconds since some moment in the past, including suspensions. */
export function bootTime(): number {
  const awake = awakeTime();
  if (process.platform === "linux") ahead = Math.max(ahead, os.uptime() * 1000 - awake);
  return awake + ahead;
}

/**
 * A time that is not later than now. It is 30 µs faster than `bootTime()`, but misses a suspension
 * that `bootTime()` has not detected yet. So use it for the beginning of a period that must not
 * seem shorter than it is, and never for its end.
 */
export function notAfterNow(): number {
  return awakeTime() + ahead;
}

/** What `notAfterNow()` adds to `awakeTime()`. It never decreases. */
export function clockOffset(): number {
  return ahead;
}

bootTime();
