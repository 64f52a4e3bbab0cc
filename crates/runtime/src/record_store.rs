//! The member's connection to the record store, and the tasks that watch it and copy to it.
//!
//! The state machine decides what to read and write, and whether a response counts: see
//! `rules/store` there. `driver/store_calls.rs` looks up the keys of transactions.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_machine::{
    LogTime, Machine, Marks, MemberId, Op, RuleError, RuleErrorCode, StoreBatch, StoreOp,
    StoreProblem, StoreQuery, StoreRows, Txn, v1,
};
use tenure_replica::Alarm;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::driver::event_loop::DriverEvent;
use crate::driver::handle::{Consistency, Handle, RequestError};
use crate::lock;

/// How many of the copied records the members keep by default.
pub const WINDOW_DEFAULT: u64 = 2_000_000;
/// How often a read is tried whose response a drop has overtaken.
pub const TRIES_MAX: u8 = 3;
/// A client that waits much longer takes its member for dead.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough to open a connection, which the lookups then find in the pool.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many searches, lists and gets run at once, so that they leave connections for the lookups.
const QUERIES_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often expired rows are deleted while there is nothing to copy.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The average time between two small copies, and so the longest delay of an erasure.
const COPY_INTERVAL: Duration = Duration::from_secs(20);
/// How many small copies may follow each other after a quiet period.
const COPY_BURST: u32 = 3;
/// This many records fill a batch, so waiting for more would save no write.
const LARGE_COPY_RECORDS: u64 = 8_192;
const NOT_CONFIGURED: &str = "this member runs without --record-store: restart it with that option";

/// The database behind `--record-store`. Its errors and its `Debug` never contain the password, and
/// an error continues a sentence about the store: "it does not respond". Calls may be cancelled.
pub trait StoreBackend: std::fmt::Debug + Send + Sync {
    /// The host, port and database.
    fn location(&self) -> String;

    /// A database without the tables has neither marks nor rows.
    fn read<'a>(&'a self, query: &'a StoreQuery) -> BoxFuture<'a, Result<StoreRows, String>>;

    /// Creates the tables if the batch expects no marks. After an error, it may have been written.
    fn write<'a>(&'a self, batch: &'a StoreBatch) -> BoxFuture<'a, Result<WriteOutcome, String>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Written,
    /// The batch is written, but more rows have expired than one transaction deletes.
    MoreExpired,
    /// Nothing is written, because a mark was not as expected.
    Conflict,
}

pub struct StoreClient {
    backend: OnceLock<(Arc<dyn StoreBackend>, tokio::runtime::Handle)>,
    health: Mutex<StoreHealth>,
    queries: Semaphore,
}

#[derive(Default)]
struct StoreHealth {
    /// Why the last lookup or probe has failed. Until a probe succeeds, calls fail without waiting.
    read_error: Option<String>,
    /// The error of a lookup since the last probe. A slow store may pass every probe.
    lookup_error: Option<String>,
    problem: Option<StoreProblem>,
    copy_error: Option<String>,
    /// Whether the cluster has known no key at some time. The ticks of schedules add keys anyway.
    was_new: bool,
    /// An error if the store may have keys of this cluster that the state lacks. `None` until the
    /// first probe.
    history: Option<Result<(), StoreProblem>>,
}

impl StoreHealth {
    fn is_new(&self, machine: &Machine) -> bool {
        !machine.has_had_store() && (self.was_new || machine.knows_no_key())
    }
}

/// Whether a key that is not in memory may count as new, before the first drop.
pub(crate) enum Admission {
    Accept,
    /// This member's state may just be older than the marks.
    Retry,
    Refuse(RuleError),
}

fn needs_claim(problem: StoreProblem) -> bool {
    matches!(problem, StoreProblem::OtherHistory | StoreProblem::NotClaimed)
}

