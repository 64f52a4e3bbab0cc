//! Finds the ticks of schedules that are due by the wall clock, and proposes them.
//!
//! - The leader proposes, and the state decides whether a tick is new. So a member that has lost
//!   the leadership does no harm. Its successor continues from the state, within `CHECK_EVERY`.
//! - If several ticks are due at once, only the last one is proposed. It is skipped if the
//!   schedule has a grace period, and that is over. The ticks that do not run are counted and
//!   logged as missed.
//! - The ticks of a restore's lost period are all missed, because they may have run.
//! - A refused tick is tried again at growing intervals, and is logged and counted.
//! - If a wrong clock has moved a schedule into the future, it continues by the right clock within
//!   `CHECK_AHEAD_EVERY`: see [`Calendar::max_clock_skew_ms`].
//!
//! Ticks that came too early because of a wrong clock are not undone.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tenure_cron::Calendar;
use tenure_machine::{
    DueSchedule, Machine, NamespaceId, Op, OpReply, Revision, Schedule, ScheduleTick, TickOutcome,
    TickRange, Txn,
};
use tokio::time::Instant;

use crate::Context;
use crate::driver::handle::{Consistency, RequestError, View};
use crate::limits::offload::run_blocking;

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// How often to check for schedules whose last tick is ahead of the clock.
const CHECK_AHEAD_EVERY: Duration = Duration::from_secs(1);
/// The minimum delay between two scans for due schedules, however frequent their ticks are.
const CHECK_PAUSE: Duration = Duration::from_millis(5);
/// The number of schedules whose ticks are proposed together.
const PAGE: usize = 256;
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

type ScheduleKey = (NamespaceId, Box<str>);

/// The retry state of a schedule whose tick was refused.
struct TickBackoff {
    changed: Revision,
    retry_at: Instant,
    pause: Duration,
}

/// Proposes ticks while this member is the leader, until the server stops.
pub async fn run(context: Context) {
    let mut runner = ScheduleRunner {
        context,
        backoff: HashMap::new(),
        check_ahead_at: Instant::now(),
        cluster: ClusterFacts::default(),
    };
    while !runner.context.is_stopping() {
        let next = runner.propose_due().await;
        tokio::time::sleep(next.clamp(CHECK_PAUSE, CHECK_EVERY)).await;
    }
}

struct ScheduleRunner {
    context: Context,
    backoff: HashMap<ScheduleKey, TickBackoff>,
    check_ahead_at: Instant,
    cluster: ClusterFacts,
}

/// What the state says about all ticks.
#[derive(Clone, Copy, Default)]
struct ClusterFacts {
    version: u16,
    /// The end of the newest lost period.
    lost_until: u64,
    awaits_resume: bool,
}

impl ClusterFacts {
    fn of(machine: &Machine) -> Self {
        Self {
            version: machine.cluster_version(),
            lost_until: machine.lost_until().0,
            awaits_resume: machine.awaits_resume(),
        }
    }

    /// Until the resume, a restored cluster only lists the ticks of its lost period.
    fn handles(self, schedule: &Schedule) -> bool {
        let first = schedule.next.or(Some(schedule.started.0).filter(|started| *started > 0));
        !self.awaits_resume || first.is_some_and(|first| first <= self.lost_until)
    }
}

