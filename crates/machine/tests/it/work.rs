//! Small requests that cause much work: see `src/tables/meter.rs` and `src/rules/budget.rs`.

use std::sync::Arc;

use tenure_machine::consul::*;
use tenure_machine::*;

use crate::frozen::Step;
use crate::script::{load, snapshot};

const NS: NamespaceId = NamespaceId::DEFAULT;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const SESSION: SessionId = SessionId(1);

/// A message of the API with these fields.
macro_rules! m {
    ($message:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(unused_mut)]
        let mut message = v1::$message::default();
        $(message.$field = $value.into();)*
        message
    }};
}
pub(crate) use m;

#[derive(Default)]
pub(crate) struct Log {
    pub(crate) machine: Machine,
    /// The output of the last entry.
    pub(crate) out: ApplyOutput,
    /// The applied entries, if they are recorded.
    pub(crate) steps: Option<Vec<Step>>,
    /// The time of day of the next entries.
    pub(crate) wall: WallTime,
    /// The total time without a leader, for the next entries.
    pub(crate) leaderless_ms: u64,
}

impl Log {
    /// A new cluster with the newest rules.
    pub(crate) fn current() -> Self {
        Self::of_version(CLUSTER_VERSION)
    }

    pub(crate) fn of_version(cluster_version: u16) -> Self {
        let mut log = Self::default();
        let genesis = Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version };
        log.submit(Txn::of_member(genesis)).unwrap();
        log
    }

    /// Applies an entry `after_ms` later than the previous one.
    pub(crate) fn apply(&mut self, after_ms: u64, txns: Vec<Txn>) {
        let (index, stamp) =
            (self.machine.position().index.0 + 1, self.machine.stamp().plus(after_ms));
        let origin = Origin { member: MemberId(1), boot: 1, first: index << 16 };
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp,
            wall: self.wall,
            leaderless_ms: self.leaderless_ms,
            origin,
            txns,
        };
        let at = Position { index: Index(index), term: Term(1) };
        self.steps.iter_mut().for_each(|steps| steps.push(Step::Entry(at, batch.encode())));
        self.machine.apply(at, batch, &mut self.out).unwrap();
    }

    /// Applies one transaction. Returns its first result, or `Done` if it waits.
    pub(crate) fn submit(&mut self, txn: Txn) -> Result<OpReply, Rejection> {
        self.apply(0, vec![txn]);
        let own = self
            .out
            .replies
            .iter()
            .find(|(ticket, _)| ticket.number == self.machine.position().index.0 << 16);
        own.map_or(Ok(OpReply::Done), |(_, reply)| {
            reply.result.clone().map(|mut txn| txn.results.remove(0))
        })
    }

    /// Applies an operation that must succeed, and returns its work.
    #[track_caller]
    pub(crate) fn run(&mut self, op: impl Into<Op>) -> u64 {
        self.submit(Txn::of(op.into())).unwrap();
        self.out.work
    }

    pub(crate) fn set_budget(&mut self, value: u64) {
        self.submit(Txn::of_member(Op::SetLimit { limit: Limit::TxnWork, value })).unwrap();
    }

    /// A copy of the state, through a snapshot.
    pub(crate) fn fork(&mut self) -> Self {
        Self {
            machine: load(&snapshot(&mut self.machine, 1 << 20)),
            wall: self.wall,
            leaderless_ms: self.leaderless_ms,
            ..Self::default()
        }
    }

    fn with_session() -> Self {
        let mut log = Self::default();
        log.run(session(SESSION));
        log
    }

    /// A node `n` with `count` services of about 10 KB each.
    fn with_services(count: usize) -> Self {
        let mut log = Self::default();
        log.run(of_consul(vec![node(CatalogVerb::Set(None))]));
        for n in 0..count {
            log.run(of_consul(vec![service(&format!("web{n}"), 40)]));
        }
        log
    }
}

pub(crate) fn session(id: SessionId) -> Op {
    Op::SessionCreate(SessionCreate {
        id,
        api: SessionApi::Native,
        ttl_ms: 10_000,
        on_expire: OnExpire::Delete,
        name: "".into(),
        metadata: Vec::new(),
        secret: Some([7; 16]),
    })
}

