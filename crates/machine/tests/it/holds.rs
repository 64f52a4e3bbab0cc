//! New work is held back after a start and after a rollback: see `src/rules/rollbacks.rs`.

use tenure_machine::*;

use crate::cluster::{add, register};
use crate::job_steps::{DAY_MS, call, receive};
use crate::unfinished::enqueue_again;
use crate::work::{Log, m, put, session};

const RESTART: u64 = 7;

/// A cluster with these backups, the sessions 1 and 2, and the pool `p` with one unit.
fn with_backups(names: &[&str]) -> Log {
    add_backups(Log::default(), names)
}

pub(crate) fn add_backups(mut log: Log, names: &[&str]) -> Log {
    for name in names {
        log.run(m!(BackupReportRequest, name: *name));
    }
    log.run(session(SessionId(1)));
    log.run(session(SessionId(2)));
    log.run(m!(PoolCreateRequest, name: "p", capacity: 1u64));
    log
}

fn restart(log: &mut Log, id: u64) {
    log.run(Op::MajorityRestarted { id, committed: Index(0) });
}

fn compare(log: &mut Log, name: &str, restart_id: u64) {
    log.run(m!(BackupReportRequest, name: name, compared_restart: restart_id));
}

pub(crate) fn roll_back(log: &mut Log) {
    restart(log, RESTART);
    let (cluster, cause) = (log.machine.cluster(), v1::BackupForkCause::Rollback);
    log.run(m!(BackupReportForkRequest, id: RESTART, cluster_id: cluster, cause: cause));
    compare(log, "b", RESTART);
}

pub(crate) fn acquire(name: &str, session: u64) -> v1::LockAcquireRequest {
    let wait = v1::lock_acquire_request::Wait::WaitMs(DAY_MS);
    m!(LockAcquireRequest, name: name, session: session, wait: wait)
}

/// Applies a call that grants something, and returns the token.
fn token_of(log: &mut Log, op: impl Into<Op>) -> u64 {
    log.run(op);
    log.machine.revision().0
}

fn next_number(log: &mut Log) -> u64 {
    match call(log, m!(SequenceNextRequest, name: "s")) {
        Ok(CallReply::SequenceNext(reply)) => reply.first,
        other => panic!("{other:?}"),
    }
}

fn new_work() -> Vec<Op> {
    vec![
        m!(IdempotencyBeginRequest, key: "new").into(),
        m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, key: "new")]).into(),
        m!(JobSendRequest, queue: "q", key: "new", name: "paid", value: "true").into(),
        m!(ReserveRequest, pool: "p", quantity: 1u64).into(),
        m!(SequenceNextRequest, name: "s").into(),
        acquire("new", 1).into(),
        m!(LockAcquireManyRequest, session: 1u64, locks: [m!(LockItem, name: "many")]).into(),
    ]
}

#[track_caller]
pub(crate) fn assert_refuses_new_work(log: &mut Log, code: &str) {
    for op in new_work() {
        let error = call(log, op).unwrap_err();
        assert!(error.contains(code), "{error}");
    }
}

#[test]
fn new_work_waits_until_each_backup_has_compared_the_newest_start() {
    let mut log = with_backups(&["a", "b"]);
    restart(&mut log, 1);
    compare(&mut log, "b", 1);
    restart(&mut log, 2);

    compare(&mut log, "a", 2);
    compare(&mut log, "b", 1);
    log = log.fork();
    assert_refuses_new_work(&mut log, "AwaitingBackups");

    compare(&mut log, "b", 2);
    for op in new_work() {
        log.run(op);
    }
}

#[test]
fn a_backup_that_misses_a_start_is_left_out_until_it_returns() {
    let mut log = with_backups(&["b"]);
    restart(&mut log, 1);
    assert_eq!(log.machine.next_deadline(0), Some(LogTime(BACKUP_WAIT_MS)));

    log.apply(BACKUP_WAIT_MS - 1, Vec::new());
    assert!(log.machine.holds_work());
    log.apply(1, Vec::new());
    restart(&mut log, 2);
    assert!(!log.machine.holds_work());

    compare(&mut log, "b", 2);
    restart(&mut log, 3);
    assert!(log.machine.holds_work());
}

