//! The on-disk format of the log: segment headers and records. docs/internals/formats.md describes
//! the layout.
//!
//! A record is recognised only at the position, in the segment and in the directory for which it
//! was written. So neither leftovers of a reused file nor bytes in a client's value can pass for a
//! record. Any bytes can be decoded without a panic.
//!
//! All numbers are little endian.

use bytes::{Buf as _, BufMut as _, Bytes};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};

/// The length of a segment's header, with padding.
pub(crate) const HEADER_BYTES: usize = 4096;
pub(crate) const RECORD_HEADER: usize = 32;
/// Records begin at multiples of this.
pub(crate) const ALIGN: usize = 8;
pub(crate) const MAGIC: [u8; 8] = *b"TENURELG";
pub(crate) const FORMAT: u16 = 1;
/// The fixed header sizes: one for a record of log entries, and one for each entry in it.
const ENTRIES_HEADER: usize = 20;
const ENTRY_HEADER: usize = 17;
/// The size of a segment header's fields between the checksum and the configuration.
const HEADER_FIELDS: usize = 104;
/// The Raft group id, which is stored in each record. So far there is only one group.
const GROUP: u32 = 0;

/// The type of a record. The numbers are stored and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    Entries = 1,
    HardState = 2,
    /// Discards all entries from an index on.
    Truncate = 3,
    /// Entries up to an index are covered by a snapshot.
    Compact = 4,
    ConfState = 5,
    /// A sync marker: it proves that the log was synced up to here. Its body begins with the commit
    /// index, or is only padding.
    Synced = 6,
    /// Records the new length of a segment file that was extended.
    Grown = 7,
}

impl RecordKind {
    fn of(number: u8) -> Option<Self> {
        use RecordKind::{Compact, ConfState, Entries, Grown, HardState, Synced, Truncate};
        [Entries, HardState, Truncate, Compact, ConfState, Synced, Grown]
            .into_iter()
            .find(|k| *k as u8 == number)
    }
}

/// A decoded record.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) kind: RecordKind,
    /// The offset up to which the segment was known to be synced when the record was written.
    pub(crate) synced: u32,
    pub(crate) body: Bytes,
}

/// The length of a record with a body of this length, including header and padding.
pub(crate) fn record_bytes(body: usize) -> usize {
    (RECORD_HEADER + body).next_multiple_of(ALIGN)
}

/// Appends a record without its position and checksum. `seal` adds them.
pub(crate) fn put_record(
    out: &mut Vec<u8>,
    kind: RecordKind,
    body: impl FnOnce(&mut Vec<u8>),
) -> usize {
    let start = out.len();
    out.resize(start + RECORD_HEADER, 0);
    body(out);
    let len = u32::try_from(out.len() - start - RECORD_HEADER)
        .expect("a batch is limited to much less than 4 GiB");
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 24..start + 28].copy_from_slice(&GROUP.to_le_bytes());
    out[start + 28] = kind as u8;
    out.resize(start + record_bytes(len as usize), 0);
    start
}

/// Adds position and checksum to the record at the start of `record`.
pub(crate) fn seal(record: &mut [u8], seed: u32, segment: u64, offset: u32, synced: u32) {
    assert!(
        (offset as usize).is_multiple_of(ALIGN),
        "a record would begin at {offset} of segment {segment}"
    );
    assert!(
        synced <= offset,
        "a record at {offset} of segment {segment} would prove bytes up to {synced}"
    );
    record[8..16].copy_from_slice(&segment.to_le_bytes());
    record[16..20].copy_from_slice(&offset.to_le_bytes());
    record[20..24].copy_from_slice(&synced.to_le_bytes());
    let len = (&record[..]).get_u32_le() as usize;
    let crc = checksum(record, len, seed);
    record[4..8].copy_from_slice(&crc.to_le_bytes());
}

fn checksum(record: &[u8], len: usize, seed: u32) -> u32 {
    let length = crc32c::crc32c_append(seed, &record[0..4]);
    crc32c::crc32c_append(length, &record[8..RECORD_HEADER + len])
}

