//! Counters and sequences: numbers that many clients can add to without reading them first, and
//! numbers that are issued only once.
//!
//! # Counters
//!
//! An addition happens as a whole or not at all. It is refused if the sum is outside the given
//! bounds or beyond 64 bits, and the error contains the current value. Each counter has the
//! revision of its last change. Revisions are never used again, so a compare cannot mistake a new
//! counter for a deleted one of the same name.
//!
//! A restore sets counters back, so none changes until an operator resumes: see `recovery.rs`.
//!
//! # Sequences
//!
//! Each number is issued once. A sequence only moves forward and cannot be deleted. It may have
//! gaps: numbers issued to a process that dies are lost, and a restore skips numbers that may have
//! been issued after the backup.

use tenure_wire::tenure::v1::{self, counter_expect::Fact};

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, check_name, ensure};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::reads::reads_by_name;
use crate::tables::permissions::Verb;
use crate::tables::schema::{Counter, Kind, ObjectKey, Sequence};

/// The largest number that a sequence issues. It fits into the signed 64-bit integers of clients.
pub const SEQUENCE_MAX: u64 = i64::MAX as u64;
const BLOCK_MAX: u64 = 1_000_000_000;

impl Rule for v1::CounterAddRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        ensure(self.delta.is_some(), "delta", "specify how much to add")?;
        let is_range = self.min.zip(self.max).is_none_or(|(min, max)| min <= max);
        ensure(is_range, "min", "the lower bound is above the upper bound")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::CounterAddReply, Rejection> {
        commit.m.check_resumed()?;

        let (key, found) = counter(commit, &self.name);
        let value = found.map_or(0, |counter| counter.value);
        let delta = self.delta.unwrap_or(0);
        let min = self.min.unwrap_or(i64::MIN);
        let max = self.max.unwrap_or(i64::MAX);

        let Some(sum) = value.checked_add(delta).filter(|sum| (min..=max).contains(sum)) else {
            // The sum may not fit into 64 bits.
            let is_above = i128::from(value) + i128::from(delta) > i128::from(max);
            let (side, bound) = if is_above { ("max", max) } else { ("min", min) };
            let reason = format!(
                "counter `{}` is at {value}; adding {delta} would take it past its {side} of \
                 {bound}",
                self.name
            );
            return Err(RuleError::conflict(&self.name, reason)
                .fact("value", value)
                .fact(side, bound)
                .into());
        };

        let counter = store(commit, &self.name, &key, found, sum);
        Ok(v1::CounterAddReply { counter: Some(counter), ..Default::default() })
    }
}

impl CheckPermissions for v1::CounterSetRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let verb = if self.repair { Verb::Manage } else { Verb::Write };
        caller.may(Kind::Counters, verb, NameSet::One(self.name.as_bytes()))
    }
}

impl Rule for v1::CounterSetRequest {
    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::RestoreHold.clear_unless_in(cluster_version, &mut self.repair);
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        ensure(self.value.is_some(), "value", "specify the new value")?;
        check_expect(self.expect.as_ref())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::CounterSetReply, Rejection> {
        if !self.repair {
            commit.m.check_resumed()?;
        }

        let (key, found) = expected(commit, &self.name, self.expect.as_ref())?;
        let counter = store(commit, &self.name, &key, found, self.value.unwrap_or(0));
        Ok(v1::CounterSetReply { counter: Some(counter), ..Default::default() })
    }
}

impl Rule for v1::CounterDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        check_expect(self.expect.as_ref())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::CounterDeleteReply, Rejection> {
        commit.m.check_resumed()?;

        let (key, found) = expected(commit, &self.name, self.expect.as_ref())?;
        commit.remove_object(&key);
        Ok(v1::CounterDeleteReply { deleted: found.is_some(), ..Default::default() })
    }
}

