//! Changes the table of members, and waits until the leader has carried out the change.
//!
//! The native API, etcd's Cluster service and Consul's operator API share these steps.

use std::time::Duration;

use tenure_machine::{MemberId, MemberRecord, Op, OpReply, Rejection, Txn};
use tenure_replica::{Status, is_unspecified};

use crate::Context;
use crate::driver::handle::{Consistency, RequestError};

/// How long a call waits for the leader to apply a committed membership change to the Raft
/// configuration.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Proposes a membership change, and returns the member's updated record.
pub async fn change(
    context: &Context,
    op: Op,
) -> Result<Result<MemberRecord, Rejection>, RequestError> {
    let reply = context.write(Txn::of(op)).await?;
    match reply.result.map(|mut done| done.results.pop()) {
        Ok(Some(OpReply::Member(record))) => Ok(Ok(*record)),
        Ok(_) => {
            tracing::error!("the state machine returned a reply of the wrong kind");
            Err(RequestError::Unknown)
        }
        Err(rejection) => Ok(Err(rejection)),
    }
}

/// Polls this member's status until `holds` is true. Returns false if the timeout `limit` expires
/// first.
pub async fn wait_until(
    context: &Context,
    limit: Duration,
    holds: impl Fn(&Status) -> bool + Copy + Send + 'static,
) -> Result<bool, RequestError> {
    let end = tokio::time::Instant::now() + limit;
    loop {
        if context.query(Consistency::Stale, move |view| holds(&view.member.status())).await? {
            return Ok(true);
        }
        if tokio::time::Instant::now() >= end {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Refuses to remove a running voter if the remaining voters would have no quorum. After that, no
/// change could commit, not even a change that undoes the removal.
pub fn check_quorum_without(status: &Status, id: MemberId) -> Result<(), String> {
    let voters = status.members.iter().filter(|peer| is_voter(status, peer.record.id));
    let (up, down): (Vec<_>, Vec<_>) =
        voters.partition(|peer| peer.is_connected || peer.record.id == status.member);
    let Some(leaving) = up.iter().find(|peer| peer.record.id == id) else { return Ok(()) };

    let up = up.len() - 1;
    let down: Vec<_> = down.iter().map(|peer| &*peer.record.name).collect();
    if down.is_empty() || up > down.len() {
        return Ok(());
    }
    Err(format!(
        "without member `{}` only {up} of {} voters would be up, which is not a majority: first \
         start, replace or remove {}",
        leaving.record.name,
        up + down.len(),
        down.join(", ")
    ))
}

pub fn is_voter(status: &Status, id: MemberId) -> bool {
    status.voters.contains(&id)
}

/// True if the member is neither in the configuration nor about to join it.
pub fn is_removed(status: &Status, id: MemberId) -> bool {
    status.members.iter().all(|peer| peer.record.id != id)
}

/// Extracts `host:port` from an address that may begin with a scheme.
pub fn host_port(text: &str) -> Option<&str> {
    let plain = crate::strip_scheme(text);
    let plain = plain.strip_suffix('/').unwrap_or(plain);
    let (host, port) = plain.rsplit_once(':')?;
    let is_host = !host.is_empty()
        && !host.contains(['/', '@', '?', '#', ',', '='])
        && !host.contains(char::is_whitespace);
    (is_host && port.parse::<u16>().is_ok() && !is_unspecified(plain)).then_some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_members() {
        for (text, expected) in [
            ("10.0.0.1:2380", Some("10.0.0.1:2380")),
            ("http://db-1.example:2380", Some("db-1.example:2380")),
            ("https://[::1]:2380/", Some("[::1]:2380")),
            ("", None),
            ("db-1", None),
            (":2380", None),
            ("db-1:", None),
            ("db-1:0", None),
            ("0.0.0.0:2380", None),
            ("http://[::]:2380", None),
            ("db-1:70000", None),
            ("unix://x:1", None),
            ("a=b:1", None),
            ("a b:1", None),
            ("http://x:1/path", None),
        ] {
            assert_eq!(host_port(text), expected, "{text}");
        }
    }
}
