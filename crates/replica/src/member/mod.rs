//! One member of a cluster: it receives events, processes them in polls, and returns effects.
//!
//! # A poll
//!
//! The driver passes in the events that have arrived: transactions, reads, renewals, peer messages
//! and finished jobs. Then it polls. One poll does everything that can be done now, in two phases:
//!
//! 1. `handle_messages` processes peer messages, and completes requests that need no new entry. So
//!    reads and renewals do not wait for the sync of writes that arrived with them.
//! 2. `propose_and_apply` puts all queued transactions into entries, writes and syncs them once,
//!    applies the committed entries, and returns the replies.
//!
//! A single-member cluster completes a write in one poll.
//!
//! # The consensus library
//!
//! `handle_ready` processes the library's `Ready` in the order that makes it safe: write, sync,
//! send, apply. A leader sends its messages before its own sync, so that all disks work in
//! parallel. All other messages are sent after the sync. That includes those of a leader whose term
//! or vote is not on disk yet: a sole voter becomes leader before that sync, and a crash could
//! otherwise give one term two logs. So a member never sends anything that a crash could make
//! untrue.
//!
//! # Guarantees
//!
//! - A transaction completes with `Done` when its entry is committed, synced here and applied.
//!   `Effects` has the changes of an entry together with its replies, or earlier.
//! - A read completes with `ReadReady` when every write that was acknowledged before the read
//!   arrived is applied. A round of heartbeats that started after its arrival has confirmed the
//!   leader.
//! - A failed write or sync of the log stops the member.
//!
//! If the majority is lost while a transaction is in progress, its caller gets `Unknown`: the
//! change may have been made or not.
//!
//! # The parts
//!
//! | Part | What it owns |
//! |---|---|
//! | `requests`, `reads` | the waiting callers and their requests |
//! | `inbox` and `decoded` (`guard.rs`), `outbox` | messages |
//! | `raft` (`consensus.rs`), `lead`, `leader_tracker`, `early_vote` | who leads |
//! | `slow_leader` (`successor.rs`) | who leads next |
//! | `links`, `registration` | the other members, and whether they accept this one |
//! | `synced` | which members keep up with the leader |
//! | `snapshots`, `sender`, `fetch` | snapshots: writing, sending and fetching them |
//! | `records` | the files of finished idempotency records |
//! | `scrubber` (`repair.rs`) | rereading the files, and replacing damaged ones |
//! | `torn_log` | the restrictions after the end of the log was cut off |
//! | `comparison` | whether the members have the same state |
//! | `checkpoint` (`replay_check.rs`) | the state that another release must reach too |
//! | `forks` | whether they have applied the same history |
//! | `sightings` (`restores.rs`) | the peers with other data, which a restored copy has met |
//! | `newcomers` | whose place a new voter takes |
//! | `timers`, `alarms` | periodic work, and problems to report |
//!
//! Each part keeps its fields private, and reads the rest through a `ClusterView`.
//!
//! `directory.rs` opens the data directory. `leading.rs` has the leader's work, `handshake.rs`
//! decides who may connect, and `membership.rs` who is a member. `first_start.rs` and `rejoin.rs`
//! have the rules for a member without data.

use crate::clock::{Clock, Millis};
use crate::config::{Config, has_bug};
use crate::disk::{Disk, rename_synced};
use crate::effects::{AdmissionError, Alarm, Completion, Effects, PollToken};
use crate::fault::{Fault, IoContext, OpenError};
use crate::free_space::{FreeSpace, SpaceLevel};
use crate::identity::{self, Identity};
use crate::job::{Job, JobOutput, JobResult};
use crate::log::{Log, log_bytes};
use crate::peer::{ANY_MEMBER, ForwardRefusal, Lane, PeerMessage, RenewalReply};
use crate::raft_storage::{SnapshotOffer, Store};
use crate::record::Configuration;
use crate::sessions::SessionDeadlines;
use crate::skipped_entries::SkippedEntries;
use crate::snapshot;
use comparison::{Comparison, Verdict, allowed_in_stalemate};
use consensus::Consensus;
use directory::DataDirectory;
use following::{EarlyVote, LeaderTracker};
use forks::Forks;
use guard::{DecodedEntries, DiscardReason, Inbox, MessageChecker};
use leading::LeaderState;
use links::Links;
use newcomers::Newcomers;
use outbox::Outbox;
use raft::Ready;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType, SnapshotMetadata};
use reads::Reads;
use records::RecordFiles;
use registration::Registration;
use repair::Scrubber;
use replay_check::CheckpointFile;
use requests::{Requests, allowed_on_full_disk, only_replays, weight};
use restores::Sightings;
use sha2::Digest as _;
use snapshot_fetch::SnapshotFetch;
use snapshot_sender::SnapshotSender;
use snapshots::Snapshots;
use successor::SlowLeader;
use synced::SyncedMembers;
use tenure_machine::{
    ApplyOutput, Batch, Index, Machine, MemberId, NameHash, Origin, Position, Rejection, SessionId,
    SessionToken, Term, Ticket, Txn, WallTime,
};
use timers::{Timer, Timers};
use torn_log::TornLog;

