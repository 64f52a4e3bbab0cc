//! An ordered list in chunks: the index of the keys.
//!
//! The caller keeps the order: it finds the position of an item with `seek`, and inserts the item
//! there. A search is binary. An insertion or removal moves items within one chunk only. Counting
//! the items between two positions adds one number per chunk, and iteration walks plain slices.
//!
//! A `BTreeSet` would be worse here. When filled in order, its nodes stay half empty: it takes 38
//! bytes for a slot of 16, where this list takes 16 (in random order 25 and 22). It cannot count
//! without walking, and takes a fifth longer to find one of a million keys.

use crate::tables::visits;

/// The maximum number of items in a chunk. With 16-byte items, an insertion moves at most 2 KiB,
/// and a million keys need about ten thousand chunks.
const CHUNK: usize = 128;

pub(crate) struct ChunkedList<T> {
    // No chunk is ever empty.
    chunks: Vec<Vec<T>>,
    len: usize,
}

/// The position of an item: a chunk and a slot in it. The end of the list is slot 0 of the chunk
/// after the last. Any change to the list invalidates all positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ItemPosition {
    chunk: usize,
    slot: usize,
}

impl<T> Default for ChunkedList<T> {
    fn default() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }
}

impl<T> ChunkedList<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn first(&self) -> ItemPosition {
        ItemPosition { chunk: 0, slot: 0 }
    }

    pub(crate) fn end(&self) -> ItemPosition {
        ItemPosition { chunk: self.chunks.len(), slot: 0 }
    }

    /// The first item for which `before` is false. `before` must be true for a leading part of the
    /// list, and false for the rest.
    pub(crate) fn seek(&self, before: impl Fn(&T) -> bool) -> ItemPosition {
        let chunk = search(&self.chunks, |c| c.last().is_some_and(&before));
        match self.chunks.get(chunk) {
            Some(c) => ItemPosition { chunk, slot: search(c, before) },
            None => self.end(),
        }
    }

    pub(crate) fn at(&self, position: ItemPosition) -> Option<&T> {
        self.chunks.get(position.chunk)?.get(position.slot)
    }

    /// The item before a position.
    pub(crate) fn before(&self, position: ItemPosition) -> Option<&T> {
        match position.slot {
            0 => self.chunks.get(position.chunk.checked_sub(1)?)?.last(),
            slot => self.chunks.get(position.chunk)?.get(slot - 1),
        }
    }

    pub(crate) fn next(&self, position: ItemPosition) -> ItemPosition {
        visits::count(1);
        match self.chunks.get(position.chunk) {
            Some(c) if position.slot + 1 < c.len() => {
                ItemPosition { slot: position.slot + 1, ..position }
            }
            _ => ItemPosition { chunk: position.chunk + 1, slot: 0 },
        }
    }

    /// The number of items in `from..to`.
    pub(crate) fn between(&self, from: ItemPosition, to: ItemPosition) -> usize {
        self.parts(from, to).inspect(|_| visits::count(1)).map(<[T]>::len).sum()
    }

    pub(crate) fn iter(&self, from: ItemPosition, to: ItemPosition) -> impl Iterator<Item = &T> {
        self.parts(from, to).flatten().inspect(|_| visits::count(1))
    }

    /// The items in `from..to`, as one slice per chunk.
    pub(crate) fn slices(
        &self,
        from: ItemPosition,
        to: ItemPosition,
    ) -> impl DoubleEndedIterator<Item = &[T]> {
        self.parts(from, to).inspect(|slice| visits::count(slice.len()))
    }

    /// Like `slices`, but without adding to the step counter that tests use to detect scans.
    fn parts(&self, from: ItemPosition, to: ItemPosition) -> impl DoubleEndedIterator<Item = &[T]> {
        // If `to` is the end of the list, it names a chunk that does not exist, which is skipped.
        (from.chunk..=to.chunk.max(from.chunk)).filter_map(move |i| {
            let chunk = self.chunks.get(i)?;
            let start = if i == from.chunk { from.slot } else { 0 };
            let end = if i < to.chunk { chunk.len() } else { to.slot };
            (i <= to.chunk).then(|| chunk.get(start..end)).flatten()
        })
    }

    pub(crate) fn replace(&mut self, position: ItemPosition, item: T) -> T {
        std::mem::replace(&mut self.chunks[position.chunk][position.slot], item)
    }

    /// Inserts an item before the one at `position`.
    pub(crate) fn insert(&mut self, position: ItemPosition, item: T) {
        self.insert_at(position, item);
    }

    /// Inserts an item, and returns its position.
    pub(crate) fn insert_at(&mut self, position: ItemPosition, item: T) -> ItemPosition {
        self.len += 1;

        // The start of a chunk is the same position as the end of the previous chunk. Filling the
        // previous chunk first keeps chunks full when keys arrive in order.
        if position.slot == 0
            && let Some(previous) = position.chunk.checked_sub(1)
            && self.chunks[previous].len() < CHUNK
        {
            self.chunks[previous].push(item);
            return ItemPosition { chunk: previous, slot: self.chunks[previous].len() - 1 };
        }

        let ItemPosition { mut chunk, mut slot } = position;
        if chunk == self.chunks.len() {
            let mut last = Vec::with_capacity(CHUNK);
            last.push(item);
            self.chunks.push(last);
            return position;
        }

        // A full chunk is split in half, and the position may then be in the second half.
        if self.chunks[chunk].len() >= CHUNK {
            self.split(chunk);
            if slot > CHUNK / 2 {
                chunk += 1;
                slot -= CHUNK / 2;
            }
        }
        self.chunks[chunk].insert(slot, item);
        ItemPosition { chunk, slot }
    }

    fn split(&mut self, chunk: usize) {
        let mut upper = Vec::with_capacity(CHUNK);
        upper.extend(self.chunks[chunk].drain(CHUNK / 2..));
        self.chunks.insert(chunk + 1, upper);
    }

    /// Removes an item. Also returns the position of the next item.
    pub(crate) fn remove(&mut self, position: ItemPosition) -> (T, ItemPosition) {
        self.len -= 1;
        let item = self.chunks[position.chunk].remove(position.slot);
        let ItemPosition { chunk, slot } = self.rebalance(position);
        let at_end = self.chunks.get(chunk).is_some_and(|c| slot == c.len());
        (
            item,
            if at_end {
                ItemPosition { chunk: chunk + 1, slot: 0 }
            } else {
                ItemPosition { chunk, slot }
            },
        )
    }

    /// Removes an empty chunk, or merges a sparse one with a neighbour, so that deletions free
    /// memory. Returns `position`, adjusted to the new layout.
    fn rebalance(&mut self, position: ItemPosition) -> ItemPosition {
        let len = |list: &Self, chunk: usize| list.chunks.get(chunk).map_or(CHUNK, Vec::len);
        let here = len(self, position.chunk);
        let merged_max = CHUNK * 3 / 4;
        if here == 0 {
            self.chunks.remove(position.chunk);
        } else if here <= CHUNK / 4 && here + len(self, position.chunk + 1) <= merged_max {
            self.join(position.chunk);
        } else if here <= CHUNK / 4
            && let Some(chunk) = position.chunk.checked_sub(1)
            && here + len(self, chunk) <= merged_max
        {
            let slot = len(self, chunk) + position.slot;
            self.join(chunk);
            return ItemPosition { chunk, slot };
        }
        position
    }

    fn join(&mut self, chunk: usize) {
        let mut next = self.chunks.remove(chunk + 1);
        self.chunks[chunk].append(&mut next);
    }
}

