//! Checks that every key is a linearizable register: each call took effect at one moment between
//! its start and its end.
//!
//! A history is refused only if no order of its calls explains it. A call with an unknown outcome
//! may have taken effect at any later time, or never. Keys are checked separately; `ledger.rs`
//! checks that transactions are complete.
//!
//! The search is Wing and Gong's algorithm, with Lowe's cache of visited states. Each value is
//! unique to its call, which keeps the search short: an unknown write that was never read is
//! omitted, and a read of the current value is linearized immediately.

use std::collections::BTreeSet;

/// The value of a key: the number of the call that wrote it, or `None` if the key does not exist.
pub type Value = Option<u64>;

/// The effect of one call on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub call: u64,
    pub began: u64,
    /// The step at which the call ended, or `None` if its outcome is unknown.
    pub ended: Option<u64>,
    /// The value that the call read, if it read one.
    pub read_value: Option<Value>,
    /// The value that the call wrote, if it wrote one.
    pub written_value: Option<Value>,
}

/// Checks all operations of one key, in any order.
pub fn check(history: &[Operation]) -> Result<(), String> {
    let read_values: BTreeSet<u64> =
        history.iter().filter_map(|operation| operation.read_value.flatten()).collect();

    // A call with an unknown outcome matters only if it deletes, or if its value was read.
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for operation in history {
        if operation.ended.is_some() {
            known.push(*operation);
        } else if let Some(value) = operation.written_value {
            let is_delete = value.is_none();
            let was_read = value.is_some_and(|call| read_values.contains(&call));
            if is_delete || was_read {
                unknown.push(*operation);
            }
        }
    }
    known.sort_by_key(|operation| operation.began);
    unknown.sort_by_key(|operation| operation.began);

    // The search tracks the unknown operations in a 64-bit mask.
    if unknown.len() > 64 {
        return Err(format!(
            "{} unknown outcomes of one key are more than this check can weigh",
            unknown.len()
        ));
    }
    Search { known: &known, unknown: &unknown, visited: BTreeSet::new(), best: 0 }.run()
}

/// How many other calls may use the key while one call is still in progress.
const WINDOW: usize = 128;

/// A state in the linearizability search. The operations linearized so far are: those with a known
/// outcome before `base` or in `mask`, and those with an unknown outcome in `applied_unknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    base: usize,
    mask: u128,
    applied_unknown: u64,
    value: Value,
}

struct Search<'a> {
    known: &'a [Operation],
    unknown: &'a [Operation],
    visited: BTreeSet<Position>,
    best: usize,
}

impl Search<'_> {
    fn run(mut self) -> Result<(), String> {
        let mut stack = vec![Position { base: 0, mask: 0, applied_unknown: 0, value: None }];
        while let Some(position) = stack.pop() {
            if position.base == self.known.len() {
                return Ok(());
            }
            if self.visited.insert(position) {
                self.best = self.best.max(position.base);
                self.next(position, &mut stack);
            }
        }
        let stuck = self.known[self.best];
        Err(format!(
            "no order explains call {}, which saw {:?} and left {:?} between {} and {:?}",
            stuck.call, stuck.read_value, stuck.written_value, stuck.began, stuck.ended
        ))
    }

    /// Pushes the positions that the search can reach by linearizing one more operation.
    fn next(&self, position: Position, stack: &mut Vec<Position>) {
        // `known` is sorted by start. The operations before `base` are linearized, and `mask` has a
        // bit for each of the next `WINDOW` that is linearized too. The others are pending.
        let is_pending = |i: usize| {
            i - position.base >= WINDOW || position.mask & (1 << (i - position.base)) == 0
        };

        // `horizon` is the earliest end of a pending operation. An operation that began after it
        // cannot be next.
        let mut horizon = u64::MAX;
        for (i, operation) in self.known.iter().enumerate().skip(position.base) {
            if operation.began > horizon {
                break;
            }
            if is_pending(i) {
                horizon = horizon.min(operation.ended.unwrap_or(u64::MAX));
            }
        }

        // Try each pending operation whose outcome is known and fits the register's value.
        let first = stack.len();
        for i in position.base..self.known.len().min(position.base + WINDOW) {
            let operation = self.known[i];
            if operation.began > horizon {
                break;
            }
            let read_other_value =
                operation.read_value.is_some_and(|value| value != position.value);
            if !is_pending(i) || read_other_value {
                continue;
            }

            let after = advance(
                position,
                i,
                operation.written_value.unwrap_or(position.value),
                self.known.len(),
            );
            if operation.written_value.is_none() {
                // A read of the current value does not affect other calls, so linearize it now
                // without trying alternatives.
                stack.truncate(first);
                stack.push(after);
                return;
            }
            stack.push(after);
        }

        self.push_unknown(position, horizon, stack);
    }

    /// Pushes a position for each unapplied write with an unknown outcome that began before
    /// `horizon`.
    fn push_unknown(&self, position: Position, horizon: u64, stack: &mut Vec<Position>) {
        // Deletions with an unknown outcome are interchangeable once they have begun, so try only
        // the first.
        let mut may_delete = position.value.is_some();
        for (i, operation) in self.unknown.iter().enumerate() {
            let is_deletion = operation.written_value == Some(None);
            let is_applied = position.applied_unknown & (1 << i) != 0;
            if operation.began < horizon && !is_applied && (!is_deletion || may_delete) {
                may_delete &= !is_deletion;
                stack.push(Position {
                    applied_unknown: position.applied_unknown | 1 << i,
                    value: operation.written_value.flatten(),
                    ..position
                });
            }
        }
    }
}

