// Adds jobs to a queue. Transactions and schedules describe their jobs with the same options.

import { types } from "node:util";

import { type Id, idText } from "../once/keys.js";
import { content, type KnownOptions, refuseMissing } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { type Duration, millis, millisOr, retentionMillis } from "../transport/duration.js";
import { InvalidError, jobLabel, warn } from "../transport/errors.js";
import { messagingSpan, traceFields } from "../transport/tracing.js";
import { type EnqueuedJob, JobHandle } from "./job-handle.js";
import { willNotRun } from "./job-result.js";

const ON_DUPLICATE = { return: "RETURN_EXISTING", replace: "REPLACE_PAYLOAD", error: "ERROR" };

/** The options of `enqueue`. */
export interface EnqueueOptions extends JobOptions, CallOptions {}

/** When and how a job is delivered. */
export interface JobOptions {
  /** Delivers the job after this delay: at most 366 days. Default: at once. */
  delay?: Duration | undefined;
  /** Delivers the job at this time or later. It cannot be combined with `delay`. */
  at?: Date | undefined;
  /**
   * An idempotency key, such as an order id. A repeat gets the first job, even after that job
   * has ended. Another payload throws a `MismatchError`. As in `once`, a key that looks like a
   * mistake is refused, and so is `key: undefined`. If the first job is dead or cancelled, nothing
   * will run, and a process warning says so.
   */
  key?: Id;
  /** How long `key` outlives its job: at least a minute, or `Infinity`. Default: 7 days. */
  keyRetention?: Duration | number | undefined;
  /**
   * For work that recurs, such as rebuilding an index: no job is added while another job with this
   * merge key has not started. It cannot be combined with `key`. Unless the payload is empty or
   * `null`, `enqueue` requires `onDuplicate`, which says which payload wins.
   */
  mergeKey?: Id | undefined;
  /** With `done`, `mergeKey` also merges with a job that has started. Default: `started`. */
  mergeUntil?: "started" | "done" | undefined;
  /**
   * What happens if `key` or `mergeKey` is taken. `return`, the default, returns the earlier job.
   * `replace` also gives the new payload to a merged job, and is refused once that has started.
   * `error` throws a `DuplicateError`.
   */
  onDuplicate?: "return" | "replace" | "error" | undefined;
  /** From -8 to 7. Higher priorities are delivered first. Default: 0. */
  priority?: number | undefined;
  /** Jobs of the same group run one after the other, in order. `undefined` is refused. */
  group?: string;
  /** The queue serves tenants round robin. */
  tenant?: string | undefined;
  /**
   * The number of attempts before the job becomes a dead letter. Default: the setting of the queue,
   * or 20.
   */
  maxAttempts?: number | undefined;
  /** The handler gets them as `job.headers`: at most 64, and 8 KiB in total. */
  headers?: Record<string, string> | undefined;
  /**
   * How soon another worker gets the job if its worker dies: 1 s to 12 hours. Default: the setting
   * of the queue, or 30 s.
   */
  visibility?: Duration | undefined;
  /**
   * How long the job can be read after it has ended: at most 30 days. Default: the setting of the
   * queue, or one day.
   */
  retention?: Duration | undefined;
  /** The job becomes a dead letter if it is not delivered within this time. Default: no limit. */
  expireAfter?: Duration | undefined;
}

/** @internal The options that every way to add a job accepts. */
export const DELIVERY_OPTIONS: KnownOptions<
  Omit<JobOptions, "at" | "key" | "keyRetention" | "mergeKey" | "mergeUntil" | "onDuplicate">
> = {
  delay: "other",
  priority: "other",
  group: "other",
  tenant: "other",
  maxAttempts: "other",
  headers: "object",
  visibility: "other",
  retention: "other",
  expireAfter: "other",
};

/** @internal */
export const JOB_OPTIONS: KnownOptions<JobOptions> = {
  ...DELIVERY_OPTIONS,
  at: "object",
  key: "other",
  keyRetention: "other",
  mergeKey: "other",
  mergeUntil: "other",
  onDuplicate: "other",
};

