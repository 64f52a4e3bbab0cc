//! Reservations: pools of countable units, such as seats or stock, and holds on some of these
//! units.
//!
//! # Pools
//!
//! A pool has a capacity. The held and the confirmed units together never exceed it.
//!
//! # Holds
//!
//! A hold ends when it expires, when its session ends, or when it is cancelled. Its units then
//! return to the pool. A confirmed hold takes its units out of the pool until they are returned.
//!
//! A call with `confirm` takes its units without a hold, so a crash cannot leave it halfway.
//!
//! Later calls name a hold by its number and its token, or by its key. The end of a hold is
//! remembered for a minute, so that a repeated call succeeds again.
//!
//! # Keys
//!
//! A reservation with an idempotency key takes units once: see `work_keys.rs`. A repeat is refused
//! while the first call holds or waits, so two callers never share a hold by accident. A confirmed
//! key is a sale: see `sales.rs`.
//!
//! # Waiting
//!
//! Callers are served in the order in which they asked, and a small request does not overtake a
//! large one. The commit that frees units also grants them to the next waiters.
//!
//! # Limits
//!
//! An owner cannot know that its hold is still active when it acts. Only the confirmation proves
//! it.

use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::commit::{Commit, NewWaiter};
use crate::entry::calls::{Call, CallReply};
use crate::entry::command::{Limit, RequireLock};
use crate::entry::reply::Rejection;
use crate::entry::request_id::{RequestId, request_id, session_id};
use crate::entry::rule_error::{RuleError, RuleErrorCode, check_name, ensure, text};
use crate::entry::wait::{CanWait, Wait};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::pages::{page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::sales::{RETURNED, no_hold};
use crate::rules::work_keys::{KEY_RETENTION_DEFAULT_MS, check_key, check_key_retention};
use crate::state::Machine;
use crate::tables::locks::OwnerKey;
use crate::tables::permissions::Verb;
use crate::tables::schema::{
    Hold, HoldState, Kind, ObjectKey, Pool, Stored, WorkKey, hold_name, hold_number, pool_of,
};
use crate::tables::waits::Waiter;
use crate::types::*;

const OWNER_BYTES_MAX: usize = 1_024;
/// The largest capacity of a pool. Sums of capacities must not overflow, and must be exact as JSON
/// numbers.
const CAPACITY_MAX: u64 = 1_000_000_000_000_000;
const HOLD_MS_MIN: u64 = 1_000;
const HOLD_MS_MAX: u64 = 7 * 86_400_000;
const HOLD_MS_DEFAULT: u64 = 60_000;
/// How long the end of a hold is remembered.
const KEPT_MS: u64 = 60_000;
/// When a repeat should ask again whether the first call has ended.
const REPEAT_AFTER_MS: u64 = 500;

impl Pool {
    /// The number of units that can be reserved now, ignoring waiters.
    pub fn available(&self) -> u64 {
        let taken = self.held + self.confirmed;
        self.capacity.checked_sub(taken).expect("a pool never gives more than it has")
    }

    pub(super) fn retention_ms(&self) -> u64 {
        if self.key_retention_ms == 0 { KEY_RETENTION_DEFAULT_MS } else { self.key_retention_ms }
    }

    fn key_of(&self, reserve: &v1::ReserveRequest) -> Option<WorkKey> {
        // A pool's own retention is a promise about every sale, so a call can only exceed it.
        let retention_ms = reserve
            .key_retention_ms
            .map_or(self.retention_ms(), |ms| ms.max(self.key_retention_ms));
        WorkKey::of_sale(&reserve.pool, &reserve.key, reserve.quantity, retention_ms)
    }

    /// The pool after a hold of this size has ended, or was confirmed.
    fn without_hold(self, quantity: u64) -> Self {
        Self {
            held: self.held.checked_sub(quantity).expect("a pool counts all of its holds"),
            ..self
        }
    }

    fn to_message(self, name: &str, waiter_count: u64) -> v1::Pool {
        v1::Pool {
            name: name.to_owned(),
            capacity: self.capacity,
            held: self.held,
            confirmed: self.confirmed,
            available: self.available(),
            waiter_count,
            create_revision: self.created.0,
            waited_ms: 0,
            key_retention_ms: self.key_retention_ms,
        }
    }

    /// Converts the pool to a message that includes its waiter count and longest wait.
    fn to_message_with_waiters(self, view: &QueryContext<'_>, name: &str) -> v1::Pool {
        let waits = &view.machine.waits;
        let key = ObjectKey::of::<Self>(view.namespace, name.as_bytes());
        let waited_ms = waits.since(&key).map_or(0, |since| view.ms_ago(since));
        v1::Pool { waited_ms, ..self.to_message(name, waits.len(&key)) }
    }

    fn reply(&self, name: &str) -> v1::PoolReply {
        v1::PoolReply { pool: Some(self.to_message(name, 0)), ..Default::default() }
    }

    /// An error that includes the state of the pool.
    pub(super) fn refuse(&self, code: RuleErrorCode, name: &str, reason: String) -> RuleError {
        let refusal =
            RuleError::new(code, reason).fact("name", name).fact("capacity", self.capacity);
        refusal
            .fact("available", self.available())
            .fact("held", self.held)
            .fact("confirmed", self.confirmed)
    }

    fn refuse_too_many(&self, name: &str) -> RuleError {
        let reason =
            format!("`{name}` has a capacity of {}, so this can never be granted", self.capacity);
        self.refuse(RuleErrorCode::Conflict, name, reason)
    }
}

// ---- Pools ----

impl Rule for v1::PoolCreateRequest {
    fn since(&self) -> u16 {
        Feature::KeyedSales.version_if(self.if_absent || self.key_retention_ms.is_some())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)?;
        check_key_retention(self.key_retention_ms)?;
        check_capacity("capacity", self.capacity)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        let key = commit.object_key::<Pool>(self.name.as_bytes());
        if let Some(pool) = commit.object::<Pool>(&key) {
            if self.if_absent {
                return commit.configure_pool(&self.name, self.key_retention_ms);
            }
            let reason = format!("pool `{}` already exists", self.name);
            return Err(pool.refuse(RuleErrorCode::Conflict, &self.name, reason).into());
        }

        let pool = Pool {
            capacity: self.capacity,
            held: 0,
            confirmed: 0,
            granted: commit.m.gap,
            created: commit.issue_token(&key)?,
            key_retention_ms: self.key_retention_ms(),
            unlisted: 0,
            returned_at: Revision(0),
        };
        commit.put_object(&key, pool);
        Ok(pool.reply(&self.name))
    }
}

