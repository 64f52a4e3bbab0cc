//! Scrubs the files of a running member, and repairs damaged ones before a restart needs them.
//!
//! # Scrubbing
//!
//! A pass rereads every file from the device, one chunk at a time and at a capped rate. The pause
//! after it is much longer than the pass, so a large directory is not read all the time.
//!
//! # Repair
//!
//! The log and the snapshots exist to rebuild the state, which a running member has in memory. So
//! it patches no file, but makes the damaged one unnecessary:
//!
//! 1. If the log is still written to the damaged segment, it moves on to a new one.
//! 2. Once the entries of that segment are applied, the member writes a snapshot.
//! 3. It removes the damaged file, and the older files that are useless without it.
//!
//! Nothing is removed before its replacement is synced, so a needless repair does no harm. That is
//! why any read error counts as damage. Record files are repaired from peers (`records.rs`).

use super::Member;
use super::timers::Timer;
use crate::disk::Disk;
use crate::effects::{Alarm, Effects};
use crate::job::Job;
use crate::scrub::{Contents, ScrubJob, ScrubOutput};
use crate::snapshot::{self, LoadError};
use crate::{identity, record_file, skipped_entries};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The rate of a pass: 8 MB a second. A small read counts as `READ_BYTES_MIN`.
const BYTES_PER_MS: u64 = 8_000;
const READ_BYTES_MIN: u64 = 64_000;
/// The pause after a pass is at least this many times as long as the pass takes at that rate.
const PAUSE_FACTOR: u64 = 9;

#[derive(Default)]
pub(super) struct Scrubber {
    /// The rest of this pass. A job stays here while it runs.
    queue: VecDeque<ScrubJob>,
    is_reading: bool,
    /// When the rate allows the next job.
    next_at: u64,
    /// How long the jobs of this pass take at the capped rate.
    pass_ms: u64,
    /// The snapshot that was last verified ahead of its time, which happens once for each pass.
    suspect: Option<u64>,
    /// The alarm about each damaged file, other than record files.
    damaged: BTreeMap<String, Alarm>,
    /// The damaged files for which a job is queued.
    removing: BTreeSet<String>,
    /// The index of the newest snapshot, if it was written after the latest damage was found.
    replacement: Option<u64>,
    scrubbed_bytes: u64,
    repaired_files: u64,
    notices: Vec<String>,
}

impl Scrubber {
    pub(super) fn new(damaged: BTreeMap<String, Alarm>) -> Self {
        Self { damaged, ..Self::default() }
    }

    // Scrubbing.

    pub(super) fn wake_at(&self) -> Option<u64> {
        (!self.is_reading && !self.queue.is_empty()).then_some(self.next_at)
    }

    pub(super) fn scrubbed_bytes(&self) -> u64 {
        self.scrubbed_bytes
    }

    /// Verifies a snapshot first, because a peer could not use it.
    pub(super) fn suspect_snapshot(&mut self, index: u64) {
        if self.suspect.replace(index) != Some(index) {
            self.queue.push_front(snapshot_job(index));
        }
    }

    fn is_pass_due(&self, now: u64, pause_ms: u64) -> bool {
        !self.is_reading
            && self.queue.is_empty()
            && now >= self.next_at + pause_ms.max(PAUSE_FACTOR * self.pass_ms)
    }

    fn begin_pass(&mut self, jobs: VecDeque<ScrubJob>) {
        self.queue = jobs;
        self.pass_ms = 0;
        self.suspect = None;
    }

    /// The next job, if the rate allows it. Follow it with `start` or `skip`.
    fn due_job(&self, now: u64) -> Option<ScrubJob> {
        self.queue.front().filter(|_| !self.is_reading && now >= self.next_at).cloned()
    }

    fn start(&mut self) {
        self.is_reading = true;
    }

    fn skip(&mut self) {
        self.queue.pop_front();
    }

