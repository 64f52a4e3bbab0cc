//! HTTP/1.1 for JSON and pages, served by hyper. gRPC needs HTTP/2.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Request;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::App;
use super::body::{Body, BoxError};
use super::route::answer;
use super::socket::Socket;
use crate::front::{OpenCall, Peer, Usage};
use crate::limits::account::SMALL;

/// Bytes of headers that hyper buffers for one request.
const BUFFER_BYTES_MAX: usize = 64 << 10;

pub(super) async fn serve(app: Arc<App>, mut socket: Socket, peer: Peer, usage: Arc<Usage>) {
    socket.count_heads(usage.clone());
    let (shared, address) = (app.clone(), peer.address);
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let (app, peer, open) = (shared.clone(), peer.clone(), usage.call());
        async move {
            let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
            let response = answer(&app, request, peer).await;
            Ok::<_, Infallible>(response.map(|body| match body.size_hint().exact() {
                Some(len) if len <= SMALL as u64 => body,
                // Sending it may take long, and the connection is in use until then.
                _ => InUse { body, _open: open }.boxed_unsync(),
            }))
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(app.config.header_timeout)
        // Scripts look for headers as Consul spells them.
        .title_case_headers(app.is_for_consul)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service);
    let mut connection = std::pin::pin!(connection);
    let mut bell = app.stop.bell();
    let mut stopping = false;
    let served = std::future::poll_fn(|cx| {
        if !stopping && bell.has_rung(&app.stop, cx) {
            stopping = true;
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx)
    })
    .await;
    if let Err(error) = served {
        tracing::debug!(peer = %address, %error, "an HTTP/1.1 connection ended early");
    }
}

/// A body that keeps its call open until it is sent.
struct InUse {
    body: Body,
    _open: OpenCall,
}

impl http_body::Body for InUse {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