pub use comparison::removals_to_keep;
pub use directory::{is_member_file, is_unused};
pub use records::RecordPin;
pub use restores::retirement_reason;

/// Makes a `ClusterView`. Unlike a method, it leaves the member's other parts free to change.
macro_rules! view {
    ($member:expr) => {
        crate::member::cluster_view::ClusterView::new(
            &$member.config,
            &$member.raft,
            &$member.links,
            &$member.synced,
            &$member.machine,
            $member.clock.elapsed,
        )
    };
}

mod cluster_view;
mod comparison;
mod consensus;
mod directory;
mod first_start;
mod following;
mod forks;
mod guard;
mod handshake;
mod leading;
mod links;
mod membership;
mod memory_trend;
mod newcomers;
mod outbox;
mod reads;
mod records;
mod registration;
mod rejoin;
mod repair;
mod replay_check;
mod requests;
mod restores;
mod snapshot_fetch;
mod snapshot_sender;
mod snapshots;
mod status;
mod successor;
mod synced;
mod timers;
mod torn_log;

/// Ticket numbers of reads and renewals start at this value, so that the ticket numbers of
/// transactions have no gaps.
const READ_NUMBERS: u64 = 1 << 63;
/// A special session token that turns a renewal into a query of the session's remaining time. The
/// session is not renewed, and the reply carries the remaining time instead of the TTL. A leader of
/// an older release replies that the session does not exist.
pub const TTL_QUERY: SessionToken = SessionToken::MAX;
/// The maximum number of session expiries and TTL checkpoints proposed per poll. This bounds the
/// delay for requests queued behind them.
const DUE_MAX: usize = 64;
/// After this long without a write, a sync marker is appended: a log record that proves that the
/// last batch was synced.
const QUIET_MS: u64 = 200;
/// How many old versions one poll removes from memory.
const MAINTAIN_BUDGET: usize = 1_000;
/// How many bytes of applied entries stay in memory, for replication to other members.
const CACHE_BYTES: usize = 8 << 20;
const MESSAGE_BYTES: u64 = 1 << 20;
/// A snapshot is due when the log of a small state has more segments than this, however short.
const SEGMENTS_MAX: usize = 24;
/// A request sent to a slow but reachable leader is abandoned after this many election timeouts.
const SLOW_LEADER_TIMEOUTS: u64 = 5;
/// The space on a full disk that replays leave for other requests.
const DELETION_BYTES: u64 = 4 << 20;
const SNAPSHOT_JOB: &str = "writing a snapshot";
const FETCH_JOB: &str = "taking a snapshot";

/// The callback that sends a peer message. Its arguments are the receiver, the lane, and the bytes.
type SendFn<'a> = dyn FnMut(MemberId, Lane, Vec<u8>) + 'a;

pub struct Member<D: Disk> {
    disk: D,
    config: Config,
    identity: Identity,
    /// Entries that are skipped at the request of an operator.
    skipped_entries: SkippedEntries,
    /// The last log index at startup. The previous process may have applied the entries up to here,
    /// or crashed while applying one.
    log_end_at_start: u64,
    log: Log,
    /// Set while the log may lack entries that this member has acknowledged.
    torn_log: Option<TornLog>,
    /// When the log was last written.
    wrote_at: u64,
    machine: Machine,
    /// When the state last changed, on the member's clock (`Clock::elapsed`).
    applied_at: u64,
    /// The output buffer for applying an entry, kept to reuse its allocations.
    applied: ApplyOutput,
    /// The work of the entries that this poll has applied, in logical bytes.
    work_in_poll: u64,
    clock: Clock,

