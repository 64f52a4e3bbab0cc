//! Cleanups: the job that follows a job's bad end, for example to refund it.
//!
//! A queue can name a cleanup queue. The commit in which a job spends its attempts, is rejected,
//! expires or is cancelled then enqueues its cleanup. Any other death stays retryable, because a
//! bad deployment must not refund a thousand orders. A cleanup has no cleanup itself.
//!
//! A job with a cleanup is final: retrying it would pay what was refunded. Until the cleanup has
//! ended, the job keeps its steps, its values and its key, and nothing removes it.
//! `step_outcomes.rs` shows them to the cleanup, which is not delivered while a step runs.
//!
//! A worker that was thought lost may still report a success. Before the cleanup's first delivery,
//! that makes the job done and withdraws the cleanup. Afterwards, it makes both of them dead
//! letters, so that a person looks at what they have done.
//!
//! # Limits
//!
//! The end of a job is never refused. So a cleanup ignores `jobs_max`, takes over its job's
//! payload, and uses memory that the job has reserved. Jobs that are older than the setting have no
//! such reserve. Their cleanups must fit when the setting is made, but may no longer fit later.
//!
//! A restore to a time before the job's end revives the job, whatever its cleanup has done since.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, RuleErrorCode, text};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::queues::finish::JobOutcome;
use crate::rules::queues::ordering::Placement;
use crate::rules::queues::steps::{is_unresolved, open, step_name};
use crate::state::Machine;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    AttemptPhase, CLEANED_UP, CLEANUP_RESERVED_BYTES, CleanupCause, CleanupLink, DEAD, DONE,
    DueTime, EndedJob, IdempotencyRecord, Job, JobEnd, JobOptions, JobState, ObjectKey, PauseCause,
    Queue, READY,
};
use crate::types::{NamespaceId, Revision};

/// How often a cleanup checks whether the steps of its job have ended.
const STEP_CHECK_MS: u64 = 1_000;

impl Job {
    pub(super) fn set_cleanup_link(&mut self, link: Option<CleanupLink>) {
        Arc::make_mut(self.options.get_or_insert_default()).cleanup = link;
    }
}

// ---- The start ----

