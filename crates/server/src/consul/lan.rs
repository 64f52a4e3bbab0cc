//! How the servers of `consul agent` find each other, and how their agents reach them.
//!
//! Consul's `retry_join` names the gossip port of other machines. Tenure has no gossip, and serves
//! HTTP on that *LAN port*:
//!
//! - `hello` returns whether a server is a member of a cluster, or else which servers it knows.
//! - `join` makes the caller a member, or lets it rejoin if it has lost its data.
//! - Everything else is a request that an agent forwards.
//!
//! # Forming a cluster
//!
//! A server without data greets all servers that it knows, until one of them is a member. Then it
//! joins. It founds the cluster itself only if it may bootstrap, enough servers are waiting, and it
//! has the lowest id of all that may. Of two servers that greet a common third one, at least one
//! learns of the other, and must greet it before it decides. So only servers that have no
//! acquaintance in common can found two clusters, as in Consul.
//!
//! The founder is the only voter at first, and the others found another cluster if it vanishes. So
//! a new cluster serves no client until it has had as many voters as `bootstrap_expect` says.
//!
//! A server with a restored copy waits in the same way, for at least as many servers as its backup
//! had voters. The newest copy founds the cluster, and the others are set aside. A copy joins no
//! other cluster, because that would undo the restore.
//!
//! # Who is admitted
//!
//! With Consul's `encrypt` key, each connection needs mutual TLS: see `tenure_certs::lan`. Without
//! a key, unless the API is open to other machines anyway, a server admits only the
//! members, the addresses in its `retry_join`, and the servers that these have admitted while
//! waiting. To others, a member only responds to `hello`, so that they do not found a cluster
//! beside it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use prost::Message as _;
use serde_json::{Value, json};
use tenure_api_consul::lan_client::{
    HELLO, HELLO_TIMEOUT, KNOWN_MAX, LanError, call_with_key, read_body, resolve_all,
};
use tenure_api_consul::{ConsulApi, JOIN_LOCALLY, LAN_HEADER, NO_LEADER, NOT_ADMITTED};
use tenure_api_native::errors::from_auth_error;
use tenure_api_native::into_status;
use tenure_http::body::{Body, plain};
use tenure_http::pages::{CheckFuture, Health};
use tenure_http::server::{HttpApi, HttpServer};
use tenure_machine::{MemberId, Op, Txn};
use tenure_replica::Alarm;
use tenure_runtime::backup::RestoredCopy;
use tenure_runtime::call::{Encoding, RequestMetadata, Router};
use tenure_runtime::config::{AWAITED_FILE, ConsulLan, HttpConfig, PortProtocol};
use tenure_runtime::driver::disk_fs::{FsDisk, replace_file};
use tenure_runtime::driver::handle::View;
use tenure_runtime::listener::{ClientInfo, ListenerTls};
use tenure_runtime::metrics::Exposition;
use tenure_runtime::peers::trust::TrustSource;
use tenure_runtime::{Config, Consistency, Context, StartError, advertise, lock};
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep, timeout};

use crate::founding;
use crate::rejoin::{
    check_not_dialled, had_copy, has_had_peers, is_empty, set_copy_aside, store_peers,
};

const JOIN: &str = "/v1/tenure/join";
const ROUND_PAUSE: Duration = Duration::from_millis(300);
/// How often a member greets the servers that it knows.
pub(crate) const GREETING_INTERVAL: Duration = Duration::from_secs(2);
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// A server that has been silent for this long no longer keeps the others from founding a cluster.
const FORGET_AFTER: Duration = Duration::from_secs(30);
const OTHER_KEY: &str = "this server is for nodes with the same `datacenter` and `encrypt` key";
const CLOSED: &str = "this server's API is closed to other machines, and it has no `encrypt` key. \
    Give all nodes the same key, or name this node in that server's `retry_join`, or give it \
    TENURE_INSECURE=true";

/// Uses the name in the data directory. A container gets a new host name whenever it is created.
pub(crate) fn keep_name(config: &mut Config) -> Result<(), StartError> {
    if config.as_consul.is_none()
        || !config.cluster.is_empty()
        || config.join.is_some()
        || is_empty(config)?
    {
        return Ok(());
    }
    // The start reports a damaged file itself.
    let stored = tenure_replica::read_name(&mut FsDisk::open(&config.data_dir, config.fsync)?)
        .unwrap_or_default();
    if let Some((name, _)) =
        stored.filter(|(name, _)| *name != config.name.escape_default().to_string())
    {
        tracing::warn!(
            "this node keeps the name {name} from its data directory, instead of {}",
            config.name
        );
        config.name = name;
    }
    Ok(())
}

// ---- A server without a cluster ----

