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

mod lifecycle;
mod pending;
mod publishing;

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tenure_machine::{MemberId, NameHash, Remover, Revision, RuleError, Txn};
use tenure_replica::{Alarm, Completion, DataLoss, Effects, Fault, Job, JobResult, Lane, Member};
use tokio::sync::oneshot;

use crate::clock::{WallClock, now};
use crate::driver::backup_wait::BackupWait;
use crate::driver::disk_fs::FsDisk;
use crate::driver::executor::{EventLoop, EventQueue, IterationResult, NextIteration};
use crate::driver::expensive_requests::ExpensiveWrites;
use crate::driver::handle::{
    Consistency, Handle, QueryCost, QueryFn, RenewReply, Renewals, Request, RequestError,
    SliceRequest,
};
use crate::driver::peer_rtt::PeerRtt;
use crate::driver::principal::Principal;
use crate::driver::reads::{ReadScheduler, ReadTask};
use crate::driver::response_queue::{ReplyTo, ResponseBatch, ResponseQueue, Tag};
use crate::driver::store_calls::{PendingReply, PendingWrite, StoreQueue, StoreResponse};
use crate::peers::{PeerEvent, Peers};
use crate::watch::dispatcher::{Dispatcher, WatchRequest};
use crate::watch::range_index::WatcherId;

pub use self::lifecycle::Driver;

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
    /// Lets the time jump by this many milliseconds.
    SkipTime(u64),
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

struct JobQueues {
    ordered: Sender<Job>,
    /// For replays, which must not wait behind a snapshot.
    urgent: Sender<Job>,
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
            DriverEvent::SkipTime(ms) => {
                self.wall.skipped += ms;
                self.member.skip_time(ms);
            }
            DriverEvent::Stop => self.stopping = true,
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
    use tenure_machine::Ticket;
    use tenure_replica::run_job;

    use super::*;
    use crate::clock::unix_ms;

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
