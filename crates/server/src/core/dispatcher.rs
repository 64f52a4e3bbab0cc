//! Hands out changes to everyone who watches, for all protocols.
//!
//! A watch has a span of keys or native objects, a first revision, and a [`ResponseQueue`]. It receives
//! every change of its span once, in order, and only whole revisions. A watch is in one of two
//! states:
//!
//! - **Live**: each new change is put into its line at once.
//! - **Behind**: it starts in the past, or its line was full. Its caller asks for one slice of
//!   history after the other, whenever it is ready for more. With the last slice the watch becomes
//!   live.
//!
//! So a slow caller costs no more than a position. Slices are read between the rounds of the
//! driver, for a short time only, so neither writers nor other watches wait for them. Their memory
//! is counted in the account. If history no longer has a change, the caller gets the lowest
//! revision that is still there.
//!
//! Some callers also want to know how far they have got when there are no changes, so that their
//! clients can continue from there even if everything before it is compacted. They receive an
//! `StreamItem::Progress` after a thousand revisions, and when the history is compacted, but at most once
//! in [`PROGRESS_INTERVAL`].
//!
//! Watches of nodes are another kind: they usually fire once, carry no value and have no history.
//! See `znode_watches.rs`.
//!
//! [`Dispatcher::publish`] must be called with every change, in order, before anything newer is
//! read from the machine.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_machine::{
    Change, Kind, Machine, NameSet, NamespaceId, PrincipalRef, Rejection, Revision, Space, Span, is_busy, kind_of,
};

use crate::core::principal::Principal;
use crate::core::response_queue::{ResponseBatch, ResponseQueue, StreamItem, Tag, change_bytes};
use crate::core::span_index::{SpanIndex, WatcherId};
use crate::core::znode_watches::{ZnodeWatcher, ZnodeWatches};
use crate::limits::memory_budget::{ConnectionBudget, MemoryPermit, SMALL};

/// How much history a caller gets at a time.
const SLICE_BYTES: usize = 256 << 10;
/// Time that one round of the driver spends on history.
const SLICE_TIME: Duration = Duration::from_micros(500);
/// Changes that are handed out in one round. Watches read further ones from history.
const DISPATCH_MAX: usize = 1 << 16;
/// After this many revisions, watches without changes learn how far they have got.
const PROGRESS_REVISIONS: u64 = 1_000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Begins a watch, or asks for the next slice of its history.
pub(crate) struct WatchRequest {
    pub(crate) queue: Arc<ResponseQueue>,
    pub(crate) tag: Tag,
    pub(crate) span: Span,
    pub(crate) principal: Principal,
    /// The first revision that the caller needs. Zero: the next one.
    pub(crate) from: Revision,
    /// Whether to read history if it is needed. Otherwise the reply only says that the watch is
    /// behind.
    pub(crate) reads_history: bool,
    /// Whether it wants to know how far it has got when there are no changes.
    pub(crate) wants_progress: bool,
    /// Counts the slice for a connection.
    pub(crate) budget: Option<Arc<ConnectionBudget>>,
}

/// The changes before the revision `next`. If there are none and `next` has not moved, the account
/// has no room for them now.
pub(crate) struct HistorySlice {
    pub(crate) changes: Vec<Change>,
    pub(crate) next: Revision,
    /// The newest revision.
    pub(crate) now: Revision,
    /// Set if the watch is live now: everything after these changes comes by itself.
    pub(crate) live: Option<WatcherId>,
    pub(crate) memory: Option<MemoryPermit>,
}

/// Why a watch gets no more changes.
#[derive(Debug)]
pub(crate) enum WatchError {
    /// The next changes are no longer kept; this is the first revision that is.
    Compacted(Revision),
    /// The caller has no right to see this.
    Denied(Box<tenure_machine::RuleError>),
}

#[derive(Default)]
pub(crate) struct Dispatcher {
    live: Vec<Option<LiveWatch>>,
    free: Vec<WatcherId>,
    index: SpanIndex,
    found: Vec<WatcherId>,
    znodes: ZnodeWatches,
    /// The lines that watch nodes, by their ids.
    znode_queues: HashMap<u64, (Arc<ResponseQueue>, Principal)>,
    /// Callers that wait for history, in order.
    waiting: VecDeque<WatchRequest>,
    progress_revision: Revision,
    last_progress: Option<Instant>,
    /// All watches must be reminded when the pause is over.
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
    /// The revision of the last change that was put into the line.
    last_sent: Revision,
    /// The position in its group of the index.
    position: usize,
}

