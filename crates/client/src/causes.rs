//! What an error and its sources show about the call that has failed.
//!
//! There are two lists. One has the errors that show that nothing was done: no connection was made,
//! the response was 429, or a mail server refused the mail. It is short on purpose, because a wrong
//! entry would run work twice. The other has the errors that can hide a success, which no program
//! can declare as final. It is long, because a wrong entry only leaves an outcome unknown.
//!
//! Errors are the application's code, so their methods may panic, and their sources may form a
//! cycle.

use std::error::Error as StdError;
use std::fmt::Write as _;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::error::Error;
use crate::idempotent::RunError;
use crate::queue::{RetryableError, Snooze};

/// The longest chain of sources that is followed.
const SOURCES_MAX: usize = 64;

/// How the messages of reqwest and ureq begin for status 429. Their types cannot be checked.
const TOO_MANY_REQUESTS: [&str; 2] = ["HTTP status client error (429 ", "http status: 429"];
/// How the messages of lettre begin for a negative SMTP reply. It gives up the whole mail at the
/// first one, and ignores the reply to QUIT.
const MAIL_REFUSED: [&str; 2] = ["transient error (4", "permanent error (5"];
/// Parts of messages, in lower case, with which libraries report that they got no final response.
const NO_FINAL_RESPONSE: [&str; 12] = [
    "timed out",
    "timeout",
    "http status server error (5",
    "http status client error (429",
    "http status: 5",
    "http status: 408",
    "http status: 429",
    "error sending request",
    "error decoding response body",
    "network error",
    // With these, Stripe refuses a repeat, and says nothing about the first request.
    "idempotency_key_in_use",
    "idempotency_error",
];

pub(crate) fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| unless_panic(|| source(*error))?).take(SOURCES_MAX)
}

pub(crate) fn did_nothing(error: &(dyn StdError + 'static)) -> bool {
    chain(error).find_map(verdict).unwrap_or(false)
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
    is_from_tenure
        || is_interrupted
        || is_http
        || is_io
        || NO_FINAL_RESPONSE.iter().any(|part| message.contains(part))
}

/// Whether the other system has refused the caller's credentials. It does so before it looks at
/// the effect key, so this says nothing about an earlier attempt.
pub(crate) fn is_access_denied(error: &(dyn StdError + 'static)) -> bool {
    if let Some(status) = error.downcast_ref::<tonic::Status>() {
        return matches!(
            status.code(),
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied
        );
    }
    let message = message_of(error);
    ["client error (401 ", "client error (403 ", "http status: 401", "http status: 403"]
        .iter()
        .any(|part| message.contains(part))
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

/// Whether nothing was done. `None` if that depends on the error's source.
fn verdict(error: &(dyn StdError + 'static)) -> Option<bool> {
    // A failed call to Tenure says nothing about the effect before it.
    if error.is::<Error>() {
        return Some(false);
    }
    if let Some(error) = error.downcast_ref::<hyper_util::client::legacy::Error>() {
        return Some(error.is_connect());
    }
    let is_refused = error
        .downcast_ref()
        .is_some_and(|error: &io::Error| error.kind() == ErrorKind::ConnectionRefused);
    let message = message_of(error);
    let starts_with = |starts: &[&str]| starts.iter().any(|start| message.starts_with(start));
    let is_limited = chain(error).count() == 1 && starts_with(&TOO_MANY_REQUESTS);
    (is_refused || is_limited || starts_with(&MAIL_REFUSED)).then_some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotent::{BoxError, Failure};

    #[derive(Debug, thiserror::Error)]
    #[error("the charge failed")]
    struct ChargeError(#[source] BoxError);

    fn examples() -> [(BoxError, bool); 11] {
        let refused = || io::Error::from(ErrorKind::ConnectionRefused);
        [
            (refused().into(), true),
            ("HTTP status client error (429 Too Many Requests) for url (http://a/)".into(), true),
            ("HTTP status server error (504 Gateway Timeout) for url (http://a/429)".into(), false),
            ("transient error (421): too busy".into(), true),
            ("permanent error (550): no such user".into(), true),
            ("response error: incomplete response".into(), false),
            ("the receipt is unreadable".into(), false),
            (io::Error::from(ErrorKind::TimedOut).into(), false),
            (io::Error::from(ErrorKind::ConnectionReset).into(), false),
            (Error::Unavailable { reason: "connection refused".to_owned() }.into(), false),
            (RunError::Work(refused().into()).into(), false),
        ]
    }

    #[test]
    fn only_a_refusal_shows_that_nothing_was_done() {
        let wrappers: [fn(BoxError) -> BoxError; 3] = [
            |error| error,
            |error| ChargeError(error).into(),
            |error| io::Error::other(error).into(),
        ];
        for wrap in wrappers {
            for (error, expected) in examples() {
                let failure = Failure::retryable_if_refused(wrap(error));
                assert_eq!(matches!(failure, Failure::Retryable(_)), expected, "{failure:?}");
            }
        }
    }

    #[test]
    fn without_the_wrapper_every_error_is_an_unknown_outcome() {
        for (error, _) in examples() {
            assert!(matches!(Failure::from(ChargeError(error)), Failure::Unknown(_)));
        }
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
