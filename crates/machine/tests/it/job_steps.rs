//! The steps and the result of a job, and the pace of a queue.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::work::{Log, m};

pub(crate) const DAY_MS: u64 = 86_400_000;

/// A request about the step `$name` of a job.
macro_rules! of_step {
    ($message:ident, $job:expr, $name:expr $(, $field:ident: $value:expr)*) => {
        m!(
            $message,
            scope: &$job.step_scope,
            key: format!("{}@{}", $name, $job.effect_key) $(, $field: $value)*
        )
    };
}
pub(crate) use of_step;

pub(crate) fn call(log: &mut Log, op: impl Into<Op>) -> Result<CallReply, String> {
    match log.submit(Txn::of(op.into())).map_err(|error| format!("{error:?}"))? {
        OpReply::Call(reply) => Ok(CallReply::clone(&reply)),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn receive(log: &mut Log, queue: &str) -> Vec<v1::DeliveredJob> {
    match call(log, m!(ReceiveRequest, queues: [queue.to_owned()], max: 100u32)) {
        Ok(CallReply::JobReceive(reply)) => reply.jobs,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn started(max_attempts: u32) -> (Log, v1::DeliveredJob) {
    let mut log = Log::current();
    log.run(
        m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", max_attempts: max_attempts)]),
    );
    let job = receive(&mut log, "q").remove(0);
    (log, job)
}

fn begin(log: &mut Log, job: &v1::DeliveredJob, name: &str) -> Result<Begun, String> {
    begin_with(log, job, name, OnUnknown::Ask)
}

pub(crate) fn begin_with(
    log: &mut Log,
    job: &v1::DeliveredJob,
    name: &str,
    policy: OnUnknown,
) -> Result<Begun, String> {
    let begin = of_step!(
        IdempotencyBeginRequest,
        job,
        name,
        job_id: &job.id,
        job_token: job.token,
        on_unknown: policy
    );
    match call(log, begin)? {
        CallReply::IdempotencyBegin(reply) => Ok(reply.result.unwrap()),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn granted(log: &mut Log, job: &v1::DeliveredJob, name: &str) -> u64 {
    match begin(log, job, name) {
        Ok(Begun::Granted(granted)) => granted.attempt,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn read(log: &Log) -> Result<v1::Job, RuleError> {
    let query = Query::JobGet(m!(JobGetRequest, queue: "q", key: "k"));
    match query.run(&QueryContext::new(&log.machine, NamespaceId::DEFAULT))? {
        QueryReply::JobGet(reply) => Ok(reply.job.unwrap()),
        _ => panic!(),
    }
}

/// Begins the step `charge` with the policy `RETRY`, and returns its token.
pub(crate) fn begin_charge(log: &mut Log, job: &v1::DeliveredJob) -> u64 {
    match begin_with(log, job, "charge", OnUnknown::Retry) {
        Ok(Begun::Granted(granted)) => granted.attempt,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn fail_charge(log: &mut Log, job: &v1::DeliveredJob, how: How) {
    let attempt = begin_charge(log, job);
    log.run(of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: how));
}

pub(crate) fn read_charge(log: &Log, job: &v1::DeliveredJob) -> Option<v1::IdempotencyRecord> {
    let query = Query::IdempotencyGet(of_step!(IdempotencyGetRequest, job, "charge"));
    match query.run(&QueryContext::new(&log.machine, NamespaceId::DEFAULT)).ok()? {
        QueryReply::IdempotencyGet(reply) => reply.record,
        _ => panic!(),
    }
}

#[test]
fn no_end_of_a_job_hides_an_unknown_outcome() {
    let (mut timed_out, job) = started(3);
    let [mut running, mut only_refused] = [(); 2].map(|()| timed_out.fork());
    begin_charge(&mut running, &job);
    fail_charge(&mut only_refused, &job, How::Retryable(true));
    fail_charge(&mut timed_out, &job, How::Unknown(true));
    let mut then_refused = timed_out.fork();
    fail_charge(&mut then_refused, &job, How::Retryable(true));

    let ends: [Op; 4] = [
        m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]).into(),
        m!(JobCancelRequest, id: &job.id, force: true).into(),
        m!(PurgeRequest, queue: "q", confirm: "q", states: ["leased".to_owned()], force: true)
            .into(),
        m!(NackRequest, id: &job.id, token: job.token, dead: true).into(),
    ];
    for (mut before, is_unknown) in
        [(timed_out, true), (running, true), (then_refused, true), (only_refused, false)]
    {
        for end in &ends {
            let mut log = before.fork();
            log.run(end.clone());
            log.apply(400 * DAY_MS, Vec::new());
            let state = read_charge(&log, &job).map(|record| record.state);
            assert_eq!(state.as_deref(), is_unknown.then_some("needs-reconcile"), "{end:?}");
        }
    }
}

#[test]
fn a_retry_that_does_nothing_after_its_job_has_ended_leaves_the_outcome_unknown() {
    for how in [How::Retryable(true), How::NothingRan(true)] {
        let (mut log, job) = started(3);
        fail_charge(&mut log, &job, How::Unknown(true));
        let attempt = begin_charge(&mut log, &job);
        log.run(m!(JobCancelRequest, id: &job.id, force: true));

        log.run(of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: how));
        assert_eq!(read_charge(&log, &job).unwrap().state, "needs-reconcile");
    }
}

#[test]
fn a_step_repeats_only_if_its_last_attempt_and_the_running_code_say_retry() {
    use OnUnknown::{Ask, Retry, Skip};
    for (old_policy, new_policy) in [(Retry, Ask), (Retry, Skip), (Ask, Retry)] {
        let (mut log, job) = started(3);
        let Ok(Begun::Granted(first)) = begin_with(&mut log, &job, "charge", old_policy) else {
            panic!()
        };
        log.run(of_step!(
            IdempotencyFailRequest, job, "charge", attempt: first.attempt, how: How::Unknown(true)
        ));

        assert!(
            begin_with(&mut log, &job, "charge", new_policy)
                .unwrap_err()
                .contains("NeedsReconcile")
        );
        assert_eq!(read_charge(&log, &job).unwrap().state, "needs-reconcile");
        log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, awaits_decision: true));

        // A decided failure wakes the job, like any other decision.
        log.run(of_step!(
            IdempotencyReconcileRequest, job, "charge", decision: Decision::Fail(Default::default())
        ));
        log.apply(1, Vec::new());
        let job = receive(&mut log, "q").remove(0);
        assert!(
            matches!(begin(&mut log, &job, "charge"), Ok(Begun::Replay(replay)) if replay.failed)
        );
    }
}

#[test]
fn a_step_is_skipped_only_by_code_that_says_skip() {
    let (mut log, job) = started(3);
    begin_with(&mut log, &job, "charge", OnUnknown::Skip).unwrap();
    log.apply(61_000, Vec::new());
    let job = receive(&mut log, "q").remove(0);

    assert!(matches!(begin_with(&mut log, &job, "charge", OnUnknown::Skip), Ok(Begun::Replay(_))));
    assert!(begin(&mut log, &job, "charge").unwrap_err().contains("NeedsReconcile"));
    assert_eq!(read_charge(&log, &job).unwrap().state, "needs-reconcile");
}

#[test]
fn a_late_report_cannot_change_a_skip_that_a_handler_has_seen() {
    let (mut unseen, job) = started(3);
    let Ok(Begun::Granted(frozen)) = begin_with(&mut unseen, &job, "mail", OnUnknown::Skip) else {
        panic!()
    };
    unseen.apply(61_000, Vec::new());
    let mut seen = unseen.fork();
    let job = receive(&mut seen, "q").remove(0);
    begin_with(&mut seen, &job, "mail", OnUnknown::Skip).unwrap();

    let reports: [Op; 2] = [
        of_step!(IdempotencyCompleteRequest, job, "mail", attempt: frozen.attempt).into(),
        of_step!(
            IdempotencyFailRequest, job, "mail", attempt: frozen.attempt, how: How::Retryable(true)
        )
        .into(),
    ];
    for report in reports {
        unseen.fork().run(report.clone());
        assert!(call(&mut seen, report).unwrap_err().contains("Fenced"));
    }
}

#[test]
fn the_age_of_an_unknown_outcome_counts_from_the_end_of_its_attempt() {
    let (mut failed, job) = started(3);
    let attempt = granted(&mut failed, &job, "charge");
    failed.apply(20_000, Vec::new());
    assert_eq!(read_charge(&failed, &job).unwrap().since_ms, 20_000);

    let mut expired = failed.fork();
    expired.apply(40_000, Vec::new());
    failed.run(
        of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: How::Unknown(true)),
    );

    for mut log in [failed, expired] {
        log.apply(3_000, Vec::new());
        assert_eq!(read_charge(&log, &job).unwrap().since_ms, 3_000);
        // This shortens the record's retention.
        log.run(m!(JobCancelRequest, id: &job.id, force: true));
        assert_eq!(read_charge(&log, &job).unwrap().since_ms, 3_000);
    }
}

#[test]
fn a_step_lasts_as_long_as_its_job_can_run() {
    let (mut log, job) = started(1);
    log.run(m!(
        QueueConfigureRequest,
        queue: "q",
        settings: m!(QueueSettings, dead_retention_ms: 366 * DAY_MS)
    ));
    let attempt = granted(&mut log, &job, "charge");
    log.run(of_step!(IdempotencyCompleteRequest, job, "charge", attempt: attempt));
    log.run(m!(NackRequest, id: &job.id, token: job.token));
    log.apply(365 * DAY_MS, Vec::new());
    let has_step = |log: &Log| {
        let name = RecordName::new(&job.step_scope, &format!("charge@{}", job.effect_key));
        log.machine.idempotency_record(NamespaceId::DEFAULT, &name).is_some()
    };
    let [mut expired, mut purged, mut cancelled, mut done] = [(); 4].map(|()| log.fork());
    expired.apply(2 * DAY_MS, Vec::new());
    purged.run(m!(PurgeRequest, queue: "q", confirm: "q", ids: [job.id.clone()], force: true));
    cancelled.run(m!(JobCancelRequest, id: &job.id));
    done.run(m!(RedriveRequest, queue: "q", to: "other"));
    let again = receive(&mut done, "other").remove(0);
    assert!(matches!(begin(&mut done, &again, "charge"), Ok(Begun::Replay(_))));
    done.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &again.id, token: again.token)]));
    assert_eq!(
        [&log, &expired, &purged, &cancelled, &done].map(has_step),
        [true, false, false, false, false]
    );
}

