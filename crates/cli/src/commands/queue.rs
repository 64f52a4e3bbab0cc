//! `tenure queue`: adds jobs, shows and configures queues, and runs a command for each job.
//!
//! `work` passes the payload of a job on standard input, and its id and token in the environment.
//! While the command runs, the delivery is extended. If the delivery is lost or the job is
//! cancelled, the command is stopped. Exit code 0 acknowledges the job, 75 (EX_TEMPFAIL) releases
//! it, and any other is a failed attempt. The worker retries reporting the result until a server
//! responds. If the command cannot be started, the worker exits, and no job loses an attempt.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use rustix::process::Signal;
use tenure_client::{BootTime, Client, Delivery, Error, JobFailure, Work};
use tenure_wire::tenure::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::{job, sweeps};
use crate::common::{
    BuilderExt as _, default_holder_name, duration, duration_ms, lease, lease_ms, locked,
    long_duration_ms, operands, parse_pair, payload, print_deleted, readable,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::{
    ListArgs, format_duration, format_duration_ms, replace_response, show, show_fields,
};
use crate::supervise::{self, LeaseStatus, Signals, protection};

/// The exit code (EX_TEMPFAIL) that requeues a job without using up an attempt.
const TEMPFAIL: i32 = 75;
/// How many trailing bytes of a failed command's standard error are stored as the failure reason.
const REASON_BYTES: usize = 500;
/// How long a command may take to end after it was asked to stop. Includes the time to kill it.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// A duration longer than any job runs, used for "no deadline".
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3_600);

