//! Pagination of lists.

use std::ops::Bound;

use prost::Message;

use crate::entry::rule_error::{RuleError, ensure};

/// The default page size, used if the caller sets no limit.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: u32 = 1_000;
/// A page ends when it reaches this many bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// A page ends after examining this many items.
const EXAMINED_MAX: usize = 5_000;

/// The page size for a request's `limit` field.
pub fn page_limit(limit: Option<u32>) -> Result<usize, RuleError> {
    limit_of("limit", limit, PAGE_DEFAULT)
}

/// Like [`page_limit`], for a field with a different name or default.
pub(crate) fn limit_of(
    field: &str,
    limit: Option<u32>,
    default: usize,
) -> Result<usize, RuleError> {
    let Some(limit) = limit else { return Ok(default) };
    let is_page = (1..=PAGE_MAX).contains(&limit);
    ensure(is_page, field, &format!("`{field}` must be between 1 and {PAGE_MAX}"))
        .map(|()| limit as usize)
}

/// The start bound of the page that follows this name. An empty name selects the first page.
pub(crate) fn start_after(name: &[u8]) -> Bound<&[u8]> {
    if name.is_empty() { Bound::Unbounded } else { Bound::Excluded(name) }
}

/// Whether a name contains the text that a caller searches for, ignoring ASCII case.
pub(crate) fn matches_search(name: &str, lower_case_text: &str) -> bool {
    lower_case_text.is_empty() || name.to_ascii_lowercase().contains(lower_case_text)
}

/// Returns a page of a list, and the cursor of the next page, which is empty on the last page.
///
/// `found` yields each item's cursor, and its message if the item is to be listed. Because matches
/// may be rare, the page also ends after examining [`EXAMINED_MAX`] items. So a page can be empty
/// although there are more pages.
pub(crate) fn page<M: Message, N: Default>(
    found: impl IntoIterator<Item = (N, Option<M>)>,
    max: usize,
) -> (Vec<M>, N) {
    let mut page = Vec::new();
    let mut bytes = 0;
    let mut last = N::default();

    for (count, (cursor, listed)) in found.into_iter().enumerate() {
        let is_full = page.len() == max || bytes >= PAGE_BYTES;
        if count == EXAMINED_MAX || (is_full && listed.is_some()) {
            return (page, last);
        }
        if !is_full {
            bytes += listed.as_ref().map_or(0, M::encoded_len);
            page.extend(listed);
            last = cursor;
        }
    }
    (page, N::default())
}

#[cfg(test)]
mod tests {
    use tenure_wire::tenure::v1;

    use super::*;

    #[test]
    fn page_size_is_limited() {
        let all = |count: u64, name: usize| {
            (1..=count).map(move |id| {
                (id, Some(v1::Session { id, name: "n".repeat(name), ..Default::default() }))
            })
        };
        let check = |count, name, expected: (usize, u64)| {
            let (found, next) = page(all(count, name), 10);
            assert_eq!((found.len(), next), expected, "{count} of {name} bytes");
        };
        check(10, 1, (10, 0));
        check(11, 1, (10, 10));
        check(11, PAGE_BYTES / 2, (2, 2));
        check(1, PAGE_BYTES * 2, (1, 0));
        check(0, 1, (0, 0));
    }

    /// A page only has a next cursor if the next page has an entry, unless finding that out would
    /// take too long.
    #[test]
    fn a_page_examines_a_limited_number_of_items() {
        let find = |wanted: u64, after: u64| {
            let listed = |id: u64| {
                id.is_multiple_of(wanted).then(|| v1::Session { id, ..Default::default() })
            };
            let (found, next) = page((after + 1..=20_000).map(|id| (id, listed(id))), 2);
            (found.into_iter().map(|it| it.id).collect::<Vec<_>>(), next)
        };
        assert_eq!(find(10, 0), (vec![10, 20], 20));
        assert_eq!(find(10, 19_980), (vec![19_990, 20_000], 0));
        assert_eq!(find(7_000, 0), (vec![], 5_000));
        assert_eq!(find(7_000, 5_000), (vec![7_000], 10_000));
    }
}
