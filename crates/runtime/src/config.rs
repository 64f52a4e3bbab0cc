//! The settings of a member. `startup.rs` checks them and derives what each part needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_machine::{Limit, MemberId};

use crate::clock;

/// The cluster token that is used if the operator has not chosen one.
pub const DEFAULT_CLUSTER_TOKEN: &str = "tenure-cluster";
/// A message may exceed the request limit by this much, as in etcd.
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;
/// The name of the certificate revocation list in the data directory.
pub const REVOKED_FILE: &str = "revoked.crl";
/// While this file is in the data directory, clients must use TLS.
pub const TLS_ONLY_FILE: &str = "tls-only";

/// The file in the data directory with the addresses of the other members, for a rejoin. Only a
/// member that authenticates its peers has it.
pub const PEERS_FILE: &str = "peers";
/// The file that holds [`ConsulLan::awaited_voters`], unless that is zero.
pub const AWAITED_FILE: &str = "awaited-voters";
/// The `encrypt` key of a node of `consul agent`.
pub const KEYRING_FILE: &str = "encrypt-key";
/// The servers that a server of `consul agent` knows.
pub const LAN_SERVERS_FILE: &str = "lan-servers";
/// Why a server of `consul agent` must not serve the cluster that it has founded.
pub const SECOND_CLUSTER_FILE: &str = "second-cluster";
/// The file that holds a [`RestoredCopy`](crate::backup::RestoredCopy).
pub const RESTORED_FILE: &str = "restored";
/// The file in which `tenure migrate` notes how many members the source had, if it had several.
pub const SOURCE_MEMBERS_FILE: &str = "source-members";
/// The prefix of the subdirectories that hold a member's files from before a rejoin.
pub const SET_ASIDE_PREFIX: &str = "set-aside-";

/// Where the continuous backup of this cluster is, or will be.
pub trait BackupLocation: std::fmt::Debug + Send + Sync {
    /// Why no cluster may be founded: the location has a backup, or cannot be read. Returns within
    /// seconds. `member` is for the advice.
    fn founding_obstacle(
        &self,
        member: &Config,
    ) -> futures_util::future::BoxFuture<'_, Option<String>>;
}

/// Sees each write of a client before the log does, and can hold or drop it.
pub trait WriteHook: std::fmt::Debug + Send + Sync {
    fn allows(
        &self,
        peer: SocketAddr,
        txn: &tenure_machine::Txn,
    ) -> futures_util::future::BoxFuture<'static, bool>;
}

