//! The budget of a transaction. All members apply it at the same time and again at each restart,
//! so an expensive one would stop them all.
//!
//! # Work
//!
//! Each transaction is metered while it runs (see `meter.rs`). Above `Limit::TxnWork` it is rolled
//! back and refused. Work is counted and not estimated, because the size of a request says little
//! about its cost, and an estimate would have to repeat the logic of every rule.
//!
//! Work far beyond the size of its request also becomes a debt of the user, which shrinks with log
//! time. While the debt is a whole budget or more, that user's expensive transactions are refused
//! with a retryable error. Cheap ones continue, because without logins all callers are one user.
//!
//! # What is never refused
//!
//! Expiry, releases, the end of a session and a single delete must succeed, or state could never be
//! removed: see [`BudgetClass`]. So their work must be linear in what they remove, or be split:
//!
//! - Derived objects, such as the index of a service, are written once for each commit, not once
//!   for each cause. Waiters that get the same result share it.
//! - One entry handles expired objects, and one commit delivers jobs, only up to
//!   [`Machine::work_portion`]. A Consul node is limited to that size too, because an expiring
//!   check rewrites it.
//! - The end of a session is always one commit, because clients rely on that.
//!
//! `tests/it/commands.rs` fails for a command that is charged less than it writes, and
//! `tests/it/visits.rs` for a command that scans a table without paying.
//!
//! # Reads
//!
//! A request of a few hundred kilobytes can nest thousands of ranges over all keys. Read-only
//! transactions bypass the log, and a member skips the ranges of callers that wait elsewhere. So
//! the keys and the size of the reply are estimated before anything runs: first by the member that
//! receives the transaction, and again by apply.
//!
//! The estimate depends only on the transaction and the state before it, so every member gets the
//! same result. It is cheap: keys of a span are counted without a walk, and counting stops when the
//! budget is spent. It is an upper bound. Both lists of a transaction count, though only one will
//! run.
//!
//! A transaction that consists of one delete is never refused, because a client must be able to
//! delete all keys that it has put. A range outside of transactions is not refused either.

use std::collections::BTreeMap;

use crate::commit::Commit;
use crate::entry::calls::Call;
use crate::entry::check::check_ops;
use crate::entry::coded::encoded;
use crate::entry::command::{Compare, CompareTarget, Delete, Limit, Op, Range, SYSTEM, Txn};
use crate::entry::consul::{AgentOp, CatalogVerb, ConsulOp, KeyVerb};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::tree::TreeChange;
use crate::state::Machine;
use crate::tables::keys::{Cost, RECORD_OVERHEAD};
use crate::types::*;

/// A transaction is cheap if its work is at most this many logical bytes, plus `CHEAP_FACTOR` times
/// the size of its request.
const CHEAP_BYTES: u64 = 16 << 10;
const CHEAP_FACTOR: u64 = 8;
/// The log time in which a user's debt shrinks by one budget.
const REPAY_MS: u64 = 2_000;

/// How the work budget applies to a transaction.
#[derive(Clone, Copy, PartialEq)]
enum BudgetClass {
    Limited,
    /// It may exceed the budget, because it cannot be split and must stay possible. But it can be
    /// repeated at the same cost, so it waits for its user's debt.
    Unlimited,
    /// Expiry, release and cleanup, whose work was paid for when the state was created, and the
    /// operations of members, which cannot be undone.
    NeverRefused,
}

