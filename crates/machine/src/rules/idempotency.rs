//! Idempotency records: the work for a key runs once, and every retry gets its result.
//!
//! The first caller that begins a key gets an attempt, does the work, and completes the attempt
//! with a result. Callers that begin the key meanwhile wait or get `in_flight`. Later callers get
//! the stored result until its retention ends, counted in log time from the completion.
//!
//! The token of an attempt is the revision of the commit that granted it. Only the newest attempt
//! can send heartbeats, complete or fail. Older attempts are fenced.
//!
//! # Retention
//!
//! A later caller that sets a longer retention extends the record, in any state. That holds even if
//! the call is refused because of the record's state, but not if the caller's request is a
//! different one. No caller can shorten a retention, because another caller may rely on it.
//!
//! # Work inside Tenure
//!
//! `Once` stores a finished record without an attempt. In a transaction it comes before the
//! operations that belong to it, and they run only if the record is new.
//!
//! # An unknown outcome
//!
//! When the lease of an attempt expires, or its worker reports `unknown` with a reason, the work
//! may have been done. The attempt's `on_unknown` decides: `ASK` refuses later callers until the
//! record is reconciled, `RETRY` gives the next caller that also sets `RETRY` a new attempt, and
//! `SKIP` counts the work as done, unless its worker has reported an error: that needs a decision
//! too. Until a new attempt or a result replaces the old attempt, it can still complete, or report
//! that nothing ran. If no retry comes, `overdue.rs` reports the attempt.
//!
//! Each later grant says that it comes after an unknown outcome, until someone decides that
//! outcome. An attempt that did nothing neither raises that doubt nor ends it. The record keeps the
//! reasons of all undecided attempts, because a refused repeat says nothing about the one before.
//!
//! # Corrections
//!
//! A result may allow a different request under the same key, such as a corrected order. The first
//! result remains until the correction has a result. A retry of the first request still gets the
//! first result, which is also restored if the correction did nothing.
//!
//! # Results that are not stored
//!
//! For a body above 256 KiB, only the size and the SHA-256 enter the log. A key can also be
//! remembered for longer than its result, and a result is not stored if memory is short and it is
//! larger than what its attempt has reserved. Later callers are refused then: the work must not run
//! again.
//!
//! # Records on disk
//!
//! Finished records move to files, and leave a stub for these rules: see `archive.rs`. So a rule
//! that may meet a finished record uses `Commit::record` and `Commit::set_record`.
//!
//! # The effect key
//!
//! The effect key is a hash of the issuer, the names of the namespace and the record, and the
//! fingerprint. It needs no state, so it survives an undone attempt, a restore and the end of the
//! retention. Only a deletion asks for the same work again: it leaves a tombstone, whose generation
//! is hashed too.
//!
//! # Limits
//!
//! Work in the outside world can still happen twice, because an attempt whose lease has expired may
//! still be running. So send the effect key to the other system, or check the token of the attempt.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1::{self, OnUnknown};
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;
use v1::idempotency_fail_request::How;
use v1::idempotency_reconcile_request::Decision;

use crate::commit::{Commit, NewWaiter};
use crate::entry::calls::{Call, CallReply};
use crate::entry::command::{JobId, Limit, RecordName, ServerInput, Txn};
use crate::entry::record_store::StoreLookup;
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode, check_token, ensure};
use crate::entry::texts;
use crate::release::NextChange;
use crate::rules::calls::Rule;
use crate::rules::queues::steps::{
    check_ordinary_scope, check_step, lacks_value, mark_missing_value, step_name,
};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::reasons::remove_url_secrets;
use crate::rules::work_keys::is_work_key;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::locks::OwnerKey;
use crate::tables::memory::Tier;
use crate::tables::record_index::{fingerprint_hash, split_name};
use crate::tables::schema::{
    AttemptPhase, DoneRecord, EarlierAttempts, IdempotencyRecord, ObjectKey, OpenRecord,
    PreviousAttempt, RESULT_RESERVED_BYTES, RecordState, RecordTombstone, Stored, Tracked, is_step,
};
use crate::tables::waits::{Waiter, WaiterNumber};
use crate::types::*;

/// The largest body that is stored.
const BODY_BYTES: usize = 256 << 10;
/// The maximum number of headers in a result: as many as an HTTP server may send.
const HEADERS: usize = 1_000;
const HEADER_BYTES: usize = 64 << 10;
/// How much of a fingerprint's digest is part of the effect key.
const EFFECT_DIGEST_BYTES: usize = 32;
const NOTE_BYTES: usize = 256;
const LEASE_MS: std::ops::RangeInclusive<u64> = 1_000..=60 * 60 * 1_000;
const LEASE_DEFAULT_MS: u64 = 60_000;
/// The allowed retention of a record: from a minute to a hundred years.
pub(super) const RETENTION_MS: std::ops::RangeInclusive<u64> =
    60 * 1_000..=36_525 * 24 * 60 * 60 * 1_000;
pub(super) const RETENTION_DEFAULT_MS: u64 = 30 * 24 * 60 * 60 * 1_000;
const REASON_BYTES: usize = 1_024;
/// The longest wait. A caller that has waited longer has usually disconnected.
const WAIT_MS: u64 = 24 * 60 * 60 * 1_000;
/// The bounds of the retry delay that is suggested to a caller.
const RETRY_MIN_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 5_000;

impl RecordName {
    pub fn new(scope: &str, key: &str) -> Self {
        Self { scope: scope.into(), key: key.into() }
    }

    /// Sorts the fields of the key, so that their order does not matter.
    pub fn sorted(scope: &str, key: &str) -> Self {
        let mut key = key.to_owned();
        sort_fields(&mut key);
        Self::new(scope, &key)
    }

    pub fn object_name(&self) -> Vec<u8> {
        object_name(&self.scope, &self.key)
    }
}

/// The scope, a zero byte, and the key. Neither contains a zero byte, so the records of a scope are
/// next to one another.
pub(super) fn object_name(scope: &str, key: &str) -> Vec<u8> {
    [scope.as_bytes(), &[0], key.as_bytes()].concat()
}

// ---- Calls ----

impl Rule for Begin {
    fn clear_version_2_fields(&mut self) {
        self.inserted = false;
        self.webhook = false;
    }

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_step(self)?;
        check_lease(self.attempt_ttl_ms)?;
        check_retention(self.retention_ms)?;
        let in_range = self.key_retention_ms <= *RETENTION_MS.end();
        ensure(in_range, "key_retention_ms", "a key can be remembered for at most 100 years")?;
        check_note(&self.note)?;
        ensure(self.wait_ms <= WAIT_MS, "wait_ms", "a wait can last at most a day")?;
        check_on_unknown(self.on_unknown)?;
        ensure(
            self.waiter.len() <= 64,
            "waiter",
            "the name of a waiter can have at most 64 bytes",
        )?;
        self.fingerprint.iter().try_for_each(check_fingerprint)
    }

    fn may_wait(&self) -> bool {
        self.wait_ms > 0
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, random: u64) {
        if self.wait_ms > 0 {
            self.wait_ms = remaining_ms.map_or(self.wait_ms, |left| left.min(self.wait_ms));
            if self.waiter.is_empty() {
                self.waiter = format!("{random:016x}");
            }
        }
    }

    fn on_disconnect(&self) -> Option<Call> {
        if self.wait_ms == 0 || self.waiter.is_empty() {
            return None;
        }
        Some(Call::IdempotencyCancelWait(v1::IdempotencyCancelWaitRequest {
            scope: self.scope.clone(),
            key: self.key.clone(),
            waiter: self.waiter.clone(),
            ..Default::default()
        }))
    }

    fn timeout_reply(
        &self,
        machine: &Machine,
        waiter: &Waiter,
    ) -> Option<Result<v1::IdempotencyBeginReply, Rejection>> {
        let record = machine.objects.get::<IdempotencyRecord>(waiter.single_queue()?)?;
        Some(Ok(begin_reply(self, BeginResult::InFlight(record.in_flight(machine.stamp)))))
    }

    fn cost(&self, machine: &Machine, namespace: NamespaceId) -> Cost {
        let known = machine.record(
            &ObjectKey::of::<IdempotencyRecord>(namespace, &object_name(&self.scope, &self.key)),
            &[],
        );
        Cost {
            keys: 10,
            bytes: if matches!(known, Ok(Some(_))) {
                (BODY_BYTES + HEADER_BYTES) as u64
            } else {
                0
            },
        }
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyBeginReply, Rejection> {
        if self.job_id.is_empty() {
            return run_begin(self, commit);
        }
        let step = commit.add_step(self)?;
        run_begin(&step, commit)
    }
}

/// Decides, by the state of the key's record, whether the caller does the work, waits for it, or
/// gets its result.
fn run_begin(
    begin: &Begin,
    commit: &mut Commit<'_>,
) -> Result<v1::IdempotencyBeginReply, Rejection> {
    // A wait with a `waiter` name is cancelled when its caller disconnects, which undoes any
    // attempt that it was granted. A retry with a request id would get that undone attempt.
    let has_one_name = commit.txn.request.is_none() || begin.waiter.is_empty() || !begin.may_wait();
    ensure(
        has_one_name,
        "waiter",
        "a call that waits can have a request id or a `waiter`, not both",
    )?;

    // The caller's settings may lengthen the retention, or make an unknown outcome need a decision.
    // If the call is alone in its transaction, both changes stay even if it is refused below.
    let key = commit.idempotency_key(&begin.scope, &begin.key)?;
    commit.admit_child_record(&key, begin)?;
    let is_extended = commit.extend_retention(&key, begin);
    let is_escalated = commit.escalate_unknown(&key, begin);
    commit.keeps_changes |= (is_extended || is_escalated) && commit.alone;

    let now = commit.m.stamp;
    let reply = |result| Ok(begin_reply(begin, result));
    let Some(record) = commit.record(&key)? else {
        return reply(BeginResult::Granted(commit.grant_attempt(&key, begin)?));
    };
    commit.charge_archived_result(&record);

    // A request with another fingerprint is refused, except around a *correction*: a different
    // request that replaces a result marked as replaceable. While a correction runs, the original
    // request still gets its result.
    if let Some(refusal) = record.fingerprint_mismatch(begin) {
        if let Some((first, done)) = record.corrected(begin, now) {
            return reply(replay(&begin.key, first, done, commit.m)?);
        }
        if !record.is_replaceable() {
            return Err(refusal);
        }
        let first = Arc::new(record.into_owned());
        return reply(BeginResult::Granted(commit.grant_correction(&key, begin, first)?));
    }

    let phase = match &record.state {
        RecordState::Done(done) => return reply(replay(&begin.key, &record, done, commit.m)?),
        RecordState::Open(open) if commit.is_overdue(&key, open) => AttemptPhase::Abandoned,
        RecordState::Open(open) => open.phase,
    };
    let is_step = !begin.job_id.is_empty();
    match phase {
        // A step of a job never waits: its worker releases the job instead.
        AttemptPhase::Running if is_step => Err(running(&begin.key, &record, now)),
        AttemptPhase::Running if begin.wait_ms == 0 => {
            reply(BeginResult::InFlight(record.in_flight(now)))
        }
        AttemptPhase::Running => {
            // The real reply comes when the wait ends.
            commit.wait_for_attempt(&key, begin)?;
            Ok(v1::IdempotencyBeginReply::default())
        }

        // The last attempt has left no result. `Abandoned` means that its outcome is unknown, and
        // `Released` that it has failed and may be tried again.
        AttemptPhase::NeedsReconcile => Err(needs_reconcile(&begin.key, &record, now)),
        AttemptPhase::Abandoned if !may_repeat(begin) => {
            Err(needs_reconcile(&begin.key, &record, now))
        }
        AttemptPhase::Abandoned | AttemptPhase::Released => {
            reply(BeginResult::Granted(commit.grant_attempt(&key, begin)?))
        }

        // The outcome is unknown, but the work counts as done.
        AttemptPhase::Skipped if is_step => {
            let step = record.into_owned();
            reply(commit.skip_step(&key, step)?)
        }
        AttemptPhase::Skipped => reply(record.skipped(commit.m)),
    }
}

