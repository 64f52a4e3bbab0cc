//! Waits and sleeps of jobs, and the calls that end a job's pause.

use tenure_machine::*;

use crate::job_steps::{DAY_MS, begin_with, call, granted, read, receive, started};
use crate::work::{Log, m};

pub(crate) fn try_wait(log: &mut Log, request: v1::JobWaitRequest) -> Result<String, String> {
    match call(log, request)? {
        CallReply::JobWait(reply) if reply.state == "received" => Ok(reply.value),
        CallReply::JobWait(reply) => Ok(reply.state),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn for_a_day(job: &v1::DeliveredJob, name: &str) -> v1::JobWaitRequest {
    m!(JobWaitRequest, id: &job.id, token: job.token, name: name, timeout_ms: DAY_MS)
}

/// Returns the value, or else the state of the wait.
fn wait(log: &mut Log, job: &v1::DeliveredJob, name: &str) -> String {
    try_wait(log, for_a_day(job, name)).unwrap()
}

fn sleep(log: &mut Log, job: &v1::DeliveredJob, name: &str) -> String {
    try_wait(log, v1::JobWaitRequest { sleep: true, ..for_a_day(job, name) }).unwrap()
}

pub(crate) fn suspend(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, suspend: true));
}

fn ack(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
}

/// Returns the outcome, or the error.
pub(crate) fn send(log: &mut Log, name: &str, value: &str) -> String {
    match call(log, m!(JobSendRequest, queue: "q", key: "k", name: name, value: value)) {
        Ok(CallReply::JobSend(reply)) => reply.outcome,
        other => format!("{other:?}"),
    }
}

pub(crate) fn state(log: &Log) -> String {
    read(log).unwrap().state
}

fn next(log: &mut Log) -> v1::DeliveredJob {
    receive(log, "q").remove(0)
}

/// A job with a single attempt, which waits a day for `paid`.
fn waiting() -> Log {
    let (mut log, job) = started(1);
    assert_eq!(wait(&mut log, &job, "paid"), "pending");
    suspend(&mut log, &job);
    log.fork()
}

#[test]
fn a_value_reaches_its_wait_whenever_it_arrives() {
    let (mut before_wait, job) = started(1);
    let mut before_release = before_wait.fork();
    assert_eq!(send(&mut before_wait, "paid", "1"), "stored");
    assert_eq!(wait(&mut before_wait, &job, "paid"), "1");

    wait(&mut before_release, &job, "paid");
    assert_eq!(send(&mut before_release, "paid", "1"), "stored");
    suspend(&mut before_release, &job);

    let mut at_last_moment = waiting();
    at_last_moment.apply(DAY_MS - 1, vec![]);
    assert_eq!(send(&mut at_last_moment, "paid", "1"), "stored");

    for mut log in [before_release, at_last_moment] {
        assert_eq!(state(&log), "ready");
        log.apply(2 * DAY_MS, vec![]);
        let job = next(&mut log);
        assert_eq!(job.attempt, 1);
        assert_eq!(wait(&mut log, &job, "paid"), "1");
    }
}

#[test]
fn a_replay_does_not_extend_a_timeout_and_a_late_value_does_not_undo_it() {
    let (mut log, job) = started(3);
    wait(&mut log, &job, "paid");
    log.apply(DAY_MS / 2, vec![]);
    let job = next(&mut log);
    wait(&mut log, &job, "paid");
    suspend(&mut log, &job);

    log.apply(DAY_MS / 2, vec![]);
    assert_eq!(send(&mut log, "paid", "1"), "too-late");
    let job = next(&mut log);
    assert_eq!(wait(&mut log, &job, "paid"), "timed-out");
}

#[test]
fn the_sender_learns_the_outcome_for_as_long_as_the_job_is_kept() {
    assert!(send(&mut Log::current(), "paid", "1").contains("NotFound"));

    let [first, second] = ["a", "b"].map(|end| "é".repeat(500) + end);
    let (mut log, job) = started(1);
    send(&mut log, "paid", &first);
    send(&mut log, "refunded", &second);
    assert_eq!(send(&mut log, "paid", &second), "conflict");
    assert_eq!(wait(&mut log, &job, "paid"), first);
    ack(&mut log, &job);

    assert_eq!(send(&mut log, "paid", &first), "repeat");
    assert_eq!(send(&mut log, "paid", &second), "conflict");
    assert_eq!(send(&mut log, "disputed", &first), "too-late");
    let done = read(&log).unwrap();
    assert_eq!(done.unread, ["refunded"]);
    assert_eq!(done.waits[1].value, second);

    log.apply(2 * DAY_MS, vec![]);
    assert!(send(&mut log, "paid", &first).contains("ResultNotRetained"));
}

