//! A second, naive implementation of the whole state machine, with maps and copies and no regard
//! for speed. The machine must agree with it in every field (`crate::lists`).
//!
//! It was written from the rules (the project's semantics, etcd's documents), not from the
//! machine's code. It has no indexes. It undoes a refused transaction by restoring a copy.
//!
//! It omits transaction budgets, rejection messages, and the native primitives, which have their
//! own checks in `crate::oracle`.

mod members;

use members::Members;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;

/// How long deduplication remembers a standalone request id, or an unused series of numbered
/// requests.
const RETENTION_MS: u64 = 600_000;
/// The granularity of the last-use timestamp for a request series (a client's numbered requests).
const USE_MS: u64 = 1_000;

#[derive(Clone, Debug)]
struct Session {
    create: SessionCreate,
    token: SessionToken,
    released: Vec<(Vec<u8>, Revision)>,
}

#[derive(Clone, Debug)]
struct Waiter {
    number: u64,
    name: Vec<u8>,
    session: SessionId,
    owner: Vec<u8>,
    since: LogTime,
    deadline: Option<LogTime>,
    callers: Vec<Ticket>,
    request: Option<RequestKey>,
    succeeded: bool,
}

/// How many callers may wait under one request id.
const CALLERS_MAX: usize = 8;

/// The scope within which request sequence numbers are unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    OneShot([u8; 16]),
    Session(SessionId),
    Series(u64),
}

type RequestKey = (Scope, u64);

#[derive(Clone, Debug)]
struct RememberedRequest {
    txn: Txn,
    state: RequestState,
}

#[derive(Clone, Debug)]
enum RequestState {
    Waiting(u64),
    Completed(LogTime, Reply),
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    commits: u64,
    compacted: Option<u64>,
    stamp: LogTime,
    index: Index,
    term: Term,
    /// All versions of each key.
    keys: BTreeMap<Vec<u8>, Vec<Record>>,
    sessions: BTreeMap<SessionId, Session>,
    locks: BTreeMap<Vec<u8>, Holder>,
    waiters: Vec<Waiter>,
    next_waiter: u64,
    requests: BTreeMap<RequestKey, RememberedRequest>,
    /// For each scope, the sequence number below which all replies have been acknowledged.
    acked: BTreeMap<Scope, u64>,
    /// When each series of numbered requests was last used.
    series: BTreeMap<u64, LogTime>,
    /// The limits that were changed from their defaults.
    limits: BTreeMap<Limit, u64>,
    members: Members,
    commit: PendingCommit,
}

/// The running transaction and its effects so far.
#[derive(Clone, Debug, Default)]
struct PendingCommit {
    caller: Ticket,
    request: Option<RequestKey>,
    succeeded: bool,
    changes: u32,
    changed: Vec<Record>,
    granted: BTreeSet<Vec<u8>>,
    created: BTreeSet<SessionId>,
    ended: Vec<SessionId>,
    ended_waits: Vec<(Waiter, Result<OpReply, Rejection>)>,
    /// Whether the transaction blocked, for example on a lock, so that its reply is deferred.
    waits: bool,
}

/// The results of an entry, in order: the records of changed keys, and the replies.
#[derive(Debug, Default, PartialEq)]
pub struct ExpectedResults {
    pub keys: Vec<Record>,
    pub replies: Vec<(Ticket, Reply)>,
}

/// Where a list of operations stands in its transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Nesting {
    TopLevel,
    Nested,
}

impl Model {
    /// The empty store is at revision 1.
    pub fn revision(&self) -> u64 {
        self.commits + 1
    }

    pub fn compacted(&self) -> u64 {
        self.compacted.unwrap_or(0)
    }

    pub fn sessions(&self) -> Vec<(SessionId, SessionToken)> {
        self.sessions.iter().map(|(id, s)| (*id, s.token)).collect()
    }

    /// The holder of each lock, and the sessions that wait for it, in order.
    pub fn locks(&self) -> Vec<(Vec<u8>, Holder, Vec<SessionId>)> {
        let queue = |name: &[u8]| {
            self.waiters.iter().filter(|w| w.name == name).map(|w| w.session).collect()
        };
        self.locks
            .iter()
            .map(|(name, holder)| (name.clone(), holder.clone(), queue(name)))
            .collect()
    }

    pub fn members(&self) -> &[MemberRecord] {
        &self.members.all
    }

    fn limit(&self, limit: Limit) -> u64 {
        self.limits.get(&limit).copied().unwrap_or(limit.default_value())
    }

    pub fn holder(&self, name: &[u8]) -> Option<&Holder> {
        self.locks.get(name)
    }

    pub fn live(&self) -> Vec<Record> {
        let now = self.revision();
        self.keys.keys().filter_map(|key| self.at(key, now)).collect()
    }