impl Rule for v1::IdempotencyOnceRequest {
    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        normalize_result("result", self.result.get_or_insert_default())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_ordinary_scope(&self.scope)?;
        check_retention(self.retention_ms)?;
        check_note(&self.note)?;
        self.fingerprint.iter().try_for_each(check_fingerprint)?;
        self.result.as_ref().map_or(Ok(()), |result| check_result("result", result))
    }

    /// Stores a finished record if the key is free. Either way, returns the key's record.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyOnceReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let begin = begin_of_once(self);
        let now = commit.m.stamp;

        commit.admit_child_record(&key, &begin)?;

        // A longer retention stays even if the call is refused below.
        let is_extended = commit.extend_retention(&key, &begin);
        commit.keeps_changes = is_extended && commit.alone;

        let record = commit.record(&key)?;
        let record = record.as_deref();
        let already_done = record.is_some_and(|record| record.is_claimed(now));

        // `WasDone` has the record's state at the start of the transaction. If that differs now, an
        // earlier operation has used the same key.
        if commit.server_input == ServerInput::WasDone(!already_done) {
            return Err(Rejection::invalid(format!(
                "a transaction can use the key `{}` only once",
                self.key
            )));
        }
        if let Some(refusal) = record.and_then(|record| record.fingerprint_mismatch(&begin)) {
            return Err(refusal);
        }

        match record {
            Some(record) if already_done => check_replayable(&self.key, record, commit.m)?,
            _ => commit.store_finished(&key, &begin, self.result.as_ref())?,
        }

        let record = &*commit.record(&key)?.expect("it exists or was just stored");
        commit.charge_archived_result(record);
        let unconfirmed = record.phase() == Some(AttemptPhase::Skipped);
        let result = match &record.state {
            RecordState::Done(done) => Some(done.result()),
            RecordState::Open(_) => None,
        };
        let record =
            Some(v1::IdempotencyRecord { result, ..commit.m.record_message(&key, record) });
        Ok(v1::IdempotencyOnceReply { already_done, record, unconfirmed, ..Default::default() })
    }
}

/// Converts a `once` into a `begin`: it is handled as an attempt that starts and ends in the same
/// commit.
fn begin_of_once(once: &v1::IdempotencyOnceRequest) -> Begin {
    Begin {
        scope: once.scope.clone(),
        key: once.key.clone(),
        fingerprint: once.fingerprint.clone(),
        retention_ms: once.retention_ms,
        note: once.note.clone(),
        parent_job: once.parent_job.clone(),
        ..Default::default()
    }
}

/// Refuses unless the work of a claimed key counts as done, and its result can be returned.
fn check_replayable(
    key: &str,
    record: &IdempotencyRecord,
    machine: &Machine,
) -> Result<(), Rejection> {
    let now = machine.stamp;
    match &record.state {
        RecordState::Done(done) => replay(key, record, done, machine).map(drop),
        RecordState::Open(open) => match open.phase {
            AttemptPhase::Skipped => Ok(()),
            AttemptPhase::Running => Err(running(key, record, now)),
            _ => Err(needs_reconcile(key, record, now)),
        },
    }
}

impl Rule for v1::IdempotencyDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_token("attempt", self.attempt)?;
        ensure(self.reason.len() <= REASON_BYTES, "reason", "a reason can have at most 1,024 bytes")
    }

    /// Deletes a record, so that its work can run again. The first waiter gets the new attempt.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyDeleteReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let Some(record) = commit.record(&key)? else {
            return Ok(v1::IdempotencyDeleteReply::default());
        };
        if let Some(attempt) = self.attempt.filter(|attempt| *attempt != record.attempt.0) {
            return Err(fenced(&self.key, attempt, Some(&record), commit.m.stamp));
        }

        commit.check_not_read_by_cleanup(&self.key, &record)?;

        // The tombstone gives the next attempt a new effect key. With the old one, other systems
        // would take the work for a repeat.
        let now = commit.m.stamp;
        let tombstone = RecordTombstone {
            generation: record.attempt,
            until: record.remembered_until(now),
            unused_since: Some(now),
        };
        commit
            .set_object_silently(&key.sibling::<RecordTombstone>(), Some(tombstone.into_object()));

        commit.wake_job_of_step(&key);
        commit.erase_record(&key);
        commit.grant_first_attempt(&key, |_| true)?;
        Ok(v1::IdempotencyDeleteReply { deleted: true, ..Default::default() })
    }
}

impl Rule for v1::IdempotencyHeartbeatRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_attempt(self.attempt)?;
        check_lease(self.attempt_ttl_ms)?;
        self.on_unknown.map_or(Ok(()), check_on_unknown)
    }

    /// Extends the lease of an attempt, and may change its policy for an unknown outcome.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyHeartbeatReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let (record, mut open) = commit.attempt_of(&key, &self.key, self.attempt)?;

        // A worker that has reported an unknown outcome can only follow it with a result.
        if open.given_up.is_some() {
            return Err(fenced(&self.key, self.attempt, Some(&record), commit.m.stamp));
        }

        // The heartbeat revives an attempt whose lease has expired, because no newer attempt has
        // replaced it. That reserves the memory for its result again.
        let reserve = RESULT_RESERVED_BYTES as u64;
        if open.phase != AttemptPhase::Running && !commit.reclaim_for(Tier::Delivery, reserve) {
            return Err(commit.capacity_error(Tier::Delivery, reserve).into());
        }

        let owner = open.job.as_ref().map(|owner| owner.id);
        open.phase = AttemptPhase::Running;
        open.lease_ms = self.attempt_ttl_ms.unwrap_or(open.lease_ms);
        if let Some(Ok(policy)) = self.on_unknown.map(OnUnknown::try_from) {
            open.on_unknown = policy;
        }
        open.until = commit.m.stamp.plus(open.lease_ms);

        let attempt_ttl_ms = open.lease_ms;
        commit.put_object(
            &key,
            IdempotencyRecord { state: RecordState::Open(Box::new(open)), ..record },
        );
        if let Some(job) = owner {
            commit.postpone_cleanup_of(job);
        }
        Ok(v1::IdempotencyHeartbeatReply { attempt_ttl_ms, ..Default::default() })
    }
}

impl Rule for v1::IdempotencyCompleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        normalize_result("result", self.result.get_or_insert_default())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_attempt(self.attempt)?;
        self.result.as_ref().map_or(Ok(()), |result| check_result("result", result))
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyCompleteReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let nothing = v1::IdempotencyResult::default();
        let result = self.result.as_ref().unwrap_or(&nothing);
        let stored =
            commit.finish_attempt(&key, &self.key, self.attempt, Outcome::Completed, result)?;
        Ok(v1::IdempotencyCompleteReply {
            retention_remaining_ms: stored.remaining_ms,
            not_retained: stored.lacks_body,
            ..Default::default()
        })
    }
}

impl Rule for v1::IdempotencyFailRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        remove_url_secrets(&mut self.reason);
        // A refusal would leave the attempt running, so any reason is accepted.
        self.reason = self.reason[..self.reason.floor_char_boundary(NOTE_BYTES)]
            .replace(char::is_control, " ");
        if let Some(How::Final(result)) = &mut self.how {
            normalize_result("final", result)
        } else {
            Ok(())
        }
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_attempt(self.attempt)?;
        ensure(self.reason.len() <= NOTE_BYTES, "reason", "a reason can have at most 256 bytes")?;
        match &self.how {
            Some(How::Final(result)) => check_result("final", result),
            Some(How::Retryable(true) | How::NothingRan(true) | How::Unknown(true)) => Ok(()),
            Some(How::Retryable(false)) => Err(RuleError::invalid(
                "retryable",
                "use `final` for a failure that must not be retried",
            )),
            Some(How::NothingRan(false) | How::Unknown(false)) | None => Err(RuleError::invalid(
                "how",
                "set `final`, `retryable`, `nothing_ran` or `unknown`",
            )),
        }
    }

    /// Ends an attempt as its worker reports: with a final failure, which is stored as the result;
    /// with a retryable one; with nothing run, which undoes the attempt; or with an unknown
    /// outcome.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyFailReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        if let Some(How::Final(result)) = &self.how {
            let stored =
                commit.finish_attempt(&key, &self.key, self.attempt, Outcome::Failed, result)?;
            return Ok(v1::IdempotencyFailReply {
                retention_remaining_ms: stored.remaining_ms,
                not_retained: stored.lacks_body,
                ..Default::default()
            });
        }

        // If the attempt was already released, a repeated call succeeds again.
        let is_retryable = matches!(self.how, Some(How::Retryable(_)));
        if is_retryable
            && let Some(record) = commit.object::<IdempotencyRecord>(&key)
            && record.attempt.0 == self.attempt
            && record.phase() == Some(AttemptPhase::Released)
        {
            return Ok(v1::IdempotencyFailReply::default());
        }

        // An unknown outcome keeps its reason. Only a running attempt has memory reserved for that.
        let (record, mut open) = commit.attempt_of(&key, &self.key, self.attempt)?;
        let fits = open.phase == AttemptPhase::Running
            || commit.m.has_capacity(key.namespace(), Tier::Request, self.reason.len() as u64);
        let reason =
            if fits { self.reason.trim() } else { open.given_up.as_deref().unwrap_or_default() };
        open.given_up = matches!(self.how, Some(How::Unknown(_))).then(|| reason.into());

        match self.how {
            Some(How::NothingRan(_)) => {
                // After a restore, the caller's `settle` function checks whether the work has run
                // before. Find out whether it was asked for this very attempt.
                let was_settled = open.before.as_ref().is_some_and(|before| before.was_settled);
                let has_asked_settle = open.is_settled && !was_settled;
                commit.undo_attempt(&key, record, open)?;

                // If so, nothing ran because `settle` could not decide, which raises an alarm. The
                // alarm cannot be undone, so the call must be alone in its transaction.
                if has_asked_settle && commit.alone {
                    commit.m.recovery.undecided_at = Some(commit.m.wall);
                }
            }
            _ if is_retryable => commit.release_attempt(&key, record, open)?,
            _ => commit.end_unknown(&key, record, open)?,
        }
        Ok(v1::IdempotencyFailReply::default())
    }
}

