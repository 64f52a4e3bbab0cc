//! Dispatches changes to the watches of all protocols.
//!
//! A watch has a span of keys or native objects, a first revision, and a [`ResponseQueue`]. It
//! receives every change of its span once, in order, and only whole revisions. A watch is in one of
//! two states:
//!
//! - **Live**: each new change is put into the watch's response queue at once.
//! - **Behind**: the watch starts in the past, or its response queue was full. Its caller requests
//!   one slice of history at a time, whenever it is ready for more. With the last slice the watch
//!   becomes live.
//!
//! So a slow caller costs no more than a stored position. Slices are read between driver
//! iterations, for a short time only, so neither writers nor other watches wait for them. Their
//! memory is charged to the memory budget. If a change has been compacted, the caller gets the
//! lowest revision that is still available.
//!
//! Some callers also want progress notifications when there are no changes, so that their clients
//! can resume from that revision even if everything before it is compacted. They receive a
//! `StreamItem::Progress` after a thousand revisions, and when the history is compacted, but at
//! most once per `PROGRESS_INTERVAL`.
//!
//! Znode watches work differently: they usually fire once, carry no value and have no history. See
//! `znode_watches.rs`.
//!
//! `Dispatcher::publish` must be called with every change, in order, before anything newer is
//! read from the machine.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tenure_machine::{
    Change, Kind, Machine, NameSet, NamespaceId, PrincipalRef, Rejection, Revision, Space, Span,
    is_busy, kind_of,
};

use crate::driver::principal::Principal;
use crate::driver::response_queue::{ResponseBatch, ResponseQueue, StreamItem, Tag, change_bytes};
use crate::limits::memory_budget::{ConnectionBudget, MemoryPermit, SMALL};
use crate::watch::range_index::{SpanIndex, WatcherId};
use crate::watch::znode_watches::{ZnodeWatcher, ZnodeWatches};

/// The byte limit for one batch of history sent to a watcher that is catching up.
const SLICE_BYTES: usize = 256 << 10;
/// The time that one driver iteration spends reading history.
const SLICE_TIME: Duration = Duration::from_micros(500);
/// The maximum number of changes dispatched in one iteration. Watches read further changes from
/// history.
const DISPATCH_MAX: usize = 1 << 16;
/// The same limit for the entries of znode watches that one iteration visits. It is higher, because
/// a connection with a persistent watch must then be closed.
const ZNODE_VISITS_MAX: usize = 1 << 21;
/// After this many revisions, watches without changes get a progress notification.
const PROGRESS_REVISIONS: u64 = 1_000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// A request to start a watch, or to read the next slice of its history.
pub struct WatchRequest {
    pub queue: Arc<ResponseQueue>,
    pub tag: Tag,
    pub span: Span,
    pub principal: Principal,
    /// The first revision that the caller needs. Zero means that the watch starts after the current
    /// revision.
    pub from: Revision,
    /// Whether to read history if the watch is behind. If false, the reply only reports that the
    /// watch is behind.
    pub reads_history: bool,
    /// Whether the watch wants progress notifications when there are no changes.
    pub wants_progress: bool,
    /// The connection budget to which the history slice is charged.
    pub budget: Option<Arc<ConnectionBudget>>,
}

/// A slice of history: the changes before revision `next`. If it is empty and `next` has not
/// advanced, the memory budget is currently exhausted.
pub struct HistorySlice {
    pub changes: Vec<Change>,
    pub next: Revision,
    /// The newest revision.
    pub now: Revision,
    /// The watcher's id if it has caught up, so that all later changes arrive without further
    /// requests.
    pub live: Option<WatcherId>,
    pub memory: Option<MemoryPermit>,
}

/// Why a watch gets no more changes.
#[derive(Debug)]
pub enum WatchError {
    /// The next changes have been compacted; holds the first revision that is still available.
    Compacted(Revision),
    /// The caller lacks permission to read the watched span.
    Denied(Box<tenure_machine::RuleError>),
}

