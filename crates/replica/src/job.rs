//! Background jobs: disk work that must not delay the driver.
//!
//! The member returns jobs, and the driver runs them in order on another thread, with its own
//! handle to the directory. The driver then passes the results back to the member. A job only
//! touches bytes that the member is not writing, and a failed job leaves nothing behind that the
//! member relies on.

use crate::disk::{Disk, remove_if_exists, rename_synced};
use crate::log::segment_file;
use crate::record_file::{RecordJob, RecordJobOutput};
use crate::scrub::{ScrubJob, ScrubOutput};
use crate::snapshot::{self, LoadError, LoadedSnapshot};
use std::io;
use tenure_machine::MemberId;

pub(crate) const PREPARE_TEMPORARY: &str = "prepare.tmp";
/// The chunk size for writing and syncing large files, so that a log sync never waits behind a
/// whole file.
const ZEROS_AT_ONCE: u64 = 1 << 20;
const SYNC_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub enum Job {
    /// Creates the next log segment, reusing a spare file if there is one.
    PrepareSegment {
        id: u64,
        bytes: u64,
        spare: Option<String>,
    },
    /// Keeps an obsolete log segment as a spare file for reuse.
    RecycleSegment {
        name: String,
        spare: String,
    },
    /// Writes one chunk of a snapshot that this member is creating or fetching. The first chunk
    /// creates the file.
    WritePiece {
        number: u64,
        file: &'static str,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Writes the last chunk of this member's snapshot, and gives the file its final name.
    FinishSnapshot {
        number: u64,
        index: u64,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Syncs a fetched snapshot, verifies every block, and loads the state. Then renames the file
    /// so that the next start recognises it.
    LoadSnapshot {
        number: u64,
        index: u64,
    },
    /// Reads a chunk of a snapshot for another member.
    ReadSnapshot {
        to: MemberId,
        index: u64,
        offset: u64,
        len: u64,
    },
    Remove {
        name: String,
    },
    Records {
        file: u64,
        job: RecordJob,
    },
    Scrub(ScrubJob),
}

impl Job {
    /// Whether a caller waits for the job. It only reads, so it may overtake others.
    pub fn is_urgent(&self) -> bool {
        matches!(self, Self::Records { job: RecordJob::Read { only: Some(_), .. }, .. })
    }

    /// An upper bound on the bytes that the job adds to the data directory.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::PrepareSegment { bytes, spare: None, .. } => *bytes,
            Self::Records { job, .. } => job.bytes(),
            Self::WritePiece { bytes, .. } | Self::FinishSnapshot { bytes, .. } => {
                bytes.len() as u64
            }
            Self::PrepareSegment { .. }
            | Self::RecycleSegment { .. }
            | Self::LoadSnapshot { .. }
            | Self::ReadSnapshot { .. }
            | Self::Scrub(_)
            | Self::Remove { .. } => 0,
        }
    }
}

/// A finished job, with its output or the reason why it failed.
pub struct JobResult {
    pub(crate) job: Job,
    pub(crate) result: Result<JobOutput, String>,
}

pub(crate) enum JobOutput {
    None,
    Piece(Vec<u8>),
    Loaded(LoadedSnapshot),
    Records(RecordJobOutput),
    Scrubbed(Result<ScrubOutput, LoadError>),
}

pub fn run_job(disk: &mut dyn Disk, job: Job) -> JobResult {
    let result = run(disk, &job).map_err(|error| error.to_string());
    JobResult { job, result }
}

/// Does the disk work of one job. Only jobs that read something have an output.
fn run(disk: &mut dyn Disk, job: &Job) -> io::Result<JobOutput> {
    match job {
        Job::PrepareSegment { id, bytes, spare } => {
            if spare.is_none() {
                fill(disk, *bytes)?;
            }
            rename_synced(disk, spare.as_deref().unwrap_or(PREPARE_TEMPORARY), &segment_file(*id))?;
        }
        Job::RecycleSegment { name, spare } => rename_synced(disk, name, spare)?,

        Job::WritePiece { file, offset, bytes, .. } => {
            if *offset == 0 {
                remove_if_exists(disk, file)?;
                disk.create(file, 0)?;
            }
            disk.write(file, *offset, bytes)?;

            // Sync at regular offsets, so that unsynced data does not pile up.
            let end = offset + bytes.len() as u64;
            if offset / SYNC_BYTES != end / SYNC_BYTES {
                disk.sync(file)?;
            }
        }
        Job::FinishSnapshot { index, offset, bytes, .. } => {
            disk.write(snapshot::TEMPORARY, *offset, bytes)?;
            disk.sync(snapshot::TEMPORARY)?;
            rename_synced(disk, snapshot::TEMPORARY, &snapshot::file(*index))?;
        }
        Job::LoadSnapshot { index, .. } => {
            // Loading verifies the fetched file, which is renamed only if it is intact.
            disk.sync(snapshot::INCOMING)?;
            let loaded = snapshot::load(disk, snapshot::INCOMING)
                .map_err(|error| io::Error::other(error.to_string()))?;
            rename_synced(disk, snapshot::INCOMING, &snapshot::fetched_file(*index))?;
            return Ok(JobOutput::Loaded(Box::new(loaded)));
        }
        Job::ReadSnapshot { index, offset, len, .. } => {
            let bytes = disk.read(&snapshot::file(*index), *offset, *len as usize)?;
            if bytes.len() as u64 != *len {
                return Err(io::Error::other("the file is shorter than it was"));
            }
            return Ok(JobOutput::Piece(bytes));
        }

        Job::Records { file, job } => return job.run(disk, *file).map(JobOutput::Records),
        Job::Scrub(job) => return Ok(JobOutput::Scrubbed(job.run(disk))),
        Job::Remove { name } => {
            remove_if_exists(disk, name)?;
            disk.sync_directory()?;
        }
    }
    Ok(JobOutput::None)
}

/// Creates a log segment file, filled with zeros and synced.
fn fill(disk: &mut dyn Disk, bytes: u64) -> io::Result<()> {
    remove_if_exists(disk, PREPARE_TEMPORARY)?;
    disk.create(PREPARE_TEMPORARY, 0)?;
    let zeros = vec![0; ZEROS_AT_ONCE.min(bytes) as usize];
    let mut at = 0;
    while at < bytes {
        let piece = (bytes - at).min(ZEROS_AT_ONCE);
        let written = disk
            .write(PREPARE_TEMPORARY, at, &zeros[..piece as usize])
            .and_then(|()| disk.sync(PREPARE_TEMPORARY));
        if let Err(error) = written {
            // Remove the partial file, which would only waste space on a disk that may be full.
            disk.remove(PREPARE_TEMPORARY)?;
            return Err(error);
        }
        at += piece;
    }
    Ok(())
}
