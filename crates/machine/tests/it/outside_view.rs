//! What people and monitoring see: the locks of all protocols, searches, and the metrics of queues.

use tenure_machine::consul::{ConsulOp, ConsulWrite, KeyVerb};
use tenure_machine::*;

use crate::consul;
use crate::script::{load, snapshot};

/// The time of day at log time zero.
const WALL: u64 = 1_800_000_000_000;

struct World {
    machine: Machine,
    now: u64,
}

impl World {
    fn new() -> Self {
        Self { machine: Machine::new(), now: 0 }
    }

    fn txn(&mut self, then: Vec<Op>) -> Result<OpReply, Rejection> {
        let at = Position { index: Index(self.machine.position().index.0 + 1), term: Term(1) };
        let (stamp, wall) = (LogTime(self.now), WallTime(WALL + self.now));
        let txns = vec![Txn { then, principal: "root".into(), ..Txn::default() }];
        let batch =
            Batch { cluster_version: CLUSTER_VERSION, stamp, wall, txns, ..Batch::default() };
        let mut out = ApplyOutput::default();
        self.machine.apply(at, batch, &mut out).unwrap();
        out.replies.pop().unwrap().1.result.map(|mut reply| reply.results.remove(0))
    }

    fn run(&mut self, op: impl Into<Op>) -> OpReply {
        self.txn(vec![op.into()]).unwrap()
    }

    fn consul(&mut self, op: ConsulOp) -> Result<OpReply, Rejection> {
        self.txn(vec![Op::Consul(ConsulWrite::of(op))])
    }

    fn session(&mut self, id: u64, api: SessionApi) -> OpReply {
        let (name, metadata, on_expire) = ("".into(), Vec::new(), OnExpire::Delete);
        let secret = (api == SessionApi::ZooKeeper).then_some([7; 16]);
        self.run(Op::SessionCreate(SessionCreate {
            id: SessionId(id),
            api,
            ttl_ms: 60_000,
            on_expire,
            name,
            metadata,
            secret,
        }))
    }

    fn end(&mut self, id: u64) {
        self.run(Op::SessionEnd { session: SessionId(id), token: None });
    }

    /// Puts a key with a new lease.
    fn etcd(&mut self, lease: u64, key: &str) {
        self.session(lease, SessionApi::Etcd);
        self.run(put(key, lease));
    }

    /// Creates znodes in a new session. Those whose names end in `-` or `_` are ephemeral and
    /// sequential. The children of `/closed` cannot be listed.
    fn zookeeper(&mut self, id: u64, paths: &[&str]) {
        self.session(id, SessionApi::ZooKeeper);
        let connect = Op::TreeConnect {
            session: SessionId(id),
            secret: [7; 16],
            seen: self.machine.revision(),
        };
        let OpReply::SessionCreated { token, .. } = self.run(connect) else { panic!() };
        let create = |path: &&str| {
            let is_sequential = path.ends_with(['-', '_']);
            let lifetime =
                if is_sequential { ZnodeLifetime::Session } else { ZnodeLifetime::UntilDeleted };
            let acl =
                vec![AclEntry::anyone(if *path == "/closed" { perms::CREATE } else { perms::ALL })];
            TreeChange::Create(NewZnode {
                path: (*path).into(),
                data: None,
                acl,
                lifetime,
                is_sequential,
            })
        };
        let (session, connection, changes) =
            (SessionId(id), Revision(token), paths.iter().map(create).collect());
        let reply = self.run(Op::Tree(Box::new(TreeWrite {
            session,
            connection,
            number: 0,
            identities: Vec::new(),
            changes,
        })));
        assert!(!matches!(reply, OpReply::Tree(TreeReply::Failed { .. })), "{reply:?}");
    }

    fn read(&self, user: &str, query: Query) -> QueryReply {
        let context = QueryContext::new(&self.machine, NamespaceId::DEFAULT);
        query
            .run(&QueryContext {
                principal: PrincipalRef::User(user),
                wall: WallTime(WALL + self.now),
                ..context
            })
            .unwrap()
    }

