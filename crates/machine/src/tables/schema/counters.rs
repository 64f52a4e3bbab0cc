//! Counters and sequences.

use super::Tracked;
use crate::entry::coded::coded_struct;
use crate::types::*;

coded_struct! {
    /// The stored value of a named counter. A counter that does not exist has the value zero.
    #[derive(Copy, Eq)]
    pub struct Counter as "a counter" { pub value: i64, pub changed: Revision, }
}

coded_struct! {
    /// A named sequence of numbers. `next` is the first number not yet issued. A sequence that does
    /// not exist starts at 1.
    #[derive(Copy, Eq)]
    pub struct Sequence as "a sequence" { pub next: u64, pub changed: Revision, }
}

impl Tracked for Counter {}

impl Tracked for Sequence {}
