//! Decides whether a member that has lost its data may rejoin.
//!
//! The process draws a new id, and repeats its request at all members until one grants or refuses
//! it. The leader adds the id to the membership table, under the old name, as the replacement of
//! the old id. From there, `membership.rs` treats it like any replacement: it is a learner until it
//! has caught up, and then takes the old vote in one change. So no promise of the old id binds it,
//! and the number of voters stays the same. See `docs/design/rejoining.md`.
//!
//! The caller must have checked that the process knows the cluster secret.

use super::{Member, READ_NUMBERS, removed};
use crate::config::{Join, has_bug};
use crate::disk::Disk;
use crate::effects::{Alarm, PREFER_BACKUP};
use crate::fault::Fault;
use crate::peer::{DataLoss, RejoinRequest, RejoinResponse};
use tenure_machine::{MemberId, MemberRecord, MemberRole, Op, Origin, Remover, Txn, without_build};

/// How long a replacement may take to connect, before the leader stops waiting for it.
const CONNECT_MS: u64 = 5_000;

fn wait<T>(reason: &str) -> Result<T, RejoinResponse> {
    Err(RejoinResponse::Wait(reason.to_owned()))
}

impl<D: Disk> Member<D> {
    /// Responds to a process that has lost its data. The leader may propose a change, so poll
    /// afterwards. A request is granted only after that change is committed.
    pub fn handle_rejoin(&mut self, request: &RejoinRequest) -> RejoinResponse {
        let changes = match self.plan_rejoin(request) {
            Ok(_) if request.is_dry_run => return RejoinResponse::Vacant,
            Ok(changes) => changes,
            Err(response) => {
                // Instead of making the process wait here, send it to the leader if there is one.
                let leader = self.connected_leader().filter(|_| self.has_quorum_contact());
                return match (response, leader.and_then(|(id, _)| self.machine.member(id))) {
                    (RejoinResponse::Wait(_), Some(leader)) => {
                        RejoinResponse::Redirect(leader.name.to_string(), leader.peer.to_string())
                    }
                    (response, _) => response,
                };
            }
        };

        if let Err(fault) = self.propose_member_changes(changes) {
            return RejoinResponse::Wait(fault.to_string());
        }
        if let Some(lead) = &mut self.lead {
            lead.record_rejoin(self.clock.elapsed);
        }

        let cause = if request.loss == DataLoss::Removed {
            "is back after its removal"
        } else {
            "has lost its data"
        };
        self.notices.push(format!("member `{}` {cause}, and rejoins under a new id", request.name));
        RejoinResponse::Wait("the leader has proposed it".to_owned())
    }

    /// Plans the changes of the membership table that let a process rejoin under a new id. If there
    /// is nothing to propose, `Err` has the response to the process, which may also be a grant.
    fn plan_rejoin(&mut self, request: &RejoinRequest) -> Result<Vec<Op>, RejoinResponse> {
        // A cluster id is zero if the process, or this member, does not know it.
        let cluster = self.machine.cluster();
        let is_ours = request.cluster_token == self.config.cluster_token
            && [0, cluster].contains(&request.cluster);
        if self.faulty || cluster == 0 || !is_ours {
            return Err(RejoinResponse::Unknown);
        }

        // If the table has the new id already, this repeats a request that was decided.
        if let Some(record) = self.machine.member(request.id) {
            if record.removed_by == Some(Remover::Operator) {
                return Err(RejoinResponse::Removed(removed(&record.name)));
            }
            let is_granted =
                record.is_live() && *record.name == *request.name && !record.has_registered();
            return Err(if is_granted {
                RejoinResponse::Granted(self.join_of(record))
            } else {
                RejoinResponse::Refused("the cluster has withdrawn its consent".to_owned())
            });
        }

        // Find the member to replace, which must really be gone.
        let old = match self.find_rejoining(request) {
            Err(RejoinResponse::Removed(_)) if request.loss == DataLoss::Removed => {
                return self.plan_return(request);
            }
            found => found?.clone(),
        };
        // If an earlier replacement has not become a voter yet, this one takes over its task.
        let predecessor = old.replaces.filter(|id| !view!(self).is_removed(*id));
        let is_connected =
            [old.id].into_iter().chain(predecessor).any(|id| self.is_connected_to_any(id));
        if is_connected && !has_bug!(self.config, ReplaceConnected) {
            return Err(RejoinResponse::Connected);
        }

        if let Some(reason) = self.obstacle(request, &old) {
            self.links.record_refused_rejoin(old.id, reason.clone());
            // Only a leader refuses for good, because a follower may be behind. But if one of two
            // voters has lost its data, no leader can be elected, so the other voter decides.
            let decides = self.is_leader()
                || (self.raft.leader().is_none() && self.raft.conf().voters.len() <= 2);
            return if decides { Err(RejoinResponse::Refused(reason)) } else { wait(&reason) };
        }

        self.check_ready_for_rejoin()?;
        self.plan_replacement(request, &old, predecessor)
    }

