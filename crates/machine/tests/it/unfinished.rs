//! Work that may have had an effect stays until it finishes or someone decides, and a handler's
//! ordinary mistakes repeat nothing.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{
    DAY_MS, begin_charge, begin_with, call, fail_charge, granted, of_step, read, receive, started,
};
use crate::work::{Log, m};

pub(crate) const MINUTE_MS: u64 = 60_000;

pub(crate) fn pass(log: &mut Log, ms: u64) {
    log.apply(ms, Vec::new());
}

pub(crate) fn next(log: &mut Log) -> v1::DeliveredJob {
    receive(log, "q").remove(0)
}

pub(crate) fn ack(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
}

pub(crate) fn reject(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(NackRequest, id: &job.id, token: job.token, dead: true));
}

/// Fails the attempt, and delivers the job again.
pub(crate) fn restart(log: &mut Log, job: &v1::DeliveredJob) -> v1::DeliveredJob {
    log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));
    next(log)
}

pub(crate) fn do_step(log: &mut Log, job: &v1::DeliveredJob, name: &str) {
    let attempt = granted(log, job, name);
    log.run(of_step!(IdempotencyCompleteRequest, job, name, attempt: attempt));
}

fn enqueue(log: &mut Log, request: v1::EnqueueRequest) -> Result<v1::EnqueuedJob, String> {
    match call(log, request)? {
        CallReply::JobEnqueue(mut reply) => Ok(reply.jobs.remove(0)),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn enqueue_again(log: &mut Log) -> v1::EnqueuedJob {
    enqueue(log, m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k")])).unwrap()
}

fn redrive(log: &mut Log, request: v1::RedriveRequest) -> (u64, u64) {
    match call(log, v1::RedriveRequest { queue: "q".into(), ..request }) {
        Ok(CallReply::JobRedrive(reply)) => (reply.count, reply.overtaken()),
        other => panic!("{other:?}"),
    }
}

// ---- Retries that never come ----

pub(crate) fn order() -> v1::IdempotencyBeginRequest {
    m!(IdempotencyBeginRequest, key: "order", on_unknown: OnUnknown::Retry, retention_ms: MINUTE_MS)
}

pub(crate) fn begin(log: &mut Log, request: v1::IdempotencyBeginRequest) -> Result<Begun, String> {
    match call(log, request)? {
        CallReply::IdempotencyBegin(reply) => Ok(reply.result.unwrap()),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn crash_in(log: &mut Log, request: v1::IdempotencyBeginRequest) {
    assert!(matches!(begin(log, request), Ok(Begun::Granted(_))));
    pass(log, MINUTE_MS);
}

fn state_of_order(log: &Log) -> Option<&'static str> {
    let record =
        log.machine.idempotency_record(NamespaceId::DEFAULT, &RecordName::new("", "order"));
    record?.state_at(log.machine.stamp())
}

#[test]
fn an_attempt_that_nobody_repeats_is_reported_and_kept() {
    let mut log = Log::current();
    crash_in(&mut log, order());

    pass(&mut log, 15 * MINUTE_MS - 1);
    assert_eq!((state_of_order(&log), log.machine.unknown_outcomes()), (Some("abandoned"), 0));

    let mut log = log.fork();
    pass(&mut log, 1);
    assert_eq!(log.machine.unknown_outcomes(), 1);
    pass(&mut log, 400 * DAY_MS);
    assert_eq!(state_of_order(&log), Some("needs-reconcile"));
}

#[test]
fn a_late_retry_needs_no_decision_and_keeps_the_doubt() {
    let mut reported = Log::current();
    crash_in(&mut reported, order());
    pass(&mut reported, 60 * MINUTE_MS);

    for how in [How::NothingRan(true), How::Retryable(true), How::Unknown(true)] {
        let mut log = reported.fork();
        let Ok(Begun::Granted(late)) = begin(&mut log, order()) else { panic!() };
        assert!(late.after_unknown && log.machine.unknown_outcomes() == 0);

        log.run(m!(IdempotencyFailRequest, key: "order", attempt: late.attempt, how: how));
        pass(&mut log, 60 * MINUTE_MS);
        assert_eq!(log.machine.unknown_outcomes(), 1);
        assert!(matches!(begin(&mut log, order()), Ok(Begun::Granted(_))));
    }

    let careful = v1::IdempotencyBeginRequest { on_unknown: OnUnknown::Ask.into(), ..order() };
    assert!(begin(&mut reported, careful).unwrap_err().contains("NeedsReconcile"));
}

#[test]
fn an_interrupted_webhook_expires_without_a_report() {
    let mut log = Log::current();
    crash_in(&mut log, v1::IdempotencyBeginRequest { webhook: true, ..order() });

    pass(&mut log, DAY_MS);

    assert_eq!((state_of_order(&log), log.machine.unknown_outcomes()), (None, 0));
}

#[test]
fn the_work_of_a_job_is_reported_once_that_job_cannot_repeat_it() {
    let (mut log, job) = started(3);
    begin_charge(&mut log, &job);
    crash_in(&mut log, v1::IdempotencyBeginRequest { parent_job: job.id.clone(), ..order() });

    pass(&mut log, DAY_MS);
    assert_eq!((state_of_order(&log), log.machine.unknown_outcomes()), (Some("abandoned"), 0));

    let job = next(&mut log);
    reject(&mut log, &job);
    pass(&mut log, 15 * MINUTE_MS);
    assert_eq!(log.machine.unknown_outcomes(), 2);
}

/// A cluster of version 1, in which `before` has happened before the upgrade.
fn upgraded_after(before: impl FnOnce(&mut Log)) -> Log {
    let mut log = Log::of_version(1);
    before(&mut log);

    let mut log = log.fork();
    log.submit(Txn::of_member(Op::RaiseVersion { to: 2 })).unwrap();
    log
}

#[test]
fn what_was_unfinished_before_an_upgrade_stays_too() {
    let mut log = upgraded_after(|log| {
        enqueue_again(log);
        let job = next(log);
        do_step(log, &job, "charge");
        reject(log, &job);
        crash_in(log, order());
    });

    pass(&mut log, 400 * DAY_MS);

    assert_eq!(state_of_order(&log), Some("needs-reconcile"));
    assert_eq!(read(&log).unwrap().state, "dead");
}

#[test]
fn a_cluster_of_version_1_gets_no_field_that_its_old_members_lack() {
    let adapted = |op: Op, version| {
        let mut txn = Txn::of(op);
        txn.adapt_to(version);
        txn
    };
    let requests: [(Op, Op); 3] = [
        (
            m!(IdempotencyBeginRequest, webhook: true, inserted: true).into(),
            m!(IdempotencyBeginRequest).into(),
        ),
        (m!(JobWaitRequest, resume_only: true).into(), m!(JobWaitRequest).into()),
        (m!(RedriveRequest, include_overtaken: true).into(), m!(RedriveRequest).into()),
    ];

    for (new, old) in requests {
        assert_eq!(adapted(new.clone(), 1), Txn::of(old));
        assert_eq!(adapted(new.clone(), 2), Txn::of(new));
    }
    assert_eq!(adapted(m!(RedriveRequest, steps_changed: true).into(), 1).version_needed(), 2);
}

// ---- Dead jobs ----

pub(crate) fn dead_after(work: impl FnOnce(&mut Log, &v1::DeliveredJob)) -> Log {
    let (mut log, job) = started(3);
    work(&mut log, &job);
    reject(&mut log, &job);
    log
}

fn charged_and_dead() -> Log {
    dead_after(|log, job| do_step(log, job, "charge"))
}

fn set_dead_retention(log: &mut Log, ms: u64) {
    log.run(
        m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, dead_retention_ms: ms)),
    );
}

#[test]
fn a_dead_job_with_a_done_or_unknown_step_stays_with_its_key() {
    let unknown = dead_after(|log, job| fail_charge(log, job, How::Unknown(true)));

    for mut log in [charged_and_dead(), unknown] {
        assert_eq!(read(&log).unwrap().remaining_ms, 0);
        for _ in 0..100 {
            pass(&mut log, DAY_MS);
            assert!(enqueue_again(&mut log).duplicate);
        }

        assert_eq!(redrive(&mut log, m!(RedriveRequest)), (1, 0));
        assert_eq!(read(&log).unwrap().steps.len(), 1);
    }
}

#[test]
fn a_dead_job_without_an_effect_expires() {
    let declined = dead_after(|log, job| fail_charge(log, job, How::Final(m!(IdempotencyResult))));
    let refused = dead_after(|log, job| fail_charge(log, job, How::Retryable(true)));

    for mut log in [dead_after(|_, _| ()), declined, refused] {
        assert_eq!(read(&log).unwrap().remaining_ms, 14 * DAY_MS);
        pass(&mut log, 22 * DAY_MS);
        assert!(!enqueue_again(&mut log).duplicate);
    }
}

#[test]
fn a_queue_that_sets_its_own_retention_lets_every_dead_job_expire() {
    let mut log = charged_and_dead();
    set_dead_retention(&mut log, 14 * DAY_MS);
    let mut reset = log.fork();
    set_dead_retention(&mut reset, 0);

    for (mut log, dead) in [(log.fork(), 0), (reset, 1)] {
        pass(&mut log, 14 * DAY_MS);
        assert_eq!(log.machine.job_counts().dead(), dead);
    }
}

#[test]
fn settings_that_are_written_back_let_no_dead_job_expire() {
    let mut log = charged_and_dead();
    let Ok(CallReply::QueueConfigure(reply)) =
        call(&mut log, m!(QueueConfigureRequest, queue: "q"))
    else {
        panic!()
    };

    log.run(m!(QueueConfigureRequest, queue: "q", settings: reply.settings));

    assert_eq!(read(&log).unwrap().remaining_ms, 0);
}

#[test]
fn a_dead_job_stays_until_its_cleanup_is_done() {
    let (mut log, job) = started(3);
    log.run(m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, cleanup: "undo".to_owned())));
    do_step(&mut log, &job, "charge");
    reject(&mut log, &job);
    let cleanup = receive(&mut log, "undo").remove(0);
    let [mut cleaned, mut failed] = [(); 2].map(|()| log.fork());

    ack(&mut cleaned, &cleanup);
    reject(&mut failed, &cleanup);
    for log in [&mut cleaned, &mut failed] {
        pass(log, 400 * DAY_MS);
    }

    assert!(read(&cleaned).is_err());
    assert_eq!(failed.machine.job_counts().dead(), 2);
}

