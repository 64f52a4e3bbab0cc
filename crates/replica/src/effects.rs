//! The outputs of a member: request completions, changes, messages, jobs, and its status.

use crate::clock::Millis;
use crate::job::Job;
use crate::peer::PeerStats;
use std::fmt;
use tenure_machine::{
    BackupForkState, Change, FinishedRecord, MemberId, MemberRecord, MemoryLevel, Overload,
    Rejection, Reply, SessionId, SessionToken, Ticket, format_size as size,
};

/// The results of one poll. The driver must deliver the changes to watchers before it sends the
/// replies, and must empty the lists.
#[derive(Debug, Default)]
pub struct Effects {
    /// The applied changes, in (revision, index) order.
    pub changes: Vec<Change>,
    pub completions: Vec<(Ticket, Completion)>,
    /// Whether `changes` lacks its end, so that watchers must catch up from the state. Either
    /// another member's snapshot has replaced the state, or there were too many changes.
    pub restored: bool,
    /// Disk jobs that the driver must run in order, on a separate thread.
    pub jobs: Vec<Job>,
    /// Lines for the log of the process, about trouble that the member has resolved by itself.
    pub notices: Vec<String>,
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
    /// Like `Done`, but the reply refers to results in the record store. The driver reads them, and
    /// resolves the reply with them and with `records`.
    NeedsStore {
        reply: Reply,
        records: Vec<FinishedRecord>,
    },
    /// Neither success nor failure: leadership was lost while the request was in progress.
    Unknown,
    /// The request was not applied and never will be.
    Refused(AdmissionError),
    /// A linearizable read may run: `Member::machine` now contains every write that was
    /// acknowledged before the read arrived.
    ReadReady,
    Renewed(Result<Renewal, Rejection>),
    /// The result of `Member::read_records`. Unless it is final, a later try may find more.
    Records {
        records: Vec<FinishedRecord>,
        is_final: bool,
    },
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
    /// The disk still has space for everything but new idempotency records.
    DiskFullForRecords,
    /// The request replays a result that this member cannot read, or fetch from a peer, right now.
    ResultUnavailable,
    /// The states of the voters differ, and none has a majority.
    StatesDiffer,
    /// The cluster was restored, and fewer voters have started than it waits for.
    AwaitingMembers,
    TooLarge {
        bytes: usize,
        max: usize,
    },
    Stopping,
    /// The request needs a higher cluster version (feature level) than the cluster has reached,
    /// so a member of an older release could not decode it.
    NotYet {
        cluster_version: u16,
    },
}

