//! All settings of Consul with their flags, and which of them stop the start. The lists cover
//! `agent/config` of Consul v1.16.3. As in Consul, an unknown key or flag is an error.
//!
//! An entry is the key in a file, and then each of its flags after a colon. A flag that ends with
//! `?` is a switch, and one with `*` adds to a list.

use serde_json::Value;

use crate::error::Failure;

/// The settings that restrict access and would not be enforced, with what to do instead.
const REFUSED: [(&str, &str); 6] = [
    // Even with the default policy `allow`, other policies can deny.
    (
        "acl.enabled acl_datacenter",
        "give Tenure's users their permissions instead of Consul's ACLs: see \
         docs/operating/access.md",
    ),
    (
        "verify_incoming verify_incoming_https verify_incoming_rpc \
         auto_config.authorization.enabled",
        "set TENURE_CERT_FILE, TENURE_KEY_FILE and TENURE_TRUSTED_CA_FILE",
    ),
    (
        "verify_outgoing verify_server_hostname auto_encrypt.tls auto_config.enabled",
        "give members TENURE_CLUSTER_SECRET_FILE and agents TENURE_CACERT: see \
         docs/moving/consul.md",
    ),
    (
        "http_config.block_endpoints http_config.allow_write_http_from:allow-write-http-from* \
         serf_lan_allowed_cidrs:serf-lan-allowed-cidrs*",
        "use a firewall, or give Tenure's users their permissions: see docs/operating/access.md",
    ),
    ("limits.request_limits.mode", "see docs/operating/limits.md for Tenure's own limits"),
    ("audit.enabled", "set TENURE_AUDIT_LOG"),
];

/// The other settings and blocks. They are translated, or ignoring them admits no more clients.
const ACCEPTED: &str = "\
    acl.default_policy acl.disabled_ttl acl.down_policy acl.enable_key_list_policy \
    acl.enable_token_persistence acl.enable_token_replication acl.msp_disable_bootstrap \
    acl.policy_ttl acl.role_ttl acl.token_ttl acl.tokens acl_agent_master_token acl_agent_token \
    acl_default_policy acl_down_policy acl_enable_key_list_policy acl_enforce_version_8 \
    acl_master_token acl_replication_token acl_token acl_ttl addresses advertise_addr:advertise \
    advertise_addr_ipv4 advertise_addr_ipv6 advertise_addr_wan:advertise-wan \
    advertise_addr_wan_ipv4 advertise_addr_wan_ipv6 advertise_reconnect_timeout ae_interval \
    alt_domain:alt-domain audit auto_config auto_encrypt auto_reload_config:auto-reload-config? \
    autopilot bind_addr:bind bootstrap:bootstrap? bootstrap_expect:bootstrap-expect build_date \
    ca_file ca_path cache cert_file check check_deregister_interval_min \
    check_output_max_size:check_output_max_size check_reap_interval check_update_interval checks \
    client_addr:client cloud config_entries connect consul data_dir:data-dir datacenter:datacenter \
    default_intention_policy default_query_time:default-query-time dev:dev? \
    disable_anonymous_signature disable_coordinates disable_host_node_id:disable-host-node-id? \
    disable_http_unprintable_char_filter disable_keyring_file:disable-keyring-file? \
    disable_remote_exec disable_update_check discard_check_output discovery_max_stale dns_config \
    domain:domain enable_acl_replication enable_agent_tls_for_checks enable_central_service_config \
    enable_debug enable_local_script_checks:enable-local-script-checks? \
    enable_script_checks:enable-script-checks? enable_syslog:syslog? encrypt:encrypt \
    encrypt_verify_incoming encrypt_verify_outgoing experiments gossip_lan gossip_wan \
    http_config.max_header_bytes http_config.response_headers http_config.use_cache key_file \
    leave_on_terminate license_path license_poll_base_time license_poll_max_time \
    license_update_base_time license_update_max_time limits locality log_file:log-file \
    log_json:log-json? log_level:log-level log_rotate_bytes:log-rotate-bytes \
    log_rotate_duration:log-rotate-duration log_rotate_max_files:log-rotate-max-files \
    max_query_time:max-query-time node_id:node-id node_meta:node-meta* node_name:node \
    non_voting_server:non-voting-server? partition peering performance pid_file:pid-file ports \
    ports.dns:dns-port ports.grpc:grpc-port ports.grpc_tls:grpc-tls-port ports.http:http-port \
    ports.https:https-port ports.serf_lan:serf-lan-port ports.serf_wan:serf-wan-port \
    ports.server:server-port primary_datacenter primary_gateways:primary-gateway* \
    primary_gateways_interval protocol:protocol raft_boltdb raft_logstore \
    raft_protocol:raft-protocol raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs \
    read_replica:read-replica? reconnect_timeout reconnect_timeout_wan recursors:recursor* \
    rejoin_after_leave:rejoin? reporting retry_interval:retry-interval \
    retry_interval_wan:retry-interval-wan retry_join:retry-join*:join* \
    retry_join_wan:retry-join-wan* retry_max:retry-max retry_max_wan:retry-max-wan revision rpc \
    segment:segment segment_limit segment_name_limit segments serf_lan:serf-lan-bind \
    serf_wan:serf-wan-bind serf_wan_allowed_cidrs:serf-wan-allowed-cidrs* server:server? \
    server_name server_rejoin_age_max service services session_ttl_min skip_leave_on_interrupt \
    snapshot_agent start_join_wan:join-wan* sync_coordinate_interval_min \
    sync_coordinate_rate_target syslog_facility tagged_addresses telemetry tls_cipher_suites \
    tls_min_version tls_prefer_server_cipher_suites translate_wan_addrs ui:ui? ui_config \
    ui_content_path:ui-content-path ui_dir:ui-dir unix_sockets use_auto_cert use_streaming_backend \
    version version_metadata version_prerelease watches xds";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FlagKind {
    Value,
    Switch,
    List,
}

