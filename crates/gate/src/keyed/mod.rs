//! Runs each request with an idempotency key once. Every retry gets the stored response.
//!
//! # How it works
//!
//! 1. The gate reads the whole request, because the key belongs to its content.
//! 2. It begins an attempt for the key in the records. If several clients send the key, only one of
//!    them is granted the attempt.
//! 3. The granted request goes to the application in its own task. So it continues even if the
//!    client disconnects or the wait ends.
//! 4. The response is stored and then sent. So a client that has received a response gets the same
//!    one when it repeats the request.
//!
//! # Failures
//!
//! If a request was never sent, its key is free again. Once it was sent, only the response of the
//! application shows the outcome. Without a response the outcome is unknown, and no repeat runs
//! until an operator or a hook has settled it. If the gate is killed after step 2, the request
//! counts as sent.
//!
//! # One key, several callers
//!
//! A key belongs to a service, a caller, a method and a path. So two services can use the same
//! records, and a service can forward the key that it received to another one.
//!
//! The stored fingerprint has two parts: a digest of the content, and a digest of the caller's
//! credentials ([`Caller`]). So the gate can distinguish a different request from a different
//! caller.
//!
//! A caller with an opaque token has no name, and its token may change before the retry. So its
//! record belongs to the content. If the content is repeated under the same key with another token,
//! the gate detects it, and nothing runs twice. A second record belongs to the token. It detects
//! that the same token uses the key for different content.
//!
//! A visitor may log in before the retry, and an app may switch from a JWT to a cookie. So
//! callers with a name, and callers without credentials, also write a second record, in the scope
//! that a caller with an opaque token would use. Its fingerprint is the same for all named callers,
//! and different for visitors.
//!
//! # One key, several hosts
//!
//! The host is part of each scope, but a key under another host may be a retry, as after a
//! failover. So a key has a third record, in a scope without the host, whose fingerprint is the
//! host that has used it. If a route's hosts are tenants, only its random keys have that record.