/// What a waiting server has learned about the others.
#[derive(Default)]
struct Acquaintances {
    /// When each other server was last heard from, by the address that it advertises.
    contacted: BTreeMap<SocketAddr, Instant>,
    is_founding: bool,
    /// Whether a member of a cluster has greeted this server.
    has_member: bool,
}

impl Acquaintances {
    fn add(&mut self, address: SocketAddr) {
        self.contacted.retain(|_, at| at.elapsed() < FORGET_AFTER);
        if self.contacted.len() < KNOWN_MAX || self.contacted.contains_key(&address) {
            self.contacted.insert(address, Instant::now());
        }
    }

    fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.contacted
            .iter()
            .filter(|(_, at)| at.elapsed() < FORGET_AFTER)
            .map(|(address, _)| *address)
            .collect()
    }
}

/// What decides which of the waiting servers founds the cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Candidate {
    id: u64,
    /// How many servers it waits for. Zero if it may not found a cluster.
    expect: usize,
    /// If it has a restored copy, the time of the backup.
    copy_ms: Option<u64>,
}

/// The result of greeting a server.
#[derive(Clone, Debug, PartialEq)]
enum Greeting {
    /// `is_restoring` if its cluster was restored, and does not serve yet.
    Member {
        is_restoring: bool,
    },
    Waiting {
        candidate: Candidate,
        known: BTreeSet<SocketAddr>,
    },
    /// It is about to become a member, or has accepted the connection and said nothing.
    Starting,
    /// No server of this cluster is there, for this reason.
    Absent(String),
}

/// Whether this server may found the cluster. `greeted` has the responses of the last round, and
/// `contacted` the servers that it has heard from until now.
fn may_found(
    own: Candidate,
    greeted: &BTreeMap<SocketAddr, Greeting>,
    contacted: &BTreeSet<SocketAddr>,
) -> bool {
    let mut waiting = BTreeMap::from([(own.id, own)]);
    let mut mentioned = contacted.clone();
    for greeting in greeted.values() {
        match greeting {
            Greeting::Member { .. } | Greeting::Starting => return false,
            Greeting::Waiting { candidate, known } => {
                waiting.insert(candidate.id, *candidate);
                mentioned.extend(known);
            }
            Greeting::Absent(_) => {}
        }
    }

    // Of the servers with a `bootstrap_expect`, the founder is the one that was restored from the
    // newest backup, or else has the lowest id.
    let founder = waiting
        .values()
        .filter(|server| server.expect > 0)
        .min_by_key(|server| (Reverse(server.copy_ms), server.id));
    let has_enough_servers = waiting.values().all(|server| waiting.len() >= server.expect);
    // A server that has not responded may be founding a cluster itself.
    let are_all_waiting = mentioned
        .iter()
        .all(|address| matches!(greeted.get(address), Some(Greeting::Waiting { .. })));
    founder == Some(&own) && has_enough_servers && are_all_waiting
}

/// Serves the LAN port and Consul's HTTP ports until there is a member.
struct Lobby {
    name: String,
    lan: Arc<ConsulLan>,
    own: Candidate,
    /// Why this server must not found an empty cluster.
    obstacle: Mutex<Option<String>>,
    known: Mutex<Acquaintances>,
}

/// Prepares the first start of a server: returns when it may found a cluster, or has put into
/// `config` what it needs to join one.
pub(crate) async fn find_cluster(
    config: &mut Config,
    lan: Arc<ConsulLan>,
) -> Result<(), StartError> {
    let had_peers = has_had_peers(config);

    // A cluster that was still forming at the last stop keeps waiting for its voters.
    let awaited = std::fs::read_to_string(config.data_dir.join(AWAITED_FILE))
        .ok()
        .and_then(|text| text.parse().ok());
    lan.awaited_voters.store(awaited.unwrap_or(0), Ordering::Relaxed);

    // Decide how many servers this one needs to found a cluster. With 0, it may only join one.
    let has_data = !is_empty(config)?;
    let copy = RestoredCopy::read(&config.data_dir).filter(|_| has_data);
    let mut expect = match copy {
        // Data that was restored from a backup waits for as many servers as the backup had voters.
        Some(copy) => lan.expect.max(copy.voters),
        None if has_data => return Ok(()),
        // A former member with the cluster's secret rejoins by itself.
        None if had_peers && TrustSource::of(config).is_ok_and(|trust| trust.is_secure()) => {
            return Ok(());
        }
        // This server's cluster exists elsewhere, so it must not found another.
        None if had_peers || had_copy(&config.data_dir) => 0,
        None => lan.expect,
    };

    // A server that needs no others may have lost its disk. If a cluster greets or dials it, it
    // joins that cluster instead of founding a second one.
    let is_alone = expect == 1 && lock(&lan.seeds).is_empty();
    let (is_greeted, dialled) = tokio::join!(
        async { expect == 1 && !has_data && is_greeted_by_member(config, &lan).await },
        async { if is_alone { check_not_dialled(config).await } else { Ok(()) } },
    );
    if is_alone || is_greeted {
        match dialled {
            Err(StartError::Dialled { caller }) => {
                lock(&lan.seeds).insert(SocketAddr::new(caller, lan.address.port()).to_string());
            }
            // A member has greeted it, so there is a cluster to join.
            Ok(()) if is_greeted => {}
            // No cluster knows this server, so it founds its own at once.
            Ok(()) => return set_awaited_voters(config, &lan, 1),
            Err(error) => return Err(error),
        }
        expect = 0;
    }

    // Wait for the other servers, and respond to their greetings meanwhile.
    let id = getrandom::u64().map_err(StartError::Random)?;
    let own = Candidate { id, expect, copy_ms: copy.map(|copy| copy.time_ms) };
    let initial_config = config.clone();
    let obstacle = Mutex::new(founding::first_obstacle(config).filter(|_| copy.is_none()));
    let lobby =
        Arc::new(Lobby { name: config.name.clone(), lan, own, obstacle, known: Mutex::default() });
    let waiting = async {
        tokio::select! {
            found = lobby.wait(config) => found,
            Some(never) = lobby.watch_backup(&initial_config), if copy.is_none() => match never {},
        }
    };
    serve_while(&lobby, &initial_config, waiting).await?
}

