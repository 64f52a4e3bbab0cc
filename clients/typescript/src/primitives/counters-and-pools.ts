// Counters, and pools of identical units, such as seats.

import { type Id, idText } from "../once/keys.js";
import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { brand } from "../transport/copies.js";
import { ConflictError, HeldError, named, NotFoundError } from "../transport/errors.js";
import { refuseMissingConditions } from "./conditions.js";
import { type ReserveOptions, take } from "./reservation.js";

type Bounds = { min?: number; max?: number } & CallOptions;
type TakeOptions = Pick<ReserveOptions, "quantity" | "keyRetention" | "signal">;
type GiveBackOptions = Pick<ReserveOptions, "quantity" | "signal">;

const BOUNDS: KnownOptions<Bounds> = { ...CALL_OPTIONS, min: "other", max: "other" };
const GIVE_BACK_OPTIONS: KnownOptions<GiveBackOptions> = { ...CALL_OPTIONS, quantity: "other" };
const TAKE_OPTIONS: KnownOptions<TakeOptions> = { ...GIVE_BACK_OPTIONS, keyRetention: "other" };

/** A number that many clients change. Above 2^53, this client loses its last digits. */
export class Counter {
  readonly #ownCalls: Calls;

  /** @internal */
  constructor(
    calls: Calls,
    /** The name that was given to `client.counter`. */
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
  async add(by = 1, ...rest: [bounds?: Bounds]): Promise<number> {
    const bounds = optionsOf("add", rest, BOUNDS);
    refuseMissingConditions({ ...bounds }, "counters:add");
    const { min, max, signal } = bounds;
    return this.#change("add", { delta: by, min, max }, { signal });
  }

  /** Sets the counter, and returns its new value. */
  async set(value: number, ...rest: [options?: CallOptions]): Promise<number> {
    const options = optionsOf("set", rest, CALL_OPTIONS);
    return this.#change("set", { value }, options);
  }

  /** Returns the counter's value, or 0 if it does not exist. */
  async get(...rest: [options?: CallOptions]): Promise<number> {
    const options = optionsOf("get", rest, CALL_OPTIONS);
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

/** A pool of identical units that can be reserved. */
export class Pool {
  readonly #ownCalls: Calls;

  /** @internal */
  constructor(
    calls: Calls,
    /** The name that was given to `client.pool`. */
    readonly name: string,
  ) {
    this.#ownCalls = calls;
  }

  get #calls(): Calls {
    return this.#ownCalls.active;
  }

  /** Creates the pool. Throws a `ConflictError` if it already exists. */
  async create(size: number, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("create", rest, CALL_OPTIONS);
    await this.#calls.change("/v1/pools:create", { name: this.name, capacity: size }, options);
  }

  /**
   * Takes units out of the pool, once for each key, such as an order id. Returns true if the key
   * has its units, even from an earlier call. Returns false if too few are free, or if the key has
   * given them back. After an `UnknownError`, the key may have its units: repeat the call.
   */
  async take(key: Id, ...rest: [options?: TakeOptions]): Promise<boolean> {
    const options = optionsOf("take", rest, TAKE_OPTIONS);
    try {
      await named("take", take(this.#calls, this.name, key, options));
      return true;
    } catch (error) {
      if (error instanceof HeldError || error instanceof ConflictError) return false;
      throw error;
    }
  }

  /**
   * Returns the units that a key has taken. A repeat changes nothing. Throws a `NotFoundError` if
   * the key has taken none, or if its `keyRetention` has passed.
   */
  async giveBack(key: Id, ...rest: [options?: GiveBackOptions]): Promise<void> {
    const { quantity = 1, signal } = optionsOf("giveBack", rest, GIVE_BACK_OPTIONS);
    const body = { name: this.name, quantity, key: idText(key) };
    await named("giveBack", this.#calls.change("/v1/pools:return", body, { signal }));
  }

  /**
   * Adds new units to the pool. Throws a `NotFoundError` if it does not exist. It has no key, so a
   * second call adds them again.
   */
  async restock(quantity: number, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("restock", rest, CALL_OPTIONS);
    await named("restock", this.#calls.change("/v1/pools:restock", { name: this.name, quantity }, options));
  }

  /** Returns how many units are currently free. */
  async available(...rest: [options?: CallOptions]): Promise<number> {
    const options = optionsOf("available", rest, CALL_OPTIONS);
    type Got = { pool: { available: string } };
    return Number((await this.#calls.read<Got>("/v1/pools:get", { name: this.name }, options)).pool.available);
  }
}

brand({ Counter, Pool });
