//! The registry of services: register an instance of this process, find instances, and keep them in
//! a local cache.
//!
//! A registration is kept alive by heartbeats, which are sent every third of the TTL. If an
//! operator removes it, it is created again, unless another process has replaced it
//! ([`Registration::replaced`]). If a cache loses its stream, it keeps its instances, reconnects
//! and catches up.
//!
//! An instance that is passing may still fail. So callers need timeouts, and another instance to
//! try.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1::{self, Health};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::leases::session::Session;
use crate::transport::client::{Client, RETRY_MAX, hides_earlier_tries};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::{FromWire, awaitable, mirror, setters};
use crate::transport::error::{Code, Error, Outcome};
use crate::transport::renewal_thread::{Renewable, release_in_background, spawn_keep_alive};
use crate::transport::requests::RequestId;
use crate::transport::stream::ResumableStream;

/// The default TTL of a registration.
const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// How often to check that a registration without heartbeats still exists.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// The longest pause between attempts to reach a member.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// How the service checks the health of an instance. The members of the cluster connect to the
/// registered address.
///
/// ```
/// use std::time::Duration;
/// use tenure_client::ServiceCheck;
///
/// let check =
///     ServiceCheck::http("/healthz").interval(Duration::from_secs(5)).failures_before_critical(2);
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceCheck(v1::ServiceCheck);

setters! { impl ServiceCheck;
    /// Probes this port instead of the instance's own.
    fn port(it, port: u16) { it.0.port = Some(port.into()) }

    /// The time between two checks: 10 s by default, at least 1 s.
    fn interval(it, interval: Duration) { it.0.interval_ms = Some(millis(interval)) }

    /// How long a check may take: 5 s by default.
    fn timeout(it, timeout: Duration) { it.0.timeout_ms = Some(millis(timeout)) }

    /// How many consecutive checks must fail before the instance is critical. Default: 3.
    fn failures_before_critical(it, failures: u32) {
        it.0.failures_before_critical = Some(failures)
    }

    /// How many consecutive checks must succeed before the instance is passing. Default: 1.
    fn success_before_passing(it, successes: u32) { it.0.success_before_passing = Some(successes) }

    /// Probes over TLS. The instance needs a certificate for its address, from an authority that
    /// the members' machines trust.
    fn tls(it) { it.0.tls.get_or_insert_default(); }

    /// Probes over TLS, and expects this name in the certificate instead of the address.
    fn tls_server_name(it, name: impl Into<String>) {
        it.0.tls.get_or_insert_default().server_name = name.into()
    }

    /// Probes over TLS, and accepts any certificate.
    fn tls_skip_verify(it) { it.0.tls.get_or_insert_default().skip_verify = true }
}

impl ServiceCheck {
    fn of(kind: v1::service_check::Kind) -> Self {
        Self(v1::ServiceCheck { kind: Some(kind), ..Default::default() })
    }

    /// A TTL check: the instance must send a heartbeat at least this often.
    #[must_use]
    pub fn ttl(ttl: Duration) -> Self {
        Self::of(v1::service_check::Kind::TtlMs(millis(ttl)))
    }

    /// An HTTP check: a GET of this path must return 2xx.
    #[must_use]
    pub fn http(path: impl Into<String>) -> Self {
        Self::of(v1::service_check::Kind::Http(v1::HttpProbe { path: path.into() }))
    }

    /// A TCP check: the instance's port must accept connections.
    #[must_use]
    pub fn tcp() -> Self {
        Self::of(v1::service_check::Kind::Tcp(v1::TcpProbe {}))
    }

    /// A gRPC check: `grpc.health.v1` must report that this service is serving. An empty name means
    /// the whole server.
    #[must_use]
    pub fn grpc(service: impl Into<String>) -> Self {
        Self::of(v1::service_check::Kind::Grpc(v1::GrpcProbe { service: service.into() }))
    }
}