    /// Applies a log entry, and returns the replies and changes that the machine must produce.
    pub fn apply(&mut self, at: Position, batch: &Batch) -> ExpectedResults {
        let mut expected = ExpectedResults::default();
        self.index = at.index;
        self.term = at.term;
        self.stamp = batch.stamp;

        // Whatever has expired by the entry's time ends before its transactions run.
        self.end_due(&mut expected);
        let stamp = self.stamp;
        self.requests.retain(|(scope, _), request| match request.state {
            RequestState::Completed(at, _) => {
                !matches!(scope, Scope::OneShot(_)) || at.plus(RETENTION_MS) > stamp
            }
            RequestState::Waiting(_) => true,
        });
        self.end_unused_series();

        for (i, txn) in batch.txns.iter().enumerate() {
            let ticket = Ticket {
                member: batch.origin.member,
                boot: batch.origin.boot,
                number: batch.origin.first + i as u64,
            };
            if let Some(reply) = self.apply_txn(txn, ticket, &mut expected) {
                expected.replies.push((ticket, reply));
            }
        }
        expected
    }

    fn end_due(&mut self, expected: &mut ExpectedResults) {
        let now = self.stamp;
        let mut due: Vec<Waiter> =
            self.waiters.iter().filter(|w| w.deadline.is_some_and(|d| d <= now)).cloned().collect();
        due.sort_by_key(|w| (w.deadline, w.number));
        for waiter in due {
            self.waiters.retain(|w| w.number != waiter.number);
            let rejection = Rejection::TimeoutWaiting {
                name: waiter.name.clone().into(),
                waited_ms: now.0 - waiter.since.0,
                holder: self.locks.get(&waiter.name).cloned(),
            };
            self.complete_waiter(waiter, Err(rejection), expected);
        }
    }

    fn end_unused_series(&mut self) {
        while let Some((used, id)) = self.series.iter().map(|(id, used)| (*used, *id)).min()
            && used.plus(RETENTION_MS + USE_MS) <= self.stamp
        {
            // A request series (a client's numbered requests) must not expire while one of its
            // requests is still blocked.
            let waits = |r: &RememberedRequest| matches!(r.state, RequestState::Waiting(_));
            if self.requests.iter().any(|((scope, _), r)| *scope == Scope::Series(id) && waits(r)) {
                self.use_scope(Scope::Series(id));
            } else {
                self.forget(Scope::Series(id));
                self.series.remove(&id);
            }
        }
    }

    fn use_scope(&mut self, scope: Scope) {
        if let Scope::Series(id) = scope
            && let Some(used) =
                self.series.get_mut(&id).filter(|used| used.plus(USE_MS) <= self.stamp)
        {
            *used = self.stamp;
        }
    }

    fn forget(&mut self, scope: Scope) {
        self.acked.remove(&scope);
        self.requests.retain(|(of, _), _| *of != scope);
    }

    fn complete_waiter(
        &mut self,
        waiter: Waiter,
        result: Result<OpReply, Rejection>,
        expected: &mut ExpectedResults,
    ) {
        let reply =
            self.reply(result.map(|r| TxnReply { succeeded: waiter.succeeded, results: vec![r] }));
        if let Some((key, r)) =
            waiter.request.and_then(|key| Some((key, self.requests.get_mut(&key)?)))
            && matches!(r.state, RequestState::Waiting(n) if n == waiter.number)
        {
            r.state = RequestState::Completed(self.stamp, reply.clone());
            self.use_scope(key.0);
        }
        expected.replies.extend(waiter.callers.into_iter().map(|caller| (caller, reply.clone())));
    }

