//! How work reports that it has failed, and how a run does.

use std::sync::Arc;

use super::InFlight;
use super::results::StoredResult;
use crate::once::failure::{RetryableError, Snooze, StoredFailure};
use crate::once::foreign_errors::{chain, did_nothing};
use crate::transport::error::{Code, Error, Problem};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What a stored result means. Either way, the work does not run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultKind {
    /// The work was done.
    Success,
    /// The work has failed permanently.
    Failure,
}

/// How work reports that it failed.
#[derive(Debug)]
pub enum Failure {
    /// Nothing was done, so the work may be tried again at once.
    Retryable(BoxError),
    /// The work may have been done, so
    /// [`Idempotent::on_unknown`](crate::Idempotent::on_unknown) decides what the
    /// next caller gets.
    Unknown(BoxError),
    /// The work failed permanently. This and all later callers get [`RunError::Failed`].
    ///
    /// If the attempt [follows an unknown outcome](crate::Attempt::follows_unknown), this counts
    /// only with the [status](StoredResult::status) 402. Otherwise the outcome stays unknown.
    Final(StoredResult),
}

impl Failure {
    /// Reports an [unknown](Failure::Unknown) outcome, as `?` does. Call this for a boxed error or
    /// an `anyhow::Error`.
    ///
    /// If the other system accepts idempotency keys, an unknown outcome needs no person: send it
    /// the [effect key](crate::Attempt::effect_key), and set
    /// [`OnUnknown::Retry`](crate::OnUnknown::Retry).
    pub fn of(error: impl Into<BoxError>) -> Self {
        let error = error.into();
        // Nested work only knows that its own effect did not happen.
        let is_marked = chain(&*error)
            .take_while(|cause| !cause.is::<RunError>())
            .any(|cause| cause.is::<Snooze>() || cause.is::<RetryableError>());
        if is_marked { Self::Retryable(error) } else { Self::Unknown(error) }
    }

    /// Declares that nothing was done if the error itself shows that no connection was made: an
    /// `io::Error` of the system, or an error of `hyper_util`'s client. Any other error is an
    /// unknown outcome, because its library may have repeated or redirected the request. If you
    /// know that it has not, use [`Failure::retryable`].
    ///
    /// Put it on the one call that has the effect:
    /// `charge().await.map_err(Failure::retryable_if_refused)?`. The refusal of a later call says
    /// nothing about the charge.
    pub fn retryable_if_refused(error: impl Into<BoxError>) -> Self {
        let error = error.into();
        let verdict = did_nothing(&*error);
        let failure = if verdict == Some(true) { Self::Retryable(error) } else { Self::of(error) };

        if verdict.is_none() && matches!(failure, Self::Unknown(_)) {
            tracing::warn!(
                "`retryable_if_refused` does not know this type of error, so the outcome is \
                 unknown. If you know that nothing was done, return `Failure::retryable`"
            );
        }
        failure
    }

    /// Declares that the work has done nothing. A [`RetryableError`] can also delay the job.
    pub fn retryable(error: impl Into<BoxError>) -> Self {
        Self::Retryable(error.into())
    }
}

impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::of(error)
    }
}

/// Why [`Idempotent::run`](crate::Idempotent::run) has no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another caller is doing the work, and did not finish within the wait.
    #[error("{0}")]
    InFlight(InFlight),
    /// The service refused the call, or is unavailable.
    #[error("{0}")]
    Service(#[from] Error),
    /// The work failed, and no result is stored.
    #[error("{0}")]
    Work(#[source] BoxError),
    /// The work failed permanently: its error was [declared](crate::Idempotent::fails_with), it
    /// returned [`Failure::Final`], it was decided so, or a command under `tenure once` failed.
    #[error("{0}")]
    Failed(Box<StoredFailure>),
    /// A [step](crate::Delivery::step) has no stored outcome because of this error, so the attempt
    /// of its job has ended.
    #[error("{0}")]
    AttemptEnded(#[source] Arc<RunError>),
    /// The work counts as done only because of
    /// [`OnUnknown::Skip`](crate::OnUnknown::Skip), so it has no result of the
    /// requested type.
    #[error(
        "the work counts as done, but its outcome is unknown: it has no result, and may never have \
         run"
    )]
    Unconfirmed,
    /// The work is done, but its stored result does not have the requested type.
    #[error("the work is done, but its stored result has another type: {0}")]
    Decode(BoxError),
}

impl RunError {
    /// Converts an error from `begin`. Work that failed permanently is still reported as failed
    /// after its output has expired.
    pub(super) fn of_begin(error: Error) -> Self {
        let is_failure = |problem: &&Problem| {
            problem.code == Code::ResultNotRetained
                && problem.facts.get("failed").is_some_and(|failed| failed == "true")
        };
        let Some(problem) = error.problem().filter(is_failure) else { return Self::Service(error) };
        let status = problem
            .number("status")
            .and_then(|status| u32::try_from(status).ok())
            .unwrap_or_default();
        Self::Failed(Box::new(StoredFailure { status, ..StoredFailure::default() }))
    }

    /// Whether the call itself is wrong, so that every retry would be refused too.
    pub(crate) fn is_mistake(&self) -> bool {
        let Self::Service(error) = self else { return false };
        matches!(error, Error::Invalid(_))
            || matches!(error.code(), Some(Code::Invalid | Code::TooLarge))
    }

    pub(super) fn failed(result: StoredResult) -> Self {
        Self::Failed(Box::new(result.into()))
    }

    pub(crate) fn missing_value() -> Self {
        let message = "the step is done, but its value was not stored".to_owned();
        Error::Refused(Box::new(Problem {
            code: Code::ResultNotRetained,
            message,
            ..Problem::default()
        }))
        .into()
    }
}