/// Decodes the record at `offset` of a segment. Returns `None` for invalid data, including
/// leftovers from before the file was reused.
pub(crate) fn record_at(segment: &Bytes, offset: usize, seed: u32, id: u64) -> Option<Record> {
    record_in(segment, 0, offset, seed, id)
}

/// Like `record_at`, for the part of a segment from `base` on. `offset` is relative to that part.
pub(crate) fn record_in(
    segment: &Bytes,
    base: usize,
    offset: usize,
    seed: u32,
    id: u64,
) -> Option<Record> {
    decode(segment, base, offset, seed, id)?.ok()
}

/// The kind of the record at `offset`, if it is intact but this release does not know that kind.
pub(crate) fn unknown_kind_at(segment: &Bytes, offset: usize, seed: u32, id: u64) -> Option<u8> {
    decode(segment, 0, offset, seed, id)?.err()
}

/// Whether the bytes at `offset` name this position, as a record's header does after its first
/// `ALIGN` bytes.
pub(crate) fn has_position(segment: &[u8], offset: usize, id: u64) -> bool {
    let position = segment.get(offset + ALIGN..offset + RECORD_HEADER);
    position.is_some_and(|mut fields| {
        fields.get_u64_le() == id && fields.get_u32_le() as usize == offset
    })
}

fn decode(
    segment: &Bytes,
    base: usize,
    offset: usize,
    seed: u32,
    id: u64,
) -> Option<Result<Record, u8>> {
    let body = offset + RECORD_HEADER;
    let mut header = segment.get(offset..body)?;
    let len = header.get_u32_le() as usize;
    let crc = header.get_u32_le();
    if header.get_u64_le() != id || header.get_u32_le() as usize != base + offset {
        return None;
    }

    let synced = header.get_u32_le();
    let group = header.get_u32_le();
    let kind = header.get_u8();
    let end = body.checked_add(len)?;
    if checksum(segment.get(offset..end)?, len, seed) != crc || group != GROUP {
        return None;
    }

    Some(
        RecordKind::of(kind)
            .map(|kind| Record { kind, synced, body: segment.slice(body..end) })
            .ok_or(kind),
    )
}

pub(crate) fn put_entries(out: &mut Vec<u8>, commit: u64, entries: &[Entry]) {
    out.put_u64_le(commit);
    out.put_u64_le(entries.first().map_or(0, |e| e.index));
    out.put_u32_le(entries.len() as u32);
    for e in entries {
        out.put_u64_le(e.term);
        out.put_u8(e.entry_type as u8);
        out.put_u32_le(e.data.len() as u32);
        out.put_u32_le(e.context.len() as u32);
        out.extend_from_slice(&e.data);
        out.extend_from_slice(&e.context);
    }
}

/// Decodes an entries record into the commit index at the time of writing and the entries. The
/// entries' data share the body's buffer.
pub(crate) fn take_entries(body: &Bytes) -> Option<(u64, Vec<Entry>)> {
    let mut rest = body.clone();
    if rest.len() < ENTRIES_HEADER {
        return None;
    }
    let commit = rest.get_u64_le();
    let first = rest.get_u64_le();
    let count = rest.get_u32_le();

    // The count is untrusted, so reserve no more entries than the body can hold.
    let mut entries = Vec::with_capacity((count as usize).min(rest.len() / ENTRY_HEADER));
    for i in 0..u64::from(count) {
        if rest.len() < ENTRY_HEADER {
            return None;
        }
        let term = rest.get_u64_le();
        let kind = rest.get_u8();
        let data_len = rest.get_u32_le() as usize;
        let context_len = rest.get_u32_le() as usize;
        if rest.len() < data_len.checked_add(context_len)? {
            return None;
        }

        entries.push(Entry {
            entry_type: match kind {
                0 => EntryType::EntryNormal,
                1 => EntryType::EntryConfChange,
                2 => EntryType::EntryConfChangeV2,
                _ => return None,
            },
            term,
            index: first.checked_add(i)?,
            data: rest.split_to(data_len),
            context: rest.split_to(context_len),
        });
    }
    rest.is_empty().then_some((commit, entries))
}

pub(crate) fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|n| out.put_u64_le(*n));
}

pub(crate) fn take_numbers<const N: usize>(mut body: &[u8]) -> Option<[u64; N]> {
    (body.len() == 8 * N).then(|| std::array::from_fn(|_| body.get_u64_le()))
}

