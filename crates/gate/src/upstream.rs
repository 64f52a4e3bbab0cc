//! The application behind the gate: connections to it, and requests over them.
//!
//! # Connections
//!
//! An application may close an idle connection at the same moment as the gate sends a request on
//! it. Then it is unknown whether the request was read. So a request with a key always uses a new
//! connection, which is closed after the response. Other requests reuse a connection that was idle
//! for less than a second. Reads are sent again if the connection was closed.
//!
//! A single-threaded application may only serve one connection at a time. So the gate closes a
//! connection after a second without requests. It closes a single idle connection at once when it
//! opens a new one.
//!
//! Names are resolved for each new connection, so the gate finds an application that has restarted
//! with another address.
//!
//! # Protocols
//!
//! The gate starts with HTTP/1.1. An application that only supports HTTP/2 responds with an HTTP/2
//! frame, and has not processed the request. So the gate sends the same request again with HTTP/2,
//! and keeps using it. gRPC calls always use HTTP/2.
//!
//! # Bodies
//!
//! Both directions are streamed. If the application responds before it has read the whole request,
//! the gate still reads the rest from the client. Otherwise the client would get an error while
//! sending, and not see the response.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, HeaderMap, UPGRADE};
use http::uri::{Authority, PathAndQuery, Scheme, Uri};
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tenure_client::HostName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf, Take};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use crate::backlog::Backlog;
use crate::spool::{BoxError, BufferedBody};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of idle connections.
const IDLE_MAX: usize = 256;
/// How long an idle connection is kept. Most servers close theirs after 2 s or more.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);
/// A connection that was used this recently is assumed to be open.
const FRESH: Duration = Duration::from_millis(100);
/// The maximum number of headers in a response.
pub(crate) const HEADERS_MAX: usize = 1_000;
pub(crate) const HEAD_BYTES_MAX: usize = 1 << 20;
/// How much is read from the application at once.
const READ_BYTES_MAX: u64 = 64 << 10;
/// How long to keep reading the rest of a request after an early response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5 * 60);

type Sender = http1::SendRequest<UpstreamRequestBody>;
/// Tracks how the upload of a client's request body is progressing.
pub(crate) type Progress = Arc<Mutex<BodyProgress>>;

#[derive(Debug)]
pub(crate) struct BodyProgress {
    /// When the last data arrived.
    last_progress: Instant,
    /// The client has disconnected, or sent an invalid body.
    pub(crate) is_broken: bool,
}

/// An HTTP service at one address.
#[derive(Debug)]
pub struct Upstream {
    host: String,
    /// `None` if the host is an IP address.
    host_name: Option<HostName>,
    port: u16,
    path: String,
    pub(crate) backlog: Backlog,
    idle: Mutex<Vec<(Sender, Instant)>>,
    /// True if the application is known to support only HTTP/2.
    speaks_http2: AtomicBool,
    /// The HTTP/2 connection that all requests without an idempotency key share.
    shared: Mutex<Option<(http2::SendRequest<UpstreamRequestBody>, FirstByte)>>,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The application has not received the request.
    #[error("the application cannot be reached: {0}")]
    NotSent(String),
    /// The application may have processed the request.
    #[error("the application gave no response: {0}")]
    NoResponse(String),
    /// The application uses another HTTP version, so it could not read the request.
    #[error("the application uses another version of HTTP")]
    OtherProtocol,
}

/// Which connections a request may reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// None. The request also waits until the application has accepted its connection.
    Never,
    /// Only recently used connections. For requests with side effects.
    Recent,
    /// Any idle connection, for requests that may be sent again.
    Any,
}

impl Upstream {
    /// Creates an upstream from a URL such as `http://127.0.0.1:8000`.
    ///
    /// # Errors
    /// What is wrong with the URL.
    pub fn new(url: &str) -> Result<Self, String> {
        let text = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let wrong = || format!("`{url}` is not a valid address: use http://HOST:PORT");
        let uri: Uri = text.parse().map_err(|_| wrong())?;
        match uri.scheme_str() {
            Some("http") => {}
            Some("https") => {
                return Err(format!(
                    "`{url}`: HTTPS to the application is not supported, use http://"
                ));
            }
            _ => return Err(wrong()),
        }

        // A URL has brackets around an IPv6 address, which a lookup does not accept.
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(wrong)?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let path = uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned();
        Ok(Self {
            host_name: HostName::new(&host),
            host,
            port: uri.port_u16().unwrap_or(80),
            path,
            backlog: Backlog::new(),
            idle: Mutex::default(),
            speaks_http2: AtomicBool::new(false),
            shared: Mutex::default(),
        })
    }

