//! Validates a member's settings, and derives each component's configuration from them.

use std::net::SocketAddr;
use std::time::Duration;

use tenure_http::origin_check;
use tenure_machine::{MemberId, MemoryLimits};
use tenure_replica::{AutoCompact, RejoinRequest, is_unspecified};
use tenure_runtime::auth::Jwt;
use tenure_runtime::config::{
    Compaction, Config, DEFAULT_CLUSTER_TOKEN, MESSAGE_OVERHEAD_BYTES, member_id, strip_scheme,
};
use tenure_runtime::driver::disk_fs::FsDisk;
use tenure_runtime::limits::probe_targets::ProbePolicy;
use tenure_runtime::peers::join_token::JoinToken;
use tenure_runtime::{StartError, advertise};

/// Refuses settings with which a member cannot run. `is_secure` says whether its peers use TLS.
pub(crate) fn check(config: &Config, is_secure: bool) -> Result<(), StartError> {
    check_values(config)?;
    check_addresses(config, is_secure)
}

fn invalid_setting(reason: &str) -> Result<(), StartError> {
    Err(StartError::Setting(reason.to_owned()))
}

/// Checks that each value is within its range, and fits the others.
fn check_values(config: &Config) -> Result<(), StartError> {
    if config.memory_soft_limit > config.memory_hard_limit {
        return invalid_setting(
            "the soft memory limit is above the hard one: raise --memory-hard-limit, or leave out \
             --memory-soft-limit",
        );
    }
    if config.tick.is_zero()
        || config.election_timeout < config.heartbeat * 2
        || config.heartbeat < config.tick
    {
        return invalid_setting(
            "the election timeout must be at least two heartbeats, and a heartbeat at least one \
             tick",
        );
    }
    if config.election_timeout > Duration::from_secs(50) {
        return invalid_setting(
            "--election-timeout must be at most 50s, because no write succeeds for that long after \
             a leader has failed",
        );
    }
    if config.max_request_bytes == 0 || config.max_request_bytes > 64 << 20 {
        return invalid_setting("--max-request-bytes must be between 1 and 64MiB");
    }

    origin_check::validate_allowed_hosts(&config.allowed_hosts).map_err(StartError::Setting)?;
    ProbePolicy::new(&config.check_networks).map_err(StartError::Setting)?;

    let is_label =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !(1..64).contains(&config.consul_datacenter.len()) || !is_label(&config.consul_datacenter) {
        return invalid_setting(
            "--consul-datacenter must have 1 to 63 letters, digits, `-` and `_`",
        );
    }

    let shortest = config.zookeeper_min_session_timeout;
    let longest = config.zookeeper_max_session_timeout;
    if shortest.as_millis() == 0 || shortest > longest || longest.as_millis() > i32::MAX as u128 {
        return invalid_setting(
            "--zookeeper-min-session-timeout must be between 1ms and the maximum, which is at most \
             24d",
        );
    }

    if config.max_txn_ops == 0 {
        return invalid_setting("--max-txn-ops must be at least 1");
    }
    if config.max_txn_keys == 0 || config.max_txn_response_bytes == 0 {
        return invalid_setting("--max-txn-keys and --max-txn-answer-bytes must be at least 1");
    }

    // The memory budget must fit the largest watch event: an event may hold two values and needs
    // three times its size until it is sent, and a single connection gets only half of the budget.
    if config.http.buffer_bytes_max < 16 * config.max_request_bytes as usize {
        return invalid_setting(
            "--memory-buffer-limit must be at least sixteen times --max-request-bytes",
        );
    }

    if let Err(reason) = Jwt::of(&config.auth_token) {
        return Err(StartError::Unavailable(format!("--auth-token: {reason}")));
    }
    if !(4..=31).contains(&config.bcrypt_cost) {
        return invalid_setting("--bcrypt-cost must be between 4 and 31");
    }
    if config.audit_log.is_none() && (config.audit_reads || config.audit_required) {
        return invalid_setting("--audit-reads and --audit-required need --audit-log FILE");
    }
    if config.max_watch_streams == 0 {
        return invalid_setting("--max-watch-streams must be at least 1");
    }
    Ok(())
}

/// Checks that this member and the others, from the join token or the flags, can reach each other.
fn check_addresses(config: &Config, is_secure: bool) -> Result<(), StartError> {
    let (own, others) = match &config.join {
        Some(token) => {
            let token = JoinToken::decode(token).map_err(StartError::Join)?;
            if token.tls && config.peer_tls.is_none() {
                return invalid_setting(
                    "the members of this cluster use certificates: add --peer-cert, --peer-key and \
                     --peer-ca",
                );
            }
            (token.peer, token.others)
        }
        None => {
            let (own, others): (Vec<_>, Vec<_>) =
                static_members(config)?.into_iter().partition(|(_, name, _)| *name == config.name);
            (own.into_iter().next().map_or_else(String::new, |(.., address)| address), others)
        }
    };

    if config.cluster.len() > 1 || config.join.is_some() {
        for address in config.peer_addresses() {
            peer_listen_address(config, address, is_secure)?;
        }
    }
    if advertise::resolve(&config.peer_listen)?.port() == 0 {
        return invalid_setting(
            "--peer-listen needs a fixed port, because other members must know it",
        );
    }

    advertise::check_reachable(config, &own, &others)?;
    advertise::check_advertised("--advertise", config.advertise.as_ref())?;
    advertise::check_advertised("--peer-advertise", config.peer_advertise.as_ref())
}

