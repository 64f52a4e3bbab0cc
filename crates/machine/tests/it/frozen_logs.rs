//! More logs for `frozen.rs`. Two are about what outlives a release outside of the cluster: the
//! effect keys that providers remember, and the rows of a record store. The others reach rules that
//! no script does.

use std::collections::BTreeSet;

use tenure_machine::v1::idempotency_begin_reply::Result as BeginResult;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::*;

use crate::frozen::{Step, restore_with_hold};
use crate::job_steps::{DAY_MS, fail_charge};
use crate::work::{Log, m, session};
use crate::{crashes, holds, unfinished};

pub(crate) fn logs() -> [(String, Vec<Step>); 7] {
    [
        ("effect_keys", effect_keys()),
        ("record_store", record_store()),
        ("unfinished_work", unfinished_work()),
        ("crashes", crashes_and_outages()),
        ("held", held_after_restore()),
        ("resumed", resumed_after_restore()),
        ("rolled_back", rolled_back()),
    ]
    .map(|it| (it.0.into(), it.1.steps.unwrap()))
}

#[test]
fn these_logs_can_still_be_recorded() {
    logs();
}

fn new_cluster() -> Log {
    let mut log = Log { steps: Some(Vec::new()), ..Log::default() };
    log.run(Op::Genesis {
        cluster: 1,
        issuer: *b"a frozen issuer.",
        cluster_version: CLUSTER_VERSION,
    });
    log
}

#[track_caller]
fn reply_to(log: &mut Log, txn: Txn) -> CallReply {
    let OpReply::Call(reply) = log.submit(txn).unwrap() else { panic!("that was no call") };
    (*reply).clone()
}

/// Its replies have an effect key of each kind, in two namespaces.
fn effect_keys() -> Log {
    let (mut log, mut keys) = (new_cluster(), BTreeSet::new());
    log.run(m!(NamespaceCreateRequest, name: "shop"));
    for namespace in [NamespaceId::DEFAULT, log.machine.namespace("shop").unwrap()] {
        let call = |log: &mut Log, op: Op| reply_to(log, Txn { namespace, ..Txn::of(op) });
        let begin =
            |log: &mut Log, request: v1::IdempotencyBeginRequest| match call(log, request.into()) {
                CallReply::IdempotencyBegin(v1::IdempotencyBeginReply {
                    result: Some(BeginResult::Granted(it)),
                    ..
                }) => it,
                other => panic!("{other:?}"),
            };
        let (log, fingerprint) =
            (&mut log, m!(Fingerprint, algorithm: "sha256-1", digest: Vec::from_iter(0..32)));
        for request in [
            m!(IdempotencyBeginRequest, key: "order-7"),
            m!(IdempotencyBeginRequest, key: "user=7,type=welcome"),
            m!(
                IdempotencyBeginRequest,
                scope: "shop zoë POST /pay",
                key: "order-7",
                fingerprint: fingerprint
            ),
        ] {
            let (first, v1::IdempotencyBeginRequest { scope, key, .. }) =
                (begin(log, request.clone()), &request);
            call(
                log,
                m!(IdempotencyCompleteRequest, scope: scope, key: key, attempt: first.attempt)
                    .into(),
            );
            call(log, m!(IdempotencyDeleteRequest, scope: scope, key: key).into());
            keys.extend([first.effect_key, begin(log, request).effect_key]);
        }

        call(log, m!(PoolCreateRequest, name: "stock", capacity: 1u64).into());
        let reserve = m!(ReserveRequest, pool: "stock", quantity: 1u64, key: "order-7");
        let CallReply::Reserve(hold) = call(log, reserve.into()) else { panic!() };
        keys.insert(hold.effect_key);

        // A job with a key and one without, a tick, and a manual run. Each has a step.
        call(
            log,
            m!(EnqueueRequest, queue: "orders", jobs: [m!(NewJob, key: "order-7"), m!(NewJob)])
                .into(),
        );
        call(
            log,
            m!(SchedulePutRequest, name: "daily", queue: "orders", calendar: "@daily").into(),
        );
        let (name, changed) = ("daily".into(), log.machine.revision());
        let tick = Op::Tick(Box::new(ScheduleTick {
            name,
            changed,
            seen: 0,
            at: 7,
            run: true,
            next: 8,
            ..Default::default()
        }));
        log.submit(Txn { namespace, ..Txn::of(tick) }).unwrap();
        call(log, m!(ScheduleRunRequest, name: "daily").into());
        let receive = m!(ReceiveRequest, queues: ["orders".to_owned()], max: 4);
        let CallReply::JobReceive(received) = call(log, receive.into()) else { panic!() };
        for job in received.jobs {
            let (scope, key) = ("job-steps/orders", format!("charge@{}", job.effect_key));
            let step = m!(
                IdempotencyBeginRequest,
                scope: scope,
                key: key,
                job_id: job.id,
                job_token: job.token
            );
            keys.extend([job.effect_key, begin(log, step).effect_key]);
        }
    }
    assert_eq!(keys.len(), 30);
    log
}

