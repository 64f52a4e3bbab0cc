//! The peer handshake, which decides who may connect. Each side of a connection first sends a
//! `Hello`, and checks the one it receives.
//!
//! # What a `Hello` must prove
//!
//! - The peer belongs to this cluster. The cluster token separates clusters that were started with
//!   different tokens, and the cluster id separates clusters whose members were started
//!   independently.
//! - Neither side's cluster has been replaced by a restore (`restores.rs`).
//! - The peer is a member: it is in the membership table or this start's flags, or another member
//!   lists it.
//! - The peer has the data directory that is registered in the log. A member has cast votes and
//!   acknowledged entries. A directory that was wiped, swapped or restored from a copy lacks them.
//! - The peer has applied the same history (`forks.rs`), and is not a clone (`links.rs`).
//!
//! A member that was offline may have missed the addition of new members. While it has no leader,
//! it accepts a few unknown peers, because one of them may be the leader that brings it up to date.
//!
//! # Limits
//!
//! Two cases are not detected. One is an initial member whose directory was wiped before it was
//! registered (`first_start.rs`). The other is an old copy of a directory from when its member was
//! the only voter, because that copy has no peer to check with.

use super::registration::is_conflicting_start;
use super::restores::keep_one;
use super::torn_log::TornLog;
use super::{Member, join_digest, removed};
use crate::config::has_bug;
use crate::disk::Disk;
use crate::peer::{ANY_MEMBER, Hello, Lane, PeerMessage, PeerRefusal, PeerStats, RefusalKind};
use tenure_machine::{ForkState, Index, MemberId, MemberRecord, Op};

/// How many unknown members may be connected at a time.
pub(super) const UNKNOWN_MAX: usize = 8;

/// A member's data directory, as registered in the log.
struct RegisteredDirectory {
    /// The directory's storage id. `None` if the member has never connected.
    storage: Option<[u8; 16]>,
    boots: u64,
    /// The highest committed index that the member's log is known to have reached.
    end: u64,
}

fn refusal(reason: String) -> Result<(), PeerRefusal> {
    Err(PeerRefusal::temporary(reason))
}

/// Returns a refusal that makes the refused member stop.
fn fatal(reason: String) -> Result<(), PeerRefusal> {
    Err(PeerRefusal { kind: RefusalKind::Fatal, reason })
}

impl<D: Disk> Member<D> {
    /// The first message that this member sends on each peer connection.
    pub fn hello(&self, wall_ms: u64) -> Hello {
        let (last_index, last_term) = self.raft.store().last();
        let applied = self.machine.position();
        let (applied_wall, _) = self.machine.wall();

        Hello {
            cluster_token: self.config.cluster_token.clone(),
            cluster: self.machine.cluster(),
            member: self.config.member,
            name: self.config.name.clone(),
            boot: self.config.boot,
            storage: self.identity.storage,
            boots: self.registration.boots(),
            last_term,
            last_index,
            cluster_version: self.config.cluster_version,
            release: self.config.release.clone(),
            wall_ms,
            join: self.config.join.as_ref().map_or([0; 16], |j| j.secret),
            addresses: self.config.address().map(str::to_owned).into_iter().collect(),
            port: self.config.peer_port,
            found_at: String::new(),
            dialled: ANY_MEMBER,
            dialled_name: String::new(),
            history: self.forks.history().epochs().to_vec(),
            copy_revision: self.copy_revision(),
            skipped_entries: self
                .skipped_entries
                .0
                .iter()
                .map(|(index, term)| (*index, *term))
                .collect(),
            applied: (applied.term.0, applied.index.0),
            torn_term: self.torn_log.as_ref().map(TornLog::term),
            restored_at: self.machine.restored_at().0,
            applied_wall_ms: applied_wall.0,
            is_waiting_copy: self.machine.is_waiting_copy(),
            has_majority: self.has_majority(),
            backup_wall_ms: self.machine.backup_wall().0,
            late_founders: self.late_founders(),
            previous_restore: self.machine.previous_restore().0,
        }
    }

