//! Writes snapshots of this member's state, and removes old ones.
//!
//! # Writing
//!
//! A snapshot is due when the log since the last one is long or slow to replay, or when another
//! member needs a newer one. The state produces it in blocks, a few in each poll, while it keeps
//! changing. Jobs write them to disk. The last job is issued when all others are done, and gives
//! the file its name: a file with that name is complete.
//!
//! After a failed write or sync, the contents of the file are unknown. So the snapshot is
//! restarted, never resumed.
//!
//! # Removing
//!
//! Two snapshots are kept, and the log since the older of them, so that a damaged one does no harm.
//! More are kept only while another member fetches one.

use crate::history::History;
use crate::job::Job;
use crate::raft_storage::SnapshotOffer;
use crate::record::Configuration;
use crate::snapshot;
use raft::eraftpb::ConfState;
use tenure_machine::{Machine, Revision};

/// How many write jobs may be in flight, and how many blocks one poll adds.
const JOBS_MAX: usize = 4;
const BLOCKS_PER_POLL: usize = 2;
const KEPT: usize = 2;
/// The free disk space that a new snapshot needs in addition to the size of the state.
const SPARE_BYTES: u64 = 4 << 20;
/// Above this size, a snapshot determines the interval until the next one.
const LARGE_BYTES: u64 = 64 << 20;
/// The work, as the state machine counts it, that a replay does in about three seconds.
const REPLAY_WORK: u64 = 256 << 20;
/// A stop needs no snapshot for less work than this.
const SHORT_REPLAY_WORK: u64 = 4 << 20;

#[derive(Clone, Copy)]
pub(super) struct SnapshotFile {
    pub(super) index: u64,
    pub(super) bytes: u64,
}

pub(super) struct Snapshots {
    /// The index and size of each snapshot file, oldest first.
    files: Vec<(u64, u64)>,
    writing: Option<SnapshotWrite>,
    /// Whether a snapshot was requested, regardless of the log's size.
    wanted: bool,
    /// Whether a repair needs a snapshot, even if the newest one has the same state.
    is_repair_due: bool,
    number: u64,
    /// Bytes of log since the newest snapshot began.
    log_bytes: u64,
    /// The work of applying that log. One unit takes about as long as loading a byte of a snapshot.
    work: u64,
}

pub(super) struct SnapshotWrite {
    /// Identifies this attempt, to distinguish its jobs from those of an aborted one.
    number: u64,
    revision: Revision,
    writer: snapshot::Writer,
    jobs: usize,
    /// Whether the state machine has produced all blocks of the snapshot.
    complete: bool,
    log_bytes: u64,
    work: u64,
}

impl Snapshots {
    pub(super) fn new(files: Vec<(u64, u64)>, log_bytes: u64) -> Self {
        Self {
            files,
            writing: None,
            wanted: false,
            is_repair_due: false,
            number: 0,
            log_bytes,
            work: 0,
        }
    }

    /// The log index and file size of the newest snapshot; zeros if there is none.
    pub(super) fn newest(&self) -> SnapshotFile {
        let (index, bytes) = self.files.last().copied().unwrap_or_default();
        SnapshotFile { index, bytes }
    }

