//! The common form of all calls, for gRPC, etcd's JSON and the native JSON.
//!
//! A service is written once, against encoded protobuf messages. The HTTP server
//! (`http/src/server`) and the transcoder (`http/src/transcode/mod.rs`) feed and drain these types.
//! Nothing here touches a socket.
//!
//! - [`Incoming`] reads only what the service asks for, and only then lets the peer send more. Once
//!   a message has started to arrive, it must be complete within a time limit.
//! - [`Outgoing`] is a bounded queue: a sender waits while it is full. So a slow reader costs a
//!   limited amount of memory and delays no other caller.
//! - Both charge their memory to the connection budget, except for small messages.
//!
//! When the caller disconnects, the future of its call is dropped and all clones of its `Outgoing`
//! are closed. The call may still take effect, because a proposed change is not undone.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::TryFutureExt as _;
use tenure_wire::tenure::v1;

use crate::audit::AuditEntry;
use crate::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use crate::limits::request_budget::LimitExceeded;
use crate::limits::send_backlog::ResponsePermitError;
use crate::listener::ClientInfo;
use crate::lock;

/// How a call arrived: as gRPC or as JSON. A service only needs it where their behaviour differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// gRPC, for both the etcd API and the native API.
    Grpc,
    /// JSON under `/v3/*`, compatible with etcd's gRPC gateway.
    EtcdJson,
    /// JSON under `/v1/*`, the native API.
    NativeJson,
}

/// The metadata of a call.
#[derive(Clone, Debug)]
pub struct RequestMetadata {
    pub encoding: Encoding,
    /// gRPC metadata, or the HTTP headers.
    pub metadata: http::HeaderMap,
    /// The client's address. `None` for an in-process call.
    pub peer: Option<SocketAddr>,
    /// Whether the request's headers reveal that `peer` is a proxy.
    pub is_proxied: bool,
    /// The common name of the verified TLS client certificate.
    pub client_cn: Option<Arc<str>>,
    /// The connection's memory budget.
    pub budget: Arc<ConnectionBudget>,
    /// The call's audit log entry.
    pub audit_entry: Option<Arc<AuditEntry>>,
    /// The deadline from the `grpc-timeout` header, which the HTTP server enforces. A service may
    /// use it to refuse a call that cannot finish in time.
    pub deadline: Option<tokio::time::Instant>,
}

impl RequestMetadata {
    /// A call from a connected client, without a deadline or an audit log entry.
    pub fn from_client(client: ClientInfo, encoding: Encoding, metadata: http::HeaderMap) -> Self {
        let ClientInfo { address, certified, budget, .. } = client;
        Self {
            encoding,
            is_proxied: has_proxy_header(&metadata),
            metadata,
            peer: Some(address),
            client_cn: certified,
            budget,
            audit_entry: None,
            deadline: None,
        }
    }

    /// A call without a peer or headers, for tests and for calls made in process.
    pub fn local(encoding: Encoding) -> Self {
        Self {
            encoding,
            metadata: http::HeaderMap::new(),
            peer: None,
            is_proxied: false,
            client_cn: None,
            budget: ConnectionBudget::unlimited(),
            audit_entry: None,
            deadline: None,
        }
    }

    /// The address of the caller itself. `None` for a call in process, or through a proxy.
    pub fn direct_address(&self) -> Option<IpAddr> {
        self.peer.filter(|_| !self.is_proxied).map(|peer| peer.ip())
    }
}

/// Whether a request has one of the headers that proxies add. Their values are never trusted.
pub fn has_proxy_header(headers: &http::HeaderMap) -> bool {
    headers.keys().map(http::HeaderName::as_str).any(|name| {
        name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "via")
    })
}

