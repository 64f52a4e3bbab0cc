//! Schedules from a shell and over HTTP against a real server.

use std::time::SystemTime;

use crate::common::{Server, json, ok, tenure, wait_for};
use serde_json::Value;

#[test]
fn a_program_instead_of_the_queue_is_refused() {
    let server = Server::start(&[]);
    for program in ["./backup.sh", "/bin/sh"] {
        let refused = tenure(&server.address, &["schedule", "put", "backup", "0 3 * * *", program]);
        let hint = format!(
            "tenure schedule put backup '0 3 * * *' backup\n  tenure queue work backup {program}\n"
        );
        assert!(refused.code == 64 && refused.err.ends_with(&hint), "{}", refused.err);
    }
    assert_eq!(tenure(&server.address, &["schedule", "get", "backup"]).code, 19);
}

#[test]
fn schedules_from_a_shell() {
    let server = Server::start(&[]);
    let at = &server.address;
    // Choose an hour that is half a day away in Asia/Kolkata, so that the schedule does not fire
    // during the test.
    let hour = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600 + 17) % 24;
    let (calendar, time) = (format!("30 {hour} * * *"), format!("T{hour:02}:30:00+05:30"));
    let nightly =
        ["schedule", "put", "nightly", &calendar, "reports", "full", "--zone", "Asia/Kolkata"];
    let said =
        ok(at, &[&nightly[..], &["--no-overlap", "--max-late=1h", "--header", "a=b"]].concat());
    let lines: Vec<&str> = said.lines().collect();
    assert!(lines[0].starts_with("created at revision ") && lines.len() == 7, "{said}");
    assert!(lines[6].ends_with("needs a worker: tenure queue work reports COMMAND"), "{said}");
    assert!(
        lines[1..6].iter().all(|line| line.starts_with("next 2") && line.ends_with(&time)),
        "{said}"
    );
    let seen = json(at, &["schedule", "list", "nightly"])["schedules"][0].clone();
    let revision = seen["revision"].as_str().unwrap();
    assert_eq!(
        (seen["time_zone"].as_str(), seen["paused"].as_bool()),
        (Some("Asia/Kolkata"), Some(false)),
        "{seen}"
    );
    assert_eq!(tenure(at, &[&nightly[..], &["--if-absent"]].concat()).code, 10);
    assert_eq!(tenure(at, &[&nightly[..], &["--if-revision", "1"]].concat()).code, 10);
    let stored = json(at, &[&nightly[..], &["--if-revision", revision, "--replace"]].concat());
    assert_eq!(stored["created"], false, "{stored}");

    let call = |name: &str| json(at, &["call", name, r#"{"name":"nightly"}"#]);
    call("schedules:pause");
    let list = ok(at, &["schedule", "list", "night"]);
    let row = list.lines().nth(1).unwrap();
    assert!(
        row.starts_with(&format!("nightly  {calendar}  reports  paused  ")) && row.ends_with("  -"),
        "{list}"
    );
    let job = call("schedules:run")["job"]["id"].clone();
    assert_eq!(json(at, &["queue", "jobs", "reports"])["jobs"][0]["id"], job);
    call("schedules:resume");
    assert_eq!(json(at, &["schedule", "list"])["schedules"][0]["enqueued"], "1");

    let bad = tenure(at, &["schedule", "put", "other", "0 0 0 * *", "reports"]);
    assert_eq!((bad.code, bad.out.as_str()), (64, ""), "{}", bad.err);
    assert!(
        bad.err.contains("field 3, the day of the month (1 to 31), is `0`: Number out of bounds"),
        "{}",
        bad.err
    );
    let bad = tenure(at, &["schedule", "put", "other", "@daily", "reports", "--zone", "Berlin"]);
    assert!(
        bad.code == 64 && bad.err.contains("`Berlin` is not the name of a time zone"),
        "{}",
        bad.err
    );
    assert_eq!(
        tenure(at, &["schedule", "put", "n", "@daily", "q", "--no-overlap", "--merge-key", "k"])
            .code,
        64
    );
    let missing = tenure(at, &["call", "schedules:get", r#"{"name":"none"}"#]);
    assert_eq!(
        (missing.code, missing.err.as_str()),
        (19, "error: schedule `none` does not exist\n")
    );
    for was_there in [true, false] {
        assert_eq!(
            json(at, &["call", "schedules:delete", r#"{"name":"nightly"}"#])["deleted"],
            was_there
        );
    }
}

#[test]
fn a_killed_server_does_no_tick_again() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["schedule", "put", "s", "@every 1s", "q", "x"]);
    let enqueued = |server: &Server| -> u64 {
        json(&server.address, &["schedule", "list", "s"])["schedules"][0]["enqueued"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    };
    wait_for("two ticks", || enqueued(&server) >= 2);
    server.kill();
    server.start_again(&[]);
    let before = enqueued(&server);
    wait_for("more ticks", || enqueued(&server) >= before + 2);
    assert_eq!(server.post("/v1/schedules:pause", r#"{"name":"s"}"#).status, 200);
    let jobs = json(&server.address, &["queue", "jobs", "q"])["jobs"].clone();
    let tick =
        |job: &Value| job["headers"]["tenure-tick-ms"].as_str().unwrap().parse::<u64>().unwrap();
    let mut ticks: Vec<u64> = jobs.as_array().unwrap().iter().map(tick).collect();
    assert_eq!(ticks.len() as u64, enqueued(&server));
    ticks.sort_unstable();
    let first = ticks[0];
    assert!(
        ticks.iter().all(|tick| (tick - first).is_multiple_of(1_000))
            && ticks.is_sorted_by(|a, b| a < b),
        "{ticks:?}"
    );
    let metrics = server.get("/metrics").body;
    assert!(metrics.contains("tenure_schedule_ticks_total{result=\"done\"} "), "{metrics}");
}

#[test]
fn schedules_over_http() {
    let server = Server::start(&[]);
    let call = |path: &str, body: &str| {
        let response = server.post(path, body);
        (response.status, serde_json::from_str::<Value>(&response.body).unwrap())
    };
    let body =
        r#"{"name":"a/b","calendar":"@hourly","queue":"q","job":{"payload":"x","max_attempts":3}}"#;
    let (status, put) = call("/v1/schedules:put", body);
    assert_eq!(
        (status, put["created"].as_bool(), put["next_unix_ms"][0].is_string()),
        (200, Some(true), true),
        "{put}"
    );
    let got: Value = serde_json::from_str(&server.get("/v1/schedules/a/b").body).unwrap();
    assert_eq!(got["schedule"]["job"]["max_attempts"], 3, "{got}");
    let (status, bad) =
        call("/v1/schedules:put", r#"{"name":"a/b","calendar":"0 0 31 4 *","queue":"q"}"#);
    assert_eq!(
        (status, bad["code"].as_str(), bad["facts"]["field"].as_str()),
        (400, Some("INVALID"), Some("calendar"))
    );
    assert_eq!(bad["detail"], "`0 0 31 4 *` never comes: no month has such a day", "{bad}");
    let (status, _) = call("/v1/schedules:pause", r#"{"name":"none"}"#);
    assert_eq!(status, 404);
    // A transaction applies its schedule and counter changes atomically.
    let both = |counter: &str| {
        format!(
            r#"{{"then":[{{"schedule_put":{{"name":"t","calendar":"@daily","queue":"q"}}}},{{"schedule_delete":{{"name":"a/b"}}}},
            {{"counter_add":{{"name":"c","delta":"1"{counter}}}}}]}}"#
        )
    };
    let (status, refused) = call("/v1/txn:run", &both(r#","max":"0""#));
    assert_eq!((status, refused["facts"]["op"].as_str()), (412, Some("2")), "{refused}");
    assert_eq!(
        (server.get("/v1/schedules/t").status, server.get("/v1/schedules/a/b").status),
        (404, 200)
    );
    let (status, done) = call("/v1/txn:run", &both(""));
    assert_eq!(
        (status, done["replies"][1]["schedule_delete"]["deleted"].as_bool()),
        (200, Some(true)),
        "{done}"
    );
    assert!(done["replies"][0]["schedule_put"]["next_unix_ms"].is_array(), "{done}");
    assert_eq!(
        (server.get("/v1/schedules/t").status, server.get("/v1/schedules/a/b").status),
        (200, 404)
    );
}

#[test]
fn the_hints_run_a_missed_tick_once_and_dismiss_the_rest() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let limit_queue = |jobs: u64| {
        let body = format!(r#"{{"queue": "q", "settings": {{"jobs_max": {jobs}}}}}"#);
        ok(at, &["call", "queues:configure", &body]);
    };
    let state = || json(at, &["schedule", "get", "s"])["schedule"].take();

    // A full queue keeps ticks overdue, and the pause then misses them.
    limit_queue(1);
    ok(at, &["schedule", "put", "s", "@every 1s", "q"]);
    wait_for("overdue ticks", || {
        state()["late_ms"].as_str().unwrap().parse::<u64>().unwrap() > 2_000
    });
    ok(at, &["schedule", "pause", "s"]);
    limit_queue(100);

    let shown = ok(at, &["schedule", "get", "s"]);
    let hint = |verb: &str| -> Vec<_> {
        shown[shown.find(verb).unwrap()..].lines().next().unwrap().split(' ').collect()
    };
    let first = state()["missed"][0]["first_unix_ms"].take();
    let job = ok(at, &hint("schedule run"));
    let repeat = tenure(at, &hint("schedule run"));
    ok(at, &hint("schedule dismiss"));

    assert_eq!(json(at, &["job", "get", job.trim()])["job"]["headers"]["tenure-tick-ms"], first);
    assert!(repeat.code == 10 && repeat.err.contains("--force"), "{}", repeat.err);
    assert_eq!(state()["missed"], serde_json::json!([]));
}

#[test]
fn a_time_without_an_offset_is_in_the_zone_of_the_schedule() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["schedule", "put", "s", "0 3 * * *", "q", "--zone", "Europe/Berlin"]);
    let run = |time| tenure(at, &["schedule", "run", "s", "--force", "--at", time]);

    let job = run("2020-07-01 03:00").out;
    let other_zone = run("2020-07-01T03:00Z");

    let headers = &json(at, &["job", "get", job.trim()])["job"]["headers"];
    assert_eq!(headers["tenure-tick-ms"], "1593565200000");
    assert!(other_zone.err.contains("2020-07-02T01:00:00+00:00"), "{}", other_zone.err);
    assert!(run("2999-07-01T03:00").err.contains("only the test server"));
}
