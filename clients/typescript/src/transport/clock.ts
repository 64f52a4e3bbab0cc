// A clock that also runs while the machine is suspended.
//
// The deadline of a lease needs such a clock, because the server continues to count. On Linux,
// `process.uptime()` and timers stop during a suspension. `os.uptime()` does not, but has steps of
// 10 ms. On macOS and Windows, `process.uptime()` does not stop either.
//
// `os.uptime()` also reads a file, which is too slow for every check of a lease. So a reading is
// reused until one of two cheap clocks shows that the machine may have been suspended:
//
// - The date has moved against `process.uptime()`, as it does in every suspension.
// - `process.uptime()` has advanced by 10 ms. It runs while the machine goes to sleep and wakes up,
//   so this catches a suspension even if the date is fake, or was set back by the same amount.
//
// A suspension that escapes both is noticed at most 10 ms later. Apart from that, `bootTime()` is
// at most 13 ms behind, and it never decreases. Timers can run late, so code that needs to know the
// time has to read the clock.

import os from "node:os";

/** How long a reading of `os.uptime()` is reused. */
const READING_MAX_AGE_MS = 10;
/** The date has steps of 1 ms, so it always seems to move a little. */
const DATE_TOLERANCE_MS = 2;

/** A copy, so that the client does not use up the values of a mock that a test installs later. */
const dateNow = Date.now;

/**
 * A monotonic clock that all threads share, and that may stop during a suspension. Fake timers
 * replace `performance.now()` and `process.hrtime()`, but not this.
 */
export const awakeTime = () => process.uptime() * 1000;

/** The largest known difference between the time since boot and `process.uptime()`. */
let ahead = 0;
/** The two cheap clocks, just before the latest reading of `os.uptime()`. */
let lastReading = { awake: -Infinity, date: 0 };

/** Milliseconds since some moment in the past, including suspensions. */
export function bootTime(): number {
  const awake = awakeTime();
  if (process.platform === "linux" && mayHaveBeenSuspended(awake)) measureSuspensions();
  return awake + ahead;
}

function mayHaveBeenSuspended(awake: number): boolean {
  const ageMs = awake - lastReading.awake;
  const dateShiftMs = dateNow() - lastReading.date - ageMs;

  const isCurrent = ageMs < READING_MAX_AGE_MS && Math.abs(dateShiftMs) < DATE_TOLERANCE_MS;
  return !isCurrent;
}

/** Reads the time since boot. Only Linux needs this. */
export function measureSuspensions(): void {
  lastReading = { date: dateNow(), awake: awakeTime() };
  ahead = Math.max(ahead, os.uptime() * 1000 - lastReading.awake);
}

/**
 * A time that is not later than now. It is cheaper than `bootTime()`, but misses a suspension that
 * `bootTime()` has not detected yet. So use it for the beginning of a period that must not seem
 * shorter than it is, and never for its end.
 */
export function notAfterNow(): number {
  return awakeTime() + ahead;
}

/** What `notAfterNow()` adds to `awakeTime()`. It never decreases. */
export function clockOffset(): number {
  return ahead;
}

bootTime();
