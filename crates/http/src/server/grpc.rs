//! gRPC on top of `h2`: five bytes before each message, and the status in a trailer.
//!
//! The response of a unary call (headers, message and trailers) is queued as a whole before the
//! connection writes it, so it takes one system call. A call that fails without a response is a
//! single "trailers only" frame.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use bytes::{Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use http::{Method as Verb, Request, Response, StatusCode};
use tenure_runtime::call::{
    Code, Encoding, Incoming, Method, Outgoing, OutgoingReader, RequestMetadata, Status,
    StreamFuture, UnaryFn, UnaryResponse,
};
use tenure_runtime::limits::memory_budget::{self, ConnectionBudget};
use tenure_runtime::limits::offload;
use tenure_runtime::limits::recv_backlog::RecvBacklog;
use tenure_runtime::listener::ClientInfo;
use tokio::time::{Instant, Sleep};

use super::ServerState;
use super::send::{ResponseSender, SendError, StallTimer, poll_send_capacity};
use crate::body::Payload;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const GRPC_DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

/// Small buffers of a stream are coalesced up to this size, so that many events share one HTTP/2
/// frame.
const GATHER_BYTES: usize = 16 << 10;

/// True for gRPC, but not for gRPC-Web and other types that begin the same way.
pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    let Some(kind) = request.headers().get(CONTENT_TYPE) else { return false };
    match kind.as_bytes().strip_prefix(b"application/grpc") {
        Some(rest) => matches!(rest.first(), None | Some(b'+' | b';')),
        None => false,
    }
}

/// The name of the service in a method's path.
pub(super) fn service_of(path: &str) -> &str {
    path.strip_prefix('/').and_then(|rest| rest.rsplit_once('/')).map_or("", |(service, _)| service)
}

/// Serves one gRPC call: checks its head, runs its method, and records its metrics.
pub(super) async fn call(
    state: &Arc<ServerState>,
    peer: ClientInfo,
    request: Request<RecvStream>,
    mut respond: SendResponse<Payload>,
) {
    let (head, mut body) = request.into_parts();
    if head.method != Verb::POST {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        // The stream may already be closed, so send errors are ignored here and below.
        let _ = respond.send_response(response, true);
        return;
    }

    let path = head.uri.path();
    if let Some(rejection) = peer.rejection {
        refuse(&mut respond, &rejection.status());
        return;
    }
    let Some(method) = state.router.find(path) else {
        refuse(&mut respond, &state.router.unknown(path));
        return;
    };
    let deadline = match check_headers(&head.headers) {
        Ok(deadline) => deadline,
        Err(status) => {
            refuse(&mut respond, &status);
            return;
        }
    };

    let metrics = state.calls.get(path).map(|metrics| (metrics, metrics.start()));
    let message_bytes_max = state.config.message_bytes_max_of(path);
    let call = RequestMetadata {
        deadline,
        ..RequestMetadata::from_client(peer, Encoding::Grpc, head.headers)
    };
    let is_unary = matches!(method, Method::Unary(_));
    // A stream may leave its requests unread, so their bytes count against the memory budget.
    let _recv_backlog = (!is_unary).then(|| RecvBacklog::add(&call.budget, &mut body));
    let timeout = state.config.request_timeout;
    let incoming =
        Incoming::from_h2(body, message_bytes_max, call.budget.clone(), timeout, is_unary);

    let code = match method {
        Method::Unary(method) => unary(state, method, call, incoming, &mut respond).await,
        Method::Stream(method) => {
            let budget = call.budget.clone();
            let (outgoing, reader) = Outgoing::new(state.config.outgoing_bytes_max, budget.clone());
            let service = method(call, incoming, outgoing);
            // Boxed, so that the future of a unary call stays small.
            Box::pin(stream(state, service, reader, deadline, respond, budget)).await
        }
    };

    if let Some((metrics, started_at)) = metrics {
        metrics.end(started_at, code);
    }
}

/// Checks the headers: returns the deadline, or an error if messages would be compressed.
fn check_headers(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    if let Some(encoding) = headers.get("grpc-encoding").filter(|encoding| *encoding != "identity")
    {
        let encoding = String::from_utf8_lossy(encoding.as_bytes());
        let message = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
        return Err(Status::unimplemented(message));
    }
    deadline(headers)
}

