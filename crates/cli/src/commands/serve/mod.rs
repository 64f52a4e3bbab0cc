//! `tenure serve`: collects the settings of the server, and runs it in the foreground.
//!
//! Flags override environment variables, which override the settings file, which overrides the
//! defaults. The file is TOML. Its keys are the long flags, and an unknown key is an error.
//!
//! With `--dev`, the data is in a temporary directory, and the server never belongs to a cluster.

mod log_filter;
mod temp_data;

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, FromArgMatches as _};
use rustix::process::Signal;
use tenure_client::units::bytes;
use tenure_platform::PLATFORM;
use tenure_replica::OpenError;
use tenure_server::{
    Config, DirectoryError, DriverExit, HttpConfig, PortConfig, PortProtocol, Server, StartError,
    TlsFiles, TlsSettings, TlsVersion,
};
use tokio::sync::Notify;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub(crate) use self::log_filter::LogFilter;

use crate::arguments::paths::refuse_unexpanded;
use crate::arguments::zero::ZeroIsAValue;
use crate::commands::backup_owner::Location;
use crate::commands::serve::temp_data::TempData;
use crate::common::{duration, long_duration, quoted, seconds_below};
use crate::connection;
use crate::data_dir;
use crate::error::{CommandResult, Failure, exit};
use crate::output::single_line;
use crate::supervise::signals::{mark_handled, on_signals};

/// The flags that `-h` shows, so that it fits on a screen.
pub(crate) const BASIC_FLAGS: [&str; 7] =
    ["help", "dev", "config", "name", "data_dir", "listen", "cluster"];

#[derive(Debug, clap::Args)]
pub(crate) struct ServeCommand {
    /// Start an empty server for tests, print its address, and delete its data when it stops
    ///
    /// The data is in a temporary directory. When the server is ready, it prints HOST:PORT on
    /// standard output; `--listen 127.0.0.1:0` chooses a free port. TENURE_CONFIG, TENURE_DATA_DIR,
    /// TENURE_CLUSTER, TENURE_JOIN, TENURE_BACKUP and TENURE_RECORD_STORE are ignored.
    #[arg(long)]
    dev: bool,
    /// Stop when standard input is closed, so that the server ends with the program that started it
    #[arg(long)]
    stop_on_eof: bool,
    #[command(flatten)]
    settings: ServeArgs,
}

