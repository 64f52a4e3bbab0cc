//! Record files: finished idempotency records on disk, and the jobs that read and write them.
//!
//! A file is written once under a temporary name, synced, and renamed. Repair and compaction
//! replace it in the same way. Each record has its own checksum and contains its own name, so
//! damage costs only the records that it hits, and two damaged copies can make a whole one.
//!
//! # Layout
//!
//! All numbers are little endian.
//!
//! 1. Magic (8 bytes), the format (u16), its complement, and twice the number of records (u16).
//!    The complement distinguishes a newer format from damage.
//! 2. The directory, in u32. For each record: the first four bytes of its name's hash, its offset,
//!    its length, and its CRC32C.
//! 3. The records, each encoded like an object in a snapshot, with its format version.

use crate::disk::{Disk, parse_file_number, remove_if_exists, rename_synced};
use bytes::{Buf as _, BufMut as _};
use std::io;
use std::sync::Arc;
use tenure_machine::{FILE_RECORDS_MAX, FinishedRecord, MemberId, NameHash, RecordFile};

pub(crate) const TEMPORARY: &str = "records.tmp";
const MAGIC: [u8; 8] = *b"TENURERF";
pub(crate) const FORMAT: u16 = 1;
pub(crate) const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
/// More than the state machine puts into a file.
pub(crate) const FILE_BYTES_MAX: usize = 4 << 20;

pub fn name(file: u64) -> String {
    format!("records-{file:016x}")
}

pub fn id_of(name: &str) -> Option<u64> {
    parse_file_number(name, "records-")
}

pub(crate) fn encode(records: &[FinishedRecord]) -> Vec<u8> {
    let mut head = MAGIC.to_vec();
    for field in [FORMAT, !FORMAT, records.len() as u16, records.len() as u16] {
        head.put_u16_le(field);
    }

    let mut bodies = Vec::new();
    for record in records {
        let body = record.encode();
        head.extend_from_slice(&record.name[..4]);
        head.put_u32_le((HEADER_BYTES + records.len() * ENTRY_BYTES + bodies.len()) as u32);
        head.put_u32_le(body.len() as u32);
        head.put_u32_le(crc32c::crc32c(&body));
        bodies.extend_from_slice(&body);
    }
    [head, bodies].concat()
}

/// The format of a file that begins with `bytes`, if this release does not know it.
pub(crate) fn other_format(bytes: &[u8]) -> Option<u16> {
    let mut fields = bytes.strip_prefix(&MAGIC)?.get(..4)?;
    let format = fields.get_u16_le();
    let complement = fields.get_u16_le();
    (format != FORMAT && complement == !format).then_some(format)
}

/// Fails for a file of an unknown format, which must not be taken for one without records.
fn check_format(bytes: &[u8]) -> io::Result<()> {
    other_format(bytes).map_or(Ok(()), |format| {
        Err(io::Error::other(format!("this release does not know format {format}")))
    })
}

struct DirectoryEntry {
    hash: [u8; 4],
    offset: usize,
    len: usize,
    crc: u32,
}

impl DirectoryEntry {
    fn decode(&self, body: &[u8]) -> Option<FinishedRecord> {
        (crc32c::crc32c(body) == self.crc).then(|| FinishedRecord::decode(body))?
    }
}

/// The directory at the start of `bytes`. It needs no checksum: a damaged entry leads to no record.
fn directory(bytes: &[u8]) -> impl Iterator<Item = DirectoryEntry> {
    let count = bytes
        .get(MAGIC.len() + 4..HEADER_BYTES)
        .map_or(0, |mut copies| copies.get_u16_le().max(copies.get_u16_le()));
    let (entries, _) = bytes.get(HEADER_BYTES..).unwrap_or_default().as_chunks::<ENTRY_BYTES>();
    let entries = entries.iter().map(|entry| &entry[..]);
    entries.take(FILE_RECORDS_MAX.min(count as usize)).map(|mut entry| DirectoryEntry {
        hash: entry.get_u32_le().to_le_bytes(),
        offset: entry.get_u32_le() as usize,
        len: FILE_BYTES_MAX.min(entry.get_u32_le() as usize),
        crc: entry.get_u32_le(),
    })
}

