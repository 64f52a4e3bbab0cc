//! The lock table: the holders of each lock, and the locks that are in a lock delay.
//!
//! A lock is only in the table while it is held or in a lock delay. A free lock needs no record:
//! the next token is a revision, so it is larger than all earlier ones. As a consequence, an error
//! about a free lock cannot name the newest token.
//!
//! Most locks have one exclusive holder without options. They are stored as [`Lock::Plain`], which
//! is small. All others are [`Lock::Wide`]. Its holds are changed one by one, so each reader costs
//! the same, even if there are thousands. The rules are in `rules/locks`.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::entry::codec::Write as _;
use crate::entry::codec::{self, DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::format0::absent;
use crate::entry::record::{Meta, Record};
use crate::entry::reply::Holder;
use crate::tables::counts::{ByNamespace, CountBy, subtract};
use crate::tables::schema::{LOCKS, ObjectKey};
use crate::tables::snapmap::SnapMap;
use crate::tables::visits::{Map, Set};
use crate::types::*;

/// The largest number of permits of a lock.
pub const PERMITS_MAX: u32 = 10_000;

coded_struct! {
    /// A share of a semaphore lock: `count` of its `of` permits.
    #[derive(Copy, Eq)]
    pub struct Permits as "permits" {
        pub count: u32,
        /// The number of permits that the lock has. The first acquire sets it.
        pub of: u32,
    }
}

coded_enum! {
    /// The mode in which a lock is held or requested.
    #[derive(Copy, Eq)]
    pub enum HoldMode as "a lock mode" {
        /// A single holder, with no other holders at the same time.
        Exclusive = 1,
        /// A read lock, shared with other readers.
        Shared = 2,
        /// A semaphore, shared with other holders while permits are available.
        Permits(Permits) = 3,
    }
}

/// A lock as callers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    pub name: Box<[u8]>,
    /// The oldest holder.
    pub holder: Option<Holder>,
    /// The newest fencing token of the lock, which belongs to its newest holder.
    pub newest: Revision,
    /// The lock's holds, oldest first and at most a thousand. Includes ended holds that are still
    /// in their lock delay.
    pub holds: Vec<HoldInfo>,
    pub hold_count: u64,
    /// The semaphore's total number of permits. Zero if the lock is not a semaphore.
    pub permits: u32,
    pub permits_free: u32,
    /// The waiters in the order in which they will be served, up to the limit that the caller
    /// requested.
    pub waiters: Vec<WaiterInfo>,
    pub waiter_count: u64,
}

/// One holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldInfo {
    pub holder: Holder,
    pub mode: HoldMode,
    /// The slot numbers of the holder's permits; each permit of a semaphore has one.
    pub slots: Vec<u32>,
    /// How often the owner must release the lock: the depth of a reentrant hold.
    pub depth: u32,
    pub delay_ms: u64,
    pub min_hold_ms: u64,
    /// The end of the lock delay, if the hold has ended but still blocks the lock.
    pub delay_until: Option<LogTime>,
    pub priority: i64,
    pub published: Option<PublishedValue>,
}

/// One waiter in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterInfo {
    pub session: SessionId,
    /// The waiter's owner id. Empty if its session acts as the owner.
    pub owner: Box<[u8]>,
    pub since: LogTime,
    /// When the wait times out. `None` if it has no time limit.
    pub deadline: Option<LogTime>,
    pub mode: HoldMode,
    pub priority: i64,
}

/// The table key of a lock. The lock's wait queue has the same key.
pub(crate) fn lock_key(namespace: NamespaceId, name: &[u8]) -> ObjectKey {
    ObjectKey::new(LOCKS, namespace, name)
}

/// Writes the key in the format of snapshots: namespace (4 bytes, big endian) and name.
pub(crate) fn write_key(b: &mut Vec<u8>, key: &ObjectKey) {
    b.bytes(&[&key.namespace().0.to_be_bytes(), key.name()].concat());
}

