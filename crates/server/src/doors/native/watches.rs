//! Watches of keys and native objects, as a stream and as a long poll.
//!
//! A watch gets every change once and in order. It can start with a snapshot: first all objects,
//! then the changes that happened meanwhile, then SYNCED. Together they are the state at one
//! revision.
//!
//! The `resume` of any response continues right after it, even in the middle of a revision. If the
//! next changes are gone, a watch of keys ends with COMPACTED, and a watch of native objects gets
//! RESYNC_REQUIRED.
//!
//! `follow.rs` finds the changes. This module turns them into messages.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_machine::{Change, Key, Record, Revision, Space, Span, kind_of};
use tenure_wire::tenure::v1;
use v1::watch_reply::Type;

use super::Routes;
use super::{Refused, counted, either, failed, header, namespace, refusal, refuse, sessions, shown, text_or_bytes};
use crate::Context;
use crate::call::{Call, Closed, Gathered, Incoming, Outgoing, Status};
use crate::core::dispatcher::{is_of_all_kinds, judge};
use crate::core::handle::{Failure, Handle, View};
use crate::core::line::change_bytes;
use crate::core::subscription::{Event, Subscription, behind, has_been_at, mark, things, without_mark};
use crate::doors::refusals::{self, Kind};
use crate::limits::account::Held;

const BOOKMARK_DEFAULT_MS: u64 = 5_000;
const BOOKMARK_MS: std::ops::RangeInclusive<u64> = 100..=600_000;
const POLL_MAX_MS: u64 = 20_000;
const KEY_BYTES_MAX: usize = 64 << 10;
/// A page of a snapshot ends at this number of objects or at `PAGE_BYTES`.
const PAGE: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;
/// The size of a page is checked after each step of this number of objects.
const PAGE_STEP: usize = 50;
/// The limit of a snapshot by poll, which is a single response.
const POLL_BYTES: usize = 16 << 20;
/// The limit of one response to a long poll. The next response continues inside the revision.
const POLL_EVENTS: usize = 1_000;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    super::stream(router, context, "/tenure.v1.Watches/Watch", watch);
    sessions::native_unary(router, context, "/tenure.v1.Watches/Poll", poll);
}

/// How far a watch has got: up to a change, or to the end of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    revision: u64,
    /// The number of the change within its revision, or `WHOLE` for all of them.
    index: u64,
}

const WHOLE: u64 = 1 << 32;

impl Position {
    fn behind(revision: Revision) -> Self {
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
        Some(Self { revision: revision.parse().ok().filter(|&revision| revision < u64::MAX)?, index })
    }

    /// The first revision that may have more changes for this watch.
    fn next(self) -> Revision {
        Revision(if self.index == WHOLE { self.revision + 1 } else { self.revision })
    }

    fn text(self) -> String {
        if self.index == WHOLE { self.revision.to_string() } else { format!("{}.{}", self.revision, self.index) }
    }
}

/// A checked request.
struct Wanted {
    span: Span,
    is_keys: bool,
    /// `None` starts with the next change.
    after: Option<Position>,
    /// The mark of the cluster that issued `resume`.
    mark: Option<String>,
    /// The field that `after` came from.
    field: &'static str,
    snapshot: bool,
    prev: bool,
    quiet: Duration,
}

impl Wanted {
    fn read(context: &Context, request: &v1::WatchRequest) -> Result<Self, Refused> {
        let namespace = namespace(context, &request.namespace)?;
        let is_keys = matches!(request.kind.as_str(), "" | "key");
        let span = if is_keys { keys(namespace, request)? } else { of_kind(namespace, request)? };
        if request.revision == Some(0) {
            return Err(refuse("revision", "revisions start at 1: leave it out to start with the next change"));
        }
        if request.snapshot && request.revision.is_some() {
            return Err(refuse("snapshot", "a snapshot shows the current state: leave out `revision`"));
        }
        let (resume, mark) = without_mark(&request.resume);
        let after = match (request.revision, resume) {
            (None, "") => None,
            (Some(revision), "") => Some(Position::behind(Revision(revision - 1))),
            (Some(_), _) => return Err(refuse("resume", "use `resume` or `revision`, not both")),
            (None, resume) => {
                let wrong = || refuse("resume", "this is not the `resume` of a response: send it back unchanged");
                Some(Position::parse(resume).ok_or_else(wrong)?)
            }
        };
        let mark = mark.map(str::to_owned);
        let field = if resume.is_empty() { "revision" } else { "resume" };
        let quiet_ms = request.bookmark_ms.unwrap_or(BOOKMARK_DEFAULT_MS);
        if !BOOKMARK_MS.contains(&quiet_ms) {
            return Err(refuse("bookmark_ms", "`bookmark_ms` must be from 100 to 600000"));
        }
        let quiet = Duration::from_millis(quiet_ms);
        Ok(Self { span, is_keys, after, mark, field, snapshot: request.snapshot, prev: request.prev, quiet })
    }
}

