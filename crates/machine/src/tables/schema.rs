//! The schema of the native primitives: what they store, under which key letter, and when each
//! object is due.
//!
//! Everything here is in snapshots. The declarations determine the bytes (see `entry/coded.rs`), so
//! letters, numbers and the order of fields never change.
//!
//! This file has no rules, only what can be computed from a single object. `rules/lifecycle.rs`
//! handles objects whose deadline has passed.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use prost::Message;
use tenure_wire::tenure::v1::{self, OnUnknown, service_check::Kind as CheckKind};

pub use v1::Health;

use crate::entry::codec::Write as _;
use crate::entry::codec::{self, DecodeError, Reader};
use crate::entry::coded::{Coded, coded_enum, coded_struct, encoded};
use crate::entry::command::JobId;
use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, ConsulKey, ConsulSession, Event, LockDelay,
    TableIndex,
};
use crate::entry::reply::Holder;
use crate::entry::rule_error::RuleErrorCode;
use crate::entry::tree::Znode;
use crate::types::*;
pub use v1::hold::State as HoldState;

/// The letters that identify sessions and locks in keys. These two kinds are not stored in the
/// object table.
pub const SESSIONS: u8 = b's';
pub const LOCKS: u8 = b'l';

/// Whether, and how, watchers see the changes of an object kind.
#[derive(PartialEq)]
enum WatchMode {
    /// The kind is not watched, because its objects are large or very numerous.
    No,
    Yes,
    /// The kind is watched, but changes so often that it would evict the changes of all other kinds
    /// from the ring buffer. Busy kinds share a separate ring buffer.
    Busy,
    /// Watchers only learn that an object has changed. No history is kept.
    Signal,
    /// Like `Signal`, but only for the change that ends a job.
    SignalAtEnd,
}

/// Declares the kinds: the letter in keys, the number in encodings, and whether it is watched.
macro_rules! kinds {
    ($($kind:ident = $letter:literal, $number:literal, $watch_mode:ident;)*) => {
        /// An object of any kind. Each variant is an `Arc`, so an object takes only the memory of
        /// its own kind, and clones share it.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Object { $($kind(Arc<$kind>),)* }

        $(impl Stored for $kind {
            const KIND: u8 = $letter;

            fn shared(object: &Object) -> Option<&Arc<Self>> {
                match object {
                    Object::$kind(it) => Some(it),
                    _ => None,
                }
            }

            fn into_object(self) -> Object {
                Object::$kind(Arc::new(self))
            }
        })*

        impl Coded for Object {
            fn write(&self, b: &mut Vec<u8>) {
                match self { $(Self::$kind(it) => { b.push($number); it.write(b); })* }
            }

            fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
                match r.byte(subject)? {
                    $($number => $kind::read(r, subject).map(Stored::into_object),)*
                    number => Err(DecodeError::UnknownNumber { subject, number: number.into() }),
                }
            }
        }

        impl Object {
            pub(crate) fn kind(&self) -> u8 {
                match self { $(Self::$kind(_) => $letter,)* }
            }

            /// The object as watchers see it. A znode's data is omitted, because it can be a
            /// megabyte, and the znode changes with each child.
            pub(crate) fn for_watchers(&self) -> Self {
                match self {
                    Self::Znode(node) => Znode { data: None, ..(**node).clone() }.into_object(),
                    other => other.clone(),
                }
            }

            pub(crate) fn tracked(&self) -> &dyn Tracked {
                match self { $(Self::$kind(it) => &**it,)* }
            }
        }

        fn watch_mode(kind: u8) -> WatchMode {
            match kind {
                $($letter => WatchMode::$watch_mode,)*
                _ => WatchMode::Yes,
            }
        }
    };
}

// The letters `s` (sessions) and `l` (locks) are taken.
kinds! {
    Counter = b'c', 1, Busy;
    Pool = b'p', 2, Busy;
    Hold = b'h', 3, No;
    Config = b'f', 4, Yes;
    Instance = b'r', 5, Yes;
    IdempotencyRecord = b'i', 6, No;
    Queue = b'q', 7, No;
    Job = b'j', 8, SignalAtEnd;
    Schedule = b't', 9, No;
    LockEvents = b'v', 12, No;
    Sequence = b'n', 13, Busy;
    Service = b'g', 14, Yes;
    CheckDeadline = b'b', 15, No;
    ConfigVersion = b'x', 20, No;
    Access = b'A', 21, No;
    User = b'U', 22, No;
    Role = b'R', 23, No;
    Namespace = b'N', 24, No;
    Logouts = b'O', 25, No;
    Znode = b'z', 26, Busy;
    ConsulKey = b'K', 27, Signal;
    LockDelay = b'D', 28, No;
    ConsulSession = b'S', 29, No;
    CatalogNode = b'H', 30, No;
    CatalogService = b'I', 31, No;
    CatalogCheck = b'C', 32, Signal;
    Event = b'E', 33, Signal;
    TableIndex = b'M', 34, Signal;
    RecordTombstone = b'd', 35, No;
    RecordFile = b'a', 36, No;
    StoreState = b'T', 37, No;
    RowChange = b'W', 38, No;
    StoredSum = b'Z', 39, No;
}

pub(crate) fn is_watched(kind: u8) -> bool {
    !matches!(watch_mode(kind), WatchMode::No | WatchMode::SignalAtEnd)
}

/// Whether this change finishes a job, or deletes an unfinished one.
pub(crate) fn ends_job(old: Option<&Object>, new: Option<&Object>) -> bool {
    let is_unfinished = |object: Option<&Object>| {
        object.and_then(Job::of).is_some_and(|job| job.state.finished().is_none())
    };
    is_unfinished(old) && !is_unfinished(new)
}

/// Whether an object kind changes too often for the shared ring buffer of recent changes. A watch
/// that covers all kinds omits such kinds.
pub fn is_busy(kind: u8) -> bool {
    watch_mode(kind) == WatchMode::Busy || is_signal(kind)
}

/// Whether watchers of this kind only learn that an object changed, without its contents.
pub(crate) fn is_signal(kind: u8) -> bool {
    matches!(watch_mode(kind), WatchMode::Signal | WatchMode::SignalAtEnd)
}

/// Whether the changes of a kind are kept. ZooKeeper clients never ask for history.
pub(crate) fn has_history(kind: u8) -> bool {
    kind != Znode::KIND && !is_signal(kind)
}

/// The letter that identifies the object kind in the key of a native primitive.
pub fn kind_of(key: &[u8]) -> Option<u8> {
    key.get(Key::PREFIX).copied()
}

/// A type that is stored in the object table.
pub trait Stored: Sized {
    /// The letter of the kind in keys. Never changes.
    const KIND: u8;

    /// Downcasts `object` to this type. `None` if it is of another kind.
    fn shared(object: &Object) -> Option<&Arc<Self>>;

    fn of(object: &Object) -> Option<&Self> {
        Self::shared(object).map(Arc::as_ref)
    }

    fn into_object(self) -> Object;
}

/// The overhead of an object and its table slot, without key and contents.
pub(super) const OBJECT_BYTES: u64 = 140;
/// The size of an entry in one of the indexes.
pub(crate) const INDEXED_BYTES: u64 = 48;

// The sizes of objects without their contents. They decide which writes fit, so they must not
// follow the layout that a compiler chooses.
const POOL_BYTES: u64 = 40;
const HOLD_BYTES: u64 = 64;
const CONFIG_BYTES: u64 = 408;
const CONFIG_VERSION_BYTES: u64 = 144;
const RECORD_BYTES: u64 = 128;
const ACL_ENTRY_BYTES: u64 = 40;
const ZNODE_BYTES: u64 = 120;
const CONSUL_KEY_BYTES: u64 = 104;
const CONSUL_SESSION_BYTES: u64 = 120;
const CATALOG_NODE_BYTES: u64 = 184;
const CATALOG_SERVICE_BYTES: u64 = 192;
const CATALOG_CHECK_BYTES: u64 = 272;
const CONSUL_EVENT_BYTES: u64 = 104;

/// The properties of an object that the object table indexes: its size, its deadlines and its
/// session.
pub(crate) trait Tracked {
    /// The object's accounted size in bytes, without the key and a fixed overhead. It includes what
    /// a deadline or the end of a session will add, because neither can be refused.
    fn bytes(&self) -> u64 {
        0
    }

    /// The log time of the object's next deadline.
    fn deadline(&self) -> Option<LogTime> {
        None
    }

    /// The object's next deadline as an `Age`, which includes time without a leader. Used for
    /// delays and lifetimes that keep running during an outage.
    fn due_age(&self) -> Option<Age> {
        None
    }

    /// The object's next deadline as a wall-clock time.
    fn due_time(&self) -> Option<WallTime> {
        None
    }

    /// The session that the object depends on.
    fn session(&self) -> Option<SessionId> {
        None
    }

    /// The eviction rank of the object, and the time from which all or part of it is no longer
    /// needed. Such data is dropped when memory is short, lower ranks first.
    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        None
    }

    /// A digest of the object for the running checksum. If `None`, the object's encoding is hashed.
    fn digest(&self) -> Option<u64> {
        None
    }
}

/// The order in which data is dropped when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DropRank {
    /// A record of past activity, such as a finished job.
    Record,
    /// A stored reply that a client's retry may still need.
    Reply,
}

/// Kind, namespace and name. The same bytes are the key under which watchers of the native space
/// see the object. Clones share them.
///
/// Layout: space 5 (1 byte), namespace (4 bytes, big endian), kind (1 byte), name.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ObjectKey(Arc<[u8]>);

/// The order of the bytes. A request compares hundreds of keys, and most already differ in their
/// kind, which saves a call of `memcmp`.
impl Ord for ObjectKey {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        match (self.0.first_chunk(), other.0.first_chunk()) {
            (Some(a), Some(b)) if a != b => u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b)),
            _ => self.0.cmp(&other.0),
        }
    }
}

impl PartialOrd for ObjectKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl ObjectKey {
    const PREFIX: usize = Key::PREFIX + 1;

    pub(crate) fn new(kind: u8, namespace: NamespaceId, name: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(Self::PREFIX + name.len());
        bytes.push(Space::Native as u8);
        bytes.extend_from_slice(&namespace.0.to_be_bytes());
        bytes.push(kind);
        bytes.extend_from_slice(name);
        Self(bytes.into())
    }

    /// Wraps a key of the native space, as watchers see it.
    pub(crate) fn from_native(key: &[u8]) -> Self {
        Self(key.into())
    }

