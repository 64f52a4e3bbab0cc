//! The process of a member: it starts, is polled, runs jobs and ends.
//!
//! The effects of a poll are handled as in the server. Messages are sent even if the same poll then
//! fails; changes are reported before replies; jobs run in order; a fault ends the process.

use super::bugs::Bug;
use super::calls::AttemptOutcome;
use super::{EventKind, ExitKind, SECOND, Subject, World};
use crate::disk::SimDisk;
use crate::random::Random;
use std::collections::{BTreeMap, VecDeque};
use tenure_machine::*;
use tenure_replica::{
    Config, Effects, Fault, Job, JobResult, Join, Lane, Member, Millis, OpenError, run_job,
};

/// The condition of a simulated member, independent of whether its process is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NodeCondition {
    /// The member is running, or will be restarted.
    #[default]
    Healthy,
    /// The member's directory is known to be corrupt. The member is never restarted, and must be
    /// replaced.
    Damaged,
    /// The member runs on a directory that is not its own. It must be refused, and must never lead.
    Impostor,
    /// The member was removed from the cluster.
    Removed,
}

/// The initial time of the wall clocks.
const FIRST_WALL_MS: u64 = 1_700_000_000_000;

#[derive(Default)]
pub(super) struct Node {
    pub(super) id: MemberId,
    pub(super) name: String,
    /// The address at which peers dial this member.
    pub(super) peer: String,
    pub(super) disk: SimDisk,
    pub(super) member: Option<Member<SimDisk>>,
    pub(super) condition: NodeCondition,
    pub(super) boot: u64,
    pub(super) clock: Clock,
    pub(super) join: Option<Join>,
    pub(super) cluster_version: u16,
    pub(super) batch_bytes: usize,
    pub(super) wall_ms: u64,
    /// The time of the member's next poll. Polls that were scheduled for other times are ignored.
    pub(super) poll_at: Option<u64>,
    /// Whether the process is stopped as by SIGSTOP: it reads nothing, but its clock keeps running.
    pub(super) paused: bool,
    /// Messages that arrived while the process was paused.
    pub(super) backlog: Vec<(MemberId, Vec<u8>)>,
    pub(super) jobs: VecDeque<Job>,
    pub(super) working: bool,
    /// The call and attempt that wait for each ticket (pending request id).
    pub(super) tickets: BTreeMap<Ticket, Caller>,
    /// An older copy of the data directory, with its boot count and its last log entry.
    pub(super) copy: Option<OldDirectory>,
    /// The member's real directory, set aside while it runs on a wrong one.
    pub(super) own_disk: Option<SimDisk>,
    /// The boot count of the member's data directory. Zero if the member has never started.
    pub(super) boots: u64,
    /// Whether a flipped bit has corrupted the member's directory.
    pub(super) flipped: bool,
    /// Whether the last write to the member's log was damaged, and it has not recovered yet.
    pub(super) lost_entries: bool,
    /// Whether the member's state was changed behind its back.
    pub(super) corrupted: bool,
    pub(super) led: bool,
    /// The log index at which the member's state was last checked.
    pub(super) inspected_at: u64,
    /// The time since which the member has been partitioned from all others, if it is.
    pub(super) alone_us: Option<u64>,
    /// The schedule ticks that the member proposes while it believes it is the leader.
    pub(super) ticks: Vec<Op>,
    /// The last term in which the member was leader. Cleared when its leader tasks notice that it
    /// was deposed.
    pub(super) led_term: Option<u64>,
    /// When the member was last polled.
    pub(super) polled_us: u64,
    /// The last log index at startup. Cleared once the member has replayed its log up to that
    /// index.
    pub(super) recovers_to: Option<u64>,
    /// Calls whose only attempt was lost when the member's process ended.
    pub(super) lost: Vec<u64>,
    /// Completed requests that were submitted again, as if the network had duplicated them.
    pub(super) duplicates: BTreeMap<Ticket, Txn>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) call: u64,
    pub(super) attempt: u32,
    pub(super) since_us: u64,
    /// The deadline for the reply. `None` for calls that may block, such as lock waits.
    pub(super) due_ms: Option<u64>,
}

pub(super) struct OldDirectory {
    pub(super) disk: SimDisk,
    pub(super) boots: u64,
    pub(super) last_index: u64,
}

