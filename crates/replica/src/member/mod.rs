//! One member of a cluster: it receives events, works on them in rounds, and returns effects.
//!
//! # A round
//!
//! The driver hands in what has arrived: transactions, reads, renewals, messages of other members
//! and finished jobs. Then it polls. One poll does everything that can be done now, in two halves:
//!
//! 1. `hear` processes the messages, and answers what needs no new entry. So reads and renewals do
//!    not wait for the sync of changes that arrived with them.
//! 2. `work` puts all waiting transactions into entries, writes and syncs them once, applies what
//!    is committed, and returns the replies.
//!
//! A lone member completes a write in one poll.
//!
//! # The consensus library
//!
//! `handle_ready` does what the library asks, in the order that makes it safe: write, sync, send,
//! apply. A leader's messages leave before its own sync, so that all disks work in parallel. All
//! other messages leave after the sync. So do those of a leader whose term or vote is not on disk
//! yet: a sole voter leads before that, and a crash could give one term two logs. So a member never
//! sends anything that a crash could make untrue.
//!
//! # Guarantees
//!
//! - A transaction is answered `Done` when its entry is committed, synced here and applied.
//!   `Effects` has the changes of an entry together with its replies, or earlier.
//! - A read is `ReadReady` when everything is applied that was answered before the read arrived. A
//!   round of heartbeats that began after its arrival has confirmed the leader.
//! - A failed write or sync of the log stops the member.
//!
//! If the majority is lost while a transaction is in progress, its caller gets `Unknown`: the
//! change may have been made or not.
//!
//! # The parts
//!
//! | Part | What it owns |
//! |---|---|
//! | `requests`, `reads` | the callers that wait, and what they asked for |
//! | `inbox` and `decoded` (`guard.rs`), `outbox` | messages |
//! | `raft` (`consensus.rs`), `lead`, `following`, `early_vote` | who leads |
//! | `links`, `standing` | the other members, and whether they accept this one |
//! | `snapshots`, `sender`, `fetch` | snapshots: writing, sending and fetching them |
//! | `chores`, `alarms` | periodic work, and problems to report |
//!
//! `directory.rs` opens the data directory. `leading.rs` is what a leader does, `hello.rs` decides
//! who may connect, and `membership.rs` who is a member.

use crate::clock::{Clock, Millis};
use crate::config::{Config, Sabotage};
use crate::disk::{Disk, rename_synced};
use crate::effects::{Alarm, Answer, Effects, Heard, Refusal};
use crate::fault::{During, Fault, OpenError};
use crate::free_space::FreeSpace;
use crate::identity::{self, Identity};
use crate::job::{Job, JobDone, Output};
use crate::left_out::LeftOut;
use crate::log::{Log, log_bytes};
use crate::peer::{Lane, NotTaken, PeerMessage, RenewalReply};
use crate::sessions::Deadlines;
use crate::snapshot;
use crate::store::{Offer, Store};
use chores::{Chore, Chores};
use consensus::Consensus;
use directory::Directory;
use following::{EarlyVote, Following};
use guard::{Checker, DecodedEntries, Discard, Inbox};
use leading::Lead;
use links::Links;
use outbox::Outbox;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType, SnapshotMetadata};
use reads::Reads;
use requests::{Requests, passes_full_disk, weight};
use sha2::Digest as _;
use snapshot_fetch::SnapshotFetch;
use snapshot_sender::SnapshotSender;
use snapshots::Snapshots;
use standing::Standing;
use tenure_machine::{
    Applied, Batch, Index, Machine, MemberId, Origin, Position, Rejection, SessionId, SessionToken, Term, Ticket, Txn,
    WallTime,
};

mod chores;
mod consensus;
mod directory;
mod following;
mod guard;
mod hello;
mod leading;
mod links;
mod membership;
mod outbox;
mod reads;
mod requests;
mod snapshot_fetch;
mod snapshot_sender;
mod snapshots;
mod standing;
mod status;

/// The numbers of reads and renewals start here, so that those of transactions have no gaps.
const READ_NUMBERS: u64 = 1 << 63;
/// A renewal with this in place of the token only asks how long the session still has. The reply
/// has the remaining time in place of the time to live. A leader of an older release answers that
/// the session does not exist.
pub const ONLY_ASKS: SessionToken = SessionToken::MAX;
/// How many expiries and checkpoints one poll may propose. Requests that arrive meanwhile wait for
/// all of them.
const DUE_MAX: usize = 64;
/// After this long without a write the log gets its synced mark.
const QUIET_MS: u64 = 200;
/// How many old versions one poll removes from memory.
const MAINTAIN_BUDGET: usize = 1_000;
/// Applied entries kept in memory for the other members of a group.
const CACHE_BYTES: usize = 8 << 20;
const MESSAGE_BYTES: u64 = 1 << 20;
/// A log of more files than this is due for a snapshot, however short it is.
const SEGMENTS_MAX: usize = 24;
/// A request that a slow but reachable leader has is given up after this many election timeouts.
const PATIENCE: u64 = 5;
const SNAPSHOT_JOB: &str = "writing a snapshot";
const FETCH_JOB: &str = "taking a snapshot";

/// Sends a message: the receiver, the lane, and the bytes.
type Mailer<'a> = dyn FnMut(MemberId, Lane, Vec<u8>) + 'a;

pub struct Member<D: Disk> {
    disk: D,
    config: Config,
    identity: Identity,
    /// Entries that are skipped at the request of an operator.
    left_out: LeftOut,
    /// Where the log ended at this start. Entries up to here may have been tried before.
    log_end_at_start: u64,
    log: Log,
    /// When the log was last written.
    wrote_at: u64,
    machine: Machine,
    /// When the state last changed, in counted time (`Clock::elapsed`).
    applied_at: u64,
    /// The result of an entry. Kept so that its memory is used again.
    applied: Applied,
    clock: Clock,

    raft: Consensus,
    lead: Option<Lead>,
    /// Deadlines of sessions, while this member leads.
    deadlines: Deadlines,
    following: Following,
    early_vote: EarlyVote,

    requests: Requests,
    reads: Reads,
    inbox: Inbox,
    decoded: DecodedEntries,
    outbox: Outbox,

    links: Links,
    standing: Standing,

    snapshots: Snapshots,
    sender: SnapshotSender,
    fetch: SnapshotFetch,

