// Durations with a unit, because some libraries use seconds and others milliseconds, and instants.
//
// Values of `Temporal` are recognized by their tags. So a polyfill's values work too, and a program
// compiles without the types of `Temporal`.

import { types } from "node:util";

import { InvalidError } from "./errors.js";

/**
 * A length of time with its unit: `"500ms"`, `"15s"`, `"1m30s"`, `"2h"`, `"7d"`, `"1w"`, or
 * `{ ms: 500 }`, `{ seconds: 15 }`, or a `Temporal.Duration` without months and years. A day has
 * 24 hours.
 */
export type Duration = string | { ms: number } | { seconds: number } | TemporalDuration;

/** A point in time: a `Date`, a `Temporal.Instant` or a `Temporal.ZonedDateTime`. */
export type Instant = Date | TemporalInstant;

interface TemporalDuration extends Readonly<Record<keyof typeof TEMPORAL_UNITS | "months" | "years", number>> {
  readonly [Symbol.toStringTag]: "Temporal.Duration";
}

interface TemporalInstant {
  readonly [Symbol.toStringTag]: "Temporal.Instant" | "Temporal.ZonedDateTime";
  readonly epochMilliseconds: number;
}

/** How long to wait: a duration, `0` to not wait, or `Infinity` to wait as long as it takes. */
export type Wait = Duration | number;

/** A hundred years, the longest period that the servers accept. */
export const FOREVER_MS = 3_155_760_000_000;

const UNITS: Record<string, number> = {
  ms: 1,
  s: 1000,
  m: 60_000,
  h: 3_600_000,
  d: 86_400_000,
  w: 604_800_000,
};
const TEMPORAL_UNITS = {
  weeks: 604_800_000,
  days: 86_400_000,
  hours: 3_600_000,
  minutes: 60_000,
  seconds: 1000,
  milliseconds: 1,
  microseconds: 1e-3,
  nanoseconds: 1e-6,
};
const PARTS = /(\d+(?:\.\d+)?)(ms|s|m|h|d|w)/y;

/** Converts a duration to milliseconds. Errors contain `name`. */
export function millis(duration: Duration, name: string): number {
  const ms = signedMillis(duration);
  if (ms === undefined || !Number.isFinite(ms) || ms < 0) throw wrong(duration, name);
  return Math.round(ms);
}

/** Whether a duration is valid except for its sign, as one that is computed from a past deadline. */
export function isNegative(duration: Duration): boolean {
  return (signedMillis(duration) ?? 0) < 0;
}

/** Like `millis`, but returns `otherwise` if the duration is missing. */
export function millisOr<T = undefined>(duration: Duration | undefined, name: string, otherwise?: T): number | T {
  return duration === undefined ? (otherwise as T) : millis(duration, name);
}

/** Converts a wait to milliseconds or `Infinity`. Default: 0. */
export function waitMillis(wait: Wait | undefined): number {
  if (wait === undefined || wait === 0) return 0;
  return wait === Infinity ? Infinity : millis(wait as Duration, "wait");
}

/** Converts a retention to milliseconds. `Infinity` is the servers' limit of 100 years. */
export function retentionMillis(retention: Duration | number | undefined, name: string): number | undefined {
  return retention === Infinity ? FOREVER_MS : millisOr(retention as Duration | undefined, name);
}

/** Converts an instant to milliseconds since 1970. Errors contain `name`. */
export function unixMillis(instant: Instant, name: string): number {
  if (types.isDate(instant)) {
    if (Number.isNaN(instant.getTime())) throw new InvalidError(`${name}: this is not a valid date`);
    return instant.getTime();
  }

  const tag = instant?.[Symbol.toStringTag];
  if (tag === "Temporal.Instant" || tag === "Temporal.ZonedDateTime") return instant.epochMilliseconds;
  throw new InvalidError(`${name}: give the time as a Date, a Temporal.Instant or a Temporal.ZonedDateTime`);
}

function signedMillis(duration: Duration): number | undefined {
  if (typeof duration === "string") return parse(duration);
  if (!isTemporal(duration)) return sum(duration);
  if (duration.months !== 0 || duration.years !== 0) return undefined;

  const units = Object.keys(TEMPORAL_UNITS) as (keyof typeof TEMPORAL_UNITS)[];
  return units.reduce((ms, unit) => ms + duration[unit] * TEMPORAL_UNITS[unit], 0);
}

function isTemporal(value: unknown): value is TemporalDuration {
  return Object(value)[Symbol.toStringTag] === "Temporal.Duration";
}

function parse(text: string): number | undefined {
  let ms = 0;
  PARTS.lastIndex = 0;
  for (let end = 0; end < text.length; end = PARTS.lastIndex) {
    const [, amount, unit] = PARTS.exec(text) ?? [];
    if (amount === undefined || unit === undefined) return undefined;
    ms += Number(amount) * (UNITS[unit] ?? NaN);
  }
  return text === "" ? undefined : ms;
}

function sum(duration: object | null): number | undefined {
  const entries = Object.entries(duration ?? {});
  const [unit, amount] = entries[0] ?? [];
  if (entries.length !== 1 || typeof amount !== "number") return undefined;
  return unit === "ms" ? amount : unit === "seconds" ? amount * 1000 : undefined;
}

function wrong(value: unknown, name: string): InvalidError {
  if (typeof value === "number") {
    return new InvalidError(`${name}: ${value} has no unit. Write "${value}s" or "${value}ms"`);
  }
  if (isTemporal(value)) {
    const hint = value.months || value.years ? "months and years have no fixed length, so use days" : "it is negative";
    return new InvalidError(`${name}: ${value} cannot be used: ${hint}`);
  }

  const given = JSON.stringify(value);
  const other = name === "wait" ? "Infinity" : "{ ms: 500 }";
  return new InvalidError(`${name}: ${given} is not a duration. Use a unit, such as "15s", or ${other}`);
}
