//! A subscription to the changes of one span, for a task that sends no other requests through its
//! response queue.
//!
//! The streams of the native API convert what [`Subscription::next`] returns into their own
//! messages. A subscription receives every change of its span once, in order, and only whole
//! revisions: see `dispatcher.rs`. It ends with NO_QUORUM when this member has lost the majority.
//!
//! [`SubscriptionEvent::Progress`] reports that there are no other changes up to a revision, so
//! that a client can resume from there even if everything before it is compacted. It is also sent
//! after `progress_interval` without changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_machine::{Change, Key, NamespaceId, Revision, Space, Span};
use tokio::time::Instant;

use crate::driver::handle::{Consistency, Handle, RequestError};
use crate::driver::response_queue::{ResponseReceiver, StreamItem};
use crate::limits::memory_budget::{ConnectionBudget, MemoryPermit};
use crate::tasks::quorum_loss::Interruption;
use crate::watch::dispatcher::{HistorySlice, WatchError, WatchRequest};

/// If the memory budget has no capacity for the changes, the subscription retries after this time.
pub const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The span of one object, or with `prefix`, of all objects of this kind whose names begin with
/// `name`.
pub fn object_span(namespace: NamespaceId, kind: u8, name: &[u8], prefix: bool) -> Span {
    let mut full = vec![kind];
    full.extend_from_slice(name);
    let start = Key::new(Space::Native, namespace, &full);
    if prefix { Span { end: Some(prefix_end(&start)), start } } else { Span::one(start) }
}

/// The first key after all keys that have the prefix `start`.
pub fn prefix_end(start: &Key) -> Key {
    let mut end = start.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    Key::from_bytes(&end)
}

/// Appends this cluster's suffix to a client's resume position, so that no other cluster mistakes
/// the position for one of its own.
pub fn append_cluster_suffix(handle: &Handle, position: &mut String) {
    if !position.is_empty() {
        position.push_str(&cluster_suffix(handle));
    }
}

fn cluster_suffix(handle: &Handle) -> String {
    format!("-{:08x}", handle.identity.cluster() as u32)
}

/// Splits a resume position from its cluster suffix. A hand-written position may have no suffix.
pub fn split_cluster_suffix(position: &str) -> (&str, Option<&str>) {
    position.find('-').map_or((position, None), |at| (&position[..at], Some(&position[at..])))
}

/// Checks that this store has reached `revision`, and that the suffix belongs to this cluster.
/// Otherwise returns the newest revision as the error. The check is a linearizable read: a member
/// without a majority refuses it, and a member that is behind catches up first.
pub async fn check_resume_position(
    handle: &Handle,
    revision: Revision,
    suffix: Option<&str>,
) -> Result<Result<(), Revision>, RequestError> {
    let newest = handle.query(Consistency::Linearizable, |view| view.machine.revision()).await?;
    let is_other = suffix.is_some_and(|its| its != cluster_suffix(handle));
    Ok(if is_other || revision > newest { Err(newest) } else { Ok(()) })
}

#[derive(Debug)]
pub enum SubscriptionEvent {
    /// Whole revisions, in order.
    Changes(Vec<Change>),
    /// Every change of the span up to this revision has been received.
    Progress(Revision),
    /// The next changes have been compacted; holds the lowest revision that is still available.
    Compacted(Revision),
}

/// A watch on one span. Dropping the subscription cancels the watch.
pub struct Subscription {
    handle: Handle,
    span: Span,
    receiver: ResponseReceiver,
    /// The next revision that the subscriber has yet to receive.
    next: Revision,
    is_live: bool,
    /// A history request has been sent, and its reply is pending.
    is_history_requested: bool,
    /// The memory budget had no capacity for the next changes.
    must_pause: bool,
    progress_interval: Duration,
    progress_due_at: Instant,
    interruption: Interruption,
    budget: Option<Arc<ConnectionBudget>>,
    /// The memory permit for the changes that were last returned, held until `next` is called
    /// again.
    memory: Option<MemoryPermit>,
}

impl Subscription {
    /// Subscribes to a span's changes, starting at revision `from`, which may be past or future.
    pub fn new(handle: &Handle, span: Span, from: Revision, progress_interval: Duration) -> Self {
        Self {
            handle: handle.clone(),
            span,
            receiver: ResponseReceiver::new(None),
            next: from,
            is_live: false,
            is_history_requested: false,
            must_pause: false,
            progress_interval,
            progress_due_at: Instant::now() + progress_interval,
            interruption: Interruption::of(handle),
            budget: None,
            memory: None,
        }
    }