/// The class of a transaction that runs these operations. Only a single operation can be exempt.
fn budget_class(ops: &[Op]) -> BudgetClass {
    use BudgetClass::{Limited, NeverRefused, Unlimited};

    let op = match ops {
        [op] => op,
        // A ZooKeeper client closes its session. The empty write only checks its connection.
        [Op::Tree(write), end @ Op::SessionEnd { .. }] if write.changes.is_empty() => end,
        _ => return Limited,
    };

    match op {
        Op::Put(_) | Op::Range(_) | Op::Txn(_) | Op::Explain | Op::Require(_) => Limited,
        Op::SessionCreate(_) | Op::TreeConnect { .. } => Limited,
        Op::Call(logged) => match &logged.call {
            Call::ServiceHeartbeat(_) | Call::ServiceDrain(_) | Call::PoolResize(_) => Unlimited,
            Call::UserDelete(_) => NeverRefused,
            call if call.only_finalizes() => NeverRefused,
            _ => Limited,
        },
        Op::Tree(write) => match write.changes[..] {
            [TreeChange::Delete { .. }] => NeverRefused,
            _ => Limited,
        },
        Op::Consul(write) => match &write.ops[..] {
            [op] => consul_budget_class(op),
            _ => Limited,
        },

        // A client must be able to get rid of all that it has created.
        Op::Delete(_)
        | Op::SessionEnd { .. }
        | Op::SessionExpire { .. }
        | Op::SessionCheckpoint { .. } => NeverRefused,

        // These keep the cluster running.
        Op::Probed(_)
        | Op::Tick(_)
        | Op::Compact { .. }
        | Op::Genesis { .. }
        | Op::RaiseVersion { .. }
        | Op::SetLimit { .. }
        | Op::SetTokenKey { .. }
        | Op::CutHistory { .. }
        | Op::ReclaimMemory { .. }
        | Op::EndLogin { .. }
        | Op::MemberAdd { .. }
        | Op::MemberPromote { .. }
        | Op::MemberRemove { .. }
        | Op::MemberUpdate { .. }
        | Op::MemberInvite { .. }
        | Op::MemberRegister { .. }
        | Op::MemberFork { .. }
        | Op::EndReceives { .. }
        | Op::MajorityRestarted { .. }
        | Op::OldClusterServed
        | Op::Store(_)
        | Op::MemberSeen { .. } => NeverRefused,
    }
}

/// The class of a Consul write that has only this operation.
fn consul_budget_class(op: &ConsulOp) -> BudgetClass {
    use BudgetClass::{Limited, NeverRefused, Unlimited};

    match op {
        // These two also scan what they do not delete: tombstones, and sessions with a TTL.
        ConsulOp::Key(op) if op.verb == KeyVerb::DeleteTree => Unlimited,
        ConsulOp::SessionsDestroy { .. } => Unlimited,

        // These rewrite all services of the node if the check is the node's own.
        ConsulOp::Check { verb: CatalogVerb::Delete(_), .. }
        | ConsulOp::Agent { request: AgentOp::RemoveCheck(_) | AgentOp::Probed { .. }, .. } => {
            Unlimited
        }

        ConsulOp::Key(op) => match op.verb {
            KeyVerb::Unlock | KeyVerb::Delete | KeyVerb::DeleteCas => NeverRefused,
            _ => Limited,
        },
        ConsulOp::Node { verb: CatalogVerb::Delete(_), .. }
        | ConsulOp::Service { verb: CatalogVerb::Delete(_), .. }
        | ConsulOp::Agent { request: AgentOp::RemoveService(_), .. }
        | ConsulOp::SessionDestroy(_) => NeverRefused,
        _ => Limited,
    }
}

