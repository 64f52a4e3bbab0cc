//! Changed steps: stops a job whose handler no longer calls a step or a wait that it has begun.
//!
//! A step is found by its name, so a renamed step would run again under a new effect key. The
//! server cannot tell a rename from a removal, or from a branch that the handler takes differently.
//! It sees the same in each case: new work is about to begin, although this delivery has not
//! replayed an earlier step. It refuses that work, and the job's release makes it need a decision.
//!
//! New work is a step that has had no effect so far, a wait that has not begun, or a `once` with a
//! new key outside of steps. A skipped wait only stops a new wait, which would otherwise hold up a
//! job that has passed its place. It stops nothing else, because a wait has no effect to repeat.
//!
//! The job is tried again from time to time, so a deployment that corrects the handler continues
//! it: see `patches.rs`. An operator can also accept the change, which makes the skipped steps and
//! waits *optional*. A step that its handler marks as inserted is optional from the start, and may
//! begin at any point.

use std::sync::Arc;

use tenure_wire::tenure::v1::IdempotencyBeginRequest as Begin;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::rules::queues::steps::{NAME_BYTES_MAX, open};
use crate::tables::schema::{
    AttemptPhase, Checkpoint, IdempotencyRecord, Job, JobLease, JobState, NewWork, ObjectKey,
    StepChange,
};

impl Job {
    /// The positions of the steps that a new delivery must replay before it begins new work.
    pub(super) fn required_steps(&self) -> Vec<u8> {
        let Some(steps) = self.steps() else { return Vec::new() };
        (0..steps.names.len() as u8).filter(|step| !steps.optional.contains(step)).collect()
    }

    /// The positions of the waits that a new delivery must replay before it begins another.
    pub(super) fn required_waits(&self) -> Vec<u8> {
        let timers = self.waits().iter().map(|wait| wait.timer.as_ref()).zip(0..);
        let required = timers.filter(|(timer, _)| timer.is_some_and(|timer| !timer.is_optional));
        required.map(|(_, position)| position).collect()
    }

    /// Notes that the running delivery no longer has to replay this step or wait.
    pub(super) fn mark_replayed(&mut self, checkpoint: Checkpoint) {
        let Some(lease) = self.lease_mut() else { return };
        match checkpoint {
            Checkpoint::Step(step) => lease.unreplayed.retain(|other| *other != step),
            Checkpoint::Wait(wait) => lease.unreplayed_waits.retain(|other| *other != wait),
        }
    }

    pub(super) fn make_step_optional(&mut self, step: u8) {
        if self.required_steps().contains(&step) {
            self.steps_mut().optional.push(step);
        }
    }

    /// Lets the job's handler leave out the steps and waits that it has skipped.
    pub(super) fn accept_step_change(&mut self) {
        let steps = self.steps_mut();
        let Some(change) = steps.change.take() else { return };
        steps.optional.extend(change.skipped);

        for wait in change.skipped_waits {
            if let Some(timer) = &mut self.waits_mut()[usize::from(wait)].timer {
                timer.is_optional = true;
            }
        }
    }

    /// The names of the steps and waits that the newest delivery has skipped.
    pub(super) fn skipped_steps(&self) -> Vec<String> {
        let (Some(steps), Some(change)) = (self.steps(), self.step_change()) else {
            return Vec::new();
        };
        let of_steps = change.skipped.iter().filter_map(|step| steps.names.get(usize::from(*step)));
        let waits = change.skipped_waits.iter().filter_map(|at| self.waits().get(usize::from(*at)));
        of_steps.chain(waits.map(|wait| &wait.name)).map(|name| name.to_string()).collect()
    }

    /// Says why the job was stopped, and how it can continue.
    pub(super) fn step_change_report(&self) -> Option<String> {
        let StepChange { name, kind, .. } = self.step_change()?;
        let work = match kind {
            NewWork::Step => format!("the new step `{name}`"),
            NewWork::Wait => format!("the new wait `{name}`"),
            NewWork::Once => format!("a new `once` in the scope `{name}`"),
        };
        let skipped = self.skipped_steps().join("`, `");
        Some(format!(
            "{work} would begin, but the handler has not replayed `{skipped}`. If you added it, \
             call it only if `job.patched` says so. If you removed a step or a wait, declare that \
             with `job.retire`. If you renamed or replaced one, keep the old one where \
             `job.patched` is false, or its effect is repeated. The job tries again every ten \
             minutes, and after `tenure job run-now`"
        ))
    }

