//! Locks: a name that one owner holds, or that several owners share, with a fencing token.
//!
//! # Grant order
//!
//! Waiters are served by priority, then in the order of arrival. The commit that frees a lock also
//! grants it to the next waiter. No waiter overtakes the first one, even if the first wants more
//! permits than are free. Readers that arrive after a waiting writer wait behind it. Several locks
//! are granted together in one commit, or not at all.
//!
//! # Tokens
//!
//! The token is the revision of the commit that granted the lock. So a later grant has a larger
//! token, even after a restart or a restore. One commit grants a lock to at most one exclusive
//! holder, and each permit only once. Readers that share a lock may have the same token.
//!
//! # Elections
//!
//! An exclusive holder can publish a value, such as the address of a leader. Watchers of the lock
//! see it. A waiter with a higher priority does not take the lock away: the holder learns that it
//! should yield, and can hand the lock to a waiter of its choice.
//!
//! A candidate says that it campaigns. No rule depends on that, but it lets an operator tell
//! standbys from callers that are stuck.
//!
//! # The end of a hold
//!
//! A hold ends when it is released, when its session ends, or when an operator force-releases it.
//! If the acquire set a lock delay or a minimum hold time, other owners cannot get the lock for a
//! while after that. During a lock delay the same owner can reacquire it. A wait that would never
//! end is refused: see [`deadlocks`].
//!
//! # Limits
//!
//! An owner may still believe that it holds the lock after its session has ended. Only a check of
//! the token at the resource closes that gap.

use std::collections::{BTreeMap, BTreeSet};

use tenure_wire::tenure::v1;

use deadlocks::{CycleStep, SearchResult};

use crate::commit::{Commit, NewWaiter, fenced, tombstone};
use crate::entry::calls::CallReply;
use crate::entry::command::{Limit, OnExpire, SessionApi, SessionCreate};
use crate::entry::reply::{Change, Holder, Rejection, name};
use crate::entry::request_id::{RequestId, derive_id, request_id, session_id};
use crate::entry::rule_error::{
    RuleError, RuleErrorCode, check_name, ensure, text, text_or_bytes_field,
};
use crate::entry::texts;
use crate::entry::wait::{CanWait, Wait};
use crate::rules::access::checks::PrincipalRef;
use crate::rules::calls::Rule;
use crate::rules::reasons::remove_url_secrets;
use crate::rules::sessions::check_description;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::locks::{
    HoldDelay, HoldKey, HoldLocation, HoldMode, Lock, LockHold, LockShape, PERMITS_MAX, Permits,
    PlainLock, PublishedValue, WideLock, lock_key,
};
use crate::tables::schema::{CrashKind, Kind, LockEvent, LockEventKind, ObjectKey};
use crate::tables::waits::{Acquire, AcquireOptions, OnDeadlock, WaitTarget, Waiter, WaiterNumber};
use crate::types::*;

pub(crate) mod deadlocks;
pub(crate) mod events;
mod reads;
mod recipes;
mod restored;

/// The maximum number of locks in one acquire.
const LOCKS_PER_CALL_MAX: usize = 64;
/// The largest depth of a reentrant hold.
const DEPTH_MAX: u32 = 64;
const DELAY_MAX_MS: u64 = 60_000;
const MIN_HOLD_MAX_MS: u64 = 24 * 3_600_000;
const REASON_BYTES_MAX: usize = 1_024;
const VALUE_BYTES_MAX: usize = 64 << 10;
/// How many waits of other callers one acquire can end to break deadlocks.
const VICTIMS_MAX: usize = 8;

/// The result of an acquire that was granted.
struct Grant {
    token: Revision,
    depth: u32,
    /// The slots of the permits of each lock; empty for a lock without permits.
    slots: Vec<Vec<u32>>,
}

// ---- The messages ----

/// The fields that single-lock and multi-lock acquire requests share.
struct AcquireParams<'a> {
    session: u64,
    ttl_ms: u64,
    session_id: u64,
    session_name: &'a str,
    session_metadata: &'a BTreeMap<String, String>,
    owner_id: &'a str,
    wait: Wait,
    priority: i32,
    reentrant: bool,
    lock_delay_ms: u64,
    min_hold_ms: u64,
    on_deadlock: i32,
    value: &'a [u8],
    campaign: bool,
}

macro_rules! params {
    ($it:ident, $reentrant:expr, $value:expr, $campaign:expr) => {
        AcquireParams {
            session: $it.session,
            ttl_ms: $it.ttl_ms,
            session_id: $it.session_id,
            session_name: &$it.session_name,
            session_metadata: &$it.session_metadata,
            owner_id: &$it.owner_id,
            wait: $it.waits(),
            priority: $it.priority,
            reentrant: $reentrant,
            lock_delay_ms: $it.lock_delay_ms,
            min_hold_ms: $it.min_hold_ms,
            on_deadlock: $it.on_deadlock,
            value: $value,
            campaign: $campaign,
        }
    };
}

impl AcquireParams<'_> {
    fn check(&self) -> Result<(), RuleError> {
        check_owner(self.owner_id)?;
        session_id("session", self.session)?;
        session_id("session_id", self.session_id)?;
        let needs_ttl = "`session_id` is for the session that `ttl_ms` creates: name an existing \
            one in `session`";
        ensure(self.session_id == 0 || self.ttl_ms != 0, "session_id", needs_ttl)?;
        ensure(
            self.lock_delay_ms <= DELAY_MAX_MS,
            "lock_delay_ms",
            "a lock delay can last at most 60,000 ms",
        )?;
        ensure(
            self.min_hold_ms <= MIN_HOLD_MAX_MS,
            "min_hold_ms",
            "a minimum hold can last at most 86,400,000 ms",
        )?;
        ensure(
            v1::OnDeadlock::try_from(self.on_deadlock).is_ok(),
            "on_deadlock",
            "unknown `on_deadlock`",
        )?;
        match (self.session, self.ttl_ms) {
            (0, 0) => Err(RuleError::invalid(
                "session",
                "set `session`, or set `ttl_ms` to create a session",
            )),
            (1.., 1..) => {
                Err(RuleError::invalid("ttl_ms", "leave out `ttl_ms`, because `session` is set"))
            }
            _ => check_description(self.session_name, self.session_metadata),
        }
    }

    /// The session to create, if the request does not name an existing one.
    fn create(&self, id: SessionId) -> Option<SessionCreate> {
        (self.session == 0).then(|| SessionCreate {
            id,
            api: SessionApi::Native,
            ttl_ms: self.ttl_ms,
            on_expire: OnExpire::Delete,
            name: self.session_name.into(),
            metadata: self
                .session_metadata
                .iter()
                .map(|(key, value)| (key.as_str().into(), value.as_str().into()))
                .collect(),
            secret: None,
        })
    }
}

