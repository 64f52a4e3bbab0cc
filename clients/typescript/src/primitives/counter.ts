// Counters: numbers that many clients change.

import { changeFenced, WRITE_OPTIONS, type WriteOptions } from "../leases/fence.js";
import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { brand } from "../transport/copies.js";
import { NotFoundError } from "../transport/errors.js";
import { refuseMissingConditions } from "./conditions.js";

type Bounds = { min?: number; max?: number } & WriteOptions;

const BOUNDS: KnownOptions<Bounds> = { ...WRITE_OPTIONS, min: "other", max: "other" };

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
   * `min` or above `max`. It is fenced like a `put`.
   */
  async add(by = 1, ...rest: [bounds?: Bounds]): Promise<number> {
    const bounds = optionsOf("add", rest, BOUNDS);
    refuseMissingConditions({ ...bounds }, "counters:add");
    const { min, max } = bounds;
    return this.#change("add", { delta: by, min, max }, bounds);
  }

  /** Sets the counter, and returns its new value. It is fenced like a `put`. */
  async set(value: number, ...rest: [options?: WriteOptions]): Promise<number> {
    const options = optionsOf("set", rest, WRITE_OPTIONS);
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

  async #change(verb: string, fields: Body, options: WriteOptions): Promise<number> {
    const body = { name: this.name, ...fields };
    const reply = await changeFenced<Counted>(this.#calls, `/v1/counters:${verb}`, body, options);
    return Number(reply.counter.value);
  }
}

interface Counted {
  counter: { value: string };
}

brand({ Counter });