/// All settings of `tenure serve`.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    /// The display name of the cluster. May be empty.
    pub label: String,
    pub data_dir: PathBuf,
    /// All ports except those for peers. The first is the main client port, which the member
    /// advertises. A rule about ports must hold for each of them.
    pub ports: Vec<PortConfig>,
    /// The range of session timeouts that ZooKeeper clients can negotiate.
    pub zookeeper_min_session_timeout: Duration,
    pub zookeeper_max_session_timeout: Duration,
    /// The maximum number of ZooKeeper connections from one address. With `None`, only the port's
    /// connection limit applies.
    pub zookeeper_max_client_connections: Option<NonZeroU32>,
    pub consul_datacenter: String,
    /// The longest time for which a Consul blocking query may wait.
    pub consul_max_wait: Duration,
    /// The id and the metadata of this member's node, from Consul's configuration file.
    pub consul_node_id: Option<String>,
    pub consul_node_meta: BTreeMap<String, String>,
    /// The address advertised to clients; the listen address if `None`.
    pub advertise: Option<String>,
    /// The listen address for peers. The port is opened once the cluster has other members.
    pub peer_listen: String,
    /// The address advertised to peers; the one in `cluster` or the listen address if `None`.
    pub peer_advertise: Option<String>,
    /// The output of `tenure member secret`, which enables peer TLS. All members need the same
    /// secret.
    pub cluster_secret: Option<String>,
    /// The operator's certificates for connections between members, instead of a secret.
    pub peer_tls: Option<TlsFiles>,
    /// TLS for the client port. The derived fields (`plain_text`, `tls_only` and the data
    /// directory's revocation list) are filled in at startup.
    pub client_tls: Option<TlsSettings>,
    /// The join token printed by `tenure member add`. Set if this is a new member of a running
    /// cluster.
    pub join: Option<String>,
    /// `name=host:port` of every member, with or without a scheme. Empty for a single member.
    pub cluster: Vec<String>,
    /// Whether a majority of `cluster` may found the cluster, instead of all members.
    pub bootstrap_with_majority: bool,
    /// Only a member without data looks there.
    pub backup: Option<Arc<dyn BackupLocation>>,
    pub record_store: Option<Arc<dyn crate::record_store::StoreBackend>>,
    /// How many of the records that the store has the members keep too. The leader's value counts.
    pub record_store_window: u64,
    /// Distinguishes clusters that were started with the same flags.
    pub cluster_token: String,
    /// Additional host names by which browsers may reach this member: `name`, `.domain` or `*`.
    pub allowed_hosts: Vec<String>,
    /// Allow plain text with peers on other machines. For clients, see [`PortConfig::plain_text`].
    pub insecure: bool,
    pub memory_soft_limit: u64,
    pub memory_hard_limit: u64,
    pub max_request_bytes: u64,
    pub max_txn_ops: u64,
    /// The maximum number of keys that one transaction may scan, and the maximum size of its
    /// response.
    pub max_txn_keys: u64,
    pub max_txn_response_bytes: u64,
    /// The maximum number of open watches and long polls across all clients, including etcd
    /// clients.
    pub max_watch_streams: u64,
    /// The kind of login tokens: `simple`, or `jwt` with options as in etcd.
    pub auth_token: String,
    /// The idle timeout of login tokens: a token expires if it is not used for this long.
    pub auth_token_ttl: Duration,
    /// The bcrypt cost of new passwords: each step doubles the time to check one.
    pub bcrypt_cost: u32,
    /// The file of the audit log; `-` is standard error.
    pub audit_log: Option<PathBuf>,
    /// Whether the audit log records reads as well as changes.
    pub audit_reads: bool,
    /// Refuse changes while the audit log cannot be written.
    pub audit_required: bool,
    pub tick: Duration,
    pub election_timeout: Duration,
    pub heartbeat: Duration,
    /// A snapshot is taken after this many bytes were written to the log.
    pub snapshot_log_bytes: u64,
    /// Writes are refused while the disk has less free space than this.
    pub disk_reserve: u64,
    /// An operator-supplied certificate is an alarm when it expires within this time.
    pub cert_expiry_warning: Duration,
    /// Sync writes to disk. Without it, acknowledged writes are lost when the machine crashes.
    pub fsync: bool,
    /// The member is a test server, which also runs the future ticks of schedules on request.
    pub is_test_server: bool,
    /// Only the temporary server of `tenure check` has one. No flag or file can set it.
    pub write_hook: Option<Arc<dyn WriteHook>>,
    /// The key history is kept for at least `history` and `history_revisions`, unless it exceeds
    /// its configured share of the memory.
    pub history: Duration,
    pub history_revisions: u64,
    pub history_share_percent: u64,
    pub watch_progress_interval: Duration,
    /// Probe registered instances while this member leads.
    pub active_checks: bool,
    /// The networks, such as `10.0.0.0/8`, in which any caller may register health checks for the
    /// leader to probe.
    pub check_networks: Vec<String>,
    /// The wall clock, in milliseconds since 1970. Tests replace it with a skewed clock.
    pub clock: fn() -> u64,
    pub http: HttpConfig,
    /// The settings of `tenure etcd`; `None` for `tenure serve`.
    pub as_etcd: Option<AsEtcd>,
    pub as_zookeeper: Option<AsZooKeeper>,
    pub as_consul: Option<AsConsul>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: "n0".to_owned(),
            label: String::new(),
            data_dir: PathBuf::from("tenure-data"),
            ports: vec![PortConfig::new(PortProtocol::Client, "127.0.0.1:2379")],
            zookeeper_min_session_timeout: Duration::from_secs(4),
            zookeeper_max_session_timeout: Duration::from_secs(40),
            zookeeper_max_client_connections: None,
            consul_datacenter: "dc1".to_owned(),
            consul_max_wait: Duration::from_secs(600),
            consul_node_id: None,
            consul_node_meta: BTreeMap::new(),
            advertise: None,
            peer_listen: "127.0.0.1:2380".to_owned(),
            peer_advertise: None,
            cluster_secret: None,
            peer_tls: None,
            client_tls: None,
            join: None,
            cluster: Vec::new(),
            bootstrap_with_majority: false,
            backup: None,
            record_store: None,
            record_store_window: crate::record_store::WINDOW_DEFAULT,
            cluster_token: DEFAULT_CLUSTER_TOKEN.to_owned(),
            allowed_hosts: Vec::new(),
            insecure: false,
            memory_soft_limit: 3 << 30,
            memory_hard_limit: 4 << 30,
            max_request_bytes: 1536 << 10,
            max_txn_ops: 128,
            max_txn_keys: Limit::TxnKeys.default_value(),
            max_txn_response_bytes: Limit::TxnReplyBytes.default_value(),
            max_watch_streams: 20_000,
            auth_token: "simple".to_owned(),
            auth_token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            audit_log: None,
            audit_reads: false,
            audit_required: false,
            tick: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            heartbeat: Duration::from_millis(100),
            snapshot_log_bytes: 256 << 20,
            disk_reserve: 64 << 20,
            cert_expiry_warning: Duration::from_secs(14 * 24 * 3600),
            fsync: true,
            is_test_server: false,
            write_hook: None,
            history: Duration::from_secs(3600),
            history_revisions: 10_000,
            history_share_percent: 25,
            watch_progress_interval: Duration::from_secs(600),
            active_checks: true,
            check_networks: Vec::new(),
            clock: clock::unix_ms,
            http: HttpConfig::default(),
            as_etcd: None,
            as_zookeeper: None,
            as_consul: None,
        }
    }
}