impl Commit<'_> {
    /// The queue that gets a cleanup if this job of `queue` ends badly.
    pub(super) fn cleanup_queue(&self, queue: &ObjectKey, job: &Job) -> Option<ObjectKey> {
        let name = self.queue(queue).settings.cleanup.as_ref()?;
        let is_cleanup = job.ended_job().is_some();
        (!is_cleanup).then(|| ObjectKey::of::<Queue>(queue.namespace(), name.as_bytes()))
    }

    /// Refuses a first cleanup queue unless the cleanups of the existing jobs would fit. Beyond the
    /// memory limit, their steps would be refused, and they could never finish.
    pub(super) fn check_room_for_cleanups(&self, queue: &Queue) -> Result<(), RuleError> {
        let Some(queued) = self.jobs_of_queue(queue.number) else { return Ok(()) };
        let jobs = queued.counts[..DONE].iter().sum::<u64>();
        let bytes = jobs * CLEANUP_RESERVED_BYTES as u64;
        if jobs == 0 || self.m.has_capacity(self.txn.namespace, Tier::Traffic, bytes) {
            return Ok(());
        }

        let reason = format!(
            "the cleanups of this queue's {jobs} jobs could need {bytes} more bytes of memory: let \
             the queue drain first, or raise the limit"
        );
        Err(RuleError::new(RuleErrorCode::Quota, reason))
    }

    /// Stores a job that has just ended, and enqueues its cleanup. `busy_ms` is the time for which
    /// the job's worker may still be running.
    pub(super) fn start_cleanup(
        &mut self,
        job_key: &ObjectKey,
        mut job: Job,
        cause: CleanupCause,
        queue: &ObjectKey,
        busy_ms: u64,
    ) {
        // No attempt will repeat an interrupted step, so its outcome needs a decision.
        for (_, key) in self.m.step_keys(job_key, &job) {
            let step = self.object::<IdempotencyRecord>(&key).filter(|step| is_unresolved(step));
            if let Some(step) = step {
                self.put_object(&key, step.clone().without_retry());
            }
        }

        self.ensure_queue(queue);
        let id = self.next_job_id();
        let mut cleanup = self.new_cleanup(job_key, &job, cause, queue);
        cleanup.state = match busy_ms {
            0 => self.ready_state(queue, id, &cleanup, Placement::Back),
            _ => JobState::Scheduled(DueTime::After(self.m.age().plus(busy_ms))),
        };
        self.put_object(&id.key(queue.namespace()), cleanup);

        // A job that was dead before has left its key to a record, and now takes it back.
        self.revive_job_key(job_key);
        job.set_cleanup_link(Some(CleanupLink::Open(id)));
        job.truncate_payload();
        job.close_waits(self.m.moment());
        if !self.m.has(Feature::CleanupsOfWaits) {
            job.truncate_values();
        }
        self.put_ended_job(job_key, job);

        self.serve_queue(queue, None);
    }

    fn new_cleanup(
        &self,
        job_key: &ObjectKey,
        job: &Job,
        cause: CleanupCause,
        queue: &ObjectKey,
    ) -> Job {
        let id = JobId::of_key(job_key);

        // A job with a key may be the repeat of one that a restore has lost entirely.
        let is_from_backup = Revision(id.revision) < self.m.lost_period_end();
        let may_be_repeat = job.work_key().is_some() && job.enqueued < self.m.recovery.settle_until;
        let ended = EndedJob {
            id,
            key: job.shown_key().unwrap_or_default().into(),
            effect_key: job.effect_key(id, self.m).into(),
            cause,
            may_have_lost_steps: is_from_backup || may_be_repeat || job.lost_since().is_some(),
            awaited_step: Box::default(),
            begun_steps: job.step_count() as u32,
        };

        let mut options =
            JobOptions { cleanup: Some(CleanupLink::Of(Box::new(ended))), ..JobOptions::default() };
        if let Some(first) = &job.options {
            options.lost_since = first.lost_since;
            options.tenant.clone_from(&first.tenant);
            options.headers.clone_from(&first.headers);
            options.traceparent.clone_from(&first.traceparent);
            options.tracestate.clone_from(&first.tracestate);
        }

        Job {
            rank: job.rank,
            options: Some(Arc::new(options)),
            ..self.new_job(self.queue(queue).number, job.payload.clone())
        }
    }

    /// Stores a job that has a cleanup. It may now block its group, or no longer do so.
    pub(super) fn put_ended_job(&mut self, job_key: &ObjectKey, job: Job) {
        let queue = self.queue_of(&job);
        let group = job.group().cloned();
        self.put_object(job_key, job);

        if let Some(group) = group {
            self.advance_group(&queue, &group, None);
            self.serve_queue(&queue, Some(&group));
        }
    }

    /// The state of a cleanup that cannot begin, because a step of its job is running.
    pub(super) fn pause_for_running_steps(
        &self,
        namespace: NamespaceId,
        cleanup: &Job,
    ) -> Option<JobState> {
        let (_, job) = self.m.job_before_cleanup(namespace, cleanup)?;
        self.meter.charge_reads(job.step_count() as _);

        let is_running = !self.m.running_steps_before(namespace, cleanup).is_empty();
        let until = self.m.age().plus(STEP_CHECK_MS);
        is_running.then_some(JobState::Paused { cause: PauseCause::Snooze, until })
    }

    /// Takes back the ready cleanup of this job, if a late heartbeat has revived one of its steps.
    pub(in crate::rules) fn postpone_cleanup_of(&mut self, job: JobId) {
        let namespace = self.txn.namespace;
        let Some(id) = self.object(&job.key(namespace)).and_then(Job::open_cleanup) else { return };

        let key = id.key(namespace);
        if let Some(cleanup) = self.object::<Job>(&key)
            && cleanup.state.index() == READY
            && let Some(state) = self.pause_for_running_steps(namespace, cleanup)
        {
            self.put_object(&key, Job { state, ..cleanup.clone() });
        }
    }
}

