// Request ids, by which a server recognizes a retry and repeats its first response.
//
// A client numbers its changes in a series. With each change it also reports which responses it has
// received, so that the server can forget them. So close an id only when its call will never be
// sent again. One call that stays open does not block the others: after `span` more, a new series
// begins.

import { randomBytes } from "node:crypto";

/** The id of one change, for all of its tries. */
export interface RequestId {
  /** The field `request` of the call. */
  readonly meta: { readonly series: { series: string; seq: number; acked_below: number } };
  /** Call this when the response has come, or the call will never be sent again. */
  close(): void;
}

/** Issues the request ids of one client, up to `span` past the oldest open one. */
export class IdAllocator {
  #series = "";
  #next = 1;
  #open = new Set<number>();

  constructor(readonly span: number) {}

  next(): RequestId {
    // A set keeps the order of insertion, so the first number is the lowest.
    const oldest = this.#open.values().next().value ?? this.#next;
    if (this.#series === "" || this.#next - oldest >= this.span) {
      this.#series = randomBytes(8).readBigUInt64LE().toString();
      this.#next = 1;
      this.#open = new Set();
    }
    const [seq, open] = [this.#next, this.#open];
    this.#next += 1;
    open.add(seq);
    const acked_below = open.values().next().value ?? seq;
    return { meta: { series: { series: this.#series, seq, acked_below } }, close: () => void open.delete(seq) };
  }
}