#[test]
fn deleting_a_queue_with_a_charged_job_needs_force() {
    let (mut asleep, job) = started(3);
    do_step(&mut asleep, &job, "charge");
    asleep.run(m!(JobWaitRequest, id: &job.id, token: job.token, name: "week", timeout_ms: DAY_MS, sleep: true));
    asleep.run(m!(JobReleaseRequest, id: &job.id, token: job.token, suspend: true));
    let states = JOB_STATES.map(str::to_owned);
    let delete = m!(PurgeRequest, queue: "q", confirm: "q", remove: true, states: states);

    for mut log in [charged_and_dead(), asleep] {
        // More jobs than one call deletes come first.
        for _ in 0..11 {
            log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, delay_ms: DAY_MS); 100]));
        }
        assert!(call(&mut log, delete.clone()).unwrap_err().contains("force the deletion"));
        log.run(v1::PurgeRequest { force: true, ..delete.clone() });
    }
    dead_after(|_, _| ()).run(delete);
}

// ---- What a job shows ----

#[test]
fn a_done_job_keeps_the_message_of_a_failed_step() {
    let (mut log, job) = started(3);
    fail_charge(&mut log, &job, How::Final(m!(IdempotencyResult, body: "card declined")));

    ack(&mut log, &job);

    assert_eq!(read(&log.fork()).unwrap().steps[0].error(), "card declined");
}

