//! Rollbacks: the cluster has returned to old copies of its disks, and only its backup knows.
//!
//! Such a cluster has forgotten finished work, and would grant it again. A committed entry can only
//! vanish when a majority starts from its disks, so the state lists those *restarts*. The backup
//! stores that list with the log. It compares the lists whenever it connects, and reports a *fork*
//! if it has entries that the cluster lacks.
//!
//! Every fork raises an alarm until an operator restores the backup or accepts the loss. Only a
//! fork at one of this cluster's own restarts can be a rollback. Any other was made by a copy of
//! the disks, which must not stop the original. Restoring a copy's entries would make the original
//! forget its own work, so the alarm then offers no restore.
//!
//! A fork is harmless if the lost history has only a start, as when an operator tries an upgrade
//! and goes back before any client has connected. So the state also identifies its *last write*:
//! the newest entry with more than the members' own housekeeping.
//!
//! A cluster that was founded at the endpoints of a lost one has forgotten everything. A backup
//! that has followed the lost cluster reports that as a fork too, and it counts as a rollback.
//!
//! # The hold
//!
//! The cluster holds new work back after a rollback. Workers are faster than a backup, so it also
//! does that after each restart, until the backups have compared their histories: see `backups.rs`.
//! A restored cluster does the same until an operator resumes it: see `recovery.rs`.
//!
//! *New work* is whatever could run twice, repeat a number, or be confirmed to a customer and then
//! be discarded by a restore: attempts, deliveries, enqueues, values for jobs, reservations,
//! sequences and grants of native locks. Callers that already wait keep their places. `freeze.rs`
//! says what else waits.
//!
//! # Limits
//!
//! Keys, sessions and the other protocols are never held back, so their revisions can repeat until
//! an operator has decided.

use std::collections::BTreeSet;

use tenure_wire::tenure::v1::{self, BackupForkCause};

