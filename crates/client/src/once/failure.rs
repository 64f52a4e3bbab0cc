//! Errors that prove the outcome of the work. [`Snooze`] and [`RetryableError`] prove that nothing
//! was done. A *declared failure*, such as a declined card, proves that the work has failed.
//!
//! Such a failure is stored like a result, in the same form in all languages: its message is the
//! body, and its type and its code are headers. Every caller gets a [`StoredFailure`] that is made
//! from this form, so the first attempt of a job takes the same branch as all later ones.
//!
//! After an unknown outcome, an error must prove that the *earlier* attempt has failed too. A
//! provider replays its decline under the same effect key, but a 409 or a duplicate row may well
//! mean that the first request has succeeded.

use std::any::{TypeId, type_name};
use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::once::foreign_errors::{
    PAYMENT_REQUIRED, chain, may_concern_only_repeat, may_hide_outcome, message_of, unless_panic,
};
use crate::once::idempotent::{BoxError, Failure, RunError, StoredResult};
use crate::transport::error::Error;

const TYPE_HEADER: &str = "Error-Type";
const CODE_HEADER: &str = "Error-Code";
/// With these limits, a failure fits into the memory that the server reserves for each attempt.
const HEADER_BYTES_MAX: usize = 100;
const MESSAGE_BYTES_MAX: usize = 500;
const DELAY_MAX: Duration = Duration::from_secs(366 * 86_400);

/// An error that postpones a job by this time, at most 366 days, without using an attempt. In the
/// work of a step, it also declares that this work has done nothing.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("snoozed for {0:?}")]
pub struct Snooze(pub Duration);

/// An error that retries a job, and uses an attempt. In the work of a step or a `once`, it also
/// declares that this work has done nothing.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct RetryableError {
    #[source]
    cause: BoxError,
    pub(crate) delay: Option<Duration>,
}

impl RetryableError {
    /// Retries the job after the queue's backoff.
    pub fn new(cause: impl Into<BoxError>) -> Self {
        Self { cause: cause.into(), delay: None }
    }

    /// Retries the job after `delay` instead, which is cut to 366 days.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay.min(DELAY_MAX)), ..self }
    }
}

/// The stored failure of work that will not run again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredFailure {
    /// The name of the original error's type, without its module. Empty if none is stored.
    pub error_type: String,
    /// The original error's message, or the start of a command's output.
    pub message: String,
    /// The original error's code. Empty if none is stored.
    pub code: String,
    /// The status of the stored result: 1 for a declared error, or a command's exit code.
    pub status: u32,
    /// The body of the stored result. `None` if it was not retained.
    pub output: Option<Bytes>,
    /// The name of the step that has failed. `None` for other work.
    pub step: Option<String>,
}

impl From<StoredResult> for StoredFailure {
    fn from(result: StoredResult) -> Self {
        Self {
            error_type: result.header(TYPE_HEADER).unwrap_or_default().to_owned(),
            message: truncated(&String::from_utf8_lossy(&result.body), MESSAGE_BYTES_MAX),
            code: result.header(CODE_HEADER).unwrap_or_default().to_owned(),
            status: result.status,
            output: result.not_retained.is_none().then_some(result.body),
            step: None,
        }
    }
}

impl fmt::Display for StoredFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.step {
            Some(step) => write!(f, "the step `{step}` has failed")?,
            None => write!(f, "the work has failed permanently with status {}", self.status)?,
        }
        [&self.error_type, &self.message]
            .iter()
            .filter(|part| !part.is_empty())
            .try_for_each(|part| write!(f, ": {part}"))
    }
}

impl StoredResult {
    /// The stored form of a failure, for [`Decision::Fail`](crate::Decision::Fail) and
    /// [`Failure::Final`](crate::Failure::Final). The message is cut after 500 bytes. The type and
    /// the code are cut after 100 bytes, and may be empty.
    #[must_use]
    pub fn failure(error_type: &str, message: &str, code: &str) -> Self {
        let mut result = Self::new(truncated(message, MESSAGE_BYTES_MAX)).status(1);
        for (name, value) in [(TYPE_HEADER, error_type), (CODE_HEADER, code)] {
            if !value.is_empty() {
                result.headers.push((name.to_owned(), truncated(value, HEADER_BYTES_MAX)));
            }
        }
        result
    }
}

