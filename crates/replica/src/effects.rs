//! The outputs of a member: request completions, changes, messages, jobs, and its status.

use crate::clock::Millis;
use crate::job::Job;
use crate::peer::PeerStats;
use std::fmt;
use tenure_machine::{Change, MemberId, MemberRecord, Overload, Rejection, Reply, SessionId, SessionToken, Ticket};

/// The results of one poll. The driver must deliver the changes to watchers before it sends the
/// replies, and must empty the lists.
#[derive(Debug, Default)]
pub struct Effects {
    /// The applied changes, in (revision, index) order.
    pub changes: Vec<Change>,
    pub completions: Vec<(Ticket, Completion)>,
    /// Whether the whole state was replaced by another member's snapshot. `changes` then omits the
    /// entries that the snapshot covers, so watchers must catch up from the state.
    pub restored: bool,
    /// Disk jobs that the driver must run in order, on a separate thread.
    pub jobs: Vec<Job>,
    /// The latest time for the next poll. The driver should poll sooner if an event arrives.
    pub wake_at: Option<Millis>,
}

/// Proof that `Member::handle_messages` has started a poll, which `Member::propose_and_apply` then
/// finishes.
#[derive(Debug)]
#[must_use]
pub struct PollToken {
    pub(crate) at: Millis,
    /// The number of Raft ticks that were due at the start of the poll.
    pub(crate) ticks: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Completion {
    /// The transaction is committed, on disk and applied. The state machine's reply may be a
    /// rejection.
    Done(Reply),
    /// Neither success nor failure: leadership was lost while the request was in progress.
    Unknown,
    /// The request was not applied and never will be.
    Refused(AdmissionError),
    /// A linearizable read may run: `Member::machine` now contains every write that was
    /// acknowledged before the read arrived.
    ReadReady,
    Renewed(Result<Renewal, Rejection>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub session: SessionId,
    pub token: SessionToken,
    pub ttl_ms: u64,
}

/// Why a member did not accept a request. The request had no effect and never will.
#[derive(Clone, Debug, PartialEq)]
pub enum AdmissionError {
    /// Too many requests are queued for the next poll.
    Overloaded,
    /// This member has no contact with a leader that a majority follows.
    NoQuorum,
    Memory(Overload),
    /// The transaction exceeds the cost limit for one transaction. The state machine would reject
    /// it with the same message.
    TooExpensive(Box<Rejection>),
    DiskFull,
    TooLarge {
        bytes: usize,
        max: usize,
    },
    Stopping,
    /// The request needs a higher behaviour version (feature level) than the cluster has reached,
    /// so a member of an older release could not decode it.
    NotYet {
        behaviour: u16,
    },
}

impl fmt::Display for AdmissionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overloaded => write!(f, "too many requests are waiting; try again later"),
            Self::NoQuorum => write!(f, "no leader with a majority is known"),
            Self::Memory(overload) => write!(f, "{overload}"),
            Self::TooExpensive(rejection) => write!(f, "{rejection}"),
            Self::DiskFull => write!(f, "the disk is nearly full: only requests that free space are accepted"),
            Self::TooLarge { bytes, max } => write!(f, "the request has {bytes} bytes; the limit is {max}"),
            Self::Stopping => write!(f, "the member is stopping"),
            // Use the same message as the state machine's own rejection of this request.
            Self::NotYet { behaviour } => write!(f, "{}", Rejection::NotYetSupported { behaviour: *behaviour }),
        }
    }
}

impl std::error::Error for AdmissionError {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Candidate,
    Follower,
}

/// A problem that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// The disk is nearly full, so writes that need space are refused. The alarm clears once enough
    /// space is free.
    DiskFull { free: u64, reserve: u64 },
    /// A background disk job failed and will be retried. Meanwhile the log keeps growing.
    JobFailed { job: &'static str, reason: String },
    /// A snapshot file is damaged, so the state was rebuilt from an older snapshot (or none) and
    /// the log. The alarm clears with the next snapshot.
    SnapshotDamaged { file: String, offset: u64, reason: String },
    /// The end of the log was truncated at startup, because of a write that a crash interrupted or
    /// a flipped bit in the last batch.
    TornTail { file: String, offset: u64 },
    /// Another member's clock differs from ours by `ms`. This only affects times that are displayed
    /// to people.
    ClockSkew { member: String, ms: i64 },
    /// This member cannot communicate with a peer, for the given reason.
    Peer { member: String, reason: String },
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DiskFull { free, reserve } => {
                write!(
                    f,
                    "the disk of the data directory is full: {} are free, less than the reserve of {}; free some space there or enlarge it. Until then the member accepts only requests that free space or change the members",
                    size(*free),
                    size(*reserve)
                )
            }
            Self::JobFailed { job, reason } => write!(f, "{job} failed and will be retried: {reason}"),
            Self::SnapshotDamaged { file, offset, reason } => {
                write!(
                    f,
                    "{file} is damaged at byte {offset} ({reason}); an older state was loaded, and the log since then"
                )
            }
            Self::TornTail { file, offset } => {
                write!(f, "the log was cut at byte {offset} of {file}, where a crash had torn it")
            }
            Self::ClockSkew { member, ms } => {
                let (by, how) = (ms.unsigned_abs() / 1000, if *ms > 0 { "ahead of" } else { "behind" });
                write!(f, "the clock of member `{member}` is {by} s {how} this one")
            }
            Self::Peer { member, reason } => write!(f, "no connection with member `{member}`: {reason}"),
        }
    }
}

fn size(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} bytes"),
        1_024..0x10_0000 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

#[derive(Clone, Debug)]
pub struct Status {
    pub member: MemberId,
    pub name: String,
    /// The cluster id. Zero until the first entry is applied.
    pub cluster: u64,
    pub issuer: [u8; 16],
    pub storage: [u8; 16],
    pub role: Role,
    pub leader: Option<MemberId>,
    pub term: u64,
    pub committed: u64,
    pub applied: u64,
    pub first_index: u64,
    pub last_index: u64,
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    /// All members in the membership table, including this one.
    pub members: Vec<PeerStatus>,
    /// Whether this member was in contact with a majority within the last election timeout,
    /// directly or through its leader.
    pub has_quorum_contact: bool,
    pub transferring_leadership: bool,
    /// The progress of a snapshot download: bytes received, and total length.
    pub snapshot_progress: Option<(u64, u64)>,
    pub disk_free: u64,
    pub log_file_bytes: u64,
    pub log_segments: usize,
    pub snapshot_index: u64,
    pub snapshot_bytes: u64,
    pub snapshot_running: bool,
    /// The number of transactions queued for the next poll. `proposed` counts the entries proposed
    /// but not yet applied.
    pub queued: usize,
    pub proposed: usize,
    /// The number of callers waiting for a reply, including lock waiters.
    pub waiting: usize,
    pub leader_changes: u64,
    /// The number of invalid peer messages received, which no correct member would send.
    pub refused_messages: u64,
    pub alarms: Vec<Alarm>,
}

/// The status of one cluster member, as seen from this member.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The member's row in the membership table, with its desired role. `Status::voters` and
    /// `Status::learners` have the current roles.
    pub record: MemberRecord,
    /// Whether the peer is connected and has sent a message recently.
    pub is_connected: bool,
    pub last_contact_ms: Option<u64>,
    /// The highest index up to which the peer's log matches the leader's. Only available on the
    /// leader.
    pub matched: Option<u64>,
    /// The stats that the peer last reported about itself.
    pub stats: Option<PeerStats>,
    pub skew_ms: i64,
}
