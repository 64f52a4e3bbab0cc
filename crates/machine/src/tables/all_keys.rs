//! The keys of all namespaces. Each namespace has its own history, so a namespace that changes a
//! lot loses only its own old versions.
//!
//! A compaction applies to every namespace, a cut to one. Both come from the log, so members agree
//! on what can be read. A span of keys never leaves the namespace of its first key.

use crate::entry::record::Record;
use crate::entry::reply::Change;
use crate::tables::keys::{KeyStore, SnapshotCursor};
use crate::tables::memory::KeysMemory;
use crate::tables::visits::{Map, Set};
use crate::types::*;

#[derive(Default)]
pub(crate) struct AllKeys {
    by_namespace: Map<NamespaceId, KeyStore>,
    /// The store that is returned for every namespace that has neither keys nor history.
    empty: KeyStore,
    /// The newest revision that changed keys, and the namespaces where it did, for a rollback.
    newest: (Revision, Vec<NamespaceId>),
    /// Namespaces where compaction has not freed everything yet.
    reclaiming: Set<NamespaceId>,
    /// The highest revision of any compaction, whether of one namespace or of all.
    newest_cut: Revision,
    sum: KeysMemory,
    dropped_bytes: u64,
}

impl AllKeys {
    /// The keys of the namespace that this key belongs to.
    pub(crate) fn for_key(&self, key: &[u8]) -> &KeyStore {
        self.by_namespace.get(&Key::namespace_of(key)).unwrap_or(&self.empty)
    }

    /// The keys of the namespace that this span belongs to.
    pub(crate) fn of(&self, span: &Span) -> &KeyStore {
        self.for_key(span.start.as_bytes())
    }

    /// Changes the keys of a namespace, and updates the memory totals.
    fn change<T>(&mut self, namespace: NamespaceId, change: impl FnOnce(&mut KeyStore) -> T) -> T {
        let compacted = self.empty.compacted();
        let keys = self.by_namespace.entry(namespace).or_insert_with(|| KeyStore::since(compacted));

        let before = keys.memory();
        let dropped = keys.dropped_bytes();
        let changed = change(keys);
        let after = keys.memory();

        self.dropped_bytes += keys.dropped_bytes() - dropped;
        let sum = &mut self.sum;
        sum.live = sum.live + after.live - before.live;
        sum.versions = sum.versions + after.versions - before.versions;
        sum.changes = sum.changes + after.changes - before.changes;
        sum.bytes = sum.bytes + after.bytes - before.bytes;
        sum.history = sum.history + after.history - before.history;
        changed
    }

    fn record_newest(&mut self, at: Revision, namespace: NamespaceId) {
        if self.newest.0 != at {
            self.newest.0 = at;
            self.newest.1.clear();
        }
        if self.newest.1.last() != Some(&namespace) {
            self.newest.1.push(namespace);
        }
    }
}

/// Writing. These are the functions of `Keys`, for the namespace of the key.
impl AllKeys {
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        tail: &[u8],
        owner: SessionId,
        at: Revision,
        index: u32,
    ) -> Change {
        let namespace = Key::namespace_of(key);
        self.record_newest(at, namespace);
        self.change(namespace, |keys| keys.put(key, value, tail, owner, at, index))
    }

    pub(crate) fn delete(&mut self, key: &[u8], at: Revision, index: u32) -> Option<Change> {
        self.get(key)?;
        let namespace = Key::namespace_of(key);
        self.record_newest(at, namespace);
        self.change(namespace, |keys| keys.delete(key, at, index))
    }

    pub(crate) fn rollback(&mut self, at: Revision) {
        if self.newest.0 == at {
            for namespace in std::mem::take(&mut self.newest.1) {
                self.change(namespace, |keys| keys.rollback(at));
            }
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.for_key(key).get(key)
    }

    /// The live keys of all namespaces, in key order.
    pub(crate) fn all_live(&self) -> impl Iterator<Item = &Record> {
        self.by_namespace.values().flat_map(KeyStore::all_live)
    }
}

/// Compaction.
impl AllKeys {
    /// Makes revisions below `to` unreadable in every namespace.
    pub(crate) fn compact(&mut self, to: Revision) {
        self.empty.compact(to);
        self.newest_cut = self.newest_cut.max(to);
        for (namespace, keys) in self.by_namespace.iter_mut() {
            keys.compact(to);
            if keys.has_reclaimable() {
                self.reclaiming.insert(*namespace);
            }
        }
    }

