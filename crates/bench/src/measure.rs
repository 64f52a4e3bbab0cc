//! The statistics of a run: the latency of each operation, and the CPU time and memory of the
//! server's processes.

use anyhow::{Context as _, Result};
use std::fmt;
use std::time::{Duration, Instant};

/// Latencies in buckets of about 3 % width, so that millions of samples need little memory.
#[derive(Clone)]
pub(crate) struct Histogram {
    buckets: Vec<u64>,
    count: u64,
}

/// Sub-buckets per power of two.
const SUB: u64 = 32;

impl Histogram {
    pub(crate) fn new() -> Self {
        Self { buckets: vec![0; 64 * SUB as usize], count: 0 }
    }

    pub(crate) fn add(&mut self, latency: Duration) {
        self.buckets[Self::bucket(latency.as_nanos() as u64)] += 1;
        self.count += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *mine += theirs;
        }
        self.count += other.count;
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The `q`-quantile of the latencies, in milliseconds.
    pub(crate) fn percentile_ms(&self, q: f64) -> f64 {
        let wanted = (self.count as f64 * q).ceil() as u64;
        let mut seen = 0;
        for (i, n) in self.buckets.iter().enumerate() {
            seen += n;
            if seen >= wanted && *n > 0 {
                return Self::upper_nanos(i) as f64 / 1e6;
            }
        }
        0.0
    }

    fn bucket(nanos: u64) -> usize {
        if nanos < SUB {
            return nanos as usize;
        }
        let power = 63 - u64::from(nanos.leading_zeros());
        let step = power - SUB.ilog2() as u64;
        let sub = (nanos >> step) - SUB;
        (((step + 1) * SUB) + sub) as usize
    }

    fn upper_nanos(bucket: usize) -> u64 {
        let bucket = bucket as u64;
        if bucket < SUB {
            return bucket;
        }
        let step = bucket / SUB - 1;
        ((bucket % SUB) + SUB + 1) << step
    }
}

/// The CPU seconds that a process has used, in user and kernel mode, across all threads.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid}"))?;
    // The second field is the program's name in parentheses and may hold spaces.
    let after = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = after.split_whitespace().collect();
    // Ticks are too coarse for many short processes, such as those of PostgreSQL. The exact time is
    // only available for each thread.
    if fields[17] == "1"
        && let Ok(times) = std::fs::read_to_string(format!("/proc/{pid}/schedstat"))
    {
        return Ok(times.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e9);
    }
    let ticks: u64 = fields[11].parse::<u64>()? + fields[12].parse::<u64>()?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

fn total_cpu_seconds(pids: &[u32]) -> Result<f64> {
    pids.iter().map(|pid| cpu_seconds(*pid)).sum()
}

/// Resident memory of a process in MiB.
pub(crate) fn rss_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .with_context(|| format!("process {pid}"))?;
    let line = status.lines().find(|l| l.starts_with("VmRSS:")).context("no VmRSS")?;
    let kib: f64 = line.split_whitespace().nth(1).context("no number")?.parse()?;
    Ok(kib / 1024.0)
}

/// The result of one workload.
#[derive(Clone)]
pub(crate) struct RunStats {
    pub(crate) latencies: Histogram,
    pub(crate) seconds: f64,
    /// The number of operations. This can exceed the number of latency samples, for example when
    /// each key of a range counts as an operation.
    pub(crate) operations: u64,
    pub(crate) server_cpu_seconds: Option<f64>,
    /// The highest and lowest operation counts among the clients.
    pub(crate) fairness: Option<(u64, u64)>,
    pub(crate) errors: u64,
}

impl RunStats {
    pub(crate) fn rate(&self) -> f64 {
        self.operations as f64 / self.seconds
    }

    /// Server CPU time per operation in microseconds; NaN if it was not measured.
    pub(crate) fn server_us_per_op(&self) -> f64 {
        self.server_cpu_seconds.unwrap_or(f64::NAN) * 1e6 / self.operations.max(1) as f64
    }

    /// Operations per second of server CPU time.
    pub(crate) fn per_cpu(&self) -> f64 {
        1e6 / self.server_us_per_op()
    }

    /// Prints the statistics to standard error, on one line.
    pub(crate) fn printed(self, server: &str, work: &str) -> Self {
        eprintln!("{server} {work}: {self}");
        self
    }

    /// The `q`-quantile of the latencies, in milliseconds.
    pub(crate) fn p(&self, q: f64) -> f64 {
        self.latencies.percentile_ms(q)
    }

    /// The cells of a table row: the rate, p50, p99, CPU time per operation, and rate per CPU
    /// second. Fails if an operation has failed, because a failure may be cheaper than the work.
    pub(crate) fn cells(&self) -> Result<String> {
        anyhow::ensure!(self.errors == 0, "{} operations failed", self.errors);

        let (rate, p50, p99) = (self.rate(), self.p(0.5), self.p(0.99));
        let (cpu, per_cpu) = (self.server_us_per_op(), self.per_cpu());
        Ok(format!("{rate:.0} | {p50:.3} | {p99:.3} | {cpu:.1} | {per_cpu:.0}"))
    }
}

impl fmt::Display for RunStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let p50 = self.p(0.5);
        let p99 = self.p(0.99);
        let p999 = self.p(0.999);
        write!(
            f,
            "{:.0} operations/s, p50 {p50:.2} ms, p99 {p99:.2} ms, p99.9 {p999:.2} ms",
            self.rate()
        )?;

        if self.server_cpu_seconds.is_some() {
            write!(f, ", server {:.1} us/operation", self.server_us_per_op())?;
        }
        if let Some((most, least)) = self.fairness {
            write!(f, ", clients {least} to {most}")?;
        }
        if self.errors > 0 {
            write!(f, ", {} errors", self.errors)?;
        }
        Ok(())
    }
}

/// Measures elapsed time and server CPU time between `open` and `close`.
pub(crate) struct Window {
    pids: Vec<u32>,
    started: Instant,
    cpu: f64,
}

impl Window {
    pub(crate) fn open(pids: &[u32]) -> Result<Self> {
        Ok(Self { pids: pids.to_vec(), started: Instant::now(), cpu: total_cpu_seconds(pids)? })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn close(
        self,
        latencies: Histogram,
        operations: u64,
        errors: u64,
    ) -> Result<RunStats> {
        let seconds = self.started.elapsed().as_secs_f64();
        let used = total_cpu_seconds(&self.pids)? - self.cpu;
        let server_cpu_seconds = (!self.pids.is_empty()).then_some(used);
        Ok(RunStats { latencies, seconds, operations, server_cpu_seconds, fairness: None, errors })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_within_a_bucket() {
        let mut h = Histogram::new();
        for us in 1..=1000 {
            h.add(Duration::from_micros(us));
        }
        for (q, expected) in [(0.5, 0.5), (0.99, 0.99), (1.0, 1.0)] {
            let got = h.percentile_ms(q);
            assert!((got - expected).abs() < expected * 0.04, "p{q}: {got} is not near {expected}");
        }
    }

    #[test]
    fn buckets_are_in_order_and_cover() {
        let mut last = 0;
        for nanos in (0..10_000_000_u64).step_by(997) {
            let b = Histogram::bucket(nanos);
            assert!(b >= last && Histogram::upper_nanos(b) >= nanos);
            last = b;
        }
    }
}
