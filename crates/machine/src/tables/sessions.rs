//! Sessions: the liveness of a client, as etcd's leases have it. What a session owns ends with it,
//! or loses its owner.
//!
//! A session ends only by a log entry, in one commit with everything that it owns, however much
//! that is. Only the leader knows when a session expires: renewals move the deadline and are not
//! logged. The leader then proposes the expiry, which has no effect if the session has ended
//! meanwhile, or if the leader has changed.
//!
//! An id can be used again after its session has ended. Id and token together identify one
//! incarnation of a session.
//!
//! `Commit` reports every change of a key's owner to this table (`attach`, `detach`).

use std::ops::Bound;
use std::sync::Arc;

use crate::entry::codec::Write as _;
use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::{Coded, coded_struct};
use crate::entry::command::{OnExpire, SessionApi, SessionCreate};
use crate::entry::record::{Meta, Record};
use crate::tables::counts::{ByNamespace, CountBy};
use crate::tables::locks::{read_key, write_key};
use crate::tables::schema::ObjectKey;
use crate::tables::snapmap::SnapMap;
use crate::tables::visits::Set;
use crate::types::*;

/// How many lock releases a session remembers, so that repeating a release succeeds again.
const RELEASED_KEPT: usize = 8;

/// What the APIs show of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    pub id: SessionId,
    pub token: SessionToken,
    pub namespace: NamespaceId,
    pub api: SessionApi,
    pub ttl_ms: u64,
    pub on_expire: OnExpire,
    pub name: Box<str>,
    pub metadata: Vec<(Box<str>, Box<str>)>,
    pub created: LogTime,
    /// The session's remaining time at the last checkpoint. If `None`, a new leader restarts the
    /// full time to live.
    pub remaining_ms: Option<u64>,
    /// The number of attached keys.
    pub keys: u64,
    /// The number of held locks.
    pub locks: u64,
    /// The number of other objects (neither keys nor locks) that the session holds, plus its
    /// pending waits.
    pub others: u64,
}

/// A resource other than a key that a session owns. It is released or removed when the session
/// ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionResource {
    pub kind: ResourceKind,
    /// The resource's key, used for permission checks.
    pub key: Key,
    pub name: Vec<u8>,
    /// The token under which the resource is held; 0 for a wait.
    pub token: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceKind {
    Lock,
    /// A hold that is not confirmed, named `pool/id`.
    Reservation,
    /// An instance of a service, named `service/instance`.
    Instance,
    LockWait,
    ReservationWait,
    /// An ephemeral znode, named by its path.
    Znode,
    /// A key that a Consul session has acquired.
    ConsulKey,
}

/// A live session. Cloning is cheap, because what never changes is shared.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Session {
    pub(crate) attrs: Arc<SessionAttrs>,
    pub(crate) remaining_ms: Option<u64>,
    /// The session's latest lock releases, oldest first, so that a repeated release gets the
    /// original reply.
    pub(crate) released: Vec<(ObjectKey, Revision)>,
    /// For a ZooKeeper session: its newest connection, and the sequence number of that connection's
    /// next write.
    pub(crate) connection: (Revision, u64),
}

coded_struct! {
    /// The attributes that never change during the life of a session.
    pub(crate) struct SessionAttrs as "a session" {
        pub(crate) create: SessionCreate,
        pub(crate) token: SessionToken,
        /// The index of the session's creation among the changes of its revision.
        pub(crate) index: u32,
        pub(crate) created: LogTime,
        /// The user who created the session. Empty if it was created without a login.
        pub(crate) principal: Box<str>,
        pub(crate) namespace: NamespaceId,
    }
}

impl Session {
    pub(crate) fn new(attrs: SessionAttrs) -> Self {
        let connection = first_connection(&attrs);
        Self { attrs: Arc::new(attrs), remaining_ms: None, released: Vec::new(), connection }
    }

    /// Whether the session has an owner, a limit on its resources and a record for watchers. Only
    /// etcd's leases do not.
    pub(crate) fn is_native(&self) -> bool {
        self.attrs.create.api != SessionApi::Etcd
    }

    pub(crate) fn has_released(&self, lock: &ObjectKey, token: Revision) -> bool {
        self.released.iter().any(|(l, t)| l == lock && *t == token)
    }

