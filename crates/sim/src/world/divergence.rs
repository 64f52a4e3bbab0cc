//! Changes the state of members behind their backs, as leaders and as followers, while clients keep
//! the cluster busy.
//!
//! - With a majority for the right state, only the changed members stop. They never start again,
//!   and their files stay as they are.
//! - Without a majority, every member stays up and refuses writes. That ends when an absent voter
//!   returns, or when an operator keeps one state, which may be a changed one.
//! - No member receives a changed state in a snapshot.
//!
//! The change is to the membership table. Clients cannot see it, so all their checks stay in force.

use super::clients::MemberChange;
use super::network::NetworkQuality;
use super::process::NodeCondition;
use super::{ClusterSize, ExitKind, Options, Report, SECOND, World};
use tenure_machine::{MemberId, MemberRecord, Op, Txn};
use tenure_replica::{AdmissionError, Alarm, Member, Millis, OpenError, Status, removals_to_keep};

/// The scenarios: how many voters there are, how many of them are changed, and how many are down.
const SCENARIOS: [(usize, usize, usize); 8] =
    [(3, 1, 0), (5, 1, 1), (5, 2, 0), (3, 1, 1), (2, 1, 0), (3, 2, 0), (5, 1, 2), (4, 2, 0)];

/// Runs one seed, which selects the scenario, and whether the leader is among the changed members.
pub fn run_divergence(seed: u64, verbose: bool) -> Result<Report, String> {
    let (members, changed, absent) = SCENARIOS[(seed / 2) as usize % SCENARIOS.len()];
    let options =
        Options { verbose, size: Some(ClusterSize { members, clients: 2 }), ..Options::default() };
    let mut world = World::new(seed, options);
    world.params.snapshot_log_bytes = *world.random.pick(&[2 << 10, 1 << 20]);
    world
        .diverge(seed.is_multiple_of(2), changed, absent)
        .map_err(|reason| world.with_location(&reason))?;
    Ok(world.finish())
}

impl World {
    /// Corrupts the state of `changed_count` members while `absent_count` others are down, and
    /// checks that the cluster ends up with one state. Members vote on the right state with their
    /// checksums.
    fn diverge(
        &mut self,
        changes_leader: bool,
        changed_count: usize,
        absent_count: usize,
    ) -> Result<(), String> {
        self.open();
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.wait_for("all members have registered", |w| {
            let registered = |node: &usize| {
                w.status(*node).map(|status| {
                    status.members.iter().filter(|member| member.record.has_registered()).count()
                })
            };
            w.leader().is_some() && all.iter().all(|node| registered(node) == Some(all.len()))
        })?;

        // Sort the leader first, so that only followers are taken down.
        let mut present = all.clone();
        let leader = self.leader();
        present.sort_by_key(|node| Some(*node) != leader);
        let absent = present.split_off(all.len() - absent_count);
        for &node in &absent {
            self.stay_down.insert(node);
            self.end(node, ExitKind::Killed)?;
        }

        self.network.quality = NetworkQuality::draw(&mut self.random);
        let delay = self.random.below(2 * SECOND);
        self.run_to(self.now + delay, |_| false)?;

        let first_changed = if changes_leader { 0 } else { 1 };
        let changed = present[first_changed..][..changed_count].to_vec();
        // A member that is changed at a later entry would rightly help to outvote the other one.
        self.wait_for("the members to change have applied the same entries", |w| {
            let applied = |node: &usize| w.status(*node).map(|status| status.applied);
            changed.iter().all(|node| applied(node) == applied(&changed[0]))
        })?;
        changed.iter().for_each(|node| self.corrupt(*node));

        // Without a majority for the right state, returning voters or an operator must decide.
        let has_majority = present.len() - changed.len() > all.len() / 2;
        if !has_majority {
            self.check_stalemate(&present)?;
            self.network.quality = NetworkQuality::default();
            let voters_return = !absent.is_empty() && !self.random.coin();
            let is_decided =
                if voters_return { self.try_break_tie(&absent, &changed)? } else { false };
            if !is_decided {
                self.keep_any(&present)?;
                return self.heal();
            }
        }

        // The changed members are outvoted. The others must survive a power loss afterwards.
        self.wait_for("the changed members stop", |w| {
            changed.iter().all(|node| !w.nodes[*node].runs())
        })?;
        changed.iter().try_for_each(|node| self.check_stays_down(*node))?;
        self.stay_down.clear();
        all.iter().try_for_each(|node| self.end_if_running(*node, ExitKind::Power))?;
        self.heal()
    }

    /// Starts the absent voters, and returns whether the changed members are outvoted as a result.
    fn try_break_tie(&mut self, absent: &[usize], changed: &[usize]) -> Result<bool, String> {
        self.stay_down.clear();
        for &node in absent {
            self.start(node)?;
        }

        let is_decided = |w: &Self| changed.iter().all(|node| !w.nodes[*node].runs());
        if self.run_to(self.now + 10 * SECOND, is_decided)? {
            self.counts.add("broken ties", 1);
            return Ok(true);
        }

        // The tie may remain only if a returning voter needs a snapshot that is in dispute.
        let leader_status = self.leader().and_then(|node| self.status(node));
        let first_index = leader_status.map_or(0, |status| status.first_index);
        let can_follow_log = |node: &usize| {
            self.status(*node).is_some_and(|status| status.last_index + 1 >= first_index)
        };
        if absent.iter().all(can_follow_log) {
            return Err(format!(
                "the voters that returned break no tie: {}",
                self.describe_members()
            ));
        }
        self.counts.add("withheld snapshots", 1);
        Ok(false)
    }

