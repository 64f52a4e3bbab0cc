//! What the state knows about the record store.

use super::{INDEXED_BYTES, RecordSlot, Tracked};
use crate::entry::coded::coded_struct;
use crate::types::*;

coded_struct! {
    /// The cluster's use of a record store: see `rules/store`. It is absent until the first use.
    #[derive(Default)]
    pub struct StoreState as "the state of the record store" {
        /// The files and row changes up to this revision have left the state.
        pub(crate) dropped: Revision,
        /// The writers of the previous epochs since which nothing has been dropped.
        pub(crate) former: Vec<StoreWriter>,
        /// The writers of this epoch, the oldest first. Empty from a restore until the claim.
        pub(crate) writers: Vec<StoreWriter>,
        /// The members that have reached the store before the first drop.
        pub(crate) reached: Vec<MemberId>,
        /// The revisions of the backup and of the restore, for the newest restores first.
        pub(crate) lost_periods: Vec<(Revision, Revision)>,
        /// Whether a claim may have brought rows that are in no `StoredSum`.
        pub(crate) has_uncounted: bool,
        /// Set by an operator. Only a claim attaches a store again.
        pub(crate) is_detached: bool,
    }
}

impl Tracked for StoreState {}

coded_struct! {
    /// The random id under which the leader of one term copies records.
    pub(crate) struct StoreWriter as "a writer" {
        pub(crate) id: u64,
        pub(crate) term: Term,
        /// The last revision of the term, once it has ended.
        pub(crate) end: Option<Revision>,
    }
}

coded_struct! {
    /// A slot outside of its file.
    pub(crate) struct StoredSlot as "a stored slot" {
        pub(crate) slot: RecordSlot,
        pub(crate) algorithm: Box<str>,
        /// The name of the namespace, because a restored cluster may give its id to another.
        pub(crate) namespace: Box<str>,
    }
}

coded_struct! {
    /// Overrides a row of the record store. It belongs to no namespace, so that a deletion always
    /// frees quota. Its name is the hash of the record's name.
    pub struct RowChange as "a change of a row" {
        pub(crate) at: Revision,
        /// `None` if the record was deleted or replaced.
        pub(crate) slot: Option<Box<StoredSlot>>,
    }
}

impl Tracked for RowChange {
    fn bytes(&self) -> u64 {
        let slot =
            self.slot.as_ref().map_or(0, |slot| 144 + slot.algorithm.len() + slot.namespace.len());
        INDEXED_BYTES + slot as u64
    }
}

coded_struct! {
    /// What only the record store has of a namespace, and what expires shortly before `until`.
    #[derive(Default)]
    pub struct StoredSum as "a sum of stored records" {
        pub(crate) until: LogTime,
        pub(crate) records: u64,
        /// How many of the records are not keys of jobs or reservations.
        pub(crate) listed: u64,
        pub(crate) bytes: u64,
    }
}

impl Tracked for StoredSum {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}
