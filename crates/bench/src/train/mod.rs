//! `tenure-bench train`: the load from which the compiler learns which code of the server is hot.
//!
//! `cargo xtask pgo` runs it against a server that counts its branches. The compiler optimises code
//! that never ran for size, so each protocol and each common call must appear here. A process only
//! writes its counts when it exits normally, so all of them are stopped with SIGTERM.
//!
//! Nothing is measured, and a slow load generator does no harm.

mod json;
mod zookeeper;

use crate::load::{self, Load, Locks, Target, closed_loop};
use crate::member::{Kind, Member, MemberAddress, Programs, free_port, initial_cluster_flags};
use crate::{TenureArg, access, duration, gate, native, peers};
use anyhow::{Context as _, Result};
use std::path::PathBuf;
use std::time::Duration;

/// One caller and many callers take different paths through the server.
const CALLERS: [usize; 2] = [1, 32];
const KEYS: u64 = 2_000;
const VALUE_BYTES: usize = 256;

#[derive(clap::Args)]
pub(crate) struct TrainArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to run each workload
    #[arg(long, default_value = "500ms", value_parser = duration)]
    duration: Duration,
}

pub(crate) async fn run(args: TrainArgs) -> Result<()> {
    let programs = Programs { tenure: args.tenure.program()?, etcd: PathBuf::new() };

    for size in [1, 3] {
        println!("training a cluster of {size}");
        train_cluster(&programs, size, args.duration).await?;
    }

    println!("training TLS, logins and the gate");
    access::train(&programs.tenure, args.duration).await.context("TLS and logins")?;
    gate::train(&programs.tenure, args.duration).await.context("the gate")
}

async fn train_cluster(programs: &Programs, size: usize, duration: Duration) -> Result<()> {
    let mut members = start_cluster(programs, size).await?;
    load::fill(&members[0].process.endpoint(), KEYS, VALUE_BYTES).await?;

    // Every request must find its own keys and ids unused, so the callers are numbered throughout.
    let mut next_caller = 0;
    for clients in CALLERS {
        let target = Target {
            endpoints: members.iter().map(|member| member.process.endpoint()).collect(),
            pids: Vec::new(),
            clients,
            duration,
            value_bytes: VALUE_BYTES,
            keys: KEYS,
        };
        train_etcd(&target).await.context("etcd's API")?;
        train_grpc(&target).await.context("the native API over gRPC")?;

        // The callers are spread over the leader and the followers.
        let callers: Vec<_> = (next_caller..).zip(members.iter().cycle()).take(clients).collect();
        next_caller += clients;
        train_other_protocols(&target, &callers).await?;
    }

    // This is what most users run, and where the caches are coldest, so it gets the most time.
    let ports: Vec<u16> = members.iter().map(|member| member.process.port()).collect();
    let factor = if size == 1 { 4 } else { 1 };
    peers::train(&ports, factor * duration).await.context("the native API over JSON")?;

    // A restart loads a snapshot, and replays the rest of the log.
    members[0].process.restart(&[]).await?;
    for member in &mut members {
        member.process.stop().await?;
    }
    Ok(())
}

/// A member that serves all protocols.
struct TrainedMember {
    process: Member,
    zookeeper_port: u16,
    consul_port: u16,
}

async fn start_cluster(programs: &Programs, size: usize) -> Result<Vec<TrainedMember>> {
    let addresses = (0..size).map(MemberAddress::new).collect::<Result<Vec<_>>>()?;

    let mut members = Vec::new();
    for address in &addresses {
        let zookeeper_port = free_port()?;
        let consul_port = free_port()?;
        let mut flags = initial_cluster_flags(Kind::Tenure, &addresses);
        flags.push(format!("--zookeeper=127.0.0.1:{zookeeper_port}"));
        flags.push(format!("--consul=127.0.0.1:{consul_port}"));
        // With the default, this short run would take no snapshot.
        flags.push("--snapshot-log-bytes=8MiB".to_owned());

        let process = Member::spawn(Kind::Tenure, programs, address.clone(), flags)?;
        members.push(TrainedMember { process, zookeeper_port, consul_port });
    }

    for member in &mut members {
        member.process.wait_for_write().await?;
    }
    Ok(members)
}

async fn train_etcd(target: &Target) -> Result<()> {
    load::put(target).await?;
    load::get(target).await?;
    load::range(target, 50).await?;
    load::recipe_mutex(target, Locks::Shared).await?;
    load::watch_fan_out(target, target.clients).await?;
    Ok(())
}

async fn train_grpc(target: &Target) -> Result<()> {
    native::put(target).await?;
    native::get(target).await?;
    native::lock(target, Locks::PerClient).await?;
    Ok(())
}

async fn train_other_protocols(target: &Target, callers: &[(usize, &TrainedMember)]) -> Result<()> {
    let workers = callers.iter().map(|(n, member)| json::Worker::open(member.process.port(), *n));
    run_all(target, workers).await.context("workers")?;

    let keys = callers.iter().map(|(n, member)| json::Script::keys(member.process.port(), *n));
    run_all(target, keys).await.context("keys and batches")?;

    let consul = callers.iter().map(|(n, member)| json::Script::consul(member.consul_port, *n));
    run_all(target, consul).await.context("Consul's API")?;

    let sessions =
        callers.iter().map(|(n, member)| zookeeper::Session::open(member.zookeeper_port, *n));
    run_all(target, sessions).await.context("ZooKeeper's protocol")
}

/// Connects every caller, and then runs them all.
async fn run_all<C: Load>(
    target: &Target,
    connections: impl Iterator<Item = impl Future<Output = Result<C>>>,
) -> Result<()> {
    let mut clients = Vec::new();
    for connection in connections {
        clients.push(connection.await?);
    }
    closed_loop(target, clients).await.map(drop)
}
