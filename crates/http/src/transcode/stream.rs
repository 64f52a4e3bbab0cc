//! Streams over HTTP: one JSON object per line, like etcd's gateway, or server-sent events.
//!
//! The `resume` of a response is also the `id` of its event. When a browser reconnects, it sends
//! the last id in `Last-Event-ID`, which becomes `resume` in the new request.
//!
//! If a call is rejected at once, the response has the HTTP status of the error, so that browsers
//! do not reconnect. The exception is a temporarily unavailable member: that error is sent as an
//! event after status 200, because browsers only reconnect after a success.
//!
//! An idle event stream sends comments, so that proxies keep the connection open.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use serde_json::json;
use tenure_runtime::call::{
    Code, Deframer, Encoding, Incoming, Outgoing, OutgoingReader, RequestMetadata, Status,
    StreamFn, StreamFuture, attach_permit, reserve, reserve_for_request, too_slow,
};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryPermit};
use tenure_runtime::limits::offload::offload;
use tenure_runtime::listener::ShutdownSignal;

use super::etcd_json::StreamingDecoder;
use super::{HttpRule, JSON_FACTOR, etcd_error, problem, to_json, too_large};
use crate::body::{Body, BoxError};
use crate::json::MessageLayout;
use crate::server::ServerState;

/// Lines are joined into chunks of about this size. For `/v3` each line is a chunk, because some
/// clients of etcd read each chunk as one object.
const CHUNK_BYTES: usize = 16 << 10;
/// Larger responses are written as JSON on another thread, to keep the runtime responsive.
const LARGE_BYTES: usize = 64 << 10;
/// If no event is ready within this time, an event stream starts with a comment.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_millis(250);
/// A stream of events sends a comment after this time without an event.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// Starts a streaming call, and returns a response whose body carries its messages: as server-sent
/// events if `events` is set, and otherwise as lines.
pub(super) async fn stream_response(
    state: &Arc<ServerState>,
    rule: &HttpRule,
    method: &StreamFn,
    call: RequestMetadata,
    StreamRequests(requests): StreamRequests,
    events: bool,
) -> Response<Body> {
    let RequestMetadata { encoding, deadline, peer, .. } = call;
    let (outgoing, reader) = Outgoing::new(state.config.outgoing_bytes_max, call.budget.clone());
    let started_at = match state.calls.get(rule.grpc_path.as_str()) {
        Some(metrics) => metrics.start(),
        None => tokio::time::Instant::now(),
    };

    let mut responses = JsonResponses {
        service: method(call, requests, outgoing),
        reader,
        deframer: Deframer::new(usize::MAX),
        reserving: None,
        reserved: None,
        rendering: None,
        layout: rule.output,
        encoding,
        events,
        heartbeat: Box::pin(tokio::time::sleep(HEARTBEAT_INTERVAL)),
        phase: Phase::Running,
        timer: deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline))),
        shutdown: state.stop.signal(),
        end: CallEnd {
            state: state.clone(),
            path: rule.grpc_path.clone(),
            peer,
            code: Code::Cancelled,
            started_at,
        },
    };

    // Delay the HTTP status until the first message, so that a rejected call gets its error status.
    // For event streams, wait only briefly, because their clients want to know that they are
    // connected.
    let chunk = std::future::poll_fn(|cx| responses.poll_chunk(cx));
    let first = if events {
        let connected = || Ok(Some(Bytes::from_static(b": connected\n\n")));
        tokio::time::timeout(FIRST_EVENT_TIMEOUT, chunk).await.unwrap_or_else(|_| connected())
    } else {
        chunk.await
    };
    let (status, first) = match first {
        Ok(first) => (StatusCode::OK, first.unwrap_or_default()),
        Err(status) if events && status.code == Code::Unavailable => {
            // Browsers only reconnect after a success.
            (StatusCode::OK, responses.error_line(&status))
        }
        Err(status) if encoding == Encoding::NativeJson => {
            return problem::problem_response(&status, state.health.cluster());
        }
        Err(status) => (status.code.http(), responses.error_line(&status)),
    };

    let mut response = Response::new(JsonBody { first, responses }.boxed_unsync());
    *response.status_mut() = status;
    let kind = if events { "text/event-stream" } else { "application/json" };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    // Otherwise nginx would buffer the first 4 KiB of responses.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    if events {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// The requests of a stream.
pub(super) struct StreamRequests(Incoming);

impl StreamRequests {
    /// The single request of a native stream. `Incoming` stays open after it, because the client is
    /// still reading responses.
    pub(super) fn one(message: Bytes) -> Self {
        use tokio_stream::StreamExt as _;
        Self(Incoming::from_stream(tokio_stream::once(Ok(message)).chain(tokio_stream::pending())))
    }

