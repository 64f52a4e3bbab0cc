//! Tests schedules against the real clock: each tick fires once, and none fires while paused. After
//! an outage, the schedule's settings decide whether missed ticks run.

use tenure_wire::tenure::v1;
use tonic::Code;

use crate::caller::Caller;
use crate::native::error;
use crate::{Fixture, HOUR_MS, checks_time_limits, unix_ms, until};

fn put(name: &str, calendar: &str) -> v1::SchedulePutRequest {
    v1::SchedulePutRequest {
        name: name.to_owned(),
        calendar: calendar.to_owned(),
        queue: name.to_owned(),
        job: Some(v1::NewJob { payload: "x".to_owned(), ..Default::default() }),
        ..Default::default()
    }
}

pub(crate) async fn get(schedules: &mut Caller, name: &str) -> v1::Schedule {
    let request = v1::ScheduleGetRequest { name: name.to_owned(), ..Default::default() };
    schedules.call(request).await.unwrap().into_inner().schedule.unwrap()
}

/// Receives and acknowledges all jobs of a queue, and returns their ticks.
pub(crate) async fn ticks(queues: &mut Caller, queue: &str) -> Vec<u64> {
    let receive =
        v1::ReceiveRequest { queues: vec![queue.to_owned()], max: Some(100), ..Default::default() };
    let jobs = queues.call(receive).await.unwrap().into_inner().jobs;
    for job in &jobs {
        assert_eq!(job.headers["tenure-schedule"], queue);
        let receipt = v1::JobReceipt { id: job.id.clone(), token: job.token, ..Default::default() };
        queues
            .call(v1::AckRequest { receipts: vec![receipt], ..Default::default() })
            .await
            .unwrap();
    }
    jobs.iter()
        .filter_map(|job| Some(job.headers.get("tenure-tick-ms")?.parse().unwrap()))
        .collect()
}

#[tokio::test]
async fn ticks_come_once_and_not_during_a_pause() {
    let fixture = Fixture::start().await;
    let mut schedules = Caller::new(fixture.channel().await);
    let mut queues = Caller::new(fixture.channel().await);
    let stored = schedules.call(put("s", "@every 1s")).await.unwrap().into_inner();
    assert!(stored.created && stored.next_unix_ms.len() == 5);
    let again = schedules.call(put("s", "@every 1s")).await.unwrap().into_inner();
    assert_eq!((again.created, again.revision), (false, stored.revision));
    let (mut seen, mut polls) = (Vec::new(), Vec::new());
    until("four ticks, three of them in a row", async || {
        let last = get(&mut schedules, "s").await.last_unix_ms;
        polls.push((unix_ms(), last));
        seen.extend(ticks(&mut queues, "s").await);
        seen.len() >= 4 && seen.windows(3).any(|three| three[2] == three[0] + 2_000)
    })
    .await;
    assert!(
        seen.windows(2).all(|two| two[1] > two[0] && (two[1] - two[0]) % 1_000 == 0),
        "{seen:?}"
    );
    // A tick may only be skipped if the member stalled for a second. The scheduler shares its
    // threads with this test's polls, so many polls during a skipped second prove that there was no
    // stall.
    for skipped in seen.windows(2).flat_map(|two| (two[0] + 1_000..two[1]).step_by(1_000)) {
        let second = skipped..skipped + 1_000;
        let served = polls
            .iter()
            .filter(|(at, last)| second.contains(at) && last + 1_000 >= skipped)
            .count();
        assert!(
            served < 20 && !checks_time_limits(),
            "{seen:?} lacks {skipped}, in spite of {served} polls"
        );
    }
    until("a schedule that is on time", async || {
        let begun = get(&mut schedules, "s").await;
        assert_eq!((begun.next_unix_ms.len(), begun.last_error.as_str()), (5, ""), "{begun:?}");
        begun.late_ms == 0 && begun.next_unix_ms[0] == begun.last_unix_ms + 1_000
    })
    .await;
    let (name, namespace, request) = ("s".to_owned(), String::new(), None);
    let pause =
        v1::SchedulePauseRequest { name: name.clone(), namespace: namespace.clone(), request };
    schedules.call(pause).await.unwrap();
    ticks(&mut queues, "s").await;
    // Wait for a tick of a second schedule, to prove that a second has passed since the first
    // schedule was paused.
    schedules.call(put("canary", "@every 1s")).await.unwrap();
    until("a tick of another schedule", async || get(&mut schedules, "canary").await.enqueued > 0)
        .await;
    assert_eq!(ticks(&mut queues, "s").await, [] as [u64; 0]);
    let paused = get(&mut schedules, "s").await;
    assert!(paused.paused && paused.next_unix_ms.is_empty() && paused.late_ms == 0, "{paused:?}");
    // A manual run has a time, but is not a tick.
    let run = v1::ScheduleRunRequest { name: name.clone(), ..Default::default() };
    let job = schedules.call(run).await.unwrap().into_inner().job.unwrap();
    let after_run = get(&mut schedules, "s").await;
    assert_eq!((after_run.job_id, after_run.last_unix_ms), (job.id, paused.last_unix_ms));
    let times = ticks(&mut queues, "s").await;
    assert!(times.len() == 1 && times[0] > paused.last_unix_ms, "{times:?}");
    let resumed = unix_ms();
    schedules
        .call(v1::ScheduleResumeRequest { name: name.clone(), namespace, request: None })
        .await
        .unwrap();
    let mut more = Vec::new();
    until("ticks after the pause", async || {
        more.extend(ticks(&mut queues, "s").await);
        more.len() >= 2
    })
    .await;
    assert!(more[0] >= resumed + 1_000, "{more:?} since {resumed}");
    let delete = v1::ScheduleDeleteRequest { name, ..Default::default() };
    assert!(schedules.call(delete.clone()).await.unwrap().into_inner().deleted);
    assert!(!schedules.call(delete).await.unwrap().into_inner().deleted);
}

