//! Writes snapshots of this member's state, and removes old ones.
//!
//! # Writing
//!
//! A snapshot is due when the log since the last one is long, or when another member needs a newer
//! one. The state produces it in blocks, a few in each poll, while it keeps changing. Jobs write
//! them to disk. The last job is issued when all others are done, and gives the file its name: a
//! file with that name is complete.
//!
//! After a failed write or sync, the contents of a file are unknown. So it is begun anew, never
//! continued.
//!
//! # Removing
//!
//! Two snapshots are kept, and the log since the older of them, so that a damaged one does no harm.
//! More are kept only while another member fetches one.

use crate::job::Job;
use crate::snapshot;
use crate::store::SnapshotOffer;
use raft::eraftpb::ConfState;
use tenure_machine::Machine;

/// How many pieces may be in progress, and how many one poll adds.
const JOBS_MAX: usize = 4;
const BLOCKS_PER_POLL: usize = 2;
const KEPT: usize = 2;
/// How much must be free beyond the size of the state before a snapshot begins.
const SPARE_BYTES: u64 = 4 << 20;

pub(super) struct Snapshots {
    /// Oldest first: index and bytes.
    pub(super) files: Vec<(u64, u64)>,
    /// Files that could not be loaded.
    damaged: Vec<String>,
    pub(super) writing: Option<SnapshotWrite>,
    /// Write one soon, however short the log is.
    pub(super) wanted: bool,
    number: u64,
    /// Bytes of log since the newest snapshot began.
    pub(super) log_bytes: u64,
}

pub(super) struct SnapshotWrite {
    /// Distinguishes its jobs from those of an attempt that was given up.
    number: u64,
    writer: snapshot::Writer,
    jobs: usize,
    /// The machine has produced all blocks.
    complete: bool,
    log_bytes: u64,
}

impl Snapshots {
    pub(super) fn new(files: Vec<(u64, u64)>, damaged: Vec<String>, log_bytes: u64) -> Self {
        Self { files, damaged, writing: None, wanted: false, number: 0, log_bytes }
    }

    /// Index and bytes of the newest snapshot; zeros if there is none.
    pub(super) fn newest(&self) -> (u64, u64) {
        self.files.last().copied().unwrap_or_default()
    }

    /// Begins a snapshot if one is due: because one is wanted, because `is_due` is set, or because
    /// the log is longer than `log_bytes_max`.
    pub(super) fn start_if_due(
        &mut self,
        machine: &mut Machine,
        conf: &ConfState,
        is_due: bool,
        log_bytes_max: u64,
        free: u64,
    ) {
        let is_due = self.wanted || is_due || self.log_bytes >= log_bytes_max;
        // A snapshot is most useful when the disk is full, because log can be removed after it. But
        // it must fit.
        let fits = || free >= machine.memory().used.saturating_add(SPARE_BYTES);
        if !is_due || self.writing.is_some() || machine.position().index.0 <= self.newest().0 || !fits() {
            return;
        }
        self.wanted = false;
        let position = machine.snapshot_begin();
        let (index, term) = (position.index.0, position.term.0);
        let meta = snapshot::SnapshotMeta { cluster: machine.cluster(), index, term, conf: (index, conf.clone()) };
        self.number += 1;
        self.writing = Some(SnapshotWrite {
            number: self.number,
            writer: snapshot::Writer::new(meta),
            jobs: 0,
            complete: false,
            log_bytes: std::mem::take(&mut self.log_bytes),
        });
    }

    /// Writes a few blocks in each poll, and never too many ahead of the worker. The error says why
    /// the state cannot be written.
    pub(super) fn write(&mut self, machine: &mut Machine, jobs: &mut Vec<Job>) -> Result<(), String> {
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
                    return Err(format!("the state has a part of {len} bytes, more than a snapshot holds"));
                }
            };
            writing.jobs += 1;
            blocks += 1;
            jobs.push(Job::WritePiece { number, file: snapshot::TEMPORARY, offset, bytes });
        }
        if writing.complete && writing.jobs == 0 {
            let (offset, bytes) = writing.writer.trailer();
            // Counts as jobs in progress, so that this job is issued only once.
            writing.jobs = JOBS_MAX;
            jobs.push(Job::FinishSnapshot { number, index: writing.writer.meta.index, offset, bytes });
        }
        Ok(())
    }

    pub(super) fn abort(&mut self, machine: &mut Machine) {
        if let Some(writing) = self.writing.take() {
            machine.snapshot_abort();
            self.log_bytes += writing.log_bytes;
        }
    }

    /// A piece is written.
    pub(super) fn written(&mut self, number: u64, done: bool, machine: &mut Machine) {
        let Some(writing) = self.writing.as_mut().filter(|w| w.number == number) else { return };
        assert!(writing.jobs > 0, "a piece of snapshot {number} was written that was not requested");
        writing.jobs -= 1;
        if !done {
            self.abort(machine);
        }
    }

    /// The last piece is written, and the file has its name. Returns the snapshot that other
    /// members may fetch from now on.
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
        self.damaged.retain(|damaged| *damaged != snapshot::file(meta.index));
        self.push(meta.index, bytes);
        Some(SnapshotOffer { meta, bytes })
    }

    /// The snapshot of another member has become this member's state.
    pub(super) fn installed(&mut self, index: u64, bytes: u64) {
        self.files.retain(|(older, _)| *older < index);
        self.push(index, bytes);
        self.log_bytes = 0;
    }

    fn push(&mut self, index: u64, bytes: u64) {
        assert!(index > self.newest().0, "snapshot {index} is not newer than snapshot {}", self.newest().0);
        self.files.push((index, bytes));
    }

    /// Removes what is no longer needed. Returns the snapshot from which on the log must be kept.
    pub(super) fn remove_old(&mut self, is_fetched: impl Fn(u64) -> bool, jobs: &mut Vec<Job>) -> Option<u64> {
        if self.files.len() < KEPT {
            return None;
        }
        jobs.extend(self.damaged.drain(..).map(|name| Job::Remove { name }));
        while self.files.len() > KEPT && !is_fetched(self.files[0].0) {
            let (index, _) = self.files.remove(0);
            jobs.push(Job::Remove { name: snapshot::file(index) });
        }
        self.files.first().map(|(index, _)| *index)
    }
}
