//! Generates client requests for the native primitives. Clients use few names, so that they
//! conflict, and reuse old tokens, as a client would after a long pause.

use super::clients::Requester;
use crate::oracle::configs;
use crate::oracle::leader_tasks::{SCHEDULE, forbids_overlap};
use crate::oracle::lock_states::{ELECTION, PERMITS, PERMITS_LOCK, SERVICE};
use crate::oracle::retention::{SCOPE, retention_ms};
use crate::random::Random;
use std::collections::BTreeMap;
use tenure_machine::v1::{schedule_expect::Fact, service_check::Kind};
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;

/// The grants that a client has received. It keeps using them long after they have ended.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientGrants {
    receipts: Vec<v1::JobReceipt>,
    attempts: Vec<(String, u64)>,
    holds: Vec<v1::ReserveReply>,
    locks: Vec<v1::LockReleaseRequest>,
    leads: Vec<v1::LockReleaseRequest>,
    instances: Vec<v1::ServiceDeregisterRequest>,
    /// The last reported state of each configuration key.
    configs: BTreeMap<String, v1::ConfigChangeReply>,
    /// The client's schedules, each with the revision of its last change.
    pub(super) schedules: BTreeMap<String, u64>,
}

/// The client-side timeout for a call that asks to wait forever.
const FOREVER_MS: u64 = 6_000;
/// How many grants of each kind a client remembers. The oldest are forgotten first.
const HOLDINGS_MAX: usize = 5;

impl ClientGrants {
    fn locked(&mut self, name: &str, session: u64, token: u64, owner: &str) {
        let is_lead = name == ELECTION;
        let release = v1::LockReleaseRequest {
            name: name.to_owned(),
            session,
            token,
            owner_id: owner.to_owned(),
            ..Default::default()
        };
        keep(if is_lead { &mut self.leads } else { &mut self.locks }, release);
    }

    /// Remembers the tokens and revisions in a reply, so that later requests can use them.
    pub(super) fn remember(&mut self, call: &Call, reply: &CallReply) {
        use v1::idempotency_begin_reply::Result::Granted;
        match (call, reply) {
            (_, CallReply::Reserve(held)) => keep(&mut self.holds, held.clone()),
            (Call::ServiceRegister(register), CallReply::ServiceRegister(registered)) => {
                let deregister = v1::ServiceDeregisterRequest {
                    service: register.service.clone(),
                    instance: register.instance.clone(),
                    token: Some(registered.token),
                    ..Default::default()
                };
                keep(&mut self.instances, deregister);
            }
            (_, CallReply::JobReceive(received) | CallReply::JobAck(received)) => {
                for job in &received.jobs {
                    let receipt = v1::JobReceipt {
                        id: job.id.clone(),
                        token: job.token,
                        ..Default::default()
                    };
                    keep(&mut self.receipts, receipt);
                }
            }

            (Call::LockAcquire(request), CallReply::LockAcquire(grant)) => {
                self.locked(&request.name, grant.session, grant.token, &request.owner_id);
            }
            (Call::LockAcquireMany(request), CallReply::LockAcquireMany(grant)) => {
                for lock in &grant.locks {
                    self.locked(&lock.name, grant.session, grant.token, &request.owner_id);
                }
            }

            (Call::SchedulePut(put), CallReply::SchedulePut(reply)) => {
                self.schedules.insert(put.name.clone(), reply.revision);
            }
            (Call::SchedulePause(pause), CallReply::SchedulePause(reply)) => {
                self.schedules.insert(pause.name.clone(), reply.revision);
            }
            (Call::ScheduleResume(resume), CallReply::ScheduleResume(reply)) => {
                self.schedules.insert(resume.name.clone(), reply.revision);
            }
            (Call::ScheduleDelete(delete), _) => drop(self.schedules.remove(&delete.name)),

            (Call::IdempotencyBegin(begin), CallReply::IdempotencyBegin(reply)) => {
                if let Some(Granted(granted)) = &reply.result {
                    keep(&mut self.attempts, (begin.key.clone(), granted.attempt));
                }
            }
            _ => {
                if let Some(key) = configs::key(call)
                    && let Some(after) = configs::changed(reply)
                {
                    self.configs.insert(key.to_owned(), after);
                }
            }
        }
    }
}

