//! Finds out whether two logs of one cluster belong to the same history.
//!
//! A history forks when members start from old disks, or from copies of their disks. Both sides
//! then reuse the same indexes and terms, and either may be the longer one. But each start of a
//! majority leaves a random id in the state, and each stored segment has the list of those ids. So
//! two logs can be compared long after the members have dropped their entries.
//!
//! A history that has nothing after the fork but starts is an *abandoned start*. No client can miss
//! it, so it is no rollback, and a restore does not offer it as a choice.

use tenure_machine::{BACKUP_WAIT_MS, RESTARTS_MAX};
use tenure_wire::tenure::v1::{ClusterRestart, LogEntry, RestorePoint, SnapshotFollowReply};

use crate::Error;
use crate::chain::{Chain, Segment, Until, segments};
use crate::object_storage::Store;
use crate::replay::{decode_segment, digest_of};

/// The end of a chain, and the restarts that have led there.
#[derive(Clone, Debug)]
pub struct Lineage<'a> {
    pub chain: &'a Chain,
    pub restored_at: u64,
    pub(crate) restarts: Vec<ClusterRestart>,
    /// Whether the cluster had itself lost writes, and was waiting for a decision.
    pub is_rolled_back: bool,
    /// The newest entry with content. An empty one may precede a restart that is not listed yet.
    pub(crate) last: LogEntry,
    /// The cluster's revision at about that entry.
    pub revision: u64,
    /// Identifies the newest entry that can have changed anything for a client.
    pub(crate) last_write_id: u64,
}

/// The point at which a history parts from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The id of the restart at that point.
    pub(crate) id: u64,
    /// The first entry that differs, and the revision before it.
    pub index: u64,
    pub revision: u64,
    /// The start from disk with which this history has left the other. Without one, the other
    /// history is that of a copy.
    restart: Option<ClusterRestart>,
    have_both_restarted: bool,
    /// If both have started from disk there, and this one first: by how many ms, on their leaders'
    /// clocks.
    lead_ms: Option<u64>,
    /// Whether all shared restarts are forgotten, so that the histories may have parted earlier.
    may_be_older: bool,
}

impl Fork {
    /// Whether a running cluster has lost the other history.
    ///
    /// Of two starts from the same disks, the first is the original. But a machine from an old
    /// image may boot with an old clock. That shows as a lead which is longer than it has been
    /// running.
    pub(crate) fn is_rollback_of(&self, cluster: &SnapshotFollowReply) -> bool {
        let backup = cluster.backup.as_ref();
        let was_compared = backup.is_some_and(|backup| self.index <= backup.compared_index);
        let has_just_started = !was_compared && backup.is_some_and(|backup| backup.awaited);

        let is_original = self.lead_ms.is_some_and(|ms| !has_just_started || ms < BACKUP_WAIT_MS);
        let was_judged_before = self.may_be_older && was_compared;
        self.restart.is_some() && !is_original && !was_judged_before
    }

    /// Whether this history has started from all writes of the other, whose last one is given.
    pub(crate) fn keeps_writes(&self, last_write_id: u64) -> bool {
        self.restart.is_some_and(|restart| restart.last_write_id == last_write_id)
    }

    /// Whether the other history, which ends in `chain`, has turned out to be that of a running
    /// copy. It may have looked like an abandoned start when the cluster compared it. Holding the
    /// cluster now would invite a restore that forgets the work since then.
    pub(crate) fn is_outlived_by(&self, chain: &Chain, cluster: &SnapshotFollowReply) -> bool {
        let was_compared =
            cluster.backup.as_ref().is_some_and(|it| self.index <= it.compared_index);
        let has_grown = self.restart.is_some_and(|restart| restart.unix_ms < chain.last_time_ms);
        self.have_both_restarted && was_compared && has_grown
    }
}

