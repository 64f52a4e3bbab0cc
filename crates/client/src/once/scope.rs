//! The begun work that a call belongs to: a job's handler, a protected web request, or the work of
//! a step or a `once`. These form nested scopes, which decide three things.
//!
//! - **Whether a call waits out an outage.** Inside a scope it does, because its error would repeat
//!   the work or leave its outcome unknown.
//! - **Whether a change is still allowed.** A step without a stored outcome ends its handler's
//!   scope, because that code would continue on a guess. A `once` beside that step can finish.
//! - **What stops if a job's lease runs out on this machine's clock.** Work that no other worker
//!   can begin is *protected*, and continues. Any other scope is cancelled, but only once no step
//!   or `once` is in progress inside it, because dropping it would drop those too.
//!
//! A handler's scope also knows what would not survive a suspension: its locks, its holds, and its
//! calls outside of steps.
//!
//! A scope is the context of its calls (`transport/context.rs`).

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tenure_wire::Method as _;
use tenure_wire::tenure::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::leases::job_lease::{JobLease, Supervision};
use crate::leases::lease::LostReason;
use crate::once::repeats::{Repeat, find_repeats};
use crate::transport::client::Client;
use crate::transport::clock::BootTime;
use crate::transport::context::{self, CallContext, HeldLock};
use crate::transport::error::{Code, Error, Problem};

/// How long one call waits out an outage, unless a worker limits its time.
const OUTAGE_WAIT: Duration = Duration::from_secs(30 * 60);
/// How long all calls of a web request wait together. Web servers and proxies often end a request
/// after 30 s.
const REQUEST_OUTAGE_WAIT: Duration = Duration::from_secs(20);

/// The changes that an ended scope may still make. They keep or give up what it already has.
const LEASE_CALLS: [&str; 14] = [
    "Idempotency/CancelWait",
    "Idempotency/Complete",
    "Idempotency/Fail",
    "Idempotency/Heartbeat",
    "Locks/CancelWait",
    "Locks/Release",
    "Queues/CancelWait",
    "Queues/Heartbeat",
    "Reservations/Cancel",
    "Reservations/CancelWait",
    "Reservations/Extend",
    "Services/Deregister",
    "Services/Heartbeat",
    "Sessions/End",
];

tokio::task_local! {
    static ABANDONMENT: Abandonment;
    /// Set during a whole step, which includes its `settle` function.
    static IN_STEP: ();
    static IN_SETTLE: ();
}

/// A piece of begun work.
#[derive(Debug)]
pub(crate) struct Scope {
    kind: ScopeKind,
    parent: Option<Arc<Scope>>,
    /// The client that has begun the work, unless another process has.
    client: Option<Client>,
    has_ended: AtomicBool,
    /// Whether all scopes inside this one have ended too. It is only used in the outermost scope.
    has_all_work_ended: AtomicBool,
    /// The number of steps and `once` calls in progress directly inside this scope.
    runs: watch::Sender<usize>,
    /// Each unconfirmed hold has a clone. Like `locks`, it is only used in the outermost scope.
    open_holds: Arc<()>,
    /// The locks that the work has not released.
    locks: Mutex<Vec<Weak<dyn HeldLock>>>,
    /// Describes the first call with an idempotency key outside of a step.
    keyed_call: OnceLock<&'static str>,
    /// Describes the first call outside of a step that has its effect again each time.
    keyless_call: OnceLock<String>,
    /// The refusal of a `once` with which the server has stopped the job.
    step_change: OnceLock<Problem>,
}

#[derive(Debug)]
enum ScopeKind {
    Handler(Arc<JobLease>),
    /// The work of a step or a `once`, which another worker could begin again.
    RepeatableWork,
    ProtectedWork,
    #[cfg_attr(not(feature = "tower"), allow(dead_code))]
    Request(Mutex<WaitBudget>),
    /// A process that runs as part of another process's work.
    Command {
        job_id: String,
        is_stopping: &'static AtomicBool,
    },
}

impl Scope {
    fn new(kind: ScopeKind, parent: Option<Arc<Self>>, client: Option<&Client>) -> Arc<Self> {
        Arc::new(Self {
            kind,
            parent,
            client: client.cloned(),
            has_ended: AtomicBool::new(false),
            has_all_work_ended: AtomicBool::new(false),
            runs: watch::Sender::new(0),
            open_holds: Arc::default(),
            locks: Mutex::default(),
            keyed_call: OnceLock::new(),
            keyless_call: OnceLock::new(),
            step_change: OnceLock::new(),
        })
    }

    pub(crate) fn handler(client: &Client, lease: Arc<JobLease>) -> Arc<Self> {
        Self::new(ScopeKind::Handler(lease), None, Some(client))
    }