    /// Runs a transaction at most once for its request id. Returns `None` while it waits for a
    /// lock.
    ///
    /// Each remembered request takes one of a limited number of slots. A transaction that only ends
    /// sessions or releases locks runs even if none is free, and is then not remembered.
    fn apply_txn(
        &mut self,
        txn: &Txn,
        ticket: Ticket,
        expected: &mut ExpectedResults,
    ) -> Option<Reply> {
        let key = txn.request.map(request_key);

        // Free the slots of the replies that the client has received.
        if let Some(request) = txn.request
            && let Err(rejection) = self.acknowledge(request)
        {
            if rejection == rate_limited() && needs_no_slot(txn) {
                return self.run(txn, ticket, None, expected);
            }
            return Some(self.reply(Err(rejection)));
        }

        // A retry gets the remembered reply, or joins the wait of the first attempt.
        let bare = Txn { request: None, ..txn.clone() };
        if let Some(original) = key.and_then(|key| self.requests.get(&key)) {
            if original.txn != bare {
                return Some(self.reply(Err(Rejection::Mismatch)));
            }
            match original.state.clone() {
                RequestState::Completed(_, reply) => {
                    return Some(Reply { replayed: true, ..reply });
                }
                RequestState::Waiting(number) => {
                    let callers =
                        &mut self.waiters.iter_mut().find(|w| w.number == number)?.callers;
                    callers.push(ticket);
                    // Only a limited number of retries may share one wait, so the oldest gives way.
                    if callers.len() > CALLERS_MAX {
                        let oldest = callers.remove(0);
                        expected.replies.push((oldest, self.reply(Err(too_many_retries()))));
                    }
                    return None;
                }
            }
        }

        // A new request id needs a free slot.
        let is_full = match key {
            None => false,
            Some((Scope::OneShot(_), _)) => self.one_shots() >= self.limit(Limit::OneShotRequests),
            Some((scope, _)) => {
                let open = self.requests.keys().filter(|(of, _)| *of == scope).count();
                open as u64 >= self.limit(Limit::SessionRequests)
            }
        };
        if is_full && needs_no_slot(txn) {
            return self.run(txn, ticket, None, expected);
        } else if is_full {
            return Some(self.reply(Err(rate_limited())));
        }

        let session_token = |model: &Self| match key {
            Some((Scope::Session(id), _)) => model.sessions.get(&id).map(|session| session.token),
            _ => None,
        };
        let token_before = session_token(self);
        let reply = self.run(txn, ticket, key, expected);

        // Remember the request, unless it ended its own session: a session's remembered requests
        // end with it.
        if let Some(key) = key
            && session_token(self) == token_before
        {
            let state = match &reply {
                Some(reply) => RequestState::Completed(self.stamp, reply.clone()),
                None => RequestState::Waiting(self.next_waiter),
            };
            self.requests.insert(key, RememberedRequest { txn: bare, state });
        }
        reply
    }

    /// Forgets the replies that a client has acknowledged. Retrying an acknowledged request is
    /// refused.
    ///
    /// Requests are numbered within a scope, which is a session or a series that the client
    /// chose. Each request acknowledges all replies in its scope below `acked_below`.
    fn acknowledge(&mut self, request: RequestId) -> Result<(), Rejection> {
        let (scope, _) = request_key(request);
        // `forgotten` is the rejection for a request whose reply is no longer remembered.
        let (seq, acked_below, forgotten) = match request {
            RequestId::Uuid(_) => return Ok(()),
            RequestId::Session { session, seq, acked_below } => {
                (seq, acked_below, forgotten_with_session(session))
            }
            RequestId::Series { seq, acked_below, .. } => (seq, acked_below, too_many_retries()),
        };

        // A session must already exist, but a series begins with its first request.
        match scope {
            Scope::Session(id) if !self.sessions.contains_key(&id) => return Err(forgotten),
            Scope::Series(id) if !self.series.contains_key(&id) => {
                // A series counts against the same limit as requests with a UUID.
                if self.one_shots() >= self.limit(Limit::OneShotRequests) {
                    return Err(rate_limited());
                }
                if seq < acked_below {
                    return Err(forgotten);
                }
                self.series.insert(id, self.stamp);
            }
            _ => {}
        }

        let acked = self.acked.entry(scope).or_default();
        *acked = acked_below.max(*acked);
        let acked = *acked;
        self.requests.retain(|(of, seq), _| *of != scope || *seq >= acked);
        self.use_scope(scope);
        if seq < acked { Err(forgotten) } else { Ok(()) }
    }

    /// The number of remembered standalone request ids and request series, which share one limit.
    fn one_shots(&self) -> u64 {
        let requests = self.requests.keys().filter(|(scope, _)| matches!(scope, Scope::OneShot(_)));
        (requests.count() + self.series.len()) as u64
    }

    fn reply(&self, result: Result<TxnReply, Rejection>) -> Reply {
        Reply { revision: Revision(self.revision()), replayed: false, result }
    }

    /// Runs a transaction completely or not at all. Returns `None` if it waits for a lock.
    fn run(
        &mut self,
        txn: &Txn,
        caller: Ticket,
        request: Option<RequestKey>,
        expected: &mut ExpectedResults,
    ) -> Option<Reply> {
        if writes_twice(&txn.then) || writes_twice(&txn.otherwise) {
            return Some(self.reply(Err(Rejection::DuplicateKey)));
        }
        if let Err(rejection) = txn.requires.iter().try_for_each(|required| self.require(required))
        {
            return Some(self.reply(Err(rejection)));
        }

        // Comparisons see the state before the transaction, and a rejection restores that state.
        let base = self.clone();
        let succeeded = txn.compares.iter().all(|c| base.holds(c));
        self.commit = PendingCommit { caller, request, succeeded, ..PendingCommit::default() };
        let ops = if succeeded { &txn.then } else { &txn.otherwise };
        let results = match self.run_ops(&base, ops, Nesting::TopLevel) {
            Ok(results) => results,
            Err(rejection) => {
                *self = base;
                return Some(self.reply(Err(rejection)));
            }
        };

        // Commit. Only a transaction that changed something takes a revision.
        let commit = std::mem::take(&mut self.commit);
        self.commits += u64::from(commit.changes > 0);
        expected.keys.extend(commit.changed);
        for session in commit.ended {
            self.forget(Scope::Session(session));
        }
        for (waiter, result) in commit.ended_waits {
            self.complete_waiter(waiter, result, expected);
        }
        (!commit.waits).then(|| self.reply(Ok(TxnReply { succeeded, results })))
    }

