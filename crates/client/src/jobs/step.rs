//! The steps of a job: each runs once, and a later attempt of the job gets its stored outcome.
//!
//! A step is an idempotency record (`once/idempotent/mod.rs`) that belongs to its job. This file
//! runs it, and reports its begin and its end to the handler's attempt (`attempt.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tenure_wire::tenure::v1::OnUnknown;

use crate::jobs::attempt::{ONE_AT_A_TIME, RunningStep, StepEnd, StepKind};
use crate::jobs::delivery::Delivery;
use crate::jobs::job_failure::{JobAction, JobFailure};
use crate::leases::job_lease::Supervision;
use crate::once::idempotent::{
    Attempt, Failure, Idempotent, RunError, Settlement, StoredResult, UnknownOutcome,
};
use crate::once::scope::Scope;
use crate::transport::commands::{command_line, flag};
use crate::transport::error::Error;

/// The error that ends an attempt between two steps, without counting it.
#[derive(Debug, thiserror::Error)]
#[error("the worker is stopping, so another worker continues the job")]
pub(crate) struct Handover;

impl Delivery {
    /// Returns the step with this name, of 1 to 128 bytes without a comma. A job can have 100. They
    /// are found by name, so a job stops and is reported if a new step is about to begin although
    /// the handler has not replayed a done one. Declare such changes with [`Delivery::patched`] and
    /// [`Delivery::retire`].
    ///
    /// **Steps run one at a time.** Await each in the handler's own task, and not inside another
    /// step or a `once`, or the job is dead. That includes `join!` and `select!`, although the
    /// client only notices their branches when two steps overlap.
    ///
    /// A step has two errors. [`RunError::Failed`] is a stored outcome, which the handler may
    /// handle; if it returns that error, the job is dead. After [`RunError::AttemptEnded`], the
    /// worker ignores what the handler returns, and the client refuses changes from the handler's
    /// task. The handler's code still runs, so undo effects in steps, which are refused too.
    ///
    /// Dropping a running step also ends the attempt, and leaves its outcome unknown.
    ///
    /// ```no_run
    /// # #[derive(Debug, thiserror::Error)] #[error("declined")] struct CardError { code: String }
    /// # async fn pay(_: &str) -> Result<String, CardError> { Ok(String::new()) }
    /// # async fn checkout(job: tenure_client::Delivery)
    /// #     -> Result<&'static str, tenure_client::RunError> {
    /// use tenure_client::{OnUnknown, RunError, StoredResult};
    ///
    /// let charge = job.step("charge").on_unknown(OnUnknown::Retry);
    /// let charge = charge.fails_with(|error: &CardError| Some(error.code.clone()));
    /// match charge.run(async |step| Ok(StoredResult::new(pay(step.effect_key()).await?))).await {
    ///     Ok(_) => Ok("paid"),
    ///     Err(RunError::Failed(_)) => Ok("declined"),
    ///     Err(error) => Err(error),
    /// }
    /// # }
    /// ```
    #[must_use = "a step does nothing before it runs"]
    pub fn step(&self, name: impl Into<String>) -> JobStep<'_> {
        let mut records = self.client.idempotent(&self.message().step_scope);
        records.request.job_id = self.id().to_owned();
        records.request.job_token = self.token();
        JobStep { job: self, name: name.into(), kind: StepKind::Work, records }
    }

    /// A step that only tracks another call, such as a wait.
    pub(crate) fn step_without_work(&self, kind: StepKind, name: &str) -> JobStep<'_> {
        JobStep { kind, ..self.step(name) }
    }

    /// Runs a handler, and returns how its attempt ends.
    pub(crate) async fn run_handler(
        &self,
        handler: impl Future<Output = Result<(), JobFailure>>,
    ) -> Result<(), JobFailure> {
        let returned = self.attempt.scope().around(handler).await;
        let Err(failure) = self.attempt.close(returned).await else {
            return self.check_outcomes_are_read().map_err(JobFailure::mistake);
        };

        match failure.failed_step().map(|step| self.hint_for_failure(step)) {
            Some(hint) => Err(failure.with_hint(hint)),
            None => Err(failure),
        }
    }

    /// Whether a worker runs the handler, and the caller is in another task.
    fn is_in_other_task(&self) -> bool {
        let is_in_handler =
            Scope::current().is_some_and(|scope| scope.is_within(self.attempt.scope()));
        self.lease.supervision() != Supervision::Manual && !is_in_handler
    }

    /// How an operator can continue a job that the stored failure of this step has ended.
    fn hint_for_failure(&self, step: &str) -> String {
        if let Some(queue) = &self.message().cleanup_queue {
            return format!("the job is final, and gets a cleanup in the queue `{queue}`");
        }
        if self.attempt.has_acted_on_failure(step) {
            return "later steps have acted on this failure, so enqueue a new job instead of \
                retrying this one"
                .into();
        }
        format!(
            "to run the step again under a new effect key, use `{}`, and then `{}`",
            command_line(&self.client, "once delete", &[&self.step_key(step)], ""),
            self.retry_command()
        )
    }

    fn retry_command(&self) -> String {
        command_line(&self.client, "job retry", &[self.id()], "")
    }

    fn step_key(&self, name: &str) -> String {
        format!("{name}@{}", self.effect_key())
    }
}

