//! The driver: the loop that owns the member.
//!
//! A round takes all waiting events, puts the waiting writes into one log entry and syncs it once.
//! Watchers receive the changes before the callers get their replies. The replies of a round are
//! sent together, so that the driver wakes one task and not one for each caller. Rounds run on the
//! driver's own thread, or on the thread of a lone caller (`turns.rs`).
//!
//! - When the queue is full, a request fails with `Failure::Overloaded`; the queue never grows.
//! - Long reads and watchers that fell behind are served in slices between rounds. A round also
//!   serves only a few of the requests that look at many keys (`heavy.rs`). So small requests do
//!   not wait for large ones.
//! - After a fault the member stops serving at once. No open request is answered as if it had been
//!   applied.
//!
//! Apart from that, requests are served in the order of the queue. Time comes from a monotonic
//! clock that stands still while the computer is suspended, so that a suspension expires no session
//! early.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use tenure_machine::{AccessMode, MemberId, OpReply, Rejection, Revision, Ticket, Txn};
use tenure_replica::{Alarm, Answer as Decided, Effects, Job, JobDone, Lane, Member, Millis, ONLY_ASKS, run_job};
use tokio::sync::oneshot;

use crate::clock::{WallClock, now, unix_ms};
use crate::core::caller::{AccessView, Who};
use crate::core::disk_fs::FsDisk;
use crate::core::dispatcher::{Dispatcher, Watch};
use crate::core::handle::{
    Answer, DriverShared, Failure, Figures, Handle, Query, RenewReply, Renewals, Renewed, Request, SessionRef,
    SliceRequest, View, Written,
};
use crate::core::heavy::{HeavyWrites, LIGHT_KEYS};
use crate::core::identity::Identity;
use crate::core::line::{Caller, Line, Mail, Tag};
use crate::core::reads::{Reader, Reads, State};
use crate::core::span_index::WatcherId;
use crate::core::trips::Trips;
use crate::core::turns::{self, Core, Events, Next, Queue, Turn};
use crate::lock;
use crate::peers::{PeerEvent, Peers, invite};

/// The length of the driver's queue. When it is full, requests fail with `Failure::Overloaded`.
const QUEUE_MAX: usize = 16_384;
/// How long a stopping leader waits for another member to lead.
const HAND_OVER_MS: u64 = 1_500;
/// The thread wakes up at least this often, for progress reports and to notice closed streams.
const IDLE_MS: u64 = 500;

pub(crate) enum Event {
    Request {
        request: Request,
        who: Who,
        caller: Caller,
    },
    /// Requests of a stream that arrived together.
    Requests {
        line: Arc<Line>,
        who: Who,
        requests: Vec<(Tag, Request)>,
    },
    Query {
        query: Query,
        is_heavy: bool,
        serializable: bool,
        who: Who,
    },
    Slices {
        request: SliceRequest,
        serializable: bool,
        who: Who,
    },
    Watch(Vec<Watch>),
    Unwatch {
        line: Arc<Line>,
        tag: Tag,
        at: WatcherId,
    },
    JobDone(JobDone),
    Peer(PeerEvent),
    HandOver {
        to: Option<MemberId>,
        reply: oneshot::Sender<Result<MemberId, Failure>>,
    },
    WantSnapshot {
        reply: oneshot::Sender<u64>,
    },
    /// The reader of a long read may have room again.
    Nudge,
    /// The majority is lost: answer all open changes with an unknown outcome.
    GiveUpWaits,
    Stop,
}

impl Event {
    /// The number of callers that wait for this event.
    fn requests(&self) -> usize {
        match self {
            Self::Request { .. } | Self::Query { .. } | Self::Slices { .. } => 1,
            Self::Requests { requests, .. } => requests.len(),
            _ => 0,
        }
    }
}

/// Where the reply to a ticket goes.
enum Waiter {
    Write(Caller),
    Renew {
        batch: u64,
        place: usize,
    },
    Barrier(Vec<(Waiting, Who)>),
    /// Signals that this member answers reads.
    Ready(oneshot::Sender<()>),
}

/// What waits until the state is new enough.
enum Waiting {
    Read(Reader),
    /// Renewals of sessions that this member does not know yet: see `Loop::renew`.
    Renew(Renewals, Caller),
}

impl Waiting {
    fn fail(self, failure: &Failure, mail: &mut Mail) {
        match self {
            Self::Read(reader) => reader.fail(failure, mail),
            Self::Renew(_, caller) => mail.answer(caller, Err(failure.clone())),
        }
    }
}

