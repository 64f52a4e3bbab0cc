//! The registry of services: register an instance of this process, find instances, and follow
//! them.
//!
//! A registration is kept alive by heartbeats, which are sent every third of the TTL. If an
//! operator removes it, it is created again. If another process replaces it, it stands by, and
//! returns when that process has ended, as after a failed deployment. If this process registers
//! the instance again, the earlier registration ends for good.
//!
//! An instance that is passing may still fail. So callers need timeouts, and another instance to
//! try.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1::{self, Health};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::leases::session::Session;
use crate::primitives::follower::{Follower, FollowerState, Reader, follow};
use crate::primitives::service_feed::ServiceFeed;
use crate::transport::client::{Client, NameScope, RETRY_MAX, hides_earlier_tries};
use crate::transport::clock::{BootTime, millis};
use crate::transport::commands::command_line;
use crate::transport::declare::{FromWire, awaitable, mirror, setters};
use crate::transport::error::{Code, Error, Outcome};
use crate::transport::renewal_thread::{Renewable, release_in_background, spawn_keep_alive};
use crate::transport::requests::RequestId;

/// The default TTL of a registration.
const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// How often to check that a registration without heartbeats still exists.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// The longest pause after a failed heartbeat.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The server's limit for the reason of an instance's health.
const REASON_BYTES_MAX: usize = 512;

/// This process's newest registration of each instance, by scope, service and instance.
static NEWEST: Mutex<BTreeMap<InstanceKey, Weak<RegistrationCore>>> = Mutex::new(BTreeMap::new());

type InstanceKey = (NameScope, String, String);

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
        /// Whether the instance is critical, and has also been drained.
        pub drained: bool = wire.drained.unwrap_or_default(),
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

    /// Whether both have the same instances, apart from their revisions.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let comparable = |one: &ServiceInstance| ServiceInstance { revision: 0, ..one.clone() };
        let others = other.instances.iter().map(comparable);
        self.guarded == other.guarded && self.instances.iter().map(comparable).eq(others)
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
    ///
    /// // In another program:
    /// let billing = registry.follow("billing").await?;
    /// if let Some(instance) = billing.get().pick() {
    ///     println!("call {}", instance.authority());
    /// }
    ///
    /// // At a shutdown, serve until all callers have heard, and then finish the open requests.
    /// registered.deregister().await?;
    /// tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    /// # Ok(())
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
    /// fails with [`Code::Held`], and the error names that machine. If this process has registered
    /// it, that earlier [`Registration`] ends: its `deregister` and its drop do nothing.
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

    /// Follows the instances of a service. By default, only instances that accept callers. Fails if
    /// the first read does. For 5 s after a longer outage, instances that the server lacks stay in
    /// the list, because they may only have missed their heartbeats.
    #[must_use = "nothing is followed before .await"]
    pub fn follow(&self, service: impl Into<String>) -> FollowInstances<'_> {
        let request = v1::ServiceGetRequest { service: service.into(), ..Default::default() };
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

        let random = getrandom::u64();
        let random = random.map_err(|error| Error::Invalid(format!("no random id: {error}")))?;
        request.owner_id = format!("{random:016x}");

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
            is_drained: AtomicBool::new(false),
            pending_request: Mutex::new(None),
            ttl,
            last_heartbeat: watch::Sender::new(sent),
            revision: reply.header.as_ref().map_or(0, |header| header.revision),
            superseded: CancellationToken::new(),
        });
        core.supersede_earlier();
        core.report_drain(reply.health());

        let keeping = core.superseded.clone().run_until_cancelled_owned(keep_alive(core.clone()));
        let heartbeat_task = Some(spawn_keep_alive(&core, keeping.map(drop)));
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
    /// Whether a drain has been logged, but not yet its end.
    is_drained: AtomicBool,
    /// The request id and send time of a re-registration that has not received a response. A retry
    /// with this id gets the original response. Without it, our own registration would appear to
    /// belong to another process.
    pending_request: Mutex<Option<(Arc<RequestId>, Instant)>>,
    /// `None` if the instance needs no heartbeats.
    ttl: Option<Duration>,
    /// When the last accepted heartbeat was sent.
    last_heartbeat: watch::Sender<BootTime>,
    /// The revision of the first registration.
    revision: u64,
    /// Cancelled when this process has registered the instance again.
    superseded: CancellationToken,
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

    /// Reports this instance's health, at once and with each later heartbeat. Callers still get an
    /// instance with a warning, but not a critical one. The reason is cut to 512 bytes.
    ///
    /// In an outage, this returns after the client's timeout, and a later heartbeat delivers it.
    ///
    /// # Errors
    /// [`Error::Invalid`] unless the health is passing, warning or critical, and the registration
    /// has a TTL and is this process's newest one. [`Error::Refused`] if the client may not send
    /// the heartbeat.
    pub async fn set_health(&self, health: Health, reason: impl Into<String>) -> Result<(), Error> {
        if ![Health::Passing, Health::Warning, Health::Critical].contains(&health) {
            return Err(Error::Invalid("health must be passing, warning or critical".to_owned()));
        }
        if self.core.ttl.is_none() {
            let reason = "only an instance with a TTL check can report its own health";
            return Err(Error::Invalid(reason.to_owned()));
        }
        if self.core.superseded.is_cancelled() {
            let reason = format!("{} was registered again: use the new registration", self.core);
            return Err(Error::Invalid(reason));
        }

        let mut reason = reason.into();
        while reason.len() > REASON_BYTES_MAX {
            reason.pop();
        }
        self.core.health.send_replace((health, reason));

        // The registration's own task handles an outage, a removal and a replacement.
        match self.core.heartbeat().await {
            Err(error) if self.core.client.is_outage(&error) => Ok(()),
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::Fenced)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Waits until another process has replaced this registration. It is registered again if that
    /// process ends.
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
        self.core.forget();
        if self.leave_on_drop.load(Ordering::Relaxed) {
            return;
        }

        let core = self.core.clone();
        release_in_background(&self.core.client, move || {
            let core = core.clone();
            async move { core.deregister().await }
        });
    }
}

