//! Tests of users, permissions and namespaces, which are checked when the log is applied.

use tenure_machine::*;

/// A test state machine that applies each transaction as a given user.
struct Log {
    machine: Machine,
    index: u64,
}

impl Log {
    /// A log with access control turned on, where `root` may do everything.
    fn with_users() -> Self {
        let mut log = Self { machine: Machine::new(), index: 0 };
        log.add_user("root", "root");
        log.call("", v1::AccessEnableRequest::default()).unwrap();
        log
    }

    fn apply(&mut self, user: &str, txn: Txn) -> Result<TxnReply, Rejection> {
        self.all(user, vec![txn]).pop().unwrap().1.result
    }

    fn all(&mut self, user: &str, txns: Vec<Txn>) -> Vec<(Ticket, Reply)> {
        self.index += 1;
        let txns = txns.into_iter().map(|txn| Txn { principal: user.into(), ..txn }).collect();
        let origin = Origin { first: self.index * 100, ..Origin::default() };
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp: LogTime(self.index),
            txns,
            origin,
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        self.machine
            .apply(Position { index: Index(self.index), term: Term(1) }, batch, &mut out)
            .unwrap();
        out.replies
    }

    fn call(&mut self, user: &str, call: impl Into<Op>) -> Result<TxnReply, Rejection> {
        self.apply(user, Txn::of(call.into()))
    }

    fn add_user(&mut self, name: &str, role: &str) {
        let roles = if role.is_empty() { Vec::new() } else { vec![role.to_owned()] };
        let add = v1::UserAddRequest {
            name: name.into(),
            no_password: true,
            roles,
            ..Default::default()
        };
        self.call("root", add).unwrap();
    }

    /// Acquires a lock under the namespace's test session, whose id is 7 plus the namespace id.
    /// Returns no reply if the acquire has to wait.
    fn lock(
        &mut self,
        user: &str,
        namespace: NamespaceId,
        name: &str,
        owner: &str,
    ) -> Vec<(Ticket, Reply)> {
        let ask = v1::LockAcquireRequest {
            name: name.into(),
            session: 7 + u64::from(namespace.0),
            owner_id: owner.into(),
            wait: Wait::Forever.into(),
            ..Default::default()
        };
        self.all(user, vec![Txn { namespace, ..Txn::of(ask.into()) }])
    }

    fn add_role(&mut self, name: &str, permissions: Vec<v1::Permission>) {
        self.call(
            "root",
            v1::RoleAddRequest { name: name.into(), permissions, ..Default::default() },
        )
        .unwrap();
    }
}

/// Creates session 7.
fn session() -> Op {
    Op::SessionCreate(SessionCreate {
        id: SessionId(7),
        api: SessionApi::Native,
        ttl_ms: 5_000,
        on_expire: OnExpire::Delete,
        name: "build-host".into(),
        metadata: Vec::new(),
        secret: None,
    })
}

fn may(kind: &str, prefix: &str, verbs: &str) -> v1::Permission {
    let [read, write, manage] = ["read", "write", "manage"].map(|verb| verbs.contains(verb));
    v1::Permission {
        kind: kind.into(),
        prefix: prefix.into(),
        read,
        write,
        manage,
        ..Default::default()
    }
}

fn key(name: &str) -> Key {
    Key::new(Space::Keys, NamespaceId::DEFAULT, name.as_bytes())
}

fn put(name: &str) -> Put {
    let (key, value) = (key(name), [].into());
    Put { key, value, session: SessionId(0), prev: false, keep_value: false, keep_session: false }
}

fn range(start: &str, end: &str) -> Op {
    Op::Range(Range::of(Span::etcd(
        Space::Keys,
        NamespaceId::DEFAULT,
        start.as_bytes(),
        end.as_bytes(),
    )))
}

