//! The responses to requests that do not run.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};

use super::{IDEMPOTENCY_RETRY, PROBLEM_TYPES};
use crate::once::idempotent::InFlight;
use crate::transport::error::{Code, Error};
use crate::transport::pipeline::SPLIT_BRAIN;

/// What the client of a refused request should do. Sent in the header `idempotency-retry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Retry with the same key, after `Retry-After`.
    SameKey,
    /// Nothing was done: correct the request, and use a new key.
    NewKey,
    /// Do not retry automatically: a person has to find out what happened.
    Ask,
}

impl Retry {
    /// The value of the header.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::SameKey => "same-key",
            Self::NewKey => "new-key",
            Self::Ask => "ask",
        }
    }
}

/// An error response that is sent instead of the service's, as problem+json (RFC 9457).
#[derive(Clone, Debug)]
pub struct Rejection {
    /// The status of the response.
    pub status: StatusCode,
    /// The type of the problem, after [`PROBLEM_TYPES`]. A kind that contains a colon, such as
    /// `guard:fenced`, comes after `urn:tenure:` instead.
    pub kind: &'static str,
    /// An explanation for developers.
    pub reason: String,
    /// What the client should do.
    pub retry: Retry,
    /// When to retry.
    pub retry_after: Option<Duration>,
    /// Additional fields of the problem+json body.
    pub facts: Vec<(&'static str, serde_json::Value)>,
}

impl Rejection {
    /// Creates an error response without additional fields.
    #[must_use]
    pub fn new(
        status: StatusCode,
        kind: &'static str,
        retry: Retry,
        reason: impl Into<String>,
    ) -> Self {
        Self { status, kind, reason: reason.into(), retry, retry_after: None, facts: Vec::new() }
    }

    /// Sets when to retry.
    #[must_use]
    pub fn retry_after(self, after: Duration) -> Self {
        Self { retry_after: Some(after), ..self }
    }

    /// Advises the same key after a while, because the next retry asks a `settle` function again.
    #[must_use]
    pub fn until_settled(self) -> Self {
        Self { retry: Retry::SameKey, ..self }.retry_after(Duration::from_secs(30))
    }

    /// Adds a field to the problem+json body.
    #[must_use]
    pub fn fact(mut self, name: &'static str, value: impl Into<serde_json::Value>) -> Self {
        self.facts.push((name, value.into()));
        self
    }

    /// The key is malformed.
    #[must_use]
    pub fn malformed(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "key-malformed", Retry::NewKey, reason)
    }

    /// The route requires a key, and the request has none. `name` is the header or the field to
    /// set.
    #[must_use]
    pub fn missing(name: &str) -> Self {
        let reason = format!(
            "this request needs an idempotency key in `{name}`: a new random one, and the same for \
             each retry. For a route that needs no protection, such as a login, the service can \
             set `ignore_key`"
        );
        Self::new(StatusCode::BAD_REQUEST, "key-missing", Retry::NewKey, reason)
    }