/// Listens for a moment, before a server founds a cluster alone. It may be the wiped founder of one
/// that has removed it. Then no member dials it, but they greet it.
async fn is_greeted_by_member(config: &Config, lan: &Arc<ConsulLan>) -> bool {
    let known = Mutex::new(Acquaintances { is_founding: true, ..Default::default() });
    let own = Candidate { id: 0, expect: 1, copy_ms: None };
    let lobby = Arc::new(Lobby {
        name: config.name.clone(),
        lan: lan.clone(),
        own,
        obstacle: Mutex::default(),
        known,
    });
    // A server on loopback is usually part of a test, which does not wait that long.
    !lan.address.ip().is_loopback()
        && serve_while(&lobby, config, sleep(GREETING_INTERVAL + ROUND_PAUSE)).await.is_ok()
        && lock(&lobby.known).has_member
}

/// Serves the lobby's ports until `task` ends.
async fn serve_while<T>(
    lobby: &Arc<Lobby>,
    config: &Config,
    task: impl Future<Output = T>,
) -> Result<T, StartError> {
    let settings = HttpConfig {
        allowed_hosts: advertise::own_names(config, ""),
        stop_grace: ROUND_PAUSE,
        ..config.http.clone()
    };
    let http = HttpServer::new(Router::new(), lobby.clone(), settings);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let stopped = stopped.map(drop).shared();

    // Only the LAN port and Consul's HTTP port are open before there is a cluster.
    let mut serving = Vec::new();
    for port in &config.ports {
        let (api, flag): (Arc<dyn HttpApi>, _) = match port.protocol {
            PortProtocol::ConsulLan => (lobby.clone(), LAN_FLAG),
            PortProtocol::Consul => {
                (Arc::new(ClientApi { lan: lobby.lan.clone(), consul: None }), "--consul")
            }
            _ => continue,
        };
        let listener = advertise::listen(advertise::resolve(&port.address)?, flag)?;
        let is_lan = port.protocol == PortProtocol::ConsulLan;
        let tls = lobby.lan.tls.as_ref().filter(|_| is_lan).map(ListenerTls::of_lan);
        serving.push(
            tenure_api_consul::dedicated_server(&http, api, tls)
                .serve(listener, stopped.clone().boxed()),
        );
    }

    // The end of the task stops the listeners. Wait for them, so that their ports are free again.
    let (output, _) = tokio::join!(task.inspect(|_| drop(stop)), join_all(serving));
    Ok(output)
}

/// Stores how many voters the cluster needs before this server serves clients.
fn set_awaited_voters(config: &Config, lan: &ConsulLan, voters: usize) -> Result<(), StartError> {
    lan.awaited_voters.store(if voters > 1 { voters } else { 0 }, Ordering::Relaxed);
    if voters <= 1 {
        let _ = std::fs::remove_file(config.data_dir.join(AWAITED_FILE));
        return Ok(());
    }
    let _lock = FsDisk::open(&config.data_dir, config.fsync)?;
    let stored = replace_file(config, AWAITED_FILE, voters.to_string().as_bytes());
    stored.map_err(|error| {
        StartError::Fault(format!("cannot write {AWAITED_FILE} in the data directory: {error}"))
    })
}

/// How errors name the LAN port.
pub(crate) const LAN_FLAG: &str = "ports.serf_lan";