impl Wanted {
    fn follower(&self, context: &Context, after: Position) -> Subscription {
        Subscription::new(&context.handle, self.span.clone(), after.next(), self.quiet)
    }

    /// The follower of a stream, whose memory is counted for the connection.
    fn follower_of(&self, context: &Context, after: Position, sender: &Sender<'_>) -> Subscription {
        self.follower(context, after).held_by(sender.gathered.outgoing.share())
    }

    fn never_reached(&self, newest: Revision) -> Status {
        let why = format!(
            "this cluster has never reached that position, its newest revision is {newest}: take a snapshot and continue from there"
        );
        refusal(refuse(self.field, why))
    }
}

fn keys(namespace: tenure_machine::NamespaceId, request: &v1::WatchRequest) -> Result<Span, Refused> {
    if !request.name.is_empty() {
        return Err(refuse("name", "a watch of keys uses `key`, not `name`"));
    }
    let key = either("key", &request.key, &request.key_bytes)?;
    let end = either("end", &request.end, &request.end_bytes)?;
    if key.len().max(end.len()) > KEY_BYTES_MAX {
        return Err(refuse("key", format!("a key has at most {KEY_BYTES_MAX} bytes")));
    }
    let start = Key::new(Space::Keys, namespace, key);
    match (request.prefix, end) {
        (true, []) => Ok(Span { end: Some(behind(&start)), start }),
        (true, _) => Err(refuse("end", "use `prefix` or `end`, not both")),
        (false, []) if key.is_empty() => Err(refuse("key", "set `key` or `prefix`")),
        (false, []) => Ok(Span::one(start)),
        (false, end) if end <= key => Err(refuse("end", "the range is empty")),
        (false, end) => Ok(Span { start, end: Some(Key::new(Space::Keys, namespace, end)) }),
    }
}

fn of_kind(namespace: tenure_machine::NamespaceId, request: &v1::WatchRequest) -> Result<Span, Refused> {
    let has_key = !request.key.is_empty() || !request.key_bytes.is_empty();
    if has_key || !request.end.is_empty() || !request.end_bytes.is_empty() {
        return Err(refuse("key", "a watch of this kind uses `name` and `prefix`, not keys"));
    }
    if request.name.len() > KEY_BYTES_MAX {
        return Err(refuse("name", format!("a name has at most {KEY_BYTES_MAX} bytes")));
    }
    if request.kind == "any" {
        if !request.name.is_empty() {
            return Err(refuse("name", "a watch of kind `any` has no name"));
        }
        let start = Key::new(Space::Native, namespace, b"");
        return Ok(Span { end: Some(Key::end_of(Space::Native, namespace)), start });
    }
    let letter = shown::letter(&request.kind)?;
    if request.name.is_empty() && !request.prefix {
        return Err(refuse("name", "set `name` or `prefix`"));
    }
    let name = shown::stored_name(letter, &request.name, request.prefix)?;
    Ok(things(namespace, letter, &name, request.prefix))
}

async fn watch(context: Context, _: Call, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Err(Status::invalid_argument("no request came")) };
    let request: v1::WatchRequest = counted(&context, message?).map_err(refusal)?;
    let wanted = Wanted::read(&context, &request).map_err(refusal)?;
    let _place = context.stream_place(Some(outgoing.share())).map_err(|none| refusal(none.into()))?;
    outgoing.keep_place();
    let run = async {
        let mut sender = Sender { gathered: Gathered::new(&outgoing), handle: &context.handle };
        stream(&context, wanted, &mut sender).await
    };
    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// Sends answers, several to a buffer.
