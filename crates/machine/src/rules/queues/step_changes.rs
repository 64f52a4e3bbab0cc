//! Changed steps: stops a job whose handler no longer calls a step that has had an effect.
//!
//! A step is found by its name, so a renamed step would run again under a new effect key. The
//! server cannot tell a rename from a removal, or from a branch that the handler takes differently.
//! It sees the same in each case: a new step is about to begin, although this delivery has not
//! replayed an earlier one. It refuses that step, and the job's release makes it need a decision.
//!
//! The job is tried again from time to time, so a deployment that restores the old name continues
//! it. An operator can also accept the change, which makes the skipped steps *optional*. A step
//! that its handler marks as inserted is optional from the start, and may begin at any point.

use std::sync::Arc;

use tenure_wire::tenure::v1::IdempotencyBeginRequest as Begin;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::rules::queues::dead_letters::STATES_WITH_EFFECT;
use crate::rules::queues::steps::step_name;
use crate::tables::schema::{IdempotencyRecord, Job, JobState, JobSteps, StepChange};

impl Job {
    /// The positions of the steps that a new delivery must replay before it begins another.
    pub(super) fn required_steps(&self) -> Vec<u8> {
        let Some(steps) = self.steps() else { return Vec::new() };
        (0..steps.names.len() as u8).filter(|step| !steps.optional.contains(step)).collect()
    }

    /// Notes that the running delivery has reached one of the job's steps. Returns whether that has
    /// changed the job.
    pub(super) fn mark_reached(&mut self, name: &str, is_inserted: bool) -> bool {
        let position =
            self.steps().and_then(|it| it.names.iter().position(|known| **known == *name));
        let Some(position) = position.map(|position| position as u8) else { return false };

        let is_now_optional = is_inserted && self.required_steps().contains(&position);
        if is_now_optional {
            self.steps_mut().optional.push(position);
        }

        let JobState::Leased(lease) = &mut self.state else { return is_now_optional };
        let is_replay = lease.unreplayed.contains(&position);
        if is_replay {
            Arc::make_mut(lease).unreplayed.retain(|step| *step != position);
        }
        is_replay || is_now_optional
    }

    /// Lets the job's handler leave out the steps that it has skipped.
    pub(super) fn accept_step_change(&mut self) {
        let steps = self.steps_mut();
        steps.optional.extend(steps.change.take().into_iter().flat_map(|change| change.skipped));
    }

    /// The names of the steps that the newest delivery has skipped.
    pub(super) fn skipped_steps(&self) -> Vec<String> {
        let (Some(steps), Some(change)) = (self.steps(), self.step_change()) else {
            return Vec::new();
        };
        let names = change.skipped.iter().filter_map(|step| steps.names.get(usize::from(*step)));
        names.map(|name| name.to_string()).collect()
    }

    /// Says why the job was stopped, and how it can continue.
    pub(super) fn step_change_report(&self) -> Option<String> {
        let new_step = &self.step_change()?.new_step;
        let skipped = self.skipped_steps().join("`, `");
        Some(format!(
            "the new step `{new_step}` would begin, but the handler has not replayed `{skipped}`. \
             If you renamed a step, keep its old name, or it runs again. If you added one, mark it \
             as `inserted`. `tenure queue continue` lets all such jobs of a queue go on as they are"
        ))
    }

    fn steps_mut(&mut self) -> &mut JobSteps {
        let options = self.options.as_mut().map(Arc::make_mut);
        options.and_then(|options| options.steps.as_deref_mut()).expect("the job has steps")
    }
}

impl Commit<'_> {
    /// Refuses a new step if the delivery has skipped one that is done, or may be.
    pub(super) fn check_steps_are_replayed(
        &mut self,
        id: JobId,
        job: &Job,
        begin: &Begin,
    ) -> Result<(), RuleError> {
        let JobState::Leased(lease) = &job.state else { return Ok(()) };
        if lease.unreplayed.is_empty() || begin.inserted {
            return Ok(());
        }

        let job_key = id.key(self.txn.namespace);
        let keys = self.m.step_keys(&job_key, job);
        self.meter.charge_reads(lease.unreplayed.len() as _);
        let has_had_effect = |position: &u8| {
            let key = keys.get(usize::from(*position));
            let step = key.and_then(|(_, key)| self.object::<IdempotencyRecord>(key));
            let state = step.and_then(|step| step.state_at(self.m.stamp));
            state.is_some_and(|state| STATES_WITH_EFFECT.contains(&state))
        };
        let skipped: Vec<u8> = lease.unreplayed.iter().copied().filter(has_had_effect).collect();
        if skipped.is_empty() {
            return Ok(());
        }

        // The change is stored although the call is refused, so that the release finds it.
        let name = step_name(&begin.key);
        let mut job = job.clone();
        let change = StepChange { token: job.token, new_step: name.into(), skipped };
        job.steps_mut().change = Some(Box::new(change));
        let report = job.step_change_report().expect("it was just set");
        let refusal = RuleError::new(RuleErrorCode::InFlight, report)
            .fact("step", name)
            .fact("unreplayed", job.skipped_steps().join(","));

        self.put_object(&job_key, job);
        self.keeps_changes = self.alone;
        Err(refusal)
    }
}
