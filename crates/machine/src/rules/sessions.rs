//! Sessions: created and ended by their owners, and ended by the leader when they expire.
//!
//! Everything that a session owns ends in the same commit. See `tables/sessions.rs`.

use std::collections::{BTreeMap, BTreeSet};

use crate::commit::{Commit, tombstone};
use crate::entry::command::{Limit, NEVER_EXPIRES_MS, OnExpire, SessionApi, SessionCreate};
use crate::entry::reply::{Change, OpReply, Rejection, SessionEvent, name};
use crate::entry::rule_error::{RuleError, ensure};
use crate::entry::texts;
use crate::tables::schema::{LOCKS, ObjectKey};
use crate::tables::sessions::{Session, SessionAttrs};
use crate::types::*;

/// The size limit for a session's name. Name and metadata are limited because sessions are kept in
/// memory, and every listing returns both.
const NAME_BYTES_MAX: usize = 1 << 10;
const METADATA_BYTES_MAX: usize = 16 << 10;

/// Checks the name and the metadata of a native session.
pub(crate) fn check_description(
    name: &str,
    metadata: &BTreeMap<String, String>,
) -> Result<(), RuleError> {
    let bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    ensure(name.len() <= 255, "name", "the name of a session can have at most 255 bytes")?;
    let fits = metadata.len() <= 16 && bytes <= 4 << 10;
    ensure(fits, "metadata", "metadata can have at most 16 entries and 4096 bytes")
}

