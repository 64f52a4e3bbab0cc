//! The slots of a record file, packed without dropping a bit.
//!
//! The hashes of a slot are random, so they keep their 36 bytes. Its numbers resemble those of its
//! neighbours: times and tokens are close, and most slots share their retentions and status. So
//! each number is a column, with as few bits as this file needs. A typical slot takes 41 bytes, and
//! one whose numbers are all unrelated about 80.
//!
//! Only memory is packed. A snapshot has the list of whole slots.

use super::{NameHash, RecordSlot};
use crate::entry::codec::{DecodeError, Reader, Write as _};
use crate::entry::coded::Coded;
use crate::types::{LogTime, Revision};

const COLUMNS: usize = 9;
/// A number is read from this many bytes, wherever its bits begin.
const WINDOW: usize = u128::BITS as usize / 8;

/// The parts of a slot that cannot be packed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SlotHashes {
    pub(crate) name: NameHash,
    pub(crate) key_hash: u32,
    fingerprint: [u8; 12],
    result_digest: u32,
}

/// How one number of all slots is stored.
#[derive(Clone, Debug, PartialEq)]
enum Column {
    /// As its distance from the smallest value.
    Offsets { base: u64, bits: u32 },
    /// As its position among the distinct values, which are sorted.
    Positions { values: Box<[u64]> },
}

impl Column {
    /// The smaller form for these values.
    fn of(values: impl ExactSizeIterator<Item = u64> + Clone) -> Self {
        let count = values.len();
        let base = values.clone().min().unwrap_or(0);
        let bits = bits_for(values.clone().max().unwrap_or(0) - base);
        let offsets = Self::Offsets { base, bits };

        // Give up as soon as the distinct values alone take more bits than all offsets.
        let mut distinct = Vec::new();
        for value in values {
            if let Err(at) = distinct.binary_search(&value) {
                distinct.insert(at, value);
            }
            let position_bits = bits_for(distinct.len() as u64 - 1) as usize;
            if 64 * distinct.len() + count * position_bits >= count * bits as usize {
                return offsets;
            }
        }
        Self::Positions { values: distinct.into() }
    }

    fn bits(&self) -> u32 {
        match self {
            Self::Offsets { bits, .. } => *bits,
            Self::Positions { values } => bits_for(values.len().saturating_sub(1) as u64),
        }
    }

    fn pack(&self, value: u64) -> u64 {
        match self {
            Self::Offsets { base, .. } => value - base,
            Self::Positions { values } => values.partition_point(|known| *known < value) as u64,
        }
    }

    fn unpack(&self, packed: u64) -> u64 {
        match self {
            Self::Offsets { base, .. } => base + packed,
            Self::Positions { values } => values[packed as usize],
        }
    }
}

fn bits_for(largest: u64) -> u32 {
    u64::BITS - largest.leading_zeros()
}

fn numbers_of(slot: &RecordSlot) -> [u64; COLUMNS] {
    [
        slot.attempt.0,
        slot.at.0,
        slot.retention_ms,
        slot.key_retention_ms,
        slot.number.into(),
        slot.status.into(),
        slot.size.into(),
        slot.algorithm.into(),
        slot.flags.into(),
    ]
}

/// The slots of one file, sorted by name.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Slots {
    hashes: Box<[SlotHashes]>,
    columns: [Column; COLUMNS],
    /// The bits of each slot's numbers, one slot after the other, and then a spare `WINDOW`.
    rows: Box<[u8]>,
    row_bits: usize,
    disk_bytes: u64,
}

impl Slots {
    pub(crate) fn pack(slots: &[RecordSlot]) -> Self {
        let numbers: Vec<_> = slots.iter().map(numbers_of).collect();
        let columns = std::array::from_fn(|at| Column::of(numbers.iter().map(move |row| row[at])));
        let row_bits: usize = columns.iter().map(|column: &Column| column.bits() as usize).sum();

        let mut rows = vec![0; (row_bits * slots.len()).div_ceil(8) + WINDOW].into_boxed_slice();
        let mut bit = 0;
        for (column, value) in numbers.iter().flat_map(|row| columns.iter().zip(row)) {
            if column.bits() > 0 {
                let window = rows[bit / 8..].first_chunk_mut().expect("the end has a spare window");
                let packed = u128::from(column.pack(*value)) << (bit % 8);
                *window = (u128::from_le_bytes(*window) | packed).to_le_bytes();
                bit += column.bits() as usize;
            }
        }

        let hashes = slots.iter().map(|slot| {
            let RecordSlot { name, key_hash, fingerprint, result_digest, .. } = *slot;
            SlotHashes { name, key_hash, fingerprint, result_digest }
        });
        let disk_bytes = slots.iter().map(RecordSlot::disk_bytes).sum();
        Self { hashes: hashes.collect(), columns, rows, row_bits, disk_bytes }
    }

