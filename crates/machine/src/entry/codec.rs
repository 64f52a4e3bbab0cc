//! The parts of all encodings: numbers, byte strings, lists and hashes.
//!
//! Numbers are LEB128, signed ones zigzag first. Byte strings and lists begin with their length.
//! docs/internals/formats.md shows examples.
//!
//! Every later release can read what this one writes. So each stored value begins with its format
//! version, and the numbers below never change. One value has exactly one encoding: numbers are
//! minimal, and flags are 0 or 1. So a digest of the bytes is a digest of the value. (Only the
//! fields of a message are accepted in any order.)
//!
//! Reading never panics, whatever the bytes are, and takes no more memory than a small multiple of
//! their length. It does not detect altered bytes: the log and the snapshot file have their own
//! checksums.

use std::fmt;

/// Why bytes could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// Written by a later release, in a format that this one does not know.
    UnknownFormat { subject: &'static str, format: u8 },
    /// The data has a variant or call number that this release does not know, so a later release
    /// wrote it.
    UnknownNumber { subject: &'static str, number: u64 },
    /// The bytes end inside `subject`.
    Truncated { subject: &'static str },
    /// The bytes are not a valid `subject`.
    Malformed { subject: &'static str },
    /// The blocks of a snapshot are complete, but do not match its checksum or its totals.
    ChecksumDiffers { subject: &'static str },
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownFormat { subject, format } => {
                write!(f, "{subject} has format version {format}, which this release does not know")
            }
            Self::UnknownNumber { subject, number } => {
                write!(f, "{subject} {number} is not known to this release")
            }
            Self::Truncated { subject } => write!(f, "the bytes end inside {subject}"),
            Self::Malformed { subject } => write!(f, "the bytes are not {subject}"),
            Self::ChecksumDiffers { subject } => write!(f, "{subject} differs from its checksum"),
        }
    }
}

impl std::error::Error for DecodeError {}

type DecodeResult<T> = Result<T, DecodeError>;

/// Appends encoded values to a buffer.
pub(crate) trait Write {
    fn varint(&mut self, n: u64);
    fn signed(&mut self, n: i64);
    fn bytes(&mut self, bytes: &[u8]);
    fn flag(&mut self, flag: bool);
    /// Writes 0 for `None`, or 1 followed by the value.
    fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T));
    fn list<T>(&mut self, items: &[T], write: impl FnMut(&mut Self, &T));
}

impl Write for Vec<u8> {
    #[inline]
    fn varint(&mut self, mut n: u64) {
        while n >= 0x80 {
            self.push(n as u8 | 0x80);
            n >>= 7;
        }
        self.push(n as u8);
    }

    fn signed(&mut self, n: i64) {
        self.varint(((n << 1) ^ (n >> 63)) as u64);
    }

    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.extend_from_slice(bytes);
    }

    fn flag(&mut self, flag: bool) {
        self.push(u8::from(flag));
    }

    fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
    }

    fn list<T>(&mut self, items: &[T], mut write: impl FnMut(&mut Self, &T)) {
        self.varint(items.len() as u64);
        for item in items {
            write(self, item);
        }
    }
}

