//! A transaction while it runs: what it has changed so far, and how to undo that.
//!
//! The rules of all primitives are methods of [`Commit`]. They change tables only through it, so
//! that each change is metered, sent to watchers, and undone if a later operation is refused.

use std::collections::{BTreeMap, BTreeSet};

use crate::entry::coded::encoded;
use crate::entry::command::{JobId, Limit, ServerInput, SessionApi, Ticket, Txn};
use crate::entry::record::{Meta, Record};
use crate::entry::reply::{
    ApplyOutput, Change, FailedCompare, OpReply, Rejection, Reply, SessionEvent, TxnReply,
};
use crate::entry::request_id::RequestId;
use crate::entry::rule_error::text;
use crate::state::Machine;
use crate::tables::counts::Delta;
use crate::tables::locks::{HoldKey, HoldMode, Lock, LockHold, LockShape};
use crate::tables::meter::{Meter, written_bytes};
use crate::tables::objects;
use crate::tables::schema::{
    LOCKS, LockEvent, Object, ObjectKey, Stored, ends_job, has_history, is_watched, kind_of,
};
use crate::tables::sessions::{Session, SessionAttrs};
use crate::tables::waits::{WaitTarget, Waiter, WaiterNumber};
use crate::types::*;

/// The parameters of a wait that an operation starts.
pub(crate) struct NewWaiter {
    pub(crate) on: Vec<ObjectKey>,
    /// Waiters with a lower rank are served first.
    pub(crate) rank: i64,
    /// Zero if the wait does not depend on a session.
    pub(crate) session: SessionId,
    pub(crate) owner: Box<[u8]>,
    pub(crate) deadline: Option<LogTime>,
    pub(crate) target: WaitTarget,
}

/// Codes for events that go into the state checksum in addition to changes. The codes must never
/// change.
pub(crate) mod sum_event {
    pub(crate) const WAIT_ENDED: u64 = 1;
    pub(crate) const WAIT_BEGAN: u64 = 2;
    pub(crate) const SESSION_CREATED: u64 = 3;
    pub(crate) const SESSION_ENDED: u64 = 4;
    pub(crate) const MEMBER: u64 = 5;
    pub(crate) const RESTORED: u64 = 6;
    pub(crate) const OBJECT: u64 = 7;
    pub(crate) const LOCK_HOLD: u64 = 8;
    pub(crate) const ENTRY_SKIPPED: u64 = 9;
}

/// An undo log entry: how to revert one step of a transaction.
pub(crate) enum Undo {
    Session(SessionId, Option<Session>),
    /// With the revision that created the key.
    Attach(SessionId, Key, Revision),
    Detach(SessionId, Key, Revision),
    Lock(ObjectKey, Option<Lock>),
    LockShape(ObjectKey, Option<LockShape>),
    LockHold(ObjectKey, HoldKey, Option<Box<LockHold>>),
    LockEvent(ObjectKey, Option<Box<LockEvent>>),
    Waiter(WaiterNumber, Option<Waiter>),
    Object(ObjectKey, Option<Object>),
}

impl Undo {
    /// Restores the old value in its table.
    fn undo(self, m: &mut Machine) {
        match self {
            Self::Session(id, old) => drop(m.sessions.set(id, old)),
            Self::Attach(id, key, created) => drop(m.detach_key(id, key.as_bytes(), created)),
            Self::Detach(id, key, created) => drop(m.attach_key(id, key.as_bytes(), created)),
            Self::Lock(key, old) => drop(m.locks.set_lock(&key, old)),
            Self::LockShape(key, old) => drop(m.locks.set_shape(&key, old)),
            Self::LockHold(key, at, old) => drop(m.locks.set_hold(&key, at, old.map(|hold| *hold))),
            Self::LockEvent(key, removed) => {
                m.objects.pop_lock_event(&key, removed.map(|event| *event))
            }
            Self::Waiter(number, old) => drop(m.waits.set(number, old)),
            Self::Object(key, old) => drop(m.objects.set(&key, old)),
        }
    }
}