    pub(crate) fn remember_release(&mut self, lock: ObjectKey, token: Revision) {
        if self.released.len() == RELEASED_KEPT {
            self.released.remove(0);
        }
        self.released.push((lock, token));
    }

    /// The record that watchers of sessions receive while this session is alive.
    pub(crate) fn record(&self) -> Record {
        self.record_at(Revision(self.attrs.token), self.attrs.index)
    }

    /// Like [`Self::record`], for a later change of the session.
    pub(crate) fn record_at(&self, at: Revision, index: u32) -> Record {
        let create = &self.attrs.create;
        let meta = Meta {
            tombstone: false,
            mod_revision: at,
            index,
            create_revision: Revision(self.attrs.token),
            version: 1,
            owner: create.id,
        };
        let mut value = vec![SESSION_FORMAT];
        SessionCreate { secret: None, ..create.clone() }.write(&mut value);
        Record::new(self.native_key().as_bytes(), meta, b"", &value)
    }

    /// The key under which watchers of the namespace see the session: `s` and its id.
    pub(crate) fn native_key(&self) -> Key {
        let mut name = *b"s\0\0\0\0\0\0\0\0";
        name[1..].copy_from_slice(&self.attrs.create.id.0.to_be_bytes());
        Key::new(Space::Native, self.attrs.namespace, &name)
    }

    fn bytes(&self) -> u64 {
        let create = &self.attrs.create;
        let metadata: usize = create.metadata.iter().map(|(k, v)| k.len() + v.len() + 64).sum();
        let released: usize =
            self.released.iter().map(|(lock, _)| lock.as_bytes().len() + 46).sum();
        (SESSION_BYTES + create.name.len() + self.attrs.principal.len() + metadata + released)
            as u64
    }
}

/// The fixed size of a session: its table slot, its shared attributes and its acknowledged request
/// number.
const SESSION_BYTES: usize = 492;
/// The index overhead of an attached key, besides the key's bytes.
const ATTACHED_BYTES: usize = 64;
/// The format version of a stored session.
const SESSION_FORMAT: u8 = 1;
/// The format version of a ZooKeeper session that has written or reconnected.
const TREE_FORMAT: u8 = 2;

#[derive(Default)]
pub(crate) struct Sessions {
    pub(crate) table: SnapMap<SessionId, Session>,
    /// Which keys each session owns. Derived from the keys.
    attached: Set<(SessionId, Key)>,
    attached_counts: CountBy<SessionId>,
    /// Accounted bytes by namespace. An attached key counts in the key's namespace, not the
    /// session's.
    pub(crate) bytes: ByNamespace,
    by_namespace: Set<(NamespaceId, SessionId)>,
    /// Sessions by the user who created them.
    by_user: Set<(NamespaceId, Box<str>, SessionId)>,
    counts: ByNamespace,
}

impl Sessions {
    pub(crate) fn count_in(&self, namespace: NamespaceId) -> u64 {
        self.counts.get(namespace)
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.table.get(&id)
    }

    /// Puts, replaces or removes a session. Returns the old one; putting it back undoes the change.
    pub(crate) fn set(&mut self, id: SessionId, session: Option<Session>) -> Option<Session> {
        if let Some(session) = &session {
            self.bytes.add(session.attrs.namespace, session.bytes());
        }
        let new = session.as_ref().map(|session| session.attrs.clone());
        let old = self.table.set(id, session);
        if let Some(old) = &old {
            self.bytes.remove(old.attrs.namespace, old.bytes());
        }

        // Most changes keep the attributes, and so leave the indexes as they are.
        let old_attrs = old.as_ref().map(|old| &old.attrs);
        if old_attrs.map(Arc::as_ptr) != new.as_ref().map(Arc::as_ptr) {
            self.update_indexes(id, old_attrs.map(Arc::as_ref), new.as_deref());
        }
        old
    }

    fn update_indexes(
        &mut self,
        id: SessionId,
        old: Option<&SessionAttrs>,
        new: Option<&SessionAttrs>,
    ) {
        if let Some(old) = old {
            self.counts.remove(old.namespace, 1);
            self.by_user.remove(&(old.namespace, old.principal.clone(), id));
            let was_indexed = self.by_namespace.remove(&(old.namespace, id));
            assert!(was_indexed, "session {id} had no namespace");
        }

        if let Some(new) = new {
            self.counts.add(new.namespace, 1);
            self.by_namespace.insert((new.namespace, id));
            if !new.principal.is_empty() {
                self.by_user.insert((new.namespace, new.principal.clone(), id));
            }
        }
    }

