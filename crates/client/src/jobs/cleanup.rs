//! What the handler of a cleanup can find out about the job that has ended badly (preview).

use std::future::IntoFuture;
use std::ops::Deref;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;

use crate::jobs::attempt::StepKind;
use crate::jobs::delivery::Delivery;
use crate::once::failure::StoredFailure;
use crate::once::foreign_errors::describe;
use crate::once::idempotent::{RunError, SettleHook, Settlement, StoredResult, UnknownOutcome};
use crate::transport::client::wrong_response_type;
use crate::transport::error::{Code, Error, Problem};

impl Delivery {
    /// If this job is a cleanup: the job that has ended badly. A queue gets cleanups through
    /// [`QueueSettings::cleanup`](v1::QueueSettings::cleanup), which is a preview.
    ///
    /// ```no_run
    /// # async fn refund(_: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn clean_up(job: tenure_client::Delivery) -> Result<(), tenure_client::JobFailure> {
    /// use tenure_client::{OnUnknown, StepOutcome, StoredResult};
    ///
    /// let payout = job.ended().ok_or("not a cleanup")?;
    /// if !matches!(payout.outcome("transfer").await?, StepOutcome::Done(_)) {
    ///     let step = job.step("refund").on_unknown(OnUnknown::Retry);
    ///     step.run(async |step| Ok(StoredResult::new(refund(step.effect_key()).await?))).await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn ended(&self) -> Option<EndedJob<'_>> {
        Some(EndedJob { cleanup: self, message: self.message().ended.as_deref()? })
    }

    /// Fails if this is a cleanup that may be acting on a misspelt name.
    pub(crate) fn check_outcomes_are_read(&self) -> Result<(), Error> {
        self.ended().map_or(Ok(()), |ended| self.attempt.check_outcomes_are_read(&ended.steps))
    }
}

/// A job that has ended badly; see [`Delivery::ended`]. It has the fields of [`v1::EndedJob`].
#[derive(Clone, Copy, Debug)]
pub struct EndedJob<'a> {
    cleanup: &'a Delivery,
    message: &'a v1::EndedJob,
}

impl Deref for EndedJob<'_> {
    type Target = v1::EndedJob;

    fn deref(&self) -> &Self::Target {
        self.message
    }
}

/// What a step of an ended job has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// It has had its effect. The result is `None` if its value was not stored.
    Done(Option<StoredResult>),
    /// It has failed for good.
    Failed(StoredFailure),
    /// It never began, or every attempt did nothing.
    NoEffect,
}

impl<'a> EndedJob<'a> {
    /// Reads the outcome of this job's step.
    ///
    /// A misspelt name looks like a step that never began. So after that answer, the cleanup must
    /// ask about every name in `steps`, or [ignore](EndedJob::ignore) it, before its next step and
    /// before it returns. Otherwise it is dead.
    ///
    /// An unknown outcome is never returned. Unless [`ReadOutcome::settle`] decides it, the call
    /// fails with [`RunError::AttemptEnded`], and the cleanup waits for a person's decision.
    #[must_use = "nothing is read before .await"]
    pub fn outcome(&self, step: impl Into<String>) -> ReadOutcome<'a> {
        ReadOutcome { job: *self, step: step.into(), settle: None }
    }

    /// Says that these steps need no undoing, so that the cleanup need not ask about them. An
    /// unknown outcome among them stays unknown, but does not hold the cleanup up.
    pub fn ignore<N: AsRef<str>>(&self, steps: impl IntoIterator<Item = N>) {
        for step in steps {
            self.cleanup.attempt.note_outcome(step.as_ref(), false);
        }
    }

    /// Returns the value that was sent to this job under the name of a wait, if any.
    ///
    /// # Errors
    /// [`RunError::AttemptEnded`], which the handler should return.
    pub async fn received(&self, wait: &str) -> Result<Option<String>, RunError> {
        self.read_value(wait, Ok).await
    }

    /// Like [`EndedJob::received`], for a JSON value (feature `json`).
    ///
    /// # Errors
    /// The errors of [`EndedJob::received`]. The cleanup is dead if the value has another type.
    #[cfg(feature = "json")]
    pub async fn received_json<T>(&self, wait: &str) -> Result<Option<T>, RunError>
    where
        T: serde::de::DeserializeOwned,
    {
        self.read_value(wait, crate::jobs::wait::decode_json).await
    }

    async fn read_value<T>(
        &self,
        wait: &str,
        decode: impl FnOnce(String) -> Result<T, RunError>,
    ) -> Result<Option<T>, RunError> {
        let reading = Box::pin(async {
            let reply =
                self.ask(v1::StepOutcomeRequest { wait: true, ..self.request(wait) }).await?;
            (reply.outcome == "received").then(|| decode(reply.value)).transpose()
        });
        self.cleanup.step_without_work(StepKind::Outcome, wait).track(reading).await
    }

    fn request(&self, name: &str) -> v1::StepOutcomeRequest {
        v1::StepOutcomeRequest {
            id: self.cleanup.id().to_owned(),
            token: self.cleanup.token(),
            name: name.to_owned(),
            ..Default::default()
        }
    }

    async fn ask(&self, request: v1::StepOutcomeRequest) -> Result<v1::StepOutcomeReply, Error> {
        // A repeat is harmless, and a large value would not be remembered under a request id.
        let client = &self.cleanup.client;
        client.change_raw(client.plan::<v1::StepOutcomeRequest>(), request).await
    }
}

