//! Decides from the store's marks whether it can be used, and what to copy, drop or claim next.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::entry::coded::{coded_struct, decode_all};
use crate::entry::command::Limit;
use crate::entry::record_store::StoreOp;
use crate::rules::archive::FinishedRecord;
use crate::rules::store::reads::scope_hash;
use crate::rules::store::{FORMAT, encode};
use crate::rules::work_keys::{is_work_key, pool_of_scope};
use crate::state::Machine;
use crate::tables::record_index::{StoreItem, position_of_slot, split_name};
use crate::tables::schema::{NameHash, RecordFile, RecordSlot, StoreState, StoredSlot};
use crate::types::*;

/// The number of buckets. A sharded database keeps each bucket in one shard.
pub const BUCKETS: u8 = 64;
/// A copy ends with the revision that takes it to this many records or bytes.
const COPY_RECORDS: u64 = 8_192;
const COPY_BYTES: u64 = 8 << 20;
/// The same for a drop, for which all other commits wait.
const DROP_RECORDS: u64 = 4_096;
/// A row change takes about as much memory as this many slots.
const ROW_CHANGE_WEIGHT: u64 = 4;
/// How many earlier writers a mark remembers. That takes about 1 KiB, which every lookup reads.
const EARLIER_MAX: usize = 64;

pub fn bucket_of(name: &NameHash) -> u8 {
    name[0] % BUCKETS
}

coded_struct! {
    /// How far one bucket of the store is complete.
    pub struct Mark as "a mark" {
        pub cluster: u64,
        pub writer: u64,
        pub revision: Revision,
        /// Whether this writer began with a claim.
        is_claim: bool,
        /// Whether this writer has written rows.
        has_copied: bool,
        /// The last mark of each previous writer, the newest first.
        earlier: Vec<LastMark>,
    }
}

coded_struct! {
    #[derive(Copy)]
    struct LastMark as "the last mark of a writer" {
        writer: u64,
        revision: Revision,
        is_claim: bool,
        has_copied: bool,
    }
}

/// Marks by bucket. An empty store has none.
pub type Marks = BTreeMap<u8, Mark>;

impl Mark {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Returns `None` for any bytes that are not a mark of this release.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode_all(bytes, FORMAT, "a mark").ok()
    }

    /// The first mark of a writer that takes over from `old`.
    fn after(old: Option<&Self>, cluster: u64, writer: u64, revision: Revision) -> Self {
        let earlier = old.into_iter().flat_map(Self::history).take(EARLIER_MAX).collect();
        Self { cluster, writer, revision, is_claim: false, has_copied: false, earlier }
    }

    fn history(&self) -> impl Iterator<Item = LastMark> {
        let Self { writer, revision, is_claim, has_copied, .. } = *self;
        [LastMark { writer, revision, is_claim, has_copied }]
            .into_iter()
            .chain(self.earlier.iter().copied())
    }
}

fn revisions(marks: &Marks) -> impl Iterator<Item = Revision> {
    (0..BUCKETS).map(|bucket| marks.get(&bucket).map_or(Revision(0), |mark| mark.revision))
}

fn lowest(marks: &Marks) -> Revision {
    revisions(marks).min().unwrap_or_default()
}

/// Why a store that responds cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreProblem {
    OtherCluster,
    /// The cluster was restored.
    NotClaimed,
    /// Another copy of this cluster has written the marks.
    OtherHistory,
    /// Another copy has claimed the store, and has written its own, possibly older, records.
    Overwritten,
    /// The marks have forgotten the writers that this state knows, if they ever had them.
    Unverifiable,
    /// It does not match the state, which has gone back to old disks, or may have. A claim would
    /// let that state overwrite records which a restore needs.
    RolledBack,
    Detached,
    Empty,
    Behind,
}

