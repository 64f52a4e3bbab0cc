//! Decides who may connect. Every connection begins with a hello from each side, and each side
//! checks the other's.
//!
//! # What a hello must show
//!
//! - That it belongs to this cluster. The cluster token separates clusters that were started with
//!   different tokens, the cluster id those whose members were started separately.
//! - That it comes from a member: one in the table, in the flags of this start, or named by a
//!   member.
//! - That it has the data directory that is registered in the log. A member has promised votes and
//!   acknowledged entries. A directory that was wiped, swapped or restored from a copy does not
//!   have them.
//!
//! A member that was away does not know which members were added. While it has no leader, it lets a
//! few strangers in, because one of them may be the leader that brings it up to date.
//!
//! # Limits
//!
//! A member of a static start that was wiped before any other had heard of it is not detected. Nor
//! is an old copy of a directory from when its member was the only voter: it knows no other member
//! to ask.

use super::links::Link;
use super::registration::is_conflicting_start;
use super::{Member, join_digest, removed};
use crate::config::Sabotage;
use crate::disk::Disk;
use crate::peer::{Hello, PeerRefusal};
use tenure_machine::{Index, MemberId, MemberRecord, Op};

/// How many unknown members may be connected at a time.
pub(super) const UNKNOWN_MAX: usize = 8;

/// What the log says about a member's directory.
struct RegisteredDirectory {
    /// `None`: it has never connected.
    storage: Option<[u8; 16]>,
    boots: u64,
    /// The committed entry that its log is known to have reached.
    end: u64,
}

fn refusal(reason: String) -> Result<(), PeerRefusal> {
    Err(PeerRefusal { fatal: false, reason })
}

/// The refused member must stop.
fn fatal(reason: String) -> Result<(), PeerRefusal> {
    Err(PeerRefusal { fatal: true, reason })
}

impl<D: Disk> Member<D> {
    /// What this member sends first on each connection.
    pub fn hello(&self, wall_ms: u64) -> Hello {
        let (last_index, last_term) = self.raft.store().last();
        Hello {
            cluster_token: self.config.cluster_token.clone(),
            cluster: self.machine.cluster(),
            member: self.config.member,
            name: self.config.name.clone(),
            boot: self.config.boot,
            storage: self.identity.storage,
            boots: self.registration.boots,
            last_term,
            last_index,
            behaviour: self.config.behaviour,
            release: self.config.release.clone(),
            wall_ms,
            join: self.config.join.as_ref().map_or([0; 16], |j| j.secret),
            addresses: self.config.address().map(str::to_owned).into_iter().collect(),
            port: self.config.peer_port,
            found_at: String::new(),
            skipped_entries: self.skipped_entries.0.iter().map(|(index, term)| (*index, *term)).collect(),
        }
    }

    /// Checks the hello of a connection, whichever side opened it. If it is accepted, that life of
    /// the peer is connected.
    pub fn handle_hello(&mut self, hello: &Hello, wall_ms: u64) -> Result<(), PeerRefusal> {
        if (hello.member, hello.boot) == (self.config.member, self.config.boot) {
            // This very process: it was dialled at an address that another member had before. The
            // dialling side sees who answers.
            return Ok(());
        }
        if let Err(refusal) = self.check_hello(hello).and_then(|()| self.compare_skipped_entries(hello)) {
            // While the member itself is connected, a refused copy of its directory raises no
            // alarm.
            if !self.links.connected.contains_key(&hello.member) {
                let is_known = self.is_known(hello.member);
                self.links.record_problem(hello.member, format!("refused here: {}", refusal.reason), is_known);
            }
            return Err(refusal);
        }
        // Strangers must not push out members.
        let may_replace = self.links.is_full() && self.is_known(hello.member);
        let unknown_peer = self.links.reported_addresses.keys().copied().find(|id| may_replace && !self.is_known(*id));
        self.links.remember_addresses(hello, unknown_peer);
        self.links.connect(hello, self.clock.elapsed, wall_ms);
        if Some(hello.member) == self.raft.leader() {
            self.early_vote.at = None;
        }
        Ok(())
    }

