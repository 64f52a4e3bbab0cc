//! Moves the leadership away from a slow disk.
//!
//! The leader syncs each entry before it replies, so its disk delays every write. A slow follower
//! delays nothing while the others are a majority. The leader compares its syncs with the other
//! voters', so nothing moves if all disks are slow.

use super::Member;
use crate::disk::Disk;
use crate::health::ProblemKind;
use tenure_machine::MemberId;

/// A successor must sync this many times faster, for this long.
const SPEEDUP_MIN: u64 = 5;
const SLOWER_FOR_MS: u64 = 10_000;
/// A single long pause counts as no more than this.
const STEP_MAX_MS: u64 = 3_000;
/// How often a member may hand over. Each new leader gives sessions more time to expire.
const INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct SlowLeader {
    checked_at: u64,
    slower_for_ms: u64,
    attempt: Option<(u64, u64)>,
}

impl<D: Disk> Member<D> {
    pub(super) fn transfer_leadership_if_disk_slow(&mut self) {
        let (now, term) = (self.clock.last.0, self.raft.term());
        let step = (now - self.slow_leader.checked_at).min(STEP_MAX_MS);
        if step < self.config.tick_ms.min(STEP_MAX_MS) {
            return;
        }
        let comparison = self.lead.as_ref().and_then(|_| self.disk.slow_sync_ms().zip(self.fastest_voter()));
        let SlowLeader { checked_at, slower_for_ms, attempt } = &mut self.slow_leader;
        *checked_at = now;
        let Some((own_ms, (ms, to))) = comparison.filter(|(own_ms, (ms, _))| *ms <= own_ms / SPEEDUP_MIN) else {
            *slower_for_ms = slower_for_ms.saturating_sub(step);
            return;
        };
        *slower_for_ms = SLOWER_FOR_MS.min(*slower_for_ms + step);
        // An attempt in this term has failed, and does not count.
        if *slower_for_ms < SLOWER_FOR_MS || attempt.is_some_and(|(of, at)| of != term && now < at + INTERVAL_MS) {
            return;
        }
        (*slower_for_ms, *attempt) = (SLOWER_FOR_MS / 2, Some((term, now)));
        if self.transfer_leadership(Some(to)).is_ok() {
            let name = view!(self).name_of(to);
            self.notices.push(format!(
                "the disk of this member is slow, so it hands the leadership to member {name}: a sync takes {own_ms} ms \
                 here, and {ms} ms there"
            ));
        }
    }

    /// The duration of a sync at the fastest other voter that could lead, and that voter.
    fn fastest_voter(&self) -> Option<(u64, MemberId)> {
        let voters = self.raft.conf().voters.iter().copied().map(MemberId);
        let candidates = voters.filter(|id| self.synced.contains(*id) && !view!(self).is_removed(*id));
        let sync_ms = |id| {
            let stats = self.links.stats(id)?;
            let refuses_writes = stats.alarms.iter().any(|(kind, _)| {
                matches!(kind, ProblemKind::DiskFull | ProblemKind::DiskFullForRecords | ProblemKind::MemoryFull)
            });
            stats.sync_ms.filter(|_| !refuses_writes)
        };
        candidates.filter_map(|id| Some((sync_ms(id)?, id))).min()
    }
}
