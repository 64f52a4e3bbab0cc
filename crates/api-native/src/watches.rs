//! Watches of keys and native objects, as a stream and as a long poll.
//!
//! A watch gets every change once and in order. It can start with a snapshot: first all objects,
//! then the changes that happened meanwhile, then SYNCED. Together they are the state at one
//! revision.
//!
//! The `resume` of any response continues right after it, even in the middle of a revision. If the
//! next changes have been compacted, a watch of keys ends with COMPACTED, and a watch of native
//! objects gets RESYNC_REQUIRED.
//!
//! A [`Subscription`] delivers the changes. This module turns them into messages.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_machine::{Change, Key, Record, Revision, Space, Span, kind_of};
use tenure_runtime::call::{Closed, Incoming, MessageBatcher, Outgoing, RequestMetadata, Status};
use tenure_runtime::driver::handle::{Handle, RequestError, View};
use tenure_runtime::driver::response_queue::change_bytes;
use tenure_runtime::limits::memory_budget::MemoryPermit;
use tenure_runtime::watch::dispatcher::{authorize, is_of_all_kinds};
use tenure_runtime::watch::subscription::{
    Subscription, SubscriptionEvent, append_cluster_suffix, check_resume_position, object_span,
    prefix_end, split_cluster_suffix,
};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;
use v1::watch_reply::Type;

use crate::errors::{self, CallKind};
use crate::{
    ApiError, Routes, decode_rate_limited, either, failed, header, into_status, invalid_field,
    namespace, render, sessions, text_or_bytes,
};

const BOOKMARK_DEFAULT_MS: u64 = 5_000;
const BOOKMARK_MS: std::ops::RangeInclusive<u64> = 100..=600_000;
const POLL_MAX_MS: u64 = 20_000;
const KEY_BYTES_MAX: usize = 64 << 10;
/// The maximum number of objects in a snapshot page. `PAGE_BYTES` also limits its size.
const PAGE: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;
/// The size of a snapshot page is checked each time this many objects have been read.
const PAGE_STEP: usize = 50;
/// The maximum size of a snapshot in a long poll, which is a single response.
const POLL_BYTES: usize = 16 << 20;
/// The maximum number of events in one long poll response. The next response may continue within
/// the same revision.
const POLL_EVENTS: usize = 1_000;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    crate::stream(router, context, "/tenure.v1.Watches/Watch", watch);
    sessions::native_unary(router, context, "/tenure.v1.Watches/Poll", poll);
}

/// The position of a watch: after one change, or at the end of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    revision: u64,
    /// The index of the change within its revision, or `WHOLE` for the end of the revision.
    index: u64,
}

const WHOLE: u64 = 1 << 32;

impl Position {
    fn end_of(revision: Revision) -> Self {
        Self { revision: revision.0, index: WHOLE }
    }

    fn of(record: &Record) -> Self {
        let meta = record.meta();
        Self { revision: meta.mod_revision.0, index: meta.index.into() }
    }

    fn parse(text: &str) -> Option<Self> {
        let (revision, index) = match text.split_once('.') {
            Some((revision, index)) => (revision, index.parse::<u32>().ok()?.into()),
            None => (text, WHOLE),
        };
        Some(Self {
            revision: revision.parse().ok().filter(|&revision| revision < u64::MAX)?,
            index,
        })
    }

    /// The first revision that may have more changes for this watch.
    fn next(self) -> Revision {
        Revision(if self.index == WHOLE { self.revision + 1 } else { self.revision })
    }

    fn text(self) -> String {
        if self.index == WHOLE {
            self.revision.to_string()
        } else {
            format!("{}.{}", self.revision, self.index)
        }
    }
}

/// A validated watch request.
struct WatchSpec {
    span: Span,
    is_keys: bool,
    /// The position after which the watch starts. `None` starts with the next change.
    after: Option<Position>,
    /// The part of the resume token that identifies the cluster that issued it.
    cluster_suffix: Option<String>,
    /// The request field that `after` came from, for error messages.
    field: &'static str,
    snapshot: bool,
    prev: bool,
    bookmark_interval: Duration,
}

