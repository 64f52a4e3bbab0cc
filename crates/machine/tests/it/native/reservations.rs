//! Test script commands for reservations, and a property test of them.

use super::ScriptLine;
use crate::script;
use tenure_machine::v1::reserve_request::Wait;
use tenure_machine::*;

/// `pool-create P 10`, `pool-resize P 5`, `pool-restock P 3`, `pool-return P 2`, `pool-delete P`,
/// `reserve P 2 hold=30s session=7 owner=x wait=10s`, `hold-confirm P id token`, `hold-cancel P id
/// token`, `hold-extend P id token for=10s`, `pool-cancel-wait P request=u1`.
pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let name = || line.plain(0).unwrap().to_owned();
    let number = |n: usize| line.plain(n).unwrap().parse().unwrap();
    let key = || line.option("key").unwrap_or_default().to_owned();
    let hold = || (name(), number(1), number(2));
    Some(match line.verb {
        "pool-create" => {
            v1::PoolCreateRequest { name: name(), capacity: number(1), ..Default::default() }.into()
        }
        "pool-resize" => {
            v1::PoolResizeRequest { name: name(), capacity: Some(number(1)), ..Default::default() }
                .into()
        }
        "pool-restock" => {
            v1::PoolRestockRequest { name: name(), quantity: number(1), ..Default::default() }
                .into()
        }
        "pool-return" => v1::PoolReturnRequest {
            name: name(),
            quantity: number(1),
            key: key(),
            ..Default::default()
        }
        .into(),
        "pool-delete" => v1::PoolDeleteRequest { name: name(), ..Default::default() }.into(),
        "reserve" => {
            let wait = match line.option("wait") {
                Some("forever") => Wait::Forever(true),
                _ => Wait::WaitMs(line.ms("wait")),
            };
            let request = v1::ReserveRequest {
                pool: name(),
                quantity: number(1),
                hold_ms: Some(line.option("hold").map_or(30_000, script::millis)),
                session: line.number("session"),
                owner_id: line.option("owner").unwrap_or_default().into(),
                wait: Some(wait),
                key: key(),
                confirm: line.has("confirm"),
                ..Default::default()
            };
            request.into()
        }
        "hold-confirm" => confirm(hold()),
        "hold-cancel" => cancel(hold()),
        "hold-extend" => extend(hold(), line.optional_ms("for")),
        "pool-cancel-wait" => {
            let reserve = Some(script::meta(script::request(line.option("request").unwrap())));
            v1::ReservationCancelWaitRequest { pool: name(), reserve, ..Default::default() }.into()
        }
        _ => return None,
    })
}

/// A hold by its pool, its number and its token.
type HoldRef = (String, u64, u64);

fn confirm((pool, id, token): HoldRef) -> Op {
    v1::ReservationConfirmRequest { pool, id, token, ..Default::default() }.into()
}

fn cancel((pool, id, token): HoldRef) -> Op {
    v1::ReservationCancelRequest { pool, id, token, ..Default::default() }.into()
}

fn extend((pool, id, token): HoldRef, hold_ms: Option<u64>) -> Op {
    v1::ReservationExtendRequest { pool, id, token, hold_ms, ..Default::default() }.into()
}

/// `show pool P`: the pool, its holds and its waiters.
pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    let ("pool", [name]) = (topic, rest) else { return None };
    let Some(pool) = machine.object::<Pool>(namespace, name.as_bytes()) else {
        return Some(format!("no pool {name}"));
    };
    let now = machine.stamp().0;
    let hold = |hold: v1::Hold| {
        let owner =
            if hold.owner_id.is_empty() { String::new() } else { format!(" ({})", hold.owner_id) };
        let (id, token, until) = (hold.id, hold.token, now + hold.remaining_ms);
        let state = hold.state().as_str_name().to_lowercase();
        format!("\n  {id} token={token} {} {state}{owner} until {until}", hold.quantity)
    };
    let holds: Vec<_> = machine.pool_holds(namespace, name, 0).map(hold).collect();
    let waiter = |waiter: v1::PoolWaiter| {
        format!("\n  waits for {} until {}", waiter.quantity, now + waiter.wait_remaining_ms)
    };
    let waiters: Vec<_> = machine.pool_waiters(namespace, name).map(waiter).collect();
    let (capacity, held, confirmed) = (pool.capacity, pool.held, pool.confirmed);
    let lists = format!("{}{}", holds.concat(), waiters.concat());
    Some(format!(
        "pool {name}: {} of {capacity} available, {held} held, {confirmed} confirmed{lists}",
        pool.available()
    ))
}

/// After any sequence of calls, no pool unit was granted twice, no caller waits while its units are
/// available, and callers were served in FIFO order.
#[test]
fn a_pool_never_gives_more_than_it_has() {
    for seed in 1..=30 {
        Buyers::new(seed).run(400);
    }
}

struct Buyers {
    machine: Machine,
    random: u64,
    index: u64,
    clock: u64,
    tickets: u64,
    /// The id and token of each hold that was granted so far.
    holds: Vec<(u64, u64)>,
    waiting: Vec<u64>,
}

