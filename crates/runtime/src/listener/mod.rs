//! The listener: accepts client connections, and passes them to a protocol.
//!
//! - The number of connections is limited. When all slots are taken, a new connection evicts an
//!   idle one, or waits (`connection_limit.rs`).
//! - The port accepts TLS and plain text, and distinguishes them by the first byte (`tls.rs`).
//!   Without certificates, this costs nothing.
//! - The memory of all callers is charged to one memory budget (`limits/memory_budget.rs`).
//! - When the server stops, open calls may finish within the grace period. Then all remaining
//!   connections are closed.
//!
//! A [`Protocol`] interprets the bytes of a connection: see the crate `http`.

mod connection_limit;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_platform::PLATFORM;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::connection_limit::{ConnectionSlots, SharedSlots};
pub use self::connection_limit::{ConnectionUsage, OpenCall};
pub use self::tls::ListenerTls;
pub use self::tls::{MaybeTlsStream, TlsRejection};
use crate::config::HttpConfig;
use crate::limits::memory_budget::{ConnectionBudget, MemoryBudget};
use crate::metrics::Counter;

/// While a connection waits for a slot, the listener checks this often for idle ones to evict.
const EVICT_INTERVAL: Duration = Duration::from_millis(250);
/// How long connections without a call may take to close when the server stops.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after the system has refused to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub struct ClientInfo {
    pub address: SocketAddr,
    /// Whether it has reached a listener that only accepts connections from this machine.
    pub is_loopback_listener: bool,
    /// The common name of the client's certificate, if it presented one.
    pub(crate) certified: Option<Arc<str>>,
    /// The whole subject of that certificate, as in RFC 2253.
    pub subject: Option<Arc<str>>,
    /// If set, all calls on this connection are refused for this reason.
    pub rejection: Option<TlsRejection>,
    /// The connection's part of the memory budget.
    pub budget: Arc<ConnectionBudget>,
}

/// The state that all connections of one port share.
pub struct Port {
    pub config: HttpConfig,
    /// The port's TLS configuration. With `None`, only plain text is accepted.
    pub(crate) tls: Option<Arc<ListenerTls>>,
    pub memory_budget: Arc<MemoryBudget>,
    pub connections: Counter,
    pub stop: Shutdown,
    slots: Arc<SharedSlots>,
}

impl Port {
    pub fn new(config: HttpConfig, tls: Option<Arc<ListenerTls>>) -> Self {
        let memory_budget = MemoryBudget::new(config.buffer_bytes_max);
        Self {
            config,
            tls,
            memory_budget,
            connections: Counter::default(),
            stop: Shutdown::default(),
            slots: Arc::default(),
        }
    }

    /// Creates another port that shares this port's limits, connection slots and memory budget.
    pub fn sibling(&self, tls: Option<Arc<ListenerTls>>) -> Self {
        Self {
            memory_budget: self.memory_budget.clone(),
            slots: self.slots.clone(),
            ..Self::new(self.config.clone(), tls)
        }
    }
}

/// An open connection.
pub struct AcceptedConnection {
    pub stream: MaybeTlsStream,
    pub peer: ClientInfo,
    /// The connection's call counts, which the protocol updates. A connection without an open call
    /// may be closed.
    pub usage: Arc<ConnectionUsage>,
    /// The deadline for the connection's first request.
    pub deadline: Instant,
}

/// A protocol that is served on a port.
pub trait Protocol: Send + Sync + 'static {
    fn port(&self) -> &Port;

    /// Serves one connection until it closes, or until `port().stop` is triggered and its calls
    /// have finished.
    fn serve(self: Arc<Self>, connection: AcceptedConnection) -> impl Future<Output = ()> + Send;
}

