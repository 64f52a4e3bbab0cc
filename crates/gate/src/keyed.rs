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
//! The host is part of each scope, because two hosts behind one gate may use the same key. A random
//! key under another host can only be a retry. So such a key has a third record, in a scope without
//! the host, whose fingerprint is the host that has used it.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, SET_COOKIE,
};
use http::{HeaderMap, Method, Request, Response, StatusCode, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use tenure_client::http::{
    Claim, MEMORY_PER_BODY_BYTE, NOT_STORED_HEADERS, Rejection, RequestFacts, Retry, TRAILER,
    Verdict, call_status, check_guest_key, event_address, fingerprint, form_field, is_random,
    leads_to_login, replayed, replayed_trailers, scope, stored_headers, stored_trailers,
    take_outcome_header,
};
use tenure_client::{
    Attempt, BODY_BYTES_MAX, BeginOutcome, BodySink, Code, Decision, Error, Fingerprint,
    Idempotent, OnUnknown, Problem, Replay, ResultKind, Settlement, StoredResult, UnknownOutcome,
    finish_if_dropped, retry_until_response, v1,
};
use tokio::sync::{SemaphorePermit, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout, timeout_at};

use crate::caller::{Caller, GUEST, escape_word, site, split_query};
use crate::config::{self, KeyLocation, Route, Store};
use crate::header_case;
use crate::metrics::Outcome;
use crate::owner;
use crate::proxy::{GateState, ResponseBody, without_hops};
use crate::spool::{BufferedBody, OnDisconnect, Relay, Spool};
use crate::upstream::{Failure, Reuse, Upstream, UpstreamRequestBody, UpstreamResponseBody, drain};

/// The header that passes the effect key to the application. It is not called `Idempotency-Key`,
/// because some HTTP clients automatically resend requests with that header when a connection
/// breaks.
pub(crate) const TENURE_KEY: HeaderName = HeaderName::from_static("tenure-key");
pub(crate) const HIDDEN_KEYS: [&str; 2] = ["idempotency-key", "x-idempotency-key"];
/// Headers that select the operation, so that requests with the same method, path and body may have
/// different effects.
const OPERATIONS: [&str; 5] =
    ["x-http-method-override", "x-http-method", "x-method-override", "soapaction", "x-amz-target"];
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

/// How long the application may work on a request whose client has disconnected.
const RUN_MAX: Duration = Duration::from_secs(3_600);
/// How long a client may pause while sending a request body.
const BODY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a response is held back, so that it can be stored before it is sent. A slower response
/// is streamed.
const HOLD: Duration = Duration::from_secs(1);
/// How long a client is kept waiting if the server with the idempotency records cannot be reached.
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(5);

/// The maximum size of a response to a `check` request or from a `settle` hook.
const SHORT_RESPONSE_MAX: usize = 1 << 20;
/// The size limit for comparing bodies by content. Larger bodies are compared byte by byte, unless
/// they are forms.
const COMPARED_BYTES_MAX: u64 = 16 << 20;
/// The memory budget for fingerprinting large bodies, in KiB.
pub(crate) const READING_KIB_MAX: usize = 512 << 10;
/// The most fields of a body that is larger than [`COMPARED_BYTES_MAX`], and must still be parsed.
const FIELDS_MAX: usize = 1_000_000;
/// The maximum length of an idempotency record's note, in bytes.
const NOTE_BYTES_MAX: usize = 256;
/// How often one request tries to begin an attempt.
const BEGIN_TRIES: usize = 6;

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
    /// The fingerprint of the content, without the caller.
    content: Fingerprint,
    records: Idempotent,
    /// A second idempotency record for the same key. It detects the same request with another kind
    /// of credentials, or a different request with the same opaque token.
    second: Option<Idempotent>,
    /// The record that binds a random key to its host.
    host: Option<Idempotent>,
    /// The resource and the fencing token of the request.
    pub(crate) fence: Option<(String, u64)>,
}

/// The idempotency attempts that were granted for a running request.
struct Run {
    attempt: Attempt,
    marks: Marks,
    /// The second record with a longer retention, if an earlier request has finished it.
    shared: Option<Idempotent>,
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
    /// Reads the whole request, and determines its idempotency key, its caller and its records.
    /// `header_key` is the key from the headers, if they have one.
    ///
    /// A request that turns out to have no key is handed back as `Ok(Err(..))`, to be forwarded.
    /// `Err` is the response that refuses the request.
    pub(crate) async fn read(
        &self,
        route: &Arc<Route>,
        mut parts: Parts,
        body: Incoming,
        header_key: Option<String>,
        fence: Option<(String, u64)>,
    ) -> Result<Result<KeyedRequest, (Parts, BufferedBody)>, Response<ResponseBody>> {
        let body = self.body(body, route.max_body).await.map_err(Rejection::into_response)?;
        let (text, memory_permit) = self
            .load_for_fingerprint(route, &parts, &body)
            .await
            .map_err(|error| spool_full(&error).into_response())?;
        check_field_count(&parts, &text).map_err(Rejection::into_response)?;

        // Unless a header had the key, the body may have it.
        let key = match (&route.key, header_key) {
            (_, Some(key)) => key,
            (KeyLocation::Body(pointer), None) => {
                match key_in_body(&parts, &text, pointer)
                    .map_err(|reason| Rejection::malformed(reason).into_response())?
                {
                    Some(key) => key,
                    None if route.requires_key(&parts.method) => {
                        return Err(Rejection::missing(pointer).into_response());
                    }
                    None => return Ok(Err((parts, body))),
                }
            }
            (KeyLocation::Header(_), None) => return Ok(Err((parts, body))),
        };

        // The fingerprint sees the URL without credentials and ignored parameters.
        let (query, query_credentials) =
            split_query(parts.uri.query().unwrap_or_default(), &route.ignore_fields);
        let original_uri = parts.uri.clone();
        let path = original_uri.path();
        let compared_uri =
            if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
        parts.uri = compared_uri.parse().unwrap_or(parts.uri);

        // A webhook provider may change everything except the event id between attempts. It sends
        // an event to each registered URL, so the whole URL is part of the scope.
        let is_event = route.profile == config::Profile::Webhook;
        let address = if is_event { event_address(path, &query) } else { path.to_owned() };
        let old_address = (is_event && !query.is_empty()).then_some(compared_uri);
        let content = if is_event {
            // All events get the fingerprint of an empty request, so that only their keys count.
            fingerprint(&Request::new(()).into_parts().0, &[], &Bytes::new(), &[])
        } else if memory_permit.is_some() {
            // The body is large, so this takes a while.
            block_in_place(|| content_fingerprint(route, &parts, &text))
        } else {
            content_fingerprint(route, &parts, &text)
        };
        parts.uri = original_uri;
        let facts = RequestFacts::of(&parts, &text);
        drop((text, memory_permit));

        let caller = match &route.caller {
            Some(config::CallerSource::Check(pointer)) => {
                self.caller_from_check(route, &parts, pointer).await?
            }
            _ => Caller::of(route, &parts.headers, &query_credentials),
        };

        // All guests share their keys, so these must be long. Event ids may be short,
        // because a single provider chooses all of them.
        if caller.name.as_deref() == Some(GUEST) && !is_event {
            check_guest_key(&key).map_err(|reason| Rejection::malformed(reason).into_response())?;
        }

        // Release 0.1.0 gave some requests another scope. They keep it while it has their record.
        let mut chosen = self.records_for(route, &parts, &address, &caller, &content, &key);
        let mut caller = caller;
        let old_caller = caller.in_old_records(route);
        if old_caller.is_some() || old_address.is_some() {
            let old_caller = old_caller.unwrap_or_else(|| caller.clone());
            let old_address = old_address.as_ref().unwrap_or(&address);
            let old = self.records_for(route, &parts, old_address, &old_caller, &content, &key);
            match Box::pin(old.0.get(&key)).await {
                Ok(_) => (chosen, caller) = (old, old_caller),
                Err(error) if error.code() == Some(Code::NotFound) => {}
                Err(error) => return Err(self.refuse(Rejection::of(&error))),
            }
        }
        let (records, second) = chosen;

        // A provider sends an event to each registered URL, whatever its id looks like.
        let is_random = is_random(&key);
        let host = (is_random && !is_event).then(|| self.host_record(route, &parts));
        let claim = owner::claim(route, &caller, &parts.headers, is_random);
        let records = records.note(owner::add_to_note(&claim, &note(&parts), NOTE_BYTES_MAX));
        Ok(Ok(KeyedRequest {
            route: route.clone(),
            parts,
            body,
            facts,
            key,
            caller,
            claim,
            content,
            records,
            second,
            host,
            fence,
        }))
    }

