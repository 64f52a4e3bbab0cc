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
//! `polling.rs` has one round of the member, `messages.rs` what peers send, `applying.rs` what is
//! committed, and `maintenance.rs` the work in between.
//!
//! `directory.rs` opens the data directory. `leading.rs` has the leader's work, `handshake.rs`
//! decides who may connect, and `membership.rs` who is a member. `first_start.rs` and `rejoin.rs`
//! have the rules for a member without data.

use comparison::{Comparison, allowed_in_stalemate};
use consensus::Consensus;
use directory::DataDirectory;
use following::{EarlyVote, LeaderTracker};
use forks::Forks;
use guard::{DecodedEntries, Inbox};
use leading::LeaderState;
use links::Links;
use newcomers::Newcomers;
use outbox::Outbox;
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
    ApplyOutput, Machine, MemberId, NameHash, Rejection, SessionId, SessionToken, Ticket, Txn,
    WallTime,
};
use timers::Timers;
use torn_log::TornLog;

use crate::clock::{Clock, Millis};
use crate::config::{Config, has_bug};
use crate::disk::Disk;
use crate::effects::{AdmissionError, Alarm, Completion};
use crate::fault::OpenError;
use crate::free_space::FreeSpace;
use crate::identity::Identity;
use crate::log::Log;
use crate::peer::Lane;
use crate::raft_storage::Store;
use crate::sessions::SessionDeadlines;
use crate::skipped_entries::SkippedEntries;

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

mod applying;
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
mod maintenance;
mod membership;
mod memory_trend;
mod messages;
mod newcomers;
mod outbox;
mod polling;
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
/// How many bytes of applied entries stay in memory, for replication to other members.
const CACHE_BYTES: usize = 8 << 20;
const MESSAGE_BYTES: u64 = 1 << 20;
/// A request sent to a slow but reachable leader is abandoned after this many election timeouts.
const SLOW_LEADER_TIMEOUTS: u64 = 5;
/// The space on a full disk that replays leave for other requests.
const DELETION_BYTES: u64 = 4 << 20;

/// The callback that sends a peer message. Its arguments are the receiver, the lane, and the bytes.
type SendFn<'a> = dyn FnMut(MemberId, Lane, Vec<u8>) + 'a;

pub struct Member<D: Disk> {
    disk: D,
    config: Config,
    identity: Identity,
    /// Each backup process of an older release holds a clone while it follows the log.
    older_backups: std::sync::Arc<()>,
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
            older_backups: Default::default(),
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

    /// Lets a leader's log time jump, for `tenure check`. Sessions keep their deadlines.
    pub fn skip_time(&mut self, ms: u64) {
        if let Some(lead) = &mut self.lead {
            lead.skip_time(ms);
        }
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
