//! Chooses the member that leads next, and decides when a leader should hand over by itself.
//!
//! There is one rule for a successor, whatever the reason for the transfer: a voter that responds
//! comes first, then one with disk space, then the one with the longest log. A transfer delays all
//! writes until it ends or times out. So the leader starts one by itself only if the successor
//! responds, and lacks the leader's own problem.
//!
//! # A slow disk
//!
//! The leader syncs each entry before it replies, so its disk delays every write. A slow follower
//! delays nothing while the others are a majority. The leader compares its syncs with the other
//! voters', so nothing moves if all disks are slow.

use super::cluster_view::ClusterView;
use crate::free_space::SpaceLevel;
use crate::health::ProblemKind;
use crate::peer::PeerStats;
use tenure_machine::MemberId;

/// The successor of a slow leader must sync this many times faster, for this long.
const SPEEDUP_MIN: u64 = 5;
const SLOWER_FOR_MS: u64 = 10_000;
/// A single long pause counts as no more than this.
const STEP_MAX_MS: u64 = 3_000;
/// How often a slow member may hand over. Each new leader gives sessions more time to expire.
const INTERVAL_MS: u64 = 60_000;

#[derive(Clone, Copy)]
pub(super) enum TransferReason {
    /// An operator has asked for this member or for any, or the leader is leaving.
    Requested(Option<MemberId>),
    /// The leader has only this much disk space.
    DiskSpace(SpaceLevel),
    /// A sync takes the leader this many milliseconds.
    SlowDisk(u64),
}

/// The voter that should lead next, if any is fit for this reason.
pub(super) fn choose(view: ClusterView<'_>, reason: TransferReason) -> Option<MemberId> {
    let voters = view.raft().conf().voters.iter().copied().map(MemberId);
    let candidates = voters.filter(|id| *id != view.own() && !view.is_removed(*id));
    let ranked = candidates.filter_map(|id| {
        let link = view.links().get(id)?;
        // In an idle cluster, a frozen voter has a complete log too.
        let is_recent = |at| view.now() < at + view.config().election_ms();
        let responds = view.is_synced(id) && link.last_response_at().is_some_and(is_recent);
        let space = link.stats().map_or(SpaceLevel::Enough, PeerStats::space);

        // Unless the transfer was requested, the successor must lack the leader's problem.
        let is_fit = match reason {
            TransferReason::Requested(to) => to.is_none_or(|to| to == id),
            TransferReason::DiskSpace(own) => responds && link.stats()?.space() > own,
            TransferReason::SlowDisk(own_ms) => {
                let accepts_writes = space == SpaceLevel::Enough
                    && !link.stats()?.has_alarm(ProblemKind::MemoryFull);
                responds && accepts_writes && link.stats()?.sync_ms? <= own_ms / SPEEDUP_MIN
            }
        };

        // The rank lists the criteria in order of importance.
        let matched = view.raft().progress(id)?.matched;
        let rank = (responds, space, matched, link.last_response_at(), id);
        is_fit.then_some(rank)
    });
    ranked.max().map(|(.., id)| id)
}

/// How long this leader's disk has been slower than another. Times are on the driver's clock,
/// because the member's clock omits long syncs.
#[derive(Default)]
pub(super) struct SlowLeader {
    checked_at: u64,
    /// The time with a faster voter, less the time without one.
    slower_for_ms: u64,
    /// The term and the time of the latest attempt to hand over.
    attempt: Option<(u64, u64)>,
}

impl SlowLeader {
    /// Returns the successor if this member should hand over now. `own_ms` is the duration of its
    /// syncs, if it leads and they are slow.
    pub(super) fn successor(
        &mut self,
        view: ClusterView<'_>,
        own_ms: Option<u64>,
        now: u64,
    ) -> Option<MemberId> {
        let elapsed_ms = (now - self.checked_at).min(STEP_MAX_MS);
        let term = view.raft().term();
        if elapsed_ms < view.config().tick_ms.min(STEP_MAX_MS) {
            return None;
        }
        self.checked_at = now;

        let Some(to) = own_ms.and_then(|ms| choose(view, TransferReason::SlowDisk(ms))) else {
            self.slower_for_ms = self.slower_for_ms.saturating_sub(elapsed_ms);
            return None;
        };
        self.slower_for_ms = SLOWER_FOR_MS.min(self.slower_for_ms + elapsed_ms);

        // An attempt in this term has failed, and does not count.
        let is_too_soon = self.attempt.is_some_and(|(of, at)| of != term && now < at + INTERVAL_MS);
        if self.slower_for_ms < SLOWER_FOR_MS || is_too_soon {
            return None;
        }

        self.slower_for_ms = SLOWER_FOR_MS / 2;
        self.attempt = Some((term, now));
        Some(to)
    }
}
