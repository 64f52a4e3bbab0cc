//! This member's registration with the cluster: whether its data directory is accepted, and its
//! address in the membership table.
//!
//! # Start numbers
//!
//! Each start of a data directory gets a higher start number, which is registered in the log. So an
//! older copy of the directory is detected: its next start has a number that was seen before. The
//! low bits of the number are random for each start, because the copy may reach the same count.
//!
//! A refused start is recorded on disk, and later starts reuse its number until the directory is
//! accepted again. Otherwise an older copy could pass for a newer one after enough restarts.
//!
//! # Refusals
//!
//! Refusals from peers stop this member only while it has no contact with a leader or a majority.
//! At startup one refusal is enough, and the operator sees its reason. Later, a majority of the
//! other members must refuse it.
//!
//! # Retirement
//!
//! A cluster that was restored with `--replace` has the id of the old one. An old member that meets
//! it stops for good, even if it has a majority, and keeps its files.
//!
//! # Calls from another cluster
//!
//! A founder that has lost its directory, and whose flags name no peers, starts a second cluster.
//! Its old peers keep dialling it. While they do, it refuses requests. It changes nothing else,
//! because the callers may only have an outdated address.

use super::cluster_view::ClusterView;
use crate::address::is_name;
use crate::disk::{Disk, read_if_exists, remove_if_exists};
use crate::fault::{Fault, OpenError};
use crate::identity;
use crate::raft_storage::all_members;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{MemberId, Rejection, TxnReply};

const BOOT_BITS: u32 = 16;
/// Refusals from peers are forgotten after this long.
const REFUSED_MS: u64 = 10_000;
/// How long peers get to reach this member at its new address in the membership table, before the
/// address is considered wrong.
const TRIAL_MS: u64 = 3_000;
/// How long after a call from another cluster a single member refuses requests.
const CALLED_MS: u64 = 5_000;

/// Whether two start numbers (a restart count plus random bits) have the same count but different
/// random bits. That indicates a copied data directory.
pub(super) fn is_conflicting_start(boots: u64, other: u64) -> bool {
    boots >> BOOT_BITS == other >> BOOT_BITS && boots != other
}

pub(super) struct Registration {
    /// The start number of this process, which increases with each start of the data directory.
    boots: u64,
    /// Whether the cluster refused this data directory at an earlier start, whose start number is
    /// therefore reused.
    was_refused: bool,
    /// Why this directory can no longer be a member.
    expelled: Option<String>,
    /// Set if this directory is a copy, and a peer has a newer one. Describes both.
    superseded: Option<String>,
    /// Set if a restore has replaced this cluster. Names the peer that has shown that.
    retired: Option<String>,
    /// The peers that recently refused this directory, with the time and reason.
    refusals: BTreeMap<MemberId, (u64, String)>,
    /// The ticket number of the pending request that registers this process start with the cluster.
    registering: Option<u64>,
    /// This member's address in the membership table, and when it first appeared there.
    listed: (Box<str>, u64),
    /// The member of another cluster that has dialled this one recently, and when.
    caller: Option<(String, u64)>,
}

impl Registration {
    /// Builds this start's number from `life`, which rises each time the data directory is opened,
    /// and `boot`, which is random. A previously refused start's number is reused instead.
    pub(super) fn new(life: u64, boot: u64, disk: &mut dyn Disk) -> Result<Self, OpenError> {
        let refused_start = identity::refused_start(disk)?;
        let caller = read_if_exists(disk, identity::CALLED_FILE)?;
        Ok(Self {
            caller: caller.map(|name| (String::from_utf8_lossy(&name).into_owned(), 0)),
            boots: refused_start.unwrap_or(life << BOOT_BITS | boot & ((1 << BOOT_BITS) - 1)),
            was_refused: refused_start.is_some(),
            expelled: None,
            superseded: None,
            retired: None,
            refusals: BTreeMap::new(),
            registering: None,
            listed: ("".into(), 0),
        })
    }

    pub(super) fn boots(&self) -> u64 {
        self.boots
    }

    // Stopping a refused or removed member.

    pub(super) fn expel(&mut self, reason: String) {
        self.expelled = Some(reason);
    }

