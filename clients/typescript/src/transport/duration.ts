// Durations with a unit, because some libraries use seconds and others milliseconds.

import { InvalidError } from "./errors.js";

/**
 * A length of time with its unit: `"500ms"`, `"15s"`, `"1m30s"`, `"2h"`, `"7d"`, `"1w"`, or
 * `{ ms: 500 }`, `{ seconds: 15 }`.
 */
export type Duration = string | { ms: number } | { seconds: number };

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
const PARTS = /(\d+(?:\.\d+)?)(ms|s|m|h|d|w)/y;

/** Converts a duration to milliseconds. Errors contain `name`. */
export function millis(duration: Duration, name: string): number {
  const ms = typeof duration === "string" ? parse(duration) : sum(duration);
  if (ms === undefined || !Number.isFinite(ms) || ms < 0) throw wrong(duration, name);
  return Math.round(ms);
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
  const given = JSON.stringify(value);
  const other = name === "wait" ? "Infinity" : "{ ms: 500 }";
  return new InvalidError(`${name}: ${given} is not a duration. Use a unit, such as "15s", or ${other}`);
}
