//! The registry with real processes: on the command line, over HTTP, with probes of real servers
//! that fail and recover, and after the death of the member that runs the probes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::common::{LIMIT, Server, free_address, http, json, metric, ok, tenure, wait_for};
use crate::rust_client::{self, HOUR, connect, within_limit};
use crate::supervise::{Process, is_alive, tenure_at};
use rustix::process::Signal;
use serde_json::{Value, json};

/// An HTTP server that responds to every request with a status that can be changed.
struct Web {
    address: String,
    status: Arc<AtomicU16>,
    requests: Arc<AtomicU32>,
}

impl Web {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let status = Arc::new(AtomicU16::new(200));
        let requests = Arc::new(AtomicU32::new(0));
        let (own, counted) = (status.clone(), requests.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut asked = [0; 1024];
                let _ = stream.read(&mut asked);
                counted.fetch_add(1, Ordering::Relaxed);
                let status = own.load(Ordering::Relaxed);
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status} Said\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                );
            }
        });
        Self { address, status, requests }
    }

    fn await_more_probes(&self, count: u32) {
        let wanted = self.requests.load(Ordering::Relaxed) + count;
        wait_for("more probes", || self.requests.load(Ordering::Relaxed) >= wanted);
    }

    fn set_status(&self, status: u16) {
        self.status.store(status, Ordering::Relaxed);
    }

    fn port(&self) -> &str {
        port(&self.address)
    }
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').unwrap().1
}

/// Every instance of a service, whatever its health.
fn instances(endpoint: &str, service: &str) -> Vec<Value> {
    let response =
        http(endpoint, "GET", &format!("/v1/services/{service}?all=true"), "", b"").unwrap();
    assert_eq!(response.status, 200, "{}", response.body);
    serde_json::from_str::<Value>(&response.body).unwrap()["instances"].as_array().unwrap().clone()
}

fn health(endpoint: &str, service: &str, instance: &str) -> String {
    let all = instances(endpoint, service);
    let one = all.iter().find(|one| one["instance"] == instance);
    one.map_or("absent".to_owned(), |one| one["health"].as_str().unwrap().to_lowercase())
}

fn wait_for_health(endpoint: &str, service: &str, instance: &str, expected: &str) {
    let description = format!("{service}/{instance} to be {expected}");
    wait_for(&description, || health(endpoint, service, instance) == expected);
}

