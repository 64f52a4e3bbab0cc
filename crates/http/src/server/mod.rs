//! gRPC, JSON and web pages on one port, over HTTP/1.1 or HTTP/2 (with prior knowledge).
//!
//! - One task serves all calls of a connection. A call that waits, or whose caller reads slowly,
//!   delays no other call.
//! - Everything that a client can make the server hold has a limit: the streams of a connection,
//!   the size of messages, windows and response queues, and the time in which a request must
//!   arrive. Memory that grows with the number of callers is charged to the memory budget.
//! - A call ends when its caller resets it, disconnects or lets the deadline pass: its future is
//!   dropped.
//! - When the server stops, unary calls may finish within the grace period, and streams end with
//!   `Unavailable`.
//! - A large response is sent as fast as its caller reads. A caller that does not read at all loses
//!   its stream (`send.rs`).
//!
//! `h2` handles the frames of HTTP/2, and `hyper` handles HTTP/1.1. gRPC needs little beyond that:
//! five bytes before each message, and a trailer (`grpc.rs`). This makes short calls a third
//! cheaper than the general gRPC stack.

mod grpc;
mod http1;
mod http2;
mod route;
mod send;
mod socket;

use std::collections::HashMap;
use std::io;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use tokio::net::TcpListener;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::grpc::deadline;
use self::route::TowerCall;
use self::send::SendError;
use self::socket::{HttpVersion, Socket};
use crate::body::Body;
use crate::origin_check::OriginCheck;
use crate::pages::Health;
use crate::transcode::Transcoder;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use std::time::Duration;
use tenure_runtime::call::{Code, Method, RequestMetadata, Router, UnaryFuture};
use tenure_runtime::config::HttpConfig;
use tenure_runtime::limits::memory_budget::ConnectionBudget;
use tenure_runtime::listener::ClientInfo;
use tenure_runtime::listener::{AcceptedConnection, ListenerTls, Port, Protocol};
use tenure_runtime::metrics::{Counter, DurationHistogram, Exposition};

/// An API that routes and decodes its HTTP requests itself, instead of defining gRPC methods.
pub trait HttpApi: Send + Sync {
    /// Whether a request on a port that is shared with other APIs is meant for this one.
    fn claims(&self, _headers: &HeaderMap) -> bool {
        false
    }

    fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        peer: ClientInfo,
    ) -> BoxFuture<'static, Response<Body>>;
}

/// An HTTP server with its services, ready to serve on listeners.
#[derive(Clone)]
pub struct HttpServer {
    state: Arc<ServerState>,
}

/// The state that all connections of an HTTP server share.
pub struct ServerState {
    port: Port,
    pub(crate) router: Router,
    pub(crate) calls: HashMap<&'static str, MethodMetrics>,
    /// The JSON transcoder. Like `tower` and `openapi`, it is created on first use: a member that
    /// serves only gRPC does not need the decoded descriptors, which take megabytes.
    transcoder: OnceLock<Transcoder>,
    tower: OnceLock<HashMap<&'static str, TowerCall>>,
    pub(crate) openapi: OnceLock<bytes::Bytes>,
    pub(crate) health: Arc<dyn Health>,
    pub(crate) stats: HttpMetrics,
    pub(crate) origin_check: OriginCheck,
    /// The server whose metrics this one exposes. `None` if it exposes its own.
    metrics_source: Option<Arc<ServerState>>,
    /// An additional API with its own HTTP routes. It serves every request if `is_dedicated` is
    /// set, and otherwise only the requests that it claims.
    mounted: OnceLock<Arc<dyn HttpApi>>,
    is_dedicated: bool,
}

impl HttpServer {
    pub fn new(router: Router, health: Arc<dyn Health>, config: HttpConfig) -> Self {
        Self::with_tls(router, health, config, None)
    }

    pub fn with_tls(
        router: Router,
        health: Arc<dyn Health>,
        config: HttpConfig,
        tls: Option<Arc<ListenerTls>>,
    ) -> Self {
        let calls = router.paths().map(|path| (path, MethodMetrics::default())).collect();
        let state = ServerState {
            transcoder: OnceLock::new(),
            tower: OnceLock::new(),
            openapi: OnceLock::new(),
            stats: HttpMetrics::default(),
            origin_check: OriginCheck::new(&config.allowed_hosts),
            port: Port::new(config, tls),
            router,
            calls,
            health,
            metrics_source: None,
            mounted: OnceLock::new(),
            is_dedicated: false,
        };
        Self { state: Arc::new(state) }
    }

