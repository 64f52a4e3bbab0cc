//! Keeps the record files that the state refers to, and reads them for replies.
//!
//! # Durability
//!
//! Applying the log produces each file, and a replay produces it again. So no reply waits for a
//! file to be written. But a snapshot replaces that part of the log, and therefore waits: this
//! member finishes its own snapshot, or installs that of a peer, only when it has synced the files.
//!
//! # Repair
//!
//! A file that is missing or lacks records is merged with the copies of the peers, one after the
//! other, until it is complete. Callers wait for that briefly. A record counts as lost only when
//! every other voter has responded without it. While a voter is away, callers get an error that
//! they can retry.
//!
//! # Space
//!
//! A file is removed when the state no longer refers to it, and rewritten when more than half of it
//! is dead. Older snapshots do not hold it back, because the log leads from them to this state.
//! Only a running backup does.
//!
//! New records are accepted while a majority of the voters has space for them. A voter without
//! space leaves a new file to the others, once a majority has reported that it is synced there. So
//! its space is left for the log. It serves such results from the copy of a peer, and fetches the
//! files when it has space again.
//!
//! # Erasure
//!
//! At regular intervals, every file that may have a dead record is rewritten, however few there
//! are. `Member::erase` does the same for the log and the snapshots.

use super::cluster_view::ClusterView;
use super::outbox::Outbox;
use crate::config::has_bug;
use crate::effects::{AdmissionError, Alarm, Completion};
use crate::free_space::SpaceLevel;
use crate::job::Job;
use crate::peer::{Lane, PeerMessage, PeerStats};
use crate::record_file::{FILE_BYTES_MAX, RecordJob, RecordJobOutput};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tenure_machine::{
    ApplyOutput, FinishedRecord, LogTime, Machine, MemberId, NameHash, RecordFile, Reply, Revision,
    Txn,
};

/// How many files are fetched at a time, and how long a peer may take for one.
const FETCHES_MAX: usize = 4;
const FETCH_MS: u64 = 3_000;
/// How many files may wait to be read for peers.
const SENDS_MAX: usize = 4 * FETCHES_MAX;
/// The total size of the records that replies may wait for.
const READ_BYTES_MAX: u64 = 256 << 20;
/// How long a caller waits for a repair.
const REPAIR_WAIT_MS: u64 = 2_000;
/// How often repairs that found no peer are tried again.
const RETRY_MS: u64 = 2_000;
/// After this time, peers that lacked a record are asked again.
const ASK_AGAIN_MS: u64 = 600_000;
/// How long a member without space keeps a new file in memory, until the others have synced it.
const HOLD_MS: u64 = 5_000;
/// How many changed files one poll examines, and how many of their jobs may be queued.
const CLEANUPS_MAX: usize = 8;
/// With this many unwritten files in memory, the member accepts no more records.
const UNWRITTEN_MAX: usize = 64;

#[derive(Default)]
pub(super) struct RecordFiles {
    stored: BTreeMap<u64, StoredFile>,
    /// The sum of the lengths in `stored`.
    stored_bytes: u64,
    /// The encoded records of the files that are not synced yet.
    unwritten: BTreeMap<u64, Arc<[Vec<u8>]>>,
    writing: BTreeSet<u64>,
    /// Files whose index has changed since they were last examined.
    changed: BTreeSet<u64>,
    /// The number of running jobs that compact or remove a file.
    cleanups: usize,
    /// Each running backup has a clone.
    pin: Arc<()>,
    /// Files that may have dead records, and the log time of the last erasure.
    dirty: BTreeSet<u64>,
    erased_at: LogTime,
    /// Files from before a rejoin, which no state has confirmed yet.
    unverified: BTreeSet<u64>,
    /// The disk space, and whether a fetched snapshot waits for its files, as of the last poll.
    space: SpaceLevel,
    is_installing: bool,
    /// Since when unwritten files have waited in vain for the others to sync them.
    held_since: Option<u64>,

    repairs: BTreeMap<u64, Repair>,
    /// The order in which files are fetched. It is refilled from `repairs` at `retry_at`.
    queue: VecDeque<u64>,
    retry_at: u64,
    fetches: BTreeMap<u64, Fetch>,
    /// The number of copies merged so far.
    merges: u64,
    /// The number of running jobs that read a file for a peer.
    sends: usize,

    /// The reads that wait for a job, and for a repair, by ticket number.
    reading: BTreeMap<u64, PendingRead>,
    blocked: BTreeMap<u64, PendingRead>,
    /// The sum of their `bytes`.
    read_bytes: u64,
    /// Jobs for the end of this poll.
    jobs: Vec<Job>,
    /// A line about each file that was repaired, for the log of the process.
    repaired: Vec<String>,
}

