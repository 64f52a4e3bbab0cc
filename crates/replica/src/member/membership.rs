//! Cluster membership and leadership transfer.
//!
//! # The table and the configuration
//!
//! Membership is a table in the state machine, changed by ordinary transactions. Votes are counted
//! by the Raft configuration, which is changed by separate log entries. The leader adapts the
//! configuration to the table, one change at a time:
//!
//! - A new member starts as a learner, and becomes a voter when it has caught up.
//! - A member that replaces another is added in the same change that removes the other.
//! - A new voter may take the place of an absent one: see `newcomers.rs`.
//! - A leader that is to be removed first transfers leadership.
//!
//! Because the table comes first, forwarding, request ids and unknown outcomes work as for any
//! transaction, and a new leader continues a change by comparing again. The cost is that a call
//! returns when the table has changed, so the command line and the APIs wait for the rest.
//!
//! A learner becomes a voter only while it responds to the leader. A voter that can send but cannot
//! be reached would cost the cluster its majority.
//!
//! A new member always begins with a snapshot, because the first configuration is not in the log.
//! If it replayed the log from the start, it would apply changes to a configuration that it does
//! not have, and could briefly believe that it decides alone.
//!
//! # Addresses
//!
//! Each member keeps its own row of the table correct: its directory, its release, and its address.
//! It prefers an address at which peers have actually reached it, so a mistyped or changed address
//! does not cut it off. Only the `Hello` identifies a member, never its address: see `links.rs`.
//!
//! # Which acknowledgements count
//!
//! An acknowledgement counts only if it comes from the registered directory. While too few
//! directories are registered, others count too, because the entry that registers them needs a
//! majority. `registration.rs` and `handshake.rs` detect an older copy of the right directory.

use super::leading::LeaderState;
use super::links::Link;
use super::newcomers::PromotionStep;
use super::requests::Requester;
use super::successor::{self, TransferReason};
use super::timers::Timer;
use super::{Member, removed};
use crate::address::{is_loopback, is_name};
use crate::config::has_bug;
use crate::disk::Disk;
use crate::effects::AdmissionError;
use crate::fault::Fault;
use crate::peer::{ANY_MEMBER, Lane, PeerMessage};
use crate::raft_storage::all_members;
use raft::ProgressState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use raft_proto::new_conf_change_single;
use std::collections::BTreeSet;
use tenure_machine::{ForkState, MemberId, MemberRecord, MemberRole, Op, Remover, SessionApi, Txn};

/// A learner has caught up when it is at most this many entries behind.
const CAUGHT_UP_LAG_MAX: u64 = 256;

fn conf_change(changes: Vec<ConfChangeSingle>) -> ConfChangeV2 {
    ConfChangeV2 { changes, ..ConfChangeV2::default() }
}

impl<D: Disk> Member<D> {
    // Addresses of members.

    /// The members to connect to: id, name, and candidate addresses, best first.
    pub fn peers(&self) -> Vec<(MemberId, String, Vec<String>)> {
        view!(self).peers()
    }

    /// A counter that changes whenever the result of `peers` may have changed.
    pub fn peers_version(&self) -> u64 {
        self.machine.members_version() + self.links.version()
    }

    /// The correct address for this member, if the membership table has a wrong one. The address
    /// from the flags is trusted without confirmation by a peer only in a single-member cluster.
    fn corrected_address(&mut self, record: &MemberRecord) -> Option<Box<str>> {
        let configured = self.config.address();
        if !self.machine.members().any(|other| other.is_live() && other.id != record.id) {
            let is_new_start = record.boots != self.registration.boots();
            return configured
                .filter(|configured| is_new_start && **configured != *record.peer)
                .map(Into::into);
        }
        let found = self.links.found_at(|id| self.raft.is_configured(id));
        self.registration.corrected_address(&record.peer, configured, &found, self.clock.elapsed)
    }

