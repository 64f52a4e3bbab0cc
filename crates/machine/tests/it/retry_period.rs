//! `RETRY` repeats an unknown outcome only for a time: see `src/rules/idempotency/retry_period.rs`.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{DAY_MS, begin_with, fail_charge, of_step, read, read_charge, started};
use crate::unfinished::{MINUTE_MS, begin, next, reject};
use crate::work::{Log, m};

const HOUR_MS: u64 = 60 * MINUTE_MS;
const FOREVER_MS: u64 = 36_525 * DAY_MS;
const TODAY: WallTime = WallTime(20_000 * DAY_MS);

fn payment() -> v1::IdempotencyBeginRequest {
    m!(IdempotencyBeginRequest, key: "pay", on_unknown: OnUnknown::Retry)
}

fn payment_for(retry_for_ms: u64) -> v1::IdempotencyBeginRequest {
    v1::IdempotencyBeginRequest { retry_for_ms: Some(retry_for_ms), ..payment() }
}

fn cluster_of_version(version: u16) -> Log {
    let mut log = Log::of_version(version);
    log.wall = TODAY;
    log
}

fn after_timeout_of(request: v1::IdempotencyBeginRequest) -> Log {
    let mut log = cluster_of_version(CLUSTER_VERSION);
    time_out(&mut log, request);
    log
}

#[track_caller]
fn time_out(log: &mut Log, request: v1::IdempotencyBeginRequest) {
    end_with(log, request, How::Unknown(true));
}

#[track_caller]
fn end_with(log: &mut Log, request: v1::IdempotencyBeginRequest, how: How) {
    let Begun::Granted(granted) = begin(log, request).unwrap() else { panic!("no attempt") };
    log.run(m!(IdempotencyFailRequest, key: "pay", attempt: granted.attempt, how: how));
}

fn pass(log: &mut Log, ms: u64) {
    log.wall.0 += ms;
    log.apply(ms, Vec::new());
}

/// Starts a leader whose clock shows `wall`. It takes a step forward for an outage.
fn restart_at(log: &mut Log, wall: u64) {
    log.leaderless_ms += wall.saturating_sub(log.wall.0);
    log.wall = WallTime(wall);
    log.apply(0, Vec::new());
}