struct StoredFile {
    len: u64,
    /// The file is compacted when it has fewer live bytes than this.
    compact_below: u64,
}

/// A file that is missing or lacks records.
struct Repair {
    index: Arc<RecordFile>,
    /// The peers whose copies have not completed it, and when the last one arrived.
    merged: BTreeSet<MemberId>,
    merged_at: u64,
    /// After each failed fetch, the next peer is asked.
    failures: usize,
    /// The peers that could not read their copies.
    unreadable_at: BTreeSet<MemberId>,
    /// Why the latest job on the local file has failed.
    error: Option<String>,
    /// Whether the member has left the file to the others, so that its absence is not damage.
    is_skipped: bool,
}

#[derive(PartialEq)]
enum Fetch {
    Requested { at: u64 },
    Merging,
}

/// A caller that waits for archived records.
#[derive(Default)]
struct PendingRead {
    /// The reply that refers to them. `None` for `Member::read_records`.
    reply: Option<Reply>,
    /// The files that remain to be read, the last one first, each with the name of one record.
    wanted: Vec<(u64, Option<NameHash>)>,
    /// About how large the named records are.
    bytes: u64,
    found: Vec<FinishedRecord>,
    /// What was intact in the file that is being repaired.
    partial: Vec<FinishedRecord>,
    /// `RecordFiles::merges` when the running job was issued.
    merges: u64,
    /// When the caller stops waiting for repairs.
    deadline: Option<u64>,
}

impl PendingRead {
    fn waits_for(&self, file: u64) -> bool {
        self.wanted.last().is_some_and(|(wanted, _)| *wanted == file)
    }
}

/// The record files at the start of a backup. They keep all their records until this is dropped.
pub struct RecordPin {
    _guard: Arc<()>,
    indexes: BTreeMap<u64, Arc<RecordFile>>,
    revision: Revision,
    stamp: LogTime,
}

impl RecordPin {
    /// The ids of the files that a later snapshot may need. `current` has the existing ones.
    pub fn files(&self, mut current: BTreeSet<u64>) -> BTreeSet<u64> {
        current.retain(|file| *file > self.revision.0);
        current.extend(self.indexes.keys());
        current
    }

    /// The records of a file, without what was deleted or had expired when the backup began.
    pub fn live_records(&self, file: u64, records: Vec<FinishedRecord>) -> Vec<FinishedRecord> {
        let Some(index) = self.indexes.get(&file) else { return records };
        records.iter().filter_map(|record| index.live_part_at(record, self.stamp)).collect()
    }
}

impl RecordFiles {
    pub(super) fn set_stored(&mut self, file: u64, len: u64) {
        let old = self.stored.insert(file, StoredFile { len, compact_below: len / 2 });
        self.stored_bytes = self.stored_bytes + len - old.map_or(0, |old| old.len);
        self.changed.insert(file);
    }

    /// Takes the new and the changed files of an applied entry.
    pub(super) fn applied(&mut self, output: &mut ApplyOutput) {
        // The creation of a file is its first change.
        let mut created: BTreeSet<u64> = output.archived.iter().map(|(file, _)| *file).collect();
        self.unwritten
            .extend(output.archived.drain(..).map(|(file, encoded)| (file, encoded.into())));
        for file in output.changed_files.drain(..) {
            if !created.remove(&file) {
                self.dirty.insert(file);
            }
            self.changed.insert(file);
            // The missing records may no longer be needed.
            self.repairs.entry(file).and_modify(|repair| repair.merged.clear());
        }
    }

    /// Like `applied`, at a start. A file with its final name is synced.
    pub(super) fn replayed(&mut self, output: &mut ApplyOutput) {
        output.archived.retain(|(file, _)| !self.stored.contains_key(file));
        self.applied(output);
    }

    pub(super) fn replay_ended(&mut self, machine: &Machine) {
        self.unwritten.retain(|file, _| machine.record_file(*file).is_some());
        self.erased_at = machine.stamp();
        self.fetch_missing(machine);
        if machine.cluster() == 0 {
            self.unverified = self.stored.keys().copied().collect();
        }
    }

