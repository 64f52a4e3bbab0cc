//! Idempotency keys for HTTP services: a layer for axum and for every other tower service (feature
//! `tower`).
//!
//! A request with an `Idempotency-Key` runs once, in all processes that use the same Tenure.
//! Retries get the stored response with `Idempotent-Replayed: true`. The service runs to its end
//! even if the client disconnects. Streams reach the client as they are produced. The rules and the
//! defaults are those of `tenure gate`. Exempt a login with [`IdempotencyLayer::ignore_key`].
//!
//! The layer refuses some requests with problem+json and a stable `type`:
//!
//! - 400: a POST or PATCH has no key.
//! - 409 with `Retry-After`: the first request with the key is still running after the wait.
//! - 409 without it: the process died during the first request, or responded with 5xx, so the work
//!   may be done. A person has to decide (`tenure once reconcile`). With [`OnUnknown::Retry`], the
//!   request runs again instead. The extension [`Attempt`] has an [effect
//!   key](Attempt::effect_key), with which other systems can detect the repeat.
//! - 409 `caller-unsure`: the key is not random, and its first request may be another customer's.
//! - 413: the body is too large.
//! - 422: the key was first used for another request.
//! - 503: Tenure is unavailable, and nothing ran.
//!
//! A key belongs to a service, a caller, a method and a path ([`crate::http::scope`]). A nested
//! router of axum removes the beginning of the path, so add the layer to the outer router. The
//! layer needs the [name of the service](IdempotencyLayer::service).
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! # async fn charge(_: &str) -> String { String::new() }
//! use axum::{Extension, Router, routing::post};
//! use tenure_client::{Attempt, Client, tower::IdempotencyLayer};
//! use tokio::signal::unix::{SignalKind, signal};
//!
//! async fn create_order(Extension(attempt): Extension<Attempt>) -> String {
//!     // With this as its idempotency key, the payment provider detects a second attempt.
//!     charge(attempt.effect_key()).await
//! }
//!
//! let client = Client::connect(["127.0.0.1:2379"]).await?;
//! let keys = IdempotencyLayer::new(&client, |request| {
//!     request.headers.get("x-user")?.to_str().ok().map(str::to_owned)
//! })
//! .service("shop");
//! let app = Router::new().route("/orders", post(create_order)).layer(keys);
//!
//! // On SIGTERM, finish the running requests.
//! let mut sigterm = signal(SignalKind::terminate())?;
//! let server = axum::serve(tokio::net::TcpListener::bind("127.0.0.1:8000").await?, app);
//! server.with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?;
//! # Ok(()) }
//! ```
//!
//! # The order of layers
//!
//! From the outside in: CORS and compression, authentication, this layer, and then **every layer
//! that commits a transaction**. In axum, the last `.layer` is the outermost:
//!
//! ```text
//! router.layer(transactions).layer(keys).layer(authentication).layer(compression).layer(cors)
//! ```
//!
//! In this order, a commit that fails is never stored as a success. If the transaction is outside,
//! this layer only notices that a success was dropped unread and replaced, and then records the
//! outcome as unknown. It cannot see a rollback that happens because the client disconnected, nor a
//! failed commit in a layer that keeps the body or that wraps the compression or the whole router.
//! A retry would then get a success for work that does not exist. If an outer layer replaces
//! successful responses on purpose, set `Idempotency-Outcome: final` in them.
//!
//! Compression inside this layer is switched off for requests with a key, because a retry may not
//! accept the encoding. With CORS inside, replays and refusals get the headers that this process
//! has last seen for their origin and path, usually in the preflight request. For pages to read
//! `Idempotency-Retry` and `Retry-After`, list them in the exposed headers of the CORS layer.

mod cors;
mod response;

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT_ENCODING, HeaderName};
use http::{Method, Request, Response, StatusCode, request::Parts};
use http_body::Body;
use http_body_util::{BodyExt as _, Full};
use tenure_wire::tenure::v1::OnUnknown;
use tokio::sync::oneshot;
use tower_layer::Layer;
use tower_service::Service;
use tracing::Instrument as _;

