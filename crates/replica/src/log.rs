//! The on-disk Raft log: committed and uncommitted entries, the hard state and the configuration.
//!
//! # One sync
//!
//! All pending records are written together, with one sync. The log files, called segments, are
//! preallocated with zeros or reused, so a write never extends a file, and the sync only has to
//! flush the data. Background jobs create and rename the files ahead of time. If the next segment
//! is not ready, the current one grows in three steps: first the file, then a record of the new
//! length, then the pending records.
//!
//! # Recovery
//!
//! Each record stores the offset up to which its segment was synced when the record was written. A
//! segment's header is written only after all earlier segments were synced. So recovery can
//! distinguish two cases:
//!
//! - A bad record with no proof that it was ever synced: a crash tore the last write, which is
//!   truncated.
//! - A bad record that a later record proves was synced: corruption, which is reported with its
//!   position.
//!
//! Recovery never appends after bytes that it has only read, because they may never have reached
//! the disk. It copies all unproven records to a new segment and syncs them there. So truncated
//! data can never reappear.
//!
//! A segment is at least as long as the length in its header or its last `Grown` record. A shorter
//! file was truncated by another program, and is refused.
//!
//! # A damaged last write
//!
//! Damage to the very last batch is indistinguishable from a torn write, until a later record
//! proves that the batch was synced. `append_sync_marker` writes such a record when the log is
//! idle. Until then, three things prevent a silent loss:
//!
//! - Each write ends with a terminator. Anything else after the last valid record is a torn write.
//! - A new term or vote is written twice, in different sectors, and recovery uses either copy.
//! - Before it truncates anything, recovery leaves a file for `member/torn_log.rs`.
//!
//! # A killed process
//!
//! The kernel may stop a write between two pages when it kills a process. So a write that spans
//! pages replaces the previous terminator last, with a system call of its own. Recovery then finds
//! either the whole write, or that terminator, which proves that the write was never synced.

use crate::disk::{Disk, parse_file_number, remove_if_exists};
use crate::fault::{DiskError, Fault, IoContext, OpenError};
use crate::identity::Identity;
use crate::job::{Job, PREPARE_TEMPORARY};
use crate::record::{
    self, ALIGN, Configuration, HEADER_BYTES, RECORD_HEADER, Record, RecordKind, SegmentHeader,
};
use crate::scrub::{Contents, ScrubJob};
use crate::snapshot;
use bytes::{Buf as _, Bytes};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::collections::{BTreeSet, VecDeque};

/// At startup, a log up to this size is copied completely into a new segment, and its old segments
/// are removed.
const COPY_WHOLE_BYTES: usize = 256 << 10;
/// The id and end offset of the previous segment, for a segment that begins the log.
const NO_PREDECESSOR: (u64, u32) = (0, 0);
/// The size of the log segment created at startup if the disk is nearly full.
const SMALL_SEGMENT_BYTES: u64 = 64 << 10;
/// An entry's file offset is indexed once per this many bytes, to find old entries without reading
/// the whole log.
const MARK_EVERY_BYTES: u32 = 64 << 10;
/// How many old segments are kept for reuse.
const SPARES_MAX: usize = 2;
/// A segment grows by this many bytes at a time, or by the segment size if that is smaller, so that
/// growing is rare.
const GROW_BYTES: u64 = 1 << 20;
/// The size of a `Grown` record, which logs a segment's new length. Each segment keeps this many
/// bytes free at its end, so that the record always fits within the previously recorded length.
const GROWN_BYTES: u64 = (RECORD_HEADER + 8) as u64;
/// What follows the records of each write. The next write begins on top of it. Zeros would not do,
/// because damaged sectors often read as zeros.
const TERMINATOR: [u8; ALIGN] = *b"LOG ENDS";
/// The distance between the two copies of a term and vote: the largest common sector.
const COPY_DISTANCE: usize = 4096;
/// The smallest page of any supported system.
const PAGE_BYTES: usize = 4096;

/// An empty file that exists while the log may lack entries that this member has acknowledged.
pub const TORN_LOG_FILE: &str = "torn";
/// Renaming [`TORN_LOG_FILE`] to this name gives up the entries that only absent voters have.
pub const LOSS_ACCEPTED_FILE: &str = "loss-accepted";

pub(crate) fn segment_file(id: u64) -> String {
    format!("log-{id:016x}")
}

/// The name that a segment gets when its file is kept for reuse.
fn spare_file(segment: &str) -> String {
    segment.replace("log-", "spare-")
}

/// Whether `name` is a log segment, either in use or spare.
pub(crate) fn is_log_file(name: &str) -> bool {
    parse_file_number(name, "log-").or_else(|| parse_file_number(name, "spare-")).is_some()
}

/// Whether `name` is a spare segment, whose contents have no meaning.
pub fn is_spare_file(name: &str) -> bool {
    parse_file_number(name, "spare-").is_some()
}

/// Whether a log segment contains any record written by the data directory that its header names.
pub(crate) fn holds_records(disk: &mut dyn Disk, name: &str) -> Result<bool, OpenError> {
    let Some(id) = parse_file_number(name, "log-") else { return Ok(false) };
    let data = read_file(disk, id)?;
    let Ok(Some(header)) = SegmentHeader::decode(&data) else { return Ok(false) };
    let seed = crc32c::crc32c(&header.storage);
    Ok(header.segment == id && record::record_at(&data, HEADER_BYTES, seed, id).is_some())
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSizes {
    pub(crate) first_segment: u64,
    pub(crate) segment: u64,
}

impl SegmentSizes {
    fn growth(self) -> u64 {
        self.segment.min(GROW_BYTES)
    }
}

/// Identifies an entry of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// One file of the log.
#[derive(Debug)]
struct Segment {
    id: u64,
    /// The lowest entry index that this segment or a later one can contain.
    first_index: u64,
    /// The length of the file.
    len: u64,
    /// The offset where the segment's records end. Everything before it is synced.
    end: u32,
    /// A sparse index of the segment: the first entry index of a record, and the record's offset.
    marks: Vec<(u64, u32)>,
}

impl Segment {
    /// The first offset after `offset` at which a record is known to end: a mark, or else the end
    /// of the segment.
    fn record_boundary_after(&self, offset: usize) -> usize {
        let mut marks = self.marks.iter().map(|(_, mark)| *mark as usize);
        marks.find(|mark| *mark > offset).unwrap_or(self.end as usize)
    }

    /// Adds an entry's offset to the sparse index, unless the previous indexed offset is close.
    fn mark(&mut self, entry: u64, offset: u32) {
        if self.marks.last().is_none_or(|&(_, last)| offset - last >= MARK_EVERY_BYTES) {
            self.marks.push((entry, offset));
        }
    }
}

/// A log record that has not been written yet.
struct PendingRecord {
    kind: RecordKind,
    /// The record's start offset in `Log::pending`.
    start: usize,
    first_entry: Option<u64>,
}

/// The log, open for writing.
pub(crate) struct Log {
    identity: Identity,
    sizes: SegmentSizes,
    /// The segments, oldest first. Never empty; the last one is being written.
    segments: VecDeque<Segment>,
    /// The offset up to which the last segment is provably synced, because a later record on disk
    /// states it.
    proven: u32,
    /// The id and file length of the next segment, once it is ready for writing.
    prepared: Option<(u64, u64)>,
    preparing: bool,
    spares: BTreeSet<String>,
    /// The id of the newest segment that was found damaged while it is part of the log.
    damaged: Option<u64>,
    /// Files from before the segment with this id are deleted instead of reused.
    retired_below: u64,
    next_id: u64,
    /// A number that increases with each start of the member: the id of the log segment created at
    /// that start.
    pub(crate) life: u64,
    /// The write buffer: space for a segment header, followed by the pending records.
    pending: Vec<u8>,
    pending_records: Vec<PendingRecord>,
    hard_state: HardState,
    /// The commit index on disk.
    durable_commit: u64,
    /// The highest commit index that a record states.
    logged_commit: u64,
    conf: Configuration,
    /// The index and term of the last entry on disk. `pending_last` also covers unwritten entries.
    last: EntryId,
    pending_last: EntryId,
    pub(crate) bytes_written: u64,
}

/// The approximate size of an entry in the log, in bytes.
pub(crate) fn log_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + 64
}