/// The settings that `--dev` rejects or ignores, because they could point a dev server at a real
/// server's data.
const NOT_WITH_DEV: [&str; 6] = ["config", "data_dir", "cluster", "join", "backup", "record_store"];

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// Settings file (TOML); its keys are the long flags. Flags and variables win over it
    #[arg(long, env = "TENURE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name of this member
    #[arg(long, env = "TENURE_NAME", default_value = "n0")]
    name: String,
    /// Label of this cluster, such as `production`; the dashboard shows it in every confirmation
    #[arg(
        long,
        env = "TENURE_LABEL",
        default_value = "",
        hide_default_value = true,
        value_name = "TEXT"
    )]
    label: String,
    /// Directory for the log and the snapshots; created if it does not exist [default:
    /// tenure/server in $XDG_DATA_HOME, or else in ~/.local/share]
    #[arg(long, env = "TENURE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address for clients: gRPC, JSON and the dashboard on one port
    #[arg(long, env = "TENURE_LISTEN", default_value = "127.0.0.1:2379", value_name = "HOST:PORT")]
    listen: String,
    /// Address for ZooKeeper clients, such as 127.0.0.1:2181
    #[arg(long, env = "TENURE_ZOOKEEPER", value_name = "HOST:PORT")]
    zookeeper: Option<String>,
    /// Minimum session timeout for ZooKeeper clients
    #[arg(
        long,
        env = "TENURE_ZOOKEEPER_MIN_SESSION_TIMEOUT",
        default_value = "4s",
        value_parser = seconds_below(1_000),
        value_name = "DURATION"
    )]
    zookeeper_min_session_timeout: Duration,
    /// Maximum session timeout for ZooKeeper clients
    #[arg(
        long,
        env = "TENURE_ZOOKEEPER_MAX_SESSION_TIMEOUT",
        default_value = "40s",
        value_parser = seconds_below(4_000),
        value_name = "DURATION"
    )]
    zookeeper_max_session_timeout: Duration,
    /// Maximum ZooKeeper connections from one address [default: the port's overall limit]
    #[arg(long, env = "TENURE_ZOOKEEPER_MAX_CLIENT_CONNECTIONS", value_name = "N")]
    zookeeper_max_client_connections: Option<NonZeroU32>,
    /// Address for Consul clients, such as 127.0.0.1:8500
    #[arg(long, env = "TENURE_CONSUL", value_name = "HOST:PORT")]
    consul: Option<String>,
    /// Address for DNS queries about services and nodes, such as 127.0.0.1:8600
    ///
    /// It needs no login: anyone who reaches it can look up the services of the default namespace.
    #[arg(long, env = "TENURE_DNS", value_name = "HOST:PORT")]
    dns: Option<String>,
    /// Datacenter name for Consul clients and DNS; use the same on all members
    #[arg(long, env = "TENURE_CONSUL_DATACENTER", default_value = "dc1", value_name = "NAME")]
    consul_datacenter: String,
    /// Maximum wait time of a Consul blocking query
    #[arg(
        long,
        env = "TENURE_CONSUL_MAX_WAIT",
        default_value = "10m",
        value_parser = duration,
        value_name = "DURATION"
    )]
    consul_max_wait: Duration,
    /// Address that clients should use [default: the listen address]
    #[arg(long, env = "TENURE_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Address for the other members. A single member listens there once another one is added
    #[arg(
        long,
        env = "TENURE_PEER_LISTEN",
        default_value = "127.0.0.1:2380",
        value_name = "HOST:PORT"
    )]
    peer_listen: String,
    /// Address that the other members should use [default: the one in --cluster, or else
    /// --peer-listen]
    #[arg(long, env = "TENURE_PEER_ADVERTISE", value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// Every member of a new cluster as name=host:port, comma separated, the same on each [default:
    /// this one alone]
    ///
    /// The first start needs all of them. Later, use `tenure member` to add and remove members.
    /// Keep the flag: a member that has lost its data finds the others with it, and rejoins.
    #[arg(long, env = "TENURE_CLUSTER", value_delimiter = ',', value_name = "NAME=HOST:PORT,...")]
    cluster: Vec<String>,
    /// Begin a new or restored cluster as soon as a majority of --cluster is up, instead of all
    ///
    /// Use it for the first start only. If it stays, a majority that has lost its data would begin
    /// a second, empty cluster. For the same reason, give it only to restored members in a restore.
    #[arg(long, env = "TENURE_BOOTSTRAP_WITH_MAJORITY")]
    bootstrap_with_majority: bool,
    /// Location of the continuous backup: found no empty cluster while it has a backup
    ///
    /// It is a directory, s3://BUCKET/PREFIX, or http://HOST:PORT of `tenure backup run --listen`.
    /// If all disks are lost, the members then wait for a restore. A location that cannot be read
    /// delays only a cluster's first start. This flag makes no backup.
    #[arg(long, env = "TENURE_BACKUP", value_name = "LOCATION", value_parser = Location::parse)]
    backup: Option<Location>,
    /// Move old idempotency records to this PostgreSQL or Citus database
    ///
    /// It is postgres://USER:PASSWORD@HOST:PORT/DATABASE. For TLS, add
    /// ?sslmode=verify-full&sslrootcert=FILE. Other users can see a command line, so put a password
    /// into the variable, or into PGPASSWORD. Give all members the same database. Once records have
    /// moved, new keys need it.
    #[arg(long, env = "TENURE_RECORD_STORE", hide_env_values = true, value_name = "URL")]
    record_store: Option<String>,
    /// Keep this many of the newest records in the record store at the members too
    ///
    /// Their retries need no database, and the database may lose them in a failover.
    #[arg(
        long,
        env = "TENURE_RECORD_STORE_WINDOW",
        value_name = "RECORDS",
        default_value_t = Config::default().record_store_window,
        value_parser = clap::value_parser!(u64).range(1_024..)
    )]
    record_store_window: u64,
    /// Join a running cluster, with the token that `tenure member add` or `replace` printed
    #[arg(
        long,
        env = "TENURE_JOIN",
        hide_env_values = true,
        value_name = "TOKEN",
        conflicts_with = "cluster"
    )]
    join: Option<String>,
    /// File with the secret that the members share to recognise each other
    ///
    /// `tenure member secret` makes one. TENURE_CLUSTER_SECRET can hold the secret itself. The
    /// member stores it in its data directory, but needs the flag to rejoin if that is lost. A
    /// member that joins with a token gets it from the others.
    #[arg(long, env = "TENURE_CLUSTER_SECRET_FILE", value_name = "FILE")]
    cluster_secret_file: Option<PathBuf>,
    /// Certificate of the client port (PEM); clients must then use TLS. A changed file is reloaded
    /// automatically
    #[arg(
        long,
        env = "TENURE_CERT_FILE",
        value_name = "FILE",
        requires = "key_file",
        conflicts_with = "auto_tls"
    )]
    cert_file: Option<PathBuf>,
    /// Private key for --cert-file (PEM), not encrypted
    #[arg(long, env = "TENURE_KEY_FILE", value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Let the cluster's own authority make the certificate of the client port
    ///
    /// No files are needed. `tenure certs ca` prints the authority for clients, and `tenure certs
    /// client NAME` makes certificates for them.
    #[arg(long, env = "TENURE_AUTO_TLS")]
    auto_tls: bool,
    /// Accept only clients with a certificate, except for /livez, /readyz and /health
    #[arg(long, env = "TENURE_CLIENT_CERT_AUTH")]
    client_cert_auth: bool,
    /// CA that signs client certificates (PEM); every client then needs one [default: the cluster's
    /// own authority]
    #[arg(long, env = "TENURE_TRUSTED_CA_FILE", value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// Warn this long before a certificate in one of the given files expires
    ///
    /// For short-lived certificates, set less than the time that is left when they are renewed.
    #[arg(
        long,
        env = "TENURE_CERT_EXPIRY_WARNING",
        default_value = "14d",
        value_parser = long_duration,
        value_name = "DURATION"
    )]
    cert_expiry_warning: Duration,
    /// List of revoked client certificates (CRL)
    #[arg(long, env = "TENURE_CLIENT_CRL_FILE", value_name = "FILE")]
    client_crl_file: Option<PathBuf>,
    /// Lowest version of TLS for clients: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, env = "TENURE_TLS_MIN_VERSION", value_name = "VERSION")]
    tls_min_version: Option<TlsVersion>,
    /// Highest version of TLS for clients [default: TLS1.3]
    #[arg(long, env = "TENURE_TLS_MAX_VERSION", value_name = "VERSION")]
    tls_max_version: Option<TlsVersion>,
    /// Allowed cipher suites of TLS 1.2, such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 [default:
    /// all that are safe]
    #[arg(long, env = "TENURE_CIPHER_SUITES", value_delimiter = ',', value_name = "SUITE,...")]
    cipher_suites: Vec<String>,
    /// Certificate of this member for connections with other members (PEM). With --peer-key and
    /// --peer-ca it replaces the cluster secret
    #[arg(
        long,
        alias = "peer-cert-file",
        env = "TENURE_PEER_CERT",
        value_name = "FILE",
        requires_all = ["peer_key", "peer_ca"]
    )]
    peer_cert: Option<PathBuf>,
    /// Private key for --peer-cert (PEM)
    #[arg(
        long,
        alias = "peer-key-file",
        env = "TENURE_PEER_KEY",
        value_name = "FILE",
        requires_all = ["peer_cert", "peer_ca"]
    )]
    peer_key: Option<PathBuf>,
    /// CA that signs member certificates (PEM); other peers are rejected
    #[arg(
        long,
        alias = "peer-trusted-ca-file",
        env = "TENURE_PEER_CA",
        value_name = "FILE",
        requires_all = ["peer_cert", "peer_key"]
    )]
    peer_ca: Option<PathBuf>,
    /// List of revoked member certificates (CRL)
    #[arg(long, env = "TENURE_PEER_CRL_FILE", value_name = "FILE", requires = "peer_ca")]
    peer_crl_file: Option<PathBuf>,
    /// Name that distinguishes clusters with otherwise equal flags
    #[arg(
        long,
        env = "TENURE_CLUSTER_TOKEN",
        default_value = "tenure-cluster",
        value_name = "TEXT"
    )]
    cluster_token: String,
    /// More host names under which this member accepts JSON, such as that of a proxy
    ///
    /// The name comes from the header `Host`. Always allowed are addresses, `localhost` and names
    /// below it, host.docker.internal, the name of this machine, and the names in other flags. A
    /// port that is not on loopback also allows names without a dot, and names below .local,
    /// .internal and .svc. `.example.com` allows all names below it, `*` all names.
    #[arg(long, env = "TENURE_ALLOWED_HOSTS", value_delimiter = ',', value_name = "HOST,...")]
    allowed_hosts: Vec<String>,
    /// Allow plain text to other machines: with clients, and with members that have no secret
    ///
    /// This does not turn off the authentication of callers.
    #[arg(long, env = "TENURE_INSECURE")]
    insecure: bool,
    /// Size of the state above which finished work is deleted. History gets a quarter of it
    ///
    /// Finished work is: records of finished jobs, events of free locks, and the responses that
    /// are kept for request ids. History is cut where it takes more than its quarter, whatever the
    /// rest needs. Default: 3GiB, or three quarters of --memory-hard-limit if that is less.
    #[arg(long, env = "TENURE_MEMORY_SOFT_LIMIT", value_parser = bytes, value_name = "SIZE")]
    memory_soft_limit: Option<u64>,
    /// Size of the state above which it may not grow. Deleting, releasing and renewing still work
    #[arg(
        long,
        env = "TENURE_MEMORY_HARD_LIMIT",
        default_value = "4GiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    memory_hard_limit: u64,
    /// Most memory for open requests, responses and the backlogs of watchers, in addition to the
    /// state
    #[arg(
        long,
        env = "TENURE_MEMORY_BUFFER_LIMIT",
        default_value = "512MiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    memory_buffer_limit: u64,
    /// Maximum request size
    #[arg(
        long,
        env = "TENURE_MAX_REQUEST_BYTES",
        default_value = "1536KiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    max_request_bytes: u64,
    /// Maximum operations in one list of a transaction
    #[arg(long, env = "TENURE_MAX_TXN_OPS", default_value_t = 128, value_name = "N")]
    max_txn_ops: u64,
    /// Maximum keys that one transaction reads, across all its ranges and compares
    #[arg(long, env = "TENURE_MAX_TXN_KEYS", default_value_t = 100_000, value_name = "N")]
    max_txn_keys: u64,
    /// Largest response to a transaction; a single range has no such limit
    #[arg(
        id = "max_txn_answer_bytes",
        long = "max-txn-answer-bytes",
        env = "TENURE_MAX_TXN_ANSWER_BYTES",
        default_value = "32MiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    max_txn_response_bytes: u64,
    /// Maximum concurrent watches and long polls, including those of etcd clients
    #[arg(long, env = "TENURE_MAX_WATCH_STREAMS", default_value_t = 20_000, value_name = "N")]
    max_watch_streams: u64,
    /// Kind of login tokens: `simple`, or `jwt` with its keys, as in etcd
    ///
    /// Example: `jwt,pub-key=FILE,priv-key=FILE,sign-method=RS256,ttl=10m`. With the public key
    /// alone, the member accepts tokens that another service signs. Use the same value on all
    /// members.
    #[arg(long, env = "TENURE_AUTH_TOKEN", default_value = "simple", value_name = "KIND")]
    auth_token: String,
    /// A login token expires after this much time without use
    #[arg(
        long,
        env = "TENURE_AUTH_TOKEN_TTL",
        default_value = "5m",
        value_parser = seconds_below(100_000),
        value_name = "DURATION"
    )]
    auth_token_ttl: Duration,
    /// bcrypt cost for new passwords, 4 to 31; each step doubles the work
    #[arg(long, env = "TENURE_BCRYPT_COST", default_value_t = 10, value_name = "N")]
    bcrypt_cost: u32,
    /// Write a line of JSON for each change, login and refusal. `-` is standard error
    ///
    /// A line has names, but never values or passwords. If the file is renamed, the member creates
    /// a new one.
    #[arg(long, env = "TENURE_AUDIT_LOG", value_name = "FILE")]
    audit_log: Option<PathBuf>,
    /// Write reads to the audit log too
    #[arg(long, env = "TENURE_AUDIT_READS")]
    audit_reads: bool,
    /// Refuse changes while the audit log cannot be written
    #[arg(long, env = "TENURE_AUDIT_REQUIRED")]
    audit_required: bool,
    /// Keep history at least this long
    #[arg(
        long,
        env = "TENURE_HISTORY",
        default_value = "1h",
        value_parser = long_duration,
        value_name = "DURATION",
        add = ZeroIsAValue
    )]
    history: Duration,
    /// Keep at least this many revisions of history
    #[arg(
        long,
        env = "TENURE_HISTORY_REVISIONS",
        default_value_t = 10_000,
        value_name = "N",
        add = ZeroIsAValue
    )]
    history_revisions: u64,
    /// A member starts an election after this long without a message from a leader
    #[arg(
        long,
        env = "TENURE_ELECTION_TIMEOUT",
        default_value = "1s",
        value_parser = seconds_below(51),
        value_name = "DURATION"
    )]
    election_timeout: Duration,
    /// How often a leader sends a heartbeat to the other members
    #[arg(
        long,
        env = "TENURE_HEARTBEAT",
        default_value = "100ms",
        value_parser = seconds_below(26),
        value_name = "DURATION"
    )]
    heartbeat: Duration,
    /// How often an idle watch that asked for progress gets a message
    #[arg(
        long,
        env = "TENURE_WATCH_PROGRESS_INTERVAL",
        default_value = "10m",
        value_parser = duration,
        value_name = "DURATION"
    )]
    watch_progress_interval: Duration,
    /// Do not probe registered instances over HTTP, TCP or gRPC while this member leads
    #[arg(long, env = "TENURE_NO_ACTIVE_CHECKS")]
    no_active_checks: bool,
    /// Networks in which any registered address may be probed, such as 10.0.0.0/8
    ///
    /// Outside of them an instance is probed only if it registers the address that it calls from.
    /// Use the same value on all members.
    #[arg(long, env = "TENURE_CHECK_NETWORKS", value_delimiter = ',', value_name = "NETWORK,...")]
    check_networks: Vec<String>,
    /// Take a snapshot when the log has grown by this much, or sooner if disk space is short
    #[arg(
        long,
        env = "TENURE_SNAPSHOT_LOG_BYTES",
        default_value = "256MiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    snapshot_log_bytes: u64,
    /// Refuse writes while the disk has less free space than this
    #[arg(
        long,
        env = "TENURE_DISK_RESERVE",
        default_value = "64MiB",
        value_parser = bytes,
        value_name = "SIZE",
        add = ZeroIsAValue
    )]
    disk_reserve: u64,
    /// DANGER: acknowledge writes before they are on disk. A crash of the machine loses them
    #[arg(long, env = "TENURE_UNSAFE_NO_FSYNC")]
    unsafe_no_fsync: bool,
    /// Format of log lines
    #[arg(long, env = "TENURE_LOG_FORMAT", value_parser = ["text", "json"], default_value = "text")]
    log_format: String,
    /// Lowest level of log lines: error, warn, info, debug or trace
    #[arg(long, env = "TENURE_LOG", default_value = "info")]
    log_level: tracing::Level,
}

