//! The pipeline: one connection that all tasks share, with many requests in each message.
//!
//! Requests that arrive while a message is being written are sent together in the next one. Each
//! caller learns what happened: it gets a response, or its request was never sent, or the
//! connection broke after it was sent. Nothing is repeated here, because only `client.rs` knows the
//! request ids.
//!
//! If a request times out and nothing else arrives, the connection is given up. Once the client has
//! chosen a cluster, it ignores members of other clusters.
//!
//! A member in the same process is called directly instead, on the task of the caller.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tenure_wire::tenure::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::credentials::Credentials;
use crate::error::{Error, Outcome, Problem};
use crate::executor::{in_one_task, parts};
use crate::grpc;
use crate::remote::Remote;

/// Open requests that do not wait for a lock. The server stops reading at 4,096.
const OPEN_MAX: usize = 4_000;
/// Requests that are waiting to be sent.
const QUEUE_MAX: usize = 4_096;
/// The size at which a message is sent. The server accepts 4 MiB.
const MESSAGE_BYTES: usize = 1 << 20;
/// Requests in one message.
const MESSAGE_REQUESTS: usize = 1_024;
/// The longest time to wait for an endpoint, in connect timeouts.
const PATIENCE_MAX: u32 = 8;

/// The error if two endpoints serve different clusters, and what to do.
pub(crate) const SPLIT: &str = "two clusters have two owners of one lock. Stop that member and add it with \
                                `tenure member replace`. If the whole cluster is new, restart this program";

/// Why a request got no response.
#[derive(Clone, Debug)]
pub(crate) enum Undelivered {
    /// It never left this process.
    NotSent(String),
    /// The connection broke after it was sent.
    Broken(String),
    /// The members refuse this client. If the request was sent, its outcome is unknown.
    Refused(Box<Problem>),
}

impl From<Error> for Undelivered {
    /// Converts the error of a login, before anything was sent.
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(problem) => Self::Refused(problem),
            other => Self::NotSent(other.why()),
        }
    }
}

impl From<Undelivered> for Error {
    /// Converts the error of a connection on which nothing was sent yet.
    fn from(undelivered: Undelivered) -> Self {
        match undelivered {
            Undelivered::NotSent(why) | Undelivered::Broken(why) => Self::Unavailable { why },
            Undelivered::Refused(problem) => Self::Refused(problem),
        }
    }
}

/// An encoded request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) path: &'static str,
    pub(crate) body: Bytes,
    /// Whether it may wait for other callers, as for a lock.
    pub(crate) waits: bool,
}

/// A response, and the number of its connection.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) result: Result<Bytes, v1::Error>,
    pub(crate) link: u64,
}

#[derive(Debug)]
enum Command {
    // Boxed, so that the other commands stay small.
    Call(Box<Job>),
    /// Answers as soon as there is a connection.
    Probe(oneshot::Sender<Result<(), Undelivered>>),
    /// A request that was sent at this moment has timed out. Give the connection up, unless
    /// something else has arrived since.
    Suspect(Instant),
    /// The member at the other end of this connection cannot serve: use another one.
    Leave(u64),
}

#[derive(Debug)]
struct Job {
    call: Call,
    answer: oneshot::Sender<Result<Answer, Undelivered>>,
}

/// Calls a member in this process, with the path of a method and the encoded request.
#[derive(Clone)]
pub(crate) struct InProcess(pub(crate) Arc<InProcessFn>);

type InProcessFn = dyn Fn(&str, Bytes) -> BoxFuture<'static, Result<Bytes, v1::Error>> + Send + Sync;

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InProcess")
    }
}

/// The handle of the callers.
#[derive(Clone, Debug)]
pub(crate) struct Pipeline {
    commands: mpsc::Sender<Command>,
    known: Arc<Known>,
    in_process: Option<InProcess>,
}

/// What the callers know about the connection.
#[derive(Debug, Default)]
struct Known {
    /// The id of the cluster that this client uses. 0 if it has not connected yet.
    cluster: AtomicU64,
    /// The issuer of the fencing tokens, as the member reported it when the connection was opened.
    issuer: Mutex<String>,
    /// Counts the beginnings and ends of connections. Odd while there is a connection.
    turns: AtomicU64,
}