    /// Asks the application who the caller is. Its JSON response has the name at `pointer`.
    async fn caller_from_check(
        &self,
        route: &Route,
        parts: &Parts,
        pointer: &str,
    ) -> Result<Caller, Response<ResponseBody>> {
        let response = Box::pin(self.check(route, parts)).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, SHORT_RESPONSE_MAX).collect().await;
        let body = body.map(http_body_util::Collected::to_bytes).unwrap_or_default();

        let json = serde_json::from_slice(&body).ok();
        let Some(name) = json.and_then(|json| in_json(json, pointer)) else {
            let reason = format!(
                "the response {} to `check` has no `{pointer}`, which names the caller",
                head.status
            );
            let refusal =
                Rejection::new(StatusCode::BAD_GATEWAY, "caller-unknown", Retry::SameKey, reason);
            return Err(refusal.into_response());
        };
        Ok(Caller::named(&name))
    }

    /// Chooses the idempotency records of a request. The main record stores the response. The
    /// second one only marks the key as used, to detect a repeat that would get another main
    /// record.
    ///
    /// Each record is in the scope of an owner: the caller's name, the caller's opaque token, or
    /// the request's content. `address` is the request's path, with the query for a webhook.
    fn records_for(
        &self,
        route: &Route,
        parts: &Parts,
        address: &str,
        caller: &Caller,
        content: &Fingerprint,
        key: &str,
    ) -> (Idempotent, Option<Idempotent>) {
        let site = site(&parts.headers);
        let scope = |owner: &str| self.scope(route, parts, format!("{site} {owner}"), address);
        let content_owner = format!("content {}", hex::encode(&content.digest[..16]));
        let second_record = |owner: &str, fingerprint: Fingerprint, retention: Duration| {
            let records = self.client.idempotent(scope(owner)).fingerprint(fingerprint);
            as_mark(records).retention(retention)
        };

        let (main_scope, second) = match caller.stored_name().as_deref() {
            // This route identifies every caller by a stable name, so one record is enough.
            Some(name) if caller.is_from_setting && route.names_callers() => (scope(name), None),
            // The retry may come with an opaque token, so mark the record that it would use. All
            // named callers may share that mark, but a guest's differs from theirs.
            Some(name) => {
                let fingerprint =
                    if name == GUEST { with_proof(content, caller, key) } else { content.clone() };
                (scope(name), Some(second_record(&content_owner, fingerprint, route.retention)))
            }
            // An opaque token may change before the retry, so the content owns the main record. The
            // second one detects that this token reuses the key for other content.
            None => {
                let token_owner = format!("token {}", hex::encode(caller.proof));
                let second = second_record(&token_owner, content.clone(), route.key_retention);
                (scope(&content_owner), Some(second))
            }
        };

        let records = self
            .client
            .idempotent(main_scope)
            .fingerprint(with_proof(content, caller, key))
            .on_unknown(route.on_unknown())
            .webhook(route.profile == config::Profile::Webhook)
            .has_settle(route.settle.is_some())
            .retention(route.retention)
            .key_retention(route.key_retention);
        (records, second)
    }

    /// The record that refuses a key under any other host than that of this request.
    fn host_record(&self, route: &Route, parts: &Parts) -> Idempotent {
        let scope = self.scope(route, parts, "any-host".to_owned(), parts.uri.path());
        let records =
            self.client.idempotent(scope).fingerprint(Fingerprint::of(site(&parts.headers)));
        as_mark(records).retention(route.key_retention.max(route.retention))
    }

    /// The scope of a key: service, caller, method and path. The route may add headers to the
    /// caller.
    fn scope(&self, route: &Route, parts: &Parts, mut caller: String, path: &str) -> String {
        for name in &route.scope_headers {
            for value in parts.headers.get_all(name) {
                caller.push_str(&format!(
                    " {name}={}",
                    escape_word(&String::from_utf8_lossy(value.as_bytes()))
                ));
            }
        }
        let scope = scope(&self.service, caller.trim_start(), parts.method.as_str(), path);
        let scope = format!("{SCOPE_PREFIX}{scope}");
        if scope.len() <= 1_024 {
            scope
        } else {
            format!("{SCOPE_PREFIX}sha256:{}", hex::encode(Sha256::digest(&scope)))
        }
    }

    /// Reads a whole request body of at most `max` bytes. The rest of a refused body is drained, so
    /// that the client can finish sending and see the response.
    pub(crate) async fn body(
        &self,
        mut body: Incoming,
        max: u64,
    ) -> Result<BufferedBody, Rejection> {
        let too_large = |rest| {
            drain(rest);
            let reason = format!(
                "a request with a key can have at most {max} bytes here: `max_body` of the gate \
                 sets this limit"
            );
            Rejection::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "request-too-large",
                Retry::NewKey,
                reason,
            )
        };
        if http_body::Body::size_hint(&body).lower() > max {
            return Err(too_large(body));
        }

        let unreadable = |status, reason: &'static str| {
            Rejection::new(status, "request-unreadable", Retry::SameKey, reason)
        };
        let mut spool = Spool::new(&self.spool_dir);
        loop {
            let frame = match timeout(BODY_PAUSE_MAX, body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(None) => return Ok(spool.finish()),
                Ok(Some(Err(_))) => {
                    let reason = "the request is incomplete: nothing was done";
                    return Err(unreadable(StatusCode::BAD_REQUEST, reason));
                }
                Err(_) => {
                    let reason = "the rest of the request did not arrive in time: nothing was done";
                    return Err(unreadable(StatusCode::REQUEST_TIMEOUT, reason));
                }
            };

            let Ok(data) = frame.into_data() else { continue };
            if spool.len() + data.len() as u64 > max {
                return Err(too_large(body));
            }
            if let Err(error) = spool.push(&data) {
                drain(body);
                return Err(spool_full(&error));
            }
        }
    }

    /// Loads a body into memory for fingerprinting, and returns it with a permit for that memory.
    /// For a very large body, returns its digest instead.
    async fn load_for_fingerprint(
        &self,
        route: &Route,
        parts: &Parts,
        body: &BufferedBody,
    ) -> io::Result<(Bytes, Option<SemaphorePermit<'_>>)> {
        if let BufferedBody::Memory(body) = body {
            return Ok((body.clone(), None));
        }

        // A digest is not enough if the key is in the body, or for a multipart form, which has a
        // new boundary in each retry.
        let must_be_parsed = is_multipart(parts) || matches!(route.key, KeyLocation::Body(_));
        if body.len() > COMPARED_BYTES_MAX && !must_be_parsed {
            let mut digest = Sha256::new();
            let mut at = 0;
            while at < body.len() {
                let piece = body.read(at)?;
                at += piece.len() as u64;
                block_in_place(|| digest.update(piece));
            }
            return Ok((digest.finalize().to_vec().into(), None));
        }

        // A body that takes the whole budget is alone, and `check_field_count` bounds its need.
        let needed_kib = body.len() * MEMORY_PER_BODY_BYTE as u64 / 1024;
        let kib = needed_kib.min(READING_KIB_MAX as u64) as u32;
        let permit = self.reading.acquire_many(kib).await.expect("the semaphore is never closed");
        Ok((body.bytes()?, Some(permit)))
    }

    /// Runs a request once for its key.
    pub(crate) async fn once(self: &Arc<Self>, keyed: KeyedRequest) -> Response<ResponseBody> {
        let run = match self.begin(&keyed).await {
            Ok(run) => run,
            Err(response) => return response,
        };
        let limit = keyed.route.timeout;
        let (reply, response) = oneshot::channel();
        let gate = self.clone();
        let running = self.busy.clone();
        // This runs in its own task, so that it continues if the client disconnects.
        tokio::spawn(async move {
            let _running = running;
            gate.execute(keyed, run, reply).await;
        });
        match timeout(limit, response).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Rejection::unavailable("the gate is stopping").into_response(),
            Err(_) => {
                let reason = "the application is still working on the request: send it again later \
                    with the same key";
                let refusal = Rejection::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    "in-flight",
                    Retry::SameKey,
                    reason,
                );
                refusal.retry_after(Duration::from_secs(5)).into_response()
            }
        }
    }

    /// Begins an attempt on the key's main record, and on the records that detect a repeat with
    /// other credentials or under another host. If the request must not run, `Err` has the stored
    /// response or a refusal.
    async fn begin(&self, keyed: &KeyedRequest) -> Result<Run, Response<ResponseBody>> {
        let newest_token = self.tokens.newest();
        let draining = self.draining.subscribe();
        let (outcome, second_outcome, host_outcome) = self.begin_all(keyed, &draining).await;

        let second_age = match &second_outcome {
            Some(Ok(BeginOutcome::Replay(replay))) => Some(replay.finished),
            _ => None,
        };
        let (second, second_error) = mark_or_objection(second_outcome);
        let (host, host_error) = mark_or_objection(host_outcome);
        let marks = Marks { second, host };

        // An objection refuses the request. But a named caller gets its own stored response, even
        // if another caller has sent the same request with the same key.
        let has_name = keyed.caller.name.is_some();
        let is_replay = matches!(outcome, Ok(BeginOutcome::Replay(_)));
        let is_mismatch = |error: &Error| error.code() == Some(Code::Mismatch);
        let refusal = match (second_error, host_error) {
            (_, Some(error)) if !is_replay && is_mismatch(&error) => Some(other_host()),
            // A named caller's second record is found by content, so only the credentials can
            // differ.
            (Some(error), _) if has_name && !is_replay && is_mismatch(&error) => {
                Some(caller_unsure(keyed))
            }
            (Some(error), _) if !(has_name && is_replay) => Some(Rejection::of(&error)),
            (_, Some(error)) if !is_replay => Some(Rejection::of(&error)),
            _ => None,
        };
        if let Some(refusal) = refusal {
            if let Ok(BeginOutcome::Granted(attempt)) = outcome {
                Run { attempt, marks, shared: None, draining }.end(AttemptEnd::NothingRan).await;
            } else {
                marks.release().await;
            }
            return Err(self.refuse(refusal));
        }

        self.resolve_begin(keyed, newest_token, draining, outcome, marks, second_age).await
    }

    /// Turns the `outcome` of beginning the key's main record into a run, or else into the client's
    /// response (`Err`). It begins again if the obstacle can be removed: by waiting for a running
    /// attempt, by settling an unknown outcome, or by checking the caller's new credentials.
    ///
    /// `newest_token` is the newest token that the gate had seen before `outcome`. `second_age`
    /// is the time since an earlier request finished the second record.
    async fn resolve_begin(
        &self,
        keyed: &KeyedRequest,
        newest_token: u64,
        draining: watch::Receiver<bool>,
        outcome: BeginResult,
        marks: Marks,
        second_age: Option<Duration>,
    ) -> Result<Run, Response<ResponseBody>> {
        let mut records = keyed.records.clone();
        let mut first_outcome = Some(outcome);
        let mut has_passed_check = false;
        let mut has_waited = keyed.route.wait().is_zero();
        for _ in 0..BEGIN_TRIES {
            let outcome = match first_outcome.take() {
                Some(outcome) => outcome,
                None => Box::pin(records.begin(&keyed.key)).await,
            };
            match outcome {
                Ok(BeginOutcome::Granted(attempt)) => {
                    let must_run =
                        self.settle_after_restore(keyed, &records, &attempt, &marks).await?;
                    if !must_run {
                        // The hook has stored a result, which the next round replays.
                        continue;
                    }

                    // Named callers share the second record, so it must last as long as the newest
                    // of their responses.
                    let shared = keyed.second.clone().zip(second_age);
                    let shared =
                        shared.map(|(records, age)| records.retention(age + keyed.route.retention));
                    let run = Run { attempt, marks, shared, draining };

                    // A token that has not grown shows that the records were lost or rolled back.
                    let are_records_intact = self.tokens.observe(newest_token, run.attempt.token());
                    if are_records_intact {
                        return Ok(run);
                    }
                    run.end(AttemptEnd::NothingRan).await;
                    tracing::error!("{REPLACED}");
                    return Err(self.refuse(Rejection::unavailable(REPLACED)));
                }

                // Wait only after the key is known to be in flight. If the first call waited, an
                // outage would delay the error by the whole wait.
                Ok(BeginOutcome::InFlight(_)) if !has_waited => {
                    records = records.wait(keyed.route.wait());
                    has_waited = true;
                }
                Ok(BeginOutcome::InFlight(flight)) => {
                    return Err(self.refuse(Rejection::in_flight(&flight)));
                }

                Ok(BeginOutcome::Replay(replay)) => {
                    let (freed, kept) = marks.split(replay.result.replaceable);
                    tokio::join!(freed.release(), kept.finish());
                    let claimed = owner::check(&keyed.claim, &replay.note, &keyed.key);
                    claimed.map_err(|refusal| self.refuse(refusal))?;

                    // The application may have revoked the caller's access since the first request.
                    if keyed.route.check.is_some() && !has_passed_check {
                        Box::pin(self.check(&keyed.route, &keyed.parts)).await?;
                    }
                    self.metrics.count(Outcome::Replayed);
                    return Err(Box::pin(replay_response(&keyed.route, &replay)).await);
                }

                // An earlier attempt has an unknown outcome, which the route's hook may settle.
                Err(error) if error.code() == Some(Code::NeedsReconcile) => {
                    let is_settled = Box::pin(self.run_settle_hook(keyed, &records, &error)).await;
                    let refusal = match is_settled {
                        Some(true) => continue,
                        Some(false) => self.unknown_outcome(keyed, &error),
                        // The hook has failed, so a later retry may still get a decision.
                        None => self.unknown_outcome(keyed, &error).until_settled(),
                    };
                    return Err(self.refuse(refusal));
                }

                // The key was used with other content, or with other credentials.
                Err(error) if error.code() == Some(Code::Mismatch) => {
                    let Some(stored) = self.stored_fingerprint(&records, &keyed.key).await? else {
                        // The record has just disappeared, so the key is free.
                        continue;
                    };

                    // A fingerprint has the digests of the content and the credentials, in either
                    // order.
                    let content = &keyed.content.digest;
                    let is_same_content =
                        stored.digest.starts_with(content) || stored.digest.ends_with(content);
                    if !is_same_content {
                        marks.release().await;
                        return Err(self.refuse(Rejection::of(&error)));
                    }

                    // A named caller may use its record if the application accepts the new
                    // credentials.
                    if keyed.caller.name.is_none()
                        || keyed.route.check.is_none()
                        || has_passed_check
                    {
                        return Err(self.refuse(caller_unsure(keyed)));
                    }
                    Box::pin(self.check(&keyed.route, &keyed.parts)).await?;
                    has_passed_check = true;
                    records = records.fingerprint(stored);
                }
                Err(error) => return Err(self.refuse(Rejection::of(&error))),
            }
        }

        let reason = "the record of the key kept changing: nothing was done";
        Err(self.refuse(Rejection::unavailable(reason)))
    }

    /// Begins the main record, the second one and that of the host concurrently, so that they share
    /// one disk sync.
    async fn begin_all(
        &self,
        keyed: &KeyedRequest,
        draining: &watch::Receiver<bool>,
    ) -> (BeginResult, Option<BeginResult>, Option<BeginResult>) {
        let main = keyed.records.clone();
        let (second, host) = (keyed.second.clone(), keyed.host.clone());
        let key = keyed.key.clone();
        let beginning = async move {
            let begin = async |mark: &Option<Idempotent>| Some(mark.as_ref()?.begin(&key).await);
            tokio::join!(main.begin(&key), begin(&second), begin(&host))
        };

        // If the client disconnects, undo the attempts. The gate keeps running until that is done.
        let running = draining.clone();
        finish_if_dropped(&self.client, beginning, |beginning| async move {
            let _running = running;
            let (main, second, host) = beginning.await;
            for outcome in [Some(main), second, host] {
                if let Some(Ok(BeginOutcome::Granted(attempt))) = outcome {
                    let _ = retry_until_response(|| attempt.nothing_ran()).await;
                }
            }
        })
        .await
    }

    /// A restore may have lost the record of a request that has run, so the route's `settle` hook
    /// is asked first. Returns true if the request must run, and false if the key now has a result.
    async fn settle_after_restore(
        &self,
        keyed: &KeyedRequest,
        records: &Idempotent,
        attempt: &Attempt,
        marks: &Marks,
    ) -> Result<bool, Response<ResponseBody>> {
        let Some(url) = &keyed.route.settle else { return Ok(true) };
        if attempt.since_restore().is_none() {
            return Ok(true);
        }

        // The application will not see this request if the hook completes it, so it must accept the
        // caller first.
        let mut denial = None;
        let denial_slot = &mut denial;
        let ask = |unknown| async move {
            if keyed.route.check.is_some() {
                *denial_slot = self.check(&keyed.route, &keyed.parts).await.err();
            }
            if denial_slot.is_some() {
                return Ok(None);
            }
            ask_hook(url, keyed, UnknownOutcome { reason: String::new(), ..unknown }).await
        };

        match Box::pin(records.settle_grant(attempt.clone(), ask)).await {
            Ok(granted) => Ok(granted.is_some()),
            Err(error) => {
                marks.release().await;
                Err(denial.unwrap_or_else(|| self.refuse(Rejection::of(&error))))
            }
        }
    }

    /// The fingerprint in the record of a key, or `None` if the record has disappeared.
    async fn stored_fingerprint(
        &self,
        records: &Idempotent,
        key: &str,
    ) -> Result<Option<Fingerprint>, Response<ResponseBody>> {
        let stored = match Box::pin(records.get(key)).await {
            Ok(record) => record.fingerprint.map(Fingerprint::from),
            Err(error) if error.code() == Some(Code::NotFound) => return Ok(None),
            Err(error) => return Err(self.refuse(Rejection::of(&error))),
        };

        // The record's file is lost, so this may be the same request with other credentials.
        if stored.is_none() {
            let reason = "a request with this key has run, but its details are lost: read what \
                it has changed";
            let refusal =
                Rejection::new(StatusCode::CONFLICT, "result-not-retained", Retry::Ask, reason);
            return Err(self.refuse(refusal));
        }
        Ok(stored)
    }

    /// Asks the application whether it still accepts the caller. If not, `Err` contains the
    /// application's response.
    async fn check(
        &self,
        route: &Route,
        parts: &Parts,
    ) -> Result<Response<UpstreamResponseBody>, Response<ResponseBody>> {
        let check = route.check.as_ref().expect("the caller has checked that the route has one");
        let mut request = Request::new(UpstreamRequestBody::from(Bytes::new()));
        *request.method_mut() = check.method.clone();
        *request.uri_mut() = check.path.parse().expect("the settings were checked");
        *request.headers_mut() = parts.headers.clone();

        // These headers apply to the original request, not to the `check` request.
        let of_request =
            ["content-length", "content-type", "content-encoding", "accept-encoding", "range"];
        let conditions =
            ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since", "if-range"];
        for name in of_request.into_iter().chain(conditions).chain(HIDDEN_KEYS) {
            request.headers_mut().remove(name);
        }

        match timeout(route.timeout, self.upstream.send(request, Reuse::Any)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(response),
            Ok(Ok(response)) => Err(without_hops(response).map(ResponseBody::App)),
            Ok(Err(failure)) => {
                Err(self.upstream_refusal(&failure, Retry::SameKey).into_response())
            }
            Err(_) => Err(Rejection::unavailable(
                "the application did not respond to the `check` request: nothing was done",
            )
            .into_response()),
        }
    }

    /// Sends the request to the application and stores the outcome.
    async fn execute(
        &self,
        keyed: KeyedRequest,
        run: Run,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) {
        // Until the request is sent, a refusal frees its key.
        let _fence_guard = match self.fences.admit(&self.client, keyed.fence.as_ref()).await {
            Ok(guard) => guard,
            Err(refusal) => {
                run.end(AttemptEnd::NothingRan).await;
                let _ = reply.send(self.refuse(refusal));
                return;
            }
        };
        if *run.draining.borrow() {
            run.end(AttemptEnd::NothingRan).await;
            let refusal = Rejection::unavailable("the gate is stopping: nothing was done");
            let _ = reply.send(self.refuse(refusal));
            return;
        }

        let sending = self.upstream.send(request(&keyed, &run.attempt), Reuse::Never);
        let response = tokio::select! {
            _ = run.attempt.superseded() => {
                let _ = reply.send(Rejection::superseded().into_response());
                return;
            }
            response = timeout(RUN_MAX, sending) => response,
        };

        match response {
            Ok(Ok(response)) => self.store(&keyed, run, without_hops(response), reply).await,
            Ok(Err(failure)) => {
                // The key is only free again if the application cannot have seen the request.
                if matches!(failure, Failure::NotSent(_) | Failure::OtherProtocol) {
                    run.end(AttemptEnd::NothingRan).await;
                } else {
                    self.unknown(&keyed, &run, &failure.to_string()).await;
                }
                let refusal = self.upstream_refusal(&failure, keyed.route.retry_if_unknown());
                let _ = reply.send(refusal.into_response());
            }
            Err(_) => self.unknown(&keyed, &run, "no response within an hour").await,
        }
    }

    /// Ends the attempt according to the application's response, and passes that response on. If it
    /// is to be stored, the client sees its end only afterwards, so that a retry gets the same one.
    async fn store(
        &self,
        keyed: &KeyedRequest,
        run: Run,
        response: Response<UpstreamResponseBody>,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) {
        // The application may state whether to store its response. Otherwise the status decides.
        let route = &keyed.route;
        let (mut head, body) = response.into_parts();
        let stated_verdict = take_outcome_header(&mut head.headers);
        let is_stated = stated_verdict.is_some();
        let facts = keyed.facts.clone().running_as(&run.attempt);
        let verdict_for = |status, headers: &HeaderMap, body: &[u8]| {
            let policy = route.status_policy();
            stated_verdict.unwrap_or_else(|| facts.verdict(policy, status, headers, body))
        };

        // A response that is not to be stored passes straight through.
        let head_status = call_status(&head.headers).unwrap_or(head.status);
        let head_verdict = verdict_for(head_status, &head.headers, b"");
        if head_verdict != Verdict::Store {
            self.end_without_storing(keyed, &run, head_verdict, is_stated, head_status).await;
            drop(reply.send(Response::from_parts(head, ResponseBody::App(body))));
            return;
        }

        let stored_head = head_to_store(route, &head, head_status).await;
        head.headers.insert(EXPIRES, http_date(route.key_retention.max(route.retention)));
        let ReceivedBody { copy, trailers, completion, delivery } =
            self.receive_body(&head, body, reply).await;

        // End the attempt. The verdict may change with the body, and gRPC has its status in the
        // trailers.
        let mut result = complete_result(stored_head, copy, &trailers);
        let final_status = call_status(&trailers).unwrap_or(head_status);
        let final_verdict = verdict_for(final_status, &head.headers, &result.body);
        let mut is_superseded = false;
        if completion.is_err() {
            self.unknown(keyed, &run, "an incomplete response").await;
        } else if final_verdict != Verdict::Store {
            head.headers.remove(EXPIRES);
            self.end_without_storing(keyed, &run, final_verdict, is_stated, final_status).await;
        } else {
            self.metrics.count(Outcome::Executed);
            if route.store == Store::Status {
                (result.body, result.not_retained) = Default::default();
            }
            is_superseded = run.end(AttemptEnd::Result(result)).await;
        }

        // Now the client gets the rest, even if storing has timed out. The request has run, and
        // after an error the client would repeat it.
        match delivery {
            Delivery::Streaming(relay) => relay.finish(completion).await,
            Delivery::Held { reply, frames } => {
                let _ = reply.send(match completion {
                    Err(error) => broken_response(route, &error).into_response(),
                    Ok(()) if is_superseded => Rejection::superseded().into_response(),
                    Ok(()) => Response::from_parts(
                        head,
                        ResponseBody::Buffered { buffered: frames, rest: None },
                    ),
                });
            }
        }
    }

    /// Reads the application's response body to its end, and keeps a copy for the record. A short
    /// response is held back. A slow or large one is streamed to the client through `reply`, except
    /// for its end.
    async fn receive_body(
        &self,
        head: &http::response::Parts,
        mut body: UpstreamResponseBody,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) -> ReceivedBody {
        let mut copy = BodySink::default();
        let mut trailers = HeaderMap::new();
        let mut copy_frame = |frame: &Frame<Bytes>| {
            if let Some(data) = frame.data_ref() {
                copy.push(data);
            }
            trailers.extend(frame.trailers_ref().cloned().unwrap_or_default());
        };

        let mut frames = VecDeque::new();
        let early_completion =
            hold_body(&head.headers, &mut body, &mut frames, &mut copy_frame).await;
        if let Some(completion) = early_completion {
            let delivery = Delivery::Held { reply, frames };
            return ReceivedBody { copy, trailers, completion, delivery };
        }

        // Send what has arrived, and relay the rest. The record needs it even if the client leaves.
        let (mut relay, rest) = Relay::new(&self.spool_dir);
        let streamed = ResponseBody::Buffered { buffered: frames, rest: Some(rest) };
        let _ = reply.send(Response::from_parts(head.clone(), streamed));
        let completion = relay.read(&mut body, OnDisconnect::KeepReading, copy_frame).await;
        ReceivedBody { copy, trailers, completion, delivery: Delivery::Streaming(relay) }
    }

    /// Ends an attempt whose response is not stored. `is_stated` means that the application has set
    /// the verdict in a header.
    async fn end_without_storing(
        &self,
        keyed: &KeyedRequest,
        run: &Run,
        verdict: Verdict,
        is_stated: bool,
        status: StatusCode,
    ) {
        if verdict == Verdict::Ambiguous {
            return self.unknown(keyed, run, &format!("status {}", status.as_u16())).await;
        }
        self.metrics.count(Outcome::Released);
        // If the application released the key with a header, it may have done part of the work. If
        // only the status released it, assume that nothing was done.
        run.end(if is_stated { AttemptEnd::Released } else { AttemptEnd::NothingRan }).await;
    }

    /// Marks the outcome of a sent request as unknown.
    async fn unknown(&self, keyed: &KeyedRequest, run: &Run, response: &str) {
        self.metrics.count(Outcome::Unknown);
        let settle = settle_command(&keyed.key, &self.command);
        let effect_key = run.attempt.effect_key();
        tracing::warn!(
            key = keyed.key,
            effect_key,
            request = %note(&keyed.parts),
            response,
            %settle,
            "the outcome of a request is unknown"
        );
        run.end(AttemptEnd::Unknown(response.to_owned())).await;
    }

    /// Asks the route's `settle` hook for a request's outcome. Returns whether the outcome is now
    /// decided, or `None` if the hook has failed.
    async fn run_settle_hook(
        &self,
        keyed: &KeyedRequest,
        records: &Idempotent,
        error: &Error,
    ) -> Option<bool> {
        let Some(url) = &keyed.route.settle else { return Some(false) };
        records.try_settle(&keyed.key, error, |unknown| ask_hook(url, keyed, unknown)).await
    }

    fn unknown_outcome(&self, keyed: &KeyedRequest, error: &Error) -> Rejection {
        let mut refusal = Rejection::of(error);
        // The client is untrusted, so suggest the settle command only if it does not reveal the
        // Tenure server's address.
        if self.command == "tenure" {
            refusal = refusal.fact("settle", settle_command(&keyed.key, &self.command));
        }
        match error.problem().and_then(|problem| problem.number("attempt")) {
            Some(attempt) => refusal.fact("attempt", attempt),
            None => refusal,
        }
    }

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