#[test]
fn a_running_job_keeps_the_reason_for_its_cancellation() {
    let (mut log, job) = started(3);
    log.run(m!(JobCancelRequest, id: &job.id, reason: "fraud"));
    let ends: [Op; 2] = [
        m!(NackRequest, id: &job.id, token: job.token).into(),
        m!(JobCancelRequest, id: &job.id, force: true).into(),
    ];

    for end in ends {
        let mut log = log.fork();
        log.run(end);
        assert_eq!(read(&log).unwrap().reason, "fraud");
    }
}

#[test]
fn a_job_shows_the_last_values_that_it_has_dropped() {
    let (mut log, job) = started(3);
    let send = |log: &mut Log, name: &str, value: &str| {
        log.run(m!(JobSendRequest, id: &job.id, name: name, value: value));
        let dropped = read(&log.fork()).unwrap().dropped_values;
        Vec::from_iter(dropped.iter().map(|it| format!("{} {} {}", it.name, it.outcome, it.value)))
    };

    send(&mut log, "paid", "30");
    assert!(send(&mut log, "paid", "30").is_empty());
    send(&mut log, "paid", "31");
    ack(&mut log, &job);
    send(&mut log, "shipped", "true");
    assert_eq!(send(&mut log, "shipped", "true"), ["paid conflict 31", "shipped too-late true"]);

    let sizes = (0..20).map(|number| send(&mut log, "late", &number.to_string()).len());
    assert_eq!(sizes.max(), Some(8));
}