    /// Every connection for messages with that life of a peer is closed.
    pub fn handle_disconnect(&mut self, peer: MemberId, boot: u64) {
        if self.links.connected.get(&peer).is_none_or(|link| link.boot != boot) {
            return;
        }
        self.links.connected.remove(&peer);
        if self.lead.is_some() {
            let index = Index(self.raft.matched(peer).min(self.raft.committed()));
            let has_advanced = self.machine.member(peer).is_some_and(|r| r.is_live() && r.seen < index);
            self.raft.unreachable(peer);
            // So that any later leader detects a directory that returns with less.
            if has_advanced && !self.stopping {
                self.propose_soon(Op::MemberSeen { id: peer, index });
            }
        } else if Some(peer) == self.raft.leader() {
            self.handle_leader_disconnect(peer);
        }
    }

    /// The leader's process has ended, or the network path to it is broken.
    fn handle_leader_disconnect(&mut self, leader: MemberId) {
        let (own, voters) = (self.config.member.0, &self.raft.conf().voters);
        if self.stopping || !voters.contains(&own) {
            return;
        }
        let before = voters.iter().filter(|id| **id != leader.0 && **id < own).count();
        self.raft.forget_leader_contact();
        self.early_vote.start(self.clock.elapsed, before);
    }

    /// A peer refused this member's hello.
    pub fn handle_refusal(&mut self, by: MemberId, refusal: &PeerRefusal) {
        if !self.is_known(by) {
            return;
        }
        self.links.record_problem(by, format!("refuses this member: {}", refusal.reason), true);
        if refusal.fatal {
            self.registration.refusals.insert(by, (self.clock.elapsed, refusal.reason.clone()));
        }
    }

    // Checks of a hello.

