//! A job as seen from outside its handler: its state, its result, and what others can do to it.

use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep, timeout};

use crate::jobs::queue::Queue;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::clock::millis;
use crate::transport::declare::{awaitable, either, setters};
use crate::transport::error::{Code, Error, Problem};

/// How long one call waits for the end of a job. Proxies close connections that are silent for
/// long.
const WAIT_MAX: Duration = Duration::from_secs(20);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(250);

/// What a handler can return. Above 16 KiB, the job is done without its result. The clients for
/// other languages store and expect JSON.
pub trait JobResult {
    /// The stored form. Empty means that there is no result.
    fn into_bytes(self) -> Bytes;
}

impl JobResult for () {
    fn into_bytes(self) -> Bytes {
        Bytes::new()
    }
}

impl JobResult for Bytes {
    fn into_bytes(self) -> Bytes {
        self
    }
}

#[cfg(feature = "json")]
impl JobResult for serde_json::Value {
    fn into_bytes(self) -> Bytes {
        if self.is_null() { Bytes::new() } else { self.to_string().into() }
    }
}

/// Why a job has no result.
#[derive(Debug, thiserror::Error)]
pub enum JobResultError {
    /// The job is dead or cancelled.
    #[error("job {id} is {state}: {error}")]
    Failed {
        /// The job's id.
        id: String,
        /// `dead` or `cancelled`.
        state: String,
        /// The last error of a dead job, or else why the job has ended.
        error: String,
    },
    /// [`Code::InFlight`] if the job has not finished yet, [`Code::ResultNotRetained`],
    /// [`Code::NotFound`], or another error of a read.
    #[error("{0}")]
    Service(#[from] Error),
}

/// What has become of a value that was sent to a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the value may have been dropped"]
pub enum SendOutcome {
    /// The job's wait gets this value, now or when the handler reaches it.
    Stored,
    /// The same value was stored before.
    Repeat,
    /// The name has another value, or belongs to a step or a sleep. This value is dropped.
    Conflict,
    /// The wait has timed out, or the job is done or cancelled. This value is dropped.
    TooLate,
}

impl Client {
    /// Returns a handle for the job with this id. This makes no call.
    #[must_use]
    pub fn job(&self, id: impl Into<String>) -> JobHandle {
        let name = v1::JobGetRequest { id: id.into(), ..Default::default() };
        JobHandle { client: self.clone(), name }
    }
}

impl Queue {
    /// Returns a handle for the job with this idempotency key. This makes no call.
    #[must_use]
    pub fn job(&self, key: impl Into<String>) -> JobHandle {
        let name =
            v1::JobGetRequest { queue: self.name.clone(), key: key.into(), ..Default::default() };
        JobHandle { client: self.client.clone(), name }
    }
}

/// A job that any process can read or change; see [`Client::job`] and [`Queue::job`].
#[derive(Clone, Debug)]
pub struct JobHandle {
    client: Client,
    name: v1::JobGetRequest,
}

impl JobHandle {
    /// Reads the job's state, progress, steps and waits. If only its key is still kept, the message
    /// has `details_expired`.
    ///
    /// # Errors
    /// [`Code::NotFound`], and the errors of every read.
    pub async fn status(&self) -> Result<v1::Job, Error> {
        match self.client.read(self.name.clone()).await {
            Ok(reply) => Ok(reply.job.unwrap_or_default()),
            Err(error) => self.expired_job(error),
        }
    }

    /// Reads what the job's handler has returned. By default, a queue keeps its last 10,000 results
    /// for a day.
    #[must_use = "nothing is read before .await"]
    pub fn result(&self) -> ReadJobResult<'_> {
        ReadJobResult { job: self, wait: Duration::ZERO }
    }

    /// Cancels the job, and undoes none of its steps. Returns its state: `cancelled`, `leased` if
    /// its worker has yet to stop, or `done` if it is too late.
    ///
    /// # Errors
    /// [`Code::NotFound`], and the errors of every change.
    pub async fn cancel(&self, reason: impl Into<String>) -> Result<String, Error> {
        let v1::JobGetRequest { id, queue, key, .. } = self.name.clone();
        let request =
            v1::JobCancelRequest { id, queue, key, reason: reason.into(), ..Default::default() };
        match self.client.change(request).await {
            Ok(reply) => Ok(reply.state),
            Err(error) => self.expired_job(error).map(|job| job.state),
        }
    }

    /// Ends the job's delay, backoff, snooze or sleep, and returns whether there was one. It does
    /// not end a wait for a value or a decision.
    ///
    /// # Errors
    /// [`Code::NotFound`], and the errors of every change.
    pub async fn run_now(&self) -> Result<bool, Error> {
        let v1::JobGetRequest { id, queue, key, .. } = self.name.clone();
        let request = v1::JobRunNowRequest { id, queue, key, ..Default::default() };
        match self.client.change(request).await {
            Ok(reply) => Ok(reply.woken),
            Err(error) => self.expired_job(error).map(|_| false),
        }
    }

