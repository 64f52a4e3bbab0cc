//! The clock for deadlines: time since boot, including the time for which the machine was
//! suspended.
//!
//! With a clock that stops during suspension, a laptop or a paused virtual machine would wake up
//! and believe that its lease is fresh. The wall clock can be set back, so it is only used to
//! *show* a deadline.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A moment on the boot-time clock of this machine. It has no meaning on another machine or after a
/// restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(Duration);

impl BootTime {
    /// The moment `since_boot` after the machine started. For tests, and for other sources of time.
    #[must_use]
    pub const fn from_boot(since_boot: Duration) -> Self {
        Self(since_boot)
    }

    /// Reads the clock.
    #[must_use]
    pub fn now() -> Self {
        Self(read())
    }

    /// The time from `earlier` to this moment; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// This moment plus the duration `by`.
    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(by))
    }

    pub(crate) fn minus(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(by))
    }

    /// This moment in milliseconds since 1970, converted with the current wall clock. For display,
    /// and for other processes on this machine.
    #[must_use]
    pub fn unix_ms(self) -> u64 {
        let now = Self::now();
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let at = (wall + self.since(now)).saturating_sub(now.since(self));
        millis(at)
    }
}

/// A duration in milliseconds, for requests. Durations that are too long become `u64::MAX`.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(target_os = "linux")]
fn read() -> Duration {
    use rustix::time::{ClockId, DynamicClockId, clock_gettime, clock_gettime_dynamic};
    // Kernels before 2.6.39 have no boot-time clock. The monotonic clock is better than a panic.
    let time = clock_gettime_dynamic(DynamicClockId::Boottime)
        .unwrap_or_else(|_| clock_gettime(ClockId::Monotonic));
    from_timespec(time.tv_sec, time.tv_nsec)
}

// On Apple's systems, the monotonic clock continues during sleep.
#[cfg(all(unix, not(target_os = "linux")))]
fn read() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    from_timespec(time.tv_sec, time.tv_nsec)
}

fn from_timespec(seconds: i64, nanos: i64) -> Duration {
    Duration::new(u64::try_from(seconds).unwrap_or(0), u32::try_from(nanos).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_moves_and_maps_to_wall_time() {
        let first = BootTime::now();
        std::thread::sleep(Duration::from_millis(5));
        assert!(BootTime::now().since(first) >= Duration::from_millis(5));
        let wall = || millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap());
        let (before, converted, after) =
            (wall(), BootTime::now().plus(Duration::from_secs(10)).unix_ms(), wall());
        assert!(
            (before + 9_000..after + 11_000).contains(&converted),
            "{converted} between {before} and {after}"
        );
    }
}
