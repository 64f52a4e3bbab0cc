//! Decides which thread runs the core: its own thread, or that of a lone caller.
//!
//! While callers come one at a time, the thread that brings a request runs the core itself. Passing
//! the request to another thread and the reply back would wake two sleeping processors, which
//! takes longer than the rest of a small request. But while a caller's thread runs the core, it
//! serves no other caller. So it may do this for a limited number of turns only, and no longer
//! after a turn that was slow or had several requests.
//!
//! Before a turn begins, a thread queues all requests that have arrived. So they share a sync, and
//! their replies are sent one after the other, which wakes the clients less often. The requests of
//! one task, such as a batch, count as one.
//!
//! Only one thread runs the core at a time. An event in the queue is seen by a turn that begins
//! later. When the queue is full, sending fails; the queue never grows beyond its limit. A turn
//! that returns [`Next::End`] is the last one.

use crate::lock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::thread::Thread;
use std::time::{Duration, Instant};

/// Events taken in one turn.
const TURN_MAX: usize = 4_096;
/// Turns with a single request, in a row, after which the caller counts as lone.
const LONE_AFTER: u32 = 8;
/// Turns that callers may run before the core's own thread runs one again. A thread that runs a
/// turn reads no other requests, so only the core's own thread can see whether several callers are
/// active.
const LENT_MAX: u32 = 64;
/// A turn that takes longer, because the disk is slow, must not run on a thread that others need.
const SLOW: Duration = Duration::from_millis(20);

/// The code that runs in turns.
pub(crate) trait Core: Send + 'static {
    type Event: Send;

    /// Handles the events and does one round.
    fn turn(&mut self, events: impl Iterator<Item = Self::Event>) -> Turn;
}

/// The result of a turn.
pub(crate) struct Turn {
    /// The number of requests in it.
    pub(crate) requests: usize,
    /// Whether a caller may run the next turn.
    pub(crate) lends: bool,
    pub(crate) next: Next,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Next {
    /// There is nothing to do for this long, unless an event comes.
    Within(Duration),
    /// This was the last turn.
    End,
}

/// Makes the queue for the events of a core that starts later. At most `max` events wait in it. A
/// bounded channel would allocate the memory for all of them at once.
pub(crate) fn turns<C: Core>(max: usize) -> (Events<C>, Queue<C>) {
    let (sender, receiver) = channel();
    let shared = Arc::new(Shared {
        waiting: AtomicUsize::new(0),
        closed: AtomicBool::new(false),
        desk: Mutex::new(None),
        lent: AtomicU32::new(0),
        called: AtomicBool::new(false),
        thread: OnceLock::new(),
        gatherer: Mutex::new(None),
        companions: AtomicUsize::new(0),
    });
    (Events { sender, shared: shared.clone(), max }, Queue { receiver, shared })
}

struct Shared<C: Core> {
    waiting: AtomicUsize,
    /// The queue is gone, so a full queue means `Disconnected`.
    closed: AtomicBool,
    /// Empty before the first turn and after the last.
    desk: Mutex<Option<Desk<C>>>,
    /// Turns that callers may still run.
    lent: AtomicU32,
    /// The core's own thread must run a turn, even without events.
    called: AtomicBool,
    thread: OnceLock<Thread>,
    /// The task that has queued a request, and may add others before it asks for a turn.
    gatherer: Mutex<Option<tokio::task::Id>>,
    /// The requests that were added in this way since the last turn.
    companions: AtomicUsize,
}

impl<C: Core> Shared<C> {
    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    fn call(&self) {
        self.called.store(true, Ordering::Release);
        self.wake();
    }

    fn has_events(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Sleeps until there is an event, a call of the own thread, or the end of the time.
    fn sleep(&self, most: Duration) {
        let until = Instant::now() + most;
        while !self.has_events() && !self.called.swap(false, Ordering::AcqRel) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::park_timeout(left);
        }
    }
}

/// Sends events to the core. Cheap to clone.
pub(crate) struct Events<C: Core> {
    sender: Sender<C::Event>,
    shared: Arc<Shared<C>>,
    max: usize,
}

impl<C: Core> Clone for Events<C> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), shared: self.shared.clone(), max: self.max }
    }
}

pub(crate) enum SendError<E> {
    /// The event is returned.
    Full(Box<E>),
    Disconnected,
}

impl<C: Core> Events<C> {
    /// For events that the caller's thread should not handle itself.
    pub(crate) fn try_send(&self, event: C::Event) -> Result<(), SendError<C::Event>> {
        self.queue(event)?;
        self.shared.wake();
        Ok(())
    }

