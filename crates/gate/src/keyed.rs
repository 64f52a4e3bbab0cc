//! Runs each request with a key once. Every repeat gets the stored response.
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
//! The stored fingerprint has two parts: a digest of the content, and the proof of the caller
//! ([`Caller`]). So the gate can distinguish a different request from a different caller.
//!
//! A caller with an opaque token has no name, and its token may change before the next try. So its
//! record belongs to the content. If the content is repeated under the same key with another token,
//! the gate detects it, and nothing runs twice. A second record belongs to the token. It detects
//! that the same token uses the key for different content.
//!
//! A visitor may log in before the next try, and an app may switch from a JWT to a cookie. So
//! callers with a name, and callers without credentials, also leave a second record in the place
//! where the record of an opaque token would be. It is the same for all callers with names, and
//! another one for visitors.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, SET_COOKIE};
use http::{HeaderMap, Method, Request, Response, StatusCode, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use tenure_client::http::{
    NOT_STORED_HEADERS, Refusal, Retry, TRAILER, Verdict, call_status, check_guest_key, fingerprint, form_field,
    has_forgery_token, leads_to_login, replayed, replayed_trailers, scope, stored_headers, stored_trailers,
    told_outcome, verdict,
};
use tenure_client::{
    Attempt, BODY_BYTES_MAX, Begun, BodySink, BootTime, Code, Decision, Error, Fingerprint, Idempotent, OnDeath,
    Replay, StoredResult, finish_if_dropped, until_answered,
};
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout, timeout_at};

use crate::caller::{Caller, GUEST, site, split_query, word};
use crate::config::{self, KeyLocation, Route, Store};
use crate::letters;
use crate::metrics::Outcome;
use crate::proxy::{Gate, Out, without_hops};
use crate::spool::{Relay, Spool, Whole};
use crate::upstream::{Failure, FromApp, Reuse, ToApp, Upstream, drain};

/// The header with the key for the application. It has another name than `Idempotency-Key`, because
/// some HTTP clients automatically resend requests with that header when a connection breaks.
pub(crate) const TENURE_KEY: HeaderName = HeaderName::from_static("tenure-key");
pub(crate) const HIDDEN_KEYS: [&str; 2] = ["idempotency-key", "x-idempotency-key"];
/// With one of these headers, an application may do something else for the same request.
const OPERATIONS: [&str; 5] =
    ["x-http-method-override", "x-http-method", "x-method-override", "soapaction", "x-amz-target"];
/// Lists the headers of the original response that were not stored.
pub(crate) const OMITTED: HeaderName = HeaderName::from_static("idempotency-omitted");
/// The time until which a repeat is safe.
pub(crate) const EXPIRES: HeaderName = HeaderName::from_static("idempotency-key-expires");
/// The checkpoint with the response of the application to a request whose outcome is unknown.
pub const ANSWER: &str = "answer";
/// The scopes of all records of a gate start with this.
pub const SCOPE_PREFIX: &str = "gate ";

/// How long the application may work on a request whose client has disconnected.
const RUN_MAX: Duration = Duration::from_secs(3_600);
/// How long a client may pause inside a body.
const BODY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a response is held back, so that it can be stored before it is sent. A slower answer is
/// streamed.
const HOLD: Duration = Duration::from_secs(1);
/// How long a client waits if the records cannot be reached.
const STORE_WAIT: Duration = Duration::from_secs(5);

/// The maximum size of a response to `check` and of a hook.
const SHORT_ANSWER_MAX: usize = 1 << 20;
/// Larger bodies are compared byte by byte, unless they are forms.
const COMPARED_BYTES_MAX: u64 = 16 << 20;
/// The total memory for comparing large bodies.
pub(crate) const READING_KIB_MAX: usize = 512 << 10;
/// The longest note of a record.
const NOTE_BYTES_MAX: usize = 256;

/// The error for all requests with a key after the records were lost.
pub(crate) const REPLACED: &str = "the stored keys were deleted or replaced while the gate was running, so earlier \
                                   requests could run again: restart the gate to continue without them";

/// A complete request with a key.
pub(crate) struct Ask {
    route: Arc<Route>,
    parts: Parts,
    body: Whole,
    /// True if the request comes from a web page with a CSRF token.
    has_forgery_token: bool,
    key: String,
    caller: Caller,
    /// The fingerprint of the content, without the caller.
    content: Fingerprint,
    records: Idempotent,
    /// Detects the same request from another kind of caller, or a different request with the same
    /// token.
    second: Option<Idempotent>,
    /// The resource and the fencing token of the request.
    pub(crate) fence: Option<(String, u64)>,
}

/// The right to run a request.
struct Run {
    attempt: Attempt,
    /// The attempt of the second record. It is never completed, because it only marks the key.
    second: Option<Attempt>,
}

