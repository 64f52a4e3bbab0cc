//! One round of the member: it handles messages, proposes, and writes what Raft has made ready.

use raft::Ready;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use tenure_machine::Txn;

use super::comparison::Verdict;
use super::timers::Timer;
use super::{CACHE_BYTES, Member, SendFn};
use crate::clock::Millis;
use crate::config::has_bug;
use crate::disk::Disk;
use crate::effects::{Effects, PollToken};
use crate::fault::Fault;
use crate::identity;
use crate::log::log_bytes;

impl<D: Disk> Member<D> {
    // One poll.

    /// Does everything that can be done now: `handle_messages`, then `propose_and_apply`.
    pub fn poll(
        &mut self,
        now: Millis,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<(), Fault> {
        let token = self.handle_messages(now, out, send)?;
        self.propose_and_apply(token, out, send)
    }

    /// The first phase of a poll: processes peer messages, and completes requests that need no new
    /// entry. Outgoing messages are passed to `send` as soon as that is safe. After an error the
    /// member must not be used again, and the process should stop.
    pub fn handle_messages(
        &mut self,
        now: Millis,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<PollToken, Fault> {
        if self.faulty {
            return Err(Fault::Stopped);
        }
        let result = self.try_handle_messages(now, out, send);
        self.faulty = result.is_err();
        result
    }

    /// The second phase of a poll: proposes, writes and applies the queued requests.
    pub fn propose_and_apply(
        &mut self,
        token: PollToken,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<(), Fault> {
        let result = self.try_propose_and_apply(token, out, send);
        self.faulty = result.is_err();
        result
    }

    /// Stops accepting requests, finishes what it can in a last poll, and appends a sync marker, so
    /// that the next start can verify that the log is complete.
    pub fn stop(
        &mut self,
        now: Millis,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<(), Fault> {
        self.stopping = true;
        self.poll(now, out, send)?;
        self.mark_synced()
    }

    /// The first phase of a poll: advances time, processes the peers' messages, and completes the
    /// requests that need no new entry.
    fn try_handle_messages(
        &mut self,
        now: Millis,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<PollToken, Fault> {
        let missed_before = self.clock.missed;
        let ticks = self.clock.advance(now);
        if self.clock.missed > missed_before {
            // Long syncs stop the timers, and the leader must learn that this disk is slow.
            self.timers.make_urgent(Timer::SendStats);
        }
        self.work_in_poll = 0;
        let leader_has_refused_read = self.reads.is_paused();
        if leader_has_refused_read {
            self.leader_tracker.record_refused_read(self.clock.elapsed);
        }

        // Stop here if the peers no longer accept this member.
        self.check_standing(ticks)?;

        // A member that still listens for an existing cluster must not elect itself.
        if !self.listens_for_cluster() {
            for _ in 0..ticks {
                self.raft.tick();
            }
            self.deliver_messages();
            self.deliver_snapshot();
            self.maybe_campaign()?;
        }
        self.run_consensus(out, send)?;

        // Reads need a round of heartbeats, so the library runs once more.
        self.start_reads();
        self.run_consensus(out, send)?;
        self.record_contact();
        self.complete_reads();

        self.records.resolve_replies(view!(self), &mut self.outbox);
        self.outbox.drain_completions(out);
        self.outbox.send(send);
        Ok(PollToken { at: now, ticks })
    }

    /// Updates this member's standing in the cluster: forks, refusals by peers, and the recovery
    /// from a torn log. Fails if the member must stop.
    fn check_standing(&mut self, ticks: u64) -> Result<(), Fault> {
        if ticks > 0 {
            self.handle_forks();
            self.registration.expire_call(self.clock.elapsed, &mut self.disk);
        }
        if !self.has_majority() {
            self.registration
                .count_refusals(view!(self), self.leader_tracker.contact_at().is_some());
        }
        self.registration.check(&mut self.disk)?;

        if let Some(torn) = &mut self.torn_log {
            let has_recovered =
                torn.recover(view!(self), ticks > 0, &mut self.disk, &mut self.outbox)?;
            if has_recovered {
                self.forks.accept(torn.given_up(view!(self)));
                self.torn_log = None;
            }
        }
        Ok(())
    }

    /// The second phase of a poll: proposes, syncs and applies entries, then does the periodic
    /// work.
    fn try_propose_and_apply(
        &mut self,
        token: PollToken,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<(), Fault> {
        self.refresh_free_space();
        self.memory_trend.record(self.clock.elapsed, &self.machine.memory());

        // Add this member's own operations first, so that they share a sync with the callers'.
        self.propose_due();
        self.report_old_cluster();
        self.reconcile()?;
        self.register();

        self.propose()?;
        self.begin_planned_transfer();
        self.run_consensus(out, send)?;
        self.compare_states(token.ticks > 0, send)?;
        self.complete_reads();

        // Deal with timeouts, and hand over the leadership if this disk holds the cluster back.
        if token.ticks > 0 {
            self.fail_overdue();
            if let Some(leader) = self.connected_leader() {
                self.reads.resend_overdue(leader, self.clock.elapsed, &mut self.outbox);
            }
            self.transfer_leadership_if_disk_full();
            self.report_snapshot_offers();
        }
        self.transfer_leadership_if_disk_slow();

        // The peers learn at once if there is a change in which members keep up with the leader.
        let has_news = self.lead.is_some()
            && self.synced.track(&self.config, &self.raft, &self.links, self.clock.elapsed);
        if has_news || token.ticks > 0 || self.timers.is_urgent(Timer::SendStats) {
            self.send_stats();
        }

        self.records.resolve_replies(view!(self), &mut self.outbox);
        let has_more_work = self.housekeeping(out)?;

        out.notices.append(&mut self.scrubber.take_notices());
        out.notices.append(&mut self.notices);
        self.outbox.drain_completions(out);
        self.outbox.send(send);

        // This poll may have written a lot, so update the free space before admitting more
        // requests.
        self.refresh_free_space();
        self.reads.resume();
        out.wake_at = Some(if has_more_work { token.at } else { self.wake_at() });
        Ok(())
    }

    /// Compares the checksum of this member's state with those of its peers, in periodic rounds.
    /// Fails if a majority has another checksum, and so outvotes this member.
    fn compare_states(&mut self, is_due: bool, send: &mut SendFn<'_>) -> Result<(), Fault> {
        // The leader begins the rounds. Each member that joins one sends its checksum at once.
        let begins_round = self.lead.is_some()
            && self.timers.fire_if_due(Timer::CompareStates, self.clock.elapsed);
        let has_joined = self.comparison.join_rounds(view!(self), begins_round);
        if has_joined {
            self.timers.make_urgent(Timer::SendStats);
        }

        // An outvoted member records that on disk. If the file cannot be written, the first round
        // after a restart has the same result.
        let snapshot_index = self.snapshots.newest().index;
        let fault = match self.comparison.end_round(view!(self), is_due, snapshot_index) {
            Some(Verdict::NeedsSnapshot) if !self.snapshots.is_writing() => {
                self.snapshots.request();
                return Ok(());
            }
            Some(Verdict::NeedsSnapshot) | None => return Ok(()),
            Some(Verdict::Outvoted(reason)) => {
                let _ = identity::write_atomically(
                    &mut self.disk,
                    identity::DIVERGED_FILE,
                    reason.as_bytes(),
                );
                Fault::Diverged { reason }
            }
            Some(Verdict::OutvotedByRelease(reason, majority)) => {
                self.checkpoint.record_majority(&mut self.disk, &majority);
                Fault::OtherResult { reason }
            }
        };

        // The others need this member's checksum to report why it has left.
        self.timers.make_urgent(Timer::SendStats);
        self.send_stats();
        self.outbox.send(send);
        Err(fault)
    }

    /// Changes the state without a log entry, as faulty memory would. Only for tests.
    #[doc(hidden)]
    pub fn corrupt(&mut self, txn: &Txn) {
        self.machine.apply_unlogged(txn);
    }

    /// Campaigns without waiting for the election timeout, if this member is the sole voter or has
    /// lost its connection to the leader.
    fn maybe_campaign(&mut self) -> Result<(), Fault> {
        let leads = self.lead.is_some() || self.raft.leads();
        if !leads && !self.stopping && self.raft.is_sole_voter() && self.raft.is_persisted() {
            self.raft.campaign()?;
        }

        let is_leader_gone = || {
            !self.raft.leads()
                && self.raft.leader().is_none_or(|leader| !self.links.contains(leader))
        };
        if self.early_vote.is_due(self.clock.elapsed, is_leader_gone) {
            self.raft.campaign()?;
        }
        Ok(())
    }

    // Processing the Raft library's output.

    fn run_consensus(&mut self, out: &mut Effects, send: &mut SendFn<'_>) -> Result<(), Fault> {
        loop {
            self.sync_role()?;
            self.fetch_wanted()?;
            let Some(ready) = self.raft.take_ready() else { return Ok(()) };
            self.handle_ready(ready, out, send)?;
        }
    }

    /// Processes one `Ready` from the Raft library, in the order that makes it safe: write, sync,
    /// send, apply.
    fn handle_ready(
        &mut self,
        mut ready: Ready,
        out: &mut Effects,
        send: &mut SendFn<'_>,
    ) -> Result<(), Fault> {
        let installed = match ready.snapshot() {
            snapshot if snapshot.is_empty() => None,
            snapshot => Some(self.install(snapshot.get_metadata())?),
        };
        self.confirm_reads(&mut ready);

        // These writes are buffered until the flush below.
        let entries = ready.take_entries();
        self.write_entries(ready.hs(), entries);
        let is_vote = match ready.hs() {
            Some(hard_state) => self.write_hard_state(hard_state),
            None => false,
        };

        // All earlier entries are synced, so a leader may send its messages in parallel with its
        // own sync. But a new term or vote must be on disk first, and so must a change of the
        // members (see `apply_conf_change`). Only tests break this rule, with `has_bug!`.
        let mut messages = ready.take_messages();
        let sabotaged = has_bug!(self.config, SendBeforeSync);
        let changes_members =
            ready.committed_entries().iter().any(|e| e.entry_type != EntryType::EntryNormal);
        if !(is_vote || changes_members) || sabotaged {
            self.outbox.enqueue_raft(std::mem::take(&mut messages))?;
            if has_bug!(self.config, AckBeforeSync) || sabotaged {
                self.outbox.enqueue_raft(ready.take_persisted_messages())?;
            }
            self.outbox.send(send);
        }

        // Sync, and then release the messages that had to wait for it.
        if ready.must_sync() {
            self.flush()?;
        }
        self.outbox.enqueue_raft(messages)?;
        self.acknowledge(ready.take_persisted_messages())?;

        if let Some(offer) = installed {
            self.finish_install(offer, out)?;
        }
        self.apply(ready.take_committed_entries(), out)?;

        // This member's own sync may have completed a majority, and so committed more entries.
        let mut light = self.raft.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raft.mut_store().hard_state.commit = commit;
            self.log.commit(commit);
        }
        self.outbox.enqueue_raft(light.take_messages())?;
        self.apply(light.take_committed_entries(), out)?;

        self.finish_applying();
        self.outbox.send(send);
        Ok(())
    }

    /// Gives each round of reads that a majority has confirmed the index that it must wait for.
    fn confirm_reads(&mut self, ready: &mut Ready) {
        for state in ready.take_read_states() {
            let index = state.index;
            let committed = self.raft.committed();
            assert!(
                index <= committed,
                "reads would wait for entry {index}, only {committed} is committed"
            );

            if let Ok(number) = state.request_ctx.as_slice().try_into() {
                self.reads.confirm(index, u64::from_le_bytes(number));
            }
        }
    }

    /// Reports the applied index to the Raft library, and trims the cache of applied entries.
    fn finish_applying(&mut self) {
        let applied = self.machine.position().index.0;
        let committed = self.raft.committed();
        let last = self.raft.store().last_index();
        assert!(
            applied <= committed && committed <= last,
            "entries are applied to {applied}, committed to {committed} and written to {last}"
        );

        self.raft.advance_apply_to(applied);
        let keep = if self.raft.is_alone() { 0 } else { CACHE_BYTES };
        self.raft.mut_store().trim(applied, keep);
    }

    /// Writes the entries together with the commit index that was known when they arrived.
    /// Otherwise a member could restart with two membership changes in its log, treat the first as
    /// uncommitted, and count votes by an old configuration.
    fn write_entries(&mut self, hard_state: Option<&HardState>, entries: Vec<Entry>) {
        if let Some(hard_state) = hard_state {
            self.log.commit(hard_state.commit);
        }
        self.log.entries(&entries);
        self.snapshots.record_log_bytes(entries.iter().map(log_bytes).sum());
        self.raft.mut_store().append(entries);
    }

    /// Records a new hard state, and returns whether the term or vote has changed. If so, no
    /// message may be sent until the hard state is on disk.
    fn write_hard_state(&mut self, new: &HardState) -> bool {
        let old = std::mem::replace(&mut self.raft.mut_store().hard_state, new.clone());
        assert!(
            new.term > old.term
                || (new.term == old.term && (old.vote == new.vote || old.vote == raft::INVALID_ID)),
            "a term has one vote: {} in term {}, then {} in term {}",
            old.vote,
            old.term,
            new.vote,
            new.term
        );
        assert!(
            new.commit >= old.commit,
            "the commit went back from {} to {}",
            old.commit,
            new.commit
        );
        let is_vote = (old.term, old.vote) != (new.term, new.vote);
        if is_vote && !has_bug!(self.config, ForgetVote) {
            self.log.hard_state(new);
        } else {
            self.log.commit(new.commit);
        }
        is_vote
    }

    /// Sends the messages that require this member's log to be synced. Acknowledgements to the
    /// leader of an older term are dropped, because the next leader may have replaced those entries
    /// before they were written.
    fn acknowledge(&mut self, mut messages: Vec<Message>) -> Result<(), Fault> {
        let synced = self.log.last();
        let term = self.raft.store().hard_state.term;
        let accepts = |m: &Message| m.get_msg_type() == MessageType::MsgAppendResponse && !m.reject;
        messages.retain(|m| !accepts(m) || m.term >= term);

        for m in messages.iter().filter(|m| accepts(m)) {
            assert!(
                m.index <= synced,
                "entry {} would be acknowledged, the log is synced to {synced}",
                m.index
            );
        }
        self.outbox.enqueue_raft(messages)
    }

    pub(super) fn flush(&mut self) -> Result<(), Fault> {
        let before = self.log.bytes_written;
        self.log.flush(&mut self.disk)?;
        let written = self.log.bytes_written - before;
        if written > 0 {
            self.space.wrote(written);
            self.wrote_at = self.clock.elapsed;
        }
        Ok(())
    }

    /// Appends a sync marker, a log record that proves that the last batch was synced, unless one
    /// exists already.
    pub(super) fn mark_synced(&mut self) -> Result<(), Fault> {
        if self.log.needs_sync_marker() {
            self.log.append_sync_marker();
            self.flush()?;
        }
        Ok(())
    }
}