fn code(result: Result<TxnReply, Rejection>) -> Option<RuleErrorCode> {
    match result.err()?.cause() {
        Rejection::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

fn is_denied(result: Result<TxnReply, Rejection>) -> bool {
    matches!(code(result), Some(RuleErrorCode::Denied | RuleErrorCode::Unauthenticated))
}

/// Every native call is denied for a user without permissions, and without a login. Iterates over
/// `Call::PATHS`, so new calls are covered too.
#[test]
fn a_user_without_permissions_can_call_nothing() {
    let mut log = Log::with_users();
    log.add_user("eve", "");
    // An empty request for one of the following calls names no object, so there is no permission to
    // check. They are tested with names below.
    let name_several = [
        "Receive",
        "Ack",
        "CancelWait",
        "Nack",
        "Release",
        "Heartbeat",
        "Cancel",
        "RunNow",
        "Wait",
        "Patch",
        "Retire",
        "Send",
    ];
    let name_several = name_several.map(|name| format!("Queues/{name}"));
    for &(path, number) in Call::PATHS {
        let (call, _) = Call::read(number, Default::default()).unwrap();
        let may_ask = path.ends_with("/AcquireMany")
            || path.ends_with("/StepOutcome")
            || path.contains("Crashes/")
            || name_several.iter().any(|name| path.ends_with(name));
        assert!(is_denied(log.call("", call.clone())), "{path} without a login");
        assert!(may_ask || is_denied(log.call("eve", call.clone())), "{path}");
        assert!(!is_denied(log.call("root", call)), "{path} by root");
        // Turn access control on again, because the call may have turned it off.
        log.call("root", v1::AccessEnableRequest::default()).unwrap();
    }
    let text = || "x".to_owned();
    let several: [Op; 11] = [
        v1::CrashReportRequest { kind: "service".into(), name: text(), ..Default::default() }
            .into(),
        v1::CrashDismissRequest { kind: "election".into(), name: text(), ..Default::default() }
            .into(),
        v1::JobCancelRequest { queue: text(), key: text(), ..Default::default() }.into(),
        v1::JobRunNowRequest { queue: text(), key: text(), ..Default::default() }.into(),
        v1::JobSendRequest { queue: text(), key: text(), ..Default::default() }.into(),
        v1::LockAcquireManyRequest {
            locks: vec![v1::LockItem { name: text(), ..Default::default() }],
            ..Default::default()
        }
        .into(),
        v1::ReceiveRequest { queues: vec![text()], ..Default::default() }.into(),
        v1::AckRequest {
            receive: Some(v1::ReceiveRequest { queues: vec![text()], ..Default::default() }),
            ..Default::default()
        }
        .into(),
        v1::RedriveRequest { queue: text(), ..Default::default() }.into(),
        v1::SchedulePutRequest { name: text(), queue: text(), ..Default::default() }.into(),
        Op::Txn(Box::new(SubTxn {
            compares: Vec::new(),
            then: vec![],
            otherwise: vec![Op::Put(put("x"))],
        })),
    ];
    for op in several {
        assert!(is_denied(log.call("eve", op.clone())), "{op:?}");
    }
}

#[test]
fn the_key_of_a_job_gives_no_way_into_the_queue_to_which_it_was_moved() {
    use crate::work::m;

    let mut log = Log::with_users();
    log.add_role("producer", vec![may("queues", "public", "read write")]);
    log.add_user("eve", "producer");
    let job = m!(NewJob, key: "k", ttl_ms: 1u64);
    log.call("eve", m!(EnqueueRequest, queue: "public", jobs: [job])).unwrap();
    let send = |name: &str| m!(JobSendRequest, queue: "public", key: "k", name: name, value: "1");
    log.call("eve", send("first")).unwrap();

    log.call("root", m!(RedriveRequest, queue: "public", to: "secret")).unwrap();
    log.call("eve", send("approval")).unwrap_err();
    log.call("root", send("approval")).unwrap();
}

#[test]
fn naming_a_cleanup_queue_needs_the_permission_to_write_it() {
    use crate::work::m;

    let mut log = Log::with_users();
    log.add_role("owner", vec![may("queues", "public", "read write manage")]);
    log.add_user("eve", "owner");
    let configure = |cleanup: &str| {
        let settings = m!(QueueSettings, cleanup: cleanup.to_owned());
        m!(QueueConfigureRequest, queue: "public", settings: settings)
    };

    assert!(is_denied(log.call("eve", configure("secret"))));
    log.call("eve", configure("public-cleanups")).unwrap();
}

/// etcd's rules for keys: each operation needs its permission, whichever branch runs.
#[test]
fn each_operation_needs_its_permission() {
    let mut log = Log::with_users();
    log.add_role(
        "app",
        vec![
            may("keys", "app/", "read write"),
            may("keys", "log/", "write"),
            may("keys", "cfg/", "read"),
        ],
    );
    log.add_user("bob", "app");
    let mut check = |op: Op, expected: bool| {
        assert_eq!(!is_denied(log.call("bob", op.clone())), expected, "{op:?}");
        let sub =
            |then, otherwise| Op::Txn(Box::new(SubTxn { compares: Vec::new(), then, otherwise }));
        for nested in [sub(vec![op.clone()], vec![]), sub(vec![], vec![op.clone()])] {
            assert_eq!(!is_denied(log.call("bob", nested)), expected, "nested {op:?}");
        }
    };
    check(Op::Put(put("app/a")), true);
    check(Op::Put(put("log/a")), true);
    check(Op::Put(Put { prev: true, ..put("log/a") }), false);
    check(Op::Put(put("cfg/a")), false);
    check(range("app/", "app0"), true);
    check(range("app/", "app1"), false);
    check(range("app/", "\0"), false);
    check(range("log/a", ""), false);
    let delete = |name: &str, prev| Op::Delete(Delete { span: Span::one(key(name)), prev });
    check(delete("log/a", false), true);
    check(delete("log/a", true), false);
    check(Op::Compact { revision: 1 }, false);
    let compare = |name: &str| Compare {
        span: Span::one(key(name)),
        relation: Relation::Equal,
        target: CompareTarget::Version(0),
    };
    for (name, expected) in [("cfg/a", true), ("log/a", false)] {
        let txn = Txn { compares: vec![compare(name)], ..Txn::default() };
        assert_eq!(!is_denied(log.apply("bob", txn)), expected, "{name}");
    }
    let requires = vec![RequireLock {
        name: b"l".as_slice().into(),
        token: Revision(1),
        session: SessionId(0),
    }];
    assert!(is_denied(log.apply("bob", Txn { requires, ..Txn::of(Op::Put(put("app/a"))) })));
}

/// Attaching a key to a lease needs write permission on all of the lease's keys. Otherwise two
/// users of one lease could delete each other's keys by revoking it.
#[test]
fn using_a_lease_needs_write_permission_on_all_its_keys() {
    let mut log = Log::with_users();
    log.add_role("a", vec![may("keys", "a/", "write")]);
    log.add_role("b", vec![may("keys", "b/", "write")]);
    log.add_user("ann", "a");
    log.add_user("bob", "b");
    let create = |id, face| {
        let (name, ttl_ms) = (Box::default(), 5_000);
        let (metadata, secret) = (Vec::new(), None);
        let on_expire = OnExpire::Delete;
        Op::SessionCreate(SessionCreate {
            id: SessionId(id),
            api: face,
            ttl_ms,
            on_expire,
            name,
            metadata,
            secret,
        })
    };
    let on = |name: &str, id| Op::Put(Put { session: SessionId(id), ..put(name) });
    let end = |id| Op::SessionEnd { session: SessionId(id), token: None };
    log.call("ann", create(7, SessionApi::Etcd)).unwrap();
    log.call("ann", on("a/1", 7)).unwrap();
    assert!(is_denied(log.call("bob", on("b/1", 7))));
    assert!(is_denied(log.call("bob", end(7))));
    // A native session belongs to its creator, whatever is attached to it.
    log.call("ann", create(8, SessionApi::Native)).unwrap();
    assert!(is_denied(log.call("bob", on("b/1", 8))));
    let acquire = v1::LockAcquireRequest { name: "l".into(), session: 8, ..Default::default() };
    assert!(is_denied(log.call("bob", acquire)));
    assert!(is_denied(log.call("bob", end(8))));
    let may_use = |log: &Log, user, id| {
        log.machine.may_use(PrincipalRef::User(user), NamespaceId::DEFAULT, SessionId(id))
    };
    assert!(may_use(&log, "bob", 8).is_err());
    // A lease belongs to the users who may write its keys.
    assert!(may_use(&log, "bob", 7).is_err());
    assert!(may_use(&log, "ann", 7).is_ok());
    log.call("ann", end(8)).unwrap();
}

fn session_of(api: SessionApi, id: u64, ttl_ms: u64) -> Op {
    let Op::SessionCreate(create) = session() else { unreachable!() };
    let secret = (api == SessionApi::ZooKeeper).then_some([7; 16]);
    Op::SessionCreate(SessionCreate { id: SessionId(id), api, ttl_ms, secret, ..create })
}

#[test]
fn deleting_a_user_ends_its_zookeeper_sessions_and_those_that_never_expire() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("nodes", "/", "write")]);
    log.add_user("ann", "app");
    log.add_user("bob", "app");
    let sessions = [
        ("ann", SessionApi::ZooKeeper, 5_000, false),
        ("ann", SessionApi::Consul, NEVER_EXPIRES_MS, false),
        ("ann", SessionApi::Consul, 5_000, true),
        ("ann", SessionApi::Native, 5_000, true),
        ("bob", SessionApi::ZooKeeper, 5_000, true),
    ];
    for (id, (user, api, ttl_ms, _)) in (1..).zip(sessions) {
        log.call(user, session_of(api, id, ttl_ms)).unwrap();
    }
    let connect = || Op::TreeConnect { session: SessionId(1), secret: [7; 16], seen: Revision(0) };
    assert!(is_denied(log.call("bob", connect())), "the secret is not enough");
    log.call("ann", connect()).unwrap();
    let (acl, lifetime) = (vec![AclEntry::anyone(perms::ALL)], ZnodeLifetime::Session);
    let lock = TreeChange::Create(NewZnode {
        path: "/lock".into(),
        data: None,
        acl,
        lifetime,
        is_sequential: false,
    });
    let (session, connection) = (SessionId(1), log.machine.revision());
    let write =
        TreeWrite { session, connection, number: 0, identities: Vec::new(), changes: vec![lock] };
    log.call("ann", Op::Tree(Box::new(write))).unwrap();
    assert!(log.machine.znode("/lock", &[], 0).is_ok());

    // This session was created without a login, and is resumed with one.
    log.call("root", v1::AccessDisableRequest::default()).unwrap();
    log.call("", session_of(SessionApi::ZooKeeper, 9, 5_000)).unwrap();
    log.call("", v1::AccessEnableRequest::default()).unwrap();
    log.call("ann", Op::TreeConnect { session: SessionId(9), secret: [7; 16], seen: Revision(0) })
        .unwrap();

    log.call("root", v1::UserDeleteRequest { name: "ann".into(), ..Default::default() }).unwrap();
    assert!(
        log.machine.znode("/lock", &[], 0).is_err() && log.machine.session(SessionId(9)).is_none()
    );
    for (id, (user, api, _, lives)) in (1..).zip(sessions) {
        assert_eq!(log.machine.session(SessionId(id)).is_some(), lives, "{user} {api:?}");
    }
}

#[test]
fn nothing_of_another_api_is_attached_to_a_session_of_zookeeper_or_consul() {
    let apis = [
        (SessionApi::Native, true),
        (SessionApi::Etcd, true),
        (SessionApi::ZooKeeper, false),
        (SessionApi::Consul, false),
    ];
    for (api, is_shared) in apis {
        let mut log = Log::with_users();
        log.call("root", session_of(api, 7, 5_000)).unwrap();
        let (session, text) = (SessionId(7), || "x".to_owned());
        let instance = v1::ServiceRegisterRequest {
            service: text(),
            instance: text(),
            address: text(),
            session: 7,
            ..Default::default()
        };
        let request = Some(RequestId::Session { session, seq: 1, acked_below: 0 });
        let uses = [
            Txn::of(Op::Put(Put { session, ..put("a") })),
            Txn::of(
                v1::LockAcquireRequest { name: text(), session: 7, ..Default::default() }.into(),
            ),
            Txn::of(instance.into()),
            Txn::of(Op::Require(Box::new(Condition::SessionAlive(session)))),
            Txn { request, ..Txn::of(Op::Put(put("b"))) },
        ];
        for txn in uses {
            assert_eq!(log.apply("root", txn.clone()).is_ok(), is_shared, "{api:?}: {txn:?}");
        }
        let connect = Op::TreeConnect { session, secret: [7; 16], seen: Revision(0) };
        assert_eq!(log.call("root", connect).is_ok(), api == SessionApi::ZooKeeper, "{api:?}");
        log.call("root", Op::SessionEnd { session, token: None })
            .expect("operators can end every session");
    }
}