/// Serves connections until `stop` is ready, then lets calls finish within the grace period and
/// returns.
pub async fn serve<P: Protocol>(
    protocol: &Arc<P>,
    listener: TcpListener,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let port = protocol.port();
    let mut slots = ConnectionSlots::new(port.config.connections_max, port.slots.clone());
    // An accepted connection that has no slot yet. While it waits, further connections wait in the
    // kernel's backlog.
    let mut waiting = None;
    let mut connections = JoinSet::new();
    let mut failures = 0_u32;
    let mut stop = std::pin::pin!(stop);
    let is_loopback = listener.local_addr()?.ip().to_canonical().is_loopback();

    // Reload the certificates in the background, except on a LAN port, where they never change. A
    // change may reject connections that are open.
    let tls = port.tls.clone();
    let mut tls_changes = tls.as_ref().map(|tls| tls.changes());
    let reload_task = match tls.clone() {
        Some(tls) if !tls.is_of_lan => {
            Some(AbortOnDrop(tokio::spawn(tls.reload_periodically()).abort_handle()))
        }
        _ => None,
    };

    loop {
        // Serve the waiting connection if a slot is free, and otherwise try to free one.
        if !slots.is_full()
            && let Some((stream, address)) = waiting.take()
        {
            let usage = Arc::new(ConnectionUsage::default());
            let serving = connection(protocol.clone(), stream, address, is_loopback, usage.clone());
            let task = connections.spawn(serving);
            slots.acquire(usage, task);
        }
        if waiting.is_some() {
            slots.evict_idle();
        }

        tokio::select! {
            biased;
            () = &mut stop => break,
            Some(ended) = connections.join_next_with_id() => {
                slots.release(ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            accepted = listener.accept(), if waiting.is_none() => match accepted {
                Ok(accepted) => waiting = Some(accepted),
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    // `accept` ran out of file descriptors or memory. Open connections continue,
                    // and free resources when they close.
                    failures += 1;
                    if failures.is_power_of_two() {
                        tracing::warn!(
                            %error,
                            "accepting a connection failed ({failures} times so far)"
                        );
                    }
                    slots.evict_idle();
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            () = tokio::time::sleep(EVICT_INTERVAL), if waiting.is_some() => {}
            () = changed(tls_changes.as_mut()) => {
                if let Some(tls) = &tls {
                    slots.close_rejected(tls);
                }
            }
        }
    }

    // Stop accepting, and announce the shutdown to the open connections.
    drop(reload_task);
    drop(waiting);
    drop(listener);
    port.stop.begin();

    // Idle connections are asked to close, but wait only briefly for them: some clients never
    // close, and some have never sent a request.
    let grace_deadline = Instant::now() + port.config.stop_grace;
    let idle_deadline = grace_deadline.min(Instant::now() + IDLE_CLOSE_TIMEOUT);
    let _ = tokio::time::timeout_at(idle_deadline, drain(&mut connections)).await;
    slots.close_idle();

    // Connections with open calls get the rest of the grace period.
    if tokio::time::timeout_at(grace_deadline, drain(&mut connections)).await.is_err() {
        tracing::info!(
            connections = connections.len(),
            "closing connections that are still in use"
        );
    }
    connections.shutdown().await;
    Ok(())
}

/// Waits for a change of the TLS configuration. Never returns if there can be none.
async fn changed(changes: Option<&mut watch::Receiver<u64>>) {
    let is_over = match changes {
        Some(changes) => changes.changed().await.is_err(),
        None => true,
    };
    if is_over {
        std::future::pending::<()>().await;
    }
}

/// Aborts a task when its owner is dropped.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn drain(connections: &mut JoinSet<()>) {
    while connections.join_next().await.is_some() {}
}

/// True for an `accept` error that affects only one connection, which died while in the kernel's
/// backlog.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | ConnectionRefused | Interrupted)
}

/// Sets up an accepted connection, with TLS if the client speaks it, and lets the protocol serve
/// it.
async fn connection<P: Protocol>(
    protocol: Arc<P>,
    stream: TcpStream,
    address: SocketAddr,
    is_loopback_listener: bool,
    usage: Arc<ConnectionUsage>,
) {
    let port = protocol.port();
    let mut peer = ClientInfo {
        address,
        is_loopback_listener,
        certified: None,
        subject: None,
        rejection: None,
        budget: port.memory_budget.connection_budget(),
    };
    configure_socket(&stream, port.config.unread_timeout);
    port.connections.add(1);
    let _open = OpenConnection(&port.connections);

    let deadline = Instant::now() + port.config.header_timeout;
    let stream = match &port.tls {
        None => MaybeTlsStream::Plain(stream),
        Some(tls) => {
            // Boxed, so that the task of a connection stays small.
            let Ok(Ok((stream, identity))) =
                tokio::time::timeout_at(deadline, Box::pin(tls.open(stream, address))).await
            else {
                // The client sent no request, so close silently. Port scans and TCP health probes
                // end here.
                return;
            };

            peer.subject = identity.subject();
            // The certificates of a LAN port name no user.
            peer.certified = identity.owner().filter(|_| !tls.is_of_lan);
            peer.rejection = tls.check_client(&identity);
            // This is the only place that sets the connection's identity, so `set` cannot fail.
            let _ = usage.identity.set(identity);
            stream
        }
    };

    protocol.clone().serve(AcceptedConnection { stream, peer, usage, deadline }).await;
}

/// Makes the socket send responses at once, and detect clients that have disappeared or stopped
/// reading. HTTP/1.1 has no ping of its own, and only the kernel can see how much was really sent.
pub fn configure_socket(stream: &TcpStream, unread_timeout: Duration) {
    // The kernel closes a silent connection at `unread_timeout`, however few probes it has sent by
    // then. There must be several, or one lost packet would end a long poll.
    const PROBES: u32 = 5;
    // These options count whole seconds.
    let idle = (unread_timeout / 2).max(Duration::from_secs(PROBES.into()));
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(idle)
        .with_interval(idle / PROBES)
        .with_retries(PROBES);
    let socket = socket2::SockRef::from(stream);
    // These calls fail only if the socket is closed already.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    PLATFORM.set_tcp_user_timeout(&socket, unread_timeout);
}

/// Counts an open connection, even if its task is aborted.
struct OpenConnection<'a>(&'a Counter);

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.sub(1);
    }
}

