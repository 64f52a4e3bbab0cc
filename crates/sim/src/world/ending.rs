//! The end of a run: faults stop, and every guarantee is checked.
//!
//! Every member of the cluster must serve a write and a read, sessions without renewals must end,
//! and all members must reach the same state. Then the histories of the clients are checked as a
//! whole.

use super::clients::{self, CallKind};
use super::network::NetworkQuality;
use super::process::{Node, NodeCondition};
use super::{ExitKind, Report, SECOND, World};
use crate::oracle::{linear, state};
use std::collections::BTreeSet;
use tenure_machine::*;
use tenure_replica::Member;

/// Once faults stop, every member must serve requests within this time, even if it has to catch up
/// from a snapshot.
const RECOVERY_US: u64 = 30 * SECOND;
const RECOVERY_ALONE_US: u64 = 10 * SECOND;

impl World {
    /// Stops all faults. Every member must serve again, sessions without renewals must end, and all
    /// states must become equal.
    pub(super) fn heal(&mut self) -> Result<(), String> {
        self.stop_faults()?;
        self.await_service()?;
        self.await_convergence()?;
        self.check_final_state()
    }

    /// Repairs the network and the members. Clients stop renewing their sessions.
    fn stop_faults(&mut self) -> Result<(), String> {
        self.trace.log(|| format!("{} us: healed", self.now));
        self.healing = true;
        if self.options.alone && self.random.coin() {
            self.end_if_running(0, ExitKind::Power)?;
        }

        self.network.quality = NetworkQuality::default();
        self.network.cuts.clear();
        self.update_isolation();
        self.clients.iter_mut().for_each(|client| client.renews = false);
        for node in 0..self.nodes.len() {
            self.restore(node)?;
        }
        self.schedule(10 * SECOND, Self::accept_losses);
        Ok(())
    }

    /// Waits until every member has served a write and a read, and records how long that took.
    fn await_service(&mut self) -> Result<(), String> {
        if self.options.wipes && !self.run_to(self.now + 2 * RECOVERY_US, Self::has_all_voters)? {
            return Err(format!("a member does not rejoin: {}", self.describe_members()));
        }

        let began = self.now;
        self.schedule(0, Self::probe);
        let within = if self.options.alone { RECOVERY_ALONE_US } else { RECOVERY_US };
        if !self.run_to(began + within, Self::served)? {
            return Err(format!(
                "a healthy cluster does not serve within {within} us: {}",
                self.describe_members()
            ));
        }
        self.recovery_ms = (self.now - began) / 1_000;
        Ok(())
    }

    /// Waits until nothing changes the state any more, and all members have caught up.
    fn await_convergence(&mut self) -> Result<(), String> {
        let calm_since = self.now;
        let is_quiet = |w: &Self| w.guarantees.live() == 0 && w.calls.is_empty();
        if !self.run_to(calm_since + 12 * SECOND, is_quiet)? {
            self.guarantees.overdue(calm_since, self.now, 2 * SECOND)?;
        }

        if !self.idle && !self.run_to(self.now + 5 * SECOND, Self::leader_tasks_are_done)? {
            return Err(format!("the work of a leader is not done: {}", self.describe_members()));
        }
        self.idle = true;

        if !self.run_to(self.now + 5 * SECOND, |w| w.has_converged())? {
            return Err(format!("members do not come to one state: {}", self.describe_members()));
        }
        Ok(())
    }

    /// Checks the members' states and files, and then the complete histories of the clients.
    fn check_final_state(&mut self) -> Result<(), String> {
        self.compare_states()?;
        if self.options.disks {
            self.healthy_members().into_iter().try_for_each(|node| self.await_repairs(node))?;
        }
        if self.options.records {
            self.check_record_files(&self.healthy_members())?;
        }

        // Calls that are still open may or may not have taken effect.
        for call in std::mem::take(&mut self.calls).into_values() {
            self.record_unknown(&call);
        }

        let healthy_members = self.healthy_members();
        if let Some(member) = healthy_members.first().and_then(|i| self.nodes[*i].member.as_ref()) {
            self.primitives.finish(member.machine())?;
        }
        for (key, history) in &self.histories {
            linear::check(history)
                .map_err(|reason| format!("key {}: {reason}", key.escape_ascii()))?;
        }
        self.consul.oracle.finish()
    }