pub(crate) fn read_key(r: &mut Reader<'_>) -> Result<ObjectKey, DecodeError> {
    const SUBJECT: &str = "a lock name";
    match r.bytes(SUBJECT)?.split_first_chunk() {
        Some((namespace, name)) if !name.is_empty() => {
            Ok(lock_key(NamespaceId(u32::from_be_bytes(*namespace)), name))
        }
        _ => Err(DecodeError::Malformed { subject: SUBJECT }),
    }
}

/// The identity of a holder or waiter in deadlock detection: its owner id, or its session if it has
/// no owner id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OwnerKey {
    Named(Box<[u8]>),
    Session(SessionId),
}

impl OwnerKey {
    pub(crate) fn new(owner: &[u8], session: SessionId) -> Self {
        if owner.is_empty() { Self::Session(session) } else { Self::Named(owner.into()) }
    }

    pub(crate) fn is(&self, holder: &Holder) -> bool {
        match self {
            Self::Named(name) => *name == holder.owner,
            Self::Session(session) => holder.owner.is_empty() && holder.session == *session,
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        match self {
            Self::Named(name) => owner_digest(NamespaceId::DEFAULT, name, SessionId(0)),
            Self::Session(session) => owner_digest(NamespaceId::DEFAULT, b"", *session),
        }
    }
}

/// A hash that identifies a lock owner: of its owner id, or of its session if it has no owner id.
pub(crate) fn owner_digest(namespace: NamespaceId, owner: &[u8], session: SessionId) -> u64 {
    if owner.is_empty() {
        codec::mix(1, session.0)
    } else {
        codec::fold(u64::from(namespace.0), owner)
    }
}

/// A lock that is held, or in a lock delay.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Lock {
    /// One exclusive holder without options.
    Plain(PlainLock),
    Wide(Box<WideLock>),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PlainLock {
    pub(crate) holder: Holder,
    /// The index of the grant among the changes of its revision.
    pub(crate) index: u32,
}

/// A lock with several holders, permits, delays or other options.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct WideLock {
    pub(crate) shape: LockShape,
    pub(crate) holds: Map<HoldKey, LockHold>,
    // The fields below are derived from `holds`, so that changing one of thousands of holds needs
    // no scan. `free` has the unused permit slots below the highest slot in use.
    free: Set<u32>,
    /// The start of the unused permit slots: this slot and all higher ones are free.
    fresh: u32,
    /// The number of permit slots in use.
    taken: u64,
    pub(crate) live: Set<HoldKey>,
    /// An index of the holds by owner hash.
    owners: Set<(u64, HoldKey)>,
    sessions: Set<(SessionId, HoldKey)>,
    /// An index of the ended holds by the next deadline of their lock delay.
    ends: Set<(LogTime, HoldKey)>,
}

coded_struct! {
    #[derive(Copy, Default)]
    pub(crate) struct LockShape as "a lock" {
        /// The semaphore's total number of permits. Zero if the lock is not a semaphore.
        pub(crate) permits: u32,
    }
}

/// Identifies one hold of a lock: its fencing token, its session, and a number that distinguishes
/// several grants to that session in one commit.
pub(crate) type HoldKey = (Revision, SessionId, u32);
const FIRST_HOLD: HoldKey = (Revision(0), SessionId(0), 0);
const LAST_HOLD: HoldKey = (Revision(u64::MAX), SessionId(u64::MAX), u32::MAX);

coded_struct! {
    /// One hold of a lock, or the delay that follows it.
    pub(crate) struct LockHold as "a hold" {
        pub(crate) holder: Holder,
        pub(crate) mode: HoldMode,
        /// The slot numbers of the hold's semaphore permits, in ascending order.
        pub(crate) slots: Vec<u32>,
        pub(crate) depth: u32,
        /// The lock delay: how long other owners cannot get the lock after this hold was lost.
        pub(crate) delay_ms: u64,
        /// How long the lock stays unavailable after it was granted, even if it is released
        /// earlier.
        pub(crate) min_hold_ms: u64,
        /// The lock delay in progress, if the hold has ended and now only blocks other owners.
        pub(crate) delay: Option<HoldDelay>,
        /// The holder's priority, as its rank in the wait queue (lower is served first). The holder
        /// should yield to a waiter with a lower rank.
        pub(crate) rank: i64,
        pub(crate) published: Option<PublishedValue>,
        /// Whether the holder took the lock as a candidate in an election.
        pub(crate) campaign: bool [absent],
    }
}