    /// The locks that a user sees, from pages of one item.
    fn locks(&self, user: &str) -> Vec<String> {
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            let request = v1::LockListRequest { after, limit: Some(1), ..Default::default() };
            let QueryReply::LockList(page) = self.read(user, Query::LockList(request)) else {
                panic!()
            };
            all.extend(page.locks.iter().map(|it| {
                format!("{:?} {} {}+{}", it.protocol(), it.name, it.holder_count, it.waiter_count)
            }));
            after = page.next;
            if after.is_empty() {
                return all;
            }
        }
    }

    fn lock(&self, name: &str) -> v1::Lock {
        let request = v1::LockListRequest { name: name.to_owned(), ..Default::default() };
        let QueryReply::LockList(mut found) = self.read("root", Query::LockList(request)) else {
            panic!()
        };
        found.locks.remove(0)
    }

    fn counts(&self) -> (u64, u64) {
        (self.machine.counts().locks_held, self.machine.counts().lock_waiters)
    }

    fn with_locks_of_all_protocols() -> Self {
        let mut world = Self::new();
        world.session(9, SessionApi::Native);
        world.run(v1::LockAcquireRequest {
            name: "db".into(),
            session: 9,
            owner_id: "a".into(),
            ..Default::default()
        });
        world.etcd(0xb, "jobs/b");
        world.etcd(0xa, "jobs/a");
        world.etcd(0xc, "services/web");
        world.zookeeper(
            20,
            &[
                "/app",
                "/app/_c_1-lock-",
                "/app/member-",
                "/closed",
                "/closed/in",
                "/closed/in/lock-",
            ],
        );
        for op in [consul::attach(), consul::session(1, &[]), consul::key(KeyVerb::Lock, "db", 1)] {
            world.consul(op).unwrap();
        }
        world
    }
}

fn put(key: &str, lease: u64) -> Op {
    let (key, session) =
        (Key::new(Space::Keys, NamespaceId::DEFAULT, key.as_bytes()), SessionId(lease));
    Op::Put(Put {
        key,
        value: Box::default(),
        session,
        prev: false,
        keep_value: false,
        keep_session: false,
    })
}

#[test]
fn one_list_has_the_locks_of_all_protocols_even_after_a_snapshot() {
    let mut world = World::with_locks_of_all_protocols();
    let expected = ["Zookeeper /app 1+0", "Tenure db 1+0", "Consul db 1+0", "Etcd jobs 1+1"];
    assert_eq!((world.locks("root"), world.counts()), (expected.map(String::from).into(), (5, 1)));
    world.machine = load(&snapshot(&mut world.machine, 100));
    assert_eq!((world.locks("root"), world.counts()), (expected.map(String::from).into(), (5, 1)));
    let session = consul::id(1).session();
    let owned = world.machine.session_resources(session);
    assert_eq!(
        (owned.len(), &*owned[0].name, world.machine.session(session).unwrap().others),
        (1, &b"db"[..], 1)
    );
    world.machine.restore(revision_at(WALL), None).unwrap();
    assert_eq!((world.locks("root"), world.counts()), (Vec::new(), (0, 0)));
}

#[test]
fn the_oldest_contender_holds_a_lock_and_its_age_begins_with_its_grant() {
    let mut world = World::new();
    [0xc, 0xa, 0xb].into_iter().for_each(|lease| world.etcd(lease, &format!("jobs/{lease:x}")));
    let order = |lock: &v1::Lock| {
        (lock.holders[0].session, lock.waiters.iter().map(|it| it.session).collect())
    };
    assert_eq!(order(&world.lock("jobs")), (0xc, vec![0xa, 0xb]));
    world.now = 7_000;
    world.end(0xc);
    // This would detach the holder's key, but is undone.
    world.now = 9_000;
    world
        .txn(vec![
            put("jobs/a", 0),
            Op::SessionEnd { session: SessionId(0xb), token: Some(999) },
            put("x", 99),
        ])
        .unwrap_err();
    let lock = world.lock("jobs");
    let created = world
        .machine
        .get(&Key::new(Space::Keys, NamespaceId::DEFAULT, b"jobs/a"))
        .unwrap()
        .meta()
        .create_revision;
    assert_eq!((order(&lock), lock.holders[0].token), ((0xa, vec![0xb]), created.0));
    assert_eq!(
        (lock.holders[0].held_ms, lock.waiters[0].waited_ms, world.counts()),
        (2_000, 9_000, (1, 1))
    );
}

