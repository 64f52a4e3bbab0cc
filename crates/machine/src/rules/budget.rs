//! The budget of a transaction: how many operations it has, how many keys it reads, and how large
//! its reply is, over all nested levels.
//!
//! A request of a few hundred kilobytes can nest thousands of ranges over all keys. So the cost is
//! estimated before anything runs: first by the member that receives the transaction, before it
//! enters the log, and again by apply.
//!
//! The estimate depends only on the transaction and the state before it, so every member gets the
//! same result. It is cheap: keys of a span are counted without a walk, and counting stops when the
//! budget is spent. It is an upper bound. Both lists of a transaction count, though only one will
//! run.
//!
//! A transaction that consists of one delete is never refused, because a client must be able to
//! delete all keys that it has put. A range outside of transactions is not refused either.

use std::collections::BTreeMap;

use crate::entry::check::check_ops;
use crate::entry::command::{Compare, CompareTarget, Delete, Limit, Op, Range, Txn};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::state::Machine;
use crate::tables::keys::{Cost, RECORD_OVERHEAD};
use crate::types::*;

/// The cost is not estimated for transactions with at most this many compares and operations, all
/// on single keys. Nearly all transactions are this small.
const SMALL: usize = 8;
/// Comparing this many bytes of a value costs as much as finding the next key.
const VALUE_BYTES: u64 = 1_024;

/// A nested reply's size is charged one extra time per this many nesting levels.
const CHEAP_LEVELS: u64 = 8;

impl Machine {
    /// The transaction's estimated cost in the current state, or a rejection if it is over budget.
    /// Small transactions cost zero.
    pub fn cost(&self, txn: &Txn) -> Result<Cost, Rejection> {
        if is_small(txn) {
            return Ok(Cost::default());
        }
        if let Some(delete) = only_deletes(txn) {
            return Ok(Cost { keys: self.keys.of(&delete.span).live_count(&delete.span), bytes: 0 });
        }
        check_ops(txn, self.limit(Limit::TxnOps))?;
        let (spent, puts) = (Cost::default(), BTreeMap::new());
        let mut budget = Budget { machine: self, namespace: txn.namespace, depth: 0, spent, puts };
        budget.lists(&txn.compares, &txn.then, &txn.otherwise)?;
        Ok(budget.spent)
    }
}

fn is_small(txn: &Txn) -> bool {
    let is_single = |op: &Op| match op {
        Op::Range(range) => range.span.end.is_none(),
        Op::Delete(delete) => delete.span.end.is_none(),
        Op::Txn(_) => false,
        _ => true,
    };
    txn.compares.len() + txn.then.len() + txn.otherwise.len() <= SMALL
        && txn.compares.iter().all(|compare| compare.span.end.is_none())
        && txn.then.iter().chain(&txn.otherwise).all(is_single)
}

fn only_deletes(txn: &Txn) -> Option<&Delete> {
    match &txn.then[..] {
        [Op::Delete(delete)] if txn.compares.is_empty() && txn.otherwise.is_empty() => Some(delete),
        _ => None,
    }
}

struct Budget<'a> {
    machine: &'a Machine,
    namespace: NamespaceId,
    /// How many transactions the current one is nested in.
    depth: u64,
    spent: Cost,
    /// Keys that the transaction itself puts, with their sizes, because its ranges see them.
    puts: BTreeMap<&'a [u8], u64>,
}

impl<'a> Budget<'a> {
    fn spend(&mut self, cost: Cost) -> Result<(), Rejection> {
        self.spent.keys = self.spent.keys.saturating_add(cost.keys);
        // Nested replies cost more, because each is copied into the reply of every enclosing
        // transaction.
        let bytes = cost.bytes.saturating_mul(1 + self.depth / CHEAP_LEVELS);
        self.spent.bytes = self.spent.bytes.saturating_add(bytes);
        let keys_max = self.machine.limit(Limit::TxnKeys);
        if self.spent.keys > keys_max {
            let reason = format!(
                "the transaction would read more than {keys_max} keys (--max-txn-keys): narrow its ranges, or split it"
            );
            return Err(too_large(reason, keys_max, "--max-txn-keys"));
        }
        let bytes_max = self.machine.limit(Limit::TxnReplyBytes);
        if self.spent.bytes > bytes_max {
            let reason = format!(
                "the response could have more than {bytes_max} bytes (--max-txn-answer-bytes): split the transaction"
            );
            return Err(too_large(reason, bytes_max, "--max-txn-answer-bytes"));
        }
        Ok(())
    }