#[test]
fn no_work_waits_without_a_backup_or_after_a_restore() {
    let mut log = with_backups(&["b"]);
    restart(&mut log, 1);

    let mut restored = log.fork();
    restored.machine.restore(Revision(1_000), None).unwrap();
    log.run(m!(BackupForgetRequest, name: "b"));
    restart(&mut log, 2);

    assert!(!restored.machine.holds_work() && !log.machine.holds_work());
}

#[test]
fn a_rollback_refuses_new_work_while_begun_work_continues() {
    let mut log = with_backups(&["b"]);
    let attempt = token_of(&mut log, m!(IdempotencyBeginRequest, key: "begun"));
    let token = token_of(&mut log, acquire("l", 1));
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob)]));

    roll_back(&mut log);

    assert_refuses_new_work(&mut log, "RolledBack");
    assert_eq!(receive(&mut log, "q"), []);
    log.run(m!(IdempotencyCompleteRequest, key: "begun", attempt: attempt));
    log.run(m!(LockAcquireRequest, name: "l", session: 1u64, reentrant: true));
    log.run(m!(LockReleaseRequest, name: "l", session: 1u64, token: token));
    log.run(session(SessionId(3)));
    log.run(Op::Put(put("key", 1)));
}

#[test]
fn waiters_keep_their_places_and_are_served_when_the_wait_ends() {
    for times_out in [false, true] {
        let mut log = with_backups(&["b"]);
        log.run(acquire("l", 1));
        log.run(acquire("l", 2));
        log.run(m!(ReserveRequest, pool: "p", quantity: 1u64, session: 1u64));
        let wait = v1::reserve_request::Wait::WaitMs(DAY_MS);
        log.run(m!(ReserveRequest, pool: "p", quantity: 1u64, wait: wait));
        log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, group: "g")]));

        restart(&mut log, RESTART);
        log.run(Op::SessionEnd { session: SessionId(1), token: None });
        log.run(m!(ReceiveRequest, queues: ["q".into()], groups: ["g".into()], wait_ms: 20_000u64));
        log = log.fork();
        assert_eq!(log.machine.counts().waiters, 3);

        if times_out {
            log.apply(BACKUP_WAIT_MS, Vec::new());
        } else {
            compare(&mut log, "b", RESTART);
        }
        assert_eq!(log.machine.counts().waiters, 0);
        assert!(log.out.replies.iter().all(|(_, reply)| reply.result.is_ok()));
        assert_eq!(receive(&mut log, "q"), [], "the waiting worker has the job");
    }
}

#[test]
fn a_members_next_start_ends_the_waits_that_no_caller_can_resume() {
    let mut log = with_backups(&[]);
    log.run(add(1, MemberRole::Voter));
    log.run(acquire("l", 1));
    log.run(acquire("l", 2));
    log.run(m!(IdempotencyBeginRequest, key: "k"));
    let begin = || Txn::of(m!(IdempotencyBeginRequest, key: "k", wait_ms: 20_000u64).into());
    log.submit(begin()).unwrap();
    log.submit(Txn { request: Some(RequestId::Uuid([1; 16])), ..begin() }).unwrap();

    // All callers wait at boot 1 of member 1.
    let mut waiters_after_start = |member, boot| {
        let at = Position { index: Index(log.machine.position().index.0 + 1), term: Term(1) };
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp: log.machine.stamp(),
            origin: Origin { member: MemberId(member), boot, first: 1 },
            txns: vec![Txn::of_member(register(member, CLUSTER_VERSION))],
            ..Batch::default()
        };
        log.machine.apply(at, batch, &mut log.out).unwrap();
        log.machine.counts().waiters
    };

    assert_eq!(waiters_after_start(1, 1), 3);
    assert_eq!(waiters_after_start(2, 2), 3);
    assert_eq!(waiters_after_start(1, 2), 1);
}

#[test]
fn a_renewal_after_a_start_is_a_write_but_a_report_or_a_checkpoint_is_not() {
    let mut log = with_backups(&["b"]);
    let session = SessionId(1);
    let token = log.machine.session(session).unwrap().token;
    let checkpoint = |remaining_ms| Op::SessionCheckpoint { session, token, remaining_ms };

    restart(&mut log, RESTART);
    compare(&mut log, "b", RESTART);
    log.run(checkpoint(Some(1_000)));
    assert!(log.fork().machine.has_only_started());

    log.run(checkpoint(None));
    assert!(!log.machine.has_only_started());
}

