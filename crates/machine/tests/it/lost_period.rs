//! The hold after a restore decides nothing, and its operator can repair the lost period.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::holds::{add_backups, restored, resume, roll_back};
use crate::job_steps::{DAY_MS, begin_with, call, granted, of_step, receive, started};
use crate::job_waits::{for_a_day, send, state, suspend, try_wait};
use crate::unfinished::{ack, begin, do_step, enqueue_again, next, pass, restart};
use crate::work::{Log, m, session};

const HOUR_MS: u64 = 3_600_000;

/// A cluster whose queue `q` has this job, and a cleanup queue.
fn with_job(job: v1::NewJob) -> Log {
    let mut log = Log::current();
    let settings = m!(QueueSettings, cleanup: "cleanups".to_owned());
    log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
    log.run(m!(EnqueueRequest, queue: "q", jobs: [v1::NewJob { key: "k".into(), ..job }]));
    log
}

fn with_empty_queue() -> Log {
    let mut log = Log::current();
    log.run(m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings)));
    log
}

/// The cluster is lost, and restored this much later.
fn restored_after(log: &mut Log, lost_ms: u64) -> Log {
    log.wall.0 += lost_ms;
    log.leaderless_ms += lost_ms;
    restored(log, true)
}

/// Marks the key `k`, and returns the numbers of unfinished, added, ended and missing keys.
fn mark(log: &mut Log, request: v1::BackupMarkDoneRequest) -> [usize; 4] {
    match call(log, v1::BackupMarkDoneRequest { keys: vec!["k".into()], ..request }) {
        Ok(CallReply::BackupMarkDone(it)) => {
            [it.unfinished as usize, it.added as usize, it.ended as usize, it.missing.len()]
        }
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, code: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(code)), "{result:?}");
}

// ---- The hold ----

#[test]
fn a_job_expires_or_times_out_only_at_the_resume() {
    let mut running = with_job(m!(NewJob, max_attempts: 1u32));
    next(&mut running);

    for (mut backup, before) in
        [(with_job(m!(NewJob, ttl_ms: 10u64)), "ready"), (running, "leased")]
    {
        let mut log = restored(&mut backup, true);
        pass(&mut log, DAY_MS);
        assert_eq!((&*state(&log), log.machine.next_deadline(0)), (before, None));

        resume(&mut log);

        assert_eq!(state(&log), "dead");
        assert_eq!((receive(&mut log, "q").len(), receive(&mut log, "cleanups").len()), (0, 1));
    }
}

#[test]
fn no_job_is_delivered_until_all_deadlines_of_the_hold_have_applied() {
    let mut backup = Log::current();
    for _ in 0..25 {
        backup.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, ttl_ms: 10u64); 100]));
    }
    backup.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k")]));
    let mut log = restored(&mut backup, true);
    pass(&mut log, DAY_MS);
    log.run(m!(ReceiveRequest, queues: ["q".into()], wait_ms: 20_000u64, max: 100u32));

    resume(&mut log);
    log = log.fork();
    assert_eq!(log.machine.counts().waiters, 1);
    while log.machine.next_deadline(0).is_some_and(|due| due <= log.machine.stamp()) {
        pass(&mut log, 0);
    }

    let count = |name| JOB_STATES.iter().position(|it| *it == name).unwrap();
    let states = log.machine.job_counts().states;
    assert_eq!((states[count("leased")], states[count("dead")]), (1, 2_500));
}

#[test]
fn no_report_or_cancellation_starts_a_cleanup_during_the_hold() {
    let mut backup = with_job(m!(NewJob, max_attempts: 1u32));
    let job = next(&mut backup);
    let mut log = restored(&mut backup, true);

    let ends: [Op; 2] = [
        m!(NackRequest, id: &job.id, token: job.token).into(),
        m!(JobCancelRequest, id: &job.id, force: true).into(),
    ];
    for end in ends {
        assert_refused(call(&mut log, end), "AwaitingResume");
    }

    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
    assert_eq!(state(&log), "done");
}