mirror! {
    /// One instance of a service.
    #[derive(Clone, Debug, PartialEq)]
    pub struct ServiceInstance from wire: v1::ServiceInstance {
        /// The instance's id.
        pub instance: String,
        /// The token of the registration.
        pub token: u64,
        /// The instance's address.
        pub address: String,
        /// The instance's port. Zero if the address needs no separate port.
        pub port: u32,
        /// The instance's tags, for filtering.
        pub tags: Vec<String>,
        /// The instance's metadata.
        pub meta: BTreeMap<String, String>,
        /// The instance's share of the traffic, relative to the other instances.
        pub weight: u32,
        /// The instance's health.
        pub health: Health,
        /// The reason for the instance's health status.
        pub reason: String,
        /// Whether the instance is returned despite being critical, because too many instances
        /// became critical at the same time.
        pub kept_by_guard: bool,
        /// The session whose end removes the registration, or zero.
        pub session: u64,
        /// The revision of the instance's last change.
        pub revision: u64,
        /// The machine that registered the instance. Empty if unknown.
        pub host: String,
    }
}

impl FromWire<i32> for Health {
    fn from_wire(wire: i32) -> Self {
        // A newer server may send health values that this client does not know.
        Self::try_from(wire).unwrap_or_default()
    }
}

impl ServiceInstance {
    /// `address:port`, with brackets around an IPv6 address.
    #[must_use]
    pub fn authority(&self) -> String {
        match (self.port, self.address.contains(':')) {
            (0, _) => self.address.clone(),
            (port, true) => format!("[{}]:{port}", self.address),
            (port, false) => format!("{}:{port}", self.address),
        }
    }
}

mirror! {
    /// The instances of a service.
    #[derive(Clone, Debug, Default, PartialEq)]
    pub struct ServiceInstances from reply: v1::ServiceGetReply {
        /// The revision of the service's last change. It never decreases.
        pub index: u64,
        /// Whether critical instances are still returned, because too many became critical at the
        /// same time.
        pub guarded: bool,
        /// The instances, sorted by id.
        pub instances: Vec<ServiceInstance>,
    }
}

impl ServiceInstances {
    /// Returns a random instance, chosen by weight, or `None` if there is none.
    #[must_use]
    pub fn pick(&self) -> Option<&ServiceInstance> {
        self.pick_where(|_| true)
    }

    /// Returns a random instance for which `wanted` is true, chosen by weight. Use it to avoid an
    /// instance that has just failed.
    #[must_use]
    pub fn pick_where(
        &self,
        wanted: impl Fn(&ServiceInstance) -> bool,
    ) -> Option<&ServiceInstance> {
        let all: u64 =
            self.instances.iter().filter(|one| wanted(one)).map(|one| u64::from(one.weight)).sum();
        self.at(getrandom::u64().unwrap_or(0).checked_rem(all)?, wanted)
    }

    /// Applies one watch message to the instance list.
    fn update(&mut self, response: v1::ServiceWatchReply) {
        let is_old = |one: &ServiceInstance| {
            response.whole
                || response.removed.contains(&one.instance)
                || response.instances.iter().any(|new| new.instance == one.instance)
        };
        self.instances.retain(|one| !is_old(one));
        self.instances.extend(response.instances.into_iter().map(ServiceInstance::from));
        self.instances.sort_by(|a, b| a.instance.cmp(&b.instance));
        self.index = response.index;
        self.guarded = response.guarded;
    }

    fn at(
        &self,
        mut offset: u64,
        wanted: impl Fn(&ServiceInstance) -> bool,
    ) -> Option<&ServiceInstance> {
        self.instances.iter().filter(|one| wanted(one)).find(|one| {
            let is_here = offset < u64::from(one.weight);
            offset = offset.saturating_sub(one.weight.into());
            is_here
        })
    }
}

/// The service registry; see [`Client::registry`].
#[derive(Clone, Debug)]
pub struct Registry {
    client: Client,
}

impl Client {
    /// Returns the service registry.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let registry = client.registry();
    /// let registered =
    ///     registry.register("billing", "billing-1", "10.0.0.7", 8080).tag("blue").await?;
    /// // In another program: a cache that is kept up to date, and a random instance.
    /// let billing = registry.follow("billing").await?;
    /// if let Some(instance) = billing.now().pick() {
    ///     println!("call {}", instance.authority());
    /// }
    /// registered.drain().await?; // no new callers
    /// registered.deregister().await
    /// # }
    /// ```
    #[must_use]
    pub fn registry(&self) -> Registry {
        Registry { client: self.clone() }
    }
}

