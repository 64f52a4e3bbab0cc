//! The work of a call depends on what it asks for, and not on what exists.
//!
//! One state has very many objects of every kind. Every call runs against it, and its visits in the
//! tables are counted: see `src/tables/visits.rs`. No bound depends on the size, and the size is
//! above all of them, so a scan fails the test. So does a new call without a case here.
//!
//! `TENURE_OBJECTS` sets the size, and `--nocapture` shows the counts. Users, roles, namespaces and
//! members are few, because only operators create them. The search for deadlocks has a limit of its
//! own, which is not tested here.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use tenure_machine::*;
use tenure_wire::Method;

use crate::script::meta;

/// How many objects of each kind the state has by default.
const OBJECTS: u64 = 15_000;
/// The maximum number of holders or waiters per lock, and of instances per service.
const CROWD_MAX: u64 = 10_000;

/// How many table entries a call about one object may visit.
const FEW: usize = 60;
/// How many table entries a call may visit to list a page of 100 objects.
const PAGE: usize = 500;
/// How many table entries a call may visit if it moves or returns up to 1,000 objects.
const BATCH: usize = 4_000;
/// How many table entries a filtered list call may visit. Such a call stops after examining 5,000
/// objects.
const EXAMINED: usize = 5_000 + FEW;
/// How many table entries a call may visit to redrive 10,000 dead jobs, or to handle all instances
/// of a service.
const CROWD: usize = 10_000 + FEW;

/// A user who may do everything in the default namespace, and has created all objects there.
const WORKER: &str = "worker";
/// A user who may read one name, which sorts after all others.
const GUEST: &str = "guest";
const DEFAULT: NamespaceId = NamespaceId::DEFAULT;
/// An empty namespace.
const TEAM: NamespaceId = NamespaceId(1);
/// The session that the measured calls use.
const OWN_SESSION: u64 = 1;
/// The session of a ZooKeeper client.
const ZOOKEEPER_SESSION: SessionId = SessionId(2);
const HOUR_MS: u64 = 3_600_000;

/// A message of the API with these fields.
macro_rules! m {
    ($message:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(unused_mut)]
        let mut message = v1::$message::default();
        $(message.$field = $value.into();)*
        message
    }};
}

#[test]
#[ignore = "needs time"]
fn no_call_takes_more_visits_because_more_objects_exist() {
    #[allow(clippy::disallowed_methods, reason = "this is the test, not the machine")]
    let objects =
        std::env::var("TENURE_OBJECTS").map_or(OBJECTS, |objects| objects.parse().unwrap());
    let world = &mut World::new(objects);

    reads(world);
    status_and_metrics(world);
    keys_and_sessions(world);
    counters_and_pools(world);
    idempotency(world);
    queues(world);
    services_and_schedules(world);
    configs(world);
    locks(world);
    tree(world);
    consul(world);
    access(world);

    for path in Call::PATHS.iter().map(|(path, _)| path).chain(Query::PATHS) {
        if !world.covered.contains(path) {
            world.failures.push(format!("{path} has no case"));
        }
    }
    assert!(
        world.failures.is_empty(),
        "with {objects} objects of each kind:\n{}",
        world.failures.join("\n")
    );
}

struct World {
    machine: Machine,
    /// The user who submits changes.
    user: &'static str,
    /// The ZooKeeper session's connection token, and the sequence number of its next write.
    connection: (Revision, u64),
    /// The method paths of the calls that have been measured, to detect calls without a test case.
    covered: BTreeSet<&'static str>,
    /// The table visits of the last entry, and the work that it was charged.
    metered: (usize, u64),
    failures: Vec<String>,
}

impl World {
    fn new(objects: u64) -> Self {
        let mut world = Self {
            machine: Machine::new(),
            user: WORKER,
            connection: (Revision(0), 0),
            covered: BTreeSet::new(),
            metered: (0, 0),
            failures: Vec::new(),
        };

        world.run(Op::RaiseVersion { to: CLUSTER_VERSION });
        world.run(m!(NamespaceCreateRequest, name: "team"));

        let all = m!(Permission, kind: "all", read: true, write: true, manage: true);
        world.run(m!(RoleAddRequest, name: WORKER, permissions: [all]));
        world.run(m!(
            RoleAddRequest,
            name: GUEST,
            permissions: [m!(Permission, kind: "all", name: "zz", read: true)]
        ));
        for user in [ROOT, WORKER, GUEST] {
            world.run(m!(UserAddRequest, name: user, no_password: true, roles: [user.to_owned()]));
        }

        world.run(session(OWN_SESSION));
        world.run(session(ZOOKEEPER_SESSION.0));
        world.run(connect());
        world.connection.0 = world.machine.revision();
        let parent = world.tree_write(create("/many"));
        world.run(parent);

        world.run(m!(PoolCreateRequest, name: "stock", capacity: 2 * objects));
        world.run(m!(QueueConfigureRequest, queue: "idle"));
        world.run(acquire("wanted", "boss", OWN_SESSION));

        (0..objects).for_each(|i| world.add_objects(i));
        world.run(m!(AccessEnableRequest));

        let Counts { keys, sessions, locks_held, waiters, requests, .. } = world.machine.counts();
        let jobs = std::collections::BTreeMap::from_iter(
            JOB_STATES.into_iter().zip(world.machine.job_counts().states),
        );
        let counts = [
            keys,
            sessions,
            locks_held,
            waiters,
            requests,
            world.machine.znode_count(),
            jobs["ready"],
            jobs["dead"],
        ];
        assert!(counts.iter().all(|count| *count >= objects), "{counts:?}");
        world
    }