use self::cors::{CorsCache, CorsEntry};
pub use self::response::ResponseBody;
use self::response::{BoxBody, Recorder, boxed};
use crate::once::idempotent::{
    Attempt, BeginOutcome, BoxError, Idempotent, Replay, Settlement, UnknownOutcome,
};
use crate::once::scope::Scope;
use crate::transport::client::Client;
use crate::transport::declare::setters;
use crate::transport::error::Code;
use crate::web::http::{
    Claim, Hints, KEY_RETENTION, MAX_BODY, NOT_STORED_HEADERS, RETENTION, Rejection, RequestFacts,
    Retry, WAIT, check_guest_key, check_key, event_address, fingerprint, is_guest, is_placeholder,
    is_random, key_in, replayed, replayed_trailers, scope,
};
pub use crate::web::http::{
    IDEMPOTENCY_FIRST_SEEN, IDEMPOTENCY_KEY, IDEMPOTENCY_OUTCOME, IDEMPOTENT_REPLAYED,
    PROBLEM_TYPES, StatusPolicy, Verdict, keep_errors, standard, success_only,
};

/// How long to keep reading and discarding the body of a refused request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

const SERVICE_MISSING: &str = "the idempotency layer needs `.service(NAME)` or TENURE_SERVICE. If this \
    service has run before, use the name under which its keys are stored: the first word of their \
    scope in `tenure once list`. Otherwise choose a name that never changes";
/// What the log advises if a response is withheld.
const OWNER_ADVICE: &str = "let `principal` name each caller with its tenant, or use `service_of`";
/// What the log advises if a redirect or a client error is replayed.
const REPLAY_ADVICE: &str = "give it the header `Idempotency-Outcome: retryable`";

type ServiceName = Arc<dyn Fn(&Parts) -> String + Send + Sync>;
type Principal = Arc<dyn Fn(&Parts) -> Option<String> + Send + Sync>;
type Settle =
    Arc<dyn Fn(UnknownOutcome, Request<Bytes>) -> BoxFuture<'static, Settlement> + Send + Sync>;
type Predicate<T> = Arc<dyn Fn(&T) -> bool + Send + Sync>;
type EventId = Arc<dyn Fn(&Parts, &Bytes) -> Option<String> + Send + Sync>;

/// Adds idempotency keys to a service.
#[derive(Clone)]
pub struct IdempotencyLayer {
    records: Idempotent,
    wait: Duration,
    required: bool,
    ignores_key: Predicate<Parts>,
    is_random: Predicate<str>,
    service: Option<ServiceName>,
    principal: Principal,
    /// Finds the key of a webhook's event. `None` for other routes.
    event_id: Option<EventId>,
    settle: Option<Settle>,
    status_policy: StatusPolicy,
    request_bytes_max: usize,
    ignored_fields: Vec<String>,
    headers: Vec<HeaderName>,
    not_stored_headers: Vec<HeaderName>,
    /// A cache of the service's CORS headers. All routes share it, because a preflight request
    /// takes a different route than its POST.
    cors: Arc<CorsCache>,
}

impl std::fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdempotencyLayer").field("records", &self.records).finish_non_exhaustive()
    }
}

impl IdempotencyLayer {
    /// Creates a layer with default settings.
    ///
    /// `principal` returns the authenticated caller, as a value that never changes, such as the id
    /// of a user. `None` refuses a request that has a key (401). For callers without a login return
    /// `guest`: their keys must be random, such as UUIDs.
    #[must_use]
    pub fn new(
        client: &Client,
        principal: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let service = std::env::var("TENURE_SERVICE").unwrap_or_default();
        Self {
            records: client.idempotent("").retention(RETENTION).key_retention(KEY_RETENTION),
            wait: WAIT,
            required: true,
            ignores_key: Arc::new(|_| false),
            is_random: Arc::new(|_| false),
            service: fixed_name(service),
            principal: Arc::new(principal),
            event_id: None,
            settle: None,
            status_policy: standard,
            request_bytes_max: MAX_BODY,
            ignored_fields: Vec::new(),
            headers: Vec::new(),
            not_stored_headers: NOT_STORED_HEADERS.map(HeaderName::from_static).to_vec(),
            cors: Arc::default(),
        }
    }