impl Rule for v1::PoolConfigureRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::KeyedSales.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)?;
        ensure(self.key_retention_ms.is_some(), "key_retention_ms", "specify the retention")?;
        check_key_retention(self.key_retention_ms)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        commit.configure_pool(&self.name, self.key_retention_ms)
    }
}

impl Rule for v1::PoolResizeRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)?;
        ensure(self.capacity.is_some(), "capacity", "specify the new capacity")?;
        check_capacity("capacity", self.capacity.unwrap_or_default())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        commit.resize_pool(&self.name, self.capacity.unwrap_or_default())
    }
}

impl Rule for v1::PoolRestockRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)?;
        check_quantity(self.quantity)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        let (_, pool) = commit.pool(&self.name)?;
        let capacity = pool.capacity + self.quantity;
        check_capacity("quantity", capacity)?;
        commit.resize_pool(&self.name, capacity)
    }
}

impl Rule for v1::PoolReturnRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::KeyedSales.version_if(!self.refund.is_empty())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)?;
        check_key(&self.key, None)?;
        let reason = "a refund's id can have at most 512 bytes, and no zero byte";
        ensure(check_key(&self.refund, None).is_ok(), "refund", reason)?;
        let has_sale = self.refund.is_empty() || !self.key.is_empty();
        ensure(has_sale, "refund", "a refund needs the `key` of its sale")?;
        check_quantity(self.quantity)
    }

    /// Gives confirmed units back to their pool, and serves the waiters.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        let (key, pool) = commit.pool(&self.name)?;
        let units =
            if self.key.is_empty() { self.quantity } else { commit.return_sale(self, pool)? };
        if units == 0 {
            return Ok(pool.reply(&self.name));
        }

        let Some(confirmed) = pool.confirmed.checked_sub(units) else {
            let reason = format!("only {} of `{}` are confirmed", pool.confirmed, self.name);
            return Err(pool.refuse(RuleErrorCode::Conflict, &self.name, reason).into());
        };
        let pool = commit.count_return(self, pool)?;
        Ok(commit.serve_pool(&key, Pool { confirmed, ..pool }).reply(&self.name))
    }
}

impl Rule for v1::PoolDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::GuardedDeletions.clear_unless_in(cluster_version, &mut self.force);
    }

    fn check(&self) -> Result<(), RuleError> {
        check_pool("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::PoolReply, Rejection> {
        let (key, pool) = commit.pool(&self.name)?;
        let waiters = commit.m.waits.len(&key);
        if pool.held > 0 || waiters > 0 {
            let reason = format!(
                "`{}` is in use: {} units are held, and {waiters} callers wait",
                self.name, pool.held
            );
            return Err(pool
                .refuse(RuleErrorCode::Held, &self.name, reason)
                .fact("waiters", waiters)
                .into());
        }

        if pool.confirmed > 0 && !self.force && commit.m.has(Feature::GuardedDeletions) {
            let reason = format!(
                "`{}` has sold {} of its units, which a new pool with this name would sell again: \
                 return them, or force the deletion",
                self.name, pool.confirmed
            );
            return Err(pool.refuse(RuleErrorCode::Conflict, &self.name, reason).into());
        }

        commit.remove_object(&key);
        Ok(pool.reply(&self.name))
    }
}

// ---- Holds ----

impl CheckPermissions for v1::ReserveRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let verb = if self.repair { Verb::Manage } else { Verb::Write };
        caller.may(Kind::Pools, verb, NameSet::One(self.pool.as_bytes()))
    }
}

