//! Deletes an idempotency record, so that its work can run again, or only its result.
//!
//! A deletion leaves a tombstone, which gives the next attempt a new effect key. With the old one,
//! other systems would take the work for a repeat. That is also why an unknown outcome cannot be
//! deleted: its retry would charge again, even at a provider that still knows the first key.

use tenure_wire::tenure::v1;

use super::checks::{check_name, sort_fields};
use super::replies::fenced;
use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, check_token, ensure};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::reasons::remove_url_secrets;
use crate::tables::schema::{
    AttemptPhase, IdempotencyRecord, ObjectKey, RecordState, RecordTombstone, Stored, is_step,
};
use crate::types::LogTime;

const REASON_BYTES: usize = 1_024;

impl Rule for v1::IdempotencyDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::ResultDeletion.version_if(self.only_result)
    }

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

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::IdempotencyDeleteReply, Rejection> {
        let key = commit.idempotency_key(&self.scope, &self.key)?;
        let Some(record) = commit.record(&key)? else {
            return Ok(v1::IdempotencyDeleteReply::default());
        };
        if let Some(attempt) = self.attempt.filter(|attempt| *attempt != record.attempt.0) {
            return Err(fenced(&self.key, attempt, Some(&record), commit.m.stamp));
        }
        commit.check_not_read_by_cleanup(&self.key, &record)?;

        let record = record.into_owned();
        if self.only_result {
            commit.delete_result(&key, &self.key, record)?;
        } else {
            commit.delete_record(&key, &self.key, &record)?;
        }
        Ok(v1::IdempotencyDeleteReply { deleted: true, ..Default::default() })
    }
}

impl Commit<'_> {
    /// Frees the key. The first waiter gets the new attempt.
    fn delete_record(
        &mut self,
        key: &ObjectKey,
        name: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), Rejection> {
        let now = self.m.stamp;
        if self.m.has(Feature::GuardedDeletions) {
            check_outcome_is_known(name, record, now)?;
        }

        // A new tombstone takes more memory than an archived record frees.
        let tombstone_key = key.sibling::<RecordTombstone>();
        let skips_tombstone = self.m.has(Feature::DeletionsAlwaysFit)
            && self.m.is_short_of_memory(key.namespace())
            && record.archived().is_some()
            && self.object::<RecordTombstone>(&tombstone_key).is_none();
        if !skips_tombstone {
            let tombstone = RecordTombstone {
                generation: record.attempt,
                until: record.remembered_until(now),
                unused_since: Some(now),
            };
            self.set_object_silently(&tombstone_key, Some(tombstone.into_object()));
        }

        self.wake_job_of_record(key);
        self.erase_record(key);
        self.grant_first_attempt(key, |_, _| true).map(drop)
    }

    fn delete_result(
        &mut self,
        key: &ObjectKey,
        name: &str,
        record: IdempotencyRecord,
    ) -> Result<(), RuleError> {
        let reason = "a job cannot continue without the value of its step: cancel the job instead";
        ensure(!is_step(key), "only_result", reason)?;
        let RecordState::Done(done) = &record.state else {
            let reason = format!("`{name}` has no result to delete");
            let refusal = RuleError::new(RuleErrorCode::Conflict, reason);
            return Err(record.add_details(refusal, name, self.m.stamp));
        };

        let state = RecordState::Done(done.without_body());
        self.set_record(key, Some(IdempotencyRecord { state, ..record }));
        Ok(())
    }
}

fn check_outcome_is_known(
    name: &str,
    record: &IdempotencyRecord,
    now: LogTime,
) -> Result<(), RuleError> {
    let title = record.title(name);
    let reason = match record.phase() {
        None | Some(AttemptPhase::Released) => return Ok(()),
        Some(AttemptPhase::Running) => {
            format!("{title} is running, so it cannot be deleted: stop it, or wait for its end")
        }
        Some(_) => format!(
            "{title} has an unknown outcome, and after a deletion even a provider with keys would \
             repeat it: check whether it was done, then decide with reconcile"
        ),
    };
    Err(record.add_details(RuleError::new(RuleErrorCode::Conflict, reason), name, now))
}
