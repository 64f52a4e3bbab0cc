//! What the record store's rows of a lost period mean for a pool.
//!
//! The pool's count has gone back, so such a row must not make a take or a refund look repeated:
//!
//! - A sale that was made in the lost period does not exist.
//! - A refund of that period has yet to free its units.
//! - An earlier sale exists, but its row already counts the lost refunds. Their repeats free their
//!   units, and leave that count alone.
//!
//! A record's [`Origin`] tells these apart. It is stored as the name of the fingerprint's
//! algorithm, which stays with the record in a file and in the store.
//!
//! # Limits
//!
//! A lost return without an id can only be repeated if the sale had no other refund, and was
//! written at cluster version 3. If the store has the sale's new row but not the refund's, the
//! repeat counts twice against the sale. It still frees its units at most once.

use crate::release::Feature;
use crate::rules::sales::CONFIRMED;
use crate::rules::work_keys::MARK;
use crate::state::Machine;
use crate::tables::schema::{IdempotencyRecord, RecordState};
use crate::types::Revision;

/// How the record of a sale or a refund was written.
#[derive(Clone, Copy, Default)]
pub(super) struct Origin {
    /// See `lost_period.rs`.
    epoch: Revision,
    /// The sale's count includes refunds that have yet to free their units.
    pub(super) counts_lost_refunds: bool,
    /// One return has freed all units of the sale.
    pub(super) is_whole_return: bool,
}

impl Origin {
    pub(super) fn new(counts_lost_refunds: bool, is_whole_return: bool) -> Self {
        Self { counts_lost_refunds, is_whole_return, ..Self::default() }
    }

    pub(super) fn of(record: &IdempotencyRecord) -> Self {
        let algorithm = record.fingerprint().unwrap_or_default().algorithm;
        let epoch = algorithm.trim_matches(|c: char| !c.is_ascii_digit());
        Self {
            epoch: Revision(epoch.parse().unwrap_or(0)),
            counts_lost_refunds: algorithm.contains('r'),
            is_whole_return: algorithm.contains('w'),
        }
    }

    /// The name of the algorithm for a record that is written now.
    pub(super) fn algorithm(self, machine: &Machine) -> String {
        let mut name = MARK.to_string();
        if machine.epoch().0 > 0 {
            name.push_str(&machine.epoch().to_string());
        }
        name.extend(self.counts_lost_refunds.then_some('r'));
        name.extend((self.is_whole_return && machine.has(Feature::LostPeriods)).then_some('w'));
        name
    }
}

impl Machine {
    /// Whether the record of a sale or a refund was last changed in a lost period.
    pub(super) fn has_lost_change(&self, record: &IdempotencyRecord) -> bool {
        let RecordState::Done(done) = &record.state else { return false };
        self.epoch().0 > 0 && !self.is_kept(Origin::of(record).epoch, done.at)
    }

    /// Whether the units of a sale were only taken in a lost period.
    pub(super) fn is_lost_sale(&self, sale: &IdempotencyRecord) -> bool {
        let is_newer = self.has(Feature::LostPeriods) && self.is_in_lost_period(sale.attempt);
        is_newer || (sale.number == CONFIRMED && self.has_lost_change(sale))
    }
}
