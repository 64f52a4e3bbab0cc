//! Only its owner repeats an unknown outcome: see `src/rules/idempotency/owners.rs`.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::*;

use crate::job_steps::DAY_MS;
use crate::unfinished::begin;
use crate::work::{Log, m};

const ACME: &str = "POST /pay operation:none owner:00000000000000aa";
const GLOBEX: &str = "POST /pay operation:none owner:00000000000000bb";

fn request(note: &str) -> v1::IdempotencyBeginRequest {
    m!(IdempotencyBeginRequest, key: "k", note: note, on_unknown: OnUnknown::Retry)
}

#[track_caller]
fn start(log: &mut Log, note: &str) -> u64 {
    let Ok(Begun::Granted(granted)) = begin(log, request(note)) else { panic!("no attempt") };
    granted.attempt
}

#[track_caller]
fn end(log: &mut Log, note: &str, how: How) {
    let attempt = start(log, note);
    log.run(m!(IdempotencyFailRequest, key: "k", attempt: attempt, how: how));
}

fn record(log: &Log) -> IdempotencyRecord {
    let record = log.machine.idempotency_record(NamespaceId::DEFAULT, &RecordName::new("", "k"));
    IdempotencyRecord::clone(&record.unwrap())
}

#[test]
fn another_mark_is_refused_and_changes_nothing() {
    for (note, mark) in [(GLOBEX, "owner"), ("operation:00000000000000cc", "operation")] {
        let mut log = Log::current();
        end(&mut log, ACME, How::Unknown(true));
        let before = record(&log);

        let longer =
            v1::IdempotencyBeginRequest { retention_ms: Some(90 * DAY_MS), ..request(note) };
        let error = begin(&mut log, longer).unwrap_err();

        assert!(error.contains("Conflict") && error.contains(mark), "{error}");
        assert_eq!(record(&log), before);
    }
}

#[test]
fn a_repeat_without_marks_keeps_the_first_owner() {
    let mut log = Log::current();
    end(&mut log, ACME, How::Unknown(true));

    end(&mut log, "the team's owner:bob", How::Unknown(true));

    assert!(begin(&mut log, request(GLOBEX)).is_err());
    start(&mut log, ACME);
}

#[test]
fn a_freed_key_and_one_without_an_owner_take_the_next() {
    for (note, how) in [(ACME, How::Retryable(true)), ("POST /pay", How::Unknown(true))] {
        let mut log = Log::current();
        end(&mut log, note, how);

        start(&mut log, GLOBEX);

        assert!(format!("{:?}", record(&log)).contains(GLOBEX));
    }
}

#[test]
fn a_waiter_with_another_owner_gets_no_repeat() {
    let mut log = Log::current();
    let attempt = start(&mut log, ACME);
    log.run(v1::IdempotencyBeginRequest { wait_ms: 10_000, ..request(GLOBEX) });

    log.run(m!(IdempotencyFailRequest, key: "k", attempt: attempt, how: How::Unknown(true)));

    assert!(format!("{:?}", log.out.replies).contains("Conflict"), "{:?}", log.out.replies);
    assert_eq!(record(&log).attempt.0, attempt);
}
