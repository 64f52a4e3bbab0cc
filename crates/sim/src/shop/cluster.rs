//! The cluster as its callers see it: one state machine, with the clocks and the tasks of a leader.

use tenure_cron::{position_of, tick_of};
use tenure_machine::*;

use super::events::Plan;
use super::scheduler::Signal;
use super::{MINUTE, NEW_YEAR, Shop};
use crate::state::{MapStore, State};

/// All finished work of a year fits into half of this.
const MEMORY_LIMIT: u64 = 256 << 10;
const HISTORY_SHARE_PERCENT: u64 = 25;

/// A request that changes the state.
pub(super) trait Write: CallMessage + Clone {
    type Reply;
    fn reply(reply: CallReply) -> Self::Reply;
}

pub(super) trait Read {
    type Reply;
    fn query(self) -> Query;
    fn reply(reply: QueryReply) -> Self::Reply;
}

macro_rules! writes {
    ($($name:ident($request:ident) -> $reply:ident;)*) => {
        $(impl Write for v1::$request {
            type Reply = v1::$reply;
            fn reply(reply: CallReply) -> v1::$reply {
                let CallReply::$name(reply) = reply else { unreachable!("the reply of a call") };
                reply
            }
        })*
    };
}

macro_rules! reads {
    ($($name:ident($request:ident) -> $reply:ident;)*) => {
        $(impl Read for v1::$request {
            type Reply = v1::$reply;
            fn query(self) -> Query {
                Query::$name(self)
            }
            fn reply(reply: QueryReply) -> v1::$reply {
                let QueryReply::$name(reply) = reply else { unreachable!("the reply of a read") };
                reply
            }
        })*
    };
}

writes! {
    PoolCreate(PoolCreateRequest) -> PoolReply;
    PoolReturn(PoolReturnRequest) -> PoolReply;
    Reserve(ReserveRequest) -> ReserveReply;
    ReservationConfirm(ReservationConfirmRequest) -> ReservationReply;
    ReservationCancel(ReservationCancelRequest) -> ReservationReply;
    IdempotencyBegin(IdempotencyBeginRequest) -> IdempotencyBeginReply;
    IdempotencyHeartbeat(IdempotencyHeartbeatRequest) -> IdempotencyHeartbeatReply;
    IdempotencyComplete(IdempotencyCompleteRequest) -> IdempotencyCompleteReply;
    IdempotencyFail(IdempotencyFailRequest) -> IdempotencyFailReply;
    IdempotencyReconcile(IdempotencyReconcileRequest) -> IdempotencyReconcileReply;
    StepOutcome(StepOutcomeRequest) -> StepOutcomeReply;
    QueueConfigure(QueueConfigureRequest) -> QueueConfigureReply;
    JobEnqueue(EnqueueRequest) -> EnqueueReply;
    JobReceive(ReceiveRequest) -> ReceiveReply;
    JobHeartbeat(JobHeartbeatRequest) -> JobHeartbeatReply;
    JobAck(AckRequest) -> ReceiveReply;
    JobNack(NackRequest) -> MoveReply;
    JobRelease(JobReleaseRequest) -> MoveReply;
    JobCancel(JobCancelRequest) -> MoveReply;
    JobWait(JobWaitRequest) -> JobWaitReply;
    JobSend(JobSendRequest) -> JobSendReply;
    JobPatch(JobPatchRequest) -> JobPatchReply;
    JobRetire(JobRetireRequest) -> JobRetireReply;
    JobRedrive(RedriveRequest) -> SweepReply;
    JobPurge(PurgeRequest) -> SweepReply;
    SchedulePut(SchedulePutRequest) -> SchedulePutReply;
    ScheduleRun(ScheduleRunRequest) -> ScheduleRunReply;
    ScheduleDismiss(ScheduleDismissRequest) -> ScheduleDismissReply;
    LockAcquire(LockAcquireRequest) -> LockAcquireReply;
    BackupMarkDone(BackupMarkDoneRequest) -> BackupMarkDoneReply;
    RestoreConfigure(RestoreConfigureRequest) -> RestoreConfigureReply;
}

reads! {
    PoolGet(PoolGetRequest) -> PoolGetReply;
    ReservationGet(ReservationGetRequest) -> ReservationGetReply;
    IdempotencyGet(IdempotencyGetRequest) -> IdempotencyGetReply;
    IdempotencyList(IdempotencyListRequest) -> IdempotencyListReply;
    QueueList(QueueListRequest) -> QueueListReply;
    JobGet(JobGetRequest) -> JobGetReply;
    JobList(JobListRequest) -> JobListReply;
    ScheduleGet(ScheduleGetRequest) -> ScheduleGetReply;
}

pub(super) struct Cluster {
    state: State,
    store: MapStore,
    term: u64,
    leaderless_ms: u64,
    supported_version: u16,
    memory_limit: u64,
    /// When to propose a refused tick again.
    tick_retry_at: u64,
    pub(super) is_up: bool,
    pub(super) is_store_up: bool,
    pub(super) entries: u64,
}

