//! Chains: the names of a backup's objects, and which chain to restore.
//!
//! A *chain* is an unbroken piece of one history. It has the log, and *bases*, which are ordinary
//! backups in parts. A new chain begins whenever the log cannot be continued: after a long outage,
//! a restore or a rollback, and when the writer has restarted together with the cluster. All
//! numbers in names are hexadecimal, and times are in ms since 1970:
//!
//! ```text
//! CLUSTER/CREATED-WRITER/log/LAST-FIRST-TIME-BYTES-WRITER                   entries FIRST to LAST
//!                        bases/INDEX-TIME-REVISION-RESTORED-BYTES-WRITER    a list of parts
//!         shared/parts/BYTES-HASH                                           a piece of a base
//!         shared/revoked/BYTES-HASH                                         revoked certificates
//! ```
//!
//! WRITER is random, so two processes never write different contents under one name. Their pieces
//! of the log may overlap. A part is named after its content, so all bases share the record files
//! that have not changed.

use std::collections::{BTreeMap, BTreeSet};

use tenure_replica::revision_at;

use crate::Error;
use crate::object_storage::{Listed, Store};

/// How far two clocks may differ before one of them is taken to be wrong.
const SKEW_MAX_MS: u64 = 600_000;

/// The time of day by this machine and by the newest log entry. One of them may be wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    pub(crate) own_ms: u64,
    pub(crate) log_ms: u64,
}

impl Clocks {
    pub(crate) fn with_log_at(log_ms: u64) -> Self {
        Self { own_ms: tenure_runtime::clock::unix_ms(), log_ms }
    }

    pub(crate) fn earliest(self) -> u64 {
        self.own_ms.min(self.log_ms)
    }

    /// Whether a time must have come from a clock that was ahead.
    pub(crate) fn is_future(self, time_ms: u64) -> bool {
        time_ms > self.own_ms.max(self.log_ms).saturating_add(SKEW_MAX_MS)
    }
}

pub(crate) fn cluster_of(chain: &str) -> &str {
    chain.split('/').next().unwrap_or_default()
}

fn join<const N: usize>(numbers: [u64; N]) -> String {
    numbers.map(|number| format!("{number:016x}")).join("-")
}

fn split<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> =
        name.split('-').map(|digits| u64::from_str_radix(digits, 16).ok()).collect();
    numbers?.try_into().ok().filter(|numbers| join(*numbers) == name)
}

/// A complete base.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Base {
    /// The last log entry that it contains.
    pub index: u64,
    pub time_ms: u64,
    pub revision: u64,
    /// The revision at which the cluster was last restored. It distinguishes histories.
    pub(crate) restored_at: u64,
    /// Its whole size, including the parts that it shares.
    pub bytes: u64,
    pub(crate) writer: u64,
}

impl Base {
    pub(crate) fn name(&self, chain: &str) -> String {
        format!(
            "{chain}/bases/{}",
            join([
                self.index,
                self.time_ms,
                self.revision,
                self.restored_at,
                self.bytes,
                self.writer
            ])
        )
    }

    /// The ids of its parts, in order.
    pub(crate) async fn parts(&self, store: &Store, chain: &str) -> Result<Vec<String>, Error> {
        Ok(String::from_utf8_lossy(&store.get(&self.name(chain)).await?)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Fails with [`Error::Damaged`] unless the store lists all its parts, with their sizes.
    pub(crate) async fn check_parts(&self, store: &Store, chain: &str) -> Result<(), Error> {
        check_listed(store, chain, &self.parts(store, chain).await?).await
    }
}

/// A part, as the store lists it.
pub(crate) struct Part {
    pub(crate) id: String,
    pub(crate) modified_ms: u64,
    is_whole: bool,
}

pub(crate) fn part_id(store: &Store, content: &[u8]) -> String {
    let hash = store.hash(content);
    let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| hash[8 * at + i]));
    join([store.stored_len(content), word(0), word(1), word(2), word(3)])
}