    pub(crate) fn repeatable_work(client: &Client) -> Arc<Self> {
        Self::new(ScopeKind::RepeatableWork, Self::current(), Some(client))
    }

    pub(crate) fn protected_work(client: &Client) -> Arc<Self> {
        Self::new(ScopeKind::ProtectedWork, Self::current(), Some(client))
    }

    #[cfg(feature = "tower")]
    pub(crate) fn request(client: &Client) -> Arc<Self> {
        let budget = WaitBudget { spent: Duration::ZERO, counted_until: Instant::now() };
        Self::new(ScopeKind::Request(Mutex::new(budget)), None, Some(client))
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        let context: Arc<dyn Any + Send + Sync> = context::current()?;
        context.downcast().ok()
    }

    /// This scope, and then the scopes around it.
    fn enclosing(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |scope| scope.parent.as_deref())
    }

    fn root(&self) -> &Self {
        self.enclosing().last().unwrap_or(self)
    }

    fn root_kind(&self) -> &ScopeKind {
        &self.root().kind
    }

    /// Whether this is `other`, or a scope inside it.
    pub(crate) fn is_within(&self, other: &Self) -> bool {
        self.enclosing().any(|scope| std::ptr::eq(scope, other))
    }

    /// Runs `future` in this scope.
    pub(crate) fn around<F: Future>(
        self: &Arc<Self>,
        future: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        context::around(self.clone(), future)
    }

    /// Runs a step in this scope.
    pub(crate) fn around_step<F: Future>(
        self: &Arc<Self>,
        step: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        IN_STEP.scope((), self.around(step))
    }

    /// Whether this is the work of a step or a `once`.
    pub(crate) fn is_work(&self) -> bool {
        matches!(self.kind, ScopeKind::RepeatableWork | ScopeKind::ProtectedWork)
    }

    /// Ends this scope, and all scopes around it.
    pub(crate) fn end(&self) {
        for scope in self.enclosing() {
            scope.has_ended.store(true, Ordering::Relaxed);
        }
    }

    /// Ends this outermost scope, and all scopes inside it.
    pub(crate) fn end_with_all_work(&self) {
        self.has_all_work_ended.store(true, Ordering::Relaxed);
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let has_ended = self.has_ended.load(Ordering::Relaxed)
            || self.root().has_all_work_ended.load(Ordering::Relaxed);
        if has_ended { Err(Error::AttemptEnded) } else { Ok(()) }
    }
}

/// Runs a `settle` function, which belongs to its step or `once` although it has no scope.
pub(crate) fn around_settle<F: Future>(settle: F) -> impl Future<Output = F::Output> {
    IN_SETTLE.scope((), settle)
}

/// Whether the caller is the work of a step or a `once`, or its `settle` function.
pub(crate) fn is_in_work() -> bool {
    Scope::current().is_some_and(|scope| scope.is_work()) || IN_SETTLE.try_with(|()| ()).is_ok()
}

/// The id of the job that the caller works for, or else an empty string.
pub(crate) fn parent_job() -> String {
    match Scope::current().as_deref().map(Scope::root_kind) {
        Some(ScopeKind::Handler(lease)) => lease.job_id().to_owned(),
        Some(ScopeKind::Command { job_id, .. }) => job_id.clone(),
        _ => String::new(),
    }
}

/// Runs `future` as part of work that another process has begun. `job_id` is empty outside of a
/// job. Once `is_stopping` is set, calls no longer wait out an outage.
pub fn as_begun_work<F: Future>(
    job_id: String,
    is_stopping: &'static AtomicBool,
    future: F,
) -> impl Future<Output = F::Output> {
    Scope::new(ScopeKind::Command { job_id, is_stopping }, None, None).around(future)
}

// ---- Keyed calls, holds and locks ----

/// Notes a change that the transport cannot recognise as one that would repeat.
pub(crate) fn note_keyless_call(description: &str) {
    if let Some(scope) = Scope::current().filter(|scope| scope.is_outside_of_steps()) {
        scope.note_repeat(Repeat::Keyless(description.to_owned()));
    }
}

impl Scope {
    /// Whether the caller is a job's handler, or a `once` in it, and not one of its steps.
    fn is_outside_of_steps(&self) -> bool {
        matches!(self.root_kind(), ScopeKind::Handler(_)) && IN_STEP.try_with(|()| ()).is_err()
    }

    fn note_repeat(&self, repeat: Repeat) {
        match repeat {
            Repeat::Keyed(call) => _ = self.root().keyed_call.set(call),
            Repeat::Keyless(call) => _ = self.root().keyless_call.set(call),
        }
    }

    pub(crate) fn step_change(&self) -> Option<&Problem> {
        self.root().step_change.get()
    }

