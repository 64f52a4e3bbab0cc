//! Transaction conditions on state other than keys, and the errors that a caller gets when a
//! condition does not hold.
//!
//! A condition can be a compare or a requirement. Compares are all decided before the first
//! operation. A requirement refuses the whole transaction, with the code and the facts of the
//! primitive that it is about. A caller can ask which compare failed first, and what the state was
//! at that moment.
//!
//! Each primitive's module defines when its lock is held, its session alive or its token valid.
//! This module only dispatches to them.

use std::cmp::Ordering;

use crate::commit::{Commit, fenced};
use crate::entry::check;
use crate::entry::command::{
    Compare, CompareTarget, Condition, CounterWithin, Limit, Op, Relation, RequireLock, SessionApi,
    Txn,
};
use crate::entry::record::{Meta, Record};
use crate::entry::reply::{FailedCompare, OpReply, Rejection, describe_key};
use crate::entry::rule_error::{RuleError, RuleErrorCode, text};
use crate::rules::registry::reads::check_registered;
use crate::rules::{configs, schedules};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::locks::lock_key;
use crate::tables::schema::Counter;
use crate::types::*;

impl Condition {
    /// Refuses a condition that is invalid in any state.
    pub fn check(&self) -> Result<(), RuleError> {
        match self {
            Self::Registered(instance) => check_registered(instance),
            Self::ScheduleAt(at) => schedules::check_name("compares.schedule.name", &at.name),
            Self::ConfigAt(at) => configs::check_config_key("compares.config.key", &at.key),
            _ => Ok(()),
        }
    }
}

/// The list of operations that a transaction's compares have selected.
pub(crate) struct Branch<'t> {
    pub(crate) succeeded: bool,
    pub(crate) ops: &'t [Op],
    /// The selected branches of the nested transactions in `ops`, in order.
    pub(crate) nested: Vec<Branch<'t>>,
    /// The compare that did not hold, if the branch starts with `Op::Explain`.
    pub(crate) failed: Option<Box<FailedCompare>>,
}

/// Adds the index of the refused operation to a rejection. For a nested transaction, the index is
/// prepended to the existing path.
pub(crate) fn add_position(rejection: Rejection, ops: &[Op], at: usize) -> Rejection {
    let is_of_next =
        matches!(&ops[at], Op::Require(condition) if matches!(**condition, Condition::KeyIs(_)));
    if !ops[at].is_from_caller() && !is_of_next {
        return rejection;
    }
    let position = ops[..at].iter().filter(|op| op.is_from_caller()).count();
    match rejection {
        Rejection::At { position: within, reason } => {
            Rejection::At { position: format!("{position}.{within}").into(), reason }
        }
        reason => Rejection::At { position: position.to_string().into(), reason: Box::new(reason) },
    }
}

impl Commit<'_> {
    /// Returns the compare that failed.
    pub(crate) fn explain(&mut self) -> Result<OpReply, Rejection> {
        let failed = self.failed.take();
        let reason = "the operation that explains a failed compare must be the first one";
        failed.map(OpReply::Failed).ok_or_else(|| Rejection::invalid(reason))
    }

    /// Refuses the transaction unless the condition holds.
    pub(crate) fn require(&mut self, condition: &Condition) -> Result<OpReply, Rejection> {
        let checked = self.m.check_condition(self.txn, condition);
        if let Err(Rejection::Refused(refusal)) = &checked
            && refusal.code == RuleErrorCode::Fenced
        {
            self.m.metrics.record_fenced("requirement");
        }
        checked.map(|_| OpReply::Done)
    }
}

impl Machine {
    /// Runs the checks that precede the compares: stateless validation, required locks and the cost
    /// of its reads, which it returns.
    pub(crate) fn check_txn(&self, txn: &Txn) -> Result<Cost, Rejection> {
        check::check(txn, self.limit(Limit::TxnOps))?;
        txn.requires.iter().try_for_each(|r| self.check_requirement(txn.namespace, r))?;
        if self.has_store() {
            self.check_compared_records(txn, &txn.compares, [&txn.then, &txn.otherwise])?;
        }
        self.cost(txn)
    }

