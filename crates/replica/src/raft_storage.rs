//! The log in memory, as the consensus library reads it.
//!
//! The newest entries are cached in memory: all unapplied entries, and applied entries that slow
//! peers are likely to need. For older entries only the terms are kept, run-length encoded. If the
//! library needs an older entry, it gets "temporarily unavailable"; the member then reads the entry
//! from disk and passes it in.
//!
//! A cached entry is checked against its CRC before it is sent. A bit that has flipped in the
//! leader's memory would otherwise reach the very follower that could outvote the leader. A damaged
//! entry is read from disk.
//!
//! The member writes entries and hard state to `log.rs` in the same step in which it puts them
//! here.

use crate::log::{EntryId, RecoveredLog};
use crate::record::Configuration;
use crate::snapshot::SnapshotMeta;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::util::limit_size;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

pub(crate) struct Store {
    pub(crate) hard_state: HardState,
    /// The index of the last configuration change, and the resulting configuration. Index zero
    /// means the initial configuration.
    pub(crate) conf: Configuration,
    /// The index and term of the entry just before the first one in the log.
    before: EntryId,
    /// The terms of the log's entries, run-length encoded as (first index, term).
    terms: VecDeque<(u64, u64)>,
    last: u64,
    /// The newest entries, up to `last`, each with the CRC32C of its data.
    cached: VecDeque<(Entry, u32)>,
    cached_bytes: usize,
    /// Older entries that were read back from disk for a slow peer.
    fetched: Vec<Entry>,
    /// Entry ranges that the Raft library needs and that must be read from disk.
    wanted: RefCell<Vec<EntryRequest>>,
    /// The log is damaged somewhere up to this index, so a peer that would need those entries from
    /// disk gets a snapshot instead.
    pub(crate) unreadable: u64,
    /// The newest snapshot, for members that are too far behind.
    pub(crate) newest: Option<SnapshotOffer>,
    /// Set when the Raft library needs a newer snapshot than the newest existing one.
    pub(crate) wants_snapshot: Cell<bool>,
}

/// All members of a configuration, including the outgoing voters of a joint configuration.
pub(crate) fn all_members(conf: &ConfState) -> impl Iterator<Item = u64> {
    conf.voters.iter().chain(&conf.learners).chain(&conf.voters_outgoing).copied()
}

/// A snapshot file that other members may fetch.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotOffer {
    pub(crate) meta: SnapshotMeta,
    pub(crate) bytes: u64,
}

pub(crate) struct EntryRequest {
    pub(crate) low: u64,
    pub(crate) high: u64,
    pub(crate) context: GetEntriesContext,
}

impl Store {
    pub(crate) fn new(log: RecoveredLog, newest: Option<SnapshotOffer>) -> Self {
        let mut store = Self {
            hard_state: log.hard_state,
            conf: log.conf,
            before: log.before,
            terms: VecDeque::new(),
            last: log.before.index,
            cached: VecDeque::new(),
            cached_bytes: 0,
            fetched: Vec::new(),
            wanted: RefCell::default(),
            unreadable: 0,
            newest,
            wants_snapshot: Cell::new(false),
        };
        store.append(log.entries);
        store.trim(log.unloaded, 0);
        store
    }

    /// Appends entries. If they overlap the log, they replace its uncommitted end.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        if let Some(first) = entries.first()
            && first.index <= self.last
        {
            let commit = self.hard_state.commit;
            assert!(
                first.index > commit,
                "entry {} would replace what is committed up to {commit}",
                first.index
            );
            self.truncate(first.index);
        }