coded_struct! {
    /// What the exclusive holder of a lock publishes, such as the address of a leader.
    #[derive(Eq)]
    pub struct PublishedValue as "a published value" {
        pub value: Arc<[u8]>,
        /// The revision that published the value.
        pub at: Revision,
    }
}

coded_struct! {
    #[derive(Copy)]
    pub(crate) struct HoldDelay as "a delay" {
        pub(crate) until: LogTime,
        /// Whether the previous owner can reacquire the lock during the delay.
        pub(crate) may_reacquire: bool,
    }
}

impl LockHold {
    pub(crate) fn is_live(&self) -> bool {
        self.delay.is_none()
    }

    pub(crate) fn owner_key(&self) -> OwnerKey {
        OwnerKey::new(&self.holder.owner, self.holder.session)
    }

    /// When the minimum hold time (`min_hold_ms`) ends. Until then no one else gets the lock.
    pub(crate) fn min_hold_until(&self) -> LogTime {
        self.holder.since.plus(self.min_hold_ms)
    }

    /// The next deadline of an ended hold's lock delay: first the time from which the owner may
    /// reacquire the lock, then the end of the delay.
    fn due_at(&self) -> Option<LogTime> {
        let delay = self.delay?;
        Some(if delay.may_reacquire { delay.until } else { delay.until.min(self.min_hold_until()) })
    }

    /// Whether the hold has ended, belongs to `owner`, and can be reacquired by that owner.
    pub(crate) fn is_reacquirable_by(&self, owner: &OwnerKey) -> bool {
        self.delay.is_some_and(|delay| delay.may_reacquire) && owner.is(&self.holder)
    }

    pub(crate) fn info(&self) -> HoldInfo {
        HoldInfo {
            holder: self.holder.clone(),
            mode: self.mode,
            slots: self.slots.clone(),
            depth: self.depth,
            delay_ms: self.delay_ms,
            min_hold_ms: self.min_hold_ms,
            delay_until: self.delay.map(|delay| delay.until),
            priority: self.rank.saturating_neg(),
            published: self.published.clone(),
        }
    }

    fn bytes(&self) -> u64 {
        let value = self.published.as_ref().map_or(0, |published| published.value.len());
        (HOLD_BYTES + self.holder.owner.len() + value + 16 * self.slots.len()) as u64
    }
}

impl PlainLock {
    /// Converts the holder of a `Lock::Plain` to the `LockHold` that a `Lock::Wide` stores.
    pub(crate) fn hold(&self) -> LockHold {
        LockHold {
            holder: self.holder.clone(),
            mode: HoldMode::Exclusive,
            slots: Vec::new(),
            depth: 1,
            delay_ms: 0,
            min_hold_ms: 0,
            delay: None,
            rank: 0,
            published: None,
            campaign: false,
        }
    }

    /// Encodes the lock as the record that its watchers receive.
    pub(crate) fn record(&self, key: &ObjectKey) -> Record {
        let meta = Meta {
            tombstone: false,
            mod_revision: self.holder.token,
            index: self.index,
            create_revision: self.holder.token,
            version: 1,
            owner: self.holder.session,
        };
        let mut value = vec![PLAIN_FORMAT];
        self.holder.write(&mut value);
        Record::new(key.native_key().as_bytes(), meta, b"", &value)
    }
}

impl WideLock {
    /// Encodes the lock as the record that its watchers receive after a change. An exclusive holder
    /// is encoded as in `Lock::Plain`. For other modes, the record contains the number of permits,
    /// the number of holds (including ended holds in their lock delay), and the newest holder.
    pub(crate) fn record(&self, key: &ObjectKey, at: Revision, index: u32) -> Record {
        let mut meta =
            Meta { mod_revision: at, index, create_revision: at, version: 1, ..Meta::default() };
        let mut value = Vec::new();

        if let Some(exclusive_hold) = self.exclusive_hold() {
            meta.owner = exclusive_hold.holder.session;
            let published = exclusive_hold.published.as_ref();
            value.push(if published.is_some() { PUBLISHED_FORMAT } else { PLAIN_FORMAT });
            exclusive_hold.holder.write(&mut value);
            if let Some(published) = published {
                published.write(&mut value);
            }
        } else {
            value.push(WIDE_FORMAT);
            value.varint(u64::from(self.shape.permits));
            value.varint(self.holds.len() as u64);
            let newest = self.live.last().and_then(|at| self.holds.get(at));
            value.option(newest, |b, hold| hold.holder.write(b));
        }

        Record::new(key.native_key().as_bytes(), meta, b"", &value)
    }