    /// A key that sorts before all other keys, for use as the start of a range.
    pub(crate) fn first() -> Self {
        static FIRST: LazyLock<ObjectKey> = LazyLock::new(|| ObjectKey(Arc::from(&b""[..])));
        FIRST.clone()
    }

    /// The key of an object that belongs to no namespace, such as a user.
    pub(crate) fn global<T: Stored>(name: &str) -> Self {
        Self::of::<T>(NamespaceId::SYSTEM, name.as_bytes())
    }

    /// The key with the same namespace and name, but for another object kind.
    pub(crate) fn sibling<T: Stored>(&self) -> Self {
        Self::of::<T>(self.namespace(), self.name())
    }

    pub(crate) fn of<T: Stored>(namespace: NamespaceId, name: &[u8]) -> Self {
        Self::new(T::KIND, namespace, name)
    }

    /// The start bound for listing the names that begin with `prefix`, continuing from `from`.
    pub(crate) fn start(
        kind: u8,
        namespace: NamespaceId,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> Bound<Self> {
        match from {
            Bound::Excluded(name) if name >= prefix => {
                Bound::Excluded(Self::new(kind, namespace, name))
            }
            Bound::Included(name) if name > prefix => {
                Bound::Included(Self::new(kind, namespace, name))
            }
            _ => Bound::Included(Self::new(kind, namespace, prefix)),
        }
    }

    /// Whether the key has this kind and namespace, and a name that begins with `prefix`.
    pub(crate) fn is_among(&self, kind: u8, namespace: NamespaceId, prefix: &[u8]) -> bool {
        self.kind() == kind && self.namespace() == namespace && self.name().starts_with(prefix)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn kind(&self) -> u8 {
        self.0[Key::PREFIX]
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.0[Self::PREFIX..]
    }

    pub(crate) fn namespace(&self) -> NamespaceId {
        NamespaceId(u32::from_be_bytes([self.0[1], self.0[2], self.0[3], self.0[4]]))
    }

    /// The key under which watchers see the object.
    pub(crate) fn native_key(&self) -> Key {
        Key::from_bytes(&self.0)
    }
}

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

impl Coded for ObjectKey {
    fn write(&self, b: &mut Vec<u8>) {
        b.bytes(&self.0);
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        let bytes = r.bytes(subject)?;
        if bytes.len() < Self::PREFIX || bytes[0] != Space::Native as u8 {
            return Err(DecodeError::Malformed { subject });
        }
        Ok(Self(bytes.into()))
    }
}

// ---- Counters and sequences ----

coded_struct! {
    /// The stored value of a named counter. A counter that does not exist has the value zero.
    #[derive(Copy, Eq)]
    pub struct Counter as "a counter" { pub value: i64, pub changed: Revision, }
}

coded_struct! {
    /// A named sequence of numbers. `next` is the first number not yet issued. A sequence that does
    /// not exist starts at 1.
    #[derive(Copy, Eq)]
    pub struct Sequence as "a sequence" { pub next: u64, pub changed: Revision, }
}

impl Tracked for Counter {}

impl Tracked for Sequence {}

// ---- Reservations ----

coded_struct! {
    #[derive(Copy, Eq)]
    pub struct Pool as "a pool" {
        pub capacity: u64,
        /// The number of the pool's units that are reserved by unconfirmed holds.
        pub held: u64,
        pub confirmed: u64,
        /// The id of the pool's newest hold.
        pub granted: u64,
        /// The revision that created the pool.
        pub created: Revision,
    }
}

coded_struct! {
    /// A hold on some units of a pool. After the hold ends, it is kept for a while as a record of
    /// the outcome.
    pub struct Hold as "a hold" {
        pub token: Revision,
        pub quantity: u64,
        /// The session that the hold ends with. Zero if there is none.
        pub session: SessionId,
        pub owner: Box<str>,
        pub since: LogTime,
        pub state: HoldState,
        /// When the hold expires or, if it has already ended, when its record is removed.
        pub until: LogTime,
        pub(crate) key: Option<Box<WorkKey>>,
    }
}

impl Hold {
    /// The idempotency key, while the units are held.
    pub(crate) fn open_key(&self) -> Option<&WorkKey> {
        self.key.as_deref().filter(|_| self.state == HoldState::Held)
    }
}

impl Tracked for Pool {
    fn bytes(&self) -> u64 {
        POOL_BYTES
    }
}

/// The name of a hold: the pool, a zero byte, and its number.
pub(crate) fn hold_name(pool: &str, id: u64) -> Vec<u8> {
    [pool.as_bytes(), &[0], &id.to_be_bytes()].concat()
}

pub(crate) fn hold_number(key: &ObjectKey) -> u64 {
    key.name().last_chunk().map_or(0, |id| u64::from_be_bytes(*id))
}

pub(crate) fn pool_of(hold: &ObjectKey) -> ObjectKey {
    let name = hold.name();
    ObjectKey::of::<Pool>(hold.namespace(), &name[..name.len().saturating_sub(1 + 8)])
}

/// The human-readable name of a hold: `pool/id`.
pub(crate) fn hold_path(hold: &ObjectKey) -> Vec<u8> {
    [pool_of(hold).name(), b"/", hold_number(hold).to_string().as_bytes()].concat()
}

impl Tracked for Hold {
    fn bytes(&self) -> u64 {
        HOLD_BYTES
            + self.owner.len() as u64
            + self.key.as_ref().map_or(0, |key| key.bytes(self.open_key().is_some()))
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }

    fn session(&self) -> Option<SessionId> {
        let is_named = self.state == HoldState::Held && self.session != SessionId(0);
        is_named.then_some(self.session)
    }
}

// ---- Configuration ----

coded_struct! {
    /// One published version of a configuration key.
    #[derive(Default)]
    pub struct ConfigVersion as "a version of a configuration" {
        pub number: u64,
        /// The revision of the commit that created this version.
        pub revision: Revision,
        pub author: Box<str>,
        pub comment: Box<str>,
        /// The leader's clock at that commit, in milliseconds since 1970. Informational only.
        pub time_ms: u64,
        /// The number of the schema that this version was validated with, or zero.
        pub schema: u64,
        /// The version that this one was copied from, or zero.
        pub copy_of: u64,
        /// Whether this version marks a deletion.
        pub deleted: bool,
        pub media: Box<str>,
        /// SHA-256 of the content.
        pub digest: [u8; 32],
        pub content: Arc<[u8]>,
    }
}

coded_struct! {
    /// The schema that a configuration key's contents must match.
    pub struct ConfigSchema as "a schema" {
        pub number: u64,
        pub revision: Revision,
        pub text: Arc<[u8]>,
    }
}

coded_struct! {
    /// A version that is being rolled out.
    pub struct ConfigCandidate as "a candidate" {
        pub version: ConfigVersion,
        pub rollout: v1::ConfigRollout,
    }
}

coded_struct! {
    /// The current state of a configuration key, which watchers get as a whole. Older versions are
    /// separate objects.
    #[derive(Default)]
    pub struct Config as "a configuration" {
        /// The revision of the newest change.
        pub revision: Revision,
        /// The number of the newest version.
        pub newest: u64,
        /// New version numbers must also be above this number, because the numbers up to it may
        /// have been used before a restore from backup.
        pub skipped_up_to: u64,
        /// The key's current version. `None` if the key is deleted.
        pub current: Option<ConfigVersion>,
        pub candidate: Option<ConfigCandidate>,
        /// The number of the newest schema.
        pub newest_schema: u64,
        pub schema: Option<ConfigSchema>,
        /// The stored versions with their sizes, in the order of their numbers.
        pub kept: Vec<(u64, u64)>,
    }
}

impl ConfigVersion {
    pub(crate) fn size(&self) -> u64 {
        (self.content.len() + self.author.len() + self.comment.len() + self.media.len()) as u64
    }
}

impl Tracked for Config {
    fn bytes(&self) -> u64 {
        let candidate = self.candidate.as_ref().map_or(0, |candidate| candidate.version.size());
        let schema = self.schema.as_ref().map_or(0, |schema| schema.text.len() as u64);
        let current = self.current.as_ref().map_or(0, ConfigVersion::size);
        CONFIG_BYTES + current + candidate + schema + 16 * self.kept.len() as u64
    }
}

impl Tracked for ConfigVersion {
    fn bytes(&self) -> u64 {
        CONFIG_VERSION_BYTES + self.size()
    }
}

// ---- Idempotency records ----

/// The memory that is reserved for the end of an attempt or a delivery, besides its result: for the
/// request id of the call that ends it.
const END_RESERVED_BYTES: usize = 448;
/// The size of an encoded result for which a running attempt has memory reserved.
pub(crate) const RESULT_RESERVED_BYTES: usize = 1_344;
/// The accounted sizes of an unfinished and a finished idempotency record, without their contents.
const OPEN_BYTES: usize = 224;
const DONE_BYTES: usize = 48;

coded_struct! {
    /// The record of one idempotency key in a scope. The first attempt creates it. It is removed
    /// when its retention is over.
    pub struct IdempotencyRecord as "an idempotency record" {
        /// The token of the newest attempt.
        pub attempt: Revision,
        /// The number of the newest attempt, counting from 1.
        pub number: u32,
        /// When the first attempt began.
        pub first: LogTime,
        /// The generation of the key's tombstone when the first attempt began, or zero.
        pub(crate) generation: Revision,
        /// Whether the first attempt had a fingerprint. A later one must not change the effect key.
        pub(crate) began_with_fingerprint: bool,
        pub retention_ms: u64,
        /// How long the idempotency key is remembered. If this exceeds `retention_ms`, the record
        /// outlives its result.
        pub(crate) key_retention_ms: u64,
        /// A human-readable description.
        pub(crate) note: Box<str>,
        /// The bytes of a `v1::Fingerprint`, or none.
        pub(crate) fingerprint: Box<[u8]>,
        /// The user who last reconciled an attempt whose lease expired. Empty without access
        /// control.
        pub(crate) decided_by: Option<Box<str>>,
        pub state: RecordState,
    }
}

coded_enum! {
    pub enum RecordState as "the state of a record" {
        Open(Box<OpenRecord>) = 1,
        Done(DoneRecord) = 2,
    }
}

coded_struct! {
    /// The state of an idempotency record that has no result yet.
    pub struct OpenRecord as "an open record" {
        pub(crate) phase: AttemptPhase,
        /// When this attempt began.
        pub(crate) began: LogTime,
        /// The same moment as a time of day, which operators compare with a provider's outage.
        pub(crate) began_wall: WallTime,
        /// The lease duration. Zero after a reconciliation has allowed the work to run again.
        pub(crate) lease_ms: u64,
        /// While the attempt is running, the end of its lease. Afterwards, when the record expires.
        pub(crate) until: LogTime,
        /// The policy that applies if this attempt's lease expires without a result.
        pub(crate) on_unknown: OnUnknown,
        /// The worker's reason, if it has abandoned this attempt by reporting an unknown outcome.
        /// The attempt can then only report a result.
        pub(crate) given_up: Option<Box<str>>,
        /// The `waiter` name of the caller that was granted this attempt but may not have received
        /// the reply yet. Empty if the reply has arrived, or if the caller gave no name.
        pub(crate) waiter: Box<str>,
        /// The record's state before this attempt. `None` if there was no record.
        pub(crate) before: Option<PreviousAttempt>,
        /// The finished record of a different request, which this attempt corrects.
        pub(crate) corrects: Option<Arc<IdempotencyRecord>>,
        /// Whether a `settle` function or a person has let the work run since the newest restore.
        pub(crate) is_settled: bool,
        /// Whether an attempt before this one has an unknown outcome that nobody has decided.
        pub(crate) follows_unknown: bool,
        /// The job of which this work is a step.
        pub(crate) job: Option<Box<StepOwner>>,
    }
}

coded_struct! {
    /// The job of a step.
    pub(crate) struct StepOwner as "the job of a step" {
        pub(crate) id: JobId,
        /// The job's idempotency key, or empty. A step with an unknown outcome outlives its job,
        /// and a person then needs the key to decide it.
        pub(crate) key: Box<str>,
    }
}

coded_struct! {
    /// The precautions after the newest restore: see `rules/recovery.rs`.
    #[derive(Default)]
    pub(crate) struct Recovery as "the state after a restore" {
        pub(crate) began: LogTime,
        /// The end of the settle period.
        pub(crate) settle_until: LogTime,
        /// How many voters must start before the cluster accepts writes. Zero once they have.
        pub(crate) awaited_voters: u32,
        /// The time of the backup's last entry.
        pub(crate) backup_wall: WallTime,
        /// The first revision after the restore before this one, or zero.
        pub(crate) previous_restore: Revision,
        /// Whether the old cluster has served while this one waited.
        pub(crate) has_old_cluster_served: bool,
        /// Whether an operator has given up the old cluster's newer writes.
        pub(crate) is_loss_accepted: bool,
        /// When a `settle` function last kept new work from beginning.
        pub(crate) undecided_at: Option<WallTime>,
    }
}

coded_struct! {
    /// What shows that the cluster has gone back to old disks: see `rules/rollbacks.rs`.
    #[derive(Default)]
    pub(crate) struct Rollbacks as "the rollbacks" {
        /// Oldest first.
        pub(crate) restarts: Vec<v1::ClusterRestart>,
        pub(crate) forks: Vec<BackupFork>,
        /// Until when new work waits for the backups that are `awaited`. `None` if none is.
        pub(crate) awaits_until: Option<LogTime>,
        /// The first revision after the newest rollback that an operator has accepted, or zero.
        pub(crate) accepted_at: Revision,
        pub(crate) restored_from: Option<v1::RestorePoint>,
    }
}

coded_struct! {
    /// Entries that a backup has, and the cluster lacks.
    pub struct BackupFork as "a fork in a backup" {
        pub id: u64,
        pub location: Box<str>,
        pub chain: Box<str>,
        pub last_index: u64,
        pub state: BackupForkState,
    }
}

coded_enum! {
    /// What the cluster does about a fork. The numbers are stored and never change.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum BackupForkState as "the state of a fork in a backup" {
        /// An operator has given up the entries.
        Accepted = 0,
        /// The cluster raises an alarm.
        Reported = 1,
        /// The cluster has lost the entries, but the backup lacks the permission to stop it.
        RolledBack = 2,
        /// The cluster has lost the entries, and begins no new work.
        HoldsWork = 3,
    }
}

coded_struct! {
    /// The state to restore if the newest attempt reports that no work was done.
    pub(crate) struct PreviousAttempt as "an earlier state of a record" {
        pub(crate) attempt: Revision,
        pub(crate) phase: AttemptPhase,
        pub(crate) had_fingerprint: bool,
        pub(crate) was_settled: bool,
        pub(crate) given_up: Option<Box<str>>,
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub(crate) enum AttemptPhase as "a phase" {
        Running = 1,
        /// The attempt's lease has expired, and the work may be repeated.
        Abandoned = 2,
        /// The attempt's lease has expired, and a reconciliation must decide whether the work may
        /// be repeated.
        NeedsReconcile = 3,
        /// The attempt failed, and the work may be tried again.
        Released = 4,
        /// The lease has expired, and the work counts as done.
        Skipped = 5,
    }
}

coded_struct! {
    pub struct DoneRecord as "a finished record" {
        pub at: LogTime,
        /// Whether the work failed permanently.
        pub failed: bool,
        /// The bytes of a `v1::IdempotencyResult`.
        pub(crate) result: Arc<[u8]>,
        /// Set in the stub of an archived record, whose `result` has no headers and no body.
        pub(crate) archived: Option<Box<ArchivedResult>>,
    }
}

impl DoneRecord {
    pub(crate) fn stored_result(&self) -> v1::IdempotencyResult {
        v1::IdempotencyResult::decode(&*self.result)
            .expect("it was encoded by `finish_attempt` or `reconcile`")
    }
}

/// The hash of a record's namespace, scope and key.
pub type NameHash = [u8; 16];

coded_struct! {
    /// Where an archived record is, and what its slot says about its result.
    pub(crate) struct ArchivedResult as "an archived result" {
        pub(crate) file: u64,
        pub(crate) name: NameHash,
        pub(crate) digest: u32,
        pub(crate) bytes: u64,
    }
}

coded_struct! {
    /// The index of a file of finished records: see `rules/archive.rs`. Its name is the file's id.
    pub struct RecordFile as "a record file" {
        /// Sorted by name, and never empty.
        pub(crate) slots: Box<[RecordSlot]>,
        /// The algorithms of the fingerprints. An empty name stands for no fingerprint.
        pub(crate) algorithms: Vec<Box<str>>,
        /// When expired slots are removed next.
        pub(crate) sweep_at: LogTime,
    }
}

coded_struct! {
    /// All that memory has of an archived record: 80 bytes.
    #[derive(Copy)]
    pub(crate) struct RecordSlot as "a slot of a record file" {
        pub(crate) name: NameHash,
        /// The hash of the fingerprint's digest.
        pub(crate) fingerprint: [u8; 12],
        /// The hash of the key without its scope, for searches.
        pub(crate) key_hash: u32,
        pub(crate) attempt: Revision,
        /// When the work finished.
        pub(crate) at: LogTime,
        pub(crate) retention_ms: u64,
        pub(crate) key_retention_ms: u64,
        pub(crate) number: u32,
        pub(crate) status: u32,
        pub(crate) result_digest: u32,
        /// The size of the record in the file, in units of `SIZE_UNIT`.
        pub(crate) size: u16,
        /// A position in `RecordFile::algorithms`.
        pub(crate) algorithm: u8,
        pub(crate) flags: u8,
    }
}

impl RecordSlot {
    pub(crate) const SIZE_UNIT: u64 = 16;
    /// The accounted size of a slot and its entry in the index of names.
    pub(crate) const BYTES: usize = 80 + 26;

    pub(crate) fn disk_bytes(&self) -> u64 {
        u64::from(self.size) * Self::SIZE_UNIT
    }
}

impl Coded for Box<[RecordSlot]> {
    fn write(&self, b: &mut Vec<u8>) {
        b.list(self, |b, slot| slot.write(b));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        // Copy them, because the allocator may keep the spare capacity of a shrunk vector.
        Ok(Vec::<RecordSlot>::read(r, subject)?.as_slice().into())
    }
}

impl RecordFile {
    pub(crate) fn slot(&self, name: &NameHash) -> Option<&RecordSlot> {
        self.slots.binary_search_by_key(name, |slot| slot.name).ok().map(|at| &self.slots[at])
    }
}

impl Tracked for RecordFile {
    fn bytes(&self) -> u64 {
        let algorithms: usize = self.algorithms.iter().map(|name| 32 + name.len()).sum();
        (RecordSlot::BYTES * self.slots.len() + algorithms) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.sweep_at)
    }
}

coded_struct! {
    /// The idempotency key of a job or a hold: see `rules/work_keys.rs`.
    pub(crate) struct WorkKey as "an idempotency key" {
        /// The name of its record.
        pub(crate) name: Arc<str>,
        /// The hash of the content that a repeat must have too.
        pub(crate) fingerprint: NameHash,
        /// How long the key stays used after the work. Zero for a schedule's tick, whose key only
        /// decides the effect key.
        pub(crate) retention_ms: u64,
    }
}

impl WorkKey {
    pub(crate) fn record_key(&self, namespace: NamespaceId) -> ObjectKey {
        ObjectKey::of::<IdempotencyRecord>(namespace, self.name.as_bytes())
    }

