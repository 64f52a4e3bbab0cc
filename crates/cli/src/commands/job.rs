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
    let get = |id: &String| client.read(v1::JobGetRequest { id: id.clone(), ..Default::default() });
    match command {
        JobCommand::Get { job } => {
            let found = get(&job).await?.job.unwrap_or_default();
            show::<v1::JobGetReply>(job, || print_job(&found))
        }
        JobCommand::Result { job, queue, key, wait } => {
            let (queue, name) =
                (queue.map(|name| client.queue(name)), job.or(key).unwrap_or_default());
            let read = queue
                .as_ref()
                .map_or_else(|| client.job_result(&name), |queue| queue.job_result(&name));
            let result =
                read.wait(wait.unwrap_or_default()).await.map_err(|error| match error {
                    JobResultError::Service(error) => error.into(),
                    JobResultError::Failed { ref state, .. } => Failure::new(
                        if state == "dead" { exit::FAILURE } else { exit::CANCELLED },
                        error.to_string(),
                    ),
                })?;
            show::<v1::JobGetReply>(name, || out!("{}", String::from_utf8_lossy(&result)))
        }
        JobCommand::Retry { job: id } => {
            let job = get(&id).await?.job.unwrap_or_default();
            let backoff = job.state == "backoff";
            let request = v1::RedriveRequest {
                queue: job.queue,
                ids: vec![id.clone()],
                backoff,
                ..Default::default()
            };
            let reply = client.change(request).await?;
            let reason = match &*reply.key_holder {
                _ if reply.count > 0 => {
                    return show::<v1::SweepReply>(&id, || out!("job {id} will be retried"));
                }
                "" if job.state == "dead" => "its queue is full".to_owned(),
                "" if backoff => {
                    "it has not failed: its handler has snoozed or released it".to_owned()
                }
                "" => format!("its state is {}, and only failed jobs can be retried", job.state),
                other => format!("job {other} has its key"),
            };
            Err(Failure::new(exit::CONFLICT, format!("cannot retry job {id}: {reason}")))
        }
        JobCommand::Cancel { job: id, reason, force } => {
            let request =
                v1::JobCancelRequest { id: id.clone(), reason, force, ..Default::default() };
            match &*client.change(request).await?.state {
                "done" => Err(Failure::new(
                    exit::CONFLICT,
                    format!("cannot cancel job {id}: it is already done"),
                )),
                "leased" => show::<v1::MoveReply>(&id, || {
                    out!("job {id} is running; its worker is asked to stop")
                }),
                state => show::<v1::MoveReply>(&id, || out!("job {id} is {state}")),
            }
        }
        JobCommand::Delete { job: id } => {
            let Some(job) = optional(get(&id).await)?.and_then(|reply| reply.job) else {
                return show::<v1::SweepReply>(id, || print_deleted(false));
            };
            let (queue, confirm, ids) = (job.queue.clone(), job.queue, vec![id.clone()]);
            let reply = client
                .change(v1::PurgeRequest { queue, confirm, ids, ..Default::default() })
                .await?;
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
    }
}

pub(crate) async fn list(client: &Client, args: JobListArgs) -> CommandResult {
    let queues = match &args.queue {
        Some(name) => vec![name.clone()],
        None => {
            let page = |after, limit| v1::QueueListRequest {
                after,
                limit: Some(limit),
                ..Default::default()
            };
            client
                .list(usize::MAX, page, |it| {
                    (it.queues.into_iter().map(|it| it.name).collect(), it.next)
                })
                .await?
        }
    };
    let has_queue = args.queue.is_none();
    let headings = format!(
        "JOB, {}STATE, ATTEMPT, AGE, PAYLOAD, REASON",
        if has_queue { "QUEUE, " } else { "" }
    );
    let row = |it: &v1::Job| {
        let error =
            it.attempts.last().filter(|_| it.state != "done").map_or("", |past| &past.error);
        let detail = preview(if error.is_empty() { &it.reason } else { error }.as_bytes());
        let mut row = row![
            it.id,
            it.state,
            it.attempt,
            format_duration_ms(it.age_ms),
            preview(payload(it)),
            detail
        ];
        if has_queue {
            row.insert(1, it.queue.clone());
        }
        row
    };
    let (mut listing, state) =
        (Listing::new(&headings, "jobs", args.limit), args.state.as_deref().unwrap_or("all"));
    for queue in queues {
        let mut request =
            v1::JobListRequest { queue, state: state.to_owned(), ..Default::default() };
        loop {
            request.limit = listing.page_size().or(Some(1));
            let page = match client.read(request.clone()).await {
                // An empty queue can be removed at any time.
                Err(error) if has_queue && error.code() == Some(Code::NotFound) => break,
                page => page?,
            };
            if listing.page_size().is_none() && !page.jobs.is_empty() {
                return listing.finish(true);
            }
            listing.print_response::<v1::JobListReply>(page.jobs.iter().map(row).collect())?;
            request.after = page.next;
            if request.after.is_empty() {
                break;
            }
        }
    }
    listing.finish(false)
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
    let is_finished = ["done", "dead", "cancelled"].contains(&&*job.state);
    let remaining = match &*job.state {
        _ if is_finished => "kept for",
        "leased" => "visibility left",
        _ => "ready in",
    };
    print_fields(&[
        ("job", job.id.clone()),
        ("queue", job.queue.clone()),
        ("key", job.key().to_owned()),
        (
            "state",
            job.state.clone() + if job.cancel_requested { ", and asked to stop" } else { "" },
        ),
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
        (
            "headers",
            job.headers
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect::<Vec<_>>()
                .join(", "),
        ),
        ("traceparent", job.traceparent.clone()),
        (
            remaining,
            if job.remaining_ms == 0 {
                String::new()
            } else {
                format_duration_ms(job.remaining_ms)
            },
        ),
        ("effect key", job.effect_key.clone()),
    ]);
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
    if is_finished {
        add(job.since_ms, None, job.state.clone(), "", "");
    }
    events.sort_by_key(|(began, _)| *began);
    print_extra_table("WHEN, EVENT, OUTCOME, TOOK, DETAIL", events.into_iter().map(|(_, row)| row));
}
