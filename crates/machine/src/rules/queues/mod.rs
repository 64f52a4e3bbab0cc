//! Queues of jobs: each job is delivered to one worker at a time, until a worker acknowledges it.
//!
//! # Deliveries
//!
//! A worker has a job for a limited time, the visibility timeout, and can extend it. The receipt of
//! a delivery is the id of the job and a token, which is the revision of the commit. Only the
//! newest receipt of a job is valid. Any other is refused with FENCED and the state of the job.
//!
//! If the visibility timeout ends before the worker reports back, the job is delivered again. That
//! happens at the first entry whose log time reaches the timeout. An attempt is counted at
//! delivery, so a job that crashes its workers ends as a dead letter. The jobs that have run
//! beside it do not: repeated expiries get the backoff, and last attempts run one at a time.
//!
//! A job should not go to a caller that is gone. So a wait without a request id ends with its
//! connection, its member, or the leader's term. If a response is lost all the same, the receiver's
//! next numbered call says so, and the job is released.
//!
//! A delivery that has expired or was abandoned can still be acknowledged, even if the job is dead
//! by then: otherwise a job that succeeds slowly would run until it has no attempts left. If
//! another worker has the job, it is done when that delivery ends, so that its group never has two
//! jobs running. Late heartbeats, failures and releases are refused. A transaction needs the newest
//! receipt, and cannot use it once the group has moved on, because its other operations would take
//! effect out of order.
//!
//! # Order
//!
//! - A receiver that waits gets a job in the very commit that makes it ready.
//! - Higher priorities are delivered first. But at least one in 21 consecutive deliveries is the
//!   lower-priority job that has waited longest.
//! - Jobs of one group are delivered in the order in which they were enqueued, whatever their delay
//!   or priority.
//! - Tenants with ready jobs are served by weighted round robin.
//!
//! # Duplicates
//!
//! An idempotency key stays used after its job has ended: see `work_keys.rs`. A merge key only
//! lasts until its job starts or ends. Both are compared byte by byte.
//!
//! # Limits
//!
//! A delivery reserves the memory for its end. While memory is short, fewer jobs are delivered at a
//! time, and large results, progress reports and the history of deliveries are not stored.
//!
//! A job may run twice, if its worker was slow or cut off: let the effect check the token or a
//! key. If a caller misses a delivery and does not call again within the visibility timeout, that
//! attempt is used up.
//!
//! # Modules
//!
//! - `job`: new jobs, and the names and ids in requests
//! - `enqueue`, `receive` and `finish`: the life cycle of a job
//! - `steps`: the parts of a job that each run once
//! - `step_changes`: stops a job whose handler has changed its steps or waits without saying so
//! - `patches`: the changes that a handler declares
//! - `progress`: what a job's steps mean for its attempts and its time to live
//! - `children`: work whose key is derived from a job's effect key
//! - `dead_letters`: which dead jobs stay, and which have been overtaken in their group
//! - `waits`: the parts of a job that end by a value from outside, or after a time
//! - `cleanups` and `step_outcomes`: the job that follows a bad end, and what it can find out
//! - `lost_jobs`: jobs that have run in a period that a restore has lost
//! - `selector`: finds a job by its id or its key
//! - `ordering`: the order in which jobs are delivered
//! - `rates`: the rate limits of a queue and of its tenants
//! - `settings` and `admin`: calls for operators
//! - `reads`: reads of queues and jobs

mod admin;
mod children;
mod cleanups;
mod dead_letters;
pub(crate) mod enqueue;
mod finish;
pub(crate) mod job;
pub(super) mod lost_jobs;
mod ordering;
mod patches;
mod progress;
mod rates;
pub(crate) mod reads;
mod receive;
mod selector;
mod settings;
mod step_changes;
mod step_outcomes;
pub(super) mod steps;
mod used_records;
mod waits;