    /// Open work also reserves the memory of the record, because its end is never refused.
    fn bytes(&self, is_open: bool) -> u64 {
        let own = 64 + self.name.len() as u64;
        own + if is_open { OBJECT_BYTES + INDEXED_BYTES + DONE_BYTES as u64 + own } else { 0 }
    }
}

impl IdempotencyRecord {
    /// The size of the result that needs no more memory than the record has now.
    pub(crate) fn reserved_result_bytes(&self) -> usize {
        match &self.state {
            RecordState::Open(open) if open.phase == AttemptPhase::Running => RESULT_RESERVED_BYTES,
            RecordState::Open(_) => OPEN_BYTES - DONE_BYTES,
            RecordState::Done(_) => 0,
        }
    }
}

impl Tracked for IdempotencyRecord {
    fn bytes(&self) -> u64 {
        let held = match &self.state {
            RecordState::Open(open) => {
                let corrected = open
                    .corrects
                    .as_ref()
                    .map_or(0, |first| (RECORD_BYTES + first.bytes()) as usize);
                let reasons = open
                    .given_up
                    .iter()
                    .chain(open.before.iter().flat_map(|before| &before.given_up));
                let rest = match open.phase {
                    AttemptPhase::Running => RESULT_RESERVED_BYTES + END_RESERVED_BYTES,
                    _ => reasons.map(|reason| reason.len()).sum(),
                };
                let job_key = open.job.as_ref().map_or(0, |job| job.key.len());
                OPEN_BYTES + open.waiter.len() + job_key + corrected + rest
            }
            RecordState::Done(done) => DONE_BYTES + done.result.len(),
        };

        let decided_by = self.decided_by.as_deref().map_or(0, str::len);
        (held + self.fingerprint.len() + self.note.len() + decided_by) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        match &self.state {
            RecordState::Open(open) if open.phase == AttemptPhase::NeedsReconcile => None,
            RecordState::Open(open) => Some(open.until),
            RecordState::Done(done) => Some(done.at.plus(self.retention_ms)),
        }
    }

