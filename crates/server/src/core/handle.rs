//! Requests to the driver, their replies, and the handle that sends them.
//!
//! A protocol makes a [`Request`] and gets an [`Answer`] back. Everything else that it needs to
//! know about the member, it reads with a query: a function that runs on the driver's thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_machine::{
    Asker, Counts, JobCounts, Key, LockCounts, Machine, MemberId, Memory, NamespaceId, Range, RangeReply, Record,
    Rejection, Reply, Revision, SessionId, SessionToken, Span, Tallies, Txn, TxnReply, Usage,
};
use tenure_replica::{Member, Millis, Refusal, Renewal, Status};
use tokio::sync::oneshot;

use crate::core::caller::{AccessView, Who};
use crate::core::disk_fs::FsDisk;
use crate::core::dispatcher::Watch;
use crate::core::driver::{Event, Loop};
use crate::core::identity::Identity;
use crate::core::line::{Caller, Line, Outcome, Tag};
use crate::core::majority::Service;
use crate::core::node_watches::NodeWatcher;
use crate::core::span_index::WatcherId;
use crate::core::trips::Trips;
#[cfg(test)]
use crate::core::turns::{self, Queue};
use crate::core::turns::{Events, SendError};
use crate::limits::account;
use crate::limits::apart::in_turn;
use crate::lock;
use crate::metrics::{DurationHistogram, ScheduleFacts};
use crate::peers::PeerEvent;

/// Why a request got no reply from the state machine.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Failure {
    /// The queue to the driver is full; nothing was run.
    Overloaded,
    /// The member refused it; nothing was run.
    Refused(Refusal),
    /// It was proposed, but this member does not know the outcome.
    Unknown,
    /// The server is stopping; nothing was run.
    Stopping,
    /// The caller has no right to see this.
    Denied(Box<tenure_machine::Refusal>),
}

/// What a protocol wants from the state.
pub(crate) enum Request {
    Write(Txn),
    /// If true, this member may answer from its own state, which may be old.
    Read(Read, bool),
    Renew(Renewals),
}

impl Request {
    /// Adds the caller to the request.
    fn signed(mut self, who: &Who) -> Self {
        if let Self::Write(txn) | Self::Read(Read::Txn(txn), _) = &mut self {
            who.sign(txn);
        }
        self
    }
}

pub(crate) enum Read {
    Get(Key),
    Range(Box<Range>),
    Txn(Txn),
    /// Only for a line. It comes back as the reply.
    Custom(Box<dyn CustomRead>),
}

impl Read {
    /// The keys that it reads. `None` if its rights are checked elsewhere.
    pub(crate) fn span(&self) -> Option<Span> {
        match self {
            Self::Get(key) => Some(Span::one(key.clone())),
            Self::Range(range) => Some(range.span.clone()),
            Self::Txn(_) | Self::Custom(_) => None,
        }
    }

    pub(crate) fn namespace(&self) -> NamespaceId {
        match self {
            Self::Get(key) => Key::namespace_of(key.as_bytes()),
            Self::Range(range) => Key::namespace_of(range.span.start.as_bytes()),
            Self::Txn(txn) => txn.namespace,
            Self::Custom(_) => NamespaceId::DEFAULT,
        }
    }
}

pub(crate) enum Answer {
    Written(Written),
    /// What a read has found, and the newest revision that it saw.
    Found(Result<Found, Rejection>, Revision),
    /// In the order of the request, with the newest revision when it arrived. A renewed session may
    /// have ended since, but it was alive at that revision.
    Renewed(Vec<RenewReply>, Revision),
}

/// The reply to a write, and the remaining time of the session that it created.
pub(crate) struct Written {
    pub(crate) reply: Reply,
    pub(crate) remaining_ms: u64,
}

pub(crate) enum Found {
    Record(Option<Record>),
    Range(Ranged),
    Txn(TxnReply),
    Custom(Box<dyn CustomRead>),
}

