// Examines and describes what the program has thrown.
//
// JavaScript can throw anything: text, a revoked proxy, or an error whose getters throw. A second
// error would hide the outcome of the work, so these functions cope with all of that.

import { inspect } from "node:util";

import { shared } from "./copies.js";

const UNPRINTABLE = "an error that cannot be printed";
/** Ends the search in a cycle of causes. */
export const ERRORS_MAX = 1000;
/** Servers keep 256 bytes of a reason. */
const REASON_MAX = 300;

const probes = shared("placeholderProbes", { depth: 0 });

/** An error and all its causes, the outermost first. */
export function withCauses(thrown: unknown): Error[] {
  const errors: Error[] = [];
  try {
    if (isError(thrown)) errors.push(thrown);
    for (const error of errors) {
      if (errors.length > ERRORS_MAX) break;
      // `await using` wraps an error in the field `suppressed` if the cleanup throws too.
      const inner = ["cause", "errors", "suppressed"].flatMap((name) => Reflect.get(error, name));
      errors.push(...inner.filter(isError));
    }
  } catch {
    // Anything can be thrown, even a value whose getters throw.
  }
  return errors;
}

/** Describes an error for the person who decides. Anything can be thrown, but this never throws. */
export function describeError(error: unknown): string {
  try {
    let text = isError(error) ? `${error.name}: ${error.message}` : inspect(error, { depth: 0 });
    // `fetch` says only "fetch failed", and leaves the rest to its cause.
    const cause = isError(error) && isError(error.cause) ? error.cause.message : "";
    if (!text.includes(cause)) text += `: ${cause}`;
    // The conversion to bytes replaces lone surrogates, which servers refuse.
    return Buffer.from(text.slice(0, REASON_MAX)).toString();
  } catch {
    return UNPRINTABLE;
  }
}

/** The first error of this class among an error and its causes. */
export function findCause<E>(thrown: unknown, kind: Class<E>): E | undefined {
  return withCauses(thrown).find((error): error is Error & E => isInstance(error, kind));
}

/** The message of anything that was thrown. */
export function messageOf(error: unknown): string {
  return orElse(UNPRINTABLE, () => {
    const message = (error as { message?: unknown } | undefined)?.message ?? error;
    return typeof message === "string" ? message : inspect(message);
  });
}

/** The name of an error's class. Many subclasses of `Error` do not set `name`. */
export function errorType(error: unknown): string | undefined {
  if (!isError(error)) return undefined;
  return orElse(undefined, () => `${error.name === "Error" ? error.constructor.name : error.name}`);
}

/** Examines a thrown value, which may be a revoked proxy, or have getters that throw. */
export function orElse<T>(fallback: T, examine: () => T): T {
  try {
    return probing(examine);
  } catch {
    return fallback;
  }
}

type Class<E> = abstract new (...args: never[]) => E;

/** Like `instanceof`, but never throws. */
export function isInstance<E>(value: unknown, kind: Class<E>): value is E {
  return orElse(false, () => value instanceof kind);
}

/** Unlike `instanceof Error`, this also works across Jest's sandbox, and never throws. */
export function isError(value: unknown): value is Error {
  return Error.isError(value) || isInstance(value, Error);
}

/** Marks accesses to a value as the client's own. Only the program's accesses are mistakes. */
export function probing<T>(examine: () => T): T {
  probes.depth += 1;
  try {
    return examine();
  } finally {
    probes.depth -= 1;
  }
}

export function isProbing(): boolean {
  return probes.depth > 0;
}