/// The fingerprint of a request's content, including the headers that name its operation.
fn content_fingerprint(route: &Route, parts: &Parts, text: &Bytes) -> Fingerprint {
    let operations = OPERATIONS.map(HeaderName::from_static);
    let operations: Vec<_> =
        operations.into_iter().filter(|name| parts.headers.contains_key(name)).collect();
    fingerprint(parts, &operations, text, &route.ignore_fields)
}

/// Reads a response body into `held`, and calls `each` with each frame. Returns how the body has
/// ended, or `None` if it is too slow or too large to be held back.
async fn hold_body(
    headers: &HeaderMap,
    body: &mut UpstreamResponseBody,
    held: &mut VecDeque<Frame<Bytes>>,
    mut each: impl FnMut(&Frame<Bytes>),
) -> Option<Result<(), hyper::Error>> {
    // Event streams must reach the client without buffering.
    let is_event_stream = headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    let deadline = Instant::now() + if is_event_stream { Duration::ZERO } else { HOLD };

    let mut size = 0;
    while size <= BODY_BYTES_MAX {
        let frame = match timeout_at(deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Some(Err(error)),
            Ok(None) => return Some(Ok(())),
            Err(_) => return None,
        };
        each(&frame);
        size += frame.data_ref().map_or(0, Bytes::len);
        held.push_back(frame);
    }
    None
}