pub(crate) fn put(name: &str, bytes: u64) -> Put {
    let (key, value) = (Key::new(Space::Keys, NS, name.as_bytes()), vec![1; bytes as usize].into());
    Put { key, value, session: SessionId(0), prev: false, keep_value: false, keep_session: false }
}

pub(crate) fn of_consul(ops: Vec<ConsulOp>) -> Op {
    Op::Consul(ConsulWrite { ops, is_txn: false })
}

pub(crate) fn node(verb: CatalogVerb) -> ConsulOp {
    ConsulOp::Node {
        verb,
        spec: NodeSpec { name: "n".into(), address: "10.0.0.1".into(), ..NodeSpec::default() },
    }
}

pub(crate) fn service_spec(id: &str, tags: usize) -> ServiceSpec {
    let tags = vec!["t".repeat(250).into(); tags];
    ServiceSpec {
        id: id.into(),
        name: "web".into(),
        tags,
        weights: (1, 1),
        ..ServiceSpec::default()
    }
}

fn service(id: &str, tags: usize) -> ConsulOp {
    ConsulOp::Service {
        verb: CatalogVerb::Set(None),
        node: "n".into(),
        spec: service_spec(id, tags),
    }
}

fn check(spec: CheckSpec, status: Health) -> ConsulOp {
    let result = CheckResult { status, output: "".into() };
    ConsulOp::Check { verb: CatalogVerb::Set(None), node: "n".into(), spec, result }
}

fn flapping(service: &str, times: usize) -> Op {
    let spec = CheckSpec { id: "c".into(), service: service.into(), ..CheckSpec::default() };
    of_consul(
        (0..times)
            .map(|n| check(spec.clone(), [Health::Passing, Health::Warning][n % 2]))
            .collect(),
    )
}

pub(crate) fn code_of(rejection: &Rejection) -> Option<RuleErrorCode> {
    if let Rejection::Refused(refusal) = rejection.cause() { Some(refusal.code) } else { None }
}

#[track_caller]
fn refusal(result: Result<OpReply, Rejection>) -> RuleErrorCode {
    code_of(&result.unwrap_err()).unwrap()
}

#[test]
fn many_changes_of_a_node_check_copy_its_services_once() {
    let mut log = Log::with_services(20);
    let once = log.fork().run(flapping("", 1));
    let work = log.run(flapping("", 1_000));
    assert!(once > 200 * KIB && work < once + 2 * MIB, "{once} for one change, {work} for all");
    assert_eq!(log.machine.instance(NS, "web", "web7").unwrap().health(), Health::Warning);
}

#[test]
fn a_registration_stops_as_soon_as_it_exceeds_the_budget() {
    let mut log = Log::with_services(1);
    log.set_budget(MIB);
    // Each version of the check has a copy of the service's tags.
    assert_eq!(refusal(log.submit(Txn::of(flapping("web0", 5_000)))), RuleErrorCode::TooLarge);
    assert!(log.out.work < MIB + 64 * KIB, "{}", log.out.work);
    assert!(log.machine.catalog_check("n", "c").is_none() && log.out.changes.is_empty());
}

#[test]
fn a_node_has_a_size_limit_and_can_always_shrink() {
    let mut log = Log::with_services(0);
    log.set_budget(MIB);
    let refused = (0..100)
        .find_map(|n| log.submit(Txn::of(of_consul(vec![service(&format!("web{n}"), 40)]))).err());
    assert!(refused.unwrap().to_string().contains("use more nodes"));
    log = log.fork();
    assert_eq!(
        refusal(log.submit(Txn::of(of_consul(vec![service("new", 40)])))),
        RuleErrorCode::TooLarge
    );
    log.run(of_consul(vec![service("web0", 0), service("web1", 0), service("new", 40)]));
    log.set_budget(1);
    log.run(of_consul(vec![node(CatalogVerb::Delete(None))]));
    assert_eq!(log.machine.service_entries("web").count(), 0);
}

#[test]
fn the_reply_of_a_consul_transaction_is_limited() {
    let mut log = Log::default();
    let set = |key| {
        ConsulOp::Key(KeyOp { value: vec![1; 100_000].into(), ..KeyOp::new(KeyVerb::Set, key) })
    };
    log.run(of_consul(vec![set("a")]));
    log.run(Op::SetLimit { limit: Limit::TxnReplyBytes, value: MIB });
    let reading = |times| {
        let ops = [vec![set("b")], vec![ConsulOp::Key(KeyOp::new(KeyVerb::GetTree, "a")); times]]
            .concat();
        Txn::of(Op::Consul(ConsulWrite { ops, is_txn: true }))
    };
    assert!(log.submit(reading(11)).unwrap_err().to_string().contains("--max-txn-answer-bytes"));
    assert!(log.machine.consul_key("b").is_none());
    log.submit(reading(10)).unwrap();
}

