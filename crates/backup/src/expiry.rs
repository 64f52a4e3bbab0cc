//! Deletes what a backup no longer needs.
//!
//! One rule covers all chains of a cluster: a base expires, with its log, once a later base is
//! older than the retention. Nothing from the last verified base onwards ever expires. A part is
//! deleted when no base uses it, and deleted results leave the backup with it.
//!
//! # Other histories
//!
//! This writer may belong to a clone, and the other history to production. So while a fork waits
//! for an operator, all other chains stay. Once it is given up, its chains still stay whole until
//! they have been silent for a week. To a clone, the chain of an idle original looks like its own
//! past, so chains from before a restart keep at least a week too.
//!
//! # Two writers
//!
//! A part that no base uses may belong to one that is still being stored. So it stays for a day,
//! unless the store is full. If that guess is wrong, the other writer misses the part in its next
//! listing, and stores a new base. No part is deleted on the word of a single listing.

use std::collections::BTreeSet;

use crate::Error;
use crate::chain::{Base, Chain, Clocks, list_parts, part_name, segments};
use crate::object_storage::Store;

const ORPHAN_MS: u64 = 86_400_000;
/// The shortest retention for the chains of another history, unless the store is full. This writer
/// may belong to a copy that was restored for practice.
const OTHER_HISTORY_MS: u64 = 7 * 86_400_000;

/// A base that has passed its verification, and its chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verified {
    pub(crate) chain: String,
    pub(crate) base: Base,
}

/// How the cluster's chains relate to its history.
#[derive(Default)]
pub(crate) struct Histories {
    /// The chains with entries that the cluster lacks.
    pub(crate) forked: BTreeSet<String>,
    /// The chains of its own history that end before its newest restart.
    pub(crate) earlier: BTreeSet<String>,
}

/// In a plan, the index of the first entry to keep if a whole chain expires.
const KEEP_NOTHING: u64 = u64::MAX;

/// Decides what is not needed to restore the last `keep_ms`. Returns the chains in which something
/// expires, each with the index of its first entry that stays.
///
/// A chain is an unbroken piece of history with bases (full backups). `verified` is this writer's
/// newest base that has proved restorable. `is_full` means that the store needs space.
fn plan<'a>(
    chains: &'a [Chain],
    verified: &Verified,
    clocks: Clocks,
    keep_ms: u64,
    is_full: bool,
    histories: &Histories,
) -> Vec<(&'a Chain, u64)> {
    // A chain that continues after the verified base has another writer, and is left alone.
    let ended_ms = verified.base.time_ms.min(clocks.earliest());
    let candidates = || {
        chains
            .iter()
            .filter(|chain| chain.name == verified.chain || chain.end_ms(clocks) < ended_ms)
    };

    let mut plan = Vec::new();
    for chain in candidates() {
        // The chains from the other side of a restore stay longer: that may have been a drill.
        let is_foreign = chain.restored_at().is_some_and(|at| at != verified.base.restored_at);
        let is_other = chain.name != verified.chain;
        let may_be_shared = is_other && histories.earlier.contains(&chain.name);
        let is_forked = is_other && histories.forked.contains(&chain.name);
        let stays_longer = is_forked || ((is_foreign || may_be_shared) && !is_full);
        let keep_ms = if stays_longer { keep_ms.max(OTHER_HISTORY_MS) } else { keep_ms };
        let cutoff_ms = clocks.earliest().saturating_sub(keep_ms);

        // A chain is needed until another has a later base from before the cutoff. If both have the
        // same revision, only the newer chain replaces the older one. Otherwise two writers of an
        // idle cluster would keep replacing each other's chains.
        let is_replaced_by = |other: &Chain| {
            oldest_needed_base(other, verified, clocks, cutoff_ms).is_some_and(|base| {
                let has_changed =
                    chain.bases.last().is_none_or(|last| last.revision != base.revision);
                base.time_ms > chain.end_ms(clocks) && (has_changed || other.name > chain.name)
            })
        };

        if chain.name != verified.chain && candidates().any(is_replaced_by) {
            plan.push((chain, KEEP_NOTHING));
        } else if !is_forked
            && let Some(base) = oldest_needed_base(chain, verified, clocks, cutoff_ms)
            && base.index > chain.bases[0].index
        {
            plan.push((chain, base.index));
        }
    }
    plan
}

