//! Callers that wait for the running attempt of an idempotency record.

use tenure_wire::tenure::v1;
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;

use super::replies::{begin_reply, refuse_repeat, replay};
use crate::commit::{Commit, NewWaiter};
use crate::entry::calls::{Call, CallReply};
use crate::entry::command::Limit;
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::state::Machine;
use crate::tables::locks::OwnerKey;
use crate::tables::schema::{DoneRecord, IdempotencyRecord, ObjectKey, RecordState};
use crate::tables::waits::{Waiter, WaiterNumber};
use crate::types::*;

/// The `begin` request of a caller that waits for an attempt to end.
fn begin_of(waiter: &Waiter) -> Option<&Begin> {
    match waiter.call() {
        Some(Call::IdempotencyBegin(begin)) => Some(begin),
        _ => None,
    }
}

impl Commit<'_> {
    /// Extends a record's retention to the longest that any waiter requested, and returns the
    /// record. Each waiter already extended it on arrival, but the record may have been removed
    /// since.
    pub(super) fn extend_for_waiters(
        &mut self,
        key: &ObjectKey,
        waiters: &[(WaiterNumber, Begin)],
    ) -> IdempotencyRecord {
        for (_, begin) in waiters {
            self.extend_retention(key, begin);
        }
        self.record(key).unwrap_or_default().expect("it was just stored").into_owned()
    }

    pub(super) fn wait_for_attempt(
        &mut self,
        key: &ObjectKey,
        begin: &Begin,
    ) -> Result<(), Rejection> {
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

    /// Ends waits with a stored result. They share one reply: there may be thousands of them, and
    /// the result may be large.
    pub(super) fn replay_to_waiters(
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

    /// Ends all waits for a record with the error that asks for a decision.
    pub(super) fn refuse_waiters(&mut self, key: &ObjectKey, record: &IdempotencyRecord) {
        for (number, begin) in self.waiting_begins(key) {
            self.report_missed_period(key, &begin);
            self.end_begin(number, &begin, Err(refuse_repeat(&begin, record, self.m)));
        }
    }

    /// Handles a caller that disconnected before it got its reply. Ends its wait, or undoes the
    /// attempt that it was granted meanwhile. Returns whether there was such a wait or attempt.
    pub(super) fn cancel_waiter(
        &mut self,
        key: &ObjectKey,
        waiter: &str,
    ) -> Result<bool, Rejection> {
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
    pub(super) fn waiting_begins(&self, key: &ObjectKey) -> Vec<(WaiterNumber, Begin)> {
        let begins = self
            .meter
            .scan(self.m.waits.queue(key))
            .filter_map(|(number, waiter)| Some((number, begin_of(waiter)?)));
        begins.map(|(number, begin)| (number, begin.clone())).collect()
    }

    pub(super) fn end_begin(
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
    pub(super) fn grant_first_attempt(
        &mut self,
        key: &ObjectKey,
        may: impl Fn(&Machine, &Begin) -> bool,
    ) -> Result<bool, Rejection> {
        let first = self
            .m
            .waits
            .queue(key)
            .filter_map(|(number, waiter)| Some((number, begin_of(waiter)?)))
            .find(|(_, begin)| may(self.m, begin));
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
    pub(super) fn refuse_held_begins(&mut self, key: &ObjectKey, refusal: &RuleError) {
        for (number, begin) in self.waiting_begins(key) {
            self.end_begin(number, &begin, Err(refusal.clone().into()));
        }
    }

    /// Ends the waits of callers whose fingerprint does not match the record's. Call this when the
    /// record gets a fingerprint, or is finished without one.
    pub(super) fn reject_mismatched_waiters(&mut self, key: &ObjectKey) {
        for (number, begin) in self.waiting_begins(key) {
            let record = self.object::<IdempotencyRecord>(key);
            if let Some(refusal) = record.and_then(|record| record.fingerprint_mismatch(&begin)) {
                self.end_begin(number, &begin, Err(refusal));
            }
        }
    }
}
