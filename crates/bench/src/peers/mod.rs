//! `tenure-bench peers`: queues, idempotency and locks on Tenure and on the servers that people use
//! for them today.
//!
//! Each server runs with its strictest durability setting. NATS cannot sync every write, and the
//! table notes that. CPU time covers all of a server's processes. The other servers' flags are in
//! `servers.rs`; they could be tuned further.

mod clients;
mod scale;
pub(crate) mod servers;
mod tenure;

use crate::load::{Load, Target, closed_loop};
use crate::measure::RunStats;
use crate::member::{Kind, Member, Programs};
use crate::{TenureArg, duration, native};
use anyhow::Result;
use clients::{
    BeanstalkQueue, NatsQueue, PipelinedWorker, PostgresLock, PostgresOnce, PostgresQueue, RedisLock, RedisOnce,
    RedisQueue, RedisShared, RedisSharedOnce, prepare_postgres,
};
use servers::{Engine, Server};
use std::path::PathBuf;
use std::time::Duration;

#[derive(clap::Args)]
pub(crate) struct PeersArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each table cell
    #[arg(long, default_value = "4s", value_parser = duration)]
    duration: Duration,
    /// Only the workloads whose name contains one of these, comma separated
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Instead, measure the memory used by N jobs, N records and N/10 sessions, and the effect of N
    /// leases expiring within one second
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1000000")]
    scale: Option<u64>,
}

#[derive(Clone, Copy)]
struct Work {
    kind: WorkKind,
    callers: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkKind {
    /// Enqueue, receive and acknowledge a job of 256 bytes, one request after the other.
    Queue,
    /// Like `Queue`, but requests that do not depend on an earlier response are pipelined.
    QueuePipelined,
    /// Tenure begins and completes an idempotency record. The other servers insert a key or return
    /// the existing one; each key is requested twice.
    Once,
    /// Like `Once`, with all callers on one connection.
    OnceShared,
    /// Acquire and release one lock that all callers share.
    Lock,
}

impl Work {
    const ALL: [Self; 7] = [
        Self { kind: WorkKind::Queue, callers: 1 },
        Self { kind: WorkKind::QueuePipelined, callers: 1 },
        Self { kind: WorkKind::Queue, callers: 16 },
        Self { kind: WorkKind::QueuePipelined, callers: 16 },
        Self { kind: WorkKind::Once, callers: 64 },
        Self { kind: WorkKind::OnceShared, callers: 64 },
        Self { kind: WorkKind::Lock, callers: 64 },
    ];

    fn name(self) -> String {
        match self.kind {
            WorkKind::Queue if self.callers == 1 => "queue, 1 worker".to_owned(),
            WorkKind::Queue => format!("queue, {} workers", self.callers),
            WorkKind::QueuePipelined if self.callers == 1 => "queue, 1 worker, requests sent together".to_owned(),
            WorkKind::QueuePipelined => format!("queue, {} workers, requests sent together", self.callers),
            WorkKind::Once => format!("idempotency, {} clients", self.callers),
            WorkKind::OnceShared => format!("idempotency, {} callers on one connection", self.callers),
            WorkKind::Lock => format!("one lock, {} waiters", self.callers),
        }
    }

    fn engines(self) -> &'static [Engine] {
        match self.kind {
            WorkKind::Queue => &[Engine::Postgres, Engine::Redis, Engine::Beanstalkd, Engine::Nats],
            WorkKind::QueuePipelined => &[Engine::Redis, Engine::Beanstalkd],
            WorkKind::OnceShared => &[Engine::Redis],
            WorkKind::Once | WorkKind::Lock => &[Engine::Postgres, Engine::Redis],
        }
    }
}

pub(crate) async fn run(args: PeersArgs) -> Result<()> {
    let programs = Programs { tenure: args.tenure.program()?, etcd: PathBuf::new() };
    if let Some(count) = args.scale {
        return scale::run(&programs, count).await;
    }
    println!("| work | server | operations/s | p50 ms | p99 ms | server us/operation | per server CPU s |");
    println!("|---|---|---|---|---|---|---|");
    for work in Work::ALL {
        let name = work.name();
        if !args.only.is_empty() && !args.only.iter().any(|only| name.contains(only.as_str())) {
            continue;
        }
        let ours = measure_tenure(&programs, work, args.duration).await?;
        print(&name, "Tenure", &ours);
        let mut best: Option<(f64, f64)> = None;
        for &engine in work.engines() {
            let theirs = measure_peer(engine, work, args.duration).await?;
            print(&name, engine.name(), &theirs);
            if engine.is_durable() {
                let (rate, per_cpu) = best.unwrap_or_default();
                best = Some((rate.max(theirs.rate()), per_cpu.max(theirs.per_cpu())));
            }
        }
        if let Some((rate, per_cpu)) = best {
            eprintln!(
                "{name}: {:.2}x the best durable peer per second, {:.2}x per server CPU second",
                ours.rate() / rate,
                ours.per_cpu() / per_cpu
            );
        }
    }
    Ok(())
}

