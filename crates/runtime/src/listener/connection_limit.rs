//! Limits the number of client connections, and closes idle ones when there are too many.
//!
//! The limit leaves file descriptors for the disk and for peers. When all slots are taken, a new
//! connection evicts an idle one. A connection is idle after [`IDLE_TIMEOUT`] without a call, or
//! after [`UNUSED_TIMEOUT`] if it never had a call. A connection with an open call keeps its slot,
//! and the new one waits. The client's address is not considered, because behind a proxy all
//! clients share one.
//!
//! All ports share the slots. A few are reserved for each port, so that the clients of one protocol
//! cannot lock out the clients of another, or the operator.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::{AbortHandle, Id};
use tokio::time::Instant;

use super::tls::{ClientIdentity, ListenerTls};

/// A connection without a call for this long may be closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that never had a call may be closed after this time.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between two warnings that all connection slots are taken.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// How many calls of a connection have begun, and how many have ended.
#[derive(Debug, Default)]
pub struct ConnectionUsage {
    begun: AtomicU64,
    ended: AtomicU64,
    /// How the client identified itself, if the port accepts TLS.
    pub(super) identity: OnceLock<ClientIdentity>,
}

impl ConnectionUsage {
    /// Sets the counts for a connection that tracks its calls itself: `begun` calls in total,
    /// including `open` calls that are still running.
    pub fn set(&self, begun: u64, open: usize) {
        self.begun.store(begun, Ordering::Relaxed);
        self.ended.store(begun - open as u64, Ordering::Relaxed);
    }

    /// The number of calls that have begun, and the number that have ended.
    pub fn calls(&self) -> (u64, u64) {
        (self.begun.load(Ordering::Relaxed), self.ended.load(Ordering::Relaxed))
    }

    pub fn call(self: &Arc<Self>) -> OpenCall {
        self.begun.fetch_add(1, Ordering::Relaxed);
        OpenCall(self.clone())
    }
}

/// Counts a call as open until it is dropped.
pub struct OpenCall(Arc<ConnectionUsage>);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

struct ConnectionSlot {
    usage: Arc<ConnectionUsage>,
    task: AbortHandle,
    /// The call counts at the last check, and the time since which they have not changed.
    calls: (u64, u64),
    since: Instant,
    /// The connection was aborted, but its task has not ended yet.
    is_closing: bool,
}

/// How many listeners share the connection slots, and how many slots they have taken.
#[derive(Default)]
pub(super) struct SharedSlots {
    listeners: AtomicUsize,
    taken: AtomicUsize,
}

/// The connection slots of one listener.
pub(super) struct ConnectionSlots {
    max: usize,
    all: Arc<SharedSlots>,
    open: HashMap<Id, ConnectionSlot>,
    warned_at: Option<Instant>,
}

impl Drop for ConnectionSlots {
    fn drop(&mut self) {
        self.all.listeners.fetch_sub(1, Ordering::Relaxed);
        self.all.taken.fetch_sub(self.open.len(), Ordering::Relaxed);
    }
}

impl ConnectionSlots {
    /// `max` is the limit for all listeners together.
    pub(super) fn new(max: usize, all: Arc<SharedSlots>) -> Self {
        all.listeners.fetch_add(1, Ordering::Relaxed);
        Self { max, all, open: HashMap::new(), warned_at: None }
    }

    pub(super) fn is_full(&self) -> bool {
        let listeners = self.all.listeners.load(Ordering::Relaxed);
        let reserved = self.max.div_ceil(8 * listeners);
        let for_others = if self.open.len() < reserved { 0 } else { reserved * (listeners - 1) };
        self.all.taken.load(Ordering::Relaxed) + for_others >= self.max
    }

    pub(super) fn acquire(&mut self, usage: Arc<ConnectionUsage>, task: AbortHandle) {
        self.all.taken.fetch_add(1, Ordering::Relaxed);
        self.open.insert(
            task.id(),
            ConnectionSlot { usage, task, calls: (0, 0), since: Instant::now(), is_closing: false },
        );
    }