struct Sender<'a> {
    gathered: Gathered<'a>,
    handle: &'a Handle,
}

impl Sender<'_> {
    async fn put(&mut self, reply: v1::WatchReply) -> Result<(), Status> {
        self.put_made(0, || reply).await
    }

    /// Waits until there is room for a response made from `bytes` of the state, then makes it.
    async fn put_made(&mut self, bytes: usize, reply: impl FnOnce() -> v1::WatchReply) -> Result<(), Status> {
        let room = self.gathered.room(bytes).await?;
        let mut reply = reply();
        mark(self.handle, &mut reply.resume);
        self.gathered.put(reply, room).await.map_err(Status::from)
    }

    async fn flush(&mut self) -> Result<(), Status> {
        self.gathered.flush().await.map_err(Status::from)
    }
}

async fn stream(context: &Context, wanted: Wanted, sender: &mut Sender<'_>) -> Result<(), Status> {
    let mut from = wanted.after;
    loop {
        let lowest = follow(context, &wanted, from, sender).await?;
        // The next changes are gone. For keys that is an error, because their history is compacted
        // on purpose. Other objects only have a short history, so it is a normal answer.
        if wanted.is_keys && !wanted.snapshot {
            return Err(compacted(lowest));
        }
        let mut resync = resync(lowest);
        if wanted.snapshot {
            // A snapshot follows. A client that loses it must resume from its old position, which
            // leads here again. This one would skip the changes that it has missed.
            resync.resume.clear();
        }
        sender.put(resync).await?;
        sender.flush().await?;
        if !wanted.snapshot {
            return Ok(());
        }
        from = None;
    }
}

/// Sends all changes after `from`, or from now on. Returns when the next changes are gone, with the
/// lowest revision that is kept.
async fn follow(
    context: &Context,
    wanted: &Wanted,
    from: Option<Position>,
    sender: &mut Sender<'_>,
) -> Result<Revision, Status> {
    let (mut after, mut follower, mut first) = match from {
        None if wanted.snapshot => match snapshot(context, wanted, sender).await? {
            (_, _, Some(lowest)) => return Ok(lowest),
            (after, follower, None) => (after, follower, None),
        },
        from => {
            let after = match begin(context, wanted, from).await? {
                Ok(after) => after,
                // The client wants the state, so it gets a new snapshot.
                Err(newest) if wanted.snapshot => return Ok(newest.next()),
                Err(newest) => return Err(wanted.never_reached(newest)),
            };
            let mut follower = wanted.follower_of(context, after, sender);
            // If the first changes are gone, the client must learn that before anything else.
            let first = follower.try_next().await.map_err(failed)?;
            if let Some(Event::Compacted(lowest)) = first {
                return Ok(lowest);
            }
            sender.put(note(Type::Bookmark, after)).await?;
            sender.flush().await?;
            (after, follower, first)
        }
    };
    loop {
        let followed = match first.take() {
            Some(followed) => followed,
            None => follower.next().await.map_err(failed)?,
        };
        match followed {
            Event::Changes(changes) => {
                for change in changes.iter().filter(|change| Position::of(&change.record) > after) {
                    sender.put_made(change_bytes(change), || change_event(change, wanted.prev)).await?;
                }
                after = changes.last().map_or(after, |last| after.max(Position::of(&last.record)));
            }
            Event::Progress(revision) => {
                after = after.max(Position::behind(revision));
                sender.put(note(Type::Bookmark, after)).await?;
            }
            Event::Compacted(lowest) => return Ok(lowest),
        }
        sender.flush().await?;
    }
}

/// The position where a watch starts: `after`, or the newest revision. The inner error is the
/// newest revision, if this cluster has never reached `after`.
async fn begin(
    context: &Context,
    wanted: &Wanted,
    after: Option<Position>,
) -> Result<Result<Position, Revision>, Status> {
    let Some(after) = after else {
        let now = context.query(false, |view| view.machine.revision()).await;
        return Ok(Ok(Position::behind(now.map_err(failed)?)));
    };
    let known = has_been_at(&context.handle, Revision(after.revision), wanted.mark.as_deref()).await;
    Ok(known.map_err(failed)?.map(|()| after))
}

