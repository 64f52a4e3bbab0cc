//! Evaluates a schedule's calendar for the state machine, which only knows ticks as numbers.
//!
//! Counting the ticks of a long outage takes time, so async callers must offload these functions.

use tenure_machine::{DueSchedule, Schedule, ScheduleTick, TickPosition, TickRange};

use crate::Calendar;

/// The tick to propose for a due schedule, or an error if this member cannot evaluate the
/// schedule's calendar.
pub fn tick_of(due: &DueSchedule, now: u64, lost_until: u64) -> Result<ScheduleTick, String> {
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
        TickRange { first, last, count: calendar.count_until(first, last) }
    });

    // With an interval or a grace period, no single tick matters to the owner of the schedule.
    let has_missed = missed.is_some() || due.schedule.has_missed();
    let recovers = has_missed && (calendar.is_interval() || plan.grace_ms > 0);

    let next = calendar.next_after(at).ok_or("the calendar has no more ticks")?;
    let name = due.name.clone();
    Ok(ScheduleTick { name, changed: *changed, seen: *last, at, run, next, missed, recovers })
}

/// True if the last tick is so far ahead of the clock that it must come from a wrong clock.
pub fn is_ahead(calendar: &Calendar, last: u64, now: u64) -> bool {
    last.saturating_sub(now) > calendar.max_clock_skew_ms()
}

/// Where a time lies among the missed ticks of a schedule, or else in its calendar.
pub fn position_of(schedule: &Schedule, at: u64) -> Option<TickPosition> {
    let Some(range) = schedule.missed_range_at(at) else {
        // The past ticks of an interval depend on its pauses, so any time may have been one.
        let calendar = Calendar::read(&schedule.plan.calendar, &schedule.plan.time_zone).ok()?;
        let next = calendar.next_after(at.saturating_sub(1))?;
        let is_tick = calendar.is_interval() || next == at;
        return Some(TickPosition { is_tick, next, ..TickPosition::default() });
    };

    let calendar = Calendar::read(&range.calendar, &range.time_zone).ok()?;
    let first = range.ticks.first;
    let tick = calendar.last_until(first, at);
    let just_before = at.saturating_sub(1);
    Some(TickPosition {
        is_tick: tick == at,
        is_listed: true,
        may_be_future: false,
        previous: calendar.last_until(first, just_before),
        next: calendar.next_after(tick)?,
        offset: range.offset + calendar.count_until(first, just_before),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tenure_machine::{NamespaceId, Revision, v1};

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
