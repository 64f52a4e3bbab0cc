//! Simulated Consul clients: each has a node with a service and a check, and a session that
//! competes for a few locks. `crate::oracle::consul` has the checks.
//!
//! A client sends each request to any member, and does not wait for the reply. Now and then it
//! abandons its session, fails its check, or removes its service or its node.
//!
//! # Limits
//!
//! The server's Consul API is not run here: `tests/protocols/consul` tests it.

use super::World;
use crate::oracle::consul::ConsulOracle;
use crate::random::Random;
use std::collections::BTreeMap;
use tenure_machine::consul::{self, *};
use tenure_machine::{Health, OpReply, Revision, Ticket, Txn};
use tenure_replica::{Completion, Effects};

const CLIENTS: usize = 4;
const KEYS: [&str; 2] = ["a", "b"];
const SERVICE: &str = "web";
const CHECK: &str = "alive";

#[derive(Default)]
pub(super) struct ConsulClients {
    /// The session that each client uses, once its creation was acknowledged.
    sessions: [Option<Uuid>; CLIENTS],
    /// The client and operation for each ticket (pending request id). The operation is `None` for a
    /// renewal.
    tickets: BTreeMap<Ticket, (usize, Option<ConsulOp>)>,
    pub(super) oracle: ConsulOracle,
}

impl World {
    pub(super) fn start_consul_clients(&mut self) {
        (0..CLIENTS).for_each(|client| self.schedule(200_000, move |w| w.use_consul(client)));
    }

    /// Lets a Consul client send random operations to any member and renew its session, and
    /// schedules its next turn.
    fn use_consul(&mut self, client: usize) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        self.schedule_within(250_000, move |w| w.use_consul(client));

        let node = self.random.index(self.nodes.len());
        let ops = draw_ops(client, &mut self.consul.sessions[client], &mut self.random);
        let n = &mut self.nodes[node];
        let Some(member) = n.member.as_mut().filter(|_| !n.paused) else { return Ok(()) };

        for op in ops {
            self.consul.oracle.sent(&op);
            let mut txn = Txn::of(tenure_machine::Op::Consul(ConsulWrite::of(op.clone())));
            self.options.tamper_with(member.machine(), &mut txn);
            if let Ok(ticket) = member.submit(txn) {
                self.consul.tickets.insert(ticket, (client, Some(op)));
            }
        }

        // Renew any incarnation of the session (token 0). A renewal's ticket has no operation.
        if let Some(session) = self.consul.sessions[client] {
            self.consul.tickets.insert(member.renew(session.session(), 0), (client, None));
        }
        self.poll_soon(node);
        Ok(())
    }

    /// Removes and handles the completions that belong to Consul clients.
    pub(super) fn consul_effects(&mut self, out: &mut Effects) {
        let ConsulClients { sessions, tickets, oracle } = &mut self.consul;
        out.completions.retain_mut(|(ticket, completion)| {
            let Some((client, op)) = tickets.remove(ticket) else { return true };
            let (Some(op), Completion::Done(reply)) = (op, &mut *completion) else {
                // A client forgets its session once a renewal fails.
                if matches!(completion, Completion::Renewed(Err(_))) {
                    sessions[client] = None;
                }
                return false;
            };
            if let Some(tamper) = self.options.tamper_reply {
                tamper(&Txn::default(), reply);
            }

            // The client needs to know its new session, and the oracle every granted lock.
            let results = reply.result.as_ref().map_or(&[][..], |done| &done.results);
            match (op, results) {
                (ConsulOp::SessionCreate(new), [_]) => sessions[client] = Some(new.id),
                (
                    ConsulOp::Key(KeyOp {
                        verb: KeyVerb::Lock, key, session: Some(session), ..
                    }),
                    [OpReply::Consul(consul::ConsulReply::Done(_))],
                ) => {
                    oracle.granted(&key, session, reply.revision);
                }
                _ => {}
            }
            false
        });
    }
}

/// Draws a Consul client's next operations. Without a session, it registers its node and creates
/// one. With a session, it mostly competes for locks.
fn draw_ops(client: usize, session: &mut Option<Uuid>, random: &mut Random) -> Vec<ConsulOp> {
    let node: Box<str> = format!("node-{client}").into();
    let request = |request| ConsulOp::Agent { node: node.clone(), request };
    let beat = |status| {
        request(AgentOp::Heartbeat {
            check: CHECK.into(),
            result: CheckResult { status, output: "".into() },
        })
    };

    let Some(id) = *session else {
        let mut ops = registration(&node, random);
        ops.extend([beat(Health::Passing), new_session(&node, random)]);
        return ops;
    };

    let key = |verb, random: &mut Random| {
        ConsulOp::Key(KeyOp {
            session: Some(id),
            value: [random.u32() as u8].into(),
            ..KeyOp::new(verb, random.pick::<&str>(&KEYS))
        })
    };
    let op = match random.weighted(&[30, 2, 2, 12, 1, 1, 1, 1, 1]) {
        // Use a shared key, or keep the session's health check passing.
        0 => key(KeyVerb::Lock, random),
        1 => key(KeyVerb::Unlock, random),
        2 => key(KeyVerb::Set, random),
        3 => beat(Health::Passing),
        // The remaining choices endanger the session, each in a different way.
        4 => beat(Health::Critical),
        5 => request(AgentOp::RemoveService(SERVICE.into())),
        6 => ConsulOp::Node {
            verb: CatalogVerb::Delete(None),
            spec: NodeSpec { name: node.clone(), ..NodeSpec::default() },
        },
        7 => ConsulOp::SessionDestroy(id),
        _ => {
            // Abandon the session, so that it is no longer renewed.
            *session = None;
            return Vec::new();
        }
    };
    vec![op]
}

/// The operations that register a node and its service, with a TTL check whose heartbeats are often
/// late.
fn registration(node: &str, random: &mut Random) -> Vec<ConsulOp> {
    let spec = NodeSpec { name: node.into(), address: "10.0.0.1".into(), ..NodeSpec::default() };
    let agent = Agent {
        session: Uuid { bytes: random.bytes() },
        is_member: false,
        remove_after_ms: 2_000,
        listeners: Vec::new(),
    };

    let service = ServiceSpec {
        id: SERVICE.into(),
        name: SERVICE.into(),
        weights: (1, 1),
        ..ServiceSpec::default()
    };
    let runner = CheckRunner::Ttl(random.between(1_000, 4_000));
    let check = CheckSpec {
        id: CHECK.into(),
        service: SERVICE.into(),
        runner,
        deregister_after_ms: 1_000,
        ..CheckSpec::default()
    };

    let checks = vec![(check, CheckResult { status: Health::Passing, output: "".into() })];
    let request = AgentOp::AddService { spec: service, checks, replaces: true };
    vec![ConsulOp::Attach { spec, agent, port: 0 }, ConsulOp::Agent { node: node.into(), request }]
}

fn new_session(node: &str, random: &mut Random) -> ConsulOp {
    ConsulOp::SessionCreate(ConsulSession {
        id: Uuid { bytes: random.bytes() },
        name: "".into(),
        node: node.into(),
        lock_delay_ns: *random.pick(&[0, 300, 1_500]) * 1_000_000,
        deletes: random.coin(),
        ttl_ms: *random.pick(&[0, 1_000, 1_000, 1_000]),
        checks: [SERF_CHECK, CHECK][..random.index(3)].iter().map(|id| (*id).into()).collect(),
        details: "".into(),
        created: Revision(0),
    })
}
