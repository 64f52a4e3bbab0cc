//! The job that rereads a part of a file and verifies its checksums. `member/repair.rs` decides
//! what is read when, and repairs what this job finds.

use crate::disk::Disk;
use crate::record::{self, HEADER_BYTES, SegmentHeader};
use crate::snapshot::{self, LoadError};
use crate::{identity, record_file};
use bytes::Bytes;
use std::sync::Arc;
use tenure_machine::RecordFile;

/// About how much one job reads. Other jobs wait behind it.
const CHUNK_BYTES: u64 = 512 << 10;

#[derive(Clone, Debug)]
pub struct ScrubJob {
    pub(crate) file: String,
    /// Everything before this offset is verified.
    pub(crate) offset: u64,
    pub(crate) contents: Contents,
}

/// What a file must contain.
#[derive(Clone, Debug)]
pub(crate) enum Contents {
    /// Records up to the offset `end`, in a file of at least `len` bytes.
    Segment { id: u64, seed: u32, end: u64, len: u64 },
    /// The totals of the blocks that are verified so far.
    Snapshot(snapshot::Totals),
    /// The live records of the index, which is looked up when the job is issued.
    Records(Option<Arc<RecordFile>>),
    /// Text with a checksum in its last line.
    Text,
}

pub(crate) struct ScrubOutput {
    /// How many bytes were verified.
    pub(crate) bytes: u64,
    /// The job for the rest of the file.
    pub(crate) next: Option<ScrubJob>,
}

impl ScrubJob {
    pub(crate) fn new(file: String, contents: Contents) -> Self {
        Self { file, offset: 0, contents }
    }

    /// Verifies one chunk of the file, and returns the job for the next chunk, if any. Fails if the
    /// file is damaged, missing or unreadable.
    pub(crate) fn run(&self, disk: &mut dyn Disk) -> Result<ScrubOutput, LoadError> {
        let file = &self.file;
        let offset = self.offset;

        // Evict the file from the cache first, so that the reads test the device.
        if offset == 0 {
            disk.check_file(file, 0)?;
            // The rest of a segment stays cached, or each write to a new page would first read it.
            let used_end = match self.contents {
                Contents::Segment { end, .. } => Some(end),
                _ => None,
            };
            disk.evict(file, used_end)?;
        }

        let damaged =
            |offset, reason: &str| Err(LoadError::Damaged { offset, reason: reason.to_owned() });
        let mut contents = self.contents.clone();
        let (reached, is_done) = match &mut contents {
            Contents::Segment { id, len, end, .. } if offset == 0 => {
                let header = SegmentHeader::decode(&disk.read(file, 0, HEADER_BYTES)?);
                let actual_len = disk.len(file)?;
                if actual_len < *len {
                    return damaged(actual_len, "the file was cut short");
                }
                if !matches!(header, Ok(Some(header)) if header.segment == *id) {
                    return damaged(0, "the header is wrong");
                }
                (HEADER_BYTES as u64, *end == HEADER_BYTES as u64)
            }
            Contents::Segment { id, seed, end, .. } => {
                let intact_bytes = self.verify_records(disk, *id, *seed, *end)?;
                if intact_bytes == 0 {
                    return damaged(offset, "the checksum of this record is wrong");
                }
                (offset + intact_bytes, offset + intact_bytes >= *end)
            }
            Contents::Snapshot(totals) => {
                snapshot::verify(disk, file, offset..offset + CHUNK_BYTES, totals)?
            }
            Contents::Records(index) => {
                let bytes = disk.read(file, 0, record_file::FILE_BYTES_MAX)?;
                if let Some(index) = index
                    && index.count_missing(&record_file::decode(&bytes), None) > 0
                {
                    return damaged(0, "records are missing");
                }
                (bytes.len() as u64, true)
            }
            Contents::Text => {
                let bytes = disk.read(file, 0, CHUNK_BYTES as usize)?;
                if std::str::from_utf8(&bytes).ok().and_then(identity::without_checksum).is_none() {
                    return damaged(0, "the checksum is wrong");
                }
                (bytes.len() as u64, true)
            }
        };

        let next = (!is_done).then(|| Self { file: file.clone(), offset: reached, contents });
        Ok(ScrubOutput { bytes: reached - offset, next })
    }

    /// Reads a chunk of a log segment, and returns the length of the intact records at its start.
    fn verify_records(
        &self,
        disk: &mut dyn Disk,
        id: u64,
        seed: u32,
        end: u64,
    ) -> std::io::Result<u64> {
        let length_field =
            disk.read(&self.file, self.offset, 4)?.try_into().map_or(0, u32::from_le_bytes);
        let len = CHUNK_BYTES
            .max(record::record_bytes(length_field as usize) as u64)
            .min(end - self.offset);
        let chunk = Bytes::from(disk.read(&self.file, self.offset, len as usize)?);
        let mut at = 0;
        while let Some(record) = record::record_in(&chunk, self.offset as usize, at, seed, id) {
            at += record::record_bytes(record.body.len());
        }
        Ok(at as u64)
    }
}
