//! Requests to the driver, their replies, and the handle that sends them.
//!
//! A protocol sends a [`Request`] and receives a [`DriverReply`]. It reads any other information
//! about the member with a query: a function that runs on the driver's thread.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_machine::{
    Counts, FinishedRecord, JobCounts, Key, LockCounts, Machine, MachineMetrics, MemberId, Memory,
    NameHash, NamespaceId, PrincipalRef, QueueStats, Range, RangeReply, Record, Rejection, Reply,
    Revision, SessionApi, SessionId, SessionToken, Span, Txn, TxnReply, Usage,
};
use tenure_replica::{
    AdmissionError, Alarm, Completion, Health, Member, Millis, Renewal, Status, TTL_QUERY,
};
use tokio::sync::oneshot;

use crate::audit::AuditEntry;
use crate::config::WriteHook;
use crate::driver::disk_fs::FsDisk;
use crate::driver::event_loop::{DriverEvent, DriverLoop};
#[cfg(test)]
use crate::driver::executor::{self, EventQueue};
use crate::driver::executor::{EnqueueError, LoopSender};
use crate::driver::identity::Identity;
use crate::driver::peer_rtt::PeerRtt;
use crate::driver::principal::{AccessView, Principal};
use crate::driver::response_queue::{Outcome, ReplyTo, ResponseQueue, Tag};
use crate::limits::memory_budget;
use crate::limits::offload::offload;
use crate::lock;
use crate::metrics::{DurationHistogram, ScheduleMetrics};
use crate::peers::PeerEvent;
use crate::record_store::StoreClient;
use crate::snapshot::SnapshotPacer;
use crate::tasks::quorum_loss::ServiceState;
use crate::watch::dispatcher::WatchRequest;
use crate::watch::range_index::WatcherId;
use crate::watch::znode_watches::ZnodeWatcher;
use tenure_machine::QueryContext;

/// Why a request got no reply from the state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestError {
    /// The queue to the driver is full; nothing was run.
    Overloaded,
    /// The member refused the request; nothing was run.
    Refused(AdmissionError),
    /// The request was proposed, but this member does not know the outcome.
    Unknown,
    /// The server is stopping; nothing was run.
    Stopping,
    /// The caller lacks permission to read the requested data.
    Denied(Box<tenure_machine::RuleError>),
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Overloaded | Self::Refused(AdmissionError::Overloaded) => {
                f.write_str("this member has too many waiting requests: try again later")
            }
            Self::Stopping | Self::Refused(AdmissionError::Stopping) => {
                f.write_str("this member is stopping")
            }
            Self::Unknown => {
                f.write_str("the response was lost: the call may or may not have taken effect")
            }
            Self::Refused(AdmissionError::Memory(overload)) => {
                write!(
                    f,
                    "the state is full ({overload}, --memory-hard-limit), because its history is \
                     not compacted yet: try again, or compact it; deleting and releasing still work"
                )
            }
            Self::Refused(AdmissionError::DiskFull) => {
                f.write_str("the disk of this member is full; deleting and releasing still work")
            }
            Self::Refused(error) => error.fmt(f),
            Self::Denied(error) => f.write_str(&error.reason),
        }
    }
}

/// How current the state that a read sees must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that completed before it began. It waits for a read barrier, so it
    /// needs a leader with a majority.
    Linearizable,
    /// The read is served at once from this member's state, which may be behind. etcd calls this
    /// "serializable".
    Stale,
}

impl Consistency {
    /// Converts the `stale` or `consistency` flag of a request.
    pub fn stale_if(is_stale: bool) -> Self {
        if is_stale { Self::Stale } else { Self::Linearizable }
    }

    pub fn is_stale(self) -> bool {
        self == Self::Stale
    }
}

/// A request from a protocol to the driver.
pub enum Request {
    Write(Txn),
    Read(Read, Consistency),
    Renew(Renewals),
}

