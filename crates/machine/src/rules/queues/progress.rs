//! What a job's steps mean for its attempts and its time to live.
//!
//! An attempt that has finished a new step does not count, so a batch that advances in every
//! attempt does not die. It keeps its number, and the number of the job's last attempt rises
//! instead. A job has at most 100 steps, which limits these attempts. A job with a single attempt
//! gets no more, because its code outside of steps must not run again.
//!
//! A job whose steps have done nothing has nothing to finish or undo, so it still expires.
//!
//! Steps are separate objects, so the job stores both facts whenever a delivery ends.

use std::sync::Arc;

use crate::commit::Commit;
use crate::release::Feature;
use crate::rules::queues::job::max_attempts;
use crate::rules::queues::steps::open;
use crate::state::Machine;
use crate::tables::schema::{IdempotencyRecord, Job, ObjectKey};

impl Job {
    pub(super) fn remove_time_to_live(&mut self) {
        if let Some(options) = self.options.as_mut().filter(|options| options.ttl_ms > 0) {
            Arc::make_mut(options).ttl_ms = 0;
        }
    }

    /// Gives the job all its attempts back.
    pub(super) fn reset_attempts(&mut self) {
        self.attempt = 0;
        if self.uncounted_attempts() > 0 {
            self.steps_mut().uncounted_attempts = 0;
        }
    }
}

impl Machine {
    /// Whether the job has a time to live that depends on what its steps have done.
    pub(super) fn tracks_expiry(&self, job: &Job) -> bool {
        let has_ttl = job.options.as_ref().is_some_and(|options| options.ttl_ms > 0);
        has_ttl && self.has(Feature::ExpiryWithoutEffect)
    }
}

impl Commit<'_> {
    /// Counts the finished steps at the end of a delivery. Returns whether that delivery is an
    /// attempt that does not count.
    pub(super) fn count_progress(&self, job_key: &ObjectKey, job: &mut Job, failed: bool) -> bool {
        let steps = job.steps().filter(|_| self.m.has(Feature::UncountedAttempts));
        let Some(before) = steps.map(|steps| steps.finished) else { return false };

        self.meter.charge_reads(job.step_count() as _);
        let records = self.m.step_records(job_key, job);
        let finished = records.iter().filter(|(_, step)| open(step).is_none()).count() as u8;
        if finished <= before {
            return false;
        }

        let is_uncounted =
            failed && max_attempts(job, &self.queue(&self.queue_of(job)).settings) > 1;
        let steps = job.steps_mut();
        steps.finished = finished;
        steps.uncounted_attempts += u8::from(is_uncounted);
        is_uncounted
    }

    /// Decides again whether the job's time to live applies. Returns whether that has changed.
    pub(super) fn update_expiry(&self, job_key: &ObjectKey, job: &mut Job) -> bool {
        let steps = job.steps().filter(|_| self.m.tracks_expiry(job));
        let Some(could_expire) = steps.map(|steps| steps.can_expire) else { return false };

        self.meter.charge_reads(job.step_count() as _);
        let records = self.m.step_records(job_key, job);
        let has_effect = records.iter().any(|(_, step)| self.m.may_have_had_effect(step));

        // Steps run in order. So a lost attempt has done nothing if someone has checked the first.
        let is_checked = |step: &IdempotencyRecord| open(step).is_some_and(|step| step.is_settled);
        let is_in_doubt =
            job.lost_since().is_some() && !records.first().is_some_and(|(_, it)| is_checked(it));

        let can_expire = !has_effect && !is_in_doubt;
        if can_expire != could_expire {
            job.steps_mut().can_expire = can_expire;
        }
        can_expire != could_expire
    }
}
