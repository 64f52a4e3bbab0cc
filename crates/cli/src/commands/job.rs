//! `tenure job`: shows and changes single jobs, and lists the jobs of queues.

use std::cmp::Reverse;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand, ValueEnum as _};
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tenure_client::{Client, Code, JobHandle, JobResultError, SendOutcome};
use tenure_replica::ProblemKind;
use tenure_wire::tenure::v1;

use crate::commands::find::RecordPages;
use crate::commands::once::{DecisionArg, ErrorArgs, ResultArgs, for_scope};
use crate::commands::queue::{purge_request, with_cancel_hint};
use crate::common::{
    duration, flag, names_or_lines, operands, print_deleted, quoted, readable, text_or_bytes,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::listing::Listing;
use crate::output::{
    format_duration_ms, format_timestamp, preview, print_extra_table, print_fields, show,
    show_document, single_line,
};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure job get 5-0        its payload, attempts, steps and waits
  tenure job retry 5-0      if it is dead
  tenure job cancel 5-0
  tenure job run-now --queue invoices --key inv-7
  tenure job send --queue invoices --key inv-7 --name paid
  tenure job reconcile --queue invoices --key inv-7 --step mail complete

`tenure queue put` adds a job, and `tenure queue jobs` lists their ids.";

/// The job states, in the order in which a job usually passes through them.
pub(crate) const STATES: [&str; 13] = [
    "scheduled",
    "held",
    "ready",
    "leased",
    "backoff",
    "snoozed",
    "sleeping",
    "waiting",
    "needs-decision",
    "dead",
    "cleaned-up",
    "cancelled",
    "done",
];

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Show a job with its attempts, steps and waits
    Get(JobArg),
    /// Print what the handler of a job has returned
    ///
    /// Exits with 14 if the job has not finished, with 1 and its error if it is dead, with 20 if it
    /// was cancelled, and with 21 if its result was not kept.
    Result {
        #[command(flatten)]
        job: JobArg,
        /// Wait this long for the job to finish
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        wait: Option<Duration>,
    },
    /// Send a value to a job that waits for it, or will (preview)
    ///
    /// The first value wins, and a repeat changes nothing. Exits with 15 if the name has another
    /// value, with 10 if it is too late, with 19 if there is no such job, and with 21 if the job
    /// has ended and is no longer kept.
    Send {
        #[command(flatten)]
        job: JobArg,
        /// Name under which the job waits
        #[arg(long)]
        name: String,
        /// JSON, or any other text
        #[arg(long, default_value = "true", value_name = "TEXT", allow_negative_numbers = true)]
        value: String,
    },
    /// End a job's delay, backoff, snooze or sleep, or let a stopped job try again
    RunNow(JobArg),
    /// Decide the unknown outcome of a job's step
    Reconcile(ReconcileArgs),
    /// Try a dead job again, or end its pause after a failed attempt
    #[command(alias = "redrive")]
    Retry {
        #[command(flatten)]
        job: JobArg,
        /// Retry it even if its time to live is over, or if the record of a `once` in its handler
        /// may have expired, so that this work would run again
        #[arg(long)]
        force: bool,
    },
    /// Let a job go on that was stopped because its handler's steps have changed
    ///
    /// Its new step runs. If it was renamed, this repeats its work: correct the code as
    /// docs/guides/versioning.md shows, and use `run-now` instead.
    Continue(JobArg),
    /// Cancel a job; if it is running, its worker is asked to stop
    ///
    /// If its queue has a cleanup queue, this starts a cleanup, even for a dead job.
    Cancel {
        #[command(flatten)]
        job: JobArg,
        /// Why, for people who check later
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        reason: String,
        /// Do not wait for its worker to stop
        #[arg(long)]
        force: bool,
    },
    /// Delete jobs that are not running
    Delete {
        #[command(flatten)]
        job: JobArg,
        /// More ids. If the first is `-`, each line of standard input has one
        #[arg(value_name = "MORE", requires = "job")]
        more: Vec<String>,
        /// Delete it even if it would miss its cleanup, or has a step or a `once` that is done or
        /// may be. While new work waits after a restore or a rollback, also if it is shown as
        /// running
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct JobArg {
    #[arg(required_unless_present = "key", conflicts_with_all = ["queue", "key"])]
    job: Option<String>,
    /// Queue to which the job with --key was added
    #[arg(long, requires = "key")]
    queue: Option<String>,
    /// Idempotency key of the job, instead of its id
    #[arg(long, requires = "queue")]
    key: Option<String>,
}

impl JobArg {
    /// The id or the key, whichever was given.
    fn name(&self) -> &str {
        self.job.as_deref().or(self.key.as_deref()).unwrap_or_default()
    }

    fn handle(&self, client: &Client) -> JobHandle {
        match &self.queue {
            Some(queue) => client.queue(queue).job(self.name()),
            None => client.job(self.name()),
        }
    }

    fn request(&self) -> v1::JobGetRequest {
        v1::JobGetRequest {
            id: self.job.clone().unwrap_or_default(),
            queue: self.queue.clone().unwrap_or_default(),
            key: self.key.clone().unwrap_or_default(),
            ..Default::default()
        }
    }

    async fn read(&self, client: &Client) -> Result<v1::Job, tenure_client::Error> {
        Ok(client.read(self.request()).await?.job.unwrap_or_default())
    }

    fn owns(&self, step: &v1::StepOfJob) -> bool {
        match &self.queue {
            Some(queue) => step.queue == *queue && step.job_key == self.name(),
            None => step.job_id == self.name(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ReconcileArgs {
    /// The job's id, unless --key is given, and what is known of the step: complete (it was done),
    /// fail (it has failed for good), or release (it was not done, so run it again)
    // These are one argument, because clap cannot leave out the first of two if a flag may follow
    // it.
    #[arg(required = true, value_name = "[JOB] DECISION")]
    words: Vec<String>,
    /// Queue to which the job with --key was added
    #[arg(long, requires = "key")]
    queue: Option<String>,
    /// Idempotency key of the job, instead of its id
    #[arg(long, requires = "queue")]
    key: Option<String>,
    /// Name of the step
    #[arg(long, value_name = "NAME")]
    step: String,
    /// Decide only about this attempt [default: the newest]
    #[arg(long, value_name = "N")]
    token: Option<u64>,
    #[command(flatten)]
    result: ResultArgs,
    #[command(flatten)]
    error: ErrorArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JobListArgs {
    /// Only jobs of this queue
    queue: Option<String>,
    /// Only jobs in this state
    #[arg(long, value_parser = PossibleValuesParser::new(STATES))]
    state: Option<String>,
    /// Only jobs whose key contains this, in upper or lower case
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    key_contains: String,
    /// At most this many
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
}

pub(crate) async fn run(common: &CommonArgs, command: JobCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        JobCommand::Get(job) => {
            let found = job.read(&client).await?;
            show::<v1::JobGetReply>(&found.id, || print_job(&found))
        }
        JobCommand::Result { job, wait } => {
            let result = job.handle(&client).result().wait(wait.unwrap_or_default()).await;
            let result = result.map_err(result_failure)?;
            show::<v1::JobGetReply>(job.name(), || out!("{}", String::from_utf8_lossy(&result)))
        }
        JobCommand::Send { job, name, value } => send(&client, &job, &name, value).await,
        JobCommand::RunNow(job) => run_now(&client, &job).await,
        JobCommand::Reconcile(args) => reconcile(&client, args).await,
        JobCommand::Retry { job, force } => retry(&client, job.read(&client).await?, force).await,
        JobCommand::Continue(job) => continue_job(&client, job.read(&client).await?).await,
        JobCommand::Cancel { job, reason, force } => {
            let v1::JobGetRequest { id, queue, key, .. } = job.request();
            let request =
                v1::JobCancelRequest { id, queue, key, reason, force, ..Default::default() };
            let reply = client.change(request).await?;
            show_cancellation(job.name(), &reply.state)
        }
        JobCommand::Delete { job, more, force } if more.is_empty() && job.name() != "-" => {
            let (name, existed) = delete(&client, &job, force).await?;
            show::<v1::SweepReply>(name, || print_deleted(existed))
        }
        JobCommand::Delete { job, more, force } => {
            let ids = names_or_lines(job.job.into_iter().chain(more).collect())?;
            delete_all(&client, ids, force).await
        }
    }
}

/// Sends a value in the encoding of the clients, so that the server recognises their repeats.
async fn send(client: &Client, job: &JobArg, name: &str, text: String) -> CommandResult {
    let json = match serde_json::from_str(&text) {
        // A long number would lose digits.
        Ok(Value::Number(_)) => text,
        Ok(mut value) => {
            value.sort_all_objects();
            value.to_string()
        }
        Err(_) => Value::String(text).to_string(),
    };
    let outcome = job.handle(client).send(name, json).await?;

    let (code, reason) = match outcome {
        SendOutcome::Stored => return show::<v1::JobSendReply>(job.name(), || out!("stored")),
        SendOutcome::Repeat => {
            return show::<v1::JobSendReply>(job.name(), || out!("repeat: it was stored before"));
        }
        SendOutcome::Conflict => (
            exit::MISMATCH,
            format!("conflict: `{name}` has another value, or is a step or a sleep"),
        ),
        SendOutcome::TooLate => {
            (exit::CONFLICT, format!("too late: `{name}` has timed out, or its job has ended"))
        }
    };
    Err(Failure::new(code, format!("{reason}, so the value was not stored")))
}

async fn run_now(client: &Client, job: &JobArg) -> CommandResult {
    let name = job.name();
    let handle = job.handle(client);
    if handle.run_now().await? {
        return show::<v1::JobRunNowReply>(name, || out!("job {name} is due now"));
    }

    let job = handle.status().await?;
    let reason = format!("cannot run job {name} now: its state is {}", describe_state(&job));
    Err(Failure::new(exit::CONFLICT, reason).hint_if(next_action(&job)))
}

async fn reconcile(client: &Client, args: ReconcileArgs) -> CommandResult {
    let ReconcileArgs { words, queue, key, step, token, result, error } = args;
    let usage =
        || Failure::usage("name the job by its id or by --key, and add complete, fail or release");
    let (id, decision) = match (&words[..], &key) {
        ([id, decision], None) => (Some(id.clone()), decision),
        ([decision], Some(_)) => (None, decision),
        _ => return Err(usage()),
    };
    let ignore_case = false;
    let decision = DecisionArg::from_str(decision, ignore_case).map_err(|_| usage())?;
    let decision = decision.with(result, error)?;

    let job = JobArg { job: id, queue, key };
    let Some(v1::JobStep { scope, key, .. }) = find_step(client, &job, &step).await? else {
        let reason = format!("job {} has no step `{step}` to decide", job.name());
        let hint = format!(
            "`{} once list --state needs-reconcile` lists the unknown outcomes",
            command_prefix()
        );
        return Err(Failure::new(exit::NOT_FOUND, reason).hint(hint));
    };

    let decision = for_scope(&scope, decision);
    client.idempotent(&scope).reconcile(&key, token.unwrap_or_default(), decision).await?;
    show::<v1::IdempotencyReconcileReply>(&step, || {
        out!("decided step `{step}` of job {}", job.name())
    })
}

/// Finds the scope and the key of a step's record.
async fn find_step(
    client: &Client,
    job: &JobArg,
    name: &str,
) -> Result<Option<v1::JobStep>, Failure> {
    let status = optional(job.handle(client).status().await)?.unwrap_or_default();
    let mut steps = status.steps;

    // A cleanup may wait for a step of its ended job.
    let is_own = steps.iter().any(|step| step.name == name && step.state == "needs-reconcile");
    if let Some(ended) = status.ended
        && !is_own
        && status.waiting_for.iter().any(|awaited| awaited == name)
    {
        steps = client.job(ended.id).status().await?.steps;
    }
    if let Some(step) = steps.into_iter().find(|step| step.name == name && !step.key.is_empty()) {
        return Ok(Some(step));
    }

    // A step with an unknown outcome outlives its job.
    let mut pages = RecordPages::new(client, None, "needs-reconcile");
    while let Some(records) = pages.next().await? {
        for v1::IdempotencyRecord { scope, key, step, .. } in records {
            if step.is_some_and(|step| step.name == name && job.owns(&step)) {
                return Ok(Some(v1::JobStep { scope, key, ..Default::default() }));
            }
        }
    }
    Ok(None)
}

pub(crate) fn decision_hint(id: &str, step: &str) -> String {
    format!(
        "decide with `{} job reconcile {id} {} DECISION`",
        command_prefix(),
        flag("--step", step)
    )
}

/// The command that lets a job continue, if there is one.
fn next_action(job: &v1::Job) -> Option<String> {
    let tenure = command_prefix();
    let id = &job.id;
    if let Some(cleanup) = &job.cleanup {
        return next_action_after_cleanup(job, cleanup);
    }

    Some(match &*job.state {
        // A cleanup waits for the handler or a step of its job, and should not be hurried.
        "scheduled" if job.ended.is_some() => return None,
        "snoozed" if !job.waiting_for.is_empty() => return None,
        "scheduled" | "backoff" | "snoozed" | "sleeping" => {
            format!("`{tenure} job run-now {id}` ends the pause")
        }
        "waiting" => {
            let is_awaited =
                |wait: &&v1::JobWait| !wait.sleep && job.waiting_for.contains(&wait.name);
            let name = flag("--name", &job.waits.iter().find(is_awaited)?.name);
            format!("`{tenure} job send {id} {name} --value VALUE` ends the wait")
        }
        "needs-decision" if is_stopped(job) => format!(
            "correct the handler, and then `{tenure} job run-now {id}` tries it at once. Only if the \
             new work repeats nothing, let it run as it is: `{tenure} job continue {id}`, or for \
             all such jobs `{tenure} queue continue {}`",
            operands([&job.queue])
        ),
        "needs-decision" if awaits_once(job) => {
            format!("decide its key, which `{tenure} once list --state needs-reconcile` shows")
        }
        "needs-decision" => {
            let hint = decision_hint(id, job.waiting_for.first()?);
            let release =
                if job.ended.is_some() { "if it had no effect" } else { "to run it again" };
            format!("{hint}: complete, fail, or release {release}")
        }
        "dead" if job.reason_code() == "value-unread" => format!(
            "fix the handler, and run `{tenure} queue redrive --require-read {} {id}`. Or act on \
             the value yourself: `{tenure} job retry {id}` lets the job finish without it",
            operands([&job.queue])
        ),
        "dead" if job.reason == "its time to live has ended" => {
            format!("`{tenure} job retry {id} --force` runs it all the same")
        }
        "dead" if !job.details_expired => format!("`{tenure} job retry {id}` tries it again"),
        _ => return None,
    })
}

fn next_action_after_cleanup(job: &v1::Job, cleanup: &v1::JobCleanup) -> Option<String> {
    let tenure = command_prefix();
    let needs_person = has_succeeded_too_late(job) || cleanup.state == "cancelled";
    match &*cleanup.state {
        "dead" if has_succeeded_too_late(job) => Some(format!(
            "its cleanup was stopped: check `{tenure} job get {}`, and then cancel or retry that",
            cleanup.id
        )),
        "done" | "cancelled" if needs_person && job.state == "dead" => Some(format!(
            "put its effects right by hand, and then dismiss it with `{tenure} job cancel {}`",
            job.id
        )),
        "done" | "cancelled" => None,
        "dead" => Some(format!("`{tenure} job retry {}` tries its cleanup again", cleanup.id)),
        _ => Some(format!("`{tenure} job get {}` shows its cleanup", cleanup.id)),
    }
}

fn is_stopped(job: &v1::Job) -> bool {
    job.reason_code() == "steps-changed"
}

fn awaits_once(job: &v1::Job) -> bool {
    job.reason_code() == "once-undecided"
}

fn has_succeeded_too_late(job: &v1::Job) -> bool {
    job.reason_code() == "succeeded-late"
}

/// A job's id, with its key if it has one.
pub(crate) fn job_title(id: &str, key: &str) -> String {
    if key.is_empty() { id.to_owned() } else { format!("{id} ({})", readable(key.as_bytes(), &[])) }
}

/// A job's state, with what it waits for.
fn describe_state(job: &v1::Job) -> String {
    let names = job.waiting_for.join("`, `");
    match &*job.state {
        "waiting" => format!("waiting for `{names}`"),
        "sleeping" => format!("sleeping in `{names}`"),
        "needs-decision" if is_stopped(job) => format!("needs-decision: `{names}` not replayed"),
        "needs-decision" if awaits_once(job) => "needs-decision on a `once`".to_owned(),
        "needs-decision" => format!("needs-decision on step `{names}`"),
        "snoozed" if !names.is_empty() => format!("snoozed while step `{names}` runs"),
        state if job.cancel_requested => format!("{state}, and asked to stop"),
        state => state.to_owned(),
    }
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
async fn retry(client: &Client, job: v1::Job, force: bool) -> CommandResult {
    let id = job.id.clone();
    let title = job_title(&id, job.key());
    let backoff = job.state == "backoff";
    let request = v1::RedriveRequest {
        queue: job.queue.clone(),
        ids: vec![id.clone()],
        backoff,
        force,
        ..Default::default()
    };
    let reply = client.change(request).await?;
    if reply.count > 0 {
        return show::<v1::SweepReply>(&id, || out!("job {title} will be retried"));
    }

    if reply.expired_records.is_some() {
        let reason = format!(
            "cannot retry job {title}: the record of a `once` in its handler may have expired, so \
             that work would run again"
        );
        let hint = format!(
            "check what it has done. `{0} job cancel {id}` ends it, and `{0} job retry {id} \
             --force` runs it all the same",
            command_prefix()
        );
        return Err(Failure::new(exit::CONFLICT, reason).hint(hint));
    }

    if reply.expired.is_some() {
        let reason = format!("cannot retry job {title}: its time to live is over");
        let hint = format!("`{} job retry {id} --force` runs it all the same", command_prefix());
        return Err(Failure::new(exit::CONFLICT, reason).hint(hint));
    }

    let reason = match &*reply.key_holder {
        _ if job.cleanup.is_some() => "it has a cleanup, which may undo its work".to_owned(),
        "" if job.state == "dead" => "its queue is full".to_owned(),
        "" => format!("its state is {}, and only failed jobs can be retried", describe_state(&job)),
        other => format!("job {other} has its key"),
    };
    let hint = next_action(&job).filter(|_| job.state != "dead" || job.cleanup.is_some());
    Err(Failure::new(exit::CONFLICT, format!("cannot retry job {title}: {reason}")).hint_if(hint))
}

async fn continue_job(client: &Client, job: v1::Job) -> CommandResult {
    let title = job_title(&job.id, job.key());
    let request = v1::RedriveRequest {
        queue: job.queue.clone(),
        ids: vec![job.id.clone()],
        steps_changed: true,
        ..Default::default()
    };
    if client.change(request).await?.count > 0 {
        return show::<v1::SweepReply>(&job.id, || out!("job {title} continues"));
    }

    let reason = format!("job {title} is not stopped: its state is {}", describe_state(&job));
    Err(Failure::new(exit::CONFLICT, reason).hint_if(next_action(&job)))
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

/// Deletes many jobs at once. One that cannot be deleted does not stop the others.
async fn delete_all(client: &Client, ids: Vec<String>, force: bool) -> CommandResult {
    const AT_ONCE: usize = 64;

    let total = ids.len();
    let deletions = futures_util::stream::iter(ids).map(async |id| {
        delete(client, &JobArg { job: Some(id), queue: None, key: None }, force).await
    });
    let mut deletions = deletions.buffered(AT_ONCE);

    let (mut count, mut skipped) = (0u64, 0u64);
    let mut last_failure = None;
    while let Some(deletion) = deletions.next().await {
        match deletion {
            Ok((_, existed)) => count += u64::from(existed),
            Err(failure) if failure.exit == exit::UNAVAILABLE => {
                return Err(failure.hint("some of the jobs are not deleted: repeat the command"));
            }
            Err(failure) => {
                err!("{}", single_line(&failure.message));
                skipped += 1;
                last_failure = Some(failure);
            }
        }
    }

    let document = json!({ "count": count.to_string(), "skipped": skipped.to_string() });
    let shown = show_document(count, document, || out!("deleted {count} of {total}"));
    let Some(failure) = last_failure else { return shown };
    Err(Failure { message: format!("{skipped} of the jobs were not deleted"), ..failure })
}

/// Deletes a job by purging it from its queue, or explains why the server kept it. Returns its
/// name, and whether it existed.
async fn delete(client: &Client, job: &JobArg, force: bool) -> Result<(String, bool), Failure> {
    let Some(job) = optional(job.read(client).await)? else {
        // An operator who takes this for a deletion would resume, and the job would run again.
        if has_lost_writes(client).await? {
            let reason = format!("job {} was not found, so nothing is deleted", quoted(job.name()));
            let hint = "check that you may read its queue. `tenure backup mark-done` keeps the key \
                of a lost job used";
            return Err(Failure::new(exit::NOT_FOUND, reason).hint(hint));
        }
        return Ok((job.name().to_owned(), false));
    };
    let id = job.id.clone();
    let request = v1::PurgeRequest { ids: vec![id.clone()], force, ..purge_request(&job.queue) };
    let reply = client.change(request.clone()).await;
    let mut reply = reply.map_err(|error| with_cancel_hint(error, &request))?;

    // The jobs that ran when the lost period began are the likeliest to have finished in it.
    let is_running = reply.count == 0 && reply.with_cleanup.is_none();
    let may_have_finished = is_running && has_lost_writes(client).await?;
    if may_have_finished && force {
        let states = vec!["leased".to_owned()];
        reply = client.change(v1::PurgeRequest { states, ..request }).await?;
    }

    if reply.count > 0 {
        return Ok((id, true));
    }

    let title = job_title(&id, job.key());
    let refused =
        |reason| Failure::new(exit::CONFLICT, format!("cannot delete job {title}: {reason}"));
    if reply.with_cleanup.is_some() {
        return Err(refused("its cleanup still needs it").hint_if(next_action(&job)));
    }

    let (tenure, id) = (command_prefix(), quoted(&id));
    let hint = if may_have_finished {
        format!("if it has finished in the lost period, run `{tenure} job delete {id} --force`")
    } else {
        format!("`{tenure} job cancel {id}` stops it")
    };
    Err(refused("it is running").hint(hint))
}

/// Whether new work waits for an operator, after a restore or a rollback.
async fn has_lost_writes(client: &Client) -> Result<bool, Failure> {
    let status = client.read(v1::StatusGetRequest { linearizable: true }).await?;
    let kinds = [ProblemKind::Restored, ProblemKind::RolledBack].map(ProblemKind::name);
    Ok(status.alarms.iter().any(|alarm| kinds.contains(&alarm.as_str())))
}

/// Lists the jobs of one queue, or of all queues with a column for the queue.
pub(crate) async fn list(client: &Client, args: JobListArgs) -> CommandResult {
    let is_all_queues = args.queue.is_none();
    let queue_heading = if is_all_queues { "QUEUE, " } else { "" };
    let headings = format!("JOB, {queue_heading}STATE, ATTEMPT, AGE, KEY, PAYLOAD, REASON");
    let row = |job: &v1::Job| {
        let mut row = job_row(job);
        if is_all_queues {
            row.insert(1, job.queue.clone());
        }
        row
    };

    let mut listing = Listing::new(&headings, "jobs", args.limit);
    let state = args.state.as_deref().unwrap_or("all");
    let mut request = v1::JobListRequest {
        queue: args.queue.unwrap_or_default(),
        all_queues: is_all_queues,
        state: state.to_owned(),
        key_contains: args.key_contains,
        ..Default::default()
    };
    loop {
        // At the limit, ask for one more job, to learn whether the list is cut short.
        request.limit = listing.page_size().or(Some(1));
        let page = client.read(request.clone()).await.map_err(|error| {
            let is_old_member = is_all_queues && error.code() == Some(Code::Invalid);
            let hint = "name a queue: members before 0.2.0 cannot list the jobs of all queues";
            Failure::from(error).hint_if(is_old_member.then(|| hint.to_owned()))
        })?;
        let is_at_limit = listing.page_size().is_none();
        if is_at_limit && !page.jobs.is_empty() {
            return listing.finish_truncated();
        }

        listing.print_response::<v1::JobListReply>(page.jobs.iter().map(row).collect())?;
        request.after = page.next;
        if request.after.is_empty() {
            return listing.finish();
        }
    }
}

fn job_row(job: &v1::Job) -> Vec<String> {
    let reason = match job.attempts.last() {
        _ if !job.waiting_for.is_empty() => describe_state(job),
        _ if job.state == "done" && !job.unread.is_empty() => {
            format!("unread: {}", job.unread.join(", "))
        }
        Some(attempt) if job.state != "done" && !attempt.error.is_empty() => attempt.error.clone(),
        _ => job.reason.clone(),
    };
    let reason = match &job.cleanup {
        Some(_) if has_succeeded_too_late(job) => job.reason.clone(),
        Some(cleanup) => format!("cleanup {}; {reason}", cleanup.state),
        None => reason,
    };

    let age = format_duration_ms(job.age_ms);
    let key = readable(job.key.as_deref().unwrap_or("-").as_bytes(), &[]);
    row![
        job.id,
        job.state,
        job.attempt,
        age,
        key,
        preview(payload(job)),
        preview(reason.as_bytes())
    ]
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
    let tick = job.headers.get("tenure-tick-ms").and_then(|unix_ms| unix_ms.parse().ok());
    let headers: Vec<_> =
        job.headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let stays = job.state == "dead" && job.remaining_ms == 0 && !job.details_expired;
    let remaining = match job.remaining_ms {
        0 if stays && job.cleanup.is_none() => "until it is retried, cancelled or deleted".into(),
        0 => String::new(),
        remaining_ms => format_duration_ms(remaining_ms),
    };
    let remaining_label = match &*job.state {
        _ if stays => "kept",
        _ if is_finished(job) => "kept for",
        "leased" => "visibility left",
        "waiting" => "times out in",
        "needs-decision" => "checks again in",
        _ => "ready in",
    };

    let cleanup = job.cleanup.as_ref().map(|it| format!("job {}, {}", it.id, it.state));
    let ended = job.ended.as_ref().map(|it| format!("job {}, {}", it.id, it.cause));

    // Empty fields are not printed.
    print_fields(&[
        ("job", job.id.clone()),
        ("queue", job.queue.clone()),
        ("key", job.key().to_owned()),
        ("state", describe_state(job)),
        ("tick", tick.map(format_timestamp).unwrap_or_default()),
        ("reason", job.reason.clone()),
        ("cleanup", cleanup.unwrap_or_default()),
        ("cleanup of", ended.unwrap_or_default()),
        ("payload", excerpt(payload(job), job.payload_size)),
        ("progress", job.progress.clone()),
        ("result", excerpt(result, result.len() as u64)),
        ("unread values", job.unread.join(", ")),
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
        ("to continue", next_action(job).unwrap_or_default()),
    ]);
    print_timeline(job);
}

fn is_finished(job: &v1::Job) -> bool {
    ["done", "dead", "cancelled"].contains(&&*job.state)
}

/// One row of a job's timeline. Its times are in milliseconds before now.
#[derive(Default)]
struct Event {
    began_ms: u64,
    ended_ms: Option<u64>,
    title: String,
    outcome: String,
    detail: String,
}

/// Prints what has happened to a job, oldest first.
fn print_timeline(job: &v1::Job) {
    let moment =
        |began_ms, title: &str| Event { began_ms, title: title.to_owned(), ..Event::default() };

    let mut events = Vec::new();
    if !job.details_expired {
        events.push(moment(job.age_ms, "enqueued"));
    }
    events.extend(attempt_events(job));
    events.extend(job.steps.iter().map(|step| step_event(job, step)));
    events.extend(job.waits.iter().map(wait_event));
    events.extend(job.dropped_values.iter().map(|value| Event {
        outcome: format!("dropped: {}", value.outcome),
        detail: readable(value.value.as_bytes(), &[]),
        ..moment(value.age_ms, &format!("  value {}", value.name))
    }));
    if is_finished(job) {
        events.push(moment(job.since_ms, &job.state));
    }
    events.sort_by_key(|event| Reverse(event.began_ms));

    let rows = events.into_iter().map(|event| {
        let took = event.ended_ms.map(|ended_ms| event.began_ms.saturating_sub(ended_ms));
        let took = took.map(format_duration_ms).unwrap_or_default();
        let when = format_duration_ms(event.began_ms) + " ago";
        row![when, event.title, event.outcome, took, event.detail]
    });
    print_extra_table("WHEN, EVENT, OUTCOME, TOOK, DETAIL", rows);
}

/// The deliveries of a job. Those that have ended with the same error in a row share one event.
fn attempt_events(job: &v1::Job) -> Vec<Event> {
    // The delivery that has finished the job, or is still running, is not among the past ones.
    let mut deliveries = job.attempts.clone();
    if job.run_ms.is_some() || job.state == "leased" {
        let how = match &*job.state {
            "leased" => "running",
            "done" => "succeeded",
            _ => "cancelled",
        };
        deliveries.push(v1::PastAttempt {
            attempt: job.attempt,
            worker: job.worker.clone(),
            began_ms: job.since_ms + job.run_ms(),
            ended_ms: job.since_ms,
            how: how.to_owned(),
            ..Default::default()
        });
    }

    let is_same_error = |a: &v1::PastAttempt, b: &v1::PastAttempt| {
        !a.error.is_empty() && a.error == b.error && a.how == b.how
    };
    let mut events: Vec<Event> = Vec::new();
    for group in deliveries.chunk_by(is_same_error) {
        let first = &group[0];
        let last = &group[group.len() - 1];

        let is_wake = events.last().is_some_and(|previous| previous.outcome == "suspended");
        let mut title = if first.attempt < last.attempt {
            format!("attempts {} to {}", first.attempt, last.attempt)
        } else if is_wake {
            "resumed".to_owned()
        } else {
            format!("attempt {}", first.attempt)
        };
        if !first.worker.is_empty() && group.iter().all(|other| other.worker == first.worker) {
            title += &format!(" by {}", first.worker);
        }

        let outcome = match group.len() {
            1 => first.how.clone(),
            count => format!("{} {count} times", first.how),
        };
        events.push(Event {
            began_ms: first.began_ms,
            ended_ms: (last.how != "running").then_some(last.ended_ms),
            title,
            outcome,
            detail: first.error.clone(),
        });
    }
    events
}

fn step_event(job: &v1::Job, step: &v1::JobStep) -> Event {
    let detail = match step.attempts {
        _ if step.state == "needs-reconcile" && !step.key.is_empty() => {
            decision_hint(&job.id, &step.name)
        }
        _ if step.error.is_some() => step.error().to_owned(),
        0 | 1 => String::new(),
        attempts => format!("{attempts} attempts"),
    };
    Event {
        began_ms: step.began_ms,
        ended_ms: step.ended_ms,
        title: format!("  step {}", step.name),
        outcome: step.state.clone(),
        detail,
    }
}

/// A wait or a sleep. A value that no wait has asked for yet appears at its arrival.
fn wait_event(wait: &v1::JobWait) -> Event {
    let kind = match wait.began_ms {
        None => "value",
        Some(_) if wait.sleep => "sleep",
        Some(_) => "wait",
    };
    let detail = if wait.state == "pending" {
        format!("{} left", format_duration_ms(wait.remaining_ms))
    } else {
        excerpt(wait.value.as_bytes(), wait.value_size)
    };
    Event {
        began_ms: wait.began_ms.unwrap_or(wait.ended_ms()),
        ended_ms: wait.began_ms.and(wait.ended_ms),
        title: format!("  {kind} {}", wait.name),
        outcome: wait.state.clone(),
        detail,
    }
}
