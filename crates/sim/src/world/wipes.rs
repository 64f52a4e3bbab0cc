//! Members that lose their data, and rejoin without an operator.
//!
//! A minority loses its data for good. A majority only starts with empty directories for a while,
//! as if its volumes were not mounted, and must not found a second cluster. A member that has
//! rejoined is a new node with the name and the address of the old one.
//!
//! The storage of any number of members also fails for some seconds, which must cost no data.

use super::process::{Node, NodeCondition};
use super::{ExitKind, SECOND, World};
use crate::disk::{FaultRates, SimDisk};
use std::collections::BTreeSet;
use tenure_machine::{CLUSTER_VERSION, MemberId};
use tenure_replica::{DataLoss, RejoinRequest, RejoinResponse};

impl World {
    pub(super) fn inject_wipe(&mut self) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        self.schedule_within(2 * SECOND, Self::inject_wipe);

        let healthy: Vec<_> =
            (0..self.nodes.len()).filter(|node| !self.nodes[*node].is_lost()).collect();
        let any = *self.random.pick(&healthy);
        let node = self
            .leader()
            .filter(|leader| healthy.contains(leader) && self.random.chance(1, 3))
            .unwrap_or(any);

        match self.random.below(11) {
            0 => self.unmount_all_but(node),
            1 => self.impersonate(node),
            2 => self.fail_storage(),
            3 | 4 => self.return_from_old_copy(node),
            _ => self.wipe(node),
        }
    }

    /// Whether a majority of the names would still have a voter with its data.
    pub(super) fn may_lose_name(&self, node: usize) -> bool {
        let in_table = |n: &&Node| self.known_voters.future_voters.contains(&n.id);
        let lost =
            self.nodes.iter().filter(in_table).filter(|n| n.is_lost()).chain([&self.nodes[node]]);
        let lost: BTreeSet<_> = lost.map(|n| &n.name).collect();
        self.known_voters.have_all_registered && 2 * lost.len() < self.params.members
    }

    fn wipe(&mut self, node: usize) -> Result<(), String> {
        if !self.may_lose_name(node) {
            return Ok(());
        }
        self.counts.add("wiped members", 1);
        let empty = SimDisk::new(self.random.fork());
        self.lose_directory(node, empty, DataLoss::Empty)
    }

    fn lose_directory(
        &mut self,
        node: usize,
        instead: SimDisk,
        loss: DataLoss,
    ) -> Result<(), String> {
        self.nodes[node].condition = NodeCondition::Damaged;
        self.end_if_running(node, ExitKind::Power)?;
        self.trace.log(|| format!("{} us: n{node} loses its directory: {loss:?}", self.now));
        // A process that reaches no other member starts with its old id, until one refuses it.
        let starts = self.random.coin() && self.known_voters.voters.contains(&self.nodes[node].id);
        let n = &mut self.nodes[node];
        n.disk = instead;
        n.condition = if starts { NodeCondition::Impostor } else { NodeCondition::Damaged };
        self.start(node)?;
        self.schedule_within(3 * SECOND, move |w| {
            w.nodes[node].condition = NodeCondition::Damaged;
            w.end_if_running(node, ExitKind::Killed)?;
            w.rejoin(node, loss)
        });
        Ok(())
    }

    /// Makes every read, write and sync fail for a while, at all members or at some.
    fn fail_storage(&mut self) -> Result<(), String> {
        self.counts.add("storage outages", 1);
        let is_shared = self.random.coin();
        let disks: Vec<_> = self
            .nodes
            .iter()
            .filter(|_| is_shared || self.random.coin())
            .map(|n| n.disk.clone())
            .collect();
        let always = FaultRates { write: 10_000, sync: 10_000, read: 10_000, names: 0 };
        disks.iter().for_each(|disk| disk.set_faults(always));
        self.schedule_within(5 * SECOND, move |_| {
            disks.iter().for_each(|disk| disk.set_faults(FaultRates::default()));
            Ok(())
        });
        Ok(())
    }

    /// Puts an old copy in place of a directory for good, if the others know of a later start.
    fn return_from_old_copy(&mut self, node: usize) -> Result<(), String> {
        let registered = self.known_elsewhere(node).map_or(0, |(boots, _)| boots);
        match self.nodes[node].copy.as_ref().filter(|copy| copy.boots < registered) {
            Some(copy) if self.may_lose_name(node) => {
                self.counts.add("old copies", 1);
                self.lose_directory(node, copy.disk.copy(), DataLoss::Damaged)
            }
            _ => Ok(()),
        }
    }

    /// Starts all other members with empty directories, where this one cannot reach them. They must
    /// not found a second cluster.
    fn unmount_all_but(&mut self, node: usize) -> Result<(), String> {
        if !self.known_voters.have_all_registered || self.nodes.iter().any(Node::is_lost) {
            return Ok(());
        }

        // Only `node` keeps its data, so it must know every registration to refuse the empty
        // members.
        let Some(member) = &self.nodes[node].member else { return Ok(()) };
        let registered = member.machine().members().filter(|record| record.has_registered());
        if registered.count() < self.nodes.len() {
            return Ok(());
        }

        self.counts.add("unmounted majorities", 1);
        let others: Vec<_> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        for &other in &others {
            self.nodes[other].condition = NodeCondition::Impostor;
            self.end_if_running(other, ExitKind::Killed)?;
            let empty = SimDisk::new(self.random.fork());
            self.mount_for_a_while(other, empty);
            self.start(other)?;
        }
        self.cut(others.into_iter().map(|other| (node, other)).collect())
    }

    /// Checks that the leader lets no second process take the name of a connected member.
    fn impersonate(&mut self, node: usize) -> Result<(), String> {
        let request = self.rejoin_request(node, DataLoss::Empty);
        let id = self.nodes[node].id;
        let Some(leader) = self.leader().and_then(|leader| self.nodes[leader].member.as_mut())
        else {
            return Ok(());
        };

        let before = leader.status();
        if before.members.iter().any(|member| member.record.id == id && member.is_connected) {
            leader.handle_rejoin(&request);
        }
        if leader.status().proposed == before.proposed {
            Ok(())
        } else {
            Err(format!("n{node} is replaced while it is connected"))
        }
    }

    fn rejoin_request(&mut self, node: usize, loss: DataLoss) -> RejoinRequest {
        RejoinRequest {
            cluster_token: "simulated".to_owned(),
            name: self.nodes[node].name.clone(),
            peer: self.nodes[node].peer.clone(),
            id: RejoinRequest::new_id(self.random.u64()),
            cluster_version: CLUSTER_VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            loss,
            cluster: 0,
            is_dry_run: false,
        }
    }

    pub(super) fn rejoin(&mut self, node: usize, loss: DataLoss) -> Result<(), String> {
        let request = self.rejoin_request(node, loss);
        self.send_rejoin_request(node, request)
    }

    /// Asks every reachable member to readmit a member that has lost its data, and repeats until
    /// one agrees. The member then starts as a new node.
    fn send_rejoin_request(&mut self, node: usize, request: RejoinRequest) -> Result<(), String> {
        let mut grant = None;
        for other in 0..self.nodes.len() {
            let is_reached = self.nodes[other].listens() && self.network.passes(node, other);
            let Some(member) = self.nodes[other].member.as_mut().filter(|_| is_reached) else {
                continue;
            };
            let response = member.handle_rejoin(&request);
            self.trace.log(|| {
                format!("{} us: n{other} to n{node} as {}: {response:?}", self.now, request.id)
            });
            self.poll_soon(other);

            match response {
                RejoinResponse::Granted(join) if self.network.passes(other, node) => {
                    grant = Some(join)
                }
                RejoinResponse::Refused(reason) | RejoinResponse::Removed(reason) => {
                    return Err(format!("n{node} needs a person: {reason}"));
                }
                _ => {}
            }
        }

        match grant {
            // The process crashes before it has created its directory.
            Some(_) if !self.healing && self.random.chance(1, 8) => {
                self.schedule_within(SECOND, move |w| w.rejoin(node, request.loss));
            }
            Some(join) => {
                self.counts.add("rejoined members", 1);
                self.nodes.push(Node {
                    join: Some(join),
                    ..Node::new(request.id, &request.name, &mut self.random)
                });
                self.update_isolation();
                return self.start(self.nodes.len() - 1);
            }
            None => self.schedule(250_000, move |w| w.send_rejoin_request(node, request)),
        }
        Ok(())
    }

    /// Whether each name has one member, which has its data and votes.
    pub(super) fn has_all_voters(&self) -> bool {
        let is_healthy =
            |id: &MemberId| self.nodes.iter().any(|n| n.id == *id && n.runs() && !n.is_lost());
        let voters = self.voters();
        self.roles().len() == voters.len() && voters.iter().all(is_healthy)
    }
}
