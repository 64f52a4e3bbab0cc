//! How the group sees this member: whether it accepts the data directory, and the address that its
//! table has.
//!
//! # The number of a start
//!
//! A directory is identified by the number of its last start, which only rises. So an older copy is
//! detected: its next start has a number that was seen before. The low bits of the number are
//! random for each start, because the copy may reach the same count.
//!
//! A start that was refused is written down, and the next ones keep its number until the directory
//! is accepted again. Otherwise an older copy could pass for a newer one after enough starts.
//!
//! # Refusals
//!
//! Refusals by other members stop this one only while it is out of contact with a leader or
//! majority. At a start one refusal is enough, and the operator sees its reason. Later it takes
//! refusals by a majority of the others.

use crate::disk::Disk;
use crate::identity;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{MemberId, Rejection, TxnReply};

const BOOT_BITS: u32 = 16;
/// Refusals count together while they are no older than this.
const REFUSED_MS: u64 = 10_000;
/// The other members try a new address in the table for this long before it counts as wrong.
const TRIAL_MS: u64 = 3_000;

/// Whether two numbers have the same count, but belong to different starts.
pub(super) fn is_conflicting_start(boots: u64, other: u64) -> bool {
    boots >> BOOT_BITS == other >> BOOT_BITS && boots != other
}

pub(super) struct Registration {
    /// The number of this start.
    pub(super) boots: u64,
    /// An earlier start was refused, and this one has its number.
    was_refused: bool,
    /// Why this directory can no longer be a member.
    pub(super) expelled: Option<String>,
    /// Which members refused it lately, when, and why.
    pub(super) refusals: BTreeMap<MemberId, (u64, String)>,
    /// The number of the request that registers this start.
    pub(super) registering: Option<u64>,
    /// The address of this member in the table, and since when it is there.
    listed: (Box<str>, u64),
}

impl Registration {
    /// `life` rises with each opening of the directory; `boot` is random for each.
    pub(super) fn new(life: u64, boot: u64, refused_start: Option<u64>) -> Self {
        Self {
            boots: refused_start.unwrap_or(life << BOOT_BITS | boot & ((1 << BOOT_BITS) - 1)),
            was_refused: refused_start.is_some(),
            expelled: None,
            refusals: BTreeMap::new(),
            registering: None,
            listed: ("".into(), 0),
        }
    }

    // The end of a member.

    /// Returns the reason if this member must stop, after writing that down.
    pub(super) fn must_stop(&mut self, disk: &mut dyn Disk) -> Option<String> {
        let reason = self.expelled.clone()?;
        if !self.was_refused {
            self.was_refused = identity::record_refused_start(disk, self.boots).is_ok();
        }
        Some(reason)
    }

    /// Why another member lately refused this directory.
    pub(super) fn refusal(&mut self, now: u64) -> Option<String> {
        self.refusals.retain(|_, (at, _)| now < *at + REFUSED_MS);
        self.refusals.values().next().map(|(_, reason)| reason.clone())
    }

    // What the table says.

    /// A request of this member is applied.
    pub(super) fn applied(&mut self, number: u64, result: &Result<TxnReply, Rejection>, disk: &mut dyn Disk) {
        if self.registering != Some(number) {
            return;
        }
        self.registering = None;
        if result.is_ok() && self.was_refused {
            // The directory is accepted after all. This start keeps its number, and the next one
            // gets its own.
            let _ = disk.remove(identity::REFUSED_START_FILE);
        }
        // A removed member stops only when the configuration no longer contains it: until then its
        // vote may be needed.
        if let Err(rejection @ (Rejection::OtherStorage { .. } | Rejection::RolledBack { .. })) = result {
            self.expelled = Some(rejection.to_string());
        }
    }

    /// The address that the table should have for this member, if it has a wrong one. An address at
    /// which others have reached it wins: flags may be old, and an operator may have mistyped one.
    pub(super) fn corrected_address(
        &mut self,
        listed: &str,
        configured: Option<&str>,
        found: &BTreeSet<&str>,
        now: u64,
    ) -> Option<Box<str>> {
        if *self.listed.0 != *listed {
            self.listed = (listed.into(), now);
        }
        if now < self.listed.1 + TRIAL_MS || found.contains(listed) {
            return None;
        }
        let configured = configured.filter(|configured| found.contains(configured));
        configured.or_else(|| found.first().copied()).map(Into::into)
    }
}
