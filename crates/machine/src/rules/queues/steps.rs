//! Steps: idempotency records that belong to a job, so that each of its effects happens once.
//!
//! A step's key is its name and the job's effect key. So a later attempt finds it in any order, and
//! a job that a restore has lost gives its steps the same effect keys again. Only the current
//! delivery can begin a step.
//!
//! A step never expires while its job can run, not even if that is dead. It is deleted with the
//! job's payload, and leaves a summary. A step that is still running, or whose outcome is unknown,
//! then remains as an ordinary record. No attempt will repeat it, so it needs a decision even if
//! its policy was `RETRY`.
//!
//! While a job is dead, its interrupted `RETRY` steps are *stranded*: they are reported as needing
//! a decision, but keep their policy. If the job is retried, it repeats them without one, within
//! the period of `RETRY`.
//!
//! A worker that meets a running or unknown step releases the job. The step's end wakes it.

use std::sync::Arc;

use tenure_wire::tenure::v1::{self, IdempotencyBeginRequest as Begin, OnUnknown};

use crate::commit::Commit;
use crate::entry::command::{JobId, Receipt, RecordName};
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::release::Feature;
use crate::rules::idempotency::{RETENTION_DEFAULT_MS, RETENTION_MS};
use crate::rules::queues::finish::fenced;
use crate::rules::reads::QueryContext;
use crate::state::Machine;
use crate::tables::schema::{
    AttemptPhase, Checkpoint, DoneRecord, IdempotencyRecord, Job, JobState, JobSteps, NewWork,
    ObjectKey, OpenRecord, PauseCause, RecordState, RecordTombstone, STEP_SCOPE_PREFIX, StepOwner,
    StepSummary,
};

/// The retention of a step that belongs to a job: the longest that a record can have.
pub(super) const KEPT_WITH_JOB_MS: u64 = *RETENTION_MS.end();
/// The note of a step's record, up to the id of its job. It is only for people: anyone can write
/// such a note.
pub(super) const NOTE_START: &str = "a step of job ";
/// The limit for a job's steps, waits, sleeps and patches together.
pub(super) const NAMES_MAX: usize = 100;
pub(super) const NAME_BYTES_MAX: usize = 128;
/// How much of a stored failure's message a job shows.
const ERROR_BYTES_MAX: usize = 256;
/// Marks a step that was decided without a value.
const NO_VALUE_HEADER: &str = "Tenure-Value";

pub(in crate::rules) fn step_name(key: &str) -> &str {
    key.rsplit_once('@').map_or("", |(name, _)| name)
}

pub(super) fn is_step_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(',')
}

/// Keeps other work out of the scopes of steps, whose permissions and storage differ.
pub(in crate::rules) fn check_ordinary_scope(scope: &str) -> Result<(), RuleError> {
    ensure(
        !scope.starts_with(STEP_SCOPE_PREFIX),
        "scope",
        "scopes that begin with `job-steps/` are for steps of jobs",
    )
}

pub(in crate::rules) fn check_step(begin: &Begin) -> Result<(), RuleError> {
    if begin.job_id.is_empty() {
        ensure(!begin.inserted, "inserted", "only a step of a job can be marked as inserted")?;
        ensure(begin.under_lock.is_empty(), "under_lock", "only a step of a job can name a lock")?;
        return check_ordinary_scope(&begin.scope);
    }
    let is_name = is_step_name(step_name(&begin.key));
    ensure(is_name, "key", "the name of a step must have 1 to 128 bytes, and no comma")?;
    // Its delivery could end during the wait.
    ensure(begin.wait_ms == 0, "wait_ms", "a step cannot wait: release its job instead")?;
    Receipt::new("job_id", &begin.job_id, begin.job_token).map(drop)
}

/// Refuses a new step under a lock of its handler. Refusing a later step instead would leave the
/// work half done, such as a payment without its debit.
fn check_not_under_lock(name: &str, lock: &str) -> Result<(), RuleError> {
    if lock.is_empty() {
        return Ok(());
    }
    let lock = &lock[..lock.floor_char_boundary(NAME_BYTES_MAX)];
    let reason = format!(
        "the step `{name}` would begin under the lock `{lock}`, but an error or a crash releases \
         that lock between two steps, and lets another job in. Take the lock inside the step, as \
         in `job.step(\"{name}\", work)` with a `work` that locks `{lock}`. To keep other jobs out \
         for several steps, enqueue them with the same `group`. If a gap does no harm, give the \
         lock the option `around_steps`"
    );
    Err(RuleError::invalid("under_lock", reason))
}

