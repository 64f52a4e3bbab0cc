//! What every service needs: a handle for the driver, the settings, and the other members.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tenure_machine::{Limit, Op, Txn};

use crate::audit::Audit;
use crate::auth::Logins;
use crate::config::{Config, MESSAGE_OVERHEAD_BYTES, PortConfig, TlsSettings};
use crate::driver::crash_loop::CrashLoopGuard;
use crate::driver::handle::{Consistency, Handle, MemberStats, RequestError};
use crate::limits::memory_budget::{BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse};
use crate::limits::probe_targets::ProbePolicy;
use crate::limits::rates::RateLimiter;
use crate::limits::shared::SharedValues;
use crate::limits::watch_slots::{SlotOwner, WatchLimitExceeded, WatchSlot, WatchSlots};
use crate::metrics::Exposition;
use crate::peers::{PeerTls, Peers};
use crate::{advertise, lock};

/// The memory of an open stream: its task, its state in HTTP/2, and small unread responses.
const STREAM_BYTES: usize = 16 << 10;

/// The context of a call: the driver handle, the settings, the peers and the caller's details.
#[derive(Clone)]
pub struct Context {
    pub peers: Arc<OnceLock<Peers>>,
    pub handle: Handle,
    pub settings: Arc<Settings>,
    /// The caller's network address.
    pub peer: Option<SocketAddr>,
    /// The memory budget of the caller's connection.
    pub budget: Arc<ConnectionBudget>,
}

impl std::ops::Deref for Context {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.handle
    }
}

/// The permit for an open watch stream or long poll. Dropping it frees the watch slot.
pub struct StreamPermit {
    _slot: WatchSlot,
    /// Memory reserved for the stream's fixed overhead and a few unread responses.
    _memory: Option<MemoryPermit>,
}

/// Why a watch stream or long poll was refused a permit.
pub enum StreamPermitError {
    Memory(BudgetExceeded),
    Streams(WatchLimitExceeded),
}

/// The counters of one API, which it registers with [`Context::register_metrics`].
pub trait ApiMetrics: std::fmt::Debug + Send + Sync {
    /// Adds the API's metrics to the page `/metrics`.
    fn write(&self, _out: &mut Exposition, _stats: &MemberStats) {}

    /// Fills in the API's part of `tenure status`.
    fn report(&self, status: &mut ApiStatus);
}

/// What `tenure status` shows about the compatible APIs. An address is `None` if its port is off.
#[derive(Debug, Default)]
pub struct ApiStatus {
    pub etcd_watchers: u64,
    pub zookeeper_address: Option<SocketAddr>,
    pub zookeeper_connections: u64,
    pub consul_address: Option<SocketAddr>,
    pub dns_address: Option<SocketAddr>,
}

impl Context {
    /// Includes an API in `/metrics` and in `tenure status`.
    pub fn register_metrics(&self, metrics: Arc<dyn ApiMetrics>) {
        lock(&self.settings.api_metrics).push(metrics);
    }

    /// Writes the metrics of all registered APIs.
    pub fn write_api_metrics(&self, out: &mut Exposition, stats: &MemberStats) {
        lock(&self.settings.api_metrics).iter().for_each(|api| api.write(out, stats));
    }

    pub fn api_status(&self) -> ApiStatus {
        let mut status = ApiStatus::default();
        lock(&self.settings.api_metrics).iter().for_each(|api| api.report(&mut status));
        status
    }

    /// Acquires a permit for a watch stream or long poll, for any API. `budget` is the memory
    /// budget of the stream's connection; a long poll needs none.
    pub fn acquire_stream_permit(
        &self,
        budget: Option<&Arc<ConnectionBudget>>,
    ) -> Result<StreamPermit, StreamPermitError> {
        let memory =
            budget.map(|budget| budget.reserve(MemoryUse::Watch, STREAM_BYTES)).transpose();
        let memory = memory.map_err(StreamPermitError::Memory)?;
        // Without access control, all clients may share one certificate.
        let has_users = self.access.borrow().mode != tenure_machine::AccessMode::Off;
        let user = self.principal.identity().and_then(|(user, _)| user).filter(|_| has_users);
        let holder =
            user.map_or(SlotOwner::Connection(self.peer), |user| SlotOwner::User(user.into()));
        let slot = self.settings.watch_streams.acquire(holder);
        Ok(StreamPermit { _slot: slot.map_err(StreamPermitError::Streams)?, _memory: memory })
    }

    /// True if this member, as follower or leader, had contact with the cluster within the last
    /// election timeout.
    pub fn has_leader(&self) -> bool {
        !self.is_stopping() && self.identity.contact().age_ms() < self.settings.election_ms
    }

    pub fn watch_streams(&self) -> usize {
        self.settings.watch_streams.in_use()
    }
}