/// The first position of a sorted slice whose item is not `before`.
///
/// The last few items are compared one by one. Each comparison costs a cache miss, and the
/// processor prefetches along a walk, but not along a bisection. In a million keys that saves a
/// third of the time.
fn search<T>(items: &[T], before: impl Fn(&T) -> bool) -> usize {
    const WALK: usize = 4;
    let mut low = 0;
    let mut high = items.len();
    while high - low > WALK {
        let middle = low + (high - low) / 2;
        if before(&items[middle]) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }

    while low < high && before(&items[low]) {
        low += 1;
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        /// The list behaves like a sorted set under any mix of insertions and removals, in
        /// ascending, descending or random order.
        #[test]
        fn is_a_sorted_set(
            steps in prop::collection::vec((any::<bool>(), 0u16..2000, 1u16..400), 1..60),
        ) {
            let (mut list, mut model) = (ChunkedList::default(), BTreeSet::new());
            for (add, start, many) in steps {
                for i in 0..many {
                    let stride = if many % 2 == 0 { 1 } else { 37 };
                    let n = start.wrapping_add(i.wrapping_mul(stride)) % 3000;
                    let position = list.seek(|&x| x < n);
                    let there = list.at(position) == Some(&n);
                    assert_eq!(there, model.contains(&n));
                    if add && !there {
                        let at = list.insert_at(position, n);
                        assert_eq!((list.at(at), at), (Some(&n), list.seek(|&x| x < n)));
                        model.insert(n);
                    } else if !add && there {
                        let (removed, next) = list.remove(position);
                        assert_eq!((removed, next), (n, list.seek(|&x| x < n)));
                        model.remove(&n);
                    }
                }
                assert_eq!(list.len(), model.len());
                assert!(list.chunks.iter().all(|c| !c.is_empty() && c.len() <= CHUNK));
                assert!(list.iter(list.first(), list.end()).eq(model.iter()));
                let (from, to) = (list.seek(|&x| x < start), list.seek(|&x| x < start + many));
                assert!(list.iter(from, to).eq(model.range(start..start + many)));
                assert_eq!(list.between(from, to), model.range(start..start + many).count());
                assert_eq!(list.before(from), model.range(..start).next_back());
                assert!(from == to || list.between(to, from) == 0);
                let mut position = from;
                for n in model.range(start..) {
                    assert_eq!(list.at(position), Some(n));
                    position = list.next(position);
                }
                assert_eq!(position, list.end());
            }
        }
    }
}
