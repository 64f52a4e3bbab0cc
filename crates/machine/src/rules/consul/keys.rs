//! Keys, and their locks.
//!
//! A lock is advisory: it is the name of a session in the key, and a plain write ignores it. When
//! that session ends, the key cannot be locked for the session's lock delay. That gives the old
//! holder time to notice.
//!
//! A deleted key leaves a tombstone for an hour, so that the index of each prefix is exact.

use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::consul::{
    ConsulKey, ConsulOp, ConsulSession, KeyOp, KeyVerb, LockDelay, Row, TableIndex, Uuid,
};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, text_or_bytes};
use crate::rules::consul::{invalid, key_of, precondition_failed};
use crate::rules::pages::{matches_search, page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::schema::{Kind, Object, ObjectKey, Stored};
use crate::types::*;

const TOMBSTONE_MS: u64 = 3_600_000;
/// Tombstone deadlines are rounded up to a full minute, so that one log entry removes many.
const MINUTE_MS: u64 = 60_000;
/// The longest lock delay, as in Consul.
const LOCK_DELAY_MAX_MS: u64 = 60_000;

/// The lock of a key, as a write leaves it.
struct KeyLock {
    holder: Option<Uuid>,
    /// Consul's `LockIndex`.
    index: u64,
}

impl Commit<'_> {
    /// Runs a verb that writes or deletes keys. The verbs that write differ only in their
    /// precondition, and in what they do to the key's lock.
    pub(super) fn change_key(&mut self, op: &KeyOp) -> Result<Vec<Row>, Rejection> {
        let key = &op.key;
        let old = self.m.live_consul_key(key).cloned();
        let holder = old.as_ref().and_then(|old| old.holder);
        let index = old.as_ref().map_or(0, |old| old.lock_index);
        let is_stale = op.index != old.as_ref().map_or(Revision(0), |old| old.modified);
        let session = || op.session.ok_or_else(|| invalid("missing session"));
        let refuse = |action: &str, reason: &str| {
            Err(precondition_failed(format!("failed to {action} key {key:?}, {reason}")))
        };

        let lock = match op.verb {
            KeyVerb::Cas if is_stale => return refuse("set", "index is stale"),
            // As in Consul, a plain write resets the key's `LockIndex`.
            KeyVerb::Set | KeyVerb::Cas => KeyLock { holder, index: 0 },
            // The `Free` verbs leave a locked key alone, without an error.
            KeyVerb::SetFree | KeyVerb::DeleteFree if holder.is_some() => return Ok(Vec::new()),
            KeyVerb::SetFree => KeyLock { holder: None, index },

            KeyVerb::Lock => self.lock_consul_key(key, KeyLock { holder, index }, session()?)?,
            KeyVerb::Unlock if holder == Some(session()?) => KeyLock { holder: None, index },
            KeyVerb::Unlock => {
                return refuse("unlock", "lock isn't held, or is held by another session");
            }

            KeyVerb::DeleteCas if old.is_some() && is_stale => {
                return refuse("delete", "index is stale");
            }
            KeyVerb::DeleteTree => {
                let live: Vec<_> =
                    self.m.consul_keys(key).filter(|pair| !pair.is_deleted).cloned().collect();
                return self.delete_consul_keys(&live);
            }
            // The remaining verbs delete one key, and their preconditions hold.
            _ => return self.delete_consul_keys(old.as_slice()),
        };

        Ok(vec![self.write_consul_key(op, old, lock)])
    }

    /// The lock after `session` has acquired it. Its holder may acquire it again.
    fn lock_consul_key(
        &mut self,
        key: &str,
        lock: KeyLock,
        session: Uuid,
    ) -> Result<KeyLock, Rejection> {
        if self.m.consul_session(session).is_none() {
            return Err(invalid(format!("invalid session \"{session}\"")));
        }

        match lock.holder {
            Some(holder) if holder == session => Ok(lock),
            Some(_) => Err(precondition_failed(format!(
                "failed to lock key {key:?}, lock is already held"
            ))),
            None => {
                self.check_session_limit(session.session(), 1)?;
                // Indexes within the gap may have been issued before a restore.
                Ok(KeyLock { holder: Some(session), index: lock.index.max(self.m.gap) + 1 })
            }
        }
    }

    fn delete_consul_keys(&mut self, pairs: &[Arc<ConsulKey>]) -> Result<Vec<Row>, Rejection> {
        for pair in pairs {
            self.check_budget()?;
            self.delete_consul_key(&pair.key);
        }
        Ok(Vec::new())
    }

    /// Stores the value of `op`. A write that changes nothing, or only the TTL, keeps the key's
    /// index and wakes no blocking query.
    fn write_consul_key(&mut self, op: &KeyOp, old: Option<Arc<ConsulKey>>, lock: KeyLock) -> Row {
        let unchanged = old.as_ref().filter(|old| {
            old.flags == op.flags
                && old.lock_index == lock.index
                && old.holder == lock.holder
                && old.value == op.value
        });
        let new = Arc::new(ConsulKey {
            key: op.key.clone(),
            value: op.value.clone(),
            flags: op.flags,
            lock_index: lock.index,
            holder: lock.holder,
            created: old.as_ref().map_or(self.at, |old| old.created),
            modified: unchanged.map_or(self.at, |old| old.modified),
            is_deleted: false,
            until: (op.ttl_ms > 0).then(|| self.m.age().plus(op.ttl_ms)),
        });

        let key = key_of::<ConsulKey>(&*op.key);
        let object = Some(Object::ConsulKey(new.clone()));
        match unchanged {
            Some(old) if old.until == new.until => {}
            Some(_) => self.set_object_silently(&key, object),
            None => self.set_object(&key, object),
        }
        without_value(&new)
    }

    fn delete_consul_key(&mut self, key: &str) {
        let until = Age((self.m.age().0 + TOMBSTONE_MS).next_multiple_of(MINUTE_MS));
        let tombstone = ConsulKey {
            key: key.into(),
            modified: self.at,
            is_deleted: true,
            until: Some(until),
            ..ConsulKey::default()
        };
        self.put_object(&key_of::<ConsulKey>(key), tombstone);
    }

    /// Handles a key whose time to live has ended, or whose tombstone has expired.
    pub(crate) fn consul_key_due(&mut self, name: &ObjectKey) {
        let Some(pair) = self.object::<ConsulKey>(name).cloned() else { return };
        if !pair.is_deleted {
            return self.delete_consul_key(&pair.key);
        }
        self.set_object_silently(name, None);
        self.set_table_index_silently(
            TableIndex::REAPED_TOMBSTONES,
            self.m.table_index(TableIndex::REAPED_TOMBSTONES).max(pair.modified.0),
        );
    }

    /// Releases or deletes a key whose holder's session has ended, and starts the lock delay.
    pub(crate) fn consul_key_holder_ended(&mut self, name: &ObjectKey) {
        const {
            assert!(
                ConsulKey::KIND < ConsulSession::KIND,
                "the objects of a session end in the order of their kinds"
            )
        };
        let pair = self.object::<ConsulKey>(name).expect("the session lists the key").clone();
        let session = pair
            .holder
            .and_then(|id| self.m.consul_session(id))
            .expect("a holder is a session")
            .clone();
        let delay_ms = session.lock_delay_ns.div_ceil(1_000_000).min(LOCK_DELAY_MAX_MS);
        if delay_ms > 0 {
            let delay = LockDelay { until: self.m.stamp.plus(delay_ms) };
            self.set_object_silently(&name.sibling::<LockDelay>(), Some(delay.into_object()));
        }
        if session.deletes {
            self.delete_consul_key(&pair.key)
        } else {
            self.put_object(name, ConsulKey { holder: None, modified: self.at, ..pair })
        }
    }
}

