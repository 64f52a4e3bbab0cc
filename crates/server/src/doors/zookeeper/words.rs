//! The commands of four letters that monitoring tools send instead of a first message.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use tenure_replica::Role;

use super::{End, ZooKeeper};
use crate::core::handle::View;

const WORDS: [&str; 11] = ["ruok", "srvr", "stat", "mntr", "isro", "conf", "envi", "wchs", "crst", "cons", "dump"];

/// Clients decide by this number what they may ask for.
const VERSION: &str = concat!("3.9.4-tenure-", env!("CARGO_PKG_VERSION"));

/// The command that these bytes are. A length of a message never has four letters.
pub(super) fn of(head: [u8; 4]) -> Option<&'static str> {
    WORDS.into_iter().find(|word| *word.as_bytes() == head)
}

pub(super) async fn answer(word: &str, server: &ZooKeeper) -> Result<String, End> {
    match word {
        "ruok" => return Ok("imok".to_owned()),
        // These would show what belongs to other clients.
        "cons" | "dump" => return Ok(format!("{word} is not executed because it is not in the whitelist.\n")),
        _ => {}
    }
    let own = server.context.clone().into_member();
    let read = |view: &View<'_>| {
        let status = view.member.status();
        let mode = match status.role {
            _ if status.voters.len() == 1 => "standalone",
            Role::Leader => "leader",
            _ => "follower",
        };
        let nodes = view.machine.node_count();
        (mode, nodes, view.machine.revision().0, status.name)
    };
    let (mode, nodes, zxid, name) = own.heavy_query(true, read).await?;
    let load = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
    let facts = &server.facts;
    let (received, sent) = (load(&facts.received), load(&facts.sent));
    // Whole milliseconds, as older clients expect.
    let (mean, longest) = (load(&facts.total) / received.max(1) / 1_000, load(&facts.longest) / 1_000);
    let connections = own.settings.zookeeper.connections.get();
    let mut out = String::new();
    // Writing to a text cannot fail.
    let _ = match word {
        "isro" => write!(out, "rw"),
        "envi" => writeln!(out, "Environment:\nzookeeper.version={VERSION}, built on 2026-01-01 00:00 UTC"),
        "wchs" => {
            writeln!(
                out,
                "{connections} connections watching {0} paths\nTotal watches:{0}",
                own.settings.zookeeper.watches.get()
            )
        }
        "crst" => {
            for count in [&facts.received, &facts.sent, &facts.longest, &facts.total] {
                count.store(0, Ordering::Relaxed);
            }
            writeln!(out, "Connection stats reset.")
        }
        "conf" => writeln!(
            out,
            "clientPort={}\ndataDir={}\ntickTime=2000\nminSessionTimeout={}\nmaxSessionTimeout={}\nserverId={name}",
            server.address.port(),
            own.settings.data_dir.display(),
            super::TIMEOUT_MS.start(),
            super::TIMEOUT_MS.end(),
        ),
        "mntr" => {
            let lines = [
                ("version", VERSION.to_owned()),
                ("server_state", mode.to_owned()),
                ("avg_latency", mean.to_string()),
                ("max_latency", longest.to_string()),
                ("min_latency", "0".to_owned()),
                ("packets_received", received.to_string()),
                ("packets_sent", sent.to_string()),
                ("num_alive_connections", connections.to_string()),
                ("znode_count", nodes.to_string()),
                ("watch_count", own.settings.zookeeper.watches.get().to_string()),
            ];
            lines.iter().try_for_each(|(key, value)| writeln!(out, "zk_{key}\t{value}"))
        }
        _ => writeln!(
            out,
            "Zookeeper version: {VERSION}, built on 01/01/2026 00:00 GMT\nLatency min/avg/max: 0/{mean}/{longest}\n\
             Received: {received}\nSent: {sent}\nConnections: {connections}\nOutstanding: 0\nZxid: {zxid:#x}\n\
             Mode: {mode}\nNode count: {nodes}",
        ),
    };
    Ok(out)
}
