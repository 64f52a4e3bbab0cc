//! Estimates the free disk space between two queries of the file system.
//!
//! # How it is counted
//!
//! Each query is a system call, so a member makes one about once a second. In between, the member
//! subtracts the bytes that it has written and the bytes that running jobs may write. So even a
//! fast disk cannot fill up between two queries.
//!
//! When free space falls below the reserve, the member only accepts requests that free space. The
//! reserve is for the member's own writes: terms, votes and membership changes.
//!
//! # Limits
//!
//! The estimate errs on the safe side: bytes that only replace others are subtracted too, until the
//! next query. What other processes write is noticed only by a query.

use crate::disk::Disk;
use crate::job::Job;

/// How often the member queries the free disk space. It queries immediately if its own writes make
/// the disk seem full.
pub(crate) const REFRESH_MS: u64 = 1_000;
/// Space on the disk or in the log files that always stays free for the member's own writes.
const MIN_FREE_BYTES: u64 = 4 << 20;

/// What a member's disk has space for, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    /// Only for requests that free space.
    Full,
    /// For everything but new idempotency records.
    NoRecords,
    #[default]
    Enough,
}

#[derive(Debug)]
pub(crate) struct FreeSpace {
    /// With less free space than this, only requests that free space are accepted.
    reserve: u64,
    /// The free disk space in bytes, when the file system was last queried.
    measured: u64,
    /// Space that the disk reserves for this member, in addition to the free bytes.
    preallocated: u64,
    /// Bytes written since the last free-space query.
    written: u64,
    /// An upper bound on the bytes that running background jobs may still write.
    pending_jobs: u64,
    refresh_at: u64,
}

impl FreeSpace {
    /// Creates an estimate that assumes unlimited free space until the file system is first
    /// queried.
    pub(crate) fn unknown(reserve: u64) -> Self {
        Self {
            reserve,
            measured: u64::MAX,
            preallocated: 0,
            written: 0,
            pending_jobs: 0,
            refresh_at: 0,
        }
    }

    pub(crate) fn free(&self) -> u64 {
        self.measured.saturating_sub(self.written).saturating_sub(self.pending_jobs)
    }

    /// Whether free space is too low for requests that grow the state. Queued requests count
    /// against the free space only if they do not fit in the preallocated log files.
    pub(crate) fn is_full(&self, queued: usize, log_capacity: u64) -> bool {
        let growth = (queued as u64).saturating_sub(log_capacity);
        self.free().saturating_sub(growth) < self.reserve
    }

    /// Whether `bytes` fit on the disk if the reserve may be used.
    pub(crate) fn has_space_for(&self, bytes: u64, log_capacity: u64) -> bool {
        let last = MIN_FREE_BYTES.min(self.reserve);
        self.free().saturating_add(log_capacity).saturating_add(self.preallocated)
            > bytes.saturating_add(last)
    }

    /// Queries the free space if a query is due, or if recent writes make the disk seem full.
    pub(crate) fn refresh(&mut self, disk: &mut dyn Disk, now: u64, is_full: bool) {
        if now < self.refresh_at && !(is_full && self.written > 0) {
            return;
        }
        self.refresh_at = now + REFRESH_MS;
        if let Ok(free) = disk.free_bytes() {
            self.measured = free;
            self.written = 0;
            self.preallocated = disk.reserved_bytes();
        }
    }

    pub(crate) fn wrote(&mut self, bytes: u64) {
        self.written += bytes;
    }

    pub(crate) fn job_started(&mut self, job: &Job) {
        self.pending_jobs += job.bytes();
    }

    /// Counts a finished job's bytes as written, because even a failed job may have written some.
    pub(crate) fn job_finished(&mut self, job: &Job) {
        let bytes = job.bytes();
        assert!(bytes <= self.pending_jobs, "a job ended that did not begin: {job:?}");
        self.pending_jobs -= bytes;
        self.written += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn written_and_pending_bytes_are_not_free() {
        let mut space = FreeSpace::unknown(30);
        assert_eq!(space.free(), u64::MAX);
        let mut disk = MemoryDisk::new();
        let mut query = |space: &mut FreeSpace, free, now, is_full| {
            disk.set_capacity(free);
            space.refresh(&mut disk, now, is_full);
        };
        query(&mut space, 100, 0, false);
        space.wrote(10);
        assert_eq!(space.free(), 90);
        let jobs = [None, Some("spare".to_owned())].map(|spare| Job::PrepareSegment {
            id: 1,
            bytes: 50,
            spare,
        });
        jobs.iter().for_each(|job| space.job_started(job));
        assert_eq!(space.free(), 40);
        assert!(!space.is_full(10, 0) && space.is_full(11, 0) && !space.is_full(11, 1));
        query(&mut space, 70, 1, false);
        assert_eq!(space.free(), 40, "it is too soon for another query");
        query(&mut space, 70, 1, true);
        assert_eq!(space.free(), 20, "the job may have written nothing so far");
        jobs.iter().for_each(|job| space.job_finished(job));
        assert_eq!(space.free(), 20);
        query(&mut space, 60, REFRESH_MS + 1, false);
        assert_eq!(space.free(), 60);
    }
}
