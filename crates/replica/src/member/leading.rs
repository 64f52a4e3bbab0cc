//! The leader's work: taking over, proposing requests, and proposing time-based operations.
//!
//! # Taking over
//!
//! A new leader has every committed entry in its log, but may not have applied all of them. So it
//! serves no requests until an entry of its own term is applied. From then on its state is current,
//! and every session gets a deadline.
//!
//! The first leader of a cluster writes the identity of the cluster to the log: the genesis.
//!
//! # Log time
//!
//! The state machine gets the time only from the timestamps in the leader's entries. A new leader
//! continues from the newest timestamp in its log, applied or not, and adds the time elapsed on its
//! own clock. So log time never runs backwards, and time without a leader does not count against
//! leases. The time without a leader is logged separately (`away_ms`), for delays.
//!
//! An idle cluster still needs timestamps: when a wait expires, when a date that a caller specified
//! arrives, and periodically, so that a new leader is never far behind. `next_stamp_at` computes
//! when the next one is due.
//!
//! # Time-based operations
//!
//! The state machine does nothing by itself. The leader proposes session expiries, history
//! compaction, and entries that only carry the current time.

use super::requests::{Requester, weight};
use super::timers::Timer;
use super::{DUE_MAX, Member, mix};
use crate::clock::Clock;
use crate::disk::Disk;
use crate::fault::Fault;
use raft::eraftpb::{Entry, EntryType};
use std::collections::BTreeMap;
use tenure_machine::{Batch, Index, LogTime, Machine, MemberId, Op, Origin, Term, Txn};

/// How often the leader logs a timestamp: `STAMP_NEAR_MS` if a deadline is near, and `STAMP_FAR_MS`
/// if not.
const STAMP_NEAR_MS: u64 = 5_000;
const STAMP_FAR_MS: u64 = 300_000;
const NEAR_MS: u64 = 3_600_000;

pub(super) struct LeaderState {
    term: u64,
    /// The log time at which this member became leader. `since` is the same moment on its own
    /// clock.
    base: LogTime,
    since: u64,
    /// The total time without a leader when this member became leader. The next field is
    /// `Clock::missed` at that moment.
    away_ms: u64,
    missed: u64,
    /// The first ticket number that this member issued as leader of this term.
    first_number: u64,
    /// The newest timestamp that this leader has proposed.
    stamped: LogTime,
    /// Whether an entry of this term has been applied, which means that the state is current.
    serving: bool,
    /// Whether this leader has proposed the genesis entry, which sets the cluster's identity.
    genesis: bool,
    /// Data directories whose registration is in the log but not applied yet. They already count as
    /// registered; otherwise a member could not connect to cast the vote that commits its own
    /// registration.
    registered: BTreeMap<MemberId, [u8; 16]>,
    /// The index of this leader's newest entry that adds or removes a member.
    member_change: u64,
    /// When this leader last let a member rejoin, or else when it became leader.
    rejoined_at: u64,
    /// The target of a planned transfer that begins once the queued checkpoints are proposed.
    pub(super) successor: Option<MemberId>,
}

impl LeaderState {
    pub(super) fn new(
        term: u64,
        base: LogTime,
        away_ms: u64,
        first_number: u64,
        clock: &Clock,
    ) -> Self {
        Self {
            term,
            base,
            since: clock.elapsed,
            away_ms,
            missed: clock.missed,
            first_number,
            stamped: base,
            serving: false,
            genesis: false,
            registered: BTreeMap::new(),
            member_change: 0,
            rejoined_at: clock.elapsed,
            successor: None,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        self.serving
    }

    /// Records that an entry of `term` was applied. Returns whether this leader serves from now on.
    pub(super) fn record_applied(&mut self, term: u64) -> bool {
        term == self.term && !std::mem::replace(&mut self.serving, true)
    }

    pub(super) fn member_change(&self) -> u64 {
        self.member_change
    }

    pub(super) fn rejoined_at(&self) -> u64 {
        self.rejoined_at
    }

    pub(super) fn record_rejoin(&mut self, now: u64) {
        self.rejoined_at = now;
    }

    pub(super) fn skip_time(&mut self, ms: u64) {
        self.base = self.base.plus(ms);
    }

    fn time(&self, clock: &Clock) -> LogTime {
        self.base.plus(clock.elapsed - self.since)
    }

    /// The log time of an entry that is proposed now.
    pub(super) fn stamp(&mut self, clock: &Clock) -> LogTime {
        let stamp = self.time(clock);
        assert!(
            stamp >= self.stamped,
            "log time goes back from {} to {stamp} in term {}",
            self.stamped,
            self.term
        );
        self.stamped = stamp;
        stamp
    }

    /// The total time that the cluster has had no running leader.
    pub(super) fn away_ms(&self, clock: &Clock) -> u64 {
        self.away_ms.saturating_add(clock.missed - self.missed)
    }

    /// When the next timestamp must be proposed, on the member's clock. `is_idle` means that no
    /// proposed entry is in flight.
    fn next_stamp_at(&self, clock: &Clock, machine: &Machine, is_idle: bool) -> u64 {
        let deadline = machine.next_deadline(self.away_ms(clock));
        let near = machine.next_log_deadline().is_some_and(|due| due <= self.stamped.plus(NEAR_MS));
        let regular = self.stamped.plus(if near { STAMP_NEAR_MS } else { STAMP_FAR_MS });
        // A deadline needs no new timestamp if an entry in flight already has a later one.
        let stamp =
            deadline.filter(|d| *d > self.stamped || is_idle).map_or(regular, |d| d.min(regular));
        self.since.saturating_add(stamp.0.saturating_sub(self.base.0))
    }

    /// Records the data directory registrations in a log entry.
    pub(super) fn record_registrations(&mut self, batch: &Batch) {
        for op in batch.txns.iter().flat_map(|t| &t.then) {
            if let Op::MemberRegister { id, storage, .. } = op {
                self.registered.entry(*id).or_insert(*storage);
            }
        }
    }

    /// The storage id of a member's data directory, from the state or else from a registration that
    /// is not applied yet.
    pub(super) fn registered(&self, machine: &Machine, id: MemberId) -> Option<[u8; 16]> {
        let applied = machine.member(id).filter(|r| r.has_registered()).map(|r| r.storage);
        applied.or_else(|| self.registered.get(&id).copied())
    }
}

impl<D: Disk> Member<D> {
    // Taking over, and stepping down.

