//! Idempotency keys over HTTP (feature `http`): the rules that the layer for services
//! ([`crate::tower`]) and the proxy `tenure gate` share.
//!
//! This module reads the key of a request, computes the fingerprint of its content, decides whether
//! a response is stored, and builds the responses to refused requests. It follows the IETF draft
//! `draft-ietf-httpapi-idempotency-key-header-09`, but also accepts keys without quotes, because
//! most clients send them like this.
//!
//! # Who owns a key
//!
//! A key belongs to a service, a caller, a method and a path ([`scope`]). So two services that use
//! the same Tenure never get each other's responses, and a service can pass the key of its caller
//! on to the next service. With a key that is not random, a retry must also have the first
//! request's [`Claim`].
//!
//! # Which requests are equal
//!
//! A retry may not consist of the same bytes, so requests are compared by their content
//! ([`fingerprint`]):
//!
//! - JSON by its canonical form (RFC 8785): white space, the order of names and the spelling of
//!   numbers make no difference. One rule is stricter: a number of 2^53 or more keeps all of its
//!   digits, because services can read such ids without loss.
//! - Forms by their fields and files. CSRF tokens are ignored, because they change each time a page
//!   is loaded.
//! - Everything else byte by byte. This includes JSON without a canonical form, for example if a
//!   name appears twice.
//!
//! All clients of this repository follow these rules, and are tested with the examples in
//! `tests/clients/conformance/idempotency.json`.

mod fingerprints;
mod keys;
mod rejections;
mod statuses;

use std::time::Duration;

use http::header::{AGE, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};

use crate::once::idempotent::Replay;

pub use self::fingerprints::{fingerprint, form_field, percent_decoded};
pub use self::keys::{
    KeyError, check_guest_key, check_key, is_guest, is_placeholder, key_in, scope,
};
pub use self::rejections::{Rejection, Retry};
pub use self::statuses::{
    StatusPolicy, Verdict, call_status, keep_errors, standard, success_only, take_outcome_header,
};

pub use crate::web::hints::Hints;
pub use crate::web::owner::{Claim, OPERATIONS, OWNER, event_address, host_name, is_random};
pub use crate::web::verdict::RequestFacts;

/// The header with the key.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Set to `true` in a replayed response.
pub const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// A response header with which the service overrides the status policy: `final` stores the
/// response whatever its status, and `retryable` frees the key. The client does not receive this
/// header.
pub const IDEMPOTENCY_OUTCOME: HeaderName = HeaderName::from_static("idempotency-outcome");
/// A header of replayed responses: how many seconds ago the first request with the key arrived.
pub const IDEMPOTENCY_FIRST_SEEN: HeaderName = HeaderName::from_static("idempotency-first-seen");
/// A header of refusals that advises the client what to do; see [`Retry`].
pub const IDEMPOTENCY_RETRY: HeaderName = HeaderName::from_static("idempotency-retry");
/// The prefix of the `type` field in problem+json errors. A short name such as `mismatch` follows
/// it.
pub const PROBLEM_TYPES: &str = "urn:tenure:idempotency:";

/// Headers that are not stored with a response, because they belong to one login, time, connection
/// or trace. All others are stored: without its `content-encoding`, for example, a response cannot
/// be read.
pub const NOT_STORED_HEADERS: [&str; 17] = [
    OWNER,
    "set-cookie",
    "date",
    "content-length",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "traceparent",
    "tracestate",
    "x-request-id",
    "x-correlation-id",
];

/// The name prefix that marks a trailer among the headers of a stored response.
pub const TRAILER: &str = "trailer:";

/// The default size limit of a request with a key, in bytes.
pub const MAX_BODY: usize = 16 << 20;
/// An upper bound of the memory that a request needs while it is compared, for each byte of its
/// body. Only bodies that consist of tiny fields come near it.
pub const MEMORY_PER_BODY_BYTE: usize = 32;
/// How long a retry waits for the response to the first request by default.
pub const WAIT: Duration = Duration::from_secs(10);
/// How long a response is stored by default.
pub const RETENTION: Duration = Duration::from_secs(24 * 3_600);
/// How long a key is remembered by default.
pub const KEY_RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The name of the fingerprint algorithm, which is the same in all client languages. Fingerprints
/// from different algorithms cannot be compared, so any change to it needs a new name.
pub const ALGORITHM: &str = "sha256-http-1";
/// The minimum length of an anonymous caller's idempotency key.
pub const GUEST_KEY_MIN: usize = 16;

/// The headers that are stored with a response: all except `excluded`.
#[must_use]
pub fn stored_headers(headers: &HeaderMap, excluded: &[HeaderName]) -> Vec<(String, String)> {
    let kept = headers.iter().filter(|(name, _)| !excluded.contains(name));
    kept.filter_map(|(name, value)| {
        Some((name.to_string(), std::str::from_utf8(value.as_bytes()).ok()?.to_owned()))
    })
    .collect()
}

/// The trailers of a response, in the form in which they are stored among its headers.
#[must_use]
pub fn stored_trailers(trailers: &HeaderMap) -> Vec<(String, String)> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    trailers.iter().map(|(name, value)| (format!("{TRAILER}{name}"), text(value))).collect()
}