/// The renewals of one request. They are answered together.
struct RenewBatch {
    answers: Vec<Option<RenewReply>>,
    left: usize,
    failed: Option<Failure>,
    /// The newest revision when they arrived.
    revision: Revision,
    caller: Caller,
}

/// Tickets are numbered consecutively, so a multiplication spreads them well enough.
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

type Numbered<T> = HashMap<u64, T, BuildHasherDefault<TicketHasher>>;

/// Why the driver ended.
#[derive(Clone, Debug)]
pub enum Ending {
    /// It was asked to stop.
    Stopped,
    /// It cannot continue. The text says what failed, and where.
    Fault(String),
}

/// The running driver.
pub(crate) struct Driver {
    pub(crate) handle: Handle,
    /// The driver thread and the worker thread. Both keep the data directory open.
    threads: Mutex<Vec<JoinHandle<()>>>,
    ending: tokio::sync::watch::Receiver<Option<Ending>>,
}

/// The connections to other members, once there are any, and the list of members to connect to.
pub(crate) struct PeerDoor {
    pub(crate) peers: Arc<OnceLock<Peers>>,
    pub(crate) trips: Arc<Trips>,
    pub(crate) wanted: tokio::sync::watch::Sender<Vec<(MemberId, String, Vec<String>)>>,
}

impl PeerDoor {
    /// Without connections the message is dropped: consensus tolerates lost messages.
    fn send(&self, to: MemberId, lane: Lane, message: Vec<u8>) {
        if let Some(peers) = self.peers.get() {
            self.trips.sends(to, &message);
            peers.send(to, lane, message);
        }
    }

    fn cut_off(&self, member: MemberId, why: &str) {
        if let Some(peers) = self.peers.get() {
            peers.cut_off(member, why);
        }
    }
}

impl Driver {
    /// Starts the threads. `ready` is signalled once the member answers linearizable reads.
    pub(crate) fn start(
        member: Member<FsDisk>,
        disk: FsDisk,
        clock: fn() -> u64,
        door: PeerDoor,
        ready: oneshot::Sender<()>,
    ) -> std::io::Result<Self> {
        let (events, queue) = turns::turns(QUEUE_MAX);
        let handle = Handle::new(DriverShared {
            events: events.clone(),
            access: Arc::new(tokio::sync::watch::Sender::new(Arc::new(AccessView::of(member.machine())))),
            identity: Arc::new(Identity::new(member.status().member.0)),
            facts: Arc::default(),
            published: Arc::default(),
            service: Arc::default(),
            syncs: disk.syncs(),
            trips: door.trips.clone(),
            figures: Arc::default(),
            stopping: Arc::default(),
        });
        let (jobs, job_queue) = std::sync::mpsc::channel::<Job>();
        let worker_events = events;
        let worker = std::thread::Builder::new()
            .name("worker".to_owned())
            .spawn(move || work(disk.for_jobs(), &job_queue, &worker_events))?;
        let (mailbox, mail) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(deliver_mail(mail));
        let (ending_to, ending) = tokio::sync::watch::channel(None);
        let own = handle.clone();
        let thread = std::thread::Builder::new().name("driver".to_owned()).spawn(move || {
            let ending = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let (ended, queue) = queue.run(Loop::new(member, clock, &own, jobs, mailbox, door, ready));
                ended.end(&queue)
            }))
            .unwrap_or_else(|_| Ending::Fault("the driver panicked; see the message above".to_owned()));
            own.stopping.store(true, Ordering::Release);
            // Nothing comes through the lines any more.
            own.end_streams();
            let _ = ending_to.send(Some(ending));
        })?;
        Ok(Self { handle, threads: Mutex::new(vec![thread, worker]), ending })
    }

    /// Waits until the driver has ended.
    pub(crate) async fn ended(&self) -> Ending {
        let mut ending = self.ending.clone();
        match ending.wait_for(Option::is_some).await {
            Ok(ending) => ending.clone().unwrap_or(Ending::Stopped),
            Err(_) => Ending::Fault("the driver ended unexpectedly".to_owned()),
        }
    }

    /// If this member leads, makes another member lead and waits for that. Requests are still
    /// served.
    pub(crate) async fn begin_stop(&self) {
        let limit = tokio::time::Instant::now() + Duration::from_millis(HAND_OVER_MS);
        let leads = |view: &View<'_>| view.member.is_leader();
        if self.handle.query(true, leads).await != Ok(true) || self.handle.hand_over(None).await.is_err() {
            return;
        }
        while tokio::time::Instant::now() < limit && self.handle.query(true, leads).await == Ok(true) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Stops the driver, and waits for its threads to end: then the data directory is free.
    pub(crate) async fn stop(&self) -> Ending {
        self.handle.stopping.store(true, Ordering::Release);
        let _ = self.handle.send_patiently(Event::Stop).await;
        let ending = self.ended().await;
        let threads = std::mem::take(&mut *lock(&self.threads));
        for thread in threads {
            let _ = thread.join();
        }
        ending
    }
}

