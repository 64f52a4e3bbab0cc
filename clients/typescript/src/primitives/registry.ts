// The registry of services: register an instance of this process, and find the instances of others.
//
// An instance that is found was alive at its last heartbeat. Callers still need timeouts, and
// another instance to try.

import { PROCESS } from "../leases/session.js";
import { type KnownOptions, optionsOf, refuseSurplus } from "../transport/arguments.js";
import { CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { awakeTime } from "../transport/clock.js";
import { type Duration, millisOr } from "../transport/duration.js";
import { idle } from "../transport/signals.js";
import { FOLLOW_OPTIONS, Follower, type FollowOptions, type Read, type Source } from "./follower.js";
import { type Health, Registration } from "./registration.js";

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

/** One instance of a service. */
export interface ServiceInstance {
  /** Its id within the service. */
  instance: string;
  /** A host name or an IP address. */
  address: string;
  /** 0 if the address needs none. */
  port: number;
  /** `address:port`, with brackets around an IPv6 address. If the port is 0, only the address. */
  authority: string;
  /** Labels that `find` can filter by. */
  tags: string[];
  /** Further details, such as a version. */
  meta: Record<string, string>;
  /** Its share of the traffic, relative to the other instances. */
  weight: number;
  /** `passing` or `warning`; `critical` only if a guard keeps it. */
  health: Health;
  /** Why it has this health, or empty. */
  reason: string;
}

/** Selects the instances that have all of these tags. */
interface Filter {
  tags?: readonly string[] | undefined;
}

const FILTER: KnownOptions<Filter> = { tags: "array" };

/** How long after an outage a follower distrusts an empty list, and how often it reads it again. */
const [RETURN_MS, RETURN_CHECK_MS] = [5000, 250];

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
   * Follows what `find` returns, and keeps the last list during an outage. Throws if the first read
   * fails.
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

/**
 * If an outage was in the network, all instances have missed their heartbeats, and are about to
 * return. So for a few seconds after an outage, an empty list does not replace the last one.
 */
class ServiceSource implements Source<readonly ServiceInstance[]> {
  readonly kind = "service-index";
  readonly label: string;
  value: readonly ServiceInstance[] = [];
  readonly #filter: Filter;
  /** The list as it was read. The program may have modified `value`. */
  #json = "[]";
  #hadOutage = false;
  #distrustUntil = 0;

  constructor(
    readonly name: string,
    { tags }: Filter,
  ) {
    this.label = `service \`${name}\``;
    this.#filter = { tags };
  }

  noteOutage(): void {
    this.#hadOutage = true;
  }

  async refresh(read: Read, signal: AbortSignal): Promise<boolean> {
    let instances = await readInstances(read, this.name, this.#filter);
    if (this.#hadOutage) this.#distrustUntil = awakeTime() + RETURN_MS;
    this.#hadOutage = false;

    while (instances.length === 0 && this.value.length > 0 && awakeTime() < this.#distrustUntil) {
      await idle(RETURN_CHECK_MS, signal);
      instances = await readInstances(read, this.name, this.#filter);
    }

    const json = JSON.stringify(instances);
    if (json === this.#json) return false;
    [this.value, this.#json] = [instances, json];
    return true;
  }
}

async function readInstances(read: Read, service: string, { tags }: Filter): Promise<ServiceInstance[]> {
  type Got = { instances: (Omit<ServiceInstance, "authority" | "health"> & { health: string })[] };
  const { instances } = await read<Got>("/v1/services:get", { service, tags });

  return instances.map(({ instance, address, port, tags, meta, weight, health, reason }) => {
    const authority = authorityOf(address, port);
    return { instance, address, port, authority, tags, meta, weight, health: health.toLowerCase() as Health, reason };
  });
}

function authorityOf(address: string, port: number): string {
  if (port === 0) return address;
  const isBareIpv6 = address.includes(":") && !address.startsWith("[");
  return isBareIpv6 ? `[${address}]:${port}` : `${address}:${port}`;
}
