//! This member's view of its peers: which are connected, the stats they report, and their
//! addresses.
//!
//! # Connections
//!
//! A link represents one incarnation of a peer whose `Hello` was accepted. It records the time of
//! the peer's last message and, separately, of its last response: a peer may be able to send
//! without being able to receive.
//!
//! # Two processes with one identity
//!
//! A new incarnation replaces the old one at once, because the old one's connections may outlive
//! it. But if the old one then connects again, both run: the directory was cloned. From then on,
//! the earlier start keeps the link, and the later one is refused.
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
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::MemberId;

const PROBLEMS_MAX: usize = 32;
/// The limits on the cache of self-reported addresses: the number of peers, and the addresses per
/// peer.
const REPORTS_MAX: usize = 64;
const ADDRESSES_MAX: usize = 8;
/// A larger difference between the clocks of two members is reported.
const SKEW_MS: u64 = 10_000;
/// Members exchange stats every second. A peer that is silent for this long is frozen, or the
/// network drops its messages; the operating system keeps the connection open in both cases.
const SILENT_MS: u64 = 5_000;
/// How long after its last attempt to connect a refused stranger is reported.
const STRANGER_ALARM_MS: u64 = 60_000;

/// One incarnation of a connected peer.
pub(super) struct Link {
    /// The first `Hello` of this incarnation.
    hello: Hello,
    /// The address at which the peer reached this member. Empty if this member opened the
    /// connection.
    found_at: String,
    last_message_at: u64,
    /// When the peer last responded to a heartbeat or append from this member.
    last_response_at: Option<u64>,
    stats: Option<PeerStats>,
    /// Only requested while this member recovers from a torn log.
    log_report: Option<LogReport>,
    skew_ms: i64,
    /// The boot id of the incarnation that this one has replaced, and when it was last refused.
    replaced: Option<(u64, Option<u64>)>,
    /// The type of a message that could not be decoded.
    unreadable: Option<&'static str>,
}

impl Link {
    pub(super) fn hello(&self) -> &Hello {
        &self.hello
    }

    pub(super) fn found_at(&self) -> &str {
        &self.found_at
    }

    pub(super) fn last_message_at(&self) -> u64 {
        self.last_message_at
    }

    pub(super) fn last_response_at(&self) -> Option<u64> {
        self.last_response_at
    }

    pub(super) fn stats(&self) -> Option<&PeerStats> {
        self.stats.as_ref()
    }

    pub(super) fn log_report(&self) -> Option<&LogReport> {
        self.log_report.as_ref()
    }

    pub(super) fn unreadable(&self) -> Option<&'static str> {
        self.unreadable
    }

    pub(super) fn skew_ms(&self) -> i64 {
        self.skew_ms
    }

    pub(super) fn is_skewed(&self) -> bool {
        self.skew_ms.unsigned_abs() > SKEW_MS
    }

    /// The term and index of the peer's last entry when it connected.
    pub(super) fn log_end(&self) -> (u64, u64) {
        (self.hello.last_term, self.hello.last_index)
    }

    /// Whether a second process with this member's identity has tried to connect recently.
    pub(super) fn has_clone(&self, now: u64) -> bool {
        self.replaced
            .is_some_and(|(_, refused_at)| refused_at.is_some_and(|at| now < at + SILENT_MS))
    }

    pub(super) fn is_active(&self, now: u64) -> bool {
        now < self.last_message_at + SILENT_MS
    }
}

#[derive(Default)]
pub(super) struct Links {
    connected: BTreeMap<MemberId, Link>,
    /// Problems with peers that an operator should know about, and when each last occurred.
    problems: BTreeMap<MemberId, (String, u64)>,
    /// The members that have lost their data and may not rejoin, with the reason.
    refused_rejoins: BTreeMap<MemberId, String>,
    /// The names and addresses that peers report for themselves. The membership table may lack a
    /// peer, or have an outdated address for it.
    reported_addresses: BTreeMap<MemberId, (String, Vec<String>)>,
    /// A counter that changes whenever the peers to connect to, or their addresses, may have
    /// changed.
    version: u64,
}

impl Links {
    // Connections.

    pub(super) fn get(&self, id: MemberId) -> Option<&Link> {
        self.connected.get(&id)
    }