/** @internal */
export const ENQUEUE_OPTIONS: KnownOptions<EnqueueOptions> = { ...JOB_OPTIONS, ...CALL_OPTIONS };

/** A new job in the JSON of the API. */
export function newJob(payload: unknown, options: JobOptions): Body {
  const { delay, at, mergeKey, mergeUntil = "started", onDuplicate } = options;
  const { priority, group, tenant, maxAttempts, headers } = options;

  const isRaw = typeof payload === "string" || types.isUint8Array(payload);
  const text = isRaw ? payload : JSON.stringify(payload);
  if (text === undefined) throw new InvalidError("payload: give text, bytes, or a value for JSON");
  if (Number.isNaN(at?.getTime())) throw new InvalidError("at: this is not a valid date");

  refuseMissing(options, "group");
  if (mergeKey === undefined && options.mergeUntil !== undefined) {
    throw new InvalidError("mergeUntil: it has no effect without `mergeKey`");
  }
  if (mergeKey === undefined && !("key" in options) && onDuplicate !== undefined) {
    throw new InvalidError("onDuplicate: no job is a duplicate without `key` or `mergeKey`");
  }

  return {
    ...content("payload", text),
    delay_ms: delay === undefined ? undefined : millis(delay, "delay"),
    run_at_unix_ms: at?.getTime(),
    ...("key" in options && { key: idText(options.key) }),
    key_retention_ms: retentionMillis(options.keyRetention, "keyRetention"),
    merge_key: mergeKey === undefined ? undefined : idText(mergeKey),
    merge_scope: mergeKey === undefined ? undefined : `UNTIL_${mergeUntil.toUpperCase()}`,
    on_duplicate: onDuplicate && (ON_DUPLICATE[onDuplicate] ?? onDuplicate),
    priority,
    group,
    tenant,
    max_attempts: maxAttempts,
    headers,
    visibility_ms: millisOr(options.visibility, "visibility"),
    retention_ms: millisOr(options.retention, "retention"),
    ttl_ms: millisOr(options.expireAfter, "expireAfter"),
  };
}

/** Like `newJob`, but refuses a merge that would drop a payload in silence. */
export function mergeableJob(payload: unknown, options: JobOptions): Body {
  const job = newJob(payload, options);

  const hint =
    "mergeKey: a merge keeps only one payload, so say which. " +
    'Add onDuplicate: "replace" to keep the newer one, or onDuplicate: "return" to keep the first';
  if (payload !== null) refuseSilentMerge(job, hint);
  return job;
}

/** Throws if a job in the JSON of the API has a payload and a merge key, but no rule for both. */
export function refuseSilentMerge(job: unknown, hint: string): void {
  const { payload, payload_bytes, merge_key, on_duplicate } = (job ?? {}) as Body;
  if ((payload || payload_bytes) && merge_key && !on_duplicate) throw new InvalidError(hint);
}

/** Adds one job to a queue. For a duplicate, it returns the earlier job. */
export async function enqueue(
  calls: Calls,
  queue: string,
  payload: unknown,
  options: EnqueueOptions,
): Promise<EnqueuedJob> {
  const { headers, signal } = options;
  const job = mergeableJob(payload, options);

  const span = messagingSpan("send", queue);
  return span.endAfter(async () => {
    // The job carries this span's context to its worker.
    const trace = span.run(() => traceFields(headers));
    Object.assign(job, trace);

    type EnqueueResponse = { jobs: { id: string; duplicate: boolean; state?: string }[] };
    const response = await calls.change<EnqueueResponse>("/v1/queues:enqueue", { queue, jobs: [job] }, { signal });
    const { id = "", duplicate = false, state } = response.jobs[0] ?? {};
    const key = job.key as string | undefined;
    if (willNotRun(state)) {
      warn(`nothing was added to \`${queue}\`: ${jobLabel(id, key)} has this key, and is ${state}`);
    }

    span.set("messaging.message.id", id);
    const handle = new JobHandle(calls, { id, queue, key });
    return Object.assign(handle, { id, duplicate, state });
  });
}