impl Default for StoreClient {
    fn default() -> Self {
        Self {
            backend: OnceLock::new(),
            health: Mutex::default(),
            queries: Semaphore::new(QUERIES_MAX),
        }
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    timeout(limit, call)
        .await
        .unwrap_or_else(|_| Err(format!("it has not responded within {} s", limit.as_secs())))
}

impl StoreClient {
    fn backend(&self) -> Result<&dyn StoreBackend, String> {
        self.backend.get().map(|it| &*it.0).ok_or_else(|| NOT_CONFIGURED.to_owned())
    }

    /// The runtime on which to read, unless reads are known to fail.
    pub(crate) fn runtime(&self) -> Result<&tokio::runtime::Handle, String> {
        let (_, runtime) = self.backend.get().ok_or(NOT_CONFIGURED)?;
        lock(&self.health).read_error.clone().map_or(Ok(runtime), Err)
    }

    /// Whether the transaction needs [`Self::admit`]. The rules look nothing up before the first
    /// drop. But wiped members and old disk images are in that state too, and only their store
    /// shows what they have lost.
    pub(crate) fn needs_admission(&self, machine: &Machine, txn: &Txn) -> bool {
        let is_detached = machine.has_had_store() && !machine.has_store();
        if self.backend.get().is_none() || is_detached || machine.is_in_store(0) {
            return false;
        }
        let health = lock(&self.health);
        (health.is_new(machine) || health.history != Some(Ok(()))) && machine.names_unknown_key(txn)
    }

    /// Decides by the response to any lookup.
    pub(crate) fn admit(
        &self,
        machine: &Machine,
        response: &Result<StoreRows, String>,
    ) -> Admission {
        let (health, refuse) = (lock(&self.health), |cause: &str| {
            Admission::Refuse(RuleError::store_unavailable(cause))
        });
        match (response.as_ref().map(|rows| machine.check_store(&rows.marks)), health.history) {
            (Ok(Ok(())), _) => Admission::Accept,
            _ if machine.cluster() == 0 => Admission::Retry,
            (_, Some(Err(problem))) => refuse(&problem.to_string()),
            (Ok(Err(problem)), _) if needs_claim(problem) => Admission::Retry,
            // A wrong URL must not stop a cluster that has its own keys.
            _ if !health.is_new(machine) => Admission::Accept,
            (Ok(Err(problem)), _) => refuse(&problem.to_string()),
            (Err(cause), _) => refuse(cause),
        }
    }

    /// Why the store's responses do not count, as of the last probe.
    pub fn problem(&self) -> Option<RuleError> {
        lock(&self.health).problem.map(|problem| RuleError::store_unavailable(&problem.to_string()))
    }

    pub(crate) async fn look_up(&self, query: &StoreQuery) -> Result<StoreRows, String> {
        // Large results may be slow, which must not stop new keys.
        if let StoreQuery::Records(_) = query {
            return within(PROBE_TIMEOUT, self.backend()?.read(query)).await;
        }
        within(LOOKUP_TIMEOUT, self.backend()?.read(query)).await.inspect_err(|error| {
            let mut health = lock(&self.health);
            (health.read_error, health.lookup_error) = (Some(error.clone()), Some(error.clone()));
        })
    }

    /// Reads for a search, a list or a get. It does not check permissions.
    pub async fn query(&self, query: &StoreQuery) -> Result<StoreRows, RuleError> {
        let read = async {
            let _permit = self.queries.acquire().await;
            self.runtime()?;
            self.backend()?.read(query).await
        };
        within(QUERY_TIMEOUT, read).await.map_err(|cause| RuleError::store_unavailable(&cause))
    }

    async fn marks(&self) -> Result<Marks, String> {
        Ok(within(PROBE_TIMEOUT, self.backend()?.read(&StoreQuery::Marks)).await?.marks)
    }

    async fn write(&self, batch: &StoreBatch) -> Result<WriteOutcome, String> {
        within(WRITE_TIMEOUT, self.backend()?.write(batch)).await
    }