pub(crate) fn part_name(chain: &str, id: &str) -> String {
    format!("{}/shared/parts/{id}", cluster_of(chain))
}

/// All parts of a chain's cluster.
pub(crate) async fn list_parts(store: &Store, chain: &str) -> Result<Vec<Part>, Error> {
    let parse = |Listed { name, bytes, modified_ms }: Listed<'_>| {
        split::<5>(name).map(|[len, ..]| Part {
            id: name.to_owned(),
            modified_ms,
            is_whole: len == bytes,
        })
    };
    store.list(&part_name(chain, ""), "", parse).await
}

/// The ids of the parts that have their full size.
pub(crate) async fn whole_parts(store: &Store, chain: &str) -> Result<BTreeSet<String>, Error> {
    Ok(list_parts(store, chain)
        .await?
        .into_iter()
        .filter(|part| part.is_whole)
        .map(|part| part.id)
        .collect())
}

pub(crate) async fn check_listed(
    store: &Store,
    chain: &str,
    parts: &[String],
) -> Result<(), Error> {
    let listed = whole_parts(store, chain).await?;
    match parts.iter().find(|id| !listed.contains(*id)) {
        Some(id) => {
            Err(Error::Damaged(format!("{} is missing or cut short", part_name(chain, id))))
        }
        None => Ok(()),
    }
}

/// An object with consecutive log entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The time of its newest entry.
    pub(crate) time_ms: u64,
    pub(crate) writer: u64,
    pub(crate) bytes: u64,
    /// The store lists another size than its name has.
    pub(crate) is_cut: bool,
}

impl Segment {
    fn parse(object: Listed<'_>) -> Option<Self> {
        let [last, first, time_ms, bytes, writer] = split(object.name)?;
        Some(Self { first, last, time_ms, writer, bytes, is_cut: bytes != object.bytes })
    }

    pub(crate) fn name(&self, chain: &str) -> String {
        format!(
            "{chain}/log/{}",
            join([self.last, self.first, self.time_ms, self.bytes, self.writer])
        )
    }
}

/// The point up to which a backup is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    End,
    /// The entries up to this time, in ms since 1970.
    Time(u64),
    /// The last entry whose changes all have at most this revision.
    Revision(u64),
    Index(u64),
}

impl Until {
    pub fn includes(self, base: &Base) -> bool {
        match self {
            Self::End => true,
            Self::Time(ms) => base.time_ms <= ms,
            Self::Revision(revision) => base.revision <= revision,
            Self::Index(index) => base.index <= index,
        }
    }
}

/// A chain, as it was when it was listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// `CLUSTER/CREATED-WRITER`.
    pub name: String,
    /// Oldest first.
    pub bases: Vec<Base>,
    /// The newest stored entry.
    pub last_index: u64,
    pub last_time_ms: u64,
    /// The size of the log after the newest base.
    pub(crate) log_bytes: u64,
    pub(crate) last_segment: Option<Segment>,
    /// The newest two segments with an entry in common. They usually have different writers.
    pub(crate) last_overlap: Option<[Segment; 2]>,
    /// The index and the time up to which the log continues the newest base without a hole.
    pub(crate) unbroken: (u64, u64),
}

impl Chain {
    pub(crate) fn new_name(cluster: u64, now_ms: u64, writer: u64) -> String {
        format!("{}/{}", join([cluster]), join([now_ms, writer]))
    }

    pub(crate) fn created_ms(&self) -> u64 {
        self.name.rsplit('/').next().and_then(split).map_or(0, |[created_ms, _]| created_ms)
    }

    /// The cluster id, in hexadecimal.
    pub fn cluster(&self) -> &str {
        cluster_of(&self.name)
    }

    /// The chains that have objects, oldest first. `name` is that of their cluster, or of any of
    /// them.
    pub(crate) async fn of_cluster(store: &Store, name: &str) -> Result<Vec<Self>, Error> {
        let mut chains = Vec::new();
        for name in Self::names(store, name).await? {
            let chain = Self::read(store, &name).await?;
            if chain.last_index > 0 {
                chains.push(chain);
            }
        }
        Ok(chains)
    }