#[test]
fn a_value_that_is_sent_during_the_hold_wins_if_its_deadline_lies_after_the_restore() {
    for (lost_ms, outcome, seen) in [(HOUR_MS, "stored", "1"), (DAY_MS, "too-late", "timed-out")] {
        let (mut backup, job) = started(1);
        try_wait(&mut backup, for_a_day(&job, "paid")).unwrap();
        suspend(&mut backup, &job);
        let mut log = restored_after(&mut backup, lost_ms);
        pass(&mut log, 2 * DAY_MS);

        assert_eq!(send(&mut log, "paid", "1"), outcome);

        resume(&mut log);
        let job = next(&mut log);
        assert_eq!(try_wait(&mut log, for_a_day(&job, "paid")).unwrap(), seen);
    }
}

#[test]
fn a_call_that_names_unknown_work_is_only_refused_for_good_after_the_resume() {
    let mut backup = Log::current();
    backup.run(m!(PoolCreateRequest, name: "p", capacity: 9u64));
    backup.run(m!(ReserveRequest, pool: "p", quantity: 2u64, key: "known"));
    let mut log = restored(&mut backup, true);
    let calls: [Op; 7] = [
        m!(ReservationConfirmRequest, pool: "p", key: "lost", quantity: 2u64).into(),
        m!(ReservationConfirmRequest, pool: "p", id: 7u64, token: 7u64).into(),
        m!(ReservationConfirmRequest, pool: "lost", key: "lost", quantity: 2u64).into(),
        m!(ReservationExtendRequest, pool: "p", key: "lost").into(),
        m!(PoolReturnRequest, name: "p", key: "lost", refund: "r", quantity: 1u64).into(),
        m!(JobSendRequest, queue: "q", key: "lost", name: "paid", value: "1").into(),
        m!(JobCancelRequest, queue: "q", key: "lost").into(),
    ];

    for op in calls.clone() {
        assert_refused(call(&mut log, op), "AwaitingResume");
    }
    log.run(m!(ReservationConfirmRequest, pool: "p", key: "known", quantity: 2u64));

    resume(&mut log);
    for op in calls {
        assert!(!call(&mut log, op).unwrap_err().contains("AwaitingResume"));
    }
}

#[test]
fn restores_without_a_resume_have_one_lost_period() {
    let mut log = add_backups(Log::current(), &["b"]);
    log.wall = WallTime(1_000);
    roll_back(&mut log);

    for _ in 0..3 {
        log = restored_after(&mut log, HOUR_MS);
        let loss = log.machine.uncompared_loss();
        assert_eq!((loss.from, loss.has_rollback), (Some(WallTime(1_000)), true));
        assert_eq!(log.machine.lost_until(), log.wall);
    }

    resume(&mut log);
    assert_eq!(log.machine.uncompared_loss(), UncomparedLoss::default());
}

#[test]
fn locks_wait_after_an_accepted_loss() {
    let mut log = add_backups(Log::current(), &["b"]);
    roll_back(&mut log);
    log.run(m!(BackupAcceptLossRequest));
    log.run(session(SessionId(1)));
    let acquire = m!(LockAcquireRequest, name: "l", session: 1u64);

    pass(&mut log, RESTORED_LOCK_WAIT_MS - 1);
    assert_refused(call(&mut log, acquire.clone()), "after a restore");

    pass(&mut log, 1);
    log.run(acquire);
}

#[test]
fn a_clone_with_unfinished_work_is_only_resumed_by_force() {
    let mut interrupted = Log::current();
    begin(&mut interrupted, m!(IdempotencyBeginRequest, key: "k")).unwrap();
    let backups = [
        (Log::current(), None),
        (with_job(m!(NewJob)), Some("jobs: 1, unknown outcomes: 0")),
        (interrupted, Some("jobs: 0, unknown outcomes: 1")),
    ];

    for (mut log, refusal) in backups {
        log.machine.restore_and_hold(Revision(1 << 30), Some((2, [2; 16]))).unwrap();
        let mut log = log.fork();
        assert!(receive(&mut log, "q").is_empty());

        if let Some(refusal) = refusal {
            assert_refused(call(&mut log, m!(RestoreConfigureRequest, resume: true)), refusal);
        }
        log.run(m!(RestoreConfigureRequest, resume: true, force: refusal.is_some()));
        assert!(!log.machine.holds_work());
    }
}

