//! Deployments that change a handler while its jobs are under way.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::*;

use crate::job_steps::{
    DAY_MS, begin_with, call, fail_charge, granted, of_step, read, receive, started,
};
use crate::job_waits::{for_a_day, send, state, suspend, try_wait};
use crate::unfinished::{ack, begin, do_step, next, pass, reject, restart};
use crate::work::{Log, m, put};

type Delivery = v1::DeliveredJob;

fn step(log: &mut Log, job: &Delivery, name: &str) -> Result<Begun, String> {
    begin_with(log, job, name, OnUnknown::Ask)
}

#[track_caller]
fn replay(log: &mut Log, job: &Delivery, name: &str) {
    assert!(matches!(step(log, job, name), Ok(Begun::Replay(_))));
}

fn wait(log: &mut Log, job: &Delivery, name: &str) -> Result<String, String> {
    try_wait(log, for_a_day(job, name))
}

fn once(log: &mut Log, job: &Delivery, key: &str) -> Result<Begun, String> {
    begin(log, m!(IdempotencyBeginRequest, scope: "charge", key: key, parent_job: &job.id))
}

fn patched(log: &mut Log, job: &Delivery, name: &str) -> bool {
    match call(log, m!(JobPatchRequest, id: &job.id, token: job.token, name: name)) {
        Ok(CallReply::JobPatch(reply)) => reply.patched,
        other => panic!("{other:?}"),
    }
}

fn retire(log: &mut Log, job: &Delivery, name: &str) {
    log.run(m!(JobRetireRequest, id: &job.id, token: job.token, names: [name.to_owned()]));
}

/// Lets a job wait for `name` until that times out, and delivers it again.
fn wait_out(log: &mut Log, job: &Delivery, name: &str) -> Delivery {
    assert_eq!(wait(log, job, name).unwrap(), "pending");
    suspend(log, job);
    pass(log, DAY_MS);
    *log = log.fork();
    next(log)
}

/// A job that has done `deposit`, and has woken from `arrival`.
fn woken() -> (Log, Delivery) {
    let (mut log, job) = started(3);
    do_step(&mut log, &job, "deposit");
    let job = wait_out(&mut log, &job, "arrival");
    (log, job)
}

#[track_caller]
fn assert_stops<T: std::fmt::Debug>(result: Result<T, String>, skipped: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.contains("InFlight") && refusal.contains(r#"("step", "#), "{refusal}");
    assert!(refusal.contains(&format!(r#"("unreplayed", "{skipped}")"#)), "{refusal}");
}

// ---- Changes that the handler does not declare ----

#[test]
fn a_new_wait_stops_a_job_that_has_skipped_a_step_or_a_wait() {
    let (mut log, job) = woken();

    assert_stops(wait(&mut log, &job, "identity"), "deposit,arrival");
    replay(&mut log, &job, "deposit");
    assert_stops(wait(&mut log, &job, "identity"), "arrival");

    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));
    let stopped = read(&log.fork()).unwrap();
    assert_eq!((&*stopped.state, stopped.waits.len()), ("needs-decision", 1));
    assert_eq!(stopped.waiting_for, ["arrival"]);
    for remedy in ["new wait `identity`", "job.patched", "job.retire", "renamed", "run-now"] {
        assert!(stopped.reason.contains(remedy), "{}", stopped.reason);
    }
}

#[test]
fn a_job_without_steps_stops_at_a_renamed_wait_even_if_its_value_is_there() {
    let (mut log, job) = started(3);
    let job = wait_out(&mut log, &job, "payment");
    send(&mut log, "paid", "true");

    assert_stops(wait(&mut log, &job, "paid"), "payment");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));

    log.run(m!(RedriveRequest, queue: "q", steps_changed: true));
    pass(&mut log, 0);
    let job = next(&mut log);
    assert_eq!(wait(&mut log, &job, "paid").unwrap(), "true");
}

#[test]
fn a_skipped_wait_stops_no_step_and_no_once() {
    let (mut log, job) = woken();

    replay(&mut log, &job, "deposit");

    do_step(&mut log, &job, "rest");
    assert!(matches!(once(&mut log, &job, "order"), Ok(Begun::Granted(_))));
}

