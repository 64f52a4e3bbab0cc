//! Reads and renewals: they need no log entry, but a confirmation by a majority.
//!
//! # How they are confirmed
//!
//! A leader may have been replaced without knowing it. So it answers a read only after a majority
//! has answered a heartbeat that it sent after the read arrived. One such round serves everything
//! that arrived since the last one:
//!
//! 1. New calls are collected in `pending`.
//! 2. A leader begins a round for all of them. The library returns the index that was committed
//!    then. A follower asks the leader for that index, and forwards the renewals to it.
//! 3. When the index is applied here, reads are ready, and renewals reach the sessions.
//!
//! When the leader changes, everything without a reply is sent to the next one. Repeating does no
//! harm.
//!
//! # Limits
//!
//! Without a majority everything is refused within an election timeout; see `refuse_overdue`.

use super::READ_NUMBERS;
use super::outbox::Outbox;
use crate::effects::AdmissionError;
use crate::peer::{Lane, PeerMessage, RENEWALS_MAX, RenewalReply};
use std::collections::BTreeMap;
use tenure_machine::{MemberId, SessionId, SessionToken, Ticket};

/// A follower repeats an unanswered request for a read index after this time.
const RETRY_MS: u64 = 300;
/// The limit of waiting renewals, as a multiple of that of reads.
const RENEWALS_PER_READ: usize = 8;

/// Calls that share one round.
#[derive(Default)]
pub(super) struct ReadRound {
    /// Reads of callers here, and requests of other members for a read index.
    pub(super) reads: Vec<Ticket>,
    pub(super) renewals: Vec<(SessionId, SessionToken, Ticket)>,
    /// When the first of them arrived, and when the leader was last asked.
    since: u64,
    requested_at: u64,
}

impl ReadRound {
    fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.renewals.is_empty()
    }

    /// Call it before adding something that arrived at `since`.
    fn record_arrival(&mut self, since: u64) {
        self.since = if self.is_empty() { since } else { self.since.min(since) };
    }

    fn merge(&mut self, mut other: Self) {
        self.record_arrival(other.since);
        self.reads.append(&mut other.reads);
        self.renewals.append(&mut other.renewals);
    }

    /// This member cannot answer.
    fn refuse(self, outbox: &mut Outbox) {
        self.reads.into_iter().for_each(|ticket| outbox.complete_read(ticket, None));
        for (session, _, ticket) in self.renewals {
            outbox.complete_renewal(ticket, session, RenewalReply::Refused);
        }
    }
}

/// A renewal that was sent to a leader.
struct SentRenewal {
    session: SessionId,
    token: SessionToken,
    at: u64,
}

pub(super) struct Reads {
    /// How many reads may wait.
    max: usize,
    next_number: u64,
    pending: ReadRound,
    /// Rounds in progress.
    rounds: BTreeMap<u64, ReadRound>,
    /// Rounds that are confirmed up to an index, and wait until it is applied.
    confirmed: Vec<(u64, ReadRound)>,
    sent_renewals: BTreeMap<u64, SentRenewal>,
    /// The leader could not answer. The next poll asks whichever member leads then.
    pub(super) is_paused: bool,
}

impl Reads {
    pub(super) fn new(max: usize) -> Self {
        Self {
            max,
            next_number: READ_NUMBERS,
            pending: ReadRound::default(),
            rounds: BTreeMap::new(),
            confirmed: Vec::new(),
            sent_renewals: BTreeMap::new(),
            is_paused: false,
        }
    }