/// The gRPC codes, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Code {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    pub const ALL: [Self; 17] = [
        Self::Ok,
        Self::Cancelled,
        Self::Unknown,
        Self::InvalidArgument,
        Self::DeadlineExceeded,
        Self::NotFound,
        Self::AlreadyExists,
        Self::PermissionDenied,
        Self::ResourceExhausted,
        Self::FailedPrecondition,
        Self::Aborted,
        Self::OutOfRange,
        Self::Unimplemented,
        Self::Internal,
        Self::Unavailable,
        Self::DataLoss,
        Self::Unauthenticated,
    ];

    pub fn number(self) -> u8 {
        self as u8
    }

    /// The value of the `grpc-status` header.
    pub fn header(self) -> http::HeaderValue {
        const TEXTS: [&str; 17] = [
            "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15",
            "16",
        ];
        http::HeaderValue::from_static(TEXTS[self as usize])
    }

    /// The name that Go's `codes.Code` prints, which is also the label of
    /// `grpc_server_handled_total`.
    pub fn name(self) -> &'static str {
        const NAMES: [&str; 17] = [
            "OK",
            "Canceled",
            "Unknown",
            "InvalidArgument",
            "DeadlineExceeded",
            "NotFound",
            "AlreadyExists",
            "PermissionDenied",
            "ResourceExhausted",
            "FailedPrecondition",
            "Aborted",
            "OutOfRange",
            "Unimplemented",
            "Internal",
            "Unavailable",
            "DataLoss",
            "Unauthenticated",
        ];
        NAMES[self as usize]
    }

    /// The HTTP status that gRPC's JSON mapping gives a code.
    pub fn http(self) -> http::StatusCode {
        match self {
            Self::Ok => http::StatusCode::OK,
            // Proxies use 499 for "the client closed the request". The number is always valid.
            Self::Cancelled => {
                http::StatusCode::from_u16(499).unwrap_or(http::StatusCode::BAD_REQUEST)
            }
            Self::InvalidArgument | Self::FailedPrecondition | Self::OutOfRange => {
                http::StatusCode::BAD_REQUEST
            }
            Self::DeadlineExceeded => http::StatusCode::GATEWAY_TIMEOUT,
            Self::NotFound => http::StatusCode::NOT_FOUND,
            Self::AlreadyExists | Self::Aborted => http::StatusCode::CONFLICT,
            Self::PermissionDenied => http::StatusCode::FORBIDDEN,
            Self::ResourceExhausted => http::StatusCode::TOO_MANY_REQUESTS,
            Self::Unimplemented => http::StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable => http::StatusCode::SERVICE_UNAVAILABLE,
            Self::Unauthenticated => http::StatusCode::UNAUTHORIZED,
            Self::Unknown | Self::Internal | Self::DataLoss => {
                http::StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

/// Why a call failed, for all protocols.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    pub code: Code,
    pub message: String,
    /// An encoded `google.rpc.Status` for `grpc-status-details-bin`, or empty.
    pub details: Bytes,
    /// The native error, for problem+json. Boxed, because most statuses have none.
    pub problem: Option<Box<v1::Error>>,
}

impl Status {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: Bytes::new(), problem: None }
    }

    /// The status for a response that exceeds the memory budget. A write has already taken effect,
    /// so it is reported as `Unknown` rather than as rejected.
    pub fn no_memory_for_response(exceeded: BudgetExceeded, is_read: bool) -> Self {
        if is_read {
            return exceeded.into();
        }
        Self::new(
            Code::Unknown,
            format!("the request was carried out, but its response cannot be sent: {exceeded}"),
        )
    }

    pub fn invalid_argument(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(Code::NotFound, message)
    }

    pub fn unimplemented(message: impl Into<String>) -> Self {
        Self::new(Code::Unimplemented, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Code::Internal, message)
    }

    /// The request cannot be decoded as the message of its method.
    ///
    /// A field of the wrong wire type is refused. Go's decoder treats it as an unknown field, and
    /// the call usually fails with the same code, because a value is then missing.
    pub fn undecodable(error: &prost::DecodeError) -> Self {
        let text = error.to_string();
        let code =
            if text.contains("invalid wire type") { Code::InvalidArgument } else { Code::Internal };
        Self::new(code, format!("grpc: error unmarshalling request: {text}"))
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.name(), self.message)
    }
}

