//! Dead letters that need care: those that have had an effect, and those that were overtaken.
//!
//! A dead job with a done or unknown step or `once` is evidence of half-finished work, such as a
//! charge without an order. So it *stays* until someone retries, cancels or deletes it, unless its
//! cleanup is done or its queue sets a retention itself. It keeps its deadline, at which the job
//! and its key are renewed, so a later decision or setting still lets it expire.
//!
//! A dead job is *overtaken* if a later job of its group is done or under way. A redrive would run
//! it after that job, and might undo its work with older data.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::RuleError;
use crate::entry::texts;
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::queue_settings::default_settings;
use crate::tables::schema::{
    CLEANED_UP, DEAD, IdempotencyRecord, Job, JobEnd, JobState, ObjectKey, Queue,
};

/// How many dead jobs one success marks as overtaken. Each mark also covers all older jobs.
const MARKED_MAX: usize = 100;

/// The states of a step that has had its effect, or may have had it.
const STATES_WITH_EFFECT: [&str; 5] =
    ["completed", "skipped", "running", "abandoned", "needs-reconcile"];

impl Machine {
    /// Whether a step is done, or may be.
    pub(super) fn may_have_had_effect(&self, step: &IdempotencyRecord) -> bool {
        step.state_at(self.stamp).is_some_and(|state| STATES_WITH_EFFECT.contains(&state))
    }

    /// Whether a job has a done or unknown step or `once`. A cleanup also answers for the job
    /// before it.
    pub(super) fn has_had_effect(&self, job_key: &ObjectKey, job: &Job) -> bool {
        let records = self.step_records(job_key, job);
        let of_records = records.iter().filter_map(|(_, step)| step.state_at(self.stamp));
        let summaries = job.state.finished().into_iter().flat_map(|end| &end.steps);
        let mut states = of_records.chain(summaries.map(|step| &*step.state));

        let ended = self.job_before_cleanup(job_key.namespace(), job);
        job.used_records().is_some()
            || states.any(|state| STATES_WITH_EFFECT.contains(&state))
            || ended.is_some_and(|(key, ended)| self.has_had_effect(&key, ended))
    }

    /// Whether a job is dead, and does not expire.
    pub(super) fn stays_dead(&self, job_key: &ObjectKey, job: &Job) -> bool {
        let JobState::Dead(end) = &job.state else { return false };
        let queue = self.objects.indexes.jobs.name(job.queue).and_then(|key| self.objects.get(key));
        let is_late_success = *end.reason == *texts::SUCCEEDED_TOO_LATE;

        self.has(Feature::DeadJobsStay)
            && !queue.is_some_and(Queue::has_own_dead_retention)
            && (is_late_success || self.has_had_effect(job_key, job))
    }

    /// A queue's settings as callers see them. The default retention of dead jobs is left out,
    /// because a caller that writes the settings back would make every dead job expire.
    pub(super) fn shown_settings(&self, queue: &Queue) -> v1::QueueSettings {
        let mut settings = queue.settings.clone();
        if self.has(Feature::DeadJobsStay) && !queue.has_own_dead_retention() {
            settings.dead_retention_ms = None;
        }
        settings
    }
}

impl Job {
    /// Whether the job is unfinished, or dead.
    pub(super) fn can_run_again(&self) -> bool {
        self.state.finished().is_none() || self.state.index() == DEAD
    }
}

impl Queue {
    fn has_own_dead_retention(&self) -> bool {
        self.sets_dead_retention
            || self.settings.dead_retention_ms != default_settings().dead_retention_ms
    }
}

impl Commit<'_> {
    /// Keeps a dead job and its key for another period.
    pub(super) fn renew_dead_job(&mut self, job_key: &ObjectKey, mut job: Job) {
        let retention_ms = self.job_retention_ms(&self.queue_of(&job), &job, true);
        let JobState::Dead(end) = &mut job.state else { return };
        Arc::make_mut(end).remove_at = self.m.stamp.plus(retention_ms);

        // Before a late success, the job may have passed its key on to a newer one.
        if *end.reason != *texts::SUCCEEDED_TOO_LATE
            && let Some(key) = job.idempotency_key()
        {
            self.erase_record(&key.record_key(job_key.namespace()));
            let state = if job.has_cleanup() { CLEANED_UP } else { DEAD };
            self.end_job_key(job_key, &job, state, retention_ms);
        }
        self.put_object(job_key, job);
    }

    /// Refuses a deletion if one of these jobs has had an effect, and has not finished.
    pub(super) fn check_no_effect_is_forgotten(
        &mut self,
        ids: impl IntoIterator<Item = JobId>,
    ) -> Result<(), RuleError> {
        for id in ids {
            let job_key = id.key(self.txn.namespace);
            let Some(job) = self.object::<Job>(&job_key) else { continue };
            self.meter.charge_reads((1 + job.step_count()) as _);

            if job.can_run_again() && self.m.has_had_effect(&job_key, job) {
                let reason = format!(
                    "job {id} is {}, and has a step or a `once` that is done or may be: retry such \
                     jobs, cancel them with `tenure queue cancel`, or force the deletion",
                    job.state.name()
                );
                return Err(RuleError::conflict(&id.to_string(), reason).fact("job", id));
            }
        }
        Ok(())
    }

    /// Marks the dead jobs that a job has overtaken by its success.
    pub(super) fn mark_overtaken(&mut self, queue: &ObjectKey, id: JobId, job: &Job) {
        let group = job.group().and_then(|name| self.jobs_of_queue(job.queue)?.group(name));
        let Some(group) = group.filter(|_| self.m.has(Feature::OvertakenJobs)) else { return };

        let overtaken: Vec<_> = group.unmarked_dead_before(id).take(MARKED_MAX).collect();
        for id in overtaken {
            let job_key = id.key(queue.namespace());
            let Some(job @ Job { state: JobState::Dead(end), .. }) = self.object(&job_key) else {
                continue;
            };
            let state = JobState::Dead(Arc::new(JobEnd { is_overtaken: true, ..(**end).clone() }));
            self.put_object(&job_key, Job { state, ..job.clone() });
        }
    }

    pub(super) fn was_overtaken(&self, id: JobId, job: &Job) -> bool {
        let group = job.group().and_then(|name| self.jobs_of_queue(job.queue)?.group(name));
        self.m.has(Feature::OvertakenJobs) && group.is_some_and(|group| group.has_overtaken(id))
    }
}