    /// Adds one object of every kind, and one item to each container object.
    fn add_objects(&mut self, i: u64) {
        let name = &*name_of(i);
        let id = session_of(i);
        self.run(session(id));
        self.apply(Txn { request: Some(self.request()), ..Txn::of(put(name, id)) })
            .unwrap()
            .unwrap();
        self.run(m!(CounterAddRequest, name: name, delta: 1i64));
        self.run(m!(SequenceNextRequest, name: name));
        self.run(m!(
            IdempotencyOnceRequest, key: name, retention_ms: HOUR_MS, result: m!(IdempotencyResult)
        ));
        self.run(m!(ConfigPublishRequest, key: name, content: "1"));
        self.run(schedule(name));

        self.run(acquire(name, "holder", id));
        self.run(acquire(name, name, id));

        self.run(m!(PoolCreateRequest, name: name, capacity: 1u64));
        self.run(reserve(name));
        self.run(reserve(name));
        self.run(reserve("stock"));

        self.run(enqueue(name, m!(NewJob)));
        self.run(enqueue("tenants", m!(NewJob, tenant: name, group: name)));
        self.run(m!(
            ReceiveRequest,
            queues: ["idle".to_owned()],
            groups: [name.to_owned()],
            wait_ms: 20_000u64
        ));
        self.run(enqueue("failing", m!(NewJob)));
        let (job, token) = self.deliver("failing");
        self.run(m!(NackRequest, id: job, token: token, dead: true));

        self.run(register(name, "only", id));
        // Stay below the limit, because the measured calls add a few more waiters, holders and
        // instances.
        if i < CROWD_MAX - 10 {
            self.run(acquire("wanted", &format!("w{i}"), id));
            self.run(v1::LockAcquireRequest {
                mode: v1::LockMode::Shared.into(),
                ..acquire("shared", name, id)
            });
            self.run(register("web", name, id));
        }

        let node = self.tree_write(create(&format!("/many/{name}")));
        self.run(node);
        self.run(of_consul(consul_key(consul::KeyVerb::Set, name)));
        self.run(of_consul(consul_node(consul::CatalogVerb::Set(None), name)));
        self.run(of_consul(consul_session(id << 32, name)));
    }

    /// Applies an entry. `None` if the transaction waits.
    fn apply(&mut self, txn: Txn) -> Option<Result<OpReply, Rejection>> {
        let index = self.machine.position().index.0 + 1;
        let origin = Origin { member: MemberId(1), boot: 1, first: index };
        let txns = vec![Txn { principal: self.user.into(), ..txn }];
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            origin,
            txns,
            ..Batch::default()
        };

        let mut out = ApplyOutput::default();
        let before = visit_count();
        self.machine
            .apply(Position { index: Index(index), term: Term(1) }, batch, &mut out)
            .unwrap();