pub(crate) const EXAMPLES: &str = "Examples:
  tenure queue put mails '{\"to\": 42}'
  tenure queue put mails --lines --key newsletter-12 < addresses.txt
  tenure queue work mails --concurrency 4 ./send-mail.sh
  tenure queue list
  tenure queue jobs mails --state dead   what failed for good, and why
  tenure queue redrive mails             try it again
  tenure queue delete mails              with all its jobs";

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Add a job, or one for each line of standard input
    #[command(aliases = ["add", "enqueue"])]
    Put(Box<EnqueueArgs>),
    /// Run a command for each job, with its payload on standard input
    Work(WorkArgs),
    /// List queues with their counts
    List(ListArgs),
    /// Show the settings and the counts of a queue
    Get { queue: String },
    /// List jobs in every state, without taking them
    #[command(alias = "peek")]
    Jobs(job::JobListArgs),
    /// Retry the jobs that pause after a failed attempt now, as after a fix
    Retry {
        queue: String,
        /// Only if the last error contains this
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        contains: String,
        /// This many a second [default: all at once]
        #[arg(long, value_name = "N")]
        rate: Option<u64>,
    },
    /// Try dead letters again
    Redrive {
        queue: String,
        /// Only these jobs
        jobs: Vec<String>,
        /// Only if the reason or the last error contains this
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        contains: String,
        /// Only from this FIFO group
        #[arg(long, default_value = "", hide_default_value = true, value_name = "GROUP")]
        group: String,
        /// Move them to another queue
        #[arg(long, default_value = "", hide_default_value = true, value_name = "QUEUE")]
        to: String,
        /// This many a second [default: all at once]
        #[arg(long, value_name = "N")]
        rate: Option<u64>,
        /// Do not let the named jobs finish without an unread value, and skip overtaken ones
        #[arg(long, requires = "jobs")]
        require_read: bool,
        /// Also retry the jobs that a later job of their group has overtaken; they run after it
        #[arg(long)]
        include_overtaken: bool,
    },
    /// Let the jobs go on that were stopped because their handler's steps have changed
    ///
    /// Their new steps run. If a step was renamed, that repeats its work: restore its name instead.
    Continue {
        queue: String,
        /// This many a second [default: all at once]
        #[arg(long, value_name = "N")]
        rate: Option<u64>,
    },
    /// Cancel all jobs in a state, such as the dead ones
    ///
    /// If the queue has a cleanup queue, this starts their cleanups. `tenure job cancel` cancels
    /// a single job.
    Cancel(sweeps::CancelArgs),
    /// Create a queue, or change its settings
    #[command(visible_alias = "create")]
    Configure(Box<ConfigureArgs>),
    /// Deliver no jobs until `resume`
    Pause { queue: String },
    /// Deliver jobs again, even if the breaker has paused the queue
    Resume { queue: String },
    /// Delete the jobs that wait to be delivered, and keep the queue
    ///
    /// A job that has begun a step, a wait or a sleep is halfway through its work, and so is a
    /// cleanup. Only --state deletes such jobs.
    Purge {
        queue: String,
        /// Delete the jobs in this state instead; repeatable
        #[arg(long, value_parser = PossibleValuesParser::new(job::STATES))]
        state: Vec<String>,
        /// Delete jobs even if they would miss their cleanups
        #[arg(long)]
        force: bool,
    },
    /// Delete a queue with its settings and all its jobs
    Delete {
        queue: String,
        /// Delete it even if jobs are running, would miss their cleanups, or are unfinished and
        /// have a done or unknown step
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct EnqueueArgs {
    queue: String,
    /// The payload; `-` reads standard input
    #[arg(required_unless_present = "lines")]
    payload: Option<OsString>,
    /// Add a job for each line of standard input that is not blank, and print a line for each
    #[arg(long, conflicts_with_all = ["payload", "merge_key"])]
    lines: bool,
    /// Idempotency key: a repeat gets the first job, even after that is done. With --lines, the
    /// jobs get the keys KEY/1, KEY/2 and so on
    #[arg(long, value_name = "KEY", group = "keys")]
    key: Option<String>,
    /// How long the key stays used after the job has ended [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = long_duration_ms, requires = "key")]
    key_retention: Option<u64>,
    /// Add no second job with this merge key until the first has started
    #[arg(long, value_name = "KEY", group = "keys")]
    merge_key: Option<String>,
    /// With --merge-key: replace the payload of the waiting job
    #[arg(long, requires = "merge_key", conflicts_with_all = ["unique", "key"])]
    replace: bool,
    /// With --merge-key: keep the payload of the waiting job, and drop this one
    #[arg(long, requires = "merge_key", conflicts_with_all = ["replace", "unique", "key"])]
    keep_first: bool,
    /// With either key: fail if there is such a job (exit code 10)
    #[arg(long, requires = "keys")]
    unique: bool,
    /// Ready at this time, such as 2026-12-24T09:00+01:00
    #[arg(long, value_name = "TIME", conflicts_with = "delay", value_parser = parse_timestamp)]
    at: Option<Timestamp>,
    #[command(flatten)]
    job: JobArgs,
}

/// The job options that `queue put` and `schedule put` share.
#[derive(Debug, Args)]
pub(super) struct JobArgs {
    /// Ready after this time; in a schedule, after each tick
    #[arg(long, value_name = "DURATION", value_parser = duration_ms, add = ZeroIsAValue)]
    pub(super) delay: Option<u64>,
    /// Priority from -8 to 7; higher ones run first
    #[arg(long, allow_negative_numbers = true)]
    pub(super) priority: Option<i32>,
    /// Jobs of a group run in order
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) group: String,
    /// Tenants are served round robin
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) tenant: String,
    /// Dead after this many attempts [default: the setting of the queue]
    #[arg(long, value_name = "N")]
    pub(super) max_attempts: Option<u32>,
    /// How long a delivery lasts without a heartbeat [default: the setting of the queue]
    #[arg(long, value_name = "DURATION", value_parser = lease_ms)]
    pub(super) visibility: Option<u64>,
    /// Begin no attempt after this time, unless the job has begun a step or a wait
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    pub(super) ttl: Option<u64>,
    /// More data for its worker; repeatable
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub(super) headers: Vec<(String, String)>,
}

impl JobArgs {
    pub(super) fn job(self, text: OsString) -> Result<v1::NewJob, Failure> {
        Ok(v1::NewJob {
            payload_bytes: payload(text)?.into(),
            delay_ms: self.delay.unwrap_or(0),
            priority: self.priority.unwrap_or(0),
            group: self.group,
            tenant: self.tenant,
            max_attempts: self.max_attempts,
            visibility_ms: self.visibility,
            ttl_ms: self.ttl,
            headers: self.headers.into_iter().collect(),
            ..Default::default()
        })
    }
}

/// Parses a time with its offset from UTC.
fn parse_timestamp(text: &str) -> Result<Timestamp, String> {
    text.parse().map_err(|_| {
        format!("`{text}` is not a time such as 2026-12-24T09:00+01:00 or 2026-12-24T08:00Z")
    })
}

