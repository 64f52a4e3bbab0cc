//! Decides from the latest syncs of the log whether a disk is slow.
//!
//! Most of them must be slow, so a single pause raises no alarm. An idle member syncs nothing, so
//! it takes samples: often after a slow sync, and otherwise rarely. That also finds a disk that
//! hangs or a directory that is gone before a client's write does.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A local SSD needs about a millisecond for a sync, and a rotating disk about ten.
const SLOW: Duration = Duration::from_millis(100);
const SAMPLES: usize = 5;
/// A measurement blocks the member, so the pause before it is this many times the last sync.
const PAUSE_FACTOR: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The pause before a disk that was fast is measured again.
const PAUSE_IF_FAST: Duration = Duration::from_secs(10);

/// The latest syncs: when each ended, and how long it took.
#[derive(Debug, Default)]
pub(crate) struct RecentSyncs(VecDeque<(Instant, Duration)>);

impl RecentSyncs {
    pub(crate) fn record(&mut self, ended: Instant, took: Duration) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back((ended, took));
    }

    /// The median duration of the latest syncs, if the disk is slow.
    pub(crate) fn slow_median(&self) -> Option<Duration> {
        let mut slow: Vec<Duration> =
            self.0.iter().map(|(_, took)| *took).filter(|took| *took >= SLOW).collect();
        slow.sort_unstable();
        slow.iter().rev().nth(SAMPLES / 2).copied()
    }

    /// The median duration of the latest syncs, or that of the last one if it was longer.
    pub(crate) fn estimate(&self) -> Option<Duration> {
        let mut all: Vec<Duration> = self.0.iter().map(|(_, took)| *took).collect();
        let last = *all.last()?;
        all.sort_unstable();
        Some(last.max(all[all.len() / 2]))
    }

    /// Whether the disk should be measured again.
    pub(crate) fn wants_sample(&self) -> bool {
        self.0.back().is_some_and(|(ended, took)| {
            let may_be_slow = *took >= SLOW || self.slow_median().is_some();
            ended.elapsed()
                >= if may_be_slow { PAUSE_MIN.max(*took * PAUSE_FACTOR) } else { PAUSE_IF_FAST }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_while_most_recent_syncs_are() {
        let mut syncs = RecentSyncs::default();
        let now = Instant::now();
        let mut after = |ms| {
            syncs.record(now, Duration::from_millis(ms));
            syncs.slow_median().map(|median| median.as_millis())
        };
        let medians = [9_000, 1, 400, 300, 1, 1, 500].map(&mut after);
        assert_eq!(medians, [None, None, None, Some(300), Some(300), None, Some(300)]);
    }

    #[test]
    fn the_estimate_rises_at_once_and_falls_with_the_median() {
        let mut syncs = RecentSyncs::default();
        let after = |ms| {
            syncs.record(Instant::now(), Duration::from_millis(ms));
            syncs.estimate().unwrap().as_millis()
        };
        assert_eq!([1, 1, 90, 90, 90, 1, 1, 1].map(after), [1, 1, 90, 90, 90, 90, 90, 1]);
    }

    #[test]
    fn even_a_fast_disk_is_measured_now_and_then() {
        let mut syncs = RecentSyncs::default();
        syncs.record(Instant::now().checked_sub(PAUSE_IF_FAST).unwrap(), Duration::ZERO);
        assert!(syncs.wants_sample());
    }

    #[test]
    fn an_idle_disk_is_measured_until_it_is_known_to_be_fast() {
        let mut syncs = RecentSyncs::default();
        let earlier = Instant::now().checked_sub(PAUSE_MIN).unwrap();
        let after = |ms| {
            syncs.record(earlier, Duration::from_millis(ms));
            syncs.wants_sample()
        };
        assert_eq!(
            [1, 200, 200, 200, 1, 1, 1].map(after),
            [false, true, true, true, true, true, false]
        );
    }
}
