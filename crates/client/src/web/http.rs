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
//! on to the next service. With a key that is not random, a retry must also have the [`Claim`] to a
//! stored response.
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
//! `tests/conformance/idempotency.json`.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AGE, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION, RETRY_AFTER};
use http::{Response, StatusCode, request::Parts};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use sha2::{Digest, Sha256};

use crate::once::idempotent::{Fingerprint, InFlight, Replay};
use crate::transport::error::{Code, Error};
use crate::transport::pipeline::SPLIT_BRAIN;
use crate::web::content::{FORGERY_TOKENS, add, add_content, form_decoded, parameter, parts_of};
pub use crate::web::owner::{Claim, OWNER, event_address, host_name, host_owner, is_random};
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

/// A path is treated as a login endpoint if its last segment is one of these words.
const LOGINS: [&str; 8] =
    ["login", "log_in", "log-in", "logon", "wp-login", "signin", "sign_in", "sign-in"];
/// `authenticate` is a login only below these segments and versions, unlike that of a payment.
const LOGIN_PARENTS: [&str; 9] =
    ["", "api", "auth", "user", "users", "account", "accounts", "session", "sessions"];
/// Words in the URLs of login pages. `auth` is not among them, because banks use it in the URLs
/// that continue a card payment.
const LOGIN_WORDS: [&str; 10] = [
    "login",
    "log_in",
    "log-in",
    "wp-login",
    "signin",
    "sign_in",
    "sign-in",
    "oauth",
    "oauth2",
    "openid-connect",
];

/// The printable characters that [`escape`] encodes.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The name of the fingerprint algorithm, which is the same in all client languages. Fingerprints
/// from different algorithms cannot be compared, so any change to it needs a new name.
pub const ALGORITHM: &str = "sha256-http-1";
/// The maximum length of an idempotency record's scope, in bytes.
const SCOPE_BYTES_MAX: usize = 1_024;
/// The minimum length of an anonymous caller's idempotency key.
pub const GUEST_KEY_MIN: usize = 16;
/// Faulty programs send these words if a value is missing.
const MISSING_VALUES: [&str; 3] = ["undefined", "null", "nan"];
/// An idempotency key that consists only of these words is treated as a placeholder.
const EMPTY_WORDS: [&str; 9] =
    ["none", "nil", "true", "false", "string", "object", "promise", "uuid", "guid"];
/// Names that services commonly give to unauthenticated callers.
const GUESTS: [&str; 5] = ["guest", "anonymous", "anonymoususer", "nobody", "visitor"];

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
/// Under any policy, a 409 with `Retry-After` frees the key. So does a 307 or 308 that leads to a
/// login, or that changes only the scheme or the host.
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

/// True if requests to this path are logins.
#[must_use]
pub fn is_login(path: &str) -> bool {
    let path = path.trim_end_matches('/').to_ascii_lowercase();
    let (before, last) = path.rsplit_once('/').unwrap_or_default();
    let name = last.split('.').next().unwrap_or_default();
    let gives_tokens =
        ["oauth", "oauth2", "openid-connect"].iter().any(|word| before.ends_with(word));
    let is_version =
        |segment: &str| segment.strip_prefix('v').is_some_and(|n| n.parse::<u32>().is_ok());
    let is_about_users =
        || before.split('/').all(|it| LOGIN_PARENTS.contains(&it) || is_version(it));
    LOGINS.contains(&name)
        || (name == "token" && gives_tokens)
        || (name == "authenticate" && is_about_users())
}

/// True if a response redirects to a login page, which means that nothing was done.
#[must_use]
pub fn leads_to_login(response: &http::response::Parts) -> bool {
    let target = response.headers.get(LOCATION).filter(|_| response.status.is_redirection());
    target.and_then(|target| target.to_str().ok()).is_some_and(is_login_page)
}

pub(super) fn is_login_page(location: &str) -> bool {
    let target = location.to_ascii_lowercase();
    let path = target.split('?').next().unwrap_or_default();
    path.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c))
        .any(|word| LOGIN_WORDS.contains(&word))
}

