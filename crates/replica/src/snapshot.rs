//! Snapshot files: the state at one log index, in blocks that are checked one by one.
//!
//! # Complete or absent
//!
//! A file is written under a temporary name, synced, and then renamed. So a file with its final
//! name is complete. A reader uses no byte that a checksum does not cover, and no file without the
//! trailer, which has the number of blocks and bytes.
//!
//! # Layout
//!
//! All numbers are little endian.
//!
//! 1. Magic, version (u16), zero (u16), length of the header's rest (u32), its CRC32C (u32), and
//!    the rest: cluster, index, term, the number of epochs, three numbers for each epoch, the index
//!    of the configuration, and the configuration.
//! 2. Blocks: length (u32, not zero), CRC32C over the block's number (u64) and its bytes (u32), the
//!    bytes.
//! 3. The trailer: zero (u32), CRC32C of what follows (u32), blocks, bytes, index, term (u64 each).

use crate::config::REQUEST_BYTES_MAX;
use crate::disk::{Disk, parse_file_number};
use crate::history::{Epoch, History};
use crate::record::{Configuration, put_conf_state, put_numbers, take_conf_state, take_numbers};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::io;
use tenure_machine::{DecodeError, Machine, SnapshotLoader};

/// The temporary file names for writing this member's snapshot, and for fetching another member's.
pub(crate) const TEMPORARY: &str = "snapshot.tmp";
pub(crate) const INCOMING: &str = "incoming.tmp";
/// The target size of the snapshot blocks that the state machine produces.
pub(crate) const BLOCK_BYTES: usize = 128 << 10;
/// The maximum size of a snapshot block. A block ends after the record that fills it, and the
/// largest record has two values, each from a separate request.
const BLOCK_BYTES_MAX: usize = 2 * REQUEST_BYTES_MAX + (32 << 20);
pub(crate) const MAGIC: [u8; 8] = *b"TENURESN";
const FORMAT: u16 = 1;
/// The size of the header's fixed start, from the magic to the checksum.
const HEAD_BYTES: usize = 20;
/// The largest valid size of the rest of the header.
const META_BYTES_MAX: u32 = 1 << 16;
/// The size of one epoch in the header.
const EPOCH_BYTES: usize = 24;
/// The size of the four numbers in the trailer.
const TOTALS_BYTES: usize = 32;
/// The size of the length and checksum that precede each block.
pub(crate) const BLOCK_HEAD: u64 = 8;

pub(crate) fn file(index: u64) -> String {
    format!("snapshot-{index:016x}")
}

pub(crate) fn index_of(name: &str) -> Option<u64> {
    parse_file_number(name, "snapshot-")
}

/// The file name of a snapshot that was fetched completely but is not installed yet.
pub(crate) fn fetched_file(index: u64) -> String {
    format!("taken-{index:016x}")
}

pub(crate) fn fetched_index(name: &str) -> Option<u64> {
    parse_file_number(name, "taken-")
}

/// A state machine loaded from a snapshot file, with the file's header.
pub(crate) type LoadedSnapshot = Box<(SnapshotMeta, Machine)>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SnapshotMeta {
    pub(crate) cluster: u64,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) history: History,
    pub(crate) conf: Configuration,
}

impl SnapshotMeta {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        let epochs = self.history.epochs();
        put_numbers(&mut body, &[self.cluster, self.index, self.term, epochs.len() as u64]);
        for epoch in epochs {
            put_numbers(&mut body, &[epoch.first_index, epoch.term, epoch.tag]);
        }
        put_conf_state(&mut body, self.conf.index, &self.conf.state);

        let mut out = Vec::with_capacity(HEAD_BYTES + body.len());
        out.extend_from_slice(&MAGIC);
        out.put_u16_le(FORMAT);
        out.put_u16_le(0);
        out.put_u32_le(body.len() as u32);
        out.put_u32_le(crc32c::crc32c(&body));
        out.extend_from_slice(&body);
        out
    }
}

/// Encodes a snapshot file sequentially, returning each chunk with its file offset.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) meta: SnapshotMeta,
    offset: u64,
    blocks: u64,
    bytes: u64,
}

impl Writer {
    pub(crate) fn new(meta: SnapshotMeta) -> Self {
        Self { meta, offset: 0, blocks: 0, bytes: 0 }
    }

