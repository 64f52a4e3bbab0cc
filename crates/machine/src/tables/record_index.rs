//! The index of finished idempotency records: which record file has a name, and which records are
//! still in memory. It is derived from the object table. `rules/archive.rs` has the rules.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::tables::counts::{ByNamespace, CountBy, subtract};
use crate::tables::schema::{IdempotencyRecord, NameHash, ObjectKey, RecordFile, RecordSlot, RecordState, is_step};
use crate::tables::steps::{Map, Set};
use crate::types::*;

/// SHA-256, cut to 128 bits. A client cannot find bytes that collide with those of another client.
pub(crate) fn short_hash(bytes: &[u8]) -> NameHash {
    *Sha256::digest(bytes).first_chunk().expect("SHA-256 has 32 bytes")
}

fn hash_prefix(name: &NameHash) -> u64 {
    (u128::from_be_bytes(*name) >> 64) as u64
}

pub(crate) fn file_key(namespace: NamespaceId, file: u64) -> ObjectKey {
    ObjectKey::of::<RecordFile>(namespace, &file.to_be_bytes())
}

pub(crate) fn file_id(key: &ObjectKey) -> u64 {
    key.name().try_into().map_or(0, u64::from_be_bytes)
}

/// About how many bytes a finished record takes in a file.
pub(crate) fn file_bytes(key: &ObjectKey, record: &IdempotencyRecord) -> u64 {
    const FIXED_BYTES: usize = 64;
    let result = if let RecordState::Done(done) = &record.state { done.result.len() } else { 0 };
    (FIXED_BYTES + key.as_bytes().len() + record.note.len() + record.fingerprint.len() + result) as u64
}

#[derive(Default)]
pub(crate) struct RecordIndex {
    pub(crate) files: Map<u64, Arc<RecordFile>>,
    /// The first half of the hash of each archived name, and its file. The slot has the whole hash.
    names: Set<(u64, u64)>,
    /// Set while a snapshot is loaded. `names` is then built at the end, which is much faster.
    pub(crate) is_loading: bool,
    pub(crate) archived: u64,
    pub(crate) disk_bytes: ByNamespace,
    /// The finished records in memory that can be archived, by the time of their completion.
    pending: Set<(NamespaceId, LogTime, ObjectKey)>,
    pub(crate) pending_count: CountBy<NamespaceId>,
    pub(crate) pending_bytes: CountBy<NamespaceId>,
}

impl RecordIndex {
    /// The id and the index of the file that has a slot for this record, and the slot.
    pub(crate) fn find(&self, key: &ObjectKey) -> Option<(u64, &RecordFile, &RecordSlot)> {
        if self.files.is_empty() {
            return None;
        }
        let name = short_hash(key.as_bytes());
        let prefix = hash_prefix(&name);
        self.names.range((prefix, 0)..=(prefix, u64::MAX)).find_map(|&(_, id)| {
            let file = self.files.get(&id)?;
            Some((id, &**file, file.slot(&name)?))
        })
    }

    /// The records of a namespace that can be archived, the oldest first.
    pub(crate) fn pending(&self, namespace: NamespaceId) -> impl Iterator<Item = &ObjectKey> {
        let all = self.pending.range((namespace, LogTime(0), ObjectKey::first())..);
        all.take_while(move |(of, ..)| *of == namespace).map(|(.., key)| key)
    }

    pub(super) fn update_record(
        &mut self,
        key: &ObjectKey,
        old: Option<&IdempotencyRecord>,
        new: Option<&IdempotencyRecord>,
    ) {
        let namespace = key.namespace();
        let entry = |record: &IdempotencyRecord| {
            let RecordState::Done(done) = &record.state else { return None };
            // A correction needs the generation for its effect key, and a slot does not have it.
            let must_stay = record.generation != Revision(0) && done.stored_result().replaceable;
            // A step is deleted with its job, which would cost a copy of its file's index.
            let must_stay = must_stay || is_step(key);
            (!must_stay).then(|| ((namespace, done.at, key.clone()), file_bytes(key, record)))
        };
        if let Some((entry, bytes)) = old.and_then(entry) {
            self.pending.remove(&entry);
            self.pending_count.remove(&namespace, 1);
            self.pending_bytes.remove(&namespace, bytes);
        }
        if let Some((entry, bytes)) = new.and_then(entry) {
            self.pending.insert(entry);
            self.pending_count.add(namespace, 1);
            self.pending_bytes.add(namespace, bytes);
        }
    }

    pub(super) fn update_file(&mut self, key: &ObjectKey, new: Option<&Arc<RecordFile>>) {
        let id = file_id(key);
        let old = match new {
            Some(new) => self.files.insert(id, new.clone()),
            None => self.files.remove(&id),
        };
        let [old, new] = [old.as_ref(), new].map(|file| file.map_or(&[][..], |file| &file.slots));
        self.archived += new.len() as u64;
        subtract(&mut self.archived, old.len() as u64);
        self.disk_bytes.add(key.namespace(), new.iter().map(RecordSlot::disk_bytes).sum());
        self.disk_bytes.remove(key.namespace(), old.iter().map(RecordSlot::disk_bytes).sum());
        if !self.is_loading {
            for prefix in difference(old, new) {
                self.names.remove(&(prefix, id));
            }
            self.names.extend(difference(new, old).map(|prefix| (prefix, id)));
        }
    }

    pub(crate) fn finish_load(&mut self) {
        let mut names = Vec::with_capacity(self.archived as usize);
        for (id, file) in self.files.iter() {
            names.extend(file.slots.iter().map(|slot| (hash_prefix(&slot.name), *id)));
        }
        names.sort_unstable();
        (self.names, self.is_loading) = (names.into_iter().collect(), false);
    }
}

/// The hash prefixes that `slots` has and `others` lacks. Both are sorted.
fn difference(slots: &[RecordSlot], others: &[RecordSlot]) -> impl Iterator<Item = u64> {
    let mut others = others.iter().map(|slot| hash_prefix(&slot.name)).peekable();
    slots.iter().map(|slot| hash_prefix(&slot.name)).filter(move |prefix| {
        while others.next_if(|other| other < prefix).is_some() {}
        others.peek() != Some(prefix)
    })
}
