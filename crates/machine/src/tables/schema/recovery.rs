//! What the state remembers about restores and rollbacks.

use tenure_wire::tenure::v1;

use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::format0::absent;
use crate::tables::format0::fork_state;
use crate::types::*;

coded_struct! {
    /// The precautions after the newest restore: see `rules/recovery.rs`.
    #[derive(Default)]
    pub(crate) struct Recovery as "the state after a restore" {
        pub(crate) began: LogTime,
        /// The end of the settle period.
        pub(crate) settle_until: LogTime,
        /// How many voters must start before the cluster accepts writes. Zero once they have.
        pub(crate) awaited_voters: u32,
        /// The time of the backup's last entry.
        pub(crate) backup_wall: WallTime,
        /// The first revision after the restore before this one, or zero.
        pub(crate) previous_restore: Revision,
        /// Whether the old cluster has served while this one waited.
        pub(crate) has_old_cluster_served: bool,
        /// Whether an operator has given up the old cluster's newer writes.
        pub(crate) is_loss_accepted: bool,
        /// When a `settle` function last kept new work from beginning.
        pub(crate) undecided_at: Option<WallTime>,
    }
    since version 2 {
        /// Whether new work and changes of counters wait until an operator resumes.
        pub(crate) awaits_resume: bool,
        /// Until when no native lock is granted. `None` once that time has passed.
        pub(crate) locks_wait_until: Option<LogTime>,
    }
    since version 3 {
        pub(crate) loss: Loss,
        /// Whether the cluster is a clone that no operator has resumed.
        pub(crate) is_held_clone: bool,
        /// Whether deliveries wait until the deadlines of a hold have been applied.
        pub(crate) is_thawing: bool,
    }
}

coded_struct! {
    /// What the cluster's restores and rollbacks have lost: see `rules/lost_period.rs`.
    #[derive(Default)]
    pub(crate) struct Loss as "the lost period" {
        /// When the newest lost period begins. Zero if that is not known.
        pub(crate) from: WallTime,
        /// When it ends. Zero if nothing was ever lost.
        pub(crate) until: WallTime,
        /// The same moment on the clock of deadlines.
        pub(crate) until_age: Age,
        /// Whether the end still moves, because the restored cluster has not begun to serve.
        pub(crate) is_open: bool,
        /// Whether the period includes a rollback, whose writes only a continuous backup has.
        pub(crate) has_rollback: bool,
        /// The first revision after the newest lost period. It names the current epoch.
        pub(crate) epoch: Revision,
        /// The earlier epochs of this history, each with the time of its last entry that was kept.
        pub(crate) earlier_epochs: Vec<(Revision, LogTime)>,
    }
}

coded_struct! {
    /// What shows that the cluster has gone back to old disks: see `rules/rollbacks.rs`.
    #[derive(Default)]
    pub(crate) struct Rollbacks as "the rollbacks" {
        /// Oldest first.
        pub(crate) restarts: Vec<v1::ClusterRestart>,
        pub(crate) forks: Vec<BackupFork>,
        /// Until when new work waits for the backups that are `awaited`. `None` if none is.
        pub(crate) awaits_until: Option<LogTime>,
        /// The first revision after the newest rollback that an operator has accepted, or zero.
        pub(crate) accepted_at: Revision,
        pub(crate) restored_from: Option<v1::RestorePoint>,
        /// Identifies the newest entry that can have changed anything for a client.
        pub(crate) last_write_id: u64 [absent],
    }
    since version 2 {
        /// When the cluster was founded without any data. Zero if it was restored or migrated.
        pub(crate) founded_at: WallTime,
    }
}

coded_struct! {
    /// Entries that a backup has, and the cluster lacks.
    pub struct BackupFork as "a fork in a backup" {
        pub id: u64,
        pub location: Box<str>,
        pub chain: Box<str>,
        pub last_index: u64,
        pub state: BackupForkState [fork_state],
    }
}

coded_enum! {
    /// What the cluster does about a fork. The numbers are stored and never change.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum BackupForkState as "the state of a fork in a backup" {
        /// An operator has given up the entries.
        Accepted = 0,
        /// A clone of the disks has made the entries, so the alarm offers no restore.
        OfClone = 1,
        /// A later restore has made the entries, so the alarm offers no restore.
        OfLaterRestore = 2,
        /// The cluster may have lost the entries, and raises an alarm.
        MaybeLost = 3,
        /// The cluster has lost the entries, and begins no new work.
        HoldsWork = 4,
        /// The cluster was founded in place of the one that has made the entries, and begins no new
        /// work. Since cluster version 2.
        OfEarlierCluster = 5,
    }
}

impl BackupForkState {
    /// Whether new work waits until an operator has decided about the fork.
    pub fn holds_work(self) -> bool {
        matches!(self, Self::HoldsWork | Self::OfEarlierCluster)
    }
}
