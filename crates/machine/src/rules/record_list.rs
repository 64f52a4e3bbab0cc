//! Lists idempotency records, each once, although they move from memory to files meanwhile.
//!
//! A list walks the records in memory by name, and then the files that existed when it began. A
//! newer file has records that were in memory. So before the walk continues, it lists those of the
//! file's records that it has not reached yet.
//!
//! Rows in the record store keep the id of their file, so a list reads them in that file's place.
//!
//! The sales of a pool are records too, and are listed in the same way: see [`RecordList`].

use std::fmt;
use std::ops::Bound;

use prost::Message;
use tenure_wire::Method;
use tenure_wire::tenure::v1::{self, IdempotencyListReply, IdempotencyListRequest};

use crate::entry::rule_error::{RuleError, ensure, text};
use crate::rules::archive::FinishedRecord;
use crate::rules::idempotency::object_name;
use crate::rules::pages::{PAGE_BYTES, page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::store::reads::{StoreQuery, scope_hash};
use crate::rules::work_keys::is_work_key;
use crate::tables::record_index::{file_id, split_name};
use crate::tables::schema::{IdempotencyRecord, Kind, ObjectKey, RecordFile, Stored as _};
use crate::types::LogTime;

/// The names of the states that [`IdempotencyRecord::state_at`] returns.
const STATES: [&str; 7] =
    ["running", "abandoned", "needs-reconcile", "skipped", "released", "completed", "failed"];

/// A request for a list of records. Its reply is a page.
pub trait RecordList: Method + Clone {
    type Item: Message;

    /// Whether the records are those that reservations leave. No permission covers their names, so
    /// the call as a whole is authorized.
    const IS_OF_WORK_KEYS: bool;

    /// The scope and the prefix of the keys to list. `None` for all scopes.
    fn names(&self) -> Option<(String, &str)>;

    fn page_limit(&self) -> Option<u32>;

    /// Whether finished records can be among the items. Only they move to files.
    fn wants_finished(&self) -> bool;

    /// The item for a live record, if the list selects it.
    fn item(
        &self,
        view: &QueryContext<'_>,
        name: &[u8],
        record: &IdempotencyRecord,
    ) -> Option<Self::Item>;

    /// The items of a page, and its token.
    fn parts(page: &Self::Reply) -> (&[Self::Item], &str);

    fn parts_mut(page: &mut Self::Reply) -> (&mut Vec<Self::Item>, &mut String);
}

/// A position in a list. Its text is the page token.
#[derive(Debug, Default, PartialEq)]
struct Cursor {
    /// When the list began. Newer records are left out, so that it ends under any load.
    began: LogTime,
    /// Files with this id or a higher one were written after the list began.
    first_new_file: u64,
    /// The lowest id of the files that are still to be read, among the new or the old ones.
    file: u64,
    /// Whether the list continues with the file that has exactly this id.
    is_in_file: bool,
    /// The last names that were examined.
    after_in_memory: Vec<u8>,
    after_in_file: Vec<u8>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}:{}:{}:",
            self.began.0,
            self.first_new_file,
            self.file,
            u8::from(self.is_in_file)
        )?;
        let parts = [&self.after_in_memory, &self.after_in_file]
            .map(|name| <[_; 2]>::from(split_name(name)));
        parts.as_flattened().iter().try_for_each(|part| write!(f, "{}:{}", part.len(), text(part)))
    }
}

impl Cursor {
    fn phase(&self) -> Phase {
        if self.file >= self.first_new_file { Phase::Memory } else { Phase::OldFiles }
    }

    fn parse(mut token: &str) -> Option<Self> {
        fn number(rest: &mut &str) -> Option<u64> {
            let digits;
            (digits, *rest) = rest.split_once(':')?;
            digits.parse().ok()
        }
        fn part<'a>(rest: &mut &'a str) -> Option<&'a str> {
            let len = number(rest)?;
            let part;
            (part, *rest) = rest.split_at_checked(len.try_into().ok()?)?;
            Some(part)
        }
        let rest = &mut token;
        Some(Self {
            began: LogTime(number(rest)?),
            first_new_file: number(rest)?,
            file: number(rest)?,
            is_in_file: number(rest)? == 1,
            after_in_memory: object_name(part(rest)?, part(rest)?),
            after_in_file: object_name(part(rest)?, part(rest)?),
        })
    }
}

