//! Jobs: queues, schedules, steps, waits and workers.
//!
//! `receive_loop.rs` fetches jobs, and `worker.rs` runs the handler of each one. `attempt.rs` has
//! the rules of that run.

pub(crate) mod abandoned_handlers;
pub(crate) mod attempt;
pub(crate) mod cleanup;
pub(crate) mod delivery;
pub(crate) mod enqueue_many;
pub(crate) mod handle;
pub(crate) mod job_failure;
#[cfg(feature = "json")]
pub(crate) mod outbox;
pub(crate) mod patches;
pub(crate) mod queue;
pub(crate) mod receive_loop;
pub(crate) mod schedule;
pub(crate) mod step;
pub(crate) mod wait;
pub(crate) mod worker;
