//! How much of the disk is free, estimated between two queries.
//!
//! # How it is counted
//!
//! Each query is a system call, so a member makes one about once a second. In between it subtracts
//! what it has written since, and what running jobs may write. So even a fast disk does not run
//! full between two queries.
//!
//! Below the reserve only requests are accepted that free space. The reserve is there for what the
//! member itself has to write: terms, votes and changes of the members.
//!
//! # Limits
//!
//! The estimate errs on the safe side: bytes that only replace others are subtracted too, until the
//! next query. What other processes write is noticed only by a query.

use crate::disk::Disk;
use crate::job::Job;

/// How often the member queries the disk. It does so at once if little seems to be left after its
/// own writes.
pub(crate) const REFRESH_MS: u64 = 1_000;
/// What stays free of the disk, or of the files of the log, for what the member itself has to
/// write.
const MIN_FREE_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct FreeSpace {
    /// With less than this free, only requests are accepted that free some.
    reserve: u64,
    /// The free bytes at the last query.
    measured: u64,
    /// Bytes that the disk reserves for this member beyond that.
    preallocated: u64,
    /// Written since the last query.
    written: u64,
    /// How much the running jobs may write.
    pending_jobs: u64,
    refresh_at: u64,
}

impl FreeSpace {
    /// Before the first query there is room for everything.
    pub(crate) fn unknown(reserve: u64) -> Self {
        Self { reserve, measured: u64::MAX, preallocated: 0, written: 0, pending_jobs: 0, refresh_at: 0 }
    }

    pub(crate) fn free(&self) -> u64 {
        self.measured.saturating_sub(self.written).saturating_sub(self.pending_jobs)
    }

    /// Whether there is too little for anything that grows. Queued requests count as far as the
    /// files of the log have to grow for them.
    pub(crate) fn is_full(&self, queued: usize, log_capacity: u64) -> bool {
        let growth = (queued as u64).saturating_sub(log_capacity);
        self.free().saturating_sub(growth) < self.reserve
    }

    /// Whether this many bytes fit, even if they use up the reserve: that is its purpose.
    pub(crate) fn has_space_for(&self, bytes: u64, log_capacity: u64) -> bool {
        let last = MIN_FREE_BYTES.min(self.reserve);
        self.free().saturating_add(log_capacity).saturating_add(self.preallocated) > bytes.saturating_add(last)
    }

    /// Queries the disk if it is time, or if it seems full because of what was written since.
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

    /// Even a failed job may have written something.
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
        let jobs = [None, Some("spare".to_owned())].map(|spare| Job::PrepareSegment { id: 1, bytes: 50, spare });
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