impl Lobby {
    async fn watch_backup(&self, config: &Config) -> Option<Infallible> {
        loop {
            let obstacle = config.backup.as_ref()?.founding_obstacle(config).await;
            *lock(&self.obstacle) = obstacle;
            sleep(founding::CHECK_INTERVAL).await;
        }
    }

    /// Greets the other servers in rounds, until this one can join a cluster or may found one.
    async fn wait(&self, config: &mut Config) -> Result<(), StartError> {
        let mut mentioned = BTreeSet::new();
        let mut logged = String::new();
        loop {
            // Greet the seeds, the known servers, and those that the last round has mentioned.
            let mut targets = resolve_seeds(&self.lan).await;
            targets.extend(lock(&self.known).addresses().into_iter().chain(mentioned));
            trust(&self.lan, targets.iter().map(SocketAddr::ip));
            let greet = async |address| (address, self.greet(address).await);
            let greeted: BTreeMap<_, _> =
                join_all(targets.into_iter().map(greet)).await.into_iter().collect();

            // Join the first member that agrees, and count the servers that are waiting too.
            mentioned = BTreeSet::new();
            let mut waiting_ids = BTreeSet::from([self.own.id]);
            let mut problems = Vec::new();
            for (&address, greeting) in &greeted {
                match greeting {
                    // This server has data from a backup, and joining would undo that restore.
                    Greeting::Member { is_restoring: false } if self.own.copy_ms.is_some() => {
                        problems.push(format!(
                            "{address} already has a cluster. To join it, empty this server's \
                         `data_dir`. To continue the restore, stop all servers of that cluster, \
                         and empty theirs"
                        ))
                    }
                    Greeting::Member { .. } => match self.join(config, address).await? {
                        Ok(()) => return Ok(()),
                        Err(LanError { reason, needs_login: true }) if self.lan.login.is_none() => {
                            problems.push(format!(
                                "{address}: {reason}. To join, this server needs TENURE_USER and \
                             TENURE_PASSWORD_FILE of a user who may manage members"
                            ))
                        }
                        Err(error) => problems.push(format!("{address}: {}", error.reason)),
                    },
                    Greeting::Waiting { candidate, known } => {
                        waiting_ids.insert(candidate.id);
                        mentioned.extend(known);
                    }
                    Greeting::Starting => {}
                    Greeting::Absent(reason) => problems.push(format!("{address}: {reason}")),
                }
            }

            if self.decide_to_found(&greeted) {
                tracing::info!(
                    "this server founds the cluster, with {} others waiting",
                    waiting_ids.len() - 1
                );
                set_awaited_voters(config, &self.lan, self.own.expect)?;
                return check_not_dialled(config).await;
            }

            let state = self.describe_wait(waiting_ids.len(), problems);
            if state != logged {
                tracing::warn!("{state}");
                logged = state;
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Explains to the operator why this server has no cluster yet.
    fn describe_wait(&self, started_servers: usize, mut problems: Vec<String>) -> String {
        let state = match self.own.expect {
            0 => "this server may not bootstrap, and waits to join a cluster: see `retry_join` \
                    and `consul join`"
                .to_owned(),
            expect if self.own.copy_ms.is_some() => format!(
                "this server was restored, and {} of the {expect} servers that it waits for \
                     have started. For a smaller cluster, restore with --members, and set \
                     `bootstrap_expect` to match",
                started_servers
            ),
            expect => format!(
                "{} of the {expect} servers of `bootstrap_expect` have started",
                started_servers
            ),
        };

        if let Some(reason) = lock(&self.obstacle).clone() {
            problems.push(Alarm::NotFounded { reason }.to_string());
        }
        [state].into_iter().chain(problems).collect::<Vec<_>>().join("; ")
    }

    /// Greets one server, and returns what it says about its state.
    async fn greet(&self, address: SocketAddr) -> Greeting {
        let greeting = call(&self.lan, address, HELLO, None, json!({"Address": self.lan.address}));
        let reply = match timeout(2 * HELLO_TIMEOUT, greeting).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => return Greeting::Absent(error.reason),
            // A slow server may have a cluster, so it keeps this one from founding another.
            Err(_) => return Greeting::Starting,
        };

        if let Some(advertised) = self.other_address(&reply["Address"]) {
            lock(&self.known).add(advertised);
        }
        if self.own.copy_ms.is_some() {
            self.track_old_server(address, &reply);
        }

        let number = |field: &str| reply[field].as_u64().unwrap_or(0);
        match reply["State"].as_str() {
            Some("member") => Greeting::Member { is_restoring: reply["Restoring"] == true },
            Some("waiting") => {
                let known = reply["Known"].as_array().into_iter().flatten().take(KNOWN_MAX);
                let known = known.filter_map(|address| self.other_address(address)).collect();
                let candidate = Candidate {
                    id: number("ID"),
                    expect: number("Expect") as usize,
                    copy_ms: reply["Copy"].as_u64(),
                };
                Greeting::Waiting { candidate, known }
            }
            _ => Greeting::Starting,
        }
    }

    /// Remembers a server of a cluster that serves, even if it vanishes again. An operator who
    /// empties its directory has given up its writes.
    fn track_old_server(&self, address: SocketAddr, reply: &Value) {
        let mut old_servers = lock(&self.lan.old_servers);
        if reply["State"] == "waiting" {
            old_servers.remove(&address);
        } else if reply["Serving"] == true && old_servers.len() < KNOWN_MAX {
            old_servers.insert(address);
        }
    }

    /// Parses a LAN address, unless it is this server's own.
    fn other_address(&self, address: &Value) -> Option<SocketAddr> {
        address.as_str()?.parse().ok().filter(|address| *address != self.lan.address)
    }

    /// Decides under the lock, so that a server that greets this one is either considered here, or
    /// learns of the decision.
    fn decide_to_found(&self, greeted: &BTreeMap<SocketAddr, Greeting>) -> bool {
        let mut known = lock(&self.known);
        known.is_founding =
            lock(&self.obstacle).is_none() && may_found(self.own, greeted, &known.addresses());
        known.is_founding
    }

    /// Asks a member for a place in its cluster. The inner error is a reason to try again.
    async fn join(
        &self,
        config: &mut Config,
        member: SocketAddr,
    ) -> Result<Result<(), LanError>, StartError> {
        let request = json!({"Name": config.name, "Peer": advertise::peer_address(config)?});
        // Any admitted node can introduce itself as a member, so only the seeds get the password.
        let is_seed = resolve_seeds(&self.lan).await.contains(&member);
        let login = self.lan.login.as_deref().filter(|_| is_seed);

        let reply = match timeout(JOIN_TIMEOUT, call(&self.lan, member, JOIN, login, request)).await
        {
            Ok(Ok(reply)) => reply,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(_) => return Ok(Err("it does not respond".into())),
        };
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let Some(name) = text(&reply["Name"]) else {
            return Ok(Err("its response has no name".into()));
        };

        // This server was restored from a backup, but so was the founder, whose data it will get.
        if self.own.copy_ms.is_some() && !is_empty(config)? {
            set_copy_aside(config, &format!("the server at {member} was restored too"))?;
            RestoredCopy::forget(&config.data_dir)?;
        }

        set_awaited_voters(config, &self.lan, reply["Awaited"].as_u64().unwrap_or(0) as usize)?;
        config.name = name;
        config.join = text(&reply["Token"]);

        // A former member gets no token. With the secret and the list of its peers, it rejoins like
        // any other member that has lost its data.
        if config.join.is_none() {
            config.cluster_secret = text(&reply["Secret"]);
            let peers = reply["Peers"].as_object().into_iter().flatten();
            // Only names and addresses are stored, so the id does not matter.
            let peers = peers
                .map(|(name, peer)| (MemberId(0), name.clone(), Vec::from_iter(text(peer))))
                .collect();
            let _lock = FsDisk::open(&config.data_dir, config.fsync)?;
            store_peers(config, reply["Cluster"].as_u64().unwrap_or(0), &peers);
            if !has_had_peers(config) {
                return Ok(Err("the addresses of its members could not be stored".into()));
            }
        }

        tracing::info!("joining the cluster of {member} as {}", config.name);
        Ok(Ok(()))
    }
}

impl HttpApi for Lobby {
    /// Serves the LAN port of a server without a cluster, which only responds to greetings.
    fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        peer: ClientInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            if let Err(refusal) = check_key(&self.lan, &peer, request.headers()) {
                return *refusal;
            }
            if !admits(&self.lan, &peer) {
                return plain(NOT_ADMITTED, CLOSED);
            }
            if request.uri().path() != HELLO {
                return plain(StatusCode::INTERNAL_SERVER_ERROR, NO_LEADER);
            }

            let caller = read_json(request).await;
            if caller["For"].as_str().is_some_and(|name| name != self.name) {
                return plain(NOT_ADMITTED, "another server has this address now");
            }

            // Note the caller and read the state under one lock, so that a decision to found the
            // cluster either considers the caller or is reported to it.
            let caller_address = self.other_address(&caller["Address"]);
            let mut known = lock(&self.known);
            known.has_member |= caller["State"] == "member";
            if let Some(address) = caller_address {
                known.add(address);
            }

            let state = if known.is_founding { "starting" } else { "waiting" };
            respond(&json!({
                "State": state,
                "Address": self.lan.address,
                "ID": self.own.id,
                "Expect": self.own.expect,
                "Copy": self.own.copy_ms,
                "Known": known.addresses(),
            }))
        })
    }
}

