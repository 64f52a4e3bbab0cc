/// <reference lib="esnext.disposable" preserve="true" />
// A registration: the heartbeats that keep an instance of this process in the registry.
//
// It has no session, so it recovers by itself after any outage: if the instance is gone, it
// registers again. One loop sends all heartbeats, one at a time, each with the newest health.
//
// Processes that register the same instance in the same way share a token. So each registration
// also has an owner id, which keeps an old process from deregistering its successor.

import { randomUUID } from "node:crypto";

import { truncate } from "../once/failures.js";
import type { Body, CallOptions, Calls } from "../transport/calls.js";
import { tenureCommand } from "../transport/commands.js";
import { FencedError, InvalidError, log, NotFoundError, RefusedError, warn } from "../transport/errors.js";
import { alive, idle, link, onAbort } from "../transport/signals.js";
import { describeError } from "../transport/thrown.js";
import { isOutage } from "./follower.js";

/** Callers get instances that are `passing` or `warning`, but not `critical` ones. */
export type Health = "passing" | "warning" | "critical";

/** The body of `services:register`. */
type RegisterBody = Body & { service: string; instance: string; check: { ttl_ms: number } };

interface RegisterResponse {
  token: string;
  health: string;
}

const REGISTER = "/v1/services:register";
const HEALTHS: readonly Health[] = ["passing", "warning", "critical"];
/** Servers refuse a heartbeat with a longer reason. */
const REASON_BYTES_MAX = 512;
const [TRY_MIN_MS, TRY_MAX_MS] = [500, 2000];
const RETRY_PAUSE_MAX_MS = 1000;

