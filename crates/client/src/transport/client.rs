//! The client: it chooses endpoints, numbers its requests, and decides which failures to retry.
//!
//! All attempts of a change use the same request id, so the change is applied at most once. If a
//! change was sent but no response arrived, the call ends with [`Error::Unknown`] instead of a
//! plain failure.
//!
//! The server remembers the responses to a series of requests for ten minutes after the last one,
//! unless the client acknowledges them. So a change that may have been applied is not retried for
//! longer than [`RETRY_MAX`], which is half of that.
//!
//! A call usually ends at the client's timeout. Inside begun work (`scope.rs`), each failed try
//! moves that deadline, so that the call outlasts an outage.

use std::any::Any;
use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use prost::Name;
use tenure_wire::tenure::v1;
use tenure_wire::{Method, Plain, ReplyMessage as _};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::transport::clock::BootTime;
use crate::transport::context;
use crate::transport::credentials::{Credentials, LoginOptions, Password};
use crate::transport::declare::setters;
use crate::transport::dns::HostName;
use crate::transport::error::{Code, Error, Outcome, Problem, read_error};
use crate::transport::grpc::{self, AuthToken};
use crate::transport::outage::{self, Outage};
use crate::transport::pipeline::{
    Call, CallResponse, InProcess, Pipeline, SendError, wrong_cluster,
};
use crate::transport::remote::{Remote, TlsOptions};
use crate::transport::renewal_thread;
use crate::transport::requests::{OPEN_MAX, RequestId, RequestIds, WAITS_SPAN, jitter};

/// The longest time for which a request id is used.
pub const RETRY_MAX: Duration = Duration::from_secs(5 * 60);
/// Pause before the first retry. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// With [`ClientOptions::fail_fast`], how long to wait for a server that refuses connections: it
/// may be starting.
const FAIL_FAST_REFUSED: Duration = Duration::from_millis(250);
/// With [`ClientOptions::fail_fast`], how long to wait for a cluster without a leader. An election
/// usually takes less.
const FAIL_FAST_LEADERLESS: Duration = Duration::from_millis(750);

/// Protobuf field numbers that are the same in every request: the namespace, and the request id of
/// a change.
const NAMESPACE_FIELD: u32 = 14;
const REQUEST_FIELD: u32 = 15;
/// The maximum number of times that one call logs in again after its token has expired.
const LOGINS_MAX: u32 = 4;
/// The maximum number of sessions and locks that a client watches to detect their loss early; see
/// `hints.rs`.
const WATCHED_MAX: usize = 64;

/// Settings of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    timeout: Duration,
    has_explicit_timeout: bool,
    connect_timeout: Duration,
    namespace: String,
    fail_fast: bool,
    tls: Option<TlsOptions>,
    on_response: Option<fn(&'static str, Vec<u8>)>,
    on_outage: Option<fn(Option<&str>)>,
    login: LoginOptions,
    in_process: Option<InProcess>,
    uses_renewal_thread: bool,
    /// In a test, a leader's stuck work cancels this token instead of ending the process.
    pub(crate) stuck_work_in_test: Option<CancellationToken>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            has_explicit_timeout: false,
            connect_timeout: Duration::from_secs(1),
            namespace: String::new(),
            fail_fast: false,
            tls: None,
            on_response: None,
            on_outage: None,
            login: LoginOptions::default(),
            in_process: None,
            uses_renewal_thread: true,
            stuck_work_in_test: None,
        }
    }
}

setters! { impl ClientOptions;
    /// How long a call may take in total, including retries and pauses: 5 s by default, at most
    /// [`RETRY_MAX`]. Any requested wait, for example for a lock, is added.
    ///
    /// Inside a job's handler, the work of a `once` or a protected request, a call waits out an
    /// outage instead. To limit such a call, use a separate client with this option.
    fn timeout(it, timeout: Duration) {
        it.timeout = timeout.min(RETRY_MAX);
        it.has_explicit_timeout = true;
    }

    /// How long one endpoint may take to accept a connection before the next one is tried: 1 s by
    /// default. If all of them take longer, they get more time.
    fn connect_timeout(it, connect_timeout: Duration) { it.connect_timeout = connect_timeout }

    /// The namespace for all keys and object names. Empty means `default`.
    fn namespace(it, namespace: impl Into<String>) { it.namespace = namespace.into() }

    /// Uses TLS for endpoints that begin with `https://` or have no scheme. Without this setting,
    /// only `https://` endpoints use TLS, with the certificate authorities of the system.
    fn tls(it, tls: TlsOptions) { it.tls = Some(tls) }

    /// Until the first response arrives, makes calls fail quickly if all endpoints refuse
    /// connections or the cluster has no majority, instead of retrying until the timeout. Meant for
    /// interactive commands.
    fn fail_fast(it) { it.fail_fast = true }

    /// Sets a callback for every response and every watch message. It receives the message's name
    /// in `tenure.v1` and its encoded bytes. Meant for programs that print responses unchanged.
    fn on_response(it, listener: fn(&'static str, Vec<u8>)) { it.on_response = Some(listener) }

    /// Sets a callback that receives the reason when no server has responded for a second, and
    /// `None` when a server responds again. Meant for programs that keep retrying. If it is set,
    /// workers do not log outages themselves.
    fn on_outage(it, listener: fn(Option<&str>)) { it.on_outage = Some(listener) }

    /// The user to log in as, if access control is on. The client logs in before its first call,
    /// and again when the login expires, without interrupting calls, watches or sessions.
    fn user(it, name: impl Into<String>, password: impl Into<String>) {
        it.login.user = Some((name.into(), Password::Text(password.into())));
    }

    /// Like [`user`](Self::user), but with a file that contains the password. It is read at each
    /// login, so the password may change at any time.
    fn user_with_file(it, name: impl Into<String>, password_file: impl Into<PathBuf>) {
        it.login.user = Some((name.into(), Password::File(password_file.into())));
    }

    /// A token from an earlier login. If a user is also set, the client logs in when the token
    /// expires.
    fn token(it, token: impl Into<String>) { it.login.token = Some(token.into()) }
}

impl ClientOptions {
    /// Sends changes and reads of keys to a member in this process: see `Server::in_process`. Lists
    /// and watches still use the endpoint, which must be that member.
    #[doc(hidden)]
    #[must_use]
    pub fn in_process(
        self,
        member: impl Fn(&str, Bytes) -> BoxFuture<'static, Result<Bytes, v1::Error>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { in_process: Some(InProcess(Arc::new(member))), ..self }
    }

    /// Lets the client stop with its runtime, so that one thread can play a frozen or dead process.
    #[doc(hidden)]
    #[must_use]
    pub fn without_renewal_thread(self) -> Self {
        Self { uses_renewal_thread: false, ..self }
    }
}

/// A connection to a Tenure service. Clones share it, and it combines the calls of all tasks.
///
/// ```no_run
/// # async fn example() -> Result<(), tenure_client::Error> {
/// let client = tenure_client::Client::connect(["127.0.0.1:2379"]).await?;
/// let put = client.put("config/colour", "green").await?;
/// let record = client.get("config/colour").await?.expect("just written");
/// assert_eq!((record.value_str(), record.mod_revision), (Some("green"), put.revision));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

struct ClientInner {
    options: ClientOptions,
    pipeline: Pipeline,
    request_ids: RequestIds,
    /// Request ids for calls that may block, such as waiting for a lock.
    wait_ids: RequestIds,
    members: Vec<Member>,
    /// The index of the member that responded last.
    last_member: AtomicUsize,
    /// Whether any call has received a response yet.
    has_response: AtomicBool,
    outage: Outage,
    watch_permits: Semaphore,
    credentials: Credentials,
    /// Each background task that may have to undo a grant holds a receiver of this channel.
    returning: watch::Sender<()>,
    /// The runtime on which the connections run.
    runtime: Handle,
    /// The client for calls on the renewal thread, and the login that it was created with.
    for_renewal_thread: Mutex<Option<(Option<String>, Client)>>,
    /// Whether a release has got no response while the runtime was shutting down.
    has_failed_at_shutdown: AtomicBool,
}

/// The cluster and the namespace in which a client's names are valid.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NameScope {
    /// Zero while it is unknown.
    cluster: u64,
    namespace: String,
}

impl NameScope {
    /// Whether a client of `other` may use the names of this scope.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let is_unknown = self.cluster == 0 || other.cluster == 0;
        self.namespace == other.namespace && (is_unknown || self.cluster == other.cluster)
    }
}

