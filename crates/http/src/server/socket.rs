//! A socket that detects the HTTP version, counts its bytes, and may delay a lone PING
//! acknowledgement.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tenure_runtime::call::reserve_for_request;
use tenure_runtime::limits::memory_budget::{self, ConnectionBudget};
use tenure_runtime::listener::{ConnectionUsage, MaybeTlsStream};
use tenure_runtime::metrics::Counter;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::ServerState;

/// The first bytes of an HTTP/2 client.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A PING frame with the flag ACK: eight bytes of payload on stream 0.
const PING_ACK_HEAD: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];
const PING_ACK_BYTES: usize = 17;

/// The maximum number of slices in one vectored write, including one for a delayed acknowledgement.
const SLICES: usize = 64;

pub(super) enum HttpVersion {
    Http1,
    Http2,
}

pub(super) struct Socket {
    stream: MaybeTlsStream,
    /// Bytes that were read to detect the version. The first read returns them.
    sniffed: Bytes,
    state: Arc<ServerState>,
    /// Counts the bytes read, to detect a silent client.
    read: Arc<Counter>,
    /// Reading pauses when the `read` counter reaches this value, so that other connections get to
    /// run.
    read_until: Arc<AtomicU64>,
    delayed: DelayedAck,
    budget: Arc<ConnectionBudget>,
    /// Charges the headers that HTTP/1.1 buffers to the memory budget. `None` for HTTP/2.
    headers: Option<HeaderCharge>,
}

/// Tracks the bytes read for an HTTP/1.1 request whose headers are still incomplete.
struct HeaderCharge {
    usage: Arc<ConnectionUsage>,
    started: u64,
    bytes: usize,
    permit: Option<memory_budget::MemoryPermit>,
}

impl HeaderCharge {
    fn add(&mut self, bytes: usize, budget: &Arc<ConnectionBudget>) -> io::Result<()> {
        let (started, ended) = self.usage.calls();
        if started != ended || started != self.started {
            self.started = started;
            self.bytes = 0;
            self.permit = None;
        }
        // During a call, the reader of the body charges the bytes instead.
        if started == ended {
            self.bytes += bytes;
            reserve_for_request(&mut self.permit, budget, self.bytes).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// A PING acknowledgement that is delayed, so that it can be sent together with other data.
struct DelayedAck {
    ack: Bytes,
    /// The delay timer, which runs while `ack` is not empty. Allocated once, on first use.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub(super) fn new(
        stream: MaybeTlsStream,
        state: Arc<ServerState>,
        budget: Arc<ConnectionBudget>,
    ) -> Self {
        let delayed = DelayedAck { ack: Bytes::new(), timer: None };
        let read_until = Arc::new(AtomicU64::new(u64::MAX));
        Self {
            read_until,
            stream,
            sniffed: Bytes::new(),
            state,
            read: Arc::default(),
            delayed,
            budget,
            headers: None,
        }
    }

    /// Reads until the HTTP version is clear.
    pub(super) async fn sniff(&mut self) -> io::Result<HttpVersion> {
        let mut start = [0; PREFACE.len()];
        let mut len = 0;
        let version = loop {
            let read = self.stream.read(&mut start[len..]).await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            len += read;
            if start[..len] != PREFACE[..len] {
                break HttpVersion::Http1;
            }
            if len == PREFACE.len() {
                break HttpVersion::Http2;
            }
        };
        self.sniffed = Bytes::copy_from_slice(&start[..len]);
        self.read.add(len as u64);
        Ok(version)
    }

    /// Starts charging buffered HTTP/1.1 headers to the memory budget.
    pub(super) fn charge_headers(&mut self, usage: Arc<ConnectionUsage>) {
        self.headers = Some(HeaderCharge { usage, started: 0, bytes: 0, permit: None });
    }

    /// Reads and drops what the client sends, until it closes the connection or `limit` has passed.
    pub(super) async fn discard_input(mut self, limit: Duration) {
        let _ =
            tokio::time::timeout(limit, tokio::io::copy(&mut self.stream, &mut tokio::io::sink()))
                .await;
    }

    /// The value of the read counter at which reading pauses, until it is set again.
    pub(super) fn read_until(&self) -> Arc<AtomicU64> {
        self.read_until.clone()
    }

    /// A counter that changes whenever the client has sent something.
    pub(super) fn read_counter(&self) -> Arc<Counter> {
        self.read.clone()
    }

    /// Writes any delayed PING acknowledgement, followed by as much of `parts` as the socket takes.
    /// Returns how many bytes of `parts` were written.
    fn poll_write_all(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.delayed.ack.is_empty() {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }

        // Continue until some of `parts` is written, because the caller takes 0 for a closed
        // socket.
        loop {
            let mut slices = [IoSlice::new(&[]); SLICES];
            slices[0] = IoSlice::new(&self.delayed.ack);
            let count = parts.len().min(SLICES - 1);
            slices[1..=count].copy_from_slice(&parts[..count]);
            let written =
                ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..=count]))?;

            let ack_bytes = written.min(self.delayed.ack.len());
            self.delayed.ack.advance(ack_bytes);
            let is_complete =
                || self.delayed.ack.is_empty() && parts.iter().all(|part| part.is_empty());
            if written > ack_bytes || is_complete() {
                return Poll::Ready(Ok(written - ack_bytes));
            }
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
    }

