//! Tests of the Consul API's rules that would take too long through a client.
//! `tests/protocols/consul` compares the API with Consul itself.

use crate::script::{load, snapshot};
use tenure_machine::consul::{self, *};
use tenure_machine::{
    ApplyOutput, Batch, CLUSTER_VERSION, Health, Index, LogTime, Machine, NamespaceId, OpReply,
    Position, Rejection, Revision, Term, Txn, v1,
};

const MINUTE: u64 = 60_000;

pub(crate) struct Store {
    pub(crate) machine: Machine,
    term: u64,
    stamp: u64,
}

impl Store {
    fn new() -> Self {
        Self { machine: Machine::new(), term: 1, stamp: 0 }
    }

    fn apply(&mut self, op: Option<tenure_machine::Op>) -> Option<Result<OpReply, Rejection>> {
        let at =
            Position { index: Index(self.machine.position().index.0 + 1), term: Term(self.term) };
        let txns = op.into_iter().map(Txn::of).collect();
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp: LogTime(self.stamp),
            txns,
            ..Batch::default()
        };
        let mut applied = ApplyOutput::default();
        self.machine.apply(at, batch, &mut applied).unwrap();
        applied.replies.pop().map(|(_, reply)| reply.result.map(|mut txn| txn.results.remove(0)))
    }

    /// Applies a write, and returns whether its precondition was met.
    fn write(&mut self, op: ConsulOp) -> bool {
        self.apply(Some(tenure_machine::Op::Consul(ConsulWrite::of(op)))).unwrap().unwrap()
            != OpReply::Consul(consul::ConsulReply::PreconditionFailed)
    }

    fn pass(&mut self, ms: u64) {
        self.stamp += ms;
        self.apply(None);
    }

    fn status(&self) -> Option<Health> {
        self.machine.catalog_check("n", "c").map(|check| check.result.status)
    }

    /// A store with an object of every kind: a held key, a tombstone, a delay, a service, an event.
    pub(crate) fn populated() -> Self {
        let mut store = Self::new();
        ops().into_iter().for_each(|op| assert!(store.write(op)));
        store
    }
}

pub(crate) fn id(number: u8) -> Uuid {
    Uuid { bytes: [number; 16] }
}

pub(crate) fn key(verb: KeyVerb, name: &str, session: u8) -> ConsulOp {
    ConsulOp::Key(KeyOp {
        value: [7].into(),
        flags: 3,
        session: Some(id(session)),
        ..KeyOp::new(verb, name)
    })
}

pub(crate) fn session(number: u8, checks: &[&str]) -> ConsulOp {
    ConsulOp::SessionCreate(ConsulSession {
        id: id(number),
        name: "s".into(),
        node: "n".into(),
        lock_delay_ns: 15_000_000_000,
        deletes: false,
        ttl_ms: 0,
        checks: checks.iter().map(|check| (*check).into()).collect(),
        details: "".into(),
        created: Revision(0),
    })
}

fn agent(request: AgentOp) -> ConsulOp {
    ConsulOp::Agent { node: "n".into(), request }
}

fn result(status: Health, output: &str) -> CheckResult {
    CheckResult { status, output: output.into() }
}

fn beat(output: &str) -> ConsulOp {
    agent(AgentOp::Heartbeat { check: "c".into(), result: result(Health::Passing, output) })
}

pub(crate) fn attach() -> ConsulOp {
    let spec = NodeSpec { name: "n".into(), address: "10.0.0.1".into(), ..NodeSpec::default() };
    let listeners = vec![("10.0.0.1".into(), 8500)];
    let agent = Agent { session: id(9), is_member: false, remove_after_ms: 60 * MINUTE, listeners };
    ConsulOp::Attach { spec, agent, port: 0 }
}

/// Operations for a store in which session 1 holds the key `held` and depends on the check `c`, and
/// session 2 has just lost the key `delayed`.
pub(crate) fn ops() -> Vec<ConsulOp> {
    let spec = ServiceSpec {
        id: "w".into(),
        name: "Web".into(),
        port: 80,
        weights: (1, 1),
        ..ServiceSpec::default()
    };
    let (runner, deregister_after_ms) = (CheckRunner::Ttl(10 * MINUTE), 5 * MINUTE);
    let check = CheckSpec {
        id: "c".into(),
        service: "w".into(),
        runner,
        deregister_after_ms,
        ..CheckSpec::default()
    };
    let none = Box::<str>::default;
    let (name, payload, fired) = ("e".into(), [1].into(), Revision(0));
    vec![
        attach(),
        agent(AgentOp::AddService {
            spec,
            checks: vec![(check, result(Health::Critical, ""))],
            replaces: false,
        }),
        beat("first"),
        session(1, &[SERF_CHECK, "c"]),
        session(2, &[]),
        session(3, &[]),
        key(KeyVerb::Lock, "held", 1),
        key(KeyVerb::Lock, "delayed", 2),
        ConsulOp::SessionDestroy(id(2)),
        key(KeyVerb::Set, "gone", 0),
        key(KeyVerb::Delete, "gone", 0),
        ConsulOp::Fire(Event {
            id: id(5),
            name,
            payload,
            node_filter: none(),
            service_filter: none(),
            tag_filter: none(),
            fired,
        }),
    ]
}

