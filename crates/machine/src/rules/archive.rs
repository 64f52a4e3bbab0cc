//! The archive: finished idempotency records move from memory into record files on disk.
//!
//! When a namespace has enough finished records with similar retentions, one commit replaces them
//! with a [`RecordFile`]: a small slot for each record. The records themselves leave in
//! `ApplyOutput::archived`, and the member writes them to a file. The file's id is the revision of
//! that commit.
//!
//! # Rules never read a file
//!
//! A slot has all that decides between run, replay and mismatch. [`Machine::record`] turns it into
//! a *stub*: a finished record without note and result, and with a hash as its fingerprint. The
//! rules treat a stub like any other record, and [`Commit::set_record`] writes it back to its slot.
//! So a missing or damaged file can cost a result, but never makes work run again.
//!
//! Where a reply needs the rest of the record, it has a [`RecordRef`] in place of the result. The
//! member reads the record, and calls [`Reply::resolve`] before the reply leaves.
//!
//! # Expiry
//!
//! A slot is ignored from the end of its retention on. It is removed a little later, together with
//! its neighbours, because each change copies the slots of the whole file.
//!
//! `docs/design/records.md` has the reasons.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use tenure_wire::tenure::v1;
use v1::idempotency_begin_reply::Result as BeginResult;

use crate::commit::Commit;
use crate::entry::calls::{Call, CallReply};
use crate::entry::codec::{self, Reader};
use crate::entry::command::{Limit, Op, RecordName, Txn};
use crate::entry::record_store::StoreLookup;
use crate::entry::reply::{OpReply, Reply};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::rules::work_keys::is_work_key;
use crate::state::Machine;
use crate::tables::counts::CountBy;
use crate::tables::format0;
use crate::tables::objects;
use crate::tables::record_index::{
    RetentionClass, file_bytes, file_id, file_key, fingerprint_hash, key_hash, short_hash,
    split_name,
};
use crate::tables::schema::{
    ArchivedResult, DoneRecord, IdempotencyRecord, NameHash, Object, ObjectKey, RecordFile,
    RecordSlot, RecordState, Slots, Stored as _, WorkKey,
};
use crate::types::*;

/// The most records in a file, whatever `Limit::RecordsPerFile` says.
pub const FILE_RECORDS_MAX: usize = 1_024;
/// A file ends with the record that takes it to this size. It is smaller if memory is scarce.
const FILE_BYTES: std::ops::RangeInclusive<u64> = 16 << 10..=2 << 20;
/// The files and stored rows of a namespace may take this many times its quota of memory. Further
/// records stay in memory, where the quota refuses them.
const DISK_PER_QUOTA: u64 = 32;
/// An expired slot may stay for this fraction of its retention.
const SWEEP_DELAY_DIVISOR: u64 = 32;
/// The assumed `RecordSlot::size` of a record that has outlived its result.
const SIZE_WITHOUT_RESULT: u16 = 16;

// The bits of `RecordSlot::flags`.
const FAILED: u8 = 1;
const REPLACEABLE: u8 = 2;
const HAS_RESULT: u8 = 4;

// ---- Slots ----

