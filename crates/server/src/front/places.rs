//! Limits the number of client connections, and closes idle ones when there are too many.
//!
//! The limit leaves file descriptors for the disk and for other members. When all places are taken,
//! a new connection gets the place of an idle one: one without a call for [`IDLE`], or for
//! [`UNUSED`] if it never had a call. A connection with an open call keeps its place, and the new
//! one waits. The address of a client does not matter, because behind a proxy all have the same.
//!
//! All ports share the places. A few are reserved for each, so that the clients of one protocol
//! cannot lock out those of another, or the operator.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::{AbortHandle, Id};
use tokio::time::Instant;

use super::tls::{ClientIdentity, DoorTls};

/// A connection without a call for this long may be closed.
const IDLE: Duration = Duration::from_secs(10);
/// The same for a connection that never had a call.
const UNUSED: Duration = Duration::from_secs(1);
/// How often the log may say that all places are taken.
const WARN_AGAIN: Duration = Duration::from_secs(60);

/// How many calls of a connection have begun, and how many have ended.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    begun: AtomicU64,
    ended: AtomicU64,
    /// What it has shown about its client, if the port accepts TLS.
    pub(super) identity: OnceLock<ClientIdentity>,
}

impl Usage {
    /// For connections that count their calls themselves: `begun` so far, and `open` of them are
    /// still running.
    pub(crate) fn set(&self, begun: u64, open: usize) {
        self.begun.store(begun, Ordering::Relaxed);
        self.ended.store(begun - open as u64, Ordering::Relaxed);
    }

    /// The number of calls that have begun, and the number that have ended.
    pub(crate) fn calls(&self) -> (u64, u64) {
        (self.begun.load(Ordering::Relaxed), self.ended.load(Ordering::Relaxed))
    }

    pub(crate) fn call(self: &Arc<Self>) -> OpenCall {
        self.begun.fetch_add(1, Ordering::Relaxed);
        OpenCall(self.clone())
    }
}

/// An open call, until this is dropped.
pub(crate) struct OpenCall(Arc<Usage>);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

struct Place {
    usage: Arc<Usage>,
    task: AbortHandle,
    /// The numbers of calls at the last check, and since when they have been the same.
    calls: (u64, u64),
    since: Instant,
    /// It was aborted, but its task has not ended yet.
    is_going: bool,
}

/// How many listeners share the places, and how many they have taken.
#[derive(Default)]
pub(super) struct AllPlaces {
    listeners: AtomicUsize,
    taken: AtomicUsize,
}

/// The places of one listener.
pub(super) struct Places {
    max: usize,
    all: Arc<AllPlaces>,
    open: HashMap<Id, Place>,
    warned_at: Option<Instant>,
}

impl Drop for Places {
    fn drop(&mut self) {
        self.all.listeners.fetch_sub(1, Ordering::Relaxed);
        self.all.taken.fetch_sub(self.open.len(), Ordering::Relaxed);
    }
}

impl Places {
    /// `max` is the limit for all listeners together.
    pub(super) fn new(max: usize, all: Arc<AllPlaces>) -> Self {
        all.listeners.fetch_add(1, Ordering::Relaxed);
        Self { max, all, open: HashMap::new(), warned_at: None }
    }

    pub(super) fn is_full(&self) -> bool {
        let listeners = self.all.listeners.load(Ordering::Relaxed);
        let reserved = self.max.div_ceil(8 * listeners);
        let for_others = if self.open.len() < reserved { 0 } else { reserved * (listeners - 1) };
        self.all.taken.load(Ordering::Relaxed) + for_others >= self.max
    }

    pub(super) fn take(&mut self, usage: Arc<Usage>, task: AbortHandle) {
        self.all.taken.fetch_add(1, Ordering::Relaxed);
        self.open.insert(task.id(), Place { usage, task, calls: (0, 0), since: Instant::now(), is_going: false });
    }

