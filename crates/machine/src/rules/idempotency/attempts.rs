//! How the attempts of an idempotency record begin, end and expire.

use std::sync::Arc;

use prost::Message;
use tenure_wire::tenure::v1::{self, OnUnknown};
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;

use super::checks::{encoded_without_body, without_body};
use super::replies::fenced;
use super::{RETENTION_DEFAULT_MS, object_name};
use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::RuleError;
use crate::entry::texts;
use crate::release::{Feature, NextChange};
use crate::state::Machine;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    AttemptPhase, DoneRecord, EarlierAttempts, IdempotencyRecord, ObjectKey, OpenRecord,
    RESULT_RESERVED_BYTES, RecordState, RecordTombstone, Stored, Tracked, is_step,
};
use crate::types::*;

const LEASE_DEFAULT_MS: u64 = 60_000;

/// How the work has ended for good.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Outcome {
    Completed,
    Failed,
}

/// What has been stored of a result, and for how long.
pub(super) struct Retained {
    pub(super) remaining_ms: u64,
    pub(super) lacks_body: bool,
}

impl Commit<'_> {
    pub(crate) fn idempotency_record_due(&mut self, key: &ObjectKey) {
        // Expiry should not fail, because it runs in its own commit, which has issued no token yet.
        if self.expire_record(key).is_err() {
            self.remove_object(key);
        }
    }

    /// The object key of a record. If the record's deadline has passed, handles the expiry first.
    pub(crate) fn idempotency_key(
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
    pub(super) fn admit_child_record(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
    ) -> Result<(), RuleError> {
        if begin.parent_job.is_empty() || !self.m.has(Feature::ChildKeys) {
            return Ok(());
        }

        let finished = self.record(key)?.filter(|record| record.phase().is_none());
        let first = finished.map(|record| record.attempt);
        let retention_ms = begin.retention_ms.unwrap_or(RETENTION_DEFAULT_MS);
        let retention_ms = retention_ms.max(begin.key_retention_ms);
        self.admit_child(&begin.parent_job, &begin.key, retention_ms, first)
    }

    /// Lets the job whose handler has sent `begin` remember the record: see
    /// `queues/used_records.rs`.
    pub(super) fn note_record_of_job(&mut self, begin: &Begin) {
        let Some(job) = JobId::parse(&begin.parent_job) else { return };
        let key = self.object_key::<IdempotencyRecord>(&object_name(&begin.scope, &begin.key));
        let Ok(Some(record)) = self.record(&key) else { return };

        let kept_until = match &record.state {
            RecordState::Done(done) if done.failed => return,
            RecordState::Done(done) => record.remembered_until(done.at),
            RecordState::Open(_) => record.remembered_until(self.m.stamp),
        };
        self.add_used_record(job, kept_until);
    }

    /// Takes that back, because the worker of this attempt reports that it has had no effect. Only
    /// the report that ends the attempt counts.
    pub(super) fn note_no_effect_of_job(&mut self, key: &ObjectKey, attempt: u64) {
        let Some(record) = self.object::<IdempotencyRecord>(key) else { return };
        if let RecordState::Open(open) = &record.state
            && record.attempt.0 == attempt
            && open.phase == AttemptPhase::Running
            && let Some(job) = open.parent
        {
            self.remove_used_record(job);
        }
    }

    /// Extends an idempotency record's retention if `begin` asks for a longer one. Returns whether
    /// it was extended.
    pub(super) fn extend_retention(&mut self, key: &ObjectKey, begin: &Begin) -> bool {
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
    pub(super) fn escalate_unknown(&mut self, key: &ObjectKey, begin: &Begin) -> bool {
        let is_step = !begin.job_id.is_empty();
        if !is_step && !begin.has_settle {
            return false;
        }

        let Some(record) = self.object::<IdempotencyRecord>(key) else { return false };
        let RecordState::Open(open) = &record.state else { return false };
        let retries = begin.on_unknown() == OnUnknown::Retry;
        let has_lost_policy = match open.phase {
            AttemptPhase::Abandoned => !retries,
            AttemptPhase::NeedsReconcile => self.is_overdue(key, open) && !retries,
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
            has_refused_retry: false,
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
    pub(super) fn skip_step(
        &mut self,
        key: &ObjectKey,
        mut step: IdempotencyRecord,
    ) -> Result<BeginResult, Rejection> {
        step.attempt = self.issue_token(key)?;
        let reply = step.skipped(self.m);
        self.put_object(key, step);
        Ok(reply)
    }

    /// Starts the next attempt.
    pub(super) fn grant_attempt(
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
    pub(super) fn grant_correction(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
        first: Arc<IdempotencyRecord>,
    ) -> Result<v1::IdempotencyGranted, Rejection> {
        // A refused begin may keep its changes, and must not erase the first result.
        self.check_new_attempt(begin)?;
        self.remove_object(key);
        self.start_attempt(key, begin, Some(first))
    }

    /// Stores a result as an attempt that starts and ends in this commit.
    pub(super) fn store_finished(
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
    pub(super) fn charge_archived_result(&self, record: &IdempotencyRecord) {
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
        self.check_new_attempt(begin)?;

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
            parent: JobId::parse(&begin.parent_job).filter(|_| self.m.has(Feature::OverdueRetries)),
            is_webhook: begin.webhook,
            retry_period: self.m.next_retry_period(previous, begin),
            has_refused_retry: false,
            is_droppable: false,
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
            if self.m.keeps_note(previous) {
                record.note.clone_from(&previous.note);
            }
        }
        record
    }

    /// The idempotency record and its open state. Fails unless the given attempt is the newest one
    /// and has not ended.
    pub(super) fn attempt_of(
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

    pub(super) fn check_result_fits(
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
    pub(super) fn finish_attempt(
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

    pub(super) fn store_attempt_result(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        outcome: Outcome,
        result: Arc<[u8]>,
    ) -> u64 {
        let now = self.m.stamp;
        self.wake_job_of_record(key);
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

    /// Ends an attempt without a result. The new `phase` decides what happens to the waiters:
    ///
    /// - `Released`: the first one gets the next attempt.
    /// - `Skipped`: all learn that the work counts as done.
    /// - `Abandoned`: the first one that may repeat the work gets the next attempt.
    /// - Otherwise, or if none may repeat it, all are refused until the record is reconciled.
    pub(super) fn stop_attempt(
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
        open.has_refused_retry = false;
        open.is_droppable =
            phase == AttemptPhase::Released && self.m.has(Feature::DroppableReleases);
        open.report_at = self.report_time(key, &open).filter(|_| phase == AttemptPhase::Abandoned);
        if phase == AttemptPhase::Released {
            open.given_up = None;
            open.before = None;
            self.wake_job_of_record(key);
        }
        open.until = now.plus(record.retention_ms);
        let record = IdempotencyRecord { state: RecordState::Open(Box::new(open)), ..record };
        self.put_object(key, record.clone());

        match phase {
            AttemptPhase::Released => {
                self.grant_first_attempt(key, |_, _| true)?;
            }
            AttemptPhase::Skipped => {
                let waiters = self.waiting_begins(key);
                let record = self.extend_for_waiters(key, &waiters);
                for (number, begin) in waiters {
                    self.end_begin(number, &begin, Ok(record.skipped(self.m)));
                }
            }
            AttemptPhase::Abandoned => {
                let may_repeat = |m: &Machine, begin: &Begin| m.may_repeat(&record, begin);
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

    /// Ends an attempt whose work has failed without any effect.
    pub(super) fn release_attempt(
        &mut self,
        key: &ObjectKey,
        record: IdempotencyRecord,
        mut open: OpenRecord,
    ) -> Result<(), Rejection> {
        // A refused retry says nothing about the attempt that timed out before it. Released work
        // would be repeated by code that does not say `RETRY`, and a step vanish with its job.
        let keeps_doubt = is_step(key) || self.m.has(Feature::DoubtOutlastsErrors);
        let mut phase = AttemptPhase::Released;
        if let Some(before) = open.before.as_ref().filter(|_| keeps_doubt)
            && matches!(before.phase, AttemptPhase::Abandoned | AttemptPhase::NeedsReconcile)
        {
            phase = before.phase;
            // Without a reason, a delayed heartbeat would revive this attempt.
            open.given_up =
                Some(before.given_up.clone().unwrap_or_else(|| texts::EARLIER_ATTEMPT_DIED.into()));
            self.wake_job_of_record(key);
        }
        self.stop_attempt(key, record, open, phase)
    }

    /// Undoes an attempt that did nothing. Restores the earlier state of the record, or removes it.
    pub(super) fn undo_attempt(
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
        self.wake_job_of_record(key);
        let first = corrects.filter(|first| first.state_at(now).is_some());
        self.set_record(key, first.as_deref().cloned());

        // The key is also free if the old result cannot be found again: it was archived, and an
        // operator has given up the record store meanwhile.
        let Some(first) = first.filter(|_| matches!(self.record(key), Ok(Some(_)))) else {
            return self.grant_first_attempt(key, |_, _| true).map(drop);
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
    pub(super) fn end_unknown(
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
}
