//! State shared by all Consul API requests: the settings, this member's node, and the error type.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Response, StatusCode};
use serde_json::{Value, json};
use tenure_http::body::{Body, plain};
use tenure_machine::consul::{
    Agent, AgentOp, ConsulOp, ConsulReply, ConsulWrite, MEMBERS_SERVICE, NodeSpec, SERF_CHECK,
    TableIndex, Uuid,
};
use tenure_machine::{Health, OpReply, Rejection, RuleErrorCode, SessionApi, Txn};
use tenure_replica::{AdmissionError, is_loopback};
use tenure_runtime::audit::AuditEntry;
use tenure_runtime::config::ConsulFiles;
use tenure_runtime::context::{ApiMetrics, ApiStatus};
use tenure_runtime::driver::handle::{MemberStats, Renewals, RequestError, View};
use tenure_runtime::limits::request_budget::LimitExceeded;
use tenure_runtime::limits::single_flight::SingleFlight;
use tenure_runtime::metrics::{Counter, Exposition};
use tenure_runtime::tasks::quorum_loss::ServiceState;
use tenure_runtime::{Config, Consistency, Context, lock, strip_scheme};
use tokio::time::Instant;

use crate::blocking::RenderedResult;

/// The release of Consul whose behaviour is followed.
pub const CONSUL_VERSION: &str = "1.16.3";
/// The prefix of the error message from a member without a quorum. A request that fails with this
/// message had no effect.
pub const NO_LEADER: &str = "No cluster leader";

/// How often a member renews the session that keeps its catalog node alive.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How long the node of a removed member stays in the catalog.
const LEAVE_AFTER_MS: u64 = 3_600_000;
/// A request waits for a leader for at most this many election timeouts.
const ELECTION_TIMEOUTS_MAX: u32 = 5;
/// The minimum number of response digests that are cached. See `blocking.rs`.
const DIGEST_CACHE_SIZE: usize = 1 << 16;

/// Where this member serves Consul clients and DNS. An address is `None` if its port is off.
#[derive(Clone, Copy, Debug)]
pub struct ConsulAddresses {
    pub http: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
}

impl ConsulAddresses {
    pub fn is_used(self) -> bool {
        self.http.or(self.dns).is_some()
    }
}

/// The classes of HTTP statuses, as the metrics label them.
const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

/// The counters of the Consul API and of DNS.
#[derive(Debug)]
pub(crate) struct ConsulMetrics {
    addresses: ConsulAddresses,
    responses: [Counter; STATUS_CLASSES.len()],
    pub(crate) dns_queries: Counter,
}

impl ConsulMetrics {
    pub(crate) fn count_response(&self, status: StatusCode) {
        self.responses[usize::from(status.as_u16() / 100).clamp(2, 5) - 2].add(1);
    }
}

impl ApiMetrics for ConsulMetrics {
    fn write(&self, out: &mut Exposition, _: &MemberStats) {
        if !self.addresses.is_used() {
            return;
        }
        for (class, count) in STATUS_CLASSES.into_iter().zip(&self.responses) {
            let help = "Requests of Consul clients and agents, by the class of their status.";
            out.counter(
                "tenure_consul_requests_total",
                help,
                &[("code", class)],
                count.get() as f64,
            );
        }
        out.counter(
            "tenure_dns_queries_total",
            "Queries on the DNS port.",
            &[],
            self.dns_queries.get() as f64,
        );
    }

    fn report(&self, status: &mut ApiStatus) {
        status.consul_address = self.addresses.http;
        status.dns_address = self.addresses.dns;
    }
}

/// The key in the metadata of a member's node that `consul leave` sets.
pub(crate) const LEFT_META: &str = "tenure-left";

