//! Queues the messages of a response, within the memory budget.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::status::{Code, Status};
use super::{frame, frame_message};
use crate::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use crate::lock;

/// The caller has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the caller has disconnected")]
pub struct Closed;

/// The client has disconnected and never receives this status, but the metrics count it.
impl From<Closed> for Status {
    fn from(_: Closed) -> Self {
        Self::new(Code::Cancelled, "context canceled")
    }
}

/// A stream's queue may hold this many bytes before it is charged to the memory budget.
const OUTGOING_UNCOUNTED_BYTES: usize = 8 << 10;
/// How long a sender waits before it retries a failed memory reservation.
const RESERVE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A buffer of small messages is sent when it reaches this size.
const BATCH_BYTES: usize = 64 << 10;

/// The messages to the caller: a queue with a byte limit, which the HTTP server drains as the
/// caller reads. Clones share the queue.
#[derive(Clone)]
pub struct Outgoing {
    shared: Arc<OutgoingShared>,
}

struct OutgoingShared {
    bytes_max: usize,
    /// The connection's memory budget.
    budget: Arc<ConnectionBudget>,
    state: Mutex<OutgoingState>,
}

#[derive(Default)]
struct OutgoingState {
    /// Buffers of framed messages; one buffer may hold several messages.
    queue: VecDeque<Bytes>,
    bytes: usize,
    /// The memory permit for the queue, once it exceeds `OUTGOING_UNCOUNTED_BYTES`.
    permit: Option<MemoryPermit>,
    /// Whether a sender is waiting because the memory budget was exhausted.
    is_waiting_for_memory: bool,
    is_resumable: bool,
    closed: bool,
    /// Wakes the HTTP server when there is data to send.
    reader: Option<Waker>,
    /// The senders that wait for queue capacity or for the end of the stream, each with its id.
    waiting: Vec<(u64, Waker)>,
    next_waiter: u64,
}

impl OutgoingShared {
    fn lock(&self) -> MutexGuard<'_, OutgoingState> {
        // No other code runs under the lock, so the state is consistent even after a panic.
        lock(&self.state)
    }

    /// Whether senders have to wait.
    fn is_full(&self, state: &mut OutgoingState) -> bool {
        if state.bytes < OUTGOING_UNCOUNTED_BYTES || state.bytes >= self.bytes_max {
            return state.bytes >= self.bytes_max;
        }
        if state.permit.as_ref().is_some_and(|permit| state.bytes < permit.bytes()) {
            return false;
        }
        let more = (state.bytes * 4).min(self.bytes_max);
        let has_memory = match &mut state.permit {
            _ if self.budget.is_scarce() => false,
            Some(permit) => permit.resize(more).is_ok(),
            None => {
                state.permit = self.budget.reserve(MemoryUse::Response, more).ok();
                state.permit.is_some()
            }
        };
        state.is_waiting_for_memory |= !has_memory;
        !has_memory
    }

    fn on_dequeued(&self, state: &mut OutgoingState, len: usize) {
        let was_full = state.bytes >= self.bytes_max;
        state.bytes -= len;
        if state.bytes == 0 {
            state.permit = None;
        }
        if (was_full && state.bytes < self.bytes_max)
            || (state.is_waiting_for_memory && state.bytes < OUTGOING_UNCOUNTED_BYTES)
        {
            state.is_waiting_for_memory = false;
            state.wake_waiting();
        }
    }
}

impl OutgoingState {
    fn wake_waiting(&mut self) {
        for (_, waker) in self.waiting.drain(..) {
            waker.wake();
        }
    }
}

/// The receiving end of an [`Outgoing`], owned by the HTTP server. Dropping it closes the queue.
pub struct OutgoingReader {
    shared: Arc<OutgoingShared>,
}

impl Outgoing {
    /// A queue that accepts messages while it holds less than `bytes_max`.
    pub fn new(bytes_max: usize, budget: Arc<ConnectionBudget>) -> (Self, OutgoingReader) {
        let shared = Arc::new(OutgoingShared { bytes_max, budget, state: Mutex::default() });
        (Self { shared: shared.clone() }, OutgoingReader { shared })
    }

