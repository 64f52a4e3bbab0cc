//! The record store: a database that holds the finished records that have left the members.
//!
//! The leader copies record files to it, and later *drops* them from the state (`copy.rs`). From
//! then on, a key that is not in memory may have a row. So the member that receives a transaction
//! looks its keys up, and attaches the results. A rule that lacks a valid lookup refuses the
//! transaction with `StoreUnavailable`. It never takes the key for a new one.
//!
//! A rule that deletes, replaces or extends an archived record leaves a [`RowChange`]. That
//! overrides the row until the change has been copied and dropped too.
//!
//! Nothing here contacts the store: `reads.rs` and `copy.rs` only say what to read and to write.
//! `docs/design/records.md` has the six rules and their proof.

pub(crate) mod copy;
pub(crate) mod reads;

use std::collections::BTreeMap;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::calls::Call;
use crate::entry::coded::{Coded, decode_all};
use crate::entry::command::{Compare, CompareTarget, Condition, HeldAttempt, Op, Txn};
use crate::entry::record_store::{StoreLookup, StoreOp};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::rules::idempotency::object_name;
use crate::rules::marks::marked_records;
use crate::rules::work_keys::{is_of_pool, is_work_key};
use crate::state::Machine;
use crate::tables::record_index::{StoreItem, row_change_key, short_hash};
use crate::tables::schema::{
    IdempotencyRecord, NameHash, ObjectKey, RecordFile, RecordSlot, RecordState, RowChange,
    StoreState, StoreWriter, Stored as _, StoredSlot, StoredSum, WorkKey, is_step, stays_in_memory,
};
use crate::types::*;

/// The format version of the slots and marks in the store.
const FORMAT: u8 = 1;
/// A database that returns to a writer that is forgotten must be claimed.
const WRITERS_MAX: usize = 256;
const LOST_PERIODS_MAX: usize = 16;

fn encode(value: &impl Coded) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    value.write(&mut bytes);
    bytes
}

pub(super) fn not_looked_up() -> RuleError {
    RuleError::store_unavailable("it has given no current response")
}

impl RuleError {
    /// The error of a call that needs the record store.
    pub fn store_unavailable(cause: &str) -> Self {
        Self::new(
            RuleErrorCode::StoreUnavailable,
            format!("this call needs the record store, but {cause}"),
        )
    }
}

impl Rejection {
    /// Whether the transaction has changed nothing, and may succeed with new lookups.
    pub fn needs_lookup(&self) -> bool {
        match self {
            Self::At { reason, .. } => reason.needs_lookup(),
            other => {
                matches!(other, Self::Refused(it) if it.code == RuleErrorCode::StoreUnavailable)
            }
        }
    }
}

impl StoreState {
    /// From now on, the marks of the current writers count only for a claim.
    fn end_epoch(&mut self, revision: Revision) {
        for mut writer in self.writers.drain(..) {
            writer.end.get_or_insert(revision);
            self.former.push(writer);
        }
        self.former.drain(..self.former.len().saturating_sub(WRITERS_MAX));
    }

    /// Adds a writer. If the list is full, it forgets the oldest writer that no mark names.
    fn add_writer(&mut self, writer: StoreWriter, in_use: &[u64]) {
        if self.writers.len() >= WRITERS_MAX {
            let unused = self.writers.iter().position(|old| !in_use.contains(&old.id));
            self.writers.remove(unused.unwrap_or(0));
        }
        self.writers.push(writer);
    }
}

impl StoredSlot {
    fn decode(bytes: &[u8], name: &NameHash) -> Result<Self, RuleError> {
        let stored = decode_all::<Self>(bytes, FORMAT, "a stored slot")
            .ok()
            .filter(|stored| stored.slot.name == *name);
        stored.ok_or_else(|| RuleError::store_unavailable("the row of this key is damaged"))
    }

    fn into_live(self, now: LogTime) -> Option<Self> {
        Some(Self { slot: self.slot.as_of(now)?, ..self })
    }
}

// ---- Lookups ----

/// The records that the conditions among these compares are about.
fn compared_names(compares: &[Compare]) -> impl Iterator<Item = Vec<u8>> {
    compares.iter().filter_map(|compare| match &compare.target {
        CompareTarget::Condition(condition) => name_in(condition),
        _ => None,
    })
}

fn name_in(condition: &Condition) -> Option<Vec<u8>> {
    match condition {
        Condition::NotDone(name) | Condition::AttemptValid(HeldAttempt { name, .. }) => {
            Some(name.object_name())
        }
        _ => None,
    }
}