    pub(super) fn give_back(&mut self, task: Id) {
        if self.open.remove(&task).is_some() {
            self.all.taken.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Closes every connection without an open call.
    pub(super) fn close_idle(&self) {
        let is_idle = |place: &&Place| {
            let (begun, ended) = place.usage.calls();
            begun == ended
        };
        self.open.values().filter(is_idle).for_each(|place| place.task.abort());
    }

    /// Closes every connection that would be refused now.
    pub(super) fn close_barred(&self, tls: &DoorTls) {
        let is_over = |place: &&Place| place.usage.identity.get().is_some_and(|identity| tls.is_over(identity));
        self.open.values().filter(is_over).for_each(|place| place.task.abort());
    }

    /// Closes the connections that have been idle longest: several at once, because more may come.
    pub(super) fn make_room(&mut self) {
        self.make_room_at(Instant::now());
    }

    fn make_room_at(&mut self, now: Instant) {
        let mut idle = Vec::new();
        for (id, place) in self.open.iter_mut().filter(|(_, place)| !place.is_going) {
            let calls = place.usage.calls();
            let (begun, ended) = calls;
            if begun != ended || calls != place.calls {
                (place.calls, place.since) = (calls, now);
            } else if now - place.since >= if begun == 0 { UNUSED } else { IDLE } {
                idle.push((place.since, *id));
            }
        }
        idle.sort_unstable_by_key(|(since, _)| *since);
        idle.truncate(self.max.div_ceil(32));
        if self.is_full() && self.warned_at.is_none_or(|warned_at| now - warned_at >= WARN_AGAIN) {
            self.warned_at = Some(now);
            let max = self.open.len();
            tracing::warn!(
                "all {max} places for connections of clients are taken: idle ones are closed to make room. \
                 Raise the limit of open files (ulimit -n) to get more places"
            );
        }
        for (_, id) in idle {
            if let Some(place) = self.open.get_mut(&id) {
                place.is_going = true;
                place.task.abort();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_port_may_take_most_places_but_not_all() {
        let all = Arc::new(AllPlaces::default());
        let mut ports = [(); 3].map(|()| Places::new(240, all.clone()));
        let mut tasks = tokio::task::JoinSet::new();
        for places in &mut ports {
            while !places.is_full() {
                places.take(Arc::default(), tasks.spawn(std::future::pending::<()>()));
            }
        }
        assert_eq!(ports.map(|places| places.open.len()), [220, 10, 10]);
    }

    #[tokio::test]
    async fn the_idle_go_and_the_busy_stay() {
        let mut places = Places::new(3, Arc::default());
        let mut tasks = tokio::task::JoinSet::new();
        let mut open = |places: &mut Places| {
            let usage = Arc::new(Usage::default());
            let task = tasks.spawn(std::future::pending::<()>());
            places.take(usage.clone(), task.clone());
            (usage, task)
        };
        let (busy, busy_task) = open(&mut places);
        let (used, used_task) = open(&mut places);
        let (_, unused_task) = open(&mut places);
        let call = busy.call();
        drop(used.call());
        assert!(places.is_full());
        let now = Instant::now();
        places.open.values_mut().for_each(|place| place.since = now);
        let gone = async |places: &mut Places, later: Duration| {
            places.make_room_at(now + later);
            tokio::task::yield_now().await;
            [&busy_task, &used_task, &unused_task].map(AbortHandle::is_finished)
        };
        assert_eq!(gone(&mut places, Duration::ZERO).await, [false; 3], "none was idle for long enough");
        assert_eq!(gone(&mut places, UNUSED).await, [false, false, true]);
        assert_eq!(gone(&mut places, UNUSED + IDLE).await, [false, true, true]);
        drop(call);
        assert_eq!(gone(&mut places, 3 * IDLE).await, [false, true, true], "it has only just become idle");
        places.give_back(unused_task.id());
        assert!(!places.is_full());
    }
}