/// Runs the jobs that would block the driver on the disk.
fn work(mut disk: FsDisk, jobs: &Receiver<Job>, events: &Events<Loop>) {
    for job in jobs {
        let done = run_job(&mut disk, job);
        if events.send(Event::JobDone(done)).is_err() {
            return;
        }
    }
}

async fn deliver_mail(mut mail: tokio::sync::mpsc::UnboundedReceiver<Mail>) {
    while let Some(mail) = mail.recv().await {
        mail.hand_out();
    }
}

/// True if both are the same alarm. Details such as the free space change all the time.
fn is_same(one: &Alarm, other: &Alarm) -> bool {
    match (one, other) {
        (Alarm::DiskFull { .. }, Alarm::DiskFull { .. }) => true,
        (Alarm::ClockSkew { member: one, .. }, Alarm::ClockSkew { member: other, .. }) => one == other,
        _ => one == other,
    }
}

pub(crate) struct Loop {
    member: Member<FsDisk>,
    wall: WallClock,
    door: PeerDoor,
    /// The version of the peer list that the door has.
    peers_version: Option<u64>,
    /// The lines have the changes up to this revision.
    published: Revision,
    /// The leader and the term that were logged last.
    followed: (Option<MemberId>, u64),
    dispatcher: Dispatcher,
    waiters: Numbered<Waiter>,
    renewals: Numbered<RenewBatch>,
    next_renewal: u64,
    /// Reads of this round. They share one barrier.
    waiting: Vec<(Waiting, Who)>,
    reads: Reads,
    heavy: HeavyWrites<(Txn, Caller)>,
    handle: Handle,
    jobs: std::sync::mpsc::Sender<Job>,
    mailbox: tokio::sync::mpsc::UnboundedSender<Mail>,
    mail: Mail,
    effects: Effects,
    /// Signals that this member answers reads. Empty while the first read is under way, and after
    /// it.
    ready: Option<oneshot::Sender<()>>,
    figures_at: u64,
    /// Alarms that were already logged.
    logged: Vec<Alarm>,
    stopping: bool,
    fault: Option<String>,
}

impl Core for Loop {
    type Event = Event;

    fn turn(&mut self, events: impl Iterator<Item = Event>) -> Turn {
        let mut requests = 0;
        for event in events {
            requests += event.requests();
            self.take(event);
        }
        let next = match self.round() {
            Ok(_) if self.stopping => Next::End,
            Ok(wait) => Next::Within(wait),
            Err(fault) => {
                self.fault = Some(fault);
                Next::End
            }
        };
        // Messages to other members are sent by the threads that callers use, so those must not be
        // blocked by a sync. A member without others can lend its turns.
        Turn { requests, lends: self.member.reads_now(), next }
    }
}

impl Loop {
    fn new(
        member: Member<FsDisk>,
        clock: fn() -> u64,
        handle: &Handle,
        jobs: std::sync::mpsc::Sender<Job>,
        mailbox: tokio::sync::mpsc::UnboundedSender<Mail>,
        door: PeerDoor,
        ready: oneshot::Sender<()>,
    ) -> Self {
        let published = member.machine().revision();
        handle.published.store(published.0, Ordering::Release);
        Self {
            member,
            wall: WallClock::new(clock),
            door,
            peers_version: None,
            published,
            followed: (None, 0),
            dispatcher: Dispatcher::new(published),
            waiters: Numbered::default(),
            renewals: Numbered::default(),
            next_renewal: 0,
            waiting: Vec::new(),
            reads: Reads::default(),
            heavy: HeavyWrites::default(),
            handle: handle.clone(),
            jobs,
            mailbox,
            mail: Mail::default(),
            effects: Effects::default(),
            ready: Some(ready),
            figures_at: 0,
            logged: Vec::new(),
            stopping: false,
            fault: None,
        }
    }

