//! The settings of a queue, and its breaker, which pauses delivery while too many jobs fail.
//!
//! The settings are stored as the message that callers send. A new setting needs a field in that
//! message, the rule that reads it, and, if it is a number, a line in the table in
//! `tables/queue_settings.rs`. Older queues do not have the field, so zero must mean the old
//! behaviour.

use prost::Message;
use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::job::check_queue_name;
use crate::tables::queue_settings::{MINUTE_MS, check_settings, default_settings};
use crate::tables::schema::{BreakerStats, FAILURE_STREAK_MAX, ObjectKey, Queue};
use crate::types::LogTime;

/// Applies the settings that a call contains, and leaves the other settings unchanged.
fn merge_settings(settings: &mut v1::QueueSettings, given: &v1::QueueSettings) {
    if given.breaker.is_some() {
        settings.breaker = None;
    }
    settings.merge(&given.encode_to_vec()[..]).expect("a message can be read");
    settings.cleanup.take_if(|name| name.is_empty());
    settings.tenant_rate_limit.take_if(|limit| *limit == 0);
    settings.weights.retain(|_, weight| *weight != 1);
    settings.breaker = settings.breaker.filter(|breaker| breaker.percent > 0);
    if let Some(v1::QueueBreaker { window_ms, min, pause_ms, .. }) = &mut settings.breaker {
        for (value, first) in [(window_ms, MINUTE_MS), (min, 10), (pause_ms, MINUTE_MS)] {
            value.get_or_insert(first);
        }
    }
}

/// How an attempt counts for its queue.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum AttemptOutcome {
    Success,
    Failure,
}

impl Queue {
    /// Whether the queue delivers jobs: no pause, circuit breaker or rate limit holds them back.
    pub(super) fn is_open(&self) -> bool {
        !self.settings.paused() && self.tripped.is_none() && self.throttled.is_none()
    }

    /// The maximum number of concurrent deliveries, for the whole queue and per tenant. Zero means
    /// no limit.
    pub(super) fn caps(&self) -> [u64; 2] {
        [self.settings.in_flight(), self.settings.tenant_in_flight()]
    }
}

impl Rule for v1::QueueConfigureRequest {
    fn since(&self) -> u16 {
        let limits_tenants = |settings: &v1::QueueSettings| {
            settings.tenant_rate_limit.is_some() || settings.tenant_rate_period_ms.is_some()
        };
        Feature::TenantRates.version_if(self.settings.as_ref().is_some_and(limits_tenants))
    }

    fn check(&self) -> Result<(), RuleError> {
        check_queue_name("queue", &self.queue)?;

        let cleanup = self.settings.as_ref().map_or("", |settings| settings.cleanup());
        if cleanup.is_empty() {
            return Ok(());
        }
        let reason = "cleanups need a queue of their own, or the job's handler would run them";
        ensure(cleanup != self.queue, "cleanup", reason)?;
        check_queue_name("cleanup", cleanup)
    }

    /// Changes the settings that the request sets, and creates the queue if necessary.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::QueueConfigureReply, Rejection> {
        let key = commit.queue_for(&self.queue);
        let mut queue = commit.queue(&key).clone();
        let changes = self.settings.clone().unwrap_or_default();
        merge_settings(&mut queue.settings, &changes);
        if let Some(retention_ms) = changes.dead_retention_ms
            && commit.m.has(Feature::DeadJobsStay)
        {
            queue.sets_dead_retention = retention_ms > 0;
            if retention_ms == 0 {
                queue.settings.dead_retention_ms = default_settings().dead_retention_ms;
            }
        }
        check_settings(&queue.settings)?;

        let old = &commit.queue(&key).settings;
        let new = &queue.settings;
        if old.cleanup.is_none() && new.cleanup.is_some() {
            commit.check_room_for_cleanups(&queue)?;
        }

        let affects_rate =
            new.rate_limit() != old.rate_limit() || new.rate_period_ms() != old.rate_period_ms();
        let affects_groups = new.group_in_flight() != old.group_in_flight()
            || new.dead_blocks_group() != old.dead_blocks_group();

        // A pause that the old settings have caused must not outlast them.
        if affects_rate {
            queue.next_delivery_us = 0;
            queue.throttled = None;
        }
        if queue.settings.breaker.is_none() {
            queue.tripped = None;
            queue.breaker_stats = BreakerStats::default();
        }
        // Resuming a queue also resets its circuit breaker.
        if changes.paused == Some(false) {
            queue.tripped = None;
        }