/// Serves the Consul API.
pub struct ConsulApi {
    /// The base context, before a caller is authenticated.
    pub(crate) context: Context,
    pub(crate) datacenter: Arc<str>,
    pub(crate) max_wait: Duration,
    pub(crate) request_timeout: Duration,
    /// The catalog node of this member.
    pub(crate) node: NodeSpec,
    pub(crate) metrics: Arc<ConsulMetrics>,
    pub(crate) addresses: ConsulAddresses,
    /// Set if this member runs as `consul agent`.
    pub(crate) files: Option<ConsulFiles>,
    pub(crate) lan: Option<Arc<tenure_runtime::config::ConsulLan>>,
    /// Locked while the definitions of those files are registered.
    pub(crate) applying_files: tokio::sync::Mutex<()>,
    /// Whether this member has tried to register its node since it started, and has learned the
    /// result. Until then its state may be very stale.
    is_attached: AtomicBool,
    /// Set by `consul leave`, just before this member stops.
    is_leaving: AtomicBool,
    /// Keeps a renewal from overwriting a newer value of `is_leaving` in the catalog.
    attaching: tokio::sync::Mutex<()>,
    pub(crate) is_dev: bool,
    pub(crate) returns_after_removal: bool,
    /// Response digests by query and index, in two generations: the current one, then the previous
    /// one.
    digests: Mutex<[HashMap<u64, u64>; 2]>,
    /// The large reads that wait for their turn, by query.
    pub(crate) large_reads: SingleFlight<String, RenderedResult>,
}

impl ConsulApi {
    pub fn new(context: Context, config: &Config, addresses: ConsulAddresses) -> Self {
        let metrics = Arc::new(ConsulMetrics {
            addresses,
            responses: Default::default(),
            dns_queries: Counter::default(),
        });
        context.register_metrics(metrics.clone());

        // Choose the address of this member's node: the advertised one, or else the first of its
        // addresses that other machines can reach.
        let settings = &context.settings;
        let listens = addresses
            .http
            .filter(|address| !address.ip().is_unspecified())
            .map(|address| address.to_string());
        let urls = || {
            listens
                .iter()
                .chain(&settings.client_urls)
                .chain(&settings.peer_urls)
                .map(|url| strip_scheme(url))
        };
        let reached_at = urls().find(|url| !is_loopback(url)).or(urls().next()).unwrap_or_default();
        let host = reached_at
            .rsplit_once(':')
            .map_or(reached_at, |(host, _)| host)
            .trim_matches(['[', ']']);
        let as_consul = config.as_consul.as_ref();
        let advertised = as_consul.and_then(|consul| consul.advertise).map(|ip| ip.to_string());
        let host = advertised.as_deref().unwrap_or(host);

        let id = config.consul_node_id.clone().unwrap_or(node_id(context.identity.member()));
        Self {
            files: as_consul.map(|consul| consul.files.clone()),
            lan: config.consul_lan().cloned(),
            datacenter: config.consul_datacenter.to_ascii_lowercase().into(),
            max_wait: config.consul_max_wait,
            request_timeout: config.http.request_timeout,
            node: agent_node(&config.name, &id, host, json!(config.consul_node_meta)),
            applying_files: Default::default(),
            metrics,
            addresses,
            is_attached: AtomicBool::new(false),
            attaching: Default::default(),
            is_dev: as_consul.is_some_and(|consul| consul.is_dev),
            returns_after_removal: config.returns_after_removal(),
            is_leaving: AtomicBool::new(false),
            digests: Mutex::default(),
            large_reads: SingleFlight::default(),
            context,
        }
    }