#[test]
fn a_stale_delivery_begins_no_step_but_can_finish_one() {
    let (mut log, stale) = started(3);
    let attempt = granted(&mut log, &stale, "charge");
    log.apply(31_000, Vec::new());
    let job = receive(&mut log, "q").remove(0);
    assert!(begin(&mut log, &stale, "mail").unwrap_err().contains("Fenced"));
    let refusal = begin(&mut log, &job, "charge").unwrap_err();
    assert!(refusal.contains("InFlight") && refusal.contains(r#""step""#), "{refusal}");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token));
    log.run(of_step!(IdempotencyCompleteRequest, job, "charge", attempt: attempt));
    log.apply(1, Vec::new());
    assert_eq!(receive(&mut log, "q")[0].attempt, 2);
}

#[test]
fn a_job_waits_for_the_decision_about_its_step_even_after_its_last_attempt() {
    let (mut log, job) = started(1);
    let attempt = granted(&mut log, &job, "charge");
    log.run(
        of_step!(IdempotencyFailRequest, job, "charge", attempt: attempt, how: How::Unknown(true)),
    );
    log.run(m!(NackRequest, id: &job.id, token: job.token));
    for _ in 0..40 {
        log.apply(DAY_MS, Vec::new());
        let job = receive(&mut log, "q").remove(0);
        assert!(begin(&mut log, &job, "charge").unwrap_err().contains("NeedsReconcile"));
        log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, awaits_decision: true));
    }
    log = log.fork();
    log.apply(120_000, Vec::new());
    let waiting = read(&log).unwrap();
    assert_eq!(
        (&*waiting.state, waiting.attempt, &*waiting.steps[0].state),
        ("needs-decision", 1, "needs-reconcile")
    );
    log.run(
        of_step!(IdempotencyReconcileRequest, job, "charge", decision: Decision::Release(true)),
    );
    log.apply(1, Vec::new());
    let job = receive(&mut log, "q").remove(0);
    granted(&mut log, &job, "charge");
    log.run(m!(NackRequest, id: &job.id, token: job.token));
    assert_eq!(
        read(&log).unwrap().state,
        "dead",
        "a step that always fails must not keep it alive"
    );
}

