//! The encoding: fields in their declared order, without separators.
//!
//! Numbers are LEB128, and booleans one byte. Byte strings and lists have their length before their
//! content. Nested values are encoded as their fields. A value on its own begins with the version
//! of this encoding.

use bytes::Bytes;

/// The encoding version, which is the first byte of every encoded value. A new layout needs a new
/// version, and old versions must remain readable.
pub(crate) const VERSION: u8 = 1;

/// A type that can be encoded as a field of a Raft message.
pub(crate) trait Field: Sized {
    fn size(&self) -> usize;
    fn put(&self, out: &mut Vec<u8>);
    /// Decodes the field. Returns `None` if the bytes are not a valid value of this type.
    fn take(from: &mut &[u8]) -> Option<Self>;
}

pub(crate) fn write<T: Field>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + value.size());
    out.push(VERSION);
    value.put(&mut out);
    out
}

/// Decodes a value. Empty input is the default value: `raft` proposes the end of a joint
/// configuration as an entry without data.
pub(crate) fn read<T: Field + Default>(bytes: &[u8]) -> Option<T> {
    let Some((&version, mut rest)) = bytes.split_first() else { return Some(T::default()) };
    let value = T::take(&mut rest)?;
    (version == VERSION && rest.is_empty()).then_some(value)
}

/// Appends a number as LEB128.
pub fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Decodes a LEB128 number from the start of `from`. Returns `None` if it is truncated or does not
/// fit into 64 bits.
pub fn take_varint(from: &mut &[u8]) -> Option<u64> {
    let mut n = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = from.split_first()?;
        *from = rest;
        // Only the lowest bit of the tenth byte fits into 64 bits.
        if shift == 63 && byte > 1 {
            return None;
        }
        n |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(n);
        }
    }
    None
}

impl Field for u64 {
    fn size(&self) -> usize {
        // LEB128 stores seven bits per byte, and needs one byte for zero.
        (64 - (self | 1).leading_zeros() as usize).div_ceil(7)
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, *self);
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        take_varint(from)
    }
}

impl Field for i64 {
    fn size(&self) -> usize {
        (*self as u64).size()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (*self as u64).put(out);
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        u64::take(from).map(|n| n as i64)
    }
}

impl Field for bool {
    fn size(&self) -> usize {
        1
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        match u64::take(from)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Field for Bytes {
    fn size(&self) -> usize {
        (self.len() as u64).size() + self.len()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        out.extend_from_slice(self);
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        let len = usize::try_from(u64::take(from)?).ok()?;
        let (value, rest) = from.split_at_checked(len)?;
        *from = rest;
        Some(Self::copy_from_slice(value))
    }
}

impl<T: Field> Field for Vec<T> {
    fn size(&self) -> usize {
        (self.len() as u64).size() + self.iter().map(Field::size).sum::<usize>()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        for item in self {
            item.put(out);
        }
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        let len = u64::take(from)?;
        // Each item takes at least one byte, so a larger length is invalid and must not reserve
        // memory.
        if len > from.len() as u64 {
            return None;
        }
        (0..len).map(|_| T::take(from)).collect()
    }
}