    fn status(&self, node: usize) -> Option<Status> {
        self.nodes[node].member.as_ref().map(Member::status)
    }

    pub(super) fn wait_for(
        &mut self,
        condition: &str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        if self.run_to(self.now + 30 * SECOND, holds)? {
            return Ok(());
        }
        Err(format!("waited in vain until {condition}: {}", self.describe_members()))
    }

    /// Changes the address that a member has for itself.
    fn corrupt(&mut self, node: usize) {
        self.trace.log(|| format!("{} us: the state of n{node} is changed", self.now));
        self.counts.add(
            if self.leader() == Some(node) { "changed leaders" } else { "changed followers" },
            1,
        );
        let n = &mut self.nodes[node];
        n.corrupted = true;
        let change = Txn::of(Op::MemberUpdate { id: n.id, peer: format!("wrong-{node}:1").into() });
        n.member.iter_mut().for_each(|member| member.corrupt(&change));
    }

    /// Checks that an outvoted member refuses to start, and leaves its files alone.
    fn check_stays_down(&mut self, node: usize) -> Result<(), String> {
        let config = self.config(node);
        let disk = self.nodes[node].disk.clone();
        let files =
            || disk.names().into_iter().map(|name| (disk.content(&name), name)).collect::<Vec<_>>();
        let before = files();

        match Member::open(disk.clone(), config, Millis(0)) {
            Err(OpenError::Diverged { .. }) if files() == before => Ok(()),
            Err(reason) => {
                Err(format!("n{node} changes its files, or gives the wrong reason: {reason}"))
            }
            Ok(_) => Err(format!("n{node} starts although it was outvoted")),
        }
    }

    /// Checks that the members come to refuse writes, and that they all stay up.
    fn check_stalemate(&mut self, present: &[usize]) -> Result<(), String> {
        let has_alarm = |status: Status| {
            status.alarms.iter().any(|alarm| matches!(alarm, Alarm::StatesDiffer { .. }))
        };
        self.wait_for("all see a stalemate", |w| {
            present.iter().all(|node| w.status(*node).is_some_and(has_alarm))
        })?;
        self.counts.add("stalemates", 1);
        self.run_to(self.now + 3 * SECOND, |_| false)?;
        for &node in present {
            let write = Txn::of(Op::MemberPromote { id: MemberId(1) });
            match self.nodes[node].member.as_mut().map(|member| member.submit(write)) {
                Some(Err(AdmissionError::StatesDiffer | AdmissionError::NoQuorum)) => {}
                other => return Err(format!("in a stalemate, a write at n{node} gets {other:?}")),
            }
        }
        Ok(())
    }

    /// Ends a stalemate between different states as `tenure member keep` does: picks a member, and
    /// removes others until its state wins. That member then loses power, to show that the decision
    /// is durable.
    fn keep_any(&mut self, present: &[usize]) -> Result<(), String> {
        let kept = *self.random.pick(present);

        // Each member votes with the checksum of its state.
        let votes = |w: &Self| -> Vec<(MemberId, Option<u64>)> {
            let members = w.status(kept).map(|status| status.members).unwrap_or_default();
            members.iter().map(|member| (member.record.id, member.checksum)).collect()
        };
        self.wait_for("all checksums are known", |w| {
            votes(w).iter().filter(|(_, checksum)| checksum.is_some()).count() >= present.len()
        })?;
        let votes = votes(self);
        let kept_vote = votes.iter().find(|(id, _)| *id == self.nodes[kept].id);
        let checksum = kept_vote.and_then(|(_, checksum)| *checksum);
        let checksum = checksum.ok_or_else(|| format!("n{kept} lacks its own checksum"))?;
        self.trace.log(|| format!("{} us: the state of n{kept} is kept: {votes:?}", self.now));

        // Remove members one at a time, until the kept state can win the vote.
        for id in removals_to_keep(votes, checksum) {
            let is_removed = |w: &Self| {
                let member = w.nodes[kept].member.as_ref();
                member.is_some_and(|member| {
                    !member.machine().member(id).is_some_and(MemberRecord::is_live)
                        && !member.status().voters.contains(&id)
                })
            };
            self.request_change(MemberChange::Remove, Op::remove_member(id))?;
            self.wait_for("a member is removed", is_removed)?;
        }

        // Spare a corrupted member: its change is only in memory, so a restart would undo it.
        if !self.nodes[kept].corrupted {
            self.end(kept, ExitKind::Power)?;
        }

        let differs = |w: &Self| {
            let is_stalemate = |alarm: &Alarm| matches!(alarm, Alarm::StatesDiffer { .. });
            w.status(kept).is_none_or(|status| status.alarms.iter().any(is_stalemate))
        };
        self.wait_for("the stalemate ends", |w| !differs(w))?;

        // Voters that were not removed lose the vote if they have another state.
        self.run_to(self.now + 3 * SECOND, |_| false)?;
        match self.nodes[kept].condition {
            NodeCondition::Healthy => Ok(()),
            other => Err(format!("n{kept} was kept, and is {other:?}")),
        }
    }
}
