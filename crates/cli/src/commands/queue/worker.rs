//! `tenure queue work` runs a command for each job.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use tenure_client::{BootTime, Client, Delivery, JobFailure, Work};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{BuilderExt as _, default_holder_name, duration, lease, locked, readable};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::output::format_duration;
use crate::supervise::{self, LeaseStatus, Signals, protection};

/// The exit code (EX_TEMPFAIL) that requeues a job without using up an attempt.
const TEMPFAIL: i32 = 75;
/// How many trailing bytes of a failed command's standard error are stored as the failure reason.
const REASON_BYTES: usize = 500;
/// How long a command may take to end after it was asked to stop. Includes the time to kill it.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// A duration longer than any job runs, used for "no deadline".
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3_600);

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
    pub(super) queue: String,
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
    pub(super) visibility: Option<Duration>,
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

/// Runs `tenure queue work`: runs the command for each job, until a signal arrives or the command
/// cannot be started.
pub(super) async fn work(common: &CommonArgs, args: WorkArgs) -> CommandResult {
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
        // headers and trace. A job is not the work of a lock under which its worker runs.
        let is_nested = std::env::var_os("TENURE_JOB").is_some();
        let mut command = supervise::Command::new(&self.common, &self.command)
            .without_env(|name| {
                name.starts_with("TENURE_HEADER_")
                    || name.starts_with("TENURE_ENDED_")
                    || name == crate::connection::fence::VARIABLE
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
