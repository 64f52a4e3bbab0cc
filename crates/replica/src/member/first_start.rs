//! The rules for an initial member whose log is empty.
//!
//! Such a member cannot know whether this is the cluster's first start, or its directory was wiped.
//! Two wiped members of three would found a second cluster. Only the third can prevent that, by
//! refusing their directories. So a member with an empty log takes part in an election only after
//! *all* initial members have accepted it.
//!
//! To follow the leader of an existing cluster, it needs fewer: enough members with data that one
//! of them would know of an earlier directory. `docs/design/rejoining.md` has the argument.
//!
//! A single member that was given a secret may be a wiped founder too. So it listens for a moment
//! before it founds a cluster, and rejoins if the members of an existing one dial it.
//!
//! If all disks are lost, only the backup knows of the old cluster. While the server reports such
//! an obstacle, an empty member elects no empty log. It still elects a copy, and follows a leader.
//!
//! # Copies
//!
//! After a migration or a restore, some initial members start with a copy of the old data, and the
//! copies may differ. A member that meets a newer copy gives up its own, and starts again empty.
//! The last copy waits for all others, is the only log that they elect, and becomes their snapshot.
//! If the operator allows it, a majority is enough for a restored copy: see `restores.rs`.

use super::Member;
use super::links::Link;
use super::restores::keep_one;
use crate::disk::Disk;
use crate::effects::Alarm;
use crate::peer::{Hello, PeerRefusal, RefusalKind};
use raft::eraftpb::{Message, MessageType};
use tenure_machine::{Call, MemberId, Op, Txn};

/// How long after its start a member waits for the others before it names them.
const PATIENCE_MS: u64 = 1_500;
/// How long a single member listens before it founds a cluster. Peers dial every second.
const LISTEN_MS: u64 = 2_000;

/// Whether a connected peer accepts this member. A peer that has dialled may still refuse the
/// `Hello` that it got back, unless it has no log and therefore knows no directory.
fn has_accepted(link: &Link) -> bool {
    link.log_end() == (0, 0) || link.stats().is_some()
}

/// Whether a message to an empty member furthers the election of an empty member.
fn elects_empty_log(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => message.index == 0,
        MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => !message.reject,
        _ => false,
    }
}

/// Whether a restored cluster accepts a transaction while it waits for voters: an operator needs it
/// to log in, to repeat a revocation or to add them, or a member to start.
pub(super) fn allowed_while_awaiting(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).all(|op| match op {
        Op::Call(logged) => matches!(
            logged.call,
            Call::RestoreConfigure(_)
                | Call::AccessDisable(_)
                | Call::UserSetPassword(_)
                | Call::UserDelete(_)
                | Call::UserRevoke(_)
                | Call::RoleRevoke(_)
        ),
        _ => matches!(
            op,
            Op::SetTokenKey { .. }
                | Op::EndLogin { .. }
                | Op::SetLimit { .. }
                | Op::OldClusterServed
                | Op::RaiseVersion { .. }
                | Op::MemberAdd { .. }
                | Op::MemberPromote { .. }
                | Op::MemberRemove { .. }
                | Op::MemberUpdate { .. }
                | Op::MemberInvite { .. }
                | Op::MemberRegister { .. }
        ),
    })
}

impl<D: Disk> Member<D> {
    /// Whether this member has never stored an entry or a snapshot.
    pub fn is_empty(&self) -> bool {
        self.raft.store().last_index() == 0
    }

    fn is_first_start(&self) -> bool {
        let is_founder = self.is_empty() && self.raft.conf().voters.len() > 1;
        (is_founder && !self.config.bootstrap_with_majority) || self.copy_revision().is_some()
    }

    /// The revision of this member's state, if it is a copy for which no election has begun.
    pub fn copy_revision(&self) -> Option<u64> {
        let store = self.raft.store();
        let at = self.machine.position();
        // Each leader's first entry has a new term, and only a copy has a state but no entry.
        let is_untouched =
            store.first_index() > store.last_index() && self.raft.term() == at.term.0;
        let is_copy =
            is_untouched && self.machine.cluster() != 0 && self.machine.members().next().is_none();
        (is_copy && self.raft.conf().voters.len() > 1).then(|| self.machine.revision().0)
    }

    /// Ensures that a new cluster starts from only one copy of migrated or restored data. If this
    /// member has such a copy, it refuses an initial member that has data too, because their logs
    /// are unrelated. If the peer's copy is newer, this member also gives up its own.
    pub(super) fn compare_copies(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        // Once a listed member is known to have a copy, a majority of empty members must not
        // begin without it.
        if hello.copy_revision.is_some()
            && self.config.peers.iter().any(|(_, name, _)| *name == hello.name)
        {
            self.config.bootstrap_with_majority = false;
        }

        let is_founder = hello.cluster_token == self.config.cluster_token
            && self.raft.is_configured(hello.member);
        let peer_has_data = is_founder && hello.last_index > 0;
        let Some(own) = self.copy_revision().filter(|_| peer_has_data) else {
            return Ok(());
        };
        self.sightings.record_other_data(self.clock.elapsed);

        let name = &hello.name;
        let own_name = &self.config.name;
        let is_restored = self.machine.restored_at().0 > 0;
        let reason = match hello.copy_revision {
            // The alarm shows the last refusal in either direction, so both give the same advice.
            None if is_restored => keep_one(own_name, name),
            None => format!(
                "`{own_name}` has a new copy of the data, but `{name}` has run with its own: keep \
                 only one of the two data directories"
            ),
            Some(theirs) => {
                // The older copy gives way. The time of the last write counts first, because the
                // revision of a restored copy only shows when the restore ran.
                let (applied_wall, _) = self.machine.wall();
                let their_rank = (hello.applied_wall_ms, theirs, hello.member);
                let our_rank = (applied_wall.0, own, self.config.member);
                if their_rank > our_rank {
                    let is_peer_restored = hello.restored_at > 0;
                    self.registration.supersede(if is_peer_restored {
                        format!(
                            "member `{name}` was restored from a backup that is at least as new"
                        )
                    } else {
                        format!(
                            "member `{name}` has a copy up to revision {theirs}, and this \
                             member up to {own}"
                        )
                    });
                }
                format!(
                    "`{own_name}` and `{name}` both have a copy of the data, and the older copy \
                     will be set aside"
                )
            }
        };
        Err(PeerRefusal { kind: RefusalKind::Temporary, reason })
    }

