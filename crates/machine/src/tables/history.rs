//! History other than that of the keys: recent changes of the native space, which has no versions,
//! the times at which revisions were committed, and the running checksum.
//!
//! The ring holds every change from its floor on. Its size is limited both by changes and by bytes.
//!
//! Marks (stamp, revision) let compaction keep a given time of history. While there are changes,
//! there is a mark at least once a minute of log time or every thousand revisions.

use crate::entry::codec::{self, Write};
use crate::entry::record::Record;
use crate::entry::reply::{Change, Rejection};
use crate::tables::counts::subtract;
use crate::tables::keys::ChangeSlice;
use crate::types::*;
use std::collections::VecDeque;

/// A ring buffer of the most recent changes in the native API's key space.
pub(crate) struct ChangeRing {
    changes: VecDeque<Change>,
    /// Watches can start at this revision or later.
    floor: Revision,
    bytes: u64,
    bytes_max: u64,
}

/// The overhead of a change in the ring, besides its records.
const CHANGE_BYTES: usize = 96;
/// The limit in bytes, whatever the number of changes: a ring of large objects must not take the
/// memory of live data.
const RING_BYTES_MAX: u64 = 64 << 20;
/// The byte limit of the ring for frequently changing object kinds, whose records are small. That
/// ring is too small to count towards the memory limits.
const BUSY_BYTES_MAX: u64 = 8 << 20;

impl ChangeRing {
    pub(crate) fn new() -> Self {
        Self::load(Vec::new(), Revision(0))
    }

    /// A ring for frequently changing object kinds (see `is_busy`), starting at revision `floor`.
    /// It is not in snapshots, so its contents may differ between members.
    pub(crate) fn busy(floor: Revision) -> Self {
        Self { bytes_max: BUSY_BYTES_MAX, ..Self::load(Vec::new(), floor) }
    }

    pub(crate) fn push(&mut self, change: Change, max: u64) {
        let revision = |change: &Change| change.record.mod_revision();
        let is_next = self.changes.back().is_none_or(|last| revision(last) <= revision(&change));
        assert!(is_next, "{:?} comes after a newer change", change.record);
        self.bytes += change_bytes(&change);
        self.changes.push_back(change);
        self.shrink(max);
    }

    /// Drops the oldest changes until both limits hold. A revision that has lost a change can no
    /// longer be watched.
    pub(crate) fn shrink(&mut self, max: u64) {
        while self.changes.len() as u64 > max || self.bytes > self.bytes_max {
            let Some(removed) = self.changes.pop_front() else { return };
            subtract(&mut self.bytes, change_bytes(&removed));
            self.floor = removed.record.meta().mod_revision.next();
        }
    }

    /// Drops the changes before a revision.
    pub(crate) fn compact(&mut self, to: Revision) {
        while self.changes.front().is_some_and(|change| change.record.mod_revision() < to) {
            let Some(removed) = self.changes.pop_front() else { break };
            subtract(&mut self.bytes, change_bytes(&removed));
        }
        self.floor = self.floor.max(to);
    }

    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) fn all(&self) -> &VecDeque<Change> {
        &self.changes
    }

    pub(crate) fn load(changes: Vec<Change>, floor: Revision) -> Self {
        let bytes = changes.iter().map(change_bytes).sum();
        Self { changes: changes.into(), floor, bytes, bytes_max: RING_BYTES_MAX }
    }

    pub(crate) fn memory(&self) -> u64 {
        self.bytes
    }

    /// The changes of a span from a revision on, in whole revisions. Stops after about `max_bytes`.
    pub(crate) fn changes(
        &self,
        span: &Span,
        from: Revision,
        max_bytes: usize,
        now: Revision,
    ) -> Result<ChangeSlice, Rejection> {
        if from < self.floor {
            return Err(Rejection::Compacted { lowest: self.floor });
        }

        let revision_of = |change: &Change| change.record.meta().mod_revision;
        let first = self.changes.partition_point(|change| revision_of(change) < from);
        let mut changes = Vec::new();
        let mut bytes = 0;

        for change in
            self.changes.range(first..).filter(|change| span.contains(change.record.key()))
        {
            let revision = revision_of(change);
            let begins_revision = changes.last().is_some_and(|last| revision_of(last) != revision);
            if begins_revision && bytes >= max_bytes {
                return Ok(ChangeSlice { changes, next: revision });
            }
            bytes += change_bytes(change) as usize;
            changes.push(change.clone());
        }
        Ok(ChangeSlice { changes, next: now.next().max(from) })
    }

    /// The record that a key had at a revision, if the ring still has that change.
    pub(crate) fn record_at(&self, key: &[u8], revision: Revision) -> Option<&Record> {
        let end = self.changes.partition_point(|it| it.record.meta().mod_revision <= revision);
        self.changes.range(..end).rev().map(|it| &it.record).find(|record| record.key() == key)
    }
}