    fn require(&self, required: &RequireLock) -> Result<(), Rejection> {
        match self.locks.get(&*required.name) {
            Some(holder) if holder.token == required.token => Ok(()),
            holder => Err(fenced(&required.name, required.token, holder)),
        }
    }

    /// Whether a comparison is true for every key in its span.
    fn holds(&self, compare: &Compare) -> bool {
        let live: Vec<Record> =
            self.live().into_iter().filter(|r| compare.span.contains(r.key())).collect();
        // As in etcd, an empty span counts as one key with all numbers zero and no value.
        let metas: Vec<(Meta, Option<Vec<u8>>)> = if live.is_empty() {
            vec![(Meta::default(), None)]
        } else {
            live.iter().map(|r| (r.meta(), Some(r.value().to_vec()))).collect()
        };

        metas.iter().all(|(meta, value)| {
            let order = match &compare.target {
                CompareTarget::Condition(_) => return false,
                CompareTarget::Version(n) => (meta.version as i64).cmp(n),
                CompareTarget::CreateRevision(n) => (meta.create_revision.0 as i64).cmp(n),
                CompareTarget::ModRevision(n) => (meta.mod_revision.0 as i64).cmp(n),
                CompareTarget::Lease(n) => (meta.owner.0 as i64).cmp(n),
                CompareTarget::Value(v) => match value {
                    None => return false,
                    Some(value) => value.as_slice().cmp(v),
                },
            };
            match compare.relation {
                Relation::Equal => order.is_eq(),
                Relation::NotEqual => order.is_ne(),
                Relation::Greater => order.is_gt(),
                Relation::Less => order.is_lt(),
            }
        })
    }

    /// Runs operations in order, until one is rejected. `base` is the state before the transaction.
    fn run_ops(
        &mut self,
        base: &Model,
        ops: &[Op],
        nesting: Nesting,
    ) -> Result<Vec<OpReply>, Rejection> {
        let alone = nesting == Nesting::TopLevel && ops.len() == 1;
        let mut results = Vec::new();
        for op in ops {
            results.push(match op {
                Op::Put(put) => self.put(put)?,
                Op::Delete(delete) => self.delete(delete),
                Op::Range(range) => OpReply::Range(self.range(range, base.revision())?),
                Op::Txn(sub) => {
                    let succeeded = sub.compares.iter().all(|c| base.holds(c));
                    let ops = if succeeded { &sub.then } else { &sub.otherwise };
                    let results = self.run_ops(base, ops, Nesting::Nested)?;
                    OpReply::Txn(TxnReply { succeeded, results })
                }

                Op::SessionCreate(create) => {
                    self.may_create(create)?;
                    let token = self.create(create);
                    OpReply::SessionCreated { id: create.id, token, ttl_ms: create.ttl_ms }
                }
                Op::SessionEnd { session, token } => self.session_end(*session, *token)?,
                Op::SessionExpire { session, token, term } => {
                    // Ignore an expiry from another term, or for an earlier session with this id.
                    if self.sessions.get(session).is_some_and(|s| s.token == *token)
                        && self.term == *term
                    {
                        self.end(*session)?;
                        OpReply::SessionEnded
                    } else {
                        OpReply::Done
                    }
                }
                Op::Call(logged) => match &logged.call {
                    Call::LockAcquire(request) => {
                        self.acquire(request, logged.server_input, alone)?
                    }
                    Call::LockRelease(request) => self.release(request)?,
                    Call::LockCancelWait(request) => self.cancel(request)?,
                    other => unreachable!("the model knows nothing of {other:?}"),
                },

                // Each of the remaining operations must be the only one in its transaction.
                _ if !alone => return invalid("alone"),
                Op::Compact { revision } => self.compact(*revision)?,
                Op::SetLimit { limit, value } => {
                    self.limits.insert(*limit, *value);
                    OpReply::Done
                }
                Op::RaiseVersion { to } => self.members.raise(*to)?,
                op => self.members.change(op)?,
            });
        }
        Ok(results)
    }

