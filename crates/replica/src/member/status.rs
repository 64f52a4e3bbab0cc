//! The status of a member, for its callers, for operators and for the other members.

use super::leading::LeaderState;
use super::links::Link;
use super::timers::Timer;
use super::{MESSAGE_BYTES, Member, records};
use crate::clock::Millis;
use crate::disk::Disk;
use crate::effects::{Alarm, PeerStatus, Role, Status};
use crate::health::{Health, MemberView, ProblemKind, assess};
use crate::peer::{ALARMS_MAX, Lane, MEMBERS_MAX, PeerMessage, PeerStats, TEXT_MAX};
use crate::store::all_members;
use raft::StateRole;
use raft::eraftpb::{Entry, EntryType};
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{
    BackupForkState, Index, Machine, MemberId, MemoryLevel, SessionId, WallTime, v1, without_build,
};

/// How long after a start a torn log is an alarm. Nothing needs repair, so the alarm must end by
/// itself, or the cluster would never be healthy again.
const TORN_TAIL_ALARM_MS: u64 = 600_000;
/// A disk is nearly full if it has less space than this many reserves and another snapshot.
const DISK_LOW_RESERVES: u64 = 4;
/// A backup reports once a minute, so it may miss two reports before it counts as stale.
const BACKUP_STALE_MS: u64 = 180_000;
/// How long the alarm lasts after a `settle` function has kept new work from beginning.
const SETTLING_ALARM_MS: u64 = 30_000;

impl<D: Disk> Member<D> {
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Reads applied entries from `index` on, about one message full, for a backup. Returns `None`
    /// if the log does not have that entry. The index after the newest applied entry gives none.
    pub fn applied_entries(&self, index: u64) -> Option<Vec<v1::LogEntry>>
    where
        D: Clone,
    {
        let (store, end) = (self.raft.store(), self.machine.position().index.0 + 1);
        if index == end || !(store.first_index()..end).contains(&index) {
            return (index == end).then(Vec::new);
        }
        let read =
            self.log.read(&mut self.disk.clone(), index, end, MESSAGE_BYTES as usize, |it| {
                store.term_of(it)
            });
        let to_message = |entry: Entry| v1::LogEntry {
            index: entry.index,
            term: entry.term,
            skipped: self.skipped_entries.contains(entry.index, entry.term),
            checksum: self.machine.checksum_at(Index(entry.index)),
            data: if entry.entry_type == EntryType::EntryNormal {
                entry.data
            } else {
                Default::default()
            },
        };
        // The scrubber finds and repairs any damage. Until then, other members have the entry.
        read.ok()
            .filter(|entries| !entries.is_empty())
            .map(|entries| entries.into_iter().map(to_message).collect())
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
        self.lead.as_ref().is_some_and(LeaderState::is_serving)
    }

    /// Whether this member's vote counts in full, so that the cluster can do without another voter.
    /// It does not while its promotion is under way, or while its log may lack entries.
    pub fn has_vote(&self) -> bool {
        let (own, conf) = (self.config.member.0, self.raft.conf());
        let is_promoted = conf.voters_outgoing.is_empty() || conf.voters_outgoing.contains(&own);
        conf.voters.contains(&own) && is_promoted && self.torn_log.is_none()
    }

    /// The current leader, if known, and the current term.
    pub fn leader(&self) -> (Option<MemberId>, u64) {
        (self.raft.leader(), self.raft.term())
    }

    /// When this member last had contact with a leader or, as leader, with a majority. This bounds
    /// the staleness of local reads. `None` if there was no contact since startup. A single-member
    /// cluster is always in contact, and returns the maximum time.
    pub fn contact_at(&self) -> Option<Millis> {
        if self.raft.is_alone() { Some(Millis(u64::MAX)) } else { self.leader_tracker.contact_at() }
    }