    /// Checks a peer's `Hello`, whichever side opened the connection. If it is accepted, that
    /// incarnation of the peer is marked as connected.
    pub fn handle_hello(&mut self, hello: &Hello, wall_ms: u64) -> Result<(), PeerRefusal> {
        if (hello.member, hello.boot) == (self.config.member, self.config.boot) {
            // This process has dialled itself, at an address that used to belong to another member.
            // The dialling side detects this from the `Hello` that it receives.
            return Ok(());
        }

        self.compare_restores(hello)?;
        // These two raise alarms of their own.
        self.check_caller(hello)?;
        self.check_history(hello)?;

        // The refusals of the next checks are reported to the operator here.
        let verdict = self
            .compare_late_copy(hello)
            .and_then(|()| self.compare_copies(hello))
            .and_then(|()| self.check_hello(hello))
            .and_then(|()| self.compare_skipped_entries(hello));
        if let Err(refusal) = verdict {
            // Refusing a copy of a peer's data directory raises no alarm while the real peer is
            // connected.
            if !self.links.contains(hello.member) {
                let problem = format!("refused here: {}", refusal.reason);
                if view!(self).is_known(hello.member) {
                    self.links.record_problem(hello.member, problem, self.clock.elapsed);
                } else {
                    self.links.record_stranger_problem(hello.member, problem, self.clock.elapsed);
                }
            }
            return Err(refusal);
        }

        if self.links.refuses_clone(hello, self.clock.elapsed) {
            let name = &hello.name;
            return refusal(format!(
                "another process runs as member `{name}`, with a copy of this data directory"
            ));
        }

        // If the address cache is full, a known member may evict an unknown peer's entry. Unknown
        // peers evict nothing.
        let may_replace = self.links.is_full() && view!(self).is_known(hello.member);
        let unknown_peer = self
            .links
            .reported_addresses()
            .keys()
            .copied()
            .find(|id| may_replace && !view!(self).is_known(*id));
        self.links.remember_addresses(hello, unknown_peer);

        self.links.connect(hello, self.clock.elapsed, wall_ms);
        if Some(hello.member) == self.raft.leader() {
            self.early_vote.cancel();
        }
        Ok(())
    }

    /// Call this when all message connections to one incarnation of a peer have closed.
    pub fn handle_disconnect(&mut self, peer: MemberId, boot: u64) {
        if !self.links.disconnect(peer, boot) {
            return;
        }
        if self.lead.is_some() {
            let index = Index(self.raft.matched(peer).min(self.raft.committed()));
            let has_advanced =
                self.machine.member(peer).is_some_and(|r| r.is_live() && r.seen < index);
            self.raft.unreachable(peer);
            if !self.stopping {
                self.end_lost_receives();
            }
            // Record the peer's log position, so that any later leader can detect the peer
            // reconnecting with a shorter log.
            if has_advanced && !self.stopping {
                self.propose_soon(Op::MemberSeen { id: peer, index });
            }
        } else if Some(peer) == self.raft.leader() {
            self.handle_leader_disconnect(peer);
        }
    }

    /// Schedules an early election, because the leader's process has ended or the network path to
    /// it is broken.
    fn handle_leader_disconnect(&mut self, leader: MemberId) {
        let own = self.config.member.0;
        let voters = &self.raft.conf().voters;
        if self.stopping || !voters.contains(&own) {
            return;
        }

        let before = voters.iter().filter(|id| **id != leader.0 && **id < own).count();
        self.raft.forget_leader_contact();
        self.early_vote.start(self.clock.elapsed, before);
    }

    /// Handles a peer's refusal of this member's `Hello`. The operator sees it as an alarm, and a
    /// final refusal may make this member rejoin or retire.
    pub fn handle_refusal(&mut self, by: MemberId, refusal: &PeerRefusal) {
        if !view!(self).is_known(by) {
            return;
        }
        let now = self.clock.elapsed;

        // If this member has restored data, or waits for a peer's copy, a fatal refusal means that
        // the peer has other data, and the operator must choose. Rejoining would silently undo the
        // restore. Retiring the others would stop a healthy cluster, if the restore was meant to
        // repair this member.
        let is_restored = self.copy_revision().is_some() && self.machine.restored_at().0 > 0;
        let awaits_copy = self.config.had_copy && self.is_empty() && self.config.join.is_none();
        if refusal.kind == RefusalKind::Fatal && (is_restored || awaits_copy) {
            self.sightings.record_other_data(now);
            let problem = keep_one(&self.config.name, &view!(self).name_of(by));
            return self.links.record_problem(by, problem, now);
        }

        self.links.record_problem(by, format!("refuses this member: {}", refusal.reason), now);
        match refusal.kind {
            RefusalKind::Temporary => {}
            RefusalKind::Fatal => self.registration.record_refusal(by, &refusal.reason, now),
            RefusalKind::Retired => self.registration.retire(refusal.reason.clone()),
        }
    }

    // Validating a peer's `Hello`.