    pub(crate) fn len(&self) -> usize {
        self.hashes.len()
    }

    /// About how many bytes the records take in their file.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    pub(crate) fn hashes(&self) -> &[SlotHashes] {
        &self.hashes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = RecordSlot> {
        (0..self.len()).map(|at| self.unpack(at))
    }

    pub(crate) fn get(&self, name: &NameHash) -> Option<RecordSlot> {
        let at = self.hashes.binary_search_by_key(name, |hashes| hashes.name).ok()?;
        Some(self.unpack(at))
    }

    fn unpack(&self, at: usize) -> RecordSlot {
        let mut bit = at * self.row_bits;
        let numbers = self.columns.each_ref().map(|column| {
            let window = self.rows[bit / 8..].first_chunk().expect("the end has a spare window");
            let packed = (u128::from_le_bytes(*window) >> (bit % 8)) & ((1 << column.bits()) - 1);
            bit += column.bits() as usize;
            column.unpack(packed as u64)
        });

        let SlotHashes { name, key_hash, fingerprint, result_digest } = self.hashes[at];
        let [attempt, at, retention_ms, key_retention_ms, number, status, size, algorithm, flags] =
            numbers;
        RecordSlot {
            name,
            fingerprint,
            key_hash,
            attempt: Revision(attempt),
            at: LogTime(at),
            retention_ms,
            key_retention_ms,
            number: number as u32,
            status: status as u32,
            result_digest,
            size: size as u16,
            algorithm: algorithm as u8,
            flags: flags as u8,
        }
    }
}

impl Coded for Slots {
    fn write(&self, b: &mut Vec<u8>) {
        b.varint(self.len() as u64);
        self.iter().for_each(|slot| slot.write(b));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        Ok(Self::pack(&Vec::read(r, subject)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::entry::coded::encoded;

    fn slot(n: u64, [attempt, at, retention_ms, rest]: [u64; 4]) -> RecordSlot {
        RecordSlot {
            name: u128::from(n).to_be_bytes(),
            fingerprint: [n as u8; 12],
            key_hash: n as u32,
            attempt: Revision(attempt),
            at: LogTime(at),
            retention_ms,
            key_retention_ms: retention_ms,
            number: rest as u32,
            status: (rest >> 32) as u32,
            result_digest: !n as u32,
            size: rest as u16,
            algorithm: (rest >> 8) as u8,
            flags: (rest >> 56) as u8,
        }
    }

    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![Just(0), Just(u64::MAX), 0..4u64, (1 << 40)..(1u64 << 40) + 999, any::<u64>()]
    }

    proptest! {
        #[test]
        fn packing_loses_no_bit(
            choices in prop::collection::vec(prop::array::uniform4(number()), 1..40),
            picks in prop::collection::vec(any::<prop::sample::Index>(), 0..200),
        ) {
            let slots: Vec<_> = (0..).zip(picks).map(|(n, it)| slot(n, *it.get(&choices))).collect();

            let packed = Slots::pack(&slots);

            prop_assert_eq!(&packed.iter().collect::<Vec<_>>(), &slots);
            prop_assert!(slots.iter().all(|slot| packed.get(&slot.name) == Some(*slot)));
            prop_assert_eq!(encoded(&packed), encoded(&slots));
        }
    }

    #[test]
    fn the_numbers_of_mixed_traffic_take_five_bytes() {
        let retentions = [7 * 86_400_000, 30 * 86_400_000, 365 * 86_400_000];
        let slots: Vec<_> = (0..1_024)
            .map(|n| {
                slot(
                    n,
                    [(1 << 50) + 3 * n, 80 * n, retentions[n as usize % 3], (200 + n % 2) << 32],
                )
            })
            .collect();

        let packed = Slots::pack(&slots);

        assert!(packed.row_bits <= 40, "{} bits", packed.row_bits);
    }
}
