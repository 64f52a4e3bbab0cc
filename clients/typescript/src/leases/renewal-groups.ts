// Renews many sessions with one request. Each lock has its own session, so a client may have
// thousands.
//
// When a session is due, it takes along all that have the same TTL and are nearly due. The sessions
// of this group are then due at about the same time again. With equal TTLs, no session has to
// accept a shorter timeout than its own.
//
// Only the request is shared. Each lease keeps its own loop and deadline, and gets its own result.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Calls } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { SessionExpiredError } from "../transport/errors.js";
import { onAbort } from "../transport/signals.js";
import { nextTick } from "../transport/timers.js";
import type { Lease } from "./lease.js";

export const RENEW = "/v1/sessions:renew";
/** The server's limit for the sessions of one request. */
const RENEWALS_MAX = 1000;

/** The server's result for one session. */
export interface Renewal {
  ttl_ms: string;
  error?: { code: string };
  should_yield: string[];
}

export type Renewed = { renewals: Renewal[] };

/** A session, as its renewals see it. */
export interface Renewable {
  reference: { id: string; token: string };
  lease: Lease;
  /** Called after the lease was extended. `tryMs` is the time for a further call. */
  onRenewal(renewal: Renewal, tryMs: number): void;
}

/** A session that waits for the response to its group. */
interface Member {
  session: Renewable;
  /** Applies the session's result, and returns whether it is renewed. */
  apply(renewal: Renewal | undefined, error: unknown, sent: number): boolean;
  resolve(isRenewed: boolean): void;
}

export class RenewalGroups {
  static readonly #ofClients = new WeakMap<Calls, RenewalGroups>();
  readonly #calls: Calls;
  readonly #leases = new Set<Lease>();
  /** The groups that are sent in the next tick, by their TTL. */
  readonly #gathering = new Map<number, Member[]>();

  private constructor(calls: Calls) {
    this.#calls = calls;
  }

  static of(calls: Calls): RenewalGroups {
    return RenewalGroups.#ofClients.getOrInsertComputed(calls, () => new RenewalGroups(calls));
  }

  /** Renews a session until its lease ends. */
  async keep(session: Renewable): Promise<void> {
    const { lease } = session;
    this.#leases.add(lease);
    try {
      await lease.keep((tryMs) => this.#join(session, tryMs));
    } finally {
      this.#leases.delete(lease);
    }
  }

  /** Adds a session to the next request, and returns whether that has renewed it in time. */
  #join(session: Renewable, tryMs: number): Promise<boolean> {
    // A loss runs the user's listeners, which must not get the context of another session's holder.
    const apply = AsyncLocalStorage.bind<Member["apply"]>((...result) => applyResult(session, tryMs, ...result));

    const { ttlMs } = session.lease;
    const group = this.#gathering.getOrInsertComputed(ttlMs, () => this.#gather(ttlMs, tryMs));
    return new Promise((resolve) => group.push({ session, apply, resolve }));
  }

  /** Begins a group. The leases that it wakes join in microtasks, and so before the next tick. */
  #gather(ttlMs: number, tryMs: number): Member[] {
    const now = bootTime();
    for (const lease of this.#leases) {
      if (lease.ttlMs === ttlMs) lease.renewIfNearlyDue(now);
    }

    const group: Member[] = [];
    nextTick(() => {
      this.#gathering.delete(ttlMs);
      while (group.length > 0) void this.#send(group.splice(0, RENEWALS_MAX), tryMs);
    });
    return group;
  }

  async #send(members: Member[], tryMs: number): Promise<void> {
    // The try frees its connection once no session needs it.
    const unneeded = new AbortController();
    let open = members.length;
    const noteEnd = () => {
      if (--open === 0) unneeded.abort();
    };
    const listeners = members.map(({ session }) => onAbort(session.lease.signal, noteEnd));

    let results: boolean[] = [];
    const body = { sessions: members.map(({ session }) => session.reference) };
    await this.#calls.renew<Renewed>(RENEW, body, tryMs, unneeded.signal, (response, error, sent) => {
      for (const forget of listeners) forget();
      results = members.map(({ apply }, at) => apply(response?.renewals[at], error, sent));
      return results.includes(true);
    });

    members.forEach(({ resolve }, at) => resolve(results[at] ?? false));
  }
}

function applyResult(
  session: Renewable,
  tryMs: number,
  renewal: Renewal | undefined,
  error: unknown,
  sent: number,
): boolean {
  // The whole call is refused only if all of its sessions have ended.
  const hasEnded = error instanceof SessionExpiredError || renewal?.error?.code === "SESSION_EXPIRED";
  if (hasEnded) session.lease.end("the server says that it has ended");
  if (renewal === undefined || renewal.error) return false;

  session.lease.renewed(Number(renewal.ttl_ms), sent);
  session.onRenewal(renewal, tryMs);
  return true;
}
