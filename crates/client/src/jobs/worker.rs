//! A worker runs a handler for each job that `receive_loop.rs` gives it, and reports the outcome.
//!
//! - It starts a handler only while half of the delivery's lease is left.
//! - It extends the delivery while the handler runs, and drops the handler if the delivery is lost,
//!   the job is cancelled or the attempt times out. Running steps outlast a cancellation, and
//!   `scope.rs` says what outlasts an outage.
//! - It retries its report until a member responds, and extends the delivery meanwhile. It
//!   acknowledges a job that succeeded late, unless the handler has learned that it should stop.
//! - It logs errors and panics of the handler, and the start and end of an outage, with `tracing`.
//! - To stop, it takes no new jobs, lets the running ones finish or hands them over between two
//!   steps, and then returns.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::jobs::abandoned_handlers::{AbandonedHandler, RunningHandler, abandon, log_group_hold};
use crate::jobs::delivery::Delivery;
use crate::jobs::handle::JobResult;
use crate::jobs::job_failure::{DynError, JobAction, JobFailure};
use crate::jobs::queue::{Queue, Receive};
use crate::jobs::receive_loop::ReceiveLoop;
use crate::leases::job_lease::Supervision;
use crate::leases::lease::LostReason;
use crate::once::foreign_errors::unless_panic;
use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::setters;
use crate::transport::error::{Code, Error, Problem};
use crate::transport::renewal_thread::Renewable;
use crate::transport::requests::jitter;
use crate::transport::trace::Span;

/// The shortest time between two reports of a job's progress, each of which is a write.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long running jobs may continue after the worker was stopped.
const GRACE: Duration = Duration::from_secs(30);
/// How long a worker waits for a handler that has timed out, but blocks its thread.
const ABANDON_AFTER: Duration = Duration::from_secs(5);

impl Queue {
    /// Creates a worker that runs `handler` for each job. Configure it, then call
    /// [`Work::run_until`].
    ///
    /// `Ok` acknowledges the job with its [result](JobResult). `Err` decides what happens to it: an
    /// error or a panic means another attempt, and is logged with `tracing`. The delivery is
    /// extended while the handler runs. If the delivery is lost, the job is cancelled or
    /// [`Work::job_timeout`] has passed, the handler is dropped at its next `.await`. A
    /// cancellation first lets a running step and `once` calls finish.
    ///
    /// Each job gets its own clone of `handler`, so it can be an `async move` closure that captures
    /// a connection pool or a client. Put anything that the jobs share into an [`Arc`].
    ///
    /// Calls in the handler wait out an outage, unless they are made in a spawned task. If the
    /// delivery's deadline passes meanwhile, the handler is dropped too, except during a step or a
    /// `once` that no other worker can begin.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tokio::signal::unix::{SignalKind, signal};
    ///
    /// let work = client.queue("mail").work(async move |job| {
    ///     println!("sending {}", job.payload_str().ok_or("not text")?);
    ///     Ok::<(), &'static str>(())
    /// });
    /// let mut sigterm = signal(SignalKind::terminate()).expect("signals are available");
    /// let stop = async { _ = sigterm.recv().await };
    /// let done = work.concurrency(4).worker("mailer-1").run_until(stop).await?;
    /// println!("{} jobs done, {} failed", done.acked, done.failed);
    /// # Ok(()) }
    /// ```
    #[must_use = "a worker does nothing before it runs"]
    pub fn work<F, R, T, E>(&self, handler: F) -> Work
    where
        F: FnOnce(Arc<Delivery>) -> R + Clone + Send + Sync + 'static,
        R: Future<Output = Result<T, E>> + Send + 'static,
        T: JobResult,
        E: Into<JobFailure> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |job| {
            let running = handler.clone()(job.clone());
            Box::pin(async move {
                let result = running.await.map_err(Into::<JobFailure>::into)?;
                let _ = job.result.set(result.into_bytes());
                Ok(())
            })
        });

        let uname = rustix::system::uname();
        let name = format!("{}/{}", uname.nodename().to_string_lossy(), std::process::id());
        Work {
            queue: self.clone(),
            receive: self.receive().worker(name),
            handler,
            on_error: ErrorHook(Arc::new(|_, _| {})),
            concurrency: 1,
            grace: GRACE,
            job_timeout: Some(Work::JOB_TIMEOUT),
            stop_time: Duration::ZERO,
        }
    }
}

