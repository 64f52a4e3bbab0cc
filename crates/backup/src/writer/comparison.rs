//! Compares the backup's history with the cluster's, and reports the forks.
//!
//! After a start of the cluster, new work waits for this comparison. But listing a day's log in S3
//! takes seconds, so two shortcuts come before `compare_chains`:
//!
//! - The process asks each chain for a single segment beyond the cluster's restart.
//! - A process that has kept running also compares the cluster with what it has received. If the
//!   store is slow or down, that is enough.
//!
//! A rollback is always reported before the comparison is, so no work slips through in between.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure_wire::tenure::v1::{self, LogEntry, SnapshotFollowReply};
use tokio::time::{Instant, sleep, timeout};

use super::{Environment, Writer, brief, lock};
use crate::Error;
use crate::chain::{Chain, any_segment};
use crate::expiry::Histories;
use crate::forks::{Fork, Lineage, find_fork, heads};
use crate::replay::digest_of;

/// How long a rollback waits for the full comparison, which knows best which chain to restore.
const LISTING_PATIENCE: Duration = Duration::from_secs(2);
/// How long a running process makes the cluster wait for a sample.
const SAMPLE_PATIENCE: Duration = Duration::from_millis(300);

/// What the store has beyond the restarts that are not compared yet.
pub(super) enum Sample {
    Nothing,
    Rollback(Fork, Box<Chain>),
    /// A fork without writes. Its chain cannot be continued, but nothing is lost.
    AbandonedStart(Fork),
    /// Only the full comparison can tell.
    Unclear,
}

impl Sample {
    pub(super) fn fork(&self) -> Option<Fork> {
        match self {
            Self::Rollback(fork, _) | Self::AbandonedStart(fork) => Some(*fork),
            Self::Nothing | Self::Unclear => None,
        }
    }
}

/// The result of comparing all chains with the cluster.
#[derive(Default)]
pub(super) struct Comparison {
    /// The cluster at that time, without entries.
    pub(super) cluster: SnapshotFollowReply,
    /// The newest stored entry that the cluster has too.
    pub(super) shared_index: u64,
    /// The chains of the cluster's history that know its newest restart.
    pub(super) current: BTreeSet<String>,
    histories: Histories,
}

/// Why a chain has entries that the cluster lacks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ForkCause {
    Rollback,
    DiskClone,
    OlderRestore,
    LaterRestore,
    Unknown,
}

impl ForkCause {
    fn explanation(self) -> &'static str {
        match self {
            Self::Rollback => {
                "the members have started from old or cloned disks, so new work waits"
            }
            Self::DiskClone => {
                "members with copies of its disks seem to have made them, so it keeps serving"
            }
            Self::OlderRestore => {
                "it was restored from an older state, perhaps on purpose, so it keeps serving"
            }
            Self::LaterRestore => {
                "they belong to a later restore, which may have been a drill, so it keeps serving"
            }
            Self::Unknown => "no restart explains that, so it keeps serving",
        }
    }

    fn to_message(self) -> v1::BackupForkCause {
        match self {
            Self::Rollback => v1::BackupForkCause::Rollback,
            Self::DiskClone => v1::BackupForkCause::DiskClone,
            Self::LaterRestore => v1::BackupForkCause::LaterRestore,
            Self::OlderRestore | Self::Unknown => v1::BackupForkCause::MaybeLost,
        }
    }
}

impl<E: Environment> Writer<E> {
    /// Has the cluster learn that it need not wait for this backup any longer.
    pub(super) fn report_comparison(&self, cluster: &SnapshotFollowReply) {
        let restart = Some(newest_restart(cluster).id);
        let mut report = lock(&self.report);
        if report.compared_restart == restart {
            return;
        }

        report.compared_restart = restart;
        report.compared_at = Some(Instant::now());
        report.is_urgent = true;
        self.has_compared.notify_one();
    }

    // The shortcuts.

