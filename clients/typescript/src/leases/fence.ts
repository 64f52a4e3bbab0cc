// The fence by default: a write requires the lock of each block that encloses it.
//
// A write is a change of keys or counters, or an enqueue or a reservation without a key. The lock's
// next holder could make the same change, and nothing else would notice the repeat.
//
// A lock that was released in time is no longer required, so a task may outlive its block. A lock
// that was lost refuses writes for ever, because the next holder may have written since. So does
// the lock of a block that has failed: the other branches of its `Promise.all` are still its work.
//
// Only the response to a release shows which of the two has happened. Until it arrives, writes
// still require the lock. If the release overtakes a write, the write is sent again without it.

import type { KnownOptions } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { currentFences, type Fence, withContext } from "../transport/context.js";
import { FencedError, LostError, type RefusedError, SessionExpiredError } from "../transport/errors.js";
import { onAbort } from "../transport/signals.js";

/** The options of every call that a lock fences. */
export interface WriteOptions extends CallOptions {
  /**
   * In the work of `lock`, `leader` or `runAsLeader`, a write requires that lock, if it has the
   * same cluster and namespace. `false` turns that off. Locks that the call names still count.
   *
   * An enqueue or a reservation with a `key` is never fenced, because it cannot repeat.
   */
  fence?: boolean | undefined;
}

/** @internal */
export const WRITE_OPTIONS: KnownOptions<WriteOptions> = { ...CALL_OPTIONS, fence: "boolean" };

const OPT_OUT = "The write is in the block of that lock. To write without it, pass `fence: false`";

/** @internal Runs the block of a lock. */
export function runFenced<T>(fence: Fence, block: () => T): T {
  return withContext({ fences: [...currentFences(), fence] }, block);
}

/** @internal Makes a change that requires the enclosing locks. */
export function changeFenced<T>(calls: Calls, path: string, body: Body, options: WriteOptions): Promise<T> {
  const { signal } = options;
  return sendFenced(calls, [], options, (locks) => calls.change<T>(path, withLocks(body, locks), { signal }));
}

/** @internal Adds conditions to those that a request has in `require_locks`. */
export function withLocks(body: Body, locks: Body[]): Body {
  if (locks.length === 0) return body;
  const named = (body.require_locks ?? []) as Body[];
  return { ...body, require_locks: [...named, ...locks] };
}

/** @internal Calls `send` with a condition for each enclosing lock that is not named. */
export function sendFenced<T>(
  calls: Calls,
  named: readonly unknown[],
  options: WriteOptions,
  send: (conditions: Body[]) => Promise<T>,
): Promise<T> {
  const applies = (fence: Fence) => !named.includes(fence) && fence.calls.namespaceName === calls.namespaceName;
  const fences = options.fence === false ? [] : currentFences().filter(applies);
  return fences.length === 0 ? send([]) : sendWith(calls, fences, options.signal, send);
}

async function sendWith<T>(
  calls: Calls,
  candidates: Fence[],
  signal: AbortSignal | undefined,
  send: (conditions: Body[]) => Promise<T>,
): Promise<T> {
  // Without an `await`, a write that the block does not wait for is sent before the release.
  const cluster = calls.cluster ?? (await calls.learnCluster({ signal }));
  let fences = candidates.filter((fence) => fence.calls.cluster === cluster);

  for (;;) {
    for (const fence of fences) {
      const reason = fence.checkLoss();
      if (reason !== undefined) throw new LostError(`\`${fence.name}\``, `${reason}. ${OPT_OUT}`);
    }

    try {
      return await send(fences.map(({ condition }) => condition));
    } catch (error) {
      if (!(error instanceof FencedError || error instanceof SessionExpiredError)) throw error;

      await awaitReleases(fences, signal);
      if (!fences.some(({ isReleased }) => isReleased)) throw explained(error, fences);
      fences = fences.filter(({ isReleased }) => !isReleased);
    }
  }
}

/** Extends the server's refusal if one of the fences has caused it. */
function explained(error: RefusedError, fences: Fence[]): RefusedError {
  const { name, presented } = error.facts;
  const isCause = (fence: Fence) => fence.name === name && `${fence.condition.token}` === presented;
  if (fences.some(isCause)) error.message += `. ${OPT_OUT}`;
  return error;
}

/** Ends early if the signal is aborted. */
function awaitReleases(fences: Fence[], signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve) => {
    const unlink = onAbort(signal, resolve);
    void Promise.allSettled(fences.map((fence) => fence.awaitRelease())).then(() => {
      unlink();
      resolve();
    });
  });
}