/// The trailers of a stored response.
#[must_use]
pub fn replayed_trailers(replay: &Replay) -> HeaderMap {
    let trailer = |(name, value): &(String, String)| {
        Some((
            HeaderName::try_from(name.strip_prefix(TRAILER)?).ok()?,
            HeaderValue::from_str(value).ok()?,
        ))
    };
    replay.result.headers.iter().filter_map(trailer).collect()
}

/// A stored response, marked as a replay.
#[must_use]
pub fn replayed<B>(replay: &Replay, body: B) -> Response<B> {
    let mut response = Response::new(body);

    // An operator may have stored the result, with any status or none.
    let status = u16::try_from(replay.result.status).ok().filter(|code| (200..600).contains(code));
    let status = status.and_then(|code| StatusCode::from_u16(code).ok());
    let default = if replay.failed { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
    *response.status_mut() = status.unwrap_or(default);

    let headers = response.headers_mut();
    for (name, value) in &replay.result.headers {
        if let (Ok(name), Ok(value)) =
            (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes()))
        {
            headers.append(name, value);
        }
    }

    // The body alone determines these, and an operator's value could contradict it.
    headers.remove(http::header::CONTENT_LENGTH);
    headers.remove(http::header::TRANSFER_ENCODING);
    headers.remove(OWNER);

    headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    headers.insert(AGE, HeaderValue::from(replay.finished.as_secs()));
    headers.insert(IDEMPOTENCY_FIRST_SEEN, HeaderValue::from(replay.first_seen.as_secs()));
    response
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use http::header::{CONTENT_TYPE, HeaderValue};

    use super::*;

    /// The examples with which the clients of all languages are tested.
    pub(in crate::web) fn shared() -> serde_json::Value {
        serde_json::from_str(include_str!(
            "../../../../../tests/clients/conformance/idempotency.json"
        ))
        .unwrap()
    }

    pub(in crate::web) fn list(value: &serde_json::Value) -> &[serde_json::Value] {
        value.as_array().unwrap()
    }

    #[test]
    fn requests_have_the_fingerprints_of_all_languages() {
        let mut digests = BTreeSet::new();
        for group in list(&shared()["fingerprints"]) {
            for request in list(&group["requests"]) {
                let text =
                    |name: &str, other: &str| request[name].as_str().unwrap_or(other).to_owned();
                let (method, uri) = (text("method", "POST"), text("target", "/orders"));
                let head = http::Request::builder().method(&*method).uri(uri);
                let head =
                    head.header(CONTENT_TYPE, text("type", "application/json")).body(()).unwrap();
                // Each character of `bytes` is one byte.
                let body = match request["bytes"].as_str() {
                    Some(bytes) => {
                        bytes.chars().map(|byte| u8::try_from(u32::from(byte)).unwrap()).collect()
                    }
                    None => text("body", "").into_bytes(),
                };
                let print = fingerprint(&head.into_parts().0, &[], &body.into(), &[]);
                let digest: String =
                    print.digest.iter().map(|byte| format!("{byte:02x}")).collect();
                assert_eq!(digest, group["digest"].as_str().unwrap(), "{}", group["description"]);
            }
            assert!(
                digests.insert(group["digest"].to_string()),
                "two groups are equal: {}",
                group["description"]
            );
        }
    }

    #[test]
    fn keys_and_scopes_follow_the_rules_of_all_languages() {
        let shared = shared();
        for example in list(&shared["keys"]) {
            let value =
                HeaderValue::from_bytes(example["header"].as_str().unwrap().as_bytes()).unwrap();
            let key = key_in(&[(IDEMPOTENCY_KEY, value)].into_iter().collect(), &IDEMPOTENCY_KEY)
                .ok()
                .flatten();
            assert_eq!(key.as_deref(), example["key"].as_str(), "{example}");
            let of_guest = key.filter(|key| check_guest_key(key).is_ok());
            assert_eq!(of_guest.is_some(), example["guest"] == true, "{example}");
        }
        for example in list(&shared["scopes"]) {
            let [service, caller, method, path, is] =
                ["service", "caller", "method", "path", "scope"]
                    .map(|name| example[name].as_str().unwrap());
            assert_eq!(scope(service, caller, method, path), is);
        }
        for example in list(&shared["callers"]) {
            let caller = example["caller"].as_str().unwrap();
            let is = if is_placeholder(caller) {
                "unknown"
            } else if is_guest(caller) {
                "guest"
            } else {
                "known"
            };
            assert_eq!(is, example["is"], "{caller}");
        }
    }

    #[test]
    fn the_defaults_are_those_of_all_languages() {
        let shared = shared();
        let defaults = serde_json::json!({
            "max_body_bytes": MAX_BODY,
            "wait_ms": WAIT.as_millis(),
            "retention_ms": RETENTION.as_millis(),
            "key_retention_ms": KEY_RETENTION.as_millis(),
        });
        assert_eq!(defaults, shared["defaults"]);
    }
}