/// The contents of the log, as read at startup.
#[derive(Debug, Default)]
pub(crate) struct RecoveredLog {
    pub(crate) hard_state: HardState,
    pub(crate) conf: Configuration,
    /// The index and term of the entry just before the first one in the log.
    pub(crate) before: EntryId,
    pub(crate) entries: Vec<Entry>,
    /// The entries up to this index may lack their data, which is only on disk.
    pub(crate) unloaded: u64,
    /// The file and offset at which a torn write was truncated, if any.
    pub(crate) torn: Option<(String, u64)>,
}

impl RecoveredLog {
    pub(crate) fn last(&self) -> EntryId {
        self.entries
            .last()
            .map_or(self.before, |entry| EntryId { index: entry.index, term: entry.term })
    }

    fn term_of(&self, index: u64) -> u64 {
        if index <= self.before.index {
            return self.before.term;
        }
        self.entries.get((index - self.before.index - 1) as usize).map_or(0, |e| e.term)
    }

    fn truncate(&mut self, from: u64) {
        let keep = from.saturating_sub(self.before.index + 1) as usize;
        self.entries.truncate(keep);
    }

    /// Frees the data of the entries up to `index`, and with it the buffers of their segments.
    fn unload(&mut self, index: u64) {
        let first = self.entries.partition_point(|e| e.index <= self.unloaded);
        for entry in self.entries[first..].iter_mut().take_while(|e| e.index <= index) {
            entry.data = Bytes::new();
            entry.context = Bytes::new();
            self.unloaded = entry.index;
        }
    }

    /// Replays one record. Returns `None` if it is inconsistent with the preceding records.
    fn replay(&mut self, record: &Record) -> Option<()> {
        match record.kind {
            RecordKind::Entries => {
                let (commit, entries) = record::take_entries(&record.body)?;
                for entry in entries {
                    self.push(entry)?;
                }
                self.hard_state.commit = self.hard_state.commit.max(commit);
            }
            RecordKind::HardState => {
                let [term, vote, commit] = record::take_numbers(&record.body)?;
                self.restore_vote((term, vote));
                self.hard_state.commit = self.hard_state.commit.max(commit);
            }
            RecordKind::Truncate => {
                let [from] = record::take_numbers(&record.body)?;
                self.truncate(from);
            }
            RecordKind::Compact => {
                let [index, term] = record::take_numbers(&record.body)?;
                self.compact(index, term);
            }
            RecordKind::ConfState => self.conf = record::take_conf_state(&record.body)?,
            RecordKind::Synced => {
                let commit = record.body.first_chunk().copied().map_or(0, u64::from_le_bytes);
                self.hard_state.commit = self.hard_state.commit.max(commit);
            }
            // This concerns only the file, so `read_segment` handles it.
            RecordKind::Grown => {}
        }
        Some(())
    }

    /// Takes a term and vote, unless they are older. Within a term, a vote only replaces zero.
    fn restore_vote(&mut self, found: (u64, u64)) {
        let HardState { term, vote, .. } = &mut self.hard_state;
        (*term, *vote) = found.max((*term, *vote));
    }

    fn push(&mut self, entry: Entry) -> Option<()> {
        if entry.index <= self.before.index {
            // The entry precedes the start of the log, so it was already compacted. But it has
            // replaced the entries from its index on.
            self.entries.clear();
            self.compact(entry.index, entry.term);
            return Some(());
        }
        if entry.index <= self.last().index {
            self.truncate(entry.index);
        }
        if entry.index != self.last().index + 1 {
            return None;
        }
        self.entries.push(entry);
        Some(())
    }

    fn compact(&mut self, index: u64, term: u64) {
        if index < self.before.index {
            return;
        }
        let removed = (index - self.before.index).min(self.entries.len() as u64) as usize;
        self.entries.drain(..removed);
        self.before = EntryId { index, term };
    }
}

impl Log {
    /// Creates the log of a new data directory: one short, synced segment with a header. The log
    /// starts after entry `before` (index and term), which must be committed and covered by a
    /// snapshot.
    pub(crate) fn create(
        disk: &mut dyn Disk,
        identity: &Identity,
        sizes: SegmentSizes,
        conf: ConfState,
        (index, term): (u64, u64),
    ) -> Result<(Self, RecoveredLog), OpenError> {
        let before = EntryId { index, term };
        let hard_state = HardState { term, vote: 0, commit: index };
        let contents = RecoveredLog {
            hard_state,
            conf: Configuration { index: before.index, state: conf },
            before,
            ..RecoveredLog::default()
        };
        let mut log = Self::new(identity, sizes, 1, &contents);
        log.start_segment(disk, NO_PREDECESSOR, before, &[])?;
        Ok((log, contents))
    }

    /// Reads the log of an existing directory and prepares it for writing. Entries up to `covered`
    /// are in a snapshot, whose last entry has the term `covered_term`.
    pub(crate) fn open(
        disk: &mut dyn Disk,
        identity: &Identity,
        sizes: SegmentSizes,
        (covered, covered_term): (u64, u64),
    ) -> Result<(Self, RecoveredLog), OpenError> {
        let mut files = LogFiles::find(disk, identity)?;
        let (mut recovered, segments, tail) = files.read(disk, identity, covered)?;

        if recovered.torn.is_some()
            && covered > recovered.before.index
            && recovered.term_of(covered) != covered_term
        {
            // The snapshot includes entries of the lost write, so it replaces the log.
            recovered.before = EntryId { index: covered, term: covered_term };
            recovered.entries = Vec::new();
            recovered.unloaded = 0;
        }

        // A torn write may have kept the entries of a new term, but not the term itself.
        let no_vote = raft::INVALID_ID;
        recovered.restore_vote((recovered.last().term, no_vote));
        files.check(&recovered, covered)?;

        if recovered.torn.is_some() {
            // Continuing the log erases the torn write, so leave a file that records it. If the
            // operator has accepted an earlier loss, that does not cover this one.
            crate::identity::write_atomically(disk, TORN_LOG_FILE, &[])?;
            remove_if_exists(disk, LOSS_ACCEPTED_FILE).during("remove", LOSS_ACCEPTED_FILE)?;
            disk.sync_directory().during("sync the directory of", TORN_LOG_FILE)?;
        }

        // Continue in a new segment: bytes that were only read may never have reached the disk.
        files.free_disk_space(disk, 2 * sizes.growth())?;
        let mut log = Self::new(identity, sizes, files.next_id, &recovered);
        let obsolete = log.resume(disk, segments, &tail, &recovered)?;
        files.unused.extend(obsolete);
        log.recycle(disk, files.unused)?;
        Ok((log, recovered))
    }

    /// Reads the log of an existing directory without changing anything. The entries up to
    /// `covered` may lack their data.
    pub(crate) fn inspect(
        disk: &mut dyn Disk,
        identity: &Identity,
        covered: u64,
    ) -> Result<RecoveredLog, OpenError> {
        LogFiles::find(disk, identity)?
            .read(disk, identity, covered)
            .map(|(recovered, ..)| recovered)
    }

    /// Creates a log with the given contents that has no segment yet.
    fn new(
        identity: &Identity,
        sizes: SegmentSizes,
        next_id: u64,
        contents: &RecoveredLog,
    ) -> Self {
        Self {
            identity: identity.clone(),
            sizes,
            segments: VecDeque::new(),
            proven: 0,
            prepared: None,
            preparing: false,
            spares: BTreeSet::new(),
            damaged: None,
            retired_below: 0,
            next_id,
            life: next_id,
            pending: vec![0; HEADER_BYTES],
            pending_records: Vec::new(),
            hard_state: contents.hard_state.clone(),
            durable_commit: contents.hard_state.commit,
            logged_commit: contents.hard_state.commit,
            conf: contents.conf.clone(),
            last: contents.last(),
            pending_last: contents.last(),
            bytes_written: 0,
        }
    }

    /// Begins a new segment at startup. Copies into it the trailing records that are not known to
    /// be synced, or the whole log if it is short. Returns the old segment files that are no longer
    /// needed.
    fn resume(
        &mut self,
        disk: &mut dyn Disk,
        segments: VecDeque<Segment>,
        tail: &[Record],
        recovered: &RecoveredLog,
    ) -> Result<Vec<String>, OpenError> {
        // A short log becomes one record, in a segment without a predecessor.
        const ENTRY_OVERHEAD_BYTES: usize = 32;
        let size = |entry: &Entry| entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES;
        let bytes: usize = recovered.entries.iter().map(size).sum();
        let is_all_in_memory = recovered.unloaded == 0;
        if bytes <= COPY_WHOLE_BYTES && is_all_in_memory {
            let mut body = Vec::new();
            record::put_entries(&mut body, recovered.hard_state.commit, &recovered.entries);
            let whole = Record { kind: RecordKind::Entries, synced: 0, body: body.into() };
            let records = if recovered.entries.is_empty() { &[][..] } else { &[whole] };
            self.start_segment(disk, NO_PREDECESSOR, recovered.before, records)?;
            return Ok(segments.iter().map(|s| segment_file(s.id)).collect());
        }

        // A long log keeps its segments. The new one begins with the first entry of the tail.
        let previous = segments.back().map_or(NO_PREDECESSOR, |segment| (segment.id, segment.end));
        let first_in_tail =
            tail.iter().filter_map(|record| first_entry(record.kind, &record.body)).min();
        let first = first_in_tail.unwrap_or(self.last() + 1).max(recovered.before.index + 1);
        let before = EntryId { index: first - 1, term: recovered.term_of(first - 1) };
        self.segments = segments;
        self.start_segment(disk, previous, before, tail)?;
        Ok(Vec::new())
    }

