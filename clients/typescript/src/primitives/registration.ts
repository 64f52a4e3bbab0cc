/// <reference lib="esnext.disposable" preserve="true" />
// A registration: the heartbeats that keep an instance of this process in the registry.
//
// It has no session, so it recovers by itself after any outage: if the instance is gone, it
// registers again. One loop sends all heartbeats, one at a time, each with the newest health.
//
// Processes that register the same instance in the same way share a token. So each registration
// also has an owner id, which keeps an old process from hiding or deregistering its successor.
//
// If another process has replaced the registration, this one stands by: it keeps sending heartbeats
// with its old token. They are refused until the other process has ended, and then find nothing.
// But if this process registers the instance again, the earlier registration ends for good.

import { randomUUID } from "node:crypto";

import { truncate } from "../once/failures.js";
import { refuseOptions } from "../transport/arguments.js";
import { type Body, type CallOptions, type Calls, needsFailover } from "../transport/calls.js";
import { tenureCommand } from "../transport/commands.js";
import { NoResponseError } from "../transport/connections.js";
import { shared } from "../transport/copies.js";
import {
  FencedError,
  HeldError,
  InvalidError,
  log,
  mustResend,
  NotFoundError,
  RefusedError,
  warn,
} from "../transport/errors.js";
import { alive, idle, link, onAbort } from "../transport/signals.js";
import { describeError } from "../transport/thrown.js";

/** Callers get instances that are `passing` or `warning`, but not `critical` ones. */
export type Health = "passing" | "warning" | "critical";

/** The body of `services:register`. */
type RegisterBody = Body & { service: string; instance: string; check: { ttl_ms: number } };

interface RegisterResponse {
  header: { revision: string };
  token: string;
  health: string;
}

const REGISTER = "/v1/services:register";
const HEALTHS: readonly Health[] = ["passing", "warning", "critical"];
/** Servers refuse a heartbeat with a longer reason. */
const REASON_BYTES_MAX = 512;
const [TRY_MIN_MS, TRY_MAX_MS] = [500, 2000];
/** The longest pause while the instance may be without a live registration. */
const RETRY_PAUSE_MAX_MS = 1000;

/** The newest registration of each instance that this process keeps registered. */
const ownInstances = shared("ownInstances", new Map<string, { revision: bigint; supersede(): void }>());