    /// Keeps the node of this member in the catalog, until the server ends.
    pub async fn keep_node_registered(self: Arc<Self>) {
        loop {
            let attaching = self.attaching.lock().await;
            if let Err(ConsulError(_, reason)) = self.attach_self().await {
                tracing::debug!("could not register the node of this member: {reason}");
            }
            drop(attaching);
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    }

    async fn attach_self(&self) -> Result<(), ConsulError> {
        // The ports of a member are in the table of members.
        let agent = Agent {
            session: new_uuid()?,
            is_member: true,
            remove_after_ms: LEAVE_AFTER_MS,
            listeners: Vec::new(),
        };
        let port = self.addresses.http.map_or(0, |address| address.port());
        let mut node = self.node.clone();
        if self.is_leaving.load(Ordering::Relaxed) {
            let mut details: Value = serde_json::from_str(&node.details).unwrap_or_default();
            details["Meta"][LEFT_META] = json!("true");
            node.details = details.to_string().into();
        }
        let attached = attach(&self.context.clone().into_member(), node, agent, port).await?;
        // A refusal comes from the log too. Keys, DNS and the requests that could remove its cause
        // must not depend on what is in the catalog.
        if !self.is_attached.swap(true, Ordering::Relaxed)
            && let Err(rejection) = attached
        {
            tracing::warn!(
                "the node of this member cannot be registered in Consul's catalog: {rejection}"
            );
        }
        Ok(())
    }

    /// Marks this member's node as having left, until its next start, or removes that mark.
    pub(crate) async fn set_left(&self, has_left: bool) -> Result<(), ConsulError> {
        let _attaching = self.attaching.lock().await;
        self.is_leaving.store(has_left, Ordering::Relaxed);
        self.attach_self().await
    }

    /// Whether this member has been asked to leave, and is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Returns once this member has tried to register its node, which proves that it has caught up
    /// with the log.
    pub(crate) async fn ensure_attached(&self) -> Result<(), ConsulError> {
        if self.is_attached.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Box::pin(self.attach_self()).await
        }
    }

    pub(crate) fn cache_digest(&self, query_key: u64, digest: u64) {
        let mut digests = lock(&self.digests);
        if digests[0].len() >= DIGEST_CACHE_SIZE {
            digests[1] = std::mem::take(&mut digests[0]);
        }
        digests[0].insert(query_key, digest);
    }

    pub(crate) fn cached_digest(&self, query_key: u64) -> Option<u64> {
        lock(&self.digests).iter().find_map(|digests| digests.get(&query_key).copied())
    }
}

/// The id of a member's node, unless `node_id` sets one.
pub(crate) fn node_id(member: u64) -> String {
    Uuid { bytes: (u128::from(member) * ((1 << 64) + 1)).to_be_bytes() }.to_string()
}

/// Builds the catalog entry for a node that runs an agent.
pub(crate) fn agent_node(name: &str, id: &str, address: &str, mut meta: Value) -> NodeSpec {
    let family = if address.contains(':') { "ipv6" } else { "ipv4" };
    let tagged = json!({
        "lan": address,
        "wan": address,
        format!("lan_{family}"): address,
        format!("wan_{family}"): address,
    });
    meta["consul-network-segment"] = json!("");
    meta["consul-version"] = json!(CONSUL_VERSION);
    let details = json!({"TaggedAddresses": tagged, "Meta": meta}).to_string().into();
    NodeSpec { name: name.into(), id: id.into(), address: address.into(), details }
}

/// Renews an agent's session. Registers the agent's node if it has no session or its description
/// has changed. The inner error is a rejection by the state machine.
///
/// A member is an agent too, and is also listed as an instance of `MEMBERS_SERVICE` at `port`.
pub(crate) async fn attach(
    context: &Context,
    spec: NodeSpec,
    agent: Agent,
    port: u16,
) -> Result<Result<(), Rejection>, ConsulError> {
    // Find the agent's session, provided that its registration is up to date.
    let wanted = spec.clone();
    let settings = agent.clone();
    let current_session = move |view: &View<'_>| {
        let machine = view.machine;
        let name = &wanted.name;
        let node =
            machine.catalog_node(name).filter(|node| node.is_attached && node.spec == wanted)?;
        // Compare all settings except the session id.
        let known = node
            .agent
            .as_ref()
            .filter(|known| Agent { session: known.session, ..settings } == **known)?;

        // A member also re-registers its node in each new Raft term, which restarts the TTLs of
        // health checks.
        let is_term_recorded = machine.table_index(TableIndex::TERM) == machine.position().term.0;
        let is_listed = machine.catalog_service(name, MEMBERS_SERVICE).is_some_and(|service| {
            &*service.spec.name == MEMBERS_SERVICE && service.spec.port == port
        });
        let is_alive = machine
            .catalog_check(name, SERF_CHECK)
            .is_some_and(|check| check.result.status == Health::Passing);
        let is_up_to_date = is_alive && (!known.is_member || (is_term_recorded && is_listed));
        is_up_to_date.then_some(known.session)
    };
    let session = retry_during_election(context, || {
        context.query(Consistency::Linearizable, current_session.clone())
    })
    .await?;

    if let Some(session) = session {
        let is_renewed = renew(context, session).await?;
        if is_renewed {
            return Ok(Ok(()));
        }
    }

    let reply = write(context, ConsulWrite::of(ConsulOp::Attach { spec, agent, port })).await?;
    Ok(reply.map(drop))
}