impl Rule for v1::IdempotencyCancelWaitRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        ensure(
            (1..=64).contains(&self.waiter.len()),
            "waiter",
            "set the `waiter` of the begin (1 to 64 bytes)",
        )
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyCancelWaitReply, Rejection> {
        // Cancel without first handling an expired lease, which could grant the next attempt to
        // this very caller.
        let key = commit.object_key::<IdempotencyRecord>(&object_name(&self.scope, &self.key));
        let cancelled = commit.cancel_waiter(&key, &self.waiter)?;
        Ok(v1::IdempotencyCancelWaitReply { cancelled, ..Default::default() })
    }
}

impl Rule for v1::IdempotencyReconcileRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        sort_fields(&mut self.key);
        match &mut self.decision {
            Some(Decision::Complete(result)) => {
                mark_missing_value(&self.scope, result);
                normalize_result("complete", result)
            }
            Some(Decision::Fail(result)) => normalize_result("fail", result),
            Some(Decision::Release(_)) | None => Ok(()),
        }
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.scope, &self.key)?;
        check_token("attempt", self.attempt)?;
        match &self.decision {
            Some(Decision::Complete(result)) => check_result("complete", result),
            Some(Decision::Fail(result)) => check_result("fail", result),
            Some(Decision::Release(true)) => Ok(()),
            Some(Decision::Release(false)) | None => {
                let reason = "set `complete` or `fail` with a result, or `release` to let the work \
                    run again";
                Err(RuleError::invalid("decision", reason))
            }
        }
    }

    /// Applies a decision about an unknown outcome: stores a result, or frees the key.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyReconcileReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let name = &self.key;
        let now = commit.m.stamp;
        let Some(record) = commit.record(&key)?.map(Cow::into_owned) else {
            return Err(RuleError::not_found("record", name).into());
        };
        if let Some(attempt) = self.attempt.filter(|attempt| *attempt != record.attempt.0) {
            return Err(fenced(name, attempt, Some(&record), now));
        }

        let conflict = |reason: String| {
            let refusal = RuleError::new(RuleErrorCode::Conflict, reason);
            Err(record.add_details(refusal, name, now).into())
        };

        // Find the attempt to decide about. `None` is a finished step that only lacks its value.
        let open = match &record.state {
            RecordState::Open(open) if open.phase == AttemptPhase::Running => {
                return Err(running(name, &record, now));
            }
            // A lease of zero marks an attempt that a decision has released. To change that
            // decision, the caller must omit `attempt`.
            RecordState::Open(open) if open.lease_ms == 0 && self.attempt.is_some() => {
                if let Some(Decision::Release(_)) = self.decision {
                    return Ok(v1::IdempotencyReconcileReply::default());
                }
                let reason = format!("it was already decided that `{name}` may be tried again");
                return conflict(reason);
            }
            RecordState::Open(open) if commit.may_have_been_read_as_no_effect(open) => {
                let step = record.title(name);
                return conflict(format!(
                    "a cleanup already relies on {step} having had no effect"
                ));
            }
            RecordState::Open(open) => Some((**open).clone()),
            // A job cannot continue without the value of its step, so an operator may supply it.
            RecordState::Done(done) if is_step(&key) && lacks_value(done) => None,
            RecordState::Done(_) => {
                let reason =
                    format!("`{name}` already has a result, so there is nothing to decide");
                return conflict(reason);
            }
        };

        let record = IdempotencyRecord { decided_by: Some(commit.txn.principal.clone()), ..record };
        let (result, outcome) = match (&self.decision, open) {
            (Some(Decision::Complete(result)), _) => (result, Outcome::Completed),
            (_, None) => {
                let reason = "this step has run, and only its value is missing: use `complete`";
                return Err(RuleError::invalid("decision", reason).into());
            }
            (Some(Decision::Fail(result)), _) => (result, Outcome::Failed),
            (Some(Decision::Release(_)) | None, Some(open)) => {
                let open = OpenRecord {
                    lease_ms: 0,
                    waiter: Box::default(),
                    is_settled: true,
                    follows_unknown: false,
                    earlier: None,
                    ..open
                };
                commit.stop_attempt(&key, record, open, AttemptPhase::Released)?;
                return Ok(v1::IdempotencyReconcileReply::default());
            }
        };

        // Unlike a worker's report, a decision can wait until its result fits.
        commit.check_result_fits(&record, result, Tier::Data)?;
        let retention_remaining_ms =
            commit.store_attempt_result(&key, record, outcome, result.encode_to_vec().into());
        let not_retained = result.not_retained.is_some();
        Ok(v1::IdempotencyReconcileReply {
            retention_remaining_ms,
            not_retained,
            ..Default::default()
        })
    }
}

impl Read for v1::IdempotencyGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::IdempotencyGetReply, RuleError> {
        let name = RecordName::sorted(&self.scope, &self.key);
        let key = ObjectKey::of::<IdempotencyRecord>(view.namespace, &name.object_name());
        let record = view.machine.live_record(view.namespace, &name, &view.lookups(&key))?;
        let record = &*record.ok_or_else(|| RuleError::not_found("record", &self.key))?;
        let mut message = view.record_message(&key, record);
        if let RecordState::Done(done) = &record.state {
            message.result = Some(done.result());
        }
        Ok(v1::IdempotencyGetReply { record: Some(message), ..Default::default() })
    }
}

impl QueryContext<'_> {
    /// A record without its result. Its ages include the time since the newest entry.
    pub(super) fn record_message(
        &self,
        key: &ObjectKey,
        record: &IdempotencyRecord,
    ) -> v1::IdempotencyRecord {
        let mut message = self.machine.record_message(key, record);
        message.first_seen_ms += self.idle_ms;
        message.since_ms += self.idle_ms;
        message
    }
}

// ---- Checks ----

fn check_name(scope: &str, key: &str) -> Result<(), RuleError> {
    // Most names are printable ASCII, and a loop without an early exit checks many bytes at once.
    let is_plain =
        |name: &str| name.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte));
    let is_printable = |name: &str| is_plain(name) || !name.chars().any(char::is_control);
    let is_key = (1..=1_024).contains(&key.len()) && is_printable(key);
    ensure(is_key, "key", "a key must have 1 to 1,024 bytes and no control characters")?;
    let is_scope = scope.len() <= 1_024 && is_printable(scope);
    ensure(is_scope, "scope", "a scope can have at most 1,024 bytes and no control characters")
}

/// Fields may be given in any order: `user=42,type=welcome` is `type=welcome,user=42`.
fn sort_fields(key: &mut String) {
    let mut fields: Vec<&str> = key.split(',').map(str::trim).collect();
    if fields.len() > 1 && fields.iter().all(|field| field.contains('=')) {
        fields.sort_unstable();
        *key = fields.join(",");
    }
}

fn check_retention(ms: Option<u64>) -> Result<(), RuleError> {
    let in_range = ms.is_none_or(|ms| RETENTION_MS.contains(&ms));
    ensure(in_range, "retention_ms", "a result can be stored for a minute to 100 years")
}

fn check_fingerprint(print: &v1::Fingerprint) -> Result<(), RuleError> {
    ensure(
        (1..=64).contains(&print.algorithm.len()),
        "fingerprint.algorithm",
        "an algorithm must have 1 to 64 bytes",
    )?;
    ensure(
        (1..=64).contains(&print.digest.len()),
        "fingerprint.digest",
        "a fingerprint must have 1 to 64 bytes",
    )
}

fn check_note(note: &str) -> Result<(), RuleError> {
    let is_note = note.len() <= NOTE_BYTES && !note.chars().any(char::is_control);
    ensure(is_note, "note", "a note can have at most 256 bytes and no control characters")
}

fn check_attempt(attempt: u64) -> Result<(), RuleError> {
    ensure(attempt != 0, "attempt", "set the token of the attempt")
}

fn check_lease(lease_ms: Option<u64>) -> Result<(), RuleError> {
    let in_range = lease_ms.is_none_or(|ms| LEASE_MS.contains(&ms));
    ensure(in_range, "attempt_ttl_ms", "the lease of an attempt can last from a second to an hour")
}

fn check_on_unknown(on_unknown: i32) -> Result<(), RuleError> {
    ensure(
        OnUnknown::try_from(on_unknown).is_ok(),
        "on_unknown",
        "`on_unknown` must be ASK, RETRY or SKIP",
    )
}

fn check_result(field: &str, result: &v1::IdempotencyResult) -> Result<(), RuleError> {
    let refuse = |part, reason: &str| Err(RuleError::invalid(&format!("{field}.{part}"), reason));
    let headers: usize =
        result.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let body = result.body.len() + result.body_bytes.len();
    match &result.not_retained {
        _ if result.headers.len() > HEADERS || headers > HEADER_BYTES => {
            refuse("headers", "a result can have at most 1,000 headers, of 64 KiB together")
        }
        Some(_) if body > 0 => refuse("not_retained", "set a body or `not_retained`, not both"),
        Some(lost) if lost.sha256.len() != 32 => {
            refuse("not_retained.sha256", "a digest must have 32 bytes")
        }
        None if body > BODY_BYTES => refuse("body", "a stored result can have at most 256 KiB"),
        _ => Ok(()),
    }
}

/// Moves a UTF-8 body to `body`, whichever field it was sent in. Replaces a body that is too large
/// by its size and digest.
fn normalize_result(field: &str, result: &mut v1::IdempotencyResult) -> Result<(), RuleError> {
    if !result.body.is_empty() && !result.body_bytes.is_empty() {
        let reason = "specify `body` or `body_bytes`, not both";
        return Err(RuleError::invalid(&format!("{field}.body"), reason));
    }
    let body = body_of(result);
    if body.len() > BODY_BYTES && result.not_retained.is_none() {
        result.not_retained = Some(body_digest(body));
        result.body = String::new();
        result.body_bytes = Bytes::new();
    } else if result.body.is_empty() {
        (result.body, result.body_bytes) = match std::str::from_utf8(body) {
            Ok(text) => (text.to_owned(), Bytes::new()),
            Err(_) => (String::new(), result.body_bytes.clone()),
        };
    }
    Ok(())
}

fn body_of(result: &v1::IdempotencyResult) -> &[u8] {
    if result.body.is_empty() { &result.body_bytes } else { result.body.as_bytes() }
}

