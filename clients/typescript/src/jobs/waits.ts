// Waits and sleeps: their request, and the mistakes that make a job dead.
//
// A wait is one call, which returns its stored outcome or says that it is pending. A pending wait
// suspends the job, whose handler later runs again from the start. So a wait must stand alone:
// nothing may run beside it, and the handler may hold nothing that a suspension would end.
//
// These rules apply even if the value is already there, so that the first test shows a mistake.
// A branch that is busy with other IO is invisible, until it calls a step.

import type { Body } from "../transport/calls.js";
import { type Duration, millis } from "../transport/duration.js";
import type { HandlerScope } from "./handler.js";

export type WaitKind = "wait" | "sleep";

export interface WaitResponse {
  state: "pending" | "received" | "timed-out" | "elapsed";
  value: string;
}

/** The fields of the call. A duration that is computed from a past deadline counts as 0. */
export function waitFields(kind: WaitKind, name: string, duration: Duration | 0): Body {
  const isNegative = typeof duration === "object" && Object.values(duration).some((amount) => amount < 0);
  const timeout_ms = duration === 0 || isNegative ? 0 : millis(duration, kind === "wait" ? "timeout" : "sleep");
  return { name, timeout_ms, sleep: kind === "sleep" };
}

/** Describes the mistake of a wait that overlaps another call. The arguments are their labels. */
export function overlapMistake(wait: string, other: string): string {
  return (
    `${wait} runs beside ${other}: a wait must stand alone, so finish the steps first, and then wait. ` +
    "A value that arrives early is kept"
  );
}

/** Describes what a suspension would break, if anything. */
export function suspensionMistake(wait: string, scope: HandlerScope, keyedCall?: string): string | undefined {
  if (scope.openHolds.size > 0) {
    return `${wait} would cancel an unconfirmed reservation: move the wait out of it, or confirm first`;
  }
  if (scope.holdsLock) {
    return (
      `${wait} begins while the handler holds a lock, which a suspension would release: release the lock first. ` +
      "To keep other jobs out, give them the same `group`"
    );
  }
  if (keyedCall) {
    return (
      `${wait} follows \`${keyedCall}\` with a key outside of a step: the key can expire during the wait, ` +
      "and the restarted handler would repeat the call. Move the call into a step. " +
      "If jobs share a limiter, the call may be another job's: wrap the limiter's tasks in AsyncResource.bind"
    );
  }
  return undefined;
}

/** Names the method behind a request, if only an expiring key keeps it from happening twice. */
export function keyedCallOf(path: string, body: Body): string | undefined {
  if (path === "/v1/queues:enqueue") return keyedChangeOf({ job_enqueue: body });
  if (path === "/v1/reservations:reserve") return keyedChangeOf({ reserve: body });
  return path === "/v1/txn:run" ? keyedChangeOf({ txn: body }) : undefined;
}

// biome-ignore lint/suspicious/noExplicitAny: only the server checks the shape of changes
function keyedChangeOf(change: any): string | undefined {
  const { job_enqueue, reserve, once, txn } = change ?? {};
  if (once) return "once";
  if (reserve?.key) return reserve.confirm ? "take" : "reserve";
  if ([job_enqueue?.jobs].flat().some((job) => job?.key)) return "enqueue";
  return txn && [txn.then, txn.otherwise].flat().map(keyedChangeOf).find(Boolean);
}
