//! What members read from the record store. Each read returns rows together with their marks, and
//! is checked against the state afterwards.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::entry::calls::Query;
use crate::entry::command::RecordName;
use crate::entry::record_store::StoreLookup;
use crate::entry::rule_error::RuleError;
use crate::rules::archive::FinishedRecord;
use crate::rules::reads::QueryContext;
use crate::rules::store::copy::{Marks, bucket_of};
use crate::rules::store::not_looked_up;
use crate::state::Machine;
use crate::tables::record_index::short_hash;
use crate::tables::schema::{IdempotencyRecord, NameHash, ObjectKey, WorkKey};
use crate::types::*;

pub(in crate::rules) fn scope_hash(scope: &[u8]) -> u64 {
    u64::from_be_bytes(short_hash(scope))
}

/// A read of the store. A bucket's rows and its mark must come from one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreQuery {
    /// All marks.
    Marks,
    /// The slots with these names, and the marks of their buckets.
    Slots(Vec<NameHash>),
    /// The same, with records and results.
    Records(Vec<NameHash>),
    /// The first `limit` rows in these ranges, by position and without results. All marks.
    Positions { namespace: NamespaceId, ranges: Vec<RangeInclusive<u64>>, limit: usize },
    /// The rows with this scope, or with any, from the first of `files` that has such a row.
    /// Without results. All marks.
    NextFile { namespace: NamespaceId, scope: Option<u64>, files: RangeInclusive<u64> },
}

/// A row, without what the query has not asked for.
#[derive(Clone, Debug, Default)]
pub struct StoredRow {
    pub name: NameHash,
    pub slot: Vec<u8>,
    pub position: u64,
    pub file: u64,
    pub record: Option<Vec<u8>>,
    pub result: Option<Vec<u8>>,
}

impl StoredRow {
    fn decode(&self) -> Option<FinishedRecord> {
        FinishedRecord::join(self.record.as_deref()?, self.result.as_deref())
            .filter(|record| record.name == self.name)
    }
}

/// The response to a [`StoreQuery`].
#[derive(Clone, Debug, Default)]
pub struct StoreRows {
    pub marks: Marks,
    pub rows: BTreeMap<NameHash, StoredRow>,
}

impl StoreRows {
    /// The lookups for a transaction. The query must have asked for all of `names`.
    pub fn lookups(&self, names: &[NameHash]) -> Vec<StoreLookup> {
        let lookup = |name: &NameHash| {
            let mark = self.marks.get(&bucket_of(name))?;
            let slot = self.rows.get(name).map(|row| row.slot[..].into());
            Some(StoreLookup { name: *name, writer: mark.writer, mark: mark.revision, slot })
        };
        names.iter().filter_map(lookup).collect()
    }
}

impl Machine {
    /// The whole records with these names, for a reply. Those that are left out are lost.
    ///
    /// # Errors
    /// The store was not current.
    pub fn records_in(
        &self,
        rows: &StoreRows,
        names: &[NameHash],
    ) -> Result<Vec<FinishedRecord>, RuleError> {
        let is_current = |name| {
            rows.marks
                .get(&bucket_of(name))
                .is_some_and(|mark| self.is_current_mark(mark.writer, mark.revision))
        };
        if !names.iter().all(is_current) {
            return Err(not_looked_up());
        }
        Ok(names.iter().filter_map(|name| rows.rows.get(name)?.decode()).collect())
    }
}

/// A live row, and its record unless that is lost.
type LiveRow<'a> = (&'a StoredRow, Option<(ObjectKey, IdempotencyRecord)>);

impl<'a> QueryContext<'a> {
    /// What to read into `stored` before repeating a query that has failed with `StoreUnavailable`.
    pub fn store_query(&self, query: &Query) -> Option<StoreQuery> {
        let key = match query {
            Query::IdempotencyGet(get) => ObjectKey::of::<IdempotencyRecord>(
                self.namespace,
                &RecordName::sorted(&get.scope, &get.key).object_name(),
            ),
            Query::JobGet(get) => {
                WorkKey::in_queue(&get.queue, &get.key)?.record_key(self.namespace)
            }
            Query::ReservationGet(get) => {
                WorkKey::in_pool(&get.pool, &get.key)?.record_key(self.namespace)
            }
            Query::Search(search) => return Some(self.store_query_of_search(search)),
            _ => return None,
        };
        Some(StoreQuery::Slots(vec![short_hash(key.as_bytes())]))
    }

    /// The lookup of the key that `store_query` has named.
    pub(in crate::rules) fn lookups(&self, key: &ObjectKey) -> Vec<StoreLookup> {
        self.stored.map(|rows| rows.lookups(&[short_hash(key.as_bytes())])).unwrap_or_default()
    }

    /// The rows that the member has fetched from the store for this query, each with its record.
    /// Leaves out those that have expired, or that memory overrides. The store is not needed until
    /// the members have dropped records to it.
    pub(in crate::rules) fn live_rows(&self) -> Result<Vec<LiveRow<'a>>, RuleError> {
        let machine = self.machine;
        if machine.dropped_to_store().0 == 0 {
            return Ok(Vec::new());
        }

        let stored = self
            .stored
            .filter(|stored| machine.check_store(&stored.marks).is_ok())
            .ok_or_else(not_looked_up)?;
        let is_in_memory = |key: &ObjectKey| {
            machine.objects.any(key).is_some()
                || machine.objects.indexes.records.find(key).is_some()
        };

        let mut live = Vec::new();
        for row in stored.rows.values() {
            let record = row.decode();
            if record.as_ref().is_some_and(|record| is_in_memory(&record.key)) {
                continue;
            }
            let Some(current) = machine.slot_of_row(self.namespace, &row.name, Some(&row.slot))?
            else {
                continue;
            };

            // A row whose record is lost or damaged still shows that its work has run.
            let record = record
                .filter(|record| current.slot.matches(record))
                .map(|record| (record.key.clone(), record.with_retention_of(&current.slot)));
            live.push((row, record));
        }
        Ok(live)
    }
}