    /// The exclusive holder.
    pub(crate) fn exclusive_hold(&self) -> Option<&LockHold> {
        self.first_live().filter(|hold| hold.mode == HoldMode::Exclusive)
    }

    /// The oldest holder.
    pub(crate) fn first_live(&self) -> Option<&LockHold> {
        self.holds.get(self.live.first()?)
    }

    pub(crate) fn live(&self) -> impl DoubleEndedIterator<Item = &LockHold> {
        self.holds.values().filter(|hold| hold.is_live())
    }

    fn under(&self, token: Revision) -> impl Iterator<Item = &LockHold> {
        let all =
            self.holds.range((token, SessionId(0), 0)..=(token, SessionId(u64::MAX), u32::MAX));
        all.map(|(_, hold)| hold).filter(|hold| hold.is_live())
    }

    /// The holds of an owner, including ended holds that are in their delay.
    pub(crate) fn of_owner<'a>(
        &'a self,
        owner: &'a OwnerKey,
    ) -> impl Iterator<Item = (HoldKey, &'a LockHold)> {
        let digest = owner.digest();
        let all = self.owners.range((digest, FIRST_HOLD)..=(digest, LAST_HOLD));
        self.found(all.map(|(_, at)| *at)).filter(|(_, hold)| owner.is(&hold.holder))
    }

    pub(crate) fn of_session(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (HoldKey, &LockHold)> {
        let all = self.sessions.range((session, FIRST_HOLD)..=(session, LAST_HOLD));
        self.found(all.map(|(_, at)| *at))
    }

    /// The ended holds whose lock delay has a deadline at or before `now`.
    pub(crate) fn due(&self, now: LogTime) -> impl Iterator<Item = (HoldKey, &LockHold)> {
        self.found(self.ends.range(..=(now, LAST_HOLD)).map(|(_, at)| *at))
    }

    /// The lock delay that ends last, among the lock's ended holds.
    pub(crate) fn longest_delay(&self) -> Option<HoldDelay> {
        self.found(self.ends.iter().rev().map(|(_, at)| *at))
            .next()
            .and_then(|(_, hold)| hold.delay)
    }

    fn found(
        &self,
        keys: impl Iterator<Item = HoldKey>,
    ) -> impl Iterator<Item = (HoldKey, &LockHold)> {
        keys.filter_map(|at| Some((at, self.holds.get(&at)?)))
    }

    /// The free permit slots in ascending order. After the number of permits was reduced, slots may
    /// be free although no permit can be granted: see [`Self::available_permits`].
    pub(crate) fn free(&self) -> impl Iterator<Item = u32> {
        let permits = self.shape.permits;
        self.free.iter().copied().take_while(move |slot| *slot < permits).chain(self.fresh..permits)
    }

    /// The number of permits that can be granted.
    pub(crate) fn available_permits(&self) -> u64 {
        u64::from(self.shape.permits).saturating_sub(self.taken)
    }

    /// Puts, replaces or removes a hold. Returns the old one.
    fn set(&mut self, at: HoldKey, hold: Option<LockHold>) -> Option<LockHold> {
        let old = self.holds.remove(&at);
        if let Some(old) = &old {
            self.live.remove(&at);
            self.owners.remove(&(old.owner_key().digest(), at));
            self.sessions.remove(&(old.holder.session, at));
            if let Some(time) = old.due_at() {
                self.ends.remove(&(time, at));
            }
            subtract(&mut self.taken, old.slots.len() as u64);
            for slot in &old.slots {
                self.vacate(*slot);
            }
        }

        if let Some(new) = hold {
            if new.is_live() {
                self.live.insert(at);
            }
            self.owners.insert((new.owner_key().digest(), at));
            self.sessions.insert((new.holder.session, at));
            if let Some(time) = new.due_at() {
                self.ends.insert((time, at));
            }
            self.taken += new.slots.len() as u64;
            for slot in &new.slots {
                self.occupy(*slot);
            }
            self.holds.insert(at, new);
        }
        old
    }

    fn occupy(&mut self, slot: u32) {
        if slot < self.fresh {
            self.free.remove(&slot);
            return;
        }
        self.free.extend(self.fresh..slot);
        self.fresh = slot + 1;
    }

    fn vacate(&mut self, slot: u32) {
        self.free.insert(slot);
        while self.fresh > 0 && self.free.last() == Some(&(self.fresh - 1)) {
            self.free.pop_last();
            self.fresh -= 1;
        }
    }
}

