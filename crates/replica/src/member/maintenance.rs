//! Background jobs, snapshots, the compaction of the log, and the space on the disk.

use tenure_machine::MemberId;

use super::records;
use super::timers::Timer;
use super::{Member, QUIET_MS};
use crate::clock::Millis;
use crate::disk::Disk;
use crate::effects::{Alarm, Effects};
use crate::fault::Fault;
use crate::free_space::SpaceLevel;
use crate::job::{Job, JobOutput, JobResult};
use crate::peer::{Lane, PeerMessage};
use crate::snapshot;

/// How many old versions one poll removes from memory.
const MAINTAIN_BUDGET: usize = 1_000;
/// A snapshot is due when the log of a small state has more segments than this, however short.
const SEGMENTS_MAX: usize = 24;
const SNAPSHOT_JOB: &str = "writing a snapshot";
const FETCH_JOB: &str = "taking a snapshot";

impl<D: Disk> Member<D> {
    // Finished jobs.

    /// Passes the result of a background job to the part that issued it. A failure raises an alarm
    /// under the job's name.
    pub fn job_done(&mut self, JobResult { job, result }: JobResult) {
        self.space.job_finished(&job);
        let is_done = result.is_ok();
        let failure = result.as_ref().err().cloned();

        let job_name = match job {
            Job::PrepareSegment { id, bytes, .. } => {
                self.log.prepared(id, bytes, is_done);
                "preparing the next segment of the log"
            }
            Job::RecycleSegment { spare, .. } => {
                if is_done {
                    self.log.add_spare(spare);
                }
                "putting away an old segment of the log"
            }

            Job::WritePiece { number, file: snapshot::TEMPORARY, .. } => {
                self.snapshots.written(number, is_done, &mut self.machine);
                SNAPSHOT_JOB
            }
            Job::WritePiece { number, .. } => {
                self.fetch.written(number, is_done, &mut self.outbox);
                FETCH_JOB
            }
            Job::FinishSnapshot { number, offset, bytes, .. } => {
                let len = offset + bytes.len() as u64;
                if let Some(offer) =
                    self.snapshots.finished(number, len, is_done, &mut self.machine)
                {
                    self.scrubber.snapshot_stored(offer.meta.index);
                    self.raft.mut_store().newest = Some(offer);
                    // A peer may be waiting for this snapshot, which is sent only after a round.
                    self.timers.make_urgent(Timer::CompareStates);
                }
                SNAPSHOT_JOB
            }
            Job::LoadSnapshot { number, .. } => {
                let loaded =
                    if let Ok(JobOutput::Loaded(loaded)) = result { Some(loaded) } else { None };
                self.fetch.loaded(number, loaded, self.machine.cluster(), &mut self.outbox);
                if let Some(state) = self.fetch.loaded_state() {
                    self.records.fetch_missing(state);
                }
                FETCH_JOB
            }
            Job::ReadSnapshot { to, index, offset, .. } => {
                let message = match &result {
                    Ok(JobOutput::Piece(bytes)) => PeerMessage::Piece { index, offset, bytes },
                    _ => PeerMessage::NoPiece { index },
                };
                self.outbox.enqueue(to, Lane::Bulk, &message);
                "reading a snapshot for another member"
            }

            Job::Remove { name } => {
                self.scrubber.file_replaced(&name, is_done);
                "removing an old file"
            }
            Job::Scrub(job) => {
                let Ok(JobOutput::Scrubbed(result)) = result else {
                    unreachable!("a scrub returns its errors")
                };
                return self.scrub_done(job, result);
            }
            Job::Records { file, job } => {
                let result = result.map(|output| match output {
                    JobOutput::Records(output) => output,
                    _ => unreachable!("a job on a record file returns records"),
                });
                let name = self.records.job_done(view!(self), file, job, result, &mut self.outbox);
                for notice in self.records.take_repaired() {
                    self.scrubber.report_repair(&notice);
                }
                let Some(name) = name else { return };
                name
            }
        };

        self.record_job_result(job_name, failure);
    }