    /// Runs after the last turn.
    fn end(mut self, queue: &Queue<Self>) -> Ending {
        if let Some(fault) = self.fault.take() {
            tracing::error!(%fault, "the member stops");
            self.give_up();
            return Ending::Fault(fault);
        }
        self.refuse_queue(queue);
        self.stop()
    }

    /// One round: propose, persist, apply, answer. Returns how long the driver may sleep.
    fn round(&mut self) -> Result<Duration, String> {
        self.ask_ready();
        self.barrier();
        let time = now();
        self.heavy_writes(time);
        self.member.set_wall(self.wall.read(time));
        let mut effects = std::mem::take(&mut self.effects);
        // Messages are sent while the member works: a leader's entries leave before its own sync.
        let Self { member, door, .. } = self;
        let heard = member.hear(time, &mut effects, &mut |to, lane, bytes| door.send(to, lane, bytes));
        let heard = heard.map_err(|fault| fault.to_string())?;
        self.publish_and_answer(&mut effects);
        let Self { member, door, .. } = self;
        let done = member.work(heard, &mut effects, &mut |to, lane, bytes| door.send(to, lane, bytes));
        done.map_err(|fault| fault.to_string())?;
        self.publish_and_answer(&mut effects);
        self.update_peer_list();
        for (member, why) in self.member.take_impossible() {
            self.door.cut_off(member, why);
        }
        self.log_leader();
        for job in effects.jobs.drain(..) {
            // The worker ends only after this thread.
            let _ = self.jobs.send(job);
        }
        let wake_at = effects.wake_at;
        self.effects = effects;
        let busy = self.slices(time);
        self.hand_over();
        // A new leader makes its first read at once, not at the next timer.
        let may_be_ready = self.ready.is_some() && self.member.is_leader();
        if busy || may_be_ready {
            return Ok(Duration::ZERO);
        }
        let until = wake_at.map_or(IDLE_MS, |at| at.0.saturating_sub(now().0)).min(IDLE_MS);
        Ok(Duration::from_millis(until))
    }

    fn publish_and_answer(&mut self, effects: &mut Effects) {
        self.learn_identity();
        self.learn_access();
        // Watchers get the changes before callers get their replies.
        self.publish(effects);
        for (ticket, answer) in effects.answers.drain(..) {
            self.answer(ticket, answer);
        }
    }

    fn publish(&mut self, effects: &mut Effects) {
        let mut replaced = None;
        if std::mem::take(&mut effects.restored) {
            // Some changes of this round may be older than the snapshot.
            let last = effects.changes.last().map_or(self.published, |change| change.record.mod_revision());
            replaced = Some(self.published.max(last));
        }
        self.dispatcher.publish(&effects.changes, replaced, self.member.machine(), &mut self.mail);
        self.published = self.member.machine().revision();
        effects.changes.clear();
    }

    fn log_leader(&mut self) {
        let now = self.member.leader();
        if now == self.followed {
            return;
        }
        self.followed = now;
        match now {
            (Some(leader), term) => {
                let said = match self.member.peers().into_iter().find(|(id, ..)| *id == leader) {
                    Some((_, name, _)) => format!("member {name} leads"),
                    None => "this member leads".to_owned(),
                };
                tracing::info!(term, "{said}");
            }
            (None, term) => tracing::info!(term, "no member leads"),
        }
    }

    /// Updates the list of members to connect to, if it has changed.
    fn update_peer_list(&mut self) {
        let version = self.member.peers_version();
        if self.peers_version != Some(version) {
            self.peers_version = Some(version);
            self.door.wanted.send_replace(self.member.peers());
        }
    }