fn body_digest(body: &[u8]) -> v1::IdempotencyBodyLost {
    v1::IdempotencyBodyLost {
        size: body.len() as u64,
        sha256: Sha256::digest(body).to_vec().into(),
    }
}

fn without_body(result: &v1::IdempotencyResult) -> v1::IdempotencyResult {
    let not_retained =
        Some(result.not_retained.clone().unwrap_or_else(|| body_digest(body_of(result))));
    v1::IdempotencyResult {
        status: result.status,
        not_retained,
        replaceable: result.replaceable,
        ..Default::default()
    }
}

/// Encodes a result without its body.
fn encoded_without_body(result: &v1::IdempotencyResult) -> Arc<[u8]> {
    without_body(result).encode_to_vec().into()
}

fn may_repeat(begin: &Begin) -> bool {
    begin.on_unknown() == OnUnknown::Retry
}

// ---- Records ----

impl IdempotencyRecord {
    pub(super) fn fingerprint(&self) -> Option<v1::Fingerprint> {
        let stored = Some(&*self.fingerprint).filter(|stored| !stored.is_empty())?;
        Some(v1::Fingerprint::decode(stored).expect("it was encoded by `grant_attempt`"))
    }

    /// The name of the record's state at `now`, taking into account a deadline that has passed but
    /// is not yet handled. `None` if the record has expired.
    pub fn state_at(&self, now: LogTime) -> Option<&'static str> {
        let is_over = self.deadline().is_some_and(|deadline| deadline <= now);
        match &self.state {
            RecordState::Done(done) if self.remembered_until(done.at) <= now => None,
            RecordState::Done(done) => Some(if done.failed { "failed" } else { "completed" }),
            RecordState::Open(open) => match open.phase {
                AttemptPhase::Running if !is_over => Some("running"),
                AttemptPhase::Running if open.on_unknown == OnUnknown::Retry => Some("abandoned"),
                AttemptPhase::Running if open.on_unknown == OnUnknown::Skip => Some("skipped"),
                AttemptPhase::Running | AttemptPhase::NeedsReconcile => Some("needs-reconcile"),
                AttemptPhase::Abandoned if open.report_at.is_some() => Some("abandoned"),
                AttemptPhase::Abandoned | AttemptPhase::Released | AttemptPhase::Skipped
                    if is_over =>
                {
                    None
                }
                AttemptPhase::Skipped => Some("skipped"),
                AttemptPhase::Abandoned => Some("abandoned"),
                AttemptPhase::Released => Some("released"),
            },
        }
    }

    /// The record after a restore, unless it is finished. A later attempt may be lost, so
    /// earlier decisions no longer count, and neither does the error of this attempt.
    pub(crate) fn after_restore(&self) -> Option<Self> {
        let RecordState::Open(open) = &self.state else { return None };
        let replaced =
            |reason: &Option<Box<str>>| reason.as_ref().map(|_| texts::ATTEMPT_RESTORED.into());

        let before = open.before.clone().map(|before| PreviousAttempt {
            was_settled: false,
            given_up: replaced(&before.given_up),
            ..before
        });
        let mut earlier = open.earlier_or_empty();
        earlier.add_reason(texts::ATTEMPT_RESTORED);

        let open = OpenRecord {
            given_up: replaced(&open.given_up),
            is_settled: false,
            follows_unknown: true,
            earlier: Some(earlier),
            before,
            ..(**open).clone()
        };
        Some(Self { state: RecordState::Open(Box::new(open)), ..self.clone() })
    }

    /// Whether the work is done, is running, or may have been done.
    pub(crate) fn is_claimed(&self, now: LogTime) -> bool {
        !matches!(self.state_at(now), None | Some("abandoned" | "released"))
    }

    /// The reply for work that counts as done although its outcome is unknown.
    fn skipped(&self, machine: &Machine) -> BeginResult {
        let since = if let RecordState::Open(open) = &self.state { open.began } else { self.first };
        BeginResult::Replay(v1::IdempotencyReplay {
            result: Some(v1::IdempotencyResult::default()),
            finished_ms: machine.ms_ago(since),
            unconfirmed: true,
            ..self.replayed(machine)
        })
    }

    fn replayed(&self, machine: &Machine) -> v1::IdempotencyReplay {
        v1::IdempotencyReplay {
            attempt: self.attempt.0,
            attempt_no: self.number,
            first_seen_ms: machine.ms_ago(self.first),
            retention_remaining_ms: self.remaining_ms(machine.stamp),
            note: self.note.to_string(),
            ..Default::default()
        }
    }

    /// When the key would be forgotten if its work finished at `now`.
    fn remembered_until(&self, now: LogTime) -> LogTime {
        now.plus(self.retention_ms.max(self.key_retention_ms))
    }

    /// The effect key: the idempotency key to pass to external systems. It is the same for all
    /// attempts.
    pub(super) fn effect_key(&self, key: &ObjectKey, machine: &Machine) -> String {
        let digest =
            self.fingerprint().filter(|_| self.began_with_fingerprint).unwrap_or_default().digest;
        let digest = &digest[..digest.len().min(EFFECT_DIGEST_BYTES)];
        // A namespace that is created again after a restore has the same name, but another id.
        let namespace = machine.namespace_name(key.namespace());
        let generation = self.generation.0.to_be_bytes();

        let parts = [
            &machine.issuer[..],
            &generation,
            &[digest.len() as u8],
            digest,
            namespace.as_bytes(),
            &[0],
            key.name(),
        ];
        let (_scope, name) = split_name(key.name());
        machine.searchable_effect_key(&Sha256::digest(parts.concat()), name)
    }

    /// Returns the record with the retention periods from `begin`, if either is longer and `begin`
    /// is known to repeat the same request.
    fn extended(&self, begin: &Begin) -> Option<Self> {
        let retention_ms = self.retention_ms.max(begin.retention_ms());
        let key_retention_ms = self.key_retention_ms.max(begin.key_retention_ms);
        let is_longer =
            (retention_ms, key_retention_ms) != (self.retention_ms, self.key_retention_ms);
        let is_comparable = begin.fingerprint.is_none() || !self.fingerprint.is_empty();
        if !is_longer || !is_comparable || self.fingerprint_mismatch(begin).is_some() {
            return None;
        }
        Some(Self { key_retention_ms, ..self.with_retention(retention_ms) })
    }

    /// The record with another retention, which still counts from the end of its attempt.
    pub(super) fn with_retention(&self, retention_ms: u64) -> Self {
        let mut record = Self { retention_ms, ..self.clone() };
        if let RecordState::Open(open) = &mut record.state
            && open.phase != AttemptPhase::Running
        {
            open.until = self.attempt_end(open).plus(retention_ms);
        }
        record
    }

    /// The record of work that nobody is going to repeat. Its unknown outcome needs a decision, now
    /// or when the running attempt ends without a result.
    pub(super) fn without_retry(mut self) -> Self {
        let RecordState::Open(open) = &mut self.state else { return self };
        if open.on_unknown == OnUnknown::Retry {
            open.on_unknown = OnUnknown::Ask;
        }

        let earlier_phase = open.before.as_mut().map(|before| &mut before.phase);
        for phase in earlier_phase.into_iter().chain([&mut open.phase]) {
            if *phase == AttemptPhase::Abandoned {
                *phase = AttemptPhase::NeedsReconcile;
            }
        }
        self
    }

    /// When the newest attempt has ended, or will end without another heartbeat.
    fn attempt_end(&self, open: &OpenRecord) -> LogTime {
        match open.phase {
            AttemptPhase::Running => open.until,
            _ => LogTime(open.until.0.saturating_sub(self.retention_ms)),
        }
    }

    /// The time until the lease ends or the record expires; zero if the record stays until it is
    /// reconciled.
    pub fn remaining_ms(&self, now: LogTime) -> u64 {
        match &self.state {
            RecordState::Open(open) if open.pending_report().is_some() => 0,
            _ => self.deadline().map_or(0, |deadline| deadline.0.saturating_sub(now.0)),
        }
    }

    /// Why the outcome is unknown, if the worker has reported that itself. It is never empty.
    fn unknown_reason(&self) -> Option<&str> {
        let RecordState::Open(open) = &self.state else { return None };
        open.given_up
            .as_deref()
            .map(|reason| if reason.is_empty() { texts::NO_REASON } else { reason })
    }

    fn phase(&self) -> Option<AttemptPhase> {
        match &self.state {
            RecordState::Open(open) => Some(open.phase),
            RecordState::Done(_) => None,
        }
    }

    /// The error for a caller whose request may differ from the recorded one, according to their
    /// fingerprints. A caller without a fingerprint is not checked.
    fn fingerprint_mismatch(&self, begin: &Begin) -> Option<Rejection> {
        let print = begin.fingerprint.as_ref()?;
        let mismatch = |algorithm: &str, how: &str| {
            let reason = format!("`{}` was first used {how}", begin.key);
            let refusal = RuleError::new(RuleErrorCode::Mismatch, reason).fact("name", &begin.key);
            Some(refusal.fact("algorithm", algorithm).into())
        };

        let Some(stored) = self.fingerprint() else {
            return match self.state {
                // The next attempt will set the fingerprint.
                RecordState::Open(_) => None,
                RecordState::Done(_) => {
                    mismatch("", "without a fingerprint, so this may be a different request")
                }
            };
        };
        let algorithm = &stored.algorithm;
        if print.algorithm != *algorithm {
            let how =
                format!("with a `{algorithm}` fingerprint, which cannot be compared with yours");
            return mismatch(algorithm, &how);
        }

        // An archived record keeps only a hash of the digest in memory.
        let is_same = match self.archived() {
            Some(_) => fingerprint_hash(&print.digest) == *stored.digest,
            None => print.digest == stored.digest,
        };
        if is_same { None } else { mismatch(algorithm, "for another request") }
    }

    /// The original record and result, if `begin` repeats the original request while a different
    /// request (a correction) is replacing its result.
    fn corrected(&self, begin: &Begin, now: LogTime) -> Option<(&Self, &DoneRecord)> {
        let RecordState::Open(open) = &self.state else { return None };
        let first = open.corrects.as_deref().filter(|first| first.state_at(now).is_some())?;
        match &first.state {
            RecordState::Done(done) if first.fingerprint_mismatch(begin).is_none() => {
                Some((first, done))
            }
            _ => None,
        }
    }

    /// Whether the result allows another request under the same key.
    fn is_replaceable(&self) -> bool {
        matches!(&self.state, RecordState::Done(done) if done.stored_result().replaceable)
    }

    /// Whether any attempt so far may have done the work.
    fn has_unknown_outcome(&self) -> bool {
        let RecordState::Open(open) = &self.state else { return false };
        open.phase != AttemptPhase::Released || open.follows_unknown
    }

    /// The attempts so far that may have done the work, as the next attempt remembers them.
    fn undecided_attempts(&self) -> Option<Box<EarlierAttempts>> {
        let RecordState::Open(open) = &self.state else { return None };
        if open.phase == AttemptPhase::Released {
            return open.earlier.clone().filter(|_| open.follows_unknown);
        }

        let mut attempts = open.earlier_or_empty();
        attempts.add_reason(self.unknown_reason().unwrap_or_default());
        Some(attempts)
    }

    fn earlier_message(&self) -> Option<v1::EarlierAttempts> {
        let RecordState::Open(open) = &self.state else { return None };
        let earlier = open.earlier.as_ref()?;
        Some(v1::EarlierAttempts {
            began_unix_ms: earlier.began_wall.0,
            reasons: earlier.reasons.iter().map(|reason| reason.to_string()).collect(),
            has_more_reasons: earlier.has_more_reasons,
        })
    }

    /// Whether an earlier attempt has an unknown outcome for another reason than the newest one.
    fn has_other_reasons(&self) -> bool {
        let newest = self.unknown_reason().unwrap_or_default();
        let differs = |earlier: v1::EarlierAttempts| earlier.reasons.iter().any(|it| it != newest);
        self.earlier_message().is_some_and(differs)
    }

    /// What the next attempt must remember of this one, to restore it if nothing runs.
    fn as_previous_attempt(&self) -> Option<PreviousAttempt> {
        let RecordState::Open(open) = &self.state else { return None };
        Some(PreviousAttempt {
            attempt: self.attempt,
            // Only an overdue attempt is followed by another without a decision.
            phase: match open.phase {
                AttemptPhase::NeedsReconcile => AttemptPhase::Abandoned,
                phase => phase,
            },
            had_fingerprint: !self.fingerprint.is_empty(),
            was_settled: open.is_settled,
            given_up: self.unknown_reason().map(Box::from),
        })
    }

    fn in_flight(&self, now: LogTime) -> v1::IdempotencyInFlight {
        let (began, lease_remaining_ms) = match &self.state {
            RecordState::Open(open) => (open.began, open.until.0.saturating_sub(now.0)),
            RecordState::Done(done) => (done.at, 0),
        };
        let running_ms = now.0.saturating_sub(began.0);

        // Suggest waiting as long as the attempt has already run, but not beyond the end of its
        // lease.
        let retry_after_ms = running_ms.min(lease_remaining_ms).clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        v1::IdempotencyInFlight {
            attempt: self.attempt.0,
            attempt_no: self.number,
            running_ms,
            lease_remaining_ms,
            retry_after_ms,
            note: self.note.to_string(),
        }
    }

    /// Converts the record to a message, without its result.
    fn to_message(&self, scope: &str, key: &str, now: LogTime) -> v1::IdempotencyRecord {
        let (since, on_unknown) = match &self.state {
            RecordState::Open(open) if self.attempt_end(open) > now => {
                (open.began, open.on_unknown)
            }
            // An ended attempt counts from its end, because it may have sent a request at its last
            // moment. A client's `settle` function uses this age to rule out that such a request is
            // still under way.
            RecordState::Open(open) => (self.attempt_end(open), open.on_unknown),
            RecordState::Done(done) => (done.at, OnUnknown::Ask),
        };

        v1::IdempotencyRecord {
            scope: scope.to_owned(),
            key: key.to_owned(),
            state: self.state_at(now).unwrap_or_default().to_owned(),
            attempt: self.attempt.0,
            attempt_no: self.number,
            since_ms: now.0.saturating_sub(since.0),
            remaining_ms: self.remaining_ms(now),
            retention_ms: self.retention_ms,
            on_unknown: on_unknown.into(),
            fingerprint: self.fingerprint(),
            note: self.note.to_string(),
            decided_by: self.decided_by.as_deref().map(str::to_owned),
            began_unix_ms: match &self.state {
                RecordState::Open(open) if self.state_at(now) == Some("needs-reconcile") => {
                    Some(open.began_wall.0)
                }
                _ => None,
            },
            reason: self.unknown_reason().unwrap_or_default().to_owned(),
            earlier: self.earlier_message().map(Box::new),
            step: self.step_message(scope, key).map(Box::new),
            webhook: matches!(&self.state, RecordState::Open(open) if open.is_webhook)
                .then_some(true),
            ..Default::default()
        }
    }

    /// Adds the record's name, state and attempt to an error.
    fn add_details(&self, refusal: RuleError, key: &str, now: LogTime) -> RuleError {
        let refusal =
            refusal.fact("name", key).fact("state", self.state_at(now).unwrap_or("absent"));
        let refusal = refusal.fact("attempt", self.attempt).fact("attempt_no", self.number);
        let is_open_step = matches!(&self.state, RecordState::Open(open) if open.job.is_some());
        if is_open_step { refusal.fact("step", step_name(key)) } else { refusal }
    }
}