    pub(super) fn supersede(&mut self, reason: String) {
        self.superseded = Some(reason);
    }

    pub(super) fn retire(&mut self, reason: String) {
        self.retired = Some(reason);
    }

    pub(super) fn record_refusal(&mut self, by: MemberId, reason: &str, now: u64) {
        self.refusals.insert(by, (now, reason.to_owned()));
    }

    /// Expels this member if enough peers refuse its directory. Call this only while it has no
    /// contact with the cluster. `had_contact` is false if it has had none since its start.
    pub(super) fn count_refusals(&mut self, view: ClusterView<'_>, had_contact: bool) {
        self.refusals.retain(|_, (at, _)| view.now() < *at + REFUSED_MS);
        let Some((_, reason)) = self.refusals.values().next() else { return };
        let others: BTreeSet<u64> =
            all_members(view.raft().conf()).filter(|id| *id != view.own().0).collect();
        let is_other = |id: &&MemberId| others.is_empty() || others.contains(&id.0);
        if !had_contact || 2 * self.refusals.keys().filter(is_other).count() > others.len() {
            self.expelled = Some(reason.clone());
        }
    }

    /// Fails if this member must stop, after recording a refused start on disk.
    pub(super) fn check(&mut self, disk: &mut dyn Disk) -> Result<(), Fault> {
        if let Some(reason) = self.retired.take() {
            // Without the file, the next start is retired in the same way.
            let _ = identity::write_atomically(disk, identity::RETIRED_FILE, reason.as_bytes());
            return Err(Fault::Retired { reason });
        }
        if let Some(reason) = self.superseded.take() {
            return Err(Fault::Superseded { reason });
        }
        let Some(reason) = self.expelled.clone() else { return Ok(()) };
        if !self.was_refused {
            self.was_refused = identity::record_refused_start(disk, self.boots).is_ok();
        }
        Err(Fault::Expelled { reason })
    }

    // Calls from another cluster.

    pub(super) fn caller(&self) -> Option<&str> {
        self.caller.as_ref().map(|(name, _)| name.as_str())
    }

    /// A file covers the time between a restart and the next call. Without it, only that is lost.
    pub(super) fn record_call(&mut self, caller: &str, now: u64, disk: &mut dyn Disk) {
        if self.caller.replace((caller.to_owned(), now)).is_none() {
            let _ = identity::write_atomically(disk, identity::CALLED_FILE, caller.as_bytes());
        }
    }

    pub(super) fn expire_call(&mut self, now: u64, disk: &mut dyn Disk) {
        if self.caller.take_if(|(_, at)| now >= *at + CALLED_MS).is_some() {
            let _ = remove_if_exists(disk, identity::CALLED_FILE);
        }
    }

    // This member's row in the membership table.

    /// Records the ticket number of the request that registers this start.
    pub(super) fn await_reply(&mut self, number: u64) {
        self.registering = Some(number);
    }

    /// Handles the result of an applied request, if it is this member's own registration.
    pub(super) fn applied(
        &mut self,
        number: u64,
        result: &Result<TxnReply, Rejection>,
        disk: &mut dyn Disk,
    ) {
        if self.registering != Some(number) {
            return;
        }
        self.registering = None;
        if result.is_ok() && self.was_refused {
            // The data directory was accepted after an earlier refusal. This process keeps the
            // refused start number; the next restart gets a new one.
            let _ = disk.remove(identity::REFUSED_START_FILE);
        }
        // A removed member stops only when the configuration no longer contains it: until then its
        // vote may be needed.
        if let Err(rejection @ (Rejection::OtherStorage { .. } | Rejection::RolledBack { .. })) =
            result
        {
            self.expelled = Some(rejection.to_string());
        }
    }

    /// The correct address for this member, if the membership table has a wrong one. An address at
    /// which peers have reached the member is preferred, because flags may be outdated or mistyped.
    ///
    /// An IP address never replaces a name. Peers also reach a member by its IP address while DNS
    /// is stale or down, as after each replacement of a pod, and the name is what lasts.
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
        let mut candidates = configured.into_iter().chain(found.iter().copied());
        candidates.find(|candidate| is_name(candidate) || !is_name(listed)).map(Into::into)
    }
}
