//! The bytes of every encoding, stored in `golden.txt`. A line there never changes, because old
//! logs and snapshots consist of these bytes. `UPDATE=1` adds lines for new encodings, and refuses
//! to change existing ones.

use crate::script::{load, snapshot};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::Path;
use tenure_machine::*;

fn key(name: &str) -> Key {
    Key::new(Space::Keys, NamespaceId::DEFAULT, name.as_bytes())
}

fn session(face: SessionApi) -> SessionCreate {
    SessionCreate {
        id: SessionId(300),
        api: face,
        ttl_ms: 15_000,
        on_expire: if face == SessionApi::Etcd { OnExpire::Delete } else { OnExpire::Release },
        name: "w".into(),
        metadata: vec![("host".into(), "h1".into())],
        secret: Some([2; 16]),
    }
}

fn put(value: &str) -> Put {
    let (key, value) = (key("k"), value.as_bytes().into());
    Put { key, value, session: SessionId(7), prev: true, keep_value: false, keep_session: true }
}

fn compare(relation: Relation, target: CompareTarget) -> Compare {
    Compare { span: Span { start: key("a"), end: Some(key("b")) }, relation, target }
}

fn ops() -> Vec<(&'static str, Op)> {
    let range = Range {
        limit: 3,
        revision: -1,
        order: Order::Descending,
        sort_by: SortBy::ModRevision,
        keys_only: true,
        count_only: false,
        min_mod_revision: 1,
        max_mod_revision: 2,
        min_create_revision: 3,
        max_create_revision: 4,
        ..Range::of(Span { start: key("a"), end: Some(key("z")) })
    };
    let nested = SubTxn {
        compares: vec![
            compare(Relation::Equal, CompareTarget::Version(-1)),
            compare(Relation::Greater, CompareTarget::CreateRevision(300)),
            compare(Relation::Less, CompareTarget::ModRevision(i64::MAX)),
            compare(Relation::NotEqual, CompareTarget::Value(Box::from(*b"v"))),
            compare(Relation::Equal, CompareTarget::Lease(i64::MIN)),
        ],
        then: vec![Op::Compact { revision: 9 }],
        otherwise: vec![Op::Put(put(""))],
    };
    let (service, instance, token) = ("web".into(), "a".into(), Revision(7));
    let probed = ProbeResult {
        service,
        instance,
        token,
        term: 3,
        health: Health::Critical,
        reason: "x".into(),
    };
    let tick = ScheduleTick {
        name: "s".into(),
        changed: Revision(7),
        seen: 1,
        at: 2,
        run: true,
        next: 3,
        ..Default::default()
    };
    let acquire = v1::LockAcquireRequest {
        name: "l".into(),
        session: 7,
        owner_id: "o".into(),
        ..Default::default()
    };
    let with_session = v1::LockAcquireRequest {
        session: 0,
        ttl_ms: 9,
        wait: Wait::Ms(500).into(),
        ..acquire.clone()
    };
    vec![
        ("put", Op::Put(put("v"))),
        ("delete", Op::Delete(Delete { span: Span::one(key("k")), prev: true })),
        ("range", Op::Range(range)),
        ("txn", Op::Txn(Box::new(nested))),
        ("compact", Op::Compact { revision: 5 }),
        ("session create, etcd", Op::SessionCreate(session(SessionApi::Etcd))),
        ("session create, native", Op::SessionCreate(session(SessionApi::Native))),
        ("session end", Op::SessionEnd { session: SessionId(7), token: Some(4) }),
        ("session expire", Op::SessionExpire { session: SessionId(7), token: 4, term: Term(3) }),
        (
            "session checkpoint",
            Op::SessionCheckpoint { session: SessionId(7), token: 4, remaining_ms: Some(200) },
        ),
        (
            "tree connect",
            Op::TreeConnect { session: SessionId(7), secret: [6; 16], seen: Revision(9) },
        ),
        ("tree", tree()),
        ("consul", Op::Consul(consul::ConsulWrite { ops: crate::consul::ops(), is_txn: true })),
        ("probed", Op::Probed(Box::new(probed))),
        ("tick", Op::Tick(Box::new(tick))),
        ("lock acquire", acquire.into()),
        (
            "lock acquire, with session",
            Op::Call(Box::new(LoggedCall {
                call: Call::LockAcquire(with_session),
                server_input: ServerInput::Session(SessionId(9)),
            })),
        ),
        (
            "lock release",
            v1::LockReleaseRequest { name: "l".into(), session: 7, token: 4, ..Default::default() }
                .into(),
        ),
        ("genesis", Op::Genesis { cluster: 42, issuer: [3; 16], cluster_version: 1 }),
        ("raise version", Op::RaiseVersion { to: 1 }),
        ("set limit txn ops", Op::SetLimit { limit: Limit::TxnOps, value: 1 }),
        ("set limit lock waiters", Op::SetLimit { limit: Limit::LockWaiters, value: 1 }),
        ("set limit session resources", Op::SetLimit { limit: Limit::SessionResources, value: 1 }),
        ("set limit session requests", Op::SetLimit { limit: Limit::SessionRequests, value: 1 }),
        ("set limit one-shot requests", Op::SetLimit { limit: Limit::OneShotRequests, value: 1 }),
        ("set limit ring changes", Op::SetLimit { limit: Limit::RingChanges, value: 1 }),
        ("set limit txn keys", Op::SetLimit { limit: Limit::TxnKeys, value: 1 }),
        ("set limit txn reply bytes", Op::SetLimit { limit: Limit::TxnReplyBytes, value: 1 }),
        ("set limit txn work", Op::SetLimit { limit: Limit::TxnWork, value: 1 }),
        ("set limit memory bytes", Op::SetLimit { limit: Limit::MemoryBytes, value: 1 }),
        ("cut history", Op::CutHistory { namespace: NamespaceId(300), revision: Revision(301) }),
        ("reclaim memory", Op::ReclaimMemory { bytes: 300 }),
        ("member add, learner", member_add(2, MemberRole::Learner, None)),
        ("member add, voter that replaces", member_add(3, MemberRole::Voter, Some(MemberId(2)))),
        ("member promote", Op::MemberPromote { id: MemberId(300) }),
        (
            "member remove",
            Op::MemberRemove {
                id: MemberId(300),
                by: Remover::Itself,
                remaining: vec![MemberId(301)],
            },
        ),
        ("majority restarted", Op::MajorityRestarted { id: 300, committed: Index(301) }),
        ("old cluster served", Op::OldClusterServed),
        ("member invite", Op::MemberInvite { id: MemberId(300), join: [8; 32] }),
        ("member update", Op::MemberUpdate { id: MemberId(300), peer: "h9:1".into() }),
        ("member register", member_register(1)),
        ("member seen", Op::MemberSeen { id: MemberId(300), index: Index(301) }),
        ("end receives", Op::EndReceives { member: MemberId(300), boot: 301 }),
        ("store writer", Op::Store(StoreOp::BeginWriter { writer: 300, in_use: vec![301] })),
        ("store reached", Op::Store(StoreOp::Reached { member: MemberId(300) })),
        ("store drop", Op::Store(StoreOp::Drop { writer: 300, revision: Revision(301) })),
        (
            "store claim",
            Op::Store(StoreOp::Claim { epoch: 300, mark: Revision(301), was_empty: true }),
        ),
        ("store detach", Op::Store(StoreOp::Detach { accept_loss: true })),
        ("member fork", Op::MemberFork { id: MemberId(300), fork: ForkState::Open }),
    ]
}

