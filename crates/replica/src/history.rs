//! Which history a member has applied, in a form that outlives the log.
//!
//! Raft never replaces a committed entry, unless a majority forgets it: several members come back
//! from old disk images, or an operator accepts a loss. The cluster then continues on another
//! branch, with the same indexes and perhaps the same terms. Two members find out by comparing
//! their *epochs*. An epoch is the entries of one term, and is identified by its first index, its
//! term, and a tag that differs between two leaders of the same term.
//!
//! Snapshots include the epochs, so they do not depend on how much of the log is left.
//!
//! # Limits
//!
//! Only the newest [`EPOCHS_MAX`] epochs are kept. A member that was away for more elections cannot
//! be compared.

use raft::eraftpb::{Entry, EntryType};

pub(crate) const EPOCHS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Epoch {
    pub(crate) first_index: u64,
    pub(crate) term: u64,
    /// A checksum of the first batch, which has the time and a boot id. Zero until there is one.
    pub(crate) tag: u64,
}

/// The epochs of the applied entries, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct History(Vec<Epoch>);

impl History {
    pub(crate) fn new(epochs: Vec<Epoch>) -> Self {
        Self(epochs)
    }

    pub(crate) fn epochs(&self) -> &[Epoch] {
        &self.0
    }

    /// Call this for each applied entry.
    pub(crate) fn record(&mut self, entry: &Entry) {
        if self.0.last().is_none_or(|last| last.term != entry.term) {
            self.0.drain(..(self.0.len() + 1).saturating_sub(EPOCHS_MAX));
            self.0.push(Epoch { first_index: entry.index, term: entry.term, tag: 0 });
        }
        let is_batch = entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty();
        if let Some(last) = self.0.last_mut().filter(|last| last.tag == 0 && is_batch) {
            last.tag = u64::from(crc32c::crc32c(&entry.data)) + 1;
        }
    }

    /// Whether `other` has another entry at `index`, which both sides must have applied.
    pub(crate) fn differs_at(&self, index: u64, other: &[Epoch]) -> bool {
        let at = |epochs: &[Epoch]| {
            epochs.iter().rev().find(|epoch| epoch.first_index <= index).copied()
        };
        let Some(ours) = at(&self.0) else { return false };
        let Some(theirs) = at(other) else { return false };
        (ours.first_index, ours.term) != (theirs.first_index, theirs.term)
            || (ours.tag != theirs.tag && ours.tag != 0 && theirs.tag != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an entry: its term, and then its data.
    fn history(entries: &str) -> (History, u64) {
        let mut history = History::default();
        for (index, word) in (1..).zip(entries.split(' ')) {
            let (term, data) = word.split_at(1);
            let term = term.parse().unwrap();
            let data = data.as_bytes().to_vec().into();
            history.record(&Entry { index, term, data, ..Entry::default() });
        }
        (history, entries.split(' ').count() as u64)
    }

    #[test]
    fn only_histories_that_have_forked_differ() {
        for (one, other, has_forked) in [
            ("1 1a 1b", "1 1a 1b 2 2c", false),
            ("1 1a 2", "1 1a 2 2b 2c", false),
            ("1 1a 1b", "1 1a 2 2c 3", true),
            ("1 1a 1b 3 3c", "1 1a 2", true),
            ("1 1a 1b 2 2c", "1 1a 2 2c 2d", true),
            ("1 1a 2 2b", "1 1a 2 2c 2d 3", true),
        ] {
            let (a, a_end) = history(one);
            let (b, b_end) = history(other);
            let results = [
                a.differs_at(a_end.min(b_end), b.epochs()),
                b.differs_at(a_end.min(b_end), a.epochs()),
            ];
            assert_eq!(results, [has_forked; 2], "{one} and {other}");
        }
    }

    #[test]
    fn a_member_from_before_the_oldest_epoch_is_not_accused() {
        let (old, end) = history("1 1a");
        let mut long = History::default();
        (1..1_000).for_each(|index| long.record(&Entry { index, term: index, ..Entry::default() }));
        assert!(long.epochs().len() == EPOCHS_MAX && !long.differs_at(end, old.epochs()));
    }
}
