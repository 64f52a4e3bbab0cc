//! Sends snapshots to other members.
//!
//! The leader offers a snapshot to a member that needs entries older than its log. It does not send
//! the file: the receiver requests piece after piece, from any member that has it, over a separate
//! connection. The rate is limited, to leave disk and network to others. While a snapshot is being
//! fetched, neither its file nor the log after it is removed.
//!
//! The consensus library waits for a result of each snapshot that it has offered. That result may
//! be lost on the way, so the leader watches its offers.

use crate::job::Job;
use raft::SnapshotStatus;
use std::collections::{BTreeMap, VecDeque};
use tenure_machine::MemberId;

pub(super) const PIECE_BYTES: u64 = 256 << 10;
/// Pieces that a receiver requests ahead.
pub(super) const PIECES_AHEAD: u64 = 8;
/// A file is kept for a receiver that has requested a piece within this time.
const FETCH_MS: u64 = 30_000;
/// How much may be sent to all receivers together.
const BYTES_PER_MS: u64 = 64 << 10;
const BURST_BYTES: u64 = 4 << 20;
/// How many pieces may wait to be sent, in all and for one member.
const QUEUE_MAX: usize = 64;
const QUEUE_MAX_EACH: usize = 2 * PIECES_AHEAD as usize;
/// A peer that should fetch a snapshot, and has not requested a piece for this long, gets a new
/// offer.
const FETCH_STALLS_MS: u64 = 5_000;

/// A piece that waits for its turn.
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
    pub(super) queue: VecDeque<PieceRequest>,
    allowance: u64,
    filled_at: u64,
    /// When each peer last requested a piece of the snapshot that it was offered.
    offers: BTreeMap<MemberId, u64>,
}

impl SnapshotSender {
    pub(super) fn is_fetched(&self, index: u64, now: u64) -> bool {
        self.fetched.get(&index).is_some_and(|at| now < at + FETCH_MS)
    }

    /// A member requests a piece of a snapshot that is here.
    pub(super) fn request_piece(&mut self, to: MemberId, index: u64, offset: u64, len: u64, now: u64) {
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

    /// Returns the results to report to the library. `has`: whether a member has reached an entry
    /// by now.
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
