//! `tenure-bench languages`: compares our client for each language with that language's usual Redis
//! client.
//!
//! The benchmark programs are in the clients' directories (`bench.py`, `bench.ts`, `cmd/bench`),
//! and each measures both clients. This module starts the two servers, both set to sync every
//! write.

use crate::peers::servers::{Engine, Server};
use crate::{TenureArg, duration};
use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use std::process::Command;
use std::time::Duration;

const CALLS: [&str; 4] = ["put", "lock", "once", "get"];

#[derive(clap::Args)]
pub(crate) struct LanguagesArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long each call is measured, in whole seconds
    #[arg(long, default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// Numbers of concurrent callers to measure, comma separated
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    clients: Vec<usize>,
    /// Only measure this call
    #[arg(long, value_parser = CALLS)]
    only: Option<String>,
    /// A language, and the command that measures its clients
    #[arg(required = true, value_name = "NAME=COMMAND", value_parser = program)]
    programs: Vec<(String, String)>,
}

fn program(text: &str) -> Result<(String, String)> {
    let (name, command) = text.split_once('=').context("write it as NAME=COMMAND")?;
    Ok((name.to_owned(), command.to_owned()))
}

/// The result that a benchmark program prints for each kind of call.
#[derive(Deserialize)]
struct Measurement {
    peer: String,
    work: String,
    per_second: f64,
    p50_ms: f64,
}

/// Runs each language's benchmark program against new servers, and prints a row for each call.
pub(crate) async fn run(args: LanguagesArgs) -> Result<()> {
    let program = args.tenure.program()?;
    let calls = args.only.as_deref().map_or(CALLS.to_vec(), |call| vec![call]);
    let filter = args.only.as_ref().map_or(String::new(), |call| format!(" --only {call}"));

    println!(
        "| client | callers | call | Tenure, calls/s | Redis, calls/s | factor | Tenure, p50 ms | \
         Redis, p50 ms |"
    );
    println!("|---|---|---|---|---|---|---|---|");

    for (language, command) in &args.programs {
        for &clients in &args.clients {
            let tenure = Server::start(Engine::Tenure, &program).await?;
            let redis = Server::start(Engine::Redis, &program).await?;

            let line = format!(
                "exec {command} --tenure 127.0.0.1:{} --redis 127.0.0.1:{} --clients {clients} \
                 --seconds {}{filter}",
                tenure.port,
                redis.port,
                args.duration.as_secs().max(1)
            );
            let output = Command::new("sh").args(["-c", &line]).output()?;
            let stdout = String::from_utf8_lossy(&output.stdout);
            ensure!(
                output.status.success(),
                "{line}: {}{stdout}",
                String::from_utf8_lossy(&output.stderr)
            );

            // The program prints a line of JSON for each server and call.
            let measurements: Vec<Measurement> = stdout
                .lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()
                .with_context(|| line.clone())?;

            for &work in &calls {
                let find = |peer: &str| {
                    measurements.iter().find(|row| row.peer == peer && row.work == work)
                };
                let (Some(ours), Some(theirs)) = (find("tenure"), find("redis")) else {
                    anyhow::bail!("{line}: it did not measure each {work}: {stdout}")
                };
                println!(
                    "| {language} | {clients} | {work} | {:.0} | {:.0} | {:.1} | {:.2} | {:.2} |",
                    ours.per_second,
                    theirs.per_second,
                    theirs.per_second / ours.per_second,
                    ours.p50_ms,
                    theirs.p50_ms
                );
            }
        }
    }
    Ok(())
}