impl Rule for v1::ReserveRequest {
    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::RestoreHold.clear_unless_in(cluster_version, &mut self.repair);
    }

    fn check(&self) -> Result<(), RuleError> {
        check_pool("pool", &self.pool)?;
        check_quantity(self.quantity)?;
        check_hold_ms(self.hold_ms)?;
        check_key(&self.key, self.key_retention_ms)?;
        session_id("session", self.session)?;
        ensure(
            self.owner_id.len() <= OWNER_BYTES_MAX,
            "owner_id",
            "an owner id can have at most 1,024 bytes",
        )?;

        self.check_wait()?;
        let needs_hold = self.may_wait() || self.session != 0;
        ensure(
            !(self.confirm && needs_hold),
            "confirm",
            "`confirm` cannot be combined with a wait or a session",
        )?;
        ensure(self.confirm || !self.repair, "repair", "a repair takes its units with `confirm`")?;
        let can_end = self.session != 0 || self.waits() != Wait::Forever;
        ensure(can_end, "forever", "`forever` needs a session, whose end also ends the wait")
    }

    fn may_wait(&self) -> bool {
        self.waits() != Wait::None
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, _: u64) {
        self.wait_at_most(remaining_ms);
    }

    fn timeout_reply(
        &self,
        machine: &Machine,
        waiter: &Waiter,
    ) -> Option<Result<Self::Reply, Rejection>> {
        let pool = machine.objects.get::<Pool>(waiter.on.first()?)?;
        let waited_ms = machine.stamp.0 - waiter.since.0;
        let reason = format!(
            "timed out after {waited_ms} ms waiting for {} of `{}`",
            self.quantity, self.pool
        );
        let refusal = pool.refuse(RuleErrorCode::TimeoutWaiting, &self.pool, reason);
        Some(Err(refusal.fact("waited_ms", waited_ms).into()))
    }

    /// Takes units from the pool if they are available, and otherwise waits or refuses.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReserveReply, Rejection> {
        if self.repair {
            commit.m.check_not_rolled_back()?;
        } else {
            commit.m.check_new_work()?;
        }

        let (key, mut pool) = commit.pool(&self.pool)?;
        let work_key = pool.key_of(self);
        if let Some(work_key) = &work_key {
            // The lost sale may still be an open cart in the restored state.
            if self.repair
                && let Some(at) = commit.hold_ref(&self.pool, &self.key)
            {
                commit.m.open_work(key.namespace(), work_key)?;
                let (hold_key, hold, _) = commit.find_hold(at)?;
                (_, pool) = commit.confirm_hold(&hold_key, hold, pool);
            }

            let repeat = commit.repeat_reservation(&key, pool, self, work_key)?;
            let first = repeat.as_ref().map(|reply| Revision(reply.token));
            commit.admit_child(&self.parent_job, &self.key, work_key.retention_ms, first)?;
            if let Some(reply) = repeat {
                return Ok(reply);
            }
        }

        let session = SessionId(self.session);
        if session != SessionId(0) && commit.live_session(session)?.is_native() {
            commit.check_session_limit(session, 1)?;
        }
        if self.quantity > pool.capacity {
            return Err(pool.refuse_too_many(&self.pool).into());
        }

        // Even a small request does not overtake a waiter.
        let waiters = commit.m.waits.len(&key);
        if waiters == 0 && self.quantity <= pool.available() {
            let reply = if self.confirm {
                commit.take_units(&mut pool, self, work_key.as_ref())
            } else {
                commit.grant_hold(&key, &mut pool, self, 0)
            };
            commit.put_object(&key, pool);
            return Ok(reply);
        }

        if self.waits() == Wait::None {
            let name = &self.pool;
            let available = pool.available();
            let reason = match waiters {
                0 => {
                    format!("`{name}` has {available} units left; you asked for {}", self.quantity)
                }
                _ => format!(
                    "`{name}` has {available} units left, and {waiters} callers wait before you"
                ),
            };

            // Callers take HELD for "sold out", and may end an order for good.
            let is_behind = self.confirm && self.quantity <= available;
            let refusal = if is_behind && commit.m.has(Feature::BusyTake) {
                pool.refuse(RuleErrorCode::InFlight, name, reason).retry_after(REPEAT_AFTER_MS)
            } else {
                pool.refuse(RuleErrorCode::Held, name, reason)
            };
            return Err(refusal.fact("waiters", waiters).into());
        }

        commit.wait_for_units(key, self, work_key.as_ref())?;
        // This is a placeholder. The real reply is sent when the wait ends.
        Ok(v1::ReserveReply::default())
    }
}

