//! Full memory: what is refused first, and what keeps working. Most tests run twice, under the
//! memory limit and under a namespace's quota.

use tenure_machine::*;

const LIMIT: u64 = 400_000;

/// A machine whose transactions run in one namespace, and that checks the limit after each.
struct Log {
    machine: Machine,
    namespace: NamespaceId,
    index: u64,
}

impl Log {
    fn new() -> Self {
        Self { machine: Machine::new(), namespace: NamespaceId::DEFAULT, index: 0 }
    }

    fn with_limit() -> Self {
        let mut log = Self::new();
        log.machine.set_memory_limits(MemoryLimits { soft: 0, hard: LIMIT });
        log.run(log.machine.memory_limit_due().unwrap()).unwrap();
        assert_eq!(log.machine.memory_limit_due(), None);
        log
    }

    fn both() -> [Self; 2] {
        let mut log = Self::new();
        let quota = Some(v1::NamespaceQuota { bytes: LIMIT, ..Default::default() });
        log.run(v1::NamespaceCreateRequest { name: "a".into(), quota, ..Default::default() })
            .unwrap();
        log.namespace = log.machine.namespace("a").unwrap();
        [Self::with_limit(), log]
    }

    /// Applies a transaction. Returns the reply to its last operation, or `Done` if it waits.
    fn apply(&mut self, txn: Txn) -> Result<OpReply, Rejection> {
        self.index += 1;
        let (txns, origin) = (
            vec![Txn { namespace: self.namespace, ..txn }],
            Origin { first: self.index, ..Origin::default() },
        );
        let batch = Batch { cluster_version: CLUSTER_VERSION, txns, origin, ..Batch::default() };
        let mut out = ApplyOutput::default();
        self.machine
            .apply(Position { index: Index(self.index), term: Term(1) }, batch, &mut out)
            .unwrap();
        assert!(self.used() <= LIMIT, "{:?}", self.machine.memory_by_kind());
        let own = out.replies.into_iter().find(|(ticket, _)| ticket.number == self.index);
        own.map_or(Ok(OpReply::Done), |(_, reply)| {
            reply.result.map(|mut reply| reply.results.pop().unwrap())
        })
    }

    fn run(&mut self, op: impl Into<Op>) -> Result<OpReply, Rejection> {
        self.apply(Txn::of(op.into()))
    }

    /// Runs an operation with a new one-shot request id.
    fn run_with_id(&mut self, op: impl Into<Op>) -> Result<OpReply, Rejection> {
        let request = Some(RequestId::Uuid((u128::from(self.index) + 1).to_le_bytes()));
        self.apply(Txn { request, ..Txn::of(op.into()) })
    }

    fn used(&self) -> u64 {
        self.machine.usage(self.namespace).bytes
    }

    /// Repeats a step until it is refused for lack of memory, and returns the error.
    fn fill(&mut self, step: impl Fn(&mut Self, u64) -> Result<OpReply, Rejection>) -> RuleError {
        match (0..10_000).find_map(|_| step(self, self.index + 1_000).err()) {
            Some(Rejection::Refused(error)) if error.code == RuleErrorCode::Quota => {
                (*error).clone()
            }
            other => panic!("{other:?}"),
        }
    }

    /// Takes every reserve that callers can take.
    fn fill_completely(&mut self) {
        self.put("counter", 1, 0).unwrap();
        self.fill(|log, n| log.put(&format!("k{n}"), 1_000, 0));
        self.fill(|log, _| log.run_with_id(log.put_op("counter", 1, 0)));
        self.fill(|log, n| log.run(session(n)));
    }

    fn key(&self, name: &str) -> Key {
        Key::new(Space::Keys, self.namespace, name.as_bytes())
    }

    fn put_op(&self, name: &str, bytes: usize, session: u64) -> Op {
        let (key, value, session) = (self.key(name), vec![0; bytes].into(), SessionId(session));
        Op::Put(Put { key, value, session, prev: false, keep_value: false, keep_session: false })
    }

    fn put(&mut self, name: &str, bytes: usize, session: u64) -> Result<OpReply, Rejection> {
        self.run(self.put_op(name, bytes, session))
    }

    fn delete_op(&self, name: &str) -> Op {
        Op::Delete(Delete { span: Span::one(self.key(name)), prev: false })
    }

