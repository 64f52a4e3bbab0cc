//! `tenure agent`: serves Consul's API and DNS to the programs of one machine.
//!
//! The agent forwards every request to a member, together with the name of this node. It also
//! renews the node's session, and runs the probes for the node's checks. It keeps a copy
//! of the node's services and checks, which it registers again if the cluster has removed the node.
//! It also remembers its cluster, and uses no other: that one would grant locks that are held.
//! For the same reason, it follows a restore of that cluster, and never goes back.
//!
//! Connections, requests and responses are charged to a memory budget, as at a member. A response
//! is read completely before it is passed on, because all clients share one connection to the
//! member: an unread response would block the others, and the renewals too.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cache;
mod local_state;
mod members;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tenure_api_consul::dns::{DnsListener, Transport};
use tenure_api_consul::{
    BODY_MAX, CLUSTER_HEADER, LAN_HEADER, RESTORE_HEADER, SNAPSHOT_MAX, datacenter_digest,
};
use tenure_http::body::{Body, full, plain, read_whole};
use tenure_http::origin_check::OriginCheck;
use tenure_machine::consul::CheckResult;
use tenure_runtime::advertise::{listen, source_for, with_default_port};
use tenure_runtime::call::has_proxy_header;
use tenure_runtime::config::ConsulFiles;
use tenure_runtime::config::HttpConfig;
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryBudget, MemoryUse};
use tenure_runtime::limits::probe_targets::{ClusterPorts, NEVER_PROBED, PROBE_HEADER};
use tenure_runtime::limits::request_budget::RequestBudget;
use tenure_runtime::listener::{Port, configure_socket};
use tenure_runtime::tasks::checks::{ConsulCheck, Scheduler};
use tenure_runtime::{StartError, lock, strip_scheme};
use tenure_wire::tenure::v1::Health;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use self::cache::Cache;
use self::local_state::LocalState;
pub use self::members::{Credentials, MemberPool, percent_encode};
use tenure_api_consul::lan_client::{HELLO, HELLO_TIMEOUT, call_with_key, resolve_all};

/// How often the agent renews the node's session, which lasts 20 s.
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// How often an agent with an `encrypt` key asks all servers whether their cluster was restored.
const GREET_EVERY: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(250);
/// How long a request for the health of a service waits for a member, before the agent responds
/// from its own state.
const HEALTH_WAIT: Duration = Duration::from_millis(500);
/// How long an agent that is asked to end tries to remove its node.
const LEAVE_TIME: Duration = Duration::from_secs(5);
/// The file in `--data-dir` with the copy of the node. It contains the secrets of checks.
const COPY_FILE: &str = "tenure-node.json";
/// The file with the id and the addresses of the cluster.
const CLUSTER_FILE: &str = "tenure-cluster.json";
/// The read buffer of a connection, which must hold the headers of a request.
const CONNECTION_BYTES: usize = 32 << 10;
/// Limits on the pause between requests, and on the duration of a request.
const IDLE: Duration = Duration::from_secs(600);
const BODY_TIME: Duration = Duration::from_secs(30);
/// How long a client may leave a response unread, which keeps its memory.
const UNREAD_TIME: Duration = Duration::from_secs(20);

pub struct AgentConfig {
    /// The name of the node in the catalog.
    pub name: String,
    /// The `host:port` of some members.
    pub join: Vec<String>,
    pub credentials: Credentials,
    /// The node's address. By default, that of its route to the members.
    pub advertise: Option<IpAddr>,
    pub http: Vec<SocketAddr>,
    pub dns: Vec<String>,
    /// Whether other machines may use the agent, under any host name.
    pub is_open: bool,
    /// Without it, the agent forgets its services and its cluster when it ends.
    pub data_dir: Option<PathBuf>,
    pub files: Option<ConsulFiles>,
    pub lan: Option<AgentLan>,
    pub node_meta: BTreeMap<String, String>,
    /// How long the node stays in the catalog without its agent.
    pub deregister_after: Duration,
    /// In bytes.
    pub memory_buffer_limit: u64,
    /// Prints a line for the operator.
    pub log: fn(&str),
}

/// How a client of `consul agent` reaches its servers.
#[derive(Debug)]
pub struct AgentLan {
    /// The port for addresses that have none.
    pub port: u16,
    pub datacenter: String,
}

