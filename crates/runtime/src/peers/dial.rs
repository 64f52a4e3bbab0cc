//! Connections that this member dials. It only sends messages on them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tenure_machine::MemberId;
use tenure_replica::{Hello, Lane, PeerRefusal};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::queue::FrameQueue;
use super::tls::{PeerIdentity, is_refusal_of_tls};
use super::{
    BoxStream, ConnectionGuard, DisconnectReason, LaneStats, PeerEvent, PeersShared,
    configure_socket, correct_addresses, frame, lock,
};

/// Frame bodies of at least this length are written directly; shorter ones are buffered first.
const DIRECT_WRITE_LEN: usize = 16 << 10;
const GATHER_LEN: usize = 256 << 10;
/// A connection that lasts this long counts as stable, and resets the reconnect backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The TCP user timeout for bulk (snapshot) connections. It is long, because a large transfer may
/// have to wait for its reader.
const BULK_UNACKNOWLEDGED: Duration = Duration::from_secs(30);
/// How long a connection attempt runs before the peer's next address is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(100);

/// The outbound connection to one peer on one lane (message or bulk traffic).
pub(super) struct Link {
    shared: Arc<PeersShared>,
    lane: Lane,
    member: MemberId,
    name: String,
    pub(super) state: Mutex<LinkState>,
    pub(super) queue: FrameQueue,
    /// Set if the peer has just refused TLS and plain text is allowed, so the next connection uses
    /// plain text.
    is_without_tls: AtomicBool,
    /// Notified when the peer dials this member, which shows that the peer is up and worth
    /// redialling now.
    pub(super) is_up: Notify,
}

#[derive(Default)]
pub(super) struct LinkState {
    /// The addresses to try, best first.
    pub(super) addresses: Vec<String>,
    /// The address that worked last.
    pub(super) connected_address: String,
    /// When the link connected; `None` while it is disconnected.
    pub(super) connected_at: Option<Instant>,
    /// Why the link is disconnected; empty while it is connected.
    pub(super) last_error: String,
    pub(super) traffic: LaneStats,
}