#[test]
fn a_permission_for_a_node_does_not_cover_the_services_on_it() {
    use consul::{Agent, CatalogVerb, ConsulOp, ConsulWrite, NodeSpec, ServiceSpec, Uuid};
    let mut log = Log::with_users();
    for (user, prefix) in [("ops", "host"), ("upper", "HOST"), ("vault", "vault"), ("all", "")] {
        log.add_role(user, vec![may("services", prefix, "read,write")]);
        log.add_user(user, user);
    }
    let spec = |name: &str, address: &str| NodeSpec {
        name: name.into(),
        address: address.into(),
        ..Default::default()
    };
    let node = |verb, name, address| ConsulOp::Node { verb, spec: spec(name, address) };
    let mut write = |user, op| log.call(user, Op::Consul(ConsulWrite::of(op)));
    let (set, delete) = (CatalogVerb::Set(None), CatalogVerb::Delete(None));
    write("ops", node(set, "host-1", "10.0.0.1")).unwrap();
    for verb in [CatalogVerb::Get, CatalogVerb::Ensure, set, delete] {
        assert!(is_denied(write("vault", node(verb, "host-1", "10.0.0.1"))), "{verb:?}");
        assert!(
            is_denied(write("upper", node(verb, "HOST-1", "10.0.0.1"))),
            "{verb:?} in another spelling"
        );
    }
    let vault = ServiceSpec { id: "v".into(), name: "vault".into(), ..Default::default() };
    let register = ConsulOp::Service { verb: set, node: "host-1".into(), spec: vault };
    assert!(is_denied(write("vault", register.clone())));
    write("all", register.clone()).unwrap();
    write("vault", register).unwrap();

    let agent = Agent {
        session: Uuid { bytes: [1; 16] },
        is_member: false,
        remove_after_ms: 0,
        listeners: Vec::new(),
    };
    let attach = ConsulOp::Attach { spec: spec("host-1", "10.0.0.1"), agent, port: 0 };
    for op in [node(delete, "host-1", ""), node(set, "host-1", "10.6.6.6"), attach] {
        let refused = write("ops", op.clone());
        assert!(!format!("{refused:?}").contains("vault") && is_denied(refused), "{op:?}");
    }
    write("ops", node(set, "host-1", "10.0.0.1")).unwrap();
    write("all", node(delete, "host-1", "")).unwrap();
}

/// Logins are checked again when the log is applied, because the member that received the request
/// may not have seen a logout or password change yet.
#[test]
fn an_ended_login_is_refused_when_the_log_is_applied() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("keys", "", "read write"), may("locks", "", "read write")]);
    log.add_user("ann", "app");
    let login = |log: &Log, login| LoginProof { since: log.machine.access_revision(), login };
    let with = |proof, op: Op| Txn { proof: Some(proof), ..Txn::of(op) };
    let (first, second, password) = (login(&log, Some(1)), login(&log, Some(2)), login(&log, None));
    for proof in [first, second, password] {
        log.apply("ann", with(proof, Op::Put(put("a")))).unwrap();
    }
    log.call("ann", session()).unwrap();
    let ask = |owner: &str| v1::LockAcquireRequest {
        name: "l".into(),
        session: 7,
        owner_id: owner.into(),
        wait: Wait::Forever.into(),
        ..Default::default()
    };
    log.apply("ann", with(second, ask("one").into())).unwrap();
    let waiting = Txn { request: Some(RequestId::Uuid([7; 16])), ..with(first, ask("two").into()) };
    assert!(log.all("ann", vec![waiting.clone()]).is_empty(), "it waits");
    let end = |login| Txn::of_member(Op::EndLogin { user: "ann".into(), login, for_ms: 60_000 });
    assert_eq!(log.all("\0", vec![end(1)]).len(), 2, "the wait ends with its login");
    let again = Txn { proof: Some(login(&log, Some(4))), ..waiting };
    assert!(
        log.all("ann", vec![again]).is_empty(),
        "after a new login it waits again, under the same id"
    );
    assert_eq!(log.all("\0", vec![end(4)]).len(), 2);
    let refused = log.apply("ann", with(first, Op::Put(put("b")))).unwrap_err();
    assert!(refused.to_string().contains("log in again"), "{refused}");
    log.apply("ann", with(second, Op::Put(put("b")))).unwrap();
    // A new password ends all logins with the old one.
    let set = v1::UserSetPasswordRequest {
        name: "ann".into(),
        password_hash: format!("$2{}", "a".repeat(58)),
        ..Default::default()
    };
    log.call("root", set).unwrap();
    for proof in [second, password] {
        assert!(is_denied(log.apply("ann", with(proof, Op::Put(put("b"))))));
    }
    log.apply("ann", with(login(&log, Some(3)), Op::Put(put("b")))).unwrap();
}

/// The server's internal operations, such as lease expiry, need no user.
#[test]
fn a_lease_expires_without_a_user() {
    let mut log = Log::with_users();
    let expire = Op::SessionExpire { session: SessionId(7), token: 1, term: Term(1) };
    assert!(is_denied(log.apply("root2", Txn::of(expire.clone()))));
    let mut txn = Txn::of_member(expire);
    let user = std::mem::take(&mut txn.principal);
    assert!(log.apply(&user, txn).is_ok());
}

/// A waiter is refused in the commit that revokes its permission. A waiter that still has the
/// permission gets the lock under its own name, however old its token is by then.
#[test]
fn a_wait_ends_when_its_permission_is_revoked() {
    let mut log = Log::with_users();
    log.add_role("locks", vec![may("locks", "", "write")]);
    log.add_user("ann", "locks");
    log.add_user("bob", "locks");
    let acquire = |session| v1::LockAcquireRequest {
        name: "l".into(),
        ttl_ms: 5_000,
        wait: Some(v1::lock_acquire_request::Wait::Forever(true)),
        session,
        ..Default::default()
    };
    let asked = |id| {
        let added = ServerInput::Session(SessionId(id));
        Op::Call(Box::new(LoggedCall { call: Call::LockAcquire(acquire(0)), server_input: added }))
    };
    log.call("ann", asked(21)).unwrap();
    assert!(log.all("bob", vec![Txn::of(asked(22))]).is_empty(), "it waits");
    let revoke =
        v1::UserRevokeRequest { name: "bob".into(), role: "locks".into(), ..Default::default() };
    let replies = log.all("root", vec![Txn::of(revoke.into())]);
    assert_eq!(replies.len(), 2);
    assert!(replies.into_iter().any(|(_, reply)| is_denied(reply.result)));
}

/// A caller that waits for two locks, one of them free, blocks later callers from the free lock.
/// When its permission is revoked, they get that lock.
#[test]
fn a_revoked_wait_unblocks_later_waiters() {
    let mut log = Log::with_users();
    log.add_role("locks", vec![may("locks", "", "write")]);
    log.add_user("ann", "locks");
    log.add_user("bob", "locks");
    log.call("ann", session()).unwrap();
    assert_eq!(log.lock("ann", NamespaceId::DEFAULT, "a", "one").len(), 1);
    let both = v1::LockAcquireManyRequest {
        locks: ["a", "b"]
            .map(|name| v1::LockItem { name: name.into(), ..Default::default() })
            .into(),
        ttl_ms: 5_000,
        wait: Some(v1::lock_acquire_many_request::Wait::Forever(true)),
        ..Default::default()
    };
    let both = Op::Call(Box::new(LoggedCall {
        call: Call::LockAcquireMany(both),
        server_input: ServerInput::Session(SessionId(8)),
    }));
    assert!(log.all("bob", vec![Txn::of(both)]).is_empty(), "`a` is held");
    assert!(log.lock("ann", NamespaceId::DEFAULT, "b", "two").is_empty(), "bob is first");
    let revoke =
        v1::UserRevokeRequest { name: "bob".into(), role: "locks".into(), ..Default::default() };
    assert_eq!(log.all("root", vec![Txn::of(revoke.into())]).len(), 3);
    assert!(log.machine.is_held(NamespaceId::DEFAULT, b"b"));
}

/// A denial is not remembered: once the permission is granted, the same request runs. A request
/// that has run gets its reply again, even if its caller has since lost the permission.
#[test]
fn a_denied_request_can_be_retried() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("keys", "app/", "write")]);
    log.add_user("bob", "");
    let txn = Txn { request: Some(RequestId::Uuid([7; 16])), ..Txn::of(Op::Put(put("app/a"))) };
    assert!(is_denied(log.apply("bob", txn.clone())));
    let role = |name: &str| (name.to_owned(), "app".to_owned());
    let (name, role) = role("bob");
    log.call(
        "root",
        v1::UserGrantRequest { name: name.clone(), role: role.clone(), ..Default::default() },
    )
    .unwrap();
    log.apply("bob", txn.clone()).unwrap();
    log.call("root", v1::UserRevokeRequest { name, role, ..Default::default() }).unwrap();
    log.apply("bob", txn).unwrap();
    assert!(is_denied(log.call("bob", Op::Put(put("app/a")))));
}