    /// Makes revisions below `to` unreadable in one namespace.
    pub(crate) fn cut(&mut self, namespace: NamespaceId, to: Revision) {
        self.newest_cut = self.newest_cut.max(to);
        if self.change(namespace, |keys| {
            keys.compact(to);
            keys.has_reclaimable()
        }) {
            self.reclaiming.insert(namespace);
        }
    }

    /// Revisions below this one cannot be read in any namespace.
    pub(crate) fn compacted(&self) -> Revision {
        self.empty.compacted()
    }

    /// The lowest revision that is readable in every namespace.
    pub(crate) fn compacted_anywhere(&self) -> Revision {
        self.newest_cut
    }

    /// The namespaces that were compacted individually since the last global compaction, for
    /// snapshots.
    pub(crate) fn cuts(&self) -> Vec<(NamespaceId, Revision)> {
        let all = self.by_namespace.iter().map(|(namespace, keys)| (*namespace, keys.compacted()));
        all.filter(|(_, compacted)| *compacted > self.compacted()).collect()
    }

    /// The namespace with the largest history, and that history's size in bytes. `None` if no other
    /// namespace has any history.
    pub(crate) fn largest_history(&self) -> Option<(NamespaceId, u64)> {
        let all =
            self.by_namespace.iter().map(|(namespace, keys)| (keys.memory().history, *namespace));
        let (history, namespace) = all.max()?;
        (history < self.sum.history).then_some((namespace, history))
    }

    pub(crate) fn history_in(&self, namespace: NamespaceId) -> u64 {
        self.by_namespace.get(&namespace).map_or(0, |keys| keys.memory().history)
    }

    /// The revision to which a namespace must be compacted to free about `bytes` of its history.
    pub(crate) fn cut_for(&self, namespace: NamespaceId, bytes: u64) -> Option<Revision> {
        self.by_namespace.get(&namespace)?.cut_for(bytes)
    }

    /// Whether any compacted versions have yet to be freed from memory.
    pub(crate) fn has_reclaimable(&self) -> bool {
        !self.reclaiming.is_empty()
    }

    pub(crate) fn dropped_bytes(&self) -> u64 {
        self.dropped_bytes
    }

    /// Frees the memory of up to `budget` compacted changes. Returns true while there is more to do
    /// now.
    pub(crate) fn maintain(&mut self, budget: usize) -> bool {
        while let Some(&namespace) = self.reclaiming.first() {
            if self.change(namespace, |keys| keys.maintain(budget)) {
                return true;
            }
            let keys = self.by_namespace.get(&namespace);
            if keys.is_some_and(KeyStore::has_reclaimable) {
                // A running snapshot still needs the compacted versions.
                return false;
            }
            self.reclaiming.remove(&namespace);
            if keys.is_some_and(|keys| keys.is_empty() && keys.compacted() == self.compacted()) {
                self.by_namespace.remove(&namespace);
            }
        }
        false
    }
}

/// Snapshots.
impl AllKeys {
    pub(crate) fn pin(&mut self, at: Revision) {
        self.by_namespace.values_mut().for_each(|keys| keys.pin(at));
    }

    pub(crate) fn unpin(&mut self) {
        self.by_namespace.values_mut().for_each(KeyStore::unpin);
    }

    /// See `Keys::snapshot_slice`. The namespaces follow one another, which is the order of keys.
    pub(crate) fn snapshot_slice(
        &self,
        cursor: &mut Option<SnapshotCursor>,
        at: Revision,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let full = out.len().saturating_add(max_bytes);
        let first = cursor.as_ref().map_or(NamespaceId::DEFAULT, SnapshotCursor::namespace);
        for (namespace, keys) in self.by_namespace.range(first..) {
            if *namespace != first {
                *cursor = Some(SnapshotCursor::before(*namespace));
                if out.len() >= full {
                    return true;
                }
            }
            if keys.snapshot_slice(cursor, at, full - out.len().min(full), out) {
                return true;
            }
        }
        false
    }

