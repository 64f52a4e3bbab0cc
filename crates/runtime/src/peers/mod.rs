//! The connections between members: frames over TCP, with mutual TLS if the members have a secret
//! or certificates.
//!
//! Each member dials every other one, and sends only on connections that it dialled. So a pair of
//! members has two connections for messages. Snapshot chunks use a third and a fourth, which are
//! dialled when there is something to send and closed when they are idle.
//!
//! Guarantees for the driver, which receives the events of this module:
//!
//! - Frames are received and sent only after the driver has accepted the peer's hello.
//! - The frames of one connection arrive in order, whole, and at most once. Frames can be lost, and
//!   may be reordered across connections.
//! - `send` never waits. If the queue is full, it drops the new frame.
//! - `Closed` is reported for each message connection that ends, with the number of remaining
//!   connections to the same peer process. The end of a process is reported as soon as the kernel
//!   notices it. `Closed` with no remaining connections is never reported between the check of a
//!   hello and its connection.
//! - Large transfers delay only other large transfers. Each connection has a limit on the bytes
//!   that the driver has not processed yet, and is not read beyond it.
//! - Unidentified connections cannot lock members out. Each member has reserved slots, and among
//!   unidentified connections, the silent ones are evicted for new ones.
//!
//! If the network fails silently, the members' heartbeats detect it first. The kernel drops the
//! connection after some seconds, so that a new one is made once the network is back. Without TLS,
//! members do not prove their identity: every hello is trusted.

mod accept;
mod dial;
mod frame;
pub mod invite;
mod join;
pub mod join_token;
mod queue;
#[cfg(test)]
mod tests;
mod tls;
pub mod trust;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tenure_machine::{MemberId, MemberRecord};
use tenure_platform::PLATFORM;
use tenure_replica::{
    Hello, Lane, PeerRefusal, RejoinRequest, RejoinResponse, is_loopback, is_unspecified,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::lock;
use dial::Link;
use frame::FrameError;
pub(crate) use join::fetch_secrets;
pub(crate) use tls::{CERT_LIFETIME, PeerTls};

/// Events and requests for the driver. If the driver drops a reply sender, the connection that
/// waits for the reply is closed.
pub enum PeerEvent {
    /// A connection is about to be dialled, and needs this member's hello.
    OwnHello { reply: oneshot::Sender<Hello> },
    /// The other side of a connection has sent its hello. The reply is this member's own hello, or
    /// why it refuses the other member.
    Greeting { hello: Box<Hello>, lane: Lane, reply: oneshot::Sender<Result<Hello, PeerRefusal>> },
    /// A message connection has closed. `left` is the number of connections still open to or from
    /// the same peer process.
    Closed { member: MemberId, boot: u64, left: usize },
    /// A peer has refused this member's hello.
    Refused { by: MemberId, refusal: PeerRefusal },
    /// A new member wants to join as `member`. The reply is its record in the table of members.
    Joining { member: MemberId, reply: oneshot::Sender<Option<MemberRecord>> },
    /// A new member at this peer address requests its identity. The error explains why no member is
    /// expected there.
    Invite { address: String, reply: oneshot::Sender<Result<join_token::JoinToken, String>> },
    /// An authenticated process has lost the data of a member, and wants to replace it.
    Rejoin { request: RejoinRequest, reply: oneshot::Sender<RejoinResponse> },
    /// The frames from one socket read. Further reads may be blocked until the flow control credit
    /// is dropped.
    Frames { from: MemberId, boot: u64, lane: Lane, frames: Vec<Bytes>, credit: Credit },
}

/// Flow control credit of a connection. The driver drops it after it has processed the frames.
pub struct Credit {
    _permit: OwnedSemaphorePermit,
}

/// The connections to all peers. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<PeersShared>,
}

/// The state of the connections to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    pub member: MemberId,
    pub name: String,
    /// The connected address or, while disconnected, all the addresses being tried.
    pub address: String,
    /// This member can send messages to the peer.
    pub is_connected: bool,
    /// How long the peer has been connected.
    pub connected_for: Duration,
    /// Why the peer is disconnected; empty while it is connected.
    pub(crate) last_error: String,
    pub messages: LaneStats,
    pub bulk: LaneStats,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneStats {
    /// How often this member has connected to the peer.
    pub connects: u64,
    pub sent_frames: u64,
    pub sent_bytes: u64,
    pub received_frames: u64,
    pub received_bytes: u64,
    /// Frames dropped because the queue was full.
    pub dropped_full: u64,
    /// Frames dropped because there was no connection.
    pub dropped_down: u64,
    pub queued_bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    pub links: Vec<LinkStats>,
    /// Open connections that other members dialled.
    pub inbound: usize,
    /// Unidentified connections that were evicted by newer ones.
    pub inbound_excess: u64,
    /// Frames dropped because their recipient is not a known peer.
    pub dropped_unknown: u64,
}