    /// Updates the leader state to match this member's role in the Raft library.
    pub(super) fn sync_role(&mut self) -> Result<(), Fault> {
        let leads = self.raft.leads();
        let term = self.raft.term();
        if self.lead.as_ref().is_some_and(|lead| !leads || lead.term != term) {
            self.step_down();
        }
        if leads && self.lead.is_none() {
            self.become_leader(term)?;
        }

        let has_leader_changed =
            self.leader_tracker.follow(self.raft.leader(), term, self.clock.elapsed);
        if has_leader_changed {
            self.reads.retry_all(self.lead.is_some(), &mut self.outbox);
            self.timers.make_urgent(Timer::Register);
        }
        Ok(())
    }

    /// Takes over as the leader of `term`: resumes log time, and proposes the term's first entries.
    fn become_leader(&mut self, term: u64) -> Result<(), Fault> {
        let applied = self.machine.position().index.0;
        let batches = self.unapplied_batches().collect::<Result<Vec<_>, _>>()?;

        // Continue from the newest unapplied timestamp, so that log time never runs backwards.
        let stamp =
            batches.iter().map(|batch| batch.stamp).fold(self.machine.stamp(), LogTime::max);
        let (wall, mut away_ms) =
            batches.last().map_or(self.machine.wall(), |batch| (batch.wall, batch.leaderless_ms));

        // Add the time since the last entry to `away_ms`, the total time without a leader. It is
        // measured by the wall clock, and taken as zero if that clock has jumped backwards.
        let has_earlier_entry = wall.0 > 0;
        if has_earlier_entry {
            away_ms = away_ms.saturating_add(self.clock.wall.0.saturating_sub(wall.0));
        }

        let mut lead =
            LeaderState::new(term, stamp, away_ms, self.requests.next_origin().first, &self.clock);
        for batch in &batches {
            lead.record_registrations(batch);
        }
        self.lead = Some(lead);
        self.raft.record_leadership();

        // Record how far the previous leader's log reached; all those entries will be committed. If
        // that member reconnects with a shorter log, its data directory was rolled back.
        let (old, index) = self.leader_tracker.leader_end();
        let last = self.raft.store().last_index();
        if index <= last
            && self.machine.member(old).is_some_and(|r| r.is_live() && r.seen.0 < index)
        {
            self.propose_soon(Op::MemberSeen { id: old, index: Index(index) });
        }

        // The first leader writes the genesis, which gives the cluster its identity.
        let is_new_cluster = applied == 0 && last == 0;
        if is_new_cluster { self.genesis() } else { self.record_restart() }
    }

