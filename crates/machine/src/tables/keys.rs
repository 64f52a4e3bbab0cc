//! The keys of a namespace with their history: etcd's multi-version store, in memory.
//!
//! Three lists share one block of bytes per version, so a change costs its slots and no second
//! copy:
//!
//! - `current` has the live version of each key, in key order.
//! - `past` has superseded versions and tombstones, in (key, revision) order.
//! - `log` has every change since the compacted revision, in (revision, index) order. It finds what
//!   compaction can drop in constant time per change, feeds watches that start in the past, and is
//!   rebuilt when a snapshot is loaded.
//!
//! A read at any revision that is not compacted sees exactly the keys of that moment. Compaction
//! takes effect for all readers at once, while `maintain` frees the memory in slices; no reply
//! depends on its progress. A snapshot shows the state at its pinned revision, although
//! changes continue between its slices.
//!
//! `apply.rs` and its rules check everything about writes: sessions, compares, that a transaction
//! puts a key only once, and whether a revision may be compacted. They must write in rising
//! (revision, index) order, and may only roll back the newest revision, before any maintenance.

use crate::entry::codec::Write as _;
use crate::entry::command::{Order, Range, SortBy};
use crate::entry::record::{Meta, Record};
use crate::entry::reply::{Change, RangeReply, Rejection};
use crate::tables::changes::ChangeLog;
use crate::tables::counts::subtract;
use crate::tables::memory::{self, KeysMemory};
use crate::tables::ordered::{ChunkedList, ItemPosition};
use crate::types::*;
use std::cmp::Ordering;

/// How many changes one slice of a watch's catch-up examines, so that a narrow watch over a long
/// log does not block other requests.
const CHANGES_SCANNED_MAX: usize = if cfg!(test) { 16 } else { 16_384 };

/// How many versions one slice of a snapshot examines. The byte limit is not enough to bound the
/// work, because the slice skips compacted versions.
const VERSIONS_EXAMINED_MAX: usize = if cfg!(test) { 16 } else { 65_536 };

/// For cost estimates: counting this many keys of a key range costs as much as examining one key.
const COUNTED_AT_ONCE: u64 = 4_096;

/// For cost estimates: sorting this many bytes of values costs as much as examining one key.
const SORTED_BYTES: u64 = 64;

/// The largest scratch buffer that is kept for reuse. A larger one is freed after use.
const SCRATCH_KEPT_MAX: usize = 64 << 10;

/// The per-record overhead in a reply, in bytes.
pub(crate) const RECORD_OVERHEAD: u64 = 32;

/// An upper bound on a transaction's cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The number of keys that the transaction reads.
    pub keys: u64,
    /// The size of the transaction's reply, in bytes.
    pub bytes: u64,
}

/// One batch of past changes, for a watch that starts at an earlier revision.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeSlice {
    /// The changes in revision order. A revision is never split across slices.
    pub changes: Vec<Change>,
    /// The first revision that was not delivered. If it is above the store's current revision, the
    /// watch has caught up. It can advance even if the slice has no changes.
    pub next: Revision,
}

/// The progress of a snapshot: the last version that was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotCursor {
    key: Key,
    order: (Revision, u32),
}

#[derive(Default)]
pub(crate) struct KeyStore {
    current: ChunkedList<Record>,
    past: ChunkedList<Record>,
    log: ChangeLog,
    /// How far the cleanup of the compacted revision has got: the number of changes at the start of
    /// the change log whose superseded versions have been freed.
    swept: usize,
    compacted: Revision,
    pinned: Option<Pin>,
    /// The accounted bytes of live versions, including their list slots.
    live_bytes: u64,
    /// The accounted bytes of past versions, including their list slots.
    past_bytes: u64,
    /// Bytes of all past versions that compaction has dropped so far.
    dropped_bytes: u64,
    scratch: Vec<u8>,
    delete_hint: Option<DeleteHint>,
}

/// The list positions of the last deleted key. The deletions in one revision are usually of
/// adjacent keys, so these positions save a search.
#[derive(Clone, Copy)]
struct DeleteHint {
    at: Revision,
    live: ItemPosition,
    past: ItemPosition,
}

#[derive(Clone, Copy)]
struct Pin {
    at: Revision,
    /// The compacted revision when the snapshot began. Later compactions do not affect the
    /// snapshot.
    compacted: Revision,
}

/// Methods that write keys.
impl KeyStore {
    /// Creates an empty store whose history is compacted up to the given revision.
    pub(crate) fn since(compacted: Revision) -> Self {
        Self { compacted, ..Self::default() }
    }

    /// Whether the store has no keys and no history.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.len() + self.past.len() == 0 && self.log.len() == 0
    }

    /// Stores a version. Its version number and create revision follow from the current one.
    ///
    /// A second put of a key in one revision is stored as a second change. The caller enforces
    /// etcd's rule against it.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        tail: &[u8],
        owner: SessionId,
        at: Revision,
        index: u32,
    ) -> Change {
        let position = self.position(key);
        let before = self.live_at(position, key).cloned();
        let old = before.as_ref().map(Record::meta);
        let meta = Meta {
            tombstone: false,
            mod_revision: at,
            index,
            create_revision: old.map_or(at, |old| old.create_revision),
            version: old.map_or(0, |old| old.version) + 1,
            owner,
        };
        let record = self.build(key, meta, tail, value);

        self.add_live(&record);
        match &before {
            None => self.current.insert(position, record.clone()),
            Some(old) => {
                self.current.replace(position, record.clone());
                self.remove_live(old);
                self.add_past(old.clone());
            }
        }
        self.log.push(record.clone());
        Change { record, before }
    }

    /// Deletes a key. Returns `None` if it does not exist.
    pub(crate) fn delete(&mut self, key: &[u8], at: Revision, index: u32) -> Option<Change> {
        // A range is deleted key by key, in order. So the positions of the previous deletion in
        // this revision usually save the searches.
        let hint = self.delete_hint.filter(|hint| hint.at == at);
        let position = match hint {
            Some(hint) if self.live_at(hint.live, key).is_some() => hint.live,
            _ => self.position(key),
        };
        self.live_at(position, key)?;

        // The live version moves to the past, followed by its tombstone.
        let (before, live) = self.current.remove(position);
        self.remove_live(&before);
        let past = self.add_past_near(before.clone(), hint.map(|hint| hint.past));
        let meta = Meta { tombstone: true, mod_revision: at, index, ..Meta::default() };
        let record = self.build(key, meta, b"", b"");
        let past = self.add_past_near(record.clone(), Some(past));

        self.delete_hint = Some(DeleteHint { at, live, past });
        self.log.push(record.clone());
        Some(Change { record, before: Some(before) })
    }

    /// Undoes every change made at revision `at`. No key may have changed in a later revision.
    pub(crate) fn rollback(&mut self, at: Revision) {
        assert!(at > self.compacted, "a compacted revision is not rolled back");
        while self.log.last().is_some_and(|r| r.mod_revision() == at) {
            if let Some(record) = self.log.pop_last() {
                self.undo(&record);
            }
        }
    }

    /// Removes the newest version of a key, and makes the one before it live again.
    fn undo(&mut self, record: &Record) {
        let key = record.key();
        if record.is_tombstone() {
            let tombstone = self.take_last_past(key);
            assert!(tombstone.as_ref() == Some(record), "{record:?} is not the newest version");
            if let Some(old) = self.take_last_past(key) {
                self.add_live(&old);
                self.current.insert(self.position(key), old);
            }
            return;
        }

        let position = self.position(key);
        self.remove_live(record);

        // If the newest past version is a tombstone, or there is none, the put has created the key.
        let end = self.past.seek(|past| past.key() <= key);
        let old =
            self.past.before(end).filter(|past| past.key() == key && !past.is_tombstone()).cloned();
        match old {
            None => {
                let (undone, _) = self.current.remove(position);
                assert!(undone == *record, "{record:?} is not the newest version");
            }
            Some(old) => {
                self.take_last_past(key);
                self.add_live(&old);
                let undone = self.current.replace(position, old);
                assert!(undone == *record, "{record:?} is not the newest version");
            }
        }
    }

    fn take_last_past(&mut self, key: &[u8]) -> Option<Record> {
        let first = self.past.seek(|r| r.key() < key);
        let end = self.past.seek(|r| r.key() <= key);
        let newest = self.past.before(end).filter(|_| first < end)?.order();
        Some(self.remove_past(self.past_position(key, newest)).0)
    }

    fn build(&mut self, key: &[u8], meta: Meta, tail: &[u8], value: &[u8]) -> Record {
        let record = Record::build(&mut self.scratch, key, meta, tail, value);
        if self.scratch.capacity() > SCRATCH_KEPT_MAX {
            self.scratch = Vec::new();
        }
        record
    }

    fn add_past(&mut self, record: Record) {
        self.past_bytes += held_bytes(&record);
        let position = self.past_position(record.key(), record.order());
        self.past.insert(position, record);
    }

    /// Inserts a past version, trying position `hint` before searching. Returns the position after
    /// the inserted version.
    fn add_past_near(&mut self, record: Record, hint: Option<ItemPosition>) -> ItemPosition {
        self.past_bytes += held_bytes(&record);
        let comes_before = |r: &Record| (r.key(), r.order()) < (record.key(), record.order());
        // The hint may be stale. Use it only if inserting the record there keeps the list sorted.
        let fits = |position: &ItemPosition| {
            self.past.before(*position).is_some_and(comes_before)
                && (*position == self.past.end()
                    || self.past.at(*position).is_some_and(|r| !comes_before(r)))
        };
        let position =
            hint.filter(fits).unwrap_or_else(|| self.past_position(record.key(), record.order()));
        let at = self.past.insert_at(position, record);
        self.past.next(at)
    }

    fn remove_past(&mut self, position: ItemPosition) -> (Record, ItemPosition) {
        let (record, next) = self.past.remove(position);
        subtract(&mut self.past_bytes, held_bytes(&record));
        (record, next)
    }
}