#[test]
fn a_value_completes_no_step_and_no_sleep() {
    let (mut log, job) = started(1);
    send(&mut log, "early step", "1");
    send(&mut log, "early sleep", "1");
    granted(&mut log, &job, "early step");
    granted(&mut log, &job, "step");
    assert_eq!(sleep(&mut log, &job, "early sleep"), "pending");
    sleep(&mut log, &job, "sleep");
    suspend(&mut log, &job);

    assert_eq!(send(&mut log, "step", "1"), "conflict");
    assert_eq!(send(&mut log, "sleep", "1"), "conflict");
    assert_eq!(send(&mut log, "other", "1"), "stored");
    assert_eq!(state(&log), "sleeping");
}

#[test]
fn a_dead_job_keeps_a_value_for_its_retry() {
    let (mut log, job) = started(1);
    log.run(m!(NackRequest, id: &job.id, token: job.token));
    assert_eq!(send(&mut log, "paid", "1"), "stored");
    assert_eq!(state(&log), "dead");

    log.run(m!(RedriveRequest, queue: "q"));
    let job = next(&mut log);
    assert_eq!(wait(&mut log, &job, "paid"), "1");
}

#[test]
fn each_pause_has_its_name_and_only_the_right_calls_end_it() {
    let (mut failed, job) = started(3);
    let [mut snoozed, mut sleeping, mut unknown] = [(); 3].map(|()| failed.fork());
    failed.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
    snoozed.run(m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
    sleep(&mut sleeping, &job, "pause");
    suspend(&mut sleeping, &job);
    granted(&mut unknown, &job, "mail");
    unknown.run(m!(JobReleaseRequest, id: &job.id, token: job.token, awaits_decision: true));
    let mut delayed = Log::current();
    delayed.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", delay_ms: DAY_MS)]));

    for (mut log, pause, waiting_for, after_retry, after_run_now) in [
        (delayed, "scheduled", "", "scheduled", "ready"),
        (failed, "backoff", "", "ready", "ready"),
        (snoozed, "snoozed", "", "snoozed", "ready"),
        (sleeping, "sleeping", "pause", "sleeping", "ready"),
        (waiting(), "waiting", "paid", "waiting", "waiting"),
        (unknown, "needs-decision", "mail", "needs-decision", "needs-decision"),
    ] {
        assert_eq!(state(&log), pause);
        assert_eq!(read(&log).unwrap().waiting_for.concat(), waiting_for);

        let mut retried = log.fork();
        retried.run(m!(RedriveRequest, queue: "q", backoff: true));
        retried.apply(1, vec![]);
        assert_eq!(state(&retried), after_retry);

        log.run(m!(JobRunNowRequest, queue: "q", key: "k"));
        assert_eq!(state(&log), after_run_now);
    }
}

#[test]
fn a_skipped_wait_and_a_shortened_sleep_stay_over() {
    let mut log = waiting();
    log.run(m!(JobRunNowRequest, queue: "q", key: "k", skip_wait: "other"));
    assert_eq!(state(&log), "waiting");
    log.run(m!(JobRunNowRequest, queue: "q", key: "k", skip_wait: "paid"));

    let job = next(&mut log);
    wait(&mut log, &job, "paid");
    try_wait(
        &mut log,
        v1::JobWaitRequest {
            sleep: true,
            timeout_ms: 30 * DAY_MS,
            ..for_a_day(&job, "next pause")
        },
    )
    .unwrap();
    sleep(&mut log, &job, "pause");
    suspend(&mut log, &job);
    log.run(m!(JobRunNowRequest, id: &job.id));

    let job = next(&mut log);
    assert_eq!(wait(&mut log, &job, "paid"), "timed-out");
    assert_eq!(sleep(&mut log, &job, "pause"), "elapsed");
    assert_eq!(sleep(&mut log, &job, "next pause"), "pending");
}

#[test]
fn a_waiting_job_holds_up_its_group_but_not_its_queue() {
    let mut log = Log::current();
    log.run(m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, in_flight: 1u64)));
    let first = m!(NewJob, key: "k", group: "g", ttl_ms: 1_000u64);
    let jobs = [first, m!(NewJob, group: "g"), m!(NewJob, key: "other")];
    log.run(m!(EnqueueRequest, queue: "q", jobs: jobs));
    let job = next(&mut log);
    wait(&mut log, &job, "paid");
    suspend(&mut log, &job);

    let other = next(&mut log);
    assert_eq!(other.key(), "other");
    ack(&mut log, &other);
    log.apply(60_000, vec![]);
    assert_eq!(receive(&mut log, "q"), []);

    send(&mut log, "paid", "1");
    assert_eq!(next(&mut log).key(), "k");
}

