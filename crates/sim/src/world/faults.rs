//! Faults of processes, disks and the network, and when they end.
//!
//! All members may have faults at once. Only permanently lost directories are limited to a minority
//! of the voters (`directories.rs`), because safety is promised only then.

use super::network::NetworkQuality;
use super::process::NodeCondition;
use super::{Bug, EventKind, ExitKind, Options, RunParams, SECOND, Subject, World};
use crate::disk::FaultRates;
use tenure_replica::{DataLoss, Effects, OpenError};

/// A kind of fault: its weight in a multi-member run, its weight in a single-member run, and the
/// function that injects it at a member.
type FaultSpec = (u64, u64, fn(&mut World, usize) -> Result<(), String>);

/// All faults. Each one's index is its bit in `RunParams::kinds`.
const FAULTS: [FaultSpec; 19] = [
    (4, 4, |w, node| w.end_if_running(node, ExitKind::Killed)),
    (3, 3, |w, node| w.end_if_running(node, ExitKind::Power)),
    (4, 4, World::die_soon),
    (4, 4, World::freeze),
    (4, 0, World::isolate),
    (4, 0, World::split),
    (4, 0, World::cut_one_way),
    (4, 0, |w, _| w.leader().map_or(Ok(()), |leader| w.isolate(leader))),
    (3, 0, World::close_one),
    (3, 0, World::change_quality),
    (2, 4, World::fill_disk),
    (2, 4, World::break_disk),
    (5, 0, |w, _| w.change_members()),
    (3, 0, World::transfer_leadership),
    (1, 0, World::end_all),
    (4, 0, |w, _| w.leader().map_or(Ok(()), |leader| w.end_if_running(leader, ExitKind::Killed))),
    (3, 3, World::stop),
    (4, 1, World::set_wall_clock),
    (4, 0, |w, _| w.leader().map_or(Ok(()), |leader| w.suspend(leader))),
];

/// The bits of `RunParams::kinds` for faults that strike while a member is down.
const FLIPPED_BITS: usize = 20;
const REPLACED_DIRECTORIES: usize = 21;

impl RunParams {
    fn has_fault(&self, kind: usize) -> bool {
        self.kinds & 1 << kind != 0
    }

    pub(super) fn changes_members(&self) -> bool {
        self.has_fault(12)
    }
}