impl AgentConfig {
    /// A file in the data directory, or null.
    fn load(&self, file: &str) -> Value {
        let Some(Ok(bytes)) =
            self.data_dir.as_ref().map(|directory| std::fs::read(directory.join(file)))
        else {
            return Value::Null;
        };
        serde_json::from_slice(&bytes)
            .inspect_err(|error| (self.log)(&format!("warning: {file} is ignored: {error}")))
            .unwrap_or_default()
    }

    fn store(&self, file: &str, content: &Value) {
        if let Some(directory) = &self.data_dir
            && let Err(error) = write_private(directory, file, &content.to_string())
        {
            (self.log)(&format!(
                "warning: cannot write {}: {error}",
                directory.join(file).display()
            ));
        }
    }
}

/// Replaces a file with one that only its owner can read. Creates the directory if necessary.
pub fn write_private(directory: &Path, name: &str, content: &str) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let file = tempfile::NamedTempFile::new_in(directory)?;
    std::fs::write(&file, content)?;
    file.as_file().sync_all()?;
    file.persist(directory.join(name))?;
    std::fs::File::open(directory)?.sync_all()
}

/// An agent whose ports are open.
pub struct Agent {
    members: MemberPool,
    /// The agent's ports for Consul clients and for DNS.
    own_ports: [u16; 2],
    cluster_ports: Arc<ClusterPorts>,
    /// `Ok` once the node is registered. Until then, the reason why registration has not succeeded.
    attached: watch::Sender<Result<(), String>>,
    config: AgentConfig,
    /// Locked during each exchange that registers or removes the node.
    node: Mutex<NodeState>,
    /// Signals that a client may have changed the node's services or checks.
    changed: Notify,
    left: Notify,
    health: std::sync::Mutex<LocalState>,
    /// Locked while `health` is fetched, so that an older response cannot replace a newer one.
    refreshing: Mutex<()>,
    /// The agent has stored all changes from before this time.
    learned_at: Mutex<Instant>,
    cache: std::sync::Mutex<Cache>,
    /// Signals that `health` is out of date.
    health_changed: Notify,
}

#[derive(Default)]
struct NodeState {
    address: Option<IpAddr>,
    /// Its `ID`, `RestoredAt` and `Addresses`.
    cluster: Value,
    /// The node as a member has last described it: `Created`, `Version` and `Definitions`.
    copy: Value,
    /// The node's `Created`, and the definitions of the files that it has received.
    applied_files: (Value, Value),
    /// Why the last attempt to register services has failed, and when.
    problem: Option<(String, Instant)>,
    has_left: bool,
}

impl Agent {
    /// Opens the ports. Fails if one is not available, or a setting is malformed.
    pub async fn start(config: AgentConfig) -> Result<Arc<Self>, StartError> {
        let name = &config.name;
        let members = MemberPool::new(config.credentials.clone(), &config.join, name)
            .map_err(StartError::Setting)?;
        if let Some(lan) = &config.lan {
            members.set_header(
                LAN_HEADER,
                datacenter_digest(&lan.datacenter).try_into().expect("it has only digits"),
            );
        }

        let listeners = config
            .http
            .iter()
            .map(|address| listen(*address, "--consul"))
            .collect::<Result<Vec<_>, _>>()?;
        let mut dns = Vec::new();
        for address in &config.dns {
            dns.push(DnsListener::bind(address).await?);
        }

        let http: Vec<_> = listeners.iter().flat_map(TcpListener::local_addr).collect();
        let dns_addresses: Vec<_> = dns.iter().map(|dns| dns.address).collect();
        let list = |all: &[SocketAddr]| {
            all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
        };
        let and_dns = if dns.is_empty() {
            String::new()
        } else {
            format!(", and DNS is served on {}", list(&dns_addresses))
        };
        (config.log)(&format!(
            "node {name}: clients of Consul connect to {}{and_dns}",
            list(&http)
        ));

        let copy = config.load(COPY_FILE);
        let memory = MemoryBudget::new(config.memory_buffer_limit as usize);
        let agent = Arc::new(Self {
            members,
            own_ports: [&http, &dns_addresses].map(|all| all.first().map_or(0, SocketAddr::port)),
            cluster_ports: ClusterPorts::new(
                http.iter().chain(&dns_addresses).map(SocketAddr::port).collect(),
            ),
            attached: watch::Sender::new(Err("it has just started".to_owned())),
            node: Mutex::new(NodeState { address: config.advertise, copy, ..NodeState::default() }),
            config,
            refreshing: Mutex::default(),
            learned_at: Mutex::new(Instant::now()),
            cache: Default::default(),
            changed: Notify::new(),
            left: Notify::new(),
            health: Default::default(),
            health_changed: Notify::new(),
        });

        for listener in listeners {
            tokio::spawn(agent.clone().accept(listener, memory.clone()));
        }
        agent.serve_dns(dns, &memory);

        // The remembered addresses go first: those of the settings may belong to removed servers.
        // So take the latter out of the pool, and let `set_cluster` add both in that order.
        for address in &agent.config.join {
            agent.members.remove(address);
        }
        agent.set_cluster(&mut *agent.node.lock().await, agent.config.load(CLUSTER_FILE));
        Ok(agent)
    }