    /// The key belongs to another request.
    #[must_use]
    pub fn mismatch() -> Self {
        let reason = "the key was first used for another request. Use a new key for a new request. \
            If this is a retry, something in it has changed: with a new key, the work may be done \
            twice";
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "mismatch", Retry::Ask, reason)
    }

    /// The first request with the key is still running.
    #[must_use]
    pub fn in_flight(flight: &InFlight) -> Self {
        let reason = "a request with this key is still running: retry later";
        Self::new(StatusCode::CONFLICT, "in-flight", Retry::SameKey, reason)
            .retry_after(flight.retry_after)
    }

    /// The error for a request whose attempt was replaced by another attempt while it was running.
    #[must_use]
    pub fn superseded() -> Self {
        let reason =
            "another attempt took over while this one was running: retry to get its response";
        Self::new(StatusCode::CONFLICT, "superseded", Retry::SameKey, reason)
            .retry_after(Duration::from_secs(1))
    }

    /// The 503 error for a request that was not run, and may succeed if it is retried.
    #[must_use]
    pub fn unavailable(reason: impl Into<String>) -> Self {
        let refusal =
            Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", Retry::SameKey, reason);
        refusal.retry_after(Duration::from_secs(1))
    }

    /// The refusal for an error of [`Idempotent::begin`](crate::Idempotent::begin).
    #[must_use]
    pub fn of(error: &Error) -> Self {
        let refuse = |status, kind, retry, reason: &str| Self::new(status, kind, retry, reason);
        match error.code() {
            Some(Code::Mismatch) => Self::mismatch(),
            Some(Code::InFlight) => {
                let reason = "an earlier request with this key may still be under way: retry later";
                let refusal = refuse(StatusCode::CONFLICT, "in-flight", Retry::SameKey, reason);
                refusal.retry_after(crate::once::idempotent::UNDECIDED_DELAY)
            }
            Some(Code::NeedsReconcile) => {
                let is_late = error.problem().is_some_and(|it| it.number("retry_for_ms").is_some());
                let reason = if is_late {
                    "an earlier request with this key may have done its work, and it is too late to \
                     repeat it safely: someone has to check this, and decide"
                } else {
                    "an earlier request with this key may have done its work: someone has to check \
                     this, and decide"
                };
                refuse(StatusCode::CONFLICT, "needs-reconcile", Retry::Ask, reason)
            }
            Some(Code::ResultNotRetained) => {
                let reason = "the request has run, but its response is no longer stored: read what \
                    it has changed";
                let status = error.problem().and_then(|problem| problem.number("status"));
                refuse(StatusCode::CONFLICT, "result-not-retained", Retry::Ask, reason)
                    .fact("original_status", status)
            }
            Some(Code::Invalid) if !is_from_older_server(error) => {
                Self::malformed(error.to_string())
            }
            code => {
                // Only log the details: the HTTP client must not see internal addresses and host
                // names.
                tracing::warn!(%error, "a request is refused because its key cannot be checked");

                // The error messages only claim that this attempt did not run, because an earlier
                // attempt may have done the work.
                Self::unavailable(match code {
                    _ if error.reason().contains(SPLIT_BRAIN) => {
                        "the stored keys were deleted or replaced, so earlier requests could run \
                         again: restore a backup, or else restart the gate, or this service, to \
                         continue without them"
                    }
                    Some(Code::Quota) => {
                        "the service that stores the keys has no capacity for another one, so this \
                         try did nothing"
                    }
                    _ => "the service that stores the keys is unavailable, so this try did nothing",
                })
            }
        }
    }

    /// Builds the problem+json response.
    #[must_use]
    pub fn into_response<B: From<Bytes>>(self) -> Response<B> {
        // A kind such as `guard:fenced` names its own family of problem types.
        let family = if self.kind.contains(':') { "urn:tenure:" } else { PROBLEM_TYPES };
        let error_type =
            if self.status.is_server_error() { "api_error" } else { "idempotency_error" };
        let mut problem = serde_json::json!({
            "type": format!("{family}{}", self.kind),
            "title": self.status.canonical_reason().unwrap_or_default(),
            "status": self.status.as_u16(),
            "detail": self.reason,
            // Stripe's SDK for Node takes a response without this member for a success.
            "error": { "type": error_type, "code": self.kind, "message": self.reason },
        });
        for (name, value) in self.facts {
            problem[name] = value;
        }

        let mut response = Response::new(B::from(problem.to_string().into()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(IDEMPOTENCY_RETRY, HeaderValue::from_static(self.retry.name()));

        if let Some(after) = self.retry_after {
            let seconds = after.as_millis().div_ceil(1_000).max(1);
            headers.insert(RETRY_AFTER, HeaderValue::from(u64::try_from(seconds).unwrap_or(1)));
        }
        response
    }
}

/// Whether a server has refused a field of this client. A new key would not help.
fn is_from_older_server(error: &Error) -> bool {
    error.reason().contains("or upgrade the server")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::error::Problem;

    #[test]
    fn an_older_server_is_not_blamed_on_the_key() {
        let status = |message: &str| {
            let problem =
                Problem { code: Code::Invalid, message: message.to_owned(), ..Problem::default() };
            Rejection::of(&Error::Refused(Box::new(problem))).status
        };

        assert_eq!(status("key: it is too long"), StatusCode::BAD_REQUEST);
        assert_eq!(
            status("release 0.1.0 does not know field 15: omit it, or upgrade the server"),
            StatusCode::SERVICE_UNAVAILABLE
        );
    }

    /// The request may come from an untrusted client.
    #[test]
    fn a_refusal_does_not_leak_network_addresses() {
        let reason = "10.0.0.7:2379: connection refused";
        let full = Problem { code: Code::Quota, message: reason.to_owned(), ..Problem::default() };
        for error in
            [Error::Unavailable { reason: reason.to_owned() }, Error::Refused(Box::new(full))]
        {
            let response = Rejection::of(&error).into_response::<Bytes>();
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
            let body = String::from_utf8_lossy(response.body());
            assert!(!body.contains("10.0.0.7"), "{body}");
        }
    }
}
