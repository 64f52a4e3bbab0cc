//! Queues of jobs: each job is delivered to one worker at a time, until a worker acknowledges it.
//!
//! # Deliveries
//!
//! A worker has a job for a limited time, its visibility, and can extend it. The receipt of a
//! delivery is the id of the job and a token, which is the revision of the commit. Only the newest
//! receipt of a job counts. Any other is refused with FENCED and the state of the job.
//!
//! If the visibility ends without a word from the worker, the job is delivered again. That happens
//! at the first entry whose stamp reaches the end. An attempt counts from its delivery on, so a job
//! that kills its workers ends as a dead letter.
//!
//! A late acknowledgement counts until the job is delivered again or cancelled, even if the job is
//! dead by then: otherwise a job that succeeds slowly would run until it has no attempts left. Late
//! heartbeats, failures and releases are refused. A transaction cannot use a late receipt once the
//! group of the job has moved on, because its other operations would take effect out of order.
//!
//! # Order
//!
//! - A receiver that waits gets a job in the very commit that makes it ready.
//! - Higher priorities go first. But of 21 deliveries in a row, at least one goes to the job of a
//!   lower priority that has waited longest.
//! - Jobs of one group are delivered in the order in which they were enqueued, whatever their delay
//!   or priority.
//! - Tenants with ready jobs take turns by their weights.
//!
//! # Duplicates
//!
//! Within the scope of its key a job has no duplicate. Keys are compared byte by byte.
//!
//! # Limits
//!
//! A job may run twice, if its worker was slow or cut off: let the effect check the token or a
//! key. If a caller disconnects during a delivery, that attempt is used up, and the job is
//! delivered again after its visibility.
//!
//! # Modules
//!
//! - `job`: new jobs, and the names and ids in requests
//! - `enqueue`, `receive` and `finish`: the life of a job
//! - `ordering`: its place among the others
//! - `settings` and `admin`: calls for operators
//! - `reads`: reads

mod admin;
pub(crate) mod enqueue;
mod finish;
pub(crate) mod job;
mod ordering;
pub(crate) mod reads;
mod receive;
mod settings;