    /// The changes that put the new id in the place of `old`. `predecessor` is the member that
    /// `old` was itself still replacing.
    fn plan_replacement(
        &self,
        request: &RejoinRequest,
        old: &MemberRecord,
        predecessor: Option<MemberId>,
    ) -> Result<Vec<Op>, RejoinResponse> {
        let add = |role, replaces| Op::MemberAdd {
            id: request.id,
            name: old.name.clone(),
            peer: request.peer.as_str().into(),
            role,
            replaces,
            join: [0; 32],
        };

        // A voter stays until the new id has caught up and takes its vote.
        if view!(self).is_voter(old.id) {
            if predecessor.is_some() {
                return wait("its last replacement is not complete");
            }
            return Ok(vec![add(MemberRole::Voter, Some(old.id))]);
        }

        // A learner is swapped at once, unless the member that it was to replace has been removed.
        if predecessor != old.replaces {
            return Err(RejoinResponse::Refused(removed(&old.name)));
        }
        Ok(vec![
            Op::MemberRemove { id: old.id, by: Remover::Leader, remaining: Vec::new() },
            add(old.role, predecessor),
        ])
    }

    /// Adds a removed member again. It is one more voter once it has caught up.
    fn plan_return(&self, request: &RejoinRequest) -> Result<Vec<Op>, RejoinResponse> {
        if let Some(other) =
            self.machine.members().find(|other| other.is_live() && *other.peer == *request.peer)
        {
            return Err(RejoinResponse::Refused(format!(
                "{} is the peer address of member `{}`",
                other.peer, other.name
            )));
        }
        if request.cluster_version < self.machine.cluster_version() {
            return Err(RejoinResponse::Refused(format!(
                "its release is too old: start it with {}",
                self.config.release
            )));
        }
        self.check_ready_for_rejoin()?;

        Ok(vec![Op::MemberAdd {
            id: request.id,
            name: request.name.as_str().into(),
            peer: request.peer.as_str().into(),
            role: MemberRole::Voter,
            replaces: None,
            join: [0; 32],
        }])
    }

