//! The rules of one attempt of a handler: which steps may begin, and what the worker reports.
//!
//! ```text
//! Running ──(a step without a stored outcome, a pending wait, a handover)──▶ Ended
//!    │                                                                         │
//!    └────────────────▶ Closed ◀────────(the handler has returned)─────────────┘
//! ```
//!
//! Steps and waits run one at a time, in the handler's own task. A handler goes on only with a
//! stored outcome, which is a value or a declared failure. Anything else *ends* the attempt: new
//! steps and changes are refused, and the worker reports the cause in place of what the handler
//! returns.
//!
//! A stopping worker ends the attempt in the same way, between two steps. After this *handover*,
//! another worker continues the job, so no step is interrupted at the end of the grace period.
//!
//! Steps, waits and the worker report their events here. Nothing in this file calls the server.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::jobs::job_failure::{JobAction, JobFailure};
use crate::once::scope::{self, Scope};
use crate::transport::error::Error;

pub(crate) const ONE_AT_A_TIME: &str = "steps and waits run one at a time";
const IN_PARALLEL: &str = "To work in parallel, enqueue a job for each item, or give each item \
    its own `once` inside one step";

/// How many names an error lists.
const LISTED_MAX: usize = 10;

/// One attempt of a handler.
#[derive(Debug)]
pub(crate) struct JobAttempt {
    /// The context of the handler's calls. It refuses their changes once the attempt has ended.
    scope: Arc<Scope>,
    state: watch::Sender<JobAttemptState>,
}

#[derive(Debug, Default)]
struct JobAttemptState {
    phase: Phase,
    stop: Stop,
    steps: StepLog,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Running,
    Ended(EndCause),
    /// It keeps the cause of an attempt that had ended before.
    Closed(Option<EndCause>),
}

#[derive(Clone, Debug)]
enum EndCause {
    /// A step or a wait has returned without a stored outcome.
    Failure(JobFailure),
    /// The step with this name was dropped while it ran, as by a `timeout` or a panic.
    DroppedStep(String),
}

/// How far the worker has got in stopping the handler. This is independent of the phase.
#[derive(Debug, Default)]
struct Stop {
    /// The second half of a stopping worker's grace period.
    handover_period: Option<Range<Instant>>,
    is_requested: bool,
    /// Whether the handler has learned that it should stop, so that `Ok` may mean half of the work.
    /// A lost lease or a cancellation can show that before the worker's request does.
    is_seen: bool,
}

/// The steps and waits that this attempt has called.
#[derive(Debug, Default)]
struct StepLog {
    used_names: BTreeSet<String>,
    running: Option<(StepKind, String)>,
    has_stored_outcome: bool,
    /// The steps with a stored failure, and how many names were used by then.
    failures: BTreeMap<String, usize>,
    longest: Duration,
    /// The steps of the ended job whose outcomes a cleanup has read.
    read_outcomes: BTreeSet<String>,
    /// The first of those that never began.
    never_began: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StepKind {
    Work,
    Wait,
    /// A cleanup reads the outcome of a step of its ended job.
    Outcome,
    /// The handler declares a patch, or retires steps.
    Declaration,
}

impl StepKind {
    pub(crate) fn title(self, name: &str) -> String {
        match self {
            Self::Work => format!("the step `{name}`"),
            Self::Outcome => format!("the outcome of `{name}`"),
            Self::Wait => format!("the wait `{name}`"),
            Self::Declaration => format!("the declaration of `{name}`"),
        }
    }
}

/// How a step or a wait has returned.
pub(crate) enum StepEnd {
    StoredValue,
    StoredFailure,
    /// It has no stored outcome, and this is what should happen to the job.
    NoOutcome(JobFailure),
    Dropped,
}

// ---- Phases ----

impl Phase {
    fn cause(&self) -> Option<&EndCause> {
        match self {
            Self::Running => None,
            Self::Ended(cause) => Some(cause),
            Self::Closed(cause) => cause.as_ref(),
        }
    }

    /// The first cause counts, because later ones follow from it.
    fn end(&mut self, cause: EndCause) {
        if matches!(self, Self::Running) {
            *self = Self::Ended(cause);
        }
    }

