//! The errors of calls, and what they imply about the outcome.
//!
//! A change succeeds, or fails in one of three ways: the server refused it, no server applied it,
//! or its outcome is *unknown*, because it was sent but no response arrived. Only an unknown
//! outcome needs care. Repeating the call makes a *new* request, so the change may happen twice.
//! Read the current state to find out what happened.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use prost::Message;
use tenure_wire::tenure::v1;

use crate::transport::record::Record;

/// The error of a call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The server refused the request. Nothing changed, unless [`Error::outcome`] reports
    /// otherwise.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// The request was sent, but no response arrived. It may have been applied, or may still be.
    #[error("no response to `{request}`, its outcome is unknown: {reason}")]
    Unknown {
        /// The name of the call.
        request: &'static str,
        /// Why no response arrived.
        reason: String,
    },
    /// The members were reached, but could not apply the request. Nothing changed.
    #[error("`{request}` was not applied: {reason}")]
    NotApplied {
        /// The name of the call.
        request: &'static str,
        /// The reason that the members gave.
        reason: String,
    },
    /// No endpoint could be reached, so the request was never sent.
    #[error("could not connect: {reason}")]
    Unavailable {
        /// The connection failure of each endpoint.
        reason: String,
    },
    /// The session of this call is lost. Nothing was sent.
    #[error("the session is lost: {0}")]
    Lost(LostReason),
    /// A [step](crate::Delivery::step) has ended this attempt of the job, so its handler can make
    /// no more changes. Nothing was sent.
    #[error("a step has ended this attempt of the job, so its handler can make no more changes")]
    AttemptEnded,
    /// An argument is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// This client does not understand the response of the server.
    #[error("unexpected response: {0}")]
    Protocol(String),
}

/// Whether a failed request was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The request changed nothing.
    #[default]
    NotApplied,
    /// The request may have been applied.
    Unknown,
    /// The request was applied, but its response is no longer stored.
    Applied,
}

impl Error {
    /// Whether the object of the call does not exist. An unknown namespace has the same code,
    /// [`Code::NotFound`], but says nothing about the object.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        let problem = self.problem().filter(|problem| problem.code == Code::NotFound);
        problem.is_some_and(|problem| !problem.facts.contains_key("namespace"))
    }

    /// A short name with few possible values, for the `error.type` of a span.
    pub(crate) fn kind_name(&self) -> &'static str {
        match self {
            Self::Refused(problem) => problem.code.name(),
            Self::Unknown { .. } | Self::Protocol(_) => "unknown",
            Self::NotApplied { .. } | Self::Unavailable { .. } => "unavailable",
            Self::Lost(_) | Self::AttemptEnded => "lost",
            Self::Invalid(_) => "invalid",
        }
    }

    /// Whether a retry may succeed.
    ///
    /// This includes [`Error::Unknown`], but then the change may happen twice.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::Refused(problem) => problem.retryable,
            Self::Unknown { .. } | Self::NotApplied { .. } | Self::Unavailable { .. } => true,
            Self::Lost(_) | Self::AttemptEnded | Self::Invalid(_) | Self::Protocol(_) => false,
        }
    }

    /// Whether the failed request was applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Refused(problem) => problem.outcome,
            Self::Unknown { .. } | Self::Protocol(_) => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }

    /// Only the reason if no server could be reached, and the whole message for other errors.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Unavailable { reason } => reason.clone(),
            other => other.to_string(),
        }
    }

    /// The code of a refusal.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        self.problem().map(|problem| problem.code)
    }

    /// The server's refusal with its details, if this is [`Error::Refused`].
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused(problem) => Some(problem),
            _ => None,
        }
    }
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// A refusal by the server, with its details.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Problem {
    /// The kind of the refusal.
    pub code: Code,
    /// A human-readable explanation.
    pub message: String,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// Whether the request was applied. If a retry is refused, an earlier attempt may have been
    /// applied.
    pub outcome: Outcome,
    /// How long to wait before a retry, if the server suggests a delay.
    pub retry_after: Option<Duration>,
    /// The current holder of the lock.
    pub holder: Option<Holder>,
    /// The lowest revision that can still be read.
    pub lowest_revision: Option<u64>,
    /// The current state of the key after a conflict, so that the caller can merge without another
    /// read.
    pub current: Option<Record>,
    /// All details of the refusal, as named by the server.
    pub facts: BTreeMap<String, String>,
}

const UNDECIDED: &str = "undecided";

