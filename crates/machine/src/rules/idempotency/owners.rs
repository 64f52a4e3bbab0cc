//! Whose unknown outcome it is.
//!
//! Two customers can choose the same key. If the first one's request has an unknown outcome, the
//! second must not repeat or settle it, or it would get the first one's effect key and receipt.
//!
//! So a note can end with *marks*: `owner:` or `operation:`, and then 16 hexadecimal digits or
//! `none`. A mark that both the record and the request have must be equal. The marks are part of
//! the note because older gates have stored them there, and because older members refuse a new
//! field.
//!
//! The caller compares the marks of a replay, whose note may only be on disk.

use tenure_wire::tenure::v1::IdempotencyBeginRequest as Begin;

use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::schema::IdempotencyRecord;

/// The names and values of the marks, from the last to the first.
fn marks(note: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_digest = |value: &str| value.len() == 16 && value.bytes().all(|b| b.is_ascii_hexdigit());
    note.rsplit(' ').map_while(move |word| {
        let (name, value) = word.split_once(':')?;
        let is_mark =
            matches!(name, "owner" | "operation") && (value == "none" || is_digest(value));
        is_mark.then_some((name, value))
    })
}

impl Machine {
    /// Refuses a request that may not repeat or settle this record's unknown outcome.
    pub(super) fn check_owner(
        &self,
        record: &IdempotencyRecord,
        begin: &Begin,
    ) -> Result<(), RuleError> {
        let differs = |(name, value): &(&str, &str)| {
            marks(&record.note).any(|stored| stored.0 == *name && stored.1 != *value)
        };
        let Some((mark, _)) = marks(&begin.note).find(differs).filter(|_| self.keeps_note(record))
        else {
            return Ok(());
        };

        let key = &begin.key;
        let reason = format!("`{key}` has an unknown outcome, whose request had another {mark}");
        Err(RuleError::new(RuleErrorCode::Conflict, reason).fact("name", key).fact("differs", mark))
    }

    /// Whether the record's next attempt keeps its note.
    pub(super) fn keeps_note(&self, record: &IdempotencyRecord) -> bool {
        let has_marks = marks(&record.note).next().is_some();
        has_marks && record.has_unknown_outcome() && self.has(Feature::Owners)
    }
}