    fn begin(&mut self, key: &str) -> u64 {
        let CallReply::IdempotencyBegin(begun) = call_reply(self.run(begin(key))) else {
            panic!("not begun")
        };
        let Some(v1::idempotency_begin_reply::Result::Granted(granted)) = begun.result else {
            panic!("{begun:?}")
        };
        granted.attempt
    }

    /// Completes an attempt, and returns whether its result was stored.
    fn complete(&mut self, key: &str, attempt: u64, result: v1::IdempotencyResult) -> bool {
        let complete = v1::IdempotencyCompleteRequest {
            key: key.into(),
            attempt,
            result: Some(result),
            ..Default::default()
        };
        let CallReply::IdempotencyComplete(reply) = call_reply(self.run_with_id(complete)) else {
            panic!("no reply")
        };
        !reply.not_retained
    }

    fn receive(&mut self, max: u32) -> Vec<v1::DeliveredJob> {
        let receive = v1::ReceiveRequest {
            queues: vec!["q".into()],
            max: Some(max),
            worker: "w".repeat(200),
            ..Default::default()
        };
        let CallReply::JobReceive(received) = call_reply(self.run_with_id(receive)) else {
            panic!("no reply")
        };
        received.jobs
    }

    fn ack(&mut self, job: &v1::DeliveredJob, bytes: usize) {
        let receipt = v1::JobReceipt {
            id: job.id.clone(),
            token: job.token,
            result: "r".repeat(bytes),
            ..Default::default()
        };
        self.run_with_id(v1::AckRequest { receipts: vec![receipt], ..Default::default() }).unwrap();
    }
}

fn call_reply(result: Result<OpReply, Rejection>) -> CallReply {
    let OpReply::Call(reply) = result.unwrap() else { panic!("no reply to a call") };
    CallReply::clone(&reply)
}

fn session(id: u64) -> Op {
    Op::SessionCreate(SessionCreate {
        id: SessionId(id),
        api: SessionApi::Native,
        ttl_ms: 60_000,
        on_expire: OnExpire::Delete,
        name: "".into(),
        metadata: Vec::new(),
        secret: None,
    })
}

fn body(bytes: usize) -> v1::IdempotencyResult {
    v1::IdempotencyResult { body: "x".repeat(bytes), ..Default::default() }
}

fn begin(key: &str) -> Op {
    v1::IdempotencyBeginRequest { key: key.into(), ..Default::default() }.into()
}

fn once(n: u64) -> Op {
    v1::IdempotencyOnceRequest { key: n.to_string(), result: Some(body(700)), ..Default::default() }
        .into()
}

fn enqueue(merge_key: &str) -> Op {
    let job = v1::NewJob { payload: "p".into(), merge_key: merge_key.into(), ..Default::default() };
    v1::EnqueueRequest { queue: "q".into(), jobs: vec![job], ..Default::default() }.into()
}

fn acquire(name: &str) -> Op {
    v1::LockAcquireRequest { name: name.into(), session: 7, ..Default::default() }.into()
}

#[test]
fn traffic_leaves_memory_for_keys_sessions_and_locks() {
    let kinds: [fn(u64) -> Op; 3] = [once, |n| begin(&n.to_string()), |_| enqueue("")];
    for kind in kinds {
        for mut log in Log::both() {
            log.put("lease", 500, 0).unwrap();
            let refused = log.fill(|log, n| log.run(kind(n)));
            assert!(
                refused.reason.contains("new records and jobs are refused at 85%"),
                "{refused:?}"
            );
            assert!(log.used() > LIMIT * 84 / 100);
            log.put("new", 5_000, 0).unwrap();
            log.fill(|log, n| log.put(&format!("k{n}"), 0, 0));
            log.run(session(7)).unwrap();
            log.run_with_id(acquire("l")).unwrap();
            log.put("a lock of etcd", 20, 7).unwrap();
            assert!(log.put("data with a lease", 2_000, 7).is_err());
            for bytes in [500, 503, 499] {
                log.put("lease", bytes, 0).unwrap();
            }
            assert!(log.put("lease", 5_000, 0).is_err());
        }
    }
}

