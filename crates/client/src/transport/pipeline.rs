//! The pipeline: one connection that all tasks share, with many requests in each message.
//!
//! Requests that arrive while a message is being written are sent together in the next one. Each
//! caller learns what happened: it gets a response, or its request was never sent, or the
//! connection broke after it was sent. This module never retries, because request ids are managed
//! in `client`.
//!
//! If a request times out and nothing else arrives, the connection is closed. Once the client has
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
use tonic::transport::Channel;

use crate::transport::credentials::Credentials;
use crate::transport::error::{Error, Outcome, Problem};
use crate::transport::executor::{in_one_task, spawner};
use crate::transport::grpc;
use crate::transport::remote::{ConnectError, Remote};

/// The maximum number of in-flight requests, not counting requests that wait for a lock. The server
/// stops reading at 4,096.
const OPEN_MAX: usize = 4_000;
/// The maximum number of requests queued for sending.
const QUEUE_MAX: usize = 4_096;
/// The maximum size of a batch of requests. The server accepts 4 MiB.
const MESSAGE_BYTES: usize = 1 << 20;
/// The maximum number of requests in one message.
const MESSAGE_REQUESTS: usize = 1_024;
/// The longest time to wait for an endpoint, as a multiple of the connect timeout.
const CONNECT_TIMEOUT_FACTOR_MAX: u32 = 8;
/// How many attempts to connect to one endpoint may be pending, and the delay between their starts.
const HEDGED_ATTEMPTS: u32 = 4;
const HEDGE_DELAY: Duration = Duration::from_secs(2);

/// The explanation and advice that are added to the error if two endpoints serve different
/// clusters.
pub(crate) const SPLIT_BRAIN: &str = "two clusters can grant one lock twice. If one member has \
    lost its data, stop it and add it with `tenure member replace`. If all have, restore a backup \
    with `tenure restore --replace`, and this program continues. Restart it only if you have no \
    backup: a new cluster changes every effect key";

/// Why a request got no response.
#[derive(Clone, Debug)]
pub(crate) enum SendError {
    /// The request never left this process.
    NotSent(String),
    /// The connection broke after the request was sent.
    Broken(String),
    /// The members refuse this client. If the request was sent, its outcome is unknown.
    Refused(Box<Problem>),
}

impl From<Error> for SendError {
    /// Converts a login error, which occurs before the request is sent.
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(problem) => Self::Refused(problem),
            other => Self::NotSent(other.reason()),
        }
    }
}

impl From<SendError> for Error {
    /// Converts the error of a connection on which nothing was sent yet.
    fn from(error: SendError) -> Self {
        match error {
            SendError::NotSent(reason) | SendError::Broken(reason) => Self::Unavailable { reason },
            SendError::Refused(problem) => Self::Refused(problem),
        }
    }
}

/// An encoded request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) path: &'static str,
    pub(crate) body: Bytes,
    /// Whether the request may block on other callers, as a lock request does.
    pub(crate) waits: bool,
}

/// A response, and the number of the connection on which it arrived.
#[derive(Debug)]
pub(crate) struct CallResponse {
    pub(crate) result: Result<Bytes, v1::Error>,
    pub(crate) link: u64,
}

#[derive(Debug)]
enum Command {
    // Boxed, so that the other commands stay small.
    Call(Box<PendingCall>),
    /// Replies as soon as a connection is established.
    Probe(oneshot::Sender<Result<(), SendError>>),
    /// A request that was sent at this time has timed out. Close the connection, unless something
    /// else has arrived since.
    Suspect(Instant),
    /// The member on this connection cannot serve requests: switch to another member.
    Disconnect(u64),
}

#[derive(Debug)]
struct PendingCall {
    call: Call,
    reply_to: oneshot::Sender<Result<CallResponse, SendError>>,
}

/// Calls a member in this process, with the path of a method and the encoded request.
#[derive(Clone)]
pub(crate) struct InProcess(pub(crate) Arc<InProcessFn>);