impl Registry {
    /// Registers an instance of a service at an address. Without a session or a check, it has a TTL
    /// of 15 s. Heartbeats are sent until the [`Registration`] is dropped, which also removes the
    /// registration.
    ///
    /// Each id belongs to one machine. If another machine has registered it and is alive, this
    /// fails with [`Code::Held`], and the error names that machine.
    #[must_use = "nothing is registered before .await"]
    pub fn register(
        &self,
        service: impl Into<String>,
        instance: impl Into<String>,
        address: impl Into<String>,
        port: u16,
    ) -> RegisterInstance<'_> {
        let request = v1::ServiceRegisterRequest {
            service: service.into(),
            instance: instance.into(),
            address: address.into(),
            port: port.into(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            ..Default::default()
        };
        RegisterInstance { client: &self.client, request }
    }

    /// Reads the instances of a service. By default, only instances that accept callers.
    ///
    /// ```no_run
    /// # async fn example(registry: tenure_client::Registry) -> Result<(), tenure_client::Error> {
    /// let blue = registry.find("billing").tag("blue").await?;
    /// println!("{} instances at index {}", blue.instances.len(), blue.index);
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is read before .await"]
    pub fn find(&self, service: impl Into<String>) -> FindInstances<'_> {
        let request = v1::ServiceGetRequest { service: service.into(), ..Default::default() };
        FindInstances { client: &self.client, request }
    }

    /// Keeps the instances of a service in a local cache that is updated with every change. Waits
    /// until it is filled.
    #[must_use = "nothing is followed before .await"]
    pub fn follow(&self, service: impl Into<String>) -> FollowInstances<'_> {
        let request = v1::ServiceWatchRequest { service: service.into(), ..Default::default() };
        FollowInstances { client: &self.client, request }
    }
}

// ---- Registering ----

/// A call that registers an instance; see [`Registry::register`].
#[derive(Clone, Debug)]
pub struct RegisterInstance<'a> {
    client: &'a Client,
    request: v1::ServiceRegisterRequest,
}

setters! { impl RegisterInstance<'_>;
    /// Adds a tag, for filters.
    fn tag(it, tag: impl Into<String>) { it.request.tags.push(tag.into()) }

    /// Adds metadata for callers.
    fn meta(it, key: impl Into<String>, value: impl Into<String>) {
        it.request.meta.insert(key.into(), value.into());
    }

    /// The instance's share of the traffic, relative to the other instances. Default: 1.
    fn weight(it, weight: u32) { it.request.weight = Some(weight) }

    /// Removes the registration when this session ends.
    fn session(it, session: &Session) { it.request.session = session.id() }

    /// How the service checks the instance's health.
    fn check(it, check: ServiceCheck) { it.request.check = Some(check.0) }

    /// Removes the registration after the instance has been critical for this long: 10 minutes by
    /// default, at least 1 minute.
    fn deregister_critical_after(it, after: Duration) {
        it.request.deregister_critical_after_ms = Some(millis(after));
    }

    /// Replaces the registration with this token, even if another machine owns it.
    fn replace(it, token: u64) { it.request.replace_token = Some(token) }
}