/// Adds the settings file's values to the arguments, unless a flag or environment variable already
/// sets them. Returns `None` if there is no file to merge, as with `--dev` or another command.
pub(crate) fn merge_config_file(
    all: &[OsString],
    matches: &ArgMatches,
) -> Result<Option<Vec<OsString>>, Failure> {
    let Some(("serve", serve)) = matches.subcommand() else { return Ok(None) };
    if serve.get_flag("dev") {
        // Check for conflicting flags by hand, because clap's check would also reject values from
        // environment variables.
        let Some(id) =
            NOT_WITH_DEV.iter().find(|id| serve.value_source(id) == Some(ValueSource::CommandLine))
        else {
            return Ok(None);
        };
        let reason = format!("--dev cannot be used with --{}", id.replace('_', "-"));
        return Err(Failure::usage(reason)
            .hint("--dev starts a single, empty server; remove it to keep the data"));
    }

    let Some(path) = serve.get_one::<PathBuf>("config") else { return Ok(None) };
    let wrong = |reason: String| Failure::usage(format!("{}: {reason}", path.display()));
    let text = tenure_text::read(path)
        .map_err(|e| Failure::new(exit::FAILURE, format!("{}: {e}", path.display())))?;
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| {
        // The whole error would quote the line, which may have a password.
        let offset = e.span().map_or(0, |span| span.start);
        let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        wrong(format!("TOML parse error at line {line}: {}", e.message()))
    })?;

    // Turn each setting into a flag, so that clap checks its value.
    let mut all = all.to_vec();
    let known = ServeArgs::augment_args(clap::Command::new("serve"));
    for (key, value) in table {
        let id = key.replace('-', "_");
        let flag = key.replace('_', "-");
        if id == "config" || !known.get_arguments().any(|known| known.get_id() == &*id) {
            return Err(wrong(format!("`{key}` is not a setting of `tenure serve`")));
        }
        if is_given(serve, &id) {
            continue;
        }

        let word = match value {
            toml::Value::Boolean(false) => continue,
            toml::Value::Boolean(true) => format!("--{flag}"),
            toml::Value::String(text) => format!("--{flag}={text}"),
            toml::Value::Integer(number) => format!("--{flag}={number}"),
            other => {
                let reason = format!(
                    "`{flag}` must be a string, an integer or a boolean, but its type is {}",
                    other.type_str()
                );
                return Err(wrong(reason));
            }
        };
        all.push(word.into());
    }
    Ok(Some(all))
}

