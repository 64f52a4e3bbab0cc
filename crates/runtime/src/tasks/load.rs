//! Remembers the member's recent load, so that the web page has charts as soon as it opens.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_machine::{NamespaceId, QueueStats};
use tenure_wire::tenure::v1;
use tokio::time::Instant;

use crate::{Context, lock};

const INTERVAL: Duration = Duration::from_secs(5);
const PER_MINUTE: usize = 12;

/// The samples of the last hour, and the counters of the queues in the last minute.
#[derive(Debug, Default)]
pub struct LoadHistory(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    load: VecDeque<v1::LoadSample>,
    queues: VecDeque<Arc<[QueueStats]>>,
}

impl LoadHistory {
    /// The samples after this time, oldest first.
    pub fn after(&self, unix_ms: u64) -> Vec<v1::LoadSample> {
        lock(&self.0).load.iter().filter(|sample| sample.unix_ms > unix_ms).copied().collect()
    }

    /// Fills in how many attempts ended in the last minute. `now` has the current counters.
    pub fn fill_rates(&self, now: &[QueueStats], namespace: NamespaceId, queues: &mut [v1::Queue]) {
        let Some(before) = lock(&self.0).queues.front().cloned() else { return };
        let [now, before] = [now, &before].map(|all| {
            let own = all.iter().filter(|it| it.namespace == namespace);
            own.map(|it| (&*it.name, (it.succeeded, it.failed))).collect::<std::collections::BTreeMap<_, _>>()
        });
        for queue in queues {
            let [now, before] = [&now, &before].map(|all| all.get(&*queue.name).copied().unwrap_or_default());
            // The counters restart if the queue is created again.
            let growth = |now: u64, before| now.checked_sub(before).unwrap_or(now);
            (queue.done_last_minute, queue.failed_last_minute) = (growth(now.0, before.0), growth(now.1, before.1));
        }
    }

    fn add(&self, load: Option<v1::LoadSample>, queues: Arc<[QueueStats]>) {
        let mut samples = lock(&self.0);
        samples.load.extend(load);
        samples.queues.push_back(queues);
        if samples.load.len() > 60 * PER_MINUTE {
            samples.load.pop_front();
        }
        if samples.queues.len() > PER_MINUTE {
            samples.queues.pop_front();
        }
    }
}

/// Takes samples until the server ends.
pub async fn record(context: Context) {
    let mut last: Option<(Instant, [u64; 4])> = None;
    loop {
        let (stats, syncs, now) = (context.stats(), context.syncs.snapshot(), Instant::now());
        // The replay of the log after a start is not load.
        if last.is_none() && !stats.status.is_some_and(|it| it.leader.is_some() && it.applied >= it.committed) {
            tokio::time::sleep(Duration::from_millis(250)).await;
            continue;
        }
        let requests = context.metrics.client_requests.load(Ordering::Relaxed);
        let totals = [requests, stats.revision, syncs.counts.iter().sum(), (syncs.sum * 1e6) as u64];
        let sample = last.replace((now, totals)).map(|(then, before)| {
            let [requests, changes, syncs, sync_us] = std::array::from_fn(|at| totals[at].saturating_sub(before[at]));
            let (unix_ms, duration_ms) = ((context.settings.clock)(), (now - then).as_millis() as u64);
            v1::LoadSample { unix_ms, duration_ms, requests, changes, syncs, sync_us }
        });
        context.settings.load.add(sample, stats.queues);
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
            succeeded,
            failed: 1,
        };
        let history = LoadHistory::default();
        for at in 1..=1_000 {
            history.add(Some(v1::LoadSample { unix_ms: at, ..Default::default() }), [stats(10 * at)].into());
        }
        assert_eq!([0, 990].map(|after| history.after(after).len()), [720, 10]);
        for (namespace, succeeded, expected) in [(0, 10_010, 120), (0, 7, 7), (1, 10_010, 0)] {
            let mut queues = [v1::Queue { name: "mails".to_owned(), ..Default::default() }];
            history.fill_rates(&[stats(succeeded)], NamespaceId(namespace), &mut queues);
            assert_eq!((queues[0].done_last_minute, queues[0].failed_last_minute), (expected, 0));
        }
    }
}
