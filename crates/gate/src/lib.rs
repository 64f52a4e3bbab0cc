//! `tenure gate`: a reverse proxy that runs each request with an idempotency key once.
//!
//! It works with any HTTP application, without changes to it. A client sends a POST or PATCH with
//! `Idempotency-Key: <random value>`, and sends it again with the same key if it gets no response.
//! The application sees the request once, and every repeat gets the stored response.
//!
//! # How it works
//!
//! - `proxy` receives all requests and forwards them. Most requests have no key and are streamed.
//! - `keyed` runs a request once for its key. The keys are stored in a Tenure server, so they
//!   survive a crash of the gate, and several gates in front of one application can share them.
//! - `backlog` holds such a request back until the application has accepted its connection.
//! - `records` detects that the keys were lost.
//! - `caller` identifies callers, so that no caller gets the response of another.
//! - `fence` refuses requests with a stale fencing token.
//! - `spool` keeps large bodies on disk, so that slow clients neither fill the memory nor block the
//!   application.
//! - [`config`] reads the settings file.
//!
//! # Limits
//!
//! If the application gives no response, the gate cannot know whether the request took effect. Then
//! it refuses all repeats until an operator or a hook has settled the outcome.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backlog;
mod caller;
pub mod config;
mod fence;
mod header_case;
#[expect(clippy::result_large_err, reason = "the error is the response, and a box would allocate")]
mod keyed;
mod logins;
mod metrics;
mod owner;
mod pages;
mod proxy;
mod records;
pub mod scope_changes;
mod spool;
mod upstream;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_client::Client;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use crate::keyed::{SCOPE_PREFIX, is_second_record, response_status};
pub use crate::owner::noted_request;
pub use crate::upstream::Upstream;

/// How long a stopping gate waits for uploads and for responses that stream, which may never end.
const STREAM_STOP_LIMIT: Duration = Duration::from_secs(8);
/// How long a stopping gate waits for its last responses to be sent.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);
/// The pause after a connection could not be accepted, for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The listeners, connections and settings with which a gate starts.
#[derive(Debug)]
pub struct Config {
    /// Accepts the connections of clients.
    pub listener: TcpListener,
    /// The listener for metrics and health checks.
    pub pages: TcpListener,
    /// The application that requests are forwarded to.
    pub upstream: Upstream,
    /// The settings from the file, or [`config::Settings::standard`].
    pub settings: config::Settings,
    /// The connection to the Tenure server that stores the keys.
    pub client: Client,
    /// The name of the application. Gates with the same name share their keys.
    pub service: String,
    /// The `tenure` command line that reaches the same server as `client`, such as
    /// `tenure --endpoints=127.0.0.1:4000`.
    pub command: String,
    /// The directory for temporary files with large bodies.
    pub directory: PathBuf,
    /// Requests with a key are refused until this is true: see [`scope_changes`].
    pub keys_are_usable: watch::Receiver<bool>,
}

/// A running gate.
#[derive(Debug)]
pub struct Gate {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    /// A channel that closes once no request is running, for graceful shutdown.
    idle: mpsc::Receiver<std::convert::Infallible>,
    draining: watch::Sender<bool>,
    request_limit: Duration,
    upstream: Arc<Upstream>,
    tasks: JoinSet<()>,
}

impl Gate {
    /// Starts the gate.
    ///
    /// # Errors
    /// If the address of a listener cannot be read.
    pub fn start(config: Config) -> io::Result<Self> {
        let address = config.listener.local_addr()?;
        let (stop, stopped) = watch::channel(false);
        let (busy, idle) = mpsc::channel(1);
        let draining = watch::Sender::new(false);
        let request_limit = request_limit(&config.settings);

        let upstream = Arc::new(config.upstream);
        let mut tasks = JoinSet::new();
        tasks.spawn(upstream.clone().close_idle());

        let gate = Arc::new(proxy::GateState {
            client: config.client,
            upstream: upstream.clone(),
            routes: proxy::Routes::new(config.settings),
            fences: fence::Fences::default(),
            tokens: records::TokenTracker::default(),
            metrics: metrics::Metrics::default(),
            spool_dir: spool::SpoolDir::new(config.directory),
            reading: Semaphore::new(keyed::READING_KIB_MAX),
            service: config.service,
            command: config.command,
            keys_are_usable: config.keys_are_usable,
            busy,
            draining: draining.clone(),
        });

        // Serve both ports, with one task for each connection.
        let pages_gate = gate.clone();
        tasks.spawn(accept(config.pages, move |stream, _| {
            drop(tokio::spawn(pages::serve(pages_gate.clone(), stream)))
        }));
        tasks.spawn(accept(config.listener, move |stream, peer| {
            tokio::spawn(gate.clone().connection(stream, peer.ip(), stopped.clone()));
        }));
        Ok(Self { address, stop, idle, draining, request_limit, upstream, tasks })
    }

    /// The address where clients connect.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The longest time that [`Self::stop`] takes: 14 s more than the longest `timeout`.
    #[must_use]
    pub fn stop_limit(settings: &config::Settings) -> Duration {
        request_limit(settings).saturating_add(STREAM_STOP_LIMIT + FLUSH_LIMIT)
    }

    /// Stops accepting connections, and waits for running requests.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        self.tasks.shutdown().await;
        let _ = timeout(STREAM_STOP_LIMIT, self.idle.recv()).await;
        self.draining.send_replace(true);
        self.upstream.backlog.close();
        let limit = self.request_limit;
        if !self.draining.is_closed() {
            tracing::info!("waiting up to {limit:?} for running requests; Ctrl-C stops at once");
        }
        if timeout(limit, self.draining.closed()).await.is_err() {
            tracing::warn!("some requests are still running: their outcome will be unknown");
        }
        let _ = timeout(FLUSH_LIMIT, self.idle.recv()).await;
    }
}

/// How long a request of any route may take, including the storing of its response.
fn request_limit(settings: &config::Settings) -> Duration {
    settings
        .routes
        .iter()
        .map(|route| route.timeout)
        .max()
        .unwrap_or_default()
        .saturating_add(keyed::STORE_WAIT)
}

async fn accept(listener: TcpListener, serve: impl Fn(TcpStream, SocketAddr)) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => serve(stream, peer),
            Err(error) => {
                tracing::warn!(%error, "a connection was not accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
