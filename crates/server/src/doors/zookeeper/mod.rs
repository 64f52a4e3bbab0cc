//! ZooKeeper's protocol: its clients use Tenure without a change.
//!
//! What a connection can rely on:
//!
//! - Its requests are answered in their order. Writes take effect in that order, and reads see the
//!   writes before them.
//! - An event comes before any answer that shows the change.
//! - A read may be old, but never older than what the client has seen, at any member.
//!
//! The state machine keeps the order of writes: it refuses a write if the one before it was lost,
//! or if the session has a newer connection. Then the connection is closed, and the client connects
//! again and repeats what it watched.
//!
//! A session belongs to the members and not to a connection. Only its client or the leader ends it.

mod jute;
mod requests;
pub mod source;
mod watches;
mod words;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use bytes::{Buf as _, BytesMut};
use tenure_machine::{
    Identity, Key, NamespaceId, OnExpire, Op, OpReply, Reply, Revision, SessionCreate, SessionFace, SessionId, Space,
    Span, TreeChange, TreeWrite, Txn,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{timeout, timeout_at};

use self::jute::{Malformed, Reader, Write as _};
use self::requests::{Arm, Mode, Shape, Work};
use self::watches::{Told, Watches};
use crate::Context;
use crate::call::{Call, Face};
use crate::core::dispatcher::{History, Watch};
use crate::core::handle::{Answer, Failure, Found, Read, Renewals, Request, Written};
use crate::core::line::{Item, Outcome, Receiver, Tag};
use crate::core::majority::Interruption;
use crate::doors::native::sessions::draw_id;
use crate::front::{Connection, Opened, Port, Protocol};

/// The largest frame. ZooKeeper closes the connection above 1 MiB, and its clients send such a
/// write again for ever. Here a write above the limit is refused by itself.
const FRAME_MAX: usize = 4 << 20;
/// The range of session timeouts: 2 to 20 of ZooKeeper's ticks, which are 2 s.
const TIMEOUT_MS: std::ops::RangeInclusive<u64> = 4_000..=40_000;
/// No more is read while a client has this many open requests, or takes no answers.
const OPEN_MAX: usize = 1_000;
const UNSENT_MAX: usize = 1 << 20;
/// How often a busy session is renewed, as a part of its timeout.
const RENEWALS: u64 = 6;

/// How long a closed connection may take to get its last answers.
const GOODBYE: Duration = Duration::from_secs(1);
/// Stands where an answer has the number of its request.
const EVENT: i32 = -1;

/// The tag of the watch on the session itself. The others count from 1.
const SESSION: Tag = 0;
/// The tag of renewals that no client asked for.
const RENEWAL: Tag = Tag::MAX;

/// Serves clients of ZooKeeper.
pub(crate) struct ZooKeeper {
    port: Port,
    address: SocketAddr,
    context: Context,
    facts: Facts,
}

/// Counters for the status pages.
#[derive(Default)]
pub(crate) struct Facts {
    received: AtomicU64,
    sent: AtomicU64,
    /// Microseconds from a request to its answer.
    longest: AtomicU64,
    total: AtomicU64,
}

/// Why a connection ends.
#[derive(Debug)]
enum End {
    /// The client has gone, or asked for it.
    Normal,
    Malformed,
    Failed(Failure),
    /// The session has ended, or has a newer connection.
    Session,
    /// A write was refused as a whole.
    Refused(String),
}

impl From<io::Error> for End {
    /// The client has gone.
    fn from(_: io::Error) -> Self {
        Self::Normal
    }
}

impl From<Malformed> for End {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl From<Failure> for End {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl ZooKeeper {
    pub(crate) fn new(port: Port, address: SocketAddr, context: Context) -> Self {
        context.settings.zookeeper.address.get_or_init(|| address);
        Self { port, address, context, facts: Facts::default() }
    }

    async fn talk(&self, connection: Connection) -> Result<(), End> {
        // A session is in use even if it is silent.
        let _call = connection.usage.call();
        let (peer, deadline) = (connection.peer, connection.deadline);
        let (reader, mut writer) = tokio::io::split(connection.stream);
        let mut frames = Frames { reader, buffer: BytesMut::new() };
        let first = async {
            let head = frames.head().await?;
            match words::of(head) {
                Some(word) => Ok(Err(word)),
                None => frames.next().await.map(Ok),
            }
        };
        let hello = match timeout_at(deadline, first).await.unwrap_or(Err(End::Normal))? {
            Ok(frame) => Hello::read(&frame)?,
            Err(word) => {
                let text = words::answer(word, self).await?;
                writer.write_all(text.as_bytes()).await?;
                return Ok(writer.shutdown().await?);
            }
        };
        let call = Call {
            peer: Some(peer.address),
            certified: peer.certified.clone(),
            share: peer.share.clone(),
            ..Call::local(Face::Grpc)
        };
        // The rights are checked where the state is read and written.
        let admitted = self.context.clone().admit(&call, "/tenure.v1.Txns/Run").await;
        let context = admitted.map_err(|unknown| End::Refused(format!("{unknown:?}")))?;
        let own = self.context.clone().into_member();
        let Some(session) = hello.session(&own, peer.address).await? else {
            // The client begins a new session.
            writer.write_all(&hello.answer(0, SessionId(0), [0; 16])).await?;
            return Ok(writer.shutdown().await?);
        };
        writer.write_all(&hello.answer(session.ttl_ms, session.id, session.secret)).await?;
        let receiver = Receiver::new(Some(peer.share));
        let ip = peer.address.ip().to_canonical().to_string();
        let mut client = Client {
            limit: context.settings.max_request_bytes,
            context,
            own,
            facts: &self.facts,
            zxid: session.connection,
            session,
            writes: 0,
            open_writes: 0,
            identities: Arc::new([("ip".into(), ip.into())]),
            receiver,
            open: VecDeque::new(),
            first: 0,
            sent: 0,
            watches: Watches::default(),
            is_closing: false,
            counted: 0,
            renewed: Instant::now(),
            out: BytesMut::new(),
        };
        let counts = &self.context.settings.zookeeper;
        counts.connections.add(1);
        let ended = client.serve(frames, &mut writer).await;
        // The client gets what was answered before.
        let goodbye = async {
            writer.write_all(&client.out).await?;
            writer.shutdown().await
        };
        let _ = timeout(GOODBYE, goodbye).await;
        counts.connections.sub(1);
        counts.watches.sub(client.counted as u64);
        ended
    }
}

impl Protocol for ZooKeeper {
    fn port(&self) -> &Port {
        &self.port
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        let address = connection.peer.address;
        match self.talk(connection).await {
            Ok(()) | Err(End::Normal | End::Session) => {}
            Err(End::Refused(why)) => tracing::info!(%address, "a connection of ZooKeeper's protocol is closed: {why}"),
            Err(End::Malformed) => tracing::debug!(%address, "a client does not speak ZooKeeper's protocol"),
            Err(End::Failed(why)) => tracing::debug!(%address, ?why, "a connection of ZooKeeper's protocol is closed"),
        }
    }
}

struct Frames {
    reader: ReadHalf<Opened>,
    buffer: BytesMut,
}

impl Frames {
    async fn fill(&mut self, wanted: usize) -> Result<(), End> {
        while self.buffer.len() < wanted {
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Err(End::Normal);
            }
        }
        Ok(())
    }

    /// The first bytes of the connection, which stay in the buffer.
    async fn head(&mut self) -> Result<[u8; 4], End> {
        self.fill(4).await?;
        Ok(self.buffer[..4].try_into().unwrap_or_default())
    }

    /// The next frame. May be dropped and called again.
    async fn next(&mut self) -> Result<BytesMut, End> {
        loop {
            if let Some(frame) = self.ready()? {
                return Ok(frame);
            }
            self.fill(self.buffer.len() + 1).await?;
        }
    }

    /// The next frame, if it has arrived.
    fn ready(&mut self) -> Result<Option<BytesMut>, End> {
        let Some(len) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let len = usize::try_from(i32::from_be_bytes(*len)).ok().filter(|len| *len <= FRAME_MAX);
        let len = len.ok_or(End::Malformed)?;
        if self.buffer.len() < 4 + len {
            self.buffer.reserve(4 + len - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(4);
        Ok(Some(self.buffer.split_to(len)))
    }
}

/// The first message of a client.
struct Hello {
    timeout_ms: u64,
    session: SessionId,
    secret: Option<[u8; 16]>,
    /// Older clients do not send whether they only want to read, and do not expect it.
    is_old: bool,
}

/// A session with this connection as its newest one.
struct Session {
    id: SessionId,
    secret: [u8; 16],
    ttl_ms: u64,
    connection: Revision,
}

impl Hello {
    fn read(frame: &[u8]) -> Result<Self, Malformed> {
        let r = &mut Reader(frame);
        let (_version, _seen) = (r.int()?, r.long()?);
        let (timeout_ms, session) = (r.int()?.max(0) as u64, SessionId(r.long()? as u64));
        let secret = r.bytes()?.unwrap_or_default().try_into().ok();
        Ok(Self { timeout_ms, session, secret, is_old: r.0.is_empty() })
    }

    /// Begins a session, or continues one. `None` if that has ended.
    ///
    /// Both go through the log. So this member has applied everything that the client has seen, at
    /// whatever member. What a client has seen of another cluster does not matter, even if this
    /// tree was copied from there.
    async fn session(&self, own: &Context, peer: SocketAddr) -> Result<Option<Session>, End> {
        let (id, secret, create) = match self.session {
            SessionId(0) => {
                let mut secret = [0; 16];
                getrandom::fill(&mut secret).map_err(io::Error::other)?;
                let id = draw_id().map_err(|status| End::Refused(status.message))?;
                let ttl_ms = self.timeout_ms.clamp(*TIMEOUT_MS.start(), *TIMEOUT_MS.end());
                if ttl_ms < self.timeout_ms {
                    tracing::info!(%peer, "a client asked for a timeout of {} ms, and gets {ttl_ms} ms", self.timeout_ms);
                }
                let create = SessionCreate {
                    id,
                    face: SessionFace::Native,
                    ttl_ms,
                    on_expire: OnExpire::Delete,
                    name: format!("zookeeper {peer}").into(),
                    metadata: Vec::new(),
                    alias: None,
                    secret: Some(secret),
                };
                (id, secret, Some(Op::SessionCreate(create)))
            }
            id => match self.secret {
                Some(secret) => (id, secret, None),
                None => return Ok(None),
            },
        };
        let connect = Op::TreeConnect { session: id, secret };
        let txn = Txn { then: create.into_iter().chain([connect]).collect(), ..Txn::default() };
        let reply = own.write(txn).await?;
        let Ok(result) = reply.result else { return Ok(None) };
        let Some(OpReply::SessionCreated { token, ttl_ms, .. }) = result.results.first() else { return Ok(None) };
        Ok(Some(Session { id, secret, ttl_ms: *ttl_ms, connection: Revision(*token) }))
    }

    fn answer(&self, ttl_ms: u64, session: SessionId, secret: [u8; 16]) -> Vec<u8> {
        let mut out = Vec::with_capacity(41);
        out.int(if self.is_old { 36 } else { 37 });
        out.int(0);
        out.int(ttl_ms as i32);
        out.long(session.0 as i64);
        out.bytes(Some(&secret));
        if !self.is_old {
            out.flag(false);
        }
        out
    }
}

struct Client<'a> {
    /// Acts with the rights of the client.
    context: Context,
    /// For the session, which belongs to the members.
    own: Context,
    facts: &'a Facts,
    limit: usize,
    session: Session,
    /// The newest revision that the client has been told.
    zxid: Revision,
    /// The number of writes so far, and how many have no answer yet.
    writes: u64,
    open_writes: usize,
    identities: Arc<[Identity]>,
    receiver: Receiver,
    /// Requests without an answer, in order. The first has the tag `first`.
    open: VecDeque<Open>,
    first: Tag,
    /// How many of them the core has.
    sent: usize,
    watches: Watches,
    /// The client has asked for the end of the session.
    is_closing: bool,
    /// The number of watches in the metrics.
    counted: usize,
    renewed: Instant,
    out: BytesMut,
}

struct Open {
    xid: i32,
    since: Instant,
    /// Until it is sent.
    work: Option<Work>,
    then: Then,
    /// Waits for the answers before it.
    answer: Option<Vec<u8>>,
}

/// What to do with the result of a request.
enum Then {
    Answer,
    Arm(Box<str>, Arm),
    Stay(Box<str>, Mode),
    SetWatches(requests::Watches),
    Write(Shape),
    /// The answer to a request that had to wait for the newest state.
    Sync(Vec<u8>),
    Close,
}

impl Client<'_> {
    async fn serve(&mut self, mut frames: Frames, writer: &mut WriteHalf<Opened>) -> Result<(), End> {
        let mut interruption = Interruption::of(&self.context.handle);
        self.watch_session().await?;
        loop {
            while let Some((tag, item)) = self.receiver.try_next() {
                self.take(tag, item).await?;
            }
            self.send().await?;
            if self.out.is_empty() {
                writer.flush().await?;
            }
            let may_read = self.open.len() < OPEN_MAX && self.out.len() < UNSENT_MAX;
            tokio::select! {
                () = self.receiver.ready(), if self.out.len() < UNSENT_MAX => {}
                written = writer.write(&self.out), if !self.out.is_empty() => self.out.advance(written?),
                frame = frames.next(), if may_read => {
                    self.request(&frame?).await?;
                    // Requests that arrived together are sent together.
                    while self.open.len() < OPEN_MAX && let Some(frame) = frames.ready()? {
                        self.request(&frame).await?;
                    }
                }
                failure = interruption.happens() => return Err(End::Failed(failure)),
            }
        }
    }

    /// The connection must end when its session ends or has a newer connection.
    async fn watch_session(&mut self) -> Result<(), Failure> {
        let name = [&b"s"[..], &self.session.id.0.to_be_bytes()].concat();
        let span = Span::one(Key::new(Space::Native, NamespaceId::DEFAULT, &name));
        let watch = Watch { from: self.session.connection.next(), reads: true, ..self.watch(SESSION, span) };
        self.own.watch(vec![Watch { who: self.own.who.clone(), ..watch }]).await
    }

    fn watch(&self, tag: Tag, span: Span) -> Watch {
        let (line, who) = (self.receiver.line().clone(), self.context.who.clone());
        Watch { line, tag, span, who, from: Revision(0), reads: false, reports: false, share: None }
    }

    async fn request(&mut self, frame: &[u8]) -> Result<(), End> {
        self.facts.received.fetch_add(1, Ordering::Relaxed);
        let mut r = Reader(frame);
        let (xid, number) = (r.int()?, r.int()?);
        let mut work = match requests::ephemerals(number, r.0, self.session.id) {
            Some(work) => work,
            None => requests::read(number, r.0, &self.identities)
                .unwrap_or_else(|Malformed| Work::Answer(requests::answer(requests::MARSHALLING))),
        };
        if let Work::Write(changes, _) = &work
            && frame.len() > self.limit
        {
            let (path, session) = (changes.first().map_or("", TreeChange::path), self.session.id);
            let (len, max) = (frame.len(), self.limit);
            tracing::warn!(%session, "a write of {len} bytes to {path:?} is refused: --max-request-bytes is {max}");
            work = Work::Answer(requests::answer(requests::BAD_ARGUMENTS));
        }
        if let Work::Digest(credentials) = work {
            // It counts for all requests after this one.
            let id = ("digest".into(), digest(&credentials));
            self.identities = self.identities.iter().cloned().chain([id]).collect();
            work = Work::Answer(requests::answer(0));
        }
        if !matches!(work, Work::Ping) && self.renewed.elapsed().as_millis() as u64 > self.session.ttl_ms / RENEWALS {
            self.renew(RENEWAL).await?;
        }
        self.open.push_back(Open { xid, since: Instant::now(), work: Some(work), then: Then::Answer, answer: None });
        Ok(())
    }

    async fn renew(&mut self, tag: Tag) -> Result<(), Failure> {
        self.renewed = Instant::now();
        let renewals = Renewals::from(vec![(self.session.id, 0)]);
        self.own.ask_all(self.receiver.line(), vec![(tag, Request::Renew(renewals))]).await
    }

    /// Gives requests to the core. Reads wait for the writes before them.
    async fn send(&mut self) -> Result<(), End> {
        let (mut watches, mut requests) = (Vec::new(), Vec::new());
        while let Some(open) = self.open.get_mut(self.sent) {
            let tag = self.first + self.sent as u64;
            let is_write = matches!(open.work, Some(Work::Write(..)));
            if self.open_writes > 0 && !is_write {
                break;
            }
            let Some(work) = open.work.take() else { break };
            self.sent += 1;
            let mut prepare = |path: &str, below| watches.extend(self.watches.prepare(path, below));
            let look = |look| Request::Read(Read::Made(look), true);
            let answers = |bytes: Vec<u8>| look(Box::new(move |_| bytes));
            let request = match work {
                Work::Answer(answer) | Work::Digest(answer) => {
                    open.answer = Some(answer);
                    continue;
                }
                Work::Read(read, arm) => {
                    if let Some((path, arm)) = arm {
                        prepare(&path, false);
                        open.then = Then::Arm(path, arm);
                    }
                    look(read)
                }
                Work::AddWatch(path, mode) => {
                    prepare(&path, false);
                    if mode == Mode::Recursive {
                        prepare(&path, true);
                    }
                    open.then = Then::Stay(path, mode);
                    // The answer has its code twice.
                    answers([requests::answer(0), requests::answer(0)].concat())
                }
                Work::SetWatches(wanted) => {
                    wanted.once.iter().for_each(|(path, _)| prepare(path, false));
                    for (path, mode) in &wanted.staying {
                        prepare(path, false);
                        if *mode == Mode::Recursive {
                            prepare(path, true);
                        }
                    }
                    let (seen, once) = (wanted.seen, wanted.once.clone());
                    open.then = Then::SetWatches(wanted);
                    look(Box::new(move |view| requests::missed(view, seen, &once)))
                }
                Work::RemoveWatch { path, kind, only_checks } => {
                    let found = self.watches.remove(&path, kind, only_checks);
                    open.answer = Some(requests::answer(if found { 0 } else { requests::NO_WATCHER }));
                    continue;
                }
                Work::WhoAmI => {
                    let mut out = requests::answer(0);
                    out.int(self.identities.len() as i32);
                    for (scheme, id) in self.identities.iter() {
                        out.text(scheme);
                        out.text(id.split_once(':').map_or(id, |(name, _)| name));
                    }
                    open.answer = Some(out);
                    continue;
                }
                Work::Refuse(code) => {
                    open.answer = Some(requests::answer(code));
                    self.answer_ready();
                    return Err(End::Normal);
                }
                Work::Sync(answer) => {
                    open.then = Then::Sync(answer);
                    self.open_writes += 1;
                    Request::Read(Read::Made(Box::new(|_| Vec::new())), false)
                }
                Work::Write(changes, shape) => {
                    open.then = Then::Write(shape);
                    self.open_writes += 1;
                    self.writes += 1;
                    let write = TreeWrite {
                        session: self.session.id,
                        connection: self.session.connection,
                        number: self.writes - 1,
                        identities: self.identities.to_vec(),
                        changes,
                    };
                    Request::Write(Txn::of(Op::Tree(Box::new(write))))
                }
                Work::Ping => {
                    self.ask(&mut watches, &mut requests).await?;
                    self.renew(tag).await?;
                    continue;
                }
                Work::Close => {
                    open.then = Then::Close;
                    self.is_closing = true;
                    self.open_writes += 1;
                    self.ask(&mut watches, &mut requests).await?;
                    let end = Txn::of(Op::SessionEnd { session: self.session.id, token: None });
                    self.own.ask_all(self.receiver.line(), vec![(tag, Request::Write(end))]).await?;
                    continue;
                }
            };
            requests.push((tag, request));
        }
        self.ask(&mut watches, &mut requests).await?;
        self.answer_ready();
        self.count_watches();
        Ok(())
    }

    /// Asks the core. A watch begins before the request that sets it is answered.
    async fn ask(&mut self, watches: &mut Vec<(Tag, Span)>, requests: &mut Vec<(Tag, Request)>) -> Result<(), End> {
        if !watches.is_empty() {
            let watches = watches.drain(..).map(|(tag, span)| self.watch(tag, span)).collect();
            self.context.watch(watches).await?;
        }
        if !requests.is_empty() {
            self.context.ask_all(self.receiver.line(), std::mem::take(requests)).await?;
        }
        Ok(())
    }

    fn count_watches(&mut self) {
        let now = self.watches.len();
        self.own.settings.zookeeper.watches.add((now as u64).wrapping_sub(self.counted as u64));
        self.counted = now;
    }

    /// Handles an answer or a change.
    async fn take(&mut self, tag: Tag, item: Item) -> Result<(), End> {
        match item {
            Item::Answer(outcome) if tag == RENEWAL => match outcome? {
                Answer::Renewed(replies, _) if replies.iter().all(Result::is_ok) => {}
                _ => return Err(End::Session),
            },
            Item::Answer(outcome) => self.answered(tag, outcome)?,
            // The answer to a request that ends the session comes after the change.
            Item::Change(..) if tag == SESSION && self.is_closing => {}
            Item::Change(..) if tag == SESSION => return Err(End::Session),
            Item::Change(change, _) => match self.watches.tell(tag, &change, &self.identities) {
                Told::Event(event, path) => self.event(event, &path, change.record.mod_revision()),
                Told::Nothing => {}
                Told::GiveUp(at) => self.context.unwatch(self.receiver.line(), tag, at).await?,
            },
            Item::History(Ok(History { changes, live, .. })) => {
                if tag == SESSION && !changes.is_empty() {
                    return Err(End::Session);
                }
                if let Some(at) = live {
                    self.watches.began(tag, at);
                }
            }
            // The client connects again, and says what it watched and how much it knows.
            Item::Behind(_) | Item::History(Err(_)) => return Err(End::Session),
            Item::Progress(_) => {}
        }
        Ok(())
    }

    fn answered(&mut self, tag: Tag, outcome: Outcome) -> Result<(), End> {
        let place = (tag - self.first) as usize;
        let Some(open) = self.open.get_mut(place) else { return Ok(()) };
        let then = std::mem::replace(&mut open.then, Then::Answer);
        let (answer, revision) = match (then, outcome?) {
            (Then::Write(shape), Answer::Written(Written { reply, .. })) => {
                self.open_writes -= 1;
                let Reply { revision, result, .. } = reply;
                let result = result.map_err(|refused| End::Refused(refused.to_string()))?;
                match result.results.first() {
                    Some(OpReply::Tree(reply)) => (shape.answer(reply), revision),
                    _ => return Err(End::Malformed),
                }
            }
            (Then::Close, Answer::Written(written)) => {
                self.zxid = self.zxid.max(written.reply.revision);
                open.answer = Some(requests::answer(0));
                self.answer_ready();
                return Err(End::Normal);
            }
            (Then::Sync(answer), Answer::Found(_, revision)) => {
                self.open_writes -= 1;
                (answer, revision)
            }
            (then, Answer::Found(Ok(Found::Made(answer)), revision)) => {
                let code = answer.first_chunk().map_or(0, |code| i32::from_be_bytes(*code));
                match then {
                    Then::Arm(path, arm) => {
                        let is_set = code == 0 || (arm == Arm::Exists && code == requests::NO_NODE);
                        self.watches.set(&path, is_set.then_some(arm));
                        (answer, revision)
                    }
                    Then::Stay(path, mode) => {
                        self.watches.stay(&path, mode);
                        (answer, revision)
                    }
                    Then::SetWatches(wanted) => {
                        for ((path, arm), event) in wanted.once.iter().zip(answer) {
                            self.watches.set(path, (event == 0).then_some(*arm));
                            if event != 0 {
                                self.event(i32::from(event), path, revision);
                            }
                        }
                        wanted.staying.iter().for_each(|(path, mode)| self.watches.stay(path, *mode));
                        (requests::answer(0), revision)
                    }
                    _ => (answer, revision),
                }
            }
            // The client may not read anything here.
            (_, Answer::Found(Err(_), revision)) => (requests::answer(requests::NO_AUTH), revision),
            (_, Answer::Renewed(replies, revision)) => match replies.iter().all(Result::is_ok) {
                true => (requests::answer(0), revision),
                false => return Err(End::Session),
            },
            _ => return Err(End::Malformed),
        };
        self.zxid = self.zxid.max(revision);
        if let Some(open) = self.open.get_mut(place) {
            open.answer = Some(answer);
        }
        self.answer_ready();
        Ok(())
    }

    /// Writes the answers that have no open request before them.
    fn answer_ready(&mut self) {
        while let Some(Open { answer: Some(_), .. }) = self.open.front() {
            let Some(Open { xid, since, answer: Some(answer), .. }) = self.open.pop_front() else { return };
            self.first += 1;
            self.sent -= 1;
            self.frame(xid, self.zxid, &answer);
            let time = since.elapsed().as_micros() as u64;
            self.facts.longest.fetch_max(time, Ordering::Relaxed);
            self.facts.total.fetch_add(time, Ordering::Relaxed);
        }
    }

    fn event(&mut self, event: i32, path: &str, at: Revision) {
        /// The client is connected.
        const CONNECTED: i32 = 3;
        let mut out = requests::answer(0);
        out.int(event);
        out.int(CONNECTED);
        out.text(path);
        self.frame(EVENT, at, &out);
    }

    /// `answer` begins with an error code.
    fn frame(&mut self, xid: i32, zxid: Revision, answer: &[u8]) {
        self.facts.sent.fetch_add(1, Ordering::Relaxed);
        self.out.reserve(16 + answer.len());
        self.out.extend_from_slice(&(12 + answer.len() as i32).to_be_bytes());
        self.out.extend_from_slice(&xid.to_be_bytes());
        self.out.extend_from_slice(&zxid.0.to_be_bytes());
        self.out.extend_from_slice(answer);
    }
}

/// The id that belongs to `user:password`: the name and a digest, as in ACLs.
fn digest(credentials: &[u8]) -> Box<str> {
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, credentials);
    let user = credentials.split(|byte| *byte == b':').next().unwrap_or_default();
    let hash = base64::engine::general_purpose::STANDARD.encode(hash);
    format!("{}:{hash}", String::from_utf8_lossy(user)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of ZooKeeper's documentation.
    #[test]
    fn a_digest_is_that_of_zookeeper() {
        assert_eq!(&*digest(b"super:test"), "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
    }
}
