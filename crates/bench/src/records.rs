//! Measures millions of idempotency records on disk, for docs/operating/performance.md.

use crate::cluster::{Cluster, metric, page};
use crate::load::{Rng, in_parallel};
use crate::measure::{Histogram, cpu_seconds, rss_mib};
use crate::member::{Kind, Member, Programs};
use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;
use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenure_client::Client;
use tenure_wire::tenure::v1::{self, idempotency_begin_reply::Result as BeginResult};

const RESULT_BYTES: usize = 1_024;
const CALLERS: u64 = 256;
const REPLAYS: u64 = 2_000;
const DAY_MS: u64 = 86_400_000;
const MIB: f64 = 1_048_576.0;

#[derive(clap::Args)]
pub(crate) struct RecordsArgs {
    #[command(flatten)]
    tenure: crate::TenureArg,
    /// Records on one member. A tenth of them go to three members, and as many expire
    #[arg(long, default_value_t = 10_000_000)]
    records: u64,
}

pub(crate) async fn run(args: RecordsArgs) -> Result<()> {
    let programs = Programs { tenure: args.tenure.program()?, etcd: Default::default() };
    let disk = rustix::fs::statvfs(std::env::temp_dir())?;
    let needed = args.records * 2_000 + (2 << 30);
    ensure!(
        disk.f_bavail * disk.f_frsize > needed,
        "this needs {} GiB of free space in TMPDIR",
        needed >> 30
    );

    println!("| Measured | Result |\n|---|---|");
    one_member(&programs, args.records).await?;
    unknown_outcomes(&programs, args.records.min(1_000_000)).await?;
    expiry(&programs, args.records / 10).await?;
    three_members(&programs, args.records / 10).await
}

/// Fills one member with records, and measures what they cost to store, restart with and find.
async fn one_member(programs: &Programs, records: u64) -> Result<()> {
    let mut member = Member::start(Kind::Tenure, programs).await?;
    measure_filling(programs, &member, records).await?;
    measure_space(&member, records).await?;
    measure_restarts(&mut member, records).await?;
    search_and_list(programs, &member, records).await
}

/// Stores the records. The first nine tenths give the rate. The last tenth shows whether a record
/// costs more CPU time on a full member than on an empty one.
async fn measure_filling(programs: &Programs, member: &Member, records: u64) -> Result<()> {
    let endpoint = member.endpoint();
    let began = Instant::now();
    let sample = records / 10;
    store(&endpoint, 0..records - sample, |_| DAY_MS).await?;
    println!(
        "| one member: new records a second | {:.0} |",
        (records - sample) as f64 / began.elapsed().as_secs_f64()
    );

    // Add up the CPU time per record, in microseconds, over ten parts. Alternate with empty
    // members, because the speed of a shared machine drifts.
    let mut full = 0.0;
    let mut empty = 0.0;
    for first in (records - sample..records).step_by(sample.div_ceil(10) as usize) {
        let part = first..records.min(first + sample.div_ceil(10));
        let other = Member::start(Kind::Tenure, programs).await?;
        let before = cpu_seconds(member.pid())?;
        store(&endpoint, part.clone(), |_| DAY_MS).await?;
        store(&other.endpoint(), part, |_| DAY_MS).await?;
        full += (cpu_seconds(member.pid())? - before) * 1e6 / sample as f64;
        empty += cpu_seconds(other.pid())? * 1e6 / sample as f64;
    }

    println!("| server CPU for begin and complete, empty member | {empty:.0} us |");
    println!(
        "| the same for the last tenth of {records} records | {full:.0} us, {:.2} times |",
        full / empty
    );
    Ok(())
}

/// Prints the memory, disk space and disk writes per record.
async fn measure_space(member: &Member, records: u64) -> Result<()> {
    let endpoint = member.endpoint();
    let each = |bytes: f64| bytes / records as f64;
    println!("| resident memory for each record | {:.0} bytes |", each(member.rss_mib()? * MIB));

    let files = metric(&page(&endpoint, "/metrics").await?, "tenure_idempotency_file_bytes")?;
    let sizes = std::fs::read_dir(member.data_dir())?
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    println!(
        "| disk for each record: its file, and all files | {:.0} and {:.0} bytes |",
        each(files),
        each(sizes.sum::<u64>() as f64)
    );

    let written = each(process_number(member, "io", "write_bytes:")?) / RESULT_BYTES as f64;
    println!("| bytes written for each byte of a result | {written:.1} |");
    Ok(())
}

