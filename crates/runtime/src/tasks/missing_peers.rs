//! Logs which members are missing while this member has no majority.
//!
//! The first line comes after two seconds, the next ones at growing intervals. So an operator who
//! starts three machines one after the other sees which are missing and why, and the log of a long
//! outage stays short.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tenure_machine::MemberId;
use tenure_replica::{Alarm, Status};

use crate::driver::handle::{Consistency, Handle};
use crate::peers::{LinkStats, Peers};
use crate::tasks::quorum_loss::has_majority;

/// The delay before the first warning. It is longer than an election takes.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(2);
const WARNING_INTERVAL_MAX: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Logs the missing peers whenever the majority is lost. Runs until the member stops.
pub async fn watch(handle: Handle, peers: Arc<OnceLock<Peers>>) {
    let mut next_warning: Option<(tokio::time::Instant, Duration)> = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Ok(status) = handle.query(Consistency::Stale, |view| view.member.status()).await else {
            return;
        };
        if has_majority(&status) {
            next_warning = None;
            continue;
        }
        let now = tokio::time::Instant::now();
        let (at, pause) =
            next_warning.get_or_insert((now + FIRST_WARNING_AFTER, FIRST_WARNING_AFTER * 5));
        if now >= *at {
            let links = peers.get().map_or_else(Vec::new, |peers| peers.stats().links);
            tracing::warn!("{}", describe_missing(&status, &links));
            *at = now + *pause;
            *pause = (*pause * 2).min(WARNING_INTERVAL_MAX);
        }
    }
}

/// The line for the log: what this member waits for, and which members it cannot reach.
fn describe_missing(status: &Status, links: &[LinkStats]) -> String {
    // A joining member knows no voters yet: any member on its list may bring it up to date.
    let is_joining = status.voters.is_empty();
    let is_wanted = |id: &MemberId| is_joining || status.voters.contains(id);
    let (connected, missing): (Vec<_>, Vec<_>) =
        links.iter().filter(|link| is_wanted(&link.member)).partition(|link| link.is_connected);

    // Every message ends with the list of missing members.
    let describe = |link: &&LinkStats| {
        let trouble = if link.last_error.is_empty() { "not tried yet" } else { &link.last_error };
        format!("{} at {} ({trouble})", link.name, link.address)
    };
    let mut missing: Vec<String> = missing.iter().map(describe).collect();
    missing.sort();
    let missing = if missing.is_empty() {
        String::new()
    } else {
        format!("; no connection with {}", missing.join(", "))
    };

    // A join or an alarm explains the wait better than a count of the voters.
    if is_joining {
        return format!("waiting for the cluster to accept this member{missing}");
    }
    for alarm in &status.alarms {
        let (absent, reason) = match alarm {
            Alarm::NotFounded { .. } | Alarm::FirstStart { is_restore: true, .. } => {
                return format!("{alarm}{missing}");
            }
            Alarm::FirstStart { absent, .. } => (absent, "a first start needs all listed members"),
            Alarm::LogIncomplete { absent, .. } if !absent.is_empty() => {
                (absent, "this member's log was cut")
            }
            _ => continue,
        };
        return format!("waiting for {}, because {reason}{missing}", absent.join(" and "));
    }

    let is_voter = status.voters.contains(&status.member);
    let present = connected.len() + usize::from(is_voter);
    let all = status.voters.len();
    let quorum = all / 2 + 1;
    format!(
        "waiting for a majority: {present} of {all} members are here, {quorum} are needed{missing}"
    )
}
