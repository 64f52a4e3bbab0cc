//! The object table, which stores the state of all primitives except sessions and locks, by kind,
//! namespace and name. The kinds are declared in `schema/`.
//!
//! The table does what every primitive needs, so that a primitive has only its own rules. It undoes
//! a refused transaction, is written to snapshots in slices, keeps a checksum, counts memory, and
//! finds the objects whose deadline has passed or whose session has ended. Each kind declares what
//! it uses in `Tracked`. A table for each primitive would repeat all of this, and a table of
//! untyped bytes would cost the rules their types. Sessions and locks have their own tables,
//! because everything depends on them and they change most often.
//!
//! All indexes are derived from the table. A kind has an index of its own only where the order of
//! names is not enough, such as for ready jobs. `set` returns the old object, so that a refused
//! transaction can put it back.
//!
//! Each passed deadline is handled in a commit of its own, so it gets its own token and can be
//! undone separately. One log entry handles a limited number, so they never block the cluster.

use crate::entry::codec::{self, DecodeError, Reader};
use crate::entry::coded::{Coded, decode_all, encoded};
use crate::entry::record::{Meta, Record};
use crate::tables::counts::{ByNamespace, CountBy, subtract};
use crate::tables::indexes::Indexes;
use crate::tables::schema::{
    DropRank, INDEXED_BYTES, Job, LockEvent, LockEvents, OBJECT_BYTES, Object, ObjectKey, Stored,
    Tracked, is_signal,
};
use crate::tables::snapmap::SnapMap;
use crate::tables::visits::Set;
use crate::types::*;
use std::ops::Bound;
use std::sync::Arc;

/// The format version of a stored object.
const OBJECT_FORMAT: u8 = 1;

impl Object {
    /// Decodes an object from the record that its watchers receive.
    pub fn from_record(value: &[u8]) -> Option<Self> {
        decode_all(value, OBJECT_FORMAT, "an object").ok()
    }
}

/// Encodes the object as the record that its watchers receive.
pub(crate) fn record(key: &ObjectKey, object: Option<&Object>, at: Revision, index: u32) -> Record {
    let meta = Meta { tombstone: object.is_none(), mod_revision: at, index, ..Meta::default() };
    let mut value = Vec::new();
    if let Some(object) = object.filter(|_| !is_signal(key.kind())) {
        value.push(OBJECT_FORMAT);
        object.for_watchers().write(&mut value);
    }
    Record::new(key.as_bytes(), meta, b"", &value)
}

/// The object table with its indexes.
#[derive(Default)]
pub(crate) struct Objects {
    pub(crate) table: SnapMap<ObjectKey, Object>,
    /// The timers of jobs are apart, because they stop while new work is held back.
    pub(crate) job_timers: Timers,
    pub(crate) other_timers: Timers,
    by_session: Set<(SessionId, ObjectKey)>,
    session_counts: CountBy<SessionId>,
    droppable: Set<((NamespaceId, DropRank, LogTime), ObjectKey)>,
    pub(crate) indexes: Indexes,
    pub(crate) bytes: ByNamespace,
    /// The same bytes as in `bytes`, by the letter of the kind.
    kind_bytes: KindBytes,
}

/// The objects that have a deadline, on each of the three clocks.
#[derive(Default)]
pub(crate) struct Timers {
    deadlines: Set<(LogTime, ObjectKey)>,
    ages: Set<(Age, ObjectKey)>,
    times: Set<(WallTime, ObjectKey)>,
}

/// Several [`Timers`], read as one.
#[derive(Clone, Copy)]
pub(crate) struct RunningTimers<'a>(pub(crate) [Option<&'a Timers>; 2]);

impl<'a> RunningTimers<'a> {
    fn first<T: Ord>(
        self,
        clock: fn(&Timers) -> &Set<(T, ObjectKey)>,
    ) -> Option<&'a (T, ObjectKey)> {
        self.0.into_iter().flatten().filter_map(|timers| clock(timers).first()).min()
    }

    pub(crate) fn next_deadline(self) -> Option<LogTime> {
        self.first(|timers| &timers.deadlines).map(|(deadline, _)| *deadline)
    }

    pub(crate) fn next_age(self) -> Option<Age> {
        self.first(|timers| &timers.ages).map(|(age, _)| *age)
    }

    pub(crate) fn next_time(self) -> Option<WallTime> {
        self.first(|timers| &timers.times).map(|(time, _)| *time)
    }

    /// The first object whose deadline has passed.
    pub(crate) fn first_due(self, now: LogTime, age: Age, wall: WallTime) -> Option<ObjectKey> {
        fn due<T: Ord>(first: Option<&(T, ObjectKey)>, now: T) -> Option<ObjectKey> {
            first.filter(|(at, _)| *at <= now).map(|(_, key)| key.clone())
        }
        due(self.first(|timers| &timers.deadlines), now)
            .or_else(|| due(self.first(|timers| &timers.ages), age))
            .or_else(|| due(self.first(|timers| &timers.times), wall))
    }
}

