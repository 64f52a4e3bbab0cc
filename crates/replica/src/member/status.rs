//! The status of a member, for its callers, for operators and for the other members.

use super::Member;
use super::links::{SILENT_MS, SKEW_MS};
use super::timers::Timer;
use crate::clock::Millis;
use crate::disk::Disk;
use crate::effects::{Alarm, PeerStatus, Role, Status};
use crate::peer::{Lane, MEMBERS_MAX, PeerMessage, PeerStats};
use crate::store::all_members;
use raft::StateRole;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{Machine, MemberId, SessionId, WallTime};

impl<D: Disk> Member<D> {
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// How much time a session has left, if this member leads.
    pub fn remaining_ms(&self, session: SessionId, now: Millis) -> Option<u64> {
        self.deadlines.remaining_ms(self.clock.elapsed_at(now), session)
    }

    /// How long ago the newest entry was applied. The state machine's log time lags by this much,
    /// which can be minutes on an idle cluster.
    pub fn idle_ms(&self, now: Millis) -> u64 {
        self.clock.elapsed_at(now).saturating_sub(self.applied_at)
    }

    /// The wall-clock time, as last set by the driver.
    pub fn wall(&self) -> WallTime {
        self.clock.wall
    }

    pub fn is_leader(&self) -> bool {
        self.lead.as_ref().is_some_and(|l| l.serving)
    }

    /// The current leader, if known, and the current term.
    pub fn leader(&self) -> (Option<MemberId>, u64) {
        (self.raft.leader(), self.raft.term())
    }

    /// When this member last had contact with a leader or, as leader, with a majority. This bounds
    /// the staleness of local reads. `None` if there was no contact since startup. A single-member
    /// cluster is always in contact, and returns the maximum time.
    pub fn contact_at(&self) -> Option<Millis> {
        if self.raft.is_alone() {
            Some(Millis(u64::MAX))
        } else {
            self.leader_tracker.contact.map(|(moment, _)| moment)
        }
    }

    /// Members that have sent invalid messages since the last call, with the reason.
    pub fn take_invalid_senders(&mut self) -> BTreeMap<MemberId, &'static str> {
        self.inbox.take_reports()
    }

    fn own_alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.alarms.clone();
        if self.disk_full() {
            alarms.push(Alarm::DiskFull { free: self.space.free(), reserve: self.config.disk_reserve_bytes });
        }
        alarms
    }

    pub fn status(&self) -> Status {
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let (store, conf) = (self.raft.store(), self.raft.conf());
        let (snapshot_index, snapshot_bytes) = self.snapshots.newest();
        let mut alarms = self.own_alarms();
        alarms.extend(self.peer_alarms());
        Status {
            member: self.config.member,
            name: self.config.name.clone(),
            cluster: self.machine.cluster(),
            issuer: self.machine.issuer(),
            storage: self.identity.storage,
            role: match self.raft.raft().state {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            },
            leader: self.raft.leader(),
            term: self.raft.term(),
            committed: self.raft.committed(),
            applied: self.machine.position().index.0,
            first_index: store.first_index(),
            last_index: store.last_index(),
            voters: ids(&conf.voters),
            learners: ids(&conf.learners),
            members: self.peer_statuses(),
            has_quorum_contact: self.raft.is_alone() || self.has_quorum_contact(),
            transferring_leadership: self.is_transferring_leadership(),
            snapshot_progress: self.fetch.progress(),
            disk_free: self.space.free(),
            log_file_bytes: self.log.file_bytes(),
            log_segments: self.log.segments(),
            snapshot_index,
            snapshot_bytes,
            snapshot_running: self.snapshots.writing.is_some(),
            queued: self.requests.queue.len(),
            proposed: self.requests.proposed.len(),
            waiting: self.requests.waiting.len(),
            leader_changes: self.leader_tracker.changes,
            refused_messages: self.inbox.invalid,
            alarms,
        }
    }

    pub(super) fn send_stats(&mut self) {
        if !self.timers.fire_if_due(Timer::SendStats, self.clock.elapsed) {
            return;
        }
        let live = self.machine.members().filter(|r| r.is_live()).map(|r| r.id.0);
        let members: BTreeSet<u64> = all_members(self.raft.conf()).chain(live).collect();
        let stats = PeerStats {
            members: members.into_iter().take(MEMBERS_MAX).collect(),
            applied: self.machine.position().index.0,
            last_index: self.raft.store().last_index(),
            disk_free: self.space.free(),
            disk_full: self.disk_full(),
            log_bytes: self.log.file_bytes(),
            memory: self.machine.memory().used,
            alarms: self.own_alarms().iter().map(|a| a.to_string().chars().take(200).collect()).take(8).collect(),
        };
        for peer in self.links.connected.keys() {
            self.outbox.enqueue(*peer, Lane::Messages, &PeerMessage::Stats { stats: stats.clone() });
        }
    }

    fn peer_alarms(&self) -> Vec<Alarm> {
        let name = |id: MemberId| {
            let known = self.machine.member(id).map(|r| r.name.to_string());
            let configured = || self.config.peers.iter().find(|(p, ..)| *p == id).map(|p| p.1.clone());
            known.or_else(configured).unwrap_or_else(|| id.to_string())
        };
        let skewed = self.links.connected.iter().filter(|(_, link)| link.skew_ms.unsigned_abs() > SKEW_MS);
        let skewed = skewed.map(|(id, link)| Alarm::ClockSkew { member: name(*id), ms: link.skew_ms });
        let problems = self.links.problems.iter().filter(|(id, _)| !self.is_removed(**id));
        skewed.chain(problems.map(|(id, reason)| Alarm::Peer { member: name(*id), reason: reason.clone() })).collect()
    }

    /// The status of every member in the table, as this member sees it.
    fn peer_statuses(&self) -> Vec<PeerStatus> {
        let now = self.clock.elapsed;
        let conf = self.raft.conf();
        self.machine
            .members()
            .filter(|r| r.is_live() || conf.voters.contains(&r.id.0) || conf.learners.contains(&r.id.0))
            .map(|r| {
                let link = self.links.connected.get(&r.id);
                let last_contact_ms = link.map(|l| now.saturating_sub(l.last_message_at));
                PeerStatus {
                    record: r.clone(),
                    is_connected: r.id == self.config.member || last_contact_ms.is_some_and(|ms| ms < SILENT_MS),
                    last_contact_ms,
                    matched: self.lead.as_ref().and_then(|_| self.raft.progress(r.id)).map(|p| p.matched),
                    stats: link.and_then(|l| l.stats.clone()),
                    skew_ms: link.map_or(0, |l| l.skew_ms),
                }
            })
            .collect()
    }
}
