//! Tests of the znode tree's guarantees that cannot be tested through a client.
//! `tests/protocols/zookeeper` compares the tree with ZooKeeper itself.

use tenure_machine::*;

struct Tree {
    machine: Machine,
    index: u64,
    stamp: u64,
    applied: ApplyOutput,
}

fn create(path: &str, lasts: ZnodeLifetime) -> TreeChange {
    let acl = vec![AclEntry::anyone(perms::ALL)];
    TreeChange::Create(NewZnode {
        path: path.into(),
        data: None,
        acl,
        lifetime: lasts,
        is_sequential: false,
    })
}

impl Tree {
    fn new() -> Self {
        Self { machine: Machine::new(), index: 0, stamp: 0, applied: ApplyOutput::default() }
    }

    fn apply(&mut self, txns: Vec<Txn>) -> Vec<Result<OpReply, Rejection>> {
        self.index += 1;
        self.stamp += 1;
        let (at, stamp) =
            (Position { index: Index(self.index), term: Term(1) }, LogTime(self.stamp));
        let batch = Batch { cluster_version: CLUSTER_VERSION, stamp, txns, ..Batch::default() };
        self.machine.apply(at, batch, &mut self.applied).unwrap();
        let replies = std::mem::take(&mut self.applied.replies);
        replies
            .into_iter()
            .map(|(_, reply)| reply.result.map(|mut txn| txn.results.pop().unwrap()))
            .collect()
    }

    /// Connects, and returns the token of the connection.
    fn connect(&mut self, session: u64, is_new: bool) -> Revision {
        let secret = [7; 16];
        let new = SessionCreate {
            id: SessionId(session),
            api: SessionApi::ZooKeeper,
            ttl_ms: 10_000,
            on_expire: OnExpire::Delete,
            name: "".into(),
            metadata: Vec::new(),
            secret: Some(secret),
        };
        let connect = Op::TreeConnect { session: SessionId(session), secret, seen: Revision(0) };
        let then = is_new.then(|| Op::SessionCreate(new)).into_iter().chain([connect]).collect();
        match self.apply(vec![Txn { then, ..Txn::default() }]).remove(0) {
            Ok(OpReply::SessionCreated { token, .. }) => Revision(token),
            other => panic!("{other:?}"),
        }
    }

    fn write(session: u64, connection: Revision, number: u64, changes: Vec<TreeChange>) -> Txn {
        let write = TreeWrite {
            session: SessionId(session),
            connection,
            number,
            identities: Vec::new(),
            changes,
        };
        Txn::of(Op::Tree(Box::new(write)))
    }

    fn has(&self, path: &str) -> bool {
        self.machine.znode(path, &[], 0).is_ok()
    }
}

/// If a write is lost in transit, no later write may take effect. Neither may writes that an older
/// connection still had in flight.
#[test]
fn writes_of_a_connection_keep_their_order() {
    let mut tree = Tree::new();
    let first = tree.connect(5, true);
    let node = |path| vec![create(path, ZnodeLifetime::UntilDeleted)];
    let done = tree.apply(vec![
        Tree::write(5, first, 0, node("/a")),
        // A write that fails still uses up its sequence number.
        Tree::write(5, first, 1, node("/a")),
        // The third write is lost.
        Tree::write(5, first, 3, node("/b")),
        Tree::write(5, first, 2, node("/c")),
    ]);
    let failed = OpReply::Tree(TreeReply::Failed { at: 0, reason: ZnodeError::NodeExists });
    assert!(
        done[0].is_ok() && done[1] == Ok(failed) && done[2].is_err() && done[3].is_ok(),
        "{done:?}"
    );
    let second = tree.connect(5, false);
    let done = tree
        .apply(vec![Tree::write(5, first, 3, node("/d")), Tree::write(5, second, 0, node("/e"))]);
    assert!(done[0].is_err() && done[1].is_ok(), "{done:?}");
    assert_eq!(
        ["/a", "/b", "/c", "/d", "/e"].map(|path| tree.has(path)),
        [true, false, true, false, true]
    );
}

/// A connect request stalls at one member, and the client reconnects through another. The late
/// request must not take over the session.
#[test]
fn a_late_connect_does_not_take_the_session_back() {
    let mut tree = Tree::new();
    let first = tree.connect(5, true);
    let mut connect = |seen| {
        let connect = Op::TreeConnect { session: SessionId(5), secret: [7; 16], seen };
        match tree.apply(vec![Txn::of(connect)]).remove(0) {
            Ok(OpReply::SessionCreated { token, .. }) => Revision(token),
            other => panic!("{other:?}"),
        }
    };
    let (second, late) = (connect(first), connect(first));
    assert!(second > first && late == Revision(0), "{second} {late}");
    assert!(
        tree.apply(vec![Tree::write(5, second, 0, vec![create("/a", ZnodeLifetime::Session)])])[0]
            .is_ok()
    );
}