mod hook;
mod identity;
mod response;
mod running;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{HeaderName, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;
use tenure_client::http::{Claim, Rejection, RequestFacts, Retry};
use tenure_client::{
    Attempt, BeginOutcome, BodySink, Error, Fingerprint, Idempotent, OnUnknown, v1,
};
use tokio::sync::{oneshot, watch};

use crate::caller::Caller;
use crate::config::Route;
use crate::proxy::{GateState, ResponseBody};
use crate::spool::{BufferedBody, Relay};
use crate::upstream::Failure;

/// The header that passes the effect key to the application. It is not called `Idempotency-Key`,
/// because some HTTP clients automatically resend requests with that header when a connection
/// breaks.
pub(crate) const TENURE_KEY: HeaderName = HeaderName::from_static("tenure-key");
pub(crate) const HIDDEN_KEYS: [&str; 2] = ["idempotency-key", "x-idempotency-key"];
/// A replay header that lists the original response's headers that were not stored.
pub(crate) const OMITTED: HeaderName = HeaderName::from_static("idempotency-omitted");
/// A response header with the key's expiry time, until which a retry is safe.
pub(crate) const EXPIRES: HeaderName = HeaderName::from_static("idempotency-key-expires");
/// The prefix of the scope of every idempotency record that a gate writes.
pub const SCOPE_PREFIX: &str = "gate ";

/// Whether a record only marks the key of a request as used, so that lists leave it out.
/// `web/records.js` has the same rule.
#[must_use]
pub fn is_second_record(record: &v1::IdempotencyRecord) -> bool {
    record.scope.starts_with(SCOPE_PREFIX) && record.note.is_empty()
}

/// The application's status code, or why there is none, from the reason for an unknown outcome.
#[must_use]
pub fn response_status(reason: &str) -> Option<&str> {
    Some(reason.trim_start_matches("status ")).filter(|status| !status.is_empty())
}
/// How long a client is kept waiting if the server with the idempotency records cannot be reached.
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(5);

/// The maximum size of a response to a `check` request or from a `settle` hook.
const SHORT_RESPONSE_MAX: usize = 1 << 20;
/// The memory budget for fingerprinting large bodies, in KiB.
pub(crate) const READING_KIB_MAX: usize = 512 << 10;

/// The error for every request with an idempotency key after the server has lost the gate's
/// records.
pub(crate) const REPLACED: &str = "the stored keys were deleted or replaced while the gate was \
    running, so earlier requests could run again: restore a backup, or else restart the gate to \
    continue without them";

/// A complete request with a key.
pub(crate) struct KeyedRequest {
    route: Arc<Route>,
    parts: Parts,
    body: BufferedBody,
    facts: RequestFacts,
    key: String,
    caller: Caller,
    claim: Claim,
    /// See [`Route::is_secret`].
    is_secret: bool,
    /// The fingerprint of the content, without the caller.
    content: Fingerprint,
    records: Idempotent,
    /// A second idempotency record for the same key. It detects the same request with another kind
    /// of credentials, or a different request with the same opaque token.
    second: Option<Idempotent>,
    /// The record that binds the key to its host.
    host: Option<Idempotent>,
    /// The resource and the fencing token of the request.
    pub(crate) fence: Option<(String, u64)>,
}

/// The idempotency attempts that were granted for a running request.
struct Run {
    attempt: Attempt,
    marks: Marks,
    /// The marks that another request has begun, each with a retention that covers this one.
    shared: Vec<Idempotent>,
    /// Keeps the gate running until the end of the attempts is stored.
    draining: watch::Receiver<bool>,
}

/// Makes records only mark a key. They stand for no work, so an interrupted one is exempt from
/// reports, as a webhook's event is.
fn as_mark(records: Idempotent) -> Idempotent {
    records.on_unknown(OnUnknown::Retry).webhook(true)
}

/// The attempts on [`KeyedRequest::second`] and [`KeyedRequest::host`]. Those records only mark the
/// key as used.
#[derive(Clone, Default)]
struct Marks {
    second: Option<Attempt>,
    host: Option<Attempt>,
}

/// The result of beginning an attempt on one record.
type BeginResult = Result<BeginOutcome, Error>;

/// How the application's response reaches the client.
enum Delivery {
    /// Nothing has been sent yet. `frames` has the body.
    Held { reply: oneshot::Sender<Response<ResponseBody>>, frames: VecDeque<Frame<Bytes>> },
    /// The head has been sent, and the body is on its way.
    Streaming(Relay),
}

/// A response body that the gate has read, but whose end the client has not seen yet.
struct ReceivedBody {
    /// The copy of the body for the idempotency record.
    copy: BodySink,
    trailers: HeaderMap,
    /// An error if the body broke off.
    completion: Result<(), hyper::Error>,
    delivery: Delivery,
}

impl GateState {
    /// The error for a request that got no response from the application. `if_unknown` is the
    /// advice if the application may have done the work.
    pub(crate) fn upstream_refusal(&self, failure: &Failure, if_unknown: Retry) -> Rejection {
        tracing::warn!(%failure, "no response from the application");
        let refuse = |kind, retry, reason: String| {
            Rejection::new(StatusCode::BAD_GATEWAY, kind, retry, reason)
        };
        match failure {
            // Do not include the failure's text: it contains the application's address, which
            // clients must not see.
            Failure::NotSent(_) => {
                let reason =
                    "the application cannot be reached, so it has not received this request";
                refuse("upstream-unreachable", Retry::SameKey, reason.to_owned())
            }
            Failure::OtherProtocol => {
                let reason = "the application uses another version of HTTP, so nothing was done. \
                    The next try will use it";
                refuse("upstream-unreachable", Retry::SameKey, reason.to_owned())
            }
            Failure::NoResponse(_) => refuse("outcome-unknown", if_unknown, failure.to_string()),
        }
    }
}

/// Combines the digests of the content and the credentials. Only the first 32 bytes are part of the
/// effect key, so the proof usually comes last: a retry may have a renewed token. But if callers
/// have no names and may choose the same key, only the proof separates them.
fn with_proof(content: &Fingerprint, caller: &Caller, key: &str) -> Fingerprint {
    let mut parts = [&content.digest[..], &caller.proof];
    if caller.name.is_none() && !alternates_often(key) {
        parts.reverse();
    }
    Fingerprint { algorithm: content.algorithm.clone(), digest: parts.concat() }
}

/// Whether a key resembles a UUID rather than `subscription-2026-12`: it is long, and within its
/// words, digits and letters of either case alternate often. It decides the order of a fingerprint,
/// so it can never change.
fn alternates_often(key: &str) -> bool {
    let class = |byte: u8| (byte.is_ascii_digit(), byte.is_ascii_uppercase());
    let alternates = |pair: &&[u8]| {
        pair.iter().all(u8::is_ascii_alphanumeric) && class(pair[0]) != class(pair[1])
    };
    key.len() >= 16 && key.as_bytes().windows(2).filter(alternates).count() >= 4
}

fn note(parts: &Parts) -> String {
    format!("{} {}", parts.method, parts.uri.path())
}

fn http_date(from_now: Duration) -> HeaderValue {
    let date = httpdate::fmt_http_date(SystemTime::now() + from_now);
    HeaderValue::from_str(&date).expect("a date is printable")
}
