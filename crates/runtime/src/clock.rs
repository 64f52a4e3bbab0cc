//! The time of day for jobs and schedules, protected against jumps of the clock.
//!
//! A computer's clock can be wrong for a while: a person sets it, or a time server fails. A job
//! that ran too early cannot be undone. So after a jump, the new time is used only once the clock
//! has kept it for `JUMP_ACCEPTED_AFTER`. Until then, the time continues from its old value.
//!
//! A clock that was wrong when the server started, or stays wrong for longer, is not detected.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_machine::WallTime;
use tenure_platform::PLATFORM;
use tenure_replica::Millis;

/// How long a clock jump must last before the new time is used, in milliseconds.
const JUMP_ACCEPTED_AFTER: u64 = 10_000;
/// A difference of up to this many milliseconds is a routine clock correction, and not a jump.
const JUMP_THRESHOLD: u64 = 1_000;

/// Milliseconds of a monotonic clock that pauses while the computer is suspended.
pub fn now() -> Millis {
    Millis(PLATFORM.monotonic_time().as_millis() as u64)
}

/// Provides the time of day, and detects jumps by comparing the system clock with a monotonic
/// clock.
#[derive(Debug)]
pub(crate) struct WallClock {
    clock: fn() -> u64,
    /// How far the time of day is ahead of the monotonic clock.
    ahead: Option<i64>,
    /// A jump that is not accepted yet: the new value of `ahead`, and when the jump was first seen.
    jump: Option<(i64, u64)>,
    /// The milliseconds that `tenure check` has skipped on purpose.
    pub(crate) skipped: u64,
}

impl WallClock {
    pub(crate) fn new(clock: fn() -> u64) -> Self {
        Self { clock, ahead: None, jump: None, skipped: 0 }
    }

    pub(crate) fn read(&mut self, now: Millis) -> WallTime {
        WallTime(self.follow(now.0, (self.clock)()) + self.skipped)
    }

    fn follow(&mut self, now: u64, system_time: u64) -> u64 {
        let found = system_time as i64 - now as i64;
        let is_near = |other: i64| other.abs_diff(found) <= JUMP_THRESHOLD;
        let ahead = match (self.ahead, self.jump) {
            (Some(ahead), _) if is_near(ahead) => found,
            (Some(_), Some((to, since))) if is_near(to) && now >= since + JUMP_ACCEPTED_AFTER => {
                found
            }
            (Some(ahead), jump) => {
                self.jump = jump.filter(|(to, _)| is_near(*to)).or(Some((found, now)));
                return now.saturating_add_signed(ahead);
            }
            (None, _) => found,
        };
        self.ahead = Some(ahead);
        self.jump = None;
        system_time
    }
}

/// The clock of this computer, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_accepted_only_if_it_lasts() {
        const YEAR: u64 = 31_536_000_000;
        let mut clock = WallClock::new(unix_ms);
        let mut check = |now: u64, system_time: u64, expected: u64| {
            assert_eq!(clock.follow(now, system_time), expected, "{system_time} at {now}");
        };
        check(5_000, 2 * YEAR, 2 * YEAR);
        check(6_000, 2 * YEAR + 1_400, 2 * YEAR + 1_400);
        // Brief jumps, forward or backward, are ignored.
        check(7_000, 3 * YEAR, 2 * YEAR + 2_400);
        check(10_000, 3 * YEAR + 3_000, 2 * YEAR + 5_400);
        check(11_000, 2 * YEAR + 6_400, 2 * YEAR + 6_400);
        check(12_000, YEAR, 2 * YEAR + 7_400);
        // After two consecutive jumps, the second must itself last the full acceptance period.
        check(20_000, 3 * YEAR, 2 * YEAR + 15_400);
        check(29_999, 3 * YEAR + 9_999, 2 * YEAR + 25_399);
        check(30_000, 3 * YEAR + 10_000, 3 * YEAR + 10_000);
        check(31_000, 3 * YEAR + 11_000, 3 * YEAR + 11_000);
    }
}