#[tokio::test]
async fn missed_ticks_run_once_late_or_are_skipped() {
    let fixture = Fixture::start().await;
    let mut schedules = Caller::new(fixture.channel().await);
    for (name, grace_ms) in [("skip", Some(500)), ("once", None)] {
        let request = v1::SchedulePutRequest { grace_ms, ..put(name, "@every 1h") };
        schedules.call(request).await.unwrap();
    }
    for name in ["skip", "once"] {
        until("the start of a schedule", async || get(&mut schedules, name).await.last_unix_ms > 0)
            .await;
    }
    let begun = [get(&mut schedules, "skip").await, get(&mut schedules, "once").await];
    // Restart with the clock two hours ahead, so that two ticks were missed. The second tick's
    // grace period is over, and the third tick is not due yet.
    let fixture =
        fixture.restart_with(|config| config.clock = || unix_ms() + 2 * HOUR_MS + 10_000).await;
    fixture.ready().await;
    let mut schedules = Caller::new(fixture.channel().await);
    let mut queues = Caller::new(fixture.channel().await);
    for (before, expected) in begun.iter().zip([None, Some(2 * HOUR_MS)]) {
        until("the missed ticks", async || {
            get(&mut schedules, &before.name).await.last_unix_ms != before.last_unix_ms
        })
        .await;
        let now = get(&mut schedules, &before.name).await;
        assert_eq!(now.last_unix_ms, before.last_unix_ms + 2 * HOUR_MS, "{now:?}");
        assert_eq!(now.state == "missed", expected.is_none(), "{now:?}");
        let expected: Vec<u64> =
            expected.into_iter().map(|late| before.last_unix_ms + late).collect();
        assert_eq!(ticks(&mut queues, &before.name).await, expected, "{now:?}");
    }
}

async fn run_at(caller: &mut Caller, at: u64, force: bool) -> Result<String, Code> {
    let at_unix_ms = Some(at);
    let run = v1::ScheduleRunRequest { name: "s".into(), at_unix_ms, force, ..Default::default() };
    let reply = caller.call(run).await.map_err(|status| status.code())?;
    Ok(reply.into_inner().job.unwrap().id)
}