impl Gate {
    /// Reads the whole request and finds its key. The inner `Err` has a request without a key.
    pub(crate) async fn read(
        &self,
        route: &Arc<Route>,
        mut parts: Parts,
        body: Incoming,
        key: Option<String>,
        fence: Option<(String, u64)>,
    ) -> Result<Result<Ask, (Parts, Whole)>, Response<Out>> {
        let body = self.body(body, route.max_body).await.map_err(Refusal::answer)?;
        let (text, reading) = self.text(route, &parts, &body).await.map_err(|error| no_room(&error).answer())?;
        let key = match (&route.key, key) {
            (_, Some(key)) => key,
            (KeyLocation::Body(pointer), None) => {
                match key_in_body(&parts, &text, pointer).map_err(|why| Refusal::malformed(why).answer())? {
                    Some(key) => key,
                    None if route.requires_key(&parts.method) => return Err(Refusal::missing(pointer).answer()),
                    None => return Ok(Err((parts, body))),
                }
            }
            (KeyLocation::Header(_), None) => return Ok(Err((parts, body))),
        };
        let (query, in_query) = split_query(parts.uri.query().unwrap_or_default(), &route.ignore_fields);
        let whole = parts.uri.clone();
        let path = whole.path();
        let counted = if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
        parts.uri = counted.parse().unwrap_or(parts.uri);
        // A provider may change everything except the id of an event between tries. It sends an
        // event to each registered URL, so the whole URL counts.
        let is_event = route.profile == config::Profile::Webhook;
        let address = if is_event { counted } else { path.to_owned() };
        let content = match is_event {
            true => fingerprint(&Request::new(()).into_parts().0, &[], &Bytes::new(), &[]),
            false => {
                let operations = OPERATIONS.map(HeaderName::from_static);
                let operations: Vec<_> =
                    operations.into_iter().filter(|name| parts.headers.contains_key(name)).collect();
                let compare = || fingerprint(&parts, &operations, &text, &route.ignore_fields);
                if reading.is_some() { block_in_place(compare) } else { compare() }
            }
        };
        let has_forgery_token = has_forgery_token(&parts.headers, &text);
        drop((text, reading));
        parts.uri = whole;
        let caller = match &route.caller {
            Some(config::Caller::Check(pointer)) => {
                let answer = self.check(route, &parts).await?;
                let (head, body) = answer.into_parts();
                let body = Limited::new(body, SHORT_ANSWER_MAX).collect().await;
                let body = body.map(http_body_util::Collected::to_bytes).unwrap_or_default();
                match serde_json::from_slice(&body).ok().and_then(|answer| in_json(answer, pointer)) {
                    Some(name) => Caller::named(&name),
                    None => {
                        let why = format!(
                            "the response {} to `check` has no `{pointer}`, which names the caller",
                            head.status
                        );
                        return Err(
                            Refusal::new(StatusCode::BAD_GATEWAY, "caller-unknown", Retry::SameKey, why).answer()
                        );
                    }
                }
            }
            _ => Caller::of(route, &parts.headers, &in_query),
        };
        // The ids of events may be short, because a single provider chooses all of them.
        if caller.name.as_deref() == Some(GUEST) && !is_event {
            check_guest_key(&key).map_err(|why| Refusal::malformed(why).answer())?;
        }
        let scope = |caller: &str| self.scope(route, &parts, caller, &address);
        let of_content = format!("content {}", hex(&content.digest[..16]));
        let remember = |whose: &str, print: Fingerprint, how_long: Duration| {
            let records = self.client.idempotent(scope(whose)).fingerprint(print);
            records.on_death(OnDeath::Retry).retention(how_long)
        };
        let (whose, second) = match &caller.name {
            // All callers of this route have names, so one record is enough.
            Some(name) if route.names_callers() => (scope(name), None),
            Some(name) => {
                let print = if name == GUEST { with_proof(&content, &caller) } else { content.clone() };
                (scope(name), Some(remember(&of_content, print, route.retention)))
            }
            None => {
                let of_token = format!("token {}", hex(&caller.proof));
                (scope(&of_content), Some(remember(&of_token, content.clone(), route.key_retention)))
            }
        };
        let note = note(&parts);
        let records = self
            .client
            .idempotent(whose)
            .fingerprint(with_proof(&content, &caller))
            .note(&note[..note.floor_char_boundary(NOTE_BYTES_MAX)]);
        // The records notice a killed gate after this time.
        let records = records.attempt_ttl(Duration::from_secs(15));
        let records = records.on_death(route.on_death());
        let records = records.retention(route.retention).key_retention(route.key_retention);
        let route = route.clone();
        Ok(Ok(Ask { route, parts, body, has_forgery_token, key, caller, content, records, second, fence }))
    }