impl Config {
    /// The settings of a single member on a free port of this machine.
    pub fn local(data_dir: impl Into<PathBuf>) -> Self {
        let ports = vec![PortConfig::new(PortProtocol::Client, "127.0.0.1:0")];
        Self { data_dir: data_dir.into(), ports, ..Self::default() }
    }

    /// All listen addresses for peers.
    pub fn peer_addresses(&self) -> impl Iterator<Item = &str> {
        let more = self.as_etcd.iter().flat_map(|etcd| &etcd.peer_listen_more);
        std::iter::once(&self.peer_listen).chain(more).map(String::as_str)
    }
}

/// One address on which a member listens for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortConfig {
    /// `host:port`; port 0 lets the system choose.
    pub address: String,
    pub protocol: PortProtocol,
    pub plain_text: PlainText,
    /// Whether TLS alone admits other machines while access control is off, as in etcd and
    /// ZooKeeper.
    pub allows_anonymous: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortProtocol {
    /// Tenure's and etcd's APIs, the dashboard, health and metrics.
    Client,
    /// Only health and metrics.
    Metrics,
    ZooKeeper,
    Consul,
    /// The port at which other nodes of `consul agent` join.
    ConsulLan,
    Dns,
}

/// When a port accepts connections without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlainText {
    Never,
    /// If it is bound to a loopback address.
    OnLoopback,
    Always,
}

impl PortConfig {
    /// A port with the safe defaults. DNS has no TLS.
    pub fn new(protocol: PortProtocol, address: impl Into<String>) -> Self {
        let plain_text =
            if protocol == PortProtocol::Dns { PlainText::Always } else { PlainText::OnLoopback };
        Self { address: address.into(), protocol, plain_text, allows_anonymous: false }
    }

    /// Allows plain text from every machine, if `insecure` is set.
    #[must_use]
    pub fn insecure_if(self, insecure: bool) -> Self {
        if insecure { Self { plain_text: PlainText::Always, ..self } } else { self }
    }

    /// Whether clients may use plain text. `address` is this port's address, resolved.
    pub fn accepts_plain_text(&self, address: SocketAddr) -> bool {
        match self.plain_text {
            PlainText::Never => false,
            PlainText::OnLoopback => address.ip().is_loopback(),
            PlainText::Always => true,
        }
    }
}