#[test]
fn a_lock_delay_survives_a_snapshot_and_ends_in_log_time() {
    let mut store = Store::populated();
    let loaded = load(&snapshot(&mut store.machine, 10));
    assert_eq!(
        (loaded.memory().used, loaded.services_ignoring_case("wEB")),
        (store.machine.memory().used, store.machine.services_ignoring_case("web"))
    );
    store.machine = loaded;
    store.pass(14_999);
    assert!(!store.write(key(KeyVerb::Lock, "delayed", 3)));
    store.pass(1);
    assert!(store.write(key(KeyVerb::Lock, "delayed", 3)));
    assert_eq!(store.machine.consul_key("delayed").unwrap().lock_index, 2);
}

#[test]
fn a_restore_ends_the_sessions_of_agents_and_clients() {
    let mut store = Store::populated();
    store.machine.restore(Revision(1 << 20), None).unwrap();
    store.machine = load(&snapshot(&mut store.machine, 10));
    let held = store.machine.consul_key("held").unwrap();
    assert_eq!(
        (store.machine.counts().sessions, held.holder, held.modified),
        (0, None, Revision(1 << 20))
    );
    assert!(store.write(attach()) && store.write(session(4, &[SERF_CHECK, "c"])));
    assert!(!store.write(key(KeyVerb::Lock, "held", 4)), "the lock delay applies");
    store.pass(15_000);
    assert!(store.write(key(KeyVerb::Lock, "held", 4)));
}

#[test]
fn numbers_grow_if_an_older_backup_is_restored_before_a_newer_one() {
    let lock_index_after = |saved_ms: u64, restored_ms: u64| {
        let mut store = Store::populated();
        let at = Position { index: Index(100), term: Term(1) };
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            wall: tenure_machine::WallTime(saved_ms),
            ..Batch::default()
        };
        store.machine.apply(at, batch, &mut ApplyOutput::default()).unwrap();
        store.machine.restore(tenure_machine::revision_at(restored_ms), None).unwrap();
        store.machine.consul_key("held").unwrap().lock_index
    };
    let now = 1_800_000_000_000;
    assert!(
        lock_index_after(now - 60 * MINUTE, now) < lock_index_after(now - MINUTE, now + MINUTE)
    );
}

/// `PUT /v1/snapshot` must not write the name of an earlier leader into the key of the current one.
#[test]
fn restoring_a_key_leaves_a_locked_one_alone_and_keeps_the_lock_index() {
    let mut store = Store::populated();
    let before = store.machine.consul_key("held").cloned();
    for name in ["held", "delayed"] {
        assert!(store.write(ConsulOp::Key(KeyOp {
            value: [1].into(),
            ..KeyOp::new(KeyVerb::SetFree, name)
        })));
    }
    assert_eq!(store.machine.consul_key("held").cloned(), before);
    let free = store.machine.consul_key("delayed").unwrap();
    assert_eq!((&free.value[..], free.lock_index), (&[1][..], 1));
}

#[test]
fn a_missed_heartbeat_ends_sessions_and_later_the_service() {
    let mut store = Store::populated();
    store.pass(10 * MINUTE);
    assert_eq!(
        (store.status(), store.machine.consul_key("held").unwrap().holder),
        (Some(Health::Critical), None)
    );
    assert!(
        store.machine.consul_session(id(1)).is_none()
            && store.machine.consul_session(id(3)).is_some()
    );
    store.pass(5 * MINUTE);
    assert_eq!((store.status(), store.machine.service_entries("Web").count()), (None, 0));
}

#[test]
fn a_new_leader_grants_the_whole_ttl_once() {
    let mut store = Store::populated();
    store.pass(9 * MINUTE);
    store.term = 2;
    store.write(attach());
    store.pass(10 * MINUTE - 1);
    assert_eq!(store.status(), Some(Health::Passing));
    store.pass(1);
    assert_eq!(store.status(), Some(Health::Critical));
}