/// Records whether the listener is shutting down, and wakes tasks when shutdown begins.
#[derive(Default)]
pub struct Shutdown {
    begun: AtomicBool,
    notify: Arc<Notify>,
}

impl Shutdown {
    fn begin(&self) {
        self.begun.store(true, Ordering::SeqCst);
        self.notify.notify_waiters();
    }

    pub fn signal(&self) -> ShutdownSignal {
        ShutdownSignal { notified: Box::pin(self.notify.clone().notified_owned()), is_armed: false }
    }
}

/// Wakes its task when shutdown begins. It is created before the shutdown flag is read, so that a
/// shutdown in between is not missed.
pub struct ShutdownSignal {
    notified: Pin<Box<OwnedNotified>>,
    is_armed: bool,
}

impl ShutdownSignal {
    /// Returns true if shutdown has begun. The first call registers the task's waker, which must
    /// not change. Further calls only read a flag.
    pub fn is_triggered(&mut self, stop: &Shutdown, cx: &mut Context<'_>) -> bool {
        if !self.is_armed {
            self.is_armed = true;
            // Poll only to register the waker: the flag that is read below gives the same result.
            let _ = self.notified.as_mut().poll(cx);
        }
        stop.begun.load(Ordering::SeqCst)
    }

    /// Waits until shutdown has begun, in the task that also calls [`Self::is_triggered`].
    pub async fn wait(&mut self, stop: &Shutdown) {
        std::future::poll_fn(|cx| {
            if self.is_triggered(stop, cx) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_connection_survives_three_lost_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let timeout = crate::Config::default().http.unread_timeout;
        configure_socket(&stream, timeout);
        let socket = socket2::SockRef::from(&stream);
        assert!(
            socket.tcp_keepalive_time().unwrap() + 3 * socket.tcp_keepalive_interval().unwrap()
                < timeout
        );
    }
}