#[test]
fn a_worker_needs_no_further_permission_and_reaches_only_its_own_steps() {
    let (mut log, job) = started(1);
    for name in ["root", "q", "other"] {
        log.run(m!(UserAddRequest, name: name, no_password: true));
        if name != "root" {
            log.run(m!(RoleAddRequest, name: name));
            log.run(m!(
                RoleGrantRequest,
                name: name,
                permission: m!(Permission, kind: "queues", name: name, write: true)
            ));
        }
        log.run(m!(UserGrantRequest, name: name, role: name));
    }
    log.run(m!(AccessEnableRequest));
    let own = of_step!(IdempotencyBeginRequest, job, "a", job_id: &job.id, job_token: job.token);
    let elsewhere = v1::IdempotencyBeginRequest { scope: "job-steps/other".into(), ..own.clone() };
    let without_job = of_step!(IdempotencyBeginRequest, job, "a");
    for (user, request, is_allowed) in [
        ("other", own.clone(), false),
        ("other", elsewhere, false),
        ("q", without_job, false),
        ("q", own, true),
    ] {
        assert_eq!(
            log.submit(Txn { principal: user.into(), ..Txn::of(request.into()) }).is_ok(),
            is_allowed
        );
    }
}

#[test]
fn a_lost_result_is_never_taken_for_an_empty_one() {
    for is_late in [false, true] {
        let (mut log, job) = started(3);
        if is_late {
            log.run(m!(NackRequest, id: &job.id, token: job.token, abandoned: true));
        }
        log.run(m!(
            AckRequest,
            receipts: [m!(JobReceipt, id: &job.id, token: job.token, result_dropped: true)]
        ));
        assert_eq!(read(&log).unwrap().reason, "its result was not kept");
        for (days, code) in [(2, RuleErrorCode::ResultNotRetained), (6, RuleErrorCode::NotFound)] {
            log.apply(days * DAY_MS, Vec::new());
            assert_eq!(read(&log).unwrap_err().code, code);
        }
    }
}

