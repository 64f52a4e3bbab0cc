// Errors, and what each one means for the outcome of a call.
//
// A call that changes something succeeds or fails in one of three ways. `RefusedError`: a server
// refused it, and nothing changed. `UnavailableError`: it was never sent, and nothing changed.
// `UnknownError`: it was sent, but no response came. Then read the state before you repeat the
// call, because that would be a new request.

import { checkOptions, type KnownOptions } from "./arguments.js";
import { brand } from "./copies.js";
import { type Duration, millis } from "./duration.js";

const DELAY_MAX_MS = 366 * 86_400_000;
const OUTAGE_CODES = ["NO_QUORUM", "RATE_LIMITED", "STORE_UNAVAILABLE", "TIMEOUT"];

type RetryOptions = ErrorOptions & { delay?: Duration | undefined };

const ERROR_OPTIONS: KnownOptions<ErrorOptions> = { cause: "other" };
const RETRY_OPTIONS: KnownOptions<RetryOptions> = { ...ERROR_OPTIONS, delay: "other" };

/** The base class of all errors of this package. */
export class TenureError extends Error {
  /** A stable code for programs. A refusal has the code of the server, such as `HELD`. */
  readonly code: string;

  constructor(code: string, message: string, options?: ErrorOptions) {
    super(message, options);
    this.code = code;
  }

  /** The name of the error's class. */
  override get name(): string {
    return this.constructor.name;
  }
}

/** An argument is invalid. Nothing was sent. */
export class InvalidError extends TenureError {
  constructor(message: string) {
    super("INVALID_CALL", message);
  }
}

/** No server could be reached. Nothing changed. */
export class UnavailableError extends TenureError {
  /** @internal */
  readonly call: string;
  /** @internal Set if waiting would not help, as after a refused certificate. */
  isLasting = false;

  constructor(subject: string, reason: string) {
    super("UNAVAILABLE", `${subject} was not carried out: ${reason}`);
    this.call = subject;
  }
}

/** The call was sent, but no response came. The change may have happened, or may still happen. */
export class UnknownError extends TenureError {
  /** @internal */
  readonly call: string;
  /** @internal As in `UnavailableError`. */
  isLasting = false;

  constructor(subject: string, reason: string, options?: ErrorOptions) {
    super("UNKNOWN", `no response to ${subject}, its outcome is unknown: ${reason}`, options);
    this.call = subject;
  }
}

/**
 * Throw this in the work of a step or of `once` to state that nothing was done, whatever the
 * `cause` is. The work may then run again. In a job, it uses an attempt.
 */
export class RetryableError extends TenureError {
  /** @internal */
  readonly delayMs: number | undefined;

  /** `delay` is the pause before the next attempt. If missing or invalid, the queue decides. */
  constructor(message: string, options?: RetryOptions) {
    super("RETRYABLE", message, options);
    this.delayMs = delayMillis(options);
  }
}

/** Never throws, because another error would turn "nothing was done" into an unknown outcome. */
function delayMillis(options: RetryOptions | undefined): number | undefined {
  try {
    checkOptions("RetryableError", options, RETRY_OPTIONS);
    return options?.delay === undefined ? undefined : Math.min(millis(options.delay, "delay"), DELAY_MAX_MS);
  } catch (error) {
    log("an invalid delay is replaced by the default pause:", error);
    return undefined;
  }
}

/**
 * Thrown by a handler if no attempt can succeed: the job becomes a dead letter. In the work of a
 * step, it is a declared failure, as with `failsWith`. Pass the provider's error as the `cause`,
 * so that the client can check that it proves the outcome. After an unknown outcome, it counts only
 * if that cause has the HTTP status 402, or has no status and matches `failsWith`.
 */
export class Reject extends Error {
  constructor(reason: string | Error, options?: ErrorOptions) {
    // Without its cause, a timeout would count as a declared failure.
    checkOptions("Reject", options, ERROR_OPTIONS);

    const isWrapper = typeof reason === "object";
    super(isWrapper ? reason.message : reason, isWrapper ? { cause: reason } : options);
    this.name = "Reject";
  }
}

/**
 * A step has no stored outcome, so this attempt at the job is over. The worker reports the `cause`,
 * whatever the handler does next, and the handler's further changes throw this error too.
 *
 * A wait or a sleep throws it without a `cause` to suspend the job, which is not a failure.
 */
