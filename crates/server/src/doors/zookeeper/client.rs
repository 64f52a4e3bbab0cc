//! Serves the requests of a connection in their order.
//!
//! There are two sorts of requests. Reads are answered from this member's state, several in one
//! batch. Writes, `sync` and pings need the leader, and any number of them may be on their way. The
//! two sorts take turns: a batch begins when everything before it is answered, and nothing begins
//! while it runs. So a read sees the writes before it and none behind it, and its response never
//! waits while the event of its watch could overtake it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base64::Engine as _;
use tenure_machine::{
    Identity, Lasts, NodeError, Op, OpReply, RefusalCode, Rejection, Reply, TreeChange, TreeReply, TreeWrite, Txn,
    acl_allows, perms,
};
use tenure_replica::Refusal;

use super::jute::Reader;
use super::reads::Reads;
use super::requests::{self, Shape, Work};
use super::session::Session;
use super::socket::{End, Socket};
use super::{JUTE_MAX, ZooKeeper, balance};
use crate::core::handle::{Answer, Failure, Found, Read, Request};
use crate::core::line::{Item, Outcome, Tag};
use crate::core::majority::Interruption;
use crate::doors::refusals::{Kind, native_failure};
use crate::front::Peer;
use crate::limits::account::{Held, SMALL, Share, What};
use crate::metrics::ZooKeeperFacts;
use crate::{Context, lock};

/// The largest frame, unless writes may be larger. ZooKeeper closes the connection above its limit,
/// and its clients send such a write again for ever. Here the write is refused by itself.
const FRAME_MAX: usize = 4 << 20;
/// No more is read while this many requests or bytes have no response.
const OPEN_MAX: usize = 1_000;
const OPEN_BYTES_MAX: usize = 1 << 20;
/// No more is answered while the client has not taken this much.
const UNSENT_MAX: usize = 256 << 10;
/// The limits for `addauth`: every write carries the identities of its client.
const IDENTITIES_MAX: usize = 32;
const CREDENTIALS_MAX: usize = 1 << 10;
/// A busy session is renewed this often, or six times within its timeout. So it ends at most this
/// long after its timeout, as in ZooKeeper, and never before.
const RENEW_EVERY: Duration = Duration::from_secs(2);

/// The tags of a batch of reads, and of a renewal that is no ping. Other requests count from 0.
const READS: Tag = Tag::MAX;
const RENEWAL: Tag = Tag::MAX - 1;

pub(super) struct Client<'a> {
    server: &'a ZooKeeper,
    facts: &'a ZooKeeperFacts,
    socket: &'a mut Socket,
    address: SocketAddr,
    /// Acts with the rights of the client.
    context: Context,
    session: Session,
    since: Instant,
    /// All requests without a response, in order. The first `sent` of them have begun.
    open: VecDeque<Open>,
    sent: usize,
    open_bytes: usize,
    /// The tag of the first one.
    first: Tag,
    /// Holds the reads that have begun. `None` while the core has it.
    reads: Option<Box<Reads>>,
    identities: Arc<[Identity]>,
    /// The number of the next write.
    writes: u64,
    /// For the headers of answers: the client has received all events up to here.
    zxid: u64,
    renewed: Instant,
    /// A request has arrived since then.
    must_renew: bool,
    /// The request that ends the session has begun.
    is_closing: bool,
    has_ephemerals: bool,
    watch_bytes: usize,
    share: Arc<Share>,
    held: Option<Held>,
}

struct Open {
    xid: i32,
    since: Instant,
    bytes: usize,
    state: State,
}

enum State {
    Waiting(Work),
    Reading,
    /// With the paths for the audit log, if there is one.
    Writing(Shape, Vec<Box<str>>),
    Syncing(Vec<u8>),
    Pinging,
    Closing,
    /// Waits for the responses before it. If true, the connection ends after it.
    Answered(Vec<u8>, bool),
}

