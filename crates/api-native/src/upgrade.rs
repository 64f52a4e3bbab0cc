//! The end of an upgrade: an operator raises the cluster version.
//!
//! Until then a new release follows the rules and writes the formats of the old one, so every
//! member can go back. Nothing raises the version automatically, except in a new cluster.

use tenure_machine::{Op, Txn};
use tenure_replica::{Alarm, PeerStatus, Status};
use tenure_runtime::driver::handle::View;
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::members::{failed, rejected};
use crate::sessions::query;
use crate::{ApiError, invalid_field};

fn started(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    status.members.iter().filter(|peer| peer.record.has_registered())
}

/// The newest cluster version that all members support, and the newest that any does.
fn supported(status: &Status) -> Option<(u16, u16)> {
    let versions = || started(status).map(|peer| peer.record.cluster_version);
    versions().min().zip(versions().max())
}

/// Describes an upgrade that is not finished. Empty if there is none.
pub(crate) fn describe(status: &Status, cluster_version: u16) -> String {
    let mut releases = started(status).map(|peer| &peer.record.release);
    let is_mixed = releases.next().is_some_and(|first| releases.any(|other| other != first));
    let states_differ =
        status.alarms.iter().any(|alarm| matches!(alarm, Alarm::StatesDiffer { .. }));
    let has_older_backup = started(status).any(|peer| peer.has_older_backup);
    match supported(status) {
        _ if cluster_version == 0 || states_differ => String::new(),
        Some((by_all, _)) if by_all > cluster_version && has_older_backup => {
            "in progress; a backup process still runs the previous release".to_owned()
        }
        Some((by_all, _)) if by_all > cluster_version => format!(
            "not finished, so every member can still go back to the previous release. `tenure \
             upgrade finish` turns on cluster version {by_all}, and ends that"
        ),
        _ if is_mixed => {
            "in progress; every member can still go back to the previous release".to_owned()
        }
        _ => String::new(),
    }
}

/// The version to which the cluster can be raised, or why it cannot.
fn target(status: &Status, cluster_version: u16) -> Result<u16, String> {
    let (by_all, by_any) = supported(status).unwrap_or_default();
    if by_any <= cluster_version {
        return Ok(cluster_version);
    }
    let names = |selects: &dyn Fn(&PeerStatus) -> bool| {
        let names =
            status.members.iter().filter(|peer| selects(peer)).map(|peer| &*peer.record.name);
        Some(names.collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
    };
    // A member that is down may be on its way back to the old release.
    if let Some(down) =
        names(&|peer| !(peer.is_connected && peer.is_synced && peer.record.has_registered()))
    {
        return Err(format!(
            "the upgrade cannot finish while members are down or behind: start or remove {down}"
        ));
    }
    if let Some(old) = names(&|peer| peer.record.cluster_version < by_any) {
        return Err(format!(
            "the upgrade cannot finish while members run an older release: upgrade {old}"
        ));
    }

    // Such a process could not verify what it stores from now on.
    if let Some(followed) = names(&|peer| peer.has_older_backup) {
        return Err(format!(
            "the upgrade cannot finish while a backup process runs an older release: restart the \
             `tenure backup run` that is connected to {followed} with the new one"
        ));
    }
    Ok(by_all)
}

pub(crate) async fn finish(
    context: Context,
    _: v1::FinishUpgradeRequest,
) -> Result<v1::FinishUpgradeReply, ApiError> {
    let read = |view: &View<'_>| {
        let version = view.machine.cluster_version();
        (version, target(&view.member.status(), version))
    };
    let (previous, to) = query(&context, Consistency::Linearizable, read).await?;
    let to = to.map_err(|reason| invalid_field("members", reason))?;
    // Even without a change, this checks the caller's permission.
    let reply = context
        .write(Txn::of(Op::RaiseVersion { to }))
        .await
        .map_err(|failure| failed(&failure))?;
    reply.result.map_err(|rejection| rejected(&context, &rejection))?;
    Ok(v1::FinishUpgradeReply { cluster_version: to.into(), previous_version: previous.into() })
}
