//! What a member knows about its record files: which are on disk, which are still to be written,
//! repaired or cleaned up, and who waits for them. `records.rs` explains the rules.

use crate::job::Job;
use crate::record_file::{RecordJob, RecordJobOutput};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tenure_machine::{ApplyOutput, FinishedRecord, Machine, MemberId, NameHash, RecordFile, Reply, Revision};

/// With this many unwritten files in memory, the member accepts no more records.
const UNWRITTEN_MAX: usize = 64;

#[derive(Default)]
pub(super) struct RecordStore {
    pub(super) stored: BTreeMap<u64, StoredFile>,
    /// The sum of the lengths in `stored`.
    pub(super) stored_bytes: u64,
    /// The encoded records of the files that are not synced yet.
    pub(super) unwritten: BTreeMap<u64, Arc<[Vec<u8>]>>,
    writing: BTreeSet<u64>,
    /// Files whose index has changed since they were last examined.
    changed: BTreeSet<u64>,
    /// The number of running jobs that compact or remove a file.
    cleanups: usize,
    /// Each running backup has a clone.
    pub(super) pin: Arc<()>,

    pub(super) repairs: BTreeMap<u64, Repair>,
    /// The order in which files are fetched. It is refilled from `repairs` at `retry_at`.
    pub(super) queue: VecDeque<u64>,
    pub(super) retry_at: u64,
    pub(super) fetches: BTreeMap<u64, Fetch>,
    /// The number of copies merged so far.
    pub(super) merges: u64,
    /// The number of running jobs that read a file for a peer.
    pub(super) sends: usize,

    /// The reads that wait for a job, and for a repair, by ticket number.
    pub(super) reading: BTreeMap<u64, PendingRead>,
    pub(super) blocked: BTreeMap<u64, PendingRead>,
    /// The sum of their `bytes`.
    pub(super) read_bytes: u64,
    /// Jobs for the end of this poll.
    pub(super) jobs: Vec<Job>,
}

pub(super) struct StoredFile {
    len: u64,
    /// The file is compacted when it has fewer live bytes than this.
    compact_below: u64,
}

/// A file that is missing or lacks records.
pub(super) struct Repair {
    pub(super) index: Arc<RecordFile>,
    /// The peers whose copies have not completed it, and when the last one arrived.
    pub(super) merged: BTreeSet<MemberId>,
    pub(super) merged_at: u64,
    /// After each failed fetch, the next peer is asked.
    pub(super) failures: usize,
    /// The peers that could not read their copies.
    unreadable_at: BTreeSet<MemberId>,
    /// Why the latest job on the local file has failed.
    pub(super) error: Option<String>,
}

#[derive(PartialEq)]
pub(super) enum Fetch {
    Requested { at: u64 },
    Merging,
}

/// A caller that waits for archived records.
#[derive(Default)]
pub(super) struct PendingRead {
    /// The reply that refers to them. `None` for `Member::read_records`.
    pub(super) reply: Option<Reply>,
    /// The files that remain to be read, the last one first, each with the name of one record.
    pub(super) wanted: Vec<(u64, Option<NameHash>)>,
    /// About how large the named records are.
    pub(super) bytes: u64,
    pub(super) found: Vec<FinishedRecord>,
    /// What was intact in the file that is being repaired.
    pub(super) partial: Vec<FinishedRecord>,
    /// `RecordStore::merges` when the running job was issued.
    pub(super) merges: u64,
    /// When the caller stops waiting for repairs.
    pub(super) deadline: Option<u64>,
}

impl RecordStore {
    pub(super) fn set_stored(&mut self, file: u64, len: u64) {
        let old = self.stored.insert(file, StoredFile { len, compact_below: len / 2 });
        self.stored_bytes = self.stored_bytes + len - old.map_or(0, |old| old.len);
        self.changed.insert(file);
    }

    /// Takes the new and the changed files of an applied entry.
    pub(super) fn applied(&mut self, output: &mut ApplyOutput) {
        self.unwritten.extend(output.archived.drain(..).map(|(file, encoded)| (file, encoded.into())));
        for file in output.changed_files.drain(..) {
            self.changed.insert(file);
            // The missing records may no longer be needed.
            self.repairs.entry(file).and_modify(|repair| repair.merged.clear());
        }
    }

    /// Starts to fetch the files that a state refers to and that this member lacks.
    pub(super) fn fetch_missing(&mut self, machine: &Machine) {
        self.state_replaced();
        for (file, index) in machine.record_files() {
            if !self.stored.contains_key(&file) && !self.unwritten.contains_key(&file) {
                self.add_repair(file, index);
            }
        }
    }

    /// Examines all files again, because a snapshot replaces the state.
    pub(super) fn state_replaced(&mut self) {
        self.changed.extend(self.stored.keys().chain(self.repairs.keys()));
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
            }
        });
    }

    /// Fetches a file before all others.
    pub(super) fn hurry(&mut self, file: u64) {
        self.queue.retain(|queued| *queued != file);
        self.queue.push_front(file);
    }

    pub(super) fn set_unreadable(&mut self, file: u64, peer: MemberId) {
        if let Some(repair) = self.repairs.get_mut(&file) {
            repair.unreadable_at.insert(peer);
        }
    }

    /// Whether this member has synced every record that it needs and that `peer` can read.
    pub(super) fn has_all_of(&self, peer: MemberId) -> bool {
        self.unwritten.is_empty()
            && self.repairs.values().all(|it| it.merged.contains(&peer) || it.unreadable_at.contains(&peer))
    }

    /// The revision that created the oldest file that is not synced yet.
    pub(super) fn unsynced_from(&self) -> Option<Revision> {
        self.unwritten.keys().next().copied().map(Revision)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.unwritten.len() >= UNWRITTEN_MAX
    }

    pub(super) fn write(&mut self, syncs: bool) {
        for (&file, encoded) in &self.unwritten {
            if self.writing.insert(file) {
                self.jobs.push(Job::Records { file, job: RecordJob::Write { encoded: encoded.clone(), syncs } });
            }
        }
    }

    pub(super) fn write_done(&mut self, file: u64, len: Option<u64>) {
        self.writing.remove(&file);
        if let Some(len) = len {
            self.unwritten.remove(&file);
            self.repairs.remove(&file);
            self.set_stored(file, len);
        }
    }

    /// Examines up to `max` changed files, and removes or compacts them. Returns whether it should
    /// be called again at once.
    pub(super) fn clean_up(&mut self, machine: &Machine, max: usize) -> bool {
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
            self.jobs.push(Job::Records { file, job });
        }
        true
    }

    pub(super) fn compaction_done(&mut self, file: u64, index: &Arc<RecordFile>, output: Option<RecordJobOutput>) {
        self.cleanups -= 1;
        let Some(stored) = self.stored.get_mut(&file) else { return };
        match &output {
            Some(output) => {
                self.stored_bytes = self.stored_bytes + output.len - stored.len;
                stored.len = output.len;
            }
            None => stored.compact_below = stored.len / 2,
        }
        if output.is_some_and(|it| index.count_missing(&it.records, None) > 0) {
            self.add_repair(file, index);
        }
        self.changed.insert(file);
    }

    pub(super) fn removal_done(&mut self, file: u64, is_done: bool) {
        self.cleanups -= 1;
        if is_done {
            self.stored_bytes -= self.stored.remove(&file).map_or(0, |old| old.len);
        } else {
            self.changed.insert(file);
        }
    }
}
