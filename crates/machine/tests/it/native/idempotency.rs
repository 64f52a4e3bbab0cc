//! Idempotency records in scripts: `idem-begin KEY [wait=] [waiter=] [ttl=] [keep=] [retry|skip]
//! [print=ALG:DIGEST] [known=] [note=]`, `idem-once KEY [new|done] [keep=] [note=]
//! [result=RESULT]`, `idem-delete KEY [attempt=2]`, `idem-beat KEY 2 [ask|retry|skip]`,
//! `idem-complete KEY 2 RESULT`, `idem-fail KEY 2
//! [final=RESULT|nothing-ran|unknown]`, `idem-cancel-wait KEY WAITER`, `idem-reconcile KEY
//! complete=RESULT|release [attempt=2]`. All of them accept `scope=`, and `key=a=1` for a key with
//! fields. `100*x` is a long key or name, and `\t` in it a tab.
//!
//! A result is `200:body` or `200:zeros*5000`. `200:lost*300000` is not stored, and `400?:body` can
//! be replaced by another request.

use super::ScriptLine;
use crate::golden;
use crate::script::{load, snapshot};
use tenure_machine::v1::idempotency_begin_reply::Result as BeginResult;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    if !line.verb.starts_with("idem-") {
        return None;
    }
    let attempt = || line.plain(1).unwrap().parse().unwrap();
    let (scope, key) = (
        long(line.option("scope").unwrap_or_default()),
        long(line.option("key").or_else(|| line.plain(0)).unwrap()),
    );
    let policies = [
        ("ask", v1::OnUnknown::Ask),
        ("retry", v1::OnUnknown::Retry),
        ("skip", v1::OnUnknown::Skip),
    ];
    let on_unknown =
        policies.into_iter().find(|(word, _)| line.has(word)).map(|(_, policy)| policy);
    let attempt_ttl_ms = line.optional_ms("ttl");
    Some(match line.verb {
        "idem-begin" => v1::IdempotencyBeginRequest {
            scope,
            key,
            fingerprint: line.option("print").map(parse_fingerprint),
            attempt_ttl_ms,
            retention_ms: line.optional_ms("keep"),
            wait_ms: line.ms("wait"),
            on_unknown: on_unknown.unwrap_or_default().into(),
            waiter: line.option("waiter").unwrap_or_default().into(),
            key_retention_ms: line.ms("known"),
            note: line.option("note").map(long).unwrap_or_default(),
            ..Default::default()
        }
        .into(),
        "idem-once" => {
            let call = v1::IdempotencyOnceRequest {
                scope,
                key,
                fingerprint: line.option("print").map(parse_fingerprint),
                retention_ms: line.optional_ms("keep"),
                note: line.option("note").map(long).unwrap_or_default(),
                result: Some(line.option("result").map(result).unwrap_or_default()),
                ..Default::default()
            };
            let is_decided = line.has("new") || line.has("done");
            let added = if is_decided {
                ServerInput::WasDone(line.has("done"))
            } else {
                ServerInput::Nothing
            };
            let mut call = Call::IdempotencyOnce(call);
            if call.prepare().is_err() {
                return Some(call.into());
            }
            Op::Call(Box::new(LoggedCall { call, server_input: added }))
        }
        "idem-delete" => {
            let attempt = line.optional("attempt");
            v1::IdempotencyDeleteRequest { scope, key, attempt, ..Default::default() }.into()
        }
        "idem-beat" => {
            let on_unknown = on_unknown.map(Into::into);
            let attempt = attempt();
            v1::IdempotencyHeartbeatRequest {
                scope,
                key,
                attempt,
                attempt_ttl_ms,
                on_unknown,
                ..Default::default()
            }
            .into()
        }
        "idem-complete" => {
            let result = Some(result(line.plain(2).unwrap()));
            v1::IdempotencyCompleteRequest {
                scope,
                key,
                attempt: attempt(),
                result,
                ..Default::default()
            }
            .into()
        }
        "idem-fail" => {
            let how = Some(match line.option("final") {
                Some(said) => How::Final(result(said)),
                None if line.has("nothing-ran") => How::NothingRan(true),
                None if line.has("unknown") => How::Unknown(true),
                None => How::Retryable(true),
            });
            let reason = line.option("reason").map(long).unwrap_or_default();
            let mut call = Call::IdempotencyFail(v1::IdempotencyFailRequest {
                scope,
                key,
                attempt: attempt(),
                how,
                reason,
                ..Default::default()
            });
            if line.option("reason").is_some() {
                call.prepare().unwrap();
            }
            call.into()
        }
        "idem-cancel-wait" => {
            let waiter = line.plain(1).unwrap().into();
            v1::IdempotencyCancelWaitRequest { scope, key, waiter, ..Default::default() }.into()
        }
        "idem-reconcile" => {
            let decision = Some(match line.option("complete") {
                Some(said) => Decision::Complete(result(said)),
                None => Decision::Release(line.has("release")),
            });
            let attempt = line.optional("attempt");
            v1::IdempotencyReconcileRequest { scope, key, attempt, decision, ..Default::default() }
                .into()
        }
        _ => return None,
    })
}

