//! Makes large responses on a separate thread.
//!
//! Writing a response of some megabytes takes tens of milliseconds, and a hundred of them at once
//! would occupy all threads of the server. So they are made one at a time, on a thread of their
//! own, and small responses do not have to wait for them. Only a limited number may wait for their
//! turn, because each keeps its data in memory.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};

use tokio::sync::Semaphore;

/// Smaller responses are made directly.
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

/// Makes a large response when it is its turn. `None` if too many are waiting.
pub(crate) async fn try_offload<T: Send + 'static>(build: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let before = WAITING.fetch_add(1, Ordering::Relaxed);
    let _slot = WaitingSlot;
    if before >= WAITING_MAX {
        return None;
    }
    offload(build).await
}

/// The same for callers that limit the waiting answers themselves. `None` only after a panic.
pub(crate) async fn offload<T: Send + 'static>(build: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    // The semaphore is never closed.
    let permit = OFFLOAD_PERMIT.acquire().await;
    // The thread continues even if its caller goes away, so it owns the turn.
    let build = move || {
        let built = build();
        drop(permit);
        built
    };
    tokio::task::spawn_blocking(build).await.ok()
}

/// Drops a value on a thread of its own: freeing a million records takes as long as finding them.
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
