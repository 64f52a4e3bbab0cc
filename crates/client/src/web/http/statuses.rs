//! What the status of a response means for its key.

use http::StatusCode;
use http::header::HeaderMap;

use super::IDEMPOTENCY_OUTCOME;

/// What a response means for its idempotency key: store the response, free the key, or record an
/// unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The response is stored and replayed.
    Store,
    /// Nothing was done: the key is free, even for a different request.
    Release,
    /// It is unknown whether the request took effect.
    Ambiguous,
}

/// Maps the status of a response to a verdict. Not used if the response has the header
/// [`IDEMPOTENCY_OUTCOME`].
pub type StatusPolicy = fn(StatusCode) -> Verdict;

/// The default status policy: 2xx, 3xx and 4xx are stored. Some statuses free the key instead,
/// because nothing was done and a retry may succeed: 401, 403, 407, 412, 419 (Laravel: the CSRF
/// token has expired), 421, 423, 425, 428 and 429. After 408 and 5xx, the outcome is unknown.
///
/// Under any policy, a 409 with `Retry-After` frees the key. So does a 307 or 308 that changes
/// only the scheme or the host.
#[must_use]
pub fn standard(status: StatusCode) -> Verdict {
    match status.as_u16() {
        401 | 403 | 407 | 412 | 419 | 421 | 423 | 425 | 428 | 429 => Verdict::Release,
        408 | 500.. => Verdict::Ambiguous,
        _ => Verdict::Store,
    }
}

/// Like [`standard`], but 500 is stored, too.
#[must_use]
pub fn keep_errors(status: StatusCode) -> Verdict {
    if status == StatusCode::INTERNAL_SERVER_ERROR { Verdict::Store } else { standard(status) }
}

/// A status policy that stores only 2xx. After 408 and 5xx, the outcome is unknown. All other
/// statuses free the key.
#[must_use]
pub fn success_only(status: StatusCode) -> Verdict {
    match status.as_u16() {
        200..=299 => Verdict::Store,
        408 | 500.. => Verdict::Ambiguous,
        _ => Verdict::Release,
    }
}

/// The HTTP status that corresponds to a gRPC status. gRPC itself always responds with 200.
#[must_use]
pub fn call_status(headers: &HeaderMap) -> Option<StatusCode> {
    let status = match headers.get("grpc-status")?.as_bytes() {
        b"0" => StatusCode::OK,
        // INVALID_ARGUMENT, OUT_OF_RANGE.
        b"3" | b"11" => StatusCode::BAD_REQUEST,
        b"5" => StatusCode::NOT_FOUND,
        // ALREADY_EXISTS: the same call would get the same response again.
        b"6" => StatusCode::UNPROCESSABLE_ENTITY,
        b"7" => StatusCode::FORBIDDEN,
        b"8" => StatusCode::TOO_MANY_REQUESTS,
        // FAILED_PRECONDITION.
        b"9" => StatusCode::CONFLICT,
        // ABORTED, with which a service asks for a retry.
        b"10" => StatusCode::LOCKED,
        // UNIMPLEMENTED.
        b"12" => StatusCode::NOT_FOUND,
        b"16" => StatusCode::UNAUTHORIZED,
        // CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, DATA_LOSS.
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Some(status)
}

/// Removes the header [`IDEMPOTENCY_OUTCOME`] from a response, and returns its verdict.
pub fn take_outcome_header(headers: &mut HeaderMap) -> Option<Verdict> {
    match headers.remove(IDEMPOTENCY_OUTCOME)?.as_bytes() {
        b"final" => Some(Verdict::Store),
        b"retryable" => Some(Verdict::Release),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_decides_whether_a_response_is_stored() {
        let verdict_for = |code| standard(StatusCode::from_u16(code).unwrap());
        for code in [200, 201, 302, 307, 308, 400, 404, 409, 422] {
            assert_eq!(verdict_for(code), Verdict::Store, "{code}");
        }
        for code in [401, 403, 407, 412, 419, 421, 423, 425, 428, 429] {
            assert_eq!(verdict_for(code), Verdict::Release, "{code}");
        }
        for code in [408, 500, 502, 503, 504] {
            assert_eq!(verdict_for(code), Verdict::Ambiguous, "{code}");
        }
        assert_eq!(keep_errors(StatusCode::INTERNAL_SERVER_ERROR), Verdict::Store);
        assert_eq!(success_only(StatusCode::NOT_FOUND), Verdict::Release);
    }
}