impl<'a> Lineage<'a> {
    /// Reads the end of each chain. A chain whose newest log is unreadable is left out.
    ///
    /// # Errors
    /// If the store fails, or the key is wrong.
    pub async fn read_all(store: &Store, chains: &'a [Chain]) -> Result<Vec<Self>, Error> {
        let mut lineages = Vec::new();
        for chain in chains {
            lineages.extend(Self::read(store, chain).await?);
        }
        Ok(lineages)
    }

    async fn read(store: &Store, chain: &'a Chain) -> Result<Option<Self>, Error> {
        // The last segment nearly always does, which saves listing the log again.
        if let Some(last) = &chain.last_segment
            && let Some(lineage) = Self::at(store, chain, last).await?
        {
            return Ok(Some(lineage));
        }

        let newest_base = chain.bases.last().map_or(0, |base| base.index);
        let mut segments = segments(store, &chain.name, newest_base).await?;
        segments.sort_by_key(|segment| segment.last);
        for segment in segments.iter().rev() {
            if let Some(lineage) = Self::at(store, chain, segment).await? {
                return Ok(Some(lineage));
            }
        }
        Ok(None)
    }

    /// The chain as if it ended with `segment`. `None` if that is damaged, or has no content.
    pub(crate) async fn at(
        store: &Store,
        chain: &'a Chain,
        segment: &Segment,
    ) -> Result<Option<Self>, Error> {
        let Some(stored) = read_intact(store, chain, segment).await? else { return Ok(None) };
        let last = stored.entries.into_iter().rfind(|entry| !entry.data.is_empty());
        Ok(last.map(|last| Self {
            chain,
            restored_at: stored.restored_at,
            restarts: stored.restarts,
            is_rolled_back: stored.is_rolled_back,
            last,
            revision: stored.revision,
            last_write_id: stored.last_write_id,
        }))
    }

    /// Whether this chain ends in an abandoned start, and `later` has begun again without it.
    fn is_abandoned_for(&self, later: &Self) -> bool {
        let Some(fork) = later.fork_from(self) else { return false };

        // Histories that have run side by side are for the operator to choose from.
        let ended_ms = self.chain.last_time_ms;
        let has_ended_first = fork.restart.is_some_and(|restart| ended_ms < restart.unix_ms);
        has_ended_first
            && ended_ms < later.chain.last_time_ms
            && fork.keeps_writes(self.last_write_id)
    }

    /// Where this chain parts from another chain of the same cluster and restore.
    pub fn fork_from(&self, other: &Self) -> Option<Fork> {
        if self.restored_at != other.restored_at {
            return None;
        }
        find_fork(&self.restarts, &other.restarts, self.last.index.min(other.last.index))
    }

    /// Whether this chain has restarted before `point`, while the history that was restored kept
    /// running. If that history has restarted too, either of them may be the original.
    pub(crate) fn has_forked_before(&self, point: &RestorePoint) -> bool {
        let has_restart = self.restarts.iter().position(|restart| restart.id == point.restart_id);
        let shared = match has_restart {
            Some(at) => at + 1,
            None if point.restart_id == 0 => 0,
            None => return false,
        };

        // A restart's own entry is empty, and the state lists it only after the next one.
        let is_before = |restart: &ClusterRestart| {
            (restart.index, restart.revision) < (point.index, point.revision)
        };
        self.restored_at == point.restored_at && self.restarts.get(shared).is_some_and(is_before)
    }

    /// Where a running cluster parts from this chain, which must be of the same restore.
    pub(crate) fn fork_of_cluster(&self, cluster: &SnapshotFollowReply) -> Option<Fork> {
        find_fork(&cluster.restarts, &self.restarts, self.last.index)
    }
}

async fn read_intact(
    store: &Store,
    chain: &Chain,
    segment: &Segment,
) -> Result<Option<SnapshotFollowReply>, Error> {
    let name = segment.name(&chain.name);
    match store.get(&name).await.and_then(|content| decode_segment(&name, content)) {
        Err(Error::Damaged(_)) => Ok(None),
        decoded => decoded.map(Some),
    }
}