    /// The path of the URL.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// `HOST:PORT`.
    #[must_use]
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let mut addresses = match &self.host_name {
            Some(name) => name.addresses().await?,
            None => lookup_host((self.host.as_str(), 0)).await?.collect(),
        };
        addresses.iter_mut().for_each(|address| address.set_port(self.port));
        Ok(addresses)
    }

    /// Connects to the first of the host's addresses that accepts. A machine that is off never
    /// responds, so each address only gets a share of the timeout.
    async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        let Some((last, others)) = addresses.split_last() else {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
        };
        let share = CONNECT_TIMEOUT / addresses.len() as u32;
        for address in others {
            if let Ok(Ok(stream)) = timeout(share, TcpStream::connect(*address)).await {
                return Ok(stream);
            }
        }
        TcpStream::connect(*last).await
    }

    /// Connects to the remembered addresses, or else to where the application has moved. Lookups do
    /// not count against the connect timeout.
    async fn dial(&self) -> io::Result<TcpStream> {
        async fn connect_in_time(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
            let connected = timeout(CONNECT_TIMEOUT, Upstream::connect_tcp(addresses)).await;
            connected.map_err(|_| io::Error::other("no connection in time"))?
        }

        let remembered = self.addresses().await?;
        let connected = connect_in_time(&remembered).await;
        if connected.is_ok() {
            return connected;
        }
        let Some(name) = &self.host_name else { return connected };

        let _ = timeout(CONNECT_TIMEOUT, name.look_up_again()).await;
        let current = self.addresses().await?;
        if current == remembered { connected } else { connect_in_time(&current).await }
    }

    async fn connect(&self, reuse: Reuse) -> Result<(TolerantStream, FirstByte), Failure> {
        let failed = |reason: &dyn std::fmt::Display| {
            Failure::NotSent(format!("{}: {reason}", self.authority()))
        };
        let stream = self.dial().await.map_err(|error| failed(&error))?;
        stream.set_nodelay(true).map_err(|error| failed(&error))?;
        if reuse == Reuse::Never {
            self.backlog.wait_for_accept(&stream).await.map_err(|error| failed(&error))?;
        }
        let first = FirstByte::default();
        Ok((
            TolerantStream { stream: stream.take(0), cannot_write: false, first: first.clone() },
            first,
        ))
    }

    async fn connect_http1(&self, reuse: Reuse) -> Result<(Sender, FirstByte), Failure> {
        let (stream, first) = self.connect(reuse).await?;
        let mut settings = http1::Builder::new();
        settings
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEAD_BYTES_MAX)
            .ignore_invalid_headers_in_responses(true);
        settings.preserve_header_case(true).title_case_headers(true);
        let opening = settings.handshake(TokioIo::new(stream)).await;
        let (sender, connection) = opening.map_err(|error| Failure::NotSent(error.to_string()))?;
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "a connection to the application ended");
            }
        });
        Ok((sender, first))
    }

    async fn connect_http2(
        &self,
        reuse: Reuse,
    ) -> Result<(http2::SendRequest<UpstreamRequestBody>, FirstByte), Failure> {
        let (stream, first) = self.connect(reuse).await?;
        let mut settings = http2::Builder::new(TokioExecutor::new());
        settings.timer(TokioTimer::new()).max_header_list_size(HEAD_BYTES_MAX as u32);
        let opening = settings.handshake(TokioIo::new(stream)).await;
        let (sender, connection) = opening.map_err(|error| Failure::NotSent(error.to_string()))?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to the application ended");
            }
        });
        Ok((sender, first))
    }

    /// Checks that the application accepts a connection.
    pub(crate) async fn probe(&self) -> Result<(), Failure> {
        self.connect(Reuse::Any).await.map(drop)
    }

    /// An idle connection that seems to be open, and how long it was idle.
    fn idle(&self, reuse: Reuse) -> Option<(Sender, Duration)> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if reuse == Reuse::Never {
            if idle.len() == 1 {
                idle.clear();
            }
            return None;
        }
        // Try the most recently used connection first.
        while let Some((sender, since)) = idle.pop() {
            let unused = since.elapsed();
            if unused < IDLE_TIME_MAX && !sender.is_closed() {
                return Some((sender, unused));
            }
        }
        None
    }

    /// Closes idle connections, for as long as the gate runs.
    pub(crate) async fn close_idle(self: Arc<Self>) {
        loop {
            sleep(IDLE_TIME_MAX / 2).await;
            let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
            idle.retain(|(_, since)| since.elapsed() < IDLE_TIME_MAX);
        }
    }

    fn return_to_pool(&self, sender: Sender) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < IDLE_MAX && !sender.is_closed() {
            idle.push((sender, Instant::now()));
        }
    }

    /// Sends a request and returns the head of its response.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: Request<UpstreamRequestBody>,
        reuse: Reuse,
    ) -> Result<Response<UpstreamResponseBody>, Failure> {
        // gRPC needs HTTP/2, and an upgrade needs HTTP/1.1. Other requests can use either.
        let is_fixed = is_grpc(request.headers()) || request.headers().contains_key(UPGRADE);
        let by_http2 = if is_fixed {
            is_grpc(request.headers())
        } else {
            self.speaks_http2.load(Ordering::Relaxed)
        };

        let again = copy(&request).filter(|_| !is_fixed);
        match self.send_by(by_http2, request, reuse).await {
            Err(Failure::OtherProtocol) if !is_fixed => {
                tracing::info!(
                    by_http2 = !by_http2,
                    "the application uses another version of HTTP"
                );
                self.speaks_http2.store(!by_http2, Ordering::Relaxed);
                match again {
                    Some(request) => self.send_by(!by_http2, request, reuse).await,
                    None => Err(Failure::OtherProtocol),
                }
            }
            sent => sent,
        }
    }

    async fn send_by(
        self: &Arc<Self>,
        by_http2: bool,
        request: Request<UpstreamRequestBody>,
        reuse: Reuse,
    ) -> Result<Response<UpstreamResponseBody>, Failure> {
        if by_http2 {
            self.send_http2(request, reuse).await
        } else {
            self.send_http1(request, reuse).await
        }
    }

    /// Sends a request with HTTP/1.1, on an idle connection if `reuse` allows it, or on a new one.
    async fn send_http1(
        self: &Arc<Self>,
        mut request: Request<UpstreamRequestBody>,
        reuse: Reuse,
    ) -> Result<Response<UpstreamResponseBody>, Failure> {
        while let Some((mut sender, idle_time)) = self.idle(reuse) {
            if sender.ready().await.is_err() {
                continue;
            }

            // The application may be closing an older connection just now, so keep a copy of a
            // read.
            let may_repeat = reuse == Reuse::Any && idle_time > FRESH && request.body().is_empty();
            let spare = if may_repeat { copy(&request) } else { None };
            match sender.try_send_request(request).await {
                Ok(response) => return Ok(self.from_app(sender, response, reuse)),
                Err(mut error) => match error.take_message().or(spare) {
                    // Retrying is safe: the request was never sent, or may be sent twice.
                    Some(unsent) => request = unsent,
                    None => return Err(no_response(error.error())),
                },
            }
        }

        let (mut sender, first_byte) = self.connect_http1(reuse).await?;
        match sender.try_send_request(request).await {
            Ok(response) => Ok(self.from_app(sender, response, reuse)),
            // An HTTP/2 frame starts with its length, which is below 65,536 here. So its first byte
            // is zero.
            Err(_) if first_byte.get() == Some(&0) => Err(Failure::OtherProtocol),
            Err(error) if error.message().is_some() => {
                Err(Failure::NotSent(error.error().to_string()))
            }
            Err(error) => Err(no_response(error.error())),
        }
    }

    /// Sends a request with HTTP/2, on the shared connection if `reuse` allows it, or on a new one.
    async fn send_http2(
        &self,
        request: Request<UpstreamRequestBody>,
        reuse: Reuse,
    ) -> Result<Response<UpstreamResponseBody>, Failure> {
        let mut request = for_http2(request);
        loop {
            let shared = || self.shared.lock().unwrap_or_else(PoisonError::into_inner);
            let open =
                shared().clone().filter(|(sender, _)| reuse != Reuse::Never && !sender.is_closed());
            let is_new = open.is_none();
            let (mut sender, first_byte) = match open {
                Some(open) => open,
                None => self.connect_http2(reuse).await?,
            };
            if is_new && reuse != Reuse::Never {
                *shared() = Some((sender.clone(), first_byte.clone()));
            }

            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    return Ok(response.map(|body| {
                        let connection = Connection::Http2 { _sender: sender };
                        UpstreamResponseBody { ended: body.is_end_stream(), body, connection }
                    }));
                }
                Err(error) => error,
            };

            // An HTTP/1.1 server responds with a status line, which begins with `HTTP`.
            if first_byte.get() == Some(&b'H') {
                return Err(Failure::OtherProtocol);
            }

            // Try again only if the shared connection has closed before it took the request.
            let failure = no_response(error.error());
            let was_refused = was_refused(error.error());
            match error.take_message() {
                Some(unsent) if !is_new => request = unsent,
                Some(_) => return Err(Failure::NotSent(failure.to_string())),
                None if was_refused => return Err(Failure::NotSent(failure.to_string())),
                None => return Err(failure),
            }
        }
    }

    fn from_app(
        self: &Arc<Self>,
        sender: Sender,
        response: Response<Incoming>,
        reuse: Reuse,
    ) -> Response<UpstreamResponseBody> {
        let is_upgrade = response.status() == http::StatusCode::SWITCHING_PROTOCOLS;
        response.map(|body| {
            let pool = (!is_upgrade && reuse != Reuse::Never).then(|| self.clone());
            let connection =
                if is_upgrade { Connection::Upgraded } else { Connection::Http1 { sender, pool } };
            UpstreamResponseBody { ended: body.is_end_stream(), body, connection }
        })
    }
}