#[derive(Default)]
pub(crate) struct Dispatcher {
    live: Vec<Option<LiveWatch>>,
    free: Vec<WatcherId>,
    index: SpanIndex,
    found: Vec<WatcherId>,
    znodes: ZnodeWatches,
    /// The response queues that have znode watches, by watcher id.
    znode_queues: HashMap<u64, (Arc<ResponseQueue>, Principal)>,
    last_znode_watcher: u64,
    /// Watches that are waiting for a slice of history, in order of arrival.
    waiting: VecDeque<WatchRequest>,
    progress_revision: Revision,
    last_progress: Option<Instant>,
    /// A progress notification was deferred, and must be sent when `PROGRESS_INTERVAL` has passed.
    is_progress_due: bool,
    sweep_at: u64,
}

struct LiveWatch {
    queue: Arc<ResponseQueue>,
    tag: Tag,
    span: Span,
    principal: Principal,
    from: Revision,
    wants_progress: bool,
    /// The revision of the last change that was put into the response queue.
    last_sent: Revision,
    /// The watch's position within its group in the span index.
    position: usize,
}

impl Dispatcher {
    pub(crate) fn new(at: Revision) -> Self {
        Self { progress_revision: at, ..Self::default() }
    }

    /// Replies to a watch request at once if it needs no history. Otherwise queues the request.
    pub(crate) fn watch(
        &mut self,
        mut watch: WatchRequest,
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        let now = machine.revision();
        if watch.from == Revision(0) {
            watch.from = now.next();
        }
        if watch.reads_history && watch.from <= now {
            return self.waiting.push_back(watch);
        }
        let reply = authorize(machine, watch.principal.as_principal_ref(), &watch.span)
            .map_err(WatchError::Denied)
            .map(|()| {
                let live = (watch.from > now).then(|| self.go_live(&watch, watch.from));
                HistorySlice { changes: Vec::new(), next: watch.from, now, live, memory: None }
            });
        responses.add(&watch.queue, watch.tag, StreamItem::History(reply));
    }

