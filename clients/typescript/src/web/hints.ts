// Logs what a program can do about requests that are safe, but may surprise its users.

import { warn } from "../transport/errors.js";

/** Limits memory and log lines, because without a router each path is a route. */
const ROUTES_MAX = 256;
const RANDOM_KEYS_HINT = "have callers send a UUID of version 4 or 7, or describe their random keys with `randomKeys`";

/** The hints of one middleware. `note` is the method and the path of a request. */
export class Hints {
  #hasSeenGuestKey = false;
  readonly #routes = new Set<string>();

  /** Logs the first guest whose key is not random. */
  noteGuestKey(note: string): void {
    if (this.#hasSeenGuestKey) return;
    this.#hasSeenGuestKey = true;
    warn(`a guest's key for \`${note}\` is not random, so its retry will get no replay: ${RANDOM_KEYS_HINT}`);
  }

  /** Logs that a request's key has another owner. */
  noteOtherOwner(note: string, isGuest: boolean): void {
    const reason = isGuest
      ? "guests cannot be told apart. Let `caller` identify them"
      : "it was first used under another host name. Let `caller` include the tenant, make `service` a function";
    warn(`the outcome of \`${note}\` was withheld, because its key is not random, and ${reason}, ${RANDOM_KEYS_HINT}`);
  }

  /** Logs the first replay of a redirect or a 4xx on each route. */
  noteReplay(route: string, status: number): void {
    if (status < 300 || status >= 500 || this.#routes.has(route) || this.#routes.size >= ROUTES_MAX) return;
    this.#routes.add(route);
    warn(
      `a stored ${status} of \`${route}\` was replayed. If such a response means that nothing was done, ` +
        "send it with the header `Idempotency-Outcome: retryable`, which frees the key",
    );
  }
}
