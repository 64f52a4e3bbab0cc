//! Applies committed entries and fetched snapshots, and completes the callers that wait for them.

use raft::eraftpb::{Entry, EntryType, SnapshotMetadata};
use tenure_machine::{ApplyOutput, Batch, Index, Position, SessionId, SessionToken, Term, Ticket};

use super::comparison::Comparison;
use super::timers::Timer;
use super::{MESSAGE_BYTES, Member, TTL_QUERY};
use crate::config::has_bug;
use crate::disk::{Disk, rename_synced};
use crate::effects::{Completion, Effects};
use crate::fault::{Fault, IoContext};
use crate::peer::RenewalReply;
use crate::raft_storage::SnapshotOffer;
use crate::record::Configuration;
use crate::snapshot;

impl<D: Disk> Member<D> {
    /// Reads back entries that a slow peer needs and that are no longer in memory.
    pub(super) fn fetch_wanted(&mut self) -> Result<(), Fault> {
        for wanted in self.raft.mut_store().take_wanted() {
            let store = self.raft.store();
            let max = MESSAGE_BYTES as usize;
            let applied = self.machine.position().index.0;
            let result = self
                .log
                .read(&mut self.disk, wanted.low, wanted.high, max, |index| store.term_of(index));

            let (file, offset, reason) = match result {
                Ok(entries) if entries.is_empty() => {
                    let reason = format!("entry {} cannot be read back", wanted.low);
                    return Err(Fault::Damaged { file: "the log".to_owned(), offset: 0, reason });
                }
                Ok(entries) => {
                    self.raft.entries_fetched(entries, wanted.context);
                    continue;
                }
                // A snapshot can replace only entries that are applied.
                Err(Fault::Damaged { file, offset, reason }) if wanted.low <= applied => {
                    (file, offset, reason)
                }
                Err(Fault::Disk { file, error, .. }) if wanted.low <= applied => {
                    (file, 0, error.to_string())
                }
                Err(fault) => return Err(fault),
            };

            // The log is damaged. Have it repaired, and send the peer a snapshot instead.
            self.report_damage(file, offset, reason);
            self.raft.mut_store().unreadable = applied;
        }
        Ok(())
    }

    /// Resets the log and the state machine to a fetched snapshot that the Raft library has
    /// accepted.
    pub(super) fn install(&mut self, metadata: &SnapshotMetadata) -> Result<SnapshotOffer, Fault> {
        let broken = |reason: &str| Fault::Consensus { reason: reason.to_owned() };
        let Some((loaded, bytes)) = self.fetch.take() else {
            return Err(broken("the library installs a snapshot that was not fetched"));
        };
        let (meta, machine) = *loaded;
        if meta.index != metadata.index {
            return Err(broken("the library installs a different snapshot than was fetched"));
        }
        let applied = self.machine.position().index.0;
        assert!(
            meta.index > applied,
            "a snapshot of entry {} would undo entry {applied}",
            meta.index
        );

        // Drop everything that was derived from the old state.
        self.snapshots.abort(&mut self.machine);
        self.decoded.clear();
        self.comparison = Comparison::default();
        self.forks.set_history(meta.history.clone());

        let conf = metadata.get_conf_state().clone();
        self.log.reset(meta.index, meta.term, &conf);
        self.raft.mut_store().reset(meta.index, meta.term, conf);
        self.links.members_changed();

        self.machine = machine;
        self.records.state_replaced();
        self.applied_at = self.clock.elapsed;
        self.machine.set_memory_limits(self.config.memory);
        Ok(SnapshotOffer { meta, bytes })
    }

    /// Gives an installed snapshot its final file name. Call this after the log reset has been
    /// synced.
    pub(super) fn finish_install(
        &mut self,
        offer: SnapshotOffer,
        out: &mut Effects,
    ) -> Result<(), Fault> {
        let index = offer.meta.index;
        let file = snapshot::fetched_file(index);
        rename_synced(&mut self.disk, &file, &snapshot::file(index)).during("rename", &file)?;
        self.snapshots.installed(index, offer.bytes);
        self.scrubber.snapshot_stored(index);
        self.raft.mut_store().newest = Some(offer);
        out.restored = true;
        self.disconnect_other_copies();
        self.requests.after_restore(&self.machine, &mut self.outbox);
        Ok(())
    }

    // Applying committed entries.

