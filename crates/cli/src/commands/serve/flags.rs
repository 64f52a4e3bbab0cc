//! The flags of `tenure serve`, and the configuration that they describe.

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, FromArgMatches as _};
use tenure_client::units::bytes;
use tenure_server::{
    Config, HttpConfig, PortConfig, PortProtocol, TlsFiles, TlsSettings, TlsVersion,
};

use crate::arguments::paths::refuse_unexpanded;
use crate::arguments::zero::ZeroIsAValue;
use crate::commands::backup::owner::Location;
use crate::common::{duration, long_duration, seconds_below};
use crate::error::{Failure, exit};
use crate::{connection, data_dir};

#[derive(Debug, clap::Args)]
pub(crate) struct ServeCommand {
    /// Start an empty server for tests, print its address, and delete its data when it stops
    ///
    /// The data is in a temporary directory. When the server is ready, it prints HOST:PORT on
    /// standard output; `--listen 127.0.0.1:0` chooses a free port. TENURE_CONFIG, TENURE_DATA_DIR,
    /// TENURE_CLUSTER, TENURE_JOIN, TENURE_BACKUP and TENURE_RECORD_STORE are ignored.
    #[arg(long)]
    pub(super) dev: bool,
    /// Stop when standard input is closed, so that the server ends with the program that started it
    #[arg(long)]
    pub(super) stop_on_eof: bool,
    /// Start empty, although the cluster with this id has had its data at the same path
    ///
    /// Work that this cluster has finished can run again. The refusal names the id.
    #[arg(long, value_name = "ID", conflicts_with = "dev")]
    pub(super) forget_cluster: Option<String>,
    #[command(flatten)]
    pub(super) settings: ServeArgs,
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
    pub(super) name: String,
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
    pub(super) data_dir: Option<PathBuf>,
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
    pub(super) cert_file: Option<PathBuf>,
    /// Private key for --cert-file (PEM), not encrypted
    #[arg(long, env = "TENURE_KEY_FILE", value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Let the cluster's own authority make the certificate of the client port
    ///
    /// No files are needed. `tenure certs ca` prints the authority for clients, and `tenure certs
    /// client NAME` makes certificates for them.
    #[arg(long, env = "TENURE_AUTO_TLS")]
    pub(super) auto_tls: bool,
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
    pub(super) unsafe_no_fsync: bool,
    /// Format of log lines
    #[arg(long, env = "TENURE_LOG_FORMAT", value_parser = ["text", "json"], default_value = "text")]
    pub(super) log_format: String,
    /// Lowest level of log lines: error, warn, info, debug or trace
    #[arg(long, env = "TENURE_LOG", default_value = "info")]
    pub(super) log_level: tracing::Level,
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

    if !is_given(serve, "data_dir") {
        check_data_is_found(path, &text, &table)?;
    }

    // Turn each setting into a flag, so that clap checks its value.
    let mut all = all.to_vec();
    let known = ServeArgs::augment_args(clap::Command::new("serve"));
    for (key, value) in table {
        let id = key.replace('-', "_");
        let flag = key.replace('_', "-");
        let argument = known.get_arguments().find(|it| it.get_id() == &*id && id != "config");
        let Some(argument) = argument else {
            return Err(wrong(format!("`{key}` is not a setting of `tenure serve`")));
        };
        if is_given(serve, &id) {
            continue;
        }

        let values = match value {
            toml::Value::Array(values) if argument.get_value_delimiter().is_some() => values,
            value => vec![value],
        };
        for value in values {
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
    }
    Ok(Some(all))
}

/// Refuses a settings file with which the server may start empty, beside its real data.
fn check_data_is_found(path: &Path, text: &str, table: &toml::Table) -> Result<(), Failure> {
    let file = std::path::absolute(path)?;
    let file = file.display();
    if text.trim().is_empty() {
        let reason = format!("{file} is blank, so the server might not find its data");
        return Err(Failure::usage(reason).hint("restore its settings, or leave out --config"));
    }

    let directory = table.get("data-dir").or(table.get("data_dir")).and_then(toml::Value::as_str);
    let relative =
        directory.filter(|it| !it.is_empty()).map(Path::new).filter(|it| it.is_relative());
    let Some(directory) = relative.filter(|directory| !data_dir::has_data(directory)) else {
        return Ok(());
    };
    refuse_unexpanded(directory)?;

    let reason = format!(
        "{file}: `data-dir` depends on the working directory, and {} has no data",
        std::path::absolute(directory)?.display()
    );
    Err(Failure::usage(reason).hint("write the absolute path of your data, or of a new directory"))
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