    fn digest(&self) -> Option<u64> {
        Some(match &self.state {
            RecordState::Open(open) => {
                let mut b = Vec::with_capacity(64);
                (self.attempt, open.until).write(&mut b);
                b.push(open.phase as u8);
                b.push(open.on_unknown as u8);
                b.push(open.follows_unknown.into());
                open.waiter.write(&mut b);
                open.before.write(&mut b);
                b.varint(open.corrects.as_ref().map_or(0, |first| first.attempt.0));
                codec::fold(self.retention_ms, &b)
            }
            RecordState::Done(done) => {
                let kept =
                    self.retention_ms.rotate_left(17) ^ self.key_retention_ms.rotate_left(40);
                let seed = self.attempt.0 ^ done.at.0.rotate_left(32) ^ kept;
                codec::fold(seed ^ u64::from(done.failed), &done.result)
            }
        })
    }
}

coded_struct! {
    /// Replaces a deleted idempotency record, so that the next run gets a new effect key.
    pub struct RecordTombstone as "the tombstone of a record" {
        /// The token of the deleted record's newest attempt.
        pub(crate) generation: Revision,
        pub(crate) until: LogTime,
        /// When the record was deleted. `None` once an attempt has received the new effect key.
        pub(crate) unused_since: Option<LogTime>,
    }
}

impl Tracked for RecordTombstone {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }

    /// Deleting records must free memory, but an effect key that is in use must not change.
    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        Some((DropRank::Reply, self.unused_since?))
    }
}

// ---- The record store ----

coded_struct! {
    /// The cluster's use of a record store: see `rules/store`. It is absent until the first use.
    #[derive(Default)]
    pub struct StoreState as "the state of the record store" {
        /// The files and row changes up to this revision have left the state.
        pub(crate) dropped: Revision,
        /// The writers of the previous epochs since which nothing has been dropped.
        pub(crate) former: Vec<StoreWriter>,
        /// The writers of this epoch, the oldest first. Empty from a restore until the claim.
        pub(crate) writers: Vec<StoreWriter>,
        /// The members that have reached the store before the first drop.
        pub(crate) reached: Vec<MemberId>,
        /// The revisions of the backup and of the restore, for the newest restores first.
        pub(crate) lost_periods: Vec<(Revision, Revision)>,
        /// Whether a claim may have brought rows that are in no `StoredSum`.
        pub(crate) has_uncounted: bool,
        /// Set by an operator. Only a claim attaches a store again.
        pub(crate) is_detached: bool,
    }
}

impl Tracked for StoreState {}

coded_struct! {
    /// The random id under which the leader of one term copies records.
    pub(crate) struct StoreWriter as "a writer" {
        pub(crate) id: u64,
        pub(crate) term: Term,
        /// The last revision of the term, once it has ended.
        pub(crate) end: Option<Revision>,
    }
}

coded_struct! {
    /// A slot outside of its file.
    pub(crate) struct StoredSlot as "a stored slot" {
        pub(crate) slot: RecordSlot,
        pub(crate) algorithm: Box<str>,
        /// The name of the namespace, because a restored cluster may give its id to another.
        pub(crate) namespace: Box<str>,
    }
}

coded_struct! {
    /// Overrides a row of the record store. It belongs to no namespace, so that a deletion always
    /// frees quota. Its name is the hash of the record's name.
    pub struct RowChange as "a change of a row" {
        pub(crate) at: Revision,
        /// `None` if the record was deleted or replaced.
        pub(crate) slot: Option<Box<StoredSlot>>,
    }
}

impl Tracked for RowChange {
    fn bytes(&self) -> u64 {
        let slot =
            self.slot.as_ref().map_or(0, |slot| 144 + slot.algorithm.len() + slot.namespace.len());
        INDEXED_BYTES + slot as u64
    }
}

coded_struct! {
    /// What only the record store has of a namespace, and what expires shortly before `until`.
    #[derive(Default)]
    pub struct StoredSum as "a sum of stored records" {
        pub(crate) until: LogTime,
        pub(crate) records: u64,
        /// How many of the records are not keys of jobs or reservations.
        pub(crate) listed: u64,
        pub(crate) bytes: u64,
    }
}

impl Tracked for StoredSum {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}

// ---- The registry of services ----

coded_struct! {
    /// One registered instance.
    pub struct Instance as "an instance" {
        /// The registration, with defaults filled in. Message fields that are not part of the
        /// registration are empty, and are filled in when the instance is read.
        pub spec: Box<v1::ServiceInstance>,
        /// The revision of the registration.
        pub token: Revision,
        /// The revision of the last change.
        pub revision: Revision,
        pub registered: LogTime,
        /// The health that the instance's check reports, ignoring draining.
        pub checked: Health,
        /// Why the instance has this health.
        pub reason: Box<str>,
        /// Since when the instance has had this health.
        pub since: LogTime,
        /// Whether the instance was up before it became critical. Only then does it count towards
        /// the service's mass-failure guard.
        pub was_up: bool,
        pub draining: bool,
        /// When the instance will be deregistered.
        pub deregister_at: Option<LogTime>,
        /// The user whose share of the probe slots the instance uses. Empty without a login, and
        /// for an instance that is not probed.
        pub user: Box<str>,
    }
}

coded_struct! {
    /// The state of a service besides its instances.
    pub struct Service as "a service" {
        /// The revision of the last change among its instances.
        pub index: Revision,
        /// If more than this percentage of instances fails together, lookups keep returning them.
        /// Zero disables the guard.
        pub guard_percent: u32,
        /// Set while the mass-failure guard keeps failed instances in lookups: the earliest failure
        /// time that it covers, and when it became active.
        pub guarded: Option<(LogTime, LogTime)>,
        /// When a service without instances is forgotten.
        pub remove_at: Option<LogTime>,
        /// Instances that were drained when their session or their TTL ended, oldest first, each
        /// with the time when the entry expires. If they register again, they are still drained.
        pub drained: Vec<(Box<str>, LogTime)>,
    }
}

coded_struct! {
    /// How long the last heartbeat of an instance is valid. A separate object, so that watchers of
    /// instances do not see heartbeats.
    pub struct CheckDeadline as "a check deadline" {
        pub until: LogTime,
    }
}

/// The name of an instance: the service, a zero byte, and its id.
pub(crate) fn instance_name(service: &str, id: &str) -> Vec<u8> {
    [service.as_bytes(), &[0], id.as_bytes()].concat()
}

/// The service and the id in the name of an instance.
pub(crate) fn instance_parts(name: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(name).ok()?.split_once('\0')
}

/// The key of an instance's service.
pub(crate) fn service_key(instance: &ObjectKey) -> ObjectKey {
    let name = instance.name().split(|byte| *byte == 0).next().unwrap_or_default();
    ObjectKey::of::<Service>(instance.namespace(), name)
}

impl Instance {
    pub fn health(&self) -> Health {
        if self.draining && self.checked != Health::Critical {
            Health::Draining
        } else {
            self.checked
        }
    }

    /// Whether the instance mirrors a service in Consul's catalog. Every other instance has a
    /// session, a check, or a deregistration time.
    pub fn is_mirrored(&self) -> bool {
        self.spec.session == 0 && self.spec.check.is_none() && self.deregister_at.is_none()
    }

    /// The name of the instance's node in the Consul API.
    pub(crate) fn host(&self) -> &str {
        if self.spec.host.is_empty() { &self.spec.address } else { &self.spec.host }
    }

    /// When the instance became critical, if it was up before.
    pub(crate) fn failed_at(&self) -> Option<LogTime> {
        (self.checked == Health::Critical && self.was_up).then_some(self.since)
    }
}

/// The accounted size of an instance without its contents. It counts towards quotas, so it must not
/// change when the message gains a field.
const INSTANCE_SLOT: usize = 536;

/// The longest text with which the state machine itself explains the status of an instance or a
/// check.
pub(crate) const STATUS_TEXT_BYTES: usize = 64;

impl Tracked for Instance {
    fn bytes(&self) -> u64 {
        let spec = &self.spec;
        let parts = 32 * (spec.tags.len() + spec.meta.len());
        (INSTANCE_SLOT
            + spec.encoded_len()
            + parts
            + self.reason.len().max(STATUS_TEXT_BYTES)
            + self.user.len()) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.deregister_at
    }

    fn session(&self) -> Option<SessionId> {
        (self.spec.session != 0).then_some(SessionId(self.spec.session))
    }
}

impl Tracked for Service {
    fn bytes(&self) -> u64 {
        self.drained.iter().map(|(id, _)| 48 + id.len() as u64).sum()
    }

    fn deadline(&self) -> Option<LogTime> {
        self.remove_at
    }
}

impl Tracked for CheckDeadline {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}

/// The TTL of an instance's heartbeats, if it has a TTL check.
pub(crate) fn ttl_of(spec: &v1::ServiceInstance) -> Option<u64> {
    match spec.check.as_ref()?.kind {
        Some(CheckKind::TtlMs(ms)) => Some(ms),
        _ => None,
    }
}

/// Whether the leader probes the instance.
pub(crate) fn is_probed(spec: &v1::ServiceInstance) -> bool {
    spec.check.is_some() && ttl_of(spec).is_none()
}

// ---- Schedules ----

coded_struct! {
    /// A schedule. Instants are milliseconds since 1970 by the leader's clock.
    #[derive(Default)]
    pub struct Schedule as "a schedule" {
        /// The schedule's definition as submitted, with defaults filled in. Message fields that
        /// change later are empty here; `to_message` fills them in.
        pub plan: Arc<v1::Schedule>,
        pub paused: bool,
        /// The revision at which the schedule was last written, paused or resumed.
        pub changed: Revision,
        /// The last tick that ran or was skipped, or else the instant from which ticks are counted.
        pub last: u64,
        /// The time of the next tick. `None` if the leader must still compute it, counting from
        /// now.
        pub next: Option<u64>,
        /// How many jobs the schedule has enqueued.
        pub enqueued: u64,
        /// The id of the newest job that the schedule has enqueued.
        pub job_id: Option<JobId>,
        /// When that job was enqueued.
        pub last_run: WallTime,
        /// How many ticks were skipped since then.
        pub skipped: u64,
        /// Whether the newest of them was too late, as opposed to merged into an unfinished job.
        pub was_missed: bool,
        pub outcome: Option<RunOutcome>,
        /// How many jobs were enqueued since that outcome, and when the first of them was.
        pub open_runs: u64,
        pub open_since: WallTime,
        /// The latest tick that failed because the queue refused its job. Cleared when a later tick
        /// succeeds.
        pub tick_failure: Option<TickFailure>,
    }
}