fn keep<T>(kept: &mut Vec<T>, one: T) {
    if kept.len() == HOLDINGS_MAX {
        kept.remove(0);
    }
    kept.push(one);
}

fn name(prefix: &str, random: &mut Random) -> String {
    format!("{prefix}{}", random.below(2))
}

#[derive(Clone, Copy)]
enum Primitive {
    Counter,
    Sequence,
    Pool,
    Config,
    Queue,
    Idempotency,
    Effect,
    Lock,
    Election,
    Instance,
    Schedule,
}

impl Primitive {
    /// In the order of `Workload::weights`.
    const ALL: [Self; 11] = [
        Self::Counter,
        Self::Sequence,
        Self::Pool,
        Self::Config,
        Self::Queue,
        Self::Idempotency,
        Self::Effect,
        Self::Lock,
        Self::Election,
        Self::Instance,
        Self::Schedule,
    ];
}

/// Which primitives a run uses. Workloads rotate with the seed, so that a few seeds cover all
/// primitives. Using them all in one run would leave too few requests for each, and most checks
/// depend on rare conflicts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Workload {
    /// How many of every sixteen requests use a native primitive.
    share: u64,
    /// The relative frequency of each primitive in `Primitive::ALL`.
    weights: [u64; 11],
}

impl Workload {
    pub(super) fn of(seed: u64) -> Self {
        let (share, weights) = match seed % 6 {
            // Primitives with fencing tokens: locks, elections and instances.
            1 => (13, [0, 0, 0, 0, 0, 0, 0, 8, 6, 3, 0]),
            2 => (6, [2, 1, 4, 2, 6, 4, 2, 5, 3, 2, 1]),
            // Primitives for exactly-once work: queues, idempotency, effects and schedules.
            3 => (13, [0, 0, 0, 0, 6, 5, 3, 0, 0, 0, 2]),
            5 => (13, [2, 1, 5, 4, 0, 0, 0, 0, 0, 0, 0]),
            // Only keys, sessions and plain locks.
            _ => (0, [0; 11]),
        };
        Self { share, weights }
    }

    /// Whether the workload needs leader tasks: health checks or schedules.
    pub(super) fn has_leader_tasks(self) -> bool {
        let [.., instances, schedules] = self.weights;
        instances + schedules > 0
    }
}

