//! Compares three-member clusters of Tenure and etcd: the cost of replication, the time without a
//! leader, and the time until a new member has caught up.
//!
//! The clients are spread evenly over the members. Each has its own connection; native callers
//! share one per member. CPU time is summed over all members. Every table cell starts a new Tenure
//! cluster and then a new etcd cluster, so only one cluster runs at a time.

use crate::cluster::Cluster;
use crate::load::{self, Target, key};
use crate::measure::RunStats;
use crate::member::{Kind, Programs};
use crate::rpc::Rpc;
use crate::table::{PER_CPU, Table, median};
use crate::{duration, native};
use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tenure_wire::etcd::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

const MEMBERS: usize = 3;
/// The number of clients that write while a member is being added.
const GROWTH_CLIENTS: usize = 16;
/// The [`Writer`] starts a put this often.
const WRITE_INTERVAL: Duration = Duration::from_millis(4);
/// How long the [`Writer`] waits for a response.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, clap::ValueEnum, PartialEq, Eq)]
enum Cell {
    /// Puts from 64 clients over the etcd API
    Put64,
    /// Puts from 256 clients over the etcd API
    Put256,
    /// Puts from 256 callers over the native stream, compared with 256 etcd clients
    Native,
    /// Linearizable gets from 64 clients over the etcd API
    Get64,
    /// From killing or freezing the leader to the next acknowledged write
    Failover,
    /// Longest gap between writes during a leadership transfer
    #[value(name = "handover")]
    LeadershipTransfer,
    /// A new member joins under a load of puts
    Growth,
    /// Leader changes under full load
    Elections,
}

/// Options that apply only to the three-member benchmarks.
#[derive(clap::Args)]
pub(crate) struct Settings {
    /// With three members: run only these cells, comma separated
    #[arg(long, value_enum, value_delimiter = ',')]
    cells: Vec<Cell>,
    /// With three members: how often to fail over and to transfer leadership
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// With three members: how many keys a new member must catch up with
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    growth_keys: u64,
    /// With three members: how long to watch for needless elections under full load
    #[arg(long, default_value = "60s", value_parser = duration)]
    load_duration: Duration,
}

impl Settings {
    pub(crate) fn is_filtered(&self) -> bool {
        !self.cells.is_empty()
    }
}

/// Measures the cells one by one. If a cell fails for one server, that result is missing from the
/// table, the remaining cells are still measured, and an error is returned.
pub(crate) async fn run(
    programs: &Programs,
    duration: Duration,
    settings: &Settings,
) -> Result<()> {
    let mut run = Run { programs, duration, settings, table: Table::default(), failed: false };
    for cell in <Cell as clap::ValueEnum>::value_variants() {
        if !settings.cells.is_empty() && !settings.cells.contains(cell) {
            continue;
        }

        // A steady load has a number of clients, and the factor by which Tenure should beat etcd.
        match cell {
            Cell::Put64 => {
                run.steady("put 256 B, 64 clients", 64, 4.0, async |_, t| load::put(t).await).await
            }
            Cell::Put256 => {
                run.steady("put 256 B, 256 clients", 256, 4.0, async |_, t| load::put(t).await)
                    .await
            }
            Cell::Native => run.steady("native put 256 B, 256 callers", 256, 6.0, native_put).await,
            Cell::Get64 => {
                run.steady("linearizable get, 64 clients", 64, 1.8, async |_, t| {
                    load::get(t).await
                })
                .await;
            }
            Cell::Failover => run.failover().await,
            Cell::LeadershipTransfer => run.transfer_leadership().await,
            Cell::Growth => run.growth().await,
            Cell::Elections => run.elections().await,
        }
    }

    run.table.print();
    ensure!(!run.failed, "some cells failed");
    Ok(())
}

/// Measures puts over Tenure's native API. etcd is measured over its own API.
async fn native_put(kind: Kind, target: &Target) -> Result<RunStats> {
    match kind {
        Kind::Tenure => native::put(target).await,
        Kind::Etcd => load::put(target).await,
    }
}

struct Run<'a> {
    programs: &'a Programs,
    duration: Duration,
    settings: &'a Settings,
    table: Table,
    failed: bool,
}

/// A cell's result for Tenure and for etcd; `None` where the measurement failed.
struct Both<T> {
    tenure: Option<T>,
    etcd: Option<T>,
}

impl<T> Both<T> {
    /// Extracts one metric from Tenure's and etcd's results.
    fn map(&self, metric: impl Fn(&T) -> f64) -> (f64, f64) {
        let of = |side: &Option<T>| side.as_ref().map_or(f64::NAN, &metric);
        (of(&self.tenure), of(&self.etcd))
    }
}

