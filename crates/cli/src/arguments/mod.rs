//! Rules that apply to the arguments of every command.

pub(crate) mod verbs;
pub(crate) mod zero;
