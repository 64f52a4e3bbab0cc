//! Runs a connection and everything that uses it in one task.
//!
//! Every subtask that `work` spawns through the executor is polled by the same task as `work`. If
//! one subtask wakes another, that subtask runs in the same poll. With a tokio task for each, a
//! response would pass through the scheduler five times before the next request is sent, and a
//! multi-threaded runtime would wake another thread each time. That cost a single caller a quarter
//! of its CPU time.
//!
//! Long computations need their own task, because subtasks do not run in parallel.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

type Subtask = BoxFuture<'static, ()>;

/// Spawns subtasks into the task that runs [`in_one_task`].
#[derive(Clone, Debug)]
pub(crate) struct Spawner(mpsc::UnboundedSender<Subtask>);

impl hyper::rt::Executor<Subtask> for Spawner {
    fn execute(&self, subtask: Subtask) {
        // Sending fails only after the task has ended, when the subtask is no longer needed.
        let _ = self.0.send(subtask);
    }
}

pub(crate) fn spawner() -> (Spawner, mpsc::UnboundedReceiver<Subtask>) {
    let (spawn, spawned) = mpsc::unbounded_channel();
    (Spawner(spawn), spawned)
}

/// Runs `work` and all subtasks that it spawns to completion.
pub(crate) async fn in_one_task(
    work: impl Future<Output = ()>,
    mut spawned: mpsc::UnboundedReceiver<Subtask>,
) {
    let mut work = pin!(futures_util::future::maybe_done(work));
    let mut subtasks = FuturesUnordered::new();
    tenure_poll_loop::poll_loop(|cx| {
        while let Poll::Ready(Some(())) = subtasks.poll_next_unpin(cx) {}
        let is_done = work.as_mut().poll(cx).is_ready();
        while let Poll::Ready(Some(subtask)) = spawned.poll_recv(cx) {
            subtasks.push(subtask);
            // The new subtask has not been polled yet, so nothing else would wake this task.
            cx.waker().wake_by_ref();
        }
        if is_done && subtasks.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use hyper::rt::Executor as _;

    use super::*;

    #[test]
    fn a_subtask_woken_by_another_runs_in_the_same_poll() {
        let (parts, spawned) = spawner();
        let work = async move {
            let (ask, mut asked) = mpsc::unbounded_channel::<u32>();
            let (sender, mut receiver) = mpsc::unbounded_channel();
            parts.execute(Box::pin(async move {
                while let Some(number) = asked.recv().await {
                    sender.send(number + 1).unwrap();
                }
            }));
            for number in 0..5 {
                ask.send(number).unwrap();
                assert_eq!(receiver.recv().await, Some(number + 1));
            }
        };
        let mut task = pin!(in_one_task(work, spawned));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(task.as_mut().poll(&mut cx).is_ready());
    }

    #[tokio::test]
    async fn subtasks_run_to_completion_after_the_work_ends() {
        let (parts, spawned) = spawner();
        let (done, is_done) = tokio::sync::oneshot::channel();
        let late = parts.clone();
        in_one_task(
            async move {
                parts.execute(Box::pin(async {
                    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                    done.send(()).unwrap();
                }));
            },
            spawned,
        )
        .await;
        is_done.await.unwrap();
        late.execute(Box::pin(async { unreachable!("no task runs it") }));
    }
}