#[test]
fn a_job_that_has_got_past_its_failures_waits_without_an_alarm_or_timestamps() {
    let (mut log, mut job) = started(20);
    for _ in 0..5 {
        log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));
        job = next(&mut log);
    }
    assert_eq!(log.machine.job_counts().failing, 1);

    wait(&mut log, &job, "paid");
    suspend(&mut log, &job);
    assert_eq!(log.machine.job_counts().failing, 0);
    assert_eq!(log.machine.next_log_deadline(), None);
}

#[test]
fn a_stale_or_cancelled_delivery_begins_no_wait() {
    let (mut log, job) = started(3);
    let mut expired = log.fork();
    expired.apply(60_000, vec![]);
    assert!(try_wait(&mut expired, for_a_day(&job, "paid")).unwrap_err().contains("Fenced"));

    wait(&mut log, &job, "paid");
    log.run(m!(JobCancelRequest, queue: "q", key: "k"));
    assert!(try_wait(&mut log, for_a_day(&job, "other")).unwrap_err().contains("Cancelled"));
    suspend(&mut log, &job);
    assert_eq!(state(&log), "cancelled");
    assert_eq!(read(&log).unwrap().waits[0].state, "cancelled");
}

#[test]
fn the_values_of_a_job_are_limited_in_size_and_number() {
    let (mut log, job) = started(1);
    let mut many = log.fork();
    assert!(send(&mut log, "paid", "null").contains("timeout"));
    for name in ["a", "b", "c", "d"] {
        assert_eq!(send(&mut log, name, &"x".repeat(256 << 10)), "stored");
    }
    assert!(send(&mut log, "e", "1").contains("TooLarge"));

    granted(&mut many, &job, "charge");
    for number in 1..100 {
        assert_eq!(send(&mut many, &number.to_string(), "1"), "stored");
    }
    assert!(send(&mut many, "100", "1").contains("already has 100"));
    assert_eq!(wait(&mut many, &job, "99"), "1");
}

#[test]
fn a_purge_deletes_a_waiting_job_only_on_request() {
    let mut log = waiting();
    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    assert_eq!(state(&log), "waiting");

    log.run(m!(PurgeRequest, queue: "q", confirm: "q", states: ["waiting".to_owned()]));
    assert!(read(&log).is_err());
}

#[test]
fn a_purge_keeps_a_job_that_has_woken_and_deletes_the_backlog_around_it() {
    let mut log = waiting();
    send(&mut log, "paid", "1");
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob), m!(NewJob)]));
    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));

    let delivered = receive(&mut log, "q");
    let [job] = &delivered[..] else { panic!("{delivered:?}") };
    assert_eq!(wait(&mut log, job, "paid"), "1");

    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    assert_eq!(state(&log), "snoozed");

    log.run(m!(PurgeRequest, queue: "q", confirm: "q", states: ["snoozed".to_owned()]));
    assert!(read(&log).is_err());
}

#[test]
fn run_now_ends_a_sleep_but_not_the_wait_beside_it() {
    let (mut log, job) = started(1);
    wait(&mut log, &job, "paid");
    let long_sleep =
        v1::JobWaitRequest { sleep: true, timeout_ms: 2 * DAY_MS, ..for_a_day(&job, "pause") };
    try_wait(&mut log, long_sleep).unwrap();
    suspend(&mut log, &job);

    log.run(m!(JobRunNowRequest, id: &job.id));
    let job = next(&mut log);
    assert_eq!(sleep(&mut log, &job, "pause"), "elapsed");
    assert_eq!(wait(&mut log, &job, "paid"), "pending");
}

#[test]
fn a_batch_of_woken_jobs_does_not_hold_up_other_tenants() {
    let mut log = Log::current();
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, tenant: "batch"); 50]));
    for job in receive(&mut log, "q") {
        sleep(&mut log, &job, "pause");
        suspend(&mut log, &job);
    }
    log.apply(DAY_MS, vec![]);

    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, tenant: "other", key: "k")]));
    let delivered = receive(&mut log, "q");
    assert_eq!(delivered.len(), 51);
    assert_eq!(delivered.iter().position(|job| job.key() == "k"), Some(1));
}