        self.metered = (visit_count() - before, out.work);
        let (_, reply) = out.replies.into_iter().find(|(ticket, _)| ticket.number == index)?;
        Some(reply.result.map(|mut txn| txn.results.remove(0)))
    }

    /// Runs an operation without limiting the number of table entries that it visits.
    #[track_caller]
    fn run(&mut self, op: impl Into<Op>) -> Option<OpReply> {
        self.apply(Txn::of(op.into())).transpose().unwrap()
    }

    /// The id of the next request.
    fn request(&self) -> RequestId {
        RequestId::Uuid(
            (u128::from(self.machine.position().index.0) << 64 | 0x0101_0101_0101_0101)
                .to_be_bytes(),
        )
    }

    /// Receives a job, and returns its id and token.
    fn deliver(&mut self, queue: &str) -> (String, u64) {
        let Some(OpReply::Call(reply)) = self.run(m!(ReceiveRequest, queues: [queue.to_owned()]))
        else {
            panic!()
        };
        let CallReply::JobReceive(received) = &*reply else { panic!("{reply:?}") };
        (received.jobs[0].id.clone(), received.jobs[0].token)
    }

    fn tree_write(&mut self, change: TreeChange) -> Op {
        let (connection, number) = self.connection;
        self.connection.1 += 1;
        let identities = Vec::new();
        let changes = vec![change];
        Op::Tree(Box::new(TreeWrite {
            session: ZOOKEEPER_SESSION,
            connection,
            number,
            identities,
            changes,
        }))
    }

    /// The token that the last change has granted.
    fn token(&self) -> u64 {
        self.machine.revision().0
    }

    /// Runs `work`, and checks that it visits at most `bound` table entries.
    #[track_caller]
    fn count<T>(&mut self, bound: usize, label: &str, work: impl FnOnce(&mut Self) -> T) -> T {
        let before = visit_count();
        let result = work(self);
        let visits = visit_count() - before;
        let line = std::panic::Location::caller().line();
        let report = format!("{visits} visits of {bound} in line {line}: {label}");
        println!("{report}");
        self.failures.extend((visits > bound).then_some(report));
        result
    }

    /// Checks how many table entries a read visits, for reads that use the state machine directly
    /// instead of an API call.
    #[track_caller]
    fn query<T>(&mut self, bound: usize, label: &str, read: impl FnOnce(&Machine) -> T) {
        self.count(bound, label, |world| read(&world.machine));
    }

    /// Checks how many table entries a change visits, including in the admission checks before it
    /// is proposed. The change must succeed, because a refusal would be trivially cheap.
    #[track_caller]
    fn change(&mut self, bound: usize, label: &str, op: Op) -> Option<OpReply> {
        let txn = Txn { principal: self.user.into(), request: Some(self.request()), ..Txn::of(op) };
        let result = self.count(bound, label, |world| {
            let machine = &world.machine;
            let _ = (machine.may_change(&txn), machine.cost(&txn), machine.admit(&txn));
            world.apply(txn)
        })?;

        let (visits, work) = self.metered;
        let is_unpaid = visits > FEW + work as usize / 32;
        if is_unpaid {
            self.failures
                .push(format!("{label} takes {visits} visits, but is charged only {work}"));
        }

        let has_failed = matches!(
            result,
            Err(_)
                | Ok(OpReply::Tree(TreeReply::Failed { .. })
                    | OpReply::Consul(consul::ConsulReply::PreconditionFailed))
        );
        if has_failed {
            self.failures.push(format!("{label} has failed: {result:?}"));
        }
        result.ok()
    }

    /// Checks how many table entries a mutating API call visits, and marks its method as tested.
    #[track_caller]
    fn call<M: Method + CallMessage>(
        &mut self,
        bound: usize,
        message: M,
    ) -> Option<Arc<CallReply>> {
        self.covered.insert(M::PATH);
        let OpReply::Call(reply) = self.change(bound, M::PATH, message.into())? else {
            return None;
        };
        Some(reply)
    }

    /// Checks how many table entries a read call visits in three cases: with all permissions, with
    /// almost none, and in another namespace. Only the first has to succeed.
    #[track_caller]
    fn read<M: Method + prost::Message + Debug>(&mut self, bound: usize, message: M) {
        self.covered.insert(M::PATH);
        let query = Query::read(M::PATH, message.encode_to_vec().into()).unwrap();

        for (user, namespace, bound) in
            [(ROOT, DEFAULT, bound), (GUEST, DEFAULT, bound), (ROOT, TEAM, FEW)]
        {
            let label = format!("{} as {user} in namespace {}", M::PATH, namespace.0);
            let refusal = self.count(bound, &label, |world| {
                let context = QueryContext {
                    principal: PrincipalRef::User(user),
                    ..QueryContext::new(&world.machine, namespace)
                };
                query.run(&context).err()
            });

            let must_succeed = user == ROOT && namespace == DEFAULT;
            if must_succeed && let Some(refusal) = refusal {
                self.failures.push(format!("{message:?} has failed: {refusal:?}"));
            }
        }
    }
}

// ---- The cases ----

fn reads(world: &mut World) {
    let name = &*name_of(7);
    for (prefix, bound) in [("", PAGE), ("nothing", FEW)] {
        world.read(bound, m!(CounterListRequest, prefix: prefix));
        world.read(bound, m!(SequenceListRequest, prefix: prefix));
        world.read(bound, m!(IdempotencyListRequest, prefix: prefix));
        world.read(bound, m!(ScheduleListRequest, prefix: prefix));
        world.read(bound, m!(QueueListRequest, prefix: prefix));
        world.read(bound, m!(ConfigListRequest, prefix: prefix));
        world.read(bound, m!(UserListRequest, prefix: prefix));
        world.read(bound, m!(RoleListRequest, prefix: prefix));
        world.read(bound, m!(NamespaceListRequest, prefix: prefix));
        for waited in [false, true] {
            world.read(bound, m!(PoolListRequest, prefix: prefix, waited: waited));
            world.read(bound, m!(LockListRequest, prefix: prefix, waited: waited));
        }
    }

    world.read(FEW, m!(SearchRequest, key: name));
    world.read(PAGE, m!(JobListRequest, queue: "failing", state: "all"));
    world.read(CROWD, m!(JobListRequest, queue: "failing", state: "all", key_contains: "nothing"));
    world.read(CROWD, m!(JobListRequest, all_queues: true, state: "dead"));
    world.read(PAGE, m!(ServiceListRequest));
    world.read(PAGE, m!(IdempotencyListRequest, all_scopes: true));
    world.read(EXAMINED, m!(IdempotencyListRequest, all_scopes: true, state: "failed"));
    for (queue, state) in
        [("tenants", "ready"), ("tenants", "dead"), ("failing", "dead"), ("failing", "done")]
    {
        world.read(PAGE, m!(JobListRequest, queue: queue, state: state));
    }

    world.read(FEW, m!(ZnodeListRequest, path: "/"));
    world.read(PAGE, m!(ZnodeListRequest, path: "/many"));
    world.read(PAGE, m!(ConsulKeyListRequest));
    world.read(EXAMINED, m!(ConsulKeyListRequest, contains: "nothing"));

    world.read(FEW, m!(CounterGetRequest, name: name));
    world.read(FEW, m!(SequenceGetRequest, name: name));
    world.read(FEW, m!(PoolGetRequest, name: name));
    world.read(PAGE, m!(PoolGetRequest, name: "stock"));
    world.read(FEW, m!(ServiceGetRequest, service: name));
    world.read(CROWD, m!(ServiceGetRequest, service: "web", tags: ["nothing".to_owned()]));
    world.read(FEW, m!(IdempotencyGetRequest, key: name));
    world.read(FEW, m!(ScheduleGetRequest, name: name));
    for queue in [name, "tenants", "idle", "failing"] {
        world.read(PAGE, m!(QueueGetRequest, name: queue));
    }

    let (job, _) = world.deliver(name);
    world.read(FEW, m!(JobGetRequest, id: job));
    world.read(FEW, m!(ConfigGetRequest, key: name));
    world.read(FEW, m!(ConfigHistoryRequest, key: name));
    world.read(FEW, m!(LockGetRequest, name: name));
    world.read(PAGE, m!(LockGetRequest, name: "wanted"));
    world.read(BATCH, m!(LockGetRequest, name: "shared"));
    world.read(FEW, m!(ZnodeGetRequest, path: "/many"));
    world.read(FEW, m!(AccessStatusRequest));
    world.read(FEW, m!(UserGetRequest, name: GUEST));
    world.read(FEW, m!(RoleGetRequest, name: GUEST));
    world.read(FEW, m!(NamespaceGetRequest, name: "default"));
}