#[test]
fn request_ids_leave_memory_for_sessions_and_locks() {
    for mut log in Log::both() {
        log.put("k", 1, 0).unwrap();
        log.fill(|log, _| {
            log.run_with_id(v1::CounterAddRequest {
                name: "c".into(),
                delta: Some(1),
                ..Default::default()
            })
        });
        log.run_with_id(log.put_op("k", 1, 0)).unwrap();
        log.fill(|log, _| log.run_with_id(log.put_op("k", 1, 0)));
        // Neither reads nor refusals are remembered now, or they would take the rest.
        let used = log.used();
        log.run_with_id(Op::Range(Range::of(Span::one(log.key("k"))))).unwrap();
        assert!(matches!(log.run_with_id(acquire("l")), Err(Rejection::SessionExpired { .. })));
        assert_eq!(log.used(), used);
        log.run_with_id(session(7)).unwrap();
        log.run_with_id(acquire("l")).unwrap();
    }
}

#[test]
fn overwrites_deletes_and_replays_work_below_any_limit() {
    let mut log = Log::with_limit();
    log.run(session(7)).unwrap();
    let CallReply::LockAcquire(held) = call_reply(log.run(acquire("l"))) else { panic!("no lock") };
    log.put("k", 500, 0).unwrap();
    let replayed = [begin("b"), once(1), enqueue("d")];
    replayed.iter().for_each(|op| drop(log.run(op.clone()).unwrap()));
    log.run(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 }).unwrap();
    assert!(log.put("new", 0, 0).is_err() && log.run(session(8)).is_err());
    replayed.iter().for_each(|op| drop(log.run_with_id(op.clone()).unwrap()));
    // The revision and the version in the record become a byte longer on the way.
    for _ in 0..300 {
        log.put("k", 500, 0).unwrap();
    }
    let job = log.receive(10).remove(0);
    log.ack(&job, 10);
    let release = v1::LockReleaseRequest {
        name: "l".into(),
        session: 7,
        token: held.token,
        ..Default::default()
    };
    log.run_with_id(release).unwrap();
    log.run_with_id(log.delete_op("k")).unwrap();
    log.run_with_id(Op::SessionEnd { session: SessionId(7), token: None }).unwrap();
}

#[test]
fn granted_attempts_complete_within_the_limit() {
    let header = v1::IdempotencyHeader { name: "h".into(), value: "x".repeat(60_000) };
    let headers = v1::IdempotencyResult { headers: vec![header], ..Default::default() };
    for mut log in Log::both() {
        let attempts: Vec<u64> = (0..100).map(|n| log.begin(&n.to_string())).collect();
        log.fill_completely();
        for (n, attempt) in attempts.into_iter().enumerate() {
            let result = [body(1_000), body(200_000), headers.clone()][n % 3].clone();
            let is_stored = log.complete(&n.to_string(), attempt, result.clone());
            assert!(if n % 3 == 0 { is_stored } else { n > 20 || !is_stored }, "{n}");
            assert_eq!(
                log.complete(&n.to_string(), attempt, result),
                is_stored,
                "a retry succeeds too"
            );
        }
    }
}

#[test]
fn queues_that_fill_the_memory_drain_within_the_limit() {
    for mut log in Log::both() {
        log.fill(|log, _| log.run(enqueue("")));
        let mut jobs = log.receive(100);
        assert!((10..100).contains(&jobs.len()), "each delivery reserves memory: {}", jobs.len());
        assert_eq!(log.receive(100), []);
        log.run(session(7)).unwrap();
        log.run(acquire("l")).unwrap();
        log.fill(|log, n| log.run(session(n)));
        while !jobs.is_empty() {
            for job in &jobs {
                let (id, token, progress) = (job.id.clone(), job.token, "p".repeat(16_000));
                log.run_with_id(v1::JobHeartbeatRequest {
                    id,
                    token,
                    progress,
                    ..Default::default()
                })
                .unwrap();
            }
            jobs.iter().for_each(|job| log.ack(job, 16_000));
            jobs = log.receive(100);
        }
        assert_eq!(log.machine.open_jobs(log.namespace), 0);
    }
}

#[test]
fn failing_jobs_leave_memory_for_sessions() {
    for mut log in Log::both() {
        log.fill(|log, _| log.run(enqueue("")));
        while let Some(job) = log.receive(1).pop() {
            let (id, token, reason) = (job.id, job.token, "e".repeat(1_000));
            log.run(v1::NackRequest { id, token, reason, dead: true, ..Default::default() })
                .unwrap();
        }
        assert_eq!(log.machine.open_jobs(log.namespace), 0);
        log.run(session(7)).unwrap();
    }
}

