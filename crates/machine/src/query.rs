//! Everything that needs no log entry: reads, the accessors that the APIs use, and the checks
//! before proposing.
//!
//! A read changes nothing and only sees whole commits. The state may be behind: for a linearizable
//! read, the caller does a read index first.

use std::fmt;
use std::ops::Bound;
use tenure_wire::tenure::v1;

use crate::SessionApi;
use crate::entry::check;
use crate::entry::codec::MAX_DEPTH;
use crate::entry::command::{Limit, MemberRole, Op, Range, Ticket, Txn};
use crate::entry::consul;
use crate::entry::record::Record;
use crate::entry::reply::{Holder, MemberRecord, OpReply, RangeReply, Rejection, Reply, TxnReply};
use crate::entry::request_id::RequestId;
use crate::metrics::MachineMetrics;
use crate::rules::access::checks::PrincipalRef;
use crate::rules::conditions::Branch;
use crate::state::{LockCounts, Machine, Memory, MemoryLimits};
use crate::tables::keys::ChangeSlice;
use crate::tables::locks::{Lock, LockInfo, PlainLock, lock_key};
use crate::tables::requests::Lookup;
use crate::tables::schema::{
    LockEvent, LockEvents, Object, ObjectKey, Pool, Stored, hold_path, is_busy, kind_of,
};
use crate::tables::sessions::{ResourceKind, Session, SessionInfo, SessionResource};
use crate::types::*;

/// Counts of the keys, sessions, locks, waiters and requests in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Live keys.
    pub keys: u64,
    /// Stored versions of keys, live ones included.
    pub revisions_kept: u64,
    pub sessions: u64,
    /// The held locks of all protocols, and their waiters.
    pub locks_held: u64,
    pub lock_waiters: u64,
    /// All waiting calls, including idle workers.
    pub waiters: u64,
    /// Remembered requests.
    pub requests: u64,
}

/// The transaction must not be proposed, because it would exceed a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overload {
    pub subject: &'static str,
    pub used: u64,
    pub limit: u64,
}

impl fmt::Display for Overload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} used, {} allowed", self.subject, self.used, self.limit)
    }
}

impl std::error::Error for Overload {}

impl Txn {
    /// Whether the transaction, including nested ones, only has ranges, and so can bypass the log.
    /// A transaction with a request id never can, because its reply must be remembered.
    pub fn is_read_only(&self) -> bool {
        self.request.is_none() && ops_read_only(&self.then) && ops_read_only(&self.otherwise)
    }
}

fn ops_read_only(ops: &[Op]) -> bool {
    ops.iter().all(|op| match op {
        Op::Range(_) => true,
        Op::Txn(sub) => ops_read_only(&sub.then) && ops_read_only(&sub.otherwise),
        _ => false,
    })
}

/// The revisions, identity and checksum of the machine.
impl Machine {
    /// The lowest readable revision of the default namespace. Zero before the first compaction.
    pub fn compacted(&self) -> Revision {
        self.keys.for_key(b"").compacted()
    }

    /// The lowest readable revision in the namespace of this key. Namespaces with too much history
    /// are compacted further.
    pub fn compacted_for_key(&self, key: &Key) -> Revision {
        self.keys.for_key(key.as_bytes()).compacted()
    }

    /// The lowest revision that is readable in every namespace.
    pub fn compacted_anywhere(&self) -> Revision {
        self.keys.compacted_anywhere()
    }

    /// Whether this member has yet to register, or a new cluster is about to get its first version.
    /// Until then, the cluster may reject calls even though all of its members support them.
    pub fn awaits_cluster_version(&self, member: MemberId) -> bool {
        let has_registered = self.member(member).is_some_and(MemberRecord::has_registered);
        let mut counted = self
            .members()
            .filter(|m| m.is_live() && (m.has_registered() || m.role == MemberRole::Voter));
        !has_registered || (self.cluster_version == 0 && counted.all(|m| m.cluster_version > 0))
    }

    /// The identity of the cluster; zero before its first entry.
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// The issuer of all tokens: 128 random bits that the first leader logged.
    pub fn issuer(&self) -> [u8; 16] {
        self.issuer
    }

    /// The checksum over all changes so far. Members that have applied the same entries have the
    /// same checksum.
    pub fn checksum(&self) -> u64 {
        self.sums.now()
    }