    /// Creates a segment that contains `records`. The file gets its final name only when all its
    /// bytes are on disk, so an interrupted start never looks like a torn write.
    ///
    /// `previous` is the id and the end offset of the segment that this one continues, and `before`
    /// is the entry that precedes `records`.
    fn start_segment(
        &mut self,
        disk: &mut dyn Disk,
        previous: (u64, u32),
        before: EntryId,
        records: &[Record],
    ) -> Result<(), OpenError> {
        let id = self.next_id;
        let file = segment_file(id);
        self.next_id += 1;

        for record in records {
            self.put(record.kind, |out| out.extend_from_slice(&record.body));
        }
        let synced_up_to = 0;
        self.seal_pending(id, HEADER_BYTES as u32, synced_up_to);
        let end = self.pending.len() as u32;

        // Preallocate less on a nearly full disk, but always enough for the records.
        let is_nearly_full = disk.free_bytes().is_ok_and(|free| free < 32 * self.sizes.growth());
        let max_len = if is_nearly_full { SMALL_SEGMENT_BYTES } else { u64::MAX };
        let len = self.sizes.first_segment.min(max_len).max(u64::from(end) + GROWN_BYTES);
        remove_if_exists(disk, PREPARE_TEMPORARY).during("remove the temporary file for", &file)?;
        disk.create(PREPARE_TEMPORARY, len).during("create", &file)?;

        let header = self.header(id, previous, before, len).encode();
        self.pending[..HEADER_BYTES].copy_from_slice(&header);
        self.pending.extend_from_slice(&TERMINATOR);
        disk.write(PREPARE_TEMPORARY, 0, &self.pending).during("write", &file)?;
        disk.sync(PREPARE_TEMPORARY).during("sync", &file)?;
        disk.rename(PREPARE_TEMPORARY, &file).during("rename", &file)?;
        disk.sync_directory().during("sync the directory of", &file)?;

        // The log continues here. No record proves yet that any of these bytes were synced.
        self.segments.push_back(Segment {
            id,
            first_index: before.index + 1,
            len,
            end,
            marks: Vec::new(),
        });
        self.proven = 0;
        self.record_written(HEADER_BYTES as u32, end);
        Ok(())
    }

    fn header(
        &self,
        id: u64,
        (previous, previous_end): (u64, u32),
        before: EntryId,
        file_bytes: u64,
    ) -> SegmentHeader {
        SegmentHeader {
            cluster: self.identity.cluster_hash(),
            member: self.identity.member,
            storage: self.identity.storage,
            segment: id,
            previous,
            previous_end,
            // Store the durable commit index, not the newest: a crash could tear the newer entries
            // but leave this header intact.
            hard_state: HardState { commit: self.durable_commit, ..self.hard_state.clone() },
            first_index: before.index + 1,
            before_term: before.term,
            file_bytes,
            conf_index: self.conf.index,
            conf_state: self.conf.state.clone(),
        }
    }

    /// Keeps unused segment files as spares for reuse, or deletes them.
    fn recycle(&mut self, disk: &mut dyn Disk, unused: Vec<String>) -> Result<(), OpenError> {
        for name in unused {
            let spare = spare_file(&name);
            if self.spares.len() == SPARES_MAX
                || disk.len(&name).during("measure", &name)? != self.sizes.segment
                || !is_reusable(&disk.read(&name, 0, HEADER_BYTES).during("read", &name)?)
            {
                disk.remove(&name).during("remove", &name)?;
                continue;
            }
            if name != spare {
                disk.rename(&name, &spare).during("rename", &name)?;
            }
            self.spares.insert(spare);
        }
        Ok(disk.sync_directory().during("sync the directory of", "the log")?)
    }

    // Appending records. They are not durable until `flush` returns.

    pub(crate) fn entries(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let last = &entries[entries.len() - 1];
        let before = self.pending_last.index;
        assert!(
            first.index <= before + 1,
            "entry {} would leave a hole behind entry {before}",
            first.index
        );
        assert!(
            last.index - first.index == entries.len() as u64 - 1 && last.term >= first.term,
            "{} entries from {} (term {}) to {} (term {}) do not follow one another",
            entries.len(),
            first.index,
            first.term,
            last.index,
            last.term
        );

        let commit = self.hard_state.commit;
        self.put(RecordKind::Entries, |out| record::put_entries(out, commit, entries));
        self.pending_last = EntryId { index: last.index, term: last.term };
        self.logged_commit = commit;
    }

    pub(crate) fn hard_state(&mut self, hard_state: &HardState) {
        let old = self.hard_state.term;
        let new = hard_state.term;
        assert!(new >= old, "the term would go back on disk from {old} to {new}");
        self.hard_state = hard_state.clone();
        self.logged_commit = hard_state.commit;

        // Write two copies, padded into different sectors, so that one survives damage.
        let body = |out: &mut Vec<u8>| {
            record::put_numbers(out, &[hard_state.term, hard_state.vote, hard_state.commit])
        };
        self.put(RecordKind::HardState, body);
        self.put(RecordKind::Synced, |out| out.extend_from_slice(&[0; COPY_DISTANCE]));
        self.put(RecordKind::HardState, body);
    }

    /// Records the commit index, which is written with the next entries record or sync marker. Raft
    /// does not need it after a crash, but without it a fork would go unnoticed.
    pub(crate) fn commit(&mut self, index: u64) {
        self.hard_state.commit = self.hard_state.commit.max(index);
    }

    pub(crate) fn conf_state(&mut self, index: u64, conf: &ConfState) {
        self.conf = Configuration { index, state: conf.clone() };
        self.put(RecordKind::ConfState, |out| record::put_conf_state(out, index, conf));
    }

    /// Replaces the log up to `index` with a snapshot from another member, and discards all later
    /// entries.
    pub(crate) fn reset(&mut self, index: u64, term: u64, conf: &ConfState) {
        let commit = self.hard_state.commit;
        assert!(
            index >= commit,
            "a snapshot of entry {index} would undo what is committed up to {commit}"
        );
        self.put(RecordKind::Truncate, |out| record::put_numbers(out, &[index + 1]));
        self.compact(index, term);
        self.conf_state(index, conf);
        self.pending_last = EntryId { index, term };
    }

    pub(crate) fn compact(&mut self, index: u64, term: u64) {
        self.put(RecordKind::Compact, |out| record::put_numbers(out, &[index, term]));
    }

    /// Whether a sync marker should be written: no record proves yet that the last batch was
    /// synced or committed, other records are pending, or a write would leave a damaged segment
    /// behind.
    pub(crate) fn needs_sync_marker(&self) -> bool {
        self.proven < self.newest().end
            || self.logged_commit < self.hard_state.commit
            || !self.pending_records.is_empty()
            || (self.must_rotate() && self.prepared.is_some())
    }

    pub(crate) fn append_sync_marker(&mut self) {
        let commit = self.hard_state.commit;
        self.put(RecordKind::Synced, |out| record::put_numbers(out, &[commit]));
        self.logged_commit = commit;
    }

    fn put(&mut self, kind: RecordKind, body: impl FnOnce(&mut Vec<u8>)) {
        let start = record::put_record(&mut self.pending, kind, body);
        let first_entry = first_entry(kind, &self.pending[start + RECORD_HEADER..]);
        self.pending_records.push(PendingRecord { kind, start, first_entry });
    }