/// Keeps a handler from taking a decision without a value for an empty value, such as "sold out".
pub(in crate::rules) fn mark_missing_value(scope: &str, result: &mut v1::IdempotencyResult) {
    let has_body =
        !result.body.is_empty() || !result.body_bytes.is_empty() || result.not_retained.is_some();
    if scope.starts_with(STEP_SCOPE_PREFIX) && !has_body && result.headers.is_empty() {
        result
            .headers
            .push(v1::IdempotencyHeader { name: NO_VALUE_HEADER.into(), value: "none".into() });
    }
}

/// Whether a step has succeeded, but its value was not stored or never given.
pub(in crate::rules) fn lacks_value(step: &DoneRecord) -> bool {
    let result = step.stored_result();
    let is_marked = result.headers.iter().any(|header| header.name == NO_VALUE_HEADER);
    !step.failed && (is_marked || result.not_retained.is_some())
}

impl Job {
    pub(super) fn steps_mut(&mut self) -> &mut JobSteps {
        let options = self.options.as_mut().map(Arc::make_mut);
        options.and_then(|options| options.steps.as_deref_mut()).expect("the job has steps")
    }

    pub(in crate::rules) fn step_count(&self) -> usize {
        self.steps().map_or(0, |steps| steps.names.len())
    }

    pub(super) fn step_scope(&self, queue: &ObjectKey) -> String {
        match self.steps() {
            Some(steps) => steps.scope.to_string(),
            None => format!("{STEP_SCOPE_PREFIX}{}", text(queue.name())),
        }
    }

    pub(super) fn has_step(&self, name: &str) -> bool {
        self.step_position(name).is_some()
    }

    pub(super) fn step_position(&self, name: &str) -> Option<u8> {
        self.steps()?.names.iter().position(|known| **known == *name).map(|at| at as u8)
    }

    pub(super) fn check_name_limit(&self, field: &str, id: JobId) -> Result<(), RuleError> {
        if self.step_count() + self.waits().len() + self.patches().len() < NAMES_MAX {
            return Ok(());
        }
        let reason = format!(
            "job {id} already has {NAMES_MAX} steps and waits: split a long loop into jobs, as \
             docs/guides/steps.md#long-loops shows"
        );
        Err(RuleError::invalid(field, reason).fact("limit", NAMES_MAX))
    }

    pub(super) fn clear_steps(&mut self) {
        if let Some(options) = self.options.as_mut().filter(|options| options.steps.is_some()) {
            Arc::make_mut(options).steps = None;
        }
    }

    /// Returns the position of the new step.
    pub(super) fn add_step(&mut self, scope: &str, name: &str) -> u8 {
        let names = &mut self.ensure_steps(scope).names;
        names.push(name.into());
        names.len() as u8 - 1
    }

    pub(super) fn ensure_steps(&mut self, scope: &str) -> &mut JobSteps {
        let options = Arc::make_mut(self.options.get_or_insert_default());
        let new = || Box::new(JobSteps { scope: scope.into(), ..JobSteps::default() });
        options.steps.get_or_insert_with(new)
    }

    fn reach_step(&mut self, step: u8, begin: &Begin, is_new: bool, machine: &Machine) {
        if begin.inserted {
            self.make_step_optional(step);
        }
        self.reach(Checkpoint::Step(step), is_new && !begin.inserted, machine);
    }
}

impl Machine {
    /// Where the records of a job's steps are stored.
    pub(super) fn step_keys(&self, job_key: &ObjectKey, job: &Job) -> Vec<(RecordName, ObjectKey)> {
        let Some(steps) = job.steps() else { return Vec::new() };
        let effect_key = job.effect_key(JobId::of_key(job_key), self);
        let keys = steps.names.iter().map(|name| {
            let name = RecordName::new(&steps.scope, &format!("{name}@{effect_key}"));
            let key = ObjectKey::of::<IdempotencyRecord>(job_key.namespace(), &name.object_name());
            (name, key)
        });
        keys.collect()
    }