/// Makes a call of the registry, which must succeed.
fn post(server: &Server, call: &str, request: &Value) -> Value {
    let response = server.post(&format!("/v1/services:{call}"), request.to_string());
    assert_eq!(response.status, 200, "{call} {request}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

/// A registration with an HTTP probe every second.
fn probed(service: &str, web: &Web) -> Value {
    let check = json!({
        "http": {},
        "interval_ms": 1_000,
        "timeout_ms": 60_000,
        "failures_before_critical": 2,
    });
    let port: u16 = web.port().parse().unwrap();
    json!({
        "service": service,
        "instance": "a",
        "address": "127.0.0.1",
        "port": port,
        "check": check,
    })
}

#[test]
fn the_command_line_shows_instances_and_why_they_are_unhealthy() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let registered = post(
        &server,
        "register",
        &json!({
            "service": "web", "instance": "a", "address": "10.0.0.1", "port": 80, "weight": 3,
            "tags": ["blue"], "meta": { "zone": "a" }, "check": { "ttl_ms": 3_600_000 },
        }),
    );
    let found = json(at, &["service", "get", "web", "--tag", "blue"]);
    let one = &found["instances"][0];
    assert_eq!(
        (&one["address"], &one["port"], &one["weight"]),
        (&json!("10.0.0.1"), &json!(80), &json!(3)),
        "{found}"
    );
    assert_eq!((&one["health"], &one["meta"]["zone"]), (&json!("PASSING"), &json!("a")), "{found}");
    assert_eq!(one["token"], registered["token"]);
    assert_eq!(json(at, &["service", "get", "web", "--tag", "green"])["instances"], json!([]));

    let change = |call: &str, field: &str, value: Value| {
        post(&server, call, &json!({ "service": "web", "instance": "a", field: value }))["health"]
            .clone()
    };
    let ill = json!({ "service": "web", "instance": "a", "health": "WARNING", "reason": "slow" });
    post(&server, "heartbeat", &ill);
    assert!(ok(at, &["service", "get", "web"]).contains("slow"));
    assert_eq!(change("drain", "undo", json!(false)), "DRAINING");
    assert_eq!(
        json(at, &["service", "get", "web"])["instances"],
        json!([]),
        "a draining instance gets no callers"
    );
    assert_eq!(change("drain", "undo", json!(true)), "WARNING");
    assert_eq!(change("heartbeat", "health", json!("CRITICAL")), "CRITICAL");
    assert_eq!(
        json(at, &["service", "get", "web", "--health", "critical"])["instances"]
            .as_array()
            .unwrap()
            .len(),
        1
    );

    // The only instance is critical, but the guard against mass failures keeps it in the results.
    post(&server, "guard", &json!({ "service": "web", "percent": 50 }));
    assert!(ok(at, &["service", "get", "web"]).contains("critical, kept"));
    assert!(ok(at, &["service", "list"]).contains("50%, ON"));
    post(&server, "deregister", &json!({ "service": "web", "instance": "a" }));
    assert_eq!(health(at, "web", "a"), "absent");
    assert_eq!(
        tenure(at, &["service", "run", "web", "--interval", "1s", "true"]).code,
        64,
        "nothing is probed"
    );
}

#[test]
fn probes_notice_failures_and_returns_over_http_tcp_and_grpc() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let web = Web::start();
    let register = |instance: &str, port: &str, kind: &str, probe: Value| {
        let check = json!({
            kind: probe,
            "interval_ms": 1_000,
            "timeout_ms": 60_000,
            "failures_before_critical": 2,
        });
        let port: u16 = port.parse().unwrap();
        let request = json!({
            "service": "mix",
            "instance": instance,
            "address": "127.0.0.1",
            "port": port,
            "check": check,
        });
        post(&server, "register", &request);
    };
    register("http", web.port(), "http", json!({ "path": "/health" }));
    let tcp_address = free_address();
    let tcp = TcpListener::bind(&tcp_address).unwrap();
    register("tcp", port(&tcp_address), "tcp", json!({}));
    // A second Tenure server is the target of the gRPC probe, because it serves `grpc.health.v1`.
    let mut other = Server::start(&[]);
    register("grpc", port(&other.address), "grpc", json!({}));
    register("unknown", port(&other.address), "grpc", json!({ "service": "no.such.Service" }));
    for instance in ["http", "tcp", "grpc"] {
        wait_for_health(at, "mix", instance, "passing");
    }
    wait_for("the reason", || {
        instances(at, "mix").iter().any(|one| {
            one["instance"] == "unknown" && one["reason"].as_str().unwrap().contains("gRPC")
        })
    });

    let revision = || server.get("/v1/services").body;
    web.set_status(503);
    drop(tcp);
    other.kill();
    for instance in ["http", "tcp", "grpc"] {
        wait_for_health(at, "mix", instance, "critical");
    }
    let reason =
        instances(at, "mix").into_iter().find(|one| one["instance"] == "http").unwrap()["reason"]
            .clone();
    assert!(reason.as_str().unwrap().contains("503"), "{reason}");
    // Probes whose result has not changed write nothing.
    let before = revision();
    web.await_more_probes(3);
    assert_eq!(revision(), before, "no commit per probe");

    web.set_status(429);
    wait_for_health(at, "mix", "http", "warning");
    web.set_status(204);
    let _tcp = TcpListener::bind(&tcp_address).unwrap();
    other.start_again(&[]);
    for instance in ["http", "tcp", "grpc"] {
        wait_for_health(at, "mix", instance, "passing");
    }
}

#[test]
fn a_member_without_active_checks_probes_nothing() {
    let server = Server::start(&["--no-active-checks"]);
    let web = Web::start();
    let at = server.address.as_str();
    post(&server, "register", &probed("web", &web));
    // As a canary, wait until another member has twice probed an instance that was registered
    // later.
    let (probing, canary) = (Server::start(&[]), Web::start());
    post(&probing, "register", &probed("web", &canary));
    canary.await_more_probes(2);
    assert_eq!(web.requests.load(Ordering::Relaxed), 0);
    let all = instances(at, "web");
    assert_eq!(
        (&all[0]["health"], &all[0]["reason"]),
        (&json!("CRITICAL"), &json!("not checked yet"))
    );
}

