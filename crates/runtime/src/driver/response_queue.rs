//! Delivers replies and changes to callers, in the order in which they took effect.
//!
//! A unary call waits for its one reply. A stream has many pending requests and watches, and one
//! [`ResponseQueue`] for all of them. The stream identifies each request or watch by a [`Tag`] that
//! it chooses, and keeps whatever it needs to build the response. So the driver is independent of
//! any protocol.
//!
//! During an iteration, the driver collects everything in a `ResponseBatch`. Callers see the
//! batch when the iteration is complete: first changes, then replies, and never a part of a
//! revision.
//!
//! A response queue holds a limited number of bytes of changes. A watch that does not fit falls
//! behind, and reads history when its caller is ready for more: see `dispatcher.rs`.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};

use tenure_machine::{Change, OpReply, Rejection, Revision, RuleErrorCode, TreeReply, ZnodeError};
use tenure_replica::AdmissionError;
use tokio::sync::{Notify, oneshot};

use crate::audit::AuditedWrite;
use crate::call::Code;
use crate::driver::handle::{DriverReply, ReadResult, RequestError};
use crate::limits::memory_budget::{ConnectionBudget, MemoryPermit, MemoryUse};
use crate::limits::offload::drop_in_background;
use crate::lock;
use crate::watch::dispatcher::{HistorySlice, WatchError};
use crate::watch::znode_watches::ZnodeEvent;

/// How many bytes of changes may be queued without a charge to the memory budget. The
/// `StreamPermit` has already reserved them.
const UNCHARGED_BYTES: usize = 16 << 10;
/// The maximum bytes of changes in one response queue.
const BYTES_MAX: usize = 1 << 20;
/// The memory overhead of a change, besides its records.
const CHANGE_BYTES: usize = 64;

/// The id that a stream assigns to one of its requests or watches.
pub type Tag = u64;

pub type Outcome = Result<DriverReply, RequestError>;

/// The destination of the reply to a request.
pub enum ReplyTo {
    Call {
        sender: oneshot::Sender<Outcome>,
        /// The memory that is reserved for the request until the reply.
        _memory: Option<Arc<MemoryPermit>>,
    },
    Stream(Arc<ResponseQueue>, Tag),
    /// The audit log gets the outcome first, even if the caller has stopped waiting.
    Audited(Box<(AuditedWrite, ReplyTo)>),
}

impl ReplyTo {
    /// True if the caller has stopped waiting.
    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Call { sender, .. } => sender.is_closed(),
            Self::Stream(queue, _) => queue.is_closed(),
            Self::Audited(audited) => {
                let (_, caller) = &**audited;
                caller.is_closed()
            }
        }
    }
}

/// The outcome of a write in any protocol, for the audit log: its revision, or a gRPC code.
fn audited_outcome(outcome: &Outcome) -> Result<u64, Code> {
    let reply = match outcome {
        Ok(DriverReply::Write(write)) => &write.reply,
        Ok(_) | Err(RequestError::Unknown) => return Err(Code::Unknown),
        Err(RequestError::Denied(_)) => return Err(Code::PermissionDenied),
        Err(RequestError::Refused(AdmissionError::DiskFull)) => {
            return Err(Code::ResourceExhausted);
        }
        Err(_) => return Err(Code::Unavailable),
    };

    let first_result = reply.result.as_ref().map(|txn| txn.results.first());
    Err(match first_result.map_err(Rejection::cause) {
        // A ZooKeeper request reports its failure in the reply, not as a rejection.
        Ok(Some(OpReply::Tree(TreeReply::Failed { reason: ZnodeError::NoAuth, .. }))) => {
            Code::PermissionDenied
        }
        Ok(Some(OpReply::Tree(TreeReply::Failed { .. }))) => Code::FailedPrecondition,
        Ok(_) => return Ok(reply.revision.0),

        Err(Rejection::Cancelled { .. }) => Code::Cancelled,
        Err(Rejection::Refused(refusal)) => match refusal.code {
            RuleErrorCode::Denied => Code::PermissionDenied,
            RuleErrorCode::Unauthenticated => Code::Unauthenticated,
            RuleErrorCode::Quota | RuleErrorCode::TooLarge | RuleErrorCode::RateLimited => {
                Code::ResourceExhausted
            }
            RuleErrorCode::Cancelled => Code::Cancelled,
            _ => Code::FailedPrecondition,
        },
        Err(_) => Code::FailedPrecondition,
    })
}

