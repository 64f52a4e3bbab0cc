//! Tracks each connection's send backlog: the responses that its callers have not read yet.
//!
//! `h2` buffers at most about `BUFFERED_MAX` bytes of a connection's responses that the socket
//! has not accepted; further data waits in its call. The record lists behind large responses may
//! use `LARGE_RESPONSES_BYTES` for each connection. A further range waits for a permit without
//! its list, and is then read again. A small response costs two additions here, no lock and no
//! allocation.
//!
//! A single task buffers and writes all responses of a connection.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use crate::lock;

/// The maximum number of bytes that `h2` may buffer for one connection.
const BUFFERED_MAX: usize = 2 << 20;
/// Up to this many buffered bytes are not charged to the memory budget.
const BUFFERED_UNCHARGED: usize = 128 << 10;
/// The measured memory overhead in `h2` of a stream with a pending response.
const STREAM_BYTES: usize = 2 << 10;

/// The maximum number of stored wakers for streams that wait for send capacity. It is several times
/// the number of streams, to allow for duplicates.
const WAITING_MAX: usize = 1 << 16;

/// The memory limit for the record lists of all large responses on one connection.
const LARGE_RESPONSES_BYTES: usize = 32 << 20;
/// The number of bytes that one semaphore permit represents.
const PERMIT_UNIT: usize = 4 << 10;
/// The delay before retrying a large response for which the memory budget had no capacity.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A large response that gets no permit within this time is refused.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The unread responses of one connection.
#[derive(Debug)]
pub struct SendBacklog {
    /// The bytes that `h2` has buffered and the socket has not accepted yet.
    buffered: AtomicUsize,
    /// Whether the buffered bytes are charged to the memory budget.
    is_charged: AtomicBool,
    /// Whether the buffer was empty at some moment since the last check.
    was_drained: AtomicBool,
    /// Whether anything was sent since the last check.
    made_progress: AtomicBool,
    /// Whether the socket is currently not accepting writes.
    is_blocked: AtomicBool,
    /// Counts the response chunks for which callers have granted flow control capacity.
    chunks_accepted: AtomicU64,
    waiting: Mutex<Vec<std::task::Waker>>,
    is_awaited: AtomicBool,
    permits: Semaphore,
}

impl Default for SendBacklog {
    fn default() -> Self {
        Self {
            buffered: AtomicUsize::new(0),
            is_charged: AtomicBool::new(false),
            was_drained: AtomicBool::new(false),
            made_progress: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            chunks_accepted: AtomicU64::new(0),
            waiting: Mutex::default(),
            is_awaited: AtomicBool::new(false),
            permits: Semaphore::new(LARGE_RESPONSES_BYTES / PERMIT_UNIT),
        }
    }
}

impl SendBacklog {
    pub fn set_blocked(&self, is_blocked: bool) {
        if self.is_blocked.load(Ordering::Relaxed) != is_blocked {
            self.is_blocked.store(is_blocked, Ordering::Relaxed);
        }
    }

    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// True if `h2` has buffered responses that it has not sent yet.
    pub fn has_buffered(&self) -> bool {
        self.buffered.load(Ordering::Relaxed) > 0
    }

    /// True if the buffer was empty at some moment since the last call.
    pub fn was_drained(&self) -> bool {
        self.was_drained.swap(false, Ordering::Relaxed)
    }

    /// True if anything was sent since the last call.
    pub fn made_progress(&self) -> bool {
        self.made_progress.swap(false, Ordering::Relaxed)
    }

    /// Increases with each response chunk for which a caller has granted flow control capacity.
    pub fn chunks_accepted(&self) -> u64 {
        self.chunks_accepted.load(Ordering::Relaxed)
    }

    pub fn record_chunk_accepted(&self) {
        self.chunks_accepted.fetch_add(1, Ordering::Relaxed);
    }

    /// Ready when `h2` may buffer the next chunk of a large response.
    pub fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        if self.buffered.load(Ordering::Relaxed) < BUFFERED_MAX {
            return Poll::Ready(());
        }
        let mut waiting = lock(&self.waiting);
        // A stream that was woken for another reason adds a duplicate waker. If there are too many
        // wakers, all streams are woken and register again.
        let before =
            if waiting.len() < WAITING_MAX { Vec::new() } else { std::mem::take(&mut *waiting) };
        waiting.push(cx.waker().clone());
        drop(waiting);
        self.is_awaited.store(true, Ordering::Relaxed);
        before.into_iter().for_each(std::task::Waker::wake);
        Poll::Pending
    }

    fn wake_all(&self) {
        self.is_awaited.store(false, Ordering::Relaxed);
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        waiting.into_iter().for_each(std::task::Waker::wake);
    }
}

/// Counts bytes as buffered in `h2` until it is dropped.
#[derive(Debug)]
pub struct BufferedBytes {
    budget: Arc<ConnectionBudget>,
    bytes: usize,
}

impl BufferedBytes {
    pub fn new(budget: Arc<ConnectionBudget>, len: usize) -> Self {
        let bytes = len + STREAM_BYTES;
        budget.send_backlog.buffered.fetch_add(bytes, Ordering::Relaxed);
        Self { budget, bytes }
    }
}

impl Drop for BufferedBytes {
    fn drop(&mut self) {
        let backlog = &self.budget.send_backlog;
        let left = backlog.buffered.fetch_sub(self.bytes, Ordering::Relaxed) - self.bytes;
        backlog.made_progress.store(true, Ordering::Relaxed);
        if left == 0 {
            backlog.was_drained.store(true, Ordering::Relaxed);
            if backlog.is_charged.load(Ordering::Relaxed)
                && backlog.is_charged.swap(false, Ordering::Relaxed)
            {
                self.budget.release(MemoryUse::Response, BUFFERED_MAX);
            }
        }
        if left < BUFFERED_MAX / 2 && backlog.is_awaited.load(Ordering::Relaxed) {
            backlog.wake_all();
        }
    }
}

