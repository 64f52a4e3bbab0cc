//! What an error of a handler means for its job: a retry, a wait, or a dead letter.

use std::sync::Arc;
use std::time::Duration;

use crate::jobs::step::Handover;
use crate::jobs::wait::Suspension;
use crate::once::failure::{RetryableError, Snooze};
use crate::once::foreign_errors::{chain, describe};
use crate::once::idempotent::RunError;
use crate::transport::error::{Code, Error};

/// How much of a job's error the server stores.
const REASON_BYTES_MAX: usize = 1_024;

/// A failed attempt, and what should happen to its job. Strings and errors convert to a retry after
/// the queue's backoff. The job stores the error with its causes.
#[derive(Clone, Debug)]
pub struct JobFailure {
    /// The error to record for the attempt. `None` if the job is only released.
    pub(crate) error: Option<Arc<DynError>>,
    pub(crate) action: JobAction,
    /// What an operator can do about the error.
    hint: Option<String>,
}

pub(crate) type DynError = dyn std::error::Error + Send + Sync;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobAction {
    Retry(Option<Duration>),
    Reject,
    /// Like `Reject`, but the job needs a fix or a person, so it gets no cleanup.
    Mistake,
    Unconfirmed,
    Release,
    Snooze(Duration),
    AwaitDecision,
    Suspend,
    PutBack,
}

impl JobAction {
    /// The action that an error or one of its sources stands for, if any.
    fn of_chain(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        chain(error).find_map(Self::of_error)
    }

    /// What happens to a job whose handler has returned this error. The error's sources are not
    /// considered. Returns `None` for an ordinary error, which calls for no special action.
    fn of_error(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        if error.is::<Suspension>() {
            return Some(Self::Suspend);
        }
        if error.is::<Handover>() {
            return Some(Self::PutBack);
        }
        if let Some(Snooze(delay)) = error.downcast_ref() {
            return Some(Self::Snooze(*delay));
        }
        if let Some(RetryableError { delay, .. }) = error.downcast_ref() {
            return Some(Self::Retry(*delay));
        }

        match error.downcast_ref() {
            // The failure is stored, so every retry would get it again.
            Some(RunError::Failed(_)) => return Some(Self::Reject),
            Some(RunError::AttemptEnded(cause)) => {
                return Some(Self::of_step(cause).unwrap_or(Self::Retry(None)));
            }
            _ => {}
        }

        // The server's refusals only count if a step got them. Most of them release the job, which
        // restarts the handler without using an attempt, and only a handler with steps expects
        // that.
        let problem = error.downcast_ref::<Error>()?.problem()?;
        if !problem.facts.contains_key("step") {
            return None;
        }
        match problem.code {
            _ if problem.is_undecided() => Some(Self::Release),
            Code::NeedsReconcile => Some(Self::AwaitDecision),
            Code::InFlight | Code::Quota | Code::RateLimited => Some(Self::Release),
            Code::ResultNotRetained => Some(Self::Mistake),
            _ => None,
        }
    }

    /// The action after a step has ended the attempt.
    fn of_step(error: &RunError) -> Option<Self> {
        match error {
            RunError::Decode(_) | RunError::Unconfirmed => Some(Self::Mistake),
            _ if error.is_mistake() => Some(Self::Mistake),
            // The stored failure of a nested call says nothing about the step around it.
            RunError::Work(_) => Self::of_chain(error)
                .filter(|action| !matches!(action, Self::Reject | Self::Mistake)),
            _ => Self::of_chain(error),
        }
    }
}