// ---- The end ----

impl Commit<'_> {
    /// Lets go of the job before a cleanup that is done, is cancelled, or is being deleted. Does
    /// nothing for any other job.
    pub(super) fn end_cleanup(&mut self, namespace: NamespaceId, cleanup: &Job) {
        let Some((job_key, job)) = self.m.job_before_cleanup(namespace, cleanup) else { return };
        let (Some(id), Some(end)) = (job.open_cleanup(), job.state.finished()) else { return };

        // If a cleanup is deleted, even a cancelled job must show that it is left halfway.
        let is_dead = job.state.index() == DEAD || !cleanup.is_final();

        // The job's retention begins now. A job that has run stays as long as a dead one, so that a
        // late success is noticed.
        let queue = self.queue_of(job);
        let retention_ms = self.job_retention_ms(&queue, job, is_dead || job.token != Revision(0));
        let end = Arc::new(JobEnd {
            remove_at: self.m.stamp.plus(retention_ms),
            steps: self.m.step_summaries(&job_key, job),
            ..end.clone()
        });

        let is_done = cleanup.state.index() == DONE;
        let needs_person = !is_done || *end.reason == *texts::SUCCEEDED_TOO_LATE;
        let state = match (is_dead, needs_person) {
            (true, true) => JobState::Dead(end),
            (true, false) => JobState::CleanedUp(end),
            (false, _) => JobState::Cancelled(end),
        };
        let mut job = Job { state, ..job.clone() };
        job.set_cleanup_link(Some(CleanupLink::Over { id, is_done }));

        self.forget_steps(&job_key, &job);
        job.clear_steps();
        job.truncate_values();
        self.record_run(&queue, JobId::of_key(&job_key), &job, job.state.index());

        // The key must not say `DEAD`, which lets a job that a restore has lost be enqueued again.
        if is_dead {
            self.end_job_key(&job_key, &job, CLEANED_UP, retention_ms);
        } else {
            self.end_job_key(&job_key, &job, job.state.index(), 0);
        }
        self.put_ended_job(&job_key, job);
    }

    /// The job's cleanup, if it cannot have begun and was not stopped. A restore may have lost a
    /// delivery.
    pub(super) fn undelivered_cleanup(&self, job: &Job) -> Option<(ObjectKey, &Job)> {
        let id =
            job.open_cleanup().filter(|id| Revision(id.revision) > self.m.lost_period_end())?;
        let key = id.key(self.txn.namespace);
        let cleanup = self.object::<Job>(&key)?;

        let is_waiting = cleanup.token == Revision(0) && cleanup.state.finished().is_none();
        is_waiting.then_some((key, cleanup))
    }

    /// Removes the cleanup of a job that has succeeded after all. Returns false if it is too late,
    /// or if an unread value keeps the job from being done.
    pub(super) fn withdraw_cleanup(&mut self, job: &mut Job) -> bool {
        let Some((key, cleanup)) = self.undelivered_cleanup(job) else { return false };
        if job.missed_value().is_some() {
            return false;
        }

        job.payload = cleanup.payload.clone();
        job.set_cleanup_link(None);
        self.remove_object(&key);
        true
    }

    /// Makes a job a dead letter again, because both its work and its cleanup may have had effects.
    /// An unfinished cleanup becomes one too, so it begins no further step.
    pub(super) fn report_success_after_cleanup(&mut self, job_key: &ObjectKey, mut job: Job) {
        let Some(end) = job.state.finished() else { return };
        let retention_ms = self.queue(&self.queue_of(&job)).settings.dead_retention_ms();

        job.state = JobState::Dead(Arc::new(JobEnd {
            reason: texts::SUCCEEDED_TOO_LATE.into(),
            remove_at: self.m.stamp.plus(retention_ms),
            ..end.clone()
        }));
        let cleanup = job.open_cleanup();
        self.put_ended_job(job_key, job);

        if let Some(id) = cleanup
            && let Some(cleanup) = self.object::<Job>(&id.key(job_key.namespace()))
            && cleanup.state.finished().is_none()
        {
            let queue = self.queue_of(cleanup);
            self.finish_job(&queue, id, cleanup.clone(), JobOutcome::Stuck(texts::CLEANUP_STOPPED));
            self.serve_queue(&queue, None);
        }
    }
}