impl Rule for v1::LockAcquireRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        let mode = hold_mode("", self.mode, self.permits, self.of)?;
        let value = value_of(&self.value, &self.value_bytes)?;
        let may_publish = value.is_empty() || mode == HoldMode::Exclusive;
        ensure(may_publish, "value", "only an exclusive holder can publish a value")?;
        let may_campaign = !self.campaign || mode == HoldMode::Exclusive;
        ensure(may_campaign, "campaign", "an election has one leader, so use the mode EXCLUSIVE")?;
        self.check_wait()?;
        params!(self, self.reentrant, value, self.campaign).check()
    }

    fn may_wait(&self) -> bool {
        self.waits() != Wait::None
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, _: u64) {
        self.wait_at_most(remaining_ms);
    }

    /// The cost grows with the number of permits, because the reply lists each permit's slot.
    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        Cost { keys: 10, bytes: (8 << 10) + 4 * u64::from(self.permits) }
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockAcquireReply, Rejection> {
        let mode = hold_mode("", self.mode, self.permits, self.of)?;
        let items = vec![(lock_key(commit.txn.namespace, self.name.as_bytes()), mode)];
        let params = params!(self, self.reentrant, given_value(self), self.campaign);
        let (want, granted) = commit.acquire(&params, items, false)?;
        if self.campaign {
            commit.forget_crash(CrashKind::Election, commit.txn.namespace, self.name.as_bytes());
        }
        granted.map_or_else(
            || Ok(Self::Reply::default()),
            |granted| commit.single_lock_reply(&want, granted, 0),
        )
    }
}

/// The value to publish, from a request that has already been validated.
fn given_value(request: &v1::LockAcquireRequest) -> &[u8] {
    if request.value.is_empty() { &request.value_bytes } else { request.value.as_bytes() }
}

impl Rule for v1::LockPublishRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        session_id("session", self.session)?;
        value_of(&self.value, &self.value_bytes).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockPublishReply, Rejection> {
        let value = value_of(&self.value, &self.value_bytes)?;
        let should_yield =
            commit.publish(&self.name, SessionId(self.session), Revision(self.token), value)?;
        Ok(v1::LockPublishReply { should_yield, ..Default::default() })
    }
}

impl Rule for v1::LockAcquireManyRequest {
    fn check(&self) -> Result<(), RuleError> {
        ensure(
            (1..=LOCKS_PER_CALL_MAX).contains(&self.locks.len()),
            "locks",
            "a call can acquire 1 to 64 locks",
        )?;
        let mut names = BTreeSet::new();
        for (n, lock) in self.locks.iter().enumerate() {
            let field = format!("locks[{n}].name");
            check_name(&field, &lock.name)?;
            ensure(names.insert(&lock.name), &field, "this lock is named twice")?;
            hold_mode(&format!("locks[{n}]."), lock.mode, lock.permits, lock.of)?;
        }
        self.check_wait()?;
        params!(self, false, &[], false).check()
    }

    fn may_wait(&self) -> bool {
        self.waits() != Wait::None
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, _: u64) {
        self.wait_at_most(remaining_ms);
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockAcquireManyReply, Rejection> {
        let namespace = commit.txn.namespace;
        let item = |lock: &v1::LockItem| {
            let mode = hold_mode("", lock.mode, lock.permits, lock.of)?;
            Ok((lock_key(namespace, lock.name.as_bytes()), mode))
        };
        let mut items = self.locks.iter().map(item).collect::<Result<Vec<_>, RuleError>>()?;
        items.sort_by(|(a, _), (b, _)| a.cmp(b));
        let (want, granted) = commit.acquire(&params!(self, false, &[], false), items, true)?;
        granted.map_or_else(
            || Ok(Self::Reply::default()),
            |granted| commit.multi_lock_reply(&want, granted, 0),
        )
    }
}

impl Rule for v1::LockReleaseRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        check_owner(&self.owner_id)?;
        ensure(
            self.to != Some(0),
            "to",
            "leave this out for the first waiter: zero is not a session",
        )?;
        session_id("to", self.to())?;
        session_id("session", self.session).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockReleaseReply, Rejection> {
        let owner = Some(self.owner_id.as_bytes()).filter(|owner| !owner.is_empty());
        let session = SessionId(self.session);
        let token = Revision(self.token);
        let depth =
            commit.release(self.name.as_bytes(), session, token, owner, self.to.map(SessionId))?;
        Ok(v1::LockReleaseReply { depth, ..Default::default() })
    }
}

impl Rule for v1::LockCancelWaitRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        session_id("session", self.session)?;
        request_id(self.acquire.as_ref()).map(drop)
    }

    /// Cancels the wait, or returns the hold if the grant came first.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockCancelWaitReply, Rejection> {
        use v1::lock_cancel_wait_reply::Result as Outcome;
        let acquire = request_id(self.acquire.as_ref())?;
        // The id of a session that the acquire created is derived from the request id.
        let session = match (self.session, &acquire) {
            (0, Some(acquire)) => SessionId(derive_id(acquire)),
            (session, _) => SessionId(session),
        };
        let key = lock_key(commit.txn.namespace, self.name.as_bytes());
        let result = if commit.cancel_waits(&key, session, acquire.as_ref())? {
            Outcome::Cancelled(true)
        } else {
            let held = commit.m.lock_held_by(key.namespace(), &self.name, session, &self.owner_id);
            let nothing = || refuse(RuleErrorCode::NotFound, &key, "there is nothing to cancel");
            Outcome::Granted(held.ok_or_else(nothing)?)
        };
        Ok(v1::LockCancelWaitReply { result: Some(result), ..Default::default() })
    }
}

impl Rule for v1::LockForceReleaseRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        ensure(
            self.expected_token != 0,
            "expected_token",
            "set the token of the grant to release",
        )?;
        ensure(
            (1..=REASON_BYTES_MAX).contains(&self.reason.len()),
            "reason",
            "a reason must have 1 to 1,024 bytes",
        )?;
        let is_session = self.session != Some(0);
        ensure(is_session, "session", "leave this out for all holders: zero is not a session")?;
        session_id("session", self.session()).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockForceReleaseReply, Rejection> {
        commit
            .force_release(self)
            .map(|taken| v1::LockForceReleaseReply { taken, ..Default::default() })
    }
}

impl Rule for v1::LockResizeRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        ensure((1..=PERMITS_MAX).contains(&self.of), "of", "a lock must have 1 to 10,000 permits")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::LockResizeReply, Rejection> {
        commit.resize(self).map(|before| v1::LockResizeReply { before, ..Default::default() })
    }
}

fn value_of<'a>(text: &'a str, bytes: &'a [u8]) -> Result<&'a [u8], RuleError> {
    let value = text_or_bytes_field("value", text, bytes)?;
    ensure(
        value.len() <= VALUE_BYTES_MAX,
        "value",
        "a published value can have at most 65,536 bytes",
    )?;
    Ok(value)
}

fn check_owner(owner_id: &str) -> Result<(), RuleError> {
    ensure(owner_id.len() <= 1_024, "owner_id", "an owner id can have at most 1,024 bytes")
}