    /// Charges the changes to a connection budget. Use this for a stream, whose client may read
    /// slowly.
    pub fn with_budget(mut self, budget: &Arc<ConnectionBudget>) -> Self {
        self.receiver = ResponseReceiver::new(Some(budget.clone()));
        self.budget = Some(budget.clone());
        self
    }

    /// Waits for the next changes. Cancel safe.
    pub async fn next(&mut self) -> Result<SubscriptionEvent, RequestError> {
        loop {
            if let Some(event) = self.try_next().await? {
                return Ok(event);
            }
            tokio::select! {
                () = self.receiver.ready() => {}
                failure = self.interruption.wait() => return Err(failure),
                () = tokio::time::sleep_until(self.progress_due_at) => {
                    let published = Revision(self.handle.published.load(Ordering::Acquire));
                    self.reset_progress_timer();
                    if let Some(event) = self.take()? {
                        return Ok(event);
                    }
                    // Changes reach the response queue before their revision is published, so none
                    // up to `published` are missing.
                    if self.is_live {
                        self.next = self.next.max(published.next());
                        return Ok(SubscriptionEvent::Progress(Revision(self.next.0 - 1)));
                    }
                }
            }
        }
    }

    /// Waits until other subscriptions can also return their changes up to this revision. The
    /// driver completes the response queues one at a time.
    pub async fn wait_until_published(&self, revision: Revision) {
        while self.handle.published.load(Ordering::Acquire) < revision.0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns changes that are already applied, without waiting for new ones.
    pub async fn try_next(&mut self) -> Result<Option<SubscriptionEvent>, RequestError> {
        loop {
            if let Some(event) = self.take()? {
                return Ok(Some(event));
            }
            if self.is_live {
                return Ok(None);
            }
            if std::mem::take(&mut self.must_pause) {
                tokio::time::sleep(MEMORY_RETRY_INTERVAL).await;
            }
            if !self.is_history_requested {
                self.handle.watch(vec![self.watch()]).await?;
                self.is_history_requested = true;
            }
            tokio::select! {
                () = self.receiver.ready() => {}
                () = self.interruption.wait_for_shutdown() => return Err(RequestError::Stopping),
            }
        }
    }

    fn watch(&self) -> WatchRequest {
        WatchRequest {
            queue: self.receiver.queue().clone(),
            tag: 0,
            span: self.span.clone(),
            principal: self.handle.principal.clone(),
            from: self.next,
            reads_history: true,
            wants_progress: true,
            budget: self.budget.clone(),
        }
    }

    /// The next event that is already in the response queue.
    fn take(&mut self) -> Result<Option<SubscriptionEvent>, RequestError> {
        // The caller is done with the previous event, so release its memory.
        self.memory = None;

        while let Some((_, item)) = self.receiver.try_next() {
            match item {
                StreamItem::Change(first, _) => {
                    // Consecutive changes become one event, so that no revision is split.
                    let mut changes = vec![first];
                    let is_change = |item: &StreamItem| matches!(item, StreamItem::Change(..));
                    while let Some((_, StreamItem::Change(change, _))) =
                        self.receiver.try_next_if(is_change)
                    {
                        changes.push(change);
                    }
                    return Ok(self.received(changes));
                }
                StreamItem::Behind(revision) => {
                    self.is_live = false;
                    self.next = revision;
                }
                StreamItem::Progress(revision) => {
                    self.reset_progress_timer();
                    self.next = self.next.max(revision.next());
                    return Ok(Some(SubscriptionEvent::Progress(revision)));
                }

                StreamItem::History(Ok(HistorySlice { changes, next, live, memory, .. })) => {
                    self.is_history_requested = false;
                    // A slice makes no progress if the memory budget is used up.
                    self.must_pause = live.is_none() && next == self.next;
                    self.next = next;
                    self.is_live = live.is_some();
                    self.memory = memory;
                    if !changes.is_empty() {
                        return Ok(self.received(changes));
                    }
                }
                StreamItem::History(Err(WatchError::Compacted(lowest))) => {
                    self.is_history_requested = false;
                    return Ok(Some(SubscriptionEvent::Compacted(lowest)));
                }
                StreamItem::History(Err(WatchError::Denied(refusal))) => {
                    return Err(RequestError::Denied(refusal));
                }

                // A subscription sends no requests and has no znode watches.
                StreamItem::Reply(_) | StreamItem::Znodes(_) => {}
            }
        }
        Ok(None)
    }

    fn received(&mut self, changes: Vec<Change>) -> Option<SubscriptionEvent> {
        let last = changes.last()?.record.mod_revision();
        self.next = self.next.max(last.next());
        self.reset_progress_timer();
        Some(SubscriptionEvent::Changes(changes))
    }

    fn reset_progress_timer(&mut self) {
        self.progress_due_at = Instant::now() + self.progress_interval;
    }
}
