//! The way back to a caller: answers and changes, in the order in which they took effect.
//!
//! A single call waits for its one reply. A stream has many open requests and watches, and a
//! [`Line`]: one queue for all of them. It calls each by a [`Tag`] of its own choice, and keeps
//! what it needs for the message to its client. So the core knows no protocol.
//!
//! During a round, the driver collects everything in a [`Mail`]. The callers see it when the round
//! is complete: first changes, then answers, and never a part of a revision.
//!
//! A line holds a limited number of bytes of changes. A watch that does not fit falls behind, and
//! reads history when its caller is ready for more: see `dispatcher.rs`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tenure_machine::{Change, Revision};
use tokio::sync::{Notify, oneshot};

use crate::core::dispatcher::{History, Stopped};
use crate::core::handle::{Answer, Failure, Found};
use crate::core::node_watches::NodeEvent;
use crate::limits::account::{Held, Share, What};
use crate::limits::apart::throw_away;
use crate::lock;

/// Bytes of changes that may wait without an entry in the account. The place of a stream covers
/// them.
const FREE_BYTES: usize = 16 << 10;
/// Bytes of changes that may wait in one line.
const BYTES_MAX: usize = 1 << 20;
/// What a change takes besides its records.
const CHANGE_BYTES: usize = 64;

/// What a stream calls one of its requests or watches.
pub(crate) type Tag = u64;

pub(crate) type Outcome = Result<Answer, Failure>;

/// Who gets the reply to a request.
pub(crate) enum Caller {
    Call {
        answer: oneshot::Sender<Outcome>,
        /// The memory that is reserved for the request until the reply.
        _held: Option<Arc<Held>>,
    },
    Stream(Arc<Line>, Tag),
}

impl Caller {
    /// True if the caller has stopped waiting.
    pub(crate) fn has_left(&self) -> bool {
        match self {
            Self::Call { answer, .. } => answer.is_closed(),
            Self::Stream(line, _) => line.is_closed(),
        }
    }
}

pub(crate) enum Item {
    /// The reply to a request.
    Answer(Outcome),
    /// A new change of something that is watched, and the other watches of this line that get it.
    Change(Change, Vec<Tag>),
    /// What has happened to watched nodes. Its tag means nothing.
    Nodes(Vec<Arc<NodeEvent>>),
    /// The reply to a request for earlier changes.
    History(Result<History, Stopped>),
    /// The watch has fallen behind: it gets this revision and all later ones from history.
    Behind(Revision),
    /// The watch has received all changes up to here.
    Progress(Revision),
}

/// The queue of one stream.
#[derive(Default)]
pub(crate) struct Line {
    /// Unique within the process, and never 0.
    pub(crate) id: u64,
    queue: Mutex<Queue>,
    wake: Notify,
    /// The account of the connection. Without one, only a few changes may wait.
    share: Option<Arc<Share>>,
}

#[derive(Default)]
struct Queue {
    /// Items of complete rounds.
    ready: Vec<(Tag, Item)>,
    /// Items of the current round.
    round: Vec<(Tag, Item)>,
    /// The changes in both lists.
    bytes: usize,
    held: Option<Held>,
    is_closed: bool,
}

impl Line {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        // Plain data is consistent even after a panic.
        lock(&self.queue)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    fn has_room(&self, queue: &mut Queue, bytes: usize) -> bool {
        if bytes <= FREE_BYTES || queue.held.as_ref().is_some_and(|held| bytes <= held.bytes()) {
            return true;
        }
        // Once half of the account is spent, the rest is for other callers.
        let Some(share) = self.share.as_ref().filter(|share| bytes <= BYTES_MAX && !share.is_scarce()) else {
            return false;
        };
        let wanted = (bytes * 4).min(BYTES_MAX);
        match &mut queue.held {
            Some(held) => held.resize(wanted).is_ok(),
            None => {
                queue.held = share.hold(What::Watch, wanted).ok();
                queue.held.is_some()
            }
        }
    }
}

/// The memory that a change takes.
pub(crate) fn change_bytes(change: &Change) -> usize {
    CHANGE_BYTES + change.record.as_bytes().len() + change.before.as_ref().map_or(0, |before| before.as_bytes().len())
}

/// Equal addresses are the same record, because both are in memory now.
pub(crate) fn is_same(one: &Change, other: &Change) -> bool {
    std::ptr::eq(one.record.as_bytes(), other.record.as_bytes())
}

/// The memory that an item takes because of its changes.
fn item_bytes(item: &Item) -> usize {
    match item {
        Item::Change(change, others) => change_bytes(change) + others.len() * size_of::<Tag>(),
        _ => 0,
    }
}

/// What the callers get at the end of a round.
#[derive(Default)]
pub(crate) struct Mail {
    answers: Vec<(oneshot::Sender<Outcome>, Outcome)>,
    /// The lines with items of this round.
    lines: Vec<Arc<Line>>,
}

impl Mail {
    pub(crate) fn answer(&mut self, caller: Caller, outcome: Outcome) {
        match caller {
            Caller::Call { answer, .. } => self.answers.push((answer, outcome)),
            Caller::Stream(line, tag) => self.add(&line, tag, Item::Answer(outcome)),
        }
    }

    pub(crate) fn add(&mut self, line: &Arc<Line>, tag: Tag, item: Item) {
        let mut queue = line.lock();
        if queue.is_closed {
            return;
        }
        self.push(line, &mut queue, tag, item);
    }

    fn push(&mut self, line: &Arc<Line>, queue: &mut Queue, tag: Tag, item: Item) {
        if queue.round.is_empty() {
            self.lines.push(line.clone());
            // Most rounds have one item for a line, and there may be ten thousand lines.
            queue.round.reserve_exact(1);
        }
        queue.round.push((tag, item));
    }