coded_struct! {
    /// The newest job of a schedule that has finished, or has failed an attempt. The schedule keeps
    /// this, because the job is usually deleted before the next run of a monthly schedule.
    #[derive(Copy)]
    pub struct RunOutcome as "the outcome of a run" {
        pub(crate) job: JobId,
        /// A position in `JOB_STATES`. `BACKOFF` stands for a failed attempt that was not the last.
        pub(crate) state: u8,
    }
}

coded_struct! {
    #[derive(Eq)]
    pub struct TickFailure as "a refused tick" {
        /// The time of the refused tick.
        pub at: u64,
        pub code: RuleErrorCode,
        /// The error message, filled with spaces to a fixed size.
        pub reason: Box<str>,
    }
}

impl Schedule {
    /// When the leader should handle the schedule: at its next tick, or at once (0). `None` while
    /// the schedule is paused.
    pub(crate) fn due(&self) -> Option<u64> {
        (!self.paused).then(|| self.next.unwrap_or(0))
    }
}

impl Tracked for Schedule {
    fn bytes(&self) -> u64 {
        plan_bytes(&self.plan)
            + self.tick_failure.as_ref().map_or(0, |tick_failure| tick_failure.reason.len() as u64)
    }

    /// Leaves out the error message, which another build may word differently.
    fn digest(&self) -> Option<u64> {
        let tick_failure =
            Some(TickFailure { reason: Box::default(), ..self.tick_failure.clone()? });
        Some(codec::fold(0, &encoded(&Self { tick_failure, ..self.clone() })))
    }
}

/// An upper bound on the size of a schedule's definition, including the job that it enqueues.
fn plan_bytes(plan: &v1::Schedule) -> u64 {
    let job = plan.job.as_ref().map_or(0, job_growth);
    job + (plan.queue.len() + plan.calendar.len() + plan.time_zone.len()) as u64
}

// ---- Queues ----

coded_struct! {
    /// The counts of a queue's circuit breaker in its current window.
    #[derive(Default)]
    pub struct BreakerStats as "breaker stats" {
        pub since: LogTime,
        pub ended: u64,
        pub failed: u64,
    }
}

/// The base size of a non-empty queue's indexes. Each B-tree allocates a node for eleven entries at
/// its first insertion.
const QUEUE_INDEX_BYTES: u64 = 1_500;

coded_struct! {
    /// A job queue, stored under its name. Its jobs are separate objects.
    pub struct Queue as "a queue" {
        /// The queue's internal id, by which its jobs refer to it. The id is not reused while any
        /// of those jobs exist.
        pub number: u64,
        pub settings: v1::QueueSettings,
        pub breaker_stats: BreakerStats,
        /// While the queue's circuit breaker is open: when it closes again.
        pub tripped: Option<LogTime>,
        /// How many consecutive deliveries have bypassed a waiting lower-priority job.
        pub lower_priority_skips: u32,
        /// When the next delivery is due under the rate limit, in microseconds of log time.
        pub(crate) next_delivery_us: u64,
        /// While the rate limit holds deliveries back: when they continue.
        pub(crate) throttled: Option<LogTime>,
        /// How many attempts have failed since the last success, up to `FAILURE_STREAK_MAX`.
        pub(crate) failure_streak: u8,
    }
}

/// After this many failed attempts in a row, the fault is probably not in single jobs.
pub(crate) const FAILURE_STREAK_MAX: u8 = 10;

impl Tracked for Queue {
    fn bytes(&self) -> u64 {
        let weights: usize = self.settings.weights.keys().map(|tenant| tenant.len() + 40).sum();
        512 + QUEUE_INDEX_BYTES + weights as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.tripped.into_iter().chain(self.throttled).min()
    }
}

// ---- Jobs ----

coded_enum! {
    /// How long a job's merge key absorbs other jobs with the same key.
    #[derive(Copy, Eq)]
    pub enum MergeScope as "a scope of a merge key" {
        /// Until the job is done, dead or cancelled, however long that takes.
        UntilDone = 1,
        /// Until the job is delivered for the first time.
        UntilStarted = 2,
    }
}

coded_struct! {
    /// A job's merge key and scope. Within the scope, another job with a byte-identical key
    /// is a duplicate.
    pub struct MergeKey as "a merge key" {
        pub key: Arc<str>,
        pub scope: MergeScope,
    }
}

coded_struct! {
    /// The optional settings of a job. A zero or empty value selects the queue's setting.
    #[derive(Default)]
    pub struct JobOptions as "terms of a job" {
        /// The job's tenant. A queue serves its tenants round robin.
        pub tenant: Option<Arc<str>>,
        /// The job's FIFO group. Jobs in one group run in the order in which they were enqueued.
        pub group: Option<Arc<str>>,
        pub merge: Option<MergeKey>,
        pub(crate) key: Option<WorkKey>,
        pub max_attempts: u32,
        pub visibility_ms: u64,
        /// How long the record of the finished job is kept.
        pub retention_ms: Option<u64>,
        /// A job that is not delivered within this time becomes a dead letter.
        pub ttl_ms: u64,
        pub headers: Vec<(Box<str>, Box<str>)>,
        /// W3C trace context.
        pub traceparent: Box<str>,
        pub tracestate: Box<str>,
        pub(crate) steps: Option<Box<JobSteps>>,
        pub(crate) waits: Vec<JobWait>,
    }
}

/// Begins the scope of the steps of jobs. The name of a queue follows.
pub const STEP_SCOPE_PREFIX: &str = "job-steps/";

/// Whether the idempotency record with this key is a step of a job.
pub(crate) fn is_step(record: &ObjectKey) -> bool {
    record.name().starts_with(STEP_SCOPE_PREFIX.as_bytes())
}

coded_struct! {
    /// The steps that a job has begun: see `rules/queues/steps.rs`.
    pub(crate) struct JobSteps as "the steps of a job" {
        /// It is stored because a redrive can move the job to another queue.
        pub(crate) scope: Box<str>,
        pub(crate) names: Vec<Box<str>>,
        /// The token of the last delivery that was released to wait for a step.
        pub(crate) awaited_by: Revision,
    }
}

coded_struct! {
    /// A wait or a sleep of a job: see `rules/queues/waits.rs`.
    pub(crate) struct JobWait as "a wait of a job" {
        pub(crate) name: Box<str>,
        /// `None` until the handler has reached the wait.
        pub(crate) timer: Option<WaitTimer>,
        pub(crate) value: Option<SentValue>,
    }
}

coded_struct! {
    pub(crate) struct WaitTimer as "the timer of a wait" {
        pub(crate) began: LogTime,
        pub(crate) deadline: Age,
        pub(crate) is_sleep: bool,
        /// Whether a rule has acted on the deadline, which then stays passed whatever the clock
        /// says.
        pub(crate) has_fired: bool,
        /// The token of the last delivery that has found the wait pending. Zero if there was none,
        /// or if an operator has allowed the job to leave the value unread.
        pub(crate) pending_for: Revision,
        /// Whether the job has been suspended for this wait.
        pub(crate) has_suspended: bool,
    }
}

coded_struct! {
    pub(crate) struct SentValue as "a value for a job" {
        /// Only its start remains if it was read and the job is done or cancelled.
        pub(crate) text: Arc<str>,
        /// The length of the whole value.
        pub(crate) size: u32,
        pub(crate) digest: [u8; 16],
        pub(crate) arrived: LogTime,
        /// The same moment on the clock of deadlines.
        pub(crate) arrived_age: Age,
        pub(crate) is_read: bool,
    }
}

coded_struct! {
    /// A delivery in progress.
    pub struct JobLease as "a delivery" {
        pub worker: Box<str>,
        pub since: LogTime,
        /// When the visibility timeout ends.
        pub until: LogTime,
        /// Heartbeats cannot extend the visibility beyond this time.
        pub run_until: LogTime,
        /// How long a heartbeat extends the visibility by default.
        pub visibility_ms: u64,
        /// Whether the worker was asked to stop.
        pub cancel: bool,
        /// The progress that the last heartbeat reported.
        pub progress: Box<str>,
        /// What the worker of an earlier delivery has reported meanwhile. It finishes the job when
        /// this delivery ends.
        pub(crate) late: Option<LateReport>,
        /// The call that has received the job, if its receiver numbers its calls.
        pub(crate) call: Option<ReceiveCall>,
        /// The bytes that the handler's calls have taken from the memory reserve.
        pub(crate) reserve_used: u64,
    }
}

coded_struct! {
    /// One numbered call of a receiver.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(crate) struct ReceiveCall as "a call of a receiver" {
        /// A hash of the receiver's namespace, user and name.
        pub(crate) receiver: u64,
        pub(crate) sequence: u64,
    }
}

coded_enum! {
    /// How a handler has ended after its delivery.
    pub(crate) enum LateReport as "a late report" {
        /// It has succeeded, with this result unless that is lost.
        Succeeded(Option<Box<[u8]>>) = 1,
        /// It may have stopped halfway.
        Unconfirmed = 2,
    }
}

coded_struct! {
    /// The details of a finished job: done, dead or cancelled.
    pub struct JobEnd as "a finished job" {
        pub at: LogTime,
        /// When the job's record is removed.
        pub remove_at: LogTime,
        /// The reason, if the job is dead or cancelled.
        pub reason: Box<str>,
        /// The result, if the job is done.
        pub result: Box<[u8]>,
        /// The length of the whole payload.
        pub(crate) payload_size: u32,
        /// The worker and the start of the delivery that ended with the job, unless `past` has it.
        pub(crate) delivery: Option<(Box<str>, LogTime)>,
        /// What remains of the steps of a done or cancelled job.
        pub(crate) steps: Vec<StepSummary>,
    }
}

coded_struct! {
    /// A step of a job, without its value.
    pub(crate) struct StepSummary as "the summary of a step" {
        pub(crate) name: Box<str>,
        pub(crate) state: Box<str>,
        pub(crate) attempts: u32,
        pub(crate) began: LogTime,
        pub(crate) ended: Option<LogTime>,
    }
}

impl JobEnd {
    fn bytes(&self) -> usize {
        let steps: usize = self.steps.iter().map(|step| STEP_SUMMARY_BYTES + step.name.len()).sum();
        let delivery = self.delivery.as_ref().map_or(0, |(worker, _)| 32 + worker.len());
        64 + self.reason.len() + self.result.len() + delivery + steps
    }
}