/// A user may not number requests under another user's session, because such a request id takes
/// memory and acknowledges earlier replies.
#[test]
fn requests_are_numbered_under_the_own_session_only() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("keys", "app/", "write")]);
    log.add_user("ann", "app");
    log.add_user("eve", "");
    log.call("ann", session()).unwrap();
    let numbered = |seq, acked_below| Txn {
        request: Some(RequestId::Session { session: SessionId(7), seq, acked_below }),
        ..Txn::of(Op::Put(put("app/a")))
    };
    for user in ["", "eve"] {
        assert!(is_denied(log.apply(user, numbered(9, 9))), "{user}");
    }
    log.apply("ann", numbered(1, 0)).unwrap();
    let memory = log.machine.memory().used;
    let series = Some(RequestId::Series { series: 1, seq: 1, acked_below: 0 });
    assert!(is_denied(log.apply("", Txn { request: series, ..Txn::of(Op::Put(put("app/a"))) })));
    assert_eq!(log.machine.memory().used, memory);
}

/// The server generates ids for waits whose callers sent none. If each were remembered for ten
/// minutes, they would soon fill the table.
#[test]
fn a_generated_request_id_is_not_remembered() {
    let mut log = Log::with_users();
    log.call("root", Op::SetLimit { limit: Limit::OneShotRequests, value: 1 }).unwrap();
    log.call("root", session()).unwrap();
    for n in 0..3 {
        let name = format!("l{n}");
        let call =
            Call::LockAcquire(v1::LockAcquireRequest { name, session: 7, ..Default::default() });
        let request = call.generated_id(n);
        assert!(request.is_some());
        log.apply("root", Txn { request, ..Txn::of(call.into()) }).unwrap();
    }
}

/// Anyone who can read a lock or hold sees its token, so the token alone must not be enough to
/// release the lock or hold.
#[test]
fn a_token_cannot_release_another_users_hold() {
    let mut log = Log::with_users();
    let kinds = ["locks", "pools"];
    log.add_role("app", kinds.map(|kind| may(kind, "", "read write")).into());
    log.add_role("ops", kinds.map(|kind| may(kind, "", "write manage")).into());
    for (user, role) in [("ann", "app"), ("bob", "app"), ("joe", "ops")] {
        log.add_user(user, role);
    }
    log.call("ann", session()).unwrap();
    log.call("ann", v1::LockAcquireRequest { name: "l".into(), session: 7, ..Default::default() })
        .unwrap();
    let lock = log.machine.lock(NamespaceId::DEFAULT, b"l").unwrap().newest.0;
    let release = || v1::LockReleaseRequest {
        name: "l".into(),
        session: 7,
        token: lock,
        ..Default::default()
    };
    let publish = || {
        let (name, value) = ("l".into(), "me".into());
        v1::LockPublishRequest { name, session: 7, token: lock, value, ..Default::default() }
    };
    let end = Op::SessionEnd { session: SessionId(7), token: None };
    let refused = log.call("bob", end).unwrap_err().to_string();
    assert!(refused.contains("another user") && !refused.contains("build-host"), "{refused}");
    assert!(is_denied(log.call("bob", release())));
    assert!(is_denied(log.call("bob", publish())));
    log.call("ann", v1::PoolCreateRequest { name: "p".into(), capacity: 1, ..Default::default() })
        .unwrap();
    log.call(
        "ann",
        v1::ReserveRequest { pool: "p".into(), quantity: 1, session: 7, ..Default::default() },
    )
    .unwrap();
    let token = log.machine.revision().0;
    let cancel =
        || v1::ReservationCancelRequest { pool: "p".into(), id: 1, token, ..Default::default() };
    assert!(is_denied(log.call("bob", cancel())));
    log.call("ann", cancel()).unwrap();
    log.call("ann", publish()).unwrap();
    log.call("ann", release()).unwrap();
}

#[test]
fn observe_mode_only_counts_denials() {
    let mut log = Log::with_users();
    log.add_user("bob", "");
    log.call("root", v1::AccessEnableRequest { observe: true, ..Default::default() }).unwrap();
    log.call("bob", Op::Put(put("a"))).unwrap();
    log.call("", Op::Put(put("a"))).unwrap();
    log.call(
        "bob",
        Op::Txn(Box::new(SubTxn {
            compares: vec![],
            then: vec![Op::Put(put("a")), range("b", "")],
            otherwise: vec![],
        })),
    )
    .unwrap();
    assert_eq!(log.machine.would_refuse(), [("".into(), 1), ("bob".into(), 2)]);
}

/// Granting a permission keeps the role's other verbs, because two administrators may change a role
/// concurrently, and etcd clients know only `read` and `write`.
#[test]
fn a_grant_takes_nothing_away() {
    let mut log = Log::with_users();
    log.add_role("app", vec![]);
    let change = |log: &mut Log, permission, revoke: bool| {
        let (name, permission) = ("app".to_owned(), Some(permission));
        log.call(
            "root",
            match revoke {
                false => Op::from(v1::RoleGrantRequest { name, permission, ..Default::default() }),
                true => v1::RoleRevokeRequest { name, permission, ..Default::default() }.into(),
            },
        )
    };
    let verbs = |log: &Log| {
        log.machine
            .role("app")
            .unwrap()
            .permissions
            .iter()
            .map(|right| right.verbs)
            .collect::<Vec<_>>()
    };
    change(&mut log, may("keys", "a/", "read"), false).unwrap();
    change(&mut log, may("keys", "a/", "manage"), false).unwrap();
    assert_eq!(verbs(&log), [5]);
    let of_etcd = |verbs| v1::Permission {
        key: "a/".into(),
        range_end: "a0".into(),
        ..may("keys", "", verbs)
    };
    change(&mut log, of_etcd("write"), false).unwrap();
    assert_eq!(verbs(&log), [6]);
    change(&mut log, of_etcd("read write"), true).unwrap();
    assert_eq!(verbs(&log), [4]);
    assert_eq!(code(change(&mut log, of_etcd("read write"), true)), Some(RuleErrorCode::Conflict));
    change(&mut log, may("keys", "a/", ""), true).unwrap();
    assert!(verbs(&log).is_empty());
}

/// Without the `root` user and role, no one could log in as an administrator again.
#[test]
fn root_cannot_be_removed_while_access_control_is_on() {
    let mut log = Log::with_users();
    let root = || "root".to_owned();
    let refused: [Op; 3] = [
        v1::UserDeleteRequest { name: root(), ..Default::default() }.into(),
        v1::UserRevokeRequest { name: root(), role: root(), ..Default::default() }.into(),
        v1::RoleDeleteRequest { name: root(), ..Default::default() }.into(),
    ];
    for op in refused {
        assert_eq!(code(log.call("root", op)), Some(RuleErrorCode::Conflict));
    }
    log.call("root", v1::AccessDisableRequest::default()).unwrap();
    log.call("", v1::UserDeleteRequest { name: root(), ..Default::default() }).unwrap();
    assert_eq!(
        code(log.call("", v1::AccessEnableRequest::default())),
        Some(RuleErrorCode::Conflict)
    );
}

/// Permissions belong to a namespace, and objects in one namespace cannot be reached from another.
#[test]
fn permissions_are_per_namespace() {
    let mut log = Log::with_users();
    let create =
        |name: &str| v1::NamespaceCreateRequest { name: name.into(), ..Default::default() };
    log.call("root", create("a")).unwrap();
    log.call("root", create("b")).unwrap();
    let in_a = v1::Permission { namespace: "a".into(), ..may("all", "", "read write") };
    log.add_role("team-a", vec![in_a]);
    log.add_user("ann", "team-a");
    let [a, b] = ["a", "b"].map(|name| log.machine.namespace(name).unwrap());
    let add = || v1::CounterAddRequest { name: "n".into(), delta: Some(1), ..Default::default() };
    for (namespace, expected) in [(a, true), (b, false), (NamespaceId::DEFAULT, false)] {
        let txn = Txn { namespace, ..Txn::of(add().into()) };
        assert_eq!(!is_denied(log.apply("ann", txn)), expected, "{namespace:?}");
    }
    let list = |log: &Log, user: &str| {
        let context = QueryContext {
            principal: PrincipalRef::User(user),
            ..QueryContext::new(&log.machine, NamespaceId::DEFAULT)
        };
        let QueryReply::NamespaceList(found) =
            Query::NamespaceList(Default::default()).run(&context).unwrap()
        else {
            panic!()
        };
        found.namespaces.into_iter().map(|it| it.name).collect::<Vec<_>>()
    };
    assert_eq!(list(&log, "ann"), ["a"]);
    assert_eq!(list(&log, "root"), ["a", "b", "default"]);
    // A namespace that is not empty cannot be deleted. The id of a deleted namespace is not reused.
    let delete =
        |name: &str| v1::NamespaceDeleteRequest { name: name.into(), ..Default::default() };
    assert_eq!(code(log.call("root", delete("a"))), Some(RuleErrorCode::Conflict));
    log.call("root", delete("b")).unwrap();
    log.call("root", create("b")).unwrap();
    assert_ne!(log.machine.namespace("b").unwrap(), b);
    assert!(log.machine.usage(a).bytes > 0 && log.machine.usage(b).bytes == 0);
}

