//! Decides from an error and its sources whether one failed call has certainly done nothing.
//!
//! The list is short on purpose: no connection was made, or the response was 429. A wrong entry
//! would run work twice, whereas a missing one only leaves an outcome unknown.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use crate::error::Error;

/// The longest chain of sources that is followed.
const SOURCES_MAX: usize = 64;

/// How the messages of reqwest and ureq begin for status 429. Their types cannot be checked.
const TOO_MANY_REQUESTS: [&str; 2] = ["HTTP status client error (429 ", "http status: 429"];

pub(crate) fn chain<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| source(*error)).take(SOURCES_MAX)
}

pub(crate) fn did_nothing(error: &(dyn StdError + 'static)) -> bool {
    chain(error).find_map(verdict).unwrap_or(false)
}

/// The messages of an error and its sources, for the person who decides an unknown outcome.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    let messages = chain(error).map(ToString::to_string);
    messages.reduce(|all, next| if all.contains(&next) { all } else { format!("{all}: {next}") }).unwrap_or_default()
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
    let is_refused = error.downcast_ref().is_some_and(|error: &io::Error| error.kind() == ErrorKind::ConnectionRefused);
    let is_limited = || TOO_MANY_REQUESTS.iter().any(|start| error.to_string().starts_with(start));
    (is_refused || (source(error).is_none() && is_limited())).then_some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotent::{BoxError, Failure, RunError};

    #[derive(Debug, thiserror::Error)]
    #[error("the charge failed")]
    struct ChargeError(#[source] BoxError);

    fn examples() -> [(BoxError, bool); 8] {
        let refused = || io::Error::from(ErrorKind::ConnectionRefused);
        [
            (refused().into(), true),
            ("HTTP status client error (429 Too Many Requests) for url (http://a/)".into(), true),
            ("HTTP status server error (504 Gateway Timeout) for url (http://a/429)".into(), false),
            ("the receipt is unreadable".into(), false),
            (io::Error::from(ErrorKind::TimedOut).into(), false),
            (io::Error::from(ErrorKind::ConnectionReset).into(), false),
            (Error::Unavailable { reason: "connection refused".to_owned() }.into(), false),
            (RunError::Work(refused().into()).into(), false),
        ]
    }

    #[test]
    fn only_a_refused_connection_or_a_429_shows_that_nothing_was_done() {
        let wrappers: [fn(BoxError) -> BoxError; 3] =
            [|error| error, |error| ChargeError(error).into(), |error| io::Error::other(error).into()];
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
    fn a_description_has_each_source_once() {
        assert_eq!(describe(&ChargeError(io::Error::other("timed out").into())), "the charge failed: timed out");
    }
}