impl RecordSlot {
    fn new(key: &ObjectKey, record: &IdempotencyRecord, done: &DoneRecord, algorithm: u8) -> Self {
        let result = done.stored_result();
        let flags = [
            (FAILED, done.failed),
            (REPLACEABLE, result.replaceable),
            (HAS_RESULT, result.not_retained.is_none()),
        ];
        Self {
            name: short_hash(key.as_bytes()),
            fingerprint: fingerprint_hash(&record.fingerprint().unwrap_or_default().digest),
            key_hash: key_hash(split_name(key.name()).1),
            attempt: record.attempt,
            at: done.at,
            retention_ms: record.retention_ms,
            key_retention_ms: record.key_retention_ms,
            number: record.number,
            status: result.status,
            result_digest: result_digest(&done.result),
            size: u16::try_from(file_bytes(key, record).div_ceil(Self::SIZE_UNIT))
                .unwrap_or(u16::MAX),
            algorithm,
            flags: flags.iter().filter(|(_, is_set)| *is_set).map(|(bit, _)| bit).sum(),
        }
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The slot that a stub was made from, with the stub's retention.
    pub(super) fn of_stub(key: &ObjectKey, stub: &IdempotencyRecord) -> Option<Self> {
        let RecordState::Done(done @ DoneRecord { archived: Some(archived), .. }) = &stub.state
        else {
            return None;
        };
        let slot = Self::new(key, stub, done, 0);
        let fingerprint = stub
            .fingerprint()
            .and_then(|fingerprint| fingerprint.digest[..].try_into().ok())
            .unwrap_or(slot.fingerprint);
        Some(Self {
            fingerprint,
            result_digest: archived.digest,
            size: (archived.bytes / Self::SIZE_UNIT) as u16,
            ..slot
        })
    }

    pub(super) fn has_result(&self) -> bool {
        self.has(HAS_RESULT)
    }

    pub(super) fn without_result(self) -> Self {
        Self {
            retention_ms: self.key_retention_ms,
            size: self.size.min(SIZE_WITHOUT_RESULT),
            flags: self.flags & !HAS_RESULT,
            ..self
        }
    }

    /// The slot without what has expired by `now`.
    pub(super) fn as_of(self, now: LogTime) -> Option<Self> {
        [self, self.without_result()].into_iter().find(|slot| now < slot.at.plus(slot.retention_ms))
    }

    /// The slot with what a rule has changed in its stub: a longer retention, or a deleted result.
    pub(super) fn updated(self, stub: &IdempotencyRecord) -> Self {
        let lacks_result = match &stub.state {
            RecordState::Done(done) => done.stored_result().not_retained.is_some(),
            RecordState::Open(_) => false,
        };
        let is_deleted = lacks_result && self.has_result();
        Self {
            retention_ms: self.retention_ms.max(stub.retention_ms),
            key_retention_ms: self.key_retention_ms.max(stub.key_retention_ms),
            ..if is_deleted { self.without_result() } else { self }
        }
    }

    /// Whether this is the slot of a record, which may be from another history.
    pub(super) fn matches(&self, record: &FinishedRecord) -> bool {
        let done = record.done();
        (self.attempt, self.at) == (record.record.attempt, done.at)
            && (self.result_digest == result_digest(&done.result)
                || done.stored_result().not_retained.is_some())
    }

    /// The finished record that stands in for this slot of `file`, so that rules need not read the
    /// file. It lacks the note and the result's body, and its fingerprint is only a hash.
    fn stub(&self, file: u64, algorithm: &str) -> IdempotencyRecord {
        let fingerprint = (!algorithm.is_empty()).then(|| v1::Fingerprint {
            algorithm: algorithm.to_owned(),
            digest: self.fingerprint.to_vec().into(),
        });
        let result = v1::IdempotencyResult {
            status: self.status,
            replaceable: self.has(REPLACEABLE),
            not_retained: (!self.has(HAS_RESULT)).then(Default::default),
            ..Default::default()
        };
        let archived = ArchivedResult {
            file,
            name: self.name,
            digest: self.result_digest,
            bytes: self.disk_bytes(),
        };

        IdempotencyRecord {
            attempt: self.attempt,
            number: self.number,
            first: self.at,
            generation: Revision(0),
            began_with_fingerprint: false,
            retention_ms: self.retention_ms,
            key_retention_ms: self.key_retention_ms,
            note: Box::default(),
            fingerprint: fingerprint.unwrap_or_default().encode_to_vec().into(),
            decided_by: None,
            state: RecordState::Done(DoneRecord {
                job: None,
                at: self.at,
                failed: self.has(FAILED),
                result: result.encode_to_vec().into(),
                archived: Some(Box::new(archived)),
            }),
        }
    }
}

/// Recognises a repeated `complete`, and a file with a wrong result. Only the attempt's own worker
/// could exploit a collision.
fn result_digest(encoded: &[u8]) -> u32 {
    codec::fold(0, encoded) as u32
}

impl IdempotencyRecord {
    /// Where the rest of the record is, if this is a stub.
    pub(super) fn archived(&self) -> Option<&ArchivedResult> {
        if let RecordState::Done(done) = &self.state { done.archived.as_deref() } else { None }
    }
}

impl DoneRecord {
    /// The result for a reply. That of a stub is a reference: see [`RecordRef`].
    pub fn result(&self) -> v1::IdempotencyResult {
        let mut result = self.stored_result();
        if let Some(archived) = &self.archived {
            let is_retained = result.not_retained.is_none();
            result.not_retained =
                Some(RecordRef { file: archived.file, name: archived.name, is_retained }.encode());
        }
        result
    }

