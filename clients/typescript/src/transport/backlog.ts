// Reports that no server has confirmed yet. They are retried for as long as the client lives.
//
// Only this process knows that an attempt never ran, or what its result was. If it gave up during
// an outage, a person would have to decide afterwards.
//
// While reports fail, they are tried one at a time, with pauses. The backlog does not keep the
// process alive, and is lost when it exits.

import { warn } from "./errors.js";
import { idle } from "./signals.js";

const REPORTS_MAX = 10_000;
/** How many reports are sent at once while servers respond. Other calls need connections too. */
const PARALLEL = 16;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [50, 1000];

interface Report {
  send: () => Promise<unknown>;
  onEnd: () => void;
}

export class Backlog {
  readonly #reports = new Set<Report>();
  #isRunning = false;
  readonly #warn: (message: string) => void;

  /** `isQuiet` drops reports without a warning, because they only save time. */
  constructor(
    readonly closed: AbortSignal,
    { isQuiet = false } = {},
  ) {
    this.#warn = isQuiet ? () => {} : warn;
  }

  /** Calls `send` until it succeeds. Resolves then, or when the report is dropped. */
  async add(key: string, send: () => Promise<unknown>): Promise<void> {
    if (this.#reports.size >= REPORTS_MAX) {
      return this.#warn(`the outcome of \`${key}\` will not be reported: ${REPORTS_MAX} reports are already waiting`);
    }
    await new Promise<void>((onEnd) => {
      this.#reports.add({ send, onEnd });
      if (!this.#isRunning) void this.#run();
    });
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    let pause = 0;
    while (this.#reports.size > 0 && !this.closed.aborted) {
      const next: Report[] = [];
      for (const report of this.#reports) if (next.push(report) === (pause > 0 ? 1 : PARALLEL)) break;
      const sent = await Promise.all(next.map((report) => this.#try(report)));
      pause = sent.includes(true) ? 0 : Math.min(Math.max(2 * pause, PAUSE_MIN_MS), PAUSE_MAX_MS);
      if (pause > 0) await idle(pause, this.closed).catch(() => {});
    }
    if (this.#reports.size > 0) this.#warn(`the client was closed with ${this.#reports.size} unreported outcome(s)`);
    for (const { onEnd } of this.#reports) onEnd();
    this.#reports.clear();
    this.#isRunning = false;
  }

  async #try(report: Report): Promise<boolean> {
    const isSent = await report.send().then(
      () => true,
      () => false,
    );
    this.#reports.delete(report);
    // A failed report moves to the end, so that it cannot hold up the others.
    if (isSent) report.onEnd();
    else this.#reports.add(report);
    return isSent;
  }
}