#[test]
fn readers_share_a_lock_until_the_first_writer() {
    let mut world = World::new();
    world.zookeeper(1, &["/rw", "/rw/a__rlock__"]);
    for (id, path) in [(2, "/rw/b__READ__"), (3, "/rw/c__lock__"), (4, "/rw/d__rlock__")] {
        world.zookeeper(id, &[path]);
    }
    for (ended, expected) in [(1, (2, 2)), (2, (1, 2)), (3, (1, 1)), (4, (1, 0))] {
        let lock = world.lock("/rw");
        assert_eq!(
            ((lock.holder_count, lock.waiter_count), world.counts()),
            (expected, (1, expected.1))
        );
        world.end(ended);
    }
    assert_eq!(world.counts(), (0, 0));
}

#[test]
fn lists_and_searches_show_only_what_permissions_and_acls_allow() {
    let mut world = World::with_locks_of_all_protocols();
    let search = |world: &World, user, text: &str| {
        let (contains, text) = (text.to_owned(), text.to_owned());
        let nodes = world
            .read(user, Query::ZnodeList(v1::ZnodeListRequest { contains, ..Default::default() }));
        let keys = world.read(
            user,
            Query::ConsulKeyList(v1::ConsulKeyListRequest { contains: text, ..Default::default() }),
        );
        let (QueryReply::ZnodeList(nodes), QueryReply::ConsulKeyList(keys)) = (nodes, keys) else {
            panic!()
        };
        nodes
            .nodes
            .into_iter()
            .map(|it| it.path)
            .chain(keys.keys.into_iter().map(|it| it.key))
            .collect::<Vec<_>>()
    };
    assert_eq!(search(&world, "", "LOCK"), ["/app/_c_1-lock-0000000000"]);
    assert_eq!(search(&world, "", "D"), ["/closed", "db"]);
    let user = |name: &str| v1::UserAddRequest {
        name: name.into(),
        no_password: true,
        roles: vec![name.into()],
        ..Default::default()
    };
    let permission = |kind: &str, name: &str| v1::Permission {
        kind: kind.into(),
        prefix: name.into(),
        read: true,
        ..Default::default()
    };
    let permissions =
        vec![permission("keys", "jobs/"), permission("locks", ""), permission("nodes", "/")];
    world.run(v1::RoleAddRequest { name: "ada".into(), permissions, ..Default::default() });
    world.run(user("ada"));
    world.run(user("root"));
    world.run(v1::UserAddRequest { roles: Vec::new(), ..user("eve") });
    world.run(v1::AccessEnableRequest::default());
    assert_eq!(world.locks("ada"), ["Zookeeper /app 1+0", "Tenure db 1+0", "Etcd jobs 1+1"]);
    assert_eq!(search(&world, "ada", "d"), ["/closed"]);
    assert_eq!(world.locks("root")[1], "Zookeeper /closed/in 1+0");
    assert!(world.locks("eve").is_empty());
}

#[test]
fn a_cursor_reveals_no_lock_that_an_acl_hides() {
    let mut world = World::new();
    // The hidden lock is the last item that the first page examines.
    for thousand in 0..5 {
        let parents =
            (thousand * 1_000..(thousand * 1_000 + 1_000).min(4_999)).map(|n| format!("/a{n:04}"));
        let paths: Vec<String> =
            parents.flat_map(|parent| [parent.clone(), parent + "/lock-"]).collect();
        for (n, paths) in (0..).zip(paths.chunks(100)) {
            world.zookeeper(
                100 + thousand * 100 + n,
                &Vec::from_iter(paths.iter().map(String::as_str)),
            );
        }
    }
    world.zookeeper(20, &["/closed", "/closed/secret", "/closed/secret/lock-", "/z", "/z/lock-"]);
    let page = |request| match world.read("", Query::LockList(request)) {
        QueryReply::LockList(page) => page,
        _ => panic!(),
    };
    let after = page(v1::LockListRequest { waited: true, ..Default::default() }).next;
    assert_eq!(after, "/closed/\u{10ffff}");
    assert_eq!(page(v1::LockListRequest { after, ..Default::default() }).locks[0].name, "/z");
}

