//! The member's fields in response headers, and the age of its data.

use std::sync::atomic::{AtomicU64, Ordering};

use tenure_machine::LogTime;
use tenure_replica::Millis;

use crate::clock::now;

/// When the member last had contact with the cluster; zero means never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastContact(u64);

impl LastContact {
    /// Whether the member has had no contact since its start.
    pub fn is_never(self) -> bool {
        self.0 == 0
    }

    /// An upper bound on the age of the data in a stale read. Call this when building the reply,
    /// because the driver may have been delayed.
    pub fn age_ms(self) -> u64 {
        if self.0 == 0 { u64::MAX } else { now().0.saturating_sub(self.0) }
    }
}

/// The response header fields, except the revision. The driver writes them, and all calls read
/// them.
#[derive(Debug, Default)]
pub struct Identity {
    cluster: AtomicU64,
    member: AtomicU64,
    term: AtomicU64,
    /// The timestamp of the newest log entry, for computing ages.
    stamp: AtomicU64,
    /// When the member last had contact with the cluster; see `LastContact`.
    contact_at: AtomicU64,
    /// The total bytes of old key versions that compaction has dropped.
    dropped: AtomicU64,
    restored_at: AtomicU64,
}

impl Identity {
    pub fn new(member: u64) -> Self {
        Self { member: AtomicU64::new(member), ..Self::default() }
    }

    pub fn advance(&self, cluster: u64, term: u64, stamp: LogTime, contact_at: Option<Millis>) {
        self.contact_at.store(contact_at.map_or(0, |at| at.0), Ordering::Relaxed);
        self.cluster.store(cluster, Ordering::Relaxed);
        self.term.store(term, Ordering::Relaxed);
        self.stamp.store(stamp.0, Ordering::Relaxed);
    }

    pub fn set_restored_at(&self, revision: u64) {
        self.restored_at.store(revision, Ordering::Relaxed);
    }

    /// The first revision after the cluster's newest restore, or zero.
    pub fn restored_at(&self) -> u64 {
        self.restored_at.load(Ordering::Relaxed)
    }

    pub fn set_dropped(&self, bytes: u64) {
        self.dropped.store(bytes, Ordering::Relaxed);
    }

    /// The total bytes of old key versions that compaction has dropped.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// The last contact with the cluster. Call this before reading the state, to know how old the
    /// data is.
    pub fn contact(&self) -> LastContact {
        LastContact(self.contact_at.load(Ordering::Relaxed))
    }

    pub fn stamp(&self) -> LogTime {
        LogTime(self.stamp.load(Ordering::Relaxed))
    }

    pub fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Relaxed)
    }

    pub fn member(&self) -> u64 {
        self.member.load(Ordering::Relaxed)
    }

    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }
}