#[derive(Debug, Args)]
#[command(
    after_help = "`tenure call queues:configure` sets the others; docs/reference/api/queues.md lists \
        them."
)]
pub(crate) struct ConfigureArgs {
    /// The queue; it is created if it does not exist
    queue: String,
    /// How long a delivery lasts without a heartbeat
    #[arg(long, value_name = "DURATION", value_parser = lease_ms)]
    visibility: Option<u64>,
    /// A job is dead after this many attempts
    #[arg(long, value_name = "N")]
    max_attempts: Option<u32>,
    /// The pause after the first failure; it doubles each time
    #[arg(long, value_name = "DURATION", value_parser = duration_ms, add = ZeroIsAValue)]
    backoff: Option<u64>,
    /// How long records of done jobs are kept
    #[arg(long, value_name = "DURATION", value_parser = long_duration_ms, add = ZeroIsAValue)]
    retention: Option<u64>,
    /// How long dead jobs are kept, even those with a done step; 0 restores the default: 14d, and
    /// those with a done or unknown step stay
    #[arg(long, value_name = "DURATION", value_parser = long_duration_ms, add = ZeroIsAValue)]
    dead_retention: Option<u64>,
    /// At most this many unfinished jobs; 0 means no limit
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    jobs_max: Option<u64>,
    /// Parallel deliveries of the whole queue; 0 means no limit
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    in_flight: Option<u64>,
    /// Parallel deliveries for each tenant; 0 means no limit
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    tenant_in_flight: Option<u64>,
    /// Deliveries in any --rate-period, over all workers and evenly spread; 0 means no limit
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    rate_limit: Option<u64>,
    /// The period of --rate-limit, 1s at first
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    rate_period: Option<Duration>,
    /// Whether a dead job holds up its group until it is retried, cancelled or deleted
    #[arg(long, value_name = "BOOL")]
    dead_blocks_group: Option<bool>,
    /// Preview: add a cleanup job to this queue for each job that spends its attempts, is rejected,
    /// expires or is cancelled. That job can then never be retried
    #[arg(long, value_name = "QUEUE", value_parser = NonEmptyStringValueParser::new())]
    cleanup: Option<String>,
    /// Start no more cleanups
    #[arg(long, conflicts_with = "cleanup")]
    no_cleanup: bool,
    /// Deliver nothing
    #[arg(long, conflicts_with = "resume")]
    pause: bool,
    /// Deliver again, even if the breaker has paused the queue
    #[arg(long)]
    resume: bool,
}

#[derive(Debug, Args)]
#[command(after_help = format!("Example:
  tenure queue work mails --concurrency 4 ./send-mail.sh

The exit code of the command decides: 0 acknowledges the job, 75 releases it without losing an \
attempt, and any other is a failed attempt, with the end of its standard error as the reason. If \
the command cannot be started, the job is released, and the worker ends with 127 or 126.

On Ctrl-C or SIGTERM, the worker stops taking jobs and finishes the running ones. It stops \
them on a second Ctrl-C, when --grace has passed after SIGTERM, or at once on SIGHUP \
(the terminal was closed), which uses an attempt. \
A command that was stopped and still exits with 0 may have finished, so its \
job becomes a dead letter.

The command gets the variables TENURE_QUEUE, TENURE_JOB, TENURE_JOB_KEY, TENURE_JOB_TOKEN, \
TENURE_JOB_ISSUER, TENURE_ATTEMPT, TENURE_MAX_ATTEMPTS, TENURE_GROUP, TENURE_TENANT, \
TENURE_ENDPOINTS, TRACEPARENT, and TENURE_HEADER_NAME for each header. A failed or stopped \
attempt may have had its effect, so pass TENURE_JOB_KEY to other systems as an idempotency key: it \
is the same for all attempts of a job.

The command of a cleanup also gets TENURE_ENDED_JOB, TENURE_ENDED_JOB_KEY, TENURE_ENDED_CAUSE and \
TENURE_ENDED_MAY_HAVE_RUN (1 or 0), which describe the job that has ended badly.

