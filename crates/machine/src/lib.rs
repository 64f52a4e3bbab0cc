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
mod import;
mod metrics;
mod query;
mod restore;
mod rules;
mod snapshot;
mod snapshot_items;
mod state;
mod tables;
mod types;
mod watched;

pub use apply::Fault;
pub use entry::calls::{Call, CallEnvelope, CallMessage, CallReply, Query, QueryReply};
pub use entry::codec::{DecodeError, MAX_DEPTH};
pub use entry::command::*;
pub use entry::consul;
pub use entry::record::{Meta, Record};
pub use entry::reply::*;
pub use entry::request_id::{RequestId, derive_id, request_id, session_id, uuid};
pub use entry::rule_error::{RuleError, RuleErrorCode, check_name, check_token, text_or_bytes_field};
pub use entry::tree::*;
pub use entry::wait::{CanWait, Wait};
pub use import::Import;
pub use metrics::{BEGIN_OUTCOMES, FENCED_KINDS, MachineMetrics, WAIT_BOUNDS_MS, WaitHistogram};
pub use query::{Counts, Overload};
pub use restore::revision_at;
pub use rules::access::checks::{NameSet, PrincipalRef};
pub use rules::configs::{ROLLOUT_ALL, check_config_key, check_instance};
pub use rules::consul::reads::{NodeEntry, ServiceEntry};
pub use rules::counters::SEQUENCE_MAX;
pub use rules::pages::page_limit;
pub use rules::queues::reads::JobCounts;
pub use rules::quota::Usage;
pub use rules::reads::QueryContext;
pub use rules::registry::NOT_CHECKED;
pub use rules::registry::reads::{ProbedInstance, check_get};
pub use rules::schedules::DueSchedule;
pub use rules::tree::acl_allows;
pub use snapshot::SnapshotLoader;
pub use snapshot_items::SnapshotItem;
pub use state::{BEHAVIOUR, LockCounts, Machine, Memory, MemoryLimits, Position};
pub use tables::keys::{ChangeSlice, Cost};
pub use tables::locks::{HoldInfo, HoldMode, LockInfo, PERMITS_MAX, Permits, WaiterInfo};
pub use tables::members::MEMBERS_MAX;
pub use tables::permissions::{PermissionSet, UserAuth, Verb};
pub use tables::requests::{forgotten_with_session, too_many_retries};
pub use tables::schema::{
    Access, AccessMode, CheckDeadline, Config, ConfigCandidate, ConfigSchema, ConfigVersion, Counter, Health, Hold,
    HoldState, IdempotencyRecord, Instance, JOB_STATES, Job, Kind, LOCKS, LockEvent, LockEventKind, LockEvents,
    Namespace, Object, Permission, Pool, Queue, ROOT, RecordState, Role, SESSIONS, Schedule, Sequence, Service, Stored,
    TickFailure, User, is_busy, kind_of,
};
pub use tables::sessions::{ResourceKind, SessionInfo, SessionResource};
#[cfg(debug_assertions)]
pub use tables::steps::steps_taken;
pub use tables::waits::OnDeadlock;
/// The messages of the native API.
pub use tenure_wire::tenure::v1;
pub use types::*;
pub use watched::{SharedLock, WatchedValue};