impl WatchSpec {
    /// Validates a request, and determines what to watch and where to start.
    fn read(context: &Context, request: &v1::WatchRequest) -> Result<Self, ApiError> {
        let namespace = namespace(context, &request.namespace)?;
        let is_keys = matches!(request.kind.as_str(), "" | "key");
        let span = if is_keys { keys(namespace, request)? } else { of_kind(namespace, request)? };

        if request.revision == Some(0) {
            return Err(invalid_field(
                "revision",
                "revisions start at 1: leave it out to start with the next change",
            ));
        }
        if request.snapshot && request.revision.is_some() {
            return Err(invalid_field(
                "snapshot",
                "a snapshot shows the current state: leave out `revision`",
            ));
        }

        // A watch starts at `revision`, after `resume`, or else now. The suffix of `resume`
        // identifies the cluster that issued it.
        let (resume, cluster_suffix) = split_cluster_suffix(&request.resume);
        let after = match (request.revision, resume) {
            (None, "") => None,
            (Some(revision), "") => Some(Position::end_of(Revision(revision - 1))),
            (Some(_), _) => {
                return Err(invalid_field("resume", "use `resume` or `revision`, not both"));
            }
            (None, resume) => {
                let invalid = || {
                    invalid_field(
                        "resume",
                        "this is not the `resume` of a response: send it back unchanged",
                    )
                };
                Some(Position::parse(resume).ok_or_else(invalid)?)
            }
        };
        let cluster_suffix = cluster_suffix.map(str::to_owned);
        // Later errors about the start position name this field.
        let field = if resume.is_empty() { "revision" } else { "resume" };

        let bookmark_ms = request.bookmark_ms.unwrap_or(BOOKMARK_DEFAULT_MS);
        if !BOOKMARK_MS.contains(&bookmark_ms) {
            return Err(invalid_field("bookmark_ms", "`bookmark_ms` must be from 100 to 600000"));
        }
        let bookmark_interval = Duration::from_millis(bookmark_ms);

        Ok(Self {
            span,
            is_keys,
            after,
            cluster_suffix,
            field,
            snapshot: request.snapshot,
            prev: request.prev,
            bookmark_interval,
        })
    }
}

impl WatchSpec {
    fn subscription(&self, context: &Context, after: Position) -> Subscription {
        Subscription::new(&context.handle, self.span.clone(), after.next(), self.bookmark_interval)
    }

    /// The subscription for a stream, whose memory is charged to the connection budget.
    fn stream_subscription(
        &self,
        context: &Context,
        after: Position,
        sender: &EventSender<'_>,
    ) -> Subscription {
        self.subscription(context, after).with_budget(sender.batcher.outgoing.budget())
    }

    fn never_reached(&self, newest: Revision) -> Status {
        let reason = format!(
            "this cluster has never reached that position, its newest revision is {newest}: take a \
             snapshot and continue from there"
        );
        into_status(invalid_field(self.field, reason))
    }
}

/// The span that a watch of keys covers: one key, a prefix or a range.
fn keys(
    namespace: tenure_machine::NamespaceId,
    request: &v1::WatchRequest,
) -> Result<Span, ApiError> {
    if !request.name.is_empty() {
        return Err(invalid_field("name", "a watch of keys uses `key`, not `name`"));
    }

    let key = either("key", &request.key, &request.key_bytes)?;
    let end = either("end", &request.end, &request.end_bytes)?;
    if key.len().max(end.len()) > KEY_BYTES_MAX {
        return Err(invalid_field("key", format!("a key has at most {KEY_BYTES_MAX} bytes")));
    }

    let start = Key::new(Space::Keys, namespace, key);
    match (request.prefix, end) {
        (true, []) => Ok(Span { end: Some(prefix_end(&start)), start }),
        (true, _) => Err(invalid_field("end", "use `prefix` or `end`, not both")),
        (false, []) if key.is_empty() => Err(invalid_field("key", "set `key` or `prefix`")),
        (false, []) => Ok(Span::one(start)),
        (false, end) if end <= key => Err(invalid_field("end", "the range is empty")),
        (false, end) => Ok(Span { start, end: Some(Key::new(Space::Keys, namespace, end)) }),
    }
}