    /// Encodes a block, and returns its file offset and bytes. Fails with the block's length if it
    /// is too long for a reader.
    pub(crate) fn block(&mut self, block: &[u8]) -> Result<(u64, Vec<u8>), usize> {
        assert!(
            !block.is_empty(),
            "block {} is empty, which a reader takes for the trailer",
            self.blocks
        );
        if block.len() > BLOCK_BYTES_MAX {
            return Err(block.len());
        }
        let mut piece =
            if self.offset == 0 { self.meta.encode() } else { Vec::with_capacity(8 + block.len()) };
        piece.put_u32_le(block.len() as u32);
        piece.put_u32_le(block_checksum(self.blocks, block));
        piece.extend_from_slice(block);
        self.blocks += 1;
        self.bytes += block.len() as u64;
        Ok(self.assign_offset(piece))
    }

    pub(crate) fn trailer(&mut self) -> (u64, Vec<u8>) {
        let mut piece = if self.offset == 0 { self.meta.encode() } else { Vec::new() };
        let mut totals = Vec::with_capacity(TOTALS_BYTES);
        put_numbers(&mut totals, &[self.blocks, self.bytes, self.meta.index, self.meta.term]);
        piece.put_u32_le(0);
        piece.put_u32_le(crc32c::crc32c(&totals));
        piece.extend_from_slice(&totals);
        self.assign_offset(piece)
    }

    fn assign_offset(&mut self, piece: Vec<u8>) -> (u64, Vec<u8>) {
        let at = self.offset;
        self.offset += piece.len() as u64;
        (at, piece)
    }
}

fn block_checksum(number: u64, block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), block)
}

/// Why a snapshot could not be loaded, with the file offset of any damage.
#[derive(Debug)]
pub(crate) enum LoadError {
    Io(io::Error),
    Format(u16),
    /// A build before release 0.1.0 has written the snapshot, so only a restore can use it.
    Format0,
    /// The block at `offset` is intact, but has something that this release does not know.
    Unknown {
        offset: u64,
        reason: String,
    },
    Damaged {
        offset: u64,
        reason: String,
    },
}

impl From<io::Error> for LoadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl std::fmt::Display for LoadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Io(error) => write!(f, "{error}"),
            Self::Format(format) => {
                write!(f, "this release does not know format {format} of a snapshot")
            }
            Self::Format0 => f.write_str("it was written by a build from before release 0.1.0"),
            Self::Unknown { offset, reason } => {
                write!(f, "this release cannot read the block at byte {offset}: {reason}")
            }
            Self::Damaged { offset, reason } => write!(f, "damaged at byte {offset}: {reason}"),
        }
    }
}

pub(crate) fn load(disk: &mut dyn Disk, name: &str) -> Result<(SnapshotMeta, Machine), LoadError> {
    match load_prefix(disk, name)? {
        Prefix { is_format_0: true, .. } => Err(LoadError::Format0),
        Prefix { end: Some(offset), .. } => Err(trailing_bytes(offset)),
        Prefix { meta, machine, .. } => Ok((meta, machine)),
    }
}

/// The snapshot at the start of a file.
pub(crate) struct Prefix {
    pub(crate) meta: SnapshotMeta,
    pub(crate) machine: Machine,
    pub(crate) is_format_0: bool,
    /// The offset of the bytes that follow it, if any do.
    pub(crate) end: Option<u64>,
}

pub(crate) fn load_prefix(disk: &mut dyn Disk, name: &str) -> Result<Prefix, LoadError> {
    let mut loader = SnapshotLoader::new();
    let (meta, end) = read(disk, name, |offset, block| {
        loader.push(block).map_err(|e| match e {
            // The block has passed its checksum, so another release has written it.
            DecodeError::UnknownFormat { .. } | DecodeError::UnknownNumber { .. } => {
                LoadError::Unknown { offset, reason: e.to_string() }
            }
            _ => LoadError::Damaged { offset, reason: format!("this block cannot be read: {e}") },
        })
    })?;
    let is_format_0 = loader.is_format_0();
    let machine = loader.finish().map_err(|e| LoadError::Damaged {
        offset: 0,
        reason: format!("the blocks do not fit together: {e}"),
    })?;

    let position = machine.position();
    if (position.index.0, position.term.0) != (meta.index, meta.term) {
        let reason = format!(
            "the header says entry {}, but the state is at entry {}",
            meta.index, position.index
        );
        return Err(LoadError::Damaged { offset: 0, reason });
    }
    Ok(Prefix { meta, machine, is_format_0, end })
}