    fn lists(&mut self, compares: &'a [Compare], then: &'a [Op], otherwise: &'a [Op]) -> Result<(), Rejection> {
        let explains = matches!(otherwise.first(), Some(Op::Explain));
        compares.iter().try_for_each(|compare| self.compare(compare, explains))?;
        then.iter().chain(otherwise).try_for_each(|op| self.op(op))
    }

    fn compare(&mut self, compare: &Compare, explains: bool) -> Result<(), Rejection> {
        let (count, largest) = match &compare.target {
            CompareTarget::Condition(_) => (1, 0),
            _ if explains => self.machine.keys.of(&compare.span).largest(&compare.span, self.remaining_keys()),
            _ => (self.machine.keys.of(&compare.span).live_count(&compare.span), 0),
        };
        let each = match &compare.target {
            CompareTarget::Value(value) => 1 + value.len() as u64 / VALUE_BYTES,
            _ => 1,
        };
        // `Op::Explain` reads the keys again, and puts one of them into the reply.
        let keys = count.max(1).saturating_mul(each) * (1 + u64::from(explains));
        self.spend(Cost { keys, bytes: largest })
    }

    fn op(&mut self, op: &'a Op) -> Result<(), Rejection> {
        match op {
            Op::Put(put) => {
                let key = put.key.as_bytes();
                let old = if put.prev || put.keep_value { self.single(key) } else { 0 };
                let kept = if put.keep_value { old } else { put.value.len() as u64 };
                let bytes = self.puts.entry(key).or_default();
                *bytes = (*bytes).max(key.len() as u64 + kept + RECORD_OVERHEAD);
                self.spend(Cost { keys: 1, bytes: if put.prev { old } else { 0 } })
            }
            Op::Delete(delete) if delete.prev => self.range(&Range::of(delete.span.clone())),
            Op::Range(range) => self.range(range),
            Op::Txn(sub) => {
                self.depth += 1;
                self.lists(&sub.compares, &sub.then, &sub.otherwise)?;
                self.depth -= 1;
                Ok(())
            }
            Op::Explain | Op::Require(_) => self.spend(Cost { keys: 10, bytes: 8 << 10 }),
            Op::Call(logged) => self.spend(logged.call.cost(self.machine, self.namespace)),
            _ => self.spend(Cost { keys: 1, bytes: 0 }),
        }
    }

    fn range(&mut self, range: &Range) -> Result<(), Rejection> {
        let mut cost =
            self.machine.keys.of(&range.span).range_cost(range, self.machine.revision, self.remaining_keys());
        cost.keys += 1;
        self.spend(cost)?;
        let start = range.span.start.as_bytes();
        let own = self.puts.range(start..).take_while(|(key, _)| range.span.contains(key));
        let (mut keys, mut bytes) = (0, 0);
        for (_, len) in own {
            keys += 1;
            bytes += if range.count_only { 0 } else { *len };
        }
        self.spend(Cost { keys, bytes })
    }

    /// The size of one key's record.
    fn single(&self, key: &[u8]) -> u64 {
        let own = self.puts.get(key).copied().unwrap_or(0);
        own.max(self.machine.keys.get(key).map_or(0, |record| record.as_bytes().len() as u64 + RECORD_OVERHEAD))
    }

    fn remaining_keys(&self) -> u64 {
        self.machine.limit(Limit::TxnKeys).saturating_sub(self.spent.keys)
    }
}

fn too_large(reason: String, limit: u64, flag: &str) -> Rejection {
    RuleError::new(RuleErrorCode::TooLarge, reason).fact("limit", limit).fact("flag", flag).into()
}
