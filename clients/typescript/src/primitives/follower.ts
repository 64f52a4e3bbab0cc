/// <reference lib="esnext.disposable" preserve="true" />
// The one loop that follows a setting, the instances of a service, or a leader.
//
// A *sync* gets a cursor, and then reads the value, so that no change falls between the two. A
// *wait* is a short long poll from that cursor, followed by another read if it reports events. A
// wait has only one try, and any failure leads to a new sync. That one rule covers a silent member,
// a restore and a new password.
//
// Only a failed sync makes the follower stale, so an election or one member's restart logs nothing.
// The loop never gives up, and never waits for the program's callback.

import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls, isDisruption } from "../transport/calls.js";
import { outsideContext } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import {
  InvalidError,
  isTemporary,
  log,
  RefusedError,
  TenureError,
  UnavailableError,
  warn,
} from "../transport/errors.js";
import { alive, idle, onAbort } from "../transport/signals.js";
import { describeError, isError, messageOf } from "../transport/thrown.js";

/** The options of every follower, for values of the type `T`. */
export interface FollowOptions<T> {
  /**
   * Gets the starting value before the follower is returned, and then each change, until the
   * follower or its client is closed. If it returns a promise, the next call waits for that, and
   * gets the newest value. Its errors are logged.
   */
  onChange?: ((value: T) => unknown) | undefined;
}

/** @internal */
export const FOLLOW_OPTIONS: KnownOptions<FollowOptions<unknown>> = { onChange: "function" };

/** @internal Makes a call that only reads. */
export type Read = <R>(path: string, body: Body) => Promise<R>;

/** @internal What a follower follows. It holds the value, and decides what counts as a change. */
export interface Source<T> {
  /** The kind and the name of the object, as in `watch:poll`. */
  readonly kind: "config" | "service-index" | "lock";
  readonly name: string;
  /** Names the object in messages. */
  readonly label: string;
  readonly value: T;
  /** Why the value is not what the latest read has returned. */
  readonly problem?: Error | undefined;
  /** Reads the value, and returns whether it has changed. */
  refresh(read: Read, signal: AbortSignal): Promise<boolean>;
  /** Called if the first sync fails. Returns which value it uses instead, if it has one. */
  fallBack?(error: unknown): string | undefined;
  /** Called after a later wait or sync has failed, unless the call was refused. */
  noteOutage?(): void;
}

interface Poll {
  events: unknown[];
  resume: string;
}

const WAIT_MS = 2000;
/** After this time, a member counts as silent. A change must arrive within 5 s even then. */
const TRY_MS = 3500;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [100, 2000];

/**
 * A value that follows its changes in the background, and stays during an outage. Only `changed`
 * keeps the process alive.
 */
export class Follower<T> implements Disposable {
  readonly #calls: Calls;
  readonly #source: Source<T>;
  readonly #onChange: FollowOptions<T>["onChange"];
  readonly #closed = new AbortController();
  /** Why the latest sync has failed. */
  #failure: Error | undefined;
  /** Wakes the pending calls of `changed`. */
  readonly #waiters = new Set<() => void>();
  #isNewToWaiters = false;
  #isNewToCallback = false;
  #isInCallback = false;

  /** @internal */
  constructor(calls: Calls, source: Source<T>, { onChange }: FollowOptions<T>) {
    this.#calls = calls;
    this.#source = source;
    this.#onChange = onChange;

    const unlink = onAbort(calls.closed, () => this.close());
    onAbort(this.#closed.signal, unlink);
  }

  /** The current value. Reading it makes no call. */
  get value(): T {
    return this.#source.value;
  }

  /** Whether the value may not be the newest. `error` says why. */
  get isStale(): boolean {
    return this.error !== undefined;
  }

  /**
   * Why the value is stale: an outage, a refused call, a refused or deleted setting, or `close`.
   * Otherwise `undefined`.
   */
  get error(): Error | undefined {
    return this.#closed.signal.reason ?? this.#failure ?? this.#source.problem;
  }

  /**
   * Waits for the next change, and returns the newest value. It returns at once if the value has
   * changed since the previous call returned, or since the start, so a loop misses nothing. Throws
   * an `InvalidError` once the follower is closed, or the reason of `signal`.
   */
  async changed(...rest: [options?: CallOptions]): Promise<T> {
    const { signal } = optionsOf("changed", rest, CALL_OPTIONS);
    if (!this.#isNewToWaiters) await alive(() => this.#nextWake(signal));
    signal?.throwIfAborted();
    this.#closed.signal.throwIfAborted();

    this.#isNewToWaiters = false;
    return this.value;
  }

  /** Stops following. The value stays. */
  close(): void {
    this.#closed.abort(new InvalidError(`the follower of ${this.#source.label} is closed`));
  }

  [Symbol.dispose](): void {
    this.close();
  }

  /** @internal Gets the starting value, and passes it to the callback. */
  async start(): Promise<this> {
    const start = async () => {
      const cursor = await this.#syncOrFallBack();
      void this.#follow(cursor);
      await this.#runCallback();
    };

    await outsideContext(() => alive(start));
    return this;
  }

  async #syncOrFallBack(): Promise<string | undefined> {
    try {
      return (await this.#sync()).cursor;
    } catch (error) {
      const fallback = this.#closed.signal.aborted ? undefined : this.#source.fallBack?.(error);
      if (fallback === undefined) {
        this.close();
        throw error;
      }

      this.#failure = asError(error);
      log(`cannot follow ${this.#source.label}, so the program starts with ${fallback}: ${describeError(error)}`);
      return undefined;
    }
  }

  async #follow(cursor: string | undefined): Promise<void> {
    let pauseMs = 0;
    while (!this.#closed.signal.aborted) {
      try {
        cursor = await this.#wait(cursor ?? (await this.#syncUntilSuccess()));
        pauseMs = 0;
      } catch (error) {
        if (isDisruption(error)) this.#source.noteOutage?.();
        cursor = undefined;

        // If only waits fail, as behind a proxy that refuses long polls, this becomes polling.
        await this.#pause(pauseMs);
        pauseMs = longerPause(pauseMs);
      }
    }
  }

  /** Returns the next cursor. */
  async #wait(cursor: string): Promise<string> {
    const { signal } = this.#closed;
    const read: Read = (path, body) => this.#calls.once("followers", path, body, TRY_MS, signal);

    const { events, resume } = await this.#poll(read, { resume: cursor, wait_ms: WAIT_MS });
    const hasChanged = events.length > 0 && (await this.#source.refresh(read, signal));
    if (hasChanged) this.#announce();
    return resume;
  }

  /** Returns a cursor. Throws only if the follower is closed. */
  async #syncUntilSuccess(): Promise<string> {
    for (let pauseMs = PAUSE_MIN_MS; ; pauseMs = longerPause(pauseMs)) {
      try {
        const { cursor, hasChanged } = await this.#sync();
        this.#noteRecovery();
        if (hasChanged) this.#announce();
        return cursor;
      } catch (error) {
        this.#closed.signal.throwIfAborted();
        this.#noteFailedSync(asError(error));
      }
      await this.#pause(pauseMs);
    }
  }