/// Continues a sentence about the record store.
impl fmt::Display for StoreProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const GIVE_UP: &str = "If the records are gone for good, `tenure store claim \
            --accept-loss` lets their work run again";
        match self {
            Self::OtherCluster => write!(
                f,
                "it belongs to another cluster: give each cluster its own database or schema. If \
                 these members have lost their data, restore the cluster instead"
            ),
            Self::NotClaimed => write!(
                f,
                "this restored cluster has not claimed it. If this cluster replaces the old one, \
                 run `tenure store claim`. That shuts the old one out, so a drill must use a copy \
                 of the database"
            ),
            Self::OtherHistory => write!(
                f,
                "another copy of this cluster has written to it, such as a restore or members with \
                 other disk images, or a failover has lost this cluster's claim. If these members \
                 have started from old disks, start their continuous backup, and follow its alarm \
                 first. Otherwise, if this cluster should have the store, stop any other copy, and \
                 run `tenure store claim`"
            ),
            Self::RolledBack => write!(
                f,
                "the members may have started from old copies of their disks. Leave the store as \
                 it is, and first follow what `tenure status` says about the backup"
            ),
            Self::Overwritten => write!(
                f,
                "a restored copy of this cluster has claimed it, and may have put older records \
                 over newer ones. If this cluster should have it, stop that copy, and restore the \
                 database to a time before its claim. Otherwise, `tenure store claim \
                 --accept-loss` accepts that keys which were deleted, corrected or extended since \
                 its backup are as they were then, so their work can run again. Choose that if the \
                 other copy has served real clients, whose keys an older database would lack"
            ),
            Self::Unverifiable => write!(
                f,
                "more than {EARLIER_MAX} later leaders have written to it, so it cannot be checked \
                 against this state: restore a newer backup of the cluster, or an older one of the \
                 database. If you are sure that it is the database that this cluster has always \
                 used, run `tenure store claim --accept-loss`"
            ),
            Self::Detached => write!(
                f,
                "it was detached: restart the members without --record-store. To use a store \
                 again, give them an empty database, and run `tenure store claim`. To undo a \
                 mistaken `store detach`, keep the old database, and run `tenure store claim \
                 --accept-loss`"
            ),
            Self::Empty => {
                write!(f, "it is empty: correct --record-store, or restore the database. {GIVE_UP}")
            }
            Self::Behind => write!(
                f,
                "it lacks records that the members no longer have: connect to the current primary, \
                 or restore the database to a later time. {GIVE_UP}"
            ),
        }
    }
}

/// One transaction of the store. It must change nothing unless all marks are as expected.
#[derive(Clone, Debug, Default)]
pub struct StoreBatch {
    /// The expected and the new mark of each bucket that the batch writes.
    pub marks: BTreeMap<u8, (Option<Mark>, Mark)>,
    pub rows: BTreeMap<NameHash, RowWrite>,
    /// The rows and results that have expired by this log time may be deleted after the writes.
    pub expired_by: Option<LogTime>,
}

#[derive(Clone, Debug)]
pub enum RowWrite {
    /// Creates or replaces the row.
    Put(RowSlot, RowContents),
    /// Replaces the slot, if the row exists.
    Update(RowSlot),
    Delete,
}

/// The part of a row that rules decide by.
#[derive(Clone, Debug)]
pub struct RowSlot {
    pub encoded: Vec<u8>,
    /// When the result expires. `None` if the row must not have one.
    pub result_expires: Option<LogTime>,
    pub expires: LogTime,
}

/// The part of a row that replies, searches and lists need.
#[derive(Clone, Debug)]
pub struct RowContents {
    pub namespace: NamespaceId,
    /// Rows with the same bare key have neighbouring positions.
    pub position: u64,
    /// The hash of the scope. `None` if no list shows the record.
    pub scope: Option<u64>,
    pub file: u64,
    /// The record without its result. `None` if all members had lost it.
    pub record: Option<Vec<u8>>,
    pub result: Option<Vec<u8>>,
}

impl RowSlot {
    fn of(stored: &StoredSlot) -> Self {
        let slot = &stored.slot;
        Self {
            encoded: encode(stored),
            result_expires: slot.has_result().then(|| slot.at.plus(slot.retention_ms)),
            expires: slot.at.plus(slot.retention_ms.max(slot.key_retention_ms)),
        }
    }
}

/// A batch that still lacks the contents of its record files.
#[derive(Debug)]
pub struct CopyPlan {
    batch: StoreBatch,
    files: BTreeMap<u64, PlannedFile>,
    stamp: LogTime,
}

#[derive(Debug)]
struct PlannedFile {
    namespace: NamespaceId,
    namespace_name: Box<str>,
    index: Arc<RecordFile>,
}

/// How far a copy reaches.
struct CopyExtent {
    revision: Revision,
    has_records: bool,
}

impl CopyPlan {
    /// Whether the batch would do no more than delete what has expired.
    pub fn is_idle(&self) -> bool {
        self.files.is_empty()
            && self.batch.rows.is_empty()
            && self.batch.expired_by.is_some()
            && self.batch.marks.values().all(|(old, _)| old.is_some())
    }

