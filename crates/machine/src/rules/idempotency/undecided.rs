//! Lists the records that need a decision, the most urgent first.
//!
//! A flaky provider can leave thousands of retries that nobody has repeated. They block no caller,
//! so they must not hide the one payout that does.

use std::ops::Bound;

use tenure_wire::tenure::v1;

use super::object_name;
use crate::entry::rule_error::{RuleError, text};
use crate::rules::pages::{page, page_limit, start_after};
use crate::rules::reads::QueryContext;
use crate::rules::record_list::invalid_page_token;
use crate::tables::record_index::split_name;
use crate::tables::schema::{IdempotencyRecord, Kind, ObjectKey, Stored as _};
use crate::tables::visits::Set;

/// The token after a record: the number of its part of the list, and its name.
fn page_token(part: usize, key: &ObjectKey) -> String {
    let (scope, key) = split_name(key.name());
    format!("{part}/{}/{}{}", scope.len(), text(scope), text(key))
}

fn parse_page_token(token: &str) -> Option<(usize, Vec<u8>)> {
    if token.is_empty() {
        return Some((0, Vec::new()));
    }

    let (part, rest) = token.split_once('/')?;
    let (scope_len, name) = rest.split_once('/')?;
    let (scope, key) = name.split_at_checked(scope_len.parse().ok()?)?;
    Some((part.parse().ok()?, object_name(scope, key)))
}

impl QueryContext<'_> {
    /// A page of the records whose names begin with `prefix`.
    pub(in crate::rules) fn list_undecided(
        &self,
        list: &v1::IdempotencyListRequest,
        prefix: &[u8],
    ) -> Result<v1::IdempotencyListReply, RuleError> {
        let (first_part, after) = parse_page_token(&list.after).ok_or_else(invalid_page_token)?;
        let index = &self.machine.objects.indexes.records;
        let parts = [&index.blocking, &index.abandoned_retries].into_iter().enumerate();

        let items = parts.skip(first_part).flat_map(|(part, keys)| {
            let after = if part == first_part { &after[..] } else { &[] };
            self.visible_keys(keys, prefix, after).map(move |key| {
                let record = self.machine.objects.get(key);
                (page_token(part, key), record.map(|record| self.record_message(key, record)))
            })
        });
        let (records, next) = page(items, page_limit(list.limit)?);
        Ok(v1::IdempotencyListReply { header: None, records, next })
    }

    fn visible_keys<'k>(
        &'k self,
        keys: &'k Set<ObjectKey>,
        prefix: &'k [u8],
        after: &[u8],
    ) -> Box<dyn Iterator<Item = &'k ObjectKey> + 'k> {
        let (kind, namespace) = (IdempotencyRecord::KIND, self.namespace);
        let walk = move |from: Bound<&[u8]>| {
            let start = ObjectKey::start(kind, namespace, prefix, from);
            let rest = keys.range((start, Bound::Unbounded));
            rest.take_while(move |key| key.is_among(kind, namespace, prefix))
        };
        Box::new(
            self.caller().visible(Kind::Idempotency, start_after(after), walk, |key| key.name()),
        )
    }
}