type Handler =
    Arc<dyn Fn(Arc<Delivery>) -> BoxFuture<'static, Result<(), JobFailure>> + Send + Sync>;
type OnError = dyn Fn(&DynError, &Delivery) + Send + Sync;

#[derive(Clone)]
pub(crate) struct ErrorHook(Arc<OnError>);

impl fmt::Debug for ErrorHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ErrorHook")
    }
}

/// A worker before it runs; see [`Queue::work`].
pub struct Work {
    pub(crate) queue: Queue,
    pub(crate) receive: Receive,
    handler: Handler,
    on_error: ErrorHook,
    pub(crate) concurrency: usize,
    grace: Duration,
    pub(crate) job_timeout: Option<Duration>,
    stop_time: Duration,
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Work")
            .field("queue", &self.queue.name)
            .field("concurrency", &self.concurrency)
            .finish()
    }
}

/// The number of jobs that a worker has processed, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkStats {
    /// Jobs whose handler succeeded, and whose acknowledgement was accepted.
    pub acked: u64,
    /// Jobs whose handler failed, timed out, or was interrupted at the end of the grace period.
    pub failed: u64,
    /// Deliveries that were lost or cancelled while the handler ran, or whose outcome could not be
    /// reported.
    pub lost: u64,
    /// Deliveries that ended without using an attempt, as at a wait, a snooze or a handover.
    pub released: u64,
}

/// How a job has left its slot. Except for the first two, each counts in a field of [`WorkStats`].
pub(crate) enum SlotOutcome {
    /// The handler has succeeded, and the server does not know that yet.
    NeedsAck(Arc<Delivery>),
    /// The worker keeps the job for its group, but needs no slot for that.
    Abandoned(Box<AbandonedHandler>),
    Acked,
    Failed,
    Lost,
    Released,
}

setters! { impl Work;
    /// How many jobs to run at the same time. Default: 1.
    fn concurrency(it, concurrency: usize) { it.concurrency = concurrency.max(1) }

    /// Also serves this queue, in turn with the others: at most 64. [`Delivery::queue`] has the
    /// queue of a job.
    fn also(it, queue: impl Into<String>) { it.receive.request.queues.push(queue.into()) }

    /// The name of the worker's process. Default: the host name and the process id.
    fn worker(it, worker: impl Into<String>) { it.receive.request.worker = worker.into() }

    /// The visibility timeout: how long a delivery lasts after the last heartbeat. Overrides the
    /// job's or the queue's setting.
    fn visibility(it, visibility: Duration) {
        it.receive.request.visibility_ms = Some(millis(visibility))
    }

    /// The time limit of each attempt: 30 minutes by default. With `None` or zero, only the
    /// server's limit of 12 hours applies.
    ///
    /// When it has passed, the handler is dropped, and the attempt fails. That does not prove that
    /// nothing was done, so pass [`Delivery::effect_key`] to other systems.
    ///
    /// A handler that blocks its thread cannot be dropped. The worker abandons it after five more
    /// seconds, and takes the next job; this needs a runtime with a free thread. Such a handler may
    /// overlap the next attempt, and so may tasks that a handler has spawned. [`Delivery::check`]
    /// fails for them. The handler's own attempts and holds expire, but not its sessions, which
    /// other work may share. If it returns `Ok` after all, the job is
    /// [done](Delivery::mark_finished).
    ///
    /// While such a handler runs, the worker keeps the job of a group for one more time limit, and
    /// at least a minute, so that the group's next job does not overlap it.
    fn job_timeout(it, limit: impl Into<Option<Duration>>) {
        it.job_timeout = limit.into().filter(|limit| !limit.is_zero())
    }

    /// How long running jobs may continue after the worker was stopped: 30 s by default.
    ///
    /// In the second half, a job with a stored [step](Delivery::step) is handed over to another
    /// worker before its next step. That uses no attempt, and never happens if the job has only
    /// one. While the handler holds a lock, it continues as long as its longest step so far would
    /// still fit. A handler that is still running at the end is dropped, which uses an attempt.
    fn grace(it, grace: Duration) { it.grace = grace }

    /// How long a handler may continue after [`Delivery::must_stop`] becomes true, or after its
    /// delivery's deadline, before it is dropped. By default, it is dropped at once.
    fn stop_time(it, time: Duration) { it.stop_time = time }

    /// Called with each error, panic or timeout of the handler after it was logged, for example for
    /// an error tracker. If the hook panics, that is logged, and the worker continues.
    fn on_error(it, hook: impl Fn(&DynError, &Delivery) + Send + Sync + 'static) {
        it.on_error = ErrorHook(Arc::new(hook))
    }
}

