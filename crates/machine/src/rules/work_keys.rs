//! The idempotency keys of jobs and reservations: the same key means the same work.
//!
//! While the work is open, the job or the hold has the key itself. When it ends, it leaves a
//! finished idempotency record, which expires and moves to disk like any other. So the retention
//! counts from the end, however long a job has waited, and no finished job has to stay in memory.
//!
//! A repeat needs only what a record's stub has, so it never reads a file. The record's name begins
//! with a control character, which callers cannot write: no call on records lists or changes it.

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::{JobId, Txn};
use crate::entry::record_store::StoreLookup;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::rules::idempotency::RETENTION_MS;
use crate::state::Machine;
use crate::tables::indexes::open_key;
use crate::tables::queue_settings::KEY_MAX;
use crate::tables::record_index::{short_hash, split_name};
use crate::tables::schema::{
    DoneRecord, IdempotencyRecord, NameHash, ObjectKey, RecordState, WorkKey,
};
use crate::types::*;

pub(super) const KEY_RETENTION_DEFAULT_MS: u64 = 7 * 86_400_000;
pub(super) const MARK: char = '\x01';
/// The fingerprint of a key that an operator has marked or repaired. It matches every payload.
pub(super) const ANY_CONTENT: NameHash = [0; 16];

/// How keyed work has ended.
#[derive(Clone, Copy)]
pub(super) struct WorkEnd {
    /// The revision in a job's id, or the token of a hold.
    pub(super) revision: Revision,
    /// The index in a job's id, or the quantity of a hold if it fits.
    pub(super) index: u32,
    /// The last state, as the primitive numbers it.
    pub(super) state: u32,
}

/// The work that already has a key.
pub(super) struct FirstUse<T> {
    pub(super) work: T,
    /// Whether it has the payload or the quantity of the repeat.
    pub(super) has_same_content: bool,
}

/// Whether a record belongs to a job or a reservation, by its name or its fingerprint's algorithm.
pub(super) fn is_work_key(name: &[u8]) -> bool {
    name.first() == Some(&(MARK as u8))
}

/// Whether a record belongs to a sale or a refund, by its name.
pub(super) fn is_of_pool(name: &[u8]) -> bool {
    is_work_key(name) && matches!(name.get(1), Some(b'p' | b'r'))
}

/// The scope of the records that the sales of a pool leave.
pub(super) fn scope_of_pool(pool: &str) -> String {
    format!("{MARK}p{pool}")
}

pub(super) fn pool_of_scope(scope: &[u8]) -> Option<&[u8]> {
    scope.strip_prefix(&[MARK as u8, b'p'])
}

/// It follows from names alone, so work that a restore has lost gets the same one again.
pub(super) fn effect_key_of_work(
    machine: &Machine,
    namespace: NamespaceId,
    record_name: &[u8],
) -> String {
    let parts =
        [&b"key"[..], &machine.issuer, machine.namespace_name(namespace).as_bytes(), record_name];
    machine.searchable_effect_key(&Sha256::digest(parts.concat()), split_name(record_name).1)
}

pub(super) fn check_key(key: &str, retention_ms: Option<u64>) -> Result<(), RuleError> {
    ensure(
        key.len() <= KEY_MAX && !key.contains('\0'),
        "key",
        "a key can have at most 512 bytes, and no zero byte",
    )?;
    check_key_retention(retention_ms)?;
    let has_key = retention_ms.is_none() || !key.is_empty();
    ensure(has_key, "key_retention_ms", "a retention needs a `key`")
}

pub(super) fn check_key_retention(retention_ms: Option<u64>) -> Result<(), RuleError> {
    ensure(
        retention_ms.is_none_or(|ms| RETENTION_MS.contains(&ms)),
        "key_retention_ms",
        "a key can be remembered for a minute to 100 years",
    )
}

impl WorkKey {
    pub(super) fn of_job(queue: &str, job: &v1::NewJob) -> Option<Self> {
        let payload =
            if job.payload.is_empty() { &job.payload_bytes[..] } else { job.payload.as_bytes() };
        Self::new('q', queue, &job.key, payload, job.key_retention_ms)
    }