// ---- Marks ----

fn request(scope: &str, content: &'static str) -> v1::IdempotencyBeginRequest {
    let fingerprint = m!(Fingerprint, algorithm: "sha256", digest: content);
    m!(IdempotencyBeginRequest, scope: scope, key: "k", fingerprint: fingerprint)
}

#[test]
fn a_marked_key_never_runs_whatever_its_request_and_even_from_a_file() {
    for (has_begun, is_archived) in [(false, false), (false, true), (true, false)] {
        let mut backup = Log::current();
        if is_archived {
            let one_per_file = Op::SetLimit { limit: Limit::RecordsPerFile, value: 1 };
            backup.submit(Txn::of_member(one_per_file)).unwrap();
        }
        if has_begun {
            begin(&mut backup, request("pay", "first")).unwrap();
        }
        let mut log = restored(&mut backup, true);

        let counts = mark(&mut log, m!(BackupMarkDoneRequest, scope: "pay"));
        assert_eq!(counts, [has_begun.into(), (!has_begun).into(), 0, 0]);
        assert_eq!(mark(&mut log, m!(BackupMarkDoneRequest, scope: "pay")), [0, 0, 1, 0]);
        assert_eq!(log.machine.archived_records(), u64::from(is_archived));

        resume(&mut log);
        assert_refused(begin(&mut log, request("pay", "other")), "ResultNotRetained");
        assert!(matches!(begin(&mut log, request("mail", "other")), Ok(Begun::Granted(_))));
    }
}

#[test]
fn a_marked_request_runs_in_no_scope_of_its_service() {
    let mut log = restored(&mut Log::current(), true);
    let one_per_file = Op::SetLimit { limit: Limit::RecordsPerFile, value: 1 };
    log.submit(Txn::of_member(one_per_file)).unwrap();
    mark(&mut log, m!(BackupMarkDoneRequest, service: "shop"));
    log.run(m!(BackupMarkDoneRequest, service: "a", keys: ["other".to_owned()]));
    resume(&mut log);
    pass(&mut log, 29 * DAY_MS);

    for scope in ["shop ada POST /orders", "gate shop example.com%20bob POST /orders", "sha256:0f"]
    {
        let webhook = v1::IdempotencyBeginRequest { webhook: true, ..request(scope, "order") };
        assert!(matches!(begin(&mut log, webhook), Ok(Begun::Replay(_))));
        assert_refused(begin(&mut log, request(scope, "order")), "ResultNotRetained");
    }
    for scope in ["shop", "shop2 ada POST /orders", "bank shop POST /orders"] {
        assert!(matches!(begin(&mut log, request(scope, "order")), Ok(Begun::Granted(_))));
    }
}

#[test]
fn a_marked_job_is_done_without_a_cleanup_and_its_key_matches_any_payload() {
    let mut running = with_job(m!(NewJob, max_attempts: 1u32));
    next(&mut running);

    for (mut backup, counts) in [(running, [1, 0, 0, 0]), (with_empty_queue(), [0, 1, 0, 0])] {
        let mut log = restored(&mut backup, true);
        assert_eq!(mark(&mut log, m!(BackupMarkDoneRequest, queue: "q")), counts);
        assert_eq!(mark(&mut log, m!(BackupMarkDoneRequest, queue: "q")), [0, 0, 1, 0]);
        pass(&mut log, HOUR_MS);
        resume(&mut log);

        assert_eq!(enqueue_again(&mut log).state(), "done");
        assert!(receive(&mut log, "q").is_empty() && receive(&mut log, "cleanups").is_empty());
    }
}