coded_enum! {
    /// When a delayed job is to be delivered.
    #[derive(Copy, Eq)]
    pub enum DueTime as "a time for a job" {
        After(Age) = 1,
        At(WallTime) = 2,
    }
}

coded_enum! {
    /// Why a job pauses between two deliveries. Callers see each cause as a state of its own.
    #[derive(Copy, Eq)]
    pub enum PauseCause as "a cause of a pause" {
        /// An attempt has failed.
        Backoff = 1,
        /// The worker has released the job.
        Snooze = 2,
        Sleep = 3,
        Wait = 4,
        /// The outcome of a step is unknown.
        Decision = 5,
    }
}

coded_enum! {
    /// The states of a job, in the order of its life. The numbers never change.
    pub enum JobState as "a state of a job" {
        /// Enqueued for later.
        Scheduled(DueTime) = 1,
        /// The job was released or has failed, and waits to be delivered again.
        Paused { cause: PauseCause, until: Age } = 2,
        /// The job waits for earlier jobs of its group.
        Held = 3,
        /// Ready for delivery. `sequence` is the job's position in the round robin of tenants.
        Ready { sequence: u64, since: Age } = 4,
        Leased(Arc<JobLease>) = 5,
        Done(Arc<JobEnd>) = 6,
        Dead(Arc<JobEnd>) = 7,
        Cancelled(Arc<JobEnd>) = 8,
    }
}

/// The names of the states: the pending ones, the running one, and the finished ones.
pub const JOB_STATES: [&str; 12] = [
    "scheduled",
    "backoff",
    "snoozed",
    "sleeping",
    "waiting",
    "needs-decision",
    "held",
    "ready",
    "leased",
    "done",
    "dead",
    "cancelled",
];
/// Indexes into `JOB_STATES`.
pub(crate) const SCHEDULED: usize = 0;
pub(crate) const BACKOFF: usize = 1;
pub(crate) const SNOOZED: usize = 2;
pub(crate) const SLEEPING: usize = 3;
pub(crate) const WAITING: usize = 4;
pub(crate) const NEEDS_DECISION: usize = 5;
pub(crate) const HELD: usize = 6;
pub(crate) const READY: usize = 7;
pub(crate) const LEASED: usize = 8;
pub(crate) const DONE: usize = 9;
pub(crate) const DEAD: usize = 10;
pub(crate) const CANCELLED: usize = 11;

impl JobState {
    /// The index of the state's name in `JOB_STATES`.
    pub fn index(&self) -> usize {
        match self {
            Self::Scheduled(_) => SCHEDULED,
            Self::Paused { cause, .. } => match cause {
                PauseCause::Backoff => BACKOFF,
                PauseCause::Snooze => SNOOZED,
                PauseCause::Sleep => SLEEPING,
                PauseCause::Wait => WAITING,
                PauseCause::Decision => NEEDS_DECISION,
            },
            Self::Held => HELD,
            Self::Ready { .. } => READY,
            Self::Leased(_) => LEASED,
            Self::Done(_) => DONE,
            Self::Dead(_) => DEAD,
            Self::Cancelled(_) => CANCELLED,
        }
    }

    pub fn name(&self) -> &'static str {
        JOB_STATES[self.index()]
    }

    /// Whether the job waits for a delivery.
    pub fn is_pending(&self) -> bool {
        self.index() <= READY
    }

    /// Whether the job's handler is in a wait or a sleep.
    pub(crate) fn is_suspended(&self) -> bool {
        matches!(self.index(), SLEEPING | WAITING)
    }

    pub fn finished(&self) -> Option<&JobEnd> {
        match self {
            Self::Done(end) | Self::Dead(end) | Self::Cancelled(end) => Some(end),
            _ => None,
        }
    }
}

coded_enum! {
    /// How a delivery ended, for deliveries that did not finish the job.
    #[derive(Copy, Eq)]
    pub enum DeliveryOutcome as "an end of a delivery" {
        /// The visibility timeout ended.
        Expired = 1,
        /// The worker reported a failure.
        Failed = 2,
        /// The worker released the job, which does not count as an attempt.
        Released = 3,
        /// The worker stopped waiting for a handler that was still running.
        Abandoned = 4,
        /// The delivery expired or was abandoned, and its handler succeeded later.
        Succeeded = 5,
        /// The handler returned after it was asked to stop, and may have finished.
        Unconfirmed = 6,
        /// The handler has reached a wait or a sleep, which does not count as an attempt.
        Suspended = 7,
    }
}

impl DeliveryOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Failed => "failed",
            Self::Released => "released",
            Self::Abandoned => "abandoned",
            Self::Succeeded => "succeeded",
            Self::Unconfirmed => "unconfirmed",
            Self::Suspended => "suspended",
        }
    }

    pub(crate) fn uses_attempt(self) -> bool {
        !matches!(self, Self::Released | Self::Suspended)
    }
}

coded_struct! {
    /// A delivery that has ended.
    pub struct PastDelivery as "a past delivery" {
        pub attempt: u32,
        pub token: Revision,
        pub worker: Box<str>,
        pub since: LogTime,
        pub ended: LogTime,
        pub outcome: DeliveryOutcome,
        pub error: Box<str>,
    }
}

impl JobId {
    pub(crate) fn key(self, namespace: NamespaceId) -> ObjectKey {
        let mut name = [0; 12];
        name[..8].copy_from_slice(&self.revision.to_be_bytes());
        name[8..].copy_from_slice(&self.index.to_be_bytes());
        ObjectKey::of::<Job>(namespace, &name)
    }

    /// The span whose watchers learn of the job's end.
    pub fn span(self, namespace: NamespaceId) -> Span {
        Span::one(self.key(namespace).native_key())
    }

    pub(crate) fn of_key(key: &ObjectKey) -> Self {
        let number = |bytes: &[u8]| bytes.iter().fold(0u64, |n, &byte| n << 8 | u64::from(byte));
        let name = key.name();
        let (revision, index) = name.split_at(name.len().min(8));
        Self { revision: number(revision), index: number(index) as u32 }
    }
}

coded_struct! {
    /// A job, stored under its id.
    pub struct Job as "a job" {
        /// The number of the job's queue.
        pub queue: u64,
        /// The job's payload. Only its start remains once the job is done or cancelled.
        pub payload: Arc<[u8]>,
        /// 7 minus the job's priority: lower ranks are delivered first.
        pub rank: u8,
        /// The number of deliveries that count as attempts.
        pub attempt: u32,
        /// The token of the newest delivery. Zero if there was none.
        pub token: Revision,
        pub enqueued: LogTime,
        /// When the job was enqueued, as an `Age`: log time plus the time without a leader.
        pub enqueued_age: Age,
        /// The time of day of the enqueue. It only serves to make the effect key unique.
        pub enqueued_wall: WallTime,
        /// How many times in a row workers have released the job.
        pub release_count: u8,
        pub state: JobState,
        pub options: Option<Arc<JobOptions>>,
        /// A limited number of the job's past deliveries, oldest first.
        pub past: Option<Arc<Vec<PastDelivery>>>,
        /// The job's position in its FIFO group, if it was redriven (re-enqueued from the dead
        /// letters). Otherwise its id is its position.
        pub order: Option<Box<JobId>>,
    }
}

impl Job {
    pub fn priority(&self) -> i32 {
        7 - i32::from(self.rank)
    }

    pub(crate) fn tenant(&self) -> Option<&Arc<str>> {
        self.options.as_ref()?.tenant.as_ref()
    }

    pub(crate) fn group(&self) -> Option<&Arc<str>> {
        self.options.as_ref()?.group.as_ref()
    }

    pub(crate) fn merge(&self) -> Option<&MergeKey> {
        self.options.as_ref()?.merge.as_ref()
    }

    pub(crate) fn work_key(&self) -> Option<&WorkKey> {
        self.options.as_ref()?.key.as_ref()
    }

    pub(crate) fn waits(&self) -> &[JobWait] {
        self.options.as_ref().map_or(&[], |options| &options.waits)
    }

    /// Whether the job has been delivered, and has a step, a wait, a sleep or a value.
    pub(crate) fn is_halfway(&self) -> bool {
        self.token != Revision(0) && (self.has_steps() || !self.waits().is_empty())
    }

    fn has_steps(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.steps.is_some())
    }

    pub(crate) fn waits_mut(&mut self) -> &mut [JobWait] {
        match &mut self.options {
            Some(options) if !options.waits.is_empty() => &mut Arc::make_mut(options).waits,
            _ => &mut [],
        }
    }

    /// The stored size of the values that were sent to the job.
    pub(crate) fn value_bytes(&self) -> usize {
        self.waits().iter().flat_map(|wait| &wait.value).map(|value| value.text.len()).sum()
    }

    /// The idempotency key that the producer has set.
    pub(crate) fn idempotency_key(&self) -> Option<&WorkKey> {
        self.work_key().filter(|key| key.retention_ms > 0)
    }

    /// The idempotency key, while the job is unfinished.
    pub(crate) fn open_key(&self) -> Option<&WorkKey> {
        self.idempotency_key().filter(|_| self.state.finished().is_none())
    }

    /// Whether other jobs with its merge key are merged into this one.
    pub(crate) fn is_unique(&self) -> bool {
        match self.merge().map(|merge| merge.scope) {
            None => false,
            Some(MergeScope::UntilDone) => self.state.finished().is_none(),
            Some(MergeScope::UntilStarted) => self.state.is_pending() && self.token.0 == 0,
        }
    }

    /// The time from which no attempt may begin. A job that has begun a step or a wait has none,
    /// because it must be able to finish or undo its work.
    pub(crate) fn end_of_life(&self) -> Option<Age> {
        let ttl_ms = self.options.as_ref().map(|options| options.ttl_ms).filter(|ms| *ms > 0)?;
        let has_begun = self.has_steps() || self.waits().iter().any(|wait| wait.timer.is_some());
        (!has_begun).then(|| self.enqueued_age.plus(ttl_ms))
    }

    /// When the job becomes a dead letter, unless it is delivered before.
    pub(crate) fn expires(&self) -> Option<Age> {
        self.end_of_life().filter(|_| self.state.is_pending())
    }

    /// The job's position in its FIFO group: its id, unless it was redriven from the dead letters.
    pub(crate) fn position_in_group(&self, id: JobId) -> JobId {
        self.order.as_deref().copied().unwrap_or(id)
    }

    /// The deliveries that have expired, the newest first.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = &PastDelivery> {
        self.past
            .iter()
            .flat_map(|past| past.iter().rev())
            .filter(|past| past.outcome == DeliveryOutcome::Expired)
    }

    /// The last delivery that has ended, if it expired. Its worker has probably died.
    pub(crate) fn last_expiry(&self) -> Option<&PastDelivery> {
        self.past.as_ref()?.last().filter(|past| past.outcome == DeliveryOutcome::Expired)
    }

    /// The error of the last delivery that failed.
    pub fn last_error(&self) -> &str {
        self.past.as_ref().and_then(|past| past.last()).map_or("", |past| &past.error)
    }

    /// Since when the job has been in its current state, as far as that is known.
    pub fn since(&self) -> LogTime {
        match &self.state {
            JobState::Leased(lease) => lease.since,
            JobState::Done(end) | JobState::Dead(end) | JobState::Cancelled(end) => end.at,
            _ => self
                .past
                .as_ref()
                .and_then(|past| past.last())
                .map_or(self.enqueued, |past| past.ended),
        }
    }
}

