//! The steps of a job: each runs once, and a later attempt of the job gets its stored outcome.
//!
//! A step is an idempotency record (`once/idempotent.rs`) that belongs to its job. This file runs
//! it, and reports its begin and its end to the handler's attempt (`attempt.rs`).
//!
//! Every error reaches the handler only after the steps beside it have ended. Otherwise `try_join!`
//! would drop them, and leave their outcomes unknown.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tenure_wire::tenure::v1::OnUnknown;

use crate::jobs::attempt::{STAND_ALONE, StepEnd, StepKind};
use crate::jobs::delivery::Delivery;
use crate::jobs::job_failure::{JobAction, JobFailure};
use crate::leases::job_lease::Supervision;
use crate::once::idempotent::{
    Attempt, Failure, Idempotent, RunError, Settlement, StoredResult, UnknownOutcome,
};
use crate::once::scope::Scope;
use crate::transport::error::Error;

/// How long an error waits for the steps beside it. The handler may not be polling them.
const ERROR_WAIT: Duration = Duration::from_secs(30);

/// The error that ends an attempt between two steps, without counting it.
#[derive(Debug, thiserror::Error)]
#[error("the worker is stopping, so another worker continues the job")]
pub(crate) struct Handover;

impl Delivery {
    /// Returns the step with this name, of 1 to 128 bytes without a comma. A job can have 100. They
    /// are found by name, so a new release of the handler may add or reorder them.
    ///
    /// A step has two errors. [`RunError::Failed`] is a stored outcome, which the handler may
    /// handle; if it returns that error, the job is dead. After [`RunError::AttemptEnded`], the
    /// worker ignores what the handler returns, and the client refuses changes from the handler's
    /// task, and from spawned tasks that have run a step. The handler's code still runs, so undo
    /// effects in steps, which are refused too.
    ///
    /// Dropping a running step also ends the attempt, and leaves its outcome unknown. So either
    /// error first waits for up to 30 s for the steps beside it, which `try_join!` would drop.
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

    /// Runs a handler, waits for the steps that it has left running in other tasks, and returns
    /// how the attempt ends.
    pub(crate) async fn run_handler(
        &self,
        handler: impl Future<Output = Result<(), JobFailure>>,
    ) -> Result<(), JobFailure> {
        let returned = self.attempt.scope().around(handler).await;
        let Err(failure) = self.attempt.close(returned).await else { return Ok(()) };

        match failure.failed_step().map(|step| self.hint_for_failure(step)) {
            Some(hint) => Err(failure.with_hint(hint)),
            None => Err(failure),
        }
    }

