//! The one loop of a worker that talks to the queue. `worker.rs` runs the jobs that it receives.
//!
//! Each call acknowledges all jobs that have succeeded since the last one, and asks for as many
//! jobs as there are free slots. So a backlog costs few calls, and an idle worker holds one long
//! poll.
//!
//! An acknowledgement is only held for the next call if the current one returns at once. During a
//! long poll or a pause, it is sent alone.

use std::collections::VecDeque;
use std::future::{Future, IntoFuture as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tenure_wire::tenure::v1;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};

use crate::jobs::delivery::Delivery;
use crate::jobs::queue::{Receive, cancel_wait};
use crate::jobs::worker::{SlotOutcome, StopSignal, Work, WorkStats, keep_alive, out_of_time};
use crate::transport::client::Client;
use crate::transport::clock::millis;
use crate::transport::error::{Code, Error};
use crate::transport::renewal_thread;
use crate::transport::requests::random_name;

/// The most jobs that the server acknowledges, or delivers, in one call.
const JOBS_PER_CALL: usize = 100;
/// The most bytes of results in one call. This is well below the server's limit for a request.
const RESULT_BYTES_PER_CALL: usize = 256 << 10;
/// A worker's initial pause when its server cannot be reached. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long one call waits for a job, and how much later its response may be. A frozen member is as
/// silent as an empty queue, so their sum is how long the worker takes to leave it.
const RECEIVE_WAIT: Duration = Duration::from_secs(5);
const RECEIVE_SLACK: Duration = Duration::from_secs(3);
/// How long a stopping worker tries to cancel its wait for jobs, or a tenth of the client's timeout
/// if that is longer. A job that is delivered later stays leased until its visibility timeout
/// expires.
const CANCEL_WAIT_TIMEOUT: Duration = Duration::from_millis(800);

pub(crate) struct ReceiveLoop {
    work: Arc<Work>,
    stopped: StopSignal,
    slots: Slots,
    /// What all calls share, with the numbers of the last call and of the last response.
    receive: Receive,
    /// Whether the last call got all the jobs that it asked for, without waiting.
    has_backlog: bool,
    timeouts_in_a_row: u32,
}

impl ReceiveLoop {
    pub(crate) fn new(work: Work, stopped: StopSignal) -> Result<Self, Error> {
        let mut receive = work.receive.clone();
        // Use one receiver name, so that a new call replaces a call whose response was lost.
        receive.request.receiver = random_name()?;
        receive.request.round_robin = true;

        let work = Arc::new(work);
        let slots = Slots::new(work.clone(), stopped.clone());
        Ok(Self { work, stopped, slots, receive, has_backlog: false, timeouts_in_a_row: 0 })
    }

    /// Runs until the worker is stopped or refused for good, and all of its jobs have ended.
    pub(crate) async fn run(mut self) -> Result<WorkStats, Error> {
        let ended = self.receive_until_stopped().await;

        // No further call will carry an ack, or reveal a lost response.
        let cancelling = cancel_unanswered(&self.work.queue.client, self.receive.request);
        let (stats, ()) = tokio::join!(self.slots.drain(), cancelling);
        ended.map(|()| stats)
    }