/// Users who may register an instance must not reach other hosts through the probes of a member.
#[test]
fn probes_reach_only_allowed_targets_and_report_only_the_status() {
    let server = Server::start(&["--check-networks", "198.51.100.0/24"]);
    let inside = TcpListener::bind("127.0.0.1:0").unwrap();
    let secret = port(&inside.local_addr().unwrap().to_string()).parse::<u16>().unwrap();
    std::thread::spawn(move || {
        for stream in inside.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(
                b"HTTP/1.1 500 a-secret-banner token=42\r\nlocation: /secret\r\n\r\nsecret",
            );
        }
    });
    let register = |instance: &str, address: &str, port: u16| {
        let check = json!({
            "http": {},
            "interval_ms": 1_000,
            "timeout_ms": 60_000,
            "failures_before_critical": 1,
        });
        json!({
            "service": "x",
            "instance": instance,
            "address": address,
            "port": port,
            "check": check,
        })
    };
    let own = port(&server.address).parse().unwrap();
    for (instance, address, port) in
        [("banner", "127.0.0.1", secret), ("own", "localhost", own), ("far", "198.51.100.1", 80)]
    {
        let response =
            server.post("/v1/services:register", register(instance, address, port).to_string());
        assert_eq!(response.status, 200, "{address}: {}", response.body);
    }
    for address in
        ["192.0.2.1", "169.254.169.254", "::ffff:169.254.169.254", "0.0.0.0", "198.51.101.1"]
    {
        let body = register("no", address, 80);
        let response = server.post("/v1/services:register", body.to_string());
        assert_eq!(response.status, 400, "{address}: {}", response.body);
        let within = json!({ "then": [{ "service_register": body }] });
        assert_eq!(
            server.post("/v1/txn:run", within.to_string()).status,
            400,
            "{address} in a transaction"
        );
    }
    let reason = |instance: &str| {
        let all = instances(&server.address, "x");
        let one = all.into_iter().find(|one| one["instance"] == instance).unwrap();
        one["reason"].as_str().unwrap().to_owned()
    };
    wait_for("both to be probed", || {
        ["banner", "own"].iter().all(|one| reason(one) != "not checked yet")
    });
    assert_eq!(reason("banner"), "HTTP status 500");
    assert!(reason("own").contains("a port of a member"), "{}", reason("own"));
}

#[test]
fn a_request_through_a_proxy_registers_probes_only_in_the_check_networks() {
    let mut server = Server::start(&["--consul=127.0.0.1:0"]);
    let native = json!({"service": "x", "instance": "a", "address": "127.0.0.1", "port": 1, "check": {"tcp": {}}});
    let consul = json!({"Name": "x", "TCP": "127.0.0.1:1", "Interval": "10s"});
    let register = |server: &mut Server, header: &str| {
        let consul_address = server.logged_address("clients of Consul connect to ");
        let send = |address: &str, method, path, body: Value| {
            http(address, method, path, header, body.to_string().as_bytes()).unwrap()
        };
        let in_transaction = json!({"then": [{"service_register": native}]});
        [
            send(&server.address, "POST", "/v1/services:register", native.clone()),
            send(&server.address, "POST", "/v1/txn:run", in_transaction),
            send(&consul_address, "PUT", "/v1/agent/check/register", consul.clone()),
        ]
    };

    for header in ["x-forwarded-for: 127.0.0.1\r\n", "Forwarded: for=_a\r\n", "x-real-ip: ::1\r\n"]
    {
        for response in register(&mut server, header) {
            assert_eq!(response.status, 400, "{header}{}", response.body);
            assert!(response.body.contains("--check-networks 127.0.0.1"), "{}", response.body);
        }
    }

    let mut server = Server::start(&["--consul=127.0.0.1:0", "--check-networks", "127.0.0.1"]);
    for response in register(&mut server, "x-forwarded-for: 192.0.2.1\r\n") {
        assert_eq!(response.status, 200, "{}", response.body);
    }
}

/// Lines of a stream of events, each as JSON.
struct Events(BufReader<TcpStream>);

impl Events {
    fn open(address: &str, path: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nhost: {address}\r\naccept: text/event-stream\r\n\r\n"
        )
        .unwrap();
        Self(BufReader::new(stream))
    }

    fn next(&mut self) -> Value {
        loop {
            let mut line = String::new();
            assert!(self.0.read_line(&mut line).unwrap() > 0, "the stream has ended");
            if let Some(data) = line.trim_end().strip_prefix("data: ") {
                return serde_json::from_str(data).unwrap();
            }
        }
    }
}

