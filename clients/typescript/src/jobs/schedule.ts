// Schedules: the cluster enqueues a job at each tick of a calendar.

import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls } from "../transport/calls.js";
import { type Duration, millisOr, type Instant, unixMillis } from "../transport/duration.js";
import { InvalidError, NotFoundError } from "../transport/errors.js";
import { DELIVERY_OPTIONS, type EnqueueOptions, newJob } from "./enqueue.js";

/** The options of a schedule and of its jobs. */
export interface ScheduleOptions extends Omit<EnqueueOptions, "at" | "fence" | "key" | "keyRetention" | "onDuplicate"> {
  /** The IANA time zone of the calendar, such as `Europe/Berlin`. Default: UTC. */
  timeZone?: string | undefined;
  /** Skips a tick while the previous job is unfinished. Not with `mergeKey`. Default: false. */
  noOverlap?: boolean | undefined;
  /** Skips a tick that is later than this: at most a day. By default, it runs however late. */
  grace?: Duration | undefined;
}

const SCHEDULE_OPTIONS: KnownOptions<ScheduleOptions> = {
  ...DELIVERY_OPTIONS,
  ...CALL_OPTIONS,
  mergeKey: "other",
  mergeUntil: "other",
  timeZone: "other",
  noOverlap: "boolean",
  grace: "other",
};

/** The options of `schedule.run`. */
export interface RunOptions extends CallOptions {
  /**
   * Runs the missed tick of this time, once. Its job has the tick's time and effect key, and the
   * calendar does not move. Throws a `ConflictError` if the tick is not listed as missed. Only the
   * test server accepts a future time.
   */
  at?: Instant;
  /** Also runs a past tick that is not listed as missed. Its job may have run before. */
  force?: boolean | undefined;
}

const RUN_OPTIONS: KnownOptions<RunOptions> = { ...CALL_OPTIONS, at: "other", force: "boolean" };

/** Consecutive ticks that have not run. */
export interface MissedTicks {
  /** The first of the ticks. */
  first: Date;
  /** The last of the ticks. */
  last: Date;
  /** The number of ticks. */
  count: number;
}

/** The state of a schedule. */
export interface ScheduleInfo {
  /** As given to `put`. */
  calendar: string;
  /** Empty for UTC. */
  timeZone: string;
  /** The queue that receives the jobs. */
  queue: string;
  /** Whether ticks are skipped until `resume`. */
  paused: boolean;
  /** `ok`, `paused`, `refused`, `late`, `failing`, `missed`, `waiting` or `overlapping`. */
  state: string;
  /** The next five ticks. Empty while it is paused. */
  next: Date[];
  /** The missed ticks that were neither run nor dismissed, oldest first. */
  missed: MissedTicks[];
}

/** Enqueues a job at each tick of a calendar. No tick is enqueued twice. */
export class Schedule {
  readonly #calls: Calls;

  /** @internal */
  constructor(
    calls: Calls,
    /** The name that was given to `client.schedule`. */
    readonly name: string,
  ) {
    this.#calls = calls;
  }

  /**
   * Creates or changes the schedule. A repeat changes nothing, and a paused schedule stays paused,
   * so every process can call this at its start.
   *
   * `calendar` is a cron expression such as `0 3 * * MON-FRI`, or `@daily` or `@every 90s`. A
   * malformed one throws a `RefusedError`. `queue` and `payload` are as for `enqueue`.
   */
  async put(calendar: string, queue: string, payload: unknown, ...rest: [options?: ScheduleOptions]): Promise<void> {
    const options = optionsOf("put", rest, SCHEDULE_OPTIONS);
    const { timeZone: time_zone, noOverlap: no_overlap } = options;
    const grace_ms = millisOr(options.grace, "grace");
    const job = newJob(payload, options);
    await this.#change("put", options, { calendar, queue, job, time_zone, no_overlap, grace_ms });
  }

  /** Reads the schedule; `undefined` if it does not exist. */
  async get(...rest: [options?: CallOptions]): Promise<ScheduleInfo | undefined> {
    const options = optionsOf("get", rest, CALL_OPTIONS);
    type Range = Record<"first_unix_ms" | "last_unix_ms" | "count", string>;
    type Got = Omit<ScheduleInfo, "timeZone" | "next" | "missed"> & {
      time_zone: string;
      next_unix_ms: string[];
      missed: Range[];
    };
    const date = (ms: string) => new Date(Number(ms));
    try {
      const { schedule } = await this.#calls.active.read<{ schedule: Got }>(
        "/v1/schedules:get",
        { name: this.name },
        options,
      );
      const { calendar, time_zone: timeZone, queue, paused, state, next_unix_ms } = schedule;
      const missed = schedule.missed.map((range) => ({
        first: date(range.first_unix_ms),
        last: date(range.last_unix_ms),
        count: Number(range.count),
      }));
      return { calendar, timeZone, queue, paused, state, next: next_unix_ms.map(date), missed };
    } catch (error) {
      if (error instanceof NotFoundError) return undefined;
      throw error;
    }
  }

  /** Skips all ticks until `resume`. Throws a `NotFoundError` if the schedule does not exist. */
  async pause(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("pause", rest, CALL_OPTIONS);
    await this.#change("pause", options);
  }

  /** Continues from now. Throws a `NotFoundError` if the schedule does not exist. */
  async resume(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("resume", rest, CALL_OPTIONS);
    await this.#change("resume", options);
  }

  /**
   * Enqueues the job now, even during a pause, and returns its id. With `noOverlap`, that may be an
   * unfinished earlier job. Throws a `NotFoundError` if the schedule does not exist.
   */
  async run(...rest: [options?: RunOptions]): Promise<string> {
    const options = optionsOf("run", rest, RUN_OPTIONS);
    const { at, force, signal } = options;
    // Without its time, the call would add a job that belongs to no tick.
    const at_unix_ms = "at" in options ? unixMillis(at as Instant, "at") : undefined;
    if (at_unix_ms !== undefined && at_unix_ms < 0) throw new InvalidError("at: no tick is before 1970");

    const body = { at_unix_ms, force };
    return (await this.#change<{ job: { id: string } }>("run", { signal }, body)).job.id;
  }

  /** Gives up all missed ticks. Throws a `NotFoundError` if the schedule does not exist. */
  async dismiss(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("dismiss", rest, CALL_OPTIONS);
    await this.#change("dismiss", options);
  }

  /** Deletes the schedule, but not its jobs. Succeeds even if it does not exist. */
  async delete(...rest: [options?: CallOptions]): Promise<void> {
    const options = optionsOf("delete", rest, CALL_OPTIONS);
    await this.#change("delete", options);
  }

  #change<T>(verb: string, options?: CallOptions, body?: Body): Promise<T> {
    return this.#calls.active.change(`/v1/schedules:${verb}`, { name: this.name, ...body }, options);
  }
}
