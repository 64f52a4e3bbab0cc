//! Sends snapshots to other members.
//!
//! The leader offers a snapshot to a member that needs entries older than the leader's log. The
//! file is not pushed: the receiver requests it piece by piece, from any member that has it, over a
//! separate connection. The rate is limited, to leave disk and network bandwidth for other work.
//! While a snapshot is being fetched, neither its file nor the log after it is removed.
//!
//! The consensus library waits for the outcome of each snapshot offer. The message with that
//! outcome may be lost, so the leader monitors its offers.

use crate::job::Job;
use raft::SnapshotStatus;
use std::collections::{BTreeMap, VecDeque};
use tenure_machine::MemberId;

pub(super) const PIECE_BYTES: u64 = 256 << 10;
/// How many pieces a receiver may have requested but not yet received.
pub(super) const PIECES_AHEAD: u64 = 8;
/// A file is kept for a receiver that has requested a piece within this time.
const FETCH_MS: u64 = 30_000;
/// The rate limit for sending snapshots, shared by all receivers.
const BYTES_PER_MS: u64 = 64 << 10;
const BURST_BYTES: u64 = 4 << 20;
/// How many piece requests may be queued, in total and per member.
const QUEUE_MAX: usize = 64;
const QUEUE_MAX_EACH: usize = 2 * PIECES_AHEAD as usize;
/// A peer that should fetch a snapshot, and has not requested a piece for this long, gets a new
/// offer.
const FETCH_STALLS_MS: u64 = 5_000;

/// A request for a snapshot piece, queued by the rate limiter.
pub(super) struct PieceRequest {
    to: MemberId,
    index: u64,
    offset: u64,
    len: u64,
}

#[derive(Default)]
pub(super) struct SnapshotSender {
    /// When a piece of each snapshot, by its index, was last requested.
    fetched: BTreeMap<u64, u64>,
    queue: VecDeque<PieceRequest>,
    allowance: u64,
    filled_at: u64,
    /// When each peer last requested a piece of the snapshot that it was offered.
    offers: BTreeMap<MemberId, u64>,
}

impl SnapshotSender {
    pub(super) fn is_fetched(&self, index: u64, now: u64) -> bool {
        self.fetched.get(&index).is_some_and(|at| now < at + FETCH_MS)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Queues a member's request for a piece of a local snapshot.
    pub(super) fn request_piece(
        &mut self,
        to: MemberId,
        index: u64,
        offset: u64,
        len: u64,
        now: u64,
    ) {
        self.fetched.retain(|_, at| now < *at + FETCH_MS);
        self.fetched.insert(index, now);
        self.offers.insert(to, now);
        let queued_for_peer = self.queue.iter().filter(|piece| piece.to == to).count();
        if self.queue.len() < QUEUE_MAX && queued_for_peer < QUEUE_MAX_EACH {
            self.queue.push_back(PieceRequest { to, index, offset, len: len.min(PIECE_BYTES) });
        }
    }

    /// Reads as many pieces as the rate allows.
    pub(super) fn send(&mut self, now: u64, jobs: &mut Vec<Job>) {
        let earned = now.saturating_sub(self.filled_at).saturating_mul(BYTES_PER_MS);
        self.allowance = self.allowance.saturating_add(earned).min(BURST_BYTES);
        self.filled_at = now;
        while let Some(PieceRequest { to, index, offset, len }) =
            self.queue.pop_front_if(|piece| piece.len <= self.allowance)
        {
            self.allowance -= len;
            jobs.push(Job::ReadSnapshot { to, index, offset, len });
        }
    }

    /// Returns the offers that have succeeded or stalled, to report to the Raft library. `has`
    /// checks whether a member's log has reached an index.
    pub(super) fn check_offers(
        &mut self,
        offered: &[(MemberId, u64)],
        now: u64,
        has: impl Fn(MemberId, u64) -> bool,
    ) -> Vec<(MemberId, SnapshotStatus)> {
        self.offers.retain(|id, _| offered.iter().any(|(peer, _)| peer == id));
        let mut outcomes = Vec::new();
        for &(peer, index) in offered {
            let since = *self.offers.entry(peer).or_insert(now);
            if has(peer, index) {
                outcomes.push((peer, SnapshotStatus::Finish));
            } else if now >= since + FETCH_STALLS_MS {
                self.offers.remove(&peer);
                outcomes.push((peer, SnapshotStatus::Failure));
            }
        }
        outcomes
    }
}