impl Lock {
    /// The oldest holder.
    pub(crate) fn holder(&self) -> Option<&Holder> {
        match self {
            Self::Plain(plain) => Some(&plain.holder),
            Self::Wide(wide) => wide.first_live().map(|hold| &hold.holder),
        }
    }

    pub(crate) fn newest(&self) -> Revision {
        match self {
            Self::Plain(plain) => plain.holder.token,
            Self::Wide(wide) => {
                wide.holds.last_key_value().map_or(Revision(0), |((token, ..), _)| *token)
            }
        }
    }

    /// Whether this session holds the lock under this token. A session of zero matches any session.
    pub(crate) fn is_held_under(&self, token: Revision, session: SessionId) -> bool {
        let is_meant = |holder: &Holder| session == SessionId(0) || holder.session == session;
        match self {
            Self::Plain(plain) => plain.holder.token == token && is_meant(&plain.holder),
            Self::Wide(wide) if session == SessionId(0) => wide.under(token).next().is_some(),
            Self::Wide(wide) => {
                let mut own = wide.holds.range((token, session, 0)..=(token, session, u32::MAX));
                own.any(|(_, hold)| hold.is_live())
            }
        }
    }

    /// Whether this fencing token was granted for a shared lock or for permits. Such a token does
    /// not identify a single holder, because all grants of one commit have the same token.
    pub(crate) fn is_shared_under(&self, token: Revision) -> bool {
        match self {
            Self::Plain(_) => false,
            Self::Wide(wide) => wide.under(token).any(|hold| hold.mode != HoldMode::Exclusive),
        }
    }

    /// The hold with this token and session, and with this owner if one is given.
    pub(crate) fn find(
        &self,
        token: Revision,
        session: SessionId,
        owner: Option<&[u8]>,
    ) -> Option<HoldLocation> {
        let is_owner = |holder: &Holder| owner.is_none_or(|owner| *holder.owner == *owner);
        match self {
            Self::Plain(plain) => {
                let holder = &plain.holder;
                let same = holder.token == token && holder.session == session && is_owner(holder);
                same.then_some(HoldLocation::Plain)
            }
            Self::Wide(wide) => {
                let all = wide.holds.range((token, session, 0)..=(token, session, u32::MAX));
                let mut live = all.filter(|(_, hold)| hold.is_live() && is_owner(&hold.holder));
                live.next().map(|(at, _)| HoldLocation::Wide(*at))
            }
        }
    }

    /// All holders.
    pub(crate) fn holders(&self) -> Box<dyn Iterator<Item = &Holder> + '_> {
        match self {
            Self::Plain(plain) => Box::new(std::iter::once(&plain.holder)),
            Self::Wide(wide) => Box::new(wide.live().map(|hold| &hold.holder)),
        }
    }

    /// The holders that belong to one session.
    pub(crate) fn holders_of(&self, session: SessionId) -> Box<dyn Iterator<Item = &Holder> + '_> {
        match self {
            Self::Plain(plain) => {
                Box::new((plain.holder.session == session).then_some(&plain.holder).into_iter())
            }
            Self::Wide(wide) => Box::new(
                wide.of_session(session)
                    .filter(|(_, hold)| hold.is_live())
                    .map(|(_, hold)| &hold.holder),
            ),
        }
    }

    fn bytes(&self, key: &ObjectKey) -> u64 {
        let fixed = (LOCK_BYTES + key.as_bytes().len()) as u64;
        match self {
            Self::Plain(plain) => fixed + plain.holder.owner.len() as u64,
            Self::Wide(wide) => {
                fixed
                    + SLOT_BYTES * u64::from(wide.shape.permits)
                    + wide.holds.values().map(LockHold::bytes).sum::<u64>()
            }
        }
    }
}

