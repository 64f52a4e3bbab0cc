//! Decides which thread runs the event loop: the loop's own thread, or the thread of a single
//! caller.
//!
//! While requests arrive one at a time, the thread that submits a request runs the iteration itself
//! ("inline"). Passing the request to another thread and the reply back would wake two sleeping
//! processors, which takes longer than the rest of a small request. But while a caller's thread
//! runs the loop, it serves no other caller. So only a limited number of iterations run inline, and
//! none after an iteration that was slow or had several requests.
//!
//! Before an iteration starts, a thread queues all requests that have arrived. So they share a
//! sync, and their replies are sent back to back, which wakes the clients less often. The requests
//! of one task, such as a batch, count as one.
//!
//! Only one thread runs the loop at a time. A queued event is seen by an iteration that starts
//! later. When the queue is full, sending fails; the queue never grows beyond its limit. An
//! iteration that returns [`NextIteration::End`] is the last one.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::thread::Thread;
use std::time::{Duration, Instant};

use crate::lock;

/// The maximum number of events handled in one iteration.
const EVENTS_PER_ITERATION: usize = 4_096;
/// After this many consecutive single-request iterations, iterations may run inline (on the
/// caller's thread).
const INLINE_AFTER: u32 = 8;
/// How many iterations may run inline before the loop's own thread runs one again. A thread that
/// runs an iteration reads no other requests, so only the loop's own thread can detect that several
/// callers are active.
const INLINE_MAX: u32 = 64;
/// An iteration that takes longer, usually because of a slow disk, stops inline execution: other
/// callers need the thread.
const SLOW_ITERATION: Duration = Duration::from_millis(20);

/// An event loop that the executor runs one iteration at a time.
pub trait EventLoop: Send + 'static {
    type Event: Send;

    /// Handles the events and runs one iteration.
    fn iterate(&mut self, events: impl Iterator<Item = Self::Event>) -> IterationResult;
}

/// The result of one iteration of the event loop.
pub struct IterationResult {
    /// The number of requests that the iteration handled.
    pub(crate) requests: usize,
    /// Whether a caller's thread may run the next iteration.
    pub(crate) allows_inline: bool,
    pub(crate) next: NextIteration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NextIteration {
    /// The loop has nothing to do for this long, unless an event arrives.
    Within(Duration),
    /// This was the last iteration.
    End,
}

/// Creates the event queue for a loop that starts later. It holds at most `max` events. A bounded
/// channel is not used, because it would allocate the memory for all events at once.
pub(crate) fn event_queue<C: EventLoop>(max: usize) -> (LoopSender<C>, EventQueue<C>) {
    let (sender, receiver) = channel();
    let shared = Arc::new(ExecutorShared {
        waiting: AtomicUsize::new(0),
        closed: AtomicBool::new(false),
        state: Mutex::new(None),
        inline_left: AtomicU32::new(0),
        must_iterate: AtomicBool::new(false),
        thread: OnceLock::new(),
        gatherer: Mutex::new(None),
        batched: AtomicUsize::new(0),
    });
    (LoopSender { sender, shared: shared.clone(), max }, EventQueue { receiver, shared })
}

struct ExecutorShared<C: EventLoop> {
    waiting: AtomicUsize,
    /// Set when the receiver has been dropped. A full queue then reports `Disconnected`.
    closed: AtomicBool,
    /// The loop's state; `None` before the first iteration and after the last.
    state: Mutex<Option<LoopState<C>>>,
    /// How many more iterations may run inline (on a caller's thread).
    inline_left: AtomicU32,
    /// Set to make the event loop's own thread run an iteration, even without events.
    must_iterate: AtomicBool,
    thread: OnceLock<Thread>,
    /// The task that has queued a request, and may queue more before it starts an iteration.
    gatherer: Mutex<Option<tokio::task::Id>>,
    /// The number of requests since the last iteration that a task queued after its first one. Such
    /// a batch counts as one request.
    batched: AtomicUsize,
}

impl<C: EventLoop> ExecutorShared<C> {
    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    fn force_iteration(&self) {
        self.must_iterate.store(true, Ordering::Release);
        self.wake();
    }

