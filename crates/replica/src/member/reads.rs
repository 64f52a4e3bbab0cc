//! Linearizable reads and session renewals. They need no log entry, but a majority must confirm the
//! leader.
//!
//! # How they are confirmed
//!
//! A leader may have been deposed without noticing. So it serves a read only after a majority has
//! acknowledged a heartbeat that it sent after the read arrived. One such round serves all calls
//! that arrived since the previous round:
//!
//! 1. New calls are collected in `pending`.
//! 2. A leader begins a round for all of them. The Raft library returns the commit index at that
//!    time. A follower asks the leader for that index, and forwards the renewals to it.
//! 3. When the index is applied here, the reads may run, and the sessions are renewed.
//!
//! When the leader changes, all calls without a reply are sent to the new leader. Repeating them is
//! harmless.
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

/// A follower resends a read index request if it gets no response within this time.
const RETRY_MS: u64 = 300;
/// The limit on queued renewals, as a multiple of the limit on queued reads.
const RENEWALS_PER_READ: usize = 8;

/// The reads and renewals that one round of heartbeats confirms.
#[derive(Default)]
pub(super) struct ReadRound {
    /// Reads from local callers, and read index requests from other members.
    reads: Vec<Ticket>,
    renewals: Vec<(SessionId, SessionToken, Ticket)>,
    /// When the round's first call arrived. `requested_at` is when the read index was last
    /// requested from the leader.
    since: u64,
    requested_at: u64,
}

