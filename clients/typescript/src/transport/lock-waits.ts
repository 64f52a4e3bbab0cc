// The open tries of waiting acquires, so that they leave a silent member when the client does.
//
// A wait cannot tell a silent member from a lock that is still held. But the renewals of its
// session move on and keep it in the queue, so it could be granted the lock without knowing it.
//
// When the client leaves a member, the tries there become suspect. They are interrupted as soon as
// a renewal gets a timely response, and sent again under the same request id. Without that
// condition, a network on which every response is late would interrupt each try before its grant.

import { link } from "./signals.js";

/** The reason with which a try is interrupted. */
export class WaitMovedError extends Error {}

interface OpenTry {
  server: number;
  isSuspect: boolean;
  controller: AbortController;
}

export class LockWaits {
  readonly #open = new Set<OpenTry>();

  /** Runs one try at a server. It ends with `signal`, or with a `WaitMovedError`. */
  async run<T>(server: number, signal: AbortSignal | undefined, send: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const open = { server, isSuspect: false, controller: new AbortController() };
    const unlink = link(open.controller, signal);
    this.#open.add(open);
    try {
      return await send(open.controller.signal);
    } finally {
      this.#open.delete(open);
      unlink();
    }
  }

  /** Records that the client has given up on a server. */
  noteLeft(server: number): void {
    for (const open of this.#open) open.isSuspect ||= open.server === server;
  }

  /** Records that a renewal got its response in time. */
  noteRenewal(): void {
    for (const { isSuspect, controller } of this.#open) {
      if (isSuspect) controller.abort(new WaitMovedError());
    }
  }
}
