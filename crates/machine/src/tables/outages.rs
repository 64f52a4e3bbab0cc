//! The times in which the cluster had no leader.
//!
//! Log time stands still meanwhile, which is right for leases. But the age of a past event must
//! include these times, or the event would appear to move forward by each later outage.

use crate::entry::coded::coded_struct;
use crate::types::LogTime;

const OUTAGES_MAX: usize = 256;

coded_struct! {
    /// The outages since cluster version 2.
    #[derive(Default)]
    pub(crate) struct Outages as "the outages" {
        /// The log time of the last entry before each outage, oldest first, and the total length of
        /// all outages up to its end.
        totals: Vec<(LogTime, u64)>,
    }
}

impl Outages {
    pub(crate) fn is_empty(&self) -> bool {
        self.totals.is_empty()
    }

    /// Adds an outage. If there are too many, the shortest counts as part of the next, so an event
    /// is only wrong by the length of a short one.
    pub(crate) fn record(&mut self, after: LogTime, length_ms: u64) {
        let total = self.total_of_first(self.totals.len()).saturating_add(length_ms);
        self.totals.push((after, total));

        if self.totals.len() > OUTAGES_MAX {
            let length = |at: &usize| self.totals[*at].1.saturating_sub(self.total_of_first(*at));
            let shortest = (0..OUTAGES_MAX).min_by_key(length).unwrap_or(0);
            self.totals.remove(shortest);
        }
    }

    /// The total length of the outages after an event.
    pub(crate) fn ms_after(&self, event: LogTime) -> u64 {
        let earlier = self.totals.partition_point(|(after, _)| *after < event);
        self.total_of_first(self.totals.len()).saturating_sub(self.total_of_first(earlier))
    }

    fn total_of_first(&self, count: usize) -> u64 {
        self.totals[..count].last().map_or(0, |(_, total)| *total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_short_outages_do_not_displace_a_long_one() {
        let mut outages = Outages::default();
        outages.record(LogTime(10), 90_000);

        for n in 1..=1_000 {
            outages.record(LogTime(100 * n), 1);
        }

        assert_eq!(outages.totals.len(), OUTAGES_MAX);
        assert_eq!(outages.ms_after(LogTime(10)), 91_000);
        assert_eq!(outages.ms_after(LogTime(11)), 1_000);
        assert_eq!(outages.ms_after(LogTime(100_001)), 0);
    }
}