impl Work {
    /// The default of [`Work::job_timeout`].
    pub const JOB_TIMEOUT: Duration = Duration::from_secs(30 * 60);

    /// Runs until `stop` completes. Then it takes no new jobs, waits for the running ones, and
    /// returns.
    ///
    /// # Errors
    /// The errors of [`Work::run_under`].
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> Result<WorkStats, Error> {
        let (stopping, stopped) = watch::channel(None);
        let grace = self.grace;
        let mut running = pin!(self.run_under(stopped));
        tokio::select! {
            ended = &mut running => return ended,
            () = stop => {}
        }
        let _ = stopping.send(Some(Instant::now() + grace));
        running.await
    }

    /// Runs while the channel contains `None`. If it contains a time, the worker takes no new jobs,
    /// and running jobs may continue until then. That is their [grace period](Work::grace). The
    /// time may be changed.
    ///
    /// # Errors
    /// Permanent refusals, for example because the queue name is invalid. The outcomes of all
    /// running jobs are reported first.
    pub async fn run_under(
        self,
        stopped: watch::Receiver<Option<Instant>>,
    ) -> Result<WorkStats, Error> {
        let _outages = AbortOnDropHandle::new(tokio::spawn(log_outages(self.queue.clone())));

        // In a task, the loop shares a thread with its jobs, even if the caller is `main`.
        let receiving = tokio::spawn(ReceiveLoop::new(self, stopped)?.run());
        let ended = AbortOnDropHandle::new(receiving).await;
        ended.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(error) => Err(Error::Unavailable { reason: error.to_string() }),
        })
    }

    /// Runs a job, or puts it back if the worker is stopping. Reports every outcome but a success.
    pub(crate) async fn process(
        &self,
        job: Arc<Delivery>,
        stopped: &mut StopSignal,
    ) -> SlotOutcome {
        if stopped.borrow().is_some() {
            return self.report_outcome(job, JobOutcome::NotStarted, stopped).await;
        }

        match self.attempt(&job, stopped).await {
            (cause, Some(running)) => {
                SlotOutcome::Abandoned(Box::new(AbandonedHandler { job, running, cause }))
            }
            (outcome, None) => self.report_outcome(job, outcome, stopped).await,
        }
    }

    pub(crate) async fn report_outcome(
        &self,
        job: Arc<Delivery>,
        outcome: JobOutcome,
        stopped: &mut StopSignal,
    ) -> SlotOutcome {
        match outcome {
            JobOutcome::Done => SlotOutcome::NeedsAck(job),
            JobOutcome::NotStarted => {
                let is_released = self.nack(&job, &JobFailure::put_back(), stopped).await;
                if is_released { SlotOutcome::Released } else { SlotOutcome::Lost }
            }
            JobOutcome::Failed(failure) => {
                let should_put_back =
                    failure.action == JobAction::Release && stopped.borrow().is_some();
                let failure = if should_put_back { JobFailure::put_back() } else { failure };
                self.nack(&job, &failure, stopped).await;
                if failure.is_release() { SlotOutcome::Released } else { SlotOutcome::Failed }
            }
            JobOutcome::TimedOut(failure) => {
                job.lease.end(LostReason::TimedOut);
                self.nack(&job, &failure, stopped).await;
                SlotOutcome::Failed
            }
            JobOutcome::Cancelled => {
                self.nack(&job, &JobFailure::retry("cancelled"), stopped).await;
                SlotOutcome::Lost
            }
            // Another delivery has replaced this one, so the server would refuse a report.
            JobOutcome::Fenced => SlotOutcome::Lost,
            JobOutcome::Lost => {
                let failure = JobFailure::interrupted("the worker could not renew the job in time");
                self.nack(&job, &failure, stopped).await;
                SlotOutcome::Lost
            }
            JobOutcome::OutOfGrace => {
                let failure =
                    JobFailure::interrupted("the worker stopped before the handler had finished");
                report(&failure, &job);
                self.nack(&job, &failure, stopped).await;
                SlotOutcome::Failed
            }
        }
    }

    /// Acknowledges a job with a call of its own.
    pub(crate) async fn ack(&self, job: &Delivery, stopped: &mut StopSignal) -> SlotOutcome {
        match self.until_reported(job, stopped, || job.ack()).await {
            Some(Ok(())) => SlotOutcome::Acked,
            Some(Err(error)) if was_acked(&error, job) => SlotOutcome::Acked,
            _ => SlotOutcome::Lost,
        }
    }

    /// Reports what happens to a job that is not done. Returns whether that succeeded.
    async fn nack(&self, job: &Delivery, failed: &JobFailure, stopped: &mut StopSignal) -> bool {
        matches!(self.until_reported(job, stopped, || job.nack(failed.clone())).await, Some(Ok(())))
    }

    /// Retries a report until the service responds, and extends the delivery meanwhile. Returns
    /// `None` if a stopping worker has run out of time.
    async fn until_reported<F, Fut>(
        &self,
        job: &Delivery,
        stopped: &mut StopSignal,
        report: F,
    ) -> Option<Result<(), Error>>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), Error>>,
    {
        let end = async {
            out_of_time(stopped).await;
            // Even after the grace period, allow time for one call.
            sleep(self.queue.client.timeout()).await;
        };
        let outcome = tokio::select! {
            outcome = retry_until_response(report) => Some(outcome),
            never = keep_alive(job) => never,
            () = end => None,
        };
        match &outcome {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                tracing::warn!(
                    queue = self.queue.name,
                    job = job.id(),
                    key = job.key(),
                    %error,
                    "the outcome of a job was refused"
                );
            }
            None => tracing::warn!(
                queue = self.queue.name,
                job = job.id(),
                key = job.key(),
                "could not report the outcome of a job: it is delivered again after its visibility"
            ),
        }
        outcome
    }

    /// Runs one attempt in its own span.
    async fn attempt(&self, job: &Arc<Delivery>, stopped: &mut StopSignal) -> AttemptEnd {
        let span = Span::process(job.message());
        job.lease.set_supervision(Supervision::Running);
        job.abandonment.set_time_limit(self.job_timeout);
        job.on_error.get_or_init(|| self.on_error.clone());

        let (outcome, abandoned) = tokio::select! {
            never = plan_handover(job, stopped.clone()) => never,
            never = send_progress(job) => never,
            outcome = self.run_job(job, &span, stopped) => outcome,
        };
        job.lease.set_supervision(Supervision::Over);

        match &outcome {
            JobOutcome::TimedOut(failed) => {
                report(failed, job);
                span.fail("timeout", &failed.reason());
            }
            JobOutcome::Failed(JobFailure {
                action: JobAction::Snooze(_) | JobAction::PutBack,
                ..
            }) => {}
            JobOutcome::Failed(failed) if failed.error.is_some() => {
                span.fail("_OTHER", &failed.reason())
            }
            JobOutcome::Lost | JobOutcome::Fenced => span.fail("lost", &"the delivery was lost"),
            _ => {}
        }
        (outcome, abandoned)
    }

    /// Completes when an attempt that begins now has timed out.
    async fn time_limit(&self) -> JobOutcome {
        let Some(limit) = self.job_timeout else { return std::future::pending().await };
        sleep(limit).await;
        JobOutcome::TimedOut(JobFailure::retry(format!("the attempt timed out after {limit:?}")))
    }

    /// Runs the handler in its own task, and sends heartbeats meanwhile. Ends the handler early if
    /// the delivery is lost, the job is cancelled, or its time limit or the worker's grace period
    /// is over.
    async fn run_job(
        &self,
        job: &Arc<Delivery>,
        span: &Span,
        stopped: &mut StopSignal,
    ) -> AttemptEnd {
        let (give_up, given_up) = oneshot::channel();
        let start = StartPermit::default();
        let handling = handle(self.handler.clone(), job.clone(), start.clone(), given_up);
        let handling = job.abandonment.around(handling);
        let mut running = AbortOnDropHandle::new(tokio::spawn(span.around(handling)));

        // Wait until the handler returns, or until there is a reason to end it.
        let mut time_limit = pin!(self.time_limit());
        let outcome = tokio::select! {
            biased;
            ended = &mut running => return (JobOutcome::of(ended), None),
            outcome = heartbeat_loop(job) => outcome,
            _ = job.attempt.scope().cancelled() => JobOutcome::Lost,
            outcome = &mut time_limit => outcome,
            () = out_of_time(stopped) => JobOutcome::OutOfGrace,
        };

        // A handler that has not begun by now never will.
        if start.take() {
            let is_fenced = matches!(outcome, JobOutcome::Fenced);
            return (if is_fenced { JobOutcome::Fenced } else { JobOutcome::NotStarted }, None);
        }

        // If the delivery's deadline has already passed, a handler still gets its `stop_time` to
        // wind down, and may succeed in it. Check that before a refusal ends the lease.
        let gets_stop_time = !job.lease.is_valid() && !self.stop_time.is_zero();
        if matches!(outcome, JobOutcome::Fenced) {
            job.lease.end(LostReason::EndedByServer);
        }

        // The job may belong to another worker by now, so tell the handler's task to give up. It
        // polls the handler once more. If it blocks until a time limit, it is left behind.
        if matches!(outcome, JobOutcome::Lost | JobOutcome::Fenced) && !gets_stop_time {
            // If the process was paused, whatever the handler awaits may be ready too. Let the
            // runtime notice that first.
            sleep(Duration::from_millis(1)).await;
            let _ = give_up.send(());
            tokio::select! {
                biased;
                ended = &mut running => if matches!(ended, Ok(Ok(()))) {
                    return (JobOutcome::Done, None);
                },
                () = out_of_time(stopped) => abandon(job, running),
                outcome = time_limit => {
                    abandon(job, running);
                    return (outcome, None);
                }
                never = keep_alive(job) => never,
            }
            tracing::warn!(
                queue = job.queue(),
                job = job.id(),
                key = job.key(),
                "a delivery was lost while its handler ran"
            );
            return (outcome, None);
        }

        self.stop_handler(job, running, outcome).await
    }

    /// Stops a running handler in three stages: asks it, aborts it, and finally stops waiting for
    /// it. Returns `outcome`, the reason for the stop, unless the handler still decides the job
    /// itself.
    async fn stop_handler(
        &self,
        job: &Arc<Delivery>,
        mut running: RunningHandler,
        outcome: JobOutcome,
    ) -> AttemptEnd {
        // Ask the handler to stop, and give it `stop_time` to do so.
        let is_timeout = matches!(outcome, JobOutcome::TimedOut(_));
        let is_cancelled = matches!(outcome, JobOutcome::Cancelled);
        let keeps_job = (is_timeout || is_cancelled) && job.group_hold.get().is_some();
        job.attempt.request_stop();
        let stopping = tokio::select! {
            ended = timeout(self.stop_time, &mut running) => ended,
            never = keep_alive(job) => never,
        };
        if let Ok(ended) = stopping {
            return (outcome.unless_handler_decided(ended), None);
        }

        // An aborted handler runs until its next `.await`. Wait for that, so that no other worker
        // gets the job earlier. After a timeout, the wait is short and the lease is renewed
        // meanwhile. Otherwise it lasts for the rest of the lease, if there is any.
        running.abort();
        let lease_left = job.deadline().since(BootTime::now());
        let limit = if is_timeout || lease_left.is_zero() { ABANDON_AFTER } else { lease_left };
        let ended = tokio::select! {
            ended = timeout(limit, &mut running) => ended,
            never = keep_alive(job), if is_timeout || keeps_job => never,
        };
        match ended {
            Ok(ended) => (outcome.unless_handler_decided(ended), None),
            Err(_) if keeps_job => (outcome, Some(running)),
            Err(_) => {
                abandon(job, running);
                (outcome, None)
            }
        }
    }
}

