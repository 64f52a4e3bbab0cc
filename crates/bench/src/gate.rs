//! `tenure-bench gate`: compares Tenure's proxy with nginx, in front of the same application.
//!
//! The application is another nginx that responds immediately, so only the proxies are measured.
//! nginx runs in its usual setup, with keep-alive connections to the application and one worker per
//! core. For requests with a key, a second nginx opens a new connection each time, as the gate
//! must.

use crate::load::{Load, Target, closed_loop};
use crate::measure::RunStats;
use crate::member::{Directory, free_port};
use crate::peers::servers::{Server, find};
use crate::{TenureArg, duration};
use anyhow::{Context as _, Result, ensure};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

#[derive(clap::Args)]
pub(crate) struct GateArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each table cell
    #[arg(long, default_value = "4s", value_parser = duration)]
    duration: Duration,
}

/// The kind of request that each client sends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Get,
    /// A POST of 256 bytes.
    Post,
    /// A POST with a new idempotency key each time. nginx just forwards the key.
    KeyedPost,
}

const CELLS: [(RequestKind, usize, &str); 4] = [
    (RequestKind::Get, 64, "GET, 64 clients"),
    (RequestKind::Post, 64, "POST, 64 clients"),
    (RequestKind::KeyedPost, 1, "POST with a key, 1 client"),
    (RequestKind::KeyedPost, 64, "POST with a key, 64 clients"),
];

pub(crate) async fn run(args: GateArgs) -> Result<()> {
    let tenure = args.tenure.program()?;
    let application = nginx("application", None, false).await?;
    println!("| work | proxy | requests/s | p50 ms | p99 ms | proxy us/request | per proxy CPU s |");
    println!("|---|---|---|---|---|---|---|");
    for (work, clients, name) in CELLS {
        let through_nginx = async |reuses| {
            measure(&nginx("nginx", Some(application.port), reuses).await?, work, clients, args.duration).await
        };
        let theirs = through_nginx(true).await?;
        print(name, "nginx", &theirs);
        if work == RequestKind::KeyedPost {
            print(name, "nginx, new connections", &through_nginx(false).await?);
        }
        let records = free_port()?;
        let gate = gate(&tenure, application.port, records).await?;
        let ours = measure(&gate, work, clients, args.duration).await?;
        print(name, "tenure gate", &ours);
        match work {
            RequestKind::KeyedPost => {
                let (more, sync) = (ours.p(0.5) - theirs.p(0.5), sync_time(records).await?);
                eprintln!(
                    "{name}: p50 {more:.2} ms more than nginx; a sync takes {sync:.2} ms: {:.1} syncs",
                    more / sync
                );
                eprintln!("{name}: {:.1} times the processor time of nginx", theirs.per_cpu() / ours.per_cpu());
            }
            _ => eprintln!("{name}: {:.2}x nginx per CPU second", ours.per_cpu() / theirs.per_cpu()),
        }
    }
    Ok(())
}

fn print(work: &str, proxy: &str, it: &RunStats) {
    eprintln!("{proxy} {work}: {it}");
    let (p50, p99) = (it.p(0.5), it.p(0.99));
    println!(
        "| {work} | {proxy} | {:.0} | {p50:.2} | {p99:.2} | {:.1} | {:.0} |",
        it.rate(),
        it.server_us_per_op(),
        it.per_cpu()
    );
}