impl ReadRound {
    fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.renewals.is_empty()
    }

    /// Tracks the round's earliest arrival time. Call this before adding a call that arrived at
    /// `since`.
    fn record_arrival(&mut self, since: u64) {
        self.since = if self.is_empty() { since } else { self.since.min(since) };
    }

    fn merge(&mut self, mut other: Self) {
        self.record_arrival(other.since);
        self.reads.append(&mut other.reads);
        self.renewals.append(&mut other.renewals);
    }

    /// Serves the reads at the confirmed `index`, and returns the renewals.
    pub(super) fn complete(
        self,
        index: u64,
        outbox: &mut Outbox,
    ) -> Vec<(SessionId, SessionToken, Ticket)> {
        self.reads.into_iter().for_each(|ticket| outbox.complete_read(ticket, Some(index)));
        self.renewals
    }

    /// Refuses all calls in the round, because this member cannot confirm them.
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
    /// The maximum number of queued reads.
    max: usize,
    next_number: u64,
    pending: ReadRound,
    /// Heartbeat rounds that a majority has not confirmed yet.
    rounds: BTreeMap<u64, ReadRound>,
    /// Confirmed heartbeat rounds, each waiting until its read index is applied.
    confirmed: Vec<(u64, ReadRound)>,
    sent_renewals: BTreeMap<u64, SentRenewal>,
    /// Whether sending is paused because the leader refused a read or renewal. The next poll
    /// retries with the then-current leader.
    is_paused: bool,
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

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Returns the next number from the sequence that tickets and heartbeat rounds share.
    pub(super) fn next_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }

    // Queueing new reads and renewals.

    /// Queues a read, and returns `false` if the queue is full.
    pub(super) fn read(&mut self, now: u64, ticket: Ticket) -> bool {
        self.queue_read(now, ticket, self.max)
    }

    /// Like `read`, but with twice the limit, because a follower takes a refusal to mean that this
    /// leader has lost its majority.
    pub(super) fn read_for_follower(&mut self, now: u64, ticket: Ticket) -> bool {
        self.queue_read(now, ticket, 2 * self.max)
    }

    fn queue_read(&mut self, now: u64, ticket: Ticket, max: usize) -> bool {
        let has_capacity = self.pending.reads.len() < max;
        if has_capacity {
            self.pending.record_arrival(now);
            self.pending.reads.push(ticket);
        }
        has_capacity
    }

    /// Queues a renewal, and returns false if the queue is full.
    pub(super) fn renew(
        &mut self,
        now: u64,
        session: SessionId,
        token: SessionToken,
        ticket: Ticket,
    ) -> bool {
        let has_capacity = self.pending.renewals.len() < RENEWALS_PER_READ * self.max;
        if has_capacity {
            self.pending.record_arrival(now);
            self.pending.renewals.push((session, token, ticket));
        }
        has_capacity
    }

    // The leader's side of confirming reads and renewals.

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty() && !self.is_paused
    }

    /// Starts a confirmation round for all calls that arrived since the previous one. Returns the
    /// round's number.
    pub(super) fn start_round(&mut self) -> u64 {
        let number = self.next_number();
        // A leader never resends a read index request, so put `requested_at` far in the future.
        let round = ReadRound { requested_at: u64::MAX / 2, ..std::mem::take(&mut self.pending) };
        self.rounds.insert(number, round);
        number
    }

    /// Marks a round as confirmed. Its calls can be completed once `index` is applied.
    pub(super) fn confirm(&mut self, index: u64, number: u64) {
        if let Some(round) = self.rounds.remove(&number) {
            self.confirmed.push((index, round));
        }
    }

    /// Takes the confirmed rounds whose read index has been applied, each with that index.
    pub(super) fn take_confirmed(&mut self, applied: u64) -> Vec<(u64, ReadRound)> {
        if self.confirmed.iter().all(|(index, _)| *index > applied) {
            return Vec::new();
        }
        let (ready, waits) = std::mem::take(&mut self.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied);
        self.confirmed = waits;
        ready
    }

    // The follower's side of confirming reads and renewals.

    /// Sends the pending reads and renewals to the given incarnation of the leader.
    pub(super) fn send_to_leader(
        &mut self,
        (to, to_boot): (MemberId, u64),
        now: u64,
        outbox: &mut Outbox,
    ) {
        let pending = std::mem::take(&mut self.pending);
        assert!(
            pending.reads.iter().all(|ticket| outbox.is_own(*ticket)),
            "other members ask the leader themselves"
        );

        // All reads share one request for the leader's commit index.
        if !pending.reads.is_empty() {
            let number = self.next_number();
            outbox.enqueue(to, Lane::Messages, &PeerMessage::GetReadIndex { to_boot, number });
            let round = ReadRound {
                reads: pending.reads,
                since: pending.since,
                requested_at: now,
                ..ReadRound::default()
            };
            self.rounds.insert(number, round);
        }

        // Renewals are remembered until the leader replies, so that they can be retried.
        for chunk in pending.renewals.chunks(RENEWALS_MAX) {
            let mut renewals = Vec::with_capacity(chunk.len());
            for &(session, token, ticket) in chunk {
                self.sent_renewals
                    .insert(ticket.number, SentRenewal { session, token, at: pending.since });
                renewals.push((ticket.number, session, token));
            }
            outbox.enqueue(to, Lane::Messages, &PeerMessage::Renew { to_boot, renewals });
        }
    }

    /// Resends read index requests that got no response in time.
    pub(super) fn resend_overdue(
        &mut self,
        (to, to_boot): (MemberId, u64),
        now: u64,
        outbox: &mut Outbox,
    ) {
        for (&number, round) in
            self.rounds.iter_mut().filter(|(_, round)| now >= round.requested_at + RETRY_MS)
        {
            round.requested_at = now;
            outbox.enqueue(to, Lane::Messages, &PeerMessage::GetReadIndex { to_boot, number });
        }
    }

    /// Handles the leader's response to a read index request.
    pub(super) fn on_read_index(&mut self, number: u64, index: Option<u64>) {
        if let Some(index) = index {
            self.confirm(index, number);
        } else if let Some(round) = self.rounds.remove(&number) {
            self.pending.merge(round);
            self.is_paused = true;
        }
    }

    /// Handles the leader's responses to forwarded renewals.
    pub(super) fn on_renewals(&mut self, replies: Vec<(u64, RenewalReply)>, outbox: &mut Outbox) {
        for (number, reply) in replies {
            let Some(SentRenewal { session, token, at }) = self.sent_renewals.remove(&number)
            else {
                continue;
            };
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

    // Handling a change or loss of the leader.

    /// After a leader change, retries every pending read and renewal, including any that this
    /// member accepted as leader.
    pub(super) fn retry_all(&mut self, leads: bool, outbox: &mut Outbox) {
        // Gather the calls from every stage into one new round.
        let mut retry = std::mem::take(&mut self.pending);
        for round in std::mem::take(&mut self.rounds).into_values() {
            retry.merge(round);
        }
        for (_, round) in std::mem::take(&mut self.confirmed) {
            retry.merge(round);
        }
        for (number, SentRenewal { session, token, at }) in std::mem::take(&mut self.sent_renewals)
        {
            retry.record_arrival(at);
            retry.renewals.push((session, token, outbox.ticket(number)));
        }

        if !leads {
            // Refuse calls that other members forwarded; those members retry with the new leader
            // themselves.
            let (own_reads, reads) =
                retry.reads.into_iter().partition(|ticket| outbox.is_own(*ticket));
            let (own_renewals, renewals) =
                retry.renewals.into_iter().partition(|(.., ticket)| outbox.is_own(*ticket));
            ReadRound { reads, renewals, ..ReadRound::default() }.refuse(outbox);
            retry.reads = own_reads;
            retry.renewals = own_renewals;
        }
        self.pending = retry;
    }

    /// Refuses reads and renewals that have waited too long.
    pub(super) fn refuse_overdue(&mut self, late: impl Fn(u64) -> bool, outbox: &mut Outbox) {
        let mut overdue = Vec::new();
        if !self.pending.is_empty() && late(self.pending.since) {
            overdue.push(std::mem::take(&mut self.pending));
        }
        overdue.extend(
            self.rounds.extract_if(.., |_, round| late(round.since)).map(|(_, round)| round),
        );
        overdue.extend(
            self.confirmed.extract_if(.., |(_, round)| late(round.since)).map(|(_, round)| round),
        );
        overdue.into_iter().for_each(|round| round.refuse(outbox));
        for (number, _) in self.sent_renewals.extract_if(.., |_, renewal| late(renewal.at)) {
            outbox.refuse(number, AdmissionError::NoQuorum);
        }
    }
}
