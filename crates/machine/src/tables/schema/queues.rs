//! Queues, without their jobs.

use tenure_wire::tenure::v1;

use super::{INDEXED_BYTES, ObjectKey, Tracked};
use crate::entry::coded::coded_struct;
use crate::entry::rule_error::text;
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

/// The period of `tenant_rate_limit`, unless the queue sets one.
const TENANT_RATE_PERIOD_MS: u64 = 1_000;

impl Queue {
    pub(crate) fn tenant_rate(&self) -> Option<Rate> {
        let period_ms = self.settings.tenant_rate_period_ms.unwrap_or(TENANT_RATE_PERIOD_MS);
        self.settings.tenant_rate_limit.map(|limit| Rate { limit, period_ms })
    }
}

coded_struct! {
    /// How many deliveries may begin in a period.
    #[derive(Copy, Eq)]
    pub(crate) struct Rate as "a rate" {
        pub(crate) limit: u64,
        pub(crate) period_ms: u64,
    }
}

coded_struct! {
    /// The recent deliveries of one tenant of a queue: see `rules/queues/rates.rs`.
    #[derive(Copy)]
    pub struct TenantRate as "the rate of a tenant" {
        /// The queue's setting at the last delivery. This object only counts while that holds.
        pub(crate) rate: Rate,
        /// These two are as in [`Queue`].
        pub(crate) next_delivery_us: u64,
        pub(crate) throttled: Option<LogTime>,
    }
}

impl TenantRate {
    pub(crate) fn key(namespace: NamespaceId, queue: u64, tenant: &str) -> ObjectKey {
        ObjectKey::of::<Self>(namespace, &[&queue.to_be_bytes(), tenant.as_bytes()].concat())
    }

    /// The number of the queue, and the tenant.
    pub(crate) fn split_key(key: &ObjectKey) -> (u64, String) {
        let (queue, tenant) = key.name().split_first_chunk().unwrap_or((&[0; 8], &[]));
        (u64::from_be_bytes(*queue), text(tenant))
    }

    pub(crate) fn next_delivery(&self) -> LogTime {
        LogTime(self.next_delivery_us.div_ceil(1_000))
    }
}

impl Tracked for TenantRate {
    fn bytes(&self) -> u64 {
        // The second half is for the entry in the index of throttled tenants.
        64 + 2 * INDEXED_BYTES
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.throttled.unwrap_or(self.next_delivery()))
    }
}