    /// Creates a layer for webhooks, like the gate's profile `webhook`.
    ///
    /// `event_id` finds the id of the event in the request's headers or body. Only that id, the
    /// path and the query identify an event. After a 2xx it does not run again; after any other
    /// response, or none, the next delivery runs. Anyone who sends the id gets the stored response,
    /// so that should contain no secrets.
    ///
    /// ```no_run
    /// # fn example(client: tenure_client::Client) {
    /// let events = tenure_client::tower::IdempotencyLayer::webhook(&client, |_, body| {
    ///     Some(serde_json::from_slice::<serde_json::Value>(body).ok()?["id"].as_str()?.to_owned())
    /// })
    /// .service("shop");
    /// # }
    /// ```
    #[must_use]
    pub fn webhook(
        client: &Client,
        event_id: impl Fn(&Parts, &Bytes) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let layer = Self::new(client, |_| Some("webhook".to_owned()));
        let records = layer.records.clone().webhook(true);
        let layer = Self { event_id: Some(Arc::new(event_id)), records, ..layer };
        layer.status_policy(success_only).on_unknown(OnUnknown::Retry)
    }

    /// Sets a function that decides an unknown outcome when a retry arrives, like
    /// [`Idempotent::settle`]. It also gets the retry. Its result becomes the stored response.
    #[must_use]
    pub fn settle<Fut>(
        self,
        settle: impl Fn(UnknownOutcome, Request<Bytes>) -> Fut + Send + Sync + 'static,
    ) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self {
            settle: Some(Arc::new(move |unknown, request| settle(unknown, request).boxed())),
            ..self
        }
    }
}

setters! { impl IdempotencyLayer;
    /// Whether POST and PATCH require a key. If not, requests without a key bypass the layer.
    /// Default: true.
    fn required(it, required: bool) { it.required = required }

    /// Selects the requests that bypass the layer, even with a key. Use this for a login, whose
    /// retry needs a new cookie, and whose response is secret.
    fn ignore_key(it, ignores: impl Fn(&Parts) -> bool + Send + Sync + 'static) {
        it.ignores_key = Arc::new(ignores);
    }

    /// Selects further keys that no two callers can share, such as nanoids. By default, only
    /// [UUIDs of version 4 or 7](crate::http::is_random) count as random.
    fn random_keys(it, is_random: impl Fn(&str) -> bool + Send + Sync + 'static) {
        it.is_random = Arc::new(is_random);
    }

    /// The name of the service to which the keys belong. It must be the same in all processes of
    /// the service, and never change. Default: `TENURE_SERVICE`. Without a name, adding the layer
    /// to a service panics.
    fn service(it, name: impl Into<String>) { it.service = fixed_name(name.into()) }

    /// Like [`service`](Self::service), for a program that serves several services. A request
    /// whose name is empty gets 500.
    fn service_of(it, name: impl Fn(&Parts) -> String + Send + Sync + 'static) {
        it.service = Some(Arc::new(name));
    }

    /// Sets the function that decides which responses are stored: [`standard`] by default.
    fn status_policy(it, status_policy: StatusPolicy) { it.status_policy = status_policy }

    /// How long a response is stored: 1 minute to 100 years, 24 hours by default.
    fn retention(it, retention: Duration) { it.records = it.records.retention(retention) }

    /// How long a key is remembered, 7 days by default. If its response is no longer stored, a
    /// retry gets 409 and does not run.
    fn key_retention(it, retention: Duration) { it.records = it.records.key_retention(retention) }

    /// The lease of a running request: 1 s to 1 h, 15 s by default. It is extended automatically.
    /// If the process dies, other processes notice after this time.
    fn attempt_ttl(it, ttl: Duration) { it.records = it.records.attempt_ttl(ttl) }

    /// How long a retry waits while the first request is running, before it gets 409: 10 s by
    /// default.
    fn wait(it, wait: Duration) { it.wait = wait }

    /// What a retry gets if the first request may have done its work. By default 409, until a
    /// person has decided ([`Idempotent::reconcile`]). With [`OnUnknown::Retry`] it runs, perhaps
    /// for the second time.
    fn on_unknown(it, on_unknown: OnUnknown) { it.records = it.records.on_unknown(on_unknown) }

    /// For how long [`OnUnknown::Retry`] applies: see [`Idempotent::retry_for`].
    fn retry_for(it, period: Duration) { it.records = it.records.retry_for(period) }

    /// The maximum request body size in bytes, 16 MiB by default. Larger bodies get 413. axum's
    /// extractors have their own limit, `DefaultBodyLimit`.
    fn request_bytes_max(it, max: usize) { it.request_bytes_max = max }

    /// Fields of the body that may be different in a retry, as JSON pointers (RFC 6901) such as
    /// `/sent_at`.
    fn ignore_fields(it, pointers: impl IntoIterator<Item = String>) {
        it.ignored_fields = pointers.into_iter().collect();
    }

    /// Headers that must be the same in a retry, in addition to the media type.
    fn fingerprint_headers(it, headers: impl IntoIterator<Item = HeaderName>) {
        it.headers = headers.into_iter().collect();
    }

    /// Does not store this header with a response. `set-cookie`, `date` and the headers of a
    /// connection or a trace are never stored.
    fn exclude_header(it, header: HeaderName) { it.not_stored_headers.push(header) }
}