impl Commit<'_> {
    /// Calls `run`, which runs `ops`, under the transaction's work budget. `reads` is the estimate
    /// of its compares and ranges. Above the budget, the result is the error of `check_budget`,
    /// whatever `run` has returned.
    pub(crate) fn within_budget<T>(
        &mut self,
        ops: &[Op],
        reads: Cost,
        run: impl FnOnce(&mut Self) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let txn = self.txn;
        let class = budget_class(ops);
        self.meter.charge_reads(reads.keys);

        // The members' own transactions (`SYSTEM`) are exempt too, except in the class `Unlimited`:
        // it includes the results of probes, which users can cause at will.
        let is_exempt = match class {
            BudgetClass::NeverRefused => true,
            BudgetClass::Limited => &*txn.principal == SYSTEM,
            BudgetClass::Unlimited => false,
        };
        if is_exempt {
            return run(self);
        }

        // A user who owes a whole budget only gets work in proportion to the request's size.
        // Otherwise the class `Unlimited` runs without a limit, though it still adds to the debt.
        let budget = self.m.limit(Limit::TxnWork);
        let debt = self.work_debt();
        let is_throttled = debt >= budget;
        let cheap_work = || CHEAP_BYTES + CHEAP_FACTOR * encoded(txn).len() as u64;
        if is_throttled {
            self.meter.limit = cheap_work().min(budget);
        } else if class == BudgetClass::Limited {
            self.meter.limit = budget;
        }

        // The changes for the watchers of locks count too, so they come before the final check.
        let result = self.check_budget().and_then(|()| run(self));
        if result.is_ok() {
            self.push_lock_changes();
        }
        let within_budget = self.check_budget();
        // Above the budget everything is undone, even changes that would survive a refusal.
        self.keeps_changes &= within_budget.is_ok();

        // Expensive work becomes a debt, even if it is undone.
        if !is_throttled && self.meter.spent() > CHEAP_BYTES {
            let excess =
                self.meter.spent().saturating_sub(cheap_work()).min(budget.saturating_mul(2));
            if excess > 0 {
                self.m.work_debts.insert(txn.principal.clone(), debt.saturating_add(excess));
            }
        }
        within_budget.and(result)
    }

    /// Refuses a transaction that has exceeded its budget. A loop whose length the caller controls
    /// must call this in each round.
    pub(crate) fn check_budget(&self) -> Result<(), Rejection> {
        if !self.meter.is_exceeded() {
            return Ok(());
        }

        let budget = self.m.limit(Limit::TxnWork);
        let debt = self.work_debt();
        let refusal = if debt >= budget {
            let ms = ((debt - budget).saturating_mul(REPAY_MS) / budget).saturating_add(1);
            let reason =
                format!("this user has sent too many expensive requests: try again in {ms} ms");
            RuleError::new(RuleErrorCode::RateLimited, reason).retry_after(ms)
        } else {
            let reason = format!(
                "the request causes too much work, more than {budget} bytes of changes: split it"
            );
            RuleError::new(RuleErrorCode::TooLarge, reason)
        };
        Err(refusal.fact("limit", budget).into())
    }

    fn work_debt(&self) -> u64 {
        self.m.work_debts.get(&self.txn.principal).copied().unwrap_or(0)
    }
}

impl Machine {
    /// Reduces the debts of all users, because `elapsed_ms` of log time have passed.
    pub(crate) fn repay_work(&mut self, elapsed_ms: u64) {
        let repaid = self.limit(Limit::TxnWork).saturating_mul(elapsed_ms).div_ceil(REPAY_MS);
        self.work_debts.retain(|_, debt| {
            *debt = debt.saturating_sub(repaid);
            *debt > 0
        });
    }

    /// How much work that can be split is done at once, in logical bytes. The rest continues later.
    pub(crate) fn work_portion(&self) -> u64 {
        self.limit(Limit::TxnWork) / 4
    }
}