/// The lobby has no pages.
impl Health for Lobby {
    fn run(&self, _: &'static str) -> CheckFuture<'_> {
        Box::pin(std::future::ready(Err(NO_LEADER.to_owned())))
    }

    fn health(&self, _: bool, _: &[String]) -> CheckFuture<'_> {
        self.run("")
    }

    fn metrics(&self, _: &mut Exposition) {}
}

/// Consul's HTTP API on a server whose cluster may not have formed yet.
pub(crate) struct ClientApi {
    pub(crate) lan: Arc<ConsulLan>,
    /// `None` until the member has started.
    pub(crate) consul: Option<Arc<ConsulApi>>,
}

impl HttpApi for ClientApi {
    /// Serves Consul's HTTP port. The real API takes over once the cluster has all its voters.
    fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        peer: ClientInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        // With an `encrypt` key, agents must use the LAN port, which checks that key.
        if self.lan.tls.is_some() && request.headers().contains_key(LAN_HEADER) {
            return Box::pin(std::future::ready(plain(NOT_ADMITTED, OTHER_KEY)));
        }

        if let Some(consul) = &self.consul
            && self.lan.awaited_voters.load(Ordering::Relaxed) == 0
        {
            return consul.clone().serve(request, peer);
        }

        // The cluster is still forming: report that it has no leader, and accept `consul join`.
        let path = request.uri().path();
        let response = match (path, path.strip_prefix("/v1/agent/join/")) {
            ("/v1/status/leader", _) => respond(&json!("")),
            ("/v1/status/peers", _) => respond(&json!([])),
            // No permissions can be checked yet, and a seed gets the password.
            (_, Some(_)) if !peer.address.ip().to_canonical().is_loopback() => {
                plain(StatusCode::FORBIDDEN, JOIN_LOCALLY)
            }
            (_, Some(address)) if request.method() == Method::PUT => {
                match self.lan.add_seed(address) {
                    Ok(()) => plain(StatusCode::OK, ""),
                    Err(reason) => plain(StatusCode::BAD_REQUEST, reason),
                }
            }
            _ => plain(StatusCode::INTERNAL_SERVER_ERROR, NO_LEADER),
        };
        Box::pin(std::future::ready(response))
    }
}

