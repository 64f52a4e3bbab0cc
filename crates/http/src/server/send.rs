//! Sends responses over HTTP/2 as fast as callers read them, and ends the streams of callers that
//! do not read.
//!
//! Except for small responses, `h2` only gets as much data as the caller's flow control window
//! allows. If the window stays closed for `HttpConfig::unread_timeout`, the stream is reset. If the
//! caller is reading other streams of the same connection, the timeout is four times as long,
//! because all streams share the connection's window.
//!
//! If the socket itself accepts no data, the kernel closes the connection: see the listener's
//! `prepare`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, SendStream};
use tenure_runtime::call::UnaryResponse;
use tenure_runtime::limits::memory_budget::{BudgetExceeded, ConnectionBudget, MemoryUse};
use tokio::time::{Instant, Sleep};

use crate::body::{Payload, frame_head};

/// How many times a stalled stream is checked during its timeout.
const CHECKS: u32 = 8;

/// Why a response was not sent completely.
#[derive(Debug)]
pub(super) enum SendError {
    /// The caller has reset the stream or disconnected.
    Closed,
    /// The caller did not read within the timeout.
    Stalled,
    /// The memory budget cannot cover the rest of the response.
    OutOfMemory(BudgetExceeded),
}

impl std::fmt::Display for SendError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Closed => f.write_str("the caller has disconnected"),
            Self::Stalled => f.write_str("the caller did not read the response"),
            Self::OutOfMemory(exceeded) => write!(f, "{exceeded}"),
        }
    }
}

/// Returns how much may be sent now: at least one byte, at most `wanted`.
pub(super) fn poll_send_capacity(
    send: &mut SendStream<Payload>,
    budget: &ConnectionBudget,
    wanted: usize,
    cx: &mut Context<'_>,
) -> Poll<Result<usize, h2::Error>> {
    if send.poll_reset(cx)?.is_ready() {
        return Poll::Ready(Err(Reason::CANCEL.into()));
    }
    ready!(budget.send_backlog.poll_capacity(cx));
    send.reserve_capacity(wanted);
    loop {
        let capacity = send.capacity();
        if capacity > 0 {
            return Poll::Ready(Ok(capacity.min(wanted)));
        }
        match ready!(send.poll_capacity(cx)) {
            // This reports a change of the capacity, which may still be zero.
            Some(Ok(_)) => {}
            Some(Err(error)) => return Poll::Ready(Err(error)),
            None => return Poll::Ready(Err(Reason::STREAM_CLOSED.into())),
        }
    }
}

/// Measures how long a stream has waited for its caller to read.
pub(super) struct StallTimer {
    /// The time between two checks.
    interval: Duration,
    /// Created when the stream waits for the first time.
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    checks: u32,
    /// The value of the connection's read progress counter when this stream began to wait.
    progress_count: u64,
}

impl StallTimer {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            interval: timeout / CHECKS,
            timer: None,
            is_waiting: false,
            checks: 0,
            progress_count: 0,
        }
    }

    /// Resets the timer, because the caller has read some data.
    pub(super) fn on_progress(&mut self, budget: &ConnectionBudget) {
        self.is_waiting = false;
        budget.send_backlog.record_chunk_accepted();
    }

    /// Call this while data waits for the caller to read. It is ready periodically, with `true`
    /// once the timeout has passed.
    pub(super) fn poll_check(
        &mut self,
        budget: &ConnectionBudget,
        cx: &mut Context<'_>,
    ) -> Poll<bool> {
        let next = || Instant::now() + self.interval;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(next())));
        if !self.is_waiting {
            self.is_waiting = true;
            self.checks = 0;
            self.progress_count = budget.send_backlog.chunks_accepted();
            timer.as_mut().reset(next());
        }
        ready!(timer.as_mut().poll(cx));
        timer.as_mut().reset(next());
        self.checks += 1;
        let others_read = budget.send_backlog.is_blocked()
            || budget.send_backlog.chunks_accepted() != self.progress_count;
        Poll::Ready(self.checks >= if others_read { 4 * CHECKS } else { CHECKS })
    }
}

/// Sends a response on a stream.
pub(super) struct ResponseSender<'s> {
    pub(super) send: &'s mut SendStream<Payload>,
    pub(super) budget: &'s Arc<ConnectionBudget>,
    pub(super) stall_timer: StallTimer,
    /// True once any byte was sent.
    pub(super) has_started: bool,
}

impl<'s> ResponseSender<'s> {
    pub(super) fn new(
        send: &'s mut SendStream<Payload>,
        budget: &'s Arc<ConnectionBudget>,
        timeout: Duration,
    ) -> Self {
        Self { send, budget, stall_timer: StallTimer::new(timeout), has_started: false }
    }

    /// Sends `data` as fast as the caller reads. Calls `check` periodically while the caller is not
    /// reading.
    pub(super) async fn send_all(
        &mut self,
        mut data: Bytes,
        mut check: impl FnMut() -> Result<(), BudgetExceeded>,
    ) -> Result<(), SendError> {
        while !data.is_empty() {
            let capacity =
                std::future::poll_fn(|cx| self.poll_wait(data.len(), &mut check, cx)).await?;
            let payload = Payload::plain(data.split_to(capacity), self.budget);
            self.send.send_data(payload, false).map_err(|_| SendError::Closed)?;
            self.has_started = true;
        }
        Ok(())
    }

    fn poll_wait(
        &mut self,
        wanted: usize,
        check: &mut impl FnMut() -> Result<(), BudgetExceeded>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, SendError>> {
        loop {
            if let Poll::Ready(capacity) = poll_send_capacity(self.send, self.budget, wanted, cx) {
                self.stall_timer.on_progress(self.budget);
                return Poll::Ready(capacity.map_err(|_| SendError::Closed));
            }
            if ready!(self.stall_timer.poll_check(self.budget, cx)) {
                return Poll::Ready(Err(SendError::Stalled));
            }
            check().map_err(SendError::OutOfMemory)?;
        }
    }

    /// Sends one gRPC message.
    pub(super) async fn send_message(&mut self, response: UnaryResponse) -> Result<(), SendError> {
        match response {
            UnaryResponse::Whole(message) => {
                let _permit = self
                    .budget
                    .reserve(MemoryUse::Response, message.len())
                    .map_err(SendError::OutOfMemory)?;
                self.send_all(Bytes::copy_from_slice(&frame_head(message.len())), || Ok(()))
                    .await?;
                self.send_all(message, || Ok(())).await
            }
            UnaryResponse::Chunked(mut response) => {
                self.send_all(Bytes::copy_from_slice(&frame_head(response.message_len())), || {
                    response.recount()
                })
                .await?;
                while let Some(chunk) = response.next_chunk() {
                    self.send_all(chunk, || response.recount()).await?;
                }
                Ok(())
            }
        }
    }
}
