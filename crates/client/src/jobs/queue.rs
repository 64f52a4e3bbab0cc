//! Queues of jobs.
//!
//! [`Client::queue`] returns a queue, which accepts jobs. A job is received as a [`Delivery`], and
//! must be acknowledged or failed before its deadline. A worker (`worker.rs`) does this
//! automatically.
//!
//! The deadline counts from when the call that received the job was sent, on a clock that includes
//! suspension. After it, [`Delivery::check`] fails, even if the server would still accept the
//! delivery.
//!
//! A job may run twice: a response may be lost, and a worker may be frozen while another one takes
//! over. So let other systems check the token of the delivery, or pass them the job's
//! [effect key](Delivery::effect_key).

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;

use crate::jobs::step::{Handover, Steps};
use crate::jobs::wait::Suspension;
use crate::jobs::worker::ErrorHook;
use crate::leases::job_lease::JobLease;
use crate::once::failure::{RetryableError, Snooze};
use crate::once::foreign_errors::{chain, describe};
use crate::once::idempotent::RunError;
use crate::once::key::check_once_key;
use crate::once::scope::{Abandonment, RunGuard, Scope, note_keyed_call, parent_job};
use crate::transport::abandoned::finish_if_dropped;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::setters;
use crate::transport::error::{Code, Error};
use crate::transport::requests::random_name;
use crate::transport::trace::{self, Span};

/// The maximum time that one receive call waits for a job.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How much of a job's error the server stores.
const REASON_BYTES_MAX: usize = 1_024;
const PROGRESS_BYTES_MAX: usize = 16 << 10;
const RESULT_BYTES_MAX: usize = 16 << 10;
/// The default retention of the key of a job or a reservation.
pub(crate) const KEY_RETENTION_MS: u64 = 7 * 86_400_000;

impl Client {
    /// Returns the queue with this name. If it does not exist, its first job creates it.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use std::time::Duration;
    /// use tenure_client::NewJob;
    /// let mail = client.queue("mail");
    /// mail.enqueue("to=ada").await?;
    /// let welcome = NewJob::new("to=bob").key("welcome/bob").delay(Duration::from_secs(60));
    /// mail.enqueue(welcome).await?;
    /// for job in mail.receive().wait(Duration::from_secs(20)).await? {
    ///     println!("{} {}", job.id(), job.payload_str().unwrap_or("?"));
    ///     job.ack().await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { client: self.clone(), name: name.into() }
    }
}

/// A queue; see [`Client::queue`].
#[derive(Clone, Debug)]
pub struct Queue {
    pub(crate) client: Client,
    pub(crate) name: String,
}

impl Queue {
    /// The queue's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Adds a job.
    ///
    /// # Errors
    /// MISMATCH if its key was used for another payload, DUPLICATE or IN_FLIGHT, depending on
    /// `on_duplicate` of the job, QUOTA, TOO_LARGE, and the errors of every change.
    pub async fn enqueue(&self, job: impl Into<NewJob>) -> Result<v1::EnqueuedJob, Error> {
        self.enqueue_all([job.into()]).await?.pop().ok_or_else(|| wrong_response_type("enqueue"))
    }

    /// Adds up to 100 jobs in one commit, or none of them.
    ///
    /// # Errors
    /// The errors of [`Queue::enqueue`].
    pub async fn enqueue_all(
        &self,
        jobs: impl IntoIterator<Item = NewJob>,
    ) -> Result<Vec<v1::EnqueuedJob>, Error> {
        let mut jobs: Vec<_> = jobs.into_iter().map(NewJob::into_wire).collect();
        for job in &jobs {
            if !job.key.is_empty() || job.key_retention_ms.is_some() {
                check_once_key(&job.key)?;
            }
        }

        let span = Span::send(&self.name);
        let sending = span.around(async {
            jobs.iter_mut().for_each(trace::propagate);
            let request = v1::EnqueueRequest {
                queue: self.name.clone(),
                jobs,
                parent_job: parent_job(),
                ..Default::default()
            };
            self.client.change(request).await
        });
        let enqueued = sending.await.inspect_err(|error| span.fail(error.kind_name(), error))?.jobs;

        match &enqueued[..] {
            [job] => span.set("messaging.message.id", job.id.clone()),
            all => span.set("messaging.batch.message_count", all.len() as i64),
        }
        Ok(enqueued)
    }

