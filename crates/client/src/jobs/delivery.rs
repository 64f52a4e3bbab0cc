//! A job as its handler sees it, and the calls that extend and end its delivery.
//!
//! The deadline counts from when the call that received the job was sent, on a clock that includes
//! suspension. After it, [`Delivery::check`] fails, even if the server would still accept the
//! delivery.
//!
//! A job may run twice: a response may be lost, and a worker may be frozen while another one takes
//! over. So let other systems check the token of the delivery, or pass them the job's
//! [effect key](Delivery::effect_key).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tenure_wire::tenure::v1;

use crate::jobs::attempt::JobAttempt;
use crate::jobs::job_failure::{JobAction, JobFailure};
use crate::jobs::worker::ErrorHook;
use crate::leases::job_lease::JobLease;
use crate::once::scope::{Abandonment, RunGuard, Scope};
use crate::transport::client::Client;
use crate::transport::clock::{BootTime, millis};
use crate::transport::commands::command_line;
use crate::transport::error::Error;

const PROGRESS_BYTES_MAX: usize = 16 << 10;
const RESULT_BYTES_MAX: usize = 16 << 10;

/// A job that was delivered to this process.
#[derive(Debug)]
pub struct Delivery {
    pub(crate) client: Client,
    job: v1::DeliveredJob,
    pub(crate) lease: Arc<JobLease>,
    /// Whether the call that received the job had to wait for it.
    pub(crate) was_awaited: bool,
    yielding: AtomicBool,
    pub(crate) abandonment: Abandonment,
    /// For the job of a group: how long its worker keeps it after abandoning the handler.
    pub(crate) group_hold: OnceLock<Duration>,
    pub(crate) group_hold_log: Once,
    pub(crate) attempt: JobAttempt,
    pub(crate) progress: tokio::sync::watch::Sender<String>,
    /// What the worker's handler has returned.
    pub(crate) result: OnceLock<Bytes>,
    /// The hook of the worker that runs this job, if any.
    pub(crate) on_error: OnceLock<ErrorHook>,
}

impl Delivery {
    /// Creates a delivery. `began` is when the receive call was sent, plus the time that it waited.
    pub(crate) fn new(
        client: Client,
        job: v1::DeliveredJob,
        began: BootTime,
        was_awaited: bool,
    ) -> Self {
        let lease = Arc::new(JobLease::new(
            job.id.clone(),
            Duration::from_millis(job.visibility_ms),
            began,
        ));
        let attempt = JobAttempt::new(Scope::handler(&client, lease.clone()));
        Self {
            progress: Default::default(),
            client,
            job,
            lease,
            was_awaited,
            yielding: AtomicBool::new(false),
            abandonment: Abandonment::default(),
            group_hold: OnceLock::new(),
            group_hold_log: Once::new(),
            attempt,
            result: OnceLock::new(),
            on_error: OnceLock::new(),
        }
    }