    pub(super) fn lease(&self) -> Option<&JobLease> {
        if let JobState::Leased(lease) = &self.state { Some(lease) } else { None }
    }

    pub(super) fn lease_mut(&mut self) -> Option<&mut JobLease> {
        if let JobState::Leased(lease) = &mut self.state {
            Some(Arc::make_mut(lease))
        } else {
            None
        }
    }
}

impl Commit<'_> {
    /// Refuses new work if the delivery has skipped a step that is done, or may be. A new wait is
    /// also refused after a skipped wait.
    pub(super) fn check_steps_are_replayed(
        &mut self,
        id: JobId,
        job: &Job,
        kind: NewWork,
        name: &str,
    ) -> Result<(), RuleError> {
        let Some(lease) = job.lease() else { return Ok(()) };
        let job_key = id.key(self.txn.namespace);
        let skipped = self.skipped_effects(&job_key, job, lease);
        let skipped_waits =
            if kind == NewWork::Wait { lease.unreplayed_waits.clone() } else { Vec::new() };
        if skipped.is_empty() && skipped_waits.is_empty() {
            return Ok(());
        }

        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        let change =
            StepChange { token: job.token, name: name.into(), skipped, kind, skipped_waits };
        let mut job = job.clone();
        job.ensure_steps(&job.step_scope(&self.queue_of(&job))).change = Some(Box::new(change));
        let report = job.step_change_report().expect("it was just set");
        let refusal = RuleError::new(RuleErrorCode::InFlight, report)
            .fact("step", name)
            .fact("unreplayed", job.skipped_steps().join(","));

        // The change is stored although the call is refused, so that the release finds it. A `once`
        // may be followed by the operations that it protects.
        let (undo_log, changes) = self.done();
        let is_first_change = undo_log.is_empty() && changes.is_empty();
        self.keeps_changes = self.alone || (kind == NewWork::Once && is_first_change);
        self.put_object(&job_key, job);
        Err(refusal)
    }

    /// The positions of the unreplayed steps that have had their effect, or may have had it.
    fn skipped_effects(&self, job_key: &ObjectKey, job: &Job, lease: &JobLease) -> Vec<u8> {
        if lease.unreplayed.is_empty() {
            return Vec::new();
        }

        let keys = self.m.step_keys(job_key, job);
        self.meter.charge_reads(lease.unreplayed.len() as _);
        let has_had_effect = |position: &u8| {
            let key = keys.get(usize::from(*position));
            let step = key.and_then(|(_, key)| self.object::<IdempotencyRecord>(key));
            step.is_some_and(|step| self.m.may_have_had_effect(step))
        };
        lease.unreplayed.iter().copied().filter(has_had_effect).collect()
    }

    /// Treats a handler's `once` like a new step if its key is new, because it may replace a step.
    pub(in crate::rules) fn check_once_of_job(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
    ) -> Result<(), RuleError> {
        let id = JobId::parse(&begin.parent_job).filter(|_| self.m.has(Feature::Patches));
        let Some(id) = id.filter(|_| begin.job_id.is_empty()) else { return Ok(()) };
        let job_key = id.key(self.txn.namespace);
        let is_replaying = |job: &&Job| job.lease().is_some_and(|it| !it.unreplayed.is_empty());
        let Some(job) = self.object::<Job>(&job_key).filter(is_replaying) else { return Ok(()) };

        if self.record(key)?.is_some() || self.is_in_step(&job_key, job) {
            return Ok(());
        }
        self.check_steps_are_replayed(id, &job.clone(), NewWork::Once, &begin.scope)
    }

    /// Whether the job's current delivery is running a step.
    fn is_in_step(&self, job_key: &ObjectKey, job: &Job) -> bool {
        self.meter.charge_reads(job.step_count() as _);
        self.m.step_records(job_key, job).iter().any(|(_, step)| {
            let is_running = open(step).is_some_and(|open| open.phase == AttemptPhase::Running);
            is_running && step.attempt > job.token
        })
    }
}