/// A step before it runs; see [`Delivery::step`].
#[derive(Debug)]
pub struct JobStep<'a> {
    job: &'a Delivery,
    name: String,
    kind: StepKind,
    records: Idempotent,
}

impl JobStep<'_> {
    /// See [`Idempotent::on_unknown`].
    #[must_use]
    pub fn on_unknown(self, on_unknown: OnUnknown) -> Self {
        Self { records: self.records.on_unknown(on_unknown), ..self }
    }

    /// See [`Idempotent::retry_for`].
    #[must_use]
    pub fn retry_for(self, period: Duration) -> Self {
        Self { records: self.records.retry_for(period), ..self }
    }

    /// Marks a step that a deployment has added before existing ones, and that even the jobs which
    /// have passed its place must run. It stops no job if a rollback removes it.
    #[must_use]
    pub fn inserted(mut self) -> Self {
        self.records.request.inserted = true;
        self
    }

    /// See [`Idempotent::fails_with`].
    #[must_use]
    pub fn fails_with<E>(
        self,
        code_of: impl Fn(&E) -> Option<String> + Send + Sync + 'static,
    ) -> Self
    where
        E: std::error::Error + 'static,
    {
        Self { records: self.records.fails_with(code_of), ..self }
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

    /// Runs `work`, unless an earlier attempt of the job has done it. An operator may have decided
    /// the step [without a value](StoredResult::has_value).
    ///
    /// # Errors
    /// [`RunError::Failed`] for a stored failure. Otherwise [`RunError::AttemptEnded`], with one of
    /// these causes:
    ///
    /// - The work has failed. The job is retried.
    /// - The call is wrong, for example because this attempt has used the name, the job has 100
    ///   steps, or the handler [holds a lock](crate::Acquire::around_steps). The job is dead.
    /// - The step still runs elsewhere, or needs a decision, or the handler has not replayed a done
    ///   step. The job waits, and uses no attempt.
    /// - The worker is [stopping](crate::Work::grace), and hands the job over. That uses no
    ///   attempt.
    /// - The value cannot be stored. The job is dead until an operator supplies it.
    /// - Any other error of [`Idempotent::run`].
    pub async fn run<F, Fut>(mut self, work: F) -> Result<StoredResult, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        self.name_enclosing_lock();
        let work = |attempt| self.unless_stopping(|| work(attempt));
        let run = Box::pin(self.records.run(self.job.step_key(&self.name), work));
        self.track(run.map_ok(|outcome| outcome.result)).await
    }

    /// Like [`JobStep::run`], for a value that is stored as JSON (feature `json`).
    ///
    /// # Errors
    /// The errors of [`JobStep::run`]. The job is also dead if the stored value has another type,
    /// or if an operator gave none, unless `T` is `()`.
    #[cfg(feature = "json")]
    pub async fn run_json<T, F, Fut>(mut self, work: F) -> Result<T, RunError>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<T, Failure>>,
    {
        self.name_enclosing_lock();
        let work = |attempt| self.unless_stopping(|| work(attempt));
        let run = Box::pin(self.records.run_json(self.job.step_key(&self.name), work));
        self.track(run.map_ok(|outcome| outcome.result)).await
    }

    /// The server refuses the first step under a lock, unless an earlier attempt has begun it.
    fn name_enclosing_lock(&mut self) {
        let lock = self.job.attempt.scope().lock_of_first_step();
        self.records.request.under_lock = lock.unwrap_or_default();
    }

    /// Starts the work of a granted step, unless the attempt has ended or the worker has begun to
    /// stop since the step was called. Its begin may have waited out an outage.
    async fn unless_stopping<T, Fut>(&self, work: impl FnOnce() -> Fut) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        // A handover would drop a `once` that runs beside this step.
        let attempt = &self.job.attempt;
        if attempt.scope().runs_in_progress() == 1 && self.is_handover_due() {
            return Err(Failure::retryable(self.hand_over()));
        }
        if !attempt.is_open() || self.job.must_stop() {
            return Err(Failure::retryable("the handler must stop, and begins no step"));
        }
        work().await
    }

    fn is_handover_due(&self) -> bool {
        self.kind == StepKind::Work && self.job.attempt.is_handover_due(self.job.max_attempts())
    }

    fn hand_over(&self) -> Handover {
        if self.job.attempt.scope().holds_lock() {
            tracing::warn!(
                job = self.job.id(),
                key = self.job.key(),
                step = self.name,
                "the grace period is too short for another step, so the job is handed over, and \
                 its lock is released between two steps"
            );
        }
        Handover
    }

    /// Runs this step, and records its progress in the job. A value or a declared failure is
    /// stored, and returned to the handler. Any other error ends the job's attempt.
    ///
    /// `run` is boxed, because a handler with several steps could otherwise overflow its stack in a
    /// debug build.
    pub(crate) async fn track<T>(
        &self,
        run: impl Future<Output = Result<T, RunError>> + Unpin,
    ) -> Result<T, RunError> {
        let attempt = &self.job.attempt;
        if !attempt.is_open() {
            attempt.end_calling_work();
            self.report_if_stray();
            return Err(RunError::AttemptEnded(Arc::new(Error::AttemptEnded.into())));
        }

        let running = match self.begin() {
            Ok(running) => running,
            Err(mistake) => {
                let mistake = Arc::new(mistake.into());
                attempt.refuse(self.job_failure(&mistake));
                return Err(RunError::AttemptEnded(mistake));
            }
        };

        // A stopping worker hands the job over to another one between two steps.
        let outcome = if attempt.scope().is_idle() && self.is_handover_due() {
            Err(RunError::Work(self.hand_over().into()))
        } else {
            attempt.scope().around_step(run).await
        };

        let (end, outcome) = self.classify(outcome);
        running.finish(end);
        outcome
    }

    fn begin(&self) -> Result<RunningStep<'_>, Error> {
        if self.kind == StepKind::Work {
            self.job.check_outcomes_are_read()?;
        }
        self.job.attempt.begin_step(self.kind, &self.name, self.job.is_in_other_task())
    }

    /// What the outcome of this step means for the attempt, and what the handler receives.
    fn classify<T>(&self, outcome: Result<T, RunError>) -> (StepEnd, Result<T, RunError>) {
        let mut error = match outcome {
            Ok(_) => return (StepEnd::StoredValue, outcome),
            Err(RunError::Failed(mut failure)) => {
                failure.step = Some(self.name.clone());
                return (StepEnd::StoredFailure, Err(RunError::Failed(failure)));
            }
            Err(error) => error,
        };
        if let RunError::Service(Error::Refused(problem)) = &mut error {
            problem.facts.insert("step".to_owned(), self.name.clone());
        }

        let error = Arc::new(error);
        (StepEnd::NoOutcome(self.job_failure(&error)), Err(RunError::AttemptEnded(error)))
    }

    /// Reports a call from a task that has outlived its handler. Nobody else would notice that it
    /// has not run, unless the attempt has failed anyway.
    fn report_if_stray(&self) {
        let attempt = &self.job.attempt;
        let is_other_branch = attempt.is_closed() || self.job.is_in_other_task();
        if attempt.has_failed() || !is_other_branch {
            return;
        }

        let end = if attempt.is_suspended() { "job was suspended" } else { "handler had returned" };
        let error = Error::Invalid(format!(
            "{} was called after its {end}, and has not run: {ONE_AT_A_TIME}, so call it in the \
             handler itself",
            self.kind.title(&self.name)
        ));
        tracing::error!(
            queue = self.job.queue(),
            job = self.job.id(),
            key = self.job.key(),
            %error,
            "a call is refused"
        );
        self.job.call_error_hook(&error);
    }

    /// What happens to the job after this step has ended its attempt with `error`.
    fn job_failure(&self, error: &Arc<RunError>) -> JobFailure {
        // Most errors retry the job. `classified` picks out those after which the job only has to
        // wait, and those that no retry can get past. For these, tell the operator how to continue.
        let mut failure = JobFailure::retry(RunError::AttemptEnded(error.clone())).classified();
        if matches!(**error, RunError::Decode(_)) {
            failure = failure.with_hint(format!(
                "change the step's type, and continue with `{}`",
                self.job.retry_command()
            ));
        } else if failure.action == JobAction::Mistake && !error.is_mistake() {
            // The step has run, but its result is not available.
            let decision = format!("{} complete --body VALUE", flag("--step", &self.name));
            failure = failure.with_hint(format!(
                "supply it with `{}`, and continue with `{}`",
                command_line(&self.job.client, "job reconcile", &[self.job.id()], &decision),
                self.job.retry_command()
            ));
        }
        failure
    }
}
