//! Receives all requests and forwards them to the application.
//!
//! Clients connect with HTTP/1.1 or HTTP/2. The gate checks each request and finds its route. It
//! either streams the request to the application, or runs it once for its key ([`crate::keyed`]).
//!
//! This module always builds a new message for the application, with one length, one host and no
//! headers of the client connection. So the gate and the application cannot interpret a request
//! differently.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS as ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT,
    FORWARDED, HOST, HeaderMap, HeaderName, HeaderValue, LINK, ORIGIN, TE, TRANSFER_ENCODING,
    UPGRADE, VARY,
};
use http::{Method, Request, Response, StatusCode, Version, request::Parts};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tenure_client::Client;
use tenure_client::http::{
    IDEMPOTENCY_KEY, IDEMPOTENCY_RETRY, IDEMPOTENT_REPLAYED, Rejection, Retry, key_in,
};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::caller::is_credential;
use crate::config::{self, KeyLocation, METHODS, Route, Settings, fill_in, normalize_path};
use crate::fence::{FENCING_TOKEN, Fences, token_in};
use crate::keyed::{HIDDEN_KEYS, TENURE_KEY};
use crate::metrics::{Metrics, Outcome};
use crate::records::TokenTracker;
use crate::spool::{BoxError, MEMORY_BYTES_MAX, OnDisconnect, Relay, SpoolDir};
use crate::upstream::{
    Progress, Reuse, Upstream, UpstreamRequestBody, UpstreamResponseBody, drain, is_grpc,
    with_idle_timeout,
};

/// How long a client may take to send the head of a request, and how long its connection may be
/// idle.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
/// The head timeout for trusted proxies. Load balancers keep idle connections for up to ten
/// minutes. If the gate closed one first, a request could be lost.
const PROXY_HEAD_TIMEOUT: Duration = Duration::from_secs(620);
const HEADERS_MAX: usize = 256;
/// Bodies up to this size are read completely before they are forwarded.
const SMALL_BODY_BYTES: u64 = 8 << 10;
/// How long to wait for the rest of a short request body before sending a rejection.
const UNREAD_WAIT: Duration = Duration::from_millis(500);
const HEAD_BYTES_MAX: usize = 128 << 10;

static X_IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("x-idempotency-key");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Hop-by-hop headers, which belong to a single connection.
const HOP_BY_HOP: [HeaderName; 6] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// The shared state of all requests.
#[derive(Debug)]
pub(crate) struct GateState {
    pub(crate) client: Client,
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) routes: Routes,
    pub(crate) fences: Fences,
    pub(crate) tokens: TokenTracker,
    pub(crate) metrics: Metrics,
    /// The directory for the temporary files of large bodies.
    pub(crate) spool_dir: Arc<SpoolDir>,
    /// The memory budget for comparing large bodies, in KiB.
    pub(crate) reading: Semaphore,
    /// The name of the application to which the idempotency keys belong.
    pub(crate) service: String,
    /// The `tenure` command line that reaches the gate's Tenure server, such as
    /// `tenure --endpoints=10.0.0.1:2379`.
    pub(crate) command: String,
    /// See [`crate::Config::keys_are_usable`].
    pub(crate) keys_are_usable: watch::Receiver<bool>,
    /// Running tasks hold a clone of this sender. The gate has stopped when all clones are dropped.
    pub(crate) busy: mpsc::Sender<Infallible>,
    /// Work that a stop must not cut short holds a receiver. True once it is too late to send
    /// further requests with a key to the application.
    pub(crate) draining: watch::Sender<bool>,
}

/// The settings, and the header names derived from them.
#[derive(Debug)]
pub(crate) struct Routes {
    settings: Settings,
    /// The names of the headers from which any route reads a caller, an idempotency key or an
    /// organisation.
    names: Vec<HeaderName>,
}

