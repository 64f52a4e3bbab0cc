//! Leases and locks: what this process may rely on, and for how long.
//!
//! `lease.rs` computes the deadline, `session.rs` renews it, and `lock.rs` builds on sessions.
//! `campaign.rs` takes a lock again after each loss, and `fence.rs` adds locks to their writes.

pub(crate) mod campaign;
pub(crate) mod fence;
pub(crate) mod hints;
pub(crate) mod job_lease;
pub mod lease;
pub(crate) mod lock;
pub(crate) mod session;
pub(crate) mod tracked_lock;