    /// Serves only the plain pages, such as health and metrics, for a separate monitoring port.
    pub fn pages(&self, tls: Option<Arc<ListenerTls>>) -> Self {
        Self { state: Arc::new(self.sibling(tls)) }
    }

    /// Passes the requests that `api` claims to it. A server has at most one such API.
    pub fn mount(&self, api: Arc<dyn HttpApi>) {
        self.state.mounted.get_or_init(|| api);
    }

    /// Serves only `api`, for a port of its own. That port also accepts `host` in the `Host`
    /// header, and closes connections that are idle for `idle_timeout`.
    pub fn dedicated(
        &self,
        api: Arc<dyn HttpApi>,
        tls: Option<Arc<ListenerTls>>,
        host: &str,
        idle_timeout: Duration,
    ) -> Self {
        let mut state =
            ServerState { mounted: OnceLock::from(api), is_dedicated: true, ..self.sibling(tls) };
        state.origin_check =
            OriginCheck::new(&[&state.config.allowed_hosts[..], &[host.to_owned()]].concat());
        state.port.config.header_timeout = idle_timeout;
        Self { state: Arc::new(state) }
    }

    /// The state for another listener, with the same limits but no services.
    fn sibling(&self, tls: Option<Arc<ListenerTls>>) -> ServerState {
        ServerState {
            transcoder: OnceLock::new(),
            tower: OnceLock::from(HashMap::new()),
            openapi: OnceLock::new(),
            stats: HttpMetrics::default(),
            origin_check: OriginCheck::new(&self.state.config.allowed_hosts),
            port: self.state.port.sibling(tls),
            router: Router::new(),
            calls: HashMap::new(),
            health: self.state.health.clone(),
            metrics_source: Some(self.state.clone()),
            mounted: OnceLock::new(),
            is_dedicated: false,
        }
    }

    /// Starts an in-process unary call.
    pub fn unary(&self, path: &str, call: RequestMetadata, message: bytes::Bytes) -> UnaryFuture {
        match self.state.router.find(path) {
            Some(Method::Unary(method)) => method(call, message),
            _ => Box::pin(std::future::ready(Err(self.state.router.unknown(path)))),
        }
    }

    /// A listener for another protocol, which shares this server's limits and memory budget.
    pub fn port(&self, tls: Option<Arc<ListenerTls>>) -> Port {
        self.state.port.sibling(tls)
    }

    /// A new part of this server's memory budget, for callers that have no connection.
    pub fn connection_budget(&self) -> Arc<ConnectionBudget> {
        self.state.memory_budget.connection_budget()
    }

    /// Serves connections until `stop` is ready, then gives open calls the grace period to finish.
    ///
    /// The futures are boxed so that the server's code is compiled in this crate, not in the
    /// caller's.
    pub fn serve(
        &self,
        listener: TcpListener,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, io::Result<()>> {
        let state = self.state.clone();
        Box::pin(async move { tenure_runtime::listener::serve(&state, listener, stop).await })
    }
}

impl Deref for ServerState {
    type Target = Port;

    fn deref(&self) -> &Port {
        &self.port
    }
}

impl Protocol for ServerState {
    fn port(&self) -> &Port {
        &self.port
    }

