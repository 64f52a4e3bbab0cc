//! A simulated cluster under the control of the caller. No fault happens unless the caller injects
//! it.
//!
//! The cluster has the same members, disks, clocks and checks as every other simulation. [`play`]
//! produces a readable run from a seed. With [`Cluster`] the caller decides each step.

use super::clients;
use super::network::NetworkQuality;
use super::timeline::{CallOutcome, CallStats, EventKind, Subject, Timeline, TimelineEvent};
use super::{ClusterSize, ExitKind, Options, SECOND, World};

/// A fault that the caller can choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Pause,
    Partition,
    Crash,
    Power,
    Clock,
    DiskFull,
    SlowNetwork,
    LossyNetwork,
}

impl Fault {
    /// Whether the fault affects the network between members, and so needs more than one member.
    pub fn is_between_members(self) -> bool {
        matches!(self, Self::Partition | Self::SlowNetwork | Self::LossyNetwork)
    }
}

/// A run that has passed all checks.
#[derive(Clone, Debug)]
pub struct RunReport {
    pub timeline: Vec<TimelineEvent>,
    pub calls: CallStats,
    /// How many terms had a leader. The checks guarantee that no term had two.
    pub terms: u64,
    /// The time from the end of all faults until every member was serving requests again.
    pub recovery_ms: u64,
    /// A hash of the whole run. Identical runs have the same hash.
    pub hash: u64,
}

const CLIENTS: usize = 3;

/// Simulates a cluster of `members` members for `length_ms`, cycling through `faults`.
pub fn play(
    seed: u64,
    members: usize,
    length_ms: u64,
    faults: &[Fault],
) -> Result<RunReport, String> {
    let mut cluster = Cluster::new(seed, members, CLIENTS);
    let mut at_ms = 3_000;
    for fault in faults.iter().cycle() {
        at_ms += cluster.world.random.between(0, 1_500);
        if at_ms >= length_ms {
            break;
        }
        let lasts_ms = cluster.world.random.between(1_000, 4_000);
        cluster.run_to(at_ms)?;
        cluster.inject(*fault, lasts_ms * 1_000)?;
        at_ms += lasts_ms + 1_000;
    }
    cluster.run_to(length_ms)?;
    cluster.finish()
}

/// A simulated cluster that the caller drives step by step. Its methods fail if a check finds a
/// broken guarantee.
pub struct Cluster {
    world: World,
}

impl Cluster {
    /// Creates a cluster whose clients continuously send random requests.
    pub fn new(seed: u64, members: usize, clients: usize) -> Self {
        let options =
            Options { size: Some(ClusterSize { members, clients }), ..Options::default() };
        let mut world = World::new(seed, options);
        world.open();
        Self { world }
    }

    /// Runs until `ms` milliseconds after the start of the simulation.
    pub fn run_to(&mut self, ms: u64) -> Result<(), String> {
        let result = self.world.run_to(ms * 1_000, |_| false).map(drop);
        result.map_err(|reason| self.world.with_location(&reason))
    }

    pub fn run_for(&mut self, ms: u64) -> Result<(), String> {
        self.run_to(self.world.now / 1_000 + ms)
    }

    /// The running member that believes it is the leader. If there are several, the one with the
    /// newest term.
    pub fn leader(&self) -> Option<usize> {
        let term = |node: &usize| {
            self.world.nodes[*node].member.as_ref().map(|member| member.status().term)
        };
        let nodes = 0..self.world.nodes.len();
        nodes
            .filter(|&node| self.world.nodes[node].led && self.world.nodes[node].runs())
            .max_by_key(term)
    }

    /// Sends a write to a member, and waits for the outcome.
    pub fn write(&mut self, member: usize) -> Result<CallOutcome, String> {
        let world = &mut self.world;
        let number = world.new_call();
        let outcome = |world: &World| {
            world.timeline.newest.filter(|(call, _)| *call == number).map(|(_, outcome)| outcome)
        };
        let ended = world
            .write(number, member, clients::register(0))
            .and_then(|()| world.run_to(world.now + 60 * SECOND, |world| outcome(world).is_some()));
        ended.map_err(|reason| world.with_location(&reason))?;
        outcome(world).ok_or_else(|| world.with_location("a write has no outcome"))
    }

    /// Kills a member, which stays down until the end.
    pub fn kill(&mut self, member: usize) -> Result<(), String> {
        self.world.stay_down.insert(member);
        self.end(member, ExitKind::Killed)
    }

    fn end(&mut self, member: usize, how: ExitKind) -> Result<(), String> {
        let kind = if how == ExitKind::Power { EventKind::LosesPower } else { EventKind::Crashes };
        self.world.record_event(Subject::Member(member), kind);
        self.world.end_if_running(member, how)
    }

    /// Cuts the network between these members and all others.
    pub fn partition(&mut self, side: &[usize]) {
        let members = self.world.nodes.len();
        let all = (0..members).flat_map(|a| (0..members).map(move |b| (a, b)));
        self.world.network.cuts.extend(all.filter(|(a, b)| side.contains(a) != side.contains(b)));
        self.world.update_isolation();
        self.world.record_event(Subject::Network, EventKind::CutOff(side.to_vec()));
    }