fn tree() -> Op {
    let acl = || vec![AclEntry { perms: perms::ALL, scheme: "world".into(), id: "anyone".into() }];
    let (path, data, version) = (|| "/a".into(), || Some([1, 2][..].into()), -1);
    let new = |lasts| {
        TreeChange::Create(NewZnode {
            path: path(),
            data: data(),
            acl: acl(),
            lifetime: lasts,
            is_sequential: true,
        })
    };
    let changes = vec![
        new(ZnodeLifetime::Session),
        new(ZnodeLifetime::Unused(300)),
        TreeChange::Delete { path: path(), version },
        TreeChange::SetData { path: path(), data: None, version },
        TreeChange::SetAcl { path: path(), acl: acl(), version },
        TreeChange::Check { path: path(), version },
    ];
    let identities = vec![("ip".into(), "::1".into())];
    Op::Tree(Box::new(TreeWrite {
        session: SessionId(7),
        connection: Revision(300),
        number: 1,
        identities,
        changes,
    }))
}

fn member_add(id: u64, role: MemberRole, replaces: Option<MemberId>) -> Op {
    let (name, peer) = (format!("n{id}").into(), format!("h{id}:1").into());
    Op::MemberAdd { id: MemberId(id), name, peer, role, replaces, join: [4; 32] }
}