/// The configuration that services need, plus values that were determined at startup.
#[derive(Debug)]
pub struct Settings {
    pub name: String,
    /// The display name of the cluster.
    pub label: String,
    pub clock: fn() -> u64,
    pub is_test_server: bool,
    pub(crate) write_hook: Option<Arc<dyn crate::config::WriteHook>>,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    /// The listen address for peers, used once the cluster has other members.
    pub peer_listen: Option<SocketAddr>,
    /// The peer TLS configuration. Unset if peers use plain text, or if this member is joining and
    /// has not received the cluster secret yet.
    pub peer_tls: OnceLock<Arc<PeerTls>>,
    pub data_dir: PathBuf,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    pub probe_targets: ProbePolicy,
    watch_streams: Arc<WatchSlots>,
    pub memory_hard_limit: u64,
    pub election_ms: u64,
    /// The smallest TTL of an etcd lease, in seconds.
    pub min_lease_ttl: i64,
    /// The smallest TTL of a native session.
    pub min_session_ttl_ms: u64,
    pub started: std::time::Instant,
    pub crash_loop: Arc<CrashLoopGuard>,
    pub logins: Logins,
    /// If true, remote clients are served only as users.
    pub(crate) needs_users: bool,
    /// If true, membership changes are refused until all members have been connected for a while,
    /// as in etcd.
    pub strict_reconfig: bool,
    pub audit: Option<Arc<Audit>>,
    pub(crate) rates: RateLimiter,
    /// Watch responses of at least this size are split if the watcher allows it.
    pub fragment_bytes: usize,
    pub watch_progress: Duration,
    api_metrics: Mutex<Vec<Arc<dyn ApiMetrics>>>,
    pub shared_values: Arc<SharedValues>,
    pub load: crate::tasks::load::LoadHistory,
}

/// True if callers from other machines are served only as users, because some port lets them
/// connect, and nothing else identifies them.
fn needs_users(config: &Config) -> bool {
    let is_exposed = |port: &PortConfig| {
        !port.allows_anonymous
            && !advertise::resolve(&port.address)
                .is_ok_and(|address| port.accepts_plain_text(address))
    };
    !config.client_tls.as_ref().is_some_and(TlsSettings::needs_certificate)
        && config.ports.iter().any(is_exposed)
}

/// Derives the settings that all services share from the member's configuration.
pub fn settings(
    config: &Config,
    address: SocketAddr,
    own_peer: &str,
    is_secure: bool,
    crash_loop: Arc<CrashLoopGuard>,
    logins: Logins,
    audit: Option<Arc<Audit>>,
) -> Settings {
    let peer_listen = advertise::resolve(&config.peer_listen).ok();
    let election_ms = config.election_timeout.as_millis() as u64;
    // A session or a lease must be able to outlast an election.
    let min_ttl_ms = election_ms * 3 / 2;
    let peer_scheme = if is_secure { "https" } else { "http" };

    Settings {
        name: config.name.clone(),
        label: config.label.clone(),
        clock: config.clock,
        is_test_server: config.is_test_server,
        write_hook: config.write_hook.clone(),
        client_urls: advertise::client_urls(config, address),
        peer_urls: vec![format!("{peer_scheme}://{own_peer}")],
        peer_listen,
        peer_tls: OnceLock::new(),
        data_dir: config.data_dir.clone(),
        max_request_bytes: config.max_request_bytes as usize,
        max_txn_ops: config.max_txn_ops as usize,
        // The startup checks have already rejected invalid networks.
        probe_targets: ProbePolicy::new(&config.check_networks).unwrap_or_default(),
        watch_streams: WatchSlots::new(config.max_watch_streams as usize),
        memory_hard_limit: config.memory_hard_limit,
        election_ms,
        min_lease_ttl: min_ttl_ms.div_ceil(1000).max(1) as i64,
        min_session_ttl_ms: min_ttl_ms.max(1000),
        started: std::time::Instant::now(),
        crash_loop,
        logins,
        needs_users: needs_users(config),
        strict_reconfig: config.as_etcd.as_ref().is_some_and(|etcd| etcd.strict_reconfig),
        audit,
        rates: RateLimiter::default(),
        fragment_bytes: config.max_request_bytes as usize + MESSAGE_OVERHEAD_BYTES,
        watch_progress: config.watch_progress_interval,
        api_metrics: Mutex::default(),
        shared_values: Arc::default(),
        load: Default::default(),
    }
}

/// Proposes the transaction limits from the flags if they differ from the replicated state.
/// Applying the log depends on these limits, so they are part of the state.
pub async fn propose_limits(context: &Context, config: &Config) -> Result<(), RequestError> {
    let wanted = [
        (Limit::TxnOps, config.max_txn_ops),
        (Limit::TxnKeys, config.max_txn_keys),
        (Limit::TxnReplyBytes, config.max_txn_response_bytes),
    ];
    for (limit, value) in wanted {
        if context.query(Consistency::Stale, move |view| view.machine.limit(limit)).await? != value
        {
            context.write(Txn::of(Op::SetLimit { limit, value })).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PortProtocol::{Client, Consul, Dns, ZooKeeper};

    #[test]
    fn any_port_for_other_machines_needs_users() {
        let local = [Client, Client, Consul, Consul, ZooKeeper, Dns]
            .map(|protocol| PortConfig::new(protocol, "127.0.0.1:1"));
        let config = Config {
            ports: local.into(),
            client_tls: Some(TlsSettings::default()),
            ..Config::default()
        };
        assert!(!needs_users(&config));
        for (at, port) in config.ports.iter().enumerate() {
            let mut exposed = config.clone();
            exposed.ports[at].address = "172.17.0.1:1".to_owned();
            assert_eq!(needs_users(&exposed), port.protocol != Dns, "port {at}");
        }
    }
}
