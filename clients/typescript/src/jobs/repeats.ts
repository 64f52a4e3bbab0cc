// Which changes a handler would make again if a wait restarted it.
//
// A change counts as repeating unless it is listed here, so a call that this client does not know
// is refused before a wait. `tests/clients/conformance/repeats.json` has the list for all clients.

/** The path by which a scope knows `addToOutbox`, which makes no request. */
export const OUTBOX_CALL = "outbox:add";

/** The path by which a scope knows `update`, whose requests are those of `get` and `put`. */
export const UPDATE_CALL = "kv:update";

/** The calls whose repeat leaves everything as it is, by the first half of their path. */
const HARMLESS = new Map([
  ["access", ["login", "logout"]],
  ["crashes", ["report", "dismiss"]],
  ["idempotency", ["heartbeat", "complete", "fail", "cancel-wait"]],
  ["jobs", ["wait", "patch", "retire", "send", "step-outcome"]],
  ["kv", ["put", "delete", "range"]],
  ["locks", ["acquire", "acquire-many", "release", "publish", "cancel-wait", "resize"]],
  ["pools", ["create", "resize", "configure"]],
  ["queues", ["receive", "ack", "nack", "release", "heartbeat", "cancel-wait", "cancel", "configure"]],
  ["reservations", ["cancel", "extend", "cancel-wait"]],
  ["schedules", ["put", "pause", "resume", "delete"]],
  ["services", ["register", "deregister", "heartbeat", "drain", "guard"]],
  ["sessions", ["create", "renew", "end"]],
]);

/** The operations of a transaction whose names do not follow from those of their calls. */
const OPERATIONS = new Map([
  ["put", "kv:put"],
  ["delete", "kv:delete"],
  ["range", "kv:range"],
  ["txn", "txn:run"],
  ["once", "idempotency:once"],
  ["reserve", "reservations:reserve"],
]);
const RESOURCES = new Map([
  ["job", "queues"],
  ["idempotency", "idempotency"],
]);

/**
 * What a restart would repeat: a call of the `method` that only an expiring key keeps from having
 * its effect again, or a `change` without any key.
 */
export type Repeat = { method: string } | { change: string };

// biome-ignore lint/suspicious/noExplicitAny: only the server checks the shape of changes
type Fields = Record<string, any>;

/** Lists what a request would repeat. A transaction counts with both of its branches. */
export function repeatsOf(path: string, body: Fields): Repeat[] {
  const call = path.replace("/v1/", "");
  if (call !== "txn:run") return repeatsOfCall(call, body);

  const operations = [body.then, body.otherwise].flat().flatMap((operation) => Object.entries(operation ?? {}));
  return operations.flatMap(([name, fields]) => (fields ? repeatsOf(callOf(name), fields) : []));
}

/** The call that does the same as an operation of a transaction, such as `counters:add`. */
function callOf(operation: string): string {
  const [kind = "", ...verb] = operation.split("_");
  if (verb.length === 0) return OPERATIONS.get(operation) ?? `txn:${operation}`;
  return `${RESOURCES.get(kind) ?? `${kind}s`}:${verb.join("_")}`;
}

function repeatsOfCall(call: string, body: Fields): Repeat[] {
  const [resource = "", verb = ""] = call.split(":");
  if (HARMLESS.get(resource)?.includes(verb)) return [];

  const enqueue = { change: `an enqueue to \`${body.queue}\`` };
  switch (call) {
    case "idempotency:begin":
    case "idempotency:once":
      return "job_id" in body ? [] : [{ method: "once" }];
    case "queues:enqueue":
      return [body.jobs].flat().map((job) => (job?.key ? { method: "enqueue" } : enqueue));
    case OUTBOX_CALL:
      return [body.key ? { method: "addToOutbox" } : enqueue];
    case UPDATE_CALL:
      return [{ change: `an update of the key \`${body.key}\`` }];
    case "reservations:reserve":
      if (body.key) return [{ method: body.confirm ? "take" : "reserve" }];
      // A hold counts when it is confirmed.
      return body.confirm ? repeatsOfCall("reservations:confirm", body) : [];
    case "reservations:confirm":
      return [{ change: `a change of the pool \`${body.pool}\`` }];
  }

  if (["counters", "sequences", "pools"].includes(resource)) {
    return [{ change: `a change of the ${resource.slice(0, -1)} \`${body.name}\`` }];
  }
  const name = body.name ?? body.key;
  return [{ change: name ? `the call \`${call}\` for \`${name}\`` : `the call \`${call}\`` }];
}
