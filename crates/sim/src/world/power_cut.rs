//! Cuts the power of a cluster whose backup keeps running, comes late, or is gone for good. In half
//! of the runs, all disks return from old copies.
//!
//! Callers take numbers from a sequence all the time, and nothing else takes a revision. So the
//! revision shows whether new work was granted. What must hold:
//!
//! - Nothing is granted before the backup has compared its history, or has had its time.
//! - After a rollback, nothing is granted until an operator accepts the loss, and no revision is
//!   then used again.
//! - A backup that is gone delays one start, and not the next.
//!
//! The backup is a model that only remembers the last entry that it has seen.

use super::{ClusterSize, ExitKind, Options, Report, SECOND, World};
use tenure_machine::{BACKUP_WAIT_MS, Machine, Op, Txn, v1};

const STEP_US: u64 = 50_000;

/// Runs one seed, which selects the scenario and the size of the cluster.
pub fn run_power_cut(seed: u64, verbose: bool) -> Result<Report, String> {
    let members = [1, 3, 3, 5][(seed / 6 % 4) as usize];
    let size = Some(ClusterSize { members, clients: 0 });
    let mut world = World::new(seed, Options { verbose, size, ..Options::default() });
    world.params.snapshot_log_bytes = *world.random.pick(&[2 << 10, 1 << 20]);

    let backup_delay = match seed % 3 {
        0 => Some(0),
        1 => Some(world.random.between(SECOND, 8 * SECOND)),
        _ => None,
    };
    let rolls_back = seed % 6 >= 3;
    world
        .play_power_cut(backup_delay, rolls_back)
        .map_err(|reason| world.with_location(&reason))?;
    Ok(world.finish())
}

fn report(compared_restart: Option<u64>) -> Op {
    v1::BackupReportRequest { name: "backup".into(), compared_restart, ..Default::default() }.into()
}

/// What a backup that has seen the log up to `stored_index` sends next.
fn next_report(machine: &Machine, stored_index: u64) -> Op {
    let lost_at = machine.restarts().iter().find(|restart| restart.index <= stored_index);
    if let Some(restart) = lost_at
        && machine.open_forks().next().is_none()
    {
        let fork = v1::BackupReportForkRequest {
            cluster_id: machine.cluster(),
            id: restart.id,
            cause: v1::BackupForkCause::Rollback.into(),
            ..Default::default()
        };
        return fork.into();
    }

    let restart_id = machine.restarts().last().map_or(0, |restart| restart.id);
    report(Some(restart_id))
}

fn has_granted_since_restart(machine: &Machine) -> bool {
    machine.restarts().last().is_some_and(|restart| machine.revision().0 > restart.revision)
}

impl World {
    fn play_power_cut(
        &mut self,
        backup_delay: Option<u64>,
        rolls_back: bool,
    ) -> Result<(), String> {
        self.open();
        self.wait_for("all members have registered", |w| w.known_voters.have_all_registered)?;
        self.is_unchecked = true;
        self.work_until(
            "the backup is listed",
            |_| Some(report(None)),
            |m| !m.backups().is_empty(),
        )?;
        self.work_for(SECOND)?;

        // The disks are copied, and work continues until the power fails.
        let images: Vec<_> = self.nodes.iter().map(|node| node.disk.copy()).collect();
        self.work_for(SECOND)?;
        let stored_index = self.leader_state()?.position().index.0;
        let issued = self.leader_state()?.revision();
        self.cut_power()?;
        if rolls_back {
            for (node, image) in self.nodes.iter_mut().zip(images) {
                image.power_lost();
                node.disk = image;
            }
        }
        self.restart_all(0)?;

        let Some(delay) = backup_delay else { return self.check_without_backup() };
        self.work_for(delay)?;
        self.check_nothing_granted("before the backup has connected")?;

        // The wait must outlast a leader.
        if let Some(leader) = self.serving_leader().filter(|_| self.random.coin()) {
            self.end(leader, ExitKind::Killed)?;
        }
        let compare = |machine: &Machine| Some(next_report(machine, stored_index));
        self.work_until("the backup has compared", compare, |m| !m.awaits_backups())?;
        if !rolls_back {
            self.counts.add("confirmed starts", 1);
            return self.work_until("work is granted", |_| None, has_granted_since_restart);
        }

        self.counts.add("holds", 1);
        self.work_for(2 * SECOND)?;
        self.check_nothing_granted("after a rollback")?;

        let accept = |_: &Machine| Some(v1::BackupAcceptLossRequest::default().into());
        self.work_until("the loss is accepted", accept, |m| !m.holds_work())?;
        let first = self.leader_state()?.lost_period_end();
        if first <= issued {
            return Err(format!("revisions continue at {first}, although {issued} was issued"));
        }
        self.work_until("work is granted", |_| None, |m| m.revision() > first)
    }

