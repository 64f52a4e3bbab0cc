//! Deliberate bugs. `tests/it` requires that each is found.

use crate::disk::DiskBug;
use tenure_machine::{Machine, Txn};
use tenure_replica::Sabotage;

/// A deliberate bug in a run, to test that a check finds it. Bugs that only change a request or a
/// reply are in the tests: see `Options`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The disks break their guarantees.
    Disk(DiskBug),
    /// A bug inside the member.
    Inside(Sabotage),
    /// A door answers linearizable reads from the state of its member.
    SkipReadIndex,
    /// A member that believes that it leads answers renewals at once.
    RenewAtOnce,
    /// A door retries for its caller, without a request id.
    RepeatForward,
    /// One member's clock runs twice as fast as the others.
    FastClock,
    /// A door treats a request that it sees again as a new one.
    ForgetReplies,
    /// The newest bytes of every log are cut off while the members are down.
    CutLogs,
    /// An older copy of its directory is restored whenever a member is down.
    OldDirectories,
    /// Clients learn that a write is done before the member has said so.
    EarlyReplies,
    /// A door publishes contents that break the schema.
    SkipSchema,
    /// Only one member does what a leader does by itself.
    OneRunner,
    /// The door of the tree keeps a connection open after a lost write, and reuses its number.
    SkipLostWrite,
    /// The door of the tree hands out the changes of a poll after its replies.
    LateEvents,
}

/// A request at the door of a member, before it is submitted.
pub struct ApiRequest<'a> {
    pub machine: &'a Machine,
    /// The time of day at the member.
    pub wall_ms: u64,
    /// Counted from 1.
    pub attempt: u32,
    pub txn: &'a mut Txn,
    /// Requests to submit before it.
    pub first: Vec<Txn>,
}
