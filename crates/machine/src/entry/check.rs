//! Stateless validation of a transaction; only the limit on operations comes from the state. These
//! are etcd's checks, in etcd's order and with etcd's omissions.
//!
//! Clients can see the difference, so a transaction is refused for an empty key, too many
//! operations or a key that is written twice exactly when real etcd refuses it. That includes two
//! oddities: a delete "from this key on" never counts as an overlap, and the puts of one nested
//! transaction are not compared with the deletes of the next.

use crate::entry::command::*;
use crate::entry::reply::Rejection;
use crate::types::*;
use std::collections::{BTreeMap, BTreeSet};

/// The total number of operations and compares, over all nesting levels, that is always allowed.
/// etcd only limits the sum of the nested lists' lengths, so four levels of 18 allow 104,976.
const OPS_OF_ALL_LEVELS: u64 = 4_096;
/// The limit on the total is at least this multiple of `Limit::TxnOps`, because a flat transaction
/// can have three full lists.
const FULL_LISTS: u64 = 4;

/// Runs all stateless checks on a transaction.
pub(crate) fn check(txn: &Txn, ops_max: u64) -> Result<(), Rejection> {
    // Requirements are copied into both branches, because either may run. Count them once.
    let required = txn.requires.len() + required(&txn.then).max(required(&txn.otherwise));
    let ops = required.max(lists_max(&txn.compares, &txn.then, &txn.otherwise));
    check_lists(&txn.compares, &txn.then, &txn.otherwise, ops as u64, ops_max)?;
    check_ops(txn, ops_max)?;
    // Overlaps are checked last, so that the cost of finding them is limited.
    for ops in [&txn.then, &txn.otherwise] {
        if may_overlap(ops) {
            write_set(ops)?;
        }
    }
    Ok(())
}

fn lists_max(compares: &[Compare], then: &[Op], otherwise: &[Op]) -> usize {
    // Operations that were added when the request was decoded do not count.
    let len = |ops: &[Op]| ops.iter().filter(|op| op.is_from_caller()).count();
    compares.len().max(len(then)).max(len(otherwise))
}

fn required(ops: &[Op]) -> usize {
    ops.iter().filter(|op| matches!(op, Op::Require(_))).count()
}

fn check_lists(
    compares: &[Compare],
    then: &[Op],
    otherwise: &[Op],
    ops: u64,
    max: u64,
) -> Result<(), Rejection> {
    if ops > max {
        return Err(Rejection::TooManyOps { ops, max });
    }
    let mut of_keys = compares.iter().filter(|c| !matches!(c.target, CompareTarget::Condition(_)));
    of_keys.try_for_each(|c| check_key(&c.span.start))?;
    then.iter().chain(otherwise).try_for_each(|op| check_op(op, max - ops))
}

fn check_op(op: &Op, max: u64) -> Result<(), Rejection> {
    match op {
        Op::Put(p) => check_key(&p.key),
        Op::Delete(d) => check_key(&d.span.start),
        Op::Range(r) => check_key(&r.span.start),
        Op::Txn(sub) => {
            let ops = lists_max(&sub.compares, &sub.then, &sub.otherwise) as u64;
            check_lists(&sub.compares, &sub.then, &sub.otherwise, ops, max)
        }
        _ => Ok(()),
    }
}

/// Refuses too many operations and compares in all levels together.
pub(crate) fn check_ops(txn: &Txn, ops_max: u64) -> Result<(), Rejection> {
    let max = OPS_OF_ALL_LEVELS.max(ops_max.saturating_mul(FULL_LISTS));
    let ops = count(&txn.compares, &txn.then, &txn.otherwise);
    if ops > max { Err(Rejection::TooManyOps { ops, max }) } else { Ok(()) }
}

fn count(compares: &[Compare], then: &[Op], otherwise: &[Op]) -> u64 {
    let nested = |op: &Op| match op {
        Op::Txn(sub) => 1 + count(&sub.compares, &sub.then, &sub.otherwise),
        _ => 1,
    };
    compares.len() as u64 + then.iter().chain(otherwise).map(nested).sum::<u64>()
}

/// Checks that a key has a name, and belongs to the key space.
pub(crate) fn check_key(key: &Key) -> Result<(), Rejection> {
    if key.name().is_empty() {
        return Err(Rejection::EmptyKey);
    }
    if key.as_bytes()[0] != Space::Keys as u8 {
        return Err(Rejection::invalid("only the key space can be read and written by key"));
    }
    Ok(())
}

/// Whether two of the operations could write the same key. Most transactions have a single
/// operation, and can skip the overlap check.
fn may_overlap(ops: &[Op]) -> bool {
    match ops {
        [] => false,
        [op] => matches!(op, Op::Txn(_)),
        _ => ops.iter().any(|op| matches!(op, Op::Put(_) | Op::Txn(_))),
    }
}

/// The keys that a list of operations may put, and the spans that it may delete.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Deletes<'a>,
}

/// Collects the keys that a list of operations writes. Fails if a key is written twice.
fn write_set<'a>(ops: &'a [Op]) -> Result<WriteSet<'a>, Rejection> {
    let mut all = WriteSet::default();
    for op in ops {
        if let Op::Delete(d) = op {
            all.deletes.add(&d.span);
        }
    }
    for op in ops {
        if let Op::Txn(sub) = op {
            all.add_nested(write_set(&sub.then)?, write_set(&sub.otherwise)?)?;
        }
    }
    for op in ops {
        if let Op::Put(p) = op {
            all.put(p.key.as_bytes())?;
        }
    }
    Ok(all)
}

impl<'a> WriteSet<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), Rejection> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(Rejection::DuplicateKey);
        }
        Ok(())
    }

    /// Merges the write sets of a nested transaction's two branches. Only one branch will run, so
    /// both may put the same key.
    fn add_nested(&mut self, then: WriteSet<'a>, otherwise: WriteSet<'a>) -> Result<(), Rejection> {
        for key in &then.puts {
            self.put(key)?;
        }
        for key in &otherwise.puts {
            if self.deletes.contains(key) || (!self.puts.insert(key) && !then.puts.contains(key)) {
                return Err(Rejection::DuplicateKey);
            }
        }
        self.deletes.merge(then.deletes);
        self.deletes.merge(otherwise.deletes);
        Ok(())
    }
}

/// A union of deleted spans.
#[derive(Default)]
struct Deletes<'a> {
    points: BTreeSet<&'a [u8]>,
    /// Deleted ranges as a map from start to end, without overlaps.
    ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Deletes<'a> {
    fn add(&mut self, span: &'a Span) {
        let start = span.start.as_bytes();
        match span.end.as_ref().map(Key::as_bytes) {
            None => drop(self.points.insert(start)),
            // etcd's check treats an open-ended range ("from this key on") as empty.
            Some(end) if end.len() <= Key::PREFIX || end <= start => {}
            Some(end) => self.add_range(start, end),
        }
    }

    fn add_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        while let Some((&s, &e)) =
            self.ranges.range(..=end).next_back().filter(|(_, e)| **e >= start)
        {
            start = start.min(s);
            end = end.max(e);
            self.ranges.remove(s);
        }
        self.ranges.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.points.contains(key)
            || self.ranges.range(..=key).next_back().is_some_and(|(_, end)| key < *end)
    }

    fn merge(&mut self, other: Self) {
        self.points.extend(other.points);
        for (start, end) in other.ranges {
            self.add_range(start, end);
        }
    }
}