async fn ask_hook(url: &str, keyed: &KeyedRequest, unknown: UnknownOutcome) -> Settlement {
    let facts = serde_json::json!({
        "response_status": response_status(&unknown.reason),
        "key": keyed.key,
        "effect_key": unknown.effect_key,
        "request": note(&keyed.parts),
        "query": keyed.parts.uri.query(),
        "caller": keyed.caller.name,
        "attempt": unknown.attempt,
        "age_ms": unknown.age.as_millis(),
    });
    let decision = hook(url, &facts).await.map_err(|reason| format!("{url}: {reason}"))?;
    Ok(decision)
}

/// Builds the request to forward to the application.
fn request(keyed: &KeyedRequest, attempt: &Attempt) -> Request<UpstreamRequestBody> {
    let mut request = Request::new(UpstreamRequestBody::from(keyed.body.clone()));
    *request.method_mut() = keyed.parts.method.clone();
    *request.uri_mut() = keyed.parts.uri.clone();
    *request.extensions_mut() = keyed.parts.extensions.clone();
    let headers = request.headers_mut();
    headers.clone_from(&keyed.parts.headers);
    if keyed.body.len() > 0 || keyed.parts.method != Method::DELETE {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(keyed.body.len()));
    }
    // The stored response must not be compressed, because another client may get it later.
    headers.remove(ACCEPT_ENCODING);
    if !keyed.route.pass_key {
        HIDDEN_KEYS.iter().for_each(|name| drop(headers.remove(*name)));
    }
    headers.insert(
        TENURE_KEY,
        HeaderValue::from_str(attempt.effect_key()).expect("an effect key is hexadecimal"),
    );
    request
}

