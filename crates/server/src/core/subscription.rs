//! A subscription to the changes of one span, for a task that needs nothing else from its line.
//!
//! The streams of the native API turn what [`Subscription::next`] returns into their own messages.
//! A subscription receives every change of its span once, in order, and only whole revisions: see
//! `dispatcher.rs`. It ends with NO_QUORUM when this member has lost the majority.
//!
//! [`Event::Progress`] says that there are no other changes up to a revision, so that a client can
//! continue from there even if everything before it is compacted. It also comes after the time
//! `quiet` without changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_machine::{Change, Key, NamespaceId, Revision, Space, Span};
use tokio::time::Instant;

use crate::core::dispatcher::{History, Stopped, Watch};
use crate::core::handle::{Failure, Handle};
use crate::core::line::{Item, Receiver};
use crate::core::majority::Interruption;
use crate::limits::account::{Held, Share};

/// If the account has no room for the changes, the subscription tries again after this time.
pub(crate) const ROOM_AGAIN: Duration = Duration::from_millis(50);

/// The objects of one kind whose names begin with `name`, or only the one with that name.
pub(crate) fn things(namespace: NamespaceId, kind: u8, name: &[u8], prefix: bool) -> Span {
    let mut full = vec![kind];
    full.extend_from_slice(name);
    let start = Key::new(Space::Native, namespace, &full);
    if prefix { Span { end: Some(behind(&start)), start } } else { Span::one(start) }
}

/// The first key after all that begin with `start`.
pub(crate) fn behind(start: &Key) -> Key {
    let mut end = start.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    Key::from_bytes(&end)
}

/// Appends the mark of this cluster to a position from which a client may continue, so that no
/// other cluster mistakes the position for one of its own.
pub(crate) fn mark(handle: &Handle, place: &mut String) {
    if !place.is_empty() {
        place.push_str(&own_mark(handle));
    }
}

fn own_mark(handle: &Handle) -> String {
    format!("-{:08x}", handle.identity.cluster() as u32)
}

/// Splits a position from its mark. A position that was written by hand may have no mark.
pub(crate) fn without_mark(place: &str) -> (&str, Option<&str>) {
    place.find('-').map_or((place, None), |at| (&place[..at], Some(&place[at..])))
}

/// Checks that this store has been at a revision, and that the mark is its own. If not, returns the
/// newest revision. This needs a read index: a member without a majority refuses, and a member that
/// is behind catches up first.
pub(crate) async fn has_been_at(
    handle: &Handle,
    revision: Revision,
    its_mark: Option<&str>,
) -> Result<Result<(), Revision>, Failure> {
    let newest = handle.query(false, |view| view.machine.revision()).await?;
    let is_other = its_mark.is_some_and(|its| its != own_mark(handle));
    Ok(if is_other || revision > newest { Err(newest) } else { Ok(()) })
}

#[derive(Debug)]
pub(crate) enum Event {
    /// Whole revisions, in order.
    Changes(Vec<Change>),
    /// Every change of the span up to here has been received.
    Progress(Revision),
    /// The next changes are no longer kept; this is the lowest revision that is.
    Compacted(Revision),
}

/// Dropping it ends it.
pub(crate) struct Subscription {
    handle: Handle,
    span: Span,
    receiver: Receiver,
    /// The lowest revision that was not received.
    next: Revision,
    is_live: bool,
    /// It has asked for history, and waits for the reply.
    has_asked: bool,
    /// The account had no room for the next changes.
    must_pause: bool,
    quiet: Duration,
    quiet_at: Instant,
    interruption: Interruption,
    share: Option<Arc<Share>>,
    /// Counts the changes that were received last, until `next` is called again.
    in_hand: Option<Held>,
}

impl Subscription {
    /// Follows a span from a past or future revision on.
    pub(crate) fn new(handle: &Handle, span: Span, from: Revision, quiet: Duration) -> Self {
        Self {
            handle: handle.clone(),
            span,
            receiver: Receiver::new(None),
            next: from,
            is_live: false,
            has_asked: false,
            must_pause: false,
            quiet,
            quiet_at: Instant::now() + quiet,
            interruption: Interruption::of(handle),
            share: None,
            in_hand: None,
        }
    }