    /// Replaces [`Config::founding_obstacle`](crate::Config::founding_obstacle).
    pub fn set_founding_obstacle(&mut self, obstacle: Option<String>) {
        self.config.founding_obstacle = obstacle;
    }

    fn founding_obstacle(&self) -> Option<&String> {
        self.config.founding_obstacle.as_ref().filter(|_| self.is_empty())
    }

    /// Whether this single member must not found a cluster yet.
    pub(super) fn listens_for_cluster(&self) -> bool {
        let listens =
            self.config.listens_alone && self.is_empty() && self.clock.elapsed < LISTEN_MS;
        (listens || self.founding_obstacle().is_some()) && self.raft.is_alone()
    }

    /// Refuses a member of another cluster that dials this single member by its name.
    pub(super) fn check_caller(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        let name = &hello.name;
        let own_name = &self.config.name;
        let is_call = hello.dialled_name == *own_name
            && hello.cluster_token == self.config.cluster_token
            && ![0, self.machine.cluster()].contains(&hello.cluster);
        if !(is_call && self.config.listens_alone && self.raft.is_alone()) {
            return Ok(());
        }

        let reason = if self.is_empty() {
            self.links.remember_addresses(hello, None);
            self.registration.expel(format!(
                "it is empty, and member `{name}` of an existing cluster expects it"
            ));
            format!("`{own_name}` has lost its data, and will rejoin")
        } else {
            self.registration.record_call(name, self.clock.elapsed, &mut self.disk);
            format!(
                "`{own_name}` runs as a cluster of its own: if it had lost its directory, stop it, \
                 move the new directory away, and start it with --cluster"
            )
        };
        Err(PeerRefusal { kind: RefusalKind::Temporary, reason })
    }

    /// The initial members that have not accepted this one.
    fn absent_founders(&self) -> impl Iterator<Item = MemberId> {
        let others = self
            .raft
            .conf()
            .voters
            .iter()
            .map(|id| MemberId(*id))
            .filter(|id| *id != self.config.member);
        others.filter(|id| !self.links.get(*id).is_some_and(has_accepted))
    }

    /// Whether this member, or a connected one, has a restored copy that waits for its members.
    fn knows_restored_copy(&self) -> bool {
        self.machine.is_waiting_copy()
            || self.links.iter().any(|(_, link)| link.hello().is_waiting_copy)
    }

    /// Whether enough initial members have accepted this one for an election.
    fn has_enough_founders(&self) -> bool {
        let absent = self.absent_founders().count();
        let is_majority_enough = self.config.restore_with_majority
            && self.knows_restored_copy()
            && self.sightings.is_uncontested(self.clock.elapsed);
        absent == 0 || (is_majority_enough && 2 * absent < self.raft.conf().voters.len())
    }

    /// Whether a message may reach the Raft library at what looks like this member's first start.
    /// Its directory may in fact have been wiped, which the library assumes never happens.
    pub(super) fn admit_at_first_start(&self, message: &Message) -> bool {
        // If there is a backup to restore, for example, no empty cluster may be founded.
        if self.founding_obstacle().is_some() && elects_empty_log(message) {
            return false;
        }
        if !self.is_first_start() {
            return true;
        }

        // An election needs enough initial members, and none with a newer log than the candidate's.
        let is_complete = self.has_enough_founders();
        let may_elect =
            |end| is_complete && self.links.iter().all(|(_, link)| link.log_end() <= end);
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                may_elect((message.log_term, message.index))
            }
            // These two are the only ways to become a candidate.
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => {
                let empty_log = (0, 0);
                message.reject || may_elect(empty_log)
            }
            // Following a leader needs less: enough members with data that one of them would know
            // of an earlier directory.
            _ => {
                // An initial member may have rejoined under another id.
                let has_data = |name: &String| {
                    let ids = self
                        .links
                        .reported_addresses()
                        .iter()
                        .filter(|(_, (reported_name, _))| reported_name == name);
                    ids.filter_map(|(id, _)| self.links.stats(*id))
                        .any(|stats| stats.last_index > 0)
                };
                let with_data = self.config.peers.iter().filter(|(_, name, _)| has_data(name));
                is_complete || with_data.count() >= self.raft.conf().voters.len().div_ceil(2)
            }
        }
    }

    pub(super) fn first_start_alarm(&self) -> Option<Alarm> {
        if self.clock.elapsed < PATIENCE_MS {
            return None;
        }
        let are_all_empty = || self.links.iter().all(|(_, link)| link.log_end() == (0, 0));
        if let Some(reason) =
            self.founding_obstacle().filter(|_| are_all_empty() && !self.config.had_copy)
        {
            return Some(Alarm::NotFounded { reason: reason.clone() });
        }
        if !self.is_first_start() {
            return None;
        }
        let mut absent: Vec<_> = self.absent_founders().map(|id| view!(self).name_of(id)).collect();
        absent.sort();
        let is_restore = self.knows_restored_copy();
        (!absent.is_empty()).then_some(Alarm::FirstStart { absent, is_restore })
    }
}