// ---- Handlers ----

#[test]
fn a_wait_that_may_only_resume_does_not_begin() {
    let (mut log, job) = started(3);
    let mut wait = |resume_only: bool| {
        let wait = m!(JobWaitRequest, id: &job.id, token: job.token, name: "paid", timeout_ms: DAY_MS, resume_only: resume_only);
        match call(&mut log, wait) {
            Ok(CallReply::JobWait(reply)) => reply.state,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(
        [true, true, false, true].map(&mut wait),
        ["not-begun", "not-begun", "pending", "pending"]
    );
}

pub(crate) fn try_step(log: &mut Log, job: &v1::DeliveredJob, name: &str) -> Result<Begun, String> {
    begin_with(log, job, name, OnUnknown::Ask)
}

/// A job whose handler has renamed its step `charge` to `pay`.
fn stopped_after(charge: impl FnOnce(&mut Log, &v1::DeliveredJob)) -> Log {
    let (mut log, job) = started(3);
    charge(&mut log, &job);
    let job = restart(&mut log, &job);

    let refusal = try_step(&mut log, &job, "pay").unwrap_err();
    assert!(refusal.contains("InFlight") && refusal.contains("unreplayed"), "{refusal}");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));
    log.fork()
}

#[test]
fn a_renamed_step_stops_its_job_without_using_an_attempt() {
    let done = stopped_after(|log, job| do_step(log, job, "charge"));
    let unknown = stopped_after(|log, job| fail_charge(log, job, How::Unknown(true)));

    for log in [done, unknown] {
        let job = read(&log).unwrap();
        assert_eq!(
            (&*job.state, job.reason_code(), job.attempt),
            ("needs-decision", "steps-changed", 1)
        );
        assert_eq!((job.waiting_for, job.steps.len()), (vec!["charge".to_owned()], 1));
        assert_eq!(log.machine.job_counts().stopped, 1);
    }
}

#[test]
fn a_stopped_job_goes_on_with_the_old_name_or_by_a_decision() {
    let mut restored = stopped_after(|log, job| do_step(log, job, "charge"));
    let mut accepted = restored.fork();

    pass(&mut restored, 10 * MINUTE_MS);
    let job = next(&mut restored);
    assert!(matches!(try_step(&mut restored, &job, "charge"), Ok(Begun::Replay(_))));
    do_step(&mut restored, &job, "ship");

    assert_eq!(redrive(&mut accepted, m!(RedriveRequest)), (0, 0));
    assert_eq!(redrive(&mut accepted, m!(RedriveRequest, steps_changed: true)), (1, 0));
    pass(&mut accepted, 1);
    let job = next(&mut accepted);
    do_step(&mut accepted, &job, "pay");

    assert_eq!([restored, accepted].map(|log| log.machine.job_counts().stopped), [0, 0]);
}