impl Read for IdempotencyListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<IdempotencyListReply, RuleError> {
        let is_one = !self.all_scopes || (self.prefix.is_empty() && self.scope.is_empty());
        ensure(is_one, "all_scopes", "set `all_scopes`, or one scope and a prefix")?;
        let is_state = self.state.is_empty() || STATES.contains(&&*self.state);
        ensure(is_state, "state", &format!("unknown state: use one of {}", STATES.join(", ")))?;

        if self.state == "needs-reconcile" {
            return view.list_undecided(self, &name_prefix(self));
        }
        view.list_records(self, &self.after)
    }
}

impl RecordList for IdempotencyListRequest {
    type Item = v1::IdempotencyRecord;

    const IS_OF_WORK_KEYS: bool = false;

    fn names(&self) -> Option<(String, &str)> {
        (!self.all_scopes).then(|| (self.scope.clone(), &*self.prefix))
    }

    fn page_limit(&self) -> Option<u32> {
        self.limit
    }

    fn wants_finished(&self) -> bool {
        matches!(&*self.state, "" | "completed" | "failed")
    }

    fn item(
        &self,
        view: &QueryContext<'_>,
        name: &[u8],
        record: &IdempotencyRecord,
    ) -> Option<Self::Item> {
        let has_state =
            self.state.is_empty() || record.state_at(view.machine.stamp) == Some(&self.state);
        let key = || ObjectKey::of::<IdempotencyRecord>(view.namespace, name);
        has_state.then(|| view.record_message(&key(), record))
    }

    fn parts(page: &Self::Reply) -> (&[Self::Item], &str) {
        (&page.records, &page.next)
    }

    fn parts_mut(page: &mut Self::Reply) -> (&mut Vec<Self::Item>, &mut String) {
        (&mut page.records, &mut page.next)
    }
}

pub(super) fn invalid_page_token() -> RuleError {
    RuleError::invalid("after", "use the `next` of the previous page")
}

fn name_prefix(list: &impl RecordList) -> Vec<u8> {
    list.names().map(|(scope, prefix)| object_name(&scope, prefix)).unwrap_or_default()
}

fn cursor_of<L: RecordList>(page: &L::Reply) -> Option<Cursor> {
    Cursor::parse(L::parts(page).1)
}

/// The page with its token. Without a cursor, the list is complete.
fn with_cursor<L: RecordList>(mut page: L::Reply, cursor: Option<&Cursor>) -> L::Reply {
    *L::parts_mut(&mut page).1 = cursor.map(Cursor::to_string).unwrap_or_default();
    page
}

/// How many more records fit into a page.
fn capacity<L: RecordList>(list: &L, page: &L::Reply) -> usize {
    let limit = page_limit(list.page_limit()).ok().filter(|_| page.encoded_len() < PAGE_BYTES);
    limit.unwrap_or(0).saturating_sub(L::parts(page).0.len())
}

/// The record file with which a page continues, unless the page is full or complete.
pub fn file_of_page<L: RecordList>(list: &L, page: &L::Reply) -> Option<u64> {
    let cursor = cursor_of::<L>(page)?;
    (cursor.is_in_file && capacity(list, page) > 0).then_some(cursor.file)
}

/// The two parts of a list.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The records in memory, and the files to which they have moved since the list began.
    Memory,
    /// The files that existed when the list began.
    OldFiles,
}