/// An endpoint, with a lazily connected channel for calls that do not use the shared pipeline
/// connection, such as lists and watches.
pub(crate) struct Member {
    pub(crate) remote: Remote,
    /// The channel, and when it was created.
    channel: Mutex<(Channel, Instant)>,
}

impl Member {
    fn new(remote: Remote) -> Self {
        let channel = Mutex::new((remote.connect_lazy(), Instant::now()));
        Self { remote, channel }
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("options", &self.inner.options)
            .field("endpoints", &self.inner.members.len())
            .finish()
    }
}

impl Client {
    /// Connects to one of `endpoints` (`host:port`, optionally after `http://` or `https://`), with
    /// default settings.
    ///
    /// If none can be reached, this logs a warning, and each call tries again. So a program can
    /// start in an outage, with its last known settings.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an endpoint that is malformed.
    pub async fn connect<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Self, Error> {
        let client = Self::with_options(endpoints, ClientOptions::default())?;
        client.await_dns().await;

        let error = match timeout(client.timeout(), client.inner.pipeline.probe()).await {
            Ok(Ok(())) => return Ok(client),
            Ok(Err(undelivered)) => undelivered.into(),
            Err(_) => Error::Unavailable { reason: client.connect_timeout_reason() },
        };
        tracing::warn!(%error, "the client starts without a connection");
        Ok(client)
    }

    /// Creates a client that connects when it is first used. Must be called inside a tokio
    /// runtime, on which its connections run.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an endpoint that is malformed.
    pub fn with_options<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let remotes: Vec<Remote> = endpoints
            .into_iter()
            .map(|text| remote(text.as_ref(), &options))
            .collect::<Result<_, _>>()?;
        if remotes.is_empty() {
            return Err(Error::Invalid(
                "no endpoint: set at least one, such as 127.0.0.1:2379".to_owned(),
            ));
        }

