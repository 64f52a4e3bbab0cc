//! Reads the messages of a request.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tenure_wire::tenure::v1;

use super::FRAME_HEAD;
use super::status::{Code, Status};
use crate::limits::memory_budget::{ConnectionBudget, MemoryPermit, MemoryUse, SMALL};

/// Splits a byte stream into gRPC messages, and rejects malformed, compressed or oversized ones.
#[derive(Debug)]
pub struct Deframer {
    pub(super) buffer: BytesMut,
    /// A chunk that arrived while the buffer was empty. Its messages are slices of it, not copies.
    chunk: Bytes,
    message_bytes_max: usize,
}

impl Deframer {
    pub fn new(message_bytes_max: usize) -> Self {
        Self { buffer: BytesMut::new(), chunk: Bytes::new(), message_bytes_max }
    }

    pub fn push(&mut self, data: Bytes) {
        if self.buffer.is_empty() && self.chunk.is_empty() {
            self.chunk = data;
            return;
        }
        self.copy_chunk_to_buffer();
        self.buffer.extend_from_slice(&data);
    }

    /// Copies the rest of the chunk to the buffer: a small slice would keep the whole chunk in
    /// memory.
    fn copy_chunk_to_buffer(&mut self) {
        if !self.chunk.is_empty() {
            self.buffer.extend_from_slice(&self.chunk);
            self.chunk = Bytes::new();
        }
    }

    /// The next complete message, if there is one.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(len) = self.message_len()? else { return Ok(None) };
        // Do not reserve `len` bytes here: the caller may never send them.
        if self.incomplete_bytes() < FRAME_HEAD + len {
            return Ok(None);
        }
        if self.chunk.is_empty() {
            self.buffer.advance(FRAME_HEAD);
            let message = self.buffer.split_to(len).freeze();
            if len >= SMALL {
                // Otherwise the buffer would keep the large allocation for the rest of the stream.
                self.buffer = BytesMut::from(&self.buffer[..]);
            }
            return Ok(Some(message));
        }
        self.chunk.advance(FRAME_HEAD);
        Ok(Some(self.chunk.split_to(len)))
    }

    /// The length of the next message, once its header has arrived.
    pub fn message_len(&self) -> Result<Option<usize>, Status> {
        let head: &[u8] = if self.chunk.is_empty() { &self.buffer } else { &self.chunk };
        let Some(head) = head.get(..FRAME_HEAD) else { return Ok(None) };
        match head[0] {
            0 => {}
            1 => {
                return Err(Status::unimplemented(
                    "grpc: compressed messages are not supported by this server",
                ));
            }
            flag => {
                return Err(Status::internal(format!(
                    "grpc: received unexpected payload format {flag}"
                )));
            }
        }
        let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if len > self.message_bytes_max {
            let max = self.message_bytes_max;
            let message = format!("grpc: received message larger than max ({len} vs. {max})");
            return Err(Status::new(Code::ResourceExhausted, message));
        }
        Ok(Some(len))
    }

    /// Whether no message is partly received. The stream may only end at such a point.
    pub(crate) fn is_between_messages(&self) -> bool {
        self.buffer.is_empty() && self.chunk.is_empty()
    }

    /// The number of buffered bytes that belong to an incomplete message.
    fn incomplete_bytes(&self) -> usize {
        self.buffer.len() + self.chunk.len()
    }
}

type MessageStream = Pin<Box<dyn tokio_stream::Stream<Item = Result<Bytes, Status>> + Send>>;

/// The stream of request messages from the caller, with gRPC framing removed.
pub struct Incoming {
    source: IncomingSource,
    /// Set after the end of the stream or an error; nothing more is read afterwards.
    is_finished: bool,
}

enum IncomingSource {
    H2(H2Reader),
    Messages(MessageStream),
}

/// Messages up to this size are not charged to the memory budget, because
/// `http/src/server/http2.rs` already charges a fixed amount for each call.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// Reads gRPC messages from an HTTP/2 stream.
struct H2Reader {
    stream: h2::RecvStream,
    deframer: Deframer,
    budget: Arc<ConnectionBudget>,
    /// The memory permit for the incomplete message, or for the last message returned.
    permit: Option<MemoryPermit>,
    /// The time allowed to receive one whole message. For a unary call, it starts with the request
    /// headers.
    timeout: Duration,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
    is_unary: bool,
    has_started: bool,
}

impl Incoming {
    pub fn from_h2(
        stream: h2::RecvStream,
        message_bytes_max: usize,
        budget: Arc<ConnectionBudget>,
        timeout: Duration,
        is_unary: bool,
    ) -> Self {
        let deframer = Deframer::new(message_bytes_max);
        let reader = H2Reader {
            stream,
            deframer,
            budget,
            permit: None,
            timeout,
            timer: None,
            is_unary,
            has_started: false,
        };
        Self { source: IncomingSource::H2(reader), is_finished: false }
    }

    /// Messages from another source, such as a JSON body or a test.
    pub fn from_stream(
        messages: impl tokio_stream::Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> Self {
        Self { source: IncomingSource::Messages(Box::pin(messages)), is_finished: false }
    }

    /// The next message, or `None` at the end. Nothing follows an error.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The next message if it has already arrived. With this, a service can take all messages of
    /// one read as a batch.
    pub fn try_next_ready(&mut self) -> Option<Result<Bytes, Status>> {
        // The next call of `next` polls again before it waits, so no wake-up is lost here.
        match self.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(item) => item,
            Poll::Pending => {
                // Start the next message's timeout only when the service waits for that message.
                // Until then, HTTP/2 flow control may prevent the caller from sending the rest.
                if let IncomingSource::H2(reader) = &mut self.source {
                    reader.timer = None;
                }
                None
            }
        }
    }

