//! `tenure job`: shows, cancels, retries and deletes single jobs, and lists the jobs of queues.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use tenure_client::{Client, JobResultError};
use tenure_wire::tenure::v1;

use crate::commands::queue;
use crate::common::{duration, print_deleted, quoted, text_or_bytes};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::{self, format_duration_ms, preview, report_limit, show, show_fields};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure job list mails
  tenure job get 5-0      its payload, its attempts and their errors
  tenure job retry 5-0    if it is dead
  tenure job cancel 5-0
  tenure job delete 5-0";

/// The job states, in the order in which a job usually passes through them. A listing reads the
/// states in this order, so it also finds a job that advances in the meantime.
pub(crate) const STATES: [&str; 8] = ["scheduled", "held", "backoff", "ready", "leased", "dead", "cancelled", "done"];

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Add a job
    #[command(alias = "add")]
    Put(Box<queue::EnqueueArgs>),
    /// List jobs in every state, without taking them
    List(JobListArgs),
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
    /// Try a dead job again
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
        JobCommand::Put(args) => queue::put(&client, *args).await,
        JobCommand::List(args) => list(&client, args).await,
        JobCommand::Get { job } => {
            get(&job).await?;
            show_fields::<v1::JobGetReply>(job)
        }
        JobCommand::Result { job, queue, key, wait } => {
            let (queue, name) = (queue.map(|name| client.queue(name)), job.or(key).unwrap_or_default());
            let read = queue.as_ref().map_or_else(|| client.job_result(&name), |queue| queue.job_result(&name));
            let result = read.wait(wait.unwrap_or_default()).await.map_err(|error| match error {
                JobResultError::Service(error) => error.into(),
                JobResultError::Failed { ref state, .. } => {
                    Failure::new(if state == "dead" { exit::FAILURE } else { exit::CANCELLED }, error.to_string())
                }
            })?;
            show::<v1::JobGetReply>(name, || out!("{}", String::from_utf8_lossy(&result)))
        }
        JobCommand::Retry { job: id } => {
            let job = get(&id).await?.job.unwrap_or_default();
            let request = v1::RedriveRequest { queue: job.queue, ids: vec![id.clone()], ..Default::default() };
            let reply = client.change(request).await?;
            let reason = match &*reply.key_holder {
                _ if reply.count > 0 => return show::<v1::SweepReply>(&id, || out!("job {id} will be retried")),
                "" if job.state == "dead" => "its queue is full".to_owned(),
                "" => format!("its state is {}, and only dead jobs can be retried", job.state),
                other => format!("job {other} has its key"),
            };
            Err(Failure::new(exit::CONFLICT, format!("cannot retry job {id}: {reason}")))
        }
        JobCommand::Cancel { job: id, reason, force } => {
            let request = v1::JobCancelRequest { id: id.clone(), reason, force, ..Default::default() };
            match &*client.change(request).await?.state {
                "done" => Err(Failure::new(exit::CONFLICT, format!("cannot cancel job {id}: it is already done"))),
                "leased" => show::<v1::MoveReply>(&id, || out!("job {id} is running; its worker is asked to stop")),
                state => show::<v1::MoveReply>(&id, || out!("job {id} is {state}")),
            }
        }
        JobCommand::Delete { job: id } => {
            let Some(job) = optional(get(&id).await)?.and_then(|reply| reply.job) else {
                return show::<v1::SweepReply>(id, || print_deleted(false));
            };
            let (queue, confirm, ids) = (job.queue.clone(), job.queue, vec![id.clone()]);
            let reply = client.change(v1::PurgeRequest { queue, confirm, ids, ..Default::default() }).await?;
            let refused = |reason| Failure::new(exit::CONFLICT, format!("cannot delete job {id}: {reason}"));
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

/// The number of jobs in each of [`STATES`].
fn counts(it: &v1::Queue) -> [u64; 8] {
    [it.scheduled, it.held, it.backoff, it.ready, it.leased, it.dead, it.cancelled, it.done]
}

pub(crate) async fn list(client: &Client, args: JobListArgs) -> CommandResult {
    let queues = match &args.queue {
        Some(name) => vec![queue::read(client, name).await?],
        None => {
            let page = |after, limit| v1::QueueListRequest { after, limit: Some(limit), ..Default::default() };
            client.list(usize::MAX, page, |reply| (reply.queues, reply.next)).await?
        }
    };
    let (limit, mut jobs, mut total, mut truncated) = (args.limit.unwrap_or(usize::MAX), Vec::new(), 0, Vec::new());
    for queue in &queues {
        let states = STATES.into_iter().zip(counts(queue));
        for (state, count) in states.filter(|(state, _)| args.state.as_ref().is_none_or(|only| only == state)) {
            let page = |after, limit| v1::JobListRequest {
                queue: queue.name.clone(),
                state: state.to_owned(),
                limit: Some(limit),
                after,
                ..Default::default()
            };
            let found = client.list(limit - jobs.len(), page, |reply| (reply.jobs, reply.next)).await?;
            let listed = found.len() as u64;
            jobs.extend(found);
            total += count;
            // Only one page of ready jobs can be listed. Count again before reporting a truncated
            // list, because jobs may just have been taken.
            if state == "ready" && jobs.len() < limit && listed < count {
                let ready = queue::read(client, &queue.name).await?.ready;
                truncated.extend((listed < ready).then_some((&queue.name, listed, ready)));
            }
        }
    }
    let has_queue = args.queue.is_none();
    let headings = format!("JOB, {}STATE, ATTEMPT, AGE, PAYLOAD, REASON", if has_queue { "QUEUE, " } else { "" });
    let exit_code = output::list::<v1::JobListReply, _>(&jobs, &headings, |it| {
        let error = it.attempts.last().map_or("", |past| &past.error);
        let detail = if error.is_empty() { &it.reason } else { error };
        let payload = preview(text_or_bytes(&it.payload, &it.payload_bytes));
        let mut row =
            row![it.id, it.state, it.attempt, format_duration_ms(it.age_ms), payload, preview(detail.as_bytes())];
        if has_queue {
            row.insert(1, it.queue.clone());
        }
        row
    });
    for (queue, listed, ready) in truncated {
        err!("note: only the first {listed} of {ready} ready jobs of `{queue}` can be listed");
    }
    report_limit(jobs.len(), jobs.len() == limit && total > limit as u64);
    exit_code
}