/// The intact records in the bytes of a file, sorted by hash.
pub fn decode(bytes: &[u8]) -> Vec<FinishedRecord> {
    distinct(
        directory(bytes)
            .filter_map(|entry| entry.decode(bytes.get(entry.offset..)?.get(..entry.len)?))
            .collect(),
    )
}

/// Keeps the first record of each name.
fn distinct(mut records: Vec<FinishedRecord>) -> Vec<FinishedRecord> {
    records.sort_by_key(|record| record.name);
    records.dedup_by_key(|record| record.name);
    records
}

/// The bytes of a file. A missing file is empty.
fn read(disk: &mut dyn Disk, file: u64) -> io::Result<Vec<u8>> {
    // Asking for the length first would race with a job that replaces the file.
    match disk.read(&name(file), 0, FILE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.and_then(|bytes| check_format(&bytes).map(|()| bytes)),
    }
}

/// Reads one record through the directory. It fails if the file is replaced between the two reads.
fn read_one(disk: &mut dyn Disk, file: u64, wanted: NameHash) -> Option<FinishedRecord> {
    let name = name(file);
    let head = disk.read(&name, 0, HEADER_BYTES + FILE_RECORDS_MAX * ENTRY_BYTES).ok()?;
    directory(&head)
        .filter(|entry| wanted.starts_with(&entry.hash))
        .filter_map(|entry| entry.decode(&disk.read(&name, entry.offset as u64, entry.len).ok()?))
        .find(|record| record.name == wanted)
}

/// Creates or replaces a file, and returns its length.
pub(crate) fn write(disk: &mut dyn Disk, file: u64, records: &[FinishedRecord]) -> io::Result<u64> {
    write_file(disk, file, records, Durability::Synced)
}

#[derive(Clone, Copy, PartialEq)]
enum Durability {
    Synced,
    /// Only for a planted bug.
    Unsynced,
}

fn write_file(
    disk: &mut dyn Disk,
    file: u64,
    records: &[FinishedRecord],
    durability: Durability,
) -> io::Result<u64> {
    let bytes = encode(records);
    remove_if_exists(disk, TEMPORARY)?;
    disk.create(TEMPORARY, 0)?;
    disk.write(TEMPORARY, 0, &bytes)?;
    if durability == Durability::Synced {
        disk.sync(TEMPORARY)?;
    }
    rename_synced(disk, TEMPORARY, &name(file))?;
    Ok(bytes.len() as u64)
}

/// Decodes the records that the state machine has archived.
fn decode_archived(encoded: &[Vec<u8>]) -> Vec<FinishedRecord> {
    encoded
        .iter()
        .map(|bytes| FinishedRecord::decode(bytes).expect("the state machine has encoded it"))
        .collect()
}

/// The bytes of the file for records that the state machine has archived.
pub fn encode_archived(encoded: &[Vec<u8>]) -> Vec<u8> {
    encode(&decode_archived(encoded))
}

/// Disk work on one record file.
#[derive(Debug)]
pub enum RecordJob {
    /// Creates the file from the output of the state machine.
    Write {
        encoded: Arc<[Vec<u8>]>,
        syncs: bool,
    },
    /// Adds the records of a peer's copy that the local file lacks. Without `stores`, it only
    /// returns the records of both.
    Merge {
        stores: bool,
        from: MemberId,
        bytes: Vec<u8>,
        index: Arc<RecordFile>,
    },
    /// Removes what `index` no longer needs, unless the file is damaged.
    Compact {
        index: Arc<RecordFile>,
    },
    Remove,
    /// Reads one record, or all, for the caller with this ticket number. `unwritten` has the
    /// records of a file that is not on disk yet.
    Read {
        ticket: u64,
        only: Option<NameHash>,
        unwritten: Option<Arc<[Vec<u8>]>>,
    },
    /// Reads the file for a peer.
    Send {
        to: MemberId,
    },
}