fn fixed_name(name: String) -> Option<ServiceName> {
    if name.is_empty() { None } else { Some(Arc::new(move |_| name.clone())) }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        assert!(self.service.is_some(), "{SERVICE_MISSING}");
        IdempotencyService { inner, settings: Arc::new(self.clone()), hints: Arc::default() }
    }
}

/// A service with idempotency keys, created by [`IdempotencyLayer`].
#[derive(Clone)]
pub struct IdempotencyService<S> {
    inner: S,
    settings: Arc<IdempotencyLayer>,
    hints: Arc<Hints>,
}

impl<S> std::fmt::Debug for IdempotencyService<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdempotencyService").finish_non_exhaustive()
    }
}

impl<S, B, R> Service<Request<B>> for IdempotencyService<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Body<Data = Bytes> + From<Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
    R: Body<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    type Response = Response<ResponseBody>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    /// Serves one request. With an idempotency key, the service runs once, and retries get its
    /// stored response.
    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Call the service instance that `poll_ready` was called on, and leave the clone in its
        // place.
        let spare = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, spare);

        let (settings, hints) = (self.settings.clone(), self.hints.clone());
        let (mut parts, body) = request.into_parts();
        let cors = settings.cors.entry(&parts);

        // A request that needs no idempotency passes straight through.
        let Some(key) = key_of(&settings, &parts).transpose() else {
            return Box::pin(inner.call(Request::from_parts(parts, body)).map(move |response| {
                let response = response?;
                cors.learn(response.headers());
                Ok(response.map(|body| ResponseBody::new(boxed(body), None)))
            }));
        };

        let body = boxed(body);
        Box::pin(async move {
            // A replay or a refusal is sent without calling the service.
            let (attempt, body, claim) = match begin(&settings, &hints, &parts, body, key).await {
                Ok(granted) => granted,
                Err(mut response) => {
                    cors.apply(response.headers_mut());
                    return Ok(response.map(|body| ResponseBody::new(body, None)));
                }
            };

            // The stored response must not be compressed, because a retry may not accept that.
            parts.headers.remove(ACCEPT_ENCODING);
            parts.extensions.insert(attempt.clone());
            let recorder = Recorder {
                request: RequestFacts::of(&parts).running_as(&attempt),
                claim,
                attempt,
                status_policy: settings.status_policy,
                not_stored_headers: settings.not_stored_headers.clone(),
            };

            let scope = Scope::request(&settings.records.client);
            let call = async move { inner.call(Request::from_parts(parts, B::from(body))).await };
            let work = call_and_record(call, scope, recorder, cors);

            // The work continues if the client disconnects. Its logs still belong to the request.
            let (response, on_discard) = match tokio::spawn(work.in_current_span()).await {
                Ok(recorded) => recorded?,
                Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                Err(_) => (refuse(Rejection::unavailable("the service is stopping")), None),
            };
            Ok(response.map(|body| ResponseBody::new(body, on_discard)))
        })
    }
}

/// Awaits the service's `call`, and records its response, unless another attempt replaces this one.
/// After an error or a panic, the outcome is unknown. Returns what [`Recorder::record`] does.
async fn call_and_record<R, E>(
    call: impl Future<Output = Result<Response<R>, E>>,
    scope: Arc<Scope>,
    recorder: Recorder,
    cors: CorsEntry,
) -> Result<(Response<BoxBody>, Option<oneshot::Sender<()>>), E>
where
    R: Body<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    let call = AssertUnwindSafe(scope.around(call));
    let outcome = tokio::select! {
        _ = recorder.attempt.superseded() => {
            let mut response = refuse(Rejection::superseded());
            cors.apply(response.headers_mut());
            return Ok((response, None));
        }
        outcome = call.catch_unwind() => {
            outcome.map(|result| result.map(|response| response.map(boxed)))
        }
    };

    match outcome {
        Ok(Ok(response)) => {
            cors.learn(response.headers());
            Ok(recorder.record(response).await)
        }
        Ok(Err(error)) => {
            recorder.unknown("the service returned an error").await;
            Err(error)
        }
        Err(panic) => {
            recorder.unknown("the service panicked").await;
            resume_unwind(panic)
        }
    }
}

