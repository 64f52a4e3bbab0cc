//! The steps of a job: each runs once, and a later attempt of the job gets its stored outcome.
//!
//! A handler goes on only with a stored outcome, which is a value or a declared failure. Anything
//! else ends the attempt: the delivery remembers the step's error, the worker reports it in place
//! of what the handler returns, and the client refuses the handler's further changes (`scope.rs`).
//!
//! A stopping worker ends the attempt in the same way, between two steps. After this *handover*,
//! another worker continues the job, so no step is interrupted at the end of the grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tenure_wire::tenure::v1::OnUnknown;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::causes::chain;
use crate::error::Error;
use crate::idempotent::{
    Attempt, Failure, Idempotent, RunError, Settlement, StoredResult, UnknownOutcome,
};
use crate::job_lease::Supervision;
use crate::queue::{Delivery, JobAction, JobFailure};
use crate::scope::Scope;

/// How long a stored failure waits for the steps beside it. The handler may not be polling them.
const FAILURE_WAIT: Duration = Duration::from_secs(30);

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
    /// Dropping a running step also ends the attempt. So run steps side by side with `join!`:
    /// `try_join!` drops the others when one ends the attempt, and leaves their outcomes unknown.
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

    /// A step without work, which only tracks a wait or a sleep.
    pub(crate) fn wait_step(&self, name: &str) -> JobStep<'_> {
        JobStep { kind: StepKind::Wait, ..self.step(name) }
    }

    /// Runs a handler, waits for the steps that it has left running in other tasks, and returns
    /// how the attempt ends.
    pub(crate) async fn run_handler(
        &self,
        handler: impl Future<Output = Result<(), JobFailure>>,
    ) -> Result<(), JobFailure> {
        let outcome = self.steps.scope.around(handler).await;

        // A handler that succeeds while a step is still running has guessed that step's outcome.
        let had_to_stop =
            self.steps.scope.check().is_err() || self.has_seen_stop.load(Ordering::Relaxed);
        let has_guessed =
            outcome.is_ok() && !had_to_stop && self.steps.progress.borrow().has_unawaited_step();
        self.steps.wait_until(|progress| progress.running == 0).await;

        // A retry would get the step's value, although the handler may have compensated for it.
        if has_guessed {
            return Err(JobFailure::reject(
                "the handler returned while a step was running, and may have acted on a guess: \
                 wait for every step, and put timeouts inside its work",
            ));
        }

        // A step without a stored outcome has ended the attempt, whatever the handler returned.
        let progress = self.steps.progress.borrow();
        if let Some(failure) = &progress.failure {
            return Err(failure.clone());
        }

        // A handler that fails drops its running steps, so its own error comes before theirs. If a
        // step's stored failure ends the job, add a hint on how to continue.
        if let Err(failure) = &outcome {
            if let Some(step) = failed_step(failure)
                && failure.action == JobAction::Reject
            {
                return Err(failure.clone().with_hint(self.hint_for_failure(step, &progress)));
            }
            if !failure.is_explicit() {
                return outcome;
            }
        }

        // A step that was dropped halfway overrides a success, or an explicit choice like a snooze.
        match &progress.dropped {
            Some(step) => {
                Err(JobFailure::retry(format!("the step `{step}` was cancelled while it ran")))
            }
            None => outcome,
        }
    }

    /// Ends the attempt for a mistake in the handler that every retry would repeat.
    pub(crate) fn reject(&self, reason: String) -> RunError {
        self.scope_of_caller().end();
        self.steps.scope.end();
        self.steps.record_failure(JobFailure::reject(reason.clone()));
        RunError::AttemptEnded(Arc::new(Error::Invalid(reason).into()))
    }

    fn hint_for_failure(&self, step: &str, progress: &StepProgress) -> String {
        if progress.failed.get(step).is_some_and(|used_then| *used_then < progress.used_names.len())
        {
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

    fn scope_of_caller(&self) -> Scope {
        if let Some(scope) = Scope::current().filter(Scope::can_end) {
            return scope;
        }
        // Without a worker, the caller's task must still report this job, and receive the next.
        if self.lease.supervision() != Supervision::Manual {
            self.steps.scope.adopt_task();
        }
        self.steps.scope.clone()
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

#[derive(Clone, Copy, Debug, PartialEq)]
enum StepKind {
    Work,
    Wait,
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
    /// - The work has failed, or this attempt has already used the name. The job is retried.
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
        let handler = &self.job.steps.scope;
        let is_outermost = Scope::current().is_some_and(|own| own.is_child_of(handler));
        if is_outermost && handler.runs_in_progress() == 1 && self.is_handover_due() {
            return Err(Failure::retryable(Handover));
        }
        if is_outermost && self.job.must_stop() {
            return Err(Failure::retryable("the handler must stop, and begins no step"));
        }
        work().await
    }

    /// A handover restarts the handler, which `max_attempts = 1` forbids. Before the first stored
    /// step, it would only repeat the code outside of steps. It would also cancel an open hold,
    /// whose units may be paid for.
    fn is_handover_due(&self) -> bool {
        let progress = self.job.steps.progress.borrow();
        let is_late = progress.handover_from.is_some_and(|from| Instant::now() >= from);
        is_late
            && progress.has_stored_step
            && self.job.max_attempts() > 1
            && !self.job.steps.scope.has_open_hold()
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
        let steps = &self.job.steps;
        let scope = self.job.scope_of_caller();
        let is_top_level = scope.is_same(&steps.scope);

        // A stopping worker hands the job over to another one between two steps. Wait for the
        // running steps, because overlapping ones would never leave a moment for that.
        if is_top_level && self.is_handover_due() {
            scope.wait_until_idle().await;
        }
        scope.check().map_err(|ended| RunError::AttemptEnded(Arc::new(ended.into())))?;

        // Claim the step's name, and run the step unless the handover can happen now.
        let mut running = RunningStep::new(steps, &scope, &self.name, self.kind);
        let outcome = match steps.claim(&self.name) {
            Ok(()) if steps.scope.runs_in_progress() == 0 && self.is_handover_due() => {
                Err(RunError::Work(Handover.into()))
            }
            Ok(()) => scope.around(run).await,
            Err(error) => Err(error.into()),
        };
        running.has_returned = true;
        if matches!(outcome, Ok(_) | Err(RunError::Failed(_))) {
            steps.progress.send_modify(|progress| progress.has_stored_step = true);
        }

        match outcome {
            Ok(value) => Ok(value),
            Err(RunError::Failed(mut failure)) => {
                // Let the other steps finish first. A handler's `try_join!` would drop them on this
                // error, in every attempt, so the job could never get past it. A nested step cannot
                // wait, because the step around it is one of them.
                let _held = HeldFailure::new(steps);
                drop(running);
                if is_top_level {
                    let others_ended = steps.wait_until(StepProgress::has_only_waits);
                    let _ = tokio::time::timeout(FAILURE_WAIT, others_ended).await;
                }

                // Note how many steps had begun by now, for the hint to the operator.
                steps.progress.send_modify(|progress| {
                    progress.failed.insert(self.name.clone(), progress.used_names.len());
                });
                failure.step = Some(self.name.clone());
                Err(RunError::Failed(failure))
            }
            Err(error) => {
                running.end_scopes();
                Err(self.record_error(error))
            }
        }
    }

    /// Records this step's error as the reason why the job's attempt has ended, and returns the
    /// error for the handler.
    fn record_error(&self, mut error: RunError) -> RunError {
        if let RunError::Service(Error::Refused(problem)) = &mut error {
            problem.facts.insert("step".to_owned(), self.name.clone());
        }
        let error = Arc::new(error);

        // This step was not even sent, because another step had already ended the attempt. That one
        // has recorded the cause.
        let was_not_sent = matches!(*error, RunError::Service(Error::AttemptEnded));
        if was_not_sent {
            return RunError::AttemptEnded(error);
        }

        // Most errors retry the job. `classified` picks out those after which the job only has to
        // wait, and those that no retry can get past. For these, tell the operator how to continue.
        let mut failure = JobFailure::retry(RunError::AttemptEnded(error.clone())).classified();
        if matches!(*error, RunError::Decode(_)) {
            failure = failure.with_hint(format!(
                "change the step's type, and continue with `tenure job retry {}`",
                self.job.id()
            ));
        } else if failure.action == JobAction::Reject {
            // The step has run, but its result is not available.
            failure = failure.with_hint(format!(
                "supply it with `tenure job reconcile {id} --step {} complete --body VALUE`, \
                 and continue with `tenure job retry {id}`",
                shell_word(&self.name),
                id = self.job.id()
            ));
        }

        self.job.steps.record_failure(failure);
        RunError::AttemptEnded(error)
    }
}

/// The steps of one delivery.
#[derive(Debug)]
pub(crate) struct Steps {
    /// The scope of the handler.
    pub(crate) scope: Scope,
    progress: watch::Sender<StepProgress>,
}

#[derive(Debug, Default)]
struct StepProgress {
    has_stored_step: bool,
    /// The middle of a stopping worker's grace period.
    handover_from: Option<Instant>,
    /// The steps with a stored failure, and how many names were used when the handler got it.
    failed: BTreeMap<String, usize>,
    used_names: BTreeSet<String>,
    running: usize,
    /// How many of the running steps are waits or sleeps.
    running_waits: usize,
    /// The number of stored failures that have not reached the handler yet.
    held_failures: usize,
    /// The error that has ended the attempt.
    failure: Option<JobFailure>,
    /// The name of a step that was dropped while it ran.
    dropped: Option<String>,
}

impl StepProgress {
    /// After a stored failure, a handler may rightly return before the steps beside it have ended.
    fn has_unawaited_step(&self) -> bool {
        self.running > 0 && self.failed.is_empty()
    }

    fn has_only_waits(&self) -> bool {
        self.running == self.running_waits
    }
}

impl Steps {
    pub(crate) fn new(scope: Scope) -> Self {
        Self { scope, progress: watch::Sender::default() }
    }

    pub(crate) fn hand_over_from(&self, from: Option<Instant>) {
        self.progress.send_modify(|progress| progress.handover_from = from);
    }

    /// The first failure counts, unless it is only a release: a snooze must not let another step
    /// fail for ever without using up the attempts. A suspension yields to everything, or a step
    /// would be left alone until the wait has ended.
    fn record_failure(&self, failure: JobFailure) {
        self.progress.send_modify(|progress| {
            let takes_precedence = match &progress.failure {
                Some(first) if first.action == JobAction::Suspend => true,
                Some(first) => first.is_release() && !failure.is_release(),
                None => true,
            };
            if takes_precedence {
                progress.failure = Some(failure);
            }
        });
    }

    async fn wait_until(&self, condition: impl Fn(&StepProgress) -> bool) {
        // `self` has the sender, so this cannot fail.
        let _ = self.progress.subscribe().wait_for(condition).await;
    }

    /// Completes when a wait may return: no step or `once` runs, and every stored failure has
    /// reached the handler, which may then drop the wait.
    pub(crate) async fn wait_for_turn(&self) {
        loop {
            self.scope.wait_until_idle().await;
            self.wait_until(|steps| steps.has_only_waits() && steps.held_failures == 0).await;
            if self.scope.runs_in_progress() == 0 {
                return;
            }
        }
    }

    /// Refuses a name that this attempt has used, because a loop would otherwise skip its work.
    fn claim(&self, name: &str) -> Result<(), Error> {
        if self.progress.send_if_modified(|progress| progress.used_names.insert(name.to_owned())) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the step `{name}` is used twice: in a loop, add the item to its name"
        )))
    }
}