/// Checks the blocks of a file one by one, and passes them to `block`. If bytes follow the trailer,
/// also returns their offset.
pub(crate) fn read(
    disk: &mut dyn Disk,
    name: &str,
    mut block: impl FnMut(u64, &[u8]) -> Result<(), LoadError>,
) -> Result<(SnapshotMeta, Option<u64>), LoadError> {
    let len = disk.len(name)?;
    let mut file = Source { disk, name, len, at: 0, buffer: Bytes::new() };
    let meta = read_meta(&mut file)?;
    let mut totals = Totals::of(&meta);

    loop {
        let offset = file.at;
        let Some(body) = read_block(&mut file, &mut totals)? else { break };
        block(offset, &body)?;
    }
    Ok((meta, (file.at < file.len).then_some(file.at)))
}

/// Reads the id of the cluster from the header.
pub(crate) fn read_cluster(disk: &mut dyn Disk, name: &str) -> Result<u64, LoadError> {
    let len = disk.len(name)?;
    read_meta(&mut Source { disk, name, len, at: 0, buffer: Bytes::new() }).map(|meta| meta.cluster)
}

/// Checks the blocks that begin in `range`, which starts where the previous call has ended. Returns
/// where this call has ended, and whether that is the end of the file.
pub(crate) fn verify(
    disk: &mut dyn Disk,
    name: &str,
    range: std::ops::Range<u64>,
    totals: &mut Totals,
) -> Result<(u64, bool), LoadError> {
    let len = disk.len(name)?.max(range.start);
    let mut file = Source { disk, name, len, at: range.start, buffer: Bytes::new() };
    if file.at == 0 {
        *totals = Totals::of(&read_meta(&mut file)?);
    }
    while read_block(&mut file, totals)?.is_some() {
        if file.at >= range.end {
            return Ok((file.at, false));
        }
    }
    if file.at < len { Err(trailing_bytes(file.at)) } else { Ok((len, true)) }
}

fn trailing_bytes(offset: u64) -> LoadError {
    LoadError::Damaged { offset, reason: "something follows the trailer".to_owned() }
}

/// What the trailer must contain, if it follows the blocks that were read so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    blocks: u64,
    bytes: u64,
    index: u64,
    term: u64,
}

impl Totals {
    fn of(meta: &SnapshotMeta) -> Self {
        Self { blocks: 0, bytes: 0, index: meta.index, term: meta.term }
    }
}

/// Reads and checks the next block. Returns `None` after a correct trailer.
fn read_block(file: &mut Source<'_>, totals: &mut Totals) -> Result<Option<Bytes>, LoadError> {
    let offset = file.at;
    let damaged = |reason: &str| Err(LoadError::Damaged { offset, reason: reason.to_owned() });
    let mut head = file.take(BLOCK_HEAD as usize)?;
    let len = head.get_u32_le() as usize;
    let crc = head.get_u32_le();

    // A length of zero marks the trailer, whose totals must match what was read.
    if len == 0 {
        let trailer = file.take(TOTALS_BYTES)?;
        let is_complete = take_numbers(&trailer)
            == Some([totals.blocks, totals.bytes, totals.index, totals.term]);
        return if crc32c::crc32c(&trailer) == crc && is_complete {
            Ok(None)
        } else {
            damaged("the trailer is wrong")
        };
    }

    if len > BLOCK_BYTES_MAX {
        return damaged("the length of this block is wrong");
    }
    let body = file.take(len)?;
    if block_checksum(totals.blocks, &body) != crc {
        return damaged("the checksum of this block is wrong");
    }

    totals.blocks += 1;
    totals.bytes += len as u64;
    Ok(Some(body))
}

/// Reads and checks the header of a snapshot file.
fn read_meta(file: &mut Source<'_>) -> Result<SnapshotMeta, LoadError> {
    let damaged = || LoadError::Damaged { offset: 0, reason: "the header is wrong".to_owned() };
    let mut head = file.take(HEAD_BYTES)?;
    if head.split_to(MAGIC.len()) != MAGIC[..] {
        return Err(damaged());
    }
    let format = head.get_u16_le();
    let _unused = head.get_u16_le();
    let len = head.get_u32_le();
    let crc = head.get_u32_le();

    if len > META_BYTES_MAX {
        return Err(damaged());
    }
    let body = file.take(len as usize)?;
    if crc32c::crc32c(&body) != crc {
        return Err(damaged());
    }
    if format != FORMAT {
        return Err(LoadError::Format(format));
    }

    let (numbers, rest) = body.split_at_checked(32).ok_or_else(damaged)?;
    // The checksum is right, so fields that do not parse come from another release.
    let unknown =
        || LoadError::Unknown { offset: 0, reason: "the header has other fields".to_owned() };
    let [cluster, index, term, epoch_count] = take_numbers(numbers).ok_or_else(unknown)?;
    let epochs_len = (epoch_count as usize).saturating_mul(EPOCH_BYTES);
    let (epochs, conf) = rest.split_at_checked(epochs_len).ok_or_else(unknown)?;
    let epochs = epochs.chunks(EPOCH_BYTES).filter_map(take_numbers);
    let history = History::new(
        epochs.map(|[first_index, term, tag]| Epoch { first_index, term, tag }).collect(),
    );

    Ok(SnapshotMeta {
        cluster,
        index,
        term,
        history,
        conf: take_conf_state(conf).ok_or_else(unknown)?,
    })
}

