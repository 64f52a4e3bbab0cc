//! Which code may still change something after a step has ended its job's attempt.
//!
//! A handler and the work of each step or `once` in it form nested scopes. A step without a stored
//! outcome ends all scopes around it, because their code would continue on a guess. Work that runs
//! beside that step has its own scope, and can finish.
//!
//! A scope follows `.await`, but not `tokio::spawn`. So the client's background tasks have none. A
//! task that the handler has spawned joins the handler's scope when it runs a step.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use tokio::task;

use crate::error::Error;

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
    static CURRENT: Scope;
}

/// The scopes that spawned tasks have joined. An entry counts for as long as its delivery exists.
static SPAWNED: RwLock<BTreeMap<task::Id, Weak<ScopeInner>>> = RwLock::new(BTreeMap::new());

/// A handler, or the work of a step or a `once`. All clones are the same scope.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope(Arc<ScopeInner>);

#[derive(Debug, Default)]
struct ScopeInner {
    parent: Option<Scope>,
    has_ended: AtomicBool,
}

impl Scope {
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// A new scope inside the current one.
    pub(crate) fn nested() -> Self {
        Self(Arc::new(ScopeInner { parent: Self::current(), has_ended: AtomicBool::new(false) }))
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Runs `future` in this scope.
    pub(crate) fn around<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), future)
    }

    /// Makes this the scope of the current task, which has none of its own.
    pub(crate) fn adopt_task(&self) {
        let Some(task) = task::try_id() else { return };
        let mut spawned = SPAWNED.write().unwrap_or_else(PoisonError::into_inner);
        spawned.retain(|_, scope| scope.strong_count() > 0);
        spawned.insert(task, Arc::downgrade(&self.0));
    }

    fn of_adopted_task() -> Option<Self> {
        let spawned = SPAWNED.read().unwrap_or_else(PoisonError::into_inner);
        spawned.get(&task::try_id()?)?.upgrade().map(Self)
    }

    /// Ends this scope, and all scopes around it.
    pub(crate) fn end(&self) {
        for scope in std::iter::successors(Some(self), |scope| scope.0.parent.as_ref()) {
            scope.0.has_ended.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.0.has_ended.load(Ordering::Relaxed) { Err(Error::AttemptEnded) } else { Ok(()) }
    }
}

/// Refuses the change with this method path if the current scope has ended.
pub(crate) fn check_change(path: &str) -> Result<(), Error> {
    let Some(scope) = Scope::current().or_else(Scope::of_adopted_task) else { return Ok(()) };
    match scope.check() {
        Err(ended) if !LEASE_CALLS.contains(&path.trim_start_matches("/tenure.v1.")) => Err(ended),
        _ => Ok(()),
    }
}
