//! The driver: the loop that owns the member.
//!
//! Each iteration takes all queued events, puts the pending writes into one log entry and syncs it
//! once. Watchers receive the changes before the callers get their replies. The replies of an
//! iteration are sent together, so that the driver wakes one task and not one for each caller.
//! Iterations run on the driver's own thread, or on the thread of the only active caller
//! (`executor.rs`).
//!
//! - When the queue is full, a request fails with `RequestError::Overloaded`; the queue never
//!   grows.
//! - Long reads and watchers that fell behind are served in slices between iterations. An iteration
//!   also serves only a few of the requests that scan many keys (`expensive_requests.rs`). So small
//!   requests do not wait for large ones.
//! - After a fault the member stops serving at once. No pending request gets a reply as if it had
//!   been applied.
//!
//! Otherwise, requests are served in queue order. Time comes from a monotonic clock that pauses
//! while the computer is suspended, so that a suspension expires no session early.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use tenure_machine::{
    AccessMode, FinishedRecord, MemberId, NameHash, OpReply, Rejection, Remover, Reply, Revision,
    RuleError, Ticket, Txn,
};
use tenure_replica::{
    Alarm, Completion, DataLoss, Effects, Fault, Job, JobResult, Lane, Member, Millis, TTL_QUERY,
    run_job,
};
use tokio::sync::oneshot;

use crate::clock::{WallClock, now, unix_ms};
use crate::driver::backup_wait::BackupWait;
use crate::driver::disk_fs::FsDisk;
use crate::driver::executor::{
    self, EventLoop, EventQueue, IterationResult, LoopSender, NextIteration,
};
use crate::driver::expensive_requests::{EXPENSIVE_KEYS_MIN, ExpensiveWrites};
use crate::driver::handle::{
    Consistency, DriverReply, DriverShared, Handle, MemberStats, QueryCost, QueryFn, RenewReply,
    Renewals, RenewedSession, Request, RequestError, SessionRef, SliceRequest, View, WriteResult,
};
use crate::driver::identity::Identity;
use crate::driver::peer_rtt::PeerRtt;
use crate::driver::principal::{AccessView, Principal};
use crate::driver::reads::{ReadContext, ReadScheduler, ReadTask};
use crate::driver::response_queue::{ReplyTo, ResponseBatch, ResponseQueue, Tag};
use crate::driver::store_calls::{PendingReply, PendingWrite, StoreQueue, StoreResponse};
use crate::lock;
use crate::peers::{PeerEvent, Peers, invite};
use crate::record_store::Admission;
use crate::record_store::{StoreClient, TRIES_MAX};
use crate::watch::dispatcher::{Dispatcher, WatchRequest};
use crate::watch::range_index::WatcherId;

/// The length of the driver's queue. When it is full, requests fail with
/// `RequestError::Overloaded`.
const QUEUE_MAX: usize = 16_384;
/// How long a stopping leader waits for the leadership transfer.
const LEADERSHIP_TRANSFER_MS: u64 = 1_500;
/// How long a stopping member waits for its snapshot. The whole stop has nine seconds.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping member waits for the repair of a damaged file.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// The driver's maximum sleep time, so that it sends progress notifications and notices closed
/// streams.
const IDLE_MS: u64 = 500;

pub enum DriverEvent {
    Request {
        request: Request,
        principal: Principal,
        caller: ReplyTo,
    },
    /// A batch of requests that arrived together on one stream.
    Requests {
        principal: Principal,
        requests: Vec<(Request, ReplyTo)>,
    },
    Query {
        query: QueryFn,
        cost: QueryCost,
        consistency: Consistency,
        principal: Principal,
    },
    Slices {
        request: SliceRequest,
        consistency: Consistency,
        principal: Principal,
    },
    Watch(Vec<WatchRequest>),
    Unwatch {
        response_queue: Arc<ResponseQueue>,
        tag: Tag,
        at: WatcherId,
    },
    JobDone(JobResult),
    Peer(PeerEvent),
    TransferLeadership {
        to: Option<MemberId>,
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    Resign {
        reply: oneshot::Sender<bool>,
    },
    WantSnapshot {
        reply: oneshot::Sender<u64>,
    },
    ReadRecords {
        file: u64,
        only: Option<NameHash>,
        reply: oneshot::Sender<Completion>,
    },
    /// The alarms that the server has found outside of the data directory.
    ServerAlarms(Vec<Alarm>),
    StoreAlarm(Option<Alarm>),
    /// Responses of the record store.
    LookedUp(StoreResponse),
    ResultsRead(StoreResponse),
    FoundingObstacle(Option<String>),
    ReplaceableMembers(std::collections::BTreeSet<String>),
    /// Wakes the driver, because the channel of a long read may have capacity again.
    Wake,
    /// The majority is lost: fail all pending writes with an unknown outcome.
    FailPendingWrites,
    Stop,
}

impl DriverEvent {
    /// The number of callers that wait for this event.
    fn requests(&self) -> usize {
        match self {
            Self::Request { .. } | Self::Query { .. } | Self::Slices { .. } => 1,
            Self::Requests { requests, .. } => requests.len(),
            _ => 0,
        }
    }
}

/// What is waiting for a ticket (the id of a pending operation in the replica) to complete.
enum TicketWaiter {
    Write(ReplyTo),
    Renew {
        batch: u64,
        index: usize,
    },
    Barrier(Vec<(PendingRead, Principal)>),
    /// Signals that this member is ready to serve reads.
    Ready(oneshot::Sender<()>),
    Records(oneshot::Sender<Completion>),
}

impl TicketWaiter {
    /// Whether this kind of request can have this completion.
    fn expects(&self, completion: &Completion) -> bool {
        match completion {
            Completion::Done(_) | Completion::NeedsStore { .. } => matches!(self, Self::Write(_)),
            Completion::ReadReady => matches!(self, Self::Barrier(_) | Self::Ready(_)),
            Completion::Renewed(_) => matches!(self, Self::Renew { .. }),
            Completion::Records { .. } => matches!(self, Self::Records(_)),
            Completion::Refused(_) | Completion::Unknown => true,
        }
    }
}

/// A request that waits at the read barrier until the state is up to date.
enum PendingRead {
    Read(ReadTask),
    /// Renewals of sessions that this member has not applied yet: see `DriverLoop::renew`.
    Renew(Renewals, ReplyTo),
}

impl PendingRead {
    fn fail(self, failure: &RequestError, responses: &mut ResponseBatch) {
        match self {
            Self::Read(reader) => reader.fail(failure, responses),
            Self::Renew(_, caller) => responses.reply(caller, Err(failure.clone())),
        }
    }
}

/// The renewals of one request, which share one reply.
struct RenewBatch {
    replies: Vec<Option<RenewReply>>,
    left: usize,
    failed: Option<RequestError>,
    /// The newest revision when the request arrived.
    revision: Revision,
    caller: ReplyTo,
}

/// A hasher for tickets (ids of pending operations). They are consecutive numbers, so one
/// multiplication distributes them well enough.
#[derive(Default)]
struct TicketHasher(u64);

impl Hasher for TicketHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(u64::from(byte) ^ self.0);
        }
    }

    fn write_u64(&mut self, n: u64) {
        self.0 = n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }
}