    /// The scope of a key: service, caller, method and path. The route may add headers to the
    /// caller.
    fn scope(&self, route: &Route, parts: &Parts, caller: &str, path: &str) -> String {
        let mut caller = format!("{} {caller}", site(&parts.headers));
        for name in &route.scope_headers {
            for value in parts.headers.get_all(name) {
                caller.push_str(&format!(" {name}={}", word(&String::from_utf8_lossy(value.as_bytes()))));
            }
        }
        let scope = scope(&self.service, caller.trim_start(), parts.method.as_str(), path);
        let scope = format!("{SCOPE_PREFIX}{scope}");
        if scope.len() <= 1_024 { scope } else { format!("{SCOPE_PREFIX}sha256:{}", hex(&Sha256::digest(&scope))) }
    }

    /// Reads the body of a request with a key.
    pub(crate) async fn body(&self, mut body: Incoming, max: u64) -> Result<Whole, Refusal> {
        let too_large = |rest| {
            drain(rest);
            let why = format!(
                "a request with a key can have at most {max} bytes here: `max_body` of the gate sets this limit"
            );
            Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "request-too-large", Retry::NewKey, why)
        };
        if http_body::Body::size_hint(&body).lower() > max {
            return Err(too_large(body));
        }
        let mut all = Spool::new(&self.room);
        loop {
            let frame = timeout(BODY_PAUSE_MAX, body.frame()).await.map_err(|_| {
                let why = "the rest of the request did not arrive in time: nothing was done";
                Refusal::new(StatusCode::REQUEST_TIMEOUT, "request-unreadable", Retry::SameKey, why)
            })?;
            match frame {
                None => return Ok(all.finish()),
                Some(Ok(frame)) => {
                    let Ok(data) = frame.into_data() else { continue };
                    if all.len() + data.len() as u64 > max {
                        return Err(too_large(body));
                    }
                    if let Err(error) = all.push(&data) {
                        drain(body);
                        return Err(no_room(&error));
                    }
                }
                Some(Err(_)) => {
                    let why = "the request is incomplete: nothing was done";
                    return Err(Refusal::new(StatusCode::BAD_REQUEST, "request-unreadable", Retry::SameKey, why));
                }
            }
        }
    }

    /// Returns a body in memory for comparing it, with its share of the memory. For a very large
    /// body it returns the digest.
    async fn text(
        &self,
        route: &Route,
        parts: &Parts,
        body: &Whole,
    ) -> io::Result<(Bytes, Option<SemaphorePermit<'_>>)> {
        if let Whole::Memory(body) = body {
            return Ok((body.clone(), None));
        }
        // A form has a new boundary in each try, so its digest would differ.
        let is_form = parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"multipart/"));
        if body.len() > COMPARED_BYTES_MAX && !is_form && !matches!(route.key, KeyLocation::Body(_)) {
            let mut digest = Sha256::new();
            let mut at = 0;
            while at < body.len() {
                let piece = body.read(at)?;
                at += piece.len() as u64;
                block_in_place(|| digest.update(piece));
            }
            return Ok((digest.finalize().to_vec().into(), None));
        }
        // Parsed JSON needs several times the size of its text.
        let size = (body.len() >> 8).min(READING_KIB_MAX as u64) as u32;
        let reading = self.reading.acquire_many(size).await.expect("the semaphore is never closed");
        Ok((body.bytes()?, Some(reading)))
    }

    /// Runs a request once for its key.
    pub(crate) async fn once(self: &Arc<Self>, ask: Ask) -> Response<Out> {
        let run = match self.begin(&ask).await {
            Ok(run) => run,
            Err(answer) => return answer,
        };
        let limit = ask.route.timeout;
        let (reply, answer) = oneshot::channel();
        let gate = self.clone();
        let running = self.busy.clone();
        // This runs in its own task, so that it continues if the client disconnects.
        tokio::spawn(async move {
            let _running = running;
            gate.carry_out(ask, run, reply).await;
        });
        match timeout(limit, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Refusal::unavailable("the gate is stopping").answer(),
            Err(_) => {
                let why = "the application is still working on the request: send it again later with the same key";
                let refusal = Refusal::new(StatusCode::GATEWAY_TIMEOUT, "in-flight", Retry::SameKey, why);
                refusal.retry_after(Duration::from_secs(5)).answer()
            }
        }
    }

    /// Begins an attempt. If the request must not run, returns its response.
    async fn begin(&self, ask: &Ask) -> Result<Run, Response<Out>> {
        let known = self.known.newest();
        let mut records = ask.records.clone();
        let (mut is_accepted, mut has_waited) = (false, ask.route.wait().is_zero());
        let (first, second, key) = (records.clone(), ask.second.clone(), ask.key.clone());
        let beginning = async move {
            // Begin both at the same time, so that they share a sync of the disk.
            let second = async { if let Some(second) = &second { Some(second.begin(&key).await) } else { None } };
            tokio::join!(first.begin(&key), second)
        };
        // If the client disconnects, the attempts are given back.
        let (begun, second) = finish_if_dropped(&self.client, beginning, |beginning| async {
            let (first, second) = beginning.await;
            for begun in [Some(first), second].into_iter().flatten().flatten() {
                if let Begun::Granted(attempt) = begun {
                    let _ = until_answered(|| attempt.nothing_ran()).await;
                }
            }
        })
        .await;
        let (second, other) = match second {
            Some(Ok(Begun::Granted(second))) => (Some(second), None),
            Some(Err(error)) => (None, Some(error)),
            _ => (None, None),
        };
        let has_name = ask.caller.name.is_some();
        // A caller with a name gets its own stored response, even if another caller has sent the
        // same request.
        if let Some(error) = other
            && !(has_name && matches!(begun, Ok(Begun::Replay(_))))
        {
            if let Ok(Begun::Granted(attempt)) = begun {
                Run { attempt, second: None }.end(End::NothingRan).await;
            }
            let is_same_request = has_name && error.code() == Some(Code::Mismatch);
            return Err(self.refuse(if is_same_request { unsure(ask) } else { Refusal::of(&error) }));
        }
        // Each round learns something new. A record may disappear between two calls.
        let mut first = Some(begun);
        for _ in 0..6 {
            let begun = match first.take() {
                Some(begun) => begun,
                None => records.begin(&ask.key).await,
            };
            let error = match begun {
                Ok(Begun::Granted(attempt)) => {
                    let run = Run { attempt, second };
                    if self.known.fits(known, run.attempt.token(), BootTime::now()) {
                        return Ok(run);
                    }
                    run.end(End::NothingRan).await;
                    tracing::error!("{REPLACED}");
                    return Err(self.refuse(Refusal::unavailable(REPLACED)));
                }
                Ok(Begun::InFlight(_)) if !has_waited => {
                    // Set the wait only now. In the first call, it would also be spent if the
                    // records cannot be reached.
                    records = records.wait(ask.route.wait());
                    has_waited = true;
                    continue;
                }
                Ok(Begun::InFlight(flight)) => return Err(self.refuse(Refusal::in_flight(&flight))),
                Ok(Begun::Replay(replay)) => {
                    // A corrected request may use the key, even after a repeat of the wrong one.
                    if replay.result.replaceable {
                        forget(second.as_ref()).await;
                    }
                    if ask.route.check.is_some() && !is_accepted {
                        self.check(&ask.route, &ask.parts).await?;
                    }
                    self.metrics.count(Outcome::Replayed);
                    return Err(again(&ask.route, &replay).await);
                }
                Err(error) => error,
            };
            match error.code() {
                Some(Code::Mismatch) => {}
                Some(Code::NeedsReconcile) => match self.decide(ask, &records, &error).await {
                    true => continue,
                    false => return Err(self.refuse(self.undecided(ask, &error))),
                },
                _ => return Err(self.refuse(Refusal::of(&error))),
            }
            let stored = match records.get(&ask.key).await {
                Ok(record) => record.fingerprint.map(Fingerprint::from),
                Err(error) if error.code() == Some(Code::NotFound) => continue,
                Err(error) => return Err(self.refuse(Refusal::of(&error))),
            };
            let content = stored.as_ref().and_then(|print| print.digest.get(..32));
            if content == Some(&ask.content.digest[..]) {
                // The request is the same, but the credentials differ.
                if ask.caller.name.is_none() || ask.route.check.is_none() || is_accepted {
                    return Err(self.refuse(unsure(ask)));
                }
                self.check(&ask.route, &ask.parts).await?;
                is_accepted = true;
                records = records.fingerprint(stored.expect("the fingerprint was read above"));
            } else {
                forget(second.as_ref()).await;
                return Err(self.refuse(Refusal::of(&error)));
            }
        }
        Err(self.refuse(Refusal::unavailable("the record of the key kept changing: nothing was done")))
    }

    /// Asks the application whether it still accepts the caller. If not, `Err` has its response.
    async fn check(&self, route: &Route, parts: &Parts) -> Result<Response<FromApp>, Response<Out>> {
        let check = route.check.as_ref().expect("the caller has checked that the route has one");
        let mut request = Request::new(ToApp::from(Bytes::new()));
        *request.method_mut() = check.method.clone();
        *request.uri_mut() = check.path.parse().expect("the settings were checked");
        *request.headers_mut() = parts.headers.clone();
        // The conditions apply to the original request, not to this read.
        let of_request = ["content-length", "content-type", "content-encoding", "accept-encoding", "range"];
        let conditions = ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since", "if-range"];
        for name in of_request.into_iter().chain(conditions).chain(HIDDEN_KEYS) {
            request.headers_mut().remove(name);
        }
        match timeout(route.timeout, self.upstream.send(request, Reuse::Any)).await {
            Ok(Ok(answer)) if answer.status().is_success() => Ok(answer),
            Ok(Ok(answer)) => Err(without_hops(answer).map(Out::App)),
            Ok(Err(failure)) => Err(self.no_answer(&failure).answer()),
            Err(_) => {
                Err(Refusal::unavailable("the application did not answer the `check` request: nothing was done")
                    .answer())
            }
        }
    }

    /// Sends the request to the application and stores the outcome.
    async fn carry_out(&self, ask: Ask, run: Run, reply: oneshot::Sender<Response<Out>>) {
        let _in_turn = match self.fences.admit(&self.client, ask.fence.as_ref()).await {
            Ok(in_turn) => in_turn,
            Err(refusal) => {
                run.end(End::NothingRan).await;
                return drop(reply.send(self.refuse(refusal)));
            }
        };
        let sending = self.upstream.send(request(&ask), Reuse::Never);
        let answer = tokio::select! {
            _ = run.attempt.fenced() => return drop(reply.send(Refusal::superseded().answer())),
            answer = timeout(RUN_MAX, sending) => answer,
        };
        match answer {
            Ok(Ok(answer)) => self.store(&ask, run, without_hops(answer), reply).await,
            Ok(Err(failure @ (Failure::NotSent(_) | Failure::OtherProtocol))) => {
                run.end(End::NothingRan).await;
                drop(reply.send(self.no_answer(&failure).answer()));
            }
            Ok(Err(failure)) => {
                self.unknown(&ask, &run, &failure.to_string()).await;
                drop(reply.send(self.no_answer(&failure).answer()));
            }
            Err(_) => self.unknown(&ask, &run, "no response within an hour").await,
        }
    }

    async fn store(&self, ask: &Ask, run: Run, answer: Response<FromApp>, reply: oneshot::Sender<Response<Out>>) {
        let (mut parts, mut body) = answer.into_parts();
        let stated = told_outcome(&mut parts.headers);
        let judge = |status| stated.unwrap_or_else(|| verdict(ask.route.judge(), status, ask.has_forgery_token));
        let status = call_status(&parts.headers).unwrap_or(parts.status);
        let verdict = judge(status);
        if verdict != Verdict::Store {
            self.leave(ask, &run, verdict, stated.is_some(), status).await;
            drop(reply.send(Response::from_parts(parts, Out::App(body))));
            return;
        }
        let mut head = StoredResult {
            status: u32::from(parts.status.as_u16()),
            headers: kept_headers(&ask.route, &parts).await,
            // A corrected request may use the same key, and so may the same request after a login.
            replaceable: status.is_client_error() || leads_to_login(&parts),
            ..StoredResult::default()
        };
        parts.headers.insert(EXPIRES, http_date(ask.route.key_retention.max(ask.route.retention)));

        // A short response is stored before it is sent.
        let (mut sink, mut held, mut size) = (BodySink::default(), VecDeque::new(), 0);
        let mut trailers = HeaderMap::new();
        let mut keep = |frame: &Frame<Bytes>| {
            if let Some(data) = frame.data_ref().filter(|_| ask.route.store == Store::Answer) {
                sink.push(data);
            }
            trailers.extend(frame.trailers_ref().cloned().unwrap_or_default());
        };
        // Events must reach the client at once.
        let is_events = |kind: &HeaderValue| kind.as_bytes().starts_with(b"text/event-stream");
        let hold = if parts.headers.get(CONTENT_TYPE).is_some_and(is_events) { Duration::ZERO } else { HOLD };
        let until = Instant::now() + hold;
        let end = loop {
            match timeout_at(until, body.frame()).await {
                Err(_) => break None,
                Ok(None) => break Some(Ok(())),
                Ok(Some(Err(error))) => break Some(Err(error)),
                Ok(Some(Ok(frame))) => {
                    keep(&frame);
                    size += frame.data_ref().map_or(0, Bytes::len);
                    held.push_back(frame);
                    if size > BODY_BYTES_MAX {
                        break None;
                    }
                }
            }
        };
        let (end, relay, reply) = match end {
            Some(end) => (end, None, Some(reply)),
            None => {
                let (mut relay, rest) = Relay::new(&self.room);
                let (held, rest) = (std::mem::take(&mut held), Some(rest));
                drop(reply.send(Response::from_parts(parts.clone(), Out::Held { held, rest })));
                (relay.read(&mut body, false, keep).await, Some(relay), None)
            }
        };
        drop(body);
        // A gRPC call has its status at the end.
        let status = call_status(&trailers).unwrap_or(status);
        let verdict = judge(status);
        let mut is_fenced = false;
        if end.is_err() {
            self.unknown(ask, &run, "an incomplete answer").await;
        } else if verdict != Verdict::Store {
            parts.headers.remove(EXPIRES);
            self.leave(ask, &run, verdict, stated.is_some(), status).await;
        } else {
            self.metrics.count(Outcome::Ran);
            head.headers.extend(stored_trailers(&trailers));
            let StoredResult { body, not_retained, .. } = sink.finish();
            is_fenced = run.end(End::Result(StoredResult { body, not_retained, ..head })).await;
        }
        if let Some(relay) = relay {
            // The client sees the end of the response after it was stored.
            relay.finish(end).await;
        } else if let Some(reply) = reply {
            // Send the response even if storing it takes too long. The request has run, and after
            // an error the client would repeat it.
            let answer = match end {
                Err(error) => {
                    let why = format!("the response is incomplete, so it is unknown what was done: {error}");
                    Refusal::new(StatusCode::BAD_GATEWAY, "answer-broken", Retry::Ask, why).answer()
                }
                Ok(()) if is_fenced => Refusal::superseded().answer(),
                Ok(()) => Response::from_parts(parts, Out::Held { held, rest: None }),
            };
            drop(reply.send(answer));
        }
    }

    /// Ends an attempt whose response is not stored. `is_stated` means that the application has set
    /// the verdict in a header.
    async fn leave(&self, ask: &Ask, run: &Run, verdict: Verdict, is_stated: bool, status: StatusCode) {
        if verdict == Verdict::Ambiguous {
            return self.unknown(ask, run, status.as_str()).await;
        }
        self.metrics.count(Outcome::Released);
        // With a header, the application may have done a part of the work. If there is only a
        // status, the gate assumes that nothing was done.
        run.end(if is_stated { End::Released } else { End::NothingRan }).await;
    }

    /// Marks the outcome of a sent request as unknown.
    async fn unknown(&self, ask: &Ask, run: &Run, answer: &str) {
        self.metrics.count(Outcome::Unknown);
        let settle = to_settle(&ask.key, &self.command);
        tracing::warn!(key = ask.key, request = %note(&ask.parts), answer, %settle, "the outcome of a request is unknown");
        run.end(End::Unknown(answer.to_owned())).await;
    }

    /// Asks the hook of the route for the outcome of a request. Returns true if it is decided.
    async fn decide(&self, ask: &Ask, records: &Idempotent, error: &Error) -> bool {
        let Some(url) = &ask.route.settle else { return false };
        let attempt = error.problem().and_then(|problem| problem.number("attempt")).unwrap_or_default();
        let known = records.get(&ask.key).await.ok();
        let answered = known.as_ref().and_then(|record| record.checkpoints.iter().rfind(|point| point.name == ANSWER));
        let facts = serde_json::json!({
            "answered": answered.map(|point| &point.data),
            "key": ask.key,
            "request": note(&ask.parts),
            "query": ask.parts.uri.query(),
            "caller": ask.caller.name,
            "attempt": attempt,
        });
        let decision = match hook(url, &facts).await {
            Ok(Some(decision)) => decision,
            Ok(None) => return false,
            Err(why) => {
                tracing::warn!(url, why, "the `settle` hook has not decided about an unknown outcome");
                return false;
            }
        };
        match records.reconcile(&ask.key, attempt, decision).await {
            Ok(()) => true,
            // Another decision was faster.
            Err(error) => matches!(error.code(), Some(Code::Conflict | Code::Fenced | Code::NotFound | Code::InFlight)),
        }
    }

    fn undecided(&self, ask: &Ask, error: &Error) -> Refusal {
        let mut refusal = Refusal::of(error);
        // The request may come from anyone, so do not reveal the address of the records.
        if self.command == "tenure" {
            refusal = refusal.fact("settle", to_settle(&ask.key, &self.command));
        }
        match error.problem().and_then(|problem| problem.number("attempt")) {
            Some(attempt) => refusal.fact("attempt", attempt),
            None => refusal,
        }
    }

    /// The error for a request that the application did not answer.
    pub(crate) fn no_answer(&self, failure: &Failure) -> Refusal {
        tracing::warn!(%failure, "no response from the application");
        let refuse = |kind, retry, why: String| Refusal::new(StatusCode::BAD_GATEWAY, kind, retry, why);
        match failure {
            // The failure has the address of the application, which clients must not see.
            Failure::NotSent(_) => {
                let why = "the application cannot be reached, so it has not received this request";
                refuse("upstream-unreachable", Retry::SameKey, why.to_owned())
            }
            Failure::OtherProtocol => {
                let why = "the application uses another version of HTTP, so nothing was done. The next try will use it";
                refuse("upstream-unreachable", Retry::SameKey, why.to_owned())
            }
            Failure::NoAnswer(_) => refuse("outcome-unknown", Retry::Ask, failure.to_string()),
        }
    }
}