    /// For senders with a limit of their own: ignores the limit of the queue.
    pub(crate) fn send(&self, event: C::Event) -> Result<(), SendError<C::Event>> {
        self.shared.waiting.fetch_add(1, Ordering::AcqRel);
        self.sender.send(event).map_err(|_| SendError::Disconnected)?;
        self.shared.wake();
        Ok(())
    }

    /// For a request. A lone caller runs the turn at once, so the reply is there when this
    /// returns.
    pub(crate) fn request(&self, event: C::Event) -> Result<(), SendError<C::Event>> {
        self.queue(event)?;
        if !self.take_turn() {
            self.shared.wake();
        }
        Ok(())
    }

    /// Like `request`, but the future begins the turn, after the tasks of this thread have queued
    /// their other requests.
    pub(crate) fn gather(&self, event: C::Event) -> Result<impl Future<Output = ()>, SendError<C::Event>> {
        self.queue(event)?;
        let task = tokio::task::try_id();
        if std::mem::replace(&mut *lock(&self.shared.gatherer), task) == task && task.is_some() {
            self.shared.companions.fetch_add(1, Ordering::Relaxed);
        }
        let dropped = WakeIfDropped(&self.shared);
        Ok(async move {
            // A lone caller saves the system call with which `yield_now` checks the other sockets.
            if self.shared.lent.load(Ordering::Relaxed) > 0 {
                pause().await
            } else {
                tokio::task::yield_now().await
            }
            std::mem::forget(dropped);
            *lock(&self.shared.gatherer) = None;
            if self.shared.has_events() && !self.take_turn() {
                self.shared.wake();
            }
        })
    }

    /// True if the queue is so full that senders who can wait should wait.
    pub(crate) fn is_half_full(&self) -> bool {
        self.shared.waiting.load(Ordering::Relaxed) > self.max / 2 && !self.shared.closed.load(Ordering::Relaxed)
    }

    fn queue(&self, event: C::Event) -> Result<(), SendError<C::Event>> {
        if self.shared.waiting.fetch_add(1, Ordering::AcqRel) >= self.max {
            self.shared.waiting.fetch_sub(1, Ordering::AcqRel);
            let is_closed = self.shared.closed.load(Ordering::Acquire);
            return Err(if is_closed { SendError::Disconnected } else { SendError::Full(Box::new(event)) });
        }
        self.sender.send(event).map_err(|_| SendError::Disconnected)
    }

    /// Returns false if the core's own thread must run the turn.
    fn take_turn(&self) -> bool {
        if self.shared.lent.load(Ordering::Relaxed) == 0 {
            return false;
        }
        // Another thread runs a turn, or a turn has panicked: the core's own thread takes care of
        // both.
        let Ok(mut desk) = self.shared.desk.try_lock() else { return false };
        let Some(desk) = desk.as_mut() else { return false };
        let _call = CallIfPanicking(&self.shared);
        desk.lent_turn(&self.shared);
        true
    }
}

/// Lets the other futures of this task run first.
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

/// A queued request must not wait for the next timer because its caller has gone.
struct WakeIfDropped<'a, C: Core>(&'a Shared<C>);

impl<C: Core> Drop for WakeIfDropped<'_, C> {
    fn drop(&mut self) {
        self.0.wake();
    }
}

/// Wakes the core's own thread after a panic. It finds the lock poisoned, and ends.
struct CallIfPanicking<'a, C: Core>(&'a Shared<C>);

impl<C: Core> Drop for CallIfPanicking<'_, C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.call();
        }
    }
}

/// The events that were sent and not yet taken.
pub(crate) struct Queue<C: Core> {
    receiver: Receiver<C::Event>,
    shared: Arc<Shared<C>>,
}

impl<C: Core> Drop for Queue<C> {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::Release);
    }
}