fn advance(position: Position, i: usize, value: Value, len: usize) -> Position {
    let mut next = Position { mask: position.mask | 1 << (i - position.base), value, ..position };
    while next.base < len && next.mask & 1 == 1 {
        next.base += 1;
        next.mask >>= 1;
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(call: u64, began: u64, ended: Option<u64>) -> Operation {
        Operation { call, began, ended, read_value: None, written_value: Some(Some(call)) }
    }

    fn read(read_value: Value, began: u64, ended: u64) -> Operation {
        Operation {
            call: 1000 + began,
            began,
            ended: Some(ended),
            read_value: Some(read_value),
            written_value: None,
        }
    }

    #[test]
    fn histories() {
        let ok = |history: &[Operation]| assert_eq!(check(history), Ok(()));
        let bad = |history: &[Operation]| assert!(check(history).is_err());
        ok(&[]);
        ok(&[write(1, 1, Some(2)), read(Some(1), 3, 4)]);
        bad(&[write(1, 1, Some(2)), read(None, 3, 4)]);
        // During a concurrent write, a read may see either value, but never the old one after the
        // new one.
        ok(&[write(1, 1, Some(5)), read(None, 2, 3), read(Some(1), 4, 6)]);
        bad(&[write(1, 1, Some(9)), read(Some(1), 2, 3), read(None, 4, 5)]);
        // A write with an unknown outcome may take effect late or never, but must not be undone.
        ok(&[write(1, 1, Some(2)), write(2, 3, None), read(Some(1), 4, 5), read(Some(2), 6, 7)]);
        ok(&[write(1, 1, Some(2)), write(2, 3, None), read(Some(1), 4, 5)]);
        bad(&[write(1, 1, Some(2)), write(2, 3, None), read(Some(2), 4, 5), read(Some(1), 6, 7)]);
        // A successful compare-and-swap must have read the current value.
        let swap = Operation {
            call: 3,
            began: 3,
            ended: Some(4),
            read_value: Some(Some(9)),
            written_value: Some(Some(3)),
        };
        bad(&[write(1, 1, Some(2)), swap]);
    }

    #[test]
    fn a_long_history_with_many_unknowns_is_decided() {
        let mut history = Vec::new();
        for i in 0..400u64 {
            history.push(write(i, i * 10, Some(i * 10 + 15)));
            history.push(read(Some(i), i * 10 + 16, i * 10 + 17));
            if i % 10 == 0 {
                history.push(Operation {
                    call: 5000 + i,
                    began: i * 10 + 1,
                    ended: None,
                    read_value: None,
                    written_value: Some(None),
                });
            }
        }
        assert_eq!(check(&history), Ok(()));
        history.push(read(Some(3), 9000, 9001));
        assert!(check(&history).is_err());
    }
}