/// Collects the names of the records that an operation may read.
fn collect_names(op: &Op, names: &mut Vec<Vec<u8>>) {
    let name_of = |key: WorkKey| key.name.as_bytes().to_vec();
    match op {
        Op::Require(condition) => names.extend(name_in(condition)),
        Op::Txn(sub) => {
            names.extend(compared_names(&sub.compares));
            sub.then.iter().chain(&sub.otherwise).for_each(|op| collect_names(op, names));
        }

        Op::Call(logged) => match &logged.call {
            Call::IdempotencyBegin(v1::IdempotencyBeginRequest { scope, key, .. })
            | Call::IdempotencyOnce(v1::IdempotencyOnceRequest { scope, key, .. })
            | Call::IdempotencyDelete(v1::IdempotencyDeleteRequest { scope, key, .. })
            | Call::IdempotencyHeartbeat(v1::IdempotencyHeartbeatRequest { scope, key, .. })
            | Call::IdempotencyComplete(v1::IdempotencyCompleteRequest { scope, key, .. })
            | Call::IdempotencyFail(v1::IdempotencyFailRequest { scope, key, .. })
            | Call::IdempotencyReconcile(v1::IdempotencyReconcileRequest { scope, key, .. }) => {
                names.push(object_name(scope, key));
            }

            // The key of a job or a reservation becomes a record when its work ends.
            Call::JobEnqueue(v1::EnqueueRequest { queue, jobs, .. }) => {
                let keys = jobs.iter().filter_map(|job| WorkKey::in_queue(queue, &job.key));
                names.extend(keys.map(name_of));
            }
            Call::JobCancel(v1::JobCancelRequest { queue, key, .. })
            | Call::JobRunNow(v1::JobRunNowRequest { queue, key, .. })
            | Call::JobSend(v1::JobSendRequest { queue, key, .. }) => {
                names.extend(WorkKey::in_queue(queue, key).map(name_of));
            }
            Call::Reserve(v1::ReserveRequest { pool, key, .. })
            | Call::ReservationConfirm(v1::ReservationConfirmRequest { pool, key, .. })
            | Call::ReservationCancel(v1::ReservationCancelRequest { pool, key, .. })
            | Call::ReservationExtend(v1::ReservationExtendRequest { pool, key, .. }) => {
                names.extend(WorkKey::in_pool(pool, key).map(name_of));
            }
            Call::PoolReturn(it) => {
                names.extend(WorkKey::in_pool(&it.name, &it.key).map(name_of));
                names.extend(WorkKey::of_refund(it).map(name_of));
            }
            Call::BackupMarkDone(it) => names.extend(marked_records(it)),
            _ => {}
        },
        _ => {}
    }
}

fn record_names(txn: &Txn) -> Vec<Vec<u8>> {
    let mut names = compared_names(&txn.compares).collect();
    txn.then.iter().chain(&txn.otherwise).for_each(|op| collect_names(op, &mut names));
    names
}

impl Machine {
    fn store(&self) -> Option<&StoreState> {
        self.objects.indexes.records.store.as_deref().filter(|store| !store.is_detached)
    }

    fn is_store_detached(&self) -> bool {
        self.objects.indexes.records.store.as_ref().is_some_and(|store| store.is_detached)
    }

    /// Makes a state that is being restored at `revision` wait for a claim.
    pub(crate) fn release_store(&mut self, revision: Revision) {
        let Some(mut store) = self.store().cloned() else { return };
        store.end_epoch(self.revision);
        self.objects.set(&ObjectKey::global::<StoreState>(""), Some(store.into_object()));
        self.record_lost_period(revision);
    }

    /// Notes that the store may have rows from lost revisions, between this state's and `revision`.
    pub(crate) fn record_lost_period(&mut self, revision: Revision) {
        let Some(mut store) = self.store().cloned() else { return };
        store.lost_periods.insert(0, (self.revision, revision));
        store.lost_periods.truncate(LOST_PERIODS_MAX);
        self.objects.set(&ObjectKey::global::<StoreState>(""), Some(store.into_object()));
    }

    /// Detaches a state that is being restored as a clone, which could never use the store.
    pub(crate) fn detach_clone_from_store(&mut self) {
        if !self.has_store() {
            return;
        }

        for key in self.store_bookkeeping() {
            self.objects.set(&key, None);
        }
        let detached = StoreState { is_detached: true, ..StoreState::default() };
        self.objects.set(&ObjectKey::global::<StoreState>(""), Some(detached.into_object()));
    }

