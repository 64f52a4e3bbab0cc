//! Counts the table entries that calls visit, so that a test can prove that no call scans a table:
//! see `tests/it/visits.rs`.
//!
//! A visit is an entry that an iterator yields, or a change of an entry in a `SnapMap`. Lookups are
//! free. Tables that can grow large use [`Map`] and [`Set`], which are the standard B-trees with
//! iterators that count.
//!
//! The counter only exists in builds with debug assertions. It is not part of the state, and the
//! machine never reads it.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map, btree_set, vec_deque};
use std::ops::{Deref, DerefMut, RangeBounds};

#[cfg(debug_assertions)]
thread_local! {
    static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The number of table entries that all state machines on this thread have scanned or changed.
#[cfg(debug_assertions)]
pub fn visit_count() -> usize {
    VISITS.get()
}

#[inline(always)]
pub(crate) fn count(_visits: usize) {
    #[cfg(debug_assertions)]
    VISITS.set(VISITS.get().wrapping_add(_visits));
}

pub(crate) type Map<K, V> = VisitCounter<BTreeMap<K, V>>;
pub(crate) type Set<T> = VisitCounter<BTreeSet<T>>;

/// A collection wrapper that counts the entries visited, so that tests can detect scans. Its
/// methods shadow the collection's methods of the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VisitCounter<C>(C);

#[allow(dead_code, reason = "a new scan must count, whichever method it uses")]
impl<K: Ord, V> Map<K, V> {
    pub(crate) fn iter(&self) -> CountingIter<btree_map::Iter<'_, K, V>> {
        CountingIter(self.0.iter())
    }

    pub(crate) fn iter_mut(&mut self) -> CountingIter<btree_map::IterMut<'_, K, V>> {
        CountingIter(self.0.iter_mut())
    }

    pub(crate) fn keys(&self) -> CountingIter<btree_map::Keys<'_, K, V>> {
        CountingIter(self.0.keys())
    }

    pub(crate) fn values(&self) -> CountingIter<btree_map::Values<'_, K, V>> {
        CountingIter(self.0.values())
    }

    pub(crate) fn values_mut(&mut self) -> CountingIter<btree_map::ValuesMut<'_, K, V>> {
        CountingIter(self.0.values_mut())
    }

    pub(crate) fn range<Q: Ord + ?Sized>(
        &self,
        range: impl RangeBounds<Q>,
    ) -> CountingIter<btree_map::Range<'_, K, V>>
    where
        K: Borrow<Q>,
    {
        CountingIter(self.0.range(range))
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        count(self.len());
        self.0.retain(keep);
    }
}

#[allow(dead_code, reason = "a new scan must count, whichever method it uses")]
impl<T: Ord> Set<T> {
    pub(crate) fn iter(&self) -> CountingIter<btree_set::Iter<'_, T>> {
        CountingIter(self.0.iter())
    }

    pub(crate) fn range(
        &self,
        range: impl RangeBounds<T>,
    ) -> CountingIter<btree_set::Range<'_, T>> {
        CountingIter(self.0.range(range))
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        count(self.len());
        self.0.retain(keep);
    }
}

#[allow(dead_code, reason = "a new scan must count, whichever method it uses")]
impl<T> VisitCounter<VecDeque<T>> {
    pub(crate) fn iter(&self) -> CountingIter<vec_deque::Iter<'_, T>> {
        CountingIter(self.0.iter())
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        count(self.len());
        self.0.retain(keep);
    }
}

impl<C> Deref for VisitCounter<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.0
    }
}

impl<C> DerefMut for VisitCounter<C> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.0
    }
}

impl<T, C: FromIterator<T>> FromIterator<T> for VisitCounter<C> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self(items.into_iter().collect())
    }
}

impl<'a, T> IntoIterator for &'a Set<T> {
    type Item = &'a T;
    type IntoIter = CountingIter<btree_set::Iter<'a, T>>;

    fn into_iter(self) -> Self::IntoIter {
        CountingIter(self.0.iter())
    }
}

/// An iterator that increments the test-only visit counter for each item.
#[derive(Clone)]
pub(crate) struct CountingIter<I>(I);

impl<I: Iterator> Iterator for CountingIter<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.0.next().inspect(|_| count(1))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<I: DoubleEndedIterator> DoubleEndedIterator for CountingIter<I> {
    fn next_back(&mut self) -> Option<I::Item> {
        self.0.next_back().inspect(|_| count(1))
    }
}

impl<I: ExactSizeIterator> ExactSizeIterator for CountingIter<I> {}