#[test]
fn a_wait_for_a_key_that_becomes_free_can_be_repeated_under_its_request_id() {
    let mut log = with_backups(&["b"]);
    let first = m!(IdempotencyBeginRequest, key: "k", waiter: "first");
    let second = m!(IdempotencyBeginRequest, key: "k", wait_ms: 20_000u64);
    let second = Txn { request: Some(RequestId::Uuid([1; 16])), ..Txn::of(second.into()) };
    log.run(first);
    log.submit(second.clone()).unwrap();

    restart(&mut log, RESTART);
    log.run(m!(IdempotencyCancelWaitRequest, key: "k", waiter: "first"));
    let (_, reply) = &log.out.replies[0];
    assert!(reply.result.as_ref().is_err_and(Rejection::awaits_backups));

    compare(&mut log, "b", RESTART);
    assert!(format!("{:?}", log.submit(second)).contains("Granted"));
}

#[test]
fn an_accepted_rollback_issues_no_token_or_number_again() {
    let mut lost = with_backups(&["b"]);
    lost.run(acquire("l", 1));
    lost.run(acquire("l", 2));
    let mut log = lost.fork();
    let lost_number = (0..100).map(|_| next_number(&mut lost)).max().unwrap();

    roll_back(&mut log);
    log.run(m!(BackupAcceptLossRequest));
    assert!(log.out.breaks_history);
    log = log.fork();

    assert_eq!(log.machine.counts().sessions + log.machine.counts().waiters, 0);
    assert!(log.machine.compacted() > lost.machine.revision());
    assert!(next_number(&mut log) > lost_number);
    log.run(session(SessionId(3)));
    assert!(token_of(&mut log, acquire("l", 3)) > lost.machine.revision().0);
}

#[test]
fn only_a_warning_about_a_rollback_changes_the_revision_when_it_is_dismissed() {
    use v1::BackupForkCause::{DiskClone, LaterRestore, MaybeLost, Rollback};

    for cause in [DiskClone, LaterRestore, MaybeLost, Rollback] {
        let mut log = with_backups(&[]);
        restart(&mut log, RESTART);
        log.run(m!(BackupReportForkRequest, id: RESTART, cause: cause));
        let before = log.machine.revision();

        log.run(m!(BackupAcceptLossRequest));

        assert_eq!(log.machine.revision() > before, cause == Rollback);
    }
}

#[test]
fn the_alarm_names_the_backup_with_the_most_of_the_lost_history() {
    let mut log = with_backups(&[]);
    restart(&mut log, RESTART);

    for (location, last_index) in [("lagging", 20u64), ("current", 90), ("lagging", 20)] {
        let fork = m!(BackupReportForkRequest, id: RESTART, cause: v1::BackupForkCause::Rollback, location: location);
        log.run(v1::BackupReportForkRequest { last_index, ..fork });
    }

    assert_eq!(&*log.machine.open_forks().next().unwrap().location, "current");
}

#[test]
fn a_tick_stays_due_during_a_hold() {
    let mut log = with_backups(&["b"]);
    log.run(m!(SchedulePutRequest, name: "s", calendar: "@every 1h", queue: "q"));
    let changed = log.machine.revision();
    let tick = ScheduleTick {
        name: "s".into(),
        changed,
        seen: 0,
        at: 1,
        run: true,
        next: 2,
        ..Default::default()
    };

    restart(&mut log, RESTART);
    log.run(Op::Tick(Box::new(tick.clone())));
    assert_eq!(log.machine.revision(), changed);

    compare(&mut log, "b", RESTART);
    log.run(Op::Tick(Box::new(tick)));
    assert_eq!(receive(&mut log, "q").len(), 1);
}