/// The span that a watch of native objects covers: all kinds, or a name or prefix of one kind.
fn of_kind(
    namespace: tenure_machine::NamespaceId,
    request: &v1::WatchRequest,
) -> Result<Span, ApiError> {
    let has_key = !request.key.is_empty() || !request.key_bytes.is_empty();
    if has_key || !request.end.is_empty() || !request.end_bytes.is_empty() {
        return Err(invalid_field(
            "key",
            "a watch of this kind uses `name` and `prefix`, not keys",
        ));
    }
    if request.name.len() > KEY_BYTES_MAX {
        return Err(invalid_field("name", format!("a name has at most {KEY_BYTES_MAX} bytes")));
    }

    if request.kind == "any" {
        if !request.name.is_empty() {
            return Err(invalid_field("name", "a watch of kind `any` has no name"));
        }
        let start = Key::new(Space::Native, namespace, b"");
        return Ok(Span { end: Some(Key::end_of(Space::Native, namespace)), start });
    }

    let letter = render::kind_byte(&request.kind)?;
    if request.name.is_empty() && !request.prefix {
        return Err(invalid_field("name", "set `name` or `prefix`"));
    }
    let name = render::stored_name(letter, &request.name, request.prefix)?;
    Ok(object_span(namespace, letter, &name, request.prefix))
}

async fn watch(
    context: Context,
    _: RequestMetadata,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else {
        return Err(Status::invalid_argument("no request came"));
    };
    let request: v1::WatchRequest = decode_rate_limited(&context, message?).await?;
    let spec = WatchSpec::read(&context, &request).map_err(into_status)?;
    let _slot = context
        .acquire_stream_permit(Some(outgoing.budget()))
        .map_err(errors::no_stream_permit)
        .map_err(into_status)?;
    outgoing.mark_resumable();
    let run = async {
        let mut sender =
            EventSender { batcher: MessageBatcher::new(&outgoing), handle: &context.handle };
        stream(&context, spec, &mut sender).await
    };
    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// Sends watch responses, batching several into one buffer.
struct EventSender<'a> {
    batcher: MessageBatcher<'a>,
    handle: &'a Handle,
}

impl EventSender<'_> {
    async fn put(&mut self, reply: v1::WatchReply) -> Result<(), Status> {
        self.put_with(0, || reply).await
    }

    /// Reserves memory for a response built from `bytes` of the state, then builds and sends it.
    async fn put_with(
        &mut self,
        bytes: usize,
        reply: impl FnOnce() -> v1::WatchReply,
    ) -> Result<(), Status> {
        let memory = self.batcher.reserve(bytes).await?;
        let mut reply = reply();
        append_cluster_suffix(self.handle, &mut reply.resume);
        self.batcher.put(reply, memory).await.map_err(Status::from)
    }

    async fn flush(&mut self) -> Result<(), Status> {
        self.batcher.flush().await.map_err(Status::from)
    }
}

async fn stream(
    context: &Context,
    spec: WatchSpec,
    sender: &mut EventSender<'_>,
) -> Result<(), Status> {
    let mut from = spec.after;
    loop {
        let lowest = follow(context, &spec, from, sender).await?;
        // The next changes have been compacted. For keys, that is an error, because their history
        // is only compacted on purpose. Native objects only have a short history, so a resync is a
        // normal response.
        if spec.is_keys && !spec.snapshot {
            return Err(compacted(lowest));
        }
        let mut resync = resync(lowest);
        if spec.snapshot {
            // A snapshot follows. A client that disconnects during the snapshot must resume from
            // its old position, which triggers a new snapshot. Resuming from the new position would
            // skip the missed changes.
            resync.resume.clear();
        }
        sender.put(resync).await?;
        sender.flush().await?;
        if !spec.snapshot {
            return Ok(());
        }
        from = None;
    }
}