    pub(super) fn of_body(
        state: &Arc<ServerState>,
        rule: &HttpRule,
        body: Body,
        budget: &Arc<ConnectionBudget>,
    ) -> Self {
        Self(Incoming::from_stream(JsonMessages {
            body,
            decoder: StreamingDecoder::default(),
            budget: budget.clone(),
            permit: None,
            timeout: state.config.request_timeout,
            timer: None,
            layout: rule.input,
            message_bytes_max: state.config.message_bytes_max_of(&rule.grpc_path),
            count: 0,
            ended: false,
            // A watch continues after the end of the request body.
            stays_open: rule.method.name() == "Watch",
        }))
    }
}

/// The JSON objects of a request body. Each is returned once it is complete.
struct JsonMessages {
    body: Body,
    decoder: StreamingDecoder,
    budget: Arc<ConnectionBudget>,
    /// The memory permit for the incomplete message.
    permit: Option<MemoryPermit>,
    /// How long a message may take from its start to its end.
    timeout: Duration,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
    layout: &'static MessageLayout,
    message_bytes_max: usize,
    count: u64,
    ended: bool,
    stays_open: bool,
}

impl tokio_stream::Stream for JsonMessages {
    type Item = Result<Bytes, Status>;

    /// Decodes the next request from the HTTP body, within limits on its size, memory and time.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if let Some(message) = this.decoder.next(this.layout)? {
                this.count += 1;
                this.permit = None;
                this.timer = None;
                return Poll::Ready(Some(Ok(message)));
            }
            if this.ended {
                return this.end();
            }

            // The next message is incomplete, so read more of the body.
            match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Pending => return this.poll_incomplete(cx),
                Poll::Ready(None) => this.ended = true,
                Poll::Ready(Some(Err(_))) => {
                    return Poll::Ready(Some(Err(Status::new(
                        Code::Cancelled,
                        "context canceled",
                    ))));
                }
                Poll::Ready(Some(Ok(frame))) => {
                    let Ok(data) = frame.into_data() else { continue };
                    this.decoder.push(&data);
                    let max = this.message_bytes_max * JSON_FACTOR;
                    if this.decoder.len() > max {
                        return Poll::Ready(Some(Err(too_large(this.decoder.len(), max))));
                    }
                    reserve_for_request(&mut this.permit, &this.budget, this.decoder.len())?;
                }
            }
        }
    }
}

impl JsonMessages {
    /// Checks the time limit of an incomplete message.
    fn poll_incomplete(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if self.decoder.len() == 0 {
            return Poll::Pending;
        }
        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Some(Err(too_slow(timeout))))
    }

    fn end(&mut self) -> Poll<Option<Result<Bytes, Status>>> {
        // White space has already been removed, so any remaining bytes are an incomplete message.
        if self.decoder.len() > 0 {
            self.decoder = StreamingDecoder::default();
            return Poll::Ready(Some(Err(Status::invalid_argument("unexpected EOF"))));
        }
        // No waker is needed here: the call ends when the client disconnects.
        if self.stays_open && self.count > 0 { Poll::Pending } else { Poll::Ready(None) }
    }
}

/// The responses of a running stream as chunks of text.
struct JsonResponses {
    service: StreamFuture,
    reader: OutgoingReader,
    deframer: Deframer,
    /// The wait for the memory of the next large response, and then its permit.
    reserving: Option<Pin<Box<dyn Future<Output = Option<MemoryPermit>> + Send>>>,
    reserved: Option<MemoryPermit>,
    /// A large response that is being written as JSON on another thread.
    rendering: Option<Pin<Box<dyn Future<Output = RenderedJson> + Send>>>,
    layout: &'static MessageLayout,
    encoding: Encoding,
    events: bool,
    /// Fires when an event stream has been idle for `HEARTBEAT_INTERVAL`.
    heartbeat: Pin<Box<tokio::time::Sleep>>,
    phase: Phase,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
    shutdown: ShutdownSignal,
    end: CallEnd,
}

/// A large response as JSON and as an encoded message, with its memory permit.
struct RenderedJson {
    result: Result<(Vec<u8>, Bytes), Status>,
    memory: Option<MemoryPermit>,
}

/// Renders a large response as JSON on a worker thread.
async fn render_large(
    memory: Option<MemoryPermit>,
    layout: &'static MessageLayout,
    message: Bytes,
) -> RenderedJson {
    let rendered = offload(move || Ok((to_json(layout, &message)?, message))).await;
    RenderedJson {
        result: rendered
            .unwrap_or_else(|| Err(Status::internal("the response cannot be written as JSON"))),
        memory,
    }
}

enum Phase {
    Running,
    /// The service has ended, but some of its responses are not sent yet.
    Draining(Result<(), Status>),
    Done,
}

/// Records the call in the metrics when dropped, however the call ended.
struct CallEnd {
    state: Arc<ServerState>,
    path: String,
    peer: Option<SocketAddr>,
    code: Code,
    started_at: tokio::time::Instant,
}

impl Drop for CallEnd {
    fn drop(&mut self) {
        if let Some(metrics) = self.state.calls.get(self.path.as_str()) {
            metrics.end(self.started_at, self.code);
        }
        tracing::trace!(
            peer = ?self.peer,
            path = self.path,
            code = self.code.name(),
            "a JSON stream ended"
        );
    }
}