struct KindBytes([u64; 128]);

impl Default for KindBytes {
    fn default() -> Self {
        Self([0; 128])
    }
}

impl Objects {
    pub(crate) fn get<T: Stored>(&self, key: &ObjectKey) -> Option<&T> {
        T::of(self.table.get(key)?)
    }

    pub(crate) fn shared<T: Stored>(&self, key: &ObjectKey) -> Option<&Arc<T>> {
        T::shared(self.table.get(key)?)
    }

    pub(crate) fn any(&self, key: &ObjectKey) -> Option<&Object> {
        self.table.get(key)
    }

    /// Puts, replaces or removes an object. Returns the old one; putting it back undoes the change.
    pub(crate) fn set(&mut self, key: &ObjectKey, new: Option<Object>) -> Option<Object> {
        let namespace = key.namespace();
        let is_job = key.kind() == Job::KIND;
        let drop_order = |object: &Object| {
            object.tracked().droppable().map(|(rank, since)| (namespace, rank, since))
        };

        if let Some(new) = &new {
            self.account(key, bytes(key, new), 0);
            // Reuse the table's copy of the key, so that the indexes share its allocation.
            let key = || self.table.key(key).unwrap_or(key).clone();
            let tracked = new.tracked();
            let timers = if is_job { &mut self.job_timers } else { &mut self.other_timers };
            timers.deadlines.extend(tracked.deadline().map(|deadline| (deadline, key())));
            timers.ages.extend(tracked.due_age().map(|age| (age, key())));
            timers.times.extend(tracked.due_time().map(|time| (time, key())));
            self.droppable.extend(drop_order(new).map(|order| (order, key())));
        }

        let old = self.table.set(key.clone(), new.clone());

        // An index entry that both versions share must stay.
        if let Some(old) = &old {
            self.account(key, 0, bytes(key, old));
            let new = new.as_ref();
            let before = old.tracked();
            let after = new.map(Object::tracked);
            let timers = if is_job { &mut self.job_timers } else { &mut self.other_timers };
            forget(
                &mut timers.deadlines,
                key,
                before.deadline(),
                after.and_then(Tracked::deadline),
            );
            forget(&mut timers.ages, key, before.due_age(), after.and_then(Tracked::due_age));
            forget(&mut timers.times, key, before.due_time(), after.and_then(Tracked::due_time));
            forget(&mut self.droppable, key, drop_order(old), new.and_then(drop_order));
        }

        self.index_session(key, old.as_ref(), new.as_ref());
        self.indexes.update(key, old.as_ref(), new.as_ref());
        old
    }

    /// Appends an event to a lock's event list in place, which changes neither deadline nor
    /// session. Fails, and returns the event, if the lock has no event list yet.
    pub(crate) fn push_lock_event(
        &mut self,
        key: &ObjectKey,
        event: LockEvent,
    ) -> Result<Option<LockEvent>, LockEvent> {
        let Some(events) = self.table.get_mut(key).and_then(lock_events_mut) else {
            return Err(event);
        };
        let (removed, more, less) = events.push(event);
        self.account_lock_events(key, more, less);
        Ok(removed)
    }

    /// Undoes `push_lock_event`.
    pub(crate) fn pop_lock_event(&mut self, key: &ObjectKey, removed: Option<LockEvent>) {
        let Some(events) = self.table.get_mut(key).and_then(lock_events_mut) else { return };
        let (more, less) = events.pop(removed);
        self.account_lock_events(key, more, less);
    }

    fn account(&mut self, key: &ObjectKey, more: u64, less: u64) {
        self.bytes.add(key.namespace(), more);
        self.bytes.remove(key.namespace(), less);
        let of_kind = &mut self.kind_bytes.0[usize::from(key.kind())];
        *of_kind += more;
        subtract(of_kind, less);
    }

    /// The accounted memory of all objects of these kinds.
    pub(crate) fn bytes_of_kinds(&self, kinds: &[u8]) -> u64 {
        kinds.iter().map(|kind| self.kind_bytes.0[usize::from(*kind)]).sum()
    }

    fn account_lock_events(&mut self, key: &ObjectKey, more: u64, less: u64) {
        self.account(key, more, less);
        self.indexes.lock_events.account(key.namespace(), more, less);
    }

