//! What this member knows about its cluster, for reading only.
//!
//! The parts of a member own their state, and most of their rules also depend on who is a member,
//! who leads, and who is connected. They get this view instead of the whole member, so they can
//! change nothing but themselves. The macro `view!` makes one.

use super::consensus::Consensus;
use super::links::{Link, Links};
use super::synced::SyncedMembers;
use crate::config::Config;
use crate::peer::MEMBERS_MAX;
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use tenure_machine::{Machine, MemberId, MemberRecord};

#[derive(Clone, Copy)]
pub(super) struct ClusterView<'a> {
    config: &'a Config,
    raft: &'a Consensus,
    links: &'a Links,
    synced: &'a SyncedMembers,
    machine: &'a Machine,
    now: u64,
}

impl<'a> ClusterView<'a> {
    pub(super) fn new(
        config: &'a Config,
        raft: &'a Consensus,
        links: &'a Links,
        synced: &'a SyncedMembers,
        machine: &'a Machine,
        now: u64,
    ) -> Self {
        Self { config, raft, links, synced, machine, now }
    }

    pub(super) fn config(self) -> &'a Config {
        self.config
    }

    pub(super) fn raft(self) -> &'a Consensus {
        self.raft
    }

    pub(super) fn links(self) -> &'a Links {
        self.links
    }

    pub(super) fn machine(self) -> &'a Machine {
        self.machine
    }

    /// The time on the member's clock.
    pub(super) fn now(self) -> u64 {
        self.now
    }

    /// This member's id.
    pub(super) fn own(self) -> MemberId {
        self.config.member
    }

    // Who is a member.

    /// Whether the member votes, even if only in the outgoing half of a joint configuration.
    pub(super) fn is_voter(self, id: MemberId) -> bool {
        let ConfState { voters, voters_outgoing, .. } = self.raft.conf();
        voters.contains(&id.0) || voters_outgoing.contains(&id.0)
    }

    /// Whether the table lists the member as removed.
    pub(super) fn is_removed(self, id: MemberId) -> bool {
        self.machine.member(id).is_some_and(|record| !record.is_live())
    }

    /// Whether `id` is a current or pending member, according to this member or a connected one.
    pub(super) fn is_known(self, id: MemberId) -> bool {
        let names = |link: &Link| link.stats().is_some_and(|f| f.members.contains(&id.0));
        self.is_listed(id) || self.links.iter().any(|(by, link)| names(link) && self.is_listed(by))
    }

    pub(super) fn is_listed(self, id: MemberId) -> bool {
        let joined = self.config.join.iter().flat_map(|join| &join.peers);
        // The flags list the initial members, and are ignored once the cluster exists.
        let founders = self.config.peers.iter().filter(|_| self.machine.cluster() == 0);
        self.raft.is_configured(id)
            || self.machine.member(id).is_some_and(MemberRecord::is_live)
            || founders.chain(joined).any(|(known, ..)| *known == id)
    }

    pub(super) fn name_of(self, id: MemberId) -> String {
        let known = self.machine.member(id).map(|r| r.name.to_string());
        let configured =
            || self.config.peers.iter().find(|(p, ..)| *p == id).map(|(_, name, _)| name.clone());
        known.or_else(configured).unwrap_or_else(|| id.to_string())
    }

    /// The members to connect to: id, name, and candidate addresses. The address from the
    /// membership table comes first, then the addresses that the peer reported or others have
    /// reached, and last the addresses from this start's flags or join token, which may be
    /// outdated.
    pub(super) fn peers(self) -> Vec<(MemberId, String, Vec<String>)> {
        let mut peers: BTreeMap<MemberId, (String, Vec<String>)> = BTreeMap::new();
        let mut add = |id: MemberId, name: &str, address: &str| {
            let (_, addresses) = peers.entry(id).or_insert_with(|| (name.to_owned(), Vec::new()));
            if !address.is_empty() && !addresses.iter().any(|known| known == address) {
                addresses.push(address.to_owned());
            }
        };

        for record in self.machine.members() {
            add(record.id, &record.name, &record.peer);
        }
        for (id, (name, addresses)) in self.links.reported_addresses() {
            for address in addresses {
                add(*id, name, address);
            }
        }
        for record in self.machine.members() {
            add(record.id, &record.name, &record.reached_at);
        }

        // The flags of a restored or imported member may list initial members that its cluster
        // never had.
        let founders = self.config.peers.iter().filter(|(id, ..)| self.is_listed(*id));
        let from_join_token = self.config.join.iter().flat_map(|join| &join.peers);
        for (id, name, address) in founders.chain(from_join_token) {
            add(*id, name, address);
        }

        // A member that has rejoined has another id than the flags imply, so match it by name.
        let has_no_join_token = |record: &&MemberRecord| record.join == [0; 32];
        for record in self.machine.members().filter(has_no_join_token) {
            for (_, name, address) in &self.config.peers {
                if **name == *record.name {
                    add(record.id, name, address);
                }
            }
        }

        // A member that is to be removed stays connected until the configuration no longer contains
        // it, so that it receives the change.
        let has_left = |id: MemberId| self.is_removed(id) && !self.raft.is_configured(id);
        peers.retain(|id, _| *id != self.config.member && !has_left(*id));
        peers.into_iter().map(|(id, (name, addresses))| (id, name, addresses)).collect()
    }

    // Who is up.

    /// Whether the member is this one, or has sent a message recently.
    pub(super) fn is_connected(self, id: MemberId) -> bool {
        id == self.config.member || self.links.get(id).is_some_and(|link| link.is_active(self.now))
    }

    pub(super) fn is_synced(self, id: MemberId) -> bool {
        match self.raft.leader() {
            None => false,
            Some(leader) if leader == id => true,
            // The leader's first list is on its way.
            Some(_) if !self.raft.leads() && self.synced.is_empty() => self.is_connected(id),
            Some(_) => self.synced.contains(id),
        }
    }

    pub(super) fn unheard_voters(self) -> Vec<u64> {
        let voters = self.raft.conf().voters.iter().copied();
        voters.filter(|id| !self.is_connected(MemberId(*id))).take(MEMBERS_MAX).collect()
    }
}