impl Peers {
    /// Starts to listen, and dials no member yet. `send_event` is called from runtime tasks and
    /// while a lock is held, so it must neither block nor call back into this module.
    pub fn start(
        listeners: Vec<TcpListener>,
        tls: Option<Arc<PeerTls>>,
        limits: PeerLimits,
        send_event: impl Fn(PeerEvent) + Send + Sync + 'static,
    ) -> Self {
        let shared = Arc::new(PeersShared {
            send_event: Box::new(send_event),
            tls,
            inbound: AtomicUsize::new(0),
            limits,
            runtime: tokio::runtime::Handle::current(),
            links: Mutex::default(),
            processes: Mutex::default(),
            accepted: Mutex::default(),
            logged: Mutex::default(),
            is_stopping: watch::Sender::new(false),
            accepting: Mutex::default(),
            inbound_excess: AtomicU64::new(0),
            dropped_unknown: AtomicU64::new(0),
        });
        let accepting = tokio::spawn(accept::run(shared.clone(), listeners));
        *lock(&shared.accepting) = Some(accepting);
        Self { shared }
    }

    /// Sets the members to dial: id, name and each `host:port` where the member may be, best first.
    /// This member itself is not in the list. A connection is replaced only if a different address
    /// has become the best one. Connections with members that are no longer listed are closed.
    pub fn set_peers(&self, peers: Vec<(MemberId, String, Vec<String>)>) {
        let shared = &self.shared;
        let mut links = lock(&shared.links);
        if *shared.is_stopping.borrow() {
            return;
        }
        let removed: Vec<MemberId> = links
            .keys()
            .copied()
            .filter(|member| !peers.iter().any(|(id, _, _)| id == member))
            .collect();
        for member in removed {
            links.remove(&member);
            lock(&shared.accepted).retain(|(id, _), _| *id != member);
        }
        for (member, name, addresses) in peers {
            if links
                .get(&member)
                .is_some_and(|link| link.name == name && link.update_addresses(&addresses))
            {
                continue;
            }
            // Dropping the old link aborts its tasks.
            links.insert(member, PeerLink::start(shared, member, name, addresses));
        }
    }

    /// Closes the connections of a member that has sent an invalid message. The member may
    /// reconnect.
    pub(crate) fn disconnect(&self, member: MemberId, reason: &str) {
        let mut accepted = lock(&self.shared.accepted);
        let removed: Vec<_> = accepted.extract_if(.., |(id, _), _| *id == member).collect();
        drop(accepted);
        for (_, close_sender) in removed {
            // Ignore send errors: they mean that the connection has already closed.
            let _ =
                close_sender.send(format!("member {member} sent an impossible message: {reason}"));
        }
    }

    /// Queues a message. Returns false if it was dropped: the queue is full, or the member is not
    /// connected or unknown.
    pub(crate) fn send(&self, to: MemberId, lane: Lane, message: Vec<u8>) -> bool {
        let links = lock(&self.shared.links);
        let Some(link) = links.get(&to).filter(|_| message.len() <= frame::BODY_MAX) else {
            self.shared.dropped_unknown.fetch_add(1, Ordering::Relaxed);
            return false;
        };
        link.lane(lane).queue.push(message)
    }

    pub fn stats(&self) -> PeerStats {
        let shared = &self.shared;
        PeerStats {
            links: lock(&shared.links).iter().map(|(member, link)| link.stats(*member)).collect(),
            inbound: shared.inbound.load(Ordering::Relaxed),
            inbound_excess: shared.inbound_excess.load(Ordering::Relaxed),
            dropped_unknown: shared.dropped_unknown.load(Ordering::Relaxed),
        }
    }

    /// Waits briefly for queued messages to be sent, then closes all connections.
    pub async fn stop(&self) {
        let shared = &self.shared;
        let deadline = Instant::now() + shared.limits.flush_timeout;
        while lock(&shared.links).values().any(PeerLink::has_unsent) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Set the flag under the lock, so that no link is added afterwards.
        let links = {
            let mut links = lock(&shared.links);
            shared.is_stopping.send_replace(true);
            std::mem::take(&mut *links)
        };
        for (_, mut link) in links {
            link.tasks.shutdown().await;
        }
        let accepting = lock(&shared.accepting).take();
        if let Some(accepting) = accepting {
            let _ = accepting.await;
        }
    }
}

/// The two connections to one peer (for messages and for bulk transfers), and their tasks.
struct PeerLink {
    name: String,
    messages: Arc<Link>,
    bulk: Arc<Link>,
    tasks: JoinSet<()>,
}

