//! Measures what waiting jobs cost a member: the figures of docs/operating/sizing.md.

use crate::cluster::{metric, page};
use crate::load::in_parallel;
use crate::member::{Kind, Member, Programs};
use anyhow::{Context as _, Result, ensure};
use std::time::Duration;
use tenure_client::{Client, NewJob, StoredResult, v1};

const CALLERS: u64 = 256;
const QUEUE: &str = "invoices";
const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);
const MIB: f64 = 1_048_576.0;

#[derive(clap::Args)]
pub(crate) struct WaitsArgs {
    #[command(flatten)]
    tenure: crate::TenureArg,
    /// Number of waiting jobs
    #[arg(long, default_value_t = 100_000)]
    jobs: u64,
}

pub(crate) async fn run(args: WaitsArgs) -> Result<()> {
    let programs = Programs { tenure: args.tenure.program()?, etcd: Default::default() };
    println!("| Waiting jobs | Finished steps of each | State | Resident memory |");
    println!("|---|---|---|---|");

    for steps in [0, 1] {
        let member = Member::start(Kind::Tenure, &programs).await?;
        let client = Client::connect([member.endpoint()]).await?;
        let worker = client.clone();
        in_parallel(args.jobs, CALLERS, move |number| {
            add_waiting_job(worker.clone(), number, steps)
        })
        .await?;

        let request = v1::QueueGetRequest { name: QUEUE.to_owned(), ..Default::default() };
        let waiting = client.read(request).await?.queue.unwrap_or_default().waiting;
        ensure!(waiting == args.jobs, "only {waiting} jobs are waiting");

        let metrics = page(&member.endpoint(), "/metrics").await?;
        let state_mib = metric(&metrics, "tenure_memory_used_bytes")? / MIB;
        println!("| {waiting} | {steps} | {state_mib:.0} MiB | {:.0} MiB |", member.rss_mib()?);
    }
    Ok(())
}

/// Enqueues a job with a key and 100 bytes of payload, and runs a job up to its wait.
async fn add_waiting_job(client: Client, number: u64, steps: u32) -> Result<()> {
    let queue = client.queue(QUEUE);
    queue.enqueue(NewJob::new("x".repeat(100)).key(format!("invoice-{number:012}"))).await?;
    let job = queue.receive().worker("billing-1/4242").await?.pop().context("no job is ready")?;

    for step in 0..steps {
        let charge = |_| async { Ok(StoredResult::new("pi_000000000000000000000000")) };
        job.step(format!("charge-{step}")).run(charge).await?;
    }

    let suspension = job.wait("webhook", THREE_DAYS).await.err().context("the wait has ended")?;
    Ok(job.nack(suspension).await?)
}
