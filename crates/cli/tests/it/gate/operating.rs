//! The operator's commands for the gate: starting it, stopping it, listing keys, and settling
//! unknown outcomes.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use super::Gate;
use super::app::{App, charge, respond};
use super::wire::{Connection, request, send_request};
use crate::common::{
    Server, TENURE, free_address, isolated, metric, ok, run_to_exit, sorted_syncs, tenure, wait_for,
};

/// A process that ends with the test.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Two gates on one machine, each with a directory that its operator has named.
#[test]
fn a_second_gate_starts_beside_the_first() {
    let app = App::charging();
    let directory = tempfile::tempdir().unwrap();
    let begin = |name: &str| {
        let mut gate = Command::new(TENURE);
        isolated(&mut gate).args([
            "gate",
            &format!("http://{}", app.address),
            "--listen",
            "127.0.0.1:0",
            "--data-dir",
        ]);
        gate.arg(directory.path().join(name))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut gate = KillOnDrop(gate.spawn().unwrap());
        let lines = BufReader::new(gate.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        let lines = lines.map(|line| {
            line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()))
        });
        let lines: Vec<_> = lines.map(|line| line.expect("`name: value`")).take(4).collect();
        let names: Vec<_> = lines.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["gate", "upstream", "records", "pages"]);
        assert!(lines[2].1.contains("no earlier key is known"), "{lines:?}");
        let address = lines[0].1.strip_prefix("http://").unwrap().to_owned();
        (gate, address)
    };
    let (one, other) = (begin("one"), begin("other"));
    for (n, (_, address)) in [&one, &other].into_iter().enumerate() {
        // The gates share nothing, so the same key runs on both.
        assert_eq!(
            send_request(address, "POST /a", "Idempotency-Key: k\r\n", "").summary(),
            format!("201 charge {}", n + 1)
        );
    }
}

#[test]
fn a_request_needs_two_syncs_and_no_connection_to_the_own_member() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let post = |n| {
        assert_eq!(
            gate.post("/a", &format!("8f14e45f-ceea-467f-a8d2-{n:012}"), "{}"),
            format!("201 charge {n}")
        )
    };
    let received = || metric(gate.records(), "etcd_network_client_grpc_received_bytes_total");
    let before = received();
    (1..=40).for_each(post);
    // The byte count includes the test's own requests for metrics.
    let bytes = received() - before;
    assert!(bytes < 2_000.0, "{bytes} bytes");
    // The calls for the three records are sent together. On a busy machine, the member may run
    // between them, so only the best round shows that.
    assert_eq!(sorted_syncs(gate.records(), || (), |round| post(41 + round))[0], 2);
}

#[test]
fn a_gate_that_cannot_start_says_why() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data").display().to_string();
    for (flags, named) in [
        (&["gate"][..], "http://"),
        (&["gate", "127.0.0.1:8000/path with blanks"], "127.0.0.1:8000"),
        (&["gate", "ftp://127.0.0.1"], "ftp"),
        (&["gate", "http://127.0.0.1:1", "--config", "/nonexistent.toml"], "/nonexistent.toml"),
        (&["gate", "http://127.0.0.1:1", "--listen", &taken], &taken),
    ] {
        let mut gate = Command::new(TENURE);
        gate.args(flags).args(["--data-dir", &data]).current_dir(directory.path());
        if !flags.contains(&"--listen") {
            gate.args(["--listen", "127.0.0.1:0"]);
        }
        let (code, output) = run_to_exit(&mut gate);
        assert!(code != 0 && output.contains(named), "{flags:?}: {code} {output}");
    }
}

/// Without a flag, the gate keeps its keys in the server that `gate list` uses, even after a
/// restart.
#[test]
#[ignore = "needs time"]
fn a_gate_uses_a_running_server() {
    let mut server = Server::start(&[]);
    let app = App::start(|_, _| Err(std::io::Error::other("died")));
    let directory = tempfile::tempdir().unwrap();
    let command = |words: &[&str]| {
        let mut command = Command::new(TENURE);
        // The current context points to a non-default address. The gate must not treat that like an
        // explicit flag.
        isolated(&mut command)
            .args(words)
            .env("TENURE_CONTEXTS", directory.path().join("contexts.toml"))
            .envs([("HOME", directory.path()), ("XDG_DATA_HOME", directory.path())]);
        command
    };
    let run = |words: &[&str]| {
        let done = command(words).output().unwrap();
        assert!(done.status.success(), "{words:?}: {done:?}");
        [done.stdout, done.stderr].map(|output| String::from_utf8(output).unwrap())
    };
    run(&["context", "put", "here", "--endpoints", &server.address]);
    run(&["context", "use", "here"]);
    assert!(
        run(&["gate", "list"])[1].contains("--endpoints"),
        "it explains where else the keys may be"
    );
    let address = free_address();
    let begin = || {
        let mut gate = command(&["gate", &format!("http://{}", app.address), "--listen", &address]);
        gate.args(["--service", "shop"]);
        let gate = KillOnDrop(
            gate.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(),
        );
        wait_for("the gate", || TcpStream::connect(&address).is_ok());
        gate
    };
    let gate = begin();
    let result = || send_request(&address, "POST /a", "Idempotency-Key: k\r\n", "").summary();
    assert_eq!([result(), result()], ["502 outcome-unknown", "409 needs-reconcile"]);
    let [list, next] = run(&["gate", "list"]);
    assert!(
        list.contains("POST /a") && next.contains("tenure gate settle release"),
        "{list}{next}"
    );
    // An embedded member would not have the keys, so the gate must not start one while the server
    // is down.
    drop(gate);
    server.kill();
    let _gate = begin();
    assert_eq!(result(), "503 unavailable");
}

