//! Recognises the errors of other libraries: what do they show about the call that has failed?
//!
//! Only two types can show that nothing was done, because a wrong claim would run work twice. Two
//! lists raise doubts. One has the errors that can hide a success, which no program can declare as
//! final. The other has the errors that a repeat can get although the first request has succeeded.
//! These are long, because a wrong entry only leaves an outcome unknown.
//!
//! Errors are the application's code, so their methods may panic, and their sources may form a
//! cycle.

use std::error::Error as StdError;
use std::fmt::Write as _;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::once::failure::{RetryableError, Snooze};
use crate::once::idempotent::RunError;
use crate::transport::error::Error;

/// The longest chain of sources that is followed.
const SOURCES_MAX: usize = 64;

/// Parts of messages, in lower case, with which libraries report that they got no final response.
const NO_FINAL_RESPONSE: [&str; 7] = [
    "timed out",
    "timeout",
    "error sending request",
    "error decoding response body",
    "network error",
    // With these, Stripe refuses a repeat, and says nothing about the first request.
    "idempotency_key_in_use",
    "idempotency_error",
];
/// Parts of messages, in lower case, with which PostgreSQL, SQLite, MySQL and MongoDB report a
/// violated constraint.
const CONSTRAINT_VIOLATED: [&str; 3] = ["constraint", "duplicate entry", "duplicate key"];
/// The status with which a provider replays a decline.
pub(crate) const PAYMENT_REQUIRED: u32 = 402;
/// How many characters may separate the word `status` from its number. reqwest has the most:
/// `HTTP status client error (409 Conflict)`.
const STATUS_GAP_MAX: usize = 16;

pub(crate) fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| unless_panic(|| source(*error))?).take(SOURCES_MAX)
}

