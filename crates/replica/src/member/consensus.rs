//! Wraps the consensus library in the few calls that a member needs.
//!
//! # What it adds
//!
//! The library draws a random election timeout from the operating system at every role change. This
//! wrapper computes the jitter from the seed, the member and the term instead, so that one seed
//! gives one history, and members do not campaign at the same time. Each call that may change the
//! role overwrites the library's timeout immediately.
//!
//! The wrapper also has accessors for the Raft state that the rest of the crate needs: the leader,
//! the voters and the commit index. Only `guard.rs` reads the library's state directly.
//!
//! # Limits
//!
//! The library panics on messages that no correct member sends. `guard.rs` discards those.

use super::{MESSAGE_BYTES, mix};
use crate::config::Config;
use crate::fault::{Fault, OpenError};
use crate::raft_storage::{Store, all_members};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message};
use raft::{
    GetEntriesContext, LightReady, Progress, ProgressState, Raft, RawNode, Ready, SnapshotStatus,
    StateRole,
};
use raft_proto::ConfChangeI;
use tenure_machine::MemberId;

pub(super) struct Consensus {
    node: RawNode<Store>,
    own: MemberId,
    seed: u64,
    election_ticks: usize,
    /// The latest term that this process has led.
    led_term: Option<u64>,
}

impl Consensus {
    pub(super) fn new(config: &Config, store: Store, applied: u64) -> Result<Self, OpenError> {
        let options = raft::Config {
            id: config.member.0,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            check_quorum: true,
            pre_vote: true,
            // Larger than the request queue, so that a single-member cluster never drops a request
            // that it accepted.
            max_uncommitted_size: (2 * config.max_queued_bytes as u64).max(2 * MESSAGE_BYTES),
            max_committed_size_per_ready: 16 << 20,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&options, store, &logger)
            .map_err(|e| OpenError::Consensus { reason: e.to_string() })?;

        let &Config { member, seed, election_ticks, .. } = config;
        let mut consensus = Self { node, own: member, seed, election_ticks, led_term: None };
        // Replace the random election timeout that the library drew in its constructor.
        consensus.node.raft.set_randomized_election_timeout(election_ticks);
        Ok(consensus)
    }

    // Accessors for the Raft library's state.

    pub(super) fn raft(&self) -> &Raft<Store> {
        &self.node.raft
    }

    pub(super) fn store(&self) -> &Store {
        self.node.store()
    }

    pub(super) fn mut_store(&mut self) -> &mut Store {
        self.node.mut_store()
    }

    pub(super) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(super) fn leader(&self) -> Option<MemberId> {
        Some(self.node.raft.leader_id).filter(|id| *id != raft::INVALID_ID).map(MemberId)
    }

    /// Whether the Raft library considers this member the leader. `Member::lead` is updated shortly
    /// afterwards.
    pub(super) fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn led_term(&self) -> Option<u64> {
        self.led_term
    }

    pub(super) fn record_leadership(&mut self) {
        self.led_term = Some(self.term());
    }

    pub(super) fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The current Raft configuration, which determines whose votes are counted.
    pub(super) fn conf(&self) -> &ConfState {
        &self.store().conf.state
    }

    /// Whether this member is the only voter. There may be learners.
    pub(super) fn is_sole_voter(&self) -> bool {
        self.conf().voters == [self.own.0] && self.conf().voters_outgoing.is_empty()
    }

    /// Whether this is the only member: the sole voter, without learners.
    pub(super) fn is_alone(&self) -> bool {
        self.is_sole_voter() && self.conf().learners.is_empty()
    }

    /// Whether the configuration contains this member, in any role.
    pub(super) fn is_configured(&self, id: MemberId) -> bool {
        all_members(self.conf()).any(|named| named == id.0)
    }

    /// Whether everything that the Raft library has accepted is on disk. A member may only campaign
    /// when this is true.
    pub(super) fn is_persisted(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.unstable_entries().is_empty() && log.unstable_snapshot().is_none()
    }

