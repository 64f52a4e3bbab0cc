//! No command bypasses the work budget, the memory limit or the permission check.
//!
//! One script runs every command: each `Op`, each call of `entry/calls.rs`, and each write of
//! ZooKeeper and Consul. Before a command runs, each test tries it on copies of the state. The list
//! of commands comes from their declarations, so a new command fails all these tests until it has a
//! line in the script. An exemption must be named in one of the lists below.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Mutex;

use tenure_machine::consul::*;
use tenure_machine::*;

use crate::frozen::Step;
use crate::script::{meta, snapshot};
use crate::work::{Log, code_of, m, node, of_consul, put, service_spec, session};

/// The operations that only members and operators propose. They cannot be undone, or are small.
const OF_MEMBERS: &str = "Compact Genesis RaiseVersion SetLimit SetTokenKey CutHistory \
    ReclaimMemory EndLogin MemberAdd MemberPromote MemberRemove MemberUpdate MemberInvite \
    MemberRegister MemberSeen MemberFork SessionCheckpoint EndReceives Store MajorityRestarted \
    OldClusterServed";

/// The commands that end, delete or renew something. Alone, they may exceed the work budget.
const UNLIMITED: &str = "Delete SessionEnd SessionExpire Probed Tick UserDelete CounterDelete \
    PoolConfigure ScheduleDismiss CrashDismiss \
    PoolDelete PoolResize PoolRestock PoolReturn ReservationConfirm ReservationCancel \
    ReservationExtend ReservationCancelWait IdempotencyHeartbeat IdempotencyComplete \
    IdempotencyFail IdempotencyReconcile IdempotencyDelete IdempotencyCancelWait JobAck JobNack \
    JobRelease JobHeartbeat JobCancel JobRunNow \
    JobPurge QueueCancelWait ServiceDeregister ServiceHeartbeat \
    ServiceDrain ScheduleDelete SchedulePause ConfigAbort ConfigDelete LockRelease LockCancelWait \
    LockForceRelease BackupReport BackupForget RestoreConfigure ZnodeDelete Tree/Delete \
    BackupReportFork BackupAcceptLoss Consul/Key/Unlock Consul/Key/Delete Consul/Key/DeleteCas \
    Consul/Key/DeleteTree Consul/Node/Delete Consul/Service/Delete Consul/Check/Delete \
    Consul/SessionDestroy Consul/SessionsDestroy Consul/Agent/RemoveService \
    Consul/Agent/RemoveCheck Consul/Agent/Probed";

/// The commands that need only a login. They read and change nothing of other users.
const FOR_ANY_USER: &str = "QueueCancelWait Consul/Invalid";

/// A user who is logged in, and has no permissions.
const GUEST: &str = "guest";
const NS: NamespaceId = NamespaceId::DEFAULT;
const OWN_SESSION: u64 = 1;
const HOUR_MS: u64 = 3_600_000;
/// The size of values. It is far above the fixed charges, which would hide an uncounted value.
const VALUE_BYTES: usize = 10_000;

#[test]
fn every_command_is_metered_and_rolled_back_above_the_budget() {
    check_each_command(|log, name, txn| {
        let mut ran = log.fork();
        let mut idle = log.fork();
        let _ = ran.submit(txn.clone());
        idle.apply(0, Vec::new());

        let work = ran.out.work;
        let before = contents(&mut idle);
        let events: usize =
            ran.out.changes.iter().map(|change| change.record.as_bytes().len()).sum();
        let written = contents(&mut ran).len().saturating_sub(before.len()).max(events);
        if work < written.max(1) as u64 {
            return Err(format!("is charged {work} for writing {written} bytes"));
        }

        let is_exempt = is_listed(UNLIMITED, name) || is_listed(OF_MEMBERS, name);
        // The first budget stops the command at its beginning, and the second at its end.
        for budget in [1, work - 1] {
            let mut limited = log.fork();
            limited.set_budget(budget);
            let mut idle = limited.fork();
            idle.apply(0, Vec::new());

            let result = limited.submit(txn.clone());
            let is_refused =
                result.as_ref().is_err_and(|it| code_of(it) == Some(RuleErrorCode::TooLarge));
            if is_refused == is_exempt {
                return Err(format!(
                    "has work {work}, and with a budget of {budget} returns {:.200}",
                    debug(&result)
                ));
            }
            if is_refused && traces(&mut limited) != traces(&mut idle) {
                return Err(format!("leaves a trace when it is refused at a budget of {budget}"));
            }
        }
        Ok(())
    });
}