impl<C: Core> Queue<C> {
    /// The events that are there now.
    pub(crate) fn ready(&self) -> impl Iterator<Item = C::Event> {
        self.receiver.try_iter().inspect(|_| {
            self.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Runs `core` on this thread and on those of lone callers, until a turn was the last. Returns
    /// the core and the queue.
    ///
    /// # Panics
    /// If a turn has panicked, on any thread.
    pub(crate) fn run(self, core: C) -> (C, Self) {
        let shared = self.shared.clone();
        let _ = shared.thread.set(std::thread::current());
        let mut place = lock(&shared.desk);
        let soon = Next::Within(Duration::ZERO);
        *place = Some(Desk { core, queue: self, next: soon, singles: 0, due: Instant::now() });
        drop(place);
        loop {
            let sleep = {
                // The message of the panic was printed on the caller's thread.
                let mut place = shared.desk.lock().unwrap_or_else(|poisoned| {
                    drop(poisoned.into_inner().take());
                    panic!("a turn has panicked")
                });
                let desk = place.as_mut().expect("only this thread takes the desk away");
                desk.own_turn(&shared);
                match desk.next {
                    Next::Within(sleep) => sleep,
                    Next::End => {
                        let desk = place.take().expect("the desk was there a moment ago");
                        return (desk.core, desk.queue);
                    }
                }
            };
            shared.sleep(sleep);
        }
    }
}

/// The core, and what its next turn needs.
struct Desk<C: Core> {
    core: C,
    queue: Queue<C>,
    next: Next,
    /// Turns with one request each, in a row.
    singles: u32,
    /// When the core's own thread runs its next turn, even without events.
    due: Instant,
}

impl<C: Core> Desk<C> {
    fn turn(&mut self) -> Turn {
        let companions = self.queue.shared.companions.swap(0, Ordering::Relaxed);
        let mut turn = self.core.turn(self.queue.ready().take(TURN_MAX));
        turn.requests -= companions.min(turn.requests.saturating_sub(1));
        self.next = turn.next;
        turn
    }

    fn own_turn(&mut self, shared: &Shared<C>) {
        if self.next == Next::End {
            return;
        }
        let turn = self.turn();
        if turn.requests > 0 {
            self.singles = if turn.requests == 1 { self.singles.saturating_add(1) } else { 0 };
            let lent = if turn.lends && self.singles >= LONE_AFTER { LENT_MAX } else { 0 };
            shared.lent.store(lent, Ordering::Relaxed);
        }
        if let Next::Within(sleep) = turn.next {
            self.due = Instant::now() + sleep;
        }
    }

    fn lent_turn(&mut self, shared: &Shared<C>) {
        if self.next == Next::End {
            return shared.call();
        }
        let began = Instant::now();
        let turn = self.turn();
        let ended = Instant::now();
        if turn.requests > 1 || ended - began > SLOW {
            self.singles = 0;
        }
        // Another thread may have used up the last turn since this caller checked.
        let left = shared.lent.load(Ordering::Relaxed).saturating_sub(1);
        shared.lent.store(if self.singles == 0 || !turn.lends { 0 } else { left }, Ordering::Relaxed);
        match turn.next {
            Next::Within(sleep) if ended + sleep >= self.due && !shared.has_events() => {}
            _ => shared.call(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::thread::ThreadId;

    use super::*;

    /// Ends a test that hangs.
    const PATIENCE: Duration = Duration::from_secs(60);

    /// Answers each event with the id of the thread that handled it.
    struct Echo {
        slow: Duration,
        ended: bool,
        turns: Arc<Mutex<HashMap<ThreadId, u32>>>,
    }

    enum Said {
        Ask(Sender<ThreadId>),
        Panic,
        End,
    }

    impl Core for Echo {
        type Event = Said;

        fn turn(&mut self, events: impl Iterator<Item = Said>) -> Turn {
            assert!(!self.ended, "no turn comes after the last");
            let me = std::thread::current().id();
            let mut requests = 0;
            for event in events {
                match event {
                    Said::Ask(reply) => {
                        requests += 1;
                        let _ = reply.send(me);
                    }
                    Said::Panic => panic!("the test wants this"),
                    Said::End => self.ended = true,
                }
            }
            if requests > 0 {
                *self.turns.lock().unwrap().entry(me).or_default() += 1;
                std::thread::sleep(self.slow);
            }
            let next = if self.ended { Next::End } else { Next::Within(Duration::from_secs(3600)) };
            Turn { requests, lends: true, next }
        }
    }

    type Running = (Events<Echo>, std::thread::JoinHandle<()>, Arc<Mutex<HashMap<ThreadId, u32>>>);

    fn start(slow: Duration) -> Running {
        let (events, queue) = turns(1_000);
        let turns = Arc::default();
        let core = Echo { slow, ended: false, turns: Arc::clone(&turns) };
        let thread = std::thread::spawn(move || drop(queue.run(core)));
        (events, thread, turns)
    }

    fn ask(events: &Events<Echo>) -> ThreadId {
        let (reply, answer) = channel();
        assert!(events.request(Said::Ask(reply)).is_ok());
        answer.recv_timeout(PATIENCE).expect("every request is answered")
    }

    /// Sends single requests until the wanted thread answers one. The pauses give the core's own
    /// thread time to release the desk.
    fn ask_until(events: &Events<Echo>, wanted: ThreadId) -> usize {
        let ran = |_: &usize| {
            std::thread::sleep(Duration::from_millis(1));
            ask(events) == wanted
        };
        (1..5_000).find(ran).expect("both threads run turns")
    }

    #[test]
    fn a_lone_caller_runs_its_turns_for_a_while() {
        let (events, own, _) = start(Duration::ZERO);
        let (me, owner) = (std::thread::current().id(), own.thread().id());
        assert!(ask_until(&events, me) > LONE_AFTER as usize);
        assert!(ask_until(&events, owner) <= LENT_MAX as usize, "the core's own thread must check for other callers");
        assert!(events.request(Said::End).is_ok());
        own.join().unwrap();
    }

    #[test]
    fn callers_at_once_are_all_answered() {
        let (events, own, turns) = start(Duration::ZERO);
        let callers: Vec<_> = (0..8)
            .map(|_| {
                let events = events.clone();
                std::thread::spawn(move || {
                    for _ in 0..5_000 {
                        ask(&events);
                    }
                })
            })
            .collect();
        callers.into_iter().for_each(|caller| caller.join().unwrap());
        assert!(turns.lock().unwrap().contains_key(&own.thread().id()));
        assert!(events.try_send(Said::End).is_ok());
        own.join().unwrap();
    }

    #[tokio::test]
    async fn requests_of_one_task_count_as_one() {
        let (events, own, _) = start(Duration::ZERO);
        let caller = tokio::spawn(async move {
            let ask = async || {
                let (reply, answer) = channel();
                let Ok(turn) = events.gather(Said::Ask(reply)) else { panic!("the queue has room") };
                turn.await;
                answer.recv_timeout(PATIENCE).expect("every request is answered")
            };
            let me = std::thread::current().id();
            let mut rounds = 0;
            while tokio::join!(ask(), ask()) != (me, me) {
                rounds += 1;
                assert!(rounds < 5_000, "the caller never counts as lone");
                std::thread::sleep(Duration::from_millis(1));
            }
            assert!(events.request(Said::End).is_ok());
        });
        caller.await.unwrap();
        own.join().unwrap();
    }

    #[tokio::test]
    async fn a_gathered_request_runs_even_if_its_caller_has_gone() {
        let (events, own, _) = start(Duration::ZERO);
        // A caller only gets the desk after the core's own thread has left it to sleep.
        ask_until(&events, std::thread::current().id());
        let (reply, answer) = channel();
        assert!(events.gather(Said::Ask(reply)).is_ok());
        assert!(answer.recv_timeout(PATIENCE).is_ok());
        assert!(events.request(Said::End).is_ok());
        own.join().unwrap();
    }

    #[test]
    fn slow_turns_are_not_lent() {
        let (events, own, turns) = start(SLOW + Duration::from_millis(5));
        for _ in 0..LONE_AFTER + 4 {
            ask(&events);
        }
        let mine = turns.lock().unwrap().get(&std::thread::current().id()).copied();
        assert!(mine <= Some(1), "{mine:?}");
        assert!(events.try_send(Said::End).is_ok());
        own.join().unwrap();
    }

    /// Two callers both saw that one turn was left.
    #[test]
    fn one_turn_too_many_lends_no_others() {
        let (_, queue) = turns::<Echo>(1_000);
        let shared = queue.shared.clone();
        let core = Echo { slow: Duration::ZERO, ended: false, turns: Arc::default() };
        let (next, singles, due) = (Next::Within(Duration::ZERO), LONE_AFTER, Instant::now());
        Desk { core, queue, next, singles, due }.lent_turn(&shared);
        assert_eq!(shared.lent.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn an_end_in_a_lent_turn_is_the_end() {
        let (events, own, _) = start(Duration::ZERO);
        let me = std::thread::current().id();
        ask_until(&events, me);
        assert!(events.request(Said::End).is_ok());
        own.join().unwrap();
        let (reply, answer) = channel();
        assert!(matches!(events.request(Said::Ask(reply)), Err(SendError::Disconnected)));
        assert!(answer.recv().is_err());
    }

    #[test]
    fn a_panic_in_a_lent_turn_ends_the_own_thread() {
        let (events, own, _) = start(Duration::ZERO);
        let me = std::thread::current().id();
        ask_until(&events, me);
        // Either thread may run this one.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| events.request(Said::Panic).is_ok()));
        assert!(own.join().is_err());
        let (reply, _answer) = channel();
        assert!(matches!(events.request(Said::Ask(reply)), Err(SendError::Disconnected)));
    }
}
