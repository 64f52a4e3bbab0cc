//! Measures a member with a record store: the figures of docs/operating/performance.md.

use crate::load::{Rng, in_parallel};
use crate::measure::cpu_seconds;
use crate::member::{Kind, Member, Programs};
use crate::peers::postgres::{ONCE, connect, create_tables};
use crate::peers::servers::{Engine, Server};
use crate::records::{grant, percentiles, process_number, record, replay};
use anyhow::{Result, ensure};
use rustix::process::Signal;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenure_client::{Client, Code, Error};
use tenure_wire::tenure::v1;

const RESULT_BYTES: usize = 256;
const ROUNDS: u64 = 5;
/// Rows as large as those whose results have expired, in a namespace that does not exist. Their
/// names and positions cover the whole range in ascending order, which loads them fast.
const PRELOAD: &str = "
    insert into tenure_records (position, scope, file, due, expires, namespace, bucket, name, \
slot, record)
    select at, 1, n / 1024, (1::bigint << 50) + n, (1::bigint << 50) + n, -2, (at >> 56) & 63,
        int8send(at) || int8send(n), decode(repeat('00', 64), 'hex'), decode(repeat('00', 170), \
'hex')
    from (select n, (n - $1::bigint / 2) * (9223372036854775807 / $1 * 2) as at
        from (select generate_series($2::bigint, $3::bigint) as n) as numbers) as positions";

/// How many calls were refused because the store had not responded in time.
static REFUSALS: AtomicU64 = AtomicU64::new(0);

#[derive(clap::Args)]
pub(crate) struct StoreArgs {
    #[command(flatten)]
    tenure: crate::TenureArg,
    /// Keys to write, at least 100,000. The member keeps a fifth of them
    #[arg(
        long,
        default_value_t = 10_000_000,
        value_parser = clap::value_parser!(u64).range(100_000..)
    )]
    keys: u64,
    /// Then insert this many rows with SQL, about 500 bytes each, and measure again
    #[arg(long, default_value_t = 0)]
    preload: i64,
    /// Use this empty database. Its CPU time cannot be counted, and nothing is preloaded
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// Also measure this older program, without a store
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
}

/// A member, its database if that is ours, and the number of its keys.
struct Subject {
    member: Member,
    database: Option<Server>,
    keys: u64,
}

/// Fills a member that has a record store, then compares its cost per key with the alternatives.
pub(crate) async fn run(args: StoreArgs) -> Result<()> {
    let tenure = args.tenure.program()?;

    // Estimate the disk space: bytes per key and per preloaded row, and 4 GiB to spare.
    let disk = rustix::fs::statvfs(std::env::temp_dir())?;
    let needed = args.keys * 1_000 + args.preload as u64 * 500 + (4 << 30);
    ensure!(
        disk.f_bavail * disk.f_frsize > needed,
        "this needs {} GiB of free space in TMPDIR",
        needed >> 30
    );

    // Attach the member to the given database, or else to a new PostgreSQL server.
    let mut subject = Subject::start(tenure.clone()).await?;
    let url = match args.database.or(std::env::var("TENURE_TEST_STORE_URL").ok()) {
        Some(url) => url,
        None => {
            let database = subject.database.insert(Server::start(Engine::Postgres, &tenure).await?);
            connect(database).await?;
            format!("postgres://bench@127.0.0.1:{}/postgres", database.port)
        }
    };
    let flags = ["--record-store", &url, "--record-store-window", &(args.keys / 5).to_string()];
    subject.member.restart(&flags).await?;

    // Add the keys in stages, to show whether the rate, memory and restarts depend on their number.
    println!("| Measured | Result |\n|---|---|");
    for total in [1, 3, 6, 10].map(|tenths| args.keys * tenths / 10) {
        let count = total - subject.keys;
        let began = Instant::now();
        subject.add_keys(count, 256).await?;
        subject.wait_for_copy().await?;
        println!(
            "| up to {total} keys: new keys a second | {:.0} |",
            count as f64 / began.elapsed().as_secs_f64()
        );
        subject.measure_restart(&flags).await?;
    }

    let mut others = vec![("without the option", tenure)];
    if let Some(baseline) = args.baseline {
        others.push(("the baseline, without the option", baseline));
    }
    compare(&mut subject, &others, args.keys).await?;

    // Measure again with a larger table, whose extra rows are inserted directly.
    if let Some(database) = &subject.database
        && args.preload > 0
    {
        let sql = connect(database).await?;
        for first in (1..args.preload).step_by(1_000_000) {
            sql.execute(PRELOAD, &[&args.preload, &first, &args.preload.min(first + 999_999)])
                .await?;
        }
        sql.batch_execute("vacuum analyze tenure_records").await?;
        sql.batch_execute("checkpoint").await?;

        println!("| **with {} more rows** | |", args.preload);
        compare(&mut subject, &[], args.keys).await?;
        subject.measure_restart(&flags).await?;
    }

    println!("| calls that were refused and repeated | {} |", REFUSALS.load(Ordering::Relaxed));
    Ok(())
}