impl fmt::Display for AdmissionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overloaded => write!(f, "too many requests are waiting; try again later"),
            Self::NoQuorum => write!(
                f,
                "Tenure's members have no leader: they are electing one, or this member cannot \
                 reach a majority"
            ),
            Self::AwaitingMembers => {
                write!(f, "this restored cluster waits for more members: see `tenure status`")
            }
            Self::Memory(overload) => write!(f, "{overload}"),
            Self::TooExpensive(rejection) => write!(f, "{rejection}"),
            Self::DiskFull => {
                write!(f, "the disk is nearly full: only requests that free space are accepted")
            }
            Self::DiskFullForRecords => write!(
                f,
                "the disk is too full for new idempotency records: enlarge it, or delete records; \
                 replays and all other requests still work"
            ),
            Self::ResultUnavailable => write!(
                f,
                "a stored result is missing or damaged on this member, and no other member has \
                 supplied it yet: try again, and see `tenure status`"
            ),
            Self::StatesDiffer => write!(
                f,
                "writes are refused, because no majority of the members has the same state: see \
                 `tenure status`, and choose a state with `tenure member keep NAME`"
            ),
            Self::TooLarge { bytes, max } => {
                write!(f, "the request has {bytes} bytes; the limit is {max}")
            }
            Self::Stopping => write!(f, "the member is stopping"),
            // Use the same message as the state machine's own rejection of this request.
            Self::NotYet { cluster_version } => {
                write!(f, "{}", Rejection::NotYetSupported { cluster_version: *cluster_version })
            }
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
    /// The state is approaching the hard memory limit, or has reached it. `level` is never
    /// `Normal`. `largest` names what uses the memory. For `full_in_s`, see `Status`.
    Memory { level: MemoryLevel, used: u64, limit: u64, largest: String, full_in_s: Option<u64> },
    /// The table of remembered requests is full, so most requests with a new id are refused.
    RequestIdsFull { limit: u64 },
    /// This member has no space for new idempotency records, because less than `reserve` is free.
    DiskFullForRecords { free: u64, reserve: u64 },
    /// A record file, and a number of others, are missing or damaged and not repaired yet.
    ResultsMissing { file: String, others: usize, error: Option<String> },
    /// The disk will be full soon.
    DiskLow { free: u64, reserve: u64 },
    /// Most of the latest syncs of the log took at least `ms`.
    SlowDisk { ms: u64 },
    /// An operator-supplied certificate expires soon, or has expired.
    Certificate { file: String, at: String, has_expired: bool },
    /// The audit log cannot be written.
    AuditLog { is_required: bool },
    /// A background disk job failed and will be retried. Meanwhile the log keeps growing.
    JobFailed { job: &'static str, reason: String },
    /// A file other than a record file is damaged, and not repaired yet.
    FileDamaged { file: String, offset: u64, reason: String },
    /// The end of the log was truncated at startup, because of a write that a crash interrupted or
    /// damage to the last batch. `last_index` is the last entry that was kept.
    TornTail { file: String, offset: u64, last_index: u64, is_sole_voter: bool },
    /// The log may lack acknowledged entries since it was truncated. The member cannot vote without
    /// the `absent` voters. `data_dir` is `None` once an operator has accepted the loss.
    LogIncomplete { absent: Vec<String>, data_dir: Option<String> },
    /// Another member's clock differs from ours by `ms`. This only affects times that are displayed
    /// to people.
    ClockSkew { member: String, ms: i64 },
    /// This member cannot communicate with a peer, for the given reason.
    Peer { member: String, reason: String },
    /// A connected peer has sent a message of a known type that this release cannot read.
    UnreadableMessage { member: String, release: String, message: &'static str },
    /// The state of a peer differs from the majority's, so that peer stops. The alarm clears when
    /// the peer is removed. `releases` has the peer's release and this member's, if they differ.
    Diverged { member: String, releases: Option<(String, String)> },
    /// The states of the voters differ, and none has a majority, so writes are refused. Each group
    /// has the names of the voters with one state.
    StatesDiffer { groups: Vec<Vec<String>> },
    /// This member has an empty log or a copy, and waits for the `absent` initial members.
    FirstStart { absent: Vec<String>, is_restore: bool },
    /// This member has no data, and founds no cluster for this reason.
    NotFounded { reason: String },
    /// The restored cluster accepts no writes until this many more voters have started.
    AwaitingMembers { missing: u32 },
    /// This restored cluster of `voters` waits for an operator, because the old one serves again.
    OldCluster { voters: u32 },
    /// This restored cluster holds new work back until an operator resumes it.
    Restored,
    /// A `settle` function has recently kept new work from beginning, in the settle period.
    Settling,
    /// A chain of a continuous backup has entries that the cluster lacks.
    BackupForked {
        location: String,
        chain: String,
        cluster_token: String,
        state: BackupForkState,
        /// The location of another backup, which has not compared its history yet.
        uncompared: Option<String>,
    },
    /// A peer cannot use its data directory, and cannot rejoin without a person.
    RejoinRefused { member: String, reason: String },
    /// A peer has applied entries that this member's cluster lacks.
    Fork { member: String },
    /// This member has no majority, and has applied entries that the `others` lack.
    OwnFork { others: Vec<String>, data_dir: String },
    /// Two running processes have copies of one data directory.
    Duplicate { member: String },
    /// This single member refuses requests, because a member of another cluster dials it by name.
    SecondCluster { caller: String },
    /// A continuous backup has not reported progress for minutes. `error` is its last one, if any.
    BackupStale { name: String, error: String },
    /// A continuous backup has failed its verification, or cannot store or delete bases.
    BackupFailed { name: String, error: String },
    /// This member cannot read or write the record store. `cause` refers to the store as "it".
    RecordStore { cause: String, refuses_calls: bool },
}

/// Follows each hint that would restore one member's state, which may itself be an old copy.
pub(crate) const PREFER_BACKUP: &str =
    "If a continuous backup has later writes (`tenure backup list`), restore that instead";

impl fmt::Display for Alarm {
    /// Describes the problem to an operator, and says what to do about it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DiskFull { free, reserve } => {
                write!(
                    f,
                    "the disk of the data directory is full: {} are free, less than the reserve of \
                     {}; free some space there or enlarge it. Until then the member accepts only \
                     requests that free space or change the members",
                    size(*free),
                    size(*reserve)
                )
            }
            Self::Memory { level, used, limit, largest, full_in_s } => {
                let (state, next) = match level {
                    MemoryLevel::Normal | MemoryLevel::Filling => {
                        ("is filling up", "it is full for new data")
                    }
                    MemoryLevel::DataRefused => {
                        ("is full for new data", "sessions and locks are refused too")
                    }
                    MemoryLevel::Full => ("is full, even for new sessions and locks", ""),
                };
                write!(
                    f,
                    "the memory {state}: {} of the limit of {} are used, mostly by {largest}",
                    size(*used),
                    size(*limit)
                )?;

                match full_in_s {
                    _ if *level == MemoryLevel::Full => {}
                    Some(seconds) => {
                        write!(f, "; at the current rate, {next} in about {}", duration(*seconds))?
                    }
                    None => write!(f, "; it is not growing now")?,
                }
                write!(f, ". Delete data, shorten its retention, or raise --memory-hard-limit")
            }
            Self::RequestIdsFull { limit } => {
                write!(
                    f,
                    "all {limit} slots for request ids are taken, so requests with a new id are \
                     refused until older ids expire, after ten minutes. Make the clients number \
                     their requests instead of sending a UUID with each"
                )
            }
            Self::DiskFullForRecords { free, reserve } => write!(
                f,
                "the disk of the data directory is too full for new idempotency records: {} are \
                 free, and they need {}; free some space there or enlarge it. New records are \
                 refused unless a majority of the voters has space for them",
                size(*free),
                size(*reserve)
            ),
            Self::ResultsMissing { file, others, error } => write!(
                f,
                "{file}{} is missing or damaged{}, and no other member has supplied its results: \
                 start any member that is down, or copy the file from a restored backup. The work \
                 does not run again",
                if *others > 0 { format!(" (like {others} more)") } else { String::new() },
                error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default()
            ),
            Self::DiskLow { free, reserve } => write!(
                f,
                "the disk of the data directory is nearly full: {} are free, and writes stop at \
                 {}; free some space there or enlarge it",
                size(*free),
                size(*reserve)
            ),
            Self::SlowDisk { ms } => write!(
                f,
                "the disk of the data directory is slow: a sync takes {ms} ms; give the member a \
                 faster disk. If it leads, every write waits for it until it hands over to a voter \
                 with a clearly faster disk"
            ),
            Self::Certificate { file, at, has_expired: true } => {
                write!(
                    f,
                    "the certificate in {file} has expired at {at}, and others refuse it: replace \
                     it"
                )
            }
            Self::Certificate { file, at, has_expired: false } => {
                write!(f, "the certificate in {file} expires at {at}: replace it before then")
            }
            Self::AuditLog { is_required } => {
                let effect =
                    if *is_required { "this member refuses changes" } else { "lines are lost" };
                write!(f, "the audit log cannot be written, so {effect}: check its disk")
            }
            Self::JobFailed { job, reason } => {
                write!(f, "{job} failed and will be retried: {reason}")
            }
            Self::FileDamaged { file, offset, reason } => {
                write!(
                    f,
                    "{file} is damaged at byte {offset} ({reason}); the member is repairing it \
                     from memory, so keep it running. If this lasts, check that the cluster has a \
                     leader, and that the disk has space for a snapshot"
                )
            }
            Self::TornTail { file, offset, last_index, is_sole_voter } => write!(
                f,
                "the log was cut at byte {offset} of {file}, after entry {last_index}, because its \
                 last write is incomplete or damaged. {}",
                if *is_sole_voter {
                    "If a crash interrupted that write, it was never acknowledged. If the disk \
                     damaged it later, its changes are lost, and its fencing tokens will be issued \
                     again"
                } else {
                    "This is normal after a power loss. If another member has that write, this one \
                     gets it back"
                }
            ),
            Self::LogIncomplete { absent, .. } if absent.is_empty() => {
                write!(
                    f,
                    "the end of the log was cut off, so this member cannot lead until it has \
                     caught up"
                )
            }
            Self::LogIncomplete { absent, data_dir: None } => {
                write!(
                    f,
                    "the loss of the end of the log is accepted, but a majority is still needed: \
                     start {}",
                    absent.join(" or ")
                )
            }
            Self::LogIncomplete { absent, data_dir: Some(data_dir) } => write!(
                f,
                "the end of the log was cut off, and may have held an acknowledged write. This \
                 member waits for {0}, which may have the only copy: start {0}. If that is \
                 impossible, accept that the write may be lost and its fencing tokens issued \
                 again. To do so, run this on the machine of the waiting member: `tenure log \
                 accept-loss --data-dir {1}`",
                absent.join(" and "),
                shell_word(data_dir)
            ),
            Self::ClockSkew { member, ms } => {
                let seconds = ms.unsigned_abs() / 1000;
                let direction = if *ms > 0 { "ahead of" } else { "behind" };
                write!(f, "the clock of member `{member}` is {seconds} s {direction} this one")
            }
            Self::Diverged { member, releases: Some((theirs, own)) } => write!(
                f,
                "member `{member}` has stopped, because its release {theirs} applies the log \
                 differently than the majority: start it with release {own}, and report the bug"
            ),
            Self::Diverged { member, releases: None } => write!(
                f,
                "the state of member `{member}` differs from the majority's, so it has stopped: \
                 keep its files for a bug report. If it does not rejoin by itself, run `tenure \
                 member replace {member} NEW-NAME --peer HOST:PORT`"
            ),
            Self::StatesDiffer { groups } => {
                let choice = |names: &Vec<String>| {
                    let first = names.first().map_or("NAME", String::as_str);
                    format!("`tenure member keep {first}` for the state of {}", names.join(" and "))
                };
                write!(
                    f,
                    "no majority of the members has the same state, so writes are refused: start \
                     any voter that is down. Otherwise back up each state with `tenure backup save \
                     --stale FILE`, which `tenure restore` can bring back, and run {}",
                    groups.iter().map(choice).collect::<Vec<_>>().join(", or ")
                )
            }
            Self::NotFounded { reason } => {
                write!(f, "this member is empty, and founds no cluster, because {reason}")
            }
            Self::AwaitingMembers { missing } => write!(
                f,
                "this restored cluster accepts no writes until {missing} more of its members have \
                 started. If you have restored on several machines, keep only one of the copies. \
                 Run `tenure member add NAME --peer HOST:PORT` there for each other member, and \
                 start these with empty directories. Servers of `consul agent` only need to start. \
                 For a smaller cluster, stop all other copies for good, and run `tenure member \
                 expect N`"
            ),
            Self::OldCluster { voters } => write!(
                f,
                "the old cluster has served since this restore, so this copy accepts no writes, \
                 and retires no member. To keep the old cluster and its newer writes, stop this \
                 copy, and start its machine as a member of the old cluster, with an empty \
                 directory. To give those writes up, so that their work can run again, run `tenure \
                 member expect {voters} --accept-loss` at this copy, once it has a leader"
            ),
            Self::Restored => write!(
                f,
                "the cluster was restored from a backup, and lacks every later change, so new work \
                 waits. First compare its jobs, keys, pools and counters with your own records of \
                 that period. `tenure backup mark-done` names the jobs and keys that had finished, \
                 `tenure pool take POOL UNITS --key KEY --repair` records a lost sale, \
                 and `tenure counter set COUNTER VALUE --repair` corrects a counter. Then run \
                 `tenure backup resume`. A clone needs no comparison, and only that command if it \
                 should work"
            ),
            Self::BackupForked {
                location,
                chain,
                cluster_token,
                state: BackupForkState::OfEarlierCluster,
                ..
            } => write!(
                f,
                "this cluster has started empty where the backup at {location} has followed cluster \
                 {chain}, whose finished work could run again, so new work waits. If the members \
                 have started with the wrong directory, start them with the right one. If the data \
                 is lost, stop all members, move their directories away, run `tenure restore {} \
                 --chain {} --data-dir DIR --name NAME --cluster-token {} --replace`, and start the \
                 members. To start afresh instead, run `tenure backup accept-loss`, and give the \
                 backup a new location. The old backup stays as it is",
                shell_word(location),
                shell_word(chain),
                shell_word(cluster_token)
            ),
            Self::Settling => write!(
                f,
                "the cluster has lost its newest writes, so new work first asks its `settle` \
                 function, which cannot decide yet. That usually ends once no request from before \
                 the loss can still reach your provider. Only if you have made sure that no lost \
                 work is retried, run `tenure backup settle-period 0s`"
            ),
            Self::BackupForked { location, chain, state: BackupForkState::OfClone, .. } => write!(
                f,
                "a clone of this cluster's disks has stored its own writes in the backup at \
                 {location}, as chain {chain}. Do not restore that chain: this cluster would forget \
                 its own work, and run it again. Stop the clone's backup, or give it another \
                 location. Then run `tenure backup accept-loss`, which only ends this alarm, and \
                 lets that chain expire"
            ),
            Self::BackupForked {
                location, chain, state: BackupForkState::OfLaterRestore, ..
            } => {
                write!(
                    f,
                    "a later restore of this cluster has stored its own writes in the backup at \
                     {location}, as chain {chain}. If that restore has replaced this cluster, stop \
                     these members, because they can repeat its work. If it was a drill, stop its \
                     backup, or give it another location. Then run `tenure backup accept-loss`, \
                     which only ends this alarm, and lets that chain expire"
                )
            }
            Self::BackupForked { location, chain, cluster_token, state, uncompared } => {
                f.write_str(match state {
                    BackupForkState::HoldsWork => {
                        "the backup has writes that the members lack, so finished work could run \
                         again, and new work waits. Either they have started from old copies of \
                         their disks, or a clone of their disks has started first. Either remedy \
                         ends all sessions, with their locks."
                    }
                    _ => {
                        "the backup has writes that this cluster lacks, and its log says why. \
                         Unless a clone or a drill has made them, finished work can run again."
                    }
                })?;
                if let Some(other) = uncompared {
                    write!(f, " First start the backup to {other}, which may have even more.")?;
                }
                if chain.is_empty() {
                    write!(
                        f,
                        " Several histories have such writes, and one may be a clone's. `tenure \
                         backup list {}` shows them: as CHAIN, choose the one that ends when \
                         production lost its data.",
                        shell_word(location)
                    )?;
                }

                write!(
                    f,
                    " To get those writes back, stop all members, move their directories away, run \
                     `tenure restore {} --chain {} --data-dir DIR --name NAME --cluster-token {} \
                     --replace`, and start the members. That command says if it would forget newer \
                     writes. To give the writes up, although their work may repeat, run `tenure \
                     backup accept-loss`. If a clone has made them, stop its backup, and give them \
                     up",
                    shell_word(location),
                    shell_word(if chain.is_empty() { "CHAIN" } else { chain }),
                    shell_word(cluster_token)
                )
            }
            Self::FirstStart { absent, is_restore: true } => write!(
                f,
                "this member waits for {0}, because a restored cluster begins with all listed \
                 members: start {0}, restored or empty. If that is impossible, and the old cluster \
                 is gone, restore a majority, and start each of those members with \
                 --bootstrap-with-majority. Never give that flag to an empty member, which could \
                 found an empty cluster, and remove it once they serve",
                absent.join(" and ")
            ),
            Self::FirstStart { absent, is_restore: false } => write!(
                f,
                "this member waits for {0}, because a first start needs all listed members: start \
                 {0}. Only if this cluster has never run, --bootstrap-with-majority lets a \
                 majority begin",
                absent.join(" and ")
            ),
            Self::RejoinRefused { member, reason } => {
                write!(
                    f,
                    "member `{member}` cannot use its data directory, and cannot rejoin, because \
                     {reason}"
                )
            }
            Self::Fork { member } => write!(
                f,
                "member `{member}` has applied writes that the other members lack, for example \
                 because they were started from old copies of their disks. Finished work may run \
                 again, and fencing tokens may repeat. To go back to its state, save it with \
                 `tenure backup save --stale FILE` at `{member}`, stop all members, and `tenure \
                 restore` it into an empty directory. {PREFER_BACKUP}. To give up the member's \
                 writes, run `tenure log accept-loss --data-dir DIR` on its machine"
            ),
            Self::OwnFork { others, data_dir } => write!(
                f,
                "this member has applied writes that {} lack, and they have applied others, so it \
                 keeps its files until you choose. To go back to its state, save it with `tenure \
                 backup save --stale FILE`, stop all members, and `tenure restore` it into an \
                 empty directory. {PREFER_BACKUP}. To give up the member's writes, run this on its \
                 machine: `tenure log accept-loss --data-dir {}`",
                others.join(" and "),
                shell_word(data_dir)
            ),
            Self::Duplicate { member } => write!(
                f,
                "two processes run as member `{member}`, with copies of one data directory. The \
                 process that started later is refused: stop it, and delete its directory"
            ),
            Self::SecondCluster { caller } => write!(
                f,
                "requests are refused, because member `{caller}` of another cluster expects this \
                 member at its address, so this may be a second cluster by mistake. If this member \
                 had lost its directory, stop it, move the new directory away, and start it with \
                 --cluster. Otherwise correct its address in the other cluster"
            ),
            Self::BackupStale { name, error } => write!(
                f,
                "backup `{name}` is more than 3 minutes behind{}: check `tenure backup run`. If it \
                 has been shut down for good, run `tenure backup forget` with its name",
                if error.is_empty() { String::new() } else { format!(" ({error})") }
            ),
            Self::BackupFailed { name, error } => write!(
                f,
                "backup `{name}` has failed ({error}): see the log of `tenure backup run`, and \
                 save a file elsewhere with `tenure backup save`"
            ),
            Self::RecordStore { cause, refuses_calls: true } => {
                write!(
                    f,
                    "new idempotency keys, and retries of old ones, are refused: they need the \
                     record store, but {cause}"
                )
            }
            Self::RecordStore { cause, refuses_calls: false } => {
                write!(
                    f,
                    "no call is refused, but no records move to the record store, because {cause}"
                )
            }
            Self::UnreadableMessage { member, release, message } => write!(
                f,
                "member `{member}` (release {release}) sends `{message}` messages that this member \
                 cannot read, so it ignores them: run the same release on both, and report the bug"
            ),
            Self::Peer { member, reason } => {
                write!(f, "no connection with member `{member}`: {reason}")
            }
        }
    }
}

fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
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
    /// The number of idempotency records on disk, and the size of their files.
    pub archived_records: u64,
    pub record_file_bytes: u64,
    /// Since the start: the bytes that scrubbing has verified, and the files that were repaired.
    pub scrubbed_bytes: u64,
    pub repaired_files: u64,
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
    /// The seconds until new data is refused, at the growth rate of the last minutes. Once it is
    /// refused, the seconds until sessions and locks are. `None` if the state is not growing.
    pub memory_full_in_s: Option<u64>,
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
    /// Whether the member is the leader, or responds to it and keeps up with its log.
    pub is_synced: bool,
    pub last_contact_ms: Option<u64>,
    /// The highest index up to which the peer's log matches the leader's. Only available on the
    /// leader.
    pub matched: Option<u64>,
    /// The stats that the peer last reported about itself.
    pub stats: Option<PeerStats>,
    /// Whether a backup process of an older release follows the member's log.
    pub has_older_backup: bool,
    pub skew_ms: i64,
    /// The checksum of a voter's state, while no majority has the same one. `None` at other times,
    /// and for an absent voter.
    pub checksum: Option<u64>,
}