/// Whether two writers have stored different entries under one index of the chain. That takes a
/// copy of the cluster that has not started from disk, such as a machine cloned with its memory.
pub(crate) async fn has_two_histories(store: &Store, chain: &Chain) -> Result<bool, Error> {
    let Some([earlier, later]) = &chain.last_overlap else { return Ok(false) };
    let Some(one) = read_intact(store, chain, earlier).await? else { return Ok(false) };
    let Some(other) = read_intact(store, chain, later).await? else { return Ok(false) };

    let shared = one.entries.iter().skip_while(|entry| entry.index < later.first);
    Ok(shared.zip(&other.entries).any(|(one, other)| digest_of(one) != digest_of(other)))
}

/// The chains in which the histories since the newest restore end. Without a fork, there is one.
pub fn heads<'a>(lineages: &[Lineage<'a>]) -> Vec<&'a Chain> {
    let newest_restore = lineages.iter().map(|lineage| lineage.restored_at).max();
    let current = || lineages.iter().filter(|lineage| Some(lineage.restored_at) == newest_restore);

    let continues = |later: &Lineage<'a>, earlier: &Lineage<'a>| {
        let is_longer =
            (later.last.index, &later.chain.name) > (earlier.last.index, &earlier.chain.name);
        is_longer && later.fork_from(earlier).is_none()
    };
    let ends: Vec<_> =
        current().filter(|lineage| !current().any(|later| continues(later, lineage))).collect();

    let is_abandoned = |end: &Lineage<'a>| ends.iter().any(|later| end.is_abandoned_for(later));
    ends.iter().filter(|end| !is_abandoned(end)).map(|head| head.chain).collect()
}

/// The chains that a restore up to `until` may choose from, among those whose names begin with
/// `prefix`. An abandoned start is left out if its successor reaches that point, because its log
/// may be the longer one.
///
/// # Errors
/// If the store fails, or the key is wrong.
pub async fn without_abandoned_starts(
    store: &Store,
    chains: &[Chain],
    prefix: &str,
    until: Until,
) -> Result<Vec<Chain>, Error> {
    let mut named = chains.to_vec();
    named.retain(|chain| chain.name.starts_with(prefix));
    if named.len() < 2 || named.iter().any(|chain| chain.cluster() != named[0].cluster()) {
        return Ok(named);
    }

    let lineages = Lineage::read_all(store, &named).await?;
    let reaches =
        |it: &&Lineage<'_>| it.chain.bases.first().is_some_and(|base| until.includes(base));
    let is_abandoned = |chain: &Chain| {
        let lineage = lineages.iter().find(|it| it.chain == chain);
        let mut successors = lineages.iter().filter(reaches);
        lineage.is_some_and(|it| successors.any(|later| it.is_abandoned_for(later)))
    };
    Ok(named.iter().filter(|chain| !is_abandoned(chain)).cloned().collect())
}

/// Compares two histories, given by their restarts, up to the entry `last_index`.
pub(crate) fn find_fork(
    own: &[ClusterRestart],
    other: &[ClusterRestart],
    last_index: u64,
) -> Option<Fork> {
    let own_restart = first_unshared(own, other);
    let other_restart = first_unshared(other, own);
    let first = own_restart.into_iter().chain(other_restart).min_by_key(|restart| restart.index)?;
    if first.index > last_index {
        return None;
    }

    // Two starts from the same disks may keep different numbers of uncommitted entries.
    let is_here = |restart: &ClusterRestart| restart.committed_index < first.index;
    let restart_here = own_restart.filter(|restart| is_here(restart));
    let both_here = restart_here.zip(other_restart.filter(|restart| is_here(restart)));
    let has_forgotten = own.len().max(other.len()) >= RESTARTS_MAX;
    let id = restart_here.unwrap_or(first).id;
    Some(Fork {
        id,
        index: first.index,
        revision: first.revision,
        restart: restart_here.copied(),
        have_both_restarted: both_here.is_some(),
        lead_ms: both_here.and_then(|(own, other)| other.unix_ms.checked_sub(own.unix_ms)),
        may_be_older: has_forgotten && !own.iter().any(|restart| other.contains(restart)),
    })
}