/// Measures a restart after a crash, with a cold page cache, and one after an orderly stop.
async fn measure_restarts(member: &mut Member, records: u64) -> Result<()> {
    member.signal(Signal::KILL)?;
    member.wait_for_end().await?;
    evict(member)?;
    member.spawn_again(&[])?;
    member.wait_for_write().await?;
    println!("| restart after kill -9, cold cache | {:.1} s |", member.first_write.as_secs_f64());
    println!("| the CPU time of that start | {:.1} s |", cpu_seconds(member.pid())?);

    let latencies = replay(&member.endpoint(), records, RESULT_BYTES).await?;
    println!("| replay with a cold cache | {} |", percentiles(&latencies));

    let peak = process_number(member, "status", "VmHWM:")? * 1_024.0 / records as f64;
    let now = member.rss_mib()? * MIB / records as f64;
    println!(
        "| resident memory for each record during and after the restart | {peak:.0} and {now:.0} \
         bytes |"
    );

    member.signal(Signal::TERM)?;
    member.wait_for_end().await?;
    member.spawn_again(&[])?;
    member.wait_for_write().await?;
    println!("| CPU time of a start after an orderly stop | {:.1} s |", cpu_seconds(member.pid())?);
    Ok(())
}

/// Measures a search by key, and the memory that the command line needs to list all records.
async fn search_and_list(programs: &Programs, member: &Member, records: u64) -> Result<()> {
    let client = Client::connect([member.endpoint()]).await?;
    let before = cpu_seconds(member.pid())?;
    for n in (0..REPLAYS).map(|sample| sample * records / REPLAYS) {
        let (begin, _) = record(n, 0);
        let reply = client.read(v1::SearchRequest { key: begin.key, ..Default::default() }).await?;
        ensure!(reply.records.len() == 1, "record {n} is not found");
    }
    let each_ms = (cpu_seconds(member.pid())? - before) * 1e3 / REPLAYS as f64;
    println!("| server CPU to find a key without its scope | {each_ms:.2} ms |");

    // Sample the command's memory early and late, to show whether it grows with the list.
    let words = ["--endpoints", &member.endpoint(), "once", "list"];
    let mut list = Command::new(&programs.tenure).args(words).stdout(Stdio::piped()).spawn()?;
    let mut lines = 0;
    let mut sizes = Vec::new();
    for line in BufReader::new(list.stdout.take().context("no output")?).lines() {
        line?;
        lines += 1;
        if [records / 10, records * 9 / 10].contains(&lines) {
            sizes.push(format!("{:.0}", rss_mib(list.id()).unwrap_or(f64::NAN)));
        }
    }

    ensure!(list.wait()?.success() && lines == records + 1, "the list has {lines} lines");
    println!(
        "| memory of `once list` after 10 % and 90 % of the records | {} MiB |",
        sizes.join(" and ")
    );
    Ok(())
}

/// Measures payments that end with an unknown outcome, as during a provider's outage.
async fn unknown_outcomes(programs: &Programs, records: u64) -> Result<()> {
    let member = Member::start(Kind::Tenure, programs).await?;
    let client = Client::connect([member.endpoint()]).await?;

    in_parallel(records, CALLERS, move |n| {
        let client = client.clone();
        let (begin, _) = record(n, 0);
        async move {
            let scope = begin.scope.clone();
            let key = begin.key.clone();
            let attempt = grant(&client, begin).await?;

            let fail = v1::IdempotencyFailRequest {
                scope,
                key,
                attempt,
                how: Some(v1::idempotency_fail_request::How::Unknown(true)),
                reason: "status 503".to_owned(),
                ..Default::default()
            };
            client.change(fail).await?;
            Ok(())
        }
    })
    .await?;

    let used = metric(&page(&member.endpoint(), "/metrics").await?, "tenure_memory_used_bytes")?;
    let [used, resident] = [used, member.rss_mib()? * MIB].map(|bytes| bytes / records as f64);
    println!(
        "| an unknown outcome: accounted and resident memory | {used:.0} and {resident:.0} bytes |"
    );
    Ok(())
}

/// Begins a new record, and returns the token of its attempt.
pub(crate) async fn grant(client: &Client, begin: v1::IdempotencyBeginRequest) -> Result<u64> {
    match client.change(begin).await?.result {
        Some(BeginResult::Granted(granted)) => Ok(granted.attempt),
        other => bail!("a new key gets {other:?}"),
    }
}

/// Measures a lock before and while records expire, all within a few seconds.
async fn expiry(programs: &Programs, records: u64) -> Result<()> {
    let member = Member::start(Kind::Tenure, programs).await?;
    let endpoint = member.endpoint();

    // Choose each record's retention so that they all expire at `end`, which leaves time to store
    // them first.
    let end = Instant::now() + Duration::from_secs(60 + records / 12_000);
    store(&endpoint, 0..records, move |now| {
        (end.saturating_duration_since(now).as_millis() as u64).max(60_000)
    })
    .await?;

    // Take and release a lock until the files of the records are gone.
    let session = Client::connect([&endpoint]).await?.session().await?;
    let mut before = Histogram::new();
    let mut during = Histogram::new();
    loop {
        for _ in 0..100 {
            let began = Instant::now();
            let guard = session.lock("bench").await?;
            if began < end {
                before.add(began.elapsed())
            } else {
                during.add(began.elapsed())
            }
            guard.release().await?;
            // Otherwise the fast samples would outnumber the slow ones.
            tokio::time::sleep_until((began + Duration::from_millis(5)).into()).await;
        }

        if metric(&page(&endpoint, "/metrics").await?, "tenure_idempotency_file_bytes")? == 0.0 {
            break;
        }
        ensure!(
            end.elapsed() < Duration::from_secs(600),
            "the files of expired records are not removed"
        );
    }

    println!("| a lock on an idle member | {} |", percentiles(&before));
    println!(
        "| a lock while {records} records expire in {} s | {} |",
        end.elapsed().as_secs(),
        percentiles(&during)
    );
    Ok(())
}