/// Starts an nginx that either responds directly or proxies everything to `upstream`. With
/// `reuses`, it keeps its upstream connections open.
async fn nginx(name: &'static str, upstream: Option<u16>, reuses: bool) -> Result<Server> {
    let program = find("nginx").context("nginx is not installed: apt-get install nginx-light")?;
    let (directory, port) = (Directory::new(name)?, free_port()?);
    let location = match upstream {
        None => "return 200 \"done\\n\";".to_owned(),
        Some(_) => "proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection \"\";".to_owned(),
    };
    let idle = if reuses { "keepalive 64;" } else { "" };
    let upstream =
        upstream.map_or_else(String::new, |port| format!("upstream app {{ server 127.0.0.1:{port}; {idle} }}"));
    let mut config = String::new();
    write!(
        config,
        "daemon off; worker_processes auto; pid {0}/pid; error_log {0}/errors warn; events {{ worker_connections 1024; }}\n\
         http {{ access_log off; keepalive_requests 1000000000; client_body_temp_path {0}/body; proxy_temp_path {0}/proxy;\n\
         fastcgi_temp_path {0}/f; uwsgi_temp_path {0}/u; scgi_temp_path {0}/s;\n\
         {upstream}\nserver {{ listen 127.0.0.1:{port}; location / {{ {location} }} }} }}\n",
        directory.path().display()
    )?;
    let file = directory.path().join("nginx.conf");
    std::fs::write(&file, config)?;
    let mut command = Command::new(program);
    command.arg("-p").arg(directory.path()).arg("-c").arg(&file);
    Server::launch(name, command, directory, port).await
}

async fn gate(program: &PathBuf, upstream: u16, records: u16) -> Result<Server> {
    let (directory, port) = (Directory::new("gate")?, free_port()?);
    let mut command = Command::new(program);
    command.args(["gate", &format!("http://127.0.0.1:{upstream}"), "--listen", &format!("127.0.0.1:{port}")]);
    command
        .args(["--records-listen", &format!("127.0.0.1:{records}"), "--data-dir"])
        .arg(directory.path().join("data"));
    Server::launch("tenure gate", command, directory, port).await
}

async fn measure(proxy: &Server, work: RequestKind, clients: usize, duration: Duration) -> Result<RunStats> {
    let mut connected = Vec::new();
    for number in 0..clients {
        connected.push(Http::connect(proxy.port, work, number).await?);
    }
    let target = Target { endpoints: Vec::new(), pids: proxy.pids()?, clients, duration, value_bytes: 256, keys: 0 };
    closed_loop(&target, connected).await
}

/// A connection that sends the same HTTP request repeatedly.
struct Http {
    stream: BufReader<TcpStream>,
    work: RequestKind,
    number: usize,
    sent: u64,
    line: String,
}

impl Http {
    async fn connect(port: u16, work: RequestKind, number: usize) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), work, number, sent: 0, line: String::new() })
    }
}

impl Load for Http {
    async fn operate(&mut self) -> Result<()> {
        self.sent += 1;
        let body = "x".repeat(256);
        let request = match self.work {
            RequestKind::Get => "GET /orders HTTP/1.1\r\nHost: shop\r\nAccept: */*\r\n\r\n".to_owned(),
            RequestKind::Post => format!("POST /orders HTTP/1.1\r\nHost: shop\r\nContent-Length: 256\r\n\r\n{body}"),
            RequestKind::KeyedPost => format!(
                "POST /orders HTTP/1.1\r\nHost: shop\r\nIdempotency-Key: 8f14e45f-ceea-{}-{}\r\nContent-Length: 256\r\n\r\n{body}",
                self.number, self.sent
            ),
        };
        self.stream.get_mut().write_all(request.as_bytes()).await?;
        let (mut length, mut is_first) = (0, true);
        loop {
            self.line.clear();
            ensure!(self.stream.read_line(&mut self.line).await? > 0, "the proxy closed the connection");
            let line = self.line.trim_end();
            if line.is_empty() {
                break;
            }
            ensure!(!is_first || line.contains(" 200"), "the proxy responded with `{line}`");
            is_first = false;
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await?;
        Ok(())
    }
}

/// The average time that the gate's embedded member took to sync its log, in milliseconds. Syncing
/// in a tight loop would measure half of that or less, because a disk is slower after a short idle
/// period.
async fn sync_time(records: u16) -> Result<f64> {
    let mut stream = TcpStream::connect(("127.0.0.1", records)).await?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").await?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await?;
    let metric = |name: &str| -> Result<f64> {
        let name = format!("etcd_disk_wal_fsync_duration_seconds_{name} ");
        let line = page.lines().find_map(|line| line.strip_prefix(&name)).context("its metrics lack the syncs")?;
        Ok(line.parse()?)
    };
    Ok(1000.0 * metric("sum")? / metric("count")?)
}