/// A point within a transaction to which changes of objects can be rolled back.
pub(crate) struct Savepoint {
    steps: usize,
    changes: usize,
    index: u32,
}

/// Derived objects that are out of date. Many changes can affect the same large object, so they
/// only note it here, and `Commit::batched` writes it once.
#[derive(Default)]
pub(crate) struct Deferred {
    /// Consul nodes, in lower case, whose services must all be copied to the registry again.
    pub(crate) nodes: BTreeSet<String>,
    /// The same for single services, by node and id.
    pub(crate) mirrors: BTreeSet<(String, Box<str>)>,
    /// Registry services whose instances have changed, each with its evicted drained instances.
    pub(crate) services: BTreeMap<ObjectKey, Vec<Box<str>>>,
    /// The number of deleted children, by their parent znode.
    pub(crate) parents: BTreeMap<ObjectKey, u32>,
}

/// One transaction while it runs.
pub(crate) struct Commit<'a> {
    pub(crate) m: &'a mut Machine,
    pub(crate) out: &'a mut ApplyOutput,
    pub(crate) txn: &'a Txn,
    pub(crate) meter: Meter,
    /// Set while `Commit::batched` runs.
    pub(crate) deferred: Option<Deferred>,
    ticket: Ticket,
    /// Whether the reply must be built: for a caller waiting at this member, or for a later retry.
    pub(crate) needs_reply: bool,
    succeeded: bool,
    /// The revision before the transaction.
    pub(crate) base: Revision,
    /// The revision that the transaction is assigned if it changes anything.
    pub(crate) at: Revision,
    /// The number of changes so far.
    index: u32,
    keys_changed: bool,
    changes_before: usize,
    events_before: usize,
    undo: Vec<Undo>,
    /// The waits that the transaction has ended, with their replies.
    ended_waits: Vec<(WaiterNumber, Waiter, Result<OpReply, Rejection>)>,
    pub(crate) ended: Vec<SessionId>,
    /// For metrics: the queue of each attempt that has ended, and whether it succeeded.
    pub(crate) ended_attempts: Vec<(u64, bool)>,
    /// The sessions that were created in this commit. A fencing token is the commit's revision, so
    /// no session or lock can get two tokens in one commit.
    pub(crate) created: Vec<SessionId>,
    granted: BTreeSet<ObjectKey>,
    /// The locks of `granted` that were granted exclusively.
    granted_exclusively: BTreeSet<ObjectKey>,
    /// The locks in their general (non-compact) form, `Lock::Wide`, that the transaction has
    /// changed. Watchers get one change per lock, with its final state.
    pub(crate) touched: BTreeSet<ObjectKey>,
    /// The semaphore permits that the transaction has granted, by lock and slot.
    pub(crate) granted_slots: BTreeSet<(ObjectKey, u32)>,
    /// The wait that the transaction has started, if any.
    new_wait: Option<WaiterNumber>,
    /// Whether the current operation is the only one of its transaction. Only such an operation may
    /// wait.
    pub(crate) alone: bool,
    /// Keeps the changes so far even if the operation is refused. Only valid while `alone` is set.
    pub(crate) keeps_changes: bool,
    /// The server-generated input to the current call, such as a new session's id.
    pub(crate) server_input: ServerInput,
    /// The objects for which this commit's revision has been issued as a fencing token.
    tokens_issued: BTreeSet<ObjectKey>,
    /// The failed compare that selected the `otherwise` branch, until `Op::Explain` takes it.
    pub(crate) failed: Option<Box<FailedCompare>>,
}

