//! What the log carries, and the replies: types, encodings, and the checks that need no state.

pub(crate) mod calls;
pub(crate) mod check;
pub(crate) mod codec;
pub(crate) mod coded;
pub(crate) mod command;
pub mod consul;
mod fences;
pub(crate) mod format0;
pub(crate) mod record;
pub(crate) mod record_store;
pub(crate) mod reply;
pub(crate) mod request_id;
pub(crate) mod rule_error;
pub(crate) mod texts;
pub(crate) mod tree;
pub(crate) mod wait;
