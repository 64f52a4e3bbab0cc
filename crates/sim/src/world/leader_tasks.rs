//! The leader tasks, which a member runs while it believes it is the leader: it fires the schedules
//! that are due by its own wall clock, and reports the health of instances.
//!
//! As in the server, a task reads the member's own state and proposes operations. A deposed leader
//! may keep proposing for a while from what it has read, alongside its successor. All calendars
//! have the form `@every 2s`.

use super::clients::CallKind;
use super::{Bug, World};
use tenure_machine::*;

const INTERVAL_US: u64 = 200_000;
const PAGE: usize = 100;

/// The simulated health of all instances: it alternates every second, and is critical once faults
/// have ended.
fn health(now_us: u64, healing: bool) -> Health {
    if healing || now_us / 1_000_000 % 2 == 1 { Health::Critical } else { Health::Passing }
}

impl World {
    pub(super) fn run_leader_tasks(&mut self) -> Result<(), String> {
        if self.defer_if_idle(Self::run_leader_tasks) || self.idle {
            return Ok(());
        }
        let again = INTERVAL_US + self.random.below(20_000);
        self.schedule(again, Self::run_leader_tasks);
        (0..self.nodes.len()).try_for_each(|node| self.run_leader_tasks_at(node))
    }

    /// Proposes schedule ticks and health reports from a member that leads, or believes it does.
    fn run_leader_tasks_at(&mut self, node: usize) -> Result<(), String> {
        let wall = self.wall_ms(node);
        let notices_deposition = self.random.chance(1, 16);
        let is_disabled = self.options.bug == Some(Bug::OneRunner) && node != 0;
        let health = health(self.now, self.healing);
        let report = self.counts.sum("calls");
        let n = &mut self.nodes[node];
        let Some(member) = n.member.as_ref().filter(|_| !n.paused && !is_disabled) else {
            return Ok(());
        };

        // Until a deposed leader notices, it keeps its old term and repeats its last ticks.
        if n.led {
            n.led_term = Some(member.status().term);
            let due = member.machine().due_schedules(wall, None, PAGE).into_iter();
            n.ticks = due.filter_map(|due| Some(Op::Tick(tick_of(&due, wall)?.into()))).collect();
        } else if notices_deposition {
            n.led_term = None;
        }
        let Some(term) = n.led_term else { return Ok(()) };

        // Report the instances whose health has changed. The oracle reads the term from the reason.
        let reason = format!("report {report} of {}, term {term}", n.name);
        let probed = member.machine().probed_instances(None, PAGE).into_iter();
        let has_changed = |target: &ProbedInstance| {
            target.instance.checked != health || &*target.instance.reason == NOT_CHECKED
        };
        let reports = probed.filter(has_changed).map(|target| {
            Op::Probed(Box::new(ProbeResult {
                service: target.service,
                instance: target.id,
                token: target.instance.token,
                term,
                health,
                reason: reason.clone().into(),
            }))
        });

        let ops: Vec<Op> = n.ticks.clone().into_iter().chain(reports).collect();
        for op in ops {
            let number = self.new_call();
            self.start_call(number, None, node, CallKind::Native, Txn::of(op))?;
        }
        Ok(())
    }

    /// True if, while there is a leader, no schedule is long overdue and every probed instance has
    /// a known health status.
    pub(super) fn leader_tasks_are_done(&self) -> bool {
        const LATE_MS: u64 = 2_000;
        let leader =
            (0..self.nodes.len()).find(|&node| self.nodes[node].led && self.nodes[node].listens());
        let Some((node, member)) =
            leader.and_then(|node| Some((node, self.nodes[node].member.as_ref()?)))
        else {
            return false;
        };
        let machine = member.machine();
        let is_known = |at: &ProbedInstance| {
            at.instance.checked == health(self.now, true) && &*at.instance.reason != NOT_CHECKED
        };
        let due = machine.due_schedules(self.wall_ms(node) - LATE_MS, None, 1);
        // A new schedule is due at once.
        due.is_empty() && machine.probed_instances(None, PAGE).iter().all(is_known)
    }
}

fn tick_of(due: &DueSchedule, now: u64) -> Option<ScheduleTick> {
    let Schedule { plan, changed, last, next, .. } = &due.schedule;
    let every_ms =
        1_000 * plan.calendar.strip_prefix("@every ")?.strip_suffix('s')?.parse::<u64>().ok()?;
    let (at, run) = match next {
        None => (now.max(*last), false),
        Some(next) => {
            let at = next + (now - next) / every_ms * every_ms;
            (at, plan.grace_ms == 0 || now - at <= plan.grace_ms)
        }
    };
    Some(ScheduleTick {
        name: due.name.clone(),
        changed: *changed,
        seen: *last,
        at,
        run,
        next: at + every_ms,
        ..Default::default()
    })
}