impl<'a> Client<'a> {
    pub(super) fn new(
        server: &'a ZooKeeper,
        context: Context,
        session: Session,
        peer: Peer,
        socket: &'a mut Socket,
    ) -> Self {
        let facts = &server.context.settings.zookeeper;
        facts.connections.add(1);
        lock(&server.balance).note_arrival();
        let identities: Arc<[_]> = Arc::new([("ip".into(), peer.address.ip().to_canonical().to_string().into())]);
        Self {
            server,
            facts,
            socket,
            address: peer.address,
            reads: Some(Box::new(Reads::new(session.id, identities.clone(), context.audited.clone()))),
            context,
            zxid: session.seen.0,
            session,
            since: Instant::now(),
            open: VecDeque::new(),
            sent: 0,
            open_bytes: 0,
            first: 0,
            identities,
            writes: 0,
            renewed: Instant::now(),
            must_renew: false,
            is_closing: false,
            has_ephemerals: false,
            watch_bytes: 0,
            share: peer.share,
            held: None,
        }
    }

    pub(super) async fn serve(mut self) -> Result<(), End> {
        let ended = self.run().await;
        if self.must_renew {
            // The timeout counts from the last request.
            self.renew(RENEWAL).await?;
        }
        match ended {
            // The operator has to act, and ZooKeeper's protocol has no code for these.
            Err(End::Failed(failure @ Failure::Refused(Refusal::Memory(_) | Refusal::DiskFull))) => {
                Err(End::Refused(native_failure(&failure, Kind::Change).message))
            }
            ended => ended,
        }
    }

    async fn run(&mut self) -> Result<(), End> {
        let mut interruption = Interruption::of(&self.context.handle);
        let mut interrupted = pin!(interruption.happens());
        let mut renewal = pin!(tokio::time::sleep(Duration::ZERO));
        let renew_every = RENEW_EVERY.min(Duration::from_millis(self.session.ttl_ms / 6));
        loop {
            while self.socket.unsent() < UNSENT_MAX
                && let Some((tag, item)) = self.session.receiver.try_next()
            {
                self.take(tag, item)?;
            }
            self.read_requests()?;
            self.begin().await?;
            self.account()?;
            let renew_at = tokio::time::Instant::from(self.renewed + renew_every);
            if self.must_renew && renew_at <= tokio::time::Instant::now() {
                self.renew(RENEWAL).await?;
            } else if self.must_renew && renewal.deadline() != renew_at {
                renewal.as_mut().reset(renew_at);
            }
            let (may_read, may_answer) = (self.may_read(), self.socket.unsent() < UNSENT_MAX);
            tokio::select! {
                biased;
                exchanged = self.socket.exchange(may_read) => exchanged?,
                () = self.session.receiver.ready(), if may_answer => {}
                () = &mut renewal, if self.must_renew => {}
                failure = &mut interrupted => return Err(failure.into()),
            }
        }
    }

    fn may_read(&self) -> bool {
        self.open.len() < OPEN_MAX && self.open_bytes < OPEN_BYTES_MAX
    }

    /// Counts the memory of the connection in the member's account.
    fn account(&mut self) -> Result<(), End> {
        let bytes = self.socket.bytes() + self.open_bytes + self.watch_bytes;
        let counted = match &mut self.held {
            Some(held) => held.resize(bytes),
            None if bytes < SMALL => Ok(()),
            None => self.share.hold(What::Answer, bytes).map(|held| self.held = Some(held)),
        };
        let why = "of requests, answers and watches, and --memory-buffer-limit has no room for that";
        counted.map_err(|_| End::Refused(format!("it needs {bytes} bytes {why}")))
    }

    fn read_requests(&mut self) -> Result<(), End> {
        let (before, write_max) = (self.open.len(), self.server.write_max);
        while self.may_read()
            && let Some(frame) = self.socket.try_frame(FRAME_MAX.max(write_max + JUTE_MAX))?
        {
            let (bytes, r) = (frame.len(), &mut Reader(frame));
            let (xid, number) = (r.int()?, r.int()?);
            let mut work = requests::decode(number, r).unwrap_or(Work::Answer(requests::MARSHALLING));
            if let Work::Write(changes, _) = &work
                && bytes > write_max
            {
                if self.server.may_log("write") {
                    let (client, path) = (self.address, changes.first().map_or("", TreeChange::path));
                    let limit = format!("the limit is {write_max} (--max-request-bytes)");
                    tracing::warn!(%client, "refused a write of {bytes} bytes to {path:.500}: {limit}");
                }
                work = Work::Answer(requests::BAD_ARGUMENTS);
            }
            self.open_bytes += bytes;
            self.open.push_back(Open { xid, since: Instant::now(), bytes, state: State::Waiting(work) });
        }
        if self.open.len() > before {
            self.facts.received.add((self.open.len() - before) as u64);
            self.must_renew = true;
        }
        Ok(())
    }