    fn index_session(&mut self, key: &ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        let session = |object: &Object| object.tracked().session();
        let old = old.and_then(session);
        let new = new.and_then(session);
        if old == new {
            return;
        }

        if let Some(session) = old {
            assert!(
                self.by_session.remove(&(session, key.clone())),
                "{key:?} did not belong to session {session}"
            );
            self.session_counts.remove(&session, 1);
        }
        if let Some(session) = new {
            self.by_session.insert((session, key.clone()));
            self.session_counts.add(session, 1);
        }
    }

    pub(crate) fn of_session(&self, session: SessionId) -> Vec<ObjectKey> {
        let from = (session, ObjectKey::first());
        self.by_session
            .range(from..)
            .take_while(|(s, _)| *s == session)
            .map(|(_, key)| key.clone())
            .collect()
    }

    /// The number of objects that count towards a session's limit.
    pub(crate) fn session_count(&self, session: SessionId) -> u64 {
        self.session_counts.get(&session)
    }

    /// Lists the objects of one kind whose names begin with `prefix`, in name order, starting at
    /// the given name.
    pub(crate) fn list<'a, 'p, T: Stored + 'a>(
        &'a self,
        namespace: NamespaceId,
        prefix: &'p [u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a T)> + use<'a, 'p, T> {
        self.list_shared::<T>(namespace, prefix, from).map(|(key, object)| (key, &**object))
    }

    /// Like [`Self::list`], but yields `Arc`s, for readers that keep the objects.
    pub(crate) fn list_shared<'a, 'p, T: Stored + 'a>(
        &'a self,
        namespace: NamespaceId,
        prefix: &'p [u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<T>)> + use<'a, 'p, T> {
        let all = self
            .table
            .range((ObjectKey::start(T::KIND, namespace, prefix, from), Bound::Unbounded));
        let ours = all.take_while(move |(key, _)| key.is_among(T::KIND, namespace, prefix));
        ours.filter_map(|(key, object)| Some((key, T::shared(object)?)))
    }

    /// The namespace's first object of this `DropRank` (eviction class) that can be evicted, at
    /// least in part, to free memory.
    pub(crate) fn first_droppable(
        &self,
        namespace: NamespaceId,
        rank: DropRank,
        now: LogTime,
    ) -> Option<&ObjectKey> {
        let first = (namespace, rank, LogTime(0));
        let from = (first, ObjectKey::first());
        let found = self.droppable.range(from..).next()?;
        ((first..=(namespace, rank, now)).contains(&found.0)).then_some(&found.1)
    }
}

/// Removes an object's old entry from a time index, if the indexed time has changed.
fn forget<T: Ord>(
    times: &mut Set<(T, ObjectKey)>,
    key: &ObjectKey,
    old: Option<T>,
    new: Option<T>,
) {
    if let Some(old) = old.filter(|old| new.as_ref() != Some(old)) {
        assert!(times.remove(&(old, key.clone())), "{key:?} was not in an index");
    }
}

fn lock_events_mut(object: &mut Object) -> Option<&mut LockEvents> {
    match object {
        Object::LockEvents(events) => Some(Arc::make_mut(events)),
        _ => None,
    }
}

/// The accounted memory of an object.
pub(crate) fn bytes(key: &ObjectKey, object: &Object) -> u64 {
    let it = object.tracked();
    let times = [
        it.deadline().is_some(),
        it.due_age().is_some(),
        it.due_time().is_some(),
        it.droppable().is_some(),
    ];
    let indexed = times.map(u64::from).iter().sum::<u64>() + u64::from(it.session().is_some());
    OBJECT_BYTES + key.as_bytes().len() as u64 + it.bytes() + indexed * INDEXED_BYTES
}

/// The values that are added to the running checksum for a changed object.
pub(crate) fn checksum_parts(key: &ObjectKey, object: Option<&Object>) -> [u64; 2] {
    let digest = |object: &Object| {
        // Skip the encoding's first byte, the kind number, because the key already contains the
        // kind.
        let digest =
            object.tracked().digest().unwrap_or_else(|| codec::fold(0, &encoded(object)[1..]));
        digest.max(1)
    };
    [codec::fold(0, key.as_bytes()), object.map_or(0, digest)]
}

/// Appends an object in the format of snapshots.
pub(crate) fn write(b: &mut Vec<u8>, key: &ObjectKey, object: &Object) {
    b.push(OBJECT_FORMAT);
    key.write(b);
    object.write(b);
}

pub(crate) fn read(r: &mut Reader<'_>) -> Result<(ObjectKey, Object), DecodeError> {
    const SUBJECT: &str = "an object";
    r.format(OBJECT_FORMAT, SUBJECT)?;
    let key = ObjectKey::read(r, SUBJECT)?;
    let object = Object::read(r, SUBJECT)?;
    if key.kind() != object.kind() {
        return Err(DecodeError::Malformed { subject: SUBJECT });
    }
    Ok((key, object))
}