/// Methods that read keys.
impl KeyStore {
    /// The live version of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.live_at(self.position(key), key)
    }

    /// All live versions, in key order.
    pub(crate) fn all_live(&self) -> impl Iterator<Item = &Record> {
        self.current.iter(self.current.first(), self.current.end())
    }

    /// The live versions of a span, in key order.
    pub(crate) fn live(&self, span: &Span) -> impl Iterator<Item = &Record> {
        let (from, to) = self.bounds(&self.current, span);
        self.current.iter(from, to)
    }

    /// etcd's Range.
    ///
    /// Equal sort keys are in key order here; etcd leaves their order to an unstable sort. One
    /// quirk of etcd is kept because clients can see it: without an order, sorting by anything but
    /// the key happens after the limit has cut the result.
    pub(crate) fn range(&self, range: &Range, now: Revision) -> Result<RangeReply, Rejection> {
        let at = self.readable(range.revision, now)?;
        if range.count_only {
            let count = self.count(&range.span, at);
            return Ok(RangeReply { count, keys_only: range.keys_only, ..RangeReply::default() });
        }
        let (records, count) = match range.last_max() {
            Some(max) if self.is_newest(at) => self.read_last(&range.span, max),
            _ => self.read(&range.span, at, range.fetch_max()),
        };
        Ok(range.finish(records, count))
    }

    /// A page of the keys at a revision, after the key `after`. Also returns where the next page
    /// starts, if there may be one. The caller must make sure that the revision is not compacted.
    pub(crate) fn range_slice(
        &self,
        span: &Span,
        at: Revision,
        after: Option<&Key>,
        max: usize,
    ) -> (Vec<Record>, Option<Key>) {
        let after = after.map(Key::as_bytes);
        let records = if self.is_newest(at) {
            let (from, to) = self.bounds(&self.current, span);
            let from =
                after.map_or(from, |key| self.current.seek(|r| r.key() <= key).clamp(from, to));
            self.current_records(from, to, max)
        } else {
            self.versions_at(span, at, after).take(max).cloned().collect()
        };
        let resume =
            records.last().filter(|_| records.len() == max).map(|r| Key::from_bytes(r.key()));
        (records, resume)
    }

    /// Resolves the revision that a read request names. Fails if that revision is in the future or
    /// below the compacted revision.
    pub(crate) fn readable(&self, revision: i64, now: Revision) -> Result<Revision, Rejection> {
        match u64::try_from(revision).unwrap_or(0) {
            0 => Ok(now),
            r if r > now.0 => Err(Rejection::FutureRevision { current: now }),
            r if r < self.compacted.0 => Err(Rejection::Compacted { lowest: self.compacted }),
            r => Ok(Revision(r)),
        }
    }

    /// Up to `max` live records between two positions. This decodes none of them.
    fn current_records(&self, from: ItemPosition, to: ItemPosition, max: usize) -> Vec<Record> {
        let mut records = Vec::new();
        for slice in self.current.slices(from, to) {
            let rest = max - records.len();
            records.extend_from_slice(&slice[..slice.len().min(rest)]);
            if records.len() == max {
                break;
            }
        }
        records
    }

    /// Returns up to `max` records of a key range at revision `at`, and the total number of keys in
    /// the range.
    fn read(&self, span: &Span, at: Revision, max: usize) -> (Vec<Record>, u64) {
        if self.is_newest(at) {
            let (from, to) = self.bounds(&self.current, span);
            return (self.current_records(from, to, max), self.current.between(from, to) as u64);
        }
        let mut versions = self.versions_at(span, at, None);
        let records: Vec<Record> = versions.by_ref().take(max).cloned().collect();
        let count = if records.len() < max { records.len() as u64 } else { self.count(span, at) };
        (records, count)
    }

    /// The last `max` live records of a span, and the number of all live records.
    fn read_last(&self, span: &Span, max: usize) -> (Vec<Record>, u64) {
        let (from, to) = self.bounds(&self.current, span);
        let last = self.current.slices(from, to).rev().flat_map(|slice| slice.iter().rev());
        let mut records: Vec<Record> = last.take(max).cloned().collect();
        records.reverse();
        (records, self.current.between(from, to) as u64)
    }

    /// The number of keys that a span had at revision `at`. If that is cheaper than a scan, it
    /// starts from the current count and adjusts for the keys created and deleted since `at`.
    fn count(&self, span: &Span, at: Revision) -> u64 {
        let (from, to) = self.bounds(&self.current, span);
        let live = self.current.between(from, to);
        let newer = self.log.seek(|r| r.mod_revision() <= at);
        let (from, to) = self.bounds(&self.past, span);
        if self.log.len() - newer > live + self.past.between(from, to) {
            return self.versions_at(span, at, None).count() as u64;
        }

        let mut created = 0;
        let mut deleted = 0;
        for record in self.log.iter(newer).filter(|r| span.contains(r.key())) {
            if record.is_tombstone() {
                deleted += 1;
            } else if record.meta().version == 1 {
                created += 1;
            }
        }
        live as u64 + deleted - created
    }

    /// Whether nothing changed after `at`, so that a read at `at` can use the live keys.
    fn is_newest(&self, at: Revision) -> bool {
        self.log.last().is_none_or(|r| r.mod_revision() <= at)
    }

    fn position(&self, key: &[u8]) -> ItemPosition {
        self.current.seek(|r| r.key() < key)
    }

    fn live_at(&self, position: ItemPosition, key: &[u8]) -> Option<&Record> {
        self.current.at(position).filter(|r| r.key() == key)
    }

    /// The position of a key version in `past`, or where the version would be inserted.
    fn past_position(&self, key: &[u8], order: (Revision, u32)) -> ItemPosition {
        self.past.seek(|r| r.key().cmp(key).then_with(|| r.order().cmp(&order)).is_lt())
    }

    fn bounds(&self, list: &ChunkedList<Record>, span: &Span) -> (ItemPosition, ItemPosition) {
        let start = span.start.as_bytes();
        let from = list.seek(|r| r.key() < start);
        let has_start = |position| list.at(position).is_some_and(|r| r.key() == start);
        let to = match &span.end {
            // A single key usually has at most one record, so its end is found without a second
            // search.
            None if !has_start(from) => from,
            None if !has_start(list.next(from)) => list.next(from),
            None => list.seek(|r| r.key() <= start),
            Some(end) => list.seek(|r| r.key() < end.as_bytes()),
        };
        // If the end is below the start, the span is empty.
        (from, to.max(from))
    }

    fn versions_at(&self, span: &Span, at: Revision, after: Option<&[u8]>) -> VersionsAt<'_> {
        let start = |list: &ChunkedList<Record>, from: ItemPosition| match after {
            Some(key) => list.seek(|r| r.key() <= key).max(from),
            None => from,
        };
        let (past, past_end) = self.bounds(&self.past, span);
        let (current, current_end) = self.bounds(&self.current, span);
        VersionsAt {
            keys: self,
            at,
            past: start(&self.past, past),
            past_end,
            current: start(&self.current, current),
            current_end,
        }
    }
}