    fn at_commit(&self) -> Revision {
        Revision(self.revision() + 1)
    }

    fn next_index(&mut self) -> u32 {
        self.commit.changes += 1;
        self.commit.changes - 1
    }

    fn at(&self, key: &[u8], revision: u64) -> Option<Record> {
        let record =
            self.keys.get(key)?.iter().rfind(|record| record.mod_revision().0 <= revision)?;
        (!record.is_tombstone()).then(|| record.clone())
    }

    /// The newest version of a key, including changes by the running transaction.
    fn newest(&self, key: &[u8]) -> Option<Record> {
        self.at(key, u64::MAX)
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>, owner: SessionId) -> Option<Record> {
        let before = self.newest(key);
        let old = before.as_ref().map(Record::meta);
        let at = self.at_commit();
        let index = self.next_index();
        let meta = match value {
            None => Meta { tombstone: true, mod_revision: at, index, ..Meta::default() },
            Some(_) => Meta {
                tombstone: false,
                mod_revision: at,
                index,
                create_revision: old.map_or(at, |m| m.create_revision),
                version: old.map_or(1, |m| m.version + 1),
                owner,
            },
        };

        let record = Record::new(key, meta, b"", value.unwrap_or_default());
        self.commit.changed.push(record.clone());
        self.keys.entry(key.to_vec()).or_default().push(record);
        before
    }

    /// Writes a key, optionally keeping its current value or session.
    fn put(&mut self, put: &Put) -> Result<OpReply, Rejection> {
        if put.session.0 != 0 && !self.sessions.contains_key(&put.session) {
            return Err(Rejection::SessionNotFound { session: put.session });
        }
        let existing = self.newest(put.key.as_bytes());
        if (put.keep_value || put.keep_session) && existing.is_none() {
            return Err(Rejection::KeyNotFound);
        }

        let value = match &existing {
            Some(record) if put.keep_value => record.value().to_vec(),
            _ => put.value.to_vec(),
        };
        let owner = match &existing {
            Some(record) if put.keep_session => record.meta().owner,
            _ => put.session,
        };

        // Only a key that is new to its session counts against that session's limit.
        if existing.is_none_or(|r| r.meta().owner != owner) {
            self.check_object_limit(owner)?;
        }
        let prev = self.write(put.key.as_bytes(), Some(&value), owner);
        Ok(OpReply::Put { prev: prev.filter(|_| put.prev) })
    }

    /// Checks the limit on how many keys, locks and waits a native session may own.
    fn check_object_limit(&self, id: SessionId) -> Result<(), Rejection> {
        let is_native = self.sessions.get(&id).is_some_and(|s| s.create.api == SessionApi::Native);
        let keys = self
            .keys
            .keys()
            .filter_map(|k| self.newest(k))
            .filter(|r| r.meta().owner == id)
            .count();
        let locks = self.locks.values().filter(|holder| holder.session == id).count();
        let waits = self.waiters.iter().filter(|waiter| waiter.session == id).count();
        let limit = self.limit(Limit::SessionResources);
        if is_native && (keys + locks + waits) as u64 >= limit {
            return Err(Rejection::Quota { subject: "", limit });
        }
        Ok(())
    }

    fn delete(&mut self, delete: &Delete) -> OpReply {
        let keys: Vec<Vec<u8>> =
            self.keys.keys().filter(|k| delete.span.contains(k)).cloned().collect();
        let mut prev = Vec::new();
        for key in keys {
            if self.newest(&key).is_some() {
                prev.extend(self.write(&key, None, SessionId(0)));
            }
        }
        OpReply::Delete {
            deleted: prev.len() as u64,
            prev: if delete.prev { prev } else { Vec::new() },
        }
    }

