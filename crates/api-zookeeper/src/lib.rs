//! ZooKeeper's protocol, so that ZooKeeper clients work with Tenure unchanged.
//!
//! What a connection can rely on:
//!
//! - Responses arrive in request order. Writes take effect in that order, and reads see the
//!   connection's earlier writes.
//! - A watch event arrives before any response that reflects the change, and after the response
//!   that set the watch.
//! - A read may be stale, but never older than what the client has seen on any member.
//!
//! The state machine enforces the order of writes: it rejects a write if the previous write was
//! lost, or if the session has a newer connection. The connection is then closed, and the client
//! reconnects and sets its watches again.
//!
//! This file accepts and authenticates connections. `session.rs` creates or resumes a session, and
//! `connection.rs` serves its requests, which `requests.rs` decodes. `reads.rs` serves reads from
//! the state.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod balance;
mod connection;
mod four_letter_words;
pub mod jute;
mod metrics;
mod reads;
pub mod requests;
mod sasl;
mod session;
mod socket;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tenure_runtime::audit::{AuditEntry, OpenRecord};
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Encoding, RequestMetadata};
use tenure_runtime::config::ZooKeeperLogins;
use tenure_runtime::listener::{AcceptedConnection, ClientInfo, Port, Protocol};
use tenure_runtime::{Config, Context, lock};
use tokio::net::TcpListener;
use tokio::time::timeout_at;

use self::balance::Rebalancer;
use self::connection::ClientConnection;
pub use self::four_letter_words::WORDS;
use self::metrics::ZooKeeperMetrics;
use self::session::{ConnectRequest, Session};
use self::socket::{CloseReason, Socket};

/// ZooKeeper's default for `jute.maxbuffer`. Its Java client accepts no larger response.
const JUTE_MAX: usize = 0xf_ffff;
/// The size limit of the connect request, which normally has 45 bytes.
const CONNECT_REQUEST_MAX: usize = 1 << 10;

/// Serves ZooKeeper clients.
pub struct ZooKeeperApi {
    port: Port,
    address: SocketAddr,
    context: Context,
    metrics: Arc<ZooKeeperMetrics>,
    /// The range of session timeouts, in milliseconds.
    timeouts: RangeInclusive<u64>,
    /// The maximum size of a write, in bytes.
    write_max: usize,
    /// The four-letter words that the configuration allows; `None` for all.
    allowed_words: Option<Vec<String>>,
    logins: ZooKeeperLogins,
    per_address_max: Option<NonZeroU32>,
    /// Open connections by address, if there is a limit.
    per_address: Mutex<HashMap<IpAddr, u32>>,
    balance: Mutex<Rebalancer>,
    /// Rate limits for log messages: for each topic, the start of the current minute and the number
    /// of lines since then.
    logged: Mutex<HashMap<&'static str, (Instant, u32)>>,
}

