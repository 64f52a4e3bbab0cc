//! No call forgets a charge, a sale or an unknown outcome unless it is forced.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{DAY_MS, call, read, started};
use crate::unfinished::{MINUTE_MS, begin, dead_after, do_step, next, pass, reject};
use crate::work::{Log, m};

#[track_caller]
fn assert_refused(log: &mut Log, op: impl Into<Op>, text: &str) {
    let error = call(log, op).unwrap_err();
    assert!(error.contains(text), "{error}");
}

// ---- Jobs ----

/// Runs a `once` in the job's handler. Without `failure`, it succeeds.
fn run_once(log: &mut Log, job: &v1::DeliveredJob, key: &str, failure: Option<How>) {
    let request = m!(IdempotencyBeginRequest, key: key, parent_job: &job.id);
    let Ok(Begun::Granted(v1::IdempotencyGranted { attempt, .. })) = begin(log, request) else {
        return;
    };
    match failure {
        Some(how) => log.run(m!(IdempotencyFailRequest, key: key, attempt: attempt, how: how)),
        None => log.run(m!(IdempotencyCompleteRequest, key: key, attempt: attempt)),
    };
}

fn purge(force: bool) -> v1::PurgeRequest {
    m!(PurgeRequest, queue: "q", confirm: "q", states: ["dead".to_owned()], force: force)
}

