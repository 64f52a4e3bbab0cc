/// <reference lib="esnext.disposable" preserve="true" />
// The registry of services: register an instance of this process, and find the instances of others.
//
// A registration has heartbeats instead of a session, so it recovers by itself after any outage. An
// instance that is found was alive at its last heartbeat. Callers still need timeouts, and another
// instance to try.

import { PROCESS } from "../leases/session.js";
import type { Body, CallOptions, Calls } from "../transport/calls.js";
import { type Duration, millisOr } from "../transport/duration.js";
import { FencedError, NotFoundError, warn } from "../transport/errors.js";
import { idle } from "../transport/signals.js";
import { describeError } from "../transport/thrown.js";

/** What callers learn about an instance, and how soon they notice its death. */
export interface RegisterOptions extends CallOptions {
  /** The instance's id within its service. Default: `address:port`. */
  instance?: string | undefined;
  /** Labels that `find` can filter by: at most 64. */
  tags?: readonly string[] | undefined;
  /** Further details for callers, such as a version: at most 64 entries. */
  meta?: Record<string, string> | undefined;
  /** The instance's share of the traffic, from 0 to 65,535. Default: 1. */
  weight?: number | undefined;
  /** How long `find` still returns it after this process has died: at least 1 s. Default: 15 s. */
  ttl?: Duration | undefined;
}

/** One instance of a service. */
export interface ServiceInstance {
  /** Its id within the service. */
  instance: string;
  /** A host name or an IP address. */
  address: string;
  /** 0 if the address needs none. */
  port: number;
  /** Labels that `find` can filter by. */
  tags: string[];
  /** Further details, such as a version. */
  meta: Record<string, string>;
  /** Its share of the traffic, relative to the other instances. */
  weight: number;
  /** `passing` or `warning`; `critical` only if a guard keeps it. */
  health: string;
}

const REGISTER = "/v1/services:register";

/** Knows the instances of services. */
export class Registry {
  readonly #calls: Calls;

  /** @internal */
  constructor(calls: Calls) {
    this.#calls = calls;
  }

  /**
   * Adds an instance to a service, and sends heartbeats until `deregister`. Throws a `HeldError` if
   * a live instance on another machine has the same id.
   *
   * If a long outage, a restore or an operator removes the instance, it is registered again. If
   * another process replaces it, a process warning says so, and the heartbeats end.
   */
  async register(service: string, address: string, port: number, options: RegisterOptions = {}): Promise<Registration> {
    const { instance = `${address}:${port}`, tags, meta, weight } = options;
    const ttl_ms = millisOr(options.ttl, "ttl", 15_000);
    const body = { service, instance, address, port, tags, meta, weight, host: PROCESS.host, check: { ttl_ms } };
    const calls = this.#calls.active;
    const { token } = await calls.change<{ token: string }>(REGISTER, body, options);
    return new Registration(calls, body, token, ttl_ms);
  }

  /**
   * Returns the instances of a service that accept callers and have all of `tags`, sorted by id. An
   * unknown service has none.
   */
  async find(service: string, options: { tags?: readonly string[] } & CallOptions = {}): Promise<ServiceInstance[]> {
    type Got = { instances: ServiceInstance[] };
    const got = await this.#calls.active.read<Got>("/v1/services:get", { service, tags: options.tags }, options);
    return got.instances.map(({ instance, address, port, tags, meta, weight, health }) => {
      return { instance, address, port, tags, meta, weight, health: health.toLowerCase() };
    });
  }
}

/** An instance that this process keeps registered. It does not keep the process alive. */
export class Registration implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #body: Body;
  readonly #stop = new AbortController();
  #token: string;
  #isMissing = false;
  #isDraining = false;

  /** @internal */
  constructor(calls: Calls, body: Body, token: string, ttlMs: number) {
    this.#calls = calls;
    this.#body = body;
    this.#token = token;
    void this.#keepAlive(ttlMs);
  }

  /** Hides the instance from `find`, so that it can finish its requests before `deregister`. */
  drain(): Promise<void> {
    this.#isDraining = true;
    return this.#withdraw("/v1/services:drain");
  }

  /** Removes the instance. After an error, `find` stops returning it when its TTL ends. */
  deregister(): Promise<void> {
    this.#stop.abort();
    return this.#withdraw("/v1/services:deregister");
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.deregister();
  }

  get #name(): Body {
    return { service: this.#body.service, instance: this.#body.instance, token: this.#token };
  }

  get #label(): string {
    return `instance \`${this.#body.instance}\` of \`${this.#body.service}\``;
  }

  async #withdraw(path: string): Promise<void> {
    try {
      await this.#calls.release(path, this.#name);
    } catch (error) {
      if (!isGone(error)) throw error;
    }
  }

  async #keepAlive(ttlMs: number): Promise<void> {
    const { signal } = this.#stop;
    for (let failures = 0; !signal.aborted && !this.#calls.closed.aborted; ) {
      try {
        await idle(ttlMs / (failures > 0 ? 30 : 3), signal);
        await this.#renew(ttlMs / 6);
        failures = 0;
      } catch (error) {
        if (++failures !== this.#calls.addresses.length + 1) continue;
        warn(`${this.#label} cannot be renewed, and the client keeps trying: ${describeError(error)}`);
      }
    }
  }

  async #renew(tryMs: number): Promise<void> {
    const send = <T>(path: string, body: Body) => this.#calls.once<T>("renewals", path, body, tryMs, this.#stop.signal);
    try {
      // After a lost response, only a repeat of the registration returns its token.
      if (!this.#isMissing) return await send("/v1/services:heartbeat", this.#name);
    } catch (error) {
      if (!isGone(error)) throw error;
      // A restore can bring back an older registration, which does not count.
      if (Number(error.facts.token) > Number(this.#token)) {
        warn(`another process has replaced ${this.#label}`);
        return this.#stop.abort();
      }
    }
    if (this.#isDraining) return this.#stop.abort();
    this.#isMissing = true;
    this.#token = (await send<{ token: string }>(REGISTER, this.#body)).token;
    this.#isMissing = false;
  }
}

function isGone(error: unknown): error is FencedError | NotFoundError {
  return error instanceof FencedError || error instanceof NotFoundError;
}
