//! The changes since the compacted revision, in (revision, index) order.
//!
//! This is a queue in chunks. Adding a change never moves the others, so a long history causes no
//! stall, and a position is found without a search.

use crate::entry::record::Record;
use crate::tables::visits;
use std::collections::VecDeque;

/// Changes per chunk: 16 KiB.
const CHUNK: usize = 1024;

#[derive(Default)]
pub(crate) struct ChangeLog {
    // All chunks are full, except the last chunk, and the first, from which `popped` changes were
    // removed. No chunk is empty.
    chunks: VecDeque<VecDeque<Record>>,
    popped: usize,
    len: usize,
}

impl ChangeLog {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn first(&self) -> Option<&Record> {
        self.chunks.front()?.front()
    }

    pub(crate) fn last(&self) -> Option<&Record> {
        self.chunks.back()?.back()
    }

    pub(crate) fn get(&self, at: usize) -> Option<&Record> {
        let slot = self.popped + at;
        let chunk = self.chunks.get(slot / CHUNK)?;
        chunk.get(if slot < CHUNK { at } else { slot % CHUNK })
    }

    /// Binary search for the first change for which `before` is false. `before` must be true for a
    /// leading part of the list, and false for the rest.
    pub(crate) fn seek(&self, before: impl Fn(&Record) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.get(middle).is_some_and(&before) { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// The changes from a position on.
    pub(crate) fn iter(&self, from: usize) -> impl Iterator<Item = &Record> {
        let first = (self.popped + from) / CHUNK;
        let skipped = if first == 0 { from } else { (self.popped + from) % CHUNK };
        self.chunks
            .range(first.min(self.chunks.len())..)
            .flatten()
            .skip(skipped)
            .inspect(|_| visits::count(1))
    }

    pub(crate) fn push(&mut self, record: Record) {
        debug_assert!(
            self.last().is_none_or(|last| last.order() < record.order()),
            "changes come in order"
        );
        if (self.popped + self.len).is_multiple_of(CHUNK) {
            self.chunks.push_back(VecDeque::with_capacity(CHUNK));
        }
        if let Some(chunk) = self.chunks.back_mut() {
            chunk.push_back(record);
            self.len += 1;
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<Record> {
        visits::count(1);
        let chunk = self.chunks.front_mut()?;
        let record = chunk.pop_front()?;
        self.popped += 1;
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.pop_front();
            self.popped = 0;
        }
        Some(record)
    }

    pub(crate) fn pop_last(&mut self) -> Option<Record> {
        let chunk = self.chunks.back_mut()?;
        let record = chunk.pop_back()?;
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.pop_back();
            if self.len == 0 {
                self.popped = 0;
            }
        }
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::record::Meta;
    use crate::types::Revision;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn is_a_queue_with_positions(
            steps in prop::collection::vec((0u8..4, 1usize..1500), 1..40),
        ) {
            let revision = |record: Record| record.mod_revision().0;
            let (mut log, mut model, mut next) = (ChangeLog::default(), VecDeque::new(), 1u64);
            for (action, many) in steps {
                for _ in 0..many {
                    match action {
                        0 | 1 => {
                            let meta = Meta { mod_revision: Revision(next), ..Meta::default() };
                            log.push(Record::new(b"\x01\0\0\0\0k", meta, b"", b""));
                            model.push_back(next);
                            next += 1;
                        }
                        2 => assert_eq!(log.pop_first().map(revision), model.pop_front()),
                        _ => assert_eq!(log.pop_last().map(revision), model.pop_back()),
                    }
                }
                assert_eq!(log.len(), model.len());
                assert_eq!(log.first().map(|r| r.mod_revision().0), model.front().copied());
                for from in [0, 1, model.len() / 2, model.len()] {
                    let expected = model.iter().skip(from).copied();
                    assert!(log.iter(from).cloned().map(revision).eq(expected));
                    assert_eq!(log.get(from).map(|r| r.mod_revision().0), model.get(from).copied());
                    let bound = model.get(from).copied().unwrap_or(next);
                    assert_eq!(log.seek(|r| r.mod_revision().0 < bound), from.min(model.len()));
                }
            }
        }
    }
}
