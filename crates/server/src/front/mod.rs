//! Listens for clients, and gives their connections to a protocol.
//!
//! - The number of connections is limited. When all places are taken, a new connection gets the
//!   place of an idle one, or waits (`places.rs`).
//! - The port accepts TLS and plain text, and distinguishes them by the first byte (`tls.rs`).
//!   Without certificates, this costs nothing.
//! - The memory of all callers is counted in one account (`limits/account.rs`).
//! - When the server stops, open calls may finish within the grace period. Then everything else is
//!   closed.
//!
//! What the bytes of a connection mean is the business of its [`Protocol`]: see `doors/http`.

mod places;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::places::{AllPlaces, Places};
pub(crate) use self::places::{OpenCall, Usage};
pub(crate) use self::tls::DoorTls;
pub(crate) use self::tls::{Barred, Opened};
use crate::config::FrontConfig;
use crate::limits::account::{Account, Share};
use crate::metrics::Counter;

/// While a connection waits for a place, the front looks for idle ones this often.
const CHECK_AGAIN: Duration = Duration::from_millis(250);
/// How long connections without a call may take to close when the server stops.
const GOODBYE: Duration = Duration::from_millis(500);
/// The pause after the system has refused to accept a connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(500);

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    /// The common name of its certificate, if it has shown one.
    pub(crate) certified: Option<Arc<str>>,
    /// Why its calls are refused, if they are.
    pub(crate) barred: Option<Barred>,
    /// Its part of the account.
    pub(crate) share: Arc<Share>,
}

/// What the protocols of one port have in common.
pub(crate) struct Port {
    pub(crate) config: FrontConfig,
    /// `None`: only plain text is accepted.
    pub(crate) tls: Option<Arc<DoorTls>>,
    pub(crate) account: Arc<Account>,
    pub(crate) connections: Counter,
    pub(crate) stop: Stop,
    places: Arc<AllPlaces>,
}

impl Port {
    pub(crate) fn new(config: FrontConfig, tls: Option<Arc<DoorTls>>) -> Self {
        let (account, places) = (Account::new(config.buffer_bytes_max), Arc::default());
        Self { config, tls, account, connections: Counter::default(), stop: Stop::default(), places }
    }

    /// Another port, which shares the limits, the places and the account of this one.
    pub(crate) fn sibling(&self, tls: Option<Arc<DoorTls>>) -> Self {
        Self { account: self.account.clone(), places: self.places.clone(), ..Self::new(self.config.clone(), tls) }
    }
}

/// An open connection.
pub(crate) struct Connection {
    pub(crate) stream: Opened,
    pub(crate) peer: Peer,
    /// The protocol counts its calls here. A connection without an open call may be closed.
    pub(crate) usage: Arc<Usage>,
    /// The first request must arrive until then.
    pub(crate) deadline: Instant,
}

/// What is spoken on a port.
pub(crate) trait Protocol: Send + Sync + 'static {
    fn port(&self) -> &Port;

    /// Serves one connection until it ends, or until `port().stop` begins and its calls are
    /// answered.
    fn serve(self: Arc<Self>, connection: Connection) -> impl Future<Output = ()> + Send;
}

