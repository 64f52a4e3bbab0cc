//! The whole state of the machine.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::entry::command::{Limit, SessionApi};
use crate::metrics::MachineMetrics;
use crate::release::Feature;
use crate::tables::all_keys::AllKeys;
use crate::tables::blocks::RunningSnapshot;
use crate::tables::counts::ByNamespace;
use crate::tables::history::{ChangeRing, Checksums, CompactionMarks, RevisionTimes};
use crate::tables::locks::Locks;
use crate::tables::members::Members;
use crate::tables::memory::Tier;
use crate::tables::objects::Objects;
use crate::tables::outages::Outages;
use crate::tables::requests::Requests;
use crate::tables::schema::{ObjectKey, Recovery, Rollbacks, Stored, is_busy, kind_of};
use crate::tables::sessions::{Session, Sessions};
use crate::tables::waits::Waits;
use crate::types::*;

/// The log position of the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub index: Index,
    pub term: Term,
}

/// Counts of lock events since this member started, for metrics. Not part of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockCounts {
    /// Deadlocks that were found.
    pub deadlocks: u64,
    /// Deadlock searches that were abandoned at their cost limit.
    pub searches_given_up: u64,
}

/// Limits of the accounted memory. They are flags of one member, and apply never reads them: the
/// leader copies its hard limit into the state, as `Limit::MemoryBytes`. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The memory usage above which history is compacted sooner.
    pub soft: u64,
    /// The memory usage that no write may exceed. See `Tier` for what is refused earlier.
    pub hard: u64,
}

impl MemoryLimits {
    /// The usage above which finished work should be dropped, before writes have to be refused.
    /// `None` without a limit.
    pub(crate) fn reclaim_threshold(&self) -> Option<u64> {
        [self.soft, self.hard - self.hard / 4].into_iter().filter(|limit| *limit > 0).min()
    }
}

/// Accounted memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The total accounted memory.
    pub used: u64,
    /// What compaction could free: old versions of keys, and the ring of changes.
    pub history: u64,
    /// Live keys with their values.
    pub records: u64,
    pub soft: u64,
    pub hard: u64,
}

/// How close the state is to the hard memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryLevel {
    Normal = 0,
    /// All writes still succeed.
    Filling = 1,
    /// New records and jobs are refused, and soon other new data. Sessions, locks and overwrites
    /// still work.
    DataRefused = 2,
    /// New sessions and locks are refused too.
    Full = 3,
}

impl Memory {
    /// The bytes that compaction cannot free. Unlike `used`, they are equal on all members.
    pub fn lasting(&self) -> u64 {
        self.used - self.history
    }

    pub fn level(&self) -> MemoryLevel {
        let levels = [MemoryLevel::Full, MemoryLevel::DataRefused, MemoryLevel::Filling];
        let is_reached =
            |level: &MemoryLevel| self.bytes_until(*level).is_some_and(|left| left.contains(&0));
        levels.into_iter().find(is_reached).unwrap_or(MemoryLevel::Normal)
    }

    /// By how many bytes `lasting` and `used` can grow until a level is reached. `None` without a
    /// limit. `used` has higher thresholds, because history is usually compacted long before.
    pub fn bytes_until(&self, level: MemoryLevel) -> Option<[u64; 2]> {
        let ceiling = |tier: Tier| tier.ceiling(self.hard) - self.margin();
        let [lasting, used] = match level {
            MemoryLevel::Normal => [0, 0],
            // Finished work is kept up to 75%, so a healthy state may stay there for ever.
            MemoryLevel::Filling => [self.hard / 100 * 77, self.hard / 100 * 80],
            MemoryLevel::DataRefused => [Tier::Traffic, Tier::Data].map(ceiling),
            MemoryLevel::Full => [Tier::Coordination, Tier::Release].map(ceiling),
        };
        (self.hard > 0)
            .then(|| [lasting.saturating_sub(self.lasting()), used.saturating_sub(self.used)])
    }

    /// Whether a new key with a large value would be refused.
    pub fn refuses_keys(&self) -> bool {
        self.hard > 0 && self.used + self.margin() > Tier::Data.ceiling(self.hard)
    }

