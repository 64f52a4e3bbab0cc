//! etcd's Watch service: many watchers on one stream.
//!
//! What a watcher can rely on:
//!
//! - It gets every change of its range from its start revision on, once, in revision order. Without
//!   a start revision, it gets exactly what is committed after its `created` response.
//! - The changes of one revision come in one response, unless the watcher allowed fragments.
//! - A progress response with revision R comes after all changes up to R on that stream.
//! - If the changes that it needs are compacted, it is cancelled with the compact revision.
//!
//! The dispatcher (`runtime/src/watch/dispatcher.rs`) puts matching changes into the stream's
//! response queue, and one task encodes them as responses. If the client reads too slowly, the task
//! stops draining the queue. The queue fills up, and the watchers fall behind. They then catch up
//! from history, one slice at a time. Requests are still handled meanwhile, because a client may
//! create thousands of watchers before it reads.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::iter;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use bytes::{BufMut as _, Bytes, BytesMut};
use tenure_machine::{Change, NamespaceId, Revision, Space, Span};
use tenure_runtime::call::{FRAME_HEAD, Incoming, Outgoing, Router, Status};
use tenure_runtime::context::{ApiMetrics, ApiStatus};
use tenure_runtime::driver::handle::MemberStats;
use tenure_runtime::driver::response_queue::{ResponseReceiver, StreamItem, Tag, is_same};
use tenure_runtime::limits::memory_budget::{MemoryPermit, MemoryUse};
use tenure_runtime::metrics::Exposition;
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::watch::dispatcher::{HistorySlice, WatchError, WatchRequest};
use tenure_runtime::watch::range_index::WatcherId;
use tenure_runtime::watch::subscription::MEMORY_RETRY_INTERVAL;
use tenure_runtime::{Context, protobuf};
use tenure_wire::etcd::etcdserverpb as pb;
use tokio::time::Instant;

use crate::events::{EventEncoder, EventRef, ResponseTail};
use crate::{decode, encode, errors, failed};

// Field numbers of `WatchResponse`.
const FIELD_CREATED: u8 = 3;
const FIELD_CANCELED: u8 = 4;
const FIELD_COMPACT_REVISION: u8 = 5;
const FIELD_CANCEL_REASON: u8 = 6;

/// The maximum number of client requests read in one batch.
const REQUESTS_MAX: usize = 64;
/// The maximum number of concurrent history reads per stream, for watchers that are catching up.
const SLICES_MAX: usize = 8;
/// How many bytes of responses may be unsent before they are charged to the memory budget.
const UNCOUNTED_BYTES: usize = 8 << 10;
/// The server stops reading requests while this many bytes of responses are unsent.
const UNSENT_BYTES_MAX: usize = 1 << 20;
/// A buffer of responses is sent when it reaches this size.
const BUFFER_BYTES: usize = 64 << 10;
/// The memory charged for a watcher, excluding its keys. A watcher really uses a tenth of this, but
/// the charge also limits the time spent on a change that matches many watchers.
const WATCHER_BYTES: usize = 4 << 10;
/// The memory charged for a watcher that the server has cancelled, until its client cancels it too.
const CANCELLED_BYTES: usize = 64;

pub(crate) fn mount(router: &mut Router, context: &Context) {
    let metrics = Arc::new(WatchMetrics::default());
    context.register_metrics(metrics.clone());
    crate::stream(
        router,
        context,
        "/etcdserverpb.Watch/Watch",
        move |context, incoming, outgoing| {
            let metrics = metrics.clone();
            async move {
                let slot = context.acquire_stream_permit(Some(outgoing.budget()));
                let _slot = slot.map_err(|_| Status::from(errors::TOO_MANY_REQUESTS))?;
                outgoing.mark_resumable();
                WatchStream::new(context, metrics, outgoing).run(incoming).await
            }
        },
    );
}

