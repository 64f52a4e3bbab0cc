//! Brings a majority of the members back from old copies of their disks, after a power cut.
//!
//! Raft promises nothing here, so the usual checks are off from the moment of the copies. What must
//! hold instead:
//!
//! - The members with the newest data keep it, and keep running.
//! - If a leader lacks an acknowledged write, it raises an alarm. That alarm outlasts restarts, and
//!   the absence of the members that have the write.
//! - Once an operator accepts the loss, the cluster becomes healthy by itself.

use super::network::NetworkQuality;
use super::process::NodeCondition;
use super::{Bug, ClusterSize, ExitKind, Options, Report, SECOND, World, clients};
use tenure_machine::{Op, Txn};
use tenure_replica::{
    DataLoss, Disk as _, FORK_ACCEPTED_FILE, FORKED_FILE, HealthLevel, ProblemKind,
};

/// The register with the write that the old copies lack, and the one for all other writes.
const PAID: u64 = 0;
const OTHER: u64 = 1;

/// Runs one seed, which selects the size of the cluster.
pub fn run_rollback(seed: u64, verbose: bool, bug: Option<Bug>) -> Result<Report, String> {
    let size = Some(ClusterSize { members: if seed % 4 == 3 { 5 } else { 3 }, clients: 0 });
    let mut world = World::new(seed, Options { verbose, size, bug, ..Options::default() });
    world.params.snapshot_log_bytes = *world.random.pick(&[2 << 10, 1 << 20]);
    world.roll_back().map_err(|reason| world.with_location(&reason))?;
    Ok(world.finish())
}

impl World {
    /// Plays the whole scenario: rolls a majority back past one acknowledged write, the payment,
    /// and checks that the write does not vanish silently.
    fn roll_back(&mut self) -> Result<(), String> {
        self.open();
        self.wait_for("all members have registered", |w| w.known_voters.have_all_registered)?;
        self.run_to(self.now + SECOND, |_| false)?;

        // Raft's guarantees end here, so turn the usual checks off. A bare majority gets old disks.
        self.is_unchecked = true;
        let count = self.nodes.len();
        let first = self.random.index(count);
        let all: Vec<usize> = (first..first + count).map(|node| node % count).collect();
        let (old, intact) = all.split_at(count / 2 + 1);
        self.pay_and_restore_copies(&all, old, intact)?;

        // The intact members may start so late that the old majority has moved on without them.
        self.network.quality = NetworkQuality::draw(&mut self.random);
        for &node in &all {
            let slowest = if intact.contains(&node) { 12 * SECOND } else { 2 * SECOND };
            let latest = *self.random.pick(&[SECOND / 10, SECOND, slowest]);
            self.schedule_within(latest, move |w| w.start(node));
        }

        // Keep the cluster busy until all have started, and then let it settle.
        let end = self.now + 12 * SECOND;
        while self.now < end {
            self.keep_busy()?;
        }
        self.network.quality = NetworkQuality::default();
        self.run_to(self.now + 15 * SECOND, |_| false)?;

        if let Some(node) = intact.iter().find(|node| !self.has_payment(**node)) {
            return Err(format!(
                "n{node} has discarded the best copy: {}",
                self.describe_members()
            ));
        }

        // The cluster may stop, or keep the payment. If it serves without it, it must raise an
        // alarm.
        match self.serving_leader() {
            None => self.counts.add("rollbacks that stop the cluster", 1),
            Some(leader) if self.has_payment(leader) => {
                self.counts.add("rollbacks without a loss", 1)
            }
            Some(_) => return self.settle_fork(intact),
        }
        Ok(())
    }

