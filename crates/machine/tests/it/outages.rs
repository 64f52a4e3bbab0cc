//! The age of a past event includes the time without a leader: see `src/tables/outages.rs`.

use tenure_machine::*;

use crate::work::{Log, m, session};

const OUTAGE_MS: u64 = 90_000;

/// Does some work, and then goes down for 90 s between two seconds of log time.
fn after_outage() -> Log {
    let mut log = Log::current();
    log.run(session(SessionId(1)));
    log.run(m!(LockAcquireRequest, name: "l", session: 1u64));
    log.run(m!(PoolCreateRequest, name: "p", capacity: 1u64));
    log.run(m!(ReserveRequest, pool: "p", quantity: 1u64, hold_ms: 60_000));
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![v1::NewJob::default()]));
    log.run(m!(IdempotencyBeginRequest, key: "open"));
    log.run(m!(IdempotencyOnceRequest, key: "done"));

    log.apply(1_000, vec![]);
    log.leaderless_ms += OUTAGE_MS;
    log.apply(1_000, vec![]);
    log.fork()
}

macro_rules! read {
    ($log:ident, $name:ident($request:expr)) => {{
        let view = QueryContext::new(&$log.machine, NamespaceId::DEFAULT);
        let Ok(QueryReply::$name(reply)) = Query::$name($request).run(&view) else { panic!() };
        reply
    }};
}

#[test]
fn a_past_event_keeps_its_time() {
    let mut log = after_outage();

    let lock = read!(log, LockGet(m!(LockGetRequest, name: "l"))).lock.unwrap();
    let hold = read!(log, PoolGet(m!(PoolGetRequest, name: "p"))).holds.remove(0);
    let job = read!(log, JobList(m!(JobListRequest, queue: "q"))).jobs.remove(0);
    let done = read!(log, IdempotencyGet(m!(IdempotencyGetRequest, key: "done"))).record.unwrap();
    let Ok(OpReply::Call(repeat)) =
        log.submit(Txn::of(m!(IdempotencyBeginRequest, key: "done").into()))
    else {
        panic!("the repeat fails")
    };
    let CallReply::IdempotencyBegin(v1::IdempotencyBeginReply {
        result: Some(v1::idempotency_begin_reply::Result::Replay(replay)),
        ..
    }) = &*repeat
    else {
        panic!("the work runs again")
    };

    let of_lock = [lock.holders[0].held_ms, lock.events[0].ago_ms];
    let of_record = [done.since_ms, done.first_seen_ms, replay.finished_ms, replay.first_seen_ms];
    for age_ms in
        [hold.age_ms, job.since_ms, job.age_ms].into_iter().chain(of_lock).chain(of_record)
    {
        assert_eq!(age_ms, OUTAGE_MS + 2_000);
    }
    assert_eq!(hold.remaining_ms, 58_000, "a lease still stands still");
}

#[test]
fn a_later_event_does_not_include_the_outage() {
    let mut log = after_outage();

    log.run(m!(IdempotencyOnceRequest, key: "later"));
    log.apply(500, vec![]);

    let record =
        read!(log, IdempotencyGet(m!(IdempotencyGetRequest, key: "later"))).record.unwrap();
    assert_eq!(record.since_ms, 500);
}

#[test]
fn a_settle_function_does_not_rely_on_the_length_of_an_outage() {
    let log = after_outage();

    let record = read!(log, IdempotencyGet(m!(IdempotencyGetRequest, key: "open"))).record.unwrap();

    assert_eq!((record.since_ms, record.downtime_ms), (2_000, Some(OUTAGE_MS)));
}
