//! The ticks of a schedule that were due, but have not run.
//!
//! A schedule lists them as ranges, and is not `ok` until each was run or dismissed. A tick leaves
//! no record when it has run. So only this list makes a missed tick run once: the commit that
//! enqueues its job also takes it off the list.
//!
//! Rules cannot evaluate a calendar. The leader counts the ticks of an outage, and the server that
//! receives a run finds the neighbours of its tick ([`TickPosition`]).
//!
//! # Limits
//!
//! Two ranges are never merged, because the ticks between them have run. When the list is full, the
//! oldest range is only counted. Its ticks can still be run with `force`.

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::{ServerInput, TickPosition, TickRange};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::schedules::{LATE_MS, check_name, job_of};
use crate::state::Machine;
use crate::tables::schema::{MissedRange, Schedule, WorkKey};

const RANGES_MAX: usize = 32;

impl Rule for v1::ScheduleDismissRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::MissedTicks.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ScheduleDismissReply, Rejection> {
        let (key, mut schedule) = commit.schedule(&self.name)?;
        let dismissed = schedule.has_missed();
        if dismissed {
            schedule.dismiss_missed();
            commit.put_object(&key, schedule);
        }
        Ok(v1::ScheduleDismissReply { dismissed, ..Default::default() })
    }
}

impl Commit<'_> {
    /// Enqueues the job of one tick, with its time and its effect key. The calendar does not move.
    pub(super) fn run_tick(
        &mut self,
        name: &str,
        at: u64,
        force: bool,
    ) -> Result<v1::EnqueuedJob, RuleError> {
        let ServerInput::Tick(position) = self.server_input else {
            return Err(RuleError::invalid("at_unix_ms", "it cannot be used in a transaction"));
        };
        let (key, mut schedule) = self.schedule(name)?;

        if at > self.m.wall.0 {
            let reason = "this time is in the future, and only the test server runs such a tick";
            ensure(position.may_be_future, "at_unix_ms", reason)?;
        } else {
            schedule.take_past_tick(name, at, position, force)?;
            if at <= self.m.lost_until().0 && !force {
                let reason = format!(
                    "this tick of `{name}` is from before a restore, which has lost whether it has \
                     run: only `force` runs it"
                );
                return Err(RuleError::conflict(name, reason).fact("state", "may-have-run"));
            }
        }

        let job = job_of(&schedule.plan, name, at);
        let job = self.enqueue_job(&schedule.plan.queue, &job, WorkKey::of_tick(name, at))?;

        // A job that merges into another one never runs for this tick, which must then stay missed.
        if job.duplicate {
            let reason = format!(
                "the jobs of schedule `{name}` must not overlap: try again when job {} has ended",
                job.id
            );
            return Err(RuleError::conflict(name, reason).fact("state", "overlapping"));
        }

        self.put_object(
            &key,
            Schedule { is_catching_up: true, ..schedule.with_job(&job, self.m.wall) },
        );
        Ok(job)
    }

    /// The schedule with a calendar that counts from now, for a pause, its end or a new calendar.
    /// Ticks that are overdue now will never be proposed, so they are missed.
    pub(super) fn restart_calendar(&self, mut schedule: Schedule) -> Schedule {
        let now = self.m.wall.0;
        let overdue = schedule.next.take().filter(|next| now.saturating_sub(*next) > LATE_MS);
        if !self.m.has(Feature::MissedTicks) {
            return schedule;
        }

        if let Some(first) = overdue {
            schedule.add_missed(TickRange { first, last: now, count: 0 });
        }
        Schedule { started: self.m.wall, ..schedule }
    }
}

impl Schedule {
    /// Whether any missed tick still needs a decision.
    pub fn has_missed(&self) -> bool {
        // A cluster of version 1 has no list, and only knows that the last tick was too late.
        let was_too_late = self.missed_total == 0 && self.skipped > 0 && self.was_missed;
        !self.missed.is_empty() || self.missed_unlisted > 0 || was_too_late
    }