    /// Proposes a `MajorityRestarted` entry if most voters have just restarted. Their disks may be
    /// old copies, so writes may have been lost at this point of the log.
    fn record_restart(&mut self) -> Result<(), Fault> {
        // A voter has just restarted if its count of starts is not in the membership table yet.
        let has_restarted = |id: MemberId| {
            let boots = if id == self.config.member {
                Some(self.registration.boots())
            } else {
                self.links.get(id).map(|link| link.hello().boots)
            };
            let record = self.machine.member(id).filter(|record| record.has_registered());
            record.zip(boots).is_some_and(|(record, boots)| record.boots != boots)
        };

        let voters = &self.raft.conf().voters;
        let restarted = voters.iter().filter(|id| has_restarted(MemberId(**id))).count();
        if restarted <= voters.len() / 2 {
            return Ok(());
        }

        let origin = Origin { member: self.config.member, boot: self.config.boot, first: 0 };
        let id = mix(self.config.boot ^ self.raft.term());
        let restart = Op::MajorityRestarted { id, committed: Index(self.raft.committed()) };
        self.propose_batch(origin, vec![Txn::of_member(restart)], self.clock.elapsed).map(drop)
    }

    /// The entries in the log that are not applied yet.
    pub(super) fn unapplied_batches(&self) -> impl Iterator<Item = Result<Batch, Fault>> {
        let is_applicable = |e: &&Entry| {
            e.entry_type == EntryType::EntryNormal
                && !e.data.is_empty()
                && !self.skipped_entries.contains(e.index, e.term)
        };
        self.raft.store().after(self.machine.position().index.0).filter(is_applicable).map(|e| {
            Batch::decode(&e.data).map_err(|error| {
                Fault::Machine(tenure_machine::Fault::unreadable(Index(e.index), error))
            })
        })
    }

    fn step_down(&mut self) {
        self.lead = None;
        self.requests.step_down(&mut self.outbox);
        for (ticket, session, reply) in self.deadlines.clear() {
            self.outbox.complete_renewal(ticket, session, reply);
        }
    }

    /// Proposes the cluster's first entry with content, which sets the cluster's identity.
    fn genesis(&mut self) -> Result<(), Fault> {
        let issuer = std::array::from_fn(|i| self.config.random[16 + i]);
        let cluster = mix(u128::from_le_bytes(issuer) as u64) | 1;
        if let Some(lead) = &mut self.lead {
            lead.genesis = true;
        }
        // Request number 0 means that no caller is waiting: caller numbers start at 1.
        let origin = Origin { member: self.config.member, boot: self.config.boot, first: 0 };
        // Use the newest cluster version that all connected members support. A member that
        // connects later with an older release is refused, with the advice to upgrade.
        let cluster_version = self
            .links
            .iter()
            .map(|(_, link)| link.hello().cluster_version)
            .fold(self.config.cluster_version, u16::min);
        let genesis = Op::Genesis { cluster, issuer, cluster_version };
        self.propose_batch(origin, vec![Txn::of(genesis)], self.clock.elapsed).map(|_| ())
    }

    /// Starts the deadlines of all sessions, and puts this member's memory limit into the state,
    /// once an entry of this leader's term has been applied.
    pub(super) fn start_serving(&mut self) {
        let now = self.clock.elapsed;
        for (id, token, ttl_ms, checkpoint) in self.machine.session_times() {
            self.deadlines.start(now, id, token, ttl_ms, checkpoint);
        }
        if let Some(op) = self.machine.memory_limit_due() {
            self.propose_soon(op);
        }
    }

    // Proposing.

    pub(super) fn propose_soon(&mut self, op: Op) {
        let txn = Txn::of_member(op);
        let size = weight(&txn);
        self.requests.push(txn, size, self.clock.elapsed, Requester::Leader);
    }

    /// Proposes all queued transactions, as several entries if they are large or come from several
    /// members. A follower forwards them to the leader instead.
    pub(super) fn propose(&mut self) -> Result<(), Fault> {
        let max_bytes = self.config.max_batch_bytes;
        let Some(lead) = &self.lead else {
            if let Some(leader) = self.connected_leader() {
                let term = self.raft.term();
                let cluster_version = self.machine.cluster_version();
                self.requests.forward(leader, term, (cluster_version, max_bytes), &mut self.outbox);
            }
            return Ok(());
        };
        if self.raft.is_transferring_leadership() {
            return Ok(());
        }

        // A follower accepts requests without checking its disk. They may still be queued when it
        // becomes the leader, or the old leader may return them later.
        if self.disk_full() {
            self.requests.refuse_unchecked_growth(lead.first_number, &mut self.outbox);
        }

        // The genesis gives the cluster its id. Propose it if no earlier leader has committed one.
        let needs_genesis = lead.serving && !lead.genesis && self.machine.cluster() == 0;
        if needs_genesis {
            self.genesis()?;
        }

        // With nothing to propose, an empty entry advances log time.
        let now = self.clock.elapsed;
        if self.requests.queued() == 0 && self.stamp_is_due() {
            self.propose_batch(self.requests.next_origin(), Vec::new(), now)?;
        }

        // Requests that only join a lock's queue wait briefly, to share a sync with the next ones.
        if self.requests.hold_back(now, &self.machine, self.stopping) {
            return Ok(());
        }

        while let Some((origin, arrived, txns)) = self.requests.next_batch(max_bytes) {
            let count = txns.len() as u64;
            let is_accepted = self.propose_batch(origin, txns, arrived)?;
            if !is_accepted {
                self.requests.refuse_batch(origin, count, &mut self.outbox);
            }
        }
        Ok(())
    }