#[test]
fn over_http_with_a_long_poll_and_events() {
    let server = Server::start(&[]);
    let register = |id: &str, more: Value| {
        let mut body = json!({
            "service": "api",
            "instance": id,
            "address": "10.0.0.1",
            "port": 80,
            "check": { "ttl_ms": 3_600_000 },
        });
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        server.post("/v1/services:register", body.to_string())
    };
    let get = |query: &str| -> Value {
        let response = server.get(&format!("/v1/services/api{query}"));
        assert_eq!(response.status, 200, "{}", response.body);
        serde_json::from_str(&response.body).unwrap()
    };
    // The stream of an unknown service begins with an empty list.
    let mut events = Events::open(&server.address, "/v1/services:watch?service=api");
    let first = events.next();
    assert_eq!((&first["whole"], &first["instances"]), (&json!(true), &json!([])), "{first}");

    let response = register("a", json!({ "tags": ["blue"] }));
    assert_eq!(response.status, 200, "{}", response.body);
    let registered: Value = serde_json::from_str(&response.body).unwrap();
    assert_eq!(registered["health"], "PASSING", "{registered}");
    let came = events.next();
    assert_eq!(came["instances"][0]["instance"], "a", "{came}");
    let seen = get("");
    assert_eq!((&seen["index"], &came["index"]), (&came["index"], &seen["index"]));
    assert_eq!(seen["instances"][0]["token"], registered["token"]);

    // A long poll waits for the next change, and ends without one.
    let index = seen["index"].as_str().unwrap().to_owned();
    let from = Instant::now();
    assert_eq!(get(&format!("?after={index}&wait_ms=300"))["index"], seen["index"]);
    assert!(from.elapsed() >= Duration::from_millis(300));
    let await_streams = |count| {
        wait_for("the streams", || {
            metric(&server.address, "tenure_watch_streams ") as u32 == count
        });
    };
    let poll = |service: &str| {
        let now: Value =
            serde_json::from_str(&server.get(&format!("/v1/services/{service}")).body).unwrap();
        let path = format!(
            "/v1/services/{service}?after={}&wait_ms=20000",
            now["index"].as_str().unwrap()
        );
        let address = server.address.clone();
        std::thread::spawn(move || http(&address, "GET", &path, "", b"").unwrap().body)
    };
    assert_eq!(register("x", json!({ "service": "canary" })).status, 200);
    await_streams(1);
    // This earlier poll is a canary: if the second poll merely timed out, it would have ended too.
    let canary = poll("canary");
    await_streams(2);
    let waiting = poll("api");
    await_streams(3);
    assert_eq!(register("b", json!({})).status, 200);
    let count = |body: String| {
        serde_json::from_str::<Value>(&body).unwrap()["instances"].as_array().unwrap().len()
    };
    assert_eq!(count(waiting.join().unwrap()), 2);
    assert_eq!(register("y", json!({ "service": "canary" })).status, 200);
    assert_eq!(count(canary.join().unwrap()), 2, "the poll ended with the change");
    assert_eq!(events.next()["instances"][0]["instance"], "b");

    // A heartbeat that changes nothing causes no event. A draining instance leaves the list.
    let beat = |body: Value| server.post("/v1/services:heartbeat", body.to_string());
    assert_eq!(beat(json!({ "service": "api", "instance": "a" })).status, 200);
    let drain = json!({ "service": "api", "instance": "a" }).to_string();
    assert_eq!(server.post("/v1/services:drain", drain).status, 200);
    assert_eq!(events.next()["removed"], json!(["a"]));
    assert_eq!(get("?health=DRAINING")["instances"][0]["instance"], "a");
    let deregister = json!({ "service": "api", "instance": "b" }).to_string();
    assert_eq!(server.post("/v1/services:deregister", deregister).status, 200);
    assert_eq!(events.next()["removed"], json!(["b"]));
    assert_eq!(get("?all=true")["instances"].as_array().unwrap().len(), 1);

    // Bad input is refused with its code, and changes nothing.
    let code = |response: crate::common::HttpResponse| {
        let problem: Value = serde_json::from_str(&response.body).unwrap_or_default();
        (response.status, problem["code"].as_str().unwrap_or_default().to_owned())
    };
    let before = get("?all=true")["index"].clone();
    let invalid = (400, "INVALID".to_owned());
    for more in [
        json!({ "check": {} }),
        json!({ "check": { "ttl_ms": 5 } }),
        json!({ "check": { "ttl_ms": 5000, "port": 1 } }),
        json!({ "check": { "http": { "path": "no slash" } } }),
        json!({ "check": { "tcp": {}, "interval_ms": 1 } }),
        json!({ "check": null }),
        json!({ "port": 65536 }),
        json!({ "address": "" }),
        json!({ "weight": 70000 }),
        json!({ "service": "" }),
        json!({ "deregister_critical_after_ms": 1000 }),
    ] {
        assert_eq!(code(register("a", more.clone())), invalid, "{more}");
    }
    assert_eq!(register("a", json!({ "colour": "blue" })).status, 400, "an unknown field");
    assert_eq!(
        code(beat(json!({ "service": "api", "instance": "a", "health": "DRAINING" }))),
        invalid
    );
    assert_eq!(
        code(beat(json!({ "service": "api", "instance": "a", "token": "1" }))),
        (412, "FENCED".to_owned())
    );
    assert_eq!(
        code(beat(json!({ "service": "api", "instance": "z" }))),
        (404, "NOT_FOUND".to_owned())
    );
    assert_eq!(code(beat(json!({ "service": "api", "instance": "a", "namespace": "x" }))).0, 404);
    assert_eq!(code(server.get("/v1/services/api?wait_ms=30000")), invalid);
    assert_eq!(code(server.get("/v1/services:watch")), invalid);
    assert_eq!(
        code(register("c", json!({ "session": "77", "check": null }))),
        (410, "SESSION_EXPIRED".to_owned())
    );
    assert_eq!(get("?all=true")["index"], before);
}