#[test]
fn an_id_marks_no_job_of_another_queue() {
    let (mut backup, job) = started(1);
    let mut log = restored(&mut backup, true);

    let of_other = m!(BackupMarkDoneRequest, queue: "other", by_id: true, keys: [job.id.clone()]);
    assert_refused(call(&mut log, of_other.clone()), "NotFound");
    log.run(m!(QueueConfigureRequest, queue: "other", settings: m!(QueueSettings)));
    log.run(of_other);
    assert_eq!(state(&log), "leased");

    log.run(m!(BackupMarkDoneRequest, queue: "q", by_id: true, keys: [job.id]));
    assert_eq!(state(&log), "done");
}

// ---- Jobs that may have begun ----

/// The first delivery of a job that a restore has lost, and that the operator has added again.
fn repaired(job: v1::NewJob, lost_ms: u64) -> (Log, v1::DeliveredJob) {
    let mut backup = Log { wall: WallTime(DAY_MS), ..Log::current() };
    pass(&mut backup, 1);
    let mut log = restored_after(&mut backup, lost_ms);

    log.run(m!(EnqueueRequest, queue: "q", repair: true, jobs: [job]));
    assert!(receive(&mut log, "q").is_empty());
    resume(&mut log);
    let job = next(&mut log);
    (log, job)
}

#[test]
fn each_step_of_a_repaired_job_needs_a_decision() {
    let (mut log, job) = repaired(m!(NewJob, key: "k"), HOUR_MS);
    for policy in [OnUnknown::Ask, OnUnknown::Skip] {
        assert_refused(begin_with(&mut log, &job, "mail", policy), "NeedsReconcile");
    }
    assert_eq!(log.machine.unknown_outcomes(), 1);

    log.run(of_step!(IdempotencyReconcileRequest, job, "mail", decision: Decision::Release(true)));
    let attempt = granted(&mut log, &job, "mail");
    log.run(
        of_step!(IdempotencyFailRequest, job, "mail", attempt: attempt, how: How::Retryable(true)),
    );
    let job = restart(&mut log, &job);
    do_step(&mut log, &job, "mail");

    assert_refused(begin_with(&mut log, &job, "sms", OnUnknown::Ask), "NeedsReconcile");
}

#[test]
fn retry_repeats_a_lost_step_only_under_its_old_effect_key_and_within_its_period() {
    for (key, lost_ms, repeats) in
        [("k", HOUR_MS, true), ("k", DAY_MS, false), ("", HOUR_MS, false)]
    {
        let (mut log, job) = repaired(m!(NewJob, key: key), lost_ms);

        match begin_with(&mut log, &job, "charge", OnUnknown::Retry) {
            Ok(Begun::Granted(grant)) if repeats => {
                let (mut original, first) = started(1);
                let first = begin_with(&mut original, &first, "charge", OnUnknown::Retry);
                assert!(
                    matches!(first, Ok(Begun::Granted(it)) if it.effect_key == grant.effect_key)
                );
            }
            refusal => {
                assert!(!repeats);
                assert_refused(refusal, "NeedsReconcile");
            }
        }
    }
}

#[test]
fn a_job_that_got_further_replays_its_steps_and_doubts_the_next_even_after_a_sleep() {
    let (mut backup, job) = started(9);
    do_step(&mut backup, &job, "charge");
    let sleep = |job: &_| v1::JobWaitRequest { sleep: true, ..for_a_day(job, "cool-off") };
    try_wait(&mut backup, sleep(&job)).unwrap();
    suspend(&mut backup, &job);
    let mut log = restored_after(&mut backup, HOUR_MS);

    assert_eq!(mark(&mut log, m!(BackupMarkDoneRequest, queue: "q", partly: true)), [1, 0, 0, 0]);
    resume(&mut log);
    pass(&mut log, DAY_MS);

    let job = next(&mut log);
    assert!(matches!(begin_with(&mut log, &job, "charge", OnUnknown::Ask), Ok(Begun::Replay(_))));
    try_wait(&mut log, sleep(&job)).unwrap();
    assert_refused(begin_with(&mut log, &job, "mail", OnUnknown::Ask), "NeedsReconcile");
}

