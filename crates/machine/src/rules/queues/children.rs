//! Children: jobs, records and reservations whose keys a handler derives from its job's effect key.
//!
//! Such a key makes a repeat of the handler harmless. But a later job with the parent's key has the
//! same effect key. If the children's keys outlast the parent's, that job would take all its
//! children for duplicates, and be done without having paid anyone. So a child's key is refused if
//! its work is older than the parent.
//!
//! A parent that does not succeed leaves a tombstone under its key. The next job with that key then
//! continues its work, and may meet its children, but no older ones. The tombstone's generation is
//! the revision of the first parent since the last success.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::rule_error::RuleError;
use crate::release::Feature;
use crate::tables::schema::{DONE, IdempotencyRecord, Job, ObjectKey, RecordTombstone, Stored};
use crate::types::Revision;

const EFFECT_KEY_BYTES: usize = 64;

impl Commit<'_> {
    /// Checks a key that the handler of `parent_job` uses, and that stays used for `retention_ms`.
    /// `first` is the revision of the work that already has the key.
    pub(in crate::rules) fn admit_child(
        &mut self,
        parent_job: &str,
        key: &str,
        retention_ms: u64,
        first: Option<Revision>,
    ) -> Result<(), RuleError> {
        if !self.m.has(Feature::ChildKeys) || key.len() < EFFECT_KEY_BYTES {
            return Ok(());
        }
        let Some(id) = JobId::parse(parent_job) else { return Ok(()) };
        let job_key = id.key(self.txn.namespace);
        let Some(parent) = self.object::<Job>(&job_key) else { return Ok(()) };
        let Some(tombstone) = self.tombstone_key(parent) else { return Ok(()) };
        if parent.state.finished().is_some() || !self.is_derived(key, &job_key, parent) {
            return Ok(());
        }

        // The record store can have children of this very job, from a period that a restore lost.
        let since = self.object::<RecordTombstone>(&tombstone).map(|it| it.generation.0);
        let is_older = |first: Revision| {
            first.0 < since.unwrap_or(id.revision) && !self.m.is_in_lost_period(first)
        };
        if first.is_some_and(is_older) {
            let parent_key = parent.shown_key().unwrap_or_default();
            let reason = format!(
                "`{key}` derives from the effect key of job {id}, but an earlier job with the key \
                 `{parent_key}` has used it, so this work would be skipped: give each run its own \
                 job key, such as one with the date"
            );
            return Err(RuleError::invalid("key", reason)
                .fact("name", key)
                .fact("key", parent_key));
        }

        if parent.child_retention_ms() < retention_ms {
            let mut parent = parent.clone();
            Arc::make_mut(parent.options.get_or_insert_default()).child_retention_ms = retention_ms;
            self.put_object(&job_key, parent);
        }
        Ok(())
    }

    /// Whether `key` contains the effect key of a job, or of its newest step.
    fn is_derived(&self, key: &str, job_key: &ObjectKey, job: &Job) -> bool {
        let of_step = || {
            let name = self.m.record_name_of_step(job_key, job, job.steps()?.names.last()?)?;
            let record_key = self.object_key::<IdempotencyRecord>(&name.object_name());
            Some(self.object::<IdempotencyRecord>(&record_key)?.effect_key(&record_key, self.m))
        };
        key.contains(&job.effect_key(JobId::of_key(job_key), self.m))
            || of_step().is_some_and(|effect_key| key.contains(&effect_key))
    }

    fn tombstone_key(&self, job: &Job) -> Option<ObjectKey> {
        Some(job.idempotency_key()?.record_key(self.txn.namespace).sibling::<RecordTombstone>())
    }

    /// Notes whether a job that ends in `state` has left the work of its children incomplete. A
    /// dead job can be redriven for `dead_ms`.
    pub(super) fn end_parent(
        &mut self,
        job_key: &ObjectKey,
        job: &Job,
        state: usize,
        dead_ms: u64,
    ) {
        let Some(key) = job.idempotency_key().filter(|_| job.child_retention_ms() > 0) else {
            return;
        };

        let key = key.record_key(job_key.namespace()).sibling::<RecordTombstone>();
        let earlier = self.object::<RecordTombstone>(&key).map(|it| it.generation);
        let own = Revision(JobId::of_key(job_key).revision);
        let tombstone = (state != DONE).then(|| RecordTombstone {
            generation: earlier.map_or(own, |earlier| earlier.min(own)),
            until: self.m.stamp.plus(dead_ms + job.child_retention_ms()),
            unused_since: None,
        });
        if tombstone.is_some() || earlier.is_some() {
            self.set_object_silently(&key, tombstone.map(Stored::into_object));
        }
    }
}

impl Job {
    fn child_retention_ms(&self) -> u64 {
        self.options.as_ref().map_or(0, |options| options.child_retention_ms)
    }
}