/// Whether a flag or an environment variable sets the argument `id`.
fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.value_source(id), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

/// Returns the settings of a member that another command embeds in its process. The environment
/// variables of `tenure serve` apply.
pub(crate) fn embedded_member_args(
    data_dir: &Path,
    listen: &str,
    insecure: bool,
) -> Result<ServeArgs, Failure> {
    let mut words: Vec<OsString> =
        ["serve", "--listen", listen, "--data-dir"].map(Into::into).into();
    words.push(data_dir.into());
    words.extend(insecure.then(|| "--insecure".into()));
    parse_args(words)
}

/// Parses the words of a command line. The first one is `serve`.
pub(crate) fn parse_args(words: Vec<OsString>) -> Result<ServeArgs, Failure> {
    let command =
        connection::ignore_unusable_variables(ServeArgs::augment_args(clap::Command::new("serve")));
    let matches = command.try_get_matches_from(words);
    let args = matches.and_then(|matches| ServeArgs::from_arg_matches(&matches));
    let args = args.map_err(|error| Failure::usage(error.to_string()))?;

    // The directory may come from a file of etcd, ZooKeeper or Consul.
    args.data_dir.as_deref().map_or(Ok(()), refuse_unexpanded)?;
    Ok(args)
}

/// Parses flags, and adds the given defaults for settings that no flag or environment variable
/// sets. A boolean flag has an empty value.
pub(crate) fn with_defaults(
    defaults: &[(&str, String)],
    flags: &[OsString],
) -> Result<ServeArgs, Failure> {
    // Parse once without the defaults, to learn which settings the user gave.
    let command =
        connection::ignore_unusable_variables(ServeArgs::augment_args(clap::Command::new("serve")));
    let mut words = [&[OsString::from("serve")][..], flags].concat();
    let given = command.clone().try_get_matches_from(&words).map_err(|error| {
        let text = error.to_string();
        let reason = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        Failure::usage(reason).hint("`tenure serve --help` lists the flags")
    })?;

    crate::arguments::check_values(&command, &given)?;
    if is_given(&given, "config") {
        return Err(Failure::usage("--config only works with `tenure serve`")
            .hint("pass its settings as flags"));
    }

    for (flag, value) in defaults {
        // Skip the default `--cluster` with `--join`, because a joining member gets the member list
        // from the cluster.
        let is_overridden = is_given(&given, &flag.replace('-', "_"))
            || (*flag == "cluster" && is_given(&given, "join"));
        if !is_overridden {
            let word =
                if value.is_empty() { format!("--{flag}") } else { format!("--{flag}={value}") };
            words.push(word.into());
        }
    }
    parse_args(words)
}