    /// The records of a job's steps. A step that was undone has none.
    pub(super) fn step_records(
        &self,
        job_key: &ObjectKey,
        job: &Job,
    ) -> Vec<(RecordName, &IdempotencyRecord)> {
        let keys = self.step_keys(job_key, job);
        keys.into_iter().filter_map(|(name, key)| Some((name, self.objects.get(&key)?))).collect()
    }

    /// The names of the steps that need a decision, or will if their worker has died.
    pub(super) fn unknown_steps(&self, job_key: &ObjectKey, job: &Job) -> Vec<String> {
        let is_unknown = |open: &OpenRecord| match open.phase {
            AttemptPhase::NeedsReconcile => !open.is_abandoned_retry(),
            AttemptPhase::Running => open.on_unknown == OnUnknown::Ask,
            _ => false,
        };
        let records = self.step_records(job_key, job);
        let unknown = records.iter().filter(|(_, record)| open(record).is_some_and(is_unknown));
        let own = unknown.map(|(name, _)| step_name(&name.key).to_owned());
        own.chain(self.step_awaited_by_cleanup(job_key.namespace(), job)).collect()
    }

    pub(super) fn step_summaries(&self, job_key: &ObjectKey, job: &Job) -> Vec<StepSummary> {
        self.step_records(job_key, job)
            .iter()
            .map(|(name, step)| StepSummary::of(name, step, self))
            .collect()
    }

    /// The steps of a job as the API shows them.
    pub(super) fn step_messages(
        &self,
        job_key: &ObjectKey,
        view: &QueryContext<'_>,
    ) -> Vec<v1::JobStep> {
        let Some(job) = self.objects.get::<Job>(job_key) else { return Vec::new() };
        let of_record = |name: &RecordName, record: &IdempotencyRecord| v1::JobStep {
            scope: name.scope.to_string(),
            key: name.key.to_string(),
            ..StepSummary::of(name, record, self).to_message(view)
        };

        // A job has records while it can run, and summaries afterwards.
        let records = self.step_records(job_key, job);
        let mut steps: Vec<_> =
            records.iter().map(|(name, record)| of_record(name, record)).collect();
        let Some(end) = job.state.finished() else { return steps };

        for summary in &end.steps {
            // A step that was unresolved when its job ended, or has succeeded late, still has its
            // record, which is newer.
            let has_succeeded_late = |record: &IdempotencyRecord| {
                open(record).is_none() && record.job_id() == Some(JobId::of_key(job_key))
            };
            if (summary.ended.is_none() || job.has_cleanup())
                && let Some(name) = self.record_name_of_step(job_key, job, &summary.name)
                && let Some(record) = self.idempotency_record(job_key.namespace(), &name)
                && (summary.ended.is_none() || has_succeeded_late(&record))
            {
                steps.push(of_record(&name, &record));
            } else {
                steps.push(summary.to_message(view));
            }
        }
        steps
    }

    pub(super) fn record_name_of_step(
        &self,
        job_key: &ObjectKey,
        job: &Job,
        step: &str,
    ) -> Option<RecordName> {
        let queue = self.objects.indexes.jobs.name(job.queue)?;
        let key = format!("{step}@{}", job.effect_key(JobId::of_key(job_key), self));
        Some(RecordName::new(&job.step_scope(queue), &key))
    }
}

impl IdempotencyRecord {
    /// The job of which this record is a step.
    pub(in crate::rules) fn job_id(&self) -> Option<JobId> {
        match &self.state {
            RecordState::Open(open) => open.job.as_ref().map(|owner| owner.id),
            RecordState::Done(done) => done.job.as_deref().copied(),
        }
    }

    /// How an error names this record. People know a step by its name and its job, not by its key.
    pub(in crate::rules) fn title(&self, key: &str) -> String {
        match self.job_id() {
            Some(id) => format!("step `{}` of job {id}", step_name(key)),
            None => format!("`{key}`"),
        }
    }

