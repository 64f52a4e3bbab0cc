//! The sizes, deadlines and sessions of Consul's objects. `entry/consul.rs` has their fields.

use super::{
    CATALOG_CHECK_BYTES, CATALOG_NODE_BYTES, CATALOG_SERVICE_BYTES, CONSUL_EVENT_BYTES,
    CONSUL_KEY_BYTES, CONSUL_SESSION_BYTES, DropRank, INDEXED_BYTES, OBJECT_BYTES,
    STATUS_TEXT_BYTES, Tracked,
};
use crate::entry::codec;
use crate::entry::coded::{Coded, encoded};
use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, ConsulKey, ConsulSession, Event, LockDelay,
    TableIndex,
};
use crate::types::*;

/// The accounted memory of an object that consists of short strings.
fn bytes_of_texts<T: Coded>(object: &T) -> u64 {
    2 * encoded(object).len() as u64
}

impl Tracked for ConsulKey {
    fn bytes(&self) -> u64 {
        let lock_delay =
            self.holder.map_or(0, |_| OBJECT_BYTES + INDEXED_BYTES + 16 + self.key.len() as u64);
        // A tombstone is in two indexes.
        let tombstone = if self.is_deleted || (self.holder.is_none() && self.until.is_none()) {
            0
        } else {
            INDEXED_BYTES
        };
        CONSUL_KEY_BYTES + (16 + self.key.len() + self.value.len()) as u64 + lock_delay + tombstone
    }

    fn due_age(&self) -> Option<Age> {
        self.until
    }

    fn session(&self) -> Option<SessionId> {
        self.holder.map(|holder| holder.session())
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        self.is_deleted.then_some((DropRank::Record, LogTime(0)))
    }

    /// The value is copied from the log entry, so only its length is hashed.
    fn digest(&self) -> Option<u64> {
        let holder = self.session().map_or(0, |id| id.0);
        let until = self.until.map_or(0, |age| age.0);
        let words = [self.flags, self.lock_index, holder, self.created.0, self.modified.0, until];
        Some(words.into_iter().fold(self.value.len() as u64, codec::mix))
    }
}

impl Tracked for LockDelay {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}

impl Tracked for ConsulSession {
    fn bytes(&self) -> u64 {
        CONSUL_SESSION_BYTES + bytes_of_texts(self) + INDEXED_BYTES * self.checks.len() as u64
    }

    fn session(&self) -> Option<SessionId> {
        Some(self.id.session())
    }
}

impl Tracked for CatalogNode {
    fn bytes(&self) -> u64 {
        CATALOG_NODE_BYTES + bytes_of_texts(self)
    }

    fn deadline(&self) -> Option<LogTime> {
        self.remove_at
    }

    fn session(&self) -> Option<SessionId> {
        self.agent.as_ref().filter(|_| self.is_attached).map(|agent| agent.session.session())
    }
}

impl Tracked for CatalogService {
    fn bytes(&self) -> u64 {
        CATALOG_SERVICE_BYTES + bytes_of_texts(self)
    }
}

impl Tracked for CatalogCheck {
    fn bytes(&self) -> u64 {
        // An expired TTL puts a sentence before the newest output, and stores the result twice.
        let published = self.result.output.len();
        let newest = self.newest_output.len();
        let expired = if self.heartbeat_deadline.is_some() {
            newest + STATUS_TEXT_BYTES
        } else {
            STATUS_TEXT_BYTES
        };
        CATALOG_CHECK_BYTES
            + bytes_of_texts(self)
            + 2 * (2 * expired).saturating_sub(published + newest) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.heartbeat_deadline.map(|(until, _)| until).into_iter().chain(self.remove_at).min()
    }
}

impl Tracked for Event {
    fn bytes(&self) -> u64 {
        CONSUL_EVENT_BYTES + bytes_of_texts(self)
    }
}

impl Tracked for TableIndex {}
