// Adds jobs to a queue. Transactions and schedules describe their jobs with the same options.

import { types } from "node:util";

import { sendFenced, withLocks, WRITE_OPTIONS, type WriteOptions } from "../leases/fence.js";
import { type Id, idText } from "../once/keys.js";
import { checkOptions, content, type KnownOptions, refuseMissing } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { brand } from "../transport/copies.js";
import { type Duration, millis, millisOr, retentionMillis, type Instant, unixMillis } from "../transport/duration.js";
import {
  AttemptEndedError,
  InvalidError,
  jobLabel,
  named,
  RefusedError,
  TenureError,
  UnavailableError,
  warn,
} from "../transport/errors.js";
import { messageOf } from "../transport/thrown.js";
import { messagingSpan, traceFields } from "../transport/tracing.js";
import { type EnqueuedJob, JobHandle } from "./job-handle.js";
import { willNotRun } from "./job-result.js";

const ON_DUPLICATE = { return: "RETURN_EXISTING", first: "KEEP_FIRST", replace: "REPLACE_PAYLOAD", error: "ERROR" };
// The server's limits.
const PAYLOAD_BYTES_MAX = 256 * 1024;
const PIECE_JOBS_MAX = 100;
/**
 * The size of the largest payload, so that a server whose request limit is lowered accepts every
 * piece as long as it accepts every single job.
 */
const PIECE_BYTES_MAX = PAYLOAD_BYTES_MAX;

/** The options of `enqueue`. */
export interface EnqueueOptions extends JobOptions, WriteOptions {}

/** A job for `enqueueMany`. */
export interface NewJob extends JobOptions {
  /** A payload that is not text or bytes becomes JSON. */
  payload: unknown;
}

/** What has become of a job in a failed `enqueueMany`. */
export type EnqueueOutcome =
  | {
      /** It was added, or is a duplicate. */
      status: "enqueued";
      /** What `enqueue` would have returned. */
      job: EnqueuedJob;
    }
  | {
      /** With `unknown`, it was sent, and may have been added. */
      status: "unknown" | "not-enqueued";
    };

/**
 * `enqueueMany` has stopped at a piece that failed, whose error is the `cause`. The earlier pieces
 * stay enqueued.
 */
export class EnqueueManyError extends TenureError {
  /** One for each job, in order. */
  readonly outcomes: readonly EnqueueOutcome[];

  /** @internal */
  constructor(cause: unknown, added: EnqueuedJob[], unknownJobs: number, allJobs: number) {
    const message = `enqueued ${added.length} of ${allJobs} jobs (${unknownJobs} unknown): ${messageOf(cause)}`;
    super("ENQUEUE_MANY", message, { cause });

    this.outcomes = Array.from({ length: allJobs }, (_, at) => {
      const job = added[at];
      if (job) return { status: "enqueued", job };
      return { status: at < added.length + unknownJobs ? "unknown" : "not-enqueued" };
    });
  }
}

brand({ EnqueueManyError });

