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

pub(super) async fn run(programs: &Programs, objects: u64) -> Result<()> {
    println!("| what | server | number | seconds to make | MiB | bytes each |");
    println!("|---|---|---|---|---|---|");
    let row = |label: &str, server: &str, n: u64, made: Duration, mib: f64| {
        let each = mib * 1_048_576.0 / n as f64;
        println!("| {label} | {server} | {n} | {:.1} | {mib:.0} | {each:.0} |", made.as_secs_f64());
    };

    let (member, before) = fresh(programs).await?;
    let began = Instant::now();
    tenure::enqueue(&member.endpoint(), objects).await?;
    row("queued jobs of 256 B", "Tenure", objects, began.elapsed(), member.rss_mib()? - before);
    drop(member);
    let redis = |label: &'static str, list: bool| async move {
        let server = Server::start(Engine::Redis, &programs.tenure).await?;
        let pid = *server.pids()?.first().context("no process")?;
        let (before, began) = (rss_mib(pid)?, Instant::now());
        redis::fill(&server, objects, list).await?;
        row(label, "Redis", objects, began.elapsed(), rss_mib(pid)? - before);
        anyhow::Ok(())
    };
    redis("queued jobs of 256 B", true).await?;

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
    redis("completed idempotency records of 256 B", false).await?;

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
    let phase = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for _ in 0..RENEWERS {
        let mut rpc = Rpc::connect(&endpoint).await?;
        let made = rpc
            .unary(&v1::SessionCreateRequest { ttl_ms: Some(10_000), ..Default::default() })
            .await?;
        let renew = v1::SessionRenewRequest {
            sessions: vec![v1::SessionRef { id: made.id, token: Some(made.token) }],
            ..Default::default()
        };
        let (stop, phase) = (stop.clone(), phase.clone());
        tasks.push(tokio::spawn(async move {
            let mut seen = [Histogram::new(), Histogram::new(), Histogram::new()];
            let mut ticks = tokio::time::interval(Duration::from_millis(20));
            while !stop.load(Ordering::Relaxed) {
                ticks.tick().await;
                let (at, began) = (phase.load(Ordering::Relaxed) as usize, Instant::now());
                let response = rpc.unary(&renew).await?;
                ensure!(
                    response.renewals.iter().all(|renewal| renewal.error.is_none()),
                    "a session was lost"
                );
                seen[at].add(began.elapsed());
            }
            anyhow::Ok(seen)
        }));
    }
    let mut status_rpc = Rpc::connect(&endpoint).await?;
    let there = alive(&mut status_rpc).await?;
    ensure!(there >= leases, "only {there} of {leases} leases were there before the end");
    tokio::time::sleep(
        end.saturating_duration_since(Instant::now()).saturating_sub(Duration::from_secs(2)),
    )
    .await;
    phase.store(1, Ordering::Relaxed);
    let (mut first, began) = (None, Instant::now());
    loop {
        let left = alive(&mut status_rpc).await?;
        if left < leases && first.is_none() {
            first = Some(Instant::now());
        }
        if left <= RENEWERS as u64 {
            break;
        }
        ensure!(
            began.elapsed() < Duration::from_secs(300),
            "{left} sessions are left after five minutes"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let took = first.map(|at| at.elapsed()).unwrap_or_default();
    phase.store(2, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(3)).await;
    stop.store(true, Ordering::Relaxed);
    let mut phases = [Histogram::new(), Histogram::new(), Histogram::new()];
    for task in tasks {
        for (all, own) in phases.iter_mut().zip(task.await??) {
            all.merge(&own);
        }
    }
    println!();
    println!("{leases} leases ended within {:.1} s.", took.as_secs_f64());
    println!();
    println!("| renewals of {RENEWERS} other sessions | number | p50 ms | p99 ms | p99.9 ms |");
    println!("|---|---|---|---|---|");
    for (when, seen) in ["before", "while the leases end", "after"].iter().zip(&phases) {
        let p = |q| seen.percentile_ms(q);
        println!(
            "| {when} | {} | {:.2} | {:.2} | {:.2} |",
            seen.count(),
            p(0.5),
            p(0.99),
            p(0.999)
        );
    }
    Ok(())
}

/// The number of live sessions, leases included.
async fn alive(rpc: &mut Rpc) -> Result<u64> {
    Ok(rpc.unary(&v1::StatusGetRequest::default()).await?.sessions)
}