type TicketMap<T> = HashMap<u64, T, BuildHasherDefault<TicketHasher>>;

/// Why the driver ended.
#[derive(Clone, Debug)]
pub enum DriverExit {
    /// The driver was asked to stop.
    Stopped,
    /// The driver hit a fatal error. The message describes what failed, and where.
    Fault(String),
    /// The cluster refuses the data directory or its state. The member may be able to rejoin.
    Lost { loss: DataLoss, reason: String },
    /// The member has applied its own removal.
    Removed { by: Remover, reason: String },
    /// Another member has a newer copy of the migrated data.
    Superseded(String),
}

/// The running driver.
pub struct Driver {
    pub handle: Handle,
    /// The driver thread and the threads for jobs. All keep the data directory open.
    threads: Mutex<Vec<JoinHandle<()>>>,
    ending: tokio::sync::watch::Receiver<Option<DriverExit>>,
}

/// The connections to other members, once there are any, and the list of members to connect to.
pub struct PeerTransport {
    pub peers: Arc<OnceLock<Peers>>,
    pub peer_rtt: Arc<PeerRtt>,
    pub wanted: tokio::sync::watch::Sender<Vec<(MemberId, String, Vec<String>)>>,
}

impl PeerTransport {
    /// Sends a message to a peer, or drops it if there are no connections yet: consensus tolerates
    /// lost messages.
    fn send(&self, to: MemberId, lane: Lane, message: Vec<u8>) {
        if let Some(peers) = self.peers.get() {
            self.peer_rtt.on_send(to, &message);
            peers.send(to, lane, message);
        }
    }

    fn disconnect(&self, member: MemberId, reason: &str) {
        if let Some(peers) = self.peers.get() {
            peers.disconnect(member, reason);
        }
    }
}

impl Driver {
    /// Starts the threads. `ready` is signalled once the member can serve linearizable reads.
    pub fn start(
        member: Member<FsDisk>,
        disk: FsDisk,
        clock: fn() -> u64,
        transport: PeerTransport,
        ready: oneshot::Sender<()>,
    ) -> std::io::Result<Self> {
        let (events, queue) = executor::event_queue(QUEUE_MAX);
        let handle = Handle::new(DriverShared {
            events: events.clone(),
            access: Arc::new(tokio::sync::watch::Sender::new(Arc::new(AccessView::of(
                member.machine(),
            )))),
            identity: Arc::new(Identity::new(member.status().member.0)),
            metrics: Arc::default(),
            published: Arc::default(),
            service: Arc::default(),
            syncs: disk.syncs(),
            peer_rtt: transport.peer_rtt.clone(),
            stats: Arc::default(),
            stopping: Arc::default(),
            stop_begun: Arc::default(),
            first_write: Arc::default(),
            file_scan: Arc::default(),
            snapshot_pacer: Default::default(),
            store: StoreClient::default(),
        });

        // Two threads run the member's jobs, so that urgent jobs do not wait behind the others.
        let mut threads = Vec::new();
        let mut start_worker = |name: &str| {
            let (jobs, queue) = std::sync::mpsc::channel();
            let disk = disk.clone().for_jobs();
            let events = events.clone();
            let thread = std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run_worker(disk, &queue, &events))?;
            threads.push(thread);
            std::io::Result::Ok(jobs)
        };
        let jobs = JobQueues { ordered: start_worker("worker")?, urgent: start_worker("reader")? };

        let (batch_sender, responses) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(deliver_responses(responses));

        // The driver's thread runs the loop, and reports why it has ended, even after a panic.
        let (exit_sender, ending) = tokio::sync::watch::channel(None);
        let driver_handle = handle.clone();
        let thread = std::thread::Builder::new().name("driver".to_owned()).spawn(move || {
            let run = std::panic::AssertUnwindSafe(|| {
                let driver = DriverLoop::new(
                    member,
                    clock,
                    &driver_handle,
                    jobs,
                    batch_sender,
                    transport,
                    ready,
                );
                let (driver, queue) = queue.run(driver);
                driver.end(&queue)
            });
            let exit = std::panic::catch_unwind(run).unwrap_or_else(|_| {
                DriverExit::Fault("the driver panicked; see the message above".to_owned())
            });

            driver_handle.stopping.store(true, Ordering::Release);
            // The response queues will receive nothing more, so end their streams.
            driver_handle.end_streams();
            let _ = exit_sender.send(Some(exit));
        })?;
        threads.insert(0, thread);