{}", supervise::BACKGROUND_HELP))]
pub(crate) struct WorkArgs {
    queue: String,
    /// Also serve this queue, in turn with the others; can be repeated
    #[arg(long, value_name = "QUEUE")]
    also: Vec<String>,
    /// Number of jobs to run at the same time
    #[arg(
        long,
        short = 'j',
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=1_000)
    )]
    concurrency: u16,
    /// How long a delivery lasts without a heartbeat
    #[arg(long, value_name = "DURATION", value_parser = lease)]
    visibility: Option<Duration>,
    /// Stop a command that runs longer, with TERM, then KILL. This counts as a failed attempt; 0
    /// means no limit
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration,
        default_value = "30m",
        add = ZeroIsAValue
    )]
    timeout: Duration,
    /// How long running jobs may continue after SIGTERM. Then they are stopped, which uses an
    /// attempt
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration,
        default_value = "30s",
        add = ZeroIsAValue
    )]
    grace: Duration,
    /// Name of the worker; each process needs its own [default: host and process]
    #[arg(long, alias = "worker", value_name = "NAME")]
    by: Option<String>,
    /// The command and its arguments, including all flags after it
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs a subcommand of `tenure queue`.
pub(crate) async fn run(common: &CommonArgs, command: QueueCommand) -> CommandResult {
    if let QueueCommand::Work(args) = command {
        return work(common, args).await;
    }

    let client = common.client()?;
    match command {
        QueueCommand::Put(args) => put(&client, *args).await,
        QueueCommand::List(args) => {
            let headings = "QUEUE, READY, LATER, WAITING, LEASED, DEAD, RECEIVERS, OLDEST";
            list!(
                client, QueueListRequest { prefix: args.prefix } => queues, args.limit,
                headings, queue_row
            )
        }
        QueueCommand::Get { queue } => {
            read(&client, &queue).await?;
            show_fields::<v1::QueueGetReply>(queue)
        }
        QueueCommand::Jobs(args) => job::list(&client, args).await,
        QueueCommand::Pause { queue } => set_paused(&client, &queue, true).await,
        QueueCommand::Resume { queue } => set_paused(&client, &queue, false).await,
        QueueCommand::Purge { queue, state, force } => {
            let keeps_begun_jobs = state.is_empty();
            let request = v1::PurgeRequest { states: state, force, ..purge_request(&queue) };
            let purged = purge(&client, request).await?;
            if let Some(count) = purged.with_cleanup {
                err!("note: jobs whose cleanup has not ended were kept ({count})");
            }
            if keeps_begun_jobs {
                note_kept_jobs(&client, &queue).await;
            }
            show::<v1::SweepReply>(queue, || out!("purged {}", purged.count))
        }
        QueueCommand::Delete { queue, force } => delete(&client, &queue, force).await,
        QueueCommand::Cancel(args) => sweeps::cancel(&client, args).await,
        QueueCommand::Continue { queue, rate } => {
            let request = v1::RedriveRequest {
                queue: queue.clone(),
                rate,
                steps_changed: true,
                ..Default::default()
            };
            let total = redrive(&client, request).await?;
            show::<v1::SweepReply>(queue, || out!("continued {}", total.count))
        }
        QueueCommand::Redrive {
            queue,
            jobs: ids,
            contains,
            group,
            to,
            rate,
            require_read,
            include_overtaken,
        } => {
            let request = v1::RedriveRequest {
                queue: queue.clone(),
                ids,
                contains,
                group,
                to,
                rate,
                require_read,
                include_overtaken,
                ..Default::default()
            };
            let total = redrive(&client, request).await?;
            if let Some(count) = total.with_cleanup {
                err!("note: jobs with a cleanup are final, and were skipped ({count})");
            }
            if let Some(count) = total.overtaken {
                err!(
                    "note: jobs that a later job of their group has overtaken were skipped \
                     ({count}). --include-overtaken runs them after it"
                );
            }
            let skipped = total.skipped + total.with_cleanup() + total.overtaken();
            show::<v1::SweepReply>(queue, || out!("redriven {}, skipped {skipped}", total.count))
        }
        QueueCommand::Retry { queue, contains, rate } => {
            // This retries only the jobs in backoff, but the user may have meant the dead ones.
            let counts = read(&client, &queue).await?;
            let dead = counts.dead - counts.cleaning_up;
            if dead > 0 {
                err!(
                    "note: `{} queue redrive {}` retries the dead jobs ({dead})",
                    crate::connection::command_prefix(),
                    operands([&queue])
                );
            }

            let request = v1::RedriveRequest {
                queue: queue.clone(),
                contains,
                rate,
                backoff: true,
                ..Default::default()
            };
            let total = redrive(&client, request).await?;
            show::<v1::SweepReply>(queue, || out!("retried {}", total.count))
        }
        QueueCommand::Configure(args) => configure(&client, *args).await,
        QueueCommand::Work(_) => unreachable!("it was handled above"),
    }
}

fn queue_row(queue: &v1::Queue) -> Vec<String> {
    let later = queue.scheduled + queue.backoff + queue.snoozed + queue.held;
    let waiting = queue.sleeping + queue.waiting + queue.needs_decision;
    let oldest = format_duration_ms(queue.oldest_ready_ms);
    row![queue.name, queue.ready, later, waiting, queue.leased, queue.dead, queue.receivers, oldest]
}

pub(crate) async fn read(client: &Client, name: &str) -> Result<v1::Queue, tenure_client::Error> {
    let reply =
        client.read(v1::QueueGetRequest { name: name.to_owned(), ..Default::default() }).await?;
    Ok(reply.queue.unwrap_or_default())
}