impl Machine {
    /// A key, or its tombstone.
    pub fn consul_key(&self, key: &str) -> Option<&Arc<ConsulKey>> {
        self.objects.shared(&key_of::<ConsulKey>(key))
    }

    fn live_consul_key(&self, key: &str) -> Option<&Arc<ConsulKey>> {
        self.consul_key(key).filter(|pair| !pair.is_deleted)
    }

    /// The keys and tombstones with a prefix, in order.
    pub fn consul_keys<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<ConsulKey>> {
        self.objects
            .list_shared(NamespaceId::DEFAULT, prefix.as_bytes(), Bound::Unbounded)
            .map(|(_, pair)| pair)
    }

    /// Refuses an operation without a key, and a lock during the key's lock delay.
    pub(super) fn check_key(&self, op: &ConsulOp) -> Result<(), Rejection> {
        let key = match op {
            ConsulOp::Key(op) if op.key.is_empty() && op.verb != KeyVerb::DeleteTree => {
                return Err(invalid("Must provide key"));
            }
            ConsulOp::Key(op) if op.verb == KeyVerb::Lock => &op.key,
            _ => return Ok(()),
        };
        match self.objects.get::<LockDelay>(&key_of::<LockDelay>(&**key)) {
            Some(delay) if delay.until > self.stamp => {
                Err(precondition_failed(format!("failed to lock key {key:?} due to lock delay")))
            }
            _ => Ok(()),
        }
    }