    /// Like `of_cluster`, but with a single request. A chain may have no objects.
    pub(crate) async fn names(store: &Store, name: &str) -> Result<Vec<String>, Error> {
        let cluster = cluster_of(name);
        let directories = store.directories(cluster).await?;
        let chains = directories.iter().filter(|name| split::<2>(name).is_some());
        Ok(chains.map(|directory| format!("{cluster}/{directory}")).collect())
    }

    /// Identifies the chain's history: the revision of the last restore before it.
    pub(crate) fn restored_at(&self) -> Option<u64> {
        self.bases.first().map(|base| base.restored_at)
    }

    /// The index and the time of each base and of the last entry, unless their clock was ahead.
    fn points(&self, clocks: Clocks) -> impl Iterator<Item = (u64, u64)> {
        let bases = self.bases.iter().map(|base| (base.index, base.time_ms));
        bases
            .chain([(self.last_index, self.last_time_ms)])
            .filter(move |(_, time_ms)| !clocks.is_future(*time_ms))
    }

    /// The latest credible time at which the chain was written.
    pub(crate) fn end_ms(&self, clocks: Clocks) -> u64 {
        self.points(clocks).map(|(_, time_ms)| time_ms).max().unwrap_or(0)
    }

    /// Whether two different clusters with the same id wrote these chains at the same time, as
    /// after a restore for practice. Two writers of one cluster may also have a chain each.
    fn is_rival_of(&self, other: &Self, clocks: Clocks) -> bool {
        let Some(own) = self.bases.first() else { return false };
        let Some(theirs) = other.bases.first() else { return false };

        let overlaps = own.time_ms < other.end_ms(clocks) && theirs.time_ms < self.end_ms(clocks);
        if own.restored_at != theirs.restored_at {
            // The first revision after a restore is derived from its time.
            let has_outlived =
                (own.restored_at..revision_at(self.end_ms(clocks)).0).contains(&theirs.restored_at);
            return overlaps || has_outlived;
        }

        // Within one history, time never decreases as the index grows.
        let is_out_of_order = self.points(clocks).any(|(index, time_ms)| {
            other
                .points(clocks)
                .any(|(other_index, other_ms)| index <= other_index && time_ms > other_ms)
        });
        self.name != other.name && overlaps && is_out_of_order
    }

    /// All chains that have objects, by cluster and age.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn list(store: &Store) -> Result<Vec<Self>, Error> {
        let mut chains = Vec::new();
        for cluster in store.directories("").await?.iter().filter(|name| split::<1>(name).is_some())
        {
            chains.extend(Self::of_cluster(store, cluster).await?);
        }
        Ok(chains)
    }

    /// Lists the objects of one chain: its bases (full backups), and the log that follows them.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn read(store: &Store, name: &str) -> Result<Self, Error> {
        let parse = |object: Listed<'_>| {
            let [index, time_ms, revision, restored_at, bytes, writer] = split(object.name)?;
            Some(Base { index, time_ms, revision, restored_at, bytes, writer })
        };
        let mut bases = store.list(&format!("{name}/bases"), "", parse).await?;
        bases.sort();

        // The log after the newest base shows how far the chain reaches.
        let newest = bases.last().copied().unwrap_or_default();
        let segments = segments(store, name, newest.index).await?;
        let last_segment = segments.iter().copied().max_by_key(|segment| segment.last);
        let after_base = segments.iter().filter(|segment| segment.first > newest.index);

        Ok(Self {
            name: name.to_owned(),
            bases,
            last_index: last_segment.map_or(newest.index, |segment| segment.last),
            last_time_ms: last_segment.map_or(0, |segment| segment.time_ms).max(newest.time_ms),
            log_bytes: after_base.map(|segment| segment.bytes).sum(),
            last_segment,
            last_overlap: last_overlap(&segments),
            unbroken: unbroken_from(&newest, &segments),
        })
    }
}

