//! Services and elections whose last process has crashed: see `src/rules/crashes.rs`.

use tenure_machine::*;

use crate::work::{Log, m, session};

const MINUTE: u64 = 60_000;
const DAY: u64 = 1_440 * MINUTE;

pub(crate) fn crashes(log: &Log) -> Vec<String> {
    let view = QueryContext::new(&log.machine, NamespaceId::DEFAULT);
    let Ok(QueryReply::CrashList(page)) = Query::CrashList(m!(CrashListRequest)).run(&view) else {
        panic!("the list fails")
    };

    let counted: u64 = log.machine.crash_counts().iter().map(|(_, count)| count).sum();
    assert_eq!(counted, page.crashes.len() as u64);
    page.crashes.iter().map(|it| format!("{} {}: {}", it.kind, it.name, it.reason)).collect()
}

pub(crate) fn register(log: &mut Log, instance: &str, ttl_ms: u64) {
    let kind = Some(v1::service_check::Kind::TtlMs(ttl_ms));
    let check = Some(v1::ServiceCheck { kind, ..Default::default() });
    log.run(
        m!(ServiceRegisterRequest, service: "web", instance: instance, address: "a", check: check),
    );
}

pub(crate) fn campaign(log: &mut Log, id: u64, lock_delay_ms: u64) {
    log.run(session(SessionId(id)));
    let request = v1::LockAcquireRequest {
        wait: Some(v1::lock_acquire_request::Wait::Forever(true)),
        ..m!(LockAcquireRequest, name: "boss", session: id, campaign: true, lock_delay_ms: lock_delay_ms)
    };
    log.run(request);
}

pub(crate) fn expire(log: &mut Log, id: u64) {
    let token = log.machine.session(SessionId(id)).unwrap().token;
    log.run(Op::SessionExpire { session: SessionId(id), token, term: Term(1) });
}

const SILENT: [&str; 1] = ["service web: no heartbeat came in time"];

#[test]
fn a_service_has_crashed_from_its_last_death_until_an_instance_returns() {
    let mut log = Log::current();
    register(&mut log, "one", 1_000);
    register(&mut log, "two", 5_000);

    log.apply(1_000, vec![]);
    assert!(crashes(&log).is_empty());

    log.apply(4_000, vec![]);
    assert_eq!(crashes(&log), SILENT);

    // It outlasts the instances, the service and a restart.
    log.apply(20 * MINUTE, vec![]);
    log.apply(6 * DAY, vec![]);
    let mut log = log.fork();
    assert_eq!(crashes(&log), SILENT);

    register(&mut log, "three", 1_000);
    assert!(crashes(&log).is_empty());
}

#[test]
fn a_crash_ends_after_a_week_or_for_good_when_it_is_dismissed() {
    let mut log = Log::current();
    register(&mut log, "one", 1_000);
    log.apply(1_000, vec![]);
    let mut dismissed = log.fork();

    log.apply(7 * DAY, vec![]);
    dismissed.run(m!(CrashDismissRequest, kind: "service", name: "web"));
    dismissed.apply(20 * MINUTE, vec![]);

    assert!(crashes(&log).is_empty());
    assert!(crashes(&dismissed).is_empty());
}

#[test]
fn a_shutdown_or_a_drained_instance_is_no_crash() {
    let mut log = Log::current();
    register(&mut log, "clean", 1_000);
    register(&mut log, "drained", 1_000);
    campaign(&mut log, 1, 0);

    log.run(m!(ServiceDeregisterRequest, service: "web", instance: "clean"));
    log.run(m!(ServiceDrainRequest, service: "web", instance: "drained"));
    log.run(Op::SessionEnd { session: SessionId(1), token: None });
    log.apply(1_000, vec![]);
    log.apply(20 * MINUTE, vec![]);

    assert!(crashes(&log).is_empty());
}

#[test]
fn a_restore_is_no_crash() {
    let mut log = Log::current();
    register(&mut log, "one", 1_000);
    campaign(&mut log, 1, 0);

    log.machine.restore(Revision(1 << 30), None).unwrap();
    log.apply(1_000, vec![]);
    log.apply(20 * MINUTE, vec![]);

    assert!(crashes(&log).is_empty());
}

#[test]
fn an_election_has_crashed_when_its_last_candidate_expires() {
    for lock_delay_ms in [0, MINUTE] {
        let mut log = Log::current();
        campaign(&mut log, 1, lock_delay_ms);
        campaign(&mut log, 2, lock_delay_ms);

        expire(&mut log, 1);
        assert!(crashes(&log).is_empty());

        expire(&mut log, 2);
        assert_eq!(crashes(&log), ["election boss: its session ended"]);
        assert_eq!(log.machine.counts().locks_held, 0, "a lock in its delay is not held");

        campaign(&mut log, 3, 0);
        assert!(crashes(&log).is_empty());
    }
}

#[test]
fn an_ordinary_lock_is_no_election() {
    let mut log = Log::current();
    log.run(session(SessionId(1)));
    log.run(m!(LockAcquireRequest, name: "report", session: 1u64));

    expire(&mut log, 1);

    assert!(crashes(&log).is_empty());
}

#[test]
fn a_report_counts_only_for_the_last_process() {
    let mut log = Log::current();
    register(&mut log, "one", 1_000);
    let report = m!(CrashReportRequest, kind: "service", name: "web", reason: "exit code 1");

    log.run(report.clone());
    assert!(crashes(&log).is_empty());

    log.run(m!(ServiceDeregisterRequest, service: "web", instance: "one"));
    log.run(report);
    assert_eq!(crashes(&log), ["service web: exit code 1"]);
}

#[test]
fn version_1_remembers_no_crash() {
    let mut log = Log::of_version(1);
    register(&mut log, "one", 1_000);

    log.apply(1_000, vec![]);

    assert!(crashes(&log).is_empty());
}

#[test]
fn a_supervisor_reports_no_crash_of_a_drained_instance() {
    let mut log = Log::current();
    register(&mut log, "one", MINUTE);
    log.run(m!(ServiceDrainRequest, service: "web", instance: "one"));
    log.run(m!(ServiceDeregisterRequest, service: "web", instance: "one"));

    log.run(m!(CrashReportRequest, kind: "service", name: "web", process: "one"));

    assert!(crashes(&log).is_empty());
}

#[test]
fn a_full_state_accepts_a_report_and_remembers_no_crash() {
    let mut log = Log::current();
    let report = m!(CrashReportRequest, kind: "service", name: "web", process: "one");
    let limit = |value| Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value });

    log.submit(limit(1)).unwrap();
    log.run(report.clone());
    assert!(crashes(&log).is_empty());

    log.submit(limit(1 << 20)).unwrap();
    log.run(report);
    assert_eq!(crashes(&log).len(), 1);
}