    raft: Consensus,
    lead: Option<LeaderState>,
    /// Deadlines of sessions, while this member leads.
    deadlines: SessionDeadlines,
    leader_tracker: LeaderTracker,
    early_vote: EarlyVote,
    slow_leader: SlowLeader,

    requests: Requests,
    reads: Reads,
    inbox: Inbox,
    decoded: DecodedEntries,
    outbox: Outbox,

    links: Links,
    registration: Registration,
    synced: SyncedMembers,
    /// The lists `synced` and `unheard`, and the disk space, in the stats that were sent last.
    sent_stats: status::Standing,
    comparison: Comparison,
    checkpoint: CheckpointFile,
    forks: Forks,
    sightings: Sightings,
    newcomers: Newcomers,

    snapshots: Snapshots,
    sender: SnapshotSender,
    fetch: SnapshotFetch,
    records: RecordFiles,
    scrubber: Scrubber,

    space: FreeSpace,
    memory_trend: memory_trend::MemoryTrend,
    timers: Timers,
    /// Alarms about this member's own disk and jobs, as opposed to its peers.
    alarms: Vec<Alarm>,
    /// Alarms that the server has found outside of the data directory.
    server_alarms: Vec<Alarm>,
    /// See `Effects::notices`.
    notices: Vec<String>,
    stopping: bool,
    faulty: bool,
}

impl<D: Disk> Member<D> {
    /// Opens or creates the data directory, and applies all entries that the log records as
    /// committed.
    pub fn open(mut disk: D, config: Config, now: Millis) -> Result<Self, OpenError> {
        config.check().map_err(|reason| OpenError::Config { reason })?;

        let mut directory = DataDirectory::open(&mut disk, &config)?;
        let log_end_at_start = directory.recovered.last().index;
        let history = directory.replay(&*config.apply_observer)?;
        let applied = directory.machine.position().index.0;
        let DataDirectory {
            identity,
            skipped_entries,
            log,
            recovered,
            mut machine,
            snapshots,
            records,
            newest,
            damaged,
        } = directory;

        // Alert the operator if recovery has cut off the end of the log.
        let conf = &recovered.conf.state;
        let is_sole_voter = conf.voters == [config.member.0];
        let torn_tail = |(file, offset)| Alarm::TornTail {
            file,
            offset,
            last_index: log_end_at_start,
            is_sole_voter,
        };
        let alarms = Vec::from_iter(recovered.torn.clone().map(torn_tail));

        machine.set_memory_limits(config.memory);
        let mut store = Store::new(recovered, newest);
        if has_bug!(config, ForgetVote) {
            store.hard_state.term = 0;
            store.hard_state.vote = raft::INVALID_ID;
        }

        // Trim the cache now, because recovered entries keep alive the large buffers that the log
        // was read into. Only peers need applied entries, so a single member keeps none.
        let conf = &store.conf.state;
        let is_alone = conf.voters == [config.member.0] && conf.learners.is_empty();
        store.trim(applied, if is_alone { 0 } else { CACHE_BYTES });

        Ok(Self {
            torn_log: TornLog::read(&mut disk, &store)?,
            raft: Consensus::new(&config, store, applied)?,
            clock: Clock::new(now, config.tick_ms, config.election_ms()),
            registration: Registration::new(log.life, config.boot, &mut disk)?,
            forks: Forks::new(history, &mut disk),
            sightings: Sightings::read(&mut disk)?,
            checkpoint: CheckpointFile::open(&mut disk, &machine, &config.release),
            applied: ApplyOutput {
                callers: Some((config.member, config.boot)),
                ..ApplyOutput::default()
            },
            requests: Requests::new(config.member, config.boot),
            outbox: Outbox::new(config.member, config.boot),
            reads: Reads::new(config.max_queued),
            space: FreeSpace::unknown(config.disk_reserve_bytes),
            memory_trend: memory_trend::MemoryTrend::default(),
            disk,
            config,
            identity,
            skipped_entries,
            log_end_at_start,
            log,
            wrote_at: 0,
            machine,
            applied_at: 0,
            work_in_poll: 0,
            lead: None,
            deadlines: SessionDeadlines::default(),
            leader_tracker: LeaderTracker::new(),
            early_vote: EarlyVote::default(),
            slow_leader: SlowLeader::default(),
            inbox: Inbox::default(),
            decoded: DecodedEntries::default(),
            links: Links::default(),
            newcomers: Newcomers::default(),
            synced: SyncedMembers::default(),
            sent_stats: Default::default(),
            comparison: Comparison::default(),
            snapshots,
            sender: SnapshotSender::default(),
            fetch: SnapshotFetch::default(),
            records,
            scrubber: Scrubber::new(damaged),
            timers: Timers::new(),
            alarms,
            server_alarms: Vec::new(),
            notices: Vec::new(),
            stopping: false,
            faulty: false,
        })
    }

