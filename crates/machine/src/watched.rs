//! The native primitives as watchers see them: each object, lock or session is represented by the
//! record of its last change.
//!
//! A watch starts with pages of the existing state. All records of a page are from one moment, and
//! the pages follow one order. A record in a page has the same value as in its last change. Only
//! the revision of objects is 0, because they do not store it.
//!
//! Pages omit etcd's leases and the kinds that cannot be watched. Frequently changing kinds
//! (`WatchMode::Busy`) only appear if the span names their kind.

use std::ops::Bound;

use crate::entry::codec::Reader;
use crate::entry::coded::Coded;
use crate::entry::command::SessionCreate;
use crate::entry::record::Record;
use crate::entry::reply::Holder;
use crate::state::Machine;
use crate::tables::locks::{Lock, PLAIN_FORMAT, PUBLISHED_FORMAT, PublishedValue, WIDE_FORMAT};
use crate::tables::objects;
use crate::tables::schema::{LOCKS, Object, ObjectKey, SESSIONS, is_busy, is_watched, kind_of};
use crate::types::*;

/// The decoded contents of a record that a watcher of native primitives receives.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchedValue {
    Session(Box<SessionCreate>),
    /// A lock that is held by one owner, which may publish a value.
    Lock(Holder, Option<PublishedValue>),
    /// A lock that is held by readers or through permits, or that is in a lock delay.
    SharedLock(SharedLock),
    Object(Object),
}

/// A lock with several holders, or with a number of permits.
#[derive(Clone, Debug, PartialEq)]
pub struct SharedLock {
    /// The number of permits, or zero if the lock is not a semaphore.
    pub permits: u32,
    /// The number of holds, including ended holds that are still in their lock delay.
    pub holds: u64,
    pub newest: Option<Holder>,
}

impl WatchedValue {
    /// Decodes a record. `None` for a tombstone, and for malformed bytes.
    pub fn of(record: &Record) -> Option<Self> {
        let value = record.value();
        let (&format, rest) = value.split_first()?;
        match kind_of(record.key()) {
            Some(LOCKS) if !record.is_tombstone() => lock(format, rest),
            _ if record.is_tombstone() || format != 1 => None,
            Some(SESSIONS) => SessionCreate::read(&mut Reader::new(rest), "a session")
                .ok()
                .map(Box::new)
                .map(Self::Session),
            _ => Object::from_record(value).map(Self::Object),
        }
    }
}

fn lock(format: u8, value: &[u8]) -> Option<WatchedValue> {
    const SUBJECT: &str = "a lock";
    let mut r = Reader::new(value);
    Some(match format {
        PLAIN_FORMAT => WatchedValue::Lock(Holder::read(&mut r, SUBJECT).ok()?, None),
        PUBLISHED_FORMAT => WatchedValue::Lock(
            Holder::read(&mut r, SUBJECT).ok()?,
            Some(PublishedValue::read(&mut r, SUBJECT).ok()?),
        ),
        WIDE_FORMAT => WatchedValue::SharedLock(SharedLock {
            permits: r.u32(SUBJECT).ok()?,
            holds: r.varint(SUBJECT).ok()?,
            newest: Option::read(&mut r, SUBJECT).ok()?,
        }),
        _ => return None,
    })
}

impl Machine {
    /// The lowest revision from which native primitives can be watched, except for the frequently
    /// changing kinds (`WatchMode::Busy`).
    pub fn native_floor(&self) -> Revision {
        self.ring.floor()
    }

