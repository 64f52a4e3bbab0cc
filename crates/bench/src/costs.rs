//! Does the jobs of `tests/benchmarks/costs` with the Rust client.
//!
//! It reads `JOB NAME SIZE FILE` from each line, and prints a line when that job is done.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use serde_json::Value;
use tenure_client::{Client, NewJob, RunError};
use tokio::sync::Semaphore;

const CALLS: usize = 20;
const SLOTS: usize = 16;

pub(crate) async fn run() -> Result<()> {
    let client = Client::connect([std::env::var("TENURE_ENDPOINTS")?]).await?;

    for line in std::io::stdin().lines() {
        let line = line?;
        let [job, name, size, file] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            bail!("not a job: {line}");
        };

        run_job(&client, job, name, size.parse()?, std::fs::read(file)?.into()).await?;
        println!("done");
    }
    Ok(())
}

async fn run_job(client: &Client, job: &str, name: &str, size: usize, text: Bytes) -> Result<()> {
    match job {
        "once" => {
            let document: Value = serde_json::from_slice(&text)?;
            let keys = client.idempotent(name);
            for number in 0..2 * CALLS {
                keys.run_json(number % CALLS, async |_| Ok(document.clone())).await?;
            }
        }
        "values" => {
            for _ in 0..CALLS {
                client.put(name.to_owned(), text.clone()).await?;
                client.get(name.to_owned()).await?;
            }
        }
        "list" => {
            ensure!(client.range(name.to_owned()).prefix().all().await?.records.len() == size)
        }
        "enqueue" => {
            let jobs = (0..size).map(|number| NewJob::new("x").key(number.to_string()));
            client.queue(name).enqueue_many(jobs).await?;
        }
        "work" => run_worker(client, name, size, 0).await?,
        "steps" => run_worker(client, name, 1, size).await?,
        "locks" => {
            let session = client.session().await?;
            let mut held = Vec::new();
            for number in 0..size {
                held.push(session.lock(format!("{name}/{number}")).await?);
            }
            for lock in held {
                lock.release().await?;
            }
        }
        "sales" => {
            let pool = client.pool(name);
            for number in 0..size {
                ensure!(pool.take(number.to_string(), 1).await?, "sold out");
            }
        }
        _ => bail!("unknown job {job}"),
    }
    Ok(())
}

async fn run_worker(client: &Client, queue: &str, jobs: usize, steps: usize) -> Result<()> {
    let handled = Arc::new(Semaphore::new(0));
    let counter = Arc::clone(&handled);

    let worker = client.queue(queue).work(async move |job| {
        for number in 0..steps {
            job.step(format!("step-{number}")).run_json(async |_| Ok(1)).await?;
        }
        counter.add_permits(1);
        Ok::<(), RunError>(())
    });

    let jobs = u32::try_from(jobs)?;
    worker.concurrency(SLOTS).run_until(async { drop(handled.acquire_many(jobs).await) }).await?;
    Ok(())
}
