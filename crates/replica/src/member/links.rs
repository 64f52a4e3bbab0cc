//! This member's view of its peers: which are connected, the stats they report, and their
//! addresses.
//!
//! # Connections
//!
//! A link represents one incarnation of a peer whose `Hello` was accepted. It records the time of
//! the peer's last message and, separately, of its last response: a peer may be able to send
//! without being able to receive.
//!
//! # Addresses
//!
//! The membership table has one address for each member, which may be mistyped or outdated. So the
//! addresses that a peer reports for itself are also tried, and are stored separately from the
//! table.
//!
//! # Limits
//!
//! Any process can connect and be refused. So the memory used for unknown peers is limited, and
//! they cannot evict members.

use crate::peer::{Hello, LogReport, PeerStats};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use tenure_machine::MemberId;

const PROBLEMS_MAX: usize = 32;
/// The limits on the cache of self-reported addresses: the number of peers, and the addresses per
/// peer.
const REPORTS_MAX: usize = 64;
const ADDRESSES_MAX: usize = 8;
/// A larger difference between the clocks of two members is reported.
pub(super) const SKEW_MS: u64 = 10_000;
/// Members exchange stats every second. A peer that is silent for this long is frozen, or the
/// network drops its messages; the operating system keeps the connection open in both cases.
pub(super) const SILENT_MS: u64 = 5_000;

/// One incarnation of a connected peer.
pub(super) struct Link {
    pub(super) boot: u64,
    pub(super) storage: [u8; 16],
    pub(super) behaviour: u16,
    /// The term and index of the peer's last entry when it connected.
    pub(super) log_end: (u64, u64),
    /// The address at which the peer reached this member. Empty if this member opened the
    /// connection.
    pub(super) found_at: String,
    pub(super) last_message_at: u64,
    /// When the peer last responded to a heartbeat or append from this member.
    pub(super) last_response_at: Option<u64>,
    pub(super) stats: Option<PeerStats>,
    /// Only requested while this member recovers from a torn log.
    pub(super) log_report: Option<LogReport>,
    pub(super) skew_ms: i64,
}

#[derive(Default)]
pub(super) struct Links {
    pub(super) connected: BTreeMap<MemberId, Link>,
    /// Problems with peers that an operator should know about, and when each last occurred.
    pub(super) problems: BTreeMap<MemberId, (String, u64)>,
    /// The members that have lost their data and may not rejoin, with the reason.
    pub(super) refused_rejoins: BTreeMap<MemberId, String>,
    /// The names and addresses that peers report for themselves. The membership table may lack a
    /// peer, or have an outdated address for it.
    pub(super) reported_addresses: BTreeMap<MemberId, (String, Vec<String>)>,
    /// A counter that changes whenever the peers to connect to, or their addresses, may have
    /// changed.
    pub(super) version: u64,
}

impl Links {
    // Connections.

    /// Marks this incarnation of the peer as connected.
    pub(super) fn connect(&mut self, hello: &Hello, now: u64, wall_ms: u64) {
        self.problems.remove(&hello.member);
        self.refused_rejoins.remove(&hello.member);
        let skew_ms = i64::try_from(hello.wall_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(wall_ms);
        if let Some(known) = self.connected.get_mut(&hello.member).filter(|known| known.boot == hello.boot) {
            known.skew_ms = skew_ms;
            if !hello.found_at.is_empty() {
                known.found_at.clone_from(&hello.found_at);
            }
            return;
        }
        let link = Link {
            boot: hello.boot,
            storage: hello.storage,
            behaviour: hello.behaviour,
            log_end: (hello.last_term, hello.last_index),
            found_at: hello.found_at.clone(),
            last_message_at: now,
            last_response_at: None,
            stats: None,
            log_report: None,
            skew_ms,
        };
        self.connected.insert(hello.member, link);
    }

    /// The latest time since which a majority of voters has sent a message. A joint configuration
    /// needs both of its majorities.
    pub(super) fn quorum_contact_at(&self, conf: &ConfState, own: MemberId, now: u64) -> Option<u64> {
        let last_message = |id: &u64| {
            if *id == own.0 { now } else { self.connected.get(&MemberId(*id)).map_or(0, |l| l.last_message_at) }
        };
        // This runs for every request. With a handful of voters, a quadratic scan without
        // allocation is cheapest.
        let of = |voters: &[u64]| {
            let by_majority = |at: &u64| voters.iter().filter(|id| last_message(id) >= *at).count() > voters.len() / 2;
            voters.iter().map(last_message).filter(by_majority).max()
        };
        let incoming = of(&conf.voters);
        if conf.voters_outgoing.is_empty() { incoming } else { incoming.min(of(&conf.voters_outgoing)) }
    }

    /// Whether the cache of self-reported addresses is full, so that a new peer needs an eviction.
    pub(super) fn is_full(&self) -> bool {
        self.reported_addresses.len() >= REPORTS_MAX
    }

    /// Caches the addresses that a peer reports for itself, for dialling that peer later. If the
    /// cache is full, `unknown_peer` is evicted.
    pub(super) fn remember_addresses(&mut self, hello: &Hello, unknown_peer: Option<MemberId>) {
        let reported = (hello.name.clone(), hello.addresses.iter().take(ADDRESSES_MAX).cloned().collect::<Vec<_>>());
        let known = self.reported_addresses.get(&hello.member);
        if reported.1.is_empty() || known == Some(&reported) {
            return;
        }
        if known.is_none() && self.is_full() {
            let Some(unknown_peer) = unknown_peer else { return };
            self.reported_addresses.remove(&unknown_peer);
        }
        self.reported_addresses.insert(hello.member, reported);
        self.version += 1;
    }

    // Problems with peers that are reported to the operator.

    pub(super) fn record_problem(&mut self, peer: MemberId, problem: String, is_known: bool, now: u64) {
        let max = if is_known { PROBLEMS_MAX } else { PROBLEMS_MAX / 4 };
        let has_space = self.problems.len() < max;
        match self.problems.get_mut(&peer) {
            Some(known) if is_known => *known = (problem, now),
            // Only the first problem with an unknown peer is recorded.
            Some((_, at)) => *at = now,
            None if has_space => drop(self.problems.insert(peer, (problem, now))),
            None => {}
        }
    }
}