impl Routes {
    pub(crate) fn new(settings: Settings) -> Self {
        let names = settings.routes.iter().flat_map(|route| {
            let key = if let KeyLocation::Header(name) = &route.key { Some(name) } else { None };
            let caller = if let Some(config::CallerSource::Header(name)) = &route.caller {
                Some(name)
            } else {
                None
            };
            route.scope_headers.iter().chain(key).chain(caller).cloned()
        });
        let names = names.collect();
        Self { settings, names }
    }

    /// True if a header identifies the caller or affects idempotency or fencing. A client must not
    /// be able to remove such a header by listing it in `Connection`.
    fn is_protected(&self, name: &HeaderName) -> bool {
        let others = [
            COOKIE,
            FORWARDED,
            FORWARDED_FOR,
            FORWARDED_HOST,
            FORWARDED_PROTO,
            FENCING_TOKEN,
            CONTENT_TYPE,
        ];
        self.names.contains(name) || others.contains(name) || is_credential(name)
    }

    fn of<'a>(&self, method: &Method, path: &'a str) -> (&Arc<Route>, Vec<&'a str>) {
        self.settings.route(method, path)
    }

    fn trusts(&self, peer: IpAddr) -> bool {
        let peer = peer.to_canonical();
        let is_near = match peer {
            IpAddr::V4(ip) => ip.is_loopback() || ip.is_private() || ip.is_link_local(),
            IpAddr::V6(ip) => {
                ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()
            }
        };
        is_near || self.settings.trusted_proxies.iter().any(|range| range.contains(&peer))
    }

    fn head_timeout(&self, peer: IpAddr) -> Duration {
        if self.trusts(peer) { PROXY_HEAD_TIMEOUT } else { HEAD_TIMEOUT }
    }
}

/// What is needed to ask the application whether a web page may read the response to a request.
struct BrowserRequest {
    origin: HeaderValue,
    method: Method,
    uri: http::Uri,
    host: Option<HeaderValue>,
}

impl BrowserRequest {
    fn of(parts: &Parts) -> Option<Self> {
        Some(Self {
            origin: parts.headers.get(ORIGIN)?.clone(),
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            host: parts.headers.get(HOST).cloned(),
        })
    }

    fn is_same_origin(&self) -> bool {
        let Some(host) = &self.host else { return false };
        let scheme = self.origin.as_bytes().strip_suffix(host.as_bytes());
        scheme.is_some_and(|scheme| scheme.ends_with(b"//"))
    }

    /// The CORS preflight that a browser would send for this request.
    fn into_preflight(self) -> Request<UpstreamRequestBody> {
        let mut preflight = Request::new(UpstreamRequestBody::from(Bytes::new()));
        *preflight.method_mut() = Method::OPTIONS;
        *preflight.uri_mut() = self.uri;

        let method = HeaderValue::from_str(self.method.as_str()).expect("a method is printable");
        let headers = preflight.headers_mut();
        headers.insert(ORIGIN, self.origin);
        headers.insert(ACCESS_CONTROL_REQUEST_METHOD, method);
        headers.insert(ACCESS_CONTROL_REQUEST_HEADERS, HeaderValue::from_static("content-type"));
        if let Some(host) = self.host {
            headers.insert(HOST, host);
        }
        preflight
    }
}

/// The idempotency key in the headers of a request, if that is where the route expects it.
fn key_from_header(route: &Route, parts: &Parts) -> Result<Option<String>, Rejection> {
    let KeyLocation::Header(name) = &route.key else { return Ok(None) };
    match key_in(&parts.headers, key_header(name, &parts.headers)) {
        Ok(None) if route.requires_key(&parts.method) => Err(Rejection::missing(name.as_str())),
        key => key.map_err(Rejection::malformed),
    }
}

impl GateState {
    /// Serves a client connection until it ends or the gate stops.
    pub(crate) async fn connection(
        self: Arc<Self>,
        stream: TcpStream,
        peer: IpAddr,
        mut stop: watch::Receiver<bool>,
    ) {
        let _running = self.busy.clone();
        let _ = stream.set_nodelay(true);
        self.metrics.connections.inc();

        let mut settings = auto::Builder::new(TokioExecutor::new());
        settings
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(self.routes.head_timeout(peer))
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEAD_BYTES_MAX)
            .auto_date_header(false)
            .preserve_header_case(true)
            .title_case_headers(true);
        settings
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(256)
            .auto_date_header(false);

