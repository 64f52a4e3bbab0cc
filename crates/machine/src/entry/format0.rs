//! Format 0: what the builds before release 0.1.0 have stored, up to commit `f358308f`.
//!
//! It is format 1 without a few fields, and carries the same format numbers. So it is only tried
//! where format 1 has failed. The declaration of each field that differs names its reader, in
//! brackets after its type. The readers of objects are in `tables/format0.rs`.
//!
//! Snapshots and finished records are read whole, which is enough to restore a backup file. A log
//! is only recognised, because the rules of that time are gone.

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::command::{BATCH_FORMAT, Batch};
use crate::entry::reply::{REPLY_FORMAT, Reply};

pub(crate) type DecodeResult<T> = Result<T, DecodeError>;

/// Whether an entry that cannot be decoded is of format 0. Only the registration of a member
/// differs, and each log has one among its first entries.
pub(crate) fn is_batch(entry: &[u8]) -> bool {
    decode_all::<Batch>(entry, BATCH_FORMAT).is_ok()
}

/// Converts a remembered reply to format 1.
pub(crate) fn reply(bytes: &[u8]) -> DecodeResult<Box<[u8]>> {
    let mut converted = Vec::new();
    decode_all::<Reply>(bytes, REPLY_FORMAT)?.encode(&mut converted);
    Ok(converted.into())
}

/// A field that format 0 lacks, and whose default means "none" or "unknown".
pub(crate) fn absent<T: Default>(_: &mut Reader<'_>) -> DecodeResult<T> {
    Ok(T::default())
}

fn decode_all<T: Coded>(bytes: &[u8], format: u8) -> DecodeResult<T> {
    const SUBJECT: &str = "a value of format 0";
    let mut r = Reader::of_format_0(bytes);
    r.format(format, SUBJECT)?;
    let value = T::read(&mut r, SUBJECT)?;
    r.finish(SUBJECT)?;
    Ok(value)
}