#[test]
fn the_configuration_cannot_be_written_and_an_acl_has_a_limit() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    let set = TreeChange::SetData { path: "/zookeeper/config".into(), data: None, version: -1 };
    let acl = |count: u32| {
        let entry =
            |n| AclEntry { perms: perms::ALL, scheme: "ip".into(), id: format!("::{n:x}").into() };
        vec![TreeChange::SetAcl {
            path: "/".into(),
            acl: (0..count).map(entry).collect(),
            version: -1,
        }]
    };
    let writes = [vec![set], acl(60_000), acl(200)].into_iter().zip(0..);
    let done = tree.apply(
        writes.map(|(changes, number)| Tree::write(5, connection, number, changes)).collect(),
    );
    let failed = |reason| Ok(OpReply::Tree(TreeReply::Failed { at: 0, reason }));
    assert_eq!(done[..2], [failed(ZnodeError::NoAuth), failed(ZnodeError::InvalidAcl)]);
    assert_eq!(tree.machine.znode("/", &[], 0).unwrap().acl.len(), 200);
}

/// A restore advances the count of created children, even for containers that never had one.
#[test]
fn after_a_restore_only_containers_that_had_children_are_deleted() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    let container = |path| create(path, ZnodeLifetime::Children);
    let changes = vec![
        container("/unused"),
        container("/used"),
        create("/used/lock", ZnodeLifetime::Session),
    ];
    tree.apply(vec![Tree::write(5, connection, 0, changes)]);
    tree.index = tree.machine.restore(Revision(1 << 20), None).unwrap().index.0;
    assert!(tree.has("/used") && !tree.has("/used/lock"));
    let connection = tree.connect(6, true);
    let set = |path: &str| TreeChange::SetData { path: path.into(), data: None, version: -1 };
    let changes = vec![container("/new"), set("/new"), set("/unused"), set("/used")];
    tree.apply(vec![Tree::write(6, connection, 0, changes)]);
    tree.stamp += 60_000;
    tree.apply(Vec::new());
    assert_eq!(["/new", "/unused", "/used"].map(|path| tree.has(path)), [true, true, false]);
}

#[test]
fn a_version_from_the_period_that_a_restore_lost_matches_nothing() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    tree.apply(vec![Tree::write(
        5,
        connection,
        0,
        vec![create("/a", ZnodeLifetime::UntilDeleted)],
    )]);
    tree.index = tree.machine.restore(Revision(1 << 20), None).unwrap().index.0;
    let connection = tree.connect(6, true);
    let set = |number, version| {
        Tree::write(
            6,
            connection,
            number,
            vec![TreeChange::SetData { path: "/a".into(), data: None, version }],
        )
    };
    let stale = Ok(OpReply::Tree(TreeReply::Failed { at: 0, reason: ZnodeError::BadVersion }));
    assert_eq!(tree.apply(vec![set(0, -1), set(1, 1)])[1], stale);
}

#[test]
fn a_failed_write_changes_nothing() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    let before = (tree.machine.revision(), (**tree.machine.znode("/", &[], 0).unwrap()).clone());
    let missing = TreeChange::Check { path: "/missing".into(), version: -1 };
    let changes = vec![
        create("/a", ZnodeLifetime::Session),
        create("/b", ZnodeLifetime::UntilDeleted),
        missing,
    ];
    let done = tree.apply(vec![Tree::write(5, connection, 0, changes)]);
    assert_eq!(done, [Ok(OpReply::Tree(TreeReply::Failed { at: 2, reason: ZnodeError::NoNode }))]);
    assert_eq!(
        (tree.machine.revision(), (**tree.machine.znode("/", &[], 0).unwrap()).clone()),
        before
    );
    assert_eq!(tree.machine.znode_count(), 4);
    assert!(
        tree.applied.changes.is_empty() && tree.machine.ephemeral_znodes(SessionId(5)).is_empty()
    );
}

#[test]
fn a_lock_and_its_parent_fit_when_data_has_filled_the_memory() {
    let mut tree = Tree::new();
    tree.apply(vec![Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: 200_000 })]);
    let put = |n: u32| Txn::of(Op::Put(crate::work::put(&n.to_string(), 100)));
    assert!(tree.apply((0..2_000).map(put).collect()).last().unwrap().is_err());
    let connection = tree.connect(5, true);
    tree.apply(vec![Tree::write(
        5,
        connection,
        0,
        vec![create("/l", ZnodeLifetime::UntilDeleted), create("/l/1", ZnodeLifetime::Session)],
    )]);
    assert!(tree.has("/l/1"));
}

#[test]
fn quotas_are_refused() {
    let mut tree = Tree::new();
    let connection = tree.connect(1, true);
    let quota = create("/zookeeper/quota/app", ZnodeLifetime::UntilDeleted);
    let done = tree.apply(vec![Tree::write(1, connection, 0, vec![quota])]);
    assert_eq!(
        done,
        [Ok(OpReply::Tree(TreeReply::Failed { at: 0, reason: ZnodeError::Unimplemented }))]
    );
}

