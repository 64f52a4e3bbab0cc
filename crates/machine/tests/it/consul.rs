//! Tests of the Consul API's rules that would take too long through a client. `tests/consul`
//! compares the API with Consul itself.

use crate::script::{load, snapshot};
use tenure_machine::consul::{self, *};
use tenure_machine::{
    ApplyOutput, BEHAVIOUR, Batch, Health, Index, LogTime, Machine, NamespaceId, OpReply, Position, Rejection,
    Revision, Term, Txn, v1,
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
        let at = Position { index: Index(self.machine.position().index.0 + 1), term: Term(self.term) };
        let txns = op.into_iter().map(Txn::of).collect();
        let batch = Batch { behaviour: BEHAVIOUR, stamp: LogTime(self.stamp), txns, ..Batch::default() };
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

fn id(number: u8) -> Uuid {
    Uuid { bytes: [number; 16] }
}

fn key(verb: KeyVerb, name: &str, session: u8) -> ConsulOp {
    ConsulOp::Key(KeyOp { value: [7].into(), flags: 3, session: Some(id(session)), ..KeyOp::new(verb, name) })
}

fn session(number: u8, checks: &[&str]) -> ConsulOp {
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

fn attach() -> ConsulOp {
    let spec = NodeSpec { name: "n".into(), address: "10.0.0.1".into(), ..NodeSpec::default() };
    ConsulOp::Attach { spec, agent: Agent { session: id(9), is_member: false, remove_after_ms: 60 * MINUTE }, port: 0 }
}

/// Operations for a store in which session 1 holds the key `held` and depends on the check `c`, and
/// session 2 has just lost the key `delayed`.
pub(crate) fn ops() -> Vec<ConsulOp> {
    let spec = ServiceSpec { id: "w".into(), name: "Web".into(), port: 80, weights: (1, 1), ..ServiceSpec::default() };
    let (runner, deregister_after_ms) = (CheckRunner::Ttl(10 * MINUTE), 5 * MINUTE);
    let check = CheckSpec { id: "c".into(), service: "w".into(), runner, deregister_after_ms, ..CheckSpec::default() };
    let none = Box::<str>::default;
    let (name, payload, fired) = ("e".into(), [1].into(), Revision(0));
    vec![
        attach(),
        agent(AgentOp::AddService { spec, checks: vec![(check, result(Health::Critical, ""))], replaces: false }),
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
fn a_missed_heartbeat_ends_sessions_and_later_the_service() {
    let mut store = Store::populated();
    store.pass(10 * MINUTE);
    assert_eq!((store.status(), store.machine.consul_key("held").unwrap().holder), (Some(Health::Critical), None));
    assert!(store.machine.consul_session(id(1)).is_none() && store.machine.consul_session(id(3)).is_some());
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
    assert_eq!(store.machine.instance(NamespaceId::DEFAULT, "Web", "w").unwrap().health(), Health::Critical);
    assert!(store.machine.consul_session(id(1)).is_none() && store.machine.consul_session(id(3)).is_some());
    store.pass(60 * MINUTE);
    assert!(store.machine.node_entries(None).is_empty() && store.machine.consul_session(id(3)).is_none());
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
    let remove =
        ConsulOp::Node { verb: CatalogVerb::Delete(None), spec: NodeSpec { name: "N".into(), ..NodeSpec::default() } };
    let ops = vec![remove, key(KeyVerb::Get, "gone", 0), key(KeyVerb::CheckSession, "held", 1)];
    let refused = store.apply(Some(tenure_machine::Op::Consul(ConsulWrite { ops, is_txn: true }))).unwrap();
    let Err(Rejection::Refused(refusal)) = refused else { panic!("{refused:?}") };
    assert_eq!(refusal.facts.iter().map(|(index, _)| &**index).collect::<Vec<_>>(), ["1", "2"]);
    assert_eq!((store.machine.revision(), store.machine.memory().used, store.machine.checksum()), before);
    assert_eq!(store.machine.sessions_of_node("n").count(), 2);
}

#[test]
fn the_registry_cannot_change_its_copy_of_a_service() {
    let mut store = Store::populated();
    let deregister = v1::ServiceDeregisterRequest { service: "Web".into(), instance: "w".into(), ..Default::default() };
    assert!(store.apply(Some(deregister.into())).unwrap().unwrap_err().to_string().contains("Consul's API"));
    assert_eq!(store.machine.service_entries("Web").count(), 1);
}