fn change_bytes(change: &Change) -> u64 {
    let before = change.before.as_ref().map_or(0, |r| r.as_bytes().len());
    (CHANGE_BYTES + change.record.as_bytes().len() + before) as u64
}

/// Samples of the newest revision over log time, so that compaction can keep a given duration of
/// history.
#[derive(Default)]
pub(crate) struct CompactionMarks {
    marks: VecDeque<(LogTime, Revision)>,
}

const MARK_EVERY_MS: u64 = 60_000;
const MARK_EVERY_REVISIONS: u64 = 1_000;
/// At this number of marks, every second mark is dropped. Compaction then takes larger steps.
const MARKS_MAX: usize = 8_192;

impl CompactionMarks {
    /// Adds a mark if enough time or revisions have passed. Called after every entry.
    pub(crate) fn record(&mut self, stamp: LogTime, revision: Revision) {
        if let Some(&(at, newest)) = self.marks.back() {
            assert!(
                at <= stamp && newest <= revision,
                "{stamp} and {revision} come after {at} and {newest}"
            );
            let later = stamp.0.saturating_sub(at.0) >= MARK_EVERY_MS;
            let further = revision.0.saturating_sub(newest.0) >= MARK_EVERY_REVISIONS;
            if revision == newest || !(later || further) {
                return;
            }
        }
        if self.marks.len() == MARKS_MAX {
            let mut odd = false;
            self.marks.retain(|_| {
                odd = !odd;
                odd
            });
        }
        self.marks.push_back((stamp, revision));
    }

    /// Drops the marks that are useless once everything below `compacted` is gone.
    pub(crate) fn compact(&mut self, compacted: Revision) {
        let removed = self.marks.partition_point(|(_, revision)| *revision <= compacted);
        self.marks.drain(..removed);
    }

    /// The newest marked revision at or below `revision` that was marked at or before `stamp`.
    pub(crate) fn find(&self, stamp: LogTime, revision: Revision) -> Option<Revision> {
        let old = self.marks.partition_point(|(at, r)| *at <= stamp && *r <= revision);
        old.checked_sub(1).map(|i| self.marks[i].1)
    }

    pub(crate) fn all(&self) -> &VecDeque<(LogTime, Revision)> {
        &self.marks
    }

    pub(crate) fn load(marks: Vec<(LogTime, Revision)>) -> Self {
        Self { marks: marks.into() }
    }
}

/// When the newest revisions were made, by the clocks of the leaders.
///
/// The times are not in snapshots: a member only has those of the entries that it has applied since
/// it started.
#[derive(Default)]
pub(crate) struct RevisionTimes {
    /// Pairs of a revision and a wall-clock time: the first revision committed at each recorded
    /// time.
    times: VecDeque<(Revision, WallTime)>,
}

/// The resolution of the recorded commit times. No caller needs finer times, and at this resolution
/// the list covers at least the last two hours.
const TIME_STEP_MS: u64 = 500;
const TIMES_MAX: usize = 16_384;

impl RevisionTimes {
    /// Records the commit time. Called after every entry that created revisions; `first` is the
    /// lowest of them.
    pub(crate) fn record(&mut self, first: Revision, wall: WallTime) {
        // The clock can go back when the leader changes.
        if self.times.back().is_some_and(|(_, at)| at.0.abs_diff(wall.0) < TIME_STEP_MS) {
            return;
        }
        if self.times.len() == TIMES_MAX {
            self.times.pop_front();
        }
        self.times.push_back((first, wall));
    }

    pub(crate) fn of(&self, revision: Revision) -> Option<WallTime> {
        let later = self.times.partition_point(|(first, _)| *first <= revision);
        Some(self.times[later.checked_sub(1)?].1)
    }
}

