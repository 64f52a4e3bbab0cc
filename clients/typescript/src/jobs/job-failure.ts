// What an error means for a job: it is retried, waits for a step, or becomes a dead letter.
//
// These functions choose among the errors of a handler and its steps, and describe the result for
// the server. The worker sends the report.

import { types } from "node:util";

import { isUnproven, truncate, UNPROVEN } from "../once/failures.js";
import { hasEscaped } from "../once/outcome.js";
import { isUndecided } from "../once/settle.js";
import type { Body } from "../transport/calls.js";
import {
  FailedError,
  InFlightError,
  InvalidError,
  LimitError,
  NeedsReconcileError,
  RefusedError,
  Reject,
  RetryableError,
} from "../transport/errors.js";
import { errorType, findCause, isInstance, messageOf, orElse, withCauses } from "../transport/thrown.js";
import { type Job, Snooze } from "./job.js";
import { type Ending, Handover, shellWord } from "./steps.js";

/** The longest failure reason that servers accept. */
const REASON_MAX = 1024;

/**
 * The release of a job whose handler cannot continue until a step has ended or can begin, or until
 * its unknown outcome is decided.
 */
export function releaseForStep(error: unknown): Body | undefined {
  const refusals = withCauses(error).filter((cause) => isInstance(cause, RefusedError) && cause.facts.step);
  const hasRefusal = (kind: typeof RefusedError) => refusals.some((refusal) => isInstance(refusal, kind));

  const mayEndByItself = refusals.some(isUndecided) || hasRefusal(InFlightError) || hasRefusal(LimitError);
  if (!mayEndByItself && !hasRefusal(NeedsReconcileError)) return undefined;
  return { reason: reasonOf(error), awaits_decision: !mayEndByItself };
}

/**
 * The step's error that is reported instead of what the handler has thrown: the first that uses an
 * attempt, or else the first that makes the job wait, or else a handover. A step that the program
 * has aborted comes last, because the usual reason for that is the error of another step.
 */
export function decisiveEnding(job: Job, thrown: unknown): Ending | undefined {
  const { mistake, endings } = job.steps;
  if (mistake) return mistake;

  const withoutAborts = endings.filter(({ error }) => !withCauses(error).some(isAbortError));
  if (withoutAborts.length === 0) return uncaughtFailure(thrown) ? undefined : endings[0];

  const withoutHandovers = withoutAborts.filter(({ error }) => !findCause(error, Handover));
  const usesAttempt = ({ error }: Ending) => !findCause(error, Snooze) && !releaseForStep(error);
  return withoutHandovers.find(usesAttempt) ?? withoutHandovers[0] ?? withoutAborts[0];
}

function isAbortError(error: Error): boolean {
  return /(Abort|^Canceled)Error$/.test(errorType(error) ?? "");
}

/** Whether an error says what must happen to the job, even after its time limit. */
export function isDecision(job: Job, error: unknown): boolean {
  return isPermanent(job, error) || findCause(error, RetryableError)?.delayMs !== undefined;
}

/** Whether an error makes the job a dead letter at once. */
function isPermanent(job: Job, error: unknown): boolean {
  const ending = decisiveEnding(job, error);
  if (ending) return ending.isPermanent && ending.error === error;
  return (isInstance(error, Reject) && !isUnproven(error)) || uncaughtFailure(error) !== undefined;
}

/** A failure that has escaped from other work does not count: that work's outcome is unknown. */
function uncaughtFailure(error: unknown): FailedError | undefined {
  const isNested = withCauses(error).some((cause) => hasEscaped(cause));
  return isNested ? undefined : findCause(error, FailedError);
}

/** The fields of the nack for an attempt that has failed with `error`. */
export function failureNack(job: Job, error: unknown): Body {
  const hint = isUnproven(error) ? UNPROVEN : rerunHint(job, error);
  const reason = job.cancellation.isRequested ? "cancelled" : reasonOf(error, hint);
  if (isPermanent(job, error)) return { reason, dead: true };
  return { reason, delay_ms: findCause(error, RetryableError)?.delayMs };
}

/** A retry of the dead job alone would get the stored failure again. */
function rerunHint(job: Job, error: unknown): string | undefined {
  const failed = uncaughtFailure(error);
  if (!failed?.step) return undefined;
  if (job.steps.hasStepsAfterFailure(failed.step)) {
    return "; later steps have acted on this failure, so enqueue a new job instead of retrying this one";
  }

  const commands = `\`tenure once delete ${shellWord(failed.key)}\`, and then \`tenure job retry ${job.id}\``;
  return `; to run the step again under a new effect key, use ${commands}`;
}

/** The reason of a failure. Anything can be thrown, but servers accept only short, valid text. */
function reasonOf(error: unknown, hint?: string): string {
  const text = isInstance(error, FailedError) ? describeFailure(error) : messageOf(error);

  // An unexpected error gets its source location, unless there is a hint.
  const deliberateKinds = [Reject, RetryableError, RefusedError, FailedError, InvalidError];
  const isDeliberate = deliberateKinds.some((kind) => isInstance<Error>(error, kind));
  const origin = () => (isDeliberate ? "" : orElse("", () => originOf(error)));
  const suffix = truncate(hint ?? origin(), REASON_MAX);

  return truncate(text, REASON_MAX - Buffer.byteLength(suffix)) + suffix;
}

function describeFailure({ step, key, type, message }: FailedError): string {
  const subject = step ? `the step \`${step}\`` : `\`${key}\``;
  return [`${subject} has failed`, type, message].filter(Boolean).join(": ");
}

/** Names the file and the line where an error was created. */
function originOf(error: unknown): string {
  const stack = types.isNativeError(error) ? String(error.stack) : "";
  const location = /^ +at (?!.*node:).*[/\\]([^/\\]{1,200}:\d+):\d+\)?$/m.exec(stack)?.[1];
  return location === undefined ? "" : ` (at ${location})`;
}