    /// Begins the requests whose turn has come.
    async fn begin(&mut self) -> Result<(), End> {
        while self.reads.is_some() && !self.is_closing && self.socket.unsent() < UNSENT_MAX {
            match self.open.front().map(|open| &open.state) {
                Some(State::Reading | State::Waiting(Work::Read(_))) => return self.begin_reads().await,
                _ => {
                    let sent = self.sent;
                    self.begin_others().await?;
                    if self.sent == sent {
                        break;
                    }
                    self.send_answers()?;
                }
            }
        }
        Ok(())
    }

    async fn begin_reads(&mut self) -> Result<(), End> {
        let Some(mut reads) = self.reads.take() else { return Ok(()) };
        while let Some(open @ Open { state: State::Waiting(Work::Read(_)), .. }) = self.open.get_mut(self.sent) {
            if let State::Waiting(Work::Read(read)) = std::mem::replace(&mut open.state, State::Reading) {
                reads.waiting.push_back((open.xid, read));
            }
            self.sent += 1;
        }
        (reads.zxid, reads.identities) = (self.zxid, self.identities.clone());
        let batch = vec![(READS, Request::Read(Read::Custom(reads), true))];
        Ok(self.context.ask_all(self.session.receiver.line(), batch).await?)
    }

    /// Begins all requests up to the next read.
    async fn begin_others(&mut self) -> Result<(), End> {
        let mut requests = Vec::new();
        while !self.is_closing
            && let Some(open) = self.open.get_mut(self.sent)
            && !matches!(open.state, State::Waiting(Work::Read(_)))
        {
            let tag = self.first + self.sent as u64;
            let State::Waiting(work) = std::mem::replace(&mut open.state, State::Reading) else {
                panic!("a request has begun twice")
            };
            self.open[self.sent].state = match work {
                Work::Read(_) => panic!("reads begin in batches"),
                Work::Answer(code) => State::Answered(requests::answer(code), false),
                Work::Refuse(code) => self.refuse(code),
                Work::Digest(credentials) => self.add_identity(&credentials),
                Work::Write(changes, shape) => {
                    let paths = self.audited_paths(&changes, &shape)?;
                    requests.push((tag, Request::Write(Txn::of(self.write(changes)))));
                    State::Writing(shape, paths)
                }
                Work::Sync(answer) => {
                    // An empty transaction that needs the newest state.
                    requests.push((tag, Request::Read(Read::Txn(Txn::default()), false)));
                    State::Syncing(answer)
                }
                // Only the leader can renew the session, so a member that is cut off answers none.
                Work::Ping => {
                    self.renew(tag).await?;
                    State::Pinging
                }
                Work::Close => {
                    self.ask(std::mem::take(&mut requests)).await?;
                    (self.is_closing, self.must_renew) = (true, false);
                    // The empty write is refused if the session has moved meanwhile.
                    let then = vec![self.write(Vec::new()), Op::SessionEnd { session: self.session.id, token: None }];
                    let end = Request::Write(Txn { then, ..Txn::default() });
                    self.session.own.ask_all(self.session.receiver.line(), vec![(tag, end)]).await?;
                    State::Closing
                }
            };
            self.sent += 1;
        }
        self.ask(requests).await
    }

    async fn ask(&mut self, requests: Vec<(Tag, Request)>) -> Result<(), End> {
        if !requests.is_empty() {
            self.context.ask_all(self.session.receiver.line(), requests).await?;
        }
        Ok(())
    }

    async fn renew(&mut self, tag: Tag) -> Result<(), Failure> {
        (self.renewed, self.must_renew) = (Instant::now(), false);
        let renewal = Request::Renew(vec![(self.session.id, 0)].into());
        self.session.own.ask_all(self.session.receiver.line(), vec![(tag, renewal)]).await
    }