        Ok(Self { handle, threads: Mutex::new(threads), ending })
    }

    /// Waits until the driver has ended.
    pub async fn ended(&self) -> DriverExit {
        let mut ending = self.ending.clone();
        match ending.wait_for(Option::is_some).await {
            Ok(ending) => ending.clone().unwrap_or(DriverExit::Stopped),
            Err(_) => DriverExit::Fault("the driver ended unexpectedly".to_owned()),
        }
    }

    /// Lets a running repair finish. Then, if this member is the leader, transfers leadership and
    /// waits for the transfer. Requests are still served meanwhile.
    pub async fn begin_stop(&self) {
        self.handle.stop_begun.store(true, Ordering::Release);

        let _ = tokio::time::timeout(REPAIR_TIMEOUT, async {
            while self.handle.query(Consistency::Stale, |view| view.member.is_repairing()).await
                == Ok(true)
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        let limit = tokio::time::Instant::now() + Duration::from_millis(LEADERSHIP_TRANSFER_MS);
        let leads = |view: &View<'_>| view.member.is_leader();
        if !self.handle.resign().await {
            return;
        }
        while tokio::time::Instant::now() < limit
            && self.handle.query(Consistency::Stale, leads).await == Ok(true)
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Writes a snapshot if that makes the next start faster, and time allows.
    pub async fn save_state(&self) {
        let save = async {
            if self
                .handle
                .query(Consistency::Stale, |view| view.member.wants_snapshot_at_stop())
                .await?
            {
                let index = self.handle.request_snapshot().await?;
                while self
                    .handle
                    .query(Consistency::Stale, |view| view.member.status().snapshot_index)
                    .await?
                    < index
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
            Ok::<_, RequestError>(())
        };
        let _ = tokio::time::timeout(SNAPSHOT_TIMEOUT, save).await;
    }

    /// Stops the driver and joins its threads, which releases the data directory.
    pub async fn stop(&self) -> DriverExit {
        self.handle.stopping.store(true, Ordering::Release);
        let _ = self.handle.send_waiting(DriverEvent::Stop).await;
        let ending = self.ended().await;
        let threads = std::mem::take(&mut *lock(&self.threads));
        for thread in threads {
            let _ = thread.join();
        }
        ending
    }
}

struct JobQueues {
    ordered: Sender<Job>,
    /// For replays, which must not wait behind a snapshot.
    urgent: Sender<Job>,
}

/// A worker thread: runs the disk jobs that would block the driver.
fn run_worker(mut disk: FsDisk, jobs: &Receiver<Job>, events: &LoopSender<DriverLoop>) {
    for job in jobs {
        let done = run_job(&mut disk, job);
        if events.send(DriverEvent::JobDone(done)).is_err() {
            return;
        }
    }
}

async fn deliver_responses(mut responses: tokio::sync::mpsc::UnboundedReceiver<ResponseBatch>) {
    while let Some(responses) = responses.recv().await {
        responses.deliver();
    }
}

/// True if both are the same alarm, ignoring details that change constantly, such as the free
/// space.
fn is_same(one: &Alarm, other: &Alarm) -> bool {
    match (one, other) {
        (
            Alarm::DiskFull { .. }
            | Alarm::DiskLow { .. }
            | Alarm::SlowDisk { .. }
            | Alarm::Memory { .. },
            _,
        ) => one.kind() == other.kind(),
        (Alarm::DiskFullForRecords { .. } | Alarm::ResultsMissing { .. }, _) => {
            one.kind() == other.kind()
        }
        (Alarm::SecondCluster { .. }, _) => one.kind() == other.kind(),
        (Alarm::ClockSkew { member: one, .. }, Alarm::ClockSkew { member: other, .. }) => {
            one == other
        }
        _ => one == other,
    }
}

pub struct DriverLoop {
    member: Member<FsDisk>,
    wall: WallClock,
    transport: PeerTransport,
    /// The version of the peer list that was last sent to the transport.
    peers_version: Option<u64>,
    /// The response queues have received all changes up to this revision.
    published: Revision,
    /// The leader and the term that were logged last.
    logged_leader: (Option<MemberId>, u64),
    dispatcher: Dispatcher,
    waiters: TicketMap<TicketWaiter>,
    renewals: TicketMap<RenewBatch>,
    next_renewal: u64,
    /// The reads of this iteration, which share one read barrier.
    waiting: Vec<(PendingRead, Principal)>,
    reads: ReadScheduler,
    expensive: ExpensiveWrites<PendingWrite>,
    lookups: StoreQueue<PendingWrite>,
    results: StoreQueue<PendingReply>,
    /// What to do if a proposed transaction lacks a valid lookup: repeat it after this many tries,
    /// or report why its lookup has failed.
    retries: TicketMap<Result<(Txn, u8), RuleError>>,
    backup_wait: BackupWait,
    handle: Handle,
    jobs: JobQueues,
    batch_sender: tokio::sync::mpsc::UnboundedSender<ResponseBatch>,
    responses: ResponseBatch,
    effects: Effects,
    /// Signals that this member is ready to serve reads. `None` while the readiness check (a
    /// linearizable read) is in progress, and after it has succeeded.
    ready: Option<oneshot::Sender<()>>,
    stats_due_at: u64,
    /// Alarms that were already logged.
    logged_alarms: Vec<Alarm>,
    /// Whether the state had no write since its newest restart, after the last iteration.
    had_only_started: bool,
    stopping: bool,
    fault: Option<Fault>,
}

impl EventLoop for DriverLoop {
    type Event = DriverEvent;

    fn iterate(&mut self, events: impl Iterator<Item = DriverEvent>) -> IterationResult {
        let mut requests = 0;
        for event in events {
            requests += event.requests();
            self.handle_event(event);
        }
        let next = match self.iterate() {
            Ok(_) if self.stopping => NextIteration::End,
            Ok(wait) => NextIteration::Within(wait),
            Err(fault) => {
                self.fault = Some(fault);
                NextIteration::End
            }
        };
        // Messages to peers are sent by the threads that also serve callers, so a sync must not
        // block those threads. Only in a single-member cluster may a caller's thread run the
        // driver.
        IterationResult { requests, allows_inline: self.member.can_read_now(), next }
    }
}

impl DriverLoop {
    fn new(
        member: Member<FsDisk>,
        clock: fn() -> u64,
        handle: &Handle,
        jobs: JobQueues,
        batch_sender: tokio::sync::mpsc::UnboundedSender<ResponseBatch>,
        transport: PeerTransport,
        ready: oneshot::Sender<()>,
    ) -> Self {
        let published = member.machine().revision();
        handle.published.store(published.0, Ordering::Release);

        Self {
            member,
            wall: WallClock::new(clock),
            transport,
            peers_version: None,
            published,
            logged_leader: (None, 0),
            dispatcher: Dispatcher::new(published),
            waiters: TicketMap::default(),
            renewals: TicketMap::default(),
            next_renewal: 0,
            waiting: Vec::new(),
            reads: ReadScheduler::default(),
            expensive: ExpensiveWrites::default(),
            lookups: StoreQueue::of_lookups(),
            results: StoreQueue::of_results(),
            retries: TicketMap::default(),
            backup_wait: BackupWait::default(),
            handle: handle.clone(),
            jobs,
            batch_sender,
            responses: ResponseBatch::default(),
            effects: Effects::default(),
            ready: Some(ready),
            stats_due_at: 0,
            logged_alarms: Vec::new(),
            had_only_started: false,
            stopping: false,
            fault: None,
        }
    }

    /// Shuts the member down after the last iteration.
    fn end(mut self, queue: &EventQueue<Self>) -> DriverExit {
        if let Some(fault) = self.fault.take() {
            self.fail_all_pending();
            // A member that rejoins may have learned of its peers only in the last iteration.
            self.update_peer_list();
            return self.exit_after(&fault);
        }
        self.refuse_queue(queue);
        self.stop()
    }

    /// Translates a fault into the reason for the driver's exit, and logs it unless it was planned.
    fn exit_after(&self, fault: &Fault) -> DriverExit {
        let reason = fault.to_string();
        let record = self.member.machine().member(MemberId(self.handle.identity.member()));
        let removed_by = record.and_then(|record| record.removed_by);

        // A member stops on purpose if a peer has a newer copy of the data, or if it has left.
        let is_planned = matches!(
            (fault, removed_by),
            (Fault::Superseded { .. }, _) | (Fault::Expelled { .. }, Some(Remover::Itself))
        );
        if !is_planned {
            tracing::error!(%fault, "the member stops");
        }

        match (fault, removed_by) {
            (Fault::Superseded { .. }, _) => DriverExit::Superseded(reason),
            (Fault::Expelled { .. }, Some(by)) => DriverExit::Removed { by, reason },
            // It is still a member, but its data is unusable, so it may rejoin.
            (Fault::Expelled { .. } | Fault::Diverged { .. }, None) => {
                let loss = if self.member.is_empty() { DataLoss::Empty } else { DataLoss::Damaged };
                DriverExit::Lost { loss, reason }
            }
            _ => DriverExit::Fault(reason),
        }
    }

    /// Runs one iteration: propose, persist, apply, reply. Returns how long the driver may sleep.
    fn iterate(&mut self) -> Result<Duration, Fault> {
        // Pass the waiting reads and writes, and the time, to the member.
        self.check_readiness();
        self.barrier();
        // Start the reads of the record store now, so that it works during the sync.
        self.start_store_reads();
        let time = now();
        self.submit_expensive_writes(time);
        self.member.set_wall(self.wall.read(time));

        // Handle the messages of peers, and reply for what that has completed.
        let mut effects = std::mem::take(&mut self.effects);
        let mut send = |to, lane, bytes| self.transport.send(to, lane, bytes);
        let handled = self.member.handle_messages(time, &mut effects, &mut send)?;
        self.publish_and_reply(&mut effects);

        // Propose, sync and apply the new writes. Messages are sent as soon as the member produces
        // them, so a leader replicates entries before its own sync.
        let mut send = |to, lane, bytes| self.transport.send(to, lane, bytes);
        self.member.propose_and_apply(handled, &mut effects, &mut send)?;
        self.publish_and_reply(&mut effects);

        // Carry out the remaining effects: on connections, in the server's log and on the workers.
        self.update_peer_list();
        for (member, reason) in self.member.take_invalid_senders() {
            self.transport.disconnect(member, reason);
        }
        for notice in effects.notices.drain(..) {
            tracing::warn!("{notice}");
        }
        self.log_leader();
        self.backup_wait.log_changes(self.member.machine());
        self.announce_first_write();
        for job in effects.jobs.drain(..) {
            let worker = if job.is_urgent() { &self.jobs.urgent } else { &self.jobs.ordered };
            // The send cannot fail, because the worker thread outlives the driver.
            let _ = worker.send(job);
        }
        let wake_at = effects.wake_at;
        self.effects = effects;

        // Advance the long reads, and then deliver all responses of this iteration together.
        let has_more_slices = self.slices(time);
        let has_resumed_writes = self.resume_held_writes(time);
        let has_failed_store_reads = self.start_store_reads();
        self.flush_responses();

        // Do not sleep while work remains. That includes a new leader's readiness check (a
        // linearizable read), which should run at once.
        let may_be_ready = self.ready.is_some() && self.member.is_leader();
        if has_more_slices || has_resumed_writes || has_failed_store_reads || may_be_ready {
            return Ok(Duration::ZERO);
        }

        // Sleep until the member's next timer, or until a delayed read may run.
        let mut sleep_ms = wake_at.map_or(IDLE_MS, |at| at.0.saturating_sub(now().0)).min(IDLE_MS);
        if let Some(delay) = self.reads.next_release() {
            sleep_ms = sleep_ms.min(delay.as_millis() as u64 + 1);
        }
        Ok(Duration::from_millis(sleep_ms))
    }

    fn publish_and_reply(&mut self, effects: &mut Effects) {
        self.update_identity();
        self.update_access();
        // Watchers get the changes before callers get their replies.
        self.publish(effects);
        for (ticket, completion) in effects.completions.drain(..) {
            self.handle_completion(ticket, completion);
        }
    }

    /// Marks the audited writes that have changed something that watchers see. That
    /// distinguishes a heartbeat that changes the health of a service from a mere renewal.
    fn mark_visible_writes(&mut self, effects: &Effects) {
        for (ticket, completion) in &effects.completions {
            if let Completion::Done(reply) = completion
                && let Some(TicketWaiter::Write(ReplyTo::Audited(audited))) =
                    self.waiters.get_mut(&ticket.number)
            {
                let (write, _) = &mut **audited;
                write.is_visible = effects
                    .changes
                    .binary_search_by_key(&reply.revision, |change| change.record.mod_revision())
                    .is_ok();
            }
        }
    }

    fn publish(&mut self, effects: &mut Effects) {
        self.mark_visible_writes(effects);
        let revision = self.member.machine().revision();
        debug_assert!(
            revision >= self.published,
            "the revision went back from {} to {}",
            self.published.0,
            revision.0
        );
        debug_assert!(
            effects.changes.is_sorted_by_key(|change| change.record.mod_revision()),
            "changes must reach the dispatcher in revision order"
        );
        let mut replaced = None;
        if std::mem::take(&mut effects.restored) {
            // A snapshot has replaced the state, leaving a gap in the change history. Find the last
            // revision before that gap; this iteration may have applied changes before it installed
            // the snapshot.
            let last = effects
                .changes
                .last()
                .map_or(self.published, |change| change.record.mod_revision());
            replaced = Some(self.published.max(last));
        }
        self.dispatcher.publish(
            &effects.changes,
            replaced,
            self.member.machine(),
            &mut self.responses,
        );
        self.published = revision;
        effects.changes.clear();
    }

    fn log_leader(&mut self) {
        let now = self.member.leader();
        if now == self.logged_leader {
            return;
        }
        self.logged_leader = now;
        match now {
            (Some(leader), term) => {
                let message = match self.member.peers().into_iter().find(|(id, ..)| *id == leader) {
                    Some((_, name, _)) => format!("member {name} leads"),
                    None => "this member leads".to_owned(),
                };
                tracing::info!(term, "{message}");
            }
            (None, term) => tracing::info!(term, "no member leads"),
        }
    }

    fn announce_first_write(&mut self) {
        let has_only_started = self.member.machine().has_only_started();
        if std::mem::replace(&mut self.had_only_started, has_only_started) && !has_only_started {
            self.handle.first_write.notify_waiters();
        }
    }

    /// Updates the list of members to connect to, if it has changed.
    fn update_peer_list(&mut self) {
        let version = self.member.peers_version();
        if self.peers_version != Some(version) {
            self.peers_version = Some(version);
            self.transport.wanted.send_replace(self.member.peers());
        }
    }

    /// Passes an event of a peer connection to the member. A reply is dropped if the connection no
    /// longer waits for it.
    fn peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::OwnHello { reply } => {
                let _ = reply.send(self.member.hello(unix_ms()));
            }
            PeerEvent::Greeting { hello, lane, reply } => {
                let wall = unix_ms();
                tracing::debug!(member = hello.name, ?lane, "a member says hello");
                let response =
                    self.member.handle_hello(&hello, wall).map(|()| self.member.hello(wall));
                if let Err(refusal) = &response {
                    // An alarm reports the refusal once. The peer retries constantly, so a warning
                    // would flood the log.
                    tracing::debug!(member = hello.name, "a member was refused: {refusal}");
                }
                let _ = reply.send(response);
            }
            PeerEvent::Closed { member, boot, left } => {
                tracing::debug!(%member, left, "a connection with a member has closed");
                // The peer counts as disconnected only when its last connection has closed.
                if left == 0 {
                    self.member.handle_disconnect(member, boot);
                }
            }
            PeerEvent::Refused { by, refusal } => {
                tracing::debug!(%by, "refused by a member: {refusal}");
                self.member.handle_refusal(by, &refusal);
            }

            // Requests of processes that want to join or rejoin.
            PeerEvent::Joining { member, reply } => {
                let _ = reply.send(self.member.machine().member(member).cloned());
            }
            PeerEvent::Invite { address, reply } => {
                let _ = reply.send(invite::expected_at(&self.member, &address));
            }
            PeerEvent::Rejoin { request, reply } => {
                let _ = reply.send(self.member.handle_rejoin(&request));
            }

            PeerEvent::Frames { from, boot, lane, frames, credit } => {
                tracing::trace!(%from, boot, ?lane, count = frames.len(), "messages");
                for frame in &frames {
                    self.transport.peer_rtt.on_receive(from, frame);
                    self.member.receive(from, frame);
                }
                // Returning the credit lets the connection pass on more frames.
                drop(credit);
            }
        }
    }

    /// Checks readiness with a linearizable read. Its success proves that an entry of the current
    /// term has been applied.
    fn check_readiness(&mut self) {
        let Some(reply) = self.ready.take() else { return };
        match self.member.read() {
            Ok(ticket) => self.add_waiter(ticket, TicketWaiter::Ready(reply)),
            Err(_) => self.ready = Some(reply),
        }
    }

    /// Updates the fields of response headers. The term is that of the newest applied entry.
    fn update_identity(&mut self) {
        let machine = self.member.machine();
        self.handle.identity.advance(
            machine.cluster(),
            machine.position().term.0,
            machine.stamp(),
            self.member.contact_at(),
        );
        self.handle.identity.set_restored_at(machine.restored_at().0);
        self.handle.identity.set_dropped(machine.dropped_bytes());
    }

    /// Publishes users and namespaces before any reply of this iteration, and ends the watches of
    /// callers that have lost their permission.
    fn update_access(&mut self) {
        let machine = self.member.machine();
        if self.handle.access.borrow().matches_state(machine) {
            return;
        }
        self.handle.access.send_replace(Arc::new(AccessView::of(machine)));
        self.dispatcher.recheck_access(machine, &mut self.responses);
    }

    /// Advances incremental work: watch history and long reads. Returns true if more work is ready.
    fn slices(&mut self, time: Millis) -> bool {
        self.dispatcher.tick(time.0, self.published, &mut self.responses);
        let mut is_busy = self.dispatcher.slices(self.member.machine(), &mut self.responses);
        let Self { member, handle, responses, reads, dispatcher, .. } = self;
        is_busy |= reads.slices(&mut ReadContext {
            member,
            identity: &handle.identity,
            responses,
            dispatcher,
        });
        if time.0 >= self.stats_due_at {
            self.stats_due_at = time.0 + 1000;
            self.publish_stats(time);
        }
        is_busy || self.expensive.is_ready()
    }

    /// Logs each alarm once when it begins, and once when it ends.
    fn log_alarms(&mut self, mut alarms: Vec<Alarm>) {
        // The audit log reports its own trouble. It may be blocked on the stream of this log.
        alarms.retain(|alarm| !matches!(alarm, Alarm::AuditLog { .. }));
        for alarm in alarms
            .iter()
            .filter(|alarm| !self.logged_alarms.iter().any(|known| is_same(known, alarm)))
        {
            tracing::warn!("{alarm}");
        }
        // Trouble with the record store is not over when only its cause changes.
        let continues = |known: &Alarm, alarm: &Alarm| {
            is_same(known, alarm)
                || matches!((known, alarm), (Alarm::RecordStore { .. }, Alarm::RecordStore { .. }))
        };
        for known in self
            .logged_alarms
            .iter()
            .filter(|known| !alarms.iter().any(|alarm| continues(known, alarm)))
        {
            tracing::info!("resolved: {known}");
        }
        self.logged_alarms = alarms;
    }

    /// Copies the member's statistics to the handle, where other threads read them without a query.
    /// Also logs changes of the alarms.
    fn publish_stats(&mut self, now: Millis) {
        let status = self.member.status();
        self.log_alarms(status.alarms.clone());

        let machine = self.member.machine();
        let namespaces = machine.namespaces().iter();
        let namespaces = namespaces
            .map(|(id, (name, _))| (name.clone(), machine.usage(*id), machine.open_jobs(*id)));
        let (queues, queues_left_out) = machine.queue_stats();
        let stats = MemberStats {
            status: Some(status),
            health: Some((self.member.health(), std::time::Instant::now())),
            counts: machine.counts(),
            lock_counts: machine.lock_counts(),
            jobs: machine.job_counts(),
            queues: queues.into(),
            queues_left_out,
            idle_ms: self.member.idle_ms(now),
            counters: machine.metrics().clone(),
            memory: machine.memory(),
            memory_by_kind: machine.memory_by_kind(),
            unknown_outcomes: machine.unknown_outcomes(),
            crashes: machine.crash_counts(),
            stored_records: machine.has_store().then(|| machine.stored_records().0),
            backups: machine.backups().to_vec(),
            znodes: machine.znode_count(),
            znode_watches: self.dispatcher.znode_watch_count(),
            namespaces: namespaces.collect(),
            revision: machine.revision().0,
            compacted: machine.compacted().0,
            failed: self.handle.metrics.failed.load(Ordering::Relaxed),
        };

        *lock(&self.handle.stats) = stats;
    }

    /// Routes one event from the queue to the part that handles it.
    fn handle_event(&mut self, event: DriverEvent) {
        match event {
            // Requests and watches of clients.
            DriverEvent::Request { request, principal, caller } => {
                self.request(request, &principal, caller)
            }
            DriverEvent::Requests { principal, requests } => {
                for (request, caller) in requests {
                    self.request(request, &principal, caller);
                }
            }
            DriverEvent::Query { query, cost, consistency, principal } => {
                let reader = match cost {
                    QueryCost::Cheap => ReadTask::Query(query),
                    QueryCost::Expensive => ReadTask::ExpensiveQuery(query),
                };
                self.read(reader, consistency, principal);
            }
            DriverEvent::Slices { request, consistency, principal } => {
                self.read(ReadTask::Slices(request), consistency, principal)
            }
            DriverEvent::Watch(watches) => {
                for watch in watches {
                    self.dispatcher.watch(watch, self.member.machine(), &mut self.responses);
                }
            }
            DriverEvent::Unwatch { response_queue, tag, at } => {
                self.dispatcher.unwatch(&response_queue, tag, at)
            }

            // Workers, peers and maintenance.
            DriverEvent::JobDone(done) => self.member.job_done(done),
            DriverEvent::Peer(event) => self.peer_event(event),
            DriverEvent::TransferLeadership { to, reply } => {
                let result = self.member.request_leadership_transfer(to);
                let _ = reply.send(result.map_err(RequestError::Refused));
            }
            DriverEvent::Resign { reply } => {
                let result = self.member.transfer_leadership(None);
                let _ = reply.send(result.is_ok());
            }
            DriverEvent::WantSnapshot { reply } => {
                let _ = reply.send(self.member.request_snapshot());
            }
            DriverEvent::ReadRecords { file, only, reply } => {
                let ticket = self.member.read_records(file, only);
                self.add_waiter(ticket, TicketWaiter::Records(reply));
            }

            // Findings of the server's tasks, and responses of the record store.
            DriverEvent::ServerAlarms(alarms) => self.member.set_server_alarms(alarms),
            DriverEvent::FoundingObstacle(obstacle) => self.member.set_founding_obstacle(obstacle),
            DriverEvent::ReplaceableMembers(names) => self.member.set_replaceable_members(names),
            DriverEvent::StoreAlarm(alarm) => self.member.set_store_alarm(alarm),
            DriverEvent::LookedUp(response) => self.finish_lookups(&response),
            DriverEvent::ResultsRead(response) => self.finish_results(&response),

            DriverEvent::Wake => {}
            DriverEvent::FailPendingWrites => self.fail_pending_writes(),
            DriverEvent::Stop => self.stopping = true,
        }
    }

    fn request(&mut self, request: Request, principal: &Principal, caller: ReplyTo) {
        match request {
            Request::Write(txn) => self.write(txn, caller, 0),
            Request::Read(read, consistency) => {
                self.read(ReadTask::Read(read, caller), consistency, principal.clone())
            }
            Request::Renew(renewals) => self.renew(renewals, principal, caller),
        }
    }

    /// Serves a stale read at once. A linearizable read waits for the read barrier.
    fn read(&mut self, reader: ReadTask, consistency: Consistency, principal: Principal) {
        // To clients that know a rejoining member, its empty state would look like a deletion.
        let lacks_data =
            matches!(reader, ReadTask::Read(..)) && self.member.machine().cluster() == 0;
        match consistency {
            Consistency::Stale if !lacks_data => self.serve(PendingRead::Read(reader), principal),
            _ => self.waiting.push((PendingRead::Read(reader), principal)),
        }
    }

    /// Sends a transaction to the log, after the lookups that it needs. It has been proposed
    /// `tries` times before.
    fn write(&mut self, txn: Txn, caller: ReplyTo, tries: u8) {
        let names = if self.handle.store.needs_admission(self.member.machine(), &txn) {
            // The lookup of any name returns a mark.
            Some(vec![Default::default()])
        } else {
            self.member.machine().names_to_look_up(&txn, tries > 0)
        };
        let write =
            PendingWrite { txn, caller, tries: names.is_some().then_some(tries), error: None };
        let names = names.unwrap_or_default();
        let keeps_order =
            !self.lookups.is_empty() && !self.lookups.is_full() && write.is_cancellation();
        if names.is_empty() && !keeps_order {
            self.schedule_write(write);
        } else if self.lookups.is_full() {
            self.responses.reply(write.caller, Err(RequestError::Overloaded));
        } else {
            self.lookups.push(write, names);
        }
    }

    /// Proposes the writes that have waited for the backups, or refuses those that cannot wait any
    /// longer. Returns whether there were any.
    fn resume_held_writes(&mut self, time: Millis) -> bool {
        let due = self.backup_wait.take_due(self.member.machine(), time);
        let has_any = !due.is_empty();
        for write in due {
            if write.is_over(time) {
                self.complete_write(write.caller, Completion::Done(write.refusal));
            } else {
                self.write(write.txn, write.caller, 0);
            }
        }
        has_any
    }

    /// Returns whether calls have failed at once, which leaves work for another iteration.
    fn start_store_reads(&mut self) -> bool {
        let failures = [self.lookups.start(&self.handle), self.results.start(&self.handle)];
        let has_failed = failures.iter().any(Option::is_some);
        failures.into_iter().flatten().for_each(|event| self.handle_event(event));
        has_failed
    }

    /// Continues the writes that have waited for this response of the record store. Each takes its
    /// rows, or the store's error, with it.
    fn finish_lookups(&mut self, response: &StoreResponse) {
        for (mut write, names) in self.lookups.finish() {
            match response {
                Ok(rows) => write.txn.lookups = rows.lookups(&names),
                Err(cause) => write.error = Some(RuleError::store_unavailable(cause)),
            }

            // Wiped members would take old keys for new ones, and only the store can reveal that.
            // While this is in doubt, a write with an unknown key needs admission. It must be
            // retried if this member may merely lag behind the store.
            let machine = self.member.machine();
            let store = &self.handle.store;
            let admission =
                store.needs_admission(machine, &write.txn).then(|| store.admit(machine, response));

            // An abandoned write would grant something to a caller that has left, so it is dropped.
            if write.is_abandoned() || matches!(admission, Some(Admission::Retry)) {
                self.responses.reply(write.caller, Err(RequestError::Overloaded));
            } else if let Some(Admission::Refuse(error)) = admission {
                let reply = Reply {
                    revision: machine.revision(),
                    replayed: false,
                    result: Err(error.into()),
                };
                self.complete_write(write.caller, Completion::Done(reply));
            } else {
                self.schedule_write(write);
            }
        }
    }

    fn finish_results(&mut self, response: &StoreResponse) {
        for (pending, names) in self.results.finish() {
            let rows = response.as_ref().map_err(|cause| RuleError::store_unavailable(cause));
            let found = rows.and_then(|rows| self.member.machine().records_in(rows, &names));
            self.resolve_reply(pending, found);
        }
    }

    fn resolve_reply(
        &mut self,
        pending: PendingReply,
        found: Result<Vec<FinishedRecord>, RuleError>,
    ) {
        let PendingReply { mut reply, records, caller } = pending;
        match found {
            Ok(found) => reply.resolve(&[records, found].concat(), self.member.machine()),
            Err(error) if reply.is_of_single_call() => {
                reply.result = Err(self.handle.store.problem().unwrap_or(error).into())
            }
            // Its other operations may have made changes.
            Err(_) => return self.complete_write(caller, Completion::Unknown),
        }
        self.complete_write(caller, Completion::Done(reply));
    }

    fn schedule_write(&mut self, write: PendingWrite) {
        // A transaction that exceeds the cost limits counts as cheap here, because the member
        // refuses it.
        let keys = self.member.machine().cost(&write.txn).map_or(0, |cost| cost.keys);
        if keys < EXPENSIVE_KEYS_MIN {
            self.submit_write(write);
            return;
        }
        let user = write.txn.principal.clone();
        if let Err(write) = self.expensive.add(&user, write, keys) {
            self.responses.reply(write.caller, Err(RequestError::Overloaded));
        }
    }

    fn submit_write(
        &mut self,
        PendingWrite { txn, caller, tries, error }: PendingWrite,
    ) -> Option<Ticket> {
        if let [tenure_machine::Op::Compact { .. }] = txn.then[..] {
            self.dispatcher.report_progress(self.published, &mut self.responses);
        }
        let retry = tries.map(|tries| error.map_or_else(|| Ok((txn.clone(), tries + 1)), Err));
        let copy = self.member.may_await_backups().then(|| txn.clone());
        self.backup_wait.note_cancellation(&txn);

        match self.member.submit(txn) {
            Ok(ticket) => {
                if let Some(txn) = copy {
                    self.backup_wait.record_proposed(ticket.number, txn);
                }
                self.add_waiter(ticket, TicketWaiter::Write(caller));
                self.retries.extend(retry.map(|retry| (ticket.number, retry)));
                Some(ticket)
            }
            Err(refusal) => {
                self.handle.metrics.failed.fetch_add(1, Ordering::Relaxed);
                self.responses.reply(caller, Err(RequestError::Refused(refusal)));
                None
            }
        }
    }

    fn submit_expensive_writes(&mut self, time: Millis) {
        while let Some((write, keys)) = self.expensive.next(time.0) {
            if let Some(ticket) = self.submit_write(write) {
                self.expensive.started(ticket.number, keys, time.0);
            }
        }
    }

    /// Renews sessions. This member may not have applied a new session or a logout yet. If that
    /// could affect the result, the renewals wait at the read barrier.
    fn renew(&mut self, renewals: Renewals, principal: &Principal, caller: ReplyTo) {
        let machine = self.member.machine();
        let is_known = |(session, _): &SessionRef| {
            machine.session_exists(renewals.api, renewals.namespace, *session)
        };
        let can_authorize = machine.access_mode() == AccessMode::Off || self.member.is_leader();
        if can_authorize && renewals.sessions.iter().all(is_known) {
            self.renew_now(&renewals, principal, caller);
        } else {
            self.waiting.push((PendingRead::Renew(renewals, caller), principal.clone()));
        }
    }

    /// Starts the renewals of a batch of sessions. The caller gets one reply, when each of them has
    /// been renewed or refused.
    fn renew_now(
        &mut self,
        Renewals { api, namespace, sessions }: &Renewals,
        principal: &Principal,
        caller: ReplyTo,
    ) {
        self.next_renewal += 1;
        let number = self.next_renewal;
        let batch = RenewBatch {
            replies: vec![None; sessions.len()],
            left: sessions.len(),
            failed: None,
            revision: self.member.machine().revision(),
            caller,
        };
        if batch.left == 0 {
            return self.finish_renewals(batch);
        }
        self.renewals.insert(number, batch);

        for (index, &(session, token)) in sessions.iter().enumerate() {
            let machine = self.member.machine();
            let permission = match token {
                // Querying the remaining time of a session needs no permission.
                TTL_QUERY => Ok(()),
                _ if !machine.session_exists(*api, *namespace, session) => {
                    Err(Rejection::SessionExpired { session })
                }
                _ => machine
                    .may_use(principal.principal_ref_in(machine), *namespace, session)
                    .map_err(Rejection::from),
            };
            if let Err(refusal) = permission {
                self.complete_renewal(number, index, Completion::Renewed(Err(refusal)));
                continue;
            }

            let ticket = self.member.renew(session, token);
            self.add_waiter(ticket, TicketWaiter::Renew { batch: number, index });
        }
    }

    fn finish_renewals(&mut self, batch: RenewBatch) {
        // Callers match replies to sessions by position.
        let is_complete = batch.failed.is_some() || batch.replies.iter().all(Option::is_some);
        assert!(is_complete, "a batch of renewals finished without a reply for each session");
        let outcome = match batch.failed {
            Some(failure) => Err(failure),
            None => Ok(DriverReply::Renewed(
                batch.replies.into_iter().flatten().collect(),
                batch.revision,
            )),
        };
        self.responses.reply(batch.caller, outcome);
    }

    /// Starts the reads of this iteration behind one shared read barrier.
    fn barrier(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting);
        if self.member.can_read_now() {
            // A single member need not confirm its leadership, so its reads do not wait for
            // concurrent writes.
            return waiting.into_iter().for_each(|(read, principal)| self.serve(read, principal));
        }
        match self.member.read() {
            Ok(ticket) => self.add_waiter(ticket, TicketWaiter::Barrier(waiting)),
            Err(refusal) => self.fail(waiting, &RequestError::Refused(refusal)),
        }
    }

    fn fail(&mut self, waiting: Vec<(PendingRead, Principal)>, failure: &RequestError) {
        waiting.into_iter().for_each(|(read, _)| read.fail(failure, &mut self.responses));
    }

    fn serve(&mut self, read: PendingRead, principal: Principal) {
        match read {
            PendingRead::Renew(renewals, caller) => self.renew_now(&renewals, &principal, caller),
            PendingRead::Read(reader) => {
                let Self { member, handle, responses, reads, dispatcher, .. } = self;
                reads.serve(
                    reader,
                    principal,
                    &mut ReadContext { member, identity: &handle.identity, responses, dispatcher },
                );
            }
        }
    }

    fn add_waiter(&mut self, ticket: Ticket, waiter: TicketWaiter) {
        let replaced = self.waiters.insert(ticket.number, waiter);
        assert!(replaced.is_none(), "ticket {} was issued for two requests", ticket.number);
    }

    /// Passes the outcome of a ticket to the write, renewal or reads that wait for it.
    fn handle_completion(&mut self, ticket: Ticket, completion: Completion) {
        self.expensive.completed(ticket.number);
        let retry = self.retries.remove(&ticket.number);
        let copy = self.backup_wait.take_proposed(ticket.number);

        // A write has no waiter after `fail_pending_writes`.
        let Some(waiter) = self.waiters.remove(&ticket.number) else { return };
        debug_assert!(
            waiter.expects(&completion),
            "ticket {} completed as another kind of request",
            ticket.number
        );

        match waiter {
            TicketWaiter::Write(caller) => match (completion, retry, copy) {
                // The write was rejected only because it needs another lookup in the record store.
                (Completion::Done(reply), Some(retry), _)
                    if reply.result.as_ref().is_err_and(Rejection::needs_lookup) =>
                {
                    self.repeat_write(caller, reply, retry);
                }
                (Completion::Done(reply), _, Some(txn))
                    if reply.result.as_ref().is_err_and(Rejection::awaits_backups) =>
                {
                    self.backup_wait.hold(txn, caller, reply, now());
                }
                (completion, ..) => self.complete_write(caller, completion),
            },
            TicketWaiter::Renew { batch, index } => self.complete_renewal(batch, index, completion),
            TicketWaiter::Barrier(waiting) => match completion {
                Completion::ReadReady => {
                    for (read, principal) in waiting {
                        self.serve(read, principal);
                    }
                }
                Completion::Refused(refusal) => self.fail(waiting, &RequestError::Refused(refusal)),
                _ => self.fail(waiting, &RequestError::Unknown),
            },
            TicketWaiter::Records(reply) => drop(reply.send(completion)),
            TicketWaiter::Ready(reply) => match completion {
                Completion::ReadReady => drop(reply.send(())),
                // The cluster has no leader yet, so retry the read.
                _ => self.ready = Some(reply),
            },
        }
    }

    /// Looks the keys of a refused transaction up again, unless that cannot help.
    fn repeat_write(
        &mut self,
        caller: ReplyTo,
        mut reply: Reply,
        retry: Result<(Txn, u8), RuleError>,
    ) {
        match (retry, self.handle.store.problem()) {
            (Err(error), _) | (_, Some(error)) => reply.result = Err(error.into()),
            (Ok((txn, tries)), None) if tries < TRIES_MAX && !self.stopping => {
                return self.write(txn, caller, tries);
            }
            (Ok(_), None) => {}
        }
        self.complete_write(caller, Completion::Done(reply));
    }

    fn complete_write(&mut self, caller: ReplyTo, completion: Completion) {
        let Completion::NeedsStore { reply, records } = completion else {
            let outcome = self.write_result(completion).map(DriverReply::Write);
            return self.responses.reply(caller, outcome);
        };

        // The reply needs results that must first be read from the record store.
        let names = reply.names_in_store(&records, self.member.machine());
        let pending = PendingReply { reply, records, caller };
        if self.results.is_full() {
            self.resolve_reply(
                pending,
                Err(RuleError::store_unavailable("too many calls wait for it")),
            );
        } else {
            self.results.push(pending, names);
        }
    }

    fn write_result(&self, completion: Completion) -> Result<WriteResult, RequestError> {
        match completion {
            Completion::Done(mut reply) => {
                if let Ok(result) = &mut reply.result {
                    self.fill_in_times(&mut result.results);
                }
                let created_session =
                    reply.result.as_ref().ok().and_then(|result| match result.results.first() {
                        Some(OpReply::SessionCreated { id, .. }) => Some(*id),
                        _ => None,
                    });
                let remaining_ms = created_session
                    .and_then(|session| self.member.remaining_ms(session, now()))
                    .unwrap_or(0);
                Ok(WriteResult { reply, remaining_ms })
            }
            Completion::Refused(refusal) => Err(RequestError::Refused(refusal)),
            // A write cannot have any other kind of completion.
            _ => Err(RequestError::Unknown),
        }
    }

    /// Fills in each session's remaining TTL in the results, because that time is not in the log.
    fn fill_in_times(&self, results: &mut [OpReply]) {
        for result in results {
            match result {
                OpReply::Call(reply) => {
                    if let Some((session, remaining_ms)) = reply.held_session() {
                        *remaining_ms = self.member.remaining_ms(session, now()).unwrap_or(0);
                    }
                }
                OpReply::Txn(reply) => self.fill_in_times(&mut reply.results),
                _ => {}
            }
        }
    }

    fn complete_renewal(&mut self, number: u64, index: usize, completion: Completion) {
        let batch = self
            .renewals
            .get_mut(&number)
            .expect("a batch stays until its last renewal has completed");
        assert!(
            batch.replies[index].is_none(),
            "renewal {index} of batch {number} completed twice"
        );
        match completion {
            Completion::Renewed(renewal) => {
                let machine = self.member.machine();
                let yields = |session| machine.locks_to_yield(session);
                let renewed = renewal
                    .map(|renewal| RenewedSession { yields: yields(renewal.session), renewal });
                batch.replies[index] = Some(renewed);
            }
            Completion::Refused(refusal) => batch.failed = Some(RequestError::Refused(refusal)),
            _ => batch.failed = Some(RequestError::Unknown),
        }
        batch.left -= 1;
        if batch.left == 0
            && let Some(batch) = self.renewals.remove(&number)
        {
            self.finish_renewals(batch);
        }
    }

    /// Delivers the responses of this iteration. If there are several callers, one task wakes them
    /// all.
    fn flush_responses(&mut self) {
        self.responses.complete();
        self.handle.published.store(self.published.0, Ordering::Release);
        if self.responses.is_empty() {
            return;
        }
        let responses = std::mem::take(&mut self.responses);
        if responses.is_single() {
            responses.deliver();
        } else {
            let _ = self.batch_sender.send(responses);
        }
    }

    /// Shuts down gracefully. Pending proposals fail with an unknown outcome.
    fn stop(mut self) -> DriverExit {
        let mut effects = std::mem::take(&mut self.effects);
        let transport = &self.transport;
        let stopped = self
            .member
            .stop(now(), &mut effects, &mut |to, lane, bytes| transport.send(to, lane, bytes));
        self.publish(&mut effects);
        for (ticket, completion) in effects.completions {
            self.handle_completion(ticket, completion);
        }
        self.fail_all_pending();
        match stopped {
            Ok(()) => DriverExit::Stopped,
            Err(fault) => DriverExit::Fault(fault.to_string()),
        }
    }

    /// Fails pending writes with an unknown outcome. Without a majority they stay in the log, and
    /// may still be committed without this member noticing.
    fn fail_pending_writes(&mut self) {
        let is_change =
            |_: &u64, waiter: &mut TicketWaiter| matches!(waiter, TicketWaiter::Write(_));
        for (_, waiter) in self.waiters.extract_if(is_change) {
            if let TicketWaiter::Write(caller) = waiter {
                self.responses.reply(caller, Err(RequestError::Unknown));
            }
        }
    }

    /// Fails all pending requests, because the driver is ending.
    fn fail_all_pending(&mut self) {
        // A write that the member has accepted may still commit, so its outcome is unknown.
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            match waiter {
                TicketWaiter::Write(caller) => {
                    self.responses.reply(caller, Err(RequestError::Unknown))
                }
                TicketWaiter::Renew { batch, index } => {
                    self.complete_renewal(batch, index, Completion::Unknown)
                }
                TicketWaiter::Barrier(waiting) => self.fail(waiting, &RequestError::Stopping),
                // Dropping the sender wakes the task that waits for it.
                TicketWaiter::Ready(_) | TicketWaiter::Records(_) => {}
            }
        }

        // Reads, and writes that still wait to be proposed, have had no effect.
        let waiting = std::mem::take(&mut self.waiting);
        self.fail(waiting, &RequestError::Stopping);
        self.reads.end(&mut self.responses);
        for write in self.expensive.take_all().chain(self.lookups.take_all()) {
            self.responses.reply(write.caller, Err(RequestError::Stopping));
        }
        for write in self.backup_wait.take_all() {
            self.responses.reply(write.caller, Err(RequestError::Stopping));
        }

        // These writes were applied, but their replies lack results from the record store.
        for pending in self.results.take_all() {
            self.responses.reply(pending.caller, Err(RequestError::Unknown));
        }

        self.flush_responses();
    }

    /// Refuses requests that arrived after the last iteration.
    fn refuse_queue(&mut self, queue: &EventQueue<Self>) {
        for event in queue.ready() {
            match event {
                DriverEvent::Request { caller, .. } => {
                    self.responses.reply(caller, Err(RequestError::Stopping))
                }
                DriverEvent::Requests { requests, .. } => {
                    for (_, caller) in requests {
                        self.responses.reply(caller, Err(RequestError::Stopping));
                    }
                }
                DriverEvent::Query { query, .. } => query(Err(RequestError::Stopping)),
                _ => {}
            }
        }
    }
}