#[test]
fn a_few_failures_among_waiting_jobs_trip_no_breaker_and_raise_no_alarm() {
    let mut log = Log::current();
    let settings = m!(QueueSettings, breaker: m!(QueueBreaker, percent: 50u32));
    log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob); 100]));

    for (position, job) in receive(&mut log, "q").iter().enumerate() {
        if position % 5 == 4 {
            log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
        } else {
            wait(&mut log, job, "paid");
            suspend(&mut log, job);
        }
    }

    let (queues, _) = log.machine.queue_stats();
    assert!(!queues[0].is_paused);
    assert_eq!(queues[0].jobs.failing, 0);
}

#[test]
fn a_backlog_of_jobs_that_wait_drains_although_it_has_filled_the_memory() {
    let mut log = Log::current();
    log.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 })).unwrap();
    let enqueue = m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, payload: "x".repeat(1_000))]);
    let mut unfinished = 0;
    while call(&mut log, enqueue.clone()).is_ok() {
        unfinished += 1;
    }

    let step = |log: &mut Log, job: &v1::DeliveredJob, name: &str| {
        let attempt = granted(log, job, name);
        let key = format!("{name}@{}", job.effect_key);
        log.run(m!(IdempotencyCompleteRequest, scope: &job.step_scope, key: key, attempt: attempt));
    };
    for _ in 0..20 {
        while let Ok(CallReply::JobReceive(reply)) =
            call(&mut log, m!(ReceiveRequest, queues: ["q".to_owned()]))
            && let Some(job) = reply.jobs.first()
        {
            let request = v1::JobWaitRequest { timeout_ms: 1_000, ..for_a_day(job, "paid") };
            if try_wait(&mut log, request).unwrap() == "pending" {
                step(&mut log, job, "charge");
                suspend(&mut log, job);
            } else {
                begin_with(&mut log, job, "charge", v1::OnUnknown::Ask).unwrap();
                step(&mut log, job, "book");
                ack(&mut log, job);
                unfinished -= 1;
            }
        }
        log.apply(1_000, vec![]);
    }
    assert_eq!(unfinished, 0);
}

#[test]
fn a_job_that_is_held_back_for_memory_does_not_block_the_woken_ones() {
    for priority in [-1, 1] {
        let mut log = Log::current();
        let limit = Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 };
        log.submit(Txn::of_member(limit)).unwrap();
        log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob); 30]));
        let suspended = receive(&mut log, "q");
        for job in &suspended {
            wait(&mut log, job, "paid");
            suspend(&mut log, job);
        }

        // Values may use a part of the reserve, so they bring the memory above the limit for jobs.
        log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", priority: priority)]));
        while call(&mut log, m!(EnqueueRequest, queue: "filler", jobs: [m!(NewJob)])).is_ok() {}
        let woken = &suspended[..25];
        for job in woken {
            log.run(m!(JobSendRequest, id: &job.id, name: "paid", value: "1".repeat(200)));
        }

        let delivered = receive(&mut log, "q");
        assert_eq!(delivered.len(), woken.len());
        assert_eq!(state(&log), "ready");
    }
}

#[test]
fn the_death_of_a_scheduled_job_shows_although_later_jobs_wait() {
    let mut log = Log::current();
    log.run(m!(SchedulePutRequest, name: "s", queue: "q", calendar: "@daily"));
    let changed = log.machine.revision();

    let tick_and_wait = |log: &mut Log, at: u64| {
        let tick = ScheduleTick {
            name: "s".into(),
            changed,
            seen: at - 1,
            at,
            run: true,
            next: at + 1,
            ..Default::default()
        };
        log.submit(Txn::of(Op::Tick(Box::new(tick)))).unwrap();
        let job = next(log);
        wait(log, &job, "paid");
        suspend(log, &job);
        job.id
    };
    let wake = |log: &mut Log, id: &str| {
        log.run(m!(JobSendRequest, id: id, name: "paid", value: "1"));
        next(log)
    };
    let failed_job = |log: &Log| {
        let query = Query::ScheduleGet(m!(ScheduleGetRequest, name: "s"));
        match query.run(&QueryContext::new(&log.machine, NamespaceId::DEFAULT)) {
            Ok(QueryReply::ScheduleGet(reply)) => reply.schedule.unwrap().failed_job_id,
            other => panic!("{other:?}"),
        }
    };

    let first = tick_and_wait(&mut log, 1);
    let second = tick_and_wait(&mut log, 2);
    let job = wake(&mut log, &first);
    log.run(m!(NackRequest, id: &job.id, token: job.token, dead: true));
    tick_and_wait(&mut log, 3);
    assert_eq!(failed_job(&log), first);

    let job = wake(&mut log, &second);
    wait(&mut log, &job, "paid");
    ack(&mut log, &job);
    assert_eq!(failed_job(&log), "");
}

