//! A record: one version of a key, in one immutable block of bytes that is shared and never copied.
//!
//! Layout: key length (u32, little endian), key, flags (bit 0: tombstone), then these LEB128
//! numbers: mod revision, index within that revision, create revision, version, owner session,
//! length of the tail. Tail and value come last. The tail is extra data of the API that the record
//! belongs to.
//!
//! The key comes first, at a fixed position, because ordered maps compare keys far more often than
//! they read anything else. A record is one allocation with about 30 bytes beside key and value;
//! docs/operating/performance.md shows what that saves.

use crate::entry::codec::{DecodeError, Reader, Write as _};
use crate::entry::coded::Coded;
use crate::types::*;
use std::sync::Arc;

const SUBJECT: &str = "a record";
const CHECKED: &str = "records are checked when they are made or loaded";

/// One version of a key. Clones share it.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(Arc<[u8]>);

/// The metadata of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    pub tombstone: bool,
    pub mod_revision: Revision,
    /// The index among the changes of that revision.
    pub index: u32,
    pub create_revision: Revision,
    /// 1 for a created key, and one more with each change; 0 for a tombstone.
    pub version: u64,
    pub owner: SessionId,
}

impl Record {
    pub fn new(key: &[u8], meta: Meta, tail: &[u8], value: &[u8]) -> Self {
        Self::build(&mut Vec::new(), key, meta, tail, value)
    }

    /// Builds a record in a buffer that the caller keeps, so that it takes one allocation of its
    /// exact size.
    pub(crate) fn build(
        b: &mut Vec<u8>,
        key: &[u8],
        meta: Meta,
        tail: &[u8],
        value: &[u8],
    ) -> Self {
        b.clear();
        b.reserve(4 + key.len() + 48 + tail.len() + value.len());
        b.extend_from_slice(&(key.len() as u32).to_le_bytes());
        b.extend_from_slice(key);
        b.push(meta.tombstone as u8);
        for n in [
            meta.mod_revision.0,
            u64::from(meta.index),
            meta.create_revision.0,
            meta.version,
            meta.owner.0,
            tail.len() as u64,
        ] {
            b.varint(n);
        }
        b.extend_from_slice(tail);
        b.extend_from_slice(value);
        Self(Arc::from(b.as_slice()))
    }

    /// Accepts stored bytes only if `new` would write the same ones: with numbers in their shortest
    /// form, a record has one encoding.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len) as usize;
        let (&flags, rest) = rest.get(len..)?.split_first()?;
        let mut r = Reader::new(rest);
        let mut n = [0; 6];
        for slot in &mut n {
            *slot = r.varint(SUBJECT).ok()?;
        }
        let sound = len >= Key::PREFIX
            && flags <= 1
            && n[1] <= u64::from(u32::MAX)
            && n[5] <= r.remaining() as u64;
        sound.then(|| Self(Arc::from(bytes)))
    }

    /// The stored key, with space and namespace.
    #[inline]
    pub fn key(&self) -> &[u8] {
        let len = u32::from_le_bytes([self.0[0], self.0[1], self.0[2], self.0[3]]) as usize;
        &self.0[4..4 + len]
    }

    /// The key as its API shows it, without space and namespace.
    #[inline]
    pub fn name(&self) -> &[u8] {
        &self.key()[Key::PREFIX..]
    }

    pub fn meta(&self) -> Meta {
        self.parts().0
    }

    /// The position in the order of all changes: revision, and index within it.
    pub(crate) fn order(&self) -> (Revision, u32) {
        let rest = &mut &self.0[4 + self.key().len() + 1..];
        (Revision(take_number(rest)), take_number(rest) as u32)
    }

    pub fn mod_revision(&self) -> Revision {
        self.order().0
    }

    pub fn is_tombstone(&self) -> bool {
        self.0[4 + self.key().len()] & 1 == 1
    }

    pub fn value(&self) -> &[u8] {
        self.parts().2
    }

    pub fn tail(&self) -> &[u8] {
        self.parts().1
    }

    /// Decodes metadata, tail and value in one pass.
    #[inline]
    pub fn parts(&self) -> (Meta, &[u8], &[u8]) {
        let (flags, mut rest) = self.0[4 + self.key().len()..].split_first().expect(CHECKED);
        let meta = Meta {
            tombstone: flags & 1 == 1,
            mod_revision: Revision(take_number(&mut rest)),
            index: take_number(&mut rest) as u32,
            create_revision: Revision(take_number(&mut rest)),
            version: take_number(&mut rest),
            owner: SessionId(take_number(&mut rest)),
        };
        let tail_len = take_number(&mut rest) as usize;
        let (tail, value) = rest.split_at(tail_len);
        (meta, tail, value)
    }

    /// All bytes, as snapshots store them.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Reads a LEB128 number of a record and advances `rest`. Records were validated when they were
/// built or loaded, so this omits the checks of [`Reader::varint`], which large ranges would repeat
/// for every key.
#[inline]
fn take_number(rest: &mut &[u8]) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *rest.split_off_first().expect(CHECKED);
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

impl Coded for Record {
    fn write(&self, b: &mut Vec<u8>) {
        b.bytes(self.as_bytes());
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        Self::from_bytes(r.bytes(SUBJECT)?).ok_or(DecodeError::Malformed { subject: SUBJECT })
    }
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (meta, _, value) = self.parts();
        write!(f, "{}@{}.{}", self.name().escape_ascii(), meta.mod_revision, meta.index)?;
        if meta.tombstone { write!(f, " deleted") } else { write!(f, "={}", value.escape_ascii()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_one_encoding() {
        let meta = Meta {
            mod_revision: Revision(300),
            create_revision: Revision(4),
            version: 1,
            ..Meta::default()
        };
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, b"k");
        let record = Record::new(key.as_bytes(), meta, b"t", b"value");
        let bytes = record.as_bytes();
        assert_eq!(Record::from_bytes(bytes), Some(record.clone()));
        // Pads one number at a time with an empty group of bits, which does not change its value.
        let mut at = 4 + record.key().len() + 1;
        for number in 0..6 {
            while bytes[at] & 0x80 != 0 {
                at += 1;
            }
            let mut longer = bytes.to_vec();
            longer[at] |= 0x80;
            longer.insert(at + 1, 0);
            assert_eq!(Record::from_bytes(&longer), None, "number {number}");
            at += 1;
        }
    }
}