/// Restarting the gate for a deployment cuts off no client.
#[test]
fn a_gate_finishes_its_requests_before_it_stops() {
    let (app, latch) = App::held();
    // No other test can take this port after the gate has closed it.
    let address = free_address();
    let mut gate = Gate::start(&format!("http://{}", app.address), "", &["--listen", &address]);
    let (idle, mut slow) = (Connection::to(&address), Connection::to(&address));
    let upload = request("POST /a", "Idempotency-Key: slow\r\n", b"{}");
    let (start, last_byte) = upload.split_at(upload.len() - 1);
    slow.send(start).unwrap();
    std::thread::scope(|scope| {
        let keyed = scope
            .spawn(|| send_request(&address, "POST /a", "Idempotency-Key: k\r\n", "{}").summary());
        app.await_runs(1);
        let plain = scope.spawn(|| send_request(&address, "GET /a", "", "").summary());
        app.await_runs(2);
        gate.terminate();
        wait_for("the listener to close", || TcpStream::connect(&address).is_err());
        gate.await_log("waiting up to 65s for running requests");
        // It is too late for a request whose upload ends only now.
        slow.send(last_byte).unwrap();
        wait_for("the gate to close that connection", || slow.send("\r\n").is_err());
        assert_eq!(app.runs(), 2);
        latch.open();
        assert!(
            keyed.join().unwrap().starts_with("201 charge ")
                && plain.join().unwrap().starts_with("201 charge ")
        );
    });
    assert!(gate.await_exit().success(), "{}", gate.log());
    drop(idle);
    gate.start_again();
    assert!(gate.send("POST /a", "Idempotency-Key: k\r\n", "{}").summary().ends_with(", again"));
    assert_eq!(gate.send("POST /a", "Idempotency-Key: slow\r\n", "{}").summary(), "201 charge 3");
}

/// A busy application stops without having accepted the connection.
#[test]
#[cfg(target_os = "linux")]
fn a_request_in_the_backlog_of_a_stopping_application_needs_no_person() {
    let address = free_address();
    let gate = Gate::start(&format!("http://{address}"), "timeout = \"1s\"", &[]);
    let busy = std::net::TcpListener::bind(&address).unwrap();
    assert_eq!(gate.keyed("/a", "k", "", "").status(), 504);
    drop(busy);
    gate.await_log("no response from the application");
    let app = App::start_at(&address, charge);
    wait_for("the response", || gate.keyed("/a", "k", "", "").status() == 201);
    assert_eq!(app.runs(), 1);
}

/// An application that never responds does not keep the gate from stopping.
#[test]
#[ignore = "needs time"]
fn a_gate_does_not_wait_forever_before_it_stops() {
    let (app, latch) = App::held();
    let mut gate = Gate::with(&app, "timeout = \"1s\"");
    let mut client = Connection::to(&gate.address);
    client.send(request("POST /a", "Idempotency-Key: k\r\n", b"{}")).unwrap();
    app.await_runs(1);
    gate.terminate();
    assert!(gate.await_exit().success(), "{}", gate.log());
    latch.open();
}

