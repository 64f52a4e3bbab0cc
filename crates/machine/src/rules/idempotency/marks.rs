//! Keys that an operator has marked as done, because their work has run in a lost period.
//!
//! A mark is a finished record without a result, whose fingerprint matches every request.
//!
//! The scope of a request contains its caller and its path, or even a hash of its content, which no
//! operator knows. So the marks of requests have one scope for each service, and no attempt is
//! granted for their keys in any scope of that service.
//! A scope that is too long is replaced by its hash, so the marks of every service apply to it.

use std::ops::Bound;

use prost::Message as _;
use tenure_wire::tenure::v1::{self, IdempotencyBeginRequest as Begin};

use super::attempts::Outcome;
use super::checks::check_name;
use super::object_name;
use super::replies::replay;
use crate::commit::Commit;
use crate::entry::command::RecordName;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, text};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::marks::Marked;
use crate::rules::queues::steps::check_ordinary_scope;
use crate::tables::record_index::split_name;
use crate::tables::schema::{DoneRecord, IdempotencyRecord, MARKED_REQUESTS_PREFIX, RecordState};
use crate::types::Revision;

/// The word before the name of a gate, in its scopes.
const GATE_PREFIX: &str = "gate ";
const HASH_PREFIX: &str = "sha256:";

fn scope_of_marks(service: &str) -> String {
    format!("{MARKED_REQUESTS_PREFIX}{service}")
}

/// The record that marks one of the call's keys.
pub(in crate::rules) fn marked_name(mark: &v1::BackupMarkDoneRequest, key: &str) -> RecordName {
    match &*mark.service {
        "" => RecordName::sorted(&mark.scope, key),
        service => RecordName::sorted(&scope_of_marks(service), key),
    }
}

pub(in crate::rules) fn check_marked_name(name: &RecordName) -> Result<(), RuleError> {
    check_name(&name.scope, &name.key)?;
    check_ordinary_scope(&name.scope)
}

impl Commit<'_> {
    pub(in crate::rules) fn mark_record(
        &mut self,
        name: &RecordName,
        retention_ms: u64,
    ) -> Result<Marked, Rejection> {
        let key = self.idempotency_key(&name.scope, &name.key)?;
        let known = self.record(&key)?.filter(|record| record.state_at(self.m.stamp).is_some());
        let (mut record, marked) = match known {
            Some(record) if record.phase().is_none() => return Ok(Marked::Ended),
            Some(record) => (record.into_owned(), Marked::Unfinished),
            None => (self.new_mark(retention_ms), Marked::Added),
        };

        // The lost attempt may have had another request than the backup's.
        let any = v1::Fingerprint { algorithm: texts::ANY_REQUEST.into(), ..Default::default() };
        record.fingerprint = any.encode_to_vec().into();
        record.note = texts::MARKED_DONE.into();
        record.decided_by = Some(self.txn.principal.clone());

        let result =
            v1::IdempotencyResult { not_retained: Some(Default::default()), ..Default::default() };
        self.store_attempt_result(&key, record, Outcome::Completed, result.encode_to_vec().into());
        Ok(marked)
    }

    fn new_mark(&self, retention_ms: u64) -> IdempotencyRecord {
        let at = self.m.stamp;
        let done = DoneRecord { at, failed: false, result: [].into(), archived: None, job: None };
        IdempotencyRecord {
            attempt: self.at,
            number: 1,
            first: at,
            generation: Revision(0),
            began_with_fingerprint: false,
            retention_ms,
            key_retention_ms: 0,
            note: Box::default(),
            fingerprint: Box::default(),
            decided_by: None,
            state: RecordState::Done(done),
        }
    }

    /// Refuses an attempt during a hold, and one for a request that is marked as done.
    pub(super) fn check_new_attempt(&self, begin: &Begin) -> Result<(), Rejection> {
        self.m.check_new_work()?;
        match self.mark_of_request(begin).map(|mark| (mark, &mark.state)) {
            Some((mark, RecordState::Done(done))) => {
                replay(&begin.key, mark, done, self.m).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// The success with which a marked webhook is answered. Its provider would repeat it for days
    /// after an error, and needs no response.
    pub(super) fn replay_of_marked_webhook(&self, begin: &Begin) -> Option<v1::IdempotencyReplay> {
        let mark = begin.webhook.then(|| self.mark_of_request(begin))??;
        let result = v1::IdempotencyResult { status: 200, ..Default::default() };
        Some(v1::IdempotencyReplay { result: Some(result), ..mark.replayed(self.m) })
    }

    fn mark_of_request(&self, begin: &Begin) -> Option<&IdempotencyRecord> {
        if !self.m.has(Feature::LostPeriods) {
            return None;
        }
        let mark_in = |scope: &str| {
            let key = self.object_key::<IdempotencyRecord>(&object_name(scope, &begin.key));
            self.object::<IdempotencyRecord>(&key).filter(|it| it.state_at(self.m.stamp).is_some())
        };

        let of_gate = begin.scope.strip_prefix(GATE_PREFIX);
        if of_gate.unwrap_or(&begin.scope).starts_with(HASH_PREFIX) {
            let first = self.scope_of_marks_after("");
            let mut scopes = std::iter::successors(first, |scope| self.scope_of_marks_after(scope));
            return scopes.find_map(|scope| mark_in(&scope));
        }

        let scopes = [Some(&*begin.scope), of_gate].into_iter().flatten();
        scopes.filter_map(|scope| mark_in(&scope_of_marks(scope.split_once(' ')?.0))).next()
    }

    fn scope_of_marks_after(&self, scope: &str) -> Option<String> {
        let (prefix, after) =
            (MARKED_REQUESTS_PREFIX.as_bytes(), [scope.as_bytes(), &[1]].concat());
        let objects = &self.m.objects;
        let mut marks =
            objects.list::<IdempotencyRecord>(self.txn.namespace, prefix, Bound::Included(&after));
        marks.next().map(|(key, _)| text(split_name(key.name()).0))
    }
}
