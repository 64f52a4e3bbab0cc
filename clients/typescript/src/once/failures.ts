// Declared failures: errors that prove the outcome of some work, such as a declined card.
//
// A declaration can be too wide. `StripeError` also covers a lost response, and storing that as a
// failure would call a paid order "declined". So an error never matches if anything inside it casts
// doubt on the outcome. `foreign-errors.ts` lists such errors.
//
// After an unknown outcome, an error must also rule out the earlier attempt's success. A 409, a
// 401 or a duplicate row may be about the repeat alone, and may even be caused by that success.

import { types } from "node:util";

import type { Calls } from "../transport/calls.js";
import { tenureCommand } from "../transport/commands.js";
import { shared } from "../transport/copies.js";
import { FailedError, InvalidError, Reject, TenureError } from "../transport/errors.js";
import { errorType, isError, messageOf, orElse, withCauses } from "../transport/thrown.js";
import {
  classNames,
  doubtAboutOne,
  isDoubtfulType,
  mayBeAboutRepeat,
  possibleStatuses,
  unwrap,
} from "./foreign-errors.js";
import { hasEscaped } from "./outcome.js";
import type { RecordName } from "./record.js";
import { bodyOf, headerOf, type StoredResult } from "./results.js";

type ErrorClass = abstract new (...args: never[]) => unknown;
// biome-ignore lint/suspicious/noExplicitAny: a predicate reads the fields of any library's errors
type Predicate = (error: any) => unknown;

/** The errors that prove that work has failed for good: their classes, or a predicate. */
export type FailsWith = ErrorClass | readonly ErrorClass[] | Predicate;

/** Follows the description of an error that `markUnproven` has marked. */
export const UNPROVEN =
  "; an earlier attempt may have succeeded, so this error proves nothing: " +
  "use a `settle` function instead of `retry` to look the outcome up";

const LABEL_BYTES_MAX = 100;
const MESSAGE_BYTES_MAX = 500;

/** Compared by name, because Jest has several copies of each. `fetch` throws a `TypeError`. */
const CATCH_ALL = ["Object", "Error", "TypeError", "AggregateError", "SuppressedError", "DOMException"];
const unproven = shared("unprovenErrors", new WeakSet<object>());

/** Validates the option `failsWith`, and returns a check that never throws. */
export function declaredErrors(failsWith: FailsWith | undefined): (error: unknown) => boolean {
  if (failsWith === undefined) return () => false;

  if (typeof failsWith === "function" && !isClass(failsWith)) {
    const matches = (error: unknown) => accepts(failsWith as Predicate, error);
    if (matches(new Error("an error"))) throw tooWide("this function");
    return matches;
  }

  const classes = [failsWith].flat().map(checkedClass);
  return (error) => orElse(false, () => classes.some((kind) => error instanceof kind));
}

/** Why an error does not prove the outcome of the run that it has ended, if it does not. */
export function doubtAbout(thrown: unknown, run: number): string | undefined {
  return orElse("an error that cannot be examined", () => {
    const errors = unwrap(thrown);
    if (errors.some((error) => hasEscaped(error, run))) return "the error of a nested call";
    return errors.map(doubtAboutOne).find(Boolean);
  });
}

/**
 * Why a declared error does not show that earlier attempts have failed too, if it does not. A
 * provider repeats its decline with the status 402. Without a status, only a type that `failsWith`
 * names is believed.
 */
export function doubtInRepeat(thrown: unknown, isDeclared: (error: unknown) => boolean): string | undefined {
  return orElse("its causes cannot be examined", () => {
    const errors = unwrap(thrown);
    if (errors.some(mayBeAboutRepeat)) {
      return "it is a violated constraint, or a gRPC code that may refuse only the repeat";
    }

    const statuses = errors.flatMap(possibleStatuses);
    const otherStatus = statuses.find((status) => status !== 402);
    if (otherStatus !== undefined) return `it has the status ${otherStatus}`;

    if (statuses.length > 0 || [thrown, ...errors].some(isDeclared)) return undefined;
    return "it is a `Reject` without an error that `failsWith` declares";
  });
}

/** Records that a declared error was not believed, because of an earlier unknown outcome. */
export function markUnproven(error: unknown): void {
  if (typeof error === "object" && error !== null) unproven.add(error);
}

/** Whether an error or one of its causes has that mark. */
export function isUnproven(thrown: unknown): boolean {
  return [thrown, ...withCauses(thrown)].some((error) => unproven.has(error as object));
}

/** The stored form of an error or a message. Never throws. */
export function encodeFailure(
  thrown: unknown,
  given: { type?: unknown; code?: unknown } = {},
): StoredResult & { status: number } {
  const error = orElse(thrown, () => (thrown instanceof Reject && isError(thrown.cause) ? thrown.cause : thrown));
  const type = labelOf(given.type ?? errorType(error));
  const code = orElse("", () => labelOf(given.code ?? (error as { code?: unknown }).code));

  const headers = [{ name: "Error-Type", value: type }];
  if (code) headers.push({ name: "Error-Code", value: code });
  return { status: 1, headers, body: truncate(messageOf(error), MESSAGE_BYTES_MAX) };
}

/** The error for a stored failure. If that was not retained, only its status is known. */
export function failedError(
  calls: Calls,
  { scope, key }: RecordName,
  step: string | undefined,
  status: number,
  stored?: StoredResult,
): FailedError {
  const output = stored && bodyOf(stored);
  const type = stored && headerOf(stored, "error-type");
  const code = stored && headerOf(stored, "error-code");

  // The output of a command is not an error message.
  const hasMessage = step !== undefined || type !== undefined;
  const forget = tenureCommand(calls, "once delete", [key], { scope });
  const hint = `To run it again, remove its record with \`${forget}\``;
  const message = hasMessage
    ? `${output ?? ""}`
    : `\`${key}\` has run before, and failed with status ${status}. ${hint}`;
  return new FailedError({ key, step, status, output, type, code, message });
}

function isClass(value: unknown): value is ErrorClass {
  if (typeof value !== "function") return false;
  if (CATCH_ALL.includes(value.name) || classNames(value.prototype).includes("Error")) return true;
  return /^class\b/.test(Function.prototype.toString.call(value));
}

function checkedClass(value: unknown): ErrorClass {
  if (!isClass(value)) {
    throw new InvalidError("failsWith: give an error class, a list of them, or one function that checks an error");
  }
  if (CATCH_ALL.includes(value.name)) throw tooWide(value.name);
  if (value.prototype instanceof TenureError || classNames(value.prototype).some(isDoubtfulType)) {
    throw new InvalidError(`failsWith: ${value.name} would never match, because it does not prove an outcome`);
  }
  return value;
}

function tooWide(subject: string): InvalidError {
  const hint = "Declare only errors that prove the outcome, such as a declined card";
  return new InvalidError(`failsWith: ${subject} would also match a bug or a lost response. ${hint}`);
}

function accepts(predicate: Predicate, error: unknown): boolean {
  return orElse(false, () => {
    const answer = predicate(error);
    if (types.isPromise(answer)) answer.catch(() => {});
    return Boolean(answer) && !("then" in Object(answer));
  });
}

function labelOf(value: unknown): string {
  return typeof value === "string" || typeof value === "number" ? truncate(`${value}`, LABEL_BYTES_MAX) : "";
}

/** Cuts text between two characters, and replaces lone surrogates. */
export function truncate(text: string, bytesMax: number): string {
  const bytes = Buffer.alloc(bytesMax);
  return bytes.toString("utf8", 0, bytes.write(text));
}