/// Whether the error shows that no connection was made. `None` if its type cannot show that: any
/// other library or wrapper may have repeated the request, or followed a redirect.
pub(crate) fn did_nothing(error: &(dyn StdError + 'static)) -> Option<bool> {
    if let Some(error) = error.downcast_ref::<hyper_util::client::legacy::Error>() {
        return Some(error.is_connect());
    }
    let error = error.downcast_ref::<io::Error>().filter(|error| error.get_ref().is_none())?;
    Some(error.kind() == ErrorKind::ConnectionRefused)
}

/// Whether this error, apart from its sources, can also follow work that has succeeded.
pub(crate) fn may_hide_outcome(error: &(dyn StdError + 'static)) -> bool {
    if let Some(status) = error.downcast_ref::<tonic::Status>() {
        use tonic::Code::{
            Cancelled, DataLoss, DeadlineExceeded, Internal, ResourceExhausted, Unavailable,
            Unknown,
        };
        return matches!(
            status.code(),
            Cancelled
                | DataLoss
                | DeadlineExceeded
                | Internal
                | ResourceExhausted
                | Unavailable
                | Unknown
        );
    }
    #[cfg(feature = "json")]
    if error.is::<serde_json::Error>() {
        return true;
    }

    let is_from_tenure = error.is::<Error>()
        || error.is::<RunError>()
        || error.is::<RetryableError>()
        || error.is::<Snooze>();
    let is_interrupted =
        error.is::<tokio::time::error::Elapsed>() || error.is::<tokio::task::JoinError>();
    let is_http = error.is::<hyper::Error>() || error.is::<hyper_util::client::legacy::Error>();
    let is_io =
        error.downcast_ref().is_some_and(|error: &io::Error| error.kind() != ErrorKind::Other);

    // Errors of other libraries can only be recognized by their messages.
    let message = message_of(error).to_lowercase();
    let is_transient = |status: &u32| matches!(status, 408 | 429 | 500..);
    is_from_tenure
        || is_interrupted
        || is_http
        || is_io
        || http_statuses(error).iter().any(is_transient)
        || NO_FINAL_RESPONSE.iter().any(|part| message.contains(part))
}

/// Whether this error, apart from its sources, may be about a repeat alone. For example, a provider
/// responds with 409 while the first request still runs, and checks credentials before it looks up
/// the effect key.
pub(crate) fn may_concern_only_repeat(error: &(dyn StdError + 'static)) -> bool {
    if let Some(status) = error.downcast_ref::<tonic::Status>() {
        use tonic::Code::{Aborted, AlreadyExists, PermissionDenied, Unauthenticated};
        return matches!(
            status.code(),
            Aborted | AlreadyExists | PermissionDenied | Unauthenticated
        );
    }

    // Other protocols have codes too, so only those that look like a client error count.
    let mut statuses = http_statuses(error);
    statuses.extend(numbers_after("code", 400..500, error));

    let message = message_of(error).to_lowercase();
    CONSTRAINT_VIOLATED.iter().any(|part| message.contains(part))
        || statuses.iter().any(|status| *status != PAYMENT_REQUIRED)
}

/// Finds the status in the errors of reqwest and ureq, and in any struct with such a field.
fn http_statuses(error: &(dyn StdError + 'static)) -> Vec<u32> {
    numbers_after("status", 300..600, error)
}

/// The numbers in `range` that follow a word in an error's message or in its `Debug` form.
fn numbers_after(word: &str, range: Range<u32>, error: &(dyn StdError + 'static)) -> Vec<u32> {
    let fields = unless_panic(|| format!("{error:?}")).unwrap_or_default();
    let text = format!("{}\n{fields}", message_of(error)).to_lowercase();

    let leading_number = |rest: &str| {
        let start = rest.find(|c: char| c.is_ascii_digit()).filter(|at| *at <= STATUS_GAP_MAX)?;
        let digits = rest[start..].split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse().ok().filter(|number| range.contains(number))
    };
    text.split(word).skip(1).filter_map(leading_number).collect()
}

/// Runs code of the application. Returns `None` if it panics.
pub(crate) fn unless_panic<T>(run: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(run)).ok()
}

/// Like `to_string`, but never panics.
pub(crate) fn message_of(error: &(dyn StdError + 'static)) -> String {
    let mut message = String::new();
    match unless_panic(|| write!(message, "{error}")) {
        Some(Ok(())) => message,
        _ => "an error that cannot be printed".to_owned(),
    }
}

/// The messages of an error and its sources, for the person who decides an unknown outcome.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    let messages = chain(error).map(message_of);
    messages
        .reduce(|all, next| if all.contains(&next) { all } else { format!("{all}: {next}") })
        .unwrap_or_default()
}

/// Like `Error::source`, but does not skip the error that an `io::Error` wraps.
fn source<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a (dyn StdError + 'static)> {
    match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(inner) => Some(inner),
        None => error.source(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::once::idempotent::{BoxError, Failure};

    #[derive(Debug, thiserror::Error)]
    #[error("the charge failed")]
    struct ChargeError(#[source] BoxError);

    fn refused() -> io::Error {
        ErrorKind::ConnectionRefused.into()
    }

    #[test]
    fn only_a_bare_refusal_shows_that_nothing_was_done() {
        assert!(matches!(Failure::retryable_if_refused(refused()), Failure::Retryable(_)));

        let others: [BoxError; 8] = [
            io::Error::from(ErrorKind::TimedOut).into(),
            io::Error::from(ErrorKind::ConnectionReset).into(),
            ChargeError(refused().into()).into(),
            io::Error::new(ErrorKind::ConnectionRefused, "after 3 tries").into(),
            "HTTP status client error (429 Too Many Requests) for url (http://a/)".into(),
            "connection refused".into(),
            Error::Unavailable { reason: "connection refused".to_owned() }.into(),
            RunError::Work(refused().into()).into(),
        ];
        for error in others {
            let failure = Failure::retryable_if_refused(error);
            assert!(matches!(failure, Failure::Unknown(_)), "{failure:?}");
        }
    }

    #[test]
    fn without_the_wrapper_a_refusal_is_an_unknown_outcome() {
        assert!(matches!(Failure::from(refused()), Failure::Unknown(_)));
    }

    #[test]
    fn a_retryable_error_counts_when_wrapped_but_not_from_nested_work() {
        let busy = || RetryableError::new("busy").into();
        assert!(matches!(Failure::from(ChargeError(busy())), Failure::Retryable(_)));
        assert!(matches!(Failure::from(RunError::Work(busy())), Failure::Unknown(_)));
    }

    #[test]
    fn a_description_has_each_source_once() {
        assert_eq!(
            describe(&ChargeError(io::Error::other("timed out").into())),
            "the charge failed: timed out"
        );
    }
}