impl Rule for v1::ReservationConfirmRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::KeyedSales.version_if(!self.key.is_empty())
    }

    fn clear_newer_fields(&mut self, cluster_version: u16) {
        if self.id != 0 {
            Feature::KeyedSales.clear_unless_in(cluster_version, &mut self.key);
            Feature::KeyedSales.clear_unless_in(cluster_version, &mut self.quantity);
        }
    }

    fn check(&self) -> Result<(), RuleError> {
        // The key may stand beside the id, to recognise the sale when the hold is forgotten.
        let key = if self.id == 0 { &*self.key } else { "" };
        HoldRef::new(&self.pool, self.id, self.token).check(key)?;
        check_key(&self.key, None)?;

        if self.key.is_empty() {
            return ensure(self.quantity == 0, "quantity", "a quantity needs a `key`");
        }
        ensure(self.quantity > 0, "quantity", "specify how many units the buyer has paid for")?;
        check_quantity(self.quantity)
    }

    /// Turns held units into confirmed ones. The hold is kept for a while, so that a repeat
    /// succeeds.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReservationReply, Rejection> {
        let (_, pool) = commit.pool(&self.pool)?;
        if commit.is_sold(self, pool)? {
            let reply = reply_without_hold(HoldState::Confirmed, pool);
            return Ok(v1::ReservationReply { id: self.id, quantity: self.quantity, ..reply });
        }

        let at = match self.id {
            0 => commit
                .hold_ref(&self.pool, &self.key)
                .ok_or_else(|| no_hold(&self.pool, &self.key))?,
            id => HoldRef::new(&self.pool, id, self.token),
        };
        let (key, hold, pool) = commit.find_hold(at)?;
        let has_key = hold.key.as_ref().is_some_and(|key| key.text() == self.key);
        ensure(has_key || self.key.is_empty(), "key", "the hold with this id has another key")?;
        match hold.state {
            HoldState::Confirmed => return Ok(commit.hold_reply(at, &hold, pool)),
            HoldState::Cancelled | HoldState::Expired => return Err(at.refuse_ended(&hold)),
            HoldState::Held => {}
        }

        let (hold, pool) = commit.confirm_hold(&key, hold, pool);
        Ok(commit.hold_reply(at, &hold, pool))
    }
}

impl Rule for v1::ReservationCancelRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::KeyedSales.version_if(!self.key.is_empty())
    }

    fn check(&self) -> Result<(), RuleError> {
        HoldRef::new(&self.pool, self.id, self.token).check(&self.key)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReservationReply, Rejection> {
        let at = HoldRef::new(&self.pool, self.id, self.token);
        let Some(at) = commit.named_hold(at, &self.key)? else {
            return Ok(reply_without_hold(HoldState::Cancelled, commit.pool(&self.pool)?.1));
        };
        let (key, hold, pool) = commit.find_hold(at)?;
        match hold.state {
            // The hold's units are already back in the pool.
            HoldState::Cancelled | HoldState::Expired => Ok(commit.hold_reply(at, &hold, pool)),
            HoldState::Confirmed => {
                let reason = format!(
                    "hold {} of `{}` is already confirmed: return its units to the pool instead",
                    at.id, at.pool
                );
                Err(at.refuse(reason).fact("state", state_name(hold.state)).into())
            }
            HoldState::Held => {
                commit.release_hold(&key, HoldState::Cancelled);
                let (_, pool) = commit.pool(at.pool)?;
                Ok(commit.hold_reply(at, &Hold { state: HoldState::Cancelled, ..hold }, pool))
            }
        }
    }
}

impl Rule for v1::ReservationExtendRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::KeyedSales.version_if(!self.key.is_empty())
    }

    fn check(&self) -> Result<(), RuleError> {
        HoldRef::new(&self.pool, self.id, self.token).check(&self.key)?;
        check_hold_ms(self.hold_ms)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReservationReply, Rejection> {
        let at = HoldRef::new(&self.pool, self.id, self.token);
        let at = commit.named_hold(at, &self.key)?.ok_or_else(|| no_hold(&self.pool, &self.key))?;
        let (key, mut hold, pool) = commit.find_hold(at)?;
        if hold.state != HoldState::Held {
            return Err(at.refuse_ended(&hold));
        }
        let until = commit.m.stamp.plus(self.hold_ms.unwrap_or(HOLD_MS_DEFAULT)).max(hold.until);
        if until != hold.until {
            hold.until = until;
            commit.put_object(&key, hold.clone());
        }
        Ok(commit.hold_reply(at, &hold, pool))
    }
}

impl Rule for v1::ReservationCancelWaitRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_pool("pool", &self.pool)?;
        wait_request_id(self).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReservationCancelWaitReply, Rejection> {
        let key = commit.object_key::<Pool>(self.pool.as_bytes());
        let waits = &commit.m.waits;
        let mut ours = waits.of_request_in(&key, &wait_request_id(self)?);
        ours.retain(|number| {
            waits.get(*number).is_some_and(|waiter| waiter.principal == commit.txn.principal)
        });
        for number in &ours {
            let refusal = RuleError::new(
                RuleErrorCode::Cancelled,
                format!("the wait for `{}` was cancelled", self.pool),
            );
            commit.end_wait(*number, Err(refusal.fact("name", &self.pool).into()));
        }
        if !ours.is_empty() {
            commit.serve_waiters_of_pool(&key);
        }
        Ok(v1::ReservationCancelWaitReply { waits: ours.len() as u64, ..Default::default() })
    }
}

/// The request id of the wait to end.
fn wait_request_id(request: &v1::ReservationCancelWaitRequest) -> Result<RequestId, RuleError> {
    let id = request_id(request.reserve.as_ref())?;
    id.ok_or_else(|| {
        RuleError::invalid("reserve", "specify the request id of the `Reserve` call to cancel")
    })
}

