//! Faults of the data directory while a member is down: a flipped bit, a wiped directory, an older
//! copy, or the directory of another member.
//!
//! A directory can be lost permanently, because it is corrupt or was replaced. Safety is guaranteed
//! only if such losses affect a minority of the voters at any time, and never a member whose
//! registration some other voter has not seen. The simulation respects both limits.

use super::clients::{Call, CallKind, MemberChange};
use super::process::{Node, NodeCondition, OldDirectory};
use super::{ExitKind, KnownVoters, SECOND, World};
use crate::disk::{BitFlip, SimDisk};
use crate::oracle::state;
use tenure_replica::{Alarm, Effects, Member, Millis, OpenError, TORN_LOG_FILE};

/// The state of a directory after it was opened.
#[derive(Debug)]
struct OpenedState {
    state: String,
    applied: u64,
    last_index: u64,
    /// Whether opening the directory reported a torn log tail.
    torn: bool,
    /// Whether opening the directory reported a damaged snapshot.
    snapshot_damaged: bool,
}

impl World {
    /// Whether the directory of one more member may be lost, considering both the current voters
    /// and the future ones.
    fn may_lose(&self, node: usize) -> bool {
        if self.options.wipes {
            return self.may_lose_name(node);
        }
        let leaves = |c: &Call| matches!(c.kind, CallKind::Admin(MemberChange::Remove));
        // A first start needs all members.
        if self.calls.values().any(leaves) || !self.known_voters.have_all_registered {
            return false;
        }
        // Use the newest voters that any member has applied, because running members may lag
        // behind.
        let KnownVoters { voters, future_voters: to_be, .. } = &self.known_voters;
        [voters, to_be].into_iter().all(|voters| {
            let lost = |n: &&Node| n.is_lost() && voters.contains(&n.id);
            let lost = self.nodes.iter().filter(lost).count();
            !voters.is_empty()
                && (!voters.contains(&self.nodes[node].id) || 2 * (lost + 1) < voters.len())
        })
    }

    /// The lowest boot count and the lowest log index that the other voters have recorded for a
    /// member.
    pub(super) fn known_elsewhere(&self, node: usize) -> Option<(u64, u64)> {
        let id = self.nodes[node].id;
        let voters = self.voters();
        let others = self.nodes.iter().filter(|n| n.id != id && voters.contains(&n.id));
        let mut least: Option<(u64, u64)> = None;
        for other in others {
            let record =
                other.member.as_ref()?.machine().member(id).filter(|r| r.has_registered())?;
            let (boots, seen) = least.unwrap_or((u64::MAX, u64::MAX));
            least = Some((boots.min(record.boots), seen.min(record.seen.0)));
        }
        least
    }

    pub(super) fn keep_copy(&mut self, node: usize, last_index: Option<u64>) {
        let n = &mut self.nodes[node];
        if let Some(last_index) = last_index
            && n.copy.is_none()
            && self.random.chance(1, 3)
        {
            n.copy = Some(OldDirectory { disk: n.disk.copy(), boots: n.boots, last_index });
        }
    }

    /// Wipes the directory, or replaces it by an older copy or by that of another member.
    ///
    /// This tests that the cluster detects the wrong directory, from the boot count and the log
    /// index that the other voters have recorded for the member. Undetectable cases are skipped.
    pub(super) fn replace_directory(&mut self, node: usize) -> Result<(), String> {
        let Some((known_boots, known_index)) =
            self.known_elsewhere(node).filter(|_| self.may_lose(node))
        else {
            return Ok(());
        };

        let replacement = match self.random.below(3) {
            // Do not wipe the founder of a single-member cluster: it would just create a new,
            // unrelated cluster.
            0 if self.params.members == 1 && node == 0 => return Ok(()),
            // An empty directory.
            0 => SimDisk::new(self.random.fork()),
            // An older copy, if all other voters can tell that it is outdated.
            1 => match &self.nodes[node].copy {
                Some(copy) if copy.boots < known_boots => copy.disk.copy(),
                Some(copy) if copy.last_index < known_index => {
                    // Skip a copy with a torn log: that explains the missing entries, so the member
                    // may rightly recover.
                    let disk = copy.disk.copy();
                    if self.open_copy(node, disk.copy()).is_ok_and(|opened| opened.torn)
                        || disk.content(TORN_LOG_FILE).is_some()
                    {
                        return Ok(());
                    }
                    disk
                }
                _ => return Ok(()),
            },
            _ => return self.open_directory_of_another(node),
        };

        self.mount_for_a_while(node, replacement);
        Ok(())
    }