#[test]
fn a_new_once_stops_a_job_unless_it_is_inside_a_step() {
    let (mut log, job) = started(3);
    let Ok(Begun::Granted(first)) = once(&mut log, &job, "known") else { panic!() };
    log.run(m!(IdempotencyCompleteRequest, scope: "charge", key: "known", attempt: first.attempt));
    do_step(&mut log, &job, "charge");
    let job = restart(&mut log, &job);

    assert!(matches!(once(&mut log, &job, "known"), Ok(Begun::Replay(_))));
    assert_stops(once(&mut log.fork(), &job, "new"), "charge");

    log.run(of_step!(IdempotencyBeginRequest, job, "audit", job_id: &job.id, job_token: job.token, inserted: true));
    assert!(matches!(once(&mut log, &job, "new"), Ok(Begun::Granted(_))));
}

#[test]
fn the_once_of_a_transaction_stops_a_job_and_changes_nothing_else() {
    let (mut log, job) = woken();
    let once = m!(IdempotencyOnceRequest, scope: "charge", key: "order", parent_job: &job.id);

    let txn = Txn { then: vec![once.into(), Op::Put(put("paid", 1))], ..Txn::default() };
    assert_stops(log.submit(txn).map_err(|error| format!("{error:?}")), "deposit");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));

    assert_eq!((&*state(&log), log.machine.counts().keys), ("needs-decision", 0));
}

#[test]
fn a_worker_that_reports_a_stop_as_a_failure_spends_no_attempt_and_starts_no_cleanup() {
    for dead in [false, true] {
        let (mut log, job) = woken();
        let settings = m!(QueueSettings, cleanup: "refunds".to_owned());
        log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));

        assert_stops(once(&mut log, &job, "order"), "deposit");
        log.run(m!(NackRequest, id: &job.id, token: job.token, dead: dead));

        let stopped = read(&log).unwrap();
        assert_eq!((stopped.reason_code(), stopped.attempt), ("steps-changed", 0));
        assert!(receive(&mut log, "refunds").is_empty());
    }
}

#[test]
fn run_now_lets_a_stopped_job_try_again_without_accepting_the_change() {
    let (mut log, job) = woken();
    assert_stops(step(&mut log, &job, "rest"), "deposit");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));

    log.run(m!(JobRunNowRequest, id: &job.id));

    let job = next(&mut log);
    assert_stops(step(&mut log.fork(), &job, "rest"), "deposit");
    retire(&mut log, &job, "deposit");
    do_step(&mut log, &job, "rest");
}

#[test]
fn a_rollback_does_not_run_a_step_that_did_nothing_before_it_was_renamed() {
    for how in [How::Retryable(true), How::NothingRan(true)] {
        let (mut log, job) = started(9);
        fail_charge(&mut log, &job, how);
        let job = restart(&mut log, &job);
        do_step(&mut log, &job, "pay");

        let job = restart(&mut log, &job);

        assert_stops(step(&mut log, &job, "charge"), "pay");
    }
}

// ---- Patches ----

#[test]
fn a_patch_applies_only_ahead_of_where_the_job_has_been() {
    let (mut log, job) = woken();

    assert!(!patched(&mut log, &job, "first"));
    replay(&mut log, &job, "deposit");
    assert!(!patched(&mut log, &job, "second"));
    wait(&mut log, &job, "arrival").unwrap();
    assert!(patched(&mut log, &job, "third"));
    assert!(!patched(&mut log, &job, "first"));
}

#[test]
fn every_attempt_gets_the_first_decision_about_a_patch() {
    let (mut log, job) = started(3);
    assert!(patched(&mut log, &job, "identity"));

    let job = wait_out(&mut log, &job, "identity");

    assert!(patched(&mut log, &job, "identity"));
}

#[test]
fn a_patch_does_not_replace_a_retired_step_that_the_job_has_done() {
    let (mut log, job) = started(3);
    do_step(&mut log, &job, "stock");
    do_step(&mut log, &job, "charge");
    let job = restart(&mut log, &job);

    retire(&mut log, &job, "charge");
    replay(&mut log, &job, "stock");
    assert!(!patched(&mut log, &job, "pay"));

    do_step(&mut log, &job, "ship");
    assert!(patched(&mut log, &job, "survey"));
}