impl RegisterInstance<'_> {
    /// Registers the instance, and starts the task that keeps it registered.
    async fn run(self) -> Result<Registration, Error> {
        let Self { client, mut request } = self;
        // Without a session or a check, nothing would notice that the instance has died.
        if request.session == 0 && request.check.is_none() {
            request.check = Some(ServiceCheck::ttl(TTL_DEFAULT).0);
        }

        let sent = BootTime::now();
        let reply = client.change(request.clone()).await?;
        // Only the first registration may replace another process's, so clear the token for
        // re-registrations.
        request.replace_token = None;

        let ttl = request.check.as_ref().and_then(|check| match check.kind {
            Some(v1::service_check::Kind::TtlMs(ms)) => Some(Duration::from_millis(ms)),
            _ => None,
        });
        let core = Arc::new(RegistrationCore {
            client: client.clone(),
            request,
            token: watch::Sender::new(reply.token),
            health: watch::Sender::new((Health::Passing, String::new())),
            replaced: watch::Sender::new(false),
            pending_request: Mutex::new(None),
            ttl,
            last_heartbeat: watch::Sender::new(sent),
        });

        // A TTL needs heartbeats. With another check, the task only verifies that the registration
        // still exists. A registration with only a session needs no task.
        let interval = match ttl {
            Some(ttl) => Some(ttl / 3),
            None if core.request.check.is_some() => Some(CHECK_EVERY),
            None => None,
        };
        let heartbeat_task = interval.map(|interval| {
            spawn_keep_alive(&core, keep_alive(core.clone(), interval, ttl.is_some()))
        });
        Ok(Registration { core, heartbeat_task, leave_on_drop: AtomicBool::new(false) })
    }
}

awaitable!(RegisterInstance<'a> => Result<Registration, Error>);

/// A registered instance of this process. If it is dropped, the registration is removed in the
/// background. A runtime that shuts down waits up to 2 s for that.
#[must_use = "the instance is deregistered as soon as its registration is dropped"]
pub struct Registration {
    core: Arc<RegistrationCore>,
    heartbeat_task: Option<AbortOnDropHandle<()>>,
    leave_on_drop: AtomicBool,
}

struct RegistrationCore {
    client: Client,
    request: v1::ServiceRegisterRequest,
    token: watch::Sender<u64>,
    /// The health status that heartbeats report.
    health: watch::Sender<(Health, String)>,
    replaced: watch::Sender<bool>,
    /// The request id and send time of a re-registration that has not received a response. A retry
    /// with this id gets the original response. Without it, our own registration would appear to
    /// belong to another process.
    pending_request: Mutex<Option<(Arc<RequestId>, Instant)>>,
    /// `None` if the instance needs no heartbeats.
    ttl: Option<Duration>,
    /// When the last accepted heartbeat was sent.
    last_heartbeat: watch::Sender<BootTime>,
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registration")
            .field("service", &self.core.request.service)
            .field("instance", &self.core.request.instance)
            .field("token", &self.token())
            .finish()
    }
}

impl Registration {
    /// The service name.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.core.request.service
    }

    /// The instance's id.
    #[must_use]
    pub fn instance(&self) -> &str {
        &self.core.request.instance
    }

    /// The token of the registration. Later registrations of the same instance have larger ones.
    #[must_use]
    pub fn token(&self) -> u64 {
        *self.core.token.borrow()
    }

    /// Sets the health that heartbeats send, and sends the first one at once. For a registration
    /// with a TTL.
    ///
    /// # Errors
    /// If the heartbeat is refused or its outcome is unknown. Later heartbeats send the same
    /// health.
    pub async fn set_health(&self, health: Health, reason: impl Into<String>) -> Result<(), Error> {
        let reason = reason.into();
        self.core.health.send_replace((health, reason.clone()));
        self.core.heartbeat(health, reason).await
    }

    /// Marks the instance as draining, so it gets no new callers.
    ///
    /// # Errors
    /// If the call is refused or its outcome is unknown.
    pub async fn drain(&self) -> Result<(), Error> {
        let (service, instance, token) = self.core.identity();
        let request = v1::ServiceDrainRequest { service, instance, token, ..Default::default() };
        self.core.client.change(request).await.map(drop)
    }

    /// Waits until another process has replaced this registration, after which this client stops
    /// maintaining it. A registration that has a session but no health check never detects a
    /// replacement.
    pub async fn replaced(&self) {
        let mut replaced = self.core.replaced.subscribe();
        if replaced.wait_for(|replaced| *replaced).await.is_err() {
            // The sender lives as long as `self`, so the channel cannot close here.
            std::future::pending().await
        }
    }

    /// Leaves the registration in place when this handle is dropped, until its health check fails
    /// or its session ends.
    pub fn leave_on_drop(&self) {
        self.leave_on_drop.store(true, Ordering::Relaxed);
    }

    /// Removes the registration. Succeeds even if another process has replaced it: that
    /// registration stays.
    ///
    /// # Errors
    /// If the outcome is unknown.
    pub async fn deregister(mut self) -> Result<(), Error> {
        self.leave_on_drop();
        self.heartbeat_task = None;
        match self.core.deregister().await {
            Err(error) if error.code() == Some(Code::Fenced) => Ok(()),
            result => result,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.heartbeat_task = None;
        if self.leave_on_drop.load(Ordering::Relaxed) {
            return;
        }

        // A later retry could remove a successor at the same address, which has the same token.
        let core = self.core.clone();
        let has_tried = Arc::new(AtomicBool::new(false));
        release_in_background(&self.core.client, move || {
            let core = core.clone();
            let has_tried = has_tried.clone();
            async move {
                if has_tried.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let result = core.deregister().await;
                has_tried.store(true, Ordering::Relaxed);
                result
            }
        });
    }
}

