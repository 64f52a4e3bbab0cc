/// <reference lib="esnext.disposable" preserve="true" />
// The one loop that follows a setting, the instances of a service, or a leader.
//
// A *sync* reads the whole value, and finds the position from which no later change is missed. A
// *wait* is a short long poll from that position. A wait has only one try, and any failure leads to
// a new sync. That one rule covers a silent member, a restore and a new password.
//
// Only a failed sync makes the follower stale, so an election or one member's restart logs nothing.
// The loop never gives up, and never waits for the program's callback.

import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { outsideContext } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import { InvalidError, isOutage, log, RefusedError, TenureError, warn } from "../transport/errors.js";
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
  /** Names the object in messages. */
  readonly label: string;
  readonly value: T;
  /** Why the value is not what the latest read has returned. */
  readonly problem?: Error | undefined;
  /** Reads the whole value, at the start and after each failure. Returns whether it has changed. */
  sync(read: Read): Promise<boolean>;
  /** Waits for a change, but at most for `WAIT_MS`. Returns whether the value has changed. */
  wait(read: Read, signal: AbortSignal): Promise<boolean>;
  /**
   * Called if the first sync fails. Returns which value it uses instead, if it has one. Such a
   * source tries for the client's whole timeout first.
   */
  fallBack?(error: unknown): string | undefined;
}

/** @internal */
export const WAIT_MS = 2000;
/** After this time, a member counts as silent. A change must arrive within 5 s even then. */
const TRY_MS = 3500;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [100, 2000];
const START_PAUSE_MAX_MS = 500;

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
      void this.#follow(await this.#syncOrFallBack());
      await this.#runCallback();
    };

    await outsideContext(() => alive(start));
    return this;
  }

  /** Returns whether the sync has succeeded. */
  async #syncOrFallBack(): Promise<boolean> {
    try {
      const read = this.#source.fallBack ? this.#readUntil(bootTime() + this.#calls.timeoutMs) : this.#read();
      await this.#source.sync(read);
      return true;
    } catch (error) {
      const fallback = this.#closed.signal.aborted ? undefined : this.#source.fallBack?.(error);
      if (fallback === undefined) {
        this.close();
        throw error;
      }

      this.#failure = asError(error);
      log(`cannot follow ${this.#source.label}, so the program starts with ${fallback}: ${describeError(error)}`);
      return false;
    }
  }

  async #follow(isSynced: boolean): Promise<void> {
    const { signal } = this.#closed;
    const readOnce: Read = (path, body) => this.#calls.once("followers", path, body, TRY_MS, signal);

    let pauseMs = 0;
    while (!signal.aborted) {
      try {
        if (!isSynced) await this.#syncUntilSuccess();
        if (await this.#source.wait(readOnce, signal)) this.#announce();
        [isSynced, pauseMs] = [true, 0];
      } catch {
        isSynced = false;

        // If only waits fail, as behind a proxy that refuses long polls, this becomes polling.
        await this.#pause(pauseMs);
        pauseMs = longerPause(pauseMs);
      }
    }
  }

  /** Throws only if the follower is closed. */
  async #syncUntilSuccess(): Promise<void> {
    for (let pauseMs = PAUSE_MIN_MS; ; pauseMs = longerPause(pauseMs)) {
      try {
        const hasChanged = await this.#source.sync(this.#read());
        this.#noteRecovery();
        if (hasChanged) this.#announce();
        return;
      } catch (error) {
        this.#closed.signal.throwIfAborted();
        this.#noteFailedSync(asError(error));
      }
      await this.#pause(pauseMs);
    }
  }

  /** Returns a read that tries all servers. */
  #read(timeoutMs?: number): Read {
    const { signal } = this.#closed;
    return (path, body) => this.#calls.readInBackground(path, body, TRY_MS, { signal, timeoutMs });
  }

  /** Returns a read that is repeated in an outage. By itself, a call ends at a rate limit. */
  #readUntil(deadline: number): Read {
    return async (path, body) => {
      let read = this.#read();
      for (let backoffMs = PAUSE_MIN_MS; ; backoffMs = Math.min(2 * backoffMs, START_PAUSE_MAX_MS)) {
        try {
          return await read(path, body);
        } catch (error) {
          // Add jitter, so that programs that start together do not retry together.
          const askedMs = (error instanceof RefusedError && error.retryAfterMs) || 0;
          const pauseMs = Math.max(backoffMs, askedMs) * (1 + Math.random() / 2);
          const remainingMs = deadline - bootTime() - pauseMs;
          if (!isOutage(error) || remainingMs <= 0) throw error;

          await idle(pauseMs, this.#closed.signal);
          read = this.#read(remainingMs);
        }
      }
    };
  }

  #pause(ms: number): Promise<void> {
    return idle(ms, this.#closed.signal).catch(() => {});
  }

  #noteFailedSync(error: Error): void {
    const isNewKind = this.#failure === undefined || kindOf(this.#failure) !== kindOf(error);
    if (isNewKind) warn(`cannot follow ${this.#source.label}, so its last value stays: ${describeError(error)}`);

    this.#failure = error;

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
    const { promise: woken, resolve: wake } = Promise.withResolvers<void>();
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

/** @internal A source that reads its value again whenever `watch:poll` reports an event. */
export abstract class WatchedSource {
  #cursor = "";

  /** The kind and the name of the object are as in `watch:poll`. */
  constructor(
    readonly kind: "config" | "lock",
    readonly name: string,
  ) {}

  /** Reads the value, and returns whether it has changed. */
  protected abstract refresh(read: Read): Promise<boolean>;

  /** The cursor comes first, so that no change falls between the two calls. */
  async sync(read: Read): Promise<boolean> {
    await this.#poll(read);
    return this.refresh(read);
  }

  async wait(read: Read): Promise<boolean> {
    const events = await this.#poll(read, { resume: this.#cursor, wait_ms: WAIT_MS });
    return events.length > 0 && this.refresh(read);
  }

  async #poll(read: Read, position?: Body): Promise<unknown[]> {
    const body = { kind: this.kind, name: this.name, brief: true, ...position };
    const { events, resume } = await read<{ events: unknown[]; resume: string }>("/v1/watch:poll", body);
    this.#cursor = resume;
    return events;
  }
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