    /// The id of the job.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.job.id
    }

    /// The token of this delivery. It is larger than those of earlier deliveries, so other systems
    /// can refuse a worker that was replaced. Jobs that arrive together have the same token.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.job.token
    }

    /// The idempotency key to pass to other systems, such as a payment provider: 64 hexadecimal
    /// digits. It is the same for all attempts of this job, even after a redrive or a restore. A
    /// later job with the same [key](crate::NewJob::key) in this queue gets it again.
    #[must_use]
    pub fn effect_key(&self) -> &str {
        &self.job.effect_key
    }

    /// The idempotency key that the job was enqueued with.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        self.job.key.as_deref()
    }

    /// The queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.job.queue
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        if self.job.payload.is_empty() {
            &self.job.payload_bytes
        } else {
            self.job.payload.as_bytes()
        }
    }

    /// The payload as text, if it is UTF-8.
    #[must_use]
    pub fn payload_str(&self) -> Option<&str> {
        std::str::from_utf8(self.payload()).ok()
    }

    /// The number of this attempt, from 1. It starts again after each new wait or sleep.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.job.attempt
    }

    /// The maximum number of attempts.
    #[must_use]
    pub fn max_attempts(&self) -> u32 {
        self.job.max_attempts
    }

    /// The FIFO group. Empty if there is none.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.job.group
    }

    /// The tenant. Empty if there is none.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.job.tenant
    }

    /// The job's headers.
    #[must_use]
    pub fn headers(&self) -> &BTreeMap<String, String> {
        &self.job.headers
    }

    /// The time of the schedule's tick that has enqueued the job, even if the job runs later. For
    /// a manual run, it is the time of the request. `None` for a job without a schedule.
    #[must_use]
    pub fn scheduled_at(&self) -> Option<SystemTime> {
        let unix_ms = self.job.headers.get("tenure-tick-ms")?.parse().ok()?;
        UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))
    }

    /// The W3C trace context of the caller that enqueued the job: traceparent and tracestate.
    #[must_use]
    pub fn trace(&self) -> (&str, &str) {
        (&self.job.traceparent, &self.job.tracestate)
    }

    /// The protobuf message from the server, with all details of the job.
    #[must_use]
    pub fn message(&self) -> &v1::DeliveredJob {
        &self.job
    }

    /// The time by which this process must stop working on the job. Each heartbeat extends it.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.lease.deadline()
    }

    /// Checks that the job still belongs to this worker, by the clock of this machine. Call this
    /// before each effect on another system.
    ///
    /// # Errors
    /// [`Error::Lost`] after the deadline, and after the worker has abandoned the handler. The
    /// deadline does not apply in the work of a step or a `once` without `Retry` or `settle`,
    /// because no other worker can begin that.
    pub fn check(&self) -> Result<(), Error> {
        let is_protected =
            Scope::current().is_some_and(|scope| scope.is_protected_from(&self.lease));
        let checked =
            if is_protected { self.lease.check_ignoring_deadline() } else { self.lease.check() };
        self.attempt.reveal_stop(checked.is_err());
        checked.map_err(Error::Lost)
    }

    /// Keeps the worker from cancelling the handler at the deadline until `until` completes. It is
    /// for a `once` that runs in another process.
    #[doc(hidden)]
    pub async fn protect_during(&self, until: impl Future) {
        let protecting = async {
            let _run = RunGuard::new();
            until.await;

            // After an outage, the worker's own heartbeat may not have got through yet.
            if BootTime::now().since(self.lease.renewed_at()) > self.lease.timing().at_risk_after()
            {
                let _ = self.heartbeat("").await;
                self.lease.resolve_doubt().await;
            }
        };
        self.attempt.scope().around(protecting).await;
    }

    /// Whether [`Delivery::protect_during`] is in progress.
    #[doc(hidden)]
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.attempt.scope().runs_in_progress() > 0
    }

    /// Declares that the work has run to its end. Without this, a worker does not acknowledge the
    /// job of a handler that has learned from [`Delivery::check`], [`Delivery::must_stop`] or
    /// [`Delivery::is_cancel_requested`] that it should stop. Call it last.
    pub fn mark_finished(&self) {
        self.attempt.mark_finished();
    }

    /// Whether the job was cancelled, as of the last heartbeat. A worker lets running steps and
    /// `once` calls finish, so a long one can use this to end early.
    #[must_use]
    pub fn is_cancel_requested(&self) -> bool {
        // The work's result says whether it has ended early, so its handler may still finish.
        let is_requested = self.lease.is_cancel_requested();
        let is_in_work = Scope::current().is_some_and(|scope| scope.is_work());
        if is_in_work { is_requested } else { self.attempt.reveal_stop(is_requested) }
    }

    /// Whether the handler must stop: the job was cancelled, the attempt has timed out, or the
    /// grace period of a stopping worker is over. After
    /// [`Work::stop_time`](crate::Work::stop_time), the handler is dropped.
    #[must_use]
    pub fn must_stop(&self) -> bool {
        self.attempt.reveal_stop(self.attempt.is_stop_requested())
    }

    /// Whether the queue was paused or has a more urgent job, as of the last heartbeat. If so, the
    /// handler should release its job if that is cheap.
    #[must_use]
    pub fn should_yield(&self) -> bool {
        self.yielding.load(Ordering::Relaxed)
    }

    /// Extends the delivery by its visibility timeout, and reports `progress`, which may be empty.
    ///
    /// # Errors
    /// FENCED if another delivery has replaced this one, and the errors of every change.
    pub async fn heartbeat(&self, progress: &str) -> Result<(), Error> {
        let sent = BootTime::now();
        let request = v1::JobHeartbeatRequest {
            id: self.job.id.clone(),
            token: self.job.token,
            progress: progress.to_owned(),
            ..Default::default()
        };
        let beat =
            self.client.change_raw(self.client.plan::<v1::JobHeartbeatRequest>(), request).await?;

        if beat.cancel_requested {
            self.lease.request_cancel();
        }
        self.yielding.store(beat.should_yield, Ordering::Relaxed);
        self.lease.renewed(sent, Duration::from_millis(beat.remaining_ms));
        Ok(())
    }

    /// Shows how far the handler has got, in the job's status and on the dashboard. The worker
    /// sends the newest text within about a second, cut to 16 KiB. Without a worker, use
    /// [`Delivery::heartbeat`].
    pub fn report_progress(&self, text: impl Into<String>) {
        let mut text = text.into();
        text.truncate(text.floor_char_boundary(PROGRESS_BYTES_MAX));
        self.progress.send_replace(text);
    }

    /// The bytes that the handler's result adds to an ack. A result that is too large is dropped.
    pub(crate) fn stored_result_len(&self) -> usize {
        self.result.get().map(Bytes::len).filter(|len| *len <= RESULT_BYTES_MAX).unwrap_or(0)
    }

    pub(crate) fn receipt(&self) -> v1::JobReceipt {
        self.receipt_with(self.result.get().cloned().unwrap_or_default())
    }

    fn receipt_with(&self, mut result_bytes: Bytes) -> v1::JobReceipt {
        // The server would refuse the acknowledgement, and the job would run again.
        let result_dropped = result_bytes.len() > RESULT_BYTES_MAX;
        if result_dropped {
            tracing::warn!(
                job = self.id(),
                key = self.key(),
                size = result_bytes.len(),
                "the result of a job is too large to store"
            );
            result_bytes.clear();
        }
        v1::JobReceipt {
            id: self.job.id.clone(),
            token: self.job.token,
            result_bytes,
            result_dropped,
            ..Default::default()
        }
    }

    /// Acknowledges that the job is done. This succeeds even after the deadline.
    ///
    /// # Errors
    /// FENCED if the job was cancelled, or another delivery has done it too. Also the
    /// errors of every change, and [`Error::AttemptEnded`] if a step has no stored outcome.
    pub async fn ack(&self) -> Result<(), Error> {
        self.ack_with(self.result.get().map_or(&[], |result| result)).await
    }

    /// Acknowledges the job, and stores a result of up to 16 KiB with its record.
    ///
    /// # Errors
    /// The errors of [`Delivery::ack`].
    pub async fn ack_with(&self, result: &[u8]) -> Result<(), Error> {
        self.attempt.scope().check()?;
        let request = self.acknowledgement(result.to_vec().into());
        // An ack needs no request id, because repeating it succeeds.
        let reply = self.client.change_raw(self.client.plan::<v1::AckRequest>(), request).await?;

        reply.settled.iter().for_each(|settled| self.report_if_dead(settled));
        Ok(())
    }

    /// Reports a job that its acknowledgement has made dead. Its handler has seen no error.
    pub(crate) fn report_if_dead(&self, settled: &v1::SettledReceipt) {
        if !settled.value_unread {
            return;
        }

        let (id, queue) = (self.id(), self.queue());
        let error = Error::Invalid(format!(
            "job {id} is dead: its handler has returned without reading a value that it had waited \
             for. Correct the handler and run `{}`, or see `{}`",
            command_line(&self.client, "queue redrive", &[queue], ""),
            command_line(&self.client, "job get", &[id], "")
        ));
        tracing::error!(queue, job = id, key = self.key(), %error, "a job has failed");
        self.call_error_hook(&error);
    }

    pub(crate) fn acknowledgement(&self, result_bytes: Bytes) -> v1::AckRequest {
        let receipt = self.receipt_with(result_bytes);
        v1::AckRequest { receipts: vec![receipt], ..Default::default() }
    }

    /// Reports that the attempt has failed, and what should happen to the job. Passing a string
    /// requests a retry after the queue's backoff, with the string as the reason.
    ///
    /// # Errors
    /// FENCED if another delivery has replaced this one, and the errors of every change.
    pub async fn nack(&self, failed: impl Into<JobFailure>) -> Result<(), Error> {
        let failure = failed.into().classified();
        let id = self.job.id.clone();
        let token = self.job.token;
        let reason = failure.reason();
        let action = failure.action;
        let abandoned = self.abandonment.check().is_err();
        let delay_ms = match action {
            JobAction::Retry(delay) => delay.map(millis),
            JobAction::Snooze(delay) => Some(millis(delay)),
            _ => None,
        };

        match action {
            // The attempt counts as failed.
            JobAction::Retry(_)
            | JobAction::Reject
            | JobAction::Mistake
            | JobAction::Unconfirmed => {
                let request = v1::NackRequest {
                    id,
                    token,
                    delay_ms,
                    reason,
                    dead: !matches!(action, JobAction::Retry(_)),
                    abandoned,
                    mistake: action == JobAction::Mistake,
                    unconfirmed: action == JobAction::Unconfirmed,
                    ..Default::default()
                };
                self.client.change(request).await.map(drop)
            }
            // The job is given back without using an attempt.
            JobAction::Release
            | JobAction::PutBack
            | JobAction::Snooze(_)
            | JobAction::AwaitDecision
            | JobAction::Suspend => {
                let request = v1::JobReleaseRequest {
                    id,
                    token,
                    stopping: action == JobAction::PutBack,
                    abandoned,
                    delay_ms,
                    reason,
                    awaits_decision: action == JobAction::AwaitDecision,
                    suspend: action == JobAction::Suspend,
                    ..Default::default()
                };
                self.client.change(request).await.map(drop)
            }
        }
    }
}