impl RegistrationCore {
    fn key(&self) -> InstanceKey {
        (self.client.name_scope(), self.request.service.clone(), self.request.instance.clone())
    }

    /// Ends this process's earlier registration of the instance. Two responses may arrive in any
    /// order, so the revisions decide which one is earlier.
    fn supersede_earlier(self: &Arc<Self>) {
        let mut newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = newest.entry(self.key()).or_default();

        match entry.upgrade() {
            Some(other) if other.revision > self.revision => return self.superseded.cancel(),
            Some(other) => other.superseded.cancel(),
            None => {}
        }
        *entry = Arc::downgrade(self);
    }

    fn forget(&self) {
        let mut newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.superseded.is_cancelled() {
            newest.remove(&self.key());
        }
    }

    /// The service, the instance and its token.
    fn identity(&self) -> (String, String, Option<u64>) {
        (self.request.service.clone(), self.request.instance.clone(), Some(*self.token.borrow()))
    }

    /// Sends the instance's health, and returns the health that callers see.
    async fn heartbeat(&self) -> Result<Health, Error> {
        loop {
            let (service, instance, token) = self.identity();
            let report = self.health.borrow().clone();
            let request = v1::ServiceHeartbeatRequest {
                service,
                instance,
                token,
                health: report.0.into(),
                reason: report.1.clone(),
                owner_id: self.request.owner_id.clone(),
                ..Default::default()
            };

            let sent = BootTime::now();
            let reply = self.client.change(request).await?;
            self.last_heartbeat.send_replace(sent);

            // This heartbeat may have overtaken one with a newer health.
            if *self.health.borrow() == report {
                return Ok(reply.health());
            }
        }
    }

    /// Renews or checks the registration within `limit`. Returns false if another process has it.
    async fn keep(&self, limit: Duration) -> Result<bool, Error> {
        let keeping = async {
            let is_ours = self.resolve_pending().await?;
            match self.ttl {
                _ if !is_ours => Ok(false),
                Some(_) => self.send_heartbeat().await,
                None => self.check_registration().await,
            }
        };

        let sent = Instant::now();
        timeout(limit, keeping).await.unwrap_or_else(|_| {
            self.client.suspect(sent);
            Err(Error::Unavailable { reason: "no response in time".to_owned() })
        })
    }

    fn report_replacement(&self, is_replaced: bool) {
        match (self.replaced.send_replace(is_replaced), is_replaced) {
            (false, true) => {
                tracing::warn!(
                    "{self} was replaced by another process, and returns if that one ends"
                )
            }
            (true, false) => tracing::info!("{self} is registered again"),
            _ => {}
        }
    }

    /// Sends one heartbeat, and registers again if the registration was removed. Returns false if
    /// another process has replaced it.
    async fn send_heartbeat(&self) -> Result<bool, Error> {
        match self.heartbeat().await {
            Ok(health) => {
                self.report_drain(health);
                return Ok(true);
            }
            Err(error) if error.code() == Some(Code::NotFound) => {}
            Err(Error::Refused(problem)) if problem.code == Code::Fenced => {
                // An older registration is back after a restore, and has replaced nothing.
                if problem.number("token").is_none_or(|token| token > *self.token.borrow()) {
                    return Ok(false);
                }
            }
            Err(error) => return Err(error),
        }

        // A new registration is passing, and has no reason.
        let is_ours = self.reregister().await?;
        let has_report = *self.health.borrow() != (Health::Passing, String::new());
        if is_ours && has_report {
            self.heartbeat().await?;
        }
        Ok(is_ours)
    }

    /// Checks that the registration exists, and registers again if it was removed. Returns false if
    /// another process has replaced it.
    async fn check_registration(&self) -> Result<bool, Error> {
        let found = self.client.registry().find(&self.request.service).all().await?;
        let own = *self.token.borrow();
        match found.instances.iter().find(|one| one.instance == self.request.instance) {
            Some(one) if one.token > own => Ok(false),
            Some(one) if one.token == own => {
                self.report_drain(one.health);
                Ok(true)
            }
            _ => self.reregister().await,
        }
    }