/// Drops a record, replays, extends and deletes it by its row, and claims and detaches the store.
fn record_store() -> Log {
    let mut log = new_cluster();
    log.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 1 });
    log.run(Op::Store(StoreOp::begin_writer(300, &Marks::new())));
    log.run(Op::Store(StoreOp::Reached { member: MemberId(1) }));
    log.run(m!(IdempotencyOnceRequest, key: "k", result: m!(IdempotencyResult, body: "paid")));
    let mut plan = log.machine.plan_copy(&Marks::new()).unwrap().unwrap();
    plan.add_file(&[]);
    let mut batch = plan.into_batch();
    let Some((name, RowWrite::Put(slot, _))) = batch.rows.pop_first() else { panic!("{batch:?}") };
    let marks = batch.marks.into_iter().map(|(bucket, (_, new))| (bucket, new)).collect();
    let store = StoreRows {
        marks,
        rows: [(name, StoredRow { slot: slot.encoded, ..StoredRow::default() })].into(),
    };
    log.run(Op::Store(log.machine.plan_drop(&store.marks, 0).unwrap()));

    let begin = m!(IdempotencyBeginRequest, key: "k");
    assert!(log.submit(Txn::of(begin.clone().into())).unwrap_err().needs_lookup());
    let extend = m!(IdempotencyBeginRequest, key: "k", retention_ms: 1 << 32);
    for op in [
        begin.clone().into(),
        extend.into(),
        m!(IdempotencyDeleteRequest, key: "k").into(),
        begin.into(),
    ] {
        reply_to(&mut log, Txn { lookups: store.lookups(&[name]), ..Txn::of(op) });
    }
    log.run(Op::Store(log.machine.plan_claim(&store.marks, 301, false).unwrap().1));
    log.run(Op::Store(StoreOp::Detach { accept_loss: true }));
    log
}

/// Ends with an overdue attempt, a dead job that has charged, and a job whose steps have changed.
fn unfinished_work() -> Log {
    use unfinished::{ack, do_step, enqueue_again, next, pass, start_children};

    let mut log = new_cluster();
    log.run(m!(PoolCreateRequest, name: "seats", capacity: 9u64));
    unfinished::crash_in(&mut log, unfinished::order());

    enqueue_again(&mut log);
    let first = next(&mut log);
    assert!(start_children(&mut log, &first).iter().all(Result::is_ok));
    ack(&mut log, &first);
    pass(&mut log, 8 * DAY_MS);

    enqueue_again(&mut log);
    let second = next(&mut log);
    assert!(start_children(&mut log, &second).iter().all(Result::is_err));
    fail_charge(&mut log, &second, How::Unknown(true));
    unfinished::reject(&mut log, &second);
    pass(&mut log, 400 * DAY_MS);
    assert!(enqueue_again(&mut log).duplicate);

    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "renamed")]));
    let job = next(&mut log);
    do_step(&mut log, &job, "charge");
    let job = unfinished::restart(&mut log, &job);
    assert!(unfinished::try_step(&mut log, &job, "pay").is_err());

    assert_eq!(log.machine.unknown_outcomes(), 2);
    log
}

/// Ends with a crashed service and a crashed election, from before and after an outage.
fn crashes_and_outages() -> Log {
    let mut log = new_cluster();
    crashes::register(&mut log, "one", 1_000);
    crashes::campaign(&mut log, 1, 0);
    log.apply(1_000, Vec::new());

    log.leaderless_ms += DAY_MS;
    log.apply(1_000, Vec::new());
    crashes::expire(&mut log, 1);

    assert_eq!(crashes::crashes(&log).len(), 2);
    log
}

/// Ends while new work waits, and so do a lock that was held and one that was free.
fn held_after_restore() -> Log {
    let mut log = holds::add_backups(new_cluster(), &[]);
    log.run(holds::acquire("held", 1));
    unfinished::enqueue_again(&mut log);

    let revision = Revision(1 << 30);
    restore_with_hold(&mut log.machine, revision);
    log.steps.as_mut().unwrap().push(Step::HeldRestore(revision));

    log.run(session(SessionId(1)));
    holds::assert_refuses_new_work(&mut log, "AwaitingResume");
    log.run(m!(CounterSetRequest, name: "c", value: 7, repair: true));
    log.run(m!(JobCancelRequest, queue: "q", key: "k"));
    log
}

fn resumed_after_restore() -> Log {
    let mut log = held_after_restore();
    holds::resume(&mut log);
    assert!(unfinished::enqueue_again(&mut log).duplicate);

    log.run(m!(IdempotencyBeginRequest, key: "lost"));
    log.run(holds::acquire("held", 1));
    log.run(holds::acquire("free", 1));
    for _ in 0..3 {
        log.apply(RESTORED_LOCK_WAIT_MS / 3, Vec::new());
    }
    log
}

fn rolled_back() -> Log {
    let mut log = holds::add_backups(new_cluster(), &["b"]);
    unfinished::enqueue_again(&mut log);
    holds::roll_back(&mut log);

    log.run(m!(JobCancelRequest, queue: "q", key: "k"));
    log.run(m!(BackupAcceptLossRequest));

    assert!(unfinished::enqueue_again(&mut log).duplicate);
    log
}
