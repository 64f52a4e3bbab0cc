//! The constants by which memory is accounted.
//!
//! An accounted size is a sum over the contents, so members with equal contents have equal sizes,
//! and tests can recount them. It differs from the resident memory, because an allocator rounds
//! sizes and keeps freed pages. The constants were measured with 40,000 objects of each kind. The
//! test `limits::memory` of the command line checks that the two are within a quarter of each
//! other.

use crate::entry::record::Record;
use crate::types::Revision;

/// The fixed memory overhead per record: the two counters of its `Arc` (16 bytes), allocator
/// rounding for small sizes (8), and a remainder measured with 40,000 small keys (24). For larger
/// records, rounding is proportional: mimalloc's size classes differ by 12 to 25%, so half of that
/// is lost on average. `record_bytes` adds a sixteenth for this.
pub(crate) const RECORD: u64 = 16 + 8 + 24;

/// The accounted size of a record's slot in the `current` or `past` list: a pointer and a length
/// (16 bytes), in chunks that are about 70% full when keys arrive in random order.
pub(crate) const SLOT: u64 = 24;

/// The accounted size of a record's slot in the change log, whose chunks are always full.
pub(crate) const LOG_SLOT: u64 = 16;

/// The accounted memory of a record, without its slots in the key lists and the change log.
pub(crate) fn record_bytes(record: &Record) -> u64 {
    let len = record.as_bytes().len() as u64;
    len + len / 16 + RECORD
}

/// A class of growth. Its value is the percentage of the memory limit, and of a namespace's quota,
/// at which that growth is refused. So each tier has a reserve that those before it cannot take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Data that grows with traffic: new idempotency records, jobs, reservations and events.
    Traffic = 85,
    /// New keys and all other data, and larger values.
    Data = 88,
    /// What running jobs add. It leaves room for the steps of the jobs that they add, even after
    /// the refused jobs have each grown by the deadline of their backoff.
    FollowUp = 89,
    /// Deliveries of existing jobs, so that full queues can drain.
    Delivery = 91,
    /// New request ids, and callers that wait for something other than a lock.
    Request = 93,
    /// Values that grow a little, and empty znodes, which clients create as the parents of locks.
    Growth = 94,
    /// Sessions, locks, and a session's first small keys and znodes, which may be locks too.
    Coordination = 95,
    /// Overwrites that add a few bytes, and the next request of a client that numbers them.
    Upkeep = 97,
    /// Operations that end or renew something.
    Release = 100,
}

impl Tier {
    /// The usage in bytes up to which this tier may fill `limit`.
    pub(crate) fn ceiling(self, limit: u64) -> u64 {
        (u128::from(limit) * self as u128 / 100) as u64
    }
}

/// Formats a size for people, rounded down.
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} bytes"),
        1_024..0x10_0000 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// The counts and the accounted memory of the key store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeysMemory {
    /// Keys that exist now.
    pub(crate) live: u64,
    /// Versions kept: live, superseded, and tombstones.
    pub(crate) versions: u64,
    /// Changes kept for watches.
    pub(crate) changes: u64,
    /// All bytes, including `history`.
    pub(crate) bytes: u64,
    /// Bytes that compaction could free: superseded versions, tombstones and the slots of the log.
    pub(crate) history: u64,
    pub(crate) compacted: Revision,
}