    pub fn reconnect(&mut self) {
        self.world.heal_network();
    }

    /// Injects a fault for a limited time, usually at the leader.
    fn inject(&mut self, fault: Fault, lasts_us: u64) -> Result<(), String> {
        let world = &mut self.world;
        let any = world.random.index(world.nodes.len());
        let node = world.leader().filter(|_| world.random.chance(2, 3)).unwrap_or(any);
        let subject = Subject::Member(node);

        match fault {
            Fault::Pause => world.pause(node, lasts_us),
            Fault::Crash => return self.end(node, ExitKind::Killed),
            Fault::Power => return self.end(node, ExitKind::Power),
            Fault::Clock => {
                let distance = world.random.between(1, 12) as i64;
                let hours = if world.random.coin() { distance } else { -distance };
                world.nodes[node].wall_ms =
                    world.nodes[node].wall_ms.saturating_add_signed(hours * 3_600_000);
                world.record_event(subject, EventKind::ClockJumps(hours));
            }
            Fault::DiskFull => {
                world.nodes[node].disk.set_free_space(Some(0));
                world.record_event(subject, EventKind::DiskFull);
                world.schedule(lasts_us, move |w| w.free_disk(node));
            }

            Fault::Partition => {
                // Cut off at most half of the members. With four members, that can leave both sides
                // without a majority.
                let size = world.random.between(1, world.nodes.len() as u64 / 2) as usize;
                let count = world.nodes.len();
                self.partition(&(node..node + size).map(|n| n % count).collect::<Vec<_>>());
            }
            Fault::SlowNetwork => {
                world.network.quality =
                    NetworkQuality { delay_us: (50_000, 250_000), ..NetworkQuality::default() };
                world.record_event(Subject::Network, EventKind::Slow);
            }
            Fault::LossyNetwork => {
                world.network.quality =
                    NetworkQuality { loss: 250, duplication: 60, ..NetworkQuality::default() };
                world.record_event(Subject::Network, EventKind::Lossy);
            }
        }

        if fault.is_between_members() {
            self.world.schedule(lasts_us, |w| {
                w.heal_network();
                Ok(())
            });
        }
        Ok(())
    }

    /// Repairs everything, and checks the whole run.
    pub fn finish(mut self) -> Result<RunReport, String> {
        let healed_us = self.world.now;
        self.world.timeline.record_outage(healed_us);
        self.world.record_event(Subject::All, EventKind::Heals);
        self.world.heal().map_err(|reason| self.world.with_location(&reason))?;

        let Timeline { mut all, calls, .. } = std::mem::take(&mut self.world.timeline);
        let recovery_ms = self.world.recovery_ms;
        let terms = self.world.guarantees.terms();
        // Drop events after the recovery, which only serve the final checks.
        all.retain(|event| event.at_us <= healed_us + (recovery_ms + 1) * 1_000);
        Ok(RunReport { timeline: all, calls, terms, recovery_ms, hash: self.world.finish().hash })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Fault; 8] = [
        Fault::Pause,
        Fault::Partition,
        Fault::Crash,
        Fault::Power,
        Fault::Clock,
        Fault::DiskFull,
        Fault::SlowNetwork,
        Fault::LossyNetwork,
    ];

    #[test]
    fn a_seed_gives_the_same_run_and_timeline() {
        for members in 1..=5 {
            let faults: Vec<_> = ALL
                .into_iter()
                .filter(|fault| members > 1 || !fault.is_between_members())
                .collect();
            let run = || play(members as u64, members, 40_000, &faults).unwrap();
            let first = run();
            let second = run();
            assert_eq!((first.hash, &first.timeline), (second.hash, &second.timeline));
            assert!(first.calls.completed > 100, "{members}: {first:?}");
            assert!(first.timeline.is_sorted_by_key(|event| event.at_us), "{members}: {first:?}");
            assert!(first.timeline.len() > members + 2 * faults.len(), "{members}: {first:?}");
        }
    }

    #[test]
    fn a_minority_writes_nothing() {
        let mut cluster = Cluster::new(1, 3, 0);
        cluster.run_to(4_000).unwrap();
        let old = cluster.leader().unwrap();
        assert_eq!(cluster.write(old), Ok(CallOutcome::Completed));
        cluster.partition(&[old]);
        assert_ne!(cluster.write(old), Ok(CallOutcome::Completed));
        cluster.run_for(2_000).unwrap();
        let new = cluster.leader().unwrap();
        assert_ne!(new, old);
        assert_eq!(cluster.write(new), Ok(CallOutcome::Completed));
        cluster.reconnect();
        cluster.run_for(1_000).unwrap();
        assert_eq!(cluster.write(old), Ok(CallOutcome::Completed));
        cluster.finish().unwrap();
    }
}