    /// The checksum after the entry at `index`. `None` if that entry is not applied yet, or was
    /// applied too long ago.
    pub fn checksum_at(&self, index: Index) -> Option<u64> {
        self.sums.at(index).filter(|_| index <= self.position.index)
    }
}

/// Reads.
impl Machine {
    /// etcd's Range.
    pub fn range(&self, range: &Range) -> Result<RangeReply, Rejection> {
        check::check_key(&range.span.start)?;
        self.keys.of(&range.span).range(range, self.revision)
    }

    /// An upper bound of how many keys the read examines.
    pub fn range_keys(&self, range: &Range) -> u64 {
        self.keys.of(&range.span).range_cost(range, self.revision, 0).keys
    }

    /// The live version of a key.
    pub fn get(&self, key: &Key) -> Option<&Record> {
        self.keys.get(key.as_bytes())
    }

    /// Runs a read-only transaction without an entry. Its `requires` are checked now, like its
    /// compares.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnReply, Rejection> {
        if !txn.is_read_only() {
            return Err(Rejection::invalid("this transaction is not read-only"));
        }
        self.authorize(txn)?;
        self.check_txn(txn)?;
        self.read_ops(self.select_branch(txn, &txn.compares, &txn.then, &txn.otherwise))
    }

    fn read_ops(
        &self,
        Branch { succeeded, ops, nested, .. }: Branch<'_>,
    ) -> Result<TxnReply, Rejection> {
        let mut nested = nested.into_iter();
        let read = |op: &Op| match op {
            Op::Range(range) => {
                self.range_within(range, self.revision, self.revision).map(OpReply::Range)
            }
            _ => self
                .read_ops(
                    nested.next().expect("a read-only transaction has only ranges and others"),
                )
                .map(OpReply::Txn),
        };
        Ok(TxnReply { succeeded, results: ops.iter().map(read).collect::<Result<_, _>>()? })
    }

    /// A page of the keys of a span, after the key `after`, at a revision that is not compacted.
    /// Also returns where the next page starts, if there may be one.
    pub fn range_slice(
        &self,
        span: &Span,
        at: Revision,
        after: Option<&Key>,
        max_records: usize,
    ) -> (Vec<Record>, Option<Key>) {
        self.keys.of(span).range_slice(span, at, after, max_records)
    }

    /// Bytes of all versions of keys that compaction has dropped since this state was made. A
    /// reader that still has such records keeps their memory in use.
    pub fn dropped_bytes(&self) -> u64 {
        self.keys.dropped_bytes()
    }

    /// The changes of a span from a revision on, in whole revisions and in order. Stops after about
    /// `max_bytes`. The start of the span determines the space.
    pub fn changes(
        &self,
        span: &Span,
        from: Revision,
        max_bytes: usize,
    ) -> Result<ChangeSlice, Rejection> {
        match span.start.as_bytes().first() {
            Some(&space) if space == Space::Keys as u8 => {
                self.keys.of(span).changes(span, from, max_bytes, self.revision)
            }
            _ if kind_of(span.start.as_bytes()).is_some_and(is_busy) => {
                self.busy_ring.changes(span, from, max_bytes, self.revision)
            }
            _ => self.ring.changes(span, from, max_bytes, self.revision),
        }
    }
}

/// Accessors for the APIs.
impl Machine {
    /// A live session.
    pub fn session(&self, id: SessionId) -> Option<SessionInfo> {
        self.sessions.get(id).map(|session| self.session_info(session))
    }

    pub fn session_api(&self, id: SessionId) -> Option<SessionApi> {
        self.sessions.get(id).map(|session| session.attrs.create.api)
    }

    /// Every session with its token, its time to live, and its remaining time at the last
    /// checkpoint. A new leader initializes its session deadlines from this.
    pub fn session_times(
        &self,
    ) -> impl Iterator<Item = (SessionId, SessionToken, u64, Option<u64>)> {
        let all = self.sessions.table.iter();
        all.map(|(id, session)| {
            (*id, session.attrs.token, session.attrs.create.ttl_ms, session.remaining_ms)
        })
    }

    /// The keys attached to a session, in key order.
    pub fn session_keys(&self, id: SessionId) -> impl Iterator<Item = &Key> {
        self.sessions.keys(id)
    }