impl Commit<'_> {
    pub(crate) fn session_create(&mut self, create: &SessionCreate) -> Result<OpReply, Rejection> {
        self.check_create(create)?;
        let token = self.create(create);
        Ok(OpReply::SessionCreated { id: create.id, token, ttl_ms: create.ttl_ms })
    }

    fn check_create(&self, create: &SessionCreate) -> Result<(), Rejection> {
        let metadata: usize = create.metadata.iter().map(|(k, v)| k.len() + v.len()).sum();
        // etcd's leases have signed ids, and clients may choose negative ones.
        if create.id.0 == 0 || (create.api != SessionApi::Etcd && create.id.0 >> 63 != 0) {
            return Err(Rejection::invalid(
                "a session id must be greater than zero, with the top bit clear",
            ));
        }
        if create.ttl_ms == 0 {
            return Err(Rejection::invalid(
                "the time to live of a session must be greater than zero",
            ));
        }
        if create.name.len() > NAME_BYTES_MAX || metadata > METADATA_BYTES_MAX {
            return Err(Rejection::invalid("the name or the metadata of the session is too large"));
        }
        if self.m.sessions.get(create.id).is_some() {
            return Err(Rejection::SessionExists { session: create.id });
        }
        if self.created.contains(&create.id) {
            return Err(Rejection::invalid("a transaction can create a session only once"));
        }
        Ok(())
    }

    fn create(&mut self, create: &SessionCreate) -> SessionToken {
        let native = create.api != SessionApi::Etcd;
        let (token, index) =
            if native { (self.at.0, self.next_index()) } else { (self.m.position.index.0, 0) };
        assert!(
            self.m.sessions.get(create.id).is_none(),
            "session {} would lose what it owns",
            create.id
        );
        let session = Session::new(SessionAttrs {
            create: create.clone(),
            token,
            index,
            created: self.m.stamp,
            principal: self.txn.principal.clone(),
            namespace: self.txn.namespace,
        });
        if native {
            self.push_change(Change { record: session.record(), before: None });
        }
        self.set_session(create.id, Some(session));
        self.created.push(create.id);
        self.out.sessions.push(SessionEvent::Created {
            id: create.id,
            token,
            ttl_ms: create.ttl_ms,
        });
        token
    }

    pub(crate) fn session_end(
        &mut self,
        id: SessionId,
        token: Option<SessionToken>,
    ) -> Result<OpReply, Rejection> {
        match (self.session(id).map(|session| session.attrs.token), token) {
            (None, None) => Err(Rejection::SessionNotFound { session: id }),
            (live, Some(token)) if live != Some(token) => {
                Err(Rejection::SessionExpired { session: id })
            }
            _ => {
                self.end_session(id)?;
                Ok(OpReply::SessionEnded)
            }
        }
    }

    pub(crate) fn session_expire(
        &mut self,
        id: SessionId,
        token: SessionToken,
        term: Term,
    ) -> Result<OpReply, Rejection> {
        if self.m.token_of(id) != Some(token) || self.m.position.term != term {
            self.out.sessions.push(SessionEvent::ExpiryDropped { id, token });
            return Ok(OpReply::Done);
        }

        let dying = self.dying_with_session(id);
        self.end_session(id)?;
        for process in &dying {
            self.record_crash(process, texts::SESSION_ENDED);
        }
        Ok(OpReply::SessionEnded)
    }

    pub(crate) fn session_checkpoint(
        &mut self,
        id: SessionId,
        token: SessionToken,
        remaining_ms: Option<u64>,
    ) -> OpReply {
        if let Some(session) = self.m.sessions.get(id).filter(|s| s.attrs.token == token).cloned() {
            self.set_session(id, Some(Session { remaining_ms, ..session }));
            self.out.sessions.push(SessionEvent::Checkpoint { id, token, remaining_ms });
        }
        OpReply::Done
    }

    /// Ends a live session with its waits, its keys, its locks and its objects.
    pub(crate) fn end_session(&mut self, id: SessionId) -> Result<(), Rejection> {
        self.check_budget()?;
        let Some(session) = self.m.sessions.get(id).cloned() else { return Ok(()) };

        // Waits end first, so that the session's locks are not granted to its own waits.
        let wait_queues = self.end_waits_of_session(id);

        let keys: Vec<Key> = self.m.sessions.keys(id).cloned().collect();
        for key in keys {
            self.check_budget()?;
            match session.attrs.create.on_expire {
                OnExpire::Delete => drop(self.delete_key(key.as_bytes())),
                OnExpire::Release => self.detach_key(key.as_bytes()),
            }
        }

        // The session's holds and waits may have blocked other waiters, which are served now.
        let released_locks = self.drop_holds_of(id)?;
        let (awaited_locks, other_queues): (Vec<_>, Vec<_>) =
            wait_queues.into_iter().partition(|key| key.kind() == LOCKS);
        self.serve_lock_waiters(released_locks.into_iter().chain(awaited_locks))?;

        let objects = self.m.objects.of_session(id);
        self.batched(|commit| {
            objects.iter().try_for_each(|object| commit.session_of_object_ended(object))
        })?;
        for key in other_queues {
            self.waiter_removed(&key)?;
        }

        self.remove_session(id, &session);
        Ok(())
    }

    /// Ends all waits of a session, and returns the queues that they were in.
    fn end_waits_of_session(&mut self, id: SessionId) -> BTreeSet<ObjectKey> {
        let mut queues = BTreeSet::new();
        for number in self.m.waits.of_session(id) {
            if let Some(waiter) = self.m.waits.get(number) {
                queues.extend(waiter.on.iter().cloned());
            }
            self.end_wait(number, Err(Rejection::SessionExpired { session: id }));
        }
        queues
    }

    /// Removes a session that owns nothing any more, and informs its watchers and the leader.
    fn remove_session(&mut self, id: SessionId, session: &Session) {
        if session.is_native() {
            let index = self.next_index();
            let record = tombstone(session.native_key().as_bytes(), self.at, index);
            self.push_change(Change { record, before: Some(session.record()) });
        }

        let m = &self.m;
        let left = m.sessions.key_count(id)
            + m.locks.lock_count(id)
            + m.waits.count(id)
            + m.objects.session_count(id);
        assert!(left == 0, "{left} resources outlive session {id}");

        self.set_session(id, None);
        self.ended.push(id);
        self.out.sessions.push(SessionEvent::Ended { id, token: session.attrs.token });
    }

    /// Ends a deleted user's ZooKeeper sessions, and the Consul sessions that would never expire.
    /// The other sessions are left to expire, because their clients rely on the TTL for locks.
    pub(crate) fn end_sessions_of_user(&mut self, user: &str) -> Result<(), Rejection> {
        let ends = |create: &&SessionCreate| {
            create.api == SessionApi::ZooKeeper
                || (create.api, create.ttl_ms) == (SessionApi::Consul, NEVER_EXPIRES_MS)
        };
        let own = self.m.sessions.of_user(NamespaceId::DEFAULT, user, SessionId(0));
        let ids: Vec<_> =
            own.map(|session| &session.attrs.create).filter(ends).map(|create| create.id).collect();
        ids.into_iter().try_for_each(|id| self.end_session(id))
    }

    /// Rewrites a key to detach it from its session.
    fn detach_key(&mut self, key: &[u8]) {
        let Some(record) = self.m.keys.get(key).cloned() else { return };
        let (_, tail, value) = record.parts();
        self.put_key(key, value, tail, SessionId(0));
    }

    /// Checks that a session may own `more` additional resources.
    pub(crate) fn check_session_limit(&self, owner: SessionId, more: u64) -> Result<(), Rejection> {
        let limit = self.m.limit(Limit::SessionResources);
        let m = &self.m;
        let keys_and_locks = m.sessions.key_count(owner) + m.locks.lock_count(owner);
        if keys_and_locks + m.waits.count(owner) + m.objects.session_count(owner) + more > limit {
            return Err(Rejection::Quota { subject: name::SESSION_RESOURCES, limit });
        }
        Ok(())
    }

    /// Returns the session that will hold `locks` new locks: an existing live session, or the
    /// session that the call creates.
    pub(crate) fn check_acquirer(
        &self,
        id: SessionId,
        create: Option<&SessionCreate>,
        locks: u64,
    ) -> Result<SessionId, Rejection> {
        let Some(create) = create else {
            if self.live_session(id)?.is_native() {
                self.check_session_limit(id, locks)?;
            }
            return Ok(id);
        };
        if id != SessionId(0) && id != create.id {
            return Err(Rejection::invalid(
                "a lock call that creates a session cannot name another one",
            ));
        }
        self.check_create(create)?;
        Ok(create.id)
    }

    pub(crate) fn create_session_of(&mut self, create: Option<&SessionCreate>) {
        if let Some(create) = create {
            self.create(create);
        }
    }
}