#[test]
fn no_command_grows_the_state_beyond_the_memory_limit() {
    check_each_command(|log, name, txn| {
        // These must work when the memory is full, and may add a small record such as a lock event.
        let must_work =
            is_listed(UNLIMITED, name) || is_listed(OF_MEMBERS, name) || name == "JobReceive";

        for request in [None, Some(RequestId::Uuid([0xfe; 16]))] {
            let mut full = log.fork();
            let limit = full.machine.memory().lasting();
            full.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: limit }))
                .unwrap();

            let _ = full.submit(Txn { request, ..txn.clone() });
            let excess = full.machine.memory().lasting().saturating_sub(limit);
            if excess > if must_work { 1 << 10 } else { 0 } {
                return Err(format!(
                    "passes the memory limit by {excess} bytes, with the request id {request:?}"
                ));
            }
        }
        Ok(())
    });
}

/// Builds that count differently refuse different writes. Each command runs twice, because many are
/// refused the second time, and the refusal is remembered.
#[test]
fn the_accounted_size_of_a_command_never_changes() {
    static LINES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    let sizes_at = |version| {
        check_each_command_at(version, |log, name, txn| {
            let mut log = log.fork();
            let added = [0xfd, 0xfe].map(|id| {
                let before = log.machine.memory().lasting();
                let _ = log.submit(Txn { request: Some(RequestId::Uuid([id; 16])), ..txn.clone() });
                log.machine.memory().lasting().cast_signed() - before.cast_signed()
            });

            LINES.lock().unwrap().entry(name.to_owned()).or_insert(format!("{added:?}"));
            Ok(())
        });
        std::mem::take(&mut *LINES.lock().unwrap())
    };

    // A later version has a line only where it counts differently.
    let first = sizes_at(1);
    let later = (2..=CLUSTER_VERSION).flat_map(|version| {
        let differing =
            sizes_at(version).into_iter().filter(|(name, size)| first.get(name) != Some(size));
        differing.map(move |(name, size)| (format!("{name}/version-{version}"), size))
    });
    let lines = Vec::from_iter(first.clone().into_iter().chain(later));
    crate::golden::compare_with_file("accounting.golden", &lines);
}