    /// Sets the wall-clock time, in Unix milliseconds. Call this before each poll: dates that
    /// callers specify are compared with it.
    pub fn set_wall(&mut self, wall: WallTime) {
        self.clock.wall = wall;
    }

    // Requests from callers.

    /// Accepts a transaction for the next poll, and returns a ticket that identifies its reply. A
    /// blocking operation may get its reply much later.
    pub fn submit(&mut self, mut txn: Txn) -> Result<Ticket, AdmissionError> {
        txn.adapt_to(self.machine.cluster_version());
        let size = weight(&txn);
        match self.check_request(&txn, size) {
            Err(
                full @ (AdmissionError::Memory(_)
                | AdmissionError::TooExpensive(_)
                | AdmissionError::DiskFull
                | AdmissionError::DiskFullForRecords),
            ) => {
                return self.reply_if_remembered(&txn).ok_or(full);
            }
            taken => taken?,
        }
        let may_skip = !self.raft.is_alone();
        let number = self.requests.push_caller(txn, size, self.clock.elapsed, may_skip);
        Ok(self.outbox.ticket(number))
    }

    /// Completes a retry of an already applied request with its original reply, even if memory or
    /// the disk is now full.
    fn reply_if_remembered(&mut self, txn: &Txn) -> Option<Ticket> {
        let reply =
            self.machine.remembered_reply(&txn.principal, txn.request.as_ref()?, txn.digest())?;
        let number = self.requests.next_number();
        self.outbox.complete(number, Completion::Done(reply));
        Some(self.outbox.ticket(number))
    }

    /// Decides whether a transaction of `size` bytes may join the queue.
    fn check_request(&self, txn: &Txn, size: usize) -> Result<(), AdmissionError> {
        // The cluster must be accepting writes.
        self.check_available()?;
        if self.comparison.is_in_stalemate(view!(self)) && !allowed_in_stalemate(txn) {
            return Err(AdmissionError::StatesDiffer);
        }
        if self.machine.is_waiting_copy() && !first_start::allowed_while_awaiting(txn) {
            return Err(AdmissionError::AwaitingMembers);
        }

        // The request must be one that this cluster supports.
        if size > self.config.max_request_bytes {
            return Err(AdmissionError::TooLarge {
                bytes: size,
                max: self.config.max_request_bytes,
            });
        }
        let cluster_version = txn.version_needed();
        if cluster_version > self.machine.cluster_version() {
            // The cluster's first entry sets its cluster version. A request that arrives before
            // that entry only needs to be retried.
            let is_bootstrapping = self.machine.cluster() == 0;
            return Err(if is_bootstrapping {
                AdmissionError::NoQuorum
            } else {
                AdmissionError::NotYet { cluster_version }
            });
        }

        // There must be capacity for it: in the queue, in memory and on disk.
        let (count, bytes) = self.requests.load();
        if count >= self.config.max_queued || bytes + size > self.config.max_queued_bytes {
            return Err(AdmissionError::Overloaded);
        }
        self.machine.admit(txn).map_err(AdmissionError::Memory)?;
        self.machine.cost(txn).map_err(too_expensive)?;

        // Only the leader refuses requests because of a full disk. A follower forwards them, since
        // it has to write the resulting entries in any case.
        if self.lead.is_none() && !self.raft.is_alone() {
            return Ok(());
        }
        if self.disk_full() && !self.fits_on_full_disk(txn, size) {
            return Err(AdmissionError::DiskFull);
        }
        self.records.admit(view!(self), txn, self.space_level())
    }

    fn fits_on_full_disk(&self, txn: &Txn, size: usize) -> bool {
        let queued = 2 * self.requests.queued_bytes() as u64;
        if allowed_on_full_disk(txn) {
            return self.has_space_for(queued);
        }
        // A replay is an entry too, and must leave space for the deletions that end the shortage.
        let margin = DELETION_BYTES.min(self.config.disk_reserve_bytes);
        only_replays(txn, &self.machine) && self.has_space_for(queued + size as u64 + margin)
    }