/// The CPU seconds of a database, including the backends and vacuum workers that have ended.
fn database_cpu(database: &Server) -> Result<f64> {
    let pids = database.pids()?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pids[0]))?;
    let ended = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(13).take(2);
    let ended = ended.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>()
        / rustix::param::clock_ticks_per_second() as f64;
    Ok(ended + pids.into_iter().filter_map(|pid| cpu_seconds(pid).ok()).sum::<f64>())
}

impl Subject {
    async fn start(tenure: PathBuf) -> Result<Self> {
        let member =
            Member::start(Kind::Tenure, &Programs { tenure, etcd: PathBuf::new() }).await?;
        Ok(Self { member, database: None, keys: 0 })
    }

    /// The CPU seconds of the member, and of the database.
    fn cpu(&self) -> Result<[f64; 2]> {
        Ok([cpu_seconds(self.member.pid())?, self.database.as_ref().map_or(Ok(0.0), database_cpu)?])
    }

    /// Begins and completes new keys. Returns how long that took.
    async fn add_keys(&mut self, count: u64, callers: u64) -> Result<Duration> {
        let client = Client::connect([self.member.endpoint()]).await?;
        let first = self.keys;
        self.keys += count;

        let began = Instant::now();
        in_parallel(count, callers, move |n| {
            let client = client.clone();
            let (begin, result) = record(first + n, RESULT_BYTES);
            async move {
                // Retry for as long as the record store is unavailable.
                let attempt = loop {
                    match grant(&client, begin.clone()).await {
                        Err(error) if is_store_unavailable(&error) => {
                            let refusals = REFUSALS.fetch_add(1, Ordering::Relaxed);
                            ensure!(refusals < 100_000, error);
                            tokio::time::sleep(Duration::from_secs(1)).await;
                        }
                        outcome => break outcome?,
                    }
                };

                let complete = v1::IdempotencyCompleteRequest {
                    scope: begin.scope,
                    key: begin.key,
                    attempt,
                    result: Some(result),
                    ..Default::default()
                };
                client.change(complete).await?;
                Ok(())
            }
        })
        .await?;
        Ok(began.elapsed())
    }