pub enum StreamItem {
    /// The reply to a request.
    Reply(Outcome),
    /// A new change for a watch, and the tags of the other watches in this queue that also receive
    /// it.
    Change(Change, Vec<Tag>),
    /// Events of watched znodes. The item's tag is unused.
    Znodes(Vec<Arc<ZnodeEvent>>),
    /// The reply to a request for earlier changes.
    History(Result<HistorySlice, WatchError>),
    /// The watch has fallen behind, and must read this revision and all later ones from history.
    Behind(Revision),
    /// The watch has received all changes up to this revision.
    Progress(Revision),
}

/// The queue of replies and watch events for one stream.
#[derive(Default)]
pub struct ResponseQueue {
    /// The id under which the dispatcher last registered this queue's znode watches, or 0.
    pub(crate) znode_watcher: AtomicU64,
    state: Mutex<QueueState>,
    wake: Notify,
    /// The connection's memory budget. Without one, only a few changes may be queued.
    budget: Option<Arc<ConnectionBudget>>,
}

#[derive(Default)]
struct QueueState {
    /// Items of completed iterations, which the receiver may take.
    ready: Vec<(Tag, StreamItem)>,
    /// Items of the current iteration, which the receiver cannot see yet.
    pending: Vec<(Tag, StreamItem)>,
    /// The size of the changes in `ready` and `pending`.
    bytes: usize,
    memory: Option<MemoryPermit>,
    is_closed: bool,
}

impl ResponseQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Ignoring lock poisoning is safe: the queue's state stays consistent after a panic.
        lock(&self.state)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    fn has_capacity(&self, state: &mut QueueState, bytes: usize) -> bool {
        if bytes <= UNCHARGED_BYTES
            || state.memory.as_ref().is_some_and(|memory| bytes <= memory.bytes())
        {
            return true;
        }
        // Once half of the memory budget is used, the rest is reserved for other callers.
        let Some(budget) =
            self.budget.as_ref().filter(|budget| bytes <= BYTES_MAX && !budget.is_scarce())
        else {
            return false;
        };
        let wanted = (bytes * 4).min(BYTES_MAX);
        match &mut state.memory {
            Some(memory) => memory.resize(wanted).is_ok(),
            None => {
                state.memory = budget.reserve(MemoryUse::Watch, wanted).ok();
                state.memory.is_some()
            }
        }
    }
}

/// The memory that a change takes.
pub fn change_bytes(change: &Change) -> usize {
    CHANGE_BYTES
        + change.record.as_bytes().len()
        + change.before.as_ref().map_or(0, |before| before.as_bytes().len())
}

/// True if both are the same change. Comparing record addresses is enough: two live records cannot
/// share an address.
pub fn is_same(one: &Change, other: &Change) -> bool {
    std::ptr::eq(one.record.as_bytes(), other.record.as_bytes())
}

/// The memory used by the changes in an item.
fn item_bytes(item: &StreamItem) -> usize {
    match item {
        StreamItem::Change(change, others) => {
            change_bytes(change) + others.len() * size_of::<Tag>()
        }
        _ => 0,
    }
}

/// The replies and changes that callers receive at the end of a driver iteration.
#[derive(Default)]
pub(crate) struct ResponseBatch {
    replies: Vec<(oneshot::Sender<Outcome>, Outcome)>,
    /// The response queues that received items in this iteration.
    queues: Vec<Arc<ResponseQueue>>,
}