impl OpenRecord {
    /// A copy of `earlier`, or an empty list that begins with this attempt.
    fn earlier_or_empty(&self) -> Box<EarlierAttempts> {
        self.earlier.clone().unwrap_or_else(|| EarlierAttempts::since(self.began_wall))
    }
}

impl DoneRecord {
    pub(super) fn without_body(&self) -> Self {
        Self { result: encoded_without_body(&self.stored_result()), ..self.clone() }
    }
}

/// The `begin` request of a caller that waits for an attempt to end.
fn begin_of(waiter: &Waiter) -> Option<&Begin> {
    match waiter.call() {
        Some(Call::IdempotencyBegin(begin)) => Some(begin),
        _ => None,
    }
}

/// How the work has ended for good.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Completed,
    Failed,
}

/// What has been stored of a result, and for how long.
struct Retained {
    remaining_ms: u64,
    lacks_body: bool,
}

impl Commit<'_> {
    pub(crate) fn idempotency_record_due(&mut self, key: &ObjectKey) {
        // Expiry should not fail, because it runs in its own commit, which has issued no token yet.
        if self.expire_record(key).is_err() {
            self.remove_object(key);
        }
    }

    /// The object key of a record. If the record's deadline has passed, handles the expiry first.
    pub(super) fn idempotency_key(
        &mut self,
        scope: &str,
        key: &str,
    ) -> Result<ObjectKey, Rejection> {
        let key = self.object_key::<IdempotencyRecord>(&object_name(scope, key));
        let deadline = self.object::<IdempotencyRecord>(&key).and_then(Tracked::deadline);
        if deadline.is_some_and(|deadline| deadline <= self.m.stamp) {
            self.expire_record(&key)?;
        }
        Ok(key)
    }

    /// Applies the rules of `queues/children.rs` to work that a job's handler begins.
    fn admit_child_record(&mut self, key: &ObjectKey, begin: &Begin) -> Result<(), RuleError> {
        if begin.parent_job.is_empty() || self.m.cluster_version < 2 {
            return Ok(());
        }

        let finished = self.record(key)?.filter(|record| record.phase().is_none());
        let first = finished.map(|record| record.attempt);
        let retention_ms = begin.retention_ms.unwrap_or(RETENTION_DEFAULT_MS);
        let retention_ms = retention_ms.max(begin.key_retention_ms);
        self.admit_child(&begin.parent_job, &begin.key, retention_ms, first)
    }

    /// Extends an idempotency record's retention if `begin` asks for a longer one. Returns whether
    /// it was extended.
    fn extend_retention(&mut self, key: &ObjectKey, begin: &Begin) -> bool {
        let Ok(Some(record)) = self.record(key) else { return false };
        let extended = record.extended(begin).or_else(|| {
            // If the caller repeats the original request while a different one is replacing its
            // result, extend the original record.
            let RecordState::Open(open) = &record.state else { return None };
            record.fingerprint_mismatch(begin)?;
            let corrects =
                Some(Arc::new(record.corrected(begin, self.m.stamp)?.0.extended(begin)?));
            let state = RecordState::Open(Box::new(OpenRecord { corrects, ..(**open).clone() }));
            Some(IdempotencyRecord { state, ..(*record).clone() })
        });
        let Some(extended) = extended else { return false };
        self.set_record(key, Some(extended));
        true
    }

    /// Makes an unknown outcome need a decision, and so raise the alarm, if a deployment has taken
    /// away the policy that would have let its job continue. Returns whether it did so.
    fn escalate_unknown(&mut self, key: &ObjectKey, begin: &Begin) -> bool {
        let is_step = !begin.job_id.is_empty();
        if !is_step && !begin.has_settle {
            return false;
        }

        let Some(record) = self.object::<IdempotencyRecord>(key) else { return false };
        let RecordState::Open(open) = &record.state else { return false };
        let has_lost_policy = match open.phase {
            AttemptPhase::Abandoned => !may_repeat(begin),
            AttemptPhase::NeedsReconcile => self.is_overdue(key, open) && !may_repeat(begin),
            // A handler that does not say `SKIP` would take the missing value for an empty one.
            AttemptPhase::Skipped => is_step && begin.on_unknown() != OnUnknown::Skip,
            _ => false,
        };
        if !has_lost_policy || record.fingerprint_mismatch(begin).is_some() {
            return false;
        }

        let open = OpenRecord {
            phase: AttemptPhase::NeedsReconcile,
            on_unknown: OnUnknown::Ask,
            ..(**open).clone()
        };
        self.put_object(
            key,
            IdempotencyRecord { state: RecordState::Open(Box::new(open)), ..record.clone() },
        );
        true
    }

    /// Lets a handler continue without a step's value, and fences the step's worker. If that is
    /// only frozen, its late report would give the next attempt of the job another outcome.
    fn skip_step(
        &mut self,
        key: &ObjectKey,
        mut step: IdempotencyRecord,
    ) -> Result<BeginResult, Rejection> {
        step.attempt = self.issue_token(key)?;
        let reply = step.skipped(self.m);
        self.put_object(key, step);
        Ok(reply)
    }

    /// Extends a record's retention to the longest that any waiter requested, and returns the
    /// record. Each waiter already extended it on arrival, but the record may have been removed
    /// since.
    fn extend_for_waiters(
        &mut self,
        key: &ObjectKey,
        waiters: &[(WaiterNumber, Begin)],
    ) -> IdempotencyRecord {
        for (_, begin) in waiters {
            self.extend_retention(key, begin);
        }
        self.record(key).unwrap_or_default().expect("it was just stored").into_owned()
    }

    fn wait_for_attempt(&mut self, key: &ObjectKey, begin: &Begin) -> Result<(), Rejection> {
        self.check_alone()?;
        let limit = self.m.limit(Limit::LockWaiters);
        if self.m.waits.len(key) >= limit {
            let reason = format!("{limit} callers already wait for `{}`", begin.key);
            return Err(RuleError::new(RuleErrorCode::Quota, reason).fact("limit", limit).into());
        }
        self.wait(NewWaiter {
            on: vec![key.clone()],
            rank: 0,
            session: SessionId(0),
            owner: begin.waiter.as_bytes().into(),
            deadline: Some(self.m.stamp.plus(begin.wait_ms)),
            target: Call::IdempotencyBegin(begin.clone()).into(),
        });
        Ok(())
    }

    /// Starts the next attempt.
    fn grant_attempt(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
    ) -> Result<v1::IdempotencyGranted, Rejection> {
        let corrects = match self.object::<IdempotencyRecord>(key).map(|record| &record.state) {
            Some(RecordState::Open(open)) => open.corrects.clone(),
            _ => None,
        };
        self.start_attempt(key, begin, corrects)
    }

    /// Starts the first attempt of a different request that may replace the key's result.
    fn grant_correction(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
        first: Arc<IdempotencyRecord>,
    ) -> Result<v1::IdempotencyGranted, Rejection> {
        // A refused begin may keep its changes, and must not erase the first result.
        self.m.check_new_work()?;
        self.remove_object(key);
        self.start_attempt(key, begin, Some(first))
    }

    /// Stores a result as an attempt that starts and ends in this commit.
    fn store_finished(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
        result: Option<&v1::IdempotencyResult>,
    ) -> Result<(), Rejection> {
        self.grant_attempt(key, begin)?;
        let record = self.object::<IdempotencyRecord>(key).expect("it was just granted").clone();

        let empty = v1::IdempotencyResult::default();
        let result = result.unwrap_or(&empty);
        let stripped = self.strip_body_if_full(&record, result, Tier::Traffic);
        let encoded = stripped.as_ref().unwrap_or(result).encode_to_vec().into();
        self.store_attempt_result(key, record, Outcome::Completed, encoded);
        Ok(())
    }

    /// Charges for the part of a reply that the member will add from a record file.
    fn charge_archived_result(&self, record: &IdempotencyRecord) {
        if let Some(archived) = record.archived() {
            self.meter.charge(archived.bytes as usize);
        }
    }

    /// Stores a running attempt under a new token. `corrects` is the finished record of a different
    /// request, which this one may replace.
    fn start_attempt(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
        corrects: Option<Arc<IdempotencyRecord>>,
    ) -> Result<v1::IdempotencyGranted, Rejection> {
        self.m.check_new_work()?;

        let attempt = self.issue_token(key)?;
        let previous = self.object::<IdempotencyRecord>(key);
        let newest = previous.map_or(Revision(0), |record| record.attempt);
        assert!(newest < attempt, "attempt {attempt} of {key:?} is not newer than {newest}");

        // The generation is part of the effect key, by which other systems recognise a repeat. It
        // only changes when the record is deleted, which leaves the new one in a tombstone.
        let tombstone_key = key.sibling::<RecordTombstone>();
        let tombstone = self.object::<RecordTombstone>(&tombstone_key).cloned();
        let generation = match previous.or(corrects.as_deref()) {
            Some(record) => record.generation,
            None => tombstone.as_ref().map_or(Revision(0), |tombstone| tombstone.generation),
        };

        // A recent restore may have lost an attempt, so the grant warns that the work may have run.
        // The key is *settled*, and needs no warning, once a person or a caller's `settle` function
        // has checked that.
        let before = previous.and_then(IdempotencyRecord::as_previous_attempt);
        let was_settled = before.as_ref().is_some_and(|before| before.was_settled);
        let since_restore_ms = self.m.since_restore_ms().filter(|_| !was_settled);
        let may_have_run = since_restore_ms.is_some();
        let will_settle = may_have_run && begin.has_settle;
        let follows_unknown =
            previous.is_some_and(IdempotencyRecord::has_unknown_outcome) && !will_settle;

        let mut earlier = previous.and_then(IdempotencyRecord::undecided_attempts);
        if may_have_run && !will_settle {
            let lost_since = self.m.recovery.backup_wall;
            let lost = earlier.get_or_insert_with(|| EarlierAttempts::since(lost_since));
            lost.add_reason(texts::ATTEMPT_RESTORED);
        }

        let now = self.m.stamp;
        let lease_ms = begin.attempt_ttl_ms.unwrap_or(LEASE_DEFAULT_MS);
        let open = OpenRecord {
            phase: AttemptPhase::Running,
            began: now,
            began_wall: self.m.wall,
            lease_ms,
            until: now.plus(lease_ms),
            on_unknown: begin.on_unknown(),
            given_up: None,
            waiter: begin.waiter.as_str().into(),
            before,
            corrects,
            job: JobId::parse(&begin.job_id).map(|id| Box::new(self.step_owner(id))),
            is_settled: was_settled || will_settle,
            follows_unknown,
            earlier,
            report_at: None,
            parent: JobId::parse(&begin.parent_job).filter(|_| self.m.cluster_version >= 2),
            is_webhook: begin.webhook,
        };
        let record =
            IdempotencyRecord { generation, ..self.next_record(previous, begin, attempt, open) };

        // If this attempt is undone, the next one needs the tombstone again.
        if let Some(RecordTombstone { until, .. }) = tombstone {
            let until = until.max(record.remembered_until(now));
            let used = RecordTombstone { generation, until, unused_since: None };
            self.set_object_silently(&tombstone_key, Some(used.into_object()));
        }

        let granted = v1::IdempotencyGranted {
            attempt: attempt.0,
            attempt_no: record.number,
            attempt_ttl_ms: lease_ms,
            effect_key: record.effect_key(key, self.m),
            may_have_run,
            since_restore_ms: since_restore_ms.unwrap_or(0),
            after_unknown: follows_unknown,
        };
        self.put_object(key, record);
        Ok(granted)
    }

    /// The record for a new attempt, in generation zero. It keeps the first fingerprint and the
    /// longest retention of all attempts.
    fn next_record(
        &self,
        previous: Option<&IdempotencyRecord>,
        begin: &Begin,
        attempt: Revision,
        open: OpenRecord,
    ) -> IdempotencyRecord {
        let fingerprint = match (previous, &begin.fingerprint) {
            (Some(previous), _) if !previous.fingerprint.is_empty() => previous.fingerprint.clone(),
            (_, Some(print)) => print.encode_to_vec().into(),
            (_, None) => Box::default(),
        };
        // The simulated next release, which tests upgrades, doubles the default.
        let factor = if NextChange::Rule.is_in_force(self.m.cluster_version) { 2 } else { 1 };

        let mut record = IdempotencyRecord {
            attempt,
            number: 1,
            first: self.m.stamp,
            generation: Revision(0),
            began_with_fingerprint: begin.fingerprint.is_some(),
            retention_ms: begin.retention_ms.unwrap_or(factor * RETENTION_DEFAULT_MS),
            key_retention_ms: begin.key_retention_ms,
            note: begin.note.as_str().into(),
            fingerprint,
            decided_by: None,
            state: RecordState::Open(Box::new(open)),
        };

        if let Some(previous) = previous {
            record.number = previous.number.saturating_add(1);
            record.first = previous.first;
            record.began_with_fingerprint = previous.began_with_fingerprint;
            record.retention_ms = record.retention_ms.max(previous.retention_ms);
            record.key_retention_ms = record.key_retention_ms.max(previous.key_retention_ms);
            record.decided_by.clone_from(&previous.decided_by);
        }
        record
    }

    /// The idempotency record and its open state. Fails unless the given attempt is the newest one
    /// and has not ended.
    fn attempt_of(
        &self,
        key: &ObjectKey,
        name: &str,
        attempt: u64,
    ) -> Result<(IdempotencyRecord, OpenRecord), Rejection> {
        let record = self.record(key)?;
        let record = record.as_deref();
        match record.map(|record| (record, &record.state)) {
            Some((record, RecordState::Open(open)))
                if record.attempt.0 == attempt && open.phase != AttemptPhase::Released =>
            {
                // The caller knows the attempt's token, so it has received the grant. Clear
                // `waiter`, so that a cancellation cannot undo the attempt.
                Ok((record.clone(), OpenRecord { waiter: Box::default(), ..(**open).clone() }))
            }
            _ => Err(fenced(name, attempt, record, self.m.stamp)),
        }
    }

    /// Returns the result without its body and headers if they fit neither into what the record has
    /// reserved, nor into the tier. The outcome is always stored, or the work would run again.
    fn strip_body_if_full(
        &mut self,
        record: &IdempotencyRecord,
        result: &v1::IdempotencyResult,
        tier: Tier,
    ) -> Option<v1::IdempotencyResult> {
        self.check_result_fits(record, result, tier).is_err().then(|| without_body(result))
    }

    fn check_result_fits(
        &mut self,
        record: &IdempotencyRecord,
        result: &v1::IdempotencyResult,
        tier: Tier,
    ) -> Result<(), RuleError> {
        let more = result.encoded_len().saturating_sub(record.reserved_result_bytes()) as u64;
        // Unknown outcomes may be what has filled the memory, and their results must still fit.
        let tier = if result.encoded_len() <= RESULT_RESERVED_BYTES { Tier::Growth } else { tier };
        if more == 0 || self.reclaim_for(tier, more) {
            Ok(())
        } else {
            Err(self.capacity_error(tier, more))
        }
    }

    /// Stores the result of an attempt, without its body if memory is short.
    fn finish_attempt(
        &mut self,
        key: &ObjectKey,
        name: &str,
        attempt: u64,
        outcome: Outcome,
        result: &v1::IdempotencyResult,
    ) -> Result<Retained, Rejection> {
        let encoded: Arc<[u8]> = result.encode_to_vec().into();

        // A repeated call succeeds again, even if the body was not stored or has been dropped.
        if let Some(record) = self.record(key)?
            && let RecordState::Done(done) = &record.state
            && record.attempt.0 == attempt
            && done.failed == (outcome == Outcome::Failed)
            && (done.has_result(&encoded) || done.has_result(&encoded_without_body(result)))
        {
            return Ok(Retained {
                remaining_ms: record.remaining_ms(self.m.stamp),
                lacks_body: done.stored_result().not_retained.is_some(),
            });
        }

        let record = match self.attempt_of(key, name, attempt) {
            Ok((record, _)) => record,
            Err(fenced) if outcome == Outcome::Completed => {
                self.accept_late_step(key, attempt).ok_or(fenced)?
            }
            Err(fenced) => return Err(fenced),
        };

        // A job cannot continue without the value of its step, so that may use the memory's
        // reserve.
        let tier = if is_step(key) { Tier::Request } else { Tier::Data };
        let stripped = self.strip_body_if_full(&record, result, tier);
        let lacks_body = stripped.is_some() || result.not_retained.is_some();
        let stored = stripped.map_or(encoded, |result| result.encode_to_vec().into());

        let remaining_ms = self.store_attempt_result(key, record, outcome, stored);
        Ok(Retained { remaining_ms, lacks_body })
    }

    fn store_attempt_result(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        outcome: Outcome,
        result: Arc<[u8]>,
    ) -> u64 {
        let now = self.m.stamp;
        self.wake_job_of_step(key);
        let failed = outcome == Outcome::Failed;
        let job = record.job_id().map(Box::new);
        let done = DoneRecord { at: now, failed, result, archived: None, job };
        let has_fingerprint = !record.fingerprint.is_empty();
        self.set_record(
            key,
            Some(IdempotencyRecord { state: RecordState::Done(done.clone()), ..record }),
        );
        if !has_fingerprint {
            self.reject_mismatched_waiters(key);
        }
        let waiters = self.waiting_begins(key);
        let record = self.extend_for_waiters(key, &waiters);
        self.replay_to_waiters(&waiters, &record, &done);
        record.retention_ms
    }

    /// Ends waits with a stored result. They share one reply: there may be thousands of them, and
    /// the result may be large.
    fn replay_to_waiters(
        &mut self,
        waiters: &[(WaiterNumber, Begin)],
        record: &IdempotencyRecord,
        done: &DoneRecord,
    ) {
        let Some((_, begin)) = waiters.first() else { return };
        let replay = replay(&begin.key, record, done, self.m);
        let reply = replay
            .map(|result| OpReply::from(CallReply::IdempotencyBegin(begin_reply(begin, result))));
        for (number, _) in waiters {
            self.end_wait(*number, reply.clone());
        }
    }

    /// Ends an attempt without a result. The new `phase` decides what happens to the waiters:
    ///
    /// - `Released`: the first one gets the next attempt.
    /// - `Skipped`: all learn that the work counts as done.
    /// - `Abandoned`: the first one that may repeat the work gets the next attempt.
    /// - Otherwise, or if none may repeat it, all are refused until the record is reconciled.
    fn stop_attempt(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        mut open: OpenRecord,
        phase: AttemptPhase,
    ) -> Result<(), Rejection> {
        // No attempt will repeat the step of a dead job, unless someone retries that job.
        let is_stranded = phase == AttemptPhase::Abandoned && self.is_step_of_dead_job(key, &open);
        let phase = if is_stranded { AttemptPhase::NeedsReconcile } else { phase };

        let now = self.m.stamp;
        open.phase = phase;
        open.report_at = self.report_time(key, &open).filter(|_| phase == AttemptPhase::Abandoned);
        if phase == AttemptPhase::Released {
            open.given_up = None;
            open.before = None;
            self.wake_job_of_step(key);
        }
        open.until = now.plus(record.retention_ms);
        let record = IdempotencyRecord { state: RecordState::Open(Box::new(open)), ..record };
        self.put_object(key, record.clone());

        match phase {
            AttemptPhase::Released => {
                self.grant_first_attempt(key, |_| true)?;
            }
            AttemptPhase::Skipped => {
                let waiters = self.waiting_begins(key);
                let record = self.extend_for_waiters(key, &waiters);
                for (number, begin) in waiters {
                    self.end_begin(number, &begin, Ok(record.skipped(self.m)));
                }
            }
            AttemptPhase::Abandoned => {
                let is_granted = self.grant_first_attempt(key, may_repeat)?;
                if !is_granted {
                    self.refuse_waiters(key, &record);
                }
            }
            AttemptPhase::Running | AttemptPhase::NeedsReconcile => {
                self.refuse_waiters(key, &record)
            }
        }
        Ok(())
    }

    /// Ends all waits for a record with the error that asks for a decision.
    fn refuse_waiters(&mut self, key: &ObjectKey, record: &IdempotencyRecord) {
        for (number, begin) in self.waiting_begins(key) {
            self.end_begin(number, &begin, Err(needs_reconcile(&begin.key, record, self.m.stamp)));
        }
    }

    /// Ends an attempt whose work has failed without any effect.
    fn release_attempt(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        mut open: OpenRecord,
    ) -> Result<(), Rejection> {
        // A refused retry says nothing about the attempt that timed out before it. Released work
        // would be repeated by code that does not say `RETRY`, and a step vanish with its job.
        let keeps_doubt = is_step(key) || self.m.cluster_version >= 2;
        let mut phase = AttemptPhase::Released;
        if let Some(before) = open.before.as_ref().filter(|_| keeps_doubt)
            && matches!(before.phase, AttemptPhase::Abandoned | AttemptPhase::NeedsReconcile)
        {
            phase = before.phase;
            // Without a reason, a delayed heartbeat would revive this attempt.
            open.given_up =
                Some(before.given_up.clone().unwrap_or_else(|| texts::EARLIER_ATTEMPT_DIED.into()));
            self.wake_job_of_step(key);
        }
        self.stop_attempt(key, record, open, phase)
    }

    /// Undoes an attempt that did nothing. Restores the earlier state of the record, or removes it.
    fn undo_attempt(
        &mut self,
        key: &ObjectKey,
        mut record: IdempotencyRecord,
        mut open: OpenRecord,
    ) -> Result<(), Rejection> {
        let Some(before) = open.before.take() else {
            return self.forget_attempts(key, open.corrects);
        };
        record.attempt = before.attempt;
        record.number = record.number.saturating_sub(1);
        if !before.had_fingerprint {
            record.fingerprint = Box::default();
        }
        open.waiter = Box::default();
        open.given_up = before.given_up;
        open.is_settled = before.was_settled;
        open.on_unknown = match before.phase {
            AttemptPhase::Abandoned => OnUnknown::Retry,
            AttemptPhase::Skipped => OnUnknown::Skip,
            _ => OnUnknown::Ask,
        };
        self.stop_attempt(key, record, open, before.phase)
    }

    /// Forgets a request that has left no result, which frees its key. If the request was a
    /// correction, the key reverts to `corrects`, the result that it was meant to replace. Waiters
    /// then get that result, or start the next correction.
    fn forget_attempts(
        &mut self,
        key: &ObjectKey,
        corrects: Option<Arc<IdempotencyRecord>>,
    ) -> Result<(), Rejection> {
        let now = self.m.stamp;
        self.wake_job_of_step(key);
        let first = corrects.filter(|first| first.state_at(now).is_some());
        self.set_record(key, first.as_deref().cloned());

        // The key is also free if the old result cannot be found again: it was archived, and an
        // operator has given up the record store meanwhile.
        let Some(first) = first.filter(|_| matches!(self.record(key), Ok(Some(_)))) else {
            return self.grant_first_attempt(key, |_| true).map(drop);
        };

        // Waiters that repeat the original request get its result.
        let (repeats, corrections): (Vec<_>, Vec<_>) = self
            .waiting_begins(key)
            .into_iter()
            .partition(|(_, begin)| first.fingerprint_mismatch(begin).is_none());
        let first = Arc::new(self.extend_for_waiters(key, &repeats));
        if let RecordState::Done(done) = &first.state {
            self.replay_to_waiters(&repeats, &first, done);
        }

        // The first other waiter starts a correction, unless new work is held back.
        let Some((number, begin)) = corrections.into_iter().next() else { return Ok(()) };
        if let Err(refusal) = self.m.check_new_work() {
            self.refuse_held_begins(key, &refusal);
            return Ok(());
        }
        let granted = self.grant_correction(key, &begin, first)?;
        self.end_begin(number, &begin, Ok(BeginResult::Granted(granted)));
        self.reject_mismatched_waiters(key);
        Ok(())
    }

    /// Ends an attempt whose outcome is unknown.
    fn end_unknown(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        open: OpenRecord,
    ) -> Result<(), Rejection> {
        let phase = match open.on_unknown {
            OnUnknown::Ask => AttemptPhase::NeedsReconcile,
            OnUnknown::Retry => AttemptPhase::Abandoned,
            OnUnknown::Skip if open.given_up.is_some() => AttemptPhase::NeedsReconcile,
            OnUnknown::Skip => AttemptPhase::Skipped,
        };
        self.stop_attempt(key, record, open, phase)
    }

    /// Handles the deadline of a record: its lease has expired, or its retention is over.
    fn expire_record(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        let Some(record) = self.object::<IdempotencyRecord>(key).cloned() else { return Ok(()) };
        match &record.state {
            RecordState::Open(open) if open.phase == AttemptPhase::Running => {
                let open = (**open).clone();
                self.end_unknown(key, record, open)?;
            }
            // The key is remembered for longer than its result.
            RecordState::Done(done) if record.state_at(self.m.stamp).is_some() => {
                let state = RecordState::Done(done.without_body());
                let record =
                    IdempotencyRecord { retention_ms: record.key_retention_ms, state, ..record };
                self.put_object(key, record);
            }
            RecordState::Open(open)
                if open.phase == AttemptPhase::Abandoned && self.can_be_overdue(key, open) =>
            {
                self.report_abandoned(key, record);
            }
            RecordState::Open(open) => self.forget_attempts(key, open.corrects.clone())?,
            RecordState::Done(_) => self.remove_object(key),
        }
        Ok(())
    }

    /// Handles a caller that disconnected before it got its reply. Ends its wait, or undoes the
    /// attempt that it was granted meanwhile. Returns whether there was such a wait or attempt.
    fn cancel_waiter(&mut self, key: &ObjectKey, waiter: &str) -> Result<bool, Rejection> {
        // Waits are indexed by owner, which here is the caller's `waiter` name, so this needs no
        // scan.
        let of_caller =
            self.m.waits.of_owner_in(key, &OwnerKey::new(waiter.as_bytes(), SessionId(0)));
        if let Some(number) = of_caller.first().copied()
            && let Some(begin) = self.m.waits.get(number).and_then(begin_of)
        {
            let reason = format!("the wait for `{}` has ended: its caller left", begin.key);
            let refusal = RuleError::new(RuleErrorCode::Cancelled, reason).fact("name", &begin.key);
            self.end_wait(number, Err(refusal.into()));
            return Ok(true);
        }

        // A record names its waiter only until that has used the attempt's token.
        let Some(record) = self.object::<IdempotencyRecord>(key).cloned() else { return Ok(false) };
        match &record.state {
            RecordState::Open(open) if *open.waiter == *waiter => {
                let open = (**open).clone();
                self.undo_attempt(key, record, open)?;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// The calls that wait for a record, in the order of their arrival.
    fn waiting_begins(&self, key: &ObjectKey) -> Vec<(WaiterNumber, Begin)> {
        let begins = self
            .meter
            .scan(self.m.waits.queue(key))
            .filter_map(|(number, waiter)| Some((number, begin_of(waiter)?)));
        begins.map(|(number, begin)| (number, begin.clone())).collect()
    }

    fn end_begin(
        &mut self,
        number: WaiterNumber,
        begin: &Begin,
        result: Result<BeginResult, Rejection>,
    ) {
        self.end_wait(
            number,
            result.map(|result| CallReply::IdempotencyBegin(begin_reply(begin, result)).into()),
        );
    }

    /// Grants the next attempt to the first waiter that `may` accepts. The other waiters continue
    /// to wait.
    fn grant_first_attempt(
        &mut self,
        key: &ObjectKey,
        may: fn(&Begin) -> bool,
    ) -> Result<bool, Rejection> {
        let first = self
            .m
            .waits
            .queue(key)
            .filter_map(|(number, waiter)| Some((number, begin_of(waiter)?)))
            .find(|(_, begin)| may(begin));
        let Some((number, begin)) = first else { return Ok(false) };
        let begin = begin.clone();

        if let Err(refusal) = self.m.check_new_work() {
            self.refuse_held_begins(key, &refusal);
            return Ok(false);
        }

        let lacked_fingerprint = self
            .object::<IdempotencyRecord>(key)
            .is_none_or(|record| record.fingerprint.is_empty());
        let granted = self.grant_attempt(key, &begin)?;
        self.end_begin(number, &begin, Ok(BeginResult::Granted(granted)));

        // The other waiters could not be compared with the record before.
        if lacked_fingerprint && begin.fingerprint.is_some() {
            self.reject_mismatched_waiters(key);
        }
        Ok(true)
    }

    /// Ends the waits for a key that has become free while the cluster holds work back. This reply
    /// is not stored under their request ids, so the calls can be repeated.
    fn refuse_held_begins(&mut self, key: &ObjectKey, refusal: &RuleError) {
        for (number, begin) in self.waiting_begins(key) {
            self.end_begin(number, &begin, Err(refusal.clone().into()));
        }
    }

    /// Ends the waits of callers whose fingerprint does not match the record's. Call this when the
    /// record gets a fingerprint, or is finished without one.
    fn reject_mismatched_waiters(&mut self, key: &ObjectKey) {
        for (number, begin) in self.waiting_begins(key) {
            let record = self.object::<IdempotencyRecord>(key);
            if let Some(refusal) = record.and_then(|record| record.fingerprint_mismatch(&begin)) {
                self.end_begin(number, &begin, Err(refusal));
            }
        }
    }
}

fn begin_reply(begin: &Begin, result: BeginResult) -> v1::IdempotencyBeginReply {
    let warning = if is_predictable(&begin.key) { texts::PREDICTABLE_KEY } else { "" };
    v1::IdempotencyBeginReply {
        result: Some(result),
        warning: warning.to_owned(),
        ..Default::default()
    }
}

/// Whether another client may use this key by accident. Estimates the key's entropy from its length
/// and its number of distinct characters. Less than 64 bits is too little.
fn is_predictable(key: &str) -> bool {
    let mut seen = [false; 256];
    key.bytes().for_each(|b| seen[usize::from(b)] = true);
    let kinds = seen.iter().filter(|seen| **seen).count() as u64;
    kinds.checked_pow(key.len() as u32).is_some()
}

/// Replays the stored result. If it was not retained, returns an error, because the work must not
/// run again.
///
/// An *archived* record has moved to a file, which rules never read. Memory then has little more
/// than its status, and whether the file has the result's body.
fn replay(
    key: &str,
    record: &IdempotencyRecord,
    done: &DoneRecord,
    machine: &Machine,
) -> Result<BeginResult, Rejection> {
    let now = machine.stamp;
    let mut result = done.stored_result();
    if let Some(lost) = &result.not_retained {
        let refuse = |reason: String| {
            let refusal = RuleError::new(RuleErrorCode::ResultNotRetained, reason)
                .fact("status", result.status);
            record.add_details(refusal.fact("failed", done.failed), key, now)
        };
        // The size and the digest of an archived result are not in memory.
        if done.archived.is_some() {
            return Err(refuse(format!("`{key}` has run; its result is not kept")).into());
        }

        let refusal = refuse(format!(
            "{} has run; its result of {} bytes is not kept",
            record.title(key),
            lost.size
        ));
        let sha256: String = lost.sha256.iter().map(|b| format!("{b:02x}")).collect();
        return Err(refusal.fact("size", lost.size).fact("sha256", sha256).into());
    }

    // For an archived record, `result()` adds a reference to the file. The member replaces that
    // with the real result before it sends the reply.
    if done.archived.is_some() {
        result = done.result();
    }
    Ok(BeginResult::Replay(v1::IdempotencyReplay {
        result: Some(result),
        failed: done.failed,
        finished_ms: machine.ms_ago(done.at),
        ..record.replayed(machine)
    }))
}

pub(super) fn running(key: &str, record: &IdempotencyRecord, now: LogTime) -> Rejection {
    let reason = format!("attempt {} of {} is running", record.number, record.title(key));
    let refusal = record.add_details(RuleError::new(RuleErrorCode::InFlight, reason), key, now);
    refusal.retry_after(record.in_flight(now).retry_after_ms).into()
}

fn needs_reconcile(key: &str, record: &IdempotencyRecord, now: LogTime) -> Rejection {
    let cause = record
        .unknown_reason()
        .map_or("died or lost contact,".to_owned(), |reason| format!("failed ({reason}),"));
    let doubt = if record.has_other_reasons() {
        "it or an earlier attempt, which ended differently, may have done the work"
    } else {
        "may have done its work"
    };
    let message = format!(
        "attempt {} of {} {cause} and {doubt}: check whether it did, then decide with reconcile",
        record.number,
        record.title(key)
    );
    let mut refusal =
        record.add_details(RuleError::new(RuleErrorCode::NeedsReconcile, message), key, now);
    if let Some(reason) = record.unknown_reason() {
        refusal = refusal.fact("reason", reason);
    }
    refusal.into()
}

fn fenced(
    key: &str,
    presented: u64,
    record: Option<&IdempotencyRecord>,
    now: LogTime,
) -> Rejection {
    let refuse = |reason| {
        RuleError::new(RuleErrorCode::Fenced, reason).fact("name", key).fact("presented", presented)
    };
    let Some(record) = record else {
        let reason = format!("attempt {presented} of `{key}` is over: the key has no record");
        return refuse(reason).fact("newest", 0).fact("state", "absent").into();
    };

    let newest = record.attempt;
    let state = record.state_at(now).unwrap_or("absent");
    let reason = if newest.0 == presented {
        format!("attempt {presented} of `{key}` is over: it is {state}")
    } else {
        format!("attempt {presented} of `{key}` was replaced: attempt {newest} is {state}")
    };
    refuse(reason)
        .fact("newest", newest)
        .fact("attempt_no", record.number)
        .fact("state", state)
        .into()
}

impl Machine {
    /// A record that has not expired, unless only the record store has it.
    pub fn idempotency_record(
        &self,
        ns: NamespaceId,
        name: &RecordName,
    ) -> Option<Cow<'_, IdempotencyRecord>> {
        self.live_record(ns, name, &[]).unwrap_or_default()
    }

    pub(super) fn live_record(
        &self,
        ns: NamespaceId,
        name: &RecordName,
        lookups: &[StoreLookup],
    ) -> Result<Option<Cow<'_, IdempotencyRecord>>, RuleError> {
        let record =
            self.record(&ObjectKey::of::<IdempotencyRecord>(ns, &name.object_name()), lookups)?;
        Ok(record.filter(|record| {
            record.state_at(self.stamp).is_some() && !is_work_key(name.scope.as_bytes())
        }))
    }

    /// Refuses if the work is done, is running, or may have been done.
    pub(crate) fn check_not_done(&self, txn: &Txn, name: &RecordName) -> Result<(), Rejection> {
        let key = &name.key;
        let now = self.stamp;
        match self.live_record(txn.namespace, name, &txn.lookups)? {
            Some(record) if record.is_claimed(now) => {
                let reason = format!("`{key}` is {}", record.state_at(now).unwrap_or_default());
                Err(record
                    .add_details(RuleError::new(RuleErrorCode::Conflict, reason), key, now)
                    .into())
            }
            _ => Ok(()),
        }
    }

    /// A record as callers see it, without its result.
    pub(super) fn record_message(
        &self,
        key: &ObjectKey,
        record: &IdempotencyRecord,
    ) -> v1::IdempotencyRecord {
        let name = String::from_utf8_lossy(key.name());
        let (scope, name) = name.split_once('\0').unwrap_or(("", &name));
        let mut message = record.to_message(scope, name, self.stamp);
        message.first_seen_ms = self.ms_ago(record.first);
        let since_ms = self.with_outages(message.since_ms);
        if record.phase().is_some() {
            // A restore may have lost a later attempt.
            message.since_ms =
                message.since_ms.min(self.stamp.0.saturating_sub(self.recovery.began.0));

            // A remembered reply can contain this message, and version 1 must keep its bytes.
            let has_outages = since_ms > message.since_ms && !self.outages.is_empty();
            message.downtime_ms = has_outages.then_some(since_ms - message.since_ms);
        } else {
            message.since_ms = since_ms;
        }
        match record.archived() {
            Some(_) => v1::IdempotencyRecord { fingerprint: None, ..message },
            None => v1::IdempotencyRecord { effect_key: record.effect_key(key, self), ..message },
        }
    }

    /// Refuses unless this is the newest attempt of the record and nothing has ended it.
    pub(crate) fn check_newest_attempt(
        &self,
        txn: &Txn,
        name: &RecordName,
        attempt: Revision,
    ) -> Result<(), Rejection> {
        let record = self.live_record(txn.namespace, name, &txn.lookups)?;
        let record = record.as_deref();
        match record {
            Some(r)
                if r.attempt == attempt
                    && !matches!(r.phase(), None | Some(AttemptPhase::Released)) =>
            {
                Ok(())
            }
            _ => Err(fenced(&name.key, attempt.0, record, self.stamp)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_in_any_order() {
        for (key, expected) in [
            ("user=42,type=welcome", "type=welcome,user=42"),
            ("b = 2, a=1", "a=1,b = 2"),
            ("order-42", "order-42"),
            ("b,a=1", "b,a=1"),
            ("YWJjZA==", "YWJjZA=="),
        ] {
            let mut sorted = key.to_owned();
            sort_fields(&mut sorted);
            assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn predictable_keys_get_a_warning() {
        for regular in ["1", "order-1", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"] {
            assert!(is_predictable(regular), "{regular}");
        }
        assert!(!is_predictable("9b2f1c3a-5d1e-4b6f-8a44-2f3e9c7d0b11"));
    }

    #[test]
    fn a_large_body_is_replaced_by_its_size_and_digest() {
        let body = "x".repeat(BODY_BYTES + 1);
        let mut as_text = v1::IdempotencyResult { body: body.clone(), ..Default::default() };
        let mut as_bytes =
            v1::IdempotencyResult { body_bytes: body.clone().into(), ..Default::default() };
        for result in [&mut as_text, &mut as_bytes] {
            normalize_result("result", result).unwrap();
            assert!(check_result("result", result).is_ok());
        }
        assert_eq!(as_text, as_bytes);
        let lost = as_text.not_retained.unwrap();
        assert_eq!((lost.size, &lost.sha256[..]), (262_145, &Sha256::digest(body.as_bytes())[..]));
        let mut kept = v1::IdempotencyResult {
            body_bytes: "x".repeat(BODY_BYTES).into(),
            ..Default::default()
        };
        normalize_result("result", &mut kept).unwrap();
        assert_eq!((kept.body.len(), kept.not_retained), (BODY_BYTES, None));
    }
}