/** An instance that this process keeps registered. It does not keep the process alive. */
export class Registration implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #body: RegisterBody;
  readonly #stop = new AbortController();
  #token: string;
  #isMissing = false;
  #isDrained = false;
  #failures = 0;
  /** The health that heartbeats report, once the program has set one. */
  #report: { health: string; reason: string } | undefined;
  /** The calls of `setHealth` that wait for the next heartbeat. Each gets its error, if any. */
  readonly #waiters: ((error?: unknown) => void)[] = [];
  /** Ends the pause before the next heartbeat. */
  #wake = new AbortController();

  private constructor(calls: Calls, body: RegisterBody, { token, health }: RegisterResponse) {
    this.#calls = calls;
    this.#body = body;
    this.#token = token;
    this.#noteHealth(health);
    void this.#keepAlive();
  }

  /** @internal */
  static async create(calls: Calls, fields: RegisterBody, options: CallOptions): Promise<Registration> {
    const body = { ...fields, owner_id: randomUUID() };
    return new Registration(calls, body, await calls.change(REGISTER, body, options));
  }

  /**
   * Reports the instance's health at once, and with every later heartbeat. So an outage only delays
   * the report, and causes no error. `reason` is cut to 512 bytes. Each new one wakes all followers
   * of the service, so leave out figures that change all the time.
   */
  async setHealth(health: Health, reason = ""): Promise<void> {
    if (!HEALTHS.includes(health)) throw new InvalidError('health: use "passing", "warning" or "critical"');
    this.#report = { health: health.toUpperCase(), reason: truncate(reason, REASON_BYTES_MAX) };
    if (this.#stop.signal.aborted) return;

    const sent = new Promise<unknown>((resolve) => this.#waiters.push(resolve));
    this.#wake.abort();

    const error = await alive(() => sent);
    if (error instanceof RefusedError && !isOutage(error) && !this.#isMissing && !isGone(error)) throw error;
  }

  /**
   * Removes the instance. After an error, callers stop getting it when its TTL ends.
   *
   * To shut down cleanly, deregister, wait a few seconds until all callers have noticed, and then
   * finish the open requests.
   */
  async deregister(): Promise<void> {
    this.#stop.abort();
    try {
      await this.#calls.release("/v1/services:deregister", { ...this.#name, owner_id: this.#body.owner_id });
    } catch (error) {
      if (!isGone(error)) throw error;
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.deregister();
  }

  get #name(): Body {
    return { service: this.#body.service, instance: this.#body.instance, token: this.#token };
  }

  get #label(): string {
    return `instance \`${this.#body.instance}\` of service \`${this.#body.service}\``;
  }

  async #keepAlive(): Promise<void> {
    const { signal } = this.#stop;
    const unlink = link(this.#stop, this.#calls.closed);
    onAbort(signal, () => this.#wake.abort());

    while (!signal.aborted) {
      if (this.#waiters.length === 0) await this.#pause();

      const waiters = this.#waiters.splice(0);
      const error = await this.#renew().catch((error: unknown) => error);
      if (!signal.aborted) this.#noteOutcome(error);
      for (const resolve of waiters) resolve(error);
    }

    unlink();
    for (const resolve of this.#waiters.splice(0)) resolve();
  }

  async #pause(): Promise<void> {
    const ttlMs = this.#body.check.ttl_ms;
    const pauseMs = this.#failures > 0 ? Math.min(ttlMs / 30, RETRY_PAUSE_MAX_MS) : ttlMs / 3;

    this.#wake = new AbortController();
    await idle(pauseMs, this.#wake.signal).catch(() => {});
  }

  async #renew(): Promise<void> {
    try {
      // After a lost response, only a repeat of the registration returns its token.
      if (!this.#isMissing) return await this.#sendHeartbeat();
    } catch (error) {
      if (!isGone(error)) throw error;
      // A restore can bring back an older registration, which does not count.
      if (Number(error.facts.token) > Number(this.#token)) {
        warn(`another process has replaced ${this.#label}`);
        return this.#stop.abort();
      }
    }

    this.#isMissing = true;
    const { token, health } = await this.#send<RegisterResponse>(REGISTER, this.#body);
    this.#token = token;
    this.#isMissing = false;
    this.#noteHealth(health);

    // A new registration is passing, whatever the program has reported.
    if (this.#report) await this.#sendHeartbeat();
  }

  async #sendHeartbeat(): Promise<void> {
    const body = { ...this.#name, ...this.#report };
    const { health } = await this.#send<{ health: string }>("/v1/services:heartbeat", body);
    this.#noteHealth(health);
  }

  /** Makes one try, which is short enough to leave time for other members within the TTL. */
  #send<T>(path: string, body: Body): Promise<T> {
    const tryMs = Math.min(Math.max(this.#body.check.ttl_ms / 6, TRY_MIN_MS), TRY_MAX_MS);
    return this.#calls.once<T>("renewals", path, body, tryMs, this.#stop.signal);
  }

  /** Warns once every member has failed, and one of them twice. */
  #noteOutcome(error: unknown): void {
    const warnAt = this.#calls.addresses.length + 1;
    if (error === undefined) {
      if (this.#failures >= warnAt) log(`${this.#label} can be renewed again`);
      this.#failures = 0;
      return;
    }

    this.#failures += 1;
    if (this.#failures === warnAt) {
      warn(`${this.#label} cannot be renewed, and the client keeps trying: ${describeError(error)}`);
    }
  }

  /** Logs when an operator's drain begins and ends. `health` is what callers see. */
  #noteHealth(health: string): void {
    // A critical instance may be drained or not.
    const isDrained = health === "CRITICAL" ? this.#isDrained : health === "DRAINING";
    if (isDrained === this.#isDrained) return;
    this.#isDrained = isDrained;

    const command = tenureCommand(this.#calls, "service", "drain", this.#body.service, this.#body.instance, "--undo");
    if (isDrained) warn(`${this.#label} is drained, so it gets no callers. Undo that with \`${command}\``);
    else log(`${this.#label} gets callers again`);
  }
}

function isGone(error: unknown): error is FencedError | NotFoundError {
  return error instanceof FencedError || error instanceof NotFoundError;
}