impl ResponseBatch {
    pub(crate) fn reply(&mut self, caller: ReplyTo, outcome: Outcome) {
        match caller {
            ReplyTo::Call { sender, .. } => self.replies.push((sender, outcome)),
            ReplyTo::Stream(queue, tag) => self.add(&queue, tag, StreamItem::Reply(outcome)),
            ReplyTo::Audited(audited) => {
                let (write, caller) = *audited;
                write.finish(audited_outcome(&outcome));
                self.reply(caller, outcome);
            }
        }
    }

    pub(crate) fn add(&mut self, queue: &Arc<ResponseQueue>, tag: Tag, item: StreamItem) {
        let mut state = queue.lock();
        if state.is_closed {
            return;
        }
        self.push(queue, &mut state, tag, item);
    }

    fn push(
        &mut self,
        queue: &Arc<ResponseQueue>,
        state: &mut QueueState,
        tag: Tag,
        item: StreamItem,
    ) {
        if state.pending.is_empty() {
            self.queues.push(queue.clone());
            // Most iterations add one item to a queue, and there may be ten thousand queues.
            state.pending.reserve_exact(1);
        }
        state.pending.push((tag, item));
    }

    /// Queues a change for a watch. Returns false if the queue is full; the watch must then catch
    /// up from history.
    pub(crate) fn add_change(
        &mut self,
        queue: &Arc<ResponseQueue>,
        tag: Tag,
        change: &Change,
    ) -> bool {
        let mut state = queue.lock();
        // A queue may have thousands of watches on one key, which share the change.
        let is_last = matches!(
            state.pending.last(),
            Some((_, StreamItem::Change(last, _))) if is_same(last, change)
        );
        let wanted = state.bytes + if is_last { size_of::<Tag>() } else { change_bytes(change) };
        if !queue.has_capacity(&mut state, wanted) {
            return false;
        }
        if state.is_closed {
            return true;
        }
        state.bytes = wanted;
        match state.pending.last_mut() {
            Some((_, StreamItem::Change(_, others))) if is_last => others.push(tag),
            _ => self.push(queue, &mut state, tag, StreamItem::Change(change.clone(), Vec::new())),
        }
        true
    }

    /// Adds a znode event, which is charged as `bytes`. Returns false if it does not fit.
    pub(crate) fn add_znode_event(
        &mut self,
        queue: &Arc<ResponseQueue>,
        event: &Arc<ZnodeEvent>,
        bytes: usize,
    ) -> bool {
        let mut state = queue.lock();
        let wanted = state.bytes + bytes;
        if state.is_closed || (bytes > 0 && !queue.has_capacity(&mut state, wanted)) {
            return false;
        }
        state.bytes = wanted;
        match state.pending.last_mut() {
            Some((_, StreamItem::Znodes(events))) => events.push(event.clone()),
            _ => self.push(queue, &mut state, 0, StreamItem::Znodes(vec![event.clone()])),
        }
        true
    }

    /// Makes a watch read a revision, and everything after it, from history. `has_part` is true if
    /// the queue already holds changes of this revision for the watch. The queue is searched for
    /// them only in that case, because it may have thousands of watches.
    pub(crate) fn fall_behind(
        &mut self,
        queue: &Arc<ResponseQueue>,
        tag: Tag,
        revision: Revision,
        has_part: bool,
    ) {
        if has_part {
            // Update the items and their byte count under one lock: the receiver may take other
            // items at any time, and recompute the count.
            let mut state = queue.lock();
            let QueueState { pending, bytes, .. } = &mut *state;
            pending.retain_mut(|(of, item)| {
                let before = item_bytes(item);
                let StreamItem::Change(change, others) = item else { return true };
                if change.record.mod_revision() < revision {
                    return true;
                }
                others.retain(|other| *other != tag);
                // Keep the change in the queue if another watch also receives it.
                let is_wanted = *of != tag || others.pop().map(|other| *of = other).is_some();
                *bytes -= before - if is_wanted { item_bytes(item) } else { 0 };
                is_wanted
            });
        }
        self.add(queue, tag, StreamItem::Behind(revision));
    }