/// Sends all objects, then what changed meanwhile, up to a revision at which both together are the
/// state. These responses have no `resume`: a client that loses the stream takes the snapshot
/// again.
///
/// The last value of the result is set if changes were lost: the lowest revision that is kept.
async fn snapshot(
    context: &Context,
    wanted: &Wanted,
    sender: &mut Sender<'_>,
) -> Result<(Position, Subscription, Option<Revision>), Status> {
    let mut page = held_page(context, wanted, None, sender).await?;
    let start = Position::behind(page.revision);
    let (mut follower, mut after) = (wanted.follower_of(context, start, sender), start);
    loop {
        for record in &page.records {
            sender.put_made(record.as_bytes().len(), || snapshot_event(record, page.revision)).await?;
        }
        sender.flush().await?;
        after = after.max(Position::behind(page.revision));
        // Free this page before waiting for room for the next: others may wait for this room.
        drop((page.records, page._held));
        let Some(next) = page.next else { break };
        page = held_page(context, wanted, Some((start, next)), sender).await?;
    }
    // Native objects have no history to page through, so the pages may be of different revisions.
    // The changes between them follow here. The follower has them already, as the pages show them.
    while after > start {
        match follower.try_next().await.map_err(failed)? {
            Some(Event::Changes(changes)) => {
                for change in &changes {
                    let reply = || v1::WatchReply { resume: String::new(), ..change_event(change, wanted.prev) };
                    sender.put_made(change_bytes(change), reply).await?;
                    after = after.max(Position::behind(change.record.mod_revision()));
                }
            }
            Some(Event::Progress(revision)) => after = after.max(Position::behind(revision)),
            Some(Event::Compacted(lowest)) => return Ok((after, follower, Some(lowest))),
            None => break,
        }
    }
    sender.put(note(Type::Synced, after)).await?;
    sender.flush().await?;
    Ok((after, follower, None))
}

struct Page {
    records: Vec<Record>,
    revision: Revision,
    next: Option<Key>,
    _held: Option<Held>,
}

/// Reads a page for a stream. The page is in the account until it has been sent.
async fn held_page(
    context: &Context,
    wanted: &Wanted,
    on: Option<(Position, Key)>,
    sender: &Sender<'_>,
) -> Result<Page, Status> {
    let mut held = sender.gathered.outgoing.room(PAGE_BYTES).await;
    let page = page(context, wanted, on, PAGE_BYTES).await?;
    if let Some(held) = &mut held {
        // There must be room to encode the longest record too, as in `Share::hold_in_hand`. If
        // there is none, the page is not counted: it is shared with the state.
        let lens = || page.records.iter().map(|record| record.as_bytes().len());
        let (all, longest) = (lens().sum::<usize>(), lens().max().unwrap_or(0));
        let has_room = held.resize(all + 2 * longest).is_ok();
        let _ = held.resize(if has_room { all } else { 0 });
    }
    Ok(Page { _held: held, ..page })
}

/// Reads a page of a snapshot. The first is linearizable. Later pages of keys are of the same
/// revision, and later pages of native objects are of the current one.
async fn page(
    context: &Context,
    wanted: &Wanted,
    on: Option<(Position, Key)>,
    bytes_max: usize,
) -> Result<Page, Status> {
    let (span, is_keys, is_first) = (wanted.span.clone(), wanted.is_keys, on.is_none());
    let page = move |view: &crate::core::handle::View<'_>| {
        let machine = view.machine;
        judge(machine, view.asker, &span).map_err(|refusal| failed(Failure::Denied(refusal)))?;
        let (pinned, after) =
            on.map_or((machine.revision(), None), |(start, key)| (Revision(start.revision), Some(key)));
        let lowest = machine.compacted_beside(&span.start);
        if is_keys && pinned < lowest {
            return Err(compacted(lowest));
        }
        let revision = if is_keys { pinned } else { machine.revision() };
        let mut page = Page { records: Vec::new(), revision, next: after, _held: None };
        let mut bytes = 0;
        loop {
            let after = page.next.as_ref();
            let (records, next) = match is_keys {
                true => machine.range_slice(&span, pinned, after, PAGE_STEP),
                false => machine.native_slice(&span, after, PAGE_STEP),
            };
            bytes += records.iter().map(|record| record.as_bytes().len()).sum::<usize>();
            let is_shown = |record: &Record| !is_of_all_kinds(&span) || machine.shows(view.asker, record.key());
            page.records.extend(records.into_iter().filter(is_shown));
            page.next = next;
            if page.next.is_none() || page.records.len() >= PAGE || bytes >= bytes_max {
                return Ok(page);
            }
        }
    };
    context.query(!is_first, page).await.map_err(failed)?
}

