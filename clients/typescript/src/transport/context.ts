// The call context: the one hook through which running work influences the calls that it makes.
//
// A handler calls `client.put` like any other code, so the call finds its context through an
// `AsyncLocalStorage`. This file defines what a call may ask, and higher parts give the answers.
//
// A context can outlive its work, as in a timer or a shared limiter. Its roles end at
// different times, so each has a field of its own.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Body, Calls } from "./calls.js";
import { shared } from "./copies.js";

export interface CallContext {
  /** May this change be sent? Implemented in `jobs/work-scope.ts`. */
  readonly scope: CallScope | undefined;
  /** How long may it wait out an outage, and for which job? Implemented in `once/begun-work.ts`. */
  readonly work: RunningWork | undefined;
  /** Which handler owns the lease that it gets? Implemented in `jobs/attempt.ts`. */
  readonly owner: LeaseOwner | undefined;
  /** Which locks must its write require? Implemented in `leases/lock.ts`. */
  readonly fences?: readonly Fence[] | undefined;
}

/** A handler, or the work of a step or `once` inside it. */
export interface CallScope {
  /** The error that has ended this scope, if any. */
  readonly endedBy: Error | undefined;
  /** Throws if this call must not be sent. Notes it, if it matters to a later wait. */
  admit(path: string, body: Body, isChange?: boolean): void;
  /** Ends the attempt and throws, if the server has stopped the job by refusing a new `once`. */
  checkRefusal(error: unknown): void;
  refuseIfEnded(): void;
  /** Runs work in a new scope inside this one. `label` names the work in messages. */
  runNested<T>(label: string, work: () => Promise<T>): Promise<T>;
}

/** Work that would be repeated, or left to a person, if one of its calls failed. */
export interface RunningWork {
  /** This work, or else the nearest enclosing work that has not ended. */
  readonly active: RunningWork | undefined;
  readonly limit: OutageLimit;
  readonly job: ParentJob | undefined;
  readonly locks: HeldLock[];
  wasBegunBy(calls: Calls): boolean;
  noteLock(lock: HeldLock): void;
  noteRelease(lock: HeldLock): void;
}

/**
 * Node.js cannot stop a handler. If its worker abandons it, its leases are no longer renewed, and
 * it gets no new ones. They are not released, because the handler may still be using them.
 */
export interface LeaseOwner {
  readonly label: string;
  readonly isClosed: boolean;
  readonly isAbandoned: boolean;
  onAbandon(endLease: () => void): void;
  offAbandon(endLease: () => void): void;
  noteLock(lock: HeldLock): void;
  /** Records a reservation that is neither confirmed nor cancelled. */
  noteHold(hold: object): void;
  noteRelease(lockOrHold: object): void;
  /** Records that the handler has checked one of its leases. */
  noteCheck(): void;
  /** Records that the handler has taken the signal of one of its leases. */
  noteSignal(): void;
}

/** How long the calls of some work wait for an outage to end. */
export interface OutageLimit {
  /** How much longer a call that began at `start` may try, even past its timeout. */
  remainingMs(start: number): number;
  /** Whether calls must give up even before their timeout. */
  readonly isExhausted?: boolean;
  /** Records that a call has been failing since this time. */
  noteFailure?(since: number): void;
}

export interface ParentJob {
  readonly id: string;
  readonly isStopped: boolean;
}

export interface HeldLock {
  readonly name: string;
  /** Whether it is exclusive, and was taken without `aroundSteps`. */
  readonly refusesSteps: boolean;
  /** Whether it is lost, or was before its release. Reads the clock. */
  readonly wasLost: boolean;
  /** Ending a session releases its locks too. */
  readonly session: { readonly wasEnded: boolean };
}

/** A lock whose block has led to the current code. */
export interface Fence {
  readonly name: string;
  readonly calls: Calls;
  /** The condition that requires the lock. */
  readonly condition: Body;
  /** Whether its release is over, and nothing has shown a loss. */
  readonly isReleased: boolean;
  /** Returns why it is lost, or was before its release. Reads the clock. */
  checkLoss(): string | undefined;
  /** Waits for the outcome of a release that has begun in time. */
  awaitRelease(): Promise<unknown>;
}

const NO_CONTEXT: CallContext = { scope: undefined, work: undefined, owner: undefined };

/** The fields of a transaction that can name a parent job, and the call whose body each one has. */
const NESTED_CALLS = new Map([
  ["then", "/v1/txn:run"],
  ["otherwise", "/v1/txn:run"],
  ["txn", "/v1/txn:run"],
  ["once", "/v1/txn:run"],
  ["ops", "/v1/txn:run"],
  ["record", "/v1/idempotency:once"],
  ["idempotency_begin", "/v1/idempotency:begin"],
  ["job_enqueue", "/v1/queues:enqueue"],
  ["reserve", "/v1/reservations:reserve"],
]);
const CALLS_WITH_PARENT = new Set(NESTED_CALLS.values());

const storage = shared("callContext", new AsyncLocalStorage<CallContext>());

export function currentScope(): CallScope | undefined {
  return storage.getStore()?.scope;
}

export function currentWork(): RunningWork | undefined {
  return storage.getStore()?.work?.active;
}

export function currentOwner(): LeaseOwner | undefined {
  const owner = storage.getStore()?.owner;
  return owner?.isClosed ? undefined : owner;
}

/** The locks of the enclosing blocks that are held or lost, the outermost first. */
export function currentFences(): Fence[] {
  return storage.getStore()?.fences?.filter((fence) => !fence.isReleased) ?? [];
}

/** Runs a function in the current context, with some of its roles replaced. */
export function withContext<T>(roles: Partial<CallContext>, run: () => T): T {
  return storage.run({ ...(storage.getStore() ?? NO_CONTEXT), ...roles }, run);
}

/** Runs a part of the client whose calls end at their timeout. */
export function outsideWork<T>(run: () => T): T {
  return storage.getStore()?.work ? withContext({ work: undefined }, run) : run();
}

/** Runs background work, which must not depend on the handler or the work that has started it. */
export function outsideContext<T>(run: () => T): T {
  return storage.getStore() ? storage.run(NO_CONTEXT, run) : run();
}

/** Runs work that does not belong to the blocks of the enclosing locks. */
export function outsideLocks<T>(run: () => T): T {
  return storage.getStore()?.fences ? withContext({ fences: undefined }, run) : run();
}

/** Runs a part of the client that must continue even if the current scope ends. */
export function outsideScope<T>(run: () => T): T {
  return currentScope() ? withContext({ scope: undefined }, run) : run();
}

/**
 * Names the running job in a call that needs memory. A backlog that has filled the server's memory
 * can only drain if its jobs can finish, so the server lets their calls use some of its reserve.
 *
 * Every repeat under the same request id must send the body that this returns.
 */
export function withParentJob(path: string, body: Body): Body {
  const job = currentWork()?.job;
  return job && CALLS_WITH_PARENT.has(path) ? (withJobId(path, body, job.id) as Body) : body;
}

function withJobId(path: string, body: unknown, id: string): unknown {
  if (Array.isArray(body)) return body.map((item) => withJobId(path, item, id));
  if (typeof body !== "object" || body === null) return body;

  // The begin of a step already names its job.
  if ("job_id" in body) return body;
  if (path !== "/v1/txn:run") return { ...body, parent_job: id };

  const copy: Body = { ...body };
  for (const [field, nestedPath] of NESTED_CALLS) {
    if (field in copy) copy[field] = withJobId(nestedPath, copy[field], id);
  }
  return copy;
}