    pub(super) fn of_tick(schedule: &str, unix_ms: u64) -> Option<Self> {
        Self::new('s', schedule, &unix_ms.to_string(), b"", Some(0))
    }

    pub(super) fn of_sale(pool: &str, key: &str, quantity: u64, retention_ms: u64) -> Option<Self> {
        Self::new('p', pool, key, &quantity.to_be_bytes(), Some(retention_ms))
    }

    /// The key of one refund of a sale. Each sale has its own refund ids.
    pub(super) fn of_refund(it: &v1::PoolReturnRequest) -> Option<Self> {
        let key =
            Some(&it.refund).filter(|id| !id.is_empty()).map(|id| format!("{}\0{id}", it.key))?;
        Self::new('r', &it.name, &key, &it.quantity.to_be_bytes(), None)
    }

    /// The key of a job, for its name only.
    pub(super) fn in_queue(queue: &str, key: &str) -> Option<Self> {
        Self::new('q', queue, key, b"", None)
    }

    /// The key of a reservation, for its name only.
    pub(super) fn in_pool(pool: &str, key: &str) -> Option<Self> {
        Self::new('p', pool, key, b"", None)
    }

    fn new(
        kind: char,
        scope: &str,
        key: &str,
        content: &[u8],
        retention_ms: Option<u64>,
    ) -> Option<Self> {
        (!key.is_empty()).then(|| Self {
            name: format!("{MARK}{kind}{scope}\0{key}").into(),
            fingerprint: short_hash(content),
            retention_ms: retention_ms.unwrap_or(KEY_RETENTION_DEFAULT_MS),
        })
    }

    /// The key as the caller has written it.
    pub(super) fn text(&self) -> &str {
        self.name.rsplit_once('\0').map_or("", |(_, key)| key)
    }

    pub(super) fn effect_key(&self, machine: &Machine, namespace: NamespaceId) -> String {
        effect_key_of_work(machine, namespace, self.name.as_bytes())
    }

    pub(super) fn check_quantity<T>(
        &self,
        found: Option<FirstUse<T>>,
    ) -> Result<Option<T>, RuleError> {
        if found.as_ref().is_none_or(|found| found.has_same_content) {
            return Ok(found.map(|found| found.work));
        }
        let reason = format!(
            "the key `{}` was first used with another quantity: new work needs a new key",
            self.text()
        );
        Err(RuleError::new(RuleErrorCode::Mismatch, reason).fact("name", self.text()))
    }
}

impl Machine {
    /// Whether work with this key would leave a new record.
    pub(super) fn is_new_key(&self, txn: &Txn, key: &WorkKey) -> bool {
        let record = key.record_key(txn.namespace);
        !self.objects.indexes.open_keys.contains_key(&record)
            && !matches!(self.record(&record, &txn.lookups), Ok(Some(_)))
    }

    /// The active hold that has the key. Refuses another quantity.
    pub(super) fn open_work(
        &self,
        namespace: NamespaceId,
        key: &WorkKey,
    ) -> Result<Option<&ObjectKey>, RuleError> {
        key.check_quantity(self.open_use(namespace, key))
    }

    /// The unfinished job or the active hold that has the key.
    pub(super) fn open_use(
        &self,
        namespace: NamespaceId,
        key: &WorkKey,
    ) -> Option<FirstUse<&ObjectKey>> {
        let work = self.objects.indexes.open_keys.get(&key.record_key(namespace))?;
        let first = self.objects.any(work).and_then(open_key);
        let has_same_content =
            first.is_none_or(|first| [key.fingerprint, ANY_CONTENT].contains(&first.fingerprint));
        Some(FirstUse { work, has_same_content })
    }

