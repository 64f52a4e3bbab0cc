//! The status of a member, for its callers, for operators and for the other members.

use std::sync::Arc;

use super::leading::LeaderState;
use super::links::Link;
use super::timers::Timer;
use super::{MESSAGE_BYTES, Member, records};
use crate::clock::Millis;
use crate::disk::Disk;
use crate::effects::{Alarm, PeerStatus, Role, Status};
use crate::free_space::SpaceLevel;
use crate::health::{Health, MemberView, ProblemKind, assess};
use crate::peer::{ALARMS_MAX, Lane, MEMBERS_MAX, PeerMessage, PeerStats, TEXT_MAX};
use crate::raft_storage::all_members;
use raft::StateRole;
use raft::eraftpb::{Entry, EntryType};
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{
    Index, Machine, MemberId, MemberRecord, MemoryLevel, SessionId, WallTime, v1, without_build,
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

/// The part of a member's stats whose changes are sent at once.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Standing {
    space: SpaceLevel,
    synced: Vec<u64>,
    unheard: Vec<u64>,
}

impl<D: Disk> Member<D> {
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Reads applied entries from `index` on, about one message full, for a backup. Returns `None`
    /// if the log does not have that entry, and an empty list if it is the next one to be applied.
    pub fn applied_entries(&self, index: u64) -> Option<Vec<v1::LogEntry>>
    where
        D: Clone,
    {
        let store = self.raft.store();
        let end = self.machine.position().index.0 + 1;
        if index == end {
            return Some(Vec::new());
        }
        if !(store.first_index()..end).contains(&index) {
            return None;
        }

        // The scrubber finds and repairs any damage. Until then, other members have the entry.
        let term_of = |index| store.term_of(index);
        let entries = self
            .log
            .read(&mut self.disk.clone(), index, end, MESSAGE_BYTES as usize, term_of)
            .ok()?;
        if entries.is_empty() {
            return None;
        }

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
        Some(entries.into_iter().map(to_message).collect())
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
        let own = self.config.member.0;
        let conf = self.raft.conf();
        let is_promoted = conf.voters_outgoing.is_empty() || conf.voters_outgoing.contains(&own);
        conf.voters.contains(&own) && is_promoted && self.torn_log.is_none()
    }

    /// Whether the state has this start of the member. If a majority has started with it, the state
    /// then has that restart too, because a leader logs it first.
    pub fn has_registered_start(&self) -> bool {
        let record = self.machine.member(self.config.member);
        record.is_some_and(|record| record.boots == self.registration.boots())
    }