/// Builds the response to a retry from the stored result.
async fn replay_response(route: &Route, replay: &Replay) -> Response<ResponseBody> {
    let mut response = replayed(replay, ResponseBody::from(replay.result.body.clone()));
    let trailers = replayed_trailers(replay);
    if !trailers.is_empty() {
        let held = [Frame::data(replay.result.body.clone()), Frame::trailers(trailers)].into();
        *response.body_mut() = ResponseBody::Buffered { buffered: held, rest: None };
    }

    // Restore the original case of the header names.
    let names = replay
        .result
        .headers
        .iter()
        .map(|(name, _)| name.as_str())
        .filter(|name| !name.starts_with(TRAILER));
    if names.clone().any(|name| name.bytes().any(|letter| letter.is_ascii_uppercase()))
        && let Some(casing) = header_case::extensions_for(names).await
    {
        response.extensions_mut().extend(casing);
    }

    // The key may be remembered for longer than its response.
    let longer = route.key_retention.saturating_sub(route.retention);
    response.headers_mut().insert(EXPIRES, http_date(replay.retention_remaining + longer));
    response
}

/// The result to store for a response, still without its body. For a gRPC call, `status` is the
/// HTTP equivalent of the call's status.
async fn head_to_store(
    route: &Route,
    head: &http::response::Parts,
    status: StatusCode,
) -> StoredResult {
    StoredResult {
        status: u32::from(head.status.as_u16()),
        headers: headers_to_store(route, head).await,
        // After a client error or a redirect to the login page, a corrected or authenticated
        // request may reuse the idempotency key.
        replaceable: status.is_client_error() || leads_to_login(head),
        ..StoredResult::default()
    }
}

