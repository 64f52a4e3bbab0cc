//! The workloads on Tenure, using its Rust client.

use super::clients::JOB_BYTES;
use crate::load::{Load, Rng, Target, closed_loop, in_parallel};
use crate::measure::RunStats;
use anyhow::{Context as _, Result, bail};
use std::time::Duration;
use tenure_client::{BeginOutcome, Client, Delivery, Idempotent, NewJob, Queue, StoredResult};

struct Worker {
    queue: Queue,
    job: Vec<u8>,
    /// The previously received job. It is acknowledged with the next receive, as in a worker loop.
    done: Option<Delivery>,
    together: bool,
}

impl Load for Worker {
    async fn operate(&mut self) -> Result<()> {
        let enqueue = self.queue.enqueue(NewJob::new(self.job.clone()));
        let mut receive = self.queue.receive().wait(Duration::from_secs(5));
        if let Some(done) = self.done.take() {
            receive = receive.ack(&done);
        }
        let jobs = if self.together {
            tokio::try_join!(enqueue, receive)?.1
        } else {
            enqueue.await?;
            receive.await?
        };
        self.done = Some(jobs.into_iter().next().context("no job came")?);
        Ok(())
    }
}

/// Enqueues a job, then receives a job and acknowledges the previous one. With `together`, both
/// requests are sent at once and share a commit.
pub(crate) async fn queue(target: &Target, together: bool) -> Result<RunStats> {
    let mut workers = Vec::new();
    for i in 0..target.clients {
        let queue = Client::connect([target.endpoint(i)]).await?.queue("jobs");
        workers.push(Worker { queue, job: Rng::new(i as u64 + 1).bytes(JOB_BYTES), done: None, together });
    }
    closed_loop(target, workers).await
}

struct OnceCaller {
    idempotent: Idempotent,
    caller: usize,
    requests: u64,
    result: StoredResult,
}

impl Load for OnceCaller {
    async fn operate(&mut self) -> Result<()> {
        self.requests += 1;
        let key = format!("bench/{}/{:012}", self.caller, self.requests);
        let BeginOutcome::Granted(attempt) = self.idempotent.begin(&key).await? else { bail!("the key is new") };
        attempt.complete(&self.result).await?;
        Ok(())
    }
}

/// Measures beginning and completing a new idempotency key. That takes two commits, whereas the
/// other servers' insert takes one. With `shared`, all callers use one connection.
pub(crate) async fn once(target: &Target, shared: bool) -> Result<RunStats> {
    let mut callers = Vec::new();
    let first = Client::connect([target.endpoint(0)]).await?;
    for i in 0..target.clients {
        let client = if shared { first.clone() } else { Client::connect([target.endpoint(i)]).await? };
        let idempotent = client.idempotent("bench");
        let result = StoredResult::new(Rng::new(i as u64 + 1).bytes(JOB_BYTES));
        callers.push(OnceCaller { idempotent, caller: i, requests: 0, result });
    }
    closed_loop(target, callers).await
}

/// Adds `jobs` jobs to a queue, 100 per commit.
pub(super) async fn enqueue(endpoint: &str, jobs: u64) -> Result<()> {
    let queue = Client::connect([endpoint]).await?.queue("jobs");
    in_parallel(jobs / 100, 16, move |n| {
        let queue = queue.clone();
        async move {
            let mut numbers = Rng::new(n + 1);
            queue.enqueue_all((0..100).map(|_| NewJob::new(numbers.bytes(JOB_BYTES)))).await?;
            Ok(())
        }
    })
    .await
}

/// Creates `records` completed idempotency records.
pub(super) async fn complete(endpoint: &str, records: u64) -> Result<()> {
    let idempotent = Client::connect([endpoint]).await?.idempotent("bench");
    in_parallel(records, 256, move |n| {
        let idempotent = idempotent.clone();
        async move {
            let key = format!("bench/{n:012}");
            let BeginOutcome::Granted(attempt) = idempotent.begin(&key).await? else { bail!("the key is new") };
            attempt.complete(&StoredResult::new(Rng::new(n + 1).bytes(JOB_BYTES))).await?;
            Ok(())
        }
    })
    .await
}