    /// The name of a lock under which the handler is about to call its first step.
    pub(crate) fn lock_of_first_step(&self) -> Option<String> {
        let locks = self.root().locks.lock().unwrap_or_else(PoisonError::into_inner);
        let held = locks.iter().filter_map(Weak::upgrade);
        held.map(|lock| lock.note_step()).fold(None, Option::or)
    }

    pub(crate) fn keyless_call(&self) -> Option<&str> {
        self.root().keyless_call.get().map(String::as_str)
    }

    pub(crate) fn keyed_call(&self) -> Option<&'static str> {
        self.root().keyed_call.get().copied()
    }

    /// Counts a hold as open for as long as the result lives.
    pub(crate) fn track_hold(&self) -> Arc<()> {
        self.root().open_holds.clone()
    }

    pub(crate) fn has_open_hold(&self) -> bool {
        Arc::strong_count(&self.root().open_holds) > 1
    }

    pub(crate) fn holds_lock(&self) -> bool {
        let locks = self.root().locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.iter().any(|lock| lock.strong_count() > 0)
    }
}

// ---- The calls of the work ----

impl CallContext for Scope {
    fn check_change(&self, path: &str, body: &Bytes) -> Result<(), Error> {
        if self.is_outside_of_steps() {
            find_repeats(path, body, &mut |repeat| self.note_repeat(repeat));
        }

        let is_lease_call = || LEASE_CALLS.contains(&path.trim_start_matches("/tenure.v1."));
        match self.check() {
            Err(ended) if !is_lease_call() => Err(ended),
            _ => Ok(()),
        }
    }

    /// A handler must not go on as if the `once` that has stopped its job had only failed.
    fn note_refusal(&self, problem: &Problem) {
        if problem.facts.contains_key("unreplayed") && self.is_outside_of_steps() {
            self.root().step_change.get_or_init(|| problem.clone());
            self.end();
        }
    }

    /// Work that has lost a lock must not overwrite what the lock's next holder has written.
    fn may_resend(&self, path: &str) -> bool {
        let key_writes = [v1::PutRequest::PATH, v1::DeleteRequest::PATH, v1::TxnRunRequest::PATH];
        if !key_writes.contains(&path) {
            return true;
        }

        let locks = self.root().locks.lock().unwrap_or_else(PoisonError::into_inner);
        !locks.iter().filter_map(Weak::upgrade).any(|lock| lock.is_lost())
    }

    fn outage_wait_left(&self, client: &Client, failing_since: Instant) -> Option<Duration> {
        // A separate client with its own timeout is a way to limit a call.
        let has_begun_work = self
            .enclosing()
            .any(|scope| scope.client.as_ref().is_none_or(|own| own.is_same(client)));
        if client.has_explicit_timeout() && !has_begun_work {
            return None;
        }

        match self.root_kind() {
            // The worker drops the handler at its time limit.
            ScopeKind::Handler(lease) if lease.supervision() == Supervision::Running => {
                Some(Duration::MAX)
            }
            ScopeKind::Handler(lease) if lease.supervision() == Supervision::Over => None,
            ScopeKind::Command { is_stopping, .. } if is_stopping.load(Ordering::Relaxed) => None,
            ScopeKind::Request(budget) => {
                let mut budget = budget.lock().unwrap_or_else(PoisonError::into_inner);
                Some(budget.charge(failing_since, Instant::now()))
            }
            _ => Some(OUTAGE_WAIT.saturating_sub(failing_since.elapsed())),
        }
    }

    fn track_lock(&self, lock: Weak<dyn HeldLock>) {
        let mut locks = self.root().locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|lock| lock.strong_count() > 0);
        locks.push(lock);
    }
}

/// The time that a web request has spent in failing calls.
#[derive(Debug)]
struct WaitBudget {
    spent: Duration,
    /// Keeps calls that wait side by side from counting twice.
    counted_until: Instant,
}

impl WaitBudget {
    /// Counts a period of waiting, and returns the time that is left.
    fn charge(&mut self, from: Instant, to: Instant) -> Duration {
        self.spent += to - from.max(self.counted_until);
        self.counted_until = to;
        REQUEST_OUTAGE_WAIT.saturating_sub(self.spent)
    }
}

// ---- The end of a job's lease ----

impl Scope {
    /// Whether this is protected work of the job with this lease.
    pub(crate) fn is_protected_from(&self, lease: &Arc<JobLease>) -> bool {
        self.is_protected()
            && matches!(self.root_kind(), ScopeKind::Handler(own) if Arc::ptr_eq(own, lease))
    }

    fn is_protected(&self) -> bool {
        self.enclosing().any(|scope| matches!(scope.kind, ScopeKind::ProtectedWork))
    }

    pub(crate) fn runs_in_progress(&self) -> usize {
        *self.runs.borrow()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.runs_in_progress() == 0
    }

