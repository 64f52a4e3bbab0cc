//! The memory limit and the byte quotas of namespaces: which transactions fit.
//!
//! Nothing is estimated from the request. After the operations have run, the size of the state is
//! compared with its size before, and a transaction that has added too much is undone. So no
//! command of any protocol can bypass the limits, and an overwrite only pays for the difference.
//!
//! How full the state may become depends on what has grown: see [`Tier`]. Records and jobs are
//! refused first, while there is still memory for keys, sessions and locks. The same tiers apply to
//! the memory limit and to a quota. Finished work is dropped before anything is refused.
//!
//! # Work that was granted
//!
//! A completion or an acknowledgement is never refused, or the work would run again. So a running
//! attempt and a delivered job count as larger than they are (see `schema/`), which reserves the
//! memory for their end. Anything that a worker sends beyond that is only stored if it fits.
//!
//! Expiry is never refused either. So an object also reserves what its deadline or the end of its
//! session will add, such as the lock delay of a Consul key.
//!
//! # Backlogs
//!
//! Jobs that have filled the memory only free it by finishing. So their steps may use the reserve,
//! and so may the records, holds and jobs that their handlers add. These have an allowance for each
//! delivery, or one job that fans out would take the whole reserve.
//!
//! A job that waits frees its worker, but keeps its steps. So a whole backlog could begin, and
//! leave no room for any job to finish. While memory is short, a queue therefore limits how many of
//! its jobs are suspended, or are ready to continue. At that limit, it delivers only jobs that have
//! begun.
//!
//! # Request ids
//!
//! A remembered request takes memory too. If that is not available, a transaction that changed
//! nothing, or is harmless to repeat, succeeds without being remembered. Others are refused.
//!
//! # History
//!
//! Each member frees compacted history at its own pace, so apply must not count it. The leader
//! compacts early. If that is turned off or falls behind, writes are refused before they are
//! proposed. That check does not count writes that are proposed but not yet applied.
//!
//! # Limits
//!
//! What frees memory must work even if the limit was lowered below the usage. So a namespace
//! can always have one job delivered at a time, and no deletion is refused. Neither is the release
//! of an unknown outcome, whose record can be dropped afterwards.

use std::sync::Arc;

use tenure_wire::tenure::v1::idempotency_reconcile_request::Decision;

use crate::commit::{Commit, Undo};
use crate::entry::calls::Call;
use crate::entry::command::{JobId, Limit, Op, Put, Txn};
use crate::entry::reply::{Change, Reply};
use crate::entry::request_id::RequestId;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::rules::quota::{EVICTIONS_MAX, Usage};
use crate::rules::sales::is_record_of_return;
use crate::state::{Machine, Memory};
use crate::tables::memory::Tier;
use crate::tables::objects;
use crate::tables::requests::{BODY_BYTES_MAX, REMEMBERED_BYTES, SERIES_BYTES, outcome};
use crate::tables::schema::{INDEXED_BYTES, Job, JobState, Object, ObjectKey, is_step};
use crate::types::*;

/// The size of a remembered request without the body of its reply.
const REQUEST_BYTES: u64 = REMEMBERED_BYTES as u64 + SERIES_BYTES + 64;
/// An overwrite that adds at most this many bytes counts as one of the same size: the numbers in a
/// renewed lease vary in length.
const JITTER_BYTES: u64 = 8;
/// Only this many keys of a session, and as many objects, count as locks.
const LOCKS_PER_SESSION: u64 = 128;
/// An overwrite may add this many bytes, such as the name of a lease's new holder, after new keys
/// are refused. A session's key with such a value counts as a lock.
pub(crate) const SMALL_BYTES: usize = 256;
/// A value of up to this size can still be sent to a job after other data is refused.
const SMALL_VALUE_BYTES: usize = 1 << 10;
/// A session's object of up to this accounted size, such as an ephemeral znode, counts as a lock.
const LOCK_OBJECT_BYTES: u64 = 1_280;
/// A refusal of up to this size is remembered whenever its request id fits.
const REFUSAL_BYTES: usize = 1 << 10;
/// The most bodies of replies that one transaction drops: enough to make up for its own.
const TRIMMED_MAX: usize = 64;
/// How much of the reserve one delivery may use, in addition to the size of its job's payload.
const JOB_ALLOWANCE_BYTES: u64 = 16 << 10;