/// Methods that estimate the cost of a read before it runs.
impl KeyStore {
    /// The number of live keys in a span.
    pub(crate) fn live_count(&self, span: &Span) -> u64 {
        let (from, to) = self.bounds(&self.current, span);
        self.current.between(from, to) as u64
    }

    /// The number of live keys in a span, and the size of its largest record. The size is 0 if
    /// there are more than `keys_max` keys.
    pub(crate) fn largest(&self, span: &Span, keys_max: u64) -> (u64, u64) {
        let count = self.live_count(span);
        let largest =
            if count > keys_max { None } else { self.live(span).map(|r| r.as_bytes().len()).max() };
        (count, largest.unwrap_or(0) as u64)
    }

    /// An upper bound on the cost of a range read. If the read examines more than `keys_max` keys,
    /// its reply size is not computed.
    pub(crate) fn range_cost(&self, range: &Range, now: Revision, keys_max: u64) -> Cost {
        // An unreadable revision costs nothing, because the read itself will be refused.
        let Ok(at) = self.readable(range.revision, now) else { return Cost::default() };
        let (from, to) = self.bounds(&self.current, &range.span);
        let live = self.current.between(from, to) as u64;

        let is_old = range.revision > 0;
        let examined = if is_old && range.span.end.is_some() {
            // In the worst case the read scans every key that has existed since the last
            // compaction. The estimate must be the same on all members, so it cannot use the number
            // of stored versions.
            live + (self.log.len() - self.log.seek(|r| r.mod_revision() <= self.compacted)) as u64
        } else if range.count_only {
            0
        } else {
            live.min(range.last_max().unwrap_or(range.fetch_max()) as u64)
        };

        // Every read also counts the keys of its span, which is far cheaper than examining them.
        let keys = examined + live / COUNTED_AT_ONCE;
        if range.count_only || keys > keys_max {
            return Cost { keys, bytes: 0 };
        }

        let reply = self.reply_cost(range, at, from, to);
        Cost { keys: keys + reply.keys, bytes: reply.bytes }
    }

    /// The size of a range's reply, and the cost of sorting it. Its live keys are `from..to`.
    fn reply_cost(
        &self,
        range: &Range,
        at: Revision,
        from: ItemPosition,
        to: ItemPosition,
    ) -> Cost {
        let mut stored_bytes = 0;
        let mut reply_bytes = 0;
        let mut largest = 0;
        let measure = |record: &Record| {
            let returned = if range.keys_only { record.key() } else { record.as_bytes() };
            let bytes = returned.len() as u64 + RECORD_OVERHEAD;
            stored_bytes += record.as_bytes().len() as u64 + RECORD_OVERHEAD;
            reply_bytes += bytes;
            largest = bytes.max(largest);
        };

        // Measure the same records that the read will fetch.
        if range.revision > 0 {
            self.versions_at(&range.span, at, None).take(range.fetch_max()).for_each(measure);
        } else if let Some(max) = range.last_max() {
            let backwards =
                self.current.slices(from, to).rev().flat_map(|slice| slice.iter().rev());
            backwards.take(max).for_each(measure);
        } else {
            self.current.iter(from, to).take(range.fetch_max()).for_each(measure);
        }

        // A sorted read fetches more than its limit, and any of those records may be returned.
        let limit = if range.limit > 0 { range.limit as u64 } else { u64::MAX };
        let sorting = if range.sort_by == SortBy::Value { stored_bytes / SORTED_BYTES } else { 0 };
        Cost { keys: sorting, bytes: reply_bytes.min(limit.saturating_mul(largest)) }
    }
}

/// Iterates over the keys that existed at a revision, in key order, yielding their versions at that
/// revision.
struct VersionsAt<'a> {
    keys: &'a KeyStore,
    at: Revision,
    past: ItemPosition,
    past_end: ItemPosition,
    current: ItemPosition,
    current_end: ItemPosition,
}

impl<'a> Iterator for VersionsAt<'a> {
    type Item = &'a Record;

    /// Merges the past and the live versions by key, and returns each key as it was at `self.at`.
    fn next(&mut self) -> Option<&'a Record> {
        loop {
            let past = self.keys.past.at(self.past).filter(|_| self.past < self.past_end);
            let current =
                self.keys.current.at(self.current).filter(|_| self.current < self.current_end);
            let order = match (past, current) {
                (None, None) => return None,
                (None, Some(_)) => Ordering::Greater,
                (Some(_), None) => Ordering::Less,
                (Some(past), Some(current)) => past.key().cmp(current.key()),
            };

            // Take the smallest key from each list that has it.
            let old = match past {
                Some(first) if order.is_le() => self.newest_of_run(first),
                _ => None,
            };
            let live = current.filter(|_| order.is_ge());
            if live.is_some() {
                self.current = self.keys.current.next(self.current);
            }

            // Without a version that is old enough, the key did not exist at that revision.
            if let Some(found) = live.filter(|live| live.mod_revision() <= self.at).or(old) {
                return Some(found);
            }
        }
    }
}