    async fn wait_for_copy(&self) -> Result<()> {
        let client = Client::connect([self.member.endpoint()]).await?;
        let began = Instant::now();
        loop {
            let status = client.read(v1::RecordStoreGetRequest {}).await?;
            if status.attached && status.uncopied_records == 0 && status.problem.is_empty() {
                return Ok(());
            }
            ensure!(
                began.elapsed() < Duration::from_secs(900),
                "the copy does not end: {status:?}"
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn measure_restart(&mut self, flags: &[&str]) -> Result<()> {
        let member = &mut self.member;
        let resident = member.rss_mib()?;
        let peak = process_number(member, "status", "VmHWM:")? / 1_024.0;
        println!("| resident memory, and its peak | {resident:.0} and {peak:.0} MiB |");

        member.signal(Signal::KILL)?;
        member.wait_for_end().await?;
        member.spawn_again(flags)?;
        member.wait_for_write().await?;
        let time = member.first_write.as_secs_f64();
        let cpu = cpu_seconds(member.pid())?;
        println!("| restart after kill -9, and its CPU time | {time:.1} and {cpu:.1} s |");
        Ok(())
    }
}

fn is_store_unavailable(error: &anyhow::Error) -> bool {
    error.downcast_ref().and_then(Error::code) == Some(Code::StoreUnavailable)
}

/// Claims and completes keys in a plain table, with a connection for each caller.
async fn add_rows(
    connections: Arc<Vec<(tokio_postgres::Client, [tokio_postgres::Statement; 2])>>,
    numbers: Range<u64>,
) -> Result<Duration> {
    let callers = connections.len() as u64;
    let first = numbers.start;

    let began = Instant::now();
    in_parallel(numbers.end - first, callers, move |n| {
        let connections = connections.clone();
        let (v1::IdempotencyBeginRequest { key, .. }, _) = record(first + n, 0);
        async move {
            let (sql, [claim, complete]) = &connections[(n % callers) as usize];
            let result = format!("{:0RESULT_BYTES$}", Rng::new(n + 1).next());

            let claims = sql.execute(claim, &[&key, &"caller"]).await?;
            let completions = sql.execute(complete, &[&key, &"caller", &result]).await?;
            ensure!(claims + completions == 2, "the key was not new");
            Ok(())
        }
    })
    .await?;
    Ok(began.elapsed())
}

/// Prints the size of the record store, the cost of a new key, and the latency of a replay.
async fn compare(subject: &mut Subject, others: &[(&str, PathBuf)], scale: u64) -> Result<()> {
    if let Some(database) = &subject.database {
        let size = connect(database)
            .await?
            .query_one("select pg_total_relation_size('tenure_records')", &[])
            .await?;
        println!("| the table with its indexes | {:.2} GB |", size.get::<_, i64>(0) as f64 / 1e9);
    }

    for (callers, each_round) in [(64, scale / 200), (1, scale / 4_000)] {
        compare_new_keys(subject, others, callers, each_round).await?;
    }

    let latencies = replay(&subject.member.endpoint(), scale / 2, RESULT_BYTES).await?;
    println!("| replay of a stored key | {} |", percentiles(&latencies));
    Ok(())
}

/// Compares the cost of a new key in `subject`, in a plain PostgreSQL table, and in the `others`,
/// which are members without a record store. The table and the `others` start empty. The CPU time
/// of all processes also counts between their rounds, when they copy and vacuum.
async fn compare_new_keys(
    subject: &mut Subject,
    others: &[(&str, PathBuf)],
    callers: u64,
    each_round: u64,
) -> Result<()> {
    let table = Server::start(Engine::Postgres, "".as_ref()).await?;
    let mut connections = Vec::new();
    create_tables(&table).await?;
    for _ in 0..callers {
        let sql = connect(&table).await?;
        let statements = [sql.prepare(ONCE[0]).await?, sql.prepare(ONCE[1]).await?];
        connections.push((sql, statements));
    }

    // For each other member: its name, its CPU time so far, and the total duration of its rounds.
    let mut members = Vec::new();
    for (name, program) in others {
        let other = Subject::start(program.clone()).await?;
        let [cpu_before, _] = other.cpu()?;
        members.push((name, cpu_before, other, Duration::ZERO));
    }

    // The servers take turns, because the speed of a shared machine drifts.
    let connections = Arc::new(connections);
    let [member_before, database_before] = subject.cpu()?;
    let table_before = database_cpu(&table)?;
    let mut time = Duration::ZERO;
    let mut table_time = Duration::ZERO;
    for round in 0..ROUNDS {
        time += subject.add_keys(each_round, callers).await?;
        subject.wait_for_copy().await?;
        table_time +=
            add_rows(connections.clone(), round * each_round..(round + 1) * each_round).await?;
        members.reverse();
        for (.., other, time) in &mut members {
            *time += other.add_keys(each_round, callers).await?;
        }
    }

    let keys = (ROUNDS * each_round) as f64;
    let report = |name: &str, cpu: &[f64], time: Duration| {
        let cpu: Vec<_> =
            cpu.iter().map(|seconds| format!("{:.1}", seconds * 1e6 / keys)).collect();
        println!(
            "| {callers} callers, {name} | {} us of CPU for a key, {:.0} a second |",
            cpu.join(" + "),
            keys / time.as_secs_f64()
        );
    };

    let [member_after, database_after] = subject.cpu()?;
    let member_cpu = member_after - member_before;
    if subject.database.is_some() {
        report("member + database", &[member_cpu, database_after - database_before], time);
    } else {
        report("only the member", &[member_cpu], time);
    }
    report("a table in PostgreSQL alone", &[database_cpu(&table)? - table_before], table_time);
    for (name, cpu_before, other, time) in members {
        let [cpu_after, _] = other.cpu()?;
        report(name, &[cpu_after - cpu_before], time);
    }
    Ok(())
}