    /// Sends one message; waits while the queue is full. A large message is charged to the memory
    /// budget until it has been written, and fails if it does not fit.
    pub async fn send(&self, message: Bytes) -> Result<(), Status> {
        let reserve = || self.shared.budget.reserve(MemoryUse::Response, message.len());
        let memory = (message.len() > SMALL).then(reserve).transpose()?;
        let mut framed = BytesMut::new();
        frame(&message, &mut framed);
        drop(message);
        Ok(self.send_framed(attach_permit(framed.freeze(), memory)).await?)
    }

    /// Sends a buffer of length-prefixed messages (see [`frame`]). Waits while the queue is full.
    pub async fn send_framed(&self, frames: Bytes) -> Result<(), Closed> {
        let mut waiter = OutgoingWaiter { shared: &self.shared, number: None };
        std::future::poll_fn(|cx| {
            let mut state = self.shared.lock();
            if state.closed {
                return Poll::Ready(Err(Closed));
            }
            if !self.shared.is_full(&mut state) {
                return Poll::Ready(Ok(()));
            }
            waiter.register(&mut state, cx);
            Poll::Pending
        })
        .await?;
        drop(waiter);
        self.push(frames)
    }

    /// Like [`Self::send_framed`], but returns false instead of waiting.
    pub fn try_send_framed(&self, frames: &Bytes) -> Result<bool, Closed> {
        if self.shared.is_full(&mut self.shared.lock()) {
            return Ok(false);
        }
        self.push(frames.clone()).map(|()| true)
    }

    /// Marks this as a watch stream. A stalled watch holds only a position in the history, so the
    /// HTTP server may keep it open longer than other stalled streams.
    pub fn mark_resumable(&self) {
        self.shared.lock().is_resumable = true;
    }

    /// The connection's memory budget.
    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.shared.budget
    }

    /// Waits until memory for a message of about `bytes` can be reserved. Call this before building
    /// the message. Returns `None` for small messages, which are not charged.
    pub async fn reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        reserve(&self.shared.budget, bytes).await
    }

    /// Sends a message, and holds the `memory` permit until its bytes have been written.
    pub async fn send_message<M: prost::Message>(
        &self,
        message: M,
        memory: Option<MemoryPermit>,
    ) -> Result<(), Closed> {
        let mut frames = BytesMut::new();
        frame_message(&message, &mut frames);
        drop(message);
        self.send_framed(attach_permit(frames.freeze(), memory)).await
    }

    /// Sends one chunk of a very long response. The chunk is charged to the memory budget until it
    /// has been written.
    pub async fn send_chunk(&self, frames: Bytes) -> Result<(), Status> {
        let frames = match self.reserve(frames.len()).await {
            None => frames,
            Some(permit) => Bytes::from_owner(BudgetedBytes { bytes: frames, _permit: permit }),
        };
        self.send_framed(frames).await.map_err(Status::from)
    }

    pub(super) fn push(&self, frames: Bytes) -> Result<(), Closed> {
        let reader = {
            let mut state = self.shared.lock();
            if state.closed {
                return Err(Closed);
            }
            state.bytes += frames.len();
            state.queue.push_back(frames);
            state.reader.take()
        };
        if let Some(reader) = reader {
            reader.wake();
        }
        Ok(())
    }

    /// Returns when the caller has disconnected.
    pub async fn closed(&self) {
        let mut waiter = OutgoingWaiter { shared: &self.shared, number: None };
        std::future::poll_fn(|cx| {
            let mut state = self.shared.lock();
            if state.closed {
                return Poll::Ready(());
            }
            waiter.register(&mut state, cx);
            Poll::Pending
        })
        .await;
    }
}

/// Sends messages to a caller, and puts several small ones into one buffer.
pub struct MessageBatcher<'a> {
    pub outgoing: &'a Outgoing,
    pub(super) buffer: BytesMut,
}

impl<'a> MessageBatcher<'a> {
    pub fn new(outgoing: &'a Outgoing) -> Self {
        Self { outgoing, buffer: BytesMut::new() }
    }