#[test]
fn retry_repeats_no_lost_step_that_a_patch_may_have_renamed() {
    let (mut log, job) = repaired(m!(NewJob, key: "k"), HOUR_MS);

    log.run(m!(JobPatchRequest, id: &job.id, token: job.token, name: "rename"));

    assert_refused(begin_with(&mut log, &job, "pay", OnUnknown::Retry), "NeedsReconcile");
}

#[test]
fn the_key_of_a_repaired_job_matches_the_retry_of_its_producer() {
    let (mut log, job) = repaired(m!(NewJob, key: "k", payload: "{ }"), HOUR_MS);
    assert!(enqueue_again(&mut log).duplicate);

    ack(&mut log, &job);
    assert!(enqueue_again(&mut log).duplicate);
}

#[test]
fn a_lost_cleanup_is_repaired_through_its_job_and_doubts_its_own_steps() {
    let mut log = restored(&mut with_job(m!(NewJob)), true);
    log.run(m!(QueueConfigureRequest, queue: "cleanups", settings: m!(QueueSettings)));
    let of_cleanup: [Op; 2] = [
        m!(BackupMarkDoneRequest, queue: "cleanups", keys: ["k".to_owned()]).into(),
        m!(EnqueueRequest, queue: "cleanups", repair: true, jobs: [m!(NewJob, key: "k")]).into(),
    ];
    for op in of_cleanup {
        assert_refused(call(&mut log, op), "mark it as partly done, and cancel it");
    }

    mark(&mut log, m!(BackupMarkDoneRequest, queue: "q", partly: true));
    log.run(m!(JobCancelRequest, queue: "q", key: "k"));
    resume(&mut log);

    assert!(receive(&mut log, "q").is_empty());
    let cleanup = receive(&mut log, "cleanups").remove(0);
    assert_refused(begin_with(&mut log, &cleanup, "refund", OnUnknown::Ask), "NeedsReconcile");
}

#[test]
fn a_job_that_is_lost_entirely_cannot_be_marked_as_partly_done() {
    let mut log = restored(&mut with_empty_queue(), true);

    assert_eq!(mark(&mut log, m!(BackupMarkDoneRequest, queue: "q", partly: true)), [0, 0, 0, 1]);

    resume(&mut log);
    assert!(!enqueue_again(&mut log).duplicate);
}

#[test]
fn marks_and_repairs_need_the_permission_to_manage() {
    let mut log = with_empty_queue();
    for (name, manage) in [("shop", false), ("ops", true)] {
        log.run(m!(RoleAddRequest, name: name));
        for kind in ["queues", "idempotency"] {
            let permission = m!(Permission, kind: kind, write: true, manage: manage);
            log.run(m!(RoleGrantRequest, name: name, permission: permission));
        }
    }
    for name in ["root", "shop", "ops"] {
        log.run(m!(UserAddRequest, name: name, no_password: true, roles: [name.into()]));
    }
    log.run(m!(AccessEnableRequest));

    let keys = || ["k".to_owned()];
    let calls: [Op; 4] = [
        m!(BackupMarkDoneRequest, keys: keys()).into(),
        m!(BackupMarkDoneRequest, service: "shop", keys: keys()).into(),
        m!(BackupMarkDoneRequest, queue: "q", keys: keys()).into(),
        m!(EnqueueRequest, queue: "q", repair: true, jobs: [m!(NewJob)]).into(),
    ];
    for (op, user) in calls.iter().flat_map(|op| [(op, "shop"), (op, "ops")]) {
        let reply = log.submit(Txn { principal: user.into(), ..Txn::of(op.clone()) });
        assert_eq!(reply.is_ok(), user == "ops", "{op:?}");
    }
}