/// Permission to manage the sessions of one namespace does not extend to another namespace, even if
/// the session id is known.
#[test]
fn sessions_of_another_namespace_are_not_reached() {
    let mut log = Log::with_users();
    for name in ["a", "b"] {
        log.call("root", v1::NamespaceCreateRequest { name: name.into(), ..Default::default() })
            .unwrap();
        log.add_role(
            name,
            vec![v1::Permission { namespace: name.into(), ..may("all", "", "read write manage") }],
        );
    }
    log.add_user("ann", "a");
    log.add_user("bob", "b");
    let [a, b] = ["a", "b"].map(|name| log.machine.namespace(name).unwrap());
    log.apply("ann", Txn { namespace: a, ..Txn::of(session()) }).unwrap();
    let end = Op::SessionEnd { session: SessionId(7), token: None };
    // The reply does not reveal that the session exists.
    for user in ["bob", "root"] {
        let ended = log.apply(user, Txn { namespace: b, ..Txn::of(end.clone()) });
        assert_eq!(ended.unwrap_err(), Rejection::SessionNotFound { session: SessionId(7) });
    }
    log.apply("ann", Txn { namespace: a, ..Txn::of(end) }).unwrap();
}

/// Owners with the same name in two namespaces are distinct, so they cannot deadlock with each
/// other.
#[test]
fn owners_of_another_namespace_make_no_deadlock() {
    let mut log = Log::with_users();
    for name in ["a", "b"] {
        log.call("root", v1::NamespaceCreateRequest { name: name.into(), ..Default::default() })
            .unwrap();
    }
    let [a, b] = ["a", "b"].map(|name| log.machine.namespace(name).unwrap());
    for namespace in [a, b] {
        let Op::SessionCreate(create) = session() else { unreachable!() };
        let create = SessionCreate { id: SessionId(7 + u64::from(namespace.0)), ..create };
        log.apply("root", Txn { namespace, ..Txn::of(Op::SessionCreate(create)) }).unwrap();
    }
    assert_eq!(log.lock("root", a, "secret", "one").len(), 1);
    assert!(log.lock("root", a, "secret", "two").is_empty());

    assert_eq!(log.lock("root", b, "x", "one").len(), 1);
    assert_eq!(log.lock("root", b, "y", "two").len(), 1);
    assert!(log.lock("root", b, "x", "three").is_empty());
    assert!(log.lock("root", b, "y", "one").is_empty(), "`two` waits in the other namespace only");
    assert_eq!(log.lock("root", b, "x", "two").len(), 1, "this is a deadlock");
}

#[test]
fn a_deadlock_names_no_lock_that_may_not_be_read() {
    let mut log = Log::with_users();
    log.add_role("few", vec![may("locks", "both/", "read write"), may("sessions", "", "manage")]);
    log.add_user("bob", "few");
    log.call("root", session()).unwrap();
    let here = NamespaceId::DEFAULT;
    for (user, name, owner) in
        [("bob", "both/s", "bob"), ("root", "both/t", "joe"), ("root", "hidden", "ann")]
    {
        assert_eq!(log.lock(user, here, name, owner).len(), 1);
    }
    assert!(log.lock("root", here, "both/s", "ann").is_empty());
    assert!(log.lock("root", here, "hidden", "joe").is_empty());
    let refused = log.lock("bob", here, "both/t", "bob").pop().unwrap().1.result.unwrap_err();
    let refused = format!("{refused:?}");
    assert!(
        refused.contains("and 1 more") && refused.contains("both/s") && !refused.contains("hidden"),
        "{refused}"
    );
}

/// Creates a namespace with this quota.
fn team(log: &mut Log, quota: v1::NamespaceQuota) -> NamespaceId {
    let create =
        v1::NamespaceCreateRequest { name: "a".into(), quota: Some(quota), ..Default::default() };
    log.call("root", create).unwrap();
    log.machine.namespace("a").unwrap()
}

fn put_in(namespace: NamespaceId, name: &str, bytes: usize) -> Txn {
    let key = Key::new(Space::Keys, namespace, name.as_bytes());
    Txn { namespace, ..Txn::of(Op::Put(Put { key, value: vec![0; bytes].into(), ..put("") })) }
}

fn enqueue(queue: &str, jobs: usize) -> Op {
    let job = v1::NewJob { payload: "p".into(), ..Default::default() };
    v1::EnqueueRequest { queue: queue.into(), jobs: vec![job; jobs], ..Default::default() }.into()
}

#[test]
fn a_namespace_enforces_its_quota() {
    let mut log = Log::with_users();
    let namespace = team(
        &mut log,
        v1::NamespaceQuota { bytes: 20_000, sessions: 1, jobs: 2, ..Default::default() },
    );
    let in_a = |op: Op| Txn { namespace, ..Txn::of(op) };
    let is_over = |result| code(result) == Some(RuleErrorCode::Quota);
    assert!(is_over(log.apply("root", put_in(namespace, "k", 30_000))));
    log.apply("root", put_in(namespace, "k", 12_000)).unwrap();
    assert!(is_over(log.apply("root", put_in(namespace, "other", 12_000))));
    assert_eq!(log.machine.get(&Key::new(Space::Keys, namespace, b"other")), None);
    // Overwriting a value only needs quota for the difference in size.
    log.apply("root", put_in(namespace, "k", 12_500)).unwrap();
    assert!(is_over(log.apply("root", in_a(enqueue("q", 3)))));
    log.apply("root", in_a(enqueue("q", 2))).unwrap();
    log.apply("root", in_a(session())).unwrap();
    let other = v1::LockAcquireRequest { name: "l".into(), ttl_ms: 5_000, ..Default::default() };
    let other = Op::Call(Box::new(LoggedCall {
        call: Call::LockAcquire(other),
        server_input: ServerInput::Session(SessionId(8)),
    }));
    assert!(is_over(log.apply("root", in_a(other))));
    // Ending sessions and deleting data work even above the quota.
    let quota = v1::NamespaceQuota { bytes: 1, sessions: 1, jobs: 1, ..Default::default() };
    let configure = v1::NamespaceConfigureRequest {
        name: "a".into(),
        quota: Some(quota),
        ..Default::default()
    };
    log.call("root", configure).unwrap();
    assert!(is_over(log.apply("root", put_in(namespace, "k2", 0))));
    log.apply("root", in_a(Op::SessionEnd { session: SessionId(7), token: None })).unwrap();
    let delete = Delete { span: Span::one(Key::new(Space::Keys, namespace, b"k")), prev: false };
    log.apply("root", in_a(Op::Delete(delete))).unwrap();
}

/// However a namespace was filled, workers can still empty it.
#[test]
fn workers_wait_in_a_full_namespace() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota { bytes: 100_000, ..Default::default() });
    while log.apply("root", Txn { namespace, ..Txn::of(enqueue("q", 1)) }).is_ok() {}
    let receive = |queue: &str, receiver: usize| v1::ReceiveRequest {
        queues: vec![queue.into()],
        receiver: format!("r{receiver}"),
        wait_ms: 5_000,
        ..Default::default()
    };
    let replies = log.all("root", vec![Txn { namespace, ..Txn::of(receive("q", 0).into()) }]);
    assert!(replies[0].1.result.is_ok(), "{replies:?}");
    let waits = |log: &mut Log, n| {
        log.all("root", vec![Txn { namespace, ..Txn::of(receive("other", n).into()) }]).is_empty()
    };
    assert!(waits(&mut log, 1));
    assert!((2..100).any(|n| !waits(&mut log, n)), "there is a limit of these, too");
}