    /// Whether a transaction that is submitted now may find the cluster waiting for its backups.
    pub fn may_await_backups(&self) -> bool {
        if self.machine.backups().is_empty() {
            return false;
        }
        let is_current =
            self.raft.leader().is_some() && self.machine.position().term.0 == self.raft.term();
        self.machine.awaits_backups() || !is_current || !self.has_registered_start()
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

    /// All current alarms of this member: the recorded ones, and those that follow from its state.
    fn all_alarms(&self) -> Vec<Alarm> {
        let mut alarms = [&self.alarms[..], &self.server_alarms, &self.peer_alarms()].concat();
        alarms.retain(|alarm| {
            !matches!(alarm, Alarm::TornTail { .. }) || self.clock.elapsed < TORN_TAIL_ALARM_MS
        });

        // Capacity.
        alarms.extend(self.disk_space_alarm());
        alarms.extend(self.memory_alarm());
        alarms.extend(self.machine.request_ids_full().map(|limit| Alarm::RequestIdsFull { limit }));

        // Agreement with the other members.
        alarms.extend(self.comparison.alarms(view!(self)));
        alarms.extend(self.forks.alarms(view!(self), self.has_majority()));
        alarms.extend(
            self.registration.caller().map(|name| Alarm::SecondCluster { caller: name.to_owned() }),
        );
        alarms.extend(self.torn_log.as_ref().and_then(|torn| torn.alarm(view!(self))));
        alarms.extend(self.restore_alarm());
        alarms.extend(self.fork_alarm());
        alarms.extend(self.first_start_alarm().into_iter().chain(self.rejoin_alarms()));

        // Files, backups and the disk.
        alarms.extend(self.scrubber.alarms().chain(self.records.alarm(&self.machine)));
        alarms.extend(self.backup_alarms());
        alarms.extend(self.disk.slow_sync_ms().map(|ms| Alarm::SlowDisk { ms }));
        alarms
    }

    /// The most serious alarm about free disk space, if any.
    fn disk_space_alarm(&self) -> Option<Alarm> {
        let free = self.space.free();
        let reserve = self.config.disk_reserve_bytes;
        let record_reserve = records::reserve(view!(self));
        let snapshot_bytes = self.snapshots.newest().bytes;

        if self.disk_full() {
            Some(Alarm::DiskFull { free, reserve })
        } else if free < record_reserve {
            Some(Alarm::DiskFullForRecords { free, reserve: record_reserve })
        } else if free / 2 < record_reserve {
            Some(Alarm::DiskLow { free, reserve: record_reserve })
        } else if free.saturating_sub(snapshot_bytes) < reserve.saturating_mul(DISK_LOW_RESERVES) {
            Some(Alarm::DiskLow { free, reserve })
        } else {
            None
        }
    }

    fn memory_alarm(&self) -> Option<Alarm> {
        let memory = self.machine.memory();
        let level = memory.level();
        (level > MemoryLevel::Normal).then(|| Alarm::Memory {
            level,
            used: memory.used,
            limit: memory.hard,
            largest: self.machine.largest_memory_use(),
            full_in_s: self.memory_full_in_s(),
        })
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

        if machine.awaits_resume() && self.copy_revision().is_none() {
            return Some(Alarm::Restored);
        }

        let undecided_ms = self.clock.wall.0.abs_diff(machine.settle_undecided_at()?.0);
        (undecided_ms < SETTLING_ALARM_MS).then_some(Alarm::Settling)
    }

    /// The alarm about the most serious fork. One decision ends them all.
    fn fork_alarm(&self) -> Option<Alarm> {
        let fork = self.machine.open_forks().max_by_key(|fork| fork.state)?;
        let mut others = self.machine.backups().iter().filter(|it| *it.location != *fork.location);
        let uncompared = others.find(|backup| backup.awaited || !backup.checks_starts);

        Some(Alarm::BackupForked {
            location: fork.location.to_string(),
            chain: fork.chain.to_string(),
            cluster_token: self.config.cluster_token.clone(),
            state: fork.state,
            uncompared: uncompared.map(|backup| backup.location.clone()),
        })
    }

    fn backup_alarms(&self) -> impl Iterator<Item = Alarm> {
        self.machine.backups().iter().flat_map(|backup| {
            let name = &backup.name;
            let age_ms = self.clock.wall.0.saturating_sub(backup.stored_unix_ms);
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

    /// This member's current role, log, files, queues and alarms, for operators and metrics.
    pub fn status(&self) -> Status {
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let store = self.raft.store();
        let conf = self.raft.conf();
        let snapshot = self.snapshots.newest();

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
            snapshot_index: snapshot.index,
            snapshot_bytes: snapshot.bytes,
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
        let own = self.config.member;
        let conf = self.raft.conf();
        let live =
            self.machine.members().filter(|record| record.is_live()).map(|record| record.id.0);
        let ids: BTreeSet<u64> = conf.voters.iter().copied().chain(live).chain([own.0]).collect();

        // A peer's last report counts only while the peer is connected.
        let member_view = |id: MemberId| {
            let is_connected = view!(self).is_connected(id);
            let (unheard, alarms) = match self.links.stats(id) {
                _ if id == own => (view!(self).unheard_voters(), self.alarm_texts()),
                Some(stats) if is_connected => (stats.unheard.clone(), stats.alarms.clone()),
                _ => Default::default(),
            };
            MemberView {
                id,
                name: view!(self).name_of(id),
                is_voter: conf.voters.contains(&id.0),
                is_connected,
                is_synced: view!(self).is_synced(id),
                unheard,
                alarms,
            }
        };

        // A member that joins knows the leader before it knows any voter.
        let leader = self.raft.leader().filter(|_| self.has_majority() && !conf.voters.is_empty());
        assess(leader, ids.into_iter().map(MemberId).map(member_view).collect())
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

    /// Sends this member's stats to all peers. That happens periodically, and at once if its
    /// standing changes: its disk space, the synced members, or the voters that it cannot hear.
    pub(super) fn send_stats(&mut self) {
        let now = self.clock.elapsed;
        // Only the leader reports which members are synced.
        let synced = self.synced.ids().filter(|_| self.lead.is_some());
        let standing = Standing {
            space: self.space_level(),
            synced: synced.map(|id| id.0).take(MEMBERS_MAX).collect(),
            unheard: view!(self).unheard_voters(),
        };

        let is_due = self.timers.fire_if_due(Timer::SendStats, now);
        if !is_due && standing == self.sent_stats {
            return;
        }
        self.sent_stats = standing.clone();

        // The stats include the alarms, so first drop old problems with peers that are not members.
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
            synced: standing.synced,
            unheard: standing.unheard,
            checksums: self.comparison.report(),
            confirmed: self.comparison.confirmed(),
            sync_ms: self.disk.sync_ms(),
            record_files: self.records.synced_files(&self.machine),
            history: self.forks.history().epochs().last().copied().into_iter().collect(),
            has_older_backup: crate::peer::AppendedFlag(self.has_older_backup()),
        };

        for peer in self.links.ids() {
            self.outbox.enqueue(peer, Lane::Messages, &PeerMessage::Stats { stats: stats.clone() });
        }
    }

    /// The alarms about peers: clock skew, refused connections, clones and unreadable messages.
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
        let conf = self.raft.conf();
        let is_listed = |record: &&MemberRecord| {
            record.is_live()
                || conf.voters.contains(&record.id.0)
                || conf.learners.contains(&record.id.0)
        };
        self.machine
            .members()
            .filter(is_listed)
            .map(|record| self.peer_status(record.clone()))
            .collect()
    }

    /// Combines a member's row of the table with what its connection shows.
    fn peer_status(&self, mut record: MemberRecord) -> PeerStatus {
        let id = record.id;
        let link = self.links.get(id);

        // Show the running release. The table learns of it a moment after the member has connected.
        let running = if id == self.config.member {
            Some((&self.config.release, self.config.cluster_version))
        } else {
            link.map(Link::hello).map(|hello| (&hello.release, hello.cluster_version))
        };
        if let Some((release, version)) = running
            && record.has_registered()
        {
            record.release = release.as_str().into();
            // A newer version counts only once it is registered.
            record.cluster_version = version.min(record.cluster_version);
        }
        record.release = without_build(&record.release).into();

        let progress = if self.lead.is_some() { self.raft.progress(id) } else { None };
        PeerStatus {
            record,
            is_connected: view!(self).is_connected(id),
            is_synced: view!(self).is_synced(id),
            last_contact_ms: link
                .map(|link| self.clock.elapsed.saturating_sub(link.last_message_at())),
            matched: progress.map(|progress| progress.matched),
            stats: link.and_then(Link::stats).cloned(),
            skew_ms: link.map_or(0, Link::skew_ms),
            checksum: self.comparison.disputed_checksum(id),
            has_older_backup: match link.and_then(Link::stats) {
                Some(stats) => stats.has_older_backup.0,
                None => id == self.config.member && self.has_older_backup(),
            },
        }
    }

    /// Notes a backup process that can replay the log up to `cluster_version`. If that is older
    /// than this release's, all members show it until the result is dropped.
    pub fn note_backup(&self, cluster_version: u16) -> Option<Arc<()>> {
        (cluster_version < self.config.cluster_version).then(|| self.older_backups.clone())
    }

    fn has_older_backup(&self) -> bool {
        Arc::strong_count(&self.older_backups) > 1
    }
}