/// The oldest of `restarts` that `others` lacks, although that list reaches back far enough.
fn first_unshared<'a>(
    restarts: &'a [ClusterRestart],
    others: &[ClusterRestart],
) -> Option<&'a ClusterRestart> {
    let known_from = if others.len() >= RESTARTS_MAX { others[0].index } else { 0 };
    restarts.iter().find(|restart| restart.index >= known_from && !others.contains(restart))
}

#[cfg(test)]
mod tests {
    use tenure_wire::tenure::v1::BackupStatus;

    use super::*;

    fn restart(id: u64, index: u64) -> ClusterRestart {
        ClusterRestart {
            id,
            index,
            revision: index,
            committed_index: index - 1,
            unix_ms: id,
            last_write_id: index - 1,
        }
    }

    /// Whether the cluster has restarted at the fork, if there is one in a log of 50 entries.
    fn has_gone_back(cluster: &[ClusterRestart], stored: &[ClusterRestart]) -> Option<bool> {
        find_fork(cluster, stored, 50).map(|fork| fork.restart.is_some())
    }

    #[test]
    fn ordinary_restarts_are_no_fork() {
        assert_eq!(has_gone_back(&[], &[]), None);
        assert_eq!(has_gone_back(&[restart(1, 10), restart(2, 51)], &[restart(1, 10)]), None);
    }

    #[test]
    fn a_start_from_old_disks_is_a_rollback() {
        assert_eq!(has_gone_back(&[restart(1, 50)], &[]), Some(true));
        assert_eq!(has_gone_back(&[restart(1, 10), restart(2, 90)], &[restart(3, 20)]), Some(true));

        // The disks were copied while the cluster was stopped, so both histories restart there.
        assert_eq!(has_gone_back(&[restart(1, 10)], &[restart(2, 10)]), Some(true));
        let with_uncommitted = ClusterRestart { index: 12, ..restart(1, 10) };
        assert_eq!(has_gone_back(&[with_uncommitted], &[restart(2, 10)]), Some(true));
    }

    #[test]
    fn the_start_of_a_disk_clone_is_no_rollback_of_the_original() {
        assert_eq!(has_gone_back(&[], &[restart(1, 10)]), Some(false));
        assert_eq!(has_gone_back(&[restart(2, 11)], &[restart(1, 10)]), Some(false));
    }

    #[test]
    fn of_two_starts_from_the_same_disks_the_first_is_the_original() {
        let is_rollback = |stored: &[ClusterRestart], awaited| {
            let backup = Some(BackupStatus { awaited, ..Default::default() });
            let cluster = SnapshotFollowReply { backup, ..Default::default() };
            find_fork(&[restart(2, 10)], stored, 50).is_some_and(|it| it.is_rollback_of(&cluster))
        };

        assert!(is_rollback(&[restart(1, 10)], false));
        assert!(!is_rollback(&[restart(3, 10)], true));
        assert!(!is_rollback(&[restart(60_000, 10)], false));
        assert!(is_rollback(&[restart(60_000, 10)], true), "the clock has gone back too");
        assert!(is_rollback(&[], false), "a history that has kept running is never the copy");
    }

    #[tokio::test]
    async fn two_writers_of_one_chain_conflict_only_if_their_entries_differ() -> Result<(), Error> {
        for second_data in ["production", "clone"] {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let store = Store::open(&directory.path().to_string_lossy(), None, false)?;
            for (first, last, data) in [(1, 5, "production"), (4, 9, second_data)] {
                let entry = |index| LogEntry { index, data: data.into(), ..LogEntry::default() };
                let entries = (first..=last).map(entry).collect();
                let content = SnapshotFollowReply { entries, ..Default::default() };
                let name = Segment { first, last, ..Segment::default() }.name("c/1");
                store.put(&name, &prost::Message::encode_to_vec(&content)).await?;
            }

            let chain = Chain::read(&store, "c/1").await?;
            assert_eq!(has_two_histories(&store, &chain).await?, second_data == "clone");
        }
        Ok(())
    }

