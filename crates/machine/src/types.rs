//! Newtypes for the state machine's numbers and names, so that they cannot be mixed up.

use crate::entry::codec::{DecodeError, Reader, Write as _};
use crate::entry::coded::{Coded, coded_struct};
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl Coded for $name {
            fn write(&self, b: &mut Vec<u8>) {
                b.varint(self.0);
            }

            fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
                r.varint(subject).map(Self)
            }
        }
    };
}

number!(
    /// The number of a commit. All key spaces share one counter. As in etcd, the empty store is at
    /// revision 1.
    ///
    /// Every token (of a lock or a native session, for example) is the revision of the commit that
    /// granted it.
    Revision
);
number!(
    /// A position in the Raft log.
    Index
);
number!(
    /// A Raft term.
    Term
);
number!(
    /// Milliseconds of log time. The leader writes it into each entry. It never goes back, and does
    /// not advance while the cluster has no leader.
    LogTime
);
number!(
    /// Milliseconds since 1970 by the leader's clock. It can go back, so it is only used for
    /// deadlines that a caller has given as a time of day.
    WallTime
);
number!(
    /// The age of the store: log time plus the time without a leader. Lifetimes of data and delays
    /// are measured by it, so that they keep running during an outage.
    Age
);
number!(
    /// The id of a session or an etcd lease. Zero means "none". The top bit is clear, except for
    /// etcd leases whose clients chose a negative number.
    SessionId
);
number!(
    /// The id of a member of the cluster. Never used twice.
    MemberId
);

impl LogTime {
    /// The time `ms` milliseconds later; saturates.
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

impl Age {
    /// The age `ms` milliseconds later; saturates.
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// 2020-01-01, where the revisions of restored states begin to count.
const EPOCH_UNIX_MS: u64 = 1_577_836_800_000;

/// The revision of a state that is restored at this time: 2^20 for each second since 2020, and zero
/// before. Counting cannot reach it, and each later restore gets a higher one.
pub fn revision_at(unix_ms: u64) -> Revision {
    let since = u128::from(unix_ms.saturating_sub(EPOCH_UNIX_MS));
    Revision(u64::try_from((since << 20) / 1000).unwrap_or(u64::MAX))
}

impl Revision {
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Identifies one incarnation of a session: the revision that created it or, for an etcd lease,
/// which takes no revision, the log index.
pub type SessionToken = u64;

/// The number of a namespace. `NamespaceId::DEFAULT` always exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    pub const DEFAULT: Self = Self(0);
    /// The namespace of cluster-wide objects: users, roles and the namespaces themselves.
    pub(crate) const SYSTEM: Self = Self(u32::MAX);
}

impl Coded for NamespaceId {
    fn write(&self, b: &mut Vec<u8>) {
        b.varint(u64::from(self.0));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.u32(subject).map(Self)
    }
}

/// A key space, which separates the keys of different APIs. All spaces share one revision counter.
/// The numbers are stored and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Space {
    /// Cluster-wide settings: limits, namespaces and the issuer id.
    System = 0,
    /// etcd's keys, which are also the native keys of the namespace `default`. Keeps history.
    Keys = 1,
    /// Locks, sessions and the other native primitives. Keeps only recent changes.
    Native = 5,
}

/// A stored key: space, namespace and name as one byte string, which sorts in this order.
///
/// Layout: space (1 byte), namespace (4 bytes, big endian), name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Box<[u8]>);

impl Key {
    /// The number of bytes before the name.
    pub const PREFIX: usize = 5;

    pub fn new(space: Space, namespace: NamespaceId, name: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(Self::PREFIX + name.len());
        bytes.push(space as u8);
        bytes.extend_from_slice(&namespace.0.to_be_bytes());
        bytes.extend_from_slice(name);
        Self(bytes.into_boxed_slice())
    }

    /// The first key after all keys of this space and namespace. Used as the exclusive end of an
    /// open-ended range.
    pub fn end_of(space: Space, namespace: NamespaceId) -> Self {
        match namespace.0.checked_add(1) {
            Some(next) => Self::new(space, NamespaceId(next), b""),
            None => Self(vec![space as u8 + 1].into_boxed_slice()),
        }
    }

    /// Wraps the bytes of a stored key without validating them.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn name(&self) -> &[u8] {
        self.0.get(Self::PREFIX..).unwrap_or_default()
    }

    /// The namespace of a stored key.
    pub fn namespace_of(key: &[u8]) -> NamespaceId {
        let bytes = key.get(1..Self::PREFIX).and_then(|bytes| bytes.try_into().ok());
        NamespaceId(bytes.map_or(0, u32::from_be_bytes))
    }
}

impl Coded for Key {
    fn write(&self, b: &mut Vec<u8>) {
        b.bytes(self.as_bytes());
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.bytes(subject).map(Self::from_bytes)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

coded_struct! {
    /// A single key, or the key range `start..end`.
    #[derive(Eq)]
    pub struct Span as "a span" {
        pub start: Key,
        /// The exclusive end, or `None` for the single key `start`. As in etcd, an end at or below
        /// the start makes the span empty.
        pub end: Option<Key>,
    }
}

impl Span {
    pub fn one(key: Key) -> Self {
        Self { start: key, end: None }
    }

    /// A range in etcd's notation: an empty end means one key, and a single zero byte means
    /// everything from the key on.
    pub fn etcd(space: Space, namespace: NamespaceId, key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            [] => None,
            [0] => Some(Key::end_of(space, namespace)),
            end => Some(Key::new(space, namespace, end)),
        };
        Self { start: Key::new(space, namespace, key), end }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            None => key == self.start.as_bytes(),
            Some(end) => self.start.as_bytes() <= key && key < end.as_bytes(),
        }
    }
}