    /// Reads, filters, sorts and limits a range of keys as etcd does. `base` is the revision before
    /// the transaction.
    fn range(&self, range: &Range, base: u64) -> Result<RangeReply, Rejection> {
        // Revision 0 reads the newest state. Any other must still be in the history.
        if range.revision > base as i64 {
            return Err(Rejection::FutureRevision { current: Revision(base) });
        }
        if range.revision != 0
            && self.compacted.is_some_and(|compacted| range.revision < compacted as i64)
        {
            return Err(Rejection::Compacted { lowest: Revision(self.compacted()) });
        }

        // The count covers the whole span, regardless of filters and the limit.
        let at = if range.revision <= 0 { u64::MAX } else { range.revision as u64 };
        let mut records: Vec<Record> = self
            .keys
            .keys()
            .filter(|k| range.span.contains(k))
            .filter_map(|k| self.at(k, at))
            .collect();
        let count = records.len() as u64;
        let mut reply =
            RangeReply { records: Vec::new(), count, more: false, keys_only: range.keys_only };
        if range.count_only {
            return Ok(reply);
        }

        let bounds = [
            range.min_mod_revision,
            range.max_mod_revision,
            range.min_create_revision,
            range.max_create_revision,
        ];
        let limit = usize::try_from(range.limit).unwrap_or(0);
        // Without a sort order and revision filters, the limit is applied in key order, before any
        // sorting.
        let cut_first = range.order == Order::None && bounds == [0; 4] && limit > 0;
        if cut_first {
            // The extra record shows whether there are more.
            records.truncate(limit + 1);
        }

        // Apply the revision filters. A bound of 0 is unset.
        records.retain(|record| {
            let modified = record.meta().mod_revision.0 as i64;
            let created = record.meta().create_revision.0 as i64;
            let within =
                |n: i64, min: i64, max: i64| (min == 0 || n >= min) && (max == 0 || n <= max);
            within(modified, range.min_mod_revision, range.max_mod_revision)
                && within(created, range.min_create_revision, range.max_create_revision)
        });

        if range.order != Order::None || range.sort_by != SortBy::Key {
            records.sort_by(|a, b| {
                let order = match range.sort_by {
                    SortBy::Key => a.key().cmp(b.key()),
                    SortBy::Version => a.meta().version.cmp(&b.meta().version),
                    SortBy::CreateRevision => {
                        a.meta().create_revision.cmp(&b.meta().create_revision)
                    }
                    SortBy::ModRevision => a.meta().mod_revision.cmp(&b.meta().mod_revision),
                    SortBy::Value => a.value().cmp(b.value()),
                };
                if range.order == Order::Descending { order.reverse() } else { order }
            });
        }

        if limit > 0 && records.len() > limit {
            records.truncate(limit);
            reply.more = true;
        }
        reply.records = records;
        Ok(reply)
    }

    fn compact(&mut self, revision: i64) -> Result<OpReply, Rejection> {
        if revision <= self.compacted.map_or(-1, |compacted| compacted as i64) {
            return Err(Rejection::Compacted { lowest: Revision(self.compacted()) });
        }
        if revision > self.revision() as i64 {
            return Err(Rejection::FutureRevision { current: Revision(self.revision()) });
        }
        self.compacted = Some(revision as u64);
        Ok(OpReply::Compacted)
    }

    // ---- Sessions ----

    fn may_create(&self, create: &SessionCreate) -> Result<(), Rejection> {
        if self.sessions.contains_key(&create.id) {
            return Err(Rejection::SessionExists { session: create.id });
        }
        if self.commit.created.contains(&create.id) {
            return invalid("twice");
        }
        Ok(())
    }

    fn create(&mut self, create: &SessionCreate) -> SessionToken {
        let token = match create.api {
            SessionApi::Native | SessionApi::ZooKeeper | SessionApi::Consul => {
                self.next_index();
                self.at_commit().0
            }
            SessionApi::Etcd => self.index.0,
        };
        self.commit.created.insert(create.id);
        self.sessions
            .insert(create.id, Session { create: create.clone(), token, released: Vec::new() });
        token
    }

    fn session_end(
        &mut self,
        id: SessionId,
        token: Option<SessionToken>,
    ) -> Result<OpReply, Rejection> {
        let live = self.sessions.get(&id).map(|s| s.token);
        match token {
            Some(token) if live != Some(token) => Err(Rejection::SessionExpired { session: id }),
            None if live.is_none() => Err(Rejection::SessionNotFound { session: id }),
            _ => self.end(id).map(|()| OpReply::SessionEnded),
        }
    }

    /// Ends a session: fails its waits, deletes or releases its keys, and frees its locks.
    fn end(&mut self, id: SessionId) -> Result<(), Rejection> {
        // The waits go first, so that no freed lock is granted to this session.
        let (expired, rest): (Vec<_>, Vec<_>) =
            self.waiters.drain(..).partition(|w| w.session == id);
        self.waiters = rest;
        for waiter in expired {
            self.commit.ended_waits.push((waiter, Err(Rejection::SessionExpired { session: id })));
        }

        // A released key keeps its value, but belongs to no session (id 0).
        let session = self.sessions[&id].clone();
        let owned: Vec<Record> = self
            .keys
            .keys()
            .filter_map(|k| self.newest(k))
            .filter(|r| r.meta().owner == id)
            .collect();
        for r in owned {
            match session.create.on_expire {
                OnExpire::Delete => self.write(r.key(), None, SessionId(0)),
                OnExpire::Release => self.write(r.key(), Some(r.value()), SessionId(0)),
            };
        }

        let held: Vec<Vec<u8>> =
            self.locks.iter().filter(|(_, h)| h.session == id).map(|(n, _)| n.clone()).collect();
        for name in held {
            self.free(&name)?;
        }

        // The end of a native session counts as a change of its own.
        if session.create.api == SessionApi::Native {
            self.next_index();
        }
        self.sessions.remove(&id);
        self.commit.ended.push(id);
        Ok(())
    }