/// Sends all changes after `from`, or from now on. Returns only if the next changes are not
/// available, usually after a compaction. The result is the lowest revision from which a watch can
/// continue.
async fn follow(
    context: &Context,
    spec: &WatchSpec,
    from: Option<Position>,
    sender: &mut EventSender<'_>,
) -> Result<Revision, Status> {
    // Subscribe, and tell the client where it starts: with a snapshot or with a bookmark.
    let (mut after, mut subscription, mut first_event) = match from {
        None if spec.snapshot => match snapshot(context, spec, sender).await? {
            SentSnapshot { compacted_below: Some(lowest), .. } => return Ok(lowest),
            SentSnapshot { after, subscription, .. } => (after, subscription, None),
        },
        from => {
            let after = match start_position(context, spec, from).await? {
                Ok(after) => after,
                // This cluster never reached the requested position. The client accepts snapshots,
                // so treat this like a compaction, which leads to a new snapshot.
                Err(newest) if spec.snapshot => return Ok(newest.next()),
                Err(newest) => return Err(spec.never_reached(newest)),
            };
            let mut subscription = spec.stream_subscription(context, after, sender);
            // If the first changes have been compacted, report that before any bookmark.
            let first_event = subscription.try_next().await.map_err(failed)?;
            if let Some(SubscriptionEvent::Compacted(lowest)) = first_event {
                return Ok(lowest);
            }
            sender.put(position_event(Type::Bookmark, after)).await?;
            sender.flush().await?;
            (after, subscription, first_event)
        }
    };

    loop {
        let event = match first_event.take() {
            Some(event) => event,
            None => subscription.next().await.map_err(failed)?,
        };
        match event {
            SubscriptionEvent::Changes(changes) => {
                // A watch that resumes within a revision already has some of its changes.
                for change in changes.iter().filter(|change| Position::of(&change.record) > after) {
                    let reply = || change_event(change, spec.prev);
                    sender.put_with(change_bytes(change), reply).await?;
                }
                after = changes.last().map_or(after, |last| after.max(Position::of(&last.record)));
            }
            SubscriptionEvent::Progress(revision) => {
                after = after.max(Position::end_of(revision));
                sender.put(position_event(Type::Bookmark, after)).await?;
            }
            SubscriptionEvent::Compacted(lowest) => return Ok(lowest),
        }
        sender.flush().await?;
    }
}

/// The position where a watch starts: `after`, or the newest revision. The inner error is the
/// newest revision, if this cluster has never reached `after`.
async fn start_position(
    context: &Context,
    spec: &WatchSpec,
    after: Option<Position>,
) -> Result<Result<Position, Revision>, Status> {
    let Some(after) = after else {
        let now = context.query(Consistency::Linearizable, |view| view.machine.revision()).await;
        return Ok(Ok(Position::end_of(now.map_err(failed)?)));
    };
    let known = check_resume_position(
        &context.handle,
        Revision(after.revision),
        spec.cluster_suffix.as_deref(),
    )
    .await;
    Ok(known.map_err(failed)?.map(|()| after))
}

/// Where a watch continues after its snapshot.
struct SentSnapshot {
    /// The client has every change up to this position.
    after: Position,
    subscription: Subscription,
    /// The lowest retained revision, if a compaction has left the snapshot incomplete.
    compacted_below: Option<Revision>,
}