impl JsonResponses {
    /// Converts the service's ready messages to the next chunk of JSON lines. Returns `None` at the
    /// end, or the error that the stream ended with.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.poll_service(cx);

        // A message is taken from the service as frames, joined, and rendered. A large one first
        // waits for memory, and is rendered on another thread. The loop tries these stages from
        // last to first, which keeps the messages in order. For etcd, each message is a chunk of
        // its own.
        let mut chunk = BytesMut::new();
        let mut memory = None;
        let enough = if self.encoding == Encoding::EtcdJson { 1 } else { CHUNK_BYTES };
        while chunk.len() < enough {
            if let Some(rendering) = &mut self.rendering {
                let Poll::Ready(rendered) = rendering.as_mut().poll(cx) else { break };
                self.rendering = None;
                memory = rendered.memory;
                let (text, message) = rendered.result?;
                self.line(&text, &message, &mut chunk);
                continue;
            }

            // Thousands of streams may share the parts of a response. Joining them makes a copy, so
            // the memory must be reserved first, with room for the JSON text.
            if let Some(len) = self.deframer.message_len()?
                && len >= LARGE_BYTES
                && self.reserved.is_none()
            {
                let budget = self.reader.budget().clone();
                let reserving = self.reserving.get_or_insert_with(|| {
                    Box::pin(async move { reserve(&budget, 3 * len).await })
                });
                let Poll::Ready(permit) = reserving.as_mut().poll(cx) else { break };
                self.reserving = None;
                self.reserved = permit;
            }

            if let Some(message) = self.deframer.next_message()? {
                if message.len() >= LARGE_BYTES {
                    self.rendering =
                        Some(Box::pin(render_large(self.reserved.take(), self.layout, message)));
                } else {
                    let text = to_json(self.layout, &message)?;
                    self.line(&text, &message, &mut chunk);
                }
                continue;
            }

            match self.reader.poll_take(cx) {
                Poll::Ready(frames) => self.deframer.push(frames),
                Poll::Pending => break,
            }
        }

        if chunk.is_empty() && self.events && self.heartbeat.as_mut().poll(cx).is_ready() {
            chunk.put_slice(b": still here\n\n");
        }
        if !chunk.is_empty() {
            self.heartbeat.as_mut().reset(tokio::time::Instant::now() + HEARTBEAT_INTERVAL);
            return Poll::Ready(Ok(Some(attach_permit(chunk.freeze(), memory))));
        }

        // Nothing is ready. The stream ends once the service has ended and no message is in
        // progress.
        if self.reserving.is_some() || self.rendering.is_some() {
            return Poll::Pending;
        }
        match std::mem::replace(&mut self.phase, Phase::Done) {
            Phase::Running => {
                self.phase = Phase::Running;
                Poll::Pending
            }
            Phase::Draining(Ok(())) => {
                self.end.code = Code::Ok;
                Poll::Ready(Ok(None))
            }
            Phase::Draining(Err(status)) => {
                self.end.code = status.code;
                Poll::Ready(Err(status))
            }
            Phase::Done => Poll::Ready(Ok(None)),
        }
    }

    /// Runs the service. Begins to drain when it returns, the server stops or the deadline passes.
    fn poll_service(&mut self, cx: &mut Context<'_>) {
        if !matches!(self.phase, Phase::Running) {
            return;
        }

        let result = if let Poll::Ready(result) = self.service.as_mut().poll(cx) {
            result
        } else if self.shutdown.is_triggered(&self.end.state.stop, cx) {
            Err(Status::unavailable("etcdserver: server stopped"))
        } else if self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))
        } else {
            return;
        };
        self.phase = Phase::Draining(result);
    }

    fn line(&self, json: &[u8], message: &[u8], out: &mut BytesMut) {
        if self.events {
            if let Some(id) = self.layout.text(message, "resume").filter(|id| !id.is_empty()) {
                out.put_slice(b"id: ");
                out.put_slice(id);
                out.put_slice(b"\n");
            }
            out.put_slice(b"data: ");
            out.put_slice(json);
            out.put_slice(b"\n\n");
            return;
        }
        out.put_slice(b"{\"result\":");
        out.put_slice(json);
        out.put_slice(b"}\n");
    }

    fn error_line(&self, status: &Status) -> Bytes {
        let body = match self.encoding {
            Encoding::NativeJson => problem::problem_json(status),
            _ => etcd_error(status),
        };
        if self.events {
            return format!("event: error\ndata: {body}\n\n").into();
        }
        format!("{}\n", json!({ "error": body })).into()
    }
}

struct JsonBody {
    first: Bytes,
    responses: JsonResponses,
}

impl http_body::Body for JsonBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        match ready!(self.responses.poll_chunk(cx)) {
            Ok(Some(chunk)) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
            Ok(None) => Poll::Ready(None),
            Err(status) => Poll::Ready(Some(Ok(Frame::data(self.responses.error_line(&status))))),
        }
    }
}