    /// The IP address at which peers reach this member although it is listed by a name. Two members
    /// that both have new addresses and stale DNS can only find each other through the table.
    fn reached_at(&self, record: &MemberRecord) -> Box<str> {
        if !is_name(&record.peer) {
            return Box::default();
        }

        let found = self.links.found_at(|id| self.raft.is_configured(id));
        if found.is_empty() || found.contains(&*record.reached_at) {
            return record.reached_at.clone();
        }
        found.into_iter().find(|address| !is_name(address)).unwrap_or_default().into()
    }

    /// The client URLs that this member publishes. Loopback URLs are omitted if any member runs on
    /// another machine, where they would be useless.
    fn client_urls(&self) -> Vec<Box<str>> {
        let is_elsewhere =
            |other: &MemberRecord| other.id != self.config.member && !is_loopback(&other.peer);
        let spread = self.machine.members().any(|other| other.is_live() && is_elsewhere(other));
        let urls = self.config.clients.iter().filter(|url| !(spread && is_loopback(url)));
        urls.map(|url| url.as_str().into()).collect()
    }

    /// Registers this process start and its data directory with the cluster, retrying until the
    /// membership table records them.
    pub(super) fn register(&mut self) {
        let now = self.clock.elapsed;
        let can_propose = match &self.lead {
            Some(lead) => lead.is_serving(),
            None => self.raft.leader().is_some(),
        };
        if !self.timers.is_due(Timer::Register, now) || self.stopping || !can_propose {
            return;
        }
        let Some(record) = self.machine.member(self.config.member).filter(|r| r.is_live()).cloned()
        else {
            return;
        };

        let boots = self.registration.boots();
        let clients = self.client_urls();
        let peer = self.corrected_address(&record);
        let reached_at = self.reached_at(&record);
        let is_up_to_date = record.storage == self.identity.storage
            && record.boots == boots
            && record.fork == ForkState::None
            && peer.is_none()
            && record.reached_at == reached_at
            && record.clients == clients
            && record.ports == self.config.ports
            && record.cluster_version == self.config.cluster_version
            && *record.release == *self.config.release;
        self.timers.reset(Timer::Register, now);
        if is_up_to_date {
            return;
        }

        let op = Op::MemberRegister {
            id: self.config.member,
            storage: self.identity.storage,
            boots,
            peer: peer.unwrap_or_default(),
            reached_at,
            clients,
            ports: self.config.ports.clone(),
            cluster_version: self.config.cluster_version,
            release: self.config.release.as_str().into(),
        };
        let estimated_bytes = 256;
        let number =
            self.requests.push(Txn::of_member(op), estimated_bytes, now, Requester::Member);
        self.registration.await_reply(number);
    }

    /// Records forks in the membership table, or stops this member if an operator has given up its
    /// side of one.
    pub(super) fn handle_forks(&mut self) {
        let now = self.clock.elapsed;
        let has_majority = self.has_majority();
        let is_loss_accepted = self.forks.poll_decision(view!(self), has_majority, &mut self.disk);
        if is_loss_accepted {
            self.registration
                .expel("an operator has given up the writes that only this member has".to_owned());
        }

        if has_majority && !self.stopping && self.timers.is_due(Timer::RecordForks, now) {
            for op in self.forks.changes_due(view!(self)) {
                self.timers.reset(Timer::RecordForks, now);
                self.requests.push(Txn::of_member(op), 256, now, Requester::Member);
            }
        }
    }

    /// Stops this member once it has been removed from both the Raft configuration and the
    /// membership table.
    pub(super) fn stop_if_removed(&mut self) {
        let own = self.config.member;
        let conf = self.raft.conf();
        if !self.raft.is_configured(own)
            && let Some(record) = self.machine.member(own)
            && self.machine.desired_role(own, |id| conf.voters.contains(&id.0))
                == MemberRole::Removed
        {
            self.registration.expel(removed(&record.name));
        }
    }

    // Changes by the leader.