impl<'a> Commit<'a> {
    pub(crate) fn new(
        m: &'a mut Machine,
        txn: &'a Txn,
        ticket: Ticket,
        out: &'a mut ApplyOutput,
        succeeded: bool,
    ) -> Self {
        Self {
            needs_reply: txn.request.is_some() || out.is_awaited(ticket),
            meter: Meter::unlimited(),
            deferred: None,
            base: m.revision,
            at: m.revision.next(),
            index: 0,
            keys_changed: false,
            changes_before: out.changes.len(),
            events_before: out.sessions.len(),
            undo: Vec::new(),
            ended_waits: Vec::new(),
            ended: Vec::new(),
            ended_attempts: Vec::new(),
            created: Vec::new(),
            granted: BTreeSet::new(),
            granted_exclusively: BTreeSet::new(),
            touched: BTreeSet::new(),
            granted_slots: BTreeSet::new(),
            new_wait: None,
            alone: false,
            keeps_changes: false,
            server_input: ServerInput::Nothing,
            tokens_issued: BTreeSet::new(),
            failed: None,
            m,
            out,
            txn,
            ticket,
            succeeded,
        }
    }

    /// Makes the changes final. Returns the waiter number if the transaction has started a wait.
    pub(crate) fn finish(mut self) -> Option<WaiterNumber> {
        self.push_lock_changes();
        self.out.work += self.meter.spent();

        // Only a transaction that has changed something takes a revision.
        assert!(self.m.revision == self.base, "revision {} was taken twice", self.at);
        if self.index > 0 {
            self.m.revision = self.at;
        }
        self.add_to_history();
        self.add_to_checksum();

        // These effects could not be undone, so they have waited until now.
        for session in self.ended {
            self.m.requests.forget_session(session);
        }
        for (queue, succeeded) in self.ended_attempts {
            self.m.objects.indexes.jobs.count_attempt(queue, succeeded);
        }
        for (number, waiter, result) in self.ended_waits {
            self.m.reply_to_waiter(number, waiter, result, self.out);
        }

        if let Some(number) = self.new_wait {
            self.m.sums.event([sum_event::WAIT_BEGAN, number, 0]);
        }
        self.new_wait
    }

    /// Keeps the changes of native objects for watchers that fall behind.
    fn add_to_history(&mut self) {
        let ring_max = self.m.limit(Limit::RingChanges);
        for change in &self.out.changes[self.changes_before..] {
            let key = change.record.key();
            if key[0] == Space::Native as u8 && kind_of(key).is_some_and(has_history) {
                self.m.ring_of(key).push(change.clone(), ring_max);
            }
        }
    }

    /// Adds all that has changed to the checksum with which members compare their states.
    fn add_to_checksum(&mut self) {
        let Self { m, out, .. } = self;
        for change in &out.changes[self.changes_before..] {
            m.sums.change(change);
        }

        for event in &out.sessions[self.events_before..] {
            match event {
                SessionEvent::Created { id, token, .. } => {
                    m.sums.event([sum_event::SESSION_CREATED, id.0, *token])
                }
                SessionEvent::Ended { id, token } => {
                    m.sums.event([sum_event::SESSION_ENDED, id.0, *token])
                }
                SessionEvent::ExpiryDropped { .. } | SessionEvent::Checkpoint { .. } => {}
            }
        }

        // The undo log also names the objects and holds whose changes watchers do not see. An
        // object may have been small in thousands of writes and large in the last, so it is only
        // hashed once.
        let mut hashed = BTreeMap::new();
        for undo in &self.undo {
            match undo {
                Undo::Object(key, _) => {
                    let parts = || objects::checksum_parts(key, m.objects.any(key));
                    let [name, digest] = *hashed.entry(key).or_insert_with(parts);
                    m.sums.event([sum_event::OBJECT, name, digest]);
                }
                Undo::LockHold(key, at, _) => {
                    let hold = m.locks.wide(key).and_then(|wide| wide.holds.get(at));
                    let depth = hold.map_or(0, |hold| hold.depth);
                    m.sums.event([sum_event::LOCK_HOLD, at.0.0, u64::from(depth)]);
                }
                _ => {}
            }
        }
    }

    /// Undoes all changes.
    pub(crate) fn undo(self) {
        let m = self.m;
        self.out.work += self.meter.spent();
        m.waits.next = self.new_wait.unwrap_or(m.waits.next);
        if self.keys_changed {
            m.keys.rollback(self.at);
        }
        self.undo.into_iter().rev().for_each(|step| step.undo(m));
        self.out.changes.truncate(self.changes_before);
        self.out.sessions.truncate(self.events_before);
    }

