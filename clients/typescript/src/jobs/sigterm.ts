// Stops the workers of a program that has no handler for SIGTERM.
//
// Node.js would end such a program at once, and leave the outcome of each running step unknown. So
// the workers stop gracefully, and the last one raises the signal again. The program then ends as
// it would have.
//
// The program may add its handler after a worker has started. So the listener is always there, and
// looks for others when the signal arrives. The listeners of the package `signal-exit` are not
// handlers: they only clean up before the signal ends the process, and yield to any other listener.

import { shared } from "../transport/copies.js";
import { noteStopping, stopListening } from "../transport/signals.js";

const sigterm = shared("sigterm", { workers: 0, stop: new AbortController(), listener: onSigterm });

/** Runs a worker with a signal that is aborted by a SIGTERM that the program does not handle. */
export async function stoppingAtSigterm<T>(run: (signal: AbortSignal) => Promise<T>): Promise<T> {
  // This listener comes first, because one that was added with `once` is gone after its call.
  if (sigterm.workers === 0) process.prependListener("SIGTERM", sigterm.listener);
  sigterm.workers += 1;

  try {
    return await run(sigterm.stop.signal);
  } finally {
    sigterm.workers -= 1;
    if (sigterm.workers === 0) endListening();
  }
}

/** A second signal changes nothing: a wrapper such as `npm start` may send each one twice. */
function onSigterm(): void {
  if (sigterm.stop.signal.aborted) return;

  // This listener must not keep a later signal from ending a program that has handled the first.
  if (handlerCount() > 1) {
    stopListening("SIGTERM", sigterm.listener);
    return;
  }

  noteStopping();
  sigterm.stop.abort(new DOMException("the process got SIGTERM", "AbortError"));
}

function endListening(): void {
  process.off("SIGTERM", sigterm.listener);
  if (!sigterm.stop.signal.aborted) return;

  // A real signal would reach `signal-exit` only after the program had continued. Each of its
  // versions cleans up and raises the signal again, and the last one ends the process.
  const exitHooks = handlerCount() === 0 ? process.listenerCount("SIGTERM") : 0;
  for (let hook = 0; hook < exitHooks; hook++) process.emit("SIGTERM", "SIGTERM");
  if (exitHooks === 0) process.kill(process.pid, "SIGTERM");
}

/** Counts the listeners, without those that versions 3 and 4 of `signal-exit` say they have. */
function handlerCount(): number {
  const version3: number = Reflect.get(process, "__signal_exit_emitter__")?.count ?? 0;
  const version4: number = Reflect.get(globalThis, Symbol.for("signal-exit emitter"))?.count ?? 0;
  return process.listenerCount("SIGTERM") - version3 - version4;
}