export class AttemptEndedError extends TenureError {
  /** @internal Set if it needs no log entry, even in a branch that nothing awaits. */
  isExpected = false;

  constructor(message: string, options?: ErrorOptions) {
    super("ATTEMPT_ENDED", message, options);
  }
}

/** @internal Makes errors name the method that the user called, instead of a call of the API. */
export async function named<T>(call: string, result: Promise<T>): Promise<T> {
  try {
    return await result;
  } catch (error) {
    if (isUnanswered(error)) {
      error.message = error.message.replace(error.call, call);
    }
    throw error;
  }
}

/** This process no longer holds the session, lock, attempt or job. Stop the work. */
export class LostError extends TenureError {
  constructor(subject: string, reason: string) {
    super("LOST", `${subject} is lost: ${reason}`);
  }
}

/**
 * The work of a step or of `once` has failed for good, and does not run again. `type`, `message`
 * and `code` are those of the original error, or empty. There is no `cause`, because every attempt
 * gets only what was stored.
 */
export class FailedError extends TenureError {
  /** The name of the original error's class, such as `StripeCardError`. */
  readonly type: string;
  /** The name of the step; `undefined` for `once`. */
  readonly step: string | undefined;
  /** The key of the record that stores the failure. */
  readonly key: string;
  /** The exit code of a command, or 1 for a declared error. */
  readonly status: number;
  /** What a command printed, or the message; `undefined` if that was not retained. */
  readonly output: Uint8Array | undefined;

  constructor(stored: Partial<Omit<FailedError, "name" | "stack" | "cause">>) {
    super(stored.code ?? "", stored.message ?? "");
    this.type = stored.type ?? "";
    this.step = stored.step;
    this.key = stored.key ?? "";
    this.status = stored.status ?? 1;
    this.output = stored.output;
  }
}

/** A job has ended without a result. */
export class JobFailedError extends TenureError {
  constructor(
    /** The job's id. */
    readonly id: string,
    /** How it has ended. */
    readonly state: "dead" | "cancelled",
    /** Why it has ended, with the error of its last attempt. Empty if the job is deleted. */
    readonly lastError: string,
    key?: string,
  ) {
    super("JOB_FAILED", `${jobLabel(id, key)} is ${state}${lastError && `: ${lastError}`}`);
  }
}

/** @internal Names a job in messages. People search for its key, and commands take its id. */
export function jobLabel(id: string, key: string | undefined): string {
  return key ? `job ${id} (key \`${key}\`)` : `job ${id}`;
}

/** @internal A refusal in the JSON of the API. */
export interface Problem {
  code: string;
  detail: string;
  facts: Record<string, string>;
  outcome: string;
  retryable: boolean;
  retry_after_ms: string;
}

/** A server refused the call. Nothing changed, unless `wasApplied` is true. */
export class RefusedError extends TenureError {
  /** Details of the refusal, depending on the code. Numbers are decimal. */
  readonly facts: Readonly<Record<string, string>>;
  /** The same call may succeed later. */
  readonly retryable: boolean;
  /** When to try again, in milliseconds, if the server has an estimate. */
  readonly retryAfterMs: number | undefined;
  /** The change was made, but the server has not kept its response, or cannot send it. */
  readonly wasApplied: boolean;
  /**
   * @internal An earlier try may have been applied. A server refuses some calls, such as those with
   * an outdated login, before it looks for such a try.
   */
  followsLostTry = false;

  /** @internal */
  constructor(problem: Problem) {
    super(problem.code, problem.detail);
    this.facts = problem.facts;
    this.retryable = problem.retryable;
    this.retryAfterMs = Number(problem.retry_after_ms) || undefined;
    this.wasApplied = problem.outcome === "applied";
  }
}

/** Another caller holds the lock or resource, and did not release it during the wait, if any. */
export class HeldError extends RefusedError {
  /** The holder: the name that it gave itself, or its session. */
  get owner(): string | undefined {
    return this.facts.holder;
  }

  /** The fencing token of the holder. */
  get token(): number | undefined {
    return Number(this.facts.token) || undefined;
  }
}

/**
 * The object that the call refers to does not exist. An unknown namespace throws a plain
 * `RefusedError` with the same code, so that no caller takes it for an absent object.
 */
