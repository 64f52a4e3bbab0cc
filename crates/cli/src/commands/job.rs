//! `tenure job`: shows, cancels, retries and deletes single jobs, and lists the jobs of queues.

use std::cmp::Reverse;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use tenure_client::{Client, Code, JobResultError};
use tenure_wire::tenure::v1;

use crate::common::{duration, print_deleted, quoted, readable, text_or_bytes};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::listing::Listing;
use crate::output::{format_duration_ms, preview, print_extra_table, print_fields, show};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure job get 5-0      its payload, its attempts and their errors
  tenure job retry 5-0    if it is dead
  tenure job cancel 5-0
  tenure job delete 5-0

`tenure queue put` adds a job, and `tenure queue jobs` lists their ids.";

/// The job states, in the order in which a job usually passes through them.
pub(crate) const STATES: [&str; 8] =
    ["scheduled", "held", "backoff", "ready", "leased", "dead", "cancelled", "done"];

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Show a job with its attempts and its steps
    Get { job: String },
    /// Print what the handler of a job has returned
    ///
    /// Exits with 14 if the job has not finished, with 1 and its error if it is dead, with 20 if it
    /// was cancelled, and with 21 if its result was not kept.
    Result {
        #[arg(required_unless_present = "key", conflicts_with_all = ["queue", "key"])]
        job: Option<String>,
        /// Queue to which the job with --key was added
        #[arg(long, requires = "key")]
        queue: Option<String>,
        /// Idempotency key of the job, instead of its id
        #[arg(long, requires = "queue")]
        key: Option<String>,
        /// Wait this long for the job to finish
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        wait: Option<Duration>,
    },
    /// Try a dead job again, or end its pause after a failed attempt
    #[command(alias = "redrive")]
    Retry { job: String },
    /// Cancel a job; if it is running, its worker is asked to stop
    Cancel {
        job: String,
        /// Why, for people who check later
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        reason: String,
        /// Do not wait for its worker to stop
        #[arg(long)]
        force: bool,
    },
    /// Delete a job that is not running
    Delete { job: String },
}

#[derive(Debug, Args)]
pub(crate) struct JobListArgs {
    /// Only jobs of this queue
    queue: Option<String>,
    /// Only jobs in this state
    #[arg(long, value_parser = PossibleValuesParser::new(STATES))]
    state: Option<String>,
    /// At most this many
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
}

pub(crate) async fn run(common: &CommonArgs, command: JobCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        JobCommand::Get { job } => {
            let found = read_job(&client, &job).await?.unwrap_or_default();
            show::<v1::JobGetReply>(job, || print_job(&found))
        }
        JobCommand::Result { job, queue, key, wait } => {
            let queue = queue.map(|name| client.queue(name));
            let name = job.or(key).unwrap_or_default();
            let read = match &queue {
                Some(queue) => queue.job_result(&name),
                None => client.job_result(&name),
            };
            let result = read.wait(wait.unwrap_or_default()).await.map_err(result_failure)?;
            show::<v1::JobGetReply>(name, || out!("{}", String::from_utf8_lossy(&result)))
        }
        JobCommand::Retry { job } => retry(&client, job).await,
        JobCommand::Cancel { job: id, reason, force } => {
            let request =
                v1::JobCancelRequest { id: id.clone(), reason, force, ..Default::default() };
            let reply = client.change(request).await?;
            show_cancellation(&id, &reply.state)
        }
        JobCommand::Delete { job } => delete(&client, job).await,
    }
}

async fn read_job(client: &Client, id: &str) -> Result<Option<v1::Job>, tenure_client::Error> {
    let request = v1::JobGetRequest { id: id.to_owned(), ..Default::default() };
    Ok(client.read(request).await?.job)
}

fn result_failure(error: JobResultError) -> Failure {
    match error {
        JobResultError::Service(error) => error.into(),
        JobResultError::Failed { ref state, .. } => {
            let code = if state == "dead" { exit::FAILURE } else { exit::CANCELLED };
            Failure::new(code, error.to_string())
        }
    }
}

