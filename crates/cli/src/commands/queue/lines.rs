//! `tenure queue put --lines`: adds a job for each line of standard input.
//!
//! The key of a job ends with its number, and not with its text. So two equal lines are two jobs,
//! and a changed file is refused under the same key instead of being merged in silence.

use serde_json::{Value, json};
use tenure_client::{Client, Code, EnqueueManyError, EnqueueOutcome, NewJob};
use tenure_wire::tenure::v1;

use crate::common::read_text;
use crate::error::{CommandResult, Failure};
use crate::output::show_document;

/// Enqueues a copy of `template` for each line, and prints what has become of each.
pub(super) async fn put(client: &Client, queue: &str, template: v1::NewJob) -> CommandResult {
    let text = read_text("-".as_ref())?;
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim().is_empty());

    let jobs = (1..).zip(lines).map(|(number, line): (u64, _)| {
        let key = if template.key.is_empty() {
            String::new()
        } else {
            format!("{}/{number}", template.key)
        };
        let mut job = NewJob::new("");
        job.0 = v1::NewJob { key, payload_bytes: line.to_owned().into(), ..template.clone() };
        job
    });

    match client.queue(queue).enqueue_many(jobs).await {
        Ok(added) => print(&added.into_iter().map(EnqueueOutcome::Enqueued).collect::<Vec<_>>()),
        Err(stopped) => {
            let _ = print(&stopped.outcomes)?;
            Err(failure(stopped, !template.key.is_empty()))
        }
    }
}

fn print(outcomes: &[EnqueueOutcome]) -> CommandResult {
    let added = || {
        outcomes.iter().filter_map(|outcome| match outcome {
            EnqueueOutcome::Enqueued(job) => Some(job),
            _ => None,
        })
    };
    let will_not_run = added().filter(|job| ["dead", "cancelled"].contains(&job.state())).count();
    if will_not_run > 0 {
        err!(
            "warning: {will_not_run} of these keys belong to dead or cancelled jobs, which will not run"
        );
    }

    let item = |outcome: &EnqueueOutcome| match outcome {
        EnqueueOutcome::Enqueued(job) => {
            json!({ "status": "enqueued", "id": job.id, "duplicate": job.duplicate })
        }
        EnqueueOutcome::Unknown => json!({ "status": "unknown" }),
        EnqueueOutcome::NotEnqueued => json!({ "status": "not-enqueued" }),
    };
    let document = json!({ "jobs": outcomes.iter().map(item).collect::<Value>() });

    let ids: Vec<_> = added().map(|job| job.id.as_str()).collect();
    show_document(ids.join("\n"), document, || {
        for outcome in outcomes {
            match outcome {
                EnqueueOutcome::Enqueued(job) if job.duplicate => out!("{} duplicate", job.id),
                EnqueueOutcome::Enqueued(job) => out!("{}", job.id),
                EnqueueOutcome::Unknown => out!("unknown"),
                EnqueueOutcome::NotEnqueued => out!("not-enqueued"),
            }
        }
    })
}

fn failure(stopped: EnqueueManyError, has_keys: bool) -> Failure {
    let has_begun = stopped.outcomes.first() != Some(&EnqueueOutcome::NotEnqueued);
    let hint = match stopped.error.code() {
        Some(Code::Mismatch) => {
            Some("this --key was used for other lines: use a new one for new work")
        }
        _ if !has_begun => None,
        _ if has_keys => Some("repeat the command with the same lines: no job is added twice"),
        _ => Some(
            "a repeat would add jobs twice, so leave out the lines that have an id. --key avoids that",
        ),
    };

    let message = stopped.to_string();
    Failure { message, ..Failure::from(stopped.error) }.hint_if(hint.map(str::to_owned))
}