    async fn serve(self: Arc<Self>, connection: AcceptedConnection) {
        let AcceptedConnection { stream, peer, usage, deadline } = connection;
        let mut socket = Socket::new(stream, self.clone(), peer.budget.clone());
        match timeout_at(deadline, socket.sniff()).await {
            Ok(Ok(HttpVersion::Http2)) => http2::serve(self, socket, peer, usage).await,
            Ok(Ok(HttpVersion::Http1)) => http1::serve(self, socket, peer, usage).await,
            // The client sent no request, as with port scans and TCP health probes.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// etcd's server-streaming methods. The router does not distinguish them from bidirectional
/// streams.
const SERVER_STREAMS: [&str; 3] = ["Snapshot", "RangeStream", "Observe"];

/// Counters of all connections.
#[derive(Default)]
pub struct HttpMetrics {
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    /// Streams and connections that ended because their callers did not read.
    unread_streams: Counter,
    unread_connections: Counter,
}

/// The default buckets of Prometheus' client libraries, in seconds.
const CALL_BOUNDS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Counters of one method.
pub struct MethodMetrics {
    started: Counter,
    handled: [Counter; 17],
    times: DurationHistogram,
}

impl Default for MethodMetrics {
    fn default() -> Self {
        Self {
            started: Counter::default(),
            handled: Default::default(),
            times: DurationHistogram::new(CALL_BOUNDS),
        }
    }
}

impl MethodMetrics {
    pub(crate) fn start(&self) -> Instant {
        self.started.add(1);
        Instant::now()
    }

    pub(crate) fn end(&self, started_at: Instant, code: Code) {
        self.handled[usize::from(code.number())].add(1);
        self.times.record(started_at.elapsed());
    }
}

impl ServerState {
    pub(crate) fn transcoder(&self) -> &Transcoder {
        self.transcoder.get_or_init(Transcoder::new)
    }

    /// The generated gRPC services (reflection and health), by name.
    pub(crate) fn tower(&self) -> &HashMap<&'static str, TowerCall> {
        self.tower.get_or_init(|| {
            route::tower_services().unwrap_or_else(|error| {
                tracing::error!(%error, "gRPC reflection and health are not served");
                HashMap::new()
            })
        })
    }

    /// Counts a response that was not sent completely, and returns the reason for the reset.
    fn record_unsent(&self, error: &SendError) -> h2::Reason {
        if let SendError::Closed = error {
            return h2::Reason::CANCEL;
        }
        tracing::debug!("a stream ends: {error}");
        self.stats.unread_streams.add(1);
        h2::Reason::ENHANCE_YOUR_CALM
    }

    /// True if this is a monitoring port, which serves only pages such as health and metrics.
    pub(crate) fn is_for_pages(&self) -> bool {
        self.metrics_source.is_some()
    }

    /// Renders the metrics page.
    pub(crate) fn metrics(&self) -> String {
        if let Some(other) = &self.metrics_source {
            return other.metrics();
        }

        let mut out = Exposition::new();
        self.calls_metrics(&mut out);

        let stats = &self.stats;
        let help = "The total number of bytes received from grpc clients.";
        out.counter(
            "etcd_network_client_grpc_received_bytes_total",
            help,
            &[],
            stats.received_bytes.get() as f64,
        );
        let help = "The total number of bytes sent to grpc clients.";
        out.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            help,
            &[],
            stats.sent_bytes.get() as f64,
        );

        let help = "Open client connections.";
        out.gauge("tenure_client_connections", help, &[], self.connections.get() as f64);
        self.memory_budget.metrics(&mut out);

        let help = "Streams and connections ended because the caller did not read the responses.";
        for (kind, count) in
            [("stream", &stats.unread_streams), ("connection", &stats.unread_connections)]
        {
            out.counter("tenure_unread_ended_total", help, &[("kind", kind)], count.get() as f64);
        }

        self.health.metrics(&mut out);
        tenure_runtime::metrics::process(&mut out);
        out.into_text()
    }

    /// Writes how many calls of each method have started and ended, and how long they took.
    fn calls_metrics(&self, out: &mut Exposition) {
        let mut calls: Vec<_> = self.calls.iter().collect();
        calls.sort_unstable_by_key(|(path, _)| **path);
        let labels = |path: &'static str| {
            let (service, method) = path[1..].rsplit_once('/').unwrap_or(("", path));
            let kind = match self.router.find(path) {
                Some(Method::Stream(_)) if SERVER_STREAMS.contains(&method) => "server_stream",
                Some(Method::Stream(_)) => "bidi_stream",
                _ => "unary",
            };
            [("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)]
        };

        for (path, stats) in &calls {
            let help = "Total number of RPCs started on the server.";
            out.counter(
                "grpc_server_started_total",
                help,
                &labels(path),
                stats.started.get() as f64,
            );
        }

        for (path, stats) in &calls {
            let [method, service, kind] = labels(path);
            for code in Code::ALL {
                let count = stats.handled[usize::from(code.number())].get();
                // A series for every method and status code would take a thousand lines. So `OK` is
                // always listed, and other codes only once they occur.
                if count == 0 && code != Code::Ok {
                    continue;
                }
                let labels = [("grpc_code", code.name()), method, service, kind];
                let help = "Total number of RPCs completed on the server, regardless of success or \
                    failure.";
                out.counter("grpc_server_handled_total", help, &labels, count as f64);
            }
        }

        // A histogram takes fourteen lines, so list only the methods that have been called.
        for (path, stats) in calls.iter().filter(|(_, stats)| stats.started.get() > 0) {
            let help = "Histogram of response latency (seconds) of gRPC that had been \
                application-level handled by the server.";
            out.histogram(
                "grpc_server_handling_seconds",
                help,
                &labels(path),
                &stats.times.snapshot(),
            );
        }
    }
}