/// Where a hold is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldLocation {
    Plain,
    Wide(HoldKey),
}

/// The accounted size of a held lock with its index entries, without names.
const LOCK_BYTES: usize = 286;
/// The accounted size of one hold of a `Lock::Wide`.
const HOLD_BYTES: usize = 500;
/// The accounted size of one permit, free or in use.
const SLOT_BYTES: u64 = 12;
/// The format versions of a stored lock.
pub(crate) const PLAIN_FORMAT: u8 = 1;
pub(crate) const WIDE_FORMAT: u8 = 2;
/// The format of an exclusive holder with a published value. It is only used in records for
/// watchers.
pub(crate) const PUBLISHED_FORMAT: u8 = 3;

#[derive(Default)]
pub(crate) struct Locks {
    pub(crate) held: SnapMap<ObjectKey, Lock>,
    index: LockIndex,
}

/// Indexes that are derived from the lock table.
#[derive(Default)]
struct LockIndex {
    /// The number of holds per session and lock.
    by_holder: CountBy<(SessionId, ObjectKey)>,
    counts: CountBy<SessionId>,
    /// The number of holds per owner hash and lock. A hash is enough to rule out a deadlock.
    owners: CountBy<(u64, ObjectKey)>,
    /// The locks that are in a lock delay, by the delay's next deadline.
    deadlines: Set<(LogTime, ObjectKey, HoldKey)>,
    /// How many holds have a priority below the normal one.
    low_priority: u64,
    bytes: ByNamespace,
}

impl LockIndex {
    fn add_holder(&mut self, key: &ObjectKey, holder: &Holder) {
        self.by_holder.add((holder.session, key.clone()), 1);
        self.counts.add(holder.session, 1);
        self.owners
            .add((owner_digest(key.namespace(), &holder.owner, holder.session), key.clone()), 1);
    }

    fn remove_holder(&mut self, key: &ObjectKey, holder: &Holder) {
        self.by_holder.remove(&(holder.session, key.clone()), 1);
        self.counts.remove(&holder.session, 1);
        self.owners.remove(
            &(owner_digest(key.namespace(), &holder.owner, holder.session), key.clone()),
            1,
        );
    }

    fn add_hold(&mut self, key: &ObjectKey, at: HoldKey, hold: &LockHold) {
        self.low_priority += u64::from(hold.rank > 0);
        match hold.due_at() {
            None => self.add_holder(key, &hold.holder),
            Some(time) => drop(self.deadlines.insert((time, key.clone(), at))),
        }
    }

    fn remove_hold(&mut self, key: &ObjectKey, at: HoldKey, hold: &LockHold) {
        subtract(&mut self.low_priority, u64::from(hold.rank > 0));
        match hold.due_at() {
            None => self.remove_holder(key, &hold.holder),
            Some(time) => {
                assert!(
                    self.deadlines.remove(&(time, key.clone(), at)),
                    "a delay of {key:?} has no deadline"
                );
            }
        }
    }

    fn add_lock(&mut self, key: &ObjectKey, lock: &Lock) {
        self.bytes.add(key.namespace(), lock.bytes(key));
        match lock {
            Lock::Plain(plain) => self.add_holder(key, &plain.holder),
            Lock::Wide(wide) => {
                wide.holds.iter().for_each(|(at, hold)| self.add_hold(key, *at, hold));
            }
        }
    }

    fn remove_lock(&mut self, key: &ObjectKey, lock: &Lock) {
        self.bytes.remove(key.namespace(), lock.bytes(key));
        match lock {
            Lock::Plain(plain) => self.remove_holder(key, &plain.holder),
            Lock::Wide(wide) => {
                wide.holds.iter().for_each(|(at, hold)| self.remove_hold(key, *at, hold));
            }
        }
    }
}