/// The size of the state, and the usage of a namespace that can have a quota.
#[derive(Clone, Copy)]
pub(crate) struct Footprint {
    bytes: u64,
    namespace: Option<Usage>,
}

impl Txn {
    /// Whether the transaction only takes, renews or ends a worker's work, or ends a hold or a
    /// session. Repeating it does no harm: it has the same effect, is fenced, or gets another job.
    pub(crate) fn is_repeatable(&self) -> bool {
        let is_harmless = |op: &Op| match op {
            Op::Call(logged) => match &logged.call {
                // Otherwise a repeat could release a later hold, or an outer one.
                Call::LockRelease(release) => release.token != 0 && release.owner_id.is_empty(),
                call => matches!(call, Call::ServiceHeartbeat(_)) || is_worker_call(op),
            },
            _ => matches!(op, Op::SessionEnd { .. }),
        };
        let is_plain =
            self.compares.is_empty() && self.requires.is_empty() && !self.then.is_empty();
        is_plain && self.then.iter().all(is_harmless)
    }
}

/// Whether the operation is a call of a worker. Its rule stores only what is reserved or fits.
fn is_worker_call(op: &Op) -> bool {
    let Op::Call(logged) = op else { return false };
    matches!(
        logged.call,
        Call::IdempotencyHeartbeat(_)
            | Call::IdempotencyComplete(_)
            | Call::IdempotencyFail(_)
            | Call::JobReceive(_)
            | Call::JobHeartbeat(_)
            | Call::JobAck(_)
            | Call::JobNack(_)
            | Call::JobRelease(_)
    )
}

/// Whether the operation deletes something, or lets it be dropped.
fn is_deletion(op: &Op) -> bool {
    let Op::Call(logged) = op else { return false };
    match &logged.call {
        Call::IdempotencyReconcile(it) => matches!(it.decision, Some(Decision::Release(_))),
        call => matches!(
            call,
            Call::IdempotencyDelete(_)
                | Call::JobPurge(_)
                | Call::PoolDelete(_)
                | Call::CounterDelete(_)
                | Call::ScheduleDelete(_)
                | Call::ConfigDelete(_)
                | Call::ZnodeDelete(_)
        ),
    }
}

/// Whether the operation only ends, renews or reads something, or is the cluster's own. System
/// operations must be among these, because they cannot be undone.
fn only_finalizes(op: &Op) -> bool {
    match op {
        Op::Put(_) | Op::SessionCreate(_) | Op::Tick(_) => false,
        Op::Txn(sub) => sub.then.iter().chain(&sub.otherwise).all(only_finalizes),
        Op::Tree(write) => write.only_finalizes(),
        Op::Consul(write) => write.only_finalizes(),
        Op::Call(logged) => match &logged.call {
            // Each refund leaves a record of its own.
            Call::PoolReturn(it) => it.refund.is_empty(),
            call => call.only_finalizes() || is_worker_call(op),
        },
        _ => true,
    }
}

/// The job whose handler has sent this operation, if it names one.
fn parent_job(op: &Op) -> Option<JobId> {
    let Op::Call(logged) = op else { return None };
    let id = match &logged.call {
        Call::JobEnqueue(request) => &request.parent_job,
        Call::Reserve(request) => &request.parent_job,
        Call::IdempotencyBegin(request) => &request.parent_job,
        Call::IdempotencyOnce(request) => &request.parent_job,
        _ => return None,
    };
    JobId::parse(id)
}