#[test]
fn no_period_has_more_deliveries_than_the_rate_limit() {
    for limit in [1u64, 5, 300] {
        let (mut log, mut times) = (Log::current(), Vec::new());
        log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, max_attempts: 1u32); 50]));
        for round in 0..1_000 {
            // Each worker that starts may set the limit again.
            log.run(m!(
                QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, rate_limit: limit)
            ));
            for job in receive(&mut log, "q") {
                times.push(log.machine.stamp().0);
                log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: 1u64));
            }
            if round == 500 {
                log = log.fork();
                log.apply(DAY_MS, Vec::new());
            }
            log.apply(round % 21, Vec::new());
        }
        assert!(
            times.windows(limit as usize + 1).all(|it| it[limit as usize] - it[0] >= 1_075),
            "{times:?}"
        );
        assert!(times.len() as u64 >= 9 * limit, "{} in ten seconds", times.len());
    }
}

#[test]
fn a_job_with_a_reused_key_gets_no_step_of_an_earlier_job() {
    let (mut log, first) = started(3);
    granted(&mut log, &first, "charge");
    log.run(m!(JobCancelRequest, id: &first.id));
    assert!(begin(&mut log, &first, "mail").unwrap_err().contains("Cancelled"));
    [1, 8].into_iter().for_each(|days| log.apply(days * DAY_MS, Vec::new()));
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "k", payload: "another")]));
    let job = receive(&mut log, "q").remove(0);
    assert!(begin(&mut log, &job, "charge").unwrap_err().contains("NeedsReconcile"));
    log.run(of_step!(
        IdempotencyReconcileRequest,
        first,
        "charge",
        decision: Decision::Complete(Default::default())
    ));
    granted(&mut log, &job, "charge");
}

#[test]
fn a_parallel_step_ends_no_snooze_and_its_lost_value_can_be_supplied() {
    let (mut log, job) = started(3);
    let attempt = granted(&mut log, &job, "a");
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
    let lost = m!(IdempotencyResult, not_retained: m!(IdempotencyBodyLost, sha256: vec![0u8; 32]));
    log.run(of_step!(IdempotencyCompleteRequest, job, "a", attempt: attempt, result: lost));
    log.apply(DAY_MS - 1, Vec::new());
    assert_eq!(receive(&mut log, "q"), []);
    log.apply(1, Vec::new());
    let job = receive(&mut log, "q").remove(0);
    assert!(begin(&mut log, &job, "a").unwrap_err().contains("ResultNotRetained"));
    call(
        &mut log,
        of_step!(IdempotencyReconcileRequest, job, "a", decision: Decision::Release(true)),
    )
    .unwrap_err();
    log.run(of_step!(
        IdempotencyReconcileRequest, job, "a", decision: Decision::Complete(Default::default())
    ));
    assert!(matches!(begin(&mut log, &job, "a"), Ok(Begun::Replay(_))));
}

