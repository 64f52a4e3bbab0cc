//! Collects the metrics of a member, for the `prometheus` library to encode.
//!
//! Each component keeps its own atomic counters, and the metrics page reads them one after another,
//! so its values are not from the same instant. Metrics that also exist in etcd use etcd's names,
//! so that existing dashboards work.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::proto::{self, Metric, MetricFamily, MetricType};

/// Metrics for the schedule ticks (due runs) that this member has proposed as leader.
#[derive(Debug, Default)]
pub struct ScheduleMetrics {
    pub done: AtomicU64,
    pub skipped: AtomicU64,
    pub missed: AtomicU64,
    pub refused: AtomicU64,
}

/// A page of metrics that is being written.
#[derive(Default)]
pub struct Exposition {
    families: BTreeMap<&'static str, MetricFamily>,
}

impl Exposition {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn counter(&mut self, name: &'static str, help: &str, labels: &[(&str, &str)], value: f64) {
        let mut counter = proto::Counter::default();
        counter.set_value(value);
        self.add(name, help, MetricType::COUNTER, labels).set_counter(counter);
    }

    pub fn gauge(&mut self, name: &'static str, help: &str, labels: &[(&str, &str)], value: f64) {
        let mut gauge = proto::Gauge::default();
        gauge.set_value(value);
        self.add(name, help, MetricType::GAUGE, labels).set_gauge(gauge);
    }

    /// Adds a histogram. The counts in `snapshot` are not cumulative: there is one for each bound
    /// and one for everything above.
    pub fn histogram(
        &mut self,
        name: &'static str,
        help: &str,
        labels: &[(&str, &str)],
        snapshot: &HistogramSnapshot,
    ) {
        let mut total = 0;
        let buckets = snapshot.bounds.iter().zip(&snapshot.counts).map(|(bound, count)| {
            total += count;
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(*bound);
            bucket.set_cumulative_count(total);
            bucket
        });

        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(snapshot.counts.iter().sum());
        histogram.set_sample_sum(snapshot.sum);
        self.add(name, help, MetricType::HISTOGRAM, labels).set_histogram(histogram);
    }

    /// The page in the text format of Prometheus, sorted by name.
    pub fn into_text(self) -> String {
        let families: Vec<_> = self.families.into_values().collect();
        TextEncoder.encode_to_string(&families).expect("every family has a name and a sample")
    }

    fn add(
        &mut self,
        name: &'static str,
        help: &str,
        kind: MetricType,
        labels: &[(&str, &str)],
    ) -> &mut Metric {
        let family = self.families.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        let labels = labels.iter().map(|&(name, value)| {
            let mut label = proto::LabelPair::default();
            label.set_name(name.to_owned());
            label.set_value(value.to_owned());
            label
        });
        family.mut_metric().push_mut(Metric::from_label(labels.collect()))
    }
}

/// The values of a histogram. `counts` has one more entry than `bounds`.
pub struct HistogramSnapshot {
    pub bounds: Vec<f64>,
    pub counts: Vec<u64>,
    pub sum: f64,
}

/// A counter that many threads add to.
#[derive(Default, Debug)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Subtracts `n`, for counters that are used as a gauge.
    pub fn sub(&self, n: u64) {
        self.0.fetch_sub(n, Ordering::Relaxed);
    }
}

/// A histogram of durations that many threads record into.
#[derive(Debug)]
pub struct DurationHistogram {
    /// Upper bounds in seconds, ascending.
    bounds: &'static [f64],
    counts: Box<[AtomicU64]>,
    sum_nanos: AtomicU64,
}

impl DurationHistogram {
    pub fn new(bounds: &'static [f64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum_nanos: AtomicU64::new(0) }
    }

    pub fn record(&self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        let bucket = self.bounds.partition_point(|bound| *bound < seconds);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            bounds: self.bounds.to_vec(),
            counts: self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect(),
            sum: Duration::from_nanos(self.sum_nanos.load(Ordering::Relaxed)).as_secs_f64(),
        }
    }
}

/// Writes the metrics of this process from `/proc`, with the names of the Prometheus client
/// libraries. Writes nothing on systems without `/proc`.
pub fn process(out: &mut Exposition) {
    // The numbers of the fields of `/proc/self/stat`, from proc(5).
    const STATE: usize = 3;
    const UTIME: usize = 14;
    const STIME: usize = 15;
    const STARTTIME: usize = 22;
    const VSIZE: usize = 23;
    const RSS: usize = 24;

    let ticks = rustix::param::clock_ticks_per_second() as f64;
    let page = rustix::param::page_size() as f64;
    if let Some(fields) = stat_fields() {
        // `fields` starts at the process state.
        let field = |number: usize| {
            fields.get(number - STATE).and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0)
        };
        let cpu = (field(UTIME) + field(STIME)) / ticks;
        out.counter(
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds.",
            &[],
            cpu,
        );
        out.gauge(
            "process_resident_memory_bytes",
            "Resident memory size in bytes.",
            &[],
            field(RSS) * page,
        );
        out.gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size in bytes.",
            &[],
            field(VSIZE),
        );
        if let Some(boot) = boot_seconds() {
            let start = boot + field(STARTTIME) / ticks;
            let help = "Start time of the process since unix epoch in seconds.";
            out.gauge("process_start_time_seconds", help, &[], start);
        }
    }

    let (open, limit) = file_descriptors();
    if let Some(open) = open {
        out.gauge("process_open_fds", "Number of open file descriptors.", &[], open as f64);
    }
    if let Some(limit) = limit {
        out.gauge("process_max_fds", "Maximum number of open file descriptors.", &[], limit as f64);
    }
}

/// How many file descriptors this process has open, and its limit, as far as they are known.
pub fn file_descriptors() -> (Option<u64>, Option<u64>) {
    // Exclude the file descriptor that was opened to list the directory.
    let open = std::fs::read_dir("/dev/fd").or_else(|_| std::fs::read_dir("/proc/self/fd"));
    let open = open.ok().map(|files| files.count().saturating_sub(1) as u64);
    (open, rustix::process::getrlimit(rustix::process::Resource::Nofile).current)
}

fn stat_fields() -> Option<Vec<String>> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The command name is in parentheses, and may itself contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(')')?;
    Some(rest.split_whitespace().map(str::to_owned).collect())
}

fn boot_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_head_per_name_and_escaped_labels() {
        let mut out = Exposition::new();
        out.counter("a_total", "first", &[("who", "x\"y\\z")], 1.0);
        out.gauge("g", "second", &[], 3.0);
        out.counter("a_total", "first", &[("who", "b")], 2.5);
        let expected = "# HELP a_total first\n# TYPE a_total counter\n\
            a_total{who=\"x\\\"y\\\\z\"} 1\na_total{who=\"b\"} 2.5\n# HELP g second\n\
            # TYPE g gauge\ng 3\n";
        assert_eq!(out.into_text(), expected);
    }

    #[test]
    fn buckets_are_cumulative() {
        let histogram = DurationHistogram::new(&[0.001, 0.01]);
        for millis in [1, 5, 50] {
            histogram.record(Duration::from_millis(millis));
        }
        let mut out = Exposition::new();
        out.histogram("h", "help", &[], &histogram.snapshot());
        let text = out.into_text();
        for line in [
            "h_bucket{le=\"0.001\"} 1",
            "h_bucket{le=\"0.01\"} 2",
            "h_bucket{le=\"+Inf\"} 3",
            "h_count 3",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }

    #[test]
    fn this_process_has_memory() {
        let mut out = Exposition::new();
        process(&mut out);
        assert!(out.into_text().contains("process_resident_memory_bytes"));
    }
}
