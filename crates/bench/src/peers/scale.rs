//! `tenure-bench peers --scale`: how much memory a million objects need, and whether renewals are
//! delayed while a million leases expire.
//!
//! Memory is the growth of the resident set while the objects are created. Redis stores the same
//! bytes. The renewals run at the same rate before, while and after the leases expire. That part
//! has no comparison, because none of the other servers has sessions.

use super::redis;
use super::servers::{Engine, Server};
use super::tenure;
use crate::load::in_parallel;
use crate::measure::{Histogram, rss_mib};
use crate::member::{Kind, Member, Programs};
use crate::rpc::Rpc;
use anyhow::{Context as _, Result, ensure};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenure_wire::Method;
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::tenure::v1;

/// The number of requests in flight while objects are created.
const MAX_IN_FLIGHT: u64 = 256;
/// The number of sessions that are renewed every 20 ms, each on its own connection.
const RENEWERS: usize = 16;

/// Prints the memory that jobs, records and sessions need, each on a new server. Then measures the
/// mass expiry of leases.
pub(super) async fn run(programs: &Programs, objects: u64) -> Result<()> {
    println!("| what | server | number | seconds to make | MiB | bytes each |");
    println!("|---|---|---|---|---|---|");
    let row = |label: &str, server: &str, count: u64, time: Duration, mib: f64| {
        let each = mib * 1_048_576.0 / count as f64;
        println!(
            "| {label} | {server} | {count} | {:.1} | {mib:.0} | {each:.0} |",
            time.as_secs_f64()
        );
    };
    let redis_row = |label: &'static str, kind: redis::Objects| async move {
        let server = Server::start(Engine::Redis, &programs.tenure).await?;
        let pid = *server.pids()?.first().context("no process")?;
        let before = rss_mib(pid)?;
        let began = Instant::now();
        redis::fill(&server, objects, kind).await?;
        row(label, "Redis", objects, began.elapsed(), rss_mib(pid)? - before);
        anyhow::Ok(())
    };

    let (member, before) = fresh(programs).await?;
    let began = Instant::now();
    tenure::enqueue(&member.endpoint(), objects).await?;
    row("queued jobs of 256 B", "Tenure", objects, began.elapsed(), member.rss_mib()? - before);
    drop(member);
    redis_row("queued jobs of 256 B", redis::Objects::Jobs).await?;

    let (member, before) = fresh(programs).await?;
    let began = Instant::now();
    tenure::complete(&member.endpoint(), objects).await?;
    row(
        "completed idempotency records of 256 B",
        "Tenure",
        objects,
        began.elapsed(),
        member.rss_mib()? - before,
    );
    drop(member);
    redis_row("completed idempotency records of 256 B", redis::Objects::Results).await?;

    let (member, before) = fresh(programs).await?;
    let began = Instant::now();
    let sessions = objects / 10;
    let session = || v1::SessionCreateRequest { ttl_ms: Some(3_600_000), ..Default::default() };
    make(&member.endpoint(), sessions, session).await?;
    row("native sessions", "Tenure", sessions, began.elapsed(), member.rss_mib()? - before);
    drop(member);

    storm(programs, objects).await
}

async fn fresh(programs: &Programs) -> Result<(Member, f64)> {
    let member = Member::start(Kind::Tenure, programs).await?;
    let before = member.rss_mib()?;
    Ok((member, before))
}

/// Sends `count` requests over a few connections.
async fn make<Q: Method + 'static>(
    endpoint: &str,
    count: u64,
    request: impl Fn() -> Q + Clone + Send + 'static,
) -> Result<()> {
    let mut connections = Vec::new();
    for _ in 0..MAX_IN_FLIGHT / 16 {
        connections.push(Rpc::connect(endpoint).await?);
    }
    in_parallel(count, MAX_IN_FLIGHT, move |n| {
        let mut rpc = connections[n as usize % connections.len()].clone();
        let request = request();
        async move { rpc.undecoded(&request).await.map(drop) }
    })
    .await
}

// The phases of `storm`, which index its histograms.
const BEFORE: u64 = 0;
const DURING: u64 = 1;
const AFTER: u64 = 2;

