// Counters, and pools of identical units, such as seats.

import type { Body, CallOptions, Calls } from "./calls.js";
import { brand } from "./copies.js";
import { type Duration, millisOr, type Wait, waitMillis } from "./duration.js";
import { NotFoundError, RefusedError } from "./errors.js";
import { alive } from "./signals.js";

/** A number that many clients change. Above 2^53, this client loses its last digits. */
export class Counter {
  readonly #ownCalls: Calls;

  /** @internal */
  constructor(
    calls: Calls,
    readonly name: string,
  ) {
    this.#ownCalls = calls;
  }

  get #calls(): Calls {
    return this.#ownCalls.active;
  }

  /**
   * Adds to the counter and returns the sum. Throws a `ConflictError` if the sum would be below
   * `min` or above `max`.
   */
  async add(by = 1, bounds: { min?: number; max?: number } & CallOptions = {}): Promise<number> {
    const { min, max, signal } = bounds;
    return this.#change("add", { delta: by, min, max }, { signal });
  }

  /** Sets the counter, and returns its new value. */
  set(value: number, options?: CallOptions): Promise<number> {
    return this.#change("set", { value }, options);
  }

  /** Returns the counter's value, or 0 if it does not exist. */
  async get(options?: CallOptions): Promise<number> {
    try {
      const body = { name: this.name };
      return Number((await this.#calls.read<Counted>("/v1/counters:get", body, options)).counter.value);
    } catch (error) {
      if (error instanceof NotFoundError) return 0;
      throw error;
    }
  }

  async #change(verb: string, body: Body, options?: CallOptions): Promise<number> {
    const reply = await this.#calls.change<Counted>(`/v1/counters:${verb}`, { name: this.name, ...body }, options);
    return Number(reply.counter.value);
  }
}

interface Counted {
  counter: { value: string };
}

export interface ReserveOptions extends CallOptions {
  /** How many units to reserve. Default: 1. */
  quantity?: number | undefined;
  /** How long the reservation lasts if it is not confirmed. Default: 1 minute. */
  ttl?: Duration | undefined;
  /**
   * How long to wait if too few units are free. By default, the call throws a `HeldError` at once.
   */
  wait?: Wait | undefined;
}

/** A pool of identical units that can be reserved. */
export class Pool {
  readonly #ownCalls: Calls;

  /** @internal */
  constructor(
    calls: Calls,
    readonly name: string,
  ) {
    this.#ownCalls = calls;
  }

  get #calls(): Calls {
    return this.#ownCalls.active;
  }

  /** Creates the pool. Throws a `ConflictError` if it already exists. */
  async create(size: number, options?: CallOptions): Promise<void> {
    await this.#calls.change("/v1/pools:create", { name: this.name, capacity: size }, options);
  }

  /** Returns how many units are currently free. */
  async available(options?: CallOptions): Promise<number> {
    type Got = { pool: { available: string } };
    return Number((await this.#calls.read<Got>("/v1/pools:get", { name: this.name }, options)).pool.available);
  }

  /** @internal */
  async reserve(options: ReserveOptions): Promise<Reservation> {
    const { quantity = 1, signal } = options;
    // Servers do not allow longer waits without a session.
    const wait_ms = Math.min(waitMillis(options.wait), 86_400_000);
    const id = this.#calls.waitId();
    const body = { pool: this.name, quantity, hold_ms: millisOr(options.ttl, "ttl"), wait_ms, request: id.meta };
    try {
      const hold = await this.#calls.repeat<Hold>("/v1/reservations:reserve", body, { signal });
      id.close();
      return new Reservation(this.#calls, this.name, hold);
    } catch (error) {
      const cancelWait = async () => {
        // After a refusal, there is no wait to cancel.
        if (error instanceof RefusedError) return;
        const wait = { pool: this.name, reserve: id.meta };
        await this.#calls.change("/v1/reservations:cancel-wait", wait).catch(() => {});
      };
      void cancelWait().finally(() => id.close());
      throw error;
    }
  }
}

interface Hold {
  id: string;
  token: string;
  quantity: string;
}

/**
 * Reserved units of a pool. They are released if the reservation is cancelled, or not confirmed
 * within its TTL.
 */
export class Reservation {
  readonly #calls: Calls;
  readonly #hold: Body;
  /** The fencing token. */
  readonly token: number;
  readonly quantity: number;

  /** @internal */
  constructor(calls: Calls, pool: string, { id, token, quantity }: Hold) {
    this.#calls = calls;
    this.#hold = { pool, id, token };
    this.token = Number(token);
    this.quantity = Number(quantity);
  }

  /** Makes the reservation permanent. Throws a `FencedError` if it has already ended. */
  async confirm(options?: CallOptions): Promise<void> {
    await this.#calls.change("/v1/reservations:confirm", this.#hold, options);
  }

  /** Returns the units to the pool. */
  async cancel(options?: CallOptions): Promise<void> {
    if (options) await this.#calls.change("/v1/reservations:cancel", this.#hold, options);
    else await this.#calls.release("/v1/reservations:cancel", this.#hold);
  }

  /** Extends the reservation to `ttl` from now. */
  async extend(ttl: Duration, options?: CallOptions): Promise<void> {
    const hold_ms = millisOr(ttl, "ttl");
    await this.#calls.change("/v1/reservations:extend", { ...this.#hold, hold_ms }, options);
  }
}

brand({ Counter, Pool, Reservation });

/** Reserves, runs `work`, and confirms; if `work` throws, it cancels. */
export async function reserved<T>(reservation: Reservation, work: (it: Reservation) => T | Promise<T>): Promise<T> {
  let result: T;
  try {
    result = await alive(() => work(reservation));
  } catch (error) {
    await reservation.cancel().catch(() => {});
    throw error;
  }
  await reservation.confirm();
  return result;
}
