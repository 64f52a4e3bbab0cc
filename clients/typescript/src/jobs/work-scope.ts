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
import { AttemptEndedError, log } from "../transport/errors.js";
import { isInstance } from "../transport/thrown.js";
import type { AttemptState } from "./attempt.js";

/** The path by which a scope knows `addToOutbox`, which makes no request. */
export const OUTBOX_CALL = "outbox:add";

/** The path by which a scope knows `update`, whose requests are those of `get` and `put`. */
export const UPDATE_CALL = "kv:update";

/** Calls that read, renew or release a lease, or report work that has begun. */
const ALLOWED_CALLS = [
  /^[^:]*$|:(get|range|history|poll|watch)$/,
  /:(heartbeat|renew|extend|cancel-wait)$/,
  /\/(locks:release|sessions:end|reservations:cancel|services:drain|services:deregister)$/,
  /\/idempotency:(complete|fail)$/,
];
const ALLOWED_OPERATIONS = ["lock_release", "session_end"];

/** The calls that matter to a later wait, and their names as changes of a transaction. */
const CHANGES = new Map([
  [OUTBOX_CALL, "outbox"],
  [UPDATE_CALL, "update"],
  ["/v1/txn:run", "txn"],
  ["/v1/queues:enqueue", "job_enqueue"],
  ["/v1/reservations:reserve", "reserve"],
  ["/v1/reservations:confirm", "reservation_confirm"],
  ["/v1/pools:restock", "pool_restock"],
  ["/v1/pools:return", "pool_return"],
  ["/v1/counters:add", "counter_add"],
  ["/v1/counters:set", "counter_set"],
  ["/v1/sequences:next", "sequence_next"],
]);

// biome-ignore lint/suspicious/noExplicitAny: only the server checks the shape of changes
type Change = Record<string, any>;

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

  admit(path: string, body: Body): void {
    if (this.refusesChanges && !isAllowed(path, body)) this.refuseIfEnded();
    if (this.#parent) return;

    for (const change of changesOf(path, body)) {
      this.attempt.noteKeyedCall(keyedCallOf(change));
      this.attempt.noteKeylessChange(describeIfKeyless(change));
    }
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

/** Returns what a request may change, in the form of a transaction without nested ones. */
function changesOf(path: string, body: Body): Change[] {
  const flatten = (change: Change | undefined): Change[] =>
    change?.txn ? [change.txn.then, change.txn.otherwise].flat().flatMap(flatten) : [change ?? {}];

  const name = CHANGES.get(path);
  return name === undefined ? [] : flatten({ [name]: body });
}

/** Names the method behind a change, if only an expiring key keeps it from happening twice. */
function keyedCallOf({ once, reserve, job_enqueue, outbox }: Change): string | undefined {
  if (once) return "once";
  if (outbox?.key) return "addToOutbox";
  if (reserve?.key) return reserve.confirm ? "take" : "reserve";
  return [job_enqueue?.jobs].flat().some((job) => job?.key) ? "enqueue" : undefined;
}

/** Describes a change that happens again whenever it is repeated. */
function describeIfKeyless(change: Change): string | undefined {
  const { job_enqueue, outbox, reserve, pool_return, sequence_next, update } = change;
  const counter = change.counter_add ?? change.counter_set;
  const hold = reserve?.confirm && !reserve.key ? reserve : change.reservation_confirm;
  const addition = pool_return && !pool_return.key ? pool_return : change.pool_restock;

  if (job_enqueue && ![job_enqueue.jobs].flat().every((job) => job?.key))
    return `an enqueue to \`${job_enqueue.queue}\``;
  if (outbox && !outbox.key) return `an enqueue to \`${outbox.queue}\``;
  if (update) return `an update of the key \`${update.key}\``;
  if (counter) return `a change of the counter \`${counter.name}\``;
  if (sequence_next) return `a change of the sequence \`${sequence_next.name}\``;
  if (hold || addition) return `a change of the pool \`${hold?.pool ?? addition?.name}\``;
  return undefined;
}
