//! Queues on the command line, over HTTP and with the Rust client, against a real server.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::{LIMIT, Server, assert_fast, json, ok, tenure, wait_for};
use crate::rust_client::{HOUR, SHORT_LEASE, connect, until, within_limit};
use crate::supervise::{DEFAULT_TIMEOUT, Process, SHORT_TTL, is_alive, tenure_at};
use prost::Message as _;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_client::{Client, ClientOptions, JobFailure, WorkStats, v1};
use tenure_runtime::config::Config;
use tokio::sync::{Notify, mpsc};

/// The longest wait that the server accepts for a receive call.
const WAIT_MAX: Duration = Duration::from_secs(20);

#[test]
fn jobs_from_a_shell() {
    let server = Server::start(&[]);
    let at = &server.address;
    let id = ok(at, &["queue", "put", "mail", "hello", "--key", "k", "--header", "a=b"]);
    let id = id.trim();
    assert_eq!(tenure(at, &["queue", "put", "mail", "other", "--key", "k"]).code, 15);
    assert_eq!(
        ok(at, &["queue", "put", "mail", "hello", "--key", "k"]),
        format!("{id} duplicate\n")
    );
    assert_eq!(tenure(at, &["queue", "put", "mail", "hello", "--key", "k", "--unique"]).code, 10);
    let job = &receive(at, "mail", 1)[0];
    assert_eq!((job["id"].as_str(), job["payload"].as_str()), (Some(id), Some("hello")));
    assert_eq!(job["headers"]["a"].as_str(), Some("b"));
    // A stale receipt is refused, and the error names the newest one.
    let stale = tenure(
        at,
        &["call", "queues:ack", &json!({ "receipts": [{ "id": id, "token": "1" }] }).to_string()],
    );
    assert_eq!(stale.code, 12);
    assert!(stale.err.contains("the job is leased, its newest delivery is"), "{}", stale.err);
    let failed = json!({ "id": id, "token": job["token"], "reason": "no route", "dead": true });
    assert_eq!(json(at, &["call", "queues:nack", &failed.to_string()])["state"], "dead");
    let dead = ok(at, &["queue", "jobs", "mail", "--state", "dead"]);
    assert!(dead.contains("hello") && dead.contains("no route"), "{dead}");
    assert_eq!(ok(at, &["queue", "redrive", "mail"]), "redriven 1, skipped 0\n");
    assert_eq!(receive(at, "mail", 1)[0]["id"].as_str(), Some(id));
    let put_at = |time: &str| tenure(at, &["queue", "put", "later", "x", "--at", time]).code;
    assert_eq!(
        [put_at("2026-01-01T09:00+01:00"), put_at("2199-01-01T09:00Z"), put_at("09:00")],
        [0, 64, 64]
    );
    assert_eq!(receive(at, "later", 1)[0]["payload"], "x", "that moment has passed");
    ok(at, &["queue", "configure", "mail", "--pause", "--max-attempts", "3"]);
    ok(at, &["queue", "put", "mail", "later"]);
    assert_eq!(receive(at, "mail", 1), json!([]));
    let queue = &json(at, &["queue", "list", "mail"])["queues"][0];
    assert_eq!(
        (queue["ready"].as_str(), queue["settings"]["max_attempts"].as_u64()),
        (Some("1"), Some(3))
    );
    assert_eq!(tenure(at, &["queue", "jobs", "nothing"]).code, 19);
    assert!(ok(at, &["queue", "list"]).contains("mail"));
}

/// Receives at most `max` jobs that are ready.
fn receive(at: &str, queue: &str, max: u32) -> Value {
    let request = json!({ "queues": [queue], "max": max, "visibility_ms": 3_600_000 });
    json(at, &["call", "queues:receive", &request.to_string()])["jobs"].clone()
}

#[test]
fn a_waiting_receiver_gets_the_next_job_and_a_killed_one_gets_none() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q"]);
    let mut stays = start_receiver(at, "q");
    wait_for("the receiver", || receivers(&server) == 1);
    // The receiver is killed, and its wait must end with its connection. If the wait merely timed
    // out, the earlier receiver's wait would have ended too.
    let gone = start_receiver(at, "q");
    wait_for("the second receiver", || receivers(&server) == 2);
    drop(gone);
    wait_for("its wait to end", || receivers(&server) < 2);
    let began = Instant::now();
    ok(at, &["queue", "put", "q", "one"]);
    assert_eq!(received_payload(&mut stays), "one");
    assert_fast("the delivery", began.elapsed(), Duration::from_secs(5));
    ok(at, &["queue", "put", "q", "two"]);
    assert_eq!(count(at, "ready"), 1, "the killed receiver gets nothing");
}