async fn set_paused(client: &Client, name: &str, paused: bool) -> CommandResult {
    // Check that the queue exists. Otherwise, a typo would create a new queue and leave the real
    // one unchanged.
    read(client, name).await?;
    let settings = Some(v1::QueueSettings { paused: Some(paused), ..Default::default() });
    client
        .change(v1::QueueConfigureRequest {
            queue: name.to_owned(),
            settings,
            ..Default::default()
        })
        .await?;
    show::<v1::QueueConfigureReply>(name, || out!("{}", if paused { "paused" } else { "resumed" }))
}

/// Redrives in as many calls as needed, and returns the combined result.
async fn redrive(
    client: &Client,
    mut request: v1::RedriveRequest,
) -> Result<v1::SweepReply, Failure> {
    let mut skipped = 0;
    let mut with_cleanup = 0;
    let mut overtaken = 0;
    loop {
        let part = client.change(request.clone()).await?;
        request.before += part.count;
        skipped += part.skipped;
        with_cleanup += part.with_cleanup();
        overtaken += part.overtaken();
        if part.next.is_empty() {
            let all = v1::SweepReply {
                count: request.before,
                skipped,
                with_cleanup: (with_cleanup > 0).then_some(with_cleanup),
                overtaken: (overtaken > 0).then_some(overtaken),
                ..part
            };
            replace_response(&all);
            return Ok(all);
        }
        request.after = part.next;
    }
}

pub(crate) fn purge_request(queue: &str) -> v1::PurgeRequest {
    v1::PurgeRequest { queue: queue.to_owned(), confirm: queue.to_owned(), ..Default::default() }
}

/// Purges a queue in as many calls as needed, and returns the combined result.
async fn purge(client: &Client, request: v1::PurgeRequest) -> Result<v1::SweepReply, Failure> {
    let mut count = 0;
    loop {
        let part = client.change(request.clone()).await;
        if part.is_err() && count > 0 {
            err!("note: {count} other jobs are already deleted");
        }
        let part = part.map_err(|error| with_cancel_hint(error, &request))?;
        count += part.count;
        if part.next.is_empty() {
            let all = v1::SweepReply { count, ..part };
            replace_response(&all);
            return Ok(all);
        }
    }
}

/// Adds the commands that cancel jobs, if a purge is refused because of their cleanups or steps.
pub(crate) fn with_cancel_hint(error: Error, purge: &v1::PurgeRequest) -> Failure {
    let Some(facts) = error.problem().map(|problem| &problem.facts) else { return error.into() };
    let forced = if facts.contains_key("cleanup_queue") {
        "--force deletes without a cleanup"
    } else if facts.contains_key("job") {
        "--force deletes them, and the record of what they have done"
    } else {
        return error.into();
    };

    let tenure = command_prefix();
    let id = facts.get("name").cloned().unwrap_or_default();
    let mut hint = format!("`{tenure} job cancel {id}` cancels it");
    if purge.ids.is_empty() {
        let queue = operands([&purge.queue]);
        hint += &format!(", and `{tenure} queue jobs {queue}` lists the others");
    }
    Failure::from(error).hint(format!("{hint}. {forced}"))
}

/// Explains why a purge has left jobs that wait to be delivered.
async fn note_kept_jobs(client: &Client, name: &str) {
    let Ok(queue) = read(client, name).await else { return };
    let paused = queue.backoff + queue.snoozed + queue.needs_decision;
    let kept = queue.sleeping + queue.waiting + queue.held + queue.ready + paused;
    if kept > 0 {
        err!(
            "note: the queue still has {kept} of its jobs. Only --state deletes a cleanup, or a \
             job that has begun a step, a wait or a sleep"
        );
    }
}

async fn delete(client: &Client, name: &str, force: bool) -> CommandResult {
    let Some(queue) = optional(read(client, name).await)? else {
        return show::<v1::SweepReply>(name, || print_deleted(false));
    };
    if queue.leased > 0 && !force {
        let failure = Failure::new(
            exit::CONFLICT,
            format!("cannot delete queue `{name}`: it has running jobs"),
        );
        let hint = "stop its workers first. --force deletes all its jobs at once, even unfinished \
            cleanups and jobs that need one";
        return Err(failure.hint(hint));
    }

    let states = job::STATES.map(str::to_owned).into();
    let request = v1::PurgeRequest { states, remove: true, force, ..purge_request(name) };
    let purged = purge(client, request).await?;
    if let Some(count) = purged.with_cleanup {
        let reason = format!(
            "queue `{name}` stays, with the jobs whose cleanup has not ended ({count}). Its other \
             jobs are deleted ({})",
            purged.count
        );
        let hint = "let those cleanups finish, or cancel them, and then delete the queue again";
        return Err(Failure::new(exit::CONFLICT, reason).hint(hint));
    }

    show::<v1::SweepReply>(name, || match purged.count {
        0 => print_deleted(true),
        1 => out!("deleted the queue and 1 job"),
        count => out!("deleted the queue and {count} jobs"),
    })
}

