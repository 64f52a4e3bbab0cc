//! Tests caller-supplied wall-clock times when the server's clock is temporarily wrong, and across
//! outages.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tenure_wire::tenure::v1;

use crate::caller::Caller;
use crate::schedules::{get, ticks};
use crate::{Fixture, HOUR_MS, checks_time_limits, unix_ms, until};

const DAY_MS: i64 = 86_400_000;

async fn enqueue(queues: &mut Caller, queue: &str, job: v1::NewJob) {
    let jobs = vec![v1::NewJob { payload: queue.to_owned(), ..job }];
    queues
        .call(v1::EnqueueRequest { queue: queue.to_owned(), jobs, ..Default::default() })
        .await
        .unwrap();
}

async fn state_of(queues: &mut Caller, queue: &str) -> v1::Queue {
    let request = v1::QueueGetRequest { name: queue.to_owned(), ..Default::default() };
    queues.call(request).await.unwrap().into_inner().queue.unwrap()
}

/// Waits for the next job of a queue, which is due at `at` by the clock of this machine.
async fn arrives_at(queues: &mut Caller, queue: &str, at: u64) {
    let begun = unix_ms();
    let receive = v1::ReceiveRequest {
        queues: vec![queue.to_owned()],
        wait_ms: 10_000,
        ..Default::default()
    };
    until(queue, async || {
        !queues.call(receive.clone()).await.unwrap().into_inner().jobs.is_empty()
    })
    .await;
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
    enqueue(
        &mut queues,
        "moment",
        v1::NewJob { run_at_unix_ms: at + HOUR_MS, ..Default::default() },
    )
    .await;
    enqueue(&mut queues, "delay", v1::NewJob { delay_ms: 1_000 + HOUR_MS, ..Default::default() })
        .await;
    enqueue(&mut queues, "short", v1::NewJob { ttl_ms: Some(HOUR_MS / 2), ..Default::default() })
        .await;
    enqueue(&mut queues, "long", v1::NewJob { ttl_ms: Some(2 * HOUR_MS), ..Default::default() })
        .await;
    let fixture = fixture.restart_with(|config| config.clock = || unix_ms() + HOUR_MS).await;
    fixture.ready().await;
    let mut queues = Caller::new(fixture.channel().await);
    let mut delayed = queues.clone();
    tokio::join!(arrives_at(&mut queues, "moment", at), arrives_at(&mut delayed, "delay", at));
    assert_eq!(
        (state_of(&mut queues, "short").await.dead, state_of(&mut queues, "long").await.ready),
        (1, 1)
    );
    fixture.server.stop().await;
}

/// How far the server's clock is ahead of real time. `AHEAD_SINCE` records when that began.
static AHEAD_MS: AtomicI64 = AtomicI64::new(0);
static AHEAD_SINCE: AtomicU64 = AtomicU64::new(0);