    /// The locks, reservations, instances, znodes and waits of a session.
    pub fn session_resources(&self, id: SessionId) -> Vec<SessionResource> {
        let mut resources = Vec::new();

        // Each grant is listed, because a session may hold several permits of a lock.
        for key in self.locks.locks_of(id) {
            let Some(lock) = self.locks.get(&key) else { continue };
            resources.extend(lock.holders_of(id).map(|holder| SessionResource {
                kind: ResourceKind::Lock,
                key: key.native_key(),
                name: key.name().to_vec(),
                token: holder.token,
            }));
        }

        for key in self.objects.of_session(id) {
            let Some(object) = self.objects.any(&key) else { continue };
            resources.extend(held_by(&key, object));
        }

        // A wait for several locks is listed once for each of them.
        for number in self.waits.of_session(id) {
            let Some(waiter) = self.waits.table.get(&number) else { continue };
            for queue in &waiter.on {
                let kind = match queue.kind() {
                    Pool::KIND => ResourceKind::ReservationWait,
                    _ => ResourceKind::LockWait,
                };
                resources.push(SessionResource {
                    kind,
                    key: queue.native_key(),
                    name: queue.name().to_vec(),
                    token: Revision(0),
                });
            }
        }
        resources
    }

    /// Up to `max` live sessions with larger ids, in the order of ids.
    pub fn sessions(&self, after: SessionId, max: usize) -> Vec<SessionInfo> {
        self.sessions
            .after(after)
            .take(max)
            .map(|(_, session)| self.session_info(session))
            .collect()
    }

    pub(crate) fn session_info(&self, session: &Session) -> SessionInfo {
        let attrs = &session.attrs;
        let create = &attrs.create;
        SessionInfo {
            id: create.id,
            token: attrs.token,
            namespace: attrs.namespace,
            api: create.api,
            ttl_ms: create.ttl_ms,
            on_expire: create.on_expire,
            name: create.name.clone(),
            metadata: create.metadata.clone(),
            created: attrs.created,
            remaining_ms: session.remaining_ms,
            keys: self.sessions.key_count(create.id),
            locks: self.locks.lock_count(create.id),
            others: self.objects.session_count(create.id) + self.waits.count(create.id)
                - u64::from(self.has_consul_settings(create.id)),
        }
    }

    /// A held lock with its waiters. `None` if it is free.
    pub fn lock(&self, ns: NamespaceId, name: &[u8]) -> Option<LockInfo> {
        self.lock_with_max_waiters(ns, name, usize::MAX)
    }

    /// Like [`Self::lock`], but lists at most `waiters_max` waiters, because there may be very
    /// many.
    pub fn lock_with_max_waiters(
        &self,
        ns: NamespaceId,
        name: &[u8],
        waiters_max: usize,
    ) -> Option<LockInfo> {
        self.lock_info(&lock_key(ns, name), waiters_max)
    }

    /// The tickets of all callers that are blocked in a wait queue.
    pub fn waiting_tickets(&self) -> impl Iterator<Item = Ticket> {
        self.waits.table.iter().flat_map(|(_, waiter)| waiter.callers.iter().copied())
    }

    /// The newest grant of a lock to this session, and to this owner if one is given.
    pub fn lock_held_by(
        &self,
        ns: NamespaceId,
        name: &str,
        session: SessionId,
        owner: &str,
    ) -> Option<v1::LockAcquireReply> {
        let attrs = &self.sessions.get(session)?.attrs;
        let is_owner = |holder: &Holder| owner.is_empty() || *holder.owner == *owner.as_bytes();

        let (holder, slots, depth) = match self.locks.get(&lock_key(ns, name.as_bytes()))? {
            Lock::Plain(PlainLock { holder, .. }) => (holder, Vec::new(), 1),
            Lock::Wide(wide) => {
                let holds = wide.of_session(session).map(|(_, hold)| hold);
                let hold = holds.filter(|hold| hold.is_live() && is_owner(&hold.holder)).last()?;
                (&hold.holder, hold.slots.clone(), hold.depth)
            }
        };
        if holder.session != session || !is_owner(holder) {
            return None;
        }

        Some(v1::LockAcquireReply {
            token: holder.token.0,
            session: session.0,
            session_token: attrs.token,
            ttl_ms: attrs.create.ttl_ms,
            slots,
            depth,
            ..Default::default()
        })
    }

    /// The newest events of a lock, oldest first.
    pub fn lock_events(&self, ns: NamespaceId, name: &[u8]) -> Vec<LockEvent> {
        let events = self.object::<LockEvents>(ns, name);
        events.map(|events| events.recent(self.stamp).cloned().collect()).unwrap_or_default()
    }

