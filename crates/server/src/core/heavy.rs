//! Decides when the driver serves requests that look at many keys.
//!
//! Each of them takes some milliseconds, and hundreds may come at once. So they wait here, and each
//! round of the driver serves only a few, with small requests in between. A round looks at about
//! [`ROUND_KEYS`] keys for them, or serves a single larger one. Users take turns. The reads of one
//! user are served in order, and so are its changes.
//!
//! A small request may still wait for an earlier large one, but never for many.

use std::collections::HashMap;
use std::time::Duration;

use crate::limits::line::Line;

/// A request that looks at fewer keys is served at once.
pub(crate) const LIGHT_KEYS: u64 = 1_000;
/// How many keys heavy requests may look at in one round. A single request may exceed this.
const ROUND_KEYS: u64 = 20_000;
/// How many keys are looked at in about a microsecond.
const KEYS_PER_MICROSECOND: u64 = 10;
/// The limit of waiting heavy changes.
const WRITES_MAX: usize = 256;
/// A change that is not answered after this time no longer delays others.
const OPEN_MS: u64 = 1_000;

/// Reads of type `R` that wait for their turn.
pub(crate) struct HeavyReads<R> {
    waiting: Line<Box<str>, (R, u64)>,
    /// Keys that the reads of this round have looked at.
    looked_at: u64,
}

impl<R> Default for HeavyReads<R> {
    fn default() -> Self {
        Self { waiting: Line::default(), looked_at: 0 }
    }
}

impl<R> HeavyReads<R> {
    /// Returns the read if it may be served now. Otherwise keeps it for later.
    pub(crate) fn add(&mut self, user: &str, read: R, keys: u64) -> Option<R> {
        if self.waiting.is_empty() && fits(self.looked_at, keys) {
            self.looked_at += keys;
            return Some(read);
        }
        self.waiting.add(user.into(), 0, (read, keys), usize::MAX);
        None
    }

    /// Counts the time of a read whose keys could not be counted before.
    pub(crate) fn took(&mut self, time: Duration) {
        self.looked_at += time.as_micros() as u64 * KEYS_PER_MICROSECOND;
    }

    /// Starts a new round.
    pub(crate) fn next_round(&mut self) {
        self.looked_at = 0;
    }

    /// The next read, if this round may serve one more.
    pub(crate) fn next(&mut self) -> Option<R> {
        let (_, keys) = self.waiting.first()?;
        if !fits(self.looked_at, *keys) {
            return None;
        }
        self.looked_at += keys;
        self.waiting.next().map(|(read, _)| read)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes everything that waits, when the driver ends.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = R> {
        self.waiting.take_all().map(|(read, _)| read)
    }
}

/// Waiting changes of type `W`, and the keys of the changes that run.
pub(crate) struct HeavyWrites<W> {
    waiting: Line<Box<str>, (W, u64)>,
    /// Changes that were started and not yet answered: ticket and number of keys.
    open: HashMap<u64, u64>,
    open_keys: u64,
    begun_at: u64,
}

impl<W> Default for HeavyWrites<W> {
    fn default() -> Self {
        Self { waiting: Line::default(), open: HashMap::new(), open_keys: 0, begun_at: 0 }
    }
}

impl<W> HeavyWrites<W> {
    /// Keeps a change until its turn comes. If too many wait, returns one of them: the last change
    /// of the user with the most.
    pub(crate) fn add(&mut self, user: &str, write: W, keys: u64) -> Result<(), W> {
        let out = self.waiting.add(user.into(), 0, (write, keys), WRITES_MAX);
        out.map_or(Ok(()), |(write, _)| Err(write))
    }

    /// The next change, if it may begin now, and how many keys it looks at.
    pub(crate) fn next(&mut self, now: u64) -> Option<(W, u64)> {
        if now > self.begun_at + OPEN_MS {
            self.open.clear();
            self.open_keys = 0;
        }
        let (_, keys) = self.waiting.first()?;
        if fits(self.open_keys, *keys) { self.waiting.next() } else { None }
    }

    pub(crate) fn begun(&mut self, ticket: u64, keys: u64, now: u64) {
        self.open.insert(ticket, keys);
        self.open_keys += keys;
        self.begun_at = now;
    }

    pub(crate) fn answered(&mut self, ticket: u64) {
        if !self.open.is_empty()
            && let Some(keys) = self.open.remove(&ticket)
        {
            self.open_keys -= keys;
        }
    }

    /// True if a change could begin at once.
    pub(crate) fn is_ready(&self) -> bool {
        self.waiting.first().is_some_and(|(_, keys)| fits(self.open_keys, *keys))
    }

    /// Removes everything that waits, when the driver ends.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = W> {
        self.waiting.take_all().map(|(write, _)| write)
    }
}

fn fits(already: u64, more: u64) -> bool {
    already == 0 || already + more <= ROUND_KEYS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_serves_a_few() {
        let mut heavy = HeavyReads::<u32>::default();
        assert_eq!(heavy.add("bob", 1, 15_000), Some(1));
        assert_eq!(heavy.add("bob", 2, 200_000), None);
        assert_eq!(heavy.add("bob", 3, 2_000), None, "earlier reads come first");
        assert_eq!(heavy.next(), None);
        heavy.next_round();
        assert_eq!((heavy.next(), heavy.next()), (Some(2), None));
        heavy.next_round();
        assert_eq!((heavy.next(), heavy.next()), (Some(3), None));
        assert!(heavy.is_empty());
    }

    #[test]
    fn changes_wait_for_those_that_are_under_way() {
        let mut heavy = HeavyWrites::<u32>::default();
        for n in 0..WRITES_MAX as u32 {
            heavy.add("bob", n, 15_000).unwrap();
        }
        assert_eq!(heavy.add("bob", 999, 15_000), Err(999));
        assert_eq!(heavy.next(10), Some((0, 15_000)));
        heavy.begun(70, 15_000, 10);
        assert!(!heavy.is_ready());
        assert_eq!(heavy.next(11), None);
        heavy.answered(71);
        heavy.answered(70);
        assert!(heavy.is_ready());
        assert_eq!(heavy.next(12), Some((1, 15_000)));
        heavy.begun(72, 15_000, 12);
        // Its reply never comes.
        assert_eq!(heavy.next(13 + OPEN_MS), Some((2, 15_000)));
    }
}