    /// The job that has this key, and its state if it has ended.
    pub(super) fn job_with_key(
        &self,
        namespace: NamespaceId,
        queue: &str,
        key: &str,
        lookups: &[StoreLookup],
    ) -> Result<(JobId, Option<u32>), RuleError> {
        let missing = || RuleError::not_found("job", key);
        let record_key = WorkKey::in_queue(queue, key).ok_or_else(missing)?.record_key(namespace);
        if let Some(job) = self.objects.indexes.open_keys.get(&record_key) {
            return Ok((JobId::of_key(job), None));
        }

        let record = self.record(&record_key, lookups)?;
        let record =
            record.filter(|record| record.state_at(self.stamp).is_some()).ok_or_else(missing)?;
        let RecordState::Done(done) = &record.state else { return Err(missing()) };
        Ok((
            JobId { revision: record.attempt.0, index: done.stored_result().status },
            Some(record.number),
        ))
    }
}

impl Commit<'_> {
    /// Like [`Self::ended_use`], for a sale that began at `since` or later. Refuses another
    /// quantity.
    pub(super) fn ended_work(
        &self,
        namespace: NamespaceId,
        key: &WorkKey,
        since: Revision,
    ) -> Result<Option<(WorkEnd, LogTime)>, RuleError> {
        let counts =
            |record: &IdempotencyRecord| record.attempt >= since && !self.m.is_lost_sale(record);
        key.check_quantity(self.ended_use(namespace, key, counts)?)
    }

    /// How and when the key's work has ended, if its record `counts`.
    pub(super) fn ended_use(
        &self,
        namespace: NamespaceId,
        key: &WorkKey,
        counts: impl Fn(&IdempotencyRecord) -> bool,
    ) -> Result<Option<FirstUse<(WorkEnd, LogTime)>>, RuleError> {
        // A tick leaves no record, so schedules never need the record store.
        let record =
            if key.retention_ms == 0 { None } else { self.record(&key.record_key(namespace))? };
        let record = record
            .as_deref()
            .filter(|record| counts(record) && record.state_at(self.m.stamp).is_some());
        let Some(record @ IdempotencyRecord { state: RecordState::Done(done), .. }) = record else {
            return Ok(None);
        };

        let has_same_content =
            record.has_digest(&key.fingerprint) || record.has_digest(&ANY_CONTENT);
        let index = done.stored_result().status;
        let end = WorkEnd { revision: record.attempt, index, state: record.number };
        Ok(Some(FirstUse { work: (end, done.at), has_same_content }))
    }

    /// Stores a finished record for the key of a job or a reservation, so that a repeat learns how
    /// the work has ended. It is kept for the key's retention plus `extra_ms`, and at least as long
    /// as the record that it replaces. A failed lookup of that record is ignored, because work must
    /// be able to end without the record store.
    pub(super) fn end_work(
        &mut self,
        namespace: NamespaceId,
        key: &WorkKey,
        end: WorkEnd,
        extra_ms: u64,
        algorithm: String,
    ) {
        let record_key = key.record_key(namespace);
        let now = self.m.stamp;
        let remaining_ms = self
            .record(&record_key)
            .unwrap_or_default()
            .map_or(0, |earlier| earlier.remaining_ms(now));

        // `end` is packed into fields that stay in memory when the record is archived: the attempt,
        // its number and the status. So a repeat never has to read a record file.
        let fingerprint = v1::Fingerprint { algorithm, digest: key.fingerprint.to_vec().into() };
        let result = v1::IdempotencyResult { status: end.index, ..Default::default() }
            .encode_to_vec()
            .into();
        let record = IdempotencyRecord {
            attempt: end.revision,
            number: end.state,
            first: now,
            generation: Revision(0),
            began_with_fingerprint: false,
            retention_ms: remaining_ms.max(key.retention_ms + extra_ms),
            key_retention_ms: 0,
            note: Box::default(),
            fingerprint: fingerprint.encode_to_vec().into(),
            decided_by: None,
            state: RecordState::Done(DoneRecord {
                at: now,
                failed: false,
                result,
                archived: None,
                job: None,
            }),
        };
        self.set_record(&record_key, Some(record));
    }
}