#[test]
fn a_user_who_may_only_read_backups_cannot_report() {
    let mut log = with_backups(&["b"]);
    log.run(m!(RoleAddRequest, name: "reader"));
    let permission = m!(Permission, kind: "backups", read: true);
    log.run(m!(RoleGrantRequest, name: "reader", permission: permission));
    for name in ["root", "reader"] {
        log.run(m!(UserAddRequest, name: name, no_password: true, roles: [name.into()]));
    }
    log.run(m!(AccessEnableRequest));
    log.submit(Txn::of_member(Op::MajorityRestarted { id: RESTART, committed: Index(0) })).unwrap();

    let reports: [Op; 3] = [
        m!(BackupReportRequest, name: "own", location: "x").into(),
        m!(BackupReportRequest, name: "b", location: "x", compared_restart: RESTART).into(),
        m!(BackupReportForkRequest, id: 1u64, location: "x").into(),
    ];
    for report in reports {
        let refusal = log.submit(Txn { principal: "reader".into(), ..Txn::of(report) });
        assert!(refusal.unwrap_err().to_string().contains("`write backups`"));
    }

    assert_eq!(log.machine.open_forks().count(), 0);
    let awaited = log.machine.backups().iter().filter(|backup| backup.awaited);
    assert_eq!(awaited.map(|backup| &backup.location).collect::<Vec<_>>(), ["b"]);
}

/// The state after `tenure restore --replace`.
pub(crate) fn restored(log: &mut Log, awaits_resume: bool) -> Log {
    let mut restored = log.fork();
    restored.machine.keep_held_locks_back();
    let restore = if awaits_resume { Machine::restore_and_hold } else { Machine::restore };
    let revision = Revision(restored.machine.restored_at().0 + (1 << 30));
    restore(&mut restored.machine, revision, None).unwrap();

    let mut restored = restored.fork();
    restored.run(session(SessionId(1)));
    restored
}

pub(crate) fn resume(log: &mut Log) {
    log.run(m!(RestoreConfigureRequest, resume: true));
}

#[test]
fn a_restored_cluster_takes_units_and_changes_counters_only_for_a_repair() {
    let mut log = restored(&mut with_backups(&[]), true);

    assert_refuses_new_work(&mut log, "AwaitingResume");
    let changes: [Op; 3] = [
        m!(CounterAddRequest, name: "c", delta: 1).into(),
        m!(CounterSetRequest, name: "c", value: 1).into(),
        m!(CounterDeleteRequest, name: "c").into(),
    ];
    for change in changes.clone() {
        assert!(call(&mut log, change).unwrap_err().contains("AwaitingResume"));
    }
    log.run(m!(CounterSetRequest, name: "c", value: 7, repair: true));
    log.run(m!(ReserveRequest, pool: "p", quantity: 1u64, confirm: true, repair: true));

    resume(&mut log);
    for change in changes {
        log.run(change);
    }
    assert!(call(&mut log, m!(ReserveRequest, pool: "p", quantity: 1u64)).is_err());
}

#[test]
fn a_job_that_is_removed_before_a_restore_is_resumed_keeps_its_key() {
    let mut backup = with_backups(&[]);
    enqueue_again(&mut backup);
    let removals: [Op; 2] = [
        m!(JobCancelRequest, queue: "q", key: "k").into(),
        m!(PurgeRequest, queue: "q", confirm: "q").into(),
    ];

    for removal in removals {
        let mut early = restored(&mut backup, true);
        let mut late = early.fork();
        early.run(removal.clone());
        resume(&mut early);
        resume(&mut late);
        late.run(removal);

        assert!(enqueue_again(&mut early).duplicate && receive(&mut early, "q").is_empty());
        assert!(!enqueue_again(&mut late).duplicate);
    }
}

#[test]
fn a_job_that_is_cancelled_after_a_rollback_keeps_its_key_from_version_2_on() {
    for (version, keeps_key) in [(1, false), (2, true)] {
        let mut log = add_backups(Log::of_version(version), &["b"]);
        enqueue_again(&mut log);
        roll_back(&mut log);

        log.run(m!(JobCancelRequest, queue: "q", key: "k"));
        log.run(m!(BackupAcceptLossRequest));

        assert_eq!(enqueue_again(&mut log).duplicate, keeps_key);
    }
}