#[test]
fn other_new_steps_do_not_hide_that_a_job_has_passed_a_patch() {
    let (mut log, job) = woken();
    let inserted = of_step!(IdempotencyBeginRequest, job, "audit", job_id: &job.id, job_token: job.token, inserted: true);
    log.run(inserted);
    assert!(!patched(&mut log, &job, "before the deposit"));

    replay(&mut log, &job, "deposit");
    do_step(&mut log, &job, "invoice");

    assert!(!patched(&mut log, &job, "before the arrival"));
}

#[test]
fn a_job_that_has_slept_since_cluster_version_2_knows_where_it_has_been() {
    let mut log = Log::of_version(2);
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k")]));
    let job = next(&mut log);
    do_step(&mut log, &job, "deposit");
    wait(&mut log, &job, "arrival").unwrap();
    suspend(&mut log, &job);

    log.submit(Txn::of_member(Op::RaiseVersion { to: 3 })).unwrap();
    pass(&mut log, DAY_MS);
    let job = next(&mut log);

    replay(&mut log, &job, "deposit");
    assert!(!patched(&mut log, &job, "invoice"));
    wait(&mut log, &job, "arrival").unwrap();
    assert!(patched(&mut log, &job, "survey"));
}

#[test]
fn patches_count_towards_the_names_of_a_job() {
    let (mut log, job) = started(3);
    assert!((0..100).all(|n| patched(&mut log, &job, &format!("patch-{n}"))));

    let refusal = call(&mut log, m!(JobPatchRequest, id: &job.id, token: job.token, name: "more"));

    assert!(refusal.unwrap_err().contains("already has 100"));
}

// ---- Retired steps and waits ----

#[test]
fn retiring_holds_for_one_delivery_and_stores_nothing() {
    let (mut log, job) = woken();
    for name in ["deposit", "arrival", "never begun"] {
        retire(&mut log, &job, name);
    }
    assert_eq!(wait(&mut log.fork(), &job, "departure").unwrap(), "pending");

    let job = restart(&mut log, &job);

    assert_stops(wait(&mut log, &job, "departure"), "deposit,arrival");
    assert_eq!(read(&log).unwrap().steps.len(), 1);
}

#[test]
fn a_job_can_finish_without_the_value_of_a_retired_wait() {
    let (mut log, job) = started(3);
    wait(&mut log, &job, "approval").unwrap();
    suspend(&mut log, &job);
    send(&mut log, "approval", "true");
    let job = next(&mut log);

    retire(&mut log, &job, "approval");
    ack(&mut log, &job);

    assert_eq!(state(&log), "done");
}

#[test]
fn a_retired_step_stays_unknown_for_the_cleanup() {
    let (mut log, job) = started(3);
    let settings = m!(QueueSettings, cleanup: "refunds".to_owned());
    log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
    fail_charge(&mut log, &job, How::Unknown(true));
    let job = restart(&mut log, &job);

    retire(&mut log, &job, "charge");
    do_step(&mut log, &job, "book");
    reject(&mut log, &job);

    let cleanup = receive(&mut log, "refunds").remove(0);
    let question = m!(StepOutcomeRequest, id: &cleanup.id, token: cleanup.token, name: "charge");
    let Ok(CallReply::StepOutcome(reply)) = call(&mut log, question) else { panic!() };
    assert_eq!(reply.outcome, "unknown");
}

// ---- Locks ----

#[test]
fn only_a_step_that_has_begun_before_may_be_the_first_under_a_lock() {
    let (mut log, job) = started(3);
    let under_lock = |job: &Delivery| of_step!(IdempotencyBeginRequest, job, "balance", job_id: &job.id, job_token: job.token, under_lock: "account/7");

    let refusal = begin(&mut log, under_lock(&job)).unwrap_err();
    let advice = ["inside the step", "`group`", "`around_steps`"].map(|text| refusal.find(text));
    assert!(refusal.contains("Invalid") && advice[0].is_some() && advice.is_sorted(), "{refusal}");
    assert!(read(&log).unwrap().steps.is_empty());

    let attempt = granted(&mut log, &job, "balance");
    log.run(of_step!(IdempotencyCompleteRequest, job, "balance", attempt: attempt));
    let job = restart(&mut log, &job);
    assert!(matches!(begin(&mut log, under_lock(&job)), Ok(Begun::Replay(_))));
}