    pub(super) fn mount_for_a_while(&mut self, node: usize, other: SimDisk) {
        self.counts.add("other directories", 1);
        self.trace.log(|| format!("{} us: n{node} gets another directory", self.now));
        let n = &mut self.nodes[node];
        n.own_disk = Some(std::mem::replace(&mut n.disk, other));
        n.condition = NodeCondition::Impostor;
        let delay = self.random.between(3 * SECOND, 8 * SECOND);
        self.schedule(delay, move |w| w.restore_own_directory(node));
    }

    fn open_directory_of_another(&mut self, node: usize) -> Result<(), String> {
        let other = self.random.index(self.nodes.len());
        if other == node || self.nodes[other].runs() || self.nodes[other].boots == 0 {
            return Ok(());
        }
        let directory = self.nodes[other].disk.copy();
        let config = self.config(node);
        match Member::open(directory, config, Millis(0)) {
            Err(OpenError::OtherMember { .. } | OpenError::OtherFormat { .. }) => Ok(()),
            Err(error) if error.is_data_loss() => Ok(()),
            // The other member crashed before writing its identity file, so its directory is still
            // empty.
            Ok(member) if member.status().last_index == 0 => Ok(()),
            Err(reason) => {
                Err(format!("the directory of n{other} is refused to n{node} as {reason}"))
            }
            Ok(_) => Err(format!("n{node} opens the directory of n{other}")),
        }
    }

    pub(super) fn restore_own_directory(&mut self, node: usize) -> Result<(), String> {
        self.end_if_running(node, ExitKind::Killed)?;
        let n = &mut self.nodes[node];
        if let Some(own) = n.own_disk.take() {
            // Lift any simulated space limit on the restored directory.
            own.set_free_space(None);
            self.trace.log(|| format!("{} us: n{node} has its own directory again", self.now));
            n.disk = own;
            n.condition = NodeCondition::Healthy;
            self.schedule(50_000, move |w| w.start(node));
        }
        Ok(())
    }

    /// An injected bug: restores the directory to its state when the member first stopped. The
    /// first call only makes the copy.
    pub(super) fn restore_old_directory(&mut self, node: usize) {
        let n = &mut self.nodes[node];
        match &n.copy {
            Some(copy) => n.disk = copy.disk.copy(),
            None => {
                n.copy = Some(OldDirectory { disk: n.disk.copy(), boots: n.boots, last_index: 0 })
            }
        }
    }

    /// An injected bug: erases the last write from the log, without a trace.
    pub(super) fn cut_log(&mut self, node: usize) {
        let disk = &self.nodes[node].disk;
        if let Some((name, start)) = disk.last_log_write()
            && let Some(mut content) = disk.content(&name)
            && let Some(last) = content.get_mut(start as usize..)
        {
            last.fill(0);
            last[..8].copy_from_slice(b"LOG ENDS");
            disk.overwrite(&name, content);
        }
    }