    /// Whether these are the bytes of the result.
    pub(super) fn has_result(&self, encoded: &[u8]) -> bool {
        match &self.archived {
            Some(archived) => archived.digest == result_digest(encoded),
            None => *self.result == *encoded,
        }
    }
}

impl Machine {
    /// A record from memory, or the stub of an archived one.
    ///
    /// # Errors
    /// The key may be in the record store, and `lookups` do not say whether it is.
    pub(super) fn record(
        &self,
        key: &ObjectKey,
        lookups: &[StoreLookup],
    ) -> Result<Option<Cow<'_, IdempotencyRecord>>, RuleError> {
        if let Some(record) = self.objects.get(key) {
            return Ok(Some(Cow::Borrowed(record)));
        }
        let stub = match self.objects.indexes.records.find(key) {
            Some((id, file, slot)) => {
                slot.as_of(self.stamp).map(|slot| slot.stub(id, file.algorithm_of(&slot)))
            }
            None => {
                self.stored_slot(key, lookups)?.map(|stored| stored.slot.stub(0, &stored.algorithm))
            }
        };
        Ok(stub.map(Cow::Owned))
    }

    /// The id and the index of every record file that the state refers to, the oldest first.
    pub fn record_files(&self) -> impl Iterator<Item = (u64, &Arc<RecordFile>)> {
        self.objects.indexes.records.files.iter().map(|(id, file)| (*id, file))
    }

    /// The index of a record file, or `None` if the state does not refer to it.
    pub fn record_file(&self, id: u64) -> Option<&Arc<RecordFile>> {
        self.objects.indexes.records.files.get(&id)
    }

    /// The number of records in record files.
    pub fn archived_records(&self) -> u64 {
        self.objects.indexes.records.archived
    }

    /// Whether the transaction may create an idempotency record.
    pub fn adds_record(&self, txn: &Txn) -> bool {
        txn.then.iter().chain(&txn.otherwise).any(|op| self.op_adds_record(txn, op))
    }

    /// Whether the operation only replays the result of a finished record.
    pub fn is_replay(&self, txn: &Txn, op: &Op) -> bool {
        let Op::Call(logged) = op else { return false };
        let (Call::IdempotencyBegin(v1::IdempotencyBeginRequest { scope, key, .. })
        | Call::IdempotencyOnce(v1::IdempotencyOnceRequest { scope, key, .. })) = &logged.call
        else {
            return false;
        };
        let record = self
            .live_record(txn.namespace, &RecordName::new(scope, key), &txn.lookups)
            .unwrap_or_default();
        record.is_some_and(|record| matches!(record.state, RecordState::Done(_)))
    }

