//! The memory and the CPU time that one request may use outside the log.
//!
//! The cost of a read cannot be guessed from its request: a short filter may run for minutes, and
//! a small record may be repeated in every row of the response. So the code that does the work
//! reports each piece of it to a [`RequestBudget`], before it allocates, and stops at the first
//! error. Memory comes from the connection's part of the memory budget.
//!
//! On the driver's thread, a read only collects references to the state. [`Context::compute`] does
//! the rest, as a multilevel feedback queue: the work starts on the caller's thread, and each time
//! it runs out of time, it starts again in a lane with a longer limit. So cheap requests never
//! change threads, and slow requests wait only for each other. A lane has one thread, which serves
//! its users round robin.
//!
//! Limits count the CPU time of the thread, so a stalled process refuses nothing. They are checked
//! at each report, so the work between two reports must be short.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Context;
use crate::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use crate::limits::offload::LARGE_BYTES;

/// The time limit on the driver's thread, where all other requests wait.
const DRIVER_TIME: Duration = Duration::from_millis(250);
/// The time limit on a network thread.
const INLINE_TIME: Duration = Duration::from_millis(1);
/// Reading the CPU clock is a system call, so the count only starts after this time.
const UNCOUNTED_TIME: Duration = Duration::from_millis(1);
/// How long work may wait for the thread of a lane.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Users are hashed into this many queues in each lane.
const QUEUES: usize = 64;

static SHORT_LANE: Lane = Lane::new(Duration::from_millis(100));
static LONG_LANE: Lane = Lane::new(Duration::from_secs(5));
static BULK_LANE: Lane = Lane::new(Duration::from_secs(120));
/// Large reads hold memory while they wait for a lane, so only a few may begin at once.
static LARGE_READS: Turns = Turns::new(4);

/// Why the work for a request was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    #[error(transparent)]
    Memory(#[from] BudgetExceeded),
    #[error(
        "the request needs more than {0:?} of CPU time: request less at a time, or use a simpler \
         filter"
    )]
    Time(Duration),
    #[error("too many slow requests are waiting at this member: try again later")]
    Busy,
}

/// Counts the memory and the CPU time of work that runs on one thread.
#[derive(Debug)]
pub struct RequestBudget {
    connection: Arc<ConnectionBudget>,
    /// Covers the highest value that `bytes` has had, unless that is small.
    permit: Option<MemoryPermit>,
    bytes: usize,
    time_max: Duration,
    started_at: Instant,
    /// The CPU clock of the thread when the count started.
    cpu_start: Option<Duration>,
    /// The time limit cannot be reached before this much time has passed since `started_at`.
    next_check: Duration,
    exceeded: Option<LimitExceeded>,
}

impl RequestBudget {
    /// A budget for work on this thread, with `time_max` of CPU time from now on.
    pub fn new(connection: &Arc<ConnectionBudget>, time_max: Duration) -> Self {
        Self {
            connection: connection.clone(),
            permit: None,
            bytes: 0,
            time_max,
            started_at: Instant::now(),
            cpu_start: None,
            next_check: UNCOUNTED_TIME,
            exceeded: None,
        }
    }

    /// The budget of a query. Create it inside the query, on the driver's thread.
    pub fn on_driver(connection: &Arc<ConnectionBudget>) -> Self {
        Self::new(connection, DRIVER_TIME)
    }

    /// Reserves `bytes` that the work is about to allocate, and checks the time.
    pub fn charge(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        let total = self.bytes.saturating_add(bytes);
        if total > LARGE_BYTES {
            self.leave_network_thread()?;
        }
        if total > self.permit.as_ref().map_or(SMALL, MemoryPermit::bytes) {
            let wanted = total.saturating_add(SMALL);
            let reserved = match &mut self.permit {
                Some(permit) => permit.resize(wanted),
                None => self
                    .connection
                    .reserve(MemoryUse::Response, wanted)
                    .map(|permit| self.permit = Some(permit)),
            };
            reserved.map_err(|exceeded| self.fail(exceeded.into()))?;
        }
        self.bytes = total;
        self.check_time()
    }

    /// Makes `bytes` that the work has freed available to it again.
    pub fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    /// The bytes that are charged now.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The limit that the work has exceeded, if any.
    pub fn exceeded(&self) -> Option<LimitExceeded> {
        self.exceeded
    }

    /// Fails if the work has used up its CPU time. Cheap enough to call for every row.
    pub fn check_time(&mut self) -> Result<(), LimitExceeded> {
        let elapsed = self.started_at.elapsed();
        if elapsed < self.next_check {
            return Ok(());
        }
        let now = thread_cpu_time();
        let used = now.saturating_sub(*self.cpu_start.get_or_insert(now));
        let left = self
            .time_max
            .checked_sub(used)
            .ok_or_else(|| self.fail(LimitExceeded::Time(self.time_max)))?;
        self.next_check = elapsed + left;
        Ok(())
    }