        // Look up all names now, so that a renewal that fails over does not have to wait.
        for host_name in remotes.iter().filter_map(Remote::host_name) {
            host_name.refresh();
        }
        Self::start(remotes, options)
    }

    /// Starts the tasks of a client on the current runtime.
    fn start(remotes: Vec<Remote>, options: ClientOptions) -> Result<Self, Error> {
        let members: Vec<_> = remotes.iter().cloned().map(Member::new).collect();
        let channels = members.iter().map(|member| (member.remote.clone(), member.channel()));
        let credentials = Credentials::new(&options.login, channels.collect())?;
        let inner = ClientInner {
            pipeline: Pipeline::start(
                remotes,
                options.connect_timeout,
                credentials.clone(),
                options.in_process.clone(),
            ),
            request_ids: RequestIds::new(OPEN_MAX),
            wait_ids: RequestIds::new(WAITS_SPAN),
            members,
            last_member: AtomicUsize::new(0),
            has_response: AtomicBool::new(false),
            outage: Outage::new(options.on_outage),
            watch_permits: Semaphore::new(WATCHED_MAX),
            options,
            credentials,
            returning: watch::Sender::new(()),
            runtime: Handle::current(),
            for_renewal_thread: Mutex::new(None),
            has_failed_at_shutdown: AtomicBool::new(false),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The client whose connections serve the caller. On the renewal thread, that is a second one,
    /// because this client's runtime may be blocked or gone.
    pub(crate) fn for_this_thread(&self) -> Cow<'_, Self> {
        if !renewal_thread::is_current() {
            return Cow::Borrowed(self);
        }

        let token = self.inner.credentials.token();
        let second = self.inner.for_renewal_thread.lock();
        let mut second = second.unwrap_or_else(PoisonError::into_inner);
        second.take_if(|(known_token, _)| *known_token != token);

        let (_, client) = second.get_or_insert_with(|| (token.clone(), self.second_client(token)));
        Cow::Owned(client.clone())
    }

    /// A client of the same cluster and user on the current runtime. It calls no listener.
    fn second_client(&self, token: Option<String>) -> Self {
        let options = &self.inner.options;
        let options = ClientOptions {
            login: LoginOptions { token, ..options.login.clone() },
            fail_fast: true,
            on_response: None,
            on_outage: None,
            ..options.clone()
        };
        let remotes = self.inner.members.iter().map(|member| member.remote.clone()).collect();

        let second = Self::start(remotes, options).expect("the token is already in use");
        second.inner.pipeline.require_cluster(self.inner.pipeline.cluster());
        second
    }

    pub(crate) fn uses_renewal_thread(&self) -> bool {
        self.inner.options.uses_renewal_thread
    }

    pub(crate) fn has_failed_at_shutdown(&self) -> bool {
        self.inner.has_failed_at_shutdown.load(Ordering::Relaxed)
    }

    pub(crate) fn record_failure_at_shutdown(&self) {
        self.inner.has_failed_at_shutdown.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stuck_work_in_test(&self) -> Option<&CancellationToken> {
        self.inner.options.stuck_work_in_test.as_ref()
    }

    /// Waits until all reservations and attempts that never reached their callers have been undone.
    /// That happens in the background, so call this before the process exits.
    pub async fn grants_undone(&self) {
        self.inner.returning.closed().await;
    }

    /// Returns a guard that keeps [`Client::grants_undone`] waiting until it is dropped.
    pub(crate) fn returning(&self) -> watch::Receiver<()> {
        self.inner.returning.subscribe()
    }

    /// Runs `work` in the background. May be called from any thread. Once the runtime of this
    /// client has ended, nothing is sent.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.inner.runtime.spawn(work);
    }

    /// Waits for a permit to watch a session or a lock; see `hints.rs`.
    pub(crate) async fn watch_permit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.inner.watch_permits.acquire().await.ok()
    }

    /// Fills in this client's namespace, unless the request already has one.
    pub(crate) fn with_namespace<Q: Method>(&self, mut request: Q) -> Q {
        if request.namespace().is_empty() {
            request.set_namespace(self.inner.options.namespace.clone());
        }
        request
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.options.timeout
    }

    pub(crate) fn has_explicit_timeout(&self) -> bool {
        self.inner.options.has_explicit_timeout
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Waits until the address of one member is known, or all first lookups have failed. Returns
    /// the time that this took. One silent name server would otherwise use up the default timeout.
    pub(crate) async fn await_dns(&self) -> Duration {
        let names = || self.inner.members.iter().map(|member| member.remote.host_name());
        let has_address = || names().any(|name| name.is_none_or(HostName::has_address));
        if self.has_explicit_timeout() || has_address() {
            return Duration::ZERO;
        }

        let began = Instant::now();
        let mut lookups: FuturesUnordered<_> =
            names().flatten().map(HostName::await_first_lookup).collect();
        while lookups.next().await.is_some() && !has_address() {}
        began.elapsed()
    }

    /// The reason for a try that has timed out without a connection.
    fn connect_timeout_reason(&self) -> String {
        let dns_problem =
            self.inner.members.iter().find_map(|member| member.remote.host_name()?.problem());
        let detail = dns_problem.map(|problem| format!(" ({problem})")).unwrap_or_default();
        format!("timed out connecting to a member{detail}")
    }

    /// All members with their indexes, starting with the member that responded last.
    pub(crate) fn members_in_order(&self) -> impl Iterator<Item = (usize, &Member)> {
        let first = self.inner.last_member.load(Ordering::Relaxed);
        let members = &self.inner.members;
        (first..first + members.len())
            .map(|number| number % members.len())
            .map(|number| (number, &members[number]))
    }

    /// Gives later calls to a member a new connection, unless they have got one since `sent`.
    /// Behind a load balancer, it may lead to another member. Running calls keep the old one.
    fn reconnect(&self, member: &Member, sent: Instant) {
        let _runtime = self.inner.runtime.enter();
        let mut channel = member.channel.lock().unwrap_or_else(PoisonError::into_inner);
        if channel.1 <= sent {
            *channel = (member.remote.connect_lazy(), Instant::now());
        }
    }

    /// Records that this member responded, so that the next call tries it first.
    pub(crate) fn set_last_member(&self, number: usize) {
        self.inner.last_member.store(number, Ordering::Relaxed);
    }

    /// Records that no endpoint has responded.
    pub(crate) fn record_outage(&self, reason: &str) {
        self.inner.outage.record_failure(reason);
    }

    /// Subscribes to the reason for the current outage. It stays `None` if
    /// [`ClientOptions::on_outage`] is set.
    pub(crate) fn unreported_outages(&self) -> watch::Receiver<Option<String>> {
        self.inner.outage.unreported()
    }

    /// Records that an endpoint has responded, which ends any outage.
    pub(crate) fn record_response(&self) {
        self.inner.has_response.store(true, Ordering::Relaxed);
        self.inner.outage.record_success();
    }

    /// When to abandon a call that started at `began` and has failed on every attempt: at `until`,
    /// or sooner with [`ClientOptions::fail_fast`].
    fn give_up_at(&self, began: Instant, until: Instant, leaderless: bool) -> Instant {
        if !self.should_fail_fast() {
            return until;
        }
        until.min(began + if leaderless { FAIL_FAST_LEADERLESS } else { FAIL_FAST_REFUSED })
    }

    /// Whether an unanswered attempt that started at `began` took at least the connect timeout. The
    /// member may only be busy, so that is not a reason to fail fast.
    fn is_slow(&self, began: Instant) -> bool {
        began.elapsed() >= self.inner.options.connect_timeout
    }

    /// Whether to fail fast, because no server has ever responded.
    fn should_fail_fast(&self) -> bool {
        self.inner.options.fail_fast && !self.inner.has_response.load(Ordering::Relaxed)
    }

    pub(crate) fn report_response<A: Plain + Name>(&self, response: &A) {
        if let Some(listener) = self.inner.options.on_response {
            listener(A::NAME, response.to_bytes());
        }
    }

    /// How long to wait for one member before trying the next. If there is only one, it gets the
    /// whole timeout.
    pub(crate) fn member_timeout(&self) -> Duration {
        let timeout = self.inner.options.timeout;
        if self.inner.members.len() == 1 { timeout } else { third(timeout) }
    }

    /// Closes the shared pipeline connection, unless it has received something since `sent`.
    pub(crate) fn suspect(&self, sent: Instant) {
        self.for_this_thread().inner.pipeline.suspect(sent);
    }

    /// Sends a request over the pipeline once, for callers that do their own retries.
    pub(crate) async fn send_once<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        let client = self.for_this_thread();
        client.inner.credentials.ensure_login().await?;
        let body = self.with_namespace(request).to_bytes().into();
        let CallResponse { result, link } =
            client.send(Call { path: Q::PATH, body, waits: false }).await?;
        match result {
            Ok(message) => Ok(Q::Reply::from_bytes(message)?),
            Err(error) => {
                let problem = Problem::from(error);
                if problem.code == Code::NoQuorum {
                    client.inner.pipeline.disconnect(link);
                }
                Err(Error::Refused(Box::new(problem)))
            }
        }
    }

    /// Sends a call. If the login has expired, logs in and sends it again.
    async fn send(&self, call: Call) -> Result<CallResponse, SendError> {
        let credentials = &self.inner.credentials;
        let pipeline = &self.inner.pipeline;
        if !credentials.can_log_in() {
            return pipeline.send(call).await;
        }

        let mut logins = 0;
        loop {
            let login = credentials.current();
            let outcome = pipeline.send(call.clone()).await;
            // Only a refused login is handled here. If it came over an open connection, note which.
            let stale_link = match &outcome {
                Err(SendError::Refused(problem)) if problem.code == Code::Unauthenticated => None,
                Ok(CallResponse { result: Err(error), link })
                    if error.code == Code::Unauthenticated.name() =>
                {
                    Some(*link)
                }
                _ => return outcome,
            };

            // A password change invalidates all tokens at once. So even a newer token, or the next
            // connection, may have to be replaced.
            logins += 1;
            let is_newest = credentials.is_newest(&login);
            let renewed = match credentials.renew(&login).await {
                // The client's newer login attempt may have failed just before the password was
                // updated, so log in once more.
                Err(_) if !is_newest => credentials.renew(&credentials.current()).await?,
                renewed => renewed?,
            };
            if logins > LOGINS_MAX || !renewed {
                return outcome;
            }

            // The connection was opened with the old login, or before the service had users.
            if let Some(link) = stale_link {
                pipeline.disconnect(link);
            }
        }
    }

    /// Calls one member. If the login has expired, logs in and calls it again.
    async fn call_member(
        &self,
        channel: Channel,
        path: &'static str,
        request: Bytes,
    ) -> Result<Bytes, Error> {
        let credentials = &self.inner.credentials;
        let login = credentials.current();
        let refused =
            match grpc::call_encoded(channel.clone(), &login.auth_token, path, request.clone())
                .await
            {
                Ok(response) => return Ok(response),
                Err(status) => read_error(&status),
            };
        if refused.code() != Some(Code::Unauthenticated) || !credentials.renew(&login).await? {
            return Err(refused);
        }
        let response =
            grpc::call_encoded(channel, &credentials.current().auth_token, path, request).await;
        response.map_err(|status| read_error(&status))
    }

    /// Returns an error message if the member behind `channel` is not in the cluster that this
    /// client's shared connection uses.
    pub(crate) async fn wrong_cluster(&self, channel: Channel) -> Option<String> {
        let ours = self.inner.pipeline.cluster();
        if ours == 0 {
            return None;
        }
        let auth_token = self.inner.credentials.current().auth_token;
        let status =
            grpc::call(channel, &auth_token, v1::StatusGetRequest::default()).await.ok()?;
        wrong_cluster(status.cluster_id, ours)
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.inner.credentials
    }

    /// Logs in if necessary, and returns the login.
    async fn log_in(&self, until: Instant) -> Result<AuthToken, Error> {
        let log_in = |until| async move {
            let late =
                |_| Err(Error::Unavailable { reason: "no response to a login in time".to_owned() });
            timeout_at(until, self.inner.credentials.ensure_login()).await.unwrap_or_else(late)
        };
        Ok(self.while_unavailable(until, log_in).await?.auth_token)
    }

    /// The value of the header `authorization`, for calls that do not use this library.
    ///
    /// # Errors
    /// If no member can be reached, or none accepts the login.
    #[doc(hidden)]
    pub async fn auth_token(&self) -> Result<AuthToken, Error> {
        self.await_dns().await;
        self.log_in(Instant::now() + self.timeout()).await
    }

    /// Retries `attempt` while no member can serve it. It gets the time by which it must end.
    async fn while_unavailable<T, Fut>(
        &self,
        mut until: Instant,
        attempt: impl Fn(Instant) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let began = Instant::now();
        let mut pause = BACKOFF_MIN;
        loop {
            let sent_at = Instant::now();
            let error = match attempt(until).await {
                Err(error) if is_unavailable(&error) => error,
                done => return done,
            };
            // If only the record store is down, the cluster itself has no outage.
            if error.code() != Some(Code::StoreUnavailable) {
                self.record_outage(&error.reason());
            }

            // Work that has begun waits out an outage, so each failure moves its deadline. Other
            // calls may give up early (`fail_fast`), unless the member is merely slow.
            let was_refused = error.code().is_some();
            let give_up_at = if let Some(remaining) = self.outage_wait_left(began) {
                until = Instant::now() + remaining.min(pause + self.timeout());
                until
            } else if !was_refused && self.is_slow(sent_at) {
                until
            } else {
                self.give_up_at(began, until, was_refused)
            };
            if Instant::now() + pause >= give_up_at {
                return Err(error);
            }

            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    /// Makes a call over the shared connection (the pipeline), and retries it until it gets a final
    /// response or its time is up. Every try has the same request id, so a change is applied once.
    /// `tries` remembers whether one may have arrived, which decides the kind of error.
    async fn call(&self, plan: CallPlan, path: &'static str, body: Bytes) -> Result<Bytes, Error> {
        if plan.changes
            && let Some(context) = context::current()
        {
            context.check_change(path)?;
        }

        let call = Call { path, body, waits: plan.try_timeout.is_none() };
        let mut tries = RetryState::new(plan);
        tries.until += self.await_dns().await;
        self.log_in(tries.until).await?;
        if Instant::now() >= tries.until {
            // The login has waited out an outage, so the call gets its full time again.
            tries =
                RetryState::new(CallPlan { until: Instant::now() + tries.time_allowed(), ..plan });
        }

        loop {
            let sent_at = Instant::now();
            let epoch = self.inner.pipeline.epoch();
            let outcome = timeout_at(tries.begin_try(), self.send(call.clone())).await;
            let is_slow = !matches!(outcome, Ok(Ok(_))) && self.is_slow(sent_at);

            match outcome {
                Ok(Ok(CallResponse { result: Ok(message), .. })) => {
                    self.record_response();
                    return Ok(message);
                }
                Ok(Ok(CallResponse { result: Err(error), link })) => {
                    let problem = Problem::from(error);
                    if !tries.should_retry_refusal(&problem) {
                        self.record_response();
                        return Err(tries.refused(problem));
                    }

                    // A wait with a known end, as after a start, is no reason to fail fast.
                    if problem.number("remaining_ms").is_some() {
                        self.record_response();
                    }

                    // Another member may reach the store or the leader, so try all before pausing.
                    if problem.code == Code::StoreUnavailable {
                        if let Some(response) =
                            Box::pin(self.try_beside_pipeline(&call, &mut tries)).await
                        {
                            self.record_response();
                            return response;
                        }
                    } else {
                        self.inner.pipeline.disconnect(link);
                        if tries.may_try_another(self.inner.members.len()) {
                            continue;
                        }
                    }

                    // Respect the pause that the server asks for.
                    if !self.should_fail_fast() {
                        tries.pause = tries.pause.max(problem.retry_after.unwrap_or_default());
                    }
                }
                Ok(Err(SendError::NotSent(reason))) => tries.reason = reason,
                Ok(Err(SendError::Refused(problem))) => return Err(tries.refused(*problem)),
                Ok(Err(SendError::Broken(reason))) => tries.lost(reason),
                // This try has timed out. If there was no connection all along, it cannot have been
                // sent. Otherwise its outcome is unknown, and the connection may be dead.
                Err(_) => {
                    if self.inner.pipeline.was_disconnected_since(epoch) {
                        tries.not_sent(&self.connect_timeout_reason());
                    } else {
                        self.inner.pipeline.suspect(sent_at);
                        tries.lost("no response in time".to_owned());
                    }
                    tries.timeouts += 1;
                    if tries.may_try_another(self.inner.members.len()) {
                        continue;
                    }
                }
            }

            // Pause before the next try, if there is time for one. A refusal because of the record
            // store is not an outage of the cluster.
            if tries.store_refusal.is_none() {
                self.record_outage(&tries.reason);
            }
            if !self.has_time_to_retry(&mut tries, is_slow) {
                return Err(tries.failed());
            }
            sleep(tries.next_pause()).await;
            // The process may have been frozen during the pause, until the server forgot the
            // request id or the caller lost its lock.
            let is_still_allowed = context::current().is_none_or(|work| work.may_resend(path));
            if !tries.may_resend(BootTime::now()) || !is_still_allowed {
                return Err(tries.failed());
            }
        }
    }

    fn outage_wait_left(&self, failing_since: Instant) -> Option<Duration> {
        context::current()?.outage_wait_left(self, failing_since)
    }

    /// Whether another try fits after the next pause. Inside begun work, this moves the deadline.
    fn has_time_to_retry(&self, tries: &mut RetryState, is_slow: bool) -> bool {
        let failing_since = *tries.failing_since.get_or_insert_with(Instant::now);
        let outage_wait = self.outage_wait_left(failing_since);
        if let Some(left) = outage_wait {
            tries.extend(left);
        }

        // If the change may have been applied, retry until the deadline, because only a response
        // reveals the outcome.
        let may_fail_fast = !tries.is_unclear() && !is_slow && outage_wait.is_none();
        let give_up_at = if may_fail_fast {
            self.give_up_at(tries.began, tries.until, tries.refusals > 0)
        } else {
            tries.until
        };

        // Do not start a try with too little time left: if it timed out, a known outcome would
        // become unknown.
        let least = if tries.is_unclear() { Duration::ZERO } else { self.timeout() / 10 };
        let next = Instant::now() + tries.pause;
        next < give_up_at && next + least < tries.until && tries.may_resend(BootTime::now())
    }

    /// Sends a call that needs the record store to each member, until one can serve it. Moving the
    /// pipeline instead would break all other calls again and again while the store is down.
    ///
    /// Returns the call's final result, or `None` if the caller should keep retrying.
    async fn try_beside_pipeline(
        &self,
        call: &Call,
        tries: &mut RetryState,
    ) -> Option<Result<Bytes, Error>> {
        if self.inner.members.len() == 1 {
            return None;
        }

        for (number, member) in self.members_in_order() {
            // A failed call does not show whether it was sent, so skip members that are down.
            if !self.is_live_member(member.channel()).await {
                continue;
            }
            let has_time = tries.may_resend(BootTime::now())
                && Instant::now() + self.member_timeout() <= tries.until;
            if !has_time {
                break;
            }

            let calling = self.call_member(member.channel(), call.path, call.body.clone());
            match timeout_at(tries.begin_try(), calling).await {
                Ok(Ok(response)) => {
                    self.set_last_member(number);
                    return Some(Ok(response));
                }
                Ok(Err(Error::Refused(problem))) if tries.should_retry_refusal(&problem) => {}
                Ok(Err(Error::Refused(problem))) => return Some(Err(tries.refused(*problem))),
                Ok(Err(error)) => tries.lost(error.reason()),
                Err(_) => tries.lost("no response in time".to_owned()),
            }
            self.set_last_member(number + 1);
        }
        None
    }

    /// Whether a member responds, and belongs to this client's cluster.
    async fn is_live_member(&self, channel: Channel) -> bool {
        let auth_token = self.inner.credentials.current().auth_token;
        let asking = grpc::call(channel, &auth_token, v1::StatusGetRequest::default());
        let status = tokio::time::timeout(self.inner.options.connect_timeout, asking).await;
        let Ok(Ok(status)) = status else { return false };
        wrong_cluster(status.cluster_id, self.inner.pipeline.cluster()).is_none()
    }

    /// Reads keys over the pipeline.
    pub(crate) async fn read_keys<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        self.change_raw(CallPlan { changes: false, ..self.plan::<Q>() }, request).await
    }

    /// Makes any call of the API that changes something, with a new request id. [`v1`] has the
    /// requests. A wait that the request asks for is added to the timeout.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the change may have been applied, and the refusals of the call.
    pub async fn change<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        let wait = requested_wait(&request);
        if wait.is_zero() {
            self.change_as(&self.request_id()?, self.plan::<Q>(), request).await
        } else {
            self.change_as(&self.wait_id()?, self.waiting_plan::<Q>(wait), request).await
        }
    }

    /// Like `change`, but with a request id from the caller, which must keep the id until the call
    /// is over.
    pub(crate) async fn change_as<Q: Method>(
        &self,
        id: &RequestId,
        plan: CallPlan,
        request: Q,
    ) -> Result<Q::Reply, Error> {
        let mut body = self.with_namespace(request).to_bytes();
        // Every write request has its request id in this protobuf field. A test of the proto
        // definitions checks that.
        prost::encoding::message::encode(REQUEST_FIELD, &id.meta(), &mut body);
        self.by_path::<Q>(plan, body).await
    }

    /// Like `change`, but uses the id that is already in the request. If there is none, a retry
    /// counts as a new request.
    pub(crate) async fn change_raw<Q: Method>(
        &self,
        plan: CallPlan,
        request: Q,
    ) -> Result<Q::Reply, Error> {
        self.by_path::<Q>(plan, self.with_namespace(request).to_bytes()).await
    }

    async fn by_path<Q: Method>(&self, plan: CallPlan, body: Vec<u8>) -> Result<Q::Reply, Error> {
        let client = self.for_this_thread();
        let response = client.call(plan, Q::PATH, body.into()).await;
        client.note_call(response.as_ref().err());

        let response = Q::Reply::from_bytes(response?)?;
        client.report_response(&response);
        Ok(response)
    }

    /// A new request id for a change. The caller must hold it until the call has finished.
    pub(crate) fn request_id(&self) -> Result<RequestId, Error> {
        self.inner.request_ids.next()
    }

    /// Like `request_id`, for a change that may block. While the change is blocked, the server must
    /// remember all later responses in the same request id series, so such changes use separate,
    /// short series.
    pub(crate) fn wait_id(&self) -> Result<RequestId, Error> {
        self.inner.wait_ids.next()
    }

    /// The deadline and retry settings for a call that may block: `wait` is added to the timeout.
    pub(crate) fn waiting_plan<Q: Method>(&self, wait: Duration) -> CallPlan {
        // A longer wait might overflow the clock.
        let wait = wait.min(Duration::from_secs(100 * 365 * 24 * 3_600));
        CallPlan {
            until: Instant::now() + wait + self.timeout(),
            try_timeout: None,
            ..self.plan::<Q>()
        }
    }

    /// The deadline and retry settings for a change, based on the client's timeout.
    pub(crate) fn plan<Q: Method>(&self) -> CallPlan {
        let timeout = self.inner.options.timeout;
        let name = Q::PATH.strip_prefix("/tenure.v1.").unwrap_or(Q::PATH);
        CallPlan {
            name,
            changes: true,
            until: Instant::now() + timeout,
            try_timeout: Some(third(timeout)),
            sent_once: false,
        }
    }

    /// Makes any call of the API that only reads. Tries each endpoint until one responds. The wait
    /// of a long poll is added to the timeout.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no endpoint responds, and the refusals of the call.
    pub async fn read<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        let response = self.read_quietly(request).await?;
        self.report_response(&response);
        Ok(response)
    }

    /// Like `read`, but not for [`ClientOptions::on_response`].
    pub(crate) async fn read_quietly<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        let wait = requested_wait(&request);
        let request = Bytes::from(self.with_namespace(request).to_bytes());
        let read = |channel| self.read_member::<Q>(channel, request.clone());
        let response = self.first_response(wait, read).await;
        self.note_call(response.as_ref().err());
        response
    }

    /// Reads once from the member that has responded last. If it fails to respond within `limit`,
    /// later reads begin with the next member.
    pub(crate) async fn read_once<Q: Method>(
        &self,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Reply, Error> {
        let request = Bytes::from(self.with_namespace(request).to_bytes());
        let (number, member) = self.members_in_order().next().expect("there is an endpoint");
        let sent = Instant::now();

        let reading = async {
            self.inner.credentials.ensure_login().await?;
            self.read_member::<Q>(member.channel(), request).await
        };
        let error = match timeout(limit, reading).await {
            Ok(Err(error)) if is_unavailable(&error) => error,
            Ok(response) => {
                self.record_response();
                return response;
            }
            Err(_) => Error::Unavailable { reason: "no response in time".to_owned() },
        };

        self.reconnect(member, sent);

        // Another call may have found a better member meanwhile.
        if self.members_in_order().next().is_some_and(|(first, _)| first == number) {
            self.set_last_member(number + 1);
        }

        if let Error::Unavailable { reason } = error {
            let reason = member.remote.failure(reason);
            self.record_outage(&reason);
            return Err(Error::Unavailable { reason });
        }
        Err(error)
    }

    /// Chooses this client's cluster, unless a change has done that. Until then, a read accepts any
    /// cluster, even that of a member that has lost its data. Like a read, this retries in an
    /// outage.
    pub(crate) async fn choose_cluster(&self) -> Result<(), Error> {
        if self.inner.pipeline.cluster() != 0 {
            return Ok(());
        }

        self.await_dns().await;
        let until = Instant::now() + self.timeout();
        self.log_in(until).await?;
        let probe = |until| async move {
            match timeout_at(until, self.inner.pipeline.probe()).await {
                // The read that follows renews an expired login, or reports the refusal.
                Ok(Ok(()) | Err(SendError::Refused(_))) => Ok(()),
                Ok(Err(undelivered)) => Err(undelivered.into()),
                Err(_) => Err(Error::Unavailable { reason: self.connect_timeout_reason() }),
            }
        };
        self.while_unavailable(until, probe).await
    }

    /// Whether this error of a call shows that the cluster does not serve at the moment: it is
    /// unreachable, has no majority or no record store, or limits the rate. A refused certificate
    /// is not an outage.
    #[must_use]
    pub fn is_outage(&self, error: &Error) -> bool {
        let mut remotes = self.inner.members.iter().map(|member| &member.remote);
        outage::is_outage(error, remotes.any(Remote::has_certificate_problem))
    }

    /// Reports the end of a call to the work that has made it.
    pub(crate) fn note_call(&self, error: Option<&Error>) {
        outage::note_call(error.is_some_and(|error| self.is_outage(error)));
    }

    pub(crate) fn name_scope(&self) -> NameScope {
        let namespace = if self.namespace().is_empty() { "default" } else { self.namespace() };
        NameScope { cluster: self.inner.pipeline.cluster(), namespace: namespace.to_owned() }
    }

    /// Reads from one member, which must belong to this client's cluster.
    async fn read_member<Q: Method>(
        &self,
        channel: Channel,
        request: Bytes,
    ) -> Result<Q::Reply, Error> {
        let response = self.call_member(channel.clone(), Q::PATH, request).await;
        let response = response.and_then(|bytes| Ok(Q::Reply::from_bytes(bytes)?));

        // A member that has lost its data finds nothing, and a refusal does not name its cluster.
        let mismatch = match &response {
            Ok(reply) => wrong_cluster(reply.cluster_id(), self.inner.pipeline.cluster()),
            Err(error) if error.code() == Some(Code::NotFound) => self.wrong_cluster(channel).await,
            Err(_) => None,
        };
        match mismatch {
            Some(reason) => Err(Error::Unavailable { reason }),
            None => response,
        }
    }

    /// Makes a call by the path of its method, such as `/tenure.v1.Queues/Nack`, with encoded
    /// messages. For programs that read the description of the API. Adds a request id if the
    /// call `changes` something, and this client's namespace if it is `namespaced`, unless the
    /// request has them.
    ///
    /// # Errors
    /// The errors of [`Client::change`] and [`Client::read`].
    pub async fn call_encoded(
        &self,
        path: &'static str,
        request: &[u8],
        (changes, namespaced): (bool, bool),
        wait: Duration,
    ) -> Result<Bytes, Error> {
        // In protobuf, the last occurrence of a field wins, so the request can override these
        // defaults.
        let mut body = Vec::new();
        if namespaced {
            prost::encoding::string::encode(
                NAMESPACE_FIELD,
                &self.inner.options.namespace,
                &mut body,
            );
        }

        // A waiting call gets no request id, so that the server ends the wait when the caller
        // disconnects.
        let id = if changes && wait.is_zero() { Some(self.request_id()?) } else { None };
        if let Some(id) = &id {
            prost::encoding::message::encode(REQUEST_FIELD, &id.meta(), &mut body);
        }
        let request = Bytes::from([&body, request].concat());

        if !changes {
            let attempt = |channel: Channel| {
                let request = request.clone();
                async move {
                    // The cluster id is not in the same field of every response, so fetch it
                    // separately.
                    match tokio::join!(
                        self.call_member(channel.clone(), path, request),
                        self.wrong_cluster(channel)
                    ) {
                        (_, Some(reason)) => Err(Error::Unavailable { reason }),
                        (response, None) => response,
                    }
                }
            };
            return self.first_response(wait, attempt).await;
        }

        // The request's type is not known here, so borrow the plan of another change.
        let plan = CallPlan {
            name: path,
            sent_once: id.is_none(),
            ..self.waiting_plan::<v1::TxnRunRequest>(wait)
        };
        self.call(plan, path, request).await
    }

    /// Tries the members round robin until one responds.
    async fn first_response<T, Fut>(
        &self,
        wait: Duration,
        attempt: impl Fn(Channel) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        self.await_dns().await;
        let until = Instant::now() + self.inner.options.timeout;
        self.log_in(until).await?;
        self.while_unavailable(until, |until| self.try_each_member(until, wait, &attempt)).await
    }

    /// Tries each member at most once, until one responds. The `wait` of a long poll does not count
    /// against the deadline.
    async fn try_each_member<T, Fut>(
        &self,
        mut until: Instant,
        wait: Duration,
        attempt: &impl Fn(Channel) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let timed_out = || Error::Unavailable { reason: "no response in time".to_owned() };
        let mut reasons = Vec::new();
        let mut last_error = timed_out();

        for (number, member) in self.members_in_order() {
            let sent = Instant::now();
            let deadline = until.min(sent + self.member_timeout()) + wait;
            let response = timeout_at(deadline, attempt(member.channel())).await;
            until += sent.elapsed().min(wait);
            if response.is_err() {
                self.reconnect(member, sent);
            }

            last_error = match response.unwrap_or_else(|_| Err(timed_out())) {
                // The error lists every member that could not be reached.
                Err(Error::Unavailable { reason }) => {
                    reasons.push(member.remote.failure(reason));
                    Error::Unavailable { reason: reasons.join("; ") }
                }
                Err(error) if is_unavailable(&error) => error,
                response => {
                    self.set_last_member(number);
                    self.record_response();
                    return response;
                }
            };

            if Instant::now() >= until {
                break;
            }
        }
        Err(last_error)
    }
}

