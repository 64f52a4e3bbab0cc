//! The blocks of a snapshot. Each has a format version, a section number, and that section's
//! contents.

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::reply::Change;
use crate::release::is_next_release;
use crate::tables::keys::SnapshotCursor;
use crate::types::*;

/// The format version of a block.
pub(crate) const BLOCK_FORMAT: u8 = 1;

/// The section of the snapshot that a block belongs to. The numbers are stored and never change.
/// `Section::ALL`, not the numbers, defines the order of the blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Section {
    Header = 1,
    Keys = 2,
    Sessions = 3,
    Locks = 4,
    Waiters = 5,
    OneShot = 6,
    Numbered = 7,
    Acked = 8,
    Ring = 9,
    Marks = 10,
    End = 11,
    Members = 12,
    Objects = 13,
    Series = 14,
    InSeries = 15,
    /// Exists only in the stand-in for the next release: see `release.rs`.
    NextMarks = 255,
}

impl Section {
    /// All sections, in the order in which they are written.
    const ALL: [Self; 16] = [
        Self::Header,
        Self::Keys,
        Self::Sessions,
        Self::Locks,
        Self::Waiters,
        Self::Objects,
        Self::OneShot,
        Self::Numbered,
        Self::Acked,
        Self::Series,
        Self::InSeries,
        Self::Ring,
        Self::Marks,
        Self::NextMarks,
        Self::Members,
        Self::End,
    ];

    /// Reads the format version and the section of a block.
    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.format(BLOCK_FORMAT, "a block")?;
        let number = r.byte("a section")?;
        let found = Self::ALL
            .into_iter()
            .find(|s| *s as u8 == number && (*s != Self::NextMarks || is_next_release()));
        found.ok_or(DecodeError::UnknownNumber { subject: "section", number: u64::from(number) })
    }

    pub(crate) fn index(self) -> usize {
        Self::ALL.iter().position(|s| *s == self).unwrap_or(Self::ALL.len())
    }

    pub(crate) fn next(self) -> Self {
        Self::ALL.get(self.index() + 1).copied().unwrap_or(Self::End)
    }

    /// Whether the section is always a single block.
    pub(crate) fn is_single(self) -> bool {
        matches!(self, Self::Header | Self::Members | Self::End)
    }
}

/// A snapshot that is being written.
pub(crate) struct RunningSnapshot {
    pub(crate) section: Section,
    pub(crate) at: Revision,
    pub(crate) cursor: Option<SnapshotCursor>,
    pub(crate) header: Vec<u8>,
    pub(crate) ring: Vec<Change>,
    pub(crate) ring_done: usize,
    pub(crate) marks: (Section, Vec<u8>),
    pub(crate) members: Vec<u8>,
    pub(crate) blocks: u64,
    pub(crate) sum: u64,
}
