//! The clients of a cluster, and their requests for keys, sessions and plain locks. `native.rs` has
//! those for other primitives.
//!
//! A client has a few calls in flight at a time: it writes, reads, keeps a session and its locks,
//! and retries under the same request id if it gets no reply. It uses one member until that member
//! stops responding, and then switches. There are few key and lock names, so that clients conflict.
//! A client considers its session lost by its own clock, regardless of what members report.

use super::native::{self, ClientGrants, Workload};
use crate::oracle::ledger::value;
use crate::oracle::linear;
use crate::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
/// Keys that only puts and deletes change. They are checked as registers.
pub(super) const REGISTERS: u64 = 5;
/// Keys that belong to sessions.
const ATTACHED: u64 = 3;
const LOCKS: u64 = 2;

#[derive(Default)]
pub(super) struct Client {
    /// The index of the member that the client currently uses.
    pub(super) node: usize,
    /// The session, its token and its time to live.
    pub(super) session: Option<(SessionId, SessionToken, u64)>,
    pub(super) renew_at_ms: u64,
    /// False for a client that lets its session expire.
    pub(super) renews: bool,
    /// The names and tokens of the locks that the client holds.
    pub(super) held: Vec<(String, u64)>,
    /// Tokens of locks that the client lost or released. It reuses them, as a paused owner would.
    pub(super) stale: Vec<(String, u64)>,
    /// The next deduplication sequence number for requests within the client's session. Requests
    /// outside the session use a separate counter.
    pub(super) in_session: SequenceNumbers,
    series: u64,
    in_series: SequenceNumbers,
    /// The number of calls without a reply.
    pub(super) open: usize,
    /// The version of each register when the client last read it.
    pub(super) read: BTreeMap<Vec<u8>, Revision>,
    /// The client's grants from the other native primitives.
    pub(super) holdings: ClientGrants,
}

#[derive(Default)]
pub(super) struct SequenceNumbers {
    newest: u64,
    /// The sequence numbers of requests that have no reply yet.
    open: BTreeSet<u64>,
}

impl SequenceNumbers {
    fn allocate(&mut self) -> u64 {
        self.newest += 1;
        self.open.insert(self.newest);
        self.newest
    }

    fn acked_below(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.newest + 1)
    }
}

impl Client {
    pub(super) fn new(node: usize) -> Self {
        Self { node, renews: true, ..Self::default() }
    }

    /// Chooses a request id for a request, so that it can be retried. Some requests get none.
    pub(super) fn draw_request_id(
        &mut self,
        kind: &CallKind,
        txn: &Txn,
        random: &mut Random,
    ) -> Option<RequestId> {
        if matches!(kind, CallKind::Read | CallKind::StaleRead) || random.chance(1, 3) {
            return None;
        }

        // Cover all three kinds of id: numbered in the session, numbered in a series, or
        // standalone.
        match self.session {
            // A session's remembered replies end with it, so its own end uses another kind of id.
            Some((session, ..))
                if random.chance(2, 3) && !matches!(txn.then[..], [Op::SessionEnd { .. }]) =>
            {
                let seq = self.in_session.allocate();
                Some(RequestId::Session {
                    session,
                    seq,
                    acked_below: self.in_session.acked_below(),
                })
            }
            _ if random.coin() => {
                // Begin a series if there is none yet (0), and occasionally replace it.
                if self.series == 0 || random.chance(1, 30) {
                    self.series = random.u64();
                    self.in_series = SequenceNumbers::default();
                }
                let seq = self.in_series.allocate();
                Some(RequestId::Series {
                    series: self.series,
                    seq,
                    acked_below: self.in_series.acked_below(),
                })
            }
            _ => Some(RequestId::Uuid(random.bytes())),
        }
    }

    /// Updates `acked_below` in a retry, to acknowledge the replies received since the last
    /// attempt.
    pub(super) fn acknowledge(&self, request: &mut Option<RequestId>) {
        if let Some(RequestId::Series { series, acked_below, .. }) = request
            && *series == self.series
        {
            *acked_below = self.in_series.acked_below();
        }
    }