/// Prepares the process for a member: logging, system limits and signals.
pub(crate) fn prepare_process(args: &ServeArgs) -> Result<(), Failure> {
    log_to_stderr(args);
    prepare_system()
}

/// Like [`prepare_process`], but does not initialise logging.
pub(crate) fn prepare_system() -> Result<(), Failure> {
    PLATFORM.tune_for_server();
    let signals = [Signal::TERM, Signal::INT, Signal::HUP];
    mark_handled(&signals);
    // Tools send SIGHUP to all machines at once, to reload. The parts with files have handlers.
    on_signals(&signals, |signal| {
        if signal != Signal::HUP {
            stop_on_signal(signal)
        }
    })
}

/// Runs the server until a signal or a fatal error stops it.
pub(crate) fn run(command: ServeCommand) -> CommandResult {
    let args = command.settings;
    prepare_process(&args)?;
    if command.stop_on_eof {
        std::thread::Builder::new().name("stdin".to_owned()).spawn(|| {
            // Treat a read error on standard input as end of file.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            stop_member("standard input was closed");
        })?;
    }
    if command.dev { run_dev(&args) } else { run_prepared(config(args.clone())?, &args) }
}

fn run_dev(args: &ServeArgs) -> CommandResult {
    let data = temp_data(&[Signal::HUP, Signal::QUIT])?;
    let args = ServeArgs { data_dir: Some(data.path()), ..args.clone() };
    let mut config = Config {
        cluster: Vec::new(),
        join: None,
        backup: None,
        record_store: None,
        fsync: false,
        is_test_server: true,
        ..config(args.clone())?
    };
    // Shut down quickly, so that a worker left running by one test does not delay the next test.
    config.http.stop_grace = Duration::from_millis(20);
    run_member(config, async |server: &Server| {
        server.ready().await;
        // The caller may have closed the pipe.
        let _ = writeln!(std::io::stdout(), "{}", connectable_address(server.address()));
        announce(server, &args).await;
    })
}

/// Creates a temporary data directory that is deleted however the member stops. The `stopping`
/// signals then stop it too.
pub(crate) fn temp_data(stopping: &[Signal]) -> Result<TempData, Failure> {
    let signals: Vec<Signal> =
        crate::supervise::signals_to_catch().filter(|signal| stopping.contains(signal)).collect();
    mark_handled(&signals);
    on_signals(&signals, stop_on_signal)?;
    TempData::create().map_err(|error| {
        let reason =
            format!("cannot create a directory in {}: {error}", std::env::temp_dir().display());
        Failure::new(exit::FAILURE, reason)
            .hint("set TMPDIR to a directory that this user can write to")
    })
}

/// Runs a member in a process for which [`prepare_process`] has already been called.
pub(crate) fn run_prepared(config: Config, args: &ServeArgs) -> CommandResult {
    connection::variable_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    if args.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync: a crash of this machine WILL lose acknowledged writes");
    }
    // Debug builds are for Tenure's own tests and developers, who need no reminder.
    if cfg!(all(unoptimised, not(debug_assertions))) {
        tracing::warn!(
            "this build is not optimised, and is five to ten times slower: for real work and for \
             measuring, build with `cargo build --release --bin tenure`"
        );
    }
    run_member(config, async |server: &Server| announce(server, args).await)
}

/// Builds the tokio runtime of a member. It has one thread fewer than there are cores, because the
/// driver has its own thread. More threads only add wake-ups.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism()
        .map_or(1, |cores| cores.get().saturating_sub(1))
        .max(1);
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

/// Runs a member until a signal or a fatal error stops it. `announce` runs concurrently with the
/// member, and may take a long time. It runs again after a rejoin.
pub(crate) fn run_member(config: Config, announce: impl AsyncFn(&Server)) -> CommandResult {
    // A member that acts as a Consul server may be set to leave its cluster when it is stopped,
    // which needs extra time.
    let leaves = config.as_consul.as_ref().is_some_and(|consul| consul.leaves_on_terminate);
    if leaves {
        DRAIN_TIME.get_or_init(|| LEAVE_TIME);
    }

    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let mut starting = Server::start_unless_dialled(config.clone());
        let server = loop {
            let server = tokio::select! {
                server = starting => {
                    server.map_err(|error| named_start_failure(error, &config.name))?
                }
                () = STOP.notified() => return Ok(ExitCode::SUCCESS),
            };

            // The member has loaded its state and is listening. Do not wait for a majority here:
            // systemd would then never finish starting the first member of a new cluster.
            notify_systemd("READY=1");
            let announced = async {
                announce(&server).await;
                std::future::pending().await
            };
            let exit = tokio::select! {
                never = announced => never,
                () = STOP.notified() => None,
                exit = server.wait() => Some(exit),
            };

            // A member whose data is lost or superseded starts again within this process.
            starting = match exit {
                None => break server,
                Some(DriverExit::Lost { loss, reason }) => {
                    server.rejoin(config.clone(), loss, reason)
                }
                Some(DriverExit::Superseded(reason)) => {
                    server.restart_empty(config.clone(), reason)
                }
                Some(DriverExit::Stopped) => {
                    server.stop().await;
                    return Ok(ExitCode::SUCCESS);
                }
                Some(fault) => {
                    tracing::error!("stopped: {fault}");
                    // The last messages of an outvoted member show the others why it has left.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    return Ok(ExitCode::from(exit::FAILURE));
                }
            };
        };

        tracing::info!("{}: stopping", STOP_REASON.get().unwrap_or(&""));
        notify_systemd("STOPPING=1");
        if leaves {
            server.leave().await;
        }
        server.stop().await;
        Ok(ExitCode::SUCCESS)
    });

    // Do not wait for a thread that is blocked in a DNS lookup: it cannot be stopped, and its
    // result is no longer needed.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Like `start_failure`, but fills in the member's name where the hint suggests replacing it.