    /// Reserves memory for a message built from `bytes` of the state, and for its encoding. Pass
    /// the permit to [`Self::put`].
    pub async fn reserve(&mut self, bytes: usize) -> Result<Option<MemoryPermit>, Closed> {
        if bytes >= SMALL {
            // Flush first, so that buffered messages are not delayed while we wait for memory.
            self.flush().await?;
        }
        Ok(self.outgoing.reserve(2 * bytes).await)
    }

    /// Adds a message, and holds the `memory` permit until its bytes have been written.
    pub async fn put<M: prost::Message>(
        &mut self,
        message: M,
        memory: Option<MemoryPermit>,
    ) -> Result<(), Closed> {
        if memory.is_some() {
            self.flush().await?;
            return self.outgoing.send_message(message, memory).await;
        }
        frame_message(&message, &mut self.buffer);
        if self.buffer.len() >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    pub async fn flush(&mut self) -> Result<(), Closed> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.outgoing.send_framed(self.buffer.split().freeze()).await
    }
}

/// Waits until `bytes` can be reserved. Returns `None` for small amounts, which are not charged.
pub async fn reserve(budget: &Arc<ConnectionBudget>, bytes: usize) -> Option<MemoryPermit> {
    loop {
        match try_reserve(budget, bytes) {
            Ok(memory) => return memory,
            Err(_) => tokio::time::sleep(RESERVE_RETRY_INTERVAL).await,
        }
    }
}

fn try_reserve(
    budget: &Arc<ConnectionBudget>,
    bytes: usize,
) -> Result<Option<MemoryPermit>, BudgetExceeded> {
    if bytes < SMALL { Ok(None) } else { budget.reserve(MemoryUse::Watch, bytes).map(Some) }
}

/// Attaches the `memory` permit to `bytes`, so that both are released together.
pub fn attach_permit(bytes: Bytes, memory: Option<MemoryPermit>) -> Bytes {
    let Some(mut permit) = memory else { return bytes };
    // Resizing usually shrinks the permit. If the permit has to grow, the difference is small, so a
    // failure is ignored.
    let _ = permit.resize(bytes.len());
    Bytes::from_owner(BudgetedBytes { bytes, _permit: permit })
}

/// A buffer together with the memory permit that covers it.
struct BudgetedBytes {
    bytes: Bytes,
    _permit: MemoryPermit,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// An entry in `OutgoingState::waiting` that is removed when its future ends or is dropped.
struct OutgoingWaiter<'a> {
    shared: &'a OutgoingShared,
    number: Option<u64>,
}

impl OutgoingWaiter<'_> {
    fn register(&mut self, state: &mut OutgoingState, cx: &Context<'_>) {
        let number = *self.number.get_or_insert_with(|| {
            state.next_waiter += 1;
            state.next_waiter
        });
        match state.waiting.iter_mut().find(|(known, _)| *known == number) {
            Some((_, waker)) => waker.clone_from(cx.waker()),
            None => state.waiting.push((number, cx.waker().clone())),
        }
    }
}

impl Drop for OutgoingWaiter<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.shared.lock().waiting.retain(|(known, _)| *known != number);
        }
    }
}

impl OutgoingReader {
    /// The next buffer of framed messages. The queue has no end marker: a call ends when its future
    /// completes.
    pub fn poll_take(&mut self, cx: &Context<'_>) -> Poll<Bytes> {
        let mut state = self.shared.lock();
        match state.queue.pop_front() {
            Some(frames) => {
                self.shared.on_dequeued(&mut state, frames.len());
                Poll::Ready(frames)
            }
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.shared.budget
    }

    pub fn is_resumable(&self) -> bool {
        self.shared.lock().is_resumable
    }

    /// The next buffer, if one is ready and at most `len_max` bytes long. Used to coalesce small
    /// buffers.
    pub fn try_take_below(&mut self, len_max: usize) -> Option<Bytes> {
        let mut state = self.shared.lock();
        let frames = state.queue.pop_front_if(|frames| frames.len() <= len_max)?;
        self.shared.on_dequeued(&mut state, frames.len());
        Some(frames)
    }
}

impl Drop for OutgoingReader {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        state.queue.clear();
        state.bytes = 0;
        state.permit = None;
        state.wake_waiting();
    }
}