/// Adds the body and the trailers to the result of [`head_to_store`].
fn complete_result(mut head: StoredResult, copy: BodySink, trailers: &HeaderMap) -> StoredResult {
    head.headers.extend(stored_trailers(trailers));
    let StoredResult { body, not_retained, .. } = copy.finish();
    StoredResult { body, not_retained, ..head }
}

fn broken_response(route: &Route, error: &hyper::Error) -> Rejection {
    let reason = format!("the response is incomplete, so it is unknown what was done: {error}");
    Rejection::new(StatusCode::BAD_GATEWAY, "response-broken", route.retry_if_unknown(), reason)
}

/// The headers for the record of a response, in their original case. For each part that a replay
/// will lack, such as a cookie or the body, an `OMITTED` header with its name is added.
async fn headers_to_store(
    route: &Route,
    response: &http::response::Parts,
) -> Vec<(String, String)> {
    let headers = &response.headers;
    let excluded = NOT_STORED_HEADERS.map(HeaderName::from_static);
    let excluded: Vec<HeaderName> =
        excluded.into_iter().filter(|name| !(route.keep_cookies && name == SET_COOKIE)).collect();

    // Headers that are never stored are not reported as omitted, except for cookies.
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    let is_omitted = |name: &HeaderName, value: &HeaderValue| {
        if name == SET_COOKIE {
            return !route.keep_cookies;
        }
        let is_stored = is_text(value) && route.store == Store::Response;
        !is_stored && !excluded.contains(name)
    };
    let omitted = headers.iter().filter(|(name, value)| is_omitted(name, value));
    let omitted = omitted.map(|(name, _)| (OMITTED.to_string(), name.to_string()));
    if route.store == Store::Status {
        return omitted.chain([(OMITTED.to_string(), "body".to_owned())]).collect();
    }

    let casing = header_case::original_names(response).await;
    let kept = stored_headers(headers, &excluded).into_iter();
    kept.map(|(name, value)| (casing.get(&name).cloned().unwrap_or(name), value))
        .chain(omitted)
        .collect()
}

