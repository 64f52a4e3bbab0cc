//! Times of day from callers, with a clock that is wrong for a while, and during outages.

use crate::caller::Caller;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tenure_wire::tenure::v1;

use crate::schedules::get;
use crate::{Fixture, HOUR_MS, checks_time_limits, unix_ms, until};

const DAY_MS: i64 = 86_400_000;

async fn enqueue(queues: &mut Caller, queue: &str, job: v1::NewJob) {
    let jobs = vec![v1::NewJob { payload: queue.to_owned(), ..job }];
    queues.call(v1::EnqueueRequest { queue: queue.to_owned(), jobs, ..Default::default() }).await.unwrap();
}

async fn state_of(queues: &mut Caller, queue: &str) -> v1::Queue {
    let request = v1::QueueGetRequest { name: queue.to_owned(), ..Default::default() };
    queues.call(request).await.unwrap().into_inner().queue.unwrap()
}

/// Waits for the next job of a queue, which is due at `at` by the clock of this machine.
async fn arrives_at(queues: &mut Caller, queue: &str, at: u64) {
    let begun = unix_ms();
    let receive = v1::ReceiveRequest { queues: vec![queue.to_owned()], wait_ms: 10_000, ..Default::default() };
    until(queue, async || !queues.call(receive.clone()).await.unwrap().into_inner().jobs.is_empty()).await;
    let arrived = unix_ms();
    assert!(arrived + 50 >= at, "{queue}: {arrived}, expected {at}");
    if checks_time_limits() {
        assert!(arrived < at.max(begun) + 1_500, "{queue}: {arrived}, expected {at}");
    }
}

#[tokio::test]
async fn an_outage_delays_nothing_and_lets_nothing_live_longer() {
    let fixture = Fixture::start().await;
    let mut queues = Caller::new(fixture.channel().await);
    // The outage takes an hour. Two jobs are due a second after it.
    let at = unix_ms() + 1_000;
    enqueue(&mut queues, "moment", v1::NewJob { run_at_unix_ms: at + HOUR_MS, ..Default::default() }).await;
    enqueue(&mut queues, "delay", v1::NewJob { delay_ms: 1_000 + HOUR_MS, ..Default::default() }).await;
    enqueue(&mut queues, "short", v1::NewJob { ttl_ms: Some(HOUR_MS / 2), ..Default::default() }).await;
    enqueue(&mut queues, "long", v1::NewJob { ttl_ms: Some(2 * HOUR_MS), ..Default::default() }).await;
    let fixture = fixture.restart_with(|config| config.clock = || unix_ms() + HOUR_MS).await;
    fixture.ready().await;
    let mut queues = Caller::new(fixture.channel().await);
    let mut delayed = queues.clone();
    tokio::join!(arrives_at(&mut queues, "moment", at), arrives_at(&mut delayed, "delay", at));
    assert_eq!((state_of(&mut queues, "short").await.dead, state_of(&mut queues, "long").await.ready), (1, 1));
    fixture.server.stop().await;
}

/// How far the clock of the server is ahead in the next test, and until when. It ends by itself,
/// because the server would believe it if the test were delayed for ten seconds.
static AHEAD_MS: AtomicI64 = AtomicI64::new(0);
static AHEAD_UNTIL: AtomicU64 = AtomicU64::new(0);

#[tokio::test]
async fn a_clock_that_is_wrong_for_a_moment_changes_nothing() {
    let wrong: fn() -> u64 = || match unix_ms() {
        now if now < AHEAD_UNTIL.load(Ordering::SeqCst) => now.saturating_add_signed(AHEAD_MS.load(Ordering::SeqCst)),
        now => now,
    };
    let begun = unix_ms();
    let fixture = Fixture::start_with(|config| config.clock = wrong).await;
    let mut queues = Caller::new(fixture.channel().await);
    let mut schedules = Caller::new(fixture.channel().await);
    let beat = v1::SchedulePutRequest {
        name: "beat".to_owned(),
        calendar: "@every 1s".to_owned(),
        queue: "beats".to_owned(),
        ..Default::default()
    };
    schedules.call(beat).await.unwrap();
    let in_an_hour = unix_ms() + 3_600_000;
    enqueue(&mut queues, "later", v1::NewJob { run_at_unix_ms: in_an_hour, ..Default::default() }).await;
    enqueue(&mut queues, "mortal", v1::NewJob { ttl_ms: Some(3_600_000), ..Default::default() }).await;
    for ahead in [30 * DAY_MS, -365 * DAY_MS] {
        AHEAD_MS.store(ahead, Ordering::SeqCst);
        AHEAD_UNTIL.store(unix_ms() + 5_000, Ordering::SeqCst);
        let changed = unix_ms();
        // The first tick after the change may have been on its way.
        until("ticks beside a wrong clock", async || {
            let last = get(&mut schedules, "beat").await.last_unix_ms;
            assert!(last == 0 || (begun - HOUR_MS..begun + HOUR_MS).contains(&last), "a tick at {last}");
            last > changed + 1_000
        })
        .await;
    }
    AHEAD_MS.store(0, Ordering::SeqCst);
    let soon = unix_ms() + 500;
    enqueue(&mut queues, "soon", v1::NewJob { run_at_unix_ms: soon, ..Default::default() }).await;
    arrives_at(&mut queues, "soon", soon).await;
    assert_eq!((state_of(&mut queues, "later").await.scheduled, state_of(&mut queues, "mortal").await.ready), (1, 1));
    let beats = state_of(&mut queues, "beats").await.ready;
    let seconds = (unix_ms() - begun).div_ceil(1_000);
    assert!((2..=seconds).contains(&beats), "{beats} ticks in {seconds} s");
    fixture.server.stop().await;
}

/// How far the clock is ahead in the next test, where the server starts with the wrong time.
static LONG_AHEAD_MS: AtomicI64 = AtomicI64::new(30 * DAY_MS);

#[tokio::test]
async fn a_schedule_goes_on_when_the_clock_is_right_again() {
    let wrong: fn() -> u64 = || unix_ms().saturating_add_signed(LONG_AHEAD_MS.load(Ordering::Relaxed));
    let fixture = Fixture::start_with(|config| config.clock = wrong).await;
    let mut schedules = Caller::new(fixture.channel().await);
    for (name, calendar) in [("beat", "@every 1s"), ("nightly", "0 3 * * *")] {
        let (name, calendar, queue) = (name.to_owned(), calendar.to_owned(), "q".to_owned());
        schedules.call(v1::SchedulePutRequest { name, calendar, queue, ..Default::default() }).await.unwrap();
    }
    for name in ["beat", "nightly"] {
        until("the start of a schedule", async || get(&mut schedules, name).await.last_unix_ms > 0).await;
    }
    let ahead = LONG_AHEAD_MS.swap(0, Ordering::Relaxed);
    let corrected = unix_ms().saturating_add_signed(ahead);
    // The server accepts the new time after ten seconds. Until then the ticks continue as before.
    until("ticks by the old time", async || get(&mut schedules, "beat").await.last_unix_ms > corrected + 1_000).await;
    for name in ["beat", "nightly"] {
        until("the right time", async || get(&mut schedules, name).await.next_unix_ms[0] < unix_ms() + DAY_MS as u64)
            .await;
    }
    let before = get(&mut schedules, "beat").await.enqueued;
    until("a tick by the right time", async || get(&mut schedules, "beat").await.enqueued > before).await;
    assert!(get(&mut schedules, "beat").await.last_unix_ms.abs_diff(unix_ms()) < HOUR_MS);
    fixture.server.stop().await;
}