/// Enqueues one job and prints its id, or the id of the job that it duplicates.
pub(crate) async fn put(client: &Client, args: EnqueueArgs) -> CommandResult {
    let on_duplicate = match (args.replace, args.unique) {
        (true, _) => v1::OnDuplicate::ReplacePayload,
        (_, true) => v1::OnDuplicate::Error,
        _ => v1::OnDuplicate::ReturnExisting,
    };
    if let Some(key) = &args.key {
        tenure_client::check_once_key(key)?;
    }

    // Zero means "not set", so a given time becomes at least 1.
    let run_at_unix_ms =
        args.at.map_or(0, |at| u64::try_from(at.as_millisecond()).unwrap_or(0).max(1));
    let job = v1::NewJob {
        run_at_unix_ms,
        merge_key: args.merge_key.unwrap_or_default(),
        merge_scope: v1::MergeScope::UntilStarted.into(),
        key: args.key.unwrap_or_default(),
        key_retention_ms: args.key_retention,
        on_duplicate: on_duplicate.into(),
        // A job that a traced command enqueues belongs to the same trace.
        traceparent: std::env::var("TRACEPARENT").unwrap_or_default(),
        ..args.job.job(args.payload.unwrap_or_default())?
    };
    if args.lines {
        return super::queue_lines::put(client, &args.queue, job).await;
    }

    let has_chosen_payload = args.replace || args.keep_first || args.unique;
    if !job.merge_key.is_empty() && !job.payload_bytes.is_empty() && !has_chosen_payload {
        let failure = Failure::usage("jobs with the same --merge-key keep only one payload");
        return Err(failure.hint("add --replace for the newest, or --keep-first for the first"));
    }

    let parent_job = std::env::var("TENURE_JOB").unwrap_or_default();
    let request =
        v1::EnqueueRequest { queue: args.queue, jobs: vec![job], parent_job, ..Default::default() };
    let job = client.change(request).await?.jobs.pop().unwrap_or_default();

    if ["dead", "cancelled"].contains(&job.state()) {
        err!("warning: job {} has this key, but is {}, so nothing will run", job.id, job.state());
    }
    show::<v1::EnqueueReply>(&job.id, || {
        out!("{}{}", job.id, if job.duplicate { " duplicate" } else { "" })
    })
}

async fn configure(client: &Client, args: ConfigureArgs) -> CommandResult {
    let settings = v1::QueueSettings {
        visibility_ms: args.visibility,
        max_attempts: args.max_attempts,
        backoff_first_ms: args.backoff,
        retention_ms: args.retention,
        dead_retention_ms: args.dead_retention,
        jobs_max: args.jobs_max,
        in_flight: args.in_flight,
        tenant_in_flight: args.tenant_in_flight,
        cleanup: if args.no_cleanup { Some(String::new()) } else { args.cleanup },
        rate_limit: args.rate_limit,
        rate_period_ms: args.rate_period.map(|period| period.as_millis() as u64),
        dead_blocks_group: args.dead_blocks_group,
        paused: (args.pause || args.resume).then_some(args.pause),
        ..Default::default()
    };

    let request = v1::QueueConfigureRequest {
        queue: args.queue.clone(),
        settings: Some(settings),
        ..Default::default()
    };
    client.change(request).await?;
    show_fields::<v1::QueueConfigureReply>(args.queue)
}

// ---- Work ----

