// The registry of services: register an instance of this process, and find the instances of others.
//
// An instance that is found was alive at its last heartbeat. Callers still need timeouts, and
// another instance to try.

import { PROCESS } from "../leases/session.js";
import { type KnownOptions, optionsOf, refuseSurplus } from "../transport/arguments.js";
import { CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { type Duration, millisOr } from "../transport/duration.js";
import { FOLLOW_OPTIONS, Follower, type FollowOptions } from "./follower.js";
import { type Filter, readInstances, type ServiceInstance, ServiceSource } from "./instances.js";
import { Registration } from "./registration.js";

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

const REGISTER_OPTIONS: KnownOptions<RegisterOptions> = {
  ...CALL_OPTIONS,
  instance: "other",
  tags: "array",
  meta: "object",
  weight: "other",
  ttl: "other",
};

const FILTER: KnownOptions<Filter> = { tags: "array" };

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
   * another process replaces it, a process warning says so, and it returns when that process ends.
   *
   * Registering an instance again ends this process's earlier registration of it, even one of
   * another client.
   */
  async register(
    service: string,
    address: string,
    port: number,
    ...rest: [options?: RegisterOptions]
  ): Promise<Registration> {
    const options = optionsOf("register", rest, REGISTER_OPTIONS);
    const { instance = `${address}:${port}`, tags, meta, weight } = options;
    const ttl_ms = millisOr(options.ttl, "ttl", 15_000);
    const body = { service, instance, address, port, tags, meta, weight, host: PROCESS.host, check: { ttl_ms } };
    return Registration.create(this.#calls.active, body, options);
  }

  /**
   * Returns the instances of a service that accept callers and have all of `tags`, sorted by id. An
   * unknown service has none. This fails in an outage, so a long-running caller should `follow`.
   */
  async find(service: string, ...rest: [options?: Filter & CallOptions]): Promise<ServiceInstance[]> {
    const options = optionsOf("find", rest, { ...FILTER, ...CALL_OPTIONS });
    return readInstances((path, body) => this.#calls.active.read(path, body, options), service, options);
  }

  /**
   * Follows what `find` returns, and keeps the last list during an outage. For 5 s after a longer
   * one, instances that are missing stay in the list too. Throws if the first read fails.
   */
  async follow(
    service: string,
    ...rest: [options?: Filter & FollowOptions<readonly ServiceInstance[]>]
  ): Promise<Follower<readonly ServiceInstance[]>> {
    const options = optionsOf("follow", rest, { ...FILTER, ...FOLLOW_OPTIONS });
    return new Follower(this.#calls.active, new ServiceSource(service, options), options).start();
  }
}

/** Picks a random instance by weight. Returns `undefined` if none has a weight above 0. */
export function pickInstance(instances: readonly ServiceInstance[], ...surplus: []): ServiceInstance | undefined {
  refuseSurplus("pickInstance", surplus, "give `tags` to `find` or `follow`");
  const total = instances.reduce((sum, { weight }) => sum + weight, 0);

  let rest = Math.floor(Math.random() * total);
  for (const instance of instances) {
    if (rest < instance.weight) return instance;
    rest -= instance.weight;
  }
  return undefined;
}
