//! Changes of objects that no request asks for: a deadline has passed, a session has ended, a
//! waiter was removed, or memory is short.
//!
//! `tables/schema/` declares each object's deadlines and session.

use crate::commit::{Commit, Deferred};
use crate::entry::consul::{CatalogCheck, CatalogNode, ConsulKey, ConsulSession, LockDelay};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::text;
use crate::entry::tree::Znode;
use crate::tables::schema::{
    CheckDeadline, Crash, Hold, HoldState, IdempotencyRecord, Instance, Job, LOCKS, LockEvents,
    ObjectKey, Pool, Queue, RecordFile, RecordTombstone, Service, Stored, StoredSum, TenantRate,
};

impl Commit<'_> {
    /// Calls `run`, and then updates each derived object that it has affected once. That keeps the
    /// work linear if `run` changes many checks of one node, or many instances of one service.
    /// After an error the derived objects are out of date, so the commit must be undone.
    pub(crate) fn batched<T>(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        if self.deferred.is_some() {
            return run(self);
        }
        self.deferred = Some(Deferred::default());
        let result = run(self).and_then(|value| self.update_mirrors().map(|()| value));
        let Deferred { services, parents, .. } = self.deferred.take().unwrap_or_default();
        if result.is_ok() {
            services.into_iter().for_each(|(key, drained)| self.instances_changed(&key, drained));
            parents
                .into_iter()
                .for_each(|(key, deleted)| self.record_child_changes(&key, 0, deleted));
        }
        result
    }

    /// Handles an object whose deadline has passed, whichever clock it uses (log time, store age or
    /// wall clock). This must remove the object, or leave it with a later deadline or none.
    pub(crate) fn object_due(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        match key.kind() {
            Hold::KIND => self.hold_due(key),
            IdempotencyRecord::KIND => self.idempotency_record_due(key),
            RecordFile::KIND => self.record_file_due(key),
            Job::KIND => self.job_due(key),
            Queue::KIND => self.queue_due(key),
            TenantRate::KIND => self.tenant_rate_due(key),
            LockEvents::KIND => self.lock_events_due(key),

            Instance::KIND => self.instance_due(key),
            CheckDeadline::KIND => self.heartbeat_missed(key),
            Service::KIND | Crash::KIND => self.remove_object(key),

            CatalogCheck::KIND => self.batched(|commit| commit.check_due(key))?,
            CatalogNode::KIND => self.remove_node(&text(key.name()))?,
            ConsulKey::KIND => self.consul_key_due(key),
            Znode::KIND => self.delete_znode(key),

            LockDelay::KIND | RecordTombstone::KIND | StoredSum::KIND => {
                self.set_object_silently(key, None)
            }
            _ => panic!("{key:?} has a deadline, but no rule for it"),
        }
        Ok(())
    }

    /// Handles an object whose session has ended.
    pub(crate) fn session_of_object_ended(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        self.check_budget()?;
        match key.kind() {
            CatalogNode::KIND => self.agent_session_ended(key)?,
            Hold::KIND => self.release_hold(key, HoldState::Cancelled),
            Instance::KIND => self.session_of_instance_ended(key),
            Znode::KIND => self.delete_znode(key),
            ConsulSession::KIND => self.consul_session_ended(key),
            ConsulKey::KIND => self.consul_key_holder_ended(key),
            _ => panic!("{key:?} depends on a session, but has no rule for its end"),
        }
        Ok(())
    }

    /// Serves the waiters that were queued behind a waiter that has timed out or lost its session.
    pub(crate) fn waiter_removed(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        match key.kind() {
            LOCKS => self.serve_lock_waiters([key.clone()])?,
            Pool::KIND => self.serve_waiters_of_pool(key),
            _ => {}
        }
        Ok(())
    }

    /// Drops an object, or the part of it that is no longer needed. Afterwards `droppable` must
    /// return `None`, or a later time.
    pub(crate) fn drop_unneeded(&mut self, key: &ObjectKey) {
        match key.kind() {
            LockEvents::KIND => self.drop_lock_events(key),
            ConsulKey::KIND => self.consul_key_due(key),
            _ => self.set_object_silently(key, None),
        }
    }
}