    /// Compares the histories if the cluster has restarted while this process was running. Fails
    /// with `Damaged` if `chain` must end. Another cluster or restore is left to `compare_chains`.
    pub(super) async fn compare_after_restart(
        &self,
        cluster: &SnapshotFollowReply,
        chain: &str,
    ) -> Result<(), Error> {
        if lock(&self.report).compared_restart == Some(newest_restart(cluster).id) {
            return Ok(());
        }
        let known = lock(&self.progress).cluster.clone();
        let last_index = lock(&self.progress).last_write;
        if (known.cluster_id, known.restored_at) != (cluster.cluster_id, cluster.restored_at) {
            return Ok(());
        }

        if let Some(fork) = find_fork(&cluster.restarts, &known.restarts, last_index) {
            // After an earlier rollback, another chain is the one to restore.
            let has_lost_writes = !fork.keeps_writes(known.last_write_id);
            if fork.is_rollback_of(cluster) && has_lost_writes && !known.is_rolled_back {
                let chain = Chain { name: chain.to_owned(), last_index, ..Chain::default() };
                self.report_fork(cluster.cluster_id, fork.id, &chain, ForkCause::Rollback).await?;
            }
            return Err(forked_at(fork));
        }

        // A second writer may have stored more than this one has received.
        let sample = self.sample(cluster, newest_restart(&known).index);
        if let Ok(Ok(sample)) = timeout(SAMPLE_PATIENCE, sample).await
            && let Some(fork) = sample.fork()
        {
            return Err(forked_at(fork));
        }
        self.report_comparison(cluster);
        Ok(())
    }

    /// Compares the histories from a sample, while `compare_chains` still lists them.
    pub(super) async fn compare_sample(&self, cluster: &SnapshotFollowReply) -> Result<(), Error> {
        let compared_index = cluster.backup.as_ref().map_or(0, |backup| backup.compared_index);
        match self.sample(cluster, compared_index).await? {
            Sample::Nothing => self.report_comparison(cluster),
            Sample::Rollback(fork, chain) => {
                sleep(LISTING_PATIENCE).await;
                self.report_fork(cluster.cluster_id, fork.id, &chain, ForkCause::Rollback).await?;
            }
            Sample::AbandonedStart(_) | Sample::Unclear => {}
        }
        Ok(())
    }

    /// Looks for stored entries beyond the restarts that follow the entry `compared_index`.
    pub(super) async fn sample(
        &self,
        cluster: &SnapshotFollowReply,
        compared_index: u64,
    ) -> Result<Sample, Error> {
        let restarts = || cluster.restarts.iter().filter(|it| it.index > compared_index);
        let Some(first) = restarts().next() else { return Ok(Sample::Unclear) };

        let names = Chain::names(&self.store, &format!("{:016x}", cluster.cluster_id)).await?;
        let segments = names.iter().map(|name| any_segment(&self.store, name, first.index));
        let segments = try_join_all(segments).await?;
        if !names.is_empty() && segments.iter().all(Option::is_none) {
            return Ok(Sample::Nothing);
        }

        let mut sample = Sample::Unclear;
        for (name, mut next) in names.into_iter().zip(segments).rev() {
            while let Some(segment) = next {
                let chain =
                    Chain { name: name.clone(), last_index: segment.last, ..Chain::default() };
                let Some(lineage) = Lineage::at(&self.store, &chain, &segment).await? else {
                    break;
                };
                let is_rollback = |fork: &Fork| {
                    lineage.restored_at == cluster.restored_at
                        && restarts().any(|restart| restart.id == fork.id)
                        && fork.is_rollback_of(cluster)
                };
                let Some(fork) = lineage.fork_of_cluster(cluster).filter(is_rollback) else {
                    break;
                };
                if !fork.keeps_writes(lineage.last_write_id) {
                    return Ok(Sample::Rollback(fork, Box::new(chain)));
                }

                // So far the lost history has only starts, but writes may follow.
                sample = Sample::AbandonedStart(fork);
                next = any_segment(&self.store, &name, segment.last + 1).await?;
            }
        }
        Ok(sample)
    }

    // The full comparison.

    /// Finds the chains with entries that the cluster lacks, and reports them. The cluster then
    /// raises an alarm.
    pub(super) async fn compare_chains(
        &self,
        cluster_id: u64,
        chains: &[Chain],
    ) -> Result<Comparison, Error> {
        // Another writer may be adding entries, so the cluster is asked after the store. Its leader
        // confirms each response.
        let lineages = Lineage::read_all(&self.store, chains).await?;
        let (_, mut cluster) = self.open_log(0).await?;
        if cluster.cluster_id != cluster_id {
            return Err(Error::Unavailable("the member belongs to another cluster".to_owned()));
        }
        cluster.entries.clear();
        cluster.revocation_list.clear();

        let mut comparison = Comparison::default();
        let mut forks = BTreeMap::<_, Vec<_>>::new();
        for lineage in &lineages {
            if is_abandoned_start(lineage, &cluster) {
                comparison.histories.earlier.insert(lineage.chain.name.clone());
                continue;
            }
            match self.find_cause(&cluster, lineage, comparison.shared_index).await? {
                Some((id, cause)) => {
                    comparison.histories.forked.insert(lineage.chain.name.clone());
                    forks.entry((cause, id)).or_default().push(lineage.clone());
                }
                None => comparison.add_shared(lineage, &cluster),
            }
        }

        let of_later_restore =
            lineages.iter().filter(|lineage| lineage.restored_at > cluster.restored_at);
        let later_chain =
            of_later_restore.map(|lineage| lineage.chain).max_by_key(|chain| chain.last_index);
        for ((cause, id), lineages) in forks {
            let chain = &chain_to_name(cause, lineages, later_chain);
            let is_accepted = self.report_fork(cluster_id, id, chain, cause).await?;
            cluster.has_open_fork |= !is_accepted;
        }
        Ok(Comparison { cluster, ..comparison })
    }