    /// Sends a value of up to 256 KiB to the job's [wait](crate::Delivery::wait) with this name.
    /// The first value wins, and is kept if the wait has not begun yet. Waits are a preview.
    ///
    /// # Errors
    /// [`Code::NotFound`] if there is no such job, [`Code::ResultNotRetained`] if it has ended and
    /// is no longer kept, [`Code::Invalid`] for an empty value or `null`, and the errors of every
    /// change.
    pub async fn send(
        &self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<SendOutcome, Error> {
        let v1::JobGetRequest { id, queue, key, .. } = self.name.clone();
        let name = name.into();
        let request = v1::JobSendRequest {
            id: id.clone(),
            queue: queue.clone(),
            key: key.clone(),
            name: name.clone(),
            value: value.into(),
            ..Default::default()
        };

        let outcome = self.client.change(request).await?.outcome;
        if ["conflict", "too-late"].contains(&&*outcome) {
            tracing::warn!(job = id, queue, key, name, outcome, "a value for a job was dropped");
        }
        match &*outcome {
            "stored" => Ok(SendOutcome::Stored),
            "repeat" => Ok(SendOutcome::Repeat),
            "conflict" => Ok(SendOutcome::Conflict),
            "too-late" => Ok(SendOutcome::TooLate),
            _ => Err(wrong_response_type("send")),
        }
    }

    /// Like [`JobHandle::send`], for a JSON value (feature `json`).
    ///
    /// # Errors
    /// The errors of [`JobHandle::send`], and [`Error::Invalid`] if JSON cannot hold the value.
    #[cfg(feature = "json")]
    pub async fn send_json(
        &self,
        name: impl Into<String>,
        value: &impl serde::Serialize,
    ) -> Result<SendOutcome, Error> {
        let mut value = serde_json::to_value(value)
            .map_err(|error| Error::Invalid(format!("the value is not JSON: {error}")))?;
        // The server compares bytes, and a repeat may have its fields in another order.
        value.sort_all_objects();
        self.send(name, value.to_string()).await
    }

    /// What an error says about a job of which only the key is kept. Passes on any other error.
    fn expired_job(&self, error: Error) -> Result<v1::Job, Error> {
        let Some(problem) =
            error.problem().filter(|problem| problem.code == Code::ResultNotRetained)
        else {
            return Err(error);
        };
        let fact = |name: &str| problem.facts.get(name).cloned().unwrap_or_default();
        Ok(v1::Job {
            id: fact("job"),
            queue: self.name.queue.clone(),
            key: Some(self.name.key.clone()),
            state: fact("state"),
            details_expired: true,
            ..Default::default()
        })
    }
}

/// A call that reads the result of a job; see [`JobHandle::result`].
#[derive(Clone, Debug)]
pub struct ReadJobResult<'a> {
    job: &'a JobHandle,
    wait: Duration,
}

setters! { impl ReadJobResult<'_>;
    /// How long to wait for the job to finish, even through an outage. By default, it does not
    /// wait.
    fn wait(it, wait: Duration) { it.wait = wait }
}

impl ReadJobResult<'_> {
    async fn run(self) -> Result<Bytes, JobResultError> {
        let began = Instant::now();
        let remaining = || self.wait.saturating_sub(began.elapsed());

        while !remaining().is_zero() {
            // A call that moves to another member begins its wait again, so it needs a limit.
            let reading = self.read(remaining().min(WAIT_MAX));
            let Ok(outcome) = timeout(remaining(), reading).await else { break };
            match outcome {
                Err(JobResultError::Service(error)) if error.code() == Some(Code::InFlight) => {}
                // QUOTA means that the member has too many long polls.
                Err(JobResultError::Service(error))
                    if error.retryable() || error.code() == Some(Code::Quota) =>
                {
                    sleep(PAUSE_AFTER_ERROR.min(remaining())).await;
                }
                outcome => return outcome,
            }
        }

        self.read(Duration::ZERO).await
    }

    async fn read(&self, wait: Duration) -> Result<Bytes, JobResultError> {
        let request = v1::JobGetRequest { wait_ms: millis(wait), ..self.job.name.clone() };
        let reply = self.job.client.read(request).await?;
        result_of(reply.job.unwrap_or_default())
    }
}

fn result_of(job: v1::Job) -> Result<Bytes, JobResultError> {
    let (code, message) = match &*job.state {
        // A job that is done only has a reason if its result was not kept.
        "done" if job.reason.is_empty() => return Ok(either(job.result, job.result_bytes)),
        "done" => (Code::ResultNotRetained, format!("is done, but {}", job.reason)),
        "dead" | "cancelled" => {
            let has_error = job.state == "dead" && !last_error(&job).is_empty();
            let error = if has_error { last_error(&job).to_owned() } else { job.reason };
            return Err(JobResultError::Failed { id: job.id, state: job.state, error });
        }
        _ => (Code::InFlight, format!("has not finished: {}", describe_unfinished(&job))),
    };

    let message = format!("job {} {message}", job.id);
    let facts = [("job", job.id), ("state", job.state), ("waiting_for", job.waiting_for.join(","))];
    let problem = Problem {
        code,
        message,
        retryable: code == Code::InFlight,
        facts: facts.map(|(name, value)| (name.to_owned(), value)).into(),
        ..Problem::default()
    };
    Err(Error::Refused(Box::new(problem)).into())
}

fn describe_unfinished(job: &v1::Job) -> String {
    let names = job.waiting_for.join("`, `");
    match &*job.state {
        "waiting" => format!("it waits for `{names}`"),
        "sleeping" => format!("it sleeps in `{names}`"),
        "needs-decision" if !job.reason.is_empty() => job.reason.clone(),
        "needs-decision" => format!("its step `{names}` needs a decision"),
        "snoozed" => "it is snoozed".to_owned(),
        "backoff" => format!("it waits for a retry after: {}", last_error(job)),
        state => format!("its state is {state}"),
    }
}

fn last_error(job: &v1::Job) -> &str {
    job.attempts.last().map_or("", |attempt| &attempt.error)
}

awaitable!(ReadJobResult<'a> => Result<Bytes, JobResultError>);
