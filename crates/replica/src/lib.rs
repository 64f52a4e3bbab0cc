//! One member of Tenure: consensus, log and snapshots. Events go in, effects come out.
//!
//! # What it is for
//!
//! A member turns the requests of callers into entries of a log that a majority has on disk, and
//! applies the entries to the state machine. It reads no clock, draws no random numbers, starts no
//! thread and opens no socket: the caller provides time, random bytes and a directory. So the
//! server and the simulator run the same code.
//!
//! # Guarantees
//!
//! A reply is sent only after its outcome is committed and on disk. That outcome survives any
//! crash; otherwise the member names the damaged file and refuses to start.
//!
//! A caller that gets no reply, or `Unknown`, does not know the outcome. With a request id it can
//! retry, and nothing is done twice.
//!
//! # Requirements
//!
//! The directory has one owner at a time, jobs run in order, and the process stops after a `Fault`.
//!
//! # Where to start reading
//!
//! `member/mod.rs` is the main loop. `log.rs`, `snapshot.rs` and `record_file.rs` implement the
//! three kinds of files, and `sessions.rs` the leader's session deadlines. Only this crate uses the
//! consensus library.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod address;
mod backup;
mod clock;
mod config;
mod disk;
mod effects;
mod fault;
mod free_space;
mod health;
mod history;
mod identity;
mod job;
mod log;
mod member;
mod peer;
mod raft_storage;
mod record;
pub mod record_file;
mod scrub;
mod sessions;
mod skipped_entries;
mod snapshot;

pub use address::{is_loopback, is_unspecified};
pub use backup::{
    Backup, BackupError, RecordSource, RestoreOptions, backup_part, count_lost_results,
    create_from_import, read_blocks, revocation_part,
};
pub use clock::Millis;
#[cfg(debug_assertions)]
pub use config::Sabotage;
pub use config::{AutoCompact, Config, Join};
pub use disk::Disk;
pub use effects::{
    AdmissionError, Alarm, Completion, Effects, PeerStatus, PollToken, Renewal, Role, Status,
};
pub use fault::{Fault, OpenError};
pub use health::{Health, HealthLevel, Problem, ProblemKind};
pub use history::Epoch;
pub use identity::{
    CALLED_FILE, FILE as IDENTITY_FILE, FORK_ACCEPTED_FILE, FORKED_FILE, RETIRED_FILE, owner_of,
    read_name,
};
pub use job::{Job, JobResult, run_job};
pub use log::{LOSS_ACCEPTED_FILE, TORN_LOG_FILE, is_spare_file};
pub use member::{
    Member, RecordPin, TTL_QUERY, is_member_file, is_unused, join_digest, removals_to_keep,
    retirement_reason,
};
pub use peer::{
    DataLoss, HeartbeatKind, Hello, Lane, PeerRefusal, PeerStats, RefusalKind, RejoinRequest,
    RejoinResponse, heartbeat_kind,
};
pub use skipped_entries::{
    ApplyObserver, LogEntry, LogLookup, find_entry, is_skipped, skip_entry, unskippable_reason,
};
pub use tenure_machine::{Ticket, revision_at};