impl PeerLink {
    fn start(
        shared: &Arc<PeersShared>,
        member: MemberId,
        name: String,
        addresses: Vec<String>,
    ) -> Self {
        let link = |lane| {
            Arc::new(Link::new(shared.clone(), lane, member, name.clone(), addresses.clone()))
        };
        let messages = link(Lane::Messages);
        let bulk = link(Lane::Bulk);

        let mut tasks = JoinSet::new();
        for link in [&messages, &bulk] {
            tasks.spawn_on(dial::run(link.clone()), &shared.runtime);
        }
        Self { name, messages, bulk, tasks }
    }

    /// Updates the peer's addresses. Returns false if a new connection must be made, because
    /// another address has become the best one.
    fn update_addresses(&self, addresses: &[String]) -> bool {
        {
            let state = lock(&self.messages.state);
            if state.addresses == addresses {
                return true;
            }
            let best = addresses.first();
            if state.connected_at.is_some()
                && state.addresses.first() != best
                && best != Some(&state.connected_address)
            {
                return false;
            }
        }
        for link in [&self.messages, &self.bulk] {
            addresses.clone_into(&mut lock(&link.state).addresses);
            link.is_up.notify_waiters();
        }
        true
    }

    fn lane(&self, lane: Lane) -> &Arc<Link> {
        match lane {
            Lane::Messages => &self.messages,
            Lane::Bulk => &self.bulk,
        }
    }

    /// True if the message lane is connected and has queued frames.
    fn has_unsent(&self) -> bool {
        self.messages.is_connected() && self.messages.queue.bytes() > 0
    }

    fn stats(&self, member: MemberId) -> LinkStats {
        let messages = self.messages.stats();
        let bulk = self.bulk.stats();

        let state = lock(&self.messages.state);
        let is_connected = state.connected_at.is_some();
        LinkStats {
            member,
            name: self.name.clone(),
            address: if is_connected {
                state.connected_address.clone()
            } else {
                state.addresses.join(", ")
            },
            is_connected,
            connected_for: state.connected_at.map_or(Duration::ZERO, |at| at.elapsed()),
            last_error: state.last_error.clone(),
            messages,
            bulk,
        }
    }
}

/// Sizes and timeouts of peer connections. Only tests change them.
#[derive(Clone, Debug)]
pub struct PeerLimits {
    /// The maximum number of connections that have not yet identified themselves. Members have
    /// their own reserved slots, for one message and one bulk connection each.
    unidentified_max: usize,
    queue_bytes: usize,
    /// The flow control window of a message connection: the maximum bytes received but not yet
    /// processed by the driver.
    messages_window: usize,
    bulk_window: usize,
    /// How long a new connection may be silent.
    silence: Duration,
    handshake: Duration,
    bulk_idle: Duration,
    /// The TCP user timeout: the kernel drops a message connection after this long without an ACK.
    /// A longer timeout would slow recovery from a network failure, because retransmissions back
    /// off.
    unacknowledged: Duration,
    /// How long a stop waits for queued messages to be sent.
    flush_timeout: Duration,
}

impl Default for PeerLimits {
    fn default() -> Self {
        Self {
            unidentified_max: 256,
            queue_bytes: 32 << 20,
            messages_window: 16 << 20,
            bulk_window: 4 << 20,
            silence: Duration::from_secs(1),
            handshake: Duration::from_secs(3),
            bulk_idle: Duration::from_secs(30),
            unacknowledged: Duration::from_secs(2),
            flush_timeout: Duration::from_millis(200),
        }
    }
}

struct PeersShared {
    send_event: Box<dyn Fn(PeerEvent) + Send + Sync>,
    tls: Option<Arc<PeerTls>>,
    limits: PeerLimits,
    /// The runtime for link tasks, because `set_peers` is called from a thread outside the runtime.
    runtime: tokio::runtime::Handle,
    links: Mutex<BTreeMap<MemberId, PeerLink>>,
    /// The connection count of each peer process, by member and boot id.
    processes: Mutex<BTreeMap<(MemberId, u64), PeerProcess>>,
    /// For each peer and lane (message or bulk), a sender that closes the newest inbound
    /// connection. It either sends a reason, or is dropped when a newer connection replaces the old
    /// one.
    accepted: Mutex<BTreeMap<(MemberId, Lane), oneshot::Sender<String>>>,
    /// The errors on inbound connections that have been logged, and when.
    logged: Mutex<BTreeMap<(IpAddr, String), Instant>>,
    is_stopping: watch::Sender<bool>,
    accepting: Mutex<Option<JoinHandle<()>>>,
    inbound: AtomicUsize,
    inbound_excess: AtomicU64,
    dropped_unknown: AtomicU64,
}

#[derive(Default)]
struct PeerProcess {
    /// The number of open message connections, plus connections whose hello is being checked.
    connections: usize,
    /// The driver may have accepted a hello from this process, and so may consider it connected.
    was_greeted: bool,
}