    /// Returns the offset and the reason if the job has found damage.
    fn job_done(
        &mut self,
        job: &ScrubJob,
        result: Result<ScrubOutput, LoadError>,
        now: u64,
    ) -> Option<(u64, String)> {
        let bytes = result.as_ref().map_or(0, |output| output.bytes);
        let ms = bytes.max(READ_BYTES_MIN).div_ceil(BYTES_PER_MS);
        self.is_reading = false;
        self.next_at = now + ms;
        self.pass_ms += ms;
        self.scrubbed_bytes += bytes;

        // The job is gone if its file was replaced meanwhile.
        let at = self
            .queue
            .iter()
            .position(|queued| queued.file == job.file && queued.offset == job.offset)?;
        self.queue.remove(at);
        match result {
            Ok(output) => {
                self.queue.insert(at, output.next?);
                None
            }
            Err(LoadError::Damaged { offset, reason }) => Some((offset, reason)),
            Err(error) => Some((job.offset, error.to_string())),
        }
    }

    // Repair.

    pub(super) fn is_damaged(&self, file: &str) -> bool {
        self.damaged.contains_key(file)
    }

    pub(super) fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.damaged.values().cloned()
    }

    fn add_damage(&mut self, file: String, offset: u64, reason: String) {
        self.replacement = None;
        self.damaged.insert(file.clone(), Alarm::FileDamaged { file, offset, reason });
    }

    /// Whether a snapshot that reaches `index` was written after the latest damage was found.
    fn has_replacement(&self, index: u64) -> bool {
        self.replacement >= Some(index)
    }

    /// The damaged files for which no removal is queued yet.
    fn begin_removals(&mut self) -> Vec<String> {
        self.damaged.keys().filter(|file| self.removing.insert((*file).clone())).cloned().collect()
    }

    /// Records that a snapshot is on disk. It may have overwritten one with the same index.
    pub(super) fn snapshot_stored(&mut self, index: u64) {
        let file = snapshot::file(index);
        self.replacement = Some(index);
        self.queue.retain(|job| job.file != file);
        self.file_replaced(&file, true);
    }

    /// Handles an attempt to remove or overwrite a file, which ends its repair if it was damaged.
    pub(super) fn file_replaced(&mut self, file: &str, is_done: bool) {
        self.removing.remove(file);
        if is_done
            && let Some(Alarm::FileDamaged { offset, reason, .. }) = self.damaged.remove(file)
        {
            self.report_repair(&format!(
                "{file} was damaged at byte {offset} ({reason}), and is repaired from memory"
            ));
        }
    }

    pub(super) fn report_repair(&mut self, text: &str) {
        self.repaired_files += 1;
        let advice =
            "Nothing was lost; unless another program has changed the file, check the disk";
        self.notices.push(format!("{text}. {advice}"));
    }

    pub(super) fn repaired_files(&self) -> u64 {
        self.repaired_files
    }

    pub(super) fn take_notices(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices)
    }
}

fn snapshot_job(index: u64) -> ScrubJob {
    ScrubJob::new(snapshot::file(index), Contents::Snapshot(snapshot::Totals::default()))
}

/// Connects the scrubber with the parts that own the files.
impl<D: Disk> Member<D> {
    /// Looks for damaged files: issues the next scrub job, if the rate allows it.
    pub(super) fn scrub(&mut self, jobs: &mut Vec<Job>) {
        let now = self.clock.elapsed;

        // Writes to an open segment succeed even if another program has deleted or replaced it.
        if self.timers.fire_if_due(Timer::CheckOpenFiles, now)
            && let Err((file, error)) = self.log.check_open_files(&mut self.disk)
            && !self.scrubber.is_damaged(&file)
        {
            self.report_damage(file, 0, error.to_string());
        }

        if self.scrubber.is_pass_due(now, self.config.scrub_pause_ms) {
            self.begin_scrub_pass();
        }

        // Files may have been removed or replaced since the pass began. Skip those.
        while let Some(mut job) = self.scrubber.due_job(now) {
            if self.should_be_intact(&job) {
                if let Some(file) = record_file::id_of(&job.file) {
                    job.contents = Contents::Records(self.machine.record_file(file).cloned());
                }
                self.scrubber.start();
                return jobs.push(Job::Scrub(job));
            }
            self.scrubber.skip();
        }
    }