/// The request as the application gets it.
fn request(ask: &Ask) -> Request<ToApp> {
    let mut request = Request::new(ToApp::from(ask.body.clone()));
    *request.method_mut() = ask.parts.method.clone();
    *request.uri_mut() = ask.parts.uri.clone();
    *request.extensions_mut() = ask.parts.extensions.clone();
    let headers = request.headers_mut();
    headers.clone_from(&ask.parts.headers);
    if ask.body.len() > 0 || ask.parts.method != Method::DELETE {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(ask.body.len()));
    }
    // The stored response must not be compressed, because another client may get it later.
    headers.remove(ACCEPT_ENCODING);
    if !ask.route.pass_key {
        HIDDEN_KEYS.iter().for_each(|name| drop(headers.remove(*name)));
        headers.insert(TENURE_KEY, HeaderValue::from_str(&ask.key).expect("a key is printable"));
    }
    request
}

async fn again(route: &Route, replay: &Replay) -> Response<Out> {
    let mut answer = replayed(replay, Out::from(replay.result.body.clone()));
    let trailers = replayed_trailers(replay);
    if !trailers.is_empty() {
        let held = [Frame::data(replay.result.body.clone()), Frame::trailers(trailers)].into();
        *answer.body_mut() = Out::Held { held, rest: None };
    }
    let names = replay.result.headers.iter().map(|(name, _)| name.as_str()).filter(|name| !name.starts_with(TRAILER));
    if names.clone().any(|name| name.bytes().any(|letter| letter.is_ascii_uppercase()))
        && let Some(letters) = letters::read(names).await
    {
        answer.extensions_mut().extend(letters);
    }
    let longer = route.key_retention.saturating_sub(route.retention);
    answer.headers_mut().insert(EXPIRES, http_date(replay.kept + longer));
    answer
}