    /// Clears the alarm for this kind of job, and raises a new one if the job failed.
    pub(super) fn record_job_result(&mut self, job_name: &'static str, failure: Option<String>) {
        self.alarms.retain(
            |alarm| !matches!(alarm, Alarm::JobFailed { job: failed, .. } if *failed == job_name),
        );
        if let Some(reason) = failure {
            self.timers.reset(Timer::RetryJobs, self.clock.elapsed);
            self.alarms.push(Alarm::JobFailed { job: job_name, reason });
        }
    }

    /// Requests that a snapshot be written soon. Returns the minimum index that the newest snapshot
    /// will then have.
    pub fn request_snapshot(&mut self) -> u64 {
        let applied = self.machine.position().index.0;
        if self.snapshots.newest().index < applied {
            self.snapshots.request();
        }
        applied
    }

    /// Whether to write a snapshot before an orderly stop. A disputed state is not saved, because a
    /// replay may cure it.
    pub fn wants_snapshot_at_stop(&self) -> bool {
        self.snapshots.is_worth_writing()
            && self.space.free() / 2 > self.machine.memory().used
            && self.comparison.alarms(view!(self)).next().is_none()
    }

    // Maintenance.

    /// Does a bounded amount of maintenance work. Returns whether more is due immediately.
    pub(super) fn housekeeping(&mut self, out: &mut Effects) -> Result<bool, Fault> {
        let now = self.clock.elapsed;
        let is_compacting = self.machine.maintain(MAINTAIN_BUDGET);

        // Maintain the files. After a job has failed, new writes pause for a while.
        let jobs_before = out.jobs.len();
        let may_write = self.timers.is_due(Timer::RetryJobs, now);
        let space = self.space_level();
        let fetched = self.fetch.loaded_state();
        let is_cleaning = self.records.maintain(
            view!(self),
            may_write,
            space,
            fetched,
            &mut out.jobs,
            &mut self.outbox,
        );
        if may_write {
            self.erase();
            out.jobs.extend(self.log.remove_retired_spares());
            out.jobs.extend(self.log.prepare());
            self.repair(out);
            self.start_snapshot();
        }
        self.scrub(&mut out.jobs);

        // Advance the snapshots that are being written, fetched or sent.
        let result =
            self.snapshots.write(&mut self.machine, self.records.unsynced_from(), &mut out.jobs);
        if let Err(reason) = result {
            self.record_job_result(SNAPSHOT_JOB, Some(reason));
        }
        self.remove_old(out);
        let space = (self.space.free(), self.config.disk_reserve_bytes);
        self.fetch.advance(now, space, &mut self.outbox, &mut out.jobs);
        self.sender.send(now, &mut out.jobs);

        // Count all the new jobs against the free space.
        for job in out.jobs.iter().skip(jobs_before) {
            self.space.job_started(job);
        }

        // While the log is idle, measure the disk, and record that the last write was synced.
        if now >= self.wrote_at + QUIET_MS {
            if self.disk.wants_sample() && !self.disk_full() {
                self.log.append_sync_marker();
                self.flush()?;
            }
            self.mark_synced()?;
        }

        let deadlines_are_due =
            self.is_leader() && self.deadlines.next().is_some_and(|at| at <= now);
        // Without leadership, or during a leadership transfer, polling again would not drain the
        // queue.
        let can_propose = self.lead.is_some() && !self.raft.is_transferring_leadership();
        Ok(is_compacting
            || is_cleaning
            || (can_propose && self.requests.queued() > 0)
            || deadlines_are_due)
    }

    /// Regularly replaces the files that may contain deleted or expired data. The log reaches back
    /// to the older of two snapshots, so such data is gone after at most four intervals.
    fn erase(&mut self) {
        let has_space = self.space.free()
            > self.config.disk_reserve_bytes.saturating_add(self.config.segment_bytes);
        if has_space
            && self.records.begin_erasure(self.machine.stamp(), self.config.erase_interval_ms)
        {
            self.log.retire_files();
            self.snapshots.request();
        }
    }

