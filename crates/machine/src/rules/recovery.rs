//! Two precautions of a restored cluster.
//!
//! # Awaited voters
//!
//! An operator may restore one backup on three machines, and each copy could elect itself. So a
//! copy accepts no writes until as many voters have started as its backup had. Members join only
//! with an empty directory, so those machines can complete only one copy.
//!
//! # The settle period
//!
//! The backup lacks the last attempts of the old cluster, so their keys look new. While their
//! clients may still retry, every grant says that its work may have run.

use tenure_wire::tenure::v1;

use crate::commit::{Commit, sum_event};
use crate::entry::command::MemberRole;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::state::Machine;
use crate::tables::members::MEMBERS_MAX;
use crate::tables::permissions::Verb;
use crate::tables::schema::{Kind, Recovery};
use crate::types::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

impl Machine {
    pub(crate) fn begin_recovery(&mut self) {
        self.recovery = Recovery { began: self.stamp, settle_until: self.stamp.plus(DAY_MS), awaited_voters: 0 };
    }

    /// The number of voters for which a restored copy of this state waits by default.
    pub fn voters_to_restore(&self) -> u32 {
        self.started_voters().max(self.recovery.awaited_voters).max(1)
    }

    /// Sets the number of voters for which a restored copy waits, before it has ever run.
    pub fn await_voters(&mut self, voters: u32) {
        self.recovery.awaited_voters = if voters > 1 { voters } else { 0 };
    }

    /// How many more voters must start before this restored cluster accepts writes.
    pub fn missing_voters(&self) -> u32 {
        match self.recovery.awaited_voters {
            0 => 0,
            awaited => awaited.saturating_sub(self.started_voters().max(1)),
        }
    }

    /// Ends the wait for good once the voters have started, so that they can be removed again.
    pub(crate) fn count_awaited_voters(&mut self) {
        if self.recovery.awaited_voters > 0 && self.missing_voters() == 0 {
            // Old members are only retired from now on, so they may have granted work until now.
            let period_ms = self.recovery.settle_until.0.saturating_sub(self.recovery.began.0);
            self.recovery = Recovery { began: self.stamp, settle_until: self.stamp.plus(period_ms), awaited_voters: 0 };
        }
    }

    /// A voter and its replacement count as one.
    fn started_voters(&self) -> u32 {
        let has_started = |id| self.member(id).is_some_and(|it| it.role == MemberRole::Voter && it.has_registered());
        self.members().filter(|it| has_started(it.id) && !it.replaces.is_some_and(has_started)).count() as u32
    }

    /// The rest of the settle period, in milliseconds of log time.
    pub fn settle_remaining_ms(&self) -> u64 {
        self.recovery.settle_until.0.saturating_sub(self.stamp.0)
    }

    /// The time since the restore, or `None` outside of the settle period.
    pub(super) fn since_restore_ms(&self) -> Option<u64> {
        (self.settle_remaining_ms() > 0).then(|| self.stamp.0.saturating_sub(self.recovery.began.0))
    }
}

impl CheckPermissions for v1::RestoreConfigureRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may_in(NamespaceId::DEFAULT, Kind::Members, Verb::Manage, NameSet::Prefix(b""))
    }
}

impl Rule for v1::RestoreConfigureRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        let is_short = self.settle_remaining_ms() <= 366 * DAY_MS;
        ensure(is_short, "settle_remaining_ms", "the settle period can last at most 366 days")?;
        let is_cluster = self.voters.is_none_or(|voters| (1..=MEMBERS_MAX).contains(&voters.into()));
        ensure(is_cluster, "voters", "a cluster has 1 to 32 voters")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RestoreConfigureReply, Rejection> {
        // The change could not be undone if a later operation were rejected.
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;
        let machine = &mut *commit.m;
        let has_period = self.settle_remaining_ms() == 0 || machine.restored_at.0 > 0;
        ensure(has_period, "settle_remaining_ms", "this cluster was never restored, so it has no settle period")?;
        if let Some(ms) = self.settle_remaining_ms.filter(|_| machine.restored_at.0 > 0) {
            // While the cluster waits, the period has not begun.
            let from = if machine.missing_voters() > 0 { machine.recovery.began } else { machine.stamp };
            machine.recovery.settle_until = from.plus(ms);
        }
        // A cluster that serves never waits again.
        if let Some(voters) = self.voters.filter(|_| machine.missing_voters() > 0) {
            machine.recovery.awaited_voters = voters;
            machine.count_awaited_voters();
        }
        let Recovery { settle_until, awaited_voters, .. } = machine.recovery;
        machine.sums.event([sum_event::RESTORED, settle_until.0, awaited_voters.into()]);
        Ok(v1::RestoreConfigureReply { missing_voters: machine.missing_voters(), header: None })
    }
}