/// Reads the whole request, and begins an attempt for its idempotency key. If the request must not
/// run, returns the response to send instead.
async fn begin(
    settings: &IdempotencyLayer,
    hints: &Hints,
    parts: &Parts,
    mut body: BoxBody,
    key: Result<KeySource, Rejection>,
) -> Result<(Attempt, Bytes, Claim), Response<BoxBody>> {
    let reading = async {
        match key? {
            KeySource::Header(key) => {
                let sender = sender_of(settings, parts, &key)?;
                let content = read(&mut body, settings.request_bytes_max).await?;
                Ok((sender, key, content))
            }
            KeySource::Event(event_id) => {
                let content = read(&mut body, settings.request_bytes_max).await?;
                let key = event_id(parts, &content)
                    .ok_or_else(|| Rejection::malformed("the event has no id"))?;
                check_key(&key).map_err(Rejection::malformed)?;
                Ok((sender_of(settings, parts, &key)?, key, content))
            }
        }
    };
    let (sender, key, content) = reading.await.map_err(|refusal| {
        // Drain the body. Otherwise the connection would be reset while the client is still
        // sending, and the client would not get the refusal.
        tokio::spawn(tokio::time::timeout(DRAIN_TIMEOUT, async move {
            while let Some(Ok(_)) = body.frame().await {}
        }));
        refuse(refusal)
    })?;

    let scope = scope_of(settings, parts, &sender, &key).await.map_err(refuse)?;
    let claim = claim_of(settings, parts, &sender, &key);
    hints.on_request(&claim, &key);

    let mut records = settings.records.clone().scope(scope).note(claim.note(parts));
    // A provider may change everything except the id between two deliveries of an event.
    if settings.event_id.is_none() {
        let fingerprint = fingerprint(parts, &settings.headers, &content, &settings.ignored_fields);
        records = records.fingerprint(fingerprint);
    }
    if let Some(settle) = settings.settle.clone() {
        let request = Request::from_parts(parts.clone(), content.clone());
        let claim = claim.clone();
        records = records.settle(move |unknown| {
            let claim = claim.clone();
            settle(unknown, request.clone()).map(move |found| claim.mark_settlement(found))
        });
    }

    let outcome = match records.begin(&key).await {
        // Wait only after the key is known to be in flight. If the first call waited, an outage
        // would delay the error by the whole wait.
        Ok(BeginOutcome::InFlight(_)) if !settings.wait.is_zero() => {
            records.wait(settings.wait).begin(&key).await
        }
        outcome => outcome,
    };

    match outcome {
        Ok(BeginOutcome::Granted(attempt)) => Ok((attempt, content, claim)),
        Ok(BeginOutcome::Replay(stored)) => {
            claim.check(&stored, &key, OWNER_ADVICE).map_err(refuse)?;
            hints.on_replay(&stored, REPLAY_ADVICE);
            Err(replay(&stored))
        }
        Ok(BeginOutcome::InFlight(flight)) => Err(refuse(Rejection::in_flight(&flight))),
        Err(error) if settings.settle.is_some() && error.code() == Some(Code::NeedsReconcile) => {
            Err(refuse(Rejection::of(&error).until_settled()))
        }
        Err(error) => Err(refuse(claim.refusal(&error, &key, OWNER_ADVICE))),
    }
}

fn claim_of(settings: &IdempotencyLayer, parts: &Parts, sender: &Sender, key: &str) -> Claim {
    if settings.event_id.is_some() {
        return Claim::default();
    }

    let claim = if is_random(key) || (settings.is_random)(key) {
        Claim::default()
    } else if is_guest(&sender.caller) {
        Claim::of_guest()
    } else {
        Claim::of_host(parts)
    };
    claim.with_operation(&parts.headers)
}

