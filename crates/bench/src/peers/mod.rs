//! `tenure-bench peers`: Tenure's core jobs, beside the same work in PostgreSQL and Redis.
//!
//! All servers do equal work with equal durability: each operation is two commits that are synced
//! before their response, and each caller has its own connection. Tenure gets the JSON that its
//! clients send. The *floor* gets the same requests, and only syncs them and responds.
//!
//! A machine's speed changes from minute to minute. So the servers take turns, and each workload
//! begins with new servers. CPU time covers all of a server's processes.

pub(crate) mod floor;
pub(crate) mod postgres;
mod redis;
mod scale;
pub(crate) mod servers;
mod tenure;

use crate::load::{Load, Rng, Target, closed_loop};
use crate::measure::RunStats;
use crate::member::Programs;
use crate::{TenureArg, duration};
use anyhow::Result;
use servers::{Engine, Server};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The size in bytes of a job's payload, or of a stored result.
const PAYLOAD_BYTES: usize = 256;
/// The time to live of each attempt, delivery and lock. It never passes during a measurement.
const LEASE_MS: u64 = 60_000;

#[derive(clap::Args)]
pub(crate) struct PeersArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each server
    #[arg(long, default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// Only the workloads whose name contains this
    #[arg(long, default_value = "")]
    only: String,
    /// Only these servers, comma separated
    #[arg(long, value_delimiter = ',', default_value = "tenure,postgres,redis,floor")]
    servers: Vec<Engine>,
    /// Instead, measure the memory used by N jobs, N records and N/10 sessions, and the effect of N
    /// leases expiring within one second
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1000000")]
    scale: Option<u64>,
}

/// One operation, which is two commits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Claims a new key with a lease, then stores a result if the claim still holds.
    Once,
    /// Enqueues a job, then leases one and acknowledges the previous one.
    Job,
    /// Takes the caller's own lock with a lease and a new token, then releases it.
    OwnLock,
    /// Waits for a lock that all callers share, commits a new token, and releases it.
    SharedLock,
}

const WORKLOADS: [(&str, Work, usize); 7] = [
    ("once, 1 caller", Work::Once, 1),
    ("once, 64 callers", Work::Once, 64),
    ("job, 1 caller", Work::Job, 1),
    ("job, 64 callers", Work::Job, 64),
    ("own lock, 1 caller", Work::OwnLock, 1),
    ("own lock, 64 callers", Work::OwnLock, 64),
    ("one lock, 64 waiters", Work::SharedLock, 64),
];

/// The names and values of one caller, which are the same for all servers.
struct Caller {
    work: Work,
    name: String,
    lock: String,
    /// Text that does not compress well, and needs no escapes in JSON.
    payload: String,
    keys: u64,
    /// The source of random ids and pauses.
    numbers: Rng,
}

impl Caller {
    fn new(work: Work, number: usize) -> Self {
        let mut numbers = Rng::new(2 * number as u64 + 1);
        let bytes = numbers.bytes(PAYLOAD_BYTES);
        let payload = bytes.into_iter().map(|byte| char::from(b'a' + byte % 26)).collect();
        let lock = format!("bench/lock-{}", if work == Work::SharedLock { 0 } else { number });
        Self { work, name: format!("caller-{number}"), lock, payload, keys: 0, numbers }
    }

    fn next_key(&mut self) -> String {
        self.keys += 1;
        format!("bench/{}/{:012}", self.name, self.keys)
    }
}

/// Measures each workload on each server, and prints a row for each.
pub(crate) async fn run(args: PeersArgs) -> Result<()> {
    let program = args.tenure.program()?;
    if let Some(count) = args.scale {
        return scale::run(&Programs { tenure: program, etcd: PathBuf::new() }, count).await;
    }

    println!(
        "| work | server | operations/s | p50 ms | p99 ms | server us/operation | per server CPU s |"
    );
    println!("|---|---|---|---|---|---|---|");

    for (name, work, callers) in
        WORKLOADS.into_iter().filter(|(name, ..)| name.contains(&args.only))
    {
        // The floor cannot make a caller wait.
        let engines = args
            .servers
            .iter()
            .filter(|engine| **engine != Engine::Floor || work != Work::SharedLock);
        for &engine in engines {
            let stats = measure(engine, &program, work, callers, args.duration).await?;
            println!("| {name} | {} | {} |", engine.name(), stats.cells()?);
        }
    }
    Ok(())
}

/// Runs each workload on the members with these ports, without measuring it.
pub(crate) async fn train(ports: &[u16], duration: Duration) -> Result<()> {
    // A caller's number determines its keys and request ids, so no number is used twice.
    let mut callers = ports.iter().cycle().enumerate();
    for (_, work, count) in WORKLOADS {
        let mut clients = Vec::new();
        for (number, port) in callers.by_ref().take(count) {
            clients.push(tenure::TenureCaller::open(*port, Caller::new(work, number)).await?);
        }

        let target = Target {
            endpoints: Vec::new(),
            pids: Vec::new(),
            clients: count,
            duration,
            value_bytes: 0,
            keys: 0,
        };
        closed_loop(&target, clients).await?;
    }
    Ok(())
}

async fn measure(
    engine: Engine,
    program: &Path,
    work: Work,
    count: usize,
    duration: Duration,
) -> Result<RunStats> {
    let server = &Server::start(engine, program).await?;
    let callers = (0..count).map(|number| Caller::new(work, number));

    match engine {
        Engine::Tenure | Engine::Floor => {
            let connections = callers.map(|caller| tenure::TenureCaller::open(server.port, caller));
            measure_all(server, duration, connections).await
        }
        Engine::Redis => {
            let connections = callers.map(|caller| redis::RedisCaller::open(server, caller));
            measure_all(server, duration, connections).await
        }
        Engine::Postgres => {
            postgres::create_tables(server).await?;
            let connections = callers.map(|caller| postgres::PostgresCaller::open(server, caller));
            measure_all(server, duration, connections).await
        }
    }
}

/// Connects every caller, then measures them all.
async fn measure_all<C: Load>(
    server: &Server,
    duration: Duration,
    connections: impl Iterator<Item = impl Future<Output = Result<C>>>,
) -> Result<RunStats> {
    let mut clients = Vec::new();
    for connection in connections {
        clients.push(connection.await?);
    }

    // List the processes only after connecting, because PostgreSQL starts one per connection.
    let pids = server.pids()?;
    let target = Target {
        endpoints: Vec::new(),
        pids,
        clients: clients.len(),
        duration,
        value_bytes: 0,
        keys: 0,
    };
    closed_loop(&target, clients).await
}