    /// Whether the operation uses a new key, which will need a record. Both branches of a nested
    /// transaction count.
    fn op_adds_record(&self, txn: &Txn, op: &Op) -> bool {
        let call = match op {
            Op::Txn(sub) => {
                return sub
                    .then
                    .iter()
                    .chain(&sub.otherwise)
                    .any(|op| self.op_adds_record(txn, op));
            }
            Op::Call(logged) => &logged.call,
            _ => return false,
        };

        match call {
            Call::IdempotencyBegin(v1::IdempotencyBeginRequest { scope, key, .. })
            | Call::IdempotencyOnce(v1::IdempotencyOnceRequest { scope, key, .. }) => {
                let record =
                    self.live_record(txn.namespace, &RecordName::new(scope, key), &txn.lookups);
                !matches!(record, Ok(Some(_)))
            }
            Call::JobEnqueue(enqueue) => {
                let mut keys =
                    enqueue.jobs.iter().filter_map(|job| WorkKey::of_job(&enqueue.queue, job));
                keys.any(|key| self.is_new_key(txn, &key))
            }
            Call::Reserve(reserve) => WorkKey::in_pool(&reserve.pool, &reserve.key)
                .is_some_and(|key| self.is_new_key(txn, &key)),
            Call::PoolReturn(it) => {
                WorkKey::of_refund(it).is_some_and(|key| self.is_new_key(txn, &key))
            }
            _ => false,
        }
    }

    /// The classes of a namespace whose finished records together fill a file, if there are any.
    pub(crate) fn classes_to_archive(
        &self,
        namespace: NamespaceId,
    ) -> Option<&'static [RetentionClass]> {
        let classes = &RetentionClass::ALL;
        let per_file = if self.has(Feature::ArchiveByRetention) { 1 } else { classes.len() };
        classes.chunks(per_file).find(|classes| self.is_archiving_due(namespace, classes))
    }

    fn is_archiving_due(&self, namespace: NamespaceId, classes: &[RetentionClass]) -> bool {
        let index = &self.objects.indexes.records;
        let total = |counts: &CountBy<_>| -> u64 {
            classes.iter().map(|class| counts.get(&(namespace, *class))).sum()
        };
        let count = total(&index.pending_count);
        if count == 0 {
            return false;
        }

        let quota =
            Some(self.quota(namespace).bytes).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let bytes = (quota.min(self.limit(Limit::MemoryBytes)) / 32)
            .clamp(*FILE_BYTES.start(), *FILE_BYTES.end());
        let is_full =
            count >= self.limit(Limit::RecordsPerFile) || total(&index.pending_bytes) >= bytes;
        is_full && index.disk_bytes.get(namespace) < quota.saturating_mul(DISK_PER_QUOTA)
    }
}