impl Run<'_> {
    /// Runs `measure` on a fresh Tenure cluster, then on a fresh etcd cluster.
    async fn both<T>(
        &mut self,
        cell: &str,
        measure: impl AsyncFn(&mut Cluster) -> Result<T>,
    ) -> Both<T> {
        let mut tenure = None;
        let mut etcd = None;
        for (kind, side) in [(Kind::Tenure, &mut tenure), (Kind::Etcd, &mut etcd)] {
            let measured = match Cluster::start(kind, self.programs, MEMBERS).await {
                Ok(mut cluster) => measure(&mut cluster).await,
                Err(e) => Err(e),
            };
            match measured {
                Ok(measured) => *side = Some(measured),
                Err(e) => {
                    eprintln!("{} {cell}: FAILED: {e:#}", kind.name());
                    self.failed = true;
                }
            }
        }
        Both { tenure, etcd }
    }

    /// Measures operations per CPU second, and latencies, under a steady load.
    async fn steady<F>(&mut self, name: &str, clients: usize, factor: f64, measure: F)
    where
        F: AsyncFn(Kind, &Target) -> Result<RunStats>,
    {
        let duration = self.duration;
        let both = self
            .both(name, async |cluster| {
                let target = filled(cluster, clients, duration, KEYS).await?;
                Ok(measure(cluster.kind, &target).await?.printed(cluster.name(), name))
            })
            .await;
        let (ours, theirs) = both.map(RunStats::per_cpu);
        self.table.at_least(name, PER_CPU, ours, theirs, factor);
        for (title, q) in [("p50", 0.5), ("p99", 0.99)] {
            let (ours, theirs) = both.map(|f| f.p(q));
            self.table.add(&format!("{name}: {title}"), "ms", ours, theirs);
        }
    }

    /// Measures how long writes pause when the leader fails.
    async fn failover(&mut self) {
        let rounds = self.settings.rounds;
        for fault in [Fault::Kill, Fault::Freeze] {
            let name = fault.name();
            let both = self
                .both(name, async |cluster| {
                    let mut times = Vec::new();
                    for round in 1..=rounds {
                        let time = fail_leader(cluster, fault).await?;
                        eprintln!("{} {name} {round}: {time:.0} ms", cluster.name());
                        times.push(time);
                    }
                    Ok(times)
                })
                .await;

            let label = format!("{name}: median of {rounds}");
            let (ours, theirs) = both.map(|times| median(times.clone()));
            match fault {
                Fault::Kill => self.table.below(&label, "ms", ours, theirs, 400.0),
                // Both systems must wait for their election timeout, so there is no goal.
                Fault::Freeze => self.table.add(&label, "ms", ours, theirs),
            }

            let (ours, theirs) = both.map(|times| least(times));
            self.table.add(&format!("{name}: shortest"), "ms", ours, theirs);
            let (ours, theirs) = both.map(|times| most(times));
            self.table.add(&format!("{name}: longest"), "ms", ours, theirs);
        }
    }

    /// Measures how long writes pause when the leader hands over, beside their usual longest pause.
    async fn transfer_leadership(&mut self) {
        let rounds = self.settings.rounds;
        for method in [TransferMethod::Stop, TransferMethod::Move] {
            let name = method.name();
            let both = self
                .both(name, async |cluster| {
                    let mut usual = Vec::new();
                    let mut gaps = Vec::new();
                    for round in 1..=rounds {
                        let WriteGap { before, during } =
                            transfer_leadership(cluster, method).await?;
                        eprintln!(
                            "{} {name} {round}: {during:.1} ms, before it {before:.1} ms",
                            cluster.name()
                        );
                        usual.push(before);
                        gaps.push(during);
                    }
                    Ok((usual, gaps))
                })
                .await;

            let (ours, theirs) = both.map(|(usual, _)| median(usual.clone()));
            self.table.add(
                &format!("{name}: silence in the second before, median"),
                "ms",
                ours,
                theirs,
            );

            // The goal is that no handover pauses writes for 20 ms.
            let (ours, theirs) = both.map(|(_, gaps)| median(gaps.clone()));
            self.table.below(
                &format!("{name}: silence, median of {rounds}"),
                "ms",
                ours,
                theirs,
                20.0,
            );
            let (ours, theirs) = both.map(|(_, gaps)| most(gaps));
            self.table.below(&format!("{name}: silence, longest"), "ms", ours, theirs, 20.0);
        }
    }

    /// Measures how long a new member takes to catch up under load, and how much it slows puts
    /// down.
    async fn growth(&mut self) {
        struct Growth {
            seconds: f64,
            p99_before: f64,
            p99_during: f64,
        }

        let programs = self.programs;
        let keys = self.settings.growth_keys;
        let duration = self.duration;
        let both = self
            .both("growth", async |cluster| {
                let target = filled(cluster, GROWTH_CLIENTS, duration, keys).await?;
                let before =
                    load::put(&target).await?.printed(cluster.name(), "put before the growth");

                let (during, took) = load::put_during(&target, cluster.grow(programs)).await?;
                let took = took?.as_secs_f64();
                let during = during.printed(cluster.name(), "put during the growth");
                eprintln!("{} growth: {took:.2} s", cluster.name());
                Ok(Growth { seconds: took, p99_before: before.p(0.99), p99_during: during.p(0.99) })
            })
            .await;

        // The goals: catch up within 15 s, and less than double the p99 latency meanwhile.
        let (ours, theirs) = both.map(|growth| growth.seconds);
        self.table.below(&format!("new member, {keys} keys: caught up"), "s", ours, theirs, 15.0);
        let (ours, theirs) = both.map(|growth| growth.p99_before);
        self.table.add(&format!("put p99 before it, {GROWTH_CLIENTS} clients"), "ms", ours, theirs);
        let (ours, theirs) = both.map(|growth| growth.p99_during / growth.p99_before);
        self.table.below("put p99 during it / before it", "ratio", ours, theirs, 2.0);
    }

    async fn elections(&mut self) {
        let duration = self.settings.load_duration;
        let both = self
            .both("elections", async |cluster| {
                let target = filled(cluster, 256, duration, KEYS).await?;
                // Wait before reading the baseline: the metrics may be a second old, and the
                // initial election must not count.
                tokio::time::sleep(Duration::from_secs(3)).await;
                let before = cluster.elections().await?;
                load::put(&target).await?.printed(cluster.name(), "full load");
                let after = cluster.elections().await?;
                eprintln!("{} elections before and after: {before:?}, {after:?}", cluster.name());
                Ok(after.since(&before))
            })
            .await;
        let (ours, theirs) = both.map(|changes| *changes);
        let name = format!("changes of leader in {} s of full load", duration.as_secs());
        self.table.below(&name, "changes", ours, theirs, 0.0);
    }
}