impl Node {
    pub(super) fn new(id: MemberId, name: &str, random: &mut Random) -> Self {
        Self {
            id,
            name: name.to_owned(),
            peer: format!("{name}:1"),
            disk: SimDisk::new(random.fork()),
            clock: Clock::draw(random),
            cluster_version: tenure_machine::CLUSTER_VERSION,
            batch_bytes: *random.pick(&[600, 4_000, 1 << 20]),
            wall_ms: FIRST_WALL_MS + random.below(5_000),
            ..Self::default()
        }
    }

    /// Whether the member may have forgotten something that it has promised.
    pub(super) fn is_lost(&self) -> bool {
        self.flipped || self.lost_entries || self.condition != NodeCondition::Healthy
    }

    pub(super) fn runs(&self) -> bool {
        self.member.is_some()
    }

    /// Whether the process is running and not paused, so that it reads messages.
    pub(super) fn listens(&self) -> bool {
        self.member.is_some() && !self.paused
    }

    /// Delivers a message to the member, or queues it while the process is paused.
    pub(super) fn arrive(&mut self, from: MemberId, bytes: Vec<u8>) {
        const BACKLOG_MAX: usize = 500;
        match &mut self.member {
            None => {}
            Some(_) if self.paused && self.backlog.len() < BACKLOG_MAX => {
                self.backlog.push((from, bytes))
            }
            Some(_) if self.paused => {}
            Some(member) => member.receive(from, &bytes),
        }
    }
}

/// A message that a member sent during a poll.
pub(super) type SentMessage = (MemberId, Lane, Vec<u8>);

/// The monotonic clock of a machine, which runs a little fast or slow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    base_ms: u64,
    /// The clock's rate in ten-thousandths: 10,000 is exact.
    pub(super) rate: u64,
}

impl Clock {
    fn draw(random: &mut Random) -> Self {
        let rate = if random.coin() {
            *random.pick(&[9_900, 10_100])
        } else {
            random.between(9_900, 10_100)
        };
        Self { base_ms: random.below(1_000_000), rate }
    }

    pub(super) fn at(&self, now_us: u64) -> Millis {
        Millis(self.base_ms + now_us * self.rate / 10_000_000)
    }

    /// The first simulated time at which this clock shows `reading`.
    pub(super) fn when(&self, reading: Millis) -> u64 {
        (reading.0.saturating_sub(self.base_ms) * 10_000_000).div_ceil(self.rate)
    }
}

impl World {
    /// The member's configuration for its next start. Also gives the node a new boot id.
    pub(super) fn config(&mut self, node: usize) -> Config {
        let boot = self.random.u64() | 1;
        let random = self.random.bytes();
        let address = |n: &Node| (n.id, n.name.clone(), n.peer.clone());
        let founders = self.nodes[..self.params.members].iter().map(address).collect();
        let n = &mut self.nodes[node];
        n.boot = boot;

        #[cfg(debug_assertions)]
        let sabotage = match self.options.bug {
            // Inject this bug into one member only: if all had it, their states would not diverge.
            Some(Bug::Inside(tenure_replica::Sabotage::LocalFlagInApply)) if node != 0 => None,
            Some(Bug::Inside(sabotage)) => Some(sabotage),
            _ => None,
        };

        // Sizes and intervals are small, so that a short run fills segments and scrubs files.
        Config {
            cluster_token: "simulated".to_owned(),
            peers: if n.join.is_some() { vec![address(n)] } else { founders },
            join: n.join.clone(),
            bootstrap_with_majority: self.options.bug == Some(Bug::BootstrapWithMajority),
            tick_ms: self.params.tick_ms,
            election_ticks: self.params.election_ticks,
            first_segment_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            snapshot_log_bytes: self.params.snapshot_log_bytes,
            scrub_pause_ms: if self.options.disks { 300 } else { 10_000 },
            erase_interval_ms: if self.options.disks || self.options.records {
                7_000
            } else {
                u64::MAX
            },
            disk_reserve_bytes: 100 << 10,
            max_batch_bytes: n.batch_bytes,
            autocompact: None,
            cluster_version: n.cluster_version,
            #[cfg(debug_assertions)]
            sabotage,
            ..Config::alone(n.id, &n.name, boot, random)
        }
    }

