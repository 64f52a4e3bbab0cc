//! Request and response bodies, in the type that the transcoder, the pages and the generated
//! services share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::{Response, StatusCode, header};
use http_body::Frame;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use tenure_runtime::call::{Code, Status, reserve_for_request};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryPermit};
use tenure_runtime::limits::recv_backlog::{RecvBacklog, RecvBacklogGuard};
use tenure_runtime::limits::send_backlog::BufferedBytes;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A request or response body.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

pub fn full(data: impl Into<Bytes>) -> Body {
    http_body_util::Full::new(data.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn plain(status: StatusCode, text: impl Into<bytes::Bytes>) -> Response<Body> {
    let mut response = Response::new(full(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    response
}

/// Reads a whole body, charging its memory to `permit`. If the body exceeds `max`, the inner error
/// is the number of bytes read so far.
pub async fn read_whole(
    mut body: Body,
    max: usize,
    budget: &Arc<ConnectionBudget>,
    permit: &mut Option<MemoryPermit>,
) -> Result<Result<Bytes, usize>, Status> {
    let mut read = bytes::BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            Status::new(Code::Cancelled, format!("reading the body failed: {error}"))
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if read.len() + data.len() > max {
            return Ok(Err(read.len() + data.len()));
        }
        if read.is_empty() && http_body::Body::is_end_stream(&body) {
            return Ok(Ok(data));
        }
        read.extend_from_slice(&data);
        reserve_for_request(permit, budget, read.len())?;
    }
    Ok(Ok(read.freeze()))
}

/// Replaces `%XX` by its byte, and keeps invalid escapes unchanged.
pub fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

/// The body of an HTTP/2 request. Flow control capacity is released as the data is read.
pub(crate) struct H2Body {
    stream: h2::RecvStream,
    _backlog: RecvBacklogGuard,
}

impl H2Body {
    pub(crate) fn new(mut stream: h2::RecvStream, budget: &Arc<ConnectionBudget>) -> Self {
        let backlog = RecvBacklog::add(budget, &mut stream);
        Self { stream, _backlog: backlog }
    }
}

impl http_body::Body for H2Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(data) = ready!(self.stream.poll_data(cx)) {
            let data = data?;
            // This only fails if the stream is closed, which the next read reports.
            let _ = self.stream.flow_control().release_capacity(data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = ready!(self.stream.poll_trailers(cx))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

/// A buffer for `h2`: an optional gRPC frame head and a body, chained so that the body is not
/// copied.
#[derive(Debug)]
pub(crate) struct Payload {
    head: [u8; 5],
    /// Where the unsent part of the head begins; 5 if there is none.
    at: usize,
    body: Bytes,
    /// Counts the payload in the connection's send backlog until it is written.
    _guard: Option<BufferedBytes>,
}

impl Payload {
    pub(crate) fn plain(body: Bytes, budget: &Arc<ConnectionBudget>) -> Self {
        let guard = BufferedBytes::new(budget.clone(), body.len());
        Self { head: [0; 5], at: 5, body, _guard: Some(guard) }
    }

    pub(crate) fn message(body: Bytes, budget: Arc<ConnectionBudget>) -> Self {
        let guard = BufferedBytes::new(budget, body.len());
        Self { head: frame_head(body.len()), at: 0, body, _guard: Some(guard) }
    }

    /// An empty payload: the end of a stream without trailers.
    pub(crate) fn end() -> Self {
        Self { head: [0; 5], at: 5, body: Bytes::new(), _guard: None }
    }
}

/// The bytes before a gRPC message of `len` bytes.
pub(crate) fn frame_head(len: usize) -> [u8; 5] {
    let len = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    [0, len[0], len[1], len[2], len[3]]
}

impl Buf for Payload {
    fn remaining(&self) -> usize {
        self.head.len() - self.at + self.body.len()
    }

    fn chunk(&self) -> &[u8] {
        if self.at < self.head.len() { &self.head[self.at..] } else { &self.body }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [std::io::IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for part in [&self.head[self.at..], &self.body[..]] {
            if !part.is_empty() && filled < slices.len() {
                slices[filled] = std::io::IoSlice::new(part);
                filled += 1;
            }
        }
        filled
    }

    fn advance(&mut self, count: usize) {
        let of_head = count.min(self.head.len() - self.at);
        self.at += of_head;
        self.body.advance(count - of_head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_the_frame_head_and_the_body() {
        let budget = ConnectionBudget::unlimited();
        let mut payload = Payload::message(Bytes::from_static(b"abc"), budget.clone());
        assert_eq!(payload.remaining(), 8);
        payload.advance(2);
        assert_eq!(payload.chunk(), [0, 0, 3]);
        payload.advance(4);
        assert_eq!(payload.chunk(), b"bc");
        assert_eq!(payload.copy_to_bytes(2), "bc");
        assert!(!payload.has_remaining());
        assert_eq!(Payload::plain(Bytes::from_static(b"x"), &budget).chunk(), b"x");
    }
}