fn enqueues_to(op: &Op, queue: &ObjectKey) -> bool {
    let Op::Call(logged) = op else { return false };
    matches!(&logged.call, Call::JobEnqueue(request) if request.queue.as_bytes() == queue.name())
}

impl Machine {
    /// The tier of writing a value of `len` bytes over one of `old` bytes. `None` if it does not
    /// grow.
    fn tier_of_key(&self, old: Option<usize>, len: usize, owner: SessionId) -> Option<Tier> {
        let is_lock = owner != SessionId(0)
            && len <= SMALL_BYTES
            && self.sessions.key_count(owner) <= LOCKS_PER_SESSION;
        match old {
            Some(old) if len <= old => None,
            Some(old) if len <= old + JITTER_BYTES as usize => Some(Tier::Upkeep),
            _ if is_lock => Some(Tier::Coordination),
            Some(old) if len <= old + SMALL_BYTES => Some(Tier::Growth),
            _ => Some(Tier::Data),
        }
    }

    /// The tier of replacing `old` with `new`, which says how full the memory may be for this
    /// change. `None` if the object has not grown.
    fn tier_of_object(&self, key: &ObjectKey, old: Option<&Object>, new: &Object) -> Option<Tier> {
        let bytes = objects::bytes(key, new);
        let added = bytes.saturating_sub(old.map_or(0, |old| objects::bytes(key, old)));
        if added == 0 {
            return None;
        }
        if let Some(tier) = self.tier_by_kind(key, old, new) {
            return Some(tier);
        }

        // A few more bytes are mere upkeep. That includes the index entry for a new deadline.
        if old.is_some() && added <= JITTER_BYTES + INDEXED_BYTES {
            return Some(Tier::Upkeep);
        }

        // Other protocols build their locks from a few small objects in a session.
        let is_small = bytes <= LOCK_OBJECT_BYTES;
        let owns_few = |session| self.objects.session_count(session) <= LOCKS_PER_SESSION;
        if is_small && new.tracked().session().is_some_and(owns_few) {
            return Some(Tier::Coordination);
        }

        // Such locks also need empty znodes as parents. Consul's clients keep the holders of a
        // semaphore in the key `.lock`.
        let supports_lock = match new {
            Object::Znode(node) => node.data.as_deref().is_none_or(<[u8]>::is_empty),
            Object::ConsulKey(pair) => pair.key.ends_with("/.lock"),
            _ => false,
        };
        let grows_slightly = old.is_some() && added <= SMALL_BYTES as u64;
        Some(if grows_slightly || (is_small && supports_lock) { Tier::Growth } else { Tier::Data })
    }

    /// The tier of a change, which says how full the memory may be for it, if the kind of change
    /// alone decides that. `None` if its size matters. The first matching arm counts.
    fn tier_by_kind(&self, key: &ObjectKey, old: Option<&Object>, new: &Object) -> Option<Tier> {
        Some(match (old, new) {
            (_, Object::ConsulSession(_) | Object::LockEvents(_) | Object::LockDelay(_)) => {
                Tier::Coordination
            }
            (_, Object::Crash(_)) => Tier::Growth,
            // These small objects come with instances, and with Consul's sessions.
            (None, Object::Service(_) | Object::CheckDeadline(_) | Object::TableIndex(_)) => {
                Tier::Coordination
            }

            // These are written when a retry extends the retention of an archived record. That must
            // not be refused while a plain replay would still succeed.
            (_, Object::RowChange(_) | Object::StoredSum(_)) => Tier::Growth,

            // Without their steps, the jobs that have filled the memory could not finish.
            (_, Object::IdempotencyRecord(_)) if is_step(key) => Tier::Request,
            (Some(Object::Job(old)), Object::Job(new)) if old.step_count() < new.step_count() => {
                Tier::Request
            }

            // The same goes for their waits. Their values must leave room for the steps that
            // follow.
            (Some(Object::Job(old)), Object::Job(new)) if old.value_bytes() < new.value_bytes() => {
                let is_small = new.value_bytes() <= old.value_bytes() + SMALL_VALUE_BYTES;
                if is_small { Tier::FollowUp } else { Tier::Data }
            }
            (Some(Object::Job(old)), Object::Job(new)) if old.waits().len() < new.waits().len() => {
                Tier::Request
            }

            (Some(Object::Job(old)), Object::Job(new))
                if old.patches().len() < new.patches().len() =>
            {
                Tier::Request
            }

            // A refund adds its own record, and may bring that of its sale back from disk.
            (None, Object::IdempotencyRecord(_)) if self.is_of_refund(key, new) => Tier::Request,

            // A cleanup takes the place of its job.
            (None, Object::Job(job)) if job.ended_job().is_some() => Tier::Release,

            // New work is refused first.
            (
                None,
                Object::IdempotencyRecord(_) | Object::Job(_) | Object::Hold(_) | Object::Event(_),
            ) => Tier::Traffic,

            // A delivery or another attempt reserves the memory for its result.
            (_, Object::Job(job)) if matches!(job.state, JobState::Leased(_)) => Tier::Delivery,
            (_, Object::TenantRate(_)) => Tier::Delivery,
            (Some(Object::IdempotencyRecord(old)), Object::IdempotencyRecord(new))
                if old.number < new.number =>
            {
                Tier::Delivery
            }
            _ => return None,
        })
    }