    /// The znode watches of a response queue.
    ///
    /// A pending read can run after its queue has lost its watches. The queue then gets a new
    /// watcher id, because the old id's entries remain until a sweep, and already count as wasted.
    pub(crate) fn znode_watcher(
        &mut self,
        queue: &Arc<ResponseQueue>,
        principal: &Principal,
    ) -> ZnodeWatcher<'_> {
        let mut id = queue.znode_watcher.load(Ordering::Relaxed);
        if !self.znode_queues.contains_key(&id) {
            self.last_znode_watcher += 1;
            id = self.last_znode_watcher;
            queue.znode_watcher.store(id, Ordering::Relaxed);
            self.znode_queues.insert(id, (queue.clone(), principal.clone()));
        }
        self.znodes.of(id)
    }

    pub(crate) fn znode_watch_count(&self) -> u64 {
        self.znodes.len()
    }

    /// Reads history and removes stale znode watches for a short time. Returns true if there is
    /// more to do.
    pub(crate) fn slices(&mut self, machine: &Machine, responses: &mut ResponseBatch) -> bool {
        self.znodes.sweep() | self.read_history(machine, responses)
    }

    fn read_history(&mut self, machine: &Machine, responses: &mut ResponseBatch) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        let until = Instant::now() + SLICE_TIME;
        while let Some(watch) = self.waiting.pop_front() {
            if !watch.queue.is_closed() {
                let slice = self.slice(machine, &watch);
                responses.add(&watch.queue, watch.tag, StreamItem::History(slice));
            }
            if Instant::now() >= until {
                break;
            }
        }
        !self.waiting.is_empty()
    }

    /// Reads the next slice of history for a watch that is behind. The watch becomes live if the
    /// slice reaches the current revision.
    fn slice(
        &mut self,
        machine: &Machine,
        watch: &WatchRequest,
    ) -> Result<HistorySlice, WatchError> {
        authorize(machine, watch.principal.as_principal_ref(), &watch.span)
            .map_err(WatchError::Denied)?;
        let now = machine.revision();

        // If a full slice exceeds the memory budget, a single revision may still fit.
        for max in [SLICE_BYTES, 1] {
            let mut slice = match machine.changes(&watch.span, watch.from, max) {
                Ok(slice) => slice,
                Err(Rejection::Compacted { lowest }) => return Err(WatchError::Compacted(lowest)),
                Err(_) => return Err(WatchError::Compacted(now.next())),
            };

            // A watch of all kinds of objects needs only a login, so check each of its records.
            if is_of_all_kinds(&watch.span) {
                slice.changes.retain(|change| {
                    machine.can_read_record(watch.principal.as_principal_ref(), change.record.key())
                });
            }

            let size: usize = slice.changes.iter().map(change_bytes).sum();
            let budget = watch.budget.as_ref().filter(|_| size >= SMALL);
            let memory = match budget.map(|budget| budget.reserve_with_headroom(size)) {
                Some(Ok(permit)) => Some(permit),
                Some(Err(_)) => continue,
                None => None,
            };

            let has_caught_up = slice.next > now;
            let live = if has_caught_up { Some(self.go_live(watch, slice.next)) } else { None };
            return Ok(HistorySlice {
                changes: slice.changes,
                next: slice.next,
                now,
                live,
                memory,
            });
        }

        // Nothing fits at the moment. The watch keeps its position, and its caller asks again.
        Ok(HistorySlice { changes: Vec::new(), next: watch.from, now, live: None, memory: None })
    }

    fn go_live(&mut self, watch: &WatchRequest, from: Revision) -> WatcherId {
        let at = self.free.pop().unwrap_or_else(|| {
            self.live.push(None);
            (self.live.len() - 1) as WatcherId
        });
        let position = self.index.insert(&watch.span, at);
        self.live[at as usize] = Some(LiveWatch {
            queue: watch.queue.clone(),
            tag: watch.tag,
            span: watch.span.clone(),
            principal: watch.principal.clone(),
            from,
            wants_progress: watch.wants_progress,
            last_sent: Revision(0),
            position,
        });
        at
    }

    fn remove(&mut self, at: WatcherId) {
        let Some(removed) = self.live[at as usize].take() else { return };
        self.free.push(at);
        if let Some(moved) = self.index.remove(&removed.span, removed.position)
            && let Some(moved) = &mut self.live[moved as usize]
        {
            moved.position = removed.position;
        }
    }

    /// Cancels one watch of a response queue that stays open. `at` is the id from the watch's last
    /// history slice.
    pub(crate) fn unwatch(&mut self, queue: &Arc<ResponseQueue>, tag: Tag, at: WatcherId) {
        // The watch may have fallen behind meanwhile, and another watch may have reused its slot.
        let is_it = |live: &LiveWatch| live.tag == tag && Arc::ptr_eq(&live.queue, queue);
        if self.live.get(at as usize).and_then(Option::as_ref).is_some_and(is_it) {
            self.remove(at);
        }
    }

    /// Ends the watches whose callers have lost read permission.
    pub(crate) fn recheck_access(&mut self, machine: &Machine, responses: &mut ResponseBatch) {
        for at in 0..self.live.len() as WatcherId {
            let Some(live) = &self.live[at as usize] else { continue };
            if let Err(refusal) = authorize(machine, live.principal.as_principal_ref(), &live.span)
            {
                responses.add(
                    &live.queue,
                    live.tag,
                    StreamItem::History(Err(WatchError::Denied(refusal))),
                );
                self.remove(at);
            }
        }
    }

    /// Dispatches the changes of one iteration. `replaced` is set if a snapshot has replaced the
    /// state, and holds the last revision before the gap.
    pub(crate) fn publish(
        &mut self,
        changes: &[Change],
        replaced: Option<Revision>,
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        if !self.index.is_empty() {
            self.dispatch_all(changes, machine, responses);
        }

        if self.znodes.len() > 0 {
            let mut visits_left = ZNODE_VISITS_MAX;
            for change in changes {
                self.fire(change, &mut visits_left, machine, responses);
            }
        }

        if let Some(published) = replaced {
            self.report_gap(published, responses);
        }

        // Watches without changes need a recent revision from which their clients can resume.
        let now = machine.revision();
        let has_compacted =
            machine.compacted_anywhere().max(machine.native_floor()) > self.progress_revision;
        let unreported_revisions = now.0.saturating_sub(self.progress_revision.0);
        if has_compacted || unreported_revisions >= PROGRESS_REVISIONS {
            self.report_progress(now, responses);
        }
    }

    /// Sends each change to the live watches of its key. Beyond [`DISPATCH_MAX`] matches, the
    /// watches fall behind instead.
    fn dispatch_all(
        &mut self,
        changes: &[Change],
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        let mut watchers = std::mem::take(&mut self.found);
        let mut matches = 0;
        for change in changes {
            watchers.clear();
            self.index.find(change.record.key(), &mut watchers);
            matches += watchers.len();

            let fits = matches <= DISPATCH_MAX;
            let revision = change.record.mod_revision();
            for &at in &watchers {
                self.dispatch(at, change, revision, fits, machine, responses);
            }
        }
        self.found = watchers;
    }

    /// Makes all watches fall behind, because a snapshot has skipped the changes after `published`.
    fn report_gap(&mut self, published: Revision, responses: &mut ResponseBatch) {
        for (id, (queue, _)) in self.znode_queues.drain() {
            responses.add(&queue, 0, StreamItem::Behind(published.next()));
            self.znodes.remove_watcher(id);
        }

        for at in 0..self.live.len() as WatcherId {
            let Some(live) = &self.live[at as usize] else { continue };
            let resume_at = published.next().max(live.from);
            responses.add(&live.queue, live.tag, StreamItem::Behind(resume_at));
            self.remove(at);
        }
    }

    /// Sends a znode change to its watchers. A watcher that cannot keep up loses all its znode
    /// watches, and is notified that it is behind. That happens if its response queue is full, or
    /// if its watch is persistent and `visits_left`, the number of watches that this iteration of
    /// the driver may still visit, is used up.
    fn fire(
        &mut self,
        change: &Change,
        visits_left: &mut usize,
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        let Some((event, watchers)) = self.znodes.fire(change, visits_left) else { return };
        let name = || NameSet::One(event.path.as_bytes());

        for (id, is_persistent) in watchers {
            let Some((queue, principal)) = self.znode_queues.get(&id) else { continue };
            // A one-shot watch's event is not charged, because it takes less memory than the watch
            // that it removes.
            let bytes = if is_persistent { size_of::<usize>() + event.path.len() } else { 0 };
            let may_read = machine
                .may_read(principal.as_principal_ref(), NamespaceId::DEFAULT, Kind::Znodes, name())
                .is_ok();

            let keeps_watches = if is_persistent && *visits_left == 0 {
                false
            } else if may_read {
                responses.add_znode_event(queue, &event, bytes)
            } else {
                // The event is skipped for a watcher without permission.
                true
            };
            if !keeps_watches {
                let tag = 0;
                responses.add(queue, tag, StreamItem::Behind(event.revision));
                self.znode_queues.remove(&id);
                self.znodes.remove_watcher(id);
            }
        }
    }

    /// Sends a change to one live watch, or makes the watch fall behind. `fits` is false if this
    /// iteration has already dispatched too many changes.
    fn dispatch(
        &mut self,
        at: WatcherId,
        change: &Change,
        revision: Revision,
        fits: bool,
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        let Some(live) = &mut self.live[at as usize] else { return };
        // Even a watch that skips the change must leave the index, or each change would visit it.
        if fits && (revision < live.from || !live.wants(change.record.key(), machine)) {
            return;
        }
        if fits && responses.add_change(&live.queue, live.tag, change) {
            live.last_sent = revision;
            return;
        }
        responses.fall_behind(
            &live.queue,
            live.tag,
            revision.max(live.from),
            live.last_sent == revision,
        );
        self.remove(at);
    }

    /// Sends a progress notification for revision `now` to the watches that want one.
    pub(crate) fn report_progress(&mut self, now: Revision, responses: &mut ResponseBatch) {
        self.is_progress_due = self
            .last_progress
            .is_some_and(|last_progress| last_progress.elapsed() < PROGRESS_INTERVAL);
        if self.is_progress_due {
            return;
        }
        self.last_progress = Some(Instant::now());
        self.progress_revision = now;
        for live in self.live.iter().flatten().filter(|live| live.wants_progress) {
            // If the watch starts at a future revision, report at least the revision just before
            // that start.
            responses.add(
                &live.queue,
                live.tag,
                StreamItem::Progress(now.max(Revision(live.from.0 - 1))),
            );
        }
    }

    /// Sends deferred progress notifications, and removes the watches of closed response queues.
    pub(crate) fn tick(&mut self, time: u64, now: Revision, responses: &mut ResponseBatch) {
        if self.is_progress_due {
            self.report_progress(now, responses);
        }
        if time < self.sweep_at {
            return;
        }
        self.sweep_at = time + 1_000;
        for (id, _) in self.znode_queues.extract_if(|_, (queue, _)| queue.is_closed()) {
            self.znodes.remove_watcher(id);
        }
        for at in 0..self.live.len() as WatcherId {
            if self.live[at as usize].as_ref().is_some_and(|live| live.queue.is_closed()) {
                self.remove(at);
            }
        }
    }
}

