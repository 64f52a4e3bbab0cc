//! Compares one Tenure member with one etcd member, for docs/operating/performance.md.

use crate::load::{self, Target};
use crate::measure::{RunStats, cpu_seconds};
use crate::member::{Directory, Kind, Member, Programs};
use crate::native;
use crate::table::{PER_CPU, Table, median};
use anyhow::{Result, ensure};
use std::io::{Read as _, Seek as _, Write as _};
use std::time::{Duration, Instant};

/// Measures the groups of rows whose name contains one of `only`; all groups if that is empty.
pub(crate) async fn run(programs: &Programs, duration: Duration, only: &[String]) -> Result<()> {
    let wants =
        |group: &str| only.is_empty() || only.iter().any(|part| group.contains(part.as_str()));

    let mut table = Table::default();
    if wants("empty") {
        empty(&mut table, programs).await?;
    }
    if wants("put1") {
        single_puts(&mut table, programs, duration).await?;
    }
    if wants("put64") {
        puts(&mut table, programs, 64, duration).await?;
    }
    if wants("put256") {
        let etcd = puts(&mut table, programs, 256, duration).await?;
        native_puts(&mut table, programs, &etcd, duration).await?;
    }
    if wants("get64") {
        gets(&mut table, programs, duration).await?;
    }
    if wants("get256") || wants("range") {
        reads(&mut table, programs, duration).await?;
    }
    if wants("lock") {
        locks(&mut table, programs, duration).await?;
    }
    if wants("watch") {
        watches(&mut table, programs, duration).await?;
    }
    if wants("lease") {
        leases(&mut table, programs, duration).await?;
    }
    if wants("million") {
        million(&mut table, programs, duration).await?;
    }

    table.print();
    Ok(())
}

/// Runs `measure` on a fresh server of each kind. Returns Tenure's result first, then etcd's.
async fn both<T>(
    programs: &Programs,
    mut measure: impl AsyncFnMut(&mut Member) -> Result<T>,
) -> Result<(T, T)> {
    let ours = measure(&mut Member::start(Kind::Tenure, programs).await?).await?;
    let theirs = measure(&mut Member::start(Kind::Etcd, programs).await?).await?;
    Ok((ours, theirs))
}

fn target(member: &Member, clients: usize, duration: Duration) -> Target {
    Target {
        endpoints: vec![member.endpoint()],
        pids: vec![member.pid()],
        clients,
        duration,
        value_bytes: 256,
        keys: 10_000,
    }
}

/// Measures puts on a fresh server of each kind. Returns Tenure's result first, then etcd's.
async fn measure_puts(
    programs: &Programs,
    clients: usize,
    duration: Duration,
) -> Result<(RunStats, RunStats)> {
    let name = format!("put, {clients} clients");
    both(programs, async |member| {
        load::fill(&member.endpoint(), 10_000, 256).await?;
        Ok(load::put(&target(member, clients, duration)).await?.printed(member.name(), &name))
    })
    .await
}

/// Compares the latency of one client's puts.
async fn single_puts(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    let (ours, theirs) = measure_puts(programs, 1, duration).await?;

    // No durable put can be faster than one sync and one round trip.
    let floor = sync_ms()? + round_trip_ms()?;
    eprintln!("one fdatasync plus one loopback round trip: {floor:.3} ms");
    table.below("put p50, 1 client (floor x 1.5)", "ms", ours.p(0.5), theirs.p(0.5), floor * 1.5);
    Ok(())
}

/// Compares puts from many clients, and returns etcd's result. A row's last argument is its goal.
async fn puts(
    table: &mut Table,
    programs: &Programs,
    clients: usize,
    duration: Duration,
) -> Result<RunStats> {
    let (ours, theirs) = measure_puts(programs, clients, duration).await?;

    let name = format!("put 256 B, {clients} clients");
    table.at_least(&name, PER_CPU, ours.per_cpu(), theirs.per_cpu(), 4.0);
    table.at_most(&format!("put p99, {clients} clients"), "ms", ours.p(0.99), theirs.p(0.99), 1.0);
    Ok(theirs)
}

/// etcd has no native API, so this compares with its ordinary puts from 256 clients.
async fn native_puts(
    table: &mut Table,
    programs: &Programs,
    etcd: &RunStats,
    duration: Duration,
) -> Result<()> {
    let member = Member::start(Kind::Tenure, programs).await?;
    load::fill(&member.endpoint(), 10_000, 256).await?;
    let native = native::put(&target(&member, 256, duration))
        .await?
        .printed("tenure", "native put, 256 callers");

    table.at_least("native put 256 B, 256 callers", PER_CPU, native.per_cpu(), etcd.per_cpu(), 8.0);
    Ok(())
}