/// The right to start a handler. Its task takes it to begin, or the worker to prevent that.
#[derive(Clone, Default)]
struct StartPermit(Arc<AtomicBool>);

impl StartPermit {
    /// Returns true only for the first caller.
    fn take(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }
}

/// Runs the handler, and reports its failure. When `given_up` fires, the handler is polled one last
/// time, so a handler that only has to return still succeeds. Aborting the task would skip that
/// poll.
async fn handle(
    handler: Handler,
    job: Arc<Delivery>,
    start: StartPermit,
    given_up: oneshot::Receiver<()>,
) -> Result<(), JobFailure> {
    // Other handlers may have blocked this thread since the delivery, so check only now.
    job.lease.wait_until_safe().await;
    if !start.take() {
        return Err(JobFailure::put_back());
    }

    // A panic is a failed attempt, and does not end the worker. It may even happen before the
    // handler returns a future.
    let running = AssertUnwindSafe(async { handler(job.clone()).await }).catch_unwind();
    let running = running.inspect(|_| job.abandonment.set_time_limit(None));
    let running = running.map(|ended| match ended {
        Ok(outcome) => outcome.map_err(JobFailure::classified),
        Err(panic) => Err(JobFailure::retry(format!("the handler panicked: {}", message(&*panic)))),
    });

    let failed = tokio::select! {
        biased;
        outcome = job.run_handler(running) => match outcome {
            Ok(()) if job.attempt.has_seen_stop() => {
                return Err(JobFailure::retry("the handler returned after it was asked to stop"));
            }
            Ok(()) => return Ok(()),
            Err(failed) => failed,
        },
        _ = given_up => JobFailure::release(),
    };
    report(&failed, &job);
    Err(failed)
}