/// The members of a statically configured cluster: id, name and address.
pub(crate) fn static_members(
    config: &Config,
) -> Result<Vec<(MemberId, String, String)>, StartError> {
    let wrong = |reason: String| StartError::Cluster(reason);
    let mut members: Vec<(MemberId, String, String)> = Vec::new();
    for entry in &config.cluster {
        let (name, address) = entry.split_once('=').ok_or_else(|| {
            wrong(format!("`{entry}` is not a member: use name=host:port, separated by commas"))
        })?;
        let address = strip_scheme(address);
        if is_unspecified(address) {
            return Err(wrong(format!(
                "`{entry}` is not an address where others can reach {name}: use its own address"
            )));
        }
        let has_port =
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if name.is_empty() || !has_port {
            return Err(wrong(format!("`{entry}` is not a member: use name=host:port")));
        }
        if members.iter().any(|(_, known, at)| known == name || at == address) {
            return Err(wrong(format!("`{entry}` has the name or the address of another member")));
        }
        members.push((member_id(name, &config.cluster_token), name.to_owned(), address.to_owned()));
    }

    // Without a list, this member is a cluster of its own.
    if members.is_empty() {
        members.push((
            member_id(&config.name, &config.cluster_token),
            config.name.clone(),
            advertise::peer_address(config)?,
        ));
    }

    // `--peer-advertise` overrides this member's address in the list.
    if config.peer_advertise.is_some()
        && let Some((_, _, address)) = members.iter_mut().find(|(_, name, _)| *name == config.name)
    {
        *address = advertise::peer_address(config)?;
    }

    if !members.iter().any(|(_, name, _)| *name == config.name) {
        return Err(wrong(format!(
            "this member's name `{}` is not in the list: set it with --name",
            config.name
        )));
    }
    Ok(members)
}

/// Resolves a peer listen address, if it is allowed. `is_secure` means that peers use TLS.
pub(crate) fn peer_listen_address(
    config: &Config,
    address: &str,
    is_secure: bool,
) -> Result<SocketAddr, StartError> {
    let address = advertise::resolve(address)?;
    if !address.ip().is_loopback()
        && !is_secure
        && !config.insecure
        && config.as_zookeeper.is_none()
    {
        return Err(StartError::PeerNotLoopback { address });
    }
    Ok(address)
}

/// Who a member is, and which cluster it belongs to.
struct Membership {
    id: MemberId,
    cluster_token: String,
    /// The members that are known at the start, including this one: id, name and address.
    peers: Vec<(MemberId, String, String)>,
    join: Option<tenure_replica::Join>,
}

/// Determines the membership from the join token or else the flags, and from the data directory.
fn membership(config: &Config, disk: &mut FsDisk) -> Result<Membership, StartError> {
    let owner = tenure_replica::owner_of(disk, &config.name)?;
    match &config.join {
        Some(token) => membership_from_token(config, token, owner.map(|(id, _)| id)),
        None => membership_from_flags(config, owner),
    }
}

/// The membership of a member with a join token, which comes from an operator or from a rejoin
/// after data loss. `stored_id` is the id in its data directory, if it has run before.
fn membership_from_token(
    config: &Config,
    token: &str,
    stored_id: Option<MemberId>,
) -> Result<Membership, StartError> {
    let token = JoinToken::decode(token).map_err(StartError::Join)?;
    if token.name != config.name {
        let reason =
            format!("the token is for a member called `{}`: start it with --name {0}", token.name);
        return Err(StartError::Join(reason));
    }

    // A member that has rejoined since the token was issued has a new id, and must not use the
    // token to join again.
    let rejoined_id = stored_id.filter(|id| RejoinRequest::is_new_id(*id));
    let id = rejoined_id.unwrap_or(token.member);
    let join = (id == token.member).then(|| token.join());

    // With `--cluster`, the member's address is the one in that list, which a rejoin has copied
    // into the token.
    let address =
        if config.cluster.is_empty() { advertise::peer_address(config)? } else { token.peer };
    let peers = vec![(id, config.name.clone(), address)];
    Ok(Membership { id, cluster_token: token.cluster_token, peers, join })
}