fn named_start_failure(error: StartError, name: &str) -> Failure {
    let failure = start_failure(error);
    let replace = format!("member replace {} ", quoted(name));
    let hint = failure.hint.map(|hint| hint.replace("member replace NAME ", &replace));
    Failure { hint, ..failure }
}

/// Reports the state of this process to systemd, if `NOTIFY_SOCKET` is set (sd_notify(3)).
pub(crate) fn notify_systemd(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = PLATFORM.unix_address(&socket);
    let sent = address.and_then(|to| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &to));
    if let Err(error) = sent {
        tracing::warn!("NOTIFY_SOCKET {}: {error}", socket.display());
    }
}

/// The longest time from a signal to the end of the process. Many supervisors kill after ten
/// seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// What a server of `consul agent` adds to that, to give up its vote.
const LEAVE_TIME: Duration = Duration::from_secs(5);
/// What this process adds to [`STOP_TIMEOUT`]. A gate finishes its requests in that time.
pub(crate) static DRAIN_TIME: OnceLock<Duration> = OnceLock::new();

/// Notify this to stop the member that runs in this process. A notification sent before the member
/// starts is not lost.
static STOP: Notify = Notify::const_new();
static STOP_REASON: OnceLock<&str> = OnceLock::new();

fn stop_on_signal(signal: Signal) {
    stop_member(match signal {
        Signal::TERM => "SIGTERM",
        Signal::HUP => "SIGHUP",
        _ => "interrupted",
    });
}

/// Asks the member to stop, and exits the process after [`STOP_TIMEOUT`] even if all other threads
/// are stuck. As with `kill -9`, no acknowledged write is lost.
fn stop_member(reason: &'static str) {
    STOP_REASON.get_or_init(|| reason);
    STOP.notify_one();
    std::thread::sleep(STOP_TIMEOUT.saturating_add(DRAIN_TIME.get().copied().unwrap_or_default()));
    // Log from another thread, because writing to standard error may block.
    std::thread::spawn(|| tracing::error!("the stop took too long: ending at once"));
    std::thread::sleep(Duration::from_millis(100));
    std::process::exit(exit::FAILURE.into());
}

/// Builds the member's configuration from the flags. Most fields have the same name as their flag.
pub(crate) fn config(args: ServeArgs) -> Result<Config, Failure> {
    let data_dir = data_dir::SERVER.or_flag(args.data_dir.as_deref())?;
    let cluster_secret = read_cluster_secret(args.cluster_secret_file.as_deref())?;
    let peer_tls = peer_tls(&args);
    let client_tls = client_tls(&args)?;
    let fsync = !args.unsafe_no_fsync;
    let active_checks = !args.no_active_checks;
    let http = HttpConfig {
        buffer_bytes_max: args.memory_buffer_limit as usize,
        tour: Some(crate::commands::tour::page::handle),
        ..HttpConfig::default()
    };

    let ports = [
        (PortProtocol::Client, Some(args.listen)),
        (PortProtocol::Consul, args.consul),
        (PortProtocol::Dns, args.dns),
        (PortProtocol::ZooKeeper, args.zookeeper),
    ];
    let port = |(protocol, address): (_, Option<String>)| {
        Some(PortConfig::new(protocol, address?).insecure_if(args.insecure))
    };
    let ports = ports.into_iter().filter_map(port).collect();

    let backup = args.backup.map(|location| std::sync::Arc::new(location) as _);
    // Parse the URL here, because an error from clap's own parser would quote the password.
    let record_store = match args.record_store.as_deref() {
        None | Some("") => None,
        Some(url) => {
            let store = tenure_store::PostgresStore::new(url)
                .map_err(|reason| Failure::usage(format!("--record-store: {reason}")))?;
            Some(std::sync::Arc::new(store) as _)
        }
    };

    // Lowering the hard limit alone must give a member that starts.
    let default_soft_limit =
        Config::default().memory_soft_limit.min(args.memory_hard_limit / 4 * 3);
    let memory_soft_limit = args.memory_soft_limit.unwrap_or(default_soft_limit);

    // The remaining flags are copied to the fields of the same name.
    macro_rules! config {
        ($($flag:ident)*) => {
            Config {
                $($flag: args.$flag,)*
                backup, ports, cluster_secret, peer_tls, client_tls, http, fsync, active_checks,
                record_store, memory_soft_limit, data_dir, ..Config::default()
            }
        };
    }
    Ok(config! {
        name label advertise peer_listen peer_advertise cluster cluster_token join
        allowed_hosts insecure memory_hard_limit max_request_bytes max_txn_ops
        max_txn_keys max_txn_response_bytes max_watch_streams auth_token auth_token_ttl bcrypt_cost
        audit_log audit_reads audit_required election_timeout heartbeat snapshot_log_bytes
        disk_reserve history history_revisions watch_progress_interval check_networks
        zookeeper_min_session_timeout zookeeper_max_session_timeout zookeeper_max_client_connections
        consul_datacenter consul_max_wait cert_expiry_warning bootstrap_with_majority
        record_store_window
    })
}

pub(crate) const SECRET_VARIABLE: &str = "TENURE_CLUSTER_SECRET";

/// Reads the secret from a file or a variable, never from the command line, which other users of
/// the machine could read.
pub(crate) fn read_cluster_secret(file: Option<&Path>) -> Result<Option<String>, Failure> {
    let Some(file) = file else {
        return Ok(std::env::var(SECRET_VARIABLE).ok().filter(|s| !s.is_empty()));
    };
    let wrong = |error| {
        Failure::new(exit::FAILURE, format!("--cluster-secret-file {}: {error}", file.display()))
    };
    tenure_text::read(file).map(Some).map_err(wrong)
}