/// The index and the time up to which sorted segments continue a base without a hole.
pub(crate) fn unbroken_from(base: &Base, segments: &[Segment]) -> (u64, u64) {
    let mut index = base.index;
    let mut time_ms = base.time_ms;
    for segment in segments.iter().filter(|segment| !segment.is_cut) {
        if (segment.first..=segment.last).contains(&(index + 1)) {
            index = segment.last;
            time_ms = segment.time_ms;
        }
    }
    (index, time_ms)
}

/// The segments of a chain that have the entry `from` or later ones, by their first entry.
pub(crate) async fn segments(store: &Store, chain: &str, from: u64) -> Result<Vec<Segment>, Error> {
    let mut segments = store.list(&format!("{chain}/log"), &join([from]), Segment::parse).await?;
    segments.sort();
    Ok(segments)
}

/// One of [`segments`], without listing the others.
pub(crate) async fn any_segment(
    store: &Store,
    chain: &str,
    from: u64,
) -> Result<Option<Segment>, Error> {
    let directory = format!("{chain}/log");
    Ok(store.list_at_most(1, &directory, &join([from]), Segment::parse).await?.pop())
}

/// The newest two of these sorted segments that have an entry in common.
fn last_overlap(segments: &[Segment]) -> Option<[Segment; 2]> {
    let mut furthest = *segments.first()?;
    let mut overlap = None;
    for &segment in &segments[1..] {
        if segment.first <= furthest.last {
            overlap = Some([furthest, segment]);
        }
        if segment.last > furthest.last {
            furthest = segment;
        }
    }
    overlap
}

/// Chooses the chain to restore. `prefix` narrows the choice to a cluster or to one chain.
/// A chain is an unbroken piece of one history: bases (full backups), and the log between them.
///
/// # Errors
/// If no chain reaches that point, or if the choice would be a guess.
pub fn choose<'a>(chains: &'a [Chain], prefix: &str, until: Until) -> Result<&'a Chain, Error> {
    let named: Vec<&Chain> = chains.iter().filter(|chain| chain.name.starts_with(prefix)).collect();
    let complete = || named.iter().copied().filter(|chain| !chain.bases.is_empty());
    let refuse = |reason: &str| {
        Err(Error::Setting(format!("{reason}; `tenure backup list` shows the chains")))
    };

    // Two clusters may have begun to use an empty location at the same time.
    let clusters: BTreeSet<&str> = complete().map(Chain::cluster).collect();
    if clusters.len() > 1 {
        let ids = Vec::from_iter(clusters).join(", ");
        return refuse(&format!(
            "there are backups of several clusters ({ids}): choose one with --chain ID"
        ));
    }

    // Of the chains that begin early enough, take the one with the longest log.
    let reaching = || complete().filter(|chain| until.includes(&chain.bases[0]));
    let Some(furthest) = reaching().max_by_key(|chain| (chain.last_index, chain.last_time_ms))
    else {
        return refuse(match (named.is_empty(), complete().next()) {
            (true, _) => "no backup was found",
            (false, None) => "the first base of the backup is not complete",
            (false, Some(_)) => "the oldest base of the backup is newer than --until",
        });
    };

    // A clock that was ahead must not make a chain look newer. So its times are judged against this
    // machine's clock and the end of the newest chain, which is the last in the list.
    let newest_log_ms = reaching().next_back().map_or(0, |newest| newest.last_time_ms);
    let clocks = Clocks::with_log_at(newest_log_ms);

    // Only an operator can choose between histories that ran side by side.
    if let Some(names) = rival_histories(&reaching().collect::<Vec<_>>(), clocks) {
        return refuse(&format!(
            "different histories ran at the same time. From the oldest history to the newest, they \
             end in the chains {}: choose one with --chain NAME. The newest may be that of a drill",
            names.join(" and ")
        ));
    }

    // Another chain is newer although it has fewer entries, as after a rollback.
    if reaching().any(|chain| chain.end_ms(clocks) > furthest.end_ms(clocks)) {
        return refuse("the chains have different histories: choose one with --chain NAME");
    }

    // The wanted time is after the end of this chain, but before a later chain's first base.
    if let Until::Time(ms) = until
        && furthest.end_ms(clocks) < ms
        && named.iter().any(|chain| chain.last_index > furthest.last_index)
    {
        let reason = "the backup has a gap at that time, between two chains".to_owned();
        return Err(Error::Incomplete { reason, until_ms: furthest.end_ms(clocks) });
    }
    Ok(furthest)
}