#[derive(Default)]
pub(crate) struct RecordJobOutput {
    /// The length of the file after a job that may change it. Zero if it does not exist.
    pub(crate) len: u64,
    /// The intact records that the job has read or merged.
    pub(crate) records: Vec<FinishedRecord>,
    /// The bytes for a peer.
    pub(crate) bytes: Vec<u8>,
}

impl RecordJob {
    /// About how many bytes the job adds to the data directory.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Write { encoded, .. } => {
                encoded.iter().map(|record| (ENTRY_BYTES + record.len()) as u64).sum()
            }
            Self::Merge { bytes, stores, .. } => bytes.len() as u64 * u64::from(*stores),
            Self::Compact { .. } | Self::Remove | Self::Read { .. } | Self::Send { .. } => 0,
        }
    }

    /// Does this job's disk work on the record file with the id `file`.
    pub(crate) fn run(&self, disk: &mut dyn Disk, file: u64) -> io::Result<RecordJobOutput> {
        let mut out = RecordJobOutput::default();
        match self {
            Self::Write { encoded, syncs } => {
                let durability = if *syncs { Durability::Synced } else { Durability::Unsynced };
                out.len = write_file(disk, file, &decode_archived(encoded), durability)?;
            }
            Self::Merge { bytes, index, stores, .. } => {
                check_format(bytes)?;
                let theirs = decode(bytes);
                // Only a complete copy may replace a file that cannot be read.
                let ours = match read(disk, file) {
                    Err(_) if index.count_missing(&theirs, None) == 0 => Vec::new(),
                    ours => decode(&ours?),
                };
                let is_live = |record: &FinishedRecord| index.live_part(record).is_some();
                out.records = distinct(ours.into_iter().chain(theirs).filter(is_live).collect());

                // Store the result if a peer has sent a copy, or the file is complete. Write even
                // if nothing was added: the file may be left from a job whose last sync failed.
                let has_peer_copy = !bytes.is_empty();
                if *stores && (has_peer_copy || index.count_missing(&out.records, None) == 0) {
                    out.len = write(disk, file, &out.records)?;
                }
            }
            Self::Compact { index } => {
                // An unreadable file needs a repair, not another try.
                let bytes = read(disk, file).unwrap_or_default();
                out.len = bytes.len() as u64;
                out.records = decode(&bytes);

                // Rewrite the file only if something in it is dead, and nothing live is missing.
                let live: Vec<_> =
                    out.records.iter().filter_map(|record| index.live_part(record)).collect();
                if live != out.records && index.count_missing(&live, None) == 0 {
                    out.len = write(disk, file, &live)?;
                }
            }
            // If a crash brings the file back, it is removed again.
            Self::Remove => remove_if_exists(disk, &name(file))?,
            Self::Read { only, unwritten, .. } => {
                // Use the cheapest source: memory, a single record, or else the whole file.
                out.records = if let Some(encoded) = unwritten {
                    decode_archived(encoded)
                } else if let Some(record) = only.and_then(|name| read_one(disk, file, name)) {
                    vec![record]
                } else {
                    decode(&read(disk, file)?)
                };
                out.records.retain(|record| only.is_none_or(|name| name == record.name));
            }
            Self::Send { .. } => out.bytes = read(disk, file)?,
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_any_damage_to_them() {
        let hex = "54454e55524552460100feff01000100044fae06200000002b000000b0ea0f94010a05000000006973006b30060201bf0d00008090fbd30900016e000002bf0d000708c9011a026f6b0000";
        let bytes: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect();
        let records = decode(&bytes);
        assert_eq!(encode(&records), bytes);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(
                decode(&damaged).iter().all(|record| records.contains(record))
                    && decode(&bytes[..bit / 8]).is_empty()
            );
            assert_eq!(other_format(&damaged), None);
        }
        assert_eq!(other_format(b"TENURERF\x02\x00\xfd\xff"), Some(2));
    }
}