impl RegistrationCore {
    /// The service, the instance and its token.
    fn identity(&self) -> (String, String, Option<u64>) {
        (self.request.service.clone(), self.request.instance.clone(), Some(*self.token.borrow()))
    }

    async fn heartbeat(&self, health: Health, reason: String) -> Result<(), Error> {
        let (service, instance, token) = self.identity();
        let request = v1::ServiceHeartbeatRequest {
            service,
            instance,
            token,
            health: health.into(),
            reason,
            ..Default::default()
        };

        let sent = BootTime::now();
        self.client.change(request).await?;
        self.last_heartbeat.send_replace(sent);
        Ok(())
    }

    /// Sends one heartbeat, and registers again if the registration was removed. Returns false if
    /// another process has replaced it.
    async fn send_heartbeat(&self) -> Result<bool, Error> {
        let (health, reason) = self.health.borrow().clone();
        match self.heartbeat(health, reason.clone()).await {
            Ok(()) => return Ok(true),
            Err(error) if error.code() == Some(Code::NotFound) => {}
            Err(Error::Refused(problem)) if problem.code == Code::Fenced => {
                // An older registration is back after a restore, and has replaced nothing.
                if problem.number("token").is_none_or(|token| token > *self.token.borrow()) {
                    return Ok(false);
                }
            }
            Err(error) => return Err(error),
        }
        let is_ours = self.reregister().await?;
        if is_ours && health != Health::Passing {
            self.heartbeat(health, reason).await?;
        }
        Ok(is_ours)
    }

    /// Checks that the registration exists, and registers again if it was removed. Returns false if
    /// another process has replaced it.
    async fn check_registration(&self) -> Result<bool, Error> {
        let found = self.client.registry().find(&self.request.service).all().await?;
        let own = *self.token.borrow();
        match found.instances.iter().find(|one| one.instance == self.request.instance) {
            Some(one) if one.token >= own => Ok(one.token == own),
            _ => self.reregister().await,
        }
    }