/// The chains from before the restore `restored_at` that have kept running beside it, as production
/// does beside a drill. `chains` are those of one cluster, oldest first.
pub fn older_rivals(chains: &[Chain], restored_at: u64) -> Vec<&Chain> {
    let clocks = Clocks::with_log_at(chains.last().map_or(0, |newest| newest.last_time_ms));
    let restored = || chains.iter().filter(|chain| chain.restored_at() == Some(restored_at));

    let older = chains.iter().filter(|chain| chain.restored_at() < Some(restored_at));
    older.filter(|chain| restored().any(|later| chain.is_rival_of(later, clocks))).collect()
}

/// If two of these chains, oldest first, ran side by side: the names from which to choose.
fn rival_histories<'a>(chains: &[&'a Chain], clocks: Clocks) -> Option<Vec<&'a str>> {
    let mut pairs = chains.iter().flat_map(|a| chains.iter().map(move |b| (*a, *b)));
    let (a, b) = pairs.find(|(a, b)| a.is_rival_of(b, clocks))?;
    if a.restored_at() == b.restored_at() {
        return Some(vec![&a.name, &b.name]);
    }

    // A restore separates the two, so name the newest chain of each restore.
    let mut newest = BTreeMap::new();
    for chain in chains {
        newest.insert(chain.restored_at(), &*chain.name);
    }
    Some(newest.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(
        name: &str,
        restored_at: u64,
        (index, time_ms): (u64, u64),
        last: (u64, u64),
    ) -> Chain {
        let bases = vec![Base { index, time_ms, restored_at, ..Base::default() }];
        Chain {
            name: format!("c/{name}"),
            bases,
            last_index: last.0,
            last_time_ms: last.1,
            ..Chain::default()
        }
    }

    #[test]
    fn a_restore_does_not_choose_between_histories_that_ran_at_the_same_time() {
        let chosen = |others: &[Chain], prefix, until| {
            let chains = [&[chain("production", 0, (1, 10), (50, 500))], others].concat();
            choose(&chains, prefix, until)
                .map_or_else(|error| error.to_string(), |chain| chain.name.clone())
        };
        let drill = [
            chain("drill", 7, (20, 200), (60, 600)),
            chain("drill-later", 7, (70, 700), (80, 800)),
        ];
        assert!(chosen(&drill, "", Until::End).contains("at the same time"));
        let now = 1_700_000_000_000;
        let late = chain("drill", revision_at(now).0, (90, now + 9_000), (91, now + 9_000));
        for (end_ms, is_refused) in [(now, false), (now + 2_000, true)] {
            let chains = [chain("more", 0, (51, 600), (60, end_ms)), late.clone()];
            assert_eq!(chosen(&chains, "", Until::End).contains("c/more and c/drill"), is_refused);
        }
        assert_eq!(chosen(&drill, "c/production", Until::End), "c/production");
        assert_eq!(chosen(&drill, "", Until::Time(100)), "c/production");
        assert_eq!(
            chosen(&drill[1..], "", Until::End),
            "c/drill-later",
            "it began after the other had ended"
        );
        assert_eq!(
            chosen(&[chain("second-writer", 0, (2, 11), (60, 600))], "", Until::End),
            "c/second-writer"
        );
        assert!(
            chosen(&[chain("disk-image", 0, (55, 300), (90, 600))], "", Until::End)
                .contains("at the same time")
        );
    }
}