impl ConnectionBudget {
    /// True if `h2` may buffer a whole response, without waiting for flow control capacity.
    pub fn can_buffer_whole(&self, len: usize) -> bool {
        let buffered = self.send_backlog.buffered.load(Ordering::Relaxed) + len + STREAM_BYTES;
        len <= SMALL
            && (buffered <= BUFFERED_UNCHARGED
                || (buffered <= BUFFERED_MAX && self.try_charge_buffer()))
    }

    fn try_charge_buffer(&self) -> bool {
        if self.send_backlog.is_charged.load(Ordering::Relaxed) {
            return true;
        }
        let is_charged = self.charge(MemoryUse::Response, BUFFERED_MAX).is_ok();
        self.send_backlog.is_charged.store(is_charged, Ordering::Relaxed);
        is_charged
    }

    /// Acquires the permit for a large response that holds `bytes` of memory, if that is possible
    /// without waiting.
    pub fn try_acquire_response_permit(self: &Arc<Self>, bytes: usize) -> Option<ResponsePermit> {
        if !self.has_capacity(bytes) {
            return None;
        }
        let units = units(bytes);
        self.send_backlog.permits.try_acquire_many(units).ok()?.forget();
        // Dropping `units` returns the semaphore permits.
        let units = PermitUnits { budget: self.clone(), units };
        Some(ResponsePermit {
            memory: self.reserve(MemoryUse::Response, bytes).ok()?,
            _units: units,
        })
    }

    /// Waits for the permit for a large response, and for its memory. The responses of one
    /// connection get their permits in order.
    pub async fn acquire_response_permit(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<ResponsePermit, ResponsePermitError> {
        let units = units(bytes);
        let acquire = async {
            // The semaphore is never closed.
            if let Ok(permit) = self.send_backlog.permits.acquire_many(units).await {
                permit.forget();
            }
            let units = PermitUnits { budget: self.clone(), units };
            while !self.has_capacity(bytes) {
                tokio::time::sleep(MEMORY_RETRY_INTERVAL).await;
            }
            Ok(ResponsePermit { memory: self.reserve(MemoryUse::Response, bytes)?, _units: units })
        };
        tokio::time::timeout(PERMIT_TIMEOUT, acquire)
            .await
            .unwrap_or(Err(ResponsePermitError::Timeout))
    }
}

/// The number of semaphore permits for a response. It is capped, so that a single response may
/// exceed the limit.
fn units(bytes: usize) -> u32 {
    (bytes.min(LARGE_RESPONSES_BYTES).div_ceil(PERMIT_UNIT)) as u32
}

/// A large response was rejected because too many others are still unread.
#[derive(Debug, thiserror::Error)]
pub enum ResponsePermitError {
    #[error(
        "too many long responses were not read, on this connection or by others: read them, or try \
         again"
    )]
    Timeout,
    #[error(transparent)]
    Memory(#[from] BudgetExceeded),
}

/// Permits a large response's record list to stay in memory until the client has read the response.
#[derive(Debug)]
pub struct ResponsePermit {
    pub memory: MemoryPermit,
    _units: PermitUnits,
}

#[derive(Debug)]
struct PermitUnits {
    budget: Arc<ConnectionBudget>,
    units: u32,
}

impl Drop for PermitUnits {
    fn drop(&mut self) {
        self.budget.send_backlog.permits.add_permits(self.units as usize);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::limits::memory_budget::MemoryBudget;

    #[test]
    fn small_responses_are_buffered_up_to_the_limit() {
        let account = MemoryBudget::new(64 << 20);
        let budget = account.connection_budget();
        let mut buffered = Vec::new();
        while budget.can_buffer_whole(1_000) {
            buffered.push(BufferedBytes::new(budget.clone(), 1_000));
        }
        assert!(
            (BUFFERED_MAX / 2..=BUFFERED_MAX).contains(&(buffered.len() * (1_000 + STREAM_BYTES))),
            "{}",
            buffered.len()
        );
        assert_eq!(account.used(), BUFFERED_MAX);
        let big = BufferedBytes::new(budget.clone(), BUFFERED_MAX);
        let cx = Context::from_waker(Waker::noop());
        assert!(
            budget.send_backlog.poll_capacity(&cx).is_pending()
                && !budget.send_backlog.was_drained()
        );
        drop((big, buffered));
        assert!(budget.send_backlog.poll_capacity(&cx).is_ready());
        assert!(budget.send_backlog.was_drained() && !budget.send_backlog.has_buffered());
        assert_eq!(account.used(), 0);
        assert!(!budget.can_buffer_whole(SMALL + 1));
    }

    #[tokio::test]
    async fn large_responses_wait_for_a_permit() {
        let budget = MemoryBudget::new(usize::MAX).connection_budget();
        let first = budget
            .try_acquire_response_permit(LARGE_RESPONSES_BYTES * 2)
            .expect("a single response gets a permit, however large");
        assert!(budget.try_acquire_response_permit(1).is_none());
        let other = budget.clone();
        let waits = tokio::spawn(async move { other.acquire_response_permit(1).await.is_ok() });
        drop(first);
        assert!(waits.await.unwrap());
        assert!(budget.try_acquire_response_permit(LARGE_RESPONSES_BYTES).is_some());
    }
}
