//! The schema of the native primitives: what they store, under which key letter, and when each
//! object is due.
//!
//! Everything here is in snapshots. The declarations determine the bytes (see `entry/coded.rs`), so
//! letters, numbers and the order of fields never change.
//!
//! This file lists the kinds of objects, and each subject has its own file. They have no rules,
//! only what can be computed from a single object. `rules/lifecycle.rs` handles objects whose
//! deadline has passed.

mod access;
mod configs;
mod consul;
mod counters;
mod crashes;
mod jobs;
mod lock_events;
mod queues;
mod record_store;
mod records;
mod recovery;
mod registry;
mod reservations;
mod schedules;
mod slots;
mod zookeeper;

use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use crate::entry::codec::Write as _;
use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, ConsulKey, ConsulSession, Event, LockDelay,
    TableIndex,
};
use crate::entry::tree::Znode;
use crate::types::*;

pub use self::access::*;
pub use self::configs::*;
pub use self::counters::*;
pub(crate) use self::crashes::*;
pub use self::jobs::*;
pub use self::lock_events::*;
pub use self::queues::*;
pub(crate) use self::record_store::*;
pub use self::records::*;
pub use self::recovery::*;
pub use self::registry::*;
pub use self::reservations::*;
pub use self::schedules::*;
pub(crate) use self::slots::*;
pub use tenure_wire::tenure::v1::Health;
pub use tenure_wire::tenure::v1::hold::State as HoldState;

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
    Crash = b'X', 40, No;
    TenantRate = b'Q', 41, No;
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
