//! The precautions of a restored cluster.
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
//! # The hold
//!
//! Pools and counters have gone back, and the buyers of the lost period never retry. So new work
//! and all changes of counters wait until an operator has compared them with the application's
//! records, and resumes the cluster. Meanwhile, only calls that say `repair` take units or set a
//! counter. `rollbacks.rs` says what new work is, and `marks.rs` how it is marked as done.
//!
//! A clone is held too, because a worker that reaches it would repeat the original's work.
//!
//! # Locks
//!
//! A holder trusts its lock until its TTL ends, even if it has not reached the new cluster yet. So
//! a lock that the backup shows as held is kept back for its holder's TTL. The backup lacks the
//! grants of the lost period, so all other native locks wait for the default TTL. The same holds
//! after an accepted rollback.
//!
//! # The settle period
//!
//! The backup lacks the last attempts of the old cluster, so their keys look new. While their
//! clients may still retry, every grant says that its work may have run. The period begins when
//! the voters have started and the hold has ended.

use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::commit::{Commit, sum_event};
use crate::entry::command::MemberRole;
use crate::entry::reply::{ApplyOutput, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::queues::steps::is_unresolved;
use crate::state::Machine;
use crate::tables::members::MEMBERS_MAX;
use crate::tables::permissions::Verb;
use crate::tables::schema::{
    Counter, DEAD, DONE, IdempotencyRecord, Kind, ObjectKey, Pool, Recovery, Stored as _,
};
use crate::types::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// How long native locks wait after a restore: the default TTL of a session.
pub const RESTORED_LOCK_WAIT_MS: u64 = 15_000;

/// An object that an operator should check after a restore.
pub struct NamedObject {
    /// `None` for the default namespace.
    pub namespace: Option<String>,
    pub name: String,
}

/// What a state has that may be out of date after a restore, and that no retry corrects.
pub struct RestoreChecklist {
    pub pools: Vec<NamedObject>,
    pub counters: Vec<NamedObject>,
    pub held_locks: Vec<NamedObject>,
}

impl Machine {
    pub(crate) fn begin_recovery(&mut self) {
        self.recovery = Recovery {
            backup_wall: self.wall,
            previous_restore: self.restored_at,
            loss: std::mem::take(&mut self.recovery.loss),
            ..Recovery::default()
        };
        self.begin_settle_period();
    }

    /// Also holds new work back, in a state that is being restored at `revision`.
    pub(crate) fn begin_held_recovery(&mut self, revision: Revision, is_clone: bool) {
        let loss = self.loss_by_restore(revision);
        let is_held_clone = is_clone || self.recovery.is_held_clone;
        self.begin_recovery();

        let version = Feature::LostPeriods.version().min(self.supported_version);
        self.cluster_version = self.cluster_version.max(version);
        self.recovery.awaits_resume = true;
        if self.has(Feature::LostPeriods) {
            self.recovery.is_held_clone = is_held_clone;
            self.recovery.loss = loss;
        }

        // A clone has its own issuer, so nobody holds its locks.
        if !is_clone {
            self.begin_lock_wait();
        }
    }

    pub(crate) fn begin_lock_wait(&mut self) {
        self.recovery.locks_wait_until = Some(self.stamp.plus(RESTORED_LOCK_WAIT_MS));
    }

    pub(super) fn begin_settle_period(&mut self) {
        if self.awaits_resume() {
            self.restart_settle_period();
        }
        self.recovery.began = self.stamp;
        self.recovery.settle_until = self.recovery.settle_until.max(self.stamp.plus(DAY_MS));
    }

    /// Begins the settle period again, with the same length.
    fn restart_settle_period(&mut self) {
        let period_ms = self.settle_period_ms();
        self.recovery.began = self.stamp;
        self.recovery.settle_until = self.stamp.plus(period_ms);
    }

    fn settle_period_ms(&self) -> u64 {
        self.recovery.settle_until.0.saturating_sub(self.recovery.began.0)
    }

    /// Whether this restored cluster holds new work back until an operator resumes it.
    pub fn awaits_resume(&self) -> bool {
        self.recovery.awaits_resume
    }

    /// Refuses a call while [`Self::awaits_resume`].
    pub(super) fn check_resumed(&self) -> Result<(), RuleError> {
        if !self.awaits_resume() {
            return Ok(());
        }

        let reason = "the cluster was restored from a backup, so new work and changes of counters \
            wait until an operator runs `tenure backup resume`: see `tenure status`";
        Err(RuleError::new(RuleErrorCode::AwaitingResume, reason))
    }

    /// Whether this is a clone that no operator has resumed.
    pub fn is_held_clone(&self) -> bool {
        self.recovery.is_held_clone
    }

    /// Refuses to resume a clone that would repeat the original's work.
    fn check_clone_is_idle(&self) -> Result<(), RuleError> {
        if !self.is_held_clone() {
            return Ok(());
        }

        // The outcome of a running attempt is unknown too, because its worker has the original.
        let records = self.objects.table.iter().filter_map(|(_, it)| IdempotencyRecord::of(it));
        let outcomes = records.filter(|record| is_unresolved(record)).count() as u64;
        let states = self.job_counts().states;
        let jobs = states[..DONE].iter().sum::<u64>() + states[DEAD];
        if jobs + outcomes == 0 {
            return Ok(());
        }

        let reason = format!(
            "this clone has unfinished work (jobs: {jobs}, unknown outcomes: {outcomes}). It has \
             new effect keys, so their steps would run again, even the finished ones, and no \
             provider would recognise them. If it reaches no real provider, add --force. To \
             continue the original's work, restore with --replace instead"
        );
        let refusal = RuleError::new(RuleErrorCode::Conflict, reason);
        Err(refusal.fact("jobs", jobs).fact("unknown_outcomes", outcomes))
    }

    /// Whether no native lock is granted at present.
    pub(crate) fn holds_locks(&self) -> bool {
        self.holds_work() || self.recovery.locks_wait_until.is_some()
    }

    /// Grants the locks that have waited since the restore, if their time is over.
    pub(crate) fn end_due_lock_wait(&mut self, out: &mut ApplyOutput) {
        if self.recovery.locks_wait_until.take_if(|until| *until <= self.stamp).is_some() {
            self.serve_held_waiters(out);
        }
    }

    /// Lists the pools, the counters and the held native locks of all namespaces.
    pub fn restore_checklist(&self) -> RestoreChecklist {
        let mut checklist =
            RestoreChecklist { pools: Vec::new(), counters: Vec::new(), held_locks: Vec::new() };
        let others = self.namespaces().iter().map(|(id, (name, _))| (Some(name.to_string()), *id));

        for (namespace, id) in std::iter::once((None, NamespaceId::DEFAULT)).chain(others) {
            let named = |key: &ObjectKey| NamedObject {
                namespace: namespace.clone(),
                name: text(key.name()),
            };
            let pools = self.objects.list::<Pool>(id, b"", Bound::Unbounded);
            let counters = self.objects.list::<Counter>(id, b"", Bound::Unbounded);
            let locks = self.locks.list(id, b"", Bound::Unbounded);
            let is_held =
                |key: &&ObjectKey| self.locks.get(key).is_some_and(|it| it.holder().is_some());

            checklist.pools.extend(pools.map(|(key, _)| named(key)));
            checklist.counters.extend(counters.map(|(key, _)| named(key)));
            checklist.held_locks.extend(locks.filter(is_held).map(named));
        }
        checklist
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
        self.restart_settle_period();
        self.recovery.awaited_voters = 0;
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
        if self.awaits_resume() {
            return self.settle_period_ms();
        }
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

    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::RestoreHold.clear_unless_in(cluster_version, &mut self.resume);
        Feature::LostPeriods.clear_unless_in(cluster_version, &mut self.force);
    }

    fn check(&self) -> Result<(), RuleError> {
        let is_short = self.settle_remaining_ms() <= 366 * DAY_MS;
        ensure(is_short, "settle_remaining_ms", "the settle period can last at most 366 days")?;
        let is_cluster =
            self.voters.is_none_or(|voters| (1..=MEMBERS_MAX).contains(&voters.into()));
        ensure(is_cluster, "voters", "a cluster has 1 to 32 voters")
    }

    /// Lets an operator change the precautions of a restored cluster:
    ///
    /// - It is a *waiting copy*, and accepts no writes, until enough voters have started.
    /// - It holds new work back until it is resumed.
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

        if self.resume && !self.force {
            machine.check_clone_is_idle()?;
        }

        if let Some(ms) = self.settle_remaining_ms.filter(|_| has_period) {
            // While the cluster waits, the period has not begun.
            let is_waiting = machine.is_waiting_copy() || machine.awaits_resume();
            let from = if is_waiting { machine.recovery.began } else { machine.stamp };
            machine.recovery.settle_until = from.plus(ms);
        }

        // A cluster that serves never waits again.
        if machine.is_waiting_copy() {
            machine.recovery.is_loss_accepted |= self.accept_loss;
            machine.recovery.awaited_voters =
                self.voters.unwrap_or(machine.recovery.awaited_voters);
            machine.count_awaited_voters();
        }

        // `watching_hold` serves the callers that have waited.
        let resumed = self.resume && machine.awaits_resume();
        if resumed {
            machine.restart_settle_period();
            machine.recovery.awaits_resume = false;
            machine.recovery.is_held_clone = false;
            // A clock that was ahead at the start must not stop schedules until then.
            machine.recovery.loss.until = machine.recovery.loss.until.min(machine.wall);
            machine.sums.event([sum_event::RESTORED, machine.stamp.0, 0]);
        }

        let Recovery { settle_until, awaited_voters, .. } = machine.recovery;
        machine.sums.event([sum_event::RESTORED, settle_until.0, awaited_voters.into()]);
        let missing_voters = machine.missing_voters();
        Ok(v1::RestoreConfigureReply { missing_voters, resumed, header: None })
    }
}