impl Locks {
    /// The number of locks, without those that are only in their delay.
    pub(crate) fn count_with_holders(&self) -> u64 {
        let delayed: BTreeSet<_> = self.index.deadlines.iter().map(|(_, key, _)| key).collect();
        let without_holder = delayed.into_iter().filter_map(|key| self.wide(key));
        (self.held.len() - without_holder.filter(|wide| wide.live.is_empty()).count()) as u64
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&Lock> {
        self.held.get(key)
    }

    pub(crate) fn wide(&self, key: &ObjectKey) -> Option<&WideLock> {
        match self.held.get(key)? {
            Lock::Wide(wide) => Some(wide),
            Lock::Plain(_) => None,
        }
    }

    /// Looks up a hold of a `Lock::Wide`. The hold must exist.
    pub(crate) fn hold(&self, key: &ObjectKey, at: HoldKey) -> &LockHold {
        self.wide(key)
            .and_then(|wide| wide.holds.get(&at))
            .expect("a hold is only named after it was found")
    }

    /// Puts, replaces or removes a lock. Returns the old one; putting it back undoes the change.
    pub(crate) fn set_lock(&mut self, key: &ObjectKey, lock: Option<Lock>) -> Option<Lock> {
        if let Some(old) = self.held.get(key) {
            self.index.remove_lock(key, old);
        }
        if let Some(lock) = &lock {
            self.index.add_lock(key, lock);
        }
        self.held.set(key.clone(), lock)
    }

    /// Sets the number of permits (the `LockShape`) of a `Lock::Wide`, and returns the old shape.
    /// `None` removes the lock, which must have no holds.
    pub(crate) fn set_shape(
        &mut self,
        key: &ObjectKey,
        shape: Option<LockShape>,
    ) -> Option<LockShape> {
        let Some(shape) = shape else {
            let old = self.set_lock(key, None)?;
            let Lock::Wide(wide) = old else { panic!("{key:?} is held, and would be lost") };
            assert!(wide.holds.is_empty(), "{key:?} is held, and would be lost");
            return Some(wide.shape);
        };

        let Some(lock) = self.held.get_mut(key) else {
            let wide = WideLock { shape, ..WideLock::default() };
            self.set_lock(key, Some(Lock::Wide(Box::new(wide))));
            return None;
        };

        // Each permit is accounted for, whether it is held or not.
        let Lock::Wide(wide) = lock else { panic!("{key:?} is held, and would be lost") };
        let old = std::mem::replace(&mut wide.shape, shape);
        let index = &mut self.index;
        index.bytes.add(key.namespace(), SLOT_BYTES * u64::from(shape.permits));
        index.bytes.remove(key.namespace(), SLOT_BYTES * u64::from(old.permits));
        Some(old)
    }

    /// Puts, replaces or removes a hold of a wide lock. Returns the old one; putting it back undoes
    /// the change.
    pub(crate) fn set_hold(
        &mut self,
        key: &ObjectKey,
        at: HoldKey,
        hold: Option<LockHold>,
    ) -> Option<LockHold> {
        let Some(Lock::Wide(wide)) = self.held.get_mut(key) else {
            panic!("{key:?} is not a wide lock")
        };
        let index = &mut self.index;
        if let Some(old) = wide.holds.get(&at) {
            index.bytes.remove(key.namespace(), old.bytes());
            index.remove_hold(key, at, old);
        }
        if let Some(new) = &hold {
            index.bytes.add(key.namespace(), new.bytes());
            index.add_hold(key, at, new);
        }
        wide.set(at, hold)
    }

    pub(crate) fn bytes(&self) -> &ByNamespace {
        &self.index.bytes
    }

    pub(crate) fn locks_of(&self, session: SessionId) -> Vec<ObjectKey> {
        let all = self.index.by_holder.range((session, ObjectKey::first())..);
        all.take_while(|((holder, _), _)| *holder == session)
            .map(|((_, key), _)| key.clone())
            .collect()
    }

    pub(crate) fn lock_count(&self, session: SessionId) -> u64 {
        self.index.counts.get(&session)
    }

    /// Whether any holder has a priority below the normal one.
    pub(crate) fn any_low_priority(&self) -> bool {
        self.index.low_priority > 0
    }

    /// Whether an owner might hold any lock. Owners are indexed by hash, so false positives are
    /// possible, but false negatives are not.
    pub(crate) fn may_hold(&self, key: &ObjectKey, owner: &[u8], session: SessionId) -> bool {
        self.locks_of_owner(key, owner, session).next().is_some()
    }

    /// The locks held by an owner, possibly with false positives: see [`Self::may_hold`]. `key`
    /// determines the namespace.
    pub(crate) fn locks_of_owner(
        &self,
        key: &ObjectKey,
        owner: &[u8],
        session: SessionId,
    ) -> impl Iterator<Item = &ObjectKey> {
        let digest = owner_digest(key.namespace(), owner, session);
        let all = self.index.owners.range((digest, ObjectKey::first())..);
        all.take_while(move |((of, _), _)| *of == digest).map(|((_, lock), _)| lock)
    }

    pub(crate) fn next_deadline(&self) -> Option<LogTime> {
        self.index.deadlines.first().map(|(time, ..)| *time)
    }

    /// A lock whose lock delay has a deadline at or before `now`.
    pub(crate) fn first_due(&self, now: LogTime) -> Option<ObjectKey> {
        self.index
            .deadlines
            .first()
            .filter(|(time, ..)| *time <= now)
            .map(|(_, key, _)| key.clone())
    }

    /// Lists a namespace's held locks whose names begin with `prefix`, in name order, starting at
    /// the given name.
    pub(crate) fn list<'a>(
        &'a self,
        namespace: NamespaceId,
        prefix: &'a [u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        let all =
            self.held.range((ObjectKey::start(LOCKS, namespace, prefix, from), Bound::Unbounded));
        all.map(|(key, _)| key).take_while(move |key| key.is_among(LOCKS, namespace, prefix))
    }
}