export class NotFoundError extends RefusedError {}
/** The object has a different version or value than the call expects. Read it again. */
export class ConflictError extends RefusedError {}
/** The token is outdated, because another owner has taken over. It will never be accepted again. */
export class FencedError extends RefusedError {}
/** The key was first used for another request. */
export class MismatchError extends RefusedError {}
/** Another caller is doing the same work, or a job has not ended yet. */
export class InFlightError extends RefusedError {}
/** An earlier attempt may have done the work. Someone has to check, and decide. */
export class NeedsReconcileError extends RefusedError {}
/** The work is done, but its result was not stored, or is no longer stored. */
export class NotRetainedError extends RefusedError {}
/** The session has ended. */
export class SessionExpiredError extends RefusedError {}
/** The wait would never end, because its holder waits for this caller. */
export class DeadlockError extends RefusedError {}
/** The login has failed, or the user lacks the permission. */
export class DeniedError extends RefusedError {}
/** A limit of rate, size or quota is reached. */
export class LimitError extends RefusedError {}
/** The call needs the database that holds old keys, and no member could reach it in time. */
export class StoreUnavailableError extends RefusedError {}
/** The history that the call needs was compacted, or lost in a restore. */
export class CompactedError extends RefusedError {}
/** A job with this key or merge key exists, and `onDuplicate` is `error`. */
export class DuplicateError extends RefusedError {}

brand({ TenureError, InvalidError, UnavailableError, UnknownError, RetryableError, LostError, FailedError });
brand({ RefusedError, HeldError, NotFoundError, ConflictError, FencedError, MismatchError, InFlightError });
brand({ NeedsReconcileError, NotRetainedError, SessionExpiredError, JobFailedError, Reject, AttemptEndedError });
brand({ DeadlockError, DeniedError, LimitError, CompactedError, DuplicateError, StoreUnavailableError });

const KINDS: Record<string, typeof RefusedError> = {
  HELD: HeldError,
  TIMEOUT_WAITING: HeldError,
  NOT_FOUND: NotFoundError,
  CONFLICT: ConflictError,
  FENCED: FencedError,
  MISMATCH: MismatchError,
  IN_FLIGHT: InFlightError,
  NEEDS_RECONCILE: NeedsReconcileError,
  RESULT_NOT_RETAINED: NotRetainedError,
  SESSION_EXPIRED: SessionExpiredError,
  DEADLOCK: DeadlockError,
  DENIED: DeniedError,
  UNAUTHENTICATED: DeniedError,
  RATE_LIMITED: LimitError,
  QUOTA: LimitError,
  TOO_LARGE: LimitError,
  STORE_UNAVAILABLE: StoreUnavailableError,
  COMPACTED: CompactedError,
  DUPLICATE: DuplicateError,
};

/** @internal Creates the error for a refusal. */
export function refused(problem: Problem): RefusedError {
  if (problem.code === "NOT_FOUND" && problem.facts.namespace !== undefined) return new RefusedError(problem);
  return new (KINDS[problem.code] ?? RefusedError)(problem);
}

/**
 * @internal Whether the error of a call shows that the cluster does not serve at the moment. All
 * clients agree on that: see `tests/clients/conformance/outages.json`.
 */
export function isOutage(error: unknown): boolean {
  if (error instanceof RefusedError) return OUTAGE_CODES.includes(error.code);
  return isUnanswered(error) && !error.isLasting;
}

/** @internal Whether a call has ended without a server's decision, for whatever reason. */
export function isUnanswered(error: unknown): error is UnavailableError | UnknownError {
  return error instanceof UnavailableError || error instanceof UnknownError;
}

/**
 * @internal Whether a report must be sent again after this error. Besides an outage, that is any
 * error that is not a server's final decision: dropping the report would lose an outcome.
 */
export function mustResend(error: unknown): boolean {
  return isOutage(error) || isUnanswered(error) || (error instanceof RefusedError && error.code === "QUOTA");
}

/** @internal */
export function warn(message: string): void {
  process.emitWarning(message, "TenureWarning");
}

/** @internal */
export function log(message: string, ...error: unknown[]): void {
  try {
    console.error("tenure: %s", message, ...error);
  } catch {
    // Anything can be thrown, even a value that cannot be printed.
    console.error("tenure: %s", message);
  }
}