    /// A page of the records of a span, after the key `after`. Also returns where the next page
    /// begins, if there may be one. Objects come first, then locks, then sessions.
    pub fn native_slice(
        &self,
        span: &Span,
        after: Option<&Key>,
        max: usize,
    ) -> (Vec<Record>, Option<Key>) {
        // The kind of `after` says in which of the three tables the previous page has ended.
        let phase = after.and_then(|key| kind_of(key.as_bytes()));
        let mut page: Vec<Record> = Vec::new();

        if !matches!(phase, Some(SESSIONS | LOCKS)) {
            page.extend(self.watched_objects(span, after).take(max));
        }
        if phase != Some(SESSIONS) && page.len() < max {
            let after = after.filter(|_| phase == Some(LOCKS));
            page.extend(self.watched_locks(span, after, max - page.len()));
        }
        if page.len() < max {
            let after = after.filter(|_| phase == Some(SESSIONS));
            page.extend(self.watched_sessions(span, after).take(max - page.len()));
        }

        let is_full = page.len() == max;
        let next = page.last().filter(|_| is_full).map(|last| Key::from_bytes(last.key()));
        (page, next)
    }

    fn watched_objects<'a>(
        &'a self,
        span: &'a Span,
        after: Option<&Key>,
    ) -> impl Iterator<Item = Record> + 'a {
        let from = match after {
            Some(after) => Bound::Excluded(ObjectKey::from_native(after.as_bytes())),
            None => Bound::Included(ObjectKey::from_native(span.start.as_bytes())),
        };
        let names_kind = kind_of(span.start.as_bytes()).is_some();
        let within = self.objects.table.range((from, Bound::Unbounded));
        within
            .take_while(|(key, _)| is_below_end(span, key.as_bytes()))
            .filter(move |(key, _)| is_watched(key.kind()) && (names_kind || !is_busy(key.kind())))
            .map(|(key, object)| objects::record(key, Some(object), Revision(0), 0))
    }

    fn watched_locks(&self, span: &Span, after: Option<&Key>, max: usize) -> Vec<Record> {
        let Some(prefix) = names_of(span, LOCKS) else { return Vec::new() };
        let from = after.map_or(Bound::Unbounded, |after| {
            Bound::Excluded(&after.as_bytes()[Key::PREFIX + 1..])
        });
        let locks =
            self.locks.list(Key::namespace_of(span.start.as_bytes()), prefix, from).take(max);
        // If the span is a single name, only the first lock can match.
        let within = locks.filter(|key| span.contains(key.native_key().as_bytes()));
        let record = |key: &ObjectKey| match self.locks.get(key)? {
            Lock::Plain(plain) => Some(plain.record(key)),
            Lock::Wide(wide) => Some(wide.record(key, Revision(0), 0)),
        };
        within.filter_map(record).collect()
    }

    fn watched_sessions<'a>(
        &'a self,
        span: &'a Span,
        after: Option<&Key>,
    ) -> impl Iterator<Item = Record> + 'a {
        let first = match (after, names_of(span, SESSIONS)) {
            (_, None) => SessionId(u64::MAX),
            (Some(after), _) => session_of(after.as_bytes()),
            // Start just before the requested session id, so that no scan is needed.
            (None, Some(id)) => SessionId(number_of(id).saturating_sub(1)),
        };
        let is_one = span.end.is_none();
        let sessions = self.sessions.after(first).take(if is_one { 1 } else { usize::MAX });
        // Watchers do not see etcd's leases.
        sessions
            .filter(|(_, session)| {
                session.is_native() && span.contains(session.native_key().as_bytes())
            })
            .map(|(_, session)| session.record())
    }
}

fn session_of(key: &[u8]) -> SessionId {
    SessionId(number_of(key.get(Key::PREFIX + 1..).unwrap_or_default()))
}

fn number_of(id: &[u8]) -> u64 {
    id.try_into().map_or(0, u64::from_be_bytes)
}

fn is_below_end(span: &Span, key: &[u8]) -> bool {
    match &span.end {
        None => key == span.start.as_bytes(),
        Some(end) => key < end.as_bytes(),
    }
}

/// The name prefix that a watched span selects for one object kind. `None` if the span excludes
/// that kind.
fn names_of(span: &Span, kind: u8) -> Option<&[u8]> {
    match span.start.as_bytes().get(Key::PREFIX..) {
        Some([first, name @ ..]) if *first == kind => Some(name),
        // The span covers all kinds in the namespace, so every name matches.
        Some([]) => Some(b""),
        _ => None,
    }
}