/// Whether the request would run, in a copy of the state.
#[track_caller]
fn repeats(log: &mut Log, request: v1::IdempotencyBeginRequest) -> bool {
    match begin(&mut log.fork(), request) {
        Ok(Begun::Granted(_)) => true,
        Err(error) if error.contains("NeedsReconcile") && error.contains("retry_for_ms") => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_unknown_outcome_is_repeated_for_23_hours() {
    let mut log = after_timeout_of(payment());

    pass(&mut log, 23 * HOUR_MS - 1);
    assert!(repeats(&mut log, payment()));

    pass(&mut log, 1);
    let refusal = begin(&mut log, payment()).unwrap_err();
    assert!(refusal.contains("`retry` has ended after 23 hours"), "{refusal}");
    assert_eq!(log.machine.blocking_outcomes(), 1);
}

#[test]
fn hourly_retries_do_not_keep_the_period_open() {
    for how in [How::Unknown(true), How::Retryable(true), How::NothingRan(true)] {
        let mut log = after_timeout_of(payment());

        for _ in 1..23 {
            pass(&mut log, HOUR_MS);
            end_with(&mut log, payment(), how.clone());
        }
        pass(&mut log, HOUR_MS);

        assert!(!repeats(&mut log, payment()), "{how:?}");
    }
}

#[test]
fn attempts_that_did_nothing_begin_no_period() {
    let mut log = cluster_of_version(CLUSTER_VERSION);
    end_with(&mut log, payment(), How::Retryable(true));
    pass(&mut log, 3 * DAY_MS);

    time_out(&mut log, payment());
    pass(&mut log, 22 * HOUR_MS);

    assert!(repeats(&mut log, payment()));
}

#[test]
fn a_release_starts_afresh() {
    let mut log = after_timeout_of(payment());
    pass(&mut log, 3 * DAY_MS);
    begin(&mut log, payment()).unwrap_err();

    log.run(m!(IdempotencyReconcileRequest, key: "pay", decision: Decision::Release(true)));
    time_out(&mut log, payment());

    pass(&mut log, 22 * HOUR_MS);
    assert!(repeats(&mut log, payment()));
    pass(&mut log, HOUR_MS);
    assert!(!repeats(&mut log, payment()));
}

#[test]
fn the_shortest_period_of_all_attempts_counts() {
    let mut short = after_timeout_of(payment_for(HOUR_MS));
    time_out(&mut short, payment_for(FOREVER_MS));
    pass(&mut short, HOUR_MS);
    assert!(!repeats(&mut short, payment_for(FOREVER_MS)));

    let mut long = after_timeout_of(payment_for(FOREVER_MS));
    pass(&mut long, 400 * DAY_MS);
    assert!(repeats(&mut long, payment_for(FOREVER_MS)));
    assert!(!repeats(&mut long, payment()));
}

#[test]
fn a_webhook_has_no_limit_unless_it_sets_one() {
    let event = |request| v1::IdempotencyBeginRequest { webhook: true, ..request };
    let mut log = after_timeout_of(event(payment()));

    pass(&mut log, 20 * DAY_MS);

    assert!(repeats(&mut log, event(payment())));
    assert!(!repeats(&mut log, event(payment_for(DAY_MS))));
}

#[test]
fn a_period_needs_the_policy_and_a_sensible_length() {
    let careful = m!(IdempotencyBeginRequest, key: "pay", retry_for_ms: DAY_MS);

    for request in [careful, payment_for(999), payment_for(FOREVER_MS + 1)] {
        assert!(begin(&mut Log::current(), request).unwrap_err().contains("retry_for_ms"));
    }
}

#[test]
fn an_outage_counts_even_if_the_clock_is_only_set_after_the_start() {
    let mut plain = after_timeout_of(payment());
    let mut unset = plain.fork();

    restart_at(&mut plain, TODAY.0 + 3 * DAY_MS);
    restart_at(&mut unset, 1);
    unset.wall = plain.wall;

    assert!(!repeats(&mut plain, payment()));
    assert!(!repeats(&mut unset, payment()));
}

#[test]
fn a_clock_that_is_wrong_for_a_moment_has_no_lasting_effect() {
    let mut ahead_at_a_start = after_timeout_of(payment());
    restart_at(&mut ahead_at_a_start, TODAY.0 + 400 * DAY_MS);
    begin(&mut ahead_at_a_start, payment()).unwrap_err();
    ahead_at_a_start.wall = TODAY;
    assert!(repeats(&mut ahead_at_a_start, payment()));

    let mut ahead_at_the_attempt = Log::current();
    ahead_at_the_attempt.wall = WallTime(TODAY.0 + 400 * DAY_MS);
    time_out(&mut ahead_at_the_attempt, payment());
    ahead_at_the_attempt.wall = TODAY;
    pass(&mut ahead_at_the_attempt, HOUR_MS);
    assert!(repeats(&mut ahead_at_the_attempt, payment()));
    restart_at(&mut ahead_at_the_attempt, TODAY.0 + 3 * DAY_MS);
    assert!(!repeats(&mut ahead_at_the_attempt, payment()));
}

#[test]
fn a_suspend_of_the_leader_counts() {
    let mut log = after_timeout_of(payment());

    log.wall.0 += 2 * DAY_MS;

    assert!(!repeats(&mut log, payment()));
}

#[test]
fn the_time_since_a_backup_counts_only_for_its_own_attempts() {
    let restored = |mut log: Log| {
        log.apply(0, Vec::new());
        log.machine.restore(Revision(1 << 40), None).unwrap();
        let mut log = log.fork();
        restart_at(&mut log, TODAY.0 + 3 * DAY_MS);
        log
    };

    let mut with_attempt = restored(after_timeout_of(payment()));
    let mut without = restored(cluster_of_version(CLUSTER_VERSION));
    time_out(&mut without, payment());
    pass(&mut without, HOUR_MS);

    assert!(!repeats(&mut with_attempt, payment()));
    assert!(repeats(&mut without, payment()));
}

#[test]
fn a_waiter_takes_over_only_within_the_period() {
    let mut log = cluster_of_version(CLUSTER_VERSION);
    begin(&mut log, payment_for(30_000)).unwrap();
    log.run(v1::IdempotencyBeginRequest { wait_ms: HOUR_MS, ..payment() });

    pass(&mut log, MINUTE_MS);

    let [(_, reply)] = &log.out.replies[..] else { panic!("{:?}", log.out.replies) };
    assert!(format!("{reply:?}").contains("`retry` has ended after 30 seconds"), "{reply:?}");
    assert_eq!(log.machine.blocking_outcomes(), 1);
}

#[test]
fn attempts_from_before_the_upgrade_get_the_default_period_from_the_first_one() {
    let mut log = cluster_of_version(2);
    time_out(&mut log, payment());
    pass(&mut log, 22 * HOUR_MS);
    time_out(&mut log, payment());

    let mut not_upgraded = log.fork();
    log.submit(Txn::of_member(Op::RaiseVersion { to: 3 })).unwrap();
    assert!(repeats(&mut log, payment()));
    pass(&mut log, HOUR_MS);
    pass(&mut not_upgraded, 3 * DAY_MS);

    assert!(!repeats(&mut log, payment_for(FOREVER_MS)));
    assert!(repeats(&mut not_upgraded, payment()));
}

#[test]
fn a_job_that_is_redriven_too_late_waits_for_a_decision_without_an_attempt() {
    let (mut log, job) = started(1);
    fail_charge(&mut log, &job, How::Unknown(true));
    reject(&mut log, &job);
    pass(&mut log, 3 * DAY_MS);
    assert_eq!(log.machine.blocking_outcomes(), 0);
    assert!(read_charge(&log, &job).unwrap().retry_over());

    log.run(m!(RedriveRequest, queue: "q"));
    let job = next(&mut log);
    let refusal = begin_with(&mut log, &job, "charge", OnUnknown::Retry).unwrap_err();
    log.run(m!(JobReleaseRequest, id: &job.id, token: job.token, awaits_decision: true));

    assert!(refusal.contains("retry_for_ms"), "{refusal}");
    let waiting = read(&log).unwrap();
    assert_eq!((&*waiting.state, waiting.attempt), ("needs-decision", 0));
    assert_eq!(log.machine.blocking_outcomes(), 1);

    let release = Decision::Release(true);
    log.run(of_step!(IdempotencyReconcileRequest, job, "charge", decision: release));
    let job = next(&mut log);
    assert!(matches!(
        begin_with(&mut log, &job, "charge", OnUnknown::Retry),
        Ok(Begun::Granted(_))
    ));
}

#[test]
fn a_job_whose_once_is_too_late_waits_for_the_decision_without_an_attempt() {
    let (mut log, job) = started(1);
    let in_job = v1::IdempotencyBeginRequest { parent_job: job.id.clone(), ..payment() };
    time_out(&mut log, in_job.clone());
    reject(&mut log, &job);
    pass(&mut log, 3 * DAY_MS);
    log.run(m!(RedriveRequest, queue: "q"));

    for _ in 0..3 {
        pass(&mut log, 10 * MINUTE_MS);
        let job = next(&mut log);
        begin(&mut log, in_job.clone()).unwrap_err();
        log.run(m!(NackRequest, id: &job.id, token: job.token));

        let waiting = read(&log).unwrap();
        assert_eq!((&*waiting.state, waiting.attempt), ("needs-decision", 0));
        assert_eq!(waiting.reason_code(), "once-undecided");
    }

    // The decision wakes the job, and its next failure counts.
    let mut log = log.fork();
    log.run(m!(IdempotencyReconcileRequest, key: "pay", decision: Decision::Release(true)));
    let job = next(&mut log);
    log.run(m!(NackRequest, id: &job.id, token: job.token));
    assert_eq!(read(&log).unwrap().state, "dead");
}

#[test]
fn keys_that_block_a_caller_are_listed_before_abandoned_retries() {
    let mut log = Log::current();
    for (key, policy) in [
        ("a", OnUnknown::Retry),
        ("b", OnUnknown::Retry),
        ("c", OnUnknown::Retry),
        ("payout", OnUnknown::Ask),
    ] {
        log.run(m!(IdempotencyBeginRequest, scope: "s/1", key: key, on_unknown: policy));
    }
    pass(&mut log, MINUTE_MS);
    pass(&mut log, DAY_MS);
    let late = m!(IdempotencyBeginRequest, scope: "s/1", key: "c", on_unknown: OnUnknown::Retry);
    begin(&mut log, late).unwrap_err();

    for limit in 1..=5u32 {
        let mut list =
            m!(IdempotencyListRequest, all_scopes: true, state: "needs-reconcile", limit: limit);
        let mut keys = Vec::new();
        loop {
            let view = QueryContext::new(&log.machine, NamespaceId::DEFAULT);
            let reply = Query::IdempotencyList(list.clone()).run(&view);
            let Ok(QueryReply::IdempotencyList(page)) = reply else { panic!("{reply:?}") };
            keys.extend(page.records.into_iter().map(|record| record.key));
            list.after = page.next;
            if list.after.is_empty() {
                break;
            }
        }
        assert_eq!(keys, ["c", "payout", "a", "b"]);
    }
    assert_eq!((log.machine.unknown_outcomes(), log.machine.blocking_outcomes()), (4, 2));
}

#[test]
fn a_frozen_repeat_is_not_revived_after_the_period() {
    for (is_repeat, frozen_ms, is_revived) in
        [(true, HOUR_MS, true), (true, DAY_MS, false), (false, DAY_MS, true)]
    {
        let mut log = cluster_of_version(CLUSTER_VERSION);
        if is_repeat {
            time_out(&mut log, payment());
        }
        let Ok(Begun::Granted(granted)) = begin(&mut log, payment()) else { panic!("no attempt") };
        let heartbeat = m!(IdempotencyHeartbeatRequest, key: "pay", attempt: granted.attempt);

        let mut after_outage = log.fork();
        restart_at(&mut after_outage, TODAY.0 + frozen_ms);
        pass(&mut log, frozen_ms);

        for mut log in [log, after_outage] {
            assert_eq!(log.submit(Txn::of(heartbeat.clone().into())).is_ok(), is_revived);
            log.run(m!(IdempotencyCompleteRequest, key: "pay", attempt: granted.attempt));
        }
    }
}
