//! Chains: the names of a backup's objects, which chain to restore, and what has expired.
//!
//! A *chain* is an unbroken piece of one history. It has the log, and *bases*, which are ordinary
//! backups in parts. A new chain begins whenever the log cannot be continued: after a long outage,
//! a restore or a rollback. All numbers in names are hexadecimal, and times are in ms since 1970:
//!
//! ```text
//! CLUSTER/CREATED-WRITER/log/LAST-FIRST-TIME-WRITER                 entries FIRST to LAST
//!                        parts/INDEX-WRITER-NUMBER                  a piece of a base
//!                        bases/INDEX-TIME-REVISION-BYTES-WRITER     written after all its parts
//! ```
//!
//! WRITER is random, so two processes never write the same object. Their pieces of the log may
//! overlap. Times come from the log, so no decision here depends on the clock of this machine.

use std::collections::BTreeSet;

use crate::Error;
use crate::store::Store;

/// The size of the parts of a base, except for the last.
pub(crate) const PART_BYTES: u64 = 8 << 20;

fn join<const N: usize>(numbers: [u64; N]) -> String {
    numbers.map(|number| format!("{number:016x}")).join("-")
}

fn split<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> = name.split('-').map(|digits| u64::from_str_radix(digits, 16).ok()).collect();
    numbers?.try_into().ok().filter(|numbers| join(*numbers) == name)
}

/// A complete base.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Base {
    /// The last log entry that it contains.
    pub index: u64,
    pub time_ms: u64,
    pub revision: u64,
    pub bytes: u64,
    pub(crate) writer: u64,
}

impl Base {
    pub(crate) fn name(&self, chain: &str) -> String {
        format!("{chain}/bases/{}", join([self.index, self.time_ms, self.revision, self.bytes, self.writer]))
    }

    pub(crate) fn part_name(&self, chain: &str, number: u64) -> String {
        format!("{chain}/parts/{}", join([self.index, self.writer, number]))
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
}

impl Segment {
    pub(crate) fn name(&self, chain: &str) -> String {
        format!("{chain}/log/{}", join([self.last, self.first, self.time_ms, self.writer]))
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
    pub(crate) fn includes(self, base: &Base) -> bool {
        match self {
            Self::End => true,
            Self::Time(ms) => base.time_ms <= ms,
            Self::Revision(revision) => base.revision <= revision,
            Self::Index(index) => base.index <= index,
        }
    }
}

/// A chain, as it was when it was listed.
#[derive(Clone, Debug, PartialEq, Eq)]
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
}

impl Chain {
    pub(crate) fn new_name(cluster: u64, now_ms: u64, writer: u64) -> String {
        format!("{}/{}", join([cluster]), join([now_ms, writer]))
    }

    /// The cluster id, in hexadecimal.
    pub fn cluster(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// The names of the chains of a cluster, oldest first.
    pub(crate) async fn names(store: &Store, cluster: u64) -> Result<Vec<String>, Error> {
        let cluster = join([cluster]);
        let names = store.directories(&cluster).await?.into_iter().filter(|name| split::<2>(name).is_some());
        Ok(names.map(|name| format!("{cluster}/{name}")).collect())
    }

    /// All chains that have objects, by cluster and age.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn list(store: &Store) -> Result<Vec<Self>, Error> {
        let mut chains = Vec::new();
        for [cluster] in store.directories("").await?.iter().filter_map(|name| split(name)) {
            for name in Self::names(store, cluster).await? {
                chains.extend(Some(Self::read(store, &name).await?).filter(|chain| chain.last_index > 0));
            }
        }
        Ok(chains)
    }

    /// Lists one chain.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn read(store: &Store, name: &str) -> Result<Self, Error> {
        let parse = |name: &str, _| {
            split(name).map(|[index, time_ms, revision, bytes, writer]| Base {
                index,
                time_ms,
                revision,
                bytes,
                writer,
            })
        };
        let mut bases = store.list(&format!("{name}/bases"), "", parse).await?;
        bases.sort();
        let newest = bases.last().copied().unwrap_or_default();
        let segments = segments(store, name, newest.index).await?;
        let last_segment = segments.iter().copied().max_by_key(|segment| segment.last);
        let (last_index, last_time_ms) = last_segment.map_or((newest.index, 0), |it| (it.last, it.time_ms));
        let log_bytes = segments.iter().filter(|it| it.first > newest.index).map(|it| it.bytes).sum();
        let (name, last_time_ms) = (name.to_owned(), last_time_ms.max(newest.time_ms));
        Ok(Self { name, bases, last_index, last_time_ms, log_bytes, last_segment })
    }
}