// ---- Reads ----

impl Machine {
    /// The job that `cleanup` cleans up after. It exists for as long as the cleanup can run.
    pub(super) fn job_before_cleanup(
        &self,
        namespace: NamespaceId,
        cleanup: &Job,
    ) -> Option<(ObjectKey, &Job)> {
        let key = cleanup.ended_job()?.id.key(namespace);
        let job = self.objects.get(&key)?;
        Some((key, job))
    }

    /// The names of the running steps of the job before this cleanup.
    pub(super) fn running_steps_before(
        &self,
        namespace: NamespaceId,
        cleanup: &Job,
    ) -> Vec<String> {
        let Some((key, job)) = self.job_before_cleanup(namespace, cleanup) else {
            return Vec::new();
        };

        let mut steps = self.step_records(&key, job);
        steps
            .retain(|(_, step)| open(step).is_some_and(|open| open.phase == AttemptPhase::Running));
        steps.iter().map(|(name, _)| step_name(&name.key).to_owned()).collect()
    }

    pub(super) fn cleanup_message(
        &self,
        namespace: NamespaceId,
        job: &Job,
    ) -> Option<v1::JobCleanup> {
        let (id, state) = match job.cleanup_link()? {
            CleanupLink::Open(id) => {
                (id, self.objects.get::<Job>(&id.key(namespace))?.state.name())
            }
            CleanupLink::Over { id, is_done: true } => (id, "done"),
            CleanupLink::Over { id, is_done: false } => (id, "cancelled"),
            CleanupLink::Reserved | CleanupLink::Of(_) => return None,
        };
        Some(v1::JobCleanup { id: id.to_string(), state: state.to_owned() })
    }

    pub(super) fn ended_job_message(
        &self,
        namespace: NamespaceId,
        cleanup: &Job,
    ) -> Option<Box<v1::EndedJob>> {
        let ended = cleanup.ended_job()?;
        let cause = match ended.cause {
            CleanupCause::AttemptsSpent => "attempts-spent",
            CleanupCause::Rejected => "rejected",
            CleanupCause::Expired => "expired",
            CleanupCause::Cancelled => "cancelled",
        };
        let mut message = Box::new(v1::EndedJob {
            id: ended.id.to_string(),
            cause: cause.to_owned(),
            effect_key: ended.effect_key.to_string(),
            may_have_run: true,
            ..Default::default()
        });

        let Some((_, job)) = self.job_before_cleanup(namespace, cleanup) else {
            return Some(message);
        };
        let reason = match job.state.finished() {
            Some(end) if ended.cause == CleanupCause::Cancelled => &end.reason,
            _ => job.last_error(),
        };
        let steps = job.steps().into_iter().flat_map(|steps| &steps.names);
        let steps = steps.take(ended.begun_steps as usize);

        message.queue = text(self.objects.indexes.jobs.name(job.queue)?.name());
        message.reason = reason.to_owned();
        message.steps = steps.map(|name| name.to_string()).collect();
        message.may_have_run = job.token != Revision(0) || ended.may_have_lost_steps;
        Some(message)
    }
}
