//! An index of the locks that etcd, ZooKeeper and Consul clients hold.
//!
//! In these protocols, a lock is a *recipe*: a convention for keys or znodes that all its clients
//! follow. Each client that holds or wants the lock has one such object, its *contender*.
//!
//! | | A contender is | The holder is |
//! |---|---|---|
//! | etcd | a key `NAME/LEASE`, with the id of its lease in hexadecimal | the oldest |
//! | ZooKeeper | an ephemeral sequential child of `NAME`, with a known stem | the lowest number |
//! | Consul | the key `NAME`, while a session has acquired it | the only one |
//!
//! The index only serves people who look at locks. No rule reads it, and it is in neither snapshots
//! nor the memory accounting. So a key that only looks like a contender does no harm.

use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1::LockProtocol;

use crate::entry::consul::ConsulKey;
use crate::entry::tree::Znode;
use crate::tables::counts::Delta;
use crate::tables::schema::ObjectKey;
use crate::tables::visits::{Map, Set};
use crate::types::*;

/// Objects with longer names are not indexed, because the index copies the names.
const NAME_MAX: usize = 1_024;
/// The most readers of a lock that are recognized as holders while a writer waits behind them.
const READERS_MAX: usize = 1_000;

/// What precedes the sequence number in the name of a contender, and whether it shares the lock.
///
/// `lock-` is from Curator's `InterProcessMutex` and `LeaderSelector`, and from go-zookeeper.
/// `latch-` is from Curator's `LeaderLatch`, and the capitals from its read-write lock. The rest is
/// from kazoo.
const STEMS: [(&str, bool); 6] = [
    ("lock-", false),
    ("latch-", false),
    ("__WRIT__", false),
    ("__READ__", true),
    ("__lock__", false),
    ("__rlock__", true),
];