fn parse_fingerprint(text: &str) -> v1::Fingerprint {
    let (algorithm, digest) = text.split_once(':').unwrap();
    v1::Fingerprint { algorithm: algorithm.into(), digest: digest.as_bytes().to_vec().into() }
}

/// Expands the script notation `100*x` to 100 copies of `x`.
fn long(said: &str) -> String {
    match said.split_once('*') {
        Some((n, unit)) => unit.repeat(n.parse().unwrap()),
        None => said.replace("\\t", "\t"),
    }
}

fn text(said: &str) -> String {
    match said.strip_prefix("zeros*") {
        Some(n) => "0".repeat(n.parse().unwrap()),
        None => said.into(),
    }
}

fn result(said: &str) -> v1::IdempotencyResult {
    let (status, body) = said.split_once(':').unwrap();
    let replaceable = status.ends_with('?');
    let status = status.trim_end_matches('?').parse().unwrap();
    match body.strip_prefix("lost*") {
        Some(size) => {
            let lost =
                v1::IdempotencyBodyLost { size: size.parse().unwrap(), sha256: vec![7; 32].into() };
            v1::IdempotencyResult {
                status,
                not_retained: Some(lost),
                replaceable,
                ..Default::default()
            }
        }
        None => {
            v1::IdempotencyResult { status, body: text(body), replaceable, ..Default::default() }
        }
    }
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    if topic == "waits" {
        return Some(format!("{} wait", machine.counts().waiters));
    }
    if topic != "record" {
        return None;
    }
    let name = RecordName::new(rest.get(1).copied().unwrap_or_default(), rest[0]);
    let Some(record) = machine.idempotency_record(namespace, &name) else {
        return Some(format!("no record of {}", rest[0]));
    };
    let state = record.state_at(machine.stamp()).unwrap();
    let (number, attempt, left) =
        (record.number, record.attempt, record.remaining_ms(machine.stamp()));
    Some(format!("{} is {state}: attempt {number} token={attempt} left={left}ms", rest[0]))
}

struct Log {
    machine: Machine,
    index: u64,
    clock: u64,
}

impl Log {
    fn new() -> Self {
        Self::of_version(CLUSTER_VERSION)
    }

    fn of_version(to: u16) -> Self {
        let mut log = Self { machine: Machine::new(), index: 0, clock: 0 };
        log.apply(vec![Txn::of(Op::RaiseVersion { to })]);
        log
    }

    fn apply(&mut self, txns: Vec<Txn>) -> Vec<Result<TxnReply, Rejection>> {
        self.index += 1;
        let cluster_version = self.machine.cluster_version();
        let batch = Batch { cluster_version, stamp: LogTime(self.clock), txns, ..Batch::default() };
        let mut out = ApplyOutput::default();
        let at = Position { index: Index(self.index), term: Term(1) };
        self.machine.apply_encoded(at, &batch.encode(), &mut out).unwrap();
        out.replies.into_iter().map(|(_, reply)| reply.result).collect()
    }

    fn one(&mut self, op: impl Into<Op>) -> CallReply {
        call_reply(self.apply(vec![Txn::of(op.into())]).pop().unwrap())
    }