    /// `None` unless this record is an unfinished step.
    pub(in crate::rules) fn step_message(&self, scope: &str, key: &str) -> Option<v1::StepOfJob> {
        let job = open(self)?.job.as_ref()?;
        Some(v1::StepOfJob {
            name: step_name(key).to_owned(),
            queue: scope.strip_prefix(STEP_SCOPE_PREFIX)?.to_owned(),
            job_id: job.id.to_string(),
            job_key: job.key.to_string(),
        })
    }
}

impl StepSummary {
    fn of(name: &RecordName, record: &IdempotencyRecord, machine: &Machine) -> Self {
        let error = match &record.state {
            RecordState::Done(done) if done.failed && machine.has(Feature::StepErrors) => {
                let message = done.stored_result().body;
                message[..message.floor_char_boundary(ERROR_BYTES_MAX)].into()
            }
            _ => Box::default(),
        };

        Self {
            name: step_name(&name.key).into(),
            state: record.state_at(machine.stamp).unwrap_or_default().into(),
            error,
            attempts: record.number,
            began: record.first,
            ended: if let RecordState::Done(done) = &record.state { Some(done.at) } else { None },
        }
    }

    fn to_message(&self, view: &QueryContext<'_>) -> v1::JobStep {
        v1::JobStep {
            name: self.name.to_string(),
            state: self.state.to_string(),
            attempts: self.attempts,
            began_ms: view.ms_ago(self.began),
            ended_ms: self.ended.map(|ended| view.ms_ago(ended)),
            error: (!self.error.is_empty()).then(|| self.error.to_string()),
            ..Default::default()
        }
    }
}

pub(super) fn open(record: &IdempotencyRecord) -> Option<&OpenRecord> {
    if let RecordState::Open(open) = &record.state { Some(open) } else { None }
}

/// Whether a step counts as having had no effect, although the worker of one of its attempts may
/// still report a success. Someone has decided for that attempt, or a repeat has failed.
pub(super) fn may_be_disproved(record: &IdempotencyRecord) -> bool {
    let was_decided = record.decided_by.is_some();
    match &record.state {
        RecordState::Open(open) => open.phase == AttemptPhase::Released && was_decided,
        RecordState::Done(done) => done.failed && (was_decided || record.number > 1),
    }
}

pub(in crate::rules) fn is_unresolved(record: &IdempotencyRecord) -> bool {
    open(record).is_some_and(|open| {
        matches!(
            open.phase,
            AttemptPhase::Running | AttemptPhase::Abandoned | AttemptPhase::NeedsReconcile
        )
    })
}

