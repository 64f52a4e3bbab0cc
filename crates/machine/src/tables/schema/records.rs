//! Idempotency records, in memory and in record files.

use std::sync::Arc;

use prost::Message;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::OnUnknown;

use super::{
    DropRank, INDEXED_BYTES, OBJECT_BYTES, ObjectKey, RECORD_BYTES, Slots, Tracked, is_step,
};
use crate::entry::codec;
use crate::entry::codec::Write as _;
use crate::entry::coded::{Coded, coded_enum, coded_struct};
use crate::entry::command::JobId;
use crate::entry::format0::absent;
use crate::release::Feature;
use crate::types::*;

/// The memory that is reserved for the end of an attempt or a delivery, besides its result: for the
/// request id of the call that ends it.
pub(super) const END_RESERVED_BYTES: usize = 448;
/// Begins the scope of the marks of a service's requests: see `rules/idempotency/marks.rs`.
pub(crate) const MARKED_REQUESTS_PREFIX: &str = "marked-requests/";
/// The size of an encoded result for which a running attempt has memory reserved.
pub(crate) const RESULT_RESERVED_BYTES: usize = 1_344;
/// The accounted sizes of an unfinished and a finished idempotency record, without their contents.
const OPEN_BYTES: usize = 224;
const DONE_BYTES: usize = 48;

/// Whether the record with this key never moves to a file or to the record store. A step is deleted
/// with its job, which would cost a copy of its file's index. A mark is read without a lookup.
pub(crate) fn stays_in_memory(record: &ObjectKey) -> bool {
    is_step(record) || record.name().starts_with(MARKED_REQUESTS_PREFIX.as_bytes())
}

coded_struct! {
    /// The record of one idempotency key in a scope. The first attempt creates it. It is removed
    /// when its retention is over.
    pub struct IdempotencyRecord as "an idempotency record" {
        /// The token of the newest attempt.
        pub attempt: Revision,
        /// The number of the newest attempt, counting from 1.
        pub number: u32,
        /// When the first attempt began.
        pub first: LogTime,
        /// The generation of the key's tombstone when the first attempt began, or zero.
        pub(crate) generation: Revision,
        /// Whether the first attempt had a fingerprint. A later one must not change the effect key.
        pub(crate) began_with_fingerprint: bool,
        pub retention_ms: u64,
        /// How long the idempotency key is remembered. If this exceeds `retention_ms`, the record
        /// outlives its result.
        pub(crate) key_retention_ms: u64,
        /// A human-readable description.
        pub(crate) note: Box<str>,
        /// The bytes of a `v1::Fingerprint`, or none.
        pub(crate) fingerprint: Box<[u8]>,
        /// The user who last reconciled an attempt whose lease expired. Empty without access
        /// control.
        pub(crate) decided_by: Option<Box<str>>,
        pub state: RecordState,
    }
}

coded_enum! {
    pub enum RecordState as "the state of a record" {
        Open(Box<OpenRecord>) = 1,
        Done(DoneRecord) = 2,
    }
}

coded_struct! {
    /// The state of an idempotency record that has no result yet.
    pub struct OpenRecord as "an open record" {
        pub(crate) phase: AttemptPhase,
        /// When this attempt began.
        pub(crate) began: LogTime,
        /// The same moment as a time of day, which operators compare with a provider's outage.
        pub(crate) began_wall: WallTime,
        /// The lease duration. Zero after a reconciliation has allowed the work to run again.
        pub(crate) lease_ms: u64,
        /// While the attempt is running, the end of its lease. Afterwards, when the record expires.
        pub(crate) until: LogTime,
        /// The policy that applies if this attempt's lease expires without a result.
        pub(crate) on_unknown: OnUnknown,
        /// The worker's reason, if it has abandoned this attempt by reporting an unknown outcome.
        /// The attempt can then only report a result.
        pub(crate) given_up: Option<Box<str>>,
        /// The `waiter` name of the caller that was granted this attempt but may not have received
        /// the reply yet. Empty if the reply has arrived, or if the caller gave no name.
        pub(crate) waiter: Box<str>,
        /// The record's state before this attempt. `None` if there was no record.
        pub(crate) before: Option<PreviousAttempt>,
        /// The finished record of a different request, which this attempt corrects.
        pub(crate) corrects: Option<Arc<IdempotencyRecord>>,
        /// Whether a `settle` function or a person has let the work run since the newest restore.
        pub(crate) is_settled: bool,
        /// Whether an attempt before this one has an unknown outcome that nobody has decided.
        pub(crate) follows_unknown: bool,
        /// What a person must know about those attempts before deciding.
        pub(crate) earlier: Option<Box<EarlierAttempts>> [absent],
        /// The job of which this work is a step.
        pub(crate) job: Option<Box<StepOwner>>,
    }
    since version 2 {
        /// When an abandoned attempt is reported, unless it is repeated before: see
        /// `rules/overdue.rs`.
        pub(crate) report_at: Option<LogTime>,
        /// The job whose handler has begun this attempt, other than as a step.
        pub(crate) parent: Option<JobId>,
        pub(crate) is_webhook: bool,
    }
    since version 3 {
        /// How long `RETRY` may repeat the work. `None` if no attempt has set a period.
        pub(crate) retry_period: Option<RetryPeriod>,
        /// Whether a caller was refused since this attempt, because that period is over.
        pub(crate) has_refused_retry: bool,
        /// Whether this attempt was released under `Feature::DroppableReleases`.
        pub(crate) is_droppable: bool,
    }
}

