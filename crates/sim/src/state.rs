//! A state machine without a member around it: its record files and its record store are maps.

use std::collections::BTreeMap;

use tenure_machine::*;

/// A message of the API with these fields.
macro_rules! message {
    ($message:ident $(, $field:ident: $value:expr)*) => {
        tenure_machine::v1::$message { $($field: $value.into(),)* ..Default::default() }
    };
}
pub(crate) use message;

/// A record store.
#[derive(Clone, Default)]
pub(crate) struct MapStore {
    pub(crate) marks: Marks,
    pub(crate) rows: BTreeMap<NameHash, (RowSlot, RowContents)>,
}

impl MapStore {
    /// Answers a query as the database would, with the marks and the rows from one snapshot.
    pub(crate) fn read(&self, query: &StoreQuery) -> StoreRows {
        let mut rows: Vec<_> =
            self.rows.iter().map(|(name, (slot, row))| (name, slot, row)).collect();
        match query {
            StoreQuery::Marks => rows.clear(),
            StoreQuery::Slots(names) | StoreQuery::Records(names) => {
                rows.retain(|(name, ..)| names.contains(name))
            }
            StoreQuery::Positions { ranges, limit, .. } => {
                rows.retain(|(.., row)| ranges.iter().any(|range| range.contains(&row.position)));
                rows.sort_by_key(|(.., row)| row.position);
                rows.truncate(*limit);
            }
            // The rows of the first record file in `files` that has any to list. Rows without a
            // scope are never listed.
            StoreQuery::NextFile { scope, files, .. } => {
                rows.retain(|(.., row)| {
                    let is_in_scope =
                        row.scope.is_some() && (scope.is_none() || *scope == row.scope);
                    files.contains(&row.file) && is_in_scope
                });
                let first = rows.iter().map(|(.., row)| row.file).min();
                rows.retain(|(.., row)| Some(row.file) == first);
            }
        }

        // Only a query for whole records returns their results.
        let rows = rows.into_iter().map(|(&name, slot, row)| {
            let RowContents { position, file, record, result, .. } = row.clone();
            let result = result.filter(|_| matches!(query, StoreQuery::Records(_)));
            (name, StoredRow { name, slot: slot.encoded.clone(), position, file, record, result })
        });
        StoreRows { marks: self.marks.clone(), rows: rows.collect() }
    }

    pub(crate) fn accepts(&self, batch: &StoreBatch) -> bool {
        batch.marks.iter().all(|(bucket, (old, _))| self.marks.get(bucket) == old.as_ref())
    }

    pub(crate) fn write(&mut self, batch: StoreBatch) {
        self.marks.extend(batch.marks.into_iter().map(|(bucket, (_, new))| (bucket, new)));
        for (name, write) in batch.rows {
            match write {
                RowWrite::Put(slot, contents) => drop(self.rows.insert(name, (slot, contents))),
                RowWrite::Update(slot) => {
                    self.rows.entry(name).and_modify(|(old_slot, _)| *old_slot = slot);
                }
                RowWrite::Delete => drop(self.rows.remove(&name)),
            }
        }
        self.rows.retain(|_, (slot, contents)| {
            contents.result.take_if(|_| slot.result_expires <= batch.expired_by);
            Some(slot.expires) > batch.expired_by
        });
    }

    /// Returns the buckets from `first` on to an older copy.
    pub(crate) fn fail_over(&mut self, mut older: Self, first: u8) {
        self.marks.retain(|bucket, _| *bucket < first);
        self.marks.extend(older.marks.split_off(&first));
        self.rows.retain(|name, _| bucket_of(name) < first);
        self.rows.extend(older.rows.into_iter().filter(|(name, _)| bucket_of(name) >= first));
    }
}

/// A state with its record files.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) machine: Machine,
    pub(crate) files: BTreeMap<u64, Vec<FinishedRecord>>,
}

impl State {
    /// Applies an entry from its bytes, as a replay does. Returns the last reply.
    pub(crate) fn apply_batch(&mut self, term: u64, batch: &Batch) -> Option<Reply> {
        let at = Position { index: Index(self.machine.position().index.0 + 1), term: Term(term) };
        let mut out = ApplyOutput::default();
        self.machine.apply_encoded(at, &batch.encode(), &mut out).expect("the entry is valid");

        for (file, encoded) in out.archived {
            let records = encoded.iter().filter_map(|bytes| FinishedRecord::decode(bytes));
            self.files.insert(file, records.collect());
        }
        self.files.retain(|file, _| self.machine.record_file(*file).is_some());
        out.replies.pop().map(|(_, reply)| reply)
    }

    pub(crate) fn copy_by_snapshot(&mut self) -> Self {
        let mut loader = SnapshotLoader::default();
        self.machine.snapshot_begin();
        while let Some(block) = self.machine.snapshot_next(usize::MAX) {
            loader.push(&block).expect("the block is valid");
        }
        Self { machine: loader.finish().expect("the snapshot is valid"), files: self.files.clone() }
    }

    pub(crate) fn records(
        &self,
        refs: impl IntoIterator<Item = RecordRef>,
        store: &MapStore,
    ) -> Result<Vec<FinishedRecord>, RuleError> {
        let mut records = Vec::new();
        for at in refs {
            match self.files.get(&at.file) {
                Some(file) => {
                    records.extend(file.iter().filter(|record| record.name == at.name).cloned())
                }
                None => records.extend(
                    self.machine
                        .records_in(&store.read(&StoreQuery::Records(vec![at.name])), &[at.name])?,
                ),
            }
        }
        Ok(records)
    }

    /// Runs a query as the API layer does: with the rows that it needs from the store, and with
    /// archived records filled into the reply. A list returns one page.
    pub(crate) fn read(&self, query: &Query, store: &MapStore) -> Result<QueryReply, RuleError> {
        let view = QueryContext::new(&self.machine, NamespaceId::DEFAULT);
        let stored = view.store_query(query).map(|wanted| store.read(&wanted));
        let mut reply = query.run(&QueryContext { stored: stored.as_ref(), ..view })?;

        // The reply only refers to archived records. Fetch them from files or from the store.
        match (query, &mut reply) {
            (
                _,
                QueryReply::IdempotencyGet(v1::IdempotencyGetReply {
                    record: Some(record), ..
                }),
            ) => {
                if let Some(at) = RecordRef::of(record.result.as_ref()) {
                    at.resolve(record, &self.records([at], store)?, &self.machine);
                }
            }
            (Query::IdempotencyList(list), QueryReply::IdempotencyList(page)) => {
                // A list continues file by file, from the store if the file's records have moved
                // there.
                while let Some(file) = file_of_page(list, page) {
                    *page = match view.store_query_of_page(list, page) {
                        Some(wanted) => QueryContext { stored: Some(&store.read(&wanted)), ..view }
                            .list_stored(list, page.clone(), &wanted)?,
                        None => view.list_archived(list, page.clone(), &self.files[&file]),
                    };
                }
            }
            (Query::Search(search), QueryReply::Search(page)) => {
                let refs =
                    page.records.iter().filter_map(|record| RecordRef::of(record.result.as_ref()));
                let records = self.records(refs, store)?;
                view.finish_search(search, page, &records)?;
            }
            _ => {}
        }
        Ok(reply)
    }
}