/// Retries a failed job, or explains why the server did not.
async fn retry(client: &Client, id: String) -> CommandResult {
    let job = read_job(client, &id).await?.unwrap_or_default();
    let backoff = job.state == "backoff";
    let request = v1::RedriveRequest {
        queue: job.queue,
        ids: vec![id.clone()],
        backoff,
        ..Default::default()
    };
    let reply = client.change(request).await?;
    if reply.count > 0 {
        return show::<v1::SweepReply>(&id, || out!("job {id} will be retried"));
    }

    let reason = match &*reply.key_holder {
        "" if job.state == "dead" => "its queue is full".to_owned(),
        "" if backoff => "it has not failed: its handler has snoozed or released it".to_owned(),
        "" => format!("its state is {}, and only failed jobs can be retried", job.state),
        other => format!("job {other} has its key"),
    };
    Err(Failure::new(exit::CONFLICT, format!("cannot retry job {id}: {reason}")))
}

/// Reports what a cancellation achieved, given the job's `state` after it.
fn show_cancellation(id: &str, state: &str) -> CommandResult {
    match state {
        "done" => {
            Err(Failure::new(exit::CONFLICT, format!("cannot cancel job {id}: it is already done")))
        }
        "leased" => {
            show::<v1::MoveReply>(id, || out!("job {id} is running; its worker is asked to stop"))
        }
        state => show::<v1::MoveReply>(id, || out!("job {id} is {state}")),
    }
}

/// Deletes a job by purging it from its queue, or explains why the server kept it.
async fn delete(client: &Client, id: String) -> CommandResult {
    let Some(job) = optional(read_job(client, &id).await)?.flatten() else {
        return show::<v1::SweepReply>(id, || print_deleted(false));
    };
    let request = v1::PurgeRequest {
        queue: job.queue.clone(),
        confirm: job.queue,
        ids: vec![id.clone()],
        ..Default::default()
    };
    let reply = client.change(request).await?;

    let refused =
        |reason| Failure::new(exit::CONFLICT, format!("cannot delete job {id}: {reason}"));
    match (reply.count, reply.skipped) {
        (0, 0) => Err(refused("it is running").hint(format!(
            "`{} job cancel {}` stops it",
            command_prefix(),
            quoted(&id)
        ))),
        (0, _) => Err(refused("its key is kept until the end of its --window")),
        _ => show::<v1::SweepReply>(&id, || print_deleted(true)),
    }
}

/// Lists the jobs of one queue, or of all queues with a column for the queue.
pub(crate) async fn list(client: &Client, args: JobListArgs) -> CommandResult {
    let queues = match &args.queue {
        Some(name) => vec![name.clone()],
        None => queue_names(client).await?,
    };

    let is_all_queues = args.queue.is_none();
    let queue_heading = if is_all_queues { "QUEUE, " } else { "" };
    let headings = format!("JOB, {queue_heading}STATE, ATTEMPT, AGE, PAYLOAD, REASON");
    let row = |job: &v1::Job| {
        let mut row = job_row(job);
        if is_all_queues {
            row.insert(1, job.queue.clone());
        }
        row
    };

    let mut listing = Listing::new(&headings, "jobs", args.limit);
    let state = args.state.as_deref().unwrap_or("all");
    for queue in queues {
        let mut request =
            v1::JobListRequest { queue, state: state.to_owned(), ..Default::default() };
        loop {
            // At the limit, ask for one more job, to learn whether the list is cut short.
            request.limit = listing.page_size().or(Some(1));
            let page = match client.read(request.clone()).await {
                // An empty queue can be removed at any time.
                Err(error) if is_all_queues && error.code() == Some(Code::NotFound) => break,
                page => page?,
            };
            let is_at_limit = listing.page_size().is_none();
            if is_at_limit && !page.jobs.is_empty() {
                return listing.finish_truncated();
            }

            listing.print_response::<v1::JobListReply>(page.jobs.iter().map(row).collect())?;
            request.after = page.next;
            if request.after.is_empty() {
                break;
            }
        }
    }
    listing.finish()
}

async fn queue_names(client: &Client) -> Result<Vec<String>, tenure_client::Error> {
    let page =
        |after, limit| v1::QueueListRequest { after, limit: Some(limit), ..Default::default() };
    let names = |reply: v1::QueueListReply| {
        (reply.queues.into_iter().map(|queue| queue.name).collect(), reply.next)
    };
    client.list(usize::MAX, page, names).await
}

fn job_row(job: &v1::Job) -> Vec<String> {
    let reason = match job.attempts.last() {
        Some(attempt) if job.state != "done" && !attempt.error.is_empty() => &attempt.error,
        _ => &job.reason,
    };
    let age = format_duration_ms(job.age_ms);
    row![job.id, job.state, job.attempt, age, preview(payload(job)), preview(reason.as_bytes())]
}