/// The result of a range read.
pub(crate) struct Ranged {
    pub(crate) reply: RangeReply,
    /// The range, if its records still have to be sorted or filtered.
    pub(crate) unfinished: Option<Box<Range>>,
}

impl Ranged {
    pub(crate) fn finish(self) -> RangeReply {
        match self.unfinished {
            Some(range) => range.finish(self.reply.records, self.reply.count),
            None => self.reply,
        }
    }
}

/// The reply to a read: what it found, and the newest revision it saw.
pub(crate) type ReadReply<T> = Result<(Result<T, Rejection>, Revision), Failure>;

pub(crate) type RenewReply = Result<Renewed, Rejection>;

/// A renewed session, with what its owner should know.
#[derive(Clone)]
pub(crate) struct Renewed {
    pub(crate) renewal: Renewal,
    /// The locks that the session should release to a waiter.
    pub(crate) yields: Vec<Box<[u8]>>,
}

/// A session and its incarnation; 0 stands for the current one.
pub(crate) type SessionRef = (SessionId, SessionToken);

/// Sessions of one namespace to renew.
pub(crate) struct Renewals {
    pub(crate) namespace: NamespaceId,
    pub(crate) sessions: Vec<SessionRef>,
}

/// The leases of etcd's clients are in the default namespace.
impl From<Vec<SessionRef>> for Renewals {
    fn from(sessions: Vec<SessionRef>) -> Self {
        Self { namespace: NamespaceId::DEFAULT, sessions }
    }
}

/// What a query can see of the member. Queries run on the driver's thread, so they must be short.
pub(crate) struct View<'a> {
    pub(crate) machine: &'a Machine,
    pub(crate) member: &'a Member<FsDisk>,
    pub(crate) identity: &'a Identity,
    pub(crate) now: Millis,
    /// The caller. A query that returns names must ask the machine whether the caller may see them.
    pub(crate) asker: Asker<'a>,
}

pub(crate) type Query = Box<dyn FnOnce(Result<&View<'_>, Failure>) + Send>;

/// A read that a protocol carries out itself, including the check of the caller's rights.
pub(crate) trait CustomRead: std::any::Any + Send + Sync {
    /// Runs on the driver's thread, so nothing changes between reading a node and watching it.
    fn run(&mut self, view: &View<'_>, watcher: NodeWatcher<'_>);
}

/// A long read at one revision, delivered in pieces.
pub(crate) struct SliceRequest {
    pub(crate) span: Span,
    /// 0: the newest.
    pub(crate) revision: i64,
    pub(crate) pieces: tokio::sync::mpsc::Sender<Result<Slice, Rejection>>,
}

/// One piece of a long read.
pub(crate) struct Slice {
    pub(crate) records: Vec<Record>,
    /// The newest revision when the read began.
    pub(crate) current: Revision,
    pub(crate) is_last: bool,
}

/// Receives the pieces of a long read.
pub(crate) struct Slices {
    receiver: tokio::sync::mpsc::Receiver<Result<Slice, Rejection>>,
    events: Events<Loop>,
}

impl Slices {
    /// The next piece. An end before the last piece means that the server is stopping.
    pub(crate) async fn next(&mut self) -> Option<Result<Slice, Rejection>> {
        let piece = self.receiver.recv().await;
        // The driver may be asleep because the channel was full. If its queue is full, it is awake
        // anyway.
        let _ = self.events.try_send(Event::Nudge);
        piece
    }
}

/// The driver's counters, for metrics.
#[derive(Debug, Default)]
pub(crate) struct DriverFacts {
    pub(crate) requests: AtomicU64,
    pub(crate) overloaded: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) schedules: ScheduleFacts,
}

/// Figures about the member, updated about once a second.
#[derive(Clone, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) status: Option<Status>,
    pub(crate) counts: Counts,
    pub(crate) lock_counts: LockCounts,
    pub(crate) jobs: JobCounts,
    pub(crate) tallies: Tallies,
    pub(crate) memory: Memory,
    pub(crate) nodes: u64,
    pub(crate) node_watches: u64,
    /// Name, usage and open jobs of each namespace except `default`.
    pub(crate) namespaces: Vec<(Box<str>, Usage, u64)>,
    pub(crate) revision: u64,
    pub(crate) compacted: u64,
    pub(crate) failed: u64,
}