    /// Why reads fail, or else why nothing is copied.
    fn trouble(&self) -> (Option<String>, Option<String>) {
        let health = lock(&self.health);
        (
            health.read_error.clone().or(health.problem.map(|it| it.to_string())),
            health.copy_error.clone(),
        )
    }
}

/// Why a step of a task has failed.
pub enum StoreError {
    Store(String),
    Cluster(RequestError),
}

impl From<String> for StoreError {
    fn from(cause: String) -> Self {
        Self::Store(cause)
    }
}

impl From<RequestError> for StoreError {
    fn from(error: RequestError) -> Self {
        Self::Cluster(error)
    }
}

fn random_id() -> Result<u64, String> {
    getrandom::u64().map_err(|error| format!("this member has no random numbers ({error})"))
}

/// Calls `decide` with the store's marks, and with a state that is at least as new.
async fn with_marks<T: Send + 'static>(
    handle: &Handle,
    decide: impl FnOnce(&Machine, &Marks) -> T + Send + 'static,
) -> Result<T, StoreError> {
    let marks = handle.store.marks().await?;
    Ok(handle.query(Consistency::Linearizable, move |view| decide(view.machine, &marks)).await?)
}

/// Returns whether the state machine has accepted the operation.
async fn propose(handle: &Handle, op: StoreOp) -> Result<bool, RequestError> {
    Ok(handle.write(Txn::of(Op::Store(op))).await?.result.is_ok())
}

/// Connects the member to a store, if it has one. The result must run until the member ends.
pub fn start(
    member: Handle,
    backend: Option<Arc<dyn StoreBackend>>,
    window: u64,
) -> impl Future<Output = ()> {
    let copies = backend.is_some_and(|it| {
        member.store.backend.set((it, tokio::runtime::Handle::current())).is_ok()
    });
    async move {
        tokio::select! {
            () = watch(&member) => {}
            () = copy(&member, window), if copies => {}
        }
    }
}

// ---- Watching ----

#[derive(Default)]
struct Probe {
    uncopied_records: u64,
    /// The store works, and the cluster waits to hear that from this member.
    is_awaited: bool,
}

/// Checks the store, and records the result for the calls that need it.
async fn probe(handle: &Handle) -> Result<Probe, RequestError> {
    let own = MemberId(handle.identity.member());
    let check = move |machine: &Machine, marks: &Marks| {
        let is_awaited = !marks.is_empty() && machine.store_awaits(own);
        machine
            .check_store(marks)
            .map(|()| Probe { uncopied_records: machine.uncopied_records(marks), is_awaited })
    };
    let mut result = with_marks(handle, check).await;
    for _ in 1..TRIES_MAX {
        if matches!(result, Ok(Err(StoreProblem::Behind))) {
            result = with_marks(handle, check).await;
        }
    }
    let mut health = lock(&handle.store.health);
    (health.read_error, health.problem) = (None, None);
    health.history = match result {
        Ok(Err(problem)) if needs_claim(problem) => Some(Err(problem)),
        Ok(_) => Some(Ok(())),
        Err(StoreError::Store(_)) => health.history.or(Some(Ok(()))),
        Err(StoreError::Cluster(_)) => health.history,
    };
    match result {
        Ok(Ok(probe)) => return Ok(probe),
        Ok(Err(problem)) => health.problem = Some(problem),
        Err(StoreError::Store(cause)) => health.read_error = Some(cause),
        Err(StoreError::Cluster(error)) => return Err(error),
    }
    Ok(Probe::default())
}

/// Whether calls are refused while the store cannot be read.
async fn is_needed(member: &Handle) -> Result<bool, RequestError> {
    let (has_had_store, has_dropped) = member
        .query(Consistency::Stale, |view| {
            (view.machine.has_had_store(), view.machine.is_in_store(0))
        })
        .await?;
    let awaits_claim = matches!(lock(&member.store.health).history, Some(Err(_)));
    if has_had_store || awaits_claim {
        return Ok(has_dropped || awaits_claim);
    }
    let is_new = member.query(Consistency::Linearizable, |view| view.machine.knows_no_key()).await
        == Ok(true);
    let mut health = lock(&member.store.health);
    health.was_new |= is_new;
    Ok(health.was_new)
}