/// Limits of the HTTP server. Each is a flag or a constant; none is part of the replicated state.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// The largest request of the etcd API. etcd's own limit is 1.5 MiB plus 512 KiB.
    pub message_bytes_max: usize,
    /// The largest request of the native API, where one message may carry many requests.
    pub native_message_bytes_max: usize,
    /// The total memory budget for all callers' buffers, separate from the state's memory.
    pub buffer_bytes_max: usize,
    /// Host names by which browsers may reach this member, in addition to names that an attacker
    /// cannot control; see `origin_check.rs`.
    pub allowed_hosts: Vec<String>,
    /// The maximum number of open connections across all ports. A further connection evicts an idle
    /// one, or waits.
    pub connections_max: usize,
    /// The maximum number of concurrent calls on one connection.
    pub streams_max: u32,
    /// HTTP/2 windows: how much a client may send before the services have read it.
    pub stream_window: u32,
    pub connection_window: u32,
    /// The maximum size of one request's headers.
    pub header_bytes_max: u32,
    /// A response stream accepts messages while fewer than this many bytes are unread.
    pub outgoing_bytes_max: usize,
    /// If a caller reads no byte of its response for this long, its stream or connection is closed.
    pub unread_timeout: Duration,
    /// The time allowed from a request's headers to its last byte. For a stream, the time from the
    /// first to the last byte of each message.
    pub request_timeout: Duration,
    /// The time allowed from the start of a connection to the headers of its first request (with
    /// HTTP/1.1, of every request).
    pub header_timeout: Duration,
    /// A connection that is silent for this long gets a ping. If it is still silent after
    /// `keepalive_timeout`, it is closed.
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    /// How long calls may continue after shutdown begins.
    pub stop_grace: Duration,
    /// How long an HTTP/2 PING acknowledgement may be delayed, so that it is sent together with a
    /// response. Zero disables the delay.
    pub ping_hold: Duration,
    /// Handles the requests below `/tour/`. The binary supplies the hook, because the tour crate
    /// depends on this crate.
    pub tour: Option<TourHook>,
}

/// Serves an HTTP request for the interactive tutorial, given the method, the path below `/tour/`,
/// and whether the caller may start a demo.
pub type TourHook = fn(&http::Method, &str, bool) -> http::Response<TourBody>;
pub type TourBody =
    http_body_util::combinators::UnsyncBoxBody<bytes::Bytes, std::convert::Infallible>;

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            message_bytes_max: 2 << 20,
            native_message_bytes_max: 4 << 20,
            buffer_bytes_max: 512 << 20,
            allowed_hosts: Vec::new(),
            connections_max: 65_536,
            streams_max: 16_384,
            stream_window: 1 << 20,
            connection_window: 16 << 20,
            header_bytes_max: 32 << 10,
            outgoing_bytes_max: 1 << 20,
            // The server writes to an open dashboard every five seconds. If the browser has
            // disappeared, its connection must be closed within thirty seconds.
            unread_timeout: Duration::from_secs(20),
            request_timeout: Duration::from_secs(30),
            header_timeout: Duration::from_secs(10),
            keepalive_interval: Duration::from_secs(30),
            keepalive_timeout: Duration::from_secs(20),
            stop_grace: Duration::from_secs(5),
            // Go's client sends a PING with each request. Acknowledging it in a separate system
            // call costs a fifth as much as a put.
            ping_hold: Duration::from_millis(2),
            tour: None,
        }
    }
}

/// The TLS settings of the client port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificate and key files. With `None`, the cluster's built-in authority issues them.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// The certificate authorities that are trusted to sign client certificates.
    pub trusted_ca: Option<PathBuf>,
    /// A list of revoked certificates.
    pub crl: Option<PathBuf>,
    /// The data directory's own revocation list. The file may not exist.
    pub own_crl: PathBuf,
    /// Callers need a certificate.
    pub client_cert_auth: bool,
    /// `trusted_ca` only identifies callers that have a certificate, and keeps no others out.
    pub is_certificate_optional: bool,
    /// The lowest and the highest TLS version. `None` allows all safe versions.
    pub min_version: Option<TlsVersion>,
    pub max_version: Option<TlsVersion>,
    /// Cipher suites of TLS 1.2, by their names. Empty allows all that are safe.
    pub cipher_suites: Vec<String>,
    /// Accept plain text on the same port, too.
    pub plain_text: bool,
    /// The listeners that share these settings, but never accept plain text.
    pub tls_only_listeners: Vec<SocketAddr>,
    /// The path of a marker file. While it exists, plain text is refused, regardless of
    /// `plain_text`.
    pub tls_only: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    Tls12,
    Tls13,
}

