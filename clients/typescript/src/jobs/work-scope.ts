// What a handler may still do after one of its steps has ended the attempt.
//
// JavaScript cannot throw past a `catch`. A handler that catches a lost response would restock an
// order that was paid, so the client refuses its changes instead.
//
// The handler, and each step or `once` that it runs, are nested scopes, which calls find by their
// asynchronous context. A mistake, such as a step inside other work, ends the scopes that enclose
// it. Work beside it is not affected, because interrupting that would cause an unknown outcome.
//
// A context can outlive its work: a shared limiter starts the next job's task in the context of the
// previous one. So a scope closes when its work returns, and then refuses nothing. The handler's
// own scope has no state: it follows the attempt.

import type { Body } from "../transport/calls.js";
import { type CallScope, currentScope, withContext } from "../transport/context.js";
import { shared } from "../transport/copies.js";
import { AttemptEndedError, InFlightError, log } from "../transport/errors.js";
import { isInstance } from "../transport/thrown.js";
import type { AttemptState } from "./attempt.js";
import { repeatsOf } from "./repeats.js";

/** Calls that read, renew or release a lease, or report work that has begun. */
const ALLOWED_CALLS = [
  /^[^:]*$|:(get|range|history|poll|watch)$/,
  /:(heartbeat|renew|extend|cancel-wait)$/,
  /\/(locks:release|sessions:end|reservations:cancel|services:drain|services:deregister)$/,
  /\/idempotency:(complete|fail)$/,
];
const ALLOWED_OPERATIONS = ["lock_release", "session_end"];

const rejections = shared("rejections", { listener: onUnhandledRejection });

export class WorkScope implements CallScope {
  readonly attempt: AttemptState;
  /** Names the work in messages. Like `#parent`, it is not set for the scope of the handler. */
  readonly label: string | undefined;
  readonly #parent: WorkScope | undefined;
  #endedBy: Error | undefined;
  #isClosed = false;

  constructor(attempt: AttemptState, parent?: WorkScope, label?: string) {
    this.attempt = attempt;
    this.label = label;
    this.#parent = parent;
  }

  /** A callback of a shared library may have no context, or that of another job. */
  static ofCaller(attempt: AttemptState): WorkScope | undefined {
    const scope = currentScope() as WorkScope | undefined;
    return scope?.attempt === attempt ? scope.active : undefined;
  }

  /** Ends the scopes around the call that has ended an attempt. */
  static endAroundCaller(attempt: AttemptState, error: Error): void {
    process.off("unhandledRejection", rejections.listener).on("unhandledRejection", rejections.listener);
    WorkScope.ofCaller(attempt)?.end(error);
  }

  admit(path: string, body: Body, isChange = true): void {
    if (this.refusesChanges && !isAllowed(path, body)) this.refuseIfEnded();
    if (this.#parent || !isChange) return;

    for (const repeat of repeatsOf(path, body)) {
      if ("method" in repeat) this.attempt.noteKeyedCall(repeat.method);
      else this.attempt.noteKeylessChange(repeat.change);
    }
  }

  checkRefusal(error: unknown): void {
    if (!isInstance(error, InFlightError) || !("unreplayed" in error.facts)) return;
    throw this.attempt.end({ kind: "once", name: `${error.facts.step}` }, { error, isPermanent: false });
  }

  /** The refusal has no cause: if it reaches another job, that job must not snooze or wait. */
  refuseIfEnded(): void {
    if (!this.refusesChanges) return;

    const hint = "If another job made this call through a shared limiter, wrap its tasks in AsyncResource.bind";
    throw new AttemptEndedError(`the call is refused, because ${this.endedBy?.message}. ${hint}`);
  }

  async runNested<T>(label: string, work: () => Promise<T>): Promise<T> {
    this.refuseIfEnded();

    const scope = new WorkScope(this.attempt, this, label);
    try {
      return await scope.run(work);
    } finally {
      scope.close();
    }
  }

  /** The step's error that has ended this scope, if any. */
  get endedBy(): Error | undefined {
    return this.#parent ? this.#endedBy : this.attempt.endedBy;
  }

  get refusesChanges(): boolean {
    if (!this.#parent) return this.attempt.refusesChanges;
    return this.#endedBy !== undefined && !this.#isClosed;
  }

  /** The nearest scope whose work is still running, or that of the handler. */
  get active(): WorkScope {
    return this.#isClosed && this.#parent ? this.#parent.active : this;
  }

  close(): void {
    this.#isClosed = true;
  }

  run<T>(work: () => T): T {
    return withContext({ scope: this }, work);
  }

  /** Ends this scope, and all that enclose it. */
  end(error: Error): void {
    if (!this.#parent) return;

    this.#endedBy ??= error;
    this.#parent.end(error);
  }
}

function isAllowed(path: string, body: Body): boolean {
  if (path !== "/v1/txn:run") return ALLOWED_CALLS.some((pattern) => pattern.test(path));

  const operations = [body.then ?? [], body.otherwise ?? []].flat().flatMap(Object.keys);
  return operations.every((name) => ALLOWED_OPERATIONS.includes(name));
}

/**
 * A refusal can reach a branch that the handler no longer awaits. Node.js would end the process for
 * that, in the middle of other jobs' steps. Any other rejection still has its usual effect.
 */
function onUnhandledRejection(reason: unknown): void {
  if (isInstance(reason, AttemptEndedError)) {
    if (!reason.isExpected) log(`a call that nothing awaits has failed: ${reason.message}`);
  } else if (process.listenerCount("unhandledRejection") === 1) {
    process.off("unhandledRejection", rejections.listener);
    void Promise.reject(reason);
  }
}