async fn kept_headers(route: &Route, answer: &http::response::Parts) -> Vec<(String, String)> {
    let headers = &answer.headers;
    let left_out = NOT_STORED_HEADERS.map(HeaderName::from_static);
    let left_out: Vec<HeaderName> =
        left_out.into_iter().filter(|name| !(route.keep_cookies && name == SET_COOKIE)).collect();
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    let is_kept = |name: &HeaderName, value: &HeaderValue| match name == SET_COOKIE {
        true => route.keep_cookies,
        false => left_out.contains(name) || (is_text(value) && route.store == Store::Answer),
    };
    let omitted = headers.iter().filter(|(name, value)| !is_kept(name, value));
    let omitted = omitted.map(|(name, _)| (OMITTED.to_string(), name.to_string()));
    if route.store == Store::Status {
        return omitted.chain([(OMITTED.to_string(), "body".to_owned())]).collect();
    }
    let letters = letters::written(answer).await;
    let kept = stored_headers(headers, &left_out).into_iter();
    kept.map(|(name, value)| (letters.get(&name).cloned().unwrap_or(name), value)).chain(omitted).collect()
}

fn no_room(error: &io::Error) -> Refusal {
    tracing::warn!(%error, "no room for the body of a request");
    Refusal::unavailable("the gate currently has no room for a request of this size: nothing was done")
}