/// The size of a job's options without their strings.
const OPTIONS_BYTES: usize = 248;
/// The size of a wait without its name and the text of its value.
const WAIT_BYTES: usize = 144;
pub(crate) const PAST_BYTES: usize = 96;
const STEP_SUMMARY_BYTES: usize = 80;
/// The size of a job's result for which a delivery has memory reserved.
pub(crate) const JOB_RESULT_RESERVED_BYTES: usize = 512;
/// What a delivery adds to a job, without the name of its worker.
pub(crate) const DELIVERY_BYTES: usize = 96 + JOB_RESULT_RESERVED_BYTES + END_RESERVED_BYTES;
/// The memory that a waiting job has reserved for becoming a dead letter, which is never refused.
const DEAD_RESERVED_BYTES: usize = 160;
/// The size of an entry in one of the queue's indexes.
const INDEX_ENTRY_BYTES: usize = 40;
/// The overhead of a payload's allocation, and of the job's entries in its queue's indexes.
const PAYLOAD_BYTES: usize = 112;

impl JobOptions {
    fn bytes(&self) -> usize {
        let one = |name: &Option<Arc<str>>| {
            name.as_ref().map_or(0, |name| name.len() + INDEX_ENTRY_BYTES)
        };
        let merge =
            self.merge.as_ref().map_or(0, |merge| 2 * (merge.key.len() + INDEX_ENTRY_BYTES));
        let headers: usize =
            self.headers.iter().map(|(k, v)| k.len() + v.len() + INDEX_ENTRY_BYTES).sum();
        let trace = self.traceparent.len() + self.tracestate.len();
        let texts = self.steps.iter().flat_map(|steps| steps.names.iter().chain([&steps.scope]));
        let steps: usize = texts.map(|text| text.len() + STEP_SUMMARY_BYTES).sum();
        let waits: usize = self.waits.iter().map(|wait| wait.name.len() + WAIT_BYTES).sum();

        let names = one(&self.tenant) + one(&self.group) + merge;
        OPTIONS_BYTES + names + headers + trace + steps + waits
    }
}

impl Tracked for Job {
    fn bytes(&self) -> u64 {
        let options = self.options.as_ref().map_or(0, |options| options.bytes());
        let past: usize = self
            .past
            .iter()
            .flat_map(|past| past.iter())
            .map(|delivery| PAST_BYTES + delivery.worker.len() + delivery.error.len())
            .sum();

        let state = match &self.state {
            JobState::Leased(lease) => {
                let result = if let Some(LateReport::Succeeded(Some(result))) = &lease.late {
                    result.len()
                } else {
                    0
                };
                DELIVERY_BYTES
                    + lease.worker.len()
                    + lease.progress.len()
                    + result.saturating_sub(JOB_RESULT_RESERVED_BYTES)
            }
            state => state.finished().map_or(DEAD_RESERVED_BYTES, JobEnd::bytes),
        };

        let contents = self.payload.len() + self.value_bytes();
        (INDEX_ENTRY_BYTES + PAYLOAD_BYTES + contents + options + past + state) as u64
            + self.work_key().map_or(0, |key| key.bytes(self.open_key().is_some()))
    }

    fn deadline(&self) -> Option<LogTime> {
        match &self.state {
            JobState::Leased(lease) => Some(lease.until),
            state => state.finished().map(|end| end.remove_at),
        }
    }

    fn due_age(&self) -> Option<Age> {
        let later = match &self.state {
            JobState::Scheduled(DueTime::After(age)) | JobState::Paused { until: age, .. } => {
                Some(*age)
            }
            _ => None,
        };
        later.into_iter().chain(self.expires()).min()
    }

    fn due_time(&self) -> Option<WallTime> {
        match &self.state {
            JobState::Scheduled(DueTime::At(moment)) => Some(*moment),
            _ => None,
        }
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        let (JobState::Done(end) | JobState::Cancelled(end)) = &self.state else { return None };
        Some((DropRank::Record, end.at))
    }

    /// Hashes only the numeric fields that later state transitions depend on. The other fields are
    /// copied from the log entry, so they cannot diverge between members.
    fn digest(&self) -> Option<u64> {
        let state = match &self.state {
            JobState::Scheduled(DueTime::After(Age(at)) | DueTime::At(WallTime(at)))
            | JobState::Paused { until: Age(at), .. } => *at,
            JobState::Held => 0,
            JobState::Ready { sequence, .. } => *sequence,
            JobState::Leased(lease) => {
                lease.until.0 << 2 | u64::from(lease.late.is_some()) << 1 | u64::from(lease.cancel)
            }
            JobState::Done(end) | JobState::Dead(end) | JobState::Cancelled(end) => end.remove_at.0,
        };

        // Small fields share a word, which saves rounds of the hash.
        let state_and_rank = (self.state.index() as u64 + 1) << 8 | u64::from(self.rank);
        let counts = u64::from(self.attempt) << 8 | u64::from(self.release_count);
        let words = [self.queue, counts, self.token.0, self.payload.len() as u64, state];
        Some(words.into_iter().fold(state_and_rank, codec::mix))
    }
}

/// An upper bound on the bytes that a new job adds to the state.
fn job_growth(new: &v1::NewJob) -> u64 {
    (1024
        + 320
        + prost::Message::encoded_len(new)
        + new.merge_key.len()
        + INDEX_ENTRY_BYTES * new.headers.len()) as u64
}

// ---- The events of locks ----

coded_enum! {
    /// The kind of an event in a lock's history.
    #[derive(Copy, Eq)]
    pub enum LockEventKind as "a kind of lock event" {
        Granted = 1,
        Released = 2,
        /// The session of the holder ended.
        Lost = 3,
        /// An operator released the lock.
        ForceReleased = 4,
        /// A wait reached its deadline.
        TimedOut = 5,
        /// A wait was cancelled.
        Cancelled = 6,
        /// A wait was ended to break a deadlock.
        Deadlock = 7,
        /// The lock delay has ended, so the lock can be granted again.
        DelayOver = 8,
        /// The number of permits has changed.
        Resized = 9,
    }
}

coded_struct! {
    /// One event in a lock's history.
    pub struct LockEvent as "a lock event" {
        pub kind: LockEventKind,
        pub at: LogTime,
        /// The token of the grant, or the newest revision if there was no grant.
        pub token: Revision,
        pub session: SessionId,
        /// The owner id of the holder or waiter. Empty if its session acts as the owner.
        pub owner: Box<[u8]>,
        /// How long the lock was held or waited for.
        pub after_ms: u64,
        /// For an operator's action: the operator and the reason.
        pub detail: Box<str>,
        /// The time of day, for display. `at` is log time, which excludes time without a leader.
        pub(crate) wall: WallTime,
        /// The host, command and user of the session. `None` if they are unknown.
        pub(crate) actor: Option<Box<Actor>>,
    }
}

coded_struct! {
    /// The host, command and user of a session. Events keep a copy, because they are read after the
    /// session has ended.
    pub(crate) struct Actor as "an actor" {
        pub(crate) host: Box<str>,
        pub(crate) command: Box<str>,
        pub(crate) user: Box<str>,
    }
}

/// How many events a lock keeps.
const LOCK_EVENTS_MAX: usize = 128;
/// The time for which an event is kept.
pub(crate) const LOCK_EVENTS_KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// The accounted size of a lock event, excluding its strings.
const EVENT_BYTES: usize = 96;
/// The accounted size of a lock event's `Actor`, excluding its strings.
const ACTOR_BYTES: usize = 96;

coded_struct! {
    /// The newest events of one lock.
    pub struct LockEvents as "lock events" {
        /// When to check whether the events have expired.
        pub(crate) check_at: LogTime,
        /// The lock's events, oldest first.
        pub(crate) events: VecDeque<LockEvent>,
    }
}

impl LockEvent {
    /// Creates an event for a lock holder or waiter. `wall` and `actor` are filled in when the
    /// event is stored.
    pub(crate) fn of(kind: LockEventKind, holder: &Holder, at: LogTime) -> Self {
        Self {
            kind,
            at,
            token: holder.token,
            session: holder.session,
            owner: holder.owner.clone(),
            after_ms: at.0.saturating_sub(holder.since.0),
            detail: "".into(),
            wall: WallTime(0),
            actor: None,
        }
    }

    fn bytes(&self) -> u64 {
        let actor = self.actor.as_ref().map_or(0, |actor| {
            ACTOR_BYTES + actor.host.len() + actor.command.len() + actor.user.len()
        });
        (EVENT_BYTES + self.owner.len() + self.detail.len() + actor) as u64
    }
}

impl LockEvents {
    /// The events that have not expired, oldest first.
    pub fn recent(&self, now: LogTime) -> impl DoubleEndedIterator<Item = &LockEvent> {
        self.events.iter().filter(move |event| event.at.plus(LOCK_EVENTS_KEPT_MS) > now)
    }

    pub(crate) fn keep_until(&self) -> LogTime {
        self.events.back().map_or(LogTime(0), |event| event.at.plus(LOCK_EVENTS_KEPT_MS))
    }

    /// A copy of the event list with another time for its expiry check.
    pub(crate) fn with_check_at(&self, check_at: LogTime) -> Self {
        Self { check_at, events: self.events.clone() }
    }

    /// Adds an event. Returns the event that it replaced, and the bytes added and removed.
    pub(crate) fn push(&mut self, event: LockEvent) -> (Option<LockEvent>, u64, u64) {
        let removed =
            if self.events.len() < LOCK_EVENTS_MAX { None } else { self.events.pop_front() };
        let bytes = (event.bytes(), removed.as_ref().map_or(0, LockEvent::bytes));
        self.events.push_back(event);
        (removed, bytes.0, bytes.1)
    }