/// Compares gets from 64 clients by the work done per second of server CPU time.
async fn gets(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    let name = "linearizable get, 64 clients";
    let (ours, theirs) = both(programs, async |member| {
        load::fill(&member.endpoint(), 10_000, 256).await?;
        Ok(load::get(&target(member, 64, duration)).await?.printed(member.name(), name).per_cpu())
    })
    .await?;

    table.at_least(name, PER_CPU, ours, theirs, 3.0);
    Ok(())
}

/// Like [`gets`], for 256 clients and for large ranges.
async fn reads(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    struct PerCpu {
        get256: f64,
        range: f64,
        native: f64,
    }

    let (ours, theirs) = both(programs, async |member| {
        load::fill(&member.endpoint(), 10_000, 256).await?;

        let name = member.name();
        let get256 =
            load::get(&target(member, 256, duration)).await?.printed(name, "get, 256 clients");
        let range = load::range(&target(member, 1, duration), 10_000)
            .await?
            .printed(name, "range of 10,000 keys");
        let native = match member.kind {
            Kind::Tenure => native::get(&target(member, 256, duration))
                .await?
                .printed(name, "native get, 256 callers"),
            // etcd has no native API, so its ordinary gets are the comparison.
            Kind::Etcd => get256.clone(),
        };
        Ok(PerCpu { get256: get256.per_cpu(), range: range.per_cpu(), native: native.per_cpu() })
    })
    .await?;

    // The last argument is the goal: the factor by which Tenure should beat etcd.
    table.at_least("linearizable get, 256 clients", PER_CPU, ours.get256, theirs.get256, 1.8);
    table.at_least("range of 10,000 keys", "keys/server CPU s", ours.range, theirs.range, 4.0);
    table.at_least("native get, 256 callers", PER_CPU, ours.native, theirs.native, 8.0);
    Ok(())
}

/// Compares native locks with etcd's two kinds: the recipe of its Go client, and its lock service.
async fn locks(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    struct LockStats {
        recipe: f64,
        alone: f64,
        contended: f64,
        fairness: f64,
    }

    let (ours, theirs) = both(programs, async |member| {
        let name = member.name();
        let one = target(member, 1, duration);
        let many = target(member, 64, duration);

        let recipe = load::recipe_mutex(&one, load::Locks::PerClient)
            .await?
            .printed(name, "mutex recipe, 1 client");
        let (alone, contended) = match member.kind {
            Kind::Tenure => (
                native::lock(&one, load::Locks::PerClient)
                    .await?
                    .printed(name, "native lock, 1 client"),
                native::lock(&many, load::Locks::Shared)
                    .await?
                    .printed(name, "native lock, 64 contenders"),
            ),
            Kind::Etcd => (
                recipe.clone(),
                load::lock_rpc(&many).await?.printed(name, "lock RPC, 64 contenders"),
            ),
        };

        // Fairness compares the contenders that got the lock most and least often.
        let (most, least) = contended.fairness.unwrap_or((0, 0));
        Ok(LockStats {
            recipe: recipe.rate(),
            alone: alone.rate(),
            contended: contended.rate(),
            fairness: most as f64 / least.max(1) as f64,
        })
    })
    .await?;

    // The last argument is the goal: a factor over etcd, or for fairness an upper limit.
    table.at_least("etcd mutex recipe, 1 client", "pairs/s", ours.recipe, theirs.recipe, 1.0);
    table.at_least("lock acquire + release, 1 client", "pairs/s", ours.alone, theirs.alone, 2.5);
    table.at_least("one lock, 64 contenders", "handoffs/s", ours.contended, theirs.contended, 4.0);
    table.below("one lock, fairness max/min", "ratio", ours.fairness, theirs.fairness, 1.1);
    Ok(())
}

async fn watches(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    let name = "10,000 watchers of one key";
    let (ours, theirs) = both(programs, async |member| {
        Ok(load::watch_fan_out(&target(member, 1, duration), 10_000)
            .await?
            .printed(member.name(), name)
            .per_cpu())
    })
    .await?;
    table.at_least(name, "events/server CPU s", ours, theirs, 2.0);
    Ok(())
}