        let service = service_fn(|request| {
            let gate = self.clone();
            async move { Ok::<_, Infallible>(gate.serve(request, peer).await) }
        });
        let connection = settings.serve_connection_with_upgrades(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);

        // When the gate stops, the requests in progress may still finish.
        let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = stopped => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };

        if let Err(error) = ended {
            tracing::debug!(%error, %peer, "a client connection ended");
        }
        self.metrics.connections.dec();
    }

    /// Serves one request: prepares it for the application, passes it on, and adapts the response
    /// to the kind of client.
    async fn serve(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: IpAddr,
    ) -> Response<ResponseBody> {
        let upgrade = upgrade_of(&mut request);
        let (mut parts, body) = request.into_parts();
        let version = parts.version;
        let is_preflight = parts.method == Method::OPTIONS
            && parts.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        let is_grpc_call = is_grpc(&parts.headers);

        let protocol = upgrade.as_ref().map(|(protocol, _)| protocol);
        if let Err(reason) = normalize(&mut parts, protocol, &self.routes) {
            self.metrics.count(Outcome::Refused);
            drain(body);
            return bad_request(reason);
        }
        forwarded(&mut parts.headers, peer, self.routes.trusts(peer));
        if is_preflight {
            // The gate's own request headers are hidden from the application's CORS check, and
            // allowed in its response below.
            without_own_names(&mut parts.headers);
        }

        let may_change = !parts.method.is_safe();
        // Remember the origin of a browser request, to add CORS headers if the gate refuses it.
        let browser_request = if may_change { BrowserRequest::of(&parts) } else { None };
        let mut response = if may_change {
            self.change(parts, body, upgrade).await
        } else {
            self.forward(parts, UpstreamRequestBody::stream(body), upgrade).await
        };

        // Adapt the response. `IDEMPOTENCY_RETRY` marks the gate's own refusals.
        *response.version_mut() = version;
        if is_preflight {
            allow_own_names(response.headers_mut());
        }
        if response.headers().contains_key(IDEMPOTENCY_RETRY) {
            response.headers_mut().append(LINK, self.routes.settings.documentation.clone());
        }
        if let Some(request) = browser_request {
            Box::pin(self.add_cors_headers(&mut response, request)).await;
        }
        if is_grpc_call && response.headers().contains_key(IDEMPOTENCY_RETRY) {
            to_grpc_error(response).await
        } else {
            response
        }
    }

    /// Serves a request that may have side effects. With an idempotency key, it runs once.
    /// Otherwise it is forwarded, after a check of its fencing token.
    async fn change(
        self: &Arc<Self>,
        mut parts: Parts,
        body: Incoming,
        upgrade: Option<(HeaderValue, OnUpgrade)>,
    ) -> Response<ResponseBody> {
        // The route may name the fenced resource, using what the stars of its pattern have matched.
        let path = normalize_path(parts.uri.path()).into_owned();
        let (route, stars) = self.routes.of(&parts.method, &path);
        let resource =
            route.fence.as_ref().map(|name| fill_in(name, &stars).trim_end_matches('/').to_owned());
        let fence = match token_in(&parts.headers, resource) {
            Ok(fence) => fence,
            Err(refusal) => return self.refuse_unread(Some(body), refusal).await,
        };

        if route.ignore_key == Some(true) {
            if !route.pass_key {
                for name in HIDDEN_KEYS {
                    parts.headers.remove(name);
                }
            }
        } else {
            let key = match key_from_header(route, &parts) {
                Ok(key) => key,
                Err(refusal) => return self.refuse_unread(Some(body), refusal).await,
            };
            let may_have_key_in_body =
                matches!(route.key, KeyLocation::Body(_)) && route.is_for(&parts.method);
            if key.is_some() || may_have_key_in_body {
                // A request with an idempotency key has a single response, so it cannot upgrade the
                // connection.
                parts.headers.remove(CONNECTION);
                parts.headers.remove(UPGRADE);

                return match self.read(route, parts, body, key, fence.clone()).await {
                    // Boxed, so that requests without a key need not allocate and copy this future.
                    Ok(Ok(keyed)) => Box::pin(self.once(keyed)).await,
                    // The body has no key after all.
                    Ok(Err((parts, body))) => {
                        let body = (UpstreamRequestBody::from(body), None);
                        self.forward_fenced(parts, body, None, fence).await
                    }
                    Err(response) => response,
                };
            }
        }

        let body = match body.size_hint().exact() {
            // A small body has usually arrived already. Then head and body are sent together.
            Some(1..=SMALL_BODY_BYTES) => match self.body(body, SMALL_BODY_BYTES).await {
                Ok(whole) => (UpstreamRequestBody::from(whole), None),
                Err(refusal) => return self.refuse(refusal),
            },
            _ => UpstreamRequestBody::stream(body),
        };
        self.forward_fenced(parts, body, upgrade, fence).await
    }

    /// Rejects a request whose body has not been read. A short body is read first, because some
    /// HTTP/2 clients, such as curl, only report a broken stream if the response arrives while they
    /// are still sending.
    async fn refuse_unread(
        &self,
        body: Option<Incoming>,
        refusal: Rejection,
    ) -> Response<ResponseBody> {
        if let Some(mut body) = body {
            let _ =
                timeout(UNREAD_WAIT, Limited::new(&mut body, SMALL_BODY_BYTES as usize).collect())
                    .await;
            drain(body);
        }
        self.refuse(refusal)
    }

    pub(crate) fn refuse(&self, refusal: Rejection) -> Response<ResponseBody> {
        self.metrics.count(Outcome::of(refusal.kind));
        refusal.into_response()
    }

    /// Forwards a request. If it has a fencing token, it first waits for earlier requests for the
    /// same resource.
    async fn forward_fenced(
        self: &Arc<Self>,
        parts: Parts,
        body: (UpstreamRequestBody, Option<Progress>),
        upgrade: Option<(HeaderValue, OnUpgrade)>,
        fence: Option<(String, u64)>,
    ) -> Response<ResponseBody> {
        if fence.is_none() {
            return self.forward(parts, body, upgrade).await;
        }
        // This runs in its own task, because the resource must stay locked until the application
        // has responded, even if the client disconnects.
        let gate = self.clone();
        let passing = tokio::spawn(async move {
            match gate.fences.admit(&gate.client, fence.as_ref()).await {
                Ok(_guard) => gate.forward(parts, body, upgrade).await,
                Err(refusal) => gate.refuse(refusal),
            }
        });
        passing
            .await
            .unwrap_or_else(|_| Rejection::unavailable("the gate is stopping").into_response())
    }

    /// Streams a request to the application, and the response to the client. A body that is still
    /// arriving reports its `progress`, so that a long upload does not time out.
    async fn forward(
        self: &Arc<Self>,
        parts: Parts,
        (body, progress): (UpstreamRequestBody, Option<Progress>),
        upgrade: Option<(HeaderValue, OnUpgrade)>,
    ) -> Response<ResponseBody> {
        let limit = {
            let path = normalize_path(parts.uri.path());
            let (route, _) = self.routes.of(&parts.method, &path);
            route.timeout
        };

        // The application may close an idle connection at any time, and only reads can be repeated.
        let reuse = if upgrade.is_some() {
            Reuse::Never
        } else if parts.method.is_safe() {
            Reuse::Any
        } else {
            Reuse::Recent
        };

        // A gate that is stopping waits until this is dropped.
        let _running = self.draining.subscribe();
        let request = Request::from_parts(parts, body);
        let sending = std::pin::pin!(self.upstream.send(request, reuse));
        let is_body_broken = |progress: &Progress| progress.lock().is_ok_and(|body| body.is_broken);
        let response = match with_idle_timeout(sending, limit, progress.as_ref()).await {
            Some(Ok(response)) => response,
            // The fault is the client's, not the application's.
            Some(Err(_)) if progress.as_ref().is_some_and(is_body_broken) => {
                self.metrics.count(Outcome::Refused);
                return bad_request("the body of the request is incomplete or malformed");
            }
            Some(Err(failure)) => return self.refuse(self.upstream_refusal(&failure, Retry::Ask)),
            None => {
                let reason = format!(
                    "the application has not responded within {limit:?}: it may still be working \
                     on the request"
                );
                return self.refuse(Rejection::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    "outcome-unknown",
                    Retry::Ask,
                    reason,
                ));
            }
        };

        self.metrics.count(Outcome::Passed);
        match upgrade {
            Some((_, client)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.join(client, response)
            }
            _ => self.relay(without_hops(response)),
        }
    }

    /// Forwards a response. The application does not have to wait for a slow client.
    fn relay(&self, response: Response<UpstreamResponseBody>) -> Response<ResponseBody> {
        let is_short =
            response.body().size_hint().exact().is_some_and(|size| size <= MEMORY_BYTES_MAX as u64);
        if is_short || response.body().is_end_stream() {
            return response.map(ResponseBody::App);
        }
        response.map(|mut body| {
            let (mut relay, frames) = Relay::new(&self.spool_dir);
            let running = self.busy.clone();
            tokio::spawn(async move {
                let ended = relay.read(&mut body, OnDisconnect::Stop, |_| ()).await;
                drop(body);
                relay.finish(ended).await;
                drop(running);
            });
            ResponseBody::Buffered { buffered: VecDeque::new(), rest: Some(frames) }
        })
    }

    /// Connects the two sides of an upgraded connection.
    fn join(
        self: &Arc<Self>,
        client: OnUpgrade,
        mut response: Response<UpstreamResponseBody>,
    ) -> Response<ResponseBody> {
        let application = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let client = client.await;
            let application = application.await;
            let Ok(client) = client else { return };
            let Ok(application) = application else { return };

            let _ = tokio::io::copy_bidirectional(
                &mut TokioIo::new(client),
                &mut TokioIo::new(application),
            )
            .await;
        });
        // This response has no body. The data after it belongs to the new protocol.
        response.map(|_| ResponseBody::from(Bytes::new()))
    }

    /// Adds the CORS headers to a response of the gate, if the application allows the page to read
    /// its responses. Without them the page would only see a network error.
    async fn add_cors_headers(
        &self,
        response: &mut Response<ResponseBody>,
        request: BrowserRequest,
    ) {
        let headers = response.headers();
        // A replayed response may have CORS headers for another origin, or none if an operator
        // settled its outcome. Same-origin requests need no CORS headers.
        let has_wrong_origin = match headers.get(ACCESS_CONTROL_ALLOW_ORIGIN) {
            Some(allowed) => allowed != "*" && allowed != request.origin,
            None => !request.is_same_origin(),
        };
        let is_replay = headers.contains_key(IDEMPOTENT_REPLAYED);
        let is_refusal = headers.contains_key(IDEMPOTENCY_RETRY);

        // Ask the application with a preflight, and copy what it allows.
        if is_refusal || (is_replay && has_wrong_origin) {
            response.headers_mut().remove(ACCESS_CONTROL_ALLOW_ORIGIN);
            response.headers_mut().remove(ALLOW_CREDENTIALS);
            let preflight = request.into_preflight();
            if let Ok(Ok(allowed)) =
                timeout(Duration::from_secs(5), self.upstream.send(preflight, Reuse::Any)).await
            {
                let of_origin = |name: &HeaderName| {
                    name == VARY || name == ACCESS_CONTROL_ALLOW_ORIGIN || name == ALLOW_CREDENTIALS
                };
                let allowed = allowed.headers().iter().filter(|(name, _)| of_origin(name));
                for (name, value) in allowed {
                    response.headers_mut().append(name, value.clone());
                }
            }
        }

        // A page that may read the response may also read the gate's headers.
        if response.headers().contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
            let names = "retry-after, age, idempotent-replayed, idempotency-retry, \
                idempotency-key-expires, idempotency-first-seen, idempotency-omitted";
            response
                .headers_mut()
                .append(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(names));
        }
    }
}

