//! Checks messages of other members before the consensus library sees them.
//!
//! # Why
//!
//! The library trusts its callers. It panics on messages that no correct member sends, and a member
//! that panics on an entry in its log does so again after each start.
//!
//! # Which panics, and what prevents them
//!
//! This list covers all code in `raft` 0.7.0 where a message could cause a panic, an overflow, or a
//! permanently stuck member.
//!
//! Any message:
//!
//! - `reset`: no election could follow a term near 2^64. See `is_possible_term`.
//! - `step`: a message with term 0 is treated as local, and resets the member to term 0. Refused.
//! - `send`, "term should be set": a vote is refused at term 0 because of a priority. No member has
//!   a priority, so messages with one are refused.
//! - `step_leader` ("stepped empty MsgProp"), `add_request` and `handle_ready_read_index`
//!   (`entries[0]`), `step_follower` (an unrequested index commits whatever it names),
//!   `handle_transfer_leader` (any peer could take the lead): such messages stay inside a member.
//!   From another member they are refused.
//!
//! Entries and heartbeats:
//!
//! - `commit_to`, "out of range": a heartbeat names a commit beyond the log. Refused.
//! - `commit_to`, "out of range"; `maybe_append`, "conflict with committed entry"; `append` and
//!   `truncate_and_append`, "after is out of range": entries do not follow one another, or have
//!   term 0. Terms must rise from 1, and indexes must have no gaps.
//! - `handle_append_entries`, "term must be valid": an index is no longer in the log. The library
//!   itself responds to indexes below the commit index; above it all terms are known.
//! - `find_conflict_by_term`: searches far back, entry by entry. A log term below that of the
//!   commit index is refused, and for responses `Store::last_of` has already done the search.
//! - `apply`, again at each start: an entry cannot be decoded, or needs a newer release.
//!   `DecodedEntries::read` decodes each entry before it is appended.
//!
//! Responses to a leader:
//!
//! - `maybe_decr_to`, `maybe_update`: an index near 2^64 overflows. Responses may only name entries
//!   of this log.
//! - `maybe_append` at other members: an acknowledgement beyond the log makes the leader send
//!   something that stops its followers. Refused for the same reason.
//!
//! Snapshots:
//!
//! - `prepare_send_snapshot`: a member requests a snapshot that does not exist. No member requests
//!   one, so it is refused.
//! - `restore`, "unable to restore config" and "invalid restore": a configuration has no voters, or
//!   a member in two roles. See `is_valid_configuration`.
//! - `restore`, then `Member::install`: a snapshot of another history ends at the commit. Its term
//!   must be that of the committed entry.
//!
//! Votes:
//!
//! - `become_leader`, `last_index == persisted`: votes arrive together with entries and
//!   `MsgTimeoutNow`, before this member has requested any. See `Consensus::is_persisted`.
//!
//! Nothing from outside reaches the panics of `advance` ("cannot find correspond read state"),
//! `Inflights::add` and `update_state`.
//!
//! # Guarantees
//!
//! A message that no correct member sends changes nothing. It is counted, reported once, and its
//! connection is closed. Peers can raise the term and log time, but only up to a bound derived from
//! wall-clock time, so neither can be exhausted.
//!
//! # Limits
//!
//! An attacker that can pass for a member, with the id of its directory, can do harm: as the leader
//! it can commit entries of its own. That takes the cluster's certificates or, without TLS, access
//! to the network path or to the machine.

use super::READ_NUMBERS;
use super::consensus::Consensus;
use crate::skipped_entries::SkippedEntries;
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tenure_machine::{Batch, LogTime, Machine, MemberId, Op, Position, Txn, WallTime};

/// A peer's term is always plausible if it is at most this far ahead of our own. Larger jumps are
/// checked against the wall clock.
const TERMS_AT_ONCE: u64 = 1 << 10;
/// A date in 2004, in Unix milliseconds. Used as the current time if a member's clock is not set.
const CLOCK_MIN_MS: u64 = 1 << 40;
/// The highest wall-clock time accepted from peers. Sums of such times do not overflow.
const WALL_MAX_MS: u64 = 1 << 56;
/// The highest log index accepted from peers. No real log reaches it, and sums do not overflow.
const INDEX_MAX: u64 = 1 << 60;
/// How many decoded entries are cached until they are applied. Entries beyond the limit are decoded
/// again.
const READ_MAX: usize = 1_024;
const READ_BYTES_MAX: usize = 16 << 20;
/// How many Raft messages may be queued for a poll. Further messages are dropped, and the sender's
/// Raft library retransmits them.
const INBOX_MAX: usize = 4_096;
const INBOX_BYTES_MAX: usize = 128 << 20;