impl World {
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        if self.defer_if_idle(Self::inject_fault) || self.healing {
            return Ok(());
        }
        match self.options.die_at {
            Some(_) if self.options.alone => return Ok(()),
            Some(_) => return self.grow(),
            None => {}
        }
        let again = self.random.between(50_000, self.params.fault_interval_us);
        self.schedule(again, Self::inject_fault);
        let weights = FAULTS
            .map(|(in_cluster, alone, _)| if self.options.alone { alone } else { in_cluster });
        let kind = self.random.weighted(&weights);
        if !self.params.has_fault(kind) {
            return Ok(());
        }
        let node = self.random.index(self.nodes.len());
        FAULTS[kind].2(self, node)
    }

    // Process faults.

    pub(super) fn end_if_running(&mut self, node: usize, how: ExitKind) -> Result<(), String> {
        if self.nodes[node].runs() { self.end(node, how) } else { Ok(()) }
    }

    pub(super) fn leader(&self) -> Option<usize> {
        self.nodes.iter().rposition(|n| n.led && n.runs())
    }

    fn end_all(&mut self, _: usize) -> Result<(), String> {
        let how = if self.random.coin() { ExitKind::Power } else { ExitKind::Killed };
        (0..self.nodes.len()).try_for_each(|node| self.end_if_running(node, how))
    }

    /// Freezes a process for less or more than an election timeout.
    fn freeze(&mut self, node: usize) -> Result<(), String> {
        let election = self.params.election_ms() * 1_000;
        let length = if self.random.coin() {
            self.random.below(election)
        } else {
            self.random.between(election, 8 * election)
        };
        self.pause(node, length);
        Ok(())
    }

    pub(super) fn pause(&mut self, node: usize, length_us: u64) {
        if !self.nodes[node].listens() {
            return;
        }
        self.nodes[node].paused = true;
        let boot = self.nodes[node].boot;
        self.counts.add("pauses", 1);
        self.record_event(Subject::Member(node), EventKind::Freezes);
        self.schedule(length_us, move |w| w.resume(node, boot));
    }

    /// Suspends a machine, which resumes before its network does. So a former leader still believes
    /// it leads, and receives nothing from its peers.
    fn suspend(&mut self, node: usize) -> Result<(), String> {
        let election = self.params.election_ms() * 1_000;
        let length = self.random.between(2 * election, 6 * election);
        self.pause(node, length);
        let others = (0..self.nodes.len()).filter(|&other| other != node);
        let cuts: Vec<_> = others.flat_map(|other| [(node, other), (other, node)]).collect();
        self.counts.add("partitions", 1);
        self.network.cuts.extend(cuts.iter().copied());
        self.update_isolation();
        let longer = self.random.below(election);
        self.schedule(length + longer, move |w| w.connect_again(&cuts));
        Ok(())
    }

    fn resume(&mut self, node: usize, boot: u64) -> Result<(), String> {
        if self.nodes[node].boot != boot || !self.nodes[node].paused {
            return Ok(());
        }
        self.record_event(Subject::Member(node), EventKind::Resumes);

        // Extend the reply deadlines of the member's callers, which must not include the pause.
        let grace_ms = 10 * self.params.election_ms();
        let n = &mut self.nodes[node];
        n.paused = false;
        for caller in n.tickets.values_mut() {
            caller.due_ms = caller.due_ms.map(|due| due + grace_ms);
            caller.since_us = self.now;
        }

        for (from, bytes) in std::mem::take(&mut n.backlog) {
            n.arrive(from, bytes);
        }
        n.poll_at = None;
        self.wake(node, 10);
        self.read_while_deposed(node);
        Ok(())
    }

    fn stop(&mut self, node: usize) -> Result<(), String> {
        let n = &mut self.nodes[node];
        let at = n.clock.at(self.now);
        let Some(member) = n.member.as_mut().filter(|_| !n.paused) else { return Ok(()) };
        self.counts.add("stops", 1);

        let mut out = Effects::default();
        let mut sent = Vec::new();
        let result = member.stop(at, &mut out, &mut |to, lane, bytes| sent.push((to, lane, bytes)));
        self.trace.log(|| format!("{} us: n{node} is asked to stop", self.now));
        self.handle_effects(node, out, sent, result)?;
        self.end_if_running(node, ExitKind::Killed)
    }

    /// Asks the leader, or sometimes another member, to transfer leadership.
    fn transfer_leadership(&mut self, _: usize) -> Result<(), String> {
        let node = match self.leader() {
            Some(leader) if self.random.chance(4, 5) => leader,
            _ => self.random.index(self.nodes.len()),
        };
        let to = self.random.coin().then(|| self.nodes[self.random.index(self.nodes.len())].id);
        if let Some(member) = self.nodes[node].member.as_mut() {
            let result = member.transfer_leadership(to);
            self.counts.add("transfers of the lead", result.is_ok().into());
            self.trace.log(|| {
                format!("{} us: n{node} transfers leadership to {to:?}: {result:?}", self.now)
            });
            self.wake(node, 10);
        }
        Ok(())
    }

    /// Sets a member's wall clock to a random time.
    fn set_wall_clock(&mut self, node: usize) -> Result<(), String> {
        self.nodes[node].wall_ms = self.random.between(1_600_000_000_000, 1_800_000_000_000);
        Ok(())
    }

    /// Injects directory faults after a member's process has ended, and schedules its restart.
    /// `last_index` is the end of its log, or `None` if its directory must not be copied.
    pub(super) fn after_process_exit(
        &mut self,
        node: usize,
        last_index: Option<u64>,
    ) -> Result<(), String> {
        let n = &self.nodes[node];
        let unrepaired = n.disk.take_rot().pop();

        // Spare a directory that is already lost, and runs that are ending or have one planned
        // fault.
        if !n.is_lost() && !self.healing && self.options.die_at.is_none() {
            // A later fault may bring this copy back as an outdated directory.
            self.keep_copy(node, last_index);
            match self.options.bug {
                Some(Bug::CutLogs) => self.cut_log(node),
                Some(Bug::OldDirectories) => self.restore_old_directory(node),
                _ => {}
            }

            // Prefer a bit that had rotted while the member ran, and that it had not yet repaired.
            let flips = self.params.has_fault(FLIPPED_BITS)
                && self.random.chance(if self.options.alone { 2 } else { 1 }, 4);
            if flips
                && let Some(flip) =
                    unrepaired.or_else(|| self.nodes[node].disk.draw_flip(&mut self.random))
            {
                self.flip(node, flip)?;
            }

            // This deliberate bug shows only with a replaced directory.
            let must_replace = match self.options.bug {
                #[cfg(debug_assertions)]
                Some(Bug::Inside(bug)) => bug == tenure_replica::Sabotage::ForgetStorage,
                _ => false,
            };
            if must_replace
                || self.params.has_fault(REPLACED_DIRECTORIES) && self.random.chance(1, 3)
            {
                self.replace_directory(node)?;
            }
        }

        self.schedule_restart(node);
        Ok(())
    }

    /// Decides whether and when a member starts again. Even removed members and impostors sometimes
    /// try.
    fn schedule_restart(&mut self, node: usize) {
        let restarts = match self.nodes[node].condition {
            NodeCondition::Healthy => !self.stay_down.contains(&node),
            NodeCondition::Removed => !self.healing && self.random.chance(1, 3),
            NodeCondition::Impostor => self.random.coin(),
            NodeCondition::Damaged => false,
        };
        if !restarts {
            return;
        }

        let longest = match self.options {
            _ if self.healing => 300_000,
            Options { die_at: Some(_), .. } => 300_000,
            Options { alone: true, .. } => SECOND,
            _ => 4 * SECOND,
        };
        let delay = self.random.between(20_000, longest);
        self.schedule(delay, move |w| w.start(node));
    }

    pub(super) fn handle_open_error(
        &mut self,
        node: usize,
        reason: &OpenError,
    ) -> Result<(), String> {
        self.trace.log(|| format!("{} us: n{node} is not opened: {reason}", self.now));
        let n = &mut self.nodes[node];
        // A flipped format number needs a person, who empties the directory.
        let is_damage = reason.is_data_loss() || matches!(reason, OpenError::OtherFormat { .. });
        let is_expected = is_damage
            && n.flipped
            && matches!(n.condition, NodeCondition::Removed | NodeCondition::Healthy);
        if !is_expected {
            return Err(format!(
                "n{node} ({:?}): a directory that only crashed is refused: {reason}",
                n.condition
            ));
        }
        if std::mem::replace(&mut n.condition, NodeCondition::Damaged) == NodeCondition::Healthy {
            if self.options.wipes {
                return self.rejoin(node, DataLoss::Damaged);
            }
            self.replace_later(node);
        }
        Ok(())
    }

    // Disk faults.

    fn die_soon(&mut self, node: usize) -> Result<(), String> {
        let calls = self.random.below(60);
        self.trace.log(|| format!("{} us: n{node} dies after {calls} calls", self.now));
        self.nodes[node].disk.die_after(Some(calls));
        Ok(())
    }

    fn fill_disk(&mut self, node: usize) -> Result<(), String> {
        let free_bytes = self.random.below(300_000);
        self.nodes[node].disk.set_free_space(Some(free_bytes));
        self.schedule_within(5 * SECOND, move |w| w.free_disk(node));
        Ok(())
    }

    pub(super) fn free_disk(&mut self, node: usize) -> Result<(), String> {
        self.nodes[node].disk.set_free_space(None);
        if !self.healing {
            self.record_event(Subject::Member(node), EventKind::DiskFreed);
        }
        Ok(())
    }

    fn break_disk(&mut self, node: usize) -> Result<(), String> {
        let faults = FaultRates {
            write: self.random.below(60),
            sync: self.random.below(60),
            names: self.random.below(300),
            read: self.random.below(20),
        };
        self.nodes[node].disk.set_faults(faults);
        self.schedule_within(4 * SECOND, move |w| {
            w.nodes[node].disk.set_faults(FaultRates::default());
            Ok(())
        });
        Ok(())
    }

    // Network faults.

    fn close_one(&mut self, _: usize) -> Result<(), String> {
        let pairs = self.network.pairs();
        if !pairs.is_empty() {
            let pair = *self.random.pick(&pairs);
            self.close(pair, |_| (100, 5_000));
        }
        Ok(())
    }

    fn change_quality(&mut self, _: usize) -> Result<(), String> {
        let new = NetworkQuality::draw(&mut self.random);
        let before = std::mem::replace(&mut self.network.quality, new);
        let length = self.random.between(200_000, 4 * SECOND);
        self.schedule(length, move |w| {
            if !w.healing {
                w.network.quality = before;
            }
            Ok(())
        });
        Ok(())
    }

    pub(super) fn heal_network(&mut self) {
        if !self.healing {
            self.network.cuts.clear();
            self.network.quality = NetworkQuality::default();
            self.update_isolation();
            self.record_event(Subject::Network, EventKind::NetworkRestored);
        }
    }

    /// Partitions the network between these pairs of members, for a random time.
    pub(super) fn cut(&mut self, cuts: Vec<(usize, usize)>) -> Result<(), String> {
        self.counts.add("partitions", 1);
        self.trace.log(|| format!("{} us: cut {cuts:?}", self.now));
        self.network.cuts.extend(cuts.iter().copied());
        self.update_isolation();

        // Some peers notice a partition immediately, some late, and some never.
        if self.random.chance(1, 3) {
            let is_quick: Vec<bool> = self.nodes.iter().map(|_| self.random.coin()).collect();
            let notice_delay = |node: usize| {
                if is_quick[node] { (1_000, SECOND / 10) } else { (SECOND / 10, 4 * SECOND) }
            };
            for &pair in &cuts {
                self.close(pair, notice_delay);
            }
        }

        let longest = *self.random.pick(&[SECOND / 2, 3 * SECOND, 8 * SECOND]);
        self.schedule_within(longest, move |w| w.connect_again(&cuts));
        Ok(())
    }

    pub(super) fn connect_again(&mut self, cuts: &[(usize, usize)]) -> Result<(), String> {
        self.network.cuts.retain(|cut| !cuts.contains(cut));
        self.update_isolation();
        Ok(())
    }

    fn isolate(&mut self, node: usize) -> Result<(), String> {
        let (out, back) = match self.random.below(4) {
            0 => (true, false),
            1 => (false, true),
            _ => (true, true),
        };
        let others = (0..self.nodes.len()).filter(|&other| other != node);
        self.cut(
            others
                .flat_map(|o| [out.then_some((node, o)), back.then_some((o, node))])
                .flatten()
                .collect(),
        )
    }

    fn split(&mut self, _: usize) -> Result<(), String> {
        let side: Vec<bool> = (0..self.nodes.len()).map(|_| self.random.coin()).collect();
        let all = (0..side.len()).flat_map(|a| (0..side.len()).map(move |b| (a, b)));
        self.cut(all.filter(|&(a, b)| side[a] != side[b]).collect())
    }

    fn cut_one_way(&mut self, _: usize) -> Result<(), String> {
        let all = (0..self.nodes.len()).flat_map(|a| (0..self.nodes.len()).map(move |b| (a, b)));
        let cuts = all.filter(|&(a, b)| a != b && self.random.chance(1, 4)).collect();
        self.cut(cuts)
    }

    /// Repairs everything, except what is permanently lost.
    pub(super) fn restore(&mut self, node: usize) -> Result<(), String> {
        let n = &self.nodes[node];
        n.disk.set_faults(FaultRates::default());
        n.disk.set_free_space(None);
        n.disk.set_slow(None);
        n.disk.die_after(None);
        if n.disk.is_dead() && n.runs() {
            self.end(node, ExitKind::Power)?;
        }
        let n = &self.nodes[node];
        let boot = n.boot;
        if n.disk.is_dead() {
            n.disk.power_lost();
        }
        self.resume(node, boot)?;
        if self.nodes[node].condition == NodeCondition::Impostor {
            self.restore_own_directory(node)?;
        }
        if matches!(self.nodes[node].condition, NodeCondition::Healthy | NodeCondition::Removed) {
            self.schedule(10_000, move |w| w.start(node));
        }
        Ok(())
    }
}