    fn check_available(&self) -> Result<(), AdmissionError> {
        if self.stopping || self.faulty {
            return Err(AdmissionError::Stopping);
        }

        let now = self.clock.elapsed;
        let timeout = self.config.election_ms();
        let can_decide = match self.lead {
            _ if self.raft.is_alone() => {
                self.lead.is_some() && self.registration.caller().is_none()
            }
            Some(_) => self.quorum_contact_at().is_none_or(|at| now < at + timeout),
            // A follower that cannot store another entry would never learn the outcome of a
            // request, so the caller should try another member.
            None => self.has_space_for(0) && !self.leader_tracker.is_leaderless(now, timeout),
        };
        if can_decide { Ok(()) } else { Err(AdmissionError::NoQuorum) }
    }

    /// Starts a linearizable read. Query `machine` when the ticket completes with `ReadReady`.
    pub fn read(&mut self) -> Result<Ticket, AdmissionError> {
        self.check_available()?;
        let ticket = self.outbox.ticket(self.reads.next_number());
        let is_queued = self.reads.read(self.clock.elapsed, ticket);
        if is_queued { Ok(ticket) } else { Err(AdmissionError::Overloaded) }
    }

    /// Whether `machine` can be queried linearizably right now, without `read`. This holds for the
    /// leader of a single-member cluster, which has applied every write that it acknowledged.
    pub fn can_read_now(&self) -> bool {
        !self.faulty
            && self.raft.is_alone()
            && self.is_leader()
            && self.registration.caller().is_none()
    }

    /// Renews a session. `token` selects the session's incarnation; 0 matches any. The reply
    /// arrives once the leader has confirmed the renewal.
    pub fn renew(&mut self, session: SessionId, token: SessionToken) -> Ticket {
        let number = self.reads.next_number();
        let ticket = self.outbox.ticket(number);
        match self.check_available() {
            Err(refusal) => self.outbox.refuse(number, refusal),
            Ok(()) if self.reads.renew(self.clock.elapsed, session, token, ticket) => {}
            Ok(()) => self.outbox.refuse(number, AdmissionError::Overloaded),
        }
        ticket
    }

    /// Starts to read one record of a file, or all. The ticket completes with `Records`, or with
    /// `Refused` if too many reads are pending.
    pub fn read_records(&mut self, file: u64, only: Option<NameHash>) -> Ticket {
        let number = self.reads.next_number();
        self.records.read(view!(self), number, file, only, &mut self.outbox);
        self.outbox.ticket(number)
    }

    /// Keeps all records on disk, even dead ones, until the result is dropped.
    pub fn pin_record_files(&self) -> RecordPin {
        self.records.pin(&self.machine)
    }

