export type { Attempt } from "./once/record.js";
export type { CallOptions, ClientOptions } from "./transport/calls.js";
export { Client } from "./client.js";
export type { EndedJob, StepOutcome } from "./jobs/cleanup.js";
export type { Duration, Instant, Wait } from "./transport/duration.js";
export {
  EnqueueManyError,
  type EnqueueOptions,
  type EnqueueOutcome,
  type JobOptions,
  type NewJob,
} from "./jobs/enqueue.js";
export {
  AttemptEndedError,
  CompactedError,
  ConflictError,
  DeadlockError,
  DeniedError,
  DuplicateError,
  FailedError,
  FencedError,
  HeldError,
  InFlightError,
  InvalidError,
  JobFailedError,
  LimitError,
  LostError,
  MismatchError,
  NeedsReconcileError,
  NotFoundError,
  NotRetainedError,
  RefusedError,
  Reject,
  RetryableError,
  SessionExpiredError,
  StoreUnavailableError,
  TenureError,
  UnavailableError,
  UnknownError,
} from "./transport/errors.js";
export type { FailsWith } from "./once/failures.js";
export { Follower, type FollowOptions } from "./primitives/follower.js";
export { Job } from "./jobs/job.js";
export { Snooze } from "./jobs/job-failure.js";
export type { EnqueuedJob, JobHandle, ResultOptions, SendOutcome } from "./jobs/job-handle.js";
export type { DroppedValue, JobState, JobStatus } from "./jobs/job-result.js";
export type { CampaignOptions } from "./leases/campaign.js";
export type { WriteOptions } from "./leases/fence.js";
export type { Leader } from "./primitives/leader.js";
export { LockGuard, type LockOptions } from "./leases/lock.js";
export type { Entry, PutOptions, Requirements } from "./primitives/key-values.js";
export {
  effectKey,
  type IdempotentOptions,
  type Middleware,
  type SettledResponse,
  storeAfter,
} from "./web/middleware.js";
export { Counter } from "./primitives/counter.js";
export {
  type CreatePoolOptions,
  type GiveBackOptions,
  Pool,
  type ReservationInfo,
  type Sales,
} from "./primitives/pool.js";
export type { Once, OnceOptions } from "./once/once.js";
export type { IdempotencyKey } from "./once/keys.js";
export {
  addToOutbox,
  type OutboxOptions,
  type OutboxRow,
  type OutboxWriter,
  type PostgresClient,
} from "./jobs/outbox.js";
export { retryableIfRefused } from "./once/outcome.js";
export type { QueueSettings } from "./jobs/queue-settings.js";
export type { Health, Registration } from "./primitives/registration.js";
export { pickInstance, type RegisterOptions, type Registry } from "./primitives/registry.js";
export type { ServiceInstance } from "./primitives/instances.js";
export { Reservation, type ReserveOptions } from "./primitives/reservation.js";
export type { MissedTicks, RunOptions, Schedule, ScheduleInfo, ScheduleOptions } from "./jobs/schedule.js";
export { Session, type SessionOptions } from "./leases/session.js";
export { Settings, type SettingsOptions } from "./primitives/settings.js";
export type { Settlement, UnknownAttempt } from "./once/settle.js";
export { stopSignal } from "./transport/signals.js";
export type { StepOptions } from "./jobs/steps.js";
export type { Change, Condition, Transaction, TransactionResult } from "./primitives/transaction.js";
export type { TlsOptions } from "./transport/connections.js";
export type { Watch, WatchEvent, WatchOptions } from "./primitives/watch.js";
export type { Handler, WorkerOptions, WorkStats } from "./jobs/worker.js";