    fn is_of_refund(&self, key: &ObjectKey, new: &Object) -> bool {
        let Object::IdempotencyRecord(record) = new else { return false };
        self.has(Feature::DeletionsAlwaysFit) && is_record_of_return(key, record)
    }

    pub(crate) fn footprint(&self, namespace: NamespaceId) -> Footprint {
        Footprint { bytes: self.memory().lasting(), namespace: self.usage_under_quota(namespace) }
    }

    /// By how much `more` bytes would exceed the tier's share of the namespace's quota, and of the
    /// memory limit.
    fn excess(&self, namespace: NamespaceId, tier: Tier, more: u64) -> [u64; 2] {
        let excess = |used: u64, limit| (used + more).saturating_sub(tier.ceiling(limit));
        let quota = self.quota(namespace).bytes;
        let over_quota = if quota > 0 { excess(self.usage(namespace).bytes, quota) } else { 0 };
        [over_quota, excess(self.memory().lasting(), self.limit(Limit::MemoryBytes))]
    }

    /// Whether `more` bytes of this tier fit into the namespace's quota and the memory limit.
    pub(crate) fn has_capacity(&self, namespace: NamespaceId, tier: Tier, more: u64) -> bool {
        self.excess(namespace, tier, more) == [0, 0]
    }

    /// Whether new jobs are refused, unless finished work can be dropped for them.
    pub(crate) fn is_short_of_memory(&self, namespace: NamespaceId) -> bool {
        !self.has_capacity(namespace, Tier::Traffic, 0)
    }

    /// How many suspended and woken jobs a queue may have while memory is short: as many as the
    /// reserve has allowances for. So a few jobs that wait for days do not stop their queue.
    pub(crate) fn suspended_jobs_max(&self, namespace: NamespaceId) -> u64 {
        let memory = self.limit(Limit::MemoryBytes);
        let limit = match self.quota(namespace).bytes {
            0 => memory,
            quota => quota.min(memory),
        };
        let reserve = Tier::FollowUp.ceiling(limit) - Tier::Traffic.ceiling(limit);
        (reserve / JOB_ALLOWANCE_BYTES).max(1)
    }

    /// Whether there is memory to remember a request that adds nothing else.
    pub(crate) fn has_capacity_for_id(&self, txn: &Txn, request: &RequestId) -> bool {
        let fits = |tier| self.has_capacity(txn.namespace, tier, REQUEST_BYTES);
        fits(Tier::Request) || fits(self.tier_of_id(txn, request))
    }