impl Request {
    /// Adds the caller to the request.
    fn with_principal(mut self, principal: &Principal) -> Self {
        if let Self::Write(txn) | Self::Read(Read::Txn(txn), _) = &mut self {
            principal.attach_to(txn);
        }
        self
    }

    /// The destination of the reply. For a write, that includes the audit log.
    fn reply_to(&self, caller: ReplyTo, entry: Option<&Arc<AuditEntry>>) -> ReplyTo {
        match (self, entry) {
            (Self::Write(txn), Some(entry)) => {
                ReplyTo::Audited(Box::new((entry.begin_write(txn.may_wait()), caller)))
            }
            _ => caller,
        }
    }
}

/// A request of a stream, with its tag and its own audit log entry, if it has one.
pub type AuditedRequest = (Tag, Request, Option<Arc<AuditEntry>>);

pub enum Read {
    Get(Key),
    Range(Box<Range>),
    Txn(Txn),
    /// A protocol-specific read, only for callers with a response queue. The reply returns the same
    /// `CustomRead` object after it has run.
    Custom(Box<dyn CustomRead>),
}

impl Read {
    /// The keys that the read covers. `None` if its permissions are checked elsewhere.
    pub(crate) fn span(&self) -> Option<Span> {
        match self {
            Self::Get(key) => Some(Span::one(key.clone())),
            Self::Range(range) => Some(range.span.clone()),
            Self::Txn(_) | Self::Custom(_) => None,
        }
    }

    pub fn namespace(&self) -> NamespaceId {
        match self {
            Self::Get(key) => Key::namespace_of(key.as_bytes()),
            Self::Range(range) => Key::namespace_of(range.span.start.as_bytes()),
            Self::Txn(txn) => txn.namespace,
            Self::Custom(_) => NamespaceId::DEFAULT,
        }
    }
}

pub enum DriverReply {
    Write(WriteResult),
    /// The result of a read, and the newest revision that it saw.
    Read(Result<ReadResult, Rejection>, Revision),
    /// The renewal results in request order, and the newest revision when the request arrived. A
    /// renewed session may have ended since, but it was alive at that revision.
    Renewed(Vec<RenewReply>, Revision),
}

/// The reply to a write, and the remaining time of the session that it created.
pub struct WriteResult {
    pub reply: Reply,
    pub remaining_ms: u64,
}

pub enum ReadResult {
    Record(Option<Record>),
    Range(RangeResult),
    Txn(TxnReply),
    Custom(Box<dyn CustomRead>),
}

/// Whether a query runs at once, or takes turns with other expensive reads.
#[derive(Clone, Copy)]
pub enum QueryCost {
    Cheap,
    Expensive,
}

/// The result of a range read.
pub struct RangeResult {
    pub(crate) reply: RangeReply,
    /// The range, if its records still have to be sorted or filtered.
    pub(crate) unfinished: Option<Box<Range>>,
}

impl RangeResult {
    pub fn finish(self) -> RangeReply {
        match self.unfinished {
            Some(range) => range.finish(self.reply.records, self.reply.count),
            None => self.reply,
        }
    }
}

/// The reply to a read: its result, and the newest revision that it saw.
pub type ReadReply<T> = Result<(Result<T, Rejection>, Revision), RequestError>;

pub type RenewReply = Result<RenewedSession, Rejection>;

/// A successful session renewal, with the locks that the session is asked to release.
#[derive(Clone)]
pub struct RenewedSession {
    pub renewal: Renewal,
    /// The locks that the session should release to a waiter.
    pub yields: Vec<Box<[u8]>>,
}

/// A session id and its incarnation, which distinguishes sessions that reuse the id. 0 means the
/// current incarnation.
pub type SessionRef = (SessionId, SessionToken);

/// Sessions of one namespace to renew.
pub struct Renewals {
    /// The caller's API. Sessions that it cannot use count as ended.
    pub api: SessionApi,
    pub namespace: NamespaceId,
    pub sessions: Vec<SessionRef>,
}