/// Converts an error response into a gRPC error, the only kind that gRPC clients can read.
async fn to_grpc_error(response: Response<ResponseBody>) -> Response<ResponseBody> {
    let (mut parts, body) = response.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();

    let status = match parts.headers.get(IDEMPOTENCY_RETRY).map(HeaderValue::as_bytes) {
        // UNAVAILABLE: most clients retry such a call automatically.
        Some(b"same-key") => "14",
        // INVALID_ARGUMENT.
        Some(b"new-key") => "3",
        // FAILED_PRECONDITION.
        _ => "9",
    };

    parts.status = StatusCode::OK;
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    parts.headers.insert("grpc-status", HeaderValue::from_static(status));

    // gRPC requires its message to be percent-encoded.
    let reason = problem["detail"].as_str().unwrap_or_default().bytes();
    let reason = reason.map(|byte| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    if let Ok(reason) = HeaderValue::from_str(&reason.collect::<String>()) {
        parts.headers.insert("grpc-message", reason);
    }
    Response::from_parts(parts, ResponseBody::from(Bytes::new()))
}

fn bad_request(reason: &str) -> Response<ResponseBody> {
    let refusal =
        Rejection::new(StatusCode::BAD_REQUEST, "request-malformed", Retry::NewKey, reason);
    let mut response: Response<ResponseBody> = refusal.into_response();
    // Close the connection, because it is unclear where the next request would start.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// The protocol that a client wants to upgrade to, and its side of the connection.
fn upgrade_of(request: &mut Request<Incoming>) -> Option<(HeaderValue, OnUpgrade)> {
    let wants = request.version() == Version::HTTP_11
        && names_in(request.headers(), &CONNECTION)
            .iter()
            .any(|name| name.eq_ignore_ascii_case("upgrade"));
    let protocol = request.headers().get(UPGRADE).filter(|_| wants).cloned()?;
    // Ignore upgrades to HTTP/2: servers may do this, and clients can use HTTP/2 directly.
    (!protocol.as_bytes().eq_ignore_ascii_case(b"h2c"))
        .then(|| (protocol, hyper::upgrade::on(request)))
}

fn names_in(headers: &HeaderMap, list: &HeaderName) -> Vec<String> {
    let values = headers.get_all(list).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect()
}

/// Removes the headers that belong to a single connection, including those listed in `Connection`.
/// The length, the host and headers for which `kept` is true cannot be removed in this way.
fn without_hops_in(headers: &mut HeaderMap, kept: impl Fn(&HeaderName) -> bool) {
    if headers.contains_key(CONNECTION) {
        let names = names_in(headers, &CONNECTION)
            .into_iter()
            .filter_map(|name| name.parse::<HeaderName>().ok());
        for name in names.filter(|name| ![CONTENT_LENGTH, HOST].contains(name) && !kept(name)) {
            headers.remove(name);
        }
    }
    HOP_BY_HOP.iter().for_each(|name| drop(headers.remove(name)));
}

pub(crate) fn without_hops<B>(mut response: Response<B>) -> Response<B> {
    // The length of a chunked response is determined by its chunks.
    if response.headers().contains_key(TRANSFER_ENCODING) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    without_hops_in(response.headers_mut(), |_| false);
    // Only the gate may set `Idempotency-Retry`, so remove the application's value.
    response.headers_mut().remove(IDEMPOTENCY_RETRY);
    response
}

/// Normalizes a request, so that it can only be interpreted in one way.
fn normalize(
    parts: &mut Parts,
    upgrade: Option<&HeaderValue>,
    routes: &Routes,
) -> Result<(), &'static str> {
    if parts.method == Method::CONNECT {
        return Err("this proxy serves a single application and does not open tunnels");
    }
    // Many applications treat `post` like POST, but the gate would ignore the idempotency key of
    // such a request.
    let method = parts.method.as_str();
    if METHODS.iter().any(|known| *known != method && known.eq_ignore_ascii_case(method)) {
        return Err("the method must be in upper case, such as `POST`");
    }

    // The application gets exactly one host.
    let mut hosts = parts.headers.get_all(HOST).iter();
    let host = hosts.next().cloned();
    if hosts.next().is_some() {
        return Err("a request must have only one `Host`");
    }
    // A host in the request target overrides the `Host` header (RFC 9112, 3.2.2). HTTP/2 only has
    // the one in the target.
    let host = match parts.uri.authority() {
        Some(authority) => {
            Some(HeaderValue::from_str(authority.as_str()).map_err(|_| "the host is malformed")?)
        }
        None => host,
    };
    match host {
        Some(host) => drop(parts.headers.insert(HOST, host)),
        None if parts.version == Version::HTTP_11 => return Err("a request must have a `Host`"),
        None => {}
    }

    // The gate and the application must agree on where the body ends.
    let mut lengths = parts.headers.get_all(CONTENT_LENGTH).iter();
    if let Some(length) = lengths.next()
        && lengths.any(|other| other != length)
    {
        return Err("a request must have only one `Content-Length`");
    }
    let encodings = names_in(&parts.headers, &TRANSFER_ENCODING);
    if encodings.iter().any(|name| !name.eq_ignore_ascii_case("chunked")) {
        return Err("the `Transfer-Encoding` of a request must be `chunked`");
    }

    // HTTP/2 may send each cookie in its own header. HTTP/1.1 applications expect a single one (RFC
    // 9113, 8.2.3).
    if parts.headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> =
            parts.headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let cookies = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
            .map_err(|_| "a cookie is malformed")?;
        parts.headers.insert(COOKIE, cookies);
    }

    // Only the gate may set the `TENURE_KEY` header, so remove the client's value.
    parts.headers.remove(TENURE_KEY);
    // CGI and PHP treat these names as the same header.
    parts.headers.remove("tenure_key");
    parts.headers.remove("tenure.key");

    // Remove the headers of the client's connection, but keep its wish for trailers or an upgrade.
    let wants_trailers = names_in(&parts.headers, &TE).iter().any(|name| name == "trailers");
    without_hops_in(&mut parts.headers, |name| routes.is_protected(name));
    parts.headers.remove(EXPECT);
    if wants_trailers {
        parts.headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if let Some(protocol) = upgrade {
        parts.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.insert(UPGRADE, protocol.clone());
    }

    // The result is an HTTP/1.1 request whose target has only a path and a query.
    if parts.uri.scheme().is_some() || parts.uri.authority().is_some() {
        let target = parts
            .uri
            .path_and_query()
            .cloned()
            .unwrap_or(http::uri::PathAndQuery::from_static("/"));
        parts.uri = http::Uri::from(target);
    }
    parts.version = Version::HTTP_11;
    Ok(())
}

/// Adds the `X-Forwarded-` headers, replacing any that an untrusted client sent.
fn forwarded(headers: &mut HeaderMap, peer: IpAddr, is_trusted: bool) {
    if !is_trusted {
        [FORWARDED, FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO]
            .iter()
            .for_each(|name| drop(headers.remove(name)));
    }
    let peer = peer.to_canonical().to_string();
    let before = names_in(headers, &FORWARDED_FOR);
    let all = if before.is_empty() { peer } else { format!("{}, {peer}", before.join(", ")) };
    if let Ok(all) = HeaderValue::from_str(&all) {
        headers.insert(FORWARDED_FOR, all);
    }
    if !headers.contains_key(FORWARDED_PROTO) {
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static("http"));
    }
    if !headers.contains_key(FORWARDED_HOST)
        && let Some(host) = headers.get(HOST).cloned()
    {
        headers.insert(FORWARDED_HOST, host);
    }
}