/// Runs `tenure queue work`: runs the command for each job, until a signal arrives or the command
/// cannot be started.
async fn work(common: &CommonArgs, args: WorkArgs) -> CommandResult {
    let client = common.retrying_client()?;
    let mut signals = Signals::catch()?;
    if let Some(program) = args.command.first().filter(|program| !exists(program)) {
        let missing = Failure::new(
            exit::NO_SUCH_COMMAND,
            format!("program `{}` not found", program.display()),
        );
        return Err(missing.hint_if(supervise::shell_hint(&args.command)));
    }

    // Once `stop_at` has a time, the worker takes no more jobs, and at that time it interrupts the
    // running ones. A time that is `FOREVER` away lets them finish.
    let (stop_at, stop_receiver) = watch::channel(None);
    let stop_at = Arc::new(stop_at);
    let cannot_run = Arc::new(Mutex::new(None));
    let runner = Arc::new(JobRunner {
        common: common.clone(),
        client: client.clone(),
        command: args.command,
        timeout: Some(args.timeout).filter(|timeout| !timeout.is_zero()),
    });
    let handler = {
        let stop_at = stop_at.clone();
        let cannot_run = cannot_run.clone();
        move |job: Arc<Delivery>| {
            let runner = runner.clone();
            let stop_at = stop_at.clone();
            let cannot_run = cannot_run.clone();
            async move {
                runner.once(&job).await.unwrap_or_else(|failure| {
                    // A command that cannot be started would fail for the next job too, so stop the
                    // worker. If the worker only lost its lease on this job, continue.
                    if failure.exit != exit::LOST {
                        locked(&cannot_run).get_or_insert(failure);
                        stop_at.send_modify(|end| {
                            *end = end.or_else(|| Some(Instant::now() + FOREVER))
                        });
                    }
                    Err(JobFailure::release())
                })
            }
        }
    };

    let work = client
        .queue(&args.queue)
        .work(handler)
        .concurrency(args.concurrency.into())
        .stop_time(STOP_TIMEOUT);
    let work = args.also.iter().fold(work, Work::also);
    // The runner enforces the time limit itself, so that it can report the command's last output.
    let work = work
        .job_timeout(None)
        .worker(args.by.unwrap_or_else(default_holder_name))
        .with(args.visibility, Work::visibility);

    let result =
        stop_on_signals(work.run_under(stop_receiver), &mut signals, &stop_at, args.grace).await;

    if let Some(failure) = locked(&cannot_run).take() {
        return Err(failure
            .hint("the job was released without losing an attempt, and the worker has ended"));
    }
    let counts = result?;
    err!(
        "{} done, {} failed, {} lost, {} released",
        counts.acked,
        counts.failed,
        counts.lost,
        counts.released
    );
    Ok(ExitCode::SUCCESS)
}

/// Waits for the worker, and turns signals into the time at which it interrupts its jobs.
///
/// The first Ctrl-C lets the running jobs finish, and the first SIGTERM gives them `grace`.
/// A second signal interrupts them at once, and so do SIGHUP and SIGQUIT.
async fn stop_on_signals<T>(
    working: impl Future<Output = T>,
    signals: &mut Signals,
    stop_at: &watch::Sender<Option<Instant>>,
    grace: Duration,
) -> T {
    let mut working = std::pin::pin!(working);
    loop {
        tokio::select! {
            result = &mut working => break result,
            signal = signals.next() => match signal {
                Signal::INT | Signal::TERM if stop_at.borrow().is_none() => {
                    let grace = if signal == Signal::INT { FOREVER } else { grace };
                    stop_at.send_replace(Some(Instant::now() + grace));
                    err!("stopping: finishing the running jobs (Ctrl-C again stops them)");
                }
                Signal::INT | Signal::TERM | Signal::HUP | Signal::QUIT => {
                    err!("stopping at once: interrupting the running jobs");
                    stop_at.send_replace(Some(Instant::now()));
                }
                signal => supervise::forward_signal(signal),
            },
        }
    }
}

/// Whether the program exists.
fn exists(program: &OsStr) -> bool {
    if program.as_bytes().contains(&b'/') {
        return Path::new(program).exists();
    }
    std::env::var_os("PATH").is_none_or(|path| {
        std::env::split_paths(&path).any(|directory| directory.join(program).exists())
    })
}

/// Runs the command for each job.
struct JobRunner {
    common: CommonArgs,
    client: Client,
    command: Vec<OsString>,
    timeout: Option<Duration>,
}

