//! Which settings of Consul stop the start. The lists cover `agent/config` of Consul v1.16.3. As in
//! Consul, an unknown key is an error.

use serde_json::Value;

use crate::error::Failure;

/// The settings that restrict access and would not be enforced, with what to do instead.
const REFUSED: [(&str, &str); 6] = [
    // Even with the default policy `allow`, other policies can deny.
    (
        "acl.enabled acl_datacenter",
        "give Tenure's users their permissions instead of Consul's ACLs: see docs/access.md",
    ),
    (
        "verify_incoming verify_incoming_https verify_incoming_rpc auto_config.authorization.enabled",
        "set TENURE_CERT_FILE, TENURE_KEY_FILE and TENURE_TRUSTED_CA_FILE",
    ),
    (
        "verify_outgoing verify_server_hostname auto_encrypt.tls auto_config.enabled",
        "give members TENURE_CLUSTER_SECRET_FILE and agents TENURE_CACERT: see docs/consul.md",
    ),
    (
        "http_config.block_endpoints http_config.allow_write_http_from serf_lan_allowed_cidrs",
        "use a firewall, or give Tenure's users their permissions: see docs/access.md",
    ),
    ("limits.request_limits.mode", "see docs/operating/limits.md for Tenure's own limits"),
    ("audit.enabled", "set TENURE_AUDIT_LOG"),
];

/// The other settings and blocks. They are translated, or ignoring them admits no more clients.
/// `encrypt` is among them, because it protects gossip, which Tenure does not have.
const ACCEPTED: &str = "\
    acl.default_policy acl.disabled_ttl acl.down_policy acl.enable_key_list_policy acl.enable_token_persistence \
    acl.enable_token_replication acl.msp_disable_bootstrap acl.policy_ttl acl.role_ttl acl.token_ttl acl.tokens \
    acl_agent_master_token acl_agent_token acl_default_policy acl_down_policy acl_enable_key_list_policy \
    acl_enforce_version_8 acl_master_token acl_replication_token acl_token acl_ttl addresses advertise_addr \
    advertise_addr_ipv4 advertise_addr_ipv6 advertise_addr_wan advertise_addr_wan_ipv4 advertise_addr_wan_ipv6 \
    advertise_reconnect_timeout ae_interval alt_domain audit auto_config auto_encrypt auto_reload_config autopilot \
    bind_addr bootstrap bootstrap_expect build_date ca_file ca_path cache cert_file check \
    check_deregister_interval_min check_output_max_size check_reap_interval check_update_interval checks client_addr \
    cloud config_entries connect consul data_dir datacenter default_intention_policy default_query_time dev \
    disable_anonymous_signature disable_coordinates disable_host_node_id disable_http_unprintable_char_filter \
    disable_keyring_file disable_remote_exec disable_update_check discard_check_output discovery_max_stale \
    dns_config domain enable_acl_replication enable_agent_tls_for_checks enable_central_service_config enable_debug \
    enable_local_script_checks enable_script_checks enable_syslog encrypt encrypt_verify_incoming \
    encrypt_verify_outgoing experiments gossip_lan gossip_wan http_config.max_header_bytes \
    http_config.response_headers http_config.use_cache key_file leave_on_terminate license_path \
    license_poll_base_time license_poll_max_time license_update_base_time license_update_max_time limits locality \
    log_file log_json log_level log_rotate_bytes log_rotate_duration log_rotate_max_files max_query_time node_id \
    node_meta node_name non_voting_server partition peering performance pid_file ports primary_datacenter \
    primary_gateways primary_gateways_interval protocol raft_boltdb raft_logstore raft_protocol \
    raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs read_replica reconnect_timeout \
    reconnect_timeout_wan recursors rejoin rejoin_after_leave reporting retry_interval retry_interval_wan retry_join \
    retry_join_wan retry_max retry_max_wan revision rpc segment segment_limit segment_name_limit segments serf_lan \
    serf_wan serf_wan_allowed_cidrs server server_name server_rejoin_age_max service services session_ttl_min \
    skip_leave_on_interrupt snapshot_agent start_join_wan sync_coordinate_interval_min sync_coordinate_rate_target \
    syslog_facility tagged_addresses telemetry tls_cipher_suites tls_min_version tls_prefer_server_cipher_suites \
    translate_wan_addrs ui ui_config ui_content_path ui_dir unix_sockets use_auto_cert use_streaming_backend version \
    version_metadata version_prerelease watches xds";

/// Fails if the setting with this path must not be ignored.
pub(super) fn check(key: &str, value: &Value) -> Result<(), Failure> {
    if value == false || matches!(value.as_str(), Some("" | "disabled" | "permissive")) {
        return Ok(());
    }
    // The keys in `tls.defaults` and its siblings have the names of the older top-level keys.
    let name = key.strip_prefix("tls.").and_then(|rest| rest.split_once('.')).map_or(key, |(_, name)| name);
    let is_in = |list: &str| {
        list.split(' ').filter_map(|it| name.strip_prefix(it)).any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    match REFUSED.iter().find(|(keys, _)| is_in(keys)) {
        Some((_, instead)) => {
            Err(Failure::usage(format!("`{key}` would not be enforced")).hint(format!("remove `{key}`, and {instead}")))
        }
        None if is_in(ACCEPTED) => Ok(()),
        None => Err(Failure::usage(format!("`{key}` is unknown in Consul v1.16, and would not be enforced"))
            .hint("correct or remove it")),
    }
}