/// Why a message is discarded.
#[derive(Debug, PartialEq)]
pub(super) enum DiscardReason {
    /// The message may have been valid when it was sent, and is ignored.
    Stale,
    /// No correct member would send the message.
    Invalid(&'static str),
}

type CheckResult<T = ()> = Result<T, DiscardReason>;

fn invalid<T>(reason: &'static str) -> CheckResult<T> {
    Err(DiscardReason::Invalid(reason))
}

/// Messages of the consensus library that wait for the next poll.
#[derive(Default)]
pub(super) struct Inbox {
    messages: VecDeque<(MemberId, Message)>,
    bytes: usize,
    /// The number of invalid messages received.
    invalid: u64,
    reports: BTreeMap<MemberId, &'static str>,
}

impl Inbox {
    /// Decodes a Raft message, checks its sender and receiver, and queues it.
    pub(super) fn put(&mut self, from: MemberId, to: MemberId, bytes: &[u8]) {
        let mut message = Message::default();
        if message.merge_from_bytes(bytes).is_err() || message.from != from.0 || message.to != to.0
        {
            self.refuse(from, "it is not a message from that member to this one");
        } else if self.messages.len() < INBOX_MAX && self.bytes < INBOX_BYTES_MAX {
            self.bytes += bytes.len();
            self.messages.push_back((from, message));
        }
    }

    pub(super) fn take(&mut self) -> VecDeque<(MemberId, Message)> {
        self.bytes = 0;
        std::mem::take(&mut self.messages)
    }

    /// Counts a message that no correct member sends.
    pub(super) fn refuse(&mut self, from: MemberId, reason: &'static str) {
        self.invalid += 1;
        self.reports.entry(from).or_insert(reason);
    }

    pub(super) fn invalid_count(&self) -> u64 {
        self.invalid
    }

    pub(super) fn take_reports(&mut self) -> BTreeMap<MemberId, &'static str> {
        std::mem::take(&mut self.reports)
    }
}

/// Validates Raft messages against the library's state and the wall-clock time.
pub(super) struct MessageChecker<'a> {
    raft: &'a Consensus,
    /// An upper bound on the current time, in Unix milliseconds.
    latest_ms: u64,
}

impl<'a> MessageChecker<'a> {
    pub(super) fn new(raft: &'a Consensus, wall: WallTime) -> Self {
        Self { raft, latest_ms: wall.0.max(CLOCK_MIN_MS) }
    }

    /// Whether a term is plausible: no cluster has had more elections than milliseconds since 1970.
    fn is_possible_term(&self, term: u64) -> bool {
        term <= self.raft.term().saturating_add(TERMS_AT_ONCE) || term <= self.latest_ms
    }

    /// Whether a log time is plausible. Real log time cannot exceed the milliseconds since 1970.
    /// The limit is twice that, so that log time can keep advancing.
    fn is_possible_time(&self, ms: u64) -> bool {
        ms <= 2 * self.latest_ms
    }

    /// Checks that a connected member's message is safe to pass to the Raft library.
    pub(super) fn message(&self, m: &Message) -> CheckResult {
        let raft = self.raft.raft();
        let last = raft.raft_log.last_index();

        if m.term == 0 || !self.is_possible_term(m.term) || m.log_term > m.term {
            return invalid("its term is not possible");
        }
        if m.index > INDEX_MAX {
            return invalid("its index is not possible");
        }
        if m.priority != 0 || m.deprecated_priority != 0 || m.request_snapshot != 0 {
            return invalid("it has fields that no member uses");
        }

        // Some messages come only from a leader, and a term has only one leader.
        let kind = m.get_msg_type();
        let of_this_term = m.term == raft.term;
        if matches!(
            kind,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        ) {
            if m.term < raft.term {
                // The message is from an old term, so the library only responds with the current
                // term.
                return Ok(());
            }
            if of_this_term && raft.leader_id != raft::INVALID_ID && raft.leader_id != m.from {
                return invalid("its term is led by another member");
            }
        }

        let leads = of_this_term && raft.state == StateRole::Leader;
        match kind {
            MessageType::MsgAppend => self.append(m),
            MessageType::MsgSnapshot => self.snapshot(m),
            MessageType::MsgHeartbeat if m.commit > last => {
                invalid("its commit is out of range of the log")
            }
            MessageType::MsgAppendResponse
                if leads && (m.index > last || (m.reject && m.reject_hint > m.index)) =>
            {
                invalid("it names entries that were not sent to it")
            }
            // A member campaigns only when its whole log is on disk, so a vote received now is
            // stale.
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
                if !self.raft.is_persisted() =>
            {
                Err(DiscardReason::Stale)
            }
            MessageType::MsgTimeoutNow if !of_this_term || raft.leader_id != m.from => {
                Err(DiscardReason::Stale)
            }
            MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgAppendResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => Ok(()),
            _ => invalid("it is a message that stays inside a member"),
        }
    }

