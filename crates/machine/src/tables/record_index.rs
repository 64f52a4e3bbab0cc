//! The index of idempotency records: which record file has a name, which records are
//! still in memory, and what has a given key. It is derived from the object table.
//! `rules/archive.rs` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::entry::codec;
use crate::tables::counts::{ByNamespace, CountBy, subtract};
use crate::tables::schema::{
    AttemptPhase, Hold, IdempotencyRecord, Job, NameHash, Object, ObjectKey, RecordFile,
    RecordSlot, RecordState, RowChange, SlotHashes, StoreState, Stored as _, StoredSum,
    stays_in_memory,
};
use crate::tables::slot_index::{SlotEntry, SlotIndex};
use crate::tables::visits::{Map, Set};
use crate::types::*;

/// The start of a SHA-256 digest.
pub(crate) fn short_hash<const N: usize>(bytes: &[u8]) -> [u8; N] {
    *Sha256::digest(bytes).first_chunk().expect("SHA-256 has 32 bytes")
}

/// What a slot keeps of a fingerprint: enough that no client can match that of another's request.
pub(crate) fn fingerprint_hash(digest: &[u8]) -> [u8; 12] {
    short_hash(digest)
}

/// The hash of a key without its scope. A collision only costs a search one more candidate.
pub(crate) fn key_hash(key: &[u8]) -> u32 {
    codec::fold(0, key) as u32
}

/// The scope and the key in the name of a record.
pub(crate) fn split_name(name: &[u8]) -> (&[u8], &[u8]) {
    name.iter().position(|byte| *byte == 0).map_or((&[], name), |at| (&name[..at], &name[at + 1..]))
}

/// The key of the record that an object is, or that it will leave when its work ends.
pub(crate) fn record_key_of(key: &ObjectKey, object: &Object) -> Option<ObjectKey> {
    match object {
        Object::IdempotencyRecord(_) => Some(key.clone()),
        Object::Job(job) => Some(job.idempotency_key()?.record_key(key.namespace())),
        Object::Hold(hold) => Some(hold.key.as_ref()?.record_key(key.namespace())),
        _ => None,
    }
}

fn name_prefix(name: &NameHash) -> u32 {
    (u128::from_be_bytes(*name) >> 96) as u32
}

/// Where a record is in the index. Records with the same key are next to one another, whatever
/// their scopes, and keep their positions when they are archived.
pub(crate) fn position(key_hash: u32, name_prefix: u32) -> u64 {
    u64::from(key_hash) << 32 | u64::from(name_prefix)
}

fn position_of_key(key: &ObjectKey, name: &NameHash) -> u64 {
    position(key_hash(split_name(key.name()).1), name_prefix(name))
}

pub(crate) fn position_of_slot(slot: &RecordSlot) -> u64 {
    position(slot.key_hash, name_prefix(&slot.name))
}

fn position_of_hashes(slot: &SlotHashes) -> u64 {
    position(slot.key_hash, name_prefix(&slot.name))
}

fn slots_at(slots: &[SlotHashes], at: u64) -> impl Iterator<Item = &SlotHashes> {
    let rest = &slots[slots.partition_point(|slot| name_prefix(&slot.name) < at as u32)..];
    let similar = rest.iter().take_while(move |slot| name_prefix(&slot.name) == at as u32);
    similar.filter(move |slot| position_of_hashes(slot) == at)
}

/// Short numbers for the ids of files, because each entry of a [`SlotIndex`] has one. They differ
/// between members, so nothing may depend on their order.
#[derive(Default)]
struct FileNumbers {
    numbers: BTreeMap<u64, u32>,
    ids: Vec<u64>,
    unused: Vec<u32>,
}

impl FileNumbers {
    /// The number of a file, which gets one if it is new.
    fn of(&mut self, id: u64) -> u32 {
        *self.numbers.entry(id).or_insert_with(|| {
            let number = self.unused.pop().unwrap_or_else(|| {
                self.ids.push(0);
                u32::try_from(self.ids.len() - 1).expect("so many files do not fit into memory")
            });
            self.ids[number as usize] = id;
            number
        })
    }

    fn release(&mut self, id: u64) {
        self.unused.extend(self.numbers.remove(&id));
    }
}

/// Something that may have the key of a search.
pub(crate) enum Candidate<'a> {
    /// A record, a job or a hold.
    InMemory(&'a ObjectKey),
    /// A record in the file with this id.
    Archived(u64, NameHash),
}

pub(crate) fn file_key(namespace: NamespaceId, file: u64) -> ObjectKey {
    ObjectKey::of::<RecordFile>(namespace, &file.to_be_bytes())
}