    pub(crate) async fn wait_until_idle(&self) {
        // `self` has the sender, so this cannot fail.
        let _ = self.runs.subscribe().wait_for(|runs| *runs == 0).await;
    }

    /// The lease whose deadline cancels this scope.
    fn limiting_lease(&self) -> Option<&JobLease> {
        let ScopeKind::Handler(lease) = self.root_kind() else { return None };
        (lease.supervision() != Supervision::Manual && !self.is_protected()).then_some(lease)
    }

    /// Completes when the code in this scope must be dropped, because its job's lease has run out.
    pub(crate) async fn cancelled(&self) -> LostReason {
        let Some(lease) = self.limiting_lease() else { return std::future::pending().await };
        loop {
            lease.expired().await;
            self.wait_until_idle().await;
            if let Err(reason) = lease.check() {
                return reason;
            }
        }
    }
}

/// Counts a step or a `once` as in progress, from before its begin until its outcome is stored.
pub(crate) struct RunGuard {
    caller: Option<Arc<Scope>>,
}

impl RunGuard {
    pub(crate) fn new() -> Self {
        let caller = Scope::current();
        if let Some(caller) = &caller {
            caller.runs.send_modify(|runs| *runs += 1);
        }
        Self { caller }
    }

    /// Refuses a new run of a cancelled job's handler. The worker lets running ones finish, so a
    /// chain of them would never be stopped.
    pub(crate) fn check_not_cancelled(&self) -> Result<(), Error> {
        match self.caller.as_ref().map(|caller| &caller.kind) {
            Some(ScopeKind::Handler(lease)) if lease.is_cancel_requested() => {
                let message = format!("job {} is cancelled, and begins no work", lease.job_id());
                let problem = Problem { code: Code::Cancelled, message, ..Problem::default() };
                Err(Error::Refused(Box::new(problem)))
            }
            _ => Ok(()),
        }
    }

    /// Checks the job's lease. After an outage, the run's own call may have got through before the
    /// worker's next heartbeat, so this waits for that.
    pub(crate) async fn confirm_lease(&self) -> Result<(), Error> {
        let Some(lease) = self.caller.as_deref().and_then(Scope::limiting_lease) else {
            return Ok(());
        };
        lease.resolve_doubt().await;
        lease.check().map_err(Error::Lost)
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        if let Some(caller) = &self.caller {
            caller.runs.send_modify(|runs| *runs -= 1);
        }
    }
}

/// Whether a worker has abandoned a handler. The attempts and holds that the handler has begun are
/// then left to expire: it may still be running, so they must not be released.
#[derive(Clone, Debug, Default)]
pub(crate) struct Abandonment(Arc<AbandonmentState>);

#[derive(Debug, Default)]
struct AbandonmentState {
    is_abandoned: AtomicBool,
    /// When the handler's time is up. A worker whose runtime is blocked cannot act on that.
    time_limit: Mutex<Option<BootTime>>,
}

impl Abandonment {
    /// That of the handler which runs in this task. Outside of a handler, it never happens.
    pub(crate) fn current() -> Self {
        ABANDONMENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Applies to the attempts and holds that `handler` begins.
    pub(crate) fn around<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        ABANDONMENT.scope(self.clone(), handler)
    }

    pub(crate) fn abandon(&self) {
        self.0.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let is_abandoned = self.0.is_abandoned.load(Ordering::Relaxed);
        if is_abandoned { Err(Error::Lost(LostReason::TimedOut)) } else { Ok(()) }
    }

    /// Sets the handler's time limit, counted from now.
    pub(crate) fn set_time_limit(&self, limit: Option<Duration>) {
        let end = limit.map(|limit| BootTime::now().plus(limit));
        *self.0.time_limit.lock().unwrap_or_else(PoisonError::into_inner) = end;
    }

    /// Whether the handler is abandoned, or would be if its worker could run.
    pub(crate) fn is_due(&self) -> bool {
        self.check().is_err() || self.is_late_by(Duration::ZERO)
    }

    /// Whether the handler is still running this long after its time limit.
    pub(crate) fn is_late_by(&self, time: Duration) -> bool {
        let time_limit = *self.0.time_limit.lock().unwrap_or_else(PoisonError::into_inner);
        time_limit.is_some_and(|end| BootTime::now() >= end.plus(time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_pays_once_for_each_second_in_which_its_calls_fail() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut budget = WaitBudget { spent: Duration::ZERO, counted_until: start };

        assert_eq!(budget.charge(at(0), at(4)).as_secs(), 16);
        assert_eq!(budget.charge(at(1), at(5)).as_secs(), 15);
        assert_eq!(budget.charge(at(60), at(61)).as_secs(), 14);
        assert_eq!(budget.charge(at(60), at(90)).as_secs(), 0);
    }
}