// ---- A member ----

/// The LAN port of a member.
pub(crate) struct LanApi {
    pub(crate) lan: Arc<ConsulLan>,
    pub(crate) config: Config,
    /// Servers to greet in the next round: see `consul/discovery.rs`.
    pub(crate) mentioned: Mutex<BTreeSet<SocketAddr>>,
    pub(crate) consul: Arc<ConsulApi>,
    pub(crate) services: HttpServer,
    pub(crate) context: Context,
}

impl HttpApi for LanApi {
    /// Serves the LAN port of a member: greetings, joins, and the requests that agents forward.
    fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        peer: ClientInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            if let Err(refusal) = check_key(&self.lan, &peer, request.headers()) {
                return *refusal;
            }

            // Even a caller that is not admitted gets a reply to its greeting, so that it founds no
            // second cluster. What it says about itself is ignored.
            if request.uri().path() == HELLO {
                let caller = read_json(request).await;
                let is_for_this_server =
                    caller["For"].as_str().is_none_or(|name| name == self.config.name);
                let caller = (admits(&self.lan, &peer) && is_for_this_server).then_some(caller);
                return respond(&self.hello(peer.address.ip().to_canonical(), caller).await);
            }
            if !admits(&self.lan, &peer) {
                return plain(NOT_ADMITTED, CLOSED);
            }

            // A joining server also learns how many voters a new cluster is waiting for.
            if request.uri().path() == JOIN {
                let login = tenure_api_consul::login_of(request.headers());
                let call = RequestMetadata::from_client(peer, Encoding::Grpc, login);
                let awaited = self.lan.awaited_voters.load(Ordering::Relaxed);
                return match self.join(call, read_json(request).await).await {
                    Ok(mut reply) => {
                        reply["Awaited"] = json!(awaited);
                        respond(&reply)
                    }
                    Err(error) if error.needs_login => {
                        plain(StatusCode::UNAUTHORIZED, error.reason)
                    }
                    Err(error) => plain(StatusCode::CONFLICT, error.reason),
                };
            }

            // Anything else is for Consul's API, which opens once the cluster has its voters.
            let is_forming = self.lan.awaited_voters.load(Ordering::Relaxed) > 0;
            if is_forming {
                return plain(StatusCode::INTERNAL_SERVER_ERROR, NO_LEADER);
            }
            self.consul.clone().serve(request, peer).await
        })
    }
}