/// A job whose value for `paid` has woken it, and its new delivery.
fn woken() -> (Log, v1::DeliveredJob) {
    let mut log = waiting();
    send(&mut log, "paid", "1");
    let job = next(&mut log);
    (log, job)
}

#[test]
fn a_job_that_ignores_the_value_of_a_pending_wait_is_dead() {
    let (mut in_time, job) = woken();
    let [mut expired, mut abandoned] = [(); 2].map(|()| in_time.fork());
    expired.apply(DAY_MS, vec![]);
    abandoned.run(m!(NackRequest, id: &job.id, token: job.token, abandoned: true));

    for log in [&mut in_time, &mut expired, &mut abandoned] {
        // The second call is the retry after a lost response.
        ack(log, &job);
        ack(log, &job);

        let dead = read(log).unwrap();
        assert_eq!((&*dead.state, &*dead.unread.concat()), ("dead", "paid"));
        assert!(dead.reason.contains("without reading a value"), "{dead:?}");
    }
}

#[test]
fn a_value_counts_as_missed_even_if_it_arrives_before_the_suspension() {
    let (mut log, job) = started(1);
    wait(&mut log, &job, "paid");
    send(&mut log, "paid", "1");

    ack(&mut log, &job);

    assert_eq!(state(&log), "dead");
}

#[test]
fn a_transaction_cannot_acknowledge_a_job_that_has_missed_its_value() {
    let (mut log, job) = woken();
    let ack = m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]);
    let mail = m!(EnqueueRequest, queue: "mails", jobs: [m!(NewJob, payload: "receipt")]);

    let refusal =
        log.submit(Txn { then: vec![mail.into(), ack.clone().into()], ..Txn::of(ack.into()) });

    assert!(format!("{refusal:?}").contains("before it has read the value `paid`"), "{refusal:?}");
    assert_eq!(receive(&mut log, "mails"), []);
}

#[test]
fn only_a_retry_that_names_the_job_lets_it_finish_without_its_value() {
    let (mut dead, job) = woken();
    let mut failed = dead.fork();
    ack(&mut dead, &job);
    failed.run(m!(NackRequest, id: &job.id, token: job.token));

    let all = m!(RedriveRequest, queue: "q");
    let named = m!(RedriveRequest, queue: "q", ids: [job.id.clone()]);
    let in_bulk = v1::RedriveRequest { require_read: true, ..named.clone() };
    for (mut log, redrive, end) in [
        (dead.fork(), all, "dead"),
        (dead.fork(), in_bulk, "dead"),
        (dead.fork(), named.clone(), "done"),
        // Its operator has only seen another error.
        (failed, named, "dead"),
    ] {
        log.run(redrive);
        let job = next(&mut log);
        ack(&mut log, &job);

        assert_eq!(state(&log), end);
    }
}

#[test]
fn only_the_first_suspension_for_a_wait_gives_the_attempts_back() {
    let fail = |log: &mut Log, job: &v1::DeliveredJob| {
        log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));
        next(log)
    };
    let (mut log, job) = started(5);
    let job = fail(&mut log, &job);
    wait(&mut log, &job, "paid");
    sleep(&mut log, &job, "pause");
    suspend(&mut log, &job);

    log.run(m!(JobRunNowRequest, queue: "q", key: "k"));
    let job = next(&mut log);
    assert_eq!(job.attempt, 1);

    // Neither a wait that returns at once nor a second suspension for `paid` is progress.
    let job = fail(&mut log, &job);
    wait(&mut log, &job, "paid");
    sleep(&mut log, &job, "pause");
    try_wait(&mut log, m!(JobWaitRequest, id: &job.id, token: job.token, name: "peek")).unwrap();
    suspend(&mut log, &job);
    send(&mut log, "paid", "1");
    assert_eq!(next(&mut log).attempt, 2);
}