fn member_register(id: u64) -> Op {
    Op::MemberRegister {
        id: MemberId(id),
        storage: [5; 16],
        boots: 3,
        peer: "h8:1".into(),
        reached_at: "10.0.0.8:1".into(),
        clients: vec!["http://h8:2".into(), "http://h8:3".into()],
        ports: vec![2, 300],
        cluster_version: 2,
        release: "0.1".into(),
    }
}

fn member() -> MemberRecord {
    MemberRecord {
        id: MemberId(300),
        name: "n".into(),
        peer: "h:1".into(),
        reached_at: "10.0.0.1:1".into(),
        clients: vec!["http://h:2".into()],
        ports: vec![2],
        role: MemberRole::Removed,
        replaces: Some(MemberId(7)),
        fork: ForkState::Accepted,
        removed_by: Some(Remover::Leader),
        storage: [5; 16],
        boots: 3,
        seen: Index(301),
        cluster_version: 2,
        release: "0.1".into(),
        join: [4; 32],
    }
}

fn batch(txns: Vec<Txn>) -> Batch {
    let origin = Origin { member: MemberId(1), boot: 0x1122_3344_5566_7788, first: 5 };
    Batch { cluster_version: 1, stamp: LogTime(1000), origin, txns, ..Batch::default() }
}

fn record() -> Record {
    let meta = Meta {
        tombstone: false,
        mod_revision: Revision(300),
        index: 1,
        create_revision: Revision(2),
        version: 3,
        owner: SessionId(7),
    };
    Record::new(key("k").as_bytes(), meta, b"t", b"v")
}

