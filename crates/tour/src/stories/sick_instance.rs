//! An instance that responds with errors, and a registry that checks the health of instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tenure_client::{Follower, ServiceCheck, ServiceInstances};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::{Ending, Stage, Tone};

story!("sick-instance", list_in_a_file(), registry());

const ORDERS: usize = 30;
const NAMES: [&str; 3] = ["server 1", "server 2", "server 3"];

/// The shop has a fixed list of servers, so it keeps calling one that only returns errors.
async fn list_in_a_file(stage: Stage) -> Result<Ending> {
    let shop = stage.lane("shop");
    let servers = start_servers(&stage).await?;

    let file = stage.directory().join("servers.txt");
    std::fs::write(
        &file,
        servers.iter().map(|server| format!("127.0.0.1:{}\n", server.port)).collect::<String>(),
    )?;
    shop.mark(Tone::Plain, "has a list of 3 servers");

    servers[2].falls_ill();
    stage.lane(NAMES[2]).state(Tone::Over, "has lost its database");
    let list = std::fs::read_to_string(&file)?;
    order_all(&stage, &list.lines().map(str::to_owned).collect::<Vec<_>>()).await
}

/// The registry checks the servers' health, and the shop follows its list. So a sick server drops
/// out before the orders are sent.
async fn registry(stage: Stage) -> Result<Ending> {
    let shop = stage.lane("shop");
    let servers = start_servers(&stage).await?;

    let registry = stage.client().registry();
    let mut registered = Vec::new();
    for (name, server) in NAMES.iter().zip(&servers) {
        let check = ServiceCheck::http("/health")
            .interval(Duration::from_secs(1))
            .failures_before_critical(1);
        registered.push(
            registry.register("invoices", *name, "127.0.0.1", server.port).check(check).await?,
        );
    }

    let mut list = registry.follow("invoices").await?;
    until_there_are(3, &mut list).await?;
    shop.mark(Tone::Plain, "gets 3 addresses");

    servers[2].falls_ill();
    stage.lane(NAMES[2]).state(Tone::Over, "has lost its database");
    let since = Instant::now();
    until_there_are(2, &mut list).await?;
    let noticed = since.elapsed();
    shop.mark(Tone::Done, "learns: one is sick");

    let addresses: Vec<String> =
        list.get().instances.iter().map(|server| server.authority()).collect();
    Ok(order_all(&stage, &addresses).await?.number("noticed after, ms", noticed.as_millis()))
}

async fn until_there_are(count: usize, list: &mut Follower<ServiceInstances>) -> Result<()> {
    while list.get().instances.len() != count {
        timeout(Duration::from_secs(20), list.changed())
            .await
            .context("the registry notices nothing")?;
    }
    Ok(())
}

/// Sends the orders to these addresses round robin.
async fn order_all(stage: &Stage, addresses: &[String]) -> Result<Ending> {
    let shop = stage.lane("shop");
    let mut made = vec![0; addresses.len()];
    for order in 0..ORDERS {
        made[order % addresses.len()] +=
            u64::from(request_invoice(&addresses[order % addresses.len()]).await?);
    }
    for (name, made) in NAMES.iter().zip(&made) {
        let tone = if *made > 0 { Tone::Done } else { Tone::Wrong };
        shop.sends(
            &stage.lane(name),
            tone,
            format!("{made} of {} invoices made", ORDERS / addresses.len()),
        );
    }
    let missing = ORDERS as u64 - made.iter().sum::<u64>();
    let summary = match missing {
        0 => "Only healthy servers are asked, and every invoice is made.",
        _ => "Every third order ends with an error until the file is corrected.",
    };
    Ok(Ending::new(missing, summary).number("errors", missing))
}

/// A small web server.
struct Invoices {
    port: u16,
    is_sick: Arc<AtomicBool>,
}

impl Invoices {
    fn falls_ill(&self) {
        self.is_sick.store(true, Ordering::SeqCst);
    }
}

async fn start_servers(stage: &Stage) -> Result<Vec<Invoices>> {
    let mut servers = Vec::new();
    for name in NAMES {
        stage.lane(name);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let is_sick = Arc::new(AtomicBool::new(false));
        servers.push(Invoices { port: listener.local_addr()?.port(), is_sick: is_sick.clone() });

        tokio::spawn(async move {
            while let Ok((mut caller, _)) = listener.accept().await {
                let status = if is_sick.load(Ordering::SeqCst) {
                    "500 Internal Server Error"
                } else {
                    "200 OK"
                };
                let response =
                    format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                // The request is short, so one read is enough. If the caller has disconnected, no
                // response is needed.
                let _ = caller.read(&mut [0; 2_000]).await;
                let _ = caller.write_all(response.as_bytes()).await;
            }
        });
    }
    Ok(servers)
}

/// Requests an invoice, and returns whether the request succeeded.
async fn request_invoice(address: &str) -> Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /invoice HTTP/1.1\r\nhost: invoices\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.starts_with("HTTP/1.1 200"))
}
