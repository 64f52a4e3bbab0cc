//! The member's connection to the record store, and the tasks that watch it and copy to it.
//!
//! The state machine decides what to read and write, and whether a response counts: see
//! `rules/store` there. `driver/store_calls.rs` looks up the keys of transactions.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_machine::{
    CopyPlan, LogTime, Machine, Marks, MemberId, Op, Revision, RuleError, RuleErrorCode,
    StoreBatch, StoreOp, StoreProblem, StoreQuery, StoreRows, Txn, v1,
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
    matches!(
        problem,
        StoreProblem::OtherHistory | StoreProblem::NotClaimed | StoreProblem::RolledBack
    )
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
        let (backend, _) = self.backend.get().ok_or(NOT_CONFIGURED)?;
        Ok(&**backend)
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

    /// Decides whether a key that is not in memory may count as new. The response to any lookup
    /// will do, because only its marks are checked.
    pub(crate) fn admit(
        &self,
        machine: &Machine,
        response: &Result<StoreRows, String>,
    ) -> Admission {
        let health = lock(&self.health);
        let refuse = |cause: &str| Admission::Refuse(RuleError::store_unavailable(cause));

        let marks_check = response.as_ref().map(|rows| machine.check_store(&rows.marks));
        match (marks_check, health.history) {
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
            health.read_error = Some(error.clone());
            health.lookup_error = Some(error.clone());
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
            health.read_error.clone().or(health.problem.map(|problem| problem.to_string())),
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
    let copies = match backend {
        Some(backend) => {
            member.store.backend.set((backend, tokio::runtime::Handle::current())).is_ok()
        }
        None => false,
    };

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

/// Checks that the store can be read and matches this cluster's state, and records the result in
/// the store's health. The check uses the marks, which say how far each bucket is complete.
///
/// A problem of the store gives an empty `Probe`. Only a failed query of the state is an error.
async fn probe(handle: &Handle) -> Result<Probe, RequestError> {
    let member = MemberId(handle.identity.member());
    let check = move |machine: &Machine, marks: &Marks| {
        let is_awaited = !marks.is_empty() && machine.store_awaits(member);
        machine.check_store(marks)?;
        Ok(Probe { uncopied_records: machine.uncopied_records(marks), is_awaited })
    };

    // The marks are read before the state, so a healthy store can appear to be behind. Retry then.
    let mut result = with_marks(handle, check).await;
    for _ in 1..TRIES_MAX {
        if matches!(result, Ok(Err(StoreProblem::Behind))) {
            result = with_marks(handle, check).await;
        }
    }

    // `history` is an error if the store may have keys that the state lacks. A failed probe keeps
    // the last finding. Without one, a store that cannot be read is assumed to have no such keys.
    let mut health = lock(&handle.store.health);
    health.history = match result {
        Ok(Err(problem)) if needs_claim(problem) => Some(Err(problem)),
        Ok(_) => Some(Ok(())),
        Err(StoreError::Store(_)) => health.history.or(Some(Ok(()))),
        Err(StoreError::Cluster(_)) => health.history,
    };

    // The outcome of this probe replaces earlier errors.
    health.read_error = None;
    health.problem = None;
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

/// What the leader does next for the store, with the facts of the state that it was planned in.
struct CopyDecision {
    action: CopyAction,
    /// Whether so few records wait that [`CopyPace`] may delay their copy.
    is_small: bool,
    stamp: LogTime,
    dropped: Revision,
}

enum CopyAction {
    /// Drops copied records from the members, or makes this leader the store's writer.
    Propose(StoreOp),
    Copy(CopyPlan),
}

impl CopyDecision {
    /// Returns `None` if the store cannot be used.
    fn new(machine: &Machine, marks: &Marks, writer: u64, window: u64) -> Option<Self> {
        // A restore may soon replace this state.
        if machine.may_be_rolled_back() {
            return None;
        }

        let mut action = match machine.plan_copy(marks).ok()? {
            Some(plan) => CopyAction::Copy(plan),
            None => CopyAction::Propose(StoreOp::begin_writer(writer, marks)),
        };
        // A drop that is due goes first.
        if let Some(op) = machine.plan_drop(marks, window) {
            action = CopyAction::Propose(op);
        }

        let is_small = !marks.is_empty()
            && machine.uncopied_records(marks) < LARGE_COPY_RECORDS.min(window / 2);
        Some(Self { action, is_small, stamp: machine.stamp(), dropped: machine.dropped_to_store() })
    }
}

/// Takes the leader's next step in moving records to the store. It either copies one batch, or
/// proposes a change, such as dropping copied records beyond the `window` that members keep.
/// Returns whether to continue at once.
async fn copy_batch(member: &Handle, window: u64, pace: &mut CopyPace) -> Result<bool, StoreError> {
    let is_leader = member
        .query(Consistency::Stale, |view| view.member.is_leader() && view.machine.cluster() != 0)
        .await?;
    if !is_leader {
        return Ok(false);
    }

    // Compare the state with the store's marks, which say how far each bucket has been copied.
    let writer = random_id()?;
    let decide =
        move |machine: &Machine, marks: &Marks| CopyDecision::new(machine, marks, writer, window);
    let Some(decision) = with_marks(member, decide).await? else {
        // The probe reports a store that cannot be used.
        return Ok(false);
    };
    let CopyDecision { action, is_small, stamp, dropped } = decision;
    let mut plan = match action {
        CopyAction::Copy(plan) => plan,
        CopyAction::Propose(op) => return Ok(propose(member, op).await?),
    };

    // Every copy rewrites the marks, which can slow lookups down. So small copies are paced.
    let has_work = !plan.is_idle() || pace.needs_sweep(stamp);
    if !has_work || (is_small && !pace.allows_small_copy(Instant::now())) {
        return Ok(false);
    }

    while let Some(file) = plan.next_file() {
        let records = member.read_records(file, None, Consistency::Linearizable).await;
        let records = records.map_err(|error| format!("a record file cannot be read: {error}"))?;
        plan.add_file(&records);
    }

    // If another leader has dropped files meanwhile, their records would look lost. Plan again.
    let dropped_now =
        member.query(Consistency::Stale, |view| view.machine.dropped_to_store()).await?;
    if dropped_now != dropped {
        return Ok(true);
    }

    let batch = plan.into_batch();
    let outcome = member.store.write(&batch).await?;

    // The copy is complete when a batch has also deleted all expired rows.
    pace.swept = match batch.expired_by {
        Some(until) if outcome == WriteOutcome::Written => Some((Instant::now(), until)),
        _ => None,
    };
    let is_complete = pace.swept.is_some();
    // A copy of large results takes several batches, which count as one.
    if is_small && is_complete {
        pace.count_small_copy(Instant::now());
    }
    Ok(!is_complete && outcome != WriteOutcome::Conflict)
}

// ---- For operators ----

/// Checks the store now. It does not check permissions.
pub async fn status(handle: &Handle) -> Result<v1::RecordStoreStatus, RequestError> {
    let uncopied_records = probe(handle).await?.uncopied_records;
    let location = handle.store.backend().map(StoreBackend::location).unwrap_or_default();
    let (reading, copying) = handle.store.trouble();

    handle
        .query(Consistency::Linearizable, move |view| {
            let attached = view.machine.has_store();
            let (stored_records, stored_bytes) = view.machine.stored_records();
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

/// Takes the store over for this cluster, for example after a restore, unless it is usable already.
/// A new random epoch in each bucket's mark shuts the previous writer out.
///
/// The inner error is a refusal. After a failure, this can be called again. The caller must have
/// checked the permission.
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

    // The old cluster may still be writing, so retry after a conflict.
    for _ in 0..TRIES_MAX {
        let epoch = random_id()?;
        let decide = move |machine: &Machine, marks: &Marks| {
            let is_usable = machine.check_store(marks).is_ok();
            let plan =
                if is_usable { None } else { Some(machine.plan_claim(marks, epoch, accept_loss)) };
            (plan, machine.is_waiting_copy())
        };
        let (plan, is_waiting_copy) = with_marks(handle, decide).await?;

        let Some(plan) = plan else { return Ok(Ok(())) };
        if is_waiting_copy {
            // This cluster could not log the claim, but would already have shut the old one out.
            return refuse(&"this restored cluster waits for more members: see `tenure status`");
        }
        let (batch, op) = match plan {
            Ok(plan) => plan,
            Err(problem) => return refuse(&problem),
        };

        // Write the new epoch to the store first, and then to the log.
        let outcome = handle.store.write(&batch).await?;
        if outcome == WriteOutcome::Conflict {
            continue;
        }
        let is_accepted = propose(handle, op).await?;
        if is_accepted {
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
