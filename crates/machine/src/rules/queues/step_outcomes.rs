//! What a cleanup learns about a step of its job: a value, a failure, or that it had no effect.
//!
//! "No effect" needs proof: the step never began, every attempt did nothing, or someone has decided
//! so. Anything else is unknown, whatever the step's policy was. That includes a skipped step, and
//! a step that may have begun in the period that a restore has lost. It also includes every step of
//! a job that has failed or crashed without beginning any, because its handler may use none.
//!
//! An unknown outcome becomes a record that needs a decision, like that of any other step. The
//! cleanup's `settle` function or a person makes it, and every later attempt of the cleanup gets
//! the same outcome. Only the step's own late result overrules "no effect", and that stops the
//! cleanup.
//!
//! A cleanup can also read the values that were sent to its job.

use tenure_wire::tenure::v1::{self, OnUnknown};

use crate::commit::Commit;
use crate::entry::command::{JobId, Receipt, RecordName};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::idempotency::{RETENTION_DEFAULT_MS, running};
use crate::rules::queues::lost_jobs::LOST_LEASE_MS;
use crate::rules::queues::steps::{
    KEPT_WITH_JOB_MS, NOTE_START, is_step_name, is_unresolved, may_be_disproved, open,
};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::schema::{
    AttemptPhase, CleanupCause, CleanupLink, EndedJob, IdempotencyRecord, Job, ObjectKey,
    OpenRecord, RecordState, RecordTombstone, STEP_SCOPE_PREFIX,
};
use crate::types::{LogTime, NamespaceId, Revision};

/// A step that a cleanup asks about.
struct EndedStep<'a> {
    job: EndedJob,
    name: &'a str,
    record_name: RecordName,
    key: ObjectKey,
}

impl Rule for v1::StepOutcomeRequest {
    fn since(&self) -> u16 {
        Feature::CleanupsOfWaits.version_if(self.wait)
    }

    fn normalize(&mut self) -> Result<(), RuleError> {
        let Some(decision) = &mut self.decision else { return Ok(()) };

        // Only `run` knows the step's record. Until then, the decision is checked as for any step.
        decision.scope = STEP_SCOPE_PREFIX.to_owned();
        decision.key.clone_from(&self.name);
        decision.normalize().map_err(|error| error.within("decision."))
    }

    fn check(&self) -> Result<(), RuleError> {
        let is_name = is_step_name(&self.name) && !self.name.contains(char::is_control);
        ensure(is_name, "name", "the name of a step must have 1 to 128 bytes, and no comma")?;
        Receipt::new("id", &self.id, self.token)?;

        let Some(decision) = &self.decision else { return Ok(()) };
        ensure(!self.wait, "decision", "a wait has no outcome to decide")?;
        decision.check().map_err(|error| error.within("decision."))
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        // The largest result, with its headers.
        Cost { keys: 10, bytes: 320 << 10 }
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::StepOutcomeReply, Rejection> {
        // While a rollback is suspected, the state may lack steps.
        commit.m.check_new_work()?;

        let receipt = Receipt::new("id", &self.id, self.token)?;
        if self.wait {
            return Ok(commit.received_value(&receipt, &self.name)?);
        }

        let step = commit.ended_step(&receipt, &self.name)?;
        commit.record_doubt(&step)?;
        if let Some(decision) = &self.decision {
            commit.decide_step(&step, decision)?;
        }

        let mut reply = v1::StepOutcomeReply { outcome: "no-effect".into(), ..Default::default() };
        let Some(record) = commit.own_record(&step) else { return Ok(reply) };
        match &record.state {
            RecordState::Done(done) => {
                commit.meter.charge(done.result.len());
                reply.outcome = if done.failed { "failed" } else { "done" }.into();
                reply.result = Some(done.result());
            }
            RecordState::Open(open) if open.phase == AttemptPhase::Released => {}
            RecordState::Open(_) => {
                reply.outcome = "unknown".into();
                reply.record = Some(Box::new(commit.m.record_message(&step.key, record)));
                commit.await_decision(receipt.id, step);
            }
        }
        Ok(reply)
    }
}

fn not_a_cleanup(receipt: &Receipt) -> RuleError {
    RuleError::invalid("id", format!("job {} is not a cleanup", receipt.id))
}

impl Commit<'_> {
    /// The value that was sent to the job before the cleanup with this receipt. That job is final,
    /// so it takes no further values.
    fn received_value(
        &self,
        receipt: &Receipt,
        name: &str,
    ) -> Result<v1::StepOutcomeReply, RuleError> {
        let cleanup = self.continuing_job(receipt)?;
        let ended = self.m.job_before_cleanup(self.txn.namespace, cleanup);
        let (_, job) = ended.ok_or_else(|| not_a_cleanup(receipt))?;

        let wait = job.wait_position(name).map(|at| &job.waits()[usize::from(at)]);
        let is_step = job.has_step(name) && wait.is_none();
        ensure(!is_step, "name", &format!("`{name}` is a step, not a wait"))?;
        let is_sleep = wait.is_some_and(|wait| wait.timer.as_ref().is_some_and(|it| it.is_sleep));
        ensure(!is_sleep, "name", &format!("`{name}` is a sleep, which receives nothing"))?;

        let Some(value) = wait.and_then(|wait| wait.value.as_ref()) else {
            return Ok(v1::StepOutcomeReply { outcome: "no-value".into(), ..Default::default() });
        };
        if value.text.len() < value.size as usize {
            let reason = format!(
                "only the start of the value `{name}` is left, because its job has ended before \
                 cluster version 3"
            );
            return Err(RuleError::new(RuleErrorCode::ResultNotRetained, reason));
        }

        let value = value.text.to_string();
        Ok(v1::StepOutcomeReply { outcome: "received".into(), value, ..Default::default() })
    }