    /// The objects that only describe the store's rows: their changes, and their sums.
    fn store_bookkeeping(&self) -> Vec<ObjectKey> {
        let index = &self.objects.indexes.records;
        let items = index.items_after(Revision(0)).map(|(_, item)| item);
        let changes =
            items.filter(|item| matches!(item, StoreItem::RowChange(_))).map(|item| item.key());
        changes.chain(index.sums.iter().cloned()).collect()
    }

    /// Whether a restore has lost this revision, so that only the store can know of it.
    pub(super) fn is_in_lost_period(&self, revision: Revision) -> bool {
        self.store().is_some_and(|store| {
            store.lost_periods.iter().any(|&(start, end)| start < revision && revision < end)
        })
    }

    /// Whether the cluster uses a record store.
    pub fn has_store(&self) -> bool {
        self.store().is_some()
    }

    /// Whether the cluster uses a record store, or has detached one.
    pub fn has_had_store(&self) -> bool {
        self.objects.indexes.records.store.is_some()
    }

    /// Whether the state has neither a record, nor a job or a hold with a key.
    pub fn knows_no_key(&self) -> bool {
        self.record_count() == 0 && self.objects.indexes.open_keys.is_empty()
    }

    /// The revision up to which records have left the members. While it is zero, no call needs the
    /// store.
    pub fn dropped_to_store(&self) -> Revision {
        self.store().map_or(Revision(0), |store| store.dropped)
    }

    /// Whether the records of a file must be read from the store. Their stubs name file zero.
    pub fn is_in_store(&self, file: u64) -> bool {
        file.max(1) <= self.dropped_to_store().0
    }

    /// About how many records only the store has, and their size in bytes.
    pub fn stored_records(&self) -> (u64, u64) {
        self.objects.indexes.records.stored
    }

    /// The sorted names to look up before a transaction is proposed. `None` if it can never need a
    /// lookup. A retry includes the names in memory, because they may leave it while it runs.
    pub fn names_to_look_up(&self, txn: &Txn, is_retry: bool) -> Option<Vec<NameHash>> {
        let dropped = self.store()?.dropped;
        let names = record_names(txn);
        let keys = names.iter().map(|name| ObjectKey::of::<IdempotencyRecord>(txn.namespace, name));
        let keys = keys.filter(|key| dropped.0 > 0 && (is_retry || self.needs_lookup(key)));
        let mut hashes: Vec<NameHash> = keys.map(|key| short_hash(key.as_bytes())).collect();
        hashes.sort_unstable();
        hashes.dedup();
        (!names.is_empty()).then_some(hashes)
    }

    /// Whether a transaction names a key that is not in memory. Steps count only until a store is
    /// attached, because their records would hide that a cluster is new.
    pub fn names_unknown_key(&self, txn: &Txn) -> bool {
        let is_known = |key: &ObjectKey| {
            self.objects.indexes.open_keys.contains_key(key)
                || (self.has_store() && is_step(key))
                || matches!(self.record(key, &[]), Ok(Some(_)))
        };
        record_names(txn)
            .iter()
            .any(|name| !is_known(&ObjectKey::of::<IdempotencyRecord>(txn.namespace, name)))
    }

    fn needs_lookup(&self, key: &ObjectKey) -> bool {
        !self.objects.indexes.open_keys.contains_key(key) && self.record(key, &[]).is_err()
    }

    /// Refuses compares whose records are not known, because a compare can only hold or fail.
    pub(super) fn check_compared_records(
        &self,
        txn: &Txn,
        compares: &[Compare],
        branches: [&[Op]; 2],
    ) -> Result<(), RuleError> {
        for name in compared_names(compares) {
            self.record(&ObjectKey::of::<IdempotencyRecord>(txn.namespace, &name), &txn.lookups)?;
        }
        branches.into_iter().flatten().try_for_each(|op| match op {
            Op::Txn(sub) => {
                self.check_compared_records(txn, &sub.compares, [&sub.then, &sub.otherwise])
            }
            _ => Ok(()),
        })
    }

    /// Whether a mark was written in this state's own history. That of the open writer may be ahead
    /// of a follower.
    fn is_own_mark(&self, writer: u64, mark: Revision) -> bool {
        let known =
            self.store().and_then(|store| store.writers.iter().rfind(|known| known.id == writer));
        known.is_some_and(|known| known.end.is_none_or(|end| mark <= end))
    }

