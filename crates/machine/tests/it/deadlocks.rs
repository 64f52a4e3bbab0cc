//! Checks deadlock detection against a wait-for graph that is rebuilt from scratch each time: no
//! deadlock remains, and no caller is refused unless there is a deadlock.

use std::collections::{BTreeMap, BTreeSet};

use crate::script;
use tenure_machine::*;

const SESSION: SessionId = SessionId(7);
const OWNERS: u64 = 10;
const LOCKS: u64 = 6;

/// The wait-for graph: for each owner, the owners that it waits for.
type Graph = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

struct World {
    machine: Machine,
    random: u64,
    index: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self { machine: Machine::new(), random: seed, index: 0 };
        world.run(Op::RaiseVersion { to: CLUSTER_VERSION });
        let (face, on_expire) = (SessionApi::Native, OnExpire::Delete);
        let (name, metadata, secret) = ("".into(), Vec::new(), None);
        world.run(Op::SessionCreate(SessionCreate {
            id: SESSION,
            api: face,
            ttl_ms: 10_000,
            on_expire,
            name,
            metadata,
            secret,
        }));
        world
    }

    fn below(&mut self, n: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % n
    }

    /// Runs an operation, and returns its reply, or `None` if it waits.
    fn run(&mut self, op: impl Into<Op>) -> Option<Result<TxnReply, Rejection>> {
        self.index += 1;
        let origin = Origin { member: MemberId(1), boot: 1, first: self.index };
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            origin,
            txns: vec![Txn::of(op.into())],
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        self.machine
            .apply(Position { index: Index(self.index), term: Term(1) }, batch, &mut out)
            .unwrap();
        let own = out.replies.into_iter().find(|(ticket, _)| ticket.number == self.index);
        own.map(|(_, reply)| reply.result)
    }

    fn locks(&self) -> Vec<LockInfo> {
        let names = (0..LOCKS).map(|n| format!("l{n}"));
        names.filter_map(|name| self.machine.lock(NamespaceId::DEFAULT, name.as_bytes())).collect()
    }

    fn graph(&self) -> Graph {
        let mut graph = Graph::new();
        for lock in self.locks() {
            for (position, waiter) in lock.waiters.iter().enumerate() {
                let blockers = blockers(&lock, position, &waiter.owner, waiter.mode);
                graph.entry(waiter.owner.to_vec()).or_default().extend(blockers);
            }
        }
        graph
    }

    fn step(&mut self) {
        let (owner, name) =
            (format!("o{}", self.below(OWNERS)).into_bytes(), format!("l{}", self.below(LOCKS)));
        let lock = self.machine.lock(NamespaceId::DEFAULT, name.as_bytes());
        if self.below(4) == 0 {
            let Some(hold) = lock.and_then(|lock| lock.holds.first().cloned()) else { return };
            let Holder { token, owner, .. } = hold.holder;
            let owner_id = String::from_utf8(owner.into()).unwrap();
            let (session, token) = (SESSION.0, token.0);
            self.run(v1::LockReleaseRequest {
                name,
                session,
                token,
                owner_id,
                ..Default::default()
            });
            return;
        }
        let mode = if self.below(3) == 0 { HoldMode::Shared } else { HoldMode::Exclusive };
        let mut graph = self.graph();
        if let Some(lock) = &lock {
            let blockers = blockers(lock, lock.waiters.len(), &owner, mode);
            graph.entry(owner.clone()).or_default().extend(blockers);
        }
        let closes = reaches(&graph, &owner, &owner);
        let ask = v1::LockAcquireRequest {
            name,
            mode: if mode == HoldMode::Shared { v1::LockMode::Shared.into() } else { 0 },
            session: SESSION.0,
            owner_id: String::from_utf8(owner).unwrap(),
            wait: Wait::Forever.into(),
            ..Default::default()
        };
        match self.run(ask) {
            None => assert!(!closes, "a circle stands: {graph:?}"),
            Some(Err(error)) if error.to_string().contains("would never end") => {
                assert!(closes, "{error}: {graph:?}")
            }
            Some(_) => {}
        }
    }
}

/// The owners that a waiter at this position waits for: the waiters ahead of it, and the holders
/// that conflict with it.
fn blockers(lock: &LockInfo, position: usize, owner: &[u8], mode: HoldMode) -> BTreeSet<Vec<u8>> {
    let ahead = lock.waiters[..position].iter().map(|waiter| waiter.owner.to_vec());
    let in_the_way = |hold: &&HoldInfo| (hold.mode, mode) != (HoldMode::Shared, HoldMode::Shared);
    let holders = lock.holds.iter().filter(in_the_way).map(|hold| hold.holder.owner.to_vec());
    ahead.chain(holders).filter(|other| other != owner).collect()
}

fn reaches(graph: &Graph, from: &[u8], to: &[u8]) -> bool {
    let (mut seen, mut left) = (BTreeSet::new(), vec![from]);
    while let Some(owner) = left.pop() {
        for next in graph.get(owner).into_iter().flatten() {
            if next == to {
                return true;
            }
            if seen.insert(next) {
                left.push(next);
            }
        }
    }
    false
}

#[test]
fn every_cycle_is_found_and_nothing_else() {
    let mut refused = 0;
    for seed in 1..=40 {
        let mut world = World::new(seed);
        for step in 0..400 {
            world.step();
            // The derived indexes are the same after a snapshot.
            if step % 100 == 99 {
                refused += world.machine.lock_counts().deadlocks;
                world.machine = script::load(&script::snapshot(&mut world.machine, 1 << 20));
            }
        }
    }
    assert!(refused > 100, "only {refused} circles were tried");
}
