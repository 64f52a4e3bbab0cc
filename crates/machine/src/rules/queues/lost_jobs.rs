//! Jobs that have run in a lost period, as their operator reports.
//!
//! A job that had finished becomes done, or leaves a key that matches every payload.
//!
//! A job that had only begun, or got further, continues. Each step without an outcome then gets a
//! lost attempt when the handler reaches it, so it needs `settle` or a decision. `RETRY` repeats it
//! instead if the job has its old effect keys, and the period of `RETRY` has not passed since the
//! backup. `SKIP` does not apply, because most of these steps have never begun.
//!
//! At a patch, the lost attempt may have taken the other branch, which has another name for the
//! same work. And a job without a key gets new effect keys. Neither `RETRY` nor `settle` would find
//! the effect then, so a person must decide.
//!
//! Its cleanup inherits the doubt. A lost cleanup itself cannot be marked, because its job would
//! still run again.

use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1::{
    BackupMarkDoneRequest as MarkDone, IdempotencyBeginRequest as Begin, OnUnknown,
};

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::entry::texts;
use crate::rules::marks::Marked;
use crate::rules::queues::finish::JobOutcome;
use crate::rules::queues::job::{check_queue_name, job_id};
use crate::rules::queues::selector::JobSelector;
use crate::rules::queues::steps::{open, step_name};
use crate::rules::work_keys::{ANY_CONTENT, MARK, WorkEnd, check_key};
use crate::tables::schema::{
    AttemptPhase, DEAD, DONE, IdempotencyRecord, Job, ObjectKey, OpenRecord, Queue, RecordState,
    RecordTombstone, RetryPeriod, WorkKey,
};
use crate::types::Revision;

/// The lease of a lost attempt. Zero would stand for a decision that has been made.
pub(super) const LOST_LEASE_MS: u64 = 1;

pub(in crate::rules) fn check_marked_job(mark: &MarkDone, key: &str) -> Result<(), RuleError> {
    check_queue_name("queue", &mark.queue)?;
    if mark.by_id {
        return job_id("keys", key).map(drop);
    }
    ensure(!key.is_empty(), "keys", "a key cannot be empty")?;
    check_key(key, None)
}

/// Whether the step's last known attempt did nothing, and nobody has checked for a later one.
fn is_undecided_release(step: &OpenRecord) -> bool {
    step.phase == AttemptPhase::Released && !step.is_settled
}