    /// Returns a savepoint to which [`Self::undo_objects`] can roll back.
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { steps: self.undo.len(), changes: self.out.changes.len(), index: self.index }
    }

    /// Undoes all changes since the savepoint. Panics if anything other than objects has changed.
    pub(crate) fn undo_objects(&mut self, since: &Savepoint) {
        for step in self.undo.drain(since.steps..).rev() {
            assert!(
                matches!(step, Undo::Object(..)),
                "only changes of objects can be undone alone"
            );
            step.undo(self.m);
        }
        self.out.changes.truncate(since.changes);
        self.index = since.index;
    }

    /// What the transaction has done so far: the steps that would undo it, and its changes.
    pub(crate) fn done(&self) -> (&[Undo], &[Change]) {
        (&self.undo, &self.out.changes[self.changes_before..])
    }

    /// The newest revision that this transaction sees.
    pub(crate) fn now(&self) -> Revision {
        if self.index > 0 { self.at } else { self.base }
    }

    pub(crate) fn next_index(&mut self) -> u32 {
        self.index += 1;
        self.index - 1
    }

    /// Adds the undo record of a step that has written `bytes`, and charges for both.
    fn push_undo(&mut self, step: Undo, bytes: usize) {
        self.meter.charge(bytes);
        self.undo.push(step);
    }

    // ---- Keys ----

    /// Writes a key, and attaches it to its owner.
    pub(crate) fn put_key(
        &mut self,
        key: &[u8],
        value: &[u8],
        tail: &[u8],
        owner: SessionId,
    ) -> Option<Record> {
        let index = self.next_index();
        let change = self.m.keys.put(key, value, tail, owner, self.at, index);
        self.record_key_change(change)
    }

    pub(crate) fn delete_key(&mut self, key: &[u8]) -> Option<Record> {
        let change = self.m.keys.delete(key, self.at, self.index)?;
        self.index += 1;
        self.record_key_change(change)
    }

    /// Updates the owners of the key, and sends the change to watchers. Returns the old version.
    fn record_key_change(&mut self, change: Change) -> Option<Record> {
        self.keys_changed = true;

        let old = change.before.as_ref().map(Record::meta).unwrap_or_default();
        let new = change.record.meta();
        if old.owner != new.owner {
            let key = change.record.key();
            if old.owner != SessionId(0) && self.m.detach_key(old.owner, key, old.create_revision) {
                self.push_undo(
                    Undo::Detach(old.owner, Key::from_bytes(key), old.create_revision),
                    key.len(),
                );
            }
            if new.owner != SessionId(0) && self.m.attach_key(new.owner, key, new.create_revision) {
                self.push_undo(
                    Undo::Attach(new.owner, Key::from_bytes(key), new.create_revision),
                    key.len(),
                );
            }
        }

        let before = change.before.clone();
        self.push_change(change);
        before
    }

    // ---- Sessions and waits ----

    pub(crate) fn set_session(&mut self, id: SessionId, session: Option<Session>) {
        // The attributes are shared by all versions of a session.
        let is_new = self.m.sessions.get(id).is_none();
        let bytes =
            session.as_ref().filter(|_| is_new).map_or(0, |session| encoded(&session.attrs).len());
        let old = self.m.sessions.set(id, session);
        self.push_undo(Undo::Session(id, old), bytes);
    }

    /// A live session in the transaction's namespace.
    pub(crate) fn session(&self, id: SessionId) -> Option<&Session> {
        self.m.session_in(self.txn.namespace, id)
    }

    /// Looks up the session that will own a lock, key or object. Fails if the session has ended,
    /// or belongs to ZooKeeper or Consul.
    pub(crate) fn live_session(&self, id: SessionId) -> Result<&Session, Rejection> {
        self.m
            .session_for(SessionApi::Native, self.txn.namespace, id)
            .ok_or(Rejection::SessionExpired { session: id })
    }

    /// The attributes of a session that receives a grant. If the session has been waiting, it may
    /// belong to a different namespace than this transaction.
    pub(crate) fn session_attrs(&self, id: SessionId) -> Result<&SessionAttrs, Rejection> {
        let session = self.m.sessions.get(id).ok_or(Rejection::SessionExpired { session: id })?;
        Ok(&session.attrs)
    }

    /// Turns the current operation into a wait. The caller gets its reply when the wait ends. This
    /// must be the transaction's only operation.
    pub(crate) fn wait(&mut self, new: NewWaiter) {
        assert!(self.alone, "only the one operation of a transaction may wait");
        let waiter = Waiter {
            on: new.on,
            rank: new.rank,
            session: new.session,
            owner: new.owner,
            since: self.m.stamp,
            deadline: new.deadline,
            callers: vec![self.ticket],
            principal: self.txn.principal.clone(),
            proof: self.txn.proof,
            request: self.txn.request,
            succeeded: self.succeeded,
            target: new.target,
        };
        let bytes = encoded(&waiter).len();

        let number = self.m.waits.next;
        self.m.waits.next += 1;
        let old = self.m.waits.set(number, Some(waiter));
        assert!(old.is_none(), "waiter {number} already exists");
        self.push_undo(Undo::Waiter(number, None), bytes);
        self.new_wait = Some(number);
    }

    /// Refuses a wait that would not be the only operation of its transaction.
    pub(crate) fn check_alone(&self) -> Result<(), Rejection> {
        let refused = || {
            Rejection::invalid("an operation that may wait must be the only one of its transaction")
        };
        if self.alone { Ok(()) } else { Err(refused()) }
    }

    /// Ends a wait with its reply.
    pub(crate) fn end_wait(&mut self, number: WaiterNumber, result: Result<OpReply, Rejection>) {
        if let Some(waiter) = self.m.waits.set(number, None) {
            let bytes = waiter.owner.len() + 32 * (waiter.on.len() + waiter.callers.len());
            self.push_undo(Undo::Waiter(number, Some(waiter.clone())), bytes);
            self.ended_waits.push((number, waiter, result));
        }
    }

    /// The waits of a session in one wait queue. With `request`, only the wait with that request
    /// id.
    pub(crate) fn waits_in(
        &self,
        queue: &ObjectKey,
        session: SessionId,
        request: Option<&RequestId>,
    ) -> Vec<WaiterNumber> {
        let Some(request) = request else { return self.m.waits.of_session_in(queue, session) };
        let mut waits = self.m.waits.of_request_in(queue, request);
        waits.retain(|number| {
            self.m.waits.get(*number).is_some_and(|waiter| waiter.session == session)
        });
        waits
    }

    // ---- Locks ----

    pub(crate) fn set_lock(&mut self, key: &ObjectKey, lock: Option<Lock>) {
        let old = self.m.locks.set_lock(key, lock);
        self.push_undo(Undo::Lock(key.clone(), old), key.as_bytes().len());
    }

    pub(crate) fn set_lock_shape(&mut self, key: &ObjectKey, shape: Option<LockShape>) {
        let old = self.m.locks.set_shape(key, shape);
        let slots = shape.map_or(0, |shape| shape.permits as usize);
        self.push_undo(Undo::LockShape(key.clone(), old), key.as_bytes().len() + 4 * slots);
    }

    pub(crate) fn set_lock_hold(&mut self, key: &ObjectKey, at: HoldKey, hold: Option<LockHold>) {
        let bytes = hold.as_ref().map_or(0, |hold| {
            let published = hold.published.as_ref().map_or(0, |published| published.value.len());
            hold.holder.owner.len() + published + 64 * hold.slots.len()
        });
        let old = self.m.locks.set_hold(key, at, hold);
        self.push_undo(Undo::LockHold(key.clone(), at, old.map(Box::new)), bytes);
    }

    /// Appends an event to a lock's event history in place. Fails, and returns the event, if the
    /// lock has no history yet.
    pub(crate) fn push_lock_event(
        &mut self,
        key: &ObjectKey,
        event: LockEvent,
    ) -> Result<(), LockEvent> {
        let bytes = event.owner.len() + event.detail.len();
        let removed = self.m.objects.push_lock_event(key, event)?;
        self.push_undo(Undo::LockEvent(key.clone(), removed.map(Box::new)), bytes);
        Ok(())
    }

    /// Sends the final state of the `touched` locks to watchers. No operation may follow.
    pub(crate) fn push_lock_changes(&mut self) {
        while let Some(lock) = self.touched.pop_first() {
            self.push_lock_change(&lock);
        }
    }

    fn push_lock_change(&mut self, key: &ObjectKey) {
        // For a `Lock::Plain`, watchers already got the change when the lock was granted.
        if matches!(self.m.locks.get(key), Some(Lock::Plain(_))) {
            return;
        }
        let index = self.next_index();
        let record = match self.m.locks.wide(key) {
            Some(wide) => wide.record(key, self.at, index),
            None => tombstone(key.as_bytes(), self.at, index),
        };
        self.push_change(Change { record, before: None });
    }

    /// Records that this revision is issued as a fencing token for the lock. A commit may do so
    /// only once per lock, unless the lock is granted in shared mode.
    pub(crate) fn record_grant(
        &mut self,
        key: &ObjectKey,
        mode: HoldMode,
    ) -> Result<(), Rejection> {
        let is_exclusive = mode == HoldMode::Exclusive;
        if self.granted_exclusively.contains(key) || (is_exclusive && self.granted.contains(key)) {
            return Err(Rejection::invalid(format!(
                "a transaction can grant lock `{}` only once",
                text(key.name())
            )));
        }
        let list = if is_exclusive { &mut self.granted_exclusively } else { &mut self.granted };
        list.insert(key.clone());
        Ok(())
    }

    pub(crate) fn push_change(&mut self, change: Change) {
        self.meter.charge(change.record.as_bytes().len());
        self.out.changes.push(change);
    }

    /// Attaches the previous version of a record to the newest change of that record.
    pub(crate) fn add_before(&mut self, before: Record) {
        let mut changes = self.out.changes[self.changes_before..].iter_mut().rev();
        if let Some(change) = changes.find(|change| change.record.key() == before.key()) {
            change.before = Some(before);
        }
    }

    // ---- Objects ----

    /// The id of a job that this commit enqueues next. It is never used twice.
    pub(crate) fn next_job_id(&self) -> JobId {
        JobId { revision: self.at.0, index: self.index }
    }

    /// The key of the object with this kind and name in the transaction's namespace.
    pub(crate) fn object_key<T: Stored>(&self, name: &[u8]) -> ObjectKey {
        ObjectKey::of::<T>(self.txn.namespace, name)
    }

    pub(crate) fn object<T: Stored>(&self, key: &ObjectKey) -> Option<&T> {
        self.m.objects.get(key)
    }

    /// Puts or replaces an object.
    pub(crate) fn put_object<T: Stored>(&mut self, key: &ObjectKey, object: T) {
        self.set_object(key, Some(object.into_object()));
    }

    pub(crate) fn remove_object(&mut self, key: &ObjectKey) {
        if self.m.objects.any(key).is_some() {
            self.set_object(key, None);
        }
    }

    pub(crate) fn set_object(&mut self, key: &ObjectKey, new: Option<Object>) {
        let index = self.next_index();
        let old = self.m.objects.set(key, new.clone());
        if is_watched(key.kind()) || ends_job(old.as_ref(), new.as_ref()) {
            let record = objects::record(key, new.as_ref(), self.at, index);
            // Watchers get the whole object, so they do not need the previous version. The
            // exception is a deleted znode, whose old ACL decides who may see the deletion.
            let removed =
                old.as_ref().filter(|old| new.is_none() && matches!(old, Object::Znode(_)));
            let before = removed.map(|removed| objects::record(key, Some(removed), self.at, index));
            if let Some(before) = &before {
                self.meter.charge(before.as_bytes().len());
            }
            self.push_change(Change { record, before });
        }
        self.push_object_undo(key, old, new.as_ref());
    }

    /// Puts, replaces or removes an unwatched object, without advancing the revision.
    pub(crate) fn set_object_silently(&mut self, key: &ObjectKey, new: Option<Object>) {
        let old = self.m.objects.set(key, new.clone());
        self.push_object_undo(key, old, new.as_ref());
    }

    fn push_object_undo(&mut self, key: &ObjectKey, old: Option<Object>, new: Option<&Object>) {
        let bytes = key.as_bytes().len() + new.map_or(0, |new| written_bytes(old.as_ref(), new));
        self.push_undo(Undo::Object(key.clone(), old), bytes);
    }

    /// Issues this revision as a token of the object. A commit can do that only once for each
    /// object.
    pub(crate) fn issue_token(&mut self, key: &ObjectKey) -> Result<Revision, Rejection> {
        if self.tokens_issued.contains(key) {
            // Strip the scope that precedes the name of an idempotency record.
            let name = key.name().rsplit(|&byte| byte == 0).next().map(text).unwrap_or_default();
            return Err(Rejection::invalid(format!(
                "a transaction can give `{name}` only one token"
            )));
        }
        self.tokens_issued.insert(key.clone());
        Ok(self.at)
    }
}

