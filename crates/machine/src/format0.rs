//! Format 0: what the builds before release 0.1.0 have stored, up to commit `f358308f`.
//!
//! It is format 1 without a few fields, and carries the same format numbers. So it is only tried
//! where format 1 has failed. The declaration of each field that differs names its reader here, in
//! brackets after its type.
//!
//! Snapshots and finished records are read whole, which is enough to restore a backup file. A log
//! is only recognised, because the rules of that time are gone.

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::command::{BATCH_FORMAT, Batch, JobId};
use crate::entry::reply::{REPLY_FORMAT, Reply};
use crate::rules::queues::steps::NOTE_START;
use crate::tables::objects;
use crate::tables::schema::{
    BackupForkState, Drain, IdempotencyRecord, Object, ObjectKey, RecordState, Stored as _, is_step,
};

type DecodeResult<T> = Result<T, DecodeError>;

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

/// Reads an object. A finished step named its job only in its note.
pub(crate) fn object(r: &mut Reader<'_>) -> DecodeResult<(ObjectKey, Object)> {
    let (key, object) = objects::read(r)?;
    let Some(step) = IdempotencyRecord::of(&object).filter(|_| is_step(&key)) else {
        return Ok((key, object));
    };

    let mut step = step.clone();
    if let RecordState::Done(done) = &mut step.state {
        done.job = step.note.strip_prefix(NOTE_START).and_then(JobId::parse).map(Box::new);
    }
    Ok((key, step.into_object()))
}

fn decode_all<T: Coded>(bytes: &[u8], format: u8) -> DecodeResult<T> {
    const SUBJECT: &str = "a value of format 0";
    let mut r = Reader::of_format_0(bytes);
    r.format(format, SUBJECT)?;
    let value = T::read(&mut r, SUBJECT)?;
    r.finish(SUBJECT)?;
    Ok(value)
}

// ---- Fields ----

/// A field that format 0 lacks, and whose default means "none" or "unknown".
pub(crate) fn absent<T: Default>(_: &mut Reader<'_>) -> DecodeResult<T> {
    Ok(T::default())
}

/// A cleanup took every step that its job names for begun.
pub(crate) fn begun_steps(_: &mut Reader<'_>) -> DecodeResult<u32> {
    Ok(u32::MAX)
}

/// Every drain lasted until it was undone, as an operator's does.
pub(crate) fn drain(r: &mut Reader<'_>) -> DecodeResult<Option<Drain>> {
    Ok(r.flag("a drain")?.then_some(Drain::Operator))
}

pub(crate) fn fork_state(r: &mut Reader<'_>) -> DecodeResult<BackupForkState> {
    const SUBJECT: &str = "the state of a fork in a backup";
    match r.byte(SUBJECT)? {
        0 => Ok(BackupForkState::Accepted),
        1 | 2 => Ok(BackupForkState::MaybeLost),
        3 => Ok(BackupForkState::HoldsWork),
        _ => Err(DecodeError::Malformed { subject: SUBJECT }),
    }
}