    /// Checks that the entries of an append form a valid log, which agrees with all committed
    /// entries.
    fn append(&self, m: &Message) -> CheckResult {
        if (m.index == 0) != (m.log_term == 0) {
            return invalid("it names an entry without a term");
        }

        // Indexes have no gaps, and terms rise from 1 up to the sender's term.
        let mut index = m.index;
        let mut term = m.log_term.max(1);
        for entry in &m.entries {
            if entry.index != index + 1 || entry.term < term || entry.term > m.term {
                return invalid("its entries do not follow one another");
            }
            index = entry.index;
            term = entry.term;
        }

        // The entry that they follow must fit the last committed one.
        let log = &self.raft.raft().raft_log;
        let committed_term = log.term(log.committed).unwrap_or(0);
        if (m.index > log.committed && m.log_term < committed_term)
            || (m.index == log.committed && m.log_term != committed_term)
        {
            return invalid("it contradicts what is committed");
        }

        // The library would acknowledge entries up to the commit index without comparing them. It
        // reports the term 0 for an entry that is no longer in the log.
        let differs =
            |entry: &Entry| log.term(entry.index).is_ok_and(|term| term != 0 && term != entry.term);
        if m.entries.iter().take_while(|entry| entry.index <= log.committed).any(differs) {
            return invalid("it contradicts what is committed");
        }
        Ok(())
    }

    fn snapshot(&self, m: &Message) -> CheckResult {
        let snapshot = m.get_snapshot();
        let meta = snapshot.get_metadata();
        if meta.index == 0
            || meta.index > INDEX_MAX
            || meta.term == 0
            || meta.term > m.term
            || snapshot.data.len() != 8
        {
            return invalid("its snapshot is not valid");
        }
        if !is_valid_configuration(meta.get_conf_state()) {
            return invalid("the members in its snapshot are not valid");
        }
        let log = &self.raft.raft().raft_log;
        if meta.index == log.committed && !log.match_term(meta.index, meta.term) {
            return invalid("its snapshot contradicts what is committed");
        }
        Ok(())
    }

    /// Checks that an entry can be applied. Returns its decoded batch, if it has one.
    fn entry(
        &self,
        entry: &Entry,
        skipped_entries: &SkippedEntries,
        cluster_version: u16,
    ) -> CheckResult<Option<Batch>> {
        let is_readable = match entry.entry_type {
            EntryType::EntryNormal
                if entry.data.is_empty() || skipped_entries.contains(entry.index, entry.term) =>
            {
                return Ok(None);
            }
            EntryType::EntryNormal => return self.batch(&entry.data, cluster_version).map(Some),
            EntryType::EntryConfChange => {
                ConfChange::default().merge_from_bytes(&entry.data).is_ok()
            }
            EntryType::EntryConfChangeV2 => {
                ConfChangeV2::default().merge_from_bytes(&entry.data).is_ok()
            }
        };
        if is_readable { Ok(None) } else { invalid("its entries cannot be read") }
    }

    /// Decodes the batch of an entry, and checks that this release can apply it.
    fn batch(&self, data: &[u8], cluster_version: u16) -> CheckResult<Batch> {
        let Ok(batch) = Batch::decode(data) else {
            return invalid("its entries cannot be read");
        };
        if batch.cluster_version > cluster_version {
            return invalid("its entries follow rules of a newer release: run that here too");
        }

        let is_possible = self.is_possible_time(batch.stamp.0)
            && batch.wall.0 <= WALL_MAX_MS
            && batch.leaderless_ms <= WALL_MAX_MS
            && batch.origin.first < READ_NUMBERS;
        if is_possible { Ok(batch) } else { invalid("the time of its entries is not possible") }
    }
}

/// An entry that was decoded when it arrived.
pub(super) struct DecodedEntry {
    at: (u64, u64),
    bytes: usize,
    batch: Batch,
}

/// A cache of the entries received from the leader, kept in decoded form until they are applied.
#[derive(Default)]
pub(super) struct DecodedEntries(VecDeque<DecodedEntry>);

