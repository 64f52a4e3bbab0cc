//! Disks that rot under a running member, damage the last write of a crashed one, or become slow.
//!
//! Any number of running members may have rotten files, and all must repair them. As with lost
//! directories, only a minority of the voters lacks acknowledged entries at any time.

use super::process::NodeCondition;
use super::{ExitKind, SECOND, World};
use tenure_replica::{Alarm, Disk as _, LOSS_ACCEPTED_FILE, TORN_LOG_FILE};

impl World {
    /// Injects a random disk fault, and schedules the next one.
    pub(super) fn inject_disk_fault(&mut self) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        self.schedule_within(SECOND, Self::inject_disk_fault);

        let node = self.random.index(self.nodes.len());
        let disk = self.nodes[node].disk.clone();
        match self.random.below(16) {
            // Damage a member's last write in a crash: while only a bare majority has it, or at
            // once.
            0 | 1 => self.endanger_last_write(node),
            2 => return self.crash_and_damage_last_write(node),
            // Slow down a disk, preferably the leader's.
            3 | 4 => self.nodes[self.leader().unwrap_or(node)].disk.set_slow(Some(400)),
            // Most often, flip a bit under a running member.
            _ => {
                // Rot only the files that a running member scrubs, since it must find the damage.
                let is_scrubbed = |name: &str| {
                    name.starts_with("log-") || name.starts_with("snapshot-") || name == "identity"
                };
                if let Some(flip) = disk.draw_flip(&mut self.random)
                    && is_scrubbed(&flip.name)
                    && self.nodes[node].runs()
                {
                    self.trace.log(|| format!("{} us: n{node} rots: {flip:?}", self.now));
                    disk.add_rot(&flip);
                }
            }
        }
        Ok(())
    }

    /// Tests that committed entries survive when a majority lacks them. A bare majority commits
    /// some entries and crashes, and one of its members loses its last write. That member and the
    /// minority are then enough for an election. The minority is chosen from node `first` onwards.
    fn endanger_last_write(&mut self, first: usize) {
        let Some(leader) = self.leader() else { return };
        let count = self.nodes.len();

        // Cut the largest possible minority off from the leader.
        let minority: Vec<_> = (first..first + count)
            .map(|n| n % count)
            .filter(|n| *n != leader)
            .take((count - 1) / 2)
            .collect();
        let cuts: Vec<_> = minority.iter().map(|node| (leader, *node)).collect();
        self.network.cuts.extend(&cuts);

        self.schedule_within(SECOND / 2, move |w| {
            let majority: Vec<_> = (0..count).filter(|node| !minority.contains(node)).collect();
            if !w.healing {
                let victim = *w.random.pick(&majority);
                w.crash_and_damage_last_write(victim)?;
                for node in majority {
                    w.end_if_running(node, ExitKind::Killed)?;
                }
            }
            w.connect_again(&cuts)
        });
    }

    fn crash_and_damage_last_write(&mut self, node: usize) -> Result<(), String> {
        if !self.nodes[node].runs() {
            return Ok(());
        }
        self.end(node, ExitKind::Power)?;
        self.nodes[node]
            .disk
            .draw_flip_in_last_write(&mut self.random)
            .map_or(Ok(()), |flip| self.flip(node, flip))
    }

    /// Records what a running member has resolved by itself.
    pub(super) fn record_repairs(&mut self, node: usize, notices: &[String]) {
        let n = &mut self.nodes[node];
        n.lost_entries = n.lost_entries
            && (n.own_disk.is_some()
                || n.member.as_ref().is_none_or(|member| member.hello(0).torn_term.is_some()));

        for notice in notices {
            self.trace.log(|| format!("{} us: n{node}: {notice}", self.now));
            let kinds = [("repaired", "repaired files"), ("rejoins", "proposed rejoins")];
            let kind = kinds.into_iter().find(|(word, _)| notice.contains(word));
            self.counts.add(kind.map_or("handovers of slow leaders", |(_, kind)| kind), 1);
        }
    }

    /// Acts as the operator of members that wait only for voters that are gone for good. All others
    /// are up by now, so even this must lose nothing.
    pub(super) fn accept_losses(&mut self) -> Result<(), String> {
        let is_healthy = |name: &String| {
            self.nodes.iter().all(|n| n.name != *name || n.condition == NodeCondition::Healthy)
                && self.nodes.iter().any(|n| n.name == *name)
        };

        for n in &self.nodes {
            for alarm in n.member.iter().flat_map(|member| member.status().alarms) {
                let Alarm::LogIncomplete { absent, .. } = &alarm else { continue };
                if !absent.is_empty() && !absent.iter().any(is_healthy) {
                    self.counts.add("accepted losses", 1);
                    n.disk
                        .clone()
                        .rename(TORN_LOG_FILE, LOSS_ACCEPTED_FILE)
                        .map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn await_repairs(&mut self, node: usize) -> Result<(), String> {
        for _ in 0..30 {
            // A replacement that is under way may remove the member meanwhile.
            if self.nodes[node].condition == NodeCondition::Removed || self.would_restart(node) {
                return Ok(());
            }
            self.run_to(self.now + SECOND, |_| false)?;
        }
        Err(format!("n{node} does not repair {:?}", self.nodes[node].disk.take_rot()))
    }
}