impl Pipeline {
    /// Starts the task that owns the connection. It ends with the last clone of the handle.
    pub(crate) fn start(
        remotes: Vec<Remote>,
        connect_timeout: Duration,
        credentials: Credentials,
        in_process: Option<InProcess>,
    ) -> Self {
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        let (parts, spawned) = parts();
        let in_this_task = |remote: Remote| remote.with(|endpoint| endpoint.executor(parts.clone()));
        let remotes = remotes.into_iter().map(in_this_task).collect();
        drop(parts);
        let (known, patience) = (Arc::<Known>::default(), connect_timeout);
        let dispatcher = Dispatcher {
            queue,
            remotes,
            next: 0,
            links: 0,
            known: known.clone(),
            connect_timeout,
            patience,
            credentials,
        };
        tokio::spawn(in_one_task(dispatcher.run(), spawned));
        Self { commands, known, in_process }
    }

    pub(crate) fn cluster(&self) -> u64 {
        self.known.cluster.load(Ordering::Relaxed)
    }

    /// A moment for [`Self::was_cut_off`].
    pub(crate) fn turn(&self) -> u64 {
        self.known.turns.load(Ordering::SeqCst)
    }

    /// Whether there has been no connection since `turn`. Then requests that were made since, and
    /// whose callers have given up, were not sent and never will be.
    pub(crate) fn was_cut_off(&self, turn: u64) -> bool {
        // The caller first gives up, and then checks for a connection. The connection task first
        // marks the connection, and then checks whether the caller has given up. So at least one of
        // them notices the other.
        fence(Ordering::SeqCst);
        self.in_process.is_none() && turn.is_multiple_of(2) && self.turn() == turn
    }