fn with_proof(content: &Fingerprint, caller: &Caller) -> Fingerprint {
    let digest = [&content.digest[..], &caller.proof].concat();
    Fingerprint { algorithm: content.algorithm.clone(), digest }
}

/// Frees the key in the second record.
async fn forget(second: Option<&Attempt>) {
    if let Some(second) = second
        && let Err(error) = second.nothing_ran().await
    {
        tracing::debug!(%error, "a second record stays");
    }
}

fn unsure(ask: &Ask) -> Refusal {
    let how = match &ask.caller.name {
        Some(_) => "To let the application confirm the caller, set `check` in the settings of the gate",
        None => {
            "To let the application name the caller, set `check` and `caller = \"check:/FIELD\"` in the settings of the gate"
        }
    };
    let why = format!(
        "the same request was sent before with this key, but with other credentials. If that was you, its response is stored, \
         and it will not run again. {how}. If a provider signs events again for each try, use `profile = \"webhook\"`"
    );
    Refusal::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, why)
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
    // As in a header, spaces around a key do not count.
    let Some(key) = key.map(|key| key.trim().to_owned()) else { return Ok(None) };
    tenure_client::http::check_key(&key).map_err(|why| format!("`{pointer}`: {why}"))?;
    Ok(Some(key))
}

/// Finds a string or a number in a document. A number keeps all its digits, because ids may have
/// more than 64 bits.
fn in_json(mut value: &RawValue, pointer: &str) -> Option<String> {
    for name in pointer.split('/').skip(1) {
        let name = name.replace("~1", "/").replace("~0", "~");
        value = match value.get().as_bytes().first()? {
            b'{' => serde_json::from_str::<HashMap<String, &RawValue>>(value.get()).ok()?.remove(&name)?,
            b'[' => serde_json::from_str::<Vec<&RawValue>>(value.get()).ok()?.get(name.parse::<usize>().ok()?)?,
            _ => return None,
        };
    }
    match value.get().as_bytes().first()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'-' | b'0'..=b'9' => Some(value.get().to_owned()),
        _ => None,
    }
}