impl Cluster {
    pub(super) fn new(plan: &Plan, supported_version: u16) -> Self {
        let mut cluster = Self {
            state: State::default(),
            store: MapStore::default(),
            term: 0,
            leaderless_ms: 0,
            supported_version,
            memory_limit: MEMORY_LIMIT,
            tick_retry_at: 0,
            is_up: false,
            is_store_up: true,
            entries: 0,
        };

        let genesis =
            Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: plan.first_version };
        cluster.propose(NEW_YEAR, genesis);
        let limit = Limit::RecordsPerFile;
        cluster.propose(NEW_YEAR, Op::SetLimit { limit, value: plan.records_per_file });
        cluster.start(NEW_YEAR);
        cluster
    }

    pub(super) fn machine(&self) -> &Machine {
        &self.state.machine
    }

    /// Elects a leader. Its log time continues at the last entry.
    fn start(&mut self, now: u64) {
        self.is_up = true;
        self.term += 1;
        self.leaderless_ms = now - NEW_YEAR - self.machine().stamp().0;
        self.set_memory_limit(now, self.memory_limit);
        self.run_deadlines(now);
    }

    /// Starts the members again, from their snapshots.
    pub(super) fn restart(&mut self, now: u64) {
        self.state = self.state.copy_by_snapshot();
        self.start(now);
    }

    fn set_memory_limit(&mut self, now: u64, hard: u64) {
        self.memory_limit = hard;
        self.state.machine.set_memory_limits(MemoryLimits { soft: hard, hard });
        if let Some(op) = self.machine().memory_limit_due() {
            self.propose(now, op);
        }
    }

    pub(super) fn double_memory_limit(&mut self, now: u64) {
        self.set_memory_limit(now, 2 * self.memory_limit);
    }

    fn append(&mut self, now: u64, txn: Option<Txn>) -> Option<Reply> {
        self.entries += 1;
        let batch = Batch {
            cluster_version: self.machine().cluster_version(),
            stamp: LogTime(now - NEW_YEAR - self.leaderless_ms),
            wall: WallTime(now),
            leaderless_ms: self.leaderless_ms,
            txns: Vec::from_iter(txn),
            ..Batch::default()
        };
        self.state.apply_batch(self.term, &batch)
    }

    /// Applies an operation of the leader.
    pub(super) fn propose(&mut self, now: u64, op: Op) -> Option<OpReply> {
        self.append(now, Some(Txn::of_member(op)))?.result.ok()?.results.pop()
    }

    // ---- The leader's tasks ----

    /// When the leader must append an entry by itself.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        let machine = self.is_up.then(|| self.machine())?;
        let by_log = machine.next_deadline(self.leaderless_ms);
        let by_log = by_log.map(|at| at.0.saturating_add(NEW_YEAR + self.leaderless_ms));
        let by_wall = machine.next_wall_deadline().map(|at| at.0);
        let tick = machine.next_schedule(0).map(|at| at.max(self.tick_retry_at));
        let tick = tick.filter(|at| !machine.awaits_resume() || *at <= machine.lost_until().0);
        [by_log, by_wall, tick].into_iter().flatten().min()
    }

    fn run_deadlines(&mut self, now: u64) {
        self.append(now, None);

        let lost_until = self.machine().lost_until().0;
        for due in self.machine().due_schedules(now, None, 1) {
            let tick = tick_of(&due, now, lost_until).expect("the calendar is valid");
            let reply = self.propose(now, Op::Tick(Box::new(tick)));
            if !matches!(reply, Some(OpReply::Ticked(TickOutcome::Accepted))) {
                self.tick_retry_at = now + 30 * MINUTE;
            }
        }
        self.maintain(now);
    }

    /// Frees memory if that is short, and moves record files to the store.
    fn maintain(&mut self, now: u64) {
        if self.machine().is_low_on_memory() {
            let compaction = self.machine().autocompact(0, 0, HISTORY_SHARE_PERCENT);
            for op in compaction.into_iter().chain(self.machine().reclaim_due()) {
                self.propose(now, op);
            }
            while self.state.machine.maintain(usize::MAX) {}
        }

        if self.machine().has_store() && self.is_store_up && !self.state.files.is_empty() {
            self.move_records(now);
        }
    }

    fn move_records(&mut self, now: u64) {
        let Ok(plan) = self.machine().plan_copy(&self.store.marks) else { return };
        let Some(mut plan) = plan else { return self.attach_store(now) };
        while let Some(file) = plan.next_file() {
            plan.add_file(&self.state.files[&file]);
        }
        self.store.write(plan.into_batch());

        if let Some(op) = self.machine().plan_drop(&self.store.marks, 0) {
            self.propose(now, Op::Store(op));
        }
    }

    // ---- The operator's commands ----

    pub(super) fn attach_store(&mut self, now: u64) {
        self.propose(now, Op::Store(StoreOp::begin_writer(now, &self.store.marks)));
    }

    pub(super) fn back_up(&mut self) -> State {
        self.state.copy_by_snapshot()
    }

    /// Replaces the cluster by its backup, and claims the record store.
    pub(super) fn restore(&mut self, now: u64, backup: State) {
        self.state = backup;
        let machine = &mut self.state.machine;
        machine.set_supported_version(self.supported_version);
        machine.keep_held_locks_back();
        machine.restore_and_hold(revision_at(now), None).expect("the revision is new");
        self.start(now);

        if self.machine().has_store() {
            let claim = self.machine().plan_claim(&self.store.marks, now, false);
            let (batch, op) = claim.expect("the restored cluster can claim its store");
            self.store.write(batch);
            self.propose(now, Op::Store(op));
        }
    }

    // ---- Calls ----

    fn write(&mut self, now: u64, mut call: Call) -> Result<CallReply, RuleError> {
        call.prepare()?;
        let requires = call.take_required_locks().into_iter().map(|lock| RequireLock {
            name: lock.name.as_bytes().into(),
            token: Revision(lock.token),
            session: SessionId(lock.session),
        });
        let requires = requires.collect();
        let server_input = match &call {
            Call::ScheduleRun(run) => {
                let schedule = self.machine().object(NamespaceId::DEFAULT, run.name.as_bytes());
                let position = schedule.and_then(|it| position_of(it, run.at_unix_ms()));
                ServerInput::Tick(position.unwrap_or_default())
            }
            _ => ServerInput::Nothing,
        };
        let op = Op::Call(Box::new(LoggedCall { call, server_input }));
        let mut txn = Txn { requires, ..Txn::of(op) };

        txn.adapt_to(self.machine().cluster_version());
        if self.is_store_up {
            let names = self.machine().names_to_look_up(&txn, true).unwrap_or_default();
            txn.lookups = self.store.read(&StoreQuery::Slots(names.clone())).lookups(&names);
        }
        let mut reply = self.append(now, Some(txn)).expect("no call waits");
        let records = self.state.records(reply.record_refs(), &self.store)?;
        reply.resolve(&records, self.machine());
        self.maintain(now);

        match reply.result.map_err(refusal_of)?.results.pop() {
            Some(OpReply::Call(reply)) => Ok(std::sync::Arc::unwrap_or_clone(reply)),
            other => unreachable!("a call has the reply {other:?}"),
        }
    }

    fn read(&mut self, now: u64, query: &Query) -> Result<QueryReply, RuleError> {
        if self.machine().wall().0 < WallTime(now) {
            self.append(now, None);
        }
        let empty = MapStore::default();
        self.state.read(query, if self.is_store_up { &self.store } else { &empty })
    }
}