use crate::commit::{Commit, sum_event};
use crate::entry::calls::Call;
use crate::entry::codec::mix;
use crate::entry::command::{Batch, Op, SYSTEM, Txn};
use crate::entry::reply::{ApplyOutput, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::backups::{check_may_report, check_text};
use crate::rules::calls::Rule;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::{BackupFork, BackupForkState, Kind, Rollbacks};
use crate::tables::waits::WaitTarget;
use crate::types::{Index, NamespaceId, Revision, SessionId, WallTime};

/// How many restarts the state remembers. A list of this length may lack older ones.
pub const RESTARTS_MAX: usize = 64;
/// How many forks the state remembers, besides those at its own restarts.
const FORKS_MAX: usize = 16;
/// How soon a client should repeat a call that has come before the backups.
const RETRY_MS: u64 = 100;

impl Machine {
    /// The newest starts of a majority since the last restore, oldest first.
    pub fn restarts(&self) -> &[v1::ClusterRestart] {
        &self.rollbacks.restarts
    }

    /// When the cluster was founded without any data. Zero if it was restored or migrated, or was
    /// founded at cluster version 1.
    pub fn founded_at(&self) -> WallTime {
        self.rollbacks.founded_at
    }

    /// Identifies the newest entry that can have changed anything for a client. Two histories with
    /// the same id differ only in the members' housekeeping.
    pub fn last_write_id(&self) -> u64 {
        self.rollbacks.last_write_id
    }

    /// Whether there has been no write since the newest restart.
    pub fn has_only_started(&self) -> bool {
        self.restarts().last().is_some_and(|restart| restart.last_write_id == self.last_write_id())
    }

    /// Updates [`Self::last_write_id`] after an entry.
    pub(crate) fn record_write(&mut self, batch: &Batch, revision_before: Revision) {
        // A deadline can take a revision in any entry. But many writes take none, such as a new
        // password or the lease of an etcd client.
        if self.revision == revision_before && batch.txns.iter().all(is_housekeeping) {
            return;
        }

        // Forked histories reuse indexes and terms.
        let position = mix(self.position.index.0, self.position.term.0 << 32);
        self.rollbacks.last_write_id = mix(position, self.wall.0);
    }

    /// The forks that wait for an operator's decision.
    pub fn open_forks(&self) -> impl Iterator<Item = &BackupFork> {
        self.rollbacks.forks.iter().filter(|fork| fork.state != BackupForkState::Accepted)
    }

    /// Whether the cluster is known to have lost writes, and no operator has accepted that.
    pub fn is_rolled_back(&self) -> bool {
        self.rollbacks.forks.iter().any(|fork| fork.state.holds_work())
    }

    /// Whether new work waits, for the backups or for an operator.
    pub fn holds_work(&self) -> bool {
        self.may_be_rolled_back() || self.awaits_resume()
    }

    /// Whether the cluster has lost writes that a backup has, or has yet to find that out.
    pub fn may_be_rolled_back(&self) -> bool {
        self.awaits_backups() || self.is_rolled_back()
    }

    /// Refuses new work during a hold.
    pub(crate) fn check_new_work(&self) -> Result<(), RuleError> {
        self.check_resumed()?;
        self.check_not_rolled_back()
    }

    /// Refuses new work while [`Self::may_be_rolled_back`].
    pub(super) fn check_not_rolled_back(&self) -> Result<(), RuleError> {
        if self.is_rolled_back() {
            let reason = "new work waits for an operator, because the cluster has lost writes that \
                its backup has: see `tenure status`";
            return Err(RuleError::new(RuleErrorCode::RolledBack, reason));
        }
        self.check_backups_compared()
    }

    /// Refuses a call while the cluster waits for its backups.
    pub(super) fn check_backups_compared(&self) -> Result<(), RuleError> {
        let Some(until) = self.rollbacks.awaits_until else { return Ok(()) };
        let remaining_ms = until.0.saturating_sub(self.stamp.0);

        let reason = "the cluster has just started, and new work waits up to 15 s until its backup \
            confirms that no write is lost";
        let refusal = RuleError::new(RuleErrorCode::AwaitingBackups, reason);
        Err(refusal.fact("remaining_ms", remaining_ms).retry_after(RETRY_MS))
    }

    /// The end of the backup from which this state was restored. A continuous backup that has later
    /// writes reports them as a fork.
    pub fn restored_from(&self) -> Option<v1::RestorePoint> {
        self.rollbacks.restored_from.clone()
    }

    /// Sets [`Self::restored_from`], in a state that is about to be restored.
    pub fn mark_restore_point(&mut self, given_up_chains: Vec<String>) {
        self.rollbacks.restored_from = Some(v1::RestorePoint {
            index: self.position.index.0,
            revision: self.revision.0,
            given_up_chains,
            restored_at: self.restored_at().0,
            restart_id: self.restarts().last().map_or(0, |restart| restart.id),
        });
    }

    pub(crate) fn record_restart(&mut self, id: u64, committed: Index) {
        let restarts = &mut self.rollbacks.restarts;
        if restarts.len() == RESTARTS_MAX {
            restarts.remove(0);
        }

        let index = self.position.index.0.saturating_sub(1);
        restarts.push(v1::ClusterRestart {
            id,
            index,
            revision: self.revision.0,
            committed_index: committed.0,
            unix_ms: self.wall.0,
            last_write_id: self.rollbacks.last_write_id,
        });
        self.sums.event([sum_event::RESTORED, id, index]);
        self.await_backups();
    }

    /// Runs `change`, and then whatever follows if it has ended a rollback or a hold. That takes
    /// commits of its own, so no rule can do it.
    pub(crate) fn watching_hold<T>(
        &mut self,
        out: &mut ApplyOutput,
        change: impl FnOnce(&mut Self, &mut ApplyOutput) -> T,
    ) -> T {
        let was_rolled_back = self.is_rolled_back();
        let held_work = self.holds_work();
        let result = change(self, out);

        if was_rolled_back && !self.is_rolled_back() {
            self.end_waits_of_lost_history(out);
            self.skip_lost_period(out);
        }
        if held_work && !self.holds_work() {
            self.thaw(out);
        }
        result
    }

    /// Ends all waits. A client whose wait has no session simply asks again.
    fn end_waits_of_lost_history(&mut self, out: &mut ApplyOutput) {
        self.system_commit(out, |commit| {
            commit.end_all_receives();

            let waits = commit.m.waits.table.iter();
            let waits: Vec<_> = waits.map(|(number, waiter)| (*number, waiter.session)).collect();
            for (number, session) in waits {
                let rejection = if session == SessionId(0) {
                    let reason =
                        "the wait has ended, because the cluster has lost writes: ask again";
                    RuleError::new(RuleErrorCode::RolledBack, reason).into()
                } else {
                    Rejection::SessionExpired { session }
                };
                commit.end_wait(number, Err(rejection));
            }
            Ok(())
        });
    }

    /// Grants the jobs, locks and units that have become available during a hold.
    pub(super) fn serve_held_waiters(&mut self, out: &mut ApplyOutput) {
        let mut wait_queues = BTreeSet::new();
        for (_, waiter) in self.waits.table.iter() {
            let wants_jobs = matches!(waiter.target, WaitTarget::Receive(_));
            wait_queues.extend(waiter.on.iter().map(|key| (key.clone(), wants_jobs)));
        }

        for (key, wants_jobs) in wait_queues {
            self.system_commit(out, |commit| {
                if wants_jobs {
                    commit.serve_wait_queue(&key);
                    return Ok(());
                }
                commit.waiter_removed(&key)
            });
        }
    }
}

/// Whether a cluster runs this transaction without any client, and no client would miss it. What is
/// not listed counts as a write, which is the safe error.
fn is_housekeeping(txn: &Txn) -> bool {
    if !txn.otherwise.is_empty() {
        return false;
    }

    match &txn.then[..] {
        [Op::Call(logged)] => matches!(logged.call, Call::BackupReport(_)),
        // A member also registers itself in Consul's catalog at each start.
        [Op::Compact { .. } | Op::Consul(_)] => *txn.principal == *SYSTEM,
        [
            Op::MajorityRestarted { .. }
            | Op::MemberRegister { .. }
            | Op::MemberSeen { .. }
            | Op::SetLimit { .. }
            // A checkpoint without a time records a client's renewal.
            | Op::SessionCheckpoint { remaining_ms: Some(_), .. }
            | Op::EndReceives { .. },
        ] => true,
        _ => false,
    }
}

impl Rollbacks {
    fn has_restart(&self, id: u64) -> bool {
        self.restarts.iter().any(|restart| restart.id == id)
    }

    /// Adds a fork, and returns its state. A repeated report undoes neither a hold nor a decision.
    fn add_fork(&mut self, new: BackupFork) -> BackupForkState {
        if let Some(known) = self.forks.iter_mut().find(|fork| fork.id == new.id) {
            // A backup may correct its own report. Another backup must have more of the history.
            let is_better = new.location == known.location || new.last_index > known.last_index;
            let replaces = new.state > known.state || (new.state == known.state && is_better);
            if known.state != BackupForkState::Accepted && replaces {
                *known = new;
            }
            return known.state;
        }

        let state = new.state;
        self.forks.push(new);

        // No flood of reports may displace a hold, or the decision about a rollback.
        let is_minor = |fork: &BackupFork| !fork.state.holds_work() && !self.has_restart(fork.id);
        if self.forks.iter().filter(|fork| is_minor(fork)).count() > FORKS_MAX
            && let Some(oldest) = self.forks.iter().position(is_minor)
        {
            self.forks.remove(oldest);
        }
        state
    }
}

impl CheckPermissions for v1::BackupReportForkRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        check_may_report(caller)
    }
}

