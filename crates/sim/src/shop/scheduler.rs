//! Runs async tasks one at a time, by a simulated clock.
//!
//! A task may belong to a process of the program. A crash drops that process's tasks wherever they
//! wait, and a freeze postpones them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::orders::OrderId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Process {
    Web(u8),
    Worker(u8),
    Candidate(u8),
}

/// Where a task runs, and for which order.
#[derive(Clone, Copy, Default)]
pub(super) struct Owner {
    pub(super) process: Option<Process>,
    pub(super) order: Option<OrderId>,
}

/// What a task can wait for, other than a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    /// The cluster may accept a call that it has refused for the time being.
    Available,
    JobIsReady,
}

type TaskId = u64;

struct Task {
    owner: Owner,
    /// `None` while the task runs.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

#[derive(Default)]
pub(super) struct Scheduler {
    now: Cell<u64>,
    last_id: Cell<TaskId>,
    running: Cell<TaskId>,
    tasks: RefCell<BTreeMap<TaskId, Task>>,
    due: RefCell<BTreeSet<(u64, TaskId)>>,
    waiting: RefCell<Vec<(Signal, TaskId)>>,
    frozen_until: RefCell<BTreeMap<Process, u64>>,
}

impl Scheduler {
    pub(super) fn new(now: u64) -> Self {
        Self { now: Cell::new(now), ..Self::default() }
    }

    pub(super) fn now(&self) -> u64 {
        self.now.get()
    }

    pub(super) fn move_clock(&self, to: u64) {
        self.now.set(to.max(self.now()));
    }

    pub(super) fn spawn(&self, owner: Owner, future: impl Future<Output = ()> + 'static) {
        self.last_id.update(|id| id + 1);
        let id = self.last_id.get();
        self.tasks.borrow_mut().insert(id, Task { owner, future: Some(Box::pin(future)) });
        self.due.borrow_mut().insert((self.now(), id));
    }

    pub(super) fn next_due(&self) -> Option<u64> {
        self.due.borrow().first().map(|(at, _)| *at)
    }

    /// Runs the first task that is due, until it waits again.
    pub(super) fn run_due(&self) {
        let Some((_, id)) = self.due.borrow_mut().pop_first() else { return };
        let Some(owner) = self.tasks.borrow().get(&id).map(|task| task.owner) else { return };
        if let Some(until) = owner.process.and_then(|process| self.frozen_until(process)) {
            self.due.borrow_mut().insert((until, id));
            return;
        }

        let future = self.tasks.borrow_mut().get_mut(&id).and_then(|task| task.future.take());
        let mut future = future.expect("only one task runs");
        self.running.set(id);
        let is_done = future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();

        // The task may have crashed its own process.
        let mut tasks = self.tasks.borrow_mut();
        match tasks.get_mut(&id) {
            Some(task) if !is_done => task.future = Some(future),
            _ => drop(tasks.remove(&id)),
        }
    }

    pub(super) async fn sleep(&self, ms: u64) {
        self.sleep_until(self.now() + ms).await;
    }

    pub(super) async fn sleep_until(&self, at: u64) {
        self.due.borrow_mut().insert((at, self.running.get()));
        suspend().await;
    }

    pub(super) async fn wait_for(&self, signal: Signal) {
        self.waiting.borrow_mut().push((signal, self.running.get()));
        suspend().await;
    }

    pub(super) fn signal(&self, signal: Signal) {
        let mut waiting = self.waiting.borrow_mut();
        let woken = waiting.extract_if(.., |(awaited, _)| *awaited == signal);
        self.due.borrow_mut().extend(woken.map(|(_, id)| (self.now(), id)));
    }

    pub(super) fn orders_in(&self, process: Process) -> Vec<OrderId> {
        let tasks = self.tasks.borrow();
        let owners = tasks.values().map(|task| task.owner);
        owners.filter(|owner| owner.process == Some(process)).filter_map(|it| it.order).collect()
    }

    pub(super) fn kill(&self, process: Process) {
        self.tasks.borrow_mut().retain(|_, task| task.owner.process != Some(process));
    }

    pub(super) fn freeze(&self, process: Process, ms: u64) {
        self.frozen_until.borrow_mut().insert(process, self.now() + ms);
    }

    pub(super) fn frozen_until(&self, process: Process) -> Option<u64> {
        self.frozen_until.borrow().get(&process).copied().filter(|until| *until > self.now())
    }

    pub(super) fn has_just_woken(&self, process: Process) -> bool {
        self.frozen_until.borrow().get(&process) == Some(&self.now())
    }

    /// Drops all tasks, which refer to the scheduler's owner.
    pub(super) fn clear(&self) {
        self.tasks.take();
    }
}

/// Returns to the scheduler once.
async fn suspend() {
    let mut has_waited = false;
    poll_fn(
        |_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}
