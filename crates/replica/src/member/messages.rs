//! Receives the messages of peers, and delivers them to Raft.

use raft::eraftpb::{Message, MessageType};
use tenure_machine::{Batch, MemberId, Origin, Ticket, Txn};

use super::forks;
use super::guard::{self, DiscardReason, MessageChecker};
use super::requests::weight;
use super::torn_log;
use super::{Member, READ_NUMBERS, too_expensive};
use crate::disk::Disk;
use crate::effects::AdmissionError;
use crate::log::log_bytes;
use crate::peer::{ANY_MEMBER, ForwardRefusal, Lane, PeerMessage, RenewalReply};
use crate::snapshot;

impl<D: Disk> Member<D> {
    // Messages from other members.

    /// Receives a message of another member, on either lane. Drops it if the sender is not
    /// connected, or if its type is unknown. Any other message that cannot be read raises an alarm.
    pub fn receive(&mut self, from: MemberId, message: &[u8]) {
        let own_boot = self.config.boot;
        let now = self.clock.elapsed;
        let Some(message) = PeerMessage::decode(message).filter(|_| !self.faulty) else {
            if let Some(type_name) = PeerMessage::type_name(message) {
                self.links.record_unreadable(from, type_name);
            }
            return;
        };

        let Some(boot) = self.links.record_message(from, now) else { return };
        let is_from_leader = self.raft.leader() == Some(from);
        if is_from_leader {
            self.leader_tracker.record_message(now);
        }

        match message {
            PeerMessage::Raft { bytes } => self.inbox.put(from, self.config.member, bytes),

            // Writes, reads and renewals that followers pass to the leader, and its responses.
            PeerMessage::Forward { to_boot, batch } => self.handle_forwarded(from, to_boot, batch),
            PeerMessage::ForwardRefusal { to_boot, number, reason } if to_boot == own_boot => {
                self.handle_forward_refused(from, number, reason)
            }
            PeerMessage::GetReadIndex { to_boot, number } if to_boot == own_boot => {
                let ticket = Ticket { member: from, boot, number };
                let is_queued = self.can_confirm() && self.reads.read_for_follower(now, ticket);
                if !is_queued {
                    self.outbox.complete_read(ticket, None);
                }
            }
            PeerMessage::ReadIndex { to_boot, number, index }
                if to_boot == own_boot && is_from_leader =>
            {
                self.reads.on_read_index(number, index);
            }
            PeerMessage::Renew { to_boot, renewals } if to_boot == own_boot => {
                let can_confirm = self.can_confirm();
                for (number, session, token) in renewals {
                    let ticket = Ticket { member: from, boot, number };
                    let is_queued = can_confirm && self.reads.renew(now, session, token, ticket);
                    if !is_queued {
                        self.outbox.complete_renewal(ticket, session, RenewalReply::Refused);
                    }
                }
            }
            PeerMessage::Renewed { to_boot, replies } if to_boot == own_boot && is_from_leader => {
                self.reads.on_renewals(replies, &mut self.outbox);
            }

            // Transfers of snapshots and record files.
            PeerMessage::GetPiece { index, offset, len } => {
                self.send_piece(from, index, offset, len)
            }
            PeerMessage::Piece { index, offset, bytes } => {
                self.fetch.piece(from, index, offset, bytes, now)
            }
            PeerMessage::NoPiece { index } => self.fetch.no_piece(from, index, &mut self.outbox),
            PeerMessage::GetRecordFile { file } => self.records.send_file(view!(self), from, file),
            PeerMessage::RecordFile { file, bytes } => {
                self.records.merge_file(view!(self), from, file, bytes)
            }
            PeerMessage::RecordFileUnreadable { file } => self.records.set_unreadable(file, from),
            PeerMessage::CannotFetch { index } => {
                if index == self.snapshots.newest().index {
                    self.scrubber.suspect_snapshot(index);
                }
                self.raft.report_snapshot(from, raft::SnapshotStatus::Failure);
            }

            // Reports on a member's log and state.
            PeerMessage::GetLogReport { end } => self.send_log_report(from, boot, end),
            PeerMessage::LogReport { to_boot, report } if to_boot == own_boot => {
                self.links.set_log_report(from, report)
            }
            // Disconnect a peer with another history, because its checksums would outvote a state
            // that is not wrong. The next `Hello` reports why.
            PeerMessage::Stats { stats }
                if self.forks.has_forked(view!(self), &stats.history, stats.applied) =>
            {
                self.inbox.refuse(from, "it has applied other entries");
                self.handle_disconnect(from, boot);
            }
            PeerMessage::Stats { stats } => {
                if is_from_leader && !stats.synced.is_empty() {
                    self.synced.adopt(&stats.synced, now + self.config.synced_window_ms());
                }
                self.links.set_stats(from, stats);
                self.comparison.handle_checksums(view!(self), from);
            }

            // Errors are ignored: the sender detects a failed leadership transfer by seeing that
            // the leader has not changed.
            PeerMessage::TransferLeadership { term, to } if term == self.raft.term() => {
                drop(self.transfer_leadership((to != ANY_MEMBER).then_some(to)))
            }

            // Ignore a message that is addressed to an earlier run or term of this member, or that
            // comes from a former leader.
            PeerMessage::TransferLeadership { .. }
            | PeerMessage::ForwardRefusal { .. }
            | PeerMessage::GetReadIndex { .. }
            | PeerMessage::ReadIndex { .. }
            | PeerMessage::LogReport { .. }
            | PeerMessage::Renew { .. }
            | PeerMessage::Renewed { .. } => {}
        }
    }