impl Dispatcher {
    pub(crate) fn new(at: Revision) -> Self {
        Self { progress_revision: at, ..Self::default() }
    }

    /// Answers a watch at once if it needs no history. Otherwise it has to wait for its turn.
    pub(crate) fn watch(&mut self, mut watch: WatchRequest, machine: &Machine, responses: &mut ResponseBatch) {
        let now = machine.revision();
        if watch.from == Revision(0) {
            watch.from = now.next();
        }
        if watch.reads_history && watch.from <= now {
            return self.waiting.push_back(watch);
        }
        let reply =
            authorize(machine, watch.principal.as_principal_ref(), &watch.span).map_err(WatchError::Denied).map(|()| {
                let live = (watch.from > now).then(|| self.go_live(&watch, watch.from));
                HistorySlice { changes: Vec::new(), next: watch.from, now, live, memory: None }
            });
        responses.add(&watch.queue, watch.tag, StreamItem::History(reply));
    }

    /// The watches of nodes that a line has.
    pub(crate) fn znode_watcher(&mut self, queue: &Arc<ResponseQueue>, principal: &Principal) -> ZnodeWatcher<'_> {
        self.znode_queues.entry(queue.id).or_insert_with(|| (queue.clone(), principal.clone()));
        self.znodes.of(queue.id)
    }

    pub(crate) fn znode_watch_count(&self) -> u64 {
        self.znodes.len()
    }

    /// Reads history and forgets old watches for a short time. Returns true if there is more to do.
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

    fn slice(&mut self, machine: &Machine, watch: &WatchRequest) -> Result<HistorySlice, WatchError> {
        authorize(machine, watch.principal.as_principal_ref(), &watch.span).map_err(WatchError::Denied)?;
        let now = machine.revision();
        // If many revisions do not fit, one may still fit.
        for max in [SLICE_BYTES, 1] {
            let mut slice = match machine.changes(&watch.span, watch.from, max) {
                Ok(slice) => slice,
                Err(Rejection::Compacted { lowest }) => return Err(WatchError::Compacted(lowest)),
                Err(_) => return Err(WatchError::Compacted(now.next())),
            };
            if is_of_all_kinds(&watch.span) {
                slice
                    .changes
                    .retain(|change| machine.can_read_record(watch.principal.as_principal_ref(), change.record.key()));
            }
            let size: usize = slice.changes.iter().map(change_bytes).sum();
            let budget = watch.budget.as_ref().filter(|_| size >= SMALL);
            let Ok(memory) = budget.map(|budget| budget.reserve_with_headroom(size)).transpose() else { continue };
            let live = (slice.next > now).then(|| self.go_live(watch, slice.next));
            return Ok(HistorySlice { changes: slice.changes, next: slice.next, now, live, memory });
        }
        Ok(HistorySlice { changes: Vec::new(), next: watch.from, now, live: None, memory: None })
    }

    fn go_live(&mut self, watch: &WatchRequest, from: Revision) -> WatcherId {
        let at = self.free.pop().unwrap_or_else(|| {
            self.live.push(None);
            (self.live.len() - 1) as WatcherId
        });
        let position = self.index.insert(&watch.span, at);
        let (queue, span, principal) = (watch.queue.clone(), watch.span.clone(), watch.principal.clone());
        let (tag, wants_progress, last_sent) = (watch.tag, watch.wants_progress, Revision(0));
        self.live[at as usize] =
            Some(LiveWatch { queue, tag, span, principal, from, wants_progress, last_sent, position });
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

    /// Ends a watch of a line that continues. `at` is from its history.
    pub(crate) fn unwatch(&mut self, queue: &Arc<ResponseQueue>, tag: Tag, at: WatcherId) {
        // It may have fallen behind meanwhile, and another watch may have its place.
        let is_it = |live: &LiveWatch| live.tag == tag && Arc::ptr_eq(&live.queue, queue);
        if self.live.get(at as usize).and_then(Option::as_ref).is_some_and(is_it) {
            self.remove(at);
        }
    }

    /// Ends the watches of callers who have lost the permission.
    pub(crate) fn recheck_access(&mut self, machine: &Machine, responses: &mut ResponseBatch) {
        for at in 0..self.live.len() as WatcherId {
            let Some(live) = &self.live[at as usize] else { continue };
            if let Err(refusal) = authorize(machine, live.principal.as_principal_ref(), &live.span) {
                responses.add(&live.queue, live.tag, StreamItem::History(Err(WatchError::Denied(refusal))));
                self.remove(at);
            }
        }
    }

    /// Hands out the changes of one round. `replaced` is set if a snapshot has replaced the state:
    /// it is the last revision before the gap.
    pub(crate) fn publish(
        &mut self,
        changes: &[Change],
        replaced: Option<Revision>,
        machine: &Machine,
        responses: &mut ResponseBatch,
    ) {
        if !self.index.is_empty() {
            let mut found = std::mem::take(&mut self.found);
            let mut dispatched = 0;
            for change in changes {
                found.clear();
                self.index.find(change.record.key(), &mut found);
                dispatched += found.len();
                let revision = change.record.mod_revision();
                for &at in &found {
                    self.dispatch(at, change, revision, dispatched <= DISPATCH_MAX, machine, responses);
                }
            }
            self.found = found;
        }
        if self.znodes.len() > 0 {
            changes.iter().for_each(|change| self.fire(change, machine, responses));
        }
        if let Some(published) = replaced {
            for (id, (queue, _)) in self.znode_queues.drain() {
                responses.add(&queue, 0, StreamItem::Behind(published.next()));
                self.znodes.remove_watcher(id);
            }
            for at in 0..self.live.len() as WatcherId {
                let Some(live) = &self.live[at as usize] else { continue };
                responses.fall_behind(&live.queue, live.tag, published.next().max(live.from), false);
                self.remove(at);
            }
        }
        let now = machine.revision();
        let has_compacted = machine.compacted_anywhere().max(machine.native_floor()) > self.progress_revision;
        if has_compacted || now.0 - self.progress_revision.0.min(now.0) >= PROGRESS_REVISIONS {
            self.report_progress(now, responses);
        }
    }

    /// Hands the change of a node to its watchers. A line without room loses all its watches.
    fn fire(&mut self, change: &Change, machine: &Machine, responses: &mut ResponseBatch) {
        let Some((event, watchers)) = self.znodes.fire(change) else { return };
        let name = || NameSet::One(event.path.as_bytes());
        for (id, is_persistent) in watchers {
            let Some((queue, principal)) = self.znode_queues.get(&id) else { continue };
            // An event takes less memory than the one-shot watch that it replaces.
            let bytes = if is_persistent { size_of::<usize>() + event.path.len() } else { 0 };
            let may_read =
                machine.may_read(principal.as_principal_ref(), NamespaceId::DEFAULT, Kind::Znodes, name()).is_ok();
            if may_read && !responses.add_znode_event(queue, &event, bytes) {
                responses.add(queue, 0, StreamItem::Behind(event.revision));
                self.znode_queues.remove(&id);
                self.znodes.remove_watcher(id);
            }
        }
    }

    /// `fits` is false if this round has already handed out too many changes.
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
        if revision < live.from || !live.wants(change.record.key(), machine) {
            return;
        }
        if fits && responses.add_change(&live.queue, live.tag, change) {
            live.last_sent = revision;
            return;
        }
        responses.fall_behind(&live.queue, live.tag, revision, live.last_sent == revision);
        self.remove(at);
    }

    /// Reports to the watches that want it that they have everything up to the revision `now`.
    pub(crate) fn report_progress(&mut self, now: Revision, responses: &mut ResponseBatch) {
        self.is_progress_due =
            self.last_progress.is_some_and(|last_progress| last_progress.elapsed() < PROGRESS_INTERVAL);
        if self.is_progress_due {
            return;
        }
        self.last_progress = Some(Instant::now());
        self.progress_revision = now;
        for live in self.live.iter().flatten().filter(|live| live.wants_progress) {
            // A watch that begins later has not received anything.
            responses.add(&live.queue, live.tag, StreamItem::Progress(now.max(Revision(live.from.0 - 1))));
        }
    }

    /// Forgets the watches of callers that have gone.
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
    /// A watch of all kinds of objects gets only what its caller may see, and not the busy kinds.
    /// History leaves them out too.
    fn wants(&self, key: &[u8], machine: &Machine) -> bool {
        let is_native = key.first() == Some(&(Space::Native as u8));
        !is_native
            || !is_of_all_kinds(&self.span)
            || (!kind_of(key).is_some_and(is_busy) && machine.can_read_record(self.principal.as_principal_ref(), key))
    }
}