    fn peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::OwnHello { reply } => {
                let _ = reply.send(self.member.hello(unix_ms()));
            }
            PeerEvent::Greeting { hello, lane, reply } => {
                let wall = unix_ms();
                tracing::debug!(member = hello.name, ?lane, "a member says hello");
                let judged = self.member.greet(&hello, wall).map(|()| self.member.hello(wall));
                if let Err(refusal) = &judged {
                    // An alarm reports this once. The peer retries all the time, so a warning would
                    // flood the log.
                    tracing::debug!(member = hello.name, "a member was refused: {refusal}");
                }
                let _ = reply.send(judged);
            }
            PeerEvent::Closed { member, boot, left } => {
                tracing::debug!(%member, left, "a connection with a member has closed");
                if left == 0 {
                    self.member.hung_up(member, boot);
                }
            }
            PeerEvent::Refused { by, refusal } => {
                tracing::debug!(%by, "refused by a member: {refusal}");
                self.member.turned_away(by, &refusal);
            }
            PeerEvent::Joining { member, reply } => {
                let _ = reply.send(self.member.machine().member(member).cloned());
            }
            PeerEvent::Invite { address, reply } => {
                let _ = reply.send(invite::expected_at(&self.member, &address));
            }
            PeerEvent::Frames { from, boot, lane, frames, credit } => {
                tracing::trace!(%from, boot, ?lane, count = frames.len(), "messages");
                for frame in &frames {
                    self.door.trips.receives(from, frame);
                    self.member.receive(from, frame);
                }
                drop(credit);
            }
        }
    }

    /// The server is ready after its first linearizable read: then an entry of the current term is
    /// applied.
    fn ask_ready(&mut self) {
        let Some(reply) = self.ready.take() else { return };
        match self.member.read() {
            Ok(ticket) => drop(self.waiters.insert(ticket.number, Waiter::Ready(reply))),
            Err(_) => self.ready = Some(reply),
        }
    }

    /// Updates what response headers contain. The term is that of the newest applied entry.
    fn learn_identity(&mut self) {
        let machine = self.member.machine();
        self.handle.identity.advance(
            machine.cluster(),
            machine.position().term.0,
            machine.stamp(),
            self.member.contact_at(),
        );
        self.handle.identity.set_dropped(machine.dropped_bytes());
        self.handle.identity.set_memory(machine.memory());
    }

    /// Publishes users and namespaces before any reply of this round, and ends the watches of
    /// callers who have lost the permission.
    fn learn_access(&mut self) {
        let machine = self.member.machine();
        if self.handle.access.borrow().is_of(machine) {
            return;
        }
        self.handle.access.send_replace(Arc::new(AccessView::of(machine)));
        self.dispatcher.recheck_access(machine, &mut self.mail);
    }

    /// Does the work that is split into slices. Returns true if there is more to do at once.
    fn slices(&mut self, time: Millis) -> bool {
        self.dispatcher.tick(time.0, self.published, &mut self.mail);
        let mut is_busy = self.dispatcher.slices(self.member.machine(), &mut self.mail);
        let Self { member, handle, mail, reads, dispatcher, .. } = self;
        is_busy |= reads.slices(&mut State { member, identity: &handle.identity, mail, dispatcher });
        if time.0 >= self.figures_at {
            self.figures_at = time.0 + 1000;
            self.publish_figures();
        }
        is_busy || self.heavy.is_ready()
    }

    /// Logs each alarm once when it begins, and once when it ends.
    fn log_alarms(&mut self, alarms: &[Alarm]) {
        for alarm in alarms.iter().filter(|alarm| !self.logged.iter().any(|known| is_same(known, alarm))) {
            tracing::warn!("{alarm}");
        }
        for known in self.logged.iter().filter(|known| !alarms.iter().any(|alarm| is_same(known, alarm))) {
            tracing::info!("resolved: {known}");
        }
        self.logged = alarms.to_vec();
    }

    fn publish_figures(&mut self) {
        let status = self.member.status();
        self.log_alarms(&status.alarms);
        let machine = self.member.machine();
        let namespaces = machine.namespaces().iter();
        let namespaces = namespaces.map(|(id, (name, _))| (name.clone(), machine.usage(*id), machine.open_jobs(*id)));
        let figures = Figures {
            status: Some(status),
            counts: machine.counts(),
            lock_counts: machine.lock_counts(),
            jobs: machine.job_counts(),
            tallies: machine.tallies().clone(),
            memory: machine.memory(),
            nodes: machine.node_count(),
            node_watches: self.dispatcher.node_watch_count(),
            namespaces: namespaces.collect(),
            revision: machine.revision().0,
            compacted: machine.compacted().0,
            failed: self.handle.facts.failed.load(Ordering::Relaxed),
        };
        *lock(&self.handle.figures) = figures;
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Request { request, who, caller } => self.request(request, &who, caller),
            Event::Requests { line, who, requests } => {
                for (tag, request) in requests {
                    self.request(request, &who, Caller::Stream(line.clone(), tag));
                }
            }
            Event::Query { query, is_heavy, serializable, who } => {
                let reader = if is_heavy { Reader::HeavyQuery(query) } else { Reader::Query(query) };
                self.read(reader, serializable, who);
            }
            Event::Slices { request, serializable, who } => self.read(Reader::Slices(request), serializable, who),
            Event::Watch(watches) => {
                for watch in watches {
                    self.dispatcher.watch(watch, self.member.machine(), &mut self.mail);
                }
            }
            Event::Unwatch { line, tag, at } => self.dispatcher.unwatch(&line, tag, at),
            Event::JobDone(done) => self.member.job_done(done),
            Event::Peer(event) => self.peer_event(event),
            Event::HandOver { to, reply } => {
                let _ = reply.send(self.member.request_hand_over(to).map_err(Failure::Refused));
            }
            Event::WantSnapshot { reply } => {
                let _ = reply.send(self.member.want_snapshot());
            }
            Event::Nudge => {}
            Event::GiveUpWaits => self.give_up_waits(),
            Event::Stop => self.stopping = true,
        }
    }

    fn request(&mut self, request: Request, who: &Who, caller: Caller) {
        match request {
            Request::Write(txn) => self.write(txn, caller),
            Request::Read(read, stale) => self.read(Reader::Read(read, caller), stale, who.clone()),
            Request::Renew(renewals) => self.renew(renewals, who, caller),
        }
    }

    /// Serves a read at once if it may see an old state. The others wait for the barrier.
    fn read(&mut self, reader: Reader, stale: bool, who: Who) {
        if stale { self.serve(Waiting::Read(reader), who) } else { self.waiting.push((Waiting::Read(reader), who)) }
    }

    fn write(&mut self, txn: Txn, caller: Caller) {
        // If it costs too much, the member refuses it.
        let keys = self.member.machine().cost(&txn).map_or(0, |cost| cost.keys);
        if keys < LIGHT_KEYS {
            self.begin_write(txn, caller);
            return;
        }
        let user = txn.principal.clone();
        if let Err((_, caller)) = self.heavy.add(&user, (txn, caller), keys) {
            self.mail.answer(caller, Err(Failure::Overloaded));
        }
    }

    fn begin_write(&mut self, txn: Txn, caller: Caller) -> Option<Ticket> {
        if let [tenure_machine::Op::Compact { .. }] = txn.then[..] {
            self.dispatcher.remind(self.published, &mut self.mail);
        }
        match self.member.submit(txn) {
            Ok(ticket) => {
                self.waiters.insert(ticket.number, Waiter::Write(caller));
                Some(ticket)
            }
            Err(refusal) => {
                self.handle.facts.failed.fetch_add(1, Ordering::Relaxed);
                self.mail.answer(caller, Err(Failure::Refused(refusal)));
                None
            }
        }
    }

    fn heavy_writes(&mut self, time: Millis) {
        while let Some(((txn, caller), keys)) = self.heavy.next(time.0) {
            if let Some(ticket) = self.begin_write(txn, caller) {
                self.heavy.begun(ticket.number, keys, time.0);
            }
        }
    }

    /// This member may not know yet of a new session, or of the end of a login. Where that matters,
    /// the renewals wait until it has caught up.
    fn renew(&mut self, renewals: Renewals, who: &Who, caller: Caller) {
        let machine = self.member.machine();
        let is_known = |(session, _): &SessionRef| machine.knows_session(renewals.namespace, *session);
        let may_judge = machine.access_mode() == AccessMode::Off || self.member.is_leader();
        if may_judge && renewals.sessions.iter().all(is_known) {
            self.renew_now(&renewals, who, caller);
        } else {
            self.waiting.push((Waiting::Renew(renewals, caller), who.clone()));
        }
    }

    fn renew_now(&mut self, Renewals { namespace, sessions }: &Renewals, who: &Who, caller: Caller) {
        self.next_renewal += 1;
        let number = self.next_renewal;
        let (left, revision) = (sessions.len(), self.member.machine().revision());
        let batch = RenewBatch { answers: vec![None; left], left, failed: None, revision, caller };
        if batch.left == 0 {
            return self.finish_renewals(batch);
        }
        self.renewals.insert(number, batch);
        for (place, &(session, token)) in sessions.iter().enumerate() {
            let machine = self.member.machine();
            let judged = match token {
                // The remaining time of a session is not protected by its rights.
                ONLY_ASKS => Ok(()),
                _ if !machine.knows_session(*namespace, session) => Err(Rejection::SessionExpired { session }),
                _ => machine.may_use(who.asker_in(machine), *namespace, session).map_err(Rejection::from),
            };
            if let Err(refusal) = judged {
                self.renewed(number, place, Decided::Renewed(Err(refusal)));
                continue;
            }
            let ticket = self.member.renew(session, token);
            self.waiters.insert(ticket.number, Waiter::Renew { batch: number, place });
        }
    }

    fn finish_renewals(&mut self, batch: RenewBatch) {
        let outcome = match batch.failed {
            Some(failure) => Err(failure),
            None => Ok(Answer::Renewed(batch.answers.into_iter().flatten().collect(), batch.revision)),
        };
        self.mail.answer(batch.caller, outcome);
    }

    /// Starts the reads of this round behind one shared barrier.
    fn barrier(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting);
        if self.member.reads_now() {
            // A single member needs no proof that it leads, so its reads do not wait for the writes
            // beside them.
            return waiting.into_iter().for_each(|(read, who)| self.serve(read, who));
        }
        match self.member.read() {
            Ok(ticket) => drop(self.waiters.insert(ticket.number, Waiter::Barrier(waiting))),
            Err(refusal) => self.fail(waiting, &Failure::Refused(refusal)),
        }
    }

    fn fail(&mut self, waiting: Vec<(Waiting, Who)>, failure: &Failure) {
        waiting.into_iter().for_each(|(read, _)| read.fail(failure, &mut self.mail));
    }

    fn serve(&mut self, read: Waiting, who: Who) {
        match read {
            Waiting::Renew(renewals, caller) => self.renew_now(&renewals, &who, caller),
            Waiting::Read(reader) => {
                let Self { member, handle, mail, reads, dispatcher, .. } = self;
                reads.serve(reader, who, &mut State { member, identity: &handle.identity, mail, dispatcher });
            }
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Decided) {
        self.heavy.answered(ticket.number);
        let Some(waiter) = self.waiters.remove(&ticket.number) else { return };
        match waiter {
            Waiter::Write(caller) => {
                let outcome = self.written(answer).map(Answer::Written);
                self.mail.answer(caller, outcome);
            }
            Waiter::Renew { batch, place } => self.renewed(batch, place, answer),
            Waiter::Barrier(waiting) => match answer {
                Decided::ReadReady => waiting.into_iter().for_each(|(read, who)| self.serve(read, who)),
                Decided::Refused(refusal) => self.fail(waiting, &Failure::Refused(refusal)),
                _ => self.fail(waiting, &Failure::Unknown),
            },
            Waiter::Ready(reply) => match answer {
                Decided::ReadReady => drop(reply.send(())),
                // The cluster has no leader yet, so ask again.
                _ => self.ready = Some(reply),
            },
        }
    }

    fn written(&self, answer: Decided) -> Result<Written, Failure> {
        match answer {
            Decided::Done(mut reply) => {
                if let Ok(result) = &mut reply.result {
                    self.fill_in_times(&mut result.results);
                }
                let held = reply.result.as_ref().ok().and_then(|result| match result.results.first() {
                    Some(OpReply::SessionCreated { id, .. }) => Some(*id),
                    _ => None,
                });
                let remaining_ms = held.and_then(|session| self.member.remaining_ms(session, now())).unwrap_or(0);
                Ok(Written { reply, remaining_ms })
            }
            Decided::Refused(refusal) => Err(Failure::Refused(refusal)),
            // No other reply belongs to a write.
            _ => Err(Failure::Unknown),
        }
    }

    /// Adds the remaining times of sessions, which are not in the log.
    fn fill_in_times(&self, results: &mut [OpReply]) {
        for result in results {
            match result {
                OpReply::Call(answer) => {
                    if let Some((session, remaining_ms)) = answer.held() {
                        *remaining_ms = self.member.remaining_ms(session, now()).unwrap_or(0);
                    }
                }
                OpReply::Txn(reply) => self.fill_in_times(&mut reply.results),
                _ => {}
            }
        }
    }

    fn renewed(&mut self, number: u64, place: usize, answer: Decided) {
        let Some(batch) = self.renewals.get_mut(&number) else { return };
        match answer {
            Decided::Renewed(renewal) => {
                let machine = self.member.machine();
                let yields = |session| machine.locks_to_yield(session);
                let renewed = renewal.map(|renewal| Renewed { yields: yields(renewal.session), renewal });
                batch.answers[place] = Some(renewed);
            }
            Decided::Refused(refusal) => batch.failed = Some(Failure::Refused(refusal)),
            _ => batch.failed = Some(Failure::Unknown),
        }
        batch.left -= 1;
        if batch.left == 0
            && let Some(batch) = self.renewals.remove(&number)
        {
            self.finish_renewals(batch);
        }
    }

    /// Delivers the results of the round, and lets one task wake all callers.
    fn hand_over(&mut self) {
        self.mail.complete();
        self.handle.published.store(self.published.0, Ordering::Release);
        if self.mail.is_empty() {
            return;
        }
        let mail = std::mem::take(&mut self.mail);
        if mail.is_single() {
            mail.hand_out();
        } else {
            let _ = self.mailbox.send(mail);
        }
    }

    /// Stops in an orderly way. Callers whose proposals are still open get an unknown outcome.
    fn stop(mut self) -> Ending {
        let mut effects = std::mem::take(&mut self.effects);
        let door = &self.door;
        let stopped = self.member.stop(now(), &mut effects, &mut |to, lane, bytes| door.send(to, lane, bytes));
        self.publish(&mut effects);
        for (ticket, answer) in effects.answers {
            self.answer(ticket, answer);
        }
        self.give_up();
        match stopped {
            Ok(()) => Ending::Stopped,
            Err(fault) => Ending::Fault(fault.to_string()),
        }
    }

    /// Without a majority, open changes stay in the log and wait for other members. This member
    /// does not learn their outcome.
    fn give_up_waits(&mut self) {
        let is_change = |_: &u64, waiter: &mut Waiter| matches!(waiter, Waiter::Write(_));
        for (_, waiter) in self.waiters.extract_if(is_change) {
            if let Waiter::Write(caller) = waiter {
                self.mail.answer(caller, Err(Failure::Unknown));
            }
        }
    }

    /// Answers everything that is still open: there will be no result.
    fn give_up(&mut self) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            match waiter {
                Waiter::Write(caller) => self.mail.answer(caller, Err(Failure::Unknown)),
                Waiter::Renew { batch, place } => self.renewed(batch, place, Decided::Unknown),
                Waiter::Barrier(waiting) => self.fail(waiting, &Failure::Stopping),
                // The receiver notices that the sender is gone.
                Waiter::Ready(_) => {}
            }
        }
        let waiting = std::mem::take(&mut self.waiting);
        self.fail(waiting, &Failure::Stopping);
        self.reads.end(&mut self.mail);
        self.heavy.take_all().for_each(|(_, caller)| self.mail.answer(caller, Err(Failure::Stopping)));
        self.hand_over();
    }

    /// Refuses requests that arrived after the last turn.
    fn refuse_queue(&mut self, queue: &Queue<Self>) {
        for event in queue.ready() {
            match event {
                Event::Request { caller, .. } => self.mail.answer(caller, Err(Failure::Stopping)),
                Event::Requests { line, requests, .. } => {
                    for (tag, _) in requests {
                        self.mail.answer(Caller::Stream(line.clone(), tag), Err(Failure::Stopping));
                    }
                }
                Event::Query { query, .. } => query(Err(Failure::Stopping)),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The read that proves readiness is refused without a leader. Then the driver must try again.
    #[test]
    fn a_member_gets_ready_after_a_refusal() {
        let directory = tempfile::tempdir().unwrap();
        let config = crate::Config { data_dir: directory.path().to_owned(), ..crate::Config::default() };
        let mut disk = FsDisk::open(&config.data_dir, config.fsync).unwrap();
        let own = crate::startup::member_config(&config, &mut disk, ([127, 0, 0, 1], 1).into()).unwrap();
        let member = Member::open(disk.clone(), own, now()).unwrap();
        let (handle, _) = Handle::unserved(8);
        let (jobs, job_queue) = std::sync::mpsc::channel();
        let (mailbox, _) = tokio::sync::mpsc::unbounded_channel();
        let (ready, mut is_ready) = oneshot::channel();
        let door = PeerDoor {
            peers: Arc::default(),
            trips: Arc::default(),
            wanted: tokio::sync::watch::Sender::new(Vec::new()),
        };
        let mut driver = Loop::new(member, unix_ms, &handle, jobs, mailbox, door, ready);
        let until = now().0 + 10_000;
        let mut round = |driver: &mut Loop| {
            assert!(now().0 < until, "the member did not become ready");
            driver.round().unwrap();
            while let Ok(job) = job_queue.try_recv() {
                driver.take(Event::JobDone(run_job(&mut disk, job)));
            }
        };
        driver.ask_ready();
        while driver.waiters.is_empty() {
            round(&mut driver);
            driver.ask_ready();
        }
        let number = *driver.waiters.keys().next().unwrap();
        let ticket = Ticket { number, member: driver.member.status().member, boot: 0 };
        driver.answer(ticket, Decided::Refused(tenure_replica::Refusal::NoQuorum));
        while let Err(error) = is_ready.try_recv() {
            assert_eq!(error, oneshot::error::TryRecvError::Empty, "the sender was dropped");
            round(&mut driver);
        }
    }
}