impl FromStr for TlsVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "TLS1.2" => Ok(Self::Tls12),
            "TLS1.3" => Ok(Self::Tls13),
            _ => Err("use TLS1.2 or TLS1.3; older versions are not safe".to_owned()),
        }
    }
}

impl TlsSettings {
    /// True if callers must present a client certificate.
    pub(crate) fn needs_certificate(&self) -> bool {
        // As in etcd, configuring a trusted CA makes client certificates mandatory.
        self.client_cert_auth || (self.trusted_ca.is_some() && !self.is_certificate_optional)
    }
}

/// The paths of the PEM files for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
    /// A list of certificates that were revoked.
    pub revoked: Option<PathBuf>,
}

/// Settings that only etcd's flags have.
#[derive(Clone, Debug, Default)]
pub struct AsEtcd {
    /// More addresses for peers, besides [`Config::peer_listen`].
    pub peer_listen_more: Vec<String>,
    /// More URLs for clients, besides [`Config::advertise`].
    pub advertise_more: Vec<String>,
    /// Peers use plain text, so a single member generates no cluster secret.
    pub plain_peers: bool,
    /// This member was added through etcd's member API, and has no join token.
    pub is_added: bool,
    /// Refuses membership changes until the existing members have been connected for a while.
    pub strict_reconfig: bool,
    /// The automatic compaction policy; `None` if only clients compact history.
    pub compaction: Option<Compaction>,
}

/// Settings that only Consul's configuration has.
#[derive(Clone, Debug)]
pub struct AsConsul {
    /// The address of this member's node in the catalog.
    pub advertise: Option<IpAddr>,
    pub files: ConsulFiles,
    /// Set if there is a port of the protocol [`PortProtocol::ConsulLan`].
    pub lan: Option<Arc<ConsulLan>>,
    /// Whether each start is a new cluster, which agents should therefore not remember.
    pub is_dev: bool,
    pub leaves_on_terminate: bool,
}

impl Config {
    pub fn consul_lan(&self) -> Option<&Arc<ConsulLan>> {
        self.as_consul.as_ref()?.lan.as_ref()
    }

    /// Whether this is a server of `consul agent` that is not listed in a fixed cluster.
    pub fn returns_after_removal(&self) -> bool {
        self.consul_lan().is_some() && self.cluster.is_empty()
    }
}

/// What a server of `consul agent` says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LanServer {
    /// The addresses of its LAN port and its peer port.
    pub address: SocketAddr,
    pub peer: String,
    /// Its `bootstrap_expect`, or 0. `None` if it would not return after a removal.
    pub expect: Option<usize>,
}

impl LanServer {
    /// Whether its LAN port is on the machine with this peer address.
    pub fn is_at(&self, peer: &str) -> bool {
        peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip() == self.address.ip())
    }
}

/// How a server of `consul agent` finds the others, and whom it admits.
#[derive(Debug)]
pub struct ConsulLan {
    /// Where other nodes reach the LAN port.
    pub address: SocketAddr,
    /// What each request must have in its header: a digest of the datacenter, which is no secret.
    pub datacenter_digest: String,
    /// Set if there is an `encrypt` key. Each connection must then use it.
    pub tls: Option<tenure_certs::lan::LanTls>,
    /// Whether that is enough. If not, only the addresses in `trusted` may join.
    pub admits_all: bool,
    pub trusted: Mutex<BTreeSet<IpAddr>>,
    /// How many servers must be waiting before this one may found a cluster. 0: it never does.
    pub expect: usize,
    /// How many voters a new cluster needs before it serves clients. 0 once it has had them.
    pub awaited_voters: std::sync::atomic::AtomicUsize,
    /// The servers that this one has seen serve while it waited with a restored copy.
    pub old_servers: Mutex<BTreeSet<SocketAddr>>,
    /// The known servers of this cluster, including this one, by name.
    pub servers: tokio::sync::watch::Sender<std::collections::BTreeMap<String, LanServer>>,
    /// The `host:port` of other servers, from `retry_join` and `consul join`.
    pub seeds: Mutex<BTreeSet<String>>,
    /// The token with which this server asks to join, if access control is on.
    pub login: Option<String>,
}

