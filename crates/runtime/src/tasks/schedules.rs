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
use tenure_cron::{Calendar, is_ahead, tick_of};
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
        let tick = run_blocking(|| tick_of(due, now, self.cluster.lost_until))?;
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