    /// Whether there is memory to remember a reply. A success can lose its body later, but a
    /// refusal stays whole, and may quote a name that is as long as the request.
    pub(crate) fn has_capacity_for_reply(&self, namespace: NamespaceId, reply: &Reply) -> bool {
        let bytes = if reply.result.is_err() { outcome(reply).len() } else { 0 };
        bytes <= REFUSAL_BYTES
            || (bytes <= BODY_BYTES_MAX
                && self.has_capacity(namespace, Tier::Traffic, bytes as u64))
    }

    fn tier_of_id(&self, txn: &Txn, request: &RequestId) -> Tier {
        match self.requests.takes_slot(&txn.principal, request) {
            // The ids of other traffic must not stop overwrites.
            true if matches!(txn.then[..], [Op::Put(_)]) => Tier::Growth,
            true => Tier::Request,
            false => Tier::Upkeep,
        }
    }

    /// Drops the bodies of remembered replies, the oldest first, so that they do not take the
    /// reserves.
    pub(crate) fn trim_replies(&mut self, namespace: NamespaceId) {
        for _ in 0..TRIMMED_MAX {
            if self.has_capacity(namespace, Tier::Data, 0)
                || self.requests.drop_body(namespace).is_none()
            {
                return;
            }
        }
    }

    /// Whether history takes the memory that a write needs, so that it must not be proposed. New
    /// data is blocked before overwrites, sessions and locks are.
    pub(crate) fn is_blocked_by_history(&self, txn: &Txn) -> bool {
        let Memory { used, history, hard, .. } = self.memory();
        // The leader does not compact less history than this.
        if hard == 0
            || history <= hard / 64
            || txn.then.iter().chain(&txn.otherwise).all(only_finalizes)
        {
            return false;
        }
        // The changes of the newest revision cannot be compacted until another write follows.
        if self.compacted_anywhere() >= self.revision {
            return false;
        }
        let fits = |ops: &[Op]| {
            let (tier, bytes) = self.puts_in(ops);
            used + bytes <= tier.ceiling(hard)
        };
        !fits(&txn.then) || !fits(&txn.otherwise)
    }

    /// The tier and the bytes of the puts among the operations. The tier is `Data` if any put has
    /// that tier, and otherwise the last one to be refused.
    fn puts_in(&self, ops: &[Op]) -> (Tier, u64) {
        let mut tier = Tier::Release;
        let mut bytes = 0;

        for op in ops {
            match op {
                Op::Put(Put { key, value, session, .. }) => {
                    let old_len = self.keys.get(key.as_bytes()).map(|old| old.value().len());
                    if self.tier_of_key(old_len, value.len(), *session) == Some(Tier::Data) {
                        tier = Tier::Data;
                    }
                    bytes += (key.as_bytes().len() + value.len()) as u64;
                }
                Op::Txn(sub) => {
                    for branch in [&sub.then, &sub.otherwise] {
                        let (branch_tier, branch_bytes) = self.puts_in(branch);
                        tier = tier.min(branch_tier);
                        bytes += branch_bytes;
                    }
                }
                _ => {}
            }
        }
        (tier, bytes)
    }
}