/// The number of distinct keys in every benchmark except `Growth`.
const KEYS: u64 = 10_000;

/// Writes the initial keys, and returns the [`Target`] for the workload.
async fn filled(
    cluster: &mut Cluster,
    clients: usize,
    duration: Duration,
    keys: u64,
) -> Result<Target> {
    let leader = cluster.leader().await?;
    load::fill(&cluster.endpoint(leader), keys, 256).await?;
    cluster.wait_until_caught_up().await?;
    Ok(Target {
        endpoints: cluster.endpoints(),
        pids: cluster.pids(),
        clients,
        duration,
        value_bytes: 256,
        keys,
    })
}

fn least(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::min)
}

fn most(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::max)
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// How the leader fails.
#[derive(Clone, Copy)]
enum Fault {
    /// The process dies, and the kernel closes its connections.
    Kill,
    /// The process stops, and its connections stay open, as when its machine hangs.
    Freeze,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9 of the leader",
            Self::Freeze => "SIGSTOP of the leader",
        }
    }
}

/// Returns the milliseconds from the fault to the first acknowledgement of a write that started
/// after it. The writer alternates between the two other members. Afterwards, the old leader
/// rejoins the cluster.
async fn fail_leader(cluster: &mut Cluster, fault: Fault) -> Result<f64> {
    let leader = cluster.leader().await?;
    let mut survivors = cluster.endpoints();
    survivors.remove(leader);
    let mut writer = Writer::start(&survivors).await?;
    tokio::time::sleep(Duration::from_millis(500)).await;

    let began = Instant::now();
    match fault {
        Fault::Kill => {
            cluster.signal(leader, Signal::KILL)?;
            cluster.wait_for_end(leader).await?;
        }
        Fault::Freeze => cluster.freeze(leader)?,
    }
    let acknowledged = writer.first_begun_after(Instant::now()).await?;
    drop(writer);

    match fault {
        Fault::Kill => cluster.restart(leader).await?,
        Fault::Freeze => {
            cluster.signal(leader, Signal::CONT)?;
            cluster.wait_until_caught_up().await?;
        }
    }
    Ok(ms(acknowledged - began))
}

/// How a leadership transfer is triggered.
#[derive(Clone, Copy)]
enum TransferMethod {
    /// Send SIGTERM to the leader.
    Stop,
    /// Call `MoveLeader`.
    Move,
}

impl TransferMethod {
    fn name(self) -> &'static str {
        match self {
            Self::Stop => "SIGTERM of the leader",
            Self::Move => "MoveLeader",
        }
    }
}

/// The longest gap between acknowledged writes, in milliseconds.
struct WriteGap {
    before: f64,
    during: f64,
}

