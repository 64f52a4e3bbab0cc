//! One HTTP/2 connection: a single task that reads, runs the calls and writes.
//!
//! Each iteration polls the calls that were woken and accepts new requests, until no work remains.
//! So responses that are ready at the same time are sent in one write. Calls do not get their own
//! tasks.
//!
//! Every waiting call takes memory. Calls beyond the first [`CALLS_UNCOUNTED`] of a connection are
//! charged to the memory budget in steps, so that most calls need no permit of their own. Long
//! headers are charged too, and so is request data that streams have not consumed yet.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use tenure_runtime::call::Status;
use tenure_runtime::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use tenure_runtime::listener::{ClientInfo, ConnectionUsage};
use tenure_runtime::metrics::Counter;
use tokio::time::{Instant, Sleep};

use super::route::{handle_request, is_generated};
use super::send::{ResponseSender, SendError};
use super::socket::Socket;
use super::{ServerState, grpc};
use crate::body::{Body, H2Body, Payload};

/// How much `h2` buffers of one response beyond the client's window.
const SEND_BUFFER_BYTES_MAX: usize = 256 << 10;

/// The maximum number of calls that may arrive and be reset within one read before `h2` closes the
/// connection. With its default of 20, a client whose deadlines expire together while the server is
/// busy would lose its other calls too.
const RESETS_MAX: usize = 1_024;

/// `h2` ignores frames that were in flight for a rejected call, and remembers up to `REFUSED_MAX`
/// such calls for `REFUSED_FOR`. Frames for other closed calls count as client errors, and too many
/// of them close the connection.
const REFUSED_MAX: usize = 4_096;
const REFUSED_FOR: Duration = Duration::from_secs(30);
const STRAY_FRAMES_MAX: usize = 16_384;

/// How many bytes a connection reads before it yields to the other connections on its thread. This
/// may be hundreds of calls.
const READ_BYTES_PER_POLL: u64 = 64 << 10;

/// The maximum number of calls completed per iteration of the connection loop.
const ENDED_MAX: usize = 256;

/// How many concurrent calls of a connection are not charged to the memory budget.
const CALLS_UNCOUNTED: usize = 64;
/// Calls beyond `CALLS_UNCOUNTED` are charged to the memory budget in batches of this size.
const CALLS_STEP: usize = 64;
/// The memory of a waiting call with a small message.
const CALL_BYTES: usize = 4 << 10;
/// Request headers up to this size are not charged to the memory budget.
const HEAD_UNCOUNTED_BYTES: usize = 4 << 10;
/// The memory overhead of each header, excluding its value.
const HEADER_BYTES: usize = 96;
/// The receive backlog is measured again each time this many more bytes have been read.
const RECV_BACKLOG_STEP: u64 = 256 << 10;

/// Performs the handshake, and then runs the connection until it ends.
pub(super) async fn serve(
    state: Arc<ServerState>,
    socket: Socket,
    peer: ClientInfo,
    usage: Arc<ConnectionUsage>,
) {
    let config = &state.config;
    let read = socket.read_counter();
    let read_until = socket.read_until();

    let handshake = h2::server::Builder::new()
        .initial_window_size(config.stream_window)
        .initial_connection_window_size(config.connection_window)
        .max_concurrent_streams(config.streams_max)
        .max_header_list_size(config.header_bytes_max)
        .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_concurrent_reset_streams(REFUSED_MAX)
        .reset_stream_duration(REFUSED_FOR)
        .max_local_error_reset_streams(Some(STRAY_FRAMES_MAX))
        .handshake::<_, Payload>(socket);
    let Ok(Ok(h2)) = tokio::time::timeout(config.header_timeout, handshake).await else { return };

    let mut connection = Http2Connection {
        keepalive: KeepAlive::new(&state, read.clone()),
        calls: FuturesUnordered::new(),
        calls_started: 0,
        usage,
        calls_permit: None,
        recv_backlog: RecvBacklogCharge {
            read: read.clone(),
            read_before: 0,
            iterations: 0,
            permit: None,
        },
        stall_timer: None,
        stopping: false,
        state: state.clone(),
        peer,
        h2,
    };

    let mut shutdown = state.stop.signal();
    let iterations = tenure_poll_loop::poll_loop(|cx| {
        if !connection.stopping && shutdown.is_triggered(&state.stop, cx) {
            connection.stop();
        }
        connection.iterate(cx, call)
    });

    // Limit what one poll may read, so that a fast sender cannot keep the thread to itself.
    let mut iterations = std::pin::pin!(iterations);
    std::future::poll_fn(|cx| {
        read_until.store(read.get() + READ_BYTES_PER_POLL, Ordering::Relaxed);
        iterations.as_mut().poll(cx)
    })
    .await;
}