impl std::error::Error for Status {}

/// Reports that the caller has exceeded its memory budget.
impl From<BudgetExceeded> for Status {
    fn from(exceeded: BudgetExceeded) -> Self {
        Self::new(Code::ResourceExhausted, exceeded.to_string())
    }
}

impl From<LimitExceeded> for Status {
    fn from(exceeded: LimitExceeded) -> Self {
        Self::new(Code::ResourceExhausted, exceeded.to_string())
    }
}

impl From<ResponsePermitError> for Status {
    fn from(refused: ResponsePermitError) -> Self {
        Self::new(Code::ResourceExhausted, refused.to_string())
    }
}

/// The error for a call that was executed, but whose response was dropped because too many large
/// responses are in flight.
pub fn response_not_sent() -> Status {
    let reason = "the call was carried out, but its response was not sent: there are too many \
        large responses at once";
    Status::new(Code::Unknown, reason)
}

/// The response of a unary call.
pub enum UnaryResponse {
    Whole(Bytes),
    /// A response that is too large to encode at once, and is encoded while the caller reads it.
    Chunked(Box<dyn ChunkedResponse>),
}

/// A response with a long list, encoded chunk by chunk as the client reads it.
pub trait ChunkedResponse: Send {
    /// True for the response to a range read.
    fn is_range(&self) -> bool;

    /// The length of the whole encoded message, in bytes.
    fn message_len(&self) -> usize;

    /// The message without its list, and the field number of the list. Call this before taking the
    /// first chunk.
    fn without_list(&self) -> (Bytes, u32);

    /// Charges the memory budget for the records that are kept alive only by this response. Call
    /// this regularly while the response waits to be read.
    fn recount(&mut self) -> Result<(), BudgetExceeded>;

    /// The next chunk of the encoded message, or `None` after the last.
    fn next_chunk(&mut self) -> Option<Bytes>;

    /// The total length of all chunks that [`Self::next_json`] returns.
    fn json_len(&self) -> usize;

    /// The next chunk of the list as JSON, without its brackets, or `None` after the last.
    fn next_json(&mut self, is_first: bool) -> Option<Bytes>;
}

impl From<Bytes> for UnaryResponse {
    fn from(message: Bytes) -> Self {
        Self::Whole(message)
    }
}

impl UnaryResponse {
    /// The length of the encoded message, in bytes.
    pub fn message_len(&self) -> usize {
        match self {
            Self::Whole(message) => message.len(),
            Self::Chunked(response) => response.message_len(),
        }
    }

    /// The start of the encoded message, including at least its whole response header.
    pub fn head(&self) -> Bytes {
        match self {
            Self::Whole(message) => message.clone(),
            Self::Chunked(response) => response.without_list().0,
        }
    }

    /// True for the response to a range read.
    pub fn is_range(&self) -> bool {
        matches!(self, Self::Chunked(response) if response.is_range())
    }

    /// The whole encoded message, for in-process callers.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Whole(message) => message,
            Self::Chunked(mut response) => {
                std::iter::from_fn(|| response.next_chunk()).collect::<Vec<_>>().concat().into()
            }
        }
    }
}

pub type UnaryFuture = Pin<Box<dyn Future<Output = Result<UnaryResponse, Status>> + Send>>;
pub type StreamFuture = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;
pub type UnaryFn = Arc<dyn Fn(RequestMetadata, Bytes) -> UnaryFuture + Send + Sync>;
pub type StreamFn = Arc<dyn Fn(RequestMetadata, Incoming, Outgoing) -> StreamFuture + Send + Sync>;

/// The handler of an RPC method, either unary or streaming. A server-streaming handler reads its
/// single request from `Incoming`.
#[derive(Clone)]
pub enum Method {
    Unary(UnaryFn),
    Stream(StreamFn),
}

