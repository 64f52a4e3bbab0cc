//! The recent events of each lock.

use std::collections::VecDeque;

use super::{DropRank, Tracked};
use crate::entry::codec;
use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::reply::Holder;
use crate::types::*;

coded_enum! {
    /// The kind of an event in a lock's history.
    #[derive(Copy, Eq)]
    pub enum LockEventKind as "a kind of lock event" {
        Granted = 1,
        Released = 2,
        /// The session of the holder ended.
        Lost = 3,
        /// An operator released the lock.
        ForceReleased = 4,
        /// A wait reached its deadline.
        TimedOut = 5,
        /// A wait was cancelled.
        Cancelled = 6,
        /// A wait was ended to break a deadlock.
        Deadlock = 7,
        /// The lock delay has ended, so the lock can be granted again.
        DelayOver = 8,
        /// The number of permits has changed.
        Resized = 9,
    }
}

coded_struct! {
    /// One event in a lock's history.
    pub struct LockEvent as "a lock event" {
        pub kind: LockEventKind,
        pub at: LogTime,
        /// The token of the grant, or the newest revision if there was no grant.
        pub token: Revision,
        pub session: SessionId,
        /// The owner id of the holder or waiter. Empty if its session acts as the owner.
        pub owner: Box<[u8]>,
        /// How long the lock was held or waited for.
        pub after_ms: u64,
        /// For an operator's action: the operator and the reason.
        pub detail: Box<str>,
        /// The time of day, for display. `at` is log time, which excludes time without a leader.
        pub(crate) wall: WallTime,
        /// The host, command and user of the session. `None` if they are unknown.
        pub(crate) actor: Option<Box<Actor>>,
    }
}

coded_struct! {
    /// The host, command and user of a session. Events keep a copy, because they are read after the
    /// session has ended.
    pub(crate) struct Actor as "an actor" {
        pub(crate) host: Box<str>,
        pub(crate) command: Box<str>,
        pub(crate) user: Box<str>,
    }
}

/// How many events a lock keeps.
const LOCK_EVENTS_MAX: usize = 128;
/// The time for which an event is kept.
pub(crate) const LOCK_EVENTS_KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// The accounted size of a lock event, excluding its strings.
const EVENT_BYTES: usize = 96;
/// The accounted size of a lock event's `Actor`, excluding its strings.
const ACTOR_BYTES: usize = 96;

coded_struct! {
    /// The newest events of one lock.
    pub struct LockEvents as "lock events" {
        /// When to check whether the events have expired.
        pub(crate) check_at: LogTime,
        /// The lock's events, oldest first.
        pub(crate) events: VecDeque<LockEvent>,
    }
}

impl LockEvent {
    /// Creates an event for a lock holder or waiter. `wall` and `actor` are filled in when the
    /// event is stored.
    pub(crate) fn of(kind: LockEventKind, holder: &Holder, at: LogTime) -> Self {
        Self {
            kind,
            at,
            token: holder.token,
            session: holder.session,
            owner: holder.owner.clone(),
            after_ms: at.0.saturating_sub(holder.since.0),
            detail: "".into(),
            wall: WallTime(0),
            actor: None,
        }
    }

    fn bytes(&self) -> u64 {
        let actor = self.actor.as_ref().map_or(0, |actor| {
            ACTOR_BYTES + actor.host.len() + actor.command.len() + actor.user.len()
        });
        (EVENT_BYTES + self.owner.len() + self.detail.len() + actor) as u64
    }
}

impl LockEvents {
    /// The events that have not expired, oldest first.
    pub fn recent(&self, now: LogTime) -> impl DoubleEndedIterator<Item = &LockEvent> {
        self.events.iter().filter(move |event| event.at.plus(LOCK_EVENTS_KEPT_MS) > now)
    }

    pub(crate) fn keep_until(&self) -> LogTime {
        self.events.back().map_or(LogTime(0), |event| event.at.plus(LOCK_EVENTS_KEPT_MS))
    }

    /// A copy of the event list with another time for its expiry check.
    pub(crate) fn with_check_at(&self, check_at: LogTime) -> Self {
        Self { check_at, events: self.events.clone() }
    }

    /// Adds an event. Returns the event that it replaced, and the bytes added and removed.
    pub(crate) fn push(&mut self, event: LockEvent) -> (Option<LockEvent>, u64, u64) {
        let removed =
            if self.events.len() < LOCK_EVENTS_MAX { None } else { self.events.pop_front() };
        let bytes = (event.bytes(), removed.as_ref().map_or(0, LockEvent::bytes));
        self.events.push_back(event);
        (removed, bytes.0, bytes.1)
    }

    /// Undoes [`Self::push`]. Returns the bytes added and removed.
    pub(crate) fn pop(&mut self, removed: Option<LockEvent>) -> (u64, u64) {
        let bytes = (
            removed.as_ref().map_or(0, LockEvent::bytes),
            self.events.back().map_or(0, LockEvent::bytes),
        );
        self.events.pop_back();
        if let Some(removed) = removed {
            self.events.push_front(removed);
        }
        bytes
    }
}

impl Tracked for LockEvents {
    fn bytes(&self) -> u64 {
        self.events.iter().map(LockEvent::bytes).sum()
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.check_at)
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        Some((DropRank::Record, LogTime(self.check_at.0.saturating_sub(LOCK_EVENTS_KEPT_MS))))
    }

    fn digest(&self) -> Option<u64> {
        Some(codec::mix(self.check_at.0, self.events.len() as u64))
    }
}