/// The base from which the state at `cutoff_ms` would be restored. Bases that follow the verified
/// one do not count.
fn oldest_needed_base(
    chain: &Chain,
    verified: &Verified,
    clocks: Clocks,
    cutoff_ms: u64,
) -> Option<Base> {
    let bases =
        chain.bases.iter().filter(|base| chain.name != verified.chain || **base <= verified.base);
    // A time from a wrong clock is in the future, or before that of an earlier base.
    bases
        .filter(|base| !clocks.is_future(base.time_ms))
        .take_while(|base| base.time_ms <= cutoff_ms)
        .max_by_key(|base| base.time_ms)
        .copied()
}

/// Deletes what is not needed to restore the last `keep_ms`. `is_full` means that the store has
/// refused a base. `orphans` carries the parts that no base uses from one call to the next.
///
/// A base is a full backup, stored in parts. `verified` is this writer's newest base that has
/// proved restorable, and nothing is deleted unless it is still whole. Without `histories`, only
/// its own chain expires.
pub(crate) async fn expire(
    store: &Store,
    verified: &Verified,
    clocks: Clocks,
    keep_ms: u64,
    is_full: bool,
    histories: Option<&Histories>,
    orphans: &mut BTreeSet<String>,
) -> Result<(), Error> {
    let chains = Chain::of_cluster(store, &verified.chain).await?;
    // Another writer may have deleted the base, after it has verified a newer one.
    let Some(own) = chains
        .iter()
        .find(|chain| chain.name == verified.chain && chain.bases.contains(&verified.base))
    else {
        return Ok(());
    };
    verified.base.check_parts(store, &own.name).await?;

    let candidates = if histories.is_some() { &chains } else { std::slice::from_ref(own) };
    let unknown = Histories::default();
    let plan = plan(candidates, verified, clocks, keep_ms, is_full, histories.unwrap_or(&unknown));

    // Bases share parts, so note which parts the remaining bases use, and which the expiring ones.
    let mut used = BTreeSet::from_iter(verified.base.parts(store, &own.name).await?);
    let mut expired = BTreeSet::new();
    for chain in &chains {
        let planned = plan.iter().find(|(expiring, _)| expiring.name == chain.name);
        let first_kept = planned.map_or(0, |(_, index)| *index);
        for base in &chain.bases {
            let parts = if base.index < first_kept { &mut expired } else { &mut used };
            parts.extend(readable_parts(store, chain, base).await?);
        }
    }

    let previous_orphans = std::mem::take(orphans);
    for (chain, first_kept) in plan {
        delete_before(store, chain, first_kept).await?;
    }

    // An unused part may belong to a base that another writer is still storing. It expires only if
    // it was unused last time too, and is old or its space is needed.
    let parts = list_parts(store, &own.name).await?;
    for part in parts.into_iter().filter(|part| !used.contains(&part.id)) {
        if previous_orphans.contains(&part.id)
            && (is_full || part.modified_ms + ORPHAN_MS < clocks.earliest())
        {
            expired.insert(part.id.clone());
        }
        orphans.insert(part.id);
    }

    store.remove_unfinished(own.cluster()).await;
    delete_unused(store, &own.name, &expired - &used).await
}

/// Deletes the bases and the log of a chain before the entry `index`.
async fn delete_before(store: &Store, chain: &Chain, index: u64) -> Result<(), Error> {
    // Bases go first, so that none is left incomplete.
    for base in chain.bases.iter().filter(|base| base.index < index) {
        store.delete(&base.name(&chain.name)).await?;
    }

    let log = segments(store, &chain.name, 0).await?;
    for segment in log.iter().filter(|segment| segment.last < index) {
        store.delete(&segment.name(&chain.name)).await?;
    }
    Ok(())
}

/// Deletes those of `parts` that no base of the chain's cluster uses.
pub(crate) async fn delete_unused(
    store: &Store,
    chain: &str,
    mut parts: BTreeSet<String>,
) -> Result<(), Error> {
    if parts.is_empty() {
        return Ok(());
    }
    for chain in Chain::of_cluster(store, chain).await? {
        for base in &chain.bases {
            readable_parts(store, &chain, base).await?.iter().for_each(|id| _ = parts.remove(id));
        }
    }
    for id in parts {
        store.delete(&part_name(chain, &id)).await?;
    }
    Ok(())
}