impl Commit<'_> {
    /// Handles a hold that has expired, or an ended hold whose record is no longer needed.
    pub(crate) fn hold_due(&mut self, key: &ObjectKey) {
        match self.object::<Hold>(key).map(|hold| hold.state) {
            Some(HoldState::Held) => self.release_hold(key, HoldState::Expired),
            _ => self.remove_object(key),
        }
    }

    pub(crate) fn serve_waiters_of_pool(&mut self, key: &ObjectKey) {
        if let Some(pool) = self.object::<Pool>(key).copied() {
            self.serve_pool(key, pool);
        }
    }

    fn pool(&self, name: &str) -> Result<(ObjectKey, Pool), RuleError> {
        let key = self.object_key::<Pool>(name.as_bytes());
        let pool = self.object::<Pool>(&key).copied();
        pool.map(|pool| (key, pool)).ok_or_else(|| RuleError::not_found("pool", name))
    }

    fn configure_pool(
        &mut self,
        name: &str,
        key_retention_ms: Option<u64>,
    ) -> Result<v1::PoolReply, Rejection> {
        let (key, mut pool) = self.pool(name)?;
        if let Some(ms) = key_retention_ms.filter(|ms| *ms != pool.key_retention_ms) {
            pool.key_retention_ms = ms;
            self.put_object(&key, pool);
        }
        Ok(pool.reply(name))
    }

    fn wait_for_units(
        &mut self,
        key: ObjectKey,
        reserve: &v1::ReserveRequest,
        work_key: Option<&WorkKey>,
    ) -> Result<(), Rejection> {
        self.check_alone()?;
        let limit = self.m.limit(Limit::LockWaiters);
        if self.m.waits.len(&key) >= limit {
            let name = &reserve.pool;
            let reason = format!("too many callers wait for `{name}`: the limit is {limit}");
            let refusal = RuleError::new(RuleErrorCode::Quota, reason);
            return Err(refusal.fact("name", name).fact("limit", limit).into());
        }

        // The caller may lose its locks while it waits, so the grant checks them again.
        let fences = self.txn.requires.iter().filter(|_| self.m.has(Feature::FencedWaits));
        let require_locks = fences.map(|lock| v1::RequireLock {
            name: text(&lock.name),
            token: lock.token.0,
            session: lock.session.0,
        });
        let waiting =
            v1::ReserveRequest { require_locks: require_locks.collect(), ..reserve.clone() };

        // Waits are indexed by owner, so a repeat finds this one without a scan.
        let owner = work_key.map_or(&*reserve.owner_id, |key| &key.name);
        self.wait(NewWaiter {
            on: vec![key],
            rank: 0,
            session: SessionId(reserve.session),
            owner: owner.as_bytes().into(),
            deadline: reserve.waits().deadline(self.m.stamp),
            target: Call::Reserve(waiting).into(),
        });
        Ok(())
    }

    /// The reply to a call whose key is in use. `None` if the key is free.
    fn repeat_reservation(
        &self,
        key: &ObjectKey,
        pool: Pool,
        reserve: &v1::ReserveRequest,
        work_key: &WorkKey,
    ) -> Result<Option<v1::ReserveReply>, RuleError> {
        let refuse = |code, state: &str, cause: &str| {
            let reason = format!("the reservation `{}` of `{}` {cause}", reserve.key, reserve.pool);
            pool.refuse(code, &reserve.pool, reason).fact("state", state)
        };

        // Two callers must not share a hold, or one could cancel it under the other.
        let owner = OwnerKey::new(work_key.name.as_bytes(), SessionId(0));
        let is_waiting = !self.m.waits.of_owner_in(key, &owner).is_empty();
        if is_waiting || self.m.open_work(key.namespace(), work_key)?.is_some() {
            let state = if is_waiting { "waiting" } else { "held" };
            return Err(refuse(RuleErrorCode::InFlight, state, "is in progress")
                .retry_after(REPEAT_AFTER_MS));
        }

        // The keys of a deleted pool with the same name say nothing about these units.
        let Some((end, _)) = self.ended_work(key.namespace(), work_key, pool.created)? else {
            return Ok(None);
        };
        if end.state == RETURNED {
            return Err(refuse(
                RuleErrorCode::Conflict,
                "returned",
                "was given back: a new one needs a new key",
            ));
        }

        Ok(Some(v1::ReserveReply {
            pool: reserve.pool.clone(),
            token: end.revision.0,
            quantity: reserve.quantity,
            available: pool.available(),
            confirmed: true,
            effect_key: work_key.effect_key(self.m, key.namespace()),
            ..Default::default()
        }))
    }

    /// Changes the capacity. Refuses waiters who want more than the new capacity: they could never
    /// be served, and would block all others.
    fn resize_pool(&mut self, name: &str, capacity: u64) -> Result<v1::PoolReply, Rejection> {
        let (key, pool) = self.pool(name)?;
        let taken = pool.held + pool.confirmed;
        if capacity < taken {
            let reason =
                format!("{taken} of `{name}` are taken, so its capacity cannot become {capacity}");
            return Err(pool
                .refuse(RuleErrorCode::Conflict, name, reason)
                .fact("taken", taken)
                .into());
        }

        let pool = Pool { capacity, ..pool };
        let is_hopeless = |waiter: &Waiter| {
            reserve_request(waiter).is_some_and(|reserve| reserve.quantity > capacity)
        };
        let waiters =
            self.meter.scan(self.m.waits.queue(&key)).filter(|(_, waiter)| is_hopeless(waiter));
        for number in waiters.map(|(number, _)| number).collect::<Vec<_>>() {
            self.end_wait(number, Err(pool.refuse_too_many(name).into()));
        }
        Ok(self.serve_pool(&key, pool).reply(name))
    }

    /// Serves waiters in their order while the pool has enough units. Then stores the pool.
    fn serve_pool(&mut self, key: &ObjectKey, mut pool: Pool) -> Pool {
        while let Some(number) = self.m.waits.head(key)
            && !self.meter.is_exceeded()
            && !self.m.holds_work()
            && let Some(waiter) = self.m.waits.get(number)
            && let Some(reserve) = reserve_request(waiter)
                .filter(|reserve| reserve.quantity <= pool.available())
                .cloned()
        {
            let waited_ms = self.m.stamp.0 - waiter.since.0;
            let reply = self.check_fence_of_waiter(key, &reserve).map(|()| {
                CallReply::Reserve(self.grant_hold(key, &mut pool, &reserve, waited_ms)).into()
            });
            self.end_wait(number, reply);
        }
        if self.object::<Pool>(key) != Some(&pool) {
            self.put_object(key, pool);
        }
        pool
    }

    fn check_fence_of_waiter(
        &self,
        pool: &ObjectKey,
        reserve: &v1::ReserveRequest,
    ) -> Result<(), Rejection> {
        reserve.require_locks.iter().try_for_each(|lock| {
            let name = lock.name.as_bytes().into();
            let (token, session) = (Revision(lock.token), SessionId(lock.session));
            self.m.check_requirement(pool.namespace(), &RequireLock { name, token, session })
        })
    }

    /// Turns the units of an open hold into confirmed ones.
    fn confirm_hold(&mut self, key: &ObjectKey, hold: Hold, pool: Pool) -> (Hold, Pool) {
        let pool =
            self.with_sale(pool.without_hold(hold.quantity), hold.quantity, hold.key.as_deref());
        let hold = Hold { state: HoldState::Confirmed, until: self.m.stamp.plus(KEPT_MS), ..hold };
        self.put_object(key, hold.clone());
        self.put_object(&pool_of(key), pool);
        if let Some(work_key) = &hold.key {
            self.confirm_key(work_key, hold.token, hold.quantity);
        }
        (hold, pool)
    }

    /// Confirms available units without a hold. The caller stores the pool.
    fn take_units(
        &mut self,
        pool: &mut Pool,
        reserve: &v1::ReserveRequest,
        key: Option<&WorkKey>,
    ) -> v1::ReserveReply {
        *pool = self.with_sale(*pool, reserve.quantity, key);
        if let Some(key) = key {
            self.confirm_key(key, self.at, reserve.quantity);
        }

        v1::ReserveReply {
            pool: reserve.pool.clone(),
            token: self.at.0,
            quantity: reserve.quantity,
            available: pool.available(),
            confirmed: true,
            effect_key: key
                .map(|key| key.effect_key(self.m, self.txn.namespace))
                .unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Takes available units for a new hold. The caller stores the pool.
    fn grant_hold(
        &mut self,
        key: &ObjectKey,
        pool: &mut Pool,
        reserve: &v1::ReserveRequest,
        waited_ms: u64,
    ) -> v1::ReserveReply {
        let quantity = reserve.quantity;
        assert!(quantity <= pool.available(), "{pool:?} does not have {quantity}");
        pool.granted += 1;
        pool.held += quantity;

        let hold_ms = reserve.hold_ms.unwrap_or(HOLD_MS_DEFAULT);
        let hold = Hold {
            token: self.at,
            quantity,
            session: SessionId(reserve.session),
            owner: reserve.owner_id.as_str().into(),
            since: self.m.stamp,
            state: HoldState::Held,
            until: self.m.stamp.plus(hold_ms),
            key: pool.key_of(reserve).map(Box::new),
        };

        let effect_key = hold
            .key
            .as_ref()
            .map(|work_key| work_key.effect_key(self.m, key.namespace()))
            .unwrap_or_default();
        let name = hold_name(&reserve.pool, pool.granted);
        self.put_object(&ObjectKey::of::<Hold>(key.namespace(), &name), hold);

        v1::ReserveReply {
            header: None,
            pool: reserve.pool.clone(),
            id: pool.granted,
            token: self.at.0,
            quantity,
            hold_ms,
            waited_ms,
            available: pool.available(),
            confirmed: false,
            effect_key,
        }
    }

    /// The number and the token of the open hold that has this key.
    fn hold_ref<'a>(&self, pool: &'a str, key: &str) -> Option<HoldRef<'a>> {
        let (id, hold) = self.m.hold_with_key(self.txn.namespace, pool, key)?;
        (hold.until > self.m.stamp).then(|| HoldRef::new(pool, id, hold.token.0))
    }

    /// The hold that a call names: the one with `key`, or `at` if there is no key. `None` if the
    /// key has no hold. A key that is sold is refused.
    fn named_hold<'a>(&self, at: HoldRef<'a>, key: &str) -> Result<Option<HoldRef<'a>>, RuleError> {
        if key.is_empty() {
            return Ok(Some(at));
        }
        self.check_unsold(at.pool, key, self.pool(at.pool)?.1)?;
        Ok(self.hold_ref(at.pool, key))
    }

    /// The hold that the caller names. A wrong token is refused with FENCED.
    fn find_hold(&self, at: HoldRef<'_>) -> Result<(ObjectKey, Hold, Pool), RuleError> {
        let (_, pool) = self.pool(at.pool)?;
        let key = self.object_key::<Hold>(&hold_name(at.pool, at.id));
        let Some(hold) = self.object::<Hold>(&key) else {
            let reason = format!("hold {} of `{}` is over or was never granted", at.id, at.pool);
            return Err(at.refuse(reason).fact("newest", 0));
        };
        if hold.token.0 != at.token {
            let reason =
                format!("token {} does not belong to hold {} of `{}`", at.token, at.id, at.pool);
            return Err(at.refuse(reason).fact("newest", hold.token));
        }
        let mut hold = hold.clone();
        // Check the deadline here too: if very many holds expire at once, some are only processed
        // by a later log entry.
        if hold.state == HoldState::Held && hold.until <= self.m.stamp {
            hold.state = HoldState::Expired;
        }
        Ok((key, hold, pool))
    }

    /// Ends a hold that is not confirmed, and serves the next waiters with its units.
    pub(crate) fn release_hold(&mut self, key: &ObjectKey, state: HoldState) {
        let Some(hold) =
            self.object::<Hold>(key).filter(|hold| hold.state == HoldState::Held).cloned()
        else {
            return;
        };

        // The store may say that this cart was confirmed in a lost period.
        let is_from_backup = hold.token < self.m.epoch() && self.m.has_store();
        if let Some(work_key) = hold.key.as_ref().filter(|_| is_from_backup) {
            self.erase_row(&work_key.record_key(key.namespace()));
        }

        let quantity = hold.quantity;
        self.put_object(key, Hold { state, until: self.m.stamp.plus(KEPT_MS), ..hold });
        let pool_key = pool_of(key);
        let pool = *self.object::<Pool>(&pool_key).expect("a pool lasts as long as its holds");
        self.serve_pool(&pool_key, pool.without_hold(quantity));
    }

    fn hold_reply(&self, at: HoldRef<'_>, hold: &Hold, pool: Pool) -> v1::ReservationReply {
        let remaining_ms = if hold.state == HoldState::Held {
            hold.until.0.saturating_sub(self.m.stamp.0)
        } else {
            0
        };
        v1::ReservationReply {
            header: None,
            id: at.id,
            state: hold.state.into(),
            quantity: hold.quantity,
            remaining_ms,
            available: pool.available(),
        }
    }
}

