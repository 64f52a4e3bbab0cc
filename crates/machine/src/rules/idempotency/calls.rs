//! The calls for idempotency keys.

use std::borrow::Cow;
use std::sync::Arc;

use prost::Message;
use tenure_wire::tenure::v1::{self, OnUnknown};
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;
use v1::idempotency_fail_request::How;
use v1::idempotency_reconcile_request::Decision;

use super::attempts::Outcome;
use super::checks::{
    check_attempt, check_fingerprint, check_lease, check_name, check_note, check_on_unknown,
    check_result, check_retention, normalize_failure, normalize_result, sort_fields,
};
use super::replies::{begin_reply, fenced, needs_reconcile, refuse_repeat, replay, running};
use super::retry_period::check_retry_period;
use super::revival::REPORT_WAIT_MS;
use super::{BODY_BYTES, HEADER_BYTES, NOTE_BYTES, RETENTION_MS, object_name};
use crate::commit::Commit;
use crate::entry::calls::Call;
use crate::entry::command::{RecordName, ServerInput};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, check_token, ensure};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::steps::{
    check_ordinary_scope, check_step, lacks_value, mark_missing_value,
};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::reasons::remove_url_secrets;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    AttemptPhase, IdempotencyRecord, ObjectKey, OpenRecord, RESULT_RESERVED_BYTES, RecordState,
    is_step,
};
use crate::tables::waits::Waiter;
use crate::types::*;

/// The longest wait. A caller that has waited longer has usually disconnected.
const WAIT_MS: u64 = 24 * 60 * 60 * 1_000;

impl Rule for Begin {
    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::StepChanges.clear_unless_in(cluster_version, &mut self.inserted);
        Feature::OverdueRetries.clear_unless_in(cluster_version, &mut self.webhook);
        Feature::StepsUnderLocks.clear_unless_in(cluster_version, &mut self.under_lock);
        Feature::RetryPeriod.clear_unless_in(cluster_version, &mut self.retry_for_ms);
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
        check_retry_period(self)?;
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
        if !self.job_id.is_empty() {
            let step = commit.add_step(self)?;
            return run_begin(&step, commit);
        }

        let reply = run_begin(self, commit)?;
        commit.note_record_of_job(self);
        Ok(reply)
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

    if let Some(replay) = commit.replay_of_marked_webhook(begin) {
        return Ok(begin_reply(begin, BeginResult::Replay(replay)));
    }

    // Another owner's request leaves an unknown outcome as it is. It may wait for a running
    // attempt, which can still free the key.
    let key = commit.idempotency_key(&begin.scope, &begin.key)?;
    if let Some(record) = commit.object::<IdempotencyRecord>(&key)
        && record.phase() != Some(AttemptPhase::Running)
        && record.fingerprint_mismatch(begin).is_none()
    {
        commit.m.check_owner(record, begin)?;
    }

    // The caller's settings may lengthen the retention, or make an unknown outcome need a decision.
    // If the call is alone in its transaction, both changes stay even if it is refused below.
    commit.check_once_of_job(&key, begin)?;
    commit.admit_child_record(&key, begin)?;
    let is_extended = commit.extend_retention(&key, begin);
    let is_escalated =
        commit.escalate_unknown(&key, begin) || commit.report_missed_period(&key, begin);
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
        AttemptPhase::NeedsReconcile => Err(refuse_repeat(begin, &record, commit.m)),
        AttemptPhase::Abandoned if !commit.m.may_repeat(&record, begin) => {
            Err(refuse_repeat(begin, &record, commit.m))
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

        commit.check_once_of_job(&key, &begin)?;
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
        commit.note_record_of_job(&begin);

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
            _ => Err(needs_reconcile(key, record, now, None)),
        },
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

        let revival = commit.m.check_revival(&self.key, &record, &open);

        // The heartbeat revives an attempt whose lease has expired, because no newer attempt has
        // replaced it. That reserves the memory for its result again.
        let reserve = RESULT_RESERVED_BYTES as u64;
        if open.phase != AttemptPhase::Running && !commit.reclaim_for(Tier::Delivery, reserve) {
            return Err(commit.capacity_error(Tier::Delivery, reserve).into());
        }

        let owner = open.job.as_ref().map(|owner| owner.id);
        open.phase = AttemptPhase::Running;
        open.has_refused_retry = false;
        open.lease_ms = self.attempt_ttl_ms.unwrap_or(open.lease_ms);
        if let Some(Ok(policy)) = self.on_unknown.map(OnUnknown::try_from) {
            open.on_unknown = policy;
        }
        let kept_ms = if revival.is_ok() { open.lease_ms } else { REPORT_WAIT_MS };
        open.until = commit.m.stamp.plus(kept_ms);

        let attempt_ttl_ms = open.lease_ms;
        commit.put_object(
            &key,
            IdempotencyRecord { state: RecordState::Open(Box::new(open)), ..record },
        );
        if let Some(job) = owner {
            commit.postpone_cleanup_of(job);
        }

        commit.keeps_changes = revival.is_err() && commit.alone;
        revival?;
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
            normalize_failure("final", result)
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
        if !matches!(self.how, Some(How::Unknown(_))) {
            commit.note_no_effect_of_job(&key, self.attempt);
        }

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
            Some(Decision::Fail(result)) => normalize_failure("fail", result),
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
    pub(crate) fn record_message(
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