#[test]
fn expensive_expiry_is_split_over_several_entries() {
    let mut log = Log::with_services(5);
    let ttl = |n| CheckSpec {
        id: format!("c{n}").into(),
        runner: CheckRunner::Ttl(1_000),
        ..CheckSpec::default()
    };
    log.run(of_consul((0..50).map(|n| check(ttl(n), Health::Passing)).collect()));
    log.set_budget(MIB);
    let mut entries = 0;
    while log.machine.next_deadline(0).is_some() {
        log.apply(1_000, Vec::new());
        assert!(log.out.work < MIB / 2, "{}", log.out.work);
        entries += 1;
    }
    assert!(entries > 1);
    assert!(
        log.machine
            .on_node::<CatalogCheck>("n")
            .all(|check| check.result.status == Health::Critical)
    );
}

/// Creates the znode `/p` with an ACL of about 10 KB. Returns a write that creates children of it.
fn children_of_large_parent(log: &mut Log, count: usize) -> Op {
    log.run(Op::TreeConnect { session: SESSION, secret: [7; 16], seen: Revision(0) });
    let connection = log.machine.revision();
    let write = |number, changes| {
        Op::Tree(Box::new(TreeWrite {
            session: SESSION,
            connection,
            number,
            identities: Vec::new(),
            changes,
        }))
    };
    let create = |path: String, acl, lifetime| {
        TreeChange::Create(NewZnode {
            path: path.into(),
            data: None,
            acl,
            lifetime,
            is_sequential: false,
        })
    };
    let open = vec![AclEntry::anyone(perms::ALL)];
    let user = |n| AclEntry {
        perms: perms::ALL,
        scheme: "digest".into(),
        id: format!("{n:100}:x").into(),
    };
    let acl = open.iter().cloned().chain((0..100).map(user)).collect();
    log.run(write(0, vec![create("/p".into(), acl, ZnodeLifetime::UntilDeleted)]));
    write(
        1,
        (0..count)
            .map(|n| create(format!("/p/{n}"), open.clone(), ZnodeLifetime::Session))
            .collect(),
    )
}

#[test]
fn a_zookeeper_multi_stops_as_soon_as_it_exceeds_the_budget() {
    let mut log = Log::with_session();
    let multi = children_of_large_parent(&mut log, 5_000);
    log.set_budget(MIB);
    assert_eq!(refusal(log.submit(Txn::of(multi))), RuleErrorCode::TooLarge);
    assert!(log.out.work < MIB + 64 * KIB, "{}", log.out.work);
    assert!(log.machine.znode_children("/p").is_empty());
}

#[test]
fn the_end_of_a_session_copies_a_large_parent_once() {
    let mut log = Log::with_session();
    let multi = children_of_large_parent(&mut log, 200);
    log.run(multi);
    let work = log.run(Op::SessionEnd { session: SESSION, token: None });
    assert!(work < 300 * KIB, "{work}");
    assert_eq!(log.machine.znode("/p", &[], 0).unwrap().children, 0);
}

#[test]
fn the_end_of_a_session_copies_a_service_once() {
    let mut log = Log::with_session();
    let id = |n: u32| format!("{n:0100}");
    let register = |n| {
        m!(
            ServiceRegisterRequest, service: "s", instance: id(n), address: "h", session: SESSION.0
        )
    };
    for n in 0..300 {
        log.run(register(n));
        log.run(m!(ServiceDrainRequest, service: "s", instance: id(n)));
    }
    let work = log.run(Op::SessionEnd { session: SESSION, token: None });
    assert!(work < 600 * KIB, "{work}");
    log.run(session(SESSION));
    log.run(register(7));
    assert_eq!(log.machine.instance(NS, "s", &id(7)).unwrap().health(), Health::Draining);
}

