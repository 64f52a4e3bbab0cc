//! The ticks that a schedule has missed: see `src/rules/missed_ticks.rs`.

use tenure_machine::*;

use crate::holds::{restored, resume};
use crate::job_steps::{call, receive};
use crate::work::{Log, m};

/// A schedule `s` whose ticks are the multiples of ten. The time of day is 10,000.
fn scheduled(no_overlap: bool) -> Log {
    let mut log = Log::current();
    log.run(m!(SchedulePutRequest, name: "s", calendar: "c", queue: "q", no_overlap: no_overlap));
    log.wall = WallTime(10_000);
    log
}

fn schedule(log: &Log) -> Schedule {
    log.machine.object::<Schedule>(NamespaceId::DEFAULT, b"s").unwrap().clone()
}

/// Runs the tick `at`, after the ticks from `first_missed` on were missed.
fn tick(log: &mut Log, first_missed: u64, at: u64) {
    let Schedule { changed, last: seen, .. } = schedule(log);
    let missed = (first_missed < at).then(|| TickRange {
        first: first_missed,
        last: at - 10,
        count: (at - first_missed) / 10,
    });
    let name = "s".into();
    let tick =
        ScheduleTick { name, changed, seen, at, run: true, next: at + 10, missed, recovers: false };
    log.run(Op::Tick(Box::new(tick)));
}

/// The run of a tick, as the server prepares it.
fn run_at(log: &Log, at: u64) -> Op {
    let schedule = schedule(log);
    let range = schedule.missed_range_at(at);
    let server_input = ServerInput::Tick(TickPosition {
        is_tick: true,
        is_listed: range.is_some(),
        may_be_future: false,
        previous: at - 10,
        next: at + 10,
        offset: range.map_or(0, |range| range.offset + (at - range.ticks.first) / 10),
    });
    let call = Call::ScheduleRun(m!(ScheduleRunRequest, name: "s", at_unix_ms: at));
    Op::Call(Box::new(LoggedCall { call, server_input }))
}

fn missed(log: &Log) -> Vec<(u64, u64, u64)> {
    let ranges = schedule(log).missed.into_iter().map(|range| range.ticks);
    ranges.map(|ticks| (ticks.first, ticks.last, ticks.count)).collect()
}

#[test]
fn runs_that_were_prepared_together_each_take_their_tick_once() {
    let mut log = scheduled(false);
    tick(&mut log, 10, 100);
    let runs = [30, 70, 30].map(|at| run_at(&log, at));

    let mut log = log.fork();
    let results = runs.map(|run| call(&mut log, run).is_ok());

    assert_eq!(results, [true, true, false]);
    assert_eq!(missed(&log), [(10, 20, 2), (40, 60, 3), (80, 90, 2)]);
}

#[test]
fn a_tick_stays_missed_if_its_job_would_merge_into_another() {
    let mut log = scheduled(true);
    tick(&mut log, 10, 30);

    let run = run_at(&log, 10);
    let error = call(&mut log, run).unwrap_err();

    assert!(error.contains("must not overlap"), "{error}");
    assert_eq!(missed(&log), [(10, 20, 2)]);
}

#[test]
fn a_tick_that_merges_into_the_run_of_a_missed_one_is_missed_too() {
    let mut log = scheduled(true);
    tick(&mut log, 10, 20);
    tick(&mut log, 30, 30);
    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    log.run(run_at(&log, 10));

    tick(&mut log, 40, 40);

    assert_eq!(missed(&log), [(40, 40, 1)]);
}

#[test]
fn a_full_list_counts_its_oldest_range_and_is_not_split() {
    let mut log = scheduled(false);
    for outage in 0..34 {
        tick(&mut log, outage * 100 + 10, outage * 100 + 40);
    }

    let [middle, first] = [220, 210].map(|at| run_at(&log, at));
    assert!(call(&mut log, middle).unwrap_err().contains("cannot list more"));
    log.run(first);

    let full = schedule(&log);
    assert_eq!((full.missed.len(), full.missed_unlisted, full.missed_total), (32, 6, 102));
    assert_eq!(missed(&log)[0], (220, 230, 2));
}

#[test]
fn ticks_that_a_wrong_clock_has_missed_are_forgotten_when_they_are_still_to_come() {
    let mut log = scheduled(false);
    tick(&mut log, 10, 9_000);

    let Schedule { changed, last: seen, .. } = schedule(&log);
    let restart =
        ScheduleTick { name: "s".into(), changed, seen, at: 55, next: 60, ..Default::default() };
    log.run(Op::Tick(Box::new(restart)));

    assert_eq!(missed(&log), [(10, 55, 0)]);
}

#[test]
fn a_pause_misses_only_the_ticks_that_were_already_overdue() {
    for (last_tick, expected) in [(9_990, vec![]), (100, vec![(110, 10_000, 0)])] {
        let mut log = scheduled(false);
        tick(&mut log, last_tick, last_tick);

        log.run(m!(SchedulePauseRequest, name: "s"));
        log.wall = WallTime(90_000);
        log.run(m!(ScheduleResumeRequest, name: "s"));

        assert_eq!(missed(&log), expected);
    }
}

#[test]
fn a_tick_of_a_lost_period_is_only_listed_and_needs_force() {
    let mut backup = scheduled(false);
    tick(&mut backup, 9_000, 9_000);
    let mut log = restored(&mut backup, true);
    let Schedule { changed, last: seen, .. } = schedule(&log);
    let missed = Some(TickRange { first: 9_010, last: 10_000, count: 100 });
    let name = "s".into();
    let lost = ScheduleTick { name, changed, seen, at: 10_000, next: 10_010, ..Default::default() };

    let mut resumed = log.fork();
    resume(&mut resumed);
    resumed.run(Op::Tick(Box::new(ScheduleTick { run: true, ..lost.clone() })));
    assert_eq!(schedule(&resumed).enqueued, 1);

    log.run(Op::Tick(Box::new(ScheduleTick { missed, ..lost })));
    assert!(schedule(&log).has_missed());
    resume(&mut log);
    receive(&mut log, "q");

    let mut run = run_at(&log, 9_010);
    assert!(call(&mut log, run.clone()).unwrap_err().contains("may-have-run"));
    if let Op::Call(logged) = &mut run
        && let Call::ScheduleRun(request) = &mut logged.call
    {
        request.force = true;
    }
    log.run(run);
    assert_eq!(receive(&mut log, "q").len(), 1);
}