impl ConsulLan {
    /// Adds an address in the form of `retry_join`. The error is a message for the operator.
    pub fn add_seed(&self, address: &str) -> Result<(), String> {
        let mut seeds = crate::lock(&self.seeds);
        if seeds.len() >= 64 || !(1..=260).contains(&address.len()) {
            return Err("a node can join at most 64 addresses, each with 1 to 260 bytes".to_owned());
        }
        seeds.insert(crate::advertise::with_default_port(address, self.address.port()));
        Ok(())
    }
}

/// The services and checks in Consul's configuration files. Clones share them.
#[derive(Clone, Debug)]
pub struct ConsulFiles {
    /// An object with the lists `Services` and `Checks`, in the form of the agent API.
    pub definitions: tokio::sync::watch::Sender<serde_json::Value>,
    /// The flags of `consul agent`, and the function that reads the definitions with them.
    pub flags: Vec<String>,
    pub read: fn(&[String]) -> Result<serde_json::Value, String>,
}

impl ConsulFiles {
    /// Reads the files again. After an error, the earlier definitions stay in force.
    pub fn reload(&self) -> Result<(), String> {
        let read = (self.read)(&self.flags)
            .map_err(|reason| format!("the configuration was not reloaded: {reason}"))?;
        self.definitions.send_replace(read);
        Ok(())
    }
}

/// Settings that only ZooKeeper's configuration file has. As in ZooKeeper, peers without
/// certificates or a secret may use plain text.
#[derive(Clone, Debug)]
pub struct AsZooKeeper {
    /// The four-letter words that clients may send. `None` allows all that are served.
    pub allowed_words: Option<Vec<String>>,
    pub logins: ZooKeeperLogins,
}

/// How ZooKeeper clients prove the identities that ACLs name.
#[derive(Clone, Debug, Default)]
pub struct ZooKeeperLogins {
    /// The passwords for SASL, by user. `None` if SASL is off.
    pub passwords: Option<BTreeMap<String, String>>,
    /// The identities to which no ACL applies.
    pub super_users: Vec<tenure_machine::Identity>,
    /// A client needs an identity of one of these schemes. If there are none, it needs none.
    pub required_schemes: Vec<String>,
}

/// The retention policy that `--auto-compaction-mode` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// Keeps changes that are younger than this.
    Periodic(Duration),
    /// Keeps this many revisions.
    Revisions(u64),
}

/// True if the main client port, which is bound to `address`, refuses plain text.
pub(crate) fn is_tls_only(config: &Config, address: SocketAddr) -> bool {
    let has_tls_only_file = config.data_dir.join(TLS_ONLY_FILE).exists();
    config.client_tls.is_some()
        && (has_tls_only_file || !config.ports[0].accepts_plain_text(address))
}

/// The TLS settings of client ports, with the derived fields filled in. `listeners` has the address
/// of each port, and whether it accepts plain text.
pub fn client_tls(config: &Config, listeners: &[(SocketAddr, bool)]) -> Option<TlsSettings> {
    let mut settings = config.client_tls.clone()?;
    settings.plain_text = listeners.iter().any(|(_, plain_text)| *plain_text);
    settings.tls_only_listeners = listeners
        .iter()
        .filter(|(_, plain_text)| !plain_text)
        .map(|(address, _)| *address)
        .collect();
    settings.tls_only = config.data_dir.join(TLS_ONLY_FILE);
    settings.own_crl = config.data_dir.join(REVOKED_FILE);
    Some(settings)
}

/// Returns the address without its URL scheme.
pub fn strip_scheme(address: &str) -> &str {
    address.strip_prefix("http://").or_else(|| address.strip_prefix("https://")).unwrap_or(address)
}

/// Derives a member id from name and token, so that all members of a statically configured cluster
/// compute the same id (FNV-1a; never zero).
pub fn member_id(name: &str, token: &str) -> MemberId {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in token.bytes().chain([0]).chain(name.bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    MemberId((hash >> 1).max(1))
}

impl HttpConfig {
    /// The request size limit for the RPC method at this path.
    pub fn message_bytes_max_of(&self, path: &str) -> usize {
        if path.starts_with("/tenure.") {
            self.native_message_bytes_max
        } else {
            self.message_bytes_max
        }
    }
}