    /// Whether the store had everything that has left this state, when it had this mark.
    fn is_current_mark(&self, writer: u64, mark: Revision) -> bool {
        self.is_own_mark(writer, mark) && mark >= self.dropped_to_store()
    }

    fn row_change(&self, name: &NameHash) -> Option<&RowChange> {
        self.objects.get(&row_change_key(name))
    }

    /// The slot of a record that is neither in memory nor in a file. `lookups` are sorted by name.
    pub(super) fn stored_slot(
        &self,
        key: &ObjectKey,
        lookups: &[StoreLookup],
    ) -> Result<Option<StoredSlot>, RuleError> {
        if !self.has_store() || stays_in_memory(key) {
            return Ok(None);
        }

        // Several checks ask about each new key without a lookup, and need not hash it.
        if lookups.is_empty() && self.objects.indexes.records.row_changes() == 0 {
            return if self.dropped_to_store().0 == 0 { Ok(None) } else { Err(not_looked_up()) };
        }

        // The row does not matter if nothing was dropped yet, or if a row change overrides it.
        let name = short_hash(key.as_bytes());
        if self.dropped_to_store().0 == 0 || self.row_change(&name).is_some() {
            return self.slot_of_row(key.namespace(), &name, None);
        }

        // An outdated lookup may have missed a record that has been dropped since.
        let lookup = lookups
            .get(lookups.partition_point(|lookup| lookup.name < name))
            .filter(|lookup| {
                lookup.name == name && self.is_current_mark(lookup.writer, lookup.mark)
            })
            .ok_or_else(not_looked_up)?;
        self.slot_of_row(key.namespace(), &name, lookup.slot.as_deref())
    }

    /// What remains of a row's slot after its row change and its expiry.
    fn slot_of_row(
        &self,
        namespace: NamespaceId,
        name: &NameHash,
        row: Option<&[u8]>,
    ) -> Result<Option<StoredSlot>, RuleError> {
        let stored = match self.row_change(name) {
            Some(change) => change.slot.as_deref().cloned(),
            None => row.map(|bytes| StoredSlot::decode(bytes, name)).transpose()?,
        };
        Ok(stored
            .filter(|stored| *stored.namespace == *self.namespace_name(namespace))
            .and_then(|stored| stored.into_live(self.stamp)))
    }

    /// The writer under which the current leader copies.
    fn open_writer(&self) -> Option<u64> {
        let last = self.store()?.writers.last()?;
        (last.end.is_none() && last.term == self.position.term).then_some(last.id)
    }

    pub(crate) fn has_writer_of_old_term(&self) -> bool {
        let last = self.store().and_then(|store| store.writers.last());
        last.is_some_and(|writer| writer.end.is_none() && writer.term != self.position.term)
    }
}

// ---- Changes of rows ----

/// Adds a slot to the sums of the moments when its key and its result expire. These are rounded up
/// by at most 1/16 of the retention, which leaves a few dozen sums for each retention.
fn add_to_sums(
    sums: &mut BTreeMap<LogTime, [i64; 3]>,
    slot: &RecordSlot,
    algorithm: &str,
    sign: i64,
) {
    let key_bytes = slot.without_result().disk_bytes();
    let parts = [
        (
            slot.retention_ms.max(slot.key_retention_ms),
            [1, u64::from(!is_work_key(algorithm.as_bytes())), key_bytes],
        ),
        (slot.retention_ms, [0, 0, slot.disk_bytes() - key_bytes]),
    ];
    for (ms, amounts) in parts {
        let until = slot.at.plus(ms).0.checked_next_multiple_of((ms / 32).next_power_of_two());
        let sum = sums.entry(LogTime(until.unwrap_or(u64::MAX))).or_default();
        sum.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum += sign * amount.cast_signed());
    }
}