fn replies() -> Vec<(&'static str, Reply)> {
    let holder = Holder {
        token: Revision(4),
        session: SessionId(7),
        owner: Box::from(*b"o"),
        since: LogTime(9),
    };
    let name = || -> Box<[u8]> { Box::from(*b"l") };
    let range = RangeReply { records: vec![record()], count: 2, more: true, keys_only: true };
    let grant = v1::LockAcquireReply {
        token: 4,
        session: 7,
        session_token: 2,
        ttl_ms: 1000,
        ..Default::default()
    };
    let held = || Some(holder.clone());
    let ok = |results| Ok(TxnReply { succeeded: true, results });
    let results = vec![
        ("put", ok(vec![OpReply::Put { prev: Some(record()) }, OpReply::Put { prev: None }])),
        ("delete", ok(vec![OpReply::Delete { deleted: 1, prev: vec![record()] }])),
        ("range", ok(vec![OpReply::Range(range)])),
        (
            "txn",
            ok(vec![OpReply::Txn(TxnReply {
                succeeded: false,
                results: vec![OpReply::Compacted],
            })]),
        ),
        (
            "session",
            ok(vec![
                OpReply::SessionCreated { id: SessionId(7), token: 2, ttl_ms: 9 },
                OpReply::SessionEnded,
            ]),
        ),
        ("lock", ok(vec![CallReply::LockAcquire(grant).into()])),
        ("tree", ok(vec![OpReply::Tree(TreeReply::Failed { at: 1, reason: ZnodeError::NoNode })])),
        (
            "consul",
            ok(vec![OpReply::Consul(consul::ConsulReply::Done(vec![consul::Row::Count(300)]))]),
        ),
        ("done", ok(vec![OpReply::Done, OpReply::ResultNotRetained])),
        ("empty key", Err(Rejection::EmptyKey)),
        ("duplicate key", Err(Rejection::DuplicateKey)),
        ("too many ops", Err(Rejection::TooManyOps { ops: 129, max: 128 })),
        ("key not found", Err(Rejection::KeyNotFound)),
        ("compacted", Err(Rejection::Compacted { lowest: Revision(3) })),
        ("future revision", Err(Rejection::FutureRevision { current: Revision(3) })),
        ("session not found", Err(Rejection::SessionNotFound { session: SessionId(7) })),
        ("session exists", Err(Rejection::SessionExists { session: SessionId(7) })),
        ("session expired", Err(Rejection::SessionExpired { session: SessionId(7) })),
        ("quota, waiters", Err(Rejection::Quota { subject: "waiters of one lock", limit: 9 })),
        (
            "quota, session resources",
            Err(Rejection::Quota { subject: "keys, locks and waits of one session", limit: 9 }),
        ),
        (
            "rate limited, session",
            Err(Rejection::RateLimited { subject: "open requests of one session", limit: 9 }),
        ),
        (
            "rate limited, one-shot",
            Err(Rejection::RateLimited { subject: "remembered requests", limit: 9 }),
        ),
        ("mismatch", Err(Rejection::Mismatch)),
        ("held", Err(Rejection::Held { name: name(), holder: holder.clone(), waiters: 1 })),
        (
            "timeout waiting",
            Err(Rejection::TimeoutWaiting { name: name(), waited_ms: 5, holder: held() }),
        ),
        ("cancelled", Err(Rejection::Cancelled { name: name() })),
        ("deadlock", Err(Rejection::Deadlock { name: name(), holder: holder.clone() })),
        (
            "fenced",
            Err(Rejection::Fenced {
                name: name(),
                presented: Revision(3),
                newest: Revision(4),
                holder: held(),
            }),
        ),
        ("not found, session", Err(Rejection::NotFound { subject: "session", name: name() })),
        ("not found, lock", Err(Rejection::NotFound { subject: "lock", name: name() })),
        ("not found, key", Err(Rejection::NotFound { subject: "key", name: name() })),
        ("not found, namespace", Err(Rejection::NotFound { subject: "namespace", name: name() })),
        ("not found, other", Err(Rejection::NotFound { subject: "objects", name: name() })),
        ("invalid", Err(Rejection::Invalid { reason: "so".into() })),
        ("not yet", Err(Rejection::NotYetSupported { cluster_version: 2 })),
        ("member", ok(vec![OpReply::Member(Box::new(member()))])),
        ("not found, member", Err(Rejection::NotFound { subject: "member", name: name() })),
        ("quota, members", Err(Rejection::Quota { subject: "members", limit: 9 })),
        (
            "member exists",
            Err(Rejection::MemberExists {
                id: MemberId(300),
                name: "n".into(),
                peer: "h:1".into(),
                removed: true,
            }),
        ),
        ("member removed", Err(Rejection::MemberRemoved { id: MemberId(300) })),
        ("other storage", Err(Rejection::OtherStorage { id: MemberId(300) })),
        ("rolled back", Err(Rejection::RolledBack { id: MemberId(300), boots: 2, recorded: 3 })),
        (
            "at its position",
            Err(Rejection::At { position: "1.0".into(), reason: Box::new(Rejection::Mismatch) }),
        ),
        ("key conflict", Err(Rejection::KeyConflict { current: record(), value_size: Some(300) })),
    ];
    results
        .into_iter()
        .map(|(label, result)| (label, Reply { revision: Revision(300), replayed: true, result }))
        .collect()
}

fn txns() -> Vec<(&'static str, Txn)> {
    let requires =
        vec![RequireLock { name: Box::from(*b"l"), token: Revision(4), session: SessionId(7) }];
    let whole = Txn {
        principal: "alice".into(),
        proof: Some(LoginProof { since: 5, login: Some(300) }),
        namespace: NamespaceId(3),
        request: Some(RequestId::Uuid([9; 16])),
        requires,
        compares: vec![compare(Relation::Equal, CompareTarget::Version(0))],
        then: vec![Op::Put(put("v"))],
        otherwise: vec![Op::Delete(Delete { span: Span::one(key("k")), prev: false })],
        lookups: Vec::new(),
    };
    let lookup =
        StoreLookup { name: [7; 16], writer: 300, mark: Revision(301), slot: Some([1, 2].into()) };
    let numbered = RequestId::Session { session: SessionId(7), seq: 300, acked_below: 2 };
    let in_series = RequestId::Series { series: 0x0102_0304_0506_0708, seq: 300, acked_below: 2 };
    vec![
        ("whole", whole.clone()),
        ("numbered", Txn { request: Some(numbered), ..whole.clone() }),
        ("looked up", Txn { lookups: vec![lookup], ..whole.clone() }),
        ("in a series", Txn { request: Some(in_series), ..whole }),
        ("empty", Txn::default()),
    ]
}