impl Client {
    /// Reads the first `max` items of a list, page by page. `page` creates the request for the
    /// items after a position, with the number of items. `part` returns the items of a reply, and
    /// the position after which the next page begins.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::v1;
    /// let page =
    ///     |after, limit| v1::QueueListRequest { after, limit: Some(limit), ..Default::default() };
    /// for queue in client.list(usize::MAX, page, |reply| (reply.queues, reply.next)).await? {
    ///     println!("{} has {} jobs that are ready", queue.name, queue.ready);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::read`].
    pub async fn list<Q, P, T>(
        &self,
        max: usize,
        page: impl Fn(P, u32) -> Q,
        part: impl Fn(Q::Reply) -> (Vec<T>, P),
    ) -> Result<Vec<T>, Error>
    where
        Q: Method + Clone + 'static,
        P: Clone + Default + PartialEq,
    {
        let mut all = Vec::new();
        let mut after = P::default();
        while all.len() < max {
            let limit = (max - all.len()).min(1_000) as u32;
            let (found, next) = part(self.read(page(after.clone(), limit)).await?);
            all.extend(found);
            if next == P::default() || next == after {
                break;
            }
            after = next;
        }
        Ok(all)
    }

    /// The namespace that this client was created with. Empty for the default one.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.inner.options.namespace
    }

    /// The issuer of the fencing tokens: 32 hexadecimal digits. Tokens of two issuers cannot be
    /// compared, so a resource can remember whose tokens it accepts.
    ///
    /// # Errors
    /// If no member with a majority responds.
    pub async fn issuer(&self) -> Result<String, Error> {
        Ok(self.read(v1::StatusGetRequest { linearizable: true }).await?.issuer_id)
    }

    /// The id of the issuer of the last fencing token that this client received. Makes no call, so
    /// it works even during an outage. Empty before the first write.
    #[doc(hidden)]
    #[must_use]
    pub fn issuer_of_tokens(&self) -> String {
        self.inner.pipeline.issuer()
    }
}