#[test]
fn ephemeral_znodes_end_with_their_session_in_one_commit() {
    let mut tree = Tree::new();
    let (one, other) = (tree.connect(5, true), tree.connect(6, true));
    let own = (0..50).map(|n| create(&format!("/own-{n}"), ZnodeLifetime::Session)).collect();
    tree.apply(vec![
        Tree::write(5, one, 0, own),
        Tree::write(6, other, 0, vec![create("/other", ZnodeLifetime::Session)]),
    ]);
    let before = tree.machine.revision();
    tree.apply(vec![Txn::of(Op::SessionEnd { session: SessionId(5), token: None })]);
    assert_eq!(tree.machine.revision(), before.next());
    let root = tree.machine.znode("/", &[], 0).unwrap();
    assert_eq!(
        (tree.machine.znode_children("/"), root.children, root.creations),
        (vec!["other", "zookeeper"], 2, 51)
    );
}

#[test]
fn unused_ttl_znodes_and_empty_containers_expire() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    let changes = vec![
        create("/box", ZnodeLifetime::Children),
        create("/box/a", ZnodeLifetime::UntilDeleted),
        create("/never-used", ZnodeLifetime::Children),
        create("/ttl", ZnodeLifetime::Unused(1_000)),
        create("/ttl/a", ZnodeLifetime::UntilDeleted),
        create("/short", ZnodeLifetime::Unused(1_000)),
    ];
    tree.apply(vec![Tree::write(5, connection, 0, changes)]);
    tree.stamp += 100_000;
    tree.apply(Vec::new());
    assert_eq!(tree.machine.znode_children("/"), ["box", "never-used", "ttl", "zookeeper"]);
    let delete = |path: &str| TreeChange::Delete { path: path.into(), version: -1 };
    tree.apply(vec![Tree::write(5, connection, 1, vec![delete("/box/a"), delete("/ttl/a")])]);
    tree.stamp += 1_000;
    tree.apply(Vec::new());
    assert_eq!(tree.machine.znode_children("/"), ["box", "never-used", "zookeeper"]);
    tree.stamp += 60_000;
    tree.apply(Vec::new());
    assert_eq!(tree.machine.znode_children("/"), ["never-used", "zookeeper"]);
}

/// Listing a znode returns its direct children in order, however many descendants they have.
#[test]
fn children_are_found_among_their_own_children() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    let paths = ["/a", "/a/b", "/a/b/c", "/a/b/d", "/a/b-c", "/a/b0", "/a/z", "/a/z/z", "/b"];
    let changes = paths.map(|path| create(path, ZnodeLifetime::UntilDeleted)).into();
    tree.apply(vec![Tree::write(5, connection, 0, changes)]);
    assert_eq!(tree.machine.znode_children("/a"), ["b", "b-c", "b0", "z"]);
    assert_eq!(tree.machine.znode_children("/a/b"), ["c", "d"]);
    assert_eq!(tree.machine.znodes_below("/a").count(), 7);
}

#[test]
fn the_tree_is_in_snapshots() {
    let mut tree = Tree::new();
    let connection = tree.connect(5, true);
    tree.apply(vec![Tree::write(
        5,
        connection,
        0,
        vec![create("/a", ZnodeLifetime::Session), create("/b", ZnodeLifetime::Children)],
    )]);
    tree.machine.snapshot_begin();
    let mut loader = SnapshotLoader::new();
    while let Some(block) = tree.machine.snapshot_next(100) {
        loader.push(&block).unwrap();
    }
    let (checksum, wanted) = (tree.machine.checksum(), tree.machine.znode("/a", &[], 0).cloned());
    tree.machine = loader.finish().unwrap();
    assert_eq!(
        (tree.machine.checksum(), tree.machine.znode("/a", &[], 0).cloned()),
        (checksum, wanted)
    );
    // The connection's writes continue with the next sequence number.
    assert!(
        tree.apply(vec![Tree::write(5, connection, 1, vec![create("/c", ZnodeLifetime::Session)])])
            [0]
        .is_ok()
    );
    assert_eq!(tree.machine.ephemeral_znodes(SessionId(5)), ["/a", "/c"]);
}

#[test]
fn znodes_that_fill_the_memory_leave_enough_for_a_lock() {
    let mut tree = Tree::new();
    tree.apply(vec![Txn::of(Op::SetLimit { limit: Limit::MemoryBytes, value: 100_000 })]);
    let first = tree.connect(5, true);
    let is_refused = (0..1_000).any(|number| {
        let node = create(&format!("/n{number}"), ZnodeLifetime::UntilDeleted);
        tree.apply(vec![Tree::write(5, first, number, vec![node])])[0].is_err()
    });
    assert!(is_refused && tree.machine.memory().lasting() <= 94_000);
    let second = tree.connect(6, true);
    tree.apply(vec![Tree::write(6, second, 0, vec![create("/n0/lock", ZnodeLifetime::Session)])]);
    assert!(tree.has("/n0/lock"));
}
