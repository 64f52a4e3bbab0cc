//! Hands out changes to everyone who watches, for all protocols.
//!
//! A watch has a span of keys or native objects, a first revision, and a [`Line`]. It receives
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
//! `Item::Progress` after a thousand revisions, and when the history is compacted, but at most once
//! in [`REMIND_PAUSE`].
//!
//! Watches of nodes are another kind: they usually fire once, carry no value and have no history.
//! See `node_watches.rs`.
//!
//! [`Dispatcher::publish`] must be called with every change, in order, before anything newer is
//! read from the machine.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_machine::{
    Asker, Change, Kind, Machine, Names, NamespaceId, Rejection, Revision, Space, Span, is_busy, kind_of,
};

use crate::core::caller::Who;
use crate::core::line::{Item, Line, Mail, Tag, change_bytes};
use crate::core::node_watches::{NodeWatcher, NodeWatches};
use crate::core::span_index::{SpanIndex, WatcherId};
use crate::limits::account::{Held, SMALL, Share};

/// How much history a caller gets at a time.
const SLICE_BYTES: usize = 256 << 10;
/// Time that one round of the driver spends on history.
const SLICE: Duration = Duration::from_micros(500);
/// Changes that are handed out in one round. Watches read further ones from history.
const HANDED_MAX: usize = 1 << 16;
/// After this many revisions, watches without changes learn how far they have got.
const REMIND_REVISIONS: u64 = 1_000;
const REMIND_PAUSE: Duration = Duration::from_millis(250);

/// Begins a watch, or asks for the next slice of its history.
pub(crate) struct Watch {
    pub(crate) line: Arc<Line>,
    pub(crate) tag: Tag,
    pub(crate) span: Span,
    pub(crate) who: Who,
    /// The first revision that the caller needs. Zero: the next one.
    pub(crate) from: Revision,
    /// Whether to read history if it is needed. Otherwise the reply only says that the watch is
    /// behind.
    pub(crate) reads: bool,
    /// Whether it wants to know how far it has got when there are no changes.
    pub(crate) reports: bool,
    /// Counts the slice for a connection.
    pub(crate) share: Option<Arc<Share>>,
}

/// The changes before the revision `next`. If there are none and `next` has not moved, the account
/// has no room for them now.
pub(crate) struct History {
    pub(crate) changes: Vec<Change>,
    pub(crate) next: Revision,
    /// The newest revision.
    pub(crate) now: Revision,
    /// Set if the watch is live now: everything after these changes comes by itself.
    pub(crate) live: Option<WatcherId>,
    pub(crate) held: Option<Held>,
}

/// Why a watch gets no more changes.
#[derive(Debug)]
pub(crate) enum Stopped {
    /// The next changes are no longer kept; this is the first revision that is.
    Compacted(Revision),
    /// The caller has no right to see this.
    Denied(Box<tenure_machine::Refusal>),
}

#[derive(Default)]
pub(crate) struct Dispatcher {
    live: Vec<Option<Live>>,
    free: Vec<WatcherId>,
    index: SpanIndex,
    found: Vec<WatcherId>,
    nodes: NodeWatches,
    /// The lines that watch nodes, by their ids.
    node_lines: HashMap<u64, (Arc<Line>, Who)>,
    /// Callers that wait for history, in order.
    waiting: VecDeque<Watch>,
    reminded_at: Revision,
    reminded: Option<Instant>,
    /// All watches must be reminded when the pause is over.
    must_remind: bool,
    sweep_at: u64,
}

struct Live {
    line: Arc<Line>,
    tag: Tag,
    span: Span,
    who: Who,
    from: Revision,
    reports: bool,
    /// The revision of the last change that was put into the line.
    given: Revision,
    /// The position in its group of the index.
    place: usize,
}

impl Dispatcher {
    pub(crate) fn new(at: Revision) -> Self {
        Self { reminded_at: at, ..Self::default() }
    }

    /// Answers a watch at once if it needs no history. Otherwise it has to wait for its turn.
    pub(crate) fn watch(&mut self, mut watch: Watch, machine: &Machine, mail: &mut Mail) {
        let now = machine.revision();
        if watch.from == Revision(0) {
            watch.from = now.next();
        }
        if watch.reads && watch.from <= now {
            return self.waiting.push_back(watch);
        }
        let answer = judge(machine, watch.who.asker(), &watch.span).map_err(Stopped::Denied).map(|()| {
            let live = (watch.from > now).then(|| self.go_live(&watch, watch.from));
            History { changes: Vec::new(), next: watch.from, now, live, held: None }
        });
        mail.add(&watch.line, watch.tag, Item::History(answer));
    }