/// RPC handlers by path, such as `/etcdserverpb.KV/Put`. Filled at startup, read-only afterwards.
#[derive(Default)]
pub struct Router {
    methods: HashMap<&'static str, Method>,
}

impl Router {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn unary<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Bytes) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Bytes, Status>> + Send + 'static,
    {
        self.unary_chunked(path, move |call, message| {
            method(call, message).map_ok(UnaryResponse::Whole)
        });
    }

    /// Like [`Self::unary`], but the response may be [`UnaryResponse::Chunked`].
    pub fn unary_chunked<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Bytes) -> R + Send + Sync + 'static,
        R: Future<Output = Result<UnaryResponse, Status>> + Send + 'static,
    {
        let method: UnaryFn = Arc::new(move |call, message| Box::pin(method(call, message)));
        self.insert(path, Method::Unary(method));
    }

    pub fn stream<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Incoming, Outgoing) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let method: StreamFn =
            Arc::new(move |call, incoming, outgoing| Box::pin(method(call, incoming, outgoing)));
        self.insert(path, Method::Stream(method));
    }

    fn insert(&mut self, path: &'static str, method: Method) {
        let before = self.methods.insert(path, method);
        assert!(before.is_none(), "method {path} is mounted twice");
    }

    /// Replaces every method with the result of calling `wrapper` on it.
    pub fn wrap(&mut self, wrapper: impl Fn(&'static str, Method) -> Method) {
        self.methods =
            self.methods.drain().map(|(path, method)| (path, wrapper(path, method))).collect();
    }

    pub fn find(&self, path: &str) -> Option<&Method> {
        self.methods.get(path)
    }

    /// All registered method paths, in no particular order.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.methods.keys().copied()
    }

    /// The error for an unknown method path. It uses the message of Go's gRPC server, because
    /// clients display it.
    pub fn unknown(&self, path: &str) -> Status {
        let Some((service, method)) = path.strip_prefix('/').and_then(|rest| rest.rsplit_once('/'))
        else {
            return Status::unimplemented(format!("malformed method name: {path:?}"));
        };
        let of_service =
            |known: &str| known[1..].rsplit_once('/').is_some_and(|(name, _)| name == service);
        if self.paths().any(of_service) {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        } else {
            Status::unimplemented(format!("unknown service {service}"))
        }
    }
}

/// The size of the prefix of each gRPC message: a compression flag and the length.
pub const FRAME_HEAD: usize = 5;

/// Appends `message` with its gRPC length prefix.
pub fn frame(message: &[u8], out: &mut BytesMut) {
    out.reserve(FRAME_HEAD + message.len());
    out.put_u8(0);
    // The memory limits keep responses far below 4 GiB.
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message);
}

/// Appends `message` with its gRPC length prefix, encoding it in place without a copy.
pub fn frame_message<M: prost::Message>(message: &M, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(FRAME_HEAD + len);
    out.put_u8(0);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    // A `BytesMut` grows on demand, so encoding cannot fail.
    let encoded = message.encode(out);
    debug_assert!(encoded.is_ok(), "a BytesMut grows on demand");
}