/// Checks the queries that the server makes periodically, and for its status and metrics.
fn status_and_metrics(world: &mut World) {
    world.query(FEW, "counts", |machine| {
        (
            machine.counts(),
            machine.job_counts(),
            machine.lock_counts(),
            machine.znode_count(),
            machine.checksum(),
        )
    });
    world.query(FEW, "memory", |machine| {
        (
            machine.memory(),
            machine.usage(DEFAULT),
            machine.open_jobs(DEFAULT),
            machine.dropped_bytes(),
        )
    });
    world.query(FEW, "endless sessions", |machine| machine.most_sessions_without_ttl().is_some());

    world.query(FEW, "deadlines", |machine| {
        (
            machine.next_deadline(0),
            machine.next_wall_deadline(),
            machine.next_schedule(0),
            machine.checksum_at(machine.position().index),
        )
    });
    world.query(PAGE, "schedules", |machine| {
        (machine.due_schedules(u64::MAX, None, 100), machine.schedules_ahead(0, 100))
    });
    world.query(PAGE, "probes", |machine| machine.probed_instances(None, 100));

    world.machine.set_memory_limits(MemoryLimits { soft: 1, hard: 1 });
    world.query(FEW, "short of memory", |machine| {
        (machine.is_low_on_memory(), machine.reclaim_due(), machine.autocompact(0, 0, 10))
    });
    world.machine.set_memory_limits(MemoryLimits::default());

    for kind in [Counter::KIND, LOCKS, SESSIONS] {
        let span = Span::etcd(Space::Native, DEFAULT, &[kind], &[kind + 1]);
        world.query(PAGE, "the first page of a watch", |machine| {
            machine.native_slice(&span, None, 100)
        });
    }
}

fn keys_and_sessions(world: &mut World) {
    let span =
        |from: &str, to: &str| Span::etcd(Space::Keys, DEFAULT, from.as_bytes(), to.as_bytes());
    let one = span(&name_of(7), "");
    let none = span("x", "y");
    let all = span("a", "z");
    let before = world.machine.revision();

    world.change(FEW, "put", put(&name_of(7), OWN_SESSION));
    world.change(
        PAGE,
        "delete",
        Op::Delete(Delete { span: span(&name_of(8), &name_of(10)), prev: true }),
    );
    world.change(FEW, "delete nothing", Op::Delete(Delete { span: none.clone(), prev: true }));

    for revision in [0, before.0 as i64] {
        let range = |span: &Span| Range { revision, limit: 100, ..Range::of(span.clone()) };
        world.query(FEW, "get", |machine| machine.range(&range(&one)).unwrap());
        world.query(FEW, "an empty range", |machine| machine.range(&range(&none)).unwrap());
        // As in etcd, the reply includes the total key count. Counting costs one table visit per
        // 128 keys.
        world.query(BATCH, "a page of keys", |machine| machine.range(&range(&all)).unwrap());
    }
    world.change(FEW, "get in a transaction", Op::Range(Range::of(one.clone())));
    world.query(PAGE, "keys for a watch", |machine| machine.range_slice(&all, before, None, 100));
    world.query(FEW, "changes for a watch", |machine| {
        machine.changes(&one, before, 1 << 20).unwrap()
    });

    for (user, namespace, bound) in
        [(WORKER, DEFAULT, PAGE), (GUEST, DEFAULT, EXAMINED), (ROOT, TEAM, FEW)]
    {
        let list = |machine: &Machine| {
            machine.visible_sessions(PrincipalRef::User(user), namespace, SessionId(0), 100, |_| {
                m!(Session)
            })
        };
        world.query(bound, "a page of sessions", list);
    }

    let id = SessionId(session_of(20));
    let token = world.machine.session(id).unwrap().token;
    world.query(FEW, "a session", |machine| {
        (
            machine.session(id),
            machine.session_keys(id).count(),
            machine.session_resources(id),
            machine.locks_to_yield(id),
        )
    });
    world.change(FEW, "create a session", session(3));
    world.change(
        FEW,
        "end a session",
        Op::SessionEnd { session: SessionId(session_of(21)), token: None },
    );

    world.user = SYSTEM;
    world.change(
        FEW,
        "checkpoint",
        Op::SessionCheckpoint { session: id, token, remaining_ms: Some(1) },
    );
    world.change(FEW, "expire a session", Op::SessionExpire { session: id, token, term: Term(1) });
    world.change(FEW, "compact", Op::Compact { revision: before.0 as i64 });
    world.count(PAGE, "free history", |world| world.machine.maintain(100));
    world.change(FEW, "reclaim memory", Op::ReclaimMemory { bytes: 1 });
    world.user = WORKER;
}

