//! The outbound frame queue for one peer and one lane (message or bulk traffic).
//!
//! A push never waits, and wakes the writer only if it may be asleep. Frames are sent in order. One
//! limit applies to waiting frames and frames that are being written together; a new frame that
//! does not fit is dropped and counted. A frame may still be lost after the writer has taken it.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::lock;

/// One part in this many of the queue's capacity is reserved for small frames (at most
/// `SMALL_LEN`), such as heartbeats and votes.
const SMALL_RESERVE_DIVISOR: usize = 8;
const SMALL_LEN: usize = 512;
/// The memory overhead of a queued frame, besides its bytes.
const FRAME_OVERHEAD: usize = 64;

pub(super) struct FrameQueue {
    inner: Mutex<FrameQueueState>,
    wake: Notify,
    bytes_max: usize,
    pub(super) dropped_full: AtomicU64,
    /// The number of frames dropped while there was no connection.
    pub(super) dropped_down: AtomicU64,
}

#[derive(Default)]
struct FrameQueueState {
    frames: Vec<Vec<u8>>,
    /// The size of `frames`, and of the frames that the writer has taken and not yet written.
    bytes: usize,
    is_open: bool,
}

impl FrameQueue {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            inner: Mutex::default(),
            wake: Notify::new(),
            bytes_max,
            dropped_full: AtomicU64::new(0),
            dropped_down: AtomicU64::new(0),
        }
    }

    /// Returns false if the frame was dropped.
    pub(super) fn push(&self, frame: Vec<u8>) -> bool {
        let mut inner = lock(&self.inner);
        if !inner.is_open {
            self.dropped_down.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        let max = match frame.len() {
            ..=SMALL_LEN => self.bytes_max,
            _ => self.bytes_max - self.bytes_max / SMALL_RESERVE_DIVISOR,
        };
        let size = size(&frame);
        // A frame that is larger than the queue is accepted if nothing else waits.
        if inner.bytes > 0 && inner.bytes + size > max {
            self.dropped_full.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        inner.bytes += size;
        inner.frames.push(frame);
        let was_empty = inner.frames.len() == 1;
        drop(inner);
        if was_empty {
            self.wake.notify_one();
        }
        true
    }

    /// Waits until a frame is queued.
    pub(super) async fn ready(&self) {
        while lock(&self.inner).frames.is_empty() {
            self.wake.notified().await;
        }
    }

    /// Takes all queued frames. They count against the limit until `written` is called.
    pub(super) fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut lock(&self.inner).frames)
    }

    pub(super) fn written(&self, frames: &[Vec<u8>]) {
        let size: usize = frames.iter().map(|frame| size(frame)).sum();
        let mut inner = lock(&self.inner);
        inner.bytes = inner.bytes.saturating_sub(size);
    }

    pub(super) fn open(&self) {
        lock(&self.inner).is_open = true;
    }

    /// Drops the waiting frames: after a reconnect they would be too old to be useful.
    pub(super) fn close(&self) {
        let waited = std::mem::take(&mut *lock(&self.inner)).frames;
        self.dropped_down.fetch_add(waited.len() as u64, Ordering::Relaxed);
    }

    /// The size of the frames that wait or are being written.
    pub(super) fn bytes(&self) -> usize {
        lock(&self.inner).bytes
    }
}

fn size(frame: &[u8]) -> usize {
    frame.len() + FRAME_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_the_newest_and_reserves_capacity_for_small_frames() {
        let queue = FrameQueue::new(8 * 1064);
        assert!(!queue.push(vec![1]), "not connected yet");
        queue.open();
        let taken = (0..10u8).filter(|n| queue.push(vec![*n; 1000])).count();
        assert_eq!((taken, queue.dropped_full.load(Ordering::Relaxed)), (7, 3));
        assert!(queue.push(vec![100; 100]), "a heartbeat still goes");
        let frames = queue.take();
        assert_eq!(
            frames.iter().map(|frame| frame[0]).collect::<Vec<_>>(),
            [0, 1, 2, 3, 4, 5, 6, 100]
        );
        assert!(!queue.push(vec![8; 1000]), "what is being written counts until it is written");
        queue.written(&frames);
        assert_eq!(queue.bytes(), 0);
        assert!(queue.push(vec![9; 100_000]), "larger than the queue, but alone");
        queue.close();
        assert_eq!((queue.bytes(), queue.dropped_down.load(Ordering::Relaxed)), (0, 2));
    }
}