#[tokio::test]
async fn a_clock_that_is_wrong_for_a_moment_changes_nothing() {
    // The server trusts a changed wall clock once it has been steady for ten seconds. This clock
    // jumps again every five seconds, so it stays untrusted until the test has seen schedule ticks,
    // however long that takes.
    let wrong: fn() -> u64 = || {
        let now = unix_ms();
        let jumps = 1 + now.saturating_sub(AHEAD_SINCE.load(Ordering::SeqCst)) / 5_000;
        now.saturating_add_signed(AHEAD_MS.load(Ordering::SeqCst) * jumps as i64)
    };
    AHEAD_SINCE.store(unix_ms(), Ordering::SeqCst);
    let begun = unix_ms();
    let fixture = Fixture::start_with(|config| config.clock = wrong).await;
    let mut queues = Caller::new(fixture.channel().await);
    let mut schedules = Caller::new(fixture.channel().await);
    let beat = v1::SchedulePutRequest {
        name: "beat".to_owned(),
        calendar: "@every 1s".to_owned(),
        queue: "beat".to_owned(),
        ..Default::default()
    };
    schedules.call(beat).await.unwrap();
    let in_an_hour = unix_ms() + 3_600_000;
    enqueue(&mut queues, "later", v1::NewJob { run_at_unix_ms: in_an_hour, ..Default::default() })
        .await;
    enqueue(&mut queues, "mortal", v1::NewJob { ttl_ms: Some(3_600_000), ..Default::default() })
        .await;
    let mut beats = Vec::new();
    for ahead in [30 * DAY_MS, -365 * DAY_MS, 0] {
        AHEAD_SINCE.store(unix_ms(), Ordering::SeqCst);
        AHEAD_MS.store(ahead, Ordering::SeqCst);
        let changed = unix_ms();
        until(&format!("two ticks while the clock is {ahead} ms ahead"), async || {
            let last = get(&mut schedules, "beat").await.last_unix_ms;
            assert!(last == 0 || last.abs_diff(begun) < HOUR_MS, "a tick at {last}");
            beats.extend(ticks(&mut queues, "beat").await);
            beats.iter().filter(|tick| **tick > changed).count() >= 2
        })
        .await;
    }
    let seconds = (unix_ms() - begun).div_ceil(1_000);
    assert!(beats.len() as u64 <= seconds, "{beats:?} in {seconds} s");
    assert!(beats.iter().all(|tick| tick.abs_diff(begun) < HOUR_MS), "{beats:?} since {begun}");
    if checks_time_limits() {
        assert!(beats.windows(2).all(|two| two[1] == two[0] + 1_000), "{beats:?}");
    }
    let soon = unix_ms() + 500;
    enqueue(&mut queues, "soon", v1::NewJob { run_at_unix_ms: soon, ..Default::default() }).await;
    arrives_at(&mut queues, "soon", soon).await;
    assert_eq!(
        (
            state_of(&mut queues, "later").await.scheduled,
            state_of(&mut queues, "mortal").await.ready
        ),
        (1, 1)
    );
    fixture.server.stop().await;
}

/// How far the server's clock is ahead in the test below, which starts the server with the wrong
/// time.
static LONG_AHEAD_MS: AtomicI64 = AtomicI64::new(30 * DAY_MS);

#[tokio::test]
async fn a_schedule_continues_when_the_clock_is_corrected() {
    let wrong: fn() -> u64 =
        || unix_ms().saturating_add_signed(LONG_AHEAD_MS.load(Ordering::Relaxed));
    let fixture = Fixture::start_with(|config| config.clock = wrong).await;
    let mut schedules = Caller::new(fixture.channel().await);
    for (name, calendar) in [("beat", "@every 1s"), ("nightly", "0 3 * * *")] {
        let (name, calendar, queue) = (name.to_owned(), calendar.to_owned(), "q".to_owned());
        schedules
            .call(v1::SchedulePutRequest { name, calendar, queue, ..Default::default() })
            .await
            .unwrap();
    }
    for name in ["beat", "nightly"] {
        until("the start of a schedule", async || get(&mut schedules, name).await.last_unix_ms > 0)
            .await;
    }
    let ahead = LONG_AHEAD_MS.swap(0, Ordering::Relaxed);
    let corrected = unix_ms().saturating_add_signed(ahead);
    // The server accepts the new time after ten seconds. Until then the ticks continue as before.
    until("ticks by the old time", async || {
        get(&mut schedules, "beat").await.last_unix_ms > corrected + 1_000
    })
    .await;
    for name in ["beat", "nightly"] {
        until("the right time", async || {
            get(&mut schedules, name).await.next_unix_ms[0] < unix_ms() + DAY_MS as u64
        })
        .await;
    }
    let before = get(&mut schedules, "beat").await.enqueued;
    until("a tick by the right time", async || get(&mut schedules, "beat").await.enqueued > before)
        .await;
    assert!(get(&mut schedules, "beat").await.last_unix_ms.abs_diff(unix_ms()) < HOUR_MS);
    fixture.server.stop().await;
}