/// The name of the header that carries the idempotency key. `X-Idempotency-Key` is the fallback if
/// `Idempotency-Key` is missing.
fn key_header<'a>(name: &'a HeaderName, headers: &HeaderMap) -> &'a HeaderName {
    let is_older = *name == IDEMPOTENCY_KEY && !headers.contains_key(name);
    if is_older { &X_IDEMPOTENCY_KEY } else { name }
}

/// Headers that CORS preflights allow for the gate, even if the application does not know them.
const OWN_NAMES: [&str; 3] = ["idempotency-key", "x-idempotency-key", "fencing-token"];

fn without_own_names(headers: &mut HeaderMap) {
    let names = names_in(headers, &ACCESS_CONTROL_REQUEST_HEADERS);
    let others: Vec<String> = names
        .into_iter()
        .filter(|name| !OWN_NAMES.contains(&name.to_ascii_lowercase().as_str()))
        .collect();
    headers.remove(ACCESS_CONTROL_REQUEST_HEADERS);
    if let Some(others) =
        HeaderValue::from_str(&others.join(",")).ok().filter(|others| !others.is_empty())
    {
        headers.insert(ACCESS_CONTROL_REQUEST_HEADERS, others);
    }
}

fn allow_own_names(headers: &mut HeaderMap) {
    if headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        let mut names = names_in(headers, &ACCESS_CONTROL_ALLOW_HEADERS);
        names.extend(OWN_NAMES.map(str::to_owned));
        if let Ok(names) = HeaderValue::from_str(&names.join(", ")) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names);
        }
    }
}