/// A state machine with data in every snapshot section.
fn everything() -> Machine {
    let mut machine = Machine::new();
    let mut steps: Vec<Txn> = vec![
        Txn::of(Op::Genesis { cluster: 42, issuer: [3; 16], cluster_version: 1 }),
        Txn::of(Op::SessionCreate(session(SessionApi::Native))),
    ];
    let of = |op, request| Txn { principal: "alice".into(), request, ..Txn::of(op) };
    let acquire = |name: &str, owner: &str, wait: Wait| {
        let (name, owner_id, wait) = (name.into(), owner.into(), wait.into());
        v1::LockAcquireRequest { name, session: 300, owner_id, wait, ..Default::default() }.into()
    };
    steps.push(of(acquire("l", "", Wait::None), Some(RequestId::Uuid([1; 16]))));
    steps.push(of(acquire("l", "o", Wait::Ms(500)), Some(RequestId::Uuid([2; 16]))));
    steps.push(of(acquire("l", "p", Wait::Forever), None));
    let put = |value| Op::Put(Put { session: SessionId(300), keep_session: false, ..put(value) });
    let numbered = |seq| Some(RequestId::Session { session: SessionId(300), seq, acked_below: 1 });
    steps.push(of(put("v1"), numbered(1)));
    steps.push(of(put("v2"), numbered(2)));
    steps.push(of(acquire("m", "", Wait::None), None));
    let release =
        v1::LockReleaseRequest { name: "m".into(), session: 300, token: 6, ..Default::default() };
    steps.push(of(release.into(), None));
    steps.push(of(
        Op::SessionCheckpoint { session: SessionId(300), token: 2, remaining_ms: Some(100) },
        None,
    ));
    steps.push(of(Op::Compact { revision: 4 }, None));
    steps.push(of(Op::Delete(Delete { span: Span::one(key("k")), prev: false }), None));
    let at = Position { index: Index(1), term: Term(1) };
    let mut out = ApplyOutput::default();
    machine.apply(at, batch(steps), &mut out).unwrap();
    let refused: Vec<_> = out.replies.iter().filter(|(_, reply)| reply.result.is_err()).collect();
    assert!(refused.is_empty(), "{refused:?}");
    machine
}

/// Like `everything`, with a member table, which earlier releases did not have.
fn with_members() -> Machine {
    let mut machine = everything();
    let ops = [
        member_add(1, MemberRole::Voter, None),
        member_register(1),
        member_add(2, MemberRole::Learner, None),
        member_add(3, MemberRole::Voter, Some(MemberId(2))),
        Op::MemberSeen { id: MemberId(1), index: Index(300) },
        Op::remove_member(MemberId(2)),
    ];
    let at = Position { index: Index(2), term: Term(1) };
    let mut out = ApplyOutput::default();
    machine.apply(at, batch(ops.into_iter().map(Txn::of).collect()), &mut out).unwrap();
    let refused: Vec<_> = out.replies.iter().filter(|(_, reply)| reply.result.is_err()).collect();
    assert!(refused.is_empty(), "{refused:?}");
    machine
}

