//! Parses and formats the native primitives' operations in test scripts, with one submodule per
//! primitive.

mod configs;
mod counters;
mod idempotency;
mod locks;
mod queues;
mod registry;
mod reservations;
mod schedules;
mod txns;

use tenure_machine::{CallReply, Machine, NamespaceId, Op};

pub(crate) use txns::condition;

/// A parsed line: a verb, plain words, and options `name=value`.
pub(crate) struct ScriptLine<'a> {
    pub(crate) verb: &'a str,
    pub(crate) words: &'a [&'a str],
}

impl<'a> ScriptLine<'a> {
    pub(crate) fn new(words: &'a [&'a str]) -> Self {
        Self { verb: words[0], words: &words[1..] }
    }

    /// The nth word of the line that is not a `name=value` option.
    pub(crate) fn plain(&self, n: usize) -> Option<&'a str> {
        self.words.iter().copied().filter(|w| !w.contains('=')).nth(n)
    }

    pub(crate) fn has(&self, flag: &str) -> bool {
        self.words.contains(&flag)
    }

    pub(crate) fn option(&self, name: &str) -> Option<&'a str> {
        self.words.iter().find_map(|w| w.strip_prefix(name)?.strip_prefix('='))
    }

    /// The value of a numeric option, or zero if the option is missing.
    pub(crate) fn number(&self, name: &str) -> u64 {
        self.option(name).map_or(0, |n| n.parse().unwrap())
    }

    /// The value of a numeric option, or `None` if the option is missing.
    pub(crate) fn optional<N: std::str::FromStr<Err: std::fmt::Debug>>(
        &self,
        name: &str,
    ) -> Option<N> {
        self.option(name).map(|n| n.parse().unwrap())
    }

    /// A duration option in milliseconds, or `None` if the option is missing.
    pub(crate) fn optional_ms(&self, name: &str) -> Option<u64> {
        self.option(name).map(crate::script::millis)
    }

    /// A duration option such as `5s` or `200` in milliseconds, or zero if the option is missing.
    pub(crate) fn ms(&self, name: &str) -> u64 {
        self.option(name).map_or(0, crate::script::millis)
    }
}

pub(crate) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    None.or_else(|| configs::op(line))
        .or_else(|| counters::op(line))
        .or_else(|| idempotency::op(line))
        .or_else(|| locks::op(line))
        .or_else(|| queues::op(line))
        .or_else(|| registry::op(line))
        .or_else(|| reservations::op(line))
        .or_else(|| schedules::op(line))
        .or_else(|| txns::op(line))
}

/// The reply to a call, without fields that are not set.
pub(crate) fn format_reply(reply: &CallReply) -> String {
    let text = queues::format_reply(reply).or_else(|| locks::format_reply(reply));
    text.unwrap_or_else(|| {
        format!("{reply:?}")
            .replace("header: None, ", "")
            .replace(", may_have_run: false, since_restore_ms: 0", "")
            .replace(", retry_over: None", "")
    })
}

pub(crate) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    None.or_else(|| configs::show(machine, namespace, topic, rest))
        .or_else(|| counters::show(machine, namespace, topic, rest))
        .or_else(|| idempotency::show(machine, namespace, topic, rest))
        .or_else(|| locks::show(machine, namespace, topic, rest))
        .or_else(|| queues::show(machine, namespace, topic, rest))
        .or_else(|| registry::show(machine, namespace, topic, rest))
        .or_else(|| reservations::show(machine, namespace, topic, rest))
        .or_else(|| schedules::show(machine, namespace, topic, rest))
}