fn redrive(log: &mut Log, request: v1::RedriveRequest) -> (u64, u64) {
    match call(log, v1::RedriveRequest { queue: "q".into(), ..request }) {
        Ok(CallReply::JobRedrive(reply)) => (reply.count, reply.expired_records()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_dead_job_with_an_effect_stays_and_is_only_purged_by_force() {
    let with_effects = [
        dead_after(|log, job| do_step(log, job, "charge")),
        dead_after(|log, job| run_once(log, job, "charge", None)),
        dead_after(|log, job| run_once(log, job, "charge", Some(How::Unknown(true)))),
        dead_after(|log, job| {
            run_once(log, job, "charge", None);
            run_once(log, job, "mail", Some(How::Retryable(true)));
        }),
    ];

    for mut log in with_effects {
        pass(&mut log, 15 * DAY_MS);
        let mut log = log.fork();
        let id = read(&log).unwrap().id;

        assert_refused(&mut log, purge(false), "force the deletion");
        assert_refused(&mut log, m!(PurgeRequest, queue: "q", confirm: "q", ids: [id]), "force");
        assert!(
            matches!(call(&mut log, purge(true)), Ok(CallReply::JobPurge(it)) if it.count == 1)
        );
    }
}

#[test]
fn a_once_that_did_nothing_protects_no_job() {
    let declined = How::Final(m!(IdempotencyResult, status: 1u32));

    for how in [How::Retryable(true), How::NothingRan(true), declined] {
        let mut log = dead_after(|log, job| {
            run_once(log, job, "charge", Some(how.clone()));
            run_once(log, job, "charge", Some(how.clone()));
        });

        let Ok(CallReply::JobPurge(reply)) = call(&mut log, purge(false)) else {
            panic!("{how:?}")
        };
        assert_eq!(reply.count, 1);
    }
}

#[test]
fn a_purge_of_the_backlog_forgets_no_charge_either() {
    let (mut log, job) = started(3);
    run_once(&mut log, &job, "charge", None);

    log.run(m!(NackRequest, id: &job.id, token: job.token));

    assert_refused(&mut log, m!(PurgeRequest, queue: "q", confirm: "q"), "force the deletion");
}

#[test]
fn a_job_whose_once_may_have_expired_is_only_redriven_by_force() {
    let mut log = dead_after(|log, job| run_once(log, job, "charge", None));
    let ids = vec![read(&log).unwrap().id];

    pass(&mut log, 30 * DAY_MS - 1);
    assert_eq!(redrive(&mut log.fork(), m!(RedriveRequest)), (1, 0));

    pass(&mut log, 1);
    assert_eq!(redrive(&mut log, m!(RedriveRequest)), (0, 1));
    assert_eq!(redrive(&mut log, m!(RedriveRequest, ids: ids.clone())), (0, 1));
    assert_refused(&mut log, m!(RedriveRequest, queue: "q", force: true), "name the job");
    assert_eq!(redrive(&mut log, m!(RedriveRequest, ids: ids, force: true)), (1, 0));

    // Other records may have expired since, so the force covers only one redrive.
    let job = next(&mut log);
    reject(&mut log, &job);
    assert_eq!(redrive(&mut log, m!(RedriveRequest)), (0, 1));
}

#[test]
fn a_redriven_job_must_begin_before_its_once_may_expire() {
    let mut waiting = dead_after(|log, job| run_once(log, job, "charge", None));
    pass(&mut waiting, 30 * DAY_MS - 1_000);
    assert_eq!(redrive(&mut waiting, m!(RedriveRequest)), (1, 0));
    let mut begun = waiting.fork();
    let job = next(&mut begun);
    begun.run(m!(JobReleaseRequest, id: &job.id, token: job.token, stopping: true));

    pass(&mut waiting, 1_000);
    pass(&mut begun, 1_000);

    assert_eq!(read(&begun).unwrap().state, "ready");
    let dead = read(&waiting).unwrap();
    assert!(dead.state == "dead" && dead.reason.contains("may have expired"), "{dead:?}");
    assert_eq!(redrive(&mut waiting, m!(RedriveRequest, ids: [dead.id], force: true)), (1, 0));
    pass(&mut waiting, MINUTE_MS);
    next(&mut waiting);
}

#[test]
fn a_replayed_once_counts_from_its_first_completion() {
    let mut log = dead_after(|log, _| {
        log.run(m!(IdempotencyOnceRequest, key: "charge"));
    });
    pass(&mut log, 10 * DAY_MS);
    log.run(m!(RedriveRequest, queue: "q"));
    let job = next(&mut log);

    run_once(&mut log, &job, "charge", None);
    reject(&mut log, &job);
    pass(&mut log, 20 * DAY_MS);

    assert_eq!(redrive(&mut log, m!(RedriveRequest)), (0, 1));
}

// ---- Records ----

#[test]
fn an_unknown_outcome_must_be_decided_before_it_is_deleted() {
    for policy in [OnUnknown::Ask, OnUnknown::Retry, OnUnknown::Skip] {
        let mut log = Log::current();
        let delete = m!(IdempotencyDeleteRequest, key: "pay");
        log.run(m!(IdempotencyBeginRequest, key: "pay", on_unknown: policy));

        assert_refused(&mut log, delete.clone(), "is running");
        pass(&mut log, MINUTE_MS);
        assert_refused(&mut log, delete.clone(), "decide with reconcile");

        log.run(m!(IdempotencyReconcileRequest, key: "pay", decision: Decision::Release(true)));
        log.run(delete);
        assert_eq!(log.machine.record_count(), 0);
    }
}

#[test]
fn a_key_outlives_its_deleted_result_in_memory_and_in_a_file() {
    for records_per_file in [1, 1_000] {
        let mut log = Log::current();
        log.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: records_per_file });
        let result = m!(IdempotencyResult, body: "secret".repeat(100));
        log.run(m!(IdempotencyOnceRequest, key: "report", result: result));

        log.run(m!(IdempotencyDeleteRequest, key: "report", only_result: true));

        let mut log = log.fork();
        pass(&mut log, 30 * DAY_MS - 1);
        assert_refused(&mut log, m!(IdempotencyBeginRequest, key: "report"), "ResultNotRetained");
        assert!(log.machine.record_files().all(|(_, file)| file.live_bytes() < 600));
    }
}

#[test]
fn a_declared_failure_stores_no_secret_of_a_url() {
    let stored = |header: &str| {
        let headers = [m!(IdempotencyHeader, name: header, value: "CardError")];
        let body = "402 for https://u:pw@pay.example/charges?api_key=hunter2";
        let result = m!(IdempotencyResult, headers: headers, body_bytes: body.as_bytes());
        let how = How::Final(result.clone());
        let fail = m!(IdempotencyFailRequest, key: "k", attempt: 1u64, how: how);
        let decide = m!(IdempotencyReconcileRequest, key: "k", decision: Decision::Fail(result));
        [Call::IdempotencyFail(fail), Call::IdempotencyReconcile(decide)].map(|mut call| {
            call.prepare().unwrap();
            format!("{call:?}")
        })
    };

    for call in stored("Error-Type") {
        assert!(call.contains("\"402 for https://pay.example/charges\""), "{call}");
    }
    assert!(stored("Content-Type").iter().all(|response| response.contains("hunter2")));
}

// ---- Pools ----

fn take(key: &str, quantity: u64) -> v1::ReserveRequest {
    m!(ReserveRequest, pool: "p", key: key, quantity: quantity, confirm: true)
}

fn give_back(key: &str, quantity: u64) -> v1::PoolReturnRequest {
    m!(PoolReturnRequest, name: "p", key: key, quantity: quantity)
}

fn pool_with_sale() -> Log {
    let mut log = Log::current();
    log.run(m!(PoolCreateRequest, name: "p", capacity: 10u64));
    log.run(take("ada", 2));
    log
}

#[test]
fn a_pool_with_sales_is_only_deleted_by_force() {
    let mut log = pool_with_sale();

    assert_refused(&mut log, m!(PoolDeleteRequest, name: "p"), "force the deletion");
    log.fork().run(m!(PoolDeleteRequest, name: "p", force: true));

    log.run(give_back("ada", 2));
    log.run(m!(PoolDeleteRequest, name: "p"));
}

#[test]
fn a_return_without_a_key_frees_only_units_that_were_taken_without_one() {
    let mut log = pool_with_sale();
    log.run(take("", 2));
    let hold = m!(ReserveRequest, pool: "p", quantity: 1u64);
    let Ok(CallReply::Reserve(hold)) = call(&mut log, hold) else { panic!() };
    log.run(m!(ReservationConfirmRequest, pool: "p", id: hold.id, token: hold.token));

    let mut log = log.fork();
    assert_refused(&mut log, give_back("", 4), "3 of the 5 confirmed units");
    log.run(give_back("", 3));
    assert_refused(&mut log, give_back("", 1), "no listed sale");
    log.run(give_back("ada", 2));
}

#[test]
fn a_count_of_unlisted_units_is_used_once() {
    let mut log = pool_with_sale();
    log.run(take("expired", 1));
    let server_input =
        ServerInput::Unlisted(UnlistedUnits { units: 1, at: log.machine.revision() });
    let counted = LoggedCall { call: Call::PoolReturn(give_back("", 1)), server_input };
    let counted = Op::Call(Box::new(counted));

    log.run(counted.clone());

    assert_refused(&mut log, counted, "no listed sale");
}

#[test]
fn a_cluster_of_version_2_gets_no_field_that_its_old_members_lack() {
    let requests: [(Op, Op); 3] = [
        (
            m!(IdempotencyBeginRequest, retry_for_ms: DAY_MS).into(),
            m!(IdempotencyBeginRequest).into(),
        ),
        (m!(PoolDeleteRequest, force: true).into(), m!(PoolDeleteRequest).into()),
        (m!(RedriveRequest, force: true).into(), m!(RedriveRequest).into()),
    ];

    for (new, old) in requests {
        let mut txn = Txn::of(new);
        txn.adapt_to(2);
        assert_eq!(txn, Txn::of(old));
    }
    let result_only = Txn::of(m!(IdempotencyDeleteRequest, only_result: true).into());
    assert_eq!(result_only.version_needed(), 3);
}