#[test]
fn workers_finish_when_the_table_of_request_ids_is_full() {
    let mut log = Log::new();
    let attempt = log.begin("k");
    log.run(enqueue("")).unwrap();
    log.run(session(7)).unwrap();
    let CallReply::LockAcquire(held) = call_reply(log.run(acquire("l"))) else { panic!("no lock") };
    log.run(Op::SetLimit { limit: Limit::OneShotRequests, value: 1 }).unwrap();
    assert_eq!(log.machine.request_ids_full(), None);
    log.run_with_id(log.put_op("k", 1, 0)).unwrap();
    assert_eq!(log.machine.request_ids_full(), Some(1));
    assert!(matches!(log.run_with_id(log.put_op("k", 1, 0)), Err(Rejection::RateLimited { .. })));
    log.run_with_id(v1::IdempotencyHeartbeatRequest {
        key: "k".into(),
        attempt,
        ..Default::default()
    })
    .unwrap();
    assert!(log.complete("k", attempt, body(10)));
    let job = log.receive(1).remove(0);
    log.ack(&job, 10);
    let release = v1::LockReleaseRequest {
        name: "l".into(),
        session: 7,
        token: held.token,
        ..Default::default()
    };
    log.run_with_id(release).unwrap();
    log.run_with_id(Op::SessionEnd { session: SessionId(7), token: None }).unwrap();
    assert_eq!(log.machine.counts().requests, 1);
}

/// Kubernetes renews its leases by overwriting keys.
#[test]
fn overwrites_continue_for_ever_in_full_memory() {
    let mut log = Log::with_limit();
    log.put("lease", 500, 0).unwrap();
    log.fill_completely();
    for n in 0..2_000 {
        while let Some(compact) = log.machine.autocompact(3_600_000, 10_000, 25) {
            log.run(compact).unwrap();
            while log.machine.maintain(100) {}
        }
        let renew = Txn::of(log.put_op("lease", 500 + n % 3, 0));
        log.machine.admit(&renew).unwrap();
        log.apply(renew).unwrap();
        assert!(log.machine.memory().used <= LIMIT);
    }
}

/// In etcd mode, only clients compact.
#[test]
fn history_blocks_new_keys_before_overwrites_and_sessions() {
    let mut log = Log::with_limit();
    let is_admitted = |log: &Log, op| log.machine.admit(&Txn::of(op)).is_ok();
    while is_admitted(&log, log.put_op("new", 1_000, 0)) {
        log.put("k", 1_000, 0).unwrap();
    }
    assert_eq!(log.machine.memory().level(), MemoryLevel::DataRefused);
    assert!(is_admitted(&log, session(7)) && is_admitted(&log, log.put_op("k", 1_000, 0)));
    while is_admitted(&log, log.put_op("k", 1_000, 0)) {
        log.put("k", 1_000, 0).unwrap();
    }
    assert_eq!(log.machine.memory().level(), MemoryLevel::Full);
    assert!(
        is_admitted(&log, log.delete_op("k")) && is_admitted(&log, Op::Compact { revision: 9 })
    );
}

#[test]
fn the_level_rises_before_anything_is_refused() {
    let mut log = Log::with_limit();
    let mut levels = vec![log.machine.memory().level()];
    while log.run(once(log.index)).is_ok() {
        levels.push(log.machine.memory().level());
    }
    levels.dedup();
    // In between, the level can fall briefly, when records move to a file.
    assert!(
        matches!(
            levels[..],
            [MemoryLevel::Normal, MemoryLevel::Filling, .., MemoryLevel::DataRefused]
        ),
        "{levels:?}"
    );
    assert!(log.machine.largest_memory_use().starts_with("idempotency records (33"));
    let refused = log.fill(|log, n| log.run(session(n)));
    assert!(
        refused.is_memory_full() && refused.reason.contains("mostly used by idempotency records"),
        "{refused:?}"
    );
    assert_eq!(log.machine.memory().level(), MemoryLevel::Full);
}