impl ScheduleRunner {
    /// Proposes all due schedule ticks, and returns the time until the next one. Refused queries
    /// are retried.
    async fn propose_due(&mut self) -> Duration {
        let mut cursor: Option<DueSchedule> = None;
        loop {
            // Read the next page of due schedules, if this member leads. From time to time, also
            // read those that are ahead: a wrong clock may have moved them into the future.
            let after = cursor.take();
            let started = Instant::now();
            let checks_ahead = started >= self.check_ahead_at;
            let query = move |view: &View<'_>| {
                let machine = view.machine;
                let now = view.member.wall().0;
                let ahead =
                    if checks_ahead { machine.schedules_ahead(now, PAGE) } else { Vec::new() };
                if !view.member.is_leader() || machine.may_be_rolled_back() {
                    return None;
                }
                let page = machine.due_schedules(now, after.as_ref(), PAGE);
                Some((page, machine.next_schedule(now), ahead, now, ClusterFacts::of(machine)))
            };
            let Ok(Some((page, next_tick, ahead, now, cluster))) =
                self.context.query(Consistency::Stale, query).await
            else {
                self.backoff.clear();
                return CHECK_EVERY;
            };
            self.cluster = cluster;

            // Bring back the schedules that are further ahead than clock skew can explain.
            if checks_ahead {
                self.check_ahead_at = started + CHECK_AHEAD_EVERY;
                let is_too_far = |due: &DueSchedule| {
                    let Schedule { plan, last, .. } = &due.schedule;
                    Calendar::read(&plan.calendar, &plan.time_zone)
                        .is_ok_and(|calendar| is_ahead(&calendar, *last, now))
                };
                self.propose(ahead.into_iter().filter(is_too_far).collect(), now).await;
            }

            let is_last_page = page.len() < PAGE;
            cursor = page.last().cloned();
            self.propose(page, now).await;

            if is_last_page {
                let Some(next_tick) = next_tick else { return CHECK_EVERY };
                let delay = Duration::from_millis(next_tick.saturating_sub(now));
                return delay.saturating_sub(started.elapsed());
            }
        }
    }

    async fn propose(&mut self, page: Vec<DueSchedule>, now: u64) {
        let at = Instant::now();
        // Forget schedules that were deleted or paused meanwhile.
        self.backoff.retain(|_, waiting| waiting.retry_at + RETRY_MAX > at);
        let this = &*self;
        let is_ready = |due: &DueSchedule| {
            let waiting = this.backoff.get(&(due.namespace, due.name.clone()));
            waiting.is_none_or(|waiting| {
                waiting.retry_at <= at || waiting.changed != due.schedule.changed
            })
        };
        let ticks = page
            .into_iter()
            .filter(|due| this.cluster.handles(&due.schedule) && is_ready(due))
            .map(|due| async move {
                let outcome = this.tick(&due, now).await;
                (due, outcome)
            });
        let ticks = join_all(ticks).await;
        for (due, outcome) in ticks {
            self.record_outcome(due, outcome);
        }
    }

    /// Proposes a tick. Returns the tick, `None` if it was not new, or the reason why it was
    /// refused.
    async fn tick(&self, due: &DueSchedule, now: u64) -> Result<Option<ScheduleTick>, String> {
        let tick = tick_of(due, now, self.cluster.lost_until)?;
        let proposed = match self.cluster.version {
            ..2 => ScheduleTick { missed: None, recovers: false, ..tick.clone() },
            _ => tick.clone(),
        };
        let txn = Txn { namespace: due.namespace, ..Txn::of(Op::Tick(Box::new(proposed))) };
        let written = self.context.write(txn).await;
        let reply = written.map_err(|failure| match failure {
            RequestError::Refused(refusal) => refusal.to_string(),
            other => format!("{other:?}"),
        })?;
        let done = reply.result.map_err(|reason| reason.to_string())?;
        match done.results.into_iter().next() {
            Some(OpReply::Ticked(TickOutcome::Accepted)) => Ok(Some(tick)),
            Some(OpReply::Ticked(TickOutcome::Refused(reason))) => Err(reason.into()),
            _ => Ok(None),
        }
    }

    /// Counts and logs the outcome of a proposed tick, and plans the retry if it was refused. The
    /// outcome is `Ok(None)` if the tick was not new.
    fn record_outcome(&mut self, due: DueSchedule, outcome: Result<Option<ScheduleTick>, String>) {
        let metrics = &self.context.metrics.schedules;
        let schedule = due.schedule;
        let key = (due.namespace, due.name);
        let (_, name) = &key;

        match outcome {
            Ok(tick) => {
                self.backoff.remove(&key);
                let Some(tick) = tick else { return };
                if tick.at < schedule.last {
                    tracing::warn!(
                        schedule = %name,
                        last_ms = schedule.last,
                        "the clock was ahead: the schedule continues from now"
                    );
                } else if tick.run {
                    metrics.done.fetch_add(1, Ordering::Relaxed);
                } else if schedule.next.is_some() {
                    // Without a `next`, the tick has only started the schedule, and missed nothing.
                    metrics.skipped.fetch_add(1, Ordering::Relaxed);
                }

                if let Some(TickRange { first, last, count }) = tick.missed {
                    metrics.missed.fetch_add(count, Ordering::Relaxed);
                    tracing::warn!(
                        schedule = %name,
                        count,
                        first_ms = first,
                        last_ms = last,
                        "a schedule has missed ticks: see `tenure schedule get`"
                    );
                }
            }
            Err(reason) => {
                metrics.refused.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(
                    schedule = %name,
                    tick_ms = schedule.next,
                    reason,
                    "a tick was refused, and will be tried again"
                );

                // The pause doubles with each refusal, and starts over if the schedule has changed.
                let pause = match self.backoff.get(&key) {
                    Some(last) if last.changed == schedule.changed => {
                        (last.pause * 2).min(RETRY_MAX)
                    }
                    _ => RETRY_MIN,
                };
                let backoff = TickBackoff {
                    changed: schedule.changed,
                    retry_at: Instant::now() + pause,
                    pause,
                };
                self.backoff.insert(key, backoff);
            }
        }
    }
}

