//! Overdue retries: interrupted work that may be repeated, but that nobody has repeated.
//!
//! With the policy `RETRY`, an attempt with an unknown outcome relies on its caller's return. A
//! customer who closes the tab never returns, and may have been charged. So after 15 minutes, the
//! record is reported like any other unknown outcome, and no longer expires. It keeps its policy,
//! so a late retry still runs without a decision, within the period of `RETRY`.
//!
//! Work is exempt while something else remembers it: a step or a `once` of a job that will run
//! again, and a webhook's event, which its provider keeps.

use tenure_wire::tenure::v1::OnUnknown;

use crate::commit::Commit;
use crate::release::Feature;
use crate::tables::schema::{
    AttemptPhase, IdempotencyRecord, Job, ObjectKey, OpenRecord, RecordState, is_step,
};
use crate::types::LogTime;

const OVERDUE_AFTER_MS: u64 = 15 * 60_000;

impl Commit<'_> {
    /// Whether this attempt is reported if it is abandoned, and nobody repeats it.
    pub(super) fn can_be_overdue(&self, key: &ObjectKey, open: &OpenRecord) -> bool {
        self.m.has(Feature::OverdueRetries) && !is_step(key) && !open.is_webhook
    }

    /// When an attempt that is abandoned now is reported.
    pub(super) fn report_time(&self, key: &ObjectKey, open: &OpenRecord) -> Option<LogTime> {
        self.can_be_overdue(key, open).then(|| self.m.stamp.plus(OVERDUE_AFTER_MS))
    }

    /// Whether this attempt was only reported because its retry is late, or has come too late.
    pub(super) fn is_overdue(&self, key: &ObjectKey, open: &OpenRecord) -> bool {
        open.phase == AttemptPhase::NeedsReconcile
            && open.on_unknown == OnUnknown::Retry
            && (self.can_be_overdue(key, open) || open.has_refused_retry)
    }

    /// Reports an abandoned attempt whose time is up, or waits again if its job can still run.
    pub(super) fn report_abandoned(&mut self, key: &ObjectKey, mut record: IdempotencyRecord) {
        let RecordState::Open(open) = &mut record.state else { return };

        let parent = open.parent.and_then(|id| self.object::<Job>(&id.key(key.namespace())));
        if parent.is_some_and(|job| job.state.finished().is_none()) {
            open.report_at = self.report_time(key, open);
        } else {
            open.phase = AttemptPhase::NeedsReconcile;
        }
        self.put_object(key, record);
    }
}
