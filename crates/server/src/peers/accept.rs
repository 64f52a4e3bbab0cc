//! Connections that other members have dialled. This member only receives messages on them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tenure_machine::MemberId;
use tenure_replica::{Hello, Lane, PeerRefusal};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::dial::{Link, closing};
use super::frame::FrameError;
use super::tls::{PLAIN_HERE, PeerIdentity};
use super::{BoxStream, Counted, Credit, End, PeerEvent, Shared, frame, invite, join, lock, prepare, seen_from};

/// The pause after an error of the listener, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The same problem from the same address is logged once in this time.
const QUIET: Duration = Duration::from_secs(60);
const LOGGED_MAX: usize = 256;
const LOGGED_MAX_EACH: usize = 16;
/// How long a refused connection stays open, so that the other side can read the reason.
const LINGER: Duration = Duration::from_millis(200);
/// A new connection does not have to make room for others during this time. The first limit is for
/// connections that have sent nothing, the second for all others.
const SILENT: Duration = Duration::from_millis(100);
const SPEAKING: Duration = Duration::from_millis(300);
/// What the owner's queue needs for an event, besides the frames.
const EVENT_WEIGHT: usize = 1 << 10;

pub(super) async fn run(shared: Arc<Shared>, listener: TcpListener) {
    let mut stopping = shared.is_stopping.subscribe();
    let mut connections = JoinSet::new();
    let mut newcomers = Vec::new();
    loop {
        shared.inbound.store(connections.len(), Ordering::Relaxed);
        tokio::select! {
            () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    make_room(&shared, &mut newcomers).await;
                    let progress = Arc::new(AtomicU8::new(NOTHING_SENT));
                    let task = connections.spawn(connection(shared.clone(), stream, from, progress.clone()));
                    newcomers.push(Newcomer { from: from.ip(), since: Instant::now(), progress, task });
                }
                Err(error) => {
                    log(&shared, IpAddr::from([0, 0, 0, 0]), format!("no connection can be accepted: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    connections.shutdown().await;
}

/// A connection that may not have identified itself yet.
struct Newcomer {
    from: IpAddr,
    since: Instant,
    progress: Arc<AtomicU8>,
    task: AbortHandle,
}

const NOTHING_SENT: u8 = 0;
const HAS_SPOKEN: u8 = 1;
const IDENTIFIED: u8 = 2;

/// If all places are taken, ends the oldest connection that has said nothing, or else the oldest
/// one. Each may stay for a moment first. So if strangers come faster than they can be served, new
/// connections have to wait.
async fn make_room(shared: &Shared, newcomers: &mut Vec<Newcomer>) {
    loop {
        newcomers.retain(|one| !one.task.is_finished() && one.progress.load(Ordering::Relaxed) != IDENTIFIED);
        if newcomers.len() < shared.limits.unknown_max {
            return;
        }
        let left = |one: &Newcomer| {
            let has_spoken = one.progress.load(Ordering::Relaxed) == HAS_SPOKEN;
            let limit = if has_spoken { SPEAKING } else { SILENT };
            (limit.saturating_sub(one.since.elapsed()), has_spoken)
        };
        // They are in the order of their arrival.
        let first = newcomers.iter().map(left).enumerate().min_by_key(|(_, left)| *left);
        let Some((place, (left, _))) = first else { return };
        if left.is_zero() {
            let one = newcomers.remove(place);
            one.task.abort();
            shared.inbound_excess.fetch_add(1, Ordering::Relaxed);
            return log(shared, one.from, "it had to make room for others before it identified itself".to_owned());
        }
        tokio::time::sleep(left).await;
    }
}

async fn connection(shared: Arc<Shared>, stream: TcpStream, from: SocketAddr, progress: Arc<AtomicU8>) {
    let handshake = shared.limits.handshake;
    let greeted = tokio::time::timeout(handshake, welcome(&shared, stream, from, &progress)).await;
    let end = match greeted.unwrap_or(Err(End::Handshake(handshake))) {
        Ok(taken) => {
            progress.store(IDENTIFIED, Ordering::Relaxed);
            read(&shared, taken).await
        }
        Err(end) => end,
    };
    match end {
        End::Closed | End::Idle | End::Replaced | End::Stopping => {
            tracing::debug!(%from, %end, "a member's connection ended")
        }
        end => log(&shared, from.ip(), end.to_string()),
    }
}

fn log(shared: &Shared, from: IpAddr, why: String) {
    let mut logged = lock(&shared.logged);
    logged.retain(|_, when| when.elapsed() < QUIET);
    let key = (from, why);
    // A peer that causes a new problem each time must not fill the log either.
    let is_much =
        logged.len() >= LOGGED_MAX || logged.keys().filter(|(address, _)| *address == from).count() >= LOGGED_MAX_EACH;
    if is_much || logged.contains_key(&key) {
        return;
    }
    tracing::warn!(%from, why = key.1, "a connection from a member was not served");
    logged.insert(key, Instant::now());
}

/// A connection whose hello was accepted.
struct Taken {
    stream: BoxStream,
    greeted: Greeted,
}

struct Greeted {
    /// What was read after the hello.
    buffer: BytesMut,
    lane: Lane,
    member: MemberId,
    boot: u64,
    _counted: Option<Counted>,
    /// Ends the connection: with a reason, or because a newer one has taken its place.
    ended: oneshot::Receiver<String>,
}

async fn welcome(shared: &Arc<Shared>, stream: TcpStream, from: SocketAddr, progress: &AtomicU8) -> Result<Taken, End> {
    prepare(&stream, None);
    let mut first = [0; 1];
    // The side that dials speaks first, and at once.
    match tokio::time::timeout(shared.limits.silence, stream.peek(&mut first)).await {
        Err(_) => return Err(End::Handshake(shared.limits.silence)),
        Ok(read) => match read? {
            0 => return Err(End::Closed),
            _ => progress.store(HAS_SPOKEN, Ordering::Relaxed),
        },
    }
    let (mut stream, identity) = secured(shared, stream, first[0]).await?;
    match greet(shared, &mut stream, identity, from).await {
        Ok(greeted) => Ok(Taken { stream, greeted }),
        Err(end) => Err(say_last(stream, &word_for(&end), end).await),
    }
}

/// Reads what the other side wants, and answers it.
async fn greet(
    shared: &Arc<Shared>,
    stream: &mut BoxStream,
    identity: PeerIdentity,
    from: SocketAddr,
) -> Result<Greeted, End> {
    let mut preamble = [0; frame::PREAMBLE_LEN];
    stream.read_exact(&mut preamble).await.map_err(closing)?;
    let lane = match frame::read_preamble(preamble) {
        Err(FrameError::Version(_)) => {
            let spoken = frame::TRANSPORT_VERSION;
            return Err(refused(format!(
                "this member speaks version {spoken} of the transport: run the same release on both members"
            )));
        }
        lane => lane?,
    };
    let mut buffer = BytesMut::with_capacity(frame::HELLO_MAX);
    let (kind, body) = frame::first(stream, &mut buffer, closing).await?.ok_or(End::Closed)?;
    let answer = match kind {
        frame::kind::JOIN => Some((frame::kind::JOINED, join::admit(shared, identity, &body).await?)),
        frame::kind::INVITE => Some((frame::kind::INVITED, invite::answer(shared, identity, &body).await?)),
        _ => None,
    };
    if let Some((kind, text)) = answer {
        stream.write_all(&frame::of(kind, text.as_bytes())).await.map_err(closing)?;
        return Err(End::Closed);
    }
    let hello = if kind == frame::kind::HELLO { Hello::decode(&body) } else { None };
    let mut hello =
        hello.ok_or_else(|| refused("its hello cannot be read: run the same release on both members".to_owned()))?;
    identity.check(hello.member).map_err(|why| refused(why.to_owned()))?;
    seen_from(&mut hello, from);
    let (member, boot) = (hello.member, hello.boot);
    let (counted, own) = shared.greet(hello, lane).await?;
    // This ends an older connection for the same lane.
    let (ends_with_this, ended) = oneshot::channel();
    lock(&shared.accepted).insert((member, lane), ends_with_this);
    stream.write_all(&frame::of(frame::kind::WELCOME, &own.encode())).await.map_err(closing)?;
    stream.flush().await.map_err(closing)?;
    if let Some(link) = lock(&shared.links).get(&member) {
        link.messages.is_up.notify_waiters();
        link.bulk.is_up.notify_waiters();
    }
    // Only message connections show that the peer's process is alive.
    let counted = (lane == Lane::Messages).then_some(counted);
    Ok(Greeted { buffer, lane, member, boot, _counted: counted, ended })
}

/// Uses TLS or plain text, whichever both sides speak, and returns the identity of the other side.
async fn secured(shared: &Shared, stream: TcpStream, first: u8) -> Result<(BoxStream, PeerIdentity), End> {
    let mut identity = PeerIdentity::Unchecked;
    let stream: BoxStream = match (&shared.tls, first) {
        (Some(tls), frame::TLS_FIRST) => {
            let stream = TlsAcceptor::from(tls.configs().accept).accept(stream).await;
            let stream = stream.map_err(|error| End::Tls(tls.explain(&error)))?;
            identity = tls.identity(stream.get_ref().1.peer_certificates());
            Box::new(stream)
        }
        (None, frame::TLS_FIRST) => {
            let why = "it speaks TLS and this member plain text: start both with the same secret (--cluster-secret-file) or certificates";
            return Err(say_last(Box::new(stream), PLAIN_HERE, End::Protocol(why.to_owned())).await);
        }
        (Some(tls), frame::PLAIN_FIRST) if tls.takes_plain_text() => Box::new(stream),
        (Some(_), frame::PLAIN_FIRST) => {
            let why = "members speak TLS here and this connection is plain text: start both with the same secret (--cluster-secret-file) or certificates";
            let end = refused(why.to_owned());
            return Err(say_last(Box::new(stream), &word_for(&end), end).await);
        }
        (None, frame::PLAIN_FIRST) => Box::new(stream),
        _ => return Err(End::Frame(FrameError::Magic)),
    };
    Ok((stream, identity))
}

/// A refusal that is not final: time or another setting may change it.
fn refused(why: String) -> End {
    End::Refused(PeerRefusal { fatal: false, why })
}

/// What the other side must know about the end of its connection.
fn word_for(end: &End) -> Vec<u8> {
    match end {
        End::Refused(refusal) => frame::of(frame::kind::REFUSED, &refusal.encode()),
        _ => Vec::new(),
    }
}

/// Writes a last message, and reads until the other side has closed the connection. If this side
/// closed it with unread data, the message would be lost. Returns why the connection ends.
async fn say_last(mut stream: BoxStream, word: &[u8], end: End) -> End {
    let say = async {
        stream.write_all(word).await?;
        stream.shutdown().await?;
        let mut rest = [0; 1 << 10];
        while stream.read(&mut rest).await? > 0 {}
        std::io::Result::Ok(())
    };
    // It does not matter if the other side does not read it.
    let _ = tokio::time::timeout(LINGER, say).await;
    end
}

/// Passes frames to the owner until the connection ends.
async fn read(shared: &Arc<Shared>, Taken { mut stream, greeted: mut taken }: Taken) -> End {
    let window = match taken.lane {
        Lane::Messages => shared.limits.messages_window,
        Lane::Bulk => shared.limits.bulk_window,
    };
    let credits = Arc::new(Semaphore::new(window));
    // A member may connect before this one knows that it is a member.
    let (member, lane) = (taken.member, taken.lane);
    let find = || lock(&shared.links).get(&member).map(|link| link.lane(lane).clone());
    let mut link = None;
    loop {
        link = link.or_else(find);
        let frames = match frames(shared, &mut taken, link.as_deref()) {
            Ok(frames) => frames,
            Err(end) => return end,
        };
        if !frames.is_empty() {
            let weight = frames.iter().map(|frame| frame.len()).sum::<usize>() + EVENT_WEIGHT;
            let wait = credits.clone().acquire_many_owned(weight.min(window) as u32);
            let permit = tokio::select! {
                // The semaphore is never closed.
                permit = wait => match permit { Ok(permit) => permit, Err(_) => return End::Stopping },
                why = &mut taken.ended => return replaced(why.ok()),
            };
            let (from, boot, lane) = (taken.member, taken.boot, taken.lane);
            shared.send_event(PeerEvent::Frames { from, boot, lane, frames, credit: Credit { _permit: permit } });
        }
        // One buffer serves many short reads.
        if taken.buffer.capacity() - taken.buffer.len() < frame::READ_LEN_MIN {
            taken.buffer.reserve(frame::READ_LEN);
        }
        tokio::select! {
            read = stream.read_buf(&mut taken.buffer) => match read {
                Ok(0) => return End::Closed,
                Ok(_) => {}
                Err(error) => return closing(error),
            },
            why = &mut taken.ended => return replaced(why.ok()),
        }
    }
}

fn replaced(why: Option<String>) -> End {
    why.map_or(End::Replaced, End::Protocol)
}

/// The complete messages in the buffer.
fn frames(shared: &Shared, taken: &mut Greeted, link: Option<&Link>) -> Result<Vec<bytes::Bytes>, End> {
    let mut frames = Vec::new();
    while let Some((kind, body)) = frame::take(&mut taken.buffer, frame::BODY_MAX)? {
        match kind {
            frame::kind::MESSAGE => frames.push(body),
            frame::kind::REFUSED => {
                let refusal = PeerRefusal::decode(&body).ok_or_else(|| End::Protocol("it refused".to_owned()))?;
                shared.send_event(PeerEvent::Refused { by: taken.member, refusal: refusal.clone() });
                return Err(End::RefusedByPeer(refusal));
            }
            kind => return Err(End::Protocol(format!("it sent a frame of kind {kind}"))),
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
