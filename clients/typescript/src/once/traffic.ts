// Watches what one call sends, through the diagnostics channels of Node.js.
//
// An error describes only the last request of a call: `fetch` throws the same one for a refused
// connection with and without a redirect before it. So a refusal counts only if the call's traffic
// shows that there was no earlier request.
//
// Requests and sockets belong to the call in whose asynchronous context they are created. If a
// library loses that context, or Node.js renames a channel, the refusal is not seen, and the
// outcome is unknown. A write to an older socket is seen only if it is an HTTP request.

import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe } from "node:diagnostics_channel";
import { errorMonitor } from "node:events";
import type { Socket } from "node:net";

const current = new AsyncLocalStorage<Traffic>();
/** A response arrives in the context of its connection, which another call may have opened. */
const senders = new WeakMap<object, Traffic>();
let isSubscribed = false;

/** The traffic of one call. */
export class Traffic {
  /** How many HTTP requests it has begun. Each redirect and each retry is another one. */
  requests = 0;
  /** How many of its sockets have connected. */
  connections = 0;
  /** Whether it has written a request of `fetch`, perhaps to an older socket. */
  hasSent = false;
  /** The HTTP statuses that it has received. */
  readonly statuses = new Set<number>();
  /** The errors of its sockets, and of its requests with `fetch`. */
  readonly errors = new WeakSet<object>();

  watch<T>(call: () => T): T {
    if (!isSubscribed) subscribeToChannels();
    isSubscribed = true;

    // An enclosing call does not see this one's traffic, so it must assume several requests.
    const outer = current.getStore();
    if (outer) outer.requests = Infinity;
    return current.run(this, call);
  }
}

/** The fields of the messages. Each channel has some of them. */
interface Message {
  request: object;
  response: { statusCode: number };
  error: object;
  socket: Socket;
}

function subscribeToChannels(): void {
  const onCreated = (channel: string, note: (traffic: Traffic, message: Message) => void) =>
    subscribe(channel, (message) => {
      const traffic = current.getStore();
      if (traffic) note(traffic, message as Message);
    });
  const onProgress = (channel: string, note: (traffic: Traffic, message: Message) => void) =>
    subscribe(channel, (message) => {
      const traffic = senders.get((message as Message).request);
      if (traffic) note(traffic, message as Message);
    });

  onCreated("net.client.socket", (traffic, { socket }) => {
    socket.once("connect", () => traffic.connections++);
    socket.once(errorMonitor, (error) => traffic.errors.add(Object(error)));
  });
  for (const channel of ["undici:request:create", "http.client.request.created", "http2.client.stream.created"]) {
    onCreated(channel, (traffic, { request }) => {
      traffic.requests++;
      if (request) senders.set(request, traffic);
    });
  }

  onProgress("undici:client:sendHeaders", (traffic) => (traffic.hasSent = true));
  onProgress("undici:request:error", (traffic, { error }) => traffic.errors.add(Object(error)));
  for (const channel of ["undici:request:headers", "http.client.response.finish"]) {
    onProgress(channel, (traffic, { response }) => traffic.statuses.add(response?.statusCode));
  }
}