/// Whether this is an error of the client that only a fix of the program can cure.
fn is_misuse(error: &(dyn std::error::Error + 'static)) -> bool {
    let error = match error.downcast_ref() {
        Some(RunError::Service(error)) => Some(error),
        _ => error.downcast_ref::<Error>(),
    };
    error.is_some_and(|error| {
        matches!(error, Error::Invalid(_))
            || matches!(
                error.code(),
                Some(Code::Invalid | Code::TooLarge | Code::ResultNotRetained)
            )
    })
}

impl JobFailure {
    /// Retries the job after the queue's backoff.
    #[must_use]
    pub fn retry(reason: impl Into<Box<DynError>>) -> Self {
        Self { error: Some(reason.into().into()), action: JobAction::Retry(None), hint: None }
    }

    /// Makes the job a dead letter, because no attempt can succeed. This starts its
    /// [cleanup](crate::Delivery::ended), if its queue has them. If `reason` wraps an error that
    /// only a fix of the program can cure, such as [`Error::Invalid`], the job gets no cleanup, and
    /// can be retried.
    #[must_use]
    pub fn reject(reason: impl Into<Box<DynError>>) -> Self {
        let error: Arc<DynError> = reason.into().into();
        let is_mistake = chain(&*error).any(is_misuse);

        let action = if is_mistake { JobAction::Mistake } else { JobAction::Reject };
        Self { error: Some(error), action, hint: None }
    }

    pub(crate) fn mistake(reason: impl Into<Box<DynError>>) -> Self {
        Self { action: JobAction::Mistake, ..Self::retry(reason) }
    }

    /// Makes the job a dead letter, because it is unknown whether its work has run to its end. This
    /// is accepted even after the delivery has expired.
    #[must_use]
    pub fn unconfirmed(reason: impl Into<Box<DynError>>) -> Self {
        Self { error: Some(reason.into().into()), action: JobAction::Unconfirmed, hint: None }
    }

    /// Releases a job that cannot be done now. It is queued behind the other jobs, after a pause
    /// that grows each time. This does not count as an attempt.
    #[must_use]
    pub fn release() -> Self {
        Self { error: None, action: JobAction::Release, hint: None }
    }

    /// Returns the job to the front of the queue because the worker is stopping. This does not
    /// count as an attempt.
    pub(crate) fn put_back() -> Self {
        Self { error: None, action: JobAction::PutBack, hint: None }
    }

    /// Ends an attempt that the worker has interrupted. The job is not at fault, so it needs no
    /// backoff. But the handler may have had its effects, so the attempt counts.
    pub(crate) fn interrupted(reason: &str) -> Self {
        Self { action: JobAction::Retry(Some(Duration::ZERO)), ..Self::retry(reason) }
    }

    pub(crate) fn with_hint(self, hint: String) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// The error, its causes and the hint in one line.
    pub(crate) fn reason(&self) -> String {
        let Some(error) = self.error.as_deref() else { return String::new() };
        let hint = self.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();

        let mut reason = describe(error);
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX.saturating_sub(hint.len())));
        reason + &hint
    }

    /// Turns a plain error into the action that it stands for: the job only has to wait, or can
    /// never succeed.
    pub(crate) fn classified(self) -> Self {
        let Some(error) = self.error.as_deref().filter(|_| !self.is_explicit()) else {
            return self;
        };
        match JobAction::of_chain(error).unwrap_or(self.action) {
            // Nothing has gone wrong, so there is nothing to log or to store.
            action @ JobAction::Suspend => Self { error: None, action, hint: None },
            action => Self { action, ..self },
        }
    }

    /// The name of the step whose stored failure makes the job dead.
    pub(crate) fn failed_step(&self) -> Option<&str> {
        let error = self.error.as_deref().filter(|_| self.action == JobAction::Reject)?;
        chain(error).find_map(|cause| match cause.downcast_ref()? {
            RunError::Failed(stored) => stored.step.as_deref(),
            _ => None,
        })
    }

    /// Whether the server has stopped the job, because its handler has not replayed a done step.
    pub(crate) fn is_step_change(&self) -> bool {
        let causes = self.error.as_deref().into_iter().flat_map(|error| chain(error));
        let mut problems = causes.filter_map(|cause| cause.downcast_ref::<Error>()?.problem());
        problems.any(|problem| problem.facts.contains_key("unreplayed"))
    }

    /// Whether the job waits without using an attempt.
    pub(crate) fn is_release(&self) -> bool {
        matches!(
            self.action,
            JobAction::Release
                | JobAction::PutBack
                | JobAction::Snooze(_)
                | JobAction::AwaitDecision
                | JobAction::Suspend
        )
    }

    /// Whether the handler explicitly chose what happens to the job. A plain error may only be a
    /// side effect of stopping the handler.
    pub(crate) fn is_explicit(&self) -> bool {
        !matches!(self.action, JobAction::Retry(None))
    }
}

impl<E: Into<Box<DynError>>> From<E> for JobFailure {
    fn from(reason: E) -> Self {
        Self::retry(reason)
    }
}
