//! `tenure queue`: adds jobs, shows and configures queues, and runs a command for each job.
//!
//! `work` passes the payload of a job on standard input, and its id and token in the environment.
//! While the command runs, the delivery is extended. If the delivery is lost or the job is
//! cancelled, the command is stopped. Exit code 0 acknowledges the job, 75 (EX_TEMPFAIL) releases
//! it, and any other is a failed attempt. The worker retries reporting the result until a server
//! responds. If the command cannot be started, the worker exits, and no job loses an attempt.

mod lines;
pub(crate) mod sweeps;
mod worker;

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use tenure_client::{Client, Error};
use tenure_wire::tenure::v1;

use self::worker::{WorkArgs, work};
use crate::arguments::zero::ZeroIsAValue;
use crate::commands::job;
use crate::common::{
    duration, duration_ms, lease_ms, long_duration_ms, operands, parse_pair, payload, print_deleted,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::{ListArgs, format_duration_ms, replace_response, show, show_fields};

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
        /// Delete jobs even if they would miss their cleanups, or have a step or a `once` that is
        /// done or may be
        #[arg(long)]
        force: bool,
    },
    /// Delete a queue with its settings and all its jobs
    Delete {
        queue: String,
        /// Delete it even if jobs are running, would miss their cleanups, or are unfinished and
        /// have a step or a `once` that is done or may be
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
    /// Add a job for each line of standard input that is not blank, and print a line for each. It
    /// begins when the input has ended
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
    /// With either key: keep the payload of the first job, and drop this one
    #[arg(long, requires = "keys", conflicts_with_all = ["replace", "unique"])]
    keep_first: bool,
    /// With either key: fail if there is such a job (exit code 10)
    #[arg(long, requires = "keys")]
    unique: bool,
    /// After a restore: the job was lost, and may have begun, so each of its steps has an unknown
    /// outcome. This works while new work waits
    #[arg(long, conflicts_with_all = ["lines", "merge_key"])]
    repair: bool,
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
    /// Begin no attempt after this time, unless a step is done or may be, or a wait has begun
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
    /// Deliveries to each tenant in any --tenant-rate-period; 0 means no limit
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    tenant_rate_limit: Option<u64>,
    /// The period of --tenant-rate-limit, 1s at first
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    tenant_rate_period: Option<Duration>,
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
            if let Some(count) = total.expired_records {
                err!(
                    "note: jobs whose `once` may have expired, and would run again, were skipped \
                     ({count}). Check what each has done, and then run `{} job retry JOB --force`",
                    command_prefix()
                );
            }
            if let Some(count) = total.expired {
                err!(
                    "note: jobs whose time to live is over were skipped ({count}). `{} job retry \
                     JOB --force` runs one all the same",
                    command_prefix()
                );
            }
            let expired = total.expired() + total.expired_records();
            let skipped = total.skipped + total.with_cleanup() + total.overtaken() + expired;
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
    let mut expired_records = 0;
    let mut expired = 0;
    loop {
        let part = client.change(request.clone()).await?;
        request.before += part.count;
        skipped += part.skipped;
        with_cleanup += part.with_cleanup();
        overtaken += part.overtaken();
        expired_records += part.expired_records();
        expired += part.expired();
        if part.next.is_empty() {
            let all = v1::SweepReply {
                count: request.before,
                skipped,
                with_cleanup: (with_cleanup > 0).then_some(with_cleanup),
                overtaken: (overtaken > 0).then_some(overtaken),
                expired_records: (expired_records > 0).then_some(expired_records),
                expired: (expired > 0).then_some(expired),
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
        _ if args.keep_first && args.key.is_some() => v1::OnDuplicate::KeepFirst,
        _ => v1::OnDuplicate::ReturnExisting,
    };
    // The keys of lines are their numbers, so a changed list would lose its new lines in silence.
    if args.lines && on_duplicate == v1::OnDuplicate::KeepFirst {
        return Err(Failure::usage("--lines cannot be combined with --key and --keep-first"));
    }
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
        return lines::put(client, &args.queue, job).await;
    }

    let has_chosen_payload = args.replace || args.keep_first || args.unique;
    if !job.merge_key.is_empty() && !job.payload_bytes.is_empty() && !has_chosen_payload {
        let failure = Failure::usage("jobs with the same --merge-key keep only one payload");
        return Err(failure.hint("add --replace for the newest, or --keep-first for the first"));
    }

    let parent_job = std::env::var("TENURE_JOB").unwrap_or_default();
    let request = v1::EnqueueRequest {
        queue: args.queue,
        jobs: vec![job],
        parent_job,
        repair: args.repair,
        ..Default::default()
    };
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
        tenant_rate_limit: args.tenant_rate_limit,
        tenant_rate_period_ms: args.tenant_rate_period.map(|period| period.as_millis() as u64),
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