/// Retries a call until it gets a definite response, however long the members are unavailable. The
/// call must be safe to repeat.
pub async fn retry_until_response<T, F, Fut>(mut call: F) -> Result<T, Error>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, Error>>,
{
    let mut pause = BACKOFF_MIN;
    loop {
        match call().await {
            Err(error) if error.retryable() => {
                let requested =
                    error.problem().and_then(|problem| problem.retry_after).unwrap_or_default();
                tracing::debug!(%error, "retrying");
                sleep(pause.max(requested)).await;
                pause = (pause * 2).min(BACKOFF_MAX);
            }
            reply => return reply,
        }
    }
}

/// How long the server may hold back its response to a request.
fn requested_wait(request: &dyn Any) -> Duration {
    use v1::lock_acquire_many_request::Wait as ManyWait;
    use v1::lock_acquire_request::Wait as LockWait;
    use v1::reserve_request::Wait as ReserveWait;

    /// The server's limit for a read that waits.
    const POLL_MAX_MS: u64 = 20_000;

    let ms = if let Some(get) = request.downcast_ref::<v1::ServiceGetRequest>() {
        get.wait_ms.min(POLL_MAX_MS)
    } else if let Some(poll) = request.downcast_ref::<v1::WatchPollRequest>() {
        poll.wait_ms.map_or(POLL_MAX_MS, |ms| ms.min(POLL_MAX_MS))
    } else if let Some(get) = request.downcast_ref::<v1::JobGetRequest>() {
        get.wait_ms.min(u32::MAX.into())
    } else if let Some(receive) = request.downcast_ref::<v1::ReceiveRequest>() {
        receive.wait_ms
    } else if let Some(begin) = request.downcast_ref::<v1::IdempotencyBeginRequest>() {
        begin.wait_ms
    } else if let Some(acquire) = request.downcast_ref::<v1::LockAcquireRequest>() {
        match acquire.wait {
            Some(LockWait::WaitMs(ms)) => ms,
            Some(LockWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else if let Some(acquire) = request.downcast_ref::<v1::LockAcquireManyRequest>() {
        match acquire.wait {
            Some(ManyWait::WaitMs(ms)) => ms,
            Some(ManyWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else if let Some(reserve) = request.downcast_ref::<v1::ReserveRequest>() {
        match reserve.wait {
            Some(ReserveWait::WaitMs(ms)) => ms,
            Some(ReserveWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else {
        0
    };
    Duration::from_millis(ms)
}

/// A third of the timeout, so that one unresponsive member cannot use up the whole timeout.
fn third(timeout: Duration) -> Duration {
    (timeout / 3).max(Duration::from_millis(300))
}

/// The deadline and retry settings of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallPlan {
    /// The name of the call, for errors.
    pub(crate) name: &'static str,
    /// Whether the call changes state. If a change gets no response, its outcome is unknown.
    pub(crate) changes: bool,
    pub(crate) until: Instant,
    /// The timeout for one attempt. `None` if one attempt may use all of the call's time.
    pub(crate) try_timeout: Option<Duration>,
    /// Whether to stop retrying once an attempt may have reached a server. The caller then has to
    /// find out the outcome.
    pub(crate) sent_once: bool,
}

/// The outcomes of one call's attempts so far.
struct RetryState {
    plan: CallPlan,
    began: Instant,
    /// The current deadline, which begins as the plan's.
    until: Instant,
    /// When the first failed try was sent, or when it failed if the call may block.
    failing_since: Option<Instant>,
    /// When the latest try was sent.
    tried_at: BootTime,
    /// When the first try that may have been applied was sent. It got no response, or its outcome
    /// is unknown.
    first_lost: Option<BootTime>,
    /// How many attempts a server refused because it has no majority or no record store.
    refusals: usize,
    store_refusal: Option<Box<Problem>>,
    /// How many attempts timed out.
    timeouts: usize,
    reason: String,
    pause: Duration,
    has_logged_wait: bool,
}

impl RetryState {
    fn new(plan: CallPlan) -> Self {
        let began = Instant::now();
        Self {
            plan,
            began,
            until: plan.until,
            failing_since: plan.try_timeout.map(|_| began),
            tried_at: BootTime::now(),
            first_lost: None,
            refusals: 0,
            store_refusal: None,
            timeouts: 0,
            reason: String::new(),
            pause: BACKOFF_MIN,
            has_logged_wait: false,
        }
    }

    /// The client's timeout, plus any wait that the call has asked for.
    fn time_allowed(&self) -> Duration {
        self.plan.until - self.began
    }

    /// Returns the time at which the new try times out.
    fn begin_try(&mut self) -> Instant {
        self.tried_at = BootTime::now();
        self.plan.try_timeout.map_or(self.until, |limit| self.until.min(Instant::now() + limit))
    }

    fn lost(&mut self, reason: String) {
        self.first_lost.get_or_insert(self.tried_at);
        self.reason = reason;
    }

    /// Whether a change may have been applied.
    fn is_unclear(&self) -> bool {
        self.plan.changes && self.first_lost.is_some()
    }

    /// Whether the server would still recognise another try as a repeat.
    fn may_resend(&self, now: BootTime) -> bool {
        let Some(first_lost) = self.first_lost else { return true };
        // The server remembers a blocked call for as long as it waits.
        let is_waiting = self.plan.try_timeout.is_none() && Instant::now() < self.plan.until;
        let is_remembered = is_waiting || now.since(first_lost) < RETRY_MAX;
        !self.plan.sent_once && (is_remembered || !self.plan.changes)
    }

    /// Gives the next try its full time, but no more than the begun work has `left`.
    fn extend(&mut self, left: Duration) {
        let now = Instant::now();
        self.until = now + left.min(self.pause + self.time_allowed());
        if self.plan.try_timeout.is_none() {
            // The wait that the caller has asked for is never cut short.
            self.until = self.until.max(self.plan.until);
        }

        if now >= self.plan.until && !self.has_logged_wait {
            self.has_logged_wait = true;
            tracing::warn!(
                call = self.plan.name,
                reason = self.reason,
                "begun work waits for the end of an outage"
            );
        }
    }

    /// Records an attempt that was never sent. Keeps any earlier failure reason, which is more
    /// useful because it names the members.
    fn not_sent(&mut self, reason: &str) {
        if self.reason.is_empty() {
            reason.clone_into(&mut self.reason);
        }
    }

    /// Whether to try another member without pausing. Every member gets one attempt before the call
    /// may fail fast.
    fn may_try_another(&self, members: usize) -> bool {
        let is_over = !self.may_resend(BootTime::now()) || Instant::now() >= self.until;
        self.refusals + self.timeouts < members && !is_over
    }

    /// Whether to retry after a refusal that is only temporary.
    fn should_retry_refusal(&mut self, problem: &Problem) -> bool {
        match problem.code {
            Code::NoQuorum => {}
            Code::StoreUnavailable => self.store_refusal = Some(Box::new(problem.clone())),
            _ => return false,
        }

        self.refusals += 1;
        if problem.outcome == Outcome::Unknown {
            self.first_lost.get_or_insert(self.tried_at);
        }
        self.reason = problem.message.clone();
        true
    }

    /// Builds the error for an attempt that the server refused. If an earlier attempt with the same
    /// id had been applied, the server would have returned its remembered response. So the refusal
    /// proves that no attempt was applied, unless the server may have forgotten that response.
    fn refused(&self, mut problem: Problem) -> Error {
        if self.is_unclear() && hides_earlier_tries(problem.code) {
            problem.outcome = Outcome::Unknown;
        }
        Error::Refused(Box::new(problem))
    }

    fn failed(self) -> Error {
        let request = self.plan.name;
        if let Some(problem) = &self.store_refusal {
            self.refused(Problem::clone(problem))
        } else if self.is_unclear() {
            Error::Unknown { request, reason: self.reason }
        } else if self.refusals > 0 {
            Error::NotApplied { request, reason: self.reason }
        } else {
            Error::Unavailable { reason: self.reason }
        }
    }

    fn next_pause(&mut self) -> Duration {
        let pause = self.pause;
        self.pause = (pause * 2).min(BACKOFF_MAX);
        // Shorten the pause by up to a quarter, so that callers that failed together do not retry
        // together.
        pause - pause / 4 * u32::from(jitter()) / 255
    }
}

/// Whether a refusal with this code leaves the outcome of earlier attempts unknown. A server may
/// send these codes without looking up the request id, or after it has forgotten the id.
pub(crate) fn hides_earlier_tries(code: Code) -> bool {
    matches!(code, Code::SessionExpired | Code::RateLimited | Code::Quota | Code::StoreUnavailable)
}

fn remote(text: &str, options: &ClientOptions) -> Result<Remote, Error> {
    let remote = Remote::new(text, options.tls.as_ref())?;
    Ok(remote.with(|endpoint| {
        endpoint
            .connect_timeout(options.connect_timeout)
            .tcp_nodelay(true)
            // Detects a peer that disappeared, even if only a watch or a waiting lock uses the
            // connection.
            .http2_keep_alive_interval(Duration::from_secs(5))
            .keep_alive_timeout(Duration::from_secs(5))
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(8 << 20)
    }))
}

/// Whether the error is temporary, so that another member, or the same member later, may serve the
/// call.
fn is_unavailable(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. })
        || matches!(error.code(), Some(Code::NoQuorum | Code::StoreUnavailable))
}

/// The error for a response of the wrong type.
pub(crate) fn wrong_response_type(name: &'static str) -> Error {
    Error::Protocol(format!("the response to `{name}` has the wrong type"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tries(changes: bool) -> RetryState {
        let plan = CallPlan {
            name: "put",
            changes,
            until: Instant::now(),
            try_timeout: None,
            sent_once: false,
        };
        RetryState::new(plan)
    }

    #[test]
    fn only_a_change_that_may_have_been_applied_ends_with_its_request_id() {
        let later = BootTime::now().plus(RETRY_MAX * 2);
        let mut change = tries(true);
        assert!(
            change.should_retry_refusal(&Problem {
                code: Code::StoreUnavailable,
                ..Problem::default()
            })
        );
        assert!(change.may_resend(later));

        change.lost("broken".into());
        assert!(change.may_resend(change.tried_at));
        assert!(!change.may_resend(later));
        assert_eq!(change.failed().outcome(), Outcome::Unknown);

        let mut read = tries(false);
        read.lost("broken".into());
        assert!(read.may_resend(later));
    }

    #[test]
    fn only_a_change_without_a_response_has_an_unknown_outcome() {
        let mut change = tries(true);
        assert!(matches!(tries(true).failed(), Error::Unavailable { .. }));
        change.lost("broken".into());
        assert!(matches!(change.failed(), Error::Unknown { request: "put", .. }));
        let mut read = tries(false);
        read.lost("broken".into());
        assert!(matches!(read.failed(), Error::Unavailable { .. }));
    }

    #[test]
    fn no_quorum_is_retried_and_reported_as_not_applied_or_unknown() {
        let mut clear = tries(true);
        assert!(
            clear.should_retry_refusal(&Problem { code: Code::NoQuorum, ..Problem::default() })
        );
        assert!(matches!(clear.failed(), Error::NotApplied { .. }));
        let mut unclear = tries(true);
        unclear.should_retry_refusal(&Problem {
            code: Code::NoQuorum,
            outcome: Outcome::Unknown,
            ..Problem::default()
        });
        assert!(matches!(unclear.failed(), Error::Unknown { .. }));
        assert!(
            !tries(true).should_retry_refusal(&Problem { code: Code::Held, ..Problem::default() })
        );
    }

    #[test]
    fn a_refusal_covers_lost_tries_unless_the_server_forgot_them() {
        let mut change = tries(true);
        change.lost("broken".into());
        let fenced = change.refused(Problem { code: Code::Fenced, ..Problem::default() });
        assert_eq!(fenced.outcome(), Outcome::NotApplied);
        for code in [Code::SessionExpired, Code::RateLimited, Code::Quota, Code::StoreUnavailable] {
            let unclear = change.refused(Problem { code, ..Problem::default() });
            assert_eq!(unclear.outcome(), Outcome::Unknown, "{code}");
            let first = tries(true).refused(Problem { code, ..Problem::default() });
            assert_eq!(first.outcome(), Outcome::NotApplied, "{code}");
        }
    }

    #[test]
    fn endpoints_are_read_with_and_without_a_scheme() {
        let read =
            |text: &str| remote(text, &ClientOptions::default()).map(|remote| remote.authority());
        assert_eq!(read("127.0.0.1:2379").unwrap(), "127.0.0.1:2379");
        assert_eq!(read(" http://localhost:1/ ").unwrap(), "localhost:1");
        assert_eq!(read("[::1]:2379").unwrap(), "[::1]:2379");
        for wrong in ["localhost", "", ":1", "a:b", "a:99999"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
