//! Schedules expensive requests, which scan many keys.
//!
//! Each expensive request takes some milliseconds, and hundreds may arrive at once. So they are
//! queued here, and each driver iteration serves only a few, with small requests in between. An
//! iteration scans about [`KEYS_PER_ITERATION`] keys for them, or serves a single larger request.
//! Users are served round robin. The reads of one user are served in order, and so are its writes.
//!
//! A small request may still wait for an earlier large one, but never for many. And a user's slow
//! reads get at most half of the driver's time, whether they succeed or not: after a short burst,
//! the user's next reads wait for as long as the last one took.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::limits::fair_queue::FairQueue;

/// A request that scans fewer keys than this is served at once.
pub(crate) const EXPENSIVE_KEYS_MIN: u64 = 1_000;
/// How many keys expensive requests may scan in one iteration. A single request may exceed this.
const KEYS_PER_ITERATION: u64 = 20_000;
/// The approximate scan rate, for converting elapsed time into a number of keys.
const KEYS_PER_MICROSECOND: u64 = 10;
/// The maximum number of queued expensive writes.
const WRITES_MAX: usize = 256;
/// An expensive write that is still in flight after this time no longer delays other writes.
const IN_FLIGHT_TIMEOUT_MS: u64 = 1_000;
/// A read that takes this long is charged to its user.
const SLOW_READ: Duration = Duration::from_millis(5);
/// The most that one read is charged. A longer time means that the process was paused.
const CHARGE_MAX: Duration = Duration::from_secs(1);
/// How much time a user may owe without waiting.
const DEBT_ALLOWED: Duration = Duration::from_millis(100);

/// The time that a user owes for slow reads.
struct ReadDebt<R> {
    repaid_at: Instant,
    /// The user's reads and their key counts, while the debt is above `DEBT_ALLOWED`.
    held: Option<Vec<(R, u64)>>,
}

/// The queue of expensive reads, each of type `R`.
pub(crate) struct ExpensiveReads<R> {
    waiting: FairQueue<Box<str>, (R, u64)>,
    /// The number of keys that reads have scanned in this iteration.
    scanned: u64,
    debts: HashMap<Box<str>, ReadDebt<R>>,
}

impl<R> Default for ExpensiveReads<R> {
    fn default() -> Self {
        Self { waiting: FairQueue::default(), scanned: 0, debts: HashMap::new() }
    }
}

impl<R> ExpensiveReads<R> {
    /// Returns the read if it may be served now. Otherwise keeps it for later.
    pub(crate) fn add(&mut self, user: &str, read: R, keys: u64) -> Option<R> {
        if let Some(ReadDebt { held: Some(held), .. }) = self.debts.get_mut(user) {
            held.push((read, keys));
            return None;
        }
        if self.waiting.is_empty() && fits(self.scanned, keys) {
            self.scanned += keys;
            return Some(read);
        }
        self.waiting.add(user.into(), 0, (read, keys), usize::MAX);
        None
    }

    /// Charges a read's elapsed time to this iteration's key budget, for reads whose key count was
    /// not known in advance.
    pub(crate) fn charge_time(&mut self, time: Duration) {
        self.scanned += time.as_micros() as u64 * KEYS_PER_MICROSECOND;
    }

    /// Charges a read that has just run to its user, if it was slow.
    pub(crate) fn charge_user(&mut self, user: &str, started: Instant, now: Instant) {
        let time = (now - started).min(CHARGE_MAX);
        if time < SLOW_READ {
            return;
        }
        let debt =
            self.debts.entry(user.into()).or_insert(ReadDebt { repaid_at: started, held: None });
        // Nothing is repaid while the read runs.
        debt.repaid_at = now + debt.repaid_at.saturating_duration_since(started) + time;
        if debt.repaid_at > now + DEBT_ALLOWED {
            debt.held.get_or_insert_default().extend(self.waiting.take_of(&user.into()));
        }
    }

    /// Resets the key budget for a new driver iteration, and queues the reads of users who have
    /// waited long enough.
    pub(crate) fn next_iteration(&mut self, now: Instant) {
        self.scanned = 0;
        self.debts.retain(|user, debt| {
            for read in
                debt.held.take_if(|_| debt.repaid_at <= now + DEBT_ALLOWED).into_iter().flatten()
            {
                self.waiting.add(user.clone(), 0, read, usize::MAX);
            }
            debt.repaid_at > now
        });
    }

    /// The time until the next user has waited long enough.
    pub(crate) fn next_release(&self) -> Option<Duration> {
        let repaid_at = self
            .debts
            .values()
            .filter(|debt| debt.held.is_some())
            .map(|debt| debt.repaid_at)
            .min()?;
        Some(repaid_at.saturating_duration_since(Instant::now() + DEBT_ALLOWED))
    }