    #[test]
    fn a_comparison_with_an_unmounted_location_hides_no_rollback_after_many_restarts() {
        let all: Vec<_> = (1..=RESTARTS_MAX as u64 + 1).map(|n| restart(n, n)).collect();
        let backup = Some(BackupStatus { compared_index: 99, ..Default::default() });
        let cluster = SnapshotFollowReply { backup, ..Default::default() };

        let fork = find_fork(&all[1..], &all[..RESTARTS_MAX], 99);

        assert!(fork.is_some_and(|fork| fork.is_rollback_of(&cluster)));
    }

    #[test]
    fn forgotten_restarts_are_no_fork() {
        let all: Vec<_> = (1..200).map(|n| restart(n, n)).collect();
        for end in 50..all.len() {
            assert_eq!(
                has_gone_back(&all[end.saturating_sub(RESTARTS_MAX)..end], &all[..50]),
                None
            );
        }
    }

    #[test]
    fn a_start_is_only_abandoned_if_it_has_no_write_and_has_ended() {
        let count_heads = |last_write_id, last_time_ms| {
            let tried = Chain { name: "tried".into(), last_time_ms, ..Chain::default() };
            let new = Chain { name: "new".into(), last_time_ms: 900, ..Chain::default() };
            let lineage = |chain, started_ms, last_write_id| Lineage {
                chain,
                restored_at: 0,
                restarts: vec![restart(started_ms, 10)],
                is_rolled_back: false,
                last: LogEntry { index: 20, ..LogEntry::default() },
                revision: 10,
                last_write_id,
            };
            heads(&[lineage(&tried, 100, last_write_id), lineage(&new, 200, 15)]).len()
        };

        assert_eq!(count_heads(9, 150), 1);
        assert_eq!(count_heads(12, 150), 2, "a client has written after the start");
        assert_eq!(count_heads(9, 250), 2, "both have run at the same time");
    }

    #[test]
    fn a_copy_that_outlives_the_comparison_is_no_rollback() {
        let is_outlived = |stored: &[ClusterRestart], last_time_ms, compared_index| {
            let backup = Some(BackupStatus { compared_index, ..Default::default() });
            let cluster = SnapshotFollowReply { backup, ..Default::default() };
            let chain = Chain { last_time_ms, ..Chain::default() };
            let fork = find_fork(&[restart(200, 10)], stored, 50).expect("the histories differ");
            fork.is_outlived_by(&chain, &cluster)
        };

        assert!(is_outlived(&[restart(100, 10)], 300, 10));
        assert!(!is_outlived(&[restart(100, 10)], 150, 10));
        assert!(!is_outlived(&[restart(100, 10)], 300, 0), "the clock may have gone back");
        assert!(!is_outlived(&[], 300, 10), "a history that has kept running is never the copy");
    }

    #[test]
    fn each_history_has_one_head_whichever_is_longer() {
        let chains = ["early", "lost", "new", "restored"]
            .map(|name| Chain { name: name.into(), ..Chain::default() });
        let lineage = |number: usize, restarts, index| {
            let last = LogEntry { index, ..LogEntry::default() };
            Lineage {
                chain: &chains[number],
                restored_at: 0,
                restarts,
                is_rolled_back: false,
                last,
                revision: index,
                last_write_id: index,
            }
        };

        for new_end in [20, 90] {
            let mut all = vec![
                lineage(0, vec![], 5),
                lineage(1, vec![], 50),
                lineage(2, vec![restart(1, 10)], new_end),
            ];
            assert_eq!(heads(&all), [&chains[1], &chains[2]]);

            all.push(Lineage { restored_at: 100, ..lineage(3, vec![], 101) });
            assert_eq!(heads(&all), [&chains[3]]);
        }
    }
}