/// The deadline in `grpc-timeout`, for all APIs.
pub(crate) fn deadline(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    static TIMEOUT: http::HeaderName = http::HeaderName::from_static("grpc-timeout");
    let Some(timeout) = headers.get(&TIMEOUT) else { return Ok(None) };
    let timeout = timeout.to_str().ok().and_then(parse_timeout);
    let timeout = timeout.ok_or_else(|| Status::internal("malformed grpc-timeout"))?;
    // If the clock cannot represent the deadline, there is none.
    Ok(Instant::now().checked_add(timeout))
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit())
    {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

/// Receives one message and sends one. If the caller resets the call, or the deadline passes, the
/// future is dropped.
async fn unary(
    state: &ServerState,
    method: &UnaryFn,
    call: RequestMetadata,
    mut incoming: Incoming,
    respond: &mut SendResponse<Payload>,
) -> Code {
    let deadline = call.deadline;
    let budget = call.budget.clone();

    let response = async {
        match incoming.next().await {
            Some(Ok(message)) => {
                refuse_second(&mut incoming)?;
                // Only a large request has a memory permit, which then stays with the call.
                let Some(permit) = incoming.close() else { return method(call, message).await };
                let bytes = message.len();
                // Boxed, so that the future of a small call stays small.
                Box::pin(memory_budget::with_call_permit(
                    permit,
                    offload::run_call(method(call, message), bytes),
                ))
                .await
            }
            Some(Err(status)) => Err(status),
            None => Err(Status::internal("EOF")),
        }
    };

    // Wait for the response, a reset by the caller (`None`), or the deadline.
    let mut response = std::pin::pin!(response);
    let mut timer: Option<Pin<Box<Sleep>>> =
        deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
    let response = std::future::poll_fn(|cx| {
        // Poll the response first: checking for a reset takes a lock, which a ready response can
        // avoid.
        if let Poll::Ready(response) = response.as_mut().poll(cx) {
            return Poll::Ready(Some(response));
        }
        if respond.poll_reset(cx).is_ready() {
            return Poll::Ready(None);
        }
        if timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Some(Err(deadline_exceeded())));
        }
        Poll::Pending
    })
    .await;

    match response {
        Some(Ok(UnaryResponse::Whole(message))) if budget.can_buffer_whole(message.len()) => {
            reply(respond, message, budget);
            Code::Ok
        }
        // Boxed, so that the future of a call with a small response stays small.
        Some(Ok(response)) => {
            Box::pin(send_with_backpressure(state, respond, response, budget)).await
        }
        Some(Err(status)) => {
            refuse(respond, &status);
            status.code
        }
        None => Code::Cancelled,
    }
}

/// Refuses a second message: a unary call has only one.
fn refuse_second(incoming: &mut Incoming) -> Result<(), Status> {
    match incoming.try_next_ready() {
        None => Ok(()),
        Some(Err(status)) => Err(status),
        Some(Ok(_)) => {
            Err(Status::internal("grpc: a unary call got more than one request message"))
        }
    }
}

fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

fn head() -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn reply(respond: &mut SendResponse<Payload>, message: Bytes, budget: Arc<ConnectionBudget>) {
    let Ok(mut send) = respond.send_response(head(), false) else { return };
    if send.send_data(Payload::message(message, budget), false).is_ok() {
        let _ = send.send_trailers(success());
    }
}

fn success() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, Code::Ok.header());
    trailers
}

/// Sends a response as fast as its caller reads.
async fn send_with_backpressure(
    state: &ServerState,
    respond: &mut SendResponse<Payload>,
    response: UnaryResponse,
    budget: Arc<ConnectionBudget>,
) -> Code {
    if response.message_len() > u32::MAX as usize {
        let text = format!(
            "grpc: trying to send message larger than max ({} vs. {})",
            response.message_len(),
            u32::MAX
        );
        refuse(respond, &Status::new(Code::ResourceExhausted, text));
        return Code::ResourceExhausted;
    }

    let Ok(mut send) = respond.send_response(head(), false) else { return Code::Cancelled };
    let mut sender = ResponseSender::new(&mut send, &budget, state.config.unread_timeout);
    // A write that has taken effect must not be reported as rejected.
    let error_code = if response.is_range() { Code::ResourceExhausted } else { Code::Unknown };
    let result = sender.send_message(response).await;
    let has_started = sender.has_started;
    let Err(error) = result else {
        let _ = send.send_trailers(success());
        return Code::Ok;
    };

    let reason = state.record_unsent(&error);
    if let SendError::Closed = error {
        return Code::Cancelled;
    }

    // Once part of a message has been sent, the client cannot read a status, so reset the stream.
    let mut trailers = HeaderMap::with_capacity(2);
    put_status(&mut trailers, &Status::new(error_code, error.to_string()));
    let has_sent_status = !has_started && send.send_trailers(trailers).is_ok();
    if !has_sent_status {
        send.send_reset(reason);
    }
    error_code
}