impl Machine {
    /// Attaches a key to a session. Returns `true` if it was not attached before.
    fn attach_key(&mut self, id: SessionId, key: &[u8], created: Revision) -> bool {
        self.objects.indexes.recipe_locks.update_key(key, id, created, Delta::Add);
        self.sessions.attach(id, key)
    }

    /// Detaches a key from a session. Returns `true` if it was attached.
    fn detach_key(&mut self, id: SessionId, key: &[u8], created: Revision) -> bool {
        self.objects.indexes.recipe_locks.update_key(key, id, created, Delta::Remove);
        self.sessions.detach(id, key)
    }

    /// Ends a wait with its reply, for all callers that sent the request.
    pub(crate) fn reply_to_waiter(
        &mut self,
        number: WaiterNumber,
        waiter: Waiter,
        result: Result<OpReply, Rejection>,
        out: &mut ApplyOutput,
    ) {
        if let Ok(reply) = &result {
            self.metrics.record_reply(reply);
            if waiter.on.first().is_some_and(|on| on.kind() == LOCKS) {
                self.metrics.record_lock_wait(self.stamp.0 - waiter.since.0);
            }
        }

        let result =
            result.map(|reply| TxnReply { succeeded: waiter.succeeded, results: vec![reply] });
        self.sums.event([sum_event::WAIT_ENDED, number, u64::from(result.is_ok())]);
        let reply = Reply { revision: self.revision, replayed: false, result };
        if let Some(request) = &waiter.request {
            self.requests.remember_waiter_reply(
                &waiter.principal,
                request,
                number,
                &reply,
                self.stamp,
            );
        }

        // Usually there is one caller, and nothing is copied.
        let callers: Vec<Ticket> =
            waiter.callers.into_iter().filter(|caller| out.is_awaited(*caller)).collect();
        let replies = std::iter::repeat_n(reply, callers.len());
        out.replies.extend(callers.into_iter().zip(replies));
    }
}

pub(crate) fn tombstone(key: &[u8], at: Revision, index: u32) -> Record {
    let meta = Meta { tombstone: true, mod_revision: at, index, ..Meta::default() };
    Record::new(key, meta, b"", b"")
}

pub(crate) fn fenced(name: &[u8], presented: Revision, lock: Option<&Lock>) -> Rejection {
    Rejection::Fenced {
        name: name.into(),
        presented,
        newest: lock.map_or(Revision(0), Lock::newest),
        holder: lock.and_then(Lock::holder).cloned(),
    }
}