impl Commit<'_> {
    /// Refuses the transaction if it has added more than the memory limit or its namespace's quota
    /// allows. `ops` are the operations that it has run. Returns whether it may be remembered under
    /// `request`.
    pub(crate) fn enforce_limits(
        &mut self,
        before: Footprint,
        ops: &[Op],
        request: Option<&RequestId>,
    ) -> Result<bool, RuleError> {
        if let Some(usage) = before.namespace {
            self.check_counts(usage)?;
        }

        // Usually, the state has shrunk, or even the tier that is refused first has room.
        let id_bytes = if request.is_some() { REQUEST_BYTES } else { 0 };
        let bytes = self.m.memory().lasting();
        if bytes + id_bytes <= before.bytes
            || self.m.has_capacity(self.txn.namespace, Tier::Traffic, id_bytes)
        {
            return Ok(true);
        }

        // Memory is short. First, the changes themselves must fit. Operations that *finalize*,
        // which means that they only end or renew something, have their own check.
        let (undo_log, changes) = self.done();
        let is_unchanged = undo_log.is_empty() && changes.is_empty();
        let finalizes = ops.iter().all(only_finalizes);
        let added = bytes.saturating_sub(before.bytes);
        if added > 0 && finalizes {
            self.check_growth_of_finalizing(ops)?;
        } else if added > 0 {
            let id_fits_too = self.check_growth(ops, added, id_bytes)?;
            if id_fits_too {
                return Ok(true);
            }
        }

        // Then the request id must fit, unless a retry would do no harm without it.
        let Some(request) = request else { return Ok(true) };
        let tier = self.m.tier_of_id(self.txn, request);
        if self.reclaim_for(tier, id_bytes) {
            return Ok(true);
        }
        if is_unchanged || self.txn.is_repeatable() {
            return Ok(false);
        }
        if !finalizes {
            return Err(self.capacity_error(tier, id_bytes));
        }

        // The id of a release or a deletion may use the last reserve. Even without that, it
        // succeeds unremembered if it has changed the size of the state, or memory could never be
        // freed.
        if self.reclaim_for(Tier::Release, id_bytes) {
            Ok(true)
        } else if bytes != before.bytes || ops.iter().all(|op| self.always_fits(op)) {
            Ok(false)
        } else {
            Err(self.capacity_error(Tier::Release, id_bytes))
        }
    }

    fn always_fits(&self, op: &Op) -> bool {
        self.m.has(Feature::DeletionsAlwaysFit) && is_deletion(op)
    }

    /// Operations that end something may use the last reserve. The ends of work and of sessions,
    /// and the handover of a lock, are never refused at all.
    fn check_growth_of_finalizing(&mut self, ops: &[Op]) -> Result<(), RuleError> {
        let is_exempt = |op: &Op| {
            is_worker_call(op)
                || self.always_fits(op)
                || matches!(op, Op::SessionEnd { .. } | Op::SessionExpire { .. } | Op::Store(_))
        };
        if ops.iter().all(is_exempt)
            || self.tiers_of_growth().all(|tier| tier == Tier::Coordination)
        {
            return Ok(());
        }
        self.require_capacity(Tier::Release, 0)
    }

    /// Checks `added` bytes against the strictest tier among the changes. Returns whether the
    /// request id is admitted with them, and so needs no check of its own.
    fn check_growth(&mut self, ops: &[Op], added: u64, id_bytes: u64) -> Result<bool, RuleError> {
        let tier = match self.tiers_of_growth().min() {
            Some(tier) => tier,
            // Without a tier, only indexes or the revision numbers in records have grown.
            None if added > SMALL_BYTES as u64 => Tier::Upkeep,
            None => return Ok(false),
        };

        if let Err(full) = self.require_capacity(tier, id_bytes) {
            let is_allowed = self.use_job_allowance(ops, added, id_bytes);
            return if is_allowed { Ok(true) } else { Err(full) };
        }
        Ok(!matches!(tier, Tier::Growth | Tier::Upkeep))
    }

    /// Charges `added` bytes to the running job that has sent `ops`. Returns false if there is no
    /// such job, or if its allowance or the reserve is used up.
    fn use_job_allowance(&mut self, ops: &[Op], added: u64, id_bytes: u64) -> bool {
        let Some(id) = ops.iter().find_map(parent_job) else { return false };
        let key = id.key(self.txn.namespace);
        let Some(mut job) = self.object::<Job>(&key).cloned() else { return false };

        // A job that adds to its own queue does not drain it.
        let own_queue = self.queue_of(&job);
        if ops.iter().any(|op| enqueues_to(op, &own_queue)) {
            return false;
        }

        let allowance = JOB_ALLOWANCE_BYTES + job.payload.len() as u64;
        let JobState::Leased(lease) = &mut job.state else { return false };
        let fits = self.m.has_capacity(self.txn.namespace, Tier::FollowUp, id_bytes);
        if !fits || lease.reserve_used + added > allowance {
            return false;
        }

        Arc::make_mut(lease).reserve_used += added;
        self.put_object(&key, job);
        true
    }

    /// The tier of each write of the transaction that has added something.
    fn tiers_of_growth(&self) -> impl Iterator<Item = Tier> {
        let (undo_log, changes) = self.done();

        // The undo log has each old value. `None` means that the entry is new.
        let others = undo_log.iter().filter_map(|undo| match undo {
            Undo::Object(key, old) => {
                self.m.tier_of_object(key, old.as_ref(), self.m.objects.any(key)?)
            }
            Undo::Waiter(number, None) => {
                let is_for_lock = !self.m.waits.get(*number)?.lock_items().is_empty();
                Some(if is_for_lock { Tier::Coordination } else { Tier::Request })
            }
            Undo::Session(_, None)
            | Undo::Lock(..)
            | Undo::LockShape(..)
            | Undo::LockHold(..)
            | Undo::LockEvent(..) => Some(Tier::Coordination),
            Undo::Attach(..) => Some(Tier::Upkeep),
            Undo::Session(..) | Undo::Detach(..) | Undo::Waiter(..) => None,
        });

        // Keys are not in the undo log.
        let is_put = |change: &&Change| {
            change.record.key()[0] != Space::Native as u8 && !change.record.is_tombstone()
        };
        let keys = changes.iter().filter(is_put).filter_map(|Change { record, before }| {
            self.m.tier_of_key(
                before.as_ref().map(|old| old.value().len()),
                record.value().len(),
                record.meta().owner,
            )
        });
        others.chain(keys)
    }

    /// Whether `more` bytes of this tier fit, after dropping finished work of the transaction's
    /// namespace if necessary. That may remove finished jobs and empty queues.
    pub(crate) fn reclaim_for(&mut self, tier: Tier, more: u64) -> bool {
        let [over_quota, over_limit] = self.m.excess(self.txn.namespace, tier, more);
        let needed = over_quota.max(over_limit);
        let mut evictions_left = EVICTIONS_MAX;
        needed == 0
            || self.reclaim_memory_in(self.txn.namespace, needed, &mut evictions_left) >= needed
    }

    fn require_capacity(&mut self, tier: Tier, more: u64) -> Result<(), RuleError> {
        if self.reclaim_for(tier, more) { Ok(()) } else { Err(self.capacity_error(tier, more)) }
    }

    /// The error for `more` bytes of this tier that do not fit.
    pub(crate) fn capacity_error(&self, tier: Tier, more: u64) -> RuleError {
        let refused = match tier {
            Tier::Traffic | Tier::FollowUp => "new records and jobs",
            Tier::Data => "new keys and other data",
            Tier::Delivery => "deliveries of jobs and further attempts",
            Tier::Request => "new request ids and waiting calls",
            Tier::Growth => "values that grow, and puts with a new request id",
            Tier::Coordination => "new sessions and locks",
            Tier::Upkeep | Tier::Release => "all changes that need memory",
        };
        let percent = tier as u8;

        let namespace = self.txn.namespace;
        let [over_quota, _] = self.m.excess(namespace, tier, more);
        if over_quota > 0 {
            let subject = format!("bytes of memory ({refused} are refused at {percent}% of it)");
            return self.over_quota(&subject, self.m.quota(namespace).bytes);
        }

        let limit = self.m.limit(Limit::MemoryBytes);
        let flag = RuleError::MEMORY_FLAG;
        let reason = format!(
            "the state is full: {refused} are refused at {percent}% of its {limit} bytes of \
             memory, which are mostly used by {}; delete data, shorten its retention, or raise \
             {flag}",
            self.m.largest_lasting_use()
        );
        RuleError::new(RuleErrorCode::Quota, reason).fact("limit", limit).fact("flag", flag)
    }
}