#[tokio::test]
async fn the_missed_ticks_of_a_calendar_stay_until_each_has_run_once_or_is_dismissed() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    let fixture = Fixture::start().await;
    let mut caller = Caller::new(fixture.channel().await);
    // Twelve hours from now, so that no tick comes during the test.
    let calendar = format!("0 {} * * *", (unix_ms() / HOUR_MS + 12) % 24);
    let first = caller.call(put("s", &calendar)).await.unwrap().into_inner().next_unix_ms[0];
    until("the start of the schedule", async || get(&mut caller, "s").await.last_unix_ms > 0).await;
    let night = |number: u64| first + number * DAY_MS;
    let ranges = |schedule: &v1::Schedule| -> Vec<_> {
        schedule.missed.iter().map(|it| (it.first_unix_ms, it.last_unix_ms, it.count)).collect()
    };

    let fixture = fixture.restart_with(|config| config.clock = || unix_ms() + 6 * DAY_MS).await;
    fixture.ready().await;
    let mut caller = Caller::new(fixture.channel().await);
    until("the last tick", async || get(&mut caller, "s").await.enqueued == 1).await;
    let after_outage = get(&mut caller, "s").await;
    assert_eq!(ticks(&mut caller, "s").await, [night(5)]);
    assert_eq!((&*after_outage.state, after_outage.missed_total), ("missed", 5));
    assert_eq!(ranges(&after_outage), [(night(0), night(4), 5)]);

    run_at(&mut caller, night(2), false).await.unwrap();
    run_at(&mut caller, night(3), false).await.unwrap();
    assert_eq!(ticks(&mut caller, "s").await, [night(2), night(3)]);
    for (at, force) in
        [(night(2), false), (night(5), false), (night(1) + 1, true), (night(7), true)]
    {
        assert!(run_at(&mut caller, at, force).await.is_err(), "{at}");
    }
    run_at(&mut caller, night(2), true).await.unwrap();
    let after_runs = get(&mut caller, "s").await;
    assert_eq!(ranges(&after_runs), [(night(0), night(1), 2), (night(4), night(4), 1)]);
    assert_eq!((after_runs.last_unix_ms, after_runs.next_unix_ms[0]), (night(5), night(6)));

    caller
        .call(v1::ScheduleDismissRequest { name: "s".into(), ..Default::default() })
        .await
        .unwrap();
    let dismissed = get(&mut caller, "s").await;
    assert_eq!((&*dismissed.state, dismissed.missed.len()), ("ok", 0));
    assert!(run_at(&mut caller, night(0), false).await.is_err());
}

#[tokio::test]
async fn only_the_test_server_runs_a_future_time() {
    let fixture = Fixture::start_with(|config| config.is_test_server = true).await;
    let mut caller = Caller::new(fixture.channel().await);
    let next = caller.call(put("s", "@yearly")).await.unwrap().into_inner().next_unix_ms[0];

    run_at(&mut caller, next + 7, false).await.unwrap();

    assert_eq!(ticks(&mut caller, "s").await, [next + 7]);
    assert_eq!(get(&mut caller, "s").await.next_unix_ms[0], next);
}

#[tokio::test]
async fn a_tick_that_the_queue_refuses_is_reported() {
    let fixture = Fixture::start().await;
    let mut schedules = Caller::new(fixture.channel().await);
    let mut queues = Caller::new(fixture.channel().await);
    let settings = Some(v1::QueueSettings { jobs_max: Some(1), ..Default::default() });
    let one = v1::QueueConfigureRequest { queue: "s".to_owned(), settings, ..Default::default() };
    queues.call(one).await.unwrap();
    schedules.call(put("s", "@every 1s")).await.unwrap();
    until("a refused tick that is late", async || {
        let now = get(&mut schedules, "s").await;
        !now.last_error.is_empty() && now.late_ms > 1_000
    })
    .await;
    let full = get(&mut schedules, "s").await;
    assert_eq!(
        (full.enqueued, full.last_error.as_str()),
        (1, "queue `s` is full: its `jobs_max` is 1")
    );
    assert!(full.last_error_unix_ms > full.last_unix_ms && full.late_ms > 1_000, "{full:?}");
    let run = v1::ScheduleRunRequest { name: "s".to_owned(), ..Default::default() };
    assert_eq!(error(&schedules.call(run).await.unwrap_err()).code, "QUOTA");
    assert_eq!(ticks(&mut queues, "s").await.len(), 1);
    until("a tick that is taken", async || {
        let now = get(&mut schedules, "s").await;
        // Drain the queue, or the next tick would find it full again.
        ticks(&mut queues, "s").await;
        now.enqueued >= 2 && (now.last_error.as_str(), now.late_ms) == ("", 0)
    })
    .await;
}