/// Logs the error of an attempt, and passes it to the hook.
fn report(failed: &JobFailure, job: &Delivery) {
    let Some(error) = failed.error.as_deref() else { return };
    let queue = job.queue();
    let id = job.id();
    let key = job.key();
    if failed.is_release() {
        let reason = failed.reason();
        if failed.is_step_change() {
            return tracing::warn!(queue, job = id, key, %reason, "a job is stopped");
        }
        return tracing::info!(queue, job = id, key, %reason, "a job is postponed");
    }

    // With `anyhow`, the details contain the backtrace.
    let details = unless_panic(|| format!("{error:?}")).unwrap_or_default();
    tracing::error!(
        queue,
        job = id,
        key,
        attempt = job.attempt(),
        error = %failed.reason(),
        %details,
        "a job has failed"
    );

    job.call_error_hook(error);
}

impl Delivery {
    pub(crate) fn call_error_hook(&self, error: &DynError) {
        let Some(ErrorHook(on_error)) = self.on_error.get() else { return };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| on_error(error, self))) {
            tracing::error!(
                queue = self.queue(),
                job = self.id(),
                key = self.key(),
                panic = message(&*panic),
                "the hook `on_error` panicked"
            );
        }
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// Logs the start and the end of each outage. The worker's own receive call cannot do that, because
/// it would only fail after its whole wait.
async fn log_outages(queue: Queue) {
    let mut outages = queue.client.unreported_outages();
    while let Ok(reason) =
        outages.wait_for(Option::is_some).await.map(|reason| reason.clone().unwrap_or_default())
    {
        tracing::warn!(
            queue = queue.name,
            reason,
            "a worker cannot reach a server, and keeps trying"
        );
        while outages.borrow().is_some() {
            // Probe with a read, because on an empty queue the worker's own call gets no response
            // for seconds. A refusal ends the outage too.
            let _ = queue
                .client
                .read(v1::QueueGetRequest { name: queue.name.clone(), ..Default::default() })
                .await;
            let _ = timeout(Duration::from_secs(1), outages.wait_for(Option::is_none)).await;
        }
        tracing::info!(queue = queue.name, "a worker has reached a server again");
    }
}