struct Http2Connection<F> {
    state: Arc<ServerState>,
    peer: ClientInfo,
    h2: h2::server::Connection<Socket, Payload>,
    calls: FuturesUnordered<F>,
    /// The number of calls that the connection has received.
    calls_started: u64,
    usage: Arc<ConnectionUsage>,
    /// The memory permit for calls beyond the first `CALLS_UNCOUNTED`.
    calls_permit: Option<MemoryPermit>,
    recv_backlog: RecvBacklogCharge,
    keepalive: KeepAlive,
    /// A timer that runs while `h2` has responses that it cannot send.
    stall_timer: Option<Pin<Box<Sleep>>>,
    stopping: bool,
}

impl<F: Future<Output = ()>> Http2Connection<F> {
    /// Runs one iteration: polls ready calls, then reads and writes. Ready when the connection has
    /// ended.
    fn iterate<C>(&mut self, cx: &mut Context<'_>, call: C) -> Poll<()>
    where
        C: Fn(Arc<ServerState>, ClientInfo, Request<RecvStream>, SendResponse<Payload>) -> F,
    {
        self.run_calls(cx);

        // Accept new calls. Polling `h2` also writes the responses that are queued.
        loop {
            match self.h2.poll_accept(cx) {
                Poll::Ready(Some(Ok((mut request, respond)))) => {
                    if let Err(exceeded) = self.admit(&mut request) {
                        reject_call(&self.peer.budget, &request, respond, &exceeded.into());
                        continue;
                    }
                    self.calls.push(call(self.state.clone(), self.peer.clone(), request, respond));
                    // `FuturesUnordered` checks new futures only when it is polled, and nothing
                    // else wakes the task for them.
                    cx.waker().wake_by_ref();
                }
                Poll::Ready(Some(Err(error))) => {
                    let peer = &self.peer.address;
                    tracing::debug!(%peer, %error, "an HTTP/2 connection ended early");
                    return Poll::Ready(());
                }
                Poll::Ready(None) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }

        self.usage.set(self.calls_started, self.calls.len());
        if self.calls_permit.is_some() {
            self.shrink_calls_permit();
        }

        // Close the connection if the request data that its streams have not consumed exceeds the
        // budget.
        let budget = &self.peer.budget;
        let must_recount = !self.stopping && budget.recv_backlog.streams() > 0;
        let is_over_budget = must_recount && self.recv_backlog.recount(budget).is_err();
        if is_over_budget {
            // Shut down only once: a client that reads nothing does not read the GOAWAY frame
            // either.
            self.stopping = true;
            let peer = &self.peer.address;
            tracing::debug!(%peer, "a connection ends: it sends more than its streams can take");
            self.h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
            cx.waker().wake_by_ref();
        }

        if self.peer.budget.send_backlog.has_buffered() {
            self.check_stalled(cx);
        }
        self.keepalive.poll(cx, &mut self.h2)
    }

    /// Runs the calls that were woken. Tokio gives each task a budget. Once it is spent, everything
    /// in the task returns pending and wakes the task at once, which would never end with thousands
    /// of calls. So calls run without this budget.
    fn run_calls(&mut self, cx: &mut Context<'_>) {
        let calls = &mut self.calls;
        let run = std::future::poll_fn(|cx| {
            let has_ended = |_: &usize| matches!(calls.poll_next_unpin(cx), Poll::Ready(Some(())));
            Poll::Ready((0..ENDED_MAX).take_while(has_ended).count())
        });
        let run = std::pin::pin!(tokio::task::unconstrained(run));
        if run.poll(cx) == Poll::Ready(ENDED_MAX) {
            // More calls may be ready, but send the completed responses first.
            cx.waker().wake_by_ref();
        }
    }

    /// Reserves memory for another call and its headers, if necessary.
    fn admit(&mut self, request: &mut Request<RecvStream>) -> Result<(), BudgetExceeded> {
        self.calls_started += 1;
        let budget = &self.peer.budget;

        // One permit covers all calls of the connection, and grows by several calls at a time.
        let calls_covered = self.calls_permit.as_ref().map_or(0, MemoryPermit::bytes) / CALL_BYTES;
        if self.calls.len() >= CALLS_UNCOUNTED + calls_covered {
            let bytes = (calls_covered + CALLS_STEP) * CALL_BYTES;
            match &mut self.calls_permit {
                Some(permit) => permit.resize(bytes)?,
                None => self.calls_permit = Some(budget.reserve(MemoryUse::Request, bytes)?),
            }
        }

        let headers = request.headers();
        let value_bytes: usize = headers.values().map(http::HeaderValue::len).sum();
        let head_bytes = request.uri().path().len() + value_bytes + headers.len() * HEADER_BYTES;
        if head_bytes > HEAD_UNCOUNTED_BYTES {
            // Store the permit in the request, so that both are dropped together.
            let permit = Arc::new(budget.reserve(MemoryUse::Request, head_bytes)?);
            request.extensions_mut().insert(permit);
        }
        Ok(())
    }

    fn shrink_calls_permit(&mut self) {
        let Some(permit) = &mut self.calls_permit else { return };
        let beyond = self.calls.len().saturating_sub(CALLS_UNCOUNTED);
        if beyond == 0 {
            self.calls_permit = None;
        } else if beyond * 2 < permit.bytes() / CALL_BYTES {
            // Shrinking a permit never fails.
            let _ = permit.resize(beyond.next_multiple_of(CALLS_STEP) * CALL_BYTES);
        }
    }

    /// Closes the connection if the client does not read its responses. Small responses are handed
    /// to `h2` whole, so that their calls do not wait. If they stay buffered although the socket is
    /// writable, the client is not opening its flow control window.
    fn check_stalled(&mut self, cx: &mut Context<'_>) {
        let unread = &self.peer.budget.send_backlog;
        let until = || Instant::now() + self.state.config.unread_timeout;
        let timer =
            self.stall_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until())));
        if unread.was_drained() || unread.is_blocked() {
            timer.as_mut().reset(until());
        }
        if timer.as_mut().poll(cx).is_ready() {
            timer.as_mut().reset(until());
            if unread.made_progress() && !self.peer.budget.is_scarce() {
                // The client is making progress. On a high-latency link, some data is always in
                // flight.
                cx.waker().wake_by_ref();
                return;
            }
            tracing::debug!(
                peer = %self.peer.address,
                "a connection ends: its peer did not read the responses"
            );
            self.state.stats.unread_connections.add(1);
            self.h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
            cx.waker().wake_by_ref();
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
        self.h2.graceful_shutdown();
    }
}