fn compacted(lowest: Revision) -> Status {
    let rejection = tenure_machine::Rejection::Compacted { lowest };
    refusal(Box::new(refusals::native_rejection(&rejection, Kind::Read, tenure_machine::LogTime(0))))
}

fn resync(lowest: Revision) -> v1::WatchReply {
    // A client that does not want a snapshot may continue from `lowest`, and knows what it missed.
    v1::WatchReply { from: lowest.0, ..note(Type::ResyncRequired, before(lowest)) }
}

fn before(lowest: Revision) -> Position {
    Position::behind(Revision(lowest.0.saturating_sub(1)))
}

fn note(kind: Type, position: Position) -> v1::WatchReply {
    v1::WatchReply { r#type: kind.into(), revision: position.revision, resume: position.text(), ..Default::default() }
}

fn snapshot_event(record: &Record, at: Revision) -> v1::WatchReply {
    let known = record.mod_revision();
    let revision = if known == Revision(0) { at.0 } else { known.0 };
    described(v1::WatchReply { r#type: Type::Snapshot.into(), revision, ..Default::default() }, record)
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
    let mut reply = described(reply, &change.record);
    if let Some(before) = change.before.as_ref().filter(|_| with_prev) {
        match kind_of_native(before) {
            Some(_) => reply.prev_facts = shown::facts(before),
            None => reply.prev = Some(super::record(before)),
        }
    }
    reply
}

fn kind_of_native(record: &Record) -> Option<u8> {
    if record.key().first() == Some(&(Space::Native as u8)) { kind_of(record.key()) } else { None }
}

fn described(mut reply: v1::WatchReply, record: &Record) -> v1::WatchReply {
    let Some(letter) = kind_of_native(record) else {
        reply.record = Some(super::record(record));
        return reply;
    };
    reply.kind = shown::kind(letter).to_owned();
    let name: &[u8] = record.name().get(1..).unwrap_or_default();
    (reply.name, reply.name_bytes) = text_or_bytes(&shown::shown_name(letter, name));
    reply.facts = if record.is_tombstone() { BTreeMap::new() } else { shown::facts(record) };
    reply
}

async fn poll(context: Context, request: v1::WatchPollRequest) -> Result<v1::WatchPollReply, Refused> {
    let wait = request.wait_ms.unwrap_or(POLL_MAX_MS);
    if wait > POLL_MAX_MS {
        return Err(refuse("wait_ms", format!("a poll waits at most {POLL_MAX_MS} ms")));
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
    let mut wanted = Wanted::read(&context, &request)?;
    wanted.quiet = Duration::from_millis(wait);
    let _place = context.stream_place(None)?;
    let refused = |status: Status| status.problem.unwrap_or_else(|| refuse("watch", status.message));
    let (mut events, after) = polled(&context, &wanted).await.map_err(refused)?;
    let is_change = |event: &v1::WatchReply| matches!(event.r#type(), Type::Put | Type::Delete);
    let changes: Vec<_> = events.iter_mut().filter(|event| is_change(event)).collect();
    if !changes.is_empty() {
        let revisions: Vec<_> = changes.iter().map(|event| Revision(event.revision)).collect();
        let times = move |view: &View<'_>| {
            revisions.iter().map(|revision| view.machine.time_of(*revision).map_or(0, |at| at.0)).collect::<Vec<_>>()
        };
        let times = sessions::query(&context, true, times).await?;
        changes.into_iter().zip(times).for_each(|(event, at)| event.unix_ms = at);
    }
    if brief {
        events.iter_mut().for_each(shorten);
    }
    let mut resume = after.text();
    events
        .iter_mut()
        .map(|event| &mut event.resume)
        .chain([&mut resume])
        .for_each(|resume| mark(&context.handle, resume));
    Ok(v1::WatchPollReply { header: Some(header(&context.identity, Revision(after.revision))), events, resume })
}

/// Replaces values by their sizes, for tools that show changes but must not show secrets.
fn shorten(event: &mut v1::WatchReply) {
    event.record.iter_mut().chain(&mut event.prev).for_each(super::kv::leave_value_out);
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

async fn polled(context: &Context, wanted: &Wanted) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    let Some(after) = wanted.after else {
        return if wanted.snapshot {
            polled_snapshot(context, wanted).await
        } else {
            let now = begin(context, wanted, None).await?;
            Ok((Vec::new(), now.map_err(|newest| wanted.never_reached(newest))?))
        };
    };
    match begin(context, wanted, Some(after)).await? {
        Ok(_) => {}
        Err(newest) if wanted.snapshot => return polled_anew(context, wanted, newest.next()).await,
        Err(newest) => return Err(wanted.never_reached(newest)),
    }
    let mut follower = wanted.follower(context, after);
    loop {
        match follower.next().await.map_err(failed)? {
            Event::Changes(changes) => {
                let mut new =
                    changes.iter().filter(|change| Position::of(&change.record) > after).take(POLL_EVENTS).peekable();
                // All of these were sent before.
                if new.peek().is_none() {
                    continue;
                }
                let events: Vec<_> =
                    new.map(|change| (Position::of(&change.record), change_event(change, wanted.prev))).collect();
                let after = events.last().map_or(after, |(position, _)| *position);
                return Ok((events.into_iter().map(|(_, event)| event).collect(), after));
            }
            Event::Progress(revision) => return Ok((Vec::new(), after.max(Position::behind(revision)))),
            Event::Compacted(lowest) if wanted.snapshot => return polled_anew(context, wanted, lowest).await,
            Event::Compacted(lowest) if wanted.is_keys => return Err(compacted(lowest)),
            Event::Compacted(lowest) => return Ok((vec![resync(lowest)], after.max(before(lowest)))),
        }
    }
}

/// A snapshot for a client that has missed changes, with the same responses as on a stream.
async fn polled_anew(
    context: &Context,
    wanted: &Wanted,
    lowest: Revision,
) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    let (snapshot, position) = polled_snapshot(context, wanted).await?;
    let resync = v1::WatchReply { resume: String::new(), ..resync(lowest) };
    Ok((std::iter::once(resync).chain(snapshot).collect(), position))
}

async fn polled_snapshot(context: &Context, wanted: &Wanted) -> Result<(Vec<v1::WatchReply>, Position), Status> {
    let page = page(context, wanted, None, POLL_BYTES).await?;
    if page.next.is_some() {
        let why = format!(
            "a snapshot by poll has at most {PAGE} objects and {} MiB: use a longer prefix or a stream",
            POLL_BYTES >> 20
        );
        return Err(refusal(Box::new(refusals::too_many(why, PAGE))));
    }
    let events = page.records.iter().map(|record| snapshot_event(record, page.revision)).collect();
    Ok((events, Position::behind(page.revision)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_as_they_are_told() {
        for text in ["0", "7", "7.0", "7.12"] {
            assert_eq!(Position::parse(text).unwrap().text(), text);
        }
        assert!(Position::parse("7.12") < Position::parse("7") && Position::parse("7") < Position::parse("8.0"));
        for wrong in ["", "x", "7.", ".7", "7.x", "-1", "18446744073709551615", "7.4294967296"] {
            assert_eq!(Position::parse(wrong), None, "{wrong}");
        }
        assert_eq!(Position::parse("7.3").unwrap().next(), Revision(7));
        assert_eq!(Position::parse("7").unwrap().next(), Revision(8));
    }
}