#[test]
fn in_flight_holds_a_job_back_until_another_has_ended() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--in-flight", "1"]);
    ok(at, &["queue", "put", "q", "one"]);
    ok(at, &["queue", "put", "q", "two"]);

    let first = receive(at, "q", 2);
    assert_eq!(first.as_array().map(Vec::len), Some(1), "{first}");
    let mut receiver = start_receiver(at, "q");
    wait_for("the receiver", || receivers(&server) == 1);

    let receipt = json!({ "id": first[0]["id"], "token": first[0]["token"] });
    ok(at, &["call", "queues:ack", &json!({ "receipts": [receipt] }).to_string()]);
    assert_eq!(received_payload(&mut receiver), "two");
}

fn receivers(server: &Server) -> u64 {
    receivers_of(server, "q")
}

fn receivers_of(server: &Server, queue: &str) -> u64 {
    let response = server.get(&format!("/v1/queues/{queue}"));
    let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
    body["queue"]["receivers"].as_str().and_then(|n| n.parse().ok()).unwrap_or(0)
}

fn start_receiver(at: &str, queue: &str) -> Process {
    let request = json!({ "queues": [queue], "wait_ms": WAIT_MAX.as_millis() });
    Process::start(tenure_at(at).args(["call", "queues:receive", &request.to_string()]))
}

/// The payload that a waiting receiver gets.
fn received_payload(receiver: &mut Process) -> Value {
    assert_eq!(receiver.wait(), Some(0));
    serde_json::from_str::<Value>(&receiver.stdout()).unwrap()["jobs"][0]["payload"].take()
}

#[test]
fn a_worker_runs_a_command_for_each_job_and_stops_in_order() {
    let server = Server::start(&[]);
    let at = &server.address;
    let out = server.directory.path().join("out");
    ok(at, &["queue", "configure", "q", "--backoff", "10ms", "--max-attempts", "2"]);
    for payload in ["one", "two", "fail"] {
        ok(at, &["queue", "put", "q", payload]);
    }
    let script = format!(
        "read -r line; [ \"$line\" = fail ] && {{ echo broken >&2; exit 3; }}; echo \"$line \
         $TENURE_ATTEMPT\" >> {}",
        out.display()
    );
    // This earlier wait is a canary: if the worker's waits merely timed out, it would have ended
    // too.
    ok(at, &["queue", "configure", "canary"]);
    let _canary = start_receiver(at, "canary");
    wait_for("the canary", || receivers_of(&server, "canary") == 1);
    let mut worker = worker(at, &["-j", "2", "--", "sh", "-c", &script]);
    wait_for("the jobs", || count(at, "done") == 2 && count(at, "dead") == 1);
    wait_for("its waits", || receivers(&server) > 0);
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait(), Some(0));
    wait_for("no receiver", || receivers(&server) == 0);
    assert_eq!(receivers_of(&server, "canary"), 1, "the waits end with their worker");
    let mut lines: Vec<String> =
        std::fs::read_to_string(&out).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines, ["one 1", "two 1"]);
    let dead = json(at, &["queue", "jobs", "q", "--state", "dead"])["jobs"].clone();
    assert_eq!(dead[0]["attempt"].as_u64(), Some(2));
    assert!(dead[0]["attempts"][1]["error"].as_str().unwrap().contains("broken"), "{dead}");
    let report =
        format!("job {} (attempt 2 of 2) failed: exit status: 3", dead[0]["id"].as_str().unwrap());
    assert!(worker.stderr().contains(&report), "{}", worker.stderr());
}

#[test]
fn a_worker_reports_the_start_and_end_of_an_outage_once() {
    let mut server = Server::start(&[]);
    server.kill();
    let began = Instant::now();
    let works = worker(&server.address, &["-j", "4", "true"]);
    works.await_stderr("no server is accepting requests");
    assert_fast("the warning", began.elapsed(), Duration::from_secs(2));
    server.start_again(&[]);
    works.await_stderr("a server is accepting requests again");
    assert_eq!(works.stderr().matches("no server is accepting requests").count(), 1);
}

/// A worker of the queue `q`.
fn worker(at: &str, words: &[&str]) -> Process {
    Process::start(tenure_at(at).args(["queue", "work", "q"]).args(words))
}