    /// Delays the write if it is only a PING acknowledgement. Returns whether it was delayed.
    fn delay_ack(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> bool {
        let hold = self.state.config.ping_hold;
        let Some(ack) =
            lone_ping_ack(parts).filter(|_| !hold.is_zero() && self.delayed.ack.is_empty())
        else {
            return false;
        };
        self.delayed.ack = Bytes::copy_from_slice(ack);
        let until = Instant::now() + hold;
        let timer =
            self.delayed.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until)));
        timer.as_mut().reset(until);
        // This registers the waker. The timer was just set, so it is not ready.
        let _ = timer.as_mut().poll(cx);
        true
    }

    /// Sends a delayed PING acknowledgement once its timer has expired.
    fn poll_release(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.delayed.ack.is_empty() {
            return Ok(());
        }
        let due =
            self.delayed.timer.as_mut().is_none_or(|timer| timer.as_mut().poll(cx).is_ready());
        if due && let Poll::Ready(Err(error)) = self.poll_write_all(cx, &[]) {
            return Err(error);
        }
        Ok(())
    }

    /// Counts a connection that the kernel timed out because the client read nothing. The next read
    /// or write reports that error.
    fn record_error(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut && self.budget.send_backlog.is_blocked() {
            self.state.stats.unread_connections.add(1);
        }
    }

    fn record_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &written {
            Poll::Ready(Ok(written)) => self.state.stats.sent_bytes.add(*written as u64),
            Poll::Ready(Err(error)) => self.record_error(error),
            Poll::Pending => {}
        }
        self.budget.send_backlog.set_blocked(written.is_pending());
        written
    }
}

fn lone_ping_ack<'a>(parts: &'a [IoSlice<'_>]) -> Option<&'a [u8]> {
    let mut filled = parts.iter().filter(|part| !part.is_empty());
    let only: &[u8] = filled.next()?;
    (filled.next().is_none() && only.len() == PING_ACK_BYTES && only.starts_with(&PING_ACK_HEAD))
        .then_some(only)
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();

        // First return the bytes that were read to detect the HTTP version.
        if !this.sniffed.is_empty() {
            let count = this.sniffed.len().min(buf.remaining());
            buf.put_slice(&this.sniffed[..count]);
            this.sniffed.advance(count);
            return Poll::Ready(Ok(()));
        }

        // The connection reads each time it is polled, so check the delayed acknowledgement here.
        this.poll_release(cx)?;

        // Yield to other tasks once this poll has read its share.
        if this.read.get() >= this.read_until.load(Ordering::Relaxed) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buf.filled().len();
        let result = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));
        if let Err(error) = &result {
            this.record_error(error);
        }

        let read = (buf.filled().len() - before) as u64;
        this.read.add(read);
        this.state.stats.received_bytes.add(read);
        if let Some(headers) = &mut this.headers {
            headers.add(read as usize, &this.budget)?;
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.delay_ack(cx, parts) {
            return Poll::Ready(Ok(PING_ACK_BYTES));
        }
        let written = this.poll_write_all(cx, parts);
        this.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Do not flush a delayed PING acknowledgement: its timer sends it. A TCP socket has nothing
        // else to flush, but TLS may have data that the kernel has not accepted yet.
        let this = self.get_mut();
        let MaybeTlsStream::Tls(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let flushed = Pin::new(stream).poll_flush(cx);
        if let Poll::Ready(Err(error)) = &flushed {
            this.record_error(error);
        }
        this.budget.send_backlog.set_blocked(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
