//! Checks before proposing, memory limits, and checksums.

use tenure_machine::*;

fn put(key: &str, value: usize) -> Op {
    Op::Put(Put {
        key: Key::new(Space::Keys, NamespaceId::DEFAULT, key.as_bytes()),
        value: vec![0; value].into(),
        session: SessionId(0),
        prev: false,
        keep_value: false,
        keep_session: false,
    })
}

struct Log {
    machine: Machine,
    index: u64,
}

impl Log {
    fn new() -> Self {
        Self { machine: Machine::new(), index: 0 }
    }

    fn apply(&mut self, op: Op) -> Reply {
        self.apply_txn(Txn::of(op))
    }

    fn apply_txn(&mut self, txn: Txn) -> Reply {
        self.index += 1;
        let batch = Batch {
            cluster_version: 1,
            stamp: LogTime(self.index),
            txns: vec![txn],
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        let at = Position { index: Index(self.index), term: Term(1) };
        self.machine.apply(at, batch, &mut out).unwrap();
        out.replies.pop().unwrap().1
    }
}

/// If history takes more than its share of memory, the oldest part is compacted, whatever its age.
#[test]
fn history_is_compacted_by_its_share_of_memory() {
    let mut log = Log::new();
    for _ in 0..100 {
        log.apply(put("a", 1_000)).result.unwrap();
    }
    assert_eq!(log.machine.autocompact(3_600_000, 10_000, 25), None, "no limit, no share");
    log.machine.set_memory_limits(MemoryLimits { soft: 0, hard: 200_000 });
    let compact = log.machine.autocompact(3_600_000, 10_000, 25).unwrap();
    assert!(matches!(compact, Op::Compact { revision: 21..80 }), "{compact:?}");
    log.apply(compact).result.unwrap();
    while log.machine.maintain(10) {}
    let memory = log.machine.memory();
    assert!(memory.history < 60_000, "{memory:?}");
    assert_eq!(memory.used, memory.records + memory.history);
}

/// After one commit has deleted all keys, history is compacted up to that commit, so that large
/// writes fit again.
#[test]
fn a_full_member_takes_large_writes_again_after_everything_is_deleted() {
    let mut log = Log::new();
    log.machine.set_memory_limits(MemoryLimits { soft: 75_000, hard: 100_000 });
    let large = Txn::of(put("new", 50_000));
    log.apply(log.machine.memory_limit_due().unwrap()).result.unwrap();
    assert!((0..100).any(|n| log.apply(put(&format!("k{n:02}"), 4_000)).result.is_err()));
    let key = |name: &[u8]| Key::new(Space::Keys, NamespaceId::DEFAULT, name);
    let all = Span { start: key(b"k"), end: Some(key(b"l")) };
    log.apply(Op::Delete(Delete { span: all, prev: false })).result.unwrap();
    assert!(log.machine.admit(&large).is_err());
    let mut rounds = 0;
    while let Some(compact) = log.machine.autocompact(3_600_000, 10_000, 25) {
        log.apply(compact).result.unwrap();
        while log.machine.maintain(10) {}
        rounds += 1;
    }
    log.machine.admit(&large).unwrap();
    log.apply_txn(large).result.unwrap();
    assert!(rounds < 10, "{rounds} rounds");
}

/// Finished work is dropped before a write is refused: records of finished jobs, their queues,
/// events of free locks, and replies that are kept for retries.
#[test]
fn finished_work_is_dropped_when_memory_is_short() {
    let job = || v1::NewJob { payload: "x".repeat(2_000), ..Default::default() };
    let name = |n: u64| format!("{n:0>200}");
    let enqueue =
        |n| v1::EnqueueRequest { queue: name(n), jobs: vec![job()], ..Default::default() }.into();
    let receive = |n| v1::ReceiveRequest { queues: vec![name(n)], ..Default::default() }.into();
    let session =
        v1::LockAcquireRequest { name: "held".into(), ttl_ms: 5_000, ..Default::default() };
    let acquire =
        |n| v1::LockAcquireRequest { name: name(n), session: 9, ..Default::default() }.into();
    let release = |n, token| {
        v1::LockReleaseRequest { name: name(n), session: 9, token, ..Default::default() }.into()
    };
    let mut log = Log::new();
    log.apply(Op::Call(Box::new(LoggedCall {
        call: Call::LockAcquire(session),
        server_input: ServerInput::Session(SessionId(9)),
    })))
    .result
    .unwrap();
    log.apply(put("v", 5_000)).result.unwrap();
    let read = Op::Range(Range::of(Span::one(Key::new(Space::Keys, NamespaceId::DEFAULT, b"v"))));
    log.machine.set_memory_limits(MemoryLimits { soft: 300_000, hard: 400_000 });
    log.apply(log.machine.memory_limit_due().unwrap()).result.unwrap();
    let mut ask = |txn: Txn| {
        log.machine.admit(&txn).unwrap();
        let reply = log.apply_txn(txn);
        if let Some(compact) = log.machine.autocompact(3_600_000, 10_000, 25) {
            log.apply(compact).result.unwrap();
            while log.machine.maintain(10) {}
        }
        if let Some(reclaim) = log.machine.reclaim_due() {
            log.apply(reclaim).result.unwrap();
        }
        reply.result
    };
    for n in 1..1_000 {
        let [enqueue, receive, acquire]: [Op; 3] = [enqueue(n), receive(n), acquire(n)];
        ask(Txn::of(enqueue)).unwrap();
        let CallReply::JobReceive(received) = call_reply(&ask(Txn::of(receive))) else {
            panic!("no job")
        };
        let receipts = received.jobs.iter().map(|job| v1::JobReceipt {
            id: job.id.clone(),
            token: job.token,
            result: "r".repeat(1_000),
            ..Default::default()
        });
        ask(Txn::of(v1::AckRequest { receipts: receipts.collect(), ..Default::default() }.into()))
            .unwrap();
        let CallReply::LockAcquire(held) = call_reply(&ask(Txn::of(acquire))) else {
            panic!("no lock")
        };
        ask(Txn::of(release(n, held.token))).unwrap();
        // The outcomes of requests and of finished work must stay, or the work would be done again.
        if n > 200 {
            continue;
        }
        let request = Some(RequestId::Uuid([n as u8; 16]));
        ask(Txn { request, ..Txn::of(read.clone()) }).unwrap();
        let begin = v1::IdempotencyBeginRequest { key: name(n), ..Default::default() };
        let CallReply::IdempotencyBegin(begun) = call_reply(&ask(Txn::of(begin.into()))) else {
            panic!("not begun")
        };
        let Some(v1::idempotency_begin_reply::Result::Granted(granted)) = begun.result else {
            panic!("not granted")
        };
        let (key, attempt) = (name(n), granted.attempt);
        let result = Some(v1::IdempotencyResult { body: "a".repeat(5_000), ..Default::default() });
        ask(Txn::of(
            v1::IdempotencyCompleteRequest { key, attempt, result, ..Default::default() }.into(),
        ))
        .unwrap();
    }
    assert_eq!(log.machine.lock_events(NamespaceId::DEFAULT, b"held").len(), 1, "this one is held");
}

/// The state checksum changes with a single byte of a value, and also with a new session that does
/// not advance the revision.
#[test]
fn the_checksum_sees_every_change() {
    let mut sums = std::collections::BTreeSet::new();
    let lease = |id| {
        Op::SessionCreate(SessionCreate {
            id: SessionId(id),
            api: SessionApi::Etcd,
            ttl_ms: 2000,
            on_expire: OnExpire::Delete,
            name: "".into(),
            metadata: Vec::new(),
            secret: None,
        })
    };
    for op in [put("a", 1), put("a", 2), put("b", 1), lease(1), lease(2)] {
        let mut log = Log::new();
        log.apply(op).result.unwrap();
        sums.insert(log.machine.checksum());
    }
    assert_eq!(sums.len(), 5);
}

/// The (time, revision) marks that automatic compaction uses are limited in number, and old marks
/// stay usable.
#[test]
fn marks_are_bounded() {
    let mut log = Log::new();
    for n in 1..=20_000u64 {
        let batch = Batch {
            cluster_version: 1,
            stamp: LogTime(n * 60_000),
            txns: vec![Txn::of(put("a", 0))],
            ..Batch::default()
        };
        let at = Position { index: Index(n), term: Term(1) };
        log.machine.apply(at, batch, &mut ApplyOutput::default()).unwrap();
    }
    let minutes_kept = |minutes: u64| match log.machine.autocompact(minutes * 60_000, 0, 100) {
        Some(Op::Compact { revision }) => revision as u64,
        other => panic!("{other:?}"),
    };
    let exact = |minutes: u64| log.machine.revision().0 - minutes;
    for minutes in [1, 100, 9_000, 19_000] {
        let (found, exact) = (minutes_kept(minutes), exact(minutes));
        assert!(found <= exact && found + 16 > exact, "{minutes}: {found} instead of {exact}");
    }
}

/// Changes of native primitives are read in slices that never split a revision.
#[test]
fn native_changes_come_in_slices() {
    let mut log = Log::new();
    for id in 1..=50 {
        log.apply(Op::SessionCreate(SessionCreate {
            id: SessionId(id),
            api: SessionApi::Native,
            ttl_ms: 2000,
            on_expire: OnExpire::Delete,
            name: "".into(),
            metadata: Vec::new(),
            secret: None,
        }))
        .result
        .unwrap();
    }
    let all = Span {
        start: Key::from_bytes(&[Space::Native as u8]),
        end: Some(Key::from_bytes(&[Space::Native as u8 + 1])),
    };
    let (mut from, mut seen, mut slices) = (Revision(0), 0, 0);
    while from <= log.machine.revision() {
        let slice = log.machine.changes(&all, from, 500).unwrap();
        assert!(slice.next > from);
        (from, seen, slices) = (slice.next, seen + slice.changes.len(), slices + 1);
    }
    assert_eq!(seen, 50);
    assert!(slices > 5);
}

/// Calls that finish or renew existing work are admitted even when memory is nearly full. Otherwise
/// an instance that cannot send its heartbeat would be deregistered.
#[test]
fn heartbeats_are_admitted_when_memory_is_nearly_full() {
    assert!(Call::ServiceHeartbeat(Default::default()).only_finalizes());
    assert!(Call::ServiceDrain(Default::default()).only_finalizes());
    assert!(Call::ServiceDeregister(Default::default()).only_finalizes());
    assert!(!Call::ServiceGuard(Default::default()).only_finalizes());
    assert!(Call::ConfigAbort(Default::default()).only_finalizes());
    assert!(!Call::ConfigPromote(Default::default()).only_finalizes());
}

/// Watchers are not notified when an etcd lease ends, so a watch's initial state must not include
/// leases.
#[test]
fn leases_are_in_no_page_of_the_native_space() {
    let mut log = Log::new();
    let faces = [SessionApi::Etcd, SessionApi::Native, SessionApi::Etcd];
    for (id, face) in (1..).zip(faces) {
        log.apply(Op::SessionCreate(SessionCreate {
            id: SessionId(id),
            api: face,
            ttl_ms: 2000,
            on_expire: OnExpire::Delete,
            name: "".into(),
            metadata: Vec::new(),
            secret: None,
        }))
        .result
        .unwrap();
    }
    let key = |name: &[u8]| Key::new(Space::Native, NamespaceId::DEFAULT, name);
    let id = |id: u64| [b"s".as_slice(), &id.to_be_bytes()].concat();
    let spans = [
        (Span { start: key(b""), end: Some(Key::end_of(Space::Native, NamespaceId::DEFAULT)) }, 1),
        (Span { start: key(b"s"), end: Some(key(b"t")) }, 1),
        (Span::one(key(&id(1))), 0),
        (Span::one(key(&id(2))), 1),
    ];
    for (span, expected) in spans {
        let (page, _) = log.machine.native_slice(&span, None, 10);
        assert_eq!(page.len(), expected, "{span:?}");
        assert!(page.iter().all(|record| record.mod_revision() <= log.machine.revision()));
    }
}

/// The reply to the only call of a transaction.
fn call_reply(result: &Result<TxnReply, Rejection>) -> CallReply {
    let OpReply::Call(reply) = result.clone().unwrap().results.remove(0) else {
        panic!("no reply to a call")
    };
    CallReply::clone(&reply)
}

/// More job deliveries expire at once than one log entry can process. The unprocessed deliveries
/// still count as expired.
#[test]
fn an_expired_delivery_is_stale_before_it_is_handled() {
    const LONG_MS: u64 = 12 * 3_600_000;
    let mut machine = Machine::new();
    let mut index = 0;
    let mut apply = |stamp: u64, txns: Vec<Txn>| {
        index += 1;
        let batch = Batch {
            cluster_version: machine.cluster_version(),
            stamp: LogTime(stamp),
            txns,
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        machine.apply(Position { index: Index(index), term: Term(1) }, batch, &mut out).unwrap();
        out.replies.into_iter().map(|(_, reply)| reply.result).collect::<Vec<_>>()
    };
    apply(0, vec![Txn::of(Op::RaiseVersion { to: CLUSTER_VERSION })]);
    let jobs = vec![v1::NewJob::default(); 100];
    let enqueue = v1::EnqueueRequest { queue: "q".to_owned(), jobs, ..Default::default() };
    let (queues, visibility_ms) = (vec!["q".to_owned()], Some(LONG_MS));
    let receive =
        v1::ReceiveRequest { queues, max: Some(100), visibility_ms, ..Default::default() };
    let mut last = None;
    for _ in 0..11 {
        let replies =
            apply(0, vec![Txn::of(enqueue.clone().into()), Txn::of(receive.clone().into())]);
        let CallReply::JobReceive(received) = call_reply(&replies[1]) else { panic!("no jobs") };
        last = received.jobs.last().map(|job| (job.id.clone(), job.token));
    }
    let (id, token) = last.unwrap();
    let beat = v1::JobHeartbeatRequest {
        id: id.clone(),
        token,
        extend_ms: Some(LONG_MS),
        ..Default::default()
    };
    let beat = Txn::of(beat.into());
    let CallReply::JobHeartbeat(extended) = call_reply(&apply(LONG_MS - 1, vec![beat.clone()])[0])
    else {
        panic!("no beat")
    };
    assert_eq!(extended.remaining_ms, 1);
    let receipt = Receipt { id: JobId::parse(&id).unwrap(), token: Revision(token) };
    let required = Txn::of(Op::Require(Box::new(Condition::ReceiptValid(receipt))));
    let nack = Txn::of(v1::NackRequest { id: id.clone(), token, ..Default::default() }.into());
    let receipts = vec![v1::JobReceipt { id, token, ..Default::default() }];
    let ack = Txn::of(v1::AckRequest { receipts, ..Default::default() }.into());
    // 1,000 of the 1,100 expired deliveries are handled before these transactions run.
    let replies = apply(LONG_MS + 5, vec![beat, nack, required, ack]);
    for reply in &replies[..2] {
        let refused = reply.as_ref().unwrap_err().to_string();
        assert!(refused.ends_with("the visibility of the job is over"), "{refused}");
    }
    assert!(replies[2..].iter().all(Result::is_ok), "a late acknowledgement counts: {replies:?}");
}