#[test]
fn jobs_that_have_filled_the_memory_can_run_their_steps() {
    let (mut log, job) = started(3);
    log.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 })).unwrap();
    while call(
        &mut log,
        m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, payload: "x".repeat(500))]),
    )
    .is_ok()
    {}
    let (attempt, value) =
        (granted(&mut log, &job, "a"), m!(IdempotencyResult, body: "x".repeat(40_000)));
    log.run(of_step!(IdempotencyCompleteRequest, job, "a", attempt: attempt, result: value));
    assert!(matches!(begin(&mut log, &job, "a"), Ok(Begun::Replay(_))));
}

/// Fills the memory with orders in the queue `q`, and returns their number.
fn fill_with_orders(log: &mut Log, payload_bytes: usize) -> usize {
    log.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 })).unwrap();
    let order =
        |number| m!(NewJob, key: format!("order-{number}"), payload: "x".repeat(payload_bytes));
    (0..)
        .take_while(|number| {
            call(log, m!(EnqueueRequest, queue: "q", jobs: [order(*number)])).is_ok()
        })
        .count()
}

fn receive_one(log: &mut Log, queue: &str) -> v1::DeliveredJob {
    match call(log, m!(ReceiveRequest, queues: [queue.to_owned()], max: 1u32)) {
        Ok(CallReply::JobReceive(mut reply)) => reply.jobs.remove(0),
        other => panic!("{other:?}"),
    }
}

fn ack(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
}

#[test]
fn a_backlog_of_checkouts_that_has_filled_the_memory_drains() {
    for payload_bytes in [2_000, 20] {
        let mut log = Log::current();
        log.run(m!(PoolCreateRequest, name: "lamps", capacity: 1_000_000u64));
        let orders = fill_with_orders(&mut log, payload_bytes);

        for done in 0..orders {
            let job = receive_one(&mut log, "q");
            let attempt = granted(&mut log, &job, "stock");
            let take = m!(
                ReserveRequest,
                pool: "lamps",
                quantity: 1u64,
                key: job.key(),
                confirm: true,
                parent_job: &job.id
            );
            let receipt = m!(
                EnqueueRequest,
                queue: "mails",
                jobs: [m!(NewJob, key: job.key())],
                parent_job: &job.id
            );
            let outcome = call(&mut log, take).and(call(&mut log, receipt));
            assert!(outcome.is_ok(), "after {done} of {orders}: {outcome:?}");
            log.run(of_step!(IdempotencyCompleteRequest, job, "stock", attempt: attempt));
            ack(&mut log, &job);

            let mail = receive_one(&mut log, "mails");
            ack(&mut log, &mail);
        }
    }
}

#[test]
fn only_a_running_job_gets_some_of_the_reserve() {
    let (mut log, job) = started(3);
    fill_with_orders(&mut log, 500);
    let fits = |log: &mut Log, queue: &str, parent: &str| {
        let jobs = [m!(NewJob, payload: "x".repeat(3_000))];
        call(log, m!(EnqueueRequest, queue: queue, jobs: jobs, parent_job: parent)).is_ok()
    };

    assert!(!fits(&mut log, "mails", ""));
    assert!(!fits(&mut log, "mails", "999999-0"));
    assert!(!fits(&mut log, "q", &job.id));
    let fanned_out = (0..100).take_while(|_| fits(&mut log, "mails", &job.id)).count();
    assert!((2..=5).contains(&fanned_out), "{fanned_out} jobs of 3 KB fit into 16 KiB");
    assert!(!fits(&mut log.fork(), "mails", &job.id));

    let next = receive_one(&mut log, "q");
    assert!(fits(&mut log, "mails", &next.id));
    log.run(m!(JobReleaseRequest, id: &next.id, token: next.token));
    assert!(!fits(&mut log, "mails", &next.id));
}

