//! The recent events of each lock, so that operators can find out after an incident who held it.
//!
//! The commit that causes an event also stores it. A lock keeps its newest 128 events for seven
//! days of log time, even after it is free.
//!
//! All events together are limited to [`BYTES_MAX`]. Beyond that, events are dropped from the
//! namespace that has the most, starting with locks that have no recent events. So a program that
//! uses a new name for each lock can neither fill the memory nor evict the events of other
//! namespaces.
//!
//! Adding an event is cheap: it changes no index except the byte count. The deadline for expiring a
//! lock's events is only recomputed when it is reached.

use std::collections::VecDeque;

use crate::commit::Commit;
use crate::tables::locks::lock_key;
use crate::tables::memory::Tier;
use crate::tables::schema::{Actor, LOCK_EVENTS_KEPT_MS, LockEvent, LockEvents, ObjectKey, Stored};
use crate::types::SessionId;

/// The memory limit for the events of all locks together.
const BYTES_MAX: u64 = 16 << 20;
/// When lock events are evicted: how many locks may be spared because they have recent events.
const SKIPPED_MAX: usize = 4;
/// When memory is short: how long the events of a held lock are spared from eviction.
const SKIP_MS: u64 = 10 * 60_000;
/// The byte limit for each string that describes the client in a lock event.
const ACTOR_TEXT_BYTES: usize = 128;

impl Commit<'_> {
    /// Stores an event of a lock, unless memory is short: most events cannot be refused.
    pub(crate) fn lock_event(&mut self, lock: &ObjectKey, event: LockEvent) {
        if !self.m.has_capacity(lock.namespace(), Tier::Growth, 0) {
            return;
        }
        let key = lock.sibling::<LockEvents>();
        let event = LockEvent { wall: self.m.wall, actor: self.actor(event.session), ..event };
        if let Err(event) = self.push_lock_event(&key, event) {
            let check_at = event.at.plus(LOCK_EVENTS_KEPT_MS);
            let first = LockEvents { check_at, events: VecDeque::from([event]) };
            self.set_object_silently(&key, Some(first.into_object()));
        }
        self.forget_old_lock_events(&key);
    }

    /// Describes the client behind a session. A client can claim any `user` in its metadata, so the
    /// authenticated user takes precedence.
    pub(crate) fn actor(&self, session: SessionId) -> Option<Box<Actor>> {
        let attrs = &self.m.sessions.get(session)?.attrs;
        let metadata = |name: &str| {
            attrs.create.metadata.iter().find(|(key, _)| **key == *name).map(|(_, it)| &**it)
        };
        let user =
            if attrs.principal.is_empty() { metadata("user") } else { Some(&*attrs.principal) };
        let texts = [metadata("host"), metadata("command").or(Some(&attrs.create.name)), user];
        let texts = texts.map(Option::unwrap_or_default);
        if texts == [""; 3] {
            return None;
        }
        let [host, command, user] =
            texts.map(|text| text[..text.floor_char_boundary(ACTOR_TEXT_BYTES)].into());
        Some(Box::new(Actor { host, command, user }))
    }

    /// Checks whether the events of a lock have expired.
    pub(crate) fn lock_events_due(&mut self, key: &ObjectKey) {
        let Some(events) = self.object::<LockEvents>(key) else { return };
        let keep_until = events.keep_until();
        let later =
            (keep_until > self.m.stamp).then(|| events.with_check_at(keep_until).into_object());
        self.set_object_silently(key, later);
    }

    /// Evicts a lock's event history. If the lock is held, keeps the history and exempts it from
    /// eviction for a while.
    pub(crate) fn drop_lock_events(&mut self, key: &ObjectKey) {
        let is_held = self.m.locks.get(&lock_key(key.namespace(), key.name())).is_some();
        let skipped_until = self.m.stamp.plus(LOCK_EVENTS_KEPT_MS + SKIP_MS);
        let later = self.object::<LockEvents>(key).filter(|_| is_held);
        let later = later.map(|events| events.with_check_at(skipped_until).into_object());
        self.set_object_silently(key, later);
    }

    fn forget_old_lock_events(&mut self, newest: &ObjectKey) {
        let mut skipped = 0;
        while self.m.objects.indexes.lock_events.bytes() > BYTES_MAX {
            let oldest = self.m.objects.indexes.lock_events.first();
            let Some(key) = oldest.cloned().filter(|key| key != newest) else { return };
            let Some(events) = self.object::<LockEvents>(&key) else { return };
            let keep_until = events.keep_until();
            if keep_until > events.check_at && skipped < SKIPPED_MAX {
                skipped += 1;
                let later = events.with_check_at(keep_until);
                self.set_object_silently(&key, Some(later.into_object()));
                continue;
            }
            self.set_object_silently(&key, None);
        }
    }
}
