//! Writes protobuf fields directly into a buffer, and estimates the size of encoded replies.
//!
//! The APIs use these functions for their most frequent responses, to avoid message structs and
//! copies of keys and values.

use bytes::{BufMut, BytesMut};
use tenure_machine::{OpReply, Record, TxnReply};

#[inline]
pub const fn varint_len(n: u64) -> usize {
    ((63 - (n | 1).leading_zeros()) / 7 + 1) as usize
}

#[inline]
pub(crate) fn put_varint(out: &mut BytesMut, mut n: u64) {
    while n >= 0x80 {
        out.put_u8(n as u8 | 0x80);
        n >>= 7;
    }
    out.put_u8(n as u8);
}

/// Writes a numeric field. The field number must be below 16. As in proto3, zero is omitted.
#[inline]
pub fn put_number(out: &mut BytesMut, field: u8, n: u64) {
    if n != 0 {
        out.put_u8(field << 3);
        put_varint(out, n);
    }
}

#[inline]
pub const fn number_len(n: u64) -> usize {
    if n == 0 { 0 } else { 1 + varint_len(n) }
}

/// Writes a bytes or message field. The field number must be below 16. An empty value is omitted.
#[inline]
pub fn put_bytes(out: &mut BytesMut, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_message_head(out, field, bytes.len());
        out.put_slice(bytes);
    }
}

#[inline]
pub const fn bytes_len(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + varint_len(len as u64) + len }
}

/// Writes the tag and the length of an embedded message or of bytes.
#[inline]
pub fn put_message_head(out: &mut BytesMut, field: u8, len: usize) {
    out.put_u8(field << 3 | 2);
    put_varint(out, len as u64);
}

/// Estimates how many bytes `records` take in a response.
pub fn records_capacity(records: &[Record]) -> usize {
    // An encoded record has about the same size as the record in memory.
    records.iter().map(|record| record.as_bytes().len() + 16).sum()
}

/// The approximate size of the records in a response.
pub fn txn_capacity(reply: &TxnReply) -> usize {
    let of_one = |result: &OpReply| match result {
        OpReply::Range(range) => records_capacity(&range.records),
        OpReply::Delete { prev, .. } => records_capacity(prev),
        OpReply::Put { prev } => records_capacity(prev.as_slice()),
        OpReply::Txn(inner) => txn_capacity(inner),
        _ => 0,
    };
    reply.results.iter().map(of_one).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints() {
        for n in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut out = BytesMut::new();
            put_varint(&mut out, n);
            assert_eq!(out.len(), varint_len(n), "{n}");
        }
    }
}
