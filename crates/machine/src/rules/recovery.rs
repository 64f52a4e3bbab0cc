//! Two precautions of a restored cluster.
//!
//! # Awaited voters
//!
//! An operator may restore one backup on three machines, and each copy could elect itself. So a
//! copy accepts no writes until as many voters have started as its backup had. Members join only
//! with an empty directory, so those machines can complete only one copy.
//!
//! A complete copy retires the old cluster. If that has served again meanwhile, it has newer
//! writes, so the copy also waits for an operator who accepts their loss.
//!
//! # The settle period
//!
//! The backup lacks the last attempts of the old cluster, so their keys look new. While their
//! clients may still retry, every grant says that its work may have run.

use tenure_wire::tenure::v1;

use crate::commit::{Commit, sum_event};
use crate::entry::command::MemberRole;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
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
        self.recovery = Recovery {
            backup_wall: self.wall,
            previous_restore: self.restored_at,
            ..Recovery::default()
        };
        self.begin_settle_period();
    }

    pub(super) fn begin_settle_period(&mut self) {
        self.recovery.began = self.stamp;
        self.recovery.settle_until = self.recovery.settle_until.max(self.stamp.plus(DAY_MS));
    }

    /// The time of the last entry of the backup from which this state was restored.
    pub fn backup_wall(&self) -> WallTime {
        self.recovery.backup_wall
    }

    /// The `restored_at` of the cluster from whose backup this state was restored.
    pub fn previous_restore(&self) -> Revision {
        self.recovery.previous_restore
    }

    /// Whether this restored cluster accepts no writes yet.
    pub fn is_waiting_copy(&self) -> bool {
        self.recovery.awaited_voters > 0
    }

    /// Whether the old cluster has served again, and no operator has given up its writes.
    pub fn is_blocked_by_old_cluster(&self) -> bool {
        self.recovery.has_old_cluster_served && !self.recovery.is_loss_accepted
    }

    /// Whether `Op::OldClusterServed` would change anything.
    pub fn watches_old_cluster(&self) -> bool {
        self.is_waiting_copy() && !self.recovery.has_old_cluster_served
    }

    pub(crate) fn record_old_cluster(&mut self) {
        if self.watches_old_cluster() {
            self.recovery.has_old_cluster_served = true;
            self.sums.event([sum_event::RESTORED, 0, 0]);
        }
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
        if !self.is_waiting_copy() || self.missing_voters() > 0 || self.is_blocked_by_old_cluster()
        {
            return;
        }

        // Old members are only retired from now on, so they may have granted work until now.
        let recovery = &mut self.recovery;
        let period_ms = recovery.settle_until.0.saturating_sub(recovery.began.0);
        recovery.began = self.stamp;
        recovery.settle_until = self.stamp.plus(period_ms);
        recovery.awaited_voters = 0;
    }

    /// A voter and its replacement count as one.
    fn started_voters(&self) -> u32 {
        let has_started = |id| {
            self.member(id)
                .is_some_and(|member| member.role == MemberRole::Voter && member.has_registered())
        };
        self.members()
            .filter(|member| has_started(member.id) && !member.replaces.is_some_and(has_started))
            .count() as u32
    }

    /// The rest of the settle period, in milliseconds of log time.
    pub fn settle_remaining_ms(&self) -> u64 {
        self.recovery.settle_until.0.saturating_sub(self.stamp.0)
    }

    /// When a `settle` function last kept new work from beginning, while the period lasts.
    pub fn settle_undecided_at(&self) -> Option<WallTime> {
        self.recovery.undecided_at.filter(|_| self.settle_remaining_ms() > 0)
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
        let is_cluster =
            self.voters.is_none_or(|voters| (1..=MEMBERS_MAX).contains(&voters.into()));
        ensure(is_cluster, "voters", "a cluster has 1 to 32 voters")
    }

    /// Lets an operator change the two precautions of a restored cluster:
    ///
    /// - It is a *waiting copy*, and accepts no writes, until enough voters have started.
    /// - During the *settle period* that follows, grants warn that their work may have run before.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RestoreConfigureReply, Rejection> {
        // The change could not be undone if a later operation were rejected.
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;

        let machine = &mut *commit.m;
        let has_period = machine.restored_at.0 > 0 || machine.recovery.settle_until.0 > 0;
        let reason = "this cluster was never restored, so it has no settle period";
        ensure(has_period || self.settle_remaining_ms() == 0, "settle_remaining_ms", reason)?;

        if self.voters.is_some() && machine.is_blocked_by_old_cluster() && !self.accept_loss {
            let reason = "the old cluster has served since this restore, and completing this copy \
                would retire it: see `tenure status`. To give up its newer writes, whose work can \
                then run again, add --accept-loss";
            return Err(RuleError::new(RuleErrorCode::Conflict, reason).into());
        }

        if let Some(ms) = self.settle_remaining_ms.filter(|_| has_period) {
            // While the cluster waits, the period has not begun.
            let from =
                if machine.is_waiting_copy() { machine.recovery.began } else { machine.stamp };
            machine.recovery.settle_until = from.plus(ms);
        }

        // A cluster that serves never waits again.
        if machine.is_waiting_copy() {
            machine.recovery.is_loss_accepted |= self.accept_loss;
            machine.recovery.awaited_voters =
                self.voters.unwrap_or(machine.recovery.awaited_voters);
            machine.count_awaited_voters();
        }

        let Recovery { settle_until, awaited_voters, .. } = machine.recovery;
        machine.sums.event([sum_event::RESTORED, settle_until.0, awaited_voters.into()]);
        Ok(v1::RestoreConfigureReply { missing_voters: machine.missing_voters(), header: None })
    }
}
