//! HTTP/1.1 for JSON and pages, served by hyper. gRPC needs HTTP/2.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper_util::rt::{TokioIo, TokioTimer};
use tenure_runtime::limits::memory_budget::SMALL;
use tenure_runtime::listener::{ClientInfo, ConnectionUsage, OpenCall};

use super::ServerState;
use super::route::handle_request;
use super::socket::Socket;
use crate::body::{Body, BoxError};

/// Bytes of headers that hyper buffers for one request.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// How long a client may continue to send a request that was refused.
const LINGER: Duration = Duration::from_secs(30);

/// Serves the requests of one connection, until it closes or the server stops.
pub(super) async fn serve(
    state: Arc<ServerState>,
    mut socket: Socket,
    peer: ClientInfo,
    usage: Arc<ConnectionUsage>,
) {
    socket.charge_headers(usage.clone());
    let shared = state.clone();
    let address = peer.address;

    // Whether the last request had a body and was rejected, possibly before the body was fully
    // read.
    let refused_body = Arc::new(AtomicBool::new(false));
    let flag = refused_body.clone();
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let state = shared.clone();
        let peer = peer.clone();
        let open = usage.call();
        let refused_body = flag.clone();
        async move {
            let has_body = !request.body().is_end_stream();
            let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
            let response = handle_request(&state, request, peer).await;
            refused_body.store(has_body && !response.status().is_success(), Ordering::Relaxed);

            Ok::<_, Infallible>(response.map(|body| match body.size_hint().exact() {
                Some(len) if len <= SMALL as u64 => body,
                // Sending a large body may take a while, and the connection counts as busy until
                // then.
                _ => TrackedBody { body, _open: open }.boxed_unsync(),
            }))
        }
    });

    let mut connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(state.config.header_timeout)
        // Use title-case header names on a dedicated port. Only the Consul API has such a port, and
        // scripts written for Consul rely on that capitalization.
        .title_case_headers(state.is_dedicated)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service);

    // When the server stops, the request in progress may still finish.
    let mut shutdown = state.stop.signal();
    let mut stopping = false;
    let result = std::future::poll_fn(|cx| {
        if !stopping && shutdown.is_triggered(&state.stop, cx) {
            stopping = true;
            Pin::new(&mut connection).graceful_shutdown();
        }
        Pin::new(&mut connection).poll(cx)
    })
    .await;

    if let Err(error) = result {
        tracing::debug!(peer = %address, %error, "an HTTP/1.1 connection ended early");
    } else if !stopping && refused_body.load(Ordering::Relaxed) {
        // Closing a socket with unread data resets the connection. A client that is still sending
        // would get that error instead of the refusal (RFC 9112, section 9.6).
        let socket = connection.into_parts().io.into_inner();
        tokio::select! {
            () = socket.discard_input(LINGER) => {}
            () = shutdown.wait(&state.stop) => {}
        }
    }
}

/// A response body that counts as an open call until it has been sent.
struct TrackedBody {
    body: Body,
    _open: OpenCall,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
