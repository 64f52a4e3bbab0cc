//! Tracks who leads, and when this member was last in contact with the group. When the leader's
//! connection closes, it decides when to ask for votes.
//!
//! # An early vote
//!
//! When a process ends, the kernel closes its connections at once. So no member has to wait for an
//! election timeout: the others ask for votes as soon as the connection to the leader closes, one
//! after the other in the order of their ids. If only the link was lost, nothing happens, because a
//! majority is still in contact with the leader and does not vote.

use crate::clock::{Clock, Millis};
use tenure_machine::MemberId;

/// The delay between candidates when a leader's connection closes, so that they do not split the
/// vote.
const STEP_MS: u64 = 25;
/// After a lost vote the member asks again: after this time plus its own delay, and this often.
const VOTE_AGAIN_MS: u64 = 100;
const VOTES_MAX: u32 = 4;
/// After this many election timeouts without a leader, an unknown member may be the leader.
const LEADER_LOST_TIMEOUTS: u64 = 2;

#[derive(Default)]
pub(super) struct LeaderTracker {
    /// The leader and term that requests are sent to.
    followed: (Option<MemberId>, u64),
    pub(super) changes: u64,
    /// Since when this member knows of no leader.
    leaderless_since: Option<u64>,
    pub(super) last_message_at: u64,
    /// When the leader last said that it cannot answer: it has lost its majority.
    pub(super) leader_refused_at: Option<u64>,
    /// The last entry that the newest leader is known to have on disk.
    pub(super) leader_end: (MemberId, u64),
    /// When this member was last in contact with the group, by the driver's clock and in counted
    /// time.
    pub(super) contact: Option<(Millis, u64)>,
}

impl LeaderTracker {
    pub(super) fn new() -> Self {
        Self { leaderless_since: Some(0), ..Self::default() }
    }

    /// Returns whether the leader or the term has changed.
    pub(super) fn follow(&mut self, leader: Option<MemberId>, term: u64, now: u64) -> bool {
        self.leaderless_since = if leader.is_none() { self.leaderless_since.or(Some(now)) } else { None };
        if self.followed == (leader, term) {
            return false;
        }
        assert!(term >= self.followed.1, "the term went back from {} to {term}", self.followed.1);
        // The same count as in etcd: a member counts each time that it follows another leader than
        // before.
        self.changes += u64::from(leader.is_some() && leader != self.followed.0);
        self.followed = (leader, term);
        // Losing a leader is not a contact with it.
        if leader.is_some() {
            self.last_message_at = now;
        }
        self.leader_refused_at = None;
        true
    }

    /// A short time without a leader is waited out. After that, requests are refused at once.
    pub(super) fn is_leaderless(&self, now: u64, timeout: u64) -> bool {
        self.leaderless_since.is_some_and(|since| now >= since + timeout)
    }

    /// Whether the leader was heard just now, and can answer.
    pub(super) fn has_contact(&self, now: u64, timeout: u64) -> bool {
        now < self.last_message_at + timeout && self.leader_refused_at.is_none_or(|at| now >= at + timeout)
    }

    /// Whether the last contact with a leader is [`LEADER_LOST_TIMEOUTS`] timeouts ago. Then an unknown member may
    /// lead.
    pub(super) fn has_lost_leader(&self, now: u64, timeout: u64) -> bool {
        now >= self.last_message_at.saturating_add(LEADER_LOST_TIMEOUTS * timeout)
    }

    /// Records how much is on the leader's disk. Entries that it sends may not be there yet, but
    /// what it says is committed is.
    pub(super) fn record_leader_end(&mut self, leader: MemberId, commit: u64) {
        let known = if self.leader_end.0 == leader { self.leader_end.1 } else { 0 };
        self.leader_end = (leader, commit.max(known));
    }

    // Contact.

    /// Records the moment itself, not its distance in counted time, which leaves out how long the
    /// process stood still.
    pub(super) fn record_contact(&mut self, at: u64, clock: &Clock) {
        if self.contact.is_none_or(|(_, before)| at > before) {
            let ago = clock.elapsed.saturating_sub(at);
            self.contact = Some((Millis(clock.last.0.saturating_sub(ago)), at));
        }
    }
}

#[derive(Default)]
pub(super) struct EarlyVote {
    pub(super) at: Option<u64>,
    /// How long this member lets others go first, and how often it may still ask.
    step: u64,
    tries: u32,
}

impl EarlyVote {
    /// The connection to the leader is closed. `before` is the number of members that ask first.
    pub(super) fn start(&mut self, now: u64, before: usize) {
        self.step = STEP_MS * before as u64;
        self.tries = VOTES_MAX;
        self.at = Some(now + self.step);
    }

    /// Whether this member should ask for votes now. `is_leader_gone`: the leader is still gone.
    pub(super) fn is_due(&mut self, now: u64, is_leader_gone: impl FnOnce() -> bool) -> bool {
        if self.at.is_none_or(|at| now < at) {
            return false;
        }
        self.at = None;
        let votes = self.tries > 0 && is_leader_gone();
        if votes {
            // Two members may ask at the same time and neither win. So they ask again, one after
            // the other, before the long timeout is over.
            self.tries -= 1;
            self.at = Some(now + VOTE_AGAIN_MS + self.step);
        }
        votes
    }
}