/// The Raft configuration as of a log index.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Configuration {
    pub(crate) index: u64,
    pub(crate) state: ConfState,
}

/// Encodes an applied index and the Raft configuration at that index.
pub(crate) fn put_conf_state(out: &mut Vec<u8>, index: u64, conf: &ConfState) {
    out.put_u64_le(index);
    // Writing plain structs into memory cannot fail.
    out.extend_from_slice(&conf.write_to_bytes().unwrap_or_default());
}

pub(crate) fn take_conf_state(body: &[u8]) -> Option<Configuration> {
    let (index, rest) = body.split_first_chunk::<8>()?;
    let mut conf = ConfState::default();
    conf.merge_from_bytes(rest).ok()?;
    Some(Configuration { index: u64::from_le_bytes(*index), state: conf })
}

/// The header of a log segment. It repeats everything that recovery needs from older segments, so
/// that they can be removed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SegmentHeader {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) storage: [u8; 16],
    pub(crate) segment: u64,
    /// The id of the previous segment, and the offset where its records end. Zero if no older
    /// segment is needed.
    pub(crate) previous: u64,
    pub(crate) previous_end: u32,
    pub(crate) hard_state: HardState,
    /// The index of the first entry that can follow this header, and the term of the entry before
    /// it.
    pub(crate) first_index: u64,
    pub(crate) before_term: u64,
    /// The length that the file had on disk before this header was written. A shorter file was
    /// truncated.
    pub(crate) file_bytes: u64,
    pub(crate) conf_index: u64,
    pub(crate) conf_state: ConfState,
}