#[test]
fn an_output_change_alone_takes_a_revision_every_five_minutes() {
    let mut store = Store::populated();
    let before = store.machine.revision();
    store.pass(5 * MINUTE - 1);
    store.write(beat("second"));
    assert_eq!(store.machine.revision(), before);
    store.pass(1);
    store.write(beat("third"));
    assert_eq!(&*store.machine.catalog_check("n", "c").unwrap().result.output, "third");
}

#[test]
fn a_node_whose_agent_is_gone_fails_at_once_and_leaves_later() {
    let mut store = Store::populated();
    store.apply(Some(tenure_machine::Op::SessionEnd { session: id(9).session(), token: None }));
    assert_eq!(
        store.machine.instance(NamespaceId::DEFAULT, "Web", "w").unwrap().health(),
        Health::Critical
    );
    assert!(
        store.machine.consul_session(id(1)).is_none()
            && store.machine.consul_session(id(3)).is_some()
    );
    store.pass(60 * MINUTE);
    assert!(
        store.machine.node_entries(None).next().is_none()
            && store.machine.consul_session(id(3)).is_none()
    );
}

#[test]
fn an_agent_that_is_gone_has_no_ports_and_its_probes_do_not_pass() {
    let mut store = Store::new();
    let check = CheckSpec { id: "c".into(), runner: CheckRunner::Agent, ..CheckSpec::default() };
    store.write(attach());
    let add = agent(AgentOp::AddCheck((check, result(Health::Passing, ""))));
    store.write(add.clone());
    let ports = |store: &Store, only| store.machine.agent_listeners(only).count();
    assert_eq!(
        [None, Some("10.0.0.1"), Some("10.0.0.0")].map(|only| ports(&store, only)),
        [1, 1, 0]
    );
    store.apply(Some(tenure_machine::Op::SessionEnd { session: id(9).session(), token: None }));
    assert_eq!((store.status(), ports(&store, None)), (Some(Health::Warning), 0));
    store.write(agent(AgentOp::RemoveCheck("c".into())));
    store.write(add);
    assert_eq!(store.status(), Some(Health::Warning), "a new check cannot run either");
}

#[test]
fn an_expired_tombstone_is_recorded_without_a_revision() {
    let mut store = Store::new();
    store.write(key(KeyVerb::Set, "k", 0));
    store.write(key(KeyVerb::Delete, "k", 0));
    let deleted = store.machine.revision();
    store.pass(61 * MINUTE);
    assert!(store.machine.consul_key("k").is_none());
    assert_eq!(
        (store.machine.table_index(TableIndex::REAPED_TOMBSTONES), store.machine.revision()),
        (deleted.0, deleted)
    );
}

#[test]
fn a_refused_transaction_restores_the_sessions_that_it_ended() {
    let mut store = Store::populated();
    let before = (store.machine.revision(), store.machine.memory().used, store.machine.checksum());
    let remove = ConsulOp::Node {
        verb: CatalogVerb::Delete(None),
        spec: NodeSpec { name: "N".into(), ..NodeSpec::default() },
    };
    let ops = vec![remove, key(KeyVerb::Get, "gone", 0), key(KeyVerb::CheckSession, "held", 1)];
    let refused =
        store.apply(Some(tenure_machine::Op::Consul(ConsulWrite { ops, is_txn: true }))).unwrap();
    let Err(Rejection::Refused(refusal)) = refused else { panic!("{refused:?}") };
    assert_eq!(refusal.facts.iter().map(|(index, _)| &**index).collect::<Vec<_>>(), ["1", "2"]);
    assert_eq!(
        (store.machine.revision(), store.machine.memory().used, store.machine.checksum()),
        before
    );
    assert_eq!(store.machine.sessions_of_node("n").count(), 2);
}

#[test]
fn the_registry_cannot_change_its_copy_of_a_service() {
    let mut store = Store::populated();
    let deregister = v1::ServiceDeregisterRequest {
        service: "Web".into(),
        instance: "w".into(),
        ..Default::default()
    };
    assert!(
        store
            .apply(Some(deregister.into()))
            .unwrap()
            .unwrap_err()
            .to_string()
            .contains("Consul's API")
    );
    assert_eq!(store.machine.service_entries("Web").count(), 1);
}