impl ZooKeeperApi {
    pub fn new(port: Port, address: SocketAddr, context: Context, config: &Config) -> Self {
        let metrics = Arc::new(ZooKeeperMetrics::new(address));
        context.register_metrics(metrics.clone());
        let ms = |time: Duration| time.as_millis() as u64;
        // Default to ZooKeeper's limit. Otherwise a client could write a znode that no client with
        // default settings can read.
        let is_default = config.max_request_bytes == Config::default().max_request_bytes;
        Self {
            port,
            address,
            context,
            metrics,
            timeouts: ms(config.zookeeper_min_session_timeout)
                ..=ms(config.zookeeper_max_session_timeout),
            write_max: if is_default { JUTE_MAX } else { config.max_request_bytes as usize },
            allowed_words: config.as_zookeeper.as_ref().and_then(|file| file.allowed_words.clone()),
            logins: config
                .as_zookeeper
                .as_ref()
                .map(|file| file.logins.clone())
                .unwrap_or_default(),
            per_address_max: config.zookeeper_max_client_connections,
            per_address: Mutex::default(),
            balance: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Serves connections until `stop` is ready.
    ///
    /// The futures are boxed so that the protocol is compiled in this crate, not in the caller's.
    pub fn listen(
        self: Arc<Self>,
        listener: TcpListener,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, std::io::Result<()>> {
        Box::pin(async move { tenure_runtime::listener::serve(&self, listener, stop).await })
    }

    /// Detects members that return to the cluster and plans the rebalancing of clients, until the
    /// server stops.
    pub async fn run_rebalancer(self: Arc<Self>) {
        loop {
            tokio::time::sleep(balance::TICK).await;
            let Some(peers) = self.context.peers.get() else { continue };
            let links = peers.stats().links;
            let links: Vec<_> = links
                .iter()
                .map(|link| (link.member, link.is_connected.then_some(link.connected_for)))
                .collect();
            let connections = self.metrics.connections.get();
            lock(&self.balance).tick(Instant::now(), &links, connections);
        }
    }

    /// Serves a new connection, which sends either a four-letter word or a request for a session.
    /// That first message must arrive by `deadline`.
    async fn serve_connection(
        &self,
        socket: &mut Socket,
        peer: ClientInfo,
        deadline: tokio::time::Instant,
    ) -> Result<(), CloseReason> {
        let _counted = self.count_address(peer.address.ip().to_canonical())?;

        // Load balancers connect and send nothing, which is not worth logging.
        let head = timeout_at(deadline, socket.head()).await.map_err(|_| CloseReason::Normal)??;
        // Even a connection that the listener has rejected may ask whether the server is alive.
        if let Some(rejection) = peer.rejection.filter(|_| head != *b"ruok") {
            return Err(CloseReason::Refused(rejection.status().message));
        }
        if let Some(word) = four_letter_words::parse(head) {
            socket.out.extend_from_slice(four_letter_words::respond(word, self).await?.as_bytes());
            return Ok(());
        }

        let hello = timeout_at(deadline, socket.frame(CONNECT_REQUEST_MAX))
            .await
            .map_err(|_| CloseReason::Normal)??;
        let hello = ConnectRequest::read(hello)?;

        // Authenticate the client and open its session. One audit record covers both.
        let audit = self.context.settings.audit.as_ref();
        let record = audit.map(|audit| {
            OpenRecord::new(audit.new_entry("/zookeeper/Connect", Some(peer.address), None))
        });
        let audit_entry = record.as_ref().map(|record| record.entry.clone());
        let context = match self.admit(&peer, audit_entry).await {
            Ok(context) => context,
            Err(reason) => {
                let is_refused = matches!(reason, CloseReason::Refused(_));
                if let Some(record) = record {
                    let code = if is_refused { "Unauthenticated" } else { "Unavailable" };
                    record.end_as(code, is_refused);
                }
                return Err(reason);
            }
        };

        let session = Session::open(self, &context, &hello, &peer, socket).await;
        if let Some(record) = record {
            let code = match &session {
                Ok(session) => {
                    record.entry.add_name("session", &session.id.0.to_string());
                    "OK"
                }
                Err(CloseReason::Failed(_)) => "Unavailable",
                Err(_) => "FailedPrecondition",
            };
            record.end_as(code, false);
        }

        let session = session?;
        ClientConnection::new(self, context, session, peer, socket).serve().await
    }

    /// Authenticates the client. Its permissions are checked later, on each read and write.
    async fn admit(
        &self,
        peer: &ClientInfo,
        audit_entry: Option<Arc<AuditEntry>>,
    ) -> Result<Context, CloseReason> {
        let call = RequestMetadata::from_client(peer.clone(), Encoding::Grpc, Default::default());
        let call = RequestMetadata { audit_entry, ..call };
        // With access control on, a ZooKeeper connection needs an authenticated user, like creating
        // a native session.
        let admitted = self.context.clone().admit(&call, "/tenure.v1.Sessions/Create").await;
        admitted.map_err(|auth_error| match auth_error {
            AuthError::Failed(failure) => CloseReason::Failed(failure),
            auth_error => CloseReason::Refused(auth_error.message().to_owned()),
        })
    }

    fn count_address(&self, address: IpAddr) -> Result<Option<CountedAddress<'_>>, CloseReason> {
        let Some(max) = self.per_address_max else { return Ok(None) };
        let mut per_address = lock(&self.per_address);
        let open = per_address.entry(address).or_default();
        if *open >= max.get() {
            self.metrics.refused_connections.add(1);
            let reason = format!(
                "its address already has {max} connections (--zookeeper-max-client-connections)"
            );
            return Err(CloseReason::Refused(reason));
        }
        *open += 1;
        Ok(Some(CountedAddress(self, address)))
    }

    /// Whether a log line about `topic` may be written. Clients retry rejected requests, often
    /// forever, so each topic gets only a few lines a minute.
    fn may_log(&self, topic: &'static str) -> bool {
        let mut logged = lock(&self.logged);
        let (since, lines) = logged.entry(topic).or_insert_with(|| (Instant::now(), 0));
        if since.elapsed() > Duration::from_secs(60) {
            *since = Instant::now();
            *lines = 0;
        }
        *lines = lines.saturating_add(1);
        *lines <= 10
    }
}

/// Counts a connection towards the per-address limit until dropped.
struct CountedAddress<'a>(&'a ZooKeeperApi, IpAddr);

impl Drop for CountedAddress<'_> {
    fn drop(&mut self) {
        let mut per_address = lock(&self.0.per_address);
        let open = per_address.remove(&self.1).unwrap_or(0);
        if open > 1 {
            per_address.insert(self.1, open - 1);
        }
    }
}

impl Protocol for ZooKeeperApi {
    fn port(&self) -> &Port {
        &self.port
    }

    async fn serve(
        self: Arc<Self>,
        AcceptedConnection { stream, peer, usage, deadline }: AcceptedConnection,
    ) {
        let client = peer.address;
        let mut socket = Socket::new(stream, usage);
        match self.serve_connection(&mut socket, peer, deadline).await {
            Err(CloseReason::Refused(reason)) if self.may_log("closed") => {
                tracing::warn!(%client, "closed the connection of a ZooKeeper client: {reason}");
            }
            Ok(()) | Err(CloseReason::Normal) => {}
            Err(reason) => {
                tracing::debug!(%client, ?reason, "closed the connection of a ZooKeeper client")
            }
        }
        socket.close().await;
    }
}