async fn read(body: &mut BoxBody, max: usize) -> Result<Bytes, Rejection> {
    let mut content = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            let reason = "the request is incomplete: nothing was done";
            return Err(Rejection::new(
                StatusCode::BAD_REQUEST,
                "request-unreadable",
                Retry::SameKey,
                reason,
            ));
        };
        let data = frame.into_data().unwrap_or_default();
        if content.len() + data.len() > max {
            let reason = format!(
                "a request with a key can have at most {max} bytes here: `request_bytes_max` sets \
                 this"
            );
            return Err(Rejection::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "request-too-large",
                Retry::NewKey,
                reason,
            ));
        }
        content.extend_from_slice(&data);
    }
    Ok(content.into())
}

fn replay(stored: &Replay) -> Response<BoxBody> {
    let body = Full::new(stored.result.body.clone());
    let trailers = replayed_trailers(stored);
    if trailers.is_empty() {
        return replayed(stored, boxed(body));
    }
    replayed(stored, boxed(body.with_trailers(std::future::ready(Some(Ok(trailers))))))
}

fn refuse(refusal: Rejection) -> Response<BoxBody> {
    refusal.into_response::<Full<Bytes>>().map(boxed)
}

enum KeySource {
    Header(String),
    /// The key is known only after the body has been read.
    Event(EventId),
}

/// Returns the key, or `None` if the request has none and does not need one.
fn key_of(settings: &IdempotencyLayer, parts: &Parts) -> Result<Option<KeySource>, Rejection> {
    // An outer idempotency layer may already have begun an attempt for the key. This layer would
    // then wait for its own request.
    let is_begun = parts.extensions.get::<Attempt>().is_some();
    if parts.method.is_safe() || is_begun || (settings.ignores_key)(parts) {
        return Ok(None);
    }
    if let Some(event_id) = &settings.event_id {
        return Ok(Some(KeySource::Event(event_id.clone())));
    }
    match key_in(&parts.headers, &IDEMPOTENCY_KEY) {
        Ok(None) if settings.required && [Method::POST, Method::PATCH].contains(&parts.method) => {
            Err(Rejection::missing("Idempotency-Key"))
        }
        key => Ok(key.map_err(Rejection::malformed)?.map(KeySource::Header)),
    }
}

/// To whom an idempotency key belongs.
struct Sender {
    service: String,
    caller: String,
}

fn sender_of(settings: &IdempotencyLayer, parts: &Parts, key: &str) -> Result<Sender, Rejection> {
    let Some(caller) = (settings.principal)(parts).filter(|name| !is_placeholder(name)) else {
        let reason = "a request with a key needs a known caller. For a route that needs no \
            protection, such as a login, the service can set `ignore_key`";
        return Err(Rejection::new(
            StatusCode::UNAUTHORIZED,
            "caller-missing",
            Retry::SameKey,
            reason,
        ));
    };
    if is_guest(&caller) {
        check_guest_key(key).map_err(Rejection::malformed)?;
    }

    let service = settings.service.as_ref().expect("`layer` has checked it")(parts);
    if service.is_empty() {
        tracing::error!("`service_of` has returned no name, so the request does not run");
        let reason = "the service of this request has no name: nothing was done";
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return Err(Rejection::new(status, "service-missing", Retry::SameKey, reason));
    }
    Ok(Sender { service, caller })
}

async fn scope_of(
    settings: &IdempotencyLayer,
    parts: &Parts,
    sender: &Sender,
    key: &str,
) -> Result<String, Rejection> {
    let scope_at =
        |address: &str| scope(&sender.service, &sender.caller, parts.method.as_str(), address);
    let path = parts.uri.path();
    let Some(query) = parts.uri.query().filter(|_| settings.event_id.is_some()) else {
        return Ok(scope_at(path));
    };

    // A provider sends an event to each registered URL, and URLs may differ only in their query.
    // Release 0.1.0 stored the query itself, so an event keeps that scope while it has a record.
    let old_scope = scope_at(&format!("{path}?{query}"));
    match settings.records.clone().scope(&old_scope).get(key).await {
        Ok(_) => Ok(old_scope),
        Err(error) if error.code() == Some(Code::NotFound) => {
            Ok(scope_at(&event_address(path, query)))
        }
        Err(error) => Err(Rejection::of(&error)),
    }
}
