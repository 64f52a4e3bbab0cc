//! Recognises the errors of other libraries: what do they show about the call that has failed?
//!
//! There are three lists. One has the errors that show that nothing was done: no connection was
//! made, the response was 429, or a mail server refused the mail. It is short on purpose, because a
//! wrong entry would run work twice. The second has the errors that can hide a success, which no
//! program can declare as final. The third has the errors that a repeat can get although the first
//! request has succeeded. These two are long, because a wrong entry only leaves an outcome unknown.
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

/// How the messages of reqwest and ureq begin for status 429. Their types cannot be checked.
const TOO_MANY_REQUESTS: [&str; 2] = ["HTTP status client error (429 ", "http status: 429"];
/// How the messages of lettre begin for a negative SMTP reply. It gives up the whole mail at the
/// first one, and ignores the reply to QUIT.
const MAIL_REFUSED: [&str; 2] = ["transient error (4", "permanent error (5"];
/// Words with which an error says that its request was sent more than once.
const TRIES: [&str; 4] = ["retries", "retry", "attempts", "tries"];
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
    if is_refused || is_limited || starts_with(&MAIL_REFUSED) {
        return Some(true);
    }

    // An error that counts its tries describes only the last one.
    let mut words = message.split(|c: char| c.is_whitespace() || ",.:()".contains(c));
    words.any(|word| TRIES.iter().any(|tries| word.eq_ignore_ascii_case(tries))).then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::once::idempotent::{BoxError, Failure};

    #[derive(Debug, thiserror::Error)]
    #[error("the charge failed")]
    struct ChargeError(#[source] BoxError);

    #[derive(Debug, thiserror::Error)]
    #[error("Request failed after 3 retries")]
    struct RetryError(#[source] io::Error);

    fn examples() -> [(BoxError, bool); 12] {
        let refused = || io::Error::from(ErrorKind::ConnectionRefused);
        [
            (refused().into(), true),
            (RetryError(refused()).into(), false),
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
    fn a_refusal_that_its_library_has_reworded_is_an_unknown_outcome() {
        for reworded in [
            "client error 429 for url (http://a/)",
            "status code 429",
            "smtp: permanent failure (550)",
            "connection refused",
        ] {
            let failure = Failure::retryable_if_refused(reworded);

            assert!(matches!(failure, Failure::Unknown(_)), "{reworded}");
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