    pub(super) fn release(&mut self, task: Id) {
        if self.open.remove(&task).is_some() {
            self.all.taken.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Closes every connection without an open call.
    pub(super) fn close_idle(&self) {
        let is_idle = |slot: &&ConnectionSlot| {
            let (begun, ended) = slot.usage.calls();
            begun == ended
        };
        self.open.values().filter(is_idle).for_each(|slot| slot.task.abort());
    }

    /// Closes every open connection that the current TLS configuration would reject.
    pub(super) fn close_rejected(&self, tls: &ListenerTls) {
        let must_close = |slot: &&ConnectionSlot| {
            slot.usage.identity.get().is_some_and(|identity| tls.must_close(identity))
        };
        self.open.values().filter(must_close).for_each(|slot| slot.task.abort());
    }

    /// Closes the connections that have been idle longest. Closes several at once, because more new
    /// connections may follow.
    pub(super) fn evict_idle(&mut self) {
        self.evict_idle_at(Instant::now());
    }

    /// Closes the connections that have been idle for the longest, to free slots for new ones.
    fn evict_idle_at(&mut self, now: Instant) {
        // A connection is idle if no call is open, and its counters have not moved for a while.
        let mut idle = Vec::new();
        for (id, slot) in self.open.iter_mut().filter(|(_, slot)| !slot.is_closing) {
            let calls = slot.usage.calls();
            let (begun, ended) = calls;
            let is_active = begun != ended || calls != slot.calls;
            let timeout = if begun == 0 { UNUSED_TIMEOUT } else { IDLE_TIMEOUT };
            if is_active {
                slot.calls = calls;
                slot.since = now;
            } else if now - slot.since >= timeout {
                idle.push((slot.since, *id));
            }
        }

        // Evict the oldest, and only a small share of all slots at a time.
        idle.sort_unstable_by_key(|(since, _)| *since);
        idle.truncate(self.max.div_ceil(32));

        if self.is_full() && self.warned_at.is_none_or(|warned_at| now - warned_at >= WARN_INTERVAL)
        {
            self.warned_at = Some(now);
            let max = self.open.len();
            tracing::warn!(
                "all {max} slots for client connections are taken: idle ones are being closed. \
                 Raise the limit of open files (ulimit -n) to get more slots"
            );
        }

        for (_, id) in idle {
            if let Some(slot) = self.open.get_mut(&id) {
                slot.is_closing = true;
                slot.task.abort();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_port_may_take_most_slots_but_not_all() {
        let all = Arc::new(SharedSlots::default());
        let mut ports = [(); 3].map(|()| ConnectionSlots::new(240, all.clone()));
        let mut tasks = tokio::task::JoinSet::new();
        for slots in &mut ports {
            while !slots.is_full() {
                slots.acquire(Arc::default(), tasks.spawn(std::future::pending::<()>()));
            }
        }
        assert_eq!(ports.map(|slots| slots.open.len()), [220, 10, 10]);
    }

    #[tokio::test]
    async fn idle_connections_are_evicted_and_busy_ones_stay() {
        let mut slots = ConnectionSlots::new(3, Arc::default());
        let mut tasks = tokio::task::JoinSet::new();
        let mut open = |slots: &mut ConnectionSlots| {
            let usage = Arc::new(ConnectionUsage::default());
            let task = tasks.spawn(std::future::pending::<()>());
            slots.acquire(usage.clone(), task.clone());
            (usage, task)
        };
        let (busy, busy_task) = open(&mut slots);
        let (used, used_task) = open(&mut slots);
        let (_, unused_task) = open(&mut slots);
        let call = busy.call();
        drop(used.call());
        assert!(slots.is_full());
        let now = Instant::now();
        slots.open.values_mut().for_each(|slot| slot.since = now);
        let evicted = async |slots: &mut ConnectionSlots, later: Duration| {
            slots.evict_idle_at(now + later);
            tokio::task::yield_now().await;
            [&busy_task, &used_task, &unused_task].map(AbortHandle::is_finished)
        };
        assert_eq!(
            evicted(&mut slots, Duration::ZERO).await,
            [false; 3],
            "none was idle for long enough"
        );
        assert_eq!(evicted(&mut slots, UNUSED_TIMEOUT).await, [false, false, true]);
        assert_eq!(evicted(&mut slots, UNUSED_TIMEOUT + IDLE_TIMEOUT).await, [false, true, true]);
        drop(call);
        assert_eq!(
            evicted(&mut slots, 3 * IDLE_TIMEOUT).await,
            [false, true, true],
            "it has only just become idle"
        );
        slots.release(unused_task.id());
        assert!(!slots.is_full());
    }
}
