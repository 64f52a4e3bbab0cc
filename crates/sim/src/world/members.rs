//! Adds, promotes, replaces and removes members while the cluster runs.

use super::clients::{Call, CallKind, MemberChange};
use super::process::{Node, NodeCondition};
use super::{ExitKind, SECOND, World};
use crate::disk::SimDisk;
use tenure_machine::*;
use tenure_replica::{Join, Member, join_digest};

const MEMBERS_MAX: usize = 9;

impl World {
    /// The running member with the highest applied index.
    fn most_advanced(&self) -> Option<&Member<SimDisk>> {
        let running = self
            .nodes
            .iter()
            .filter(|n| n.condition != NodeCondition::Impostor)
            .filter_map(|n| n.member.as_ref());
        running.max_by_key(|m| m.machine().position().index)
    }

    /// The cluster's members and their roles, according to the running member with the highest
    /// applied index.
    pub(super) fn roles(&self) -> Vec<(MemberId, MemberRole)> {
        let known: Vec<_> = self
            .most_advanced()
            .map(|m| m.machine().members().map(|r| (r.id, r.role)).collect())
            .unwrap_or_default();
        if known.is_empty() {
            let founders = &self.nodes[..self.params.members];
            return founders.iter().map(|n| (n.id, MemberRole::Voter)).collect();
        }
        known.into_iter().filter(|(_, role)| *role != MemberRole::Removed).collect()
    }

    pub(super) fn voters(&self) -> Vec<MemberId> {
        self.most_advanced().map(|m| m.status().voters).unwrap_or_default()
    }

    /// Acts as an operator who adds, promotes, removes or replaces a random member.
    pub(super) fn change_members(&mut self) -> Result<(), String> {
        // An initial member that has never started waits for the other initial members.
        if self.options.wipes || !self.known_voters.have_all_registered {
            return Ok(());
        }

        let roles = self.roles();
        let with_role = |wanted| -> Vec<_> {
            roles.iter().filter(|(_, role)| *role == wanted).map(|(id, _)| *id).collect()
        };
        let voters = with_role(MemberRole::Voter);
        let learners = with_role(MemberRole::Learner);
        let may_add = self.nodes.len() < MEMBERS_MAX && roles.len() < self.params.members + 2;

        match self.random.below(8) {
            // Grow the cluster, mostly by a learner that needs a promotion later.
            0..=2 if may_add => self.add(MemberRole::Learner, None),
            3 if may_add => self.add(MemberRole::Voter, None),
            4 if !learners.is_empty() => {
                let id = *self.random.pick(&learners);
                self.request_change(MemberChange::Promote, Op::MemberPromote { id })
            }
            // Remove any member, as long as three remain.
            5 if voters.len() > 3 || voters.len() + learners.len() > 3 => {
                let (id, _) = *self.random.pick(&roles);
                // With one voter fewer, the lost directories might no longer be a minority.
                let has_lost_voter =
                    self.nodes.iter().any(|n| n.is_lost() && voters.contains(&n.id));
                if has_lost_voter {
                    return Ok(());
                }
                self.request_change(MemberChange::Remove, Op::remove_member(id))
            }
            // Replace a voter by a new member.
            6 if may_add && voters.len() >= 3 => {
                let old = *self.random.pick(&voters);
                self.add(MemberRole::Voter, Some(old))
            }
            _ => Ok(()),
        }
    }

    /// Grows a cluster from one member to three.
    pub(super) fn grow(&mut self) -> Result<(), String> {
        let voters = self.voters().len();
        if self.roles().len() < 3 && voters > 0 && self.nodes.len() < 5 {
            self.add(MemberRole::Voter, None)?;
        }
        self.schedule(SECOND, Self::inject_fault);
        Ok(())
    }

    /// Replaces a member whose data directory is corrupt.
    pub(super) fn replace_later(&mut self, node: usize) {
        let old = self.nodes[node].id;
        if self.roles().iter().any(|(id, _)| *id == old)
            && self.nodes.len() < MEMBERS_MAX
            && !self.healing
        {
            // The replacement starts only after a delay, as it would with a human operator.
            let _ = self.add(MemberRole::Voter, Some(old));
        }
    }

    fn add(&mut self, role: MemberRole, replaces: Option<MemberId>) -> Result<(), String> {
        let id = MemberId(self.random.u64() >> 1 | 1);
        let name = format!("n{}", id.0 % 1_000_000);
        let secret: [u8; 16] = self.random.bytes();
        let join = join_digest(&secret);
        let op = Op::MemberAdd {
            id,
            name: name.as_str().into(),
            peer: format!("{name}:1").into(),
            role,
            replaces,
            join,
        };
        self.request_change(MemberChange::Add { id, name, secret }, op)
    }

    pub(super) fn request_change(&mut self, change: MemberChange, op: Op) -> Result<(), String> {
        let number = self.new_call();
        let mut txn = Txn::of(op);
        txn.request = Some(RequestId::Uuid(self.random.bytes()));
        let node = self.random.index(self.nodes.len());
        self.start_call(number, None, node, CallKind::Admin(change), txn)
    }

    /// Follows up on a membership change as an operator would: starts an added member, promotes it
    /// later if it is a learner, and retires a removed one.
    pub(super) fn changed_members(
        &mut self,
        call: &Call,
        change: MemberChange,
        reply: &Reply,
    ) -> Result<(), String> {
        let Ok(result) = &reply.result else { return Ok(()) };
        let record = match result.results.first() {
            Some(OpReply::Member(record)) => record,
            other => return Err(format!("call {} got the reply {other:?}", call.number)),
        };

        match change {
            MemberChange::Add { id, name, secret } => {
                self.counts.add("added members", 1);
                let mut node = Node::new(id, &name, &mut self.random);
                let cluster = self.most_advanced().map_or(0, |m| m.machine().cluster());
                node.join = Some(self.join(cluster, secret));
                self.nodes.push(node);
                self.update_isolation();

                let node = self.nodes.len() - 1;
                let delay = self.random.between(10_000, 2 * SECOND);
                self.schedule(delay, move |w| w.start(node));

                if record.role == MemberRole::Learner {
                    self.schedule_within(6 * SECOND, move |w| {
                        if !w.params.changes_members() || w.healing {
                            return Ok(());
                        }
                        w.request_change(MemberChange::Promote, Op::MemberPromote { id })
                    });
                }
            }
            MemberChange::Promote => self.counts.add("promoted members", 1),
            MemberChange::Remove => {
                self.counts.add("removed members", 1);
                if let Some(node) = self.nodes.iter().position(|n| n.id == record.id) {
                    self.schedule_within(6 * SECOND, move |w| w.retire(node));
                }
            }
        }
        Ok(())
    }

    fn join(&self, cluster: u64, secret: [u8; 16]) -> Join {
        let peers = self.nodes.iter().filter(|n| n.condition == NodeCondition::Healthy);
        Join {
            cluster,
            secret,
            peers: peers.map(|n| (n.id, n.name.clone(), n.peer.clone())).collect(),
        }
    }

    /// Shuts down a removed member once it is no longer a voter.
    fn retire(&mut self, node: usize) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        if self.voters().contains(&self.nodes[node].id) {
            self.schedule(SECOND, move |w| w.retire(node));
            return Ok(());
        }
        self.end_if_running(node, ExitKind::Killed)
    }
}