/// The key that a flag sets. `flag` has no leading dash.
pub(super) fn key_of(flag: &str) -> Option<(&'static str, FlagKind)> {
    REFUSED
        .iter()
        .map(|(keys, _)| *keys)
        .chain([ACCEPTED])
        .flat_map(str::split_whitespace)
        .find_map(|entry| {
            let (key, flags) = entry.split_once(':')?;
            flags.split(':').find_map(|known| match known.strip_prefix(flag)? {
                "" => Some((key, FlagKind::Value)),
                "?" => Some((key, FlagKind::Switch)),
                "*" => Some((key, FlagKind::List)),
                _ => None,
            })
        })
}

/// Fails if the Consul setting at the dotted path `key` is unknown, or is a security setting that
/// Tenure would not enforce. A setting that is turned off is always accepted.
pub(super) fn check(key: &str, value: &Value) -> Result<(), Failure> {
    let is_off = value == false || matches!(value.as_str(), Some("" | "disabled" | "permissive"));
    if is_off {
        return Ok(());
    }

    // The keys in `tls.defaults` and its siblings have the names of the older top-level keys.
    let name = key
        .strip_prefix("tls.")
        .and_then(|rest| rest.split_once('.'))
        .map_or(key, |(_, name)| name);
    // A list's entries have the form `KEY:FLAG`. Each also covers the settings below its key.
    let is_in = |list: &str| {
        let keys = list.split_whitespace().filter_map(|entry| entry.split(':').next());
        keys.filter_map(|key| name.strip_prefix(key))
            .any(|rest| rest.is_empty() || rest.starts_with('.'))
    };

    match REFUSED.iter().find(|(keys, _)| is_in(keys)) {
        Some((_, instead)) => Err(Failure::usage(format!("`{key}` would not be enforced"))
            .hint(format!("remove `{key}`, and {instead}"))),
        None if is_in(ACCEPTED) => Ok(()),
        None => Err(Failure::usage(format!(
            "`{key}` is unknown in Consul v1.16, and would not be enforced"
        ))
        .hint("correct or remove it")),
    }
}