async fn leases(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    let duration = duration.max(Duration::from_secs(10));
    let (ours, theirs) = both(programs, async |member| {
        let before = member.rss_mib()?;
        let stats = load::leases(&target(member, 1, duration), 100_000, 120).await?;
        let stats = stats.printed(member.name(), "100,000 leases kept alive");
        ensure!(stats.errors == 0, "{} leases were lost", stats.errors);
        let cores = stats.server_cpu_seconds.unwrap_or(f64::NAN) / stats.seconds;
        Ok([cores, member.rss_mib()? - before])
    })
    .await?;
    table.at_most("100,000 leases kept alive: processor", "cores", ours[0], theirs[0], 0.5);
    table.at_most("100,000 leases kept alive: added memory", "MiB", ours[1], theirs[1], 0.5);
    Ok(())
}

async fn million(table: &mut Table, programs: &Programs, duration: Duration) -> Result<()> {
    let (ours, theirs) = both(programs, async |member| {
        let seconds = load::fill(&member.endpoint(), 1_000_000, 256).await?;
        let rss = member.rss_mib()?;
        eprintln!("{} a million keys: loaded in {seconds:.1} s, {rss:.0} MiB", member.name());
        member.restart(&[]).await?;
        let restart = member.first_write.as_secs_f64();
        if member.kind == Kind::Tenure {
            snapshot_under_load(table, member, duration).await?;
        }
        Ok([rss, restart])
    })
    .await?;
    table.at_most("a million keys of 256 B: resident memory", "MiB", ours[0], theirs[0], 0.55);
    table.at_most("a million keys: restart to first write", "s", ours[1], theirs[1], 0.5);
    Ok(())
}

/// Measures tail latency of puts, first without snapshots and then during back-to-back snapshots of
/// a million keys.
async fn snapshot_under_load(
    table: &mut Table,
    member: &mut Member,
    duration: Duration,
) -> Result<()> {
    let duration = duration.max(Duration::from_secs(8));
    let usual = load::put(&target(member, 16, duration))
        .await?
        .printed("tenure", "put, 16 clients")
        .p(0.999);
    member.restart(&["--snapshot-log-bytes", "8MiB"]).await?;
    let during = load::put(&target(member, 16, duration))
        .await?
        .printed("tenure", "put while a snapshot is taken")
        .p(0.999);
    let name = "put p99.9 during a snapshot (usual in the column of etcd)";
    table.below(name, "ms", during, usual, usual + 20.0);
    Ok(())
}

async fn empty(table: &mut Table, programs: &Programs) -> Result<()> {
    let ours = empty_server(Kind::Tenure, programs).await?;
    let theirs = empty_server(Kind::Etcd, programs).await?;
    table.below("empty: start to first write", "ms", ours[0], theirs[0], 12.0);
    table.below("empty: resident memory", "MiB", ours[1], theirs[1], 20.0);
    table.below("empty: idle processor", "% of a core", ours[2], theirs[2], 0.3);
    Ok(())
}

/// Measures the startup time, memory and idle CPU time of an empty server.
async fn empty_server(kind: Kind, programs: &Programs) -> Result<[f64; 3]> {
    let mut starts = Vec::new();
    for _ in 0..5 {
        starts.push(Member::start(kind, programs).await?.first_write.as_secs_f64() * 1e3);
    }
    let member = Member::start(kind, programs).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = cpu_seconds(member.pid())?;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let idle_percent = (cpu_seconds(member.pid())? - before) * 10.0;
    Ok([median(starts), member.rss_mib()?, idle_percent])
}

/// Measures a synced write of one block. This plus a network round trip is the minimum latency of a
/// durable write.
fn sync_ms() -> Result<f64> {
    let directory = Directory::new("floor")?;
    let mut file = std::fs::OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .open(directory.path().join("f"))?;
    file.write_all(&vec![0; 1 << 20])?;
    file.sync_all()?;
    let mut times = Vec::new();
    for i in 0..1000u64 {
        file.seek(std::io::SeekFrom::Start(i % 256 * 4096))?;
        let began = Instant::now();
        file.write_all(&[i as u8; 4096])?;
        file.sync_data()?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

/// Measures a TCP round trip on loopback, in milliseconds.
fn round_trip_ms() -> Result<f64> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let echo = std::thread::spawn(move || -> std::io::Result<()> {
        let (mut member, _) = listener.accept()?;
        member.set_nodelay(true)?;
        let mut buffer = [0; 256];
        loop {
            member.read_exact(&mut buffer)?;
            member.write_all(&buffer)?;
        }
    });

    let mut socket = std::net::TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    let mut buffer = [7; 256];
    let mut times = Vec::new();
    for _ in 0..2000 {
        let began = Instant::now();
        socket.write_all(&buffer)?;
        socket.read_exact(&mut buffer)?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }

    // Closing the socket ends the echo thread, with an error that is expected.
    drop(socket);
    let _ = echo.join();
    Ok(median(times))
}