#[test]
fn keys_that_fill_the_memory_leave_enough_for_a_lock() {
    use tenure_machine::{Limit, Op};
    let mut store = Store::new();
    store.apply(Some(Op::SetLimit { limit: Limit::MemoryBytes, value: 100_000 }));
    assert!(store.write(attach()));
    let set = |name: &str| ConsulOp::Key(KeyOp::new(KeyVerb::Set, name));
    let is_refused = (0..1_000).any(|n| {
        store.apply(Some(Op::Consul(ConsulWrite::of(set(&n.to_string()))))).unwrap().is_err()
    });
    assert!(is_refused && store.machine.memory().lasting() <= 88_000);
    for op in [session(1, &[]), key(KeyVerb::Lock, "leader", 1), set("0")] {
        assert!(store.write(op));
    }
}

#[test]
fn expiry_keeps_a_full_state_within_the_memory_limit() {
    use tenure_machine::{Limit, Op};
    const LIMIT: u64 = 400_000;
    fn check(id: &str, runner: CheckRunner, output: &str) -> (CheckSpec, CheckResult) {
        (
            CheckSpec { id: id.into(), runner, ..CheckSpec::default() },
            result(Health::Passing, output),
        )
    }
    fn service(n: u32, check: Option<(CheckSpec, CheckResult)>) -> ConsulOp {
        let spec =
            ServiceSpec { id: n.to_string().into(), name: "w".into(), ..ServiceSpec::default() };
        let checks =
            check.map(|(check, result)| (CheckSpec { service: spec.id.clone(), ..check }, result));
        agent(AgentOp::AddService { spec, checks: Vec::from_iter(checks), replaces: false })
    }
    let fillers: [fn(u32) -> ConsulOp; 6] = [
        |n| key(KeyVerb::Lock, &n.to_string(), 1),
        |n| key(KeyVerb::Lock, &format!("{n:>5000}"), 1),
        |n| ConsulOp::Key(KeyOp { ttl_ms: MINUTE, ..KeyOp::new(KeyVerb::Set, &n.to_string()) }),
        |n| service(n, None),
        |n| service(n, Some(check(&n.to_string(), CheckRunner::Ttl(MINUTE), ""))),
        |n| service(n, Some(check(&n.to_string(), CheckRunner::Agent, ""))),
    ];
    for (number, filler) in fillers.into_iter().enumerate() {
        let mut store = Store::new();
        store.apply(Some(Op::SetLimit { limit: Limit::MemoryBytes, value: LIMIT }));
        let of_node =
            agent(AgentOp::AddCheck(check(&"c".repeat(500), CheckRunner::Ttl(MINUTE), "")));
        assert!(
            [attach(), of_node, session(1, &[SERF_CHECK])].into_iter().all(|op| store.write(op))
        );
        assert!(
            (0..10_000).any(|n| store
                .apply(Some(Op::Consul(ConsulWrite::of(filler(n)))))
                .unwrap()
                .is_err())
        );
        let full = store.machine.memory().lasting();
        assert!(full > LIMIT * 85 / 100, "{number}: {full}");
        for ends_agent in [false, true] {
            store.stamp += MINUTE;
            store.apply(
                ends_agent.then(|| Op::SessionEnd { session: id(9).session(), token: None }),
            );
            let now = store.machine.memory().lasting();
            assert!(now <= full + LIMIT / 50, "{number}: {full} bytes have grown to {now}");
        }
    }
}

#[test]
fn checks_leave_the_last_memory_to_locks() {
    let mut store = Store::populated();
    assert!(store.write(ConsulOp::Key(KeyOp {
        value: vec![0; 100_000].into(),
        ..KeyOp::new(KeyVerb::Set, "large")
    })));
    let used = store.machine.memory().lasting();
    store.apply(Some(tenure_machine::Op::SetLimit {
        limit: tenure_machine::Limit::MemoryBytes,
        value: used * 100 / 90,
    }));
    let text = "x".repeat(2_000);
    assert!(store.write(agent(AgentOp::Heartbeat {
        check: "c".into(),
        result: result(Health::Warning, &text)
    })));
    assert_eq!(store.status(), Some(Health::Warning));
    let maintenance =
        agent(AgentOp::Maintenance { service: "w".into(), reason: Some(text.into()) });
    assert!(
        store
            .apply(Some(tenure_machine::Op::Consul(ConsulWrite::of(maintenance))))
            .unwrap()
            .is_err()
    );
    assert!(store.write(session(4, &[])));
    assert!(store.write(ConsulOp::Key(KeyOp::new(KeyVerb::Set, "semaphore/.lock"))));
}
