//! Polls the parts of one task in a loop until none of them can make progress.
//!
//! An `h2` connection wakes its task for every frame that is queued. Going through the scheduler
//! each time would cost as much as the frame itself, and might wake another thread. So a wake-up
//! that arrives while the task is being polled starts another iteration of the loop instead. The
//! number of iterations is limited, so that other tasks on the thread are not starved. The order of
//! the parts is not defined.

#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// The maximum number of iterations before the loop yields to the scheduler.
const ITERATIONS_MAX: usize = 16;

/// Calls `poll` until it returns `Ready`. If the task is woken while `poll` runs, `poll` is called
/// again immediately, without going through the scheduler.
///
/// ```
/// use std::task::Poll;
///
/// # futures_util::future::FutureExt::now_or_never(async {
/// let mut left = 3;
/// let countdown = tenure_poll_loop::poll_loop(|cx| {
///     left -= 1;
///     // Wake this task, as a channel would after receiving a message for it.
///     cx.waker().wake_by_ref();
///     if left == 0 { Poll::Ready(()) } else { Poll::Pending }
/// });
/// countdown.await;
/// # });
/// ```
pub fn poll_loop<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> impl Future<Output = T> {
    let loop_waker = Arc::new(LoopWaker::default());
    let waker = Waker::from(loop_waker.clone());
    poll_fn(move |cx| {
        loop_waker.task.register(cx.waker());
        let mut inner = Context::from_waker(&waker);
        for _ in 0..ITERATIONS_MAX {
            loop_waker.enter();
            if let Poll::Ready(out) = poll(&mut inner) {
                return Poll::Ready(out);
            }
            if loop_waker.leave() {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

#[derive(Default)]
struct LoopWaker {
    state: AtomicU8,
    task: AtomicWaker,
}

const OUTSIDE: u8 = 0;
const INSIDE: u8 = 1;
const INSIDE_WOKEN: u8 = 2;

impl LoopWaker {
    fn enter(&self) {
        self.state.store(INSIDE, Ordering::SeqCst);
    }

    /// Ends an iteration. Returns `false` if a wake-up arrived since `enter`, so the loop must run
    /// again.
    fn leave(&self) -> bool {
        self.state.compare_exchange(INSIDE, OUTSIDE, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }
}

impl Wake for LoopWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let inside =
            self.state.compare_exchange(INSIDE, INSIDE_WOKEN, Ordering::SeqCst, Ordering::SeqCst);
        if inside == Err(OUTSIDE) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn wake_ups_during_a_poll_bypass_the_scheduler() {
        let outside = Arc::new(Count::default());
        let waker = Waker::from(outside.clone());
        let mut cx = Context::from_waker(&waker);
        let (mut called, mut kept) = (0, None);
        let mut task = pin!(poll_loop(|cx| {
            called += 1;
            if called < 5 {
                cx.waker().wake_by_ref();
            }
            kept.get_or_insert_with(|| cx.waker().clone());
            if called == 6 { Poll::Ready((called, kept.take())) } else { Poll::Pending }
        }));
        assert!(task.as_mut().poll(&mut cx).is_pending());
        assert_eq!(outside.0.load(Ordering::SeqCst), 0);
        let Poll::Ready((called, Some(inner))) = task.as_mut().poll(&mut cx) else {
            panic!("the sixth round is the last")
        };
        assert_eq!(called, 6);
        drop(inner);
    }

    #[test]
    fn a_wake_up_between_polls_reaches_the_task() {
        let outside = Arc::new(Count::default());
        let waker = Waker::from(outside.clone());
        let (give, take) = std::sync::mpsc::channel();
        let mut task = pin!(poll_loop(|cx| {
            let _ = give.send(cx.waker().clone());
            Poll::<()>::Pending
        }));
        assert!(task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        take.recv().unwrap().wake();
        assert_eq!(outside.0.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn a_busy_loop_yields_to_other_tasks() {
        let outside = Arc::new(Count::default());
        let waker = Waker::from(outside.clone());
        let called = AtomicUsize::new(0);
        let mut task = pin!(poll_loop(|cx| {
            called.fetch_add(1, Ordering::SeqCst);
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        assert!(task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(
            (called.load(Ordering::SeqCst), outside.0.load(Ordering::SeqCst)),
            (ITERATIONS_MAX, 1)
        );
    }
}