    /// Writes all pending records, and syncs once. After an error the member must stop, because the
    /// contents of the disk are unknown.
    pub(crate) fn flush(&mut self, disk: &mut dyn Disk) -> Result<(), Fault> {
        if self.pending_records.is_empty() {
            return Ok(());
        }

        // Make space for the records, in the next segment or in this one.
        let next = self.next_segment(disk);
        let is_new = next.is_some();
        match next {
            Some(prepared) => self.rotate(disk, prepared)?,
            None => self.grow_if_needed(disk)?,
        }
        let &Segment { id, end: first_record, .. } = self.newest();

        // The buffer begins with space for a segment header. A new segment writes its header
        // together with its first records, and an existing segment skips that space.
        let start = if is_new { 0 } else { first_record };
        let skipped = if is_new { 0 } else { HEADER_BYTES };
        self.seal_pending(id, first_record, start);
        let len = self.pending.len() - skipped;
        self.pending.extend_from_slice(&TERMINATOR);

        let file = segment_file(id);
        let (header, records) = self.pending.split_at(HEADER_BYTES);
        if is_new {
            // In this order, a kill leaves a segment that is either unused or empty.
            disk.write(&file, HEADER_BYTES as u64, &TERMINATOR).during("write", &file)?;
            disk.write(&file, 0, header).during("write", &file)?;
        }
        append_synced(disk, &file, first_record, records)?;

        self.bytes_written += len as u64;
        let end = start + len as u32;

        // These records prove that all bytes before them were synced. Sync markers carry no data,
        // so they need no such proof themselves.
        let has_only_markers =
            self.pending_records.iter().all(|record| record.kind == RecordKind::Synced);
        self.proven = if has_only_markers { end } else { start };
        self.durable_commit = self.hard_state.commit;
        self.last = self.pending_last;
        self.record_written(first_record, end);
        Ok(())
    }

    /// Updates the bookkeeping after the pending records were written to the last segment, from
    /// offset `first_record` to `end`.
    fn record_written(&mut self, first_record: u32, end: u32) {
        let segment = self.newest_mut();
        let Segment { id, len, .. } = *segment;
        assert!(
            u64::from(end) + GROWN_BYTES <= len,
            "segment {id} of {len} bytes was written to {end}"
        );
        segment.end = end;

        for record in std::mem::take(&mut self.pending_records) {
            if let Some(entry) = record.first_entry {
                self.newest_mut().mark(entry, first_record + (record.start - HEADER_BYTES) as u32);
            }
        }

        self.pending.truncate(HEADER_BYTES);
        // After a very large batch, free the memory.
        self.pending.shrink_to(4 << 20);
    }

    fn seal_pending(&mut self, id: u64, first_record: u32, synced: u32) {
        let seed = self.identity.seed();
        for &PendingRecord { start, .. } in &self.pending_records {
            let offset = first_record + (start - HEADER_BYTES) as u32;
            record::seal(&mut self.pending[start..], seed, id, offset, synced);
        }
    }

    fn newest(&self) -> &Segment {
        self.segments.back().expect("a log always has a segment")
    }

    fn newest_mut(&mut self) -> &mut Segment {
        self.segments.back_mut().expect("a log always has a segment")
    }

    /// Whether a file of `len` bytes has space after offset `end` for the pending records plus one
    /// `Grown` record (which logs a file extension).
    fn fits(&self, end: u32, len: u64) -> bool {
        u64::from(end) + (self.pending.len() - HEADER_BYTES) as u64 + GROWN_BYTES <= len
    }

    /// Extends the last segment if the pending records do not fit.
    fn grow_if_needed(&mut self, disk: &mut dyn Disk) -> Result<(), Fault> {
        let &Segment { id, end, len, .. } = self.newest();
        if self.fits(end, len) {
            return Ok(());
        }

        let file = segment_file(id);
        let grown = self.lengthen(disk, &file, len, end + GROWN_BYTES as u32)?;

        // Write the `Grown` record after extending the file, and before writing to the new part:
        // recovery must find this record before any data in that part.
        let mut record = Vec::new();
        record::put_record(&mut record, RecordKind::Grown, |out| {
            record::put_numbers(out, &[grown])
        });
        record::seal(&mut record, self.identity.seed(), id, end, end);
        append_synced(disk, &file, end, &[&record[..], &TERMINATOR].concat())?;

        self.bytes_written += record.len() as u64;
        self.proven = end;
        let segment = self.newest_mut();
        segment.end = end + record.len() as u32;
        segment.len = grown;
        Ok(())
    }

    /// Extends a file with zeros until the pending records fit after `end`, syncs it, and returns
    /// its new length.
    fn lengthen(
        &mut self,
        disk: &mut dyn Disk,
        file: &str,
        len: u64,
        end: u32,
    ) -> Result<u64, Fault> {
        let zeros = vec![0; self.sizes.growth() as usize];
        let mut at = len;
        while !self.fits(end, at) {
            write_synced(disk, file, at, &zeros)?;
            self.bytes_written += zeros.len() as u64;
            at += zeros.len() as u64;
        }
        Ok(at)
    }

    /// Takes the prepared segment if the pending records should be written to it.
    fn next_segment(&mut self, disk: &mut dyn Disk) -> Option<(u64, u64)> {
        let segment = self.newest();
        let fits = self.fits(segment.end, segment.len) && !self.must_rotate();
        // Do not switch segments if the pending records overwrite entries or reset the log to an
        // earlier index: the next segment's header must name the last entry that precedes it.
        let replaces = |record: &PendingRecord| {
            record.first_entry.is_some_and(|first| first <= self.last.index)
        };
        let goes_back =
            self.pending_last.index < self.last.index || self.pending_records.iter().any(replaces);
        if fits || goes_back {
            return None;
        }
        self.check_prepared(disk);
        self.prepared.take()
    }

    /// Switches to the next segment. Its header can be written together with the pending records,
    /// because all earlier segments are already synced.
    fn rotate(&mut self, disk: &mut dyn Disk, (id, len): (u64, u64)) -> Result<(), Fault> {
        let previous = (self.newest().id, self.newest().end);
        let len = self.lengthen(disk, &segment_file(id), len, HEADER_BYTES as u32)?;
        let header = self.header(id, previous, self.last, len).encode();
        self.pending[..HEADER_BYTES].copy_from_slice(&header);

        self.segments.push_back(Segment {
            id,
            first_index: self.last() + 1,
            len,
            end: HEADER_BYTES as u32,
            marks: Vec::new(),
        });
        Ok(())
    }

    // Background jobs that prepare and remove segments.

    /// Returns the job that prepares the next segment, once the current segment is half full.
    pub(crate) fn prepare(&mut self) -> Option<Job> {
        let segment = self.newest();
        let is_due = u64::from(segment.end) * 2 >= segment.len || self.must_rotate();
        if self.preparing || self.prepared.is_some() || !is_due {
            return None;
        }
        self.preparing = true;
        let id = self.next_id;
        self.next_id += 1;
        Some(Job::PrepareSegment { id, bytes: self.sizes.segment, spare: self.spares.pop_first() })
    }

    /// Records the result of a job that prepared a segment. A failed job is retried with a new
    /// segment id.
    pub(crate) fn prepared(&mut self, id: u64, bytes: u64, done: bool) {
        self.preparing = false;
        let last = self.newest().id;
        assert!(last < id && id < self.next_id, "segment {id} was prepared behind segment {last}");
        if done {
            self.prepared = Some((id, bytes));
        }
    }

    /// Returns jobs that remove or recycle the segments whose entries all precede `keep_from`,
    /// oldest first.
    pub(crate) fn release(&mut self, keep_from: u64) -> Vec<Job> {
        assert!(
            keep_from <= self.last.index + 1,
            "entries from {keep_from} on are to stay, the last is {}",
            self.last.index
        );
        let mut jobs = Vec::new();
        let mut spares = self.spares.len() + usize::from(self.prepared.is_some());
        let first_kept =
            self.segments.iter().rposition(|segment| segment.first_index <= keep_from).unwrap_or(0);
        for segment in self.segments.drain(..first_kept) {
            let name = segment_file(segment.id);
            let may_be_damaged = self.damaged.is_some();
            self.damaged.take_if(|id| *id == segment.id);
            if spares < SPARES_MAX
                && segment.len == self.sizes.segment
                && !may_be_damaged
                && segment.id >= self.retired_below
            {
                spares += 1;
                jobs.push(Job::RecycleSegment { spare: spare_file(&name), name });
            } else {
                jobs.push(Job::Remove { name });
            }
        }
        jobs
    }

    pub(crate) fn add_spare(&mut self, spare: String) {
        self.spares.insert(spare);
    }

    /// Moves on to a new file, and reuses none that exists now. So all bytes that the log has had
    /// until now are gone once it is compacted past this point.
    pub(crate) fn retire_files(&mut self) {
        self.retired_below = self.next_id;
    }