/// Old versions of a configuration are kept for a rollback only while they fit into the quota.
#[test]
fn publishing_at_the_quota_evicts_old_versions() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota { bytes: 100_000, ..Default::default() });
    for n in 0..20 {
        let content = format!("{{\"n\": {n}, \"text\": \"{}\"}}", "x".repeat(20_000));
        let publish = v1::ConfigPublishRequest { key: "app".into(), content, ..Default::default() };
        log.apply("root", Txn { namespace, ..Txn::of(publish.into()) }).unwrap();
    }
    let kept = |number| log.machine.config_version(namespace, "app", number).is_some();
    assert!(!kept(1) && kept(19) && kept(20));
}

/// The quota holds for jobs that are applied in one log entry, although each was admitted
/// separately while one more job still fit.
#[test]
fn jobs_in_one_entry_respect_the_namespace_quota() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota { jobs: 1, ..Default::default() });
    let one = Txn { namespace, ..Txn::of(enqueue("q", 1)) };
    let replies = log.all("root", vec![one.clone(), one]);
    let taken: Vec<bool> = replies.iter().map(|(_, reply)| reply.result.is_ok()).collect();
    assert_eq!(taken, [true, false]);
    assert_eq!(log.machine.open_jobs(namespace), 1);
}

/// All data that users store in a namespace counts towards its usage.
#[test]
fn all_stored_data_counts_towards_its_namespace() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota::default());
    // The system namespace, `u32::MAX`, contains the users and roles.
    let others = [NamespaceId::DEFAULT, NamespaceId(u32::MAX)];
    let used = others.map(|id| log.machine.usage(id).bytes);
    let acquire = |owner: &str| v1::LockAcquireRequest {
        name: "l".into(),
        session: 7,
        owner_id: owner.into(),
        wait: Wait::Forever.into(),
        ..Default::default()
    };
    let job = v1::NewJob {
        payload: "p".into(),
        group: "g".into(),
        tenant: "t".into(),
        ..Default::default()
    };
    let receive = |queue: &str| v1::ReceiveRequest {
        queues: vec![queue.into()],
        wait_ms: 5_000,
        receiver: "r".into(),
        ..Default::default()
    };
    let key = Key::new(Space::Keys, namespace, b"k");
    let own = Op::Put(Put {
        key: key.clone(),
        session: SessionId(7),
        value: vec![0; 2_000].into(),
        ..put("")
    });
    let steps: [(&str, Op); 9] = [
        ("a session", session()),
        ("a key of it", own),
        ("a held lock with its events", acquire("one").into()),
        ("a wait for a lock", acquire("two").into()),
        (
            "a job of a group",
            v1::EnqueueRequest { queue: "q".into(), jobs: vec![job], ..Default::default() }.into(),
        ),
        ("a delivery", receive("q").into()),
        ("a wait for a job", receive("q").into()),
        ("a remembered response", Op::Range(Range::of(Span::one(key)))),
        ("a request of a series", enqueue("z", 1)),
    ];
    let mut before = log.machine.usage(namespace).bytes;
    for (number, (label, op)) in (1..).zip(steps) {
        let request = match label {
            "a remembered response" => Some(RequestId::Uuid([number; 16])),
            "a request of a series" => {
                Some(RequestId::Series { series: 3, seq: 1, acked_below: 0 })
            }
            _ => None,
        };
        let replies = log.all("root", vec![Txn { namespace, request, ..Txn::of(op) }]);
        assert!(replies.iter().all(|(_, reply)| reply.result.is_ok()), "{label}: {replies:?}");
        let now = log.machine.usage(namespace).bytes;
        assert_ne!(now, before, "{label}");
        before = now;
        assert_eq!(others.map(|id| log.machine.usage(id).bytes), used, "{label}");
        let memory = log.machine.memory();
        assert_eq!(
            memory.used - memory.history,
            now + used[0] + used[1],
            "{label} is counted nowhere"
        );
    }
}

/// A conflict error includes the value of the conflicting key. That requires permission to read the
/// key, and a large value is not remembered for retries.
#[test]
fn the_value_in_a_conflict_is_protected_and_not_remembered() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota::default());
    log.apply("root", put_in(namespace, "k", 100_000)).unwrap();
    let span = Span::one(Key::new(Space::Keys, namespace, b"k"));
    let absent = Compare { span, relation: Relation::Equal, target: CompareTarget::Version(0) };
    let require = Op::Require(Box::new(Condition::KeyIs(vec![absent])));
    let txn = Txn { namespace, request: Some(RequestId::Uuid([1; 16])), ..Txn::of(require) };
    log.add_user("bob", "");
    let denied = log.apply("bob", txn.clone()).unwrap_err();
    assert!(
        matches!(&denied, Rejection::Refused(error) if error.code == RuleErrorCode::Denied),
        "{denied}"
    );
    let before = log.machine.usage(namespace).bytes;
    for expected in [(100_000, None), (0, Some(100_000))] {
        let Err(Rejection::KeyConflict { current, value_size }) = log.apply("root", txn.clone())
        else {
            panic!()
        };
        assert_eq!((current.value().len(), value_size), expected);
    }
    assert!(log.machine.usage(namespace).bytes < before + 1_000);
}

/// Replies stored for retries stay within their namespace's quota, and evicting them never makes a
/// request run twice.
#[test]
fn remembered_replies_stay_within_the_namespace_quota() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota { bytes: 100_000, ..Default::default() });
    log.apply("root", put_in(namespace, "k", 10_000)).unwrap();
    let id = |n: u64| Some(RequestId::Uuid((u128::from(n) + 1).to_le_bytes()));
    let read = Op::Range(Range::of(Span::one(Key::new(Space::Keys, namespace, b"k"))));
    // A transaction that changes something is refused if it cannot be remembered.
    let then = vec![read, put_in(namespace, "small", 1).then.remove(0)];
    let read = Txn { namespace, then, ..Txn::default() };
    let mut taken = 0;
    while log.apply("root", Txn { request: id(taken), ..read.clone() }).is_ok() {
        taken += 1;
    }
    assert!(
        (100..1_000).contains(&taken) && log.machine.usage(namespace).bytes <= 100_000,
        "{taken}"
    );
    let again = log.apply("root", Txn { request: id(0), ..read.clone() }).unwrap();
    assert_eq!(again.results[0], OpReply::ResultNotRetained);
    // A refused request does not add to the namespace's usage either.
    let used = log.machine.usage(namespace);
    let request = Some(RequestId::Series { series: 9, seq: 1, acked_below: 0 });
    assert!(log.apply("root", Txn { request, ..read }).is_err());
    assert_eq!(log.machine.usage(namespace), used);
    // Other namespaces are not affected.
    log.apply("root", Txn { request: id(taken + 1), ..Txn::of(Op::Put(put("mine"))) }).unwrap();
}

/// A namespace's history is compacted to fit its quota, without affecting the history of other
/// namespaces.
#[test]
fn a_busy_namespace_loses_only_its_own_history() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota { bytes: 10_000, ..Default::default() });
    log.call("root", Op::Put(put("mine"))).unwrap();
    let first = log.machine.revision();
    for _ in 0..100 {
        log.apply("root", put_in(namespace, "k", 8_000)).unwrap();
        while let Some(cut) = log.machine.autocompact(3_600_000, 10_000, 25) {
            log.apply(SYSTEM, Txn::of(cut)).unwrap();
            while log.machine.maintain(10) {}
        }
        assert!(log.machine.memory().history < 15_000, "{:?}", log.machine.memory());
    }
    let at = |namespace, name: &[u8]| Range {
        revision: first.0 as i64,
        ..Range::of(Span::one(Key::new(Space::Keys, namespace, name)))
    };
    assert_eq!(log.machine.range(&at(NamespaceId::DEFAULT, b"mine")).unwrap().count, 1);
    let lowest = log.machine.compacted_for_key(&Key::new(Space::Keys, namespace, b""));
    assert_eq!(log.machine.range(&at(namespace, b"k")), Err(Rejection::Compacted { lowest }));
    // The namespace's compaction survives a snapshot.
    log.machine.snapshot_begin();
    let mut loader = SnapshotLoader::new();
    while let Some(block) = log.machine.snapshot_next(64) {
        loader.push(&block).unwrap();
    }
    let loaded = loader.finish().unwrap();
    assert_eq!(loaded.range(&at(namespace, b"k")), Err(Rejection::Compacted { lowest }));
    assert_eq!(loaded.memory().used, log.machine.memory().used);
}