    pub(super) fn stored_files(&self) -> impl Iterator<Item = u64> {
        self.stored.keys().copied()
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub(super) fn is_repairing(&self, file: u64) -> bool {
        self.repairs.contains_key(&file)
    }

    pub(super) fn take_repaired(&mut self) -> Vec<String> {
        std::mem::take(&mut self.repaired)
    }

    pub(super) fn pin(&self, machine: &Machine) -> RecordPin {
        let indexes = machine.record_files().map(|(file, index)| (file, index.clone())).collect();
        RecordPin {
            _guard: self.pin.clone(),
            indexes,
            revision: machine.revision(),
            stamp: machine.stamp(),
        }
    }

    /// Starts to fetch the files that a state refers to and that this member lacks, and to verify
    /// the files from before a rejoin.
    pub(super) fn fetch_missing(&mut self, machine: &Machine) {
        self.state_replaced();
        for (file, index) in machine.record_files() {
            let is_here = self.stored.contains_key(&file) || self.unwritten.contains_key(&file);
            if !is_here || self.unverified.contains(&file) {
                self.add_repair(file, index);
            }
        }
    }

    /// Examines all files again, because a snapshot replaces the state.
    pub(super) fn state_replaced(&mut self) {
        self.changed.extend(self.stored.keys().chain(self.repairs.keys()));
        self.dirty.extend(self.stored.keys());
    }

    pub(super) fn add_repair(&mut self, file: u64, index: &Arc<RecordFile>) {
        self.repairs.entry(file).or_insert_with(|| {
            self.queue.push_back(file);
            Repair {
                index: index.clone(),
                merged: BTreeSet::new(),
                merged_at: 0,
                failures: 0,
                unreadable_at: BTreeSet::new(),
                error: None,
                is_skipped: false,
            }
        });
    }

    /// Fetches a file before all others.
    fn hurry(&mut self, file: u64) {
        self.queue.retain(|queued| *queued != file);
        self.queue.push_front(file);
    }

    pub(super) fn set_unreadable(&mut self, file: u64, peer: MemberId) {
        if let Some(repair) = self.repairs.get_mut(&file) {
            repair.unreadable_at.insert(peer);
        }
    }

    /// Whether this member has synced every record that it needs and that `peer` can read, or may
    /// leave it to the others.
    pub(super) fn has_all_of(&self, view: ClusterView<'_>, peer: MemberId) -> bool {
        let is_done = |(file, it): (&u64, &Repair)| {
            it.merged.contains(&peer)
                || it.unreadable_at.contains(&peer)
                || self.may_skip(view, *file)
        };
        self.unwritten.is_empty() && self.repairs.iter().all(is_done)
    }

    /// This member has synced all files with an id above the first number, and up to the second.
    pub(super) fn synced_files(&self, machine: &Machine) -> (u64, u64) {
        let newest_missing = self.repairs.keys().next_back().copied().unwrap_or(0);
        (newest_missing, self.unsynced_from().map_or(machine.revision().0, |from| from.0 - 1))
    }

    /// Whether this member has no space for a file that a majority has without it.
    fn may_skip(&self, view: ClusterView<'_>, file: u64) -> bool {
        let has_file = |stats: &PeerStats| {
            let (after, until) = stats.record_files;
            after < file && file <= until
        };
        self.space < SpaceLevel::Enough
            && !self.stored.contains_key(&file)
            && is_majority_of_others(view, has_file)
    }

    /// Whether the disk has space for a file that is being repaired. The last space is for copies
    /// that replace a damaged file, or without which this member cannot catch up.
    fn may_store(&self, view: ClusterView<'_>, file: u64) -> bool {
        match self.space {
            SpaceLevel::Enough => true,
            SpaceLevel::NoRecords => {
                self.stored.contains_key(&file)
                    || (self.is_installing && !self.may_skip(view, file))
            }
            SpaceLevel::Full => false,
        }
    }

    /// Drops the unwritten files that this member may skip. Returns whether the rest should stay in
    /// memory for now, because the others will soon have them too.
    fn leave_to_others(&mut self, view: ClusterView<'_>) -> bool {
        if self.unwritten.is_empty()
            || self.space == SpaceLevel::Enough
            || !is_majority_of_others(view, |stats| stats.space() == SpaceLevel::Enough)
        {
            self.held_since = None;
            return false;
        }
        let waiting = self.unwritten.keys().copied().filter(|file| !self.writing.contains(file));
        for file in waiting.filter(|file| self.may_skip(view, *file)).collect::<Vec<_>>() {
            self.unwritten.remove(&file);
            self.held_since = None;
            view.machine()
                .record_file(file)
                .into_iter()
                .for_each(|index| self.add_repair(file, index));
            self.repairs.entry(file).and_modify(|repair| repair.is_skipped = true);
        }
        view.now() < *self.held_since.get_or_insert(view.now()) + HOLD_MS
    }

    /// Begins an erasure if the log time has entered a new interval, and returns whether it has.
    /// Restarts do not delay that.
    pub(super) fn begin_erasure(&mut self, now: LogTime, interval_ms: u64) -> bool {
        if std::mem::replace(&mut self.erased_at, now).0 / interval_ms == now.0 / interval_ms {
            return false;
        }
        for file in &self.dirty {
            self.stored.entry(*file).and_modify(|stored| stored.compact_below = u64::MAX);
            self.changed.insert(*file);
        }
        true
    }

    /// The revision that created the oldest file that is not synced yet.
    pub(super) fn unsynced_from(&self) -> Option<Revision> {
        self.unwritten.keys().next().copied().map(Revision)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.unwritten.len() >= UNWRITTEN_MAX
    }

    fn write(&mut self, syncs: bool) {
        for (&file, encoded) in &self.unwritten {
            if self.writing.insert(file) {
                self.jobs.push(Job::Records {
                    file,
                    job: RecordJob::Write { encoded: encoded.clone(), syncs },
                });
            }
        }
    }

    fn write_done(&mut self, file: u64, len: Option<u64>) {
        self.writing.remove(&file);
        if let Some(len) = len {
            self.unwritten.remove(&file);
            self.repairs.remove(&file);
            self.unverified.remove(&file);
            self.set_stored(file, len);
        }
    }

    /// Examines up to `max` changed files, and removes or compacts them. Returns whether it should
    /// be called again at once.
    fn clean_up(&mut self, machine: &Machine, max: usize) -> bool {
        for _ in 0..max {
            if self.cleanups >= max || Arc::strong_count(&self.pin) > 1 {
                return false;
            }
            let Some(file) = self.changed.pop_first() else { return false };
            // The state has not reached this file yet.
            if file > machine.revision().0 {
                continue;
            }
            let job = match (machine.record_file(file), self.stored.get_mut(&file)) {
                (None, _) => {
                    self.repairs.remove(&file);
                    RecordJob::Remove
                }
                (Some(index), Some(stored)) if index.live_bytes() < stored.compact_below => {
                    stored.compact_below = index.live_bytes() / 2;
                    RecordJob::Compact { index: index.clone() }
                }
                (Some(_), _) => continue,
            };
            self.cleanups += 1;
            self.dirty.remove(&file);
            self.jobs.push(Job::Records { file, job });
        }
        true
    }

    fn compaction_done(
        &mut self,
        file: u64,
        index: &Arc<RecordFile>,
        output: Option<RecordJobOutput>,
    ) {
        self.cleanups -= 1;
        let Some(stored) = self.stored.get_mut(&file) else { return };
        match &output {
            Some(output) => {
                self.stored_bytes = self.stored_bytes + output.len - stored.len;
                stored.len = output.len;
            }
            None => {
                stored.compact_below = stored.len / 2;
                self.dirty.insert(file);
            }
        }

        if output.is_some_and(|output| index.count_missing(&output.records, None) > 0) {
            self.add_repair(file, index);
        }
        self.changed.insert(file);
    }

    fn removal_done(&mut self, file: u64, is_done: bool) {
        self.cleanups -= 1;
        if is_done {
            self.stored_bytes -= self.stored.remove(&file).map_or(0, |old| old.len);
        } else {
            self.changed.insert(file);
        }
    }

    // Reads.

    /// Starts to read one record of a file, or all, for the caller with this ticket number.
    pub(super) fn read(
        &mut self,
        view: ClusterView<'_>,
        ticket: u64,
        file: u64,
        only: Option<NameHash>,
        outbox: &mut Outbox,
    ) {
        self.start_read(view, ticket, None, vec![(file, only)], outbox);
    }

    /// Holds back the replies that refer to archived records.
    pub(super) fn resolve_replies(&mut self, view: ClusterView<'_>, outbox: &mut Outbox) {
        for (number, reply) in outbox.take_replies_if(|reply| !reply.record_refs().is_empty()) {
            let wanted =
                reply.record_refs().iter().map(|record| (record.file, Some(record.name))).collect();
            self.start_read(view, number, Some(reply), wanted, outbox);
        }
    }

    fn start_read(
        &mut self,
        view: ClusterView<'_>,
        number: u64,
        reply: Option<Reply>,
        wanted: Vec<(u64, Option<NameHash>)>,
        outbox: &mut Outbox,
    ) {
        let bytes = wanted
            .iter()
            .filter_map(|&(file, only)| Some(view.machine().record_file(file)?.bytes_of(&only?)))
            .sum();
        if self.reading.len() + self.blocked.len() >= view.config().max_queued
            || self.read_bytes > READ_BYTES_MAX
        {
            return outbox.complete(number, refusal(reply.as_ref(), AdmissionError::Overloaded));
        }
        self.read_bytes += bytes;
        self.continue_read(
            view,
            number,
            PendingRead { reply, wanted, bytes, ..PendingRead::default() },
            outbox,
        );
    }

    fn continue_read(
        &mut self,
        view: ClusterView<'_>,
        ticket: u64,
        mut read: PendingRead,
        outbox: &mut Outbox,
    ) {
        read.wanted.retain(|(file, only)| only.is_none() || !view.machine().is_in_store(*file));
        let Some(&(file, only)) = read.wanted.last() else {
            return self.finish_read(view, ticket, read, outbox);
        };
        let unwritten = self.unwritten.get(&file).cloned();
        read.merges = self.merges;
        self.reading.insert(ticket, read);
        self.jobs.push(Job::Records { file, job: RecordJob::Read { ticket, only, unwritten } });
    }

    /// Continues a caller's read after a job has read one of its files. If records are missing from
    /// the file, starts a repair. `result` is `None` after an IO error, which proves no loss.
    fn read_done(
        &mut self,
        view: ClusterView<'_>,
        ticket: u64,
        result: Option<Vec<FinishedRecord>>,
        outbox: &mut Outbox,
    ) {
        let mut read = self.reading.remove(&ticket).expect("a read stays until its job is done");
        let &(file, only) = read.wanted.last().expect("the job was for it");
        let is_readable = result.is_some();
        read.partial = result.unwrap_or_default();

        if let Some(index) = view.machine().record_file(file)
            && index.count_missing(&read.partial, only) > 0
        {
            // The file may be a copy from another cluster.
            read.partial.retain(|record| index.live_part(record).is_some());
            self.add_repair(file, index);

            // If a peer may have the missing records, wait briefly for the repair.
            if self.source_of(view, file).is_some() {
                self.hurry(file);
                read.deadline.get_or_insert(view.now() + REPAIR_WAIT_MS);
                self.blocked.insert(ticket, read);
                return;
            }
            let has_merged_since = read.merges != self.merges;
            if has_merged_since {
                // A repair may have added the record after the job ran, so read the file again.
                return self.continue_read(view, ticket, read, outbox);
            }
            if !self.have_all_voters_responded(view, file) {
                // An absent voter may have them, so the read ends incomplete and can be retried.
                return self.finish_read(view, ticket, read, outbox);
            }
        }
        if !is_readable {
            return self.finish_read(view, ticket, read, outbox);
        }

        // Any record that is still missing is lost. Continue with the next file.
        read.wanted.pop();
        read.found.append(&mut read.partial);
        self.continue_read(view, ticket, read, outbox);
    }

    fn finish_read(
        &mut self,
        view: ClusterView<'_>,
        number: u64,
        read: PendingRead,
        outbox: &mut Outbox,
    ) {
        self.read_bytes -= read.bytes;
        let is_final = read.wanted.is_empty();
        let completion = match read.reply {
            None => Completion::Records { records: [read.found, read.partial].concat(), is_final },
            Some(reply)
                if is_final && !reply.names_in_store(&read.found, view.machine()).is_empty() =>
            {
                Completion::NeedsStore { reply, records: read.found }
            }
            Some(mut reply) if is_final => {
                reply.resolve(&read.found, view.machine());
                Completion::Done(reply)
            }
            Some(reply) => refusal(Some(&reply), AdmissionError::ResultUnavailable),
        };
        outbox.complete(number, completion);
    }

    // Repairs.

    /// The next peer to ask for a file. The leader comes first, because others may be behind.
    fn source_of(&self, view: ClusterView<'_>, file: u64) -> Option<MemberId> {
        let repair = self.repairs.get(&file)?;
        let is_useful =
            |peer: &MemberId| may_supply_records(view, *peer) && !repair.merged.contains(peer);
        let mut peers: Vec<MemberId> = view.links().ids().filter(is_useful).collect();
        peers.sort_by_key(|peer| view.raft().leader() != Some(*peer));
        peers.get(repair.failures.checked_rem(peers.len())?).copied()
    }

    fn have_all_voters_responded(&self, view: ClusterView<'_>, file: u64) -> bool {
        let conf = view.raft().conf();
        let mut voters = conf.voters.iter().chain(&conf.voters_outgoing).copied().map(MemberId);
        voters.all(|voter| voter == view.own() || self.repairs[&file].merged.contains(&voter))
    }

    /// Advances the repairs: looks for a copy of each incomplete file, a few files at a time.
    fn fetch_files(&mut self, view: ClusterView<'_>, outbox: &mut Outbox) {
        let now = view.now();

        // Requeue the files whose peer has not responded in time.
        let is_late = |_: &u64, fetch: &mut Fetch| match fetch {
            Fetch::Requested { at } => now >= *at + FETCH_MS,
            Fetch::Merging => false,
        };
        for (file, _) in self.fetches.extract_if(.., is_late) {
            self.repairs.entry(file).and_modify(|repair| repair.failures += 1);
            self.queue.push_back(file);
        }

        // Begin another pass over all repairs. After a while, the same peers are asked again.
        if self.queue.is_empty() && now >= self.retry_at {
            self.retry_at = now + RETRY_MS;
            self.queue.extend(self.repairs.keys());
            for repair in self.repairs.values_mut() {
                if now >= repair.merged_at + ASK_AGAIN_MS {
                    repair.merged.clear();
                }
            }
        }

        while self.fetches.len() < FETCHES_MAX
            && let Some(file) = self.queue.pop_front()
        {
            if !self.fetches.contains_key(&file) {
                self.start_fetch(view, file, outbox);
            }
        }
    }

    /// Tries the next source of a file: the copy on this disk, or that of a peer.
    fn start_fetch(&mut self, view: ClusterView<'_>, file: u64, outbox: &mut Outbox) {
        let own = view.own();
        if self.unverified.contains(&file) {
            // A merge with no bytes only checks the local copy.
            self.merge_file(view, own, file, &[]);
        } else if let Some(peer) = self.source_of(view, file) {
            // A copy that cannot be stored is worth fetching only for a waiting caller.
            if self.may_store(view, file) || self.blocked.values().any(|read| read.waits_for(file))
            {
                self.fetches.insert(file, Fetch::Requested { at: view.now() });
                outbox.enqueue(peer, Lane::Messages, &PeerMessage::GetRecordFile { file });
            }
        } else if self.space > SpaceLevel::Full
            && self.repairs.get(&file).is_some_and(|repair| !repair.merged.contains(&own))
        {
            // A read error may have passed, or an operator may have put a copy back.
            self.merge_file(view, own, file, &[]);
        }
    }

    /// Handles a peer's request. A member that is yet to write the file stays silent, because an
    /// empty response means that the records are lost.
    pub(super) fn send_file(&mut self, view: ClusterView<'_>, to: MemberId, file: u64) {
        let is_settled = !self.unwritten.contains_key(&file) && file <= view.machine().revision().0;
        if view.raft().is_configured(to) && is_settled && self.sends < SENDS_MAX {
            self.sends += 1;
            self.jobs.push(Job::Records { file, job: RecordJob::Send { to } });
        }
    }

    /// Handles a peer's response, even a late one.
    pub(super) fn merge_file(
        &mut self,
        view: ClusterView<'_>,
        from: MemberId,
        file: u64,
        bytes: &[u8],
    ) {
        let is_own = from == view.own();
        let is_valid = (is_own || may_supply_records(view, from)) && bytes.len() <= FILE_BYTES_MAX;
        let stores =
            if is_own { !self.unverified.contains(&file) } else { self.may_store(view, file) };
        if let Some(repair) =
            self.repairs.get(&file).filter(|_| is_valid && self.fetches.len() < SENDS_MAX)
            && self.fetches.insert(file, Fetch::Merging) != Some(Fetch::Merging)
        {
            let job = RecordJob::Merge {
                stores,
                from,
                bytes: bytes.to_vec(),
                index: repair.index.clone(),
            };
            self.jobs.push(Job::Records { file, job });
        }
    }

    /// Continues the repair of a file after a job has merged it with the copy of member `from`. The
    /// repair ends if the file is complete, and otherwise moves on to the next member.
    fn merge_done(
        &mut self,
        view: ClusterView<'_>,
        from: MemberId,
        file: u64,
        merged: &RecordJobOutput,
        outbox: &mut Outbox,
    ) {
        self.merges += 1;
        let was_written = merged.len > 0;
        if was_written {
            self.set_stored(file, merged.len);
            self.dirty.insert(file);
        }

        if let Some(repair) = self.repairs.get_mut(&file) {
            repair.merged.insert(from);
            repair.merged_at = view.now();

            let index = view.machine().record_file(file).unwrap_or(&repair.index);
            if index.count_missing(&merged.records, None) == 0 {
                let was_left_to_others = repair.is_skipped;
                self.repairs.remove(&file);

                // Report only real damage. A file's id is a revision, and files beyond the state's
                // revision belong to a snapshot that is being fetched.
                let is_of_current_state = file <= view.machine().revision().0;
                if from != view.own() && !was_left_to_others && is_of_current_state {
                    let file = crate::record_file::name(file);
                    let peer = view.name_of(from);
                    self.repaired.push(format!(
                        "{file} was damaged or missing, and is repaired from member {peer}"
                    ));
                }
            } else {
                self.hurry(file);
            }
        }

        for (ticket, read) in self.take_reads_waiting_for(file) {
            self.continue_read(view, ticket, read, outbox);
        }
    }

    fn take_reads_waiting_for(&mut self, file: u64) -> Vec<(u64, PendingRead)> {
        self.blocked.extract_if(.., |_, read| read.waits_for(file)).collect()
    }

    /// Keeps a file from before a rejoin if it has all records of the fetched state.
    fn verification_done(&mut self, file: u64, records: &[FinishedRecord]) {
        self.unverified.remove(&file);
        match self.repairs.get(&file).map(|repair| repair.index.count_missing(records, None)) {
            Some(0) => drop(self.repairs.remove(&file)),
            _ => self.hurry(file),
        }
    }

    /// Serves the callers that wait for a file from a peer's copy, for which the disk has no space.
    fn serve_copy(
        &mut self,
        view: ClusterView<'_>,
        file: u64,
        records: &[FinishedRecord],
        outbox: &mut Outbox,
    ) {
        for (ticket, mut read) in self.take_reads_waiting_for(file) {
            let only = read.wanted.last().and_then(|(_, only)| *only);
            let found: Vec<_> = records
                .iter()
                .filter(|record| only.is_none_or(|name| name == record.name))
                .cloned()
                .collect();

            let index = view.machine().record_file(file);
            if index.is_some_and(|index| index.count_missing(&found, only) > 0) {
                // This copy lacks records too, so the caller waits for the next one.
                self.repairs.entry(file).and_modify(|repair| repair.failures += 1);
                self.hurry(file);
                self.blocked.insert(ticket, read);
            } else {
                read.wanted.pop();
                read.partial.clear();
                read.found.extend(found);
                self.continue_read(view, ticket, read, outbox);
            }
        }
    }

    // Jobs.

    /// Issues the jobs that are due. `may_write` is false for a while after a job has failed.
    /// `fetched` is the state of a snapshot that is about to be installed. Returns whether more
    /// work is due at once.
    pub(super) fn maintain(
        &mut self,
        view: ClusterView<'_>,
        may_write: bool,
        space: SpaceLevel,
        fetched: Option<&Machine>,
        jobs: &mut Vec<Job>,
        outbox: &mut Outbox,
    ) -> bool {
        // End the reads that have waited too long for a repair.
        let now = view.now();
        let is_late = |_: &u64, read: &mut PendingRead| read.deadline <= Some(now);
        for (ticket, read) in self.blocked.extract_if(.., is_late).collect::<Vec<_>>() {
            self.finish_read(view, ticket, read, outbox);
        }

        self.space = space;
        self.is_installing = fetched.is_some();
        self.fetch_files(view, outbox);

        // A member that is short of space may leave new files to a majority of the others.
        let is_held_back = self.leave_to_others(view);
        if !is_held_back && may_write {
            self.write(!has_bug!(view.config(), SkipRecordSync));
        }

        // A fetched snapshot is committed, and its files may need the space of the dead ones.
        let newer = fetched.filter(|state| state.revision() > view.machine().revision());
        let has_more = may_write && self.clean_up(newer.unwrap_or(view.machine()), CLEANUPS_MAX);
        jobs.append(&mut self.jobs);
        has_more
    }

    /// Handles a finished job. Returns the job's name for an alarm, unless a repair reports the
    /// failure.
    pub(super) fn job_done(
        &mut self,
        view: ClusterView<'_>,
        file: u64,
        job: RecordJob,
        result: Result<RecordJobOutput, String>,
        outbox: &mut Outbox,
    ) -> Option<&'static str> {
        let error = result.as_ref().err().cloned();
        let name = self.handle_output(view, file, job, result.ok(), outbox);
        self.repairs.entry(file).and_modify(|repair| repair.error = error);
        name
    }