    /// Returns the jobs that delete retired spares. Call this before `prepare`.
    pub(crate) fn remove_retired_spares(&mut self) -> impl Iterator<Item = Job> {
        let below = self.retired_below;
        let is_retired =
            move |name: &String| parse_file_number(name, "spare-").is_some_and(|id| id < below);
        self.spares.extract_if(.., is_retired).map(|name| Job::Remove { name })
    }

    // Damage that is found while the member runs.

    pub(crate) fn scrub_jobs(&self) -> impl Iterator<Item = ScrubJob> {
        self.segments.iter().rev().map(|&Segment { id, end, len, .. }| {
            ScrubJob::new(
                segment_file(id),
                Contents::Segment { id, seed: self.identity.seed(), end: end.into(), len },
            )
        })
    }

    /// Fails if another program has deleted, replaced or truncated the segment that is being
    /// written. Writes to it would succeed, and be lost.
    pub(crate) fn check_open_files(
        &mut self,
        disk: &mut dyn Disk,
    ) -> Result<(), (String, std::io::Error)> {
        self.check_prepared(disk);
        let file = segment_file(self.newest().id);
        disk.check_file(&file, self.newest().len).map_err(|error| (file, error))
    }

    fn check_prepared(&mut self, disk: &mut dyn Disk) {
        if let Some((id, _)) =
            self.prepared.take_if(|(id, len)| disk.check_file(&segment_file(*id), *len).is_err())
        {
            // If this fails, the file is ignored once a later segment is in use.
            let _ = disk.remove(&segment_file(id));
        }
    }

    pub(crate) fn has_segment(&self, id: u64) -> bool {
        self.segments.iter().any(|segment| segment.id == id)
    }

    /// Records that a file is damaged, if it is a segment of this log.
    pub(crate) fn set_damaged(&mut self, file: &str) {
        self.damaged =
            self.damaged.max(parse_file_number(file, "log-").filter(|id| self.has_segment(*id)));
    }

    /// The last entry that a snapshot must cover before all damaged segments can be released. Zero
    /// if there are none, and `None` until the log has moved on to a later segment.
    pub(crate) fn end_of_damage(&self) -> Option<u64> {
        let Some(damaged) = self.damaged else { return Some(0) };
        let later = self.segments.iter().filter(|segment| segment.id > damaged);
        // A new leader may have truncated the log to before the start of a segment.
        later.map(|segment| segment.first_index - 1).min().filter(|end| *end <= self.last.index)
    }

    fn must_rotate(&self) -> bool {
        self.end_of_damage().is_none() || self.newest().id < self.retired_below
    }

    // Reading.

    /// The index of the last synced entry.
    pub(crate) fn last(&self) -> u64 {
        self.last.index
    }

    pub(crate) fn segments(&self) -> usize {
        self.segments.len()
    }

    /// The total size of the segment files in use, plus the preallocated next segment.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.segments.iter().map(|s| s.len).sum::<u64>() + self.prepared.map_or(0, |(_, len)| len)
    }

    /// How many bytes can be appended before a log file has to grow.
    pub(crate) fn spare_capacity(&self) -> u64 {
        let last = self.newest();
        last.len.saturating_sub(u64::from(last.end) + GROWN_BYTES)
            + self.prepared.map_or(0, |(_, len)| len)
    }

    /// Reads entries `low..high` back from disk. Stops at the first index for which the disk has no
    /// entry with the term that `term_of` returns.
    pub(crate) fn read(
        &self,
        disk: &mut dyn Disk,
        low: u64,
        high: u64,
        max_bytes: usize,
        term_of: impl Fn(u64) -> Option<u64>,
    ) -> Result<Vec<Entry>, Fault> {
        let (first_segment, mut at) = self.seek(low);
        let mut entries = Vec::new();
        let mut bytes = 0;

        for segment in self.segments.iter().skip(first_segment) {
            let file = segment_file(segment.id);
            // The file is read in chunks. `data` is the chunk that begins at offset `base`.
            let mut base = at;
            let mut data = Bytes::new();
            while at < segment.end as usize {
                if at == base + data.len() {
                    let end = segment.record_boundary_after(at.saturating_add(max_bytes));
                    data = disk.read(&file, at as u64, end - at).during("read", &file)?.into();
                    base = at;
                }

                let Some(record) =
                    record::record_in(&data, base, at - base, self.identity.seed(), segment.id)
                else {
                    let reason = "a record that was written is missing".to_owned();
                    return Err(Fault::Damaged { file, offset: at as u64, reason });
                };
                at += record::record_bytes(record.body.len());
                if record.kind != RecordKind::Entries {
                    continue;
                }

                let Some((_, stored)) = record::take_entries(&record.body) else { continue };
                for entry in stored {
                    // Skip entries before `low`, and entries that a later leader has replaced.
                    let next = low + entries.len() as u64;
                    if entry.index != next || term_of(next) != Some(entry.term) {
                        continue;
                    }

                    bytes += entry.data.len();
                    if next >= high || (bytes > max_bytes && !entries.is_empty()) {
                        return Ok(entries);
                    }
                    entries.push(entry);
                }
            }
            at = HEADER_BYTES;
        }
        Ok(entries)
    }

    /// Finds the last mark that is not after the entry `index`, or else the start of the log.
    /// Returns the position of its segment, and the offset in that segment.
    fn seek(&self, index: u64) -> (usize, usize) {
        for (position, segment) in self.segments.iter().enumerate().rev() {
            if let Some((_, offset)) = segment.marks.iter().rev().find(|(first, _)| *first <= index)
            {
                return (position, *offset as usize);
            }
        }
        (0, HEADER_BYTES)
    }
}

fn write_synced(
    disk: &mut dyn Disk,
    file: &str,
    offset: u64,
    bytes: &[u8],
) -> Result<(), DiskError> {
    disk.write(file, offset, bytes).during("write", file)?;
    disk.sync(file).during("sync", file)
}

/// Writes `bytes` over the terminator at `offset`, in such a way that a kill cannot tear them.
fn append_synced(
    disk: &mut dyn Disk,
    file: &str,
    offset: u32,
    mut bytes: &[u8],
) -> Result<(), DiskError> {
    if offset as usize % PAGE_BYTES + bytes.len() > PAGE_BYTES {
        let (first, rest) = bytes.split_at(TERMINATOR.len());
        disk.write(file, u64::from(offset) + first.len() as u64, rest).during("write", file)?;
        bytes = first;
    }
    write_synced(disk, file, offset.into(), bytes)
}

/// The index of the first entry in the body of a record, if it has any.
fn first_entry(kind: RecordKind, body: &[u8]) -> Option<u64> {
    (kind == RecordKind::Entries).then(|| (&body[8..]).get_u64_le()).filter(|index| *index > 0)
}

/// The files of a log, in the order that their headers define.
struct LogFiles {
    /// The headers of the log's segments, oldest first. Each segment continues the previous one.
    chain: Vec<SegmentHeader>,
    /// Files that do not belong to the log.
    unused: Vec<String>,
    /// The id of a newer segment that is dropped, because its first write was torn.
    torn: Option<u64>,
    /// An unused segment id, higher than that of any existing file.
    next_id: u64,
}

impl LogFiles {
    /// Finds the segments of the log by starting at the newest and following the chain of headers.
    /// Each header names the previous segment.
    fn find(disk: &mut dyn Disk, identity: &Identity) -> Result<Self, OpenError> {
        let names = disk.list().during("list", ".")?;
        let mut ids: Vec<u64> = names.iter().filter_map(|n| parse_file_number(n, "log-")).collect();
        ids.sort_unstable();

        let mut chain = Vec::new();
        let mut unused = Vec::new();
        let mut previous = None;
        let mut torn = None;
        for &id in ids.iter().rev() {
            match read_header(disk, id, identity)? {
                // The chain skips this file. Segment ids start at 1, so once a header names 0 as
                // its predecessor, this applies to all older files.
                _ if previous.is_some_and(|previous| previous != id) => {
                    unused.push(segment_file(id))
                }
                Some(header) => {
                    previous = Some(header.previous);
                    chain.push(header);
                }
                // This file is newer than the chain: it was only prepared, or its first write is
                // torn.
                None if previous.is_none() => {
                    if is_first_write_torn(disk, identity, id)? {
                        torn = torn.or(Some(id));
                    }
                    unused.push(segment_file(id));
                }
                None => return Err(no_header(id, "is missing, but a later segment continues it")),
            }
        }

        if chain.is_empty() {
            // A directory with an identity file always had a log, so the log was lost.
            return Err(match ids.last() {
                Some(newest) => {
                    no_header(*newest, "is missing, and no other segment of the log has one")
                }
                None => OpenError::Damaged {
                    file: crate::identity::FILE.to_owned(),
                    offset: 0,
                    reason:
                        "the directory is in use since this file was written, but no log is left"
                            .to_owned(),
                },
            });
        }
        chain.reverse();

        // Spare files are unused too, and their ids must not be given out again.
        let mut highest = ids.last().copied().unwrap_or(0);
        for name in names {
            if let Some(id) = parse_file_number(&name, "spare-") {
                highest = highest.max(id);
                unused.push(name);
            }
        }
        Ok(Self { chain, unused, torn, next_id: highest + 1 })
    }