    /// The file that [`Self::add_file`] needs next.
    pub fn next_file(&self) -> Option<u64> {
        self.files.keys().next().copied()
    }

    /// Adds a database row to the batch for each live slot of the next planned file. A slot is the
    /// summary of a record that stays in memory, and `records` are the full ones, read from the
    /// file. A slot whose record is lost still gets a row, so that its work never runs again.
    pub fn add_file(&mut self, records: &[FinishedRecord]) {
        let Some((file, planned)) = self.files.pop_first() else { return };
        let PlannedFile { namespace, namespace_name, index } = planned;
        let records: BTreeMap<_, _> = records.iter().map(|record| (record.name, record)).collect();

        // Only the live slots in this batch's buckets are copied.
        let slots =
            index.slots.iter().filter(|slot| self.batch.marks.contains_key(&bucket_of(&slot.name)));
        for slot in slots.filter_map(|slot| slot.as_of(self.stamp)) {
            let found = records.get(&slot.name).filter(|record| slot.matches(record));
            let (record, result) = found.map(|record| record.split()).unzip();

            // Lists find rows by their scope. Of the work keys, they only show those of sales.
            let scope = found
                .map(|record| split_name(record.key.name()))
                .map(|(scope, _)| scope)
                .filter(|scope| !is_work_key(scope) || pool_of_scope(scope).is_some());
            let contents = RowContents {
                namespace,
                position: position_of_slot(&slot),
                scope: scope.map(scope_hash),
                file,
                record,
                result: result.filter(|_| slot.has_result()),
            };

            let stored = StoredSlot {
                slot,
                algorithm: index.algorithm_of(&slot).into(),
                namespace: namespace_name.clone(),
            };
            // This may replace a planned update or deletion of the row. A live slot is never older.
            self.batch.rows.insert(slot.name, RowWrite::Put(RowSlot::of(&stored), contents));
        }
    }

    /// # Panics
    /// A file has not been added.
    pub fn into_batch(self) -> StoreBatch {
        assert!(self.files.is_empty(), "the marks would cover records that the batch lacks");
        self.batch
    }
}

impl StoreOp {
    /// The operation that a leader proposes if it has no [`Machine::plan_copy`].
    pub fn begin_writer(random: u64, marks: &Marks) -> Self {
        let mut in_use: Vec<u64> = marks.values().map(|mark| mark.writer).collect();
        in_use.dedup();
        Self::BeginWriter { writer: random, in_use }
    }
}

impl Machine {
    /// Whether the cluster may read and write a store with these marks. The state must be at least
    /// as new as they are.
    pub fn check_store(&self, marks: &Marks) -> Result<(), StoreProblem> {
        if self.is_store_detached() {
            return Err(StoreProblem::Detached);
        }

        let is_claimed = self.store().is_none_or(|store| !store.writers.is_empty());
        let is_own = |mark: &Mark| {
            self.is_own_mark(mark.writer, mark.revision) && mark.revision <= self.revision
        };
        if is_claimed && marks.values().all(is_own) && lowest(marks) >= self.dropped_to_store() {
            return Ok(());
        }

        use StoreProblem::{NotClaimed, OtherHistory, Overwritten, RolledBack, Unverifiable};
        Err(match self.check_claim(marks) {
            Ok(()) | Err(Overwritten | Unverifiable) if self.may_be_rolled_back() => RolledBack,
            Ok(()) if is_claimed => OtherHistory,
            Ok(()) => NotClaimed,
            Err(problem) => problem,
        })
    }

    /// Whether the store has, or once had, everything that has left this state.
    fn check_claim(&self, marks: &Marks) -> Result<(), StoreProblem> {
        if marks.values().any(|mark| mark.cluster != self.cluster) {
            return Err(StoreProblem::OtherCluster);
        }
        if self.is_store_detached() && !marks.is_empty() {
            // Its rows have missed the deletions since then.
            return Err(StoreProblem::Detached);
        }

        // While nothing has left the state, nothing can be missing.
        let Some(store) = self.store().filter(|store| store.dropped.0 > 0) else { return Ok(()) };
        if marks.is_empty() {
            return Err(StoreProblem::Empty);
        }
        if marks.len() < usize::from(BUCKETS) {
            return Err(StoreProblem::Behind);
        }

        // Report the most certain problem that any bucket has.
        let problems: Vec<_> =
            marks.values().filter_map(|mark| self.problem_of_bucket(store, mark)).collect();
        let by_certainty =
            [StoreProblem::Behind, StoreProblem::Overwritten, StoreProblem::Unverifiable];
        by_certainty.into_iter().find(|problem| problems.contains(problem)).map_or(Ok(()), Err)
    }