    space: FreeSpace,
    chores: Chores,
    /// Problems of this member's own work.
    alarms: Vec<Alarm>,
    stopping: bool,
    faulty: bool,
}

impl<D: Disk> Member<D> {
    /// Opens the data directory, or creates it, and applies everything that the log says is
    /// committed.
    pub fn open(mut disk: D, config: Config, now: Millis) -> Result<Self, OpenError> {
        config.check().map_err(|why| OpenError::Config { why })?;
        let mut directory = Directory::open(&mut disk, &config)?;
        let log_end_at_start = directory.recovered.last().0;
        let applied = directory.replay(&*config.watch)?;
        let Directory { identity, left_out, log, recovered, mut machine, snapshots, newest, alarms } = directory;
        machine.set_memory_limits(config.memory);
        let mut store = Store::new(recovered, newest);
        // Recovered entries share the large pieces in which the log was read.
        let conf = &store.conf.1;
        let is_alone = conf.voters == [config.member.0] && conf.learners.is_empty();
        store.trim(applied, if is_alone { 0 } else { CACHE_BYTES });
        Ok(Self {
            raft: Consensus::new(&config, store, applied)?,
            clock: Clock::new(now, config.tick_ms, config.election_ms()),
            standing: Standing::new(log.life, config.boot, identity::refused_start(&mut disk)?),
            applied: Applied { callers: Some((config.member, config.boot)), ..Applied::default() },
            requests: Requests::new(config.member, config.boot),
            outbox: Outbox::new(config.member, config.boot),
            reads: Reads::new(config.max_queued),
            space: FreeSpace::unknown(config.disk_reserve_bytes),
            disk,
            config,
            identity,
            left_out,
            log_end_at_start,
            log,
            wrote_at: 0,
            machine,
            applied_at: 0,
            lead: None,
            deadlines: Deadlines::default(),
            following: Following::new(),
            early_vote: EarlyVote::default(),
            inbox: Inbox::default(),
            decoded: DecodedEntries::default(),
            links: Links::default(),
            snapshots,
            sender: SnapshotSender::default(),
            fetch: SnapshotFetch::default(),
            chores: Chores::new(),
            alarms,
            stopping: false,
            faulty: false,
        })
    }

    /// Sets the time of day, in milliseconds since 1970. Call it before each round: times of day
    /// that callers name are compared with it.
    pub fn set_wall(&mut self, wall: WallTime) {
        self.clock.wall = wall;
    }

    // Requests of callers.

    /// Accepts a transaction for the next poll. The reply carries the returned ticket; for a wait
    /// it may come much later.
    pub fn submit(&mut self, txn: Txn) -> Result<Ticket, Refusal> {
        let size = weight(&txn);
        match self.check_request(&txn, size) {
            Err(full @ (Refusal::Memory(_) | Refusal::Costly(_) | Refusal::DiskFull)) => {
                return self.answer_known(&txn).ok_or(full);
            }
            taken => taken?,
        }
        let may_skip = !self.raft.is_alone();
        let number = self.requests.push_caller(txn, size, self.clock.elapsed, may_skip);
        Ok(self.outbox.ticket(number))
    }

    /// A retry of a completed request gets the first reply, even if memory or the disk is full
    /// now.
    fn answer_known(&mut self, txn: &Txn) -> Option<Ticket> {
        let reply = self.machine.remembered(&txn.principal, txn.request.as_ref()?, txn.digest())?;
        let number = self.requests.next_number();
        self.outbox.answer(number, Answer::Done(reply));
        Some(self.outbox.ticket(number))
    }

    fn check_request(&self, txn: &Txn, size: usize) -> Result<(), Refusal> {
        self.check_available()?;
        if size > self.config.max_request_bytes {
            return Err(Refusal::TooLarge { bytes: size, max: self.config.max_request_bytes });
        }
        let behaviour = txn.behaviour_needed();
        if behaviour > self.machine.behaviour() {
            // The first entry of a cluster sets its behaviour version. A request that arrives
            // earlier only has to be retried.
            let begins = self.machine.cluster() == 0;
            return Err(if begins { Refusal::NoQuorum } else { Refusal::NotYet { behaviour } });
        }
        // What was sent to a leader counts until it is applied.
        let Requests { queue, sent, queue_bytes, sent_bytes, .. } = &self.requests;
        let is_overloaded = queue.len() + sent.len() >= self.config.max_queued
            || queue_bytes + sent_bytes + size > self.config.max_queued_bytes;
        if is_overloaded {
            return Err(Refusal::Overloaded);
        }
        if let Err(full) = self.machine.admit(txn)
            && !self.machine.only_tells(txn)
        {
            return Err(Refusal::Memory(full));
        }
        self.machine.cost(txn).map_err(costly)?;
        // A follower forwards the request, and the leader judges by its own disk. The entries are
        // written here in any case.
        let decides = self.lead.is_some() || self.raft.is_alone();
        let queued = self.requests.queue_bytes as u64;
        if decides && self.disk_full() && !(passes_full_disk(txn) && self.has_room_for(2 * queued)) {
            return Err(Refusal::DiskFull);
        }
        Ok(())
    }

    fn check_available(&self) -> Result<(), Refusal> {
        if self.stopping || self.faulty {
            return Err(Refusal::Stopping);
        }
        let (now, timeout) = (self.clock.elapsed, self.config.election_ms());
        let can_decide = match self.lead {
            _ if self.raft.is_alone() => self.lead.is_some(),
            Some(_) => self.majority_heard_at().is_none_or(|at| now < at + timeout),
            // A follower that cannot store one more entry would never learn the outcome of a
            // request. The caller should ask another member.
            None => self.has_room_for(0) && !self.following.is_leaderless(now, timeout),
        };
        if can_decide { Ok(()) } else { Err(Refusal::NoQuorum) }
    }

    /// Begins a linearizable read. Query `machine` when the reply `ReadReady` arrives.
    pub fn read(&mut self) -> Result<Ticket, Refusal> {
        self.check_available()?;
        let ticket = self.outbox.ticket(self.reads.next_number());
        let has_room = self.reads.read(self.clock.elapsed, ticket, true);
        if has_room { Ok(ticket) } else { Err(Refusal::Overloaded) }
    }

    /// Whether `machine` can be queried right now with the guarantee of `read`: a sole voter that
    /// leads decides alone, and has applied everything that it answered.
    pub fn reads_now(&self) -> bool {
        !self.faulty && self.raft.is_alone() && self.is_leader()
    }