    pub(super) fn contains(&self, id: MemberId) -> bool {
        self.connected.contains_key(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (MemberId, &Link)> {
        self.connected.iter().map(|(id, link)| (*id, link))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = MemberId> {
        self.connected.keys().copied()
    }

    pub(super) fn stats(&self, id: MemberId) -> Option<&PeerStats> {
        self.get(id)?.stats()
    }

    /// Marks this incarnation of the peer as connected.
    pub(super) fn connect(&mut self, hello: &Hello, now: u64, wall_ms: u64) {
        self.problems.remove(&hello.member);
        self.refused_rejoins.remove(&hello.member);
        let skew_ms =
            i64::try_from(hello.wall_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(wall_ms);
        if let Some(known) =
            self.connected.get_mut(&hello.member).filter(|known| known.hello.boot == hello.boot)
        {
            known.skew_ms = skew_ms;
            if !hello.found_at.is_empty() {
                known.found_at.clone_from(&hello.found_at);
            }
            return;
        }
        let link = Link {
            hello: hello.clone(),
            found_at: hello.found_at.clone(),
            last_message_at: now,
            last_response_at: None,
            stats: None,
            log_report: None,
            skew_ms,
            replaced: self.get(hello.member).map(|old| (old.hello.boot, None)),
            unreadable: None,
        };
        self.connected.insert(hello.member, link);
    }

    /// Whether a `Hello` must be refused, because an earlier start of its directory still runs.
    pub(super) fn refuses_clone(&mut self, hello: &Hello, now: u64) -> bool {
        let Some(link) = self.connected.get_mut(&hello.member).filter(|link| link.is_active(now))
        else {
            return false;
        };
        let is_later = (hello.boots, hello.boot) > (link.hello.boots, link.hello.boot);
        let clone = link.replaced.as_mut().filter(|(boot, _)| *boot == hello.boot && is_later);
        clone.map(|(_, refused_at)| *refused_at = Some(now)).is_some()
    }

    /// Forgets this incarnation of the peer. Returns whether it was connected.
    pub(super) fn disconnect(&mut self, peer: MemberId, boot: u64) -> bool {
        self.get(peer).is_some_and(|link| link.hello.boot == boot)
            && self.connected.remove(&peer).is_some()
    }

    /// Records that a message has arrived. Returns the peer's boot id, if it is connected.
    pub(super) fn record_message(&mut self, from: MemberId, now: u64) -> Option<u64> {
        let link = self.connected.get_mut(&from)?;
        link.last_message_at = now;
        Some(link.hello.boot)
    }

    pub(super) fn record_response(&mut self, from: MemberId, now: u64) {
        self.connected.entry(from).and_modify(|link| link.last_response_at = Some(now));
    }

    pub(super) fn set_stats(&mut self, from: MemberId, stats: PeerStats) {
        self.connected.entry(from).and_modify(|link| link.stats = Some(stats));
    }

    pub(super) fn record_unreadable(&mut self, from: MemberId, message: &'static str) {
        self.connected.entry(from).and_modify(|link| link.unreadable = Some(message));
    }

    pub(super) fn set_log_report(&mut self, from: MemberId, report: LogReport) {
        self.connected.entry(from).and_modify(|link| link.log_report = Some(report));
    }

    /// The latest time since which a majority of voters has sent a message. A joint configuration
    /// needs both of its majorities.
    pub(super) fn quorum_contact_at(
        &self,
        conf: &ConfState,
        own: MemberId,
        now: u64,
    ) -> Option<u64> {
        let last_message = |id: &u64| {
            if *id == own.0 {
                now
            } else {
                self.connected.get(&MemberId(*id)).map_or(0, |l| l.last_message_at)
            }
        };
        // This runs for every request. With a handful of voters, a quadratic scan without
        // allocation is cheapest.
        let of = |voters: &[u64]| {
            let by_majority = |at: &u64| {
                voters.iter().filter(|id| last_message(id) >= *at).count() > voters.len() / 2
            };
            voters.iter().map(last_message).filter(by_majority).max()
        };
        let incoming = of(&conf.voters);
        if conf.voters_outgoing.is_empty() {
            incoming
        } else {
            incoming.min(of(&conf.voters_outgoing))
        }
    }

    // Addresses.

    /// The addresses at which the selected peers have reached this member.
    pub(super) fn found_at(&self, is_selected: impl Fn(MemberId) -> bool) -> BTreeSet<&str> {
        let selected = self.iter().filter(|(id, _)| is_selected(*id));
        selected.map(|(_, link)| link.found_at()).filter(|at| !at.is_empty()).collect()
    }

    pub(super) fn reported_addresses(&self) -> &BTreeMap<MemberId, (String, Vec<String>)> {
        &self.reported_addresses
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Call this when the Raft configuration has changed, and with it the peers to connect to.
    pub(super) fn members_changed(&mut self) {
        self.version += 1;
    }

    /// Whether the cache of self-reported addresses is full, so that a new peer needs an eviction.
    pub(super) fn is_full(&self) -> bool {
        self.reported_addresses.len() >= REPORTS_MAX
    }

    /// Caches the addresses that a peer reports for itself, for dialling that peer later. If the
    /// cache is full, `unknown_peer` is evicted.
    pub(super) fn remember_addresses(&mut self, hello: &Hello, unknown_peer: Option<MemberId>) {
        let reported = (
            hello.name.clone(),
            hello.addresses.iter().take(ADDRESSES_MAX).cloned().collect::<Vec<_>>(),
        );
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

    /// Records the newest problem with a known member.
    pub(super) fn record_problem(&mut self, peer: MemberId, problem: String, now: u64) {
        if self.problems.contains_key(&peer) || self.problems.len() < PROBLEMS_MAX {
            self.problems.insert(peer, (problem, now));
        }
    }

    /// Records the first problem with an unknown peer. Most slots are reserved for known members.
    pub(super) fn record_stranger_problem(&mut self, peer: MemberId, problem: String, now: u64) {
        if let Some((_, at)) = self.problems.get_mut(&peer) {
            *at = now;
        } else if self.problems.len() < PROBLEMS_MAX / 4 {
            self.problems.insert(peer, (problem, now));
        }
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.problems.iter().map(|(id, (problem, _))| (*id, problem.as_str()))
    }

    /// Forgets the problems with these unknown peers, if they have stopped trying to connect.
    pub(super) fn expire_problems(&mut self, strangers: &[MemberId], now: u64) {
        self.problems
            .retain(|id, (_, at)| !strangers.contains(id) || now < *at + STRANGER_ALARM_MS);
    }

    pub(super) fn record_refused_rejoin(&mut self, member: MemberId, reason: String) {
        self.refused_rejoins.insert(member, reason);
    }

    pub(super) fn refused_rejoins(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.refused_rejoins.iter().map(|(id, reason)| (*id, reason.as_str()))
    }
}