    /// Attaches a key to a session. Returns `true` if it was not attached before.
    pub(crate) fn attach(&mut self, id: SessionId, key: &[u8]) -> bool {
        let new = self.attached.insert((id, Key::from_bytes(key)));
        if new {
            self.attached_counts.add(id, 1);
            self.bytes.add(Key::namespace_of(key), (ATTACHED_BYTES + key.len()) as u64);
        }
        new
    }

    /// Detaches a key from a session. Returns `true` if it was attached.
    pub(crate) fn detach(&mut self, id: SessionId, key: &[u8]) -> bool {
        let was_attached = self.attached.remove(&(id, Key::from_bytes(key)));
        if was_attached {
            self.attached_counts.remove(&id, 1);
            self.bytes.remove(Key::namespace_of(key), (ATTACHED_BYTES + key.len()) as u64);
        }
        was_attached
    }

    pub(crate) fn key_count(&self, id: SessionId) -> u64 {
        self.attached_counts.get(&id)
    }

    /// Attached keys, in key order.
    pub(crate) fn keys(&self, id: SessionId) -> impl Iterator<Item = &Key> {
        let from = (id, Key::from_bytes(b""));
        self.attached.range(from..).take_while(move |(owner, _)| *owner == id).map(|(_, key)| key)
    }

    /// Live sessions with ids above `id`, in id order.
    pub(crate) fn after(&self, id: SessionId) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.table.range((Bound::Excluded(id), Bound::Unbounded))
    }

    /// Live sessions of a namespace with ids above `after`, in id order.
    pub(crate) fn of_namespace(
        &self,
        namespace: NamespaceId,
        after: SessionId,
    ) -> impl Iterator<Item = &Session> {
        let last = (namespace, SessionId(u64::MAX));
        let ids =
            self.by_namespace.range((Bound::Excluded((namespace, after)), Bound::Included(last)));
        ids.filter_map(|(_, id)| self.get(*id))
    }

    /// One user's live sessions in a namespace, in id order, starting after the given id.
    pub(crate) fn of_user(
        &self,
        namespace: NamespaceId,
        user: &str,
        after: SessionId,
    ) -> impl Iterator<Item = &Session> {
        let at = |id| (namespace, Box::<str>::from(user), id);
        let ids = self
            .by_user
            .range((Bound::Excluded(at(after)), Bound::Included(at(SessionId(u64::MAX)))));
        ids.filter_map(|(.., id)| self.get(*id))
    }
}

/// The initial state of a ZooKeeper session's connection: identified by the session's token, with
/// write sequence number 0.
fn first_connection(attrs: &SessionAttrs) -> (Revision, u64) {
    (Revision(attrs.token), 0)
}

/// Appends a session in the format of snapshots.
pub(crate) fn write(b: &mut Vec<u8>, session: &Session) {
    let has_connection = session.connection != first_connection(&session.attrs);
    b.push(if has_connection { TREE_FORMAT } else { SESSION_FORMAT });
    session.attrs.write(b);
    session.remaining_ms.write(b);
    b.list(&session.released, |b, (lock, token)| {
        write_key(b, lock);
        token.write(b);
    });
    if has_connection {
        session.connection.write(b);
    }
}

pub(crate) fn read(r: &mut Reader<'_>) -> Result<Session, DecodeError> {
    const SUBJECT: &str = "a session";
    let format = r.byte(SUBJECT)?;
    if ![SESSION_FORMAT, TREE_FORMAT].contains(&format) {
        return Err(DecodeError::UnknownFormat { subject: SUBJECT, format });
    }
    let attrs = Arc::<SessionAttrs>::read(r, SUBJECT)?;
    let remaining_ms = Coded::read(r, SUBJECT)?;
    let released = r.list(SUBJECT, |r| Ok((read_key(r)?, Revision::read(r, SUBJECT)?)))?;
    let connection =
        if format == TREE_FORMAT { Coded::read(r, SUBJECT)? } else { first_connection(&attrs) };
    Ok(Session { attrs, remaining_ms, released, connection })
}