    fn has_events(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Sleeps until an event arrives, an iteration is forced, or `most` has elapsed.
    fn sleep(&self, most: Duration) {
        let until = Instant::now() + most;
        while !self.has_events() && !self.must_iterate.swap(false, Ordering::AcqRel) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::park_timeout(left);
        }
    }
}

/// Sends events to the event loop. Cheap to clone.
pub struct LoopSender<C: EventLoop> {
    sender: Sender<C::Event>,
    shared: Arc<ExecutorShared<C>>,
    max: usize,
}

impl<C: EventLoop> Clone for LoopSender<C> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), shared: self.shared.clone(), max: self.max }
    }
}

pub enum EnqueueError<E> {
    /// The queue is full; the unsent event is returned.
    Full(Box<E>),
    Disconnected,
}

impl<C: EventLoop> LoopSender<C> {
    /// Queues an event for the loop's own thread. Never runs an iteration inline.
    pub(crate) fn try_send(&self, event: C::Event) -> Result<(), EnqueueError<C::Event>> {
        self.queue(event)?;
        self.shared.wake();
        Ok(())
    }

    /// Queues an event even if the queue is full. For senders that have their own flow control.
    pub(crate) fn send(&self, event: C::Event) -> Result<(), EnqueueError<C::Event>> {
        self.shared.waiting.fetch_add(1, Ordering::AcqRel);
        self.sender.send(event).map_err(|_| EnqueueError::Disconnected)?;
        self.shared.wake();
        Ok(())
    }

    /// Queues a request. If inline execution is allowed, runs the iteration at once, so the reply
    /// is ready when this returns.
    pub(crate) fn request(&self, event: C::Event) -> Result<(), EnqueueError<C::Event>> {
        self.queue(event)?;
        if !self.try_run_inline() {
            self.shared.wake();
        }
        Ok(())
    }

    /// Like `request`, but the returned future starts the iteration, after the tasks of this thread
    /// have queued their other requests.
    pub(crate) fn gather(
        &self,
        event: C::Event,
    ) -> Result<impl Future<Output = ()>, EnqueueError<C::Event>> {
        self.queue(event)?;
        let task = tokio::task::try_id();
        if std::mem::replace(&mut *lock(&self.shared.gatherer), task) == task && task.is_some() {
            self.shared.batched.fetch_add(1, Ordering::Relaxed);
        }
        let dropped = WakeIfDropped(&self.shared);
        Ok(async move {
            // With a single caller, avoid the system call with which `yield_now` polls the other
            // sockets.
            if self.shared.inline_left.load(Ordering::Relaxed) > 0 {
                pause().await
            } else {
                tokio::task::yield_now().await
            }
            std::mem::forget(dropped);
            *lock(&self.shared.gatherer) = None;
            if self.shared.has_events() && !self.try_run_inline() {
                self.shared.wake();
            }
        })
    }

    /// True if the queue is over half full, so low-priority senders should wait.
    pub(crate) fn is_half_full(&self) -> bool {
        self.shared.waiting.load(Ordering::Relaxed) > self.max / 2
            && !self.shared.closed.load(Ordering::Relaxed)
    }

    fn queue(&self, event: C::Event) -> Result<(), EnqueueError<C::Event>> {
        if self.shared.waiting.fetch_add(1, Ordering::AcqRel) >= self.max {
            self.shared.waiting.fetch_sub(1, Ordering::AcqRel);
            let is_closed = self.shared.closed.load(Ordering::Acquire);
            return Err(if is_closed {
                EnqueueError::Disconnected
            } else {
                EnqueueError::Full(Box::new(event))
            });
        }
        self.sender.send(event).map_err(|_| EnqueueError::Disconnected)
    }

    /// Runs an iteration on the caller's thread if allowed. Returns false if the loop's own thread
    /// must run it.
    fn try_run_inline(&self) -> bool {
        if self.shared.inline_left.load(Ordering::Relaxed) == 0 {
            return false;
        }
        // The lock fails if another thread is running an iteration, or an iteration has panicked.
        // The loop's own thread handles both cases.
        let Ok(mut state) = self.shared.state.try_lock() else { return false };
        let Some(state) = state.as_mut() else { return false };
        let _guard = WakeIfPanicking(&self.shared);
        state.run_inline(&self.shared);
        true
    }
}