#[test]
fn every_command_needs_a_permission() {
    check_each_command(|log, name, txn| {
        let mut log = log.fork();
        if log.machine.access_mode() != AccessMode::On {
            log.run(m!(AccessEnableRequest));
        }

        let result = log.submit(Txn { principal: GUEST.into(), ..txn.clone() });

        // The command succeeds for `root`, so `NotFound` hides an object from this user.
        let code = result.as_ref().err().and_then(code_of);
        let is_denied = matches!(code, Some(RuleErrorCode::Denied | RuleErrorCode::NotFound));
        if is_denied == is_listed(FOR_ANY_USER, name) {
            return Err(format!("returns {:.200} to a user without permissions", debug(&result)));
        }
        Ok(())
    });
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

fn debug(value: &impl Debug) -> String {
    format!("{value:?}")
}

/// All tables, as in a snapshot. The header is left out because it has the work debts, and the last
/// block because it has a checksum of the header.
fn contents(log: &mut Log) -> Vec<u8> {
    let blocks = snapshot(&mut log.machine, usize::MAX);
    blocks[1..blocks.len() - 1].concat()
}

/// Everything that the last entry could have changed or sent.
fn traces(log: &mut Log) -> impl PartialEq + use<> {
    let machine = &log.machine;
    let out = &log.out;
    let of_others = out
        .replies
        .iter()
        .filter(|(ticket, _)| ticket.number != machine.position().index.0 << 16)
        .count();
    let sent = (out.changes.clone(), out.sessions.clone(), of_others);
    (machine.revision(), machine.checksum(), machine.memory().used, sent, contents(log))
}

// ---- The list of commands ----

/// The names of all commands, such as `Put`, `LockAcquire` and `Consul/Key/Set`.
fn all_commands() -> BTreeSet<String> {
    fn below(prefix: &str, variants: &[&str]) -> Vec<String> {
        variants.iter().map(|variant| format!("{prefix}/{variant}")).collect()
    }
    let of_consul = |op: &&str| match *op {
        "Key" => below("Consul/Key", KeyVerb::VARIANTS),
        "Node" | "Service" | "Check" => below(&format!("Consul/{op}"), CatalogVerb::VARIANTS),
        "Agent" => below("Consul/Agent", AgentOp::VARIANTS),
        op => below("Consul", &[op]),
    };
    let call =
        |(_, number): &(&str, u64)| variant(&Call::read(*number, Default::default()).unwrap().0);
    let of_op = |op: &&str| match *op {
        "Call" => Call::PATHS.iter().map(call).collect(),
        "Tree" => below("Tree", TreeChange::VARIANTS),
        "Consul" => ConsulOp::VARIANTS.iter().flat_map(of_consul).collect(),
        op => vec![op.to_owned()],
    };
    Op::VARIANTS.iter().flat_map(of_op).collect()
}

fn name_of(op: &Op) -> String {
    match op {
        Op::Call(logged) => variant(&logged.call),
        Op::Tree(write) => format!("Tree/{}", variant(&write.changes[0])),
        Op::Consul(write) => match &write.ops[0] {
            ConsulOp::Key(op) => format!("Consul/Key/{}", variant(&op.verb)),
            op @ (ConsulOp::Node { verb, .. }
            | ConsulOp::Service { verb, .. }
            | ConsulOp::Check { verb, .. }) => {
                format!("Consul/{}/{}", variant(op), variant(verb))
            }
            ConsulOp::Agent { request, .. } => format!("Consul/Agent/{}", variant(request)),
            op => format!("Consul/{}", variant(op)),
        },
        op => variant(op),
    }
}

fn variant(value: &impl Debug) -> String {
    debug(value).chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Tries a command, which has this name, on copies of the state. The error says what is wrong.
type Check = fn(&mut Log, &str, &Txn) -> Result<(), String>;

struct Walk {
    log: Log,
    version: u16,
    check: Check,
    missing: BTreeSet<String>,
    failures: Vec<String>,
}

/// A log that has every command.
pub(crate) fn log() -> Vec<Step> {
    check_each_command(|_, _, _| Ok(()))
}

fn check_each_command(check: Check) -> Vec<Step> {
    check_each_command_at(CLUSTER_VERSION, check)
}

fn check_each_command_at(version: u16, check: Check) -> Vec<Step> {
    let all = all_commands();
    let listed = [OF_MEMBERS, UNLIMITED, FOR_ANY_USER].into_iter().flat_map(str::split_whitespace);
    let failures = listed
        .filter(|name| !all.contains(*name))
        .map(|name| format!("{name} is not a command"))
        .collect();

    let log = Log { steps: Some(Vec::new()), ..Log::default() };
    let walk = &mut Walk { log, version, check, missing: all, failures };
    walk.log.run(m!(RoleAddRequest, name: ROOT));
    walk.log.run(m!(UserAddRequest, name: ROOT, no_password: true, roles: [ROOT.to_owned()]));
    walk.log.run(m!(UserAddRequest, name: GUEST, no_password: true));
    walk.run(m!(AccessEnableRequest));

    let parts = [
        members,
        keys,
        counters_and_pools,
        idempotency,
        queues,
        services,
        configs,
        locks,
        tree,
        consul_catalog,
        consul_agent,
        consul_keys,
        since_version_2,
        since_version_3,
        access,
    ];
    for part in parts {
        part(walk);
    }

    walk.failures
        .extend(walk.missing.iter().map(|name| format!("{name} has no line in the script")));
    assert!(walk.failures.is_empty(), "{}", walk.failures.join("\n"));
    walk.log.steps.take().unwrap()
}

impl Walk {
    /// Checks a transaction as the command `name`, and then applies it.
    fn submit(&mut self, name: &str, txn: Txn) -> Result<OpReply, Rejection> {
        let txn = Txn { principal: ROOT.into(), ..txn };
        self.missing.remove(name);
        // Time passes, so that the work debt of earlier commands is repaid.
        self.log.apply(4, Vec::new());
        self.failures.extend(
            (self.check)(&mut self.log, name, &txn).err().map(|wrong| format!("{name} {wrong}")),
        );
        self.log.submit(txn)
    }

    /// Checks and applies an operation. It must succeed, because a refusal would prove nothing.
    fn run(&mut self, op: impl Into<Op>) -> OpReply {
        let op = op.into();
        let name = name_of(&op);
        match self.submit(&name, Txn::of(op)) {
            Ok(OpReply::Tree(TreeReply::Failed { reason, .. })) => {
                self.failures.push(format!("{name}: {reason:?}"))
            }
            Ok(OpReply::Consul(ConsulReply::PreconditionFailed)) => {
                self.failures.push(format!("{name} has failed"))
            }
            Ok(reply) => return reply,
            Err(rejection) => self.failures.push(format!("{name} has failed: {rejection}")),
        }
        OpReply::Done
    }

    /// Starts a wait, and returns the request id by which it can be cancelled.
    fn start_wait(&mut self, op: impl Into<Op>) -> v1::RequestMeta {
        let id = RequestId::Uuid([self.log.machine.position().index.0 as u8 | 1; 16]);
        self.log
            .submit(Txn { principal: ROOT.into(), request: Some(id), ..Txn::of(op.into()) })
            .unwrap();
        meta(id)
    }

    fn consul(&mut self, op: ConsulOp) {
        self.run(of_consul(vec![op]));
    }

    /// The token that the last command has granted.
    fn token(&self) -> u64 {
        self.log.machine.revision().0
    }
}

fn large_value(letter: char) -> String {
    letter.to_string().repeat(VALUE_BYTES)
}

// ---- The script ----

fn members(walk: &mut Walk) {
    walk.run(Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: walk.version });
    walk.run(Op::RaiseVersion { to: walk.version });

    walk.run(m!(BackupReportRequest, name: "b"));
    walk.run(Op::MajorityRestarted { id: 7, committed: Index(1) });
    walk.run(Op::OldClusterServed);
    walk.run(m!(BackupReportForkRequest, cluster_id: 1u64, id: 8u64, cause: v1::BackupForkCause::Rollback));
    walk.run(v1::BackupAcceptLossRequest::default());
    walk.run(m!(BackupForgetRequest, name: "b"));
    walk.run(m!(RestoreConfigureRequest, voters: Some(1)));

    walk.run(Op::SetLimit { limit: Limit::LockWaiters, value: 100 });
    walk.run(Op::SetTokenKey { key: [1; 32].into() });
    walk.run(Op::ReclaimMemory { bytes: 1 });

    for (n, role) in [(1, MemberRole::Voter), (2, MemberRole::Learner)] {
        let id = MemberId(n);
        let name = format!("m{n}").into();
        let peer = format!("h:{n}").into();
        walk.run(Op::MemberAdd { id, name, peer, role, replaces: None, join: [0; 32] });
        walk.run(Op::MemberInvite { id, join: [1; 32] });
        walk.run(Op::MemberRegister {
            id,
            storage: [n as u8; 16],
            boots: 1,
            peer: "".into(),
            reached_at: "".into(),
            clients: Vec::new(),
            cluster_version: CLUSTER_VERSION,
            release: "1".into(),
            ports: Vec::new(),
        });
    }

    let id = MemberId(2);
    walk.run(Op::MemberSeen { id, index: Index(1) });
    walk.run(Op::EndReceives { member: id, boot: 1 });
    walk.run(Op::Store(StoreOp::Detach { accept_loss: false }));
    walk.run(Op::MemberFork { id, fork: ForkState::Open });
    walk.run(Op::MemberUpdate { id, peer: "h:3".into() });
    walk.run(Op::MemberPromote { id });
    walk.run(Op::remove_member(id));
}

fn keys(walk: &mut Walk) {
    let span = Span::etcd(Space::Keys, NS, b"a", b"z");
    walk.run(session(SessionId(OWN_SESSION)));
    walk.run(Op::Put(put("a", VALUE_BYTES as u64)));
    walk.run(Op::Put(Put { keep_value: true, ..put("a", 0) }));
    walk.run(Op::Range(Range::of(span.clone())));

    let then = vec![Op::Put(put("b", VALUE_BYTES as u64))];
    walk.run(Op::Txn(Box::new(SubTxn { compares: Vec::new(), then, otherwise: Vec::new() })));
    walk.run(Op::Require(Box::new(Condition::CounterWithin(CounterWithin {
        name: (*b"c").into(),
        min: 0,
        max: 0,
    }))));
    let compares = vec![Compare {
        span: span.clone(),
        relation: Relation::Equal,
        target: CompareTarget::Version(9),
    }];
    walk.submit("Explain", Txn { compares, otherwise: vec![Op::Explain], ..Txn::default() })
        .unwrap();

    walk.run(Op::Delete(Delete { span, prev: true }));
    walk.run(Op::CutHistory { namespace: NS, revision: Revision(2) });
    walk.run(Op::Compact { revision: 3 });

    let id = SessionId(2);
    walk.run(session(id));
    let token = walk.token();
    walk.run(Op::Put(Put { session: id, ..put("owned", VALUE_BYTES as u64) }));
    walk.run(Op::SessionCheckpoint { session: id, token, remaining_ms: Some(1) });
    walk.run(Op::SessionExpire { session: id, token, term: Term(1) });
    walk.run(session(id));
    walk.run(Op::SessionEnd { session: id, token: None });
}

fn since_version_2(walk: &mut Walk) {
    if walk.version < 2 {
        let newer = ["PoolConfigure", "ScheduleDismiss", "CrashReport", "CrashDismiss"];
        walk.missing.retain(|name| !newer.contains(&&**name));
        return;
    }
    walk.run(m!(PoolConfigureRequest, name: "p", key_retention_ms: HOUR_MS));
    walk.log
        .submit(Txn {
            principal: ROOT.into(),
            ..Txn::of(m!(SchedulePutRequest, name: "t", calendar: "@daily", queue: "t").into())
        })
        .unwrap();
    walk.run(m!(ScheduleDismissRequest, name: "t"));
    walk.run(m!(CrashReportRequest, kind: "service", name: "gone"));
    walk.run(m!(CrashDismissRequest, kind: "service", name: "gone"));
}

fn since_version_3(walk: &mut Walk) {
    if walk.version < 3 {
        walk.missing.retain(|name| !["JobPatch", "JobRetire", "BackupMarkDone"].contains(&&**name));
        return;
    }
    let settings = m!(QueueSettings, tenant_rate_limit: 1u64);
    walk.run(m!(QueueConfigureRequest, queue: "hotels", settings: settings));
    walk.run(m!(EnqueueRequest, queue: "hotels", jobs: [m!(NewJob, tenant: "ritz")]));
    let id = format!("{}-0", walk.token());
    walk.run(m!(ReceiveRequest, queues: ["hotels".to_owned()]));

    let token = walk.token();
    walk.run(m!(JobPatchRequest, id: &id, token: token, name: "survey"));
    walk.run(m!(JobRetireRequest, id: &id, token: token, names: ["paid".to_owned()]));

    walk.run(m!(BackupMarkDoneRequest, service: "shop", keys: ["lost".to_owned()]));
}

fn counters_and_pools(walk: &mut Walk) {
    walk.run(m!(CounterAddRequest, name: "c", delta: 1i64));
    walk.run(m!(CounterSetRequest, name: "d", value: 5i64));
    walk.run(m!(CounterDeleteRequest, name: "c"));
    walk.run(m!(SequenceNextRequest, name: "s"));

    walk.run(m!(PoolCreateRequest, name: "p", capacity: 1u64));
    walk.run(m!(PoolDeleteRequest, name: "p"));
    walk.run(m!(PoolCreateRequest, name: "p", capacity: 1u64));
    walk.run(m!(PoolRestockRequest, name: "p", quantity: 2u64));
    walk.run(m!(PoolResizeRequest, name: "p", capacity: 2u64));

    let reserve = m!(
        ReserveRequest, pool: "p", quantity: 1u64, wait: v1::reserve_request::Wait::WaitMs(HOUR_MS)
    );
    let [(id, token), other] = [(); 2].map(|()| {
        let OpReply::Call(reply) = walk.run(reserve.clone()) else { panic!("{:?}", walk.failures) };
        let CallReply::Reserve(hold) = &*reply else { panic!("{reply:?}") };
        (hold.id, hold.token)
    });

    let waiting = walk.start_wait(reserve.clone());
    walk.run(m!(ReservationCancelWaitRequest, pool: "p", reserve: waiting));
    walk.run(reserve);
    walk.run(m!(ReservationCancelRequest, pool: "p", id: other.0, token: other.1));

    walk.run(m!(ReservationExtendRequest, pool: "p", id: id, token: token, hold_ms: HOUR_MS));
    walk.run(m!(ReservationConfirmRequest, pool: "p", id: id, token: token));
    walk.run(m!(PoolReturnRequest, name: "p", quantity: 1u64));
}

fn idempotency(walk: &mut Walk) {
    use v1::idempotency_fail_request::How;
    use v1::idempotency_reconcile_request::Decision;

    let result = || m!(IdempotencyResult, body: large_value('r'));

    walk.run(m!(IdempotencyBeginRequest, key: "a"));
    let attempt = walk.token();
    walk.run(m!(IdempotencyBeginRequest, key: "a", wait_ms: 1_000u64, waiter: "other"));
    walk.run(m!(IdempotencyCancelWaitRequest, key: "a", waiter: "other"));
    walk.run(m!(IdempotencyHeartbeatRequest, key: "a", attempt: attempt));
    walk.run(m!(IdempotencyCompleteRequest, key: "a", attempt: attempt, result: result()));
    walk.run(m!(IdempotencyDeleteRequest, key: "a", reason: "test"));

    for (key, how) in [("b", How::Final(result())), ("c", How::Unknown(true))] {
        walk.run(m!(IdempotencyBeginRequest, key: key));
        walk.run(m!(IdempotencyFailRequest, key: key, attempt: walk.token(), how: how));
    }
    walk.run(m!(IdempotencyReconcileRequest, key: "c", decision: Decision::Complete(result())));

    walk.run(m!(IdempotencyOnceRequest, key: "d", result: result()));
}

fn queues(walk: &mut Walk) {
    let receive = || m!(ReceiveRequest, queues: ["q".to_owned()], wait_ms: 1_000u64, receiver: "r");
    let deliver = |walk: &mut Walk| {
        walk.run(m!(EnqueueRequest, queue: "q", jobs: [m!(NewJob, payload: large_value('p'))]));
        let OpReply::Call(reply) = walk.run(receive()) else { panic!("{:?}", walk.failures) };
        let CallReply::JobReceive(received) = &*reply else { panic!("{reply:?}") };
        (received.jobs[0].id.clone(), received.jobs[0].token)
    };

    walk.run(m!(QueueConfigureRequest, queue: "q", settings: m!(QueueSettings, paused: false)));
    walk.run(receive());
    walk.run(m!(QueueCancelWaitRequest, receiver: "r"));

    let (id, token) = deliver(walk);
    walk.run(m!(JobHeartbeatRequest, id: &id, token: token, progress: large_value('h')));
    walk.run(
        m!(AckRequest, receipts: [m!(JobReceipt, id: id, token: token, result: large_value('r'))]),
    );

    let (id, token) = deliver(walk);
    walk.run(m!(JobWaitRequest, id: &id, token: token, name: "paid", timeout_ms: 60_000u64));
    walk.run(m!(JobSendRequest, id: &id, name: "paid", value: large_value('s')));
    walk.run(m!(JobReleaseRequest, id: &id, token: token));
    walk.run(m!(JobRunNowRequest, id: &id));
    walk.run(m!(JobCancelRequest, id: id, reason: large_value('c')));

    let (id, token) = deliver(walk);
    walk.run(m!(NackRequest, id: id, token: token, dead: true, reason: large_value('n')));
    walk.run(m!(RedriveRequest, queue: "q"));
    walk.run(m!(PurgeRequest, queue: "q", confirm: "q"));

    walk.run(m!(
        SchedulePutRequest,
        name: "s",
        calendar: "@every 1h",
        queue: "q",
        job: m!(NewJob, payload: large_value('s'))
    ));
    let name = "s".into();
    let changed = walk.log.machine.revision();
    walk.run(Op::Tick(Box::new(ScheduleTick {
        name,
        changed,
        seen: 0,
        at: 1,
        run: true,
        next: 2,
        ..Default::default()
    })));
    walk.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    walk.run(m!(ScheduleRunRequest, name: "s"));
    walk.run(m!(SchedulePauseRequest, name: "s"));
    walk.run(m!(ScheduleResumeRequest, name: "s"));
    walk.run(m!(ScheduleDeleteRequest, name: "s"));

    let settings = m!(QueueSettings, cleanup: "q".to_owned());
    walk.run(m!(PurgeRequest, queue: "q", confirm: "q"));
    walk.run(m!(QueueConfigureRequest, queue: "first", settings: settings));
    walk.run(
        m!(EnqueueRequest, queue: "first", jobs: [m!(NewJob, key: "k", payload: large_value('p'))]),
    );
    walk.run(m!(JobCancelRequest, queue: "first", key: "k"));
    let (id, token) = deliver(walk);
    walk.run(m!(StepOutcomeRequest, id: &id, token: token, name: "charge"));
    walk.run(m!(AckRequest, receipts: [m!(JobReceipt, id: id, token: token)]));
}

fn services(walk: &mut Walk) {
    use v1::service_check::Kind;
    let register = |instance: &str, kind: Kind| {
        let check = m!(ServiceCheck, kind: kind);
        let tags = Vec::from_iter((0..8).map(|n| format!("{n:0250}")));
        m!(
            ServiceRegisterRequest,
            service: "s",
            instance: instance,
            address: "h",
            port: 80u32,
            check: check,
            tags: tags
        )
    };

    walk.run(m!(ServiceGuardRequest, service: "s", percent: 50u32));
    walk.run(register("beats", Kind::TtlMs(10_000)));
    walk.run(m!(
        ServiceHeartbeatRequest,
        service: "s",
        instance: "beats",
        health: Health::Critical,
        reason: "down"
    ));
    walk.run(m!(ServiceDrainRequest, service: "s", instance: "beats"));
    walk.run(m!(ServiceDeregisterRequest, service: "s", instance: "beats"));

    walk.run(register("probed", Kind::Tcp(m!(TcpProbe))));
    let result = ProbeResult {
        service: "s".into(),
        instance: "probed".into(),
        token: walk.log.machine.revision(),
        term: 1,
        health: Health::Passing,
        reason: "up".into(),
    };
    walk.run(Op::Probed(Box::new(result)));
}

fn configs(walk: &mut Walk) {
    let publish = |letter| m!(ConfigPublishRequest, key: "c", content: large_value(letter));
    let candidate = |letter| v1::ConfigPublishRequest {
        rollout: Some(m!(ConfigRollout, share: 1u32)),
        ..publish(letter)
    };

    walk.run(publish('1'));
    walk.run(candidate('2'));
    walk.run(
        m!(ConfigStageRequest, key: "c", version: 2u64, rollout: m!(ConfigRollout, share: 2u32)),
    );

    walk.run(m!(ConfigAbortRequest, key: "c", version: 2u64));
    walk.run(candidate('3'));
    walk.run(m!(ConfigPromoteRequest, key: "c", version: 3u64));
    walk.run(m!(ConfigRollbackRequest, key: "c", version: 1u64));

    // The server has checked version 4 against the schema.
    let schema = format!(r#"{{"title":"{}"}}"#, large_value('s'));
    let call = m!(ConfigSetSchemaRequest, key: "c", schema: schema).into_call();
    walk.run(Op::Call(Box::new(LoggedCall { call, server_input: ServerInput::check(4) })));
    walk.run(m!(ConfigDeleteRequest, key: "c"));
}

fn locks(walk: &mut Walk) {
    let acquire = |owner: &str| {
        m!(
            LockAcquireRequest,
            name: "l",
            owner_id: owner,
            session: OWN_SESSION,
            wait: Wait::Forever,
            value: large_value('a')
        )
    };

    walk.run(acquire("first"));
    let token = walk.token();
    let value = large_value('p').repeat(2);
    walk.run(m!(LockPublishRequest, name: "l", session: OWN_SESSION, token: token, value: value));

    let waiting = walk.start_wait(acquire("second"));
    walk.run(m!(LockCancelWaitRequest, name: "l", session: OWN_SESSION, acquire: waiting));
    walk.run(acquire("third"));
    walk.run(
        m!(LockReleaseRequest, name: "l", session: OWN_SESSION, token: token, owner_id: "first"),
    );
    walk.run(m!(LockForceReleaseRequest, name: "l", expected_token: walk.token(), reason: "test"));

    let permits =
        m!(LockItem, name: "permits", mode: v1::LockMode::Permits, permits: 1_000u32, of: 1_000u32);
    walk.run(m!(
        LockAcquireManyRequest,
        locks: [m!(LockItem, name: "l"), permits],
        session: OWN_SESSION,
        owner_id: "all"
    ));
    walk.run(m!(LockResizeRequest, name: "permits", of: 2_000u32));
}

fn tree(walk: &mut Walk) {
    let id = SessionId(3);
    walk.run(session(id));
    walk.run(Op::TreeConnect { session: id, secret: [7; 16], seen: Revision(0) });
    let connection = walk.log.machine.revision();

    let acl = vec![AclEntry::anyone(perms::ALL)];
    let data = |text: String| Some(text.as_bytes().into());
    let create = |path: &str| {
        let lifetime = ZnodeLifetime::UntilDeleted;
        let path = path.into();
        let data = data(large_value('c'));
        let acl = acl.clone();
        TreeChange::Create(NewZnode { path, data, acl, lifetime, is_sequential: false })
    };
    let user = AclEntry {
        perms: perms::ALL,
        scheme: "digest".into(),
        id: format!("{}:x", large_value('u')).into(),
    };
    let changes = [
        create("/a"),
        create("/b"),
        TreeChange::SetData {
            path: "/a".into(),
            data: data(large_value('s').repeat(2)),
            version: -1,
        },
        TreeChange::SetAcl {
            path: "/a".into(),
            acl: [acl.clone(), vec![user]].concat(),
            version: -1,
        },
        TreeChange::Check { path: "/a".into(), version: -1 },
        TreeChange::Delete { path: "/a".into(), version: -1 },
    ];

    for (number, change) in (0..).zip(changes) {
        let write = TreeWrite {
            session: id,
            connection,
            number,
            identities: Vec::new(),
            changes: vec![change],
        };
        walk.run(Op::Tree(Box::new(write)));
    }
    walk.run(m!(ZnodeDeleteRequest, path: "/b"));
}

fn check_spec(id: &str, service: &str, runner: CheckRunner) -> CheckSpec {
    CheckSpec {
        id: id.into(),
        service: service.into(),
        runner,
        notes: large_value('n').into(),
        ..CheckSpec::default()
    }
}

fn passing(output: &str) -> CheckResult {
    CheckResult { status: Health::Passing, output: output.into() }
}

fn consul_catalog(walk: &mut Walk) {
    let service =
        |verb, id: &str| ConsulOp::Service { verb, node: "n".into(), spec: service_spec(id, 40) };
    let check = |verb, id: &str| {
        let spec = check_spec(id, "", CheckRunner::External);
        ConsulOp::Check { verb, node: "n".into(), spec, result: passing("") }
    };

    walk.consul(node(CatalogVerb::Ensure));
    for (verb, id) in
        [(CatalogVerb::Set(None), "a"), (CatalogVerb::Get, "a"), (CatalogVerb::Ensure, "b")]
    {
        [node(verb), service(verb, id), check(verb, id)].into_iter().for_each(|op| walk.consul(op));
    }

    let verb = CatalogVerb::Delete(None);
    [check(verb, "a"), service(verb, "a"), node(verb)].into_iter().for_each(|op| walk.consul(op));

    let invalid = of_consul(vec![ConsulOp::Invalid("unknown verb".into())]);
    walk.submit("Consul/Invalid", Txn::of(invalid)).unwrap();
}

fn consul_agent(walk: &mut Walk) {
    let spec =
        NodeSpec { name: "n".into(), details: large_value('d').into(), ..NodeSpec::default() };
    let agent = Agent {
        session: Uuid { bytes: [9; 16] },
        is_member: false,
        remove_after_ms: HOUR_MS,
        listeners: Vec::new(),
    };
    walk.consul(ConsulOp::Attach { spec, agent, port: 0 });

    let run = |walk: &mut Walk, request| walk.consul(ConsulOp::Agent { node: "n".into(), request });
    let checks = vec![(check_spec("beats", "a", CheckRunner::Ttl(HOUR_MS)), passing(""))];
    run(walk, AgentOp::AddService { spec: service_spec("a", 40), checks, replaces: true });
    run(walk, AgentOp::Heartbeat { check: "beats".into(), result: passing(&"o".repeat(4_000)) });

    run(walk, AgentOp::AddCheck((check_spec("probed", "a", CheckRunner::Agent), passing(""))));
    let token = walk.log.machine.revision();
    run(
        walk,
        AgentOp::Probed { check: "probed".into(), token, result: passing(&"o".repeat(4_000)) },
    );

    run(walk, AgentOp::Maintenance { service: "a".into(), reason: Some(large_value('m').into()) });
    run(walk, AgentOp::RemoveCheck("probed".into()));
    run(walk, AgentOp::RemoveService("a".into()));
}

fn consul_keys(walk: &mut Walk) {
    walk.consul(ConsulOp::RaiseIndex(Revision(walk.token() + 1)));

    let ids = [1, 2].map(|byte| Uuid { bytes: [byte; 16] });
    for id in ids {
        let session = ConsulSession {
            id,
            name: "".into(),
            node: "n".into(),
            lock_delay_ns: 0,
            deletes: false,
            ttl_ms: 0,
            checks: Vec::new(),
            details: large_value('d').into(),
            created: Revision(0),
        };
        walk.consul(ConsulOp::SessionCreate(session));
    }

    use KeyVerb::*;
    let of_a = [
        CheckNotExists,
        Cas,
        Get,
        GetOrEmpty,
        GetTree,
        CheckIndex,
        Lock,
        CheckSession,
        Unlock,
        Delete,
    ];
    let others = [Set, DeleteCas, Lock, DeleteTree, SetFree, DeleteFree];
    for (n, verb) in of_a.into_iter().chain(others).enumerate() {
        let live = walk.log.machine.consul_key("a").filter(|pair| !pair.is_deleted);
        // Each value is larger than the last, so that each write grows the state.
        let index = live.map_or(Revision(0), |pair| pair.modified);
        let value = vec![1; n * VALUE_BYTES / 4].into();
        walk.consul(ConsulOp::Key(KeyOp {
            index,
            value,
            session: Some(ids[0]),
            ..KeyOp::new(verb, "a")
        }));
    }

    walk.consul(ConsulOp::SessionDestroy(ids[0]));
    walk.consul(ConsulOp::SessionsDestroy { node: "n".into() });

    walk.consul(ConsulOp::Fire(Event {
        id: ids[0],
        name: "e".into(),
        payload: large_value('e').as_bytes().into(),
        node_filter: "".into(),
        service_filter: "".into(),
        tag_filter: "".into(),
        fired: Revision(0),
    }));
}

fn access(walk: &mut Walk) {
    let permission = || m!(Permission, kind: "locks", name: "n".repeat(1_000), write: true);

    walk.run(m!(RoleAddRequest, name: "new"));
    walk.run(m!(UserAddRequest, name: "new", no_password: true));
    walk.run(m!(UserGrantRequest, name: "new", role: "new"));
    walk.run(m!(RoleGrantRequest, name: "new", permission: permission()));
    walk.run(m!(RoleRevokeRequest, name: "new", permission: permission()));
    walk.run(m!(UserSetPasswordRequest, name: "new", password_hash: format!("$2{:58}", "")));
    walk.run(Op::EndLogin { user: "new".into(), login: 1, for_ms: HOUR_MS });

    walk.run(m!(UserRevokeRequest, name: "new", role: "new"));
    walk.run(m!(RoleDeleteRequest, name: "new"));
    walk.run(m!(UserDeleteRequest, name: "new"));

    walk.run(m!(NamespaceCreateRequest, name: "new"));
    walk.run(
        m!(NamespaceConfigureRequest, name: "new", quota: m!(NamespaceQuota, bytes: 1u64 << 20)),
    );
    walk.run(m!(NamespaceDeleteRequest, name: "new"));
    walk.run(m!(AccessDisableRequest));
}