    fn close(&mut self) {
        *self = Self::Closed(self.cause().cloned());
    }
}

impl JobAttempt {
    pub(crate) fn new(scope: Arc<Scope>) -> Self {
        Self { scope, state: watch::Sender::default() }
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state.borrow().phase, Phase::Closed(_))
    }

    /// Whether the handler may still call steps.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state.borrow().phase, Phase::Running)
    }

    /// Whether a step's error has ended the attempt, so that the job does not count as done.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.borrow().phase.cause().is_some() && !self.is_suspended()
    }

    /// Whether a pending wait has ended the attempt.
    pub(crate) fn is_suspended(&self) -> bool {
        match self.state.borrow().phase.cause() {
            Some(EndCause::Failure(failure)) => failure.action == JobAction::Suspend,
            _ => false,
        }
    }

    /// Ends the attempt because a step was refused.
    pub(crate) fn refuse(&self, mistake: JobFailure) {
        self.end_calling_work();
        self.state.send_modify(|state| state.phase.end(EndCause::Failure(mistake)));
    }

    /// Keeps the work that has called a step from acting on its refusal. Another task may have been
    /// spawned by any work.
    pub(crate) fn end_calling_work(&self) {
        match Scope::current().filter(|caller| caller.is_within(&self.scope)) {
            Some(caller) => caller.end(),
            None => self.scope.end_with_all_work(),
        }
    }

    /// Closes the attempt of a handler that has `returned`, and returns the outcome to report.
    pub(crate) async fn close(&self, returned: Result<(), JobFailure>) -> Result<(), JobFailure> {
        // A handler can move a running step into another task. If it then succeeds, it has guessed
        // that step's outcome.
        let had_to_stop = !self.is_open() || self.has_seen_stop();
        let is_step_running = self.state.borrow().steps.running.is_some();
        let has_guessed = returned.is_ok() && !had_to_stop && is_step_running;

        self.wait_for_step().await;
        self.state.send_modify(|state| state.phase.close());

        if let Some(problem) = self.scope.step_change() {
            return Err(JobFailure::retry(Error::Refused(Box::new(problem.clone()))).classified());
        }

        // A retry would get the step's value, although the handler may have compensated for it.
        if has_guessed {
            return Err(JobFailure::mistake(
                "the handler returned while a step was running, and may have acted on a guess: \
                 wait for every step, and put timeouts inside its work",
            ));
        }

        // A handler that fails drops its running step, so its own error comes first. But a
        // dropped step overrides a success, or an explicit choice like a snooze.
        let has_own_error = returned
            .as_ref()
            .is_err_and(|failure| !failure.is_explicit() || failure.failed_step().is_some());
        match self.state.borrow().phase.cause() {
            Some(EndCause::Failure(failure)) => Err(failure.clone()),
            Some(EndCause::DroppedStep(step)) if !has_own_error => {
                Err(JobFailure::retry(format!("the step `{step}` was cancelled while it ran")))
            }
            _ => returned,
        }
    }
}

// ---- Steps and waits ----

impl JobAttempt {
    /// Counts a step as running, unless calling it is a mistake. None of the mistakes depends on
    /// timing, except for two branches of one task, which only show when their steps overlap.
    pub(crate) fn begin_step(
        &self,
        kind: StepKind,
        name: &str,
        is_in_other_task: bool,
    ) -> Result<RunningStep<'_>, Error> {
        let mut admission = Ok(());
        self.state.send_modify(|state| admission = state.steps.admit(kind, name, is_in_other_task));
        admission.map_err(|mistake| Error::Invalid(format!("{} {mistake}", kind.title(name))))?;