    /// Runs a verb that only reads or checks keys. The texts of the errors are Consul's.
    pub(super) fn read_key(&self, op: &KeyOp) -> Result<Vec<Row>, Rejection> {
        let key = &op.key;
        let refuse = |reason: String| Err(precondition_failed(reason));
        let text = |session: Option<Uuid>| session.map(|id| id.to_string()).unwrap_or_default();

        match (op.verb, self.live_consul_key(key)) {
            (KeyVerb::GetTree, _) => {
                let live = self.consul_keys(key).filter(|pair| !pair.is_deleted);
                Ok(live.cloned().map(Row::Key).collect())
            }
            (KeyVerb::Get | KeyVerb::GetOrEmpty, Some(pair)) => Ok(vec![Row::Key(pair.clone())]),
            (KeyVerb::GetOrEmpty, None) => {
                let empty = ConsulKey {
                    key: key.clone(),
                    flags: op.flags,
                    holder: op.session,
                    modified: op.index,
                    ..ConsulKey::default()
                };
                Ok(vec![Row::Key(empty.into())])
            }

            (KeyVerb::CheckNotExists, None) => Ok(Vec::new()),
            (KeyVerb::CheckNotExists, Some(_)) => refuse(format!("key {key:?} exists")),
            (KeyVerb::CheckSession, None) => {
                refuse(format!("failed to check session, key {key:?} doesn't exist"))
            }
            (KeyVerb::CheckIndex, None) => {
                refuse(format!("failed to check index, key {key:?} doesn't exist"))
            }
            (_, None) => refuse(format!("key {key:?} doesn't exist")),

            (KeyVerb::CheckSession, Some(pair)) if pair.holder != op.session => refuse(format!(
                "failed session check for key {key:?}, current session {:?} != {:?}",
                text(pair.holder),
                text(op.session)
            )),
            (KeyVerb::CheckIndex, Some(pair)) if pair.modified != op.index => refuse(format!(
                "failed index check for key {key:?}, current modify index {} != {}",
                pair.modified, op.index
            )),
            (_, Some(pair)) => Ok(vec![without_value(pair)]),
        }
    }
}

impl Read for v1::ConsulKeyListRequest {
    /// Lists a page of the Consul keys that match the search, and that the caller may read.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ConsulKeyListReply, RuleError> {
        let objects = &view.machine.objects;
        let walk = |from: Bound<&[u8]>| {
            objects.list::<ConsulKey>(view.namespace, self.prefix.as_bytes(), from)
        };
        let found = view.caller().visible(
            Kind::Keys,
            start_after(self.after.as_bytes()),
            walk,
            |(key, _)| key.name(),
        );

        let to_message = |pair: &ConsulKey| {
            let (value, value_bytes) = text_or_bytes(if self.values { &pair.value } else { &[] });
            v1::ConsulKey {
                key: pair.key.to_string(),
                value,
                value_bytes,
                size: pair.value.len() as u64,
                flags: pair.flags,
                create_revision: pair.created.0,
                mod_revision: pair.modified.0,
                session: pair.holder.map_or(0, |holder| holder.session().0),
            }
        };

        // Keys that are left out still reach `page`, which limits how many are examined.
        let wanted = self.contains.to_ascii_lowercase();
        let is_listed = |pair: &ConsulKey| {
            !pair.is_deleted
                && matches_search(&pair.key, &wanted)
                && view.caller().sees(Kind::Keys, pair.key.as_bytes())
        };
        let found = found
            .map(|(_, pair)| (pair.key.to_string(), is_listed(pair).then(|| to_message(pair))));
        let (keys, next) = page(found, page_limit(self.limit)?);
        Ok(v1::ConsulKeyListReply { keys, next, ..Default::default() })
    }
}

/// The result row for a write or a check. As in Consul, only reads return the value.
fn without_value(pair: &ConsulKey) -> Row {
    Row::Key(Arc::new(ConsulKey { value: Arc::default(), key: pair.key.clone(), ..*pair }))
}