fn refusal_of(rejection: Rejection) -> RuleError {
    let code = match rejection.cause() {
        Rejection::Refused(refusal) => return (**refusal).clone(),
        Rejection::Held { .. } => RuleErrorCode::Held,
        Rejection::Fenced { .. } => RuleErrorCode::Fenced,
        Rejection::Quota { .. } => RuleErrorCode::Quota,
        Rejection::SessionNotFound { .. } | Rejection::SessionExpired { .. } => {
            RuleErrorCode::SessionExpired
        }
        other => unreachable!("a call is rejected: {other}"),
    };
    RuleError::new(code, rejection.to_string())
}

pub(super) fn fact<'a>(refusal: &'a RuleError, name: &str) -> Option<&'a str> {
    refusal.facts.iter().find(|(key, _)| **key == *name).map(|(_, value)| &**value)
}

impl Shop {
    /// Applies a call at once. The cluster must be up.
    pub(super) fn write<W: Write>(&self, request: W) -> Result<W::Reply, RuleError> {
        self.apply(request.into_call()).map(W::reply)
    }

    pub(super) fn apply(&self, call: Call) -> Result<CallReply, RuleError> {
        let logged = self.backup.borrow().is_some().then(|| call.clone());
        let result = self.cluster.borrow_mut().write(self.now(), call);
        if let (Some(call), Ok(reply)) = (logged, &result) {
            self.log_change(call, reply);
        }

        self.signal_ready_jobs();
        result
    }

    pub(super) fn read<R: Read>(&self, request: R) -> Result<R::Reply, RuleError> {
        self.cluster.borrow_mut().read(self.now(), &request.query()).map(R::reply)
    }

    pub(super) fn apply_deadlines(&self) {
        self.cluster.borrow_mut().run_deadlines(self.now());
        self.signal_ready_jobs();
    }

    /// Wakes the callers that have waited for the cluster.
    pub(super) fn signal_available(&self) {
        self.tasks.signal(Signal::Available);
        self.signal_ready_jobs();
    }

    fn signal_ready_jobs(&self) {
        if self.can_deliver() {
            self.tasks.signal(Signal::JobIsReady);
        }
    }

    pub(super) fn can_deliver(&self) -> bool {
        let cluster = self.cluster.borrow();
        let machine = cluster.machine();
        let mut counts = JOB_STATES.into_iter().zip(machine.job_counts().states);
        let has_ready_job = counts.any(|(state, count)| state == "ready" && count > 0);
        cluster.is_up && !machine.awaits_resume() && has_ready_job
    }

    /// Whether the cluster refuses no call for the time being.
    pub(super) fn is_available(&self) -> bool {
        let cluster = self.cluster.borrow();
        cluster.is_up && cluster.is_store_up && !cluster.machine().awaits_resume()
    }
}