coded_struct! {
    /// The time in which an unknown outcome may be repeated: see
    /// `rules/idempotency/retry_period.rs`.
    #[derive(Copy)]
    pub(crate) struct RetryPeriod as "the period of a retry" {
        /// When the first attempt with an unknown outcome began.
        pub(crate) began: LogTime,
        pub(crate) began_wall: WallTime,
        pub(crate) length_ms: u64,
    }
}

impl OpenRecord {
    /// When this abandoned attempt is due to be reported. It does not expire before that.
    pub(crate) fn pending_report(&self) -> Option<LogTime> {
        self.report_at.filter(|_| self.phase == AttemptPhase::Abandoned)
    }

    /// Whether this attempt is only reported because its retry has not come. It blocks no caller.
    pub(crate) fn is_abandoned_retry(&self) -> bool {
        self.phase == AttemptPhase::NeedsReconcile
            && self.on_unknown == OnUnknown::Retry
            && !self.has_refused_retry
    }
}

coded_struct! {
    /// The undecided attempts before the newest one. Any of them may have done the work.
    pub(crate) struct EarlierAttempts as "the earlier attempts of a record" {
        /// When the first of them began.
        pub(crate) began_wall: WallTime,
        /// Their distinct reasons, oldest first. An empty one stands for an expired lease.
        pub(crate) reasons: Vec<Box<str>>,
        /// Whether there were more reasons than the list can hold.
        pub(crate) has_more_reasons: bool,
    }
}

impl EarlierAttempts {
    /// Together with two more reasons, these fit into what a running attempt has reserved.
    const REASONS_MAX: usize = 4;
    /// The accounted size of the list, and of each reason without its text.
    const BYTES: usize = 64;
    const REASON_BYTES: usize = 32;

    pub(crate) fn since(began_wall: WallTime) -> Box<Self> {
        Box::new(Self { began_wall, reasons: Vec::new(), has_more_reasons: false })
    }

    pub(crate) fn add_reason(&mut self, reason: &str) {
        if self.reasons.iter().any(|known| **known == *reason) {
            return;
        }

        if self.reasons.len() < Self::REASONS_MAX {
            self.reasons.push(reason.into());
        } else {
            self.has_more_reasons = true;
        }
    }

    fn bytes(&self) -> usize {
        let reasons = self.reasons.iter().map(|reason| Self::REASON_BYTES + reason.len());
        Self::BYTES + reasons.sum::<usize>()
    }
}

coded_struct! {
    /// The job of a step.
    pub(crate) struct StepOwner as "the job of a step" {
        pub(crate) id: JobId,
        /// The job's idempotency key, or empty. A step with an unknown outcome outlives its job,
        /// and a person then needs the key to decide it.
        pub(crate) key: Box<str>,
    }
}