    /// Registers the instance again. Returns `false` if another process has taken its place.
    async fn reregister(&self) -> Result<bool, Error> {
        // Repeat a request whose outcome is unknown under its id. If it has succeeded, a new
        // request would be refused as if another process held the instance.
        let pending_id = self.pending_request();
        let is_first = pending_id.is_none();
        let id = match pending_id {
            Some(id) => id,
            None => {
                // Store the request id before sending, because this future may be dropped.
                let id = Arc::new(self.client.request_id()?);
                self.set_pending_request(Some((id.clone(), Instant::now())));
                id
            }
        };

        let plan = self.client.plan::<v1::ServiceRegisterRequest>();
        let result = self.client.change_as(&id, plan, self.request.clone()).await;

        // After a repeat, only a refusal that the server made by the request id settles the earlier
        // tries too.
        let is_outcome_known = match &result {
            Ok(_) => true,
            Err(error) if is_first => error.outcome() == Outcome::NotApplied,
            Err(error) => error.code().is_some_and(|code| !hides_earlier_tries(code)),
        };
        if is_outcome_known {
            self.set_pending_request(None);
        }

        match result {
            Ok(reply) => {
                self.token.send_replace(reply.token);
                Ok(true)
            }
            Err(error) if error.code() == Some(Code::Held) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Retries a re-registration whose response was lost, if there is one. Returns false if another
    /// process has replaced the registration.
    async fn resolve_pending(&self) -> Result<bool, Error> {
        if self.pending_request().is_some() { self.reregister().await } else { Ok(true) }
    }

    fn pending_request(&self) -> Option<Arc<RequestId>> {
        let mut pending_request =
            self.pending_request.lock().unwrap_or_else(PoisonError::into_inner);
        // After `RETRY_MAX`, the server may have forgotten the request id, and would treat a retry
        // as a new registration.
        pending_request.take_if(|(_, since)| since.elapsed() >= RETRY_MAX);
        pending_request.as_ref().map(|(id, _)| id.clone())
    }

    fn set_pending_request(&self, id: Option<(Arc<RequestId>, Instant)>) {
        *self.pending_request.lock().unwrap_or_else(PoisonError::into_inner) = id;
    }

    async fn deregister(&self) -> Result<(), Error> {
        match self.resolve_pending().await {
            Ok(false) => return Ok(()),
            Err(error) if error.code().is_none() => return Err(error),
            _ => {}
        }
        let (service, instance, token) = self.identity();
        let request =
            v1::ServiceDeregisterRequest { service, instance, token, ..Default::default() };
        self.client.change(request).await.map(drop)
    }
}

impl Renewable for RegistrationCore {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        Some((*self.last_heartbeat.borrow(), self.ttl?))
    }

    /// Only the registration's own task registers again, so a refusal does not end the renewals.
    fn renew(&self) -> BoxFuture<'_, bool> {
        let (health, reason) = self.health.borrow().clone();
        self.heartbeat(health, reason).map(|_| true).boxed()
    }
}

/// Keeps a registration until this task is aborted or another process replaces it.
async fn keep_alive(core: Arc<RegistrationCore>, every: Duration, beats: bool) {
    loop {
        sleep(every).await;
        let keeping = async {
            let is_ours = core.resolve_pending().await?;
            if !is_ours {
                return Ok(false);
            }
            if beats { core.send_heartbeat().await } else { core.check_registration().await }
        };
        match timeout(every, keeping).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => {
                core.replaced.send_replace(true);
                return;
            }
            Ok(Err(error)) => {
                tracing::warn!(
                    %error,
                    instance = core.request.instance,
                    "could not keep a registration"
                )
            }
            Err(_) => {
                tracing::warn!(
                    instance = core.request.instance,
                    "could not keep a registration: no response in time"
                )
            }
        }
    }
}

// ---- Finding ----

macro_rules! filters {
    ($name:ident) => {
        setters! { impl $name<'_>;
            /// Returns only instances with this tag. If called several times, instances must have
            /// all of the tags.
            fn tag(it, tag: impl Into<String>) { it.request.tags.push(tag.into()) }

            /// Only instances with this health, whether or not they accept callers. May be called
            /// several times.
            fn health(it, health: Health) { it.request.health.push(health.into()) }

            /// Includes instances of any health.
            fn all(it) { it.request.all = true }
        }
    };
}

/// A call that reads the instances of a service; see [`Registry::find`].
#[derive(Clone, Debug)]
pub struct FindInstances<'a> {
    client: &'a Client,
    request: v1::ServiceGetRequest,
}

filters!(FindInstances);

impl FindInstances<'_> {
    async fn run(self) -> Result<ServiceInstances, Error> {
        self.client.read(self.request).await.map(ServiceInstances::from)
    }
}

awaitable!(FindInstances<'a> => Result<ServiceInstances, Error>);

/// A call that creates a cache; see [`Registry::follow`].
#[derive(Clone, Debug)]
pub struct FollowInstances<'a> {
    client: &'a Client,
    request: v1::ServiceWatchRequest,
}

filters!(FollowInstances);