    /// Makes the items of this iteration visible to the streams.
    pub(crate) fn complete(&mut self) {
        for queue in &self.queues {
            let mut state = queue.lock();
            let QueueState { ready, pending, .. } = &mut *state;

            // If a caller reads nothing for a long time, keep only the newest progress
            // notification.
            if let Some((old_tag, StreamItem::Progress(_))) = ready.last()
                && let [(new_tag, StreamItem::Progress(_))] = &pending[..]
                && old_tag == new_tag
            {
                ready.pop();
            }

            if ready.is_empty() { std::mem::swap(ready, pending) } else { ready.append(pending) }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.queues.is_empty()
    }

    /// True if delivering this batch wakes only one task.
    pub(crate) fn is_single(&self) -> bool {
        self.replies.len() + self.queues.len() == 1
    }

    /// Wakes the callers.
    pub(crate) fn deliver(self) {
        for (caller, outcome) in self.replies {
            // The caller may have stopped waiting. Freeing many records is slow, so do it in the
            // background.
            if let Err(Ok(DriverReply::Read(Ok(ReadResult::Range(unwanted)), _))) =
                caller.send(outcome)
            {
                drop_in_background(unwanted);
            }
        }
        self.queues.iter().for_each(|queue| queue.wake.notify_one());
    }
}

/// The receiving end of a response queue. Dropping it cancels all watches of the queue.
pub struct ResponseReceiver {
    queue: Arc<ResponseQueue>,
    buffered: VecDeque<(Tag, StreamItem)>,
    /// The memory permit for the items that were last taken from the queue.
    _memory: Option<MemoryPermit>,
}

impl ResponseReceiver {
    /// Creates a response queue. A large backlog is charged to `budget`, the connection's budget.
    pub fn new(budget: Option<Arc<ConnectionBudget>>) -> Self {
        Self {
            queue: Arc::new(ResponseQueue { budget, ..ResponseQueue::default() }),
            buffered: VecDeque::new(),
            _memory: None,
        }
    }

    pub fn queue(&self) -> &Arc<ResponseQueue> {
        &self.queue
    }

    /// The next item, if there is one.
    pub fn try_next(&mut self) -> Option<(Tag, StreamItem)> {
        if self.buffered.is_empty() {
            // An idle stream holds no memory from the budget.
            self._memory = None;
            let mut state = self.queue.lock();
            let ready = std::mem::take(&mut state.ready);
            if ready.is_empty() {
                return None;
            }
            state.bytes = state.pending.iter().map(|(_, item)| item_bytes(item)).sum();
            self._memory = state.memory.take();
            self.buffered = ready.into();
        }
        self.buffered.pop_front()
    }

    /// The next item, if it has already been taken from the queue and passes `is_wanted`. The
    /// changes of one revision are always taken together.
    pub fn try_next_if(
        &mut self,
        is_wanted: impl Fn(&StreamItem) -> bool,
    ) -> Option<(Tag, StreamItem)> {
        self.buffered.pop_front_if(|(_, item)| is_wanted(item))
    }

    /// Waits until [`Self::try_next`] can return an item. Cancel safe.
    pub async fn ready(&mut self) {
        while self.buffered.is_empty() && self.queue.lock().ready.is_empty() {
            self.queue.wake.notified().await;
        }
    }
}

impl Drop for ResponseReceiver {
    fn drop(&mut self) {
        // The driver removes the watches when it next finds the queue closed. Unread items are
        // freed outside the lock.
        let unread = std::mem::replace(
            &mut *self.queue.lock(),
            QueueState { is_closed: true, ..QueueState::default() },
        );
        drop(unread);
    }
}