impl PeersShared {
    fn send_event(&self, event: PeerEvent) {
        (self.send_event)(event);
    }

    async fn request<T>(
        &self,
        make_event: impl FnOnce(oneshot::Sender<T>) -> PeerEvent,
    ) -> Result<T, DisconnectReason> {
        let (reply, receiver) = oneshot::channel();
        self.send_event(make_event(reply));
        receiver.await.map_err(|_| DisconnectReason::Stopping)
    }

    /// Asks the driver to validate a peer's hello. The connection counts as open from before the
    /// request until the returned guard is dropped.
    async fn greet(
        self: &Arc<Self>,
        hello: Hello,
        lane: Lane,
    ) -> Result<(ConnectionGuard, Hello), DisconnectReason> {
        let mut guard = ConnectionGuard::new(self.clone(), hello.member, hello.boot);
        guard.state = GuardState::Greeted;
        match self
            .request(|reply| PeerEvent::Greeting { hello: Box::new(hello), lane, reply })
            .await?
        {
            Ok(own) => {
                if lane == Lane::Messages {
                    guard.state = GuardState::Open;
                }
                Ok((guard, own))
            }
            Err(refusal) => {
                guard.state = GuardState::Refused;
                Err(DisconnectReason::Refused(refusal))
            }
        }
    }
}

/// Counts a connection of a peer's process until it is dropped.
struct ConnectionGuard {
    shared: Arc<PeersShared>,
    process: (MemberId, u64),
    state: GuardState,
}

#[derive(Clone, Copy, PartialEq)]
enum GuardState {
    Refused,
    /// The hello was sent to the driver, which may have accepted it.
    Greeted,
    /// A message connection that the driver has accepted.
    Open,
}

impl ConnectionGuard {
    fn new(shared: Arc<PeersShared>, member: MemberId, boot: u64) -> Self {
        let process = (member, boot);
        lock(&shared.processes).entry(process).or_default().connections += 1;
        Self { shared, process, state: GuardState::Refused }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut processes = lock(&self.shared.processes);
        let Some(process) = processes.get_mut(&self.process) else { return };
        process.connections -= 1;
        process.was_greeted |= self.state != GuardState::Refused;
        let left = process.connections;
        let was_greeted = process.was_greeted;
        if left == 0 {
            processes.remove(&self.process);
        }

        if self.state == GuardState::Open || (left == 0 && was_greeted) {
            let (member, boot) = self.process;
            // Send under the lock, so that the driver gets this event before it checks the next
            // hello.
            self.shared.send_event(PeerEvent::Closed { member, boot, left });
        }
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error("the connection was closed")]
    Closed,
    #[error("there was nothing to send for a while")]
    Idle,
    #[error("a newer connection has replaced it, or the member was removed")]
    Replaced,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Unreachable(String),
    /// Connecting failed, and some attempts timed out.
    #[error("{0}")]
    Connect(String),
    #[error("no greeting within {0:?}")]
    Handshake(Duration),
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    /// The other side has another secret, or a certificate from another CA.
    #[error("{0}")]
    Untrusted(&'static str),
    #[error("{0}")]
    Protocol(String),
    /// This member has refused the other one.
    #[error("refused here: {0}")]
    Refused(PeerRefusal),
    /// The other member has refused this one.
    #[error("refused by it: {0}")]
    RefusedByPeer(PeerRefusal),
    #[error("this member is stopping")]
    Stopping,
}

/// A connection, with or without TLS.
trait PeerStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> PeerStream for S {}
type BoxStream = Box<dyn PeerStream>;

/// Corrects the addresses in a hello, given the connection's source address. A peer that listens on
/// all interfaces does not know by which address it is reached, and its loopback address is useless
/// on another machine.
fn correct_addresses(hello: &mut Hello, from: SocketAddr) {
    let ip = from.ip().to_canonical();
    if !ip.is_loopback() {
        hello.addresses.retain(|address| !is_loopback(address));
    }
    hello.addresses.retain(|address| !is_unspecified(address));
    if hello.port != 0 {
        let seen = SocketAddr::new(ip, hello.port).to_string();
        if !hello.addresses.contains(&seen) {
            hello.addresses.push(seen);
        }
    }
}

fn configure_socket(stream: &TcpStream, unacknowledged: Option<Duration>) {
    // If the other end disappears, a connection without traffic is closed within about ten seconds.
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(5))
        .with_interval(Duration::from_secs(2))
        .with_retries(3);
    let socket = socket2::SockRef::from(stream);
    // These calls fail only if the socket is closed already.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    if let Some(timeout) = unacknowledged {
        PLATFORM.set_tcp_user_timeout(&socket, timeout);
    }
}
