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

mod members;
mod options;
mod retries;

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tenure_wire::{Method, Plain, ReplyMessage as _};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use self::members::Member;
use self::retries::{requested_wait, third};
use crate::transport::credentials::{Credentials, LoginOptions};
use crate::transport::error::{Code, Error};
use crate::transport::grpc::AuthToken;
use crate::transport::outage::{self, Outage};
use crate::transport::pipeline::{Pipeline, SendError, wrong_cluster};
use crate::transport::remote::Remote;
use crate::transport::renewal_thread;
use crate::transport::requests::{OPEN_MAX, RequestId, RequestIds, WAITS_SPAN};

pub use self::options::ClientOptions;
pub use self::retries::retry_until_response;
pub(crate) use self::retries::{CallPlan, hides_earlier_tries};

/// The longest time for which a request id is used.
pub const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// Protobuf field numbers that are the same in every request: the namespace, and the request id of
/// a change.
const NAMESPACE_FIELD: u32 = 14;
const REQUEST_FIELD: u32 = 15;
/// The maximum number of sessions and locks that a client watches to detect their loss early; see
/// `hints.rs`.
const WATCHED_MAX: usize = 64;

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

/// A lock that another process holds, and under which this one runs.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct InheritedLock {
    pub cluster: u64,
    pub namespace: String,
    pub proof: v1::RequireLock,
}

impl InheritedLock {
    pub(crate) fn new(scope: &NameScope, proof: v1::RequireLock) -> Self {
        Self { cluster: scope.cluster, namespace: scope.namespace.clone(), proof }
    }

    pub(crate) fn scope(&self) -> NameScope {
        NameScope { cluster: self.cluster, namespace: self.namespace.clone() }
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

    pub(crate) fn inherited_locks(&self) -> &[InheritedLock] {
        &self.inner.options.inherited_locks
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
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

    /// Reads keys over the pipeline.
    pub(crate) async fn read_keys<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        self.change_raw(CallPlan { changes: false, ..self.plan::<Q>() }, request).await
    }

    /// [`Client::change`], without the locks of the enclosing work.
    pub(crate) async fn change_unfenced<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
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

    /// Sends an encoded request. `changes` says whether it needs a request id, and `namespaced`
    /// whether it has a namespace.
    pub(crate) async fn call_encoded_unfenced(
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
