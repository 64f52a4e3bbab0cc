//! A queue that serves callers round robin, so that a caller with many requests delays only itself.
//!
//! The requests of one caller are served in order, unless they have ranks. A caller with nothing in
//! the queue waits for at most one request of each other caller. If the queue is full, the request
//! that would be served last is removed; it belongs to a caller with the most requests.
//!
//! This is start-time fair queueing (Goyal, Vin and Cheng, 1996), where every request costs one
//! unit of virtual time.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// A request's sort key: its start tag (virtual start time), its rank among equal tags, and its
/// arrival order.
type QueuePosition = (u64, u32, u64);

pub(crate) struct FairQueue<K, T> {
    waiting: BTreeMap<QueuePosition, (K, T)>,
    arrivals: u64,
    /// The start tag (virtual start time) of the last request served.
    virtual_time: u64,
    /// The virtual start time of each caller's next request. Entries before `virtual_time` may be
    /// removed.
    next_start_tags: HashMap<K, u64>,
}

impl<K, T> Default for FairQueue<K, T> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            arrivals: 0,
            virtual_time: 0,
            next_start_tags: HashMap::new(),
        }
    }
}

impl<K: Clone + Eq + Hash, T> FairQueue<K, T> {
    /// Adds a caller's request. If the queue then holds more than `max` requests, removes and
    /// returns the request that would be served last.
    pub(crate) fn add(&mut self, caller: K, rank: u32, request: T, max: usize) -> Option<T> {
        let start_tag = self
            .next_start_tags
            .get(&caller)
            .map_or(self.virtual_time, |next| self.virtual_time.max(*next));
        self.arrivals += 1;
        self.next_start_tags.insert(caller.clone(), start_tag + 1);
        self.waiting.insert((start_tag, rank, self.arrivals), (caller, request));
        if self.waiting.len() <= max {
            return None;
        }
        let ((start_tag, ..), (caller, request)) = self.waiting.pop_last()?;
        // The removed request was its caller's last, so that caller's next request can reuse the
        // virtual start time.
        self.next_start_tags.insert(caller, start_tag);
        Some(request)
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.waiting.first_key_value().map(|(_, (_, request))| request)
    }

    /// Removes the first request.
    pub(crate) fn next(&mut self) -> Option<T> {
        let ((start_tag, ..), (_, request)) = self.waiting.pop_first()?;
        let virtual_time = self.virtual_time.max(start_tag);
        self.virtual_time = virtual_time;
        if self.next_start_tags.len() > 2 * self.waiting.len() + 64 {
            self.next_start_tags.retain(|_, next| *next > virtual_time);
        }
        Some(request)
    }

    /// Removes the requests of one caller, and returns them in order.
    pub(crate) fn take_of(&mut self, caller: &K) -> Vec<T> {
        self.next_start_tags.remove(caller);
        let (taken, kept): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.waiting).into_iter().partition(|(_, (of, _))| of == caller);
        self.waiting = kept;
        taken.into_values().map(|(_, request)| request).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = T> + use<K, T> {
        std::mem::take(&mut self.waiting).into_values().map(|(_, request)| request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_are_served_round_robin() {
        let mut queue = FairQueue::default();
        let mut out = Vec::new();
        for number in 0..6 {
            out.extend(queue.add("greedy", 0, ("greedy", number), 4));
        }
        out.extend(queue.add("modest", 0, ("modest", 0), 4));
        out.extend(queue.add("other", 0, ("other", 0), 4));
        assert_eq!(out, [("greedy", 4), ("greedy", 5), ("greedy", 3), ("greedy", 2)]);
        let served: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
        assert_eq!(served, [("greedy", 0), ("modest", 0), ("other", 0), ("greedy", 1)]);
        // A removed request does not delay its caller's later requests.
        for number in 0..3 {
            queue.add("late", 0, ("late", number), 4);
        }
        queue.add("greedy", 0, ("greedy", 6), 4);
        let served: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
        assert_eq!(served, [("late", 0), ("late", 1), ("greedy", 6), ("late", 2)]);
    }
}
