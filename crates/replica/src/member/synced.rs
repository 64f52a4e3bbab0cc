//! Tracks which members are synced: they respond to the leader, and keep up with its log.
//!
//! Lag is measured in time, because under load a good follower always lacks some entries. The
//! leader sets each follower a target, the current end of its log. A follower that reaches its
//! target has everything from the moment at which the target was set. It counts as synced for a
//! while from that moment, and gets a new target.
//!
//! Only the leader knows how far each log matches its own, so followers take the list from its
//! stats. A new leader starts with that list, so an election makes no member seem behind.

use super::consensus::Consensus;
use super::links::Links;
use crate::config::Config;
use std::collections::BTreeMap;
use tenure_machine::MemberId;

#[derive(Default)]
pub(super) struct SyncedMembers {
    /// The synced members, and until when each counts without further progress.
    until: BTreeMap<MemberId, u64>,
    /// Each follower's target: a log index, and the time at which the leader's log ended there.
    targets: BTreeMap<MemberId, (u64, u64)>,
}

/// What the leader knows about a follower.
struct Follower {
    id: MemberId,
    /// The highest index up to which its log matches the leader's.
    matched: u64,
    last_response_at: u64,
}

impl SyncedMembers {
    pub(super) fn contains(&self, id: MemberId) -> bool {
        self.until.contains_key(&id)
    }

    /// Whether no list is known, as at a follower that has just started.
    pub(super) fn is_empty(&self) -> bool {
        self.until.is_empty()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = MemberId> {
        self.until.keys().copied()
    }

    /// Takes the list that the leader has sent.
    pub(super) fn adopt(&mut self, ids: &[u64], until: u64) {
        self.until = ids.iter().map(|id| (MemberId(*id), until)).collect();
        self.targets.clear();
    }

    /// Updates the list on the leader. Returns whether it has changed.
    pub(super) fn track(
        &mut self,
        config: &Config,
        raft: &Consensus,
        links: &Links,
        now: u64,
    ) -> bool {
        let last_index = raft.store().last_index();
        let window_ms = config.synced_window_ms();
        let own = Follower { id: config.member, matched: last_index, last_response_at: now };
        let mut has_changed = self.record(&own, last_index, now, window_ms);
        has_changed |= self.expire(now, |id| id == own.id || links.contains(id));

        for (id, link) in links.iter() {
            if let Some(last_response_at) = link.last_response_at() {
                let follower = Follower { id, matched: raft.matched(id), last_response_at };
                has_changed |= self.record(&follower, last_index, now, window_ms);
            }
        }
        has_changed
    }

    /// Records a follower's progress towards `last_index`, the end of the leader's log. Returns
    /// whether that made it synced.
    fn record(&mut self, follower: &Follower, last_index: u64, now: u64, window_ms: u64) -> bool {
        let target = self.targets.entry(follower.id).or_insert((last_index, now));
        let complete_at = match *target {
            _ if follower.matched >= last_index => now,
            (index, at) if follower.matched >= index => at,
            _ => return false,
        };
        *target = (last_index, now);
        // In an idle cluster, a frozen member has a complete log too.
        let until = complete_at.min(follower.last_response_at) + window_ms;
        until > now && self.until.insert(follower.id, until).is_none()
    }

    /// Removes the members whose time is up or whose connection has closed. Returns whether there
    /// were any.
    fn expire(&mut self, now: u64, has_link: impl Fn(MemberId) -> bool) -> bool {
        let before = self.until.len();
        self.until.retain(|id, until| now < *until && has_link(*id));
        self.targets.retain(|id, _| has_link(*id));
        self.until.len() != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a follower is synced in each tenth of a second from the 10th to the 20th second.
    /// `at` returns the leader's last index, the follower's index, and the time of its response.
    fn synced_over_time(at: impl Fn(u64) -> (u64, u64, u64)) -> Vec<bool> {
        let mut synced = SyncedMembers::default();
        let id = MemberId(2);
        let step = |now| {
            let (last_index, matched, last_response_at) = at(now);
            synced.record(&Follower { id, matched, last_response_at }, last_index, now, 5_000);
            synced.expire(now, |_| true);
            synced.contains(id)
        };
        let all: Vec<bool> = (0..20_000).step_by(100).map(step).collect();
        all[100..].to_vec()
    }

    #[test]
    fn a_follower_under_load_is_synced_although_it_always_lacks_entries() {
        assert!(
            !synced_over_time(|now| (now * 100 + 1, now.saturating_sub(1_000) * 100, now))
                .contains(&false)
        );
    }

    #[test]
    fn a_follower_that_is_stuck_or_frozen_or_far_behind_is_not_synced() {
        assert!(
            !synced_over_time(|now| (7 + u64::from(now > 0), 7, now)).contains(&true),
            "it lacks one entry"
        );
        assert!(!synced_over_time(|_| (7, 7, 0)).contains(&true), "it is frozen");
        assert!(
            !synced_over_time(|now| (now + 6_000, now, now)).contains(&true),
            "it is 6 s behind"
        );
    }
}