    /// Adapts the Raft configuration to the membership table, one change at a time.
    pub(super) fn reconcile(&mut self) -> Result<(), Fault> {
        if !self.is_leader() || self.stopping || self.machine.cluster() == 0 {
            return Ok(());
        }
        if !self.timers.fire_if_due(Timer::Reconcile, self.clock.elapsed) {
            return Ok(());
        }
        if !self.raft.is_configured(self.config.member) {
            // An earlier leader has proposed this member's removal, and it can propose nothing now.
            let _ = self.transfer_leadership(None);
            return Ok(());
        }
        self.add_founders();
        self.set_first_version();
        if self.is_changing_members() || self.cancel_obsolete_rejoin()? {
            return Ok(());
        }
        match self.next_change() {
            Some(change) => self.raft.propose_change(change),
            None => Ok(()),
        }
    }

    /// Whether a change of the table, the configuration or the leader is in progress.
    pub(super) fn is_changing_members(&self) -> bool {
        let of_table = self.lead.as_ref().map_or(0, LeaderState::member_change);
        of_table.max(self.raft.raft().pending_conf_index) > self.machine.position().index.0
            || self.raft.is_transferring_leadership()
    }

    /// Adds the initial members from the flags to the membership table. The first leader does this.
    fn add_founders(&mut self) {
        let voters = self.raft.conf().voters.iter().map(|id| MemberId(*id));
        let missing: Vec<_> = voters
            .filter(|id| self.machine.member(*id).is_none())
            .filter_map(|id| self.config.peers.iter().find(|(peer, ..)| *peer == id).cloned())
            .collect();
        if !missing.is_empty() && self.timers.fire_if_due(Timer::AddFounders, self.clock.elapsed) {
            for (id, name, address) in missing {
                self.propose_soon(Op::MemberAdd {
                    id,
                    name: name.into(),
                    peer: address.into(),
                    role: MemberRole::Voter,
                    replaces: None,
                    join: [0; 32],
                });
            }
        }
    }

    /// Gives a new cluster the newest version that all of its members support. A member that has
    /// never connected is ignored, because it has no state yet. Later, only an operator raises it.
    fn set_first_version(&mut self) {
        if self.machine.cluster_version() > 0 {
            return;
        }
        let eligible = all_members(self.raft.conf()).map(MemberId).filter_map(|id| {
            let registered =
                self.machine.member(id).filter(|r| r.has_registered()).map(|r| r.cluster_version);
            registered.or_else(|| self.links.get(id).map(|link| link.hello().cluster_version))
        });
        let to = eligible.fold(self.config.cluster_version, u16::min);
        if to > 0 && self.timers.fire_if_due(Timer::RaiseVersion, self.clock.elapsed) {
            self.propose_soon(Op::RaiseVersion { to });
        }
    }

    /// The next change that brings the Raft configuration closer to the membership table. If only
    /// this leader's own removal remains, starts a leadership transfer instead.
    fn next_change(&mut self) -> Option<ConfChangeV2> {
        let conf = self.raft.conf().clone();
        if !conf.voters_outgoing.is_empty() {
            // The previous leader failed while the cluster was in a joint configuration. Propose an
            // empty change to leave it.
            return Some(ConfChangeV2::default());
        }
        self.remove_replaced();

        let own = self.config.member;
        let is_removed = |id| {
            self.machine.desired_role(id, |id| conf.voters.contains(&id.0)) == MemberRole::Removed
        };
        let single =
            |id: MemberId, kind| Some(conf_change(vec![new_conf_change_single(id.0, kind)]));
        let ids = || self.machine.members().map(|record| record.id);

        // Removals go first, because a dead voter makes the quorum larger.
        if let Some(id) =
            ids().find(|id| *id != own && self.raft.is_configured(*id) && is_removed(*id))
        {
            return single(id, ConfChangeType::RemoveNode);
        }

        // A new member starts as a learner, and is promoted once it has caught up.
        if let Some(id) = ids().find(|id| !self.raft.is_configured(*id) && !is_removed(*id)) {
            return single(id, ConfChangeType::AddLearnerNode);
        }

        let is_ready = |record: &&MemberRecord| {
            record.role == MemberRole::Voter
                && conf.learners.contains(&record.id.0)
                && self.has_caught_up(record.id)
        };
        let newcomer = self.machine.members().find(is_ready).cloned();
        if let Some(newcomer) = newcomer {
            return self.promote(&newcomer);
        }

        if self.machine.member(own).is_some() && is_removed(own) {
            // Transfer leadership first, because a leader must not remove itself.
            let _ = self.transfer_leadership(None);
        }
        None
    }