struct WatchStream {
    context: Context,
    metrics: Arc<WatchMetrics>,
    outgoing: Outgoing,
    receiver: ResponseReceiver,
    /// Responses that are being collected.
    buffer: BytesMut,
    /// Responses that wait for the client to read, each with the number of its bytes that are not
    /// yet charged to the memory budget.
    unsent: VecDeque<(Bytes, usize)>,
    unsent_bytes: usize,
    permit: Option<MemoryPermit>,
    /// Requests that are deferred until all earlier watchers on this stream have started.
    requests: VecDeque<pb::watch_request::RequestUnion>,
    watchers: HashMap<Tag, Watcher>,
    next_tag: Tag,
    /// The watch ids that have been reported to the client.
    ids: BTreeMap<i64, WatchIdEntry>,
    next_id: i64,
    /// The number of watchers that the driver has not started yet.
    starting: usize,
    /// Watchers that need history, with the lowest revision that each one needs.
    behind: BTreeSet<(Revision, Tag)>,
    /// Watchers whose next slice of history has been requested.
    history_pending: BTreeSet<Tag>,
    /// Watchers that are not catching up from history have received all changes up to this
    /// revision.
    received: Revision,
    last: Option<EncodedEvents>,
    /// The number of events sent since the metrics were last updated.
    events: u64,
    report_at: Instant,
}

struct Watcher {
    id: i64,
    span: Span,
    range_end: Bytes,
    prev_kv: bool,
    no_put: bool,
    no_delete: bool,
    fragment: bool,
    progress: bool,
    /// The lowest revision that the watcher still needs.
    next: Revision,
    state: WatcherState,
    /// Whether the watcher had events since the last periodic progress response. If so, it skips
    /// the next one.
    had_events: bool,
    permit: MemoryPermit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatcherState {
    Starting,
    Live(WatcherId),
    Behind,
}

enum WatchIdEntry {
    Watcher(Tag),
    /// Cancelled by compaction: the id stays taken until the client cancels it, as in etcd.
    Cancelled {
        _permit: MemoryPermit,
    },
}

/// The most recently encoded events, cached because several watchers often get the same events.
struct EncodedEvents {
    changes: Vec<Change>,
    revision: Revision,
    prev_kv: bool,
    fragment: bool,
    tails: Vec<ResponseTail>,
}

/// Where a watcher's events come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventSource {
    /// Changes as they are committed.
    Live,
    /// Retained changes, for a watcher that is behind.
    History,
}

impl WatchStream {
    fn new(context: Context, metrics: Arc<WatchMetrics>, outgoing: Outgoing) -> Self {
        let opened = metrics.streams.fetch_add(1, Ordering::Relaxed);
        let interval = context.settings.watch_progress;
        // Add jitter, so that streams opened together do not report progress at the same time.
        let jitter = interval.mul_f64((opened % 16) as f64 / 160.0);
        Self {
            receiver: ResponseReceiver::new(Some(outgoing.budget().clone())),
            context,
            metrics,
            outgoing,
            buffer: BytesMut::new(),
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            permit: None,
            requests: VecDeque::new(),
            watchers: HashMap::new(),
            next_tag: 0,
            ids: BTreeMap::new(),
            next_id: 0,
            starting: 0,
            behind: BTreeSet::new(),
            history_pending: BTreeSet::new(),
            received: Revision(0),
            last: None,
            events: 0,
            report_at: Instant::now() + interval + jitter,
        }
    }

    /// Serves the stream until it fails or the server stops.
    async fn run(mut self, incoming: Incoming) -> Result<(), Status> {
        let mut interruption = Interruption::of(&self.context.handle);
        let mut incoming = Some(incoming);

        loop {
            // Do all the work that is ready, and pass its responses on.
            self.handle_items().await?;
            self.handle_requests().await?;
            self.request_history().await?;
            // Free the encoded events that this round's watchers have shared.
            self.last = None;
            self.metrics.events.fetch_add(std::mem::take(&mut self.events), Ordering::Relaxed);
            self.flush()?;

            // Wait for more. While the client is not reading, avoid work that only adds responses.
            let may_read = self.requests.is_empty() && self.reserve_for_responses();
            let is_blocked = !self.unsent.is_empty();
            let wants_items = self.wants_items();
            tokio::select! {
                () = self.receiver.ready(), if wants_items => {}
                message = next_message(&mut incoming), if may_read => {
                    self.queue_requests(message?, &mut incoming)?;
                }
                sent = send(&self.outgoing, self.unsent.front().map(|(response, _)| response)) => {
                    sent?;
                    self.unsent_bytes -= self.unsent.pop_front().map_or(0, |(_, bytes)| bytes);
                }
                () = tokio::time::sleep_until(self.report_at), if !is_blocked => {
                    self.report_progress().await?;
                }
                () = interruption.wait_for_shutdown() => return Err(errors::STOPPED.into()),
            }
        }
    }