    /// The members that must serve: all healthy members of the cluster.
    fn healthy_members(&self) -> BTreeSet<usize> {
        let table: Vec<MemberId> = self.roles().into_iter().map(|(id, _)| id).collect();
        let belongs = |n: &Node| n.condition == NodeCondition::Healthy && table.contains(&n.id);
        (0..self.nodes.len()).filter(|&i| belongs(&self.nodes[i])).collect()
    }

    fn served(&self) -> bool {
        let healthy_members = self.healthy_members();
        !healthy_members.is_empty()
            && healthy_members
                .iter()
                .all(|i| self.probes.get(i).is_some_and(|p| p.wrote && p.did_read))
    }

    fn has_converged(&self) -> bool {
        let at = |i: usize| self.nodes[i].member.as_ref().map(|m| m.machine().position().index);
        let all: BTreeSet<_> = self.healthy_members().into_iter().map(at).collect();
        all.len() == 1
    }

    fn compare_states(&self) -> Result<(), String> {
        let mut first: Option<String> = None;
        for node in self.healthy_members() {
            let Some(member) = &self.nodes[node].member else {
                return Err(format!("n{node} does not run"));
            };
            let text = state::dump(member.machine());
            let first = first.get_or_insert_with(|| text.clone());
            if *first != text {
                return Err(format!("n{node} ends with\n{text}\ninstead of\n{first}"));
            }
        }
        Ok(())
    }

    pub(super) fn describe_members(&self) -> String {
        let lines = self.nodes.iter().enumerate().map(|(node, n)| {
            let Some(status) = n.member.as_ref().map(Member::status) else {
                return format!("{} {:?} does not run", n.name, n.condition);
            };

            let leader = status.leader.map(|id| id.0);
            let probe = self.probes.get(&node);
            let wrote = probe.is_some_and(|probe| probe.wrote);
            let read = probe.is_some_and(|probe| probe.did_read);
            format!(
                "{} {} {:?} {:?} term {} under {leader:?}, applied {} committed {} last {}, \
                 voters {:?} learners {:?} wrote {wrote} read {read}",
                n.name,
                n.id,
                n.condition,
                status.role,
                status.term,
                status.applied,
                status.committed,
                status.last_index,
                status.voters,
                status.learners
            )
        });
        lines.collect::<Vec<_>>().join("; ")
    }

    /// Sends a write and a read to every healthy member, until they succeed.
    fn probe(&mut self) -> Result<(), String> {
        for node in self.healthy_members() {
            let probe = self.probes.entry(node).or_default();
            let needs_write = !probe.wrote && probe.write.is_none();
            let needs_read = !probe.did_read && probe.read.is_none();

            if needs_write {
                let number = self.new_call();
                self.probes.entry(node).or_default().write = Some(number);
                self.write(number, node, clients::register(0))?;
            }
            if needs_read {
                let number = self.new_call();
                self.probes.entry(node).or_default().read = Some(number);
                self.start_call(number, None, node, CallKind::Read, Txn::default())?;
            }
        }

        if !self.served() {
            self.schedule(200_000, Self::probe);
        }
        Ok(())
    }

    /// The result of a run that has passed.
    pub(super) fn finish(mut self) -> Report {
        // Hash every file too, so that equal hashes mean equal bytes on the disks.
        for node in &self.nodes {
            for name in node.disk.names() {
                self.trace.bytes(name.as_bytes());
                self.trace.bytes(&node.disk.content(&name).unwrap_or_default());
            }
            self.counts.merge(&node.disk.counts());
        }

        self.counts.merge(&self.tree.oracle.counts);
        self.counts.merge(&self.consul.oracle.counts);
        self.counts.record_max("recovery in ms", self.recovery_ms);
        let sums = [
            ("events", self.step),
            ("simulated seconds", self.now / SECOND),
            ("terms", self.guarantees.terms()),
            ("expired sessions", self.guarantees.expired),
            ("compared states", self.guarantees.compared),
            ("checked replies of primitives", self.primitives.checked),
            ("replayed replies", self.requests.replayed),
        ];
        for (name, sum) in sums {
            self.counts.add(name, sum);
        }

        Report { hash: self.trace.hash(), counts: self.counts }
    }
}
