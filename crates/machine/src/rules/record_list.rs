//! Lists idempotency records, each once, although they move from memory to files meanwhile.
//!
//! A list walks the records in memory by name, and then the files that existed when it began. A
//! newer file has records that were in memory. So before the walk continues, it lists those of the
//! file's records that it has not reached yet.
//!
//! Rows in the record store keep the id of their file, so a list reads them in that file's place.

use std::fmt;
use std::ops::Bound;

use prost::Message as _;
use tenure_wire::tenure::v1::{
    self, IdempotencyListReply as Reply, IdempotencyListRequest as Request,
};

use crate::entry::rule_error::{RuleError, ensure, text};
use crate::rules::archive::FinishedRecord;
use crate::rules::idempotency::object_name;
use crate::rules::pages::{PAGE_BYTES, page, page_limit};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::store::reads::{StoreQuery, scope_hash};
use crate::rules::work_keys::is_work_key;
use crate::tables::record_index::{file_id, split_name};
use crate::tables::schema::{IdempotencyRecord, Kind, ObjectKey, RecordFile, Stored as _};
use crate::types::LogTime;

/// The names of the states that [`IdempotencyRecord::state_at`] returns.
const STATES: [&str; 7] =
    ["running", "abandoned", "needs-reconcile", "skipped", "released", "completed", "failed"];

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

impl Read for Request {
    fn read(&self, view: &QueryContext<'_>) -> Result<Reply, RuleError> {
        page_limit(self.limit)?;
        let is_one = !self.all_scopes || (self.prefix.is_empty() && self.scope.is_empty());
        ensure(is_one, "all_scopes", "set `all_scopes`, or one scope and a prefix")?;
        let is_state = self.state.is_empty() || STATES.contains(&&*self.state);
        ensure(is_state, "state", &format!("unknown state: use one of {}", STATES.join(", ")))?;
        let cursor = if self.after.is_empty() {
            let file = view.machine.revision().0 + 1;
            Cursor { began: view.machine.stamp, first_new_file: file, file, ..Cursor::default() }
        } else {
            Cursor::parse(&self.after)
                .ok_or_else(|| RuleError::invalid("after", "use the `next` of the previous page"))?
        };
        let is_walking = cursor.file >= cursor.first_new_file;
        Ok(view.continue_list(self, Reply::default(), cursor, is_walking))
    }
}

fn name_prefix(list: &Request) -> Vec<u8> {
    if list.all_scopes { Vec::new() } else { object_name(&list.scope, &list.prefix) }
}

/// How many more records fit into a page.
fn capacity(list: &Request, page: &Reply) -> usize {
    let limit = page_limit(list.limit).ok().filter(|_| page.encoded_len() < PAGE_BYTES);
    limit.unwrap_or(0).saturating_sub(page.records.len())
}

/// The record file with which a page continues, unless the page is full or complete.
pub fn file_of_page(list: &Request, page: &Reply) -> Option<u64> {
    Cursor::parse(&page.next)
        .filter(|it| it.is_in_file && capacity(list, page) > 0)
        .map(|it| it.file)
}