    pub(crate) fn check_requirement(
        &self,
        namespace: NamespaceId,
        required: &RequireLock,
    ) -> Result<(), Rejection> {
        let lock = self.locks.get(&lock_key(namespace, &required.name));
        let RequireLock { name, token, session } = required;
        if lock.is_some_and(|lock| lock.is_shared_under(*token)) && *session == SessionId(0) {
            return Err(Rejection::invalid(format!(
                "`{}` is shared, and several may hold it under token {token}: name the session \
                 with the token",
                text(name)
            )));
        }
        if lock.is_some_and(|lock| lock.is_held_under(*token, *session)) {
            return Ok(());
        }
        Err(fenced(name, *token, lock))
    }

    /// Decides the compares of a transaction, and those of the nested transactions that will run,
    /// before the first operation: as in etcd, nested compares do not see its changes.
    pub(crate) fn select_branch<'t>(
        &self,
        txn: &Txn,
        compares: &[Compare],
        then: &'t [Op],
        otherwise: &'t [Op],
    ) -> Branch<'t> {
        let failed = compares.iter().position(|c| !self.compare(txn, c));
        let ops = if failed.is_none() { then } else { otherwise };
        let nested = ops.iter().filter_map(|op| match op {
            Op::Txn(sub) => Some(self.select_branch(txn, &sub.compares, &sub.then, &sub.otherwise)),
            _ => None,
        });
        let explained = failed.filter(|_| matches!(ops.first(), Some(Op::Explain)));
        let failed_with =
            explained.map(|index| Box::new(self.explain(txn, index, &compares[index])));
        Branch { succeeded: failed.is_none(), ops, nested: nested.collect(), failed: failed_with }
    }

    /// Evaluates a compare. An empty span is treated like a key whose revisions, version and lease
    /// are zero, but a compare by value always fails for it.
    pub(crate) fn compare(&self, txn: &Txn, compare: &Compare) -> bool {
        if let CompareTarget::Condition(condition) = &compare.target {
            return self.holds(txn, condition) == (compare.relation == Relation::Equal);
        }
        let mut live = self.keys.of(&compare.span).live(&compare.span).peekable();
        if live.peek().is_none() {
            return satisfies(compare, &Meta::default(), None);
        }
        live.all(|record| {
            let (meta, _, value) = record.parts();
            satisfies(compare, &meta, Some(value))
        })
    }

    /// Whether a condition holds in the namespace of the transaction.
    pub(crate) fn holds(&self, txn: &Txn, condition: &Condition) -> bool {
        self.check_condition(txn, condition).is_ok()
    }

    /// Refuses unless the condition holds. The error describes the actual state.
    fn check_condition(&self, txn: &Txn, condition: &Condition) -> Result<(), Rejection> {
        let namespace = txn.namespace;
        match condition {
            Condition::SessionAlive(id) => {
                match self.session_for(SessionApi::Native, namespace, *id) {
                    Some(_) => Ok(()),
                    None => Err(Rejection::SessionExpired { session: *id }),
                }
            }
            Condition::LockHeld(lock) => self.check_requirement(namespace, lock),
            Condition::NotDone(name) => self.check_not_done(txn, name),
            Condition::AttemptValid(held) => {
                self.check_newest_attempt(txn, &held.name, held.attempt)
            }
            Condition::ReceiptValid(receipt) => self.check_receipt(namespace, receipt),
            Condition::CounterWithin(bounds) => {
                let counter = self.object::<Counter>(namespace, &bounds.name);
                let value = counter.map_or(0, |counter| counter.value);
                if (bounds.min..=bounds.max).contains(&value) {
                    Ok(())
                } else {
                    Err(out_of_bounds(bounds, value))
                }
            }
            Condition::ConfigAt(at) => Ok(self.check_config_at(namespace, at)?),
            Condition::ScheduleAt(at) => Ok(self.check_schedule_at(namespace, at)?),
            Condition::Registered(registered) => {
                Ok(self.check_registration(namespace, registered)?)
            }
            Condition::KeyIs(alternatives) => self.check_key_is(txn, alternatives),
        }
    }

    /// Refuses unless one of the compares holds. The error explains the first.
    fn check_key_is(&self, txn: &Txn, alternatives: &[Compare]) -> Result<(), Rejection> {
        let Some(first) = alternatives.first() else {
            return Err(Rejection::invalid("specify what the operation expects"));
        };
        if alternatives.iter().any(|expected| self.compare(txn, expected)) {
            return Ok(());
        }

        let FailedCompare { reason, facts, record, .. } = self.explain_keys(0, first);
        Err(match record {
            Some(current) => Rejection::KeyConflict { current, value_size: None },
            None => RuleError { facts, ..RuleError::new(RuleErrorCode::Conflict, reason) }.into(),
        })
    }

    /// Describes a compare that did not hold.
    pub(crate) fn explain(&self, txn: &Txn, index: usize, compare: &Compare) -> FailedCompare {
        let index = index as u32;
        let CompareTarget::Condition(condition) = &compare.target else {
            return self.explain_keys(index, compare);
        };
        match self.check_condition(txn, condition) {
            Err(rejection) => {
                let reason = rejection.to_string().into();
                FailedCompare { index, reason, facts: facts_of(rejection), record: None }
            }
            Ok(()) => FailedCompare {
                index,
                reason: "the condition holds".into(),
                facts: Vec::new(),
                record: None,
            },
        }
    }

    /// Explains a failed compare by the first key that fails it. If no key does, one was missing.
    fn explain_keys(&self, index: u32, compare: &Compare) -> FailedCompare {
        let fails = |record: &&Record| {
            let (meta, _, value) = record.parts();
            !satisfies(compare, &meta, Some(value))
        };
        let record = self.keys.of(&compare.span).live(&compare.span).find(fails).cloned();

        let name = text(record.as_ref().map_or(compare.span.start.name(), Record::name));
        let (reason, facts) = match &record {
            None => (format!("key `{name}` does not exist"), vec![("name", name)]),
            Some(record) => (
                describe_key(record),
                vec![("name", name), ("version", record.meta().version.to_string())],
            ),
        };
        let facts = facts.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        FailedCompare { index, reason: reason.into(), facts, record }
    }
}