    /// Keeps a session alive. `token` names its incarnation; 0 means any. The reply arrives when
    /// the session is known to be alive after this call.
    pub fn renew(&mut self, session: SessionId, token: SessionToken) -> Ticket {
        let number = self.reads.next_number();
        let ticket = self.outbox.ticket(number);
        match self.check_available() {
            Err(refusal) => self.outbox.refuse(number, refusal),
            Ok(()) if self.reads.renew(self.clock.elapsed, session, token, ticket) => {}
            Ok(()) => self.outbox.refuse(number, Refusal::Overloaded),
        }
        ticket
    }

    // Messages of other members.

    /// Receives a message of another member, on either lane. Drops it if it cannot be decoded, or
    /// if the sender is not connected.
    pub fn receive(&mut self, from: MemberId, message: &[u8]) {
        let (own, now) = (self.config.boot, self.clock.elapsed);
        let Some(link) = self.links.connected.get_mut(&from).filter(|_| !self.faulty) else { return };
        let Some(message) = PeerMessage::decode(message) else { return };
        link.heard_at = now;
        let boot = link.boot;
        let is_leader = self.raft.leader() == Some(from);
        if is_leader {
            self.following.heard_at = now;
        }
        match message {
            PeerMessage::Raft { bytes } => self.inbox.put(from, self.config.member, bytes),
            PeerMessage::Forward { to_boot, batch } => self.forwarded(from, to_boot, batch),
            PeerMessage::NotTaken { to_boot, number, why } if to_boot == own => self.not_taken(from, number, why),
            PeerMessage::GetReadIndex { to_boot, number } if to_boot == own => {
                let ticket = Ticket { member: from, boot, number };
                if !self.can_confirm() || !self.reads.read(now, ticket, false) {
                    self.outbox.answer_read(ticket, None);
                }
            }
            PeerMessage::ReadIndex { to_boot, number, index } if to_boot == own && is_leader => {
                self.reads.on_read_index(number, index);
            }
            PeerMessage::Renew { to_boot, renewals } if to_boot == own => {
                let can_confirm = self.can_confirm();
                for (number, session, token) in renewals {
                    let ticket = Ticket { member: from, boot, number };
                    if !can_confirm || !self.reads.renew(now, session, token, ticket) {
                        self.outbox.answer_renewal(ticket, session, RenewalReply::Refused);
                    }
                }
            }
            PeerMessage::Renewed { to_boot, replies } if to_boot == own && is_leader => {
                self.reads.on_renewals(replies, &mut self.outbox);
            }
            PeerMessage::GetPiece { index, offset, len } => self.send_piece(from, index, offset, len),
            PeerMessage::Piece { index, offset, bytes } => self.fetch.piece(from, index, offset, bytes, now),
            PeerMessage::NoPiece { index } => self.fetch.no_piece(from, index, &mut self.outbox),
            PeerMessage::CannotFetch { .. } => self.raft.report_snapshot(from, raft::SnapshotStatus::Failure),
            PeerMessage::Facts { facts } => link.facts = Some(facts),
            // If it fails, the sender sees that the leader stays the same.
            PeerMessage::HandOver { term, to } if term == self.raft.term() => drop(self.hand_over(Some(to))),
            // Sent to an earlier life or term of this member, or by a member that no longer leads.
            PeerMessage::HandOver { .. }
            | PeerMessage::NotTaken { .. }
            | PeerMessage::GetReadIndex { .. }
            | PeerMessage::ReadIndex { .. }
            | PeerMessage::Renew { .. }
            | PeerMessage::Renewed { .. } => {}
        }
    }

    /// Another member forwards the requests of its callers.
    fn forwarded(&mut self, from: MemberId, to_boot: u64, batch: &[u8]) {
        let Ok(batch) = Batch::decode(batch) else {
            return self.inbox.refuse(from, "what it forwards cannot be read");
        };
        let Origin { member, boot, first } = batch.origin;
        if to_boot != self.config.boot || !self.is_known(from) {
            return;
        }
        if member != from || first >= READ_NUMBERS || batch.txns.iter().any(|txn| guard::is_for_leaders(from, txn)) {
            return self.inbox.refuse(from, "it forwards what only a leader may propose");
        }
        for (number, txn) in (first..).zip(batch.txns) {
            if !self.requests.accept_number(from, boot, number) {
                continue;
            }
            let size = weight(&txn);
            let why = match self.check_request(&txn, size) {
                Ok(()) if self.lead.is_some() => {
                    let ticket = Ticket { member: from, boot, number };
                    self.requests.push_forwarded(ticket, txn, size, self.clock.elapsed);
                    continue;
                }
                Ok(()) => NotTaken::Elsewhere,
                Err(Refusal::Memory(_)) => NotTaken::Memory,
                Err(Refusal::Costly(_)) => NotTaken::Costly,
                Err(Refusal::DiskFull) => NotTaken::DiskFull,
                Err(Refusal::Stopping) => NotTaken::Stopping,
                // This leader has applied less than the member that forwards. That will soon
                // change.
                Err(Refusal::NoQuorum | Refusal::NotYet { .. }) => NotTaken::Elsewhere,
                Err(Refusal::Overloaded | Refusal::TooLarge { .. }) => NotTaken::Overloaded,
            };
            self.outbox.send_not_taken(from, boot, number, why);
        }
    }

    /// A leader did not accept what was forwarded to it.
    fn not_taken(&mut self, from: MemberId, number: u64, why: NotTaken) {
        let machine = &self.machine;
        // This member may have become the leader meanwhile. Then no other leader checks the disk.
        let is_full = self.lead.is_some() && self.disk_full();
        let refusal = |txn: &Txn| match why {
            NotTaken::Elsewhere | NotTaken::Stopping if is_full && !passes_full_disk(txn) => Some(Refusal::DiskFull),
            NotTaken::Elsewhere | NotTaken::Stopping => None,
            NotTaken::Memory => Some(machine.admit(txn).map_or_else(Refusal::Memory, |()| Refusal::Overloaded)),
            NotTaken::Costly => Some(machine.cost(txn).map_or_else(costly, |_| Refusal::Overloaded)),
            NotTaken::DiskFull => Some(Refusal::DiskFull),
            NotTaken::Overloaded => Some(Refusal::Overloaded),
        };
        self.requests.not_taken(from, number, refusal, &mut self.outbox);
    }