/// A queue that was dropped to free memory is created again by the next job, and a waiting worker
/// gets that job.
#[test]
fn a_receiver_outlives_an_empty_queue() {
    let mut log = Log::with_users();
    let receive = |wait_ms| v1::ReceiveRequest {
        queues: vec!["q".into()],
        receiver: "r".into(),
        wait_ms,
        ..Default::default()
    };
    log.call("root", enqueue("q", 1)).unwrap();
    let reply = log.call("root", receive(0)).unwrap();
    let OpReply::Call(call_reply) = &reply.results[0] else { panic!("{reply:?}") };
    let CallReply::JobReceive(received) = &**call_reply else { panic!("{call_reply:?}") };
    let receipt = v1::JobReceipt {
        id: received.jobs[0].id.clone(),
        token: received.jobs[0].token,
        ..Default::default()
    };
    log.call("root", v1::AckRequest { receipts: vec![receipt], ..Default::default() }).unwrap();
    assert!(log.all("root", vec![Txn::of(receive(5_000).into())]).is_empty());
    log.apply(SYSTEM, Txn::of(Op::ReclaimMemory { bytes: 1 << 20 })).unwrap();
    assert!(log.machine.object::<Queue>(NamespaceId::DEFAULT, b"q").is_none());
    assert_eq!(
        log.all("root", vec![Txn::of(enqueue("q", 1))]).len(),
        2,
        "the receiver is answered, too"
    );
}

/// Users cannot store anything in a namespace where they have no permission.
#[test]
fn sessions_and_series_need_a_permission_in_their_namespace() {
    let mut log = Log::with_users();
    let namespace = team(&mut log, v1::NamespaceQuota::default());
    log.add_role(
        "team-a",
        vec![v1::Permission { namespace: "a".into(), ..may("all", "", "read write") }],
    );
    log.add_user("ann", "team-a");
    let used = log.machine.usage(NamespaceId::DEFAULT);
    assert!(is_denied(log.apply("ann", Txn::of(session()))));
    let request = Some(RequestId::Series { series: 3, seq: 1, acked_below: 0 });
    for then in [vec![Op::Put(put("k"))], Vec::new()] {
        assert!(is_denied(log.apply("ann", Txn { request, then, ..Txn::default() })));
    }
    assert_eq!(log.machine.usage(NamespaceId::DEFAULT), used);
    log.apply("ann", Txn { namespace, ..Txn::of(session()) }).unwrap();
    // As in etcd, users without any permissions may create leases.
    log.add_user("eve", "");
    let Op::SessionCreate(session) = session() else { unreachable!() };
    let lease =
        Op::SessionCreate(SessionCreate { id: SessionId(8), api: SessionApi::Etcd, ..session });
    assert!(is_denied(log.call("ann", lease.clone())));
    log.call("eve", lease).unwrap();
}

/// A request that was refused by a quota can succeed later, under the same id.
#[test]
fn a_request_over_quota_can_be_retried() {
    let mut log = Log::with_users();
    let settings = v1::QueueSettings { jobs_max: Some(1), ..Default::default() };
    let configure = v1::QueueConfigureRequest {
        queue: "q".into(),
        settings: Some(settings),
        ..Default::default()
    };
    log.call("root", configure).unwrap();
    let job = v1::NewJob { payload: "p".into(), ..Default::default() };
    let enqueue = v1::EnqueueRequest { queue: "q".into(), jobs: vec![job], ..Default::default() };
    log.call("root", enqueue.clone()).unwrap();
    let again = Txn { request: Some(RequestId::Uuid([7; 16])), ..Txn::of(enqueue.into()) };
    let refused = log.apply("root", again.clone()).unwrap_err();
    assert!(matches!(refused, Rejection::Refused(error) if error.code == RuleErrorCode::Quota));
    log.call(
        "root",
        v1::PurgeRequest { queue: "q".into(), confirm: "q".into(), ..Default::default() },
    )
    .unwrap();
    let added = log.apply("root", again.clone()).unwrap();
    // After the request has succeeded, a retry returns the same reply without running again.
    assert_eq!(log.apply("root", again).unwrap(), added);
    assert_eq!(log.machine.open_jobs(NamespaceId::DEFAULT), 1);
}

/// A namespace can be deleted although it still has history of released locks and deleted keys,
/// because users cannot remove that history.
#[test]
fn history_does_not_prevent_deleting_a_namespace() {
    let mut log = Log::with_users();
    log.call("root", v1::NamespaceCreateRequest { name: "a".into(), ..Default::default() })
        .unwrap();
    let namespace = log.machine.namespace("a").unwrap();
    let delete = || v1::NamespaceDeleteRequest { name: "a".into(), ..Default::default() };
    let ops: [Op; 4] = [
        session(),
        v1::LockAcquireRequest { name: "l".into(), session: 7, ..Default::default() }.into(),
        Op::SessionEnd { session: SessionId(7), token: None },
        v1::IdempotencyOnceRequest { key: "effect=1".into(), ..Default::default() }.into(),
    ];
    for op in ops {
        log.apply("root", Txn { namespace, ..Txn::of(op) }).unwrap();
    }
    assert_eq!(log.machine.lock_events(namespace, b"l").len(), 2);
    assert_eq!(code(log.call("root", delete())), Some(RuleErrorCode::Conflict));
    let forget = v1::IdempotencyDeleteRequest { key: "effect=1".into(), ..Default::default() };
    log.apply("root", Txn { namespace, ..Txn::of(forget.into()) }).unwrap();
    log.call("root", delete()).unwrap();
}

/// Lists contain exactly the objects that the caller may read. Thousands of hidden objects do not
/// cause extra pages.
#[test]
fn lists_contain_only_readable_objects() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("counters", "app/", "read"), may("counters", "shared/", "read")]);
    log.add_user("bob", "app");
    let add = |name: String| v1::CounterAddRequest { name, delta: Some(1), ..Default::default() };
    log.all("root", (0..6_000).map(|n| Txn::of(add(format!("other/{n}")).into())).collect());
    log.call("root", add("shared/c".into())).unwrap();
    for name in ["app/a", "app/b", "other", "z"] {
        log.call(
            "root",
            v1::CounterAddRequest { name: name.into(), delta: Some(1), ..Default::default() },
        )
        .unwrap();
    }
    let list = |user, limit| {
        let context = QueryContext {
            principal: PrincipalRef::User(user),
            ..QueryContext::new(&log.machine, NamespaceId::DEFAULT)
        };
        let QueryReply::CounterList(found) =
            Query::CounterList(v1::CounterListRequest { limit, ..Default::default() })
                .run(&context)?
        else {
            panic!()
        };
        Ok::<_, RuleError>((
            found.counters.into_iter().map(|it| it.name).collect::<Vec<_>>(),
            found.next,
        ))
    };
    let seen = ["app/a", "app/b", "shared/c"].map(str::to_owned);
    assert_eq!(list("bob", None).unwrap(), (seen.to_vec(), String::new()));
    assert_eq!(list("bob", Some(2)).unwrap().1, "app/b");
    assert_eq!(list("root", Some(3)).unwrap().1, "other");
    assert!(list("", None).is_err());
    // All users see their own sessions.
    log.add_user("eve", "");
    log.call("bob", session()).unwrap();
    for (user, seen) in [("bob", vec![7]), ("eve", vec![]), ("root", vec![7])] {
        let to_message = |info: &SessionInfo| v1::Session { id: info.id.0, ..Default::default() };
        let (found, next) = log.machine.visible_sessions(
            PrincipalRef::User(user),
            NamespaceId::DEFAULT,
            SessionId(0),
            10,
            to_message,
        );
        assert_eq!((found.iter().map(|it| it.id).collect::<Vec<_>>(), next), (seen, 0), "{user}");
    }
}

/// The next-page cursor contains an object name, and must not leak a name that the caller may not
/// read.
#[test]
fn the_page_cursor_reveals_no_hidden_name() {
    let mut log = Log::with_users();
    // The second permission's range starts among the idempotency records of scope `a`, but does not
    // cover that scope.
    log.add_role(
        "app",
        vec![may("idempotency", "app", "read"), may("idempotency", "a\0b", "read")],
    );
    log.add_user("bob", "app");
    for scope in ["a", "app", "other"] {
        let begin = v1::IdempotencyBeginRequest {
            scope: scope.into(),
            key: "order-1".into(),
            ..Default::default()
        };
        log.call("root", begin).unwrap();
    }
    let next = |user| {
        let context = QueryContext {
            principal: PrincipalRef::User(user),
            ..QueryContext::new(&log.machine, NamespaceId::DEFAULT)
        };
        let after = if user == "root" {
            "99999999:1:1:0:1:a7:order-10:0:".to_owned()
        } else {
            String::new()
        };
        let request = v1::IdempotencyListRequest {
            all_scopes: true,
            limit: Some(1),
            after,
            ..Default::default()
        };
        let QueryReply::IdempotencyList(found) =
            Query::IdempotencyList(request).run(&context).unwrap()
        else {
            panic!()
        };
        assert_eq!(found.records[0].scope, "app");
        found.next
    };
    assert_eq!((&*next("bob"), &*next("root")), ("", "99999999:1:1:0:3:app7:order-10:0:"));
}

