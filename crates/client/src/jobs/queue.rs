//! Queues of jobs.
//!
//! [`Client::queue`] returns a queue, which accepts jobs. A job is received as a [`Delivery`], and
//! must be acknowledged or failed before its deadline. A worker (`worker.rs`) does this
//! automatically.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;

use crate::jobs::delivery::Delivery;
use crate::jobs::job_failure::JobFailure;
use crate::once::key::check_once_key;
use crate::once::scope::parent_job;
use crate::transport::abandoned::finish_if_dropped;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::setters;
use crate::transport::error::Error;
use crate::transport::requests::random_name;
use crate::transport::trace::{self, Span};

/// The maximum time that one receive call waits for a job.
const WAIT_MAX: Duration = Duration::from_secs(20);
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
    /// [`Error::Invalid`] for a merge key with a payload, but without `on_duplicate`.
    pub async fn enqueue(&self, job: impl Into<NewJob>) -> Result<v1::EnqueuedJob, Error> {
        self.enqueue_all([job.into()]).await?.pop().ok_or_else(|| wrong_response_type("enqueue"))
    }

    /// Adds up to 100 jobs in one commit, or none of them. [`Queue::enqueue_many`] adds more.
    ///
    /// # Errors
    /// The errors of [`Queue::enqueue`].
    pub async fn enqueue_all(
        &self,
        jobs: impl IntoIterator<Item = NewJob>,
    ) -> Result<Vec<v1::EnqueuedJob>, Error> {
        let jobs = jobs.into_iter().map(|job| job.check().map(|()| job.into_wire()));
        let mut jobs = jobs.collect::<Result<Vec<_>, _>>()?;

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
        Receive {
            client: self.client.clone(),
            request,
            acks: Vec::new(),
            acked_jobs: Vec::new(),
            single_try: None,
        }
    }
}

/// A job to enqueue. Text and bytes can be used as jobs without options.
#[derive(Clone, Debug)]
pub struct NewJob(pub v1::NewJob, Option<v1::OnDuplicate>);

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
    /// the first job, even after that has ended. Another payload is refused with MISMATCH,
    /// unless [`NewJob::on_duplicate`] is `KeepFirst`.
    fn key(it, key: impl Into<String>) {
        it.0.key = key.into();
        // The retention tells an empty key, which is refused, from none.
        it.0.key_retention_ms.get_or_insert(KEY_RETENTION_MS);
    }

    /// How long the key stays used after the job has ended: a minute to 100 years, 7 days by
    /// default.
    fn key_retention(it, retention: Duration) { it.0.key_retention_ms = Some(millis(retention)) }

    /// Merges requests for work that recurs, such as rebuilding an index: no second job with this
    /// merge key is added until the first has started. A job with a payload also needs
    /// [`NewJob::on_duplicate`], to say which payload wins.
    fn merge_key(it, key: impl Into<String>) { it.0.merge_key = key.into() }

    /// How long the merge key stays taken: by default, until the job has started.
    fn merge_until(it, scope: v1::MergeScope) { it.0.merge_scope = scope.into() }

    /// What happens if the key or the merge key is taken. By default, the existing job is returned.
    fn on_duplicate(it, action: v1::OnDuplicate) {
        it.0.on_duplicate = action.into();
        it.1 = Some(action);
    }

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
    /// ends once a step is done or may be, or a wait has begun. At most 366 days. By default, there
    /// is no limit.
    fn expire_after(it, time: Duration) { it.0.ttl_ms = Some(millis(time)) }

    /// The number of attempts before the job becomes a dead letter, 1 to 1,000. Overrides the
    /// queue's setting.
    fn max_attempts(it, attempts: u32) { it.0.max_attempts = Some(attempts) }
}

impl NewJob {
    /// A job with this payload, at most 256 KiB.
    #[must_use]
    pub fn new(payload: impl Into<Vec<u8>>) -> Self {
        Self(v1::NewJob { payload_bytes: payload.into().into(), ..Default::default() }, None)
            .merge_until(v1::MergeScope::UntilStarted)
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.check_merge()?;
        let has_key = !self.0.key.is_empty() || self.0.key_retention_ms.is_some();
        if has_key { check_once_key(&self.0.key) } else { Ok(()) }
    }

    /// Refuses a merge that would drop a payload without the caller's knowledge.
    pub(crate) fn check_merge(&self) -> Result<(), Error> {
        let Self(job, chosen) = self;
        let has_payload = !job.payload.is_empty() || !job.payload_bytes.is_empty();
        let has_chosen = chosen.is_some() || job.on_duplicate() != v1::OnDuplicate::default();
        if job.merge_key.is_empty() || !has_payload || has_chosen {
            return Ok(());
        }
        Err(Error::Invalid(
            "jobs with the same `merge_key` keep only one payload, so say which: \
             `.on_duplicate(OnDuplicate::ReplacePayload)` for the newest, or \
             `.on_duplicate(OnDuplicate::ReturnExisting)` for the first"
                .to_owned(),
        ))
    }

    /// The job as it is enqueued now.
    pub(crate) fn into_wire(self) -> v1::NewJob {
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
    /// For a worker: the deliveries of `acks`, in the same order.
    pub(crate) acked_jobs: Vec<Arc<Delivery>>,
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

        for (job, settled) in self.acked_jobs.iter().zip(&reply.settled) {
            job.report_if_dead(settled);
        }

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
            tracing::debug!(job = job.id(), key = job.key(), %error, "could not release a job");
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