    pub(super) fn apply(&mut self, entries: Vec<Entry>, out: &mut Effects) -> Result<(), Fault> {
        let observer = self.config.apply_observer.clone();
        let tried_before =
            entries.first().is_some_and(|entry| entry.index <= self.log_end_at_start);
        let result = entries.iter().try_for_each(|entry| {
            // Report a skipped entry to the observer as empty, because it is not executed.
            let data = if self.skipped_entries.contains(entry.index, entry.term) {
                &[][..]
            } else {
                &entry.data[..]
            };
            observer.on_start(
                entry.index,
                entry.index <= self.log_end_at_start && !data.is_empty(),
                data,
            );
            let result = self.apply_entry(entry, out);
            observer.on_finish(entry.index);
            result
        });
        if tried_before {
            observer.on_idle();
        }
        result.map(|()| self.checkpoint.record(&mut self.disk, &self.machine, &self.config.release))
    }

    /// Applies the next committed entry. An entry without a batch only advances the state's
    /// position.
    fn apply_entry(&mut self, entry: &Entry, out: &mut Effects) -> Result<(), Fault> {
        let at = Position { index: Index(entry.index), term: Term(entry.term) };
        let before = self.machine.position();
        assert!(
            at.index.0 == before.index.0 + 1 && at.term >= before.term,
            "entry {at:?} does not follow {before:?}, which was applied last"
        );

        match entry.entry_type {
            EntryType::EntryNormal if entry.data.is_empty() => self.machine.skip(at),
            EntryType::EntryNormal if self.skipped_entries.contains(entry.index, entry.term) => {
                // Discard any decoded copy of its batch.
                self.requests.take_proposed(at, &mut self.outbox);
                self.decoded.take(at);
                self.machine.skip_by_operator(at);
            }
            EntryType::EntryNormal => self.apply_batch(at, entry, out)?,
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.apply_conf_change(entry)?;
                self.machine.skip(at);
            }
        }
        self.forks.record_applied(entry);