    /// Starts a task for each listener, which forwards its DNS questions to the members.
    fn serve_dns(self: &Arc<Self>, listeners: Vec<DnsListener>, memory: &Arc<MemoryBudget>) {
        // DNS leaves most file descriptors to the HTTP API and the health checks.
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile)
            .current
            .unwrap_or(u64::MAX);
        let limits = HttpConfig {
            connections_max: (descriptors / 4).min(8_192) as usize,
            ..HttpConfig::default()
        };
        let mut dns_port = Port::new(limits, None);
        dns_port.memory_budget = memory.clone();

        for listener in listeners {
            let agent = self.clone();
            tokio::spawn(listener.serve(
                dns_port.sibling(None),
                Arc::new(move |question, transport| {
                    let agent = agent.clone();
                    let number =
                        Transport::ALL.iter().position(|known| *known == transport).unwrap_or(0);
                    Box::pin(async move {
                        let path = format!("/v1/tenure/dns?transport={number}");
                        agent.members.call(Method::PUT, &path, question).await.ok()
                    })
                }),
            ));
        }
    }

    /// Keeps the node registered and its checks running, until a client asks the agent to leave.
    pub async fn run(self: &Arc<Self>, on_registered: fn()) {
        tokio::select! {
            () = self.keep_node_registered(on_registered) => {}
            () = self.run_probes(&self.config.name) => {}
            () = self.follow_health() => {}
            () = self.follow_restores() => {}
            // Give that client time to get its response.
            () = async { self.left.notified().await; sleep(RETRY).await } => {}
        }
    }

    async fn keep_node_registered(&self, on_registered: fn()) {
        let name = &self.config.name;
        let mut was_registered = None;
        loop {
            let result = self.synchronize(&mut *self.node.lock().await).await;
            let pause = if result.is_ok() { RENEW_EVERY } else { RETRY };

            if was_registered != Some(result.is_ok()) {
                was_registered = Some(result.is_ok());
                match &result {
                    Ok(()) => {
                        (self.config.log)(&format!("node {name} is registered"));
                        on_registered();
                    }
                    Err(reason) => (self.config.log)(&format!(
                        "warning: node {name} cannot be registered, still trying: {reason}"
                    )),
                }
            }

            self.attached.send_if_modified(|known| {
                known.is_err() && std::mem::replace(known, result) != *known
            });
            sleep(RETRY).await;
            let _ = timeout(pause - RETRY, self.changed.notified()).await;
        }
    }

    /// Renews or registers this agent's node in the catalog, and then its services and checks. Only
    /// a failure of the first part is returned. Others are logged, and retried by a later call.
    async fn synchronize(&self, node: &mut NodeState) -> Result<(), String> {
        if node.has_left {
            return Ok(());
        }

        // `Created` changes if the cluster has removed the node, and so lost its services.
        let current = self.attach(node).await?;
        let created = &current["Created"];

        // Each registration writes to the log, so do not repeat a failed one at every renewal.
        let may_try = node.problem.as_ref().is_none_or(|(_, at)| at.elapsed() >= 5 * RENEW_EVERY);

        // Register what the configuration files define, if they have changed or the node is new.
        let mut result = Ok(());
        let files = self
            .config
            .files
            .as_ref()
            .map(|files| (created.clone(), files.definitions.borrow().clone()));
        if let Some(files) = files
            && may_try
            && files != node.applied_files
        {
            let (_, definitions) = &files;
            match self.members.json(Method::PUT, "/v1/tenure/files", definitions).await {
                Ok(_) => node.applied_files = files,
                Err(reason) => result = Err(reason),
            }
        }

        // The agent keeps a copy of the node's services and checks. The copy follows the cluster,
        // unless the node was created again: then they are restored from it.
        let is_same_node = node.copy["Created"].is_null() || node.copy["Created"] == *created;
        if is_same_node {
            self.keep_copy(node, current);
        } else if may_try {
            match self.restore(&node.copy["Definitions"]).await {
                // The copy may have checks and maintenance for the files' services, which have
                // failed to register. So leave it marked as old, to be restored again.
                Ok(()) if result.is_err() => {}
                Ok(()) => node.copy["Created"] = created.clone(),
                Err(reason) => result = Err(reason),
            }
        }

        // Log each problem only once.
        if may_try {
            if let Err(reason) = &result
                && node.problem.as_ref().is_none_or(|(previous, _)| previous != reason)
            {
                (self.config.log)(&format!(
                    "warning: not all services and checks are registered, still trying: {reason}"
                ));
            }
            node.problem = result.err().map(|reason| (reason, Instant::now()));
        }
        Ok(())
    }

    /// Registers the definitions of the copy. Fails if another attempt may do better.
    async fn restore(&self, definitions: &Value) -> Result<(), String> {
        let request = (&Method::PUT, "/v1/tenure/restore");
        let (head, body) = self
            .members
            .send(request, Default::default(), definitions.to_string().into())
            .await?
            .into_parts();
        let reason = String::from_utf8_lossy(&body.collect().await.unwrap_or_default().to_bytes())
            .into_owned();
        match head.status.as_u16() {
            200 => (self.config.log)(&format!(
                "node {} had been removed; its services and checks are registered again",
                self.config.name
            )),
            400 | 403 | 404 | 413 => {
                (self.config.log)(&format!("warning: a client must register this again: {reason}"))
            }
            _ => return Err(reason),
        }
        Ok(())
    }

    fn keep_copy(&self, node: &mut NodeState, current: Value) {
        if current["Definitions"].is_null() {
            return;
        }
        self.health_changed.notify_one();
        let old = std::mem::replace(&mut node.copy, current);
        if old["Definitions"] != node.copy["Definitions"]
            || old["Version"][0] != node.copy["Created"]
        {
            self.config.store(COPY_FILE, &node.copy);
        }
    }

    /// Tries for a few seconds to remove the node and its services.
    pub async fn leave(&self) {
        let leave = async {
            let mut node = self.node.lock().await;
            self.synchronize(&mut node).await?;
            self.members.call(Method::PUT, "/v1/agent/leave", "").await
        };
        if let Err(reason) =
            timeout(LEAVE_TIME, leave).await.unwrap_or(Err("no response".to_owned()))
        {
            (self.config.log)(&format!(
                "warning: node {} has not left: {reason}",
                self.config.name
            ));
        }
    }

    /// From now on, uses only this cluster, at its addresses and at those of the settings.
    fn set_cluster(&self, node: &mut NodeState, cluster: Value) {
        if let Some(id) = cluster["ID"].as_u64() {
            self.members.set_header(CLUSTER_HEADER, id.into());
            self.members
                .set_header(RESTORE_HEADER, cluster["RestoredAt"].as_u64().unwrap_or(0).into());
        }

        let kept =
            || texts(&cluster["Addresses"]).chain(self.config.join.iter().map(String::as_str));
        for old in texts(&node.cluster["Addresses"]) {
            if kept().all(|address| strip_scheme(address) != strip_scheme(old)) {
                self.members.remove(old);
            }
        }
        for address in kept() {
            let _ = self.members.add(address);
        }
        node.cluster = cluster;
    }

    /// Registers or renews the node, and learns the cluster's ports and addresses.
    /// Returns a member's description of the node. It omits the services and checks if the agent's
    /// copy of them has the current `Version`.
    async fn attach(&self, state: &mut NodeState) -> Result<Value, String> {
        let config = &self.config;

        // Unless it is known, the node's address is the one from which it reaches a member.
        let members: Vec<&str> = config
            .join
            .iter()
            .map(String::as_str)
            .chain(texts(&state.cluster["Addresses"]))
            .collect();
        for member in members {
            if state.address.is_some() {
                break;
            }
            let resolved = tokio::net::lookup_host(strip_scheme(member)).await;
            let first = resolved.ok().and_then(|mut all| all.next());
            state.address = first.and_then(|member| source_for(member.ip()).ok());
        }
        let address = state.address.ok_or("this machine has no route to any member of --join")?;

        let [consul_port, dns_port] = self.own_ports;
        let node = json!({
            "Node": config.name,
            "Address": address,
            "Meta": config.node_meta,
            "LeaveAfterMs": config.deregister_after.as_millis() as u64,
            "ConsulPort": consul_port,
            "DnsPort": dns_port,
            "Version": state.copy["Version"],
        });
        let mut cluster = self.members.json(Method::PUT, "/v1/tenure/attach", &node).await?;
        self.cluster_ports.update(
            serde_json::from_value(cluster["Ports"].take()).map_err(|error| error.to_string())?,
        );

        // Skip the loopback addresses of remote members: here they would reach some other local
        // program.
        let is_reachable =
            |url: &String| address.is_loopback() || !tenure_replica::is_loopback(strip_scheme(url));

        // With an `encrypt` key (`lan_tls`), the agent uses only LAN ports, and no client URLs.
        let urls = texts(&cluster["Members"])
            .filter(|_| config.credentials.lan_tls.is_none())
            .map(str::to_owned);
        let on_lan = texts(&cluster["Servers"])
            .filter_map(|host| Some(with_default_port(host, config.lan.as_ref()?.port)));
        let addresses = Value::from_iter(urls.chain(on_lan).filter(is_reachable));

        // Remember the cluster across restarts.
        let known = json!({
            "ID": cluster["Cluster"],
            "RestoredAt": cluster["RestoredAt"],
            "Addresses": addresses,
        });
        if known != state.cluster {
            config.store(CLUSTER_FILE, &known);
            self.set_cluster(state, known);
        }
        Ok(cluster["Node"].take())
    }

    /// Moves to a later restore of the cluster, even while the old servers still respond. They may
    /// be unable to reach the new ones.
    async fn follow_restores(&self) {
        loop {
            sleep(GREET_EVERY).await;
            let cluster = self.node.lock().await.cluster.clone();
            let Some((restored_at, address)) = self.find_newest_restore(&cluster).await else {
                continue;
            };

            let mut node = self.node.lock().await;
            if restored_at > node.cluster["RestoredAt"].as_u64().unwrap_or(0) {
                (self.config.log)(&format!(
                    "the cluster was restored, so this agent moves to the server at {address}"
                ));
                let known =
                    json!({"ID": cluster["ID"], "RestoredAt": restored_at, "Addresses": [address]});
                self.config.store(CLUSTER_FILE, &known);
                self.set_cluster(&mut node, known);
                self.changed.notify_one();
            }
        }
    }

    /// Looks for servers that run `cluster` after a restore from a backup, so that the agent can
    /// follow them. Returns the first revision of the newest such restore, and one of its servers.
    ///
    /// Only former servers and those of `retry_join` are asked, and they must have the `encrypt`
    /// key.
    async fn find_newest_restore(&self, cluster: &Value) -> Option<(u64, SocketAddr)> {
        let tls = self.config.credentials.lan_tls.as_ref()?;
        let digest = &datacenter_digest(&self.config.lan.as_ref()?.datacenter);
        let names = texts(&cluster["Addresses"]).chain(self.config.join.iter().map(String::as_str));
        let addresses =
            resolve_all(names.map(|name| strip_scheme(name).to_owned()).collect()).await;

        let greet = |address| async move {
            let greeting = call_with_key(Some(tls), digest, address, HELLO, None, Value::Null);
            let reply = timeout(HELLO_TIMEOUT, greeting).await.ok()?.ok()?;
            let serves = reply["Cluster"] == cluster["ID"] && reply["Serving"] == true;
            serves.then_some((reply["RestoredAt"].as_u64()?, address))
        };
        let restores = futures_util::future::join_all(addresses.into_iter().map(greet)).await;
        restores.into_iter().flatten().max()
    }

    /// Keeps the members' description of this node up to date.
    async fn follow_health(&self) {
        loop {
            self.health_changed.notified().await;
            if self.refresh_local_state().await.is_err() {
                self.health_changed.notify_one();
            }
            sleep(RETRY).await;
        }
    }

    async fn refresh_local_state(&self) -> Result<(), String> {
        let _refreshing = self.refreshing.lock().await;
        let [services, checks, agent] =
            local_state::PATHS.map(|path| self.members.json(Method::GET, path, &Value::Null));
        let described = tokio::try_join!(services, checks, agent)?;
        lock(&self.health).update(described.into());
        Ok(())
    }

    /// Stores what a client has just changed. Concurrent changes share the work.
    async fn learn_change(&self) -> Result<(), String> {
        let changed_at = Instant::now();
        let mut learned_at = self.learned_at.lock().await;
        if *learned_at <= changed_at {
            let began = Instant::now();
            self.synchronize(&mut *self.node.lock().await).await?;
            self.refresh_local_state().await?;
            *learned_at = began;
        }
        Ok(())
    }

    /// Watches this node's checks and runs their probes. The probes keep running while no member
    /// responds.
    async fn run_probes(self: &Arc<Self>, node: &str) {
        // Until it has attached, the agent does not know which ports it must not probe.
        drop(self.attached.subscribe().wait_for(Result::is_ok).await);

        // Each result is kept for local responses, and reported to a member.
        let reporter = self.clone();
        let mut scheduler = Scheduler::of_agent(
            self.cluster_ports.clone(),
            Box::new(move |ConsulCheck { id, token, .. }, result| {
                let agent = reporter.clone();
                let path = format!("/v1/tenure/probed/{}", percent_encode(id));
                lock(&agent.health).record_probe(
                    id,
                    tenure_api_consul::status_text(result.status),
                    &result.output,
                );
                let report = json!({
                    "Token": token,
                    "Status": result.status as i32,
                    "Output": result.output,
                });

                // During an outage, the next probe must not wait for this report.
                Box::pin(async move {
                    let sending = agent.members.json(Method::PUT, &path, &report);
                    let _ = timeout(RENEW_EVERY, sending).await;
                })
            }),
        );

        let mut index = String::new();
        loop {
            match self.checks(node, &mut index).await {
                Some(checks) => {
                    scheduler.update(checks);
                    self.health_changed.notify_one();
                }
                None => sleep(RETRY).await,
            }
        }
    }

    /// Waits until the checks differ from those at `index`, returns them, and updates `index`.
    /// Returns `None` after any failure.
    async fn checks(&self, node: &str, index: &mut String) -> Option<Vec<ConsulCheck>> {
        let path = format!("/v1/tenure/probes?index={index}");
        let sending = self.members.send((&Method::GET, &path), Default::default(), Bytes::new());
        let (head, body) = sending.await.ok()?.into_parts();
        let checks: Vec<Value> =
            serde_json::from_slice(&body.collect().await.ok()?.to_bytes()).ok()?;
        head.headers.get("x-consul-index")?.to_str().ok()?.clone_into(index);

        let read = |check: &Value| {
            let text = |name: &str| check[name].as_str().map(Box::from);
            let result = CheckResult {
                status: Health::try_from(check["Status"].as_i64()? as i32).ok()?,
                output: text("Output")?,
            };
            Some(ConsulCheck {
                node: node.into(),
                id: text("ID")?,
                service: text("Service")?,
                token: check["Token"].as_u64()?,
                result,
                details: text("Details")?,
            })
        };
        checks.iter().map(read).collect()
    }

    /// Accepts HTTP connections, and serves each in its own task, within the memory budget.
    async fn accept(self: Arc<Self>, listener: TcpListener, memory: Arc<MemoryBudget>) {
        let is_loopback = listener.local_addr().is_ok_and(|own| own.ip().is_loopback());
        loop {
            let budget = memory.connection_budget();
            // Without memory, new connections wait in the kernel's queue.
            let Ok(permit) = budget.reserve(MemoryUse::Request, CONNECTION_BYTES) else {
                sleep(RETRY).await;
                continue;
            };
            let Ok((stream, caller)) = listener.accept().await else {
                sleep(RETRY).await;
                continue;
            };
            configure_socket(&stream, UNREAD_TIME);

            let agent = self.clone();
            let service = hyper::service::service_fn(move |request| {
                let agent = agent.clone();
                let budget = budget.clone();
                async move {
                    let response = agent.respond(request, caller.ip(), is_loopback, &budget).await;
                    Ok::<_, Infallible>(
                        response.unwrap_or_else(|(status, reason)| plain(status, reason)),
                    )
                }
            });

            let mut http = hyper::server::conn::http1::Builder::new();
            http.title_case_headers(true).max_buf_size(CONNECTION_BYTES);
            let connection = http
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE)
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move {
                let _ = connection.await;
                drop(permit);
            });
        }
    }

    /// Serves one request. It is forwarded to a member, but during an outage a read may be served
    /// from the cache or from the agent's local state.
    async fn respond(
        &self,
        request: Request<Incoming>,
        caller: IpAddr,
        is_loopback_listener: bool,
        budget: &Arc<ConnectionBudget>,
    ) -> Result<Response<Body>, (StatusCode, String)> {
        // Refuse requests from foreign web pages, and from health probes.
        let hosts = [if self.config.is_open { "*" } else { ".consul" }.to_owned()];
        OriginCheck::new(&hosts)
            .check(&request, is_loopback_listener)
            .map_err(|reason| (StatusCode::FORBIDDEN, reason))?;
        if request.headers().contains_key(PROBE_HEADER) {
            return Err((StatusCode::FORBIDDEN, NEVER_PROBED.to_owned()));
        }
        if let Some(redirect) = tenure_api_consul::redirect_to_tidy_path(request.uri()) {
            return Ok(redirect);
        }

        // `consul join` only adds a server to this agent's list.
        let method = request.method().clone();
        let uri = request.uri().clone();
        if method == Method::PUT
            && let Some(server) = uri.path().strip_prefix("/v1/agent/join/")
            && let Some(AgentLan { port, .. }) = &self.config.lan
        {
            // That server will receive the tokens of all callers.
            if !caller.to_canonical().is_loopback() {
                return Err((StatusCode::FORBIDDEN, tenure_api_consul::JOIN_LOCALLY.to_owned()));
            }
            let added = self.members.add(&with_default_port(server, *port));
            return added
                .map(|()| plain(StatusCode::OK, ""))
                .map_err(|reason| (StatusCode::BAD_REQUEST, reason));
        }

        let cache_key = cache::key_of(&request);
        let is_blocking_query =
            cache::parameters(&request).any(|(name, _)| name == "index" || name == "hash");
        let fallback = || match &cache_key {
            Some(key) => lock(&self.cache).get(key),
            None if method.is_safe() => self.local_response(&uri, budget),
            None => None,
        };

        // Use the fallback if the members are slow, unless the request is meant to wait.
        let patience =
            if uri.path().starts_with("/v1/agent/health/") { HEALTH_WAIT } else { RENEW_EVERY };
        let forwarded = tokio::select! {
            forwarded = self.forward(request, budget) => forwarded,
            Some(response) = async {
                sleep(patience).await;
                fallback()
            }, if !is_blocking_query => return Ok(response),
        };

        // Use it too if they have failed. Otherwise keep their response for the next outage.
        let status = forwarded.as_ref().map_or_else(|(status, _)| *status, Response::status);
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            if let Some(response) = fallback() {
                // A watcher would otherwise ask again without a pause.
                sleep(if is_blocking_query { RENEW_EVERY } else { Duration::ZERO }).await;
                return Ok(response);
            }
        } else if let (Some(key), Ok(response)) = (cache_key, &forwarded) {
            lock(&self.cache).insert(key, response);
        }
        Ok(forwarded?.map(full))
    }

    fn local_response(
        &self,
        uri: &http::Uri,
        budget: &Arc<ConnectionBudget>,
    ) -> Option<Response<Body>> {
        let (status, body) =
            lock(&self.health).respond(uri, &mut RequestBudget::new(budget, RETRY))?;
        match body {
            Value::String(text) => Some(plain(status, text)),
            _ => Response::builder()
                .status(status)
                .header(CONTENT_TYPE, "application/json")
                .body(full(body.to_string()))
                .ok(),
        }
    }

    /// Sends a request to a member, and reads the whole response. If the request changes this node,
    /// the agent also updates its own state.
    async fn forward(
        &self,
        request: Request<Incoming>,
        budget: &Arc<ConnectionBudget>,
    ) -> Result<Response<Bytes>, (StatusCode, String)> {
        let failed = |reason| (StatusCode::INTERNAL_SERVER_ERROR, reason);
        let (head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        if path.starts_with("/v1/tenure/") {
            return Err((
                StatusCode::NOT_FOUND,
                "Invalid URL path: it is for the agent itself".to_owned(),
            ));
        }

        let max = if head.uri.path() == "/v1/snapshot" { SNAPSHOT_MAX } else { BODY_MAX };
        let body =
            timeout(BODY_TIME, buffer(body.map_err(Into::into).boxed_unsync(), max, budget)).await;
        let body = body.map_err(|_| {
            (StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time".to_owned())
        })??;

        // An agent that has just started gets a moment to join.
        let mut attached = self.attached.subscribe();
        let _ = timeout(RENEW_EVERY, async { drop(attached.wait_for(Result::is_ok).await) }).await;
        attached
            .borrow()
            .clone()
            .map_err(|reason| failed(format!("this agent has not joined yet: {reason}")))?;

        // Of the client's headers, only the credentials are passed on, and the sign of a proxy.
        let names = [HeaderName::from_static("x-consul-token"), AUTHORIZATION];
        let mut headers: HeaderMap = names
            .into_iter()
            .filter_map(|name| Some((name.clone(), head.headers.get(name)?.clone())))
            .collect();
        if has_proxy_header(&head.headers) {
            headers.insert(http::header::FORWARDED, HeaderValue::from_static("for=unknown"));
        }

        // A leave holds the node's lock throughout, so that no renewal registers the node again.
        let action =
            head.uri.path().strip_prefix("/v1/agent/").filter(|_| head.method == Method::PUT);
        let mut leaving_node =
            if action == Some("leave") { Some(self.node.lock().await) } else { None };
        if let Some(node) = &mut leaving_node {
            self.synchronize(node).await.map_err(failed)?;
        }

        let (response, body) = self
            .members
            .send((&head.method, path), headers, body)
            .await
            .map_err(failed)?
            .into_parts();

        match action {
            Some(action) if response.status == StatusCode::OK => {
                self.finish_action(action, leaving_node).await.map_err(failed)?;
            }
            _ => drop(leaving_node),
        }

        let body = buffer(body.map_err(Into::into).boxed_unsync(), usize::MAX, budget).await;
        let outcome =
            if head.method.is_safe() { "" } else { "the request may have taken effect, but " };
        let body = body.map_err(|(_, reason)| {
            failed(format!("{outcome}the agent cannot pass on the response: {reason}"))
        })?;
        Ok(Response::from_parts(response, body))
    }

    /// Does the agent's own part of `PUT /v1/agent/ACTION`, after a member has accepted it.
    /// `leaving_node` is the locked node if the action is `leave`.
    async fn finish_action(
        &self,
        action: &str,
        leaving_node: Option<MutexGuard<'_, NodeState>>,
    ) -> Result<(), String> {
        if let Some(mut node) = leaving_node {
            node.has_left = true;
            self.left.notify_one();
        } else if action == "reload" {
            self.reload_files().await?;
        } else if action.contains("register") || action.contains("maintenance") {
            // The change is committed, so it succeeds even if the agent learns of it later.
            let learned = timeout(RENEW_EVERY, self.learn_change()).await;
            if learned != Ok(Ok(())) {
                self.changed.notify_one();
            }
        }
        Ok(())
    }

    /// Reads the configuration files again, and registers their services and checks at once.
    async fn reload_files(&self) -> Result<(), String> {
        if let Some(files) = &self.config.files {
            files.reload()?;
        }

        let mut node = self.node.lock().await;
        node.problem = None;
        node.applied_files = Default::default();
        self.synchronize(&mut node).await?;
        match &node.problem {
            Some((reason, _)) => Err(reason.clone()),
            None => Ok(()),
        }
    }
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Reads a body of at most `max` bytes. It stays charged to `budget` until it is dropped.
async fn buffer(
    body: Body,
    max: usize,
    budget: &Arc<ConnectionBudget>,
) -> Result<Bytes, (StatusCode, String)> {
    let mut permit = None;
    let read = read_whole(body, max, budget, &mut permit).await;
    let read = read.map_err(|status| (StatusCode::INTERNAL_SERVER_ERROR, status.message))?;
    let read = read.map_err(|_| {
        (StatusCode::PAYLOAD_TOO_LARGE, format!("Request body too large, max size: {max} bytes"))
    })?;
    Ok(match permit {
        Some(permit) => permit.attach(read),
        None => read,
    })
}