        Ok(RunningStep { attempt: self, began: Instant::now(), end: StepEnd::Dropped })
    }

    /// The step stops counting as running in the same moment in which its end is recorded, so that
    /// the worker cannot miss its error.
    fn end_step(&self, step: &RunningStep<'_>) {
        if !matches!(step.end, StepEnd::StoredValue | StepEnd::StoredFailure) {
            self.scope.end();
        }

        self.state.send_modify(|JobAttemptState { phase, steps, .. }| {
            let (kind, name) = steps.running.take().expect("only the running step can end");
            steps.longest = steps.longest.max(step.began.elapsed());

            match &step.end {
                StepEnd::StoredValue => steps.has_stored_outcome |= kind != StepKind::Declaration,
                StepEnd::StoredFailure => {
                    steps.has_stored_outcome = true;
                    steps.failures.insert(name, steps.used_names.len());
                }
                StepEnd::NoOutcome(failure) => phase.end(EndCause::Failure(failure.clone())),
                StepEnd::Dropped => phase.end(EndCause::DroppedStep(name)),
            }
        });
    }

    /// Whether the handler has called further steps since it received the failure of this one.
    pub(crate) fn has_acted_on_failure(&self, step: &str) -> bool {
        let steps = &self.state.borrow().steps;
        steps.failures.get(step).is_some_and(|used| *used < steps.used_names.len())
    }

    /// Says what the handler has begun that would not survive a suspension, if anything.
    pub(crate) fn unfinished_business(&self) -> Option<String> {
        let scope = &self.scope;
        if !scope.is_idle() {
            let mistake =
                "runs beside a `once`: a wait must stand alone, so finish that call first";
            return Some(mistake.to_owned());
        }
        if scope.holds_lock() {
            let mistake = "begins while the handler holds a lock, which a suspension would \
                release: release the lock first. To keep other jobs out, give them the same `group`";
            return Some(mistake.to_owned());
        }
        if scope.has_open_hold() {
            let mistake = "begins during an unconfirmed reservation, which would be cancelled: take \
                the units in a step, and give them back if necessary";
            return Some(mistake.to_owned());
        }
        scope.keyed_call().map(|call| {
            format!(
                "follows {call} outside of a step: the key can expire during the wait, and the \
                 restarted handler would repeat the call. Move the call into a step"
            )
        })
    }

    /// Completes when no step, wait or `once` is running.
    pub(crate) async fn wait_until_idle(&self) {
        loop {
            self.wait_for_step().await;
            if self.scope.is_idle() {
                return;
            }
            self.scope.wait_until_idle().await;
        }
    }

    async fn wait_for_step(&self) {
        // `self` has the sender, so this cannot fail.
        let _ = self.state.subscribe().wait_for(|state| state.steps.running.is_none()).await;
    }
}

impl StepLog {
    /// Returns the mistake, as the rest of a sentence about the step.
    fn admit(&mut self, kind: StepKind, name: &str, is_in_other_task: bool) -> Result<(), String> {
        if scope::is_in_work() {
            return Err(format!(
                "is inside a step or a `once`: {ONE_AT_A_TIME}, so move it out into the handler"
            ));
        }
        if is_in_other_task {
            return Err(format!(
                "is outside of the handler's own task: {ONE_AT_A_TIME}, so call it in the handler \
                 itself. {IN_PARALLEL}"
            ));
        }
        if let Some((other_kind, other_name)) = &self.running {
            return Err(format!(
                "runs beside {}: {ONE_AT_A_TIME}, so await each before you call the next. \
                 {IN_PARALLEL}",
                other_kind.title(other_name)
            ));
        }

        // A loop would otherwise skip its work.
        let needs_own_name = matches!(kind, StepKind::Work | StepKind::Wait);
        if needs_own_name && !self.used_names.insert(name.to_owned()) {
            return Err("is used twice: in a loop, add the item to its name".to_owned());
        }

        self.running = Some((kind, name.to_owned()));
        Ok(())
    }
}

/// Counts a step as running, and ends the attempt if it is dropped before [`RunningStep::finish`].
pub(crate) struct RunningStep<'a> {
    attempt: &'a JobAttempt,
    began: Instant,
    end: StepEnd,
}

impl RunningStep<'_> {
    pub(crate) fn finish(mut self, end: StepEnd) {
        self.end = end;
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        self.attempt.end_step(self);
    }
}

// ---- Cleanups ----

impl JobAttempt {
    pub(crate) fn note_outcome(&self, step: &str, has_never_begun: bool) {
        self.state.send_modify(|JobAttemptState { steps, .. }| {
            steps.read_outcomes.insert(step.to_owned());
            if has_never_begun {
                steps.never_began.get_or_insert_with(|| step.to_owned());
            }
        });
    }

