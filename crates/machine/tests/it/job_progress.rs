//! What a job's steps mean for its attempts and its time to live, and what its key and its values
//! mean for repeats and cleanups.

use tenure_machine::v1::OnDuplicate;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{DAY_MS, begin_charge, call, fail_charge, of_step, read, receive, started};
use crate::job_waits::{for_a_day, send, state, suspend, try_wait};
use crate::unfinished::{MINUTE_MS, ack, do_step, next, pass, reject, restart};
use crate::work::{Log, m};

fn fail(log: &mut Log, job: &v1::DeliveredJob) -> v1::MoveReply {
    match call(log, m!(NackRequest, id: &job.id, token: job.token)) {
        Ok(CallReply::JobNack(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

/// Replays the steps before `count`, and does that one.
fn advance_to(log: &mut Log, job: &v1::DeliveredJob, count: u32) {
    for done in 0..count {
        let name = format!("mail-{done}");
        log.run(
            of_step!(IdempotencyBeginRequest, job, name, job_id: &job.id, job_token: job.token),
        );
    }
    do_step(log, job, &format!("mail-{count}"));
}

// ---- Attempts ----

#[test]
fn an_attempt_that_finishes_a_step_uses_neither_an_attempt_nor_more_backoff() {
    let (mut log, mut job) = started(2);
    log.run(m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, jitter: false)));

    for count in 0..50 {
        assert_eq!((job.attempt, job.max_attempts), (count + 1, count + 2));
        advance_to(&mut log, &job, count);
        assert_eq!(fail(&mut log, &job).delay_ms, 5_000);
        pass(&mut log, 5_000);
        job = next(&mut log);
    }

    let mut log = log.fork();
    let job = restart(&mut log, &job);
    assert_eq!(fail(&mut log, &job).state, "dead");
}

#[test]
fn a_crash_in_the_last_attempt_does_not_count_after_a_new_step() {
    let (mut log, job) = started(2);
    let last = restart(&mut log, &job);

    do_step(&mut log, &last, "charge");
    pass(&mut log, MINUTE_MS);

    let again = next(&mut log);
    assert_eq!(fail(&mut log, &again).state, "dead");
}

#[test]
fn a_job_with_one_attempt_gets_no_second() {
    let (mut log, job) = started(1);

    do_step(&mut log, &job, "charge");

    assert_eq!(fail(&mut log, &job).state, "dead");
}

#[test]
fn a_wait_and_a_redrive_give_back_exactly_the_configured_attempts() {
    let (mut dead, job) = started(2);
    do_step(&mut dead, &job, "charge");
    let job = restart(&mut dead, &job);
    let mut waited = dead.fork();

    reject(&mut dead, &job);
    dead.run(m!(RedriveRequest, queue: "q"));

    waited.run(
        of_step!(IdempotencyBeginRequest, job, "charge", job_id: &job.id, job_token: job.token),
    );
    try_wait(&mut waited, for_a_day(&job, "paid")).unwrap();
    suspend(&mut waited, &job);
    pass(&mut waited, DAY_MS);

    for mut log in [dead, waited] {
        let job = next(&mut log);
        assert_eq!((job.attempt, job.max_attempts), (1, 2));
    }
}

// ---- Expiry ----

fn offer_for_a_minute() -> (Log, v1::DeliveredJob) {
    let mut log = Log::current();
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", ttl_ms: MINUTE_MS)]));
    let job = next(&mut log);
    (log, job)
}

#[test]
fn a_job_expires_unless_a_step_may_have_had_an_effect() {
    for (how, expected) in [
        (How::Retryable(true), "dead"),
        (How::NothingRan(true), "dead"),
        (How::Final(m!(IdempotencyResult)), "dead"),
        (How::Unknown(true), "ready"),
    ] {
        let (mut log, job) = offer_for_a_minute();
        fail_charge(&mut log, &job, how.clone());
        fail(&mut log, &job);

        let mut log = log.fork();
        pass(&mut log, MINUTE_MS);

        assert_eq!(state(&log), expected, "{how:?}");
    }
}

#[test]
fn a_job_no_longer_expires_once_the_step_that_did_nothing_has_succeeded() {
    let (mut log, job) = offer_for_a_minute();
    fail_charge(&mut log, &job, How::Retryable(true));
    let job = restart(&mut log, &job);

    do_step(&mut log, &job, "charge");
    fail(&mut log, &job);
    pass(&mut log, DAY_MS);

    assert_eq!(state(&log), "ready");
}

#[test]
fn a_ready_job_expires_after_a_decision_that_nothing_was_done() {
    let decisions =
        [(Decision::Release(true), "dead"), (Decision::Complete(m!(IdempotencyResult)), "ready")];
    for (decision, expected) in decisions {
        let (mut log, job) = offer_for_a_minute();
        fail_charge(&mut log, &job, How::Unknown(true));
        log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));

        log.run(of_step!(IdempotencyReconcileRequest, job, "charge", decision: decision));
        pass(&mut log, MINUTE_MS);

        assert_eq!(state(&log), expected);
    }
}