/// Sends all objects, then the changes made meanwhile, so that the client has the consistent state
/// at one revision. These responses have no resume token: a client that loses the stream starts a
/// new snapshot.
async fn snapshot(
    context: &Context,
    spec: &WatchSpec,
    sender: &mut EventSender<'_>,
) -> Result<SentSnapshot, Status> {
    let mut page = charged_page(context, spec, None, sender).await?;
    let start = Position::end_of(page.revision);
    let mut subscription = spec.stream_subscription(context, start, sender);
    let mut after = start;

    loop {
        for record in &page.records {
            sender
                .put_with(record.as_bytes().len(), || snapshot_event(record, page.revision))
                .await?;
        }
        sender.flush().await?;
        after = after.max(Position::end_of(page.revision));

        // Release this page's memory before reserving memory for the next page, because other
        // streams may be waiting for it.
        drop((page.records, page._permit));
        let Some(next) = page.next else { break };
        page = charged_page(context, spec, Some((start, next)), sender).await?;
    }

    // Native objects have no history to page through, so the pages may be from different revisions.
    // Send the changes between those revisions. The subscription already has them, because the
    // pages reflect them, so the loop ends when it is drained.
    while after > start {
        match subscription.try_next().await.map_err(failed)? {
            Some(SubscriptionEvent::Changes(changes)) => {
                for change in &changes {
                    let reply = || v1::WatchReply {
                        resume: String::new(),
                        ..change_event(change, spec.prev)
                    };
                    sender.put_with(change_bytes(change), reply).await?;
                    after = after.max(Position::end_of(change.record.mod_revision()));
                }
            }
            Some(SubscriptionEvent::Progress(revision)) => {
                after = after.max(Position::end_of(revision))
            }
            Some(SubscriptionEvent::Compacted(lowest)) => {
                return Ok(SentSnapshot { after, subscription, compacted_below: Some(lowest) });
            }
            None => break,
        }
    }

    sender.put(position_event(Type::Synced, after)).await?;
    sender.flush().await?;
    Ok(SentSnapshot { after, subscription, compacted_below: None })
}

struct SnapshotPage {
    records: Vec<Record>,
    revision: Revision,
    next: Option<Key>,
    _permit: Option<MemoryPermit>,
}

/// Reads a snapshot page for a stream. The page is charged to the memory budget until it has been
/// sent.
async fn charged_page(
    context: &Context,
    spec: &WatchSpec,
    cursor: Option<(Position, Key)>,
    sender: &EventSender<'_>,
) -> Result<SnapshotPage, Status> {
    let mut permit = sender.batcher.outgoing.reserve(PAGE_BYTES).await;
    let page = page(context, spec, cursor, PAGE_BYTES).await?;

    if let Some(permit) = &mut permit {
        // The budget must also cover encoding the longest record, as in
        // `ConnectionBudget::reserve_with_headroom`. If it cannot, leave the page uncharged: its
        // records are shared with the state.
        let lens = || page.records.iter().map(|record| record.as_bytes().len());
        let all: usize = lens().sum();
        let longest = lens().max().unwrap_or(0);
        let has_memory = permit.resize(all + 2 * longest).is_ok();
        let _ = permit.resize(if has_memory { all } else { 0 });
    }
    Ok(SnapshotPage { _permit: permit, ..page })
}