/// A snapshot file that is read sequentially through a large buffer.
struct Source<'a> {
    disk: &'a mut dyn Disk,
    name: &'a str,
    len: u64,
    /// The position of the next byte. `buffer` begins there.
    at: u64,
    buffer: Bytes,
}

impl Source<'_> {
    const PIECE: usize = 1 << 20;

    fn take(&mut self, len: usize) -> Result<Bytes, LoadError> {
        if self.buffer.len() < len {
            // Read no more than the file contains, so that a corrupt length cannot cause a huge
            // allocation.
            let piece = (len.max(Self::PIECE) as u64).min(self.len - self.at) as usize;
            self.buffer = self.disk.read(self.name, self.at, piece)?.into();
            if self.buffer.len() < len {
                let reason = "the file ends before what begins here".to_owned();
                return Err(LoadError::Damaged { offset: self.at, reason });
            }
        }
        self.at += len as u64;
        Ok(self.buffer.split_to(len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use raft::eraftpb::ConfState;

    fn meta() -> SnapshotMeta {
        let history = History::new(vec![Epoch { first_index: 1, term: 3, tag: 5 }]);
        SnapshotMeta {
            cluster: 1,
            index: 2,
            term: 3,
            history,
            conf: Configuration { index: 4, state: ConfState::from((vec![1], vec![])) },
        }
    }

    fn written() -> MemoryDisk {
        let mut disk = MemoryDisk::new();
        let mut writer = Writer::new(meta());
        disk.create("s", 0).unwrap();
        for (offset, piece) in
            [writer.block(b"one").unwrap(), writer.block(b"three").unwrap(), writer.trailer()]
        {
            disk.write("s", offset, &piece).unwrap();
        }
        disk
    }

    fn blocks(disk: &MemoryDisk) -> Result<Vec<Vec<u8>>, LoadError> {
        let mut blocks = Vec::new();
        read(&mut disk.clone(), "s", |_, b| {
            blocks.push(b.to_vec());
            Ok(())
        })?;
        Ok(blocks)
    }

    #[test]
    fn golden_bytes() {
        let bytes = written().edit("s", |b| b.clone()).unwrap();
        assert_eq!(
            bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(),
            "54454e555245534e0100000047000000bf27f4c50100000000000000020000000000000003000000000000000100000000000000010000000000000003000000000000000500000000000000040000000000000001010100000000030000006ba721e06f6e650500000008babfd57468726565000000001dc44f0b0200000000000000080000000000000002000000000000000300000000000000"
        );
    }

    #[test]
    fn a_block_that_would_not_be_read_is_not_written() {
        let mut writer = Writer::new(meta());
        assert_eq!(writer.block(&vec![0; BLOCK_BYTES_MAX + 1]), Err(BLOCK_BYTES_MAX + 1));
        assert_eq!(writer.offset, 0);
        assert!(writer.block(&vec![0; BLOCK_BYTES_MAX]).is_ok());
    }

    #[test]
    fn only_the_exact_bytes_written_are_read_back() {
        assert_eq!(blocks(&written()).unwrap(), [b"one".to_vec(), b"three".to_vec()]);
        let bytes = written().edit("s", |b| b.clone()).unwrap();
        for cut in 0..bytes.len() {
            let disk = written();
            disk.edit("s", |b| b.truncate(cut));
            assert!(blocks(&disk).is_err(), "cut at {cut}");
        }
        // The two bytes after the version are reserved.
        for bit in (0..bytes.len() * 8).filter(|bit| !(80..96).contains(bit)) {
            let disk = written();
            disk.edit("s", |b| b[bit / 8] ^= 1 << (bit % 8));
            assert!(blocks(&disk).is_err(), "bit {bit}");
        }
        let disk = written();
        let len = disk.edit("s", |b| b.len() as u64);
        disk.edit("s", |b| b.push(0));
        assert_eq!(
            read(&mut disk.clone(), "s", |_, _| Ok(())).unwrap().1,
            len,
            "`load` refuses what follows"
        );
    }
}