    fn check_without_backup(&mut self) -> Result<(), String> {
        self.counts.add("starts without the backup", 1);
        self.work_for(BACKUP_WAIT_MS * 1_000 - 2 * SECOND)?;
        self.check_nothing_granted("while the backup may still come")?;

        // No caller helps the leader to notice that the time is over.
        self.run_to(self.now + 3 * SECOND, |_| false)?;
        if self.leader_state()?.holds_work() {
            return Err("new work still waits for a backup that is gone".to_owned());
        }

        let restarts = self.leader_state()?.restarts().len();
        self.cut_power()?;
        self.restart_all(restarts)?;
        if self.leader_state()?.holds_work() {
            return Err("a backup that is gone delays a second start".to_owned());
        }
        self.work_until("work is granted", |_| None, has_granted_since_restart)
    }

    fn check_nothing_granted(&self, when: &str) -> Result<(), String> {
        let machine = self.leader_state()?;
        if machine.revision().0 > machine.restarts()[0].revision {
            return Err(format!("new work was granted {when}"));
        }
        Ok(())
    }

    fn cut_power(&mut self) -> Result<(), String> {
        self.stay_down.extend(0..self.nodes.len());
        (0..self.nodes.len()).try_for_each(|node| self.end_if_running(node, ExitKind::Power))
    }

    /// Starts all members, and waits until their state lists more than `restarts`.
    fn restart_all(&mut self, restarts: usize) -> Result<(), String> {
        self.stay_down.clear();
        for node in 0..self.nodes.len() {
            self.schedule_within(2 * SECOND, move |w| w.start(node));
        }
        self.work_until("the restart is logged", |_| None, |m| m.restarts().len() > restarts)
    }

    fn leader_state(&self) -> Result<&Machine, String> {
        let leader = self.serving_leader().and_then(|node| self.nodes[node].member.as_ref());
        leader.map(|leader| leader.machine()).ok_or_else(|| "no member leads".to_owned())
    }

    /// Keeps asking for work, and sending the operation from `next`, until `is_done`.
    fn work_until(
        &mut self,
        condition: &str,
        next: impl Fn(&Machine) -> Option<Op>,
        is_done: impl Fn(&Machine) -> bool,
    ) -> Result<(), String> {
        let end = self.now + 30 * SECOND;
        while !self.leader_state().is_ok_and(&is_done) {
            if self.now >= end {
                return Err(format!("waited in vain until {condition}"));
            }
            if let Some(op) = self.leader_state().ok().and_then(&next) {
                self.submit_everywhere(&op);
            }
            self.work_for(STEP_US)?;
        }
        Ok(())
    }

    fn work_for(&mut self, length_us: u64) -> Result<(), String> {
        let take = v1::SequenceNextRequest { name: "invoice".into(), ..Default::default() }.into();
        for _ in 0..length_us / STEP_US {
            self.submit_everywhere(&take);
            self.run_to(self.now + STEP_US, |_| false)?;
        }
        Ok(())
    }

    fn submit_everywhere(&mut self, op: &Op) {
        for node in 0..self.nodes.len() {
            let Some(member) = &mut self.nodes[node].member else { continue };
            let _ = member.submit(Txn::of(op.clone()));
            self.poll_soon(node);
        }
    }
}