impl LanApi {
    /// Returns a join token for a new server. For a known server that has lost its data, returns
    /// what it needs to ask for a rejoin. The caller needs the permissions of `tenure member add`.
    async fn join(&self, call: RequestMetadata, request: Value) -> Result<Value, LanError> {
        let [name, peer] =
            ["Name", "Peer"].map(|field| request[field].as_str().unwrap_or_default().to_owned());
        self.report_old_servers().await?;

        let listed = self.native(&call, v1::MemberListRequest {}).await?;
        let by_address = listed.members.iter().find(|member| member.peer == peer);
        let by_name = listed.members.iter().find(|member| member.name == name);
        match by_address.or(by_name) {
            None => {
                let request = v1::MemberAddRequest { name: name.clone(), peer, learner: false };
                let added = self.native(&call, request).await?;
                Ok(json!({"Name": name, "Token": added.join_token}))
            }
            // The server was added before, but has never started.
            Some(known) if !known.started && known.peer == peer => {
                let invited = self.native(&call, v1::MemberTokenRequest { id: known.id }).await?;
                Ok(json!({"Name": known.name, "Token": invited.join_token}))
            }
            // The record belongs to another server, which is running or has yet to start.
            Some(known) if !known.started || known.connected || known.id == listed.member_id => {
                Err(format!(
                    "the server at {} has the name {} or this address: each needs its own \
                     `node_name` and `ports.server`",
                    known.peer, known.name
                )
                .into())
            }
            // A former member has lost its data. No native call checks its permissions here.
            Some(known) => {
                let admitted = self.context.clone().admit(&call, "/tenure.v1.Members/Add").await;
                admitted.map_err(|refusal| into_status(Box::new(from_auth_error(refusal))))?;

                let secret = self.context.settings.peer_tls.get().and_then(|tls| tls.secrets());
                let secret = secret
                    .ok_or("the members have no cluster secret, so none can rejoin")?
                    .to_text();
                let others = listed.members.iter().filter(|member| member.id != known.id);
                let peers: BTreeMap<_, _> =
                    others.map(|member| (&member.name, &member.peer)).collect();
                tracing::warn!(
                    "the server at {peer} has no data, and may ask to rejoin as {}",
                    known.name
                );
                Ok(json!({
                    "Name": known.name,
                    "Secret": secret,
                    "Cluster": listed.cluster_id,
                    "Peers": peers,
                }))
            }
        }
    }

    /// Makes a restored copy wait for an operator, if it has seen the old cluster serve. This must
    /// precede the join that would complete it.
    async fn report_old_servers(&self) -> Result<(), String> {
        if lock(&self.lan.old_servers).is_empty() {
            return Ok(());
        }
        self.context
            .clone()
            .into_member()
            .write(Txn::of(Op::OldClusterServed))
            .await
            .map_err(|error| error.to_string())?;
        lock(&self.lan.old_servers).clear();
        Ok(())
    }

    /// Waits until a new or restored cluster has its voters, and then opens Consul's API by setting
    /// `awaited_voters` to zero.
    pub(crate) async fn await_voters(self: Arc<Self>) {
        let mut awaited = self.lan.awaited_voters.load(Ordering::Relaxed);
        if awaited == 0 {
            return;
        }

        let mut logged_voters = 0;
        let mut expected_before = 0;
        loop {
            let count = |view: &View<'_>| {
                (
                    view.member.status().voters.len(),
                    view.machine.voters_to_restore(),
                    view.machine.is_waiting_copy(),
                )
            };
            let counted = self.context.handle.query(Consistency::Stale, count).await;
            // If the query fails, count no voters, and leave the expectation as it was.
            let (voters, expected, is_restoring) = counted.unwrap_or((0, expected_before, true));

            // During a restore, `tenure member expect` may lower the number of voters to wait for.
            // At other times `expected_before` is zero, so no change is followed.
            if expected < expected_before {
                awaited = expected as usize;
            }
            expected_before = if is_restoring { expected } else { 0 };

            if voters >= awaited {
                // If the file survives a crash, the next start only counts again.
                let _ = std::fs::remove_file(self.config.data_dir.join(AWAITED_FILE));
                self.lan.awaited_voters.store(0, Ordering::Relaxed);
                return;
            }

            if voters != logged_voters {
                logged_voters = voters;
                tracing::info!(
                    "the new cluster has {voters} of {awaited} voters, and serves no client until \
                     it has all"
                );
            }
            sleep(ROUND_PAUSE / 3).await;
        }
    }

    async fn native<Q: tenure_wire::Method>(
        &self,
        call: &RequestMetadata,
        request: Q,
    ) -> Result<Q::Reply, LanError> {
        let response =
            self.services.unary(Q::PATH, call.clone(), request.encode_to_vec().into()).await;
        Ok(Q::Reply::decode(response?.into_bytes()).map_err(|error| error.to_string())?)
    }
}

// ---- Requests between servers ----

