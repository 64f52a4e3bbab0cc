//! The steps of a job: each runs once, and a later attempt of the job gets its stored outcome.
//!
//! A handler goes on only with a stored outcome, which is a value or a declared failure. Anything
//! else ends the attempt: the delivery remembers the step's error, the worker reports it in place
//! of what the handler returns, and the client refuses the handler's further changes (`scope.rs`).
//!
//! Every error reaches the handler only after the steps beside it have ended. Otherwise `try_join!`
//! would drop them, and leave their outcomes unknown.
//!
//! A stopping worker ends the attempt in the same way, between two steps. After this *handover*,
//! another worker continues the job, so no step is interrupted at the end of the grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tenure_wire::tenure::v1::OnUnknown;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::jobs::delivery::Delivery;
use crate::jobs::job_failure::{JobAction, JobFailure};
use crate::jobs::wait::STAND_ALONE;
use crate::leases::job_lease::Supervision;
use crate::once::foreign_errors::chain;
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
        self.steps.close().await;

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

    /// Whether a worker runs the handler, and the caller is in another task.
    pub(crate) fn is_in_spawned_task(&self) -> bool {
        self.lease.supervision() != Supervision::Manual && Scope::current().is_none()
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

    fn scope_of_caller(&self) -> Arc<Scope> {
        if let Some(scope) = Scope::current().filter(|scope| scope.can_end()) {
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

impl StepKind {
    fn title(self, name: &str) -> String {
        match self {
            Self::Work => format!("the step `{name}`"),
            Self::Wait => format!("the wait `{name}`"),
        }
    }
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
        let handler = &self.job.steps.scope;
        let is_outermost = Scope::current().is_some_and(|own| own.is_child_of(handler));
        if is_outermost && handler.runs_in_progress() == 1 && self.is_handover_due() {
            return Err(Failure::retryable(self.hand_over()));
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
        let scope = &self.job.steps.scope;
        let progress = self.job.steps.progress.borrow();
        let Some(period) = &progress.handover_period else { return false };

        // Another job could take the lock between two steps, so keep it while they still fit.
        let now = Instant::now();
        let keeps_lock = scope.holds_lock() && period.end - now > progress.longest_step;

        now >= period.start
            && progress.has_stored_step
            && self.job.max_attempts() > 1
            && !scope.has_open_hold()
            && !keeps_lock
    }

    fn hand_over(&self) -> Handover {
        if self.job.steps.scope.holds_lock() {
            tracing::warn!(
                job = self.job.id(),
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
        let steps = &self.job.steps;
        let scope = self.job.scope_of_caller();
        let mut outcome = self.run_in(&scope, run).await;

        // A nested step cannot wait for the others, because the step around it is one of them.
        if outcome.is_err() && scope.is_same(&steps.scope) {
            let _ = tokio::time::timeout(ERROR_WAIT, steps.wait_until_idle()).await;
        }

        // Note how many steps had begun by now, for the hint to the operator.
        if let Err(RunError::Failed(failure)) = &mut outcome {
            steps.progress.send_modify(|progress| {
                progress.failed.insert(self.name.clone(), progress.used_names.len());
            });
            failure.step = Some(self.name.clone());
        }
        outcome
    }

    async fn run_in<T>(
        &self,
        scope: &Arc<Scope>,
        run: impl Future<Output = Result<T, RunError>> + Unpin,
    ) -> Result<T, RunError> {
        let steps = &self.job.steps;
        let is_top_level = scope.is_same(&steps.scope);
        let may_hand_over = self.kind == StepKind::Work;

        // A stopping worker hands the job over to another one between two steps. Wait for the
        // running steps, because overlapping ones would never leave a moment for that.
        if is_top_level && may_hand_over && self.is_handover_due() {
            scope.wait_until_idle().await;
        }
        if scope.check().is_err() || steps.progress.borrow().is_closed {
            self.report_if_stray();
            return Err(RunError::AttemptEnded(Arc::new(Error::AttemptEnded.into())));
        }

        // Run the step, unless it is a mistake or the handover can happen now.
        let began = Instant::now();
        let outcome = match RunningStep::begin(self, scope, is_top_level) {
            Ok(running) if may_hand_over && steps.scope.is_idle() && self.is_handover_due() => {
                self.finish(running, Err(RunError::Work(self.hand_over().into())))
            }
            Ok(running) => {
                let outcome = scope.around_step(run).await;
                self.finish(running, outcome)
            }
            Err(mistake) => Err(self.end_attempt(scope, mistake.into())),
        };

        steps.progress.send_modify(|progress| {
            progress.longest_step = progress.longest_step.max(began.elapsed());
        });
        outcome
    }

    /// Records the step's outcome, or ends the attempt if it has none. Only then does the step stop
    /// counting as running, so that the worker cannot miss its error.
    fn finish<T>(
        &self,
        mut running: RunningStep<'_>,
        outcome: Result<T, RunError>,
    ) -> Result<T, RunError> {
        running.has_returned = true;
        match outcome {
            Ok(_) | Err(RunError::Failed(_)) => {
                self.job.steps.progress.send_modify(|progress| {
                    progress.has_stored_step = true;
                    progress.has_stored_failure |= outcome.is_err();
                });
                outcome
            }
            Err(error) => Err(self.end_attempt(running.caller, error)),
        }
    }

    /// Reports a call from a branch that a suspension has left behind. Nobody else would notice
    /// that it has not run. The error branch of the wait itself makes no such mistake.
    fn report_if_stray(&self) {
        let progress = self.job.steps.progress.borrow();
        let is_suspended =
            progress.failure.as_ref().is_some_and(|failure| failure.action == JobAction::Suspend);
        let is_other_branch = progress.is_closed || self.job.is_in_spawned_task();
        drop(progress);
        if !is_suspended || !is_other_branch {
            return;
        }

        let error = Error::Invalid(format!(
            "{} was called after its job was suspended, and has not run: {STAND_ALONE}, so finish \
             the steps first, and then wait",
            self.title()
        ));
        tracing::error!(queue = self.job.queue(), job = self.job.id(), %error, "a call is refused");
        self.job.call_error_hook(&error);
    }

    fn title(&self) -> String {
        self.kind.title(&self.name)
    }

    /// Records this step's error as the reason why the job's attempt has ended, and returns the
    /// error for the handler.
    fn end_attempt(&self, caller: &Scope, mut error: RunError) -> RunError {
        self.job.steps.end_scopes(caller);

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
        } else if failure.action == JobAction::Reject && !error.is_mistake() {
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
    pub(crate) scope: Arc<Scope>,
    progress: watch::Sender<StepProgress>,
}

#[derive(Debug, Default)]
struct StepProgress {
    has_stored_step: bool,
    has_stored_failure: bool,
    longest_step: Duration,
    /// The second half of a stopping worker's grace period.
    handover_period: Option<Range<Instant>>,
    /// The steps with a stored failure, and how many names were used when the handler got it.
    failed: BTreeMap<String, usize>,
    used_names: BTreeSet<String>,
    running: BTreeMap<String, StepKind>,
    /// The error that has ended the attempt.
    failure: Option<JobFailure>,
    /// The name of a step that was dropped while it ran.
    dropped: Option<String>,
    /// Whether the handler and all its steps have ended.
    is_closed: bool,
}

impl StepProgress {
    /// A failure that still waits for the steps beside it counts too, unless the handler has
    /// received another one.
    fn has_unawaited_step(&self) -> bool {
        !self.running.is_empty() || (self.has_stored_failure && self.failed.is_empty())
    }

    /// Counts a step as running, unless calling it is a mistake.
    fn admit(&mut self, step: &JobStep<'_>, is_top_level: bool) -> Result<(), Error> {
        // A loop would otherwise skip its work.
        if !self.used_names.insert(step.name.clone()) {
            let mistake = "is used twice: in a loop, add the item to its name";
            return Err(Error::Invalid(format!("{} {mistake}", step.title())));
        }

        // A wait inside a step gets a better message from `wait.rs`.
        let conflicts = |kind: StepKind| kind == StepKind::Wait || step.kind == StepKind::Wait;
        let neighbour = self.running.iter().find(|(_, kind)| is_top_level && conflicts(**kind));
        if let Some((name, kind)) = neighbour {
            return Err(Error::Invalid(format!(
                "{} runs beside {}: {STAND_ALONE}, so finish the steps first, and then wait. A \
                 value that arrives early is kept",
                step.title(),
                kind.title(name)
            )));
        }

        self.running.insert(step.name.clone(), step.kind);
        Ok(())
    }
}

impl Steps {
    pub(crate) fn new(scope: Arc<Scope>) -> Self {
        Self { scope, progress: watch::Sender::default() }
    }

    pub(crate) fn hand_over_during(&self, period: Option<Range<Instant>>) {
        self.progress.send_modify(|progress| progress.handover_period = period);
    }

    fn end_scopes(&self, caller: &Scope) {
        caller.end();
        // In a spawned task, the caller's scope may not be inside the handler's.
        self.scope.end();
    }

    /// The first failure counts, unless it is only a release: a snooze must not let another step
    /// fail for ever without using up the attempts.
    fn record_failure(&self, failure: JobFailure) {
        self.progress.send_modify(|progress| {
            let takes_precedence = |first: &JobFailure| first.is_release() && !failure.is_release();
            if progress.failure.as_ref().is_none_or(takes_precedence) {
                progress.failure = Some(failure);
            }
        });
    }

    async fn wait_for_steps(&self) {
        // `self` has the sender, so this cannot fail.
        let _ = self.progress.subscribe().wait_for(|progress| progress.running.is_empty()).await;
    }

    /// Completes when no step, wait or `once` is running.
    pub(crate) async fn wait_until_idle(&self) {
        loop {
            self.wait_for_steps().await;
            if self.scope.is_idle() {
                return;
            }
            self.scope.wait_until_idle().await;
        }
    }

    /// Waits for the running steps, and then refuses all further ones.
    async fn close(&self) {
        let close_if_idle = |progress: &mut StepProgress| {
            progress.is_closed = progress.running.is_empty();
            progress.is_closed
        };
        while !self.progress.send_if_modified(close_if_idle) {
            self.wait_for_steps().await;
        }
    }
}

/// Counts a step as running, and notices if it is dropped halfway, as by a `timeout` or a panic.
struct RunningStep<'a> {
    steps: &'a Steps,
    caller: &'a Scope,
    name: &'a str,
    has_returned: bool,
}

impl<'a> RunningStep<'a> {
    fn begin(step: &'a JobStep<'_>, caller: &'a Scope, is_top_level: bool) -> Result<Self, Error> {
        let steps = &step.job.steps;
        let mut admission = Ok(());
        steps.progress.send_modify(|progress| admission = progress.admit(step, is_top_level));
        admission.map(|()| Self { steps, caller, name: &step.name, has_returned: false })
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        if !self.has_returned {
            self.steps.end_scopes(self.caller);
        }

        self.steps.progress.send_modify(|progress| {
            progress.running.remove(self.name);
            if !self.has_returned {
                progress.dropped = Some(self.name.to_owned());
            }
        });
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