impl QueryContext<'_> {
    /// The first page of a list, or the one after the token `after`.
    pub(super) fn list_records<L: RecordList>(
        &self,
        list: &L,
        after: &str,
    ) -> Result<L::Reply, RuleError> {
        page_limit(list.page_limit())?;
        let cursor = if after.is_empty() {
            let file = self.machine.revision().0 + 1;
            Cursor { began: self.machine.stamp, first_new_file: file, file, ..Cursor::default() }
        } else {
            Cursor::parse(after).ok_or_else(invalid_page_token)?
        };

        let phase = cursor.phase();
        Ok(self.continue_list(list, L::Reply::default(), cursor, phase))
    }

    /// Fills a page with records from memory, until it is full or a file is next. Rules cannot read
    /// files, so the page's cursor then names the file, and the member reads it.
    ///
    /// A list has two phases: first memory, with the files that were written since the list began,
    /// and then the older files.
    fn continue_list<L: RecordList>(
        &self,
        list: &L,
        mut reply: L::Reply,
        mut cursor: Cursor,
        phase: Phase,
    ) -> L::Reply {
        let file = self.next_file(list, &cursor, phase);
        if file != Some(cursor.file) {
            cursor.after_in_file.clear();
        }
        cursor.is_in_file = file.is_some();
        if let Some(file) = file {
            cursor.file = file;
            return with_cursor::<L>(reply, Some(&cursor));
        }

        // After the last old file, the list is complete.
        if phase == Phase::OldFiles {
            return with_cursor::<L>(reply, None);
        }
        let max = capacity(list, &reply);
        if max == 0 {
            return with_cursor::<L>(reply, Some(&cursor));
        }

        let prefix = name_prefix(list);
        let after = &cursor.after_in_memory;
        let in_memory = if L::IS_OF_WORK_KEYS {
            Box::new(self.machine.objects.list(self.namespace, &prefix, start_after(after)))
        } else {
            self.visible::<IdempotencyRecord>(&prefix, after)
        };
        let items = in_memory
            .filter(|(key, _)| is_work_key(key.name()) == L::IS_OF_WORK_KEYS)
            .map(|(key, record)| self.list_item(list, &cursor, key, record));
        let (records, last) = page(items, max);
        L::parts_mut(&mut reply).0.extend(records);
        cursor.after_in_memory = last;

        // `page` returns an empty name once it has reached the end.
        let is_memory_done = cursor.after_in_memory.is_empty();
        if is_memory_done {
            return self.continue_list(list, reply, Cursor { file: 0, ..cursor }, Phase::OldFiles);
        }
        with_cursor::<L>(reply, Some(&cursor))
    }

    /// The first file, from the cursor's on, that this phase of the list must read.
    fn next_file<L: RecordList>(&self, list: &L, cursor: &Cursor, phase: Phase) -> Option<u64> {
        if !list.wants_finished() || !self.caller().sees_namespace(self.namespace) {
            return None;
        }

        let file = if self.machine.is_in_store(cursor.file) {
            cursor.file
        } else {
            let from = cursor.file.to_be_bytes();
            let mut files = self.machine.objects.list::<RecordFile>(
                self.namespace,
                &[],
                Bound::Included(&from[..]),
            );
            let has_work_keys =
                |file: &RecordFile| file.algorithms.iter().any(|name| is_work_key(name.as_bytes()));
            let scope = list.names().map(|(scope, _)| scope);
            let may_have_items = |file: &RecordFile| {
                scope.as_ref().is_none_or(|scope| file.may_have_scope(scope.as_bytes()))
                    && (!L::IS_OF_WORK_KEYS || has_work_keys(file))
            };
            file_id(files.find(|(_, file)| may_have_items(file))?.0)
        };
        (phase == Phase::Memory || file < cursor.first_new_file).then_some(file)
    }

    /// Adds to a page the matching `records` of the file that [`file_of_page`] has named, unless
    /// that has moved to the record store.
    pub fn list_archived<L: RecordList>(
        &self,
        list: &L,
        reply: L::Reply,
        records: &[FinishedRecord],
    ) -> L::Reply {
        let Some(cursor) =
            cursor_of::<L>(&reply).filter(|cursor| !self.machine.is_in_store(cursor.file))
        else {
            return reply;
        };

        let index = self.machine.record_file(cursor.file);
        let records =
            records.iter().map(|record| (&record.key, || record.current(self.machine, index?)));
        self.list_file(list, reply, cursor, records)
    }

    /// What to read if the file that [`file_of_page`] has named is in the record store.
    pub fn store_query_of_page<L: RecordList>(
        &self,
        list: &L,
        page: &L::Reply,
    ) -> Option<StoreQuery> {
        let cursor = cursor_of::<L>(page).filter(|cursor| self.machine.is_in_store(cursor.file))?;
        let last =
            if cursor.file < cursor.first_new_file { cursor.first_new_file - 1 } else { u64::MAX };
        Some(StoreQuery::NextFile {
            namespace: self.namespace,
            scope: list.names().map(|(scope, _)| scope_hash(scope.as_bytes())),
            files: cursor.file..=last.min(self.machine.dropped_to_store().0),
        })
    }

    /// Adds to a page the matching rows of `stored`, which the store has returned for `query`.
    pub fn list_stored<L: RecordList>(
        &self,
        list: &L,
        reply: L::Reply,
        query: &StoreQuery,
    ) -> Result<L::Reply, RuleError> {
        let Some(mut cursor) = cursor_of::<L>(&reply) else { return Ok(reply) };
        let StoreQuery::NextFile { files, .. } = query else { return Ok(reply) };

        // Without any row, all files of the query are done.
        let first_row = self.stored.and_then(|stored| stored.rows.values().next());
        let file = first_row.map_or(*files.end(), |row| row.file);
        if cursor.file != file {
            cursor.file = file;
            cursor.after_in_file.clear();
        }

        let rows = self.live_rows()?;
        let records = rows
            .iter()
            .filter_map(|(_, record)| record.as_ref())
            .map(|(key, record)| (key, || Some(record.clone())));
        Ok(self.list_file(list, reply, cursor, records))
    }

    /// Continues a page with the cursor's file. Each record is built only if the page reaches it.
    fn list_file<'k, L: RecordList>(
        &self,
        list: &L,
        mut reply: L::Reply,
        mut cursor: Cursor,
        records: impl Iterator<Item = (&'k ObjectKey, impl Fn() -> Option<IdempotencyRecord>)>,
    ) -> L::Reply {
        // Skip the records that the list has already passed, in this file or while they were in
        // memory.
        let prefix = name_prefix(list);
        let caller = self.caller();
        let is_wanted = |key: &ObjectKey| {
            let (scope, _) = split_name(key.name());
            key.is_among(IdempotencyRecord::KIND, self.namespace, &prefix)
                && *key.name() > *cursor.after_in_memory
                && *key.name() > *cursor.after_in_file
                && is_work_key(key.name()) == L::IS_OF_WORK_KEYS
                && (L::IS_OF_WORK_KEYS || caller.sees(Kind::Idempotency, scope))
        };
        let mut wanted: Vec<_> = records.filter(|(key, _)| is_wanted(key)).collect();
        wanted.sort_unstable_by_key(|(key, _)| *key);

        let items = wanted
            .into_iter()
            .filter_map(|(key, record)| Some(self.list_item(list, &cursor, key, &record()?)));
        let (more, last) = page(items, capacity(list, &reply));
        L::parts_mut(&mut reply).0.extend(more);

        let phase = cursor.phase();
        let is_file_done = last.is_empty();
        if is_file_done {
            cursor.file += 1;
        }
        self.continue_list(list, reply, Cursor { after_in_file: last, ..cursor }, phase)
    }

    /// The name of a record, and its message if the list selects it.
    fn list_item<L: RecordList>(
        &self,
        list: &L,
        cursor: &Cursor,
        key: &ObjectKey,
        record: &IdempotencyRecord,
    ) -> (Vec<u8>, Option<L::Item>) {
        let is_listed =
            record.state_at(self.machine.stamp).is_some() && record.first <= cursor.began;
        (key.name().to_vec(), is_listed.then(|| list.item(self, key.name(), record)).flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_tokens_round_trip() {
        for (scope, key) in [("", "k"), ("alice 12:x", "7:k"), ("ä", "b")] {
            let (after_in_memory, after_in_file) =
                (object_name(scope, key), object_name(key, scope));
            let cursor = Cursor {
                file: 7,
                is_in_file: true,
                after_in_memory,
                after_in_file,
                ..Cursor::default()
            };
            assert_eq!(Cursor::parse(&cursor.to_string()), Some(cursor));
        }
        for wrong in ["k", "3:ab", "0:0:0:0:9:k", "0:0:0:0:1:ä0:0:0:"] {
            assert_eq!(Cursor::parse(wrong), None, "{wrong}");
        }
    }
}