/// A base whose list of parts is damaged cannot be restored, so it needs none.
async fn readable_parts(store: &Store, chain: &Chain, base: &Base) -> Result<Vec<String>, Error> {
    match base.parts(store, &chain.name).await {
        Err(Error::Damaged(_)) => Ok(Vec::new()),
        parts => parts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// The days of the bases that stay with a retention of a week. `verified` is the day of a base.
    fn kept(chains: &[&[u64]], verified: u64, own_day: u64, log_day: u64) -> Vec<u64> {
        let chain = |(number, days): (usize, &&[u64])| {
            let base = |(index, day): (u64, &u64)| Base {
                index,
                time_ms: day * DAY_MS,
                ..Base::default()
            };
            let bases = (1..).zip(*days).map(base).collect();
            let last_time_ms = days[days.len() - 1] * DAY_MS;
            Chain { name: number.to_string(), bases, last_time_ms, ..Chain::default() }
        };
        let chains: Vec<Chain> = chains.iter().enumerate().map(chain).collect();
        let all =
            || chains.iter().flat_map(|chain| chain.bases.iter().map(move |base| (chain, *base)));
        let (chain, base) =
            all().find(|(_, base)| base.time_ms == verified * DAY_MS).expect("a base of that day");
        let clocks = Clocks { own_ms: own_day * DAY_MS, log_ms: log_day * DAY_MS };
        let plan = plan(
            &chains,
            &Verified { chain: chain.name.clone(), base },
            clocks,
            7 * DAY_MS,
            false,
            &Histories::default(),
        );
        let stays = all().filter(|(chain, base)| {
            !plan.iter().any(|(of, index)| of == chain && base.index < *index)
        });
        stays.map(|(_, base)| base.time_ms / DAY_MS).collect()
    }

    #[test]
    fn chains_do_not_change_what_expires() {
        for chains in [
            &[&[10, 11, 12, 15, 20][..]][..],
            &[&[10, 11], &[12, 15, 20]],
            &[&[10], &[11, 12], &[15], &[20]],
        ] {
            assert_eq!(kept(chains, 20, 20, 20), [12, 15, 20]);
            assert_eq!(kept(chains, 11, 90, 90), [11, 12, 15, 20], "the last verified base stays");
            assert_eq!(kept(chains, 20, 90, 90), [20]);
        }
        assert_eq!(
            kept(&[&[10, 11, 21], &[12, 20]], 20, 21, 21),
            [10, 11, 21, 12, 20],
            "another writer's chain"
        );
    }

    #[test]
    fn one_wrong_clock_neither_deletes_history_nor_stops_the_expiry() {
        assert_eq!(kept(&[&[12, 15, 19, 50]], 50, 20, 50), [12, 15, 19, 50]);
        assert_eq!(kept(&[&[12, 15, 20]], 20, 50, 20), [12, 15, 20]);
        assert_eq!(kept(&[&[12, 1, 15, 2, 20]], 20, 20, 20), [12, 1, 15, 2, 20]);
        assert_eq!(kept(&[&[10, 900, 12, 20]], 20, 20, 20), [12, 20]);
        assert_eq!(kept(&[&[12, 15, 2], &[20]], 20, 20, 20), [12, 15, 2, 20]);
        assert_eq!(kept(&[&[10, 900], &[12, 20]], 20, 20, 20), [12, 20]);
    }

    #[test]
    fn another_history_stays_whole_until_it_has_been_silent_for_a_week() {
        let base = |day| Base { index: day, time_ms: day * DAY_MS, ..Base::default() };
        let chain = |name: &str, bases| Chain { name: name.into(), bases, ..Chain::default() };
        let chains = [chain("1", vec![base(1), base(2), base(20)]), chain("2", vec![base(21)])];
        let verified = Verified { chain: "2".to_owned(), base: base(21) };

        let expired_in_full_store = |day| {
            let clocks = Clocks { own_ms: day * DAY_MS, log_ms: day * DAY_MS };
            let histories = Histories { forked: ["1".to_owned()].into(), ..Histories::default() };
            plan(&chains, &verified, clocks, 1, true, &histories)
        };

        assert_eq!(expired_in_full_store(27), []);
        assert_eq!(expired_in_full_store(29), [(&chains[0], KEEP_NOTHING)]);
    }

    #[test]
    fn a_restored_copy_with_a_short_retention_keeps_the_original_for_a_week() {
        let chains = [1, 2].map(|n| {
            let bases = vec![Base { index: n, time_ms: n, restored_at: n, ..Base::default() }];
            Chain { name: n.to_string(), bases, ..Chain::default() }
        });
        let verified = Verified { chain: "2".to_owned(), base: chains[1].bases[0] };
        let expired = |day| {
            plan(
                &chains,
                &verified,
                Clocks { own_ms: day * DAY_MS, log_ms: day * DAY_MS },
                1,
                false,
                &Histories::default(),
            )
            .len()
        };
        assert_eq!([expired(6), expired(8)], [0, 1]);
    }
}