    /// Starts a member's process from its directory, unless it is running or damaged for good.
    pub(super) fn start(&mut self, node: usize) -> Result<(), String> {
        if self.nodes[node].runs() || self.nodes[node].condition == NodeCondition::Damaged {
            return Ok(());
        }

        // Simulate a rolling upgrade: a member on an old release sometimes restarts with the new
        // one.
        if self.nodes[node].cluster_version < CLUSTER_VERSION && self.random.chance(1, 3) {
            self.nodes[node].cluster_version = CLUSTER_VERSION;
        }

        // Sometimes let the power fail within the first disk calls, to interrupt the recovery.
        if self.options.alone
            && self.options.die_at.is_none()
            && !self.healing
            && self.random.chance(1, 6)
        {
            let calls = self.random.below(60);
            self.nodes[node].disk.die_after(Some(calls));
        }

        let config = self.config(node);
        let n = &mut self.nodes[node];
        let opened = Member::open(n.disk.clone(), config, n.clock.at(self.now));
        let member = match opened {
            Ok(member) => member,
            Err(error @ OpenError::Io { .. }) if !error.is_data_loss() => {
                // Treat a passing disk error as a crash, which leads to another start.
                self.counts.add("stops because of the disk", 1);
                n.disk.set_free_space(None);
                let how = if n.disk.is_dead() { ExitKind::Power } else { ExitKind::Killed };
                return self.end(node, how);
            }
            Err(reason) => return self.handle_open_error(node, &reason),
        };

        // Reset what the checks knew about the previous process.
        let status = member.status();
        n.boots = member.hello(0).boots;
        if self.options.tree {
            self.tree.oracle.catch_up(node, member.machine())?;
        }
        n.member = Some(member);
        n.led = false;
        n.led_term = None;
        n.inspected_at = 0;
        n.polled_us = self.now;
        n.recovers_to = Some(status.last_index);
        let boot = n.boot;
        self.trace.log(|| format!("{} us: n{node} opens as {boot:x}: {status:?}", self.now));
        self.record_event(Subject::Member(node), EventKind::Starts);

        // Check the recovered state, and then let the member run and connect.
        self.catch_up(node)?;
        self.inspect(node)?;
        self.wake(node, 0);
        self.schedule(1_000, move |w| w.dial(node, boot));
        Ok(())
    }

    /// Makes sure that the member is polled within `within_us`.
    pub(super) fn wake(&mut self, node: usize, within_us: u64) {
        let at = self.now + within_us;
        if self.nodes[node].poll_at.is_none_or(|known| known > at) {
            self.nodes[node].poll_at = Some(at);
            self.schedule(within_us, move |w| w.poll(node));
        }
    }

    pub(super) fn poll_soon(&mut self, node: usize) {
        // Messages that arrive together are processed together.
        let gather = self.random.below(200);
        self.wake(node, gather);
    }

    /// Gives a member one turn, in two phases: it handles messages, and then proposes and applies.
    fn poll(&mut self, node: usize) -> Result<(), String> {
        let n = &mut self.nodes[node];
        // Skip this poll if an earlier one has superseded it, or the process has ended.
        if n.poll_at != Some(self.now) {
            return Ok(());
        }
        n.poll_at = None;
        if n.paused {
            return Ok(());
        }

        // Advance the member's clocks. For a single member, a long gap counts as a pause.
        let at = n.clock.at(self.now);
        let wall = WallTime(n.wall_ms + self.now / 1_000);
        let Some(member) = &mut n.member else { return Ok(()) };
        if self.options.alone && at.0 - n.clock.at(n.polled_us).0 > self.params.election_ms() {
            self.guarantees.was_paused(self.now - n.polled_us);
        }
        n.polled_us = self.now;
        member.set_wall(wall);

        let mut out = Effects::default();
        let mut sent = Vec::<SentMessage>::new();
        let first_phase = member
            .handle_messages(at, &mut out, &mut |to, lane, bytes| sent.push((to, lane, bytes)));
        let (token, result) = match first_phase {
            Ok(token) => (Some(token), Ok(())),
            Err(fault) => (None, Err(fault)),
        };
        // Handle the effects of the first poll phase before running the second, as the server does.
        self.handle_effects(node, out, sent, result)?;

        // A fault in the first phase has ended the process.
        let Some(token) = token else { return Ok(()) };
        let Some(member) = &mut self.nodes[node].member else { return Ok(()) };
        let mut out = Effects::default();
        let mut sent = Vec::<SentMessage>::new();
        let result = member.propose_and_apply(token, &mut out, &mut |to, lane, bytes| {
            sent.push((to, lane, bytes))
        });
        self.handle_effects(node, out, sent, result)
    }