impl Commit<'_> {
    /// [`Machine::record`], with the lookups of this transaction.
    pub(super) fn record(
        &self,
        key: &ObjectKey,
    ) -> Result<Option<Cow<'_, IdempotencyRecord>>, RuleError> {
        self.m.record(key, &self.txn.lookups)
    }

    /// Stores or removes a record, which may be a stub.
    pub(super) fn set_record(&mut self, key: &ObjectKey, record: Option<IdempotencyRecord>) {
        // A result keeps its slot while a correction runs, because it may be restored.
        let finished = match record.as_ref().map(|record| &record.state) {
            Some(RecordState::Open(open)) => open.corrects.as_deref(),
            _ => record.as_ref(),
        };
        let stub = finished.filter(|record| record.archived().is_some());
        let is_in_memory = record.as_ref().is_some_and(|record| record.archived().is_none());
        self.change_row(key, stub, is_in_memory);
        self.set_slot(key, stub);

        match record.filter(|record| record.archived().is_none()) {
            Some(record) => self.put_object(key, record),
            None => self.remove_object(key),
        }
    }

    /// Updates a record's slot from `stub`, or removes the slot.
    fn set_slot(&mut self, key: &ObjectKey, stub: Option<&IdempotencyRecord>) {
        let Some((id, file, old)) = self.m.objects.indexes.records.find(key) else { return };
        let new = stub.zip(old.as_of(self.m.stamp)).map(|(stub, slot)| slot.updated(stub));
        if new != Some(old) {
            let slots = file
                .slots
                .iter()
                .filter_map(|slot| if slot.name == old.name { new } else { Some(slot) });
            let slots: Vec<_> = slots.collect();
            let (algorithms, scopes) = (file.algorithms.clone(), file.scopes.clone());
            self.set_file(&file_key(key.namespace(), id), &slots, algorithms, scopes);
        }
    }

    pub(super) fn set_file(
        &mut self,
        key: &ObjectKey,
        slots: &[RecordSlot],
        algorithms: Vec<Box<str>>,
        scopes: Vec<u16>,
    ) {
        let latest = |slot: &RecordSlot| {
            slot.at.plus(slot.retention_ms).plus(slot.retention_ms / SWEEP_DELAY_DIVISOR)
        };
        let sweep_at = slots.iter().map(latest).min();
        let counts_as_packed = self.m.has(Feature::ArchivedScopes);
        let file = sweep_at.map(|sweep_at| {
            let slots = Slots::pack(slots);
            RecordFile { slots, algorithms, sweep_at, counts_as_packed, scopes }.into_object()
        });
        self.set_object(key, file);
        self.out.changed_files.push(file_id(key));
    }

    /// Removes the expired slots of a file.
    pub(crate) fn record_file_due(&mut self, key: &ObjectKey) {
        let Some(file) = self.object::<RecordFile>(key) else { return };
        let slots: Vec<_> = file.slots.iter().filter_map(|slot| slot.as_of(self.m.stamp)).collect();
        self.set_file(key, &slots, file.algorithms.clone(), file.scopes.clone());
    }

    /// Moves the oldest finished records of these classes into a new file. It cannot be undone.
    pub(crate) fn archive_records(&mut self, namespace: NamespaceId, classes: &[RetentionClass]) {
        let keys = self.m.objects.indexes.records.pending(namespace, classes, FILE_RECORDS_MAX);

        let mut slots = Vec::new();
        let mut algorithms = Vec::<Box<str>>::new();
        let mut scopes = BTreeSet::new();
        let mut encoded = Vec::new();
        let mut bytes = 0;
        for key in keys {
            if bytes >= *FILE_BYTES.end() {
                break;
            }
            let record =
                self.m.objects.shared::<IdempotencyRecord>(&key).expect("it is indexed").clone();
            let RecordState::Done(done) = &record.state else {
                unreachable!("only finished records are pending")
            };

            // A slot names its fingerprint's algorithm by a one-byte index into the file's list.
            let algorithm = record.fingerprint().unwrap_or_default().algorithm;
            let position = algorithms
                .iter()
                .position(|known| **known == algorithm)
                .unwrap_or(algorithms.len());
            let Ok(number) = u8::try_from(position) else { break };
            if position == algorithms.len() {
                algorithms.push(algorithm.into());
            }

            let slot = RecordSlot::new(&key, &record, done, number);
            bytes += slot.disk_bytes();
            slots.push(slot);
            if self.m.has(Feature::ArchivedScopes) {
                scopes.insert(RecordFile::scope_hash(split_name(key.name()).0));
            }
            self.set_object_silently(&key, None);
            encoded.push(FinishedRecord { name: slot.name, key, record }.encode());
        }

        slots.sort_unstable_by_key(|slot| slot.name);
        self.set_file(&file_key(namespace, self.at.0), &slots, algorithms, Vec::from_iter(scopes));
        self.out.archived.push((self.at.0, encoded));
    }
}

// ---- The contents of files ----

/// A whole finished record, as a record file has it. Clones share the result.
#[derive(Clone, Debug, PartialEq)]
pub struct FinishedRecord {
    pub name: NameHash,
    pub(super) key: ObjectKey,
    record: Arc<IdempotencyRecord>,
}