fn peer_tls(args: &ServeArgs) -> Option<TlsFiles> {
    let revoked = args.peer_crl_file.clone();
    Some(TlsFiles {
        cert: args.peer_cert.clone()?,
        key: args.peer_key.clone()?,
        ca: args.peer_ca.clone()?,
        revoked,
    })
}

fn client_tls(args: &ServeArgs) -> Result<Option<TlsSettings>, Failure> {
    let settings = TlsSettings {
        pair: args.cert_file.clone().zip(args.key_file.clone()),
        trusted_ca: args.trusted_ca_file.clone(),
        crl: args.client_crl_file.clone(),
        client_cert_auth: args.client_cert_auth,
        min_version: args.tls_min_version,
        max_version: args.tls_max_version,
        cipher_suites: args.cipher_suites.clone(),
        ..TlsSettings::default()
    };
    if settings.pair.is_some() || args.auto_tls {
        return Ok(Some(settings));
    }
    if settings == TlsSettings::default() {
        return Ok(None);
    }
    Err(Failure::usage(
        "there are TLS settings for clients, but no certificate for the client port",
    )
    .hint("add --cert-file FILE and --key-file FILE, or --auto-tls"))
}

/// Formats a log event on one line. Events contain names that callers choose: a line break in a
/// name could forge a log line, and a control character could move the cursor.
struct OneLine(DefaultFields);

impl<'w> FormatFields<'w> for OneLine {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&single_line(&text))
    }
}

fn log_to_stderr(args: &ServeArgs) {
    let builder = tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(LogFilter::max_level(args.log_level))
        .with_target(false)
        // tracing would print these errors with a macro that panics if standard error is closed.
        .log_internal_errors(false);
    match args.log_format.as_str() {
        "json" => builder.json().finish().with(LogFilter(args.log_level)).init(),
        _ => {
            let colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
            builder
                .with_ansi(colour)
                .fmt_fields(OneLine(DefaultFields::new()))
                .finish()
                .with(LogFilter(args.log_level))
                .init();
        }
    }
}

/// Turns the reason why a member cannot start into an exit code, a message and a hint.
pub(crate) fn start_failure(error: StartError) -> Failure {
    let flag_hint = |flag: &str, value: &str| {
        format!("{flag} {} starts it; --data-dir DIR chooses another directory", quoted(value))
    };
    let hint = match &error {
        StartError::Member(OpenError::OtherResult { expected, .. }) => Some(format!(
            "start this member with release {expected}, upgrade no other member, and report the bug"
        )),
        StartError::Member(OpenError::OtherMember { found_name, wanted_name, .. })
            if found_name != wanted_name =>
        {
            Some(flag_hint("--name", found_name))
        }
        StartError::Member(OpenError::OtherCluster { found, .. }) => {
            Some(flag_hint("--cluster-token", found))
        }
        _ => fixed_start_hint(&error).map(str::to_owned),
    };
    Failure::new(exit_code_for(&error), error.to_string()).hint_if(hint)
}

/// What the operator can do about a failed start, where the advice needs no values from the error.
fn fixed_start_hint(error: &StartError) -> Option<&'static str> {
    match error {
        // A port cannot be opened.
        StartError::AddressInUse { flag: "--listen", .. } => Some(
            "is a member running there already? --listen HOST:PORT chooses another address, \
             127.0.0.1:0 any free port",
        ),
        StartError::AddressInUse { flag: "--zookeeper", .. } => {
            Some("is a ZooKeeper still running there?")
        }
        StartError::Listen { flag: "--zookeeper", .. } => {
            Some("the port for ZooKeeper's clients needs an address of this machine")
        }
        StartError::AddressInUse { flag: "--consul" | "--dns", .. } => Some(
            "is a Consul still running there? --consul HOST:PORT and --dns HOST:PORT choose other \
             addresses",
        ),
        StartError::Listen { flag: "--consul" | "--dns", .. } => {
            Some("--consul and --dns must name addresses of this machine")
        }
        StartError::AddressInUse { .. } => Some(
            "each member on a machine needs its own --peer-listen HOST:PORT, and the others must \
             know it",
        ),
        StartError::Listen { flag: "--listen", .. } => {
            Some("--listen must name an address of this machine")
        }
        StartError::Listen { .. } => Some("--peer-listen must name an address of this machine"),

        // The data directory cannot be used.
        StartError::Directory(DirectoryError::Locked(_)) => {
            Some("stop the member that uses it, or give this one its own --data-dir")
        }
        StartError::Directory(
            DirectoryError::Create(_, reason) | DirectoryError::Access(_, reason),
        ) if matches!(
            reason.kind(),
            std::io::ErrorKind::AlreadyExists | std::io::ErrorKind::NotADirectory
        ) =>
        {
            Some("a file exists at that path; --data-dir DIR chooses another directory")
        }
        StartError::Directory(DirectoryError::OfEtcd(_)) => Some(
            "a member that started there would have none of its keys: copy them to a new directory \
             with `tenure migrate from-etcd`, and use that one as --data-dir",
        ),
        StartError::Directory(_) => {
            Some("this user must own the directory; --data-dir DIR chooses another one")
        }

        // A port would accept plain text from the network.
        StartError::NotLoopback { .. } => Some(
            "or listen on 127.0.0.1; use --insecure only on a network where everyone may read and \
             change all data",
        ),
        StartError::PeerNotLoopback { .. } => {
            Some("allow plain text only on a network where everyone may read and change all data")
        }

        // The member cannot continue from its files.
        StartError::Member(OpenError::Io { error, .. })
            if error.kind() == std::io::ErrorKind::StorageFull =>
        {
            Some(
                "free some space on that disk: each start writes a new piece of the log before it \
                 deletes an old one",
            )
        }
        StartError::Member(OpenError::Io { .. }) => Some(
            "the error may pass, so the files are kept: start it again. If the disk has failed for \
             good and other members have the data, start this one with an empty directory, \
             --cluster and --cluster-secret-file",
        ),
        StartError::Member(OpenError::Format0) => Some(
            "the files are kept. Start the old binary on them, and run its `tenure backup save \
             FILE`. Then create a new data directory with `tenure restore FILE` of this one. The \
             changelog has the commands",
        ),
        StartError::Member(OpenError::OtherFormat { .. }) => Some(
            "the files are kept: start the release that wrote them. If this is that release, the \
             format number is damaged: treat the directory as lost",
        ),
        StartError::Member(OpenError::Retired { .. }) => Some(
            "to use this machine in the new cluster, run `tenure member add` there, and start it \
             with an empty directory. A server of `consul agent` needs only the empty \
             directory.\n  If the restore was a mistake, stop the new cluster first. Then delete \
             the file `retired` in each old data directory, and start the old members",
        ),
        StartError::Member(OpenError::OtherMember { found_name, wanted_name, .. })
            if found_name == wanted_name =>
        {
            Some(
                "a restored member cannot use its old join token. Start every member with the same \
                 --cluster NAME=HOST:PORT,... and --cluster-secret-file, and without --join. If \
                 the cluster serves already, this member joins it only with an empty directory and \
                 a new token from `tenure member add`",
            )
        }
        StartError::CrashLoop(_) => Some(
            "a newer release retries it automatically; after adding memory run `tenure log retry \
             --data-dir DIR`",
        ),
        // These reasons include their remedy.
        StartError::Lost(reason)
            if reason.contains("`tenure member ") || reason.contains("join token") =>
        {
            None
        }
        StartError::Lost(_) | StartError::Member(OpenError::Diverged { .. }) => Some(
            "a member rejoins by itself only if it has the cluster's secret or a certificate, and \
             never with `tenure etcd`. Replace this one at another member:\n  tenure member \
             replace NAME NEW-NAME --peer HOST:PORT",
        ),
        StartError::Member(OpenError::Damaged { .. }) => Some(
            "never replace the directory by an older copy, and do not start with an empty one.\n  \
             If other members have the data, replace this one there:\n  tenure member replace NAME \
             NEW-NAME --peer HOST:PORT\n  If it was the only member, make a new directory from the \
             newest backup, which is usually the continuous one. Each file snapshot-* in the \
             damaged directory is also a backup:\n  tenure restore BACKUP --data-dir NEW-DIR \
             --name NAME --replace",
        ),
        _ => None,
    }
}

