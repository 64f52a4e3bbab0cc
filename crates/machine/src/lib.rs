//! The replicated state machine of Tenure. It decides everything, and does no IO.
//!
//! Entries of the log go in; changes and replies come out. Equal logs give equal states, replies
//! and changes on every member, whatever its flags, its clock or its release. So the code here has
//! no clock, no randomness, no threads and no hash order: time is the stamp of an entry, random ids
//! are drawn by the proposer and carried in the log, and every map is ordered.
//!
//! A transaction applies as a whole or not at all. A refused one only changes the table of
//! remembered requests. A remembered request is answered again, but never run again.
//!
//! The `replica` crate makes the log durable and gets it agreed on. It hands in each entry once and
//! in order, with the bytes that were proposed.
//!
//! # Layers
//!
//! Each layer only knows those before it: `types` and `entry`, `tables`, `state` and `commit`,
//! `rules`, and last `apply`, `query` and the snapshots.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod commit;
mod entry;
mod excerpt;
mod import;
mod query;
mod restore;
mod rules;
mod snapshot;
mod state;
mod tables;
mod tallies;
mod types;
mod watched;

pub use apply::Fault;
pub use entry::calls::{Answer, Call, Found, Frame, Framed, Look};
pub use entry::codec::{DecodeError, MAX_DEPTH};
pub use entry::command::*;
pub use entry::consul;
pub use entry::record::{Meta, Record};
pub use entry::refusal::{Refusal, RefusalCode, check_name, check_token, either};
pub use entry::reply::*;
pub use entry::request_id::{RequestId, id_made_by, request_id, session_id, uuid};
pub use entry::tree::*;
pub use entry::wait::{CanWait, Wait};
pub use excerpt::Excerpt;
pub use import::Import;
pub use query::{Counts, Overload};
pub use restore::revision_at;
pub use rules::access::checks::{Asker, Names};
pub use rules::configs::{ROLLOUT_ALL, check_config_key, check_instance};
pub use rules::consul::reads::{Listed, Populated};
pub use rules::counters::SEQUENCE_MAX;
pub use rules::pages::page_limit;
pub use rules::queues::reads::JobCounts;
pub use rules::reads::View as Looking;
pub use rules::registry::NOT_CHECKED;
pub use rules::registry::reads::{ProbedInstance, check_get};
pub use rules::room::Usage;
pub use rules::schedules::DueSchedule;
pub use rules::tree::acl_allows;
pub use snapshot::Loader;
pub use state::{BEHAVIOUR, LockCounts, Machine, Memory, MemoryLimits, Position};
pub use tables::keys::{ChangeSlice, Cost};
pub use tables::locks::{HoldInfo, HoldMode, LockInfo, PERMITS_MAX, Permits, WaiterInfo};
pub use tables::members::MEMBERS_MAX;
pub use tables::requests::{crowded, forgotten_with};
pub use tables::rights::{Known, Rights, Verb};
pub use tables::schema::{
    Access, AccessMode, Config, ConfigCandidate, ConfigSchema, ConfigVersion, Counter, Health, Hold, HoldState,
    IdempotencyRecord, Instance, JOB_STATES, Job, Kind, LOCKS, LockEvent, LockEventKind, LockEvents, Namespace, Object,
    Pool, Pulse, Queue, ROOT, RecordState, Right, Role, SESSIONS, Schedule, Sequence, Service, Stored, Trouble, User,
    is_busy, kind_of,
};
pub use tables::sessions::{SessionInfo, SessionThing, ThingKind};
#[cfg(debug_assertions)]
pub use tables::steps::steps_taken;
pub use tables::waits::OnDeadlock;
pub use tallies::{BEGIN_OUTCOMES, FENCED_KINDS, Tallies, WAIT_BOUNDS_MS, WaitTally};
/// The messages of the native API.
pub use tenure_wire::tenure::v1;
pub use types::*;
pub use watched::{Seen, SharedLock};