#[test]
fn jobs_that_fan_out_leave_room_for_the_steps_of_their_follow_ups() {
    let mut log = Log::current();
    for _ in 0..fill_with_orders(&mut log, 40) {
        let job = receive_one(&mut log, "q");
        let mail = m!(EnqueueRequest, queue: "mails", jobs: [m!(NewJob)], parent_job: &job.id);
        if (0..5).all(|_| call(&mut log, mail.clone()).is_ok()) {
            ack(&mut log, &job);
        } else {
            log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));
        }
    }

    let mail = receive_one(&mut log, "mails");
    granted(&mut log, &mail, "send");
}

#[test]
fn snoozed_jobs_let_the_others_run() {
    let kinds: [fn(&str) -> v1::NewJob; 4] = [
        |_| m!(NewJob),
        |_| m!(NewJob, tenant: "limited"),
        |name| m!(NewJob, tenant: name),
        |name| m!(NewJob, group: name),
    ];
    for (kind, snoozer) in kinds.into_iter().enumerate() {
        for delay_ms in [0u64, 5] {
            let mut log = Log::current();
            log.run(m!(EnqueueRequest, queue: "q", jobs: ["a", "b", "c"].map(snoozer)));
            log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, payload: "healthy"); 5]));

            let mut healthy = 0;
            for _ in 0..30 {
                let job = receive_one(&mut log, "q");
                if job.payload == "healthy" {
                    healthy += 1;
                    ack(&mut log, &job);
                } else {
                    log.run(
                        m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: delay_ms),
                    );
                }
                log.apply(10, Vec::new());
            }
            assert_eq!(healthy, 5, "kind {kind}, with a delay of {delay_ms} ms");
        }
    }
}

#[test]
fn a_snoozed_job_stays_first_in_its_group() {
    let mut log = Log::current();
    log.run(m!(
        EnqueueRequest,
        queue: "q",
        jobs: ["first", "second"].map(|name| m!(NewJob, group: "g", payload: name))
    ));
    for delay_ms in [0u64, 5, 0] {
        let job = receive_one(&mut log, "q");
        assert_eq!(job.payload, "first");
        log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, delay_ms: delay_ms));
        log.apply(10, Vec::new());
    }
}

#[test]
fn a_done_job_still_shows_its_payload_and_its_steps() {
    let mut log = Log::current();
    log.run(m!(
        EnqueueRequest,
        queue: "q",
        jobs: [m!(NewJob, key: "k", payload: "x".to_owned() + &"é".repeat(100))]
    ));
    let job = receive(&mut log, "q").remove(0);
    log.apply(10, Vec::new());
    let attempt = granted(&mut log, &job, "charge");
    log.apply(200, Vec::new());
    log.run(of_step!(IdempotencyCompleteRequest, job, "charge", attempt: attempt));
    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
    let done = read(&log.fork()).unwrap();
    assert_eq!(
        (done.payload_size, done.payload_start.len(), &*done.payload, done.run_ms),
        (201, 119, "", Some(210))
    );
    let step = m!(
        JobStep,
        name: "charge",
        state: "completed",
        began_ms: 200u64,
        ended_ms: 0u64,
        attempts: 1u32
    );
    assert_eq!(done.steps, [step]);
}

#[test]
fn failing_jobs_are_counted_and_can_be_retried_at_once() {
    let (mut log, snoozed) = started(20);
    log.run(m!(JobReleaseRequest, id: &snoozed.id, token: snoozed.token, delay_ms: DAY_MS));
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob); 12]));
    // From the second round on, the last job of each round succeeds.
    for (round, failing) in [12, 0, 0, 0, 8].into_iter().enumerate() {
        let mut jobs = receive(&mut log, "q");
        let last = jobs.pop_if(|_| round > 0);
        assert_eq!(jobs.len(), 12 - round);
        jobs.iter().for_each(|it| {
            _ = log.run(m!(NackRequest, id: &it.id, token: it.token, delay_ms: DAY_MS))
        });
        last.iter().for_each(|it| {
            _ = log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &it.id, token: it.token)]))
        });
        assert_eq!(
            [log.fork().machine.job_counts().failing, log.machine.job_counts().failing],
            [failing; 2]
        );
        log.run(m!(RedriveRequest, queue: "q", backoff: true));
        log.apply(1, Vec::new());
    }
    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    assert_eq!(log.machine.job_counts().failing, 0);
}