/// With a probability of `share` in 16, generates a transaction with one or two native primitive
/// operations.
pub(super) fn draw(
    workload: Workload,
    requester: &Requester<'_>,
    random: &mut Random,
) -> Option<Txn> {
    if workload.share == 0 || !random.chance(workload.share, 16) {
        return None;
    }

    let number = requester.number;
    let holdings = &requester.client.holdings;
    let session = requester.client.session.map(|(id, ..)| id);
    // Half of the requests build on an earlier reply, if the client has one.
    let follows_up = random.coin();
    let primitive = Primitive::ALL[random.weighted(&workload.weights)];

    Some(match primitive {
        Primitive::Counter => Txn::of(add(random)),
        Primitive::Sequence => Txn::of(
            v1::SequenceNextRequest {
                name: name("s", random),
                block: Some(random.between(1, 5)),
                ..Default::default()
            }
            .into(),
        ),

        Primitive::Pool if !holdings.holds.is_empty() && follows_up => {
            let v1::ReserveReply { pool, id, token, .. } = random.pick(&holdings.holds).clone();
            Txn::of(if random.coin() {
                v1::ReservationCancelRequest { pool, id, token, ..Default::default() }.into()
            } else {
                v1::ReservationConfirmRequest { pool, id, token, ..Default::default() }.into()
            })
        }
        Primitive::Pool => Txn::of(reserve(requester, random)),

        Primitive::Config if follows_up => Txn::of(roll_out(requester, random)),
        Primitive::Config => Txn::of(configure(requester, random)),

        Primitive::Queue if !holdings.receipts.is_empty() && follows_up => {
            use_receipt(number, random.pick(&holdings.receipts).clone(), random)
        }
        Primitive::Queue if random.coin() => Txn::of(enqueue(number, random).into()),
        Primitive::Queue => Txn::of(receive(random).into()),
        Primitive::Schedule => Txn::of(schedule(requester, random)),

        Primitive::Idempotency if !holdings.attempts.is_empty() && follows_up => {
            let (key, attempt) = random.pick(&holdings.attempts).clone();
            use_attempt(number, key, attempt, random)
        }
        Primitive::Idempotency => Txn::of(begin(random)),
        Primitive::Effect => Txn::of(mark(number, random)),

        Primitive::Lock if !holdings.locks.is_empty() && follows_up => {
            use_lock(random.pick(&holdings.locks).clone(), random)
        }
        Primitive::Lock if random.chance(1, 10) => {
            let permits = *random.pick(&[2, PERMITS, PERMITS, 4]);
            Txn::of(
                v1::LockResizeRequest {
                    name: lock_name(PERMITS_LOCK),
                    of: permits,
                    ..Default::default()
                }
                .into(),
            )
        }

        // These requests need a session. Without one, the client makes a basic request instead.
        Primitive::Lock => Txn::of(acquire(requester, session?, random)),
        Primitive::Election => Txn::of(elect(requester, session?, random)),
        Primitive::Instance => Txn::of(instance(requester, session?, random)),
    })
}

fn add(random: &mut Random) -> Op {
    v1::CounterAddRequest { name: name("c", random), delta: Some(1), ..Default::default() }.into()
}