/// Sends requests to the driver. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Handle {
    shared: Arc<DriverShared>,
    /// The caller for whom requests are sent.
    pub(crate) who: Who,
}

impl std::ops::Deref for Handle {
    type Target = DriverShared;

    fn deref(&self) -> &DriverShared {
        &self.shared
    }
}

/// What all handles share with the driver. Each call clones a handle, so this is behind one `Arc`.
pub(crate) struct DriverShared {
    pub(crate) events: Events<Loop>,
    /// Users and namespaces, as this member knows them.
    pub(crate) access: Arc<tokio::sync::watch::Sender<Arc<AccessView>>>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) facts: Arc<DriverFacts>,
    /// All lines have the changes up to this revision.
    pub(crate) published: Arc<AtomicU64>,
    /// Whether this member can serve streams: see `majority.rs`.
    pub(crate) service: Arc<tokio::sync::watch::Sender<Service>>,
    pub(crate) syncs: Arc<DurationHistogram>,
    pub(crate) trips: Arc<Trips>,
    pub(crate) figures: Arc<Mutex<Figures>>,
    pub(crate) stopping: Arc<AtomicBool>,
}

#[cfg(test)]
impl Handle {
    /// A handle without a driver: the test takes the events from the queue.
    pub(crate) fn unserved(queue_max: usize) -> (Self, Queue<Loop>) {
        let (events, queue) = turns::turns(queue_max);
        let handle = Self::new(DriverShared {
            events,
            access: Arc::default(),
            identity: Arc::default(),
            facts: Arc::default(),
            published: Arc::default(),
            service: Arc::default(),
            syncs: Arc::new(DurationHistogram::new(&[1.0])),
            trips: Arc::default(),
            figures: Arc::default(),
            stopping: Arc::default(),
        });
        (handle, queue)
    }
}

impl Handle {
    pub(crate) fn new(shared: DriverShared) -> Self {
        Self { shared: Arc::new(shared), who: Who::default() }
    }

    fn send(&self, event: Event) -> Result<(), Failure> {
        self.count(self.events.request(event))
    }

    fn count<T>(&self, sent: Result<T, SendError<Event>>) -> Result<T, Failure> {
        self.facts.requests.fetch_add(1, Ordering::Relaxed);
        match sent {
            Ok(sent) => Ok(sent),
            Err(SendError::Full(_)) => {
                self.facts.overloaded.fetch_add(1, Ordering::Relaxed);
                Err(Failure::Overloaded)
            }
            Err(SendError::Disconnected) => Err(Failure::Stopping),
        }
    }

    /// For streams, which cannot be refused and retried: leaves half of the queue to other callers.
    async fn send_modestly(&self, event: Event) -> Result<(), Failure> {
        while self.events.is_half_full() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.send_patiently(event).await
    }