coded_struct! {
    /// The state to restore if the newest attempt reports that no work was done.
    pub(crate) struct PreviousAttempt as "an earlier state of a record" {
        pub(crate) attempt: Revision,
        pub(crate) phase: AttemptPhase,
        pub(crate) had_fingerprint: bool,
        pub(crate) was_settled: bool,
        pub(crate) given_up: Option<Box<str>>,
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub(crate) enum AttemptPhase as "a phase" {
        Running = 1,
        /// The attempt's lease has expired, and the work may be repeated.
        Abandoned = 2,
        /// The attempt's lease has expired, and a reconciliation must decide whether the work may
        /// be repeated.
        NeedsReconcile = 3,
        /// The attempt failed, and the work may be tried again.
        Released = 4,
        /// The lease has expired, and the work counts as done.
        Skipped = 5,
    }
}

coded_struct! {
    pub struct DoneRecord as "a finished record" {
        pub at: LogTime,
        /// Whether the work failed permanently.
        pub failed: bool,
        /// The bytes of a `v1::IdempotencyResult`.
        pub(crate) result: Arc<[u8]>,
        /// Set in the stub of an archived record, whose `result` has no headers and no body.
        pub(crate) archived: Option<Box<ArchivedResult>>,
        /// The job of which this work was a step.
        pub(crate) job: Option<Box<JobId>> [absent],
    }
}

impl DoneRecord {
    pub(crate) fn stored_result(&self) -> v1::IdempotencyResult {
        v1::IdempotencyResult::decode(&*self.result)
            .expect("it was encoded by `finish_attempt` or `reconcile`")
    }
}

/// The hash of a record's namespace, scope and key.
pub type NameHash = [u8; 16];

coded_struct! {
    /// Where an archived record is, and what its slot says about its result.
    pub(crate) struct ArchivedResult as "an archived result" {
        pub(crate) file: u64,
        pub(crate) name: NameHash,
        pub(crate) digest: u32,
        pub(crate) bytes: u64,
    }
}

coded_struct! {
    /// The index of a file of finished records: see `rules/archive.rs`. Its name is the file's id.
    pub struct RecordFile as "a record file" {
        /// Sorted by name, and never empty.
        pub(crate) slots: Slots,
        /// The algorithms of the fingerprints. An empty name stands for no fingerprint.
        pub(crate) algorithms: Vec<Box<str>>,
        /// When expired slots are removed next.
        pub(crate) sweep_at: LogTime,
    }
    since version 2 {
        /// Whether the slots count at their packed size. They are packed in any case.
        pub(crate) counts_as_packed: bool,
        /// The short hashes of the records' scopes, sorted, so that a list can skip the file. Empty
        /// if version 1 has written it.
        pub(crate) scopes: Vec<u16>,
    }
}

coded_struct! {
    /// All that memory has of an archived record. [`Slots`] packs it.
    #[derive(Copy)]
    pub(crate) struct RecordSlot as "a slot of a record file" {
        pub(crate) name: NameHash,
        /// The hash of the fingerprint's digest.
        pub(crate) fingerprint: [u8; 12],
        /// The hash of the key without its scope, for searches.
        pub(crate) key_hash: u32,
        pub(crate) attempt: Revision,
        /// When the work finished.
        pub(crate) at: LogTime,
        pub(crate) retention_ms: u64,
        pub(crate) key_retention_ms: u64,
        pub(crate) number: u32,
        pub(crate) status: u32,
        pub(crate) result_digest: u32,
        /// The size of the record in the file, in units of `SIZE_UNIT`.
        pub(crate) size: u16,
        /// A position in `RecordFile::algorithms`.
        pub(crate) algorithm: u8,
        pub(crate) flags: u8,
    }
}

impl RecordSlot {
    pub(crate) const SIZE_UNIT: u64 = 16;
    /// The accounted size of a slot and its entry in the index of names, in cluster version 1.
    const BYTES: usize = 80 + 26;
    /// The same since version 2. It does not depend on the slot's numbers, so that a longer
    /// retention needs no memory, and is never refused.
    const PACKED_BYTES: usize = 41 + 14;

    /// The accounted size of a slot in a new file.
    pub(crate) fn bytes_in(cluster_version: u16) -> u64 {
        let is_packed = cluster_version >= Feature::ArchivedScopes.version();
        (if is_packed { Self::PACKED_BYTES } else { Self::BYTES }) as u64
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        u64::from(self.size) * Self::SIZE_UNIT
    }
}

impl RecordFile {
    /// The accounted size of the columns of packed slots.
    const COLUMNS_BYTES: usize = 320;

    pub(crate) fn slot(&self, name: &NameHash) -> Option<RecordSlot> {
        self.slots.get(name)
    }

    pub(crate) fn scope_hash(scope: &[u8]) -> u16 {
        (codec::fold(0, scope) >> 48) as u16
    }

    /// False only if the file has no record of this scope.
    pub(crate) fn may_have_scope(&self, scope: &[u8]) -> bool {
        self.scopes.is_empty() || self.scopes.binary_search(&Self::scope_hash(scope)).is_ok()
    }
}

impl Tracked for RecordFile {
    fn bytes(&self) -> u64 {
        let algorithms: usize = self.algorithms.iter().map(|name| 32 + name.len()).sum();
        let whole = RecordSlot::BYTES * self.slots.len();
        let packed = RecordSlot::PACKED_BYTES * self.slots.len() + Self::COLUMNS_BYTES;

        // A file of version 1 must not grow when a change makes it count as packed.
        let slots = if self.counts_as_packed { packed.min(whole) } else { whole };
        (slots + algorithms) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(self.sweep_at)
    }
}

coded_struct! {
    /// The idempotency key of a job or a hold: see `rules/work_keys.rs`.
    pub(crate) struct WorkKey as "an idempotency key" {
        /// The name of its record.
        pub(crate) name: Arc<str>,
        /// The hash of the content that a repeat must have too.
        pub(crate) fingerprint: NameHash,
        /// How long the key stays used after the work. Zero for a schedule's tick, whose key only
        /// decides the effect key.
        pub(crate) retention_ms: u64,
    }
}

impl WorkKey {
    pub(crate) fn record_key(&self, namespace: NamespaceId) -> ObjectKey {
        ObjectKey::of::<IdempotencyRecord>(namespace, self.name.as_bytes())
    }

    /// Open work also reserves the memory of the record, because its end is never refused.
    pub(super) fn bytes(&self, is_open: bool) -> u64 {
        let own = 64 + self.name.len() as u64;
        own + if is_open { OBJECT_BYTES + INDEXED_BYTES + DONE_BYTES as u64 + own } else { 0 }
    }
}

impl IdempotencyRecord {
    /// The size of the result that needs no more memory than the record has now.
    pub(crate) fn reserved_result_bytes(&self) -> usize {
        match &self.state {
            RecordState::Open(open) if open.phase == AttemptPhase::Running => RESULT_RESERVED_BYTES,
            RecordState::Open(_) => OPEN_BYTES - DONE_BYTES,
            RecordState::Done(_) => 0,
        }
    }
}

impl Tracked for IdempotencyRecord {
    fn bytes(&self) -> u64 {
        let held = match &self.state {
            RecordState::Open(open) => {
                let corrected = open
                    .corrects
                    .as_ref()
                    .map_or(0, |first| (RECORD_BYTES + first.bytes()) as usize);
                let reasons = open
                    .given_up
                    .iter()
                    .chain(open.before.iter().flat_map(|before| &before.given_up));
                let earlier = open.earlier.as_ref().map_or(0, |earlier| earlier.bytes());
                let rest = match open.phase {
                    AttemptPhase::Running => RESULT_RESERVED_BYTES + END_RESERVED_BYTES,
                    _ => earlier + reasons.map(|reason| reason.len()).sum::<usize>(),
                };
                let job_key = open.job.as_ref().map_or(0, |job| job.key.len());
                OPEN_BYTES + open.waiter.len() + job_key + corrected + rest
            }
            RecordState::Done(done) => DONE_BYTES + done.result.len(),
        };

        let decided_by = self.decided_by.as_deref().map_or(0, str::len);
        (held + self.fingerprint.len() + self.note.len() + decided_by) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        match &self.state {
            RecordState::Open(open) if open.phase == AttemptPhase::NeedsReconcile => None,
            RecordState::Open(open) => Some(open.pending_report().unwrap_or(open.until)),
            RecordState::Done(done) => Some(done.at.plus(self.retention_ms)),
        }
    }

    /// A released key is as good as a new one, if a new one would get the same effect key.
    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        let RecordState::Open(open) = &self.state else { return None };
        let is_free = open.is_droppable && !open.follows_unknown;
        let is_needed = open.corrects.is_some() || open.job.is_some();
        let keeps_effect_key = self.generation == Revision(0)
            && self.began_with_fingerprint != self.fingerprint.is_empty();
        (is_free && !is_needed && keeps_effect_key).then_some((DropRank::Record, open.began))
    }

    fn digest(&self) -> Option<u64> {
        Some(match &self.state {
            RecordState::Open(open) => {
                let mut b = Vec::with_capacity(64);
                (self.attempt, open.until).write(&mut b);
                b.push(open.phase as u8);
                b.push(open.on_unknown as u8);
                b.push(open.follows_unknown.into());
                open.waiter.write(&mut b);
                open.before.write(&mut b);
                b.varint(open.corrects.as_ref().map_or(0, |first| first.attempt.0));
                open.pending_report().iter().for_each(|at| at.write(&mut b));
                open.retry_period.iter().for_each(|period| period.write(&mut b));
                codec::fold(self.retention_ms, &b)
            }
            RecordState::Done(done) => {
                let kept =
                    self.retention_ms.rotate_left(17) ^ self.key_retention_ms.rotate_left(40);
                let seed = self.attempt.0 ^ done.at.0.rotate_left(32) ^ kept;
                codec::fold(seed ^ u64::from(done.failed), &done.result)
            }
        })
    }
}

coded_struct! {
    /// Replaces a deleted idempotency record, so that the next run gets a new effect key.
    pub struct RecordTombstone as "the tombstone of a record" {
        /// The token of the deleted record's newest attempt.
        pub(crate) generation: Revision,
        pub(crate) until: LogTime,
        /// When the record was deleted. `None` once an attempt has received the new effect key.
        pub(crate) unused_since: Option<LogTime>,
    }
}

impl Tracked for RecordTombstone {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }

    /// Deleting records must free memory, but an effect key that is in use must not change.
    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        Some((DropRank::Reply, self.unused_since?))
    }
}