#[test]
fn unknown_outcomes_are_listed_and_settled_one_by_one() {
    let app = App::start(|request, conn| match &*request.header("x-fails") {
        "" => charge(request, conn),
        status => respond(conn, status.parse().unwrap(), "", "sorry"),
    });
    let gate = Gate::with_defaults(&app);
    for (key, status) in [("one", 500), ("two", 503), ("three", 408)] {
        assert_eq!(
            gate.keyed("/charge?a=1", key, &format!("X-Fails: {status}\r\n"), "{}").status(),
            status
        );
    }
    assert_eq!(gate.post("/charge", "fine", "{}"), "201 charge 4");
    let at = gate.records();
    let list = ok(at, &["gate", "list"]);
    for (key, status) in [("one", "500"), ("two", "503"), ("three", "408")] {
        let line =
            list.lines().find(|line| line.contains(key)).unwrap_or_else(|| panic!("{key}: {list}"));
        assert!(line.contains(status) && line.contains("POST /charge"), "{list}");
    }
    assert!(!list.contains("fine"), "{list}");
    assert!(tenure(at, &["gate", "list"]).err.contains("--all"), "it says what it left out");
    for args in [&["gate", "list", "--all"][..], &["gate", "get", "fine"]] {
        let printed = ok(at, args);
        assert!(
            printed
                .lines()
                .any(|line| ["fine", "completed", "201"].iter().all(|it| line.contains(it))),
            "{printed}"
        );
    }
    assert_eq!(ok(at, &["gate", "delete", "fine"]), "deleted\n");
    assert_eq!(tenure(at, &["gate", "get", "fine"]).code, 19);

    ok(at, &["gate", "settle", "release", "one"]);
    let refused = tenure(at, &["gate", "delete", "two"]);
    assert!(refused.code == 10 && refused.err.contains("gate settle release two"), "{refused:?}");
    ok(at, &["gate", "settle", "release", "two"]);
    ok(at, &["gate", "delete", "two"]);
    // The work was done, and the operator enters the response that the client should have got.
    ok(at, &["gate", "settle", "complete", "three", "--status", "201", "--body", "receipt 3"]);
    assert_eq!(gate.post("/charge?a=1", "one", "{}"), "201 charge 5");
    // The key was deleted, so a request with another body may use it.
    assert_eq!(gate.post("/charge?a=1", "two", "[]"), "201 charge 6");
    let three = gate.keyed("/charge?a=1", "three", "X-Fails: 408\r\n", "{}");
    assert_eq!(three.summary(), "201 receipt 3, again");
    let four = || gate.keyed("/charge", "four", "X-Fails: 500\r\n", "{}");
    assert_eq!(four().status(), 500);
    ok(at, &["gate", "settle", "complete", "four"]);
    assert_eq!(four().summary(), "200 , again");
    assert_eq!(app.runs(), 7);

    let unknown = tenure(at, &["gate", "settle", "release", "nothing"]);
    assert!(unknown.code != 0 && unknown.err.contains("nothing"), "{unknown:?}");
    // A client may choose an idempotency key that looks like a flag. The suggested command must
    // still work.
    for key in ["--yes", "five"] {
        assert_eq!(gate.keyed("/charge", key, "X-Fails: 500\r\n", "{}").status(), 500);
    }
    // The error response must not reveal the Tenure server's address. The gate's log suggests a
    // command instead, whose output lists the commands to run next.
    let refused = gate.keyed("/charge", "--yes", "", "{}").text();
    assert!(!refused.contains(at), "{refused}");
    let copied = |text: &str, needle: &str| {
        let start = text.find(needle).unwrap_or_else(|| panic!("no `{needle}`: {text}"));
        let command = text[start..].lines().next().unwrap();
        let command = command.replacen("tenure", TENURE, 1);
        let done = isolated(&mut Command::new("sh")).args(["-c", &command]).output().unwrap();
        assert!(done.status.success(), "{command}: {done:?}");
        [done.stdout, done.stderr].map(|output| String::from_utf8(output).unwrap())
    };
    let [list, next] = copied(&gate.await_log("'--yes'"), "tenure ");
    assert!(list.contains("--yes") && !list.contains("five"), "{list}");
    let release = next.lines().find(|line| line.contains("settle release")).unwrap().trim();
    copied(release, "tenure");
    assert!(ok(at, &["gate", "list"]).contains("five"), "only one was settled");
    // Settling all unknown outcomes at once needs a confirmation.
    let all = tenure(at, &["gate", "settle", "release"]);
    assert!(all.code != 0, "{all:?}");
}

/// The metrics of the gate count replays, and contain no keys.
#[test]
fn metrics_count_replays() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let pages = gate.line("pages").trim_start_matches("http://").to_owned();
    let total = || {
        let text = send_request(&pages, "GET /metrics", "", "").text();
        let lines = text.lines().filter(|line| !line.starts_with('#') && line.contains("replay"));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>()
    };
    let before = total();
    for _ in 0..3 {
        gate.post("/a", "secret-key", "{}");
    }
    assert!(
        (total() - before - 2.0).abs() < f64::EPSILON,
        "two replays: {}",
        send_request(&pages, "GET /metrics", "", "").text()
    );
    // Idempotency keys must not appear in the log or the metrics: knowing a key may be enough to
    // read its stored response.
    assert!(
        !gate.log().contains("secret-key")
            && !send_request(&pages, "GET /metrics", "", "").text().contains("secret-key")
    );
}