    /// Handles the output of a job, which is `None` if the job has failed. Returns the job's name
    /// for alarms, unless its result should neither raise nor clear one.
    fn handle_output(
        &mut self,
        view: ClusterView<'_>,
        file: u64,
        job: RecordJob,
        output: Option<RecordJobOutput>,
        outbox: &mut Outbox,
    ) -> Option<&'static str> {
        match job {
            RecordJob::Read { ticket, .. } => {
                self.read_done(view, ticket, output.map(|output| output.records), outbox);
                return None;
            }
            RecordJob::Send { to } => {
                self.sends -= 1;
                match output {
                    Some(output) => {
                        let message = PeerMessage::RecordFile { file, bytes: &output.bytes };
                        outbox.enqueue(to, Lane::Bulk, &message);
                    }
                    None => {
                        let message = PeerMessage::RecordFileUnreadable { file };
                        outbox.enqueue(to, Lane::Messages, &message);
                        self.add_repair(file, view.machine().record_file(file)?);
                    }
                }
                return None;
            }
            // A merge that stores nothing has either checked this member's own file, or decoded a
            // peer's copy for which the disk has no space.
            RecordJob::Merge { from, stores: false, .. } => {
                self.fetches.remove(&file);
                let records = output.map(|output| output.records).unwrap_or_default();
                if from == view.own() {
                    self.verification_done(file, &records);
                } else {
                    self.serve_copy(view, file, &records, outbox);
                }
                return None;
            }

            // The remaining jobs change the disk.
            RecordJob::Merge { from, .. } => {
                self.fetches.remove(&file);
                match output {
                    Some(merged) => self.merge_done(view, from, file, &merged, outbox),
                    None => {
                        self.repairs.get_mut(&file)?.failures += 1;
                        // Reporting a failure pauses all jobs, which one unreadable file must not
                        // do. The exception is a file of a fetched snapshot, whose id is a later
                        // revision.
                        let is_of_current_state = file <= view.machine().revision().0;
                        if is_of_current_state {
                            return None;
                        }
                    }
                }
            }
            RecordJob::Write { .. } => self.write_done(file, output.map(|output| output.len)),
            RecordJob::Compact { index } => self.compaction_done(file, &index, output),
            RecordJob::Remove => self.removal_done(file, output.is_some()),
        }
        Some("writing a record file")
    }

    // Space.

    /// Refuses a new record if its result might not reach the disks of a majority. `space` is that
    /// of this member.
    pub(super) fn admit(
        &self,
        view: ClusterView<'_>,
        txn: &Txn,
        space: SpaceLevel,
    ) -> Result<(), AdmissionError> {
        let voters = &view.raft().conf().voters;
        let mut connected = 0;
        let mut with_space = 0;
        for id in voters.iter().copied().map(MemberId).filter(|id| view.is_connected(*id)) {
            let level = if id == view.own() {
                space
            } else {
                view.links().stats(id).map_or(SpaceLevel::Enough, PeerStats::space)
            };
            connected += 1;
            if level == SpaceLevel::Enough {
                with_space += 1;
            }
        }

        // Absent voters alone are no reason to report a full disk. Neither is there a reason before
        // any record is in a file: until then, the reserve for records is zero.
        let lacks_space = with_space < connected && with_space <= voters.len() / 2;
        let refusal = if lacks_space && reserve(view) > 0 {
            AdmissionError::DiskFullForRecords
        } else if self.has_backlog() {
            AdmissionError::Overloaded
        } else {
            return Ok(());
        };

        if view.machine().adds_record(txn) { Err(refusal) } else { Ok(()) }
    }

    pub(super) fn alarm(&self, machine: &Machine) -> Option<Alarm> {
        // Later files belong to a snapshot that is being fetched.
        let files = self.repairs.range(..=machine.revision().0);
        // The alarm about the disk explains the files that were left to the others.
        let is_waiting =
            |file: &u64| self.space < SpaceLevel::Enough && !self.stored.contains_key(file);
        let mut files = files
            .filter(|(file, it)| !it.merged.is_empty() || !(it.is_skipped || is_waiting(file)));
        let (first, repair) = files.next()?;
        Some(Alarm::ResultsMissing {
            file: crate::record_file::name(*first),
            others: files.count(),
            error: repair.error.clone(),
        })
    }
}

