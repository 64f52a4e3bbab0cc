//! The checks of a member after each of its steps.
//!
//! A member's changes must equal those reported by other members. Its state must equal that of
//! every member at the same entry. It may lead only if no other member leads the same term. And it
//! must reply to every caller. A single-member cluster is checked more strictly
//! (`inspect_single_member`).

use super::clients::{self, CallKind};
use super::process::{Caller, Node, NodeCondition};
use super::{EventKind, KnownVoters, Subject, World, founder_id};
use crate::oracle::state;
use tenure_machine::*;
use tenure_replica::{Effects, Role};

/// How many reads are sent to a deposed leader during the next election timeout.
const DEPOSED_READS: u64 = 10;

impl World {
    /// Compares a member's changes, in the order emitted, with those reported by other members.
    pub(super) fn observe(&mut self, node: usize, out: &Effects) -> Result<(), String> {
        if out.restored {
            self.counts.add("restored states", 1);
            self.trace.log(|| format!("{} us: n{node} got a snapshot", self.now));
            return self.catch_up(node);
        }
        let is_key = |c: &&Change| c.record.key()[0] == Space::Keys as u8;
        let changes: Vec<_> = out.changes.iter().filter(is_key).cloned().collect();
        if let Some(first) = changes.first() {
            // A member whose state was replaced or recovered has skipped some changes.
            self.trace.log(|| {
                format!("{} us: n{node} changes from {}", self.now, first.record.mod_revision())
            });
        }
        self.ledger.observe(&changes).map_err(|reason| format!("n{node}: {reason}"))
    }

    /// Checks a member that has restarted or installed a snapshot: its history must agree with all
    /// changes reported so far, and may add new ones.
    pub(super) fn catch_up(&mut self, node: usize) -> Result<(), String> {
        let Some(member) = self.nodes[node].member.as_ref().filter(|_| !self.is_unchecked) else {
            return Ok(());
        };
        self.ledger
            .observe(&state::history(member.machine()))
            .map_err(|reason| format!("n{node} recovered: {reason}"))
    }

    /// Checks a member in its current state.
    pub(super) fn inspect(&mut self, node: usize) -> Result<(), String> {
        if self.nodes[node].member.is_none() || self.is_unchecked {
            return Ok(());
        }

        self.inspect_new_state(node)?;
        self.record_ended_sessions(node)?;
        self.sample_keys(node)?;
        self.inspect_roles(node)?;
        if self.options.alone { self.inspect_single_member() } else { Ok(()) }
    }

    /// Shows a member's state to the oracles, if it has applied entries since the last inspection.
    fn inspect_new_state(&mut self, node: usize) -> Result<(), String> {
        let n = &mut self.nodes[node];
        let Some(member) = &n.member else { return Ok(()) };
        let machine = member.machine();
        let index = machine.position().index.0;
        if index == n.inspected_at {
            return Ok(());
        }
        n.inspected_at = index;

        // Track the newest voters, so that faults destroy only a minority of their directories.
        if index > self.known_voters.index {
            let voters = member.status().voters;
            // A wiped member must rejoin in place of its old self, so the size stays the same.
            if self.options.wipes && voters.len() != self.params.members {
                return Err(format!("the number of voters has changed: {voters:?}"));
            }

            // The membership table runs ahead of Raft's configuration.
            let table = machine.members().filter(|member| member.role == MemberRole::Voter);
            let future_voters = table.map(|member| member.id).collect();
            let have_all_registered = (0..self.params.members)
                .all(|n| machine.member(founder_id(n)).is_some_and(MemberRecord::has_registered));
            self.known_voters = KnownVoters { index, voters, future_voters, have_all_registered };
        }

        // Compare with the other members' states at this entry, unless this one was corrupted on
        // purpose. Between full dumps, only a summary is compared.
        if !n.corrupted {
            let entries_per_full_dump = if self.options.alone { 2 } else { 8 };
            self.guarantees.position(&n.name, machine, entries_per_full_dump)?;
        }
        self.primitives.inspect(machine).map_err(|reason| format!("{}: {reason}", n.name))?;
        if self.options.consul {
            self.consul
                .oracle
                .inspect(machine)
                .map_err(|reason| format!("{}: {reason}", n.name))?;
        }
        Ok(())
    }

    /// Occasionally compares all keys of an up-to-date member with the ledger.
    fn sample_keys(&mut self, node: usize) -> Result<(), String> {
        let Some(member) = &self.nodes[node].member else { return Ok(()) };
        let machine = member.machine();

        if machine.revision().0 == self.ledger.newest()
            && self.random.chance(1, if self.options.alone { 12 } else { 40 })
        {
            let (records, _) =
                machine.range_slice(&state::all_keys(), machine.revision(), None, usize::MAX);
            let live = self.ledger.state();
            if !records.iter().eq(live.values()) {
                return Err(format!(
                    "n{node} has {records:?}, made were {:?}",
                    live.values().collect::<Vec<_>>()
                ));
            }
        }
        Ok(())
    }