    /// The size of a large request. A refused request adds nothing, so usage stops up to that far
    /// below a ceiling.
    fn margin(&self) -> u64 {
        (self.hard / 64).min(2 << 20)
    }
}

/// The replicated state machine.
pub struct Machine {
    pub(crate) position: Position,
    pub(crate) revision: Revision,
    pub(crate) stamp: LogTime,
    pub(crate) wall: WallTime,
    pub(crate) leaderless_ms: u64,
    pub(crate) outages: Outages,
    pub(crate) cluster_version: u16,
    pub(crate) cluster: u64,
    pub(crate) issuer: [u8; 16],
    /// The values of the limits, indexed by the limit's number minus one.
    pub(crate) limits: [u64; Limit::ALL.len()],
    /// The total amount by which restores from backup have advanced the counters, to avoid
    /// reissuing numbers. Counters of new objects start after this value; see `restore.rs`.
    pub(crate) gap: u64,
    /// Like `gap`, for the sequential children of new znodes.
    pub(crate) first_znode_sequence: i32,
    /// The first revision after the newest restore, or zero.
    pub(crate) restored_at: Revision,
    pub(crate) recovery: Recovery,
    pub(crate) rollbacks: Rollbacks,
    /// etcd's compacted revision, which is -1 before the first compaction and can become 0.
    pub(crate) compact_floor: i64,
    pub(crate) keys: AllKeys,
    pub(crate) sessions: Sessions,
    pub(crate) locks: Locks,
    pub(crate) waits: Waits,
    pub(crate) objects: Objects,
    pub(crate) requests: Requests,
    pub(crate) ring: ChangeRing,
    /// The recent changes of frequently changing object kinds (see `is_busy`). They are not in
    /// snapshots, so after a restart of the member their watchers must start anew.
    pub(crate) busy_ring: ChangeRing,
    pub(crate) members: Members,
    pub(crate) marks: CompactionMarks,
    pub(crate) sums: Checksums,
    /// The recent expensive work of each user, in logical bytes: see `budget.rs`.
    pub(crate) work_debts: BTreeMap<Box<str>, u64>,
    /// The last report of each continuous backup, sorted by name: see `backups.rs`.
    pub(crate) backups: Vec<tenure_wire::tenure::v1::BackupStatus>,
    /// The cost of the deadlock searches in the current log entry: see `deadlocks.rs`.
    pub(crate) deadlock_search_cost: (Index, usize),
    // The fields below are local to this member and not replicated. They never affect the result of
    // `apply`.
    pub(crate) memory_limits: MemoryLimits,
    pub(crate) snapshot: Option<RunningSnapshot>,
    pub(crate) lock_counts: LockCounts,
    pub(crate) metrics: MachineMetrics,
    pub(crate) times: RevisionTimes,
    /// The newest cluster version that this member supports.
    pub(crate) supported_version: u16,
    /// Per user, the requests that access control would have denied, had it not been in observe
    /// mode.
    pub(crate) would_refuse: Mutex<BTreeMap<Box<str>, u64>>,
}

