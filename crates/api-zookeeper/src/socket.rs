//! The buffered socket of a connection: incoming frames, and responses that wait to be sent.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tenure_runtime::driver::handle::RequestError;
use tenure_runtime::listener::{ConnectionUsage, MaybeTlsStream, OpenCall};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};

use crate::jute::Malformed;

/// How long a closing connection may take to deliver its last responses.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum free space in the buffer for one read.
const READ_BYTES: usize = 4 << 10;

/// Why a connection ends.
#[derive(Debug)]
pub(crate) enum CloseReason {
    /// The client has disconnected or closed its session, or the session has ended or moved.
    Normal,
    Malformed,
    /// This member cannot serve the client now, so the client should try another member.
    Failed(RequestError),
    /// The connection was rejected for a reason that is logged for the operator.
    Refused(String),
}

impl From<io::Error> for CloseReason {
    fn from(_: io::Error) -> Self {
        Self::Normal
    }
}

impl From<Malformed> for CloseReason {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl From<RequestError> for CloseReason {
    fn from(failure: RequestError) -> Self {
        Self::Failed(failure)
    }
}

pub(crate) struct Socket {
    stream: MaybeTlsStream,
    /// The receive buffer. Its first `consumed` bytes have been processed.
    received: Vec<u8>,
    consumed: usize,
    /// The send buffer. Its first `sent` bytes have been written to the socket.
    pub(crate) out: Vec<u8>,
    sent: usize,
    /// Whether the TLS layer may still buffer bytes that were counted as sent.
    must_flush: bool,
    usage: Arc<ConnectionUsage>,
    /// Marks the connection as having an open call, so that it keeps its connection slot while
    /// idle.
    in_use: Option<OpenCall>,
}

impl Socket {
    pub(crate) fn new(stream: MaybeTlsStream, usage: Arc<ConnectionUsage>) -> Self {
        Self {
            stream,
            received: Vec::new(),
            consumed: 0,
            out: Vec::new(),
            sent: 0,
            must_flush: false,
            usage,
            in_use: None,
        }
    }

    /// Peeks at the first four bytes of the connection without consuming them.
    pub(crate) async fn head(&mut self) -> Result<[u8; 4], CloseReason> {
        loop {
            match self.received.first_chunk() {
                Some(head) => return Ok(*head),
                None => self.exchange(true).await?,
            }
        }
    }

    /// Waits for the next frame.
    pub(crate) async fn frame(&mut self, max: usize) -> Result<&[u8], CloseReason> {
        while self.frame_len(max)?.is_none() {
            self.exchange(true).await?;
        }
        self.in_use.get_or_insert_with(|| self.usage.call());
        Ok(self.try_frame(max)?.unwrap_or_default())
    }

    /// The next frame, if it has arrived.
    pub(crate) fn try_frame(&mut self, max: usize) -> Result<Option<&[u8]>, Malformed> {
        let Some(len) = self.frame_len(max)? else { return Ok(None) };
        self.consumed += 4 + len;
        Ok(Some(&self.received[self.consumed - len..self.consumed]))
    }

    fn frame_len(&self, max: usize) -> Result<Option<usize>, Malformed> {
        let Some((len, rest)) = self.received[self.consumed..].split_first_chunk() else {
            return Ok(None);
        };
        let len = usize::try_from(i32::from_be_bytes(*len))
            .ok()
            .filter(|len| *len <= max)
            .ok_or(Malformed)?;
        Ok((len <= rest.len()).then_some(len))
    }

    /// Whether there are received bytes that have not been consumed.
    pub(crate) fn has_more(&self) -> bool {
        self.consumed < self.received.len()
    }

    /// True if the client is known to have closed its end.
    pub(crate) fn has_hung_up(&self) -> bool {
        // Ask the kernel directly, because the runtime may not have noticed yet.
        let MaybeTlsStream::Plain(stream) = &self.stream else { return false };
        matches!(socket2::SockRef::from(stream).peek(&mut [std::mem::MaybeUninit::uninit()]), Ok(0))
    }

    pub(crate) fn unsent(&self) -> usize {
        self.out.len() - self.sent
    }

    /// The memory used by the receive and send buffers.
    pub(crate) fn bytes(&self) -> usize {
        self.received.capacity() + self.out.capacity()
    }

    /// Sends some bytes, or receives some if `may_read` is set. Cancel-safe.
    pub(crate) async fn exchange(&mut self, may_read: bool) -> Result<(), CloseReason> {
        discard_consumed(&mut self.received, &mut self.consumed);
        // Grow the buffer only as bytes arrive, regardless of the length that a frame declares.
        self.received.reserve(READ_BYTES);
        poll_fn(|cx| {
            if self.poll_send(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            if !may_read {
                return Poll::Pending;
            }
            let read = ready!(pin!(self.stream.read_buf(&mut self.received)).poll(cx))?;
            Poll::Ready(if read == 0 { Err(CloseReason::Normal) } else { Ok(()) })
        })
        .await
    }

    /// Ready once some bytes have been sent.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent() > 0 {
            self.sent += ready!(Pin::new(&mut self.stream).poll_write(cx, &self.out[self.sent..]))?;
            self.must_flush = true;
            discard_consumed(&mut self.out, &mut self.sent);
            return Poll::Ready(Ok(()));
        }
        if self.must_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.must_flush = false;
        }
        Poll::Pending
    }

    /// Sends the remaining responses and closes the connection, waiting at most `CLOSE_TIMEOUT`.
    pub(crate) async fn close(mut self) {
        let closing = async {
            self.stream.write_all(&self.out[self.sent..]).await?;
            self.stream.shutdown().await?;
            // Closing with unread bytes sends a reset, which may overtake the last response. For
            // example, `echo ruok | nc` sends a line break after the command.
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        // Boxed, so that the task of a connection stays small.
        let _ = Box::pin(tokio::time::timeout(CLOSE_TIMEOUT, closing)).await;
    }
}

/// Drops the first `used` bytes once they are most of the buffer, and frees a large empty buffer.
fn discard_consumed(buffer: &mut Vec<u8>, used: &mut usize) {
    if *used >= buffer.len() / 2 {
        buffer.drain(..std::mem::take(used));
    }
    if buffer.is_empty() && buffer.capacity() > READ_BYTES {
        *buffer = Vec::new();
    }
}
