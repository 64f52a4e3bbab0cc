//! Finds the job that a call names: by its id, or by its queue and the key that it shows.

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::record_store::StoreLookup;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions};
use crate::rules::queues::job::{check_queue_name, job_id};
use crate::rules::reads::QueryContext;
use crate::rules::work_keys::check_key;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::{Job, ObjectKey, Queue, WorkKey, job_state_name};
use crate::types::NamespaceId;

#[derive(Clone, Copy)]
pub(super) enum JobSelector<'a> {
    Id(JobId),
    Key { queue: &'a str, key: &'a str },
}

impl<'a> JobSelector<'a> {
    fn new(id: &str, queue: &'a str, key: &'a str) -> Result<Self, RuleError> {
        if queue.is_empty() && key.is_empty() {
            return job_id("id", id).map(Self::Id);
        }

        ensure(
            id.is_empty() && !key.is_empty(),
            "key",
            "specify either `id`, or `queue` and `key`",
        )?;
        check_queue_name("queue", queue)?;
        check_key(key, None)?;
        Ok(Self::Key { queue, key })
    }

    fn check_permission(self, caller: &Caller<'_>, verb: Verb) -> Result<(), RuleError> {
        match self {
            Self::Id(id) => caller.job(verb, id),
            Self::Key { queue, key } => caller.job_with_key(verb, queue, key),
        }
    }
}

/// Declares the requests that have `id`, `queue` and `key`, with the permission that each needs.
macro_rules! selects_job {
    ($($request:ident: $verb:ident;)*) => {$(
        impl<'a> TryFrom<&'a v1::$request> for JobSelector<'a> {
            type Error = RuleError;

            fn try_from(request: &'a v1::$request) -> Result<Self, RuleError> {
                Self::new(&request.id, &request.queue, &request.key)
            }
        }

        impl CheckPermissions for v1::$request {
            fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
                match JobSelector::try_from(self) {
                    Ok(selector) => selector.check_permission(caller, Verb::$verb),
                    // The call itself is refused as invalid.
                    Err(_) => caller.logged_in(),
                }
            }
        }
    )*};
}

selects_job! {
    JobGetRequest: Read;
    JobCancelRequest: Write;
    JobRunNowRequest: Write;
    JobSendRequest: Write;
}

impl Machine {
    fn selected_job(
        &self,
        namespace: NamespaceId,
        selector: JobSelector<'_>,
        lookups: &[StoreLookup],
    ) -> Result<(JobId, &Job), RuleError> {
        let (id, final_state) = match selector {
            JobSelector::Id(id) => (id, None),
            JobSelector::Key { queue, key } => {
                match self.job_with_key(namespace, queue, key, lookups) {
                    Err(missing) if missing.code == RuleErrorCode::NotFound => {
                        (self.cleanup_with_key(namespace, queue, key)?.ok_or(missing)?, None)
                    }
                    found => found?,
                }
            }
        };
        if let Some(job) = self.objects.get(&id.key(namespace)) {
            return Ok((id, job));
        }

        // A key is remembered for longer than its job, and knows how that has ended.
        let Some(state) = final_state.map(|index| job_state_name(index as usize)) else {
            return Err(RuleError::not_found("job", &id.to_string()));
        };
        let reason = format!("job {id} is {state}, but its details are no longer kept");
        let refusal = RuleError::new(RuleErrorCode::ResultNotRetained, reason);
        Err(refusal.fact("job", id).fact("state", state))
    }

    /// The cleanup that shows this key and can still run, or else the newest one. Several queues
    /// may share a cleanup queue, so the key can be ambiguous.
    fn cleanup_with_key(
        &self,
        namespace: NamespaceId,
        queue: &str,
        key: &str,
    ) -> Result<Option<JobId>, RuleError> {
        let queue = self.objects.get::<Queue>(&ObjectKey::of::<Queue>(namespace, queue.as_bytes()));
        let Some(queue) = queue.filter(|_| self.has(Feature::CleanupsOfWaits)) else {
            return Ok(None);
        };

        let mut cleanups = self.objects.indexes.jobs.cleanups_with_key(queue.number, key);
        match (cleanups.next(), cleanups.next()) {
            (Some((_, newer)), Some((true, older))) => {
                let reason = format!(
                    "the cleanups {older} and {newer} both have the key `{key}`: name one by its \
                     id, and give each queue its own cleanup queue"
                );
                Err(RuleError::conflict(key, reason))
            }
            (found, _) => Ok(found.map(|(_, id)| id)),
        }
    }
}

impl Commit<'_> {
    pub(super) fn selected_job(
        &self,
        selector: JobSelector<'_>,
    ) -> Result<(JobId, Job), RuleError> {
        let (id, job) = self.m.selected_job(self.txn.namespace, selector, &self.txn.lookups)?;
        Ok((id, job.clone()))
    }
}

impl QueryContext<'_> {
    pub(super) fn selected_job(
        &self,
        selector: JobSelector<'_>,
    ) -> Result<(JobId, &Job), RuleError> {
        let work_key = match selector {
            JobSelector::Id(_) => None,
            JobSelector::Key { queue, key } => WorkKey::in_queue(queue, key),
        };
        let lookups = work_key.map(|key| self.lookups(&key.record_key(self.namespace)));
        self.machine.selected_job(self.namespace, selector, &lookups.unwrap_or_default())
    }
}
