//! The replies and refusals that describe an idempotency record.

use tenure_wire::tenure::v1;
use v1::IdempotencyBeginRequest as Begin;
use v1::idempotency_begin_reply::Result as BeginResult;

use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, duration_in_words};
use crate::entry::texts;
use crate::state::Machine;
use crate::tables::schema::{DoneRecord, IdempotencyRecord};
use crate::types::*;

pub(super) fn begin_reply(begin: &Begin, result: BeginResult) -> v1::IdempotencyBeginReply {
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
pub(super) fn replay(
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
        if done.archived.is_some() || *record.note == *texts::MARKED_DONE {
            return Err(refuse(format!("`{key}` has run; its result is not kept")).into());
        }

        let refusal = refuse(format!(
            "{} has run; its result of {} bytes is not kept",
            record.title(key),
            lost.size
        ));
        let sha256 = hex::encode(&lost.sha256);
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

pub(crate) fn running(key: &str, record: &IdempotencyRecord, now: LogTime) -> Rejection {
    let reason = format!("attempt {} of {} is running", record.number, record.title(key));
    let refusal = record.add_details(RuleError::new(RuleErrorCode::InFlight, reason), key, now);
    refusal.retry_after(record.in_flight(now).retry_after_ms).into()
}

/// The refusal of a caller that meets an unknown outcome, and may not repeat it.
pub(super) fn refuse_repeat(
    begin: &Begin,
    record: &IdempotencyRecord,
    machine: &Machine,
) -> Rejection {
    if let Err(refusal) = machine.check_owner(record, begin) {
        return refusal.into();
    }
    needs_reconcile(&begin.key, record, machine.stamp, machine.missed_period_ms(record, begin))
}

/// `missed_period_ms` is the period of `RETRY`, if its end is why the work needs a decision.
pub(super) fn needs_reconcile(
    key: &str,
    record: &IdempotencyRecord,
    now: LogTime,
    missed_period_ms: Option<u64>,
) -> Rejection {
    let cause = record
        .unknown_reason()
        .map_or("died or lost contact,".to_owned(), |reason| format!("failed ({reason}),"));
    let doubt = if record.has_other_reasons() {
        "it or an earlier attempt, which ended differently, may have done the work"
    } else {
        "may have done its work"
    };
    let lateness = missed_period_ms.map_or(String::new(), |ms| {
        let period = duration_in_words(ms);
        format!(
            ". `retry` has ended after {period}, so as not to repeat work whose key the provider \
             has forgotten"
        )
    });
    let message = format!(
        "attempt {} of {} {cause} and {doubt}: check whether it did, then decide with \
         reconcile{lateness}",
        record.number,
        record.title(key)
    );
    let mut refusal =
        record.add_details(RuleError::new(RuleErrorCode::NeedsReconcile, message), key, now);
    if let Some(reason) = record.unknown_reason() {
        refusal = refusal.fact("reason", reason);
    }
    if let Some(ms) = missed_period_ms {
        refusal = refusal.fact("retry_for_ms", ms);
    }
    refusal.into()
}

pub(super) fn fenced(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predictable_keys_get_a_warning() {
        for regular in ["1", "order-1", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"] {
            assert!(is_predictable(regular), "{regular}");
        }
        assert!(!is_predictable("9b2f1c3a-5d1e-4b6f-8a44-2f3e9c7d0b11"));
    }
}
