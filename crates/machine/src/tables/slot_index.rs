//! The index of a namespace's archived records: which record files have a slot at a position.
//!
//! It has an entry for each key, so its size decides how many keys fit into memory. A `BTreeSet`
//! would take 26 bytes for each. Here, entries of 12 bytes are kept in sorted chunks that have
//! little spare capacity, which comes to about 13. `ordered.rs` keeps all its chunks in one vector,
//! which is too slow for tens of millions of random insertions.

use std::collections::BTreeMap;

use crate::tables::visits;

const CHUNK_MAX: usize = 256;
/// The number of entries by which a chunk grows.
const SPARE: usize = 16;

/// A position, and the number by which the index knows a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))]
pub(crate) struct SlotEntry {
    pub(crate) position: u64,
    pub(crate) file: u32,
}

/// A set of entries.
#[derive(Default)]
pub(crate) struct SlotIndex {
    /// Each chunk has the entries from its key up to the next key. The first key is the smallest
    /// possible entry, so every entry has a chunk. Only that chunk can be empty.
    chunks: BTreeMap<SlotEntry, Vec<SlotEntry>>,
}

impl SlotIndex {
    pub(crate) fn from_unsorted(mut entries: Vec<SlotEntry>) -> Self {
        entries.sort_unstable();
        entries.dedup();

        let chunks = entries.chunks(CHUNK_MAX * 3 / 4).enumerate().map(|(at, chunk)| {
            let key = if at == 0 { SlotEntry::default() } else { chunk[0] };
            (key, chunk.to_vec())
        });
        Self { chunks: chunks.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.values().all(Vec::is_empty)
    }

    /// The entries from this position on.
    pub(crate) fn from(&self, position: u64) -> impl Iterator<Item = SlotEntry> {
        let start = SlotEntry { position, file: 0 };
        let first = self.chunks.range(..=start).next_back().map_or(&[][..], |(_, chunk)| chunk);
        let rest_of_first = &first[first.partition_point(|entry| *entry < start)..];

        // Most callers stop within the first chunk, so the others are only looked up on demand.
        let after = (std::ops::Bound::Excluded(start), std::ops::Bound::Unbounded);
        let later = std::iter::once(after).flat_map(|after| self.chunks.range(after));
        let entries = rest_of_first.iter().chain(later.flat_map(|(_, chunk)| chunk));
        entries.copied().inspect(|_| visits::count(1))
    }

    pub(crate) fn insert(&mut self, entry: SlotEntry) {
        let Some((_, chunk)) = self.chunks.range_mut(..=entry).next_back() else {
            self.chunks.insert(SlotEntry::default(), vec![entry]);
            return;
        };
        let Err(at) = chunk.binary_search(&entry) else { return };

        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(SPARE);
        }
        chunk.insert(at, entry);

        if chunk.len() >= CHUNK_MAX {
            let (lower, upper) = chunk.split_at(CHUNK_MAX / 2);
            let upper = upper.to_vec();
            // Copy the entries, because the allocator may keep the capacity of a shrunk vector.
            *chunk = lower.to_vec();
            self.chunks.insert(upper[0], upper);
        }
    }

    pub(crate) fn remove(&mut self, entry: SlotEntry) {
        let Some((&key, chunk)) = self.chunks.range_mut(..=entry).next_back() else { return };
        let Ok(at) = chunk.binary_search(&entry) else { return };

        chunk.remove(at);
        if chunk.capacity() - chunk.len() > 2 * SPARE {
            *chunk = chunk.as_slice().to_vec();
        }

        // The previous chunk takes over the range and the entries of a sparse one.
        if chunk.len() < CHUNK_MAX / 8 && key != SlotEntry::default() {
            let sparse = self.chunks.remove(&key).unwrap_or_default();
            sparse.into_iter().for_each(|entry| self.insert(entry));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::entry::codec::mix;

    fn entry(n: u64) -> SlotEntry {
        SlotEntry { position: mix(7, n / 2), file: n as u32 }
    }

    fn bytes_for_each_entry(index: &SlotIndex) -> usize {
        let capacity: usize = index.chunks.values().map(Vec::capacity).sum();
        (capacity * 12 + index.chunks.len() * 64) / index.from(0).count()
    }

    #[test]
    fn the_index_is_a_small_sorted_set_while_entries_come_and_go() {
        let mut index = SlotIndex::from_unsorted((0..5_000).map(entry).collect());
        let mut expected: BTreeSet<_> = (0..5_000).map(entry).collect();

        for n in 4_000..60_000 {
            index.insert(entry(n));
            expected.insert(entry(n));
            if let Some(old) = n.checked_sub(20_000).map(entry) {
                index.remove(old);
                expected.remove(&old);
            }

            let start = SlotEntry { file: 0, ..entry(n / 2) };
            assert!(
                index.from(start.position).take(3).eq(expected.range(start..).take(3).copied())
            );
        }

        assert!(index.from(0).eq(expected.iter().copied()));
        assert!(bytes_for_each_entry(&index) <= 13, "{}", bytes_for_each_entry(&index));

        expected.into_iter().for_each(|entry| index.remove(entry));
        assert!(index.is_empty() && index.chunks.len() == 1);
    }
}