/// The segments of a chain that have the entry `from` or later ones, by their first entry.
pub(crate) async fn segments(store: &Store, chain: &str, from: u64) -> Result<Vec<Segment>, Error> {
    let parse = |name: &str, bytes| {
        split(name).map(|[last, first, time_ms, writer]| Segment { first, last, time_ms, writer, bytes })
    };
    let mut segments = store.list(&format!("{chain}/log"), &join([from]), parse).await?;
    segments.sort();
    Ok(segments)
}

/// Chooses the chain to restore. `prefix` narrows the choice to a cluster or to one chain.
///
/// # Errors
/// If no chain reaches that point, or if the choice would be a guess.
pub fn choose<'a>(chains: &'a [Chain], prefix: &str, until: Until) -> Result<&'a Chain, Error> {
    let named: Vec<&Chain> = chains.iter().filter(|chain| chain.name.starts_with(prefix)).collect();
    let clusters: BTreeSet<&str> = named.iter().map(|chain| chain.cluster()).collect();
    let refuse = |reason: &str| Err(Error::Setting(format!("{reason}; `tenure backup list` shows the chains")));
    // A cluster that was emptied by mistake has the newest backup.
    if clusters.len() > 1 {
        let ids = Vec::from_iter(clusters).join(", ");
        return refuse(&format!("there are backups of several clusters ({ids}): choose one with --chain ID"));
    }
    let complete = || named.iter().copied().filter(|chain| !chain.bases.is_empty());
    let reaching = || complete().filter(|chain| until.includes(&chain.bases[0]));
    let Some(furthest) = reaching().max_by_key(|chain| (chain.last_index, chain.last_time_ms)) else {
        return refuse(match (named.is_empty(), complete().next()) {
            (true, _) => "no backup was found",
            (false, None) => "the first base of the backup is not complete",
            (false, Some(_)) => "the oldest base of the backup is newer than --until",
        });
    };
    // After a rollback, the newer history may have fewer entries.
    if reaching().any(|chain| chain.last_time_ms > furthest.last_time_ms) {
        return refuse("the chains have different histories: choose one with --chain NAME");
    }
    match until {
        Until::Time(ms) if furthest.last_time_ms < ms && named.iter().any(|it| it.last_index > furthest.last_index) => {
            let reason = "the backup has a gap at that time, between two chains".to_owned();
            Err(Error::Incomplete { reason, until_ms: furthest.last_time_ms })
        }
        _ => Ok(furthest),
    }
}

/// Deletes what is not needed to restore the last `keep_ms` before a base that has been verified.
/// Other clusters and newer chains are never touched.
pub(crate) async fn expire(store: &Store, cluster: u64, chain: &Chain, keep_ms: u64) -> Result<(), Error> {
    let Some(cutoff_ms) = chain.bases.last().map(|verified| verified.time_ms.saturating_sub(keep_ms)) else {
        return Ok(());
    };
    let oldest_needed = chain.bases.iter().rev().find(|base| base.time_ms <= cutoff_ms).unwrap_or(&chain.bases[0]);
    delete_before(store, &chain.name, oldest_needed.index).await?;
    // An older chain has the state until this one began, however long ago its last write was.
    if oldest_needed.time_ms > cutoff_ms {
        return Ok(());
    }
    for name in Chain::names(store, cluster).await?.iter().filter(|name| **name < chain.name) {
        if Chain::read(store, name).await?.last_time_ms < cutoff_ms {
            delete_before(store, name, u64::MAX).await?;
        }
    }
    Ok(())
}

/// Deletes the objects that end before an entry. Bases go first, so that none is left incomplete.
async fn delete_before(store: &Store, chain: &str, index: u64) -> Result<(), Error> {
    let is_old = |name: &str, _| {
        let is_ours = split::<3>(name).is_some() || split::<4>(name).is_some() || split::<5>(name).is_some();
        (is_ours && *name < *join([index])).then(|| name.to_owned())
    };
    for kind in ["bases", "parts", "log"] {
        let directory = format!("{chain}/{kind}");
        for name in store.list(&directory, "", is_old).await? {
            store.delete(&format!("{directory}/{name}")).await?;
        }
    }
    Ok(())
}