fn counters_and_pools(world: &mut World) {
    let name = &*name_of(30);
    world.call(FEW, m!(CounterAddRequest, name: name, delta: 1i64));
    world.call(FEW, m!(CounterSetRequest, name: name, value: 5i64));
    world.call(FEW, m!(CounterDeleteRequest, name: name));
    world.call(FEW, m!(SequenceNextRequest, name: name));

    world.call(FEW, m!(PoolCreateRequest, name: "new", capacity: 1u64));
    world.call(FEW, m!(PoolDeleteRequest, name: "new"));
    world.call(FEW, m!(PoolResizeRequest, name: "stock", capacity: 1u64 << 40));
    world.call(FEW, m!(PoolRestockRequest, name: "stock", quantity: 1u64));

    let [(id, token), other] =
        [(); 2].map(|()| match world.call(FEW, reserve("stock")).as_deref() {
            Some(CallReply::Reserve(hold)) => (hold.id, hold.token),
            other => panic!("{other:?}"),
        });
    world.call(FEW, m!(ReservationCancelRequest, pool: "stock", id: other.0, token: other.1));
    world.call(
        FEW,
        m!(ReservationExtendRequest, pool: "stock", id: id, token: token, hold_ms: HOUR_MS),
    );
    world.call(FEW, m!(ReservationConfirmRequest, pool: "stock", id: id, token: token));
    world.call(FEW, m!(PoolReturnRequest, name: "stock", quantity: 1u64));

    world.call(FEW, m!(PoolConfigureRequest, name: "stock", key_retention_ms: HOUR_MS));
    world.run(m!(ReserveRequest, pool: "stock", quantity: 1u64, key: "order", confirm: true));
    world.read(FEW, m!(ReservationGetRequest, pool: "stock", key: "order"));
    world.read(EXAMINED, m!(PoolSalesRequest, name: "stock"));

    // The reservation on the first pool has to wait; the one on the second pool is granted at once.
    for pool in [name, "stock"] {
        let request = meta(world.request());
        world.call(FEW, reserve(pool));
        world.call(FEW, m!(ReservationCancelWaitRequest, pool: pool, reserve: request));
    }
}

fn idempotency(world: &mut World) {
    use v1::idempotency_fail_request::How;
    use v1::idempotency_reconcile_request::Decision;

    let begin = |key: &str| m!(IdempotencyBeginRequest, key: key, retention_ms: HOUR_MS);

    world.call(FEW, begin("a"));
    let attempt = world.token();
    world.call(FEW, v1::IdempotencyBeginRequest { wait_ms: 1_000, ..begin("a") });
    world.run(v1::IdempotencyBeginRequest { wait_ms: 1_000, waiter: "other".into(), ..begin("a") });
    world.call(FEW, m!(IdempotencyCancelWaitRequest, key: "a", waiter: "other"));
    world.call(FEW, m!(IdempotencyHeartbeatRequest, key: "a", attempt: attempt));
    world.call(
        FEW,
        m!(IdempotencyCompleteRequest, key: "a", attempt: attempt, result: m!(IdempotencyResult)),
    );
    world.call(FEW, m!(IdempotencyDeleteRequest, key: "a", reason: "test"));

    world.call(FEW, begin("b"));
    let attempt = world.token();
    world
        .call(FEW, m!(IdempotencyFailRequest, key: "b", attempt: attempt, how: How::Unknown(true)));
    world.call(FEW, m!(IdempotencyReconcileRequest, key: "b", decision: Decision::Release(true)));

    world.call(
        FEW,
        m!(IdempotencyOnceRequest, key: "c", retention_ms: HOUR_MS, result: m!(IdempotencyResult)),
    );
}