        for entry in entries {
            let Entry { index, term, .. } = entry;
            let last_term = self.terms.back().map(|&(_, term)| term);
            let before = last_term.unwrap_or(self.before.term);
            assert_eq!(index, self.last + 1, "entries follow one another");
            assert!(term >= before, "entry {index} of term {term} follows one of term {before}");

            // `terms` lists only the first index of each term.
            if last_term != Some(term) {
                self.terms.push_back((index, term));
            }
            self.last = index;
            self.cached_bytes += entry.data.len();
            let crc = crc32c::crc32c(&entry.data);
            self.cached.push_back((entry, crc));
        }
    }

    fn truncate(&mut self, from: u64) {
        while self.cached.back().is_some_and(|(e, _)| e.index >= from) {
            self.cached_bytes -= self.cached.pop_back().map_or(0, |(e, _)| e.data.len());
        }
        while self.terms.back().is_some_and(|&(first, _)| first >= from) {
            self.terms.pop_back();
        }
        self.fetched.clear();
        self.last = from - 1;
    }

    /// Removes applied entries from memory, down to `keep_bytes`.
    pub(crate) fn trim(&mut self, applied: u64, keep_bytes: usize) {
        while self.cached_bytes > keep_bytes || keep_bytes == 0 {
            if self.cached.front().is_none_or(|(e, _)| e.index > applied) {
                break;
            }
            self.cached_bytes -= self.cached.pop_front().map_or(0, |(e, _)| e.data.len());
        }
        self.fetched.clear();
    }

    /// Discards the entries up to `index`, which a snapshot covers.
    pub(crate) fn compact(&mut self, index: u64) {
        let Some(term) = self.term_of(index) else { return };
        while self.cached.front().is_some_and(|(e, _)| e.index <= index) {
            self.cached_bytes -= self.cached.pop_front().map_or(0, |(e, _)| e.data.len());
        }
        while self.terms.get(1).is_some_and(|&(first, _)| first <= index + 1) {
            self.terms.pop_front();
        }
        self.before = EntryId { index, term };
    }

    /// Resets the log to an installed snapshot, with no entries after it.
    pub(crate) fn reset(&mut self, index: u64, term: u64, conf: ConfState) {
        self.before = EntryId { index, term };
        self.last = index;
        self.terms.clear();
        self.cached.clear();
        self.cached_bytes = 0;
        self.fetched.clear();
        self.wanted.borrow_mut().clear();
        self.conf = Configuration { index, state: conf };
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.last
    }

    pub(crate) fn last(&self) -> (u64, u64) {
        (self.last, self.term_of(self.last).unwrap_or_default())
    }

    pub(crate) fn first_index(&self) -> u64 {
        self.before.index + 1
    }

    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.before.index {
            return Some(self.before.term);
        }
        if index < self.before.index || index > self.last {
            return None;
        }
        let run = self.terms.partition_point(|&(first, _)| first <= index);
        self.terms.get(run.checked_sub(1)?).map(|&(_, term)| term)
    }

    /// The last index up to `index` whose term is at most `term`. Faster than the Raft library,
    /// which would search entry by entry.
    pub(crate) fn last_of(&self, index: u64, term: u64) -> u64 {
        let run = self.terms.partition_point(|&(first, _)| first <= index);
        let mut last = index;
        for &(first, of) in self.terms.range(..run).rev() {
            if of <= term {
                return last;
            }
            last = first - 1;
        }
        last.min(self.before.index)
    }

    /// The entries after index `applied`, which are not applied yet.
    pub(crate) fn after(&self, applied: u64) -> impl Iterator<Item = &Entry> {
        self.cached.iter().map(|(e, _)| e).filter(move |e| e.index > applied)
    }

    pub(crate) fn take_wanted(&mut self) -> Vec<EntryRequest> {
        self.wanted.take()
    }

    pub(crate) fn put_fetched(&mut self, entries: Vec<Entry>) {
        self.fetched = entries;
    }

    /// The entries from `low` on that are in memory, up to `max` bytes. If `verifies`, they end
    /// before the first damaged one.
    fn cached_range(
        &self,
        low: u64,
        high: u64,
        max: Option<u64>,
        verifies: bool,
    ) -> Option<Vec<Entry>> {
        let first = self.cached.front().map_or(self.last + 1, |(e, _)| e.index);
        if low >= first {
            let cached = self.cached.range((low - first) as usize..(high - first) as usize);
            let mut entries: Vec<Entry> = cached.clone().map(|(e, _)| e.clone()).collect();
            limit_size(&mut entries, max);

            let is_damaged = |(e, crc): &(Entry, u32)| verifies && crc32c::crc32c(&e.data) != *crc;
            let first_damaged = cached.take(entries.len()).position(is_damaged);
            if first_damaged != Some(0) {
                entries.truncate(first_damaged.unwrap_or(usize::MAX));
                return Some(entries);
            }
        }

        // Entry `low` has left the cache, or is damaged there. It may have been fetched from disk.
        let first_fetched = self.fetched.first()?.index;
        let from = usize::try_from(low.checked_sub(first_fetched)?).ok()?;
        let to = self.fetched.len().min((high - first_fetched) as usize);
        let mut piece = self.fetched.get(from..to)?.to_vec();
        limit_size(&mut piece, max);
        (!piece.is_empty()).then_some(piece)
    }
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf.state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        // A member with an empty log joined later and lacks the initial configuration, so it must
        // start from a snapshot. That is unnecessary while the configuration has never changed,
        // because all initial members have it.
        let joined_later = low == 1 && context.can_async() && self.conf.index > 0;
        if low < self.first_index() || joined_later {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last + 1, "the library needs entries beyond the end of the log");
        // The library can wait for entries only if it wants to send them.
        if let Some(entries) = self.cached_range(low, high, max.into(), context.can_async()) {
            return Ok(entries);
        }
        if context.can_async() {
            if low <= self.unreadable {
                return Err(StorageError::Compacted.into());
            }
            self.wanted.borrow_mut().push(EntryRequest { low, high, context });
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        Err(StorageError::Unavailable.into())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.before.index {
            return Err(StorageError::Compacted.into());
        }
        self.term_of(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    /// Returns a snapshot message whose data is only the file length; the receiver fetches the file
    /// separately. A snapshot taken before `to` joined the cluster is not offered, because `to`
    /// would refuse it.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let fits = |offer: &&SnapshotOffer| {
            let conf = &offer.meta.conf.state;
            let knows = all_members(conf).any(|id| id == to);
            knows
                && offer.meta.index >= request_index
                && offer.meta.index >= self.before.index.max(self.unreadable)
        };
        let Some(offer) = self.newest.as_ref().filter(fits) else {
            self.wants_snapshot.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        let metadata = SnapshotMetadata {
            conf_state: offer.meta.conf.state.clone(),
            index: offer.meta.index,
            term: offer.meta.term,
        };
        Ok(Snapshot { data: offer.bytes.to_le_bytes().to_vec().into(), metadata })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(terms: &[(u64, u64)]) -> Vec<Entry> {
        terms
            .iter()
            .map(|&(index, term)| Entry {
                index,
                term,
                data: vec![0; 10].into(),
                ..Entry::default()
            })
            .collect()
    }

    fn store() -> Store {
        let entries = entries(&[(1, 1), (2, 1), (3, 2), (4, 2), (5, 4)]);
        Store::new(RecoveredLog { entries, ..RecoveredLog::default() }, None)
    }

    #[test]
    fn terms_survive_trimming_compaction_and_replacement() {
        let mut s = store();
        let terms = |s: &Store| (0..7).map(|i| s.term_of(i)).collect::<Vec<_>>();
        assert_eq!(terms(&s), [Some(0), Some(1), Some(1), Some(2), Some(2), Some(4), None]);
        let last_of = |index, term| s.last_of(index, term);
        assert_eq!(
            [last_of(5, 4), last_of(5, 3), last_of(5, 1), last_of(3, 9), last_of(4, 0)],
            [5, 4, 2, 3, 0]
        );
        s.trim(4, 0);
        assert_eq!(s.after(0).map(|e| e.index).collect::<Vec<_>>(), [5]);
        assert_eq!(terms(&s), [Some(0), Some(1), Some(1), Some(2), Some(2), Some(4), None]);
        s.compact(3);
        assert_eq!(terms(&s), [None, None, None, Some(2), Some(2), Some(4), None]);
        s.append(entries(&[(5, 5), (6, 5)]));
        assert_eq!(terms(&s), [None, None, None, Some(2), Some(2), Some(5), Some(5)]);
        s.compact(6);
        assert_eq!(terms(&s), [None, None, None, None, None, None, Some(5)]);
    }

    #[test]
    fn evicted_entries_are_requested_from_disk() {
        let mut s = store();
        s.trim(4, 0);
        assert!(s.entries(5, 6, None, GetEntriesContext::empty(false)).is_ok());
        assert!(s.entries(2, 6, None, GetEntriesContext::empty(false)).is_err());
        assert!(s.entries(2, 6, None, GetEntriesContext::empty(true)).is_err());
        let wanted = s.take_wanted();
        assert_eq!((wanted[0].low, wanted[0].high), (2, 6));
        s.put_fetched(entries(&[(2, 1), (3, 2)]));
        let got = s.entries(2, 6, None, GetEntriesContext::empty(false)).unwrap();
        assert_eq!(got.iter().map(|e| e.index).collect::<Vec<_>>(), [2, 3]);
    }
}