impl Problem {
    /// Whether a newer attempt or a decision has ended an attempt. If a restore or a deletion has
    /// removed its record instead, its result is the only one, and its caller should get it.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.code == Code::Fenced && self.facts.get("state").is_none_or(|state| state != "absent")
    }

    /// Whether a `settle` function has not decided yet, so that a later call asks it again.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.facts.contains_key(UNDECIDED)
    }

    pub(crate) fn undecided(mut self) -> Error {
        self.facts.insert(UNDECIDED.to_owned(), "true".to_owned());
        Error::Refused(Box::new(self))
    }

    /// Returns the error detail named `fact`, parsed as a number.
    #[must_use]
    pub fn number(&self, fact: &str) -> Option<u64> {
        self.facts.get(fact).and_then(|text| text.parse().ok())
    }
}

impl From<v1::Error> for Problem {
    fn from(error: v1::Error) -> Self {
        let outcome = match error.outcome() {
            v1::Outcome::None | v1::Outcome::NotApplied => Outcome::NotApplied,
            v1::Outcome::Unknown => Outcome::Unknown,
            v1::Outcome::Applied => Outcome::Applied,
        };
        let mut problem = Self {
            code: Code::from_name(&error.code),
            message: error.message,
            retryable: error.retryable,
            outcome,
            retry_after: (error.retry_after_ms > 0)
                .then(|| Duration::from_millis(error.retry_after_ms)),
            current: error.current.map(Record::from),
            facts: error.facts,
            ..Self::default()
        };
        problem.lowest_revision = problem.number("compact_revision");
        problem.holder = problem.number("token").map(|token| Holder {
            token,
            session: problem.number("holder_session").unwrap_or_default(),
            owner: problem.facts.get("holder").cloned().unwrap_or_default(),
        });
        problem
    }
}

/// The body of the `grpc-status-details-bin` trailer.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<AnyMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AnyMessage {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Returns the refusal from the details of a status.
pub(crate) fn problem_of(status: &tonic::Status) -> Option<Problem> {
    let details = RpcStatus::decode(status.details()).ok()?.details;
    let ours = details.iter().find(|any| any.type_url.ends_with("/tenure.v1.Error"))?;
    v1::Error::decode(ours.value.as_slice()).ok().map(Problem::from)
}

/// Converts a read's refusal into `None` if its object does not exist.
pub(crate) fn not_found_as_none<T>(read: Result<Option<T>, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if error.is_absent() => Ok(None),
        other => other,
    }
}

/// Converts a gRPC status into the error of a read, for which an unknown outcome does not matter.
#[must_use]
pub fn read_error(status: &tonic::Status) -> Error {
    if let Some(problem) = problem_of(status) {
        return Error::Refused(Box::new(problem));
    }

    // An error with a source does not come from the server: the connection broke, or the stream was
    // reset.
    if let Some(cause) = std::error::Error::source(status) {
        return Error::Unavailable { reason: root_cause(cause) };
    }

    // Without details from the server, only the gRPC code says what went wrong.
    let code = match status.code() {
        tonic::Code::Unavailable | tonic::Code::DeadlineExceeded => {
            return Error::Unavailable { reason: status.message().to_owned() };
        }
        tonic::Code::NotFound => Code::NotFound,
        tonic::Code::OutOfRange => Code::Compacted,
        tonic::Code::InvalidArgument => Code::Invalid,
        tonic::Code::Unauthenticated => Code::Unauthenticated,
        tonic::Code::PermissionDenied => Code::Denied,
        tonic::Code::ResourceExhausted => Code::RateLimited,
        _ => return Error::Protocol(format!("{}: {}", status.code(), status.message())),
    };
    Error::Refused(Box::new(Problem {
        code,
        message: status.message().to_owned(),
        ..Problem::default()
    }))
}

/// The innermost cause. "connection refused" is more useful than "transport error".
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.message.is_empty() {
            write!(f, "{}", self.code)
        } else {
            f.write_str(&self.message)
        }
    }
}

/// The holder of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holder {
    /// The fencing token of the grant.
    pub token: u64,
    /// The session that holds it.
    pub session: u64,
    /// The owner name that the holder chose.
    pub owner: String,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $name:literal,)*) => {
        /// The error codes with which the server refuses requests. They have the same names in the
        /// API.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $code,)*
            /// A code that this version of the library does not know.
            #[default]
            Other,
        }

        impl Code {
            const NAMES: &'static [(&'static str, Self)] = &[$(($name, Self::$code)),*];
        }
    };
}