    /// Announces work that may take milliseconds. Fails on a network thread, so that
    /// [`Context::compute`] starts the work again on another thread.
    pub fn leave_network_thread(&mut self) -> Result<(), LimitExceeded> {
        if self.time_max == INLINE_TIME {
            Err(self.fail(LimitExceeded::Time(INLINE_TIME)))
        } else {
            Ok(())
        }
    }

    /// The reservation for the bytes that are still charged. Keep it as long as the work's result.
    pub fn into_permit(self) -> Option<MemoryPermit> {
        let mut permit = self.permit.filter(|_| self.bytes > SMALL)?;
        permit.resize(self.bytes).expect("a reservation can always shrink");
        Some(permit)
    }

    fn fail(&mut self, exceeded: LimitExceeded) -> LimitExceeded {
        *self.exceeded.insert(exceeded)
    }

    /// Runs `work`. An exceeded limit takes precedence over the error into which the work has
    /// wrapped it.
    fn run<T, E>(mut self, work: &mut impl FnMut(&mut Self) -> Result<T, E>) -> Attempt<T, E> {
        match (work(&mut self), self.exceeded) {
            (_, Some(exceeded)) => Err(exceeded),
            (result, None) => Ok(result.map(|value| (value, self.into_permit()))),
        }
    }
}

/// The result of some work, with the reservation for its memory.
pub type Computed<T> = (T, Option<MemoryPermit>);
type Attempt<T, E> = Result<Result<Computed<T>, E>, LimitExceeded>;

impl Context {
    /// Runs work whose cost depends on the request or on the state, within the caller's budget.
    /// `work` may be stopped and called again, so it must have no effects.
    pub async fn compute<T: Send + 'static, E: From<LimitExceeded> + Send + 'static>(
        &self,
        work: impl FnMut(&mut RequestBudget) -> Result<T, E> + Send + 'static,
    ) -> Result<Computed<T>, E> {
        compute(&self.budget, || self.queue(), work).await?
    }

    /// Like `compute`, for work on the whole state, such as a snapshot. It has two minutes, and is
    /// called only once.
    pub async fn compute_bulk<T: Send + 'static, E: From<LimitExceeded> + Send + 'static>(
        &self,
        work: impl FnMut(&mut RequestBudget) -> Result<T, E> + Send + 'static,
    ) -> Result<Computed<T>, E> {
        BULK_LANE.run(&self.budget, self.queue(), work).await?.0?
    }

    /// Waits until the caller may begin a read that holds much memory until it is computed.
    pub async fn large_read_turn(&self) -> Result<Turn, LimitExceeded> {
        LARGE_READS.take(self.queue()).await
    }

    /// The caller's queue in a lane. For a caller without a user, it depends on the network.
    fn queue(&self) -> usize {
        let user = self.principal.name();
        let network = self.peer.filter(|_| user.is_empty()).map(|peer| super::network(peer.ip()));

        let mut hasher = DefaultHasher::new();
        (user, network).hash(&mut hasher);
        hasher.finish() as usize % QUEUES
    }
}

async fn compute<T: Send + 'static, E: Send + 'static>(
    connection: &Arc<ConnectionBudget>,
    queue: impl Fn() -> usize,
    mut work: impl FnMut(&mut RequestBudget) -> Result<T, E> + Send + 'static,
) -> Attempt<T, E> {
    match RequestBudget::new(connection, INLINE_TIME).run(&mut work) {
        Err(LimitExceeded::Time(_)) => {}
        attempt => return attempt,
    }
    // Boxed, so that the many cheap calls keep no memory for this part.
    Box::pin(async move {
        match SHORT_LANE.run(connection, queue(), work).await? {
            (_, Some(work)) => LONG_LANE.run(connection, queue(), work).await?.0,
            (attempt, None) => attempt,
        }
    })
    .await
}

/// A few places, which the queues of users get round robin. Each queue has at most one.
struct Turns {
    places: Semaphore,
    /// Only the first caller of each queue waits for a place.
    queues: [Semaphore; QUEUES],
}

/// A place, which is free again when this is dropped.
#[derive(Debug)]
pub struct Turn {
    _permits: [SemaphorePermit<'static>; 2],
}

impl Turns {
    const fn new(places: usize) -> Self {
        Self {
            places: Semaphore::const_new(places),
            queues: [const { Semaphore::const_new(1) }; QUEUES],
        }
    }