/// Removes the header [`IDEMPOTENCY_OUTCOME`] from a response, and returns its verdict.
pub fn take_outcome_header(headers: &mut HeaderMap) -> Option<Verdict> {
    match headers.remove(IDEMPOTENCY_OUTCOME)?.as_bytes() {
        b"final" => Some(Verdict::Store),
        b"retryable" => Some(Verdict::Release),
        _ => None,
    }
}

/// What is wrong with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The header appears more than once.
    #[error("a request must have only one idempotency key")]
    Repeated,
    /// The header is not text.
    #[error("the key has characters that are not printable ASCII")]
    NotAscii,
    /// The key begins with a quote, but is not a valid quoted string.
    #[error("the key has wrong quotes")]
    Quotes,
    /// The key is empty, too long or not printable.
    #[error("a key must have 1 to 255 printable ASCII characters")]
    Malformed,
    /// See [`is_placeholder`].
    #[error(
        "the key looks like a missing value, so other clients may send the same: \
         use a random one, such as a UUID"
    )]
    Placeholder,
    /// See [`check_guest_key`].
    #[error("without a login, a key needs at least 16 random characters: use a UUID")]
    Guessable,
}

/// Lets the error be the reason of a [`Rejection`].
impl From<KeyError> for String {
    fn from(error: KeyError) -> Self {
        error.to_string()
    }
}

/// Returns the key from a header, with or without quotes, or `None` if the header is missing.
///
/// # Errors
/// The header is repeated or malformed, or the key fails [`check_key`].
pub fn key_in(headers: &HeaderMap, name: &HeaderName) -> Result<Option<String>, KeyError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(KeyError::Repeated);
    }

    let text = value.to_str().map_err(|_| KeyError::NotAscii)?.trim();
    let key = if text.starts_with('"') {
        unquoted(text).ok_or(KeyError::Quotes)?
    } else {
        text.to_owned()
    };
    check_key(&key)?;
    Ok(Some(key))
}

/// Checks that an idempotency key is well-formed.
///
/// # Errors
/// The key is empty, too long or not printable, or looks like a missing value ([`is_placeholder`]).
pub fn check_key(key: &str) -> Result<(), KeyError> {
    if !(1..=255).contains(&key.len()) || !key.bytes().all(|b| (b' '..=b'~').contains(&b)) {
        return Err(KeyError::Malformed);
    }
    if is_placeholder(key) {
        return Err(KeyError::Placeholder);
    }
    Ok(())
}

/// Checks the key of an anonymous caller. All anonymous callers share one scope, so their keys must
/// be long. Only a random one gets its response again: see [`Claim`].
///
/// # Errors
/// The key is too short.
pub fn check_guest_key(key: &str) -> Result<(), KeyError> {
    if key.len() < GUEST_KEY_MIN {
        return Err(KeyError::Guessable);
    }
    Ok(())
}

/// Whether a key or a caller looks like a missing value, as faulty programs send it: `undefined`,
/// `order-null`, `[object Object]`, `$KEY`, `{{uuid}}`, a UUID of zeros.
#[must_use]
pub fn is_placeholder(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    let words: Vec<&str> = lower
        .split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let letters = words.concat();

    let is_missing_value = words.iter().any(|word| MISSING_VALUES.contains(word))
        || words.iter().all(|word| EMPTY_WORDS.contains(word));
    let repeats_one_character =
        letters.len() >= GUEST_KEY_MIN && letters.bytes().all(|b| b == letters.as_bytes()[0]);
    is_missing_value || lower.contains("[object ") || is_unexpanded(text) || repeats_one_character
}

/// Whether `text` has a variable that a shell or a template should have replaced.
fn is_unexpanded(text: &str) -> bool {
    let name = text.strip_prefix('$').unwrap_or_default();
    let is_variable =
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');

    let contains_pair = |(open, close): (&str, &str)| {
        text.split_once(open).is_some_and(|(_, rest)| rest.contains(close))
    };
    let is_enclosed = |(open, close): (char, char)| {
        text.len() > 2 && text.starts_with(open) && text.ends_with(close)
    };
    is_variable
        || [("${", "}"), ("$(", ")"), ("{{", "}}")].into_iter().any(contains_pair)
        || [('{', '}'), ('<', '>'), ('%', '%')].into_iter().any(is_enclosed)
}

