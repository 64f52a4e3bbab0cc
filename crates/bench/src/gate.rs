//! `tenure-bench gate`: compares Tenure's proxy with nginx, in front of the same application.
//!
//! The application is another nginx that responds immediately, so only the proxies are measured.
//! nginx runs in its usual setup, with keep-alive connections to the application and one worker per
//! core. For requests with a key, a second nginx opens a new connection each time, as the gate
//! must.

use crate::http1::HttpStream;
use crate::load::{Load, Target, closed_loop};
use crate::measure::RunStats;
use crate::member::{Directory, free_port};
use crate::peers::servers::{Server, find};
use crate::{TenureArg, duration};
use anyhow::{Context as _, Result};
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

#[derive(clap::Args)]
pub(crate) struct GateArgs {
    #[command(flatten)]
    tenure: TenureArg,
    /// How long to measure each proxy
    #[arg(long, default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// Only the workloads whose name contains this
    #[arg(long, default_value = "")]
    only: String,
}

/// The kind of request that each client sends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Get,
    /// A POST of 256 bytes of JSON.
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

/// Measures each workload through each proxy, and prints a row for each.
pub(crate) async fn run(args: GateArgs) -> Result<()> {
    let tenure = args.tenure.program()?;
    let application = nginx("application", None, Connections::New).await?;
    println!(
        "| work | proxy | requests/s | p50 ms | p99 ms | proxy us/request | per proxy CPU s |"
    );
    println!("|---|---|---|---|---|---|---|");

    for (work, clients, name) in CELLS.into_iter().filter(|(.., name)| name.contains(&args.only)) {
        let proxies: &[&str] = if work == RequestKind::KeyedPost {
            &["tenure gate", "nginx", "nginx, new connections"]
        } else {
            &["tenure gate", "nginx"]
        };

        for &proxy in proxies {
            let server = match proxy {
                "tenure gate" => gate(&tenure, application.port).await?,
                "nginx" => nginx("nginx", Some(application.port), Connections::Reused).await?,
                _ => nginx("nginx", Some(application.port), Connections::New).await?,
            };
            let stats = measure(&server, work, clients, args.duration).await?;
            println!("| {name} | {proxy} | {} |", stats.cells()?);
        }
    }
    Ok(())
}

/// Runs each workload through the gate, without measuring it. It needs no nginx.
pub(crate) async fn train(tenure: &Path, duration: Duration) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let application = tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(respond_at_once(connection));
        }
    });

    // Each workload begins with the same keys, so it needs a new gate.
    for (work, clients, _) in CELLS {
        let server = gate(tenure, port).await?;
        measure(&server, work, clients, 2 * duration).await?;
        server.stop().await?;
    }
    application.abort();
    Ok(())
}

async fn respond_at_once(connection: TcpStream) -> Result<()> {
    let mut stream = HttpStream::new(connection)?;
    loop {
        stream.read().await?;
        stream.send("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\ndone\n").await?;
    }
}

/// Whether nginx keeps its upstream connections open between requests.
#[derive(Clone, Copy, PartialEq)]
enum Connections {
    Reused,
    New,
}

/// Starts an nginx that either responds directly or proxies everything to `upstream`.
async fn nginx(
    name: &'static str,
    upstream: Option<u16>,
    connections: Connections,
) -> Result<Server> {
    let program = find("nginx").context("nginx is not installed: apt-get install nginx-light")?;
    let directory = Directory::new(name)?;
    let port = free_port()?;

    let location = match upstream {
        None => "return 200 \"done\\n\";".to_owned(),
        Some(_) => {
            "proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection \"\";"
                .to_owned()
        }
    };
    let idle = if connections == Connections::Reused { "keepalive 64;" } else { "" };
    let upstream = upstream.map_or_else(String::new, |port| {
        format!("upstream app {{ server 127.0.0.1:{port}; {idle} }}")
    });

    let mut config = String::new();
    write!(
        config,
        "daemon off; worker_processes auto; pid {0}/pid; error_log {0}/errors warn; events {{ \
         worker_connections 1024; }}\n\
         http {{ access_log off; keepalive_requests 1000000000; client_body_temp_path {0}/body; \
         proxy_temp_path {0}/proxy;\n\
         fastcgi_temp_path {0}/f; uwsgi_temp_path {0}/u; scgi_temp_path {0}/s;\n{upstream}\n\
         server {{ listen 127.0.0.1:{port}; location / {{ {location} }} }} }}\n",
        directory.path().display()
    )?;
    let file = directory.path().join("nginx.conf");
    std::fs::write(&file, config)?;

    let mut command = Command::new(program);
    command.arg("-p").arg(directory.path()).arg("-c").arg(&file);
    Server::launch(name, command, directory, port).await
}

async fn gate(program: &Path, upstream: u16) -> Result<Server> {
    let directory = Directory::new("gate")?;
    let port = free_port()?;

    let mut command = Command::new(program);
    command.args([
        "gate",
        &format!("http://127.0.0.1:{upstream}"),
        "--listen",
        &format!("127.0.0.1:{port}"),
    ]);
    command
        .args(["--records-listen", "127.0.0.1:0", "--data-dir"])
        .arg(directory.path().join("data"));
    Server::launch("tenure gate", command, directory, port).await
}

async fn measure(
    proxy: &Server,
    work: RequestKind,
    clients: usize,
    duration: Duration,
) -> Result<RunStats> {
    let mut connected = Vec::new();
    for number in 0..clients {
        connected.push(Http {
            stream: HttpStream::connect(proxy.port).await?,
            work,
            number,
            sent: 0,
        });
    }
    let target = Target {
        endpoints: Vec::new(),
        pids: proxy.pids()?,
        clients,
        duration,
        value_bytes: 256,
        keys: 0,
    };
    closed_loop(&target, connected).await
}

/// A connection that sends the same HTTP request repeatedly.
struct Http {
    stream: HttpStream,
    work: RequestKind,
    number: usize,
    sent: u64,
}

impl Load for Http {
    async fn operate(&mut self) -> Result<()> {
        self.sent += 1;
        let body = format!(r#"{{"item":"book","amount":2500,"note":"{}"}}"#, "x".repeat(217));
        let post = "POST /orders HTTP/1.1\r\nHost: shop\r\nContent-Type: application/json\r\n\
            Content-Length: 256\r\n";
        let request = match self.work {
            RequestKind::Get => {
                "GET /orders HTTP/1.1\r\nHost: shop\r\nAccept: */*\r\n\r\n".to_owned()
            }
            RequestKind::Post => format!("{post}\r\n{body}"),
            RequestKind::KeyedPost => {
                format!(
                    "{post}Idempotency-Key: 8f14e45f-ceea-{}-{}\r\n\r\n{body}",
                    self.number, self.sent
                )
            }
        };
        self.stream.exchange(&request).await.map(drop)
    }
}