impl Buyers {
    fn new(seed: u64) -> Self {
        let mut buyers = Self {
            machine: Machine::new(),
            random: seed,
            index: 0,
            clock: 0,
            tickets: 0,
            holds: Vec::new(),
            waiting: Vec::new(),
        };
        buyers.apply(Op::RaiseVersion { to: CLUSTER_VERSION });
        buyers.apply(
            v1::PoolCreateRequest { name: "p".into(), capacity: 20, ..Default::default() }.into(),
        );
        buyers
    }

    fn below(&mut self, n: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % n
    }

    fn run(&mut self, steps: usize) {
        for step in 0..steps {
            self.clock += self.below(400);
            let op = self.op();
            self.apply(op);
            self.check();
            if step % 50 == 0 {
                let blocks = script::snapshot(&mut self.machine, 300);
                self.machine = script::load(&blocks);
                self.check();
            }
        }
    }

    fn op(&mut self) -> Op {
        let (id, token) = match self.holds.len() as u64 {
            0 => (1, 1),
            n => {
                let index = self.below(n) as usize;
                self.holds[index]
            }
        };
        let hold = ("p".to_owned(), id, token);
        let session = self.below(4);
        let quantity = 1 + self.below(6);
        match self.below(12) {
            0..=4 => v1::ReserveRequest {
                pool: "p".into(),
                quantity,
                hold_ms: Some(1_000 + self.below(5_000)),
                session,
                wait: Some(Wait::WaitMs(self.below(5_000))),
                ..Default::default()
            }
            .into(),
            5 | 6 => confirm(hold),
            7 => cancel(hold),
            8 => v1::PoolReturnRequest { name: "p".into(), quantity, ..Default::default() }.into(),
            9 => {
                let capacity = Some(10 + self.below(20));
                v1::PoolResizeRequest { name: "p".into(), capacity, ..Default::default() }.into()
            }
            10 if self.below(2) == 0 => Op::SessionEnd { session: SessionId(session), token: None },
            10 => extend(hold, Some(1_000 + self.below(3_000))),
            _ => Op::SessionCreate(SessionCreate {
                id: SessionId(session),
                api: SessionApi::Native,
                ttl_ms: 1_000,
                on_expire: OnExpire::Delete,
                name: "".into(),
                metadata: Vec::new(),
                secret: None,
            }),
        }
    }

    fn apply(&mut self, op: Op) {
        self.index += 1;
        self.tickets += 1;
        let waits = matches!(&op, Op::Call(_));
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp: LogTime(self.clock),
            origin: Origin { member: MemberId(1), boot: 1, first: self.tickets },
            txns: vec![Txn::of(op)],
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        let at = Position { index: Index(self.index), term: Term(1) };
        self.machine.apply_encoded(at, &batch.encode(), &mut out).unwrap();
        for (ticket, reply) in &out.replies {
            let granted = reply.result.as_ref().ok().and_then(|txn| match txn.results.first() {
                Some(OpReply::Call(call_reply)) => match &**call_reply {
                    CallReply::Reserve(held) => Some((held.id, held.token)),
                    _ => None,
                },
                _ => None,
            });
            if let Some(held) = granted {
                // Grants are FIFO: no caller that asked earlier may still be waiting.
                let overtaken = self.waiting.iter().filter(|&&earlier| earlier < ticket.number);
                let mut overtaken = overtaken
                    .filter(|&&earlier| !out.replies.iter().any(|(t, _)| t.number == earlier));
                assert_eq!(overtaken.next(), None, "{} was granted before", ticket.number);
                self.holds.push(held);
            }
            self.waiting.retain(|waiting| *waiting != ticket.number);
        }
        if waits && out.replies.iter().all(|(ticket, _)| ticket.number != self.tickets) {
            self.waiting.push(self.tickets);
        }
    }

    fn check(&self) {
        let m = &self.machine;
        let pool = *m.object::<Pool>(NamespaceId::DEFAULT, b"p").unwrap();
        assert!(pool.held + pool.confirmed <= pool.capacity, "{pool:?}");
        let mut standing: Vec<v1::Hold> = m.pool_holds(NamespaceId::DEFAULT, "p", 0).collect();
        standing.retain(|hold| hold.state() == HoldState::Held);
        assert_eq!(standing.iter().map(|hold| hold.quantity).sum::<u64>(), pool.held);
        for hold in standing {
            assert!(hold.remaining_ms > 0, "an expired hold stands: {hold:?}");
            assert!(
                hold.session == 0 || m.session(SessionId(hold.session)).is_some(),
                "its session is gone: {hold:?}"
            );
        }
        let waiters: Vec<_> = m.pool_waiters(NamespaceId::DEFAULT, "p").collect();
        assert_eq!(waiters.len(), self.waiting.len());
        if let Some(head) = waiters.first() {
            assert!(
                head.quantity > pool.available(),
                "the first one waits for what is there: {head:?}, {pool:?}"
            );
        }
    }
}
