//! Errors of the native JSON API: problem+json (RFC 9457) with the structured details (`facts`) of
//! `tenure.v1.Error`.

use std::borrow::Cow;

use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use serde_json::{Map, Value, json};
use tenure_runtime::call::{Code, Status};
use tenure_wire::tenure::v1::{Error, Outcome};

use crate::body::{Body, full};
use crate::json::{self, MessageLayout};

pub(super) fn invalid_body(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("the body is not valid: {error}"))
}

/// Builds a problem+json response. `cluster` is the id of this cluster, or 0. It lets clients
/// detect a member of another cluster, as the header of a successful response does.
pub(super) fn problem_response(status: &Status, cluster: u64) -> Response<Body> {
    problem_response_as(status, cluster, None)
}

/// Like [`problem_response`], but with a given HTTP status, for example for a wrong verb.
pub(super) fn problem_response_as(
    status: &Status,
    cluster: u64,
    http: Option<StatusCode>,
) -> Response<Body> {
    let error = &*error_of(status);
    let http = http.unwrap_or_else(|| http_status(&error.code, status.code));
    let mut body = problem(error, http);
    if cluster != 0 {
        body["header"] = json!({ "cluster_id": cluster.to_string() });
    }
    let mut response = Response::new(full(body.to_string()));
    *response.status_mut() = http;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if let Some(seconds) = retry_after(error) {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// The problem+json body alone, for errors inside a stream.
pub(super) fn problem_json(status: &Status) -> Value {
    let error = error_of(status);
    let http = http_status(&error.code, status.code);
    problem(&error, http)
}

/// Converts an error that is embedded in a response to JSON, in the same form as an error response
/// body.
pub(crate) fn problem_of(error: &Error) -> Value {
    problem(error, http_status(&error.code, Code::Unknown))
}

fn problem(error: &Error, http: StatusCode) -> Value {
    // The standard members of RFC 9457.
    let mut members = Map::new();
    members.insert("type".into(), error.code.to_ascii_lowercase().replace('_', "-").into());
    members.insert("title".into(), title(&error.code).into());
    members.insert("status".into(), http.as_u16().into());
    members.insert("detail".into(), detail(error).into());

    // Tenure's extensions.
    members.insert("code".into(), error.code.clone().into());
    members.insert("retryable".into(), error.retryable.into());
    members.insert("outcome".into(), outcome(error).into());
    members.insert("retry_after_ms".into(), error.retry_after_ms.to_string().into());
    members.insert("facts".into(), json!(error.facts));
    if let Some(current) = &error.current {
        let current = json::to_value(
            MessageLayout::named("tenure.v1.Record"),
            &prost::Message::encode_to_vec(current),
        );
        members.extend(current.map(|current| ("current".into(), current)));
    }
    Value::Object(members)
}

/// The `detail` text: the error's message, with a lock holder's session replaced by its process and
/// host where possible. Clients name owners `HOST/PROCESS/RANDOM`.
fn detail(error: &Error) -> String {
    let named = || {
        let mut parts = error.facts.get("holder")?.rsplitn(3, '/').skip(1);
        let process: u32 = parts.next()?.parse().ok()?;
        let session = format!("session {}", error.facts.get("holder_session")?);
        Some(error.message.replace(&session, &format!("process {process} on {}", parts.next()?)))
    };
    named().unwrap_or_else(|| error.message.clone())
}

fn outcome(error: &Error) -> &'static str {
    match Outcome::try_from(error.outcome) {
        Ok(Outcome::NotApplied) => "not_applied",
        Ok(Outcome::Applied) => "applied",
        Ok(Outcome::None) => "none",
        Ok(Outcome::Unknown) | Err(_) => "unknown",
    }
}

pub fn error_of(status: &Status) -> Cow<'_, Error> {
    status.problem.as_deref().map_or_else(|| Cow::Owned(plain_error(status)), Cow::Borrowed)
}

/// Derives a native error for a status that has none, usually a status from the HTTP server.
fn plain_error(status: &Status) -> Error {
    let (code, retryable) = match status.code {
        Code::NotFound => ("NOT_FOUND", false),
        Code::ResourceExhausted if status.message.contains("larger than max") => {
            ("TOO_LARGE", false)
        }
        Code::ResourceExhausted => ("RATE_LIMITED", true),
        Code::Unavailable => ("NO_QUORUM", true),
        Code::Unauthenticated => ("UNAUTHENTICATED", false),
        Code::PermissionDenied => ("DENIED", false),
        Code::Cancelled => ("CANCELLED", false),
        Code::DeadlineExceeded => ("TIMEOUT", true),
        Code::OutOfRange => ("COMPACTED", false),
        Code::Unimplemented => ("UNIMPLEMENTED", false),
        Code::Internal | Code::Unknown | Code::DataLoss => ("INTERNAL", false),
        _ => ("INVALID", false),
    };

    // After a timeout, cancellation or server failure, the call may have started, so its outcome is
    // unknown.
    let outcome = match status.code {
        Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal
        | Code::Unknown
        | Code::Unavailable => Outcome::Unknown,
        _ => Outcome::NotApplied,
    };

    Error {
        code: code.into(),
        message: status.message.clone(),
        retryable,
        outcome: outcome.into(),
        ..Error::default()
    }
}