    /// Queues a scrub job for each file that this member relies on.
    fn begin_scrub_pass(&mut self) {
        let has_skipped_entries = !self.skipped_entries.0.is_empty();
        let texts = [Some(identity::FILE), has_skipped_entries.then_some(skipped_entries::FILE)];
        let texts =
            texts.into_iter().flatten().map(|file| ScrubJob::new(file.to_owned(), Contents::Text));
        let snapshots = self.snapshots.indexes().rev().map(snapshot_job);
        let records = self.records.stored_files().map(record_file::name);
        let records = records.map(|file| ScrubJob::new(file, Contents::Records(None)));

        let jobs = texts.chain(snapshots).chain(self.log.scrub_jobs()).chain(records).collect();
        self.scrubber.begin_pass(jobs);
    }

    /// Whether the member still needs a file, and knows of no damage to it.
    fn should_be_intact(&self, job: &ScrubJob) -> bool {
        let is_needed = match job.contents {
            Contents::Segment { id, .. } => self.log.has_segment(id),
            Contents::Snapshot(_) => {
                self.snapshots.indexes().any(|index| snapshot::file(index) == job.file)
            }
            // While a snapshot is being installed, the files follow its state.
            Contents::Records(_) if self.fetch.loaded_state().is_some() => false,
            Contents::Records(_) => record_file::id_of(&job.file).is_some_and(|file| {
                self.machine.record_file(file).is_some() && !self.records.is_repairing(file)
            }),
            Contents::Text => true,
        };
        is_needed && !self.scrubber.is_damaged(&job.file)
    }

    pub(super) fn scrub_done(&mut self, job: ScrubJob, result: Result<ScrubOutput, LoadError>) {
        if let Some((offset, reason)) = self.scrubber.job_done(&job, result, self.clock.elapsed)
            && self.should_be_intact(&job)
        {
            self.report_damage(job.file, offset, reason);
        }
    }

    /// Whether a file is known to be damaged, so that the member might not start again.
    pub fn is_repairing(&self) -> bool {
        self.scrubber.alarms().next().is_some()
    }

    /// Begins the repair of a file.
    pub(super) fn report_damage(&mut self, file: String, offset: u64, reason: String) {
        if let Some(id) = record_file::id_of(&file) {
            return self
                .machine
                .record_file(id)
                .into_iter()
                .for_each(|index| self.records.add_repair(id, index));
        }
        self.log.set_damaged(&file);
        self.raft.mut_store().newest.take_if(|offer| snapshot::file(offer.meta.index) == file);
        self.scrubber.add_damage(file, offset, reason);
    }

    /// Takes the next step towards replacing the damaged files with new ones, written from memory.
    pub(super) fn repair(&mut self, out: &mut Effects) {
        self.snapshots.set_repair_due(false);
        if !self.is_repairing() || self.snapshots.is_writing() {
            return;
        }

        // A text file is simply rewritten from memory.
        let text = [identity::FILE, skipped_entries::FILE]
            .into_iter()
            .find(|file| self.scrubber.is_damaged(file));
        if let Some(file) = text {
            let bytes = if file == identity::FILE {
                self.identity.encode()
            } else {
                self.skipped_entries.encode()
            };
            let result = identity::write_atomically(&mut self.disk, file, &bytes);
            self.scrubber.file_replaced(file, result.is_ok());
            let failure = result.err().map(|error| crate::Fault::from(error).to_string());
            return self.record_job_result("rewriting a damaged file", failure);
        }

        // Other files are replaced by a new snapshot, once the damaged entries are applied.
        let applied = self.machine.position().index.0;
        let Some(end) = self.log.end_of_damage().filter(|end| *end <= applied) else {
            // It is too early for that, unless a follower waits for a snapshot and there is none to
            // send: the damaged entries may not be committed until that follower has caught up.
            let is_awaited = self.raft.store().newest.is_none() && self.snapshots.is_requested();
            return self.snapshots.set_repair_due(is_awaited);
        };
        if !self.scrubber.has_replacement(end) {
            return self.snapshots.set_repair_due(true);
        }

        // The snapshot is on disk, so the damaged files and the older ones can go.
        let mut files = self.scrubber.begin_removals();
        files.extend(self.snapshots.discard(|file| self.scrubber.is_damaged(file), end));
        self.compact_log(end, out);
        out.jobs.extend(files.into_iter().map(|name| Job::Remove { name }));
    }
}