pub(crate) fn file_id(key: &ObjectKey) -> u64 {
    key.name().try_into().map_or(0, u64::from_be_bytes)
}

pub(crate) fn row_change_key(name: &NameHash) -> ObjectKey {
    ObjectKey::of::<RowChange>(NamespaceId::SYSTEM, name)
}

/// Something that is copied to the record store, and dropped later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreItem {
    RowChange(NameHash),
    File(NamespaceId, u64),
}

impl StoreItem {
    pub(crate) fn key(self) -> ObjectKey {
        match self {
            Self::RowChange(name) => row_change_key(&name),
            Self::File(namespace, id) => file_key(namespace, id),
        }
    }
}

/// About how many bytes a finished record takes in a file.
pub(crate) fn file_bytes(key: &ObjectKey, record: &IdempotencyRecord) -> u64 {
    const FIXED_BYTES: usize = 64;
    let result = if let RecordState::Done(done) = &record.state { done.result.len() } else { 0 };
    (FIXED_BYTES + key.as_bytes().len() + record.note.len() + record.fingerprint.len() + result)
        as u64
}

/// Records with similar retentions. A file stays until its last record expires, so a few permanent
/// keys must not be spread over the files of short-lived ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RetentionClass {
    Weeks,
    Months,
    Years,
}

impl RetentionClass {
    pub(crate) const ALL: [Self; 3] = [Self::Weeks, Self::Months, Self::Years];

    fn of(record: &IdempotencyRecord) -> Self {
        match record.retention_ms.max(record.key_retention_ms) / 86_400_000 {
            0..=45 => Self::Weeks,
            46..=731 => Self::Months,
            _ => Self::Years,
        }
    }
}

#[derive(Default)]
pub(crate) struct RecordIndex {
    pub(crate) files: Map<u64, Arc<RecordFile>>,
    /// The position of each archived record, and its file. The slot has the whole hash of the name.
    names: Map<NamespaceId, SlotIndex>,
    file_numbers: FileNumbers,
    /// The records in memory, and the jobs and holds that have a key, by position.
    keyed: Set<(NamespaceId, u64, ObjectKey)>,
    /// Set while a snapshot is loaded. `names` is then built at the end, which is much faster.
    loaded: Option<BTreeMap<NamespaceId, Vec<SlotEntry>>>,
    pub(crate) archived: u64,
    /// The size of the records in files and in the record store.
    pub(crate) disk_bytes: ByNamespace,
    pub(crate) store: Option<Arc<StoreState>>,
    /// All files and row changes, by revision.
    items: Set<(Revision, StoreItem)>,
    /// The sums of stored records, and their total number and size.
    pub(crate) sums: Set<ObjectKey>,
    pub(crate) stored: (u64, u64),
    /// The finished records in memory that can be archived, by the time of their completion.
    pending: Set<((NamespaceId, RetentionClass), LogTime, ObjectKey)>,
    pub(crate) pending_count: CountBy<(NamespaceId, RetentionClass)>,
    pub(crate) pending_bytes: CountBy<(NamespaceId, RetentionClass)>,
    /// The records that need a decision, and block their callers until then.
    pub(crate) blocking: Set<ObjectKey>,
    /// The other records that need a decision: a late retry may still repeat them.
    pub(crate) abandoned_retries: Set<ObjectKey>,
}

impl RecordIndex {
    /// The id and the index of the file that has a slot for this record, and the slot.
    pub(crate) fn find(&self, key: &ObjectKey) -> Option<(u64, &RecordFile, RecordSlot)> {
        // Most keys are new, and the cheap hash shows that.
        let names = self.names.get(&key.namespace())?;
        let (_, bare_key) = split_name(key.name());
        let key_hash = key_hash(bare_key);
        let nearest = names.from(position(key_hash, 0)).next()?.position;
        if nearest > position(key_hash, u32::MAX) {
            return None;
        }

        let name = short_hash(key.as_bytes());
        let at = position(key_hash, name_prefix(&name));
        self.files_at(key.namespace(), at).into_iter().find_map(|id| {
            let file = self.files.get(&id)?;
            Some((id, &**file, file.slot(&name)?))
        })
    }

