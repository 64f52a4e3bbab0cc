//! `tenure-bench` compares Tenure with etcd, PostgreSQL, Redis and nginx. It is a tool
//! for Tenure's developers; docs/operating/performance.md shows its results.
//!
//! **How it measures.** Each server runs alone while it is measured, with fsync on, in a temporary
//! directory. Both sides get the same requests from one load generator on the same machine. The
//! most stable measurement on a shared machine is the server's CPU time per operation, which is
//! read from its process.
//!
//! **Limits.** Rates cannot be compared between machines or between runs.
//!
//! Two modules generate load: `load` uses the etcd API, `native` the Rust client. The other modules
//! produce the tables: `one` and `three` compare with etcd, for one and three members; `peers` with
//! the other servers; `gate` with nginx; `access` measures TLS and authentication; `languages`
//! measures the clients for other languages. `train` reuses their loads for the compiler's profile.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod cluster;
mod costs;
mod gate;
mod http1;
mod languages;
mod load;
mod measure;
mod member;
mod native;
mod one;
mod peers;
mod record_store;
mod records;
mod rpc;
mod table;
mod three;
mod train;
mod waits;

use anyhow::{Result, ensure};
use clap::Parser;
use std::path::PathBuf;
use std::time::Duration;

/// The same allocator as in `tenure`, because the load generator competes with the server for CPU
/// time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure Tenure, alone or against other servers
#[derive(Parser)]
#[command(name = "tenure-bench", max_term_width = 110)]
enum Command {
    /// Run one workload on a running server
    Run(RunArgs),
    /// Run every workload on Tenure and on the real etcd, and print a Markdown table
    Compare(CompareArgs),
    /// Measure queues, idempotency and locks against PostgreSQL and Redis, and print a Markdown
    /// table
    Peers(peers::PeersArgs),
    /// Measure `tenure gate` against nginx with the same application, and print a Markdown table
    Gate(gate::GateArgs),
    /// Measure what TLS and users cost per request, and print a Markdown table
    Access(access::AccessArgs),
    /// Measure our clients for other languages against their Redis clients, and print a Markdown
    /// table
    Languages(languages::LanguagesArgs),
    /// Measure millions of idempotency records on disk, and print a Markdown table
    Records(records::RecordsArgs),
    /// Measure the memory of waiting jobs, and print a Markdown table
    Waits(waits::WaitsArgs),
    /// Measure a member whose old records move to PostgreSQL, and print a Markdown table
    Store(record_store::StoreArgs),
    /// Run all protocols briefly, for profile-guided optimisation
    Train(train::TrainArgs),
    /// Run the least that a durable server must do; `peers` starts this
    #[command(hide = true)]
    Floor(peers::floor::FloorArgs),
    /// Does the jobs of tests/benchmarks/costs.
    #[command(hide = true)]
    Costs,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Workload {
    /// Puts over the etcd API
    Put,
    /// Linearizable gets over the etcd API
    Get,
    /// Ranges of 10,000 keys over the etcd API
    Range,
    /// Acquire and release as etcd's Go client does, with one lock per client
    Mutex,
    /// Like mutex, with all clients on one lock
    MutexHot,
    /// Many watchers on one key
    Watch,
    /// Live leases, each kept alive every 20 s
    Leases,
    /// Puts over the native stream, all callers on one connection
    NativePut,
    /// Linearizable gets over the native stream
    NativeGet,
    /// Native acquire and release, with one lock per caller
    NativeLock,
    /// Like native-lock, with all callers on one lock
    NativeLockHot,
}

#[derive(clap::Args)]
struct RunArgs {
    /// The workload to run
    #[arg(value_enum)]
    workload: Workload,
    /// Addresses of members, as host:port, comma separated
    #[arg(long, env = "TENURE_ENDPOINTS", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Number of concurrent clients (or watchers, or leases)
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// How long to measure
    #[arg(long, default_value = "5s", value_parser = duration)]
    duration: Duration,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Process ids of the members, comma separated, for measuring their CPU time
    #[arg(long, value_delimiter = ',')]
    pid: Vec<u32>,
}

#[derive(clap::Args)]
struct CompareArgs {
    /// Path of the etcd executable
    #[arg(long, value_name = "FILE")]
    etcd: PathBuf,
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each workload
    #[arg(long, visible_alias = "seconds", default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// With one member: run only these, comma separated: empty, put1, put64, put256, get64, get256,
    /// lock, watch, lease, million
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of members in each cluster
    #[arg(long, default_value = "1", value_parser = ["1", "3"], value_name = "N")]
    members: String,
    #[command(flatten)]
    three: three::Settings,
}

#[derive(clap::Args)]
struct TenureArg {
    /// The program to measure [default: the `tenure` beside this program]
    #[arg(long, value_name = "FILE")]
    tenure: Option<PathBuf>,
}

impl TenureArg {
    fn program(self) -> Result<PathBuf> {
        let program = match self.tenure {
            Some(program) => program,
            None => std::env::current_exe()?.with_file_name("tenure"),
        };
        let name = program.display();
        ensure!(
            program.is_file(),
            "{name} does not exist: run `cargo build --release`, or name it with --tenure"
        );
        Ok(program)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    match Command::parse() {
        Command::Run(args) => run(args).await,
        Command::Compare(args) => compare(args).await,
        Command::Peers(args) => peers::run(args).await,
        Command::Gate(args) => gate::run(args).await,
        Command::Access(args) => access::run(args).await,
        Command::Languages(args) => languages::run(args).await,
        Command::Store(args) => record_store::run(args).await,
        Command::Records(args) => records::run(args).await,
        Command::Waits(args) => waits::run(args).await,
        Command::Train(args) => train::run(args).await,
        Command::Costs => costs::run().await,
        // It has its own runtime, with one thread.
        Command::Floor(args) => tokio::task::spawn_blocking(|| peers::floor::run(args)).await?,
    }
}

async fn compare(args: CompareArgs) -> Result<()> {
    let programs = member::Programs { tenure: args.tenure.program()?, etcd: args.etcd };
    if args.members == "1" {
        ensure!(!args.three.is_filtered(), "--cells needs --members 3; for one member use --only");
        one::run(&programs, args.duration, &args.only).await
    } else {
        ensure!(args.only.is_empty(), "--only is for one member; for three use --cells");
        three::run(&programs, args.duration, &args.three).await
    }
}

/// Runs one workload against servers that are already running, and prints its statistics.
async fn run(args: RunArgs) -> Result<()> {
    let target = load::Target {
        endpoints: args.endpoints,
        pids: args.pid,
        clients: args.clients,
        duration: args.duration,
        value_bytes: args.value_bytes,
        keys: args.keys,
    };

    // Reads need keys to find.
    if matches!(args.workload, Workload::Get | Workload::Range | Workload::NativeGet) {
        load::fill(target.endpoint(0), args.keys.max(10_000), args.value_bytes).await?;
    }

    let stats = match args.workload {
        Workload::Put => load::put(&target).await?,
        Workload::Get => load::get(&target).await?,
        Workload::Range => load::range(&target, 10_000).await?,
        Workload::Mutex => load::recipe_mutex(&target, load::Locks::PerClient).await?,
        Workload::MutexHot => load::recipe_mutex(&target, load::Locks::Shared).await?,
        Workload::Watch => load::watch_fan_out(&target, args.clients).await?,
        Workload::Leases => load::leases(&target, args.clients as u64, 60).await?,
        Workload::NativePut => native::put(&target).await?,
        Workload::NativeGet => native::get(&target).await?,
        Workload::NativeLock => native::lock(&target, load::Locks::PerClient).await?,
        Workload::NativeLockHot => native::lock(&target, load::Locks::Shared).await?,
    };
    println!("{stats}");
    Ok(())
}

/// Reads a duration such as `500ms` or `1m30s`, or a number of seconds.
fn duration(text: &str) -> Result<Duration> {
    Ok(match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds)?,
        Err(_) => text.parse::<jiff::SignedDuration>()?.try_into()?,
    })
}
