//! What an idempotency record says at a given time, and how it appears in messages.

use prost::Message;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1::{self, OnUnknown};
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;

use super::checks::encoded_without_body;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::texts;
use crate::rules::queues::steps::step_name;
use crate::state::Machine;
use crate::tables::record_index::{fingerprint_hash, split_name};
use crate::tables::schema::{
    AttemptPhase, DoneRecord, EarlierAttempts, IdempotencyRecord, ObjectKey, OpenRecord,
    PreviousAttempt, RecordState, Tracked,
};
use crate::types::*;

/// How much of a fingerprint's digest is part of the effect key.
const EFFECT_DIGEST_BYTES: usize = 32;
/// The bounds of the retry delay that is suggested to a caller.
const RETRY_MIN_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 5_000;

impl IdempotencyRecord {
    pub(crate) fn fingerprint(&self) -> Option<v1::Fingerprint> {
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

    /// Makes this the record of a first attempt of `begin`, with the effect key that it had.
    pub(in crate::rules) fn set_first_request(&mut self, begin: &Begin) {
        self.began_with_fingerprint = begin.fingerprint.is_some();
        self.fingerprint = begin.fingerprint.iter().flat_map(Message::encode_to_vec).collect();
        self.note = begin.note.as_str().into();
    }

    /// Whether the work is done, is running, or may have been done.
    pub(crate) fn is_claimed(&self, now: LogTime) -> bool {
        !matches!(self.state_at(now), None | Some("abandoned" | "released"))
    }

    /// The reply for work that counts as done although its outcome is unknown.
    pub(super) fn skipped(&self, machine: &Machine) -> BeginResult {
        let since = if let RecordState::Open(open) = &self.state { open.began } else { self.first };
        BeginResult::Replay(v1::IdempotencyReplay {
            result: Some(v1::IdempotencyResult::default()),
            finished_ms: machine.ms_ago(since),
            unconfirmed: true,
            ..self.replayed(machine)
        })
    }

    pub(super) fn replayed(&self, machine: &Machine) -> v1::IdempotencyReplay {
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
    pub(super) fn remembered_until(&self, now: LogTime) -> LogTime {
        now.plus(self.retention_ms.max(self.key_retention_ms))
    }

    /// The effect key: the idempotency key to pass to external systems. It is the same for all
    /// attempts.
    pub(crate) fn effect_key(&self, key: &ObjectKey, machine: &Machine) -> String {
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
    pub(super) fn extended(&self, begin: &Begin) -> Option<Self> {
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
    pub(crate) fn with_retention(&self, retention_ms: u64) -> Self {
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
    pub(crate) fn without_retry(mut self) -> Self {
        let RecordState::Open(open) = &mut self.state else { return self };
        if open.on_unknown == OnUnknown::Retry {
            open.on_unknown = OnUnknown::Ask;
            open.has_refused_retry = false;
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
    pub(super) fn unknown_reason(&self) -> Option<&str> {
        let RecordState::Open(open) = &self.state else { return None };
        open.given_up
            .as_deref()
            .map(|reason| if reason.is_empty() { texts::NO_REASON } else { reason })
    }

    pub(super) fn phase(&self) -> Option<AttemptPhase> {
        match &self.state {
            RecordState::Open(open) => Some(open.phase),
            RecordState::Done(_) => None,
        }
    }

    /// The error for a caller whose request may differ from the recorded one, according to their
    /// fingerprints. A caller without a fingerprint is not checked.
    pub(super) fn fingerprint_mismatch(&self, begin: &Begin) -> Option<Rejection> {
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
        // An operator has marked the key as done, without knowing its request.
        if stored.algorithm == texts::ANY_REQUEST && self.is_digest(&stored, b"") {
            return None;
        }

        let algorithm = &stored.algorithm;
        if print.algorithm != *algorithm {
            let how =
                format!("with a `{algorithm}` fingerprint, which cannot be compared with yours");
            return mismatch(algorithm, &how);
        }

        if self.is_digest(&stored, &print.digest) {
            return None;
        }
        mismatch(algorithm, "for another request")
    }

    pub(in crate::rules) fn has_digest(&self, digest: &[u8]) -> bool {
        self.fingerprint().is_some_and(|stored| self.is_digest(&stored, digest))
    }

    /// An archived record keeps only a hash of the digest in memory.
    fn is_digest(&self, stored: &v1::Fingerprint, digest: &[u8]) -> bool {
        match self.archived() {
            Some(_) => fingerprint_hash(digest) == *stored.digest,
            None => *digest == stored.digest,
        }
    }

    /// The original record and result, if `begin` repeats the original request while a different
    /// request (a correction) is replacing its result.
    pub(super) fn corrected(&self, begin: &Begin, now: LogTime) -> Option<(&Self, &DoneRecord)> {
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
    pub(super) fn is_replaceable(&self) -> bool {
        matches!(&self.state, RecordState::Done(done) if done.stored_result().replaceable)
    }

    /// Whether any attempt so far may have done the work.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        let RecordState::Open(open) = &self.state else { return false };
        open.phase != AttemptPhase::Released || open.follows_unknown
    }

    /// The attempts so far that may have done the work, as the next attempt remembers them.
    pub(super) fn undecided_attempts(&self) -> Option<Box<EarlierAttempts>> {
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
    pub(super) fn has_other_reasons(&self) -> bool {
        let newest = self.unknown_reason().unwrap_or_default();
        let differs = |earlier: v1::EarlierAttempts| earlier.reasons.iter().any(|it| it != newest);
        self.earlier_message().is_some_and(differs)
    }

    /// What the next attempt must remember of this one, to restore it if nothing runs.
    pub(super) fn as_previous_attempt(&self) -> Option<PreviousAttempt> {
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

    pub(super) fn in_flight(&self, now: LogTime) -> v1::IdempotencyInFlight {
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
    pub(super) fn to_message(&self, scope: &str, key: &str, now: LogTime) -> v1::IdempotencyRecord {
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
    pub(super) fn add_details(&self, refusal: RuleError, key: &str, now: LogTime) -> RuleError {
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
    pub(crate) fn without_body(&self) -> Self {
        Self { result: encoded_without_body(&self.stored_result()), ..self.clone() }
    }
}