impl Renewals {
    /// Renews sessions in the default namespace, which holds those of all compatible APIs.
    pub fn of(api: SessionApi, sessions: Vec<SessionRef>) -> Self {
        Self { api, namespace: NamespaceId::DEFAULT, sessions }
    }
}

/// What a query can see of the member. Queries run on the driver's thread, so they must be short.
pub struct View<'a> {
    pub machine: &'a Machine,
    pub member: &'a Member<FsDisk>,
    pub identity: &'a Identity,
    pub now: Millis,
    /// The caller's identity. A query that returns object names must check that the caller may see
    /// them.
    pub principal: PrincipalRef<'a>,
}

pub(crate) type QueryFn = Box<dyn FnOnce(Result<&View<'_>, RequestError>) + Send>;

/// A read that a protocol implements itself, including the permission check.
pub trait CustomRead: std::any::Any + Send + Sync {
    /// Runs on the driver's thread, so nothing changes between reading a znode and watching it.
    fn run(&mut self, view: &View<'_>, watcher: ZnodeWatcher<'_>);

    /// Whether one request names many objects, so that it may take much longer than most.
    fn is_bulk(&self) -> bool;
}

/// A request for a long read: a key range at one revision, delivered in chunks.
pub struct SliceRequest {
    pub(crate) span: Span,
    /// The revision to read at; 0 means the newest.
    pub(crate) revision: i64,
    pub(crate) pieces: tokio::sync::mpsc::Sender<Result<Slice, Rejection>>,
}

/// One chunk of a long (streamed) range read.
pub struct Slice {
    pub records: Vec<Record>,
    /// The newest revision when the read began.
    pub current: Revision,
    pub is_last: bool,
}

/// Receives the chunks of a long (streamed) range read.
pub struct Slices {
    receiver: tokio::sync::mpsc::Receiver<Result<Slice, Rejection>>,
    events: LoopSender<DriverLoop>,
}

impl Slices {
    /// Returns the next chunk. `None` before the last chunk means that the server is stopping.
    pub async fn next(&mut self) -> Option<Result<Slice, Rejection>> {
        let piece = self.receiver.recv().await;
        // Wake the driver, which may be asleep because the chunk channel was full. If its event
        // queue is full, the driver is awake anyway.
        let _ = self.events.try_send(DriverEvent::Wake);
        piece
    }
}

/// The driver's counters, for metrics.
#[derive(Debug, Default)]
pub struct DriverMetrics {
    pub requests: AtomicU64,
    /// Calls of clients, and requests on their streams. Those of the dashboard do not count.
    pub client_requests: AtomicU64,
    pub overloaded: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub schedules: ScheduleMetrics,
}

/// Statistics about the member, updated about once a second.
#[derive(Clone, Debug, Default)]
pub struct MemberStats {
    pub status: Option<Status>,
    /// The health of the cluster, and when this member judged it.
    pub health: Option<(Health, std::time::Instant)>,
    pub counts: Counts,
    pub lock_counts: LockCounts,
    pub jobs: JobCounts,
    pub queues: Arc<[QueueStats]>,
    /// The number of queues that did not fit into `queues`.
    pub queues_left_out: usize,
    /// The time since the newest entry was applied.
    pub idle_ms: u64,
    pub counters: MachineMetrics,
    pub memory: Memory,
    pub memory_by_kind: [(&'static str, u64); 10],
    pub unknown_outcomes: u64,
    pub blocking_outcomes: u64,
    /// The numbers of crashed elections and services.
    pub crashes: [(&'static str, u64); 2],
    /// `None` without a record store.
    pub stored_records: Option<u64>,
    pub backups: Vec<tenure_machine::v1::BackupStatus>,
    pub znodes: u64,
    pub znode_watches: u64,
    /// Name, usage and open jobs of each namespace except `default`.
    pub namespaces: Vec<(Box<str>, Usage, u64)>,
    pub revision: u64,
    pub compacted: u64,
    pub failed: u64,
}

/// Sends requests to the driver. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<DriverShared>,
    /// The principal on whose behalf requests are sent.
    pub principal: Principal,
    /// The current call's audit log entry, if it has one. It gets the outcome of each write.
    pub audit_entry: Option<Arc<AuditEntry>>,
    /// The server's write hook, if it has one, with the address of the current caller.
    pub(crate) write_hook: Option<Arc<(Arc<dyn WriteHook>, SocketAddr)>>,
}

impl std::ops::Deref for Handle {
    type Target = DriverShared;

    fn deref(&self) -> &DriverShared {
        &self.shared
    }
}

/// What all handles share with the driver. Each call clones a handle, so this is behind one `Arc`.
pub struct DriverShared {
    pub(crate) events: LoopSender<DriverLoop>,
    /// This member's current view of users and namespaces.
    pub access: Arc<tokio::sync::watch::Sender<Arc<AccessView>>>,
    pub identity: Arc<Identity>,
    pub metrics: Arc<DriverMetrics>,
    /// All response queues have received the changes up to this revision.
    pub published: Arc<AtomicU64>,
    /// Whether this member can serve streams: see `quorum_loss.rs`.
    pub service: Arc<tokio::sync::watch::Sender<ServiceState>>,
    pub syncs: Arc<DurationHistogram>,
    pub peer_rtt: Arc<PeerRtt>,
    pub store: StoreClient,
    pub(crate) stats: Arc<Mutex<MemberStats>>,
    pub(crate) stopping: Arc<AtomicBool>,
    pub(crate) stop_begun: Arc<AtomicBool>,
    /// Notified at the first write after a restart. Until a backup has learnt of that write, it
    /// would take a return to older disks for harmless.
    pub first_write: Arc<tokio::sync::Notify>,
    /// Held while a whole record file is read, so that lists cannot fill the memory.
    pub(crate) file_scan: Arc<tokio::sync::Mutex<()>>,
    pub(crate) snapshot_pacer: SnapshotPacer,
}

#[cfg(test)]
impl Handle {
    /// A handle without a driver: the test takes the events from the queue.
    pub(crate) fn without_driver(queue_max: usize) -> (Self, EventQueue<DriverLoop>) {
        let (events, queue) = executor::event_queue(queue_max);
        let handle = Self::new(DriverShared {
            events,
            access: Arc::default(),
            identity: Arc::default(),
            metrics: Arc::default(),
            published: Arc::default(),
            service: Arc::default(),
            syncs: Arc::new(DurationHistogram::new(&[1.0])),
            peer_rtt: Arc::default(),
            stats: Arc::default(),
            stopping: Arc::default(),
            stop_begun: Arc::default(),
            first_write: Arc::default(),
            file_scan: Arc::default(),
            snapshot_pacer: Default::default(),
            store: StoreClient::default(),
        });
        (handle, queue)
    }
}

impl Handle {
    pub(crate) fn new(shared: DriverShared) -> Self {
        Self {
            shared: Arc::new(shared),
            principal: Principal::default(),
            audit_entry: None,
            write_hook: None,
        }
    }

    /// The write hook's decision on a request, if it has to make one.
    fn ask_write_hook(&self, request: &Request) -> Option<BoxFuture<'static, bool>> {
        let (hook, peer) = &**self.write_hook.as_ref()?;
        let Request::Write(txn) = request else { return None };
        Some(hook.allows(*peer, txn))
    }

    /// Lets the time of a single member jump, and waits until its state has seen that.
    pub async fn skip_time(&self, time: Duration) -> Result<(), RequestError> {
        self.send_waiting(DriverEvent::SkipTime(time.as_millis() as u64)).await?;
        self.write(Txn::default()).await.map(drop)
    }

    fn send(&self, event: DriverEvent) -> Result<(), RequestError> {
        self.count(self.events.request(event))
    }

    fn count<T>(&self, sent: Result<T, EnqueueError<DriverEvent>>) -> Result<T, RequestError> {
        self.metrics.requests.fetch_add(1, Ordering::Relaxed);
        match sent {
            Ok(sent) => Ok(sent),
            Err(EnqueueError::Full(_)) => {
                self.metrics.overloaded.fetch_add(1, Ordering::Relaxed);
                Err(RequestError::Overloaded)
            }
            Err(EnqueueError::Disconnected) => Err(RequestError::Stopping),
        }
    }

    /// Sends an event on behalf of a stream, which cannot retry after a refusal. Waits while the
    /// driver's queue is more than half full, to leave capacity for other callers.
    async fn send_low_priority(&self, event: DriverEvent) -> Result<(), RequestError> {
        while self.events.is_half_full() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.send_waiting(event).await
    }

    /// Sends an event that must reach the driver. Waits while the queue is full.
    pub(crate) async fn send_waiting(&self, mut event: DriverEvent) -> Result<(), RequestError> {
        loop {
            match self.events.request(event) {
                Ok(()) => return Ok(()),
                Err(EnqueueError::Disconnected) => return Err(RequestError::Stopping),
                Err(EnqueueError::Full(back)) => event = *back,
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Sends one request and waits for its reply.
    pub async fn request(&self, request: Request) -> Outcome {
        if let Some(is_allowed) = self.ask_write_hook(&request)
            && !is_allowed.await
        {
            return Err(RequestError::Stopping);
        }

        let is_write = matches!(request, Request::Write(_));
        // The driver replies to every caller before it ends, unless it panicked. After a panic, a
        // write may have been applied.
        let error_without_reply =
            if is_write { RequestError::Unknown } else { RequestError::Stopping };

        let (reply, receiver) = oneshot::channel();
        let audit_entry = self.audit_entry.as_ref().filter(|_| is_write);
        let caller = request.reply_to(
            ReplyTo::Call { sender: reply, _memory: memory_budget::call_permit() },
            audit_entry,
        );
        let event = DriverEvent::Request {
            request: request.with_principal(&self.principal),
            principal: self.principal.clone(),
            caller,
        };

        // Queue the request. Awaiting `iteration` may run the driver on this thread.
        let outcome = match self.count(self.events.gather(event)) {
            Ok(iteration) => {
                iteration.await;
                receiver.await.unwrap_or(Err(error_without_reply))
            }
            Err(failure) => Err(failure),
        };

        let is_outcome_known = !matches!(outcome, Err(RequestError::Unknown));
        if is_outcome_known && let Some(entry) = audit_entry {
            entry.outcome_received();
        }
        outcome
    }

    pub async fn write(&self, txn: Txn) -> Result<Reply, RequestError> {
        Ok(self.write_with_ttl(txn).await?.reply)
    }

    /// Like `write`, but also returns the remaining time of a session that it creates.
    pub(crate) async fn write_with_ttl(&self, txn: Txn) -> Result<WriteResult, RequestError> {
        match self.request(Request::Write(txn)).await? {
            DriverReply::Write(written) => Ok(written),
            _ => unreachable!("a write got the reply of another kind of request"),
        }
    }

    /// Sends a write for a caller that has already disconnected. Waits for queue capacity in the
    /// background, and drops the reply. The audit log shows it as a cleanup after the call.
    pub fn write_detached(&self, txn: Txn) {
        let handle = self.clone();
        let entry = self.audit_entry.as_ref().map(|entry| Arc::new(entry.for_cleanup()));
        tokio::spawn(async move {
            let request = Request::Write(txn).with_principal(&handle.principal);
            let caller = ReplyTo::Call { sender: oneshot::channel().0, _memory: None };
            let caller = request.reply_to(caller, entry.as_ref());
            handle
                .send_waiting(DriverEvent::Request {
                    request,
                    principal: handle.principal.clone(),
                    caller,
                })
                .await
        });
    }

    pub(crate) async fn read(&self, read: Read, consistency: Consistency) -> ReadReply<ReadResult> {
        match self.request(Request::Read(read, consistency)).await? {
            DriverReply::Read(found, revision) => Ok((found, revision)),
            _ => unreachable!("a read got the reply of another kind of request"),
        }
    }

    pub async fn range(&self, range: Range, consistency: Consistency) -> ReadReply<RangeReply> {
        match self.read(Read::Range(Box::new(range)), consistency).await? {
            (Ok(ReadResult::Range(RangeResult { reply, unfinished: None })), revision) => {
                Ok((Ok(reply), revision))
            }
            (Ok(ReadResult::Range(ranged)), revision) => {
                // Sorting very many records would block this thread for its other callers.
                let reply = offload(move || ranged.finish()).await.ok_or(RequestError::Stopping)?;
                Ok((Ok(reply), revision))
            }
            (Ok(_), _) => unreachable!("a range got the result of another kind of read"),
            (Err(rejection), revision) => Ok((Err(rejection), revision)),
        }
    }

    pub async fn read_txn(&self, txn: Txn, consistency: Consistency) -> ReadReply<TxnReply> {
        match self.read(Read::Txn(txn), consistency).await? {
            (Ok(ReadResult::Txn(reply)), revision) => Ok((Ok(reply), revision)),
            (Ok(_), _) => unreachable!("a transaction got the result of another kind of read"),
            (Err(rejection), revision) => Ok((Err(rejection), revision)),
        }
    }

    /// Renews sessions. Returns one reply per session, in order, and the newest revision when the
    /// request arrived.
    pub async fn renew(
        &self,
        renewals: Renewals,
    ) -> Result<(Vec<RenewReply>, Revision), RequestError> {
        match self.request(Request::Renew(renewals)).await? {
            DriverReply::Renewed(replies, revision) => Ok((replies, revision)),
            _ => unreachable!("a renewal got the reply of another kind of request"),
        }
    }

    /// Asks the leader for the remaining times of sessions, in milliseconds, without renewing them.
    /// Only the leader tracks deadlines. Sessions that have ended are missing from the result.
    pub async fn remaining_ms_at_leader(
        &self,
        sessions: impl IntoIterator<Item = SessionId>,
    ) -> Result<BTreeMap<SessionId, u64>, RequestError> {
        let queries: Vec<_> = sessions.into_iter().map(|session| (session, TTL_QUERY)).collect();
        let (replies, _) = self.renew(Renewals::of(SessionApi::Native, queries)).await?;
        let renewals = replies.iter().flatten().map(|reply| &reply.renewal);
        Ok(renewals.map(|renewal| (renewal.session, renewal.ttl_ms)).collect())
    }

    /// Sends requests of a stream. The replies arrive in the stream's response queue.
    pub async fn request_all(
        &self,
        queue: &Arc<ResponseQueue>,
        requests: Vec<(Tag, Request)>,
    ) -> Result<(), RequestError> {
        let requests = requests.into_iter().map(|(tag, request)| (tag, request, None));
        self.request_all_audited(queue, requests.collect()).await
    }

    /// Like `request_all`, for requests that have their own lines in the audit log. A write without
    /// an entry of its own uses the stream's.
    pub async fn request_all_audited(
        &self,
        queue: &Arc<ResponseQueue>,
        requests: Vec<AuditedRequest>,
    ) -> Result<(), RequestError> {
        for (_, request, _) in &requests {
            if let Some(is_allowed) = self.ask_write_hook(request)
                && !is_allowed.await
            {
                return Err(RequestError::Stopping);
            }
        }

        let prepare = |(tag, request, entry): AuditedRequest| {
            let entry = entry.as_ref().or(self.audit_entry.as_ref());
            let caller = request.reply_to(ReplyTo::Stream(queue.clone(), tag), entry);
            (request.with_principal(&self.principal), caller)
        };
        let requests: Vec<_> = requests.into_iter().map(prepare).collect();
        self.metrics.requests.fetch_add(requests.len() as u64, Ordering::Relaxed);
        self.metrics.client_requests.fetch_add(requests.len() as u64, Ordering::Relaxed);
        self.send_low_priority(DriverEvent::Requests {
            principal: self.principal.clone(),
            requests,
        })
        .await
    }

    /// Starts watches, or requests their next slices of history.
    pub async fn watch(&self, watches: Vec<WatchRequest>) -> Result<(), RequestError> {
        self.send_low_priority(DriverEvent::Watch(watches)).await
    }

    /// Cancels a live watch. Its response queue stays open.
    pub async fn unwatch(
        &self,
        queue: &Arc<ResponseQueue>,
        tag: Tag,
        at: WatcherId,
    ) -> Result<(), RequestError> {
        self.send_low_priority(DriverEvent::Unwatch { response_queue: queue.clone(), tag, at })
            .await
    }

    /// Runs `query` on the driver's thread, after a read barrier if it is linearizable.
    pub async fn query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.run(query, QueryCost::Cheap, consistency).await
    }

    /// Like `query`, but for queries whose cost depends on the request. They are scheduled round
    /// robin with other expensive reads.
    pub async fn expensive_query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.run(query, QueryCost::Expensive, consistency).await
    }

    async fn run<T: Send + 'static>(
        &self,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
        cost: QueryCost,
        consistency: Consistency,
    ) -> Result<T, RequestError> {
        let (reply, receiver) = oneshot::channel();
        let query: QueryFn = Box::new(move |view| {
            // The query may be expensive, so skip it if the caller has stopped waiting.
            if !reply.is_closed() {
                let _ = reply.send(view.map(query));
            }
        });
        self.send(DriverEvent::Query {
            query,
            cost,
            consistency,
            principal: self.principal.clone(),
        })?;
        receiver.await.unwrap_or(Err(RequestError::Stopping))
    }

    /// Starts a long (streamed) range read, and returns the receiver for its chunks.
    pub fn slices(
        &self,
        span: Span,
        revision: i64,
        consistency: Consistency,
    ) -> Result<Slices, RequestError> {
        let (pieces, receiver) = tokio::sync::mpsc::channel(4);
        let request = SliceRequest { span, revision, pieces };
        self.send(DriverEvent::Slices { request, consistency, principal: self.principal.clone() })?;
        Ok(Slices { receiver, events: self.events.clone() })
    }

    /// Starts a leadership transfer, from any member. If `to` is `None`, the leader chooses. Poll
    /// `status` for the end of the transfer.
    pub async fn transfer_leadership(&self, to: Option<MemberId>) -> Result<(), RequestError> {
        let (reply, receiver) = oneshot::channel();
        self.send(DriverEvent::TransferLeadership { to, reply })?;
        receiver.await.unwrap_or(Err(RequestError::Stopping))
    }

    /// Starts a transfer to another voter if this member leads, and returns whether it did. Unlike
    /// `transfer_leadership`, it never asks another leader, which might choose this member.
    pub(crate) async fn resign(&self) -> bool {
        let (reply, receiver) = oneshot::channel();
        self.send(DriverEvent::Resign { reply }).is_ok() && receiver.await.unwrap_or(false)
    }

    /// Requests a snapshot, and returns a lower bound for its log index. Poll `status` to see when
    /// it is complete.
    pub(crate) async fn request_snapshot(&self) -> Result<u64, RequestError> {
        let (reply, receiver) = oneshot::channel();
        self.send(DriverEvent::WantSnapshot { reply })?;
        receiver.await.map_err(|_| RequestError::Stopping)
    }

    /// Reads one record of a record file, or all. Records that no member has are left out. It does
    /// not check permissions.
    ///
    /// # Errors
    /// An absent member may have records that this one lacks. `Consistency::Stale` accepts that.
    pub async fn read_records(
        &self,
        file: u64,
        only: Option<NameHash>,
        consistency: Consistency,
    ) -> Result<Vec<FinishedRecord>, RequestError> {
        let guard =
            if only.is_none() { Some(self.file_scan.clone().lock_owned().await) } else { None };
        let (reply, receiver) = oneshot::channel();
        self.send(DriverEvent::ReadRecords { file, only, reply })?;
        // The read continues if the caller disconnects, so it keeps the lock.
        let read = tokio::spawn(async move { (receiver.await, guard).0 });
        match read.await {
            Ok(Ok(Completion::Records { records, is_final }))
                if is_final || consistency.is_stale() =>
            {
                Ok(records)
            }
            Ok(Ok(Completion::Refused(error))) => Err(RequestError::Refused(error)),
            Ok(Ok(_)) => Err(RequestError::Refused(AdmissionError::ResultUnavailable)),
            _ => Err(RequestError::Stopping),
        }
    }

    /// Returns a function that passes events of the peer connections to the driver.
    pub fn peer_event_sender(&self) -> impl Fn(PeerEvent) + Send + Sync + 'static {
        let events = self.events.clone();
        move |event| {
            // Ignore send errors: peer events do not matter once the driver has ended.
            let _ = events.send(DriverEvent::Peer(event));
        }
    }

    /// Fails all pending writes with an unknown outcome, because this member can no longer learn
    /// their results.
    pub(crate) async fn fail_pending_writes(&self) {
        let _ = self.send_waiting(DriverEvent::FailPendingWrites).await;
    }

    /// Replaces the alarms that the server has found outside of the data directory.
    pub async fn set_server_alarms(&self, alarms: Vec<Alarm>) {
        let _ = self.send_waiting(DriverEvent::ServerAlarms(alarms)).await;
    }

    /// Replaces the reason why this member must not found a cluster.
    pub async fn set_founding_obstacle(&self, obstacle: Option<String>) {
        let _ = self.send_waiting(DriverEvent::FoundingObstacle(obstacle)).await;
    }

    /// Replaces the names of the members that rejoin by themselves after a removal.
    pub async fn set_replaceable_members(&self, names: std::collections::BTreeSet<String>) {
        let _ = self.send_waiting(DriverEvent::ReplaceableMembers(names)).await;
    }

    /// Returns the member's statistics, which are updated about once a second.
    pub fn stats(&self) -> MemberStats {
        lock(&self.stats).clone()
    }

    /// Ends watches, pipelines and waiting calls, so that a graceful stop does not wait for them.
    pub fn end_streams(&self) {
        self.service.send_replace(ServiceState::Ending);
    }

    /// Whether a graceful stop has begun. The member still serves while it hands over.
    pub fn has_begun_stop(&self) -> bool {
        self.stop_begun.load(Ordering::Acquire)
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

/// Calls `read` with a query context: this member's state and the current times.
pub fn with_query_context<T>(
    view: &View<'_>,
    namespace: NamespaceId,
    read: impl FnOnce(&QueryContext<'_>) -> T,
) -> T {
    let remaining_ms = |session| view.member.remaining_ms(session, view.now).unwrap_or(0);
    read(&QueryContext {
        machine: view.machine,
        namespace,
        wall: view.member.wall(),
        idle_ms: view.member.idle_ms(view.now),
        remaining_ms: &remaining_ms,
        principal: view.principal,
        stored: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_fails_the_request() {
        let (handle, queue) = Handle::without_driver(1);
        assert_eq!(handle.send(DriverEvent::Wake), Ok(()));
        assert_eq!(handle.write(Txn::default()).await.err(), Some(RequestError::Overloaded));
        assert_eq!(handle.query(Consistency::Stale, |_| ()).await, Err(RequestError::Overloaded));
        assert_eq!(handle.metrics.overloaded.load(Ordering::Relaxed), 2);
        drop(queue);
        assert_eq!(handle.write(Txn::default()).await.err(), Some(RequestError::Stopping));
    }

    /// If the driver accepted a request and then died, the caller must not assume that nothing
    /// happened.
    #[tokio::test]
    async fn a_lost_reply_is_an_unknown_outcome() {
        let (handle, queue) = Handle::without_driver(8);
        let caller = tokio::spawn(async move { handle.write(Txn::default()).await.err() });
        while queue.ready().next().is_none() {
            tokio::task::yield_now().await;
        }
        drop(queue);
        assert_eq!(caller.await.unwrap(), Some(RequestError::Unknown));
    }
}