/// Asks a hook for the outcome of a request. It returns `None` if it does not know.
async fn hook(url: &str, facts: &serde_json::Value) -> Result<Option<Decision>, String> {
    let hook = Arc::new(Upstream::new(url)?);
    let body = Bytes::from(facts.to_string());
    let request = Request::post(hook.path()).header(http::header::HOST, hook.authority());
    let request = request.header(CONTENT_TYPE, "application/json").header(CONTENT_LENGTH, body.len());
    let request = request.body(ToApp::from(body)).map_err(|error| error.to_string())?;
    let asking = async {
        let answer = hook.send(request, Reuse::Never).await.map_err(|failure| failure.to_string())?;
        if !answer.status().is_success() {
            return Err(format!("the hook answered {}", answer.status()));
        }
        let answer = Limited::new(answer.into_body(), SHORT_ANSWER_MAX).collect().await;
        answer.map(|body| body.to_bytes()).map_err(|error| error.to_string())
    };
    let answer = timeout(STORE_WAIT, asking).await.map_err(|_| "no response in time".to_owned())??;
    let answer: serde_json::Value = serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
    match answer["decision"].as_str() {
        Some("complete") => {
            let status = answer["status"].as_u64().and_then(|status| u32::try_from(status).ok()).unwrap_or(200);
            let body = match &answer["body"] {
                serde_json::Value::String(text) => text.clone(),
                serde_json::Value::Null => String::new(),
                other => other.to_string(),
            };
            let headers = answer["headers"].as_object().into_iter().flatten();
            let headers =
                headers.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect();
            Ok(Some(Decision::Complete(StoredResult { headers, ..StoredResult::new(body).status(status) })))
        }
        Some("release") => Ok(Some(Decision::Release)),
        Some("ask") => Ok(None),
        _ => Err("`decision` must be complete, release or ask".to_owned()),
    }
}