    /// What the expiry must know about the other chains. `None` if all of them must stay, because
    /// the comparison fails, or a fork waits for an operator.
    pub(super) async fn settled_histories(&self, cluster: u64, own: &str) -> Option<Histories> {
        let comparison = self.compare_other_chains(cluster, own).await.ok()??;
        (!comparison.cluster.has_open_fork).then_some(comparison.histories)
    }

    /// Runs `compare_chains`, unless `own` is the only chain.
    pub(super) async fn compare_other_chains(
        &self,
        cluster: u64,
        own: &str,
    ) -> Result<Option<Comparison>, Error> {
        if Chain::names(&self.store, own).await? == [own] {
            return Ok(None);
        }
        let chains = Chain::of_cluster(&self.store, own).await?;
        self.compare_chains(cluster, &chains).await.map(Some)
    }

    /// Finds out whether a chain has left the cluster's history, and why. The number identifies the
    /// fork in a report. `shared_index` is the newest entry that older chains share with the
    /// cluster.
    async fn find_cause(
        &self,
        cluster: &SnapshotFollowReply,
        lineage: &Lineage<'_>,
        shared_index: u64,
    ) -> Result<Option<(u64, ForkCause)>, Error> {
        // `restored_at` grows with each restore.
        if lineage.restored_at > cluster.restored_at {
            return Ok(Some((lineage.restored_at, ForkCause::LaterRestore)));
        }
        if lineage.restored_at < cluster.restored_at {
            let Some(point) = &cluster.restored_from else { return Ok(None) };
            let has_later_writes = lineage.last.index > point.index
                && lineage.revision > point.revision
                && !point.given_up_chains.contains(&lineage.chain.name);
            if !has_later_writes {
                return Ok(None);
            }

            return Ok(Some(if lineage.has_forked_before(point) {
                (id_of_chain(lineage.chain), ForkCause::DiskClone)
            } else {
                (cluster.restored_at, ForkCause::OlderRestore)
            }));
        }

        if let Some(fork) = lineage.fork_of_cluster(cluster) {
            // If an older chain has the cluster's log beyond the fork, the cluster has started
            // first, whatever the clocks say.
            let is_rollback = fork.is_rollback_of(cluster)
                && shared_index < fork.index
                && !fork.is_outlived_by(lineage.chain, cluster);
            let cause = if is_rollback { ForkCause::Rollback } else { ForkCause::DiskClone };
            return Ok(Some((fork.id, cause)));
        }

        let id = id_of_chain(lineage.chain);
        Ok(self.lacks_entry(cluster, &lineage.last).await?.then_some((id, ForkCause::Unknown)))
    }