/// Splits a byte stream into gRPC messages, and rejects malformed, compressed or oversized ones.
#[derive(Debug)]
pub struct Deframer {
    buffer: BytesMut,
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

/// The caller has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the caller has disconnected")]
pub struct Closed;

/// The client has disconnected and never receives this status, but the metrics count it.
impl From<Closed> for Status {
    fn from(_: Closed) -> Self {
        Self::new(Code::Cancelled, "context canceled")
    }
}

/// A stream's queue may hold this many bytes before it is charged to the memory budget.
const OUTGOING_UNCOUNTED_BYTES: usize = 8 << 10;
/// How long a sender waits before it retries a failed memory reservation.
const RESERVE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A buffer of small messages is sent when it reaches this size.
const BATCH_BYTES: usize = 64 << 10;

/// The messages to the caller: a queue with a byte limit, which the HTTP server drains as the
/// caller reads. Clones share the queue.
#[derive(Clone)]
pub struct Outgoing {
    shared: Arc<OutgoingShared>,
}

struct OutgoingShared {
    bytes_max: usize,
    /// The connection's memory budget.
    budget: Arc<ConnectionBudget>,
    state: Mutex<OutgoingState>,
}

#[derive(Default)]
struct OutgoingState {
    /// Buffers of framed messages; one buffer may hold several messages.
    queue: VecDeque<Bytes>,
    bytes: usize,
    /// The memory permit for the queue, once it exceeds `OUTGOING_UNCOUNTED_BYTES`.
    permit: Option<MemoryPermit>,
    /// Whether a sender is waiting because the memory budget was exhausted.
    is_waiting_for_memory: bool,
    is_resumable: bool,
    closed: bool,
    /// Wakes the HTTP server when there is data to send.
    reader: Option<Waker>,
    /// The senders that wait for queue capacity or for the end of the stream, each with its id.
    waiting: Vec<(u64, Waker)>,
    next_waiter: u64,
}

impl OutgoingShared {
    fn lock(&self) -> MutexGuard<'_, OutgoingState> {
        // No other code runs under the lock, so the state is consistent even after a panic.
        lock(&self.state)
    }

    /// Whether senders have to wait.
    fn is_full(&self, state: &mut OutgoingState) -> bool {
        if state.bytes < OUTGOING_UNCOUNTED_BYTES || state.bytes >= self.bytes_max {
            return state.bytes >= self.bytes_max;
        }
        if state.permit.as_ref().is_some_and(|permit| state.bytes < permit.bytes()) {
            return false;
        }
        let more = (state.bytes * 4).min(self.bytes_max);
        let has_memory = match &mut state.permit {
            _ if self.budget.is_scarce() => false,
            Some(permit) => permit.resize(more).is_ok(),
            None => {
                state.permit = self.budget.reserve(MemoryUse::Response, more).ok();
                state.permit.is_some()
            }
        };
        state.is_waiting_for_memory |= !has_memory;
        !has_memory
    }

    fn on_dequeued(&self, state: &mut OutgoingState, len: usize) {
        let was_full = state.bytes >= self.bytes_max;
        state.bytes -= len;
        if state.bytes == 0 {
            state.permit = None;
        }
        if (was_full && state.bytes < self.bytes_max)
            || (state.is_waiting_for_memory && state.bytes < OUTGOING_UNCOUNTED_BYTES)
        {
            state.is_waiting_for_memory = false;
            state.wake_waiting();
        }
    }
}

impl OutgoingState {
    fn wake_waiting(&mut self) {
        for (_, waker) in self.waiting.drain(..) {
            waker.wake();
        }
    }
}

/// The receiving end of an [`Outgoing`], owned by the HTTP server. Dropping it closes the queue.
pub struct OutgoingReader {
    shared: Arc<OutgoingShared>,
}

impl Outgoing {
    /// A queue that accepts messages while it holds less than `bytes_max`.
    pub fn new(bytes_max: usize, budget: Arc<ConnectionBudget>) -> (Self, OutgoingReader) {
        let shared = Arc::new(OutgoingShared { bytes_max, budget, state: Mutex::default() });
        (Self { shared: shared.clone() }, OutgoingReader { shared })
    }

    /// Sends one message; waits while the queue is full. A large message is charged to the memory
    /// budget until it has been written, and fails if it does not fit.
    pub async fn send(&self, message: Bytes) -> Result<(), Status> {
        let reserve = || self.shared.budget.reserve(MemoryUse::Response, message.len());
        let memory = (message.len() > SMALL).then(reserve).transpose()?;
        let mut framed = BytesMut::new();
        frame(&message, &mut framed);
        drop(message);
        Ok(self.send_framed(attach_permit(framed.freeze(), memory)).await?)
    }