    /// Replays all segments, and returns the log, its segments, and the trailing records that are
    /// not proven to be synced. A snapshot has the entries up to `covered`, so a long log does not
    /// keep their data in memory.
    fn read(
        &self,
        disk: &mut dyn Disk,
        identity: &Identity,
        covered: u64,
    ) -> Result<(RecoveredLog, VecDeque<Segment>, Vec<Record>), OpenError> {
        let mut recovered = RecoveredLog::default();
        let mut segments = VecDeque::new();
        let mut tail = Vec::new();
        for (position, header) in self.chain.iter().enumerate() {
            // Every segment but the last is closed: the next header says where it ends.
            let closed = self.chain.get(position + 1).map(|next| next.previous_end);

            // The oldest header has the state from which the replay starts.
            if position == 0 {
                recovered.hard_state = header.hard_state.clone();
                recovered.conf =
                    Configuration { index: header.conf_index, state: header.conf_state.clone() };
                recovered.before = EntryId {
                    index: header.first_index.saturating_sub(1),
                    term: header.before_term,
                };
            }
            recovered.restore_vote((header.hard_state.term, header.hard_state.vote));

            let (segment, unproven) = read_segment(disk, identity, header, closed, &mut recovered)?;
            if closed.is_some_and(|end| end as usize > COPY_WHOLE_BYTES) {
                recovered.unload(covered);
            }
            segments.push_back(segment);
            tail = unproven;
        }

        // A segment whose header is torn may still have a copy of the newest vote.
        if let Some(id) = self.torn {
            recovered.restore_vote(vote_after(&read_file(disk, id)?, 0, identity, id));
            recovered.torn.get_or_insert((segment_file(id), 0));
        }
        Ok((recovered, segments, tail))
    }

    /// Deletes unused files until the disk has enough space for the segment that is created at
    /// startup.
    fn free_disk_space(&mut self, disk: &mut dyn Disk, bytes: u64) -> Result<(), OpenError> {
        while disk.free_bytes().is_ok_and(|free| free < bytes) {
            // A torn segment may have the only copy of a vote.
            let torn = self.torn.map(segment_file);
            let Some(at) = self.unused.iter().rposition(|file| Some(file) != torn.as_ref()) else {
                break;
            };
            let file = self.unused.remove(at);
            disk.remove(&file).during("remove", &file)?;
        }
        Ok(())
    }

    /// Checks that the log has everything from the snapshot to the commit index.
    fn check(&self, recovered: &RecoveredLog, covered: u64) -> Result<(), OpenError> {
        let first = recovered.before.index + 1;
        let last = recovered.last().index;
        let commit = recovered.hard_state.commit;
        let log = segment_file(self.chain[0].segment);

        let (file, reason) = if first > covered + 1 {
            let reason = match covered {
                0 => format!(
                    "the log begins at entry {first}, and the snapshot of the entries before it is \
                     missing"
                ),
                _ => format!("the log begins at entry {first}, but the snapshot ends at {covered}"),
            };
            (log, reason)
        } else if commit > last {
            (log, format!("entries up to {commit} were committed, the log ends at {last}"))
        } else if covered > last {
            let reason = format!(
                "the log has entries {first} to {last}, and the snapshot ends at {covered}"
            );
            (snapshot::file(covered), reason)
        } else {
            return Ok(());
        };
        Err(OpenError::Damaged { file, offset: 0, reason })
    }
}

/// Reads a segment's header. Returns `None` if the file does not begin with a valid header for this
/// segment id.
fn read_header(
    disk: &mut dyn Disk,
    id: u64,
    identity: &Identity,
) -> Result<Option<SegmentHeader>, OpenError> {
    let file = segment_file(id);
    let bytes = disk.read(&file, 0, HEADER_BYTES).during("read", &file)?;
    match SegmentHeader::decode(&bytes) {
        Ok(Some(header)) if header.segment != id => Ok(None),
        Ok(Some(header))
            if header.storage != identity.storage || header.member != identity.member =>
        {
            Err(OpenError::Foreign {
                file,
                reason: "it belongs to the directory of another member".to_owned(),
            })
        }
        Ok(header) => Ok(header),
        Err(found) => Err(crate::identity::other_format(&file, found, record::FORMAT)),
    }
}

fn no_header(id: u64, reason: &str) -> OpenError {
    OpenError::Damaged {
        file: segment_file(id),
        offset: 0,
        reason: format!("the header of this segment {reason}"),
    }
}

/// Whether a segment without a header had its first write torn, rather than never being used. If a
/// record proves a sync, or the file is too short, its header was damaged later, which is an error.
fn is_first_write_torn(
    disk: &mut dyn Disk,
    identity: &Identity,
    id: u64,
) -> Result<bool, OpenError> {
    let data = read_file(disk, id)?;
    if data.len() < HEADER_BYTES {
        return Err(truncated(id, data.len(), HEADER_BYTES as u64));
    }
    match records_after(&data, 0, identity, id).map(|r| r.synced).max() {
        None => Ok(!is_reusable(&data[..HEADER_BYTES])),
        Some(0) => Ok(true),
        Some(_) => Err(no_header(id, "was synced and is missing")),
    }
}

/// Whether a file begins as a prepared segment does: with zeros, or the header of its earlier use.
fn is_reusable(header: &[u8]) -> bool {
    header.iter().all(|byte| *byte == 0) || matches!(SegmentHeader::decode(header), Ok(Some(_)))
}

fn truncated(id: u64, len: usize, min_len: u64) -> OpenError {
    let reason = format!(
        "the file ends here, and it had at least {min_len} bytes: it was cut short from outside"
    );
    OpenError::Damaged { file: segment_file(id), offset: len as u64, reason }
}

fn read_file(disk: &mut dyn Disk, id: u64) -> Result<Bytes, OpenError> {
    let file = segment_file(id);
    let len = disk.len(&file).during("read", &file)?;
    Ok(disk.read(&file, 0, len as usize).during("read", &file)?.into())
}

/// All intact records at or after `from`, even those behind a gap.
fn records_after(
    data: &Bytes,
    from: usize,
    identity: &Identity,
    id: u64,
) -> impl Iterator<Item = Record> {
    let offsets = from.next_multiple_of(ALIGN).max(HEADER_BYTES)..data.len();
    let seed = identity.seed();
    offsets.step_by(ALIGN).filter_map(move |at| record::record_at(data, at, seed, id))
}

/// The newest term and vote in any record at or after `from`.
fn vote_after(data: &Bytes, from: usize, identity: &Identity, id: u64) -> (u64, u64) {
    let votes = records_after(data, from, identity, id).filter(|r| r.kind == RecordKind::HardState);
    votes
        .filter_map(|r| record::take_numbers(&r.body))
        .map(|[term, vote, _]| (term, vote))
        .max()
        .unwrap_or_default()
}