/// Parses the lock mode of a request. Errors prefix the field names with `at`.
fn hold_mode(at: &str, mode: i32, permits: u32, of: u32) -> Result<HoldMode, RuleError> {
    let wrong =
        |field: &str, reason: &str| Err(RuleError::invalid(&format!("{at}{field}"), reason));

    match v1::LockMode::try_from(mode) {
        Err(_) => wrong("mode", "unknown mode"),
        Ok(v1::LockMode::Permits) if !(1..=PERMITS_MAX).contains(&of) => {
            wrong("of", "a lock must have 1 to 10,000 permits")
        }
        Ok(v1::LockMode::Permits) if !(1..=of).contains(&permits) => {
            wrong("permits", "this must be at least 1, and at most `of`")
        }
        Ok(v1::LockMode::Permits) => Ok(HoldMode::Permits(Permits { count: permits, of })),

        Ok(_) if permits > 0 || of > 0 => wrong("permits", "permits need the mode PERMITS"),
        Ok(v1::LockMode::Exclusive) => Ok(HoldMode::Exclusive),
        Ok(v1::LockMode::Shared) => Ok(HoldMode::Shared),
    }
}

/// The number of permits that a lock in this mode has; zero for a lock without permits.
fn permits_of(mode: HoldMode) -> u32 {
    match mode {
        HoldMode::Exclusive | HoldMode::Shared => 0,
        HoldMode::Permits(permits) => permits.of,
    }
}

fn refuse(code: RuleErrorCode, key: &ObjectKey, reason: impl Into<Box<str>>) -> RuleError {
    RuleError::new(code, reason).fact("name", text(key.name()))
}

/// Whether the current holds of a lock leave room for a new hold.
#[derive(Clone, Copy, PartialEq)]
enum Availability {
    Taken,
    Free,
    /// There is room because the owner takes back its own hold, which is in its lock delay.
    Reacquirable,
}

impl AcquireParams<'_> {
    /// The request in the form in which it is granted or queued.
    fn to_acquire(
        &self,
        items: Vec<(ObjectKey, HoldMode)>,
        session: SessionId,
        many: bool,
    ) -> Acquire {
        let on_deadlock = match v1::OnDeadlock::try_from(self.on_deadlock).unwrap_or_default() {
            v1::OnDeadlock::Newcomer => OnDeadlock::Newcomer,
            v1::OnDeadlock::LowestPriority => OnDeadlock::LowestPriority,
            v1::OnDeadlock::Youngest => OnDeadlock::Youngest,
        };
        let options = AcquireOptions {
            modes: items.iter().map(|(_, mode)| *mode).collect(),
            reentrant: self.reentrant,
            delay_ms: self.lock_delay_ms,
            min_hold_ms: self.min_hold_ms,
            on_deadlock,
            many,
            value: self.value.into(),
            campaign: self.campaign,
        };

        let owner = self.owner_id.as_bytes().into();
        Acquire { items, session, owner, rank: -i64::from(self.priority), options }
    }
}