/// A call that reads the outcome of a step; see [`EndedJob::outcome`].
#[derive(Debug)]
pub struct ReadOutcome<'a> {
    job: EndedJob<'a>,
    step: String,
    settle: Option<SettleHook>,
}

impl ReadOutcome<'_> {
    /// Looks up an unknown outcome, as [`Idempotent::settle`](crate::Idempotent::settle) does. Its
    /// decision is stored, and [`Release`](crate::Decision::Release) means "no effect".
    #[must_use]
    pub fn settle<Fut>(self, settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self { settle: Some(SettleHook::new(settle)), ..self }
    }

    async fn read(&self) -> Result<StepOutcome, RunError> {
        let mut reply = self.send(None).await?;
        if let Some(unknown) = reply.record.take()
            && let Some(decision) = self.ask_settle(*unknown).await
        {
            reply = self.send(Some(decision)).await?;
        }

        let result = StoredResult::from(reply.result.unwrap_or_default());
        match &*reply.outcome {
            "done" => {
                let has_value = result.has_value() && result.not_retained.is_none();
                Ok(StepOutcome::Done(has_value.then_some(result)))
            }
            "failed" => Ok(StepOutcome::Failed(result.into())),
            "no-effect" => Ok(StepOutcome::NoEffect),
            "unknown" => Err(self.needs_decision().into()),
            _ => Err(wrong_response_type("read the outcome of a step").into()),
        }
    }

    async fn send(
        &self,
        decision: Option<v1::IdempotencyReconcileRequest>,
    ) -> Result<v1::StepOutcomeReply, Error> {
        let decision = decision.map(Box::new);
        self.job.ask(v1::StepOutcomeRequest { decision, ..self.job.request(&self.step) }).await
    }

    async fn ask_settle(
        &self,
        unknown: v1::IdempotencyRecord,
    ) -> Option<v1::IdempotencyReconcileRequest> {
        let SettleHook(settle) = self.settle.as_ref()?;
        let attempt = unknown.attempt;

        match settle(unknown.into()).await {
            Ok(decision) => Some(decision?.about(attempt)),
            Err(error) => {
                let error = describe(&*error);
                tracing::warn!(
                    step = self.step,
                    error,
                    "`settle` has not decided an unknown outcome"
                );
                None
            }
        }
    }

    fn needs_decision(&self) -> Error {
        let message =
            format!("the outcome of step `{}` of job {} is unknown", self.step, self.job.id);
        let problem = Problem { code: Code::NeedsReconcile, message, ..Problem::default() };
        if self.settle.is_some() { problem.undecided() } else { Error::Refused(Box::new(problem)) }
    }
}

impl<'a> IntoFuture for ReadOutcome<'a> {
    type Output = Result<StepOutcome, RunError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let step = self.job.cleanup.step_without_work(StepKind::Outcome, &self.step);
            let outcome = step.track(self.read().boxed()).await?;

            let has_never_begun =
                outcome == StepOutcome::NoEffect && !self.job.steps.contains(&self.step);
            self.job.cleanup.attempt.note_outcome(&self.step, has_never_begun);
            Ok(outcome)
        })
    }
}
