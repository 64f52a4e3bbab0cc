//! Permission checks for calls that refer to several objects.

use tenure_wire::tenure::v1;

use crate::entry::rule_error::RuleError;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::tables::permissions::Verb;
use crate::tables::schema::Kind;

impl Caller<'_> {
    fn writes<'a>(
        &self,
        kind: Kind,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), RuleError> {
        names
            .into_iter()
            .try_for_each(|name| self.may(kind, Verb::Write, NameSet::One(name.as_bytes())))
    }
}

impl CheckPermissions for v1::LockAcquireManyRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.writes(Kind::Locks, self.locks.iter().map(|item| &item.name))
    }
}

impl CheckPermissions for v1::ReceiveRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.writes(Kind::Queues, &self.queues)
    }
}

impl CheckPermissions for v1::AckRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        self.receipts.iter().try_for_each(|receipt| caller.job_named(Verb::Write, &receipt.id))?;
        self.receive.as_ref().map_or(Ok(()), |receive| receive.check_permissions(caller))
    }
}

impl CheckPermissions for v1::RedriveRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may(Kind::Queues, Verb::Manage, NameSet::One(self.queue.as_bytes()))?;
        caller.writes(Kind::Queues, Some(&self.to).filter(|to| !to.is_empty()))
    }
}

impl CheckPermissions for v1::JobListRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        if self.all_queues {
            return caller.logged_in();
        }
        caller.may(Kind::Queues, Verb::Read, NameSet::One(self.queue.as_bytes()))
    }
}

impl CheckPermissions for v1::QueueConfigureRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may(Kind::Queues, Verb::Manage, NameSet::One(self.queue.as_bytes()))?;

        let cleanup = self.settings.as_ref().and_then(|settings| settings.cleanup.as_ref());
        caller.writes(Kind::Queues, cleanup.filter(|name| !name.is_empty()))
    }
}

/// Permissions are checked only when the schedule is put, not at each tick: like a queue, a
/// schedule belongs to the cluster and not to its creator.
impl CheckPermissions for v1::SchedulePutRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.writes(Kind::Schedules, [&self.name])?;
        caller.writes(Kind::Queues, [&self.queue])
    }
}

impl CheckPermissions for v1::UserGetRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.require_user(&self.name)
    }
}

impl CheckPermissions for v1::RoleGetRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.has_role(&self.name)
    }
}