    /// Up to `max` records of these classes that can be archived, the oldest first.
    pub(crate) fn pending(
        &self,
        namespace: NamespaceId,
        classes: &[RetentionClass],
        max: usize,
    ) -> Vec<ObjectKey> {
        let of_class = |class: &RetentionClass| {
            let group = (namespace, *class);
            let all = self.pending.range((group, LogTime(0), ObjectKey::first())..);
            all.take_while(move |(of, ..)| *of == group).take(max).map(|(_, at, key)| (at, key))
        };
        let mut oldest: Vec<_> = classes.iter().flat_map(of_class).collect();
        oldest.sort();
        oldest.into_iter().take(max).map(|(_, key)| key.clone()).collect()
    }

    /// The set that lists a record, if it needs a decision.
    fn undecided_set(&mut self, record: &IdempotencyRecord) -> Option<&mut Set<ObjectKey>> {
        let RecordState::Open(open) = &record.state else { return None };
        if open.is_abandoned_retry() {
            return Some(&mut self.abandoned_retries);
        }
        (open.phase == AttemptPhase::NeedsReconcile).then_some(&mut self.blocking)
    }

    pub(super) fn update_record(
        &mut self,
        key: &ObjectKey,
        old: Option<&IdempotencyRecord>,
        new: Option<&IdempotencyRecord>,
    ) {
        if let Some(set) = old.and_then(|old| self.undecided_set(old)) {
            set.remove(key);
        }
        if let Some(set) = new.and_then(|new| self.undecided_set(new)) {
            set.insert(key.clone());
        }

        let entry = |record: &IdempotencyRecord| {
            let RecordState::Done(done) = &record.state else { return None };
            // A correction needs the generation for its effect key, and a slot does not have it.
            let must_stay = record.generation != Revision(0) && done.stored_result().replaceable;
            let must_stay = must_stay || stays_in_memory(key);
            let group = (key.namespace(), RetentionClass::of(record));
            (!must_stay).then(|| ((group, done.at, key.clone()), file_bytes(key, record)))
        };
        if let Some((entry, bytes)) = old.and_then(entry) {
            self.pending.remove(&entry);
            self.pending_count.remove(&entry.0, 1);
            self.pending_bytes.remove(&entry.0, bytes);
        }
        if let Some((entry, bytes)) = new.and_then(entry) {
            self.pending_count.add(entry.0, 1);
            self.pending_bytes.add(entry.0, bytes);
            self.pending.insert(entry);
        }
    }

    pub(crate) fn items_after(
        &self,
        revision: Revision,
    ) -> impl Iterator<Item = &(Revision, StoreItem)> {
        self.items.range(
            (Revision(revision.0.saturating_add(1)), StoreItem::RowChange(NameHash::default()))..,
        )
    }

    pub(crate) fn row_changes(&self) -> u64 {
        (self.items.len() - self.files.len()) as u64
    }