    /// For events that must reach the driver: waits for room in the queue.
    pub(crate) async fn send_patiently(&self, mut event: Event) -> Result<(), Failure> {
        loop {
            match self.events.request(event) {
                Ok(()) => return Ok(()),
                Err(SendError::Disconnected) => return Err(Failure::Stopping),
                Err(SendError::Full(back)) => event = *back,
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Sends one request and waits for its reply.
    pub(crate) async fn ask(&self, request: Request) -> Outcome {
        // The driver answers every caller before it ends, unless it panicked. Then a change may
        // have happened.
        let lost = if matches!(request, Request::Write(_)) { Failure::Unknown } else { Failure::Stopping };
        let (reply, answer) = oneshot::channel();
        let caller = Caller::Call { answer: reply, _held: account::of_call() };
        let event = Event::Request { request: request.signed(&self.who), who: self.who.clone(), caller };
        let turn = self.count(self.events.gather(event))?;
        turn.await;
        answer.await.unwrap_or(Err(lost))
    }

    pub(crate) async fn write(&self, txn: Txn) -> Result<Reply, Failure> {
        Ok(self.write_held(txn).await?.reply)
    }

    /// Like `write`, but also returns the remaining time of a session that it creates.
    pub(crate) async fn write_held(&self, txn: Txn) -> Result<Written, Failure> {
        match self.ask(Request::Write(txn)).await? {
            Answer::Written(written) => Ok(written),
            _ => Err(Failure::Unknown),
        }
    }

    /// Sends a write for a caller that has already gone. It waits for room, and drops the reply.
    pub(crate) fn write_detached(&self, txn: Txn) {
        let handle = self.clone();
        tokio::spawn(async move {
            let request = Request::Write(txn).signed(&handle.who);
            let caller = Caller::Call { answer: oneshot::channel().0, _held: None };
            handle.send_patiently(Event::Request { request, who: handle.who.clone(), caller }).await
        });
    }

    pub(crate) async fn read(&self, read: Read, stale: bool) -> ReadReply<Found> {
        match self.ask(Request::Read(read, stale)).await? {
            Answer::Found(found, revision) => Ok((found, revision)),
            _ => Err(Failure::Unknown),
        }
    }

    pub(crate) async fn range(&self, range: Range, serializable: bool) -> ReadReply<RangeReply> {
        match self.read(Read::Range(Box::new(range)), serializable).await? {
            (Ok(Found::Range(Ranged { reply, unfinished: None })), revision) => Ok((Ok(reply), revision)),
            (Ok(Found::Range(ranged)), revision) => {
                // Sorting very many records would block this thread for its other callers.
                let reply = in_turn(move || ranged.finish()).await.ok_or(Failure::Stopping)?;
                Ok((Ok(reply), revision))
            }
            (Ok(_), _) => Err(Failure::Unknown),
            (Err(rejection), revision) => Ok((Err(rejection), revision)),
        }
    }

    pub(crate) async fn read_txn(&self, txn: Txn, serializable: bool) -> ReadReply<TxnReply> {
        match self.read(Read::Txn(txn), serializable).await? {
            (Ok(Found::Txn(reply)), revision) => Ok((Ok(reply), revision)),
            (Ok(_), _) => Err(Failure::Unknown),
            (Err(rejection), revision) => Ok((Err(rejection), revision)),
        }
    }

    /// The replies in the order of the sessions, and the newest revision when the request arrived.
    pub(crate) async fn renew(&self, renewals: Renewals) -> Result<(Vec<RenewReply>, Revision), Failure> {
        match self.ask(Request::Renew(renewals)).await? {
            Answer::Renewed(replies, revision) => Ok((replies, revision)),
            _ => Err(Failure::Unknown),
        }
    }

    /// Sends requests of a stream. The replies come through its line.
    pub(crate) async fn ask_all(&self, line: &Arc<Line>, requests: Vec<(Tag, Request)>) -> Result<(), Failure> {
        let requests: Vec<_> = requests.into_iter().map(|(tag, request)| (tag, request.signed(&self.who))).collect();
        self.facts.requests.fetch_add(requests.len() as u64, Ordering::Relaxed);
        self.send_modestly(Event::Requests { line: line.clone(), who: self.who.clone(), requests }).await
    }

    /// Begins watches, or asks for their next slices of history.
    pub(crate) async fn watch(&self, watches: Vec<Watch>) -> Result<(), Failure> {
        self.send_modestly(Event::Watch(watches)).await
    }

    /// Ends a live watch. Its line continues.
    pub(crate) async fn unwatch(&self, line: &Arc<Line>, tag: Tag, at: WatcherId) -> Result<(), Failure> {
        self.send_modestly(Event::Unwatch { line: line.clone(), tag, at }).await
    }

    /// Runs `query` on the driver's thread, after a read barrier unless `serializable`.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        serializable: bool,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.run(query, false, serializable).await
    }

    /// Like `query`, but for queries whose cost depends on the request. They take turns with other
    /// heavy reads.
    pub(crate) async fn heavy_query<T: Send + 'static>(
        &self,
        serializable: bool,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.run(query, true, serializable).await
    }

    async fn run<T: Send + 'static>(
        &self,
        query: impl FnOnce(&View<'_>) -> T + Send + 'static,
        is_heavy: bool,
        serializable: bool,
    ) -> Result<T, Failure> {
        let (reply, answer) = oneshot::channel();
        let query: Query = Box::new(move |view| {
            // The query may be expensive, so skip it if the caller has gone.
            if !reply.is_closed() {
                let _ = reply.send(view.map(query));
            }
        });
        self.send(Event::Query { query, is_heavy, serializable, who: self.who.clone() })?;
        answer.await.unwrap_or(Err(Failure::Stopping))
    }

    /// Begins a long read; its pieces come through the channel.
    pub(crate) fn slices(&self, span: Span, revision: i64, serializable: bool) -> Result<Slices, Failure> {
        let (pieces, receiver) = tokio::sync::mpsc::channel(4);
        let request = SliceRequest { span, revision, pieces };
        self.send(Event::Slices { request, serializable, who: self.who.clone() })?;
        Ok(Slices { receiver, events: self.events.clone() })
    }

    /// Asks the member to hand leadership over, and returns the chosen member. Poll `status` for
    /// the end of the transfer.
    pub(crate) async fn hand_over(&self, to: Option<MemberId>) -> Result<MemberId, Failure> {
        let (reply, answer) = oneshot::channel();
        self.send(Event::HandOver { to, reply })?;
        answer.await.unwrap_or(Err(Failure::Stopping))
    }

    /// Requests a snapshot, and returns the lowest index that it can have. Poll `status` for its
    /// completion.
    pub(crate) async fn want_snapshot(&self) -> Result<u64, Failure> {
        let (reply, answer) = oneshot::channel();
        self.send(Event::WantSnapshot { reply })?;
        answer.await.map_err(|_| Failure::Stopping)
    }

    /// Returns a function that passes events of the peer connections to the driver.
    pub(crate) fn peer_event_sender(&self) -> impl Fn(PeerEvent) + Send + Sync + 'static {
        let events = self.events.clone();
        move |event| {
            // After the driver has ended, such events have no effect.
            let _ = events.send(Event::Peer(event));
        }
    }

