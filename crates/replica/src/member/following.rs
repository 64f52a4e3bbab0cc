//! Tracks the current leader, and this member's last contact with the cluster. Also decides when to
//! campaign after the leader's connection closes.
//!
//! # An early vote
//!
//! When a process ends, the kernel closes its connections at once. So followers need not wait for
//! an election timeout: they campaign as soon as the connection to the leader closes, one after the
//! other in the order of their ids. If only one link was lost, nothing happens, because a majority
//! is still in contact with the leader and does not grant its vote.

use crate::clock::{Clock, Millis};
use tenure_machine::MemberId;

/// The delay between candidates when a leader's connection closes, so that they do not split the
/// vote.
const STEP_MS: u64 = 25;
/// The delay before a member retries a failed early election (one started because the leader
/// disconnected). Each member adds its own stagger, and makes at most `VOTES_MAX` attempts.
const VOTE_AGAIN_MS: u64 = 100;
const VOTES_MAX: u32 = 4;
/// After this many election timeouts without a leader, this member assumes that the leader may be a
/// peer that it does not know yet.
const LEADER_LOST_TIMEOUTS: u64 = 2;

#[derive(Default)]
pub(super) struct LeaderTracker {
    /// The leader and term that requests are sent to.
    followed: (Option<MemberId>, u64),
    changes: u64,
    /// When this member last lost its leader. `None` while it has one.
    leaderless_since: Option<u64>,
    last_message_at: u64,
    /// When the leader last refused a read or renewal because it had lost its majority.
    leader_refused_at: Option<u64>,
    /// The latest leader, and the last log index that it is known to have on disk.
    leader_end: (MemberId, u64),
    /// The time of this member's last contact with the cluster, on the driver's clock and on the
    /// member's clock.
    contact: Option<(Millis, u64)>,
}

impl LeaderTracker {
    pub(super) fn new() -> Self {
        Self { leaderless_since: Some(0), ..Self::default() }
    }

    /// Records the current leader and term, and returns whether either has changed.
    pub(super) fn follow(&mut self, leader: Option<MemberId>, term: u64, now: u64) -> bool {
        self.leaderless_since =
            if leader.is_none() { self.leaderless_since.or(Some(now)) } else { None };
        if self.followed == (leader, term) {
            return false;
        }
        let (_, old_term) = self.followed;
        assert!(term >= old_term, "the term went back from {old_term} to {term}");
        // As in etcd, count a leader change each time this member starts following a different
        // leader.
        self.changes += u64::from(leader.is_some() && leader != self.followed.0);
        self.followed = (leader, term);
        // Losing the leader must not update the time of the last contact.
        if leader.is_some() {
            self.last_message_at = now;
        }
        self.leader_refused_at = None;
        true
    }

    /// How often this member has begun to follow a different leader.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn last_message_at(&self) -> u64 {
        self.last_message_at
    }

    pub(super) fn record_message(&mut self, now: u64) {
        self.last_message_at = now;
    }

    pub(super) fn record_refused_read(&mut self, now: u64) {
        self.leader_refused_at = Some(now);
    }

    /// Whether there has been no leader for `timeout`. Until then requests wait for a leader;
    /// afterwards they are refused immediately.
    pub(super) fn is_leaderless(&self, now: u64, timeout: u64) -> bool {
        self.leaderless_since.is_some_and(|since| now >= since + timeout)
    }

    /// Whether the leader sent a message within `timeout`, and has not refused a read in that time.
    pub(super) fn has_contact(&self, now: u64, timeout: u64) -> bool {
        now < self.last_message_at + timeout
            && self.leader_refused_at.is_none_or(|at| now >= at + timeout)
    }

    /// Whether the last contact with a leader was at least [`LEADER_LOST_TIMEOUTS`] election
    /// timeouts ago. If so, the leader may be a member unknown to this one.
    pub(super) fn has_lost_leader(&self, now: u64, timeout: u64) -> bool {
        now >= self.last_message_at.saturating_add(LEADER_LOST_TIMEOUTS * timeout)
    }

    /// Records how much of the log is known to be on the leader's disk. A leader may send entries
    /// before syncing them, but has synced everything up to its commit index.
    pub(super) fn record_leader_end(&mut self, leader: MemberId, commit: u64) {
        let (old_leader, old_end) = self.leader_end;
        let known = if old_leader == leader { old_end } else { 0 };
        self.leader_end = (leader, commit.max(known));
    }

    pub(super) fn leader_end(&self) -> (MemberId, u64) {
        self.leader_end
    }

    // Contact with the cluster.

    /// The last contact, on the driver's clock. `None` if there was none since the start.
    pub(super) fn contact_at(&self) -> Option<Millis> {
        self.contact.map(|(at, _)| at)
    }

    /// Records a contact with the cluster. The time is also stored on the driver's clock, because
    /// the member's clock omits periods in which the process was frozen.
    pub(super) fn record_contact(&mut self, at: u64, clock: &Clock) {
        if self.contact.is_none_or(|(_, before)| at > before) {
            let ago = clock.elapsed.saturating_sub(at);
            self.contact = Some((Millis(clock.last.0.saturating_sub(ago)), at));
        }
    }
}

#[derive(Default)]
pub(super) struct EarlyVote {
    at: Option<u64>,
    /// The delay before this member campaigns, which staggers the candidates. `tries` counts the
    /// remaining attempts.
    step: u64,
    tries: u32,
}

impl EarlyVote {
    /// Schedules an early election after the connection to the leader closed. `before` is the
    /// number of members that campaign first.
    pub(super) fn start(&mut self, now: u64, before: usize) {
        self.step = STEP_MS * before as u64;
        self.tries = VOTES_MAX;
        self.at = Some(now + self.step);
    }

    pub(super) fn cancel(&mut self) {
        self.at = None;
    }

    pub(super) fn due_at(&self) -> Option<u64> {
        self.at
    }

    /// Whether this member should campaign now. `is_leader_gone` checks that there is still no
    /// connected leader.
    pub(super) fn is_due(&mut self, now: u64, is_leader_gone: impl FnOnce() -> bool) -> bool {
        if self.at.is_none_or(|at| now < at) {
            return false;
        }
        self.at = None;
        let votes = self.tries > 0 && is_leader_gone();
        if votes {
            // Two members may campaign at the same time and split the vote. So they retry, one
            // after the other, before the normal election timeout expires.
            self.tries -= 1;
            self.at = Some(now + VOTE_AGAIN_MS + self.step);
        }
        votes
    }
}
