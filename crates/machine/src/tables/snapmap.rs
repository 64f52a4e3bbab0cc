//! A map that can be written to a snapshot in slices while it changes.
//!
//! The slices after `begin` hold exactly the entries of that moment, in key order. While a snapshot
//! runs, a change to an entry that it has not reached yet costs one extra clone of that entry. The
//! caller must take all slices or call `abort`, because the clones are kept until then.

use std::ops::{Bound, RangeBounds};

use crate::tables::visits::{self, Map};

#[derive(Clone, Debug)]
pub(crate) struct SnapMap<K, V> {
    map: Map<K, V>,
    snapshot: Option<Snapshot<K, V>>,
}

#[derive(Clone, Debug)]
struct Snapshot<K, V> {
    /// The last key that was written.
    written: Option<K>,
    /// The original values of entries that changed before the running snapshot wrote them. `None`
    /// means that the entry did not exist.
    old_values: Map<K, Option<V>>,
}

impl<K, V> Default for SnapMap<K, V> {
    fn default() -> Self {
        Self { map: Map::default(), snapshot: None }
    }
}

impl<K: Ord + Clone, V: Clone> SnapMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.map.get(key)
    }

    /// Returns the map's own copy of the key, so that callers can share its allocation.
    pub(crate) fn key(&self, key: &K) -> Option<&K> {
        self.map.get_key_value(key).map(|(held, _)| held)
    }

    /// Mutable access to an entry. A running snapshot saves the old value, even if the caller
    /// changes nothing.
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.save_old_value(key);
        self.map.get_mut(key)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.save_old_value(&key);
        self.map.insert(key, value)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.save_old_value(key);
        self.map.remove(key)
    }

    /// Puts, replaces or removes an entry. Returns the old value.
    pub(crate) fn set(&mut self, key: K, value: Option<V>) -> Option<V> {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.map.iter()
    }

    pub(crate) fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.map.range(range)
    }

    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Writes the next entries of the snapshot, until `b` has about `max_bytes`. Returns true if
    /// there may be more.
    pub(crate) fn write_slice(
        &mut self,
        b: &mut Vec<u8>,
        max_bytes: usize,
        write: impl Fn(&mut Vec<u8>, &K, &V),
    ) -> bool {
        while let Some((key, value)) = self.next_entry() {
            write(b, &key, &value);
            if b.len() >= max_bytes {
                return true;
            }
        }
        false
    }

    /// The next entry as it was at `begin`, or `None` if the snapshot is complete.
    fn next_entry(&mut self) -> Option<(K, V)> {
        let snapshot = self.snapshot.as_mut()?;
        loop {
            let from = snapshot.written.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let now = self.map.range((from, Bound::Unbounded)).next();
            // Entries that were already written have been removed from `old_values`.
            let old = snapshot.old_values.first_key_value();

            // The smaller key is next. If both have the same key, the old value counts.
            let is_unchanged = |key: &K| old.is_none_or(|(old_key, _)| key < old_key);
            let (key, value) = match (now, old) {
                (Some((key, value)), _) if is_unchanged(key) => (key.clone(), Some(value.clone())),
                (_, Some((key, value))) => (key.clone(), value.clone()),
                _ => {
                    self.snapshot = None;
                    return None;
                }
            };
            snapshot.old_values.remove(&key);
            snapshot.written = Some(key.clone());

            // An entry without an old value was created after `begin`.
            if let Some(value) = value {
                return Some((key, value));
            }
        }
    }

    fn save_old_value(&mut self, key: &K) {
        visits::count(1);
        let Some(snapshot) = &mut self.snapshot else { return };
        let unwritten = snapshot.written.as_ref().is_none_or(|w| w < key);
        if unwritten && !snapshot.old_values.contains_key(key) {
            snapshot.old_values.insert(key.clone(), self.map.get(key).cloned());
        }
    }
}

/// Starts and aborts the snapshot of a table, whatever its key and value types.
pub(crate) trait SnapTable {
    /// Starts a snapshot of the current entries.
    fn begin(&mut self);
    fn abort(&mut self);
}

impl<K, V> SnapTable for SnapMap<K, V> {
    fn begin(&mut self) {
        assert!(self.snapshot.is_none(), "one snapshot at a time");
        self.snapshot = Some(Snapshot { written: None, old_values: Map::default() });
    }

    fn abort(&mut self) {
        self.snapshot = None;
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SnapMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self { map: entries.into_iter().collect(), snapshot: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[derive(Clone, Debug)]
    enum MapAction {
        Insert(u8, u32),
        Remove(u8),
        Change(u8, u32),
        Begin,
        Slice(usize),
        Abort,
    }

    fn step() -> impl Strategy<Value = MapAction> {
        prop_oneof![
            4 => (0u8..40, any::<u32>()).prop_map(|(k, v)| MapAction::Insert(k, v)),
            3 => (0u8..40).prop_map(MapAction::Remove),
            3 => (0u8..40, any::<u32>()).prop_map(|(k, v)| MapAction::Change(k, v)),
            2 => Just(MapAction::Begin),
            3 => (1usize..9).prop_map(MapAction::Slice),
            1 => Just(MapAction::Abort),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

        /// Together, the snapshot slices equal the map as it was at `begin`, however it changes
        /// between slices.
        #[test]
        fn slices_hold_the_map_at_begin(steps in prop::collection::vec(step(), 1..200)) {
            let mut map = SnapMap::default();
            let mut model = BTreeMap::new();
            let mut running: Option<(BTreeMap<u8, u32>, BTreeMap<u8, u32>)> = None;
            for step in steps {
                match step {
                    MapAction::Insert(k, v) => assert_eq!(map.insert(k, v), model.insert(k, v)),
                    MapAction::Remove(k) => assert_eq!(map.remove(&k), model.remove(&k)),
                    MapAction::Change(k, v) => {
                        if let Some(slot) = map.get_mut(&k) {
                            *slot = v;
                        }
                        if let Some(slot) = model.get_mut(&k) {
                            *slot = v;
                        }
                    }
                    MapAction::Begin if running.is_none() => {
                        map.begin();
                        running = Some((model.clone(), BTreeMap::new()));
                    }
                    MapAction::Slice(max) => {
                        let entries = std::iter::from_fn(|| map.next_entry());
                        let slice: Vec<_> = entries.take(max).collect();
                        match &mut running {
                            None => assert!(slice.is_empty()),
                            Some((begun, got)) => {
                                let over = slice.len() < max;
                                for (k, v) in slice {
                                    assert!(got.last_key_value().is_none_or(|(last, _)| *last < k));
                                    got.insert(k, v);
                                }
                                if over {
                                    assert_eq!(begun, got);
                                    running = None;
                                }
                            }
                        }
                    }
                    MapAction::Abort => {
                        map.abort();
                        running = None;
                    }
                    MapAction::Begin => {}
                }
                assert!(map.iter().eq(model.iter()));
                assert_eq!(map.len(), model.len());
            }
        }
    }
}
