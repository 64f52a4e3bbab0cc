//! The operator's call that marks work of a lost period as done.
//!
//! It works during the hold, so that no retry can win the race at the resume. The rules for records
//! are in `idempotency/marks.rs`, and those for jobs in `queues/lost_jobs.rs`.

use tenure_wire::tenure::v1::{self, BackupMarkDoneRequest as MarkDone};

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::idempotency::{RETENTION_DEFAULT_MS, check_marked_name, marked_name};
use crate::rules::queues::lost_jobs::check_marked_job;
use crate::rules::work_keys::check_key_retention;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::permissions::Verb;
use crate::tables::schema::{Kind, Queue, WorkKey};
use crate::types::NamespaceId;

const KEYS_MAX: usize = 100;

/// What a key has turned out to name.
pub(super) enum Marked {
    Unfinished,
    Added,
    Ended,
    Missing,
}

/// The names of the records that a call may read.
pub(super) fn marked_records(mark: &MarkDone) -> impl Iterator<Item = Vec<u8>> {
    mark.keys.iter().filter(|_| !mark.by_id).filter_map(|key| match &*mark.queue {
        "" => Some(marked_name(mark, key).object_name()),
        queue => Some(WorkKey::in_queue(queue, key)?.name.as_bytes().to_vec()),
    })
}

impl CheckPermissions for MarkDone {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let may_manage = |kind, names| caller.may(kind, Verb::Manage, names);
        if !self.queue.is_empty() {
            return may_manage(Kind::Queues, NameSet::One(self.queue.as_bytes()));
        }
        if self.service.is_empty() {
            return may_manage(Kind::Idempotency, NameSet::One(self.scope.as_bytes()));
        }

        let prefixes = [format!("{} ", self.service), format!("gate {} ", self.service)];
        prefixes.iter().try_for_each(|prefix| {
            caller.may(Kind::Idempotency, Verb::Manage, NameSet::Prefix(prefix.as_bytes()))
        })
    }
}

impl Rule for MarkDone {
    fn since(&self) -> u16 {
        Feature::LostPeriods.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        let in_range = (1..=KEYS_MAX).contains(&self.keys.len());
        ensure(in_range, "keys", "a call must mark 1 to 100 keys")?;
        check_key_retention(self.retention_ms)?;

        let places = [&self.scope, &self.service, &self.queue];
        let has_one_place = places.iter().filter(|place| !place.is_empty()).count() <= 1;
        ensure(has_one_place, "queue", "specify only one of `scope`, `service` and `queue`")?;
        let reason = "write the name as its scopes have it, with `%20` for a space";
        ensure(!self.service.contains(' '), "service", reason)?;

        if !self.queue.is_empty() {
            return self.keys.iter().try_for_each(|key| check_marked_job(self, key));
        }
        ensure(!self.by_id && !self.partly, "queue", "`by_id` and `partly` need a `queue`")?;
        self.keys.iter().try_for_each(|key| check_marked_name(&marked_name(self, key)))
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        Cost { keys: 10 * self.keys.len() as u64, bytes: 64 << 10 }
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupMarkDoneReply, Rejection> {
        // A misspelt queue would mark nothing, and look like a success.
        let queue = commit.object_key::<Queue>(self.queue.as_bytes());
        if !self.queue.is_empty() && commit.object::<Queue>(&queue).is_none() {
            return Err(RuleError::not_found("queue", &self.queue).into());
        }

        let mut reply = v1::BackupMarkDoneReply::default();
        for key in &self.keys {
            let marked = if self.queue.is_empty() {
                let retention_ms = self.retention_ms.unwrap_or(RETENTION_DEFAULT_MS);
                commit.mark_record(&marked_name(self, key), retention_ms)?
            } else {
                commit.mark_job(self, key)?
            };

            match marked {
                Marked::Unfinished => reply.unfinished += 1,
                Marked::Added => reply.added += 1,
                Marked::Ended => reply.ended += 1,
                Marked::Missing => reply.missing.push(key.clone()),
            }
        }
        Ok(reply)
    }
}