    /// Carries out and checks the effects of a poll or a stop, and schedules the next poll.
    pub(super) fn handle_effects(
        &mut self,
        node: usize,
        mut out: Effects,
        sent: Vec<SentMessage>,
        result: Result<(), Fault>,
    ) -> Result<(), String> {
        for (to, lane, bytes) in sent {
            self.transmit(node, to, lane, &bytes);
        }

        // After a majority was rolled back, the usual guarantees do not hold (`rollback.rs`).
        if self.is_unchecked {
            out.changes.clear();
            out.completions.clear();
        }

        // Check the changes even after a fault, because entries applied before it are still
        // committed.
        self.observe(node, &out)?;
        if self.options.tree {
            // No reply is sent after a fault.
            out.completions.retain(|_| result.is_ok());
            self.tree_effects(node, &mut out)?;
        }
        self.check_messages(node)?;
        if let Err(fault) = result {
            return self.faulted(node, &fault);
        }

        self.record_repairs(node, &out.notices);
        self.nodes[node].jobs.extend(out.jobs.drain(..));
        self.wake_worker(node);
        self.inspect(node)?;

        // Each kind of client takes its own completions.
        self.consul_effects(&mut out);
        self.record_effects(node, &mut out)?;
        self.deliver_completions(node, out.completions)?;

        // Timers fire a little late, and occasionally very late.
        let when = out.wake_at.map_or(self.now + 100_000, |at| self.nodes[node].clock.when(at));
        let late = if self.random.chance(1, 200) {
            self.random.below(30_000)
        } else {
            self.random.below(300)
        };
        self.wake(node, when.saturating_sub(self.now).max(20) + late);
        Ok(())
    }

    /// Schedules the member's next background job, unless its worker is already busy.
    fn wake_worker(&mut self, node: usize) {
        let n = &mut self.nodes[node];
        if n.working || n.jobs.is_empty() {
            return;
        }
        n.working = true;

        let boot = n.boot;
        let max_delay = if self.random.chance(1, 20) { 300_000 } else { 8_000 };
        let delay = self.random.between(100, max_delay);
        self.schedule(delay, move |w| w.run_next_job(node, boot));
    }

    /// Checks that no member has sent an invalid message.
    fn check_messages(&mut self, node: usize) -> Result<(), String> {
        let Some(member) = &mut self.nodes[node].member else { return Ok(()) };
        match member.take_invalid_senders().into_iter().next() {
            // Members with different histories contradict each other, and the server hangs up.
            Some((from, _)) if self.is_unchecked => {
                let sender = self.nodes.iter().position(|n| n.id == from);
                sender.into_iter().for_each(|sender| self.close((sender, node), |_| (100, 2_000)));
                Ok(())
            }
            Some((from, reason)) => {
                Err(format!("n{node} got an invalid message from {from}: {reason}"))
            }
            None => Ok(()),
        }
    }

    /// Ends the process of a member that reports a fault. The run fails unless the simulation has
    /// given the member a reason for that fault.
    fn faulted(&mut self, node: usize, fault: &Fault) -> Result<(), String> {
        self.record_event(Subject::Member(node), EventKind::Stops(fault.to_string()));
        let n = &self.nodes[node];

        match fault {
            // Disk errors are injected. Sometimes the power fails too, which loses unsynced writes.
            Fault::Disk { .. } => {
                self.counts.add("stops because of the disk", 1);
                let how = if n.disk.is_dead() || self.random.chance(1, 3) {
                    ExitKind::Power
                } else {
                    ExitKind::Killed
                };
                self.end(node, how)
            }
            // The cluster may expel a member after a majority was rolled back, if the simulation
            // swapped its directory, or if it was removed.
            Fault::Expelled { .. } if self.is_unchecked => self.rejoin_after_refusal(node),
            Fault::Expelled { .. } if n.condition == NodeCondition::Impostor => {
                self.counts.add("refused directories", 1);
                self.end(node, ExitKind::Killed)
            }
            Fault::Expelled { .. } if n.condition == NodeCondition::Removed => {
                self.end(node, ExitKind::Killed)
            }
            // A member whose state was corrupted on purpose has been outvoted, and stays down.
            Fault::Diverged { .. } if n.corrupted => {
                self.counts.add("outvoted members", 1);
                self.nodes[node].condition = NodeCondition::Damaged;
                self.end(node, ExitKind::Power)
            }
            _ => Err(format!("n{node} ({:?}) stopped: {fault}", n.condition)),
        }
    }