    /// Adds a change, or returns false if it does not fit. Then the watch has to fall behind.
    pub(crate) fn add_change(&mut self, line: &Arc<Line>, tag: Tag, change: &Change) -> bool {
        let mut queue = line.lock();
        // A line may have thousands of watches of one key, which share the change.
        let is_last = matches!(queue.round.last(), Some((_, Item::Change(last, _))) if is_same(last, change));
        let wanted = queue.bytes + if is_last { size_of::<Tag>() } else { change_bytes(change) };
        if !line.has_room(&mut queue, wanted) {
            return false;
        }
        if queue.is_closed {
            return true;
        }
        queue.bytes = wanted;
        match queue.round.last_mut() {
            Some((_, Item::Change(_, others))) if is_last => others.push(tag),
            _ => self.push(line, &mut queue, tag, Item::Change(change.clone(), Vec::new())),
        }
        true
    }

    /// Adds an event of a node, which counts as `bytes`. Returns false if it does not fit.
    pub(crate) fn add_node_event(&mut self, line: &Arc<Line>, event: &Arc<NodeEvent>, bytes: usize) -> bool {
        let mut queue = line.lock();
        let wanted = queue.bytes + bytes;
        if queue.is_closed || (bytes > 0 && !line.has_room(&mut queue, wanted)) {
            return false;
        }
        queue.bytes = wanted;
        match queue.round.last_mut() {
            Some((_, Item::Nodes(events))) => events.push(event.clone()),
            _ => self.push(line, &mut queue, 0, Item::Nodes(vec![event.clone()])),
        }
        true
    }

    /// Makes a watch read a revision, and everything after it, from history. `has_part` says
    /// whether the line already has changes of this revision for it. Only then are they searched,
    /// because a line may have thousands of watches.
    pub(crate) fn fall_behind(&mut self, line: &Arc<Line>, tag: Tag, revision: Revision, has_part: bool) {
        if has_part {
            // One lock for both: the caller may take other items at any time, and count again.
            let mut queue = line.lock();
            let Queue { round, bytes, .. } = &mut *queue;
            round.retain_mut(|(of, item)| {
                let before = item_bytes(item);
                let Item::Change(change, others) = item else { return true };
                if change.record.mod_revision() < revision {
                    return true;
                }
                others.retain(|other| *other != tag);
                // The change stays if another watch gets it.
                let is_wanted = *of != tag || others.pop().map(|other| *of = other).is_some();
                *bytes -= before - if is_wanted { item_bytes(item) } else { 0 };
                is_wanted
            });
        }
        self.add(line, tag, Item::Behind(revision));
    }

    /// Shows the items of the round to the streams.
    pub(crate) fn complete(&mut self) {
        for line in &self.lines {
            let mut queue = line.lock();
            let Queue { ready, round, .. } = &mut *queue;
            // A caller that takes nothing for a long time needs only the newest progress.
            if let (Some((of, Item::Progress(_))), [(tag, Item::Progress(_))]) = (ready.last(), &round[..])
                && of == tag
            {
                ready.pop();
            }
            if ready.is_empty() { std::mem::swap(ready, round) } else { ready.append(round) }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty() && self.lines.is_empty()
    }

    /// True if only one task has to be woken.
    pub(crate) fn is_single(&self) -> bool {
        self.answers.len() + self.lines.len() == 1
    }

    /// Wakes the callers.
    pub(crate) fn hand_out(self) {
        for (caller, outcome) in self.answers {
            // The caller may have gone. Freeing many records takes time.
            if let Err(Ok(Answer::Found(Ok(Found::Range(unwanted)), _))) = caller.send(outcome) {
                throw_away(unwanted);
            }
        }
        self.lines.iter().for_each(|line| line.wake.notify_one());
    }
}

/// The caller's end of a line. Dropping it ends all watches of the line.
pub(crate) struct Receiver {
    line: Arc<Line>,
    taken: VecDeque<(Tag, Item)>,
    /// The memory of what was taken last.
    _held: Option<Held>,
}

impl Receiver {
    /// `share` is that of the connection, and counts a long backlog.
    pub(crate) fn new(share: Option<Arc<Share>>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self { line: Arc::new(Line { id, share, ..Line::default() }), taken: VecDeque::new(), _held: None }
    }

    pub(crate) fn line(&self) -> &Arc<Line> {
        &self.line
    }

    /// The next item, if there is one.
    pub(crate) fn try_next(&mut self) -> Option<(Tag, Item)> {
        if self.taken.is_empty() {
            // A quiet stream keeps nothing in the account.
            self._held = None;
            let mut queue = self.line.lock();
            let ready = std::mem::take(&mut queue.ready);
            if ready.is_empty() {
                return None;
            }
            queue.bytes = queue.round.iter().map(|(_, item)| item_bytes(item)).sum();
            self._held = queue.held.take();
            self.taken = ready.into();
        }
        self.taken.pop_front()
    }

    /// The next item, if it has already been taken from the line and `is_wanted`. The changes of
    /// one revision are always taken together.
    pub(crate) fn try_next_if(&mut self, is_wanted: impl Fn(&Item) -> bool) -> Option<(Tag, Item)> {
        self.taken.pop_front_if(|(_, item)| is_wanted(item))
    }

    /// Waits until [`Self::try_next`] has something. May be dropped and called again.
    pub(crate) async fn ready(&mut self) {
        while self.taken.is_empty() && self.line.lock().ready.is_empty() {
            self.line.wake.notified().await;
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // The driver sees this at its next look, and forgets the watches. What is left is freed
        // outside of the lock.
        let unread = std::mem::replace(&mut *self.line.lock(), Queue { is_closed: true, ..Queue::default() });
        drop(unread);
    }
}