/// Runs a script as the instance `j` of the service `job`.
fn run_job(at: &str, script: &str) -> Process {
    let words =
        ["service", "run", "job", "--port", "7", "--instance", "j", "--", "sh", "-c", script];
    Process::start(tenure_at(at).args(words))
}

#[test]
fn a_registered_command() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    assert_eq!(run_job(at, "exit 3").wait(), Some(3));
    assert_eq!(health(at, "job", "j"), "absent");
    let mut long = run_job(at, "exec sleep 600");
    wait_for_health(at, "job", "j", "passing");
    long.signal(Signal::TERM);
    assert_eq!(long.wait(), Some(128 + 15));
    assert_eq!(health(at, "job", "j"), "absent");
}

#[test]
fn a_drained_command_stays_drained_after_a_restart_and_says_how_to_undo_that() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let mut old = run_job(at, "exec sleep 600");
    wait_for_health(at, "job", "j", "passing");

    ok(at, &["service", "drain", "job", "j"]);
    old.signal(Signal::TERM);
    old.wait();
    let new = run_job(at, "exec sleep 600");

    new.await_stderr("Undo that with `tenure service drain job j --undo`");
    assert_eq!(health(at, "job", "j"), "draining");
    ok(at, &["service", "drain", "job", "j", "--undo"]);
    new.await_stderr("gets callers again");
}

#[test]
fn a_command_that_is_killed_while_it_stops_does_not_hide_its_successor() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let mut old = run_job(at, "trap '' TERM; echo started >&2; exec sleep 600");
    old.await_stderr("started");

    old.signal(Signal::TERM);
    wait_for_health(at, "job", "j", "absent");
    old.signal(Signal::KILL);
    old.wait();
    let _new = run_job(at, "exec sleep 600");

    wait_for_health(at, "job", "j", "passing");
}

/// An instance without a port would seem healthy, but no caller could reach it.
#[test]
fn a_command_without_a_port_is_registered_with_a_warning() {
    let server = Server::start(&[]);
    let run = |more: &[&str]| {
        tenure(&server.address, &[&["service", "run", "job"], more, &["--", "true"]].concat())
    };
    let said = run(&[]);
    assert!(said.code == 0 && said.err.contains("without a port: set --port"), "{said:?}");
    let said = run(&["--port", "7"]);
    assert!(said.code == 0 && !said.err.contains("without a port"), "{said:?}");
}

/// An outage of the registry must not keep services from starting.
#[test]
fn a_command_starts_without_a_server_and_is_registered_later() {
    let mut server = Server::start(&[]);
    let at = server.address.clone();
    server.kill();
    let mut run = run_job(&at, "echo \"$TENURE_INSTANCE,$TENURE_INSTANCE_TOKEN\"; exec sleep 600");
    wait_for("the command", || !run.stdout().is_empty());
    assert_eq!(run.stdout(), "j,\n");
    server.start_again(&[]);
    wait_for_health(&at, "job", "j", "passing");
    run.signal(Signal::TERM);
    assert_eq!(run.wait(), Some(128 + 15));
    assert_eq!(health(&at, "job", "j"), "absent");
}