/// The body of a response.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    App(UpstreamResponseBody),
    /// The frames that were already read, and then the rest.
    Buffered {
        buffered: VecDeque<Frame<Bytes>>,
        rest: Option<mpsc::Receiver<Result<Frame<Bytes>, BoxError>>>,
    },
}

impl From<Bytes> for ResponseBody {
    fn from(body: Bytes) -> Self {
        let buffered = if body.is_empty() { VecDeque::new() } else { [Frame::data(body)].into() };
        Self::Buffered { buffered, rest: None }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::App(body) => Pin::new(body).poll_frame(cx).map_err(BoxError::from),
            Self::Buffered { buffered, rest } => match (buffered.pop_front(), rest) {
                (Some(frame), _) => Poll::Ready(Some(Ok(frame))),
                (None, Some(rest)) => Poll::Ready(ready!(rest.poll_recv(cx))),
                (None, None) => Poll::Ready(None),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::App(body) => body.is_end_stream(),
            Self::Buffered { buffered, rest } => buffered.is_empty() && rest.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::App(body) => body.size_hint(),
            // Give no length if there are trailers, because some clients would then not read them.
            Self::Buffered { buffered, rest: None } if buffered.iter().all(Frame::is_data) => {
                SizeHint::with_exact(
                    buffered.iter().filter_map(Frame::data_ref).map(|data| data.len() as u64).sum(),
                )
            }
            Self::Buffered { .. } => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Load balancers keep idle connections for up to ten minutes. They must be the first to close
    /// them.
    #[test]
    fn idle_connections_of_proxies_are_kept_for_longer() {
        let routes = Routes::new(Settings::read("trusted_proxies = [\"203.0.113.7\"]").unwrap());
        let kept = |peer: &str| routes.head_timeout(peer.parse().unwrap()).as_secs();
        assert_eq!(["10.0.0.1", "::ffff:10.0.0.1", "203.0.113.7"].map(kept), [620; 3]);
        assert_eq!(["203.0.113.8", "2001:db8::1"].map(kept), [75; 2]);
    }
}