/// The pool, the number and the token by which a caller names a hold.
#[derive(Clone, Copy)]
struct HoldRef<'a> {
    pool: &'a str,
    id: u64,
    token: u64,
}

impl<'a> HoldRef<'a> {
    fn new(pool: &'a str, id: u64, token: u64) -> Self {
        Self { pool, id, token }
    }

    /// Refuses a call unless it names its hold in exactly one way: by this, or by `key`.
    fn check(self, key: &str) -> Result<(), RuleError> {
        let reason = "specify either the key of the hold, or its id and its token";
        ensure((self.id == 0) != key.is_empty(), "id", reason)?;
        ensure((self.token == 0) != key.is_empty(), "token", reason)?;
        check_key(key, None)?;
        check_pool("pool", self.pool)
    }

    fn refuse(self, reason: String) -> RuleError {
        let refusal = RuleError::new(RuleErrorCode::Fenced, reason)
            .fact("name", self.pool)
            .fact("hold", self.id);
        refusal.fact("presented", self.token)
    }

    fn refuse_ended(self, hold: &Hold) -> Rejection {
        let state = state_name(hold.state);
        let refusal = self.refuse(format!("hold {} of `{}` is {state}", self.id, self.pool));
        refusal.fact("newest", hold.token).fact("state", state).into()
    }
}