    /// Logs when a drain begins and ends. `health` is the one that callers see.
    fn report_drain(&self, health: Health) {
        // A critical instance does not show whether it is drained.
        let is_drained = health == Health::Draining;
        if health == Health::Critical
            || self.is_drained.swap(is_drained, Ordering::Relaxed) == is_drained
        {
            return;
        }

        let v1::ServiceRegisterRequest { service, instance, .. } = &self.request;
        if is_drained {
            let undo = command_line(&self.client, "service drain", &[service, instance], "--undo");
            tracing::warn!("{self} is drained, so it gets no callers. Undo that with `{undo}`");
        } else {
            tracing::info!("{self} gets callers again");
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
        if self.superseded.is_cancelled() {
            return Ok(());
        }

        match self.resolve_pending().await {
            Ok(false) => return Ok(()),
            Err(error) if error.code().is_none() => return Err(error),
            _ => {}
        }
        let (service, instance, token) = self.identity();
        let owner_id = self.request.owner_id.clone();
        let request = v1::ServiceDeregisterRequest {
            service,
            instance,
            token,
            owner_id,
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }
}

impl fmt::Display for RegistrationCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "instance `{}` of service `{}`", self.request.instance, self.request.service)
    }
}

impl Renewable for RegistrationCore {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        let ttl = self.ttl?;

        // A standby has nothing to renew, but must still be watched when it returns.
        let is_standby = *self.replaced.borrow();
        Some((if is_standby { BootTime::now() } else { *self.last_heartbeat.borrow() }, ttl))
    }

    /// Only the registration's own task registers again, so a refusal does not end the renewals.
    fn renew(&self) -> BoxFuture<'_, bool> {
        self.heartbeat().map(|_| true).boxed()
    }
}

/// Keeps a registration until this task is aborted or its session ends. Without a TTL, it only
/// checks that the registration still exists.
async fn keep_alive(core: Arc<RegistrationCore>) {
    let interval = core.ttl.map_or(CHECK_EVERY, |ttl| ttl / 3);
    let mut failures = 0_u64;
    loop {
        let is_urgent = failures > 0 || *core.replaced.borrow();
        sleep(if is_urgent { PAUSE_MAX.min(interval / 2) } else { interval }).await;

        // One failure, as in an election, is not worth a warning.
        match core.keep(interval).await {
            Ok(is_ours) => {
                if std::mem::take(&mut failures) >= 2 {
                    tracing::info!("{core} can be renewed again");
                }
                core.report_replacement(!is_ours);
            }
            Err(error) if error.code() == Some(Code::SessionExpired) => {
                tracing::warn!("{core} is no longer registered, because its session has ended");
                return;
            }
            Err(error) => {
                failures += 1;
                if failures == 2 {
                    tracing::warn!("{core} cannot be renewed: {error}. The client keeps trying");
                }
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

setters! { impl FindInstances<'_>;
    /// Reads from any member, even without a majority. The result may be outdated.
    fn stale(it) { it.request.stale = true }
}

impl FindInstances<'_> {
    async fn run(self) -> Result<ServiceInstances, Error> {
        self.client.read(self.request).await.map(ServiceInstances::from)
    }
}

awaitable!(FindInstances<'a> => Result<ServiceInstances, Error>);

/// A call that follows a service; see [`Registry::follow`].
#[derive(Clone, Debug)]
pub struct FollowInstances<'a> {
    client: &'a Client,
    request: v1::ServiceGetRequest,
}

filters!(FollowInstances);

impl FollowInstances<'_> {
    async fn run(self) -> Result<Follower<ServiceInstances>, Error> {
        let first = Reader::first(self.client).read(self.request.clone()).await?;
        let (feed, first) = ServiceFeed::start(self.request, first, BootTime::now());

        let index = first.index;
        Ok(follow(self.client, feed, FollowerState::new(first, index)))
    }
}

awaitable!(FollowInstances<'a> => Result<Follower<ServiceInstances>, Error>);

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, weight: u32) -> v1::ServiceInstance {
        v1::ServiceInstance { instance: id.to_owned(), weight, ..Default::default() }
    }

    #[test]
    fn instances_are_picked_in_proportion_to_their_weight() {
        let instances = vec![instance("a", 1), instance("b", 3)];
        let cache = ServiceInstances::from(v1::ServiceGetReply { instances, ..Default::default() });
        let at = |offset| cache.at(offset, |_| true).map(|one| one.instance.as_str());
        assert_eq!([at(0), at(1), at(3), at(4)], [Some("a"), Some("b"), Some("b"), None]);
        assert_eq!(cache.pick_where(|one| one.instance != "b").unwrap().instance, "a");
        assert_eq!(cache.pick_where(|_| false), None);
        assert_eq!(ServiceInstances::default().pick(), None);
    }
}