    /// The last response of the connection. Nothing behind it begins.
    fn refuse(&mut self, code: i32) -> State {
        self.is_closing = true;
        State::Answered(requests::answer(code), true)
    }

    fn add_identity(&mut self, credentials: &[u8]) -> State {
        let identity = ("digest".into(), digest(credentials));
        if !self.identities.contains(&identity) {
            if self.identities.len() > IDENTITIES_MAX || credentials.len() > CREDENTIALS_MAX {
                return self.refuse(requests::AUTH_FAILED);
            }
            self.identities = self.identities.iter().cloned().chain([identity]).collect();
        }
        State::Answered(requests::answer(0), false)
    }

    fn write(&mut self, changes: Vec<TreeChange>) -> Op {
        let is_ephemeral =
            |change: &TreeChange| matches!(change, TreeChange::Create(new) if new.lasts == Lasts::Session);
        self.has_ephemerals |= changes.iter().any(is_ephemeral);
        let (Session { id, connection, .. }, number) = (&self.session, self.writes);
        self.writes += 1;
        let identities = self.identities.to_vec();
        let write = TreeWrite { session: *id, connection: *connection, number, identities, changes };
        Op::Tree(Box::new(write))
    }

    /// The paths of a write, if there is an audit log. Fails if the write could not be recorded.
    fn audited_paths(&self, changes: &[TreeChange], shape: &Shape) -> Result<Vec<Box<str>>, End> {
        let Some(entry) = &self.context.audited else { return Ok(Vec::new()) };
        if entry.for_request(shape.call(), Default::default()).must_be_refused() {
            return Err(End::Refused(format!("the audit log {} cannot be written", entry.file())));
        }
        Ok(changes.iter().map(|change| change.path().into()).collect())
    }

    fn audit(&self, shape: &Shape, paths: &[Box<str>], code: &str, revision: Option<u64>) {
        if let Some(entry) = &self.context.audited {
            let entry = entry.for_request(shape.call(), Default::default());
            entry.end_with_paths(code, code == "PermissionDenied", revision, paths);
        }
    }

    /// Handles a response or an event from the core.
    fn take(&mut self, tag: Tag, item: Item) -> Result<(), End> {
        match item {
            Item::Answer(outcome) => return self.answered(tag, outcome),
            Item::Nodes(events) => {
                for event in events.iter().filter(|event| acl_allows(&event.acl, &self.identities, perms::READ)) {
                    requests::put_event(&mut self.socket.out, event.kind, &event.path, event.revision.0 as i64);
                }
                self.facts.sent.add(events.len() as u64);
            }
            // The session has ended or moved. If the client asked for the end, the response
            // follows.
            Item::Change(change, _) if change.record.mod_revision() > self.session.connection && !self.is_closing => {
                return Err(End::Normal);
            }
            // Events are missing. The client connects again, and says what it watched.
            Item::Behind(_) | Item::History(Err(_)) => return Err(End::Normal),
            Item::Change(..) | Item::History(Ok(_)) | Item::Progress(_) => {}
        }
        Ok(())
    }