    /// Finds the member that a rejoining process claims to be: the live member of that name that no
    /// other is replacing. Only the leader refuses, because a follower's table may be outdated.
    fn find_rejoining(&self, request: &RejoinRequest) -> Result<&MemberRecord, RejoinResponse> {
        let name = &request.name;
        let namesakes = || self.machine.members().filter(|record| *record.name == **name);

        let leads = self.is_leader() && self.has_majority();
        let refuse = |reason| {
            if leads { Err(RejoinResponse::Refused(reason)) } else { wait("it does not lead") }
        };
        let report_removal = || {
            if leads {
                Err(RejoinResponse::Removed(removed(name)))
            } else {
                wait("it does not lead")
            }
        };
        let never_started =
            || Err(if leads { RejoinResponse::NeverStarted } else { RejoinResponse::Unknown });

        let Some(record) =
            namesakes().find(|record| record.is_live() && self.successor_of(record.id).is_none())
        else {
            // The member is being replaced, has been removed, or has never existed.
            let successor = namesakes()
                .filter(|record| record.is_live())
                .find_map(|record| self.successor_of(record.id));
            return match successor {
                Some(next) => {
                    refuse(format!("an operator is replacing member `{name}` by `{}`", next.name))
                }
                None if namesakes().next().is_some() => report_removal(),
                None => never_started(),
            };
        };

        // An invited or initial member that has never registered needs a first start, not a rejoin.
        let has_token = |record: &MemberRecord| record.join != [0; 32];
        let is_founder = request.loss == DataLoss::Empty && view!(self).is_voter(record.id);
        if !record.has_registered() && (has_token(record) || is_founder) {
            return never_started();
        }

        // The process is at the address of a removed member, whose name the operator has given to
        // another machine with a join token. It must not take that machine's place.
        let is_here = |record: &MemberRecord| *record.peer == *request.peer;
        let was_here =
            !is_here(record) && namesakes().any(|former| !former.is_live() && is_here(former));
        if was_here && request.loss != DataLoss::Removed && namesakes().any(has_token) {
            return report_removal();
        }

        // The address of the process must not belong to another member.
        let is_other = |other: &&MemberRecord| {
            other.is_live() && other.id != record.id && Some(other.id) != record.replaces
        };
        match self.machine.members().filter(is_other).find(|other| is_here(other)) {
            Some(other) => {
                refuse(format!("{} is the peer address of member `{}`", other.peer, other.name))
            }
            None => Ok(record),
        }
    }

    fn successor_of(&self, id: MemberId) -> Option<&MemberRecord> {
        self.machine.members().find(|record| record.is_live() && record.replaces == Some(id))
    }

    /// Whether this member gets messages from a member, or a peer does. A frozen process keeps its
    /// connections open, perhaps for good.
    fn is_connected_to_any(&self, id: MemberId) -> bool {
        let peers = self
            .links
            .iter()
            .filter(|(peer, _)| view!(self).is_synced(*peer) && view!(self).is_connected(*peer));
        let mut stats = peers.filter_map(|(_, link)| link.stats());
        view!(self).is_connected(id)
            || (self.raft.conf().voters.contains(&id.0)
                && stats.any(|stats| !stats.unheard.contains(&id.0)))
    }

    /// The reason why member `old` must not rejoin automatically, if there is one. The text says
    /// what the operator should do instead.
    fn obstacle(&self, request: &RejoinRequest, old: &MemberRecord) -> Option<String> {
        let voters = &self.raft.conf().voters;
        let others = || {
            self.machine
                .members()
                .filter(|other| other.name != old.name && voters.contains(&other.id.0))
        };

        // A release that replays the log differently must already run on a majority. The rejoining
        // member does not count, or a faulty release would spread by rejoins.
        let with_release = others().filter(|other| *other.release == *request.release).count();
        if request.loss == DataLoss::OtherRelease && with_release <= voters.len() / 2 {
            return Some(format!(
                "its files are intact, but release {} replays them differently, and no majority of \
                 the others runs that release: start it with the release that its error names",
                request.release
            ));
        }

        if voters.len() <= 2 && voters.contains(&old.id.0) {
            return Some(format!(
                "the other voters are not a majority without it: restore the cluster from the \
                 state of one of them (`tenure backup save --stale`, `tenure restore`). \
                 {PREFER_BACKUP}"
            ));
        }

        let has_files = matches!(
            request.loss,
            DataLoss::Damaged | DataLoss::DamagedAgain | DataLoss::OtherRelease
        );
        if has_files && self.forks.is_open(view!(self), old) {
            return Some(
                "it has applied writes that the others lack: save what you need from its \
                directory. To give them up, empty the directory and start it"
                    .to_owned(),
            );
        }

        let version = without_build(&request.release);
        let differing: Vec<_> = others()
            .filter(|other| other.has_registered() && without_build(&other.release) != version)
            .collect();
        // If most voters run another release, this one may have caused the loss, by misreading or
        // misapplying the log. It would do so again.
        let is_suspect = request.loss != DataLoss::Empty && differing.len() > voters.len() / 2;
        if is_suspect || request.cluster_version < self.machine.cluster_version() {
            let own = &request.release;
            let theirs = differing.first().map_or(&*self.config.release, |other| &other.release);
            return Some(format!(
                "it runs release {own}, but the majority runs {theirs}: start it with {theirs}"
            ));
        }

        (request.loss == DataLoss::DamagedAgain).then(|| {
            "its data is damaged again after a rejoin: check its disk and its memory. To let it \
             rejoin once more, move the directories set-aside-* out of its data directory, and \
             start it"
                .to_owned()
        })
    }

