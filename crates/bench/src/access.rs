//! `tenure-bench access`: the per-request cost of TLS and authentication.
//!
//! Each client has its own connection, so requests share nothing. The setups are measured round
//! robin, and the table shows the best round of each, because other load on the machine can only
//! slow a round down.

use crate::load::{Load, Rng, Target, closed_loop, key};
use crate::measure::RunStats;
use crate::member::{Directory, free_port};
use crate::peers::servers::Server;
use crate::{TenureArg, duration};
use anyhow::{Result, ensure};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tenure_client::{Client, ClientOptions, TlsOptions};

const CLIENTS: usize = 64;
const PASSWORD: &str = "bench's password";

#[derive(clap::Args)]
pub(crate) struct AccessArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each table cell in each round
    #[arg(long, default_value = "3s", value_parser = duration)]
    duration: Duration,
    /// How many times each table cell is measured
    #[arg(long, default_value_t = 4)]
    rounds: usize,
}

#[derive(Clone, Copy)]
struct Setup {
    name: &'static str,
    tls: bool,
    users: bool,
}

const SETUPS: [Setup; 4] = [
    Setup { name: "plain text, no users", tls: false, users: false },
    Setup { name: "TLS", tls: true, users: false },
    Setup { name: "users", tls: false, users: true },
    Setup { name: "TLS and users", tls: true, users: true },
];

/// Measures puts in each setup, from one client and from many, and prints the best rounds.
pub(crate) async fn run(args: AccessArgs) -> Result<()> {
    let program = args.tenure.program()?;

    // For each setup, the results with one client and with many, from the round with the least CPU
    // time per put.
    let mut best: [Option<(RunStats, RunStats)>; SETUPS.len()] = Default::default();
    for round in 0..args.rounds.max(1) {
        for (setup, best) in SETUPS.iter().zip(&mut best) {
            let server = serve(&program, *setup).await?;
            let one = puts(&server, *setup, 1, args.duration).await?;
            let many = puts(&server, *setup, CLIENTS, args.duration).await?;
            eprintln!(
                "round {}, {}: 1 client: {one}; {CLIENTS} clients: {many}",
                round + 1,
                setup.name
            );

            let is_cheapest = best
                .as_ref()
                .is_none_or(|(_, previous)| many.server_us_per_op() < previous.server_us_per_op());
            if is_cheapest {
                *best = Some((one, many));
            }
        }
    }

    println!(
        "| setup | put p50 ms, 1 client | puts/s, {CLIENTS} clients | p50 ms | server us/put |"
    );
    println!("|---|---|---|---|---|");
    for (setup, (one, many)) in SETUPS.iter().zip(best.iter().flatten()) {
        let rate = many.rate();
        let cost = many.server_us_per_op();
        println!(
            "| {} | {:.2} | {rate:.0} | {:.2} | {cost:.1} |",
            setup.name,
            one.p(0.5),
            many.p(0.5)
        );
    }
    Ok(())
}

/// Runs puts with TLS and a login, without measuring them.
pub(crate) async fn train(program: &Path, duration: Duration) -> Result<()> {
    let [.., with_both] = SETUPS;
    let server = serve(program, with_both).await?;
    for clients in [1, 4] {
        // Each client first logs in, which is slow on purpose.
        puts(&server, with_both, clients, 4 * duration).await?;
    }
    server.stop().await
}

/// Starts a server with the setup's TLS and users, and waits until it accepts writes.
async fn serve(program: &Path, setup: Setup) -> Result<Server> {
    let directory = Directory::new("access")?;
    let port = free_port()?;
    let password = directory.path().join("password");
    std::fs::write(&password, PASSWORD)?;

    let mut command = Command::new(program);
    command
        .args(["serve", "--listen", &format!("127.0.0.1:{port}"), "--data-dir"])
        .arg(directory.path().join("data"));
    command.args(setup.tls.then_some("--auto-tls"));
    let server = Server::launch("tenure", command, directory, port).await?;

    // Wait until the new member has become leader.
    Client::with_options(endpoint(&server, setup), options(setup, false))?.put("ready", "").await?;

    if setup.users {
        let file = password.display().to_string();
        for words in [
            &["user", "add", "root", "--password-file", &file][..],
            &["role", "add", "app"],
            &["role", "grant", "app", "read,write", "keys", "--prefix", "bench/"],
            &["user", "add", "app", "--role", "app", "--password-file", &file],
            &["access", "enable"],
        ] {
            let mut command = Command::new(program);
            command.arg("--endpoints").arg(endpoint(&server, setup)[0].as_str()).args(words);
            let output =
                command.args(setup.tls.then_some("--insecure-skip-tls-verify")).output()?;
            ensure!(
                output.status.success(),
                "tenure {}: {}",
                words.join(" "),
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }
    Ok(server)
}

fn endpoint(server: &Server, setup: Setup) -> [String; 1] {
    [format!("{}://127.0.0.1:{}", if setup.tls { "https" } else { "http" }, server.port)]
}

fn options(setup: Setup, as_user: bool) -> ClientOptions {
    let options = ClientOptions::default();
    let options =
        if setup.tls { options.tls(TlsOptions::default().danger_skip_verify()) } else { options };
    if as_user { options.user("app", PASSWORD) } else { options }
}

struct Putter {
    client: Client,
    numbers: Rng,
}

impl Load for Putter {
    async fn operate(&mut self) -> Result<()> {
        self.client.put(key(self.numbers.next() % 10_000), vec![b'x'; 256]).await?;
        Ok(())
    }
}

async fn puts(
    server: &Server,
    setup: Setup,
    clients: usize,
    duration: Duration,
) -> Result<RunStats> {
    let mut connected = Vec::new();
    for number in 0..clients as u64 {
        let client = Client::with_options(endpoint(server, setup), options(setup, setup.users))?;
        connected.push(Putter { client, numbers: Rng::new(number + 1) });
    }
    let target = Target {
        endpoints: Vec::new(),
        pids: server.pids()?,
        clients,
        duration,
        value_bytes: 256,
        keys: 0,
    };
    closed_loop(&target, connected).await
}