/// Sends the error of a call that has sent nothing yet.
pub(super) fn refuse(respond: &mut SendResponse<Payload>, status: &Status) {
    let mut response = head();
    put_status(response.headers_mut(), status);
    let _ = respond.send_response(response, true);
}

fn put_status(headers: &mut HeaderMap, status: &Status) {
    headers.insert(GRPC_STATUS, status.code.header());
    if let Some(message) = message_header(&status.message) {
        headers.insert(GRPC_MESSAGE, message);
    }
    if !status.details.is_empty() {
        let text = base64::engine::general_purpose::STANDARD_NO_PAD.encode(&status.details);
        if let Ok(details) = HeaderValue::try_from(text) {
            headers.insert(GRPC_DETAILS, details);
        }
    }
}

/// The `grpc-message` header: the text with everything except printable ASCII percent-encoded, as
/// the protocol requires. `None` if the text is empty.
fn message_header(message: &str) -> Option<HeaderValue> {
    /// Clients reject headers above their own size limit, which is at least 16 KiB. With a longer
    /// message, they would not see the status code.
    const BYTES_MAX: usize = 4096;
    let mut text = String::with_capacity(message.len());
    for byte in message.bytes() {
        if text.len() > BYTES_MAX {
            break;
        }
        match byte {
            b'%' => text.push_str("%25"),
            0x20..=0x7e => text.push(char::from(byte)),
            byte => text.push_str(&format!("%{byte:02X}")),
        }
    }
    if text.is_empty() { None } else { HeaderValue::try_from(text).ok() }
}