    async fn receive_until_stopped(&mut self) -> Result<(), Error> {
        let mut pause = PAUSE_MIN;
        loop {
            self.slots.wait_for_free_slot().await;
            // Also stop if the sender was dropped, because nothing could stop the worker any more.
            if self.stopped.borrow().is_some() || self.stopped.has_changed().is_err() {
                return Ok(());
            }

            let acks = self.slots.take_acks();
            let error = match self.ack_and_receive(&acks).await {
                Ok(jobs) => {
                    self.slots.stats.acked += acks.len() as u64;
                    jobs.into_iter().for_each(|job| self.slots.start(job));
                    pause = PAUSE_MIN;
                    continue;
                }
                Err(error) => error,
            };
            let queue = &self.work.queue.name;
            tracing::debug!(queue, %error, "a call of a worker has failed");

            // One cancelled job makes the server refuse the whole call, but the others are done. If
            // the receive was the cause, the next call fails too.
            if !acks.is_empty() {
                self.slots.unacknowledged.extend(acks);
                self.slots.ack_each_alone();
                continue;
            }

            if is_permanent(&error) {
                tracing::error!(queue, %error, "a worker cannot receive jobs, and stops");
                return Err(error);
            }
            let _ = self.slots.ack_alone_during(timeout(pause, self.stopped.changed())).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Makes one call, which acknowledges `acks` and asks for jobs for all free slots.
    async fn ack_and_receive(&mut self, acks: &[Arc<Delivery>]) -> Result<Vec<Delivery>, Error> {
        let wanted = self.slots.free().min(JOBS_PER_CALL);
        let expects_acks = self.has_backlog && !self.slots.tasks.is_empty();
        let may_wait = !expects_acks && self.slots.unacknowledged.is_empty();
        let mut call =
            acks.iter().fold(self.next_call(wanted, may_wait), |call, job| call.ack(job));
        call.acked_jobs = acks.to_vec();

        let due = Instant::now() + RECEIVE_WAIT;
        let client = &self.work.queue.client;
        let receiving = async {
            let mut heartbeats: FuturesUnordered<_> =
                acks.iter().map(|job| keep_alive(job)).collect();
            tokio::select! {
                biased;
                received = receive_or_cancel(client, call, &mut self.stopped) => received,
                // Keep the finished jobs' leases, because the call with their acks may hang.
                Some(never) = heartbeats.next() => never,
            }
        };
        let received = if may_wait {
            self.slots.ack_alone_during(receiving).await
        } else {
            self.slots.hold_acks_during(receiving).await
        };

        match &received {
            Ok(jobs) => {
                self.receive.request.last_received = self.receive.request.sequence;
                self.has_backlog = jobs.len() == wanted && !jobs.iter().any(|job| job.was_awaited);
                self.timeouts_in_a_row = 0;
            }
            // The call has timed out, so its connection may be dead.
            Err(_) if due.elapsed() >= self.slack() => {
                self.timeouts_in_a_row += 1;
                client.suspect(due);
            }
            Err(_) => {}
        }
        received
    }

    fn next_call(&mut self, wanted: usize, may_wait: bool) -> Receive {
        self.receive.request.sequence += 1;
        // The server begins with the first queue, so each queue has that place in turn.
        self.receive.request.queues.rotate_left(1);

        let mut call = self.receive.clone().max(wanted as u32);
        call.request.wait_ms = if may_wait { millis(RECEIVE_WAIT) } else { 0 };
        call.single_try = Some(RECEIVE_WAIT + self.slack());
        call
    }

    /// How much later than the end of the server's wait a response may be. After two timeouts, the
    /// cluster or the network may just be slow.
    fn slack(&self) -> Duration {
        if self.timeouts_in_a_row < 2 {
            RECEIVE_SLACK
        } else {
            RECEIVE_SLACK + self.work.queue.client.timeout()
        }
    }
}

/// The jobs of a worker. A job has its slot until its outcome is stored, or until its ack goes into
/// the call that asks for the next job.
struct Slots {
    work: Arc<Work>,
    stopped: StopSignal,
    /// Each task runs a job, or sends its ack alone.
    tasks: JoinSet<SlotOutcome>,
    /// Each task keeps the job of an abandoned handler. They take no slots.
    abandoned: JoinSet<SlotOutcome>,
    /// Jobs that have succeeded, and wait for the next call.
    unacknowledged: VecDeque<Arc<Delivery>>,
    stats: WorkStats,
    /// The renewal thread keeps the jobs for as long as this exists.
    lease_owner: Arc<()>,
}

impl Slots {
    fn new(work: Arc<Work>, stopped: StopSignal) -> Self {
        Self {
            work,
            stopped,
            tasks: JoinSet::new(),
            abandoned: JoinSet::new(),
            unacknowledged: VecDeque::new(),
            stats: WorkStats::default(),
            lease_owner: Arc::new(()),
        }
    }

    fn free(&self) -> usize {
        self.work.concurrency - self.tasks.len() - self.unacknowledged.len()
    }

    fn start(&mut self, job: Delivery) {
        // The job's task may never run, if another handler blocks the runtime.
        let job = Arc::new(job);
        job.abandonment.set_time_limit(self.work.job_timeout);
        if !job.message().group.is_empty() {
            job.group_hold.get_or_init(|| self.work.group_hold());
        }
        renewal_thread::watch(&job, &self.lease_owner);

        let work = self.work.clone();
        let mut stopped = self.stopped.clone();
        self.tasks.spawn(async move { work.process(job, &mut stopped).await });
    }

    /// Waits until the next call can ask for a job, and collects all tasks that have ended.
    async fn wait_for_free_slot(&mut self) {
        if self.tasks.len() == self.work.concurrency
            && let Some(ended) = self.tasks.join_next().await
        {
            self.record(ended);
        }
        while let Some(ended) =
            self.tasks.try_join_next().or_else(|| self.abandoned.try_join_next())
        {
            self.record(ended);
        }
    }

    /// Takes as many finished jobs as one call can acknowledge.
    fn take_acks(&mut self) -> Vec<Arc<Delivery>> {
        let mut bytes = 0;
        let fits = |job: &&Arc<Delivery>| {
            bytes += job.stored_result_len();
            bytes <= RESULT_BYTES_PER_CALL
        };
        let count = self.unacknowledged.iter().take(JOBS_PER_CALL).take_while(fits).count();
        self.unacknowledged.drain(..count).collect()
    }

    fn ack_each_alone(&mut self) {
        for job in self.unacknowledged.drain(..) {
            let work = self.work.clone();
            let mut stopped = self.stopped.clone();
            self.tasks.spawn(async move { work.ack(&job, &mut stopped).await });
        }
    }

    /// Awaits something that may take long. Each job that succeeds meanwhile is acknowledged alone.
    async fn ack_alone_during<T>(&mut self, waiting: impl Future<Output = T>) -> T {
        let mut waiting = pin!(waiting);
        loop {
            self.ack_each_alone();
            tokio::select! {
                biased;
                output = &mut waiting => return output,
                Some(ended) = self.tasks.join_next() => self.record(ended),
            }
        }
    }

    /// Awaits a call that should return at once. Jobs that succeed meanwhile wait for the next
    /// call, and keep their leases in case this one hangs.
    async fn hold_acks_during<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        let mut heartbeats = FuturesUnordered::new();
        loop {
            for job in self.unacknowledged.iter().skip(heartbeats.len()) {
                let job = job.clone();
                heartbeats.push(async move { keep_alive(&job).await });
            }
            tokio::select! {
                biased;
                output = &mut call => return output,
                Some(ended) = self.tasks.join_next() => self.record(ended),
                Some(never) = heartbeats.next() => return never,
            }
        }
    }

    /// Waits until the outcomes of all jobs are reported.
    async fn drain(mut self) -> WorkStats {
        self.ack_each_alone();
        while let Some(ended) = self.tasks.join_next().await {
            self.record(ended);
            self.ack_each_alone();
        }
        while let Some(ended) = self.abandoned.join_next().await {
            self.record(ended);
        }
        self.stats
    }

    fn record(&mut self, ended: Result<SlotOutcome, JoinError>) {
        match ended {
            Ok(SlotOutcome::NeedsAck(job)) => self.unacknowledged.push_back(job),
            Ok(SlotOutcome::Abandoned(handler)) => {
                let work = self.work.clone();
                let mut stopped = self.stopped.clone();
                self.abandoned
                    .spawn(async move { work.keep_for_group(*handler, &mut stopped).await });
            }
            Ok(SlotOutcome::Acked) => self.stats.acked += 1,
            Ok(SlotOutcome::Failed) => self.stats.failed += 1,
            Ok(SlotOutcome::Lost) => self.stats.lost += 1,
            Ok(SlotOutcome::Released) => self.stats.released += 1,
            Err(error) => {
                let queue = &self.work.queue.name;
                tracing::error!(queue, %error, "a task of a worker has ended early");
                self.stats.lost += 1;
            }
        }
    }
}

/// Receives jobs. If the worker is stopped, cancels the wait, but still returns jobs that were
/// already delivered.
async fn receive_or_cancel(
    client: &Client,
    receive: Receive,
    stopped: &mut StopSignal,
) -> Result<Vec<Delivery>, Error> {
    let receiver = receive.request.receiver.clone();
    let mut call = pin!(receive.into_future());
    tokio::select! {
        jobs = &mut call => return jobs,
        () = async { drop(stopped.wait_for(Option::is_some).await) } => {}
    }

    // The worker is stopping. Cancel the wait instead of dropping the call, whose response may
    // already carry a job.
    let timeout_error =
        || Error::Unavailable { reason: "no member has cancelled the wait for jobs".to_owned() };
    let sent = Instant::now();
    let cancelled = timeout(cancel_limit(client), cancel_wait(client, &receiver)).await;
    match cancelled.unwrap_or_else(|_| Err(timeout_error())) {
        Ok(_) => call.await,
        // The service did not cancel the wait, so continue to wait while there is time.
        Err(error @ Error::Refused(_)) => tokio::select! {
            jobs = call => jobs,
            () = out_of_time(stopped) => Err(error),
        },
        // The server ends the wait when the connection closes. Further calls need another member.
        Err(error) => {
            client.suspect(sent);
            Err(error)
        }
    }
}

/// Cancels the last receive call if it got no response, because it may have been given jobs.
async fn cancel_unanswered(client: &Client, last_request: v1::ReceiveRequest) {
    let v1::ReceiveRequest { receiver, sequence, last_received, .. } = last_request;
    if last_received < sequence {
        let cancel = v1::QueueCancelWaitRequest {
            receiver,
            sequence: sequence + 1,
            last_received,
            ..Default::default()
        };
        let _ = timeout(cancel_limit(client), client.change(cancel)).await;
    }
}

fn cancel_limit(client: &Client) -> Duration {
    CANCEL_WAIT_TIMEOUT.max(client.timeout() / 10)
}

/// Whether retries would be refused, too.
fn is_permanent(error: &Error) -> bool {
    let is_final = |code| {
        matches!(
            code,
            Code::Invalid | Code::Denied | Code::Unauthenticated | Code::NotFound | Code::TooLarge
        )
    };
    matches!(error, Error::Invalid(_)) || error.code().is_some_and(is_final)
}