/// Replays one segment. `closed` is its end offset according to the next segment's header; the last
/// segment ends at the first bad record. Also returns the records that no later record proves were
/// synced.
fn read_segment(
    disk: &mut dyn Disk,
    identity: &Identity,
    header: &SegmentHeader,
    closed: Option<u32>,
    recovered: &mut RecoveredLog,
) -> Result<(Segment, Vec<Record>), OpenError> {
    let id = header.segment;
    let mut file_bytes = header.file_bytes;
    let data = read_file(disk, id)?;
    let damaged = |at: usize, reason: &str| OpenError::Damaged {
        file: segment_file(id),
        offset: at as u64,
        reason: reason.to_owned(),
    };
    let mut segment = Segment {
        id,
        first_index: header.first_index,
        len: data.len() as u64,
        end: 0,
        marks: Vec::new(),
    };

    // Replay the intact records. Each of them proves that the file was synced up to some offset.
    let mut at = HEADER_BYTES;
    let mut records: Vec<(usize, Record)> = Vec::new();
    let mut proven = HEADER_BYTES;
    while closed.is_none_or(|end| at < end as usize) {
        let Some(record) = record::record_at(&data, at, identity.seed(), id) else { break };
        recovered
            .replay(&record)
            .ok_or_else(|| damaged(at, "this record does not follow from the ones before it"))?;
        if let Some(entry) = first_entry(record.kind, &record.body) {
            segment.mark(entry, at as u32);
        }
        proven = proven.max(record.synced as usize);

        let next = at + record::record_bytes(record.body.len());
        if record.kind == RecordKind::Grown {
            let [bytes] = record::take_numbers(&record.body)
                .ok_or_else(|| damaged(at, "this growth has no length"))?;
            file_bytes = bytes;
        } else if closed.is_none() {
            // Records of the last segment may have to be copied to a new one. That excludes
            // `Grown` records, which only apply to this file.
            records.push((at, record));
        }
        at = next;
    }

    // Check why the records end here. Only the last segment may end with a torn write.
    if let Some(kind) = record::unknown_kind_at(&data, at, identity.seed(), id) {
        let reason = format!(
            "the record at byte {at} has the kind {kind}, which this release does not know"
        );
        return Err(OpenError::OtherFormat { file: segment_file(id), reason });
    }
    match closed {
        Some(end) if at != end as usize => {
            return Err(damaged(at, "a record that was synced is missing"));
        }
        Some(_) => {}
        None if (data.len() as u64) < file_bytes => {
            return Err(truncated(id, data.len(), file_bytes));
        }
        None => check_end_of_log(&data, at, identity, id, recovered)?,
    }

    // The last segment keeps only its proven records. The rest is copied to a new segment.
    let end = if closed.is_some() { at } else { proven };
    segment.end = end as u32;
    segment.marks.retain(|&(_, offset)| offset < segment.end);
    let unproven = records.into_iter().filter(|(at, _)| *at >= proven).map(|(_, record)| record);
    Ok((segment, unproven.collect()))
}

