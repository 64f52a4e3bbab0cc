//! What is recorded about a run: lines that are hashed and, on request, printed, and counts.

use std::collections::BTreeMap;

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

    /// Adds an event that is too frequent for a line of its own.
    pub fn numbers(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(29);
        }
    }

    /// Equal for equal seeds; otherwise the run is not deterministic.
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

/// How often something happened, and the highest values of other measurements. Over many runs, they
/// show that the runs reach the cases that they are meant for.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    sums: BTreeMap<&'static str, u64>,
    highest: BTreeMap<&'static str, u64>,
}

impl Counts {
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
    }

    pub fn sum(&self, name: &str) -> u64 {
        self.sums.get(name).copied().unwrap_or(0)
    }
}