    /// Begins an attempt on an idempotency key, and expects it to be granted.
    fn granted(&mut self, key: &str) -> v1::IdempotencyGranted {
        match begun(self.one(begin(key))) {
            BeginResult::Granted(granted) => granted,
            other => panic!("{other:?}"),
        }
    }
}

fn call_reply(result: Result<TxnReply, Rejection>) -> CallReply {
    match result.unwrap().results.pop() {
        Some(OpReply::Call(reply)) => CallReply::clone(&reply),
        other => panic!("{other:?}"),
    }
}

fn begun(reply: CallReply) -> BeginResult {
    match reply {
        CallReply::IdempotencyBegin(reply) => reply.result.unwrap(),
        other => panic!("{other:?}"),
    }
}

const SCOPE: &str = "shop";

fn begin(key: &str) -> v1::IdempotencyBeginRequest {
    let (scope, key, on_unknown) = (SCOPE.into(), key.into(), v1::OnUnknown::Retry.into());
    v1::IdempotencyBeginRequest {
        scope,
        key,
        retention_ms: Some(60_000),
        on_unknown,
        ..Default::default()
    }
}

fn complete(key: &str, attempt: u64, said: &str) -> v1::IdempotencyCompleteRequest {
    let (scope, key, result) = (SCOPE.into(), key.into(), Some(result(said)));
    v1::IdempotencyCompleteRequest { scope, key, attempt, result, ..Default::default() }
}

/// 500 callers begin the same idempotency key concurrently. One is granted the attempt; the others
/// wait and then get its result.
#[test]
fn of_five_hundred_begins_one_is_granted() {
    let mut log = Log::new();
    let op = |wait_ms| Txn::of(v1::IdempotencyBeginRequest { wait_ms, ..begin("k") }.into());
    let replies = log.apply((0..500).map(|_| op(0)).collect());
    let mut replies = replies.into_iter().map(|reply| begun(call_reply(reply)));
    let Some(BeginResult::Granted(granted)) = replies.next() else { panic!() };
    assert_eq!(replies.filter(|reply| matches!(reply, BeginResult::InFlight(_))).count(), 499);

    assert!(log.apply((0..500).map(|_| op(5_000)).collect()).is_empty(), "they wait");
    let replies = log.apply(vec![Txn::of(complete("k", granted.attempt, "201:created").into())]);
    let replayed = |reply: &CallReply| match reply {
        CallReply::IdempotencyBegin(reply) => {
            matches!(
                &reply.result,
                Some(BeginResult::Replay(it)) if it.result == Some(result("201:created"))
            )
        }
        _ => false,
    };
    let replies: Vec<_> = replies.into_iter().map(call_reply).collect();
    assert_eq!((replies.len(), replies.iter().filter(|reply| replayed(reply)).count()), (501, 500));
}

/// All waiters share one copy of the replayed result, because it may be large and thousands of
/// callers may wait for it.
#[test]
fn waiters_share_one_replay() {
    let mut log = Log::new();
    let attempt = log.granted("k").attempt;
    let waits = v1::IdempotencyBeginRequest { wait_ms: 1_000, ..begin("k") };
    let mut txns = vec![Txn::of(waits.into()); 3];
    txns.push(Txn::of(complete("k", attempt, "200:x").into()));
    let replies = log.apply(txns).into_iter().map(|result| result.unwrap().results.pop());
    let replays = replies.filter_map(|reply| match reply {
        Some(OpReply::Call(reply)) if matches!(*reply, CallReply::IdempotencyBegin(_)) => {
            Some(reply)
        }
        _ => None,
    });
    let replays: Vec<_> = replays.collect();
    assert_eq!(replays.len(), 3);
    assert!(replays.iter().all(|replay| std::sync::Arc::ptr_eq(replay, &replays[0])));
}

