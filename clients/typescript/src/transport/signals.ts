// Helpers for `AbortSignal` and timers.

import { setMaxListeners } from "node:events";
import { constants } from "node:os";
import { types } from "node:util";

import { shared } from "./copies.js";
import { InvalidError } from "./errors.js";
import { clearTimeout, setImmediate, setTimeout } from "./timers.js";

/**
 * Calls `then` once when the signal is aborted, or now if it already is. Returns a function that
 * removes the listener. One signal may end hundreds of calls, so Node.js must not warn about that.
 */
export function onAbort(signal: AbortSignal | undefined, then: () => void): () => void {
  if (signal === undefined) return () => {};
  if (signal.aborted) {
    then();
    return () => {};
  }
  setMaxListeners(0, signal);
  signal.addEventListener("abort", then, { once: true });
  return () => signal.removeEventListener("abort", then);
}

/** Waits. If the signal is aborted, it throws the reason. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return pause(ms, signal, false);
}

/** Like `sleep`, but does not keep the process alive. For background work. */
export function idle(ms: number, signal?: AbortSignal): Promise<void> {
  return pause(ms, signal, true);
}

function pause(ms: number, signal: AbortSignal | undefined, isIdle: boolean): Promise<void> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => {
      forget();
      resolve();
    }, ms);
    if (isIdle) timer.unref();
    const forget = onAbort(signal, () => {
      clearTimeout(timer);
      reject(signal?.reason);
    });
  });
}

/**
 * Runs a function of the user, and keeps the process alive. Renewals and signal handlers do not do
 * that, so otherwise the process could exit while the function waits for a signal.
 */
export async function alive<T>(run: () => T | Promise<T>): Promise<T> {
  const keepAlive = (): void => void (timer = setTimeout(keepAlive, 60_000));
  let timer = setTimeout(keepAlive, 60_000);
  try {
    const result = await run();
    if (types.isGeneratorObject(result)) {
      throw new InvalidError("the function is a generator, so nothing of it ran: use an async function");
    }
    return result;
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Aborts `controller` with the first of the signals. Returns a function that removes the listeners,
 * which `AbortSignal.any` keeps as long as one of its signals exists.
 */
export function link(controller: AbortController, ...signals: (AbortSignal | undefined)[]): () => void {
  const forget = signals.map((signal) => onAbort(signal, () => controller.abort(signal?.reason)));
  return () => forget.forEach((unsubscribe) => unsubscribe());
}

const stopping = shared("stopping", { hasBegun: false });

/** @internal */
export function noteStopping(): void {
  stopping.hasBegun = true;
}

/** @internal Whether `stopSignal` or a worker has received a signal. */
export function isStopping(): boolean {
  return stopping.hasBegun;
}

/**
 * @internal Removes a listener after all listeners have got the current signal. The package
 * `signal-exit`, which `execa` and others use, ends the process if it finds only its own.
 */
export function stopListening(name: EndSignal, listener: (name: string) => void): void {
  setImmediate(() => process.off(name, listener));
}

/** The signals that ask a process to stop. */
export type EndSignal = "SIGTERM" | "SIGINT" | "SIGHUP" | "SIGQUIT" | "SIGBREAK";

/**
 * A signal that is aborted when the process receives one of the named signals; by default SIGTERM
 * or SIGINT (Ctrl-C). A second one ends the process at once, as usual.
 */
export function stopSignal(...names: EndSignal[]): AbortSignal {
  // Node.js accepts a listener for any name, and would never call it.
  if (names.some((name) => name !== "SIGBREAK" && !Object.hasOwn(constants.signals, name))) {
    throw new InvalidError('stopSignal takes only the names of signals, as in stopSignal("SIGTERM", "SIGHUP")');
  }

  const stop = new AbortController();
  const wanted = names.length > 0 ? names : (["SIGTERM", "SIGINT"] as const satisfies EndSignal[]);
  const end = (name: string) => {
    for (const other of wanted) stopListening(other, end);
    noteStopping();
    stop.abort(new DOMException(`the process got ${name}`, "AbortError"));
  };
  for (const name of wanted) process.on(name, end);
  return stop.signal;
}