    /// Whether this member can ask a majority to confirm that it leads.
    fn can_confirm(&self) -> bool {
        self.lead.is_some() && self.check_available().is_ok()
    }

    /// Another member asks for a piece of a snapshot. Only members may have the state.
    fn send_piece(&mut self, from: MemberId, index: u64, offset: u64, len: u64) {
        if !self.raft.is_configured(from) || len == 0 {
            return;
        }
        if self.snapshots.files.iter().any(|(kept, _)| *kept == index) {
            self.sender.pulled(from, index, offset, len, self.clock.elapsed);
        } else {
            self.outbox.post(from, Lane::Bulk, &PeerMessage::NoPiece { index });
        }
    }

    // Finished jobs.

    pub fn job_done(&mut self, JobDone { job, result }: JobDone) {
        self.space.job_ends(&job);
        let (is_done, failure) = (result.is_ok(), result.as_ref().err().cloned());
        let what = match job {
            Job::PrepareSegment { id, bytes, .. } => {
                self.log.prepared(id, bytes, is_done);
                "preparing the next segment of the log"
            }
            Job::Retire { spare, .. } => {
                if is_done {
                    self.log.retired(spare);
                }
                "putting away an old segment of the log"
            }
            Job::WritePiece { number, file: snapshot::TEMPORARY, .. } => {
                self.snapshots.written(number, is_done, &mut self.machine);
                SNAPSHOT_JOB
            }
            Job::WritePiece { number, .. } => {
                self.fetch.written(number, is_done, &mut self.outbox);
                FETCH_JOB
            }
            Job::FinishSnapshot { number, offset, bytes, .. } => {
                let len = offset + bytes.len() as u64;
                if let Some(offer) = self.snapshots.finished(number, len, is_done, &mut self.machine) {
                    // There is an intact snapshot again.
                    self.alarms.retain(|alarm| !matches!(alarm, Alarm::SnapshotDamaged { .. }));
                    self.raft.mut_store().newest = Some(offer);
                }
                SNAPSHOT_JOB
            }
            Job::LoadSnapshot { number, .. } => {
                let loaded = if let Ok(Output::Loaded(loaded)) = result { Some(loaded) } else { None };
                self.fetch.loaded(number, loaded, self.machine.cluster(), &mut self.outbox);
                FETCH_JOB
            }
            Job::ReadSnapshot { to, index, offset, .. } => {
                let message = match &result {
                    Ok(Output::Piece(bytes)) => PeerMessage::Piece { index, offset, bytes },
                    _ => PeerMessage::NoPiece { index },
                };
                self.outbox.post(to, Lane::Bulk, &message);
                "reading a snapshot for another member"
            }
            Job::Remove { .. } => "removing an old file",
        };
        self.note_job(what, failure);
    }

    /// Replaces the alarm about an earlier failure of the same kind of job.
    fn note_job(&mut self, what: &'static str, failure: Option<String>) {
        self.alarms.retain(|alarm| !matches!(alarm, Alarm::JobFailed { what: failed, .. } if *failed == what));
        if let Some(why) = failure {
            self.chores.done(Chore::RetryJobs, self.clock.elapsed);
            self.alarms.push(Alarm::JobFailed { what, why });
        }
    }

    /// Has a snapshot written soon. Returns the lowest index that the newest snapshot will then
    /// have.
    pub fn want_snapshot(&mut self) -> u64 {
        let applied = self.machine.position().index.0;
        if self.snapshots.newest().0 < applied {
            self.snapshots.wanted = true;
        }
        applied
    }

    // One round.

    /// Does everything that can be done now: `hear`, then `work`.
    pub fn poll(&mut self, now: Millis, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        let heard = self.hear(now, out, send)?;
        self.work(heard, out, send)
    }

    /// The first half of a round: processes messages, and answers what needs no new entry. Messages
    /// leave through `send` as soon as they may. After an error the member must not be used again,
    /// and the process should stop.
    pub fn hear(&mut self, now: Millis, out: &mut Effects, send: &mut Mailer<'_>) -> Result<Heard, Fault> {
        if self.faulty {
            return Err(Fault::Stopped);
        }
        let result = self.hear_round(now, out, send);
        self.faulty = result.is_err();
        result
    }

    /// The second half: proposes, writes and applies the requests.
    pub fn work(&mut self, heard: Heard, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        let result = self.work_round(heard, out, send);
        self.faulty = result.is_err();
        result
    }

    /// Accepts no more requests, finishes what it can in a last poll, and marks the log as synced,
    /// so that the next start knows that it is complete.
    pub fn stop(&mut self, now: Millis, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        self.stopping = true;
        self.poll(now, out, send)?;
        self.mark_synced()
    }

    fn hear_round(&mut self, now: Millis, out: &mut Effects, send: &mut Mailer<'_>) -> Result<Heard, Fault> {
        let ticks = self.clock.advance(now);
        if self.reads.is_paused {
            self.following.leader_refused_at = Some(self.clock.elapsed);
        }
        self.stop_if_refused();
        if let Some(why) = self.standing.must_stop(&mut self.disk) {
            return Err(Fault::Expelled { why });
        }
        (0..ticks).for_each(|_| self.raft.tick());
        self.deliver_messages();
        self.hand_snapshot();
        self.stand_for_election()?;
        self.run_consensus(out, send)?;
        self.begin_reads();
        self.run_consensus(out, send)?;
        self.note_contact();
        self.answer_reads();
        self.outbox.take_answers(out);
        self.outbox.send(send);
        Ok(Heard { at: now, ticks })
    }

    fn work_round(&mut self, heard: Heard, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        self.refresh_free_space();
        self.propose_due();
        self.reconcile()?;
        self.register();
        self.propose()?;
        self.run_consensus(out, send)?;
        self.answer_reads();
        if heard.ticks > 0 {
            self.answer_overdue();
            if let Some(leader) = self.connected_leader() {
                self.reads.ask_late(leader, self.clock.elapsed, &mut self.outbox);
            }
            self.hand_over_if_disk_full();
            self.watch_offers();
            self.send_facts();
        }
        let more = self.housekeeping(out)?;
        self.outbox.take_answers(out);
        self.outbox.send(send);
        // Much may have been written. The next requests are judged by what is free now.
        self.refresh_free_space();
        self.reads.is_paused = false;
        out.wake_at = Some(if more { heard.at } else { self.wake_at() });
        Ok(())
    }

