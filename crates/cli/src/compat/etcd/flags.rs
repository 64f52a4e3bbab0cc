//! Every etcd 3.7 flag with its effect in Tenure, plus those of etcd 3.4 and 3.5.
//!
//! Every etcd flag is recognised. It either works, or is ignored with an explanation in the log, or
//! makes the start fail with a reason. `tenure etcd --help` prints the list.

use std::sync::LazyLock;

use FlagSupport::{Forwarded, Ignored, Only, Translated};

#[derive(Clone, Copy)]
pub(super) enum FlagSupport {
    /// The flag is passed on to `tenure serve`, which has a flag of the same name.
    Forwarded,
    /// `settings.rs` translates the flag into Tenure's configuration.
    Translated,
    /// The flag has no effect, for the given reason.
    Ignored(&'static str),
    /// Only the given value is allowed, for the given reason.
    Only(&'static str, &'static str),
}

pub(super) struct Flag {
    pub(super) name: &'static str,
    /// Whether `--flag` alone means `--flag=true`. Other flags need a value.
    pub(super) is_switch: bool,
    pub(super) support: FlagSupport,
}

pub(super) static FLAGS: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let switches: Vec<&str> = SWITCHES.split(' ').collect();
    let flag = |name, support| Flag { name, is_switch: switches.contains(&name), support };
    GROUPS
        .iter()
        .flat_map(|(names, support)| names.split(' ').map(move |name| flag(name, *support)))
        .collect()
});

const SWITCHES: &str = "auto-tls client-cert-auth cluster-active-size cluster-remove-delay \
    cluster-sync-interval config debug experimental-stop-grpc-service-on-defrag \
    experimental-txn-mode-write-with-shared-buffer discovery-insecure-skip-tls-verify \
    discovery-insecure-transport enable-distributed-tracing enable-grpc-gateway \
    enable-log-rotation enable-pprof enable-v2 experimental-compact-hash-check-enabled \
    experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist \
    experimental-initial-corrupt-check force force-new-cluster h help \
    initial-election-tick-advance max-result-buffer max-retry-attempts memory-mlock peer-auto-tls \
    peer-client-cert-auth peer-election-timeout peer-heartbeat-interval \
    peer-skip-client-san-verification pre-vote retry-interval snapshot socket-reuse-address \
    socket-reuse-port strict-reconfig-check unsafe-no-fsync v version vv";

pub(super) const ANY_CERTIFICATE: &str = "every certificate of the authority is accepted: use a \
    separate authority for members or clients";