fn print(work: &str, server: &str, stats: &RunStats) {
    eprintln!("{server} {work}: {stats}");
    let (rate, us, per_cpu) = (stats.rate(), stats.server_us_per_op(), stats.per_cpu());
    let (p50, p99) = (stats.p(0.5), stats.p(0.99));
    println!("| {work} | {server} | {rate:.0} | {p50:.2} | {p99:.2} | {us:.0} | {per_cpu:.0} |");
}

fn target(pids: Vec<u32>, callers: usize, duration: Duration) -> Target {
    Target { endpoints: Vec::new(), pids, clients: callers, duration, value_bytes: clients::JOB_BYTES, keys: 0 }
}

async fn measure_tenure(programs: &Programs, work: Work, duration: Duration) -> Result<RunStats> {
    let member = Member::start(Kind::Tenure, programs).await?;
    let target = Target { endpoints: vec![member.endpoint()], ..target(vec![member.pid()], work.callers, duration) };
    match work.kind {
        WorkKind::Queue => tenure::queue(&target, false).await,
        WorkKind::QueuePipelined => tenure::queue(&target, true).await,
        WorkKind::Once => tenure::once(&target, false).await,
        WorkKind::OnceShared => tenure::once(&target, true).await,
        WorkKind::Lock => native::lock(&target, true).await,
    }
}

async fn measure_peer(engine: Engine, work: Work, duration: Duration) -> Result<RunStats> {
    let server = Server::start(engine).await?;
    if engine == Engine::Postgres {
        prepare_postgres(&server).await?;
    }
    let (server, n) = (&server, work.callers);
    match (engine, work.kind) {
        (Engine::Redis, WorkKind::Queue) => {
            measure_callers(server, n, duration, |i| RedisQueue::connect(server, i)).await
        }
        (Engine::Redis, WorkKind::QueuePipelined) => {
            measure_callers(server, n, duration, |i| async move {
                Ok(PipelinedWorker::new(RedisQueue::connect(server, i).await?))
            })
            .await
        }
        (Engine::Redis, WorkKind::OnceShared) => {
            let shared = RedisShared::connect(server).await?;
            measure_callers(server, n, duration, |i| {
                let caller = RedisSharedOnce::new(shared.clone(), i);
                async move { Ok(caller) }
            })
            .await
        }
        (Engine::Redis, WorkKind::Once) => {
            measure_callers(server, n, duration, |i| RedisOnce::connect(server, i)).await
        }
        (Engine::Redis, WorkKind::Lock) => {
            measure_callers(server, n, duration, |i| RedisLock::connect(server, i)).await
        }
        (Engine::Postgres, WorkKind::Queue | WorkKind::QueuePipelined) => {
            measure_callers(server, n, duration, |i| PostgresQueue::connect(server, i)).await
        }
        (Engine::Postgres, WorkKind::Once | WorkKind::OnceShared) => {
            measure_callers(server, n, duration, |i| PostgresOnce::connect(server, i)).await
        }
        (Engine::Postgres, WorkKind::Lock) => {
            measure_callers(server, n, duration, |_| PostgresLock::connect(server)).await
        }
        (Engine::Beanstalkd, WorkKind::QueuePipelined) => {
            measure_callers(server, n, duration, |i| async move {
                Ok(PipelinedWorker::new(BeanstalkQueue::connect(server, i).await?))
            })
            .await
        }
        (Engine::Beanstalkd, _) => measure_callers(server, n, duration, |i| BeanstalkQueue::connect(server, i)).await,
        (Engine::Nats, _) => measure_callers(server, n, duration, |i| NatsQueue::connect(server, i)).await,
    }
}

/// Connects every caller, then measures them all.
async fn measure_callers<C, F, R>(server: &Server, callers: usize, duration: Duration, connect: F) -> Result<RunStats>
where
    C: Load,
    F: Fn(usize) -> R,
    R: Future<Output = Result<C>>,
{
    let mut clients = Vec::new();
    for i in 0..callers {
        clients.push(connect(i).await?);
    }
    // List the processes only after connecting, because PostgreSQL starts one per connection.
    closed_loop(&target(server.pids()?, callers, duration), clients).await
}