fn reply_without_hold(state: HoldState, pool: Pool) -> v1::ReservationReply {
    v1::ReservationReply { state: state.into(), available: pool.available(), ..Default::default() }
}

fn state_name(state: HoldState) -> String {
    state.as_str_name().to_lowercase()
}

/// The request of a caller that waits for units of a pool.
fn reserve_request(waiter: &Waiter) -> Option<&v1::ReserveRequest> {
    match waiter.call()? {
        Call::Reserve(reserve) => Some(reserve),
        _ => None,
    }
}

pub(super) fn check_pool(field: &str, name: &str) -> Result<(), RuleError> {
    check_name(field, name)?;
    ensure(!name.contains('\0'), field, "the name of a pool cannot contain a zero byte")
}

fn check_quantity(quantity: u64) -> Result<(), RuleError> {
    ensure(
        (1..=CAPACITY_MAX).contains(&quantity),
        "quantity",
        "a quantity must be 1 to 1,000,000,000,000,000",
    )
}

fn check_capacity(field: &str, capacity: u64) -> Result<(), RuleError> {
    ensure(capacity <= CAPACITY_MAX, field, "a capacity can be at most 1,000,000,000,000,000")
}

fn check_hold_ms(ms: Option<u64>) -> Result<(), RuleError> {
    let fits = ms.is_none_or(|ms| (HOLD_MS_MIN..=HOLD_MS_MAX).contains(&ms));
    ensure(fits, "hold_ms", "a hold must last 1,000 to 604,800,000 ms")
}