#[tokio::test]
async fn bad_schedules_are_refused_with_the_field() {
    let fixture = Fixture::start().await;
    let mut schedules = Caller::new(fixture.channel().await);
    let good = put("s", "0 3 * * *");
    let stored = schedules.call(good.clone()).await.unwrap().into_inner();
    let refused = async |schedules: &mut Caller, request: v1::SchedulePutRequest, field: &str| {
        let status = schedules.call(request.clone()).await.unwrap_err();
        let error = error(&status);
        assert_eq!(
            (status.code(), error.code.as_str()),
            (Code::InvalidArgument, "INVALID"),
            "{request:?} {error:?}"
        );
        assert_eq!(error.facts["field"], field, "{request:?} {error:?}");
        error.message
    };
    let s = &mut schedules;
    let message = refused(s, put("s", "0 25 * * *"), "calendar").await;
    assert_eq!(message, "field 2, the hour (0 to 23), is `25`: Number out of bounds");
    refused(s, put("s", ""), "calendar").await;
    refused(s, put("s", &"0".repeat(256)), "calendar").await;
    refused(s, put("s", "0 0 30 2 *"), "calendar").await;
    refused(s, put("s", "@every 1ms"), "calendar").await;
    refused(s, put("", "@daily"), "name").await;
    refused(s, put(&"n".repeat(241), "@daily"), "name").await;
    refused(s, v1::SchedulePutRequest { time_zone: "Mars".into(), ..good.clone() }, "time_zone")
        .await;
    refused(s, v1::SchedulePutRequest { queue: String::new(), ..good.clone() }, "queue").await;
    refused(s, v1::SchedulePutRequest { grace_ms: Some(86_400_001), ..good.clone() }, "grace_ms")
        .await;
    let job = |job| v1::SchedulePutRequest { job: Some(job), ..good.clone() };
    refused(s, job(v1::NewJob { run_at_unix_ms: 1, ..Default::default() }), "job.run_at_unix_ms")
        .await;
    refused(s, job(v1::NewJob { on_duplicate: 2, ..Default::default() }), "job.on_duplicate").await;
    refused(s, job(v1::NewJob { priority: 8, ..Default::default() }), "priority").await;
    let keyed = job(v1::NewJob { merge_key: "k".into(), ..Default::default() });
    refused(s, v1::SchedulePutRequest { no_overlap: true, ..keyed }, "job.merge_key").await;
    let expect =
        |fact| v1::SchedulePutRequest { expect: Some(v1::ScheduleExpect { fact }), ..good.clone() };
    refused(s, expect(None), "expect").await;
    refused(s, expect(Some(v1::schedule_expect::Fact::Absent(false))), "expect.absent").await;
    refused(s, expect(Some(v1::schedule_expect::Fact::Revision(0))), "expect.revision").await;
    let status = s.call(expect(Some(v1::schedule_expect::Fact::Absent(true)))).await.unwrap_err();
    let conflict = error(&status);
    assert_eq!(conflict.facts["revision"], stored.revision.to_string(), "{conflict:?}");
    assert_eq!((status.code(), conflict.code.as_str()), (Code::FailedPrecondition, "CONFLICT"));
    let missing =
        |name: &str| v1::SchedulePauseRequest { name: name.to_owned(), ..Default::default() };
    assert_eq!(error(&s.call(missing("none")).await.unwrap_err()).code, "NOT_FOUND");
    assert_eq!(error(&s.call(missing("")).await.unwrap_err()).code, "INVALID");
    let elsewhere = v1::SchedulePutRequest { namespace: "other".into(), ..good.clone() };
    assert_eq!(error(&s.call(elsewhere).await.unwrap_err()).code, "NOT_FOUND");
    // None of these calls has changed the schedule.
    let same = s.call(good).await.unwrap().into_inner();
    assert_eq!((same.created, same.revision), (false, stored.revision));
}