    /// The next read, if it fits into this iteration's key budget.
    pub(crate) fn next(&mut self) -> Option<R> {
        let (_, keys) = self.waiting.first()?;
        if !fits(self.scanned, *keys) {
            return None;
        }
        self.scanned += keys;
        self.waiting.next().map(|(read, _)| read)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes all queued reads, when the driver ends.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = R> {
        let held = self.debts.drain().filter_map(|(_, debt)| debt.held).flatten();
        self.waiting.take_all().chain(held).map(|(read, _)| read)
    }
}

/// The queue of expensive writes, each of type `W`, and the key counts of the writes in flight.
pub(crate) struct ExpensiveWrites<W> {
    waiting: FairQueue<Box<str>, (W, u64)>,
    /// The number of keys that each in-flight write scans, by ticket (proposal id).
    in_flight: HashMap<u64, u64>,
    in_flight_keys: u64,
    started_at: u64,
}

impl<W> Default for ExpensiveWrites<W> {
    fn default() -> Self {
        Self {
            waiting: FairQueue::default(),
            in_flight: HashMap::new(),
            in_flight_keys: 0,
            started_at: 0,
        }
    }
}

impl<W> ExpensiveWrites<W> {
    /// Queues a write. If the queue is full, evicts and returns the last write of the user with the
    /// most queued writes.
    pub(crate) fn add(&mut self, user: &str, write: W, keys: u64) -> Result<(), W> {
        let out = self.waiting.add(user.into(), 0, (write, keys), WRITES_MAX);
        out.map_or(Ok(()), |(write, _)| Err(write))
    }

    /// The next write, if it may start now, and how many keys it scans.
    pub(crate) fn next(&mut self, now: u64) -> Option<(W, u64)> {
        if now > self.started_at + IN_FLIGHT_TIMEOUT_MS {
            self.in_flight.clear();
            self.in_flight_keys = 0;
        }
        let (_, keys) = self.waiting.first()?;
        if fits(self.in_flight_keys, *keys) { self.waiting.next() } else { None }
    }

    pub(crate) fn started(&mut self, ticket: u64, keys: u64, now: u64) {
        self.in_flight.insert(ticket, keys);
        self.in_flight_keys += keys;
        self.started_at = now;
    }

    pub(crate) fn completed(&mut self, ticket: u64) {
        if !self.in_flight.is_empty()
            && let Some(keys) = self.in_flight.remove(&ticket)
        {
            self.in_flight_keys -= keys;
        }
    }

    /// True if a queued write could start at once.
    pub(crate) fn is_ready(&self) -> bool {
        self.waiting.first().is_some_and(|(_, keys)| fits(self.in_flight_keys, *keys))
    }

    /// Removes all queued writes, when the driver ends.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = W> {
        self.waiting.take_all().map(|(write, _)| write)
    }
}

fn fits(already: u64, more: u64) -> bool {
    already == 0 || already + more <= KEYS_PER_ITERATION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_iteration_serves_only_a_few_reads() {
        let mut heavy = ExpensiveReads::<u32>::default();
        assert_eq!(heavy.add("bob", 1, 15_000), Some(1));
        assert_eq!(heavy.add("bob", 2, 200_000), None);
        assert_eq!(heavy.add("bob", 3, 2_000), None, "earlier reads come first");
        assert_eq!(heavy.next(), None);
        heavy.next_iteration(Instant::now());
        assert_eq!((heavy.next(), heavy.next()), (Some(2), None));
        heavy.next_iteration(Instant::now());
        assert_eq!((heavy.next(), heavy.next()), (Some(3), None));
        assert!(heavy.is_empty());
    }

    #[test]
    fn slow_reads_get_half_of_the_time_and_delay_only_their_user() {
        for cost in [10, 250].map(Duration::from_millis) {
            let mut reads = ExpensiveReads::<u32>::default();
            let start = Instant::now();
            reads.charge_time(cost);
            (0..100).for_each(|read| assert_eq!(reads.add("bob", read, 0), None));
            let mut now = start;
            let mut served = 0;
            while served < 100 {
                reads.next_iteration(now);
                if let Some(read) = reads.next() {
                    assert_eq!(read, served);
                    reads.charge_user("bob", now, now + cost);
                    now += cost;
                    served += 1;
                } else {
                    assert_eq!(reads.add("ann", 7, 0), Some(7));
                    now += Duration::from_millis(1);
                }
            }
            assert_eq!(now - start, 199 * cost - DEBT_ALLOWED);
        }
    }

    #[test]
    fn writes_wait_for_writes_in_flight() {
        let mut heavy = ExpensiveWrites::<u32>::default();
        for n in 0..WRITES_MAX as u32 {
            heavy.add("bob", n, 15_000).unwrap();
        }
        assert_eq!(heavy.add("bob", 999, 15_000), Err(999));
        assert_eq!(heavy.next(10), Some((0, 15_000)));
        heavy.started(70, 15_000, 10);
        assert!(!heavy.is_ready());
        assert_eq!(heavy.next(11), None);
        heavy.completed(71);
        heavy.completed(70);
        assert!(heavy.is_ready());
        assert_eq!(heavy.next(12), Some((1, 15_000)));
        heavy.started(72, 15_000, 12);
        // The write in flight never completes, so it times out.
        assert_eq!(heavy.next(13 + IN_FLIGHT_TIMEOUT_MS), Some((2, 15_000)));
    }
}
