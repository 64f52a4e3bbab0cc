//! Queues, without their jobs.

use tenure_wire::tenure::v1;

use super::Tracked;
use crate::entry::coded::coded_struct;
use crate::types::*;

coded_struct! {
    /// The counts of a queue's circuit breaker in its current window.
    #[derive(Default)]
    pub struct BreakerStats as "breaker stats" {
        pub since: LogTime,
        pub ended: u64,
        pub failed: u64,
    }
}

/// The base size of a non-empty queue's indexes. Each B-tree allocates a node for eleven entries at
/// its first insertion.
const QUEUE_INDEX_BYTES: u64 = 1_500;

coded_struct! {
    /// A job queue, stored under its name. Its jobs are separate objects.
    pub struct Queue as "a queue" {
        /// The queue's internal id, by which its jobs refer to it. The id is not reused while any
        /// of those jobs exist.
        pub number: u64,
        pub settings: v1::QueueSettings,
        pub breaker_stats: BreakerStats,
        /// While the queue's circuit breaker is open: when it closes again.
        pub tripped: Option<LogTime>,
        /// How many consecutive deliveries have bypassed a waiting lower-priority job.
        pub lower_priority_skips: u32,
        /// When the next delivery is due under the rate limit, in microseconds of log time.
        pub(crate) next_delivery_us: u64,
        /// While the rate limit holds deliveries back: when they continue.
        pub(crate) throttled: Option<LogTime>,
        /// How many attempts have failed since the last success, up to `FAILURE_STREAK_MAX`.
        pub(crate) failure_streak: u8,
    }
    since version 2 {
        /// Whether a caller has set `dead_retention_ms`, even if to the default's value.
        pub(crate) sets_dead_retention: bool,
    }
}

/// After this many failed attempts in a row, the fault is probably not in single jobs.
pub(crate) const FAILURE_STREAK_MAX: u8 = 10;

impl Tracked for Queue {
    fn bytes(&self) -> u64 {
        let weights: usize = self.settings.weights.keys().map(|tenant| tenant.len() + 40).sum();
        512 + QUEUE_INDEX_BYTES + (weights + self.settings.cleanup().len()) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.tripped.into_iter().chain(self.throttled).min()
    }
}
