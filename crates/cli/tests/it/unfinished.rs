//! The commands for work that is left unfinished: dead, overtaken and stopped jobs.

use serde_json::{Value, json};

use crate::common::{Server, json, metric, ok, tenure, wait_for};

fn call(server: &Server, name: &str, request: Value) -> Value {
    json(&server.address, &["call", name, &request.to_string()])
}

fn receive(server: &Server) -> Value {
    call(server, "queues:receive", json!({"queues": ["q"], "wait_ms": 20_000}))["jobs"][0].clone()
}

fn step(job: &Value, name: &str) -> Value {
    let key = format!("{name}@{}", job["effect_key"].as_str().unwrap());
    json!({"scope": job["step_scope"], "key": key, "job_id": job["id"], "job_token": job["token"]})
}

fn do_step(server: &Server, job: &Value, name: &str) {
    let step = step(job, name);
    let attempt = &call(server, "idempotency:begin", step.clone())["granted"]["attempt"];
    let result = json!({"scope": step["scope"], "key": step["key"], "attempt": attempt});
    call(server, "idempotency:complete", result);
}

fn reject(server: &Server, job: &Value, reason: &str) {
    let nack = json!({"id": job["id"], "token": job["token"], "dead": true, "reason": reason});
    call(server, "queues:nack", nack);
}

#[test]
fn charged_dead_jobs_are_shown_and_cancelled_with_one_command() {
    let server = Server::start(&[]);
    let at = &server.address;
    for (key, reason) in [("a", "no address"), ("b", "no address"), ("c", "no stock")] {
        ok(at, &["queue", "put", "q", "lamp", "--key", key]);
        let job = receive(&server);
        do_step(&server, &job, "charge");
        reject(&server, &job, reason);
    }
    let get = |key| ok(at, &["job", "get", "--queue", "q", "--key", key]);

    assert!(ok(at, &["status"]).contains("3 dead jobs"));
    assert!(ok(at, &["queue", "get", "q"]).contains("not set"));
    assert!(get("a").contains("until it is retried, cancelled or deleted"));
    let refused = tenure(at, &["queue", "delete", "q"]);
    assert!(refused.code == 10 && refused.err.contains("--force"), "{refused:?}");

    let cancel = ["queue", "cancel", "q", "--state", "dead", "--reason", "refunded by hand"];
    assert_eq!(ok(at, &[&cancel[..], &["--contains", "address"]].concat()), "cancelled 2\n");
    assert!(get("a").contains("refunded by hand"));
    assert_eq!(ok(at, &cancel), "cancelled 1\n");
    ok(at, &["queue", "delete", "q"]);
}

#[test]
fn a_stopped_job_is_reported_and_its_hint_continues_it() {
    let server = Server::start(&[]);
    let at = &server.address;
    let id = ok(at, &["queue", "put", "q", "lamp"]).trim().to_owned();
    let job = receive(&server);
    do_step(&server, &job, "charge");
    call(&server, "queues:nack", json!({"id": id, "token": job["token"], "delay_ms": 0}));

    let job = receive(&server);
    let refused = tenure(at, &["call", "idempotency:begin", &step(&job, "pay").to_string()]);
    assert!(refused.err.contains("has not replayed `charge`"), "{refused:?}");
    call(&server, "queues:release", json!({"id": id, "token": job["token"]}));

    assert!(ok(at, &["status"]).contains("1 stopped job"));
    wait_for("the metric", || metric(at, "tenure_jobs_stopped ") == 1.0);
    let shown = ok(at, &["job", "get", &id]);
    assert!(shown.contains("`tenure queue continue q`"), "{shown}");

    // The handler is still the same, so the job stops again.
    assert!(shown.contains(&format!("`tenure job run-now {id}`")), "{shown}");
    ok(at, &["job", "run-now", &id]);
    let job = receive(&server);
    assert_ne!(tenure(at, &["call", "idempotency:begin", &step(&job, "pay").to_string()]).code, 0);
    call(&server, "queues:release", json!({"id": id, "token": job["token"]}));

    assert_eq!(ok(at, &["queue", "continue", "q"]), "continued 1\n");
    do_step(&server, &receive(&server), "pay");
    assert_eq!(tenure(at, &["job", "continue", &id]).code, 10);
}

#[test]
fn another_payload_names_the_flag_that_returns_the_first_job() {
    let server = Server::start(&[]);
    let at = &server.address;
    let first = ok(at, &["queue", "put", "q", "9:00", "--key", "booking"]);

    let refused = tenure(at, &["queue", "put", "q", "9:01", "--key", "booking"]);
    assert!(refused.code == 15 && refused.err.contains("--keep-first"), "{refused:?}");

    let kept = ok(at, &["queue", "put", "q", "9:01", "--key", "booking", "--keep-first"]);
    assert_eq!(kept, first.replace('\n', " duplicate\n"));
    assert_eq!(receive(&server)["payload"], "9:00");
}

#[test]
fn a_tenant_at_its_rate_limit_lets_the_others_pass() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["queue", "configure", "q", "--tenant-rate-limit", "1", "--tenant-rate-period", "1h"]);
    for tenant in ["ritz", "ritz", "savoy"] {
        ok(at, &["queue", "put", "q", "", "--tenant", tenant]);
    }

    let jobs = call(&server, "queues:receive", json!({"queues": ["q"], "max": 3}))["jobs"].take();

    let tenants: Vec<_> = jobs.as_array().unwrap().iter().map(|job| &job["tenant"]).collect();
    assert_eq!(tenants, ["ritz", "savoy"]);
}

#[test]
fn a_redrive_names_the_flag_for_overtaken_jobs() {
    let server = Server::start(&[]);
    let at = &server.address;
    for price in ["10", "20"] {
        ok(at, &["queue", "put", "q", price, "--group", "lamp"]);
    }
    reject(&server, &receive(&server), "timeout");
    let newer = receive(&server);
    call(
        &server,
        "queues:ack",
        json!({"receipts": [{"id": newer["id"], "token": newer["token"]}]}),
    );

    let skipped = tenure(at, &["queue", "redrive", "q"]);
    assert_eq!(skipped.out, "redriven 0, skipped 1\n");
    assert!(skipped.err.contains("--include-overtaken"), "{skipped:?}");

    assert_eq!(
        ok(at, &["queue", "redrive", "q", "--include-overtaken"]),
        "redriven 1, skipped 0\n"
    );
}

#[test]
fn a_merged_job_says_which_payload_wins() {
    let server = Server::start(&[]);
    let put = |rest: &[&str]| {
        tenure(&server.address, &[&["queue", "put", "q", "--merge-key", "lamp"], rest].concat())
    };

    assert_eq!(put(&["10"]).code, 64);
    for words in [&[""][..], &["20", "--replace"], &["30", "--keep-first"]] {
        assert_eq!(put(words).code, 0);
    }

    assert_eq!(receive(&server)["payload"], "20");
}