        // An operator can then see the cleanup queue, and pause it.
        if let Some(cleanup) = &queue.settings.cleanup {
            commit.queue_for(cleanup);
        }

        // The new settings may allow jobs to be delivered.
        let settings = Some(commit.m.shown_settings(&queue));
        commit.put_object(&key, queue);
        if affects_groups {
            commit.advance_all_groups(&key);
        }
        commit.serve_whole_queue(&key);
        Ok(v1::QueueConfigureReply { settings, ..Default::default() })
    }
}

impl Commit<'_> {
    /// Resumes delivery when the pause of the circuit breaker or the rate limit is over.
    pub(crate) fn queue_due(&mut self, key: &ObjectKey) {
        let mut queue = self.queue(key).clone();
        for until in [&mut queue.tripped, &mut queue.throttled] {
            until.take_if(|until| *until <= self.m.stamp);
        }
        self.put_object(key, queue);
        self.serve_whole_queue(key);
    }

    /// The queue of this name. Creates it if it does not exist.
    pub(super) fn queue_for(&mut self, name: &str) -> ObjectKey {
        let key = self.object_key::<Queue>(name.as_bytes());
        self.ensure_queue(&key);
        key
    }

    pub(super) fn ensure_queue(&mut self, key: &ObjectKey) {
        if self.object::<Queue>(key).is_none() {
            let number = self.m.objects.indexes.jobs.free_number(self.at.0);
            let queue = Queue {
                number,
                settings: default_settings(),
                breaker_stats: BreakerStats::default(),
                tripped: None,
                lower_priority_skips: 0,
                next_delivery_us: 0,
                throttled: None,
                failure_streak: 0,
                sets_dead_retention: false,
            };
            self.put_object(key, queue);
        }
    }

    /// Retracts a failure that was counted at `counted_at`, because the delivery has succeeded
    /// after all. A breaker that has tripped since then stays open.
    pub(super) fn retract_failure(&mut self, key: &ObjectKey, counted_at: LogTime) {
        let queue = self.queue(key);
        if queue.breaker_stats.failed > 0 && queue.breaker_stats.since <= counted_at {
            let mut queue = queue.clone();
            queue.breaker_stats.failed -= 1;
            self.put_object(key, queue);
        }
    }

    /// Counts the end of an attempt for the queue's metrics and its health.
    pub(super) fn count_attempt(&mut self, key: &ObjectKey, outcome: AttemptOutcome) {
        let succeeded = outcome == AttemptOutcome::Success;
        self.ended_attempts.push((self.queue(key).number, succeeded));
        self.update_failure_streak(key, outcome);
    }

    pub(super) fn update_failure_streak(&mut self, key: &ObjectKey, outcome: AttemptOutcome) {
        let queue = self.queue(key);
        let failure_streak = if outcome == AttemptOutcome::Success {
            0
        } else {
            FAILURE_STREAK_MAX.min(queue.failure_streak.saturating_add(1))
        };
        if failure_streak != queue.failure_streak {
            self.put_object(key, Queue { failure_streak, ..queue.clone() });
        }
    }

    /// Records a delivery's outcome for the queue's circuit breaker, if it has one.
    pub(super) fn count_for_breaker(&mut self, key: &ObjectKey, outcome: AttemptOutcome) {
        let queue = self.queue(key);
        let Some(breaker) = queue.settings.breaker else { return };
        let mut queue = queue.clone();
        let now = self.m.stamp;
        let stats = &mut queue.breaker_stats;
        if now.0 - stats.since.0 >= breaker.window_ms() {
            *stats = BreakerStats { since: now, ended: 0, failed: 0 };
        }
        stats.ended += 1;
        stats.failed += u64::from(outcome == AttemptOutcome::Failure);
        // Cap the threshold at 99, so that a setting of 100 percent trips the breaker when every
        // delivery fails.
        let too_many = stats.failed * 100 > stats.ended * u64::from(breaker.percent.min(99));
        if queue.tripped.is_none() && stats.ended >= breaker.min() && too_many {
            queue.tripped = Some(now.plus(breaker.pause_ms()));
            queue.breaker_stats = BreakerStats { since: now, ended: 0, failed: 0 };
        }
        self.put_object(key, queue);
    }
}