    /// Ends the member's process. A power loss also loses unsynced writes.
    pub(super) fn end(&mut self, node: usize, how: ExitKind) -> Result<(), String> {
        self.trace.log(|| format!("{} us: n{node} ends: {how:?}", self.now));
        let n = &mut self.nodes[node];

        // Given a `last_index`, `after_process_exit` may copy the directory to restore it later.
        // Prevent that for a sole voter: its copy would commit entries on its own, and no other
        // member could stop it.
        let status = n.member.take().map(|m| m.status());
        let last_index = status.filter(|s| s.voters.len() > 1).map(|s| s.last_index);

        n.poll_at = None;
        n.paused = false;
        n.working = false;
        n.backlog.clear();
        n.jobs.clear();
        n.duplicates.clear();

        // Calls without a request id are never retried, so the recovery decides their outcome.
        let callers: Vec<Caller> = std::mem::take(&mut n.tickets).into_values().collect();
        let is_last_try =
            |call: &u64| self.calls.get(call).is_none_or(|call| call.txn.request.is_none());
        n.lost.extend(callers.iter().map(|caller| caller.call).filter(is_last_try));

        match how {
            ExitKind::Killed => {
                n.disk.process_killed();
                self.counts.add("kills", 1);
            }
            ExitKind::Power => {
                n.disk.power_lost();
                self.counts.add("power losses", 1);
            }
        }

        for caller in callers {
            // Callers notice a killed process at once, because its connections close. A power loss
            // gives them no such signal.
            if how == ExitKind::Killed && self.random.chance(3, 4) {
                let delay = self.random.below(2_000);
                self.schedule(delay, move |w| {
                    w.deliver_outcome(caller.call, caller.attempt, AttemptOutcome::Unknown)
                });
            }
        }

        // Peers, too, take much longer to notice a power loss.
        let notice_delay =
            if how == ExitKind::Killed { (100, 3_000) } else { (500_000, 4 * SECOND) };
        for (from, to) in self.network.pairs() {
            if from == node || to == node {
                self.close((from, to), |_| notice_delay);
            }
        }

        self.after_process_exit(node, last_index)
    }

    /// Acts as the member's background worker: runs its oldest job, unless the process has ended.
    fn run_next_job(&mut self, node: usize, boot: u64) -> Result<(), String> {
        let n = &mut self.nodes[node];
        if n.boot != boot || n.member.is_none() {
            return Ok(());
        }
        if n.paused {
            self.schedule(50_000, move |w| w.run_next_job(node, boot));
            return Ok(());
        }

        let Some(job) = n.jobs.pop_front() else {
            n.working = false;
            return Ok(());
        };
        self.counts.add("snapshots", matches!(job, Job::FinishSnapshot { .. }).into());
        let done = run_job(&mut n.disk.clone(), job);
        if n.disk.is_dead() {
            return self.end(node, ExitKind::Power);
        }

        if self.options.alone && self.random.coin() {
            // Delay the job's completion event, so that the process can crash before it arrives.
            let delay = self.random.below(50_000);
            self.schedule(delay, move |w| w.finish_job(node, boot, done));
            return Ok(());
        }
        self.finish_job(node, boot, done)
    }

    fn finish_job(&mut self, node: usize, boot: u64, done: JobResult) -> Result<(), String> {
        let n = &mut self.nodes[node];
        let Some(member) = n.member.as_mut().filter(|_| n.boot == boot) else { return Ok(()) };
        member.job_done(done);
        n.working = !n.jobs.is_empty();
        if n.working {
            let delay = self.random.between(100, 8_000);
            self.schedule(delay, move |w| w.run_next_job(node, boot));
        }
        self.poll_soon(node);
        Ok(())
    }

    pub(super) fn wall_ms(&self, node: usize) -> u64 {
        self.nodes[node].wall_ms + self.now / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_reaches_a_reading_at_the_predicted_time() {
        let mut random = Random::new(3);
        for _ in 0..200 {
            let clock = Clock::draw(&mut random);
            let reading = Millis(clock.base_ms + random.below(100_000));
            let at = clock.when(reading);
            assert!(clock.at(at) >= reading, "{clock:?} {reading:?}");
            assert!(at == 0 || clock.at(at - 1) < reading, "{clock:?} {reading:?}");
        }
    }
}