    /// When a revision was committed, by the clock of the leader at that time. `None` if this
    /// member has not applied the revision, or no longer keeps its time.
    pub fn time_of(&self, revision: Revision) -> Option<WallTime> {
        self.times.of(revision)
    }

    /// The metrics that this member has collected since it started.
    pub fn metrics(&self) -> &MachineMetrics {
        &self.metrics
    }

    /// Counts of lock events since this member started.
    pub fn lock_counts(&self) -> LockCounts {
        self.lock_counts
    }

    /// Whether the lock is held, so that an acquire would have to wait now.
    pub fn is_held(&self, ns: NamespaceId, name: &[u8]) -> bool {
        self.locks.get(&lock_key(ns, name)).is_some_and(|lock| lock.holder().is_some())
    }

    /// Up to `max` held locks whose names begin with `prefix` and come after `after`, in the order
    /// of names.
    pub fn locks(
        &self,
        ns: NamespaceId,
        prefix: &[u8],
        after: Option<&[u8]>,
        max: usize,
    ) -> Vec<LockInfo> {
        let found = self.locks.list(ns, prefix, after.map_or(Bound::Unbounded, Bound::Excluded));
        found.filter_map(|key| self.lock_info(key, usize::MAX)).take(max).collect()
    }

    /// Up to `max` objects of a kind whose names begin with `prefix` and come after `after`, in the
    /// order of names.
    pub fn objects<'a, T: Stored + 'a>(
        &'a self,
        ns: NamespaceId,
        prefix: &'a [u8],
        after: Option<&[u8]>,
        max: usize,
    ) -> Vec<(Box<[u8]>, &'a T)> {
        let found = self
            .objects
            .list(ns, prefix, after.map_or(Bound::Unbounded, Bound::Excluded))
            .take(max);
        found.map(|(key, object)| (key.name().into(), object)).collect()
    }

    /// Runs a read-only Consul transaction.
    pub fn read_consul_txn(
        &self,
        principal: PrincipalRef<'_>,
        ops: &[consul::ConsulOp],
    ) -> Result<Vec<consul::Row>, Rejection> {
        self.caller(principal, NamespaceId::DEFAULT).consul_ops(ops)?;
        self.consul_read_txn(ops)
    }

    /// Counts the keys, sessions, locks, waiters and requests in the state.
    pub fn counts(&self) -> Counts {
        let keys = self.keys.memory();
        let (recipe_locks, recipe_waiters) = self.objects.indexes.recipe_locks.counts();
        Counts {
            keys: keys.live,
            revisions_kept: keys.versions,
            sessions: self.sessions.table.len() as u64,
            locks_held: self.locks.count_with_holders() + recipe_locks,
            lock_waiters: self.waits.for_locks + recipe_waiters,
            waiters: self.waits.table.len() as u64,
            requests: self.requests.len(),
        }
    }

    pub fn ephemeral_znode_count(&self) -> u64 {
        self.objects.indexes.ephemeral_znodes
    }

    /// The numbers of Consul's keys, and of the service instances in its catalog.
    pub fn consul_counts(&self) -> (u64, u64) {
        (self.objects.indexes.consul_keys, self.objects.indexes.consul_services)
    }

    /// The number of idempotency records in all namespaces, in memory and in files.
    pub fn record_count(&self) -> u64 {
        self.objects.indexes.records_in_memory + self.archived_records()
    }

    /// The number of idempotency records, in all namespaces, that wait for a reconciliation.
    pub fn unknown_outcomes(&self) -> u64 {
        self.blocking_outcomes() + self.objects.indexes.records.abandoned_retries.len() as u64
    }

    /// How many of those block their callers. A late retry may still repeat the others.
    pub fn blocking_outcomes(&self) -> u64 {
        self.objects.indexes.records.blocking.len() as u64
    }
}

/// Describes an object that belongs to a session as a resource of that session.
fn held_by(key: &ObjectKey, object: &Object) -> Option<SessionResource> {
    let (kind, name, token) = match object {
        Object::Instance(instance) => {
            // A zero byte separates the service from the instance.
            let path = key.name().iter().map(|&byte| if byte == 0 { b'/' } else { byte });
            (ResourceKind::Instance, path.collect(), instance.token)
        }
        Object::Hold(hold) => (ResourceKind::Reservation, hold_path(key), hold.token),
        Object::Znode(node) => (ResourceKind::Znode, key.name().to_vec(), node.created),
        Object::ConsulKey(pair) => (ResourceKind::ConsulKey, key.name().to_vec(), pair.modified),
        _ => return None,
    };

    // The key decides who may see the resource. Permissions for keys cover Consul's keys too.
    let key = match object {
        Object::ConsulKey(_) => Key::new(Space::Keys, key.namespace(), key.name()),
        _ => key.native_key(),
    };
    Some(SessionResource { kind, key, name, token })
}