fn admits(lan: &ConsulLan, caller: &ClientInfo) -> bool {
    let caller = caller.address.ip().to_canonical();
    lan.admits_all || caller.is_loopback() || lock(&lan.trusted).contains(&caller)
}

/// Admits more addresses. The newest ones replace all others if there are too many.
pub(crate) fn trust(lan: &ConsulLan, addresses: impl Iterator<Item = IpAddr>) {
    let mut trusted = lock(&lan.trusted);
    if trusted.len() > 4 * KNOWN_MAX {
        trusted.clear();
    }
    trusted.extend(addresses);
}

fn check_key(
    lan: &ConsulLan,
    caller: &ClientInfo,
    headers: &HeaderMap,
) -> Result<(), Box<Response<Body>>> {
    // Only a caller with a certificate has a subject.
    let has_key = lan.tls.is_none() || caller.subject.is_some();
    let is_same_datacenter =
        headers.get(LAN_HEADER).is_some_and(|digest| *digest == lan.datacenter_digest);
    if has_key && is_same_datacenter {
        return Ok(());
    }
    Err(plain(NOT_ADMITTED, OTHER_KEY).into())
}

async fn read_json(request: Request<Body>) -> Value {
    let body = timeout(HELLO_TIMEOUT, read_body(request.into_body())).await.ok().flatten();
    body.and_then(|body| serde_json::from_slice(&body).ok()).unwrap_or_default()
}

fn respond(value: &Value) -> Response<Body> {
    let mut response = plain(StatusCode::OK, value.to_string());
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    response
}

/// All addresses of the seeds. In Kubernetes and Docker, one name may stand for all servers.
pub(crate) async fn resolve_seeds(lan: &ConsulLan) -> BTreeSet<SocketAddr> {
    let seeds = lock(&lan.seeds).clone();
    resolve_all(seeds).await
}

pub(crate) async fn call(
    lan: &ConsulLan,
    address: SocketAddr,
    path: &str,
    login: Option<&str>,
    body: Value,
) -> Result<Value, LanError> {
    call_with_key(lan.tls.as_ref(), &lan.datacenter_digest, address, path, login, body).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(id: u64) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, id as u8], 8301))
    }

    fn waiting(id: u64, expect: usize, known: &[u64]) -> (SocketAddr, Greeting) {
        (
            address(id),
            Greeting::Waiting {
                candidate: Candidate { id, expect, copy_ms: None },
                known: known.iter().copied().map(address).collect(),
            },
        )
    }

    #[test]
    fn only_the_newest_copy_founds_a_restored_cluster() {
        let all = [(1, None), (2, Some(5)), (3, Some(6)), (4, Some(6))];
        let all = all.map(|(id, copy_ms)| Candidate { id, expect: 3, copy_ms });
        let greeted = all
            .map(|candidate| {
                (address(candidate.id), Greeting::Waiting { candidate, known: BTreeSet::new() })
            })
            .into();
        assert_eq!(
            all.map(|own| may_found(own, &greeted, &BTreeSet::new())),
            [false, false, true, false]
        );
    }

    #[test]
    fn only_the_first_of_enough_waiting_servers_founds_a_cluster() {
        let absent = |id| (address(id), Greeting::Absent(String::new()));
        for (own, expect, greeted, contacted, expected) in [
            (1, 3, vec![waiting(2, 3, &[]), waiting(3, 3, &[2])], vec![2, 3], true),
            (2, 3, vec![waiting(1, 3, &[]), waiting(3, 3, &[])], vec![], false),
            // Servers that may not bootstrap count, but never found the cluster.
            (2, 3, vec![waiting(1, 0, &[]), waiting(3, 0, &[])], vec![], true),
            (1, 0, vec![waiting(2, 0, &[])], vec![], false),
            // A server may be its own seed, and have several addresses.
            (
                1,
                3,
                vec![waiting(1, 3, &[]), waiting(2, 3, &[]), (address(9), waiting(2, 3, &[]).1)],
                vec![],
                false,
            ),
            (1, 1, vec![waiting(2, 3, &[])], vec![], false),
            (1, 1, vec![absent(2)], vec![], true),
            // Each of these may be founding a cluster at this moment.
            (1, 1, vec![absent(2)], vec![2], false),
            (1, 1, vec![], vec![2], false),
            (1, 2, vec![waiting(2, 2, &[3])], vec![], false),
            (1, 1, vec![(address(2), Greeting::Starting)], vec![], false),
            (1, 1, vec![(address(2), Greeting::Member { is_restoring: true })], vec![], false),
        ] {
            let greeted = greeted.into_iter().collect();
            let contacted = contacted.into_iter().map(address).collect();
            assert_eq!(
                may_found(Candidate { id: own, expect, copy_ms: None }, &greeted, &contacted),
                expected,
                "{own} with {greeted:?} and {contacted:?}"
            );
        }
    }
}