/// The tick to propose for a due schedule, or an error if this member cannot evaluate the
/// schedule's calendar.
fn tick_of(due: &DueSchedule, now: u64, lost_until: u64) -> Result<ScheduleTick, String> {
    let Schedule { plan, changed, last, next, started, .. } = &due.schedule;
    let calendar = Calendar::read(&plan.calendar, &plan.time_zone).map_err(|wrong| wrong.reason)?;
    let (at, run) = match next {
        // The schedule starts when it was put or resumed, even if no leader could act since. It
        // never restarts before its last tick, unless that tick came from a wrong clock.
        _ if is_ahead(&calendar, *last, now) => (now, false),
        None if started.0 == 0 => (now.max(*last), false),
        None => (started.0.min(now).max(*last), false),
        Some(next) if *next <= lost_until => {
            (calendar.last_until(*next, lost_until.min(now)), false)
        }
        Some(next) => {
            let at = calendar.last_until(*next, now);
            (at, plan.grace_ms == 0 || now.saturating_sub(at) <= plan.grace_ms)
        }
    };

    // The due ticks before the one that runs are missed, or all of them if none runs.
    let first_due = next.filter(|_| !is_ahead(&calendar, *last, now));
    let missed = first_due.filter(|first| !run || *first < at).map(|first| {
        let last = if run { calendar.last_until(first, at - 1) } else { at };
        TickRange { first, last, count: run_blocking(|| calendar.count_until(first, last)) }
    });

    // With an interval or a grace period, no single tick matters to the owner of the schedule.
    let has_missed = missed.is_some() || due.schedule.has_missed();
    let recovers = has_missed && (calendar.is_interval() || plan.grace_ms > 0);

    let next = calendar.next_after(at).ok_or("the calendar has no more ticks")?;
    let name = due.name.clone();
    Ok(ScheduleTick { name, changed: *changed, seen: *last, at, run, next, missed, recovers })
}

/// True if the last tick is so far ahead of the clock that it must come from a wrong clock.
fn is_ahead(calendar: &Calendar, last: u64, now: u64) -> bool {
    last.saturating_sub(now) > calendar.max_clock_skew_ms()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tenure_wire::tenure::v1;

    use super::*;

    fn due(calendar: &str, grace_ms: u64, last: u64, next: Option<u64>) -> DueSchedule {
        let plan = v1::Schedule { calendar: calendar.into(), grace_ms, ..Default::default() };
        let schedule = Schedule {
            plan: Arc::new(plan),
            changed: Revision(2),
            last,
            next,
            ..Schedule::default()
        };
        DueSchedule { namespace: NamespaceId::DEFAULT, name: "s".into(), schedule }
    }

    #[test]
    fn only_the_last_tick_runs_and_only_within_its_grace() {
        let check = |due: &DueSchedule, now: u64, expected: (u64, bool, u64)| {
            let tick = tick_of(due, now, 0).unwrap();
            assert_eq!((tick.at, tick.run, tick.next), expected, "{due:?} at {now}");
        };
        // A new schedule counts from now. A schedule that is a little ahead counts from its last
        // tick.
        check(&due("@every 5s", 60_000, 0, None), 1_000, (1_000, false, 6_000));
        check(&due("@every 5s", 60_000, 1_900, None), 1_000, (1_900, false, 6_900));
        // If the last tick is further ahead, the clock was wrong: see cron(8) on time changes of
        // less than three hours.
        check(&due("@every 5s", 60_000, 9_000, Some(14_000)), 1_000, (1_000, false, 6_000));
        check(&due("* * * * *", 60_000, 600_000, Some(660_000)), 61_000, (61_000, false, 120_000));
        assert!(!is_ahead(&Calendar::read("0 2 * * *", "").unwrap(), 7_200_000, 1_000));
        let daily = due("0 4 * * *", 60_000, 14_400_000, Some(100_800_000));
        check(&daily, 1_000, (1_000, false, 14_400_000));
        check(&due("* * * * *", 60_000, 0, None), 61_000, (61_000, false, 120_000));
        let skip = due("* * * * *", 60_000, 60_000, Some(120_000));
        check(&skip, 120_000, (120_000, true, 180_000));
        check(&skip, 250_000, (240_000, true, 300_000));
        let daily = due("@daily", 60_000, 0, Some(86_400_000));
        check(&daily, 86_460_000, (86_400_000, true, 172_800_000));
        check(&daily, 86_460_001, (86_400_000, false, 172_800_000));
        let once = due("@daily", 0, 0, Some(86_400_000));
        check(&once, 300_000_000, (259_200_000, true, 345_600_000));
        assert!(tick_of(&due("nonsense", 60_000, 0, None), 0, 0).is_err());
    }

    #[test]
    fn a_calendar_counts_from_its_start_however_late_the_leader_sees_it() {
        let mut new = due("* * * * *", 0, 0, None);
        new.schedule.started = tenure_machine::WallTime(1_000);

        let tick = tick_of(&new, 900_000, 0).unwrap();

        assert_eq!((tick.at, tick.run, tick.next), (1_000, false, 60_000));
    }

    #[test]
    fn due_ticks_that_do_not_run_are_missed() {
        let missed = |calendar, grace_ms, now| {
            let tick = tick_of(&due(calendar, grace_ms, 0, Some(60_000)), now, 0).unwrap();
            tick.missed.map(|ticks| (ticks.first, ticks.last, ticks.count, tick.recovers))
        };

        assert_eq!(missed("* * * * *", 0, 119_999), None);
        assert_eq!(missed("* * * * *", 0, 250_000), Some((60_000, 180_000, 3, false)));
        assert_eq!(missed("* * * * *", 1_000, 250_000), Some((60_000, 240_000, 4, true)));
        assert_eq!(missed("@every 1m", 0, 120_000), Some((60_000, 60_000, 1, true)));
    }
}