/// Reads a page of a snapshot. The first page is a linearizable read. Later pages of keys are read
/// at the same revision, and later pages of native objects at the current revision.
/// Their `cursor` has the position of the first page, and the key after which to continue.
async fn page(
    context: &Context,
    spec: &WatchSpec,
    cursor: Option<(Position, Key)>,
    bytes_max: usize,
) -> Result<SnapshotPage, Status> {
    let span = spec.span.clone();
    let is_keys = spec.is_keys;
    let is_first = cursor.is_none();

    let read = move |view: &View<'_>| {
        let machine = view.machine;
        authorize(machine, view.principal, &span)
            .map_err(|rule_error| failed(RequestError::Denied(rule_error)))?;

        let (pinned, after) = match cursor {
            Some((start, key)) => (Revision(start.revision), Some(key)),
            None => (machine.revision(), None),
        };
        let lowest = machine.compacted_for_key(&span.start);
        if is_keys && pinned < lowest {
            return Err(compacted(lowest));
        }
        let revision = if is_keys { pinned } else { machine.revision() };

        // Add slices until the page is full or the span ends.
        let mut page = SnapshotPage { records: Vec::new(), revision, next: after, _permit: None };
        let mut bytes = 0;
        loop {
            let after = page.next.as_ref();
            let (records, next) = if is_keys {
                machine.range_slice(&span, pinned, after, PAGE_STEP)
            } else {
                machine.native_slice(&span, after, PAGE_STEP)
            };
            bytes += records.iter().map(|record| record.as_bytes().len()).sum::<usize>();

            // A watch of all kinds only shows the objects that the caller may read.
            let is_visible = |record: &Record| {
                !is_of_all_kinds(&span) || machine.can_read_record(view.principal, record.key())
            };
            page.records.extend(records.into_iter().filter(is_visible));
            page.next = next;
            if page.next.is_none() || page.records.len() >= PAGE || bytes >= bytes_max {
                return Ok(page);
            }
        }
    };

    context.query(Consistency::stale_if(!is_first), read).await.map_err(failed)?
}

fn compacted(lowest: Revision) -> Status {
    let rejection = tenure_machine::Rejection::Compacted { lowest };
    into_status(Box::new(errors::from_rejection(
        &rejection,
        CallKind::Read,
        tenure_machine::LogTime(0),
    )))
}

fn resync(lowest: Revision) -> v1::WatchReply {
    // A client that does not want a snapshot can resume from `lowest`, the oldest retained
    // revision, and knows which revisions it missed.
    v1::WatchReply { from: lowest.0, ..position_event(Type::ResyncRequired, before(lowest)) }
}

fn before(lowest: Revision) -> Position {
    Position::end_of(Revision(lowest.0.saturating_sub(1)))
}

fn position_event(kind: Type, position: Position) -> v1::WatchReply {
    v1::WatchReply {
        r#type: kind.into(),
        revision: position.revision,
        resume: position.text(),
        ..Default::default()
    }
}

