//! The result of a job: what its handler returns, and how a producer waits for it.

use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::declare::{awaitable, either, setters};
use crate::error::{Code, Error, Problem};
use crate::queue::Queue;

/// The first and the longest pause between two reads of an unfinished job.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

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

impl Client {
    /// Reads the result of the job with this id. By default, a queue keeps its last 10,000 results
    /// for a day.
    #[must_use = "nothing is read before .await"]
    pub fn job_result(&self, id: impl Into<String>) -> ReadJobResult<'_> {
        let request = v1::JobGetRequest { id: id.into(), ..Default::default() };
        ReadJobResult { client: self, request, wait: Duration::ZERO }
    }
}

impl Queue {
    /// Like [`Client::job_result`], for the job with this idempotency key.
    #[must_use = "nothing is read before .await"]
    pub fn job_result(&self, key: impl Into<String>) -> ReadJobResult<'_> {
        let request =
            v1::JobGetRequest { queue: self.name.clone(), key: key.into(), ..Default::default() };
        ReadJobResult { client: &self.client, request, wait: Duration::ZERO }
    }
}

/// A call that reads the result of a job; see [`Client::job_result`].
#[derive(Clone, Debug)]
pub struct ReadJobResult<'a> {
    client: &'a Client,
    request: v1::JobGetRequest,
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
        let (mut pause, pause_max) = PAUSE;
        loop {
            match self.read().await {
                Err(JobResultError::Service(error))
                    if error.retryable() && began.elapsed() < self.wait => {}
                read => return read,
            }
            sleep(pause.min(self.wait.saturating_sub(began.elapsed()))).await;
            pause = (pause * 3 / 2).min(pause_max);
        }
    }

    /// Reads the result once. A job that has not finished gives a retryable error.
    async fn read(&self) -> Result<Bytes, JobResultError> {
        let job = self.client.read(self.request.clone()).await?.job.unwrap_or_default();
        let v1::Job { id, state, reason, mut attempts, result, result_bytes, .. } = job;

        let (code, message) = match &*state {
            // A job that is done only has a reason if its result was not kept.
            "done" if reason.is_empty() => return Ok(either(result, result_bytes)),
            "done" => (Code::ResultNotRetained, format!("job {id} is done, but {reason}")),
            "dead" | "cancelled" => {
                let last_error = attempts.pop().map(|attempt| attempt.error);
                let error = last_error.filter(|error| state == "dead" && !error.is_empty());
                return Err(JobResultError::Failed { id, state, error: error.unwrap_or(reason) });
            }
            _ => (Code::InFlight, format!("job {id} has not finished: its state is {state}")),
        };

        let problem = Problem {
            code,
            message,
            retryable: code == Code::InFlight,
            facts: [("job".to_owned(), id), ("state".to_owned(), state)].into(),
            ..Problem::default()
        };
        Err(Error::Refused(Box::new(problem)).into())
    }
}

awaitable!(ReadJobResult<'a> => Result<Bytes, JobResultError>);