impl FinishedRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(file_bytes(&self.key, &self.record) as usize);
        objects::write(&mut bytes, &self.key, &Object::IdempotencyRecord(self.record.clone()));
        bytes
    }

    /// Returns `None` for any bytes that are not a finished record.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        // A record of format 0 is one byte short. The record store keeps those after a restore.
        let read = objects::read(&mut Reader::new(bytes))
            .or_else(|_| format0::object(&mut Reader::of_format_0(bytes)));
        let (key, Object::IdempotencyRecord(record)) = read.ok()? else { return None };
        let RecordState::Done(DoneRecord { result, archived: None, .. }) = &record.state else {
            return None;
        };
        v1::IdempotencyResult::decode(&**result).ok()?;
        v1::Fingerprint::decode(&*record.fingerprint).ok()?;
        Some(Self { name: short_hash(key.as_bytes()), key, record })
    }

    fn done(&self) -> &DoneRecord {
        let RecordState::Done(done) = &self.record.state else {
            unreachable!("`decode` has checked it")
        };
        done
    }

    fn result(&self, is_retained: bool) -> v1::IdempotencyResult {
        if is_retained {
            self.done().stored_result()
        } else {
            self.done().without_body().stored_result()
        }
    }

    /// The time from the first attempt to the completion. A stub does not have it.
    fn duration_ms(&self, machine: &Machine) -> u64 {
        machine.ms_ago(self.record.first).saturating_sub(machine.ms_ago(self.done().at))
    }

    /// The record with its current retention, or `None` if it has expired or was replaced.
    pub(super) fn current(
        &self,
        machine: &Machine,
        file: &RecordFile,
    ) -> Option<IdempotencyRecord> {
        let slot = file.slot_of(self)?.as_of(machine.stamp)?;
        machine.objects.any(&self.key).is_none().then(|| self.with_retention_of(&slot))
    }

    pub(super) fn with_retention_of(&self, slot: &RecordSlot) -> IdempotencyRecord {
        let RecordSlot { retention_ms, key_retention_ms, .. } = *slot;
        IdempotencyRecord { retention_ms, key_retention_ms, ..(*self.record).clone() }
    }

    fn with_end(&self, done: DoneRecord) -> Self {
        let mut changed = self.clone();
        Arc::make_mut(&mut changed.record).state = RecordState::Done(done);
        changed
    }

    /// Encodes the record without its result, and the result, so that they can expire separately.
    pub(super) fn split(&self) -> (Vec<u8>, Vec<u8>) {
        (self.with_end(self.done().without_body()).encode(), self.done().result.to_vec())
    }

    /// Reverses [`Self::split`].
    pub(super) fn join(record: &[u8], result: Option<&[u8]>) -> Option<Self> {
        let record = Self::decode(record)?;
        let Some(result) = result.filter(|bytes| v1::IdempotencyResult::decode(*bytes).is_ok())
        else {
            return Some(record);
        };
        let joined = DoneRecord { result: result.into(), ..record.done().clone() };
        // The record has the digest of the body, so a damaged result counts as lost.
        Some(if joined.without_body() == *record.done() { record.with_end(joined) } else { record })
    }
}

impl RecordFile {
    fn slot_of(&self, record: &FinishedRecord) -> Option<RecordSlot> {
        self.slot(&record.name).filter(|slot| slot.matches(record))
    }

    /// The algorithm of a slot's fingerprint. Empty if it has none.
    pub(super) fn algorithm_of(&self, slot: &RecordSlot) -> &str {
        self.algorithms.get(usize::from(slot.algorithm)).map_or("", |name| name)
    }

    /// About how many bytes of the file are still needed.
    pub fn live_bytes(&self) -> u64 {
        self.slots.disk_bytes()
    }

    /// About how large a record is, or zero if the file no longer has it.
    pub fn bytes_of(&self, name: &NameHash) -> u64 {
        self.slot(name).map_or(0, |slot| slot.disk_bytes())
    }

    /// Whether the file still has a record that callers can list and delete.
    pub(crate) fn has_listed_records(&self, now: LogTime) -> bool {
        self.slots.iter().any(|slot| {
            slot.as_of(now).is_some() && !is_work_key(self.algorithm_of(&slot).as_bytes())
        })
    }

    /// How many of the file's records are not among `records`, which must be distinct. With `only`,
    /// other names are ignored, and must not be among them.
    pub fn count_missing(&self, records: &[FinishedRecord], only: Option<NameHash>) -> usize {
        let wanted = only.map_or(self.slots.len(), |name| self.slot(&name).is_some().into());
        wanted
            .saturating_sub(records.iter().filter(|record| self.slot_of(record).is_some()).count())
    }