/// With less free space than this, new records are refused. The rest is for other data, for the
/// next snapshot, and for the log until then.
pub(super) fn reserve(view: ClusterView<'_>) -> u64 {
    if view.machine().archived_records() == 0 {
        return 0;
    }
    view.config().disk_reserve_bytes.saturating_add(view.machine().memory().used).saturating_mul(2)
}

/// Whether this member is a voter, and the other voters whose stats fit are a majority without it.
fn is_majority_of_others(view: ClusterView<'_>, fits: impl Fn(&PeerStats) -> bool) -> bool {
    let voters = &view.raft().conf().voters;
    let is_fit =
        |id: &MemberId| view.is_connected(*id) && view.links().stats(*id).is_some_and(&fits);
    voters.contains(&view.own().0)
        && voters.iter().copied().map(MemberId).filter(is_fit).count() > voters.len() / 2
}

fn may_supply_records(view: ClusterView<'_>, peer: MemberId) -> bool {
    // A member that joins knows only the leader.
    view.raft().is_configured(peer) || view.raft().leader() == Some(peer)
}

/// Ends a read without its records. A transaction with several operations may have made changes.
fn refusal(reply: Option<&Reply>, error: AdmissionError) -> Completion {
    if reply.is_none_or(Reply::is_of_single_call) {
        Completion::Refused(error)
    } else {
        Completion::Unknown
    }
}