    /// Flips a bit, and checks that the directory is either refused with a precise reason or
    /// unaffected, or reports a torn log. The flip is undone if the cluster could not survive it.
    pub(super) fn flip(&mut self, node: usize, flip: BitFlip) -> Result<(), String> {
        if self.nodes[node].is_lost() || self.options.records && !self.may_damage(node, &flip.name)
        {
            return Ok(());
        }

        // Open the directory with and without the flip, to compare the two.
        let disk = self.nodes[node].disk.clone();
        let intact = disk.copy();
        disk.apply_flip(&flip);
        let clean = self.open_copy(node, intact);
        let damaged = self.open_copy(node, disk.copy());
        let clean = clean.map_err(|reason| format!("a sound directory is refused: {reason}"))?;
        let OpenedState { state, last_index: index, applied, .. } = clean;

        // After falling back to an older snapshot, the member may have a lower commit index, but
        // has lost no entries.
        let is_harmless = |opened: &OpenedState| {
            let fell_back = opened.snapshot_damaged && opened.applied < applied;
            opened.last_index == index && (opened.state == state || fell_back)
        };
        let keeps_flip = match damaged {
            Err(OpenError::Io { .. }) => {
                return Err(format!("{flip:?} shows as an error of the disk"));
            }
            // The damage is detected. Sometimes keep it, so that the cluster loses this directory.
            Err(reason) => {
                self.counts.add("refused flips", 1);
                let stays_damaged = self.may_lose(node) && self.random.coin();
                if stays_damaged {
                    self.trace.log(|| format!("{} us: n{node} has {flip:?}: {reason}", self.now));
                    self.nodes[node].flipped = true;
                }
                stays_damaged
            }
            // Nothing is lost. But a member that reports a torn log counts as having lost entries,
            // so keep such a flip only if the cluster can afford that.
            Ok(opened) if is_harmless(&opened) => {
                self.counts.add("harmless flips", 1);
                // A second flip could hit the other copy of a vote.
                let counts_as_loss = opened.torn && self.may_lose(node);
                self.nodes[node].lost_entries = counts_as_loss;
                !opened.torn || counts_as_loss
            }
            // Damage to the last write looks like a torn write, so its entries may be dropped.
            Ok(opened)
                if opened.torn && disk.is_in_last_batch(&flip) && opened.last_index <= index =>
            {
                self.counts.add("flips like a torn write", 1);
                let may_lose = self.may_lose(node);
                if may_lose {
                    self.trace
                        .log(|| format!("{} us: n{node} has {flip:?} in its last write", self.now));
                    self.counts.add("entries lost from one log", index - opened.last_index);
                    self.nodes[node].lost_entries = true;
                }
                may_lose
            }
            // Anything else is silent corruption.
            Ok(opened) => {
                return Err(format!(
                    "n{node}: {flip:?} was served as {opened:?}\ninstead of {index} and\n{state}"
                ));
            }
        };

        if !keeps_flip {
            // Flipping the same bit again restores it.
            disk.apply_flip(&flip);
        }
        Ok(())
    }

    /// Whether a running member could start from its directory, without any loss or damage.
    pub(super) fn would_restart(&mut self, node: usize) -> bool {
        let last_index = self.nodes[node].member.as_ref().map(|member| member.status().last_index);
        let opened = self.open_copy(node, self.nodes[node].disk.copy());
        opened.is_ok_and(|state| Some(state.last_index) == last_index && !state.snapshot_damaged)
    }

    /// Opens a copy of a member's directory outside the cluster, to see what a restart would find.
    fn open_copy(&mut self, node: usize, disk: SimDisk) -> Result<OpenedState, OpenError> {
        // `config` gives the node a new boot id, but this is not a real start.
        let boot = self.nodes[node].boot;
        let mut config = self.config(node);
        self.nodes[node].boot = boot;

        // Fixed values make the results of two copies comparable.
        config.boot = 1;
        config.random = [7; 32];
        config.seed = 1;
        let mut member = Member::open(disk, config, Millis(0))?;
        let status = member.status();

        let mut out = Effects::default();
        // Poll a single-member cluster until it has committed and applied its whole log.
        let polls = if self.options.alone { 20 } else { 0 };
        for _ in 0..polls {
            let result = member.poll(Millis(0), &mut out, &mut |_, _, _| {});
            if result.is_err() || member.status().applied > status.last_index {
                break;
            }
        }

        Ok(OpenedState {
            state: state::dump(member.machine()),
            applied: member.status().applied,
            last_index: status.last_index,
            torn: status.alarms.iter().any(|a| matches!(a, Alarm::TornTail { .. })),
            snapshot_damaged: status.alarms.iter().any(|a| matches!(a, Alarm::FileDamaged { .. })),
        })
    }
}