    /// Queues or refuses the writes that a follower has forwarded to this member as its leader.
    /// `to_boot` identifies the run of this process for which they were meant.
    fn handle_forwarded(&mut self, from: MemberId, to_boot: u64, batch: &[u8]) {
        let Ok(batch) = Batch::decode(batch) else {
            return self.inbox.refuse(from, "what it forwards cannot be read");
        };
        if to_boot != self.config.boot || !view!(self).is_known(from) {
            return;
        }

        // A follower may forward only its own callers' writes, and no operations of a leader.
        let Origin { member, boot, first } = batch.origin;
        let supported = self.config.cluster_version;
        let is_numbered_as_read = first >= READ_NUMBERS;
        if member != from
            || is_numbered_as_read
            || batch.txns.iter().any(|txn| guard::is_leader_only(from, txn, supported))
        {
            return self.inbox.refuse(from, "it forwards what only a leader may propose");
        }

        // Queue or refuse each request. Ticket numbers must rise, which drops duplicates.
        for (number, txn) in (first..).zip(batch.txns) {
            let is_new = self.requests.accept_number(from, boot, number);
            if !is_new {
                continue;
            }

            let size = weight(&txn);
            let reason = match self.check_request(&txn, size) {
                Ok(()) if self.lead.is_some() => {
                    let ticket = Ticket { member: from, boot, number };
                    self.requests.push_forwarded(ticket, txn, size, self.clock.elapsed);
                    continue;
                }
                Ok(()) => ForwardRefusal::NotLeader,
                Err(AdmissionError::Memory(_)) => ForwardRefusal::Memory,
                Err(AdmissionError::TooExpensive(_)) => ForwardRefusal::TooExpensive,
                Err(AdmissionError::DiskFull) => ForwardRefusal::DiskFull,
                Err(AdmissionError::DiskFullForRecords) => ForwardRefusal::DiskFullForRecords,
                Err(AdmissionError::StatesDiffer) => ForwardRefusal::StatesDiffer,
                Err(AdmissionError::Stopping) => ForwardRefusal::Stopping,
                // `NotYet` means that this leader has applied fewer entries than the forwarding
                // member, which is only temporary.
                Err(AdmissionError::NoQuorum | AdmissionError::NotYet { .. }) => {
                    ForwardRefusal::NotLeader
                }
                Err(
                    AdmissionError::Overloaded
                    | AdmissionError::AwaitingMembers
                    | AdmissionError::TooLarge { .. }
                    | AdmissionError::ResultUnavailable,
                ) => ForwardRefusal::Overloaded,
            };
            self.outbox.refuse_forwarded(from, boot, number, reason);
        }
    }

    /// Handles a leader's refusal of a request that this member forwarded.
    pub(super) fn handle_forward_refused(
        &mut self,
        from: MemberId,
        number: u64,
        reason: ForwardRefusal,
    ) {
        let machine = &self.machine;
        let refusal = |txn: &Txn| match reason {
            ForwardRefusal::NotLeader | ForwardRefusal::Stopping => None,
            ForwardRefusal::Memory => Some(
                machine
                    .admit(txn)
                    .map_or_else(AdmissionError::Memory, |()| AdmissionError::Overloaded),
            ),
            ForwardRefusal::TooExpensive => {
                Some(machine.cost(txn).map_or_else(too_expensive, |_| AdmissionError::Overloaded))
            }
            ForwardRefusal::StatesDiffer => Some(AdmissionError::StatesDiffer),
            ForwardRefusal::DiskFull => Some(AdmissionError::DiskFull),
            ForwardRefusal::DiskFullForRecords => Some(AdmissionError::DiskFullForRecords),
            ForwardRefusal::Overloaded => Some(AdmissionError::Overloaded),
        };
        self.requests.handle_forward_refused(from, number, refusal, &mut self.outbox);
    }

    /// Responds to a peer whose log was cut, and now ends at (`term`, `index`).
    fn send_log_report(&mut self, to: MemberId, to_boot: u64, (term, index): (u64, u64)) {
        let matched = self.raft.matched(to);
        if self.lead.is_some()
            && matched > 0
            && (index < matched || self.raft.store().term_of(index) != Some(term))
        {
            self.raft.forget_acknowledgements(to);
        }
        let report = torn_log::own_report(view!(self));
        self.outbox.enqueue(to, Lane::Messages, &PeerMessage::LogReport { to_boot, report });
    }

    /// Whether this member can ask a majority to confirm that it leads.
    fn can_confirm(&self) -> bool {
        self.lead.is_some() && self.check_available().is_ok()
    }

