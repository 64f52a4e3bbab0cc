// The addresses of host names, remembered for the whole process.
//
// A lookup can take longer than a lease has left, for example while one of two name servers is
// down. So connections wait only until the first lookup has succeeded. Later lookups run in the
// background, one at a time for each name, and a failed one changes nothing.
//
// Node.js cannot cancel a lookup, so one that is under way delays the exit of the process.

import dns from "node:dns";
import net from "node:net";

import { notAfterNow } from "./clock.js";

/** A new connection refreshes addresses that are older than this. */
const REFRESH_AFTER_MS = 5000;
/** The same as in `net.connect`. */
const HINTS = process.platform === "win32" ? 0 : dns.ADDRCONFIG;

/** As in `node:dns`, whose types a user of this package may not have. */
interface LookupAddress {
  address: string;
  family: number;
}

const hosts = new Map<string, Host>();

export class Host {
  /** In the order in which to try them. */
  #addresses: LookupAddress[] = [];
  #lookup: Promise<void> | undefined;
  #failure: string | undefined;
  #firstLookupEnd: number | undefined;
  #lastLookupEnd = -Infinity;

  private constructor(readonly name: string) {}

  /** Returns `undefined` for an IP address, which needs no lookup. */
  static named(name: string): Host | undefined {
    if (net.isIP(name)) return undefined;

    if (!hosts.has(name)) hosts.set(name, new Host(name));
    return hosts.get(name);
  }

  get isResolved(): boolean {
    return this.#addresses.length > 0;
  }

  /** Why the addresses are missing or may be outdated. */
  get problem(): string | undefined {
    if (this.#failure) return `the DNS lookup of ${this.name} has failed (${this.#failure})`;
    return this.isResolved ? undefined : `the DNS lookup of ${this.name} is still pending`;
  }

  /** How much of the time since `start` has gone into the first lookup. */
  firstLookupMsSince(start: number): number {
    const end = this.#firstLookupEnd ?? notAfterNow();
    return Math.max(end - start, 0);
  }

  /** The addresses for a new connection. Empty if no lookup has succeeded. */
  async addresses(): Promise<LookupAddress[]> {
    if (!this.isResolved) await this.refresh();
    else if (notAfterNow() - this.#lastLookupEnd > REFRESH_AFTER_MS) void this.refresh();

    return [...this.#addresses];
  }

  /** The address that a new connection tries first, if one is known. */
  get preferredAddress(): string | undefined {
    return this.#addresses[0]?.address;
  }

  has(address: string | undefined): boolean {
    return this.#addresses.some((entry) => entry.address === address);
  }

  tryFirst(address: string | undefined): void {
    this.#addresses.sort((a, b) => Number(b.address === address) - Number(a.address === address));
  }

  tryLast(address: string | undefined): void {
    this.#addresses.sort((a, b) => Number(a.address === address) - Number(b.address === address));
  }

  /** Starts a lookup, unless one is under way. Never rejects. */
  refresh(): Promise<void> {
    this.#lookup ??= this.#lookUp();
    return this.#lookup;
  }

  async #lookUp(): Promise<void> {
    try {
      const found = await lookUp(this.name);
      const preferred = this.preferredAddress;
      this.#addresses = found;
      this.tryFirst(preferred);
      this.#failure = undefined;
    } catch (error) {
      const { code, message } = error as NodeJS.ErrnoException;
      this.#failure = code ?? message;
    }

    this.#lookup = undefined;
    this.#lastLookupEnd = notAfterNow();
    this.#firstLookupEnd ??= this.#lastLookupEnd;
  }
}

/** Programs that install their own resolver replace `dns.lookup`, but not its promise version. */
function lookUp(name: string): Promise<LookupAddress[]> {
  return new Promise((resolve, reject) => {
    dns.lookup(name, { all: true, hints: HINTS }, (error, found) => (error ? reject(error) : resolve(found)));
  });
}