    /// Refuses a peer of this cluster that has applied other entries. This comes before the checks
    /// that make a peer rejoin, because they assume that this member's history is the right one.
    fn check_history(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        let view = view!(self);
        let (_, peer_applied) = hello.applied;
        let is_same_cluster = hello.cluster == self.machine.cluster()
            && hello.cluster_token == self.config.cluster_token;
        // `compare_copies` and `compare_late_copy` deal with restored or migrated data.
        let is_unused_copy = hello.copy_revision.is_some();
        if !is_same_cluster
            || is_unused_copy
            || !self.forks.has_forked(view, &hello.history, peer_applied)
        {
            return Ok(());
        }

        // The refusal is final only if the peer's writes were given up, or the peer was removed.
        // Otherwise an operator must choose between the two histories.
        let record = self.machine.member(hello.member);
        let is_name_live =
            self.machine.members().any(|member| member.is_live() && *member.name == **name);
        let verdict = match record {
            Some(record) if record.fork == ForkState::Accepted => fatal(format!(
                "member `{name}` has applied entries that the cluster has lost, and `tenure log \
                 accept-loss` has given them up"
            )),
            Some(_) if !is_name_live && self.has_majority() => fatal(removed(name)),
            _ => {
                // Without TLS, any process could raise the alarm.
                if self.config.peers_authenticated || view.is_known(hello.member) {
                    self.forks.record_peer(name, self.clock.elapsed);
                }
                refusal(format!(
                    "`{name}` and `{}` have applied different writes: see `tenure status`",
                    self.config.name
                ))
            }
        };
        self.handle_disconnect(hello.member, hello.boot);

        // The connection to the peer may be older than the fork, so the peer would see no new
        // `Hello`. Stats with this member's history make it notice the fork, and disconnect.
        let applied = self.machine.position().index.0;
        let history = self.forks.history().epochs().to_vec();
        let stats = PeerStats { applied, history, ..PeerStats::default() };
        self.outbox.enqueue(hello.member, Lane::Messages, &PeerMessage::Stats { stats });
        verdict
    }

    /// Checks that a peer is another member of this cluster, with a release that is new enough and
    /// with its registered data directory.
    fn check_hello(&self, hello: &Hello) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        if hello.cluster_token != self.config.cluster_token {
            return refusal(format!(
                "member `{name}` was started for the cluster `{}`, this one is of `{}`: check \
                 --cluster-token and the addresses",
                hello.cluster_token, self.config.cluster_token
            ));
        }
        if hello.member == self.config.member {
            return refusal(format!(
                "`{name}` has this member's own name and id: give each member its own --name"
            ));
        }
        if hello.member.0 == raft::INVALID_ID {
            return refusal(format!("`{name}` has the id 0, which no member may have"));
        }

        if hello.cluster_version < self.machine.cluster_version() {
            return refusal(format!(
                "member `{name}` runs release {}, which is too old for cluster version {}: start \
                 it with release {}",
                hello.release,
                self.machine.cluster_version(),
                self.config.release
            ));
        }

        // The cluster ids must match, unless one is zero, which means that it is not known yet. A
        // joining member has the id from its token.
        let own = self.machine.cluster();
        let expected =
            if own == 0 { self.config.join.as_ref().map_or(0, |join| join.cluster) } else { own };
        if expected != 0 && hello.cluster != 0 && expected != hello.cluster {
            return refusal(format!(
                "member `{name}` holds the data of cluster {:016x}, this one of {expected:016x}: \
                 they were started separately; check which of them has your data, move the \
                 directory of the other away, and add that member with `tenure member add`",
                hello.cluster
            ));
        }