/// Decodes values from a byte slice, and never reads past its end. Every method takes the name of
/// the value that it reads, for error messages.
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    depth: usize,
    is_format_0: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, depth: 0, is_format_0: false }
    }

    /// A reader for what a build before release 0.1.0 has written: see `format0.rs`.
    pub(crate) fn of_format_0(bytes: &'a [u8]) -> Self {
        Self { is_format_0: true, ..Self::new(bytes) }
    }

    pub(crate) fn is_format_0(&self) -> bool {
        self.is_format_0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes `prefix` if the unread bytes begin with it.
    pub(crate) fn skip(&mut self, prefix: &[u8]) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// The number of unread bytes.
    pub(crate) fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Fails if any bytes are left unread.
    pub(crate) fn finish(&self, subject: &'static str) -> DecodeResult<()> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Malformed { subject }) }
    }

    /// Reads a format version, and fails unless it equals `known`.
    pub(crate) fn format(&mut self, known: u8, subject: &'static str) -> DecodeResult<()> {
        let format = self.byte(subject)?;
        if format == known { Ok(()) } else { Err(DecodeError::UnknownFormat { subject, format }) }
    }

    pub(crate) fn byte(&mut self, subject: &'static str) -> DecodeResult<u8> {
        let (&byte, rest) = self.rest.split_first().ok_or(DecodeError::Truncated { subject })?;
        self.rest = rest;
        Ok(byte)
    }

    pub(crate) fn flag(&mut self, subject: &'static str) -> DecodeResult<bool> {
        match self.byte(subject)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Malformed { subject }),
        }
    }

    #[inline]
    pub(crate) fn varint(&mut self, subject: &'static str) -> DecodeResult<u64> {
        let first = self.byte(subject)?;
        if first < 0x80 {
            return Ok(u64::from(first));
        }
        let mut n = u64::from(first & 0x7f);
        for shift in (7..64).step_by(7) {
            let byte = self.byte(subject)?;
            // The tenth byte can only hold one bit. A last byte of zero would be a second encoding
            // of the same number.
            if (shift == 63 && byte > 1) || byte == 0 {
                return Err(DecodeError::Malformed { subject });
            }
            n |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(n);
            }
        }
        Err(DecodeError::Malformed { subject })
    }

    pub(crate) fn u32(&mut self, subject: &'static str) -> DecodeResult<u32> {
        u32::try_from(self.varint(subject)?).map_err(|_| DecodeError::Malformed { subject })
    }

    pub(crate) fn signed(&mut self, subject: &'static str) -> DecodeResult<i64> {
        let n = self.varint(subject)?;
        Ok((n >> 1) as i64 ^ -((n & 1) as i64))
    }

    pub(crate) fn take(&mut self, len: usize, subject: &'static str) -> DecodeResult<&'a [u8]> {
        if len > self.rest.len() {
            return Err(DecodeError::Truncated { subject });
        }
        let (bytes, rest) = self.rest.split_at(len);
        self.rest = rest;
        Ok(bytes)
    }

    pub(crate) fn array<const N: usize>(&mut self, subject: &'static str) -> DecodeResult<[u8; N]> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N, subject)?);
        Ok(array)
    }

    pub(crate) fn u64_fixed(&mut self, subject: &'static str) -> DecodeResult<u64> {
        Ok(u64::from_le_bytes(self.array(subject)?))
    }

    #[inline]
    pub(crate) fn bytes(&mut self, subject: &'static str) -> DecodeResult<&'a [u8]> {
        let len = self.varint(subject)?;
        let len = usize::try_from(len).map_err(|_| DecodeError::Truncated { subject })?;
        self.take(len, subject)
    }

    pub(crate) fn boxed(&mut self, subject: &'static str) -> DecodeResult<Box<[u8]>> {
        Ok(self.bytes(subject)?.into())
    }

    pub(crate) fn text(&mut self, subject: &'static str) -> DecodeResult<Box<str>> {
        let bytes = self.bytes(subject)?;
        Ok(std::str::from_utf8(bytes).map_err(|_| DecodeError::Malformed { subject })?.into())
    }

    pub(crate) fn option<T>(
        &mut self,
        subject: &'static str,
        read: impl FnOnce(&mut Self) -> DecodeResult<T>,
    ) -> DecodeResult<Option<T>> {
        Ok(if self.flag(subject)? { Some(read(self)?) } else { None })
    }

    pub(crate) fn list<T>(
        &mut self,
        subject: &'static str,
        mut read: impl FnMut(&mut Self) -> DecodeResult<T>,
    ) -> DecodeResult<Vec<T>> {
        let len = self.varint(subject)?;
        // Every item takes at least one byte, so the length cannot exceed the remaining input.
        // Memory is allocated as items are read, not up front for the claimed length.
        if len > self.rest.len() as u64 {
            return Err(DecodeError::Truncated { subject });
        }
        let mut items = Vec::with_capacity(len.min(16) as usize);
        for _ in 0..len {
            items.push(read(self)?);
        }
        Ok(items)
    }

    pub(crate) fn nested<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> DecodeResult<T>,
    ) -> DecodeResult<T> {
        if self.depth >= READ_DEPTH_MAX {
            return Err(DecodeError::Malformed {
                subject: "a transaction within the nesting limit",
            });
        }
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }
}

/// The maximum nesting depth of transactions. The log decoder rejects deeper nesting, so proposers
/// must reject it too (`Machine::admit` does).
pub const MAX_DEPTH: usize = 128;
/// The maximum nesting depth of lists and boxes when decoding. Each nested transaction adds two
/// levels, and its contents a few more.
const READ_DEPTH_MAX: usize = 2 * MAX_DEPTH + 16;

/// A 128-bit hash for `Txn::digest`. It is stored, so it must never change.
pub(crate) fn digest(bytes: &[u8]) -> [u8; 16] {
    let low = fold(0x243f_6a88_85a3_08d3, bytes);
    let high = fold(0xa409_3822_299f_31d0, bytes);
    let mut out = [0; 16];
    out[..8].copy_from_slice(&low.to_le_bytes());
    out[8..].copy_from_slice(&high.to_le_bytes());
    out
}

/// A 64-bit hash: for each word of eight bytes, XOR, multiply to 128 bits, and fold the halves. It
/// is stored and compared between members, so it must never change. It is faster than FNV, which
/// takes one byte at a time.
pub(crate) fn fold(seed: u64, bytes: &[u8]) -> u64 {
    let (words, tail) = bytes.as_chunks::<8>();
    let mut h = seed ^ (bytes.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for word in words {
        h = mix(h, u64::from_le_bytes(*word));
    }
    let mut last = [0; 8];
    last[..tail.len()].copy_from_slice(tail);
    mix(mix(h, u64::from_le_bytes(last)), 0x4528_21e6_38d0_1377)
}

pub(crate) fn mix(h: u64, word: u64) -> u64 {
    let product = u128::from(h ^ word) * 0x9e37_79b9_7f4a_7c15_u128;
    // Without the addition, a product of zero (when `h` equals `word`) would erase all earlier
    // input.
    ((product as u64) ^ ((product >> 64) as u64)).wrapping_add(word.rotate_left(32))
        ^ h.rotate_left(17)
}