    async fn take(&'static self, queue: usize) -> Result<Turn, LimitExceeded> {
        let permits = async { [self.queues[queue].acquire().await, self.places.acquire().await] };
        let permits =
            tokio::time::timeout(QUEUE_TIMEOUT, permits).await.map_err(|_| LimitExceeded::Busy)?;
        Ok(Turn { _permits: permits.map(|permit| permit.expect("no semaphore is ever closed")) })
    }
}

/// Runs work with the same time limit, one at a time, on a blocking thread.
struct Lane {
    time_max: Duration,
    thread: Turns,
}

impl Lane {
    const fn new(time_max: Duration) -> Self {
        Self { time_max, thread: Turns::new(1) }
    }

    /// Runs `work` on the lane's thread, within the lane's time limit.
    ///
    /// Also returns the work if it ran out of time. Otherwise the lane's thread drops it, because
    /// it may own millions of references.
    async fn run<T: Send + 'static, E: Send + 'static, W>(
        &'static self,
        connection: &Arc<ConnectionBudget>,
        queue: usize,
        mut work: W,
    ) -> Result<(Attempt<T, E>, Option<W>), LimitExceeded>
    where
        W: FnMut(&mut RequestBudget) -> Result<T, E> + Send + 'static,
    {
        let turn = self.thread.take(queue).await?;

        let connection = connection.clone();
        // The thread continues even if its caller is cancelled, so it must own the turn.
        let task = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let attempt = RequestBudget::new(&connection, self.time_max).run(&mut work);
            let unfinished = matches!(attempt, Err(LimitExceeded::Time(_))).then_some(work);
            (attempt, unfinished)
        });

        task.await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(_) => LimitExceeded::Busy,
        })
    }
}

fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::limits::memory_budget::MemoryBudget;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn memory_is_reserved_before_it_is_used_and_returned_afterwards() {
        let global = MemoryBudget::new(4 << 20);
        let mut budget = RequestBudget::new(&global.connection_budget(), HOUR);
        budget.charge(SMALL).unwrap();
        assert_eq!(global.used(), 0);
        for _ in 0..10 {
            budget.charge(1 << 20).unwrap();
            budget.release(1 << 20);
        }
        budget.charge(SMALL).unwrap();
        assert!(matches!(budget.charge(2 << 20), Err(LimitExceeded::Memory(_))));
        let permit = budget.into_permit();
        assert_eq!(global.used(), 2 * SMALL);
        drop(permit);
        assert_eq!(global.used(), 0);
    }

    #[test]
    fn only_cpu_time_counts() {
        let limit = Duration::from_millis(20);
        let mut budget = RequestBudget::new(&ConnectionBudget::unlimited(), limit);
        for _ in 0..3 {
            std::thread::sleep(limit);
            assert_eq!(budget.check_time(), Ok(()));
        }
        let exceeded = std::iter::repeat_with(|| budget.check_time()).find_map(Result::err);
        assert_eq!(exceeded, Some(LimitExceeded::Time(limit)));
    }

    #[tokio::test]
    async fn only_cheap_work_finishes_on_the_callers_thread() {
        let connection = ConnectionBudget::unlimited();
        let here = std::thread::current().id();
        let thread_of = async |bytes: usize| {
            let work = move |budget: &mut RequestBudget| {
                budget.charge(bytes).map(|()| std::thread::current().id())
            };
            compute(&connection, || 0, work).await.unwrap().unwrap().0
        };
        assert_eq!(thread_of(100).await, here);
        assert_ne!(thread_of(2 * LARGE_BYTES).await, here);
    }

    #[tokio::test]
    async fn slow_work_does_not_delay_faster_work() {
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = channel();
        let mut started = Some(started);
        let slow = move |budget: &mut RequestBudget| {
            while budget.time_max < LONG_LANE.time_max {
                budget.check_time()?;
            }
            started.take().unwrap().send(()).unwrap();
            Ok::<u8, LimitExceeded>(may_finish.recv().unwrap())
        };
        let slow =
            tokio::spawn(async { compute(&ConnectionBudget::unlimited(), || 0, slow).await });
        has_started.await.unwrap();
        compute(&ConnectionBudget::unlimited(), || 0, RequestBudget::leave_network_thread)
            .await
            .unwrap()
            .unwrap();
        finish.send(7).unwrap();
        assert_eq!(slow.await.unwrap().unwrap().unwrap().0, 7);
    }

    #[tokio::test]
    async fn a_lane_serves_its_queues_round_robin() {
        static LANE: Lane = Lane::new(HOUR);
        let connection = ConnectionBudget::unlimited();
        let (served, order) = channel();
        let busy = LANE.thread.places.acquire().await;
        let runs = [1, 1, 1, 2].map(|queue| {
            let served = served.clone();
            LANE.run(&connection, queue, move |_: &mut RequestBudget| served.send(queue))
        });
        let [a, b, c, d] = runs;
        let _ = tokio::join!(biased; a, b, c, d, async { drop(busy) });
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [1, 2, 1, 1]);
    }
}