fn truncated(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

/// Returns the code of an error if it is final.
type CodeOfError = dyn Fn(&(dyn StdError + 'static)) -> Option<String> + Send + Sync;

/// One call of [`Idempotent::fails_with`](crate::Idempotent::fails_with).
#[derive(Clone)]
pub(crate) struct Declaration {
    type_id: TypeId,
    type_path: &'static str,
    code_of: Arc<CodeOfError>,
}

impl fmt::Debug for Declaration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.type_path)
    }
}

impl Declaration {
    pub(crate) fn new<E: StdError + 'static>(
        code_of: impl Fn(&E) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            type_id: TypeId::of::<E>(),
            type_path: type_name::<E>(),
            code_of: Arc::new(move |error| code_of(error.downcast_ref()?)),
        }
    }

    /// Refuses a type that can stand for any error. The compiler already refuses `Box<dyn Error>`
    /// and `anyhow::Error`.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let catch_alls =
            [TypeId::of::<std::io::Error>(), TypeId::of::<Error>(), TypeId::of::<RunError>()];
        if !catch_alls.contains(&self.type_id) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "`fails_with` cannot declare `{}`, which also stands for a lost response: declare the \
             provider's own error",
            self.type_path
        )))
    }

    /// The failure to store, if this declaration covers `error` or one of its sources.
    fn failure_of(&self, error: &(dyn StdError + 'static)) -> Option<StoredResult> {
        let (declared, code) = chain(error)
            .find_map(|cause| Some((cause, unless_panic(|| (self.code_of)(cause))??)))?;
        if let Some(cause) = chain(error).find(|cause| may_hide_outcome(*cause)) {
            let cause = message_of(cause);
            tracing::warn!(
                declared = self.type_path,
                cause,
                "an error is not final, because the work may have been done"
            );
            return None;
        }

        let without_parameters = self.type_path.split('<').next()?;
        let short_name = without_parameters.rsplit("::").next()?;
        Some(StoredResult::failure(short_name, &message_of(declared), &code))
    }
}

/// An error that would be final, if no earlier attempt had an unknown outcome. The advice comes
/// first, because the server stores only the start of a reason.
#[derive(Debug, thiserror::Error)]
#[error(
    "an earlier attempt may have succeeded, so this error proves nothing (use a `settle` function \
     instead of `retry` to look the outcome up): {0}"
)]
struct UnprovenFailure(#[source] BoxError);

impl Failure {
    /// Makes a declared error final, unless it leaves open what an attempt has done.
    pub(crate) fn judged(self, declarations: &[Declaration], follows_unknown: bool) -> Self {
        let is_unproven = follows_unknown && self.doubt_in_repeat().is_some();
        match self {
            Self::Unknown(error) => {
                let declared = declarations.iter().find_map(|one| one.failure_of(&*error));
                match declared {
                    None => Self::Unknown(error),
                    Some(_) if is_unproven => Self::Unknown(UnprovenFailure(error).into()),
                    Some(result) => Self::Final(result),
                }
            }
            Self::Final(result) if is_unproven => {
                let message = StoredFailure::from(result).message;
                Self::Unknown(UnprovenFailure(message.into()).into())
            }
            other => other,
        }
    }

    /// Why this failure would not prove that an earlier attempt has failed too.
    pub(crate) fn doubt_in_repeat(&self) -> Option<&'static str> {
        match self {
            Self::Unknown(error) if chain(&**error).any(may_concern_only_repeat) => {
                Some("it has a status other than 402, or reports a violated constraint")
            }
            Self::Final(result) if result.status != PAYMENT_REQUIRED => {
                Some("it is a `Failure::Final` without the status 402")
            }
            _ => None,
        }
    }
}

