//! Decides from an error and its sources whether failed work may have been done all the same.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use crate::error::{Code, Error, Outcome};

/// The longest chain of sources that is followed.
const SOURCES_MAX: usize = 64;

/// Phrases in the messages of errors whose type cannot be checked: reqwest's timeout is private,
/// and a transparent wrapper hides the error inside it.
const UNKNOWN_PHRASES: [&str; 15] = [
    "timed out",
    "timeout: ",
    "timeout expired",
    "deadline has elapsed",
    "connection reset",
    "connection closed",
    "peer disconnected",
    "broken pipe",
    "unexpected end of file",
    "failed to fill whole buffer",
    "resource temporarily unavailable",
    "outcome is unknown",
    "session is lost",
    " is stale",
    "idempotency_key_in_use",
];
/// Phrases of timeouts that end a call before anything is sent.
const NOT_SENT_PHRASES: [&str; 4] = ["could not connect", "pool timed out", "timeout: connect", "timeout: resolve"];

pub(crate) fn may_have_happened(error: &(dyn StdError + 'static)) -> bool {
    std::iter::successors(Some(error), |error| source(*error)).take(SOURCES_MAX).find_map(verdict).unwrap_or(false)
}

/// Like `Error::source`, but does not skip the error that an `io::Error` wraps.
fn source<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a (dyn StdError + 'static)> {
    match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(inner) => Some(inner),
        None => error.source(),
    }
}

/// Whether the outcome is unknown. `None` if that depends on the error's source.
fn verdict(error: &(dyn StdError + 'static)) -> Option<bool> {
    if let Some(error) = error.downcast_ref::<Error>() {
        // It makes no difference whether this process or the server noticed the loss first.
        let is_lost =
            matches!(error, Error::Lost(_)) || matches!(error.code(), Some(Code::Fenced | Code::SessionExpired));
        return Some(is_lost || error.outcome() != Outcome::NotApplied);
    }
    if let Some(error) = error.downcast_ref::<hyper_util::client::legacy::Error>() {
        return Some(!error.is_connect());
    }
    let is_broken = |error: &io::Error| {
        use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, TimedOut, UnexpectedEof, WouldBlock};
        // A blocking socket reports its timeout as `WouldBlock`.
        matches!(error.kind(), TimedOut | WouldBlock | ConnectionReset | ConnectionAborted | BrokenPipe | UnexpectedEof)
    };
    let is_late =
        |status: &tonic::Status| matches!(status.code(), tonic::Code::DeadlineExceeded | tonic::Code::Cancelled);
    if error.downcast_ref().is_some_and(is_broken)
        || error.downcast_ref().is_some_and(is_late)
        || error.is::<hyper::Error>()
    {
        return Some(true);
    }
    source(error).is_none().then(|| {
        let message = error.to_string().to_lowercase();
        let has = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        has(&UNKNOWN_PHRASES) && !has(&NOT_SENT_PHRASES)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::error::Problem;
    use crate::idempotent::{BoxError, RunError};
    use crate::lease::LostReason;

    #[derive(Debug, thiserror::Error)]
    enum ShopError {
        #[error("the charge failed")]
        Charge(#[source] BoxError),
        #[error(transparent)]
        Other(BoxError),
    }

    async fn examples() -> [(BoxError, bool); 12] {
        let fenced = Problem { code: Code::Fenced, message: "token 3 is stale".to_owned(), ..Problem::default() };
        let elapsed = tokio::time::timeout(Duration::ZERO, std::future::pending::<()>()).await.unwrap_err();
        [
            (elapsed.into(), true),
            (Error::Refused(Box::new(fenced)).into(), true),
            (io::Error::from(ErrorKind::TimedOut).into(), true),
            (io::Error::from(ErrorKind::ConnectionReset).into(), true),
            (io::Error::from(ErrorKind::UnexpectedEof).into(), true),
            (tonic::Status::cancelled("Timeout expired").into(), true),
            (Error::Lost(LostReason::DeadlinePassed { after: Duration::ZERO }).into(), true),
            (Error::Unknown { request: "put", reason: String::new() }.into(), true),
            (Error::Unavailable { reason: "timed out".to_owned() }.into(), false),
            (io::Error::from(ErrorKind::ConnectionRefused).into(), false),
            ("pool timed out while waiting for an open connection".into(), false),
            ("the card was declined".into(), false),
        ]
    }

    #[tokio::test]
    async fn an_unknown_outcome_is_found_in_any_wrapper() {
        let wrappers: [fn(BoxError) -> BoxError; 5] = [
            |error| error,
            |error| ShopError::Charge(error).into(),
            |error| ShopError::Other(error).into(),
            |error| io::Error::other(error).into(),
            |error| RunError::Work(ShopError::Charge(error).into()).into(),
        ];
        for wrap in wrappers {
            for (error, is_unknown) in examples().await {
                let error = wrap(error);
                assert_eq!(may_have_happened(&*error), is_unknown, "{error:?}");
            }
        }
    }
}