/// Refuses a very large body whose fields would not fit into the memory for fingerprinting.
fn check_field_count(parts: &Parts, text: &[u8]) -> Result<(), Rejection> {
    if text.len() as u64 <= COMPARED_BYTES_MAX {
        return Ok(());
    }

    let fields = block_in_place(|| {
        if is_multipart(parts) {
            text.array_windows().filter(|window| **window == *b"\r\n--").count()
        } else {
            text.iter().filter(|byte| matches!(byte, b',' | b'&')).count()
        }
    });
    if fields <= FIELDS_MAX {
        return Ok(());
    }

    let reason = format!(
        "a request of more than 16 MiB with a key can have at most {FIELDS_MAX} fields: send it in \
         parts"
    );
    Err(Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, "request-too-large", Retry::NewKey, reason))
}

fn is_multipart(parts: &Parts) -> bool {
    parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"multipart/"))
}

fn spool_full(error: &io::Error) -> Rejection {
    tracing::warn!(%error, "no space for the body of a request");
    Rejection::unavailable(
        "the gate currently has no space for a request of this size: nothing was done",
    )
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
/// so it can never change. [`is_random`] is the better test.
fn alternates_often(key: &str) -> bool {
    let class = |byte: u8| (byte.is_ascii_digit(), byte.is_ascii_uppercase());
    let alternates = |pair: &&[u8]| {
        pair.iter().all(u8::is_ascii_alphanumeric) && class(pair[0]) != class(pair[1])
    };
    key.len() >= 16 && key.as_bytes().windows(2).filter(alternates).count() >= 4
}

/// A record that marks a key is granted to this request, was finished by an earlier one, or
/// objects. It does not matter if its result is gone.
fn mark_or_objection(outcome: Option<BeginResult>) -> (Option<Attempt>, Option<Error>) {
    match outcome {
        Some(Ok(BeginOutcome::Granted(attempt))) => (Some(attempt), None),
        Some(Err(error)) if error.code() != Some(Code::ResultNotRetained) => (None, Some(error)),
        _ => (None, None),
    }
}

impl Marks {
    /// The marks that a stored result frees, and those that it finishes. A corrected request must
    /// be able to use the key of a `replaceable` rejection, but not under another host: a conflict
    /// may have come after an effect.
    fn split(self, is_replaceable: bool) -> (Self, Self) {
        if is_replaceable {
            (Self { second: self.second, host: None }, Self { second: None, host: self.host })
        } else {
            (Self::default(), self)
        }
    }

    /// Undoes the attempts, which frees the key in their records.
    async fn release(&self) {
        let release = async |mark: &Option<Attempt>| {
            if let Some(mark) = mark
                && let Err(error) = mark.nothing_ran().await
            {
                tracing::debug!(%error, "a second record stays");
            }
        };
        tokio::join!(release(&self.second), release(&self.host));
    }

    /// Completes the attempts, because only finished records leave the server's memory.
    async fn finish(&self) {
        let finish = async |mark: &Option<Attempt>| {
            if let Some(mark) = mark
                && let Err(error) = mark.complete(&StoredResult::default()).await
            {
                tracing::debug!(%error, "a second record stays unfinished");
            }
        };
        tokio::join!(finish(&self.second), finish(&self.host));
    }
}

fn other_host() -> Rejection {
    let reason = "this key was first used under another host name, so the request does not run \
        again: send the retry there. For a new request, use a new key";
    Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason)
}

fn caller_unsure(keyed: &KeyedRequest) -> Rejection {
    let how = match &keyed.caller.name {
        Some(_) => {
            "To let the application confirm the caller, set `check` in the settings of the gate"
        }
        None => {
            "To let the application name the caller, set `check` and `caller = \"check:/FIELD\"` \
             in the settings of the gate"
        }
    };
    let reason = format!(
        "the same request was sent before with this key, but with other credentials. If that was \
         you, its response is stored, and it will not run again. {how}. If a provider signs events \
         again for each try, use `profile = \"webhook\"`"
    );
    Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason)
}

/// Finds the key in a JSON document or in a form.
fn key_in_body(parts: &Parts, body: &[u8], pointer: &str) -> Result<Option<String>, String> {
    let key = match serde_json::from_slice::<&RawValue>(body) {
        Ok(document) => in_json(document, pointer),
        Err(_) => {
            let media = parts.headers.get(CONTENT_TYPE).and_then(|media| media.to_str().ok());
            form_field(media.unwrap_or_default(), body, &pointer[1..])
        }
    };
    // As in a header, spaces around a key are ignored.
    let Some(key) = key.map(|key| key.trim().to_owned()) else { return Ok(None) };
    tenure_client::http::check_key(&key).map_err(|reason| format!("`{pointer}`: {reason}"))?;
    Ok(Some(key))
}