/// Reply lookup for callers whose log entries this member skipped by loading a snapshot.
impl Machine {
    /// The remembered reply to a request, marked as replayed. If `digest` differs from that of the
    /// remembered transaction, the reply is a mismatch error. `None` if nothing is remembered, or
    /// if the request still waits (see `waiting_tickets`).
    pub fn remembered_reply(
        &self,
        principal: &str,
        request: &RequestId,
        digest: [u8; 16],
    ) -> Option<Reply> {
        match self.requests.find(principal, request, digest, self.stamp)? {
            Lookup::Replied(reply) => Some(reply),
            Lookup::Refused(rejection) => {
                Some(Reply { revision: self.revision, replayed: false, result: Err(rejection) })
            }
            Lookup::New | Lookup::Waiting(_) => None,
        }
    }
}

/// Checks before proposing, and regular tasks of the leader.
impl Machine {
    /// Sets this member's memory limits.
    pub fn set_memory_limits(&mut self, limits: MemoryLimits) {
        self.memory_limits = limits;
    }

    /// The operation that a leader should propose if the state has a different memory limit than
    /// this member.
    pub fn memory_limit_due(&self) -> Option<Op> {
        let value = Some(self.memory_limits.hard).filter(|hard| *hard > 0).unwrap_or(u64::MAX);
        (value != self.limit(Limit::MemoryBytes))
            .then_some(Op::SetLimit { limit: Limit::MemoryBytes, value })
    }

    /// Whether a transaction may be proposed now.
    pub fn admit(&self, txn: &Txn) -> Result<(), Overload> {
        let depth = txn.depth();
        if depth > MAX_DEPTH {
            return Err(Overload {
                subject: "levels of nested transactions",
                used: depth as u64,
                limit: MAX_DEPTH as u64,
            });
        }
        let Memory { used, hard, .. } = self.memory();
        if self.is_blocked_by_history(txn) {
            Err(Overload { subject: "bytes of memory", used, limit: hard })
        } else {
            Ok(())
        }
    }

    /// The earliest log time at which a wait, lock or object is due. The leader must propose an
    /// entry then. `leaderless_ms` is the value that this entry will have.
    pub fn next_deadline(&self, leaderless_ms: u64) -> Option<LogTime> {
        // This assumes no outage until then, because log time stops while there is no leader.
        let end_of_delay = self
            .running_timers()
            .next_age()
            .map(|age| LogTime(age.0.saturating_sub(leaderless_ms)));
        self.next_log_deadline().into_iter().chain(end_of_delay).min()
    }

