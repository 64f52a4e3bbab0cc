// What a handler may still do after one of its steps has ended the attempt.
//
// JavaScript cannot throw past a `catch`. A handler that catches a lost response would restock an
// order that was paid, so the client refuses its changes instead.
//
// The handler, and each step or `once` that it runs, are nested scopes, which calls find by their
// asynchronous context. A step's error ends the scopes that enclose the step. Work beside it is not
// affected, because interrupting that would cause another unknown outcome.
//
// An ended scope stays ended after its handler has returned: a branch of `Promise.all` may reach
// its `catch` only then.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Body } from "./calls.js";
import { shared } from "./copies.js";
import { AttemptEndedError, log } from "./errors.js";
import { isInstance } from "./outcome.js";

/** Calls that read, renew or release a lease, or report work that has begun. */
const ALLOWED_CALLS = [
  /^[^:]*$|:(get|range|history|poll|watch)$/,
  /:(heartbeat|renew|extend|cancel-wait)$/,
  /\/(locks:release|sessions:end|reservations:cancel|services:drain|services:deregister)$/,
  /\/idempotency:(complete|fail|checkpoint)$/,
];
const ALLOWED_OPERATIONS = ["lock_release", "session_end"];

const storage = shared("workScopes", new AsyncLocalStorage<WorkScope | undefined>());

const rejections = shared("rejections", { listener: onUnhandledRejection });

export class WorkScope {
  /** The scope of the handler. */
  readonly root: WorkScope;
  readonly #parent: WorkScope | undefined;
  #endedBy: AttemptEndedError | undefined;
  #hasReturned = false;

  constructor(parent?: WorkScope) {
    this.#parent = parent;
    this.root = parent?.root ?? this;
  }

  static current(): WorkScope | undefined {
    return storage.getStore();
  }

  /** Runs a part of the client that must continue even if the current scope ends. */
  static outside<T>(run: () => T): T {
    return storage.getStore() ? storage.run(undefined, run) : run();
  }

  /** Runs work in a new scope inside the current one. Only handlers pay for the context. */
  static async nested<T>(work: () => Promise<T>): Promise<T> {
    const parent = storage.getStore();
    if (!parent) return work();

    refuseIfEnded();
    const scope = new WorkScope(parent);
    try {
      return await scope.run(work);
    } finally {
      scope.#hasReturned = true;
    }
  }

  /** Why changes are refused, if they are. What finished work has left running is its parent's. */
  get endedBy(): AttemptEndedError | undefined {
    return this.#endedBy ?? (this.#hasReturned ? this.#parent?.endedBy : undefined);
  }

  run<T>(work: () => T): T {
    return storage.run(this, work);
  }

  /** Ends this scope, and all that enclose it. */
  end(error: AttemptEndedError): void {
    process.off("unhandledRejection", rejections.listener).on("unhandledRejection", rejections.listener);
    this.#endedBy ??= error;
    this.#parent?.end(error);
  }
}

export function refuseIfEnded(): void {
  const error = WorkScope.current()?.endedBy;
  if (error) throw error;
}

/** Throws if the current scope has ended, unless this call is still allowed. */
export function refuseChangeIfEnded(path: string, body: Body): void {
  const error = WorkScope.current()?.endedBy;
  if (error && !isAllowed(path, body)) throw error;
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
    log(`a call that nothing awaits has failed: ${reason.message}`);
  } else if (process.listenerCount("unhandledRejection") === 1) {
    process.off("unhandledRejection", rejections.listener);
    void Promise.reject(reason);
  }
}
