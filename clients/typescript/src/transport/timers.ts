// Timers that keep running while a test uses fake ones.
//
// The server counts real time, so calls, timeouts and renewals must too. Jest replaces only the
// globals. `node:test`, Vitest and Sinon also replace the exports of `node:timers`, so these are
// copied when this module is loaded. If they are already fake by then, `SocketTimer` takes over.

import { Socket } from "node:net";
import timers from "node:timers";
import { runInThisContext } from "node:vm";
import { MessageChannel } from "node:worker_threads";

import { InvalidError } from "./errors.js";

export interface Timer {
  unref(): this;
  refresh(): this;
}

/** A timer built on the idle timeout of an unconnected socket, which no library fakes. */
class SocketTimer implements Timer {
  readonly #socket = new Socket();
  /** Keeps the process alive, which the timeout of a socket does not. */
  readonly #port = new MessageChannel().port1;
  readonly #ms: number;

  constructor(run: () => void, ms: number) {
    // A timeout of 0 would never fire.
    this.#ms = Math.max(ms, 1);
    this.#port.ref();
    this.#socket.setTimeout(this.#ms).on("timeout", () => {
      this.unref();
      run();
    });
  }

  unref(): this {
    this.#port.close();
    return this;
  }

  refresh(): this {
    this.#socket.setTimeout(this.#ms);
    return this;
  }

  clear(): void {
    this.unref().#socket.destroy();
  }
}

/** The fakes of Sinon, Jest and Vitest have a `clock`. Those of `node:test` are bound. */
const isFake = (timer: { name: string }) => "clock" in timer || timer.name.startsWith("bound ");

const { setTimeout: start, clearTimeout: clear, setImmediate: immediate } = timers;

export const setTimeout: (run: () => void, ms: number) => Timer =
  isFake(start) || isFake(clear) ? (run, ms) => new SocketTimer(run, ms) : start;

export const setImmediate: (run: () => void) => unknown = isFake(immediate) ? (run) => setTimeout(run, 0) : immediate;

/** Waits until the code that is ready to continue has run. */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

export function clearTimeout(timer: Timer | undefined): void {
  if (timer instanceof SocketTimer) timer.clear();
  else if (timer) clear(timer as NodeJS.Timeout);
}

/** Jest fakes `nextTick` only on its own copy of `process`. */
const realProcess = (): NodeJS.Process => ("clock" in process.nextTick ? runInThisContext("process") : process);

export function nextTick(run: () => void): void {
  realProcess().nextTick(run);
}

/** Throws if the `nextTick` that Node.js itself uses is fake. No socket works then. */
export function requireRealTicks(): void {
  if (!("clock" in realProcess().nextTick)) return;
  const hint = 'leave it out of `toFake`, as in { toFake: ["Date", "setTimeout", "clearTimeout"] }';
  throw new InvalidError(`process.nextTick is fake, which stops all sockets of Node.js: ${hint}`);
}