/// The HTTP status from the table in `errors.proto`. For an unknown code it follows from the gRPC
/// code.
fn http_status(code: &str, grpc: Code) -> StatusCode {
    match code {
        "CONFLICT" | "FENCED" => StatusCode::PRECONDITION_FAILED,
        "HELD"
        | "TIMEOUT_WAITING"
        | "DEADLOCK"
        | "IN_FLIGHT"
        | "NEEDS_RECONCILE"
        | "RESULT_NOT_RETAINED"
        | "DUPLICATE"
        | "CANCELLED" => StatusCode::CONFLICT,
        "SESSION_EXPIRED" | "COMPACTED" => StatusCode::GONE,
        "MISMATCH" => StatusCode::UNPROCESSABLE_ENTITY,
        "QUOTA" => StatusCode::INSUFFICIENT_STORAGE,
        "RATE_LIMITED" => StatusCode::TOO_MANY_REQUESTS,
        "NO_QUORUM" | "STORE_UNAVAILABLE" => StatusCode::SERVICE_UNAVAILABLE,
        "TOO_LARGE" => StatusCode::PAYLOAD_TOO_LARGE,
        "INVALID" => StatusCode::BAD_REQUEST,
        "UNAUTHENTICATED" => StatusCode::UNAUTHORIZED,
        "DENIED" => StatusCode::FORBIDDEN,
        "NOT_FOUND" => StatusCode::NOT_FOUND,
        _ => grpc.http(),
    }
}

/// The value of `Retry-After`: whole seconds, rounded up. The codes in `promised` always have the
/// header.
fn retry_after(error: &Error) -> Option<u64> {
    let promised =
        matches!(error.code.as_str(), "HELD" | "TIMEOUT_WAITING" | "IN_FLIGHT" | "NO_QUORUM");
    (promised || error.retry_after_ms > 0).then(|| error.retry_after_ms.div_ceil(1000).max(1))
}

fn title(code: &str) -> &str {
    match code {
        "CONFLICT" => "Conflict",
        "HELD" => "Held by another owner",
        "TIMEOUT_WAITING" => "Wait timed out",
        "DEADLOCK" => "Deadlock detected",
        "FENCED" => "Stale fencing token",
        "SESSION_EXPIRED" => "Session expired",
        "IN_FLIGHT" => "Request in progress",
        "MISMATCH" => "Request mismatch",
        "NEEDS_RECONCILE" => "Outcome unknown",
        "RESULT_NOT_RETAINED" => "Result not retained",
        "COMPACTED" => "Revision compacted",
        "QUOTA" => "Quota exceeded",
        "RATE_LIMITED" => "Too many requests",
        "STORE_UNAVAILABLE" => "Record store unavailable",
        "NO_QUORUM" => "No quorum",
        "TOO_LARGE" => "Request too large",
        "INVALID" => "Invalid request",
        "UNAUTHENTICATED" => "Authentication required",
        "DENIED" => "Permission denied",
        "NOT_FOUND" => "Not found",
        "CANCELLED" => "Cancelled",
        "DUPLICATE" => "Duplicate request",
        "TIMEOUT" => "Deadline exceeded",
        "UNIMPLEMENTED" => "Not implemented",
        _ => "Refused",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_its_status_its_type_and_its_retry_after() {
        let table = include_str!("../../../../tests/clients/errors.txt");
        for row in table.lines().filter(|line| !line.starts_with('#')) {
            let row: Vec<_> = row.split_whitespace().collect();
            let [code, _, http, later, kind, _, _] = row[..] else {
                panic!("a row of the table: {row:?}")
            };
            // The server's `refusals.rs` sets the retry delay and tests it against the table, so
            // any delay will do here.
            let retry_after_ms = if later == "yes" { 500 } else { 0 };
            let error = Error { code: code.into(), retry_after_ms, ..Error::default() };
            let status = Status {
                problem: Some(Box::new(error.clone())),
                ..Status::internal("the problem has the text")
            };
            let response = problem_response(&status, 0);
            assert_eq!(response.status().as_str(), http, "{code}");
            assert_eq!(
                response.headers().contains_key(header::RETRY_AFTER),
                later == "yes",
                "{code}"
            );
            let body = problem(&error, response.status());
            assert_eq!((&body["type"], &body["code"]), (&kind.into(), &code.into()));
            assert_ne!(body["title"], "Refused", "{code} has a title of its own");
        }
        // An unknown code falls back to its gRPC code.
        assert_eq!(http_status("SOMETHING_NEW", Code::Unknown).as_u16(), 500);
        // These codes get `Retry-After` even if the error has no retry time.
        for code in ["HELD", "TIMEOUT_WAITING", "IN_FLIGHT", "NO_QUORUM"] {
            assert_eq!(
                retry_after(&Error { code: code.into(), ..Error::default() }),
                Some(1),
                "{code}"
            );
        }
    }
}