    pub(super) fn update_row_change(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&RowChange>, Option<&RowChange>),
    ) {
        let item = StoreItem::RowChange(key.name().try_into().unwrap_or_default());
        if let Some(old) = old {
            self.items.remove(&(old.at, item));
        }
        self.items.extend(new.map(|new| (new.at, item)));
    }

    pub(super) fn update_sum(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&StoredSum>, Option<&StoredSum>),
    ) {
        if let Some(old) = old {
            self.sums.remove(key);
            subtract(&mut self.stored.0, old.records);
            subtract(&mut self.stored.1, old.bytes);
            self.disk_bytes.remove(key.namespace(), old.bytes);
        }
        if let Some(new) = new {
            self.sums.insert(key.clone());
            self.stored = (self.stored.0 + new.records, self.stored.1 + new.bytes);
            self.disk_bytes.add(key.namespace(), new.bytes);
        }
    }

    /// Adds, replaces or removes the slots of a record file.
    pub(super) fn update_file(&mut self, key: &ObjectKey, new: Option<&Arc<RecordFile>>) {
        let id = file_id(key);
        let item = (Revision(id), StoreItem::File(key.namespace(), id));
        let old = if let Some(new) = new {
            self.items.insert(item);
            self.files.insert(id, new.clone())
        } else {
            self.items.remove(&item);
            self.files.remove(&id)
        };

        let files = [old.as_ref(), new];
        let [old_bytes, new_bytes] =
            files.map(|file| file.map_or(0, |file| file.slots.disk_bytes()));
        self.disk_bytes.add(key.namespace(), new_bytes);
        self.disk_bytes.remove(key.namespace(), old_bytes);

        let [old, new] = files.map(|file| file.map_or(&[][..], |file| file.slots.hashes()));
        self.archived += new.len() as u64;
        subtract(&mut self.archived, old.len() as u64);

        // While a snapshot loads, the names are only collected, and indexed all at once afterwards.
        let file = self.file_numbers.of(id);
        let entry = |position| SlotEntry { position, file };
        if let Some(loaded) = &mut self.loaded {
            let entries = new.iter().map(position_of_hashes).map(entry);
            return loaded.entry(key.namespace()).or_default().extend(entries);
        }

        let names = self.names.entry(key.namespace()).or_default();
        difference(old, new).for_each(|at| names.remove(entry(at)));
        difference(new, old).for_each(|at| names.insert(entry(at)));
        if names.is_empty() {
            self.names.remove(&key.namespace());
        }
        if !self.files.contains_key(&id) {
            self.file_numbers.release(id);
        }
    }

    /// Notes an object of any kind that was added or removed. The key of an object never changes.
    pub(super) fn update_keyed(&mut self, key: &ObjectKey, object: &Object, is_added: bool) {
        let Some(record) = record_key_of(key, object) else { return };
        let entry = (
            key.namespace(),
            position_of_key(&record, &short_hash(record.as_bytes())),
            key.clone(),
        );
        if is_added {
            self.keyed.insert(entry);
        } else {
            self.keyed.remove(&entry);
        }
    }

    /// About `max` candidates with one of these key hashes, between two positions, and the position
    /// of the next. Holds and cancelled jobs can share a position, and only the newest are
    /// returned.
    pub(crate) fn search(
        &self,
        namespace: NamespaceId,
        key_hashes: &BTreeSet<u32>,
        (from, end): (u64, Option<u64>),
        max: usize,
    ) -> (Vec<Candidate<'_>>, Option<u64>) {
        let mut found = Vec::new();
        for &hash in key_hashes {
            // All records with one key hash are next to each other.
            let mut from = from.max(position(hash, 0));
            while let Some(at) = self.first_position(namespace, from)
                && at <= position(hash, u32::MAX)
            {
                if end.is_some_and(|end| at >= end) {
                    return (found, end);
                }
                if found.len() >= max {
                    return (found, Some(at));
                }

                self.add_candidates(&mut found, namespace, at, max);
                let Some(next) = at.checked_add(1) else { break };
                from = next;
            }
        }
        (found, end)
    }

    /// Adds what memory and the record files have at one position.
    fn add_candidates<'a>(
        &'a self,
        found: &mut Vec<Candidate<'a>>,
        namespace: NamespaceId,
        at: u64,
        max: usize,
    ) {
        // Each kind has its own limit, so that holds and jobs cannot hide their record.
        let first_of = |kind| (namespace, at, ObjectKey::new(kind, namespace, b""));
        for kind in [IdempotencyRecord::KIND, Job::KIND, Hold::KIND] {
            let newest = self.keyed.range(first_of(kind)..first_of(kind + 1)).rev().take(max);
            found.extend(newest.map(|(_, _, key)| Candidate::InMemory(key)));
        }

        for id in self.files_at(namespace, at) {
            let slots =
                self.files.get(&id).into_iter().flat_map(|file| slots_at(file.slots.hashes(), at));
            found.extend(slots.map(|slot| Candidate::Archived(id, slot.name)));
        }
    }

    fn first_position(&self, namespace: NamespaceId, from: u64) -> Option<u64> {
        let in_memory = self
            .keyed
            .range((namespace, from, ObjectKey::first())..)
            .next()
            .filter(|(of, _, _)| *of == namespace)
            .map(|(_, at, _)| *at);
        let archived = self
            .names
            .get(&namespace)
            .and_then(|names| names.from(from).next())
            .map(|entry| entry.position);
        in_memory.into_iter().chain(archived).min()
    }

    /// The ids of the files that have a slot at this position, in order.
    fn files_at(&self, namespace: NamespaceId, at: u64) -> Vec<u64> {
        let from = self.names.get(&namespace).into_iter().flat_map(|names| names.from(at));
        let here = from.take_while(|entry| entry.position == at);

        let mut ids: Vec<_> =
            here.map(|entry| self.file_numbers.ids[entry.file as usize]).collect();
        ids.sort_unstable();
        ids
    }

    pub(crate) fn begin_load(&mut self) {
        self.loaded = Some(BTreeMap::new());
    }

    pub(crate) fn finish_load(&mut self) {
        for (namespace, entries) in self.loaded.take().unwrap_or_default() {
            self.names.insert(namespace, SlotIndex::from_unsorted(entries));
        }
    }
}

/// The positions that `slots` has and `others` lacks.
fn difference(slots: &[SlotHashes], others: &[SlotHashes]) -> impl Iterator<Item = u64> {
    let positions = slots.iter().map(position_of_hashes);
    positions.filter(move |at| slots_at(others, *at).next().is_none())
}