#[test]
fn an_inserted_step_stops_no_job_even_after_a_rollback() {
    let (mut log, job) = started(9);
    do_step(&mut log, &job, "charge");

    let job = restart(&mut log, &job);
    let audit = of_step!(IdempotencyBeginRequest, job, "audit", job_id: &job.id, job_token: job.token, inserted: true);
    let Ok(Begun::Granted(audit)) = begin(&mut log, audit) else { panic!() };
    log.run(of_step!(IdempotencyCompleteRequest, job, "audit", attempt: audit.attempt));

    let mut log = log.fork();
    let job = restart(&mut log, &job);
    assert!(try_step(&mut log, &job, "pay").is_err());
    assert!(matches!(try_step(&mut log, &job, "charge"), Ok(Begun::Replay(_))));
    do_step(&mut log, &job, "ship");
}

#[test]
fn a_step_counts_as_replayed_even_if_its_begin_is_refused() {
    let (mut log, job) = started(3);
    let attempt = granted(&mut log, &job, "charge");
    log.run(
        of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: How::Unknown(true)),
    );
    let job = restart(&mut log, &job);

    assert!(try_step(&mut log, &job, "charge").unwrap_err().contains("NeedsReconcile"));
    let settled = Decision::Complete(m!(IdempotencyResult, body: "30"));
    log.run(of_step!(IdempotencyReconcileRequest, job, "charge", decision: settled));

    do_step(&mut log, &job, "ship");
}

#[test]
fn a_skipped_step_without_an_effect_stops_nothing() {
    let (mut log, job) = started(3);
    fail_charge(&mut log, &job, How::Retryable(true));

    let job = restart(&mut log, &job);

    do_step(&mut log, &job, "pay");
}

#[test]
fn a_cleanup_cannot_rule_out_the_work_of_a_failed_job_without_steps() {
    let outcome_after = |end: fn(&mut Log, &v1::DeliveredJob)| {
        let (mut log, job) = started(2);
        let settings = m!(QueueSettings, cleanup: "undo".to_owned());
        log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
        end(&mut log, &job);

        let cleanup = receive(&mut log, "undo").remove(0);
        let question = m!(StepOutcomeRequest, id: cleanup.id, token: cleanup.token, name: "pay");
        match call(&mut log, question) {
            Ok(CallReply::StepOutcome(reply)) => reply.outcome,
            other => panic!("{other:?}"),
        }
    };
    let fail_and_reject = |log: &mut Log, job: &v1::DeliveredJob| {
        let job = restart(log, job);
        reject(log, &job);
    };
    let crash_and_cancel = |log: &mut Log, job: &v1::DeliveredJob| {
        pass(log, MINUTE_MS);
        log.run(m!(JobCancelRequest, id: &job.id));
    };

    assert_eq!(outcome_after(fail_and_reject), "unknown");
    assert_eq!(outcome_after(crash_and_cancel), "unknown");
    assert_eq!(outcome_after(reject), "no-effect");
}

/// Starts work under keys that derive from the job's effect key, and outlast the job's own.
pub(crate) fn start_children(log: &mut Log, parent: &v1::DeliveredJob) -> [Result<(), String>; 3] {
    let key = format!("{}-seller-7", parent.effect_key);
    let month = 30 * DAY_MS;
    let payout = m!(NewJob, key: &key, key_retention_ms: month);
    let calls: [Op; 3] = [
        m!(EnqueueRequest, queue: "payouts", jobs: [payout], parent_job: &parent.id).into(),
        m!(IdempotencyOnceRequest, key: &key, parent_job: &parent.id).into(),
        m!(ReserveRequest, pool: "seats", quantity: 1u64, confirm: true, key: &key, key_retention_ms: month, parent_job: &parent.id).into(),
    ];
    calls.map(|op| call(log, op).map(drop))
}