impl<'a> VersionsAt<'a> {
    /// Returns the key's past version that was current at the iterator's revision, and skips the
    /// key's remaining past versions.
    fn newest_of_run(&mut self, first: &'a Record) -> Option<&'a Record> {
        // Most keys have few past versions, and a short walk is faster than a search. But a busy
        // key can have very many.
        const WALK: usize = 8;
        let past = &self.keys.past;
        let key = first.key();
        let mut newest = None;
        for _ in 0..WALK {
            match past.at(self.past).filter(|r| r.key() == key) {
                Some(r) if r.mod_revision() <= self.at => newest = Some(r),
                Some(_) => {}
                None => return newest.filter(|r| !r.is_tombstone()),
            }
            self.past = past.next(self.past);
        }
        let later = self.keys.past_position(key, (self.at.next(), 0));
        newest = past.before(later).filter(|r| r.key() == key);
        self.past = past.seek(|r| r.key() <= key);
        newest.filter(|r| !r.is_tombstone())
    }
}

/// The filtering, sorting and limiting of a range, for callers that collect its records in slices.
impl Range {
    /// How many records to read before filtering, sorting and limiting. Reading one record beyond
    /// the limit reveals whether the result is truncated.
    pub fn fetch_max(&self) -> usize {
        let in_key_order = self.order == Order::None
            || (self.order == Order::Ascending && self.sort_by == SortBy::Key);
        match usize::try_from(self.limit) {
            Ok(limit) if limit > 0 && in_key_order && !has_filters(self) => limit.saturating_add(1),
            _ => usize::MAX,
        }
    }

    /// How many records to read from the end of the span, if the range asks for its last keys.
    pub fn last_max(&self) -> Option<usize> {
        let from_end =
            self.order == Order::Descending && self.sort_by == SortBy::Key && !has_filters(self);
        usize::try_from(self.limit).ok().filter(|&limit| limit > 0 && from_end)?.checked_add(1)
    }

    /// Whether [`Range::finish`] must sort or filter the records, and not only apply the limit.
    pub fn sorts_or_filters(&self) -> bool {
        has_filters(self) || self.order == Order::Descending || self.sort_by != SortBy::Key
    }

    /// Makes the reply from the records in key order. `count` is the number of keys in the span.
    pub fn finish(&self, mut records: Vec<Record>, count: u64) -> RangeReply {
        filter(&mut records, self);
        sort(&mut records, self);
        let limit = usize::try_from(self.limit).ok().filter(|&l| l > 0).unwrap_or(usize::MAX);
        let more = records.len() > limit;
        records.truncate(limit);
        RangeReply { records, count, more, keys_only: self.keys_only }
    }
}

fn has_filters(range: &Range) -> bool {
    [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ] != [0; 4]
}

fn filter(records: &mut Vec<Record>, range: &Range) {
    // The revision filters are signed in etcd's API, and a negative value is a valid bound.
    let within = |n: Revision, min: i64, max: i64| {
        let n = i64::try_from(n.0).unwrap_or(i64::MAX);
        (min == 0 || n >= min) && (max == 0 || n <= max)
    };
    if has_filters(range) {
        records.retain(|r| {
            let meta = r.meta();
            within(meta.mod_revision, range.min_mod_revision, range.max_mod_revision)
                && within(
                    meta.create_revision,
                    range.min_create_revision,
                    range.max_create_revision,
                )
        });
    }
}

/// Sorts a range's records, which must be in key order. The sort is stable, so ties stay in key
/// order, whether ascending or descending.
fn sort(records: &mut [Record], range: &Range) {
    let number = |r: &Record| {
        let meta = r.meta();
        match range.sort_by {
            SortBy::CreateRevision => meta.create_revision.0,
            SortBy::ModRevision => meta.mod_revision.0,
            _ => meta.version,
        }
    };
    let descending = range.order == Order::Descending;
    match range.sort_by {
        SortBy::Key if descending => records.reverse(),
        SortBy::Key => {}
        SortBy::Value if descending => records.sort_by(|a, b| b.value().cmp(a.value())),
        SortBy::Value => records.sort_by(|a, b| a.value().cmp(b.value())),
        _ if descending => records.sort_by_cached_key(|r| std::cmp::Reverse(number(r))),
        _ => records.sort_by_cached_key(number),
    }
}

/// Methods that compact the history.
impl KeyStore {
    /// Makes revisions below `to` unreadable at once. Has no effect if `to` is already compacted.
    pub(crate) fn compact(&mut self, to: Revision) {
        self.compacted = self.compacted.max(to);
    }

    pub(crate) fn compacted(&self) -> Revision {
        self.compacted
    }

    /// The total size of the past versions that compaction has dropped on this member. A dropped
    /// record stays in memory while a reader still references it.
    pub(crate) fn dropped_bytes(&self) -> u64 {
        self.dropped_bytes
    }

    /// The revision to compact to in order to free about `bytes` of history, assuming that all
    /// changes have the same size. `None` if there is nothing to compact.
    pub(crate) fn cut_for(&self, bytes: u64) -> Option<Revision> {
        let first = self.log.seek(|r| r.mod_revision() <= self.compacted);
        let left = self.log.len() - first;
        let history = self.memory().history;

        let changes =
            (left as u128 * u128::from(bytes)).div_ceil(u128::from(history.max(1))) as usize;
        let last = changes.clamp(1, left.max(1)) - 1;
        self.log.get(first + last).map(Record::mod_revision)
    }

    /// Whether any compacted history has not been freed yet.
    pub(crate) fn has_reclaimable(&self) -> bool {
        self.log.first().is_some_and(|r| r.mod_revision() < self.compacted)
            || self.log.get(self.swept).is_some_and(|r| r.mod_revision() <= self.compacted)
    }

    /// Frees the memory of up to `budget` compacted changes. Returns true while there is more to do
    /// now. Does nothing while a snapshot runs.
    pub(crate) fn maintain(&mut self, budget: usize) -> bool {
        for _ in 0..budget {
            if !self.drop_one() {
                return false;
            }
        }
        self.pinned.is_none() && self.has_reclaimable()
    }

    /// Handles the oldest change that compaction covers. A change below the compacted revision is
    /// removed from the log together with the version that it superseded. A change of that revision
    /// itself can still be watched: it stays, and only the superseded version is dropped.
    fn drop_one(&mut self) -> bool {
        if self.pinned.is_some() {
            return false;
        }
        if let Some(record) =
            self.log.first().filter(|r| r.mod_revision() < self.compacted).cloned()
        {
            let (revision, index) = record.order();
            let own = u32::from(record.is_tombstone());
            self.drop_past(record.key(), (revision, index + own));
            self.log.pop_first();
            self.swept = self.swept.saturating_sub(1);
            return true;
        }
        let Some(record) =
            self.log.get(self.swept).filter(|r| r.mod_revision() == self.compacted).cloned()
        else {
            return false;
        };
        self.drop_past(record.key(), (record.mod_revision(), 0));
        self.swept += 1;
        true
    }

    /// Drops the versions of a key before `order`. Usually that is one version, because earlier
    /// versions were dropped with the changes that superseded them.
    fn drop_past(&mut self, key: &[u8], order: (Revision, u32)) {
        let mut position = self.past.seek(|r| r.key() < key);
        while self.past.at(position).is_some_and(|r| r.key() == key && r.order() < order) {
            let (record, next) = self.remove_past(position);
            self.dropped_bytes += held_bytes(&record);
            position = next;
        }
    }
}

/// Methods that read past changes for watches.
impl KeyStore {
    /// The changes of a span from a revision on, in whole revisions. Stops after about `max_bytes`,
    /// but returns at least one revision.
    ///
    /// As in etcd, a change comes with the version before it, unless compaction made that
    /// unreadable. So the reply does not depend on maintenance.
    pub(crate) fn changes(
        &self,
        span: &Span,
        from: Revision,
        max_bytes: usize,
        now: Revision,
    ) -> Result<ChangeSlice, Rejection> {
        if from < self.compacted {
            return Err(Rejection::Compacted { lowest: self.compacted });
        }
        let mut slice = SliceBuilder { changes: Vec::new(), bytes: 0, max_bytes };
        let stopped = match span.end {
            None => self.changes_of_key(span.start.as_bytes(), from, &mut slice),
            Some(_) => self.changes_of_log(span, from, &mut slice),
        };
        Ok(ChangeSlice { changes: slice.changes, next: stopped.unwrap_or(now.next().max(from)) })
    }

