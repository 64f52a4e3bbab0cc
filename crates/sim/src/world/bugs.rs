//! Deliberate bugs. `tests/it` requires that each is found.

use crate::disk::DiskBug;
use tenure_machine::{Machine, Txn};

/// A deliberate bug in a run, to test that a check finds it. Bugs that only change a request or a
/// reply are in the tests: see `Options`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The disks break their guarantees.
    Disk(DiskBug),
    /// A bug inside the member. Release builds have none.
    #[cfg(debug_assertions)]
    Inside(tenure_replica::Sabotage),
    /// The API layer serves linearizable reads from its member's local state.
    SkipReadIndex,
    /// A member that believes it is the leader accepts renewals without confirming its leadership.
    RenewAtOnce,
    /// The API layer retries a request for its caller, without a request id.
    RepeatForward,
    /// One member's clock runs twice as fast as the others.
    FastClock,
    /// The API layer treats a retried request as a new one.
    ForgetReplies,
    /// The newest bytes of every log are cut off while the members are down.
    CutLogs,
    /// An older copy of its directory is restored whenever a member is down.
    OldDirectories,
    /// A write is acknowledged to its client before the member has completed it.
    EarlyReplies,
    /// The API layer publishes configuration that violates its schema.
    SkipSchema,
    /// Schedules and health checks run only while one particular member leads; other leaders skip
    /// them.
    OneRunner,
    /// The ZooKeeper API keeps a connection open after a lost write, and reuses the write's number.
    SkipLostWrite,
    /// The ZooKeeper API emits watch events after the replies from the same poll of the member,
    /// instead of before.
    LateEvents,
    /// A majority of empty directories founds a cluster.
    BootstrapWithMajority,
}

/// A request in a member's API layer, before it is submitted. An injected bug may modify it.
pub struct ApiRequest<'a> {
    pub machine: &'a Machine,
    /// The member's wall-clock time.
    pub wall_ms: u64,
    /// Which attempt of the call this is, starting at 1.
    pub attempt: u32,
    pub txn: &'a mut Txn,
    /// Extra transactions to submit before this request.
    pub first: Vec<Txn>,
}