/// Yields once, so that the other futures of this task run first.
fn pause() -> impl Future<Output = ()> {
    let mut has_paused = false;
    std::future::poll_fn(move |cx| {
        if std::mem::replace(&mut has_paused, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Wakes the loop's thread when dropped, so that the queued request of a cancelled caller does not
/// wait for the next timer.
struct WakeIfDropped<'a, C: EventLoop>(&'a ExecutorShared<C>);

impl<C: EventLoop> Drop for WakeIfDropped<'_, C> {
    fn drop(&mut self) {
        self.0.wake();
    }
}

/// Wakes the loop's own thread after a panic. That thread finds the lock poisoned, and ends.
struct WakeIfPanicking<'a, C: EventLoop>(&'a ExecutorShared<C>);

impl<C: EventLoop> Drop for WakeIfPanicking<'_, C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.force_iteration();
        }
    }
}

/// The receiving end of the event queue.
pub(crate) struct EventQueue<C: EventLoop> {
    receiver: Receiver<C::Event>,
    shared: Arc<ExecutorShared<C>>,
}

impl<C: EventLoop> Drop for EventQueue<C> {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::Release);
    }
}

impl<C: EventLoop> EventQueue<C> {
    /// Takes the events that are queued now, without waiting.
    pub(crate) fn ready(&self) -> impl Iterator<Item = C::Event> {
        self.receiver.try_iter().inspect(|_| {
            self.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Runs the event loop on this thread, and inline on callers' threads, until its last
    /// iteration. Returns the loop and the queue.
    ///
    /// # Panics
    /// If an iteration has panicked, on any thread.
    pub(crate) fn run(self, event_loop: C) -> (C, Self) {
        let shared = self.shared.clone();
        let _ = shared.thread.set(std::thread::current());

        // Put the loop into the shared state, where callers' threads can run it too.
        let mut guard = lock(&shared.state);
        *guard = Some(LoopState {
            event_loop,
            queue: self,
            next: NextIteration::Within(Duration::ZERO),
            singles: 0,
            due: Instant::now(),
        });
        drop(guard);

        // Hold the lock while iterating, but not while sleeping, so that callers can take it.
        loop {
            let sleep = {
                // The lock is poisoned if an iteration panicked on a caller's thread, which has
                // already printed the panic message.
                let mut guard = shared.state.lock().unwrap_or_else(|poisoned| {
                    drop(poisoned.into_inner().take());
                    panic!("an iteration has panicked")
                });
                let state = guard.as_mut().expect("only this thread removes the loop state");
                state.run_on_own_thread(&shared);
                match state.next {
                    NextIteration::Within(sleep) => sleep,
                    NextIteration::End => {
                        let state = guard.take().expect("the loop state was there a moment ago");
                        return (state.event_loop, state.queue);
                    }
                }
            };
            shared.sleep(sleep);
        }
    }
}

/// The event loop, with the state that schedules its next iteration.
struct LoopState<C: EventLoop> {
    event_loop: C,
    queue: EventQueue<C>,
    next: NextIteration,
    /// The number of consecutive iterations with exactly one request.
    singles: u32,
    /// When the loop's own thread runs its next iteration, even without events.
    due: Instant,
}

impl<C: EventLoop> LoopState<C> {
    fn iterate(&mut self) -> IterationResult {
        let batched = self.queue.shared.batched.swap(0, Ordering::Relaxed);
        let mut result = self.event_loop.iterate(self.queue.ready().take(EVENTS_PER_ITERATION));
        result.requests -= batched.min(result.requests.saturating_sub(1));
        self.next = result.next;
        result
    }

    fn run_on_own_thread(&mut self, shared: &ExecutorShared<C>) {
        if self.next == NextIteration::End {
            return;
        }
        let result = self.iterate();
        if result.requests > 0 {
            self.singles = if result.requests == 1 { self.singles.saturating_add(1) } else { 0 };
            let inline_left =
                if result.allows_inline && self.singles >= INLINE_AFTER { INLINE_MAX } else { 0 };
            shared.inline_left.store(inline_left, Ordering::Relaxed);
        }
        if let NextIteration::Within(sleep) = result.next {
            self.due = Instant::now() + sleep;
        }
    }

    fn run_inline(&mut self, shared: &ExecutorShared<C>) {
        if self.next == NextIteration::End {
            return shared.force_iteration();
        }
        let started = Instant::now();
        let result = self.iterate();
        let ended = Instant::now();
        if result.requests > 1 || ended - started > SLOW_ITERATION {
            self.singles = 0;
        }
        // Another thread may have used up the allowance of inline iterations since this caller
        // checked it.
        let left = shared.inline_left.load(Ordering::Relaxed).saturating_sub(1);
        shared.inline_left.store(
            if self.singles == 0 || !result.allows_inline { 0 } else { left },
            Ordering::Relaxed,
        );
        match result.next {
            NextIteration::Within(sleep) if ended + sleep >= self.due && !shared.has_events() => {}
            _ => shared.force_iteration(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::thread::ThreadId;

    use super::*;

    /// The timeout that ends a hanging test.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Replies to each event with the id of the thread that handled it.
    struct Echo {
        slow: Duration,
        ended: bool,
        iterations: Arc<Mutex<HashMap<ThreadId, u32>>>,
    }

    enum TestEvent {
        Request(Sender<ThreadId>),
        Panic,
        End,
    }

    impl EventLoop for Echo {
        type Event = TestEvent;

        fn iterate(&mut self, events: impl Iterator<Item = TestEvent>) -> IterationResult {
            assert!(!self.ended, "no iteration follows the last");
            let me = std::thread::current().id();
            let mut requests = 0;
            for event in events {
                match event {
                    TestEvent::Request(reply) => {
                        requests += 1;
                        let _ = reply.send(me);
                    }
                    TestEvent::Panic => panic!("the test wants this"),
                    TestEvent::End => self.ended = true,
                }
            }
            if requests > 0 {
                *self.iterations.lock().unwrap().entry(me).or_default() += 1;
                std::thread::sleep(self.slow);
            }
            let next = if self.ended {
                NextIteration::End
            } else {
                NextIteration::Within(Duration::from_secs(3600))
            };
            IterationResult { requests, allows_inline: true, next }
        }
    }

    type Running =
        (LoopSender<Echo>, std::thread::JoinHandle<()>, Arc<Mutex<HashMap<ThreadId, u32>>>);

    fn start(slow: Duration) -> Running {
        let (events, queue) = event_queue(1_000);
        let iterations = Arc::default();
        let event_loop = Echo { slow, ended: false, iterations: Arc::clone(&iterations) };
        let thread = std::thread::spawn(move || drop(queue.run(event_loop)));
        (events, thread, iterations)
    }

    fn request(events: &LoopSender<Echo>) -> ThreadId {
        let (reply, receiver) = channel();
        assert!(events.request(TestEvent::Request(reply)).is_ok());
        receiver.recv_timeout(TIMEOUT).expect("every request gets a reply")
    }

    /// Sends single requests until the wanted thread handles one. The pauses give the loop's own
    /// thread time to release the lock.
    fn request_until(events: &LoopSender<Echo>, wanted: ThreadId) -> usize {
        let ran = |_: &usize| {
            std::thread::sleep(Duration::from_millis(1));
            request(events) == wanted
        };
        (1..5_000).find(ran).expect("both threads run turns")
    }

    #[test]
    fn a_single_caller_runs_iterations_inline_for_a_while() {
        let (events, own, _) = start(Duration::ZERO);
        let me = std::thread::current().id();
        let owner = own.thread().id();
        assert!(request_until(&events, me) > INLINE_AFTER as usize);
        assert!(
            request_until(&events, owner) <= INLINE_MAX as usize,
            "the driver's own thread must check for other callers"
        );
        assert!(events.request(TestEvent::End).is_ok());
        own.join().unwrap();
    }

    #[test]
    fn concurrent_callers_all_get_replies() {
        let (events, own, iterations) = start(Duration::ZERO);
        let callers: Vec<_> = (0..8)
            .map(|_| {
                let events = events.clone();
                std::thread::spawn(move || {
                    for _ in 0..5_000 {
                        request(&events);
                    }
                })
            })
            .collect();
        callers.into_iter().for_each(|caller| caller.join().unwrap());
        assert!(iterations.lock().unwrap().contains_key(&own.thread().id()));
        assert!(events.try_send(TestEvent::End).is_ok());
        own.join().unwrap();
    }

    #[tokio::test]
    async fn requests_of_one_task_count_as_one() {
        let (events, own, _) = start(Duration::ZERO);
        let caller = tokio::spawn(async move {
            let request = async || {
                let (reply, receiver) = channel();
                let Ok(iteration) = events.gather(TestEvent::Request(reply)) else {
                    panic!("the queue has capacity")
                };
                iteration.await;
                receiver.recv_timeout(TIMEOUT).expect("every request gets a reply")
            };
            let me = std::thread::current().id();
            let mut rounds = 0;
            while tokio::join!(request(), request()) != (me, me) {
                rounds += 1;
                assert!(rounds < 5_000, "the caller never counts as lone");
                std::thread::sleep(Duration::from_millis(1));
            }
            assert!(events.request(TestEvent::End).is_ok());
        });
        caller.await.unwrap();
        own.join().unwrap();
    }

    #[tokio::test]
    async fn a_gathered_request_runs_even_if_its_caller_has_gone() {
        let (events, own, _) = start(Duration::ZERO);
        // A caller can only run inline after the loop's own thread has released the lock to sleep.
        request_until(&events, std::thread::current().id());
        let (reply, receiver) = channel();
        assert!(events.gather(TestEvent::Request(reply)).is_ok());
        assert!(receiver.recv_timeout(TIMEOUT).is_ok());
        assert!(events.request(TestEvent::End).is_ok());
        own.join().unwrap();
    }

    #[test]
    fn slow_iterations_do_not_run_inline() {
        let (events, own, iterations) = start(SLOW_ITERATION + Duration::from_millis(5));
        for _ in 0..INLINE_AFTER + 4 {
            request(&events);
        }
        let mine = iterations.lock().unwrap().get(&std::thread::current().id()).copied();
        assert!(mine <= Some(1), "{mine:?}");
        assert!(events.try_send(TestEvent::End).is_ok());
        own.join().unwrap();
    }

    /// Simulates two callers that both saw one inline iteration remaining.
    #[test]
    fn an_extra_inline_iteration_does_not_allow_more() {
        let (_, queue) = event_queue::<Echo>(1_000);
        let shared = queue.shared.clone();
        let event_loop = Echo { slow: Duration::ZERO, ended: false, iterations: Arc::default() };
        let next = NextIteration::Within(Duration::ZERO);
        let singles = INLINE_AFTER;
        let due = Instant::now();
        LoopState { event_loop, queue, next, singles, due }.run_inline(&shared);
        assert_eq!(shared.inline_left.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn an_inline_iteration_can_end_the_loop() {
        let (events, own, _) = start(Duration::ZERO);
        let me = std::thread::current().id();
        request_until(&events, me);
        assert!(events.request(TestEvent::End).is_ok());
        own.join().unwrap();
        let (reply, receiver) = channel();
        assert!(matches!(
            events.request(TestEvent::Request(reply)),
            Err(EnqueueError::Disconnected)
        ));
        assert!(receiver.recv().is_err());
    }

    #[test]
    fn a_panic_in_an_inline_iteration_ends_the_loop_thread() {
        let (events, own, _) = start(Duration::ZERO);
        let me = std::thread::current().id();
        request_until(&events, me);
        // Either thread may handle the event that panics.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            events.request(TestEvent::Panic).is_ok()
        }));
        assert!(own.join().is_err());
        let (reply, _receiver) = channel();
        assert!(matches!(
            events.request(TestEvent::Request(reply)),
            Err(EnqueueError::Disconnected)
        ));
    }
}
