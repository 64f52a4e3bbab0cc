//! The member's clock: the driver's monotonic time, minus the periods in which the member was not
//! running.
//!
//! # Why the member needs its own clock
//!
//! Sessions expire, and elections start, after some time without a message. A process that was
//! stopped, or a machine that was suspended, received no messages either, and clients could not
//! renew their sessions meanwhile. So a gap between two polls that is longer than the election
//! timeout is not counted at all. The driver polls more often than that, at the time given by
//! `Effects::wake_at`.
//!
//! The member's clock never runs backwards. Wall-clock time is separate: the driver sets it, it may
//! be wrong, and it is only compared with dates that callers specify.

use tenure_machine::WallTime;

/// Milliseconds on a monotonic clock that stops during system suspend. Only differences are
/// meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

impl Millis {
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

#[derive(Debug)]
pub(crate) struct Clock {
    /// The latest reading of the driver's clock.
    pub(crate) last: Millis,
    /// Milliseconds since the member was opened, excluding long gaps between polls.
    pub(crate) elapsed: u64,
    gap_max_ms: u64,
    /// The total length of the gaps between polls that were excluded from `elapsed`.
    pub(crate) missed: u64,
    tick_ms: u64,
    since_tick: u64,
    /// The wall-clock time, as last set by the driver.
    pub(crate) wall: WallTime,
}

impl Clock {
    pub(crate) fn new(now: Millis, tick_ms: u64, gap_max_ms: u64) -> Self {
        let wall = WallTime::default();
        Self { last: now, elapsed: 0, gap_max_ms, missed: 0, tick_ms, since_tick: 0, wall }
    }

    /// Advances the clock to `now`, and returns the number of Raft ticks that are due.
    pub(crate) fn advance(&mut self, now: Millis) -> u64 {
        let passed = now.0.saturating_sub(self.last.0);
        self.last = self.last.max(now);
        if passed > self.gap_max_ms {
            self.missed += passed;
            return 0;
        }
        self.elapsed += passed;
        self.since_tick += passed;
        let ticks = self.since_tick / self.tick_ms;
        self.since_tick %= self.tick_ms;
        ticks
    }

    pub(crate) fn elapsed_at(&self, now: Millis) -> u64 {
        let passed = now.0.saturating_sub(self.last.0);
        if passed > self.gap_max_ms { self.elapsed } else { self.elapsed + passed }
    }

    /// Converts a time on the member's clock to the driver's clock, assuming that no gap occurs
    /// before then.
    pub(crate) fn driver_time_at(&self, elapsed: u64) -> Millis {
        self.last.plus(elapsed.saturating_sub(self.elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_not_counted_and_time_never_goes_back() {
        let mut c = Clock::new(Millis(5), 100, 1000);
        assert_eq!(c.advance(Millis(255)), 2);
        assert_eq!(c.advance(Millis(305)), 1);
        assert_eq!(c.elapsed, 300);
        assert_eq!(c.elapsed_at(Millis(405)), 400);
        assert_eq!(c.elapsed_at(Millis(9000)), 300);
        assert_eq!(c.advance(Millis(9000)), 0);
        assert_eq!(c.advance(Millis(8000)), 0);
        assert_eq!((c.elapsed, c.missed), (300, 8695));
        assert_eq!(c.advance(Millis(10_000)), 10);
        assert_eq!(c.driver_time_at(1400), Millis(10_100));
    }
}
