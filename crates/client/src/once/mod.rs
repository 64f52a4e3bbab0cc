//! Work that runs once for each key.
//!
//! `idempotent` begins a record, runs the work, and stores its outcome. Steps and web requests
//! are built on it.

pub(crate) mod failure;
pub(crate) mod foreign_errors;
pub(crate) mod idempotent;
#[cfg(feature = "json")]
pub(crate) mod json_result;
pub(crate) mod key;
#[cfg(feature = "testing")]
pub(crate) mod planned_crash;
pub(crate) mod repeats;
pub(crate) mod scope;
