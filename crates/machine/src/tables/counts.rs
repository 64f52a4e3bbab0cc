//! Counts by key, and sums by namespace. The indexes of all tables use them.

use std::borrow::Borrow;
use std::ops::RangeFrom;

use crate::tables::visits::Map;
use crate::types::NamespaceId;

/// What happens to an entry of a count, a list or an index.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Delta {
    Add,
    Remove,
}

/// Subtracts from a count, and panics on underflow. A count that wrapped around would corrupt the
/// state of every member.
#[track_caller]
pub(crate) fn subtract(count: &mut u64, less: u64) {
    *count = count.checked_sub(less).expect("no more is taken from a count than was added");
}

/// A count for each key. A key with a count of zero takes no memory.
#[derive(Debug)]
pub(crate) struct CountBy<K>(Map<K, u64>);

impl<K> Default for CountBy<K> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<K: Ord> CountBy<K> {
    pub(crate) fn add(&mut self, key: K, more: u64) {
        if more > 0 {
            *self.0.entry(key).or_default() += more;
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q, less: u64)
    where
        K: Borrow<Q>,
    {
        if less == 0 {
            return;
        }
        let count = self.0.get_mut(key).expect("only what was added is removed");
        subtract(count, less);
        if *count == 0 {
            self.0.remove(key);
        }
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> u64
    where
        K: Borrow<Q>,
    {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// The keys from `first` on, with their counts.
    pub(crate) fn range(&self, first: RangeFrom<K>) -> impl Iterator<Item = (&K, &u64)> {
        self.0.range(first)
    }
}

/// A sum for each namespace, and the sum of all.
#[derive(Debug, Default)]
pub(crate) struct ByNamespace {
    total: u64,
    sums: CountBy<NamespaceId>,
}

impl ByNamespace {
    pub(crate) fn add(&mut self, namespace: NamespaceId, more: u64) {
        self.total += more;
        self.sums.add(namespace, more);
    }

    pub(crate) fn remove(&mut self, namespace: NamespaceId, less: u64) {
        subtract(&mut self.total, less);
        self.sums.remove(&namespace, less);
    }

    pub(crate) fn get(&self, namespace: NamespaceId) -> u64 {
        self.sums.get(&namespace)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn largest(&self) -> Option<NamespaceId> {
        self.sums.0.iter().map(|(id, sum)| (*sum, *id)).max().map(|(_, id)| id)
    }

    /// All namespaces with a sum above zero, the largest first.
    pub(crate) fn largest_first(&self) -> Vec<NamespaceId> {
        let mut all: Vec<_> = self.sums.0.iter().map(|(id, sum)| (*sum, *id)).collect();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.into_iter().map(|(_, id)| id).collect()
    }
}