  async #sync(): Promise<{ cursor: string; hasChanged: boolean }> {
    const { signal } = this.#closed;
    const read: Read = (path, body) => this.#calls.readInBackground(path, body, TRY_MS, signal);

    const { resume } = await this.#poll(read);
    return { cursor: resume, hasChanged: await this.#source.refresh(read, signal) };
  }

  #poll(read: Read, position?: Body): Promise<Poll> {
    const { kind, name } = this.#source;
    return read("/v1/watch:poll", { kind, name, brief: true, ...position });
  }

  #pause(ms: number): Promise<void> {
    return idle(ms, this.#closed.signal).catch(() => {});
  }

  #noteFailedSync(error: Error): void {
    const isNewKind = this.#failure === undefined || kindOf(this.#failure) !== kindOf(error);
    if (isNewKind) warn(`cannot follow ${this.#source.label}, so its last value stays: ${describeError(error)}`);

    this.#failure = error;
    if (isDisruption(error)) this.#source.noteOutage?.();

    // Logins with an old password may be so slow that they are never refused.
    this.#calls.refreshLogin();
  }

  #noteRecovery(): void {
    if (this.#failure !== undefined) log(`can follow ${this.#source.label} again`);
    this.#failure = undefined;
  }

  #announce(): void {
    this.#isNewToWaiters = true;
    for (const wake of this.#waiters) wake();

    this.#isNewToCallback = true;
    if (!this.#isInCallback) void this.#runCallback();
  }

  /** Resolves at the next change, at `close`, or when the signal is aborted. */
  async #nextWake(signal: AbortSignal | undefined): Promise<void> {
    let wake = () => {};
    const woken = new Promise<void>((resolve) => (wake = resolve));
    const unlinks = [onAbort(signal, wake), onAbort(this.#closed.signal, wake)];
    this.#waiters.add(wake);

    await woken;
    this.#waiters.delete(wake);
    for (const unlink of unlinks) unlink();
  }

  /** Passes the current value to the callback. A change in the meantime leads to another call. */
  async #runCallback(): Promise<void> {
    if (this.#closed.signal.aborted) return;

    this.#isNewToCallback = false;
    this.#isInCallback = true;
    try {
      await this.#onChange?.(this.value);
    } catch (error) {
      // All processes get a change at the same time, so this error must not end them.
      log(`onChange of ${this.#source.label} has failed:`, error);
    }
    this.#isInCallback = false;

    if (this.#isNewToCallback) void this.#runCallback();
  }
}

brand({ Follower });

/** @internal Whether the cluster does not serve at the moment, as opposed to refusing the call. */
export function isOutage(error: unknown): boolean {
  if (error instanceof UnavailableError && error.isTlsRefusal) return false;
  return isTemporary(error) || (error instanceof RefusedError && error.retryable);
}

/** Failures of one kind share a warning. */
function kindOf(error: Error): string {
  if (isOutage(error)) return "outage";
  return error instanceof TenureError ? error.code : error.name;
}

function longerPause(ms: number): number {
  return Math.min(Math.max(2 * ms, PAUSE_MIN_MS), PAUSE_MAX_MS);
}

function asError(thrown: unknown): Error {
  return isError(thrown) ? thrown : new Error(messageOf(thrown));
}