/// Like `everything`, with requests in a series.
fn with_series() -> Machine {
    let mut machine = everything();
    let in_series = |seq| Some(RequestId::Series { series: 9, seq, acked_below: 2 });
    let txn = |seq| Txn { request: in_series(seq), ..Txn::of(Op::Put(put("v3"))) };
    let at = Position { index: Index(2), term: Term(1) };
    machine.apply(at, batch(vec![txn(2), txn(3)]), &mut ApplyOutput::default()).unwrap();
    machine
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

#[test]
fn golden_bytes() {
    let mut lines: Vec<(String, String)> = Vec::new();
    for (label, op) in ops() {
        let batch = batch(vec![Txn::of(op)]);
        let bytes = batch.encode();
        assert_eq!(Batch::decode(&bytes).unwrap(), batch);
        lines.push((format!("batch of {label}"), hex(&bytes)));
    }
    for (label, txn) in txns() {
        let mut bytes = Vec::new();
        txn.encode(&mut bytes);
        lines.push((format!("transaction, {label}"), hex(&bytes)));
        lines.push((format!("digest, {label}"), hex(&txn.digest())));
    }
    for (label, reply) in replies() {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        assert_eq!(Reply::decode(&bytes).unwrap(), reply);
        lines.push((format!("reply, {label}"), hex(&bytes)));
    }
    let mut machine = everything();
    lines.push(("checksum".into(), hex(&machine.checksum().to_le_bytes())));
    for (n, block) in snapshot(&mut machine, 1 << 20).iter().enumerate() {
        lines.push((format!("snapshot block {n}"), hex(block)));
    }
    let blocks = snapshot(&mut crate::consul::Store::populated().machine, 1 << 20);
    lines.push(("snapshot of what Consul's clients share".into(), hex(&blocks.concat())));
    let mut machine = with_members();
    lines.push(("checksum with members".into(), hex(&machine.checksum().to_le_bytes())));
    let blocks = snapshot(&mut machine, 1 << 20);
    let members = blocks.iter().find(|block| block[1] == 12).unwrap();
    lines.push(("snapshot block of members".into(), hex(members)));
    for block in snapshot(&mut with_series(), 1 << 20).iter().filter(|block| block[1] >= 14) {
        lines.push((format!("snapshot block of series, section {}", block[1]), hex(block)));
    }
    compare_with_file("golden.txt", &lines);
}

pub(crate) fn compare_with_file(name: &str, lines: &[(String, String)]) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it").join(name);
    let mut text = std::fs::read_to_string(&file).unwrap_or_default();
    let known: BTreeMap<String, String> = text
        .lines()
        .filter_map(|l| l.split_once(": "))
        .map(|(a, b)| (a.to_string(), b.to_string()))
        .collect();
    for (label, bytes) in lines {
        match known.get(label) {
            Some(before) => {
                assert_eq!(
                    bytes, before,
                    "the stored bytes of `{label}` have changed: old logs cannot be read"
                )
            }
            None if std::env::var_os("UPDATE").is_some() => text += &format!("{label}: {bytes}\n"),
            None => panic!("`{label}` has no golden bytes yet: {bytes}"),
        }
    }
    assert_eq!(
        known.keys().filter(|k| lines.iter().all(|(label, _)| label != *k)).count(),
        0,
        "nothing stored is forgotten"
    );
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&file, text).unwrap();
    }
}

#[test]
fn a_snapshot_of_everything_loads() {
    let mut machine = everything();
    let blocks = snapshot(&mut machine, 10);
    let sections: std::collections::BTreeSet<u8> = blocks.iter().map(|b| b[1]).collect();
    assert_eq!(sections.len(), 12, "each section is there");
    let mut loaded = load(&blocks);
    assert_eq!(snapshot(&mut loaded, 10), blocks);
    assert_eq!(loaded.session(SessionId(300)), machine.session(SessionId(300)));
    assert_eq!(loaded.lock(NamespaceId(0), b"l"), machine.lock(NamespaceId(0), b"l"));
    assert_eq!((loaded.cluster(), loaded.issuer()), (42, [3; 16]));
    assert_eq!(loaded.next_deadline(0), Some(LogTime(1500)));
}

/// A data directory from before the member table existed has no members block, and a state without
/// members still writes none.
#[test]
fn a_snapshot_with_members_loads() {
    let mut machine = with_members();
    let blocks = snapshot(&mut machine, 10);
    let sections: Vec<u8> = blocks.iter().map(|b| b[1]).collect();
    assert_eq!(sections.iter().filter(|s| **s == 12).count(), 1);
    assert_eq!(sections[sections.len() - 2..], [12, 11], "the members come before the end");
    let mut loaded = load(&blocks);
    assert_eq!(snapshot(&mut loaded, 10), blocks);
    assert!(loaded.members().eq(machine.members()));
    assert_eq!((loaded.members_version(), loaded.members().count()), (5, 3));
    assert_eq!(loaded.memory(), machine.memory());
    let empty = load(&snapshot(&mut everything(), 10));
    assert_eq!((empty.members_version(), empty.members().count()), (0, 0));
}