/// All flags, grouped by how they are supported.
const GROUPS: &[(&str, FlagSupport)] = &[
    (
        "name data-dir heartbeat-interval election-timeout listen-peer-urls listen-client-urls \
         listen-client-http-urls listen-metrics-urls quota-backend-bytes max-concurrent-streams \
         watch-progress-notify-interval initial-advertise-peer-urls advertise-client-urls \
         initial-cluster initial-cluster-state initial-cluster-token auto-compaction-retention \
         auto-compaction-mode host-whitelist log-outputs log-level log-format config-file \
         strict-reconfig-check peer-auto-tls version help h",
        Translated,
    ),
    // The TLS flags for clients only apply if --listen-client-urls has https, as in etcd.
    (
        "max-txn-ops max-request-bytes auth-token auth-token-ttl bcrypt-cost cert-file key-file \
         trusted-ca-file client-crl-file tls-min-version tls-max-version cipher-suites \
         peer-cert-file peer-key-file peer-trusted-ca-file peer-crl-file client-cert-auth auto-tls \
         unsafe-no-fsync",
        Forwarded,
    ),
    // Flags for which only one value is supported.
    (
        "force-new-cluster",
        Only(
            "false",
            "the directory of one member may lack what the others acknowledged. Save what it has \
             with `tenure backup save FILE --stale`, and make a new cluster of that with `tenure \
             restore`. If a continuous backup has later writes, restore that instead",
        ),
    ),
    (
        "discovery discovery-endpoints discovery-token discovery-srv",
        Only("", "discovery is not supported: list the members in --initial-cluster"),
    ),
    (
        "client-cert-allowed-hostname peer-cert-allowed-cn peer-cert-allowed-hostname",
        Only("", ANY_CERTIFICATE),
    ),
    (
        "peer-client-cert-file peer-client-key-file",
        Only(
            "",
            "a member has one certificate for both directions: --peer-cert-file, good for servers \
             and clients",
        ),
    ),
    ("proxy", Only("off", "a member cannot be a proxy for version 2 of the API")),
    (
        "enable-log-rotation",
        Only(
            "false",
            "a log file grows: write to standard error, or let logrotate copy and truncate the \
             file",
        ),
    ),
    // These flags have no effect.
    ("wal-dir", Ignored("the log is in --data-dir")),
    (
        "cors",
        Ignored("web pages of other sites may not call a member: use your own proxy for them"),
    ),
    ("enable-grpc-gateway", Ignored("JSON is always served beside gRPC, to the same callers")),
    (
        "logger debug log-output log-package-levels",
        Ignored("the log depends only on --log-level, --log-format and --log-outputs"),
    ),
    (
        "proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout \
         proxy-read-timeout",
        Ignored("a member is not a proxy"),
    ),
    (
        "snapshot-count snapshot-catchup-entries max-snapshots max-wals",
        Ignored("the size of the log triggers snapshots, and old files are deleted automatically"),
    ),
    ("initial-election-tick-advance", Ignored("a new member starts an election as soon as it can")),
    (
        "backend-bbolt-freelist-type backend-batch-interval backend-batch-limit \
         bootstrap-defrag-threshold-megabytes memory-mlock \
         experimental-stop-grpc-service-on-defrag experimental-txn-mode-write-with-shared-buffer",
        Ignored("the state is in memory, without such a database"),
    ),
    (
        "grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout raft-read-timeout \
         raft-write-timeout",
        Ignored("the server has its own limits for idle connections"),
    ),
    ("socket-reuse-port", Ignored("two members on one port would share its clients")),
    ("socket-reuse-address", Ignored("it is always on")),
    (
        "pre-vote",
        Ignored("a member always asks whether it could win before it stands for election"),
    ),
    ("max-learners", Ignored("a learner costs the leader little: the only limit is 32 members")),
    (
        "discovery-proxy discovery-srv-name discovery-fallback discovery-dial-timeout \
         discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout \
         discovery-cert discovery-key discovery-cacert discovery-user discovery-password \
         discovery-insecure-transport discovery-insecure-skip-tls-verify",
        Ignored("it belongs to discovery, which is not supported"),
    ),
    ("client-cert-file client-key-file", Ignored("the server does not connect to itself")),
    ("peer-client-cert-auth", Ignored("members always show certificates where they speak TLS")),
    (
        "peer-skip-client-san-verification",
        Ignored("only the member that is dialled must have its host in the certificate"),
    ),
    ("self-signed-cert-validity", Ignored("certificates are renewed automatically")),
    ("log-rotation-config-json", Ignored("logs are not rotated")),
    ("metrics", Ignored("all metrics are always available")),
    ("enable-pprof", Ignored("there are no Go profiles")),
    (
        "enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name \
         distributed-tracing-instance-id distributed-tracing-sampling-rate",
        Ignored("distributed tracing is not supported"),
    ),
    ("warning-apply-duration", Ignored("`tenure_apply_duration_seconds` shows slow entries")),
    ("warning-unary-request-duration", Ignored("`grpc_server_handling_seconds` shows slow calls")),
    (
        "corrupt-check-time compact-hash-check-time experimental-initial-corrupt-check \
         experimental-compact-hash-check-enabled",
        Ignored("members always compare their states"),
    ),
    (
        "compaction-batch-limit compaction-sleep-interval",
        Ignored("compaction does not block requests"),
    ),
    ("downgrade-check-time", Ignored("a downgrade to another version is not possible")),
    (
        "experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist",
        Ignored("the remaining times of leases are always recorded"),
    ),
    ("enable-v2 experimental-enable-v2v3", Ignored("only version 3 of the API is served")),
    ("feature-gates", Ignored("they choose between ways of etcd to do the same")),
    (
        "v2-deprecation cluster-active-size cluster-remove-delay cluster-sync-interval config \
         force max-result-buffer max-retry-attempts peer-heartbeat-interval peer-election-timeout \
         retry-interval snapshot v vv",
        Ignored("etcd ignores it too"),
    ),
];

/// Finds a flag by name. Also tries the name without `experimental-`, because most experimental
/// flags of etcd 3.5 have since dropped that prefix.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    let exact = |name: &str| FLAGS.iter().find(|flag| flag.name == name);
    exact(name).or_else(|| exact(name.strip_prefix("experimental-")?))
}

/// Returns the flag that corresponds to a key in one of the two TLS sections of etcd's
/// configuration file.
pub(super) fn find_in_group(group: &str, key: &str) -> Option<&'static str> {
    let prefix = match group {
        "client-transport-security" => "",
        "peer-transport-security" => "peer-",
        _ => return None,
    };
    let name = match (prefix, key) {
        // This only relaxes a check, and only for peers.
        (_, "skip-client-san-verification") => format!("peer-{key}"),
        _ => format!("{prefix}{key}"),
    };
    find(&name).map(|flag| flag.name)
}