/// True if the span has all kinds of objects. Then a watch gets only the objects that its caller
/// may see.
pub(crate) fn is_of_all_kinds(span: &Span) -> bool {
    let start = span.start.as_bytes();
    start.first() == Some(&(Space::Native as u8)) && kind_of(start).is_none()
}

/// Refuses callers who may not read the span.
pub(crate) fn authorize(
    machine: &Machine,
    asker: PrincipalRef<'_>,
    span: &Span,
) -> Result<(), Box<tenure_machine::RuleError>> {
    match is_of_all_kinds(span) {
        true => machine.require_login(asker).map_err(Box::new),
        false => machine.may_read_span(asker, span).map_err(Box::new),
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{
        ApplyOutput, Batch, Index, Key, LogTime, NamespaceId, Op, Position, Put, SessionId, Term, Txn,
    };

    use super::*;
    use crate::core::response_queue::ResponseReceiver;
    use crate::limits::memory_budget::MemoryBudget;

    /// A machine whose changes are handed out by a test.
    struct Harness {
        machine: Machine,
        dispatcher: Dispatcher,
        responses: ResponseBatch,
        index: u64,
    }

    /// Watches everything, like the task of a stream.
    struct TestWatcher {
        receiver: ResponseReceiver,
        budget: Arc<ConnectionBudget>,
        next: Revision,
        has_asked: bool,
        received: Vec<u64>,
    }

    impl Harness {
        fn new() -> Self {
            let machine = Machine::new();
            let dispatcher = Dispatcher::new(machine.revision());
            Self { machine, dispatcher, responses: ResponseBatch::default(), index: 0 }
        }

        /// One round, with a transaction for each value.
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
            let batch =
                Batch { behaviour: tenure_machine::BEHAVIOUR, stamp: LogTime(self.index), txns, ..Batch::default() };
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
            let start = Key::new(Space::Keys, NamespaceId::DEFAULT, b"a");
            let watch = WatchRequest {
                queue: reader.receiver.queue().clone(),
                tag: 7,
                span: Span { start, end: Some(Key::end_of(Space::Keys, NamespaceId::DEFAULT)) },
                principal: Principal::Member,
                from: reader.next,
                reads_history: true,
                wants_progress: false,
                budget: Some(reader.budget.clone()),
            };
            reader.has_asked = true;
            self.dispatcher.watch(watch, &self.machine, &mut self.responses);
        }

        /// The reader takes everything that is ready, and asks for history if it is behind.
        fn read(&mut self, reader: &mut TestWatcher) {
            while let Some((tag, item)) = reader.receiver.try_next() {
                assert_eq!(tag, 7);
                match item {
                    StreamItem::Change(change, _) => reader.received.push(change.record.mod_revision().0),
                    StreamItem::Behind(revision) => (reader.next, reader.has_asked) = (revision, false),
                    StreamItem::History(Ok(history)) => {
                        let revisions = history.changes.iter().map(|change| change.record.mod_revision().0);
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

    /// Some readers take everything at once, others seldom. All get every revision once and in
    /// order, within the memory for callers.
    #[test]
    fn slow_watchers_get_everything_within_the_memory_budget() {
        const LIMIT: usize = 64 << 20;
        let (account, mut server) = (MemoryBudget::new(LIMIT), Harness::new());
        let mut readers: Vec<TestWatcher> = (0..200)
            .map(|_| {
                let budget = account.connection_budget();
                let receiver = ResponseReceiver::new(Some(budget.clone()));
                TestWatcher { receiver, budget, next: Revision(2), has_asked: false, received: Vec::new() }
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
}