/// Whether this is a name that services commonly give to all anonymous callers.
#[must_use]
pub fn is_guest(caller: &str) -> bool {
    GUESTS.contains(&caller.to_ascii_lowercase().as_str())
}

/// The scope of a key: the service, the caller, the method and the path, separated by spaces. The
/// path may be percent-encoded in any way. If the scope is too long, its digest is used.
#[must_use]
pub fn scope(service: &str, caller: &str, method: &str, path: &str) -> String {
    let path: Vec<u8> = percent_decode(path.as_bytes()).collect();
    let words = [service.as_bytes(), caller.as_bytes(), method.as_bytes(), &path];
    let scope = words.map(escape).join(" ");
    if scope.len() <= SCOPE_BYTES_MAX {
        scope
    } else {
        format!("sha256:{}", hex::encode(Sha256::digest(scope)))
    }
}

/// Percent-encodes bytes as printable text without spaces. Different inputs give different outputs.
fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// Parses an RFC 9651 quoted string. Parameters after it are not part of the key.
fn unquoted(text: &str) -> Option<String> {
    let mut key = String::new();
    let mut rest = text.strip_prefix('"')?.chars();
    loop {
        match rest.next()? {
            '"' => break,
            '\\' => match rest.next()? {
                escaped @ ('"' | '\\') => key.push(escaped),
                _ => return None,
            },
            plain => key.push(plain),
        }
    }
    let after = rest.as_str().trim_start();
    (after.is_empty() || after.starts_with(';')).then_some(key)
}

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
             each retry"
        );
        Self::new(StatusCode::BAD_REQUEST, "key-missing", Retry::NewKey, reason)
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
            Some(Code::Mismatch) => {
                let reason = "the key was first used for another request. Use a new key for a new \
                    request. If this is a retry, something in it has changed: with a new key, the \
                    work may be done twice";
                refuse(StatusCode::UNPROCESSABLE_ENTITY, "mismatch", Retry::Ask, reason)
            }
            Some(Code::InFlight) => {
                let reason = "an earlier request with this key may still be under way: retry later";
                let refusal = refuse(StatusCode::CONFLICT, "in-flight", Retry::SameKey, reason);
                refusal.retry_after(crate::once::idempotent::UNDECIDED_DELAY)
            }
            Some(Code::NeedsReconcile) => {
                let reason = "an earlier request with this key may have done its work: \
                           someone has to check this, and decide";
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
        let mut problem = serde_json::json!({
            "type": format!("{family}{}", self.kind),
            "title": self.status.canonical_reason().unwrap_or_default(),
            "status": self.status.as_u16(),
            "detail": self.reason,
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

/// The fingerprint of a request: its method, path, query and media type, the given headers, and the
/// content of the body. `without` lists fields of a JSON document or a form to ignore, as JSON
/// pointers (RFC 6901) such as `/sent_at`.
///
/// It is the SHA-256 of these parts in this order, each after its length in bytes (8 bytes, big
/// endian). Computing it takes at most [`MEMORY_PER_BODY_BYTE`] times the size of the body.
#[must_use]
pub fn fingerprint(
    parts: &Parts,
    headers: &[HeaderName],
    body: &Bytes,
    without: &[String],
) -> Fingerprint {
    let mut all = Sha256::new();
    add(&mut all, parts.method.as_str());
    add(&mut all, escape(&Vec::from_iter(percent_decode(parts.uri.path().as_bytes()))));
    add(&mut all, parts.uri.query().unwrap_or_default());
    for name in headers {
        add(&mut all, name);
        let values = parts.headers.get_all(name);
        add(&mut all, values.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b'\n'));
    }

    let media =
        parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let kind = media.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    add(&mut all, &kind);
    add_content(&mut all, media, &kind, body, without);

    Fingerprint { algorithm: ALGORITHM.to_owned(), digest: all.finalize().to_vec() }
}

/// Whether a request has a CSRF token, in its form or in a header.
#[must_use]
pub fn has_forgery_token(headers: &HeaderMap, body: &[u8]) -> bool {
    let words = ["csrf", "xsrf", "requestverificationtoken"];
    let media = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let may_be_form = !media.starts_with("application/json");
    headers.keys().any(|name| words.iter().any(|word| name.as_str().contains(word)))
        || (may_be_form
            && FORGERY_TOKENS.iter().any(|name| form_field(media, body, name).is_some()))
}

/// Decodes `%XX`. If the result is not UTF-8, returns the text unchanged.
#[must_use]
pub fn percent_decoded(text: &str) -> Cow<'_, str> {
    percent_decode(text.as_bytes()).decode_utf8().unwrap_or(Cow::Borrowed(text))
}

/// Returns the decoded value of a field of a form. The form may contain files.
#[must_use]
pub fn form_field(media: &str, body: &[u8], name: &str) -> Option<String> {
    let value = match parts_of(media, body) {
        Some(parts) => parts
            .into_iter()
            .find(|(head, _)| parameter(head, "name") == Some(name.as_bytes()))?
            .1
            .to_vec(),
        None => body.split(|byte| *byte == b'&').find_map(|field| {
            let end = field.iter().position(|byte| *byte == b'=')?;
            let is_meant = percent_decoded(std::str::from_utf8(&field[..end]).ok()?) == name;
            is_meant.then(|| form_decoded(&field[end + 1..]).into_owned())
        })?,
    };
    String::from_utf8(value).ok()
}

/// Whether a server has refused a field of this client. A new key would not help.
fn is_from_older_server(error: &Error) -> bool {
    error.reason().contains("or upgrade the server")
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::transport::error::Problem;
    use crate::web::canonical_json::canonical_json as json;

    #[test]
    fn keys_are_quoted_or_bare() {
        assert_eq!(unquoted(r#""8e03978e-40d5""#).as_deref(), Some("8e03978e-40d5"));
        assert_eq!(unquoted(r#""a\"b\\c" ; v=1"#).as_deref(), Some(r#"a"b\c"#));
        for wrong in [r#""open"#, r#""a" b"#, r#""a\n""#] {
            assert_eq!(unquoted(wrong), None, "{wrong}");
        }
    }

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

    /// The examples with which the clients of all languages are tested.
    pub(in crate::web) fn shared() -> serde_json::Value {
        serde_json::from_str(include_str!("../../../../tests/conformance/idempotency.json"))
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
    fn logins_and_defaults_are_those_of_all_languages() {
        let shared = shared();
        for example in list(&shared["logins"]) {
            assert_eq!(is_login(example["path"].as_str().unwrap()), example["login"], "{example}");
        }
        let defaults = serde_json::json!({
            "max_body_bytes": MAX_BODY,
            "wait_ms": WAIT.as_millis(),
            "retention_ms": RETENTION.as_millis(),
            "key_retention_ms": KEY_RETENTION.as_millis(),
        });
        assert_eq!(defaults, shared["defaults"]);
    }

    #[test]
    fn ignored_fields_do_not_affect_the_fingerprint() {
        let canonical =
            |text: &str| json(text.as_bytes(), &["/at".into(), "/a/b~1c".into()]).unwrap();
        let first =
            canonical(r#"{"x": 1, "a": {"y": [2, {"z": "\u0041\/"}], "b/c": 3}, "at": "now"}"#);
        assert_eq!(first, r#"{"a":{"y":[2,{"z":"A/"}]},"x":1}"#);
        let print = |body: &'static str| {
            let request =
                http::Request::post("/a").header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            fingerprint(
                &request.body(()).unwrap().into_parts().0,
                &[],
                &body.into(),
                &["/sent at".into()],
            )
        };
        assert_eq!(print("a=1&sent+at=2"), print("sent%20at=3&a=1"));
        assert_ne!(print("a=1&sent+at=2"), print("a=2"));
    }

    #[test]
    fn names_are_decoded() {
        for (text, plain) in [
            ("a%5Bb%5d", "a[b]"),
            ("b%C3%BCro", "büro"),
            ("%", "%"),
            ("%+5%zz", "%+5%zz"),
            ("%E9", "%E9"),
        ] {
            assert_eq!(percent_decoded(text), plain);
        }
        assert_eq!(form_field("", b"x&a%5Bb%5D=1%2B&a=2", "a[b]").as_deref(), Some("1+"));
    }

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
