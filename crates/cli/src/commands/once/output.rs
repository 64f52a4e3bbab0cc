//! Prints idempotency records.

use tenure_client::Idempotent;
use tenure_wire::tenure::v1;

use super::HEADINGS;
use super::records::{join_reasons, reason_text, unknown_reason};
use crate::common::{flag, operands, quoted, text_or_bytes};
use crate::connection::command_prefix;
use crate::error::{CommandResult, found, optional};
use crate::output::{format_duration_ms, print_table, show_document, take_latest_response};

/// The states of a record whose work may have been done.
pub(super) const UNKNOWN_STATES: [&str; 3] = ["needs-reconcile", "abandoned", "skipped"];

/// The key of a record, or for a step, its name and its job.
pub(super) fn display_name(record: &v1::IdempotencyRecord) -> String {
    let Some(step) = &record.step else { return record.key.clone() };
    let job = if step.job_key.is_empty() { &step.job_id } else { &step.job_key };
    format!("step {} of {}", quoted(&step.name), quoted(job))
}

/// The record's note, or the command that decides it if it is an unknown step.
fn display_note(record: &v1::IdempotencyRecord) -> String {
    match &record.step {
        Some(step) if record.state == "needs-reconcile" => {
            crate::commands::job::decision_hint(&step.job_id, &step.name)
        }
        _ => record.note.clone(),
    }
}

/// How long ago the newest attempt began or ended.
pub(crate) fn age_ms(record: &v1::IdempotencyRecord) -> u64 {
    record.since_ms + record.downtime_ms()
}

pub(super) fn row(record: &v1::IdempotencyRecord) -> Vec<String> {
    let since = format_duration_ms(age_ms(record));
    let remaining = if record.remaining_ms == 0 {
        "-".to_owned()
    } else if u128::from(record.remaining_ms) > tenure_client::FOREVER.as_millis() / 2 {
        "forever".to_owned()
    } else {
        format_duration_ms(record.remaining_ms)
    };
    row![
        display_name(record),
        record.scope,
        record.state,
        record.attempt,
        record.attempt_no,
        since,
        remaining,
        display_note(record)
    ]
}

pub(super) async fn show_record(records: &Idempotent, key: &str) -> CommandResult {
    let record = found(optional(records.get(key).await)?, "record", key).map_err(|missing| {
        missing.hint(format!(
            "`{} find {}` searches all scopes, queues and pools",
            command_prefix(),
            operands([key])
        ))
    })?;
    let document = take_latest_response::<v1::IdempotencyGetReply>()?;
    show_document(key, document, || print_record(&record))
}

pub(crate) fn print_record(record: &v1::IdempotencyRecord) {
    print_table(HEADINGS, [row(record)]);
    if UNKNOWN_STATES.contains(&&*record.state) {
        out!("outcome unknown: {}", unknown_reason(record));
        if record.retry_over() {
            out!("the period of `retry` is over, so someone must decide");
        }
    } else if let Some(earlier) = &record.earlier {
        let reasons = earlier.reasons.iter().map(|reason| reason_text(reason)).collect();
        out!("an earlier attempt may have done the work: {}", join_reasons(reasons, record));
    }
    out!("key for other systems: {}", record.effect_key);
    if let Some(user) = &record.decided_by {
        out!("decided by {}", if user.is_empty() { "an anonymous user" } else { user });
    }
    if let Some(result) = &record.result {
        out!("status {}", result.status);
        for header in &result.headers {
            out!("{}: {}", header.name, header.value);
        }
        let body = text_or_bytes(&result.body, &result.body_bytes);
        match (&result.not_retained, std::str::from_utf8(body)) {
            (Some(lost), _) => out!("{} bytes, not stored", lost.size),
            (None, Ok(text)) => out!("{text}"),
            (None, Err(_)) => out!("{} bytes that are not text; `-o json` shows them", body.len()),
        }
    }
}

pub(super) fn reconcile_hint(key: &str, scope: &str) -> String {
    let scope =
        if scope.is_empty() { String::new() } else { format!(" {}", flag("--scope", scope)) };
    let reconcile = format!("{} once reconcile{scope} {}", command_prefix(), operands([key]));
    format!(
        "check whether the work was done, then run one of these:\n  {reconcile} complete   \
         it was: never run it again\n  {reconcile} release    it was not: the next run does \
         it"
    )
}

/// Reports that the key was used before. Work that may never have been done is always reported.
pub(super) fn report_repeat(
    note: &str,
    since_ms: u64,
    failed: bool,
    unconfirmed: bool,
    quiet: bool,
) {
    let by = if note.is_empty() { String::new() } else { format!(" by `{note}`") };
    if unconfirmed {
        err!(
            "may already be done: it was started{by} {} ago, and its outcome is unknown",
            format_duration_ms(since_ms)
        );
    } else if !quiet {
        err!(
            "already done{by} {} ago{}",
            format_duration_ms(since_ms),
            if failed { ", and it failed" } else { "" }
        );
    }
}