/** An instance that this process keeps registered. It does not keep the process alive. */
export class Registration implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #body: RegisterBody;
  readonly #stop = new AbortController();
  #token: string;
  #isMissing = false;
  /** Whether a register call may have been applied, although it has failed. */
  #mayHaveRegistered = false;
  #isStandingBy = false;
  #isDrained = false;
  /** Whether this process has registered the instance again. */
  #isSuperseded = false;
  #failures = 0;
  /** The health that heartbeats report, once the program has set one. */
  #report: { health: string; reason: string } | undefined;
  /** The calls of `setHealth` that wait for the next heartbeat. Each gets its error, if any. */
  readonly #waiters: ((error?: unknown) => void)[] = [];
  /** Ends the pause before the next heartbeat. */
  #wake = new AbortController();

  private constructor(calls: Calls, body: RegisterBody, { header, token, health }: RegisterResponse) {
    this.#calls = calls;
    this.#body = body;
    this.#token = token;
    this.#noteHealth(health);
    this.#supersedeEarlier(BigInt(header.revision));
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
   * of the service, so leave out figures that change all the time. While another process has
   * taken over the instance, reports have no effect. Throws an `InvalidError` if this process has
   * registered the instance again.
   */
  async setHealth(health: Health, reason = ""): Promise<void> {
    if (!HEALTHS.includes(health)) throw new InvalidError('health: use "passing", "warning" or "critical"');
    if (this.#isSuperseded) {
      throw new InvalidError(`this process has registered ${this.#label} again: use the newer registration`);
    }
    this.#report = { health: health.toUpperCase(), reason: truncate(reason, REASON_BYTES_MAX) };
    if (this.#stop.signal.aborted) return;

    const sent = new Promise<unknown>((resolve) => this.#waiters.push(resolve));
    this.#wake.abort();

    const error = await alive(() => sent);
    if (error instanceof RefusedError && !mustResend(error) && !this.#isMissing && !isGone(error)) throw error;
  }

  /**
   * Removes the instance. After an error, callers stop getting it when its TTL ends. This does
   * nothing if this process has registered the instance again.
   *
   * To shut down cleanly, deregister, wait a few seconds until all callers have noticed, and then
   * finish the open requests.
   */
  async deregister(...rest: []): Promise<void> {
    refuseOptions("deregister", rest);
    if (this.#isSuperseded) return;

    this.#stop.abort();
    try {
      await this.#calls.release("/v1/services:deregister", this.#name);
    } catch (error) {
      if (!isGone(error)) throw error;
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.deregister();
  }

  get #name(): Body {
    const { service, instance, owner_id } = this.#body;
    return { service, instance, owner_id, token: this.#token };
  }

  get #label(): string {
    return `instance \`${this.#body.instance}\` of service \`${this.#body.service}\``;
  }

  /** Two responses may arrive in any order, so the revisions decide which one is earlier. */
  #supersedeEarlier(revision: bigint): void {
    const { service, instance } = this.#body;
    const key = JSON.stringify([this.#calls.cluster, this.#calls.namespaceName, service, instance]);
    const supersede = () => {
      this.#isSuperseded = true;
      this.#stop.abort();
    };

    const other = ownInstances.get(key);
    if (other && other.revision > revision) {
      supersede();
      return;
    }

    other?.supersede();
    ownInstances.set(key, { revision, supersede });
    onAbort(this.#stop.signal, () => ownInstances.delete(key));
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
    let pauseMs = this.#failures > 0 ? ttlMs / 30 : ttlMs / 3;
    if (this.#failures > 0 || this.#isStandingBy) pauseMs = Math.min(pauseMs, RETRY_PAUSE_MAX_MS);

    this.#wake = new AbortController();
    await idle(pauseMs, this.#wake.signal).catch(() => {});
  }

  async #renew(): Promise<void> {
    // After a lost response, only a repeat of the registration returns its token.
    if (this.#mayHaveRegistered) return this.#registerAgain();

    try {
      await this.#sendHeartbeat();
    } catch (error) {
      if (!isGone(error)) throw error;

      // A restore can bring back an older registration, which does not count.
      const isReplaced = error instanceof FencedError && Number(error.facts.token) > Number(this.#token);
      if (isReplaced) this.#standBy();
      else await this.#registerAgain();
    }
  }

  async #registerAgain(): Promise<void> {
    this.#isMissing = true;
    try {
      const { token, health } = await this.#send<RegisterResponse>(REGISTER, this.#body);
      [this.#token, this.#mayHaveRegistered] = [token, false];
      this.#noteRegistered(health);
    } catch (error) {
      // If it has had no effect, a heartbeat comes first: a repeat could displace a live process.
      if (error instanceof NoResponseError) this.#mayHaveRegistered ||= error.sent;
      else this.#mayHaveRegistered = needsFailover(error);

      if (error instanceof HeldError) return this.#standBy();
      throw error;
    }

    // A new registration is passing, whatever the program has reported.
    if (this.#report) await this.#sendHeartbeat();
  }

  async #sendHeartbeat(): Promise<void> {
    const body = { ...this.#name, ...this.#report };
    const { health } = await this.#send<{ health: string }>("/v1/services:heartbeat", body);
    this.#noteRegistered(health);
  }

  /** Makes one try, which is short enough to leave time for other members within the TTL. */
  #send<T>(path: string, body: Body): Promise<T> {
    const tryMs = Math.min(Math.max(this.#body.check.ttl_ms / 6, TRY_MIN_MS), TRY_MAX_MS);
    return this.#calls.once<T>("renewals", path, body, tryMs, this.#stop.signal);
  }

  #standBy(): void {
    const message = `another process has replaced ${this.#label}. This one registers again if that process ends`;
    if (!this.#isStandingBy) warn(message);
    [this.#isStandingBy, this.#failures] = [true, 0];
  }

  #noteRegistered(health: string): void {
    if (this.#isStandingBy) log(`${this.#label} is registered again`);
    [this.#isStandingBy, this.#isMissing] = [false, false];
    this.#noteHealth(health);
  }

  /** Warns once every member has failed, and one of them twice. */
  #noteOutcome(error: unknown): void {
    if (this.#isStandingBy) return;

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

    const command = tenureCommand(this.#calls, "service drain", [this.#body.service, this.#body.instance], {
      undo: true,
    });
    if (isDrained) warn(`${this.#label} is drained, so it gets no callers. Undo that with \`${command}\``);
    else log(`${this.#label} gets callers again`);
  }
}

function isGone(error: unknown): error is FencedError | NotFoundError {
  return error instanceof FencedError || error instanceof NotFoundError;
}
