// The waits and sleeps of one attempt at a job.
//
// A wait is one call, which returns its stored outcome or says that it is pending. Waits that
// overlap form a group, which stays open until no step is running. If one of them is pending, the
// job is then suspended. Otherwise they return in the order in which they ended. So `Promise.race`
// has the same winner in every attempt: a step, or else the wait that ended first.
//
// A stored failure splits the group. `Promise.all` gives up the waits that began before it, but
// cannot cancel them. So they come last: they hold up no later wait, and they are dropped if the
// handler ends first. If it neither ends nor begins other work, it is taken to be awaiting them.

import type { Body } from "./calls.js";
import { type Duration, millis } from "./duration.js";
import { jsonOrText } from "./results.js";
import { nextTurn } from "./timers.js";

export type WaitKind = "wait" | "sleep";

export interface WaitResponse {
  state: "pending" | "received" | "timed-out" | "elapsed";
  value: string;
  end_order: string;
}

interface OpenWait {
  /** Names the wait in errors. */
  label: string;
  call: Promise<WaitResponse>;
  /** How many stored failures had reached the handler when the wait began. */
  failuresBefore: number;
  resolve(value: unknown): void;
  reject(error: unknown): void;
}

interface WaitHooks {
  /** Resolves when no step or `once` is in progress. */
  waitUntilIdle(label: string): Promise<void>;
  /** Ends the attempt for a pending wait, and throws the error for the handler. */
  suspend(label: string): never;
  /** If the handler has ended, throws the error for the branch that it has left behind. */
  dropIfHandlerEnded(label: string): void;
}

export class WaitGroup {
  /** Resolves when the waits that have begun so far have returned or thrown. */
  settled = Promise.resolve();
  readonly #open: OpenWait[] = [];
  readonly #hooks: WaitHooks;
  #failures = 0;
  #isSettling = false;

  constructor(hooks: WaitHooks) {
    this.#hooks = hooks;
  }

  /** The label of a wait that has no outcome yet, if there is one. */
  get openLabel(): string | undefined {
    return this.#open[0]?.label;
  }

  /** Records that a stored failure reaches the handler, which may then give up the open waits. */
  noteFailure(): void {
    this.#failures += 1;
  }

  /** Returns the value of a wait, once all waits of the group have ended. */
  add(label: string, call: Promise<WaitResponse>): Promise<unknown> {
    // The call may fail before the group looks at it.
    call.catch(() => {});

    return new Promise((resolve, reject) => {
      this.#open.push({ label, call, failuresBefore: this.#failures, resolve, reject });
      if (!this.#isSettling) this.settled = this.#settle();
    });
  }

  async #settle(): Promise<void> {
    this.#isSettling = true;
    while (this.#open.length > 0) await this.#settleLatest();
    this.#isSettling = false;
  }

  /** Settles the latest waits that no stored failure separates. An error reaches all open waits. */
  async #settleLatest(): Promise<void> {
    let waits: (OpenWait & WaitResponse)[] = [];
    try {
      // This loop also reaches the waits that are added meanwhile.
      for (const wait of this.#open) {
        waits.push({ ...wait, ...(await wait.call) });
        if (wait === this.#open.at(-1)) await this.#hooks.waitUntilIdle(wait.label);
      }

      const latest = this.#open.at(-1) as OpenWait;
      waits = waits.filter(({ failuresBefore }) => failuresBefore === latest.failuresBefore);
      if (latest.failuresBefore < this.#failures) this.#hooks.dropIfHandlerEnded(latest.label);

      const pending = waits.find(({ state }) => state === "pending");
      if (pending) this.#hooks.suspend(pending.label);
    } catch (error) {
      for (const { reject } of this.#open.splice(0)) reject(error);
      return;
    }

    this.#open.length -= waits.length;
    waits.sort((a, b) => Number(a.end_order) - Number(b.end_order));
    for (const { state, value, resolve } of waits) {
      resolve(state === "received" ? jsonOrText(value) : undefined);
      // The winner of a race must not depend on how many functions wrap each wait.
      await nextTurn();
    }
  }
}

/** The fields of the call. A duration that is computed from a past deadline counts as 0. */
export function waitFields(kind: WaitKind, name: string, duration: Duration | 0): Body {
  const isNegative = typeof duration === "object" && Object.values(duration).some((amount) => amount < 0);
  const timeout_ms = duration === 0 || isNegative ? 0 : millis(duration, kind === "wait" ? "timeout" : "sleep");
  return { name, timeout_ms, sleep: kind === "sleep" };
}