    /// Queues a request and those that arrived with it, so that they are handled together.
    fn queue_requests(
        &mut self,
        mut message: Bytes,
        incoming: &mut Option<Incoming>,
    ) -> Result<(), Status> {
        loop {
            self.requests.extend(decode::<pb::WatchRequest>(message)?.request_union);
            if self.requests.len() >= REQUESTS_MAX {
                return Ok(());
            }

            let Some(next) = incoming.as_mut().and_then(Incoming::try_next_ready) else {
                return Ok(());
            };
            message = next?;
        }
    }

    /// Reserves memory for the unsent responses. Returns whether more requests may be read.
    fn reserve_for_responses(&mut self) -> bool {
        if self.unsent_bytes <= UNCOUNTED_BYTES {
            self.permit = None;
            return true;
        }
        let wanted = self.unsent_bytes.next_power_of_two();
        if wanted > UNSENT_BYTES_MAX {
            return false;
        }
        match &mut self.permit {
            Some(permit) => permit.bytes() >= wanted || permit.resize(wanted).is_ok(),
            None => {
                self.permit = self.outgoing.budget().reserve(MemoryUse::Watch, wanted).ok();
                self.permit.is_some()
            }
        }
    }

    /// While the client is not reading, the response queue is only drained as needed to start new
    /// watchers and to release requested history.
    fn wants_items(&self) -> bool {
        self.unsent.is_empty() || self.starting > 0 || !self.history_pending.is_empty()
    }

    /// Handles the items in the response queue.
    async fn handle_items(&mut self) -> Result<(), Status> {
        while self.wants_items() {
            let Some((tag, item)) = self.receiver.try_next() else { break };
            match item {
                StreamItem::Change(change, others) => {
                    self.handle_revision(change, iter::once(tag).chain(others)).await?;
                }
                StreamItem::Behind(revision) => self.fall_behind(tag, revision),
                StreamItem::History(history) => self.handle_history(tag, history).await?,
                // A watch stream never receives these kinds of items.
                StreamItem::Reply(_) | StreamItem::Znodes(_) | StreamItem::Progress(_) => {}
            }
        }
        Ok(())
    }

    /// Sends the changes of one revision: `first`, which is for the watchers `tags`, and those that
    /// follow it in the response queue.
    async fn handle_revision(
        &mut self,
        first: Change,
        tags: impl Iterator<Item = Tag>,
    ) -> Result<(), Status> {
        let revision = first.record.mod_revision();
        let mut changes = vec![first];
        // Pairs of a watcher and the index of its change in `changes`.
        let mut deliveries: Vec<(Tag, usize)> = tags.map(|tag| (tag, 0)).collect();

        // Collect the other changes, which may be interleaved with `Behind` items for other
        // watchers.
        let of_revision = |item: &StreamItem| match item {
            StreamItem::Change(change, _) => change.record.mod_revision() == revision,
            StreamItem::Behind(at) => *at == revision,
            _ => false,
        };
        while let Some((tag, item)) = self.receiver.try_next_if(of_revision) {
            match item {
                StreamItem::Change(change, others) => {
                    let tags = iter::once(tag).chain(others);
                    deliveries.extend(tags.map(|tag| (tag, changes.len())));
                    changes.push(change);
                }
                _ => self.fall_behind(tag, revision),
            }
        }

        // Each watcher gets its changes in one response. If that cannot be queued now, the watcher
        // catches up from history later.
        deliveries.sort_unstable();
        for of_watcher in deliveries.chunk_by(|(tag, _), (next_tag, _)| tag == next_tag) {
            let (tag, _) = of_watcher[0];
            let events = of_watcher.iter().map(|(_, index)| &changes[*index]);
            let is_queued = self.send_events(tag, revision, events, EventSource::Live)?;
            if !is_queued
                && let Some(Watcher { state: WatcherState::Live(at), .. }) = self.watchers.get(&tag)
            {
                self.context.unwatch(self.receiver.queue(), tag, *at).await.map_err(failed)?;
                self.fall_behind(tag, revision);
            }
        }

        self.received = self.received.max(revision);
        Ok(())
    }