/// Renews a session. Only a part of the UUID is compared, so the caller must know that it exists.
/// Returns false if the session has ended.
pub(crate) async fn renew(context: &Context, session: Uuid) -> Result<bool, ConsulError> {
    let renewals = || Renewals::of(SessionApi::Consul, vec![(session.session(), 0)]);
    let renew = async || context.renew(renewals()).await.map_err(unknown_as_retryable);
    match retry_during_election(context, renew).await?.0.pop() {
        Some(Ok(_)) => Ok(true),
        Some(Err(Rejection::Refused(reason))) => Err((*reason).into()),
        _ => Ok(false),
    }
}

/// Proposes a write. The inner error is a rejection by the state machine.
pub(crate) async fn write(
    context: &Context,
    write: ConsulWrite,
) -> Result<Result<ConsulReply, Rejection>, ConsulError> {
    if let Some(entry) = &context.audit_entry {
        write.ops.iter().filter(|op| !op.only_reads()).for_each(|op| add_names(entry, op));
    }
    let op = tenure_machine::Op::Consul(write);
    let reply = retry_during_election(context, || context.write(Txn::of(op.clone()))).await?;
    Ok(match reply.result.map(|mut reply| reply.results.pop()) {
        Ok(Some(OpReply::Consul(reply))) => Ok(reply),
        Ok(_) => return Err(RequestError::Unknown.into()),
        Err(rejection) => Err(rejection),
    })
}

/// Adds the names of what an operation changes to its audit line, because the URL may have none.
fn add_names(entry: &AuditEntry, op: &ConsulOp) {
    let (node, field, name) = match op {
        ConsulOp::Key(op) => ("", "key", &*op.key),
        ConsulOp::Node { spec, .. } | ConsulOp::Attach { spec, .. } => (&*spec.name, "", ""),
        ConsulOp::Service { node, spec, .. }
        | ConsulOp::Agent { node, request: AgentOp::AddService { spec, .. } } => {
            (&**node, "service", &*spec.id)
        }
        ConsulOp::Check { node, spec, .. }
        | ConsulOp::Agent { node, request: AgentOp::AddCheck((spec, _)) } => {
            (&**node, "check", &*spec.id)
        }
        ConsulOp::SessionCreate(session) => (&*session.node, "name", &*session.name),
        ConsulOp::SessionsDestroy { node } | ConsulOp::Agent { node, .. } => (&**node, "", ""),
        ConsulOp::SessionDestroy(_)
        | ConsulOp::Fire(_)
        | ConsulOp::Invalid(_)
        | ConsulOp::RaiseIndex(_) => return,
    };

    entry.add_name("node", node);
    entry.add_name(field, name);
}

/// Makes an unknown outcome retryable. Only for requests that are safe to run twice.
pub(crate) fn unknown_as_retryable(failure: RequestError) -> RequestError {
    if failure == RequestError::Unknown {
        RequestError::Refused(AdmissionError::NoQuorum)
    } else {
        failure
    }
}