async fn watch(member: &Handle) {
    let mut reported = None;
    loop {
        let mut alarm = None;
        if member.store.backend().is_ok() || lock(&member.stats).stored_records.is_some() {
            if probe(member).await.is_ok_and(|probe| probe.is_awaited) {
                let _ = propose(
                    member,
                    StoreOp::Reached { member: MemberId(member.identity.member()) },
                )
                .await;
            }
            let is_needed = is_needed(member).await != Ok(false);
            let (reading, copying) = member.store.trouble();
            let reading = reading.or(lock(&member.store.health).lookup_error.take());
            let refuses_calls = is_needed && reading.is_some();
            alarm = reading.or(copying).map(|cause| Alarm::RecordStore { cause, refuses_calls });
        }
        if alarm != reported {
            reported.clone_from(&alarm);
            let _ = member.send_waiting(DriverEvent::StoreAlarm(alarm)).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

// ---- Copying ----

/// Limits how often the marks are rewritten. While `pg_dump` holds a snapshot, vacuum cannot remove
/// their old versions, and every lookup walks through them.
struct CopyPace {
    /// When the copies so far would have ended, if each took [`COPY_INTERVAL`].
    busy_until: Instant,
    /// When, and up to which log time, all expired rows were deleted.
    swept: Option<(Instant, LogTime)>,
}

impl CopyPace {
    fn allows_small_copy(&self, now: Instant) -> bool {
        self.busy_until <= now + COPY_INTERVAL * (COPY_BURST - 1)
    }

    fn count_small_copy(&mut self, now: Instant) {
        self.busy_until = self.busy_until.max(now) + COPY_INTERVAL;
    }

    fn needs_sweep(&self, stamp: LogTime) -> bool {
        self.swept.is_none_or(|(at, until)| until != stamp && at.elapsed() >= SWEEP_INTERVAL)
    }
}

async fn copy(member: &Handle, window: u64) {
    let mut pace = CopyPace { busy_until: Instant::now(), swept: None };
    loop {
        let result = copy_batch(member, window, &mut pace).await;
        let has_more = matches!(result, Ok(true));
        lock(&member.store.health).copy_error =
            if let Err(StoreError::Store(cause)) = result { Some(cause) } else { None };
        if !has_more {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Drops what is beyond the window, and copies one batch, if this member leads. Returns whether to
/// continue at once.
async fn copy_batch(member: &Handle, window: u64, pace: &mut CopyPace) -> Result<bool, StoreError> {
    if !member
        .query(Consistency::Stale, |view| view.member.is_leader() && view.machine.cluster() != 0)
        .await?
    {
        return Ok(false);
    }

    let writer = random_id()?;
    let decide = move |machine: &Machine, marks: &Marks| {
        let plan =
            machine.plan_copy(marks).ok()?.ok_or_else(|| StoreOp::begin_writer(writer, marks));
        let next = machine.plan_drop(marks, window).map_or(plan, Err);
        let is_small = !marks.is_empty()
            && machine.uncopied_records(marks) < LARGE_COPY_RECORDS.min(window / 2);
        Some((next, is_small, machine.stamp(), machine.dropped_to_store()))
    };
    // The probe reports a store that cannot be used.
    let Some((next, is_small, stamp, dropped)) = with_marks(member, decide).await? else {
        return Ok(false);
    };
    let mut plan = match next {
        Ok(plan) => plan,
        Err(op) => return Ok(propose(member, op).await?),
    };

    let has_work = !plan.is_idle() || pace.needs_sweep(stamp);
    if !has_work || (is_small && !pace.allows_small_copy(Instant::now())) {
        return Ok(false);
    }

    while let Some(file) = plan.next_file() {
        let records = member.read_records(file, None, Consistency::Linearizable).await;
        plan.add_file(&records.map_err(|error| format!("a record file cannot be read: {error}"))?);
    }
    // The records of a file that another leader has dropped meanwhile would look lost.
    if member.query(Consistency::Stale, |view| view.machine.dropped_to_store()).await? != dropped {
        return Ok(true);
    }

    let batch = plan.into_batch();
    let outcome = member.store.write(&batch).await?;
    pace.swept = batch
        .expired_by
        .filter(|_| outcome == WriteOutcome::Written)
        .map(|until| (Instant::now(), until));
    // A copy of large results takes several batches, which count as one.
    if is_small && pace.swept.is_some() {
        pace.count_small_copy(Instant::now());
    }
    Ok(pace.swept.is_none() && outcome != WriteOutcome::Conflict)
}

// ---- For operators ----

/// Checks the store now. It does not check permissions.
pub async fn status(handle: &Handle) -> Result<v1::RecordStoreStatus, RequestError> {
    let uncopied_records = probe(handle).await?.uncopied_records;
    let location = handle.store.backend().map(StoreBackend::location).unwrap_or_default();
    let (reading, copying) = handle.store.trouble();
    handle
        .query(Consistency::Linearizable, move |view| {
            let (attached, (stored_records, stored_bytes)) =
                (view.machine.has_store(), view.machine.stored_records());
            v1::RecordStoreStatus {
                problem: reading
                    .or(copying)
                    .filter(|_| attached || !location.is_empty())
                    .unwrap_or_default(),
                member_records: view.machine.record_count(),
                attached,
                location,
                stored_records,
                stored_bytes,
                uncopied_records,
            }
        })
        .await
}

/// Starts a new epoch in the store, unless the cluster can already use it. After a failure, it can
/// be called again. The caller must have checked the permission.
pub async fn claim(
    handle: &Handle,
    accept_loss: bool,
) -> Result<Result<(), RuleError>, StoreError> {
    let refuse = |cause: &dyn std::fmt::Display| {
        Ok(Err(RuleError::new(
            RuleErrorCode::Conflict,
            format!("the record store cannot be claimed, because {cause}"),
        )))
    };
    if let Err(cause) = handle.store.backend() {
        return refuse(&cause);
    }
    // The old cluster may still be moving the marks.
    for _ in 0..TRIES_MAX {
        let epoch = random_id()?;
        let decide = move |machine: &Machine, marks: &Marks| {
            let plan = machine
                .check_store(marks)
                .is_err()
                .then(|| machine.plan_claim(marks, epoch, accept_loss));
            (plan, machine.is_waiting_copy())
        };
        let (batch, op) = match with_marks(handle, decide).await? {
            (None, _) => return Ok(Ok(())),
            // It could not log the claim, but would already have shut the old cluster out.
            (_, true) => {
                return refuse(
                    &"this restored cluster waits for more members: see `tenure status`",
                );
            }
            (Some(Err(problem)), _) => return refuse(&problem),
            (Some(Ok(plan)), _) => plan,
        };
        if handle.store.write(&batch).await? != WriteOutcome::Conflict
            && propose(handle, op).await?
        {
            tracing::warn!(accept_loss, "an operator has claimed the record store");
            return Ok(Ok(()));
        }
    }
    refuse(&"another cluster keeps writing to it: stop that cluster, and try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_changes_are_copied_three_times_a_minute_and_rare_ones_at_once() {
        let start = Instant::now();
        let mut pace = CopyPace { busy_until: start, swept: None };
        let mut copies = Vec::new();
        for second in (0..=60).chain(200..205) {
            let now = start + Duration::from_secs(second);
            if pace.allows_small_copy(now) {
                pace.count_small_copy(now);
                copies.push(second);
            }
        }
        assert_eq!(copies, [0, 1, 2, 20, 40, 60, 200, 201, 202]);
    }
}