    pub(super) fn add_missed(&mut self, ticks: TickRange) {
        self.missed_total += ticks.count.max(1);
        if self.missed.len() == RANGES_MAX {
            self.missed_unlisted += self.missed.remove(0).ticks.count.max(1);
        }
        self.missed.push(MissedRange {
            ticks,
            offset: 0,
            calendar: self.plan.calendar.as_str().into(),
            time_zone: self.plan.time_zone.as_str().into(),
        });
    }

    pub(super) fn dismiss_missed(&mut self) {
        self.missed.clear();
        self.missed_unlisted = 0;
        if self.was_missed {
            self.skipped = 0;
        }
    }

    /// Forgets the ticks that a clock has missed while it was ahead. They are still to come, and
    /// must not run twice.
    pub(super) fn forget_missed_after(&mut self, now: u64) {
        self.missed.retain(|range| range.ticks.first <= now);
        for range in self.missed.iter_mut().filter(|range| range.ticks.last > now) {
            range.ticks = TickRange { last: now, count: 0, ..range.ticks };
        }
    }

    /// The range of missed ticks that a time lies in.
    pub fn missed_range_at(&self, at: u64) -> Option<&MissedRange> {
        self.missed.iter().find(|range| range.contains(at))
    }

    /// Refuses a past time that may not run. A missed tick leaves the list.
    fn take_past_tick(
        &mut self,
        name: &str,
        at: u64,
        position: TickPosition,
        force: bool,
    ) -> Result<(), RuleError> {
        let refuse = |state: &str, reason: String| {
            Err(RuleError::conflict(name, reason).fact("state", state))
        };
        if !position.is_tick {
            let reason = "the calendar has no tick at this time: check its time zone";
            return Err(RuleError::invalid("at_unix_ms", reason).fact("next", position.next));
        }

        // The leader is about to run or miss this tick, or has done so since the server's read.
        let listed = self.missed.iter().position(|range| range.contains(at));
        let is_due = self.next.is_some_and(|next| next <= at);
        if is_due || (listed.is_some() && !position.is_listed) {
            return refuse(
                "due",
                format!("this tick of `{name}` is just being handled: try again"),
            );
        }

        let Some(index) = listed else {
            if force {
                return Ok(());
            }
            let reason = format!(
                "this tick of `{name}` is not listed as missed, so it may have run: only `force` \
                 runs it"
            );
            return refuse("not-missed", reason);
        };

        let rest = self.missed[index].without(at, position);
        self.missed.splice(index..=index, rest);
        if self.missed.len() > RANGES_MAX {
            let reason = format!(
                "`{name}` cannot list more ranges of missed ticks: run the ticks of a range in \
                 their order"
            );
            return refuse("full", reason);
        }
        Ok(())
    }
}

impl MissedRange {
    fn contains(&self, at: u64) -> bool {
        (self.ticks.first..=self.ticks.last).contains(&at)
    }

    /// The parts of the range before and after one of its ticks.
    fn without(&self, at: u64, position: TickPosition) -> Vec<Self> {
        let TickRange { first, last, count } = self.ticks;
        let count_before = position.offset.saturating_sub(self.offset);
        let count_after = count.saturating_sub(count_before + 1);

        // If this range was not counted, or only up to a limit, a part may get no count either.
        let before = TickRange { first, last: position.previous, count: count_before };
        let after = TickRange { first: position.next, last, count: count_after };
        let before = (first < at).then(|| Self { ticks: before, ..self.clone() });
        let after = (position.next <= last).then(|| Self {
            ticks: after,
            offset: position.offset + 1,
            ..self.clone()
        });
        before.into_iter().chain(after).collect()
    }

    /// The server completes a range that is not counted.
    pub(super) fn to_message(&self, machine: &Machine) -> v1::MissedTicks {
        v1::MissedTicks {
            first_unix_ms: self.ticks.first,
            last_unix_ms: self.ticks.last,
            count: self.ticks.count,
            calendar: self.calendar.to_string(),
            time_zone: self.time_zone.to_string(),
            may_have_run: self.ticks.first <= machine.lost_until().0,
        }
    }
}