    /// The ids of the record files that this member has or should have.
    pub fn record_file_ids(&self) -> std::collections::BTreeSet<u64> {
        self.machine.record_files().map(|(id, _)| id).chain(self.records.stored_files()).collect()
    }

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
    fn handle_forward_refused(&mut self, from: MemberId, number: u64, reason: ForwardRefusal) {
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

    // Finished jobs.

    /// Passes the result of a background job to the part that issued it. A failure raises an alarm
    /// under the job's name.
    pub fn job_done(&mut self, JobResult { job, result }: JobResult) {
        self.space.job_finished(&job);
        let is_done = result.is_ok();
        let failure = result.as_ref().err().cloned();

        let job_name = match job {
            Job::PrepareSegment { id, bytes, .. } => {
                self.log.prepared(id, bytes, is_done);
                "preparing the next segment of the log"
            }
            Job::RecycleSegment { spare, .. } => {
                if is_done {
                    self.log.add_spare(spare);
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
                if let Some(offer) =
                    self.snapshots.finished(number, len, is_done, &mut self.machine)
                {
                    self.scrubber.snapshot_stored(offer.meta.index);
                    self.raft.mut_store().newest = Some(offer);
                    // A peer may be waiting for this snapshot, which is sent only after a round.
                    self.timers.make_urgent(Timer::CompareStates);
                }
                SNAPSHOT_JOB
            }
            Job::LoadSnapshot { number, .. } => {
                let loaded =
                    if let Ok(JobOutput::Loaded(loaded)) = result { Some(loaded) } else { None };
                self.fetch.loaded(number, loaded, self.machine.cluster(), &mut self.outbox);
                if let Some(state) = self.fetch.loaded_state() {
                    self.records.fetch_missing(state);
                }
                FETCH_JOB
            }
            Job::ReadSnapshot { to, index, offset, .. } => {
                let message = match &result {
                    Ok(JobOutput::Piece(bytes)) => PeerMessage::Piece { index, offset, bytes },
                    _ => PeerMessage::NoPiece { index },
                };
                self.outbox.enqueue(to, Lane::Bulk, &message);
                "reading a snapshot for another member"
            }

            Job::Remove { name } => {
                self.scrubber.file_replaced(&name, is_done);
                "removing an old file"
            }
            Job::Scrub(job) => {
                let Ok(JobOutput::Scrubbed(result)) = result else {
                    unreachable!("a scrub returns its errors")
                };
                return self.scrub_done(job, result);
            }
            Job::Records { file, job } => {
                let result = result.map(|output| match output {
                    JobOutput::Records(output) => output,
                    _ => unreachable!("a job on a record file returns records"),
                });
                let name = self.records.job_done(view!(self), file, job, result, &mut self.outbox);
                for notice in self.records.take_repaired() {
                    self.scrubber.report_repair(&notice);
                }
                let Some(name) = name else { return };
                name
            }
        };

        self.record_job_result(job_name, failure);
    }

    /// Clears the alarm for this kind of job, and raises a new one if the job failed.
    fn record_job_result(&mut self, job_name: &'static str, failure: Option<String>) {
        self.alarms.retain(
            |alarm| !matches!(alarm, Alarm::JobFailed { job: failed, .. } if *failed == job_name),
        );
        if let Some(reason) = failure {
            self.timers.reset(Timer::RetryJobs, self.clock.elapsed);
            self.alarms.push(Alarm::JobFailed { job: job_name, reason });
        }
    }

    /// Requests that a snapshot be written soon. Returns the minimum index that the newest snapshot
    /// will then have.
    pub fn request_snapshot(&mut self) -> u64 {
        let applied = self.machine.position().index.0;
        if self.snapshots.newest().index < applied {
            self.snapshots.request();
        }
        applied
    }

    /// Whether to write a snapshot before an orderly stop. A disputed state is not saved, because a
    /// replay may cure it.
    pub fn wants_snapshot_at_stop(&self) -> bool {
        self.snapshots.is_worth_writing()
            && self.space.free() / 2 > self.machine.memory().used
            && self.comparison.alarms(view!(self)).next().is_none()
    }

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

    // Incoming Raft messages.

    fn deliver_messages(&mut self) {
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
    fn deliver_snapshot(&mut self) {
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

    /// Appends a sync marker, a log record that proves that the last batch was synced, unless one
    /// exists already.
    fn mark_synced(&mut self) -> Result<(), Fault> {
        if self.log.needs_sync_marker() {
            self.log.append_sync_marker();
            self.flush()?;
        }
        Ok(())
    }

    /// Reads back entries that a slow peer needs and that are no longer in memory.
    fn fetch_wanted(&mut self) -> Result<(), Fault> {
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
    fn install(&mut self, metadata: &SnapshotMetadata) -> Result<SnapshotOffer, Fault> {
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
    fn finish_install(&mut self, offer: SnapshotOffer, out: &mut Effects) -> Result<(), Fault> {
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

    fn apply(&mut self, entries: Vec<Entry>, out: &mut Effects) -> Result<(), Fault> {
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

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fault> {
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

    fn start_reads(&mut self) {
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

    fn complete_reads(&mut self) {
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

    // Contact with the majority.

    /// The id and boot id of the current leader, if this member is connected to it.
    fn connected_leader(&self) -> Option<(MemberId, u64)> {
        let leader = self.raft.leader()?;
        self.links.get(leader).map(|link| (leader, link.hello().boot))
    }

    fn quorum_contact_at(&self) -> Option<u64> {
        self.links.quorum_contact_at(self.raft.conf(), self.config.member, self.clock.elapsed)
    }

    /// Whether this member had contact within the last election timeout: with a majority if it is
    /// the leader, otherwise with the leader.
    fn has_quorum_contact(&self) -> bool {
        let now = self.clock.elapsed;
        let timeout = self.config.election_ms();
        match self.lead {
            Some(_) => self.quorum_contact_at().is_some_and(|at| now < at + timeout),
            None => self.raft.leader().is_some() && self.leader_tracker.has_contact(now, timeout),
        }
    }

    fn has_majority(&self) -> bool {
        self.raft.is_alone() || self.has_quorum_contact()
    }

    fn record_contact(&mut self) {
        let contact_at = match self.lead {
            Some(_) => self.quorum_contact_at(),
            None => self.raft.leader().map(|_| self.leader_tracker.last_message_at()),
        };
        if let Some(at) = contact_at {
            self.leader_tracker.record_contact(at, &self.clock);
        }
    }

    /// Fails requests that have waited for a quorum for longer than an election timeout.
    fn fail_overdue(&mut self) {
        // A member that has just become the only one may still wait for a former leader.
        if self.raft.is_alone() && !self.requests.has_forwarded() {
            return;
        }

        let now = self.clock.elapsed;
        let timeout = self.config.election_ms();
        let has_quorum_contact = self.has_quorum_contact();
        let late = |arrived: u64, is_with_leader: bool| {
            let timeouts =
                if has_quorum_contact && is_with_leader { SLOW_LEADER_TIMEOUTS } else { 1 };
            now >= arrived + timeouts * timeout
        };

        let leads = self.lead.is_some();
        let is_transferring = self.is_transferring_leadership();
        let followed = (self.raft.leader(), self.raft.term());
        self.requests.fail_overdue(late, leads, is_transferring, followed, &mut self.outbox);
        self.reads.refuse_overdue(|since| late(since, true), &mut self.outbox);
    }

    // Maintenance.

    /// Does a bounded amount of maintenance work. Returns whether more is due immediately.
    fn housekeeping(&mut self, out: &mut Effects) -> Result<bool, Fault> {
        let now = self.clock.elapsed;
        let is_compacting = self.machine.maintain(MAINTAIN_BUDGET);

        // Maintain the files. After a job has failed, new writes pause for a while.
        let jobs_before = out.jobs.len();
        let may_write = self.timers.is_due(Timer::RetryJobs, now);
        let space = self.space_level();
        let fetched = self.fetch.loaded_state();
        let is_cleaning = self.records.maintain(
            view!(self),
            may_write,
            space,
            fetched,
            &mut out.jobs,
            &mut self.outbox,
        );
        if may_write {
            self.erase();
            out.jobs.extend(self.log.remove_retired_spares());
            out.jobs.extend(self.log.prepare());
            self.repair(out);
            self.start_snapshot();
        }
        self.scrub(&mut out.jobs);

        // Advance the snapshots that are being written, fetched or sent.
        let result =
            self.snapshots.write(&mut self.machine, self.records.unsynced_from(), &mut out.jobs);
        if let Err(reason) = result {
            self.record_job_result(SNAPSHOT_JOB, Some(reason));
        }
        self.remove_old(out);
        let space = (self.space.free(), self.config.disk_reserve_bytes);
        self.fetch.advance(now, space, &mut self.outbox, &mut out.jobs);
        self.sender.send(now, &mut out.jobs);

        // Count all the new jobs against the free space.
        for job in out.jobs.iter().skip(jobs_before) {
            self.space.job_started(job);
        }

        // While the log is idle, measure the disk, and record that the last write was synced.
        if now >= self.wrote_at + QUIET_MS {
            if self.disk.wants_sample() && !self.disk_full() {
                self.log.append_sync_marker();
                self.flush()?;
            }
            self.mark_synced()?;
        }

        let deadlines_are_due =
            self.is_leader() && self.deadlines.next().is_some_and(|at| at <= now);
        // Without leadership, or during a leadership transfer, polling again would not drain the
        // queue.
        let can_propose = self.lead.is_some() && !self.raft.is_transferring_leadership();
        Ok(is_compacting
            || is_cleaning
            || (can_propose && self.requests.queued() > 0)
            || deadlines_are_due)
    }

    /// Regularly replaces the files that may contain deleted or expired data. The log reaches back
    /// to the older of two snapshots, so such data is gone after at most four intervals.
    fn erase(&mut self) {
        let has_space = self.space.free()
            > self.config.disk_reserve_bytes.saturating_add(self.config.segment_bytes);
        if has_space
            && self.records.begin_erasure(self.machine.stamp(), self.config.erase_interval_ms)
        {
            self.log.retire_files();
            self.snapshots.request();
        }
    }

    fn start_snapshot(&mut self) {
        // The Raft library requests a newer snapshot when a lagging member needs one.
        if self.raft.store().wants_snapshot.take() {
            self.snapshots.request();
        }

        let configured = self.config.snapshot_log_bytes;
        let free = self.space.free();
        let (interval, more_bytes) =
            self.snapshots.interval(configured, self.machine.memory().used, free);
        let segments_max = SEGMENTS_MAX + (more_bytes / self.config.segment_bytes) as usize;
        let is_due = self.log.segments() > segments_max
            || self.snapshots.is_replay_slow(configured, self.machine.has_store());
        self.snapshots.start_if_due(
            &mut self.machine,
            self.raft.conf(),
            self.forks.history(),
            is_due,
            interval,
            free,
        );
    }

    /// Removes the snapshots and log segments that are no longer needed.
    fn remove_old(&mut self, out: &mut Effects) {
        let now = self.clock.elapsed;
        let older =
            self.snapshots.remove_old(|index| self.sender.is_fetched(index, now), &mut out.jobs);
        if let Some(older) = older.filter(|older| *older >= self.raft.store().first_index()) {
            self.compact_log(older, out);
        }
    }

    /// Drops the entries up to `index`, which a snapshot covers.
    fn compact_log(&mut self, index: u64, out: &mut Effects) {
        let store = self.raft.mut_store();
        let applied = self.machine.position().index.0;
        assert!(
            index <= applied,
            "the log would be cut at {index}, entries are applied to {applied}"
        );

        if let Some(term) = store.term_of(index).filter(|_| index >= store.first_index()) {
            store.compact(index);
            self.log.compact(index, term);
        }
        out.jobs.extend(self.log.release(index + 1));
    }

    /// Reports the outcome of each snapshot offer to the Raft library.
    fn report_snapshot_offers(&mut self) {
        if self.lead.is_none() {
            return;
        }
        let offered = self.raft.offered_snapshots();
        let links = &self.links;
        let has =
            |peer: MemberId, index: u64| links.stats(peer).is_some_and(|f| f.last_index >= index);
        for (peer, status) in self.sender.check_offers(&offered, self.clock.elapsed, has) {
            self.raft.report_snapshot(peer, status);
        }
    }

    fn wake_at(&self) -> Millis {
        let now = self.clock.elapsed;
        // A single-member cluster sends no heartbeats, but must still poll well within the election
        // timeout, or the clock would treat the interval as a suspension.
        let tick = if self.raft.is_alone() {
            (self.config.election_ms() / 2).min(500)
        } else {
            self.config.tick_ms
        };
        let deadlines = [
            Some(now + tick.max(1)),
            self.next_due_at(),
            self.log.needs_sync_marker().then_some(self.wrote_at + QUIET_MS),
            self.requests.held_back_until(),
            self.early_vote.due_at(),
            self.scrubber.wake_at(),
            self.sender.has_queued().then_some(now + 1),
        ];
        self.clock.driver_time_at(deadlines.into_iter().flatten().min().unwrap_or(now).max(now + 1))
    }

    fn refresh_free_space(&mut self) {
        let is_full = self.disk_full();
        self.space.refresh(&mut self.disk, self.clock.elapsed, is_full);
    }

    fn disk_full(&self) -> bool {
        self.space.is_full(self.requests.queued_bytes(), self.log.spare_capacity())
    }

    fn space_level(&self) -> SpaceLevel {
        if self.disk_full() {
            SpaceLevel::Full
        } else if self.space.free() < records::reserve(view!(self)) {
            SpaceLevel::NoRecords
        } else {
            SpaceLevel::Enough
        }
    }

    /// Whether this many bytes fit on the disk, counting the free-space reserve as available.
    fn has_space_for(&self, bytes: u64) -> bool {
        self.space.has_space_for(bytes, self.log.spare_capacity())
    }
}

fn too_expensive(rejection: Rejection) -> AdmissionError {
    AdmissionError::TooExpensive(Box::new(rejection))
}

/// The SHA-256 digest of a join secret. The cluster stores only the digest, never the secret.
pub fn join_digest(secret: &[u8; 16]) -> [u8; 32] {
    sha2::Sha256::digest(secret).into()
}

fn removed(name: &str) -> String {
    format!(
        "member `{name}` was removed from the cluster; to rejoin, it needs an empty directory and \
         `tenure member add`, unless it runs as `consul agent`"
    )
}

/// Scrambles the bits of a number (the SplitMix64 finalizer).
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