impl Default for Machine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self {
            position: Position::default(),
            revision: Revision(1),
            stamp: LogTime(0),
            wall: WallTime(0),
            leaderless_ms: 0,
            outages: Outages::default(),
            cluster_version: 0,
            cluster: 0,
            issuer: [0; 16],
            limits: Limit::ALL.map(Limit::default_value),
            gap: 0,
            first_znode_sequence: 0,
            restored_at: Revision(0),
            recovery: Recovery::default(),
            rollbacks: Rollbacks::default(),
            compact_floor: -1,
            keys: AllKeys::default(),
            sessions: Sessions::default(),
            locks: Locks::default(),
            waits: Waits::new(),
            objects: Objects::default(),
            requests: Requests::new(),
            ring: ChangeRing::new(),
            busy_ring: ChangeRing::busy(Revision(0)),
            members: Members::default(),
            marks: CompactionMarks::default(),
            sums: Checksums::new(Index(0), 0),
            work_debts: BTreeMap::new(),
            backups: Vec::new(),
            memory_limits: MemoryLimits::default(),
            snapshot: None,
            lock_counts: LockCounts::default(),
            deadlock_search_cost: (Index(0), 0),
            metrics: MachineMetrics::default(),
            times: RevisionTimes::default(),
            supported_version: crate::release::supported_version(),
            would_refuse: Mutex::default(),
        }
    }

    /// The value of a limit that is part of the state.
    pub fn limit(&self, limit: Limit) -> u64 {
        self.limits[limit as usize - 1]
    }

    /// The last entry that was applied or skipped.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Log time of the last entry.
    pub fn stamp(&self) -> LogTime {
        self.stamp
    }

    /// The leader's wall-clock time at the last entry, and the total time that the cluster had
    /// spent without a leader by then.
    pub fn wall(&self) -> (WallTime, u64) {
        (self.wall, self.leaderless_ms)
    }

    /// Log time plus the time without a leader.
    pub fn age(&self) -> Age {
        Age(self.stamp.0.saturating_add(self.leaderless_ms))
    }

    /// How long before the newest entry something happened, including the time without a leader.
    /// This is for display: the clock that measures that time can jump.
    pub fn ms_ago(&self, event: LogTime) -> u64 {
        self.stamp.0.saturating_sub(event.0).saturating_add(self.outages.ms_after(event))
    }

    /// Like [`Self::ms_ago`], for an event that was `log_ms` of log time ago.
    pub(crate) fn with_outages(&self, log_ms: u64) -> u64 {
        self.ms_ago(LogTime(self.stamp.0.saturating_sub(log_ms)))
    }

    /// The cluster version under which log entries are currently applied.
    pub fn cluster_version(&self) -> u16 {
        self.cluster_version
    }

    /// Whether that cluster version has the feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.cluster_version >= feature.version()
    }

    /// A live session of a namespace. Sessions of other namespaces are not found.
    pub(crate) fn session_in(&self, namespace: NamespaceId, id: SessionId) -> Option<&Session> {
        self.sessions.get(id).filter(|session| session.attrs.namespace == namespace)
    }

    /// A live session of a namespace that `api` can use. For other APIs, its id does not exist.
    pub(crate) fn session_for(
        &self,
        api: SessionApi,
        namespace: NamespaceId,
        id: SessionId,
    ) -> Option<&Session> {
        self.session_in(namespace, id).filter(|session| api.can_use(session.attrs.create.api))
    }

    pub(crate) fn token_of(&self, session: SessionId) -> Option<SessionToken> {
        self.sessions.get(session).map(|s| s.attrs.token)
    }

    /// An object of a kind, by name.
    pub fn object<T: Stored>(&self, ns: NamespaceId, name: &[u8]) -> Option<&T> {
        self.objects.get(&ObjectKey::of::<T>(ns, name))
    }

    /// The ring buffer that holds the recent changes of this native key.
    pub(crate) fn ring_of(&mut self, key: &[u8]) -> &mut ChangeRing {
        if kind_of(key).is_some_and(is_busy) { &mut self.busy_ring } else { &mut self.ring }
    }

    /// The accounted bytes of all tables except the keys, by namespace.
    pub(crate) fn sizes(&self) -> [&ByNamespace; 6] {
        let objects = &self.objects;
        [
            &self.sessions.bytes,
            self.locks.bytes(),
            &self.waits.bytes,
            &self.requests.bytes,
            &objects.bytes,
            &objects.indexes.jobs.bytes,
        ]
    }

    /// Accounted memory. It is not exactly that of the process: see `memory.rs`.
    pub fn memory(&self) -> Memory {
        let keys = self.keys.memory();
        let tables: u64 = self.sizes().iter().map(|bytes| bytes.total()).sum();
        let rest = tables + self.ring.memory() + self.members.memory();
        Memory {
            used: keys.bytes + rest,
            history: keys.history + self.ring.memory(),
            records: keys.bytes - keys.history,
            soft: self.memory_limits.soft,
            hard: self.memory_limits.hard,
        }
    }
}