/// True for gRPC calls. gRPC-Web is not included, because it also works with HTTP/1.1.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let media = headers.get(CONTENT_TYPE).map_or(&b""[..], |media| media.as_bytes());
    media
        .strip_prefix(b"application/grpc")
        .is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// True if the application has confirmed that it has not processed the request.
fn was_refused(error: &hyper::Error) -> bool {
    let cause =
        std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| {
        cause.is_remote() && cause.reason() == Some(h2::Reason::REFUSED_STREAM)
    })
}

/// Moves the host into the request target, as HTTP/2 requires.
fn for_http2(mut request: Request<UpstreamRequestBody>) -> Request<UpstreamRequestBody> {
    let host =
        request.headers().get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let target = request.uri().path_and_query().cloned();
    if let Some(host) = host
        && let Some(target) = target
        && let Ok(uri) =
            Uri::builder().scheme(Scheme::HTTP).authority(host).path_and_query(target).build()
    {
        request.headers_mut().remove(HOST);
        *request.uri_mut() = uri;
    }
    request
}

fn no_response(error: &hyper::Error) -> Failure {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    let reason = if cause.to_string() == error.to_string() {
        error.to_string()
    } else {
        format!("{error}: {cause}")
    };
    Failure::NoResponse(reason)
}

/// Copies a request. Returns `None` if its body is streamed.
fn copy(request: &Request<UpstreamRequestBody>) -> Option<Request<UpstreamRequestBody>> {
    let UpstreamRequestBody::Whole { body, at } = request.body() else { return None };
    let mut copy = Request::new(UpstreamRequestBody::Whole { body: body.clone(), at: *at });
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    Some(copy)
}