#[test]
fn a_list_has_each_job_once_while_they_advance() {
    let (mut log, mut ids) = (Log::current(), Vec::<String>::new());
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob); 30]));
    let revision = log.machine.revision();
    for _ in 0..10 {
        let list = m!(
            JobListRequest,
            queue: "q",
            state: "all",
            limit: 3u32,
            after: ids.last().cloned().unwrap_or_default()
        );
        let page = Query::JobList(list).run(&QueryContext::new(&log.machine, NamespaceId::DEFAULT));
        let Ok(QueryReply::JobList(page)) = page else { panic!() };
        ids.extend(page.jobs.into_iter().map(|it| it.id));
        for job in receive(&mut log, "q").iter().step_by(2) {
            log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: 0u64));
        }
    }
    assert_eq!(ids, (1..=30).map(|index| format!("{revision}-{index}")).collect::<Vec<_>>());
}

#[test]
fn a_grant_follows_an_unknown_outcome_until_someone_decides_it() {
    let begin = |log: &mut Log| {
        let request = m!(IdempotencyBeginRequest, key: "order", on_unknown: OnUnknown::Retry);
        let Ok(CallReply::IdempotencyBegin(reply)) = call(log, request) else { panic!() };
        let Some(Begun::Granted(granted)) = reply.result else { panic!() };
        granted
    };
    let mut log = Log::current();

    for (after_unknown, how) in [
        (false, How::Retryable(true)),
        (false, How::Unknown(true)),
        (true, How::Retryable(true)),
        (true, How::NothingRan(true)),
        (true, How::Unknown(true)),
    ] {
        let granted = begin(&mut log);
        assert_eq!(granted.after_unknown, after_unknown, "attempt {}", granted.attempt_no);
        log.run(m!(IdempotencyFailRequest, key: "order", attempt: granted.attempt, how: how));
    }

    log.run(m!(IdempotencyReconcileRequest, key: "order", decision: Decision::Release(true)));
    assert!(!begin(&mut log).after_unknown);
}

#[test]
fn the_interrupted_step_of_a_dead_job_is_reported_and_still_repeats_without_a_decision() {
    let (mut timed_out, job) = started(1);
    let mut still_running = timed_out.fork();
    fail_charge(&mut timed_out, &job, How::Unknown(true));
    begin_charge(&mut still_running, &job);

    for (mut log, lease_left_ms) in [(timed_out, 0), (still_running, 60_000)] {
        log.run(m!(NackRequest, id: &job.id, token: job.token));
        log.apply(lease_left_ms, vec![]);
        assert_eq!(read(&log).unwrap().steps[0].state, "needs-reconcile");
        assert_eq!(log.machine.unknown_outcomes(), 1);

        log.run(m!(RedriveRequest, queue: "q"));
        let job = receive(&mut log, "q").remove(0);
        let without_retry = begin(&mut log.fork(), &job, "charge");
        assert!(without_retry.unwrap_err().contains("NeedsReconcile"));

        fail_charge(&mut log, &job, How::Retryable(true));
        assert_eq!(read(&log).unwrap().steps[0].state, "abandoned");
        assert_eq!(log.machine.unknown_outcomes(), 0);
    }
}

#[test]
fn a_purge_deletes_a_job_that_has_begun_a_step_only_on_request() {
    let (mut log, job) = started(3);
    begin_charge(&mut log, &job);
    log.run(m!(NackRequest, id: &job.id, token: job.token, delay_ms: DAY_MS));

    log.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    assert_eq!(read(&log).unwrap().state, "backoff");

    log.run(
        m!(PurgeRequest, queue: "q", confirm: "q", states: ["backoff".to_owned()], force: true),
    );
    assert!(read(&log).is_err());
}

#[test]
fn a_retried_job_runs_before_the_jobs_that_it_has_blocked() {
    for (blocks, rate, expected) in
        [(true, None, "first"), (true, Some(1), "first"), (false, None, "second")]
    {
        let mut log = Log::current();
        let settings = m!(QueueSettings, dead_blocks_group: blocks);
        log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
        let jobs = ["first", "second"].map(|name| m!(NewJob, payload: name, group: "account"));
        log.run(m!(EnqueueRequest, queue: "q", jobs: jobs));
        let first = receive(&mut log, "q").remove(0);
        log.run(m!(NackRequest, id: &first.id, token: first.token, dead: true));

        log.run(v1::RedriveRequest { rate, before: 1, ..m!(RedriveRequest, queue: "q") });
        log.apply(1_000, vec![]);

        let [next] = &receive(&mut log, "q")[..] else { panic!() };
        assert_eq!(next.payload, expected);
    }
}
