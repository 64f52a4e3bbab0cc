//! ZooKeeper's four-letter words: commands that monitoring tools send instead of a connect request.

use std::sync::atomic::Ordering;

use tenure_replica::{Health, Role, Status};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::tasks::quorum_loss::has_majority;

use crate::ZooKeeperApi;

/// The commands that are served. They need no login.
pub const WORDS: [&str; 9] =
    ["ruok", "srvr", "stat", "mntr", "isro", "conf", "envi", "wchs", "crst"];
/// The commands that are rejected, because they expose other clients' data or reset shared
/// statistics.
const REFUSED: [&str; 8] = ["cons", "dump", "wchc", "wchp", "dirs", "srst", "gtmk", "hash"];

/// The version reported to clients, which use it to detect the supported features.
const VERSION: &str = concat!("3.9.4-tenure-", env!("CARGO_PKG_VERSION"));
/// The response while this member is not serving requests. Monitoring tools match the exact text.
const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";

/// Parses the first four bytes of a connection as a command. A valid frame length never consists of
/// four letters.
pub(crate) fn parse(head: [u8; 4]) -> Option<&'static str> {
    WORDS.into_iter().chain(REFUSED).find(|word| *word.as_bytes() == head)
}

pub(crate) async fn respond(word: &str, server: &ZooKeeperApi) -> Result<String, RequestError> {
    let is_allowed = server
        .allowed_words
        .as_ref()
        .is_none_or(|words| words.iter().any(|allowed| allowed == word));
    if REFUSED.contains(&word) || !is_allowed {
        return Ok(format!("{word} is not executed because it is not in the whitelist.\n"));
    }

    Ok(match word {
        "ruok" => "imok".to_owned(),
        "envi" => {
            format!("Environment:\nzookeeper.version={VERSION}, built on 2026-01-01 00:00 UTC\n")
        }
        // Nothing to reset: Tenure keeps no per-connection statistics.
        "crst" => "Connection stats reset.\n".to_owned(),
        "conf" => format!(
            "clientPort={}\ndataDir={}\ntickTime=2000\nmaxClientCnxns={}\nminSessionTimeout={}\n\
             maxSessionTimeout={}\nserverId={}\n",
            server.address.port(),
            server.context.settings.data_dir.display(),
            server.per_address_max.map_or(0, u32::from),
            server.timeouts.start(),
            server.timeouts.end(),
            server.context.settings.name,
        ),
        _ => render_stats(word, server).await?,
    })
}

/// Responds to the words that report this member's state, in ZooKeeper's text formats: `isro`,
/// `wchs`, `mntr`, `srvr` and `stat`.
async fn render_stats(word: &str, server: &ZooKeeperApi) -> Result<String, RequestError> {
    let context = server.context.clone().into_member();
    let read = |view: &View<'_>| {
        let View { member, machine, .. } = view;
        (
            member.status(),
            member.health(),
            machine.znode_count(),
            machine.ephemeral_znode_count(),
            machine.revision().0,
        )
    };
    let (status, health, nodes, ephemerals, zxid) = context.query(Consistency::Stale, read).await?;
    if !has_majority(&status) {
        return Ok(if word == "isro" { "null" } else { NOT_SERVING }.to_owned());
    }

    let mode = match status.role {
        // The membership table is briefly empty after the first election.
        _ if status.voters.len() + status.learners.len() <= 1 => "standalone",
        Role::Leader => "leader",
        _ => "follower",
    };

    let metrics = &server.metrics;
    let stats = context.stats();
    let received = metrics.received.get();
    let sent = metrics.sent.get();
    let connections = metrics.connections.get();
    // Whole milliseconds, as older clients expect.
    let mean = metrics.latency.get() / received.max(1) / 1_000;
    let longest = metrics.latency_max.load(Ordering::Relaxed) / 1_000;
    let watches = stats.znode_watches;
    let outstanding = (status.queued + status.proposed) as u64;

    Ok(match word {
        "isro" => "rw".to_owned(),
        "wchs" => {
            format!("{connections} connections watching {watches} paths\nTotal watches:{watches}\n")
        }
        "mntr" => {
            let mut numbers = vec![
                ("avg_latency", mean),
                ("max_latency", longest),
                ("min_latency", 0),
                ("packets_received", received),
                ("packets_sent", sent),
                ("num_alive_connections", connections),
                ("connection_rejected", metrics.refused_connections.get()),
                ("outstanding_requests", outstanding),
                ("znode_count", nodes),
                ("watch_count", watches),
                ("ephemerals_count", ephemerals),
                ("approximate_data_size", stats.memory.used),
                ("uptime", context.settings.started.elapsed().as_millis() as u64),
                ("health_level", health.level as u64),
            ];
            let (open, limit) = tenure_runtime::metrics::file_descriptors();
            numbers.extend(open.map(|open| ("open_file_descriptor_count", open)));
            numbers.extend(limit.map(|limit| ("max_file_descriptor_count", limit)));
            if mode != "standalone" {
                numbers.push(("quorum_size", status.voters.len() as u64));
            }
            if mode == "leader" {
                numbers.extend(leader_numbers(&status, &health));
            }

            let lines: String =
                numbers.iter().map(|(name, number)| format!("zk_{name}\t{number}\n")).collect();
            // Readiness probes wait for `broadcast`, the phase in which a server handles requests.
            let phase = match mode {
                "leader" => "zk_peer_state\tleading - broadcast\n",
                "follower" => "zk_peer_state\tfollowing - broadcast\n",
                _ => "",
            };
            format!("zk_version\t{VERSION}\nzk_server_state\t{mode}\n{phase}{lines}")
        }
        _ => format!(
            "Zookeeper version: {VERSION}, built on 01/01/2026 00:00 GMT\n\
             {}Latency min/avg/max: 0/{mean}/{longest}\nReceived: {received}\nSent: {sent}\n\
             Connections: {connections}\nOutstanding: {outstanding}\nZxid: {zxid:#x}\n\
             Mode: {mode}\nNode count: {nodes}\n",
            if word == "stat" { "Clients:\n\n" } else { "" },
        ),
    })
}

/// The lines of `mntr` that only a leader reports.
fn leader_numbers(status: &Status, health: &Health) -> [(&'static str, u64); 4] {
    let others = status.members.iter().filter(|peer| peer.record.id != status.member);
    let followers =
        others.filter(|peer| peer.is_connected && status.voters.contains(&peer.record.id));
    let followers = followers.count() as u64;
    [
        ("followers", followers),
        ("learners", followers),
        ("synced_followers", health.synced_voters.saturating_sub(1) as u64),
        // The leader has no queue in which a follower's `sync` could wait.
        ("pending_syncs", 0),
    ]
}
