// The settings of a queue, which apply to all its workers.

import type { KnownOptions } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions } from "../transport/calls.js";
import { type Duration, millisOr } from "../transport/duration.js";

/** The settings for `configureQueue`. Those that are left out stay the same. */
export interface QueueSettings {
  /**
   * The most deliveries in any `ratePeriod`, over all workers and including retries. They are
   * spread evenly. Default: 0, which means no limit.
   */
  rateLimit?: number | undefined;
  /** The period of `rateLimit`: 100 ms to one day. Default: 1 s. */
  ratePeriod?: Duration | undefined;
  /**
   * Like `rateLimit`, for each tenant on its own. A tenant at its limit delays no other, and jobs
   * without a tenant have no such limit. Default: 0, which means no limit.
   */
  tenantRateLimit?: number | undefined;
  /** The period of `tenantRateLimit`: 100 ms to one day. Default: 1 s. */
  tenantRatePeriod?: Duration | undefined;
  /** How many jobs can run at once. Default: 0, which means no limit. */
  inFlight?: number | undefined;
  /** How many jobs of one tenant can run at once. Default: 0, which means no limit. */
  tenantInFlight?: number | undefined;
  /** The number of attempts before a job becomes a dead letter: 1 to 1,000. Default: 20. */
  maxAttempts?: number | undefined;
  /** The pause after a job's first failure, which doubles after each further one. Default: 5 s. */
  backoffFirst?: Duration | undefined;
  /** The longest pause between attempts: at most a day. Default: 1 hour. */
  backoffMax?: Duration | undefined;
  /** How soon another worker gets a job if its worker dies: 1 s to 12 hours. Default: 30 s. */
  visibility?: Duration | undefined;
  /** How long a job and its result are kept after its end: at most 30 days. Default: one day. */
  retention?: Duration | undefined;
  /** How many done jobs and their results are kept: at most 1,000,000. Default: 10,000. */
  doneMax?: number | undefined;
  /** A dead job holds up its group until it is retried, cancelled or purged. Default: false. */
  deadBlocksGroup?: boolean | undefined;
  /**
   * Preview. Another queue, which gets a cleanup for each job that ends badly: see `job.ended`.
   * `null` removes the setting. Default: none.
   */
  cleanup?: string | null | undefined;
  /** Stops or resumes the deliveries. Default: false. */
  paused?: boolean | undefined;
}

/** @internal */
export const QUEUE_OPTIONS: KnownOptions<QueueSettings & CallOptions> = {
  ...CALL_OPTIONS,
  rateLimit: "other",
  ratePeriod: "other",
  tenantRateLimit: "other",
  tenantRatePeriod: "other",
  inFlight: "other",
  tenantInFlight: "other",
  maxAttempts: "other",
  backoffFirst: "other",
  backoffMax: "other",
  visibility: "other",
  retention: "other",
  doneMax: "other",
  deadBlocksGroup: "boolean",
  cleanup: "other",
  paused: "boolean",
};

const DURATIONS = ["ratePeriod", "tenantRatePeriod", "backoffFirst", "backoffMax", "visibility", "retention"];

/** The settings in the JSON of the API. */
export function wireSettings(settings: QueueSettings): Body {
  const fields = Object.entries(settings).map(([name, value]) => {
    if (name === "cleanup" && value === null) return [name, ""];

    const field = name.replace(/[A-Z]/g, "_$&").toLowerCase();
    return DURATIONS.includes(name) ? [`${field}_ms`, millisOr(value, name)] : [field, value];
  });
  return Object.fromEntries(fields);
}