    /// Marks a request as finished, because its reply has arrived or it was abandoned.
    pub(super) fn close(&mut self, request: Option<RequestId>) {
        self.open -= 1;
        match request {
            Some(RequestId::Session { session, seq, .. })
                if self.session.is_some_and(|(own, ..)| own == session) =>
            {
                self.in_session.open.remove(&seq);
            }
            Some(RequestId::Series { series, seq, .. }) if series == self.series => {
                self.in_series.open.remove(&seq);
            }
            _ => {}
        }
    }
}

/// The purpose of a call.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CallKind {
    /// A transaction for keys, sessions or plain locks.
    Basic,
    /// A compare-and-swap: writes one key if its version is unchanged.
    Swap,
    /// Operations on native primitives other than keys, sessions and plain locks.
    Native,
    Read,
    /// A read that may return outdated data.
    StaleRead,
    Renewal(SessionId),
    /// An operator changes the members.
    Admin(MemberChange),
}

/// A change of the members.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum MemberChange {
    Add { id: MemberId, name: String, secret: [u8; 16] },
    Promote,
    Remove,
}

/// One request of a client, with all its attempts.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) number: u64,
    /// The index of the calling client. `None` for the operator or a probe.
    pub(super) client: Option<usize>,
    pub(super) kind: CallKind,
    pub(super) txn: Txn,
    pub(super) node: usize,
    /// Step and time of the first attempt.
    pub(super) began: u64,
    pub(super) sent_us: u64,
    /// The highest revision acknowledged to any client before the first attempt.
    pub(super) revision_before: u64,
    pub(super) attempts: u32,
    /// Whether the newest attempt is still waiting for a reply.
    pub(super) open: bool,
    /// Whether an earlier attempt had an unknown outcome.
    pub(super) unknown: bool,
}

impl Call {
    /// Whether the call is a read or renewal, so that an unknown outcome can be ignored.
    pub(super) fn is_side_effect_free(&self) -> bool {
        matches!(self.kind, CallKind::Read | CallKind::StaleRead | CallKind::Renewal(_))
    }

    /// How long the client waits for a reply.
    pub(super) fn timeout_us(&self, random: &mut Random) -> u64 {
        match &self.kind {
            CallKind::Renewal(_) => random.between(300_000, 700_000),
            _ => (native::wait_ms(&self.txn) + random.between(300, 3_000)) * 1_000,
        }
    }

    /// Whether the call may block, for example on a lock, so that its reply has no deadline.
    pub(super) fn waits(&self) -> bool {
        native::wait_ms(&self.txn) > 0
    }

    /// Whether the call writes registers without a lock guard or compare-and-swap.
    pub(super) fn is_plain_write(&self) -> bool {
        self.kind == CallKind::Basic && self.txn.requires.is_empty() && !self.writes().is_empty()
    }

    /// The register values that the call writes if it succeeds.
    pub(super) fn writes(&self) -> Vec<(Vec<u8>, linear::Value)> {
        let mut all = Vec::new();
        for op in &self.txn.then {
            match op {
                Op::Put(put) if is_register(put.key.as_bytes()) => {
                    all.push((put.key.as_bytes().to_vec(), Some(self.number)));
                }
                Op::Delete(delete) => {
                    all.extend(registers_in(&delete.span).map(|k| (k.as_bytes().to_vec(), None)))
                }
                _ => {}
            }
        }
        all
    }
}

pub(super) fn register(n: u64) -> Key {
    Key::new(Space::Keys, NS, format!("k{n}").as_bytes())
}

pub(super) fn is_register(key: &[u8]) -> bool {
    key.get(Key::PREFIX) == Some(&b'k')
}

pub(super) fn registers_in(span: &Span) -> impl Iterator<Item = Key> {
    (0..REGISTERS).map(register).filter(|k| span.contains(k.as_bytes()))
}