async fn three_members(programs: &Programs, records: u64) -> Result<()> {
    let mut cluster = Cluster::start(Kind::Tenure, programs, 3).await?;
    let leader = cluster.leader().await?;

    let began = Instant::now();
    store(&cluster.endpoint(leader), 0..records, |_| DAY_MS).await?;
    println!(
        "| three members: new records a second | {:.0} |",
        records as f64 / began.elapsed().as_secs_f64()
    );
    println!(
        "| the leader's resident memory with {records} records | {:.0} MiB |",
        rss_mib(cluster.pids()[leader])?
    );

    println!(
        "| a fourth member has all results after | {:.1} s |",
        cluster.grow(programs).await?.as_secs_f64()
    );
    println!(
        "| replay at that member | {} |",
        percentiles(&replay(&cluster.endpoint(3), records, RESULT_BYTES).await?)
    );
    Ok(())
}

/// The request for a record, with a key as long as a UUID, and its result.
pub(crate) fn record(
    n: u64,
    result_bytes: usize,
) -> (v1::IdempotencyBeginRequest, v1::IdempotencyResult) {
    let mut random = Rng::new(n + 1);
    let begin = v1::IdempotencyBeginRequest {
        scope: "POST /payments".to_owned(),
        key: format!("{:016x}{n:020}", random.next()),
        fingerprint: Some(v1::Fingerprint {
            algorithm: "sha256".to_owned(),
            digest: random.bytes(32).into(),
        }),
        ..Default::default()
    };
    (
        begin,
        v1::IdempotencyResult {
            status: 201,
            body_bytes: random.bytes(result_bytes).into(),
            ..Default::default()
        },
    )
}

/// Begins and completes records. The client numbers its requests.
async fn store(
    endpoint: &str,
    numbers: Range<u64>,
    retention_ms: impl Fn(Instant) -> u64 + Copy + Send + 'static,
) -> Result<()> {
    let client = Client::connect([endpoint]).await?;
    let first = numbers.start;
    in_parallel(numbers.end - first, CALLERS, move |n| {
        let client = client.clone();
        let (mut begin, result) = record(first + n, RESULT_BYTES);
        begin.retention_ms = Some(retention_ms(Instant::now()));
        async move {
            let scope = begin.scope.clone();
            let key = begin.key.clone();
            let attempt = grant(&client, begin).await?;

            let complete = v1::IdempotencyCompleteRequest {
                scope,
                key,
                attempt,
                result: Some(result),
                ..Default::default()
            };
            client.change(complete).await?;
            Ok(())
        }
    })
    .await
}

/// Replays evenly spread records, one at a time, and checks their results.
pub(crate) async fn replay(endpoint: &str, records: u64, result_bytes: usize) -> Result<Histogram> {
    let client = Client::connect([endpoint]).await?;
    let mut latencies = Histogram::new();
    for n in (0..REPLAYS).map(|sample| sample * records / REPLAYS) {
        let (begin, result) = record(n, result_bytes);
        let began = Instant::now();
        let outcome = client.change(begin).await?.result;
        latencies.add(began.elapsed());
        ensure!(
            matches!(outcome, Some(BeginResult::Replay(replay)) if replay.result == Some(result)),
            "record {n} is not replayed"
        );
    }
    Ok(latencies)
}

pub(crate) fn percentiles(latencies: &Histogram) -> String {
    let [median, p99, max] = [0.5, 0.99, 1.0].map(|quantile| latencies.percentile_ms(quantile));
    format!("median {median:.1} ms, p99 {p99:.1} ms, longest {max:.0} ms")
}

/// Drops the member's files from the page cache.
fn evict(member: &Member) -> Result<()> {
    for file in std::fs::read_dir(member.data_dir())? {
        rustix::fs::fadvise(
            std::fs::File::open(file?.path())?,
            0,
            None,
            rustix::fs::Advice::DontNeed,
        )?;
    }
    Ok(())
}

/// The number after `name` in one of the member's files in `/proc`.
pub(crate) fn process_number(member: &Member, file: &str, name: &str) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", member.pid()))?;
    Ok(text
        .split_whitespace()
        .skip_while(|word| *word != name)
        .nth(1)
        .with_context(|| format!("no {name}"))?
        .parse()?)
}