/// A lock's protocol, its namespace, and the prefix of its contenders' names. For Consul, that is
/// the key itself.
type LockKey = (LockProtocol, NamespaceId, Arc<[u8]>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Contender {
    /// A znode's sequence number. It decides before the age does, because Curator gives a writer
    /// that becomes a reader its old number. Zero for keys.
    sequence: u64,
    /// The revision that created the key or znode. Zero for Consul.
    pub(crate) created: Revision,
    /// The rest of its name, after the lock's prefix.
    pub(crate) suffix: Box<str>,
    pub(crate) session: SessionId,
    pub(crate) is_shared: bool,
}

#[derive(Default)]
pub(crate) struct RecipeLock {
    /// The holders, and then the waiters.
    pub(crate) contenders: Set<Contender>,
    /// How many of the contenders want the lock exclusively.
    writers: usize,
    /// The first holder, and when this member saw it get the lock.
    grant: Option<(Contender, Option<LogTime>)>,
}

impl RecipeLock {
    pub(crate) fn holder_count(&self) -> usize {
        if self.writers == 0 {
            return self.contenders.len();
        }
        let readers =
            self.contenders.iter().take(READERS_MAX).take_while(|contender| contender.is_shared);
        readers.count().max(1)
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.contenders.len() - self.holder_count()
    }

    /// When the first holder got the lock. `None` if that was before this member loaded its state.
    pub(crate) fn granted(&self) -> Option<LogTime> {
        self.grant.as_ref()?.1
    }
}

#[derive(Default)]
pub(crate) struct RecipeLocks {
    /// Until [`Self::settle`], this includes locks that have lost their last contender, so that an
    /// undone release keeps the time of its grant.
    locks: Map<LockKey, RecipeLock>,
    /// The locks that have changed since [`Self::settle`], with their earlier numbers of waiters.
    changed: Map<LockKey, usize>,
    waiters: usize,
}

impl RecipeLocks {
    /// The numbers of held locks and of their waiters.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.locks.len() as u64, self.waiters as u64)
    }

    pub(crate) fn get(
        &self,
        protocol: LockProtocol,
        namespace: NamespaceId,
        prefix: &[u8],
    ) -> Option<&RecipeLock> {
        self.locks.get(&(protocol, namespace, prefix.into()))
    }

    /// The locks of a protocol whose prefixes begin with `start`, in order, from the prefix `from`.
    pub(crate) fn list<'a, 'p>(
        &'a self,
        (protocol, namespace): (LockProtocol, NamespaceId),
        start: &'p [u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a RecipeLock)> + use<'a, 'p> {
        let from = match from {
            Bound::Included(name) | Bound::Excluded(name) if name >= start => from,
            _ => Bound::Included(start),
        };
        let all = self
            .locks
            .range((from.map(|name| (protocol, namespace, Arc::from(name))), Bound::Unbounded));
        all.take_while(move |(key, _)| {
            (key.0, key.1) == (protocol, namespace) && key.2.starts_with(start)
        })
        .map(|(key, lock)| (&*key.2, lock))
    }

    /// Call when a stored key is attached to a session, or detached from it.
    pub(crate) fn update_key(
        &mut self,
        key: &[u8],
        session: SessionId,
        created: Revision,
        delta: Delta,
    ) {
        let Some(name) = short_text(&key[Key::PREFIX..]) else { return };
        let Some((lock, suffix)) = name.rsplit_once('/') else { return };
        if key[0] == Space::Keys as u8 && u64::from_str_radix(suffix, 16) == Ok(session.0) {
            let contender = Contender {
                sequence: 0,
                created,
                suffix: suffix.into(),
                session,
                is_shared: false,
            };
            let prefix = name.as_bytes()[..=lock.len()].into();
            self.update((LockProtocol::Etcd, Key::namespace_of(key), prefix), contender, delta);
        }
    }

    pub(crate) fn update_znode(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&Znode>, Option<&Znode>),
    ) {
        for (node, delta) in [(old, Delta::Remove), (new, Delta::Add)] {
            let Some(contender) = node.and_then(|node| Self::znode_contender(key, node)) else {
                continue;
            };
            let path = key.name();
            let prefix = &path[..path.len() - contender.suffix.len()];
            self.update(
                (LockProtocol::Zookeeper, key.namespace(), prefix.into()),
                contender,
                delta,
            );
        }
    }

    /// Recognises an ephemeral znode whose name ends with a known stem and ten digits.
    fn znode_contender(key: &ObjectKey, node: &Znode) -> Option<Contender> {
        let session = node.session()?;
        let (_, name) = short_text(key.name())?.rsplit_once('/')?;
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let digits = &name[stem.len()..];
        if digits.len() != 10 {
            return None;
        }

        let &(_, is_shared) = STEMS.iter().find(|(known, _)| stem.ends_with(known))?;
        Some(Contender {
            sequence: digits.parse().unwrap_or(0),
            created: node.created,
            suffix: name.into(),
            session,
            is_shared,
        })
    }

    pub(crate) fn update_consul_key(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&ConsulKey>, Option<&ConsulKey>),
    ) {
        for (pair, delta) in [(old, Delta::Remove), (new, Delta::Add)] {
            let Some(holder) =
                pair.and_then(|pair| pair.holder).filter(|_| key.name().len() <= NAME_MAX)
            else {
                continue;
            };
            let contender = Contender {
                sequence: 0,
                created: Revision(0),
                suffix: "".into(),
                session: holder.session(),
                is_shared: false,
            };
            self.update(
                (LockProtocol::Consul, key.namespace(), key.name().into()),
                contender,
                delta,
            );
        }
    }

    fn update(&mut self, key: LockKey, contender: Contender, delta: Delta) {
        let lock = self.locks.entry(key.clone()).or_default();
        self.changed.entry(key).or_insert_with(|| lock.waiter_count());
        let writers = usize::from(!contender.is_shared);
        if delta == Delta::Add && lock.contenders.insert(contender.clone()) {
            lock.writers += writers;
        } else if delta == Delta::Remove && lock.contenders.remove(&contender) {
            lock.writers -= writers;
        }
    }

    /// Notes who has got a lock. Call this after each log entry with its time, and with `None`
    /// after the state was loaded.
    pub(crate) fn settle(&mut self, now: Option<LogTime>) {
        while let Some((key, waiters_before)) = self.changed.pop_first() {
            let lock = self.locks.get_mut(&key).expect("only this function removes a lock");
            self.waiters = self.waiters + lock.waiter_count() - waiters_before;
            match lock.contenders.first() {
                None => drop(self.locks.remove(&key)),
                Some(first) if lock.grant.as_ref().is_some_and(|(holder, _)| holder == first) => {}
                Some(first) => lock.grant = Some((first.clone(), now)),
            }
        }
    }
}

fn short_text(name: &[u8]) -> Option<&str> {
    if name.len() <= NAME_MAX { std::str::from_utf8(name).ok() } else { None }
}