    /// Answers all open changes with an unknown outcome, because this member can no longer learn
    /// it.
    pub(crate) async fn give_up_waits(&self) {
        let _ = self.send_patiently(Event::GiveUpWaits).await;
    }

    /// Updated about once a second.
    pub(crate) fn figures(&self) -> Figures {
        lock(&self.figures).clone()
    }

    /// Ends watches and pipelines, so that a graceful stop does not wait for them.
    pub(crate) fn end_streams(&self) {
        self.service.send_replace(Service::Ending);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_is_an_answer() {
        let (handle, queue) = Handle::unserved(1);
        assert_eq!(handle.send(Event::Nudge), Ok(()));
        assert_eq!(handle.write(Txn::default()).await.err(), Some(Failure::Overloaded));
        assert_eq!(handle.query(true, |_| ()).await, Err(Failure::Overloaded));
        assert_eq!(handle.facts.overloaded.load(Ordering::Relaxed), 2);
        drop(queue);
        assert_eq!(handle.write(Txn::default()).await.err(), Some(Failure::Stopping));
    }

    /// If a request was taken and then lost with the driver, its caller must not assume that
    /// nothing happened.
    #[tokio::test]
    async fn a_lost_answer_is_unknown() {
        let (handle, queue) = Handle::unserved(8);
        let caller = tokio::spawn(async move { handle.write(Txn::default()).await.err() });
        while queue.ready().next().is_none() {
            tokio::task::yield_now().await;
        }
        drop(queue);
        assert_eq!(caller.await.unwrap(), Some(Failure::Unknown));
    }
}
