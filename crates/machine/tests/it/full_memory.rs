//! There is always a way out of a full memory, and permanent keys do not pin files.

use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{DAY_MS, call};
use crate::unfinished::{MINUTE_MS, begin, pass};
use crate::work::{Log, m};

const FOREVER_MS: u64 = 36_525 * DAY_MS;

fn set_memory_limit(log: &mut Log, value: u64) {
    log.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value })).unwrap();
}

fn used(log: &Log) -> u64 {
    log.machine.memory().lasting()
}

fn charge(key: &str) -> v1::IdempotencyBeginRequest {
    let fingerprint = m!(Fingerprint, algorithm: "a", digest: key.as_bytes().to_vec());
    m!(IdempotencyBeginRequest, key: key, fingerprint: fingerprint)
}

/// Leaves an unknown outcome, and returns its effect key. `None` if the memory is full.
fn time_out(log: &mut Log, request: v1::IdempotencyBeginRequest) -> Option<String> {
    let key = request.key.clone();
    let Ok(Begun::Granted(granted)) = begin(log, request) else { return None };
    let how = How::Unknown(true);
    log.run(m!(IdempotencyFailRequest, key: key, attempt: granted.attempt, how: how));
    Some(granted.effect_key)
}

fn release(log: &mut Log, key: &str) {
    log.run(m!(IdempotencyReconcileRequest, key: key, decision: Decision::Release(true)));
}

#[test]
fn released_outcomes_make_room_and_keep_their_effect_keys() {
    let mut log = Log::current();
    set_memory_limit(&mut log, 128 << 10);
    let effect_keys: Vec<_> =
        (0..).map_while(|n| time_out(&mut log, charge(&format!("old-{n}")))).collect();

    (0..effect_keys.len()).for_each(|n| release(&mut log, &format!("old-{n}")));

    let mut log = log.fork();
    for n in 0..effect_keys.len() - 10 {
        assert!(time_out(&mut log, charge(&format!("new-{n}"))).is_some(), "{n}");
    }
    assert_eq!(time_out(&mut log, charge("old-0")).as_ref(), effect_keys.first());
}

#[test]
fn a_released_record_stays_if_a_new_one_would_get_another_effect_key() {
    let mut log = Log::current();
    log.run(m!(IdempotencyOnceRequest, key: "deleted"));
    log.run(m!(IdempotencyDeleteRequest, key: "deleted"));
    let first = [
        time_out(&mut log, charge("deleted")),
        time_out(&mut log, m!(IdempotencyBeginRequest, key: "printed later")),
    ];
    release(&mut log, "printed later");
    time_out(&mut log, charge("printed later"));
    release(&mut log, "printed later");
    release(&mut log, "deleted");

    log.submit(Txn::of_member(Op::ReclaimMemory { bytes: 1 << 30 })).unwrap();

    assert_eq!(["deleted", "printed later"].map(|key| time_out(&mut log, charge(key))), first);
}

#[test]
fn deletions_and_releases_work_far_above_the_limit() {
    let mut log = Log::current();
    log.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 100 });
    for n in 0..1_000 {
        log.run(m!(IdempotencyOnceRequest, key: n.to_string(), retention_ms: FOREVER_MS));
    }
    time_out(&mut log, charge("unknown"));
    log.run(m!(ConfigPublishRequest, key: "c", content: "1"));
    set_memory_limit(&mut log, 1_024);

    release(&mut log, "unknown");
    log.run(m!(ConfigDeleteRequest, key: "c"));
    for n in 0..1_000 {
        let before = used(&log);
        log.run(m!(IdempotencyDeleteRequest, key: n.to_string()));
        assert!(used(&log) < before, "{n}");
    }
}

#[test]
fn a_partial_refund_works_while_new_sales_are_refused() {
    let mut log = Log::current();
    log.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 1 });
    log.run(m!(PoolCreateRequest, name: "p", capacity: 1_000_000u64));
    set_memory_limit(&mut log, 64 << 10);
    let take =
        |n: u64| m!(ReserveRequest, pool: "p", key: n.to_string(), quantity: 2u64, confirm: true);
    assert!((0..10_000).any(|n| call(&mut log, take(n)).is_err()));

    log.run(m!(PoolReturnRequest, name: "p", key: "0", quantity: 1u64, refund: "note"));
}

#[test]
fn permanent_keys_do_not_keep_the_files_of_expiring_ones() {
    let mut log = Log::current();
    log.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 20 });
    for minute in 0..120 {
        log.run(
            m!(IdempotencyOnceRequest, key: format!("cron-{minute}"), retention_ms: FOREVER_MS),
        );
        for n in 0..19 {
            log.run(m!(IdempotencyOnceRequest, key: format!("order-{minute}-{n}")));
        }
    }

    pass(&mut log, 32 * DAY_MS);
    (0..200).for_each(|_| pass(&mut log, MINUTE_MS));

    assert_eq!((log.machine.record_files().count(), log.machine.record_count()), (6, 120));
}