/// Serves connections until `stop` is ready, then lets calls finish for the grace and returns.
pub(crate) async fn serve<P: Protocol>(
    protocol: &Arc<P>,
    listener: TcpListener,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let port = protocol.port();
    let mut places = Places::new(port.config.connections_max, port.places.clone());
    // A connection that has no place yet. While it waits, others wait in the backlog of the
    // kernel.
    let mut waiting = None;
    let mut connections = JoinSet::new();
    let mut failures = 0_u32;
    let mut stop = std::pin::pin!(stop);
    let tls = port.tls.clone();
    let mut changes = tls.as_ref().map(|tls| tls.changes());
    let following = tls.clone().map(|tls| AbortOnDrop(tokio::spawn(tls.follow()).abort_handle()));
    loop {
        if !places.is_full()
            && let Some((stream, address)) = waiting.take()
        {
            let usage = Arc::new(Usage::default());
            let task = connections.spawn(connection(protocol.clone(), stream, address, usage.clone()));
            places.take(usage, task);
        }
        if waiting.is_some() {
            places.make_room();
        }
        tokio::select! {
            biased;
            () = &mut stop => break,
            Some(ended) = connections.join_next_with_id() => {
                places.give_back(ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            accepted = listener.accept(), if waiting.is_none() => match accepted {
                Ok(accepted) => waiting = Some(accepted),
                Err(error) if is_of_one_connection(&error) => {}
                Err(error) => {
                    // Out of file descriptors or memory. Open connections continue, and make
                    // room when they close.
                    failures += 1;
                    if failures.is_power_of_two() {
                        tracing::warn!(%error, "accepting a connection failed ({failures} times so far)");
                    }
                    places.make_room();
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            },
            () = tokio::time::sleep(CHECK_AGAIN), if waiting.is_some() => {}
            () = changed(changes.as_mut()) => {
                if let Some(tls) = &tls {
                    places.close_barred(tls);
                }
            }
        }
    }
    drop(following);
    drop(waiting);
    drop(listener);
    port.stop.begin();
    // Connections without a call are asked to close. Some clients never do, and some have never
    // sent a request.
    let all = Instant::now() + port.config.stop_grace;
    let _ = tokio::time::timeout_at(all.min(Instant::now() + GOODBYE), drain(&mut connections)).await;
    places.close_idle();
    if tokio::time::timeout_at(all, drain(&mut connections)).await.is_err() {
        tracing::info!(connections = connections.len(), "closing connections that are still in use");
    }
    connections.shutdown().await;
    Ok(())
}

/// Never returns if nothing can change.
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

/// True for errors of a single connection, which died in the backlog before it was accepted.
fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | ConnectionRefused | Interrupted)
}

async fn connection<P: Protocol>(protocol: Arc<P>, stream: TcpStream, address: SocketAddr, usage: Arc<Usage>) {
    let port = protocol.port();
    let mut peer = Peer { address, certified: None, barred: None, share: port.account.share() };
    prepare(&stream, port.config.unread_timeout);
    port.connections.add(1);
    let _open = OpenConnection(&port.connections);
    let deadline = Instant::now() + port.config.header_timeout;
    let stream = match &port.tls {
        None => Opened::Plain(stream),
        Some(tls) => {
            // Boxed, so that the task of a connection stays small.
            match tokio::time::timeout_at(deadline, Box::pin(tls.open(stream, address))).await {
                Ok(Ok((opened, identity))) => {
                    (peer.certified, peer.barred) = (identity.owner(), tls.judge(&identity));
                    // Nothing else sets it.
                    let _ = usage.identity.set(identity);
                    opened
                }
                // Nothing was asked, so nothing is answered: port scans and health probes end here.
                Ok(Err(_)) | Err(_) => return,
            }
        }
    };
    protocol.clone().serve(Connection { stream, peer, usage, deadline }).await;
}

/// Makes the socket send answers at once, and detect clients that have vanished or take nothing.
/// HTTP/1.1 has no ping of its own, and only the kernel knows how much was really sent.
fn prepare(stream: &TcpStream, unread_timeout: Duration) {
    /// The kernel closes a silent connection at the first probe after `unread_timeout`: three
    /// probes come before.
    const SILENCE: Duration = Duration::from_secs(15);
    const PROBES: u32 = 3;
    let keepalive = socket2::TcpKeepalive::new().with_time(SILENCE).with_interval(SILENCE / 3).with_retries(PROBES);
    let socket = socket2::SockRef::from(stream);
    // These calls fail only if the socket is closed already.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_tcp_user_timeout(Some(unread_timeout));
}

/// Counts an open connection, even if its task is aborted.
struct OpenConnection<'a>(&'a Counter);

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.sub(1);
    }
}

/// Records whether the front is stopping, and wakes tasks when the stop begins.
#[derive(Default)]
pub(crate) struct Stop {
    begun: AtomicBool,
    notify: Arc<Notify>,
}

impl Stop {
    fn begin(&self) {
        self.begun.store(true, Ordering::SeqCst);
        self.notify.notify_waiters();
    }

    pub(crate) fn bell(&self) -> Bell {
        Bell { notified: Box::pin(self.notify.clone().notified_owned()), is_armed: false }
    }
}

/// Wakes its task when the stop begins. It is created before the flag is read, so that a stop in
/// between is not missed.
pub(crate) struct Bell {
    notified: Pin<Box<OwnedNotified>>,
    is_armed: bool,
}

impl Bell {
    /// Returns true if the stop has begun. The first call registers the waker of the task, which
    /// must not change. Further calls only read a flag.
    pub(crate) fn has_rung(&mut self, stop: &Stop, cx: &mut Context<'_>) -> bool {
        if !self.is_armed {
            self.is_armed = true;
            // The result is the same as the flag, which is read below.
            let _ = self.notified.as_mut().poll(cx);
        }
        stop.begun.load(Ordering::SeqCst)
    }

    /// Waits until the stop has begun, in the task that also calls [`Self::has_rung`].
    pub(crate) async fn wait(&mut self, stop: &Stop) {
        std::future::poll_fn(|cx| if self.has_rung(stop, cx) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}