/// Transfers leadership once, while a writer uses a member that keeps running.
async fn transfer_leadership(cluster: &mut Cluster, method: TransferMethod) -> Result<WriteGap> {
    let leader = cluster.leader().await?;
    let other = (leader + 1) % MEMBERS;

    // After a warm-up, write undisturbed for a while, to learn the usual gap between writes.
    let mut writer = Writer::start(&[cluster.endpoint(other)]).await?;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let steady = Instant::now();
    tokio::time::sleep(Duration::from_millis(800)).await;

    let began = Instant::now();
    match method {
        TransferMethod::Stop => {
            cluster.signal(leader, Signal::TERM)?;
            cluster.wait_for_end(leader).await?;
        }
        TransferMethod::Move => cluster.move_leader(leader, other).await?,
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let ended = Instant::now();
    let acknowledged = writer.acknowledged();
    drop(writer);

    // Make the cluster whole again for the next round.
    match method {
        TransferMethod::Stop => cluster.restart(leader).await?,
        TransferMethod::Move => cluster.wait_until_caught_up().await?,
    }
    ensure!(cluster.leader().await? != leader, "the leader still leads");

    let before = longest_gap(&acknowledged, steady, began);
    let during = longest_gap(&acknowledged, began, ended);
    Ok(WriteGap { before: ms(before), during: ms(during) })
}

/// Starts a put every [`WRITE_INTERVAL`], round robin over the endpoints. It does not wait for
/// earlier puts, so a hanging put does not hide the length of an outage.
struct Writer {
    acks: mpsc::UnboundedReceiver<Ack>,
    task: tokio::task::JoinHandle<()>,
}

struct Ack {
    begun: Instant,
    at: Instant,
}

impl Writer {
    /// Sends a put every `WRITE_INTERVAL`, to the endpoints in turn, and records when each is
    /// acknowledged.
    async fn start(endpoints: &[String]) -> Result<Self> {
        let mut connections = Vec::new();
        for endpoint in endpoints {
            connections.push(Rpc::connect(endpoint).await?);
        }

        let (sender, acks) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(WRITE_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for n in 0..=usize::MAX {
                ticks.tick().await;

                // Each put has its own task, so that a stalled put does not delay the next.
                let mut rpc = connections[n % connections.len()].clone();
                let sender = sender.clone();
                tokio::spawn(async move {
                    let put = pb::PutRequest {
                        key: key(n as u64).into(),
                        value: "1".into(),
                        ..Default::default()
                    };
                    let begun = Instant::now();
                    // A failed put is not acknowledged, so it lengthens the measured gap.
                    if let Ok(Ok(_)) =
                        tokio::time::timeout(WRITE_TIMEOUT, rpc.undecoded(&put)).await
                    {
                        let _ = sender.send(Ack { begun, at: Instant::now() });
                    }
                });
            }
        });
        Ok(Self { acks, task })
    }

    /// The time of the first acknowledgement of a write that was started after `moment`.
    async fn first_begun_after(&mut self, moment: Instant) -> Result<Instant> {
        let wait = async {
            loop {
                let ack = self.acks.recv().await.context("the writer ended")?;
                if ack.begun > moment {
                    return anyhow::Ok(ack.at);
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait)
            .await
            .context("no write was acknowledged in a minute")?
    }

    /// The times of all acknowledgements so far, in order.
    fn acknowledged(&mut self) -> Vec<Instant> {
        let mut all: Vec<Instant> =
            std::iter::from_fn(|| self.acks.try_recv().ok()).map(|a| a.at).collect();
        all.sort();
        all
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The longest time without an acknowledgement between `from` and `to`. A gap that started before
/// `from` is measured from its start.
fn longest_gap(acknowledged: &[Instant], from: Instant, to: Instant) -> Duration {
    let mut last = acknowledged.iter().copied().filter(|at| *at <= from).max().unwrap_or(from);
    let mut longest = Duration::ZERO;
    for at in acknowledged.iter().copied().filter(|at| *at > from && *at < to).chain([to]) {
        longest = longest.max(at - last);
        last = at;
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_runs_from_one_ack_to_the_next() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let check = |acks: &[u64], from: u64, to: u64, expected: u64| {
            let acks: Vec<Instant> = acks.iter().map(|ms| at(*ms)).collect();
            assert_eq!(longest_gap(&acks, at(from), at(to)), Duration::from_millis(expected));
        };
        check(&[10, 20, 30, 90, 100], 25, 105, 60);
        // The gap that contains `from` is measured from its start.
        check(&[10, 90, 100], 25, 105, 80);
        // The time after the last acknowledgement is a gap too.
        check(&[10, 20, 30], 25, 500, 470);
        check(&[], 25, 500, 475);
        // Gaps outside the interval are ignored.
        check(&[10, 200, 210, 220, 900], 205, 225, 10);
    }
}
