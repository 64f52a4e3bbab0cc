//! Sends answers over HTTP/2 as fast as callers read them, and ends the streams of callers that do
//! not read.
//!
//! Except for small responses, `h2` gets only what the caller has room for. A caller that makes no
//! room for [`FrontConfig::unread_timeout`](crate::front::FrontConfig) loses its stream. If it
//! reads other streams of the same connection, it has four times as long, because they share the
//! window of the connection.
//!
//! If the socket itself takes nothing, the kernel ends the connection: see `prepare` in `mod.rs`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, SendStream};
use tokio::time::{Instant, Sleep};

use super::body::{Payload, frame_head};
use crate::call::Answer;
use crate::limits::account::{Share, Spent, What};

/// How often a caller that does not read is checked before its time is over.
const CHECKS: u32 = 8;

/// Why a response was not sent completely.
#[derive(Debug)]
pub(super) enum Unsent {
    /// The caller has gone.
    Gone,
    /// The caller did not read.
    Unread,
    /// The account has no room for the rest of it.
    Spent(Spent),
}

impl std::fmt::Display for Unsent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Gone => f.write_str("the caller has gone"),
            Self::Unread => f.write_str("the caller did not read the response"),
            Self::Spent(spent) => write!(f, "{spent}"),
        }
    }
}

/// Returns how much may be sent now: at least one byte, at most `wanted`.
pub(super) fn poll_room(
    send: &mut SendStream<Payload>,
    share: &Share,
    wanted: usize,
    cx: &mut Context<'_>,
) -> Poll<Result<usize, h2::Error>> {
    if send.poll_reset(cx)?.is_ready() {
        return Poll::Ready(Err(Reason::CANCEL.into()));
    }
    ready!(share.unread.poll_room(cx));
    send.reserve_capacity(wanted);
    loop {
        let room = send.capacity();
        if room > 0 {
            return Poll::Ready(Ok(room.min(wanted)));
        }
        match ready!(send.poll_capacity(cx)) {
            // This reports a change of the capacity, which may still be zero.
            Some(Ok(_)) => {}
            Some(Err(error)) => return Poll::Ready(Err(error)),
            None => return Poll::Ready(Err(Reason::STREAM_CLOSED.into())),
        }
    }
}

/// Measures how long a stream has waited for its caller.
pub(super) struct Patience {
    /// The time between two checks.
    pause: Duration,
    /// Created when the stream waits for the first time.
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    checks: u32,
    /// How often callers of the connection had made room when the wait began.
    taken: u64,
}

impl Patience {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { pause: timeout / CHECKS, timer: None, is_waiting: false, checks: 0, taken: 0 }
    }

    /// The caller has made room.
    pub(super) fn calm(&mut self, share: &Share) {
        self.is_waiting = false;
        share.unread.note_taken();
    }

    /// Call this while something waits for the caller. It is ready from time to time, with `true`
    /// once the caller has taken too long.
    pub(super) fn poll_check(&mut self, share: &Share, cx: &mut Context<'_>) -> Poll<bool> {
        let next = || Instant::now() + self.pause;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(next())));
        if !self.is_waiting {
            (self.is_waiting, self.checks, self.taken) = (true, 0, share.unread.taken());
            timer.as_mut().reset(next());
        }
        ready!(timer.as_mut().poll(cx));
        timer.as_mut().reset(next());
        self.checks += 1;
        let others_read = share.unread.is_blocked() || share.unread.taken() != self.taken;
        Poll::Ready(self.checks >= if others_read { 4 * CHECKS } else { CHECKS })
    }
}

/// Sends a response on a stream.
pub(super) struct Outlet<'s> {
    pub(super) send: &'s mut SendStream<Payload>,
    pub(super) share: &'s Arc<Share>,
    pub(super) patience: Patience,
    /// True once any byte was sent.
    pub(super) has_begun: bool,
}

impl<'s> Outlet<'s> {
    pub(super) fn new(send: &'s mut SendStream<Payload>, share: &'s Arc<Share>, timeout: Duration) -> Self {
        Self { send, share, patience: Patience::new(timeout), has_begun: false }
    }

    /// Sends `data` as fast as the caller reads. While it does not read, `check` is called
    /// regularly.
    pub(super) async fn all(
        &mut self,
        mut data: Bytes,
        mut check: impl FnMut() -> Result<(), Spent>,
    ) -> Result<(), Unsent> {
        while !data.is_empty() {
            let room = std::future::poll_fn(|cx| self.poll_wait(data.len(), &mut check, cx)).await?;
            let payload = Payload::plain(data.split_to(room), self.share);
            self.send.send_data(payload, false).map_err(|_| Unsent::Gone)?;
            self.has_begun = true;
        }
        Ok(())
    }

    fn poll_wait(
        &mut self,
        wanted: usize,
        check: &mut impl FnMut() -> Result<(), Spent>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, Unsent>> {
        loop {
            if let Poll::Ready(room) = poll_room(self.send, self.share, wanted, cx) {
                self.patience.calm(self.share);
                return Poll::Ready(room.map_err(|_| Unsent::Gone));
            }
            if ready!(self.patience.poll_check(self.share, cx)) {
                return Poll::Ready(Err(Unsent::Unread));
            }
            check().map_err(Unsent::Spent)?;
        }
    }

    /// Sends one gRPC message.
    pub(super) async fn message(&mut self, answer: Answer) -> Result<(), Unsent> {
        match answer {
            Answer::Whole(message) => {
                let _held = self.share.hold(What::Answer, message.len()).map_err(Unsent::Spent)?;
                self.all(Bytes::copy_from_slice(&frame_head(message.len())), || Ok(())).await?;
                self.all(message, || Ok(())).await
            }
            Answer::Long(mut answer) => {
                self.all(Bytes::copy_from_slice(&frame_head(answer.message_len())), || answer.recount()).await?;
                while let Some(piece) = answer.next_piece() {
                    self.all(piece, || answer.recount()).await?;
                }
                Ok(())
            }
        }
    }
}