    /// Checks that a bucket, one part of the record store, has all the records that the members
    /// have dropped from their own state.
    ///
    /// A *writer* is a leader that copies records during one term. The bucket's mark lists its
    /// writers, newest first, and up to which revision each has copied. Unknown writers may belong
    /// to another copy of this cluster, which takes the store over with a *claim*.
    fn problem_of_bucket(&self, store: &StoreState, mark: &Mark) -> Option<StoreProblem> {
        let writer_of = |entry: &LastMark| {
            store.writers.iter().chain(&store.former).find(|writer| writer.id == entry.writer)
        };

        // A known writer must have copied all that was dropped. Revisions after the end of its term
        // here do not count: it has copied those from another copy of the cluster.
        let is_complete = |entry: &LastMark| {
            writer_of(entry).is_some_and(|writer| {
                entry.revision.min(writer.end.unwrap_or(self.revision)) >= store.dropped
            })
        };
        let was_complete = mark.history().any(|entry| is_complete(&entry));

        // The history is bounded, so later writers may have pushed that proof out of it.
        let is_later =
            |entry: LastMark| writer_of(&entry).is_none() && entry.revision >= store.dropped;
        let may_have_forgotten = mark.earlier.len() == EARLIER_MAX && mark.history().all(is_later);
        if !was_complete && !may_have_forgotten {
            return Some(StoreProblem::Behind);
        }

        // Another copy's claim since then is harmless, unless that copy has written records too.
        let since_complete = mark.history().take_while(|entry| !is_complete(entry));
        let mut up_to_last_copy = since_complete.skip_while(|entry| !entry.has_copied);
        if up_to_last_copy.any(|entry| entry.is_claim) {
            return Some(StoreProblem::Overwritten);
        }
        (!was_complete).then_some(StoreProblem::Unverifiable)
    }

    /// The batch that starts the random `epoch`, and the operation to propose once it is written.
    pub fn plan_claim(
        &self,
        marks: &Marks,
        epoch: u64,
        accept_loss: bool,
    ) -> Result<(StoreBatch, StoreOp), StoreProblem> {
        if self.may_be_rolled_back() {
            return Err(StoreProblem::RolledBack);
        }
        match self.check_claim(marks) {
            Err(problem) if accept_loss && problem != StoreProblem::OtherCluster => {}
            checked => checked?,
        }
        // The rows of a lost period must be looked up, even if this state has dropped nothing.
        let revision = self.dropped_to_store().max(Revision((!marks.is_empty()).into()));
        let claim = |bucket| {
            let old = marks.get(&bucket);
            (
                bucket,
                (
                    old.cloned(),
                    Mark { is_claim: true, ..Mark::after(old, self.cluster, epoch, revision) },
                ),
            )
        };
        let batch =
            StoreBatch { marks: (0..BUCKETS).map(claim).collect(), ..StoreBatch::default() };
        Ok((batch, StoreOp::Claim { epoch, mark: revision, was_empty: marks.is_empty() }))
    }

    /// Plans the next batch of records to copy to the store. The store is divided into buckets,
    /// each with a mark that says up to which revision it is complete, and which leader (*writer*)
    /// wrote it. The batch is for the buckets that are furthest behind. `None` if this term has no
    /// writer.
    pub fn plan_copy(&self, marks: &Marks) -> Result<Option<CopyPlan>, StoreProblem> {
        self.check_store(marks)?;
        let Some(writer) = self.open_writer() else { return Ok(None) };

        // The lagging buckets only catch up with the next ones. From there, they advance together.
        let from = lowest(marks);
        let next_mark = revisions(marks).filter(|revision| *revision > from).min();
        let is_catching_up = next_mark.is_some();
        let mut plan =
            CopyPlan { batch: StoreBatch::default(), files: BTreeMap::new(), stamp: self.stamp };
        let CopyExtent { revision, has_records } =
            self.fill_plan(&mut plan, from, next_mark.unwrap_or(self.revision));

        // Advance the marks of those buckets, and leave out the rows of all others.
        let batch = &mut plan.batch;
        let lagging = (0..BUCKETS).zip(revisions(marks)).filter(|(_, mark)| *mark == from);
        for (bucket, _) in lagging {
            let old = marks.get(&bucket);
            let new = match old {
                Some(old) if old.writer == writer => {
                    Mark { revision, has_copied: has_records || old.has_copied, ..old.clone() }
                }
                // With nothing to write, keep the other writer's mark. This cluster may be an idle
                // clone of the members' disks, which must not take the store from the original.
                Some(old) if !has_records && !is_catching_up => old.clone(),
                _ => Mark {
                    has_copied: has_records,
                    ..Mark::after(old, self.cluster, writer, revision)
                },
            };
            batch.marks.insert(bucket, (old.cloned(), new));
        }
        batch.rows.retain(|name, _| batch.marks.contains_key(&bucket_of(name)));

        // Only a store that is up to date deletes expired rows. Otherwise a row could be deleted
        // whose extension has not been copied yet.
        let is_up_to_date = !is_catching_up && revision == self.revision;
        batch.expired_by = is_up_to_date.then_some(self.stamp);
        Ok(Some(plan))
    }