/** When and how a job is delivered. */
export interface JobOptions {
  /** Delivers the job after this delay: at most 366 days. Default: at once. */
  delay?: Duration | undefined;
  /** Delivers the job at this time or later. It cannot be combined with `delay`. */
  at?: Instant | undefined;
  /**
   * An idempotency key, such as an order id. A repeat gets the first job, even after that job
   * has ended. Another payload throws a `MismatchError`, unless `onDuplicate` is `first`. As in
   * `once`, a key that looks like a mistake is refused, and so is `key: undefined`. If the first
   * job is dead or cancelled, nothing will run, and a process warning says so.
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
   * `first` does so even if the job with the `key` has another payload, which stays.
   * `replace` also gives the new payload to a merged job, and is refused once that has started.
   * `error` throws a `DuplicateError`.
   */
  onDuplicate?: "return" | "first" | "replace" | "error" | undefined;
  /** From -8 to 7. Higher priorities are delivered first. Default: 0. */
  priority?: number | undefined;
  /** Jobs of the same group run one after the other, in order. `undefined` is refused. */
  group?: string;
  /** The queue serves tenants round robin. */
  tenant?: string | undefined;
  /**
   * The number of attempts before the job becomes a dead letter. Default: the setting of the queue,
   * or 20. An attempt that completes a new step does not count, unless this is 1.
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
  /**
   * The job becomes a dead letter if it is not delivered within this time. The limit ends once a
   * step is done or may be, or a wait has begun. Default: no limit.
   */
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
export const ENQUEUE_OPTIONS: KnownOptions<EnqueueOptions> = { ...JOB_OPTIONS, ...WRITE_OPTIONS };

const NEW_JOB_FIELDS: KnownOptions<NewJob> = { ...JOB_OPTIONS, payload: "other" };

/** A new job in the JSON of the API. */
export function newJob(payload: unknown, options: JobOptions): Body {
  const { delay, at, mergeKey, mergeUntil = "started", onDuplicate } = options;
  const { priority, group, tenant, maxAttempts, headers } = options;

  const isRaw = typeof payload === "string" || types.isUint8Array(payload);
  const text = isRaw ? payload : JSON.stringify(payload);
  if (text === undefined) throw new InvalidError("payload: give text, bytes, or a value for JSON");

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
    run_at_unix_ms: at ? unixMillis(at, "at") : undefined,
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

/** Throws if the server would refuse the size of a payload in the JSON of the API. */
export function checkPayloadSize({ payload, payload_bytes }: Body): void {
  const bytes =
    typeof payload === "string" ? Buffer.byteLength(payload) : Buffer.byteLength(payload_bytes as string, "base64");
  if (bytes > PAYLOAD_BYTES_MAX) {
    throw new InvalidError(`payload: ${bytes} bytes exceed 256 KiB. Store the data elsewhere, and pass its id`);
  }
}

/** Adds one job to a queue. For a duplicate, it returns the earlier job. */
export async function enqueue(
  calls: Calls,
  queue: string,
  payload: unknown,
  options: EnqueueOptions,
): Promise<EnqueuedJob> {
  const jobs = [mergeableJob(payload, options)];
  const [added] = await enqueuePiece(calls, queue, jobs, writeOptions(jobs, options));
  return added as EnqueuedJob;
}

/** Checks all jobs, and then adds them in order, one piece after the other. */
export async function enqueueMany(
  calls: Calls,
  queue: string,
  jobs: readonly NewJob[],
  options: WriteOptions,
): Promise<EnqueuedJob[]> {
  if (!Array.isArray(jobs)) throw new InvalidError("jobs: give an array, such as [{ payload, key }]");
  // The caller may change its array during the call.
  const checked = Array.from(jobs, checkedJob);
  const write = writeOptions(checked, options);

  const added: EnqueuedJob[] = [];
  for (const piece of piecesOf(checked)) {
    // A `LostError` may come from the fence, or from a signal that has ended a request in flight.
    let wasSent = false;
    const onSend = () => (wasSent ||= !write.signal?.aborted);
    try {
      added.push(...(await named("enqueueMany", enqueuePiece(calls, queue, piece, write, onSend))));
    } catch (cause) {
      // Handlers, and the listener for unhandled rejections, recognize this error by its class.
      if (cause instanceof AttemptEndedError) throw cause;

      // The reason of a signal may be the error of another call.
      const hadNoEffect = !wasSent || (cause !== write.signal?.reason && provesNoEffect(cause));
      throw new EnqueueManyError(cause, added, hadNoEffect ? 0 : piece.length, checked.length);
    }
  }
  return added;
}

function provesNoEffect(error: unknown): boolean {
  if (error instanceof RefusedError) return !error.wasApplied && !error.followsLostTry;
  return error instanceof UnavailableError || error instanceof InvalidError;
}

/** Jobs that all have a key cannot repeat, so they need no fence. */
function writeOptions(jobs: Body[], { fence, signal }: WriteOptions): WriteOptions {
  return { fence: jobs.every(({ key }) => key !== undefined) ? false : fence, signal };
}

/** Like `mergeableJob`, but its errors name the job. */
function checkedJob(job: NewJob, index: number): Body {
  try {
    checkOptions("a job of enqueueMany", job, NEW_JOB_FIELDS);
    const body = mergeableJob(job?.payload, job ?? {});
    // The server would refuse the payload too, but only after the earlier pieces.
    checkPayloadSize(body);
    return body;
  } catch (error) {
    if (error instanceof InvalidError) throw new InvalidError(`jobs[${index}]: ${error.message}`);
    throw error;
  }
}

function piecesOf(jobs: Body[]): Body[][] {
  const pieces: Body[][] = [];
  let pieceBytes = 0;

  for (const job of jobs) {
    const bytes = Buffer.byteLength(JSON.stringify(job));
    const last = pieces.at(-1);
    if (last && last.length < PIECE_JOBS_MAX && pieceBytes + bytes <= PIECE_BYTES_MAX) {
      last.push(job);
      pieceBytes += bytes;
    } else {
      pieces.push([job]);
      pieceBytes = bytes;
    }
  }
  return pieces;
}

/** Adds jobs in one request: all of them, or none. */
function enqueuePiece(
  calls: Calls,
  queue: string,
  jobs: Body[],
  options: WriteOptions,
  onSend?: () => void,
): Promise<EnqueuedJob[]> {
  const span = messagingSpan("send", queue, jobs.length > 1 ? { "messaging.batch.message_count": jobs.length } : {});
  return span.endAfter(async () => {
    // Each job carries this span's context to its worker.
    span.run(() => jobs.forEach((job) => Object.assign(job, traceFields(job.headers as object | undefined))));

    type EnqueueResponse = { jobs: { id: string; duplicate: boolean; state?: string }[] };
    const response = await sendFenced(calls, [], options, (locks) => {
      onSend?.();
      return calls.change<EnqueueResponse>("/v1/queues:enqueue", withLocks({ queue, jobs }, locks), options);
    });

    return jobs.map((job, at) => {
      const { id = "", duplicate = false, state } = response.jobs[at] ?? {};
      const key = job.key as string | undefined;
      if (willNotRun(state)) {
        warn(`nothing was added to \`${queue}\`: ${jobLabel(id, key)} has this key, and is ${state}`);
      }

      if (jobs.length === 1) span.set("messaging.message.id", id);
      const handle = new JobHandle(calls, { id, queue, key });
      return Object.assign(handle, { id, duplicate, state });
    });
  });
}
