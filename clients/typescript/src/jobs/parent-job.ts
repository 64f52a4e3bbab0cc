// Names the running job in the calls of its handler that need memory.
//
// A backlog that has filled the server's memory can only drain if its jobs can finish. So the
// server lets their calls use a little of its reserve.

import type { Body } from "../transport/calls.js";
import { BegunWork } from "../transport/context.js";

/** The fields of a transaction that lead to such calls, and the call whose body each one has. */
const NESTED_CALLS = new Map([
  ["then", "/v1/txn:run"],
  ["otherwise", "/v1/txn:run"],
  ["txn", "/v1/txn:run"],
  ["once", "/v1/txn:run"],
  ["ops", "/v1/txn:run"],
  ["record", "/v1/idempotency:once"],
  ["idempotency_begin", "/v1/idempotency:begin"],
  ["job_enqueue", "/v1/queues:enqueue"],
  ["reserve", "/v1/reservations:reserve"],
]);
const PATHS = new Set(NESTED_CALLS.values());

/** Returns the body to send. Every repeat under the same request id must send that same body. */
export function withParentJob(path: string, body: Body): Body {
  const job = BegunWork.current()?.job;
  return job && PATHS.has(path) ? (withJobId(path, body, job.id) as Body) : body;
}

function withJobId(path: string, body: unknown, id: string): unknown {
  if (Array.isArray(body)) return body.map((item) => withJobId(path, item, id));
  if (typeof body !== "object" || body === null) return body;

  // The begin of a step already names its job.
  if ("job_id" in body) return body;
  if (path !== "/v1/txn:run") return { ...body, parent_job: id };

  const copy: Body = { ...body };
  for (const [field, nestedPath] of NESTED_CALLS) {
    if (field in copy) copy[field] = withJobId(nestedPath, copy[field], id);
  }
  return copy;
}