    /// Adds the record files and row changes after `from` to a plan, up to `to` or until it is
    /// full.
    fn fill_plan(&self, plan: &mut CopyPlan, from: Revision, mut to: Revision) -> CopyExtent {
        let records_max = COPY_RECORDS.min(8 * self.records_per_file());
        let mut records = 0;
        let mut bytes = 0;

        for &(at, item) in self.objects.indexes.records.items_after(from) {
            if at > to {
                break;
            }

            match item {
                StoreItem::File(namespace, id) => {
                    let index = self.record_file(id).expect("it is indexed").clone();
                    bytes += index.live_bytes();
                    let namespace_name = self.namespace_name(namespace).into();
                    plan.files.insert(id, PlannedFile { namespace, namespace_name, index });
                }
                StoreItem::RowChange(name) => {
                    let write = match &self.row_change(&name).expect("it is indexed").slot {
                        Some(slot) => RowWrite::Update(RowSlot::of(slot)),
                        None => RowWrite::Delete,
                    };
                    plan.batch.rows.insert(name, write);
                }
            }

            // A mark covers whole revisions, so a full plan still takes the rest of this one.
            records += self.weight(item);
            if records >= records_max || bytes >= COPY_BYTES {
                to = at;
            }
        }
        CopyExtent { revision: to, has_records: records > 0 }
    }

    fn records_per_file(&self) -> u64 {
        self.limit(Limit::RecordsPerFile).min(COPY_RECORDS)
    }

    fn weight(&self, item: StoreItem) -> u64 {
        match item {
            StoreItem::File(_, id) => {
                self.record_file(id).map_or(0, |file| file.slots.len() as u64)
            }
            StoreItem::RowChange(_) => ROW_CHANGE_WEIGHT,
        }
    }

    /// About how many records wait to be copied to a store with these marks.
    pub fn uncopied_records(&self, marks: &Marks) -> u64 {
        let items = self.objects.indexes.records.items_after(lowest(marks));
        items.map(|(_, item)| self.weight(*item)).sum()
    }

    /// Whether the first drop waits for this member to reach the store.
    pub fn store_awaits(&self, member: MemberId) -> bool {
        self.store().is_some_and(|store| store.dropped.0 == 0 && !store.reached.contains(&member))
    }

    /// Plans a *drop*: the members forget their oldest records, which the store already has. They
    /// keep `window` of the copied records, or fewer if those would take more than a quarter of the
    /// memory limit.
    pub fn plan_drop(&self, marks: &Marks, window: u64) -> Option<StoreOp> {
        self.check_store(marks).ok()?;

        // After a drop, every member needs the store, so each must have reached it first.
        let mut started =
            self.members().filter(|member| member.is_live() && member.has_registered());
        if started.any(|member| self.store_awaits(member.id)) {
            return None;
        }

        let index = &self.objects.indexes.records;
        let window = window
            .min(self.limit(Limit::MemoryBytes) / 4 / RecordSlot::bytes_in(self.cluster_version));
        let copied =
            index.archived + ROW_CHANGE_WEIGHT * index.row_changes() - self.uncopied_records(marks);
        let mut excess = copied.checked_sub(window)?.min(DROP_RECORDS);

        // Drop the oldest items, as many as fit into the excess.
        let mut revision = None;
        for &(at, item) in index.items_after(Revision(0)) {
            let Some(rest) = excess.checked_sub(self.weight(item)) else { break };
            excess = rest;
            revision = Some(at);
        }
        Some(StoreOp::Drop { writer: self.open_writer()?, revision: revision?.min(lowest(marks)) })
    }
}
