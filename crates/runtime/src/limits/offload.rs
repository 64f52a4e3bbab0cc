//! Keeps large requests and responses from blocking the network threads.
//!
//! Encoding a response of some megabytes takes tens of milliseconds, and a hundred of them at once
//! would occupy all threads of the server. So large responses are built one at a time on a blocking
//! thread, and small responses do not wait for them. Only a limited number may be queued, because
//! each keeps its data in memory.
//!
//! A network thread that decodes megabytes serves nothing else meanwhile, so another thread takes
//! over its connections. Large requests are decoded one at a time, which leaves most processors to
//! other work. Stream messages are the exception: they do not wait for the permit.

use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Responses smaller than this are built on the caller's thread.
pub const LARGE_BYTES: usize = 256 << 10;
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
pub async fn try_offload<T: Send + 'static>(
    build: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let before = WAITING.fetch_add(1, Ordering::Relaxed);
    let _slot = WaitingSlot;
    if before >= WAITING_MAX {
        return None;
    }
    offload(build).await
}

/// Like `try_offload`, for callers that limit their queued responses themselves. Returns `None`
/// only after a panic.
pub async fn offload<T: Send + 'static>(build: impl FnOnce() -> T + Send + 'static) -> Option<T> {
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
pub fn drop_in_background(value: impl Send + 'static) {
    type Garbage = Box<dyn Send>;
    static DROPPER: OnceLock<Option<Sender<Garbage>>> = OnceLock::new();
    let dropper = DROPPER.get_or_init(|| {
        let (sender, receiver) = channel::<Garbage>();
        let empty = move || receiver.into_iter().for_each(drop);
        std::thread::Builder::new().name("bin".to_owned()).spawn(empty).ok().map(|_| sender)
    });
    if let Some(dropper) = dropper {
        // If the send fails, the value is dropped on this thread instead.
        let _ = dropper.send(Box::new(value));
    }
}

/// Decoding a message larger than this takes longer than moving work to another thread.
pub const LARGE_REQUEST_BYTES: usize = 128 << 10;

static DECODE_PERMIT: Semaphore = Semaphore::const_new(1);

/// Runs `work` on this thread, while another thread takes over this thread's other tasks.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Like `run_blocking`, but only one caller runs at a time.
pub async fn run_blocking_exclusive<T>(work: impl FnOnce() -> T) -> T {
    // The semaphore is never closed.
    let _permit = DECODE_PERMIT.acquire().await;
    run_blocking(work)
}

/// Runs a call whose request message is `bytes` long. A call decodes its message during its first
/// poll, so only that poll needs the decode permit.
pub async fn run_call<F: Future + ?Sized>(mut call: Pin<Box<F>>, bytes: usize) -> F::Output {
    if bytes > LARGE_REQUEST_BYTES {
        let permit = DECODE_PERMIT.acquire().await;
        let first_poll =
            std::future::poll_fn(|cx| Poll::Ready(run_blocking(|| call.as_mut().poll(cx)))).await;
        drop(permit);
        if let Poll::Ready(output) = first_poll {
            return output;
        }
    }
    call.await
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