/// How many jobs of `q` are in this state.
fn count(at: &str, state: &str) -> u64 {
    json(at, &["queue", "list", "q"])["queues"][0][state].as_str().unwrap().parse().unwrap()
}

fn lines(path: &std::path::Path) -> usize {
    std::fs::read_to_string(path).map_or(0, |text| text.lines().count())
}

#[test]
fn a_command_that_cannot_be_started_costs_no_job_an_attempt() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--backoff", "0", "--max-attempts", "1"]);
    for payload in ["1", "2", "3"] {
        ok(at, &["queue", "put", "q", payload]);
    }
    let text = server.directory.path().join("text");
    std::fs::write(&text, "text").unwrap();
    for (program, code) in
        [("no-such-program", 127), ("/no/such/program", 127), (text.to_str().unwrap(), 126)]
    {
        let mut ended = worker(at, &["--", program]);
        assert_eq!(ended.wait(), Some(code));
        assert!(ended.stderr().contains(program));
        assert_eq!(count(at, "dead"), 0);
    }
    let mut works = worker(at, &["--", "sh", "-c", "[ $TENURE_ATTEMPT = 1 ]"]);
    wait_for("the jobs", || count(at, "done") == 3);
    works.signal(Signal::TERM);
    assert_eq!(works.wait(), Some(0));
}

#[test]
fn exit_code_75_costs_a_job_no_attempt() {
    let server = Server::start(&[]);
    let directory = tempfile::tempdir().unwrap();
    let at = &server.address;
    let runs = directory.path().join("runs");
    ok(at, &["queue", "configure", "q", "--max-attempts", "1"]);
    ok(at, &["queue", "put", "q", "x"]);
    let script = r#"echo >> "$0"; [ "$(wc -l < "$0")" -gt 1 ] || exit 75"#;
    let _worker = worker(at, &["--", "sh", "-c", script, runs.to_str().unwrap()]);
    wait_for("a second run", || lines(&runs) == 2 || count(at, "dead") > 0);
    assert_eq!(count(at, "dead"), 0);
}