// ---- The estimate of reads ----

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
            return Ok(Cost {
                keys: self.keys.of(&delete.span).live_count(&delete.span),
                bytes: 0,
            });
        }

        check_ops(txn, self.limit(Limit::TxnOps))?;
        let mut budget = Budget {
            machine: self,
            namespace: txn.namespace,
            depth: 0,
            spent: Cost::default(),
            puts: BTreeMap::new(),
        };
        budget.lists(&txn.compares, &txn.then, &txn.otherwise)?;
        Ok(budget.spent)
    }

    /// Refuses a transaction whose reply would have this size, if that is too large.
    pub(crate) fn check_reply_bytes(&self, bytes: u64) -> Result<(), Rejection> {
        let max = self.limit(Limit::TxnReplyBytes);
        if bytes <= max {
            return Ok(());
        }
        let reason = format!(
            "the response could have more than {max} bytes (--max-txn-answer-bytes): split the \
             transaction"
        );
        Err(too_large(reason, max, "--max-txn-answer-bytes"))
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
                "the transaction would read more than {keys_max} keys (--max-txn-keys): narrow its \
                 ranges, or split it"
            );
            return Err(too_large(reason, keys_max, "--max-txn-keys"));
        }
        self.machine.check_reply_bytes(self.spent.bytes)
    }

    fn lists(
        &mut self,
        compares: &'a [Compare],
        then: &'a [Op],
        otherwise: &'a [Op],
    ) -> Result<(), Rejection> {
        let explains = matches!(otherwise.first(), Some(Op::Explain));
        compares.iter().try_for_each(|compare| self.compare(compare, explains))?;
        then.iter().chain(otherwise).try_for_each(|op| self.op(op))
    }

    fn compare(&mut self, compare: &Compare, explains: bool) -> Result<(), Rejection> {
        let (count, largest) = match &compare.target {
            CompareTarget::Condition(_) => (1, 0),
            _ if explains => {
                self.machine.keys.of(&compare.span).largest(&compare.span, self.remaining_keys())
            }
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

    /// Spends the keys that an operation examines, and the bytes that it adds to the reply.
    fn op(&mut self, op: &'a Op) -> Result<(), Rejection> {
        match op {
            Op::Put(put) => {
                let key = put.key.as_bytes();
                let old_bytes = if put.prev || put.keep_value { self.single(key) } else { 0 };

                // A later range of the same transaction may return this key, so remember its size.
                let value_bytes = if put.keep_value { old_bytes } else { put.value.len() as u64 };
                let largest = self.puts.entry(key).or_default();
                *largest = (*largest).max(key.len() as u64 + value_bytes + RECORD_OVERHEAD);

                self.spend(Cost { keys: 1, bytes: if put.prev { old_bytes } else { 0 } })
            }
            Op::Delete(delete) if delete.prev => self.range(&Range::of(delete.span.clone())),
            Op::Range(range) => self.range(range),

            Op::Txn(sub) => {
                self.depth += 1;
                self.lists(&sub.compares, &sub.then, &sub.otherwise)?;
                self.depth -= 1;
                Ok(())
            }
            // A flat allowance for checking a condition and describing its failure.
            Op::Explain | Op::Require(_) => self.spend(Cost { keys: 10, bytes: 8 << 10 }),
            Op::Call(logged) => self.spend(logged.call.cost(self.machine, self.namespace)),
            _ => self.spend(Cost { keys: 1, bytes: 0 }),
        }
    }

    fn range(&mut self, range: &Range) -> Result<(), Rejection> {
        let mut cost = self.machine.keys.of(&range.span).range_cost(
            range,
            self.machine.revision,
            self.remaining_keys(),
        );
        cost.keys += 1;
        self.spend(cost)?;

        // The range also sees what earlier operations of the transaction have put.
        let start = range.span.start.as_bytes();
        let mut cost = Cost::default();
        for (_, len) in self.puts.range(start..).take_while(|(key, _)| range.span.contains(key)) {
            cost.keys += 1;
            cost.bytes += if range.count_only { 0 } else { *len };
        }
        self.spend(cost)
    }

    /// The size of one key's record.
    fn single(&self, key: &[u8]) -> u64 {
        let own = self.puts.get(key).copied().unwrap_or(0);
        own.max(
            self.machine
                .keys
                .get(key)
                .map_or(0, |record| record.as_bytes().len() as u64 + RECORD_OVERHEAD),
        )
    }

    fn remaining_keys(&self) -> u64 {
        self.machine.limit(Limit::TxnKeys).saturating_sub(self.spent.keys)
    }
}

fn too_large(reason: String, limit: u64, flag: &str) -> Rejection {
    RuleError::new(RuleErrorCode::TooLarge, reason).fact("limit", limit).fact("flag", flag).into()
}