    /// Whether a worker runs the handler, and the caller is in another task.
    pub(crate) fn is_in_spawned_task(&self) -> bool {
        self.lease.supervision() != Supervision::Manual && Scope::current().is_none()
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
            "to run the step again under a new effect key, use `tenure once delete {}`, and then \
             `tenure job retry {}`",
            shell_word(&self.step_key(step)),
            self.id()
        )
    }

    fn scope_of_caller(&self) -> Arc<Scope> {
        if let Some(scope) = Scope::current().filter(|scope| scope.can_end()) {
            return scope;
        }
        // Without a worker, the caller's task must still report this job, and receive the next.
        if self.lease.supervision() != Supervision::Manual {
            self.attempt.scope().adopt_task();
        }
        self.attempt.scope().clone()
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
    /// - The call is wrong, for example because this attempt has used the name, or the job has 100
    ///   steps. The job is dead.
    /// - The step still runs elsewhere, or needs a decision. The job waits, and uses no attempt.
    /// - The worker is [stopping](crate::Work::grace), and hands the job over. That uses no
    ///   attempt.
    /// - The value cannot be stored. The job is dead until an operator supplies it.
    /// - Any other error of [`Idempotent::run`].
    pub async fn run<F, Fut>(self, work: F) -> Result<StoredResult, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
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
    pub async fn run_json<T, F, Fut>(self, work: F) -> Result<T, RunError>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<T, Failure>>,
    {
        let work = |attempt| self.unless_stopping(|| work(attempt));
        let run = Box::pin(self.records.run_json(self.job.step_key(&self.name), work));
        self.track(run.map_ok(|outcome| outcome.result)).await
    }

    /// Starts the work of a granted step, unless the worker has begun to stop since the step was
    /// called. Its begin may have waited out an outage.
    async fn unless_stopping<T, Fut>(&self, work: impl FnOnce() -> Fut) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let handler = self.job.attempt.scope();
        let is_outermost = Scope::current().is_some_and(|own| own.is_child_of(handler));
        if is_outermost && handler.runs_in_progress() == 1 && self.is_handover_due() {
            return Err(Failure::retryable(self.hand_over()));
        }
        if is_outermost && self.job.must_stop() {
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
        let caller = self.job.scope_of_caller();
        let mut outcome = self.run_in(&caller, run).await;

        // A nested step cannot wait for the others, because the step around it is one of them.
        if outcome.is_err() && caller.is_same(attempt.scope()) {
            let _ = tokio::time::timeout(ERROR_WAIT, attempt.wait_until_idle()).await;
        }

        if let Err(RunError::Failed(failure)) = &mut outcome {
            attempt.note_received_failure(&self.name);
            failure.step = Some(self.name.clone());
        }
        outcome
    }

    async fn run_in<T>(
        &self,
        caller: &Arc<Scope>,
        run: impl Future<Output = Result<T, RunError>> + Unpin,
    ) -> Result<T, RunError> {
        let attempt = &self.job.attempt;

        // A stopping worker hands the job over to another one between two steps. Wait for the
        // running steps, because overlapping ones would never leave a moment for that.
        if caller.is_same(attempt.scope()) && self.is_handover_due() {
            caller.wait_until_idle().await;
        }

        if !attempt.is_open_to(caller) {
            self.report_if_stray();
            return Err(RunError::AttemptEnded(Arc::new(Error::AttemptEnded.into())));
        }
        let running = match attempt.begin_step(caller, self.kind, &self.name) {
            Ok(running) => running,
            Err(mistake) => {
                let mistake = Arc::new(mistake.into());
                attempt.end(caller, self.job_failure(&mistake));
                return Err(RunError::AttemptEnded(mistake));
            }
        };

        let outcome = if attempt.scope().is_idle() && self.is_handover_due() {
            Err(RunError::Work(self.hand_over().into()))
        } else {
            caller.around_step(run).await
        };

        let (end, outcome) = self.classify(outcome);
        running.finish(end);
        outcome
    }

    /// What the outcome of this step means for the attempt, and what the handler receives.
    fn classify<T>(&self, outcome: Result<T, RunError>) -> (StepEnd, Result<T, RunError>) {
        let mut error = match outcome {
            Ok(_) => return (StepEnd::StoredValue, outcome),
            Err(RunError::Failed(_)) => return (StepEnd::StoredFailure, outcome),
            Err(error) => error,
        };
        if let RunError::Service(Error::Refused(problem)) = &mut error {
            problem.facts.insert("step".to_owned(), self.name.clone());
        }

        let error = Arc::new(error);
        let end = match *error {
            RunError::Service(Error::AttemptEnded) => StepEnd::NotSent,
            _ => StepEnd::NoOutcome(self.job_failure(&error)),
        };
        (end, Err(RunError::AttemptEnded(error)))
    }

    /// Reports a call from a branch that a suspension has left behind. Nobody else would notice
    /// that it has not run. The error branch of the wait itself makes no such mistake.
    fn report_if_stray(&self) {
        let attempt = &self.job.attempt;
        let is_other_branch = attempt.is_closed() || self.job.is_in_spawned_task();
        if !attempt.is_suspended() || !is_other_branch {
            return;
        }

        let error = Error::Invalid(format!(
            "{} was called after its job was suspended, and has not run: {STAND_ALONE}, so finish \
             the steps first, and then wait",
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
                "change the step's type, and continue with `tenure job retry {}`",
                self.job.id()
            ));
        } else if failure.action == JobAction::Mistake && !error.is_mistake() {
            // The step has run, but its result is not available.
            failure = failure.with_hint(format!(
                "supply it with `tenure job reconcile {id} --step {} complete --body VALUE`, \
                 and continue with `tenure job retry {id}`",
                shell_word(&self.name),
                id = self.job.id()
            ));
        }
        failure
    }
}

fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "@-_./:=".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