    pub(super) fn is_transferring_leadership(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// The leader's replication progress for another member.
    pub(super) fn progress(&self, id: MemberId) -> Option<&Progress> {
        self.node.raft.prs().get(id.0)
    }

    /// The highest index up to which another member's log matches the leader's.
    pub(super) fn matched(&self, id: MemberId) -> u64 {
        self.progress(id).map_or(0, |progress| progress.matched)
    }

    /// The members that were offered a snapshot and have not installed it yet, each with the
    /// snapshot's index.
    pub(super) fn offered_snapshots(&self) -> Vec<(MemberId, u64)> {
        let offered =
            self.node.raft.prs().iter().filter(|(_, p)| p.state == ProgressState::Snapshot);
        offered.map(|(id, p)| (MemberId(*id), p.pending_snapshot)).collect()
    }

    // The library's output.

    pub(super) fn take_ready(&mut self) -> Option<Ready> {
        self.node.has_ready().then(|| self.node.ready())
    }

    /// Reports that the entries of `ready` are on disk.
    pub(super) fn advance_append(&mut self, ready: Ready) -> LightReady {
        self.node.advance_append(ready)
    }

    pub(super) fn advance_apply_to(&mut self, applied: u64) {
        self.node.advance_apply_to(applied);
    }

    pub(super) fn entries_fetched(&mut self, entries: Vec<Entry>, context: GetEntriesContext) {
        self.mut_store().put_fetched(entries);
        self.node.on_entries_fetched(context);
    }

    /// Whether the library has accepted a snapshot that is not installed yet.
    pub(super) fn has_pending_snapshot(&self) -> bool {
        self.node.snap().is_some()
    }

    // Calls that may change the member's Raft role.

    pub(super) fn tick(&mut self) {
        self.node.tick();
        self.set_jitter();
    }

    /// Passes a peer's message to the Raft library. Errors are ignored: they mean that the message
    /// is from an older term or a removed member, and had no effect.
    pub(super) fn step(&mut self, message: Message) {
        let _ = self.node.step(message);
        self.set_jitter();
    }

    pub(super) fn campaign(&mut self) -> Result<(), Fault> {
        self.node.campaign().map_err(fault)?;
        self.set_jitter();
        Ok(())
    }

    pub(super) fn transfer_to(&mut self, id: MemberId) {
        self.node.transfer_leader(id.0);
        self.set_jitter();
    }

    /// Reports whether a snapshot transfer succeeded. The Raft library waits for this after each
    /// snapshot offer.
    pub(super) fn report_snapshot(&mut self, to: MemberId, status: SnapshotStatus) {
        self.node.report_snapshot(to.0, status);
        self.set_jitter();
    }

    /// Reports that the connection to a member has closed, which also fails any snapshot transfer
    /// to it.
    pub(super) fn unreachable(&mut self, id: MemberId) {
        self.node.report_unreachable(id.0);
        self.report_snapshot(id, SnapshotStatus::Failure);
    }

    /// Applies a committed configuration change. Returns `None` if the change is invalid. Such a
    /// change has no effect on any member, because all had the same configuration before it.
    pub(super) fn apply_change(&mut self, entry: &Entry) -> Result<Option<ConfState>, Fault> {
        let unreadable = |_| Fault::Consensus {
            reason: format!("entry {} is not a change of the members", entry.index),
        };
        let change = if entry.entry_type == EntryType::EntryConfChange {
            let mut change = ConfChange::default();
            change.merge_from_bytes(&entry.data).map_err(unreadable)?;
            change.into_v2()
        } else {
            let mut change = ConfChangeV2::default();
            change.merge_from_bytes(&entry.data).map_err(unreadable)?;
            change
        };
        let Ok(mut conf) = self.node.apply_conf_change(&change) else { return Ok(None) };
        self.set_jitter();
        // Sort the ids, because the iteration order of the library's sets depends on their history.
        for ids in [
            &mut conf.voters,
            &mut conf.learners,
            &mut conf.voters_outgoing,
            &mut conf.learners_next,
        ] {
            ids.sort_unstable();
        }
        Ok(Some(conf))
    }

    /// Overwrites the library's random election timeout. Only ticks read the timeout, so doing this
    /// after each call is enough.
    fn set_jitter(&mut self) {
        let jitter = jitter(
            self.seed,
            self.own.0,
            &self.conf().voters,
            self.term(),
            self.election_ticks as u64,
        );
        self.node.raft.set_randomized_election_timeout(self.election_ticks + jitter);
    }

    // Calls that only a leader makes.

    /// Proposes an entry, and returns its index and term. Returns `None` if the library dropped the
    /// proposal because too much is uncommitted.
    pub(super) fn propose(&mut self, data: Vec<u8>) -> Result<Option<(u64, u64)>, Fault> {
        match self.node.propose(Vec::new(), data) {
            Ok(()) => Ok(Some((self.node.raft.raft_log.last_index(), self.term()))),
            Err(raft::Error::ProposalDropped) => Ok(None),
            Err(error) => Err(fault(error)),
        }
    }

    /// Begins a round of heartbeats that confirms the leadership for the reads of round `number`.
    pub(super) fn read_index(&mut self, number: u64) {
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    pub(super) fn propose_change(&mut self, change: ConfChangeV2) -> Result<(), Fault> {
        match self.node.propose_conf_change(Vec::new(), change) {
            Ok(()) | Err(raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(fault(error)),
        }
    }

    /// Handles an acknowledgement up to `index` from a peer whose data directory is not registered
    /// yet. It does not count towards a quorum, but replication continues after `index`, so that
    /// the peer receives its own registration entry.
    pub(super) fn advance_probe(&mut self, from: MemberId, index: u64) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(from.0)
            && progress.state == ProgressState::Probe
            && progress.next_idx <= index
        {
            progress.next_idx = index + 1;
            progress.resume();
        }
    }

    /// Finds out anew how far the log of a peer matches, as a new leader does.
    pub(super) fn forget_acknowledgements(&mut self, of: MemberId) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(of.0) {
            progress.become_probe();
            progress.matched = 0;
        }
    }

    /// Lets this member vote for other candidates immediately, as if a full election timeout had
    /// passed. Called when the connection to the leader closes.
    pub(super) fn forget_leader_contact(&mut self) {
        self.node.raft.election_elapsed = self.election_ticks;
    }
}

fn fault(error: raft::Error) -> Fault {
    Fault::Consensus { reason: error.to_string() }
}

/// How many ticks beyond the election timeout a member waits before it campaigns.
///
/// Each voter draws from its own slice of the range, and the slices rotate with the term. If all
/// voters drew from the whole range, two would campaign at once in one of eight elections, and
/// neither would win.
fn jitter(seed: u64, own: u64, voters: &[u64], term: u64, ticks: u64) -> usize {
    // Exclude the first ticks of the jitter range. A member that has just lost its leader
    // connection is treated as having waited a full timeout, so with a tiny jitter it would
    // campaign before its staggered delay is over.
    let early = 2.min(ticks - 1);
    let range = ticks - early;

    let count = voters.len().max(1) as u64;
    let rank = voters.iter().filter(|id| **id < own).count() as u64;
    let slot = rank.wrapping_add(term) % count;
    let from = slot * range / count;
    let to = (slot + 1) * range / count;

    let mixed = mix(seed ^ mix(own) ^ term.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    // The last tick of each voter's slice of the jitter range is unused, to separate it from the
    // next slice.
    (early + from + mixed % (to - from).saturating_sub(1).max(1)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_voters_campaign_at_once() {
        for voters in [&[1, 2][..], &[3, 70, 200], &[1, 2, 3, 4, 5], &[7]] {
            for term in 0..100 {
                let mut draws: Vec<_> =
                    voters.iter().map(|own| jitter(9, *own, voters, term, 10)).collect();
                draws.sort_unstable();
                let least = if voters.len() < 5 { 2 } else { 1 };
                assert!(
                    draws.windows(2).all(|pair| pair[1] - pair[0] >= least),
                    "{voters:?}, term {term}: {draws:?}"
                );
                assert!(
                    draws.iter().all(|draw| (2..10).contains(draw)),
                    "the library takes no more: {draws:?}"
                );
            }
        }
        // Edge cases: the shortest possible timeout, and members that are not voters.
        assert!((0..50).all(|term| jitter(9, 8, &[1, 2, 3], term, 2) < 2));
        assert_eq!(jitter(9, 1, &[], 3, 1), 0);
    }
}