    /// Undoes [`Self::push`]. Returns the bytes added and removed.
    pub(crate) fn pop(&mut self, removed: Option<LockEvent>) -> (u64, u64) {
        let bytes = (
            removed.as_ref().map_or(0, LockEvent::bytes),
            self.events.back().map_or(0, LockEvent::bytes),
        );
        self.events.pop_back();
        if let Some(removed) = removed {
            self.events.push_front(removed);
        }
        bytes
    }
}

impl Tracked for LockEvents {
    fn bytes(&self) -> u64 {
        self.events.iter().map(LockEvent::bytes).sum()
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.check_at)
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        Some((DropRank::Record, LogTime(self.check_at.0.saturating_sub(LOCK_EVENTS_KEPT_MS))))
    }

    fn digest(&self) -> Option<u64> {
        Some(codec::mix(self.check_at.0, self.events.len() as u64))
    }
}

// ---- ZooKeeper's znodes ----

impl Tracked for Znode {
    fn bytes(&self) -> u64 {
        let acl: u64 = self
            .acl
            .iter()
            .map(|entry| ACL_ENTRY_BYTES + (entry.scheme.len() + entry.id.len()) as u64)
            .sum();
        ZNODE_BYTES + acl + self.data.as_ref().map_or(0, |data| 16 + data.len()) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        (self.until.0 > 0).then_some(self.until)
    }

    fn session(&self) -> Option<SessionId> {
        self.session()
    }

    /// Hashes only the numeric fields that later state transitions depend on. The other fields are
    /// copied from the log entry, so they cannot diverge between members.
    fn digest(&self) -> Option<u64> {
        let data = self.data.as_ref().map_or(0, |data| 1 + data.len() as u64);
        let counts =
            [self.version, self.acl_version, self.creations].map(|count| count as u32 as u64);
        let words = [
            self.created.0,
            self.changed.0,
            self.children_changed.0,
            self.owner,
            self.until.0,
            data,
        ];
        let children = u64::from(self.children);
        Some(words.into_iter().chain(counts).fold(children, codec::mix))
    }
}

// ---- Consul's keys, sessions and catalog ----

/// The accounted memory of an object that consists of short strings.
fn bytes_of_texts<T: Coded>(object: &T) -> u64 {
    2 * encoded(object).len() as u64
}

impl Tracked for ConsulKey {
    fn bytes(&self) -> u64 {
        let lock_delay =
            self.holder.map_or(0, |_| OBJECT_BYTES + INDEXED_BYTES + 16 + self.key.len() as u64);
        // A tombstone is in two indexes.
        let tombstone = if self.is_deleted || (self.holder.is_none() && self.until.is_none()) {
            0
        } else {
            INDEXED_BYTES
        };
        CONSUL_KEY_BYTES + (16 + self.key.len() + self.value.len()) as u64 + lock_delay + tombstone
    }

    fn due_age(&self) -> Option<Age> {
        self.until
    }

    fn session(&self) -> Option<SessionId> {
        self.holder.map(|holder| holder.session())
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        self.is_deleted.then_some((DropRank::Record, LogTime(0)))
    }

    /// The value is copied from the log entry, so only its length is hashed.
    fn digest(&self) -> Option<u64> {
        let holder = self.session().map_or(0, |id| id.0);
        let until = self.until.map_or(0, |age| age.0);
        let words = [self.flags, self.lock_index, holder, self.created.0, self.modified.0, until];
        Some(words.into_iter().fold(self.value.len() as u64, codec::mix))
    }
}

impl Tracked for LockDelay {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}

impl Tracked for ConsulSession {
    fn bytes(&self) -> u64 {
        CONSUL_SESSION_BYTES + bytes_of_texts(self) + INDEXED_BYTES * self.checks.len() as u64
    }

    fn session(&self) -> Option<SessionId> {
        Some(self.id.session())
    }
}

impl Tracked for CatalogNode {
    fn bytes(&self) -> u64 {
        CATALOG_NODE_BYTES + bytes_of_texts(self)
    }

    fn deadline(&self) -> Option<LogTime> {
        self.remove_at
    }

    fn session(&self) -> Option<SessionId> {
        self.agent.as_ref().filter(|_| self.is_attached).map(|agent| agent.session.session())
    }
}

impl Tracked for CatalogService {
    fn bytes(&self) -> u64 {
        CATALOG_SERVICE_BYTES + bytes_of_texts(self)
    }
}

impl Tracked for CatalogCheck {
    fn bytes(&self) -> u64 {
        // An expired TTL puts a sentence before the newest output, and stores the result twice.
        let published = self.result.output.len();
        let newest = self.newest_output.len();
        let expired = if self.heartbeat_deadline.is_some() {
            newest + STATUS_TEXT_BYTES
        } else {
            STATUS_TEXT_BYTES
        };
        CATALOG_CHECK_BYTES
            + bytes_of_texts(self)
            + 2 * (2 * expired).saturating_sub(published + newest) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.heartbeat_deadline.map(|(until, _)| until).into_iter().chain(self.remove_at).min()
    }
}

impl Tracked for Event {
    fn bytes(&self) -> u64 {
        CONSUL_EVENT_BYTES + bytes_of_texts(self)
    }
}

impl Tracked for TableIndex {}

// ---- Access control ----

/// Users with this role may do everything.
pub const ROOT: &str = "root";

coded_enum! {
    /// Whether access control is on.
    #[derive(Copy, Eq, Default)]
    pub enum AccessMode as "a mode of access" {
        #[default]
        Off = 0,
        /// Nothing is refused, but denials are counted.
        Observe = 1,
        On = 2,
    }
}

coded_struct! {
    /// The settings of access control. Missing until the first change of users, roles or mode.
    #[derive(Default)]
    pub struct Access as "access" {
        pub mode: AccessMode,
        /// The access control revision, which increases with each change of users, roles or mode.
        pub revision: u64,
        /// The key that signs login tokens, so that any member can verify them. Empty until the
        /// first login.
        pub token_key: Box<[u8]>,
        /// The number of the newest namespace. Numbers are never used again.
        pub next_namespace: u32,
    }
}

coded_struct! {
    pub struct User as "a user" {
        /// A bcrypt hash, as in etcd.
        pub password: Box<str>,
        /// The user logs in with a certificate.
        pub no_password: bool,
        /// The user's roles, sorted by name. The role `root` need not exist as an object.
        pub roles: Vec<Box<str>>,
        /// The user's login tokens from before this access control revision are invalid.
        pub since: u64,
    }
}

coded_struct! {
    /// A user's logged-out logins, each with the time at which its token would have expired.
    #[derive(Default)]
    pub struct Logouts as "logouts" {
        pub(crate) ended: Vec<(u64, LogTime)>,
    }
}

coded_enum! {
    /// The kind of resource that a permission applies to. The numbers are stored and never change.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub enum Kind as "a resource kind" {
        Keys = 1,
        Locks = 2,
        /// Includes sequences.
        Counters = 4,
        Pools = 5,
        /// Idempotency records, named by their scope.
        Idempotency = 7,
        /// Includes their jobs.
        Queues = 8,
        Schedules = 9,
        Configs = 10,
        Services = 11,
        /// Sessions of other users. Users need no permission for their own sessions.
        Sessions = 12,
        /// The znodes of the ZooKeeper API.
        Znodes = 13,
        // The following permission kinds apply to the whole cluster, not to named resources.
        Members = 32,
        Backups = 33,
        /// The permission to compact the key history.
        History = 34,
    }
}

pub(crate) const KINDS: [(Kind, &str); 14] = [
    (Kind::Keys, "keys"),
    (Kind::Locks, "locks"),
    (Kind::Counters, "counters"),
    (Kind::Pools, "pools"),
    (Kind::Idempotency, "idempotency"),
    (Kind::Queues, "queues"),
    (Kind::Schedules, "schedules"),
    (Kind::Configs, "configs"),
    (Kind::Services, "services"),
    (Kind::Sessions, "sessions"),
    (Kind::Znodes, "nodes"),
    (Kind::Members, "members"),
    (Kind::Backups, "backups"),
    (Kind::History, "history"),
];

impl Kind {
    pub fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }

    pub(crate) fn is_cluster_wide(self) -> bool {
        self >= Self::Members
    }

    /// The permission kind for the letter that identifies an object kind in keys; see `kinds!`
    /// above.
    pub fn of_letter(letter: u8) -> Option<Self> {
        Some(match letter {
            b'l' | b'v' => Self::Locks,
            b's' => Self::Sessions,
            b'c' | b'n' => Self::Counters,
            b'p' | b'h' => Self::Pools,
            b'f' | b'x' => Self::Configs,
            b'r' | b'g' | b'b' => Self::Services,
            b'i' => Self::Idempotency,
            b'q' | b'j' => Self::Queues,
            b't' => Self::Schedules,
            b'z' => Self::Znodes,
            _ => return None,
        })
    }
}

coded_struct! {
    /// A permission for a range of names, written as in etcd: an empty end means one name, and an
    /// end of one zero byte means all names from the first on.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct Permission as "a permission" {
        pub namespace: NamespaceId,
        pub kind: Kind,
        pub key: Box<[u8]>,
        pub range_end: Box<[u8]>,
        /// The allowed verbs, as a bit mask.
        pub verbs: u8,
    }
}

impl Permission {
    fn bytes(&self) -> u64 {
        64 + (self.key.len() + self.range_end.len()) as u64
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct Role as "a role" {
        pub permissions: Vec<Permission>,
    }
}

impl Access {
    /// Returns a copy whose access control revision is advanced by `gap`, for a restore. Login
    /// tokens that the old cluster signed after the backup must not appear newer than a password
    /// set after the restore.
    pub(crate) fn after_gap(&self, gap: u64) -> Self {
        Self { revision: self.revision.saturating_add(gap), ..self.clone() }
    }
}

impl Tracked for Access {
    fn bytes(&self) -> u64 {
        self.token_key.len() as u64
    }
}

impl Tracked for User {
    fn bytes(&self) -> u64 {
        // The user's data is counted twice, because the access index has a copy.
        2 * (self.password.len() + self.roles.iter().map(|role| role.len() + 32).sum::<usize>())
            as u64
    }
}

impl Tracked for Logouts {
    fn bytes(&self) -> u64 {
        // The ended logins are counted twice, because the access index has a copy.
        2 * 16 * self.ended.len() as u64
    }
}

impl Tracked for Role {
    fn bytes(&self) -> u64 {
        self.permissions.iter().map(|permission| 2 * permission.bytes()).sum()
    }
}

coded_struct! {
    pub struct Namespace as "a namespace" {
        pub id: NamespaceId,
        pub quota: v1::NamespaceQuota,
    }
}

impl Tracked for Namespace {}
