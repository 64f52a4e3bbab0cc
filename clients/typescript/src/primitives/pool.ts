// Pools of identical units, such as seats, and the calls that name a reservation by its key.

import { type Id, idText } from "../once/keys.js";
import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { brand } from "../transport/copies.js";
import { type Duration, millis, retentionMillis } from "../transport/duration.js";
import { ConflictError, HeldError, named, NotFoundError } from "../transport/errors.js";
import { type ReserveOptions, take } from "./reservation.js";

/** The options of `pool.create`. */
export interface CreatePoolOptions extends CallOptions {
  /** Succeeds if the pool exists. It keeps its size, and takes `keyRetention`. Default: false. */
  ifAbsent?: boolean | undefined;
  /**
   * How long the key of a sale is kept, for repeats and refunds: at least a minute, or `Infinity`.
   * Default: 7 days.
   */
  keyRetention?: Duration | number | undefined;
}

/** The options of `pool.giveBack`. */
export interface GiveBackOptions extends CallOptions {
  /** The units of this refund. Without `refund`, those of the whole sale. Default: 1. */
  quantity?: number | undefined;
  /**
   * Returns only a part of the sale, once for this id, such as that of a credit note. Throws a
   * `ConflictError` if fewer units are left. Without it, whatever is left of the sale returns.
   */
  refund?: Id;
}

type QuantityOptions = Pick<ReserveOptions, "quantity" | "signal">;
type TakeOptions = Pick<ReserveOptions, "quantity" | "keyRetention" | "signal">;

const CREATE_OPTIONS: KnownOptions<CreatePoolOptions> = { ...CALL_OPTIONS, ifAbsent: "boolean", keyRetention: "other" };
const QUANTITY_OPTIONS: KnownOptions<QuantityOptions> = { ...CALL_OPTIONS, quantity: "other" };
const GIVE_BACK_OPTIONS: KnownOptions<GiveBackOptions> = { ...QUANTITY_OPTIONS, refund: "other" };
const TAKE_OPTIONS: KnownOptions<TakeOptions> = { ...QUANTITY_OPTIONS, keyRetention: "other" };

/** A hold or a sale, as any process can read it by its key. */
export interface ReservationInfo {
  /** The key that was given to `reserve` or `take`. */
  key: string;
  /** `returned` once all of its units were given back. */
  state: "held" | "confirmed" | "returned";
  /** The number of units that were reserved. */
  quantity: number;
  /** How many of them were given back. */
  returned: number;
  /** Milliseconds until the hold expires, or until the key of the sale is forgotten. */
  remainingMs: number;
  /** The idempotency key for a payment provider, as in `Reservation`. */
  effectKey: string;
}

/** The confirmed units of a pool. */
export interface Sales {
  /** The sales whose keys are kept, including those that were given back. */
  listed: ReservationInfo[];
  /** The number of confirmed units without a kept key. */
  unlisted: number;
}

type Keyed = Pick<ReservationInfo, "key" | "state"> &
  Record<"quantity" | "returned" | "remaining_ms" | "effect_key", string>;