/// The span of all register keys, which every client read covers.
pub(super) fn all_registers() -> Span {
    Span { start: register(0), end: Some(register(REGISTERS)) }
}

/// A client that is about to make a call, with the shared information needed to generate it.
pub(super) struct Requester<'a> {
    /// The number of the call.
    pub(super) number: u64,
    /// The number of the client.
    pub(super) index: usize,
    pub(super) client: &'a Client,
    /// The newest revision.
    pub(super) newest: u64,
    /// The sessions of all clients.
    pub(super) sessions: Vec<SessionId>,
    /// The schedules of all clients.
    pub(super) schedules: Vec<(String, u64)>,
}

/// Draws the next request of a client.
pub(super) fn draw(
    workload: Workload,
    requester: &Requester<'_>,
    random: &mut Random,
) -> (CallKind, Txn) {
    if let Some(txn) = native::draw(workload, requester, random) {
        return (CallKind::Native, txn);
    }

    match random.below(12) {
        // Read from one member's state, which may lag.
        0 => (CallKind::StaleRead, Txn::default()),
        // Compare-and-swap a key, expecting the revision at which the client last read it.
        1 | 2 if !requester.client.read.is_empty() => {
            let known: Vec<_> = requester.client.read.iter().collect();
            let (key, version) = *random.pick(&known);
            (CallKind::Swap, swap(requester.number, Key::from_bytes(key), *version))
        }
        // Mostly use keys, sessions and plain locks, or make a linearizable read.
        _ => {
            let Some(mut txn) = basic(requester, random) else {
                return (CallKind::Read, Txn::default());
            };

            // Set an owner id, so that the member can find the lock grant even if it installs a
            // snapshot instead of applying the request.
            if let Some(Op::Call(logged)) = txn.then.first_mut()
                && let tenure_machine::Call::LockAcquire(acquire) = &mut logged.call
                && random.coin()
            {
                acquire.owner_id = format!("call {}", requester.number);
            }
            (CallKind::Basic, txn)
        }
    }
}

/// Draws a transaction on keys, sessions or plain locks. `None` stands for a linearizable read.
fn basic(requester: &Requester<'_>, random: &mut Random) -> Option<Txn> {
    let Requester { number, client, .. } = *requester;

    // Without a session, a client can only create one or use plain keys.
    let Some((session, token, _)) = client.session else {
        return match random.weighted(&[3, 5, 3, 1]) {
            0 => Some(create_session(requester, random)),
            1 => Some(write(number, random)),
            2 => None,
            _ => Some(delete(random)),
        };
    };

    Some(match random.weighted(&[10, 3, 6, 5, 6, 4, 2, 4, 3, 1, 1]) {
        // Delete or read keys.
        1 => delete(random),
        2 => return None,
        // Compete for a lock, with every kind of wait.
        3 => {
            let name = lock_name(random);
            let wait = *random.pick(&[Wait::None, Wait::Ms(400), Wait::Ms(5_000), Wait::Forever]);
            let request = v1::LockAcquireRequest {
                name,
                session: session.0,
                wait: wait.into(),
                ..Default::default()
            };
            Txn::of(request.into())
        }
        // Release a lock that the client holds, or write under its token.
        4 if !client.held.is_empty() => release(random.pick(&client.held), session),
        5 if !client.held.is_empty() => guarded(number, random.pick(&client.held), random),
        // Use the token of a lock that the client no longer holds, to test fencing.
        6 if !client.stale.is_empty() => {
            let lock = random.pick(&client.stale);
            if random.coin() { release(lock, session) } else { guarded(number, lock, random) }
        }
        // Attach a key to the session, so that the session's end has keys to clean up.
        7 => {
            let key = Key::new(Space::Keys, NS, format!("a{}", random.below(ATTACHED)).as_bytes());
            Txn::of(Op::Put(Put { session, ..put(number, key, padding(random)) }))
        }
        // Cancel a wait, which may not exist or may just have been granted.
        8 => {
            let request = v1::LockCancelWaitRequest {
                name: lock_name(random),
                session: session.0,
                ..Default::default()
            };
            Txn::of(request.into())
        }
        // Rarely, end the session, or compact all but the latest revisions.
        9 => Txn::of(Op::SessionEnd { session, token: random.coin().then_some(token) }),
        10 => Txn::of(Op::Compact {
            revision: requester.newest.saturating_sub(random.below(30)) as i64,
        }),
        // Write keys: case 0, and any case above for which the client has no lock.
        _ => write(number, random),
    })
}

