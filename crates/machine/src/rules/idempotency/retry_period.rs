//! The end of `RETRY`: an unknown outcome is repeated only for as long as a provider knows its key.
//!
//! The period begins with the first attempt whose outcome is still unknown, so a caller that
//! retries every hour cannot keep it open. A later attempt can shorten it, and a decision to
//! release the key ends it. Afterwards, a caller is refused until someone decides.
//!
//! # Clocks
//!
//! Only the time of day knows how long an outage, a suspend or the time until a restore has lasted.
//! That clock may be wrong for a moment, so the end of the period is never stored: each call
//! compares the times again. A clock that was behind at the first attempt looks like a suspend, and
//! so ends the period early.

use tenure_wire::tenure::v1::{IdempotencyBeginRequest as Begin, OnUnknown};

use super::RETENTION_MS;
use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, ensure};
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::schema::{
    AttemptPhase, IdempotencyRecord, ObjectKey, OpenRecord, RecordState, RetryPeriod,
};
use crate::types::*;

/// Providers often keep a key for 24 hours. The last hour is left for the repeat to reach them.
const DEFAULT_MS: u64 = 23 * 60 * 60 * 1_000;
const MIN_MS: u64 = 1_000;
const UNLIMITED_MS: u64 = *RETENTION_MS.end();

pub(super) fn check_retry_period(begin: &Begin) -> Result<(), RuleError> {
    let Some(length_ms) = begin.retry_for_ms else { return Ok(()) };
    let reason = "only the policy `retry` has a period: set it in `on_unknown`";
    ensure(begin.on_unknown() == OnUnknown::Retry, "retry_for_ms", reason)?;
    let reason = "the period of `retry` must be a second to 100 years";
    ensure((MIN_MS..=UNLIMITED_MS).contains(&length_ms), "retry_for_ms", reason)
}

/// A webhook's handler writes to its own database, which forgets no key.
fn default_ms(is_webhook: bool) -> u64 {
    if is_webhook { UNLIMITED_MS } else { DEFAULT_MS }
}

fn requested_ms(begin: &Begin) -> u64 {
    begin.retry_for_ms.unwrap_or(default_ms(begin.webhook))
}

impl Machine {
    /// Whether `begin` may repeat the unknown outcome of this record without a decision.
    pub(super) fn may_repeat(&self, record: &IdempotencyRecord, begin: &Begin) -> bool {
        begin.on_unknown() == OnUnknown::Retry
            && self.missed_period_ms(record, begin).is_none()
            && self.check_owner(record, begin).is_ok()
    }

    /// The length of the period, if it alone keeps `begin` from repeating the work.
    pub(super) fn missed_period_ms(
        &self,
        record: &IdempotencyRecord,
        begin: &Begin,
    ) -> Option<u64> {
        let period = self.period_of_repeat(record, begin)?;
        self.is_over(period).then_some(period.length_ms)
    }

    /// Whether a record has the policy `RETRY`, but needs a decision all the same.
    pub(super) fn is_retry_over(&self, record: &IdempotencyRecord) -> bool {
        let RecordState::Open(open) = &record.state else { return false };
        let has_ended = open.phase != AttemptPhase::Running;
        open.has_refused_retry || (has_ended && self.is_period_over(record))
    }

    pub(super) fn is_period_over(&self, record: &IdempotencyRecord) -> bool {
        self.open_period(record).is_some_and(|period| self.is_over(period))
    }

    /// The period that a new attempt stores.
    pub(in crate::rules) fn next_retry_period(
        &self,
        previous: Option<&IdempotencyRecord>,
        begin: &Begin,
    ) -> Option<RetryPeriod> {
        if begin.on_unknown() != OnUnknown::Retry || !self.has(Feature::RetryPeriod) {
            return None;
        }

        let first = RetryPeriod {
            began: self.stamp,
            began_wall: self.wall,
            length_ms: requested_ms(begin),
        };
        Some(previous.and_then(|record| self.period_of_repeat(record, begin)).unwrap_or(first))
    }

    fn period_of_repeat(&self, record: &IdempotencyRecord, begin: &Begin) -> Option<RetryPeriod> {
        let period = self.open_period(record).filter(|_| begin.on_unknown() == OnUnknown::Retry)?;
        Some(RetryPeriod { length_ms: period.length_ms.min(requested_ms(begin)), ..period })
    }

    /// The period of a record with the policy `RETRY`, unless its work is known not to be done.
    fn open_period(&self, record: &IdempotencyRecord) -> Option<RetryPeriod> {
        let RecordState::Open(open) = &record.state else { return None };
        let is_open = open.on_unknown == OnUnknown::Retry && open.phase != AttemptPhase::Released;
        if !is_open || !self.has(Feature::RetryPeriod) {
            return None;
        }
        Some(open.retry_period.unwrap_or_else(|| self.default_period(record, open)))
    }

    /// The period of an attempt that has none, because it began before the upgrade, or has changed
    /// its policy in a heartbeat.
    fn default_period(&self, record: &IdempotencyRecord, open: &OpenRecord) -> RetryPeriod {
        // After a restore, `earlier` begins with the backup, before any real attempt.
        let first_wall = self.wall.0.saturating_sub(self.ms_ago(record.first));
        let earlier_wall =
            open.earlier.as_ref().map(|earlier| earlier.began_wall.0.max(first_wall));
        RetryPeriod {
            began: open.began,
            began_wall: WallTime(earlier_wall.unwrap_or(u64::MAX).min(open.began_wall.0)),
            length_ms: default_ms(open.is_webhook),
        }
    }

    fn is_over(&self, period: RetryPeriod) -> bool {
        period.length_ms < UNLIMITED_MS && self.elapsed_ms(period) >= period.length_ms
    }

    fn elapsed_ms(&self, period: RetryPeriod) -> u64 {
        let log_ms = self.stamp.0.saturating_sub(period.began.0);

        // A beginning in the future shows that one of the two times of day is wrong.
        let wall_ms = self.wall.0.checked_sub(period.began_wall.0);
        wall_ms.unwrap_or_else(|| self.ms_ago(period.began)).max(log_ms)
    }
}

impl Commit<'_> {
    /// If `begin` comes too late to repeat an unknown outcome, reports the record as blocking, and
    /// lets the caller's job wait. The record keeps its policy, in case the clock was wrong.
    /// Returns whether anything has changed.
    pub(super) fn report_missed_period(&mut self, key: &ObjectKey, begin: &Begin) -> bool {
        let Some(record) = self.object::<IdempotencyRecord>(key) else { return false };
        let RecordState::Open(open) = &record.state else { return false };
        if !matches!(open.phase, AttemptPhase::Abandoned | AttemptPhase::NeedsReconcile)
            || self.m.missed_period_ms(record, begin).is_none()
            || record.fingerprint_mismatch(begin).is_some()
        {
            return false;
        }

        let is_unreported = open.phase == AttemptPhase::Abandoned || open.is_abandoned_retry();
        if is_unreported {
            let phase = AttemptPhase::NeedsReconcile;
            let open = OpenRecord { phase, has_refused_retry: true, ..(**open).clone() };
            let state = RecordState::Open(Box::new(open));
            self.put_object(key, IdempotencyRecord { state, ..record.clone() });
        }

        let job = JobId::parse(&begin.parent_job);
        let job_waits = job.is_some_and(|job| self.note_refused_once(job));
        is_unreported || job_waits
    }
}