    /// Requires a leader with a majority that is making no other change to the members.
    fn check_ready_for_rejoin(&self) -> Result<(), RejoinResponse> {
        let now = self.clock.elapsed;
        if !self.has_majority() {
            return wait("it has no majority");
        }
        if self.comparison.is_in_stalemate(view!(self)) {
            return wait("the members have different states");
        }
        let lead = match &self.lead {
            Some(lead) if lead.is_serving() && !self.stopping => lead,
            _ => return wait("it does not lead"),
        };
        if self.is_changing_members() || !self.raft.conf().voters_outgoing.is_empty() {
            return wait("a change of the members is under way");
        }

        // Members join one at a time. A member that does not connect blocks the next only briefly.
        let is_joining = |record: &&MemberRecord| {
            let is_replacing = record.replaces.is_some_and(|old| !view!(self).is_removed(old));
            let is_expected = now < lead.rejoined_at() + CONNECT_MS;
            record.is_live()
                && (is_replacing || !record.has_registered())
                && (is_expected || view!(self).is_connected(record.id))
        };
        match self.machine.members().find(is_joining) {
            Some(other) => wait(&format!("member `{}` joins first", other.name)),
            None => Ok(()),
        }
    }

    fn join_of(&self, new: &MemberRecord) -> Join {
        let others =
            self.machine.members().filter(|other| other.is_live() && other.name != new.name);
        let peers = others
            .map(|other| (other.id, other.name.to_string(), other.peer.to_string()))
            .collect();
        Join { cluster: self.machine.cluster(), secret: Join::NO_SECRET, peers }
    }

    /// Proposes changes of the table as one entry. They bypass the queue of requests, so that no
    /// promotion can come between the decision and the entry.
    fn propose_member_changes(&mut self, changes: Vec<Op>) -> Result<(), Fault> {
        // No caller waits for the replies, and none ever gets such a high number.
        let origin =
            Origin { member: self.config.member, boot: self.config.boot, first: READ_NUMBERS / 2 };
        self.propose_batch(
            origin,
            changes.into_iter().map(Txn::of_member).collect(),
            self.clock.elapsed,
        )
        .map(drop)
    }

    /// Removes a rejoining learner if its old id has connected after all, or an operator has
    /// removed that id. Returns whether there was one.
    pub(super) fn cancel_obsolete_rejoin(&mut self) -> Result<bool, Fault> {
        let is_obsolete = |new: &&MemberRecord| {
            let Some(old) = new.replaces.and_then(|id| self.machine.member(id)) else {
                return false;
            };
            // Unlike an operator's replacement, a rejoin keeps the name and has no join token.
            let is_rejoining = new.is_live() && new.name == old.name && new.join == [0; 32];
            let is_back = old.id == self.config.member
                || (view!(self).is_synced(old.id) && view!(self).is_connected(old.id));
            is_rejoining && !view!(self).is_voter(new.id) && (is_back || !old.is_live())
        };
        let Some(id) = self.machine.members().find(is_obsolete).map(|new| new.id) else {
            return Ok(false);
        };

        let removal = Op::MemberRemove { id, by: Remover::Leader, remaining: Vec::new() };
        self.propose_member_changes(vec![removal])?;
        Ok(true)
    }

    pub(super) fn rejoin_alarms(&self) -> impl Iterator<Item = Alarm> {
        let refused = self.links.refused_rejoins();
        let open = refused
            .filter(|(id, _)| !view!(self).is_removed(*id) && self.successor_of(*id).is_none());
        open.map(|(id, reason)| Alarm::RejoinRefused {
            member: view!(self).name_of(id),
            reason: reason.to_owned(),
        })
    }
}
