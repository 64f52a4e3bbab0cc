//! Rollbacks: the cluster has returned to old copies of its disks, and only its backup knows.
//!
//! Such a cluster has forgotten finished work, and would grant it again. A committed entry can only
//! vanish when a majority starts from its disks, so the state lists those *restarts*. The backup
//! stores that list with the log. It compares the lists whenever it connects, and reports a *fork*
//! if it has entries that the cluster lacks.
//!
//! Every fork raises an alarm until an operator restores the backup or accepts the loss. If the
//! fork is at one of this cluster's own restarts, the cluster also grants no attempt and delivers
//! no job. Any other fork was made by a copy of the disks, which must not stop the original.
//!
//! # Limits
//!
//! The cluster serves until the backup has connected. Locks and keys are never held back, so
//! fencing tokens of the lost period can be issued again.

use tenure_wire::tenure::v1;

use crate::commit::{Commit, sum_event};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::backups::check_text;
use crate::rules::calls::Rule;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::{BackupFork, BackupForkState, Kind, Rollbacks};
use crate::types::{Index, NamespaceId};

/// How many restarts the state remembers. A list of this length may lack older ones.
pub const RESTARTS_MAX: usize = 64;
/// How many forks the state remembers, besides those at its own restarts.
const FORKS_MAX: usize = 16;

impl Machine {
    /// The newest starts of a majority since the last restore, oldest first.
    pub fn restarts(&self) -> &[v1::ClusterRestart] {
        &self.rollbacks.restarts
    }

    /// The forks that wait for an operator's decision.
    pub fn open_forks(&self) -> impl Iterator<Item = &BackupFork> {
        self.rollbacks.forks.iter().filter(|fork| fork.state != BackupForkState::Accepted)
    }

    /// Whether new attempts and deliveries wait for an operator.
    pub(crate) fn holds_work(&self) -> bool {
        self.rollbacks.forks.iter().any(|fork| fork.state == BackupForkState::HoldsWork)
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
        });
        self.sums.event([sum_event::RESTORED, id, index]);
    }
}

impl Rollbacks {
    fn has_restart(&self, id: u64) -> bool {
        self.restarts.iter().any(|restart| restart.id == id)
    }

    /// Adds a fork, and returns its state. A repeated report undoes neither a hold nor a decision.
    fn add_fork(&mut self, new: BackupFork) -> BackupForkState {
        if let Some(known) = self.forks.iter_mut().find(|fork| fork.id == new.id) {
            if known.state != BackupForkState::Accepted && new.state > known.state {
                *known = new;
            }
            return known.state;
        }

        let state = new.state;
        self.forks.push(new);

        // No flood of reports may displace a hold, or the decision about a rollback.
        let is_minor = |fork: &BackupFork| {
            fork.state != BackupForkState::HoldsWork && !self.has_restart(fork.id)
        };
        if self.forks.iter().filter(|fork| is_minor(fork)).count() > FORKS_MAX
            && let Some(oldest) = self.forks.iter().position(is_minor)
        {
            self.forks.remove(oldest);
        }
        state
    }
}

impl RuleError {
    /// The error of a call that would begin an attempt while the cluster holds work back.
    pub(super) fn rolled_back() -> Self {
        let reason = "new work waits for an operator, because the cluster has lost writes that its \
            backup has: see `tenure status`";
        Self::new(RuleErrorCode::RolledBack, reason)
    }
}

impl Rejection {
    /// Whether the transaction has changed nothing, and may succeed once an operator has decided.
    pub(crate) fn is_held_back(&self) -> bool {
        match self {
            Self::At { reason, .. } => reason.is_held_back(),
            Self::Refused(error) => error.code == RuleErrorCode::RolledBack,
            _ => false,
        }
    }
}

impl CheckPermissions for v1::BackupReportForkRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let may =
            |verb| caller.may_in(NamespaceId::DEFAULT, Kind::Backups, verb, NameSet::Prefix(b""));
        may(Verb::Read)?;
        if self.holds_work { may(Verb::Write) } else { Ok(()) }
    }
}

impl Rule for v1::BackupReportForkRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_text("location", &self.location)?;
        check_text("chain", &self.chain)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupReportForkReply, Rejection> {
        // The change could not be undone if a later operation were rejected.
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;
        let machine = &mut *commit.m;
        ensure(self.cluster_id == machine.cluster, "cluster_id", "this is another cluster")?;

        let holds_work = self.holds_work && machine.rollbacks.has_restart(self.id);
        let state = machine.rollbacks.add_fork(BackupFork {
            id: self.id,
            location: self.location.as_str().into(),
            chain: self.chain.as_str().into(),
            state: if holds_work { BackupForkState::HoldsWork } else { BackupForkState::Reported },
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
        let held_work = machine.holds_work();

        // As after a restore, keys of the lost period look new.
        if held_work || machine.open_forks().any(|fork| machine.rollbacks.has_restart(fork.id)) {
            machine.begin_settle_period();
        }
        for fork in &mut machine.rollbacks.forks {
            fork.state = BackupForkState::Accepted;
        }
        machine.sums.event([sum_event::RESTORED, forks.into(), machine.recovery.settle_until.0]);

        // Jobs may have become ready meanwhile, and nothing else would wake their workers.
        if held_work {
            commit.end_all_receives();
        }
        Ok(v1::BackupAcceptLossReply { forks, header: None })
    }
}