fn queues(world: &mut World) {
    let queue = "tenants";
    world.call(FEW, enqueue("new", m!(NewJob)));
    world.call(FEW, enqueue(queue, m!(NewJob, tenant: "new", group: "new", merge_key: "new")));
    // One of the many receivers waits for this job.
    world.call(FEW, enqueue("idle", m!(NewJob, group: name_of(7))));
    world.call(
        FEW,
        m!(ReceiveRequest, queues: ["idle".to_owned()], wait_ms: 1_000u64, receiver: "r"),
    );
    world.call(FEW, m!(QueueCancelWaitRequest, receiver: "r"));

    let (id, token) = world.deliver(queue);
    world.call(FEW, m!(JobHeartbeatRequest, id: &id, token: token));
    world.call(FEW, m!(AckRequest, receipts: [m!(JobReceipt, id: id, token: token)]));

    let (id, token) = world.deliver(queue);
    world.call(FEW, m!(NackRequest, id: id, token: token));

    let (id, token) = world.deliver(queue);
    world.call(FEW, m!(JobWaitRequest, id: &id, token: token, name: "paid", timeout_ms: 60_000u64));
    world.call(FEW, m!(JobPatchRequest, id: &id, token: token, name: "survey"));
    world.call(FEW, m!(JobRetireRequest, id: &id, token: token, names: ["paid".to_owned()]));
    world.call(FEW, m!(JobSendRequest, id: &id, name: "paid", value: "true"));
    world.call(FEW, m!(JobReleaseRequest, id: &id, token: token));
    world.call(FEW, m!(JobRunNowRequest, id: &id));
    world.call(FEW, m!(JobCancelRequest, id: id));

    let settings = m!(QueueSettings, cleanup: "cleanups".to_owned());
    world.run(m!(QueueConfigureRequest, queue: queue, settings: settings));
    let (id, token) = world.deliver(queue);
    world.call(PAGE, m!(NackRequest, id: id, token: token, dead: true));
    let (id, token) = world.deliver("cleanups");
    world.call(FEW, m!(StepOutcomeRequest, id: id, token: token, name: "charge"));

    // After 20 high-priority deliveries in a row, the oldest job of a lower priority is delivered.
    world.run(m!(EnqueueRequest, queue: queue, jobs: vec![m!(NewJob, priority: 1); 30]));
    world.call(PAGE, m!(ReceiveRequest, queues: [queue.to_owned()], max: 30u32));

    world.run(enqueue("idle", m!(NewJob, group: "new")));
    for (queue, paused) in [(queue, true), (queue, false), ("idle", true), ("idle", false)] {
        world.call(
            FEW,
            m!(QueueConfigureRequest, queue: queue, settings: m!(QueueSettings, paused: paused)),
        );
    }

    world.call(CROWD, m!(RedriveRequest, queue: "failing", contains: "nothing"));
    world.call(BATCH, m!(RedriveRequest, queue: "failing"));
    world.call(BATCH, m!(PurgeRequest, queue: queue, confirm: queue, force: true));
}

fn services_and_schedules(world: &mut World) {
    world.call(FEW, m!(ServiceGuardRequest, service: "web", percent: 50u32));
    let check = m!(ServiceCheck, kind: v1::service_check::Kind::TtlMs(10_000));
    world.call(
        FEW,
        m!(ServiceRegisterRequest, service: "web", instance: "new", address: "h", check: check),
    );
    world.call(
        FEW,
        m!(ServiceHeartbeatRequest, service: "web", instance: "new", health: Health::Critical),
    );
    world.call(FEW, m!(ServiceDrainRequest, service: "web", instance: "new"));
    world.call(FEW, m!(ServiceDeregisterRequest, service: "web", instance: "new"));

    for number in 0..2 * PAGE {
        world.run(m!(CrashReportRequest, kind: "election", name: format!("gone-{number}")));
    }
    world.call(FEW, m!(CrashReportRequest, kind: "service", name: "web"));
    world.call(FEW, m!(CrashReportRequest, kind: "service", name: "gone"));
    world.call(FEW, m!(CrashDismissRequest, kind: "service", name: "gone"));
    world.read(EXAMINED, m!(CrashListRequest));

    world.call(FEW, schedule("new"));
    let name = "new".into();
    let changed = world.machine.revision();
    world.user = SYSTEM;
    world.change(
        FEW,
        "tick",
        Op::Tick(Box::new(ScheduleTick {
            name,
            changed,
            seen: 0,
            at: 1,
            run: true,
            next: 2,
            ..Default::default()
        })),
    );
    world.user = WORKER;

    world.call(FEW, m!(ScheduleRunRequest, name: "new"));
    world.call(FEW, m!(ScheduleDismissRequest, name: "new"));
    world.call(FEW, m!(SchedulePauseRequest, name: "new"));
    world.call(FEW, m!(ScheduleResumeRequest, name: "new"));
    world.call(FEW, m!(ScheduleDeleteRequest, name: "new"));
}

fn configs(world: &mut World) {
    let key = &*name_of(7);
    let candidate = || {
        m!(
            ConfigPublishRequest, key: key, content: "2", rollout: m!(ConfigRollout, share: 1u32)
        )
    };

    world.call(FEW, candidate());
    world.call(
        FEW,
        m!(ConfigStageRequest, key: key, version: 2u64, rollout: m!(ConfigRollout, share: 2u32)),
    );
    world.call(FEW, m!(ConfigAbortRequest, key: key, version: 2u64));

    world.call(FEW, candidate());
    world.call(FEW, m!(ConfigPromoteRequest, key: key, version: 3u64));
    world.call(FEW, m!(ConfigRollbackRequest, key: key, version: 1u64));
    world.call(FEW, m!(ConfigDeleteRequest, key: key));

    // The server has checked version 1 against the schema.
    let call = m!(ConfigSetSchemaRequest, key: name_of(8), schema: "{}").into_call();
    world.covered.insert(v1::ConfigSetSchemaRequest::PATH);
    world.change(
        FEW,
        "set a schema",
        Op::Call(Box::new(LoggedCall { call, server_input: ServerInput::check(1) })),
    );
}