/// If many records expire at once, their removal is spread over several log entries. They count as
/// expired meanwhile, and all their memory is eventually freed.
#[test]
fn an_expiry_of_many_is_spread() {
    let mut log = Log::new();
    let before = log.machine.memory().used;
    for n in 0..3_500 {
        let key = format!("order-{n:06}");
        let granted = log.granted(&key);
        log.one(complete(&key, granted.attempt, "200:ok"));
    }
    // Archived records are removed a little after their retention.
    log.clock += 62_000;
    let again = log.granted("order-003499");
    assert_eq!(again.attempt_no, 1);
    assert_eq!(log.machine.archived_records(), 2_048, "one entry does a bounded part of it");
    assert!(
        log.machine.next_deadline(0).is_some_and(|at| at.0 <= log.clock),
        "and says that there is more"
    );
    assert!(
        log.machine
            .idempotency_record(NamespaceId::DEFAULT, &RecordName::new(SCOPE, "order-003400"))
            .is_none()
    );
    while log.machine.next_deadline(0).is_some_and(|at| at.0 <= log.clock) {
        log.apply(Vec::new());
    }
    log.one(complete("order-003499", again.attempt, "200:ok"));
    log.clock += 120_000;
    log.apply(Vec::new());
    log.clock += 120_000;
    log.apply(Vec::new());
    assert_eq!(log.machine.memory().used, before);
}

impl Log {
    /// Begins the key `k` with this fingerprint, ends the attempt, and returns its effect key.
    fn try_request(&mut self, print: Option<&str>, how: How) -> String {
        let fingerprint = print.map(parse_fingerprint);
        let request = v1::IdempotencyBeginRequest { fingerprint, ..begin("k") };
        let BeginResult::Granted(granted) = begun(self.one(request)) else { panic!("not granted") };
        let (scope, key, attempt) = (SCOPE.into(), "k".into(), granted.attempt);
        self.one(v1::IdempotencyFailRequest {
            scope,
            key,
            attempt,
            how: Some(how),
            ..Default::default()
        });
        granted.effect_key
    }

    fn delete(&mut self, key: &str) {
        self.one(v1::IdempotencyDeleteRequest {
            scope: SCOPE.into(),
            key: key.into(),
            ..Default::default()
        });
    }
}

const UNDONE: How = How::NothingRan(true);

#[test]
fn every_try_of_a_request_has_the_same_effect_key() {
    let mut log = Log::new();
    let (backup, empty) = (snapshot(&mut log.machine, 1 << 20), log.machine.memory().used);
    let first = log.try_request(Some("a:1"), UNDONE);
    assert_eq!(log.machine.memory().used, empty, "a refused request leaves nothing behind");
    for how in
        [UNDONE, How::Retryable(true), How::Unknown(true), UNDONE, How::Final(result("500:no"))]
    {
        assert_eq!(log.try_request(Some("a:1"), how), first);
    }
    log.clock += 60_000;
    assert_eq!(log.try_request(Some("a:1"), UNDONE), first, "after the retention");
    log.machine = load(&backup);
    log.index = log.machine.restore(Revision(1 << 30), None).unwrap().index.0;
    assert_eq!(log.try_request(Some("a:1"), UNDONE), first, "after a restore");
    let unprinted = log.try_request(None, How::Retryable(true));
    assert_eq!(
        log.try_request(Some("a:1"), UNDONE),
        unprinted,
        "only a later attempt has a fingerprint"
    );
}

#[test]
fn a_different_request_has_its_own_effect_key() {
    let mut log = Log::new();
    let refused = log.try_request(Some("a:1"), UNDONE);
    let declined = log.try_request(Some("a:2"), How::Final(result("402?:declined")));
    let corrected = log.try_request(Some("a:3"), UNDONE);
    assert!(refused != declined && declined != corrected && corrected != refused);
    assert_eq!(log.try_request(Some("a:3"), UNDONE), corrected);
}

#[test]
fn a_deletion_changes_the_effect_key_once() {
    let mut log = Log::new();
    let empty = log.machine.memory().used;
    let mut keys = vec![log.try_request(None, How::Final(result("1:no")))];
    for _ in 0..2 {
        log.delete("k");
        let new = log.try_request(None, UNDONE);
        assert!(!keys.contains(&new));
        // Together, these tries take longer than the retention.
        for how in [UNDONE, UNDONE, How::Final(result("1:no"))] {
            log.clock += 50_000;
            log.machine = load(&snapshot(&mut log.machine, 1 << 20));
            assert_eq!(log.try_request(None, how), new);
        }
        keys.push(new);
    }
    log.delete("k");
    log.clock += 60_000;
    log.apply(Vec::new());
    assert_eq!(log.machine.memory().used, empty, "the tombstone expires");
}