#[test]
fn the_time_to_live_holds_for_every_attempt_until_a_step_or_a_wait_begins() {
    let mut plain = Log::current();
    plain.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", ttl_ms: 10_000u64)]));
    let job = next(&mut plain);
    let [mut with_step, mut with_wait, mut with_value] = [(); 3].map(|()| plain.fork());
    granted(&mut with_step, &job, "charge");
    wait(&mut with_wait, &job, "paid");
    send(&mut with_value, "stray", "1");

    for (mut log, end) in
        [(plain, "dead"), (with_value, "dead"), (with_step, "ready"), (with_wait, "ready")]
    {
        let mut in_backoff = log.fork();
        in_backoff.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 15_000u64));
        in_backoff.apply(20_000, vec![]);
        assert_eq!(state(&in_backoff), end);

        // A running attempt is not interrupted, but no other one follows it.
        log.apply(20_000, vec![]);
        assert_eq!(state(&log), "leased");
        log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));
        assert_eq!(state(&log), end);
    }
}

#[test]
fn a_manual_run_has_the_time_of_its_request_and_an_effect_key_of_its_own() {
    let mut log = Log::current();
    log.run(m!(SchedulePutRequest, name: "report", calendar: "@daily", queue: "q"));
    log.apply(DAY_MS, vec![]);

    let run = || Txn::of(m!(ScheduleRunRequest, name: "report").into());
    log.apply(0, vec![run(), run()]);

    let [first, second] = &receive(&mut log, "q")[..] else { panic!() };
    assert_eq!(first.headers["tenure-tick-ms"], log.machine.wall().0.0.to_string());
    assert_eq!(first.headers, second.headers);
    assert_ne!(first.effect_key, second.effect_key);
}

// ---- Long sleeps ----

fn sleep_until(log: &mut Log, job: &v1::DeliveredJob, unix_ms: u64) -> Result<String, String> {
    let sleep = m!(JobWaitRequest, id: &job.id, token: job.token, name: "arrival", sleep: true);
    try_wait(log, v1::JobWaitRequest { until_unix_ms: Some(unix_ms), ..sleep })
}

#[test]
fn a_sleep_until_a_time_follows_the_time_of_day_and_keeps_its_first_time() {
    let (mut log, job) = started(1);
    assert_eq!(sleep_until(&mut log, &job, 420 * DAY_MS).unwrap(), "pending");
    suspend(&mut log, &job);
    assert_eq!(read(&log).unwrap().remaining_ms, 420 * DAY_MS);

    // The clock was a month ahead of the truth, or log time has run faster.
    let mut log = log.fork();
    log.wall = WallTime(420 * DAY_MS - 1);
    log.apply(450 * DAY_MS, vec![]);
    assert_eq!(state(&log), "sleeping");

    log.wall = WallTime(420 * DAY_MS);
    log.apply(0, vec![]);
    let job = next(&mut log);
    assert_eq!(sleep_until(&mut log, &job, 900 * DAY_MS).unwrap(), "elapsed");

    log.wall = WallTime(0);
    assert_eq!(sleep_until(&mut log, &job, 900 * DAY_MS).unwrap(), "elapsed");
}

#[test]
fn a_sleep_until_a_time_ends_early_if_that_is_past_or_the_job_is_run_now() {
    let (mut past, job) = started(1);
    let mut early = past.fork();

    past.wall = WallTime(DAY_MS);
    assert_eq!(sleep_until(&mut past, &job, 0).unwrap(), "elapsed");

    sleep_until(&mut early, &job, DAY_MS).unwrap();
    suspend(&mut early, &job);
    early.run(m!(JobRunNowRequest, id: &job.id));
    let job = next(&mut early);
    assert_eq!(sleep_until(&mut early, &job, DAY_MS).unwrap(), "elapsed");
}

#[test]
fn a_wait_can_last_ten_years() {
    const TEN_YEARS_MS: u64 = 3_653 * DAY_MS;
    let (mut log, job) = started(1);
    let lasting = |timeout_ms| v1::JobWaitRequest { timeout_ms, ..for_a_day(&job, "renewal") };

    assert!(try_wait(&mut log, lasting(TEN_YEARS_MS + 1)).unwrap_err().contains("ten years"));
    assert!(sleep_until(&mut log, &job, TEN_YEARS_MS + 1).unwrap_err().contains("ten years"));
    assert_eq!(try_wait(&mut log, lasting(TEN_YEARS_MS)).unwrap(), "pending");
    suspend(&mut log, &job);

    log.apply(TEN_YEARS_MS - 1, vec![]);
    assert_eq!(send(&mut log, "renewal", "true"), "stored");
    assert_eq!(state(&log), "ready");
}