    // ---- Locks ----

    /// Grants a free lock, and otherwise refuses or queues the caller. Only an acquire that is
    /// `alone` in its transaction may wait.
    fn acquire(
        &mut self,
        request: &v1::LockAcquireRequest,
        server_input: ServerInput,
        alone: bool,
    ) -> Result<OpReply, Rejection> {
        use v1::lock_acquire_request::Wait;

        // A request without a session gets a new one, but only if it is granted or queued.
        let create = (request.session == 0).then(|| SessionCreate {
            id: server_input.session(),
            api: SessionApi::Native,
            ttl_ms: request.ttl_ms,
            on_expire: OnExpire::Delete,
            name: Box::default(),
            metadata: Vec::new(),
            secret: None,
        });
        let session = create.as_ref().map_or(SessionId(request.session), |create| create.id);
        match &create {
            None if !self.sessions.contains_key(&session) => {
                return Err(Rejection::SessionExpired { session });
            }
            None => self.check_object_limit(session)?,
            Some(create) => self.may_create(create)?,
        }

        // A lock without a holder is granted at once.
        let name = request.name.as_bytes();
        let owner = request.owner_id.as_bytes();
        let Some(holder) = self.locks.get(name).cloned() else {
            if let Some(create) = &create {
                self.create(create);
            }
            return self.grant(name, session, owner, 0);
        };

        // An owner that already holds or awaits the lock would wait for itself.
        let caller = (owner.to_vec(), session);
        let queue: Vec<&Waiter> = self.waiters.iter().filter(|w| w.name == name).collect();
        if same_owner(&caller, &(holder.owner.to_vec(), holder.session))
            || queue.iter().any(|w| same_owner(&caller, &(w.owner.clone(), w.session)))
        {
            return Err(Rejection::Deadlock { name: name.into(), holder });
        }

        // The caller must be willing and allowed to wait.
        let deadline = match request.wait {
            Some(Wait::WaitMs(ms @ 1..)) => Some(self.stamp.plus(ms)),
            Some(Wait::Forever(true)) => None,
            _ => {
                return Err(Rejection::Held {
                    name: name.into(),
                    holder,
                    waiters: queue.len() as u64,
                });
            }
        };
        if !alone {
            return invalid("alone");
        }
        if queue.len() as u64 >= self.limit(Limit::LockWaiters) {
            return Err(Rejection::Quota { subject: "", limit: self.limit(Limit::LockWaiters) });
        }

        // Join the queue. The caller gets its real reply when the wait ends.
        if let Some(create) = &create {
            self.create(create);
        }
        self.next_waiter += 1;
        self.commit.waits = true;
        self.waiters.push(Waiter {
            number: self.next_waiter,
            name: name.to_vec(),
            session,
            owner: owner.to_vec(),
            since: self.stamp,
            deadline,
            callers: vec![self.commit.caller],
            request: self.commit.request,
            succeeded: self.commit.succeeded,
        });
        Ok(OpReply::Done)
    }

    fn grant(
        &mut self,
        name: &[u8],
        session: SessionId,
        owner: &[u8],
        waited_ms: u64,
    ) -> Result<OpReply, Rejection> {
        if !self.commit.granted.insert(name.to_vec()) {
            return invalid("granted twice");
        }
        self.next_index();
        let token = self.at_commit();
        self.locks.insert(
            name.to_vec(),
            Holder { token, session, owner: owner.into(), since: self.stamp },
        );
        Ok(CallReply::LockAcquire(self.held(token, session, waited_ms)).into())
    }

    fn held(&self, token: Revision, session: SessionId, waited_ms: u64) -> v1::LockAcquireReply {
        let s = &self.sessions[&session];
        v1::LockAcquireReply {
            token: token.0,
            session: session.0,
            session_token: s.token,
            ttl_ms: s.create.ttl_ms,
            waited_ms,
            depth: 1,
            ..Default::default()
        }
    }

    fn free(&mut self, name: &[u8]) -> Result<(), Rejection> {
        let Some(index) = self.waiters.iter().position(|w| w.name == name) else {
            self.next_index();
            self.locks.remove(name);
            return Ok(());
        };
        let waiter = self.waiters.remove(index);
        let grant =
            self.grant(name, waiter.session, &waiter.owner, self.stamp.0 - waiter.since.0)?;
        self.commit.ended_waits.push((waiter, Ok(grant)));
        Ok(())
    }

