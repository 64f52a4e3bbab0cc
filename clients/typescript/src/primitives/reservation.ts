// Reservations: units of a pool that are held while work runs, and then confirmed or cancelled.
//
// Only a reservation with a work function is renewed. Without one, the client could not tell that
// an error has ended the work, and would hold the units for as long as the process lives.

import { sendFenced, withLocks, WRITE_OPTIONS, type WriteOptions } from "../leases/fence.js";
import { Lease, refuseIfAbandoned, renewIfLate } from "../leases/lease.js";
import { type Id, idText } from "../once/keys.js";
import { type KnownOptions, optionsOf, refuseOptions } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { bootTime, notAfterNow } from "../transport/clock.js";
import { currentOwner, currentScope, outsideScope, outsideWork } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import { type Duration, millis, millisOr, retentionMillis, type Wait, waitMillis } from "../transport/duration.js";
import {
  FencedError,
  InFlightError,
  InvalidError,
  mustResend,
  RefusedError,
  UnknownError,
} from "../transport/errors.js";
import { alive, isStopping, onAbort, sleep } from "../transport/signals.js";

/** The options of `reserve`. */
export interface ReserveOptions extends WriteOptions {
  /** How many units to reserve. Default: 1. */
  quantity?: number | undefined;
  /** How long the reservation outlives its last renewal. Default: 1 minute. */
  ttl?: Duration | undefined;
  /** With `false`, the reservation lasts a fixed `ttl`, as for a shopping cart. Default: true. */
  renew?: boolean | undefined;
  /**
   * How long to wait if too few units are free. By default, the call throws a `HeldError` at once.
   */
  wait?: Wait | undefined;
  /**
   * An idempotency key, such as an order id. A repeat waits for the first call for up to `wait` +
   * 5 s, plus `ttl` with `renew`, and then throws an `InFlightError`. After a confirmation, it is
   * `confirmed` and takes no units. After an expiry or a cancellation, it reserves again. It throws
   * a `ConflictError` after `giveBack`, and a `MismatchError` for another quantity.
   */
  key?: Id;
  /** How long a confirmed key stays used: at least a minute, or `Infinity`. Default: as the pool says. */
  keyRetention?: Duration | number | undefined;
}

/** @internal */
export const RESERVE_OPTIONS: KnownOptions<ReserveOptions> = {
  ...WRITE_OPTIONS,
  quantity: "other",
  ttl: "other",
  renew: "boolean",
  wait: "other",
  key: "other",
  keyRetention: "other",
};

const TTL_MS = 60_000;
/** Servers do not allow longer waits without a session. */
const WAIT_MAX_MS = 86_400_000;
/** The time that a repeat allows for the server to expire the hold of a dead process. */
const EXPIRY_MARGIN_MS = 5000;
const TAKE_WAIT_MS = 20_000;
const RETRY_MS = 500;
const CONFIRM = "/v1/reservations:confirm";
const EXTEND = "/v1/reservations:extend";

interface Hold {
  pool: string;
  id: string;
  token: string;
  quantity: string;
  hold_ms: string;
  waited_ms: string;
  confirmed: boolean;
  effect_key: string;
}

type Extended = { remaining_ms: string };

/** Reserved units of a pool. They are released if the reservation is cancelled or expires. */
export class Reservation {
  /** The fencing token. */
  readonly token: number;
  /** The number of reserved units. */
  readonly quantity: number;
  readonly #calls: Calls;
  readonly #hold: Body;
  readonly #key: string | undefined;
  readonly #effectKey: string;
  readonly #owner = currentOwner();
  readonly #lease: Lease;
  #state: "held" | "confirmed" | "cancelled";
  /** Set from the first call of `confirm` on, because the units may have been paid for. */
  #confirmation: Promise<void> | undefined;

