//! Counts the allocations of each core job, so that it does not become slower step by step.
//!
//! Times vary too much to fail a test, but allocations do not, and they grow with most additions to
//! a request's path. Their bytes also show large futures, which are copied several times. The
//! requests are those of `tenure-bench peers` and `tenure-bench gate`.
//!
//! The allocator counts for the whole process, so this is a separate program with a single test.

#![allow(clippy::unwrap_used)]

use std::alloc::System;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tenure_client::{Client, ClientOptions};
use tenure_gate::{Gate, Upstream, config::Settings};
use tenure_server::{Config, Server};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Runs a job once, with a number that makes its keys unique.
type Job = fn(&mut Caller, u64);

/// Each job with its allocations, and their bytes. After an improvement, lower the numbers to what
/// `cargo test --test allocations -- --nocapture` prints.
const BUDGETS: [(&str, Job, [usize; 2]); 4] = [
    ("once", once, [136, 46_200]),
    ("job", job, [154, 53_000]),
    ("lock", lock, [195, 47_700]),
    ("gate", keyed_request, [647, 283_500]),
];
const ROUNDS: usize = 200;

#[test]
fn no_core_job_allocates_a_tenth_more_than_its_budget() {
    let (runtime, directory) =
        (tokio::runtime::Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let (server, gate) = runtime.block_on(start(directory.path()));
    let mut excess = Vec::new();
    for (series, (name, job, budget)) in (1..).zip(BUDGETS) {
        let mut caller =
            Caller::connect(if name == "gate" { gate.address() } else { server.address() }, series);
        let costs = (1..=ROUNDS as u64).map(|round| {
            job(&mut caller, round);
            std::mem::take(&mut caller.cost)
        });
        let costs: Vec<_> = costs.collect();
        // Timers and growing tables add to some rounds, and to more of them on a slow machine.
        let cost = [0, 1].map(|column| {
            let mut sorted: Vec<_> = costs.iter().map(|cost| cost[column]).collect();
            sorted.sort_unstable();
            sorted[ROUNDS / 4]
        });
        println!("{name}: {cost:?}");
        if cost.iter().zip(budget).any(|(cost, budget)| *cost > budget + budget / 10) {
            excess.push(format!(
                "{name}: {cost:?} allocations and bytes, with a budget of {budget:?}"
            ));
        }
    }
    runtime.block_on(server.stop());
    assert!(excess.is_empty(), "{excess:#?}");
}

fn once(caller: &mut Caller, round: u64) {
    let key = format!("order-{round}");
    let begin = json!({
        "key": key,
        "note": "test",
        "attempt_ttl_ms": 3_600_000,
        "waiter": format!("{round}"),
    });
    let attempt = caller.change("idempotency:begin", begin)["granted"]["attempt"].take();
    caller.change(
        "idempotency:complete",
        json!({"key": key, "attempt": attempt, "result": {"body": "x".repeat(256)}}),
    );
}

fn job(caller: &mut Caller, round: u64) {
    caller
        .change("queues:enqueue", json!({"queue": "jobs", "jobs": [{"payload": "x".repeat(256)}]}));
    let receive = json!({
        "queues": ["jobs"],
        "receiver": format!("{round}"),
        "visibility_ms": 3_600_000,
        "wait_ms": 20_000,
    });
    let reply = match caller.receipt.take() {
        None => caller.post("/v1/queues:receive", "", &receive),
        Some(receipt) => {
            caller.post("/v1/queues:ack", "", &json!({"receipts": [receipt], "receive": receive}))
        }
    };
    caller.receipt =
        Some(json!({"id": reply["jobs"][0]["id"], "token": reply["jobs"][0]["token"]}));
}

fn lock(caller: &mut Caller, session: u64) {
    let process = json!({"host": "test", "pid": "4711"});
    let acquire = json!({
        "name": "l",
        "owner_id": "test",
        "ttl_ms": 3_600_000,
        "session_id": session,
        "session_metadata": process,
    });
    let held = json!({
        "name": "l",
        "session": session,
        "token": caller.change("locks:acquire", acquire)["token"],
    });
    caller.change(
        "txn:run",
        json!({"requires": [{"lock_held": held}], "then": [{"session_end": {"id": session}}]}),
    );
}

fn keyed_request(caller: &mut Caller, round: u64) {
    let key = format!("Idempotency-Key: 8f14e45f-ceea-467f-a0e6-{round:012}\r\n");
    caller.post("/orders", &key, &json!({"item": "book", "amount": 2500, "note": "x".repeat(217)}));
}

/// Starts a member, and a gate that uses it as `tenure gate` uses its own.
async fn start(directory: &std::path::Path) -> (Server, Gate) {
    let server = Server::start(Config { fsync: false, ..Config::local(directory.join("data")) })
        .await
        .unwrap();
    server.ready().await;
    let options =
        ClientOptions::default().timeout(Duration::from_secs(60)).in_process(server.in_process());
    let bind = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = tenure_gate::Config {
        keys_are_usable: tokio::sync::watch::channel(true).1,
        listener: bind().await,
        pages: bind().await,
        upstream: Upstream::new(&format!("http://{}", application())).unwrap(),
        settings: Settings::standard(),
        client: Client::with_options([format!("http://{}", server.address())], options).unwrap(),
        service: "shop".to_owned(),
        command: "tenure".to_owned(),
        directory: directory.to_owned(),
    };
    (server, Gate::start(config).unwrap())
}

/// Starts an application that allocates nothing.
fn application() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if read_message(&mut stream, &mut [0; 4096]).is_some() {
                stream
                    .write_all(
                        b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\
                          Content-Length: 2\r\n\r\n{}",
                    )
                    .unwrap();
            }
        }
    });
    address
}