#[test]
fn deleted_records_free_memory_but_an_effect_key_in_use_stays() {
    let mut log = Log::new();
    log.apply(vec![Txn::of(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 })])
        .pop()
        .unwrap()
        .unwrap();
    log.try_request(None, How::Retryable(true));
    log.delete("k");
    let in_use = log.try_request(None, UNDONE);
    let counts = ["a", "b"].map(|prefix| {
        let keys = (0..100_000).map(|n| format!("{prefix}{n:06}"));
        let keys: Vec<_> =
            keys.take_while(|key| log.apply(vec![Txn::of(begin(key).into())])[0].is_ok()).collect();
        for key in &keys {
            let record =
                log.machine.idempotency_record(NamespaceId::DEFAULT, &RecordName::new(SCOPE, key));
            let (scope, attempt) = (SCOPE.into(), record.unwrap().attempt.0);
            let how = Some(How::Retryable(true));
            log.one(v1::IdempotencyFailRequest {
                scope,
                key: key.clone(),
                attempt,
                how,
                ..Default::default()
            });
            log.delete(key);
        }
        keys.len()
    });
    assert_eq!(counts[0], counts[1]);
    assert_eq!(log.try_request(None, UNDONE), in_use);
}

/// One idempotency request of every kind, for this key and attempt.
fn requests(key: &str, attempt: u64) -> Vec<Op> {
    let (scope, key) = ("alice POST /pay".to_owned(), key.to_owned());
    let headers =
        vec![v1::IdempotencyHeader { name: "content-type".into(), value: "text/plain".into() }];
    let kept = v1::IdempotencyResult { headers: headers.clone(), ..result("201:ok") };
    let lost = v1::IdempotencyResult { headers, ..result("201:lost*300000") };
    let mut ops: Vec<Op> = vec![
        v1::IdempotencyBeginRequest {
            scope: scope.clone(),
            key: key.clone(),
            fingerprint: Some(v1::Fingerprint {
                algorithm: "http-1".into(),
                digest: vec![1, 2].into(),
            }),
            on_unknown: v1::OnUnknown::Retry.into(),
            ..Default::default()
        }
        .into(),
        v1::IdempotencyHeartbeatRequest {
            scope: scope.clone(),
            key: key.clone(),
            attempt,
            attempt_ttl_ms: Some(5_000),
            on_unknown: Some(v1::OnUnknown::Ask.into()),
            ..Default::default()
        }
        .into(),
    ];
    for how in [How::Retryable(true), How::Final(lost)] {
        let (scope, key) = (scope.clone(), key.clone());
        ops.push(
            v1::IdempotencyFailRequest {
                scope,
                key,
                attempt,
                how: Some(how),
                ..Default::default()
            }
            .into(),
        );
    }
    for decision in [Decision::Release(true), Decision::Complete(kept.clone())] {
        let (scope, key, decision) = (scope.clone(), key.clone(), Some(decision));
        let attempt = Some(attempt);
        ops.push(
            v1::IdempotencyReconcileRequest { scope, key, attempt, decision, ..Default::default() }
                .into(),
        );
    }
    ops.push(
        v1::IdempotencyCompleteRequest {
            scope,
            key,
            attempt,
            result: Some(kept),
            ..Default::default()
        }
        .into(),
    );
    ops
}

/// The bytes of requests, replies and records must never change.
#[test]
fn stored_bytes() {
    let mut lines = Vec::new();
    for (n, op) in requests("k-300", 300).into_iter().enumerate() {
        let mut bytes = Vec::new();
        Txn::of(op).encode(&mut bytes);
        lines.push((format!("request {n}"), golden::hex(&bytes)));
    }
    // One key is begun, kept alive and completed. Another one has an open record.
    let mut log = Log::of_version(2);
    let mut ops = requests("done", 2);
    ops.drain(2..7);
    ops.push(requests("done", 0).remove(0));
    ops.extend(requests("open", 5).drain(..3));
    for (n, op) in ops.into_iter().enumerate() {
        let result = log.apply(vec![Txn::of(op)]).pop().unwrap();
        let mut bytes = Vec::new();
        Reply { revision: log.machine.revision(), replayed: false, result }.encode(&mut bytes);
        lines.push((format!("reply {n}"), golden::hex(&bytes)));
    }
    lines.push(("checksum".into(), golden::hex(&log.machine.checksum().to_le_bytes())));
    let blocks = snapshot(&mut log.machine, 1 << 20);
    let records = blocks.iter().find(|block| block.windows(5).any(|w| w == b"alice")).unwrap();
    lines.push(("records".into(), golden::hex(records)));
    assert_eq!(load(&blocks).memory(), log.machine.memory());
    golden::compare_with_file("native/idempotency.golden", &lines);
}