    fn check_hello(&self, hello: &Hello) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        if hello.cluster_token != self.config.cluster_token {
            return refusal(format!(
                "member `{name}` was started for the cluster `{}`, this one is of `{}`: check --cluster-token and the addresses",
                hello.cluster_token, self.config.cluster_token
            ));
        }
        if hello.member == self.config.member {
            return refusal(format!("`{name}` has this member's own name and id: give each member its own --name"));
        }
        if hello.member.0 == raft::INVALID_ID {
            return refusal(format!("`{name}` has the id 0, which no member may have"));
        }
        let own = self.machine.cluster();
        if own != 0 && hello.cluster != 0 && own != hello.cluster {
            return refusal(format!(
                "member `{name}` holds the data of cluster {:016x}, this one of {own:016x}: they were started separately; empty the directory of the member that should join, and add it with `tenure member add`",
                hello.cluster
            ));
        }
        match self.machine.member(hello.member) {
            Some(record) => self.check_record(hello, record),
            None if self.is_known(hello.member) || self.may_be_added_since(hello) => {
                self.check_directory(hello, self.known_directory(hello.member))
            }
            // Started with other new members, it would found a second cluster beside this one.
            None if own != 0 && hello.cluster == 0 && hello.join == [0; 16] => fatal(format!(
                "`{name}` was started to found a cluster with this member, which has one already: add `{name}` with \
                 `tenure member add`, and start it as that says"
            )),
            None => refusal(format!("`{name}` is not a member of this cluster: add it with `tenure member add`")),
        }
    }

    /// Whether it may be a member that was added while this one was away. A member with a leader
    /// learns of every member from the log, and need not accept strangers.
    fn may_be_added_since(&self, hello: &Hello) -> bool {
        let (last_index, last_term) = self.raft.store().last();
        let own = self.machine.cluster();
        let unknown = self.links.connected.keys().filter(|id| !self.is_known(**id));
        let knows_more = (hello.last_term, hello.last_index) >= (last_term, last_index);
        let is_one_of_few = self.links.connected.contains_key(&hello.member) || unknown.count() < UNKNOWN_MAX;
        // Without TLS any process could claim this, so there a known member must have named it.
        let is_trusted = self.config.peers_authenticated || self.raft.conf().voters.is_empty();
        is_trusted && self.may_not_know_leader() && is_one_of_few && (own == 0 || (hello.cluster == own && knows_more))
    }

    fn check_record(&self, hello: &Hello, record: &MemberRecord) -> Result<(), PeerRefusal> {
        let name = &record.name;
        // Until the configuration no longer contains it, its vote may be needed for that change.
        if !record.is_live() && !self.raft.is_configured(record.id) {
            return fatal(removed(name));
        }
        if *hello.name != **name {
            return refusal(format!("member {} is called `{name}`, not `{}`: check --name", record.id, hello.name));
        }
        let registered = self.known_directory(record.id);
        if registered.storage.is_none() && record.join != [0; 32] && record.join != join_digest(&hello.join) {
            return fatal(format!("the join token of member `{name}` is wrong or outdated: use the newest one"));
        }
        self.check_directory(hello, registered)
    }

    fn check_directory(&self, hello: &Hello, registered: RegisteredDirectory) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        if self.config.sabotage == Some(Sabotage::ForgetStorage) {
            return Ok(());
        }
        if registered.storage.is_some_and(|storage| storage != hello.storage) {
            return fatal(format!(
                "member `{name}` comes with another data directory than the one it was registered with: the directory was wiped or swapped, and the votes and entries it had given its word for are not in it; put the old directory back, or use `tenure member replace {name} NEW-NAME --peer HOST:PORT`"
            ));
        }
        if hello.boots < registered.boots
            || is_conflicting_start(hello.boots, registered.boots)
            || hello.last_index < registered.end
        {
            return fatal(format!(
                "the data directory of member `{name}` is older than what the member has acknowledged: a copy was put back; put the newest directory in its place, or use `tenure member replace {name} NEW-NAME --peer HOST:PORT`"
            ));
        }
        Ok(())
    }

    /// What is known of a member's directory. After a start, entries count too that are in the log
    /// but not known to be committed: they may have been applied before, and they come from the
    /// member itself.
    fn known_directory(&self, id: MemberId) -> RegisteredDirectory {
        let record = self.machine.member(id);
        let mut known = RegisteredDirectory {
            storage: record.filter(|r| r.has_registered()).map(|r| r.storage),
            boots: record.map_or(0, |r| r.boots),
            end: record.map_or(0, |r| r.seen.0),
        };
        if self.lead.is_some() {
            known.end = known.end.max(self.raft.matched(id).min(self.raft.committed()));
        }
        for op in self.unapplied_batches().flatten().flat_map(|batch| batch.txns).flat_map(|txn| txn.then) {
            match op {
                // A registration with a different directory than the first is refused when it is
                // applied.
                Op::MemberRegister { id: of, storage, boots, .. }
                    if of == id && known.storage.is_none_or(|first| first == storage) =>
                {
                    known.storage = Some(storage);
                    known.boots = known.boots.max(boots);
                }
                Op::MemberSeen { id: of, index } if of == id => known.end = known.end.max(index.0),
                _ => {}
            }
        }
        known
    }

    /// Members that leave out different entries have different states. A member that joins has
    /// applied nothing, so it adopts what the members of its token leave out.
    fn compare_skipped_entries(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        let missing: Vec<_> = hello
            .skipped_entries
            .iter()
            .filter(|(index, term)| !self.skipped_entries.contains(*index, *term))
            .collect();
        let Some((index, term)) = missing.first() else { return Ok(()) };
        let (name, applied) = (&hello.name, self.machine.position().index.0);
        if applied >= *index {
            return refusal(format!(
                "member {name} leaves out entry {index} of the log, which member {} has applied: replace one of the two",
                self.config.name
            ));
        }
        if applied > 0 || self.config.join.is_none() || !self.is_known(hello.member) {
            return refusal(format!(
                "member {name} leaves out entry {index} of the log: stop member {} and run `tenure log skip {index} \
                 --term {term}` with its --data-dir",
                self.config.name
            ));
        }
        let mut all = self.skipped_entries.clone();
        all.0.extend(missing.into_iter().copied());
        match all.store(&mut self.disk) {
            Ok(()) => self.skipped_entries = all,
            Err(error) => return refusal(error.to_string()),
        }
        Ok(())
    }

    // Known members.

    /// Whether it is, or should be, a member according to this member or to a connected one.
    pub(super) fn is_known(&self, id: MemberId) -> bool {
        let names = |link: &Link| link.stats.as_ref().is_some_and(|f| f.members.contains(&id.0));
        self.is_listed(id) || self.links.connected.iter().any(|(by, link)| names(link) && self.is_listed(*by))
    }

    pub(super) fn is_listed(&self, id: MemberId) -> bool {
        let joined = self.config.join.iter().flat_map(|join| &join.peers);
        // The flags name the founders of a cluster. Later they have no effect.
        let founders = self.config.peers.iter().filter(|_| self.machine.cluster() == 0);
        self.raft.is_configured(id)
            || self.machine.member(id).is_some_and(MemberRecord::is_live)
            || founders.chain(joined).any(|(known, ..)| *known == id)
    }

    /// Whether this member knows no leader among the members it knows: then the leader may be a
    /// stranger.
    pub(super) fn may_not_know_leader(&self) -> bool {
        self.raft.conf().voters.is_empty()
            || (self.lead.is_none()
                && self.leader_tracker.has_lost_leader(self.clock.elapsed, self.config.election_ms()))
    }
}