    /// Tickets and rounds share one sequence of numbers.
    pub(super) fn next_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }

    // New calls.

    /// Returns whether there was room for the read. Other members have the same room again: if they
    /// are refused, they believe that this leader has lost its majority.
    pub(super) fn read(&mut self, now: u64, ticket: Ticket, is_own: bool) -> bool {
        let max = if is_own { self.max } else { 2 * self.max };
        let has_capacity = self.pending.reads.len() < max;
        if has_capacity {
            self.pending.record_arrival(now);
            self.pending.reads.push(ticket);
        }
        has_capacity
    }

    /// Returns whether there was room for the renewal.
    pub(super) fn renew(&mut self, now: u64, session: SessionId, token: SessionToken, ticket: Ticket) -> bool {
        let has_capacity = self.pending.renewals.len() < RENEWALS_PER_READ * self.max;
        if has_capacity {
            self.pending.record_arrival(now);
            self.pending.renewals.push((session, token, ticket));
        }
        has_capacity
    }

    // At a leader.

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty() && !self.is_paused
    }

    /// Begins a round for everything that arrived since the last one. Returns its number.
    pub(super) fn start_round(&mut self) -> u64 {
        let number = self.next_number();
        // This member leads, so no other is asked.
        let round = ReadRound { requested_at: u64::MAX / 2, ..std::mem::take(&mut self.pending) };
        self.rounds.insert(number, round);
        number
    }

    /// The calls of a round may be answered when this index is applied.
    pub(super) fn confirm(&mut self, index: u64, number: u64) {
        if let Some(round) = self.rounds.remove(&number) {
            self.confirmed.push((index, round));
        }
    }

    /// Takes the rounds that may be answered now, with their indexes.
    pub(super) fn take_confirmed(&mut self, applied: u64) -> Vec<(u64, ReadRound)> {
        if self.confirmed.iter().all(|(index, _)| *index > applied) {
            return Vec::new();
        }
        let (ready, waits) = std::mem::take(&mut self.confirmed).into_iter().partition(|(index, _)| *index <= applied);
        self.confirmed = waits;
        ready
    }

    // At a follower.

    /// Sends the pending calls to the leader, in that life of it.
    pub(super) fn send_to_leader(&mut self, (to, to_boot): (MemberId, u64), now: u64, outbox: &mut Outbox) {
        let pending = std::mem::take(&mut self.pending);
        assert!(pending.reads.iter().all(|ticket| outbox.is_own(*ticket)), "other members ask the leader themselves");
        if !pending.reads.is_empty() {
            let number = self.next_number();
            outbox.enqueue(to, Lane::Messages, &PeerMessage::GetReadIndex { to_boot, number });
            let round =
                ReadRound { reads: pending.reads, since: pending.since, requested_at: now, ..ReadRound::default() };
            self.rounds.insert(number, round);
        }
        for renewals in pending.renewals.chunks(RENEWALS_MAX) {
            let renewals = renewals.iter().map(|&(session, token, ticket)| {
                self.sent_renewals.insert(ticket.number, SentRenewal { session, token, at: pending.since });
                (ticket.number, session, token)
            });
            outbox.enqueue(to, Lane::Messages, &PeerMessage::Renew { to_boot, renewals: renewals.collect() });
        }
    }

    /// Repeats unanswered requests for read indexes.
    pub(super) fn resend_overdue(&mut self, (to, to_boot): (MemberId, u64), now: u64, outbox: &mut Outbox) {
        for (&number, round) in self.rounds.iter_mut().filter(|(_, round)| now >= round.requested_at + RETRY_MS) {
            round.requested_at = now;
            outbox.enqueue(to, Lane::Messages, &PeerMessage::GetReadIndex { to_boot, number });
        }
    }

    /// Handles the leader's answer to a request for a read index.
    pub(super) fn on_read_index(&mut self, number: u64, index: Option<u64>) {
        if let Some(index) = index {
            self.confirm(index, number);
        } else if let Some(round) = self.rounds.remove(&number) {
            self.pending.merge(round);
            self.is_paused = true;
        }
    }

    /// Handles the leader's answers to renewals.
    pub(super) fn on_renewals(&mut self, replies: Vec<(u64, RenewalReply)>, outbox: &mut Outbox) {
        for (number, reply) in replies {
            let Some(SentRenewal { session, token, at }) = self.sent_renewals.remove(&number) else { continue };
            let ticket = outbox.ticket(number);
            if reply == RenewalReply::Refused {
                self.pending.record_arrival(at);
                self.pending.renewals.push((session, token, ticket));
                self.is_paused = true;
            } else {
                outbox.complete_renewal(ticket, session, reply);
            }
        }
    }

    // When the leader changes, or is lost.

    /// Repeats every call that was sent to the previous leader, or to this member while it led.
    pub(super) fn retry_all(&mut self, leads: bool, outbox: &mut Outbox) {
        let mut again = std::mem::take(&mut self.pending);
        let rounds = std::mem::take(&mut self.rounds).into_values();
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, round)| round);
        rounds.chain(confirmed).for_each(|round| again.merge(round));
        for (number, SentRenewal { session, token, at }) in std::mem::take(&mut self.sent_renewals) {
            again.record_arrival(at);
            again.renewals.push((session, token, outbox.ticket(number)));
        }
        if !leads {
            // Other members ask the next leader themselves.
            let (own_reads, reads) = again.reads.into_iter().partition(|ticket| outbox.is_own(*ticket));
            let (own, renewals) = again.renewals.into_iter().partition(|(.., ticket)| outbox.is_own(*ticket));
            ReadRound { reads, renewals, ..ReadRound::default() }.refuse(outbox);
            (again.reads, again.renewals) = (own_reads, own);
        }
        self.pending = again;
    }

    /// Refuses what has waited too long.
    pub(super) fn refuse_overdue(&mut self, late: impl Fn(u64) -> bool, outbox: &mut Outbox) {
        let mut overdue = Vec::new();
        if !self.pending.is_empty() && late(self.pending.since) {
            overdue.push(std::mem::take(&mut self.pending));
        }
        overdue.extend(self.rounds.extract_if(.., |_, round| late(round.since)).map(|(_, round)| round));
        overdue.extend(self.confirmed.extract_if(.., |(_, round)| late(round.since)).map(|(_, round)| round));
        overdue.into_iter().for_each(|round| round.refuse(outbox));
        for (number, _) in self.sent_renewals.extract_if(.., |_, renewal| late(renewal.at)) {
            outbox.refuse(number, AdmissionError::NoQuorum);
        }
    }
}