impl Log {
    fn restore(&mut self) {
        self.index = self
            .machine
            .restore(Revision(self.machine.revision().0 + (1 << 20)), None)
            .unwrap()
            .index
            .0;
        while self.machine.maintain(100) {}
        self.machine = load(&snapshot(&mut self.machine, 1 << 20));
    }

    /// Begins an attempt and ends it. Returns the time since the restore, if its work may have run.
    fn may_have_run(&mut self, has_settle: bool, how: How) -> Option<u64> {
        let request =
            v1::IdempotencyBeginRequest { key: "k".into(), has_settle, ..Default::default() };
        let BeginResult::Granted(granted) = begun(self.one(request)) else { panic!("not granted") };
        let (key, attempt) = ("k".into(), granted.attempt);
        self.one(v1::IdempotencyFailRequest { key, attempt, how: Some(how), ..Default::default() });
        granted.may_have_run.then_some(granted.since_restore_ms)
    }
}

#[test]
fn after_a_restore_work_may_have_run_until_it_is_settled() {
    const RELEASED: How = How::Retryable(true);
    let mut log = Log::new();
    assert_eq!(log.may_have_run(true, UNDONE), None);
    // The second restore may have lost an attempt that followed the first decision.
    for _ in 0..2 {
        log.restore();
        log.clock += 7_000;
        for (has_settle, how) in
            [(true, UNDONE), (false, RELEASED), (true, UNDONE), (true, RELEASED)]
        {
            assert_eq!(log.may_have_run(has_settle, how).map(|ms| ms / 1_000), Some(7));
        }
        assert_eq!([UNDONE, RELEASED].map(|how| log.may_have_run(true, how)), [None, None]);
    }
}

#[test]
fn a_restored_attempt_ages_from_the_restore_and_is_decided_once() {
    let mut log = Log::new();
    log.may_have_run(true, How::Unknown(true));
    log.clock += 3_600_000;
    log.one(v1::RestoreConfigureRequest::default());
    log.restore();
    // The wait for the other members does not count either.
    log.machine.await_voters(3);
    log.clock += 900;
    log.one(v1::RestoreConfigureRequest { voters: Some(1), ..Default::default() });
    let get = v1::IdempotencyGetRequest { key: "k".into(), ..Default::default() };
    let reply =
        Query::IdempotencyGet(get).run(&QueryContext::new(&log.machine, NamespaceId::DEFAULT));
    let Ok(QueryReply::IdempotencyGet(reply)) = reply else { panic!() };
    let record = reply.record.unwrap();
    assert_eq!((record.since_ms, record.first_seen_ms / 1_000), (0, 3_600));
    assert_eq!(
        record.reason, "the cluster was restored from a backup",
        "a lost attempt may have succeeded"
    );
    let decision = Some(Decision::Release(true));
    log.one(v1::IdempotencyReconcileRequest { key: "k".into(), decision, ..Default::default() });
    assert_eq!(log.may_have_run(true, UNDONE), None);
}

#[test]
fn the_settle_period_lasts_a_day_unless_an_operator_changes_it() {
    let mut log = Log::new();
    log.restore();
    for (hours, remaining_ms, expected) in
        [(23, None, true), (2, None, false), (0, Some(60_000), true), (0, Some(0), false)]
    {
        log.clock += hours * 3_600_000;
        log.one(v1::RestoreConfigureRequest {
            settle_remaining_ms: remaining_ms,
            ..Default::default()
        });
        assert_eq!(log.may_have_run(true, UNDONE).is_some(), expected);
    }
}