    /// Sends a buffer of length-prefixed messages (see [`frame`]). Waits while the queue is full.
    pub async fn send_framed(&self, frames: Bytes) -> Result<(), Closed> {
        let mut waiter = OutgoingWaiter { shared: &self.shared, number: None };
        std::future::poll_fn(|cx| {
            let mut state = self.shared.lock();
            if state.closed {
                return Poll::Ready(Err(Closed));
            }
            if !self.shared.is_full(&mut state) {
                return Poll::Ready(Ok(()));
            }
            waiter.register(&mut state, cx);
            Poll::Pending
        })
        .await?;
        drop(waiter);
        self.push(frames)
    }

    /// Like [`Self::send_framed`], but returns false instead of waiting.
    pub fn try_send_framed(&self, frames: &Bytes) -> Result<bool, Closed> {
        if self.shared.is_full(&mut self.shared.lock()) {
            return Ok(false);
        }
        self.push(frames.clone()).map(|()| true)
    }

    /// Marks this as a watch stream. A stalled watch holds only a position in the history, so the
    /// HTTP server may keep it open longer than other stalled streams.
    pub fn mark_resumable(&self) {
        self.shared.lock().is_resumable = true;
    }

    /// The connection's memory budget.
    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.shared.budget
    }

    /// Waits until memory for a message of about `bytes` can be reserved. Call this before building
    /// the message. Returns `None` for small messages, which are not charged.
    pub async fn reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        reserve(&self.shared.budget, bytes).await
    }

    /// Sends a message, and holds the `memory` permit until its bytes have been written.
    pub async fn send_message<M: prost::Message>(
        &self,
        message: M,
        memory: Option<MemoryPermit>,
    ) -> Result<(), Closed> {
        let mut frames = BytesMut::new();
        frame_message(&message, &mut frames);
        drop(message);
        self.send_framed(attach_permit(frames.freeze(), memory)).await
    }

    /// Sends one chunk of a very long response. The chunk is charged to the memory budget until it
    /// has been written.
    pub async fn send_chunk(&self, frames: Bytes) -> Result<(), Status> {
        let frames = match self.reserve(frames.len()).await {
            None => frames,
            Some(permit) => Bytes::from_owner(BudgetedBytes { bytes: frames, _permit: permit }),
        };
        self.send_framed(frames).await.map_err(Status::from)
    }

    fn push(&self, frames: Bytes) -> Result<(), Closed> {
        let reader = {
            let mut state = self.shared.lock();
            if state.closed {
                return Err(Closed);
            }
            state.bytes += frames.len();
            state.queue.push_back(frames);
            state.reader.take()
        };
        if let Some(reader) = reader {
            reader.wake();
        }
        Ok(())
    }

    /// Returns when the caller has disconnected.
    pub async fn closed(&self) {
        let mut waiter = OutgoingWaiter { shared: &self.shared, number: None };
        std::future::poll_fn(|cx| {
            let mut state = self.shared.lock();
            if state.closed {
                return Poll::Ready(());
            }
            waiter.register(&mut state, cx);
            Poll::Pending
        })
        .await;
    }
}

/// Sends messages to a caller, and puts several small ones into one buffer.
pub struct MessageBatcher<'a> {
    pub outgoing: &'a Outgoing,
    buffer: BytesMut,
}

impl<'a> MessageBatcher<'a> {
    pub fn new(outgoing: &'a Outgoing) -> Self {
        Self { outgoing, buffer: BytesMut::new() }
    }

    /// Reserves memory for a message built from `bytes` of the state, and for its encoding. Pass
    /// the permit to [`Self::put`].
    pub async fn reserve(&mut self, bytes: usize) -> Result<Option<MemoryPermit>, Closed> {
        if bytes >= SMALL {
            // Flush first, so that buffered messages are not delayed while we wait for memory.
            self.flush().await?;
        }
        Ok(self.outgoing.reserve(2 * bytes).await)
    }