fn snapshot_event(record: &Record, at: Revision) -> v1::WatchReply {
    let known = record.mod_revision();
    let revision = if known == Revision(0) { at.0 } else { known.0 };
    with_record(
        v1::WatchReply { r#type: Type::Snapshot.into(), revision, ..Default::default() },
        record,
    )
}

fn change_event(change: &Change, with_prev: bool) -> v1::WatchReply {
    let meta = change.record.meta();
    let reply = v1::WatchReply {
        r#type: if meta.tombstone { Type::Delete } else { Type::Put }.into(),
        revision: meta.mod_revision.0,
        index: meta.index,
        resume: Position::of(&change.record).text(),
        ..Default::default()
    };
    let mut reply = with_record(reply, &change.record);
    if let Some(before) = change.before.as_ref().filter(|_| with_prev) {
        match kind_of_native(before) {
            Some(_) => reply.prev_facts = render::facts(before),
            None => reply.prev = Some(crate::record(before)),
        }
    }
    reply
}

fn kind_of_native(record: &Record) -> Option<u8> {
    if record.key().first() == Some(&(Space::Native as u8)) { kind_of(record.key()) } else { None }
}

fn with_record(mut reply: v1::WatchReply, record: &Record) -> v1::WatchReply {
    let Some(letter) = kind_of_native(record) else {
        reply.record = Some(crate::record(record));
        return reply;
    };
    reply.kind = render::kind(letter).to_owned();
    let name: &[u8] = record.name().get(1..).unwrap_or_default();
    (reply.name, reply.name_bytes) = text_or_bytes(&render::display_name(letter, name));
    reply.facts = if record.is_tombstone() { BTreeMap::new() } else { render::facts(record) };
    reply
}

/// Serves a long poll: a watch that ends with its first events, or after `wait_ms`.
async fn poll(
    context: Context,
    request: v1::WatchPollRequest,
) -> Result<v1::WatchPollReply, ApiError> {
    let wait = request.wait_ms.unwrap_or(POLL_MAX_MS);
    if wait > POLL_MAX_MS {
        return Err(invalid_field("wait_ms", format!("a poll waits at most {POLL_MAX_MS} ms")));
    }

    let brief = request.brief;
    let request = v1::WatchRequest {
        key: request.key,
        key_bytes: request.key_bytes,
        end: request.end,
        end_bytes: request.end_bytes,
        prefix: request.prefix,
        kind: request.kind,
        name: request.name,
        revision: request.revision,
        resume: request.resume,
        snapshot: request.snapshot,
        prev: request.prev,
        bookmark_ms: None,
        namespace: request.namespace,
    };

    let watched_namespace = namespace(&context, &request.namespace)?;
    let mut spec = WatchSpec::read(&context, &request)?;
    // The first bookmark ends the poll, so its interval acts as the timeout.
    spec.bookmark_interval = Duration::from_millis(wait);

    // Asking only for the position takes no permit. So if there are too many polls, a follower can
    // still read its value from time to time.
    let needs_permit = spec.after.is_some() || spec.snapshot;
    let permit = needs_permit.then(|| context.acquire_stream_permit(None));
    let _permit = permit.transpose().map_err(errors::no_stream_permit)?;

    let refused =
        |status: Status| status.problem.unwrap_or_else(|| invalid_field("watch", status.message));
    let (mut events, after) = poll_events(&context, &spec).await.map_err(refused)?;
    add_commit_times(&context, &mut events).await?;

    // The new position would skip the changes of a namespace that was created again meanwhile.
    if namespace(&context, &request.namespace)? != watched_namespace {
        let reason = "the namespace was deleted and created again: ask without `resume`";
        return Err(invalid_field("resume", reason));
    }

    if brief {
        events.iter_mut().for_each(omit_values);
    }

    // Mark every resume position as this cluster's.
    let mut resume = after.text();
    for event in &mut events {
        append_cluster_suffix(&context.handle, &mut event.resume);
    }
    append_cluster_suffix(&context.handle, &mut resume);

    Ok(v1::WatchPollReply {
        header: Some(header(&context.identity, Revision(after.revision))),
        events,
        resume,
    })
}

/// Sets the time of each put and delete, if the state still knows the time of its revision.
async fn add_commit_times(
    context: &Context,
    events: &mut [v1::WatchReply],
) -> Result<(), ApiError> {
    let is_change = |event: &v1::WatchReply| matches!(event.r#type(), Type::Put | Type::Delete);
    let changes: Vec<_> = events.iter_mut().filter(|event| is_change(event)).collect();
    if changes.is_empty() {
        return Ok(());
    }

    let revisions: Vec<_> = changes.iter().map(|event| Revision(event.revision)).collect();
    let read = move |view: &View<'_>| {
        let time_of =
            |revision: &Revision| view.machine.time_of(*revision).map_or(0, |time| time.0);
        revisions.iter().map(time_of).collect::<Vec<_>>()
    };
    let times = sessions::query(context, Consistency::Stale, read).await?;

    for (event, unix_ms) in changes.into_iter().zip(times) {
        event.unix_ms = unix_ms;
    }
    Ok(())
}

/// Replaces values by their sizes, for tools that show changes but must not show secrets.
fn omit_values(event: &mut v1::WatchReply) {
    event.record.iter_mut().chain(&mut event.prev).for_each(crate::kv::omit_value);
    if matches!(event.kind.as_str(), "lock" | "config") {
        for facts in [&mut event.facts, &mut event.prev_facts] {
            for name in ["value", "content"] {
                if let Some(text) = facts.remove(name) {
                    facts.insert(format!("{name}_size"), text.len().to_string());
                }
            }
        }
    }
}

/// Waits for the events of one poll, and returns them with the position for the next poll.
async fn poll_events(
    context: &Context,
    spec: &WatchSpec,
) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    // A first poll returns at once, with a snapshot or just the current position.
    let Some(after) = spec.after else {
        return if spec.snapshot {
            poll_snapshot(context, spec).await
        } else {
            let now = start_position(context, spec, None).await?;
            Ok((Vec::new(), now.map_err(|newest| spec.never_reached(newest))?))
        };
    };

    // If this cluster never reached the position, only a new snapshot can help.
    match start_position(context, spec, Some(after)).await? {
        Ok(_) => {}
        Err(newest) if spec.snapshot => return poll_resync(context, spec, newest.next()).await,
        Err(newest) => return Err(spec.never_reached(newest)),
    }

    let mut subscription = spec.subscription(context, after);
    loop {
        match subscription.next().await.map_err(failed)? {
            SubscriptionEvent::Changes(changes) => {
                let mut events = Vec::new();
                let mut last = after;
                let new = changes.iter().filter(|change| Position::of(&change.record) > after);
                for change in new.take(POLL_EVENTS) {
                    last = Position::of(&change.record);
                    events.push(change_event(change, spec.prev));
                }

                // Keep waiting if the client has already received the whole batch.
                if !events.is_empty() {
                    return Ok((events, last));
                }
            }
            // The wait has ended without a change. A member that was cut off meanwhile cannot know
            // that, so it must not say so.
            SubscriptionEvent::Progress(revision) => {
                if !spec.bookmark_interval.is_zero() {
                    context.query(Consistency::Linearizable, |_| ()).await.map_err(failed)?;
                }
                return Ok((Vec::new(), after.max(Position::end_of(revision))));
            }
            // After a compaction, send a new snapshot if the client accepts one. Otherwise a watch
            // of keys fails, and a watch of native objects gets RESYNC_REQUIRED.
            SubscriptionEvent::Compacted(lowest) if spec.snapshot => {
                return poll_resync(context, spec, lowest).await;
            }
            SubscriptionEvent::Compacted(lowest) if spec.is_keys => return Err(compacted(lowest)),
            SubscriptionEvent::Compacted(lowest) => {
                return Ok((vec![resync(lowest)], after.max(before(lowest))));
            }
        }
    }
}

