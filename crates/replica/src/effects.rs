//! What a member returns: answers, changes, messages, jobs, and its status.

use crate::clock::Millis;
use crate::job::Job;
use crate::peer::PeerStats;
use std::fmt;
use tenure_machine::{Change, MemberId, MemberRecord, Overload, Rejection, Reply, SessionId, SessionToken, Ticket};

/// The results of one poll. The caller hands the changes to watchers before it sends the replies,
/// and empties the lists.
#[derive(Debug, Default)]
pub struct Effects {
    /// In (revision, index) order.
    pub changes: Vec<Change>,
    pub completions: Vec<(Ticket, Completion)>,
    /// The whole state was replaced by a snapshot of another member. `changes` do not say what
    /// happened in between, so watchers must be brought up to date from the state.
    pub restored: bool,
    /// Jobs to run in order, on another thread than the member.
    pub jobs: Vec<Job>,
    /// When to poll again at the latest. Poll sooner if something arrives.
    pub wake_at: Option<Millis>,
}

/// Proof that `Member::handle_messages` has begun a round, which `Member::work` then finishes.
#[derive(Debug)]
#[must_use]
pub struct PollToken {
    pub(crate) at: Millis,
    /// Consensus ticks that were due.
    pub(crate) ticks: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Completion {
    /// Committed, on disk and applied, or refused by apply.
    Done(Reply),
    /// Neither success nor failure: leadership was lost while the request was in progress.
    Unknown,
    /// It was not applied and will not be.
    Refused(AdmissionError),
    /// `Member::machine` now contains every write that was answered before this read arrived.
    ReadReady,
    Renewed(Result<Renewal, Rejection>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub session: SessionId,
    pub token: SessionToken,
    pub ttl_ms: u64,
}

/// Why a request was not accepted. Nothing of it was or will be done.
#[derive(Clone, Debug, PartialEq)]
pub enum AdmissionError {
    /// More requests wait for the next poll than is allowed.
    Overloaded,
    /// This member knows no leader that a majority follows.
    NoQuorum,
    Memory(Overload),
    /// The transaction costs more than one transaction may. Apply would refuse it with the same
    /// message.
    TooExpensive(Box<Rejection>),
    DiskFull,
    TooLarge {
        bytes: usize,
        max: usize,
    },
    Stopping,
    /// The cluster has not reached the behaviour version that the request needs: a member of an
    /// older release could not read it.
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
            // The state machine would refuse it with the same message.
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
    /// Writes that need space are refused until there is room again. Then the alarm ends by itself.
    DiskFull { free: u64, reserve: u64 },
    /// The job will be retried. Meanwhile the log grows.
    JobFailed { job: &'static str, reason: String },
    /// An older snapshot was loaded, or none, with the log since then. Ends with the next snapshot.
    SnapshotDamaged { file: String, offset: u64, reason: String },
    /// The end of the log was cut off: a write that a crash had interrupted, or a flipped bit in
    /// the last batch.
    TornTail { file: String, offset: u64 },
    /// The clock of another member differs by this much. That only affects times that people read.
    ClockSkew { member: String, ms: i64 },
    /// This member and another cannot talk to each other, and why.
    Peer { member: String, reason: String },
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DiskFull { free, reserve } => {
                write!(
                    f,
                    "the disk of the data directory is full: {} are free, less than the reserve of {}; make room there or enlarge it. Until then the member accepts only requests that free space or change the members",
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
    /// Zero until the first entry is applied.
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
    /// All members in the table, including this one.
    pub members: Vec<PeerStatus>,
    /// Whether there was contact with a majority within an election timeout, as far as this member
    /// can know.
    pub has_quorum_contact: bool,
    pub transferring_leadership: bool,
    /// The snapshot that is being fetched: how many bytes have arrived, and its length.
    pub snapshot_progress: Option<(u64, u64)>,
    pub disk_free: u64,
    pub log_file_bytes: u64,
    pub log_segments: usize,
    pub snapshot_index: u64,
    pub snapshot_bytes: u64,
    pub snapshot_running: bool,
    /// Transactions that wait for the next poll, and entries that are proposed but not decided.
    pub queued: usize,
    pub proposed: usize,
    /// Callers that wait for a reply, including waits for locks.
    pub waiting: usize,
    pub leader_changes: u64,
    /// Messages that no correct member would send.
    pub refused_messages: u64,
    pub alarms: Vec<Alarm>,
}

/// Another member, or this one, as this member sees it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The role that it should have. `Status::voters` and `Status::learners` have the current
    /// roles.
    pub record: MemberRecord,
    /// Whether it is connected, and has sent something lately.
    pub is_connected: bool,
    pub last_contact_ms: Option<u64>,
    /// Up to which index its log equals the leader's. Only the leader knows.
    pub matched: Option<u64>,
    /// What it last reported about itself.
    pub stats: Option<PeerStats>,
    pub skew_ms: i64,
}
