//! Decodes large requests without blocking the network.
//!
//! A network thread that decodes megabytes serves nothing else meanwhile. So another thread takes
//! over its connections. Large requests are decoded one at a time, which leaves most processors to
//! other work. Only the messages of streams do not wait for a turn.

use std::pin::Pin;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Decoding a larger message takes longer than changing threads.
pub(crate) const LARGE: usize = 128 << 10;

static DECODE_PERMIT: Semaphore = Semaphore::const_new(1);

/// Runs `work` while another thread takes over what this one serves.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The same, but only one at a time.
pub(crate) async fn run_blocking_exclusive<T>(work: impl FnOnce() -> T) -> T {
    // The semaphore is never closed.
    let _permit = DECODE_PERMIT.acquire().await;
    run_blocking(work)
}

/// Runs a call whose message has this many bytes. It decodes the message before it waits for the
/// first time, so only this part needs a turn.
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