// ---- Reads ----

impl Read for v1::PoolGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::PoolGetReply, RuleError> {
        check_pool("name", &self.name)?;
        let max = page_limit(self.limit)?;
        let pool = view.get::<Pool>("pool", &self.name)?;

        let holds = view.machine.pool_holds(view.namespace, &self.name, self.after);
        let holds = holds.map(|hold| v1::Hold {
            age_ms: hold.age_ms + view.idle_ms,
            remaining_ms: hold.remaining_ms.saturating_sub(view.idle_ms),
            ..hold
        });
        let (holds, next) = page(holds.map(|hold| (hold.id, Some(hold))), max);

        let waiters = view.machine.pool_waiters(view.namespace, &self.name).take(max);
        let waiters = waiters
            .map(|waiter| v1::PoolWaiter { waited_ms: waiter.waited_ms + view.idle_ms, ..waiter })
            .collect();

        let pool = Some(pool.to_message_with_waiters(view, &self.name));
        Ok(v1::PoolGetReply { header: None, pool, holds, waiters, next })
    }
}

impl Read for v1::PoolListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::PoolListReply, RuleError> {
        // Pools with waiters are found through the wait queues, without a scan of all pools.
        if self.waited {
            let machine = view.machine;
            let prefix = self.prefix.as_bytes();
            let after = start_after(self.after.as_bytes());
            let walk = |from: Bound<&[u8]>| {
                machine.waits.waited_for(view.namespace, Pool::KIND, prefix, from)
            };
            let keys = view.caller().visible(Kind::Pools, after, walk, |key| key.name());

            let pools = keys.filter_map(|key| {
                let pool = machine.objects.get::<Pool>(key)?;
                Some(pool.to_message_with_waiters(view, &text(key.name())))
            });
            let (pools, next) =
                page(pools.map(|pool| (pool.name.clone(), Some(pool))), page_limit(self.limit)?);
            return Ok(v1::PoolListReply { header: None, pools, next });
        }

        let to_message =
            |name: String, pool: &Pool| Some(pool.to_message_with_waiters(view, &name));
        let (pools, next) = view.list((&self.prefix, &self.after, self.limit), to_message)?;
        Ok(v1::PoolListReply { header: None, pools, next })
    }
}

impl Machine {
    /// The open hold that has this key, and its number.
    pub(crate) fn hold_with_key(
        &self,
        namespace: NamespaceId,
        pool: &str,
        key: &str,
    ) -> Option<(u64, &Hold)> {
        let record_key = WorkKey::in_pool(pool, key)?.record_key(namespace);
        let hold_key = self.objects.indexes.open_keys.get(&record_key)?;
        Some((hold_number(hold_key), self.objects.get(hold_key)?))
    }

    /// The waiters for units of a pool, in the order in which they are served.
    pub fn pool_waiters(
        &self,
        ns: NamespaceId,
        pool: &str,
    ) -> impl Iterator<Item = v1::PoolWaiter> {
        let asked = self.waits.queue(&ObjectKey::of::<Pool>(ns, pool.as_bytes()));
        asked.filter_map(|(_, waiter)| Some((waiter, reserve_request(waiter)?))).zip(1..).map(
            |((waiter, reserve), position)| v1::PoolWaiter {
                position,
                quantity: reserve.quantity,
                session: reserve.session,
                owner_id: reserve.owner_id.clone(),
                waited_ms: self.ms_ago(waiter.since),
                wait_remaining_ms: waiter
                    .deadline
                    .map_or(0, |deadline| deadline.0.saturating_sub(self.stamp.0)),
            },
        )
    }

    /// The holds of a pool after the number `after`: active holds, and ended holds that are still
    /// remembered.
    pub fn pool_holds(
        &self,
        ns: NamespaceId,
        pool: &str,
        after: u64,
    ) -> impl Iterator<Item = v1::Hold> {
        let from = ObjectKey::of::<Hold>(ns, &hold_name(pool, after));
        let last = ObjectKey::of::<Hold>(ns, &hold_name(pool, u64::MAX));
        let ours = self.objects.table.range((Bound::Excluded(from), Bound::Included(last)));
        ours.filter_map(|(key, object)| Some((hold_number(key), Hold::of(object)?))).map(
            |(id, hold)| v1::Hold {
                id,
                token: hold.token.0,
                quantity: hold.quantity,
                state: hold.state.into(),
                session: hold.session.0,
                owner_id: hold.owner.to_string(),
                age_ms: self.ms_ago(hold.since),
                remaining_ms: hold.until.0.saturating_sub(self.stamp.0),
                key: hold.key.as_ref().map_or("", |key| key.text()).to_owned(),
            },
        )
    }
}
