export type { Attempt } from "./attempt.js";
export type { CallOptions, ClientOptions } from "./calls.js";
export { Client } from "./client.js";
export type { Duration, Wait } from "./duration.js";
export type { EnqueueOptions, JobOptions } from "./enqueue.js";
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
} from "./errors.js";
export type { FailsWith } from "./failures.js";
export { Job, Snooze } from "./job.js";
export type { EnqueuedJob, JobHandle, ResultOptions, SendOutcome } from "./job-handle.js";
export type { JobState, JobStatus } from "./job-result.js";
export { LockGuard, type LockOptions } from "./lock.js";
export type { Entry, PutOptions, Requirements } from "./keys.js";
export { effectKey, type IdempotentOptions, type Middleware, type SettledResponse, storeAfter } from "./middleware.js";
export { Counter, Pool } from "./numbers.js";
export type { Once, OnceOptions } from "./once.js";
export type { IdempotencyKey } from "./once-keys.js";
export { retryableIfRefused } from "./outcome.js";
export type { QueueSettings } from "./queue-settings.js";
export type { RegisterOptions, Registration, Registry, ServiceInstance } from "./registry.js";
export { Reservation, type ReserveOptions } from "./reservation.js";
export type { Schedule, ScheduleInfo, ScheduleOptions } from "./schedule.js";
export { Session, type SessionOptions } from "./session.js";
export { Settings, type SettingsOptions } from "./settings.js";
export type { Settlement, UnknownAttempt } from "./settle.js";
export { stopSignal } from "./signals.js";
export type { StepOptions } from "./steps.js";
export type { Change, Condition, Transaction, TransactionResult } from "./transaction.js";
export type { TlsOptions } from "./transport.js";
export type { Watch, WatchEvent, WatchOptions } from "./watch.js";
export type { Handler, WorkerOptions, WorkStats } from "./worker.js";