    fn answered(&mut self, tag: Tag, outcome: Outcome) -> Result<(), End> {
        let answer = match outcome? {
            Answer::Renewed(replies, _) if !replies.iter().all(Result::is_ok) && !self.is_closing => {
                return Err(End::Normal);
            }
            Answer::Renewed(..) if tag == RENEWAL => return Ok(()),
            Answer::Found(Ok(Found::Custom(reads)), _) => {
                let reads: Box<dyn std::any::Any> = reads;
                self.reads_answered(reads.downcast().expect("the core returns what it was given"));
                return Ok(());
            }
            answer => answer,
        };
        let place = (tag - self.first) as usize;
        let is_only_one = self.sent == 1;
        let (answer, revision, is_last) = match (&self.open[place].state, answer) {
            (State::Writing(shape, paths), Answer::Written(written)) => {
                let Reply { revision, result, .. } = written.reply;
                let answer = match result.as_ref().map(|done| done.results.first()).map_err(Rejection::cause) {
                    Ok(Some(OpReply::Tree(reply))) => {
                        let is_done = matches!(reply, TreeReply::Done(_));
                        self.audit(shape, paths, audit_code(reply), is_done.then_some(revision.0));
                        shape.answer(reply)
                    }
                    // The user lacks the right. The write has not had its turn, so the next one
                    // takes its number, unless that is on its way already.
                    Err(Rejection::Refused(refusal)) if refusal.code == RefusalCode::Denied && is_only_one => {
                        self.audit(shape, paths, "PermissionDenied", None);
                        self.writes -= 1;
                        requests::answer(requests::NO_AUTH)
                    }
                    Err(Rejection::SessionExpired { .. }) => return Err(End::Normal),
                    Err(Rejection::Refused(refusal)) if refusal.code == RefusalCode::Fenced => return Err(End::Normal),
                    Err(refused) => return Err(End::Refused(refused.to_string())),
                    Ok(other) => panic!("a write was answered with {other:?}"),
                };
                (answer, revision, false)
            }
            (State::Syncing(answer), Answer::Found(_, revision)) => (answer.clone(), revision, false),
            (State::Pinging, Answer::Renewed(_, revision)) => (requests::answer(0), revision, self.should_move()),
            (State::Closing, Answer::Written(written)) if written.reply.result.is_err() => return Err(End::Normal),
            (State::Closing, Answer::Written(written)) => (requests::answer(0), written.reply.revision, true),
            _ => panic!("the response does not belong to request {tag}"),
        };
        self.zxid = self.zxid.max(revision.0);
        self.open[place].state = State::Answered(answer, is_last);
        self.send_answers()
    }

    /// True if this client is idle and should connect to another member.
    fn should_move(&self) -> bool {
        let client = balance::Candidate {
            session: self.session.id,
            since: self.since,
            is_resumed: self.session.is_resumed,
            has_ephemerals: self.has_ephemerals,
        };
        let is_idle = self.open.len() == 1 && !self.socket.has_more();
        is_idle && lock(&self.server.balance).sends_away(Instant::now(), &client, self.facts.connections.get())
    }

    fn reads_answered(&mut self, mut reads: Box<Reads>) {
        match self.socket.out.is_empty() {
            true => std::mem::swap(&mut self.socket.out, &mut reads.out),
            false => self.socket.out.append(&mut std::mem::take(&mut reads.out)),
        }
        while self.sent > reads.waiting.len() {
            self.finish_first();
        }
        (self.zxid, self.watch_bytes) = (reads.zxid, reads.watch_bytes);
        if let Some((path, bytes)) = reads.longest.take().filter(|(_, bytes)| *bytes > self.server.write_max)
            && self.server.may_log("answer")
        {
            let hint = "clients may refuse that (jute.maxbuffer)";
            tracing::warn!(client = %self.address, "the response for {path:.500} has {bytes} bytes: {hint}");
        }
        self.reads = Some(reads);
    }

    /// Sends the responses that have no open request before them.
    fn send_answers(&mut self) -> Result<(), End> {
        while let Some(Open { xid, state: State::Answered(answer, is_last), .. }) = self.open.front() {
            let is_last = *is_last;
            requests::put_frame(&mut self.socket.out, *xid, self.zxid as i64, |out| out.extend_from_slice(answer));
            self.finish_first();
            if is_last {
                return Err(End::Normal);
            }
        }
        Ok(())
    }

    fn finish_first(&mut self) {
        let done = self.open.pop_front().expect("a request is answered once");
        (self.first, self.sent) = (self.first + 1, self.sent - 1);
        self.open_bytes -= done.bytes;
        let took = done.since.elapsed().as_micros() as u64;
        self.facts.sent.add(1);
        self.facts.latency.add(took);
        self.facts.latency_max.fetch_max(took, Ordering::Relaxed);
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.facts.connections.sub(1);
        for open in &self.open {
            if let State::Writing(shape, paths) = &open.state {
                self.audit(shape, paths, "Unknown", None);
            }
        }
    }
}

/// The audit log uses the codes of gRPC for all calls.
fn audit_code(reply: &TreeReply) -> &'static str {
    match reply {
        TreeReply::Done(_) => "OK",
        TreeReply::Failed { why: NodeError::NoAuth, .. } => "PermissionDenied",
        TreeReply::Failed { .. } => "FailedPrecondition",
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
