//! Decodes large requests without blocking the network.
//!
//! A network thread that decodes megabytes serves nothing else meanwhile, so another thread takes
//! over its connections. Large requests are decoded one at a time, which leaves most processors to
//! other work. Stream messages are the exception: they do not wait for the permit.

use std::pin::Pin;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Decoding a message larger than this takes longer than moving work to another thread.
pub(crate) const LARGE: usize = 128 << 10;

static DECODE_PERMIT: Semaphore = Semaphore::const_new(1);

/// Runs `work` on this thread, while another thread takes over this thread's other tasks.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Like `run_blocking`, but only one caller runs at a time.
pub(crate) async fn run_blocking_exclusive<T>(work: impl FnOnce() -> T) -> T {
    // The semaphore is never closed.
    let _permit = DECODE_PERMIT.acquire().await;
    run_blocking(work)
}

/// Runs a call whose request message is `bytes` long. A call decodes its message during its first
/// poll, so only that poll needs the decode permit.
pub(crate) async fn run<F: Future + ?Sized>(mut call: Pin<Box<F>>, bytes: usize) -> F::Output {
    if bytes > LARGE {
        let permit = DECODE_PERMIT.acquire().await;
        let first_poll = std::future::poll_fn(|cx| Poll::Ready(run_blocking(|| call.as_mut().poll(cx)))).await;
        drop(permit);
        if let Poll::Ready(output) = first_poll {
            return output;
        }
    }
    call.await
}