function infoOf({ key, state, quantity, returned, remaining_ms, effect_key: effectKey }: Keyed): ReservationInfo {
  return {
    key,
    state,
    quantity: Number(quantity),
    returned: Number(returned),
    remainingMs: Number(remaining_ms),
    effectKey,
  };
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

  /** Creates the pool. Throws a `ConflictError` if it already exists, unless `ifAbsent` is set. */
  async create(size: number, ...rest: [options?: CreatePoolOptions]): Promise<void> {
    const { ifAbsent: if_absent, keyRetention, signal } = optionsOf("create", rest, CREATE_OPTIONS);
    const key_retention_ms = retentionMillis(keyRetention, "keyRetention");
    const body = { name: this.name, capacity: size, if_absent, key_retention_ms };
    await this.#calls.change("/v1/pools:create", body, { signal });
  }

  /** Sets the total number of units. Throws a `ConflictError` if more are held or confirmed. */
  async resize(size: number, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("resize", rest, CALL_OPTIONS);
    await this.#calls.change("/v1/pools:resize", { name: this.name, capacity: size }, options);
  }

  /**
   * Takes units out of the pool, once for each key, such as an order id. Returns true if the key
   * has its units, even from an earlier call, and false if too few are free. After an
   * `UnknownError`, the key may have its units: repeat the call.
   *
   * Throws a `ConflictError` if the key has given its units back. Throws an `InFlightError` after
   * 20 s if a hold has the key, or if earlier callers still wait for the free units.
   */
  async take(key: Id, ...rest: [options?: TakeOptions]): Promise<boolean> {
    const options = optionsOf("take", rest, TAKE_OPTIONS);
    try {
      await named("take", take(this.#calls, this.name, key, options));
      return true;
    } catch (error) {
      // Unless a conflict is about the key, it says that the whole pool is too small.
      if (error instanceof HeldError || (error instanceof ConflictError && !error.facts.state)) return false;
      throw error;
    }
  }

  /** Reads the hold or the sale that has this key; `undefined` if there is neither. */
  async reservation(key: Id, ...rest: [options?: CallOptions]): Promise<ReservationInfo | undefined> {
    const options = optionsOf("reservation", rest, CALL_OPTIONS);
    const body = { pool: this.name, key: idText(key) };
    try {
      return infoOf(
        (await this.#calls.read<{ reservation: Keyed }>("/v1/reservations:get", body, options)).reservation,
      );
    } catch (error) {
      if (error instanceof NotFoundError && error.facts.state === "none") return undefined;
      throw error;
    }
  }

  /**
   * Confirms the hold that has this key, whichever process has reserved it. A repeat succeeds for
   * as long as the key is kept. Throws a `NotFoundError` if there is no hold, a `MismatchError` if
   * it has another `quantity`, and a `ConflictError` if the units were given back.
   */
  async confirm(key: Id, ...rest: [options?: QuantityOptions]): Promise<void> {
    const { quantity = 1, signal } = optionsOf("confirm", rest, QUANTITY_OPTIONS);
    await this.#calls.change("/v1/reservations:confirm", { pool: this.name, key: idText(key), quantity }, { signal });
  }

  /** Cancels the hold that has this key, if there is one. Throws a `FencedError` if it is confirmed. */
  async cancel(key: Id, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("cancel", rest, CALL_OPTIONS);
    await this.#calls.change("/v1/reservations:cancel", { pool: this.name, key: idText(key) }, options);
  }

  /**
   * Makes the hold that has this key last at least `ttl` from now. Throws a `NotFoundError` if there
   * is no hold, and a `FencedError` if it is confirmed.
   */
  async extend(key: Id, ttl: Duration, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("extend", rest, CALL_OPTIONS);
    const body = { pool: this.name, key: idText(key), hold_ms: millis(ttl, "ttl") };
    await this.#calls.change("/v1/reservations:extend", body, options);
  }

  /**
   * Returns units of the sale that has this key. A repeat changes nothing. Throws a `NotFoundError`
   * if the key has taken none, or if its retention has passed.
   */
  async giveBack(key: Id, ...rest: [options?: GiveBackOptions]): Promise<void> {
    const options = optionsOf("giveBack", rest, GIVE_BACK_OPTIONS);
    const { quantity = 1, signal } = options;
    const refund = "refund" in options ? idText(options.refund) : undefined;
    const body = { name: this.name, quantity, key: idText(key), refund };
    await named("giveBack", this.#calls.change("/v1/pools:return", body, { signal }));
  }

  /** Lists all sales whose keys are still kept, sorted by key. */
  async sales(...rest: [options?: CallOptions]): Promise<Sales> {
    const options = optionsOf("sales", rest, CALL_OPTIONS);
    type Page = { sales: Keyed[]; next: string; unlisted: string };

    const listed: ReservationInfo[] = [];
    for (let after = ""; ;) {
      const page = await this.#calls.read<Page>("/v1/pools:sales", { name: this.name, limit: 1000, after }, options);
      listed.push(...page.sales.map(infoOf));
      if (!page.next)
        return { listed: listed.sort((a, b) => (a.key < b.key ? -1 : 1)), unlisted: Number(page.unlisted) };
      after = page.next;
    }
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

brand({ Pool });