        // A new leader's state is current once the first entry of its own term is applied.
        let is_first_of_term =
            self.lead.as_mut().is_some_and(|lead| lead.record_applied(entry.term));
        if is_first_of_term {
            self.start_serving();
        }
        Ok(())
    }

    /// Applies the transactions of an entry, and distributes the output: changes, record files,
    /// session events and replies.
    fn apply_batch(&mut self, at: Position, entry: &Entry, out: &mut Effects) -> Result<(), Fault> {
        let mut applied = std::mem::take(&mut self.applied);
        let batch = self.take_batch(at, entry)?;
        let origin = batch.origin;
        let count = batch.txns.len() as u64;
        #[cfg(debug_assertions)]
        let batch = self.sabotaged(batch);

        let members_before = self.machine.members_version();
        self.machine.apply(at, batch, &mut applied)?;
        assert_eq!(self.machine.position(), at, "the state has applied another entry");
        self.applied_at = self.clock.elapsed;

        if self.machine.members_version() != members_before {
            // Reconcile the Raft configuration immediately, so that a new cluster is complete
            // within a few commits.
            self.timers.make_urgent(Timer::Reconcile);
        }
        if (origin.member, origin.boot) == (self.config.member, self.config.boot) {
            self.requests.record_applied(origin.first, count);
        }

        // A member that catches up applies in one poll what took the leader minutes. Beyond a limit
        // it drops the changes, and `restored` makes the watchers catch up from the state.
        // A break in the history has the same effect, and the watchers then find it compacted.
        if applied.breaks_history {
            self.work_in_poll = self.config.poll_work_max;
            out.restored = true;
        }
        if self.work_in_poll < self.config.poll_work_max {
            out.changes.append(&mut applied.changes);
        } else {
            let dropped = std::mem::take(&mut applied.changes);
            out.restored |= !dropped.is_empty();
        }
        self.records.applied(&mut applied);
        self.work_in_poll += applied.work;
        self.snapshots.record_work(applied.work);

        self.update_deadlines(&mut applied);
        self.complete_callers(&mut applied);
        self.applied = applied;
        Ok(())
    }

    /// Returns the batch of an entry, decoding it only if no copy was kept when it was proposed or
    /// received. Fails if the batch needs a newer release.
    fn take_batch(&mut self, at: Position, entry: &Entry) -> Result<Batch, Fault> {
        let cached =
            self.requests.take_proposed(at, &mut self.outbox).or_else(|| self.decoded.take(at));
        let batch = match cached {
            Some(batch) => batch,
            None => Batch::decode(&entry.data).map_err(|error| {
                Fault::Machine(tenure_machine::Fault::unreadable(at.index, error))
            })?,
        };

        if batch.cluster_version > self.config.cluster_version {
            return Err(Fault::Machine(tenure_machine::Fault::UnknownVersion {
                index: at.index,
                cluster_version: batch.cluster_version,
                known: self.config.cluster_version,
            }));
        }
        Ok(batch)
    }

    /// Consumes the session events of an entry, and completes the renewals that waited for them.
    /// Only the leader keeps deadlines.
    fn update_deadlines(&mut self, applied: &mut ApplyOutput) {
        if !self.is_leader() {
            applied.sessions.clear();
            return;
        }
        for event in applied.sessions.drain(..) {
            for (ticket, session, reply) in self.deadlines.handle_event(self.clock.elapsed, &event)
            {
                self.outbox.complete_renewal(ticket, session, reply);
            }
        }
    }

    /// Passes the replies of an entry to the callers that still wait at this member.
    fn complete_callers(&mut self, applied: &mut ApplyOutput) {
        for (ticket, reply) in applied.replies.drain(..) {
            // Skip replies for callers on other members, or from before this member restarted.
            if !self.outbox.is_own(ticket) {
                continue;
            }
            self.registration.applied(ticket.number, &reply.result, &mut self.disk);
            if self.requests.take_caller(ticket.number) {
                self.outbox.complete(ticket.number, Completion::Done(reply));
            }
        }
    }

    /// Corrupts a batch on purpose, if the simulator has injected such a bug into this member.
    #[cfg(debug_assertions)]
    fn sabotaged(&self, mut batch: Batch) -> Batch {
        match self.config.sabotage {
            Some(crate::Sabotage::LocalFlagInApply) => drop(batch.txns.pop()),
            Some(crate::Sabotage::ApplyTwice) => batch.txns.extend(batch.txns.first().cloned()),
            _ => {}
        }
        batch
    }

    pub(super) fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fault> {
        let Some(conf) = self.raft.apply_change(entry)? else { return Ok(()) };
        self.log.conf_state(entry.index, &conf);
        // A removed member stops for good when it learns of this commit. If a crash then took the
        // leader back to the old configuration, it could wait for that member's vote forever.
        if self.lead.is_some() {
            self.flush()?;
        }
        self.raft.mut_store().conf = Configuration { index: entry.index, state: conf };
        self.links.members_changed();
        self.timers.make_urgent(Timer::Reconcile);
        self.stop_if_removed();
        Ok(())
    }

    // Reads and renewals.

    pub(super) fn start_reads(&mut self) {
        if !self.reads.has_pending() {
            return;
        }
        match &self.lead {
            None => {
                if let Some(leader) = self.connected_leader() {
                    self.reads.send_to_leader(leader, self.clock.elapsed, &mut self.outbox);
                }
            }
            Some(lead) if lead.is_serving() => {
                let number = self.reads.start_round();
                if has_bug!(self.config, SkipReadIndex) {
                    self.reads.confirm(self.raft.committed(), number);
                } else {
                    self.raft.read_index(number);
                }
            }
            Some(_) => {}
        }
    }

    pub(super) fn complete_reads(&mut self) {
        for (index, round) in self.reads.take_confirmed(self.machine.position().index.0) {
            for (session, token, ticket) in round.complete(index, &mut self.outbox) {
                if let Some(reply) = self.renew_confirmed(session, token, ticket) {
                    self.outbox.complete_renewal(ticket, session, reply);
                }
            }
        }
    }

    /// Renews a session after leadership was confirmed. Returns `None` if the reply has to wait for
    /// a log entry.
    fn renew_confirmed(
        &mut self,
        session: SessionId,
        token: SessionToken,
        ticket: Ticket,
    ) -> Option<RenewalReply> {
        let now = self.clock.elapsed;
        if token == TTL_QUERY {
            let remaining_ms = self.deadlines.remaining_ms(now, session);
            return Some(
                remaining_ms
                    .map_or(RenewalReply::Ended, |ttl_ms| RenewalReply::Renewed { token, ttl_ms }),
            );
        }
        // Check the token, so that the owner of an ended session cannot renew a new session with
        // the same id.
        let lives =
            self.machine.session(session).is_some_and(|live| token == 0 || live.token == token);
        if lives { self.deadlines.renew(now, session, ticket) } else { Some(RenewalReply::Ended) }
    }
}