/// How an attempt ends.
enum End {
    NothingRan,
    Released,
    /// The outcome is unknown. The text is the response of the application.
    Unknown(String),
    Result(StoredResult),
}

impl Run {
    /// Ends the attempt. Returns true if a newer attempt has replaced it. This retries until the
    /// records have stored the end, but the client waits only for a short time.
    async fn end(&self, end: End) -> bool {
        let (attempt, second) = (self.attempt.clone(), self.second.clone());
        let storing = tokio::spawn(async move {
            let frees_key = match &end {
                End::NothingRan | End::Released => true,
                End::Unknown(_) => false,
                End::Result(result) => result.replaceable,
            };
            if let Some(second) = second.filter(|_| frees_key)
                && let Err(error) = until_answered(|| second.nothing_ran()).await
            {
                tracing::debug!(%error, "a second record stays");
            }
            let stored = match end {
                End::NothingRan => until_answered(|| attempt.nothing_ran()).await,
                End::Released => until_answered(|| attempt.release()).await,
                End::Result(result) => attempt.deliver(&result, false).await,
                End::Unknown(answer) => match until_answered(|| attempt.checkpoint(ANSWER, answer.clone())).await {
                    Ok(()) => until_answered(|| attempt.abandon()).await,
                    refused => refused,
                },
            };
            if let Err(error) = &stored {
                tracing::warn!(%error, key = attempt.key(), "the end of an attempt was not stored");
            }
            stored.is_err_and(|error| error.code() == Some(Code::Fenced))
        });
        matches!(timeout(STORE_WAIT, storing).await, Ok(Ok(true)))
    }
}

/// The command that shows a request and how to settle it. `tenure` is the start of the command,
/// with the flags for the server.
fn to_settle(key: &str, tenure: &str) -> String {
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

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}