    /// Marks a live watcher as behind: it will read `revision` and everything after it from
    /// history.
    fn fall_behind(&mut self, tag: Tag, revision: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&tag)
            && matches!(watcher.state, WatcherState::Live(_))
        {
            watcher.state = WatcherState::Behind;
            watcher.next = revision;
            self.behind.insert((revision, tag));
            self.metrics.slow_watchers.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues the events that pass a watcher's filters, with `revision` in the header. A lagging
    /// watcher only accepts events from history.
    ///
    /// Returns false if the events must be offered again later, because the client is not reading
    /// or memory is short. Having nothing to send counts as success.
    fn send_events<'c>(
        &mut self,
        tag: Tag,
        revision: Revision,
        changes: impl Iterator<Item = &'c Change> + Clone,
        source: EventSource,
    ) -> Result<bool, Status> {
        let Some(watcher) = self.watchers.get_mut(&tag) else { return Ok(true) };
        if source == EventSource::Live && !matches!(watcher.state, WatcherState::Live(_)) {
            return Ok(true);
        }

        let Watcher { id, no_put, no_delete, prev_kv, fragment, .. } = *watcher;
        let is_wanted =
            move |change: &&Change| if change.record.is_tombstone() { !no_delete } else { !no_put };
        let changes = changes.filter(is_wanted);
        let count = changes.clone().count();
        if count == 0 {
            return Ok(true);
        }

        // The client has to read the earlier responses first.
        if !self.unsent.is_empty() {
            return Ok(false);
        }
        watcher.had_events = true;

        // Watchers often get the same events, so reuse the last encoding if it matches.
        let cached = self
            .last
            .take()
            .filter(|last| last.matches(changes.clone(), revision, prev_kv, fragment));
        let encode = || self.encode(changes.cloned().collect(), revision, prev_kv, fragment);
        let Some(encoded) = cached.or_else(encode) else { return Ok(false) };

        for tail in &encoded.tails {
            self.put(id, tail)?;
        }
        self.last = Some(encoded);
        self.events += count as u64;
        Ok(true)
    }

    /// Encodes changes as events. Returns `None` if the memory budget is exhausted.
    fn encode(
        &self,
        changes: Vec<Change>,
        revision: Revision,
        prev_kv: bool,
        fragment: bool,
    ) -> Option<EncodedEvents> {
        let settings = &self.context.settings;
        let identity = &self.context.identity;
        let values = &settings.shared_values;
        let budget = self.outgoing.budget();

        let events: Vec<EventRef<'_>> =
            changes.iter().map(|change| EventRef::new(change, prev_kv)).collect();
        let max = if fragment { settings.fragment_bytes } else { usize::MAX };
        let tails = EventEncoder { identity, values, budget }.tails(revision, &events, max).ok()?;
        Some(EncodedEvents { changes, revision, prev_kv, fragment, tails })
    }

    /// Handles the driver's reply to a request to start a watcher, or to read its history.
    async fn handle_history(
        &mut self,
        tag: Tag,
        history: Result<HistorySlice, WatchError>,
    ) -> Result<(), Status> {
        self.history_pending.remove(&tag);

        match (self.watchers.get(&tag).map(|watcher| watcher.state), history) {
            // The watcher was cancelled meanwhile, but the dispatcher has just registered it.
            (None, Ok(HistorySlice { live: Some(at), .. })) => {
                self.context.unwatch(self.receiver.queue(), tag, at).await.map_err(failed)?;
            }
            (None, _) => {}
            (Some(WatcherState::Starting), history) => {
                self.starting -= 1;
                let live = history.as_ref().ok().and_then(|history| history.live);
                self.on_started(tag, history);

                // If `on_started` rejected the watcher because its id is in use, unregister it from
                // the dispatcher.
                if let Some(at) = live
                    && !self.watchers.contains_key(&tag)
                {
                    self.context.unwatch(self.receiver.queue(), tag, at).await.map_err(failed)?;
                }
            }
            (Some(_), Ok(slice)) => self.send_history(tag, slice).await?,
            // Both errors cancel the watcher. After a compaction, its id stays in use.
            (Some(_), Err(WatchError::Compacted(lowest))) => {
                let Some((id, mut permit)) = self.remove(tag) else { return Ok(()) };
                // Shrinking a permit never fails.
                let _ = permit.resize(CANCELLED_BYTES);
                self.ids.insert(id, WatchIdEntry::Cancelled { _permit: permit });
                // etcd sends this compaction response without a revision in its header.
                self.send_control(0, id, |out| {
                    put_flag(out, FIELD_CANCELED);
                    protobuf::put_number(out, FIELD_COMPACT_REVISION, lowest.0);
                });
            }
            (Some(_), Err(WatchError::Denied(refusal))) => {
                let Some((id, _)) = self.remove(tag) else { return Ok(()) };
                self.send_control(self.newest().0, id, |out| {
                    put_flag(out, FIELD_CANCELED);
                    let reason = errors::watch_denial_reason(&refusal);
                    protobuf::put_bytes(out, FIELD_CANCEL_REASON, reason.as_bytes());
                });
            }
        }
        Ok(())
    }