    /// Whether the cluster is known to lack an entry. A member that has dropped it proves nothing.
    async fn lacks_entry(
        &self,
        cluster: &SnapshotFollowReply,
        entry: &LogEntry,
    ) -> Result<bool, Error> {
        if entry.index > cluster.applied_index {
            return Ok(true);
        }
        match self.open_log(entry.index).await {
            Ok((_, reply)) => Ok(reply
                .entries
                .first()
                .is_some_and(|theirs| digest_of(theirs) != digest_of(entry))),
            Err(Error::Damaged(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns whether an operator has already given up the chain's writes.
    async fn report_fork(
        &self,
        cluster_id: u64,
        id: u64,
        chain: &Chain,
        cause: ForkCause,
    ) -> Result<bool, Error> {
        let request = v1::BackupReportForkRequest {
            cluster_id,
            id,
            location: brief(self.store.location()),
            chain: chain.name.clone(),
            last_index: chain.last_index,
            cause: cause.to_message().into(),
            request: None,
        };

        let subject = match &*chain.name {
            "" => "more than one chain".to_owned(),
            name => format!("chain {name}"),
        };
        let Some(reply) = self.send_if_permitted(request.clone()).await? else {
            tracing::error!(
                "{subject} has writes that the cluster lacks, so finished work may run again. But \
                 the cluster raises no alarm until this user has the permission `write backups`"
            );
            lock(&self.report).unreported_forks.insert(id, request);
            return Ok(false);
        };

        if !reply.accepted {
            tracing::error!(
                "{subject} has writes that the cluster lacks: {}. See `tenure status`",
                cause.explanation()
            );
        }
        Ok(reply.accepted)
    }

    /// Sends the reports that were refused for lack of a permission. Returns whether all have
    /// arrived.
    pub(super) async fn report_remaining_forks(&self) -> Result<bool, Error> {
        let unreported = lock(&self.report).unreported_forks.clone();
        for (id, request) in unreported {
            if self.send_if_permitted(request).await?.is_none() {
                return Ok(false);
            }
            lock(&self.report).unreported_forks.remove(&id);
        }
        Ok(true)
    }
}

impl Comparison {
    /// Notes a chain that has not forked from the cluster.
    fn add_shared(&mut self, lineage: &Lineage<'_>, cluster: &SnapshotFollowReply) {
        if lineage.restored_at != cluster.restored_at {
            return;
        }

        self.shared_index = self.shared_index.max(lineage.last.index);
        if lineage.restarts.last() == cluster.restarts.last() {
            self.current.insert(lineage.chain.name.clone());
        } else {
            self.histories.earlier.insert(lineage.chain.name.clone());
        }
    }
}

/// Whether the cluster has gone back from a chain that has nothing but starts beyond the fork.
fn is_abandoned_start(lineage: &Lineage<'_>, cluster: &SnapshotFollowReply) -> bool {
    let has_lost_nothing =
        |fork: Fork| fork.is_rollback_of(cluster) && fork.keeps_writes(lineage.last_write_id);
    lineage.restored_at == cluster.restored_at
        && lineage.fork_of_cluster(cluster).is_some_and(has_lost_nothing)
}

/// The cluster's newest restart. Without one, all its numbers are zero.
pub(super) fn newest_restart(cluster: &SnapshotFollowReply) -> v1::ClusterRestart {
    cluster.restarts.last().copied().unwrap_or_default()
}

/// Identifies a fork that is at none of the cluster's known restarts.
fn id_of_chain(chain: &Chain) -> u64 {
    crc32c::crc32c(chain.name.as_bytes()).into()
}

pub(super) fn forked_at(fork: Fork) -> Error {
    Error::Damaged(format!("the cluster now has another entry {}", fork.index))
}

/// The chain that the alarm about a fork names: the one in which its history ends.
///
/// If several histories could be the lost one, one of them may be a clone's or a drill's, so the
/// operator must choose. The name is then that of the cluster, if a restore would list the choices
/// for it, and otherwise empty. `later_chain` is the longest chain of a later restore.
fn chain_to_name(
    cause: ForkCause,
    mut lineages: Vec<Lineage<'_>>,
    later_chain: Option<&Chain>,
) -> Chain {
    // A history that ended in a hold is that of a clone, or of an earlier try of the same disks.
    let is_usable = |it: &Lineage<'_>| !it.is_rolled_back && !it.chain.bases.is_empty();
    if lineages.iter().any(is_usable) {
        lineages.retain(is_usable);
    }

    let heads = heads(&lineages);
    let newest = *heads.iter().max_by_key(|chain| chain.last_time_ms).expect("a fork has a chain");
    if matches!(cause, ForkCause::DiskClone | ForkCause::LaterRestore) {
        return newest.clone();
    }

    // A later restore that has run for longer may have continued this history. A restore takes it,
    // unless the two ran side by side.
    if let Some(later) = later_chain.filter(|later| later.last_time_ms > newest.last_time_ms) {
        return Chain { name: later.cluster().to_owned(), ..later.clone() };
    }

    // A restore only lists the histories since the newest restore.
    let is_of_newest_restore = cause != ForkCause::OlderRestore && later_chain.is_none();
    let name = match heads.len() {
        1 => &newest.name,
        _ if is_of_newest_restore => newest.cluster(),
        _ => "",
    };
    Chain { name: name.to_owned(), ..newest.clone() }
}