    /// For a stream, whose client may read slowly: counts the changes in the account.
    pub(crate) fn held_by(mut self, share: &Arc<Share>) -> Self {
        self.receiver = Receiver::new(Some(share.clone()));
        self.share = Some(share.clone());
        self
    }

    /// Waits for the next changes. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Result<Event, Failure> {
        loop {
            if let Some(event) = self.try_next().await? {
                return Ok(event);
            }
            tokio::select! {
                () = self.receiver.ready() => {}
                failure = self.interruption.happens() => return Err(failure),
                () = tokio::time::sleep_until(self.quiet_at) => {
                    let published = Revision(self.handle.published.load(Ordering::Acquire));
                    self.restart_quiet_time();
                    if let Some(event) = self.take()? {
                        return Ok(event);
                    }
                    // Changes reach the line before their revision is published, so there are no
                    // others.
                    if self.is_live {
                        self.next = self.next.max(published.next());
                        return Ok(Event::Progress(Revision(self.next.0 - 1)));
                    }
                }
            }
        }
    }

    /// Waits until other subscriptions can return their changes up to this revision, too: the
    /// driver completes one line after the other.
    pub(crate) async fn others_have(&self, revision: Revision) {
        while self.handle.published.load(Ordering::Acquire) < revision.0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns changes that are already applied, without waiting for new ones.
    pub(crate) async fn try_next(&mut self) -> Result<Option<Event>, Failure> {
        loop {
            if let Some(event) = self.take()? {
                return Ok(Some(event));
            }
            if self.is_live {
                return Ok(None);
            }
            if std::mem::take(&mut self.must_pause) {
                tokio::time::sleep(ROOM_AGAIN).await;
            }
            if !self.has_asked {
                self.handle.watch(vec![self.watch()]).await?;
                self.has_asked = true;
            }
            tokio::select! {
                () = self.receiver.ready() => {}
                () = self.interruption.ends() => return Err(Failure::Stopping),
            }
        }
    }

    fn watch(&self) -> Watch {
        Watch {
            line: self.receiver.line().clone(),
            tag: 0,
            span: self.span.clone(),
            who: self.handle.who.clone(),
            from: self.next,
            reads: true,
            reports: true,
            share: self.share.clone(),
        }
    }

    /// The next event that is already in the line.
    fn take(&mut self) -> Result<Option<Event>, Failure> {
        self.in_hand = None;
        while let Some((_, item)) = self.receiver.try_next() {
            match item {
                Item::Change(first, _) => {
                    let mut changes = vec![first];
                    let is_change = |item: &Item| matches!(item, Item::Change(..));
                    while let Some((_, Item::Change(change, _))) = self.receiver.try_next_if(is_change) {
                        changes.push(change);
                    }
                    return Ok(self.received(changes));
                }
                Item::Behind(revision) => (self.is_live, self.next) = (false, revision),
                Item::Progress(revision) => {
                    self.restart_quiet_time();
                    self.next = self.next.max(revision.next());
                    return Ok(Some(Event::Progress(revision)));
                }
                Item::History(Ok(History { changes, next, live, held, .. })) => {
                    self.has_asked = false;
                    self.must_pause = live.is_none() && next == self.next;
                    (self.next, self.is_live, self.in_hand) = (next, live.is_some(), held);
                    if !changes.is_empty() {
                        return Ok(self.received(changes));
                    }
                }
                Item::History(Err(Stopped::Compacted(lowest))) => {
                    self.has_asked = false;
                    return Ok(Some(Event::Compacted(lowest)));
                }
                Item::History(Err(Stopped::Denied(refusal))) => return Err(Failure::Denied(refusal)),
                // It makes no requests.
                Item::Answer(_) | Item::Nodes(_) => {}
            }
        }
        Ok(None)
    }

    fn received(&mut self, changes: Vec<Change>) -> Option<Event> {
        let last = changes.last()?.record.mod_revision();
        self.next = self.next.max(last.next());
        self.restart_quiet_time();
        Some(Event::Changes(changes))
    }

    fn restart_quiet_time(&mut self) {
        self.quiet_at = Instant::now() + self.quiet;
    }
}