#[test]
fn a_redrive_keeps_the_time_to_live_unless_it_is_forced() {
    let (mut log, job) = offer_for_a_minute();
    reject(&mut log, &job);
    log.run(m!(RedriveRequest, queue: "q"));
    pass(&mut log, MINUTE_MS);
    assert_eq!(state(&log), "dead");

    let Ok(CallReply::JobRedrive(reply)) = call(&mut log, m!(RedriveRequest, queue: "q")) else {
        panic!("the redrive is refused");
    };
    assert_eq!((reply.count, reply.expired), (0, Some(1)));

    log.run(m!(RedriveRequest, queue: "q", ids: [job.id], force: true));
    pass(&mut log, DAY_MS);
    assert_eq!(state(&log), "ready");
}

#[test]
fn a_decision_that_nothing_was_done_lets_an_overdue_job_expire() {
    let (mut log, job) = offer_for_a_minute();
    let attempt = begin_charge(&mut log, &job);
    log.run(
        of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: How::Unknown(true)),
    );
    log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
    pass(&mut log, 2 * MINUTE_MS);
    log.run(
        of_step!(IdempotencyReconcileRequest, job, "charge", decision: Decision::Release(true)),
    );
    let mut hurried = log.fork();

    pass(&mut log, DAY_MS);
    hurried.run(m!(JobRunNowRequest, id: &job.id));

    for mut log in [log, hurried] {
        assert!(receive(&mut log, "q").is_empty());
        assert_eq!(state(&log), "dead");
    }
}

// ---- The first payload ----

#[test]
fn another_payload_names_the_first_job_or_gets_it() {
    let (mut open, job) = started(3);
    let mut done = open.fork();
    ack(&mut done, &job);
    let repeat = |on_duplicate: OnDuplicate| {
        let new = m!(NewJob, key: "k", payload: "later", on_duplicate: on_duplicate);
        m!(EnqueueRequest, queue: "q", jobs: [new])
    };

    for log in [&mut open, &mut done] {
        let refusal = call(log, repeat(OnDuplicate::ReturnExisting)).unwrap_err();
        assert!(refusal.contains(&format!("job {} already has the key", job.id)), "{refusal}");
        assert!(refusal.contains("Mismatch") && !refusal.contains("new key"), "{refusal}");

        let Ok(CallReply::JobEnqueue(reply)) = call(log, repeat(OnDuplicate::KeepFirst)) else {
            panic!()
        };
        assert_eq!((&reply.jobs[0].id, reply.jobs[0].duplicate), (&job.id, true));
        assert_eq!(read(log).unwrap().payload_size, 0);
    }
}

// ---- Cleanups ----

/// Rejects a job with the key `k` in this queue, whose cleanups go to `q`.
fn reject_in(log: &mut Log, queue: &str) {
    let settings = m!(QueueSettings, cleanup: "q".to_owned());
    log.run(m!(QueueConfigureRequest, queue: queue, settings: settings));
    log.run(m!(EnqueueRequest, queue: queue, jobs: [m!(NewJob, key: "k")]));
    let job = receive(log, queue).remove(0);
    reject(log, &job);
}

#[test]
fn a_value_reaches_a_cleanup_by_the_key_that_it_shows() {
    let mut log = Log::current();
    reject_in(&mut log, "orders");
    let cleanup = next(&mut log);
    try_wait(&mut log, for_a_day(&cleanup, "refunded")).unwrap();
    suspend(&mut log, &cleanup);

    let mut log = log.fork();
    assert_eq!(send(&mut log, "refunded", "true"), "stored");

    let cleanup = next(&mut log);
    assert_eq!(try_wait(&mut log, for_a_day(&cleanup, "refunded")).unwrap(), "true");
    ack(&mut log, &cleanup);
    assert_eq!(send(&mut log, "refunded", "true"), "repeat");
}

#[test]
fn a_key_that_two_unfinished_cleanups_show_names_neither() {
    let mut log = Log::current();
    reject_in(&mut log, "orders");
    reject_in(&mut log, "payouts");
    let [older, newer] = receive(&mut log, "q").try_into().unwrap();

    assert!(send(&mut log, "refunded", "true").contains("both have the key"));

    ack(&mut log, &newer);
    assert_eq!(read(&log).unwrap().id, older.id);
}

#[test]
fn a_cleanup_reads_the_whole_value_of_a_wait_which_shrinks_afterwards() {
    let (mut log, job) = started(3);
    let settings = m!(QueueSettings, cleanup: "refunds".to_owned());
    log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
    let payment = "x".repeat(100_000);
    send(&mut log, "payment", &payment);
    try_wait(&mut log, for_a_day(&job, "payment")).unwrap();
    do_step(&mut log, &job, "ship");
    reject(&mut log, &job);

    let cleanup = receive(&mut log, "refunds").remove(0);
    let mut received = |name: &str| {
        let question =
            m!(StepOutcomeRequest, id: &cleanup.id, token: cleanup.token, name: name, wait: true);
        call(&mut log, question).map(|reply| match reply {
            CallReply::StepOutcome(reply) => (reply.outcome, reply.value),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(received("payment").unwrap(), ("received".into(), payment));
    assert_eq!(received("review").unwrap(), ("no-value".into(), String::new()));
    assert!(received("ship").unwrap_err().contains("is a step"));

    let before = log.machine.memory().used;
    ack(&mut log, &cleanup);
    assert!(log.machine.memory().used + 90_000 < before);
}