    /// Sends a slice of history to a watcher that is behind. The watcher then either receives live
    /// changes again, or is queued for another slice from its first unsent revision.
    async fn send_history(&mut self, tag: Tag, slice: HistorySlice) -> Result<(), Status> {
        let HistorySlice { changes, mut next, now, live, memory: permit } = slice;
        let Some(from) = self.watchers.get(&tag).map(|watcher| watcher.next) else {
            return Ok(());
        };

        // If the memory budget is too small for the whole slice, try only its first revision.
        let is_complete = self.send_events(tag, now, changes.iter(), EventSource::History)?;
        let mut has_sent_any = is_complete;
        if !is_complete
            && self.unsent.is_empty()
            && let Some(first) = changes.first().map(|change| change.record.mod_revision())
        {
            let of_first =
                changes.iter().take_while(|change| change.record.mod_revision() == first);
            has_sent_any = self.send_events(tag, now, of_first, EventSource::History)?;
            next = first.next();
        }
        drop((changes, permit));

        // If the slice reaches the present, the dispatcher has made the watcher live. That only
        // stands if the whole slice was sent.
        let Some(watcher) = self.watchers.get_mut(&tag) else { return Ok(()) };
        if is_complete && let Some(registration) = live {
            watcher.next = next;
            watcher.state = WatcherState::Live(registration);
            // The response queue is ordered, so all changes queued before this slice have been
            // handled.
            self.received = self.received.max(now);
            self.metrics.slow_watchers.fetch_sub(1, Ordering::Relaxed);
        } else {
            watcher.next = if has_sent_any { next } else { from };
            self.behind.insert((watcher.next, tag));
            if let Some(registration) = live {
                self.context
                    .unwatch(self.receiver.queue(), tag, registration)
                    .await
                    .map_err(failed)?;
            }
        }

        // No progress although the client has read everything means that memory is short. Pause
        // instead of retrying at once.
        let made_progress = has_sent_any && (next > from || live.is_some());
        if !made_progress && self.unsent.is_empty() {
            self.flush()?;
            tokio::time::sleep(MEMORY_RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Responds to a create request, once the driver has started or denied the watcher.
    fn on_started(&mut self, tag: Tag, history: Result<HistorySlice, WatchError>) {
        let Some(watcher) = self.watchers.get(&tag) else { return };
        let HistorySlice { next, now, live, .. } = match history {
            Ok(history) => history,
            Err(stopped) => {
                let Some(watcher) = self.watchers.remove(&tag) else { return };
                let WatchError::Denied(refusal) = stopped else { return };
                if let Some(entry) = &self.context.audit_entry {
                    entry.log_denied_watch(watcher.span.start.name(), &watcher.range_end);
                }
                return self.refuse(&errors::watch_denial_reason(&refusal));
            }
        };

        // The client may choose the id. Zero asks for the next free one.
        let id = match watcher.id {
            0 => {
                while self.ids.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id if self.ids.contains_key(&id) => {
                self.watchers.remove(&tag);
                return self.refuse("mvcc: duplicate watch ID provided on the WatchStream");
            }
            id => id,
        };
        self.ids.insert(id, WatchIdEntry::Watcher(tag));

        // A watcher that starts in the past first has to catch up from history.
        let Some(watcher) = self.watchers.get_mut(&tag) else { return };
        watcher.id = id;
        watcher.next = next;
        let metrics = &self.metrics;
        metrics.watchers.fetch_add(1, Ordering::Relaxed);
        watcher.state = match live {
            Some(at) => WatcherState::Live(at),
            None => {
                self.behind.insert((next, tag));
                metrics.slow_watchers.fetch_add(1, Ordering::Relaxed);
                WatcherState::Behind
            }
        };

        self.received = self.received.max(now);
        self.send_control(now.0, id, |out| put_flag(out, FIELD_CREATED));
    }

    /// Removes a started watcher, and returns its id and its memory permit.
    fn remove(&mut self, tag: Tag) -> Option<(i64, MemoryPermit)> {
        let watcher = self.watchers.remove(&tag)?;
        self.ids.remove(&watcher.id);
        self.behind.remove(&(watcher.next, tag));
        watcher.remove_from_metrics(&self.metrics);
        Some((watcher.id, watcher.permit))
    }

    /// Handles the client's requests in order. Consecutive create requests go to the driver as one
    /// batch, and later requests wait until those watchers have started.
    async fn handle_requests(&mut self) -> Result<(), Status> {
        use pb::watch_request::RequestUnion;

        let mut batch = Vec::new();
        while self.starting == 0
            && let Some(request) = self.requests.pop_front()
        {
            match request {
                RequestUnion::CreateRequest(create) => match self.watcher(&create) {
                    Ok((watch, watcher)) => {
                        self.watchers.insert(watch.tag, watcher);
                        batch.push(watch);
                        if matches!(self.requests.front(), Some(RequestUnion::CreateRequest(_))) {
                            continue;
                        }
                    }
                    // Postpone the rejection until earlier create requests have their responses, to
                    // keep the order.
                    Err(_) if !batch.is_empty() => {
                        self.requests.push_front(RequestUnion::CreateRequest(create))
                    }
                    Err(reason) => {
                        self.refuse(&reason);
                        continue;
                    }
                },
                RequestUnion::CancelRequest(cancel) => {
                    self.cancel(cancel.watch_id).await?;
                    continue;
                }
                RequestUnion::ProgressRequest(_) => {
                    self.progress().await?;
                    continue;
                }
            }

            // The run of create requests has ended.
            self.starting = batch.len();
            self.context.watch(std::mem::take(&mut batch)).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Validates a create request, and builds the watcher and its registration for the dispatcher.
    fn watcher(
        &mut self,
        create: &pb::WatchCreateRequest,
    ) -> Result<(WatchRequest, Watcher), String> {
        use pb::watch_create_request::FilterType;
        if create.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted".to_owned());
        }

        // An empty key means the smallest possible key.
        let key: &[u8] = if create.key.is_empty() { &[0] } else { &create.key };
        let is_open_ended = create.range_end[..] == [0];
        if !is_open_ended && !create.range_end.is_empty() && key >= &create.range_end[..] {
            return Err("mvcc: watcher range is empty".to_owned());
        }

        let budget = self.outgoing.budget();
        // Charge the key bytes to the memory budget several times: the span, the index and the
        // request each hold a copy.
        let permit = budget
            .reserve(MemoryUse::Watch, WATCHER_BYTES + 4 * (key.len() + create.range_end.len()));
        let permit =
            permit.map_err(|exceeded| format!("etcdserver: too many watchers: {exceeded}"))?;

        let span = Span::etcd(Space::Keys, NamespaceId::DEFAULT, key, &create.range_end);
        self.next_tag += 1;
        let next = Revision(create.start_revision as u64);
        let has = |filter: FilterType| create.filters.contains(&(filter as i32));
        let watcher = Watcher {
            id: create.watch_id,
            span: span.clone(),
            range_end: create.range_end.clone(),
            prev_kv: create.prev_kv,
            no_put: has(FilterType::Noput),
            no_delete: has(FilterType::Nodelete),
            fragment: create.fragment,
            progress: create.progress_notify,
            next,
            state: WatcherState::Starting,
            had_events: false,
            permit,
        };
        Ok((self.watch(self.next_tag, span, next, EventSource::Live), watcher))
    }

    fn watch(&self, tag: Tag, span: Span, from: Revision, source: EventSource) -> WatchRequest {
        // Batches of history are not charged to the memory budget: this task handles them at once,
        // and they share their values with the state.
        WatchRequest {
            queue: self.receiver.queue().clone(),
            tag,
            span,
            principal: self.context.principal.clone(),
            from,
            reads_history: source == EventSource::History,
            wants_progress: false,
            budget: None,
        }
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        match self.ids.remove(&id) {
            // An unknown id gets no response, as in etcd.
            None => return Ok(()),
            Some(WatchIdEntry::Cancelled { .. }) => {}
            Some(WatchIdEntry::Watcher(tag)) => {
                let state = self.watchers.get(&tag).map(|watcher| watcher.state);
                self.remove(tag);
                if let Some(WatcherState::Live(at)) = state {
                    self.context.unwatch(self.receiver.queue(), tag, at).await.map_err(failed)?;
                }
            }
        }
        self.send_control(self.newest().0, id, |out| put_flag(out, FIELD_CANCELED));
        Ok(())
    }

    /// Handles a progress request. It only gets a response if all watchers are live and none starts
    /// at a future revision.
    async fn progress(&mut self) -> Result<(), Status> {
        let revision = self.catch_up().await?;
        let is_current = |watcher: &Watcher| watcher.is_current(revision);
        if !self.watchers.is_empty() && self.watchers.values().all(is_current) {
            self.send_control(revision.0, -1, |_| {});
        }
        Ok(())
    }

    /// Sends progress to the watchers that want it and had no events.
    async fn report_progress(&mut self) -> Result<(), Status> {
        self.report_at = Instant::now() + self.context.settings.watch_progress;
        let revision = self.catch_up().await?;
        let mut quiet = Vec::new();
        for watcher in self.watchers.values_mut() {
            let had_events = std::mem::take(&mut watcher.had_events);
            if watcher.progress && !had_events && watcher.is_current(revision) {
                quiet.push(watcher.id);
            }
        }
        quiet.into_iter().for_each(|id| self.send_control(revision.0, id, |_| {}));
        Ok(())
    }

    /// Drains the response queue. Returns the revision up to which live watchers have received
    /// everything.
    async fn catch_up(&mut self) -> Result<Revision, Status> {
        // Changes reach the response queue before their revision is published.
        let published = self.newest();
        self.handle_items().await?;
        // While responses are unsent, the queue may not have been drained completely.
        if self.unsent.is_empty() {
            self.received = self.received.max(published);
        }
        Ok(self.received)
    }

    fn newest(&self) -> Revision {
        self.received.max(Revision(self.context.published.load(Ordering::Acquire)))
    }

    async fn request_history(&mut self) -> Result<(), Status> {
        let mut watches = Vec::new();
        while self.unsent.is_empty()
            && self.history_pending.len() < SLICES_MAX
            && let Some((from, tag)) = self.behind.pop_first()
        {
            let Some(watcher) = self.watchers.get(&tag) else { continue };
            watches.push(self.watch(tag, watcher.span.clone(), from, EventSource::History));
            self.history_pending.insert(tag);
        }
        if watches.is_empty() { Ok(()) } else { self.context.watch(watches).await.map_err(failed) }
    }

    fn refuse(&mut self, reason: &str) {
        self.send_control(self.newest().0, -1, |out| {
            put_flag(out, FIELD_CREATED);
            put_flag(out, FIELD_CANCELED);
            protobuf::put_bytes(out, FIELD_CANCEL_REASON, reason.as_bytes());
        });
    }

    /// Queues a response without events.
    fn send_control(&mut self, revision: u64, id: i64, body: impl FnOnce(&mut BytesMut)) {
        let mut tail = BytesMut::with_capacity(48);
        encode::put_header(&mut tail, &self.context.identity, revision);
        body(&mut tail);
        self.put_head(id, tail.len());
        self.buffer.put_slice(&tail);
    }

    fn put(&mut self, id: i64, tail: &ResponseTail) -> Result<(), Status> {
        self.put_head(id, tail.len);
        if let [small] = &*tail.parts
            && small.len() < BUFFER_BYTES
        {
            self.buffer.put_slice(small);
            return if self.buffer.len() < BUFFER_BYTES { Ok(()) } else { self.flush() };
        }
        self.flush()?;
        // The parts of a large response are already charged to the memory budget, or are shared
        // with the state.
        tail.parts.iter().try_for_each(|part| self.push(part.clone(), 0))
    }

    /// Writes the gRPC frame header and the watch id. Protobuf allows fields in any order.
    fn put_head(&mut self, id: i64, len: usize) {
        let id_len = if id == 0 { 0 } else { 1 + protobuf::varint_len(id as u64) };
        self.buffer.reserve(FRAME_HEAD + id_len + len.min(BUFFER_BYTES));
        self.buffer.put_u8(0);
        self.buffer.put_u32((id_len + len) as u32);
        protobuf::put_number(&mut self.buffer, 2, id as u64);
    }

    fn flush(&mut self) -> Result<(), Status> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        // Split off a small remainder, so that the large buffer can be reused.
        let bytes = if self.buffer.len() < BUFFER_BYTES / 8 {
            self.buffer.split()
        } else {
            std::mem::take(&mut self.buffer)
        };
        let len = bytes.len();
        self.push(bytes.freeze(), len)
    }

    fn push(&mut self, response: Bytes, uncounted: usize) -> Result<(), Status> {
        if !self.unsent.is_empty() || !self.outgoing.try_send_framed(&response)? {
            self.unsent_bytes += uncounted;
            self.unsent.push_back((response, uncounted));
        }
        Ok(())
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let metrics = &self.metrics;
        let started =
            self.watchers.values().filter(|watcher| watcher.state != WatcherState::Starting);
        started.for_each(|watcher| watcher.remove_from_metrics(metrics));
        metrics.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Watcher {
    fn remove_from_metrics(&self, metrics: &WatchMetrics) {
        metrics.watchers.fetch_sub(1, Ordering::Relaxed);
        if self.state == WatcherState::Behind {
            metrics.slow_watchers.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Watcher {
    /// Whether the watcher has received every change up to `revision`.
    fn is_current(&self, revision: Revision) -> bool {
        matches!(self.state, WatcherState::Live(_)) && self.next <= revision.next()
    }
}

impl EncodedEvents {
    fn matches<'c>(
        &self,
        mut changes: impl Iterator<Item = &'c Change>,
        revision: Revision,
        prev_kv: bool,
        fragment: bool,
    ) -> bool {
        (self.revision, self.prev_kv, self.fragment) == (revision, prev_kv, fragment)
            && self
                .changes
                .iter()
                .all(|ours| changes.next().is_some_and(|change| is_same(ours, change)))
            && changes.next().is_none()
    }
}

/// Sends a response, waiting until the client has read enough. Cancel-safe.
async fn send(outgoing: &Outgoing, response: Option<&Bytes>) -> Result<(), Status> {
    match response {
        Some(response) => outgoing.send_framed(response.clone()).await.map_err(Status::from),
        None => std::future::pending().await,
    }
}

/// The next message of the client. A client may close its side and continue to watch, as in etcd.
async fn next_message(incoming: &mut Option<Incoming>) -> Result<Bytes, Status> {
    if let Some(open) = incoming {
        if let Some(message) = open.next().await {
            return message;
        }
        *incoming = None;
    }
    std::future::pending().await
}

fn put_flag(out: &mut BytesMut, field: u8) {
    protobuf::put_number(out, field, 1);
}

/// The counters of all watch streams, under etcd's metric names.
#[derive(Debug, Default)]
struct WatchMetrics {
    streams: AtomicU64,
    watchers: AtomicU64,
    slow_watchers: AtomicU64,
    events: AtomicU64,
}

impl ApiMetrics for WatchMetrics {
    fn write(&self, out: &mut Exposition, _: &MemberStats) {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let help = "Total number of watch streams.";
        out.gauge("etcd_debugging_mvcc_watch_stream_total", help, &[], load(&self.streams));
        out.gauge(
            "etcd_debugging_mvcc_watcher_total",
            "Total number of watchers.",
            &[],
            load(&self.watchers),
        );
        let help = "Total number of unsynced slow watchers.";
        out.gauge("etcd_debugging_mvcc_slow_watcher_total", help, &[], load(&self.slow_watchers));
        let help = "Total number of events sent by this member.";
        out.counter("etcd_debugging_mvcc_events_total", help, &[], load(&self.events));
    }

    fn report(&self, status: &mut ApiStatus) {
        status.etcd_watchers = self.watchers.load(Ordering::Relaxed);
    }
}