    /// Adds one key's changes to the slice, without scanning the change log. If the slice fills up,
    /// returns the first revision that was left out.
    fn changes_of_key(
        &self,
        key: &[u8],
        from: Revision,
        slice: &mut SliceBuilder,
    ) -> Option<Revision> {
        let first = self.past_position(key, (from, 0));
        let end = self.past.seek(|r| r.key() <= key);
        let live = self.get(key).filter(|r| r.mod_revision() >= from);
        for record in self.past.iter(first, end.max(first)).chain(live) {
            if slice.is_full_before(record) {
                return Some(record.mod_revision());
            }
            slice.add(self.change(record));
        }
        None
    }

    fn changes_of_log(
        &self,
        span: &Span,
        from: Revision,
        slice: &mut SliceBuilder,
    ) -> Option<Revision> {
        let first = self.log.seek(|r| r.mod_revision() < from);
        let mut revision = from;
        for (scanned, record) in self.log.iter(first).enumerate() {
            let next = record.mod_revision();
            if next != revision && (scanned >= CHANGES_SCANNED_MAX || slice.is_full_before(record))
            {
                return Some(next);
            }
            revision = next;
            if span.contains(record.key()) {
                slice.add(self.change(record));
            }
        }
        None
    }

    fn change(&self, record: &Record) -> Change {
        let order = record.order();
        let before = || {
            let position = self.past_position(record.key(), order);
            self.past
                .before(position)
                .filter(|r| r.key() == record.key() && !r.is_tombstone())
                .cloned()
        };
        Change {
            record: record.clone(),
            before: if order.0 > self.compacted { before() } else { None },
        }
    }
}

/// Collects a slice of changes.
struct SliceBuilder {
    changes: Vec<Change>,
    bytes: usize,
    max_bytes: usize,
}

impl SliceBuilder {
    fn add(&mut self, change: Change) {
        self.bytes += change.record.as_bytes().len()
            + change.before.as_ref().map_or(0, |r| r.as_bytes().len());
        self.changes.push(change);
    }

    /// Whether the slice is full and must end before this record. A slice never ends within a
    /// revision.
    fn is_full_before(&self, record: &Record) -> bool {
        self.bytes >= self.max_bytes
            && self.changes.last().is_some_and(|c| c.record.mod_revision() != record.mod_revision())
    }
}

/// Methods that write and load snapshots.
impl KeyStore {
    /// Keeps the key versions that a snapshot needs, until `unpin` is called. `at` must be the
    /// newest revision.
    pub(crate) fn pin(&mut self, at: Revision) {
        assert!(self.pinned.is_none(), "one snapshot at a time");
        self.pinned = Some(Pin { at, compacted: self.compacted });
    }

    pub(crate) fn unpin(&mut self) {
        self.pinned = None;
    }

    /// Writes the next records of the pinned snapshot, in (key, revision) order, each as its length
    /// and its bytes. Stops when `out` has grown by about `max_bytes`, and returns true if there is
    /// more. Versions that compaction covers are left out even if maintenance has not dropped them
    /// yet, so members with equal states write equal bytes.
    pub(crate) fn snapshot_slice(
        &self,
        cursor: &mut Option<SnapshotCursor>,
        at: Revision,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(pin) = self.pinned else { return false };
        assert_eq!(pin.at, at, "a snapshot has the pinned revision");
        let full = out.len().saturating_add(max_bytes);
        let mut examined = 0;
        let mut versions = self.versions_after(cursor.as_ref()).peekable();
        while let Some(record) = versions.next() {
            examined += 1;
            let superseded = versions
                .peek()
                .filter(|next| next.key() == record.key())
                .map(|next| next.mod_revision());
            if pin.holds(record, superseded) {
                out.bytes(record.as_bytes());
            }
            if (out.len() >= full || examined >= VERSIONS_EXAMINED_MAX) && versions.peek().is_some()
            {
                *cursor = Some(SnapshotCursor::of(record));
                return true;
            }
        }
        false
    }

    /// All stored versions after the snapshot cursor, in (key, revision) order.
    fn versions_after<'a>(
        &'a self,
        cursor: Option<&SnapshotCursor>,
    ) -> impl Iterator<Item = &'a Record> + use<'a> {
        let start = |list: &ChunkedList<Record>| match cursor {
            None => list.first(),
            Some(cursor) => list.seek(|record| {
                let by_key = record.key().cmp(cursor.key.as_bytes());
                by_key.then_with(|| record.order().cmp(&cursor.order)).is_le()
            }),
        };

        let mut past = self.past.iter(start(&self.past), self.past.end()).peekable();
        let mut current = self.current.iter(start(&self.current), self.current.end()).peekable();
        std::iter::from_fn(move || match (past.peek(), current.peek()) {
            // The past versions of a key come before its live one.
            (Some(old), Some(live)) if old.key() > live.key() => current.next(),
            (Some(_), _) => past.next(),
            (None, _) => current.next(),
        })
    }

    /// Builds the keys from the records of a snapshot. Returns `None` if a record is repeated or
    /// out of (key, revision) order.
    pub(crate) fn load(records: impl Iterator<Item = Record>, compacted: Revision) -> Option<Self> {
        let mut keys = Self { compacted, ..Self::default() };
        let mut log = Vec::new();

        let mut records = records.peekable();
        while let Some(record) = records.next() {
            let order = record.order();
            if let Some(next) = records.peek()
                && (record.key(), order) >= (next.key(), next.order())
            {
                return None;
            }
            let (revision, _) = order;
            if revision >= compacted {
                log.push((order, record.clone()));
            }

            let is_newest = records.peek().is_none_or(|next| next.key() != record.key());
            if is_newest && !record.is_tombstone() {
                keys.add_live(&record);
                keys.current.insert(keys.current.end(), record);
            } else {
                keys.past_bytes += held_bytes(&record);
                keys.past.insert(keys.past.end(), record);
            }
        }

        // A snapshot is in key order, but the log of changes is in revision order.
        log.sort_unstable_by_key(|&(order, _)| order);
        for (_, record) in log {
            keys.log.push(record);
        }
        Some(keys)
    }
}

impl SnapshotCursor {
    /// A cursor positioned before the first key of a namespace.
    pub(crate) fn before(namespace: NamespaceId) -> Self {
        Self { key: Key::new(Space::Keys, namespace, b""), order: (Revision(0), 0) }
    }

    pub(crate) fn namespace(&self) -> NamespaceId {
        Key::namespace_of(self.key.as_bytes())
    }

    fn of(record: &Record) -> Self {
        Self { key: Key::from_bytes(record.key()), order: record.order() }
    }
}

