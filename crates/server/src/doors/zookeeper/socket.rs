//! The bytes of a connection: frames that arrive, and answers that wait to be sent.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};

use super::jute::Malformed;
use crate::core::handle::RequestError;
use crate::front::{ConnectionUsage, MaybeTlsStream, OpenCall};

/// How long a connection that ends may take to get its last answers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The least room for one read.
const READ_BYTES: usize = 4 << 10;

/// Why a connection ends.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The client has gone or asked for it, or its session has ended or moved.
    Normal,
    Malformed,
    /// This member cannot serve it now, so the client should try another.
    Failed(RequestError),
    /// For a reason that the operator should know.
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

pub(super) struct Socket {
    stream: MaybeTlsStream,
    /// What has arrived, and how much of it was taken.
    received: Vec<u8>,
    consumed: usize,
    /// What to send, and how much of it was sent.
    pub(super) out: Vec<u8>,
    sent: usize,
    /// TLS may still have bytes that were counted as sent.
    must_flush: bool,
    usage: Arc<ConnectionUsage>,
    /// Keeps the place of the connection while it is silent.
    in_use: Option<OpenCall>,
}

impl Socket {
    pub(super) fn new(stream: MaybeTlsStream, usage: Arc<ConnectionUsage>) -> Self {
        let (received, out) = (Vec::new(), Vec::new());
        Self { stream, received, consumed: 0, out, sent: 0, must_flush: false, usage, in_use: None }
    }

    /// The first bytes of the connection, which stay in the buffer.
    pub(super) async fn head(&mut self) -> Result<[u8; 4], CloseReason> {
        loop {
            match self.received.first_chunk() {
                Some(head) => return Ok(*head),
                None => self.exchange(true).await?,
            }
        }
    }

    /// Waits for the next frame.
    pub(super) async fn frame(&mut self, max: usize) -> Result<&[u8], CloseReason> {
        while self.frame_len(max)?.is_none() {
            self.exchange(true).await?;
        }
        self.in_use.get_or_insert_with(|| self.usage.call());
        Ok(self.try_frame(max)?.unwrap_or_default())
    }

    /// The next frame, if it has arrived.
    pub(super) fn try_frame(&mut self, max: usize) -> Result<Option<&[u8]>, Malformed> {
        let Some(len) = self.frame_len(max)? else { return Ok(None) };
        self.consumed += 4 + len;
        Ok(Some(&self.received[self.consumed - len..self.consumed]))
    }

    fn frame_len(&self, max: usize) -> Result<Option<usize>, Malformed> {
        let Some((len, rest)) = self.received[self.consumed..].split_first_chunk() else { return Ok(None) };
        let len = usize::try_from(i32::from_be_bytes(*len)).ok().filter(|len| *len <= max).ok_or(Malformed)?;
        Ok((len <= rest.len()).then_some(len))
    }

    /// True if the client has sent more than was taken.
    pub(super) fn has_more(&self) -> bool {
        self.consumed < self.received.len()
    }

    /// True if the client is known to have closed its end.
    pub(super) fn has_hung_up(&self) -> bool {
        // Asks the kernel, because the runtime may not have noticed yet.
        let MaybeTlsStream::Plain(stream) = &self.stream else { return false };
        matches!(socket2::SockRef::from(stream).peek(&mut [std::mem::MaybeUninit::uninit()]), Ok(0))
    }

    pub(super) fn unsent(&self) -> usize {
        self.out.len() - self.sent
    }

    /// The memory of both buffers.
    pub(super) fn bytes(&self) -> usize {
        self.received.capacity() + self.out.capacity()
    }

    /// Sends some bytes, or receives some if `may_read`. May be dropped and called again.
    pub(super) async fn exchange(&mut self, may_read: bool) -> Result<(), CloseReason> {
        discard_consumed(&mut self.received, &mut self.consumed);
        // The buffer grows with the bytes that really arrive, whatever length a frame claims.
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

    /// Ready if it has sent something.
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

    /// Sends what was answered before the end, if the client takes it soon.
    pub(super) async fn close(mut self) {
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