fn locks(world: &mut World) {
    world.call(FEW, acquire("new", "me", OWN_SESSION));
    let token = world.token();
    world.call(
        FEW,
        m!(LockPublishRequest, name: "new", session: OWN_SESSION, token: token, value: "v"),
    );

    // The owner already holds a lock, so this call runs deadlock detection.
    let request = meta(world.request());
    world.call(FEW, acquire("wanted", "me", OWN_SESSION));
    world.call(
        FEW,
        m!(LockCancelWaitRequest, name: "wanted", session: OWN_SESSION, acquire: request),
    );
    world.call(
        FEW,
        m!(LockReleaseRequest, name: "new", session: OWN_SESSION, token: token, owner_id: "me"),
    );
    let token = world.machine.lock_with_max_waiters(DEFAULT, b"wanted", 0).unwrap().newest.0;
    world.call(
        FEW,
        m!(LockForceReleaseRequest, name: "wanted", expected_token: token, reason: "test"),
    );

    let items =
        [m!(LockItem, name: "new"), m!(LockItem, name: "shared", mode: v1::LockMode::Shared)];
    world.call(FEW, m!(LockAcquireManyRequest, locks: items, session: OWN_SESSION, owner_id: "me"));
    let token = world.token();
    world.query(FEW, "the own hold", |machine| {
        machine.lock_held_by(DEFAULT, "shared", SessionId(OWN_SESSION), "me").unwrap()
    });
    world.call(
        FEW,
        m!(LockReleaseRequest, name: "shared", session: OWN_SESSION, token: token, owner_id: "me"),
    );
    world.call(FEW, acquire("shared", "writer", OWN_SESSION));

    let mode = v1::LockMode::Permits;
    world.call(
        FEW,
        m!(
            LockAcquireRequest,
            name: "permits", session: OWN_SESSION, mode: mode, permits: 1u32, of: 2u32
        ),
    );
    world.call(FEW, m!(LockResizeRequest, name: "permits", of: 3u32));
}

fn tree(world: &mut World) {
    let path = || "/many/new".into();
    let set = TreeChange::SetData { path: path(), data: None, version: -1 };
    for change in [create("/many/new"), set, TreeChange::Delete { path: path(), version: -1 }] {
        let write = world.tree_write(change);
        world.change(FEW, "a write to the tree", write);
    }

    world.change(FEW, "connect to the tree", connect());
    world.query(FEW, "the children of the root", |machine| {
        (machine.znode_children("/").len(), machine.ephemeral_znodes(ZOOKEEPER_SESSION))
    });
    world.call(BATCH, m!(ZnodeDeleteRequest, path: "/many", recursive: true));
}

fn consul(world: &mut World) {
    use consul::{CatalogVerb, KeyVerb};
    let name = &*name_of(7);
    world.query(FEW, "keys of Consul", |machine| {
        (
            machine.consul_key(name).is_some(),
            machine.consul_keys(name).count(),
            machine.consul_keys("nothing").count(),
        )
    });
    world.query(FEW, "a service of Consul", |machine| {
        (machine.services_ignoring_case(name), machine.service_entries(name).count())
    });
    world.query(FEW, "a node of Consul", |machine| {
        (machine.node_entries(Some(name)).count(), machine.sessions_of_node(name).count())
    });

    let spec = consul::ServiceSpec {
        id: "new".into(),
        name: "web".into(),
        weights: (1, 1),
        ..Default::default()
    };
    let service =
        consul::ConsulOp::Service { verb: CatalogVerb::Set(None), node: name.into(), spec };
    let lock =
        consul::KeyOp { session: Some(consul_id(4)), ..consul::KeyOp::new(KeyVerb::Lock, name) };

    for op in [
        consul_key(KeyVerb::Set, "new"),
        consul_key(KeyVerb::DeleteTree, "new"),
        consul_session(4, name),
        consul::ConsulOp::Key(lock),
        consul::ConsulOp::SessionDestroy(consul_id(4)),
        service,
        consul_node(CatalogVerb::Delete(None), name),
    ] {
        world.change(FEW, "a write of Consul", of_consul(op));
    }
}