impl Pin {
    /// Whether a key version belongs in the snapshot. `superseded` is the revision of the same
    /// key's next version, if any.
    fn holds(&self, record: &Record, superseded: Option<Revision>) -> bool {
        let revision = record.mod_revision();
        let readable =
            !record.is_tombstone() && superseded.is_none_or(|next| next > self.compacted);
        revision <= self.at && (readable || revision >= self.compacted)
    }
}

/// Methods for memory accounting.
impl KeyStore {
    fn add_live(&mut self, record: &Record) {
        self.live_bytes += held_bytes(record);
    }

    fn remove_live(&mut self, record: &Record) {
        subtract(&mut self.live_bytes, held_bytes(record));
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn memory(&self) -> KeysMemory {
        let history = self.past_bytes + self.log.len() as u64 * memory::LOG_SLOT;
        KeysMemory {
            live: self.current.len() as u64,
            versions: (self.current.len() + self.past.len()) as u64,
            changes: self.log.len() as u64,
            bytes: self.live_bytes + history,
            history,
            compacted: self.compacted,
        }
    }
}

/// The accounted memory of a version in `current` or `past`, including its slot.
fn held_bytes(record: &Record) -> u64 {
    memory::record_bytes(record) + memory::SLOT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::codec::Reader;
    use crate::entry::coded::Coded;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// The contents of one version of a key in the model.
    type Version = (Vec<u8>, Meta, Vec<u8>, Vec<u8>);

    fn parts_of(r: &Record) -> Version {
        let (meta, tail, value) = r.parts();
        (r.key().to_vec(), meta, tail.to_vec(), value.to_vec())
    }

    fn all_parts(records: &[Record]) -> Vec<Version> {
        records.iter().map(parts_of).collect()
    }

    /// A naive store that keeps every version of every key for ever. Compaction only forbids reads.
    #[derive(Clone, Default)]
    struct Model {
        keys: BTreeMap<Vec<u8>, Vec<Version>>,
        now: u64,
        compacted: u64,
    }

    impl Model {
        fn live(&self, key: &[u8]) -> Option<&Version> {
            self.keys.get(key)?.last().filter(|s| !s.1.tombstone)
        }

        fn put(&mut self, key: &[u8], value: &[u8], tail: &[u8], owner: u64, at: u64, index: u32) {
            let old = self.live(key).map(|s| s.1);
            let meta = Meta {
                tombstone: false,
                mod_revision: Revision(at),
                index,
                create_revision: old.map_or(Revision(at), |m| m.create_revision),
                version: old.map_or(1, |m| m.version + 1),
                owner: SessionId(owner),
            };
            let version = (key.to_vec(), meta, tail.to_vec(), value.to_vec());
            self.keys.entry(key.to_vec()).or_default().push(version);
        }

        fn delete(&mut self, key: &[u8], at: u64, index: u32) -> bool {
            if self.live(key).is_none() {
                return false;
            }
            let meta =
                Meta { tombstone: true, mod_revision: Revision(at), index, ..Meta::default() };
            self.keys.get_mut(key).unwrap().push((key.to_vec(), meta, vec![], vec![]));
            true
        }

        fn at(&self, span: &Span, at: u64) -> Vec<Version> {
            self.keys
                .iter()
                .filter(|(key, _)| span.contains(key))
                .filter_map(|(_, versions)| versions.iter().rfind(|s| s.1.mod_revision.0 <= at))
                .filter(|s| !s.1.tombstone)
                .cloned()
                .collect()
        }

        fn range(&self, r: &Range) -> Result<(Vec<Version>, u64, bool), Rejection> {
            let at = match r.revision {
                n if n > self.now as i64 => {
                    return Err(Rejection::FutureRevision { current: Revision(self.now) });
                }
                n if n <= 0 => self.now,
                n if n < self.compacted as i64 => {
                    return Err(Rejection::Compacted { lowest: Revision(self.compacted) });
                }
                n => n as u64,
            };
            let mut all = self.at(&r.span, at);
            let count = all.len() as u64;
            if r.count_only {
                return Ok((vec![], count, false));
            }
            let bounds = [
                r.min_mod_revision,
                r.max_mod_revision,
                r.min_create_revision,
                r.max_create_revision,
            ];
            let plain =
                r.order == Order::None || (r.sort_by == SortBy::Key && r.order == Order::Ascending);
            if plain && bounds == [0; 4] && r.limit > 0 {
                all.truncate(r.limit as usize + 1);
            }
            all.retain(|s| {
                let (m, c) = (s.1.mod_revision.0 as i64, s.1.create_revision.0 as i64);
                let [min_mod, max_mod, min_create, max_create] = bounds;
                !(min_mod != 0 && m < min_mod
                    || max_mod != 0 && m > max_mod
                    || min_create != 0 && c < min_create
                    || max_create != 0 && c > max_create)
            });
            let compare = |a: &Version, b: &Version| match r.sort_by {
                SortBy::Key => a.0.cmp(&b.0),
                SortBy::Version => a.1.version.cmp(&b.1.version),
                SortBy::CreateRevision => a.1.create_revision.cmp(&b.1.create_revision),
                SortBy::ModRevision => a.1.mod_revision.cmp(&b.1.mod_revision),
                SortBy::Value => a.3.cmp(&b.3),
            };
            match r.order {
                Order::Descending => all.sort_by(|a, b| compare(b, a)),
                _ => all.sort_by(compare),
            }
            let more = r.limit > 0 && all.len() > r.limit as usize;
            if more {
                all.truncate(r.limit as usize);
            }
            Ok((all, count, more))
        }

        fn changes(&self, span: &Span, from: u64) -> Vec<(Version, Option<Version>)> {
            let mut all = Vec::new();
            for (_, versions) in self.keys.iter().filter(|(key, _)| span.contains(key)) {
                for (i, version) in
                    versions.iter().enumerate().filter(|(_, v)| v.1.mod_revision.0 >= from)
                {
                    let before =
                        i.checked_sub(1).map(|i| versions[i].clone()).filter(|s| !s.1.tombstone);
                    all.push((
                        version.clone(),
                        before.filter(|_| version.1.mod_revision.0 > self.compacted),
                    ));
                }
            }
            all.sort_by_key(|(v, _)| (v.1.mod_revision, v.1.index));
            all
        }

        fn undo(&mut self, at: u64) {
            self.keys
                .values_mut()
                .for_each(|versions| versions.retain(|s| s.1.mod_revision.0 != at));
        }
    }

    fn key(n: u8) -> Key {
        Key::new(Space::Keys, NamespaceId(u32::from(n) % 2), format!("k{:02}", n / 2).as_bytes())
    }

    #[derive(Clone, Debug)]
    enum KeyWrite {
        Put { key: u8, value: u8, tail: bool, owner: u64 },
        Delete { key: u8 },
    }

    #[derive(Clone, Debug)]
    enum Step {
        Commit(Vec<KeyWrite>),
        Undo(Vec<KeyWrite>),
        Compact(u8),
        Maintain(usize),
        Begin,
        Slice(usize),
        Abort,
        Range(Range, u8),
        Page(Span, u8, usize),
        Changes(Span, u8, usize),
    }

    fn write() -> impl Strategy<Value = KeyWrite> {
        // Favour three of the keys, so that they get many versions.
        let key = || prop_oneof![0u8..3, 0u8..48];
        prop_oneof![
            3 => (key(), any::<u8>(), any::<bool>(), 0u64..4)
                .prop_map(|(key, value, tail, owner)| KeyWrite::Put { key, value, tail, owner }),
            2 => key().prop_map(|key| KeyWrite::Delete { key }),
        ]
    }

    fn span() -> impl Strategy<Value = Span> {
        prop_oneof![
            (0u8..48).prop_map(|n| Span::one(key(n))),
            (0u8..48, 0u8..48).prop_map(|(a, b)| Span { start: key(a), end: Some(key(b)) }),
            (0u8..48).prop_map(|n| Span {
                start: key(n),
                end: Some(Key::end_of(Space::Keys, NamespaceId(1)))
            }),
            Just(everything()),
        ]
    }

    fn everything() -> Span {
        Span {
            start: Key::new(Space::Keys, NamespaceId(0), b""),
            end: Some(Key::end_of(Space::Keys, NamespaceId(1))),
        }
    }

    fn range() -> impl Strategy<Value = Range> {
        let order = prop_oneof![Just(Order::None), Just(Order::Ascending), Just(Order::Descending)];
        let sort_by = prop_oneof![
            3 => Just(SortBy::Key),
            1 => Just(SortBy::Version),
            1 => Just(SortBy::CreateRevision),
            1 => Just(SortBy::ModRevision),
            1 => Just(SortBy::Value),
        ];
        let bound = || prop_oneof![4 => Just(0i64), 1 => -1i64..60];
        let limit = prop_oneof![2 => Just(0i64), 1 => Just(-3), 1 => Just(i64::MAX), 4 => 1i64..20];
        (span(), limit, order, sort_by, prop::array::uniform4(bound()), any::<(bool, bool)>())
            .prop_map(|(span, limit, order, sort_by, bounds, (keys_only, few))| Range {
                limit,
                order,
                sort_by,
                keys_only,
                count_only: keys_only && few,
                min_mod_revision: bounds[0],
                max_mod_revision: bounds[1],
                min_create_revision: bounds[2],
                max_create_revision: bounds[3],
                ..Range::of(span)
            })
    }

    fn step() -> impl Strategy<Value = Step> {
        let writes = || prop::collection::vec(write(), 1..5);
        prop_oneof![
            24 => writes().prop_map(Step::Commit),
            4 => writes().prop_map(Step::Undo),
            2 => any::<u8>().prop_map(Step::Compact),
            4 => (1usize..6).prop_map(Step::Maintain),
            2 => Just(Step::Begin),
            6 => (0usize..300).prop_map(Step::Slice),
            1 => Just(Step::Abort),
            10 => (range(), any::<u8>()).prop_map(|(r, at)| Step::Range(r, at)),
            4 => (span(), any::<u8>(), 1usize..9).prop_map(|(s, at, max)| Step::Page(s, at, max)),
            4 => (span(), any::<u8>(), 1usize..400)
                .prop_map(|(s, from, max)| Step::Changes(s, from, max)),
        ]
    }

    /// Runs the real store and the naive model side by side, possibly with a snapshot in progress.
    struct Harness {
        keys: KeyStore,
        model: Model,
        snapshot: Option<SnapshotInProgress>,
    }

    struct SnapshotInProgress {
        model: Model,
        cursor: Option<SnapshotCursor>,
        out: Vec<u8>,
    }

    impl Harness {
        fn new() -> Self {
            Self {
                keys: KeyStore::default(),
                model: Model { now: 1, ..Model::default() },
                snapshot: None,
            }
        }

        /// Picks a revision between the compacted revision and the newest.
        fn pick(&self, of: u8) -> u64 {
            let low = self.model.compacted.max(1);
            low + (self.model.now - low) * u64::from(of) / 255
        }

        fn write(&mut self, writes: &[KeyWrite]) -> usize {
            let at = self.model.now + 1;
            let mut index = 0;
            for write in writes {
                let change = match write {
                    KeyWrite::Put { key: k, value, tail, owner } => {
                        let (key, value) = (key(*k), vec![*value; usize::from(*value % 40)]);
                        let tail: &[u8] = if *tail { b"tail" } else { b"" };
                        let before = self.model.live(key.as_bytes()).cloned();
                        self.model.put(key.as_bytes(), &value, tail, *owner, at, index);
                        let change = self.keys.put(
                            key.as_bytes(),
                            &value,
                            tail,
                            SessionId(*owner),
                            Revision(at),
                            index,
                        );
                        assert_eq!(change.before.as_ref().map(parts_of), before);
                        Some(change)
                    }
                    KeyWrite::Delete { key: k } => {
                        let key = key(*k);
                        let before = self.model.live(key.as_bytes()).cloned();
                        let change = self.keys.delete(key.as_bytes(), Revision(at), index);
                        assert_eq!(change.is_some(), self.model.delete(key.as_bytes(), at, index));
                        assert_eq!(
                            change.as_ref().and_then(|c| c.before.as_ref()).map(parts_of),
                            before
                        );
                        change
                    }
                };
                if let Some(change) = change {
                    assert_eq!(
                        Some(&parts_of(&change.record)),
                        self.model.keys[change.record.key()].last()
                    );
                    index += 1;
                }
            }
            index as usize
        }

        fn run(&mut self, step: &Step) {
            match step {
                Step::Commit(writes) => {
                    if self.write(writes) > 0 {
                        self.model.now += 1;
                    }
                }
                Step::Undo(writes) => {
                    let memory = self.keys.memory();
                    self.write(writes);
                    self.keys.rollback(Revision(self.model.now + 1));
                    self.model.undo(self.model.now + 1);
                    assert_eq!(self.keys.memory(), memory);
                }
                Step::Compact(of) => {
                    self.model.compacted = self.pick(*of);
                    self.keys.compact(Revision(self.model.compacted));
                }
                Step::Maintain(budget) => {
                    let before = self.keys.memory();
                    self.keys.maintain(*budget);
                    assert!(self.snapshot.is_none() || self.keys.memory() == before);
                }
                Step::Begin if self.snapshot.is_none() => {
                    self.keys.pin(Revision(self.model.now));
                    self.snapshot = Some(SnapshotInProgress {
                        model: self.model.clone(),
                        cursor: None,
                        out: Vec::new(),
                    });
                }
                Step::Begin => {}
                Step::Slice(max) => self.slice(*max),
                Step::Abort => {
                    self.snapshot = None;
                    self.keys.unpin();
                }
                Step::Range(range, of) => {
                    // Sometimes use a revision that is compacted or in the future.
                    let revision = match of % 8 {
                        0 | 1 => 0,
                        2 => self.model.compacted as i64 - 1,
                        3 => self.model.now as i64 + i64::from(of % 3) - 1,
                        _ => self.pick(*of) as i64,
                    };
                    check_range(&self.keys, &self.model, &Range { revision, ..range.clone() });
                }
                Step::Page(span, of, max) => {
                    let at = self.pick(*of);
                    let (mut all, mut after) = (Vec::new(), None);
                    loop {
                        let (page, next) =
                            self.keys.range_slice(span, Revision(at), after.as_ref(), *max);
                        assert!(page.len() <= *max);
                        all.extend(all_parts(&page));
                        after = next;
                        if after.is_none() {
                            break;
                        }
                    }
                    assert_eq!(all, self.model.at(span, at));
                }
                Step::Changes(span, of, max) => {
                    check_changes(&self.keys, &self.model, span, self.pick(*of), *max)
                }
            }
            check_memory(&self.keys);
        }

        fn slice(&mut self, max: usize) {
            let Some(running) = &mut self.snapshot else { return };
            let at = Revision(running.model.now);
            let start = running.out.len();
            let more = self.keys.snapshot_slice(&mut running.cursor, at, max, &mut running.out);
            assert!(running.out.len() <= start + max + 200);
            if !more {
                check_snapshot(&running.out, &running.model);
                self.snapshot = None;
                self.keys.unpin();
            }
        }
    }

    fn check_range(keys: &KeyStore, model: &Model, range: &Range) {
        let got = keys.range(range, Revision(model.now));
        let got = got.map(|r| {
            assert_eq!(r.keys_only, range.keys_only);
            (all_parts(&r.records), r.count, r.more)
        });
        assert_eq!(got, model.range(range), "{range:?}");
    }

    /// Checks that watch catch-up returns all changes, whatever the slice size, and that no slice
    /// ends within a revision.
    fn check_changes(keys: &KeyStore, model: &Model, span: &Span, from: u64, max: usize) {
        let (mut all, mut next) = (Vec::new(), Revision(from));
        while next.0 <= model.now {
            let slice = keys.changes(span, next, max, Revision(model.now)).unwrap();
            assert!(slice.next > next);
            for change in &slice.changes {
                assert!(
                    change.record.mod_revision() >= next
                        && change.record.mod_revision() < slice.next
                );
                all.push((parts_of(&change.record), change.before.as_ref().map(parts_of)));
            }
            next = slice.next;
        }
        assert_eq!(all, model.changes(span, from));
        if model.compacted > 0 {
            let lowest = Revision(model.compacted);
            let below = Revision(model.compacted - 1);
            assert_eq!(
                keys.changes(span, below, max, Revision(model.now)),
                Err(Rejection::Compacted { lowest })
            );
        }
    }

    fn check_memory(keys: &KeyStore) {
        let held = |list: &ChunkedList<Record>| {
            list.iter(list.first(), list.end()).map(held_bytes).sum::<u64>()
        };
        let slots = keys.log.iter(0).count() as u64 * memory::LOG_SLOT;
        let got = keys.memory();
        assert_eq!(got.history, held(&keys.past) + slots);
        assert_eq!(got.bytes, held(&keys.current) + got.history);
        assert_eq!(
            got.live,
            keys.current.iter(keys.current.first(), keys.current.end()).count() as u64
        );
    }

    fn decode(block: &[u8]) -> Vec<Record> {
        let (mut r, mut records) = (Reader::new(block), Vec::new());
        while !r.is_empty() {
            records.push(Record::read(&mut r, "a record").unwrap());
        }
        records
    }

    fn whole_snapshot(keys: &mut KeyStore, now: u64) -> Vec<u8> {
        let (mut cursor, mut out) = (None, Vec::new());
        keys.pin(Revision(now));
        while keys.snapshot_slice(&mut cursor, Revision(now), 1 << 20, &mut out) {}
        keys.unpin();
        out
    }

    /// Checks that a snapshot loads into a store that replies like the model did when the snapshot
    /// began, and that this store writes an identical snapshot.
    fn check_snapshot(bytes: &[u8], model: &Model) {
        let mut keys =
            KeyStore::load(decode(bytes).into_iter(), Revision(model.compacted)).unwrap();
        check_memory(&keys);
        for at in model.compacted.max(1)..=model.now {
            check_range(&keys, model, &Range { revision: at as i64, ..Range::of(everything()) });
            check_range(
                &keys,
                model,
                &Range { revision: at as i64, limit: 2, ..Range::of(everything()) },
            );
        }
        check_changes(&keys, model, &everything(), model.compacted.max(1), 100);
        assert_eq!(whole_snapshot(&mut keys, model.now), bytes);
        while keys.maintain(3) {}
        assert_eq!(whole_snapshot(&mut keys, model.now), bytes);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

        /// The store behaves like the model under any order of commits, rollbacks, compactions,
        /// maintenance and snapshot slices.
        #[test]
        fn agrees_with_the_naive_store(steps in prop::collection::vec(step(), 1..160)) {
            let mut pair = Harness::new();
            for step in &steps {
                pair.run(step);
            }
            let Harness { mut keys, mut model, .. } = pair;
            keys.unpin();
            while keys.maintain(2) {}
            // After maintenance has finished, the store uses as much memory as one loaded from its
            // snapshot.
            let records = decode(&whole_snapshot(&mut keys, model.now));
            let loaded = KeyStore::load(records.into_iter(), Revision(model.compacted)).unwrap();
            assert_eq!(loaded.memory(), keys.memory());
            // After everything is deleted and compacted, nothing is left.
            model.now += 1;
            let names: Vec<Vec<u8>> = keys.live(&everything()).map(|r| r.key().to_vec()).collect();
            for (index, name) in names.iter().enumerate() {
                keys.delete(name, Revision(model.now), index as u32).unwrap();
            }
            keys.compact(Revision(model.now + 1));
            while keys.maintain(5) {}
            let empty = KeysMemory { compacted: Revision(model.now + 1), ..KeysMemory::default() };
            assert_eq!(keys.memory(), empty);
        }
    }

    #[test]
    fn a_snapshot_out_of_order_is_refused() {
        let mut keys = KeyStore::default();
        for n in 0..3 {
            keys.put(key(n).as_bytes(), b"v", b"", SessionId(0), Revision(2), u32::from(n));
        }
        let mut records = decode(&whole_snapshot(&mut keys, 2));
        assert!(KeyStore::load(records.clone().into_iter(), Revision(0)).is_some());
        records.push(records[2].clone());
        assert!(KeyStore::load(records.clone().into_iter(), Revision(0)).is_none());
        records.truncate(3);
        records.swap(0, 1);
        assert!(KeyStore::load(records.into_iter(), Revision(0)).is_none());
    }

    #[test]
    fn malformed_record_bytes_are_refused() {
        let meta = Meta { mod_revision: Revision(300), version: 1, ..Meta::default() };
        let record = Record::new(key(1).as_bytes(), meta, b"tail", b"");
        let bytes = record.as_bytes();
        assert_eq!(Record::from_bytes(bytes).as_ref(), Some(&record));
        // The record has no value, so every truncation of its bytes is invalid.
        (0..bytes.len())
            .for_each(|n| assert_eq!(Record::from_bytes(&bytes[..n]), None, "{n} bytes"));
        let flag = 4 + record.key().len();
        let mut bad = bytes.to_vec();
        bad[flag] = 2;
        assert_eq!(Record::from_bytes(&bad), None);
        let mut bad = bytes.to_vec();
        bad[0] = 0xff;
        assert_eq!(Record::from_bytes(&bad), None);
    }

    /// Without a sort order, the limit applies before sorting, as in etcd: see `Keys::range`.
    #[test]
    fn without_an_order_the_limit_cuts_before_the_sort() {
        let mut keys = KeyStore::default();
        for (revision, n) in [(2, 4), (3, 2), (4, 0)] {
            keys.put(key(n).as_bytes(), b"v", b"", SessionId(0), Revision(revision), 0);
        }
        let names = |order| {
            let range =
                Range { limit: 1, order, sort_by: SortBy::ModRevision, ..Range::of(everything()) };
            let reply = keys.range(&range, Revision(4)).unwrap();
            assert!(reply.more && reply.count == 3);
            reply.records.iter().map(|r| r.name().to_vec()).collect::<Vec<_>>()
        };
        assert_eq!(names(Order::Ascending), [b"k02"]);
        assert_eq!(names(Order::None), [b"k01"]);
        assert_eq!(names(Order::Descending), [b"k00"]);
    }
}