#[test]
fn a_search_finds_only_what_its_caller_may_read() {
    use crate::work::m;
    let mut log = Log::with_users();
    log.add_role(
        "app",
        ["idempotency", "queues", "pools"].map(|kind| may(kind, "app", "read")).into(),
    );
    log.add_user("bob", "app");
    for name in ["app", "other"] {
        log.call("root", m!(IdempotencyBeginRequest, scope: name, key: "k")).unwrap();
        log.call("root", m!(PoolCreateRequest, name: name, capacity: 1u64)).unwrap();
        log.call("root", m!(ReserveRequest, pool: name, key: "k", quantity: 1u64)).unwrap();
        log.call("root", m!(EnqueueRequest, queue: name, jobs: [m!(NewJob, key: "k")])).unwrap();
    }
    let counts = |user, key: &str| {
        let view = QueryContext {
            principal: PrincipalRef::User(user),
            ..QueryContext::new(&log.machine, NamespaceId::DEFAULT)
        };
        let Ok(QueryReply::Search(found)) = Query::Search(m!(SearchRequest, key: key)).run(&view)
        else {
            panic!()
        };
        [found.records.len(), found.jobs.len(), found.reservations.len()]
    };
    assert_eq!([counts("root", "k"), counts("bob", "k")], [[2; 3], [1; 3]]);
    let id = format!("{}-1", log.machine.revision());
    assert_eq!([counts("root", &id), counts("bob", &id)], [[0, 1, 0], [0; 3]]);
}

/// An ended login is remembered as long as its tokens could be used. A single user cannot fill the
/// memory with them.
#[test]
fn ended_logins_are_forgotten_in_time() {
    let mut log = Log::with_users();
    log.add_user("bob", "");
    let end = |log: &mut Log, login, for_ms| {
        let end = Op::EndLogin { user: "bob".into(), login, for_ms };
        log.apply(SYSTEM, Txn::of(end)).unwrap();
        let ended = log.machine.ended_logins().iter().copied().collect::<Vec<u64>>();
        (log.machine.user_auth()["bob"].since, ended)
    };
    let (since, ended) = end(&mut log, 1, 2);
    assert_eq!(ended, [1]);
    assert_eq!(end(&mut log, 2, 5_000).1, [1, 2]);
    assert_eq!(end(&mut log, 3, 5_000).1, [2, 3]);
    for login in 4..1_002 {
        assert_eq!(end(&mut log, login, 5_000).0, since);
    }
    let (later, ended) = end(&mut log, 1_002, 5_000);
    assert!(later > since && ended.is_empty(), "all logins of the user have ended");
}

/// A snapshot contains all of the access control state.
#[test]
fn users_survive_a_snapshot() {
    let mut log = Log::with_users();
    log.add_role("app", vec![may("keys", "app/", "write")]);
    log.add_user("bob", "app");
    log.machine.snapshot_begin();
    let mut loader = SnapshotLoader::new();
    while let Some(block) = log.machine.snapshot_next(64) {
        loader.push(&block).unwrap();
    }
    log.machine = loader.finish().unwrap();
    assert_eq!(log.machine.access_mode(), AccessMode::On);
    log.call("bob", Op::Put(put("app/a"))).unwrap();
    assert!(is_denied(log.call("bob", Op::Put(put("b")))));
}

/// A user as encoded in older data directories still loads, so no field may be added or removed.
#[test]
fn users_of_older_directories_load() {
    let user =
        User { password: "$2a$".into(), no_password: false, roles: vec!["app".into()], since: 3 };
    let stored = Object::from_record(b"\x01\x16\x04$2a$\x00\x01\x03app\x03").unwrap();
    assert_eq!(User::of(&stored), Some(&user));
}

#[test]
fn a_denial_names_only_what_the_caller_has_sent_or_may_read() {
    use consul::{AgentOp, CatalogVerb, CheckSpec, ConsulOp, ConsulWrite, ServiceSpec};
    let mut log = Log::with_users();
    log.add_role("stranger", vec![may("all", "own", "read,write,manage")]);
    log.add_role("reader", vec![may("all", "", "read")]);
    ["stranger", "reader"].into_iter().for_each(|name| log.add_user(name, name));
    let consul = |op| Op::Consul(ConsulWrite::of(op));
    // They register the service `Web`, with the id `w` and the check `c`, on the node `n`.
    let catalog = crate::consul::ops();
    let leased = Op::Put(Put { session: SessionId(8), ..put("Web") });
    for op in catalog[..3]
        .iter()
        .cloned()
        .map(consul)
        .chain([session_of(SessionApi::Etcd, 8, 5_000), leased])
    {
        log.call("root", op).unwrap();
    }
    let spec = ServiceSpec { id: "w".into(), name: "own".into(), ..Default::default() };
    let service = |verb| consul(ConsulOp::Service { verb, node: "n".into(), spec: spec.clone() });
    let agent = |request| consul(ConsulOp::Agent { node: "n".into(), request });
    let ConsulOp::Agent { request: AgentOp::AddService { checks, .. }, .. } = &catalog[1] else {
        unreachable!()
    };
    let writes = [
        service(CatalogVerb::Set(None)),
        service(CatalogVerb::Delete(None)),
        agent(AgentOp::RemoveService("w".into())),
        agent(AgentOp::RemoveCheck("c".into())),
        agent(AgentOp::AddCheck((
            CheckSpec { id: "new".into(), ..checks[0].0.clone() },
            checks[0].1.clone(),
        ))),
        Op::SessionEnd { session: SessionId(8), token: None },
    ];
    for op in writes.iter().cloned().chain([service(CatalogVerb::Get), consul(catalog[3].clone())])
    {
        let refused = log.call("stranger", op.clone());
        assert!(!format!("{refused:?}").contains("Web") && is_denied(refused), "{op:?}");
    }
    for op in writes {
        assert!(
            format!("{:?}", log.call("reader", op.clone()).unwrap_err()).contains("Web"),
            "{op:?}"
        );
    }
}

#[test]
fn the_effect_key_depends_on_the_name_of_a_namespace_and_not_on_its_id() {
    let effect_keys = |names: [&str; 2]| {
        let mut log = Log::with_users();
        names.map(|name| {
            log.call(
                "root",
                v1::NamespaceCreateRequest { name: name.into(), ..Default::default() },
            )
            .unwrap();
            let namespace = log.machine.namespace(name).unwrap();
            let begin = v1::IdempotencyBeginRequest { key: "k".into(), ..Default::default() };
            log.apply("root", Txn { namespace, ..Txn::of(begin.into()) }).unwrap();
            let get = Query::IdempotencyGet(v1::IdempotencyGetRequest {
                key: "k".into(),
                ..Default::default()
            });
            let found = get.run(&QueryContext::new(&log.machine, namespace));
            let Ok(QueryReply::IdempotencyGet(found)) = found else { panic!("no record") };
            found.record.unwrap().effect_key
        })
    };
    let [reports, shop] = effect_keys(["reports", "shop"]);
    assert_ne!(reports, shop);
    assert_eq!(effect_keys(["shop", "reports"]), [shop, reports]);
}

#[test]
fn whoever_may_take_or_read_a_lock_may_require_it() {
    let mut log = Log { machine: Machine::new(), index: 0 };
    let genesis = Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: CLUSTER_VERSION };
    log.apply("", Txn::of_member(genesis)).unwrap();
    log.add_user("root", "root");
    log.call("", v1::AccessEnableRequest::default()).unwrap();
    log.call("root", session()).unwrap();
    log.lock("root", NamespaceId::DEFAULT, "report", "ann");

    for (verb, is_allowed) in [("write", true), ("read", true), ("manage", false)] {
        log.add_role(verb, vec![may("keys", "", "write"), may("locks", "", verb)]);
        log.add_user(verb, verb);

        let lock =
            RequireLock { name: b"report"[..].into(), token: Revision(0), session: SessionId(7) };
        let txn = Txn { requires: vec![lock], ..Txn::of(Op::Put(put("k"))) };
        let reply = format!("{:?}", log.apply(verb, txn));
        assert_eq!(!reply.contains("Denied"), is_allowed, "{reply}");
    }
}
