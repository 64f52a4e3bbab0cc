// What an error means for a job: it is retried, waits for a step, or becomes a dead letter.
//
// `attempt.ts` chooses among the errors of a handler and its steps. These functions read that
// error, and describe it for the server. The worker sends the report.

import { isUnproven, truncate, UNPROVEN } from "../once/failures.js";
import { hasEscaped } from "../once/outcome.js";
import { isUndecided } from "../once/settle.js";
import type { Body } from "../transport/calls.js";
import { tenureCommand } from "../transport/commands.js";
import { brand, shared } from "../transport/copies.js";
import type { Duration } from "../transport/duration.js";
import {
  AttemptEndedError,
  FailedError,
  InFlightError,
  InvalidError,
  LimitError,
  NeedsReconcileError,
  NotRetainedError,
  RefusedError,
  Reject,
  RetryableError,
} from "../transport/errors.js";
import { findCause, isInstance, messageOf, orElse, withCauses } from "../transport/thrown.js";
import type { Job } from "./job.js";

/** The longest failure reason that servers accept. */
const REASON_MAX = 1024;

const undecodable = shared("undecodablePayloads", new WeakSet<Error>());

/**
 * Thrown by a handler to return its job to the queue without losing an attempt. In the work of a
 * step or of `once`, it also states that this work did nothing.
 */
export class Snooze extends RetryableError {
  /**
   * `delay` is at most 366 days. By default, the pause is 1 s, and doubles each time in a row, up
   * to a minute.
   */
  constructor(delay?: Duration) {
    super("the job is snoozed", { delay });
  }
}

brand({ Snooze });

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

/** A failure that has escaped from other work does not count: that work's outcome is unknown. */
export function uncaughtFailure(error: unknown): FailedError | undefined {
  const isNested = withCauses(error).some((cause) => hasEscaped(cause));
  return isNested ? undefined : findCause(error, FailedError);
}

/** Records that an error comes from decoding a job's payload. */
export function markUndecodable(error: Error): Error {
  undecodable.add(error);
  return error;
}

/** Whether an error or one of its causes is this client's complaint about the handler's code. */
export function isUsageError(thrown: unknown): boolean {
  const kinds = [InvalidError, NotRetainedError, AttemptEndedError];
  const isComplaint = (error: Error) => undecodable.has(error) || kinds.some((kind) => isInstance<Error>(error, kind));
  return withCauses(thrown).some(isComplaint);
}

/** The fields of the nack for an attempt that has failed with `error`. */
export function failureNack(job: Job, error: unknown): Body {
  const attempt = job.attemptState;
  const reason = attempt.stop.isRequested ? "cancelled" : reasonOf(error, hintFor(job, error));
  if (!attempt.isPermanent(error)) return { reason, delay_ms: findCause(error, RetryableError)?.delayMs };

  return attempt.isRejection(error) ? { reason, dead: true } : { reason, dead: true, mistake: true };
}

function hintFor(job: Job, error: unknown): string | undefined {
  if (isUnproven(error)) return UNPROVEN;

  const { cleanupQueue, attemptState } = job;
  if (!cleanupQueue) return rerunHint(job, error);

  const isFailure = uncaughtFailure(error) !== undefined;
  if (attemptState.isRejection(error)) {
    return isFailure ? `; the job is final, and gets a cleanup in the queue \`${cleanupQueue}\`` : undefined;
  }

  const looksLikeRejection = attemptState.isPermanent(error) && (isFailure || isInstance(error, Reject));
  if (!looksLikeRejection) return undefined;
  const mistake = isUsageError(error) ? "its handler needs a fix" : "a step or wait was not awaited";
  return `; the job gets no cleanup, because ${mistake}`;
}

/** A retry of the dead job alone would get the stored failure again. */
function rerunHint(job: Job, error: unknown): string | undefined {
  const failed = uncaughtFailure(error);
  if (!failed?.step) return undefined;
  if (job.attemptState.hasStepsAfterFailure(failed.step)) {
    return "; later steps have acted on this failure, so enqueue a new job instead of retrying this one";
  }

  const forget = tenureCommand(job, "once delete", [failed.key]);
  const retry = tenureCommand(job, "job retry", [job.id]);
  return `; to run the step again under a new effect key, use \`${forget}\`, and then \`${retry}\``;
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
  const stack = Error.isError(error) ? String(error.stack) : "";
  const location = /^ +at (?!.*node:).*[/\\]([^/\\]{1,200}:\d+):\d+\)?$/m.exec(stack)?.[1];
  return location === undefined ? "" : ` (at ${location})`;
}
