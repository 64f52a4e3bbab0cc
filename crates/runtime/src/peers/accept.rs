//! Connections that other members have dialled. This member only receives messages on them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::future::select_all;
use tenure_machine::MemberId;
use tenure_replica::{Hello, Lane, PeerRefusal, RefusalKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::dial::{Link, classify_io_error};
use super::frame::{self, FrameError};
use super::tls::{PLAIN_TEXT_ALERT, PeerIdentity};
use super::{
    BoxStream, ConnectionGuard, Credit, DisconnectReason, PeerEvent, PeersShared, configure_socket,
    correct_addresses, invite, join, lock,
};

/// The pause after an `accept` error, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The same problem from the same address is logged at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LOGGED_MAX: usize = 256;
const LOGGED_MAX_EACH: usize = 16;
/// How long a refused connection stays open, so that the other side can read the reason.
const LINGER: Duration = Duration::from_millis(200);
/// How long a new connection that has sent nothing is safe from eviction. `HANDSHAKE_GRACE` applies
/// once it has sent data.
const SILENT_GRACE: Duration = Duration::from_millis(100);
const HANDSHAKE_GRACE: Duration = Duration::from_millis(300);
/// The bytes charged for each event in the driver's queue, besides its frames.
const EVENT_WEIGHT: usize = 1 << 10;

/// Accepts connections on the peer port until the member stops, and runs a task for each.
pub(super) async fn run(shared: Arc<PeersShared>, listeners: Vec<TcpListener>) {
    let mut stopping = shared.is_stopping.subscribe();
    let mut connections = JoinSet::new();
    let mut pending = Vec::new();

    loop {
        shared.inbound.store(connections.len(), Ordering::Relaxed);
        tokio::select! {
            () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => break,
            Some(_) = connections.join_next() => {}
            (accepted, ..) = select_all(
                listeners.iter().map(|listener| Box::pin(listener.accept()))
            ) => match accepted {
                Ok((stream, from)) => {
                    // Anyone can connect, so only a few connections may be unidentified.
                    evict_unidentified(&shared, &mut pending).await;

                    let progress = Arc::new(AtomicU8::new(NOTHING_SENT));
                    let task = connections
                        .spawn(connection(shared.clone(), stream, from, progress.clone()));
                    let since = Instant::now();
                    pending.push(PendingConnection { from: from.ip(), since, progress, task });
                }
                Err(error) => {
                    let reason = format!("no connection can be accepted: {error}");
                    log(&shared, IpAddr::from([0, 0, 0, 0]), reason);
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }

    drop(listeners);
    connections.shutdown().await;
}

/// A connection that may not have identified itself yet.
struct PendingConnection {
    from: IpAddr,
    since: Instant,
    progress: Arc<AtomicU8>,
    task: AbortHandle,
}

const NOTHING_SENT: u8 = 0;
const DATA_SENT: u8 = 1;
const IDENTIFIED: u8 = 2;

/// If all slots for unidentified connections are taken, closes the oldest connection that has sent
/// nothing, or otherwise the oldest of all. Each gets a short grace period first. So if
/// unidentified connections arrive faster than that, new connections have to wait.
async fn evict_unidentified(shared: &PeersShared, pending: &mut Vec<PendingConnection>) {
    loop {
        pending.retain(|connection| {
            !connection.task.is_finished()
                && connection.progress.load(Ordering::Relaxed) != IDENTIFIED
        });
        if pending.len() < shared.limits.unidentified_max {
            return;
        }

        // Find the connection whose grace period ends first, and prefer a silent one. The
        // connections are in order of arrival, so a tie selects the oldest.
        let rank = |connection: &PendingConnection| {
            let has_sent_data = connection.progress.load(Ordering::Relaxed) == DATA_SENT;
            let grace = if has_sent_data { HANDSHAKE_GRACE } else { SILENT_GRACE };
            (grace.saturating_sub(connection.since.elapsed()), has_sent_data)
        };
        let first = pending.iter().map(rank).enumerate().min_by_key(|(_, rank)| *rank);
        let Some((index, (remaining_grace, _))) = first else { return };

        if remaining_grace.is_zero() {
            let victim = pending.remove(index);
            victim.task.abort();
            shared.inbound_excess.fetch_add(1, Ordering::Relaxed);
            return log(
                shared,
                victim.from,
                "it was evicted by newer connections before it identified itself".to_owned(),
            );
        }
        tokio::time::sleep(remaining_grace).await;
    }
}

async fn connection(
    shared: Arc<PeersShared>,
    stream: TcpStream,
    from: SocketAddr,
    progress: Arc<AtomicU8>,
) {
    let handshake = shared.limits.handshake;
    let greeted =
        tokio::time::timeout(handshake, handshake_inbound(&shared, stream, from, &progress)).await;
    let end = match greeted.unwrap_or(Err(DisconnectReason::Handshake(handshake))) {
        Ok(inbound) => {
            progress.store(IDENTIFIED, Ordering::Relaxed);
            read(&shared, inbound).await
        }
        Err(end) => end,
    };
    match end {
        DisconnectReason::Closed
        | DisconnectReason::Idle
        | DisconnectReason::Replaced
        | DisconnectReason::Stopping => {
            tracing::debug!(%from, %end, "a member's connection ended")
        }
        end => log(&shared, from.ip(), end.to_string()),
    }
}

fn log(shared: &PeersShared, from: IpAddr, reason: String) {
    let mut logged = lock(&shared.logged);
    logged.retain(|_, when| when.elapsed() < LOG_INTERVAL);
    let key = (from, reason);
    // Limit the messages per address, so that a peer cannot flood the log with distinct errors.
    let is_over_limit = logged.len() >= LOGGED_MAX
        || logged.keys().filter(|(address, _)| *address == from).count() >= LOGGED_MAX_EACH;
    if is_over_limit || logged.contains_key(&key) {
        return;
    }
    tracing::warn!(%from, reason = key.1, "a connection from a member was not served");
    logged.insert(key, Instant::now());
}

/// An inbound peer connection whose handshake (hello) was accepted.
struct InboundConnection {
    stream: BoxStream,
    state: InboundState,
}

struct InboundState {
    /// Data that was read after the hello.
    buffer: BytesMut,
    lane: Lane,
    member: MemberId,
    boot: u64,
    _guard: Option<ConnectionGuard>,
    /// Signals that the connection must close: with a reason, or because a newer connection has
    /// replaced it.
    ended: oneshot::Receiver<String>,
}

async fn handshake_inbound(
    shared: &Arc<PeersShared>,
    stream: TcpStream,
    from: SocketAddr,
    progress: &AtomicU8,
) -> Result<InboundConnection, DisconnectReason> {
    configure_socket(&stream, None);
    let mut first = [0; 1];
    // The dialler sends first, and does so at once.
    match tokio::time::timeout(shared.limits.silence, stream.peek(&mut first)).await {
        Err(_) => return Err(DisconnectReason::Handshake(shared.limits.silence)),
        Ok(read) => match read? {
            0 => return Err(DisconnectReason::Closed),
            _ => progress.store(DATA_SENT, Ordering::Relaxed),
        },
    }
    let (mut stream, identity) = negotiate_tls(shared, stream, first[0]).await?;
    match greet(shared, &mut stream, identity, from).await {
        Ok(greeted) => Ok(InboundConnection { stream, state: greeted }),
        Err(end) => Err(send_and_close(stream, &final_frame(&end), end).await),
    }
}

/// Reads the dialler's first frame (hello, join, invite or rejoin), and responds to it. Only an
/// accepted hello keeps the connection open.
async fn greet(
    shared: &Arc<PeersShared>,
    stream: &mut BoxStream,
    identity: PeerIdentity,
    from: SocketAddr,
) -> Result<InboundState, DisconnectReason> {
    let mut preamble = [0; frame::PREAMBLE_LEN];
    stream.read_exact(&mut preamble).await.map_err(classify_io_error)?;
    let lane = match frame::read_preamble(preamble) {
        Err(FrameError::Version(_)) => {
            let version = frame::TRANSPORT_VERSION;
            return Err(refused(format!(
                "this member speaks version {version} of the transport: run the same release on \
                 both members"
            )));
        }
        lane => lane?,
    };

    let mut buffer = BytesMut::with_capacity(frame::HELLO_MAX);
    let (kind, body) = frame::first(stream, &mut buffer, frame::HELLO_MAX, classify_io_error)
        .await?
        .ok_or(DisconnectReason::Closed)?;

    // A process that wants to join or rejoin sends one request, and the response ends the
    // connection.
    let response = respond_to_request(shared, identity, kind, &body).await?;
    if let Some((kind, body)) = response {
        stream.write_all(&frame::of(kind, &body)).await.map_err(classify_io_error)?;
        stream.flush().await.map_err(classify_io_error)?;
        return Err(DisconnectReason::Closed);
    }

    // A member sends a hello. It must match the certificate, and the driver must accept it.
    let hello = if kind == frame::kind::HELLO { Hello::decode(&body) } else { None };
    let mut hello = hello.ok_or_else(|| {
        refused("its hello cannot be read: run the same release on both members".to_owned())
    })?;
    identity.check(hello.member).map_err(|reason| refused(reason.to_owned()))?;
    correct_addresses(&mut hello, from);
    let Hello { member, boot, dialled, .. } = hello;
    let (guard, own_hello) = shared.greet(hello, lane).await?;
    let welcome = || frame::of(frame::kind::WELCOME, &own_hello.encode());

    let accepts_any_member = dialled == MemberId::default();
    if dialled != own_hello.member && !accepts_any_member {
        // The dialler wants another member at this address, such as this member's predecessor. It
        // will hang up, so this connection must not replace its working one to this member.
        stream.write_all(&welcome()).await.map_err(classify_io_error)?;
        return Err(DisconnectReason::Closed);
    }

    // Replacing the sender closes the peer's older connection on the same lane (message or bulk).
    let (close_sender, ended) = oneshot::channel();
    lock(&shared.accepted).insert((member, lane), close_sender);
    stream.write_all(&welcome()).await.map_err(classify_io_error)?;
    stream.flush().await.map_err(classify_io_error)?;

    // The peer is up, so this member's own links to it can dial at once.
    if let Some(link) = lock(&shared.links).get(&member) {
        link.messages.is_up.notify_waiters();
        link.bulk.is_up.notify_waiters();
    }

    // Only message connections, not bulk ones, count as evidence that the peer's process is alive.
    let guard = (lane == Lane::Messages).then_some(guard);
    Ok(InboundState { buffer, lane, member, boot, _guard: guard, ended })
}

/// Returns the kind and the body of the response to a first frame, or `None` if that frame is not
/// one of the requests of a joining process.
async fn respond_to_request(
    shared: &PeersShared,
    identity: PeerIdentity,
    kind: u8,
    body: &[u8],
) -> Result<Option<(u8, Vec<u8>)>, DisconnectReason> {
    let response = match kind {
        frame::kind::JOIN => {
            let secrets = join::admit(shared, identity, body).await?;
            (frame::kind::JOINED, secrets.into_bytes())
        }
        frame::kind::INVITE => {
            let token = invite::respond(shared, identity, body).await?;
            (frame::kind::INVITED, token.into_bytes())
        }
        frame::kind::REJOIN => {
            let response = invite::respond_to_rejoin(shared, identity, body).await?;
            (frame::kind::REJOINED, response)
        }
        frame::kind::RESTRICTIONS => {
            let restrictions = invite::respond_with_restrictions(shared, identity, body)?;
            (frame::kind::RESTRICTIONS, restrictions)
        }
        _ => return Ok(None),
    };
    Ok(Some(response))
}

/// Negotiates TLS or plain text, and returns the stream with the peer's identity.
async fn negotiate_tls(
    shared: &PeersShared,
    stream: TcpStream,
    first_byte: u8,
) -> Result<(BoxStream, PeerIdentity), DisconnectReason> {
    match (&shared.tls, first_byte) {
        (Some(tls), frame::TLS_FIRST) => {
            let stream = TlsAcceptor::from(tls.configs().accept).accept(stream).await;
            let stream = stream.map_err(|error| DisconnectReason::Tls(tls.explain(&error)))?;
            let (_, session) = stream.get_ref();
            let identity = tls.identity(session.peer_certificates());
            Ok((Box::new(stream), identity))
        }
        (None, frame::PLAIN_FIRST) => Ok((Box::new(stream), PeerIdentity::Unchecked)),
        // The cluster is migrating to TLS.
        (Some(tls), frame::PLAIN_FIRST) if tls.accepts_plain_text() => {
            Ok((Box::new(stream), PeerIdentity::Unchecked))
        }

        // Only one side speaks TLS. Refuse in a form that the dialler can read.
        (None, frame::TLS_FIRST) => {
            let reason = "it speaks TLS and this member plain text: start both with the same \
                secret (--cluster-secret-file) or certificates";
            let end = DisconnectReason::Protocol(reason.to_owned());
            Err(send_and_close(Box::new(stream), PLAIN_TEXT_ALERT, end).await)
        }
        (Some(_), frame::PLAIN_FIRST) => {
            let reason = "members speak TLS here and this connection is plain text: start both \
                with the same secret (--cluster-secret-file) or certificates";
            let end = refused(reason.to_owned());
            Err(send_and_close(Box::new(stream), &final_frame(&end), end).await)
        }

        _ => Err(DisconnectReason::Frame(FrameError::Magic)),
    }
}

/// A non-fatal refusal: a retry may succeed later, or with different settings.
fn refused(reason: String) -> DisconnectReason {
    DisconnectReason::Refused(PeerRefusal { kind: RefusalKind::Temporary, reason })
}

/// The last frame to send before closing: the reason for a refusal, or nothing.
fn final_frame(end: &DisconnectReason) -> Vec<u8> {
    match end {
        DisconnectReason::Refused(refusal) => frame::of(frame::kind::REFUSED, &refusal.encode()),
        _ => Vec::new(),
    }
}

/// Writes a last message, and reads until the other side has closed the connection. If this side
/// closed it with unread data, the message would be lost. Returns why the connection ends.
async fn send_and_close(
    mut stream: BoxStream,
    message: &[u8],
    end: DisconnectReason,
) -> DisconnectReason {
    let send = async {
        stream.write_all(message).await?;
        stream.shutdown().await?;
        let mut rest = [0; 1 << 10];
        while stream.read(&mut rest).await? > 0 {}
        std::io::Result::Ok(())
    };
    // Ignore errors: the peer may never read the message.
    let _ = tokio::time::timeout(LINGER, send).await;
    end
}

/// Passes frames to the driver until the connection ends.
async fn read(
    shared: &Arc<PeersShared>,
    InboundConnection { mut stream, state: mut inbound }: InboundConnection,
) -> DisconnectReason {
    // Credits limit the bytes that wait for the driver. Without credit, the socket is not read.
    let window = match inbound.lane {
        Lane::Messages => shared.limits.messages_window,
        Lane::Bulk => shared.limits.bulk_window,
    };
    let credits = Arc::new(Semaphore::new(window));

    // A peer may connect before this member has learned of it, so its link may not exist yet.
    let InboundState { member, boot, lane, .. } = inbound;
    let find_link = || lock(&shared.links).get(&member).map(|link| link.lane(lane).clone());
    let mut link = None;

    loop {
        link = link.or_else(find_link);
        let frames = match frames(shared, &mut inbound, link.as_deref()) {
            Ok(frames) => frames,
            Err(end) => return end,
        };
        if !frames.is_empty() {
            let weight = frames.iter().map(|frame| frame.len()).sum::<usize>() + EVENT_WEIGHT;
            let wait = credits.clone().acquire_many_owned(weight.min(window) as u32);
            let permit = tokio::select! {
                permit = wait => match permit {
                    Ok(permit) => permit,
                    // The semaphore is never closed.
                    Err(_) => return DisconnectReason::Stopping,
                },
                reason = &mut inbound.ended => return replaced(reason.ok()),
            };
            shared.send_event(PeerEvent::Frames {
                from: member,
                boot,
                lane,
                frames,
                credit: Credit { _permit: permit },
            });
        }

        // One buffer serves many short reads.
        if inbound.buffer.capacity() - inbound.buffer.len() < frame::READ_LEN_MIN {
            inbound.buffer.reserve(frame::READ_LEN);
        }
        tokio::select! {
            read = stream.read_buf(&mut inbound.buffer) => match read {
                Ok(0) => return DisconnectReason::Closed,
                Ok(_) => {}
                Err(error) => return classify_io_error(error),
            },
            reason = &mut inbound.ended => return replaced(reason.ok()),
        }
    }
}

fn replaced(reason: Option<String>) -> DisconnectReason {
    reason.map_or(DisconnectReason::Replaced, DisconnectReason::Protocol)
}

/// Takes the complete messages from the buffer, and counts them as traffic of `link`. Any other
/// frame, such as a refusal, ends the connection.
fn frames(
    shared: &PeersShared,
    inbound: &mut InboundState,
    link: Option<&Link>,
) -> Result<Vec<bytes::Bytes>, DisconnectReason> {
    let mut frames = Vec::new();
    while let Some((kind, body)) = frame::take(&mut inbound.buffer, frame::BODY_MAX)? {
        match kind {
            frame::kind::MESSAGE => frames.push(body),
            frame::kind::REFUSED => {
                let refusal = PeerRefusal::decode(&body)
                    .ok_or_else(|| DisconnectReason::Protocol("it refused".to_owned()))?;
                shared.send_event(PeerEvent::Refused {
                    by: inbound.member,
                    refusal: refusal.clone(),
                });
                return Err(DisconnectReason::RefusedByPeer(refusal));
            }
            kind => {
                return Err(DisconnectReason::Protocol(format!("it sent a frame of kind {kind}")));
            }
        }
    }

    if let Some(link) = link {
        let bytes: usize = frames.iter().map(|frame| frame::HEADER_LEN + frame.len()).sum();
        let traffic = &mut lock(&link.state).traffic;
        traffic.received_frames += frames.len() as u64;
        traffic.received_bytes += bytes as u64;
    }
    Ok(frames)
}