    pub(crate) fn issuer(&self) -> String {
        self.known.issuer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends a request once, and waits for its outcome.
    pub(crate) async fn send(&self, call: Call) -> Result<Answer, Undelivered> {
        if let Some(InProcess(member)) = &self.in_process {
            return Ok(Answer { result: member(call.path, call.body).await, link: 0 });
        }
        let (answer, outcome) = oneshot::channel();
        self.commands.send(Command::Call(Box::new(Job { call, answer }))).await.map_err(|_| stopped())?;
        outcome.await.unwrap_or_else(|_| Err(Undelivered::Broken("the connection task ended".to_owned())))
    }

    /// Waits for a connection.
    pub(crate) async fn probe(&self) -> Result<(), Undelivered> {
        let (answer, outcome) = oneshot::channel();
        self.commands.send(Command::Probe(answer)).await.map_err(|_| stopped())?;
        outcome.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Reports that a request has timed out, which was sent at `sent`.
    pub(crate) fn suspect(&self, sent: Instant) {
        // If the queue is full, the connection is busy. The next timeout reports it again.
        let _ = self.commands.try_send(Command::Suspect(sent));
    }

    /// Closes this connection, and uses another member.
    pub(crate) fn leave(&self, link: u64) {
        let _ = self.commands.try_send(Command::Leave(link));
    }
}

fn stopped() -> Undelivered {
    Undelivered::NotSent("the client has been shut down".to_owned())
}

struct Dispatcher {
    queue: mpsc::Receiver<Command>,
    remotes: Vec<Remote>,
    /// The endpoint to try next.
    next: usize,
    /// Number of connections so far, which identifies the current one.
    links: u64,
    known: Arc<Known>,
    connect_timeout: Duration,
    /// How long each endpoint may take to connect. It doubles if all of them were too slow. On a
    /// slow network, the client would otherwise never connect.
    patience: Duration,
    credentials: Credentials,
}

struct Link {
    requests: mpsc::Sender<v1::Requests>,
    replies: tonic::Streaming<v1::Replies>,
    /// Whether the connection was opened with a login.
    is_named: bool,
    /// The id of the member's cluster. 0 if unknown.
    cluster: u64,
    /// The issuer of the tokens of that cluster. Empty if unknown.
    issuer: String,
}

impl Dispatcher {
    async fn run(mut self) {
        let mut waiting = Vec::new();
        // Connect only when there is something to send.
        while !waiting.is_empty() || self.queue.recv_many(&mut waiting, QUEUE_MAX).await > 0 {
            if !waiting.iter().any(|command| matches!(command, Command::Call(_) | Command::Probe(_))) {
                waiting.clear();
                continue;
            }
            match self.connect().await {
                Ok(link) => {
                    self.known.turns.fetch_add(1, Ordering::SeqCst);
                    fence(Ordering::SeqCst);
                    self.drive(link, &mut waiting).await;
                    self.known.turns.fetch_add(1, Ordering::SeqCst);
                }
                Err(why) => {
                    // Requests that arrived during the attempt fail with it, so that each caller
                    // can decide whether it has time for another one.
                    while let Ok(command) = self.queue.try_recv() {
                        waiting.push(command);
                    }
                    waiting.drain(..).for_each(|command| not_sent(command, &why));
                }
            }
        }
    }

    /// Tries each endpoint once, starting with the last endpoint that worked.
    async fn connect(&mut self) -> Result<Link, Undelivered> {
        let mut ours = self.known.cluster.load(Ordering::Relaxed);
        if ours == 0 && self.remotes.len() > 1 {
            let chosen = choose(&self.remotes, &self.credentials, self.patience).await;
            ours = chosen.map_err(Undelivered::NotSent)?;
        }
        let (mut failures, mut slow) = (Vec::new(), 0);
        for _ in 0..self.remotes.len() {
            let remote = &self.remotes[self.next % self.remotes.len()];
            let endpoint = remote.authority();
            match timeout(self.patience, open(remote, &self.credentials)).await {
                Ok(Ok(link)) => {
                    if let Some(why) = wrong_cluster(link.cluster, ours) {
                        failures.push(format!("{endpoint}: {why}"));
                        self.next += 1;
                        continue;
                    }
                    // They are equal, unless one is unknown.
                    self.known.cluster.store(ours.max(link.cluster), Ordering::Relaxed);
                    link.issuer.clone_into(&mut self.known.issuer.lock().unwrap_or_else(PoisonError::into_inner));
                    self.links += 1;
                    self.patience = self.connect_timeout;
                    tracing::debug!(endpoint, link = self.links, "connected");
                    return Ok(link);
                }
                // The other members would refuse it, too.
                Ok(Err(Error::Refused(problem))) => return Err(Undelivered::Refused(problem)),
                Ok(Err(error)) => failures.push(format!("{endpoint}: {}", error.why())),
                Err(_) => {
                    slow += 1;
                    failures.push(format!("{endpoint}: no response within {:?}", self.patience));
                }
            }
            self.next += 1;
        }
        if slow == self.remotes.len() {
            self.patience = (self.patience * 2).min(self.connect_timeout * PATIENCE_MAX);
        }
        Err(Undelivered::NotSent(failures.join("; ")))
    }

    /// Sends requests and receives answers until the connection ends. Commands that are still in
    /// `waiting` were never sent.
    async fn drive(&mut self, mut link: Link, waiting: &mut Vec<Command>) {
        let mut state = Open::new(self.links);
        let mut denial = None;
        let why = loop {
            // The client has logged in since. While no request is open, it can reconnect with its
            // login.
            let is_unnamed = !link.is_named && state.open.is_empty() && !waiting.is_empty();
            if is_unnamed && self.credentials.now().proof.is_some() {
                return;
            }
            if let Err(why) = state.take(waiting) {
                break why;
            }
            let room = state.open.len() - state.waits < OPEN_MAX;
            tokio::select! {
                // If the stream is closed, the replies say why: it may have been refused.
                Ok(permit) = link.requests.reserve(), if !state.unsent.is_empty() => {
                    permit.send(v1::Requests { requests: state.next_message() });
                }
                taken = self.queue.recv_many(waiting, MESSAGE_REQUESTS), if room => {
                    if taken == 0 {
                        return;
                    }
                    // Callers that got their responses together will send their next requests
                    // together. Let them run first, and send one message.
                    if state.woken > 1 {
                        tokio::task::yield_now().await;
                    }
                    while waiting.len() < MESSAGE_REQUESTS && let Ok(command) = self.queue.try_recv() {
                        waiting.push(command);
                    }
                }
                message = link.replies.message() => match message {
                    Ok(Some(replies)) => state.receive(replies),
                    Ok(None) => break "the server closed the stream".to_owned(),
                    Err(status) => {
                        denial = grpc::denial(&status);
                        break words(&status);
                    }
                },
            }
        };
        tracing::debug!(link = self.links, why, "connection given up");
        self.next += 1;
        state.fail(&why, denial);
    }
}

/// The state of one connection.
struct Open {
    link: u64,
    last_reply: Instant,
    next_id: u64,
    open: HashMap<u64, (bool, oneshot::Sender<Result<Answer, Undelivered>>)>,
    /// Number of open requests that wait for a lock.
    waits: usize,
    /// Requests with a number that are not in a message yet.
    unsent: Vec<v1::Request>,
    /// Number of callers that got a response with the last message.
    woken: usize,
}

impl Open {
    fn new(link: u64) -> Self {
        Self {
            link,
            last_reply: Instant::now(),
            next_id: 1,
            open: HashMap::new(),
            waits: 0,
            unsent: Vec::new(),
            woken: 0,
        }
    }

    /// Processes commands. Returns an error if the connection must be given up. Calls that arrived
    /// with that command stay in the list, and use the next connection.
    fn take(&mut self, commands: &mut Vec<Command>) -> Result<(), String> {
        let why = commands.iter().find_map(|command| match command {
            Command::Suspect(sent) if self.last_reply < *sent => Some("no response in time"),
            Command::Leave(link) if *link == self.link => Some("the member cannot serve"),
            _ => None,
        });
        if let Some(why) = why {
            commands.retain(|command| matches!(command, Command::Call(_) | Command::Probe(_)));
            return Err(why.to_owned());
        }
        for command in commands.drain(..) {
            match command {
                // The caller has stopped waiting, so nothing is sent for it.
                Command::Call(job) if job.answer.is_closed() => {}
                Command::Call(job) => self.add(*job),
                Command::Probe(answer) => drop(answer.send(Ok(()))),
                Command::Suspect(_) | Command::Leave(_) => {}
            }
        }
        Ok(())
    }

    fn add(&mut self, job: Job) {
        let id = self.next_id;
        self.next_id += 1;
        let Call { path, body, waits } = job.call;
        self.waits += usize::from(waits);
        self.open.insert(id, (waits, job.answer));
        self.unsent.push(v1::Request { id, method: path.to_owned(), body });
    }

    fn next_message(&mut self) -> Vec<v1::Request> {
        let mut bytes = 0;
        let fits = |request: &&v1::Request| {
            bytes += request.encoded_len();
            bytes <= MESSAGE_BYTES
        };
        // Always send at least one request. If it is too large, the server refuses it.
        let count = self.unsent.iter().take(MESSAGE_REQUESTS).take_while(fits).count().max(1).min(self.unsent.len());
        if count == self.unsent.len() {
            return std::mem::take(&mut self.unsent);
        }
        self.unsent.drain(..count).collect()
    }

    fn receive(&mut self, replies: v1::Replies) {
        self.last_reply = Instant::now();
        self.woken = replies.replies.len();
        for reply in replies.replies {
            let Some((waits, answer)) = self.open.remove(&reply.id) else { continue };
            self.waits -= usize::from(waits);
            let link = self.link;
            let outcome = match reply.result {
                Some(v1::reply::Result::Message(message)) => Ok(Answer { result: Ok(message), link }),
                Some(v1::reply::Result::Error(error)) => Ok(Answer { result: Err(error), link }),
                None => Err(Undelivered::Broken("this client does not know the type of the response".to_owned())),
            };
            // If the caller has given up, the response is dropped.
            let _ = answer.send(outcome);
        }
    }

    /// Ends all open requests, because the connection has ended. `denial` is set if the member
    /// refuses this client.
    fn fail(mut self, why: &str, denial: Option<Error>) {
        let refused = |outcome: Outcome| match &denial {
            Some(Error::Refused(problem)) => {
                Some(Undelivered::Refused(Box::new(Problem { outcome, ..(**problem).clone() })))
            }
            _ => None,
        };
        for request in &self.unsent {
            if let Some((_, answer)) = self.open.remove(&request.id) {
                let unsent = refused(Outcome::NotApplied).unwrap_or_else(|| Undelivered::NotSent(why.to_owned()));
                let _ = answer.send(Err(unsent));
            }
        }
        for (_, answer) in self.open.into_values() {
            let broken = refused(Outcome::Unknown).unwrap_or_else(|| Undelivered::Broken(why.to_owned()));
            let _ = answer.send(Err(broken));
        }
    }
}

fn not_sent(command: Command, why: &Undelivered) {
    match command {
        Command::Call(job) => drop(job.answer.send(Err(why.clone()))),
        Command::Probe(answer) => drop(answer.send(Err(why.clone()))),
        Command::Suspect(_) | Command::Leave(_) => {}
    }
}

/// Returns an error text if `cluster` is not ours.
pub(crate) fn wrong_cluster(cluster: u64, ours: u64) -> Option<String> {
    let is_ours = cluster == ours || cluster == 0 || ours == 0;
    (!is_ours).then(|| format!("it serves another cluster ({cluster}, and not {ours}): {SPLIT}"))
}

/// Chooses the cluster that most endpoints serve. A member that lost its data may answer first, and
/// have its own cluster. Returns 0 if no endpoint answers.
async fn choose(remotes: &[Remote], credentials: &Credentials, limit: Duration) -> Result<u64, String> {
    let mut opening: FuturesUnordered<_> =
        remotes.iter().map(|remote| timeout(limit, open(remote, credentials))).collect();
    let mut votes = BTreeMap::new();
    while let Some(opened) = opening.next().await {
        let Ok(Ok(Link { cluster: cluster @ 1.., .. })) = opened else { continue };
        let count = votes.entry(cluster).or_insert(0_usize);
        *count += 1;
        if *count > remotes.len() / 2 {
            return Ok(cluster);
        }
    }
    let most = votes.values().copied().max().unwrap_or_default();
    votes.retain(|_, count| *count == most);
    match votes.len() {
        0 | 1 => Ok(votes.into_keys().next().unwrap_or_default()),
        _ => Err(format!("the endpoints serve clusters {:?}: {SPLIT}", Vec::from_iter(votes.into_keys()))),
    }
}

async fn open(remote: &Remote, credentials: &Credentials) -> Result<Link, Error> {
    let channel = remote.connect().await.map_err(|why| Error::Unavailable { why })?;
    let (requests, outgoing) = mpsc::channel(4);
    let proof = credentials.now().proof;
    // At the same time, so that it takes no longer.
    let (opened, status) = tokio::join!(
        grpc::exchange(channel.clone(), &proof, ReceiverStream::new(outgoing)),
        grpc::call(channel, &proof, v1::StatusGetRequest {}),
    );
    let unavailable = |status: &tonic::Status| Error::Unavailable { why: remote.explain(words(status)) };
    let replies = opened.map_err(|status| grpc::denial(&status).unwrap_or_else(|| unavailable(&status)))?;
    let v1::StatusGetReply { cluster_id: cluster, issuer_id: issuer, .. } = status.unwrap_or_default();
    Ok(Link { requests, replies, is_named: proof.is_some(), cluster, issuer })
}

fn words(status: &tonic::Status) -> String {
    match status.code() {
        tonic::Code::Unimplemented => "this server does not support tenure.v1 (is it etcd?)".to_owned(),
        _ if status.message().is_empty() => status.code().to_string(),
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value_len: usize) -> (Command, oneshot::Receiver<Result<Answer, Undelivered>>) {
        let (answer, outcome) = oneshot::channel();
        let call = Call { path: "/tenure.v1.Kv/Put", body: vec![0; value_len].into(), waits: false };
        (Command::Call(Box::new(Job { call, answer })), outcome)
    }

    #[test]
    fn requests_leave_together_up_to_the_size_of_a_message() {
        let mut state = Open::new(1);
        let (mut commands, outcomes): (Vec<_>, Vec<_>) = (0..10).map(|_| put(MESSAGE_BYTES / 4)).unzip();
        state.take(&mut commands).unwrap();
        let sizes: Vec<usize> =
            std::iter::from_fn(|| (!state.unsent.is_empty()).then(|| state.next_message().len())).collect();
        assert_eq!((sizes.as_slice(), outcomes.len()), (&[3, 3, 3, 1][..], 10));
    }

    #[test]
    fn a_request_larger_than_a_message_still_goes() {
        let mut state = Open::new(1);
        let (command, _outcome) = put(MESSAGE_BYTES * 2);
        state.take(&mut vec![command]).unwrap();
        assert_eq!(state.next_message().len(), 1);
    }

    #[test]
    fn a_broken_stream_tells_sent_from_unsent() {
        let mut state = Open::new(1);
        let (first, mut sent) = put(1);
        state.take(&mut vec![first]).unwrap();
        state.next_message();
        let (second, mut unsent) = put(1);
        state.take(&mut vec![second]).unwrap();
        state.fail("gone", None);
        assert!(matches!(sent.try_recv().unwrap(), Err(Undelivered::Broken(_))));
        assert!(matches!(unsent.try_recv().unwrap(), Err(Undelivered::NotSent(_))));
    }

    #[test]
    fn nothing_is_sent_for_a_caller_that_has_gone() {
        let mut state = Open::new(1);
        let (command, outcome) = put(1);
        drop(outcome);
        state.take(&mut vec![command]).unwrap();
        assert!(state.unsent.is_empty() && state.open.is_empty());
    }

    #[test]
    fn a_call_that_comes_with_the_end_of_a_connection_goes_by_the_next_one() {
        let mut state = Open::new(1);
        let (call, mut outcome) = put(1);
        let mut commands = vec![Command::Leave(1), call];
        assert!(state.take(&mut commands).is_err());
        state.fail("the member cannot serve", None);
        assert!(outcome.try_recv().is_err() && matches!(commands[..], [Command::Call(_)]));
    }

    #[tokio::test]
    async fn a_silent_stream_is_given_up_and_a_live_one_is_kept() {
        let mut state = Open::new(1);
        let before = Instant::now();
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(state.take(&mut vec![Command::Suspect(Instant::now())]).is_err());
        state.receive(v1::Replies::default());
        assert!(state.take(&mut vec![Command::Suspect(before), Command::Leave(7)]).is_ok());
    }
}
