//! Pools, and the holds on their units.

use super::{HOLD_BYTES, HoldState, ObjectKey, POOL_BYTES, Tracked, WorkKey};
use crate::entry::coded::coded_struct;
use crate::types::*;

coded_struct! {
    #[derive(Copy, Eq)]
    pub struct Pool as "a pool" {
        pub capacity: u64,
        /// The number of the pool's units that are reserved by unconfirmed holds.
        pub held: u64,
        pub confirmed: u64,
        /// The id of the pool's newest hold.
        pub granted: u64,
        /// The revision that created the pool.
        pub created: Revision,
    }
    since version 2 {
        /// How long the key of a sale is kept. Zero stands for the default.
        pub key_retention_ms: u64,
    }
    since version 3 {
        /// At least this many confirmed units belong to no listed sale: see `rules/sales.rs`.
        pub unlisted: u64,
        /// The revision of the newest return.
        pub returned_at: Revision,
    }
}

coded_struct! {
    /// A hold on some units of a pool. After the hold ends, it is kept for a while as a record of
    /// the outcome.
    pub struct Hold as "a hold" {
        pub token: Revision,
        pub quantity: u64,
        /// The session that the hold ends with. Zero if there is none.
        pub session: SessionId,
        pub owner: Box<str>,
        pub since: LogTime,
        pub state: HoldState,
        /// When the hold expires or, if it has already ended, when its record is removed.
        pub until: LogTime,
        pub(crate) key: Option<Box<WorkKey>>,
    }
}

impl Hold {
    /// The idempotency key, while the units are held.
    pub(crate) fn open_key(&self) -> Option<&WorkKey> {
        self.key.as_deref().filter(|_| self.state == HoldState::Held)
    }
}

impl Tracked for Pool {
    fn bytes(&self) -> u64 {
        POOL_BYTES
    }
}

/// The name of a hold: the pool, a zero byte, and its number.
pub(crate) fn hold_name(pool: &str, id: u64) -> Vec<u8> {
    [pool.as_bytes(), &[0], &id.to_be_bytes()].concat()
}

pub(crate) fn hold_number(key: &ObjectKey) -> u64 {
    key.name().last_chunk().map_or(0, |id| u64::from_be_bytes(*id))
}

pub(crate) fn pool_of(hold: &ObjectKey) -> ObjectKey {
    let name = hold.name();
    ObjectKey::of::<Pool>(hold.namespace(), &name[..name.len().saturating_sub(1 + 8)])
}

/// The human-readable name of a hold: `pool/id`.
pub(crate) fn hold_path(hold: &ObjectKey) -> Vec<u8> {
    [pool_of(hold).name(), b"/", hold_number(hold).to_string().as_bytes()].concat()
}

impl Tracked for Hold {
    fn bytes(&self) -> u64 {
        HOLD_BYTES
            + self.owner.len() as u64
            + self.key.as_ref().map_or(0, |key| key.bytes(self.open_key().is_some()))
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }

    fn session(&self) -> Option<SessionId> {
        let is_named = self.state == HoldState::Held && self.session != SessionId(0);
        is_named.then_some(self.session)
    }
}
