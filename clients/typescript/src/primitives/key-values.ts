// Keys and values, and what a change may require.

import { sendFenced, withLocks, WRITE_OPTIONS, type WriteOptions } from "../leases/fence.js";
import type { LockGuard } from "../leases/lock.js";
import type { Session } from "../leases/session.js";
import type { KnownOptions } from "../transport/arguments.js";
import type { Body, CallOptions, Calls } from "../transport/calls.js";
import { CompactedError } from "../transport/errors.js";
import { missingCondition } from "./conditions.js";

const LIST_TRIES = 5;

/** A key with its value. */
export interface Entry {
  /** The whole key, including any prefix. */
  key: string;
  /** The value, decoded as UTF-8. */
  value: string;
  /** The value as bytes, for values that are not text. */
  bytes: Uint8Array;
  /** The revision of its last change. */
  revision: number;
  /** The number of changes. It restarts at 1 after a deletion, so compare `revision` instead. */
  version: number;
}

/**
 * What must be true for a change to happen. The server checks it in the same step. A requirement
 * that is given as `undefined` is refused, so that a missing value cannot drop it.
 */
export interface Requirements {
  /**
   * Applies the change only if the server confirms that these locks are still held. A lock whose
   * work makes the call counts without this option.
   */
  requireLock?: LockGuard | readonly LockGuard[];
  /** Applies the change only if the key is at this revision or, with `null`, does not exist. */
  ifRevision?: number | null;
}

/** The options of `put`. */
export interface PutOptions extends Requirements {
  /** The key is deleted when this session ends. `undefined` is refused. */
  session?: Session;
}

/** @internal */
export const DELETE_OPTIONS: KnownOptions<Requirements & WriteOptions> = {
  ...WRITE_OPTIONS,
  requireLock: "other",
  ifRevision: "other",
};
/** @internal */
export const PUT_OPTIONS: KnownOptions<PutOptions & WriteOptions> = { ...DELETE_OPTIONS, session: "object" };

/** A key in the JSON of the API. */
export interface WireRecord {
  key?: string;
  key_bytes?: string;
  value?: string;
  value_bytes?: string;
  mod_revision: string;
  version: string;
}

export function entry(wire: WireRecord): Entry {
  const bytes = (text: string | undefined, base64: string | undefined) =>
    base64 === undefined ? Buffer.from(text ?? "") : Buffer.from(base64, "base64");
  const value = bytes(wire.value, wire.value_bytes);
  return {
    key: wire.key ?? bytes(undefined, wire.key_bytes).toString(),
    value: wire.value ?? value.toString(),
    bytes: value,
    revision: Number(wire.mod_revision),
    version: Number(wire.version),
  };
}

/** Reads all keys with a prefix at one revision. Starts again if that revision is compacted. */
export async function list(
  calls: Calls,
  prefix: string,
  options?: CallOptions,
): Promise<{ entries: Entry[]; revision: number }> {
  type Page = { header: { revision: string }; records: WireRecord[]; next: string };
  const read = (at?: Body) => calls.read<Page>("/v1/kv:range", { key: prefix, prefix: true, ...at }, options);
  for (let tries = 1; ; tries++) {
    try {
      let page = await read();
      // Later headers have the current revision, not that of their records.
      const revision = Number(page.header.revision);
      const entries = page.records.map(entry);
      while (page.next) {
        page = await read({ resume: page.next, revision });
        entries.push(...page.records.map(entry));
      }
      return { entries, revision };
    } catch (error) {
      if (!(error instanceof CompactedError) || tries === LIST_TRIES) throw error;
    }
  }
}

/** Converts requirements to request fields. Throws a `LostError` if a lock is known to be lost. */
function requirements(options: Requirements): { require_locks: Body[]; expect?: Body } {
  const { requireLock, ifRevision } = options;
  if ("ifRevision" in options && (ifRevision === undefined || Number.isNaN(ifRevision))) {
    throw missingCondition("ifRevision", ifRevision, "write `ifRevision: null`, as in `entry?.revision ?? null`");
  }

  const locks = "requireLock" in options ? [requireLock].flat() : [];
  const lockOrThrow = (held: LockGuard | undefined) => {
    if (!held) throw missingCondition("requireLock", held);
    return lockHeld(held);
  };

  const expect = ifRevision === null ? { absent: true } : { mod_revision: ifRevision };
  return {
    require_locks: locks.map(lockOrThrow),
    ...(ifRevision === undefined ? {} : { expect }),
  };
}

export function lockHeld(held: LockGuard): Body {
  held.check();
  return { name: held.name, token: held.token, session: held.session.id };
}

/** Sends a put or a delete, which also requires the locks of the enclosing blocks. */
export function writeKey<T>(
  calls: Calls,
  path: string,
  fields: Body,
  options: Requirements & WriteOptions,
): Promise<T> {
  const body = Object.assign(fields, requirements(options));
  return sendFenced(calls, [options.requireLock].flat(), options, (locks) =>
    calls.change<T>(path, withLocks(body, locks), options),
  );
}