    /// The log index of each snapshot file, oldest first.
    pub(super) fn indexes(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.files.iter().map(|(index, _)| *index)
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Requests a snapshot, regardless of the log's size.
    pub(super) fn request(&mut self) {
        self.wanted = true;
    }

    pub(super) fn is_requested(&self) -> bool {
        self.wanted
    }

    pub(super) fn set_repair_due(&mut self, is_due: bool) {
        self.is_repair_due = is_due;
    }

    /// Forgets the files that are damaged or end before `index`. Returns the names of the latter.
    pub(super) fn discard(&mut self, is_damaged: impl Fn(&str) -> bool, index: u64) -> Vec<String> {
        self.files.retain(|(index, _)| !is_damaged(&snapshot::file(*index)));
        self.files
            .extract_if(.., |(end, _)| *end < index)
            .map(|(index, _)| snapshot::file(index))
            .collect()
    }

    pub(super) fn record_log_bytes(&mut self, bytes: u64) {
        self.log_bytes += bytes;
    }

    /// After how many bytes of log the next snapshot is due, and how many bytes of segments the log
    /// may have beyond the usual limit. For a large state, the interval is the size of the last
    /// snapshot, so the bytes written for each request do not grow with the state. But the log must
    /// leave the space for a snapshot of `state_bytes`. On a short disk, the interval shrinks.
    pub(super) fn interval(&self, configured: u64, state_bytes: u64, free: u64) -> (u64, u64) {
        let last = self.newest().bytes;
        // Results pass through the log, so it would fill a disk that leaves their files to others.
        let is_short = free / 4 < configured;
        let configured = if is_short {
            (free / 16).max(last).max(SPARE_BYTES).min(configured)
        } else {
            configured
        };
        // The log reaches back two intervals, and grows while a snapshot is written.
        if last > LARGE_BYTES && free / 2 > state_bytes {
            (configured.max(last), 3 * last)
        } else {
            (configured, 0)
        }
    }

    /// Counts an expensive entry as a longer one, so that the replay after a restart stays short.
    pub(super) fn record_work(&mut self, work: u64) {
        self.log_bytes += work.saturating_sub(1 << 20) / 32;
        self.work += work;
    }

    /// Whether a start after a crash would mostly replay, for more than a few seconds. Small
    /// requests get there long before their log has `configured` bytes. A record store bounds
    /// the state, and so the cost of writing it more often.
    pub(super) fn is_replay_slow(&self, configured: u64, has_store: bool) -> bool {
        let least = REPLAY_WORK.max(configured);
        let snapshot_bytes = self.newest().bytes;
        let limit = if has_store {
            (least / 2).max(snapshot_bytes * 3 / 2)
        } else {
            least.max(4 * snapshot_bytes)
        };
        self.work >= limit
    }

    /// Whether a new snapshot would make the next start noticeably faster.
    pub(super) fn is_worth_writing(&self) -> bool {
        let snapshot_bytes = self.newest().bytes;
        let replay_work = self.work + self.writing.as_ref().map_or(0, |writing| writing.work);
        replay_work >= SHORT_REPLAY_WORK.max(snapshot_bytes / 4)
    }

    /// Starts a snapshot if one was requested, if `is_due` is set, or if the log has grown by
    /// `log_bytes_max` since the last snapshot.
    pub(super) fn start_if_due(
        &mut self,
        machine: &mut Machine,
        conf: &ConfState,
        history: &History,
        is_due: bool,
        log_bytes_max: u64,
        free: u64,
    ) {
        // Only a repair needs a snapshot even if nothing was applied since the last one.
        let applied = machine.position().index.0;
        let newest_index = self.newest().index;
        let is_wanted = self.wanted || is_due || self.log_bytes >= log_bytes_max;
        let should_start =
            (is_wanted && applied > newest_index) || (self.is_repair_due && applied > 0);

        // A snapshot is most useful when the disk is full, because it allows the log to be
        // compacted. But the snapshot itself must fit on the disk.
        let fits = || free >= machine.memory().used.saturating_add(SPARE_BYTES);
        if !should_start || self.writing.is_some() || !fits() {
            return;
        }

        self.wanted = false;
        let position = machine.snapshot_begin();
        let index = position.index.0;
        let meta = snapshot::SnapshotMeta {
            cluster: machine.cluster(),
            index,
            term: position.term.0,
            history: history.clone(),
            conf: Configuration { index, state: conf.clone() },
        };

        self.number += 1;
        self.writing = Some(SnapshotWrite {
            number: self.number,
            revision: machine.revision(),
            writer: snapshot::Writer::new(meta),
            jobs: 0,
            complete: false,
            log_bytes: std::mem::take(&mut self.log_bytes),
            work: std::mem::take(&mut self.work),
        });
    }

    /// Issues write jobs for a few snapshot blocks per poll, without getting too far ahead of the
    /// worker. Returns an error if the state cannot be written.
    ///
    /// The record files from the revision `unsynced_from` on are not on disk yet. The snapshot
    /// waits for the files that it refers to.
    pub(super) fn write(
        &mut self,
        machine: &mut Machine,
        unsynced_from: Option<Revision>,
        jobs: &mut Vec<Job>,
    ) -> Result<(), String> {
        let Some(writing) = &mut self.writing else { return Ok(()) };
        let number = writing.number;

        let mut blocks = 0;
        while !writing.complete && writing.jobs < JOBS_MAX && blocks < BLOCKS_PER_POLL {
            let Some(block) = machine.snapshot_next(snapshot::BLOCK_BYTES) else {
                writing.complete = true;
                break;
            };
            let (offset, bytes) = match writing.writer.block(&block) {
                Ok(piece) => piece,
                Err(len) => {
                    self.abort(machine);
                    return Err(format!(
                        "the state has a part of {len} bytes, more than a snapshot holds"
                    ));
                }
            };
            writing.jobs += 1;
            blocks += 1;
            jobs.push(Job::WritePiece { number, file: snapshot::TEMPORARY, offset, bytes });
        }

        // The last job gives the file its name, so everything else must be written first.
        let are_records_synced = unsynced_from.is_none_or(|from| from > writing.revision);
        if writing.complete && writing.jobs == 0 && are_records_synced {
            let (offset, bytes) = writing.writer.trailer();
            // Set the job count to the maximum, so that `FinishSnapshot` is issued only once.
            writing.jobs = JOBS_MAX;
            jobs.push(Job::FinishSnapshot {
                number,
                index: writing.writer.meta.index,
                offset,
                bytes,
            });
        }
        Ok(())
    }

    pub(super) fn abort(&mut self, machine: &mut Machine) {
        if let Some(writing) = self.writing.take() {
            machine.snapshot_abort();
            self.log_bytes += writing.log_bytes;
            self.work += writing.work;
        }
    }

    /// Handles the result of a job that wrote one snapshot chunk.
    pub(super) fn written(&mut self, number: u64, done: bool, machine: &mut Machine) {
        let Some(writing) = self.writing.as_mut().filter(|w| w.number == number) else { return };
        assert!(
            writing.jobs > 0,
            "a piece of snapshot {number} was written that was not requested"
        );
        writing.jobs -= 1;
        if !done {
            self.abort(machine);
        }
    }

    /// Handles the result of the job that wrote the last chunk and renamed the file. Returns the
    /// snapshot that other members may fetch from now on.
    pub(super) fn finished(
        &mut self,
        number: u64,
        bytes: u64,
        done: bool,
        machine: &mut Machine,
    ) -> Option<SnapshotOffer> {
        self.writing.as_ref().filter(|w| w.number == number)?;
        if !done {
            self.abort(machine);
            return None;
        }
        let meta = self.writing.take()?.writer.meta;
        self.files.pop_if(|(index, _)| *index == meta.index);
        self.push(meta.index, bytes);
        Some(SnapshotOffer { meta, bytes })
    }

    /// Records that a snapshot fetched from another member has replaced this member's state.
    pub(super) fn installed(&mut self, index: u64, bytes: u64) {
        self.files.retain(|(older, _)| *older < index);
        self.push(index, bytes);
        self.log_bytes = 0;
        self.work = 0;
    }

    fn push(&mut self, index: u64, bytes: u64) {
        assert!(
            index > self.newest().index,
            "snapshot {index} is not newer than snapshot {}",
            self.newest().index
        );
        self.files.push((index, bytes));
    }

    /// Removes old snapshots. Returns the index of the oldest remaining snapshot; the log after it
    /// must be kept.
    pub(super) fn remove_old(
        &mut self,
        is_fetched: impl Fn(u64) -> bool,
        jobs: &mut Vec<Job>,
    ) -> Option<u64> {
        if self.files.len() < KEPT {
            return None;
        }
        while self.files.len() > KEPT && !is_fetched(self.files[0].0) {
            let (index, _) = self.files.remove(0);
            jobs.push(Job::Remove { name: snapshot::file(index) });
        }
        self.files.first().map(|(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_is_weighed_against_loading_the_state() {
        let verdict = |snapshot_mib: u64, work_mib: u64| {
            let mut snapshots = Snapshots::new(vec![(1, snapshot_mib << 20)], 0);
            (0..work_mib).for_each(|_| snapshots.record_work(1 << 20));
            (snapshots.is_worth_writing(), snapshots.is_replay_slow(256 << 20, false))
        };
        assert_eq!([verdict(0, 1), verdict(600, 100)], [(false, false); 2]);
        assert_eq!([verdict(0, 10), verdict(600, 300)], [(true, false); 2]);
        assert_eq!(verdict(60, 300), (true, true));
        let mut snapshots = Snapshots::new(vec![(1, 110 << 20)], 0);
        snapshots.record_work(170 << 20);
        assert_eq!(
            [true, false].map(|has_store| snapshots.is_replay_slow(256 << 20, has_store)),
            [true, false]
        );
    }

    #[test]
    fn the_interval_grows_with_the_state_while_the_disk_has_space() {
        let interval = |mib: u64, free_mib: u64| {
            let snapshots = Snapshots::new(vec![(1, mib << 20)], 0);
            <[u64; 2]>::from(snapshots.interval(256 << 20, mib << 20, free_mib << 20))
                .map(|bytes| bytes >> 20)
        };
        assert_eq!([interval(1, 9_000), interval(1_000, 1_900)], [[256, 0]; 2]);
        assert_eq!([interval(200, 9_000), interval(1_000, 9_000)], [[256, 600], [1_000, 3_000]]);
        assert_eq!(
            [interval(1, 128), interval(1, 0), interval(30, 128)],
            [[8, 0], [4, 0], [30, 0]]
        );
    }
}