impl QueryContext<'_> {
    /// Fills a page as far as that needs no file. `is_walking` means that memory is not done yet.
    fn continue_list(
        &self,
        list: &Request,
        mut reply: Reply,
        mut cursor: Cursor,
        is_walking: bool,
    ) -> Reply {
        let reads_files = matches!(&*list.state, "" | "completed" | "failed")
            && self.caller().sees_namespace(self.namespace);
        let from = cursor.file.to_be_bytes();
        let mut files = self.machine.objects.list::<RecordFile>(
            self.namespace,
            &[],
            Bound::Included(&from[..]),
        );
        let stored = self.machine.is_in_store(cursor.file).then_some(cursor.file);
        let file = stored.or_else(|| files.next().map(|(key, _)| file_id(key)));
        let file = file.filter(|file| reads_files && (is_walking || *file < cursor.first_new_file));
        if file != Some(cursor.file) {
            cursor.after_in_file.clear();
        }
        (cursor.file, cursor.is_in_file) = (file.unwrap_or(cursor.file), file.is_some());
        if file.is_none() && !is_walking {
            return Reply { next: String::new(), ..reply };
        } else if let (None, max @ 1..) = (file, capacity(list, &reply)) {
            let prefix = name_prefix(list);
            let found = self.visible::<IdempotencyRecord>(&prefix, &cursor.after_in_memory);
            let found = found.filter(|(key, _)| !is_work_key(key.name()));
            let (records, last) =
                page(found.map(|(key, record)| self.list_item(list, &cursor, key, record)), max);
            reply.records.extend(records);
            cursor.after_in_memory = last;
            if cursor.after_in_memory.is_empty() {
                return self.continue_list(list, reply, Cursor { file: 0, ..cursor }, false);
            }
        }
        Reply { next: cursor.to_string(), ..reply }
    }

    /// Adds to a page the matching `records` of the file that [`file_of_page`] has named, unless
    /// that has moved to the record store.
    pub fn list_archived(&self, list: &Request, reply: Reply, records: &[FinishedRecord]) -> Reply {
        let Some(cursor) =
            Cursor::parse(&reply.next).filter(|it| !self.machine.is_in_store(it.file))
        else {
            return reply;
        };
        let index = self.machine.record_file(cursor.file);
        self.list_file(
            list,
            reply,
            cursor,
            records.iter().map(|it| (&it.key, || it.current(self.machine, index?))),
        )
    }

    /// What to read if the file that [`file_of_page`] has named is in the record store.
    pub fn store_query_of_page(&self, list: &Request, page: &Reply) -> Option<StoreQuery> {
        let cursor = Cursor::parse(&page.next).filter(|it| self.machine.is_in_store(it.file))?;
        let last =
            if cursor.file < cursor.first_new_file { cursor.first_new_file - 1 } else { u64::MAX };
        Some(StoreQuery::NextFile {
            namespace: self.namespace,
            scope: (!list.all_scopes).then(|| scope_hash(list.scope.as_bytes())),
            files: cursor.file..=last.min(self.machine.dropped_to_store().0),
        })
    }

    /// Adds to a page the matching rows of `stored`, which the store has returned for `query`.
    pub fn list_stored(
        &self,
        list: &Request,
        reply: Reply,
        query: &StoreQuery,
    ) -> Result<Reply, RuleError> {
        let (Some(mut cursor), StoreQuery::NextFile { files, .. }) =
            (Cursor::parse(&reply.next), query)
        else {
            return Ok(reply);
        };
        let file =
            self.stored.and_then(|it| it.rows.values().next()).map_or(*files.end(), |row| row.file);
        if std::mem::replace(&mut cursor.file, file) != file {
            cursor.after_in_file.clear();
        }
        let rows = self.live_rows()?;
        let records = rows
            .iter()
            .filter_map(|it| it.1.as_ref())
            .map(|(key, record)| (key, || Some(record.clone())));
        Ok(self.list_file(list, reply, cursor, records))
    }

    /// Continues a page with the cursor's file. Each record is built only if the page reaches it.
    fn list_file<'k>(
        &self,
        list: &Request,
        mut reply: Reply,
        mut cursor: Cursor,
        records: impl Iterator<Item = (&'k ObjectKey, impl Fn() -> Option<IdempotencyRecord>)>,
    ) -> Reply {
        let (prefix, caller) = (name_prefix(list), self.caller());
        let is_wanted = |key: &ObjectKey| {
            key.is_among(IdempotencyRecord::KIND, self.namespace, &prefix)
                && *key.name() > *cursor.after_in_memory
                && *key.name() > *cursor.after_in_file
                && !is_work_key(key.name())
                && caller.sees(Kind::Idempotency, split_name(key.name()).0)
        };
        let mut wanted: Vec<_> = records.filter(|it| is_wanted(it.0)).collect();
        wanted.sort_unstable_by_key(|it| it.0);
        let items = wanted
            .into_iter()
            .filter_map(|(key, record)| Some(self.list_item(list, &cursor, key, &record()?)));
        let (more, last) = page(items, capacity(list, &reply));
        reply.records.extend(more);
        let is_walking = cursor.file >= cursor.first_new_file;
        cursor.file += u64::from(last.is_empty());
        self.continue_list(list, reply, Cursor { after_in_file: last, ..cursor }, is_walking)
    }

    /// The name of a record, and its message if the list selects it.
    fn list_item(
        &self,
        list: &Request,
        cursor: &Cursor,
        key: &ObjectKey,
        record: &IdempotencyRecord,
    ) -> (Vec<u8>, Option<v1::IdempotencyRecord>) {
        let has_state = record
            .state_at(self.machine.stamp)
            .is_some_and(|it| list.state.is_empty() || list.state == it);
        (
            key.name().to_vec(),
            (has_state && record.first <= cursor.began).then(|| self.record_message(key, record)),
        )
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