/// Charges the memory budget for request data that the streams of a connection have not consumed.
struct RecvBacklogCharge {
    /// The number of bytes read from the socket so far.
    read: Arc<Counter>,
    read_before: u64,
    /// The number of connection loop iterations since the backlog was last measured.
    iterations: usize,
    permit: Option<MemoryPermit>,
}

impl RecvBacklogCharge {
    /// Updates the memory charged for unconsumed request data. This has to query every stream, so
    /// it only runs after a lot of data was read, and then periodically until the backlog is
    /// consumed.
    fn recount(&mut self, budget: &Arc<ConnectionBudget>) -> Result<(), BudgetExceeded> {
        self.iterations += 1;
        let is_due = match self.permit {
            None => self.read.get() - self.read_before >= RECV_BACKLOG_STEP,
            Some(_) => self.iterations >= budget.recv_backlog.streams(),
        };
        if !is_due {
            return Ok(());
        }
        self.iterations = 0;
        self.read_before = self.read.get();
        let bytes = budget.recv_backlog.bytes();
        match &mut self.permit {
            _ if bytes <= SMALL => self.permit = None,
            Some(permit) => permit.resize(bytes)?,
            None => self.permit = Some(budget.reserve(MemoryUse::Request, bytes)?),
        }
        Ok(())
    }
}

/// Refuses a call before any work is done for it.
fn reject_call(
    budget: &Arc<ConnectionBudget>,
    request: &Request<RecvStream>,
    mut respond: SendResponse<Payload>,
    status: &Status,
) {
    if grpc::is_grpc(request) {
        return grpc::refuse(&mut respond, status);
    }
    let response = crate::transcode::refuse(request.uri().path(), status);
    let (head, mut body) = response.into_parts();
    let text = body.frame().now_or_never().flatten().and_then(|frame| frame.ok()?.into_data().ok());
    if let Ok(mut send) = respond.send_response(Response::from_parts(head, ()), false) {
        let _ = send.send_data(Payload::plain(text.unwrap_or_default(), budget), true);
    }
}

/// Detects dead clients with HTTP/2 pings.
struct KeepAlive {
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    pings: Option<h2::PingPong>,
    read: Arc<Counter>,
    /// The number of bytes that had been read when the timer was set.
    read_before: u64,
    pinged: bool,
}

impl KeepAlive {
    fn new(state: &ServerState, read: Arc<Counter>) -> Self {
        let interval = state.config.keepalive_interval;
        Self {
            interval,
            timeout: state.config.keepalive_timeout,
            timer: Box::pin(tokio::time::sleep(interval)),
            pings: None,
            read_before: read.get(),
            read,
            pinged: false,
        }
    }