/// Each znode below a long path would cost a search many long comparisons.
#[test]
fn a_search_skips_what_is_below_a_long_path() {
    let mut world = World::new();
    let [short, long] = [1_000, 1_100].map(|length| format!("/{}", "x".repeat(length)));
    world.zookeeper(20, &[&short, &format!("{short}/needle"), &long, &format!("{long}/needle")]);
    let search = v1::ZnodeListRequest { contains: "needle".into(), ..Default::default() };
    let QueryReply::ZnodeList(found) = world.read("", Query::ZnodeList(search)) else { panic!() };
    assert_eq!(
        Vec::from_iter(found.nodes.into_iter().map(|it| it.path)),
        [format!("{short}/needle")]
    );
}

#[test]
fn the_index_of_another_consul_only_raises_the_revision_and_stays_below_a_restore() {
    let mut world = World::with_locks_of_all_protocols();
    for (index, expected) in [(5_000, 5_000), (70, 5_000), (5_001, 5_001)] {
        world.consul(ConsulOp::RaiseIndex(Revision(index))).unwrap();
        assert_eq!(world.machine.revision().0, expected);
    }
    world.consul(ConsulOp::RaiseIndex(revision_at(WALL + 1_000))).unwrap_err();
    world.consul(consul::key(KeyVerb::Lock, "new", 1)).unwrap();
    assert_eq!(world.lock("new").holders[0].token, 5_002);
}

impl World {
    fn receive(&mut self, queue: &str) -> v1::DeliveredJob {
        let OpReply::Call(reply) =
            self.run(v1::ReceiveRequest { queues: vec![queue.into()], ..Default::default() })
        else {
            panic!()
        };
        let CallReply::JobReceive(reply) = &*reply else { panic!() };
        reply.jobs[0].clone()
    }
}

fn enqueue(queue: &str) -> Op {
    v1::EnqueueRequest {
        queue: queue.into(),
        jobs: vec![v1::NewJob::default()],
        ..Default::default()
    }
    .into()
}

fn ack(job: v1::DeliveredJob) -> Op {
    let receipts = vec![v1::JobReceipt { id: job.id, token: job.token, ..Default::default() }];
    v1::AckRequest { receipts, ..Default::default() }.into()
}

#[test]
fn an_effect_key_survives_a_redrive_and_a_restore_and_no_other_job_gets_it() {
    let mut world = World::new();
    world.run(enqueue("first"));
    let old_image = snapshot(&mut world.machine, 100);
    world.run(enqueue("charges"));
    let job = world.receive("charges");
    world.run(v1::NackRequest {
        id: job.id.clone(),
        token: job.token,
        dead: true,
        ..Default::default()
    });
    world.run(v1::RedriveRequest {
        queue: "charges".into(),
        to: "again".into(),
        ..Default::default()
    });
    world.machine.restore(revision_at(WALL), None).unwrap();
    assert_eq!(world.receive("again").effect_key, job.effect_key);
    // A cluster that returns to an old disk image issues the same id again.
    (world.machine, world.now) = (load(&old_image), 1);
    world.run(enqueue("charges"));
    let other = world.receive("charges");
    assert!(
        other.id == job.id && other.effect_key != job.effect_key && other.effect_key.len() == 64
    );
}

#[test]
fn queue_metrics_count_only_committed_attempts_and_prefer_queues_in_use() {
    let mut world = World::new();
    for number in 0..QUEUE_STATS_MAX {
        world.run(v1::QueueConfigureRequest {
            queue: format!("idle-{number}"),
            ..Default::default()
        });
    }
    world.txn(vec![enqueue("mails"), enqueue("mails"), enqueue("mails")]).unwrap();
    let (first, second) = (world.receive("mails"), world.receive("mails"));
    world.txn(vec![ack(first.clone()), put("x", 99)]).unwrap_err();
    world.run(ack(first.clone()));
    world.run(ack(first));
    world.now = 4_000;
    world.run(v1::NackRequest {
        id: second.id,
        token: second.token,
        dead: true,
        ..Default::default()
    });
    let (stats, left_out) = world.machine.queue_stats();
    assert_eq!((stats.len(), left_out, &*stats[0].name), (QUEUE_STATS_MAX, 1, "mails"));
    assert_eq!((stats[0].succeeded, stats[0].failed), (1, 1));
    assert_eq!([&stats[0], &stats[1]].map(|it| it.jobs.oldest_ready_ms(500)), [4_500, 0]);
}