impl Rule for v1::BackupReportForkRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::FoundingTime.version_if(self.cause() == BackupForkCause::EarlierCluster)
    }

    fn check(&self) -> Result<(), RuleError> {
        check_text("location", &self.location)?;
        check_text("chain", &self.chain)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupReportForkReply, Rejection> {
        // The change could not be undone if a later operation were rejected.
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;
        let machine = &mut *commit.m;
        ensure(self.cluster_id == machine.cluster, "cluster_id", "this is another cluster")?;

        let is_own_restart = machine.rollbacks.has_restart(self.id);
        // There is at most one such hold, so no flood of reports can grow the list.
        let may_be_successor = machine.founded_at().0 > 0
            && machine.open_forks().all(|fork| fork.state != BackupForkState::OfEarlierCluster);
        let state = match self.cause() {
            BackupForkCause::Rollback if is_own_restart => BackupForkState::HoldsWork,
            BackupForkCause::EarlierCluster if may_be_successor => {
                BackupForkState::OfEarlierCluster
            }
            BackupForkCause::Rollback
            | BackupForkCause::EarlierCluster
            | BackupForkCause::MaybeLost => BackupForkState::MaybeLost,
            BackupForkCause::DiskClone => BackupForkState::OfClone,
            BackupForkCause::LaterRestore => BackupForkState::OfLaterRestore,
        };
        let state = machine.rollbacks.add_fork(BackupFork {
            id: self.id,
            location: self.location.as_str().into(),
            chain: self.chain.as_str().into(),
            last_index: self.last_index,
            state,
        });

        machine.sums.event([sum_event::RESTORED, self.id, state as u64]);
        Ok(v1::BackupReportForkReply { accepted: state == BackupForkState::Accepted, header: None })
    }
}

impl CheckPermissions for v1::BackupAcceptLossRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may_in(NamespaceId::DEFAULT, Kind::Members, Verb::Manage, NameSet::Prefix(b""))
    }
}

impl Rule for v1::BackupAcceptLossRequest {
    const ONLY_FINALIZES: bool = true;

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupAcceptLossReply, Rejection> {
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;
        let machine = &mut *commit.m;
        let forks = machine.open_forks().count() as u32;
        let was_rollback = machine.is_rolled_back();
        let was_earlier_cluster =
            machine.open_forks().any(|fork| fork.state == BackupForkState::OfEarlierCluster);

        // As after a restore, keys of the lost period look new. `watching_hold` does the rest.
        if was_rollback {
            machine.begin_settle_period();
        }
        for fork in &mut machine.rollbacks.forks {
            fork.state = BackupForkState::Accepted;
        }
        machine.sums.event([sum_event::RESTORED, forks.into(), machine.recovery.settle_until.0]);
        Ok(v1::BackupAcceptLossReply { forks, was_rollback, was_earlier_cluster, header: None })
    }
}
