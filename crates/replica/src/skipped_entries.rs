//! Log entries that this member skips, because they cannot be applied.
//!
//! # Why
//!
//! An entry that crashes the process does so at every start, and on every member. An operator can
//! skip such an entry with `tenure log skip`. The entry stays in the log, but changes nothing, not
//! even log time.
//!
//! # All members or none
//!
//! Members that skip different entries have different states. So they refuse to connect to each
//! other, and each reports why (`Member::handle_hello`). The running checksum of the state covers
//! the skipped entries, so it would differ in any case. An entry is identified by index and term,
//! so a different entry at the same index is still applied.
//!
//! # Limits
//!
//! If a member has already applied the entry, the others must apply it too, or be replaced.

use crate::disk::{Disk, read_if_exists};
use crate::fault::{IoContext, OpenError};
use crate::identity::{self, Identity};
use crate::log::Log;
use crate::snapshot;
use bytes::Bytes;
use raft::eraftpb::EntryType;
use std::collections::BTreeMap;
use tenure_machine::{Batch, Op};

pub(crate) const FILE: &str = "left-out";
const FIRST_LINE: &str = "tenure entries left out, format 1";
/// The maximum number of entries that a member can skip.
pub(crate) const MAX: usize = 1_000;

/// The terms of the skipped entries, by index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SkippedEntries(pub(crate) BTreeMap<u64, u64>);

impl SkippedEntries {
    pub(crate) fn read(disk: &mut dyn Disk) -> Result<Self, OpenError> {
        match read_if_exists(disk, FILE)? {
            Some(bytes) => Self::decode(&bytes).ok_or_else(|| identity::damaged(FILE)),
            None => Ok(Self::default()),
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut lines = identity::without_checksum(std::str::from_utf8(bytes).ok()?)?.lines();
        if lines.next()? != FIRST_LINE {
            return None;
        }
        let entry = |line: &str| {
            let (index, term) = line.strip_prefix("entry ")?.split_once(" term ")?;
            Some((index.parse().ok()?, term.parse().ok()?))
        };
        lines.map(entry).collect::<Option<_>>().map(Self)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let entries = self.0.iter().map(|(index, term)| format!("entry {index} term {term}\n"));
        identity::with_checksum(format!("{FIRST_LINE}\n{}", entries.collect::<String>()))
    }

    pub(crate) fn store(&self, disk: &mut dyn Disk) -> Result<(), OpenError> {
        Ok(identity::write_atomically(disk, FILE, &self.encode())?)
    }

    pub(crate) fn contains(&self, index: u64, term: u64) -> bool {
        self.0.get(&index) == Some(&term)
    }
}

/// An entry of the log.
#[derive(Clone, Debug)]
pub struct LogEntry {
    pub term: u64,
    /// Encoded transactions; empty for an entry without any.
    pub data: Bytes,
    pub changes_members: bool,
    /// Whether the newest snapshot already includes this entry's effect.
    pub is_in_snapshot: bool,
    pub is_skipped: bool,
}

/// The result of looking up an entry in the log of a stopped member.
#[derive(Clone, Debug)]
pub struct LogLookup {
    /// The indexes of the first and last log entry. If the log is empty, `first` is greater than
    /// `last`.
    pub first: u64,
    pub last: u64,
    pub entry: Option<LogEntry>,
}

/// Finds an entry by its index, without changing the directory.
pub fn find_entry(disk: &mut dyn Disk, index: u64) -> Result<LogLookup, OpenError> {
    let bytes = disk.read(identity::FILE, 0, 1 << 16).during("read", identity::FILE)?;
    let identity = Identity::read(&bytes)?;
    let recovered = Log::inspect(disk, &identity, 0)?;

    let names = disk.list().during("list the directory of", identity::FILE)?;
    let snapshot_index =
        names.iter().filter_map(|name| snapshot::index_of(name)).max().unwrap_or(0);
    let skipped = SkippedEntries::read(disk)?;

    let entry = recovered.entries.iter().find(|entry| entry.index == index).map(|entry| LogEntry {
        term: entry.term,
        data: entry.data.clone(),
        changes_members: entry.entry_type != EntryType::EntryNormal,
        is_in_snapshot: index <= snapshot_index,
        is_skipped: skipped.contains(index, entry.term),
    });
    Ok(LogLookup { first: recovered.before.index + 1, last: recovered.last().index, entry })
}

/// Returns the reason why an entry must not be skipped, or `None` if it may be.
pub fn unskippable_reason(entry: &LogEntry) -> Option<&'static str> {
    if entry.changes_members {
        return Some("it changes the members of the cluster");
    }
    if entry.is_in_snapshot {
        return Some("the newest snapshot includes its effect");
    }
    if entry.data.is_empty() {
        return Some("it changes nothing");
    }
    // An entry that cannot be decoded may always be skipped.
    let batch = Batch::decode(&entry.data).ok()?;
    let mut ops = batch.txns.iter().flat_map(|txn| &txn.then);
    ops.find_map(|op| match op {
        Op::Genesis { .. } => Some("it defines the identity of the cluster"),
        Op::RaiseVersion { .. } => Some("it changes the cluster version of the members"),
        Op::MemberAdd { .. }
        | Op::MemberRemove { .. }
        | Op::MemberPromote { .. }
        | Op::MemberRegister { .. } => Some("it changes the members of the cluster"),
        _ => None,
    })
}

/// Makes the member that owns the directory skip an entry, from its next start on.
pub fn skip_entry(disk: &mut dyn Disk, index: u64, term: u64) -> Result<(), OpenError> {
    let mut skipped = SkippedEntries::read(disk)?;
    if skipped.0.len() >= MAX && !skipped.0.contains_key(&index) {
        return Err(OpenError::Config { reason: format!("{MAX} entries are already left out") });
    }
    skipped.0.insert(index, term);
    skipped.store(disk)
}

/// Whether the member that owns the directory skips the entry at `index`.
pub fn is_skipped(disk: &mut dyn Disk, index: u64) -> Result<bool, OpenError> {
    Ok(SkippedEntries::read(disk)?.0.contains_key(&index))
}

/// Observes each entry that is applied, to record metrics and to identify an entry that crashes the
/// process.
pub trait ApplyObserver: std::fmt::Debug + Send + Sync {
    /// Called before an entry is applied. `is_replay` is true if the entry was already in the log
    /// at startup, so the previous process may have attempted to apply it.
    fn on_start(&self, index: u64, is_replay: bool, data: &[u8]);
    fn on_finish(&self, index: u64);
    /// Called when the member has no more entries to apply for now.
    fn on_idle(&self);
}

/// An observer that ignores all entries.
#[derive(Debug)]
pub(crate) struct NoopObserver;

impl ApplyObserver for NoopObserver {
    fn on_start(&self, _: u64, _: bool, _: &[u8]) {}
    fn on_finish(&self, _: u64) {}
    fn on_idle(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn the_list_is_read_back_and_a_flipped_bit_is_detected() {
        let mut disk = MemoryDisk::default();
        assert_eq!(SkippedEntries::read(&mut disk).unwrap(), SkippedEntries::default());
        skip_entry(&mut disk, 812, 3).unwrap();
        skip_entry(&mut disk, 9, 1).unwrap();
        let read = SkippedEntries::read(&mut disk).unwrap();
        assert_eq!(read, SkippedEntries([(9, 1), (812, 3)].into()));
        assert!(read.contains(812, 3) && !read.contains(812, 4));
        let bytes = read.encode();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                SkippedEntries::decode(&flipped).is_none_or(|other| other == read),
                "bit {bit}"
            );
        }
    }
}