/// Members free compacted history at different times, so it must not decide what is refused.
#[test]
fn history_does_not_change_what_apply_refuses() {
    let accepted = [false, true].map(|frees| {
        let mut log = Log::with_limit();
        for _ in 0..100 {
            log.put("k", 2_000, 0).unwrap();
        }
        log.run(Op::Compact { revision: log.machine.revision().0 as i64 }).unwrap();
        while frees && log.machine.maintain(100) {}
        (log.fill(|log, n| log.run(once(n))), log.index)
    });
    assert_eq!(accepted[0], accepted[1]);
}

#[test]
fn growing_values_and_the_keys_of_one_lease_leave_memory_for_locks() {
    for is_leased in [false, true] {
        let mut log = Log::with_limit();
        log.run(session(9)).unwrap();
        (0..200).for_each(|n| drop(log.put(&format!("list{n}"), 0, 0).unwrap()));
        log.fill(|log, n| log.run(once(n)));
        let first = log.index + 1_000;
        log.fill(|log, n| match is_leased {
            true => log.put(&format!("seen{n}"), 1, 9),
            false => log.put(
                &format!("list{}", (n - first) % 200),
                100 * (1 + (n - first) as usize / 200),
                0,
            ),
        });
        log.run(session(7)).unwrap();
        log.run(acquire("l")).unwrap();
    }
}

#[test]
fn the_end_of_a_session_with_many_locks_stays_within_the_limit() {
    for mut log in Log::both() {
        let Op::SessionCreate(plain) = session(7) else { unreachable!() };
        log.run(Op::SessionCreate(SessionCreate { name: "n".repeat(128).into(), ..plain }))
            .unwrap();
        log.fill(|log, n| {
            let lock_delay_ms = 60_000;
            log.run(v1::LockAcquireRequest {
                name: n.to_string(),
                session: 7,
                lock_delay_ms,
                ..Default::default()
            })
        });
        log.run(Op::SessionEnd { session: SessionId(7), token: None }).unwrap();
        log.run(Op::Compact { revision: log.machine.revision().0 as i64 }).unwrap();
        while log.machine.maintain(100) {}
        log.machine
            .admit(&Txn::of(log.put_op("k", 1, 0)))
            .expect("only a write can free the rest of the history");
    }
}

#[test]
fn finished_jobs_raise_no_alarm() {
    let mut log = Log::with_limit();
    log.run(Op::SetLimit { limit: Limit::RingChanges, value: 1 }).unwrap();
    while log.machine.memory().lasting() < LIMIT * 74 / 100 {
        log.run(enqueue("")).unwrap();
        let job = log.receive(1).remove(0);
        log.ack(&job, 400);
    }
    assert_eq!(log.machine.memory().level(), MemoryLevel::Normal);
}

#[test]
fn refusals_that_quote_long_names_leave_memory_for_sessions() {
    for mut log in Log::both() {
        for bytes in [500_000, 7_000] {
            for _ in 0..50 {
                log.run_with_id(v1::RoleDeleteRequest {
                    name: "r".repeat(bytes),
                    ..Default::default()
                })
                .unwrap_err();
            }
        }
        log.run(session(1)).unwrap();
    }
}

#[test]
fn the_end_of_keyed_work_needs_no_memory() {
    let (mut log, key) = (Log::new(), "k".repeat(512));
    let job = v1::NewJob { key: key.clone(), ..Default::default() };
    log.run(v1::EnqueueRequest { queue: "q".into(), jobs: vec![job], ..Default::default() })
        .unwrap();
    let job = log.receive(1).remove(0);
    log.run(v1::JobReleaseRequest { id: job.id.clone(), token: job.token, ..Default::default() })
        .unwrap();
    log.run(v1::PoolCreateRequest { name: "p".into(), capacity: 1, ..Default::default() }).unwrap();
    log.run(v1::ReserveRequest { pool: "p".into(), quantity: 1, key, ..Default::default() })
        .unwrap();
    let confirm = v1::ReservationConfirmRequest {
        pool: "p".into(),
        id: 1,
        token: log.machine.revision().0,
        ..Default::default()
    };
    for end in [Op::from(confirm), v1::JobCancelRequest { id: job.id, ..Default::default() }.into()]
    {
        let before = log.used();
        log.run(end).unwrap();
        assert!(log.used() <= before, "{before} became {}", log.used());
    }
}