    /// A misspelt name looks like a step that never began, and would refund a paid job. So a
    /// cleanup may only act on that answer if it has also asked about all steps that have `begun`.
    pub(crate) fn check_outcomes_are_read(&self, begun: &[String]) -> Result<(), Error> {
        let steps = &self.state.borrow().steps;
        let Some(never_began) = &steps.never_began else { return Ok(()) };

        let unread = begun.iter().filter(|name| !steps.read_outcomes.contains(*name));
        let unread: Vec<_> = unread.map(|name| format!("`{name}`")).collect();
        if unread.is_empty() {
            return Ok(());
        }

        let (listed, others) = unread.split_at(unread.len().min(LISTED_MAX));
        let mut list = listed.join(", ");
        if !others.is_empty() {
            list += &format!(" and {} more", others.len());
        }
        Err(Error::Invalid(format!(
            "the step `{never_began}` never began, but the cleanup has not asked about {list}, \
             which did. If `{never_began}` is misspelt, correct it. Otherwise ask about each of \
             those steps too, or list the ones that need no undoing in `ignore`"
        )))
    }
}

// ---- Stopping ----

impl JobAttempt {
    pub(crate) fn hand_over_during(&self, period: Option<Range<Instant>>) {
        self.state.send_modify(|state| state.stop.handover_period = period);
    }

    /// A handover restarts the handler, which `max_attempts = 1` forbids. Before the first stored
    /// step, it would only repeat the code outside of steps. It would also cancel an open hold,
    /// whose units may be paid for.
    pub(crate) fn is_handover_due(&self, max_attempts: u32) -> bool {
        let JobAttemptState { stop, steps, .. } = &*self.state.borrow();
        let Some(period) = &stop.handover_period else { return false };

        // Another job could take the lock between two steps, so keep it while they still fit.
        let now = Instant::now();
        let keeps_lock = self.scope.holds_lock() && period.end - now > steps.longest;

        now >= period.start
            && steps.has_stored_outcome
            && max_attempts > 1
            && !self.scope.has_open_hold()
            && !keeps_lock
    }

    pub(crate) fn request_stop(&self) {
        self.state.send_modify(|state| state.stop.is_requested = true);
    }

    pub(crate) fn is_stop_requested(&self) -> bool {
        self.state.borrow().stop.is_requested
    }

    /// Notes the response to a handler that asks whether it should stop, and returns it.
    pub(crate) fn reveal_stop(&self, should_stop: bool) -> bool {
        if should_stop {
            self.state.send_modify(|state| state.stop.is_seen = true);
        }
        should_stop
    }

    /// The handler declares that it has done all its work, although it was asked to stop.
    pub(crate) fn mark_finished(&self) {
        self.state.send_modify(|state| state.stop.is_seen = false);
    }

    pub(crate) fn has_seen_stop(&self) -> bool {
        self.state.borrow().stop.is_seen
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::transport::client::{Client, ClientOptions};

    fn running_attempt() -> JobAttempt {
        let unconnected = Client::with_options(["127.0.0.1:1"], ClientOptions::default()).unwrap();
        JobAttempt::new(Scope::repeatable_work(&unconnected))
    }

    fn begin<'a>(attempt: &'a JobAttempt, name: &str) -> RunningStep<'a> {
        attempt.begin_step(StepKind::Work, name, false).unwrap()
    }

    #[tokio::test]
    async fn only_a_step_without_an_outcome_ends_the_attempt() {
        let attempt = running_attempt();

        begin(&attempt, "reserve").finish(StepEnd::StoredValue);
        begin(&attempt, "charge").finish(StepEnd::StoredFailure);
        assert!(attempt.is_open());

        begin(&attempt, "mail").finish(StepEnd::NoOutcome(JobFailure::retry("timed out")));
        assert!(!attempt.is_open());
        assert_eq!(attempt.close(Ok(())).await.unwrap_err().reason(), "timed out");
    }

    #[tokio::test]
    async fn an_attempt_closes_after_its_last_step_and_rejects_a_guess() {
        let attempt = running_attempt();
        let charge = begin(&attempt, "charge");

        let mut closing = Box::pin(attempt.close(Ok(())));
        assert!((&mut closing).now_or_never().is_none());
        charge.finish(StepEnd::StoredValue);

        assert_eq!(closing.await.unwrap_err().action, JobAction::Mistake);
        assert!(!attempt.is_open());
    }
}