    /// Handles a peer's request for a snapshot chunk. Only cluster members may read the state.
    fn send_piece(&mut self, from: MemberId, index: u64, offset: u64, len: u64) {
        if !self.raft.is_configured(from) || len == 0 {
            return;
        }
        let is_damaged = self.scrubber.is_damaged(&snapshot::file(index));
        if is_damaged || !self.snapshots.indexes().any(|kept| kept == index) {
            self.outbox.enqueue(from, Lane::Bulk, &PeerMessage::NoPiece { index });
        } else if self.comparison.may_send_snapshot(view!(self), index) {
            // Otherwise the peer asks again after a while.
            self.sender.request_piece(from, index, offset, len, self.clock.elapsed);
        }
    }

    // Incoming Raft messages.

    pub(super) fn deliver_messages(&mut self) {
        for (from, mut message) in self.inbox.take() {
            let is_admitted = self.admit_at_first_start(&message)
                && forks::admit(view!(self), &message)
                && self.torn_log.as_ref().is_none_or(|torn| torn.admit(&mut message, &self.config));
            if !is_admitted {
                continue;
            }
            match self.check_message(&message) {
                Ok(entries) => self.deliver(from, message, entries),
                Err(DiscardReason::Stale) => {}
                Err(DiscardReason::Invalid(reason)) => self.inbox.refuse(from, reason),
            }
        }
    }

    /// Checks that a connected member's message is safe to pass to the Raft library. Returns the
    /// message's decoded entries.
    fn check_message(&self, message: &Message) -> Result<Vec<guard::DecodedEntry>, DiscardReason> {
        let from = MemberId(message.from);
        if !view!(self).is_known(from)
            && Some(from) != self.raft.leader()
            && !self.may_not_know_leader()
        {
            return Err(DiscardReason::Stale);
        }
        let checker = MessageChecker::new(&self.raft, self.clock.wall);
        checker.message(message)?;
        if message.get_msg_type() != MessageType::MsgAppend {
            return Ok(Vec::new());
        }
        self.decoded.read(
            message,
            &checker,
            &self.machine,
            &self.skipped_entries,
            self.config.cluster_version,
        )
    }

    /// Passes a checked message to the Raft library, unless it must be dropped or held back.
    /// `entries` are its decoded entries, which are kept until they are applied.
    fn deliver(&mut self, from: MemberId, mut message: Message, entries: Vec<guard::DecodedEntry>) {
        let now = self.clock.elapsed;
        let kind = message.get_msg_type();
        if matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse) {
            self.links.record_response(from, now);
        }

        match kind {
            MessageType::MsgAppendResponse => {
                // An acknowledgement from a data directory that is not registered yet must not
                // commit anything, but the library would count it. So only let the replication
                // continue.
                let is_current_term = message.term == self.raft.term() && self.lead.is_some();
                if !message.reject && is_current_term && !self.counts_toward_quorum(from) {
                    return self.raft.advance_probe(from, message.index);
                }

                // After a rejection, find where the logs may match. The library would search entry
                // by entry.
                let store = self.raft.store();
                if message.reject
                    && message.log_term > 0
                    && message.reject_hint <= store.last_index()
                {
                    message.reject_hint = store.last_of(message.reject_hint, message.log_term);
                }
            }
            MessageType::MsgAppend => {
                self.leader_tracker.record_leader_end(from, message.commit);
                // If the disk is full, drop the append; the leader will retransmit it. Attempting
                // the write could stop this member, whereas without it the member can still vote,
                // read and forward requests. Likewise if record files pile up in memory.
                let bytes = message.entries.iter().map(log_bytes).sum();
                if bytes > 0 && (!self.has_space_for(bytes) || self.records.has_backlog()) {
                    return;
                }
            }
            MessageType::MsgSnapshot => {
                let is_newer = message.get_snapshot().get_metadata().index > self.raft.committed();
                if is_newer && message.term >= self.raft.term() {
                    // Hold the message back from the Raft library until the snapshot has been
                    // fetched.
                    return self.fetch.handle_offer(from, message, now);
                }
            }
            _ => {}
        }

        self.raft.step(message);
        self.decoded.keep(entries, &self.raft);
    }

    /// Passes the held-back snapshot message to the Raft library, once the snapshot has been
    /// fetched and loaded.
    pub(super) fn deliver_snapshot(&mut self) {
        let Some((from, mut message)) = self.fetch.offer() else { return };
        // The snapshot replaces the log from which this member could produce the record files.
        if !self.records.has_all_of(view!(self), from) {
            if self.raft.leader().is_some_and(|leader| leader != from) {
                self.fetch.discard();
            }
            return;
        }
        // The leader may have been re-elected during the fetch. Updating the term is safe, because
        // committed entries stay committed in later terms.
        if self.raft.leader() == Some(from) {
            message.term = self.raft.term();
        }
        // Check the message again, because the log may have grown since the snapshot was offered.
        if self.check_message(&message).is_ok() {
            self.raft.step(message);
        }
        // The library ignores the snapshot if this member's log has caught up meanwhile, or the
        // leader has changed.
        if !self.raft.has_pending_snapshot() {
            self.fetch.discard();
        }
    }
}