#[test]
fn unknown_numbers_are_named() {
    let check = |entry: &[u8], expected: &str| {
        let mut machine = Machine::new();
        let at = Position { index: Index(8), term: Term(1) };
        let fault = machine.apply_encoded(at, entry, &mut ApplyOutput::default()).unwrap_err();
        assert_eq!(fault.to_string(), expected);
        assert_eq!(machine.position(), Position::default(), "nothing was applied");
    };
    let mut bytes = batch(vec![Txn::of(Op::Compact { revision: 5 })]).encode();
    let offset = bytes.len() - 3;
    assert_eq!(bytes[offset], 5, "the number of the operation");
    bytes[offset] = 99;
    check(
        &bytes,
        "entry 8 has operation 99, which this release does not know: run a newer release",
    );
    bytes[0] = 2;
    check(&bytes, "entry 8 has a batch 2, which this release does not know: run a newer release");
    check(&[], "entry 8 cannot be read: the bytes end inside a batch");
    let newer = Batch { cluster_version: CLUSTER_VERSION + 1, ..batch(Vec::new()) };
    check(
        &newer.encode(),
        "entry 8 has cluster version 4, but this release supports only up to 3: run a newer \
         release",
    );
}

#[test]
fn deep_nesting_is_refused_before_it_is_proposed() {
    let nest = |depth| {
        (1..depth).fold(Op::Compact { revision: 1 }, |op, _| {
            Op::Txn(Box::new(SubTxn {
                compares: Vec::new(),
                then: vec![op],
                otherwise: Vec::new(),
            }))
        })
    };
    let machine = Machine::new();
    let bearable = Txn::of(nest(MAX_DEPTH));
    machine.admit(&bearable).unwrap();
    assert_eq!(Batch::decode(&batch(vec![bearable.clone()]).encode()).unwrap().txns[0], bearable);
    assert!(machine.admit(&Txn::of(nest(MAX_DEPTH + 1))).is_err());
    assert!(Batch::decode(&batch(vec![Txn::of(nest(1_000))]).encode()).is_err());
}

#[test]
fn a_false_length_allocates_no_memory() {
    let mut bytes = batch(Vec::new()).encode();
    let end = bytes.len() - 1;
    bytes.splice(end.., [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]);
    assert_eq!(Batch::decode(&bytes), Err(DecodeError::Truncated { subject: "a batch" }));
}

fn samples() -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> =
        ops().into_iter().map(|(_, op)| batch(vec![Txn::of(op)]).encode()).collect();
    all.extend(txns().into_iter().map(|(_, txn)| batch(vec![txn.clone(), txn]).encode()));
    all.extend(replies().into_iter().map(|(_, reply)| {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        bytes
    }));
    all
}

/// Tries to decode the bytes as each stored type. A decoded value must encode to the same length
/// and decode to the same value; only the order of a message's fields may differ.
fn read_as_everything(bytes: &[u8]) -> Result<(), TestCaseError> {
    if let Ok(batch) = Batch::decode(bytes) {
        let again = batch.encode();
        prop_assert_eq!(again.len(), bytes.len());
        prop_assert_eq!(Batch::decode(&again), Ok(batch));
    }
    if let Ok(reply) = Reply::decode(bytes) {
        let mut again = Vec::new();
        reply.encode(&mut again);
        prop_assert_eq!(again.len(), bytes.len());
        prop_assert_eq!(Reply::decode(&again), Ok(reply));
    }
    let mut loader = SnapshotLoader::new();
    if loader.push(bytes).is_ok() {
        drop(loader.finish());
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        read_as_everything(&bytes)?;
    }

    #[test]
    fn altered_bytes_never_panic(
        sample in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<prop::sample::Index>(),
    ) {
        let samples = samples();
        let mut bytes = samples[sample.index(samples.len())].clone();
        for (offset, to) in changes {
            let offset = offset.index(bytes.len());
            bytes[offset] = to;
        }
        read_as_everything(&bytes)?;
        read_as_everything(&bytes[..cut.index(bytes.len())])?;
    }

    #[test]
    fn altered_blocks_never_panic(
        block in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        // Corrupt a single snapshot block: the loader must validate each block without relying on
        // the file's checksum.
        let mut blocks = snapshot(&mut with_members(), 60);
        let block = block.index(blocks.len());
        for (offset, to) in changes {
            let offset = offset.index(blocks[block].len());
            blocks[block][offset] = to;
        }
        let mut loader = SnapshotLoader::new();
        for block in &blocks {
            if loader.push(block).is_err() {
                return Ok(());
            }
        }
        drop(loader.finish());
    }
}