#[test]
fn a_lost_job_expires_once_its_first_step_is_known_not_to_be_done() {
    let mut log = restored(&mut with_empty_queue(), true);
    let job = m!(NewJob, key: "k", ttl_ms: HOUR_MS);
    log.run(m!(EnqueueRequest, queue: "q", jobs: [job], repair: true));
    resume(&mut log);
    pass(&mut log, DAY_MS);

    let job = next(&mut log);
    let step =
        of_step!(IdempotencyBeginRequest, job, "mail", job_id: &job.id, job_token: job.token);
    assert_refused(call(&mut log, step), "NeedsReconcile");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, awaits_decision: true));
    assert_eq!(state(&log), "needs-decision");

    log.run(of_step!(IdempotencyReconcileRequest, job, "mail", decision: Decision::Release(true)));
    pass(&mut log, 0);
    assert_eq!(state(&log), "dead");
}

#[test]
fn a_worker_that_was_frozen_across_a_restore_can_finish_but_not_begin() {
    let mut backup = Log::current();
    let request = m!(IdempotencyBeginRequest, key: "k");
    let Ok(Begun::Granted(granted)) = begin(&mut backup, request) else { panic!("no attempt") };
    let heartbeat = m!(IdempotencyHeartbeatRequest, key: "k", attempt: granted.attempt);

    // No other attempt can have begun while the lease was running.
    restored_after(&mut backup.fork(), 1_000).run(heartbeat.clone());

    let mut log = restored_after(&mut backup, HOUR_MS);
    resume(&mut log);
    for _ in 0..2 {
        assert_refused(call(&mut log, heartbeat.clone()), "Fenced");
        pass(&mut log, HOUR_MS / 2);
    }

    // The worker may be in the middle of its work, so nobody else gets the key.
    let other = begin(&mut log, m!(IdempotencyBeginRequest, key: "k"));
    assert!(matches!(other, Ok(Begun::InFlight(_))), "{other:?}");
    log.run(m!(IdempotencyCompleteRequest, key: "k", attempt: granted.attempt));
}

#[test]
fn settle_is_not_asked_about_a_step_that_may_have_had_another_name() {
    for (has_patch, code) in [(false, "NeedsReconcile"), (true, "InFlight")] {
        let mut log = restored(&mut with_job(m!(NewJob)), true);
        mark(&mut log, m!(BackupMarkDoneRequest, queue: "q", partly: true));
        resume(&mut log);
        let job = next(&mut log);
        if has_patch {
            log.run(m!(JobPatchRequest, id: &job.id, token: job.token, name: "rename"));
        }

        let step = of_step!(
            IdempotencyBeginRequest, job, "ship",
            job_id: &job.id, job_token: job.token, has_settle: true
        );
        assert_refused(call(&mut log, step.clone()), code);
        assert_eq!(log.machine.unknown_outcomes(), 1);

        let decision = Decision::Release(true);
        log.run(of_step!(IdempotencyReconcileRequest, job, "ship", decision: decision));
        assert!(matches!(begin(&mut log, step), Ok(Begun::Granted(it)) if !it.may_have_run));
    }
}

#[test]
fn the_settle_of_a_cleanup_decides_no_step_of_a_job_with_new_effect_keys() {
    for (key, outcome) in [("other", "no-effect"), ("", "unknown")] {
        let mut log = restored(&mut with_job(m!(NewJob)), true);
        let repair = m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: key)], repair: true);
        let Ok(CallReply::JobEnqueue(added)) = call(&mut log, repair) else { panic!("no job") };
        log.run(m!(JobCancelRequest, id: &added.jobs[0].id));
        resume(&mut log);

        let cleanup = receive(&mut log, "cleanups").remove(0);
        let not_done = m!(
            IdempotencyReconcileRequest,
            scope: "job-steps/", key: "charge", decision: Decision::Release(true)
        );
        let question = m!(
            StepOutcomeRequest,
            id: &cleanup.id, token: cleanup.token, name: "charge", decision: Box::new(not_done)
        );

        let reply = call(&mut log, question);
        assert!(
            matches!(&reply, Ok(CallReply::StepOutcome(it)) if it.outcome == outcome),
            "{reply:?}"
        );
    }
}