/// `None` while the worker may run. After it was stopped, the time until which its jobs may
/// continue.
pub(crate) type StopSignal = watch::Receiver<Option<Instant>>;

/// Sends the handler's newest report of its progress.
async fn send_progress<T>(job: &Delivery) -> T {
    let mut reports = job.progress.subscribe();
    let mut sent = String::new();
    loop {
        // The job has the sender, so this cannot fail.
        let _ = reports.wait_for(|text| *text != sent).await;
        let text = reports.borrow().clone();
        if Box::pin(job.heartbeat(&text)).await.is_ok() {
            sent = text;
        }
        sleep(PROGRESS_INTERVAL).await;
    }
}

/// Passes the second half of the grace period on to the job's steps.
async fn plan_handover<T>(job: &Delivery, mut stopped: StopSignal) -> T {
    loop {
        let now = Instant::now();
        let second_half = stopped.borrow_and_update().map(|end| now + (end - now) / 2..end);
        job.attempt.hand_over_during(second_half);
        if stopped.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until the worker has been stopped and its grace period is over.
pub(crate) async fn out_of_time(stopped: &mut StopSignal) {
    loop {
        let end = *stopped.borrow_and_update();
        let later = match end {
            Some(end) => timeout_at(end, stopped.changed()).await,
            None => Ok(stopped.changed().await),
        };
        match later {
            Ok(Ok(())) => {}
            // The sender was dropped, so the stop time cannot change any more.
            Ok(Err(_)) => return tokio::time::sleep_until(end.unwrap_or_else(Instant::now)).await,
            Err(_) => return,
        }
    }
}

/// Whether an ack was refused only because an earlier attempt to ack succeeded and the job's record
/// was deleted. No other worker can have finished the job while this delivery is valid.
fn was_acked(error: &Error, job: &Delivery) -> bool {
    let is_gone =
        |problem: &Problem| problem.facts.get("state").is_some_and(|state| state == "gone");
    error.code() == Some(Code::Fenced)
        && error.problem().is_some_and(is_gone)
        && job.lease.is_valid()
}

/// The outcome of an attempt, and its handler if that is abandoned, but its job is kept.
type AttemptEnd = (JobOutcome, Option<RunningHandler>);

pub(crate) enum JobOutcome {
    Done,
    /// The handler was never called, so the job is put back without using an attempt.
    NotStarted,
    Failed(JobFailure),
    TimedOut(JobFailure),
    Cancelled,
    /// The lease has run out on this machine's clock.
    Lost,
    /// The server has refused a heartbeat.
    Fenced,
    OutOfGrace,
}

impl JobOutcome {
    /// Respects a success or an explicit decision of the handler, even though it had to stop.
    pub(crate) fn unless_handler_decided(
        self,
        ended: Result<Result<(), JobFailure>, tokio::task::JoinError>,
    ) -> Self {
        match ended {
            Ok(Ok(())) => Self::Done,
            Ok(Err(failure)) if failure.is_explicit() => Self::Failed(failure),
            _ => self,
        }
    }

    fn of(ended: Result<Result<(), JobFailure>, tokio::task::JoinError>) -> Self {
        match ended {
            Ok(Ok(())) => Self::Done,
            Ok(Err(failed)) => Self::Failed(failed),
            Err(error) => {
                Self::Failed(JobFailure::retry(format!("the handler did not return: {error}")))
            }
        }
    }
}

/// Extends a delivery until the server refuses that. It continues after the local deadline, because
/// the server's leases stand still during an outage.
pub(crate) async fn keep_alive<T>(job: &Delivery) -> T {
    while renew(job).await {}
    std::future::pending().await
}

/// Extends a delivery until the server refuses that, or until the job is cancelled and none of its
/// steps is running.
async fn heartbeat_loop(job: &Delivery) -> JobOutcome {
    while !job.lease.is_cancel_requested() {
        if !renew(job).await {
            return JobOutcome::Fenced;
        }
    }

    // An interrupted step would have an unknown outcome.
    tokio::select! {
        () = job.attempt.wait_until_idle() => JobOutcome::Cancelled,
        () = async { while renew(job).await {} } => JobOutcome::Fenced,
    }
}

/// Sends the next heartbeat when it is due. Returns false if the server has refused it.
async fn renew(job: &Delivery) -> bool {
    let lease = &job.lease;
    let timing = lease.timing();
    // A third of the visibility timeout leaves time for further tries.
    let due = lease.renewed_at().plus(timing.renew_every(jitter())).since(BootTime::now());
    sleep(due.max(timing.ttl() / 15)).await;
    let sent = Instant::now();
    match timeout(timing.try_timeout().max(Duration::from_millis(300)), job.heartbeat("")).await {
        Ok(Err(error)) if error.code() == Some(Code::Fenced) => return false,
        Ok(_) => {}
        Err(_) => job.client.suspect(sent),
    }
    true
}

impl Renewable for Delivery {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        let is_given_up = match self.group_hold.get() {
            Some(hold) => self.abandonment.is_late_by(*hold),
            None => self.abandonment.is_due(),
        };
        let is_kept = self.lease.check_ignoring_deadline().is_ok() && !is_given_up;
        is_kept.then(|| (self.lease.renewed_at(), self.lease.timing().ttl()))
    }

    fn renew(&self) -> BoxFuture<'_, bool> {
        // A handler that blocks the whole runtime keeps its worker from logging this.
        if self.group_hold.get().is_some() && self.abandonment.is_due() {
            log_group_hold(self);
        }

        let is_current = |result: Result<(), Error>| {
            !result.is_err_and(|error| error.code() == Some(Code::Fenced))
        };
        self.heartbeat("").map(is_current).boxed()
    }
}