impl Commit<'_> {
    // ---- Acquire ----

    /// Grants the locks, waits (`None`), or refuses. `many` says that the call is
    /// `LockAcquireMany`, whose wait ends with a different reply message.
    fn acquire(
        &mut self,
        params: &AcquireParams<'_>,
        items: Vec<(ObjectKey, HoldMode)>,
        many: bool,
    ) -> Result<(Acquire, Option<Grant>), Rejection> {
        // A caller may ask for a new session, which is only created for a grant or a wait.
        let new_session = params.create(self.server_input.session());
        let session = self.check_acquirer(
            SessionId(params.session),
            new_session.as_ref(),
            items.len() as u64,
        )?;
        let want = params.to_acquire(items, session, many);

        for (key, mode) in &want.items {
            self.check_permits(key, *mode)?;
        }
        if let Some(grant) = self.handle_repeated_acquire(&want)? {
            return Ok((want, Some(grant)));
        }
        self.m.check_new_work()?;

        // Each further round follows the end of another wait, which has broken one deadlock.
        for _ in 0..=VICTIMS_MAX {
            if self.may_take(&want) {
                self.create_session_of(new_session.as_ref());
                let mut freed = Vec::new();
                let grant = self.grant_all(&want, &mut freed)?;
                // The owner may reacquire fewer permits than its lock delay had reserved. Waiters
                // get the rest.
                self.serve_lock_waiters(freed)?;
                return Ok((want, Some(grant)));
            }

            let deadline = self.check_wait(&want, params.wait)?;
            if let Some(cycle) = self.find_deadlock(&want) {
                self.end_victim(&want, &cycle)?;
                continue;
            }

            self.create_session_of(new_session.as_ref());
            self.wait(NewWaiter {
                on: want.items.iter().map(|(key, _)| key.clone()).collect(),
                rank: want.rank,
                session: want.session,
                owner: want.owner.clone(),
                deadline,
                target: WaitTarget::Lock(Box::new(want.options.clone())),
            });
            return Ok((want, None));
        }

        let (first_lock, _) = &want.items[0];
        let reason = "this wait would deadlock, and it closes too many cycles to break them all";
        Err(refuse(RuleErrorCode::Deadlock, first_lock, reason).into())
    }

    /// Rejects an acquire that specifies a different total number of permits than the lock has.
    /// While a lock has holders or waiters, only a resize can change that total.
    fn check_permits(&self, key: &ObjectKey, mode: HoldMode) -> Result<(), Rejection> {
        // Zero stands for a lock without permits. A free lock has the total of its first waiter.
        let total = match self.m.locks.get(key) {
            Some(Lock::Plain(_)) => 0,
            Some(Lock::Wide(wide)) => wide.shape.permits,
            None => {
                let first = self.m.waits.head(key).and_then(|number| self.m.waits.get(number));
                match first.and_then(|waiter| waiter.mode_of(key)) {
                    Some(mode) => permits_of(mode),
                    None => return Ok(()),
                }
            }
        };
        let requested = permits_of(mode);
        if total == requested {
            return Ok(());
        }

        let name = text(key.name());
        let reason = match (total, requested) {
            (0, _) => format!("lock `{name}` is in use without permits"),
            (_, 0) => format!(
                "lock `{name}` is in use with {total} permits, so it cannot be taken as a whole"
            ),
            _ => format!("lock `{name}` is in use with {total} permits, not {requested}"),
        };
        let refusal = refuse(RuleErrorCode::Mismatch, key, reason)
            .fact("permits", total)
            .fact("asked_permits", requested)
            .fact("waiters", self.m.waits.len(key));
        Err(refusal.into())
    }

    /// Handles an owner that already holds a lock, or waits for it. A reentrant acquire gets the
    /// same grant again. Any other acquire would wait for itself, so it is refused, unless it asks
    /// for more permits.
    fn handle_repeated_acquire(&mut self, want: &Acquire) -> Result<Option<Grant>, Rejection> {
        let owner = want.owner_key();
        for (key, mode) in &want.items {
            let wants_permits = permits_of(*mode) > 0;
            if let Some((found, hold)) = self.held_by(key, want) {
                if want.options.reentrant {
                    return self.reenter(key, *mode, found, hold, want).map(Some);
                }
                if !wants_permits {
                    return Err(Rejection::Deadlock {
                        name: key.name().into(),
                        holder: hold.holder,
                    });
                }
            }

            if !wants_permits && self.m.waits.is_waiting(key, &owner) {
                let Some(holder) = self.m.locks.get(key).and_then(Lock::holder) else {
                    let reason = "this owner already waits for the lock";
                    return Err(refuse(RuleErrorCode::Deadlock, key, reason).into());
                };
                return Err(Rejection::Deadlock {
                    name: key.name().into(),
                    holder: holder.clone(),
                });
            }
        }
        Ok(None)
    }

    /// The owner's live hold on this lock, if any.
    fn held_by(&self, key: &ObjectKey, want: &Acquire) -> Option<(HoldLocation, LockHold)> {
        if !self.m.locks.may_hold(key, &want.owner, want.session) {
            return None;
        }
        let owner = want.owner_key();
        match self.m.locks.get(key)? {
            Lock::Plain(plain) => {
                let hold = plain.hold();
                (hold.owner_key() == owner).then_some((HoldLocation::Plain, hold))
            }
            Lock::Wide(wide) => {
                let mut own = wide.of_owner(&owner).filter(|(_, hold)| hold.is_live());
                own.next().map(|(at, hold)| (HoldLocation::Wide(at), hold.clone()))
            }
        }
    }

    /// Grants an owner's hold to it once more, under the same token. The hold must already cover
    /// the request, or the owner would wait for itself.
    fn reenter(
        &mut self,
        key: &ObjectKey,
        mode: HoldMode,
        found: HoldLocation,
        hold: LockHold,
        want: &Acquire,
    ) -> Result<Grant, Rejection> {
        let is_covered = match (hold.mode, mode) {
            // Compare only the number of held permits, not the total (`of`), because the semaphore
            // may have been resized.
            (HoldMode::Permits(held), HoldMode::Permits(asked)) => held.count == asked.count,
            (HoldMode::Exclusive, HoldMode::Shared) => true,
            (held, asked) => held == asked,
        };
        if !is_covered || hold.holder.session != want.session {
            return Err(Rejection::Deadlock { name: key.name().into(), holder: hold.holder });
        }

        if hold.depth >= DEPTH_MAX {
            let reason = format!(
                "the owner of lock `{}` has already acquired it {DEPTH_MAX} times",
                text(key.name())
            );
            return Err(refuse(RuleErrorCode::Quota, key, reason).fact("limit", DEPTH_MAX).into());
        }

        // Only the wide form of a lock can store a depth.
        let deeper = LockHold { depth: hold.depth + 1, ..hold };
        let grant = Grant {
            token: deeper.holder.token,
            depth: deeper.depth,
            slots: vec![deeper.slots.clone()],
        };
        let at = self.widen(key, found, &deeper.holder);
        self.set_lock_hold(key, at, Some(deeper));
        Ok(grant)
    }

    /// Returns the key of a hold in the general lock form, `Lock::Wide`. A compact `Lock::Plain` is
    /// first converted to an empty `Lock::Wide`, so the caller must store the hold again.
    fn widen(&mut self, key: &ObjectKey, found: HoldLocation, holder: &Holder) -> HoldKey {
        match found {
            HoldLocation::Wide(at) => at,
            HoldLocation::Plain => {
                self.set_lock(key, None);
                self.set_lock_shape(key, Some(LockShape::default()));
                (holder.token, holder.session, 0)
            }
        }
    }

    /// Whether all locks can be granted now.
    fn may_take(&self, want: &Acquire) -> bool {
        if self.m.holds_locks() {
            return false;
        }

        want.items.iter().all(|(key, mode)| match self.availability(key, *mode, want) {
            Availability::Taken => false,
            Availability::Free => !self.m.waits.has_waiter_ahead(key, want.rank),
            // During a lock delay the previous owner can reacquire the lock without queueing.
            Availability::Reacquirable => true,
        })
    }

    fn fits(&self, key: &ObjectKey, mode: HoldMode, want: &Acquire) -> bool {
        self.availability(key, mode, want) != Availability::Taken
    }

    /// Compares a new hold with the current holds of the lock. Waiters are not considered.
    fn availability(&self, key: &ObjectKey, mode: HoldMode, want: &Acquire) -> Availability {
        use Availability::{Free, Reacquirable, Taken};

        let wide = match self.m.locks.get(key) {
            None => return Free,
            Some(Lock::Plain(_)) => return Taken,
            Some(Lock::Wide(wide)) => wide,
        };
        let owner = want.owner_key();
        let is_own_delay = |hold: &LockHold| hold.is_reacquirable_by(&owner);

        match mode {
            HoldMode::Exclusive if wide.holds.is_empty() => Free,
            // If other owners hold the lock, `all` usually stops at the first hold.
            HoldMode::Exclusive if wide.holds.values().all(is_own_delay) => Reacquirable,
            HoldMode::Exclusive => Taken,

            HoldMode::Shared if wide.holds.len() as u64 >= self.m.limit(Limit::LockWaiters) => {
                Taken
            }
            HoldMode::Shared => {
                // An exclusive hold is always the only hold, even if it has ended and is in its
                // lock delay. So it is enough to check the first hold.
                let first = wide.holds.values().next();
                match first.filter(|hold| hold.mode == HoldMode::Exclusive) {
                    None => Free,
                    Some(writer) if is_own_delay(writer) => Reacquirable,
                    Some(_) => Taken,
                }
            }

            HoldMode::Permits(permits) => {
                let missing = u64::from(permits.count).saturating_sub(wide.available_permits());
                if missing == 0 {
                    return Free;
                }
                let delayed = wide.of_owner(&owner).filter(|(_, hold)| is_own_delay(hold));
                let reserved: u64 = delayed.map(|(_, hold)| hold.slots.len() as u64).sum();
                if reserved >= missing { Reacquirable } else { Taken }
            }
        }
    }

    /// Returns the deadline of a wait, or refuses to wait.
    fn check_wait(&self, want: &Acquire, wait: Wait) -> Result<Option<LogTime>, Rejection> {
        if matches!(wait, Wait::None | Wait::Ms(0)) {
            return Err(self.held_error(want));
        }
        if self.check_alone().is_err() {
            return Err(Rejection::invalid(
                "an acquire that may wait must be the only operation of its transaction",
            ));
        }
        let limit = self.m.limit(Limit::LockWaiters);
        if want.items.iter().any(|(key, _)| self.m.waits.len(key) >= limit) {
            return Err(Rejection::Quota { subject: name::WAITERS, limit });
        }
        Ok(wait.deadline(self.m.stamp))
    }

    /// The error for a caller that does not wait. It names the first lock that is not available.
    fn held_error(&self, want: &Acquire) -> Rejection {
        let blocked = want.items.iter().find(|(key, mode)| {
            !self.fits(key, *mode, want) || self.m.waits.has_waiter_ahead(key, want.rank)
        });
        let (key, _) = blocked.unwrap_or(&want.items[0]);
        let waiters = self.m.waits.len(key);
        if let Some(holder) = self.m.locks.get(key).and_then(Lock::holder) {
            return Rejection::Held { name: key.name().into(), holder: holder.clone(), waiters };
        }

        // A lock without a holder is promised to its waiters, is in a lock delay, or waits after a
        // restore.
        let name = text(key.name());
        let delay = self.m.locks.wide(key).and_then(WideLock::longest_delay);
        let after_restore = self.m.recovery.locks_wait_until;
        let Some(until) = delay.map(|delay| delay.until).max(after_restore) else {
            let reason = format!("{waiters} wait for lock `{name}`");
            return refuse(RuleErrorCode::Held, key, reason).fact("waiters", waiters).into();
        };

        let delay_ms = until.0.saturating_sub(self.m.stamp.0);
        let cause = if Some(until) == after_restore { "a restore" } else { "its last holder" };
        let reason = format!("lock `{name}` is kept back for another {delay_ms} ms after {cause}");
        let refusal = refuse(RuleErrorCode::Held, key, reason).fact("waiters", waiters);
        refusal.fact("delay_remaining_ms", delay_ms).retry_after(delay_ms).into()
    }

    fn find_deadlock(&mut self, want: &Acquire) -> Option<Vec<CycleStep>> {
        match self.m.find_deadlock(want) {
            SearchResult::Nothing => None,
            SearchResult::Cycle(cycle) => {
                self.m.lock_counts.deadlocks += 1;
                Some(cycle)
            }
            SearchResult::GaveUp => {
                self.m.lock_counts.searches_given_up += 1;
                None
            }
        }
    }

    /// Breaks a cycle by ending one of its waits. Refuses the new wait if that is the one to end.
    fn end_victim(&mut self, want: &Acquire, cycle: &[CycleStep]) -> Result<(), Rejection> {
        // In a tie, the latest wait loses. The new wait has no number yet, and is the latest of
        // all.
        let arrival = |step: &CycleStep| step.waiter.unwrap_or(WaiterNumber::MAX);
        let victim = match want.options.on_deadlock {
            OnDeadlock::Newcomer => None,
            OnDeadlock::LowestPriority => {
                cycle.iter().max_by_key(|step| (step.rank, arrival(step)))
            }
            OnDeadlock::Youngest => {
                // The time since which an owner has held or waited is stored in the previous step
                // of the cycle.
                let since = |n: usize| cycle[(n + cycle.len() - 1) % cycle.len()].since;
                (0..cycle.len()).max_by_key(|n| (since(*n), arrival(&cycle[*n]))).map(|n| &cycle[n])
            }
        };
        let Some(CycleStep { lock, waiter: Some(number), .. }) = victim else {
            return Err(self.deadlock_error(&self.txn.principal, &cycle[0].lock, cycle));
        };

        let waiter = self.m.waits.get(*number).expect("the search has found this wait").clone();
        let refusal = self.deadlock_error(&waiter.principal, lock, cycle);
        self.waiter_event(LockEventKind::Deadlock, lock, &waiter);
        self.end_wait(*number, Err(refusal));
        self.serve_lock_waiters(waiter.on)
    }

    /// The deadlock error for a wait for `lock`. Other locks of the cycle are named only if
    /// `principal` can read them.
    fn deadlock_error(&self, principal: &str, lock: &ObjectKey, cycle: &[CycleStep]) -> Rejection {
        let caller = self.m.caller(PrincipalRef::User(principal), lock.namespace());
        let visible = cycle
            .iter()
            .filter(|step| step.lock == *lock || caller.sees(Kind::Locks, step.lock.name()));
        deadlocks::deadlock_error(lock, &visible.collect::<Vec<_>>(), cycle.len())
    }

    // ---- Grants ----

    /// Grants all locks. Adds a lock to `returned` if the owner has reclaimed a hold that was in
    /// its lock delay.
    fn grant_all(
        &mut self,
        want: &Acquire,
        returned: &mut Vec<ObjectKey>,
    ) -> Result<Grant, Rejection> {
        let mut slots = Vec::with_capacity(want.items.len());
        for (key, mode) in &want.items {
            if self.reclaim_delayed_holds(key, want) {
                returned.push(key.clone());
            }
            if want.is_plain(*mode) && self.m.locks.get(key).is_none() {
                self.grant(key, want)?;
                slots.push(Vec::new());
            } else {
                slots.push(self.hold(key, *mode, want)?);
            }
        }
        Ok(Grant { token: self.at, depth: 1, slots })
    }

    /// Grants a lock in its compact form, `Lock::Plain`.
    fn grant(&mut self, key: &ObjectKey, want: &Acquire) -> Result<(), Rejection> {
        self.record_grant(key, HoldMode::Exclusive)?;
        let holder = Holder {
            token: self.at,
            session: want.session,
            owner: want.owner.clone(),
            since: self.m.stamp,
        };
        self.lock_event(key, LockEvent::of(LockEventKind::Granted, &holder, self.m.stamp));
        let plain = PlainLock { holder, index: self.next_index() };
        self.push_change(Change { record: plain.record(key), before: None });
        self.set_lock(key, Some(Lock::Plain(plain)));
        Ok(())
    }

    fn single_lock_reply(
        &self,
        want: &Acquire,
        granted: Grant,
        waited_ms: u64,
    ) -> Result<v1::LockAcquireReply, Rejection> {
        let attrs = self.session_attrs(want.session)?;
        Ok(v1::LockAcquireReply {
            token: granted.token.0,
            session: want.session.0,
            session_token: attrs.token,
            ttl_ms: attrs.create.ttl_ms,
            waited_ms,
            slots: granted.slots.into_iter().next().unwrap_or_default(),
            depth: granted.depth,
            ..Default::default()
        })
    }

    fn multi_lock_reply(
        &self,
        want: &Acquire,
        granted: Grant,
        waited_ms: u64,
    ) -> Result<v1::LockAcquireManyReply, Rejection> {
        let attrs = self.session_attrs(want.session)?;
        let part = |((key, _), slots): (&(ObjectKey, _), _)| v1::LockPart {
            name: text(key.name()),
            slots,
        };
        Ok(v1::LockAcquireManyReply {
            token: granted.token.0,
            session: want.session.0,
            session_token: attrs.token,
            ttl_ms: attrs.create.ttl_ms,
            waited_ms,
            locks: want.items.iter().zip(granted.slots).map(part).collect(),
            ..Default::default()
        })
    }

    /// Removes an owner's holds that are in their lock delay, when it reacquires the lock. Returns
    /// whether there were any.
    fn reclaim_delayed_holds(&mut self, key: &ObjectKey, want: &Acquire) -> bool {
        let owner = want.owner_key();
        let Some(wide) = self.m.locks.wide(key) else { return false };
        let kept: Vec<HoldKey> = wide
            .of_owner(&owner)
            .filter(|(_, hold)| hold.is_reacquirable_by(&owner))
            .map(|(at, _)| at)
            .collect();
        let is_kept = !kept.is_empty();
        for at in kept {
            self.set_lock_hold(key, at, None);
        }
        self.remove_if_unused(key);
        is_kept
    }

    /// Adds a hold to a `Lock::Wide`, the form for locks with several holders or with options.
    /// Returns the slot numbers of the granted permits.
    fn hold(
        &mut self,
        key: &ObjectKey,
        mode: HoldMode,
        want: &Acquire,
    ) -> Result<Vec<u32>, Rejection> {
        let permits = permits_of(mode);
        self.record_grant(key, mode)?;
        if self.m.locks.wide(key).is_none() {
            self.set_lock_shape(key, Some(LockShape { permits }));
        }

        let slots = match mode {
            HoldMode::Permits(permits) => self.free_slots(key, permits)?,
            HoldMode::Exclusive | HoldMode::Shared => Vec::new(),
        };

        // One commit may give a session several holds, so the key of a hold also numbers them.
        let at = self.at;
        let session = want.session;
        let wide = self.m.locks.wide(key).expect("the lock has a shape");
        let newest = wide.holds.last_key_value().map_or(Revision(0), |((token, ..), _)| *token);
        assert!(newest <= at, "token {at} of {key:?} is older than {newest}");
        let previous = wide.holds.range((at, session, 0)..=(at, session, u32::MAX)).next_back();
        let nth = previous.map_or(0, |((.., nth), _)| nth + 1);

        let hold = LockHold {
            holder: Holder { token: at, session, owner: want.owner.clone(), since: self.m.stamp },
            mode,
            slots: slots.clone(),
            depth: 1,
            delay_ms: want.options.delay_ms,
            min_hold_ms: want.options.min_hold_ms,
            delay: None,
            rank: want.rank,
            published: published(&want.options.value, at),
            campaign: want.options.campaign,
        };

        self.lock_event(key, LockEvent::of(LockEventKind::Granted, &hold.holder, self.m.stamp));
        self.set_lock_hold(key, (at, session, nth), Some(hold));
        self.touched.insert(key.clone());
        Ok(slots)
    }

    fn free_slots(&mut self, key: &ObjectKey, permits: Permits) -> Result<Vec<u32>, Rejection> {
        let wide = self.m.locks.wide(key).expect("the lock has a shape");
        let given = |slot: &u32| {
            self.meter.charge_reads(1);
            self.granted_slots.contains(&(key.clone(), *slot))
        };
        let slots: Vec<u32> =
            wide.free().filter(|slot| !given(slot)).take(permits.count as usize).collect();
        if slots.len() < permits.count as usize {
            return Err(Rejection::invalid(format!(
                "a transaction can grant each slot of `{}` only once",
                text(key.name())
            )));
        }
        self.granted_slots.extend(slots.iter().map(|slot| (key.clone(), *slot)));
        Ok(slots)
    }

    /// Replaces the published value. Returns whether the holder should yield.
    fn publish(
        &mut self,
        name: &str,
        session: SessionId,
        token: Revision,
        value: &[u8],
    ) -> Result<bool, Rejection> {
        let key = lock_key(self.txn.namespace, name.as_bytes());
        let lock = self.m.locks.get(&key);
        let found = lock.and_then(|lock| lock.find(token, session, None));
        let (Some(lock), Some(found)) = (lock, found) else {
            return Err(fenced(name.as_bytes(), token, lock));
        };
        let should_yield = self.m.should_yield(&key);

        let hold = match (lock, found) {
            (Lock::Plain(plain), _) => plain.hold(),
            (_, HoldLocation::Wide(at)) => self.m.locks.hold(&key, at).clone(),
            (_, HoldLocation::Plain) => unreachable!("a plain hold was found in a wide lock"),
        };
        ensure(
            hold.mode == HoldMode::Exclusive,
            "name",
            "only an exclusive holder can publish a value",
        )?;

        // Publishing the same value again changes nothing.
        let old_value = hold.published.as_ref().map_or(&[][..], |published| &published.value);
        if old_value != value {
            let at = self.widen(&key, found, &hold.holder);
            self.set_lock_hold(
                &key,
                at,
                Some(LockHold { published: published(value, self.at), ..hold }),
            );
            self.touched.insert(key);
        }
        Ok(should_yield)
    }

    /// Grants a released lock to the waiter that its holder has chosen, unless a lock delay or
    /// another hold prevents it. Then serves the queues of all affected locks.
    fn grant_next(&mut self, key: &ObjectKey, next: Option<WaiterNumber>) -> Result<(), Rejection> {
        let mut keys = vec![key.clone()];
        let chosen = next.and_then(|next| Some((next, self.m.waits.get(next)?.acquire()?)));
        if let Some((number, want)) = chosen
            && want.items.iter().all(|(key, mode)| self.fits(key, *mode, &want))
        {
            self.grant_wait(number, &want)?;
            keys.extend(want.items.into_iter().map(|(key, _)| key));
        }
        self.serve_lock_waiters(keys)
    }

    /// Ends a wait with a grant.
    fn grant_wait(&mut self, number: WaiterNumber, want: &Acquire) -> Result<(), Rejection> {
        let since = self.m.waits.get(number).map_or(self.m.stamp, |waiter| waiter.since);
        let waited_ms = self.m.stamp.0 - since.0;
        // The calling function serves the queues afterwards anyway, so the list of reclaimed locks
        // is not needed.
        let granted = self.grant_all(want, &mut Vec::new())?;
        let reply = if want.options.many {
            CallReply::LockAcquireMany(self.multi_lock_reply(want, granted, waited_ms)?)
        } else {
            CallReply::LockAcquire(self.single_lock_reply(want, granted, waited_ms)?)
        };
        self.end_wait(number, Ok(reply.into()));
        Ok(())
    }

    /// Grants locks to their waiters, as far as possible.
    pub(crate) fn serve_lock_waiters(
        &mut self,
        keys: impl IntoIterator<Item = ObjectKey>,
    ) -> Result<(), Rejection> {
        let mut left: BTreeSet<ObjectKey> = keys.into_iter().collect();
        while let Some(key) = left.pop_first() {
            // A `Lock::Plain` is held exclusively, so no waiter can get it.
            if matches!(self.m.locks.get(&key), Some(Lock::Plain(_))) {
                continue;
            }
            while let Some(number) = self.m.waits.head(&key)
                && let Some(want) = self.m.waits.get(number).and_then(Waiter::acquire)
            {
                if self.m.holds_locks() || !self.is_next(number, &want) {
                    break;
                }
                self.check_budget()?;
                self.grant_wait(number, &want)?;
                left.extend(
                    want.items.into_iter().map(|(other, _)| other).filter(|other| *other != key),
                );
            }
            self.remove_if_unused(&key);
        }
        Ok(())
    }

    /// Whether a waiter is at the head of all its queues, and all the locks it wants can be
    /// granted.
    fn is_next(&self, number: WaiterNumber, want: &Acquire) -> bool {
        want.items.iter().all(|(key, mode)| {
            self.m.waits.head(key) == Some(number) && self.fits(key, *mode, want)
        })
    }

    /// Removes a lock without holds. A lock with permits stays while it has waiters, because they
    /// rely on its number of permits.
    fn remove_if_unused(&mut self, key: &ObjectKey) {
        let Some(WideLock { shape, holds, .. }) = self.m.locks.wide(key) else { return };
        if holds.is_empty() && (shape.permits == 0 || self.m.waits.len(key) == 0) {
            self.set_lock_shape(key, None);
            self.touched.insert(key.clone());
        }
    }

    // ---- The end of a hold ----

    /// Releases the grant with this token and session, and with this owner if one is given. The
    /// session `to` gets the lock next. Returns the remaining reentrancy depth.
    fn release(
        &mut self,
        name: &[u8],
        session: SessionId,
        token: Revision,
        owner: Option<&[u8]>,
        to: Option<SessionId>,
    ) -> Result<u32, Rejection> {
        let key = lock_key(self.txn.namespace, name);
        let next = to.and_then(|to| self.waits_in(&key, to, None).first().copied());

        let lock = self.m.locks.get(&key);
        let Some(found) = lock.and_then(|lock| lock.find(token, session, owner)) else {
            let holder = self.m.sessions.get(session);
            let is_repeat = holder.is_some_and(|holder| holder.has_released(&key, token));
            return if is_repeat { Ok(0) } else { Err(fenced(name, token, lock)) };
        };
        if let Some(to) = to
            && next.is_none()
        {
            let reason = format!("session {to} does not wait for lock `{}`", text(name));
            return Err(refuse(RuleErrorCode::NotFound, &key, reason).into());
        }

        // A handover grants the lock, and could not be made up for after a hold.
        if next.is_some() {
            self.m.check_new_work()?;
        }

        match found {
            HoldLocation::Plain => self.free(&key, LockEventKind::Released, "", next)?,
            HoldLocation::Wide(at) => {
                let hold = self.m.locks.hold(&key, at).clone();
                if hold.depth > 1 {
                    let depth = hold.depth - 1;
                    self.set_lock_hold(&key, at, Some(LockHold { depth, ..hold }));
                    return Ok(depth);
                }
                self.drop_hold(&key, at, LockEventKind::Released, "");
                self.grant_next(&key, next)?;
            }
        }

        // The session remembers the release, so that a retry succeeds instead of being fenced.
        if let Some(mut holder) = self.m.sessions.get(session).cloned() {
            holder.remember_release(key, token);
            self.set_session(session, Some(holder));
        }
        Ok(0)
    }

    /// Takes a `Lock::Plain` from its holder, and grants it to `next` or else to the first waiter.
    fn free(
        &mut self,
        key: &ObjectKey,
        kind: LockEventKind,
        detail: &str,
        next: Option<WaiterNumber>,
    ) -> Result<(), Rejection> {
        let Some(Lock::Plain(plain)) = self.m.locks.get(key) else { return Ok(()) };
        let event = LockEvent::of(kind, &plain.holder, self.m.stamp);
        let before = plain.record(key);

        self.lock_event(key, LockEvent { detail: detail.into(), ..event });
        self.set_lock(key, None);
        self.grant_next(key, next)?;

        // Watchers get one change: from the old holder to the new one, or to none.
        match self.m.locks.get(key) {
            None => {
                let record = tombstone(key.as_bytes(), self.at, self.next_index());
                self.push_change(Change { record, before: Some(before) });
                self.touched.remove(key);
            }
            Some(Lock::Plain(_)) => self.add_before(before),
            // Watchers get the state of a `Lock::Wide` at the end of the commit.
            Some(Lock::Wide(_)) => {}
        }
        Ok(())
    }

    /// Cancels the waits of a session for a lock, or only the wait with the id `request`. Returns
    /// whether there was any.
    fn cancel_waits(
        &mut self,
        key: &ObjectKey,
        session: SessionId,
        request: Option<&RequestId>,
    ) -> Result<bool, Rejection> {
        let waits = self.waits_in(key, session, request);
        let mut freed = Vec::new();
        for number in &waits {
            let Some(waiter) = self.m.waits.get(*number).cloned() else { continue };
            self.waiter_event(LockEventKind::Cancelled, key, &waiter);
            self.end_wait(*number, Err(Rejection::Cancelled { name: key.name().into() }));
            freed.extend(waiter.on);
        }
        self.serve_lock_waiters(freed)?;
        Ok(!waits.is_empty())
    }

    /// Ends a hold, and starts its lock delay, if it has one. Does not serve waiters.
    fn drop_hold(&mut self, key: &ObjectKey, at: HoldKey, kind: LockEventKind, detail: &str) {
        let hold = self.m.locks.hold(key, at).clone();
        let now = self.m.stamp;
        let least = hold.min_hold_until();
        let delayed = if kind == LockEventKind::Released { now } else { now.plus(hold.delay_ms) };
        let until = least.max(delayed);
        self.lock_event(
            key,
            LockEvent { detail: detail.into(), ..LockEvent::of(kind, &hold.holder, now) },
        );
        // Until `min_hold_ms` is over, no owner gets the lock. After that, the previous owner can
        // reacquire it.
        let kept = (until > now).then_some(HoldDelay { until, may_reacquire: least <= now });
        self.touched.insert(key.clone());
        self.set_lock_hold(
            key,
            at,
            kept.map(|kept| LockHold { delay: Some(kept), depth: 0, published: None, ..hold }),
        );
    }

    /// Removes a hold that is in its lock delay. Does not grant the lock to waiters.
    fn end_delay(&mut self, key: &ObjectKey, at: HoldKey, kind: LockEventKind, detail: &str) {
        let hold = self.m.locks.hold(key, at);
        let event = LockEvent::of(kind, &hold.holder, self.m.stamp);
        self.lock_event(key, LockEvent { detail: detail.into(), ..event });
        self.set_lock_hold(key, at, None);
        self.touched.insert(key.clone());
    }

    /// Ends all of a session's lock holds. Each `Lock::Plain` passes to its next waiter at once.
    /// Returns the other locks, whose waiters must be served once all holds have ended.
    pub(crate) fn drop_holds_of(
        &mut self,
        session: SessionId,
    ) -> Result<Vec<ObjectKey>, Rejection> {
        let mut wide = Vec::new();
        for key in self.m.locks.locks_of(session) {
            self.check_budget()?;
            let Some(lock) = self.m.locks.wide(&key) else {
                self.free(&key, LockEventKind::Lost, "", None)?;
                continue;
            };
            let own = lock.of_session(session).filter(|(_, hold)| hold.is_live());
            let own: Vec<HoldKey> = own.map(|(at, _)| at).collect();
            for at in own {
                self.drop_hold(&key, at, LockEventKind::Lost, "");
            }
            wide.push(key);
        }
        Ok(wide)
    }

    /// Handles the end of a lock delay.
    pub(crate) fn lock_due(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        let Some(wide) = self.m.locks.wide(key) else { return Ok(()) };
        let now = self.m.stamp;
        let over =
            wide.due(now).filter(|(_, hold)| hold.delay.is_some_and(|kept| kept.until <= now));
        let mut over: Vec<HoldKey> = over.map(|(at, _)| at).collect();
        over.sort_unstable();
        for at in over {
            self.end_delay(key, at, LockEventKind::DelayOver, "");
        }
        self.allow_owners_to_reacquire(key);
        self.serve_lock_waiters([key.clone()])
    }

    /// Lets owners reacquire their delayed holds, once `min_hold_ms` is over.
    fn allow_owners_to_reacquire(&mut self, key: &ObjectKey) {
        let Some(wide) = self.m.locks.wide(key) else { return };
        let now = self.m.stamp;
        let may =
            wide.due(now).filter(|(_, hold)| hold.delay.is_some_and(|kept| !kept.may_reacquire));
        let may = may.filter(|(_, hold)| hold.min_hold_until() <= now);
        let mut may: Vec<(HoldKey, LockHold)> = may.map(|(at, hold)| (at, hold.clone())).collect();
        may.sort_unstable_by_key(|(at, _)| *at);
        for (at, hold) in may {
            let kept = hold.delay.map(|kept| HoldDelay { may_reacquire: true, ..kept });
            self.set_lock_hold(key, at, Some(LockHold { delay: kept, ..hold }));
        }
    }

    // ---- Operators ----

    /// Force-releases the holds with the given token, or only those of one session. Returns how
    /// many there were.
    fn force_release(&mut self, force: &v1::LockForceReleaseRequest) -> Result<u32, Rejection> {
        let token = Revision(force.expected_token);
        let session = force.session.map(SessionId);
        let key = lock_key(self.txn.namespace, force.name.as_bytes());
        let detail: Box<str> = match &*self.txn.principal {
            "" => force.reason.as_str().into(),
            principal => [principal, texts::BEFORE_REASON, &force.reason].concat().into(),
        };

        let is_target = |holder: &Holder| {
            holder.token == token && session.is_none_or(|session| holder.session == session)
        };
        let lock = self.m.locks.get(&key);
        let holds: Vec<(HoldKey, bool)> = match lock {
            Some(Lock::Plain(plain)) if is_target(&plain.holder) => {
                self.free(&key, LockEventKind::ForceReleased, &detail, None)?;
                return Ok(1);
            }
            Some(Lock::Wide(wide)) => {
                let targets = wide.holds.iter().filter(|(_, hold)| is_target(&hold.holder));
                targets.map(|(at, hold)| (*at, hold.is_live())).collect()
            }
            _ => Vec::new(),
        };
        if holds.is_empty() {
            return Err(fenced(force.name.as_bytes(), token, lock));
        }

        // A hold that has already ended only has its lock delay left to lose.
        for &(at, is_live) in &holds {
            if is_live {
                self.drop_hold(&key, at, LockEventKind::ForceReleased, &detail);
            } else {
                self.end_delay(&key, at, LockEventKind::ForceReleased, &detail);
            }
        }
        self.serve_lock_waiters([key])?;
        Ok(holds.len() as u32)
    }

    /// Changes the number of permits of a lock that is in use, and returns the old number.
    fn resize(&mut self, resize: &v1::LockResizeRequest) -> Result<u32, Rejection> {
        let key = lock_key(self.txn.namespace, resize.name.as_bytes());
        let shape = match self.m.locks.get(&key) {
            Some(Lock::Wide(wide)) if wide.shape.permits > 0 => wide.shape,
            Some(_) => {
                let reason = "this lock is in use without permits";
                return Err(refuse(RuleErrorCode::Mismatch, &key, reason).into());
            }
            None => {
                let name = text(key.name());
                let reason =
                    format!("lock `{name}` is free: the next acquire sets its number of permits");
                return Err(refuse(RuleErrorCode::NotFound, &key, reason).into());
            }
        };
        if shape.permits == resize.of {
            return Ok(shape.permits);
        }

        self.set_lock_shape(&key, Some(LockShape { permits: resize.of }));
        let now = self.m.stamp;
        let no_one =
            Holder { token: self.at, session: SessionId(0), owner: Box::default(), since: now };
        let detail =
            format!("{}{}{}{}", shape.permits, texts::RESIZED_TO, resize.of, texts::PERMITS).into();
        self.lock_event(
            &key,
            LockEvent { detail, ..LockEvent::of(LockEventKind::Resized, &no_one, now) },
        );
        self.touched.insert(key.clone());

        // Waiters that want more than the new total could never be served. Others may fit now.
        let mut queues = self.refuse_too_large(&key, resize.of);
        queues.push(key);
        self.serve_lock_waiters(queues)?;
        Ok(shape.permits)
    }

    /// Ends waits for more permits than the lock has now. Returns all locks that they waited for.
    fn refuse_too_large(&mut self, key: &ObjectKey, permits: u32) -> Vec<ObjectKey> {
        let mut left = Vec::new();
        let asks_more = |waiter: &Waiter| match waiter.mode_of(key) {
            Some(HoldMode::Permits(wanted)) => wanted.count > permits,
            _ => false,
        };
        let all = self
            .meter
            .scan(self.m.waits.queue(key))
            .filter(|(_, waiter)| asks_more(waiter))
            .map(|(number, _)| number);
        for number in all.collect::<Vec<_>>() {
            let reason = format!("lock `{}` has only {permits} permits now", text(key.name()));
            let refusal = refuse(RuleErrorCode::Mismatch, key, reason).fact("permits", permits);
            left.extend(self.m.waits.get(number).map(|w| w.on.clone()).unwrap_or_default());
            self.end_wait(number, Err(refusal.into()));
        }
        left
    }

    /// Adds an event for a wait that ends without a grant.
    pub(crate) fn waiter_event(&mut self, kind: LockEventKind, lock: &ObjectKey, waiter: &Waiter) {
        let Waiter { session, since, .. } = *waiter;
        let holder = Holder { token: self.m.revision, session, owner: waiter.owner.clone(), since };
        self.lock_event(lock, LockEvent::of(kind, &holder, self.m.stamp));
    }
}

fn published(value: &[u8], at: Revision) -> Option<PublishedValue> {
    (!value.is_empty()).then(|| PublishedValue { value: value.into(), at })
}

impl Machine {
    /// The locks that a session holds and should release, because a waiter has a higher priority.
    pub fn locks_to_yield(&self, session: SessionId) -> Vec<Box<[u8]>> {
        // This is called for each renewal, and the session may hold very many locks.
        if !self.waits.any_high_priority() && !self.locks.any_low_priority() {
            return Vec::new();
        }
        let held = self.locks.locks_of(session).into_iter();
        held.filter(|key| self.should_yield(key)).map(|key| key.name().into()).collect()
    }

    /// Whether the first waiter of a lock has a higher priority than its exclusive holder.
    pub(crate) fn should_yield(&self, key: &ObjectKey) -> bool {
        let first = self.waits.head(key).and_then(|number| self.waits.get(number));
        first.is_some_and(|waiter| match self.locks.get(key) {
            None => false,
            Some(Lock::Plain(_)) => waiter.rank < 0,
            Some(Lock::Wide(wide)) => {
                wide.exclusive_hold().is_some_and(|hold| waiter.rank < hold.rank)
            }
        })
    }
}