#[test]
fn a_job_that_cannot_be_passed_to_a_command_is_refused() {
    let server = Server::start(&[]);
    for (job, field) in [
        (r#"{"headers":{"a":"x\u0000"}}"#, "headers"),
        (r#"{"headers":{"a\u0000":"x"}}"#, "headers"),
        (r#"{"headers":{"":"x"}}"#, "headers"),
        (r#"{"headers":{"user-id":"1","user_id":"2"}}"#, "headers"),
        (r#"{"group":"g\u0000"}"#, "group"),
        (r#"{"tenant":"\u0000"}"#, "tenant"),
        (r#"{"merge_key":"k\u0000k"}"#, "merge_key"),
        (r#"{"traceparent":"\u0000"}"#, "traceparent"),
    ] {
        let schedule = format!(r#"{{"name":"s","calendar":"@daily","queue":"q","job":{job}}}"#);
        let enqueue = format!(r#"{{"queue":"q","jobs":[{job}]}}"#);
        for (path, body) in [("/v1/queues:enqueue", enqueue), ("/v1/schedules:put", schedule)] {
            let response = server.post(path, &body);
            let problem: Value = serde_json::from_str(&response.body).unwrap();
            let named = problem["facts"]["field"].as_str().unwrap_or_default();
            assert!(response.status == 400 && named.ends_with(field), "{path} {body}: {problem}");
        }
    }
}

#[test]
fn a_signal_lets_jobs_finish_and_a_second_one_interrupts_them() {
    let server = Server::start(&[]);
    let at = &server.address;
    let began = server.directory.path().join("began");
    let ended = server.directory.path().join("ended");
    let go = server.directory.path().join("go");
    let script = format!(
        "echo x >> {}; until [ -e {} ]; do sleep 0.05; done; echo x >> {}",
        began.display(),
        go.display(),
        ended.display()
    );
    let work = ["--", "sh", "-c", &script];
    ok(at, &["queue", "put", "q", "one"]);
    ok(at, &["queue", "put", "q", "two"]);
    let mut first = worker(at, &work);
    wait_for("the command", || lines(&began) == 1);
    first.signal(Signal::INT);
    first.await_stderr("finishing the running jobs");
    std::fs::write(&go, "").unwrap();
    assert_eq!(first.wait(), Some(0));
    assert_eq!(
        (lines(&ended), count(at, "done"), count(at, "ready")),
        (1, 1, 1),
        "one is finished, no other begun"
    );
    std::fs::remove_file(&go).unwrap();
    let mut second = worker(at, &work);
    wait_for("the command", || lines(&began) == 2);
    second.signal(Signal::INT);
    // Wait until the worker has handled the first signal, or the two signals could be merged.
    second.await_stderr("finishing the running jobs");
    second.signal(Signal::INT);
    assert_eq!(second.wait(), Some(0));
    let response = server.post("/v1/queues:receive", r#"{"queues":["q"],"wait_ms":20000}"#);
    let job = &serde_json::from_str::<Value>(&response.body).unwrap()["jobs"][0];
    assert_eq!(
        (job["attempt"].as_u64(), lines(&ended)),
        (Some(2), 1),
        "the interrupted attempt counts: {job}"
    );
}

#[test]
#[cfg(target_os = "linux")]
fn an_outage_stops_a_script_unless_it_is_inside_a_once() {
    let mut server = Server::start(&[]);
    let at = &server.address.clone();
    let [began, go, ended] =
        ["began", "go", "ended"].map(|name| server.directory.path().join(name));
    let script = format!(
        "echo x >> {}; until [ -e {} ]; do sleep 0.05; done; echo x >> {}",
        began.display(),
        go.display(),
        ended.display()
    );

    ok(at, &["queue", "put", "q", "one"]);
    let _protected = worker(
        at,
        &["--visibility=9s", env!("CARGO_BIN_EXE_tenure"), "once", "order-1", "sh", "-c", &script],
    );
    wait_for("the first command", || lines(&began) == 1);
    // This lease ends last, so its end shows that the other has run out too. The job has its own
    // queue, or the first worker could take it after the outage, and only replay its `once`.
    let second = ok(at, &["queue", "put", "plain", "two"]);
    let plain = worker(at, &["--also=plain", "--visibility=15s", "sh", "-c", &script]);
    wait_for("the second command", || lines(&began) == 2);

    server.kill();
    plain.await_stderr("failed: the lease");
    std::fs::write(&go, "").unwrap();
    wait_for("the end of the protected command", || lines(&ended) == 1);

    server.start_again(&[]);
    wait_for("the first job", || count(at, "done") == 1);
    wait_for("the second job", || tenure(at, &["job", "result", second.trim()]).code == 0);
    assert_eq!(lines(&began), 3, "only the plain script has started again");
}

#[test]
fn a_signal_ends_the_wait_of_a_command_inside_begun_work() {
    let mut command = tenure_at("127.0.0.1:1");
    command
        .args(["once", "order-1", "true"])
        .envs([("TENURE_JOB", "1-0"), ("TENURE_COMMAND_TIMEOUT", "300ms")]);
    let mut waiting = Process::start(&mut command);

    // This warning comes after a second, so the command has outlasted its timeout.
    waiting.await_stderr("still trying");
    waiting.signal(Signal::TERM);
    assert_eq!(waiting.wait(), Some(69));
}

#[test]
fn a_job_that_runs_too_long_is_stopped_and_has_failed() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--max-attempts", "1"]);
    ok(at, &["queue", "put", "q", "long"]);
    // The timeout must leave the command enough time to print its line.
    let mut works = worker(
        at,
        &["--timeout", SHORT_TTL, "--", "sh", "-c", "echo still here >&2; exec sleep 600"],
    );
    wait_for("its end", || count(at, "dead") == 1);
    let dead = &json(at, &["queue", "jobs", "q", "--state", "dead"])["jobs"][0];
    let reason = dead["attempts"][0]["error"].as_str().unwrap();
    assert!(reason.contains("--timeout") && reason.contains("still here"), "{reason}");
    works.signal(Signal::TERM);
    assert_eq!(works.wait(), Some(0));
}

#[test]
fn a_stopped_command_that_exits_with_0_is_neither_done_nor_repeated() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "put", "q", "one"]);
    let script = "trap 'exit 0' TERM; echo up; while :; do sleep 0.05; done";
    let mut works = worker(at, &["--visibility", "1h", "--", "sh", "-c", script]);
    wait_for("the command", || works.stdout() == "up\n");
    works.signal(Signal::HUP);
    works.wait();
    let dead = &json(at, &["queue", "jobs", "q", "--state", "dead"])["jobs"][0];
    assert_eq!(
        (&dead["attempt"], &dead["attempts"][0]["how"]),
        (&1.into(), &"unconfirmed".into()),
        "{dead}"
    );
}

/// The worker is frozen while its command succeeds, and wakes up after the job has become dead.
#[test]
fn a_command_that_succeeded_is_acknowledged_even_late() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "put", "q", "one", "--max-attempts", "1"]);
    // The worker is the command's grandparent, because a helper process that supervises the command
    // sits between them.
    let script = "read -r _ _ _ worker _ < /proc/$PPID/stat; kill -STOP $worker; echo $$";
    let works = worker(at, &["--visibility", SHORT_TTL, "--", "sh", "-c", script]);
    wait_for("the end of the command", || {
        works.stdout().strip_suffix('\n').is_some_and(|pid| !is_alive(pid))
    });
    wait_for("the end of the delivery", || count(at, "dead") == 1);
    works.signal(Signal::CONT);
    wait_for("the ack", || count(at, "done") == 1);
}

#[test]
fn a_killed_worker_takes_its_command_with_it_and_a_killed_server_no_result() {
    let mut server = Server::start(&[]);
    let at = server.address.clone();
    let began = server.directory.path().join("began");
    let go = server.directory.path().join("go");
    let script = format!(
        "echo $$ >> {}; until [ -e {} ]; do sleep 0.05; done",
        began.display(),
        go.display()
    );
    ok(&at, &["queue", "configure", "q", "--backoff", "0", "--max-attempts", "100"]);
    ok(&at, &["queue", "put", "q", "one"]);
    // On a busy machine the worker may lose the job and run it again, so the runs are counted
    // afterwards.
    let first = worker(&at, &["--visibility", "3s", "--", "sh", "-c", &script]);
    wait_for("the command", || lines(&began) > 0);
    drop(first);
    wait_for("the end of the command", || {
        !std::fs::read_to_string(&began).unwrap().lines().any(is_alive)
    });
    let runs = lines(&began);
    let words = ["queue", "work", "q", "--visibility", SHORT_TTL, "--", "sh", "-c", &script];
    let mut second = Process::start(tenure_at(&at).args(words).envs([DEFAULT_TIMEOUT]));
    wait_for("the command again", || lines(&began) > runs);
    server.kill();
    std::fs::write(&go, "").unwrap();
    // This outage is the injected fault: it outlasts both the job's lease and the call timeout.
    std::thread::sleep(SHORT_LEASE + Duration::from_millis(500));
    second.await_stderr("no server is accepting requests");
    server.start_again(&[]);
    wait_for("the ack", || count(&at, "done") == 1);
    assert_eq!(lines(&began), runs + 1, "it did not run again");
    // The ack is combined with a wait for the next job, so its response arrives only with that job.
    ok(&at, &["queue", "put", "q", "two"]);
    second.await_stderr("is accepting requests again");
    second.signal(Signal::TERM);
    assert_eq!(second.wait(), Some(0));
}

#[test]
fn a_worker_that_will_never_be_served_ends() {
    let server = Server::start(&[]);
    let name = "x".repeat(256);
    let ended = tenure(&server.address, &["queue", "work", &name, "--", "true"]);
    assert_eq!(ended.code, 64, "{ended:?}");
}

#[test]
fn jobs_over_http() {
    let mut server = Server::start(&[]);
    let post = |server: &Server, verb: &str, body: &str| {
        let response = server.post(&format!("/v1/queues:{verb}"), body);
        let value: Value = serde_json::from_str(&response.body).unwrap_or_default();
        (response.status, value)
    };
    let (status, put) = post(
        &server,
        "enqueue",
        r#"{"queue":"a/b","jobs":[{"payload":"x","group":"g"},{"payload_bytes":"/w==","group":"g"}]}"#,
    );
    assert_eq!(status, 200, "{put}");
    let first = put["jobs"][0]["id"].clone();
    let second = put["jobs"][1]["id"].clone();
    let (_, got) =
        post(&server, "receive", r#"{"queues":["a/b"],"max":10,"visibility_ms":3600000}"#);
    assert_eq!(
        (&got["jobs"][0]["id"], got["jobs"].as_array().unwrap().len()),
        (&first, 1),
        "one of the group at a time"
    );
    let token = got["jobs"][0]["token"].as_str().unwrap().to_owned();
    // The state survives a restart.
    server.stop();
    server.start_again(&[]);
    let (status, stale) =
        post(&server, "ack", &format!(r#"{{"receipts":[{{"id":{first},"token":"7777"}}]}}"#));
    assert_eq!((status, stale["code"].as_str()), (412, Some("FENCED")), "{stale}");
    assert_eq!(stale["facts"]["state"].as_str(), Some("leased"), "{stale}");
    let ack = format!(
        r#"{{"receipts":[{{"id":{first},"token":"{token}"}}],"receive":{{"queues":["a/b"],"wait_ms":"1000"}}}}"#
    );
    let (status, next) = post(&server, "ack", &ack);
    assert_eq!((status, &next["jobs"][0]["id"]), (200, &second), "{next}");
    assert_eq!(next["jobs"][0]["payload_bytes"].as_str(), Some("/w=="));
    let (status, empty) = post(&server, "receive", r#"{"queues":["a/b"],"wait_ms":"50"}"#);
    assert_eq!(
        (status, empty["jobs"].as_array().map(Vec::len).unwrap_or(0)),
        (200, 0),
        "an empty queue is not an error: {empty}"
    );
    let job = server.get(&format!("/v1/jobs/{}", second.as_str().unwrap()));
    assert_eq!(job.status, 200);
    assert_eq!(server.get("/v1/queues/a/b").status, 200);
    assert_eq!(server.get("/v1/queues").status, 200);
    assert_eq!(server.get("/v1/jobs?queue=a/b&state=leased").status, 200);
    for (verb, wrong) in [
        ("enqueue", r#"{"queue":"q"}"#),
        ("enqueue", r#"{"queue":"","jobs":[{"payload":"x"}]}"#),
        ("enqueue", r#"{"queue":"q","jobs":[{"payload":"x","priority":8}]}"#),
        ("enqueue", r#"{"queue":"q","jobs":[{"payload":"x","colour":1}]}"#),
        ("enqueue", r#"{"queue":"q","jobs":[{"payload":"x","payload_bytes":"eA=="}]}"#),
        (
            "enqueue",
            r#"{"queue":"q","jobs":[{"payload":"x","delay_ms":"1","run_at_unix_ms":"1"}]}"#,
        ),
        ("receive", r#"{"queues":[]}"#),
        ("receive", r#"{"queues":["q"],"max":101}"#),
        ("receive", r#"{"queues":["q"],"wait_ms":"20001"}"#),
        ("receive", r#"{"queues":["q"],"visibility_ms":"999"}"#),
        ("ack", r#"{"receipts":[]}"#),
        ("ack", r#"{"receipts":[{"id":"x","token":"1"}]}"#),
        ("nack", r#"{"id":"1-1"}"#),
        ("purge", r#"{"queue":"q","confirm":"p"}"#),
        ("configure", r#"{"queue":"q","settings":{"visibility_ms":"1"}}"#),
    ] {
        let (status, body) = post(&server, verb, wrong);
        assert_eq!(
            (status, body["code"].as_str()),
            (400, Some("INVALID")),
            "{verb} {wrong}: {body}"
        );
    }
    assert_eq!(server.get("/v1/queues/q").status, 404, "nothing of that was done");
    let large = format!(r#"{{"queue":"q","jobs":[{{"payload":"{}"}}]}}"#, "x".repeat(262_145));
    assert_eq!(post(&server, "enqueue", &large).0, 413);
    assert_eq!(post(&server, "redrive", r#"{"queue":"none"}"#).0, 404);
    assert_eq!(post(&server, "cancel", r#"{"id":"1-1"}"#).0, 404);
}

/// The counts of the queue `q`.
async fn counts(client: &Client) -> v1::Queue {
    let request = v1::QueueGetRequest { name: "q".to_owned(), ..Default::default() };
    client.read(request).await.unwrap().queue.unwrap()
}

async fn set_up(client: &Client, settings: v1::QueueSettings) {
    let queue = "q".to_owned();
    let settings = Some(settings);
    client
        .change(v1::QueueConfigureRequest { queue, settings, ..Default::default() })
        .await
        .unwrap();
}

/// A queue with too many waiting receivers refuses a receive, together with the ack that it
/// carries. Real waits would end and free their slots, so the test injects that refusal.
#[tokio::test(flavor = "multi_thread")]
async fn an_ack_goes_alone_while_its_worker_may_not_receive() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config::local(directory.path());
    let server = tenure_server::Server::start(config).await.unwrap();
    let member = server.in_process();
    let refused = Arc::new(Notify::new());
    let refusing = refused.clone();
    let options = ClientOptions::default().timeout(LIMIT).in_process(move |path, body| {
        if path != "/tenure.v1.Queues/Ack"
            || v1::AckRequest::decode(body.clone()).unwrap().receive.is_none()
        {
            return member(path, body);
        }
        refusing.notify_one();
        let outcome = v1::Outcome::NotApplied.into();
        let error = v1::Error {
            code: "QUOTA".into(),
            retryable: true,
            retry_after_ms: 5_000,
            outcome,
            ..Default::default()
        };
        Box::pin(async { Err(error) })
    });
    let client = Client::with_options([server.address().to_string()], options).unwrap();
    let queue = client.queue("q");
    queue.enqueue("one").await.unwrap();
    let work = queue.work(|_| async { Ok::<(), JobFailure>(()) }).visibility(HOUR);
    let working = work.run_until(async move {
        refused.notified().await;
        until("the job is done", async || counts(&client).await.done > 0).await;
    });
    assert_eq!(
        within_limit(working).await.unwrap(),
        WorkStats { acked: 1, ..WorkStats::default() }
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_stops_repeats_its_ack_until_its_grace_is_over() {
    let mut server = Server::start(&[]);
    let client = connect(&server);
    client.queue("q").enqueue("one").await.unwrap();
    // A worker retries its calls, so a spurious timeout does no harm.
    let options = ClientOptions::default().timeout(Duration::from_secs(1));
    let hasty = Client::with_options([&server.address], options).unwrap();
    let queue = hasty.queue("q");
    let taken = Arc::new(Notify::new());
    let go = Arc::new(Notify::new());
    let taking = taken.clone();
    let going = go.clone();
    let work = queue.work(move |_| {
        let taking = taking.clone();
        let going = going.clone();
        async move {
            taking.notify_one();
            going.notified().await;
            Ok::<(), JobFailure>(())
        }
    });
    let (stop, stopped) = tokio::sync::watch::channel(None);
    let working = tokio::spawn(work.visibility(HOUR).run_under(stopped));
    within_limit(taken.notified()).await;
    stop.send_replace(Some(tokio::time::Instant::now() + HOUR));
    server.stop();
    go.notify_one();
    // These calls show that the outage is longer than the timeout of the client.
    for _ in 0..4 {
        hasty.put("canary", "x").await.unwrap_err();
    }
    assert!(!working.is_finished(), "it has an hour");
    server.start_again(&[]);
    assert_eq!(
        within_limit(working).await.unwrap().unwrap(),
        WorkStats { acked: 1, ..WorkStats::default() }
    );
    assert_eq!(counts(&client).await.done, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_panics_before_its_first_await_has_failed_one_attempt() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let queue = client.queue("q");
    set_up(&client, v1::QueueSettings { backoff_first_ms: Some(10), ..Default::default() }).await;
    queue.enqueue("one").await.unwrap();
    let work = queue.work(|job| {
        assert!(job.attempt() > 1, "the first one fails");
        async { Ok::<(), JobFailure>(()) }
    });
    let all_done = until("the job is done", async || counts(&client).await.done > 0);
    assert_eq!(
        work.run_until(all_done).await.unwrap(),
        WorkStats { acked: 1, failed: 1, ..WorkStats::default() }
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_job_uses_an_attempt_and_returns_when_its_handler_has_ended() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let queue = client.queue("q");
    queue.enqueue("one").await.unwrap();
    let (taking, mut taken) = mpsc::unbounded_channel();
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let finished = Arc::new(Mutex::new(finished));
    let work = queue.work(move |job| {
        let taking = taking.clone();
        let finished = finished.clone();
        async move {
            taking.send(job).unwrap();
            // The handler blocks only its own thread.
            let _ = tokio::task::block_in_place(|| finished.lock().unwrap().recv());
            std::future::pending::<Result<(), JobFailure>>().await
        }
    });
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let work =
        work.visibility(HOUR).grace(Duration::ZERO).run_until(async move { drop(stopped.await) });
    let working = tokio::spawn(work);
    let job = within_limit(taken.recv()).await.unwrap();
    drop(stop);
    until("the grace is over", async || job.must_stop()).await;
    assert!(
        queue.receive().wait(Duration::from_millis(500)).await.unwrap().is_empty(),
        "two work on one job"
    );
    drop(finish);
    assert_eq!(queue.receive().wait(WAIT_MAX).await.unwrap()[0].attempt(), 2);
    assert_eq!(
        within_limit(working).await.unwrap().unwrap(),
        WorkStats { failed: 1, ..WorkStats::default() }
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receive_that_is_dropped_waits_no_more() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let queue = client.queue("q");
    set_up(&client, v1::QueueSettings::default()).await;
    let receive = || tokio::spawn(queue.receive().wait(WAIT_MAX).into_future());
    // This earlier wait is a canary: if the dropped wait merely timed out, it would have ended too.
    let stays = receive();
    until("the first one waits", async || counts(&client).await.receivers == 1).await;
    let dropped = receive();
    until("both wait", async || counts(&client).await.receivers == 2).await;
    dropped.abort();
    until("a wait has ended", async || counts(&client).await.receivers < 2).await;
    queue.enqueue("one").await.unwrap();
    let delivered = stays.await.unwrap().unwrap();
    assert_eq!(delivered.len(), 1);
    queue.enqueue("two").await.unwrap();
    let now = counts(&client).await;
    assert_eq!((now.receivers, now.ready), (0, 1));
}

#[test]
fn a_list_finds_a_job_by_a_part_of_its_key() {
    let server = Server::start(&[]);
    let at = &server.address;
    for key in ["payout-Seller-123", "payout-Seller-124"] {
        ok(at, &["queue", "put", "q", "x", "--key", key]);
    }

    let listed = ok(at, &["queue", "jobs", "q", "--key-contains", "seller-123"]);

    assert!(listed.contains("payout-Seller-123") && !listed.contains("Seller-124"), "{listed}");
}

#[test]
fn a_command_cleans_up_after_a_job_that_cannot_be_retried() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--cleanup", "cleanups"]);
    let id = ok(at, &["queue", "put", "q", "order", "--key", "k", "--ttl", "1ms"]);
    let id = id.trim();
    wait_for("the cleanup", || ok(at, &["job", "get", id]).contains("shows its cleanup"));

    for refused in [["job", "retry", id], ["job", "delete", id], ["queue", "delete", "q"]] {
        let output = tenure(at, &refused);
        assert!(output.code == 10 && output.err.contains("cleanup"), "{output:?}");
    }
    assert_eq!(ok(at, &["queue", "redrive", "q"]), "redriven 0, skipped 1\n");

    let out = server.directory.path().join("out");
    let script = format!(
        "echo $(cat) $TENURE_ENDED_JOB $TENURE_ENDED_CAUSE $TENURE_ENDED_MAY_HAVE_RUN > {}",
        out.display()
    );
    let _worker =
        Process::start(tenure_at(at).args(["queue", "work", "cleanups", "sh", "-c", &script]));
    wait_for("its end", || ok(at, &["queue", "jobs", "q", "--state", "cleaned-up"]).contains(id));
    assert_eq!(std::fs::read_to_string(out).unwrap(), format!("order {id} expired 0\n"));
}

#[test]
fn a_deletion_that_would_skip_a_cleanup_is_refused_with_the_command_that_starts_it() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--cleanup", "cleanups"]);
    let id = ok(at, &["queue", "put", "q", "first"]);
    let id = id.trim();

    for deletion in [["queue", "purge", "q"], ["queue", "delete", "q"], ["job", "delete", id]] {
        let output = tenure(at, &deletion);
        assert!(
            output.code == 10 && output.err.contains(&format!("job cancel {id}`")),
            "{output:?}"
        );
    }
    ok(at, &["job", "cancel", id]);
    assert_eq!(ok(at, &["queue", "jobs", "cleanups", "-o", "name"]).lines().count(), 1);

    ok(at, &["queue", "put", "q", "second"]);
    assert_eq!(ok(at, &["queue", "purge", "q", "--force"]), "purged 1\n");
}

#[test]
fn the_refusal_to_delete_a_busy_queue_says_that_force_drops_cleanups() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "payouts", "--cleanup", "q"]);
    let id = ok(at, &["queue", "put", "payouts", "first"]);
    ok(at, &["job", "cancel", id.trim()]);
    let _worker = worker(at, &["--", "sleep", "600"]);
    wait_for("the cleanup", || {
        !ok(at, &["queue", "jobs", "q", "--state", "leased", "-o", "name"]).is_empty()
    });

    let refusal = tenure(at, &["queue", "delete", "q"]);

    assert!(refusal.code == 10 && refusal.err.contains("unfinished cleanups"), "{refusal:?}");
}