/// Retries a request while an election is in progress. A member that has lost its quorum fails at
/// once, so that a lock holder finds out quickly.
pub(crate) async fn retry_during_election<T, F>(
    context: &Context,
    attempt: impl Fn() -> F,
) -> Result<T, RequestError>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let mut until = None;
    loop {
        let result = attempt().await;
        if !matches!(result, Err(RequestError::Refused(AdmissionError::NoQuorum)))
            || *context.service.borrow() != ServiceState::Normal
        {
            return result;
        }
        let retry_for = Duration::from_millis(context.settings.election_ms) * ELECTION_TIMEOUTS_MAX;
        if *until.get_or_insert_with(|| Instant::now() + retry_for) <= Instant::now() {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) fn new_uuid() -> Result<Uuid, ConsulError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(ConsulError::internal)?;
    Ok(Uuid { bytes })
}

/// An HTTP status and a human-readable message.
#[derive(Debug)]
pub(crate) struct ConsulError(pub(crate) StatusCode, pub(crate) String);

impl ConsulError {
    pub(crate) fn bad_request(reason: impl Display) -> Self {
        Self(StatusCode::BAD_REQUEST, reason.to_string())
    }

    pub(crate) fn denied(reason: impl Display) -> Self {
        Self(StatusCode::FORBIDDEN, format!("Permission denied: {reason}"))
    }

    pub(crate) fn not_found(reason: impl Display) -> Self {
        Self(StatusCode::NOT_FOUND, reason.to_string())
    }

    pub(crate) fn too_large(reason: impl Display) -> Self {
        Self(StatusCode::PAYLOAD_TOO_LARGE, reason.to_string())
    }

    pub(crate) fn internal(reason: impl Display) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, reason.to_string())
    }
}

impl From<ConsulError> for Response<Body> {
    fn from(ConsulError(status, reason): ConsulError) -> Self {
        plain(status, reason)
    }
}

impl From<tenure_machine::RuleError> for ConsulError {
    fn from(refusal: tenure_machine::RuleError) -> Self {
        match refusal.code {
            RuleErrorCode::Denied | RuleErrorCode::Unauthenticated => Self::denied(refusal.reason),
            RuleErrorCode::Quota if !refusal.is_memory_full() => Self::bad_request(refusal.reason),
            RuleErrorCode::NotFound => Self::not_found(refusal.reason),
            RuleErrorCode::TooLarge => Self::too_large(refusal.reason),
            RuleErrorCode::RateLimited => {
                Self(StatusCode::TOO_MANY_REQUESTS, refusal.reason.into())
            }
            _ => Self::internal(refusal.reason),
        }
    }
}

impl From<LimitExceeded> for ConsulError {
    fn from(exceeded: LimitExceeded) -> Self {
        match exceeded {
            LimitExceeded::Time(_) => Self::too_large(exceeded),
            // Both may pass, and clients retry after this status.
            LimitExceeded::Memory(_) | LimitExceeded::Busy => Self::internal(exceeded),
        }
    }
}

impl From<Rejection> for ConsulError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Refused(refusal) => (*refusal).into(),
            other => Self::internal(other),
        }
    }
}

impl From<RequestError> for ConsulError {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Refused(AdmissionError::NoQuorum) => {
                Self::internal(format!("{NO_LEADER}: this member reaches no majority"))
            }
            RequestError::Stopping | RequestError::Refused(AdmissionError::Stopping) => {
                Self::internal(format!("{NO_LEADER}: this member is stopping"))
            }
            RequestError::Refused(refusal @ AdmissionError::TooLarge { .. }) => {
                Self::too_large(refusal)
            }
            RequestError::Refused(refusal) => Self::internal(refusal),
            RequestError::Overloaded => Self::internal(AdmissionError::Overloaded),
            RequestError::Unknown => {
                Self::internal("the leader was lost: the request may or may not have taken effect")
            }
            RequestError::Denied(refusal) => (*refusal).into(),
        }
    }
}
