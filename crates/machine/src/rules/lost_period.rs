//! The lost period: from the end of a backup until its restored cluster serves. After a rollback,
//! it ends with the start from the old disks.
//!
//! Work may have run at any time of it, so no tick up to its end runs by itself. Restores that
//! follow each other without a resume have one lost period, which begins with the first.
//!
//! # Epochs
//!
//! The record store may have rows that were written in a lost period. A finished `once` is still
//! true, but a sale or a refund is not: the pool's count has gone back. So each lost period begins
//! an *epoch*, and the records of pools name theirs. A row is *kept* if its epoch is the current
//! one, or if it was written before this history left its epoch.
//!
//! # Limits
//!
//! After a rollback, the epoch only ends when the loss is accepted. A lost refund with an earlier
//! log time counts as kept, so its repeat frees no units.

use crate::state::Machine;
use crate::tables::schema::Loss;
use crate::types::{LogTime, Revision, WallTime};

/// What an earlier restore or a rollback has lost, and no operator has compared yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UncomparedLoss {
    /// The end of the first backup that was restored.
    pub from: Option<WallTime>,
    pub has_rollback: bool,
}

impl Machine {
    pub fn uncompared_loss(&self) -> UncomparedLoss {
        let loss = &self.recovery.loss;
        let from = if loss.from.0 > 0 { loss.from } else { self.recovery.backup_wall };
        UncomparedLoss {
            from: self.awaits_resume().then_some(from),
            has_rollback: self.is_rolled_back() || (self.awaits_resume() && loss.has_rollback),
        }
    }

    /// The end of the newest lost period. Zero if there was none.
    pub fn lost_until(&self) -> WallTime {
        self.recovery.loss.until
    }

    /// The time from which work may have run without a trace. Zero if it is not known.
    pub(super) fn lost_since(&self) -> WallTime {
        let has_rollback = self.is_rolled_back() || self.recovery.loss.has_rollback;
        if has_rollback { WallTime(0) } else { self.recovery.loss.from }
    }

    /// The loss of a state that is being restored at `revision`.
    pub(super) fn loss_by_restore(&self, revision: Revision) -> Loss {
        let UncomparedLoss { from, has_rollback } = self.uncompared_loss();
        let from = from.unwrap_or(self.wall);
        Loss { from, has_rollback, is_open: true, ..self.loss_in_epoch(revision) }
    }

    /// Notes the loss of a rollback, after which the cluster continues at `revision`.
    pub(crate) fn record_rollback(&mut self, revision: Revision) {
        let started = self.restarts().last().map_or(self.wall.0, |restart| restart.unix_ms);
        let until = WallTime(started).max(self.founded_at()).min(self.wall);
        self.recovery.loss = Loss { until, has_rollback: true, ..self.loss_in_epoch(revision) };
    }

    fn loss_in_epoch(&self, epoch: Revision) -> Loss {
        let mut loss = self.recovery.loss.clone();
        loss.earlier_epochs.push((loss.epoch, self.stamp));
        Loss { epoch, ..loss }
    }

    /// Moves the end of the lost period to this entry, until the restored cluster has its voters.
    pub(crate) fn extend_lost_period(&mut self) {
        if self.recovery.loss.is_open {
            let (until_age, is_open) = (self.age(), self.is_waiting_copy());
            let loss = &mut self.recovery.loss;
            (loss.until, loss.until_age, loss.is_open) = (self.wall, until_age, is_open);
        }
    }

    /// The epoch that new records of pools name. Zero before the first lost period.
    pub(super) fn epoch(&self) -> Revision {
        self.recovery.loss.epoch
    }

    /// Whether this history has the change that was made at this time of this epoch.
    pub(super) fn is_kept(&self, epoch: Revision, at: LogTime) -> bool {
        let mut earlier = self.recovery.loss.earlier_epochs.iter();
        epoch == self.epoch() || earlier.any(|&(known, last)| known == epoch && at <= last)
    }
}