/// Checks the access control calls, which may end the waits of the users that they affect. All
/// waits belong to `WORKER`.
fn access(world: &mut World) {
    world.user = ROOT;
    let permission = || m!(Permission, kind: "locks", write: true);

    world.call(FEW, m!(BackupReportRequest, name: "b"));
    world.call(FEW, m!(BackupReportForkRequest, cluster_id: world.machine.cluster()));
    world.call(FEW, v1::BackupAcceptLossRequest::default());
    world.call(FEW, m!(BackupForgetRequest, name: "b"));
    world.call(FEW, m!(RestoreConfigureRequest, voters: Some(1)));
    world.call(FEW, m!(BackupMarkDoneRequest, service: "shop", keys: ["lost".to_owned()]));

    world.call(FEW, m!(RoleAddRequest, name: "new"));
    world.call(FEW, m!(UserAddRequest, name: "new", no_password: true));
    world.call(FEW, m!(UserGrantRequest, name: "new", role: "new"));
    world.call(FEW, m!(RoleGrantRequest, name: "new", permission: permission()));
    world.call(FEW, m!(RoleRevokeRequest, name: "new", permission: permission()));
    world.call(FEW, m!(UserSetPasswordRequest, name: "new", password_hash: format!("$2{:58}", "")));
    world.change(FEW, "log out", Op::EndLogin { user: "new".into(), login: 1, for_ms: HOUR_MS });
    world.call(FEW, m!(UserRevokeRequest, name: "new", role: "new"));
    world.call(FEW, m!(RoleDeleteRequest, name: "new"));
    world.call(FEW, m!(UserDeleteRequest, name: "new"));

    world.call(FEW, m!(NamespaceCreateRequest, name: "new"));
    world.call(
        FEW,
        m!(NamespaceConfigureRequest, name: "new", quota: m!(NamespaceQuota, bytes: 1u64 << 20)),
    );
    world.call(FEW, m!(NamespaceDeleteRequest, name: "new"));

    world.call(FEW, m!(AccessDisableRequest));
    // Use `observe`, because enforcing access control affects all users and must check every wait
    // once.
    world.call(FEW, m!(AccessEnableRequest, observe: true));
}

// ---- Messages ----

/// The name of the nth object. These names sort before all others, so they fill the first page of a
/// list.
fn name_of(i: u64) -> String {
    format!("e{i:07}")
}

fn session_of(i: u64) -> u64 {
    1_000 + i
}

fn session(id: u64) -> Op {
    Op::SessionCreate(SessionCreate {
        id: SessionId(id),
        api: if id == ZOOKEEPER_SESSION.0 { SessionApi::ZooKeeper } else { SessionApi::Native },
        ttl_ms: 10_000,
        on_expire: OnExpire::Delete,
        name: "".into(),
        metadata: Vec::new(),
        secret: (id == ZOOKEEPER_SESSION.0).then_some([7; 16]),
    })
}

fn put(key: &str, session: u64) -> Op {
    let key = Key::new(Space::Keys, DEFAULT, key.as_bytes());
    let session = SessionId(session);
    Op::Put(Put {
        key,
        value: [1].into(),
        session,
        prev: false,
        keep_value: false,
        keep_session: false,
    })
}

fn acquire(name: &str, owner: &str, session: u64) -> v1::LockAcquireRequest {
    m!(LockAcquireRequest, name: name, owner_id: owner, session: session, wait: Wait::Forever)
}

fn reserve(pool: &str) -> v1::ReserveRequest {
    m!(ReserveRequest, pool: pool, quantity: 1u64, wait: v1::reserve_request::Wait::WaitMs(HOUR_MS))
}

fn enqueue(queue: &str, job: v1::NewJob) -> v1::EnqueueRequest {
    m!(EnqueueRequest, queue: queue, jobs: [job])
}

fn schedule(name: &str) -> v1::SchedulePutRequest {
    m!(SchedulePutRequest, name: name, calendar: "@every 1h", queue: "scheduled", job: m!(NewJob))
}

fn register(service: &str, instance: &str, session: u64) -> v1::ServiceRegisterRequest {
    let check = m!(ServiceCheck, kind: v1::service_check::Kind::Tcp(m!(TcpProbe)));
    let request =
        m!(ServiceRegisterRequest, service: service, instance: instance, address: "h", port: 80u32);
    v1::ServiceRegisterRequest { session, check: Some(check), ..request }
}

fn connect() -> Op {
    Op::TreeConnect { session: ZOOKEEPER_SESSION, secret: [7; 16], seen: Revision(0) }
}

fn create(path: &str) -> TreeChange {
    let acl = vec![AclEntry::anyone(perms::ALL)];
    let lasts = ZnodeLifetime::UntilDeleted;
    TreeChange::Create(NewZnode {
        path: path.into(),
        data: None,
        acl,
        lifetime: lasts,
        is_sequential: false,
    })
}

fn of_consul(op: consul::ConsulOp) -> Op {
    Op::Consul(consul::ConsulWrite::of(op))
}

fn consul_key(verb: consul::KeyVerb, key: &str) -> consul::ConsulOp {
    consul::ConsulOp::Key(consul::KeyOp::new(verb, key))
}

fn consul_node(verb: consul::CatalogVerb, name: &str) -> consul::ConsulOp {
    let spec =
        consul::NodeSpec { name: name.into(), address: "10.0.0.1".into(), ..Default::default() };
    consul::ConsulOp::Node { verb, spec }
}

fn consul_id(session: u64) -> consul::Uuid {
    consul::Uuid { bytes: (u128::from(session) << 65).to_be_bytes() }
}

fn consul_session(session: u64, node: &str) -> consul::ConsulOp {
    consul::ConsulOp::SessionCreate(consul::ConsulSession {
        id: consul_id(session),
        name: "".into(),
        node: node.into(),
        lock_delay_ns: 0,
        deletes: false,
        ttl_ms: 0,
        checks: Vec::new(),
        details: "".into(),
        created: Revision(0),
    })
}