fn out_of_bounds(bounds: &CounterWithin, value: i64) -> Rejection {
    let name = String::from_utf8_lossy(&bounds.name);
    let reason =
        format!("counter `{name}` is {value}, not within {} and {}", bounds.min, bounds.max);
    RuleError::new(RuleErrorCode::Conflict, reason).fact("name", name).fact("value", value).into()
}

/// Extracts the name-value details of a rejection, for the description of a failed compare.
fn facts_of(rejection: Rejection) -> Vec<(Box<str>, Box<str>)> {
    let fact = |name: &str, value: String| (name.into(), value.into());
    match rejection {
        Rejection::Refused(refusal) => refusal.facts,
        Rejection::SessionExpired { session } => vec![fact("session", session.to_string())],
        Rejection::Fenced { name, presented, newest, holder } => {
            let mut facts = vec![
                fact("name", text(&name)),
                fact("presented", presented.to_string()),
                fact("newest", newest.to_string()),
            ];
            if let Some(holder) = holder {
                facts.push(fact("holder_session", holder.session.to_string()));
                facts.push(fact("holder", text(&holder.owner)));
            }
            facts
        }
        _ => Vec::new(),
    }
}

/// Whether a version of a key satisfies a compare.
fn satisfies(compare: &Compare, meta: &Meta, value: Option<&[u8]>) -> bool {
    let ordering = match &compare.target {
        CompareTarget::Version(n) => (meta.version as i64).cmp(n),
        CompareTarget::CreateRevision(n) => (meta.create_revision.0 as i64).cmp(n),
        CompareTarget::ModRevision(n) => (meta.mod_revision.0 as i64).cmp(n),
        CompareTarget::Lease(n) => (meta.owner.0 as i64).cmp(n),
        CompareTarget::Value(expected) => match value {
            Some(value) => value.cmp(expected),
            None => return false,
        },
        // Conditions are evaluated earlier, in `compare`, and never against a key.
        CompareTarget::Condition(_) => return false,
    };

    match compare.relation {
        Relation::Equal => ordering == Ordering::Equal,
        Relation::NotEqual => ordering != Ordering::Equal,
        Relation::Greater => ordering == Ordering::Greater,
        Relation::Less => ordering == Ordering::Less,
    }
}