impl LiveWatch {
    /// True if the watch should receive a change to `key`. A watch on all native object kinds skips
    /// objects that its caller may not read, and frequently changing kinds such as counters.
    /// History reads apply the same filter.
    fn wants(&self, key: &[u8], machine: &Machine) -> bool {
        let is_native = key.first() == Some(&(Space::Native as u8));
        !is_native
            || !is_of_all_kinds(&self.span)
            || (!kind_of(key).is_some_and(is_busy)
                && machine.can_read_record(self.principal.as_principal_ref(), key))
    }
}

/// True if the span covers every kind of native object. Such a watch receives only the objects that
/// its caller may see.
pub fn is_of_all_kinds(span: &Span) -> bool {
    let start = span.start.as_bytes();
    start.first() == Some(&(Space::Native as u8)) && kind_of(start).is_none()
}

/// Refuses callers who may not read the span.
pub fn authorize(
    machine: &Machine,
    principal: PrincipalRef<'_>,
    span: &Span,
) -> Result<(), Box<tenure_machine::RuleError>> {
    if is_of_all_kinds(span) {
        machine.require_login(principal).map_err(Box::new)
    } else {
        machine.may_read_span(principal, span).map_err(Box::new)
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{
        ApplyOutput, Batch, Index, Key, LogTime, NamespaceId, Op, Position, Put, SessionId, Term,
        Txn,
    };

    use super::*;
    use crate::driver::response_queue::ResponseReceiver;
    use crate::limits::memory_budget::MemoryBudget;
    use crate::watch::znode_watches::DATA;

    /// A state machine whose changes the test dispatches manually.
    struct Harness {
        machine: Machine,
        dispatcher: Dispatcher,
        responses: ResponseBatch,
        index: u64,
    }

    /// A test client that watches all keys, as a stream's task would.
    struct TestWatcher {
        receiver: ResponseReceiver,
        budget: Arc<ConnectionBudget>,
        next: Revision,
        has_asked: bool,
        received: Vec<u64>,
    }

    impl TestWatcher {
        fn request(&self) -> WatchRequest {
            let start = Key::new(Space::Keys, NamespaceId::DEFAULT, b"a");
            WatchRequest {
                queue: self.receiver.queue().clone(),
                tag: 7,
                span: Span { start, end: Some(Key::end_of(Space::Keys, NamespaceId::DEFAULT)) },
                principal: Principal::Member,
                from: self.next,
                reads_history: true,
                wants_progress: false,
                budget: Some(self.budget.clone()),
            }
        }
    }

    impl Harness {
        fn new() -> Self {
            let machine = Machine::new();
            let dispatcher = Dispatcher::new(machine.revision());
            Self { machine, dispatcher, responses: ResponseBatch::default(), index: 0 }
        }

        /// Runs one driver iteration, with a transaction for each value.
        fn iterate(&mut self, values: &[usize]) {
            self.index += 1;
            let put = |bytes: &usize| {
                Txn::of(Op::Put(Put {
                    key: Key::new(Space::Keys, NamespaceId::DEFAULT, b"k"),
                    value: vec![0; *bytes].into(),
                    session: SessionId(0),
                    prev: false,
                    keep_value: false,
                    keep_session: false,
                }))
            };
            let txns = values.iter().map(put).collect();
            let batch = Batch {
                cluster_version: tenure_machine::CLUSTER_VERSION,
                stamp: LogTime(self.index),
                txns,
                ..Batch::default()
            };
            let at = Position { index: Index(self.index), term: Term(1) };
            let mut applied = ApplyOutput::default();
            self.machine.apply(at, batch, &mut applied).unwrap();
            self.dispatcher.publish(&applied.changes, None, &self.machine, &mut self.responses);
            self.between_iterations();
        }

        fn between_iterations(&mut self) {
            self.dispatcher.read_history(&self.machine, &mut self.responses);
            self.responses.complete();
            std::mem::take(&mut self.responses).deliver();
        }

        fn request_history(&mut self, reader: &mut TestWatcher) {
            reader.has_asked = true;
            self.dispatcher.watch(reader.request(), &self.machine, &mut self.responses);
        }

        /// The reader takes everything that is ready, and asks for history if it is behind.
        fn read(&mut self, reader: &mut TestWatcher) {
            while let Some((tag, item)) = reader.receiver.try_next() {
                assert_eq!(tag, 7);
                match item {
                    StreamItem::Change(change, _) => {
                        reader.received.push(change.record.mod_revision().0)
                    }
                    StreamItem::Behind(revision) => {
                        reader.next = revision;
                        reader.has_asked = false;
                    }
                    StreamItem::History(Ok(history)) => {
                        let revisions =
                            history.changes.iter().map(|change| change.record.mod_revision().0);
                        reader.received.extend(revisions);
                        reader.next = history.next;
                        reader.has_asked = history.live.is_some();
                    }
                    _ => panic!("an item that was not asked for"),
                }
            }
            if !reader.has_asked {
                self.request_history(reader);
            }
        }
    }

    /// Some watchers read everything at once, and others rarely. All get every revision once and in
    /// order, within the memory budget.
    #[test]
    fn slow_watchers_get_everything_within_the_memory_budget() {
        const LIMIT: usize = 64 << 20;
        let account = MemoryBudget::new(LIMIT);
        let mut server = Harness::new();
        let mut readers: Vec<TestWatcher> = (0..200)
            .map(|_| {
                let budget = account.connection_budget();
                let receiver = ResponseReceiver::new(Some(budget.clone()));
                TestWatcher {
                    receiver,
                    budget,
                    next: Revision(2),
                    has_asked: false,
                    received: Vec::new(),
                }
            })
            .collect();
        let mut newest = 1;
        for iteration in 0..60 {
            // Large changes, small changes, and many at once.
            let values = [vec![1 << 20], vec![100], vec![300; 200]][iteration % 3].clone();
            newest += values.len() as u64;
            server.iterate(&values);
            for (number, reader) in readers.iter_mut().enumerate() {
                if iteration % (1 + number % 7) == 0 {
                    server.read(reader);
                }
            }
            assert!(account.used() <= LIMIT, "{} bytes", account.used());
        }
        for _ in 0..2_000 {
            readers.iter_mut().for_each(|reader| server.read(reader));
            server.between_iterations();
        }
        let all: Vec<u64> = (2..=newest).collect();
        for reader in &readers {
            assert_eq!(reader.received, all);
        }
        assert_eq!(account.used(), 0, "readers that have everything hold nothing");
        drop(readers);
        assert_eq!(account.used(), 0);
        server.dispatcher.tick(1, Revision(newest), &mut server.responses);
        assert!(server.dispatcher.index.is_empty(), "closed lines are forgotten");
    }

    #[test]
    fn watches_of_the_future_leave_the_index_when_an_iteration_has_too_many_changes() {
        let mut server = Harness::new();
        let budget = ConnectionBudget::unlimited();
        let receiver = ResponseReceiver::new(None);
        let next = Revision(1 << 40);
        let mut reader =
            TestWatcher { receiver, budget, next, has_asked: false, received: Vec::new() };
        (0..1_000).for_each(|_| server.request_history(&mut reader));
        server.iterate(&[1; DISPATCH_MAX / 1_000 + 2]);
        assert!(server.dispatcher.index.is_empty());
        server.read(&mut reader);
        assert_eq!((reader.next, reader.received.len()), (next, 0));
    }

    #[test]
    fn a_read_that_outlives_its_znode_watches_does_not_revive_them() {
        for hangs_up in [true, false] {
            let Harness { machine, mut dispatcher, mut responses, .. } = Harness::new();
            let receiver = ResponseReceiver::new(None);
            let now = machine.revision();
            let queue = receiver.queue().clone();
            dispatcher.znode_watcher(&queue, &Principal::Member).add("/a", DATA);
            let receiver = (!hangs_up).then_some(receiver);
            if hangs_up {
                dispatcher.tick(0, now, &mut responses);
            } else {
                dispatcher.publish(&[], Some(now), &machine, &mut responses);
            }
            let mut late = dispatcher.znode_watcher(&queue, &Principal::Member);
            assert_eq!(late.remove("/a", DATA), 0);
            late.add("/b", DATA);
            drop(receiver);
            dispatcher.tick(1_000, now, &mut responses);
            while dispatcher.slices(&machine, &mut responses) {}
            assert_eq!((dispatcher.znode_watch_count(), dispatcher.znode_queues.len()), (0, 0));
        }
    }

    /// All protocols but ZooKeeper use these watches.
    #[test]
    fn late_requests_of_a_closed_queue_do_not_affect_the_next_watch_in_its_slot() {
        let mut server = Harness::new();
        let [mut gone, mut next] = [(); 2].map(|()| {
            let receiver = ResponseReceiver::new(None);
            let budget = ConnectionBudget::unlimited();
            TestWatcher {
                receiver,
                budget,
                next: Revision(2),
                has_asked: false,
                received: Vec::new(),
            }
        });
        server.request_history(&mut gone);
        let queue = gone.receiver.queue().clone();
        let pending = gone.request();
        drop(gone);
        server.dispatcher.tick(0, Revision(1), &mut server.responses);
        server.request_history(&mut next);
        server.dispatcher.unwatch(&queue, 7, 0);
        server.dispatcher.watch(pending, &server.machine, &mut server.responses);
        server.iterate(&[1]);
        server.read(&mut next);
        assert_eq!(next.received, [2]);
        server.dispatcher.tick(1_000, Revision(2), &mut server.responses);
        assert_eq!(Arc::strong_count(&queue), 1);
    }
}