impl JobRunner {
    /// Runs the command for one job. The inner result is the outcome to report for the job. The
    /// outer error means that the command has not run.
    async fn once(&self, job: &Arc<Delivery>) -> Result<Result<(), JobFailure>, Failure> {
        // The end of the command's standard error becomes part of a failure's reason.
        let stderr_tail = Arc::new(Mutex::new(Vec::new()));
        let tail = stderr_tail.clone();
        let command = self.command(job).tap_stderr(move |bytes| {
            let mut tail = locked(&tail);
            tail.extend_from_slice(bytes);
            let excess = tail.len().saturating_sub(REASON_BYTES);
            tail.drain(..excess);
        });

        let listener = protection::Listener::bind(job);
        let ended = tokio::select! {
            ended = command.env(protection::VARIABLE, &listener.name).run() => ended?,
            never = listener.serve(job) => never,
        };

        let key = job.key().map(|key| readable(key.as_bytes(), &[]) + ", ").unwrap_or_default();
        let name =
            format!("job {} ({key}attempt {} of {})", job.id(), job.attempt(), job.max_attempts());
        let failed = |reason: &dyn std::fmt::Display| {
            // Log only the reason, because the command's standard error has already been printed.
            err!("{name} failed: {reason}");
            let output = String::from_utf8_lossy(&locked(&stderr_tail)).trim().to_owned();
            Err(JobFailure::retry(if output.is_empty() {
                reason.to_string()
            } else {
                format!("{reason}: {output}")
            }))
        };

        // The outcome depends on whether the supervisor stopped the command, and on its exit code.
        Ok(match (&ended.stopped, ended.status.code()) {
            // It may have ignored the signal and finished, or have handled it and given up.
            (Some(reason), Some(0)) if !job.is_cancel_requested() => {
                let reason = format!("{reason}, but the command then exited with 0");
                err!("{name} may have finished, and is not repeated: {reason}");
                Err(JobFailure::unconfirmed(reason))
            }
            // The job is still ours, but it was cancelled or the worker is stopping.
            (Some(reason), _)
                if job.check().is_ok() && (job.must_stop() || job.is_cancel_requested()) =>
            {
                err!("{name} was stopped: {reason}");
                Err(if job.is_cancel_requested() {
                    JobFailure::release()
                } else {
                    JobFailure::retry(reason.to_string())
                })
            }
            // The command ran out of time, or the job's lease was lost.
            (Some(reason), _) => failed(reason),
            (None, Some(0)) => {
                job.mark_finished();
                Ok(())
            }
            (None, Some(TEMPFAIL)) => Err(JobFailure::release()),
            (None, _) => failed(&ended.status),
        })
    }

    /// Builds the command for one job, with the payload as its input and the details in its
    /// environment.
    fn command(&self, job: &Arc<Delivery>) -> supervise::Command {
        let delivery = job.clone();
        let started = BootTime::now();
        let timeout = self.timeout;

        // This worker may itself run as the command of an outer job. Do not pass on that job's
        // headers and trace.
        let is_nested = std::env::var_os("TENURE_JOB").is_some();
        let mut command = supervise::Command::new(&self.common, &self.command)
            .without_env(|name| {
                name.starts_with("TENURE_HEADER_")
                    || name.starts_with("TENURE_ENDED_")
                    || (is_nested && name == "TRACEPARENT")
            })
            .env("TENURE_QUEUE", job.queue())
            .env("TENURE_JOB", job.id())
            .env("TENURE_JOB_KEY", job.effect_key())
            .token(supervise::Grant::Job, job.token(), &self.client)
            .env("TENURE_ATTEMPT", job.attempt().to_string())
            .env("TENURE_MAX_ATTEMPTS", job.max_attempts().to_string())
            .env("TENURE_GROUP", job.group())
            .env("TENURE_TENANT", job.tenant())
            .finishing_leftovers()
            .input(job.payload());

        if let Some(ended) = job.ended() {
            command = command
                .env("TENURE_ENDED_JOB", &ended.id)
                .env("TENURE_ENDED_JOB_KEY", &ended.effect_key)
                .env("TENURE_ENDED_CAUSE", &ended.cause)
                .env("TENURE_ENDED_MAY_HAVE_RUN", if ended.may_have_run { "1" } else { "0" });
        }

        let (traceparent, _) = job.trace();
        if !traceparent.is_empty() {
            command = command.env("TRACEPARENT", traceparent);
        }
        for (name, value) in job.headers() {
            let plain =
                |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
            let name: String = name.chars().map(plain).collect();
            command = command.env(format!("TENURE_HEADER_{name}"), value);
        }

        command.with_lease(move || Self::lease_status(&delivery, started, timeout))
    }

    /// Decides whether a job's command may continue. A protected command outlasts the job's lease,
    /// but can still be asked to stop.
    fn lease_status(
        delivery: &Delivery,
        started: BootTime,
        timeout: Option<Duration>,
    ) -> LeaseStatus {
        let is_too_long = |timeout: &Duration| BootTime::now().since(started) >= *timeout;
        let is_protected = delivery.is_protected();
        if !is_protected && delivery.check().is_err() {
            // Check first whether the job's lease was lost, because that leaves no time for a
            // graceful stop.
            LeaseStatus::of(delivery.check(), delivery.deadline())
        } else if delivery.is_cancel_requested() {
            LeaseStatus::StopRequested("the job was cancelled".to_owned())
        } else if delivery.must_stop() {
            LeaseStatus::StopRequested("the worker is stopping".to_owned())
        } else if let Some(timeout) = timeout.filter(is_too_long) {
            LeaseStatus::StopRequested(format!(
                "the attempt timed out after {} (--timeout)",
                format_duration(timeout)
            ))
        } else if is_protected {
            LeaseStatus::Unlimited
        } else {
            LeaseStatus::of(delivery.check(), delivery.deadline())
        }
    }
}
