//! The objects of format 0, which `entry/format0.rs` describes.

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::command::JobId;
use crate::entry::format0::DecodeResult;
use crate::tables::objects;
use crate::tables::schema::{
    BackupForkState, Drain, IdempotencyRecord, Object, ObjectKey, RecordState, Stored as _, is_step,
};

const NOTE_START: &str = "a step of job ";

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