impl Commit<'_> {
    pub(in crate::rules) fn mark_job(
        &mut self,
        mark: &MarkDone,
        key: &str,
    ) -> Result<Marked, RuleError> {
        let selector = match mark.by_id {
            true => JobSelector::Id(job_id("keys", key)?),
            false => JobSelector::Key { queue: &mark.queue, key },
        };
        let (id, job) = match self.selected_job(selector) {
            Ok(found) => found,
            Err(refusal) => return self.mark_unknown_job(mark, key, refusal),
        };

        // The caller's permission is for the queue.
        let queue = self.queue_of(&job);
        if mark.by_id && queue.name() != mark.queue.as_bytes() {
            return Ok(Marked::Missing);
        }
        if job.is_final() {
            return Ok(Marked::Ended);
        }

        if mark.partly {
            self.doubt_steps_of(id);
        } else {
            let group = job.group().cloned();
            self.finish_job(&queue, id, job, JobOutcome::DoneWithoutResult);
            self.trim_done(&queue);
            self.serve_queue(&queue, group.as_deref());
        }
        Ok(Marked::Unfinished)
    }

    /// Leaves a key for a job that the cluster does not have, as `refusal` has said.
    fn mark_unknown_job(
        &mut self,
        mark: &MarkDone,
        key: &str,
        refusal: RuleError,
    ) -> Result<Marked, RuleError> {
        let namespace = self.txn.namespace;
        match refusal.code {
            RuleErrorCode::NotFound => {}
            // The key of a dead job that a restore has lost is free.
            RuleErrorCode::ResultNotRetained => {
                let lookups = &self.txn.lookups;
                let (_, state) = self.m.job_with_key(namespace, &mark.queue, key, lookups)?;
                if state != Some(DEAD as u32) {
                    return Ok(Marked::Ended);
                }
            }
            _ => return Err(refusal),
        }
        self.check_is_no_cleanup(&mark.queue, key)?;
        if mark.by_id || mark.partly {
            return Ok(Marked::Missing);
        }

        let mut work_key = WorkKey::in_queue(&mark.queue, key).expect("the key is not empty");
        work_key.fingerprint = ANY_CONTENT;
        work_key.retention_ms = mark.retention_ms.unwrap_or(work_key.retention_ms);

        let JobId { revision, index } = self.next_job_id();
        let end = WorkEnd { revision: Revision(revision), index, state: DONE as u32 };
        self.end_work(namespace, &work_key, end, 0, MARK.into());
        Ok(Marked::Added)
    }

    /// Refuses a lost job in a queue of cleanups.
    pub(super) fn check_is_no_cleanup(&self, queue: &str, key: &str) -> Result<(), RuleError> {
        let queues = self.m.objects.list::<Queue>(self.txn.namespace, b"", Bound::Unbounded);
        let mut queues = self.meter.scan(queues);
        if !queues.any(|(_, other)| other.settings.cleanup.as_deref() == Some(queue)) {
            return Ok(());
        }

        let reason = format!(
            "`{queue}` is a cleanup queue, and has no cleanup for `{key}`, so its job would run \
             again. Mark that job in its own queue instead: as done if the cleanup has finished. \
             Otherwise, mark it as partly done, and cancel it"
        );
        Err(RuleError::conflict(key, reason))
    }

    /// Notes that a job may have run steps that have left no trace.
    pub(super) fn doubt_steps_of(&mut self, id: JobId) {
        let key = id.key(self.txn.namespace);
        let Some(mut job) = self.object::<Job>(&key).filter(|job| !job.is_final()).cloned() else {
            return;
        };

        let since = self.m.lost_since();
        let lost_since = &mut Arc::make_mut(job.options.get_or_insert_default()).lost_since;
        *lost_since = Some(lost_since.map_or(since, |earlier| earlier.min(since)));
        self.update_expiry(&key, &mut job);
        self.put_object(&key, job);
    }

    /// Gives a step of such a job a lost attempt, unless its outcome is known or already in doubt.
    pub(super) fn doubt_step(&mut self, id: JobId, key: &ObjectKey, begin: &Begin) {
        let Some(job) = self.object::<Job>(&id.key(key.namespace())) else { return };
        let Some(lost_since) = job.lost_since() else { return };

        let mut record = self.lost_attempt(texts::ATTEMPT_RESTORED, self.m.stamp);
        match self.object::<IdempotencyRecord>(key) {
            Some(known) if open(known).is_some_and(is_undecided_release) => {
                record = IdempotencyRecord { state: record.state, ..known.clone() };
            }
            // An operator has deleted the step, so that it runs again.
            None if self.object::<RecordTombstone>(&key.sibling::<RecordTombstone>()).is_none() => {
                record.set_first_request(begin);
                // This commit's own token is for the repeat, which it may grant.
                record.attempt = self.m.revision;
            }
            _ => return,
        }

        let RecordState::Open(open) = &mut record.state else { return };
        open.job = Some(Box::new(self.step_owner(id)));
        open.lease_ms = LOST_LEASE_MS;

        if begin.on_unknown() == OnUnknown::Retry && self.has_old_effect_keys(id, job) {
            open.phase = AttemptPhase::Abandoned;
            open.on_unknown = OnUnknown::Retry;
            let period = self.m.next_retry_period(None, begin);
            open.retry_period = period.map(|it| RetryPeriod { began_wall: lost_since, ..it });
        }

        self.put_object(key, record);
        self.keeps_changes = self.alone;
    }

    /// Keeps `settle` from looking a lost attempt up under an effect key that it may not have had.
    pub(super) fn check_can_settle(
        &self,
        id: JobId,
        key: &ObjectKey,
        begin: &Begin,
    ) -> Result<(), RuleError> {
        let is_lost = |step: &OpenRecord| {
            step.lease_ms == LOST_LEASE_MS && step.phase == AttemptPhase::NeedsReconcile
        };
        if !begin.has_settle || !self.object(key).and_then(open).is_some_and(is_lost) {
            return Ok(());
        }
        let job = self.object::<Job>(&id.key(key.namespace()));
        if job.is_none_or(|job| job.lost_since().is_none() || self.has_old_effect_keys(id, job)) {
            return Ok(());
        }

        // A client only asks `settle` after NEEDS_RECONCILE.
        let name = step_name(&begin.key);
        let reason = format!(
            "step `{name}` may have run in the period that a restore has lost, under another effect \
             key, which `settle` would not find: check whether it did, and decide with `tenure job \
             reconcile {id}`"
        );
        Err(RuleError::new(RuleErrorCode::InFlight, reason).fact("step", name))
    }

    fn has_old_effect_keys(&self, id: JobId, job: &Job) -> bool {
        !self.replaces_keyless_job(id, job) && job.patches().is_empty()
    }

    /// Whether an operator has added this job for a lost one, whose effect key it cannot have.
    pub(super) fn replaces_keyless_job(&self, id: JobId, job: &Job) -> bool {
        let is_new = Revision(id.revision) >= self.m.lost_period_end();
        job.lost_since().is_some() && job.work_key().is_none() && is_new
    }
}