    /// The earliest deadline that counts in log time, and so is postponed if a leader fails long
    /// after its last entry. Delays and the waits of jobs count that time too.
    pub fn next_log_deadline(&self) -> Option<LogTime> {
        let deadlines = [
            self.waits.next_deadline(),
            self.running_timers().next_deadline(),
            self.locks.next_deadline(),
            self.rollbacks.awaits_until,
            self.recovery.locks_wait_until,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// The earliest time of day at which an object is due. The leader must propose an entry when
    /// its clock reaches that time.
    pub fn next_wall_deadline(&self) -> Option<WallTime> {
        self.running_timers().next_time()
    }

    /// The compaction that a leader should propose now. It covers everything that is older than
    /// `keep_ms` and below the newest `keep_revisions`. If history takes more than its share of the
    /// memory limit, its oldest part is compacted regardless.
    pub fn autocompact(
        &self,
        keep_ms: u64,
        keep_revisions: u64,
        history_share_percent: u64,
    ) -> Option<Op> {
        let old = self
            .compactable_by_age(keep_ms, keep_revisions)
            .filter(|to| *to > self.keys.compacted());
        let old = old.and_then(|to| i64::try_from(to.0).ok());
        match (old, self.compactable_by_memory(history_share_percent)) {
            (Some(old), Some(Op::Compact { revision })) => {
                Some(Op::Compact { revision: revision.max(old) })
            }
            // Compact by age first. Compaction for memory is proposed later if it is still needed.
            (Some(old), _) => Some(Op::Compact { revision: old }),
            (None, by_memory) => by_memory,
        }
    }

    fn compactable_by_age(&self, keep_ms: u64, keep_revisions: u64) -> Option<Revision> {
        let stamp = LogTime(self.stamp.0.checked_sub(keep_ms)?);
        let revision = Revision(self.revision.0.checked_sub(keep_revisions)?);
        self.marks.find(stamp, revision)
    }

    /// The compaction that is needed because history takes more than `percent` of the memory limit,
    /// or would soon cause writes to be refused.
    ///
    /// The estimate assumes that history is spread evenly over the revisions, and may free too
    /// little. So at least one revision is compacted, or half of them if memory is short, and the
    /// leader calls this again.
    ///
    /// If several namespaces have history, only the largest one is *cut*: compacted by itself.
    fn compactable_by_memory(&self, percent: u64) -> Option<Op> {
        let Memory { used, history, soft, hard, .. } = self.memory();

        // Do not compact if the history is empty, or if the last compaction's memory has not been
        // reclaimed yet.
        if history == 0 || self.keys.has_reclaimable() {
            return None;
        }
        if let Some(cut) = self.cut_by_quota() {
            return Some(cut);
        }

        // A limit of zero is not set.
        let limit = [soft, hard].into_iter().find(|limit| *limit > 0)?;
        let allowed = (u128::from(limit) * u128::from(percent) / 100) as u64;
        let excess = history.saturating_sub(allowed);
        let is_worth_cutting = history > limit / 64;
        let is_memory_short = used > self.memory_limits.reclaim_threshold()? && is_worth_cutting;

        // One namespace's history must not cost the others theirs. But a cut only frees keys, so it
        // is not used if the history of native objects (`ring`) is larger.
        if let Some((namespace, largest)) = self.keys.largest_history()
            && largest > self.ring.memory()
        {
            let bytes = if is_memory_short { excess.max(largest / 2) } else { excess };
            let revision = self.keys.cut_for(namespace, bytes)?;
            return (bytes > 0).then_some(Op::CutHistory { namespace, revision });
        }

        // Drop the same share of the revisions as the excess has of the bytes.
        let kept = self.revision.0 - self.keys.compacted().0;
        let mut dropped =
            (u128::from(kept) * u128::from(excess)).div_ceil(u128::from(history)) as u64;
        if is_memory_short {
            dropped = dropped.max(kept.div_ceil(2));
        }
        let revision = i64::try_from(self.keys.compacted().0 + dropped).ok()?;
        (dropped > 0).then_some(Op::Compact { revision })
    }

    /// The compaction that caps a namespace's history (old key versions) at the size of its quota.
    /// History does not count towards the quota itself.
    fn cut_by_quota(&self) -> Option<Op> {
        self.namespaces().iter().filter(|(_, (_, quota))| quota.bytes > 0).find_map(
            |(namespace, (_, quota))| {
                let excess = self.keys.history_in(*namespace).checked_sub(quota.bytes + 1)?;
                let revision = self.keys.cut_for(*namespace, excess + 1)?;
                Some(Op::CutHistory { namespace: *namespace, revision })
            },
        )
    }

    /// Frees the memory of about `budget` compacted changes. Returns true if there is more.
    pub fn maintain(&mut self, budget: usize) -> bool {
        self.keys.maintain(budget)
    }
}

/// The member table, for the APIs and the leader.
impl Machine {
    /// Every member that ever was in the cluster, in the order of ids, removed ones included.
    pub fn members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.members.all()
    }

    pub fn member(&self, id: MemberId) -> Option<&MemberRecord> {
        self.members.get(id)
    }

    /// The number of changes of the member table, except changes that only raise `seen`. The number
    /// is part of the replicated state.
    pub fn members_version(&self) -> u64 {
        self.members.version()
    }

    /// The role that a member should have in the Raft configuration, given the current voters: its
    /// recorded role, or `Removed` once its replacement votes. (The leader then removes it from the
    /// table too, with `Op::MemberRemove`.)
    pub fn desired_role(&self, id: MemberId, votes: impl Fn(MemberId) -> bool) -> MemberRole {
        let replaced = self
            .members()
            .any(|m| m.replaces == Some(id) && m.role == MemberRole::Voter && votes(m.id));
        match self.member(id) {
            Some(record) if !replaced => record.role,
            _ => MemberRole::Removed,
        }
    }
}