#[test]
fn waiters_share_the_result_that_a_failed_correction_restores() {
    use v1::idempotency_fail_request::How;
    let mut log = Log::default();
    let print = |digest: u8| m!(Fingerprint, algorithm: "a", digest: vec![digest]);
    let begin = |digest| m!(IdempotencyBeginRequest, key: "k", fingerprint: print(digest));
    log.run(begin(1));
    let result = m!(IdempotencyResult, body: "x".repeat(100_000), replaceable: true);
    log.run(
        m!(IdempotencyCompleteRequest, key: "k", attempt: log.machine.revision().0, result: result),
    );
    log.run(begin(2));
    let attempt = log.machine.revision().0;
    for _ in 0..2 {
        log.run(m!(IdempotencyBeginRequest, key: "k", wait_ms: 1_000u64));
    }
    log.run(m!(IdempotencyFailRequest, key: "k", attempt: attempt, how: How::NothingRan(true)));
    let results: Vec<_> = log
        .out
        .replies
        .iter()
        .map(|(_, reply)| &reply.result.as_ref().unwrap().results[0])
        .collect();
    let [OpReply::Call(first), OpReply::Call(second), _] = results[..] else {
        panic!("{}", results.len())
    };
    assert!(Arc::ptr_eq(first, second));
}

#[test]
fn one_commit_serves_a_portion_of_the_waiting_receivers() {
    let mut log = Log::default();
    let pause = |paused: bool| {
        m!(
            QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, paused: paused)
        )
    };
    log.run(pause(true));
    for _ in 0..20 {
        log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, payload: "x".repeat(100_000))]));
        log.run(m!(ReceiveRequest, queues: ["q".to_owned()], wait_ms: 1_000u64));
    }
    log.set_budget(MIB);
    log.run(pause(false));
    let waiters = log.machine.counts().waiters;
    assert!((1..20).contains(&waiters), "{waiters}");
    log.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob)]));
    assert!(log.machine.counts().waiters < waiters);
}

#[test]
fn a_user_in_debt_is_slowed_down_and_others_are_not() {
    let mut log = Log::default();
    log.run(Op::Put(put("large", 400 * KIB)));
    log.set_budget(MIB);
    let of = |user: &str, op| Txn { principal: user.into(), ..Txn::of(op) };
    let copy = |user| of(user, Op::Put(Put { keep_value: true, ..put("large", 0) }));
    log.apply(0, vec![copy("greedy"); 10]);
    let codes =
        log.out.replies.iter().map(|(_, reply)| reply.result.as_ref().err().and_then(code_of));
    assert_eq!(
        Vec::from_iter(codes),
        [&[None; 3][..], &[Some(RuleErrorCode::RateLimited); 7]].concat()
    );
    // The debt is part of the state, and the refusal is not remembered.
    log = log.fork();
    let retried = Txn { request: Some(RequestId::Uuid([1; 16])), ..copy("greedy") };
    let Err(Rejection::Refused(limited)) = log.submit(retried.clone()) else {
        panic!("the debt was lost")
    };
    log.submit(copy("modest")).unwrap();
    log.submit(of("greedy", Op::Put(put("paid for", 100 * KIB)))).unwrap();
    log.apply(limited.retry_after_ms, Vec::new());
    log.submit(retried).unwrap();
}

/// Draining is accepted at any size, but frees nothing, so it could be repeated without end.
#[test]
fn repeated_draining_in_a_large_service_is_slowed_down() {
    let mut log = Log::with_session();
    let register = |id: &str, session: u64| {
        m!(
            ServiceRegisterRequest, service: "s", instance: id, address: "h", session: session
        )
    };
    log.run(session(SessionId(2)));
    log.run(register("stays", 2));
    for id in (0..200).map(|n| format!("{n:0250}")) {
        log.run(register(&id, SESSION.0));
        log.run(m!(ServiceDrainRequest, service: "s", instance: id));
    }
    log.run(Op::SessionEnd { session: SESSION, token: None });
    log.set_budget(MIB);
    let drain = |n: u32| {
        Txn::of(m!(ServiceDrainRequest, service: "s", instance: "stays", undo: n % 2 == 1).into())
    };
    let refused = (0..100).find_map(|n| log.submit(drain(n)).err());
    assert_eq!(refused.as_ref().and_then(code_of), Some(RuleErrorCode::RateLimited));
}

