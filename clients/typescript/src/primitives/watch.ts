// Watches: each change of the keys with a prefix, in order, without gaps or repeats.
//
// A watch is a series of long polls. Each one continues at the position that the previous one has
// returned, at any server. It polls only while its reader waits, so a slow reader uses no memory,
// but can fall behind the history that servers keep.

import type { KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { outsideWork } from "../transport/context.js";
import { InvalidError, mustResend, warn } from "../transport/errors.js";
import { link, sleep } from "../transport/signals.js";
import { describeError } from "../transport/thrown.js";
import { type Entry, entry, list, type WireRecord } from "./key-values.js";

/** Where a watch begins, and what ends it. By default, it begins with the next change. */
export interface WatchOptions {
  /** Begins with a `put` for each key that exists, in the order of the keys. Default: false. */
  existing?: boolean | undefined;
  /**
   * Begins with the changes of this revision, or throws a `CompactedError` if they are no longer
   * stored. It cannot be combined with `existing`.
   */
  fromRevision?: number | undefined;
  /** Closes the watch when it is aborted. */
  signal?: AbortSignal | undefined;
}

/** @internal */
export const WATCH_OPTIONS: KnownOptions<WatchOptions> = {
  existing: "boolean",
  fromRevision: "other",
  signal: "object",
};

/** One change of one key. After a deletion, the value is empty. */
export interface WatchEvent extends Entry {
  /** Whether the key was written or deleted. */
  type: "put" | "delete";
}

/**
 * The events of a watch. It waits through outages. It throws a `CompactedError` if changes were
 * lost, because the history was compacted or the cluster was restored. Then discard what you know
 * about the keys, and watch again with `existing`.
 */
export interface Watch extends AsyncIterableIterator<WatchEvent> {
  /** Ends the loop that reads the watch, without an error. So does closing the client. */
  close(): void;
}

interface Poll {
  events: { type: string; record: WireRecord }[];
  resume: string;
}

const POLL_WAIT_MS = 5000;
const PAUSE_MS = 500;

export async function watch(calls: Calls, prefix: string, options: WatchOptions): Promise<Watch> {
  const { existing, fromRevision } = options;
  if (existing && fromRevision !== undefined)
    throw new InvalidError("fromRevision: it cannot be combined with existing");
  const poll = (at: Body, signal?: AbortSignal) =>
    calls.read<Poll>("/v1/watch:poll", { key: prefix, prefix: true, ...at }, { signal });
  const listed = existing ? await list(calls, prefix, options) : undefined;
  const first = await poll({ revision: listed ? listed.revision + 1 : fromRevision, wait_ms: 0 }, options.signal);
  const closed = new AbortController();
  const { signal } = closed;

  async function pollUntilResponse(resume: string): Promise<Poll> {
    for (let tries = 1; ; tries++) {
      try {
        return await outsideWork(() => poll({ resume, wait_ms: POLL_WAIT_MS }, signal));
      } catch (error) {
        if (signal.aborted || !mustResend(error)) throw error;
        if (tries === 1) warn(`the watch of \`${prefix}\` is interrupted, and keeps trying: ${describeError(error)}`);
      }
      await sleep(PAUSE_MS, signal);
    }
  }

  async function* follow(events: WatchEvent[], resume: string): AsyncGenerator<WatchEvent> {
    const unlink = link(closed, options.signal, calls.closed);
    try {
      while (!signal.aborted) {
        for (const event of events) if (!signal.aborted) yield event;
        const next = await pollUntilResponse(resume);
        [events, resume] = [eventsOf(next), next.resume];
      }
    } catch (error) {
      if (!signal.aborted) throw error;
    } finally {
      unlink();
    }
  }

  const puts = (listed?.entries ?? []).map((entry): WatchEvent => ({ type: "put", ...entry }));
  return Object.assign(follow(puts.concat(eventsOf(first)), first.resume), { close: () => closed.abort() });
}

function eventsOf({ events }: Poll): WatchEvent[] {
  const changes = events.filter(({ type }) => type === "PUT" || type === "DELETE");
  return changes.map(({ type, record }) => ({ type: type === "PUT" ? "put" : "delete", ...entry(record) }));
}