    /// Stops reading, and discards any further data. Returns the memory permit of the last message.
    pub fn close(self) -> Option<MemoryPermit> {
        match self.source {
            IncomingSource::H2(reader) => reader.permit,
            IncomingSource::Messages(_) => None,
        }
    }

    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let polled = match &mut self.source {
            IncomingSource::Messages(messages) => messages.as_mut().poll_next(cx),
            IncomingSource::H2(reader) => reader.poll_next(cx),
        };
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.is_finished = true;
        }
        polled
    }
}

impl H2Reader {
    /// Returns the next gRPC message, and reads from the HTTP/2 stream until one is complete.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match self.deframer.next_message() {
                Ok(Some(message)) => return Poll::Ready(Some(self.accept(message))),
                Ok(None) => {}
                Err(status) => return Poll::Ready(Some(Err(status))),
            }

            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(data))) => {
                    // Data is read only while a service waits for it, so releasing the flow-control
                    // window here still applies backpressure. Releasing fails only if the stream
                    // has ended, and then the next read returns the error.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    self.deframer.push(data);
                }
                Poll::Ready(Some(Err(error))) => {
                    return Poll::Ready(Some(Err(read_failed(&error))));
                }
                Poll::Ready(None) if self.deframer.is_between_messages() => {
                    return Poll::Ready(None);
                }
                Poll::Ready(None) => {
                    return Poll::Ready(Some(Err(Status::internal("unexpected EOF"))));
                }
                Poll::Pending => return self.poll_incomplete(cx),
            }
        }
    }

    /// Checks a complete message against the limits, and charges it to the memory budget.
    fn accept(&mut self, message: Bytes) -> Result<Bytes, Status> {
        // A field takes at least two bytes, so a short message needs no counting.
        if message.len() > 2 * FIELDS_MAX && !has_fields_at_most(&message, FIELDS_MAX) {
            let text = format!("grpc: received message with more than {FIELDS_MAX} fields");
            return Err(Status::new(Code::ResourceExhausted, text));
        }

        self.timer = None;
        self.has_started = true;
        reserve_for_request(&mut self.permit, &self.budget, message.len())?;
        Ok(message)
    }

    /// Called when no more data has arrived: charges the partial message to the memory budget, and
    /// checks its timeout.
    fn poll_incomplete(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let incomplete_bytes = self.deframer.incomplete_bytes();
        if incomplete_bytes == 0 && !self.is_unary {
            // A streaming call may be idle between messages indefinitely.
            self.permit = None;
            return Poll::Pending;
        }
        if incomplete_bytes == 0 && self.has_started {
            return Poll::Pending;
        }
        self.deframer.copy_chunk_to_buffer();
        reserve_for_request(&mut self.permit, &self.budget, incomplete_bytes)?;
        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        std::task::ready!(timer.as_mut().poll(cx));
        Poll::Ready(Some(Err(too_slow(timeout))))
    }
}

/// Resizes `permit` to cover `bytes` of a request. Small requests are not charged, and a growing
/// request is charged in large steps.
pub fn reserve_for_request(
    permit: &mut Option<MemoryPermit>,
    budget: &Arc<ConnectionBudget>,
    bytes: usize,
) -> Result<(), Status> {
    if bytes <= UNCOUNTED_BYTES {
        *permit = None;
        return Ok(());
    }
    let bytes = bytes.next_power_of_two().min(bytes.next_multiple_of(256 << 10));
    match permit {
        Some(permit) if permit.bytes() == bytes => {}
        Some(permit) => permit.resize(bytes)?,
        None => *permit = Some(budget.reserve(MemoryUse::Request, bytes)?),
    }
    Ok(())
}

/// The error for a request that did not arrive within the time limit.
pub fn too_slow(timeout: Duration) -> Status {
    let message = format!("the request was not complete after {} s", timeout.as_secs());
    let problem = v1::Error {
        code: "TIMEOUT".to_owned(),
        message: message.clone(),
        retryable: true,
        outcome: v1::Outcome::NotApplied.into(),
        ..v1::Error::default()
    };
    Status { problem: Some(Box::new(problem)), ..Status::new(Code::DeadlineExceeded, message) }
}

/// The maximum number of top-level fields in a message. An empty field takes two bytes on the wire,
/// but hundreds when decoded.
const FIELDS_MAX: usize = 65_536;

fn has_fields_at_most(mut message: &[u8], max: usize) -> bool {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    for _ in 0..max {
        if message.is_empty() {
            return true;
        }
        // An invalid message is reported when it is decoded.
        let Ok((tag, kind)) = decode_key(&mut message) else { return true };
        if skip_field(kind, tag, &mut message, DecodeContext::default()).is_err() {
            return true;
        }
    }
    message.is_empty()
}

/// The error for a stream that broke while it was being read.
pub(crate) fn read_failed(error: &h2::Error) -> Status {
    if error.is_reset() || error.is_io() || error.is_go_away() {
        Status::new(Code::Cancelled, "context canceled")
    } else {
        Status::internal(format!("reading the request failed: {error}"))
    }
}