    /// Proposes one entry, and returns whether the Raft library accepted it.
    pub(super) fn propose_batch(
        &mut self,
        origin: Origin,
        txns: Vec<Txn>,
        arrived: u64,
    ) -> Result<bool, Fault> {
        let Some(lead) = &mut self.lead else { return Ok(false) };
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp: lead.stamp(&self.clock),
            wall: self.clock.wall,
            leaderless_ms: lead.away_ms(&self.clock),
            origin,
            txns,
        };

        let Some((index, term)) = self.raft.propose(batch.encode())? else { return Ok(false) };
        assert_eq!(
            term, lead.term,
            "an entry was proposed in a term that this member does not lead"
        );

        // The leader takes registrations and membership changes into account before they apply.
        lead.record_registrations(&batch);
        let changes_members = batch.txns.iter().any(|txn| {
            matches!(txn.then.first(), Some(Op::MemberAdd { .. } | Op::MemberRemove { .. }))
        });
        if changes_members {
            lead.member_change = index;
        }

        self.requests.record_proposed((index, term), arrived, batch);
        Ok(true)
    }

    // Time-based operations.

    /// When the next timestamp entry is due. The state machine only sees time through entries, so
    /// one is needed when a wait expires, at a date that a caller specified, and periodically.
    fn next_stamp_at(&self) -> Option<u64> {
        let lead = self.lead.as_ref().filter(|l| l.serving)?;
        let is_idle = self.requests.proposed() == 0;
        let stamp = lead.next_stamp_at(&self.clock, &self.machine, is_idle);
        // Ignore wall-clock deadlines while an entry is in flight, because its timestamp may
        // already be past them.
        let wall_deadline = self.machine.next_wall_deadline().filter(|_| is_idle);
        let wall_deadline =
            wall_deadline.map(|at| self.clock.elapsed + at.0.saturating_sub(self.clock.wall.0));
        Some(wall_deadline.map_or(stamp, |at| at.min(stamp)))
    }

    fn stamp_is_due(&self) -> bool {
        // Another entry in the same millisecond would not advance log time.
        let advances = self.lead.as_ref().is_some_and(|lead| lead.stamped < lead.time(&self.clock));
        advances
            && !self.stopping
            && self.next_stamp_at().is_some_and(|at| at <= self.clock.elapsed)
    }

    /// When a serving leader next has to propose a time-based operation.
    pub(super) fn next_due_at(&self) -> Option<u64> {
        let stamp = self.next_stamp_at()?;
        if self.timers.is_urgent(Timer::Reconcile) {
            return Some(self.clock.elapsed);
        }
        Some(self.deadlines.next().map_or(stamp, |at| at.min(stamp)))
    }

    /// Proposes the leader's time-based operations that are due: session expiries and compaction.
    pub(super) fn propose_due(&mut self) {
        if self.stopping || !self.is_leader() {
            return;
        }
        let now = self.clock.elapsed;
        let mut due = self.deadlines.due(now, Term(self.raft.term()), DUE_MAX);
        let is_short =
            self.machine.is_low_on_memory() && self.timers.is_due(Timer::ReclaimMemory, now);
        if is_short || self.timers.is_due(Timer::CompactHistory, now) {
            self.timers.reset(Timer::CompactHistory, now);
            self.timers.reset(Timer::ReclaimMemory, now);
            due.extend(self.config.autocompact.and_then(|keep| {
                self.machine.autocompact(
                    keep.keep_ms,
                    keep.keep_revisions,
                    keep.history_share_percent,
                )
            }));
            due.extend(self.machine.reclaim_due());
            due.extend(self.machine.memory_limit_due());
        }
        due.into_iter().for_each(|op| self.propose_soon(op));
        if self.timers.fire_if_due(Timer::EndReceives, now) {
            self.end_lost_receives();
        }
    }

    /// Ends the receives that wait at members that are down, far behind or have restarted, so that
    /// no job goes where no worker gets it.
    pub(super) fn end_lost_receives(&mut self) {
        for (member, boot) in self.machine.members_with_receives() {
            let is_own = (member, boot) == (self.config.member, self.config.boot);
            let is_linked = self.links.get(member).is_some_and(|link| link.hello().boot == boot);
            if !(is_own || (is_linked && self.synced.contains(member))) {
                self.propose_soon(Op::EndReceives { member, boot });
            }
        }
    }
}