/// Examines the last segment from `at`, where its intact records end. A torn write is noted in
/// `recovered`, and the loss of a synced record is an error.
fn check_end_of_log(
    data: &Bytes,
    at: usize,
    identity: &Identity,
    id: u64,
    recovered: &mut RecoveredLog,
) -> Result<(), OpenError> {
    let later_proof =
        records_after(data, at, identity, id).map(|record| record.synced as usize).max();
    if later_proof > Some(at) {
        let reason = "a record is missing that was synced, according to a later one".to_owned();
        return Err(OpenError::Damaged { file: segment_file(id), offset: at as u64, reason });
    }

    // A sector that the disk has dropped also brings the terminator back, but without the rest of
    // the header.
    let is_terminated = data.get(at..at + TERMINATOR.len()) == Some(&TERMINATOR);
    if !is_terminated || (later_proof.is_some() && !record::has_position(data, at, id)) {
        recovered.restore_vote(vote_after(data, at, identity, id));
        recovered.torn = Some((segment_file(id), at as u64));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    const SIZES: SegmentSizes = SegmentSizes { first_segment: 8 << 10, segment: 8 << 10 };

    #[test]
    fn damage_to_any_sector_of_the_last_write_is_reported_and_keeps_the_vote() {
        // The write either extends the first segment, or begins the second one.
        for (first_len, byte) in [(9, 0), (9, 0x55), (3_000, 0), (3_000, 0x55)] {
            let mut disk = MemoryDisk::new();
            let mut log = new_log(&mut disk);
            write(&mut log, &mut disk, &[entry(1, 1, first_len)]);
            log.prepared.take_if(|_| first_len == 9);
            log.entries(&[entry(2, 2, 900)]);
            log.hard_state(&HardState { term: 2, vote: 3, commit: 1 });
            log.flush(&mut disk).unwrap();
            let file = segment_file(log.newest().id);
            let last_write = log.proven as usize..log.newest().end as usize;
            for at in last_write.step_by(256).filter(|at| !(1..HEADER_BYTES).contains(at)) {
                let mut disk = disk.copy();
                if disk
                    .edit(&file, |bytes| {
                        bytes.splice(at..at + 4096, [byte; 4096]).all(|old| old == byte)
                    })
                    .unwrap()
                {
                    continue;
                }
                for is_first_start in [true, false] {
                    let (_, RecoveredLog { hard_state, torn, .. }) =
                        Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
                    assert_eq!(
                        (hard_state.term, hard_state.vote, torn.is_some()),
                        (2, 3, is_first_start),
                        "{at}"
                    );
                    assert!(disk.len(TORN_LOG_FILE).is_ok());
                }
            }
        }
    }

    fn identity() -> Identity {
        Identity { cluster: "c".to_owned(), member: 1, name: "n".to_owned(), storage: [1; 16] }
    }

    fn entry(index: u64, term: u64, len: usize) -> Entry {
        Entry { index, term, data: vec![index as u8; len].into(), ..Entry::default() }
    }

    fn new_log(disk: &mut MemoryDisk) -> Log {
        Log::create(disk, &identity(), SIZES, ConfState::from((vec![1], vec![])), (0, 0)).unwrap().0
    }

    fn write(log: &mut Log, disk: &mut MemoryDisk, entries: &[Entry]) {
        log.entries(entries);
        log.flush(disk).unwrap();
        if let Some(job) = log.prepare() {
            let crate::JobResult { job: Job::PrepareSegment { id, bytes, .. }, result } =
                crate::run_job(disk, job)
            else {
                panic!()
            };
            log.prepared(id, bytes, result.is_ok());
        }
    }

    fn terms(recovered: &RecoveredLog) -> Vec<(u64, u64)> {
        recovered.entries.iter().map(|e| (e.index, e.term)).collect()
    }

    #[test]
    fn a_kill_between_any_two_pages_of_a_write_tears_nothing() {
        // The write extends the first segment, makes it grow, or begins the second one.
        for (first_len, len, is_prepared) in
            [(9, 9, false), (9, 40_000, false), (3_000, 40_000, true)]
        {
            for pages in 0.. {
                let mut disk = MemoryDisk::new();
                let mut log = new_log(&mut disk);
                write(&mut log, &mut disk, &[entry(1, 1, first_len)]);
                log.prepared.take_if(|_| !is_prepared);
                log.entries(&[entry(2, 2, len)]);
                log.hard_state(&HardState { term: 2, vote: 3, commit: 1 });
                disk.kill_after_pages(Some(pages));
                let is_written = log.flush(&mut disk).is_ok();
                disk.kill_after_pages(None);
                let (_, recovered) = Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
                assert_eq!(
                    (recovered.last().index, recovered.torn),
                    (1 + u64::from(is_written), None),
                    "{pages} pages"
                );
                if is_written {
                    break;
                }
            }
        }
    }

    #[test]
    fn a_sector_that_the_disk_has_dropped_is_not_taken_for_a_kill() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        let old = disk.read(&segment_file(1), HEADER_BYTES as u64, 512).unwrap();
        log.entries(&[entry(1, 1, 900)]);
        write(&mut log, &mut disk, &[entry(2, 1, 9)]);
        disk.write(&segment_file(1), HEADER_BYTES as u64, &old).unwrap();
        assert!(Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap().1.torn.is_some());
    }

    #[test]
    fn an_intact_record_of_an_unknown_kind_is_another_format() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        log.append_sync_marker();
        log.pending[HEADER_BYTES + 28] = 99;
        log.flush(&mut disk).unwrap();
        let error = Log::open(&mut disk, &identity(), SIZES, (0, 0)).err().unwrap();
        assert!(matches!(error, OpenError::OtherFormat { .. }) && !error.is_data_loss(), "{error}");
    }

    #[test]
    fn a_last_write_that_reads_as_zeros_is_reported() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        write(&mut log, &mut disk, &[entry(1, 1, 9)]);
        disk.edit(&segment_file(1), |bytes| bytes[HEADER_BYTES..].fill(0));
        assert!(Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap().1.torn.is_some());
    }

    #[test]
    fn a_prepared_segment_that_was_deleted_is_not_used() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        write(&mut log, &mut disk, &[entry(1, 1, 3_000)]);
        disk.remove(&segment_file(2)).unwrap();
        write(&mut log, &mut disk, &[entry(2, 1, 3_000)]);
        assert_eq!(
            Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap().1.last(),
            EntryId { index: 2, term: 1 }
        );
    }

    #[test]
    fn entries_that_were_replaced_stay_replaced() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        write(&mut log, &mut disk, &[entry(1, 1, 9), entry(2, 1, 9), entry(3, 1, 9)]);
        log.hard_state(&HardState { term: 2, vote: 3, commit: 1 });
        write(&mut log, &mut disk, &[entry(2, 2, 9)]);
        write(&mut log, &mut disk, &[entry(3, 3, 9), entry(4, 3, 9)]);
        for _ in 0..3 {
            let (_, recovered) = Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
            assert_eq!(terms(&recovered), [(1, 1), (2, 2), (3, 3), (4, 3)]);
            assert_eq!(
                recovered.hard_state,
                HardState { term: 3, vote: 0, commit: 1 },
                "the term of the last entry"
            );
            assert_eq!(recovered.conf.state.voters, [1]);
        }
    }

    #[test]
    fn entries_that_were_replaced_across_segments_stay_replaced_without_the_older_segment() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        write(&mut log, &mut disk, &[entry(1, 1, 3_000)]);
        write(&mut log, &mut disk, &[entry(2, 1, 3_000)]);
        write(&mut log, &mut disk, &[entry(1, 2, 9)]);
        assert_eq!(log.release(2).into_iter().map(|job| crate::run_job(&mut disk, job)).count(), 1);
        assert_eq!(
            Log::open(&mut disk, &identity(), SIZES, (1, 2)).unwrap().1.last(),
            EntryId { index: 1, term: 2 }
        );
    }

    #[test]
    fn a_long_log_continues_after_a_copy_of_its_unproven_tail() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        for i in 1..=400 {
            write(&mut log, &mut disk, &[entry(i, 1 + i / 100, 1000)]);
        }
        let before = log.segments();
        assert!(before > 40);
        for round in 0..3 {
            let (mut log, recovered) = Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
            let last = 400 + round;
            assert_eq!(
                terms(&recovered),
                (1..=last).map(|i| (i, 1 + i.min(400) / 100)).collect::<Vec<_>>()
            );
            write(&mut log, &mut disk, &[entry(last + 1, 5, 1000)]);
            // Old entries can be read back from any position.
            for low in [1, 2, 77, 250, 399] {
                let read = log
                    .read(&mut disk, low, low + 3, 1 << 20, |i| Some(1 + i.min(400) / 100))
                    .unwrap();
                assert_eq!(
                    read.iter().map(|e| e.index).collect::<Vec<_>>(),
                    (low..(low + 3).min(last + 2)).collect::<Vec<_>>()
                );
            }
        }
    }

    /// Creates a log whose newest segment file was extended. With `at_once`, that happened during
    /// the segment's first and only write.
    fn grown(at_once: bool) -> (MemoryDisk, String, u64) {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        let count = if at_once { 1 } else { 40 };
        for i in 1..=count {
            // The segment grows, because no background job has prepared the next one.
            log.entries(&[entry(i, 1, 40_000 / count as usize)]);
            log.flush(&mut disk).unwrap();
        }
        assert_eq!(log.segments(), 1);
        (disk, segment_file(1), count)
    }

    #[test]
    fn a_segment_that_grew_is_read_back_whole_and_refused_wherever_it_was_cut() {
        for at_once in [false, true] {
            let (disk, file, count) = grown(at_once);
            let (_, recovered) = Log::open(&mut disk.copy(), &identity(), SIZES, (0, 0)).unwrap();
            assert_eq!(recovered.last(), EntryId { index: count, term: 1 });
            let len = disk.edit(&file, |b| b.len()).unwrap();
            for cut in (0..len).step_by(997).chain([4095, 4096, 8191, 8192, len - 1]) {
                let mut disk = disk.copy();
                disk.edit(&file, |b| b.truncate(cut)).unwrap();
                let before = disk.edit(&file, |b| b.clone()).unwrap();
                match Log::open(&mut disk, &identity(), SIZES, (0, 0)) {
                    Err(OpenError::Damaged { file: f, offset, .. }) => {
                        assert_eq!((f, offset), (file.clone(), cut as u64));
                    }
                    other => panic!("cut at {cut}: {:?}", other.map(|(_, r)| r)),
                }
                assert!(
                    disk.edit(&file, |b| *b == before).unwrap(),
                    "a refused log is not changed"
                );
            }
        }
    }

    #[test]
    fn a_second_segment_cut_to_nothing_is_refused_and_one_that_was_never_used_is_not() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        let mut i = 0;
        while log.segments() < 2 {
            i += 1;
            write(&mut log, &mut disk, &[entry(i, 1, 1000)]);
        }
        for cut in [0, 100, 4095, 4096, 8191] {
            let mut disk = disk.copy();
            disk.edit(&segment_file(2), |b| b.truncate(cut)).unwrap();
            let error = Log::open(&mut disk, &identity(), SIZES, (0, 0)).err().unwrap().to_string();
            assert!(error.contains(&format!("{} at byte {cut}", segment_file(2))), "{error}");
        }
        let mut flipped = disk.copy();
        flipped.edit(&segment_file(2), |b| b[59] ^= 1).unwrap();
        let (_, recovered) = Log::open(&mut flipped, &identity(), SIZES, (0, 0)).unwrap();
        assert_eq!((recovered.last().index, recovered.torn), (i - 1, Some((segment_file(2), 0))));
        for (len, byte, is_torn) in [(HEADER_BYTES, 0, true), (8192, 0x55, true), (8192, 0, false)]
        {
            let mut disk = disk.copy();
            disk.edit(&segment_file(2), |b| b[..len].fill(byte)).unwrap();
            let (_, recovered) = Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
            assert_eq!((recovered.last().index, recovered.torn.is_some()), (i - 1, is_torn));
        }
    }

    #[test]
    fn a_crash_at_any_step_of_a_growth_loses_nothing() {
        for steps in 0..4 {
            let mut disk = MemoryDisk::new();
            let mut log = new_log(&mut disk);
            write(&mut log, &mut disk, &[entry(1, 1, 100)]);
            log.entries(&[entry(2, 1, 6_000)]);
            // A segment grows in three steps: extend the file, write the `Grown` record, write the
            // batch.
            let done = match steps {
                0 => {
                    log.lengthen(&mut disk, &segment_file(1), SIZES.first_segment, 4_300).map(drop)
                }
                1 => log.grow_if_needed(&mut disk),
                2 => {
                    log.grow_if_needed(&mut disk).unwrap();
                    disk.fail_syncs(true);
                    log.flush(&mut disk)
                }
                _ => log.flush(&mut disk),
            };
            disk.crash();
            disk.fail_syncs(false);
            assert_eq!(done.is_ok(), steps != 2);
            for _ in 0..2 {
                let (_, recovered) = Log::open(&mut disk, &identity(), SIZES, (0, 0)).unwrap();
                assert_eq!(recovered.last().index, if steps == 3 { 2 } else { 1 });
            }
        }
    }

    #[test]
    fn a_start_leaves_old_entries_on_disk_where_peers_can_still_get_them() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        let entries = [1, 2, 3, 4].map(|index| entry(index, 1, 300_000));
        entries.chunks(1).for_each(|one| write(&mut log, &mut disk, one));
        for _ in 0..2 {
            let (log, recovered) = Log::open(&mut disk, &identity(), SIZES, (2, 1)).unwrap();
            assert!(recovered.entries.iter().map(|e| e.data.len()).eq([0, 0, 300_000, 300_000]));
            assert!(log.read(&mut disk, 1, 5, usize::MAX, |_| Some(1)).unwrap() == entries);
            assert!(crate::raft_storage::Store::new(recovered, None).after(0).eq(&entries[2..]));
        }
    }

    #[test]
    fn only_entries_after_the_snapshot_are_kept() {
        let mut disk = MemoryDisk::new();
        let mut log = new_log(&mut disk);
        for i in 1..=400 {
            write(&mut log, &mut disk, &[entry(i, 1, 1000)]);
        }
        log.compact(200, 1);
        log.flush(&mut disk).unwrap();
        let jobs = log.release(201);
        assert!(jobs.len() > 10);
        // The log must be recoverable after a crash between any two jobs.
        for job in jobs {
            crate::run_job(&mut disk, job);
            let (_, recovered) = Log::open(&mut disk.copy(), &identity(), SIZES, (200, 1)).unwrap();
            assert_eq!(recovered.before, EntryId { index: 200, term: 1 });
            assert_eq!(recovered.last(), EntryId { index: 400, term: 1 });
        }
        let error = Log::open(&mut disk, &identity(), SIZES, (150, 1)).err().unwrap();
        assert!(
            error.to_string().contains("the log begins at entry 201, but the snapshot ends at 150"),
            "{error}"
        );
    }
}