    /// Removes a member from the table once its replacement votes.
    fn remove_replaced(&mut self) {
        let removal = self.machine.members().find_map(|new| {
            let id = new.replaces.filter(|_| self.raft.conf().voters.contains(&new.id.0))?;
            let has_rejoined = new.join == [0; 32];
            let by = if has_rejoined { Remover::Leader } else { Remover::Operator };
            self.machine.member(id)?.is_live().then(|| Op::MemberRemove {
                id,
                by,
                remaining: Vec::new(),
            })
        });
        if let Some(removal) = removal {
            self.propose_soon(removal);
        }
    }

    /// The change that gives a learner its vote, unless an absent voter must be removed first.
    fn promote(&mut self, newcomer: &MemberRecord) -> Option<ConfChangeV2> {
        let mut changes = vec![new_conf_change_single(newcomer.id.0, ConfChangeType::AddNode)];
        if let Some(old) = newcomer.replaces {
            if old != self.config.member && view!(self).is_voter(old) {
                changes.push(new_conf_change_single(old.0, ConfChangeType::RemoveNode));
            }
            return Some(conf_change(changes));
        }

        match self.newcomers.next_step(view!(self), newcomer.id) {
            PromotionStep::Promote => return Some(conf_change(changes)),
            PromotionStep::Wait => {}
            PromotionStep::Remove(id) => {
                self.notices.push(format!(
                    "member `{}` does not respond, so `{}` takes its place. If it returns, it \
                     rejoins",
                    view!(self).name_of(id),
                    newcomer.name
                ));
                self.propose_soon(Op::MemberRemove {
                    id,
                    by: Remover::Leader,
                    remaining: vec![newcomer.id],
                });
            }
        }
        None
    }

    /// Sets the names of the members that rejoin by themselves after a removal.
    pub fn set_replaceable_members(&mut self, names: BTreeSet<String>) {
        self.newcomers.set_replaceable(names);
    }

    /// Whether a learner may be promoted to voter. It must have responded recently: promoting a
    /// member that can send but not receive could cost the cluster its quorum.
    fn has_caught_up(&self, id: MemberId) -> bool {
        let registered = self.machine.member(id).is_some_and(MemberRecord::has_registered);
        let last_response_at = self.links.get(id).and_then(Link::last_response_at);
        registered
            && last_response_at
                .is_some_and(|at| self.clock.elapsed < at + self.config.election_ms())
            && self.raft.progress(id).is_some_and(|p| {
                p.state == ProgressState::Replicate
                    && p.matched + CAUGHT_UP_LAG_MAX >= self.raft.committed()
                    && p.matched > 0
            })
    }

    /// Whether a peer's acknowledgement may count towards a quorum. It must come from the peer's
    /// registered data directory, unless too few directories are registered to form a majority.
    pub(super) fn counts_toward_quorum(&self, from: MemberId) -> bool {
        let Some(link) = self.links.get(from) else { return false };
        let Some(lead) = &self.lead else { return false };
        if has_bug!(self.config, ForgetStorage) {
            return true;
        }

        let registered = |id: MemberId| lead.registered(&self.machine, id);
        match registered(from) {
            Some(storage) => storage == link.hello().storage,
            None => {
                let voters = &self.raft.conf().voters;
                let others =
                    voters.iter().filter(|id| registered(MemberId(**id)).is_some()).count();
                !voters.contains(&from.0) || others <= voters.len() / 2
            }
        }
    }