    /// Changes the settings that are set, such as the rate limit, and creates the queue if
    /// necessary.
    ///
    /// # Errors
    /// INVALID for a value that is out of range.
    pub async fn configure(&self, settings: v1::QueueSettings) -> Result<(), Error> {
        let request = v1::QueueConfigureRequest {
            queue: self.name.clone(),
            settings: Some(settings),
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Receives jobs. If there are none, the result is empty. If a response is lost, its jobs lose
    /// an attempt, which [`Queue::work`] avoids.
    #[must_use = "nothing is received before .await"]
    pub fn receive(&self) -> Receive {
        let request = v1::ReceiveRequest {
            queues: vec![self.name.clone()],
            max: Some(1),
            ..Default::default()
        };
        Receive { client: self.client.clone(), request, acks: Vec::new(), single_try: None }
    }
}

/// A job to enqueue. Text and bytes can be used as jobs without options.
#[derive(Clone, Debug)]
pub struct NewJob(pub v1::NewJob);

impl<T: Into<Vec<u8>>> From<T> for NewJob {
    fn from(payload: T) -> Self {
        Self::new(payload)
    }
}

setters! { impl NewJob;
    /// The job becomes ready after this time.
    fn delay(it, delay: Duration) { it.0.delay_ms = millis(delay) }

    /// The job becomes ready at this time. The server converts it into a delay when the call
    /// arrives.
    fn at(it, at: SystemTime) {
        it.0.run_at_unix_ms = millis(at.duration_since(UNIX_EPOCH).unwrap_or_default()).max(1);
    }

    /// The priority, from -8 to 7. Jobs with a higher one are delivered first.
    fn priority(it, priority: i32) { it.0.priority = priority }

    /// The FIFO group. Its jobs are delivered in their order, one at a time.
    fn group(it, group: impl Into<String>) { it.0.group = group.into() }

    /// An idempotency key of at most 512 bytes, such as an order id. A repeat in this queue gets
    /// the first job, even after that has ended. Another payload is refused with MISMATCH.
    fn key(it, key: impl Into<String>) {
        it.0.key = key.into();
        // The retention tells an empty key, which is refused, from none.
        it.0.key_retention_ms.get_or_insert(KEY_RETENTION_MS);
    }

    /// How long the key stays used after the job has ended: a minute to 100 years, 7 days by
    /// default.
    fn key_retention(it, retention: Duration) { it.0.key_retention_ms = Some(millis(retention)) }

    /// Merges requests for work that recurs, such as rebuilding an index: no second job with this
    /// merge key is added until the first has started.
    fn merge_key(it, key: impl Into<String>) { it.0.merge_key = key.into() }

    /// How long the merge key stays taken: by default, until the job has started.
    fn merge_until(it, scope: v1::MergeScope) { it.0.merge_scope = scope.into() }

    /// What happens if the key or the merge key is taken. By default, the existing job is returned.
    fn on_duplicate(it, action: v1::OnDuplicate) { it.0.on_duplicate = action.into() }

    /// The customer that the job belongs to, at most 512 bytes. Tenants are served round robin.
    fn tenant(it, tenant: impl Into<String>) { it.0.tenant = tenant.into() }

    /// Adds a header for the worker: at most 64, of 8 KiB in total.
    fn header(it, name: impl Into<String>, value: impl Into<String>) {
        it.0.headers.insert(name.into(), value.into());
    }

    /// How long a delivery lasts without a heartbeat: 1 s to 12 h. Default: the queue's setting.
    fn visibility(it, visibility: Duration) { it.0.visibility_ms = Some(millis(visibility)) }

    /// How long the finished job can be read: at most 30 days. Default: the queue's setting.
    fn retention(it, retention: Duration) { it.0.retention_ms = Some(millis(retention)) }

    /// No attempt begins later than this after the enqueue: the job becomes dead instead. The limit
    /// ends with the job's first step or wait. At most 366 days. By default, there is no limit.
    fn expire_after(it, time: Duration) { it.0.ttl_ms = Some(millis(time)) }

    /// The number of attempts before the job becomes a dead letter, 1 to 1,000. Overrides the
    /// queue's setting.
    fn max_attempts(it, attempts: u32) { it.0.max_attempts = Some(attempts) }
}

impl NewJob {
    /// A job with this payload, at most 256 KiB.
    #[must_use]
    pub fn new(payload: impl Into<Vec<u8>>) -> Self {
        Self(v1::NewJob { payload_bytes: payload.into().into(), ..Default::default() })
            .merge_until(v1::MergeScope::UntilStarted)
    }

    /// The job as it is enqueued now.
    pub(crate) fn into_wire(self) -> v1::NewJob {
        if !self.0.key.is_empty() {
            note_keyed_call("`enqueue` with a key");
        }
        self.0
    }
}

/// A call that receives jobs; see [`Queue::receive`].
#[derive(Clone, Debug)]
pub struct Receive {
    client: Client,
    /// The full request. The builder methods set the common fields.
    pub request: v1::ReceiveRequest,
    acks: Vec<v1::JobReceipt>,
    /// For a worker, which numbers its tries: the time limit of the only try.
    pub(crate) single_try: Option<Duration>,
}

setters! { impl Receive;
    /// Receives up to `max` jobs, at most 100. Do not receive more than this process can run
    /// concurrently, because the visibility timeouts of all of them start immediately.
    fn max(it, max: u32) { it.request.max = Some(max) }

    /// Waits up to 20 s for a job, or until the leader changes. If the call is dropped before the
    /// response, the wait ends, and jobs that were already sent are released.
    fn wait(it, wait: Duration) { it.request.wait_ms = millis(wait.min(WAIT_MAX)) }

    /// How long each delivery lasts without a heartbeat.
    fn visibility(it, visibility: Duration) { it.request.visibility_ms = Some(millis(visibility)) }

    /// The worker's name, for display.
    fn worker(it, worker: impl Into<String>) { it.request.worker = worker.into() }

    /// Acknowledges a delivery in the same commit. If it is no longer valid, the call fails with
    /// FENCED, and nothing is received.
    fn ack(it, done: &Delivery) { it.acks.push(done.receipt()) }
}

impl Receive {
    /// Receives jobs, and sends any acknowledgements in the same call.
    async fn send(self) -> Result<Vec<Delivery>, Error> {
        let client = &self.client;
        client.await_dns().await;

        let mut plan =
            client.waiting_plan::<v1::ReceiveRequest>(Duration::from_millis(self.request.wait_ms));
        if let Some(limit) = self.single_try {
            plan.until = tokio::time::Instant::now() + limit;
            plan.sent_once = true;
        }

        let sent = BootTime::now();
        // Send no request id, because the server would remember the response for minutes.
        let reply = if self.acks.is_empty() {
            client.change_raw(plan, self.request).await?
        } else {
            let receive = Some(client.with_namespace(self.request));
            let request = v1::AckRequest { receipts: self.acks, receive, ..Default::default() };
            client.change_raw(plan, request).await?
        };

        // The server started the deliveries no earlier than the send time plus the wait.
        let began = sent.plus(Duration::from_millis(reply.waited_ms));
        let was_awaited = reply.waited_ms > 0;
        let deliver = |job| Delivery::new(client.clone(), job, began, was_awaited);
        Ok(reply.jobs.into_iter().map(deliver).collect())
    }
}

impl IntoFuture for Receive {
    type Output = Result<Vec<Delivery>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        if self.request.wait_ms == 0 {
            return Box::pin(self.send());
        }

        // Name the receiver here; otherwise the server would choose a different name for each retry
        // of this call.
        if self.request.receiver.is_empty()
            && let Ok(receiver) = random_name()
        {
            self.request.receiver = receiver;
        }

        Box::pin(async move {
            let client = self.client.clone();
            let receiver = self.request.receiver.clone();
            finish_if_dropped(&client.clone(), self.send(), |receiving| {
                abandon_receive(client, receiver, receiving)
            })
            .await
        })
    }
}

/// Cancels a dropped caller's wait on the server, which cannot notice the drop because the
/// connection stays open. Jobs that were already delivered are released.
async fn abandon_receive(
    client: Client,
    receiver: String,
    receiving: BoxFuture<'static, Result<Vec<Delivery>, Error>>,
) {
    if cancel_wait(&client, &receiver).await.is_err() {
        return;
    }
    for job in receiving.await.unwrap_or_default() {
        if let Err(error) = job.nack(JobFailure::put_back()).await {
            tracing::debug!(job = job.id(), %error, "could not release a job");
        }
    }
}

/// Cancels a receiver's wait, so that its pending call returns.
pub(crate) async fn cancel_wait(
    client: &Client,
    receiver: &str,
) -> Result<v1::QueueCancelWaitReply, Error> {
    let request =
        v1::QueueCancelWaitRequest { receiver: receiver.to_owned(), ..Default::default() };
    client.change_raw(client.plan::<v1::QueueCancelWaitRequest>(), request).await
}

/// A job that was delivered to this process.
#[derive(Debug)]
pub struct Delivery {
    pub(crate) client: Client,
    job: v1::DeliveredJob,
    pub(crate) lease: Arc<JobLease>,
    /// Whether the call that received the job had to wait for it.
    pub(crate) was_awaited: bool,
    yielding: AtomicBool,
    pub(crate) stopping: AtomicBool,
    /// Whether the handler has learned that it should stop, so that `Ok` may mean half of the work.
    pub(crate) has_seen_stop: AtomicBool,
    pub(crate) abandonment: Abandonment,
    pub(crate) steps: Steps,
    pub(crate) progress: tokio::sync::watch::Sender<String>,
    /// What the worker's handler has returned.
    pub(crate) result: OnceLock<Bytes>,
    /// The hook of the worker that runs this job, if any.
    pub(crate) on_error: OnceLock<ErrorHook>,
}

impl Delivery {
    /// Creates a delivery. `began` is when the receive call was sent, plus the time that it waited.
    fn new(client: Client, job: v1::DeliveredJob, began: BootTime, was_awaited: bool) -> Self {
        let lease = Arc::new(JobLease::new(
            job.id.clone(),
            Duration::from_millis(job.visibility_ms),
            began,
        ));
        let steps = Steps::new(Scope::handler(&client, lease.clone()));
        let [yielding, stopping, has_seen_stop] = [const { AtomicBool::new(false) }; 3];
        Self {
            progress: Default::default(),
            client,
            job,
            lease,
            was_awaited,
            yielding,
            stopping,
            has_seen_stop,
            abandonment: Abandonment::default(),
            steps,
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
    /// later job with the same [key](NewJob::key) in this queue gets it again.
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
        self.note_stop(checked.is_err());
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
        self.steps.scope.around(protecting).await;
    }

    /// Whether [`Delivery::protect_during`] is in progress.
    #[doc(hidden)]
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.steps.scope.runs_in_progress() > 0
    }