impl SegmentHeader {
    /// Encodes the header, padded to exactly `HEADER_BYTES`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        assert!(
            self.previous < self.segment,
            "segment {} would continue segment {}",
            self.segment,
            self.previous
        );

        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.put_u16_le(FORMAT);
        // Two unused bytes, and space for the length and the checksum.
        out.put_bytes(0, 10);

        put_numbers(&mut out, &[self.cluster, self.member]);
        out.extend_from_slice(&self.storage);
        put_numbers(&mut out, &[self.segment, self.previous, u64::from(self.previous_end)]);
        put_numbers(
            &mut out,
            &[self.hard_state.term, self.hard_state.vote, self.hard_state.commit],
        );
        put_numbers(&mut out, &[self.first_index, self.before_term, self.file_bytes]);
        put_conf_state(&mut out, self.conf_index, &self.conf_state);
        // A real configuration has a handful of members; about four hundred would overflow the
        // header.
        assert!(
            out.len() <= HEADER_BYTES,
            "the configuration does not fit into a segment's header"
        );

        // Fill in the length, and the checksum of everything that follows it.
        let len = out.len() as u32;
        out[12..16].copy_from_slice(&len.to_le_bytes());
        let crc = crc32c::crc32c(&out[20..]);
        out[16..20].copy_from_slice(&crc.to_le_bytes());
        out.resize(HEADER_BYTES, 0);
        out
    }

    /// Decodes a header. Returns `Ok(None)` if the bytes are not a complete header, and the format
    /// number as the error if this release does not support it.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Self>, u16> {
        if !bytes.starts_with(&MAGIC) || bytes.len() < 20 {
            return Ok(None);
        }

        let mut head = &bytes[MAGIC.len()..];
        let format = head.get_u16_le();
        let _unused = head.get_u16_le();
        let len = head.get_u32_le();
        let crc = head.get_u32_le();

        // The length field is untrusted: the file may contain only the magic followed by zeros.
        let body = bytes.get(20..len as usize).filter(|_| len as usize <= HEADER_BYTES);
        // The checksum covers the format number, so that a torn write is not mistaken for a newer
        // format.
        match body.filter(|body| crc32c::crc32c(body) ^ u32::from(format ^ FORMAT) == crc) {
            Some(_) if format != FORMAT => Err(format),
            body => Ok(body.and_then(Self::take)),
        }
    }

    fn take(mut body: &[u8]) -> Option<Self> {
        if body.len() < HEADER_FIELDS {
            return None;
        }
        // The fields are decoded in the order in which this struct literal lists them.
        let mut header = Self {
            cluster: body.get_u64_le(),
            member: body.get_u64_le(),
            storage: body.get_u128_le().to_le_bytes(),
            segment: body.get_u64_le(),
            previous: body.get_u64_le(),
            previous_end: u32::try_from(body.get_u64_le()).ok()?,
            hard_state: HardState {
                term: body.get_u64_le(),
                vote: body.get_u64_le(),
                commit: body.get_u64_le(),
            },
            first_index: body.get_u64_le(),
            before_term: body.get_u64_le(),
            file_bytes: body.get_u64_le(),
            ..Self::default()
        };
        let conf = take_conf_state(body)?;
        header.conf_index = conf.index;
        header.conf_state = conf.state;
        Some(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn entries() -> Vec<Entry> {
        let data = Bytes::from_static(b"abc");
        vec![
            Entry { term: 2, index: 9, data, ..Entry::default() },
            Entry {
                entry_type: EntryType::EntryConfChangeV2,
                term: 3,
                index: 10,
                context: Bytes::from_static(b"x"),
                ..Entry::default()
            },
        ]
    }

    #[test]
    fn golden_record() {
        let mut out = Vec::new();
        put_record(&mut out, RecordKind::Entries, |b| put_entries(b, 8, &entries()));
        seal(&mut out, 7, 3, 4096, 4000);
        assert_eq!(
            hex(&out),
            "3a0000000f9b4588030000000000000000100000a00f0000000000000100000008000000000000000900000000000000020000000200000000000000000300000000000000616263030000000000000002000000000100000078000000000000"
        );
        let mut segment = vec![0; 4096];
        segment.extend_from_slice(&out);
        let segment = Bytes::from(segment);
        let record = record_at(&segment, 4096, 7, 3).unwrap();
        assert_eq!((record.kind, record.synced), (RecordKind::Entries, 4000));
        assert_eq!(take_entries(&record.body), Some((8, entries())));
        assert!(record_at(&segment, 4096, 8, 3).is_none(), "another directory");
        assert!(record_at(&segment, 4096, 7, 4).is_none(), "another life of the file");
        assert!(record_at(&segment.slice(8..), 4088, 7, 3).is_none(), "another place");
    }

    #[test]
    fn a_flip_anywhere_in_a_record_is_detected() {
        let mut out = Vec::new();
        put_record(&mut out, RecordKind::HardState, |b| put_numbers(b, &[1, 2, 3]));
        seal(&mut out, 7, 3, 0, 0);
        assert!(record_at(&Bytes::copy_from_slice(&out), 0, 7, 3).is_some());
        for bit in 0..out.len() * 8 {
            let mut flipped = out.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(record_at(&Bytes::from(flipped), 0, 7, 3).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn golden_header() {
        let header = SegmentHeader {
            cluster: 1,
            member: 2,
            storage: [3; 16],
            segment: 4,
            previous: 3,
            previous_end: 5,
            hard_state: HardState { term: 6, vote: 7, commit: 8 },
            first_index: 9,
            before_term: 10,
            file_bytes: 12,
            conf_index: 11,
            conf_state: ConfState::from((vec![1], vec![])),
        };
        let bytes = header.encode();
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(
            hex(&bytes[..140]),
            "54454e5552454c47010000008b0000005379220a010000000000000002000000000000000303030303030303030303030303030304000000000000000300000000000000050000000000000006000000000000000700000000000000080000000000000009000000000000000a000000000000000c000000000000000b000000000000000101010000000000"
                .replace(char::is_whitespace, "")
        );
        assert_eq!(SegmentHeader::decode(&bytes), Ok(Some(header)));
        // The two bytes after the format are reserved.
        for bit in (0..139 * 8).filter(|b| !(80..96).contains(b)) {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&flipped), Ok(None), "bit {bit}");
        }
        let zeros = [&bytes[..12], &[0; HEADER_BYTES - 12]].concat();
        assert_eq!(SegmentHeader::decode(&zeros), Ok(None), "magic, version and nothing else");
        let mut newer = bytes;
        newer[8] = 2;
        newer[16] ^= 2 ^ 1;
        assert_eq!(SegmentHeader::decode(&newer), Err(2));
    }
}
