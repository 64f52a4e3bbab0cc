//! The idempotency records that a job's handler uses with `once`.
//!
//! Unlike a step, such a record is not the job's own: other callers may share it, and it expires by
//! its own retention. A handler may also use thousands. So the job keeps only two facts:
//!
//! - Whether any of them has had an effect, or may have had one. The job is then evidence of
//!   half-finished work, like one with a step: see `dead_letters.rs`.
//! - When the first of them may expire. From then on, running the job could repeat that effect.
//!
//! Both err on the side of caution: a later decision or a longer retention changes neither. After
//! that time, a redrive must be forced. A job that was redriven earlier must begin by then.
//!
//! A job whose `once` comes too late for `RETRY` waits for the decision, and uses no attempt.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::schema::{
    IdempotencyRecord, Job, JobState, NEEDS_DECISION, ObjectKey, PauseCause, RecordState,
    RedriveDeadline, UsedRecords,
};
use crate::types::LogTime;

impl Job {
    pub(super) fn used_records(&self) -> Option<UsedRecords> {
        self.options.as_ref()?.used_records
    }

    pub(super) fn may_have_expired_records(&self, now: LogTime) -> bool {
        self.used_records().is_some_and(|used| used.kept_until <= now)
    }

    /// Lets a redriven job begin only while its records last, unless the redrive is forced.
    pub(super) fn set_redrive_deadline(&mut self, machine: &Machine, is_forced: bool) {
        let Some(used) = self.used_records() else { return };
        let at = machine.age().plus(used.kept_until.0.saturating_sub(machine.stamp.0));
        let redrive = (!is_forced).then_some(RedriveDeadline { token: self.token, at });
        self.set_used_records(Some(UsedRecords { redrive, ..used }));
    }

    /// Whether a `once` of the latest delivery came too late to repeat its work.
    pub(super) fn has_refused_once(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.refused_delivery == Some(self.token))
    }

    pub(super) fn awaits_once(&self) -> bool {
        self.state.index() == NEEDS_DECISION && self.has_refused_once() && !self.is_stopped()
    }

    fn set_used_records(&mut self, used: Option<UsedRecords>) {
        Arc::make_mut(self.options.get_or_insert_default()).used_records = used;
    }
}

impl Commit<'_> {
    /// Counts a call of the job's handler whose work is done, or may be.
    pub(in crate::rules) fn add_used_record(&mut self, job: JobId, kept_until: LogTime) {
        self.change_used_records(job, |used| {
            let used = used.unwrap_or(UsedRecords { calls: 0, kept_until, redrive: None });
            let calls = used.calls.saturating_add(1);
            Some(UsedRecords { calls, kept_until: kept_until.min(used.kept_until), ..used })
        });
    }

    /// Takes back a call whose attempt has had no effect.
    pub(in crate::rules) fn remove_used_record(&mut self, job: JobId) {
        self.change_used_records(job, |used| {
            let used = used.filter(|used| used.calls > 1)?;
            Some(UsedRecords { calls: used.calls - 1, ..used })
        });
    }

    /// Lets the failure of a job's running delivery wait for a decision. Returns whether that has
    /// changed the job.
    pub(in crate::rules) fn note_refused_once(&mut self, id: JobId) -> bool {
        let key = id.key(self.txn.namespace);
        let is_new =
            |job: &&Job| matches!(job.state, JobState::Leased(_)) && !job.has_refused_once();
        let Some(mut job) = self.object::<Job>(&key).filter(is_new).cloned() else { return false };

        Arc::make_mut(job.options.get_or_insert_default()).refused_delivery = Some(job.token);
        self.put_object(&key, job);
        true
    }

    /// Ends the pause of the job that has begun this record's last attempt, if it waits for a
    /// decision. Any other job finds the decision at its next check.
    pub(super) fn wake_job_of_once(&mut self, key: &ObjectKey) {
        let state = self.object::<IdempotencyRecord>(key).map(|record| &record.state);
        let Some(RecordState::Open(open)) = state else { return };
        let Some(job_key) = open.parent.map(|id| id.key(key.namespace())) else { return };

        if let Some(job) = self.object::<Job>(&job_key).filter(|job| job.awaits_once()) {
            let state = JobState::Paused { cause: PauseCause::Decision, until: self.m.age() };
            self.put_object(&job_key, Job { state, ..job.clone() });
        }
    }

    fn change_used_records(
        &mut self,
        id: JobId,
        change: impl FnOnce(Option<UsedRecords>) -> Option<UsedRecords>,
    ) {
        let key = id.key(self.txn.namespace);
        let job = self.object::<Job>(&key).filter(|_| self.m.has(Feature::OnceOfJobs));
        let Some(job) = job.filter(|job| job.can_run_again()) else { return };

        let used = change(job.used_records());
        if used != job.used_records() {
            let mut job = job.clone();
            job.set_used_records(used);
            self.put_object(&key, job);
        }
    }
}