    /// Adds a message, and holds the `memory` permit until its bytes have been written.
    pub async fn put<M: prost::Message>(
        &mut self,
        message: M,
        memory: Option<MemoryPermit>,
    ) -> Result<(), Closed> {
        if memory.is_some() {
            self.flush().await?;
            return self.outgoing.send_message(message, memory).await;
        }
        frame_message(&message, &mut self.buffer);
        if self.buffer.len() >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    pub async fn flush(&mut self) -> Result<(), Closed> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.outgoing.send_framed(self.buffer.split().freeze()).await
    }
}

/// Waits until `bytes` can be reserved. Returns `None` for small amounts, which are not charged.
pub async fn reserve(budget: &Arc<ConnectionBudget>, bytes: usize) -> Option<MemoryPermit> {
    loop {
        match try_reserve(budget, bytes) {
            Ok(memory) => return memory,
            Err(_) => tokio::time::sleep(RESERVE_RETRY_INTERVAL).await,
        }
    }
}

fn try_reserve(
    budget: &Arc<ConnectionBudget>,
    bytes: usize,
) -> Result<Option<MemoryPermit>, BudgetExceeded> {
    if bytes < SMALL { Ok(None) } else { budget.reserve(MemoryUse::Watch, bytes).map(Some) }
}

/// Attaches the `memory` permit to `bytes`, so that both are released together.
pub fn attach_permit(bytes: Bytes, memory: Option<MemoryPermit>) -> Bytes {
    let Some(mut permit) = memory else { return bytes };
    // Resizing usually shrinks the permit. If the permit has to grow, the difference is small, so a
    // failure is ignored.
    let _ = permit.resize(bytes.len());
    Bytes::from_owner(BudgetedBytes { bytes, _permit: permit })
}

/// A buffer together with the memory permit that covers it.
struct BudgetedBytes {
    bytes: Bytes,
    _permit: MemoryPermit,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// An entry in `OutgoingState::waiting` that is removed when its future ends or is dropped.
struct OutgoingWaiter<'a> {
    shared: &'a OutgoingShared,
    number: Option<u64>,
}

impl OutgoingWaiter<'_> {
    fn register(&mut self, state: &mut OutgoingState, cx: &Context<'_>) {
        let number = *self.number.get_or_insert_with(|| {
            state.next_waiter += 1;
            state.next_waiter
        });
        match state.waiting.iter_mut().find(|(known, _)| *known == number) {
            Some((_, waker)) => waker.clone_from(cx.waker()),
            None => state.waiting.push((number, cx.waker().clone())),
        }
    }
}

impl Drop for OutgoingWaiter<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.shared.lock().waiting.retain(|(known, _)| *known != number);
        }
    }
}

impl OutgoingReader {
    /// The next buffer of framed messages. The queue has no end marker: a call ends when its future
    /// completes.
    pub fn poll_take(&mut self, cx: &Context<'_>) -> Poll<Bytes> {
        let mut state = self.shared.lock();
        match state.queue.pop_front() {
            Some(frames) => {
                self.shared.on_dequeued(&mut state, frames.len());
                Poll::Ready(frames)
            }
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.shared.budget
    }

    pub fn is_resumable(&self) -> bool {
        self.shared.lock().is_resumable
    }

    /// The next buffer, if one is ready and at most `len_max` bytes long. Used to coalesce small
    /// buffers.
    pub fn try_take_below(&mut self, len_max: usize) -> Option<Bytes> {
        let mut state = self.shared.lock();
        let frames = state.queue.pop_front_if(|frames| frames.len() <= len_max)?;
        self.shared.on_dequeued(&mut state, frames.len());
        Some(frames)
    }
}

impl Drop for OutgoingReader {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        state.queue.clear();
        state.bytes = 0;
        state.permit = None;
        state.wake_waiting();
    }
}
