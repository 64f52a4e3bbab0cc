//! While new work is held back, the cluster decides nothing that the lost period may contradict.
//!
//! # Jobs
//!
//! The timers of jobs stop being applied, so no job expires, times out or dies, and no cleanup
//! starts. Their deadlines do not move. When the hold ends, the cluster *thaws*: it applies the
//! deadlines that have passed, and only then delivers jobs.
//!
//! # Work that seems not to exist
//!
//! A cart, a sale or a job that the state lacks may return with a repair or a restore. So a call
//! that names one gets the hold's error, which its caller retries, instead of a final refusal.

use crate::entry::calls::Call;
use crate::entry::reply::{ApplyOutput, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::objects::RunningTimers;

impl Machine {
    pub(crate) fn is_frozen(&self) -> bool {
        self.holds_work() && self.has(Feature::LostPeriods)
    }

    /// Refuses a call that would end a job badly, or start its cleanup.
    pub(super) fn check_not_frozen(&self) -> Result<(), RuleError> {
        if self.is_frozen() { self.check_new_work() } else { Ok(()) }
    }

    pub(super) fn holds_deliveries(&self) -> bool {
        self.holds_work() || self.recovery.is_thawing
    }

    /// The timers that are applied at present.
    pub(crate) fn running_timers(&self) -> RunningTimers<'_> {
        let jobs = (!self.is_frozen()).then_some(&self.objects.job_timers);
        RunningTimers([Some(&self.objects.other_timers), jobs])
    }

    /// Follows the end of a hold.
    pub(super) fn thaw(&mut self, out: &mut ApplyOutput) {
        if !self.has(Feature::LostPeriods) {
            return self.serve_held_waiters(out);
        }
        self.recovery.is_thawing = true;
        self.run_due_objects(out);
    }

    /// Serves the waiters once no job is overdue. One entry may not be enough for all of those.
    pub(crate) fn end_thaw(&mut self, out: &mut ApplyOutput) {
        let jobs = RunningTimers([Some(&self.objects.job_timers), None]);
        if self.recovery.is_thawing && jobs.first_due(self.stamp, self.age(), self.wall).is_none() {
            self.recovery.is_thawing = false;
            self.serve_held_waiters(out);
        }
    }

    /// The refusal of a call that names earlier work, as its caller gets it.
    pub(super) fn provisional(&self, refusal: RuleError) -> RuleError {
        use RuleErrorCode::{Fenced, Mismatch, NotFound};

        let is_sold = refusal.facts.contains(&("state".into(), "confirmed".into()));
        match self.check_not_frozen() {
            Err(hold) if matches!(refusal.code, NotFound | Mismatch | Fenced) && !is_sold => {
                let reason = format!("{}. That may change: {}", refusal.reason, hold.reason);
                RuleError { reason: reason.into(), ..hold }
            }
            _ => refusal,
        }
    }

    pub(super) fn rejection_of(&self, call: &Call, rejection: Rejection) -> Rejection {
        let names_earlier_work = matches!(
            call,
            Call::ReservationConfirm(_)
                | Call::ReservationExtend(_)
                | Call::PoolReturn(_)
                | Call::JobSend(_)
                | Call::JobCancel(_)
        );
        match rejection {
            Rejection::Refused(refusal) if names_earlier_work => self.provisional(*refusal).into(),
            other => other,
        }
    }
}