fn lock_name(random: &mut Random) -> String {
    format!("lock{}", random.below(LOCKS))
}

fn padding(random: &mut Random) -> usize {
    let most = *random.pick(&[6_000, 900, 40, 40, 40, 40]);
    random.below(most) as usize
}

pub(super) fn put(number: u64, key: Key, padding: usize) -> Put {
    Put {
        key,
        value: value(number, padding),
        session: SessionId(0),
        prev: false,
        keep_value: false,
        keep_session: false,
    }
}

fn create_session(requester: &Requester<'_>, random: &mut Random) -> Txn {
    Txn::of(Op::SessionCreate(SessionCreate {
        id: SessionId(1 + requester.index as u64 + 100 * requester.number),
        ttl_ms: random.between(20, 60) * 100,
        api: if random.chance(3, 4) { SessionApi::Native } else { SessionApi::Etcd },
        on_expire: if random.chance(3, 4) { OnExpire::Delete } else { OnExpire::Release },
        name: "simulated".into(),
        metadata: Vec::new(),
        secret: None,
    }))
}

fn release((name, token): &(String, u64), session: SessionId) -> Txn {
    let request = v1::LockReleaseRequest {
        name: name.clone(),
        session: session.0,
        token: *token,
        ..Default::default()
    };
    Txn::of(request.into())
}

/// A write that is only valid while the lock is held under this token.
fn guarded(number: u64, (name, token): &(String, u64), random: &mut Random) -> Txn {
    let key = register(random.below(REGISTERS));
    let lock = RequireLock {
        name: name.as_bytes().into(),
        token: Revision(*token),
        session: SessionId(0),
    };
    Txn { requires: vec![lock], ..Txn::of(Op::Put(put(number, key, padding(random)))) }
}

/// Writes one to three keys in one commit, sometimes guarded by a comparison.
fn write(number: u64, random: &mut Random) -> Txn {
    let count = if random.chance(1, 3) { random.between(2, 3) } else { 1 };
    let first = random.below(REGISTERS);
    let keys = (0..count).map(|i| register((first + i) % REGISTERS));
    let prev = random.coin();
    let then = keys.map(|key| Op::Put(Put { prev, ..put(number, key, padding(random)) })).collect();
    let mut txn = Txn { then, ..Txn::default() };
    if random.chance(1, 5) {
        let target = CompareTarget::Version(random.below(3) as i64);
        txn.compares.push(Compare {
            span: Span::one(register(first)),
            relation: Relation::Greater,
            target,
        });
        txn.otherwise.push(Op::Range(Range::of(all_registers())));
    }
    txn
}

fn delete(random: &mut Random) -> Txn {
    let a = random.below(REGISTERS);
    let b = random.below(REGISTERS);
    let span = if random.coin() {
        Span::one(register(a))
    } else {
        Span { start: register(a.min(b)), end: Some(register(a.max(b) + 1)) }
    };
    Txn::of(Op::Delete(Delete { span, prev: true }))
}

fn swap(number: u64, key: Key, version: Revision) -> Txn {
    let span = Span::one(key.clone());
    let target = CompareTarget::ModRevision(version.0 as i64);
    Txn {
        compares: vec![Compare { span, relation: Relation::Equal, target }],
        otherwise: vec![Op::Range(Range::of(all_registers()))],
        ..Txn::of(Op::Put(put(number, key, 10)))
    }
}