type InProcessFn =
    dyn Fn(&str, Bytes) -> BoxFuture<'static, Result<Bytes, v1::Error>> + Send + Sync;

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InProcess")
    }
}

/// The handle through which callers use the shared connection.
#[derive(Clone, Debug)]
pub(crate) struct Pipeline {
    commands: mpsc::Sender<Command>,
    info: Arc<ConnectionInfo>,
    in_process: Option<InProcess>,
}

/// Connection state that the connection task shares with the callers.
#[derive(Debug, Default)]
struct ConnectionInfo {
    /// The id of the cluster that this client uses. 0 if it has not connected yet.
    cluster: AtomicU64,
    /// The issuer of the fencing tokens, as the last member that knew it has reported it.
    issuer: Mutex<String>,
    /// Incremented on every connect and disconnect, so it is odd while connected.
    epoch: AtomicU64,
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
        let (spawner, spawned) = spawner();
        let in_this_task =
            |remote: Remote| remote.with(|endpoint| endpoint.executor(spawner.clone()));
        let remotes = remotes.into_iter().map(in_this_task).collect();
        drop(spawner);

        let info = Arc::<ConnectionInfo>::default();
        let dispatcher = Dispatcher {
            queue,
            remotes,
            next: 0,
            links: 0,
            info: info.clone(),
            connect_timeout,
            current_timeout: connect_timeout,
            credentials,
        };
        tokio::spawn(in_one_task(dispatcher.run(), spawned));
        Self { commands, info, in_process }
    }

    pub(crate) fn cluster(&self) -> u64 {
        self.info.cluster.load(Ordering::Relaxed)
    }

    /// Accepts only members of this cluster, unless it is 0.
    pub(crate) fn require_cluster(&self, cluster: u64) {
        self.info.cluster.store(cluster, Ordering::Relaxed);
    }

    /// The current connection epoch, to pass to [`Self::was_disconnected_since`] later.
    pub(crate) fn epoch(&self) -> u64 {
        self.info.epoch.load(Ordering::SeqCst)
    }

    /// Whether the pipeline has been disconnected the whole time since `since_epoch`. If so,
    /// requests that were made and abandoned since then were not sent, and never will be.
    pub(crate) fn was_disconnected_since(&self, since_epoch: u64) -> bool {
        // The caller first abandons its request, and then checks for a connection. The connection
        // task first marks itself as connected, and then checks whether the request was abandoned.
        // So at least one of them sees the other's write.
        fence(Ordering::SeqCst);
        self.in_process.is_none() && since_epoch.is_multiple_of(2) && self.epoch() == since_epoch
    }

    pub(crate) fn issuer(&self) -> String {
        self.info.issuer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends a request once, and waits for its outcome.
    pub(crate) async fn send(&self, call: Call) -> Result<CallResponse, SendError> {
        if let Some(InProcess(member)) = &self.in_process {
            return Ok(CallResponse { result: member(call.path, call.body).await, link: 0 });
        }
        let (reply_to, outcome) = oneshot::channel();
        self.commands
            .send(Command::Call(Box::new(PendingCall { call, reply_to })))
            .await
            .map_err(|_| stopped())?;
        outcome
            .await
            .unwrap_or_else(|_| Err(SendError::Broken("the connection task ended".to_owned())))
    }

    /// Waits for a connection.
    pub(crate) async fn probe(&self) -> Result<(), SendError> {
        let (reply_to, outcome) = oneshot::channel();
        self.commands.send(Command::Probe(reply_to)).await.map_err(|_| stopped())?;
        outcome.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Reports that a request sent at `sent` has timed out.
    pub(crate) fn suspect(&self, sent: Instant) {
        // If the command queue is full, the connection is busy. Drop this report: the next timeout
        // sends another.
        let _ = self.commands.try_send(Command::Suspect(sent));
    }

    /// Closes this connection, and uses another member.
    pub(crate) fn disconnect(&self, link: u64) {
        let _ = self.commands.try_send(Command::Disconnect(link));
    }
}

fn stopped() -> SendError {
    SendError::NotSent("the client has been shut down".to_owned())
}

struct Dispatcher {
    queue: mpsc::Receiver<Command>,
    remotes: Vec<Remote>,
    /// The endpoint to try next.
    next: usize,
    /// Number of connections so far, which identifies the current one.
    links: u64,
    info: Arc<ConnectionInfo>,
    connect_timeout: Duration,
    /// The current connect timeout for each endpoint. It doubles if all endpoints were too slow;
    /// otherwise the client would never connect on a slow network.
    current_timeout: Duration,
    credentials: Credentials,
}

struct Link {
    requests: mpsc::Sender<v1::Requests>,
    replies: tonic::Streaming<v1::Replies>,
    /// Whether the connection was opened with a login.
    is_authenticated: bool,
    identity: Identity,
}

/// What a member has said about its cluster.
struct Identity {
    /// The id of the member's cluster. 0 if unknown.
    cluster: u64,
    /// The issuer of the cluster's fencing tokens. Empty if unknown.
    issuer: String,
    /// Set while the member is new or rejoins, to ask it for its cluster again.
    ask_again: Option<Channel>,
}

impl Dispatcher {
    /// Remembers the cluster and the issuer of a member, if it knows them.
    ///
    /// # Errors
    /// The member serves another cluster than `ours`.
    fn adopt(&self, identity: &Identity, ours: u64) -> Result<(), String> {
        wrong_cluster(identity.cluster, ours).map_or(Ok(()), Err)?;
        // The two cluster ids are equal unless one is unknown (0), so `max` picks the known id.
        self.info.cluster.store(ours.max(identity.cluster), Ordering::Relaxed);
        if identity.cluster != 0 {
            identity
                .issuer
                .clone_into(&mut self.info.issuer.lock().unwrap_or_else(PoisonError::into_inner));
        }
        Ok(())
    }

    /// Asks a member that had no state for its cluster again. This must precede its responses,
    /// because one of them may be a token, whose issuer the caller then expects to know.
    async fn identify(&self, identity: &mut Identity) -> Result<(), String> {
        let Some(channel) = identity.ask_again.clone() else { return Ok(()) };
        let auth_token = self.credentials.current().auth_token;
        let status = timeout(
            self.current_timeout,
            grpc::call(channel, &auth_token, v1::StatusGetRequest::default()),
        );
        if let Ok(Ok(v1::StatusGetReply { cluster_id: cluster @ 1.., issuer_id, .. })) =
            status.await
        {
            *identity = Identity { cluster, issuer: issuer_id, ask_again: None };
        }
        self.adopt(identity, self.info.cluster.load(Ordering::Relaxed))
    }

    async fn run(mut self) {
        let mut waiting = Vec::new();
        // Connect only when there is something to send.
        while !waiting.is_empty() || self.queue.recv_many(&mut waiting, QUEUE_MAX).await > 0 {
            if !waiting
                .iter()
                .any(|command| matches!(command, Command::Call(_) | Command::Probe(_)))
            {
                waiting.clear();
                continue;
            }
            match self.connect().await {
                Ok(link) => {
                    self.info.epoch.fetch_add(1, Ordering::SeqCst);
                    fence(Ordering::SeqCst);
                    self.drive(link, &mut waiting).await;
                    self.info.epoch.fetch_add(1, Ordering::SeqCst);
                }
                Err(reason) => {
                    // Requests that arrived during the failed connection attempt fail too, so that
                    // each caller can decide whether it has time to retry.
                    while let Ok(command) = self.queue.try_recv() {
                        waiting.push(command);
                    }
                    waiting.drain(..).for_each(|command| not_sent(command, &reason));
                }
            }
        }
    }

    /// Tries each endpoint once, starting with the last endpoint that worked.
    async fn connect(&mut self) -> Result<Link, SendError> {
        // The endpoints may belong to different clusters, so choose one before the first
        // connection. The id is 0 until then.
        let mut cluster = self.info.cluster.load(Ordering::Relaxed);
        if cluster == 0 && self.remotes.len() > 1 {
            let choice =
                choose_cluster(&self.remotes, &self.credentials, self.current_timeout).await;
            cluster = choice.map_err(SendError::NotSent)?;
        }

        let mut failures = Vec::new();
        let mut timeouts = 0;
        for _ in 0..self.remotes.len() {
            let remote = &self.remotes[self.next % self.remotes.len()];
            let endpoint = remote.authority();
            match timeout(self.current_timeout, open_hedged(remote, &self.credentials)).await {
                Ok(Ok(link)) => {
                    if let Err(reason) = self.adopt(&link.identity, cluster) {
                        failures.push(format!("{endpoint}: {reason}"));
                        self.next += 1;
                        continue;
                    }

                    self.links += 1;
                    self.current_timeout = self.connect_timeout;
                    tracing::debug!(endpoint, link = self.links, "connected");
                    return Ok(link);
                }
                // The other members would refuse this client too.
                Ok(Err(Error::Refused(problem))) => return Err(SendError::Refused(problem)),
                Ok(Err(error)) => failures.push(format!("{endpoint}: {}", error.reason())),
                Err(_) => {
                    timeouts += 1;
                    failures.push(
                        remote.failure(format!("no response within {:?}", self.current_timeout)),
                    );
                }
            }
            self.next += 1;
        }

        // If every endpoint timed out, the network may just be slow, so allow more time next round.
        if timeouts == self.remotes.len() {
            self.current_timeout =
                (self.current_timeout * 2).min(self.connect_timeout * CONNECT_TIMEOUT_FACTOR_MAX);
        }
        Err(SendError::NotSent(failures.join("; ")))
    }

    /// Sends requests and receives responses until the connection ends. Commands that are still in
    /// `waiting` were never sent.
    async fn drive(&mut self, mut link: Link, waiting: &mut Vec<Command>) {
        let mut state = ConnectionState::new(self.links);
        let mut denial = None;
        let reason = loop {
            // The client may have logged in after this connection was opened. If no request is in
            // flight, reconnect with the token.
            let needs_login =
                !link.is_authenticated && state.open.is_empty() && !waiting.is_empty();
            if needs_login && self.credentials.current().auth_token.is_some() {
                return;
            }

            if let Err(reason) = state.handle_commands(waiting) {
                break reason;
            }

            // Write the next message, take more commands, or read responses, whichever is ready.
            // Calls that wait at the server, as for a lock, do not count towards the limit.
            let has_capacity = state.open.len() - state.waits < OPEN_MAX;
            tokio::select! {
                // If the request stream is closed, the response stream reports the reason, which
                // may be a refusal.
                Ok(permit) = link.requests.reserve(), if !state.unsent.is_empty() => {
                    permit.send(v1::Requests { requests: state.next_message() });
                }
                count = self.queue.recv_many(waiting, MESSAGE_REQUESTS), if has_capacity => {
                    // The last handle of the pipeline was dropped.
                    if count == 0 {
                        return;
                    }

                    // Callers that got their responses together will send their next requests
                    // together. Let them run first, and send one message.
                    if state.woken > 1 {
                        tokio::task::yield_now().await;
                    }
                    while waiting.len() < MESSAGE_REQUESTS
                        && let Ok(command) = self.queue.try_recv()
                    {
                        waiting.push(command);
                    }
                }
                message = link.replies.message() => match message {
                    // Learn the member's cluster first, if it had none when the connection opened.
                    Ok(Some(replies)) => match self.identify(&mut link.identity).await {
                        Ok(()) => state.receive(replies),
                        Err(reason) => break reason,
                    },
                    Ok(None) => break "the server closed the stream".to_owned(),
                    Err(status) => {
                        denial = grpc::denial(&status);
                        break status_message(&status);
                    }
                },
            }
        };

        // Fail the open calls, and let the next connection try another endpoint.
        tracing::debug!(link = self.links, reason, "connection given up");
        self.next += 1;
        state.fail(&reason, denial);
    }
}

/// The state of one connection.
struct ConnectionState {
    link: u64,
    last_reply: Instant,
    next_id: u64,
    open: HashMap<u64, (bool, oneshot::Sender<Result<CallResponse, SendError>>)>,
    /// Number of open requests that wait for a lock.
    waits: usize,
    /// Requests that have an id but have not been sent yet.
    unsent: Vec<v1::Request>,
    /// Number of callers that got a response with the last message.
    woken: usize,
}

impl ConnectionState {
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

    /// Processes commands. Returns an error if a command requires closing the connection. Calls
    /// that arrived together with that command stay in the list, and use the next connection.
    fn handle_commands(&mut self, commands: &mut Vec<Command>) -> Result<(), String> {
        // Callers ask to close the connection after a timeout (`Suspect`) or a refusal
        // (`Disconnect`). That is out of date if a response has arrived since, or if it is about an
        // earlier connection.
        let reason = commands.iter().find_map(|command| match command {
            Command::Suspect(sent) if self.last_reply < *sent => Some("no response in time"),
            Command::Disconnect(link) if *link == self.link => Some("the member cannot serve"),
            _ => None,
        });
        if let Some(reason) = reason {
            commands.retain(|command| matches!(command, Command::Call(_) | Command::Probe(_)));
            return Err(reason.to_owned());
        }

        for command in commands.drain(..) {
            match command {
                // The caller has stopped waiting, so its request is not sent.
                Command::Call(job) if job.reply_to.is_closed() => {}
                Command::Call(job) => self.add(*job),
                Command::Probe(reply_to) => drop(reply_to.send(Ok(()))),
                Command::Suspect(_) | Command::Disconnect(_) => {}
            }
        }
        Ok(())
    }

    fn add(&mut self, job: PendingCall) {
        let id = self.next_id;
        self.next_id += 1;
        let Call { path, body, waits } = job.call;
        self.waits += usize::from(waits);
        self.open.insert(id, (waits, job.reply_to));
        self.unsent.push(v1::Request { id, method: path.to_owned(), body });
    }

    fn next_message(&mut self) -> Vec<v1::Request> {
        let mut bytes = 0;
        let fits = |request: &&v1::Request| {
            bytes += request.encoded_len();
            bytes <= MESSAGE_BYTES
        };
        // Always send at least one request. If it is too large, the server refuses it.
        let count = self
            .unsent
            .iter()
            .take(MESSAGE_REQUESTS)
            .take_while(fits)
            .count()
            .max(1)
            .min(self.unsent.len());
        if count == self.unsent.len() {
            return std::mem::take(&mut self.unsent);
        }
        self.unsent.drain(..count).collect()
    }

    fn receive(&mut self, replies: v1::Replies) {
        self.last_reply = Instant::now();
        self.woken = replies.replies.len();
        for reply in replies.replies {
            let Some((waits, reply_to)) = self.open.remove(&reply.id) else { continue };
            self.waits -= usize::from(waits);
            let link = self.link;
            let outcome = match reply.result {
                Some(v1::reply::Result::Message(message)) => {
                    Ok(CallResponse { result: Ok(message), link })
                }
                Some(v1::reply::Result::Error(error)) => {
                    Ok(CallResponse { result: Err(error), link })
                }
                None => Err(SendError::Broken(
                    "this client does not know the type of the response".to_owned(),
                )),
            };
            // If the caller has given up, the response is dropped.
            let _ = reply_to.send(outcome);
        }
    }

    /// Ends all open requests, because the connection has ended. `denial` is set if the member
    /// refuses this client.
    fn fail(mut self, reason: &str, denial: Option<Error>) {
        let refused = |outcome: Outcome| match &denial {
            Some(Error::Refused(problem)) => {
                Some(SendError::Refused(Box::new(Problem { outcome, ..(**problem).clone() })))
            }
            _ => None,
        };
        for request in &self.unsent {
            if let Some((_, reply_to)) = self.open.remove(&request.id) {
                let unsent = refused(Outcome::NotApplied)
                    .unwrap_or_else(|| SendError::NotSent(reason.to_owned()));
                let _ = reply_to.send(Err(unsent));
            }
        }
        for (_, reply_to) in self.open.into_values() {
            let broken =
                refused(Outcome::Unknown).unwrap_or_else(|| SendError::Broken(reason.to_owned()));
            let _ = reply_to.send(Err(broken));
        }
    }
}

fn not_sent(command: Command, reason: &SendError) {
    match command {
        Command::Call(job) => drop(job.reply_to.send(Err(reason.clone()))),
        Command::Probe(reply_to) => drop(reply_to.send(Err(reason.clone()))),
        Command::Suspect(_) | Command::Disconnect(_) => {}
    }
}

/// Returns an error message if `cluster` is not the cluster that this client uses.
pub(crate) fn wrong_cluster(cluster: u64, ours: u64) -> Option<String> {
    let is_ours = cluster == ours || cluster == 0 || ours == 0;
    (!is_ours)
        .then(|| format!("it serves another cluster ({cluster}, and not {ours}): {SPLIT_BRAIN}"))
}

/// Chooses the cluster that most endpoints serve, because the first member to respond may have lost
/// its data and formed its own cluster. Returns 0 if no endpoint responds.
async fn choose_cluster(
    remotes: &[Remote],
    credentials: &Credentials,
    limit: Duration,
) -> Result<u64, String> {
    let mut opening: FuturesUnordered<_> =
        remotes.iter().map(|remote| timeout(limit, open(remote, credentials))).collect();

    // Stop as soon as one cluster has a majority of the endpoints.
    let mut votes = BTreeMap::new();
    while let Some(opened) = opening.next().await {
        let Ok(Ok(Link { identity: Identity { cluster: cluster @ 1.., .. }, .. })) = opened else {
            continue;
        };
        let count = votes.entry(cluster).or_insert(0_usize);
        *count += 1;
        if *count > remotes.len() / 2 {
            return Ok(cluster);
        }
    }

    // Otherwise the cluster with the most votes wins, and a tie is an error.
    let most = votes.values().copied().max().unwrap_or_default();
    votes.retain(|_, count| *count == most);
    match votes.len() {
        0 | 1 => Ok(votes.into_keys().next().unwrap_or_default()),
        _ => Err(format!(
            "the endpoints serve clusters {:?}: {SPLIT_BRAIN}",
            Vec::from_iter(votes.into_keys())
        )),
    }
}

/// Like [`open`], but starts further attempts while the first is pending. A connection from during
/// an outage may never respond, and the connect timeout has grown long by then.
async fn open_hedged(remote: &Remote, credentials: &Credentials) -> Result<Link, Error> {
    let attempt = |number: u32| async move {
        if number > 0 {
            tokio::time::sleep(HEDGE_DELAY * number).await;
        }
        open(remote, credentials).await
    };

    let mut attempts: FuturesUnordered<_> = (0..HEDGED_ATTEMPTS).map(attempt).collect();
    attempts.next().await.expect("there is an attempt")
}

/// Connects to a member, opens the stream of requests, and learns which cluster the member serves.
async fn open(remote: &Remote, credentials: &Credentials) -> Result<Link, Error> {
    let channel =
        remote.connect().await.map_err(|ConnectError(reason)| Error::Unavailable { reason })?;
    let (requests, outgoing) = mpsc::channel(4);
    let auth_token = credentials.current().auth_token;

    // Open the stream and fetch the status concurrently, to avoid an extra round trip.
    let (opened, status) = tokio::join!(
        grpc::exchange(channel.clone(), &auth_token, ReceiverStream::new(outgoing)),
        grpc::call(channel.clone(), &auth_token, v1::StatusGetRequest::default()),
    );

    let unavailable = |status: &tonic::Status| Error::Unavailable {
        reason: remote.explain(status_message(status)),
    };
    let replies =
        opened.map_err(|status| grpc::denial(&status).unwrap_or_else(|| unavailable(&status)))?;

    // A member that does not know its cluster yet is asked again when it responds.
    let ask_again = status.as_ref().is_ok_and(|status| status.cluster_id == 0).then_some(channel);
    let v1::StatusGetReply { cluster_id: cluster, issuer_id: issuer, .. } =
        status.unwrap_or_default();
    Ok(Link {
        requests,
        replies,
        is_authenticated: auth_token.is_some(),
        identity: Identity { cluster, issuer, ask_again },
    })
}

fn status_message(status: &tonic::Status) -> String {
    match status.code() {
        tonic::Code::Unimplemented => {
            "this server does not support tenure.v1 (is it etcd?)".to_owned()
        }
        _ if status.message().is_empty() => status.code().to_string(),
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value_len: usize) -> (Command, oneshot::Receiver<Result<CallResponse, SendError>>) {
        let (reply_to, outcome) = oneshot::channel();
        let call =
            Call { path: "/tenure.v1.Kv/Put", body: vec![0; value_len].into(), waits: false };
        (Command::Call(Box::new(PendingCall { call, reply_to })), outcome)
    }

    #[test]
    fn requests_are_batched_up_to_the_message_size() {
        let mut state = ConnectionState::new(1);
        let (mut commands, outcomes): (Vec<_>, Vec<_>) =
            (0..10).map(|_| put(MESSAGE_BYTES / 4)).unzip();
        state.handle_commands(&mut commands).unwrap();
        let sizes: Vec<usize> =
            std::iter::from_fn(|| (!state.unsent.is_empty()).then(|| state.next_message().len()))
                .collect();
        assert_eq!((sizes.as_slice(), outcomes.len()), (&[3, 3, 3, 1][..], 10));
    }

    #[test]
    fn an_oversized_request_is_still_sent() {
        let mut state = ConnectionState::new(1);
        let (command, _outcome) = put(MESSAGE_BYTES * 2);
        state.handle_commands(&mut vec![command]).unwrap();
        assert_eq!(state.next_message().len(), 1);
    }

    #[test]
    fn a_broken_stream_distinguishes_sent_from_unsent_requests() {
        let mut state = ConnectionState::new(1);
        let (first, mut sent) = put(1);
        state.handle_commands(&mut vec![first]).unwrap();
        state.next_message();
        let (second, mut unsent) = put(1);
        state.handle_commands(&mut vec![second]).unwrap();
        state.fail("gone", None);
        assert!(matches!(sent.try_recv().unwrap(), Err(SendError::Broken(_))));
        assert!(matches!(unsent.try_recv().unwrap(), Err(SendError::NotSent(_))));
    }

    #[test]
    fn nothing_is_sent_for_a_dropped_caller() {
        let mut state = ConnectionState::new(1);
        let (command, outcome) = put(1);
        drop(outcome);
        state.handle_commands(&mut vec![command]).unwrap();
        assert!(state.unsent.is_empty() && state.open.is_empty());
    }

    #[test]
    fn a_call_queued_during_a_disconnect_uses_the_next_connection() {
        let mut state = ConnectionState::new(1);
        let (call, mut outcome) = put(1);
        let mut commands = vec![Command::Disconnect(1), call];
        assert!(state.handle_commands(&mut commands).is_err());
        state.fail("the member cannot serve", None);
        assert!(outcome.try_recv().is_err() && matches!(commands[..], [Command::Call(_)]));
    }

    #[tokio::test]
    async fn a_silent_stream_is_closed_and_a_live_one_is_kept() {
        let mut state = ConnectionState::new(1);
        let before = Instant::now();
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(state.handle_commands(&mut vec![Command::Suspect(Instant::now())]).is_err());
        state.receive(v1::Replies::default());
        assert!(
            state
                .handle_commands(&mut vec![Command::Suspect(before), Command::Disconnect(7)])
                .is_ok()
        );
    }
}