    /// Finds a step of the job before the cleanup with this receipt. Fails while the step runs.
    fn ended_step<'a>(
        &mut self,
        receipt: &Receipt,
        name: &'a str,
    ) -> Result<EndedStep<'a>, Rejection> {
        let cleanup = self.continuing_job(receipt)?;
        let not_a_cleanup = || not_a_cleanup(receipt);
        let ended = cleanup.ended_job().ok_or_else(not_a_cleanup)?.clone();
        let (job_key, job) =
            self.m.job_before_cleanup(self.txn.namespace, cleanup).ok_or_else(not_a_cleanup)?;

        let is_wait = job.has_begun_wait(name) && !job.has_step(name);
        ensure(!is_wait, "name", &format!("`{name}` is a wait, not a step: use `received`"))?;

        let record_name =
            self.m.record_name_of_step(&job_key, job, name).ok_or_else(not_a_cleanup)?;
        let key = self.idempotency_key(&record_name.scope, &record_name.key)?;
        if let Some(record) = self.object(&key)
            && open(record).is_some_and(|open| open.phase == AttemptPhase::Running)
        {
            return Err(running(&record_name.key, record, self.m.stamp));
        }
        Ok(EndedStep { job: ended, name, record_name, key })
    }

    /// The step's record. An earlier job with the same key may have left one behind. Its result is
    /// not this job's, but its unknown outcome is, because both have the same effect key.
    fn own_record(&self, step: &EndedStep<'_>) -> Option<&IdempotencyRecord> {
        let job = self.object::<Job>(&step.job.id.key(self.txn.namespace))?;
        self.object(&step.key).filter(|record| job.has_step(step.name) || is_unresolved(record))
    }

    /// Makes a step need a decision, unless it has a result or has provably had no effect.
    fn record_doubt(&mut self, step: &EndedStep<'_>) -> Result<(), Rejection> {
        let may_be_lost = step.job.may_have_lost_steps;
        let was_deleted =
            self.object::<RecordTombstone>(&step.key.sibling::<RecordTombstone>()).is_some();
        let mut record = match self.own_record(step) {
            Some(record) => record.with_retention(KEPT_WITH_JOB_MS),
            None if was_deleted => self.lost_attempt(texts::STEP_DELETED, self.m.stamp),
            None if may_be_lost => {
                self.lost_attempt(texts::ATTEMPT_RESTORED, self.m.recovery.began)
            }
            None => match self.end_of_stepless_failure(&step.job) {
                Some(ended) => self.lost_attempt(texts::RAN_WITHOUT_STEPS, ended),
                None => return Ok(()),
            },
        };

        let RecordState::Open(open) = &mut record.state else { return Ok(()) };
        let is_in_doubt = open.follows_unknown || (may_be_lost && !open.is_settled);
        if open.phase == AttemptPhase::Released && !is_in_doubt {
            return Ok(());
        }

        // Neither a late heartbeat nor an undo may bring back an attempt that had ended.
        if open.phase == AttemptPhase::Released {
            open.given_up = Some(texts::ATTEMPT_RESTORED.into());
            record.attempt = self.at;
        }
        open.phase = AttemptPhase::NeedsReconcile;
        open.on_unknown = OnUnknown::Ask;
        // A lease of zero would stand for a decision that has been made.
        open.lease_ms = open.lease_ms.max(1);
        open.job = Some(Box::new(self.step_owner(step.job.id)));
        record.note = format!("{NOTE_START}{}", step.job.id).into();

        let job_key = step.job.id.key(self.txn.namespace);
        if let Some(job) = self.object::<Job>(&job_key).filter(|job| !job.has_step(step.name)) {
            let mut job = job.clone();
            job.check_name_limit("name", step.job.id)?;
            job.add_step(&step.record_name.scope, step.name);
            self.put_object(&job_key, job);
        }
        self.put_object(&step.key, record);
        Ok(())
    }

    /// When a job has ended, if it has begun no step, and an attempt has failed or crashed. A
    /// handler that rejects its work knows that it has done nothing.
    fn end_of_stepless_failure(&self, ended: &EndedJob) -> Option<LogTime> {
        let job = self.object::<Job>(&ended.id.key(self.txn.namespace))?;
        if !self.m.has(Feature::SteplessFailures) || ended.begun_steps > 0 {
            return None;
        }

        // The history may lack attempts, and a wait or a redrive resets their count.
        let history = job.past.iter().flat_map(|past| past.iter());
        let failures = history.filter(|past| past.outcome.uses_attempt()).count() as u32;
        let rejections = u32::from(ended.cause == CleanupCause::Rejected);
        (failures.max(job.attempt) > rejections).then(|| job.since())
    }

    /// The record of an attempt that may have run until `ended`, and has left no trace.
    pub(super) fn lost_attempt(&self, reason: &str, ended: LogTime) -> IdempotencyRecord {
        let open = OpenRecord { given_up: Some(reason.into()), ..self.ended_attempt(ended) };
        IdempotencyRecord {
            attempt: self.at,
            number: 1,
            first: ended,
            generation: Revision(0),
            began_with_fingerprint: false,
            retention_ms: KEPT_WITH_JOB_MS,
            key_retention_ms: 0,
            note: Box::default(),
            fingerprint: Box::default(),
            decided_by: None,
            state: RecordState::Open(Box::new(open)),
        }
    }

    /// An attempt about which nothing is known, except that it ran until `ended` at the latest.
    fn ended_attempt(&self, ended: LogTime) -> OpenRecord {
        OpenRecord {
            phase: AttemptPhase::NeedsReconcile,
            began: ended,
            began_wall: self.m.wall,
            lease_ms: 0,
            until: ended.plus(KEPT_WITH_JOB_MS),
            on_unknown: OnUnknown::Ask,
            given_up: None,
            waiter: Box::default(),
            before: None,
            corrects: None,
            is_settled: false,
            follows_unknown: false,
            earlier: None,
            job: None,
            report_at: None,
            parent: None,
            is_webhook: false,
            retry_period: None,
            has_refused_retry: false,
            is_droppable: false,
        }
    }

    /// Stores a decision, unless a person or the step's own worker has been faster.
    fn decide_step(
        &mut self,
        step: &EndedStep<'_>,
        decision: &v1::IdempotencyReconcileRequest,
    ) -> Result<(), Rejection> {
        let Some(record) = self.own_record(step) else { return Ok(()) };
        let is_current = decision.attempt.is_none_or(|attempt| attempt == record.attempt.0);
        if !is_current || !is_unresolved(record) {
            return Ok(());
        }

        // `settle` has looked for an effect key that the lost attempt never had.
        let job = self.object::<Job>(&step.job.id.key(self.txn.namespace));
        let is_lost = open(record).is_some_and(|open| open.lease_ms <= LOST_LEASE_MS);
        if is_lost && job.is_some_and(|job| self.replaces_keyless_job(step.job.id, job)) {
            return Ok(());
        }

        let reconcile = v1::IdempotencyReconcileRequest {
            scope: step.record_name.scope.to_string(),
            key: step.record_name.key.to_string(),
            ..decision.clone()
        };
        reconcile.run(self).map(drop)
    }

    /// Notes which decision a cleanup would wait for. Other unknown steps do not hold it up.
    fn await_decision(&mut self, cleanup: JobId, step: EndedStep<'_>) {
        let key = cleanup.key(self.txn.namespace);
        let Some(mut cleanup) = self.object::<Job>(&key).cloned() else { return };

        let ended = EndedJob { awaited_step: step.name.into(), ..step.job };
        cleanup.set_cleanup_link(Some(CleanupLink::Of(Box::new(ended))));
        self.put_object(&key, cleanup);
    }

    /// Accepts the success of a step that was thought to have had no effect, because the job's
    /// cleanup would otherwise refund it. Returns the step's record.
    pub(in crate::rules) fn accept_late_step(
        &mut self,
        key: &ObjectKey,
        attempt: u64,
    ) -> Option<IdempotencyRecord> {
        let record = self.object::<IdempotencyRecord>(key)?.clone();
        let was_decided = record.decided_by.is_some();
        let is_overruled =
            attempt < record.attempt.0 || (attempt == record.attempt.0 && was_decided);
        if !self.alone || !is_overruled || !may_be_disproved(&record) {
            return None;
        }

        let job_key = record.job_id()?.key(key.namespace());
        let job = self.object::<Job>(&job_key)?;

        // The handler may have acted on a stored failure, and undone its other steps. So that stays
        // while the job can run, and needs a person afterwards.
        let has_failed = open(&record).is_none();
        if !job.has_cleanup() {
            let may_get_cleanup = self.cleanup_queue(&self.queue_of(job), job).is_some();
            return (may_get_cleanup && !has_failed).then_some(record);
        }

        if has_failed || self.undelivered_cleanup(job).is_none() {
            self.report_success_after_cleanup(&job_key, job.clone());
        }
        Some(record)
    }

    /// What remains of a step that may be disproved, once its cleanup has ended. A failure becomes
    /// an open record too, because a finished one would leave the memory.
    pub(super) fn awaiting_late_success(
        &self,
        step: &IdempotencyRecord,
        job: JobId,
    ) -> IdempotencyRecord {
        let mut step = step.with_retention(RETENTION_DEFAULT_MS);
        if open(&step).is_none() {
            step.decided_by.get_or_insert_default();
            step.state = RecordState::Open(Box::new(OpenRecord {
                phase: AttemptPhase::Released,
                until: self.m.stamp.plus(RETENTION_DEFAULT_MS),
                is_settled: true,
                job: Some(Box::new(self.step_owner(job))),
                ..self.ended_attempt(self.m.stamp)
            }));
        }
        step.without_retry()
    }

    pub(in crate::rules) fn may_have_been_read_as_no_effect(&self, step: &OpenRecord) -> bool {
        let job =
            step.job.as_ref().and_then(|owner| self.object(&owner.id.key(self.txn.namespace)));
        let has_begun_cleanup =
            |job: &Job| job.has_cleanup() && self.undelivered_cleanup(job).is_none();
        step.phase == AttemptPhase::Released && job.is_some_and(has_begun_cleanup)
    }

    /// Refuses to delete a step whose outcome a cleanup may still read.
    pub(in crate::rules) fn check_not_read_by_cleanup(
        &self,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), RuleError> {
        let job = record.job_id().and_then(|id| self.object(&id.key(self.txn.namespace)));
        let Some(cleanup) = job.and_then(Job::open_cleanup) else { return Ok(()) };

        let reason = format!(
            "{} cannot run again, because that job is final, and its cleanup {cleanup} needs the \
             outcome",
            record.title(key)
        );
        Err(RuleError::conflict(key, reason))
    }
}

impl Machine {
    /// The name of the step that a cleanup has asked about, while that needs a decision.
    pub(super) fn step_awaited_by_cleanup(
        &self,
        namespace: NamespaceId,
        cleanup: &Job,
    ) -> Option<String> {
        let name = &cleanup.ended_job()?.awaited_step;
        let (job_key, job) = self.job_before_cleanup(namespace, cleanup)?;
        let record_name = self.record_name_of_step(&job_key, job, name)?;

        let key = ObjectKey::of::<IdempotencyRecord>(namespace, &record_name.object_name());
        is_unresolved(self.objects.get(&key)?).then(|| name.to_string())
    }
}