impl Commit<'_> {
    /// Checks the receipt, and adds the step to its job. Returns the request for the record.
    pub(in crate::rules) fn add_step(&mut self, begin: &Begin) -> Result<Begin, RuleError> {
        let (id, mut job) = self.job_for_step(begin)?;
        let name = step_name(&begin.key);
        let record_name = RecordName::new(&begin.scope, &begin.key);
        let record_key = self.object_key::<IdempotencyRecord>(&record_name.object_name());
        let note = format!("{NOTE_START}{id}");

        if let Some(step) = job.step_position(name) {
            // After a rollback, another step may have done what this one never did.
            let is_new = self.m.has(Feature::Patches) && self.has_yet_to_run(&record_key);
            if is_new && !begin.inserted {
                self.check_steps_are_replayed(id, &job, NewWork::Step, name)?;
            }

            // The job runs again, so the step's policy applies again.
            if self.object(&record_key).and_then(open).is_some_and(OpenRecord::is_abandoned_retry) {
                self.set_step_phase(&record_key, AttemptPhase::Abandoned);
            }

            // A handler can go on after a refusal, such as that of a value that was not stored.
            let before = job.clone();
            job.reach_step(step, begin, is_new, self.m);
            if job != before {
                self.put_object(&id.key(self.txn.namespace), job);
                self.keeps_changes = self.alone;
            }
        } else {
            job.check_name_limit("key", id)?;
            if !begin.inserted {
                self.check_steps_are_replayed(id, &job, NewWork::Step, name)?;
            }
            check_not_under_lock(name, &begin.under_lock)?;

            // An earlier job with the same key may have left this step behind. It must end first,
            // but its result is not this job's.
            if let Some(orphan) = self.orphaned_step(&record_key) {
                if is_unresolved(orphan) {
                    return Ok(Begin { note, retention_ms: None, ..begin.clone() });
                }
                self.remove_object(&record_key);
            }

            let step = job.add_step(&begin.scope, name);
            job.reach_step(step, begin, true, self.m);
            self.put_object(&id.key(self.txn.namespace), job);
        }

        // The job deletes its steps when it ends, so they must not expire before that.
        let retention_ms = Some(KEPT_WITH_JOB_MS);
        let begin = Begin { note, retention_ms, key_retention_ms: 0, ..begin.clone() };
        self.doubt_step(id, &record_key, &begin);
        self.check_can_settle(id, &record_key, &begin)?;
        Ok(begin)
    }

    /// Whether every attempt of a step has done nothing. That excludes a step which an operator has
    /// deleted, so that it runs again.
    fn has_yet_to_run(&self, key: &ObjectKey) -> bool {
        match self.object::<IdempotencyRecord>(key) {
            Some(step) => open(step).is_some() && !self.m.may_have_had_effect(step),
            None => self.object::<RecordTombstone>(&key.sibling::<RecordTombstone>()).is_none(),
        }
    }

    /// The job that a step names. Fails unless the caller has its current delivery, and the scope
    /// and the key of the step are that job's.
    fn job_for_step(&self, begin: &Begin) -> Result<(JobId, Job), RuleError> {
        let receipt = Receipt::new("job_id", &begin.job_id, begin.job_token)?;
        let id = receipt.id;

        // The caller's permission is for the scope, so it must learn nothing about other jobs.
        let job = self.object::<Job>(&id.key(self.txn.namespace));
        if job.is_none_or(|job| job.step_scope(&self.queue_of(job)) != begin.scope) {
            return Err(fenced(&receipt, None, self.m));
        }

        let job = self.continuing_job(&receipt)?;
        let expected_key = format!("{}@{}", step_name(&begin.key), job.effect_key(id, self.m));
        let reason = "the key of a step must be its name, `@`, and the effect key of its job";
        ensure(begin.key == expected_key, "key", reason)?;
        Ok((id, job.clone()))
    }

    /// The job of a valid receipt, unless it is cancelled and so must not go any further.
    pub(super) fn continuing_job(&self, receipt: &Receipt) -> Result<&Job, RuleError> {
        let (job, lease) = self.leased_job(receipt)?;
        if lease.cancel {
            let reason = format!("job {} is cancelled, and begins no step", receipt.id);
            return Err(RuleError::new(RuleErrorCode::Cancelled, reason));
        }
        Ok(job)
    }

    pub(in crate::rules) fn step_owner(&self, id: JobId) -> StepOwner {
        let job = self.object::<Job>(&id.key(self.txn.namespace));
        let key = job.and_then(Job::shown_key).unwrap_or_default();
        StepOwner { id, key: key.into() }
    }

    /// The record of a step that has outlived its job, and so has an ordinary retention.
    fn orphaned_step(&self, key: &ObjectKey) -> Option<&IdempotencyRecord> {
        self.object::<IdempotencyRecord>(key).filter(|step| step.retention_ms < KEPT_WITH_JOB_MS)
    }

    /// Whether a step needs a decision, or will if its worker has died.
    pub(super) fn has_unknown_step(&self, job_key: &ObjectKey, job: &Job) -> bool {
        self.meter.charge_reads(job.step_count() as _);
        !self.m.unknown_steps(job_key, job).is_empty()
    }

    /// Lets the end of a step cut short the pause that follows the current delivery.
    pub(super) fn await_steps(&mut self, job_key: &ObjectKey) {
        let Some(mut job) =
            self.object::<Job>(job_key).filter(|job| job.steps().is_some()).cloned()
        else {
            return;
        };
        let steps = job.options.iter_mut().flat_map(|options| &mut Arc::make_mut(options).steps);
        steps.for_each(|steps| steps.awaited_by = job.token);
        self.put_object(job_key, job);
    }

    /// Ends the pause of the job that waits for this unfinished record, if any.
    pub(in crate::rules) fn wake_job_of_record(&mut self, key: &ObjectKey) {
        self.review_expiry(key);
        self.wake_job_of_step(key);
        self.wake_job_of_once(key);
    }

    /// This step may turn out to have done nothing, so its job checks again at its expiry. A job
    /// that is running does so when its delivery ends.
    fn review_expiry(&mut self, key: &ObjectKey) {
        let owner = self.object(key).and_then(open).and_then(|step| step.job.as_ref());
        let Some(job_key) = owner.map(|owner| owner.id.key(key.namespace())) else { return };
        let Some(job) = self.object::<Job>(&job_key) else { return };

        let is_exempt = job.steps().is_some_and(|steps| !steps.can_expire);
        if is_exempt && job.state.is_pending() && self.m.tracks_expiry(job) {
            let mut job = job.clone();
            job.steps_mut().can_expire = true;
            self.put_object(&job_key, job);
        }
    }

    /// A step that runs beside another must not end that one's snooze or backoff.
    fn wake_job_of_step(&mut self, key: &ObjectKey) {
        let Some(OpenRecord { job: Some(owner), phase, .. }) = self.object(key).and_then(open)
        else {
            return;
        };

        // If the job has ended, its cleanup waits in its place.
        let cleanup = self.object(&owner.id.key(key.namespace())).and_then(Job::open_cleanup);
        let job_key = cleanup.unwrap_or(owner.id).key(key.namespace());
        let Some(job @ Job { state: JobState::Paused { cause, .. }, .. }) = self.object(&job_key)
        else {
            return;
        };

        let awaits_step = job.steps().is_some_and(|steps| steps.awaited_by == job.token);
        let is_woken = match cleanup {
            Some(_) => *cause == PauseCause::Decision,
            None => awaits_step || *phase == AttemptPhase::NeedsReconcile,
        };
        if is_woken {
            let due_now = JobState::Paused { cause: *cause, until: self.m.age() };
            self.put_object(&job_key, Job { state: due_now, ..job.clone() });
        }
    }

    /// Reports the steps that the next attempt of a job would have repeated, because it has died.
    pub(super) fn strand_steps(&mut self, job_key: &ObjectKey, job: &Job) {
        for (_, key) in self.m.step_keys(job_key, job) {
            let step = self.object(&key).and_then(open);
            if step.is_some_and(|step| step.phase == AttemptPhase::Abandoned) {
                self.set_step_phase(&key, AttemptPhase::NeedsReconcile);
            }
        }
    }

    pub(in crate::rules) fn is_step_of_dead_job(&self, key: &ObjectKey, step: &OpenRecord) -> bool {
        let Some(owner) = &step.job else { return false };
        let job = self.object::<Job>(&owner.id.key(key.namespace()));
        job.is_some_and(|job| matches!(job.state, JobState::Dead(_)))
    }

    fn set_step_phase(&mut self, key: &ObjectKey, phase: AttemptPhase) {
        let Some(mut step) = self.object::<IdempotencyRecord>(key).cloned() else { return };
        if let RecordState::Open(open) = &mut step.state {
            open.phase = phase;
        }
        self.put_object(key, step);
    }

    /// Deletes the steps of a job that will never run again, except those without a known outcome.
    pub(super) fn forget_steps(&mut self, job_key: &ObjectKey, job: &Job) {
        for (_, key) in self.m.step_keys(job_key, job) {
            if let Some(record) = self.object::<IdempotencyRecord>(&key) {
                let orphan = if is_unresolved(record) {
                    Some(record.with_retention(RETENTION_DEFAULT_MS).without_retry())
                } else if job.has_cleanup() && may_be_disproved(record) {
                    // A frozen worker may yet disprove the outcome on which a cleanup has acted.
                    Some(self.awaiting_late_success(record, JobId::of_key(job_key)))
                } else {
                    None
                };
                self.set_record(&key, orphan);
            }

            // An operator may have deleted the step to run it again. Like the step, its tombstone
            // would never expire.
            let tombstone = key.sibling::<RecordTombstone>();
            if self.object::<RecordTombstone>(&tombstone).is_some() {
                self.set_object_silently(&tombstone, None);
            }
        }
    }
}