#[test]
fn a_later_parent_cannot_take_the_children_of_a_done_one_for_its_own() {
    let (mut done, first) = started(3);
    done.run(m!(PoolCreateRequest, name: "seats", capacity: 9u64));
    for _ in 0..2 {
        assert_eq!(start_children(&mut done, &first), [Ok(()), Ok(()), Ok(())]);
    }
    let mut cancelled = done.fork();
    ack(&mut done, &first);
    cancelled.run(m!(JobCancelRequest, id: &first.id, force: true));

    for (mut log, continues) in [(done.fork(), false), (cancelled.fork(), true)] {
        pass(&mut log, 8 * DAY_MS);
        enqueue_again(&mut log);
        let second = next(&mut log);

        for started in start_children(&mut log, &second) {
            assert_eq!(started.is_ok(), continues);
            assert!(started.err().is_none_or(|refusal| refusal.contains("an earlier job")));
        }
    }
}

#[test]
fn a_parent_that_fails_gains_no_right_to_the_children_of_a_done_one() {
    let (mut log, first) = started(3);
    let pay = |log: &mut Log, parent: &v1::DeliveredJob, seller: &str| {
        let key = format!("{}-{seller}", parent.effect_key);
        let payout = m!(NewJob, key: key, key_retention_ms: 90 * DAY_MS);
        enqueue(log, m!(EnqueueRequest, queue: "payouts", jobs: [payout], parent_job: &parent.id))
            .is_ok()
    };
    assert!(pay(&mut log, &first, "ada"));
    ack(&mut log, &first);

    // Each job is cancelled, and the next one continues the work of all since the done one.
    for seller in ["bob", "cy", "dan"] {
        pass(&mut log, 22 * DAY_MS); // The key of a job that was dead lasts for 21 days.
        enqueue_again(&mut log);
        let parent = next(&mut log);
        assert!(pay(&mut log, &parent, seller) && pay(&mut log, &parent, "bob"));
        assert!(!pay(&mut log, &parent, "ada"));

        reject(&mut log, &parent);
        redrive(&mut log, m!(RedriveRequest));
        let parent = next(&mut log);
        assert!(pay(&mut log, &parent, "bob") && !pay(&mut log, &parent, "ada"));
        log.run(m!(JobCancelRequest, id: &parent.id, force: true));
    }
}

// ---- Groups ----

fn with_three_jobs_in_a_group() -> Log {
    let mut log = Log::current();
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, group: "price-7"); 3]));
    log
}

#[test]
fn a_bulk_redrive_skips_a_job_that_its_group_has_overtaken() {
    let mut log = with_three_jobs_in_a_group();
    let first = next(&mut log);
    reject(&mut log, &first);

    let second = next(&mut log);
    assert_eq!(redrive(&mut log, m!(RedriveRequest)), (0, 1));
    ack(&mut log, &second);
    let third = next(&mut log);
    reject(&mut log, &third);
    pass(&mut log, 2 * DAY_MS);

    assert_eq!(redrive(&mut log.fork(), m!(RedriveRequest)), (1, 1));
    assert_eq!(redrive(&mut log.fork(), m!(RedriveRequest, include_overtaken: true)), (2, 0));
    let named = m!(RedriveRequest, ids: [first.id]);
    let selected = v1::RedriveRequest { require_read: true, ..named.clone() };
    assert_eq!(redrive(&mut log.fork(), named), (1, 0));
    assert_eq!(redrive(&mut log.fork(), selected), (0, 1));
}

#[test]
fn a_group_whose_jobs_have_all_died_is_redriven_in_its_order() {
    let mut log = with_three_jobs_in_a_group();
    let run_all = |log: &mut Log| {
        [(); 3].map(|()| {
            let job = next(log);
            reject(log, &job);
            job.id
        })
    };
    let order = run_all(&mut log);

    assert_eq!(redrive(&mut log, m!(RedriveRequest)), (3, 0));

    assert_eq!(run_all(&mut log), order);
}