/// A member on which the caller does not wait builds no reply, and must still count the same.
#[test]
fn all_members_count_the_same_work() {
    let mut log = Log::default();
    for n in 0..20 {
        log.run(Op::Put(put(&format!("k{n}"), 100)));
    }
    let mut silent = log.fork();
    silent.out.callers = Some((MemberId(7), 1));
    let span = Span::etcd(Space::Keys, NS, b"k", b"l");
    let then = vec![Op::Range(Range::of(span.clone())), Op::Delete(Delete { span, prev: true })];
    for log in [&mut log, &mut silent] {
        log.apply(0, vec![Txn { then: then.clone(), ..Txn::default() }]);
    }
    assert_eq!((silent.out.work, silent.out.replies.len()), (log.out.work, 0));
}

/// Each change of a node's own check rewrites all services of the node.
#[test]
fn deletes_and_probes_of_the_checks_of_a_large_node_are_slowed_down() {
    for is_probe in [false, true] {
        let mut log = Log::with_services(20);
        let spec = |n: u32| CheckSpec {
            id: n.to_string().into(),
            runner: CheckRunner::Leader,
            ..CheckSpec::default()
        };
        log.run(of_consul((0..100).map(|n| check(spec(n), Health::Passing)).collect()));
        let (token, result) =
            (log.machine.revision(), CheckResult { status: Health::Warning, output: "".into() });
        let txn = |n: u32| match is_probe {
            true => {
                let request = AgentOp::Probed { check: spec(n).id, token, result: result.clone() };
                Txn::of_member(of_consul(vec![ConsulOp::Agent { node: "n".into(), request }]))
            }
            false => {
                let (verb, node, result) = (CatalogVerb::Delete(None), "n".into(), result.clone());
                Txn::of(of_consul(vec![ConsulOp::Check { verb, node, spec: spec(n), result }]))
            }
        };
        log.set_budget(MIB);
        log.apply(60_000, (0..100).map(txn).collect());
        assert!((MIB..8 * MIB).contains(&log.out.work), "{}", log.out.work);
        log.apply(60_000, Vec::new());
        log.submit(txn(99)).unwrap();
    }
}

#[test]
fn a_sort_by_value_costs_the_same_if_only_keys_are_returned() {
    let mut log = Log::default();
    log.run(Op::Put(put("a", 100 * KIB)));
    let span = Span { start: put("a", 0).key, end: Some(put("b", 0).key) };
    let cost = |keys_only| {
        let range = Range { sort_by: SortBy::Value, keys_only, ..Range::of(span.clone()) };
        log.machine.cost(&Txn::of(Op::Range(range))).unwrap().keys
    };
    assert_eq!(cost(true), cost(false));
}

#[test]
fn a_failing_check_costs_nothing_for_the_sessions_of_other_checks() {
    let mut log = Log::with_services(1);
    let spec = |id: &str| CheckSpec { id: id.into(), ..CheckSpec::default() };
    let fail = |log: &mut Log| {
        log.run(of_consul(vec![check(spec("c"), Health::Passing)]));
        log.run(of_consul(vec![check(spec("c"), Health::Critical)]))
    };
    log.run(of_consul(vec![check(spec("other"), Health::Passing)]));
    let alone = fail(&mut log);
    for n in 1..=200 {
        let (id, checks) = (Uuid { bytes: [n; 16] }, vec!["other".into(); 64]);
        let (name, details, created) = (Box::default(), Box::default(), Revision(0));
        let (node, lock_delay_ns, deletes, ttl_ms) = ("n".into(), 0, false, 0);
        let session = ConsulSession {
            id,
            name,
            node,
            lock_delay_ns,
            deletes,
            ttl_ms,
            checks,
            details,
            created,
        };
        log.run(of_consul(vec![ConsulOp::SessionCreate(session)]));
    }
    assert!(fail(&mut log) < alone + KIB);
}

#[test]
fn the_outputs_of_checks_do_not_count_for_the_size_of_a_node() {
    let mut log = Log::with_services(1);
    log.set_budget(MIB);
    for n in 0..100 {
        let spec = CheckSpec { id: n.to_string().into(), ..CheckSpec::default() };
        let result = CheckResult { status: Health::Passing, output: "o".repeat(4_000).into() };
        log.apply(60_000, Vec::new());
        log.run(of_consul(vec![ConsulOp::Check {
            verb: CatalogVerb::Set(None),
            node: "n".into(),
            spec,
            result,
        }]));
    }
}