/// Runs the service of a stream, and sends its messages as fast as the caller reads.
async fn stream(
    state: &Arc<ServerState>,
    service: StreamFuture,
    reader: OutgoingReader,
    deadline: Option<Instant>,
    respond: SendResponse<Payload>,
    budget: Arc<ConnectionBudget>,
) -> Code {
    let mut shutdown = state.stop.signal();
    let mut timer = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
    let stall_timer = StallTimer::new(state.config.unread_timeout);
    let mut pump = StreamPump {
        service,
        reader,
        ended: None,
        unsent: VecDeque::new(),
        state: ResponseState::HeadersPending(respond),
        budget,
        stall_timer,
    };

    std::future::poll_fn(|cx| {
        // A shutdown still lets queued messages be sent, but the deadline ends the call at once.
        let is_stopping = shutdown.is_triggered(&state.stop, cx);
        let is_expired = timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready());
        if is_stopping && pump.ended.is_none() {
            pump.ended = Some(Err(Status::unavailable("etcdserver: server stopped")));
        }
        if is_expired {
            return Poll::Ready(pump.finish(Err(deadline_exceeded())));
        }

        // The pump ends with the service's result, or with `None` if the caller is gone.
        match pump.poll(cx) {
            Poll::Ready(Some(result)) => Poll::Ready(pump.finish(result)),
            Poll::Ready(None) => Poll::Ready(Code::Cancelled),
            Poll::Pending if pump.is_stalled(cx) => {
                state.record_unsent(&SendError::Stalled);
                let mut message = SendError::Stalled.to_string();
                if pump.reader.is_resumable() {
                    message += ": watch again, starting after the last revision that you received";
                }
                Poll::Ready(pump.finish(Err(Status::new(Code::ResourceExhausted, message))))
            }
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

struct StreamPump {
    service: StreamFuture,
    reader: OutgoingReader,
    /// The result of the service, once it has ended. Its queued messages are still sent.
    ended: Option<Result<(), Status>>,
    /// Dequeued response data that is waiting for the client's flow control window to open.
    unsent: VecDeque<Bytes>,
    state: ResponseState,
    budget: Arc<ConnectionBudget>,
    stall_timer: StallTimer,
}

enum ResponseState {
    /// The headers were not sent yet.
    HeadersPending(SendResponse<Payload>),
    Open(SendStream<Payload>),
    Closed,
}

impl ResponseState {
    /// Sends the headers, if that has not happened yet.
    fn open(&mut self) -> Option<&mut SendStream<Payload>> {
        if let Self::HeadersPending(respond) = self {
            *self = respond.send_response(head(), false).map_or(Self::Closed, Self::Open);
        }
        match self {
            Self::Open(send) => Some(send),
            _ => None,
        }
    }

    /// Ready when the caller has reset the stream or disconnected.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::HeadersPending(respond) => respond.poll_reset(cx).map(|_| ()),
            Self::Open(send) => send.poll_reset(cx).map(|_| ()),
            Self::Closed => Poll::Ready(()),
        }
    }
}

impl StreamPump {
    /// Ready with the result of the service once everything is sent, or with `None` if the caller
    /// has disconnected.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        if self.ended.is_none()
            && let Poll::Ready(result) = self.service.as_mut().poll(cx)
        {
            self.ended = Some(result);
        }
        loop {
            if self.unsent.is_empty() {
                if self.poll_dequeue(cx).is_ready() {
                    continue;
                }
                if let Some(result) = self.ended.take() {
                    return Poll::Ready(Some(result));
                }
                break;
            }
            match self.poll_send(cx) {
                Poll::Ready(true) => {}
                Poll::Ready(false) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }
        // A client may wait for the headers before it sends its first message.
        let open = self.state.open().is_some();
        if !open || self.state.poll_closed(cx).is_ready() {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }

    /// Dequeues as much response data as fits into one HTTP/2 frame.
    fn poll_dequeue(&mut self, cx: &Context<'_>) -> Poll<()> {
        let first = std::task::ready!(self.reader.poll_take(cx));
        let Some(second) = self.reader.try_take_below(GATHER_BYTES.saturating_sub(first.len()))
        else {
            self.unsent.push_back(first);
            return Poll::Ready(());
        };
        let mut gathered = BytesMut::with_capacity(GATHER_BYTES);
        gathered.extend_from_slice(&first);
        gathered.extend_from_slice(&second);
        while let Some(next) =
            self.reader.try_take_below(GATHER_BYTES.saturating_sub(gathered.len()))
        {
            gathered.extend_from_slice(&next);
        }
        self.unsent.push_back(gathered.freeze());
        Poll::Ready(())
    }

    /// Sends as much as the flow control window allows. Returns false if the caller has
    /// disconnected.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(send) = self.state.open() else { return Poll::Ready(false) };
        let Some(frames) = self.unsent.front_mut() else { return Poll::Ready(true) };
        let capacity = std::task::ready!(poll_send_capacity(send, &self.budget, frames.len(), cx));
        let Ok(capacity) = capacity else { return Poll::Ready(false) };
        self.stall_timer.on_progress(&self.budget);
        let part = frames.split_to(capacity);
        if frames.is_empty() {
            self.unsent.pop_front();
        }
        Poll::Ready(send.send_data(Payload::plain(part, &self.budget), false).is_ok())
    }

    /// Whether the caller has not read for too long. Call this when nothing can be sent. A
    /// resumable stream holds almost no memory while it waits, so it only times out when memory is
    /// scarce.
    fn is_stalled(&mut self, cx: &mut Context<'_>) -> bool {
        while !self.unsent.is_empty()
            && let Poll::Ready(is_over) = self.stall_timer.poll_check(&self.budget, cx)
        {
            if is_over && (self.budget.is_scarce() || !self.reader.is_resumable()) {
                return true;
            }
        }
        false
    }

    fn finish(&mut self, result: Result<(), Status>) -> Code {
        let status = result.err().unwrap_or_else(|| Status::new(Code::Ok, ""));
        match std::mem::replace(&mut self.state, ResponseState::Closed) {
            ResponseState::HeadersPending(mut respond) => refuse(&mut respond, &status),
            ResponseState::Open(mut send) => {
                let mut trailers = HeaderMap::with_capacity(3);
                put_status(&mut trailers, &status);
                if !self.unsent.is_empty() || send.send_trailers(trailers).is_err() {
                    let is_stalled = status.code == Code::ResourceExhausted;
                    send.send_reset(if is_stalled {
                        Reason::ENHANCE_YOUR_CALM
                    } else {
                        Reason::CANCEL
                    });
                }
            }
            ResponseState::Closed => {}
        }
        status.code
    }
}