impl Commit<'_> {
    /// Notes a change to an archived record as a `RowChange`, which overrides the record's database
    /// row until the leader has copied it there. The row gets the retention of `stub`, the record's
    /// new summary, or is removed if that is `None`.
    ///
    /// Call this before the record or its slot changes. `is_in_memory` means that the key will have
    /// a record in memory.
    pub(super) fn change_row(
        &mut self,
        key: &ObjectKey,
        stub: Option<&IdempotencyRecord>,
        is_in_memory: bool,
    ) {
        if !self.m.has_store() {
            return;
        }

        let Some(old) = self.archived_slot(key) else { return };
        let new = stub.map(|stub| StoredSlot { slot: old.slot.updated(stub), ..old.clone() });

        // An unchanged row needs no note, unless that would be the key's only trace in the state.
        let is_in_file = self.m.objects.indexes.records.find(key).is_some();
        if new.as_ref() == Some(&old) && (is_in_memory || is_in_file) {
            return;
        }

        // The sums count the records that only the store has.
        if !is_in_file {
            let mut sums = BTreeMap::new();
            add_to_sums(&mut sums, &old.slot, &old.algorithm, -1);
            if let Some(new) = &new {
                add_to_sums(&mut sums, &new.slot, &new.algorithm, 1);
            }
            self.change_sums(key.namespace(), sums);
        }

        // A refunded sale keeps its old row until the new record replaces it. Otherwise a restore
        // that loses the refund would lose the sale too.
        if is_in_memory && is_of_pool(key.name()) && self.m.has(Feature::LostPeriods) {
            return;
        }

        self.put_object(
            &row_change_key(&old.slot.name),
            RowChange { at: self.at, slot: new.map(Box::new) },
        );
    }

    /// The slot (the fixed-size summary) of a key's archived record, whether that is in a record
    /// file or only in the store. `None` if there is no such record, or it has expired.
    fn archived_slot(&self, key: &ObjectKey) -> Option<StoredSlot> {
        let m = &*self.m;
        let with_names = |slot, algorithm: &str| {
            let namespace = m.namespace_name(key.namespace()).into();
            StoredSlot { slot, algorithm: algorithm.into(), namespace }.into_live(m.stamp)
        };
        if let Some((_, file, slot)) = m.objects.indexes.records.find(key) {
            return with_names(slot, file.algorithm_of(&slot));
        }

        let Some(record) = m.objects.get::<IdempotencyRecord>(key) else {
            // Use the row that the member has looked up for this transaction. Only the end of a job
            // or a hold comes without a lookup: its key was looked up when the work began.
            return m.stored_slot(key, &self.txn.lookups).ok().flatten();
        };

        // A key is only both in memory and in the store during a correction: an attempt to replace
        // its result. That attempt carries a summary (stub) of the row. A pending change of the
        // row, which `stored_slot` finds without lookups, is newer.
        let RecordState::Open(open) = &record.state else { return None };
        let stub = open.corrects.as_deref()?;
        let slot = RecordSlot::of_stub(key, stub)?;
        let changed = m.stored_slot(key, &[]).ok().flatten();
        changed.or_else(|| with_names(slot, &stub.fingerprint().unwrap_or_default().algorithm))
    }

    /// Removes a record, and any row that its key may have, without a lookup.
    pub(super) fn erase_record(&mut self, key: &ObjectKey) {
        self.set_record(key, None);
        if self.m.dropped_to_store().0 > 0 && !stays_in_memory(key) {
            self.erase_row(key);
        }
    }

    pub(super) fn erase_row(&mut self, key: &ObjectKey) {
        let change = RowChange { at: self.at, slot: None };
        self.put_object(&row_change_key(&short_hash(key.as_bytes())), change);
    }

    fn change_sums(&mut self, namespace: NamespaceId, changes: BTreeMap<LogTime, [i64; 3]>) {
        for (until, [records, listed, bytes]) in changes {
            let key = ObjectKey::of::<StoredSum>(namespace, &until.0.to_be_bytes());
            let old = self.object::<StoredSum>(&key).cloned().unwrap_or_default();
            // The rows of a period that a restore has lost were never added.
            let new = StoredSum {
                until,
                records: old.records.saturating_add_signed(records),
                listed: old.listed.saturating_add_signed(listed),
                bytes: old.bytes.saturating_add_signed(bytes),
            };
            self.set_object_silently(
                &key,
                (new.records + new.bytes > 0).then(|| new.into_object()),
            );
        }
    }

    // ---- Operations ----

    fn set_store(&mut self, store: StoreState) {
        self.set_object_silently(&ObjectKey::global::<StoreState>(""), Some(store.into_object()));
    }

    /// Ends the open writer. It must run before the first change of the next term.
    pub(crate) fn end_writer(&mut self) {
        let Some(mut store) = self.m.store().cloned() else { return };
        if let Some(writer) = store.writers.last_mut() {
            writer.end = Some(self.base);
        }
        self.set_store(store);
    }

    /// Applies a change of the record store's state. It was planned from an earlier state, so each
    /// arm's guard checks that the plan still holds.
    ///
    /// A *writer* is the leader that copies records to the store during one term. An *epoch* lasts
    /// until an operator claims a store. Records are *dropped* from the members once they are
    /// copied.
    pub(crate) fn store_op(&mut self, op: &StoreOp) -> Result<(), RuleError> {
        let old = self.m.store().cloned();
        let term = self.m.position.term;
        let new_writer = |id| StoreWriter { id, term, end: None };

        let store = match (op, old) {
            // Each term has one writer. A restored cluster has none until an operator claims the
            // store.
            (&StoreOp::BeginWriter { writer, .. }, None) if !self.m.is_store_detached() => {
                StoreState { writers: vec![new_writer(writer)], ..StoreState::default() }
            }
            (StoreOp::BeginWriter { writer, in_use }, Some(mut store))
                if !store.writers.is_empty() =>
            {
                if self.m.open_writer().is_some() {
                    return Ok(());
                }
                store.add_writer(new_writer(*writer), in_use);
                store
            }

            // A member reports that it can connect to the store. The first drop waits for all.
            (StoreOp::Reached { member }, Some(mut store)) => {
                let is_live = |id| self.m.member(id).is_some_and(|record| record.is_live());
                store.reached.retain(|id| id != member && is_live(*id));
                store.reached.push(*member);
                store
            }

            (&StoreOp::Drop { writer, revision }, Some(mut store))
                if self.m.open_writer() == Some(writer)
                    && store.dropped < revision
                    && revision <= self.base =>
            {
                self.drop_to_store(revision);
                // The stores of earlier epochs lack what has just been dropped.
                store.former.clear();
                StoreState { dropped: revision, ..store }
            }

            // A claim begins a new epoch. Revisions 0 and 1 both mean that nothing was dropped.
            (&StoreOp::Claim { epoch, mark, was_empty }, old)
                if self.m.dropped_to_store().0.max(1) == mark.0.max(1) =>
            {
                if was_empty {
                    self.remove_sums();
                }
                let mut old = old.unwrap_or_default();
                old.end_epoch(self.base);
                StoreState {
                    dropped: mark,
                    former: old.former,
                    writers: vec![new_writer(epoch)],
                    lost_periods: old.lost_periods,
                    has_uncounted: !was_empty,
                    ..StoreState::default()
                }
            }

            (StoreOp::Detach { .. }, None) => return Ok(()),
            (&StoreOp::Detach { accept_loss }, Some(store)) => {
                self.detach_store(&store, accept_loss)?
            }
            _ => {
                let reason = "the record store has changed meanwhile: try again";
                return Err(RuleError::new(RuleErrorCode::Conflict, reason));
            }
        };

        self.set_store(store);
        Ok(())
    }

    fn drop_to_store(&mut self, revision: Revision) {
        let all = self.m.objects.indexes.records.items_after(Revision(0));
        let items: Vec<_> = all.take_while(|(at, _)| *at <= revision).cloned().collect();

        for (_, item) in items {
            let key = item.key();
            let Some(file) = self.object::<RecordFile>(&key) else {
                self.set_object_silently(&key, None);
                continue;
            };

            let mut sums = BTreeMap::new();
            for slot in file.slots.iter().filter_map(|slot| slot.as_of(self.m.stamp)) {
                add_to_sums(&mut sums, &slot, file.algorithm_of(&slot), 1);
            }
            self.change_sums(key.namespace(), sums);
            self.set_file(&key, &[], Vec::new(), Vec::new());
        }
    }

    fn remove_sums(&mut self) {
        for key in self.m.objects.indexes.records.sums.iter().cloned().collect::<Vec<_>>() {
            self.set_object_silently(&key, None);
        }
    }

    fn detach_store(
        &mut self,
        store: &StoreState,
        accept_loss: bool,
    ) -> Result<StoreState, RuleError> {
        let records = self.m.stored_records().0;
        if (records > 0 || store.has_uncounted) && !accept_loss {
            let subject = if records > 0 {
                format!("about {records} records")
            } else {
                "records from before the last claim may".to_owned()
            };
            let reason = format!(
                "{subject} exist only in the record store, and their work would run again: keep \
                 the store, or give them up with `tenure store detach --accept-loss`"
            );
            return Err(RuleError::new(RuleErrorCode::Conflict, reason));
        }

        for key in self.m.store_bookkeeping() {
            self.set_object_silently(&key, None);
        }
        Ok(StoreState { is_detached: true, ..StoreState::default() })
    }
}