#[test]
fn a_late_registration_is_removed_even_if_its_response_comes_after_the_end() {
    let (server, relay) = (Server::start(&[]), free_address());
    let mut run = run_job(&relay, "echo $$; exec sleep 600");
    wait_for("the command", || run.stdout().ends_with('\n'));
    // The relay withholds the registration response and all later ones until this mutex is
    // unlocked.
    let gate = Arc::new(std::sync::Mutex::new(()));
    let closed = gate.lock().unwrap();
    let (listener, address, shared) =
        (TcpListener::bind(&relay).unwrap(), server.address.clone(), gate.clone());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (member, has_asked) =
                (TcpStream::connect(&address).unwrap(), Arc::new(AtomicBool::new(false)));
            for (from, to, is_request) in [(&client, &member, true), (&member, &client, false)] {
                let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let (gate, has_asked, mut buffer) = (shared.clone(), has_asked.clone(), [0; 4_096]);
                std::thread::spawn(move || {
                    while let Ok(length @ 1..) = from.read(&mut buffer) {
                        if is_request {
                            has_asked.fetch_or(
                                buffer[..length].windows(3).any(|it| it == b"job"),
                                Ordering::SeqCst,
                            );
                        } else if has_asked.load(Ordering::SeqCst) {
                            drop(gate.lock());
                        }
                        let _ = to.write_all(&buffer[..length]);
                    }
                });
            }
        }
    });
    wait_for_health(&server.address, "job", "j", "passing");
    run.signal(Signal::TERM);
    wait_for("the end of the command", || !is_alive(run.stdout().trim()));
    drop(closed);
    assert_eq!(run.wait(), Some(128 + 15));
    assert_eq!(health(&server.address, "job", "j"), "absent");
}

#[test]
fn both_hosts_learn_that_they_have_registered_the_same_id() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let elsewhere = |more: Value| {
        let check = json!({ "ttl_ms": 3_600_000 });
        let mut body = json!({
            "service": "job",
            "instance": "j",
            "address": "10.0.0.9",
            "port": 9,
            "host": "elsewhere",
        });
        body.as_object_mut().unwrap().extend([("check".to_owned(), check)]);
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let response = server.post("/v1/services:register", body.to_string());
        (response.status, serde_json::from_str::<Value>(&response.body).unwrap())
    };
    assert_eq!(elsewhere(json!({})).0, 200);
    let run = ["service", "run", "job", "--port", "7", "--instance", "j", "--", "true"];
    let refused = tenure(at, &run);
    assert_eq!(refused.code, 1, "{}", refused.err);
    assert!(refused.err.contains(" s ago by host `elsewhere`, at 10.0.0.9:9"), "{}", refused.err);
    post(&server, "deregister", &json!({ "service": "job", "instance": "j" }));
    // Now the command registers first. A registration of the same instance from another machine is
    // refused, unless it forces a replacement.
    let long = run_job(at, "exec sleep 600");
    wait_for_health(at, "job", "j", "passing");
    let (status, held) = elsewhere(json!({}));
    assert_eq!(
        (status, &held["code"], &held["facts"]["port"]),
        (409, &json!("HELD"), &json!("7")),
        "{held}"
    );
    let token = held["facts"]["token"].clone();
    assert_eq!(elsewhere(json!({ "replace_token": token })).0, 200);
    long.await_stderr("host `elsewhere`, at 10.0.0.9:9");
    long.await_stderr("warning: instance `j` of service `job` was replaced");

    // The command returns when the other registration ends.
    post(&server, "deregister", &json!({ "service": "job", "instance": "j" }));
    long.await_stderr("is registered again");
    assert_eq!(health(at, "job", "j"), "passing");
}

fn three_members() -> Vec<Server> {
    let peers: Vec<String> = (0..3).map(|_| free_address()).collect();
    let cluster: Vec<String> =
        peers.iter().enumerate().map(|(n, peer)| format!("n{n}={peer}")).collect();
    let cluster = cluster.join(",");
    let begin = |n: usize| {
        Server::spawn(&[
            "--name",
            &format!("n{n}"),
            "--peer-listen",
            &peers[n],
            "--cluster",
            &cluster,
        ])
    };

    let mut members: Vec<Server> = (0..3).map(begin).collect();
    members.iter_mut().for_each(Server::await_ready);
    members
}

#[test]
fn a_stale_lookup_needs_no_majority() {
    let mut members = three_members();
    let at = members[0].address.clone();
    let check = json!({ "ttl_ms": 3_600_000 });
    let instance = json!({ "service": "web", "instance": "a", "address": "a", "check": check });
    let register = || members[0].post("/v1/services:register", instance.to_string());
    wait_for("a registration", || register().status == 200);

    members[1..].iter_mut().for_each(Server::kill);

    assert_eq!(ok(&at, &["service", "get", "web", "--stale", "-o", "name"]), "a\n");
}