    // Leadership transfer.

    /// Transfers leadership to `to`, or to the best voter. Returns the chosen member.
    pub fn transfer_leadership(
        &mut self,
        to: Option<MemberId>,
    ) -> Result<MemberId, AdmissionError> {
        let best = self
            .lead
            .as_ref()
            .and_then(|_| successor::choose(view!(self), TransferReason::Requested(to)));
        let best = best.ok_or(AdmissionError::NoQuorum)?;

        // Raft accepts no proposal during a transfer, so the checkpoints go first.
        if !self.is_transferring_leadership() {
            let is_native = |id| self.machine.session_api(id) == Some(SessionApi::Native);
            let checkpoints = self.deadlines.before_transfer(self.clock.elapsed, is_native);
            if checkpoints.is_empty() {
                self.raft.transfer_to(best);
                return Ok(best);
            }
            checkpoints.into_iter().for_each(|op| self.propose_soon(op));
        }
        self.lead.as_mut().expect("only a leader has a successor").successor = Some(best);
        Ok(best)
    }

    /// Begins the transfer that has waited for this poll's proposals.
    pub(super) fn begin_planned_transfer(&mut self) {
        if let Some(to) = self.lead.as_mut().and_then(|lead| lead.successor.take()) {
            self.raft.transfer_to(to);
        }
    }

    /// Like [`Self::transfer_leadership`], but works on any member: a follower forwards the request
    /// to the leader. If `to` is `None`, the leader chooses, and may choose this member.
    pub fn request_leadership_transfer(
        &mut self,
        to: Option<MemberId>,
    ) -> Result<(), AdmissionError> {
        let Some((leader, _)) = self.connected_leader() else {
            return self.transfer_leadership(to).map(drop);
        };
        // The leader does not reply, so refuse here what it could not do.
        let is_reachable = |id| id == self.config.member || self.links.contains(id);
        let mut voters = self.raft.conf().voters.iter().map(|id| MemberId(*id));
        if !voters.any(|id| id != leader && to.is_none_or(|to| to == id) && is_reachable(id)) {
            return Err(AdmissionError::NoQuorum);
        }
        let message = PeerMessage::TransferLeadership {
            term: self.raft.term(),
            to: to.unwrap_or(ANY_MEMBER),
        };
        self.outbox.enqueue(leader, Lane::Messages, &message);
        Ok(())
    }

    pub fn is_transferring_leadership(&self) -> bool {
        let lead = self.lead.as_ref();
        lead.is_some_and(|lead| lead.successor.is_some() || self.raft.is_transferring_leadership())
    }

    /// Transfers leadership to a voter that has more disk space, if the leader is short of it.
    pub(super) fn transfer_leadership_if_disk_full(&mut self) {
        if self.lead.is_some()
            && let Some(to) =
                successor::choose(view!(self), TransferReason::DiskSpace(self.space_level()))
            && self.timers.fire_if_due(Timer::TransferOnFullDisk, self.clock.elapsed)
        {
            self.raft.transfer_to(to);
        }
    }

    pub(super) fn transfer_leadership_if_disk_slow(&mut self) {
        let own_ms = self.lead.as_ref().and_then(|_| self.disk.slow_sync_ms());
        let Some(to) = self.slow_leader.successor(view!(self), own_ms, self.clock.last.0) else {
            return;
        };
        self.raft.transfer_to(to);

        let own_ms = own_ms.unwrap_or_default();
        let ms = self.links.stats(to).and_then(|stats| stats.sync_ms).unwrap_or_default();
        let name = view!(self).name_of(to);
        self.notices.push(format!(
            "the disk of this member is slow, so it hands the leadership to member {name}: a sync \
             takes {own_ms} ms here, and {ms} ms there"
        ));
    }
}