/// The membership of a member without a join token. `owner` has the member id and the cluster token
/// in its data directory, if it has run before.
fn membership_from_flags(
    config: &Config,
    owner: Option<(MemberId, String)>,
) -> Result<Membership, StartError> {
    let derived_id = member_id(&config.name, &config.cluster_token);
    let mut peers = static_members(config)?;
    let Some((stored_id, stored_token)) = owner.filter(|(id, _)| *id != derived_id) else {
        let cluster_token = config.cluster_token.clone();
        return Ok(Membership { id: derived_id, cluster_token, peers, join: None });
    };

    // The directory has another id than the flags imply, for example because the member once joined
    // with a token. It keeps that id.
    for (id, ..) in &mut peers {
        if *id == derived_id {
            *id = stored_id;
        }
    }

    // An explicit `--cluster-token` stays, so that another cluster's directory is refused.
    let is_explicit = config.cluster_token != DEFAULT_CLUSTER_TOKEN;
    let cluster_token = if is_explicit { config.cluster_token.clone() } else { stored_token };
    Ok(Membership { id: stored_id, cluster_token, peers, join: None })
}

/// Translates the member's settings into those of the replica.
pub(crate) fn member_config(
    config: &Config,
    disk: &mut FsDisk,
    address: SocketAddr,
    ports: Vec<u16>,
) -> Result<tenure_replica::Config, StartError> {
    let Membership { id, cluster_token, peers, join } = membership(config, disk)?;

    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(StartError::Random)?;
    let random_number = || getrandom::u64().map_err(StartError::Random);
    let ticks = |length: Duration| (length.as_millis() / config.tick.as_millis()).max(1);
    let absolute_dir = std::path::absolute(&config.data_dir);

    Ok(tenure_replica::Config {
        data_dir: absolute_dir.as_ref().unwrap_or(&config.data_dir).display().to_string(),
        cluster_token,
        peers,
        join,
        bootstrap_with_majority: config.bootstrap_with_majority || config.as_etcd.is_some(),
        restore_with_majority: config.bootstrap_with_majority,
        founding_obstacle: crate::founding::first_obstacle(config),
        release: tenure_runtime::build::release_and_build(),
        clients: advertise::client_urls(config, address),
        ports,
        peer_port: advertise::resolve(&config.peer_listen)?.port(),
        tick_ms: config.tick.as_millis() as u64,
        election_ticks: ticks(config.election_timeout) as _,
        heartbeat_ticks: ticks(config.heartbeat) as _,
        seed: random_number()?,
        snapshot_log_bytes: config.snapshot_log_bytes,
        disk_reserve_bytes: config.disk_reserve,
        // Allow some overhead: the APIs already check the size of incoming requests, and stored
        // keys are a little longer.
        max_request_bytes: (config.max_request_bytes as usize + MESSAGE_OVERHEAD_BYTES)
            .min(64 << 20),
        memory: MemoryLimits { soft: config.memory_soft_limit, hard: config.memory_hard_limit },
        autocompact: autocompact(config),
        ..tenure_replica::Config::alone(id, &config.name, random_number()?, random)
    })
}

/// The automatic compaction policy. In etcd mode, memory pressure never triggers compaction: writes
/// are refused instead.
fn autocompact(config: &Config) -> Option<AutoCompact> {
    let keep = |history: Duration, keep_revisions, history_share_percent| AutoCompact {
        keep_ms: history.as_millis() as u64,
        keep_revisions,
        history_share_percent,
    };
    match config.as_etcd.as_ref().map(|etcd| etcd.compaction) {
        None => Some(keep(config.history, config.history_revisions, config.history_share_percent)),
        Some(None) => None,
        Some(Some(Compaction::Periodic(history))) => Some(keep(history, 0, 100)),
        // Compact only as often as etcd does: clients that paginate or reconnect rely on the
        // history.
        Some(Some(Compaction::Revisions(revisions))) => {
            Some(keep(Duration::from_secs(300), revisions, 100))
        }
    }
}

/// Caps the number of client connections, to leave file descriptors for files, peers and health
/// checks.
pub(crate) fn max_client_connections(wanted: usize) -> usize {
    const RESERVED_FDS: u64 = 384;
    let Some(files) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current else {
        return wanted;
    };
    wanted.min((files - RESERVED_FDS.min(files / 2)) as usize).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_runtime::config::AsEtcd;

    #[test]
    fn history_is_kept_as_etcd_keeps_it() {
        let kept = |compaction| {
            let as_etcd = Some(AsEtcd { compaction, ..AsEtcd::default() });
            autocompact(&Config { as_etcd, ..Config::default() })
                .map(|keep| (keep.keep_ms, keep.keep_revisions))
        };
        assert_eq!(kept(None), None);
        assert_eq!(kept(Some(Compaction::Periodic(Duration::from_secs(60)))), Some((60_000, 0)));
        // Revision-based compaction also keeps five minutes of history, because a busy store
        // creates thousands of revisions per second.
        assert_eq!(kept(Some(Compaction::Revisions(1_000))), Some((300_000, 1_000)));
    }
}