impl DecodedEntries {
    /// Decodes the entries of a message that the library is about to append, because every entry in
    /// the log must be applicable. `cluster_version` is the newest cluster version that this member
    /// supports.
    pub(super) fn read(
        &self,
        m: &Message,
        checker: &MessageChecker<'_>,
        machine: &Machine,
        skipped_entries: &SkippedEntries,
        cluster_version: u16,
    ) -> CheckResult<Vec<DecodedEntry>> {
        // Select the entries that the library will append: none if it rejects the message.
        let raft = checker.raft.raft();
        let accepts_appends =
            m.term > raft.term || (m.term == raft.term && raft.state != StateRole::Leader);
        let log = &raft.raft_log;
        if !accepts_appends || m.index < log.committed || !log.match_term(m.index, m.log_term) {
            return Ok(Vec::new());
        }
        let is_known = |entry: &&Entry| log.match_term(entry.index, entry.term);
        let new: Vec<&Entry> = m.entries.iter().skip_while(is_known).collect();

        // Log time must not go back, so start from the stamp of the entry before the new ones.
        let precedes = |decoded: &DecodedEntry, first: &Entry| {
            let (index, term) = decoded.at;
            index < first.index && log.match_term(index, term)
        };
        let previous = new
            .first()
            .and_then(|first| self.0.iter().rev().find(|decoded| precedes(decoded, first)));
        let mut stamp =
            previous.map_or(LogTime(0), |decoded| decoded.batch.stamp).max(machine.stamp());

        let mut entries = Vec::with_capacity(new.len());
        for entry in new {
            let Some(batch) = checker.entry(entry, skipped_entries, cluster_version)? else {
                continue;
            };
            if batch.stamp < stamp {
                return invalid("its time goes back");
            }
            stamp = batch.stamp;
            entries.push(DecodedEntry {
                at: (entry.index, entry.term),
                bytes: entry.data.len(),
                batch,
            });
        }
        Ok(entries)
    }

    /// Keeps the decoded entries, after the library has accepted the message.
    pub(super) fn keep(&mut self, entries: Vec<DecodedEntry>, raft: &Consensus) {
        let Some(first) = entries.first() else { return };
        // A leader's new entries replace cached entries with the same indexes.
        while self.0.pop_back_if(|read| read.at.0 >= first.at.0).is_some() {}
        let log = &raft.raft().raft_log;
        let mut bytes: usize = self.0.iter().map(|read| read.bytes).sum();
        for read in entries {
            bytes += read.bytes;
            if self.0.len() < READ_MAX
                && bytes <= READ_BYTES_MAX
                && log.match_term(read.at.0, read.at.1)
            {
                self.0.push_back(read);
            }
        }
    }

    /// Removes and returns the cached batch of the entry that is being applied, if there is one.
    pub(super) fn take(&mut self, at: Position) -> Option<Batch> {
        while self.0.pop_front_if(|read| read.at.0 < at.index.0).is_some() {}
        self.0.pop_front_if(|read| read.at == (at.index.0, at.term.0)).map(|read| read.batch)
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Whether the library can use this configuration: it must have voters, and each member must have
/// one role.
fn is_valid_configuration(conf: &ConfState) -> bool {
    let ConfState { voters, learners, voters_outgoing: outgoing, learners_next, auto_leave } = conf;
    let are_distinct = |ids: &[&Vec<u64>]| {
        let count: usize = ids.iter().map(|ids| ids.len()).sum();
        let distinct: BTreeSet<u64> = ids.iter().copied().flatten().copied().collect();
        distinct.len() == count && !distinct.contains(&raft::INVALID_ID)
    };
    !voters.is_empty()
        && are_distinct(&[voters, learners, learners_next])
        && are_distinct(&[outgoing, learners])
        // `learners_next` may only contain outgoing voters.
        && learners_next.iter().all(|id| outgoing.contains(id))
        && (!outgoing.is_empty() || !auto_leave)
}

/// Whether a transaction has an operation that only a leader may propose, or that registers a
/// member other than the sender, or that raises the cluster version above the `supported` one. Such
/// transactions must not be forwarded, or a faulty peer could stop all members.
pub(super) fn is_leader_only(from: MemberId, txn: &Txn, supported: u16) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|op| match op {
        Op::Genesis { .. }
        | Op::CutHistory { .. }
        | Op::ReclaimMemory { .. }
        | Op::SessionExpire { .. }
        | Op::SessionCheckpoint { .. }
        | Op::EndReceives { .. }
        | Op::MajorityRestarted { .. }
        | Op::MemberSeen { .. } => true,
        Op::RaiseVersion { to } => *to > supported,
        Op::MemberRegister { id, .. } => *id != from,
        _ => false,
    })
}