codes! {
    /// A version or value is not the expected one.
    Conflict = "CONFLICT",
    /// The lock is held, and the caller did not want to wait.
    Held = "HELD",
    /// The wait for the lock has timed out.
    TimeoutWaiting = "TIMEOUT_WAITING",
    /// The wait was cancelled.
    Cancelled = "CANCELLED",
    /// The wait would never end, because its owners wait for each other.
    Deadlock = "DEADLOCK",
    /// The token is no longer valid: the lock has a newer owner, or is free.
    Fenced = "FENCED",
    /// The session has ended.
    SessionExpired = "SESSION_EXPIRED",
    /// Another caller is doing the same work now.
    InFlight = "IN_FLIGHT",
    /// The request id or the key was first used for another request.
    Mismatch = "MISMATCH",
    /// An earlier attempt may have done its work: a person has to decide.
    NeedsReconcile = "NEEDS_RECONCILE",
    /// The operation has already been done.
    Duplicate = "DUPLICATE",
    /// The operation has already been done, and its result is no longer stored.
    ResultNotRetained = "RESULT_NOT_RETAINED",
    /// The revision is no longer stored.
    Compacted = "COMPACTED",
    /// The request is too large.
    TooLarge = "TOO_LARGE",
    /// A quota is used up.
    Quota = "QUOTA",
    /// Too many requests: retry later.
    RateLimited = "RATE_LIMITED",
    /// No majority of the members can be reached.
    NoQuorum = "NO_QUORUM",
    /// The call needs the record store, which cannot be used now: retry later.
    StoreUnavailable = "STORE_UNAVAILABLE",
    /// The member has not finished the call in time.
    Timeout = "TIMEOUT",
    /// The login is missing or not valid.
    Unauthenticated = "UNAUTHENTICATED",
    /// The caller does not have the permission.
    Denied = "DENIED",
    /// The requested object does not exist.
    NotFound = "NOT_FOUND",
    /// The request is invalid.
    Invalid = "INVALID",
}

impl Code {
    /// The name in the API, such as `FENCED`.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, code)| *code == self).map_or("OTHER", |(name, _)| name)
    }

    /// The code with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::NAMES.iter().find(|(known, _)| *known == name).map_or(Self::Other, |(_, code)| *code)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Why a lease was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LostReason {
    /// The deadline passed without a renewal.
    DeadlinePassed {
        /// The time between the last successful renewal and the detection of the loss. If it is
        /// much longer than the TTL, the process was frozen.
        after: Duration,
    },
    /// The server has ended the session.
    EndedByServer,
    /// An operator has taken the lock away by force. Its session is still alive.
    TakenAway,
    /// This process has ended the session.
    Closed,
    /// The attempt of a job has exceeded its time limit.
    TimedOut,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeadlinePassed { after } => {
                write!(
                    f,
                    "the lease was not renewed for {:.1} s, and its deadline has passed",
                    after.as_secs_f64()
                )
            }
            Self::EndedByServer => f.write_str("the server has ended the session"),
            Self::TakenAway => f.write_str("an operator has taken the lock away from its holder"),
            Self::Closed => f.write_str("this process has ended the session"),
            Self::TimedOut => f.write_str("the attempt has exceeded its time limit"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_unique_name() {
        for &(name, code) in Code::NAMES {
            assert_eq!((code.name(), Code::from_name(name)), (name, code));
        }
        assert_eq!(Code::from_name("SOMETHING_NEW"), Code::Other);
        let table = include_str!("../../../../tests/clients/errors.txt");
        for code in table
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split(' ').next())
        {
            assert_ne!(Code::from_name(code), Code::Other, "{code}");
        }
    }

    #[test]
    fn a_broken_connection_is_not_a_refusal() {
        for code in [tonic::Code::Unknown, tonic::Code::Internal, tonic::Code::Cancelled] {
            let mut status = tonic::Status::new(code, "transport error");
            assert!(matches!(read_error(&status), Error::Protocol(_)), "{code:?}");
            status.set_source(std::sync::Arc::new(std::io::Error::other("reset")));
            assert!(matches!(read_error(&status), Error::Unavailable { .. }), "{code:?}");
        }
    }

    #[test]
    fn only_a_request_sent_without_a_response_has_an_unknown_outcome() {
        let unknown = Error::Unknown { request: "put", reason: "connection closed".into() };
        assert_eq!((unknown.outcome(), unknown.retryable()), (Outcome::Unknown, true));
        let unavailable = Error::Unavailable { reason: "refused".into() };
        assert_eq!((unavailable.outcome(), unavailable.retryable()), (Outcome::NotApplied, true));
        let fenced = Error::Refused(Box::new(Problem { code: Code::Fenced, ..Problem::default() }));
        assert_eq!(
            (fenced.outcome(), fenced.retryable(), fenced.code()),
            (Outcome::NotApplied, false, Some(Code::Fenced))
        );
    }
}
