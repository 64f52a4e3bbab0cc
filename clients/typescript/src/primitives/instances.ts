// The instances of a service, as callers see them. A follower's sync reads the whole list, and its
// wait gets only the changes, so the cost does not depend on the size of the list.
//
// After an outage, the server may lack instances that have missed their heartbeats, and are about
// to return. So the follower keeps the instances from before the outage for a few seconds.

import type { Body } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { idle } from "../transport/signals.js";
import { type Read, type Source, WAIT_MS } from "./follower.js";
import type { Health } from "./registration.js";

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
export interface Filter {
  tags?: readonly string[] | undefined;
}

/** An instance in the JSON of the API. */
type WireInstance = Omit<ServiceInstance, "authority" | "health"> & { health: string };

interface GetResponse {
  header: { revision: string };
  instances: WireInstance[];
  /** Whether `instances` has only the new and the changed ones. */
  partial?: boolean;
  removed?: string[];
}

/** An entry is only replaced if its instance has changed. */
interface Entry {
  id: string;
  instance: ServiceInstance;
  /** The instance as it was read. The program may have modified the object. */
  json: string;
}

const GET = "/v1/services:get";
/** The least time from a call that has brought changes to the next call. */
const BURST_MS = 250;
/** After this time without a response, instances may have expired. */
const LONG_OUTAGE_MS = 4000;
/** How long a missing instance is kept after an outage. */
const RETURN_MS = 5000;

/** @internal */
export async function readInstances(read: Read, service: string, { tags }: Filter): Promise<ServiceInstance[]> {
  return (await read<GetResponse>(GET, { service, tags })).instances.map(instanceOf);
}

/** @internal */
export class ServiceSource implements Source<readonly ServiceInstance[]> {
  readonly label: string;
  value: readonly ServiceInstance[] = [];
  readonly #request: Body;
  readonly #now: () => number;
  #revision = "0";
  #lastResponse = 0;
  #nextCall = 0;
  /** The server's list, by id. */
  #listed = new Map<string, Entry>();
  /** The list from before an outage, by id. */
  readonly #kept = new Map<string, { entry: Entry; until: number }>();
  /** The earliest end in `#kept`. */
  #nextExpiry = Infinity;
  /** The entries of `value`. */
  #shown: Entry[] = [];

  constructor(service: string, { tags }: Filter, now = bootTime) {
    this.label = `service \`${service}\``;
    this.#request = { service, tags: tags && [...tags] };
    this.#now = now;
  }

  async sync(read: Read): Promise<boolean> {
    const response = await read<GetResponse>(GET, this.#request);

    // A missing instance gets no more time, or failing waits could keep it for ever.
    const now = this.#now();
    if (now - this.#lastResponse >= LONG_OUTAGE_MS || response.instances.length === 0) {
      for (const [id, entry] of this.#listed) this.#kept.set(id, { entry, until: now + RETURN_MS });
    }
    return this.#apply(response);
  }

  async wait(read: Read, signal: AbortSignal): Promise<boolean> {
    const pauseMs = this.#nextCall - this.#now();
    if (pauseMs > 0) await idle(pauseMs, signal);

    const began = this.#now();
    const wait_ms = Math.min(WAIT_MS, Math.max(Math.ceil(this.#nextExpiry - began), 1));
    const body = { ...this.#request, only_changes: true, after: this.#revision, wait_ms };
    const response = await read<GetResponse>(GET, body);

    if (hasChanges(response)) this.#nextCall = began + BURST_MS;
    return this.#apply(response);
  }

  /** Returns whether the value has changed. */
  #apply(response: GetResponse): boolean {
    const now = this.#now();
    [this.#revision, this.#lastResponse] = [response.header.revision, now];
    if (!hasChanges(response) && now < this.#nextExpiry) return false;

    this.#updateList(response);
    this.#dropExpired(now);

    const entries = [...this.#listed.values()];
    for (const [id, { entry }] of this.#kept) if (!this.#listed.has(id)) entries.push(entry);
    entries.sort((a, b) => (a.id < b.id ? -1 : 1));
    if (entries.length === this.#shown.length && entries.every((entry, at) => entry === this.#shown[at])) return false;

    this.#shown = entries;
    this.value = entries.map(({ instance }) => instance);
    return true;
  }

  #updateList({ instances, partial, removed = [] }: GetResponse): void {
    const before = this.#listed;
    if (!partial) this.#listed = new Map();
    for (const id of removed) this.#listed.delete(id);

    for (const instance of instances.map(instanceOf)) {
      const [id, json] = [instance.instance, JSON.stringify(instance)];
      const kept = this.#kept.get(id);
      const known = before.get(id) ?? kept?.entry;
      const entry = known?.json === json ? known : { id, instance, json };

      this.#listed.set(id, entry);
      if (kept) kept.entry = entry;
    }
  }

  #dropExpired(now: number): void {
    this.#nextExpiry = Infinity;
    for (const [id, { until }] of this.#kept) {
      if (until <= now) this.#kept.delete(id);
      else this.#nextExpiry = Math.min(this.#nextExpiry, until);
    }
  }
}

function hasChanges({ partial, instances, removed = [] }: GetResponse): boolean {
  return !partial || instances.length > 0 || removed.length > 0;
}

function instanceOf({ instance, address, port, tags, meta, weight, health, reason }: WireInstance): ServiceInstance {
  const authority = authorityOf(address, port);
  return { instance, address, port, authority, tags, meta, weight, health: health.toLowerCase() as Health, reason };
}

function authorityOf(address: string, port: number): string {
  if (port === 0) return address;
  const isBareIpv6 = address.includes(":") && !address.startsWith("[");
  return isBareIpv6 ? `[${address}]:${port}` : `${address}:${port}`;
}