    /// Checks that a member that leads is entitled to, and records removals and changes of leader.
    fn inspect_roles(&mut self, node: usize) -> Result<(), String> {
        let n = &mut self.nodes[node];
        let Some(member) = &n.member else { return Ok(()) };
        let machine = member.machine();
        let status = member.status();

        let leads = status.role == Role::Leader;
        if leads && n.condition == NodeCondition::Impostor {
            return Err(format!(
                "n{node} leads term {} on a directory that is not its own",
                status.term
            ));
        }
        let is_new_leader = leads && self.guarantees.leads(status.term, n.id, n.boot)?;
        let has_stepped_down = n.led && !leads;
        n.led = leads;

        // A replaced member is treated as removed, even before the membership table records that.
        let wanted = |id| machine.desired_role(id, |voter| status.voters.contains(&voter));
        let removed: Vec<MemberId> = machine
            .members()
            .map(|m| m.id)
            .filter(|id| wanted(*id) == MemberRole::Removed)
            .collect();
        for n in &mut self.nodes {
            if n.condition == NodeCondition::Healthy && removed.contains(&n.id) {
                n.condition = NodeCondition::Removed;
            }
        }

        if has_stepped_down {
            self.record_event(Subject::Member(node), EventKind::StepsDown);
        }
        if is_new_leader {
            self.record_event(Subject::Member(node), EventKind::Leads { term: status.term });
            self.leader_since_us = self.now;

            // Immediately send reads to members that still believe they lead, because the window
            // for observing a stale reply is short.
            for other in (0..self.nodes.len()).filter(|&other| other != node) {
                self.read_while_deposed(other);
            }
        }
        Ok(())
    }

    /// Checks a single-member cluster, which has the only copy of the state. Once the member has
    /// replayed its log, nothing that was reported to a client may be missing. Requests that are
    /// missing at that point must never take effect later.
    fn inspect_single_member(&mut self) -> Result<(), String> {
        let n = &mut self.nodes[0];
        let Some(member) = &n.member else { return Ok(()) };
        let machine = member.machine();

        // After a restart, wait until the whole log is applied, and then check the recovery once.
        if let Some(last) = n.recovers_to {
            if !member.is_leader() || member.status().applied < last {
                return Ok(());
            }
            n.recovers_to = None;
            self.trace
                .log(|| format!("{} us: recovered revision {}", self.now, machine.revision()));

            self.ledger.recovered(
                &state::history(machine),
                machine.compacted().0,
                machine.revision().0,
            )?;
            self.guarantees.check_recovered(last, machine)?;
            self.guarantees.leads_again(self.now);
            // Calls that were lost with the old process have now either taken effect or never will.
            n.lost.drain(..).for_each(|call| self.ledger.seal(call));
        }

        let reported = self.ledger.newest().max(self.ledger.acknowledged());
        if machine.revision().0 < reported {
            return Err(format!(
                "the revision went back from {reported} to {}",
                machine.revision()
            ));
        }
        Ok(())
    }

    /// Sends reads to a leader that may have been deposed, concurrently with writes to its
    /// successor.
    pub(super) fn read_while_deposed(&mut self, node: usize) {
        let n = &self.nodes[node];
        if n.led && n.listens() && !self.healing {
            for nth in 0..DEPOSED_READS {
                let delay = nth * self.params.election_ms() * 1_000 / DEPOSED_READS
                    + self.random.below(10_000);
                self.schedule(delay, move |w| w.read_at_deposed(node));
            }
        }
    }

    fn read_at_deposed(&mut self, deposed: usize) -> Result<(), String> {
        let leads = |n: &Node| n.led && n.listens();
        let leader =
            (0..self.nodes.len()).find(|&node| node != deposed && leads(&self.nodes[node]));
        let Some(leader) = leader.filter(|_| leads(&self.nodes[deposed]) && !self.healing) else {
            return Ok(());
        };

        let number = self.new_call();
        let key = self.random.below(clients::REGISTERS);
        self.write(number, leader, clients::register(key))?;

        let number = self.new_call();
        self.start_call(number, None, deposed, CallKind::Read, Txn::default())
    }

    /// Finds the sessions that no longer exist at this member.
    pub(super) fn record_ended_sessions(&mut self, node: usize) -> Result<(), String> {
        let Some(member) = &self.nodes[node].member else { return Ok(()) };
        let machine = member.machine();
        for over in self
            .guarantees
            .inspect(machine, self.step, self.now)
            .map_err(|reason| format!("n{node}: {reason}"))?
        {
            self.primitives.session_ended(over, machine.revision().0);
            self.trace.log(|| format!("{} us: n{node} has ended session {over}", self.now));
        }
        Ok(())
    }

    /// Checks that every caller gets a reply in time. An isolated member must reply within an
    /// election timeout, even if only with `Unknown`.
    pub(super) fn check_reply_deadlines(&self, node: usize) -> Result<(), String> {
        let n = &self.nodes[node];
        let now = n.clock.at(self.now).0;
        let quick_us = (self.params.election_ms() * 3 / 2 + 3 * self.params.tick_ms) * 1_000;
        let quickly = |c: &Caller| {
            n.alone_us.is_some_and(|since| self.now > since.max(c.since_us) + quick_us)
        };
        match n.tickets.values().find(|c| c.due_ms.is_some_and(|due| due < now || quickly(c))) {
            None => Ok(()),
            Some(c) => Err(format!(
                "n{node} leaves call {} without a response since {} us, alone since {:?}",
                c.call, c.since_us, n.alone_us
            )),
        }
    }

    /// Updates which members are isolated from all others. Call this after changing the network
    /// partitions.
    pub(super) fn update_isolation(&mut self) {
        let count = self.nodes.len();
        for node in 0..count {
            let reached =
                |other: usize| self.network.passes(node, other) || self.network.passes(other, node);
            let alone = count > 1 && (0..count).all(|other| other == node || !reached(other));
            let since = &mut self.nodes[node].alone_us;
            *since = alone.then(|| since.unwrap_or(self.now));
        }
    }
}