/// As much of the payload as the message has.
fn payload(job: &v1::Job) -> &[u8] {
    text_or_bytes(
        if job.payload_start.is_empty() { &job.payload } else { &job.payload_start },
        &job.payload_bytes,
    )
}

/// The start of a value that has `size` bytes.
fn excerpt(value: &[u8], size: u64) -> String {
    let start = &value[..value.len().min(1_024)];
    readable(start, &[])
        + &if size > start.len() as u64 { format!("... ({size} bytes)") } else { String::new() }
}

/// Prints a job's details, and then its attempts and steps in the order in which they began.
pub(crate) fn print_job(job: &v1::Job) {
    let result = text_or_bytes(&job.result, &job.result_bytes);
    let unless_zero = |number: i64| if number == 0 { String::new() } else { number.to_string() };
    let stop_note = if job.cancel_requested { ", and asked to stop" } else { "" };
    let headers: Vec<_> =
        job.headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let remaining =
        if job.remaining_ms == 0 { String::new() } else { format_duration_ms(job.remaining_ms) };
    let remaining_label = match &*job.state {
        _ if is_finished(job) => "kept for",
        "leased" => "visibility left",
        _ => "ready in",
    };

    // Empty fields are not printed.
    print_fields(&[
        ("job", job.id.clone()),
        ("queue", job.queue.clone()),
        ("key", job.key().to_owned()),
        ("state", job.state.clone() + stop_note),
        ("reason", job.reason.clone()),
        ("payload", excerpt(payload(job), job.payload_size)),
        ("progress", job.progress.clone()),
        ("result", excerpt(result, result.len() as u64)),
        ("details", if job.details_expired { "no longer kept" } else { "" }.to_owned()),
        ("attempt", unless_zero(job.attempt.into())),
        ("token", unless_zero(job.token.cast_signed())),
        ("priority", unless_zero(job.priority.into())),
        ("group", job.group.clone()),
        ("tenant", job.tenant.clone()),
        ("merge key", job.merge_key.clone()),
        ("headers", headers.join(", ")),
        ("traceparent", job.traceparent.clone()),
        (remaining_label, remaining),
        ("effect key", job.effect_key.clone()),
    ]);
    print_timeline(job);
}

fn is_finished(job: &v1::Job) -> bool {
    ["done", "dead", "cancelled"].contains(&&*job.state)
}

/// Prints what has happened to a job, oldest first. All times are in milliseconds before now.
fn print_timeline(job: &v1::Job) {
    let mut events = Vec::new();
    let mut add = |began: u64, ended: Option<u64>, event: String, outcome: &str, detail: &str| {
        let took =
            ended.map(|ended| format_duration_ms(began.saturating_sub(ended))).unwrap_or_default();
        events.push((
            Reverse(began),
            row![format_duration_ms(began) + " ago", event, outcome, took, detail],
        ));
    };
    let attempt = |number: u32, worker: &str| {
        format!("attempt {number}{}{worker}", if worker.is_empty() { "" } else { " by " })
    };

    if !job.details_expired {
        add(job.age_ms, None, "enqueued".to_owned(), "", "");
    }
    for past in &job.attempts {
        add(
            past.began_ms,
            Some(past.ended_ms),
            attempt(past.attempt, &past.worker),
            &past.how,
            &past.error,
        );
    }

    // The attempt that finished the job, or is still running, is not among the past ones.
    if let Some(run_ms) = job.run_ms {
        let outcome = if job.state == "done" { "succeeded" } else { "cancelled" };
        add(
            job.since_ms + run_ms,
            Some(job.since_ms),
            attempt(job.attempt, &job.worker),
            outcome,
            "",
        );
    } else if job.state == "leased" {
        add(job.since_ms, None, attempt(job.attempt, &job.worker), "running", "");
    }

    for step in &job.steps {
        let detail = match step.attempts {
            _ if step.state == "needs-reconcile" && !step.key.is_empty() => {
                format!("decide with `{} once reconcile {}`", command_prefix(), quoted(&step.key))
            }
            0 | 1 => String::new(),
            attempts => format!("{attempts} attempts"),
        };
        add(step.began_ms, step.ended_ms, format!("  step {}", step.name), &step.state, &detail);
    }
    if is_finished(job) {
        add(job.since_ms, None, job.state.clone(), "", "");
    }

    events.sort_by_key(|(began, _)| *began);
    print_extra_table("WHEN, EVENT, OUTCOME, TOOK, DETAIL", events.into_iter().map(|(_, row)| row));
}