    /// Copies the disks of the `old` members, commits the payment, cuts the power of all members,
    /// and puts the copies back.
    fn pay_and_restore_copies(
        &mut self,
        all: &[usize],
        old: &[usize],
        intact: &[usize],
    ) -> Result<(), String> {
        let mut images = Vec::new();
        for &node in old {
            images.push(self.nodes[node].disk.copy());
            self.keep_busy()?;
        }

        while !intact.iter().all(|node| self.has_payment(*node)) {
            self.put_at_leader(PAID);
            self.run_to(self.now + SECOND, |_| false)?;
        }
        // A member records within this time that a write is committed.
        self.run_to(self.now + SECOND / 2, |_| false)?;

        self.stay_down.extend(all);
        for &node in all {
            self.end_if_running(node, ExitKind::Power)?;
        }
        for (&node, image) in old.iter().zip(images) {
            image.power_lost();
            self.nodes[node].disk = image;
        }
        self.stay_down.clear();
        Ok(())
    }

    /// Checks that a leader without the payment raises an alarm, and that the cluster recovers once
    /// an operator accepts the loss.
    fn settle_fork(&mut self, intact: &[usize]) -> Result<(), String> {
        self.counts.add("forks", 1);

        // The alarm must outlast a restart without the members that have the write.
        self.stay_down.extend(intact);
        (0..self.nodes.len()).try_for_each(|node| self.end_if_running(node, ExitKind::Power))?;
        self.run_to(self.now + 15 * SECOND, |_| false)?;
        let health = |w: &Self| {
            w.serving_leader().and_then(|node| Some(w.nodes[node].member.as_ref()?.health()))
        };
        let has_alarm = health(self).is_some_and(|health| {
            health.problems.iter().any(|problem| problem.kind == ProblemKind::Forked)
        });
        if !has_alarm {
            return Err(format!(
                "an acknowledged write is gone without an alarm: {:?}",
                health(self)
            ));
        }

        // Accept the loss as an operator would, at each member that still has the payment.
        self.stay_down.clear();
        for &node in intact {
            let accepted = self.nodes[node].disk.rename(FORKED_FILE, FORK_ACCEPTED_FILE);
            accepted.map_err(|error| format!("the loss of n{node} cannot be accepted: {error}"))?;
            self.start(node)?;
        }

        // Allow warnings: the power loss may have torn a log, which is reported for ten minutes.
        self.wait_for("the cluster is whole", |w| {
            health(w).is_some_and(|health| health.level <= HealthLevel::Warning)
        })
    }

    /// Does what the server does when the cluster refuses a directory.
    pub(super) fn rejoin_after_refusal(&mut self, node: usize) -> Result<(), String> {
        let is_accepted = self.nodes[node].disk.content(FORK_ACCEPTED_FILE).is_some();
        self.nodes[node].condition = NodeCondition::Damaged;
        self.end(node, ExitKind::Killed)?;
        self.rejoin(node, if is_accepted { DataLoss::Accepted } else { DataLoss::Damaged })
    }

    /// Writes for a while, and sometimes restarts the leader.
    fn keep_busy(&mut self) -> Result<(), String> {
        for _ in 0..self.random.below(60) {
            self.put_at_leader(OTHER);
            self.run_to(self.now + 20_000, |_| false)?;
        }
        match self.serving_leader() {
            Some(leader) if self.random.chance(1, 4) => self.end(leader, ExitKind::Killed)?,
            _ => {}
        }
        self.run_to(self.now + 100_000, |_| false).map(drop)
    }

    fn put_at_leader(&mut self, register: u64) {
        let Some(leader) = self.serving_leader() else { return };
        let put = Txn::of(Op::Put(clients::put(self.new_call(), clients::register(register), 100)));
        self.nodes[leader].member.iter_mut().for_each(|member| drop(member.submit(put.clone())));
        self.poll_soon(leader);
    }

    pub(super) fn serving_leader(&self) -> Option<usize> {
        self.nodes.iter().position(|n| n.member.as_ref().is_some_and(|member| member.is_leader()))
    }

    fn has_payment(&self, node: usize) -> bool {
        self.nodes[node]
            .member
            .as_ref()
            .is_some_and(|member| member.machine().get(&clients::register(PAID)).is_some())
    }
}