/// The body of a response. After its end, the connection can be reused.
#[derive(Debug)]
pub(crate) struct UpstreamResponseBody {
    body: Incoming,
    ended: bool,
    connection: Connection,
}

/// Keeps the connection of a response open.
#[derive(Debug)]
enum Connection {
    Http1 { sender: Sender, pool: Option<Arc<Upstream>> },
    Http2 { _sender: http2::SendRequest<UpstreamRequestBody> },
    Upgraded,
}

impl Body for UpstreamResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.ended = frame.is_none();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for UpstreamResponseBody {
    fn drop(&mut self) {
        let has_ended = self.ended || self.body.is_end_stream();
        if let Connection::Http1 { sender, pool: Some(upstream) } =
            std::mem::replace(&mut self.connection, Connection::Upgraded)
            && has_ended
        {
            upstream.return_to_pool(sender);
        }
    }
}

/// The body of a request to the application.
#[derive(Debug)]
pub(crate) enum UpstreamRequestBody {
    /// A fully buffered body. `at` is the offset of the next byte to send.
    Whole {
        body: BufferedBody,
        at: u64,
    },
    Stream(ClientBody),
}

/// A body that is streamed from the client.
#[derive(Debug)]
pub(crate) struct ClientBody {
    body: Option<Incoming>,
    progress: Progress,
}

impl From<Bytes> for UpstreamRequestBody {
    fn from(body: Bytes) -> Self {
        Self::from(BufferedBody::Memory(body))
    }
}