/// Otherwise a follower would stay with that member for another poll.
#[test]
#[ignore = "needs time"]
fn a_member_that_is_cut_off_during_a_poll_does_not_claim_that_nothing_has_changed() {
    let members = three_members();
    let poll = |resume: &str| {
        let request = json!({ "kind": "service-index", "name": "web", "resume": resume });
        members[0].post("/v1/watch:poll", request.to_string())
    };
    wait_for("a leader", || poll("").status == 200);

    let response = std::thread::scope(|scope| {
        let polling = scope.spawn(|| poll("1"));
        let is_polling = || metric(&members[0].address, "tenure_watch_streams") == 1.0;
        wait_for("the poll", || is_polling() || polling.is_finished());
        members[1..].iter().for_each(Server::freeze);
        polling.join().unwrap()
    });

    assert!(response.body.contains("NO_QUORUM"), "{}", response.body);
}

#[test]
fn another_member_takes_the_probes_over() {
    let mut members = three_members();
    let all = members.iter().map(|member| member.address.as_str()).collect::<Vec<_>>().join(",");
    let web = Web::start();
    // On a busy machine an election may come at any time, and then requests are refused.
    let shows = |health: &str| {
        tenure(&all, &["service", "get", "web", "--all", "-o", "json"]).out.contains(health)
    };
    let register = || members[0].post("/v1/services:register", probed("web", &web).to_string());
    wait_for("a registration", || register().status == 200 || shows("PASSING"));
    wait_for("the first probe", || shows("PASSING"));

    let is_leader = |member: &Server| metric(&member.address, "etcd_server_is_leader ") > 0.0;
    wait_for("a leader to kill", || {
        members.iter_mut().find(|member| is_leader(member)).map(Server::kill).is_some()
    });
    web.set_status(500);
    wait_for("another member to notice", || shows("CRITICAL"));
    web.set_status(200);
    wait_for("the recovery", || shows("PASSING"));
}

/// The instances of a cache, with their tokens.
fn known(cache: &tenure_client::Follower<tenure_client::ServiceInstances>) -> Vec<(String, u64)> {
    cache.get().instances.iter().map(|one| (one.instance.clone(), one.token)).collect()
}

async fn until(
    cache: &mut tenure_client::Follower<tenure_client::ServiceInstances>,
    expected: &[(&str, u64)],
) {
    let waiting = async {
        loop {
            let now = known(cache);
            if now.iter().map(|(name, token)| (name.as_str(), *token)).eq(expected.iter().copied())
            {
                return;
            }
            cache.changed().await;
        }
    };
    let waited = tokio::time::timeout(LIMIT, waiting).await;
    assert!(waited.is_ok(), "{expected:?} did not come: {:?}", known(cache));
}

/// The client re-registers an instance that was removed or whose session has ended. The client's
/// cache keeps the last known instances while no server responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registration_is_restored_and_a_cache_survives_an_outage() {
    let mut server = Server::start(&[]);
    let client = connect(&server);
    let registry = client.registry();

    // The client notices a removal with its next heartbeat, after a third of the TTL.
    let check = tenure_client::ServiceCheck::ttl(Duration::from_secs(9));
    let kept = registry.register("svc", "a-kept", "10.0.0.1", 1).check(check).await.unwrap();
    let session = client.session().ttl(HOUR).await.unwrap();
    let bound = registry.register("svc", "b-bound", "10.0.0.2", 2).session(&session).await.unwrap();
    let mut cache = registry.follow("svc").await.unwrap();
    until(&mut cache, &[("a-kept", kept.token()), ("b-bound", bound.token())]).await;

    // An operator removes the first instance. The session of the second one ends, and its owner
    // registers it again.
    let before = kept.token();
    post(&server, "deregister", &json!({ "service": "svc", "instance": "a-kept" }));
    server.post("/v1/sessions:end", json!({ "id": session.id().to_string() }).to_string());
    within_limit(session.lost()).await;
    bound.leave_on_drop();
    let next = client.session().ttl(HOUR).await.unwrap();
    let bound = registry.register("svc", "b-bound", "10.0.0.2", 2).session(&next).await.unwrap();
    rust_client::until("it is registered again", async || kept.token() != before).await;
    assert!(kept.token() > before);
    until(&mut cache, &[("a-kept", kept.token()), ("b-bound", bound.token())]).await;

    // During an outage the cache keeps its instances. Afterwards it gets the changes.
    let last = known(&cache);
    server.kill();
    let options = tenure_client::ClientOptions::default().timeout(Duration::from_secs(1));
    let hasty = tenure_client::Client::with_options([&server.address], options).unwrap();
    assert!(hasty.registry().find("svc").await.is_err());
    assert_eq!(known(&cache), last);
    server.start_again(&[]);
    let third = client.registry().register("svc", "c-new", "10.0.0.3", 3).session(&next).await;
    let third = third.unwrap();
    until(
        &mut cache,
        &[("a-kept", kept.token()), ("b-bound", bound.token()), ("c-new", third.token())],
    )
    .await;
}

