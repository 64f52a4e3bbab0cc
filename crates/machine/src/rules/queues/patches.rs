//! Patches and retired steps: the changes of a handler that its own code declares.
//!
//! A *patch* is code that a deployment has added for the jobs that have not passed its place. The
//! server does not know a handler's code, but it knows the job's *furthest checkpoint*: the last
//! step or wait that any attempt has reached. A job has passed the place of a patch if its delivery
//! has yet to reach that checkpoint. The decision is stored, so every later attempt agrees.
//!
//! A *retired* step or wait need not be replayed. That only holds for the delivery which declares
//! it, so code without the declaration is checked as before. Retiring a checkpoint does not reach
//! it. So a patch that replaces a job's last step is not applied, wherever that step is retired.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::Receipt;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::steps::{NAMES_MAX, is_step_name};
use crate::state::Machine;
use crate::tables::schema::{Checkpoint, IdempotencyRecord, Job, ObjectKey, Patch};
use crate::types::Revision;

impl Rule for v1::JobPatchRequest {
    fn since(&self) -> u16 {
        Feature::Patches.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        let reason = "the name of a patch must have 1 to 128 bytes, and no comma";
        ensure(is_step_name(&self.name), "name", reason)?;
        Receipt::new("id", &self.id, self.token).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobPatchReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        let job = commit.continuing_job(&receipt)?;
        let reply = |patched| Ok(v1::JobPatchReply { patched, ..Default::default() });
        if let Some(patch) = job.patches().iter().find(|patch| *patch.name == *self.name) {
            return reply(patch.is_applied);
        }

        job.check_name_limit("name", receipt.id)?;
        let is_applied = !job.lease().is_some_and(|lease| lease.is_behind);
        let mut job = job.clone();
        let patches = &mut Arc::make_mut(job.options.get_or_insert_default()).patches;
        patches.reserve_exact(1);
        patches.push(Patch { name: self.name.as_str().into(), is_applied });

        commit.put_object(&receipt.id.key(commit.txn.namespace), job);
        reply(is_applied)
    }
}

impl Rule for v1::JobRetireRequest {
    fn since(&self) -> u16 {
        Feature::Patches.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        let is_few = (1..=NAMES_MAX).contains(&self.names.len());
        ensure(is_few, "names", "a call must retire 1 to 100 steps or waits")?;
        let reason = "the name of a step or a wait must have 1 to 128 bytes, and no comma";
        ensure(self.names.iter().all(|name| is_step_name(name)), "names", reason)?;
        Receipt::new("id", &self.id, self.token).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobRetireReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        let before = commit.continuing_job(&receipt)?;

        let mut job = before.clone();
        self.names.iter().for_each(|name| job.retire(name));
        if job != *before {
            commit.put_object(&receipt.id.key(commit.txn.namespace), job);
        }
        Ok(v1::JobRetireReply::default())
    }
}

impl Job {
    fn retire(&mut self, name: &str) {
        if let Some(step) = self.step_position(name) {
            self.mark_replayed(Checkpoint::Step(step));
        }

        let Some(wait) = self.wait_position(name) else { return };
        self.mark_replayed(Checkpoint::Wait(wait));
        // The job may now finish without reading the value.
        if let Some(timer) = &mut self.waits_mut()[usize::from(wait)].timer {
            timer.pending_for = Revision(0);
        }
    }

    /// Notes that the running delivery has reached a step or a wait. `is_next` says that this is
    /// new work, which has passed the check of `step_changes.rs`.
    pub(super) fn reach(&mut self, checkpoint: Checkpoint, is_next: bool, machine: &Machine) {
        self.mark_replayed(checkpoint);
        let furthest = self.options.as_ref().and_then(|options| options.furthest);
        let Some(lease) = self.lease_mut().filter(|_| machine.has(Feature::Patches)) else {
            return;
        };

        // New work shows that the furthest checkpoint is gone from the handler. But a new step may
        // also come before a wait, which then still lies ahead.
        let is_wait_ahead = matches!(furthest, Some(Checkpoint::Wait(wait))
            if lease.unreplayed_waits.contains(&wait));
        if furthest == Some(checkpoint) || (is_next && !is_wait_ahead) {
            lease.is_behind = false;
        }
        if !lease.is_behind {
            Arc::make_mut(self.options.get_or_insert_default()).furthest = Some(checkpoint);
        }
    }
}

impl Machine {
    /// Tells a job's new delivery what it must replay.
    pub(super) fn begin_replay(&self, job_key: &ObjectKey, job: &mut Job) {
        if job.options.is_none() || !self.has(Feature::StepChanges) {
            return;
        }

        let (mut waits, mut furthest) = (Vec::new(), None);
        if self.has(Feature::Patches) {
            waits = job.required_waits();
            furthest = self.furthest_checkpoint(job_key, job);
        }
        if let Some(options) = job.options.as_mut().filter(|it| it.furthest != furthest) {
            Arc::make_mut(options).furthest = furthest;
        }

        let steps = job.required_steps();
        let lease = job.lease_mut().expect("the job is being delivered");
        lease.unreplayed = steps;
        lease.unreplayed_waits = waits;
        lease.is_behind = furthest.is_some();
    }

    /// Before cluster version 3, jobs have not stored this, so it follows from the times at which
    /// their steps and waits began.
    fn furthest_checkpoint(&self, job_key: &ObjectKey, job: &Job) -> Option<Checkpoint> {
        if let Some(stored) = job.options.as_ref()?.furthest {
            return Some(stored);
        }

        let keys = self.step_keys(job_key, job);
        let steps = job.required_steps().into_iter().filter_map(|step| {
            let (_, key) = &keys[usize::from(step)];
            Some((self.objects.get::<IdempotencyRecord>(key)?.first, Checkpoint::Step(step)))
        });
        let waits = job.waits().iter().zip(0..).filter_map(|(wait, position)| {
            Some((wait.timer.as_ref()?.began, Checkpoint::Wait(position)))
        });
        steps.chain(waits).max_by_key(|(began, _)| *began).map(|(_, checkpoint)| checkpoint)
    }
}