impl Link {
    pub(super) fn new(
        shared: Arc<PeersShared>,
        lane: Lane,
        member: MemberId,
        name: String,
        addresses: Vec<String>,
    ) -> Self {
        Self {
            queue: FrameQueue::new(shared.limits.queue_bytes),
            shared,
            lane,
            member,
            name,
            state: Mutex::new(LinkState { addresses, ..LinkState::default() }),
            is_without_tls: AtomicBool::new(false),
            is_up: Notify::new(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        lock(&self.state).connected_at.is_some()
    }

    pub(super) fn stats(&self) -> LaneStats {
        LaneStats {
            dropped_full: self.queue.dropped_full.load(Ordering::Relaxed),
            dropped_down: self.queue.dropped_down.load(Ordering::Relaxed),
            queued_bytes: self.queue.bytes(),
            ..lock(&self.state).traffic.clone()
        }
    }
}

/// Keeps a connection open until the peer is removed.
pub(super) async fn run(link: Arc<Link>) {
    let mut backoff = BACKOFF_MIN;
    loop {
        link.queue.open();
        if link.lane == Lane::Bulk {
            link.queue.ready().await;
        }
        let end = connection(&link).await;
        let connected_at = lock(&link.state).connected_at.take();
        if matches!(end, DisconnectReason::Idle) {
            // The queue stays open, so that frames which arrived just now are not lost.
            continue;
        }
        link.queue.close();
        // After a connect timeout, the attempt itself has already taken long. Retry soon, to
        // reconnect quickly after a network failure.
        if connected_at.is_some_and(|at| at.elapsed() >= STABLE_AFTER)
            || matches!(end, DisconnectReason::Connect(_))
        {
            backoff = BACKOFF_MIN;
        }
        log(&link, &end);
        tokio::select! {
            () = tokio::time::sleep(jittered(backoff)) => {}
            () = link.is_up.notified() => {}
        }
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// A random delay between 50% and 100% of the backoff, so that two disconnected members do not
/// redial simultaneously.
fn jittered(backoff: Duration) -> Duration {
    let mut random = [0; 1];
    // If no random numbers are available, use the full backoff.
    let share = if getrandom::fill(&mut random).is_ok() { u32::from(random[0]) } else { 255 };
    backoff / 2 + backoff / 2 * share / 255
}

fn log(link: &Link, end: &DisconnectReason) {
    let peer = &link.name;
    let reason = end.to_string();
    let mut state = lock(&link.state);
    if state.last_error == reason {
        return;
    }

    let address = state.addresses.join(", ");
    match end {
        DisconnectReason::Stopping => {
            tracing::debug!(peer, address, reason, "a connection to a member ended")
        }
        _ => tracing::warn!(peer, address, lane = ?link.lane, reason, "no connection to a member"),
    }
    state.last_error = reason;
}

async fn connection(link: &Link) -> DisconnectReason {
    let (mut stream, guard, address) = match connect_to_member(link).await {
        Ok(found) => found,
        Err(end) => return end,
    };
    // Only message connections, not bulk ones, count as evidence that the peer's process is alive.
    let _guard = (link.lane == Lane::Messages).then_some(guard);
    {
        let mut state = lock(&link.state);
        state.connected_address.clone_from(&address);
        state.connected_at = Some(Instant::now());
        state.last_error.clear();
        state.traffic.connects += 1;
    }
    match link.lane {
        Lane::Messages => tracing::info!(peer = link.name, address, "connected to a member"),
        Lane::Bulk => tracing::debug!(peer = link.name, address, "connected to a member for bulk"),
    }
    match write(link, &mut stream).await {
        Ok(never) => match never {},
        Err(end) => end,
    }
}

/// Tries the addresses until the right member responds. A different member may respond at some of
/// them: machines swap their addresses when they restart, and operators mistype them.
async fn connect_to_member(
    link: &Link,
) -> Result<(BoxStream, ConnectionGuard, String), DisconnectReason> {
    let limits = &link.shared.limits;
    let mut candidates = lock(&link.state).addresses.clone();
    // If all addresses fail, the error of the first one that was reached is reported.
    let mut first_error = None;

    loop {
        let connected = tokio::select! {
            connected = connect(&candidates) => connected,
            // The peer is up. Restart the attempt now, because the kernel would wait a second
            // before it retries.
            () = link.is_up.notified() => {
                candidates.clone_from(&lock(&link.state).addresses);
                continue;
            }
        };
        let (address, stream) = match connected {
            Ok(connected) => connected,
            Err(end) => return Err(first_error.unwrap_or(end)),
        };

        let unacknowledged = match link.lane {
            Lane::Messages => limits.unacknowledged,
            Lane::Bulk => BULK_UNACKNOWLEDGED,
        };
        configure_socket(&stream, Some(unacknowledged));
        let end =
            match tokio::time::timeout(limits.handshake, handshake(link, stream, &address)).await {
                Ok(Ok((stream, guard))) => return Ok((stream, guard, address)),
                // These are final. After any other error, the next address may still work.
                Ok(Err(
                    end @ (DisconnectReason::Refused(_)
                    | DisconnectReason::RefusedByPeer(_)
                    | DisconnectReason::Stopping),
                )) => return Err(end),
                Ok(Err(end)) => end,
                Err(_) => DisconnectReason::Handshake(limits.handshake),
            };

        candidates.retain(|other| *other != address);
        if candidates.is_empty() {
            return Err(first_error.unwrap_or(end));
        }
        first_error.get_or_insert(end);
    }
}

/// Connects to the first address that accepts. Attempts are staggered, so that the preferred
/// address wins if several are reachable.
pub(super) async fn connect(addresses: &[String]) -> Result<(String, TcpStream), DisconnectReason> {
    let mut attempts = JoinSet::new();
    for (index, address) in (0_u32..).zip(addresses.iter().cloned()) {
        attempts.spawn(async move {
            tokio::time::sleep(HEAD_START * index).await;
            // `connect` resolves the host name again for each attempt.
            let connected =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await;
            (address, connected)
        });
    }

    // The first success wins. Returning drops the set, which cancels the other attempts.
    let mut errors = Vec::new();
    let mut has_timed_out = false;
    while let Some(attempt) = attempts.join_next().await {
        match attempt {
            Ok((address, Ok(Ok(stream)))) => return Ok((address, stream)),
            Ok((address, Ok(Err(error)))) => errors.push((address, describe_error(&error))),
            Ok((address, Err(_))) => {
                has_timed_out = true;
                errors.push((address, format!("no response within {CONNECT_TIMEOUT:?}")));
            }
            // A task is cancelled only when the runtime ends.
            Err(_) => return Err(DisconnectReason::Stopping),
        }
    }

    let reason = match &*errors {
        [(_, reason)] => reason.clone(),
        all => all
            .iter()
            .map(|(address, reason)| format!("{address}: {reason}"))
            .collect::<Vec<_>>()
            .join("; "),
    };
    Err(if has_timed_out {
        DisconnectReason::Connect(reason)
    } else {
        DisconnectReason::Unreachable(reason)
    })
}

/// Describes common connection errors in plain words.
fn describe_error(error: &std::io::Error) -> String {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    match error.kind() {
        ConnectionRefused => "connection refused: no server listens there".to_owned(),
        HostUnreachable | NetworkUnreachable => "no route to that host".to_owned(),
        // DNS resolver errors have no OS error code.
        _ if error.raw_os_error().is_none() => "no such name".to_owned(),
        _ => error.to_string(),
    }
}

/// Secures a new connection and exchanges hellos. Succeeds if the link's member responds, and both
/// sides accept each other.
async fn handshake(
    link: &Link,
    stream: TcpStream,
    address: &str,
) -> Result<(BoxStream, ConnectionGuard), DisconnectReason> {
    let shared = &link.shared;
    let from = stream.peer_addr()?;
    let (mut stream, identity) = secure(link, stream, address).await?;

    // Send this member's hello, which also says whom it has dialled, and at which address.
    let mut own_hello = shared.request(|reply| PeerEvent::OwnHello { reply }).await?;
    address.clone_into(&mut own_hello.found_at);
    own_hello.dialled = link.member;
    own_hello.dialled_name = link.name.clone();
    let mut bytes = frame::preamble(link.lane).to_vec();
    frame::put(&mut bytes, frame::kind::HELLO, &own_hello.encode());
    // With TLS 1.3, the side that dials learns only here that its certificate was refused.
    let explain = |error| match &shared.tls {
        Some(tls) => DisconnectReason::Tls(tls.explain(&error)),
        None => classify_io_error(error),
    };
    stream.write_all(&bytes).await.map_err(explain)?;
    stream.flush().await.map_err(explain)?;

    // The response must come from the expected member, and match its certificate.
    let mut buffer = BytesMut::with_capacity(frame::HELLO_MAX);
    let response = frame::first(&mut stream, &mut buffer, frame::HELLO_MAX, explain).await?;
    let (kind, body) = response.ok_or_else(|| {
        DisconnectReason::Protocol("it closed the connection without a greeting".to_owned())
    })?;
    let mut hello = read_welcome(link, kind, &body)?;
    check_member(link, &hello, address)?;
    identity.check(hello.member).map_err(|reason| DisconnectReason::Protocol(reason.to_owned()))?;

    // The driver has the last word. If it refuses the peer, send the peer the reason.
    correct_addresses(&mut hello, from);
    match shared.greet(hello, link.lane).await {
        Ok((guard, _)) => Ok((stream, guard)),
        Err(DisconnectReason::Refused(refusal)) => {
            stream.write_all(&frame::of(frame::kind::REFUSED, &refusal.encode())).await?;
            stream.shutdown().await?;
            Err(DisconnectReason::Refused(refusal))
        }
        Err(end) => Err(end),
    }
}

/// Decodes the response to this member's hello. A refusal is also reported to the driver.
fn read_welcome(link: &Link, kind: u8, body: &[u8]) -> Result<Hello, DisconnectReason> {
    match kind {
        frame::kind::WELCOME => Hello::decode(body)
            .ok_or_else(|| DisconnectReason::Protocol("its hello cannot be read".to_owned())),
        frame::kind::REFUSED => {
            let refusal = PeerRefusal::decode(body)
                .ok_or_else(|| DisconnectReason::Protocol("it refused".to_owned()))?;
            link.shared
                .send_event(PeerEvent::Refused { by: link.member, refusal: refusal.clone() });
            Err(DisconnectReason::RefusedByPeer(refusal))
        }
        _ => Err(DisconnectReason::Protocol(format!("it responded with a frame of kind {kind}"))),
    }
}

/// Fails if the wrong member has responded. That is not its fault, so it gets no refusal.
fn check_member(link: &Link, hello: &Hello, address: &str) -> Result<(), DisconnectReason> {
    if hello.member == link.member {
        return Ok(());
    }

    let reason = if hello.name == link.name {
        "it has another id, which is normal during a rejoin".to_owned()
    } else {
        format!(
            "`{}` responds at {address} instead of `{}`: the peer address of one of them is wrong",
            hello.name, link.name
        )
    };
    Err(DisconnectReason::Protocol(reason))
}

/// Starts TLS on a dialled connection, if this member uses it, and returns the peer's identity.
/// During a migration to TLS, a peer that refuses it is next dialled in plain text.
async fn secure(
    link: &Link,
    stream: TcpStream,
    address: &str,
) -> Result<(BoxStream, PeerIdentity), DisconnectReason> {
    let Some(tls) = &link.shared.tls else {
        return Ok((Box::new(stream), PeerIdentity::Unchecked));
    };

    // Use plain text for this connection only: the peer may have enabled TLS by the next attempt.
    let has_refused_tls = link.is_without_tls.swap(false, Ordering::Relaxed);
    if has_refused_tls && tls.accepts_plain_text() {
        return Ok((Box::new(stream), PeerIdentity::Unchecked));
    }

    let name = tls.name_at(address).ok_or_else(|| {
        DisconnectReason::Protocol(format!("`{address}` has no host that a certificate can name"))
    })?;
    let stream = TlsConnector::from(tls.configs().dial).connect(name, stream).await;
    let stream = stream.map_err(|error| {
        let may_fall_back = is_refusal_of_tls(&error) && tls.accepts_plain_text();
        link.is_without_tls.store(may_fall_back, Ordering::Relaxed);
        DisconnectReason::Tls(tls.explain(&error))
    })?;

    let (_, session) = stream.get_ref();
    let identity = tls.identity(session.peer_certificates());
    Ok((Box::new(stream), identity))
}

enum Never {}

/// Sends queued frames until the connection ends. The peer never sends anything on this connection,
/// so any data or EOF from the peer ends it.
async fn write(link: &Link, stream: &mut BoxStream) -> Result<Never, DisconnectReason> {
    let mut buffer = Vec::new();
    loop {
        // Wait for frames. A bulk connection is closed when it has been idle for a while.
        let mut unexpected = [0; 64];
        tokio::select! {
            biased;
            () = link.queue.ready() => {}
            read = stream.read(&mut unexpected) => {
                return Err(match read {
                    Ok(0) => DisconnectReason::Closed,
                    Ok(_) => DisconnectReason::Protocol(
                        "it sent data on a connection where only this member sends".to_owned(),
                    ),
                    Err(error) => classify_io_error(error),
                });
            }
            () = tokio::time::sleep(link.shared.limits.bulk_idle), if link.lane == Lane::Bulk => {
                stream.shutdown().await?;
                return Err(DisconnectReason::Idle);
            }
        }

        // Small frames are gathered, so that they share a write. A large one is written directly
        // after its header, which saves copying it.
        let frames = link.queue.take();
        for frame in &frames {
            buffer.extend_from_slice(&frame::header(frame::kind::MESSAGE, frame));
            let is_large = frame.len() >= DIRECT_WRITE_LEN;
            if !is_large {
                buffer.extend_from_slice(frame);
            }
            if is_large || buffer.len() >= GATHER_LEN {
                stream.write_all(&buffer).await.map_err(classify_io_error)?;
                buffer.clear();
            }
            if is_large {
                stream.write_all(frame).await.map_err(classify_io_error)?;
            }
        }
        stream.write_all(&buffer).await.map_err(classify_io_error)?;
        buffer.clear();
        stream.flush().await.map_err(classify_io_error)?;

        link.queue.written(&frames);
        let bytes: usize = frames.iter().map(|frame| frame::HEADER_LEN + frame.len()).sum();
        let traffic = &mut lock(&link.state).traffic;
        traffic.sent_frames += frames.len() as u64;
        traffic.sent_bytes += bytes as u64;
    }
}

/// Classifies resets and unexpected EOFs as a normal close, because that is how the connections of
/// a killed process end.
pub(super) fn classify_io_error(error: std::io::Error) -> DisconnectReason {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    match error.kind() {
        BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof => {
            DisconnectReason::Closed
        }
        _ => DisconnectReason::Io(error),
    }
}