#[test]
fn run_needs_an_address_unless_every_endpoint_is_on_loopback() {
    let server = Server::start(&[]);
    let endpoints =
        format!("{0},{1}", server.address, server.address.replace("127.0.0.1", "0.0.0.0"));
    let run = ["service", "run", "web", "--port", "80"];

    let refused = tenure(&endpoints, &[&run[..], &["true"]].concat());

    assert!(refused.code != 0 && refused.err.contains("--address is needed"), "{}", refused.err);
    let address = refused.err.trim_end().rsplit(' ').next().unwrap();
    let get = [env!("CARGO_BIN_EXE_tenure"), "service", "get", "web"];
    let listed = ok(&endpoints, &[&run[..], &["--address", address], &get].concat());
    assert!(listed.contains(address) && !listed.contains("127.0.0.1"), "{listed}");
}

#[test]
fn a_read_of_changes_has_only_those_unless_the_guard_is_involved() {
    let server = Server::start(&[]);
    let post = |call: &str, mut body: Value| {
        body["service"] = body.get("service").cloned().unwrap_or(json!("web"));
        let response = server.post(&format!("/v1/services:{call}"), body.to_string());
        assert_eq!(response.status, 200, "{}", response.body);
        serde_json::from_str::<Value>(&response.body).unwrap()
    };
    let register = |service: &str, id: &str| {
        let check = json!({"ttl_ms": 600_000});
        post(
            "register",
            json!({"service": service, "instance": id, "address": "h", "check": check}),
        )
    };
    let fail = |id: &str| post("heartbeat", json!({"instance": id, "health": "CRITICAL"}));
    let mut after = json!(0);
    let mut changes = || {
        let reply = post("get", json!({"only_changes": true, "after": after}));
        after = reply["header"]["revision"].clone();
        let ids = reply["instances"].as_array().into_iter().flatten().map(|it| &it["instance"]);
        json!([reply["partial"] == true, ids.collect::<Vec<_>>(), reply["removed"]])
    };
    for id in ["a", "b", "c", "d"] {
        register("web", id);
    }
    assert_eq!(changes(), json!([false, ["a", "b", "c", "d"], []]));

    register("web", "e");
    register("web2", "f");
    post("deregister", json!({"instance": "a"}));
    fail("b");
    assert_eq!(changes(), json!([true, ["e"], ["a", "b"]]));
    assert_eq!(changes(), json!([true, [], []]));

    post("guard", json!({"percent": 50}));
    fail("c");
    fail("d");
    assert_eq!(changes()[0], false, "the guard has begun");
    post("guard", json!({"percent": 0}));
    assert_eq!(changes(), json!([false, ["e"], []]), "the guard has ended");
}

#[test]
fn a_restart_that_cannot_start_is_a_crash_too() {
    let server = Server::start(&[]);
    let at = &server.address;

    for run in [&["service", "run", "web", "--port", "80"][..], &["elect", "boss"]] {
        for (program, reason) in [("false", "exited with code 1"), ("/nonexistent", "cannot run")] {
            assert_ne!(tenure(at, &[run, &["--", program]].concat()).code, 0);
            let crashes = ok(at, &["crash", "list"]);
            assert!(crashes.contains(reason), "{crashes}");
        }
    }
    assert_eq!(ok(at, &["crash", "list", "-o", "name"]), "boss\nweb\n");
}

#[test]
fn a_deleted_namespace_takes_its_crashes_with_it() {
    let server = Server::start(&[]);
    let at = &server.address;
    let crashed = || crate::common::metric(at, r#"tenure_crashed{kind="service"}"#);
    ok(at, &["namespace", "create", "shop"]);

    tenure(at, &["-n", "shop", "service", "run", "web", "--port", "80", "--", "false"]);
    wait_for("the crash to be counted", || crashed() > 0.0);

    ok(at, &["namespace", "delete", "shop"]);
    wait_for("the crash to be forgotten", || crashed() < 1.0);
}