    /// What the file must keep of a record: nothing, all of it, or all but its result.
    pub fn live_part(&self, record: &FinishedRecord) -> Option<FinishedRecord> {
        self.live_part_at(record, LogTime(0))
    }

    /// Like [`Self::live_part`], but also drops a result that has expired by `now`, even if its
    /// slot has not been swept yet.
    pub fn live_part_at(&self, record: &FinishedRecord, now: LogTime) -> Option<FinishedRecord> {
        let is_retained = self.slot_of(record)?.as_of(now).is_some_and(|slot| slot.has(HAS_RESULT));
        let mut kept = record.clone();
        if !is_retained && record.done().stored_result().not_retained.is_none() {
            Arc::make_mut(&mut kept.record).state = RecordState::Done(record.done().without_body());
        }
        Some(kept)
    }
}

// ---- References in replies ----

/// The location of an archived record.
///
/// A reply carries it in `IdempotencyResult::not_retained`, with the file as the size, and the name
/// and a flag as the digest. Callers cannot forge one, because their digests must have 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef {
    pub file: u64,
    pub name: NameHash,
    is_retained: bool,
}

impl RecordRef {
    /// The reference that a result consists of, if any.
    pub fn of(result: Option<&v1::IdempotencyResult>) -> Option<Self> {
        let v1::IdempotencyBodyLost { size: file, sha256 } = result?.not_retained.as_ref()?;
        let (name, &[is_retained]) = sha256.split_first_chunk()? else { return None };
        Some(Self { file: *file, name: *name, is_retained: is_retained != 0 })
    }

    fn encode(self) -> v1::IdempotencyBodyLost {
        v1::IdempotencyBodyLost {
            size: self.file,
            sha256: [&self.name[..], &[self.is_retained.into()]].concat().into(),
        }
    }

    /// A message that consists of a reference, for a record whose name is not known yet.
    pub(super) fn placeholder(file: u64, name: NameHash) -> v1::IdempotencyRecord {
        let not_retained = Some(Self { file, name, is_retained: false }.encode());
        let result = Some(v1::IdempotencyResult { not_retained, ..Default::default() });
        v1::IdempotencyRecord { result, ..Default::default() }
    }

    fn of_call(reply: &CallReply) -> Option<Self> {
        Self::of(match reply {
            CallReply::IdempotencyBegin(v1::IdempotencyBeginReply {
                result: Some(BeginResult::Replay(it)),
                ..
            }) => it.result.as_ref(),
            CallReply::IdempotencyOnce(it) => it.record.as_ref()?.result.as_ref(),
            _ => None,
        })
    }

    fn find(self, attempt: u64, records: &[FinishedRecord]) -> Option<&FinishedRecord> {
        records
            .iter()
            .find(|finished| finished.name == self.name && finished.record.attempt.0 == attempt)
    }

    /// Completes the message of a stub. If `records` lacks the record, the message says that the
    /// result is not retained, and has neither a fingerprint nor an effect key.
    pub fn resolve(
        self,
        message: &mut v1::IdempotencyRecord,
        records: &[FinishedRecord],
        machine: &Machine,
    ) {
        let Some(found @ FinishedRecord { key, record, .. }) = self.find(message.attempt, records)
        else {
            message.result.get_or_insert_default().not_retained = Some(Default::default());
            message.fingerprint = None;
            message.effect_key.clear();
            return;
        };
        message.result = Some(found.result(self.is_retained));
        message.first_seen_ms += found.duration_ms(machine);
        message.fingerprint = record.fingerprint();
        message.note = record.note.to_string();
        message.decided_by = record.decided_by.as_deref().map(str::to_owned);
        message.effect_key = record.effect_key(key, machine);
    }

