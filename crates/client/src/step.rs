//! The steps of a job: each runs once, and a later attempt of the job gets its stored result.

use std::sync::PoisonError;
use std::time::Duration;

use tenure_wire::tenure::v1::OnUnknown;

use crate::error::Error;
use crate::idempotent::{Attempt, Failure, Idempotent, RunError, RunOutcome, Settlement, StoredResult, UnknownOutcome};
use crate::queue::Delivery;

impl Delivery {
    /// Returns the step with this name, of 1 to 128 bytes without a comma. A job can have 100. They
    /// are found by name, so a new release of the handler may add or reorder them.
    ///
    /// Return a step's error from the handler. If the step still runs elsewhere or needs a
    /// decision, the job then waits without using an attempt.
    ///
    /// ```no_run
    /// # async fn charge(_: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example(job: tenure_client::Delivery) -> Result<(), tenure_client::RunError> {
    /// use tenure_client::{OnUnknown, StoredResult};
    ///
    /// let step = job.step("charge").on_unknown(OnUnknown::Retry);
    /// let receipt = step.run(async |step| Ok(StoredResult::new(charge(step.effect_key()).await?))).await?;
    /// # Ok(()) }
    /// ```
    #[must_use = "a step does nothing before it runs"]
    pub fn step(&self, name: impl Into<String>) -> JobStep<'_> {
        let mut records = self.client.idempotent(&self.message().step_scope);
        (records.request.job_id, records.request.job_token) = (self.id().to_owned(), self.token());
        JobStep { job: self, name: name.into(), records }
    }
}

/// A step before it runs; see [`Delivery::step`].
#[derive(Debug)]
pub struct JobStep<'a> {
    job: &'a Delivery,
    name: String,
    records: Idempotent,
}

impl JobStep<'_> {
    /// See [`Idempotent::on_unknown`].
    #[must_use]
    pub fn on_unknown(self, on_unknown: OnUnknown) -> Self {
        Self { records: self.records.on_unknown(on_unknown), ..self }
    }

    /// See [`Idempotent::attempt_ttl`].
    #[must_use]
    pub fn attempt_ttl(self, ttl: Duration) -> Self {
        Self { records: self.records.attempt_ttl(ttl), ..self }
    }

    /// See [`Idempotent::settle`].
    #[must_use]
    pub fn settle<Fut>(self, settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self { records: self.records.settle(settle), ..self }
    }

    /// Runs `work`, unless an earlier attempt of the job has done it.
    ///
    /// # Errors
    /// The errors of [`Idempotent::run`]. FENCED if the delivery has ended. [`Error::Invalid`] if
    /// this attempt has already used the name, because a loop would otherwise skip its work.
    pub async fn run<F, Fut>(self, work: F) -> Result<StoredResult, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        let key = self.claim()?;
        self.finish(self.records.run(key, work).await)
    }

    /// Like [`JobStep::run`], for a result that is stored as JSON (feature `json`).
    ///
    /// # Errors
    /// The errors of [`JobStep::run`] and [`Idempotent::run_json`].
    #[cfg(feature = "json")]
    pub async fn run_json<T, F, Fut>(self, work: F) -> Result<T, RunError>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<T, Failure>>,
    {
        let key = self.claim()?;
        self.finish(self.records.run_json(key, work).await)
    }

    /// Takes the name for this attempt, and returns the key of the record.
    fn claim(&self) -> Result<String, Error> {
        let name = &self.name;
        if !self.job.steps.lock().unwrap_or_else(PoisonError::into_inner).insert(name.clone()) {
            return Err(Error::Invalid(format!(
                "the step `{name}` is used twice: in a loop, add the item to its name"
            )));
        }
        Ok(format!("{name}@{}", self.job.effect_key()))
    }

    fn finish<T>(&self, mut outcome: Result<RunOutcome<T>, RunError>) -> Result<T, RunError> {
        if let Err(RunError::Service(Error::Refused(problem))) = &mut outcome {
            problem.facts.insert("step".to_owned(), self.name.clone());
            if problem.code == crate::Code::ResultNotRetained {
                problem.message +=
                    ": supply it with `tenure once reconcile KEY complete --body VALUE`, and retry the job";
            }
        }
        if outcome.is_err() {
            self.job.steps.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.name);
        }
        outcome.map(|it| it.result)
    }
}