impl Rule for v1::SequenceNextRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        let is_block = self.block.is_none_or(|block| (1..=BLOCK_MAX).contains(&block));
        ensure(is_block, "block", "a block must have 1 to 1,000,000,000 numbers")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SequenceNextReply, Rejection> {
        commit.m.check_new_work()?;

        let key = commit.object_key::<Sequence>(self.name.as_bytes());
        let next =
            commit.object::<Sequence>(&key).map_or(commit.m.gap + 1, |sequence| sequence.next);
        let first = next.max(self.at_least);
        let Some(last) =
            first.checked_add(self.block.unwrap_or(1) - 1).filter(|last| *last <= SEQUENCE_MAX)
        else {
            let name = &self.name;
            let reason = format!(
                "sequence `{name}` has too few numbers left: the next is {next}, the last \
                 {SEQUENCE_MAX}"
            );
            return Err(RuleError::conflict(name, reason)
                .fact("next", next)
                .fact("max", SEQUENCE_MAX)
                .into());
        };
        commit.put_object(&key, Sequence { next: last + 1, changed: commit.at });
        Ok(v1::SequenceNextReply { first, last, ..Default::default() })
    }
}

reads_by_name!(Counter as "counter": CounterGetRequest.counter, CounterListRequest.counters);
reads_by_name!(Sequence as "sequence": SequenceGetRequest.sequence, SequenceListRequest.sequences);

impl Counter {
    fn to_message(self, name: String) -> v1::Counter {
        v1::Counter { name, value: self.value, revision: self.changed.0 }
    }
}

impl Sequence {
    /// Returns the sequence advanced by `gap`, so that numbers are not reissued after a restore.
    /// See `restore.rs`.
    pub(crate) fn after_gap(self, gap: u64) -> Self {
        Self { next: self.next.saturating_add(gap).min(SEQUENCE_MAX), ..self }
    }

    fn to_message(self, name: String) -> v1::Sequence {
        v1::Sequence { name, next: self.next, revision: self.changed.0 }
    }
}

fn counter(commit: &Commit<'_>, name: &str) -> (ObjectKey, Option<Counter>) {
    let key = commit.object_key::<Counter>(name.as_bytes());
    let found = commit.object::<Counter>(&key).copied();
    (key, found)
}

/// Stores a value. If the value stays the same, the counter keeps its revision, and no compare
/// fails because of it.
fn store(
    commit: &mut Commit<'_>,
    name: &str,
    key: &ObjectKey,
    found: Option<Counter>,
    value: i64,
) -> v1::Counter {
    let unchanged = found.filter(|counter| counter.value == value);
    let counter = unchanged.unwrap_or(Counter { value, changed: commit.at });
    if unchanged.is_none() {
        commit.put_object(key, counter);
    }
    counter.to_message(name.to_owned())
}

fn check_expect(expect: Option<&v1::CounterExpect>) -> Result<(), RuleError> {
    let Some(v1::CounterExpect { fact }) = expect else { return Ok(()) };
    ensure(
        fact.is_some(),
        "expect",
        "specify a value, a revision or `absent`, or leave `expect` out",
    )?;
    let is_absent = *fact != Some(Fact::Absent(false));
    ensure(
        is_absent,
        "expect.absent",
        "to expect that it exists, specify its value or its revision",
    )
}

/// Looks up a counter, and fails unless it matches the caller's expectation.
fn expected(
    commit: &Commit<'_>,
    name: &str,
    expect: Option<&v1::CounterExpect>,
) -> Result<(ObjectKey, Option<Counter>), RuleError> {
    let (key, found) = counter(commit, name);
    let holds = match (expect.and_then(|expect| expect.fact), found) {
        (None, _) | (Some(Fact::Absent(_)), None) => true,
        (Some(Fact::Value(value)), Some(counter)) => counter.value == value,
        (Some(Fact::Revision(at)), Some(counter)) => counter.changed.0 == at,
        _ => false,
    };
    if holds {
        return Ok((key, found));
    }

    match found {
        None => Err(RuleError::conflict(
            name,
            format!("counter `{name}` is not as expected: it does not exist"),
        )),
        Some(Counter { value, changed }) => {
            let reason = format!(
                "counter `{name}` is not as expected: it is at {value} since revision {changed}"
            );
            Err(RuleError::conflict(name, reason).fact("value", value).fact("revision", changed))
        }
    }
}