        let is_founding = hello.cluster == 0 && hello.join == [0; 16];
        match self.machine.member(hello.member) {
            Some(record) => self.check_record(hello, record),
            None if view!(self).is_known(hello.member) || self.may_be_added_since(hello) => {
                self.check_directory(hello, self.known_directory(hello.member))
            }
            // The peer was started as an initial member of a new cluster, and would create a second
            // cluster beside this one.
            None if own != 0 && is_founding => fatal(format!(
                "`{name}` was started to found a cluster with this member, which has one already: \
                 add `{name}` with `tenure member add`, and start it as that says"
            )),
            None => refusal(format!(
                "`{name}` is not a member of this cluster: add it with `tenure member add`"
            )),
        }
    }

    /// Whether an unknown peer may have been added while this member was offline. A member with a
    /// leader learns of every member from the log, and need not accept unknown peers.
    fn may_be_added_since(&self, hello: &Hello) -> bool {
        let (last_index, last_term) = self.raft.store().last();
        let own = self.machine.cluster();
        let unknown = self.links.ids().filter(|id| !view!(self).is_known(*id));
        let knows_more = (hello.last_term, hello.last_index) >= (last_term, last_index);
        let is_one_of_few = self.links.contains(hello.member) || unknown.count() < UNKNOWN_MAX;
        // Without TLS any process could claim to be a new member, so a known member must have
        // listed it.
        let is_trusted = self.config.peers_authenticated || self.raft.conf().voters.is_empty();
        is_trusted
            && self.may_not_know_leader()
            && is_one_of_few
            && (own == 0 || (hello.cluster == own && knows_more))
    }

    fn check_record(&self, hello: &Hello, record: &MemberRecord) -> Result<(), PeerRefusal> {
        let name = &record.name;
        // A removed member is accepted until it leaves the Raft configuration, because that change
        // may need its vote.
        if !record.is_live() && !self.raft.is_configured(record.id) {
            let has_rejoined = self
                .machine
                .members()
                .any(|next| next.is_live() && next.name == *name && next.join == [0; 32]);
            return fatal(if has_rejoined {
                format!("member `{name}` has a newer id than this directory")
            } else {
                removed(name)
            });
        }
        if *hello.name != **name {
            return refusal(format!(
                "member {} is called `{name}`, not `{}`: check --name",
                record.id, hello.name
            ));
        }
        let registered = self.known_directory(record.id);
        if registered.storage.is_none()
            && record.join != [0; 32]
            && record.join != join_digest(&hello.join)
        {
            return fatal(format!(
                "the join token of member `{name}` is wrong or outdated: use the newest one"
            ));
        }
        self.check_directory(hello, registered)
    }

    fn check_directory(
        &self,
        hello: &Hello,
        registered: RegisteredDirectory,
    ) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        if has_bug!(self.config, ForgetStorage) {
            return Ok(());
        }
        if registered.storage.is_some_and(|storage| storage != hello.storage) {
            return fatal(format!(
                "member `{name}` comes with another data directory than the one it was registered \
                 with: the directory was wiped or swapped, so it lacks the votes and entries that \
                 the member has promised to keep"
            ));
        }
        // A torn log is repaired by the leader. But it never explains a forgotten term.
        let is_torn = hello.torn_term.is_some()
            && hello.torn_term >= self.raft.store().term_of(registered.end);
        if hello.boots < registered.boots
            || is_conflicting_start(hello.boots, registered.boots)
            || (hello.last_index < registered.end && !is_torn)
        {
            return fatal(format!(
                "the data directory of member `{name}` is older than what the member has \
                 acknowledged: a copy was put back, or files are missing"
            ));
        }
        Ok(())
    }

    /// What the log records about a member's data directory: its id, its number of starts, and how
    /// far its log has reached. These reveal a directory that was wiped or rolled back.
    ///
    /// Entries that are not yet known to be committed count too: they may have been applied before
    /// a restart, and that member proposed them itself.
    fn known_directory(&self, id: MemberId) -> RegisteredDirectory {
        let record = self.machine.member(id);
        let mut known = RegisteredDirectory {
            storage: record.filter(|r| r.has_registered()).map(|r| r.storage),
            boots: record.map_or(0, |r| r.boots),
            end: record.map_or(0, |r| r.seen.0),
        };

        // A leader also knows which committed entries the member has acknowledged.
        if self.lead.is_some() {
            known.end = known.end.max(self.raft.matched(id).min(self.raft.committed()));
        }

        let unapplied_txns = self.unapplied_batches().flatten().flat_map(|batch| batch.txns);
        for op in unapplied_txns.flat_map(|txn| txn.then) {
            match op {
                // Ignore a registration of a different data directory than the member's first,
                // because the state machine will reject that registration.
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

    /// Refuses a peer whose list of operator-skipped log entries differs from ours, because the two
    /// states would diverge. A joining member has applied nothing yet, so it adopts the list from
    /// the members in its join token.
    fn compare_skipped_entries(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        let missing: Vec<_> = hello
            .skipped_entries
            .iter()
            .filter(|(index, term)| !self.skipped_entries.contains(*index, *term))
            .collect();
        let Some((index, term)) = missing.first() else { return Ok(()) };

        let name = &hello.name;
        let applied = self.machine.position().index.0;
        if applied >= *index {
            return refusal(format!(
                "member {name} leaves out entry {index} of the log, which member {} has applied: \
                 replace one of the two",
                self.config.name
            ));
        }

        let is_joining = applied == 0 && self.config.join.is_some();
        if !is_joining || !view!(self).is_known(hello.member) {
            return refusal(format!(
                "member {name} leaves out entry {index} of the log: stop member {} and run `tenure \
                 log skip {index} --term {term}` with its --data-dir",
                self.config.name
            ));
        }

        // Adopt the peer's list, but only once it is on disk.
        let mut all = self.skipped_entries.clone();
        all.0.extend(missing.into_iter().copied());
        match all.store(&mut self.disk) {
            Ok(()) => self.skipped_entries = all,
            Err(error) => return refusal(error.to_string()),
        }
        Ok(())
    }

    /// Whether this member has found no leader among its known peers, so that the leader may be an
    /// unknown peer.
    pub(super) fn may_not_know_leader(&self) -> bool {
        self.raft.conf().voters.is_empty()
            || (self.lead.is_none()
                && self
                    .leader_tracker
                    .has_lost_leader(self.clock.elapsed, self.config.election_ms()))
    }
}