/// A snapshot for a client that has missed changes, with the same responses as on a stream.
async fn poll_resync(
    context: &Context,
    spec: &WatchSpec,
    lowest: Revision,
) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    let (snapshot, position) = poll_snapshot(context, spec).await?;
    let resync = v1::WatchReply { resume: String::new(), ..resync(lowest) };
    Ok((std::iter::once(resync).chain(snapshot).collect(), position))
}

async fn poll_snapshot(
    context: &Context,
    spec: &WatchSpec,
) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    let page = page(context, spec, None, POLL_BYTES).await?;
    if page.next.is_some() {
        let reason = format!(
            "a snapshot by poll has at most {PAGE} objects and {} MiB: use a longer prefix or a \
             stream",
            POLL_BYTES >> 20
        );
        return Err(into_status(Box::new(errors::too_many(reason, PAGE))));
    }
    let events = page.records.iter().map(|record| snapshot_event(record, page.revision)).collect();
    Ok((events, Position::end_of(page.revision)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_round_trip_through_text() {
        for text in ["0", "7", "7.0", "7.12"] {
            assert_eq!(Position::parse(text).unwrap().text(), text);
        }
        assert!(
            Position::parse("7.12") < Position::parse("7")
                && Position::parse("7") < Position::parse("8.0")
        );
        for invalid in ["", "x", "7.", ".7", "7.x", "-1", "18446744073709551615", "7.4294967296"] {
            assert_eq!(Position::parse(invalid), None, "{invalid}");
        }
        assert_eq!(Position::parse("7.3").unwrap().next(), Revision(7));
        assert_eq!(Position::parse("7").unwrap().next(), Revision(8));
    }
}