    // Messages of the consensus library.

    fn deliver_messages(&mut self) {
        for (from, message) in self.inbox.take() {
            match self.check_message(&message) {
                Ok(entries) => self.deliver(from, message, entries),
                Err(Discard::Stale) => {}
                Err(Discard::Invalid(why)) => self.inbox.refuse(from, why),
            }
        }
    }

    /// Whether the library may receive this message of a connected member. Returns its entries,
    /// decoded.
    fn check_message(&self, message: &Message) -> Result<Vec<guard::DecodedEntry>, Discard> {
        let from = MemberId(message.from);
        if !self.is_known(from) && Some(from) != self.raft.leader() && !self.may_not_know_leader() {
            return Err(Discard::Stale);
        }
        let checker = Checker::new(&self.raft, self.clock.wall);
        checker.message(message)?;
        if message.get_msg_type() != MessageType::MsgAppend {
            return Ok(Vec::new());
        }
        self.decoded.read(message, &checker, &self.machine, &self.left_out, self.config.behaviour)
    }

    fn deliver(&mut self, from: MemberId, mut message: Message, entries: Vec<guard::DecodedEntry>) {
        let now = self.clock.elapsed;
        let kind = message.get_msg_type();
        if matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse)
            && let Some(link) = self.links.connected.get_mut(&from)
        {
            link.answered_at = Some(now);
        }
        match kind {
            MessageType::MsgAppendResponse => {
                let is_of_now = message.term == self.raft.term() && self.lead.is_some();
                if !message.reject && is_of_now && !self.may_count(from) {
                    return self.raft.skip_entries(from, message.index);
                }
                let store = self.raft.store();
                if message.reject && message.log_term > 0 && message.reject_hint <= store.last_index() {
                    message.reject_hint = store.last_of(message.reject_hint, message.log_term);
                }
            }
            MessageType::MsgAppend => {
                self.following.note_leader_end(from, message.commit);
                // Without room the message counts as lost, and the leader sends it again. A failed
                // write would stop this member, which can still vote, read and forward requests.
                let bytes = message.entries.iter().map(log_bytes).sum();
                if bytes > 0 && !self.has_room_for(bytes) {
                    return;
                }
            }
            MessageType::MsgSnapshot => {
                let is_news = message.get_snapshot().get_metadata().index > self.raft.committed();
                if is_news && message.term >= self.raft.term() {
                    // The library receives it when the state has been fetched.
                    return self.fetch.offered(from, message, now);
                }
            }
            _ => {}
        }
        self.raft.step(message);
        self.decoded.keep(entries, &self.raft);
    }

    /// Gives the library the offer of a snapshot, which was held back until the state was fetched.
    fn hand_snapshot(&mut self) {
        let Some((from, mut message)) = self.fetch.offer() else { return };
        // The leader may have been elected again meanwhile. What was committed stays committed in
        // later terms.
        if self.raft.leader() == Some(from) {
            message.term = self.raft.term();
        }
        // The log may have grown since the offer.
        if self.check_message(&message).is_ok() {
            self.raft.step(message);
        }
        // The log of this member was faster, or another leader has taken over.
        if self.raft.node.snap().is_none() {
            self.fetch.ignored();
        }
    }

    /// A sole voter need not wait for an election, and a member that has lost the connection to its
    /// leader asks for votes early.
    fn stand_for_election(&mut self) -> Result<(), Fault> {
        let leads = self.lead.is_some() || self.raft.leads();
        if !leads && !self.stopping && self.raft.is_sole_voter() && self.raft.is_written() {
            self.raft.campaign()?;
        }
        let (raft, links) = (&self.raft, &self.links);
        let is_gone = || !raft.leads() && raft.leader().is_none_or(|leader| !links.connected.contains_key(&leader));
        if self.early_vote.is_due(self.clock.elapsed, is_gone) {
            self.raft.campaign()?;
        }
        Ok(())
    }

    // Work for the consensus library.

    fn run_consensus(&mut self, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        loop {
            self.follow_role()?;
            self.fetch_wanted()?;
            if !self.raft.node.has_ready() {
                return Ok(());
            }
            self.handle_ready(out, send)?;
        }
    }

    /// Does what the library asks, in the order that makes it safe: write, sync, send, apply.
    fn handle_ready(&mut self, out: &mut Effects, send: &mut Mailer<'_>) -> Result<(), Fault> {
        let mut ready = self.raft.node.ready();
        let installed = match ready.snapshot() {
            snapshot if snapshot.is_empty() => None,
            snapshot => Some(self.install(snapshot.get_metadata())?),
        };
        for state in ready.take_read_states() {
            let (index, committed) = (state.index, self.raft.committed());
            assert!(index <= committed, "reads would wait for entry {index}, only {committed} is committed");
            if let Ok(number) = state.request_ctx.as_slice().try_into() {
                self.reads.confirm(state.index, u64::from_le_bytes(number));
            }
        }
        let entries = ready.take_entries();
        self.write_entries(ready.hs(), entries);
        let is_vote = ready.hs().is_some_and(|hard_state| self.write_hard_state(hard_state));
        // Everything older is synced: a leader may send while its own disk works. But a new term or
        // vote must be on disk first.
        let mut messages = ready.take_messages();
        let sabotaged = self.config.sabotage == Some(Sabotage::SendBeforeSync);
        if !is_vote || sabotaged {
            self.outbox.post_raft(std::mem::take(&mut messages))?;
            if self.config.sabotage == Some(Sabotage::AckBeforeSync) || sabotaged {
                self.outbox.post_raft(ready.take_persisted_messages())?;
            }
            self.outbox.send(send);
        }
        if ready.must_sync() {
            self.flush()?;
        }
        self.outbox.post_raft(messages)?;
        self.acknowledge(ready.take_persisted_messages())?;
        if let Some(offer) = installed {
            self.installed(offer, out)?;
        }
        self.apply(ready.take_committed_entries(), out)?;
        let mut light = self.raft.node.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raft.mut_store().hard_state.commit = commit;
            self.log.commit(commit);
        }
        self.outbox.post_raft(light.take_messages())?;
        self.apply(light.take_committed_entries(), out)?;
        let applied = self.machine.position().index.0;
        let (committed, last) = (self.raft.committed(), self.raft.store().last_index());
        assert!(
            applied <= committed && committed <= last,
            "entries are applied to {applied}, committed to {committed} and written to {last}"
        );
        self.raft.node.advance_apply_to(applied);
        let keep = if self.raft.is_alone() { 0 } else { CACHE_BYTES };
        self.raft.mut_store().trim(applied, keep);
        self.outbox.send(send);
        Ok(())
    }

    /// Writes the entries together with the commit index that was known when they arrived.
    /// Otherwise a member could start with two changes of the members in its log, not know that the
    /// first is committed, and count votes by an old configuration.
    fn write_entries(&mut self, hard_state: Option<&HardState>, entries: Vec<Entry>) {
        if let Some(hard_state) = hard_state {
            self.log.commit(hard_state.commit);
        }
        self.log.entries(&entries);
        self.snapshots.log_bytes += entries.iter().map(log_bytes).sum::<u64>();
        self.raft.mut_store().append(entries);
    }

    /// Returns whether the term or the vote has changed. Then nothing may be sent before that is on
    /// disk.
    fn write_hard_state(&mut self, new: &HardState) -> bool {
        let old = std::mem::replace(&mut self.raft.mut_store().hard_state, new.clone());
        assert!(
            new.term > old.term || (new.term == old.term && (old.vote == new.vote || old.vote == raft::INVALID_ID)),
            "a term has one vote: {} in term {}, then {} in term {}",
            old.vote,
            old.term,
            new.vote,
            new.term
        );
        assert!(new.commit >= old.commit, "the commit went back from {} to {}", old.commit, new.commit);
        let is_vote = (old.term, old.vote) != (new.term, new.vote);
        if is_vote && self.config.sabotage != Some(Sabotage::ForgetVote) {
            self.log.hard_state(new);
        } else {
            self.log.commit(new.commit);
        }
        is_vote
    }

    /// Sends messages that claim something is on disk here. A reply to the leader of an older
    /// term is dropped: the next leader may have replaced those entries before they were written.
    fn acknowledge(&mut self, mut messages: Vec<Message>) -> Result<(), Fault> {
        let (synced, term) = (self.log.last(), self.raft.store().hard_state.term);
        let accepts = |m: &Message| m.get_msg_type() == MessageType::MsgAppendResponse && !m.reject;
        messages.retain(|m| !accepts(m) || m.term >= term);
        for m in messages.iter().filter(|m| accepts(m)) {
            assert!(m.index <= synced, "entry {} would be acknowledged, the log is synced to {synced}", m.index);
        }
        self.outbox.post_raft(messages)
    }

    fn flush(&mut self) -> Result<(), Fault> {
        let before = self.log.bytes_written;
        self.log.flush(&mut self.disk)?;
        let written = self.log.bytes_written - before;
        if written > 0 {
            self.space.wrote(written);
            self.wrote_at = self.clock.elapsed;
        }
        Ok(())
    }

    /// Writes a record that confirms the last sync, if there is none yet.
    fn mark_synced(&mut self) -> Result<(), Fault> {
        if self.log.wants_mark() {
            self.log.synced_mark();
            self.flush()?;
        }
        Ok(())
    }

    /// Reads back entries that a slow peer needs and that are no longer in memory.
    fn fetch_wanted(&mut self) -> Result<(), Fault> {
        for wanted in self.raft.mut_store().take_wanted() {
            let store = self.raft.store();
            let max = MESSAGE_BYTES as usize;
            let entries = self.log.read(&mut self.disk, wanted.low, wanted.high, max, |i| store.term_of(i))?;
            if entries.is_empty() {
                let why = format!("entry {} cannot be read back", wanted.low);
                return Err(Fault::Damaged { file: "the log".to_owned(), offset: 0, why });
            }
            self.raft.mut_store().put_fetched(entries);
            self.raft.node.on_entries_fetched(wanted.context);
        }
        Ok(())
    }

    /// The library continues from a snapshot that was fetched: so must the log and the state.
    fn install(&mut self, metadata: &SnapshotMetadata) -> Result<Offer, Fault> {
        let broken = |why: &str| Fault::Consensus { why: why.to_owned() };
        let Some((loaded, bytes)) = self.fetch.take() else {
            return Err(broken("the library installs a snapshot that was not fetched"));
        };
        let (meta, machine) = *loaded;
        if meta.index != metadata.index {
            return Err(broken("the library installs a different snapshot than was fetched"));
        }
        let applied = self.machine.position().index.0;
        assert!(meta.index > applied, "a snapshot of entry {} would undo entry {applied}", meta.index);
        self.snapshots.give_up(&mut self.machine);
        self.decoded.clear();
        let conf = metadata.get_conf_state().clone();
        self.log.reset(meta.index, meta.term, &conf);
        self.raft.mut_store().reset(meta.index, meta.term, conf);
        self.links.version += 1;
        self.machine = machine;
        self.applied_at = self.clock.elapsed;
        self.machine.set_memory_limits(self.config.memory);
        Ok(Offer { meta, bytes })
    }

    /// The log is synced, so the file can get its final name.
    fn installed(&mut self, offer: Offer, out: &mut Effects) -> Result<(), Fault> {
        let index = offer.meta.index;
        let file = snapshot::fetched_file(index);
        rename_synced(&mut self.disk, &file, &snapshot::file(index)).during("rename", &file)?;
        self.snapshots.installed(index, offer.bytes);
        self.raft.mut_store().newest = Some(offer);
        out.restored = true;
        self.requests.after_restore(&self.machine, &mut self.outbox);
        Ok(())
    }

    // Applying.

    fn apply(&mut self, entries: Vec<Entry>, out: &mut Effects) -> Result<(), Fault> {
        let watch = self.config.watch.clone();
        let tried_before = entries.first().is_some_and(|entry| entry.index <= self.log_end_at_start);
        let result = entries.iter().try_for_each(|entry| {
            // An entry that is left out is not tried.
            let data = if self.left_out.has(entry.index, entry.term) { &[][..] } else { &entry.data[..] };
            watch.begins(entry.index, entry.index <= self.log_end_at_start && !data.is_empty(), data);
            let result = self.apply_entry(entry, out);
            watch.ends(entry.index);
            result
        });
        if tried_before {
            watch.rests();
        }
        result
    }

    fn apply_entry(&mut self, entry: &Entry, out: &mut Effects) -> Result<(), Fault> {
        let at = Position { index: Index(entry.index), term: Term(entry.term) };
        let before = self.machine.position();
        assert!(
            at.index.0 == before.index.0 + 1 && at.term >= before.term,
            "entry {at:?} does not follow {before:?}, which was applied last"
        );
        match entry.entry_type {
            EntryType::EntryNormal if entry.data.is_empty() => self.machine.skip(at),
            EntryType::EntryNormal if self.left_out.has(entry.index, entry.term) => {
                drop((self.requests.take_proposed(at, &mut self.outbox), self.decoded.take(at)));
                self.machine.leave_out(at);
            }
            EntryType::EntryNormal => self.apply_batch(at, entry, out)?,
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.apply_conf_change(entry)?;
                self.machine.skip(at);
            }
        }
        if let Some(lead) = self.lead.as_mut().filter(|l| !l.serving && l.term == entry.term) {
            lead.serving = true;
            self.begin_to_serve();
        }
        Ok(())
    }

    fn apply_batch(&mut self, at: Position, entry: &Entry, out: &mut Effects) -> Result<(), Fault> {
        let mut applied = std::mem::take(&mut self.applied);
        let known = self.requests.take_proposed(at, &mut self.outbox).or_else(|| self.decoded.take(at));
        let batch = match known {
            Some(batch) => batch,
            None => Batch::decode(&entry.data)
                .map_err(|error| Fault::Machine(tenure_machine::Fault::unreadable(at.index, error)))?,
        };
        if batch.behaviour > self.config.behaviour {
            let (index, behaviour, known) = (at.index, batch.behaviour, self.config.behaviour);
            return Err(Fault::Machine(tenure_machine::Fault::UnknownBehaviour { index, behaviour, known }));
        }
        let (origin, count) = (batch.origin, batch.txns.len() as u64);
        let batch = self.sabotaged(batch);
        let members = self.machine.members_version();
        self.machine.apply(at, batch, &mut applied)?;
        assert_eq!(self.machine.position(), at, "the state has applied another entry");
        self.applied_at = self.clock.elapsed;
        if self.machine.members_version() != members {
            // The configuration changes at once, so a new cluster is complete within a few commits.
            self.chores.make_urgent(Chore::Reconcile);
        }
        if (origin.member, origin.boot) == (self.config.member, self.config.boot) {
            self.requests.note_applied(origin.first, count);
        }
        out.changes.append(&mut applied.changes);
        let (leads, now) = (self.is_leader(), self.clock.elapsed);
        let events = applied.sessions.drain(..).filter(|_| leads);
        for (ticket, session, reply) in events.flat_map(|event| self.deadlines.event(now, &event)) {
            self.outbox.answer_renewal(ticket, session, reply);
        }
        for (ticket, reply) in applied.replies.drain(..) {
            // Tickets of another member, or of an earlier life of this one, have no caller here.
            if !self.outbox.is_own(ticket) {
                continue;
            }
            self.standing.applied(ticket.number, &reply.result, &mut self.disk);
            if self.requests.take_caller(ticket.number) {
                self.outbox.answer(ticket.number, Answer::Done(reply));
            }
        }
        self.applied = applied;
        Ok(())
    }

    /// What a simulated member with a bug makes of an entry.
    fn sabotaged(&self, mut batch: Batch) -> Batch {
        match self.config.sabotage {
            Some(Sabotage::LocalFlagInApply) => drop(batch.txns.pop()),
            Some(Sabotage::ApplyTwice) => batch.txns.extend(batch.txns.first().cloned()),
            _ => {}
        }
        batch
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fault> {
        let Some(conf) = self.raft.apply_change(entry)? else { return Ok(()) };
        self.log.conf_state(entry.index, &conf);
        self.raft.mut_store().conf = (entry.index, conf);
        self.links.version += 1;
        self.chores.make_urgent(Chore::Reconcile);
        self.stop_if_removed();
        Ok(())
    }

    // Reads and renewals.

    fn begin_reads(&mut self) {
        if !self.reads.has_pending() {
            return;
        }
        match &self.lead {
            None => {
                if let Some(leader) = self.connected_leader() {
                    self.reads.ask_leader(leader, self.clock.elapsed, &mut self.outbox);
                }
            }
            Some(lead) if lead.serving => {
                let number = self.reads.begin_round();
                if self.config.sabotage == Some(Sabotage::SkipReadIndex) {
                    self.reads.confirm(self.raft.committed(), number);
                } else {
                    self.raft.node.read_index(number.to_le_bytes().to_vec());
                }
            }
            Some(_) => {}
        }
    }

    fn answer_reads(&mut self) {
        for (index, round) in self.reads.take_confirmed(self.machine.position().index.0) {
            round.reads.into_iter().for_each(|ticket| self.outbox.answer_read(ticket, Some(index)));
            for (session, token, ticket) in round.renewals {
                if let Some(reply) = self.renew_confirmed(session, token, ticket) {
                    self.outbox.answer_renewal(ticket, session, reply);
                }
            }
        }
    }

    /// `None`: the reply follows with an event of the log.
    fn renew_confirmed(&mut self, session: SessionId, token: SessionToken, ticket: Ticket) -> Option<RenewalReply> {
        let now = self.clock.elapsed;
        if token == ONLY_ASKS {
            let left_ms = self.deadlines.remaining_ms(now, session);
            return Some(left_ms.map_or(RenewalReply::Ended, |ttl_ms| RenewalReply::Renewed { token, ttl_ms }));
        }
        // The owner of a session that has ended must not keep a new one of the same id alive.
        let lives = self.machine.session(session).is_some_and(|live| token == 0 || live.token == token);
        if lives { self.deadlines.renew(now, session, ticket) } else { Some(RenewalReply::Ended) }
    }

    // Contact with the majority.

    /// The leader that this member follows, if they are connected: its id and its boot.
    fn connected_leader(&self) -> Option<(MemberId, u64)> {
        let leader = self.raft.leader()?;
        self.links.connected.get(&leader).map(|link| (leader, link.boot))
    }

    fn majority_heard_at(&self) -> Option<u64> {
        self.links.majority_heard_at(self.raft.conf(), self.config.member, self.clock.elapsed)
    }

    /// Whether this member was in contact within an election timeout: with a majority if it leads,
    /// else with its leader.
    fn in_touch(&self) -> bool {
        let (now, timeout) = (self.clock.elapsed, self.config.election_ms());
        match self.lead {
            Some(_) => self.majority_heard_at().is_some_and(|at| now < at + timeout),
            None => self.raft.leader().is_some() && self.following.in_touch(now, timeout),
        }
    }

    fn note_contact(&mut self) {
        let heard_at = match self.lead {
            Some(_) => self.majority_heard_at(),
            None => self.raft.leader().map(|_| self.following.heard_at),
        };
        if let Some(at) = heard_at {
            self.following.note_contact(at, &self.clock);
        }
    }

    /// Answers requests that have waited longer than an election timeout without a majority to
    /// decide them.
    fn answer_overdue(&mut self) {
        if self.raft.is_alone() {
            return;
        }
        let (now, timeout) = (self.clock.elapsed, self.config.election_ms());
        let in_touch = self.in_touch();
        let late = |arrived: u64, is_with_leader: bool| {
            let patience = if in_touch && is_with_leader { PATIENCE } else { 1 };
            now >= arrived + patience * timeout
        };
        let (leads, is_handing_over) = (self.lead.is_some(), self.is_handing_over());
        let followed = (self.raft.leader(), self.raft.term());
        self.requests.answer_overdue(late, leads, is_handing_over, followed, &mut self.outbox);
        self.reads.refuse_overdue(|since| late(since, true), &mut self.outbox);
    }

    // Maintenance.

    /// Does a slice of slow work. Returns whether there is more to do at once.
    fn housekeeping(&mut self, out: &mut Effects) -> Result<bool, Fault> {
        let now = self.clock.elapsed;
        let compacting = self.machine.maintain(MAINTAIN_BUDGET);
        let jobs_before = out.jobs.len();
        if self.chores.is_due(Chore::RetryJobs, now) {
            out.jobs.extend(self.log.prepare());
            self.begin_snapshot();
        }
        if let Err(why) = self.snapshots.write(&mut self.machine, &mut out.jobs) {
            self.note_job(SNAPSHOT_JOB, Some(why));
        }
        self.remove_old(out);
        let space = (self.space.free(), self.config.disk_reserve_bytes);
        // First, because the remains of an older fetch must be removed before the file of a new one
        // gets its name.
        out.jobs.append(&mut self.fetch.writes);
        self.fetch.advance(now, space, &mut self.outbox, &mut out.jobs);
        self.sender.send(now, &mut out.jobs);
        out.jobs.iter().skip(jobs_before).for_each(|job| self.space.job_begins(job));
        if now >= self.wrote_at + QUIET_MS {
            self.mark_synced()?;
        }
        let deadlines_are_due = self.is_leader() && self.deadlines.next().is_some_and(|at| at <= now);
        // Without a leader, or while this one hands over, another poll would not empty the queue.
        let can_propose = self.lead.is_some() && !self.raft.is_handing_over();
        Ok(compacting || (can_propose && !self.requests.queue.is_empty()) || deadlines_are_due)
    }

    fn begin_snapshot(&mut self) {
        // Another member needs a newer one.
        if self.raft.store().wants_snapshot.take() {
            self.snapshots.wanted = true;
        }
        let (is_due, free) = (self.log.segments() > SEGMENTS_MAX, self.space.free());
        self.snapshots.begin(&mut self.machine, self.raft.conf(), is_due, self.config.snapshot_log_bytes, free);
    }

    /// Removes snapshots and log that are no longer needed.
    fn remove_old(&mut self, out: &mut Effects) {
        let now = self.clock.elapsed;
        let Some(older) = self.snapshots.remove_old(|index| self.sender.is_fetched(index, now), &mut out.jobs) else {
            return;
        };
        let store = self.raft.mut_store();
        if older < store.first_index() {
            return;
        }
        let Some(term) = store.term_of(older) else { return };
        let applied = self.machine.position().index.0;
        assert!(older <= applied, "the log would be cut at {older}, entries are applied to {applied}");
        store.compact(older);
        self.log.compact(older, term);
        out.jobs.extend(self.log.release(older + 1));
    }

    /// Reports to the library what became of the snapshots that it has offered.
    fn watch_offers(&mut self) {
        if self.lead.is_none() {
            return;
        }
        let offered = self.raft.offered_snapshots();
        let links = &self.links;
        let has = |peer: MemberId, index: u64| {
            links.connected.get(&peer).and_then(|l| l.facts.as_ref()).is_some_and(|f| f.last_index >= index)
        };
        for (peer, status) in self.sender.watch(&offered, self.clock.elapsed, has) {
            self.raft.report_snapshot(peer, status);
        }
    }

    fn wake_at(&self) -> Millis {
        let now = self.clock.elapsed;
        // A lone member sends no heartbeats, but the time between polls must stay well below what
        // counts as a gap.
        let tick = if self.raft.is_alone() { (self.config.election_ms() / 2).min(500) } else { self.config.tick_ms };
        let moments = [
            Some(now + tick.max(1)),
            self.next_due_at(),
            self.log.wants_mark().then_some(self.wrote_at + QUIET_MS),
            self.requests.held_back_until(),
            self.early_vote.at,
            (!self.sender.queue.is_empty()).then_some(now + 1),
        ];
        self.clock.moment(moments.into_iter().flatten().min().unwrap_or(now).max(now + 1))
    }

    fn refresh_free_space(&mut self) {
        let is_full = self.disk_full();
        self.space.refresh(&mut self.disk, self.clock.elapsed, is_full);
    }

    fn disk_full(&self) -> bool {
        self.space.is_full(self.requests.queue_bytes, self.log.room())
    }

    /// Whether this many bytes fit on the disk, even if they use up the reserve.
    fn has_room_for(&self, bytes: u64) -> bool {
        self.space.has_room_for(bytes, self.log.room())
    }
}

fn costly(rejection: Rejection) -> Refusal {
    Refusal::Costly(Box::new(rejection))
}

/// The digest of a join secret. Only this is stored.
pub fn join_digest(secret: &[u8; 16]) -> [u8; 32] {
    sha2::Sha256::digest(secret).into()
}

fn removed(name: &str) -> String {
    format!(
        "member `{name}` was removed from the cluster; to rejoin, it needs an empty directory and `tenure member add`"
    )
}

/// Spreads the bits of a number.
fn mix(n: u64) -> u64 {
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod scripts;
#[cfg(test)]
pub(crate) mod tests;
