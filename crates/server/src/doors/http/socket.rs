//! A socket that detects the HTTP version, counts its bytes, and may delay a lone PING
//! acknowledgement.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::App;
use crate::call::hold_arriving;
use crate::front::{Opened, Usage};
use crate::limits::account::{self, Share};
use crate::metrics::Counter;

/// The first bytes of an HTTP/2 client.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A PING frame with the flag ACK: eight bytes of payload on stream 0.
const PING_ACK_HEAD: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];
const PING_ACK_BYTES: usize = 17;

/// Slices of one vectored write. One of them is for a delayed acknowledgement.
const SLICES: usize = 64;

pub(super) enum Version {
    Http1,
    Http2,
}

pub(super) struct Socket {
    stream: Opened,
    /// Bytes that were read to detect the version. The first read returns them.
    sniffed: Bytes,
    app: Arc<App>,
    /// Counts the bytes read, to detect a silent client.
    read: Arc<Counter>,
    /// When the counter reaches this, nothing more is read in this turn.
    read_until: Arc<AtomicU64>,
    held: Held,
    share: Arc<Share>,
    /// For HTTP/1.1, which buffers headers as they arrive.
    heads: Option<Heads>,
}

/// What was read of a request whose call has not begun.
struct Heads {
    usage: Arc<Usage>,
    begun: u64,
    bytes: usize,
    counted: Option<account::Held>,
}

impl Heads {
    fn add(&mut self, bytes: usize, share: &Arc<Share>) -> io::Result<()> {
        let (begun, ended) = self.usage.calls();
        if begun != ended || begun != self.begun {
            (self.begun, self.bytes, self.counted) = (begun, 0, None);
        }
        // The reader of a body counts its bytes.
        if begun == ended {
            self.bytes += bytes;
            hold_arriving(&mut self.counted, share, self.bytes).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// A PING acknowledgement that waits for other data to be sent with.
struct Held {
    ack: Bytes,
    /// Runs while `ack` is not empty. Boxed once, and only for connections that delay something.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub(super) fn new(stream: Opened, app: Arc<App>, share: Arc<Share>) -> Self {
        let held = Held { ack: Bytes::new(), timer: None };
        let read_until = Arc::new(AtomicU64::new(u64::MAX));
        Self { read_until, stream, sniffed: Bytes::new(), app, read: Arc::default(), held, share, heads: None }
    }

    /// Reads until the HTTP version is clear.
    pub(super) async fn sniff(&mut self) -> io::Result<Version> {
        let mut start = [0; PREFACE.len()];
        let mut len = 0;
        let version = loop {
            let read = self.stream.read(&mut start[len..]).await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            len += read;
            if start[..len] != PREFACE[..len] {
                break Version::Http1;
            }
            if len == PREFACE.len() {
                break Version::Http2;
            }
        };
        self.sniffed = Bytes::copy_from_slice(&start[..len]);
        self.read.add(len as u64);
        Ok(version)
    }

    /// Counts the headers that HTTP/1.1 buffers.
    pub(super) fn count_heads(&mut self, usage: Arc<Usage>) {
        self.heads = Some(Heads { usage, begun: 0, bytes: 0, counted: None });
    }

    /// Reads and drops what the client sends, until it closes the connection or `limit` has passed.
    pub(super) async fn discard_input(mut self, limit: Duration) {
        let _ = tokio::time::timeout(limit, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
    }

    /// The value of the read counter at which reading pauses, until it is set again.
    pub(super) fn read_until(&self) -> Arc<AtomicU64> {
        self.read_until.clone()
    }

    /// A counter that changes whenever the client has sent something.
    pub(super) fn read_counter(&self) -> Arc<Counter> {
        self.read.clone()
    }

    /// Writes a delayed acknowledgement and then `parts`. Returns how much of `parts` was written.
    fn poll_write_all(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.held.ack.is_empty() {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }
        loop {
            let mut slices = [IoSlice::new(&[]); SLICES];
            slices[0] = IoSlice::new(&self.held.ack);
            let count = parts.len().min(SLICES - 1);
            slices[1..=count].copy_from_slice(&parts[..count]);
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..=count]))?;
            let of_held = written.min(self.held.ack.len());
            self.held.ack.advance(of_held);
            if written > of_held || (self.held.ack.is_empty() && parts.iter().all(|part| part.is_empty())) {
                return Poll::Ready(Ok(written - of_held));
            }
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
    }

    /// Keeps a lone acknowledgement for later. Returns true if it did.
    fn hold(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> bool {
        let hold = self.app.config.ping_hold;
        let Some(ack) = lone_ping_ack(parts).filter(|_| !hold.is_zero() && self.held.ack.is_empty()) else {
            return false;
        };
        self.held.ack = Bytes::copy_from_slice(ack);
        let until = Instant::now() + hold;
        let timer = self.held.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until)));
        timer.as_mut().reset(until);
        // This registers the waker. The timer was just set, so it is not ready.
        let _ = timer.as_mut().poll(cx);
        true
    }

    /// Sends an acknowledgement that was delayed for long enough.
    fn poll_release(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.held.ack.is_empty() {
            return Ok(());
        }
        let due = self.held.timer.as_mut().is_none_or(|timer| timer.as_mut().poll(cx).is_ready());
        if due && let Poll::Ready(Err(error)) = self.poll_write_all(cx, &[]) {
            return Err(error);
        }
        Ok(())
    }

    /// Counts a connection that the kernel has given up because the client took nothing. The first
    /// read or write gets this error.
    fn failed(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut && self.share.unread.is_blocked() {
            self.app.figures.unread_connections.add(1);
        }
    }

    fn sent(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &written {
            Poll::Ready(Ok(written)) => self.app.figures.sent_bytes.add(*written as u64),
            Poll::Ready(Err(error)) => self.failed(error),
            Poll::Pending => {}
        }
        self.share.unread.set_blocked(written.is_pending());
        written
    }
}

fn lone_ping_ack<'a>(parts: &'a [IoSlice<'_>]) -> Option<&'a [u8]> {
    let mut filled = parts.iter().filter(|part| !part.is_empty());
    let only: &[u8] = filled.next()?;
    (filled.next().is_none() && only.len() == PING_ACK_BYTES && only.starts_with(&PING_ACK_HEAD)).then_some(only)
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.sniffed.is_empty() {
            let count = this.sniffed.len().min(buf.remaining());
            buf.put_slice(&this.sniffed[..count]);
            this.sniffed.advance(count);
            return Poll::Ready(Ok(()));
        }
        // Every turn of the connection reads, so this is the place to check for a delayed
        // acknowledgement.
        this.poll_release(cx)?;
        if this.read.get() >= this.read_until.load(Ordering::Relaxed) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let result = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));
        if let Err(error) = &result {
            this.failed(error);
        }
        let read = (buf.filled().len() - before) as u64;
        this.read.add(read);
        this.app.figures.received_bytes.add(read);
        if let Some(heads) = &mut this.heads {
            heads.add(read as usize, &this.share)?;
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.hold(cx, parts) {
            return Poll::Ready(Ok(PING_ACK_BYTES));
        }
        let written = this.poll_write_all(cx, parts);
        this.sent(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A TCP socket has nothing to flush, and the timer sends a delayed acknowledgement. TLS may
        // have data that the kernel has not taken yet.
        let this = self.get_mut();
        let Opened::Tls(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let flushed = Pin::new(stream).poll_flush(cx);
        if let Poll::Ready(Err(error)) = &flushed {
            this.failed(error);
        }
        this.share.unread.set_blocked(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