impl FollowInstances<'_> {
    async fn run(self) -> Result<ServiceCache, Error> {
        let mut stream = ResumableStream::new(self.client, self.request);
        let mut first = ServiceInstances::default();
        first.update(stream.start().await?);

        let (sender, now) = watch::channel(Arc::new(first));
        Ok(ServiceCache {
            now,
            _follower: AbortOnDropHandle::new(tokio::spawn(follow(stream, sender))),
        })
    }
}

awaitable!(FollowInstances<'a> => Result<ServiceCache, Error>);

/// The instances of a service, which a task keeps up to date until this is dropped.
///
/// ```no_run
/// # async fn example(registry: tenure_client::Registry) -> Result<(), tenure_client::Error> {
/// let mut billing = registry.follow("billing").await?;
/// loop {
///     println!("{} instances", billing.now().instances.len());
///     billing.changed().await;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct ServiceCache {
    now: watch::Receiver<Arc<ServiceInstances>>,
    _follower: AbortOnDropHandle<()>,
}

impl ServiceCache {
    /// The cached instances. They may be outdated if no member can be reached.
    #[must_use]
    pub fn now(&self) -> Arc<ServiceInstances> {
        self.now.borrow().clone()
    }

    /// Waits for a change since the last call of this function.
    pub async fn changed(&mut self) {
        if self.now.changed().await.is_err() {
            // The update task only ends when this cache is dropped.
            std::future::pending().await
        }
    }
}

/// Keeps a cache up to date.
async fn follow(
    mut stream: ResumableStream<v1::ServiceWatchRequest>,
    now: watch::Sender<Arc<ServiceInstances>>,
) {
    loop {
        match stream.advance().await {
            // After a reconnect, the server resends all instances.
            Ok(Some(response)) => drop(now.send_if_modified(|known| {
                let mut new = ServiceInstances::clone(known);
                new.update(response);
                let is_changed = (known.guarded, &known.instances) != (new.guarded, &new.instances);
                *known = Arc::new(new);
                is_changed
            })),
            Ok(None) => {}
            // The server accepted the same watch request earlier, so treat this refusal as
            // temporary.
            Err(error) => {
                tracing::warn!(
                    %error,
                    service = stream.request.service,
                    "cannot watch the instances of a service"
                );
                sleep(PAUSE_MAX).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, weight: u32) -> v1::ServiceInstance {
        v1::ServiceInstance { instance: id.to_owned(), weight, ..Default::default() }
    }

    #[test]
    fn instances_are_picked_in_proportion_to_their_weight() {
        let mut cache = ServiceInstances::default();
        let instances = vec![instance("a", 1), instance("b", 3)];
        cache.update(v1::ServiceWatchReply { whole: true, instances, ..Default::default() });
        let at = |offset| cache.at(offset, |_| true).map(|one| one.instance.as_str());
        assert_eq!([at(0), at(1), at(3), at(4)], [Some("a"), Some("b"), Some("b"), None]);
        assert_eq!(cache.pick_where(|one| one.instance != "b").unwrap().instance, "a");
        assert_eq!(cache.pick_where(|_| false), None);
        assert_eq!(ServiceInstances::default().pick(), None);
    }

    #[test]
    fn a_full_response_replaces_the_cached_instances() {
        let mut state = ServiceInstances::default();
        let ids = |state: &ServiceInstances| {
            state.instances.iter().map(|one| one.instance.as_str()).collect::<Vec<_>>().join(" ")
        };
        let instances = vec![instance("a", 1), instance("b", 1)];
        state.update(v1::ServiceWatchReply {
            whole: true,
            index: 5,
            instances,
            ..Default::default()
        });
        let removed = vec!["a".to_owned()];
        state.update(v1::ServiceWatchReply {
            index: 6,
            removed,
            instances: vec![instance("c", 1)],
            ..Default::default()
        });
        assert_eq!(ids(&state), "b c");
        state.update(v1::ServiceWatchReply {
            whole: true,
            index: 9,
            instances: vec![instance("d", 1)],
            ..Default::default()
        });
        assert_eq!((ids(&state).as_str(), state.index), ("d", 9));
    }
}