/// Reads an HTTP message without allocating, and returns its head and its body.
fn read_message<'b>(stream: &mut TcpStream, buffer: &'b mut [u8]) -> Option<(&'b str, &'b str)> {
    let is_complete = |bytes: &[u8]| {
        let (head, body) = str::from_utf8(bytes).ok()?.split_once("\r\n\r\n")?;
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        let (_, length) = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"))?;
        (length.parse() == Ok(body.len())).then_some(())
    };
    let mut len = 0;
    while is_complete(&buffer[..len]).is_none() {
        len += stream.read(&mut buffer[len..]).ok().filter(|read| *read > 0)?;
    }
    str::from_utf8(&buffer[..len]).ok()?.split_once("\r\n\r\n")
}

struct Caller {
    stream: TcpStream,
    /// The series of the request ids, and the last number in it.
    series: u64,
    seq: u64,
    /// The last job, which is acknowledged with the next receive.
    receipt: Option<Value>,
    /// The allocations and their bytes, while requests were in flight.
    cost: [usize; 2],
}

impl Caller {
    fn connect(address: SocketAddr, series: u64) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Self { stream, series, seq: 0, receipt: None, cost: [0; 2] }
    }

    fn change(&mut self, call: &str, mut body: Value) -> Value {
        self.seq += 1;
        body["request"] =
            json!({"series": {"series": self.series, "seq": self.seq, "acked_below": self.seq}});
        self.post(&format!("/v1/{call}"), "", &body)
    }

    fn post(&mut self, path: &str, headers: &str, body: &Value) -> Value {
        let (body, mut buffer) = (body.to_string(), [0; 4096]);
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n{headers}"
        );
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        let region = Region::new(ALLOCATOR);
        self.stream.write_all(request.as_bytes()).unwrap();
        let (head, body) = read_message(&mut self.stream, &mut buffer).expect("a response");
        let stats = region.change();
        self.cost = [
            self.cost[0] + stats.allocations + stats.reallocations,
            self.cost[1] + stats.bytes_allocated,
        ];
        assert!(head.starts_with("HTTP/1.1 200"), "{head}\n{body}");
        serde_json::from_str(body).unwrap()
    }
}
