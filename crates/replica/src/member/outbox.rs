//! Buffers outgoing peer messages, and the completions of this member's requests.
//!
//! Messages are sent as early as is safe: `send` is called once everything that they depend on is
//! on disk. Completions are returned at the end of each phase of a poll.
//!
//! A ticket identifies the member and incarnation where its caller waits. Only tickets of this
//! incarnation are completed here. A reply for any other ticket is sent to the member that issued
//! it.

use super::SendFn;
use crate::effects::{AdmissionError, Completion, Effects, Renewal};
use crate::fault::Fault;
use crate::peer::{ForwardRefusal, Lane, PeerMessage, RENEWALS_MAX, RenewalReply};
use protobuf::Message as _;
use raft::eraftpb::Message;
use std::collections::BTreeMap;
use tenure_machine::{MemberId, Rejection, Reply, SessionId, Ticket};

pub(super) struct Outbox {
    /// This member's id and boot id.
    own: (MemberId, u64),
    messages: Vec<(MemberId, Lane, Vec<u8>)>,
    /// Replies to renewals that other members forwarded, batched per member and boot id.
    renewals: BTreeMap<(MemberId, u64), Vec<(u64, RenewalReply)>>,
    completions: Vec<(Ticket, Completion)>,
}

impl Outbox {
    pub(super) fn new(member: MemberId, boot: u64) -> Self {
        Self {
            own: (member, boot),
            messages: Vec::new(),
            renewals: BTreeMap::new(),
            completions: Vec::new(),
        }
    }

    pub(super) fn ticket(&self, number: u64) -> Ticket {
        let (member, boot) = self.own;
        Ticket { member, boot, number }
    }

    pub(super) fn is_own(&self, ticket: Ticket) -> bool {
        (ticket.member, ticket.boot) == self.own
    }

    // Messages to other members.

    pub(super) fn enqueue(&mut self, to: MemberId, lane: Lane, message: &PeerMessage<'_>) {
        assert!(to != self.own.0, "member {to} writes to itself");
        self.messages.push((to, lane, message.encode()));
    }

    /// Queues messages from the Raft library.
    pub(super) fn enqueue_raft(&mut self, messages: Vec<Message>) -> Result<(), Fault> {
        for message in messages {
            let bytes =
                message.write_to_bytes().map_err(|e| Fault::Consensus { reason: e.to_string() })?;
            self.enqueue(
                MemberId(message.to),
                Lane::Messages,
                &PeerMessage::Raft { bytes: &bytes },
            );
        }
        Ok(())
    }

    /// Notifies a follower that its forwarded request was refused, and will never take effect here.
    pub(super) fn refuse_forwarded(
        &mut self,
        member: MemberId,
        to_boot: u64,
        number: u64,
        reason: ForwardRefusal,
    ) {
        self.enqueue(
            member,
            Lane::Messages,
            &PeerMessage::ForwardRefusal { to_boot, number, reason },
        );
    }

    /// Sends all queued messages. Call this only when everything that they depend on is on disk.
    pub(super) fn send(&mut self, send: &mut SendFn<'_>) {
        for ((member, to_boot), replies) in std::mem::take(&mut self.renewals) {
            for replies in replies.chunks(RENEWALS_MAX) {
                let replies = replies.to_vec();
                self.enqueue(member, Lane::Messages, &PeerMessage::Renewed { to_boot, replies });
            }
        }
        for (to, lane, bytes) in self.messages.drain(..) {
            send(to, lane, bytes);
        }
    }

    // Completions for callers.

    pub(super) fn complete(&mut self, number: u64, complete: Completion) {
        self.completions.push((self.ticket(number), complete));
    }

    pub(super) fn refuse(&mut self, number: u64, refusal: AdmissionError) {
        self.complete(number, Completion::Refused(refusal));
    }

    /// Completes a read, which is linearizable once `index` is applied. `None` means that this
    /// member cannot confirm a read index.
    pub(super) fn complete_read(&mut self, ticket: Ticket, index: Option<u64>) {
        if !self.is_own(ticket) {
            let Ticket { member, boot: to_boot, number } = ticket;
            return self.enqueue(
                member,
                Lane::Messages,
                &PeerMessage::ReadIndex { to_boot, number, index },
            );
        }
        let completion = if index.is_some() {
            Completion::ReadReady
        } else {
            Completion::Refused(AdmissionError::NoQuorum)
        };
        self.completions.push((ticket, completion));
    }

    pub(super) fn complete_renewal(
        &mut self,
        ticket: Ticket,
        session: SessionId,
        reply: RenewalReply,
    ) {
        if !self.is_own(ticket) {
            return self
                .renewals
                .entry((ticket.member, ticket.boot))
                .or_default()
                .push((ticket.number, reply));
        }
        let completion = match reply {
            RenewalReply::Renewed { token, ttl_ms } => {
                Completion::Renewed(Ok(Renewal { session, token, ttl_ms }))
            }
            RenewalReply::Ended => Completion::Renewed(Err(Rejection::SessionExpired { session })),
            RenewalReply::Refused => Completion::Refused(AdmissionError::NoQuorum),
        };
        self.completions.push((ticket, completion));
    }

    /// Takes back the replies that are not ready to leave, with their ticket numbers.
    pub(super) fn take_replies_if(
        &mut self,
        is_held: impl Fn(&Reply) -> bool,
    ) -> Vec<(u64, Reply)> {
        let held = self
            .completions
            .extract_if(.., |(_, it)| matches!(it, Completion::Done(reply) if is_held(reply)));
        held.filter_map(|(ticket, it)| {
            if let Completion::Done(reply) = it { Some((ticket.number, reply)) } else { None }
        })
        .collect()
    }

    pub(super) fn drain_completions(&mut self, out: &mut Effects) {
        out.completions.append(&mut self.completions);
    }
}
