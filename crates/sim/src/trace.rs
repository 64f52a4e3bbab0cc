//! The record of a run: trace lines, which are hashed and optionally printed, and counters.

use std::collections::BTreeMap;
use std::fmt;

/// The log of a run.
#[derive(Default)]
pub struct Trace {
    hash: u64,
    verbose: bool,
}

impl Trace {
    pub fn new(verbose: bool) -> Self {
        Self { hash: 0, verbose }
    }

    pub fn log(&mut self, line: impl FnOnce() -> String) {
        let line = line();
        if self.verbose {
            println!("{line}");
        }
        self.bytes(line.as_bytes());
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        // FNV-1a is enough: the hash only compares two runs of one seed.
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    /// Hashes an event without printing it, for events that are too frequent for a trace line.
    pub fn numbers(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(29);
        }
    }

    /// The hash of the trace. Two runs of the same seed must have the same hash, or the simulation
    /// is not deterministic.
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

/// Event counters, and the maximum values of measurements. Over many runs, they show that the
/// simulation reaches the cases that it is meant to cover.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    sums: BTreeMap<&'static str, u64>,
    highest: BTreeMap<&'static str, u64>,
    pairs: Pairs,
}

/// How often two events have met. Only the rarest pair is printed.
#[derive(Clone, Default)]
struct Pairs(BTreeMap<(&'static str, &'static str), u64>);

impl fmt::Debug for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rarest = self.0.iter().min_by_key(|(_, count)| **count);
        write!(f, "{} (the rarest: {rarest:?})", self.0.len())
    }
}

impl Counts {
    pub fn add_pair(&mut self, first: &'static str, second: &'static str) {
        *self.pairs.0.entry((first, second)).or_default() += 1;
    }

    pub fn has_pair(&self, first: &'static str, second: &'static str) -> bool {
        self.pairs.0.contains_key(&(first, second))
    }

    pub fn add(&mut self, name: &'static str, n: u64) {
        *self.sums.entry(name).or_default() += n;
    }

    pub fn record_max(&mut self, name: &'static str, value: u64) {
        let highest = self.highest.entry(name).or_default();
        *highest = value.max(*highest);
    }

    pub fn merge(&mut self, other: &Self) {
        other.sums.iter().for_each(|(name, n)| self.add(name, *n));
        other.highest.iter().for_each(|(name, value)| self.record_max(name, *value));
        other.pairs.0.iter().for_each(|(pair, n)| *self.pairs.0.entry(*pair).or_default() += n);
    }

    pub fn sum(&self, name: &str) -> u64 {
        self.sums.get(name).copied().unwrap_or(0)
    }
}