/// Counts a step as running, and notices if it is dropped halfway, as by a `timeout` or a panic.
struct RunningStep<'a> {
    steps: &'a Steps,
    caller: &'a Scope,
    name: &'a str,
    kind: StepKind,
    /// How many stored failures the handler had received when this step began.
    earlier_failures: usize,
    has_returned: bool,
}

impl<'a> RunningStep<'a> {
    fn new(steps: &'a Steps, caller: &'a Scope, name: &'a str, kind: StepKind) -> Self {
        steps.progress.send_modify(|progress| {
            progress.running += 1;
            progress.running_waits += usize::from(kind == StepKind::Wait);
        });
        let earlier_failures = steps.progress.borrow().failed.len();
        Self { steps, caller, name, kind, earlier_failures, has_returned: false }
    }

    /// `try_join!` drops a wait when a step beside it fails. Every attempt will do the same, so
    /// the handler may continue, and undo its earlier steps.
    fn may_be_dropped(&self) -> bool {
        let has_new_failure = self.steps.progress.borrow().failed.len() > self.earlier_failures;
        self.kind == StepKind::Wait && has_new_failure
    }

    fn end_scopes(&self) {
        self.caller.end();
        // In a spawned task, the caller's scope may not be inside the handler's.
        self.steps.scope.end();
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        if !self.has_returned && !self.may_be_dropped() {
            self.end_scopes();
            self.steps
                .progress
                .send_modify(|progress| progress.dropped = Some(self.name.to_owned()));
        }

        self.steps.progress.send_modify(|progress| {
            progress.running -= 1;
            progress.running_waits -= usize::from(self.kind == StepKind::Wait);
        });
    }
}

/// Counts a stored failure until it reaches the handler.
struct HeldFailure<'a>(&'a Steps);

impl<'a> HeldFailure<'a> {
    fn new(steps: &'a Steps) -> Self {
        steps.progress.send_modify(|progress| progress.held_failures += 1);
        Self(steps)
    }
}

impl Drop for HeldFailure<'_> {
    fn drop(&mut self) {
        self.0.progress.send_modify(|progress| progress.held_failures -= 1);
    }
}

/// The name of the step whose stored failure a handler has returned.
fn failed_step(failure: &JobFailure) -> Option<&str> {
    chain(failure.error.as_deref()?).find_map(|cause| match cause.downcast_ref()? {
        RunError::Failed(stored) => stored.step.as_deref(),
        _ => None,
    })
}

fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "@-_./:=".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