    /// Members that have sent invalid messages since the last call, with the reason.
    pub fn take_invalid_senders(&mut self) -> BTreeMap<MemberId, &'static str> {
        self.inbox.take_reports()
    }

    /// Replaces the alarms that the server has found outside of the data directory, such as those
    /// about certificates.
    pub fn set_server_alarms(&mut self, alarms: Vec<Alarm>) {
        self.server_alarms = alarms;
    }

    /// Replaces the alarm about the record store.
    pub fn set_store_alarm(&mut self, alarm: Option<Alarm>) {
        self.alarms.retain(|alarm| !matches!(alarm, Alarm::RecordStore { .. }));
        self.alarms.extend(alarm);
    }

    fn all_alarms(&self) -> Vec<Alarm> {
        let mut alarms = [&self.alarms[..], &self.server_alarms, &self.peer_alarms()].concat();
        alarms.retain(|alarm| {
            !matches!(alarm, Alarm::TornTail { .. }) || self.clock.elapsed < TORN_TAIL_ALARM_MS
        });
        let (free, reserve) = (self.space.free(), self.config.disk_reserve_bytes);
        let record_reserve = records::reserve(view!(self));
        if self.disk_full() {
            alarms.push(Alarm::DiskFull { free, reserve });
        } else if free < record_reserve {
            alarms.push(Alarm::DiskFullForRecords { free, reserve: record_reserve });
        } else if free / 2 < record_reserve {
            alarms.push(Alarm::DiskLow { free, reserve: record_reserve });
        } else if free.saturating_sub(self.snapshots.newest().1)
            < reserve.saturating_mul(DISK_LOW_RESERVES)
        {
            alarms.push(Alarm::DiskLow { free, reserve });
        }
        let memory = self.machine.memory();
        let level = memory.level();
        if level > MemoryLevel::Normal {
            let (largest, full_in_s) = (self.machine.largest_memory_use(), self.memory_full_in_s());
            alarms.push(Alarm::Memory {
                level,
                used: memory.used,
                limit: memory.hard,
                largest,
                full_in_s,
            });
        }
        alarms.extend(self.machine.request_ids_full().map(|limit| Alarm::RequestIdsFull { limit }));
        alarms.extend(self.comparison.alarms(view!(self)));
        alarms.extend(self.forks.alarms(view!(self), self.has_majority()));
        alarms.extend(
            self.registration.caller().map(|name| Alarm::SecondCluster { caller: name.to_owned() }),
        );
        alarms.extend(self.torn_log.as_ref().and_then(|torn| torn.alarm(view!(self))));
        alarms.extend(self.restore_alarm());
        alarms.extend(self.fork_alarm());
        alarms.extend(self.first_start_alarm().into_iter().chain(self.rejoin_alarms()));
        alarms.extend(self.scrubber.alarms().chain(self.records.alarm(&self.machine)));
        alarms.extend(self.backup_alarms());
        alarms.extend(self.disk.slow_sync_ms().map(|ms| Alarm::SlowDisk { ms }));
        alarms
    }

    fn restore_alarm(&self) -> Option<Alarm> {
        let machine = &self.machine;
        let will_be_blocked =
            self.copy_revision().is_some() && self.sightings.has_old_cluster_served(machine);
        if machine.is_blocked_by_old_cluster() || will_be_blocked {
            let voters = machine.voters_to_restore();
            return Some(Alarm::OldCluster { voters });
        }
        // A copy with a list of members raises `FIRST_START` instead.
        if machine.is_waiting_copy() && self.copy_revision().is_none() {
            return Some(Alarm::AwaitingMembers { missing: machine.missing_voters() });
        }

        let undecided_ms = self.clock.wall.0.abs_diff(machine.settle_undecided_at()?.0);
        (undecided_ms < SETTLING_ALARM_MS).then_some(Alarm::Settling)
    }

    /// The alarm about the most serious fork. One decision ends them all.
    fn fork_alarm(&self) -> Option<Alarm> {
        let fork = self.machine.open_forks().max_by_key(|fork| fork.state)?;
        Some(Alarm::BackupForked {
            location: fork.location.to_string(),
            chain: fork.chain.to_string(),
            cluster_token: self.config.cluster_token.clone(),
            holds_work: fork.state == BackupForkState::HoldsWork,
        })
    }

    fn backup_alarms(&self) -> impl Iterator<Item = Alarm> {
        self.machine.backups().iter().flat_map(|backup| {
            let (name, age_ms) =
                (&backup.name, self.clock.wall.0.saturating_sub(backup.stored_unix_ms));
            let stale = || Alarm::BackupStale { name: name.clone(), error: backup.error.clone() };
            let failed = || Alarm::BackupFailed {
                name: name.clone(),
                error: backup.verification_error.clone(),
            };
            [
                (age_ms > BACKUP_STALE_MS).then(stale),
                (!backup.verification_error.is_empty()).then(failed),
            ]
            .into_iter()
            .flatten()
        })
    }

    fn memory_full_in_s(&self) -> Option<u64> {
        self.memory_trend.full_in_s(
            self.clock.elapsed,
            &self.machine.memory(),
            self.config.autocompact.is_some(),
        )
    }

    pub fn status(&self) -> Status {
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let (store, conf) = (self.raft.store(), self.raft.conf());
        let (snapshot_index, snapshot_bytes) = self.snapshots.newest();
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
            has_quorum_contact: self.has_majority(),
            transferring_leadership: self.is_transferring_leadership(),
            snapshot_progress: self.fetch.progress(),
            disk_free: self.space.free(),
            log_file_bytes: self.log.file_bytes(),
            log_segments: self.log.segments(),
            archived_records: self.machine.archived_records(),
            record_file_bytes: self.records.stored_bytes(),
            scrubbed_bytes: self.scrubber.scrubbed_bytes(),
            repaired_files: self.scrubber.repaired_files(),
            snapshot_index,
            snapshot_bytes,
            snapshot_running: self.snapshots.is_writing(),
            queued: self.requests.queued(),
            proposed: self.requests.proposed(),
            waiting: self.requests.waiting(),
            leader_changes: self.leader_tracker.changes(),
            refused_messages: self.inbox.invalid_count(),
            memory_full_in_s: self.memory_full_in_s(),
            alarms: self.all_alarms(),
        }
    }

    /// Judges the health of the cluster from what this member knows. Sends no message.
    pub fn health(&self) -> Health {
        let (own, conf) = (self.config.member, self.raft.conf());
        let live =
            self.machine.members().filter(|record| record.is_live()).map(|record| record.id.0);
        let ids: BTreeSet<u64> = conf.voters.iter().copied().chain(live).chain([own.0]).collect();
        let view = |id: MemberId| {
            let is_connected = view!(self).is_connected(id);
            let (unheard, alarms) = match self.links.stats(id) {
                _ if id == own => (view!(self).unheard_voters(), self.alarm_texts()),
                Some(stats) if is_connected => (stats.unheard.clone(), stats.alarms.clone()),
                _ => Default::default(),
            };
            let (name, is_voter) = (view!(self).name_of(id), conf.voters.contains(&id.0));
            MemberView {
                id,
                name,
                is_voter,
                is_connected,
                is_synced: view!(self).is_synced(id),
                unheard,
                alarms,
            }
        };
        // A member that joins knows the leader before it knows any voter.
        let leader = self.raft.leader().filter(|_| self.has_majority() && !conf.voters.is_empty());
        assess(leader, ids.into_iter().map(MemberId).map(view).collect())
    }

    /// The kind and the text of the worst alarms, within the limits of a peer message.
    fn alarm_texts(&self) -> Vec<(ProblemKind, String)> {
        let mut alarms = self.all_alarms();
        alarms.sort_by_key(|alarm| std::cmp::Reverse(alarm.kind().level()));
        let text = |alarm: &Alarm| {
            let text = alarm.to_string();
            text.char_indices()
                .take_while(|(at, c)| at + c.len_utf8() <= TEXT_MAX)
                .map(|(_, c)| c)
                .collect()
        };
        alarms.iter().take(ALARMS_MAX).map(|alarm| (alarm.kind(), text(alarm))).collect()
    }

    /// Sends the stats if they are due, or if a member's standing has changed.
    pub(super) fn send_stats(&mut self) {
        let now = self.clock.elapsed;
        let synced = self.synced.ids().filter(|_| self.lead.is_some());
        let space = self.space_level();
        let lists =
            [synced.map(|id| id.0).take(MEMBERS_MAX).collect(), view!(self).unheard_voters()];
        if !self.timers.fire_if_due(Timer::SendStats, now)
            && (&lists, space) == (&self.sent_stats.0, self.sent_stats.1)
        {
            return;
        }
        self.sent_stats = (lists.clone(), space);
        let [synced, unheard] = lists;
        let strangers: Vec<_> = self
            .links
            .problems()
            .map(|(id, _)| id)
            .filter(|id| !view!(self).is_known(*id))
            .collect();
        self.links.expire_problems(&strangers, now);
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
            alarms: self.alarm_texts(),
            synced,
            unheard,
            checksums: self.comparison.report(),
            confirmed: self.comparison.confirmed(),
            sync_ms: self.disk.sync_ms(),
            record_files: self.records.synced_files(&self.machine),
            history: self.forks.history().epochs().last().copied().into_iter().collect(),
        };
        for peer in self.links.ids() {
            self.outbox.enqueue(peer, Lane::Messages, &PeerMessage::Stats { stats: stats.clone() });
        }
    }

    fn peer_alarms(&self) -> Vec<Alarm> {
        let view = view!(self);
        let skewed = self.links.iter().filter(|(_, link)| link.is_skewed());
        let skewed = skewed
            .map(|(id, link)| Alarm::ClockSkew { member: view.name_of(id), ms: link.skew_ms() });
        let problems = self.links.problems().filter(|(id, _)| !view.is_removed(*id));
        let problems = problems.map(|(id, reason)| Alarm::Peer {
            member: view.name_of(id),
            reason: reason.to_owned(),
        });
        let cloned = self.links.iter().filter(|(_, link)| link.has_clone(view.now()));
        let cloned = cloned.map(|(id, _)| Alarm::Duplicate { member: view.name_of(id) });
        let unreadable = self.links.iter().filter_map(|(id, link)| {
            let message = link.unreadable()?;
            Some(Alarm::UnreadableMessage {
                member: view.name_of(id),
                release: link.hello().release.clone(),
                message,
            })
        });
        skewed.chain(problems).chain(cloned).chain(unreadable).collect()
    }

    /// The status of every member in the table, as this member sees it.
    fn peer_statuses(&self) -> Vec<PeerStatus> {
        let now = self.clock.elapsed;
        let conf = self.raft.conf();
        self.machine
            .members()
            .filter(|r| {
                r.is_live() || conf.voters.contains(&r.id.0) || conf.learners.contains(&r.id.0)
            })
            .map(|r| {
                let link = self.links.get(r.id);
                let last_contact_ms = link.map(|l| now.saturating_sub(l.last_message_at()));
                let mut record = r.clone();
                // The table learns of another release a moment after the member has connected.
                let own = (r.id == self.config.member)
                    .then_some((&self.config.release, self.config.cluster_version));
                let running =
                    own.or(link.map(|it| (&it.hello().release, it.hello().cluster_version)));
                if let Some((release, version)) = running.filter(|_| r.has_registered()) {
                    // A newer version counts only once it is registered.
                    (record.release, record.cluster_version) =
                        (release.as_str().into(), version.min(r.cluster_version));
                }
                record.release = without_build(&record.release).into();
                PeerStatus {
                    record,
                    is_connected: view!(self).is_connected(r.id),
                    is_synced: view!(self).is_synced(r.id),
                    last_contact_ms,
                    matched: self
                        .lead
                        .as_ref()
                        .and_then(|_| self.raft.progress(r.id))
                        .map(|p| p.matched),
                    stats: link.and_then(Link::stats).cloned(),
                    skew_ms: link.map_or(0, Link::skew_ms),
                    checksum: self.comparison.disputed_checksum(r.id),
                }
            })
            .collect()
    }
}
