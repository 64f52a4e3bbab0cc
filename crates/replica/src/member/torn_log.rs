//! The rules for a member that has cut a torn write off its log.
//!
//! A last write that was damaged after its sync looks just the same. So the member may have lost
//! entries that it has acknowledged, and its log no longer protects them in an election. It still
//! knows its term and vote, because the log has two copies. So it follows a leader as usual, but it
//! does not campaign, and votes only for a log that reaches one of these *safe ends*:
//!
//! - any entry of a later term than the one in which it started;
//! - the end of the log of a member that has led that term, or a later one;
//! - the best end among all voters, once each has reported.
//!
//! The recovery ends when its own log reaches a safe end. Until then, a file in the data directory
//! carries it over restarts. `docs/design/damaged-disks.md` explains why this is safe.

use super::cluster_view::ClusterView;
use super::outbox::Outbox;
use crate::config::{Config, has_bug};
use crate::disk::{Disk, read_if_exists, remove_if_exists};
use crate::effects::Alarm;
use crate::fault::{DiskError, IoContext};
use crate::log::{LOSS_ACCEPTED_FILE, TORN_LOG_FILE};
use crate::peer::{Lane, LogReport, MEMBERS_MAX, PeerMessage};
use crate::raft_storage::Store;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, EntryType, Message, MessageType};
use std::collections::BTreeSet;
use tenure_machine::MemberId;

/// How long after its start a member waits for the others before it offers to accept a loss.
const PATIENCE_MS: u64 = 3_000;

/// The state of a member that may lack acknowledged entries.
pub(super) struct TornLog {
    /// No lost entry has a later term than this.
    term: u64,
    /// The lowest (term, index) with which a log is known to contain all committed entries that
    /// this member may have lost.
    safe_end: (u64, u64),
    /// Whether an operator has given up the entries that only absent voters have.
    is_loss_accepted: bool,
}

impl TornLog {
    /// Returns `None` unless this start has cut the log, or an earlier one without recovering.
    pub(super) fn read(disk: &mut dyn Disk, store: &Store) -> Result<Option<Self>, DiskError> {
        let is_torn = read_if_exists(disk, TORN_LOG_FILE)?.is_some()
            || read_if_exists(disk, LOSS_ACCEPTED_FILE)?.is_some();
        let term = store.hard_state.term;
        Ok(is_torn.then_some(Self { term, safe_end: (term + 1, 0), is_loss_accepted: false }))
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Ends the recovery if possible, and returns whether it has ended. Otherwise, if `is_tick`,
    /// asks the peers for their reports. Call this only while the whole log is synced.
    pub(super) fn recover(
        &mut self,
        view: ClusterView<'_>,
        is_tick: bool,
        disk: &mut dyn Disk,
        outbox: &mut Outbox,
    ) -> Result<bool, DiskError> {
        self.is_loss_accepted |= is_tick && disk.len(LOSS_ACCEPTED_FILE).is_ok();
        self.safe_end = self.lowest_safe_end(view);
        let end = log_end(view);
        if end >= self.safe_end {
            for file in [TORN_LOG_FILE, LOSS_ACCEPTED_FILE] {
                remove_if_exists(disk, file).during("remove", file)?;
            }
            disk.sync_directory().during("sync the directory of", TORN_LOG_FILE)?;
            return Ok(true);
        }
        for peer in view.links().ids().filter(|_| is_tick) {
            outbox.enqueue(peer, Lane::Messages, &PeerMessage::GetLogReport { end });
        }
        Ok(false)
    }

    /// The voters that may have writes which an operator has given up.
    pub(super) fn given_up(&self, view: ClusterView<'_>) -> Vec<MemberId> {
        if self.is_loss_accepted { best_log(view).1 } else { Vec::new() }
    }

    /// Whether a message may reach the Raft library, which assumes that no entry is ever lost.
    pub(super) fn admit(&self, message: &mut Message, config: &Config) -> bool {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                // The leader relies on earlier acknowledgements. The log may now end before this
                // commit, or again contain entries that the lost write had replaced.
                message.commit = 0;
                true
            }
            _ if has_bug!(config, VoteWithTornLog) => true,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                (message.log_term, message.index) >= self.safe_end
            }
            // These two are the only ways to become a candidate.
            MessageType::MsgRequestPreVoteResponse => message.reject,
            MessageType::MsgTimeoutNow => false,
            _ => true,
        }
    }

    fn lowest_safe_end(&self, view: ClusterView<'_>) -> (u64, u64) {
        let (best, absent) = best_log(view);
        let is_complete = absent.is_empty() || self.is_loss_accepted;
        let of_voters = (is_complete && 2 * absent.len() < best.voters.len()).then_some(best.end);
        let leaders = reports(view).filter(|report| report.led_term >= Some(self.term));
        leaders.map(|report| report.end).chain(of_voters).fold(self.safe_end, Ord::min)
    }

    pub(super) fn alarm(&self, view: ClusterView<'_>) -> Option<Alarm> {
        if view.now() < PATIENCE_MS {
            return None;
        }
        let (best, absent) = best_log(view);
        let is_stuck = view.raft().leader().is_none() && best.end < self.safe_end;
        let absent = absent.into_iter().filter(|_| is_stuck).map(|id| view.name_of(id)).collect();
        let data_dir = (!self.is_loss_accepted).then(|| view.config().data_dir.clone());
        Some(Alarm::LogIncomplete { absent, data_dir })
    }
}

/// The best log among the voters that have reported and this member, and the voters of that log
/// that have not reported. This member's own list of voters may be outdated.
fn best_log(view: ClusterView<'_>) -> (LogReport, Vec<MemberId>) {
    let has_reported = |id: &MemberId| {
        *id == view.own() || view.links().get(*id).is_some_and(|link| link.log_report().is_some())
    };
    let reports = reports(view).filter(|report| report.is_voter).cloned().chain([own_report(view)]);
    let with_absent = reports.map(|report| {
        let absent: Vec<_> =
            report.voters.iter().copied().map(MemberId).filter(|id| !has_reported(id)).collect();
        (report, absent)
    });
    let best =
        with_absent.max_by_key(|(report, absent)| (report.end, std::cmp::Reverse(absent.len())));
    best.expect("this member has a log")
}

fn reports(view: ClusterView<'_>) -> impl Iterator<Item = &LogReport> {
    view.links().iter().filter_map(|(_, link)| link.log_report())
}

fn log_end(view: ClusterView<'_>) -> (u64, u64) {
    let (index, term) = view.raft().store().last();
    (term, index)
}

/// What a peer whose log was cut needs to know about this member's log.
pub(super) fn own_report(view: ClusterView<'_>) -> LogReport {
    let raft = view.raft();
    let conf = raft.conf();

    // Include the voters whose promotion is in the log, but not applied yet.
    let mut voters: BTreeSet<u64> =
        conf.voters.iter().chain(&conf.voters_outgoing).copied().collect();
    for entry in raft.store().after(view.machine().position().index.0) {
        let mut change = ConfChangeV2::default();
        if entry.entry_type == EntryType::EntryConfChangeV2
            && change.merge_from_bytes(&entry.data).is_ok()
        {
            let promotions = change
                .changes
                .iter()
                .filter(|single| single.change_type == ConfChangeType::AddNode);
            voters.extend(promotions.map(|promotion| promotion.node_id));
        }
    }

    LogReport {
        end: log_end(view),
        led_term: raft.led_term(),
        is_voter: view.is_voter(view.own()),
        voters: voters.into_iter().take(MEMBERS_MAX).collect(),
    }
}