/// Warns that a step's failure only counts for as long as nothing else goes wrong, which its first
/// test would not show. Warns once for each type of error in `scope`, the steps of one queue.
pub(crate) fn warn_of_doubt(scope: &str, step: &str, failure: &StoredResult, doubt: &str) {
    const WARNINGS_MAX: usize = 1_000;
    static WARNED: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());

    let error_type = failure.header(TYPE_HEADER).unwrap_or_default();
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if warned.len() >= WARNINGS_MAX || !warned.insert((scope.to_owned(), error_type.to_owned())) {
        return;
    }

    tracing::warn!(
        step,
        error_type,
        "this failure would not count after an unknown outcome, because {doubt}: after a timeout \
         or a 5xx, the job would use up its attempts. Replace `Retry` with a `settle` \
         function, or return your own error for the provider's decline code, without the \
         provider's error as its source"
    );
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind};

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("declined")]
    struct CardError(#[source] BoxError);

    #[derive(Debug, thiserror::Error)]
    #[error("the provider has refused")]
    struct ApiError {
        status_code: u16,
    }

    /// The failure that is stored for a declared error with this cause, inside another wrapper.
    fn stored(cause: impl Into<BoxError>, follows_unknown: bool) -> Option<StoredResult> {
        let wrapped = io::Error::other(CardError(cause.into()));
        let declaration = Declaration::new(|_: &CardError| Some("no_funds".to_owned()));
        match Failure::from(wrapped).judged(&[declaration], follows_unknown) {
            Failure::Final(result) => Some(result),
            _ => None,
        }
    }

    #[test]
    fn an_error_that_may_be_about_a_repeat_is_final_only_in_a_first_attempt() {
        let causes: [fn() -> BoxError; 10] = [
            || "HTTP status client error (409 Conflict) for url (http://a/)".into(),
            || "http status: 401".into(),
            || "status 422".into(),
            || "refused with code 409".into(),
            || ApiError { status_code: 409 }.into(),
            || "duplicate key value violates unique constraint \"charges_pkey\"".into(),
            || "UNIQUE constraint failed: charges.id".into(),
            || "1062 (23000): Duplicate entry '7' for key 'PRIMARY'".into(),
            || tonic::Status::already_exists("").into(),
            || tonic::Status::aborted("").into(),
        ];

        for cause in causes {
            assert!(stored(cause(), false).is_some(), "{}", cause());
            assert_eq!(stored(cause(), true), None, "{}", cause());
        }
    }

    #[test]
    fn after_an_unknown_outcome_a_bare_final_failure_needs_the_status_402() {
        let judged = |status| {
            let result = StoredResult::failure("", "declined", "").status(status);
            Failure::Final(result).judged(&[], true)
        };

        assert!(matches!(judged(402), Failure::Final(_)));
        assert!(
            matches!(judged(1), Failure::Unknown(error) if error.to_string().contains("settle"))
        );
    }

    #[test]
    fn a_declared_error_keeps_its_type_message_and_code() {
        for cause in [
            "HTTP status client error (402 Payment Required) for url (http://a/)",
            "permanent error (550)",
            "declined with code 116",
        ] {
            let failure = StoredFailure::from(stored(cause, true).unwrap());
            assert_eq!(
                [failure.error_type, failure.message, failure.code],
                ["CardError", "declined", "no_funds"]
            );
        }
    }

    #[test]
    fn a_declaration_never_covers_a_lost_response() {
        let causes: [BoxError; 9] = [
            io::Error::from(ErrorKind::TimedOut).into(),
            io::Error::from(ErrorKind::ConnectionReset).into(),
            "HTTP status server error (502 Bad Gateway) for url (http://a/)".into(),
            "http status: 429".into(),
            ApiError { status_code: 503 }.into(),
            "operation timed out".into(),
            tonic::Status::cancelled("").into(),
            Error::AttemptEnded.into(),
            RunError::Failed(Box::default()).into(),
        ];
        for cause in causes {
            let text = cause.to_string();
            assert_eq!(stored(cause, false), None, "{text}");
        }
    }
}