    /// The watches of nodes that a line has.
    pub(crate) fn node_watcher(&mut self, line: &Arc<Line>, who: &Who) -> NodeWatcher<'_> {
        self.node_lines.entry(line.id).or_insert_with(|| (line.clone(), who.clone()));
        self.nodes.of(line.id)
    }

    pub(crate) fn node_watch_count(&self) -> u64 {
        self.nodes.len()
    }

    /// Reads history and forgets old watches for a short time. Returns true if there is more to do.
    pub(crate) fn slices(&mut self, machine: &Machine, mail: &mut Mail) -> bool {
        self.nodes.sweep() | self.read_history(machine, mail)
    }

    fn read_history(&mut self, machine: &Machine, mail: &mut Mail) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        let until = Instant::now() + SLICE;
        while let Some(watch) = self.waiting.pop_front() {
            if !watch.line.is_closed() {
                let slice = self.slice(machine, &watch);
                mail.add(&watch.line, watch.tag, Item::History(slice));
            }
            if Instant::now() >= until {
                break;
            }
        }
        !self.waiting.is_empty()
    }

    fn slice(&mut self, machine: &Machine, watch: &Watch) -> Result<History, Stopped> {
        judge(machine, watch.who.asker(), &watch.span).map_err(Stopped::Denied)?;
        let now = machine.revision();
        // If many revisions do not fit, one may still fit.
        for max in [SLICE_BYTES, 1] {
            let mut slice = match machine.changes(&watch.span, watch.from, max) {
                Ok(slice) => slice,
                Err(Rejection::Compacted { lowest }) => return Err(Stopped::Compacted(lowest)),
                Err(_) => return Err(Stopped::Compacted(now.next())),
            };
            if is_of_all_kinds(&watch.span) {
                slice.changes.retain(|change| machine.shows(watch.who.asker(), change.record.key()));
            }
            let size: usize = slice.changes.iter().map(change_bytes).sum();
            let share = watch.share.as_ref().filter(|_| size >= SMALL);
            let Ok(held) = share.map(|share| share.hold_in_hand(size)).transpose() else { continue };
            let live = (slice.next > now).then(|| self.go_live(watch, slice.next));
            return Ok(History { changes: slice.changes, next: slice.next, now, live, held });
        }
        Ok(History { changes: Vec::new(), next: watch.from, now, live: None, held: None })
    }

    fn go_live(&mut self, watch: &Watch, from: Revision) -> WatcherId {
        let at = self.free.pop().unwrap_or_else(|| {
            self.live.push(None);
            (self.live.len() - 1) as WatcherId
        });
        let place = self.index.insert(&watch.span, at);
        let (line, span, who) = (watch.line.clone(), watch.span.clone(), watch.who.clone());
        let (tag, reports, given) = (watch.tag, watch.reports, Revision(0));
        self.live[at as usize] = Some(Live { line, tag, span, who, from, reports, given, place });
        at
    }

    fn remove(&mut self, at: WatcherId) {
        let Some(gone) = self.live[at as usize].take() else { return };
        self.free.push(at);
        if let Some(moved) = self.index.remove(&gone.span, gone.place)
            && let Some(moved) = &mut self.live[moved as usize]
        {
            moved.place = gone.place;
        }
    }

    /// Ends a watch of a line that continues. `at` is from its history.
    pub(crate) fn unwatch(&mut self, line: &Arc<Line>, tag: Tag, at: WatcherId) {
        // It may have fallen behind meanwhile, and another watch may have its place.
        let is_it = |live: &Live| live.tag == tag && Arc::ptr_eq(&live.line, line);
        if self.live.get(at as usize).and_then(Option::as_ref).is_some_and(is_it) {
            self.remove(at);
        }
    }

    /// Ends the watches of callers who have lost the permission.
    pub(crate) fn recheck_access(&mut self, machine: &Machine, mail: &mut Mail) {
        for at in 0..self.live.len() as WatcherId {
            let Some(live) = &self.live[at as usize] else { continue };
            if let Err(refusal) = judge(machine, live.who.asker(), &live.span) {
                mail.add(&live.line, live.tag, Item::History(Err(Stopped::Denied(refusal))));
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
        mail: &mut Mail,
    ) {
        if !self.index.is_empty() {
            let mut found = std::mem::take(&mut self.found);
            let mut handed = 0;
            for change in changes {
                found.clear();
                self.index.find(change.record.key(), &mut found);
                handed += found.len();
                let revision = change.record.mod_revision();
                for &at in &found {
                    self.hand(at, change, revision, handed <= HANDED_MAX, machine, mail);
                }
            }
            self.found = found;
        }
        if self.nodes.len() > 0 {
            changes.iter().for_each(|change| self.fire(change, machine, mail));
        }
        if let Some(published) = replaced {
            for (id, (line, _)) in self.node_lines.drain() {
                mail.add(&line, 0, Item::Behind(published.next()));
                self.nodes.forget(id);
            }
            for at in 0..self.live.len() as WatcherId {
                let Some(live) = &self.live[at as usize] else { continue };
                mail.fall_behind(&live.line, live.tag, published.next().max(live.from), false);
                self.remove(at);
            }
        }
        let now = machine.revision();
        let has_compacted = machine.compacted_anywhere().max(machine.native_floor()) > self.reminded_at;
        if has_compacted || now.0 - self.reminded_at.0.min(now.0) >= REMIND_REVISIONS {
            self.remind(now, mail);
        }
    }

    /// Hands the change of a node to its watchers. A line without room loses all its watches.
    fn fire(&mut self, change: &Change, machine: &Machine, mail: &mut Mail) {
        let Some((event, watchers)) = self.nodes.fire(change) else { return };
        let name = || Names::One(event.path.as_bytes());
        for (id, is_persistent) in watchers {
            let Some((line, who)) = self.node_lines.get(&id) else { continue };
            // An event takes less memory than the one-shot watch that it replaces.
            let bytes = if is_persistent { size_of::<usize>() + event.path.len() } else { 0 };
            let may_read = machine.may_read(who.asker(), NamespaceId::DEFAULT, Kind::Nodes, name()).is_ok();
            if may_read && !mail.add_node_event(line, &event, bytes) {
                mail.add(line, 0, Item::Behind(event.revision));
                self.node_lines.remove(&id);
                self.nodes.forget(id);
            }
        }
    }

    /// `fits` is false if this round has already handed out too many changes.
    fn hand(
        &mut self,
        at: WatcherId,
        change: &Change,
        revision: Revision,
        fits: bool,
        machine: &Machine,
        mail: &mut Mail,
    ) {
        let Some(live) = &mut self.live[at as usize] else { return };
        if revision < live.from || !live.wants(change.record.key(), machine) {
            return;
        }
        if fits && mail.add_change(&live.line, live.tag, change) {
            live.given = revision;
            return;
        }
        mail.fall_behind(&live.line, live.tag, revision, live.given == revision);
        self.remove(at);
    }

    /// Reports to the watches that want it that they have everything up to the revision `now`.
    pub(crate) fn remind(&mut self, now: Revision, mail: &mut Mail) {
        self.must_remind = self.reminded.is_some_and(|reminded| reminded.elapsed() < REMIND_PAUSE);
        if self.must_remind {
            return;
        }
        self.reminded = Some(Instant::now());
        self.reminded_at = now;
        for live in self.live.iter().flatten().filter(|live| live.reports) {
            // A watch that begins later has not received anything.
            mail.add(&live.line, live.tag, Item::Progress(now.max(Revision(live.from.0 - 1))));
        }
    }

    /// Forgets the watches of callers that have gone.
    pub(crate) fn tick(&mut self, time: u64, now: Revision, mail: &mut Mail) {
        if self.must_remind {
            self.remind(now, mail);
        }
        if time < self.sweep_at {
            return;
        }
        self.sweep_at = time + 1_000;
        for (id, _) in self.node_lines.extract_if(|_, (line, _)| line.is_closed()) {
            self.nodes.forget(id);
        }
        for at in 0..self.live.len() as WatcherId {
            if self.live[at as usize].as_ref().is_some_and(|live| live.line.is_closed()) {
                self.remove(at);
            }
        }
    }
}

impl Live {
    /// A watch of all kinds of objects gets only what its caller may see, and not the busy kinds.
    /// History leaves them out too.
    fn wants(&self, key: &[u8], machine: &Machine) -> bool {
        let is_native = key.first() == Some(&(Space::Native as u8));
        !is_native
            || !is_of_all_kinds(&self.span)
            || (!kind_of(key).is_some_and(is_busy) && machine.shows(self.who.asker(), key))
    }
}

/// True if the span has all kinds of objects. Then a watch gets only the objects that its caller
/// may see.
pub(crate) fn is_of_all_kinds(span: &Span) -> bool {
    let start = span.start.as_bytes();
    start.first() == Some(&(Space::Native as u8)) && kind_of(start).is_none()
}

/// Refuses callers who may not read the span.
pub(crate) fn judge(machine: &Machine, asker: Asker<'_>, span: &Span) -> Result<(), Box<tenure_machine::Refusal>> {
    match is_of_all_kinds(span) {
        true => machine.is_known(asker).map_err(Box::new),
        false => machine.may_read_span(asker, span).map_err(Box::new),
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{Applied, Batch, Index, Key, LogTime, NamespaceId, Op, Position, Put, SessionId, Term, Txn};

    use super::*;
    use crate::core::line::Receiver;
    use crate::limits::account::Account;

    /// A machine whose changes are handed out by a test.
    struct ByHand {
        machine: Machine,
        dispatcher: Dispatcher,
        mail: Mail,
        index: u64,
    }

    /// Watches everything, like the task of a stream.
    struct Reader {
        receiver: Receiver,
        share: Arc<Share>,
        next: Revision,
        has_asked: bool,
        received: Vec<u64>,
    }

    impl ByHand {
        fn new() -> Self {
            let machine = Machine::new();
            let dispatcher = Dispatcher::new(machine.revision());
            Self { machine, dispatcher, mail: Mail::default(), index: 0 }
        }

        /// One round, with a transaction for each value.
        fn round(&mut self, values: &[usize]) {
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
            let mut applied = Applied::default();
            self.machine.apply(at, batch, &mut applied).unwrap();
            self.dispatcher.publish(&applied.changes, None, &self.machine, &mut self.mail);
            self.between_rounds();
        }

        fn between_rounds(&mut self) {
            self.dispatcher.read_history(&self.machine, &mut self.mail);
            self.mail.complete();
            std::mem::take(&mut self.mail).hand_out();
        }

        fn ask(&mut self, reader: &mut Reader) {
            let start = Key::new(Space::Keys, NamespaceId::DEFAULT, b"a");
            let watch = Watch {
                line: reader.receiver.line().clone(),
                tag: 7,
                span: Span { start, end: Some(Key::end_of(Space::Keys, NamespaceId::DEFAULT)) },
                who: Who::Member,
                from: reader.next,
                reads: true,
                reports: false,
                share: Some(reader.share.clone()),
            };
            reader.has_asked = true;
            self.dispatcher.watch(watch, &self.machine, &mut self.mail);
        }

        /// The reader takes everything that is ready, and asks for history if it is behind.
        fn read(&mut self, reader: &mut Reader) {
            while let Some((tag, item)) = reader.receiver.try_next() {
                assert_eq!(tag, 7);
                match item {
                    Item::Change(change, _) => reader.received.push(change.record.mod_revision().0),
                    Item::Behind(revision) => (reader.next, reader.has_asked) = (revision, false),
                    Item::History(Ok(history)) => {
                        let revisions = history.changes.iter().map(|change| change.record.mod_revision().0);
                        reader.received.extend(revisions);
                        reader.next = history.next;
                        reader.has_asked = history.live.is_some();
                    }
                    _ => panic!("an item that was not asked for"),
                }
            }
            if !reader.has_asked {
                self.ask(reader);
            }
        }
    }

    /// Some readers take everything at once, others seldom. All get every revision once and in
    /// order, within the memory for callers.
    #[test]
    fn slow_readers_get_everything_within_the_account() {
        const LIMIT: usize = 64 << 20;
        let (account, mut server) = (Account::new(LIMIT), ByHand::new());
        let mut readers: Vec<Reader> = (0..200)
            .map(|_| {
                let share = account.share();
                let receiver = Receiver::new(Some(share.clone()));
                Reader { receiver, share, next: Revision(2), has_asked: false, received: Vec::new() }
            })
            .collect();
        let mut newest = 1;
        for round in 0..60 {
            // Large changes, small changes, and many at once.
            let values = [vec![1 << 20], vec![100], vec![300; 200]][round % 3].clone();
            newest += values.len() as u64;
            server.round(&values);
            for (number, reader) in readers.iter_mut().enumerate() {
                if round % (1 + number % 7) == 0 {
                    server.read(reader);
                }
            }
            assert!(account.held() <= LIMIT, "{} bytes", account.held());
        }
        for _ in 0..2_000 {
            readers.iter_mut().for_each(|reader| server.read(reader));
            server.between_rounds();
        }
        let all: Vec<u64> = (2..=newest).collect();
        for reader in &readers {
            assert_eq!(reader.received, all);
        }
        assert_eq!(account.held(), 0, "readers that have everything hold nothing");
        drop(readers);
        assert_eq!(account.held(), 0);
        server.dispatcher.tick(1, Revision(newest), &mut server.mail);
        assert!(server.dispatcher.index.is_empty(), "closed lines are forgotten");
    }
}