/// Lets all leases expire within one second while a few sessions are renewed.
async fn storm(programs: &Programs, leases: u64) -> Result<()> {
    let member = Member::start(Kind::Tenure, programs).await?;
    let endpoint = member.endpoint();

    // The common expiry time, late enough for all leases to be granted first. etcd lease TTLs are
    // whole seconds.
    let end = Instant::now() + Duration::from_secs(30 + leases / 8_000);
    make(&endpoint, leases, move || {
        let ttl = end.saturating_duration_since(Instant::now()).as_secs() as i64;
        pb::LeaseGrantRequest { ttl: ttl.max(5), ..Default::default() }
    })
    .await?;

    let stop = Arc::new(AtomicBool::new(false));
    let phase = Arc::new(AtomicU64::new(BEFORE));
    let mut renewers = Vec::new();
    for _ in 0..RENEWERS {
        renewers.push(start_renewer(&endpoint, phase.clone(), stop.clone()).await?);
    }

    let mut status_rpc = Rpc::connect(&endpoint).await?;
    let count = alive(&mut status_rpc).await?;
    ensure!(count >= leases, "only {count} of {leases} leases were there before the end");
    let until_end = end.saturating_duration_since(Instant::now());
    tokio::time::sleep(until_end.saturating_sub(Duration::from_secs(2))).await;

    phase.store(DURING, Ordering::Relaxed);
    let expiry_time = wait_for_expiry(&mut status_rpc, leases).await?;

    phase.store(AFTER, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(3)).await;
    stop.store(true, Ordering::Relaxed);

    let mut phases = [Histogram::new(), Histogram::new(), Histogram::new()];
    for renewer in renewers {
        for (total, latencies) in phases.iter_mut().zip(renewer.await??) {
            total.merge(&latencies);
        }
    }

    println!();
    println!("{leases} leases ended within {:.1} s.", expiry_time.as_secs_f64());
    println!();
    println!("| renewals of {RENEWERS} other sessions | number | p50 ms | p99 ms | p99.9 ms |");
    println!("|---|---|---|---|---|");
    for (when, latencies) in ["before", "while the leases end", "after"].iter().zip(&phases) {
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|q| latencies.percentile_ms(q));
        println!("| {when} | {} | {p50:.2} | {p99:.2} | {p999:.2} |", latencies.count());
    }
    Ok(())
}

/// Creates a session, and a task that renews it until `stop` is set. The task returns the latencies
/// of each phase.
async fn start_renewer(
    endpoint: &str,
    phase: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<tokio::task::JoinHandle<Result<[Histogram; 3]>>> {
    let mut rpc = Rpc::connect(endpoint).await?;
    let create = v1::SessionCreateRequest { ttl_ms: Some(10_000), ..Default::default() };
    let session = rpc.unary(&create).await?;
    let renew = v1::SessionRenewRequest {
        sessions: vec![v1::SessionRef { id: session.id, token: Some(session.token) }],
        ..Default::default()
    };

    Ok(tokio::spawn(async move {
        let mut latencies = [Histogram::new(), Histogram::new(), Histogram::new()];
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        while !stop.load(Ordering::Relaxed) {
            ticks.tick().await;

            // A renewal counts for the phase in which it began.
            let phase = phase.load(Ordering::Relaxed) as usize;
            let began = Instant::now();
            let response = rpc.unary(&renew).await?;
            ensure!(
                response.renewals.iter().all(|renewal| renewal.error.is_none()),
                "a session was lost"
            );
            latencies[phase].add(began.elapsed());
        }
        Ok(latencies)
    }))
}

/// Waits until only the renewers' sessions remain. Returns the time since leases began to expire.
async fn wait_for_expiry(rpc: &mut Rpc, leases: u64) -> Result<Duration> {
    let began = Instant::now();
    let mut first_expiry = None;
    loop {
        let remaining = alive(rpc).await?;
        if remaining < leases && first_expiry.is_none() {
            first_expiry = Some(Instant::now());
        }
        if remaining <= RENEWERS as u64 {
            return Ok(first_expiry.map(|at| at.elapsed()).unwrap_or_default());
        }

        ensure!(
            began.elapsed() < Duration::from_secs(300),
            "{remaining} sessions are left after five minutes"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The number of live sessions, leases included.
async fn alive(rpc: &mut Rpc) -> Result<u64> {
    Ok(rpc.unary(&v1::StatusGetRequest::default()).await?.sessions)
}