    /// Builds the keys from the records of a snapshot. Returns `None` if a record is repeated or
    /// out of (key, revision) order.
    pub(crate) fn load(
        records: &[Record],
        compacted: Revision,
        cuts: &[(NamespaceId, Revision)],
    ) -> Option<Self> {
        let mut all = Self::default();
        all.compact(compacted);
        for (namespace, to) in cuts {
            all.cut(*namespace, *to);
        }

        // Each namespace must have one run of records, in ascending order.
        let mut last = None;
        for records in
            records.chunk_by(|a, b| Key::namespace_of(a.key()) == Key::namespace_of(b.key()))
        {
            let namespace = Key::namespace_of(records[0].key());
            if last >= Some(namespace) {
                return None;
            }
            last = Some(namespace);

            let compacted = all.for_key(records[0].key()).compacted();
            let loaded = KeyStore::load(records.iter().cloned(), compacted)?;
            let has_reclaimable = loaded.has_reclaimable();
            all.change(namespace, |keys| *keys = loaded);
            if has_reclaimable {
                all.reclaiming.insert(namespace);
            }
        }
        Some(all)
    }
}

/// Accounting.
impl AllKeys {
    /// Bytes of the live keys of a namespace.
    pub(crate) fn bytes_in(&self, namespace: NamespaceId) -> u64 {
        self.by_namespace.get(&namespace).map_or(0, KeyStore::live_bytes)
    }

    pub(crate) fn memory(&self) -> KeysMemory {
        KeysMemory { compacted: self.compacted(), ..self.sum }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::codec::Reader;
    use crate::entry::coded::Coded;
    use proptest::prelude::*;

    fn key(n: u8) -> Key {
        Key::new(Space::Keys, NamespaceId(u32::from(n % 3)), &[b'k', n / 3])
    }

    /// Compares the cached memory totals with a recount.
    fn check(all: &AllKeys) {
        let each: Vec<KeysMemory> = all.by_namespace.values().map(KeyStore::memory).collect();
        let sum = |of: fn(&KeysMemory) -> u64| each.iter().map(of).sum::<u64>();
        let got = all.memory();
        let counted = [
            sum(|m| m.live),
            sum(|m| m.versions),
            sum(|m| m.changes),
            sum(|m| m.bytes),
            sum(|m| m.history),
        ];
        assert_eq!([got.live, got.versions, got.changes, got.bytes, got.history], counted);
        let live: u64 = (0..3).map(|n| all.bytes_in(NamespaceId(n))).sum();
        assert_eq!(live, got.bytes - got.history);
        let behind = all
            .by_namespace
            .iter()
            .filter(|(_, keys)| keys.has_reclaimable())
            .map(|(namespace, _)| *namespace);
        assert!(behind.eq(all.reclaiming.iter().copied()));
    }

    fn load(all: &mut AllKeys, at: Revision, slice: usize) -> AllKeys {
        let (mut cursor, mut out, mut records) = (None, Vec::new(), Vec::new());
        all.pin(at);
        while all.snapshot_slice(&mut cursor, at, slice, &mut out) {}
        all.unpin();
        let mut r = Reader::new(&out);
        while !r.is_empty() {
            records.push(Record::read(&mut r, "a record").unwrap());
        }
        AllKeys::load(&records, all.compacted(), &all.cuts()).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 200,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// The memory totals stay correct after any sequence of changes, rollbacks, compactions and
        /// snapshots.
        #[test]
        fn sums_follow_every_change(
            steps in prop::collection::vec((0u8..12, any::<u8>(), 0usize..90), 1..120),
        ) {
            let (mut all, mut now) = (AllKeys::default(), 1);
            for (action, n, size) in steps {
                let (key, at) = (key(n % 24), Revision(now + 1));
                let old = Revision(1 + (now - 1) * u64::from(n) / 255);
                match action {
                    0..=4 => {
                        all.put(key.as_bytes(), &vec![7; size], b"", SessionId(0), at, 0);
                    }
                    5 | 6 => drop(all.delete(key.as_bytes(), at, 0)),
                    7 => {
                        let before = all.memory();
                        all.put(key.as_bytes(), b"v", b"", SessionId(0), at, 0);
                        all.delete(key.as_bytes(), at, 1);
                        all.rollback(at);
                        assert_eq!(all.memory(), before);
                    }
                    8 => all.compact(old),
                    9 => {
                        let namespace = Key::namespace_of(key.as_bytes());
                        let to = all.cut_for(namespace, size as u64);
                        to.into_iter().for_each(|to| all.cut(namespace, to));
                    }
                    10 => drop(all.maintain(size / 10)),
                    _ => {
                        while all.maintain(5) {}
                        let mut loaded = load(&mut all, Revision(now), size);
                        check(&loaded);
                        while loaded.maintain(5) {}
                        assert_eq!(loaded.memory(), all.memory());
                        assert_eq!(loaded.cuts(), all.cuts());
                    }
                }
                now += u64::from(action <= 6);
                check(&all);
            }
        }
    }
}