    fn start_snapshot(&mut self) {
        // The Raft library requests a newer snapshot when a lagging member needs one.
        if self.raft.store().wants_snapshot.take() {
            self.snapshots.request();
        }

        let configured = self.config.snapshot_log_bytes;
        let free = self.space.free();
        let (interval, more_bytes) =
            self.snapshots.interval(configured, self.machine.memory().used, free);
        let segments_max = SEGMENTS_MAX + (more_bytes / self.config.segment_bytes) as usize;
        let is_due = self.log.segments() > segments_max
            || self.snapshots.is_replay_slow(configured, self.machine.has_store());
        self.snapshots.start_if_due(
            &mut self.machine,
            self.raft.conf(),
            self.forks.history(),
            is_due,
            interval,
            free,
        );
    }

    /// Removes the snapshots and log segments that are no longer needed.
    fn remove_old(&mut self, out: &mut Effects) {
        let now = self.clock.elapsed;
        let older =
            self.snapshots.remove_old(|index| self.sender.is_fetched(index, now), &mut out.jobs);
        if let Some(older) = older.filter(|older| *older >= self.raft.store().first_index()) {
            self.compact_log(older, out);
        }
    }

    /// Drops the entries up to `index`, which a snapshot covers.
    pub(super) fn compact_log(&mut self, index: u64, out: &mut Effects) {
        let store = self.raft.mut_store();
        let applied = self.machine.position().index.0;
        assert!(
            index <= applied,
            "the log would be cut at {index}, entries are applied to {applied}"
        );

        if let Some(term) = store.term_of(index).filter(|_| index >= store.first_index()) {
            store.compact(index);
            self.log.compact(index, term);
        }
        out.jobs.extend(self.log.release(index + 1));
    }

    /// Reports the outcome of each snapshot offer to the Raft library.
    pub(super) fn report_snapshot_offers(&mut self) {
        if self.lead.is_none() {
            return;
        }
        let offered = self.raft.offered_snapshots();
        let links = &self.links;
        let has =
            |peer: MemberId, index: u64| links.stats(peer).is_some_and(|f| f.last_index >= index);
        for (peer, status) in self.sender.check_offers(&offered, self.clock.elapsed, has) {
            self.raft.report_snapshot(peer, status);
        }
    }

    pub(super) fn wake_at(&self) -> Millis {
        let now = self.clock.elapsed;
        // A single-member cluster sends no heartbeats, but must still poll well within the election
        // timeout, or the clock would treat the interval as a suspension.
        let tick = if self.raft.is_alone() {
            (self.config.election_ms() / 2).min(500)
        } else {
            self.config.tick_ms
        };
        let deadlines = [
            Some(now + tick.max(1)),
            self.next_due_at(),
            self.log.needs_sync_marker().then_some(self.wrote_at + QUIET_MS),
            self.requests.held_back_until(),
            self.early_vote.due_at(),
            self.scrubber.wake_at(),
            self.sender.has_queued().then_some(now + 1),
        ];
        self.clock.driver_time_at(deadlines.into_iter().flatten().min().unwrap_or(now).max(now + 1))
    }

    pub(super) fn refresh_free_space(&mut self) {
        let is_full = self.disk_full();
        self.space.refresh(&mut self.disk, self.clock.elapsed, is_full);
    }

    pub(super) fn disk_full(&self) -> bool {
        self.space.is_full(self.requests.queued_bytes(), self.log.spare_capacity())
    }

    pub(super) fn space_level(&self) -> SpaceLevel {
        if self.disk_full() {
            SpaceLevel::Full
        } else if self.space.free() < records::reserve(view!(self)) {
            SpaceLevel::NoRecords
        } else {
            SpaceLevel::Enough
        }
    }

    /// Whether this many bytes fit on the disk, counting the free-space reserve as available.
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        self.space.has_space_for(bytes, self.log.spare_capacity())
    }
}