/// The running checksum of everything that changed, and its value at recent indexes.
///
/// Members compare their checksums at an index that the leader chooses (`comparison.rs` in
/// `tenure-replica`). A member that started from a later snapshot does not know that index. But the
/// snapshot contained the checksum, so the next comparison covers the earlier changes too.
pub(crate) struct Checksums {
    now: u64,
    /// (index, checksum after it), for the entries that changed it.
    recent: VecDeque<(Index, u64)>,
}

/// How many checksums are kept. A follower may have applied many entries beyond an index by the
/// time that it is asked for it.
const SUMS_KEPT: usize = 4_096;

impl Checksums {
    pub(crate) fn new(at: Index, now: u64) -> Self {
        Self { now, recent: VecDeque::from([(at, now)]) }
    }

    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    pub(crate) fn change(&mut self, change: &Change) {
        self.now = codec::fold(self.now, change.record.as_bytes());
    }

    /// Adds an event that is not a change of a key, such as a new session or waiter, to the
    /// checksum.
    pub(crate) fn event(&mut self, parts: [u64; 3]) {
        let mut bytes = Vec::with_capacity(30);
        for part in parts {
            bytes.varint(part);
        }
        self.now = codec::fold(self.now, &bytes);
    }

    /// Remembers the checksum at this index, if it has changed. Called after every entry.
    pub(crate) fn record(&mut self, at: Index) {
        assert!(
            self.recent.back().is_none_or(|(last, _)| *last <= at),
            "entry {at} comes after a later one"
        );
        if self.recent.back().is_none_or(|(_, sum)| *sum != self.now) {
            if self.recent.len() == SUMS_KEPT {
                self.recent.pop_front();
            }
            self.recent.push_back((at, self.now));
        }
    }

    /// The checksum after the entry `at`, if this member still knows it.
    pub(crate) fn at(&self, at: Index) -> Option<u64> {
        let next = self.recent.partition_point(|(index, _)| *index <= at);
        next.checked_sub(1).map(|i| self.recent[i].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::record::Meta;

    fn change(revision: u64, bytes: usize) -> Change {
        let key = Key::new(Space::Native, NamespaceId::DEFAULT, b"fbig");
        let meta = Meta { mod_revision: Revision(revision), ..Meta::default() };
        Change { record: Record::new(key.as_bytes(), meta, b"", &vec![7; bytes]), before: None }
    }

    #[test]
    fn the_ring_is_bounded_by_changes_and_by_bytes() {
        let mut ring = ChangeRing::new();
        for revision in 1..=200 {
            ring.push(change(revision, 1 << 20), 10_000);
        }
        assert!(
            ring.memory() <= RING_BYTES_MAX && ring.memory() > RING_BYTES_MAX - (2 << 20),
            "{}",
            ring.memory()
        );
        // The ring still has every change from its `floor` revision on.
        let span = Span::one(Key::new(Space::Native, NamespaceId::DEFAULT, b"fbig"));
        let slice = ring.changes(&span, ring.floor(), usize::MAX, Revision(200)).unwrap();
        assert_eq!(slice.changes.first().unwrap().record.mod_revision(), ring.floor());
        assert_eq!((slice.changes.len() as u64, slice.next), (201 - ring.floor().0, Revision(201)));
        let removed = ring.changes(&span, Revision(ring.floor().0 - 1), usize::MAX, Revision(200));
        assert_eq!(removed.unwrap_err(), Rejection::Compacted { lowest: ring.floor() });
        for revision in 201..=230 {
            ring.push(change(revision, 10), 20);
        }
        assert_eq!((ring.floor(), ring.all().len()), (Revision(211), 20));
    }

    #[test]
    fn the_time_of_a_revision_is_that_of_its_entry() {
        let mut times = RevisionTimes::default();
        for (first, at) in [(3, 10_000), (4, 10_499), (6, 10_500), (9, 70_000), (10, 60_000)] {
            times.record(Revision(first), WallTime(at));
        }
        let found = [2, 3, 5, 6, 8, 9, 10, 99]
            .map(|revision| times.of(Revision(revision)).map_or(0, |at| at.0));
        assert_eq!(found, [0, 10_000, 10_000, 10_500, 10_500, 70_000, 60_000, 60_000]);
    }

    #[test]
    fn a_change_larger_than_the_ring_leaves_it_empty() {
        let mut ring = ChangeRing::new();
        ring.push(change(5, 65 << 20), 10_000);
        assert_eq!((ring.floor(), ring.memory(), ring.all().len()), (Revision(6), 0, 0));
    }
}
