//! Remembers the member's recent load, so that the dashboard has charts as soon as it opens.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_machine::{NamespaceId, QueueStats};
use tenure_wire::tenure::v1;
use tokio::time::Instant;

use crate::{Context, lock};

const INTERVAL: Duration = Duration::from_secs(5);
const PER_MINUTE: usize = 12;

/// The samples of the last hour.
#[derive(Debug, Default)]
pub struct LoadHistory(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    load: VecDeque<v1::LoadSample>,
    queues: BTreeMap<(NamespaceId, String), QueueHistory>,
    has_begun: bool,
}

/// How many attempts of a queue have succeeded and failed.
#[derive(Debug, Default)]
struct QueueHistory {
    totals: [u64; 2],
    /// One entry for each of the newest samples of the load.
    steps: VecDeque<[u32; 2]>,
}

impl QueueHistory {
    fn growth(&self, now: &QueueStats) -> [u32; 2] {
        // The counters restart if the queue is created again.
        let growth = |(now, before): (u64, u64)| {
            now.checked_sub(before).unwrap_or(now).try_into().unwrap_or(u32::MAX)
        };
        [(now.succeeded, self.totals[0]), (now.failed, self.totals[1])].map(growth)
    }
}

impl LoadHistory {
    /// The samples after this time, oldest first.
    pub fn after(&self, unix_ms: u64) -> Vec<v1::LoadSample> {
        lock(&self.0).load.iter().filter(|sample| sample.unix_ms > unix_ms).copied().collect()
    }

    /// The samples of a queue, oldest first.
    pub fn of_queue(&self, namespace: NamespaceId, name: &str) -> Vec<v1::QueueSample> {
        let samples = lock(&self.0);
        let Some(queue) = samples.queues.get(&(namespace, name.to_owned())) else {
            return Vec::new();
        };

        // A queue may be younger than the oldest sample.
        let first = samples.load.len() - queue.steps.len();
        let times = samples.load.iter().skip(first).map(|sample| sample.unix_ms);
        times
            .zip(&queue.steps)
            .map(|(unix_ms, &[done, failed])| v1::QueueSample { unix_ms, done, failed })
            .collect()
    }

    /// Fills in how many attempts ended in the last minute. `now` has the current counters.
    pub fn fill_rates(&self, now: &[QueueStats], namespace: NamespaceId, queues: &mut [v1::Queue]) {
        let samples = lock(&self.0);
        let empty = QueueHistory::default();
        let current = now.iter().filter(|stats| stats.namespace == namespace && samples.has_begun);
        let stats_by_name: BTreeMap<_, _> = current.map(|stats| (&stats.name, stats)).collect();

        for queue in queues {
            let Some(stats) = stats_by_name.get(&queue.name) else { continue };
            let history = samples.queues.get(&(namespace, queue.name.clone())).unwrap_or(&empty);
            for [done, failed] in
                history.steps.iter().rev().take(PER_MINUTE - 1).chain([&history.growth(stats)])
            {
                queue.done_last_minute += u64::from(*done);
                queue.failed_last_minute += u64::from(*failed);
            }
        }
    }

    fn add(&self, load: Option<v1::LoadSample>, queues: &[QueueStats]) {
        let mut samples = lock(&self.0);
        samples.has_begun = true;
        push(&mut samples.load, load);
        let mut before = std::mem::take(&mut samples.queues);
        for stats in queues {
            let name = (stats.namespace, stats.name.clone());
            let mut history = before.remove(&name).unwrap_or_default();
            let step = load.map(|_| history.growth(stats));
            push(&mut history.steps, step);
            samples
                .queues
                .insert(name, QueueHistory { totals: [stats.succeeded, stats.failed], ..history });
        }
    }
}

fn push<T>(last_hour: &mut VecDeque<T>, sample: Option<T>) {
    last_hour.extend(sample);
    if last_hour.len() > 60 * PER_MINUTE {
        last_hour.pop_front();
    }
}

/// The member's counters at one moment. A sample is the difference between two of these.
struct LoadTotals {
    at: Instant,
    requests: u64,
    changes: u64,
    syncs: u64,
    sync_us: u64,
}

impl LoadTotals {
    fn since(&self, before: &Self, unix_ms: u64) -> v1::LoadSample {
        v1::LoadSample {
            unix_ms,
            duration_ms: (self.at - before.at).as_millis() as u64,
            requests: self.requests.saturating_sub(before.requests),
            changes: self.changes.saturating_sub(before.changes),
            syncs: self.syncs.saturating_sub(before.syncs),
            sync_us: self.sync_us.saturating_sub(before.sync_us),
        }
    }
}

/// Takes samples until the server ends.
pub async fn record(context: Context) {
    const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(250);

    let mut last: Option<LoadTotals> = None;
    loop {
        let stats = context.stats();
        let syncs = context.syncs.snapshot();
        let now = Instant::now();

        // The replay of the log after a start is not load.
        let has_caught_up = stats
            .status
            .as_ref()
            .is_some_and(|status| status.leader.is_some() && status.applied >= status.committed);
        if last.is_none() && !has_caught_up {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            continue;
        }

        let totals = LoadTotals {
            at: now,
            requests: context.metrics.client_requests.load(Ordering::Relaxed),
            changes: stats.revision,
            syncs: syncs.counts.iter().sum(),
            sync_us: (syncs.sum * 1e6) as u64,
        };
        let sample = last.map(|before| totals.since(&before, (context.settings.clock)()));
        last = Some(totals);
        context.settings.load.add(sample, &stats.queues);

        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_a_minute_and_samples_an_hour() {
        let stats = |succeeded| QueueStats {
            namespace: NamespaceId::DEFAULT,
            namespace_name: "".into(),
            name: "mails".to_owned(),
            jobs: Default::default(),
            receivers: 0,
            is_paused: false,
            succeeded,
            failed: 1,
        };
        let history = LoadHistory::default();
        for at in 1..=1_000 {
            history
                .add(Some(v1::LoadSample { unix_ms: at, ..Default::default() }), &[stats(10 * at)]);
        }
        assert_eq!([0, 990].map(|after| history.after(after).len()), [720, 10]);
        let samples = history.of_queue(NamespaceId::DEFAULT, "mails");
        assert_eq!(
            (samples.len(), samples[719]),
            (720, v1::QueueSample { unix_ms: 1_000, done: 10, failed: 0 })
        );
        for (namespace, succeeded, expected) in [(0, 10_010, 120), (0, 7, 117), (1, 10_010, 0)] {
            let mut queues = [v1::Queue { name: "mails".to_owned(), ..Default::default() }];
            history.fill_rates(&[stats(succeeded)], NamespaceId(namespace), &mut queues);
            assert_eq!((queues[0].done_last_minute, queues[0].failed_last_minute), (expected, 0));
        }
    }
}