/// After `USAGE`, systemd does not restart the service. So that code is only for errors in the
/// settings themselves. A host name, a secret or a certificate may be fine a moment later.
fn exit_code_for(error: &StartError) -> u8 {
    let has_port = |address: &str| {
        address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    match error {
        StartError::Address { address, .. } if has_port(address) => exit::FAILURE,
        StartError::Address { .. }
        | StartError::NotLoopback { .. }
        | StartError::PeerNotLoopback { .. }
        | StartError::Setting(_)
        | StartError::Member(OpenError::Retired { .. })
        | StartError::Cluster(_)
        | StartError::Join(_) => exit::USAGE,
        _ => exit::FAILURE,
    }
}

/// Replaces an unspecified address such as 0.0.0.0, which clients cannot connect to, by 127.0.0.1.
pub(crate) fn connectable_address(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        SocketAddr::new([127, 0, 0, 1].into(), address.port())
    } else {
        address
    }
}

/// Logs where the server listens. On a terminal it also prints commands to try.
async fn announce(server: &Server, args: &ServeArgs) {
    let address = server.address();
    let here = connectable_address(address);
    let revision = server.revision().await;
    let has_tls = args.auto_tls || args.cert_file.is_some();
    let scheme = if has_tls { "https" } else { "http" };
    tracing::info!(
        "serving on {address} at revision {revision}, with a dashboard at {scheme}://{here}/"
    );
    if !std::io::stdout().is_terminal() {
        return;
    }
    if has_tls {
        let flag = |directory: &PathBuf| {
            format!(" --data-dir {}", quoted(&directory.display().to_string()))
        };
        let directory = args.data_dir.as_ref().map(flag).unwrap_or_default();
        let _ = writeln!(
            std::io::stdout(),
            "\n\
             Clients find this member at https://{here}. If the cluster makes its certificates \
             itself, try:\n  tenure certs client me{directory}\n  tenure --cacert \
             ca.crt --cert me.crt --key me.key --endpoints https://{here} put greeting hello"
        );
        return;
    }
    let elsewhere =
        if address.port() == 2379 { String::new() } else { format!(" --endpoints {here}") };
    let address = here;
    // The server continues if the terminal is closed.
    let _ = writeln!(
        std::io::stdout(),
        "\nhttp://{address}/ shows who holds what. Try, in another terminal:\n  \
         tenure put greeting hello{elsewhere}\n  \
         tenure lock jobs/nightly{elsewhere} sh -c 'echo \"token $TENURE_TOKEN\"; sleep 5'\n  \
         etcdctl --endpoints {address} get greeting\n  \
         curl http://{address}/v1/kv/greeting\n  \
         tenure tour"
    );
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_unresolved_host_name_is_not_a_usage_error() {
        for (address, code) in
            [("db-1.internal:2379", exit::FAILURE), ("db-1", exit::USAGE), ("db-1:x", exit::USAGE)]
        {
            let error = StartError::Address { address: address.to_owned(), reason: String::new() };
            assert_eq!(exit_code_for(&error), code, "{address}");
        }
    }

    #[test]
    fn a_log_event_is_always_one_line() {
        let lines = LogBuffer::default();
        let own = lines.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || own.clone()).with_ansi(true);
        let subscriber = builder.fmt_fields(OneLine(DefaultFields::new())).finish();
        tracing::subscriber::with_default(subscriber, || {
            let name = "n0\n2026-01-01T00:00:00Z ERROR forged\u{1b}[2K\r";
            tracing::info!(key = %name, other = name, "member {name} came");
        });
        let log = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert_eq!(log.lines().count(), 1, "{log:?}");
        assert!(
            log.contains("came") && log.contains("forged") && !log.contains("\u{1b}[2K"),
            "{log:?}"
        );
    }
}