    /// Releases a lock for its holder. Repeating a recent release succeeds too; any other token is
    /// fenced.
    fn release(&mut self, request: &v1::LockReleaseRequest) -> Result<OpReply, Rejection> {
        let name = request.name.as_bytes();
        let session = SessionId(request.session);
        let token = Revision(request.token);
        let released = || Ok(CallReply::LockRelease(v1::LockReleaseReply::default()).into());

        let holder = self.locks.get(name).cloned();
        if !holder.as_ref().is_some_and(|h| h.session == session && h.token == token) {
            let is_repeat = self
                .sessions
                .get(&session)
                .is_some_and(|s| s.released.contains(&(name.to_vec(), token)));
            return if is_repeat { released() } else { Err(fenced(name, token, holder.as_ref())) };
        }

        self.free(name)?;
        if let Some(s) = self.sessions.get_mut(&session) {
            s.released.push((name.to_vec(), token));
            // A session is only guaranteed to remember its most recent lock releases.
            if s.released.len() > 8 {
                s.released.remove(0);
            }
        }
        released()
    }

    /// Cancels a session's waits for a lock, or only the wait of the named request. If the session
    /// already holds the lock instead, returns that grant.
    fn cancel(&mut self, cancel: &v1::LockCancelWaitRequest) -> Result<OpReply, Rejection> {
        use v1::lock_cancel_wait_reply::Result as Outcome;
        let name = cancel.name.as_bytes();
        let session = SessionId(cancel.session);
        let request = request_id(cancel.acquire.as_ref())?.map(request_key);

        let is_target = |w: &Waiter| {
            w.name == name && w.session == session && (request.is_none() || w.request == request)
        };
        let (cancelled, rest): (Vec<_>, Vec<_>) = self.waiters.drain(..).partition(is_target);
        self.waiters = rest;

        let result = match self.locks.get(name) {
            _ if !cancelled.is_empty() => Outcome::Cancelled(true),
            Some(holder) if holder.session == session => {
                Outcome::Granted(self.held(holder.token, session, 0))
            }
            _ => {
                let nothing = RuleError::new(RuleErrorCode::NotFound, "there is nothing to cancel");
                return Err(nothing.fact("name", &cancel.name).into());
            }
        };

        for waiter in cancelled {
            self.commit.ended_waits.push((waiter, Err(Rejection::Cancelled { name: name.into() })));
        }
        Ok(CallReply::LockCancelWait(v1::LockCancelWaitReply {
            result: Some(result),
            ..Default::default()
        })
        .into())
    }
}

/// Returns an `Invalid` rejection. Its message is never compared with the real state machine's.
fn invalid<T>(reason: &str) -> Result<T, Rejection> {
    Err(Rejection::Invalid { reason: reason.into() })
}

fn request_key(id: RequestId) -> RequestKey {
    match id {
        RequestId::Uuid(uuid) => (Scope::OneShot(uuid), 0),
        RequestId::Session { session, seq, .. } => (Scope::Session(session), seq),
        RequestId::Series { series, seq, .. } => (Scope::Series(series), seq),
    }
}

/// Whether a transaction only ends sessions and holds, so that it runs even if its request id
/// cannot be remembered.
fn needs_no_slot(txn: &Txn) -> bool {
    let ends = |op: &Op| match op {
        Op::Call(logged) => {
            let Call::LockRelease(release) = &logged.call else { return false };
            release.token != 0 && release.owner_id.is_empty()
        }
        op => matches!(op, Op::SessionEnd { .. }),
    };
    txn.compares.is_empty()
        && txn.requires.is_empty()
        && !txn.then.is_empty()
        && txn.then.iter().all(ends)
}

fn rate_limited() -> Rejection {
    Rejection::RateLimited { subject: "", limit: 0 }
}

/// Whether a transaction writes a key twice. Nested transactions are ignored, because the generated
/// ones never overlap.
fn writes_twice(ops: &[Op]) -> bool {
    let puts = || {
        ops.iter()
            .filter_map(|op| if let Op::Put(put) = op { Some(put.key.as_bytes()) } else { None })
    };
    let is_deleted =
        |key| ops.iter().any(|op| matches!(op, Op::Delete(delete) if delete.span.contains(key)));
    puts().any(is_deleted) || puts().collect::<BTreeSet<_>>().len() < puts().count()
}

fn same_owner(a: &(Vec<u8>, SessionId), b: &(Vec<u8>, SessionId)) -> bool {
    if a.0.is_empty() && b.0.is_empty() { a.1 == b.1 } else { a.0 == b.0 }
}

fn fenced(name: &[u8], presented: Revision, holder: Option<&Holder>) -> Rejection {
    Rejection::Fenced {
        name: name.into(),
        presented,
        newest: holder.map_or(Revision(0), |h| h.token),
        holder: holder.cloned(),
    }
}