/// Appends a lock in the format of snapshots.
pub(crate) fn write(b: &mut Vec<u8>, key: &ObjectKey, lock: &Lock) {
    match lock {
        Lock::Plain(plain) => {
            b.push(PLAIN_FORMAT);
            write_key(b, key);
            plain.holder.write(b);
            b.varint(u64::from(plain.index));
        }
        Lock::Wide(wide) => {
            b.push(WIDE_FORMAT);
            write_key(b, key);
            wide.shape.write(b);
            b.varint(wide.holds.len() as u64);
            for ((_, _, nth), hold) in wide.holds.iter() {
                b.varint(u64::from(*nth));
                hold.write(b);
            }
        }
    }
}

/// Reads one lock of a snapshot, and rebuilds the indexes of its holds.
pub(crate) fn read(r: &mut Reader<'_>) -> Result<(ObjectKey, Lock), DecodeError> {
    const SUBJECT: &str = "a lock";
    let format = r.byte(SUBJECT)?;
    if !matches!(format, PLAIN_FORMAT | WIDE_FORMAT) {
        return Err(DecodeError::UnknownFormat { subject: SUBJECT, format });
    }

    let key = read_key(r)?;
    if format == PLAIN_FORMAT {
        let holder = Holder::read(r, SUBJECT)?;
        return Ok((key, Lock::Plain(PlainLock { holder, index: r.u32(SUBJECT)? })));
    }

    let shape = LockShape::read(r, SUBJECT)?;
    if shape.permits > PERMITS_MAX {
        return Err(DecodeError::Malformed { subject: SUBJECT });
    }

    let mut wide = WideLock { shape, ..WideLock::default() };
    for _ in 0..r.varint(SUBJECT)? {
        let nth = r.u32(SUBJECT)?;
        let hold = LockHold::read(r, SUBJECT)?;
        if hold.slots.iter().any(|slot| *slot >= PERMITS_MAX) {
            return Err(DecodeError::Malformed { subject: SUBJECT });
        }
        wide.set((hold.holder.token, hold.holder.session, nth), Some(hold));
    }
    Ok((key, Lock::Wide(Box::new(wide))))
}