impl From<BufferedBody> for UpstreamRequestBody {
    fn from(body: BufferedBody) -> Self {
        Self::Whole { body, at: 0 }
    }
}

impl UpstreamRequestBody {
    /// A streamed body and its progress.
    pub(crate) fn stream(body: Incoming) -> (Self, Option<Progress>) {
        if body.is_end_stream() {
            return (Self::from(Bytes::new()), None);
        }
        let progress =
            Arc::new(Mutex::new(BodyProgress { last_progress: Instant::now(), is_broken: false }));
        (Self::Stream(ClientBody { body: Some(body), progress: progress.clone() }), Some(progress))
    }

    fn is_empty(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }
}

impl Body for UpstreamRequestBody {
    type Data = Bytes;
    type Error = BoxError;

    /// Yields the next piece of a buffered body, or the next frame from the client.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Whole { body, at } if *at < body.len() => {
                let piece = body.read(*at)?;
                *at += piece.len() as u64;
                Poll::Ready(Some(Ok(Frame::data(piece))))
            }
            Self::Whole { .. } => Poll::Ready(None),
            Self::Stream(from) => {
                let Some(body) = &mut from.body else { return Poll::Ready(None) };
                let frame = ready!(Pin::new(body).poll_frame(cx));
                if !matches!(frame, Some(Ok(_))) {
                    from.body = None;
                }

                // The sender uses this for its idle timeout, and to recognize a client's fault.
                let mut progress = from.progress.lock().unwrap_or_else(PoisonError::into_inner);
                *progress = BodyProgress {
                    last_progress: Instant::now(),
                    is_broken: matches!(frame, Some(Err(_))),
                };
                drop(progress);
                Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole { body, at } => *at == body.len(),
            Self::Stream(from) => from.body.as_ref().is_none_or(Body::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole { body, at } => SizeHint::with_exact(body.len() - at),
            Self::Stream(from) => {
                from.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
            }
        }
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        if let Some(rest) = self.body.take() {
            drain(rest);
        }
    }
}

/// Reads and drops the rest of a request. A client that is disconnected while it sends would not
/// see the response.
pub(crate) fn drain(mut rest: Incoming) {
    if !rest.is_end_stream() {
        tokio::spawn(timeout(DRAIN_TIMEOUT, async move {
            while let Some(Ok(_)) = rest.frame().await {}
        }));
    }
}

/// A connection that can still be read after a write has failed. An application may refuse a large
/// request and close the connection before it has read everything. Its response has then arrived,
/// and the failed write must not hide it.
#[derive(Debug)]
struct TolerantStream {
    stream: Take<TcpStream>,
    cannot_write: bool,
    first: FirstByte,
}

/// The first byte that was received on a connection. It distinguishes HTTP/1.1 from HTTP/2.
type FirstByte = Arc<OnceLock<u8>>;

impl TolerantStream {
    fn wrote(&mut self, written: io::Result<usize>, len: usize) -> io::Result<usize> {
        self.cannot_write |= written.is_err();
        if self.cannot_write { Ok(len) } else { written }
    }
}

impl AsyncRead for TolerantStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        // Limit the size of each read, because hyper grows its buffer to match it.
        self.stream.set_limit(READ_BYTES_MAX);
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if let Some(first) = buf.filled().get(before) {
            self.first.get_or_init(|| *first);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TolerantStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = if self.cannot_write {
            Ok(0)
        } else {
            ready!(Pin::new(self.stream.get_mut()).poll_write(cx, buf))
        };
        Poll::Ready(self.wrote(written, buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = if self.cannot_write {
            Ok(0)
        } else {
            ready!(Pin::new(self.stream.get_mut()).poll_write_vectored(cx, bufs))
        };
        Poll::Ready(self.wrote(written, bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_shutdown(cx)
    }
}

/// Waits for a response. Times out once `limit` has passed without progress on the request body.
pub(crate) async fn with_idle_timeout<T>(
    response: impl Future<Output = T>,
    limit: Duration,
    progress: Option<&Progress>,
) -> Option<T> {
    let mut response = std::pin::pin!(response);
    let mut end = Instant::now() + limit;
    loop {
        if let Ok(response) = tokio::time::timeout_at(end, &mut response).await {
            return Some(response);
        }
        let last_progress = progress
            .map(|at| at.lock().unwrap_or_else(PoisonError::into_inner).last_progress + limit);
        match last_progress.filter(|last_progress| *last_progress > end) {
            Some(last_progress) => end = last_progress,
            None => return None,
        }
    }
}