    fn note_stop(&self, should_stop: bool) -> bool {
        self.has_seen_stop.fetch_or(should_stop, Ordering::Relaxed);
        should_stop
    }

    /// Declares that the work has run to its end. Without this, a worker does not acknowledge the
    /// job of a handler that has learned from [`Delivery::check`], [`Delivery::must_stop`] or
    /// [`Delivery::is_cancel_requested`] that it should stop. Call it last.
    pub fn mark_finished(&self) {
        self.has_seen_stop.store(false, Ordering::Relaxed);
    }

    /// Whether the job was cancelled, as of the last heartbeat. A worker lets running steps and
    /// `once` calls finish, so a long one can use this to end early.
    #[must_use]
    pub fn is_cancel_requested(&self) -> bool {
        // The work's result says whether it has ended early, so its handler may still finish.
        let is_requested = self.lease.is_cancel_requested();
        let is_in_work = Scope::current().is_some_and(|scope| scope.is_work());
        if is_in_work { is_requested } else { self.note_stop(is_requested) }
    }

    /// Whether the handler must stop: the job was cancelled, the attempt has timed out, or the
    /// grace period of a stopping worker is over. After
    /// [`Work::stop_time`](crate::Work::stop_time), the handler is dropped.
    #[must_use]
    pub fn must_stop(&self) -> bool {
        self.note_stop(self.stopping.load(Ordering::Relaxed))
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

    /// Shows how far the handler has got, in the job's status and on the page. The worker sends the
    /// newest text within about a second, cut to 16 KiB. Without a worker, use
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

    fn receipt(&self) -> v1::JobReceipt {
        self.receipt_with(self.result.get().cloned().unwrap_or_default())
    }

    fn receipt_with(&self, mut result_bytes: Bytes) -> v1::JobReceipt {
        // The server would refuse the acknowledgement, and the job would run again.
        let result_dropped = result_bytes.len() > RESULT_BYTES_MAX;
        if result_dropped {
            tracing::warn!(
                job = self.id(),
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
        self.steps.scope.check()?;
        let request = self.acknowledgement(result.to_vec().into());
        // An ack needs no request id, because repeating it succeeds.
        self.client.change_raw(self.client.plan::<v1::AckRequest>(), request).await.map(drop)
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
            JobAction::Retry(_) | JobAction::Reject | JobAction::Unconfirmed => {
                let request = v1::NackRequest {
                    id,
                    token,
                    delay_ms,
                    reason,
                    dead: !matches!(action, JobAction::Retry(_)),
                    abandoned,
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

/// A failed attempt, and what should happen to its job. Strings and errors convert to a retry after
/// the queue's backoff. The job stores the error with its causes.
#[derive(Clone, Debug)]
pub struct JobFailure {
    /// The error to record for the attempt. `None` if the job is only released.
    pub(crate) error: Option<Arc<DynError>>,
    pub(crate) action: JobAction,
    /// What an operator can do about the error.
    hint: Option<String>,
}

pub(crate) type DynError = dyn std::error::Error + Send + Sync;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobAction {
    Retry(Option<Duration>),
    Reject,
    Unconfirmed,
    Release,
    Snooze(Duration),
    AwaitDecision,
    Suspend,
    PutBack,
}

impl JobAction {
    /// The action that an error or one of its sources stands for, if any.
    fn of_chain(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        chain(error).find_map(Self::of_error)
    }

    /// What happens to a job whose handler has returned this error. The error's sources are not
    /// considered. Returns `None` for an ordinary error, which calls for no special action.
    fn of_error(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        if error.is::<Suspension>() {
            return Some(Self::Suspend);
        }
        if error.is::<Handover>() {
            return Some(Self::PutBack);
        }
        if let Some(Snooze(delay)) = error.downcast_ref() {
            return Some(Self::Snooze(*delay));
        }
        if let Some(RetryableError { delay, .. }) = error.downcast_ref() {
            return Some(Self::Retry(*delay));
        }

        match error.downcast_ref() {
            // The failure is stored, so every retry would get it again.
            Some(RunError::Failed(_)) => return Some(Self::Reject),
            Some(RunError::AttemptEnded(cause)) => {
                return Some(Self::of_step(cause).unwrap_or(Self::Retry(None)));
            }
            _ => {}
        }

        // The server's refusals only count if a step got them. Most of them release the job, which
        // restarts the handler without using an attempt, and only a handler with steps expects
        // that.
        let problem = error.downcast_ref::<Error>()?.problem()?;
        if !problem.facts.contains_key("step") {
            return None;
        }
        match problem.code {
            _ if problem.is_undecided() => Some(Self::Release),
            Code::NeedsReconcile => Some(Self::AwaitDecision),
            Code::InFlight | Code::Quota | Code::RateLimited => Some(Self::Release),
            Code::ResultNotRetained => Some(Self::Reject),
            _ => None,
        }
    }

    /// The action after a step has ended the attempt.
    fn of_step(error: &RunError) -> Option<Self> {
        match error {
            RunError::Decode(_) | RunError::Unconfirmed => Some(Self::Reject),
            _ if error.is_mistake() => Some(Self::Reject),
            // The stored failure of a nested call says nothing about the step around it.
            RunError::Work(_) => Self::of_chain(error).filter(|action| *action != Self::Reject),
            _ => Self::of_chain(error),
        }
    }
}

impl JobFailure {
    /// Retries the job after the queue's backoff.
    #[must_use]
    pub fn retry(reason: impl Into<Box<DynError>>) -> Self {
        Self { error: Some(reason.into().into()), action: JobAction::Retry(None), hint: None }
    }

    /// Makes the job a dead letter, because no attempt can succeed.
    #[must_use]
    pub fn reject(reason: impl Into<Box<DynError>>) -> Self {
        Self { error: Some(reason.into().into()), action: JobAction::Reject, hint: None }
    }

    /// Makes the job a dead letter, because it is unknown whether its work has run to its end. This
    /// is accepted even after the delivery has expired.
    #[must_use]
    pub fn unconfirmed(reason: impl Into<Box<DynError>>) -> Self {
        Self { error: Some(reason.into().into()), action: JobAction::Unconfirmed, hint: None }
    }

    /// Releases a job that cannot be done now. It is queued behind the other jobs, after a pause
    /// that grows each time. This does not count as an attempt.
    #[must_use]
    pub fn release() -> Self {
        Self { error: None, action: JobAction::Release, hint: None }
    }

    /// Returns the job to the front of the queue because the worker is stopping. This does not
    /// count as an attempt.
    pub(crate) fn put_back() -> Self {
        Self { error: None, action: JobAction::PutBack, hint: None }
    }

    /// Ends an attempt that the worker has interrupted. The job is not at fault, so it needs no
    /// backoff. But the handler may have had its effects, so the attempt counts.
    pub(crate) fn interrupted(reason: &str) -> Self {
        Self { action: JobAction::Retry(Some(Duration::ZERO)), ..Self::retry(reason) }
    }

    pub(crate) fn with_hint(self, hint: String) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// The error, its causes and the hint in one line.
    pub(crate) fn reason(&self) -> String {
        let Some(error) = self.error.as_deref() else { return String::new() };
        let hint = self.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();

        let mut reason = describe(error);
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX.saturating_sub(hint.len())));
        reason + &hint
    }

    /// Turns a plain error into the action that it stands for: the job only has to wait, or can
    /// never succeed.
    pub(crate) fn classified(self) -> Self {
        let Some(error) = self.error.as_deref().filter(|_| !self.is_explicit()) else {
            return self;
        };
        match JobAction::of_chain(error).unwrap_or(self.action) {
            // Nothing has gone wrong, so there is nothing to log or to store.
            action @ JobAction::Suspend => Self { error: None, action, hint: None },
            action => Self { action, ..self },
        }
    }

    /// Whether the job waits without using an attempt.
    pub(crate) fn is_release(&self) -> bool {
        matches!(
            self.action,
            JobAction::Release
                | JobAction::PutBack
                | JobAction::Snooze(_)
                | JobAction::AwaitDecision
                | JobAction::Suspend
        )
    }

    /// Whether the handler explicitly chose what happens to the job. A plain error may only be a
    /// side effect of stopping the handler.
    pub(crate) fn is_explicit(&self) -> bool {
        !matches!(self.action, JobAction::Retry(None))
    }
}

impl<E: Into<Box<DynError>>> From<E> for JobFailure {
    fn from(reason: E) -> Self {
        Self::retry(reason)
    }
}