fn lock_name(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Generates an acquire of the reader-writer lock, of permits from the semaphore, or of both at
/// once.
fn acquire(requester: &Requester<'_>, session: SessionId, random: &mut Random) -> Op {
    let mode = if random.chance(1, 3) { v1::LockMode::Exclusive } else { v1::LockMode::Shared };
    let rw = v1::LockItem { name: "rw".into(), mode: mode.into(), ..Default::default() };
    // `of` is the total number of permits that the client expects, which a resize may have changed.
    let of = *random.pick(&[2, PERMITS, PERMITS, PERMITS, 4]);
    let permits = v1::LockItem {
        name: lock_name(PERMITS_LOCK),
        mode: v1::LockMode::Permits.into(),
        permits: random.between(1, 2) as u32,
        of,
    };

    // Priorities range from -1 to 1. The oracle recognises the kind of request by the start of the
    // owner's name (`lock_states.rs`).
    let number = requester.number;
    let mut priority = random.weighted(&[4, 1, 1]) as i32 - 1;
    let (mut locks, owner_id) = match random.below(8) {
        // Both locks at once.
        0 => (vec![rw, permits], format!("many{number}p{priority}")),
        // A stable owner name lets the client reclaim a lock reserved for it, and reacquire one it
        // holds.
        1 | 2 => {
            priority = 0;
            (vec![rw], format!("same{}", requester.index))
        }
        // Usually one of the two locks, with an owner that belongs to this call alone.
        3..=5 => (vec![rw], format!("c{number}p{priority}")),
        _ => (vec![permits], format!("c{number}p{priority}")),
    };

    let wait_ms = *random.pick(&[0, 0, 500, 2_000, u64::MAX]);
    let lock_delay_ms = *random.pick(&[0, 0, 1_500]);
    let min_hold_ms = *random.pick(&[0, 0, 0, 700]);
    // Any of the three rules for which wait is refused in a deadlock.
    let on_deadlock = random.below(3) as i32;

    // One lock and several locks have different request types, with the same options.
    if locks.len() == 1 {
        use v1::lock_acquire_request::Wait;
        let wait =
            Some(if wait_ms == u64::MAX { Wait::Forever(true) } else { Wait::WaitMs(wait_ms) });
        let v1::LockItem { name, mode, permits, of } = locks.remove(0);
        let request = v1::LockAcquireRequest {
            name,
            mode,
            permits,
            of,
            wait,
            session: session.0,
            reentrant: owner_id.starts_with("same"),
            owner_id,
            priority,
            lock_delay_ms,
            min_hold_ms,
            on_deadlock,
            ..Default::default()
        };
        return request.into();
    }

    use v1::lock_acquire_many_request::Wait;
    let wait = Some(if wait_ms == u64::MAX { Wait::Forever(true) } else { Wait::WaitMs(wait_ms) });
    let request = v1::LockAcquireManyRequest {
        locks,
        session: session.0,
        owner_id,
        wait,
        priority,
        lock_delay_ms,
        min_hold_ms,
        on_deadlock,
        ..Default::default()
    };
    request.into()
}

/// Generates an operation with a lock's token, which may be stale: a guarded write, a release, or a
/// forced release.
fn use_lock(release: v1::LockReleaseRequest, random: &mut Random) -> Txn {
    match random.below(8) {
        0 => {
            let request = v1::LockForceReleaseRequest {
                name: release.name,
                expected_token: release.token,
                reason: "simulated".into(),
                ..Default::default()
            };
            Txn::of(request.into())
        }
        1..=3 => Txn::of(release.into()),
        _ => {
            let token = Revision(release.token);
            let session = SessionId(release.session);
            let requires =
                vec![RequireLock { name: release.name.into_bytes().into(), token, session }];
            Txn { requires, ..Txn::of(add(random)) }
        }
    }
}

/// Generates a move in the election: publishes a value or resigns, under a token that may be stale,
/// or campaigns.
fn elect(requester: &Requester<'_>, session: SessionId, random: &mut Random) -> Op {
    let name = ELECTION.to_owned();
    let value_bytes = requester.number.to_be_bytes().to_vec().into();
    // The client's recent leaderships, each kept as the request that would end it.
    let leads = &requester.client.holdings.leads;

    match random.below(7) {
        // Publish a value, which only the current leader may do.
        0 | 1 if !leads.is_empty() => {
            let v1::LockReleaseRequest { session, token, .. } = *random.pick(leads);
            v1::LockPublishRequest { name, session, token, value_bytes, ..Default::default() }
                .into()
        }
        2 | 3 if !leads.is_empty() => {
            // Resign, sometimes in favour of a chosen successor.
            let others: Vec<SessionId> =
                requester.sessions.iter().copied().filter(|other| *other != session).collect();
            let to = if others.is_empty() || random.coin() {
                None
            } else {
                Some(random.pick(&others).0)
            };
            v1::LockReleaseRequest { to, ..random.pick(leads).clone() }.into()
        }
        _ => {
            // Campaign with a priority from -1 to 1, so that some candidates overtake others.
            use v1::lock_acquire_request::Wait;
            let priority = random.weighted(&[1, 3, 1]) as i32 - 1;
            let wait = *random.pick(&[None, Some(Wait::WaitMs(2_000)), Some(Wait::Forever(true))]);
            let request = v1::LockAcquireRequest {
                name,
                session: session.0,
                owner_id: format!("c{}p{priority}", requester.number),
                value_bytes,
                priority,
                wait,
                ..Default::default()
            };
            request.into()
        }
    }
}

/// Generates a request that deregisters, drains or renews one of the client's service instances, or
/// registers one.
fn instance(requester: &Requester<'_>, session: SessionId, random: &mut Random) -> Op {
    // Each earlier registration is kept as the request that would end it. Its token may be stale.
    let known = &requester.client.holdings.instances;
    if !known.is_empty() && random.chance(2, 3) {
        let deregister = random.pick(known).clone();
        let service = deregister.service.clone();
        let instance = deregister.instance.clone();
        let token = deregister.token;
        return match random.below(6) {
            0 => deregister.into(),
            // Drain the instance, or undo that.
            1 | 2 => {
                let undo = !random.coin();
                v1::ServiceDrainRequest { service, instance, token, undo, ..Default::default() }
                    .into()
            }
            // Most often, keep it alive.
            _ => v1::ServiceHeartbeatRequest { service, instance, token, ..Default::default() }
                .into(),
        };
    }

    // Register an instance, sometimes in place of an earlier one. Half have no session (0), and are
    // probed by the leader instead.
    let probed = random.coin();
    let instance = name(if probed { "a" } else { "i" }, random);
    let previous = known.iter().rev().find(|old| old.instance == instance);
    let replace_token = previous.and_then(|old| old.token).filter(|_| random.coin());

    let kind = if probed { Kind::Tcp(v1::TcpProbe {}) } else { Kind::TtlMs(2_000) };
    let register = v1::ServiceRegisterRequest {
        service: SERVICE.into(),
        instance,
        address: "10.0.0.1".into(),
        port: random.between(1, 2) as u32,
        session: if probed { 0 } else { session.0 },
        check: Some(v1::ServiceCheck { kind: Some(kind), ..Default::default() }),
        deregister_critical_after_ms: Some(if probed { 24 * 3_600_000 } else { 60_000 }),
        replace_token,
        ..Default::default()
    };
    register.into()
}

/// Generates a publish, often conditional on the version that the client last saw, which may be
/// outdated. Sometimes generates a rollback instead.
fn configure(requester: &Requester<'_>, random: &mut Random) -> Op {
    let key = name("conf", random);
    let newest = requester.client.holdings.configs.get(&key).map_or(0, |after| after.version);
    let expect_version = random.chance(3, 4).then_some(newest);
    if newest > 0 && random.chance(1, 4) {
        let version = random.between(1, newest);
        return v1::ConfigRollbackRequest { key, version, expect_version, ..Default::default() }
            .into();
    }
    publish(requester, key, expect_version, None)
}

fn publish(
    requester: &Requester<'_>,
    key: String,
    expect_version: Option<u64>,
    rollout: Option<v1::ConfigRollout>,
) -> Op {
    let content_bytes = requester.number.to_be_bytes().to_vec().into();
    v1::ConfigPublishRequest { key, content_bytes, expect_version, rollout, ..Default::default() }
        .into()
}

/// Generates a random operation on a configuration key with gradual rollouts, based on the last
/// state that the client saw.
fn roll_out(requester: &Requester<'_>, random: &mut Random) -> Op {
    let key = (*random.pick(&configs::ROLLED_OUT)).to_owned();
    let known = requester.client.holdings.configs.get(&key).copied().unwrap_or_default();

    let zone = (*random.pick(&configs::ZONES)).to_owned();
    let labels = random.chance(1, 3).then(|| ("zone".to_owned(), zone)).into_iter().collect();
    let rollout =
        v1::ConfigRollout { share: *random.pick(&[0, 1_000, 3_000, 6_000, ROLLOUT_ALL]), labels };

    // A rollout is under way if there is a candidate version. Then usually promote or abort it, or,
    // most often, change which instances get it.
    let version = known.candidate_version;
    if version > 0 && random.chance(3, 4) {
        return match random.below(6) {
            0 => v1::ConfigPromoteRequest { key, version, ..Default::default() }.into(),
            1 => v1::ConfigAbortRequest { key, version, ..Default::default() }.into(),
            _ => v1::ConfigStageRequest {
                key,
                version,
                rollout: Some(rollout),
                ..Default::default()
            }
            .into(),
        };
    }

    let expect_version = random.chance(1, 2).then_some(known.current_version);
    match random.below(16) {
        // Rarely, delete the key, or purge it together with its history.
        0 => v1::ConfigDeleteRequest { key, expect_version, ..Default::default() }.into(),
        1 => {
            let purge_version = Some(known.version.max(known.current_version).max(1));
            v1::ConfigDeleteRequest { key, purge_version, ..Default::default() }.into()
        }
        // Remove the schema, or set one that about half of all contents violate.
        2..=4 => {
            let schema = (*random.pick(&["", configs::EVEN, configs::ODD])).to_owned();
            v1::ConfigSetSchemaRequest { key, schema, ..Default::default() }.into()
        }
        // Return to an earlier version, which the current schema may no longer allow.
        5 | 6 if known.version > 0 => {
            let version = random.between(1, known.version);
            v1::ConfigRollbackRequest { key, version, expect_version, ..Default::default() }.into()
        }
        // Publish new content: gradually in cases 10 to 15, if there is a version to replace.
        choice => {
            let is_gradual = choice > 9 && known.current_version > 0;
            let rollout = is_gradual.then_some(rollout);
            publish(requester, key, expect_version, rollout)
        }
    }
}

/// Mimics the API layer before it proposes: validates configuration content against the member's
/// current schema, and records which schema was used. Returns whether the content is valid.
pub(super) fn check_schema_at_api(machine: &Machine, txn: &mut Txn) -> bool {
    let Some(Op::Call(logged)) = txn.then.first_mut() else { return true };
    let LoggedCall { call, server_input } = &mut **logged;
    let Some(key) = configs::key(call) else { return true };
    let Some(config) = machine.object::<Config>(NS, key.as_bytes()) else { return true };
    let schema = config.schema.as_ref();
    // The state machine refuses the call if this number has changed meanwhile. 0 means no schema.
    let schema_number = schema.map_or(0, |schema| schema.number);

    match call {
        Call::ConfigPublish(publish) => {
            *server_input = ServerInput::check(schema_number);
            configs::satisfies_schema(&publish.content_bytes, schema)
        }
        Call::ConfigRollback(copy) => {
            *server_input = ServerInput::check(schema_number);
            let old = machine.config_version(NS, &copy.key, copy.version);
            old.is_none_or(|old| configs::satisfies_schema(&old.content, schema))
        }
        Call::ConfigSetSchema(set) => {
            // Here the roles are reversed: the current content must satisfy the new schema, so
            // record the content's version. An empty text removes the schema.
            *server_input =
                ServerInput::check(config.current.as_ref().map_or(0, |current| current.number));
            let schema = ConfigSchema {
                number: 0,
                revision: Revision(0),
                text: set.schema.as_bytes().into(),
            };
            let schema = (!set.schema.is_empty()).then_some(&schema);
            config
                .current
                .as_ref()
                .is_none_or(|current| configs::satisfies_schema(&current.content, schema))
        }
        _ => true,
    }
}

/// Generates a request that creates a schedule, or updates, runs, pauses, resumes or deletes an
/// existing one.
fn schedule(requester: &Requester<'_>, random: &mut Random) -> Op {
    // A schedule's name has the number of the call that created it, which decides whether its runs
    // may overlap. `fact` is the precondition of the put.
    let put = |name: String, fact, random: &mut Random| {
        let number = name.strip_prefix(SCHEDULE).and_then(|number| number.parse().ok());
        let put = v1::SchedulePutRequest {
            calendar: format!("@every {}s", random.between(1, 2)),
            queue: "q".into(),
            job: Some(new_job(requester.number)),
            grace_ms: random.pick(&[true, false]).then_some(*random.pick(&[300, 60_000])),
            no_overlap: number.is_some_and(forbids_overlap),
            expect: Some(v1::ScheduleExpect { fact: Some(fact) }),
            name,
            ..Default::default()
        };
        put.into()
    };

    // Keep the schedules few, so that clients conflict.
    let known = &requester.schedules;
    if known.is_empty() || (known.len() < 4 && random.chance(1, 4)) {
        return put(format!("{SCHEDULE}{}", requester.number), Fact::Absent(true), random);
    }

    let (name, revision) = random.pick(known).clone();
    match random.below(14) {
        // Rarely delete the schedule or run it by hand. Mostly pause or resume it, which races with
        // the leader's ticks.
        0 => v1::ScheduleDeleteRequest { name, ..Default::default() }.into(),
        1 => v1::ScheduleRunRequest { name, ..Default::default() }.into(),
        2..=5 => v1::SchedulePauseRequest { name, ..Default::default() }.into(),
        6..=10 => v1::ScheduleResumeRequest { name, ..Default::default() }.into(),
        // Update it. Expecting a revision ensures that a deleted schedule is not created again.
        _ => put(name, Fact::Revision(revision.max(1)), random),
    }
}

fn new_job(number: u64) -> v1::NewJob {
    v1::NewJob { payload_bytes: number.to_be_bytes().to_vec().into(), ..Default::default() }
}

/// Generates an `IdempotencyOnce` request for an effect that several clients compete to record.
fn mark(number: u64, random: &mut Random) -> Op {
    once(format!("effect={}", random.below(4)), number)
}

fn once(key: String, number: u64) -> Op {
    let note = number.to_string();
    let retention_ms = Some(retention_ms(&key));
    v1::IdempotencyOnceRequest { key, note, retention_ms, ..Default::default() }.into()
}

fn enqueue(number: u64, random: &mut Random) -> v1::EnqueueRequest {
    let is_grouped = random.coin();
    let job = v1::NewJob {
        delay_ms: if random.chance(1, 4) { random.below(2_000) } else { 0 },
        priority: random.below(3) as i32 - 1,
        group: if is_grouped { "g".to_owned() } else { String::new() },
        max_attempts: is_grouped.then_some(1_000),
        ..new_job(number)
    };
    v1::EnqueueRequest { queue: "q".to_owned(), jobs: vec![job], ..Default::default() }
}

fn receive(random: &mut Random) -> v1::ReceiveRequest {
    v1::ReceiveRequest {
        queues: vec!["q".to_owned()],
        max: Some(random.between(1, 3) as u32),
        wait_ms: *random.pick(&[0, 0, 500, 3_000]),
        visibility_ms: Some(random.between(1_000, 4_000)),
        worker: "simulated".to_owned(),
        ..Default::default()
    }
}

/// Generates a use of a job receipt: an ack (with or without an effect marker), a nack, or a
/// heartbeat.
fn use_receipt(number: u64, receipt: v1::JobReceipt, random: &mut Random) -> Txn {
    let id = receipt.id.clone();
    let token = receipt.token;
    let receipts = vec![receipt];

    match random.below(6) {
        // Give the job back, so that it is delivered again.
        0 => {
            let delay_ms = Some(random.below(500));
            let reason = "simulated".to_owned();
            Txn::of(v1::NackRequest { id, token, delay_ms, reason, ..Default::default() }.into())
        }
        // Keep the job for longer.
        1 => Txn::of(
            v1::JobHeartbeatRequest { id, token, extend_ms: Some(2_000), ..Default::default() }
                .into(),
        ),
        // Finish the job, and receive the next one in the same call.
        2 => {
            let receive = Some(receive(random));
            Txn::of(v1::AckRequest { receipts, receive, ..Default::default() }.into())
        }
        // Finish the job, and mark its effect in the same commit. No job may be marked twice.
        _ => {
            let once = once(format!("job={id}"), number);
            let ack = v1::AckRequest { receipts, ..Default::default() };
            Txn { then: vec![ack.into(), once], ..Txn::default() }
        }
    }
}

/// Generates an `IdempotencyBegin`. If an attempt dies, some keys are retried automatically
/// (`OnUnknown::Retry`), and others need an explicit decision (`OnUnknown::Ask`).
fn begin(random: &mut Random) -> Op {
    let on_unknown = if random.chance(2, 3) { v1::OnUnknown::Retry } else { v1::OnUnknown::Ask };
    let key = name(if on_unknown == v1::OnUnknown::Retry { "i" } else { "n" }, random);
    v1::IdempotencyBeginRequest {
        scope: SCOPE.into(),
        attempt_ttl_ms: Some(random.between(1_000, 4_000)),
        retention_ms: Some(retention_ms(&key)),
        wait_ms: *random.pick(&[0, 0, 1_000]),
        on_unknown: on_unknown.into(),
        key,
        ..Default::default()
    }
    .into()
}

/// Generates a request about an attempt, which may be stale: fails it, frees its key so that the
/// work runs again, extends it, or completes it.
fn use_attempt(number: u64, key: String, attempt: u64, random: &mut Random) -> Txn {
    let scope = SCOPE.to_owned();

    Txn::of(match random.below(8) {
        // The worker reports a failure that allows another attempt.
        0 => {
            let how = Some(v1::idempotency_fail_request::How::Retryable(true));
            v1::IdempotencyFailRequest { scope, key, attempt, how, ..Default::default() }.into()
        }
        // An operator settles an unknown outcome by freeing the key.
        1 => {
            let decision = Some(v1::idempotency_reconcile_request::Decision::Release(true));
            v1::IdempotencyReconcileRequest {
                scope,
                key,
                attempt: Some(attempt),
                decision,
                ..Default::default()
            }
            .into()
        }
        // The worker needs more time.
        2 | 3 => {
            let attempt_ttl_ms = Some(random.between(1_000, 3_000));
            v1::IdempotencyHeartbeatRequest {
                scope,
                key,
                attempt,
                attempt_ttl_ms,
                ..Default::default()
            }
            .into()
        }
        // In half of the cases, the worker stores a result.
        _ => {
            // The call's number makes each result unique, so that a wrong replay is noticed.
            let result = Some(v1::IdempotencyResult {
                status: 200,
                body: number.to_string(),
                ..Default::default()
            });
            v1::IdempotencyCompleteRequest { scope, key, attempt, result, ..Default::default() }
                .into()
        }
    })
}

/// Generates a request that a client sends twice, to check that it takes effect only once.
pub(super) fn repeatable_request(random: &mut Random) -> Txn {
    let next = v1::SequenceNextRequest {
        name: "again".into(),
        block: Some(random.between(1, 5)),
        ..Default::default()
    };
    Txn { request: Some(RequestId::Uuid(random.bytes())), ..Txn::of(next.into()) }
}

fn reserve(requester: &Requester<'_>, random: &mut Random) -> Op {
    let pool = name("p", random);
    match random.below(8) {
        0 | 1 => v1::PoolCreateRequest { name: pool, capacity: 5, ..Default::default() }.into(),
        2 => v1::PoolReturnRequest {
            name: pool,
            quantity: random.between(1, 2),
            ..Default::default()
        }
        .into(),
        _ => v1::ReserveRequest {
            pool,
            quantity: random.between(1, 3),
            hold_ms: Some(random.between(1_000, 4_000)),
            session: requester.client.session.filter(|_| random.coin()).map_or(0, |(id, ..)| id.0),
            owner_id: format!("call {}", requester.number),
            wait: Some(v1::reserve_request::Wait::WaitMs(*random.pick(&[0, 1_500]))),
            ..Default::default()
        }
        .into(),
    }
}

/// The native API calls among a transaction's operations.
pub(super) fn calls(txn: &Txn) -> impl Iterator<Item = &Call> {
    txn.then.iter().filter_map(|op| match op {
        Op::Call(logged) => Some(&logged.call),
        _ => None,
    })
}

/// How long a transaction may block before its reply, in milliseconds.
pub(super) fn wait_ms(txn: &Txn) -> u64 {
    let ms = |wait| match wait {
        Wait::None => 0,
        Wait::Ms(ms) => ms,
        Wait::Forever => FOREVER_MS,
    };
    let calls = calls(txn).map(|call| match call {
        Call::Reserve(reserve) => ms(reserve.waits()),
        Call::JobReceive(receive) => receive.wait_ms,
        Call::JobAck(ack) => ack.receive.as_ref().map_or(0, |receive| receive.wait_ms),
        Call::LockAcquire(acquire) => ms(acquire.waits()),
        Call::LockAcquireMany(acquire) => ms(acquire.waits()),
        Call::IdempotencyBegin(begin) => begin.wait_ms,
        _ => 0,
    });
    calls.max().unwrap_or(0)
}