    /// Ready when the client is considered dead. Any byte from it is a sign of life, not only the
    /// response to the ping.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        h2: &mut h2::server::Connection<Socket, Payload>,
    ) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let has_read = self.read.get() != self.read_before;
            if self.pinged && !has_read {
                tracing::debug!("a silent connection is closed");
                return Poll::Ready(());
            }
            self.pinged = !has_read && self.ping(cx, h2);
            self.read_before = self.read.get();
            let wait = if self.pinged { self.timeout } else { self.interval };
            self.timer.as_mut().reset(Instant::now() + wait);
        }
    }

    fn ping(
        &mut self,
        cx: &mut Context<'_>,
        h2: &mut h2::server::Connection<Socket, Payload>,
    ) -> bool {
        if self.pings.is_none() {
            self.pings = h2.ping_pong();
        }
        let Some(pings) = &mut self.pings else { return false };
        // The pong of the last ping must be consumed before the next ping can be sent.
        let _ = pings.poll_pong(cx);
        // `h2` does not wake the task for its first ping, so schedule another iteration to send it.
        cx.waker().wake_by_ref();
        pings.send_ping(h2::Ping::opaque()).is_ok()
    }
}

async fn call(
    state: Arc<ServerState>,
    peer: ClientInfo,
    request: Request<RecvStream>,
    respond: SendResponse<Payload>,
) {
    if grpc::is_grpc(&request) && !is_generated(request.uri().path()) {
        grpc::call(&state, peer, request, respond).await;
    } else {
        // These calls are rare and large. Boxed, so that the future of a frequent call stays small.
        Box::pin(http(state, peer, request, respond)).await;
    }
}

/// Serves a request that is not a hand-written gRPC method: JSON, a page, or a generated gRPC
/// service.
async fn http(
    state: Arc<ServerState>,
    peer: ClientInfo,
    request: Request<RecvStream>,
    mut respond: SendResponse<Payload>,
) {
    let budget = peer.budget.clone();
    // Long headers stay charged until the call ends, even if the request is dropped earlier.
    let _permit = request.extensions().get::<Arc<MemoryPermit>>().cloned();
    let request = request.map(|body| H2Body::new(body, &budget).boxed_unsync());

    // Drop the handler if the caller resets the stream.
    let response = {
        let mut routing = std::pin::pin!(handle_request(&state, request, peer));
        let finished = std::future::poll_fn(|cx| {
            if respond.poll_reset(cx).is_ready() {
                return Poll::Ready(None);
            }
            routing.as_mut().poll(cx).map(Some)
        });
        let Some(response) = finished.await else { return };
        response
    };

    let (head, body) = response.into_parts();
    let is_empty = body.is_end_stream();
    // An error here or below means that the stream is closed, so no response is possible.
    let Ok(mut send) = respond.send_response(Response::from_parts(head, ()), is_empty) else {
        return;
    };
    if is_empty {
        return;
    }

    let mut shutdown = state.stop.signal();
    let mut outlet = ResponseSender::new(&mut send, &budget, state.config.unread_timeout);
    let result = tokio::select! {
        biased;
        result = send_body(&mut outlet, body) => result,
        // An endless response must not delay shutdown.
        () = shutdown.wait(&state.stop) => Err(SendError::Closed),
    };
    if let Err(error) = result {
        send.send_reset(state.record_unsent(&error));
    }
}

/// Sends a body that is not gRPC.
async fn send_body(outlet: &mut ResponseSender<'_>, mut body: Body) -> Result<(), SendError> {
    // `route::handle_request` has already charged large bodies of known length to the memory
    // budget.
    let is_counted = body.size_hint().exact().is_some_and(|len| len as usize > SMALL);

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| SendError::Closed)?;
        match frame.into_data() {
            // The last frame ends the stream at once if it fits into the buffer.
            Ok(data) if body.is_end_stream() && outlet.budget.can_buffer_whole(data.len()) => {
                let payload = Payload::plain(data, outlet.budget);
                return outlet.send.send_data(payload, true).map_err(|_| SendError::Closed);
            }
            // Other data is sent as fast as the caller reads.
            Ok(data) => {
                let uncounted = if is_counted { 0 } else { data.len() };
                let _permit = outlet
                    .budget
                    .reserve(MemoryUse::Response, uncounted)
                    .map_err(SendError::OutOfMemory)?;
                outlet.send_all(data, || Ok(())).await?;
            }
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    return outlet.send.send_trailers(trailers).map_err(|_| SendError::Closed);
                }
            }
        }
    }

    outlet.send.send_data(Payload::end(), true).map_err(|_| SendError::Closed)
}