  /** @internal `granted` is the earliest time from which the hold can count. */
  constructor(calls: Calls, hold: Hold, key: string | undefined, granted: number, renew: boolean) {
    const { pool, id, token, hold_ms } = hold;
    this.token = Number(token);
    this.quantity = Number(hold.quantity);
    this.#calls = calls;
    this.#hold = { pool, id, token };
    this.#key = key;
    this.#effectKey = hold.effect_key;
    this.#state = hold.confirmed ? "confirmed" : "held";
    this.#lease = new Lease(`the reservation of \`${pool}\``, Number(hold_ms), granted, this.#owner);
    if (hold.confirmed) return;

    this.#owner?.noteHold(this);
    if (!renew) return;
    const extension = { ...this.#hold, hold_ms };
    this.#lease.keepUntilRefused<Extended>(calls, EXTEND, extension, (response) => response.remaining_ms);
  }

  /** Whether this call, or an earlier one with the same key, has confirmed the units. */
  get confirmed(): boolean {
    return this.#state === "confirmed";
  }

  /**
   * Send this key to the payment provider. It is the same for every reservation with this pool and
   * `key`. Throws an `InvalidError` without a `key`.
   */
  get effectKey(): string {
    this.#requireKey("effectKey");
    return this.#effectKey;
  }

  /** Throws a `LostError` if the units may have gone to another caller. Reads the clock. */
  check(...rest: []): void {
    refuseOptions("check", rest);
    if (this.confirmed) return;
    this.#owner?.noteCheck();
    this.#lease.check();
  }

  /**
   * Makes the reservation permanent. Throws a `FencedError` if it has already ended. In an outage,
   * it retries until a server responds, or throws an `UnknownError` if the process is stopping.
   * `signal` only ends the wait for the response.
   */
  async confirm(...rest: [options?: CallOptions]): Promise<void> {
    const { signal } = optionsOf("confirm", rest, CALL_OPTIONS);
    if (this.confirmed) return;
    currentScope()?.admit(CONFIRM, this.#hold);

    // A confirmation that may have been sent is retried even if a step ends the attempt meanwhile.
    const send = () => outsideScope(() => this.#confirm());
    this.#confirmation = this.#confirmation?.catch(send) ?? send();
    await waitFor(this.#confirmation, signal);
  }

  /** Repeats the confirmation under one request id, until a server responds or the client stops. */
  async #confirm(): Promise<void> {
    this.#lease.outliveHandler();
    const id = this.#calls.changeId();
    // With the key, the server recognises the sale even after it has forgotten the hold.
    const sale = this.#key === undefined ? {} : { key: this.#key, quantity: this.quantity };

    try {
      while (!this.confirmed) {
        try {
          await this.#calls.repeat(CONFIRM, { ...this.#hold, ...sale, request: id.meta });
          this.#state = "confirmed";
        } catch (cause) {
          if (!mustResend(cause)) throw cause;
          const isLast = this.#calls.closed.aborted || isStopping();
          if (isLast) throw new UnknownError("confirm", (cause as Error).message, { cause });
          await sleep(RETRY_MS);
        }
      }
    } finally {
      id.close();
      this.#lease.stopRenewing();
      this.#owner?.noteRelease(this);
    }
  }

  /** Returns the units to the pool. Does nothing after `confirm`, even if that has failed. */
  async cancel(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("cancel", rest, CALL_OPTIONS);
    if (this.confirmed) return;
    this.#state = "cancelled";
    if (this.#confirmation) return;

    this.#owner?.noteRelease(this);
    this.#lease.end("it was cancelled");
    if (options.signal) await this.#calls.change("/v1/reservations:cancel", this.#hold, options);
    else await this.#calls.release("/v1/reservations:cancel", this.#hold);
  }

  /**
   * Returns confirmed units to the pool, once for each key, or cancels an unconfirmed reservation.
   * Throws an `InvalidError` without a `key`. In an outage, it retries like `confirm`.
   */
  async giveBack(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("giveBack", rest, CALL_OPTIONS);
    const key = this.#requireKey("giveBack");
    try {
      // An interrupted confirmation may still arrive, so find out how it ends.
      if (this.#confirmation) await this.confirm(options);
    } catch (error) {
      if (!(error instanceof FencedError)) throw error;
    }
    if (!this.confirmed) return this.cancel(options);

    const body = { name: this.#hold.pool, quantity: this.quantity, key };
    await waitFor(this.#calls.deliverEventually("/v1/pools:return", body), options.signal);
  }

  /** Extends the reservation to `ttl` from now. Does nothing if it is confirmed. */
  async extend(ttl: Duration, ...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("extend", rest, CALL_OPTIONS);
    if (this.confirmed) return;
    refuseIfAbandoned();

    const hold_ms = millis(ttl, "ttl");
    const renew = async (sent: number) => {
      const { remaining_ms } = await this.#calls.change<Extended>(EXTEND, { ...this.#hold, hold_ms }, options);
      this.#lease.renewed(Number(remaining_ms), sent);
    };

    const sent = notAfterNow();
    await renew(sent);
    await renewIfLate(sent, hold_ms, renew);
  }

  /** @internal Runs `work`, and confirms unless it has cancelled. If it throws, this cancels. */
  async run<T>(work: (reservation: Reservation) => T | Promise<T>): Promise<T> {
    let result: T;
    try {
      result = await alive(() => work(this));
      if (this.#state === "held") currentScope()?.refuseIfEnded();
    } catch (error) {
      await this.cancel().catch(() => {});
      throw error;
    }

    if (this.#state === "held") await this.confirm();
    return result;
  }

  #requireKey(subject: string): string {
    if (this.#key !== undefined) return this.#key;
    throw new InvalidError(`${subject}: pass a \`key\` to reserve, such as the id of the order`);
  }
}

brand({ Reservation });

/** Waits for a call until `signal` is aborted. The call continues after that. */
function waitFor(call: Promise<void>, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    const forget = onAbort(signal, () => reject(signal?.reason));
    void call.then(resolve, reject).finally(forget);
  });
}

/** Reserves units of a pool. Waits while another call holds the same key. */
export async function reserve(calls: Calls, pool: string, options: ReserveOptions): Promise<Reservation> {
  const { quantity = 1, renew = true, signal } = options;
  const key = "key" in options ? idText(options.key) : undefined;
  const key_retention_ms = retentionMillis(options.keyRetention, "keyRetention");
  const hold_ms = millisOr(options.ttl, "ttl", TTL_MS);
  const write = { fence: key === undefined ? options.fence : false, signal };

  let wait_ms = Math.min(waitMillis(options.wait), WAIT_MAX_MS);
  const waitUntil = bootTime() + wait_ms;
  for (;;) {
    refuseIfAbandoned();
    try {
      const sent = notAfterNow();
      const body = { pool, quantity, hold_ms, wait_ms, key, key_retention_ms };
      const hold = await sendFenced(calls, [], write, (locks) => reserveOnce(calls, withLocks(body, locks), signal));
      const granted = await extendIfLate(calls, hold, sent, signal);
      const reservation = new Reservation(calls, hold, key, granted, renew);
      refuseIfAbandoned(() => reservation.cancel());
      return reservation;
    } catch (error) {
      // A renewed hold may belong to a dead process. One with a fixed time is meant to stay.
      const deadline = waitUntil + (renew ? hold_ms : 0) + EXPIRY_MARGIN_MS;
      if (!(error instanceof InFlightError) || bootTime() >= deadline) throw error;

      await sleep(error.retryAfterMs ?? RETRY_MS, signal);
      wait_ms = Math.max(Math.floor(waitUntil - bootTime()), 0);
    }
  }
}

/** Returns the time from which a new hold counts. If this throws, the hold expires. */
async function extendIfLate(calls: Calls, hold: Hold, sent: number, signal: AbortSignal | undefined): Promise<number> {
  const { pool, id, token, hold_ms } = hold;
  const granted = sent + Number(hold.waited_ms);
  if (hold.confirmed) return granted;

  return renewIfLate(granted, Number(hold_ms), () => calls.repeat(EXTEND, { pool, id, token, hold_ms }, { signal }));
}

/** Reserves and confirms in one commit. Waits while a call of `reserve` holds the key. */
export async function take(calls: Calls, pool: string, key: Id, options: ReserveOptions): Promise<void> {
  const { quantity = 1, signal } = options;
  const key_retention_ms = retentionMillis(options.keyRetention, "keyRetention");
  const body = { pool, quantity, key: idText(key), key_retention_ms, confirm: true };

  const waitUntil = bootTime() + TAKE_WAIT_MS;
  for (;;) {
    refuseIfAbandoned();
    try {
      return await calls.change("/v1/reservations:reserve", body, { signal });
    } catch (error) {
      if (!(error instanceof InFlightError) || bootTime() >= waitUntil) throw error;
      await sleep(error.retryAfterMs ?? RETRY_MS, signal);
    }
  }
}

/** Makes one reserve call. If that gets no response, its wait is cancelled in the background. */
async function reserveOnce(calls: Calls, body: Body, signal: AbortSignal | undefined): Promise<Hold> {
  const id = calls.waitId();
  let cancelled: Promise<unknown> = Promise.resolve();
  try {
    return await calls.repeat<Hold>("/v1/reservations:reserve", { ...body, request: id.meta }, { signal });
  } catch (error) {
    // After a refusal, there is no wait to cancel.
    if (!(error instanceof RefusedError)) {
      const wait = { pool: body.pool, reserve: id.meta };
      cancelled = outsideWork(() => calls.change("/v1/reservations:cancel-wait", wait));
    }
    throw error;
  } finally {
    void cancelled.then(id.close, id.close);
  }
}