    /// Fills in the parts of a reply that were on disk. Fails if its result is lost.
    fn resolve_call(
        self,
        reply: &mut CallReply,
        records: &[FinishedRecord],
        machine: &Machine,
    ) -> Result<(), RuleError> {
        let (result, failed, attempt) = match reply {
            CallReply::IdempotencyBegin(v1::IdempotencyBeginReply {
                result: Some(BeginResult::Replay(replay)),
                ..
            }) => {
                if let Some(found) = self.find(replay.attempt, records) {
                    replay.result = Some(found.result(self.is_retained));
                    replay.first_seen_ms += found.duration_ms(machine);
                    replay.note = found.record.note.to_string();
                }
                (&replay.result, replay.failed, replay.attempt)
            }
            CallReply::IdempotencyOnce(v1::IdempotencyOnceReply {
                record: Some(record), ..
            }) => {
                self.resolve(record, records, machine);
                (&record.result, record.state == "failed", record.attempt)
            }
            _ => return Ok(()),
        };

        // Without the result, the caller must still learn that the work has run, and how it ended.
        let Some(result) = result.as_ref().filter(|result| result.not_retained.is_some()) else {
            return Ok(());
        };
        let lost = RuleError::new(
            RuleErrorCode::ResultNotRetained,
            "the work has run, but no member has its result",
        );
        let state = if failed { "failed" } else { "completed" };
        Err(lost
            .fact("status", result.status)
            .fact("failed", failed)
            .fact("state", state)
            .fact("attempt", attempt))
    }
}

impl Reply {
    /// The archived records that the member must read before it sends this reply.
    pub fn record_refs(&self) -> Vec<RecordRef> {
        fn collect(results: &[OpReply], refs: &mut Vec<RecordRef>) {
            for result in results {
                match result {
                    OpReply::Txn(nested) => collect(&nested.results, refs),
                    OpReply::Call(reply) => refs.extend(RecordRef::of_call(reply)),
                    _ => {}
                }
            }
        }
        let mut refs = Vec::new();
        self.result.iter().for_each(|reply| collect(&reply.results, &mut refs));
        refs
    }

    /// The names of the records that `records` lacks, and that only the record store can have.
    pub fn names_in_store(&self, records: &[FinishedRecord], machine: &Machine) -> Vec<NameHash> {
        let stored = self
            .record_refs()
            .into_iter()
            .filter(|reference| machine.is_in_store(reference.file))
            .map(|reference| reference.name);
        stored.filter(|name| records.iter().all(|record| record.name != *name)).collect()
    }

    /// Whether this is the reply to a single call. If that call replays a result, an error may
    /// replace the reply. Any other transaction may have made changes.
    pub fn is_of_single_call(&self) -> bool {
        self.result.as_ref().is_ok_and(|reply| matches!(reply.results[..], [OpReply::Call(_)]))
    }

    /// Replaces all references. A record that is not among `records` counts as lost.
    pub fn resolve(&mut self, records: &[FinishedRecord], machine: &Machine) {
        let is_single_call = self.is_of_single_call();
        let Ok(reply) = &mut self.result else { return };
        let Err(lost) = Self::resolve_results(&mut reply.results, records, machine) else { return };

        // An error would wrongly say that the other operations of a transaction had no effect.
        if is_single_call {
            self.result = Err(lost.into());
        } else {
            reply.results = vec![OpReply::ResultNotRetained];
        }
    }

    /// Resolves all of `results`, including nested ones. Returns the error of the last lost one.
    fn resolve_results(
        results: &mut [OpReply],
        records: &[FinishedRecord],
        machine: &Machine,
    ) -> Result<(), RuleError> {
        let mut outcome = Ok(());
        for result in results {
            let resolved = match result {
                OpReply::Txn(nested) => {
                    Self::resolve_results(&mut nested.results, records, machine)
                }
                OpReply::Call(reply) => {
                    let Some(reference) = RecordRef::of_call(reply) else { continue };
                    reference.resolve_call(Arc::make_mut(reply), records, machine)
                }
                _ => continue,
            };
            if resolved.is_err() {
                outcome = resolved;
            }
        }
        outcome
    }
}