#[test]
fn a_repair_needs_the_permission_to_manage() {
    let mut log = with_backups(&[]);
    log.run(m!(RoleAddRequest, name: "shop"));
    for kind in ["pools", "counters"] {
        let permission = m!(Permission, kind: kind, write: true);
        log.run(m!(RoleGrantRequest, name: "shop", permission: permission));
    }
    for name in ["root", "shop"] {
        log.run(m!(UserAddRequest, name: name, no_password: true, roles: [name.into()]));
    }
    log.run(m!(AccessEnableRequest));

    for repair in [true, false] {
        let calls: [Op; 2] = [
            m!(CounterSetRequest, name: "c", value: 7, repair: repair).into(),
            m!(ReserveRequest, pool: "p", quantity: 1u64, confirm: true, repair: repair).into(),
        ];
        for op in calls {
            assert_eq!(
                log.submit(Txn { principal: "shop".into(), ..Txn::of(op) }).is_err(),
                repair
            );
        }
    }
}

#[test]
fn a_resume_starts_the_settle_period_and_serves_the_waiting_workers() {
    let mut log = with_backups(&[]);
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob)]));
    let mut log = restored(&mut log, true);
    log.apply(3 * DAY_MS, Vec::new());
    log.run(m!(ReceiveRequest, queues: ["q".into()], wait_ms: 20_000u64));
    assert_eq!(log.machine.counts().waiters, 1);

    resume(&mut log);

    assert_eq!(log.machine.counts().waiters, 0);
    assert_eq!(log.machine.settle_remaining_ms(), DAY_MS);
    log.apply(DAY_MS, Vec::new());
    assert_eq!(log.machine.settle_remaining_ms(), 0);
}

#[test]
fn a_resume_ends_no_other_hold_and_accepting_a_loss_resumes_nothing() {
    let mut log = restored(&mut with_backups(&["b"]), true);
    roll_back(&mut log);
    let mut accepted = log.fork();

    resume(&mut log);
    accepted.run(m!(BackupAcceptLossRequest));
    accepted.run(session(SessionId(1)));

    assert_refuses_new_work(&mut log, "RolledBack");
    assert_refuses_new_work(&mut accepted, "AwaitingResume");
}

#[test]
fn after_a_restore_a_free_lock_waits_for_the_default_ttl() {
    let mut log = restored(&mut with_backups(&[]), true);
    resume(&mut log);

    let refusal = call(&mut log, m!(LockAcquireRequest, name: "l", session: 1u64)).unwrap_err();
    assert!(refusal.contains("after a restore"), "{refusal}");
    log.run(acquire("l", 1));
    log.apply(RESTORED_LOCK_WAIT_MS - 1, Vec::new());
    log = log.fork();
    assert_eq!(log.machine.counts().waiters, 1);

    assert_eq!(log.machine.next_deadline(0), Some(log.machine.stamp().plus(1)));
    log.apply(1, Vec::new());
    assert_eq!((log.machine.counts().waiters, log.machine.counts().locks_held), (0, 1));
}

#[test]
fn after_a_restore_a_held_lock_waits_for_its_own_ttl_unless_it_is_released() {
    let mut log = with_backups(&[]);
    let mut tokens = Vec::new();
    for (id, name) in [(3, "kept"), (4, "released")] {
        let hold = m!(LockAcquireRequest, name: name, ttl_ms: 60_000u64, owner_id: "ann");
        let server_input = ServerInput::Session(SessionId(id));
        let logged = LoggedCall { call: Call::LockAcquire(hold), server_input };
        tokens.push(token_of(&mut log, Op::Call(Box::new(logged))));
    }
    log.apply(50_000, Vec::new());
    let mut log = restored(&mut log, false);
    let is_free = |log: &mut Log, name: &str| {
        call(log, m!(LockAcquireRequest, name: name, session: 1u64, owner_id: "ann")).is_ok()
    };

    log.run(
        m!(LockForceReleaseRequest, name: "released", expected_token: tokens[1], reason: "gone"),
    );
    assert!(is_free(&mut log, "released") && is_free(&mut log, "other"));

    log.apply(59_999, Vec::new());
    assert!(!is_free(&mut log, "kept"));
    log.apply(1, Vec::new());
    assert!(is_free(&mut log, "kept"));
}
