//! Builds large responses on a separate thread.
//!
//! Encoding a response of some megabytes takes tens of milliseconds, and a hundred of them at once
//! would occupy all threads of the server. So large responses are built one at a time on a blocking
//! thread, and small responses do not wait for them. Only a limited number may be queued, because
//! each keeps its data in memory.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};

use tokio::sync::Semaphore;

/// Responses smaller than this are built on the caller's thread.
pub(crate) const LARGE_BYTES: usize = 256 << 10;
const WAITING_MAX: usize = 64;

static OFFLOAD_PERMIT: Semaphore = Semaphore::const_new(1);
static WAITING: AtomicUsize = AtomicUsize::new(0);

struct WaitingSlot;

impl Drop for WaitingSlot {
    fn drop(&mut self) {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Builds a large response on a blocking thread, one at a time. Returns `None` if too many are
/// queued.
pub(crate) async fn try_offload<T: Send + 'static>(build: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let before = WAITING.fetch_add(1, Ordering::Relaxed);
    let _slot = WaitingSlot;
    if before >= WAITING_MAX {
        return None;
    }
    offload(build).await
}

/// Like `try_offload`, for callers that limit their queued responses themselves. Returns `None`
/// only after a panic.
pub(crate) async fn offload<T: Send + 'static>(build: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    // The semaphore is never closed.
    let permit = OFFLOAD_PERMIT.acquire().await;
    // The blocking task continues even if its caller is cancelled, so it must own the permit.
    let build = move || {
        let built = build();
        drop(permit);
        built
    };
    tokio::task::spawn_blocking(build).await.ok()
}

/// Drops a value on a background thread: freeing a million records takes as long as finding them.
pub(crate) fn drop_in_background(value: impl Send + 'static) {
    type Garbage = Box<dyn Send>;
    static DROPPER: OnceLock<Option<Sender<Garbage>>> = OnceLock::new();
    let dropper = DROPPER.get_or_init(|| {
        let (sender, receiver) = channel::<Garbage>();
        let empty = move || receiver.into_iter().for_each(drop);
        std::thread::Builder::new().name("bin".to_owned()).spawn(empty).ok().map(|_| sender)
    });
    if let Some(dropper) = dropper {
        // If this fails, the value is dropped here.
        let _ = dropper.send(Box::new(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_built_one_at_a_time_and_few_wait() {
        static RUNNING: AtomicUsize = AtomicUsize::new(0);
        let build = || {
            assert_eq!(RUNNING.fetch_add(1, Ordering::SeqCst), 0);
            std::thread::sleep(std::time::Duration::from_millis(1));
            RUNNING.fetch_sub(1, Ordering::SeqCst);
        };
        let all: Vec<_> = (0..2 * WAITING_MAX).map(|_| tokio::spawn(try_offload(build))).collect();
        let mut built = 0;
        for one in all {
            built += usize::from(one.await.unwrap().is_some());
        }
        assert!((WAITING_MAX..2 * WAITING_MAX).contains(&built), "{built}");
        assert_eq!(WAITING.load(Ordering::SeqCst), 0);
    }
}
