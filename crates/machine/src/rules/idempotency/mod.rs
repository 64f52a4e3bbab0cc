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
//! that nothing ran. If no retry comes, `overdue.rs` reports the attempt. `retry_period.rs` says
//! when a retry comes too late.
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

mod attempts;
mod calls;
mod checks;
mod deletion;
mod marks;
mod owners;
mod record;
mod replies;
mod retry_period;
mod revival;
mod undecided;
mod waiters;

use std::borrow::Cow;

use tenure_wire::tenure::v1;

use self::checks::sort_fields;
use self::replies::fenced;
use crate::entry::command::{RecordName, Txn};
use crate::entry::record_store::StoreLookup;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::rules::work_keys::is_work_key;
use crate::state::Machine;
use crate::tables::schema::{AttemptPhase, IdempotencyRecord, ObjectKey};
use crate::types::*;

pub(super) use self::marks::{check_marked_name, marked_name};
pub(crate) use self::replies::running;

/// The largest body that is stored.
const BODY_BYTES: usize = 256 << 10;
const HEADER_BYTES: usize = 64 << 10;
const NOTE_BYTES: usize = 256;
/// The allowed retention of a record: from a minute to a hundred years.
pub(super) const RETENTION_MS: std::ops::RangeInclusive<u64> =
    60 * 1_000..=36_525 * 24 * 60 * 60 * 1_000;
pub(super) const RETENTION_DEFAULT_MS: u64 = 30 * 24 * 60 * 60 * 1_000;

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
        message.retry_over = self.is_retry_over(record).then_some(true);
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