impl std::fmt::Display for DriverExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Stopped => f.write_str("stopped"),
            Self::Fault(reason)
            | Self::Superseded(reason)
            | Self::Lost { reason, .. }
            | Self::Removed { reason, .. } => f.write_str(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The readiness check is a read, which is refused without a leader. The driver must
    /// then retry it.
    #[test]
    fn a_member_becomes_ready_after_a_refused_read() {
        let directory = tempfile::tempdir().unwrap();
        let config =
            crate::Config { data_dir: directory.path().to_owned(), ..crate::Config::default() };
        let mut disk = FsDisk::open(&config.data_dir, config.fsync).unwrap();
        let own =
            tenure_replica::Config::alone(tenure_machine::MemberId(1), &config.name, 1, [1; 32]);
        let member = Member::open(disk.clone(), own, now()).unwrap();
        let (handle, _) = Handle::without_driver(8);
        let (urgent, job_queue) = std::sync::mpsc::channel();
        let jobs = JobQueues { ordered: urgent.clone(), urgent };
        let (batch_sender, _) = tokio::sync::mpsc::unbounded_channel();
        let (ready, mut is_ready) = oneshot::channel();
        let transport = PeerTransport {
            peers: Arc::default(),
            peer_rtt: Arc::default(),
            wanted: tokio::sync::watch::Sender::new(Vec::new()),
        };
        let mut driver =
            DriverLoop::new(member, unix_ms, &handle, jobs, batch_sender, transport, ready);
        let until = now().0 + 10_000;
        let mut iterate = |driver: &mut DriverLoop| {
            assert!(now().0 < until, "the member did not become ready");
            driver.iterate().unwrap();
            while let Ok(job) = job_queue.try_recv() {
                driver.handle_event(DriverEvent::JobDone(run_job(&mut disk, job)));
            }
        };
        driver.check_readiness();
        while driver.waiters.is_empty() {
            iterate(&mut driver);
            driver.check_readiness();
        }
        let number = *driver.waiters.keys().next().unwrap();
        let ticket = Ticket { number, member: driver.member.status().member, boot: 0 };
        driver.handle_completion(
            ticket,
            Completion::Refused(tenure_replica::AdmissionError::NoQuorum),
        );
        while let Err(error) = is_ready.try_recv() {
            assert_eq!(error, oneshot::error::TryRecvError::Empty, "the sender was dropped");
            iterate(&mut driver);
        }
    }
}