/// Finds a string or a number in a document. A number keeps all its digits, because ids may have
/// more than 64 bits.
fn in_json(mut value: &RawValue, pointer: &str) -> Option<String> {
    for name in pointer.split('/').skip(1) {
        let name = name.replace("~1", "/").replace("~0", "~");
        value = match value.get().as_bytes().first()? {
            b'{' => serde_json::from_str::<HashMap<String, &RawValue>>(value.get())
                .ok()?
                .remove(&name)?,
            b'[' => serde_json::from_str::<Vec<&RawValue>>(value.get())
                .ok()?
                .get(name.parse::<usize>().ok()?)?,
            _ => return None,
        };
    }
    match value.get().as_bytes().first()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'-' | b'0'..=b'9' => Some(value.get().to_owned()),
        _ => None,
    }
}

/// Asks a `settle` hook for the outcome of a request. Returns `None` if the hook cannot decide.
async fn hook(url: &str, facts: &serde_json::Value) -> Result<Option<Decision>, String> {
    let hook = Arc::new(Upstream::new(url)?);
    let body = Bytes::from(facts.to_string());
    let request = Request::post(hook.path())
        .header(http::header::HOST, hook.authority())
        .header(CONTENT_TYPE, "application/json")
        .header(CONTENT_LENGTH, body.len())
        .body(UpstreamRequestBody::from(body))
        .map_err(|error| error.to_string())?;

    let asking = async {
        let response =
            hook.send(request, Reuse::Never).await.map_err(|failure| failure.to_string())?;
        if !response.status().is_success() {
            return Err(format!("the hook responded with {}", response.status()));
        }
        let response = Limited::new(response.into_body(), SHORT_RESPONSE_MAX).collect().await;
        response.map(|body| body.to_bytes()).map_err(|error| error.to_string())
    };
    let response =
        timeout(STORE_WAIT, asking).await.map_err(|_| "no response in time".to_owned())??;

    let response: serde_json::Value =
        serde_json::from_slice(&response).map_err(|error| error.to_string())?;
    match response["decision"].as_str() {
        Some("complete") => Ok(Some(Decision::Complete(result_from_hook(&response)?))),
        Some("release") => Ok(Some(Decision::Release)),
        Some("ask") => Ok(None),
        _ => {
            let reason = "`decision` must be complete, release (free the key, so that the \
                request runs again) or ask";
            Err(reason.to_owned())
        }
    }
}

/// The response that a `settle` hook wants stored for a request that has run.
fn result_from_hook(response: &serde_json::Value) -> Result<StoredResult, String> {
    let status = if response["status"].is_null() { Some(200) } else { response["status"].as_u64() };
    let Some(status @ 200..600) = status else {
        return Err("`status` must be a number from 200 to 599".to_owned());
    };

    let body = match &response["body"] {
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Null => String::new(),
        other => other.to_string(),
    };
    let headers = response["headers"].as_object().into_iter().flatten();
    let headers = headers
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
        .collect();

    // After a client error, a corrected request may use the key again.
    let replaceable = (400..500).contains(&status);
    Ok(StoredResult { headers, replaceable, ..StoredResult::new(body).status(status as u32) })
}

/// How an attempt ends.
enum AttemptEnd {
    NothingRan,
    Released,
    /// The outcome is unknown. The string is the reason.
    Unknown(String),
    Result(StoredResult),
}

impl Run {
    /// Ends the attempt. Returns true if a newer attempt has replaced it. This retries until the
    /// Tenure server has stored the outcome, but the client waits only briefly.
    ///
    /// The records that only mark the key as used are freed or finished along with it.
    async fn end(&self, end: AttemptEnd) -> bool {
        let attempt = self.attempt.clone();
        let marks = self.marks.clone();
        let shared = self.shared.clone();
        let running = self.draining.clone();

        let storing = tokio::spawn(async move {
            // A gate that is stopping waits until this is dropped.
            let _running = running;

            // If the key becomes free, free its marks first, so that they refuse no retry.
            let frees_key = match &end {
                AttemptEnd::NothingRan | AttemptEnd::Released => true,
                AttemptEnd::Unknown(_) => false,
                AttemptEnd::Result(result) => result.replaceable,
            };
            let (freed, kept) = match &end {
                AttemptEnd::NothingRan | AttemptEnd::Released => (marks, Marks::default()),
                AttemptEnd::Unknown(_) | AttemptEnd::Result(_) => marks.split(frees_key),
            };
            for mark in [&freed.second, &freed.host].into_iter().flatten() {
                if let Err(error) = retry_until_response(|| mark.nothing_ran()).await {
                    tracing::debug!(%error, "a second record stays");
                }
            }

            let stored = match end {
                AttemptEnd::NothingRan => retry_until_response(|| attempt.nothing_ran()).await,
                AttemptEnd::Released => retry_until_response(|| attempt.release()).await,
                AttemptEnd::Result(result) => {
                    // Concurrently, so that they share one disk sync.
                    let delivery = attempt.deliver(&result, ResultKind::Success);
                    let (stored, ()) = tokio::join!(delivery, kept.finish());
                    stored
                }
                AttemptEnd::Unknown(reason) => {
                    retry_until_response(|| attempt.abandon(&reason)).await
                }
            };

            // Beginning a shared second record again extends its retention.
            if let Some(shared) = shared.filter(|_| !frees_key)
                && let Err(error) = Box::pin(shared.begin(attempt.key())).await
            {
                tracing::debug!(%error, "a second record keeps its retention");
            }

            if let Err(error) = &stored {
                tracing::warn!(%error, key = attempt.key(), "the end of an attempt was not stored");
            }
            stored.is_err_and(|error| error.problem().is_some_and(Problem::is_superseded))
        });

        matches!(timeout(STORE_WAIT, storing).await, Ok(Ok(true)))
    }
}

/// The command that shows a request and how to settle it. `tenure` is the start of the command,
/// with the flags for the server.
fn settle_command(key: &str, tenure: &str) -> String {
    // The client chose the key. A key like `--yes` must not become a flag.
    let end = if key.starts_with('-') { " --" } else { "" };
    format!("{tenure} gate list{end} '{}'", key.replace('\'', "'\\''"))
}

fn note(parts: &Parts) -> String {
    format!("{} {}", parts.method, parts.uri.path())
}

fn http_date(from_now: Duration) -> HeaderValue {
    let date = httpdate::fmt_http_date(SystemTime::now() + from_now);
    HeaderValue::from_str(&date).expect("a date is printable")
}
