// The errors of a route, before its framework turns them into a response.
//
// Express and Fastify respond with the `status` of an error. If a route charges a card and then
// throws the 401 of a mail service, its response looks like a refusal that frees the key.
//
// Neither framework shows later errors to middleware. Fastify passes them all to `reply.send`, so
// we wrap that for one reply. Express passes them to the `next` of each handler, so we wrap the
// method of its router that calls handlers. Requests without an attempt pass through unchanged.
//
// Both rely on private names. If those have changed, any refusal may hide an error of the route.

import { isOwnRefusal } from "../once/foreign-errors.js";
import { showsNothingDone } from "../once/outcome.js";
import type { Failure } from "../once/record.js";
import { shared } from "../transport/copies.js";
import { describeError, isError } from "../transport/thrown.js";

type OnError = (error: unknown) => void;

const express = shared("express", { wrapped: new WeakSet<object>(), listeners: new WeakMap<object, OnError>() });

/** Passes the errors of a request to `onError`. Returns false if some may be missed. */
export function watchFastify(reply: any, onError: OnError): boolean {
  const { send } = reply;
  // This flag marks a thrown value that is not an `Error`.
  const flag = Object.getOwnPropertySymbols(reply).find((symbol) => symbol.description === "fastify.reply.isError");
  reply.send = (...args: unknown[]) => {
    if (isError(args[0]) || (flag && reply[flag])) onError(args[0]);
    return send.apply(reply, args);
  };
  return flag !== undefined;
}

/** Like `watchFastify`. In a framework other than Express, it does nothing, and returns true. */
export function watchExpress(request: any, onError: OnError): boolean {
  express.listeners.set(request, onError);

  // The route may come from another copy of Express than the application.
  const router = request.app?._router ?? request.app?.router;
  const owners = request.route ? [request.route, router] : [router];
  const layers = owners.map((owner) => owner?.stack?.[0] && Object.getPrototypeOf(owner.stack[0]));
  layers.forEach(wrapLayer);

  const isExpress = typeof request.app === "function";
  return !isExpress || layers.every((layer) => express.wrapped.has(layer));
}

/** Wraps the method through which Express calls handlers, once for each prototype of layers. */
function wrapLayer(layer: any): void {
  // Express 5 and Express 4 have different names for it.
  const name = ["handleRequest", "handle_request"].find((method) => typeof layer?.[method] === "function");
  if (name === undefined || express.wrapped.has(layer)) return;
  express.wrapped.add(layer);

  const handle = layer[name];
  layer[name] = function (request: object, response: unknown, next: OnError) {
    const listener = express.listeners.get(request);
    if (!listener) return handle.call(this, request, response, next);

    return handle.call(this, request, response, (error: unknown) => {
      // `next("route")` and `next("router")` only skip handlers.
      if (error && error !== "route" && error !== "router") listener(error);
      return next(error);
    });
  };
}

/** How an error ends the attempt, or `undefined` if the response decides. */
export function failureOf(error: unknown, run: number): Failure | undefined {
  if (showsNothingDone(error, run)) return { retryable: true };
  return isOwnRefusal(error) ? undefined : { unknown: true, reason: describeError(error) };
}
