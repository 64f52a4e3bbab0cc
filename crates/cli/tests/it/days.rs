//! As the days pass, no command repeats or forgets a charge unasked.

use serde_json::json;

use crate::common::{Server, TENURE, json, metric, ok, tenure, wait_for};
use crate::supervise::{Process, tenure_at};

/// Runs a payment that is killed after it has printed its effect key. Returns its exit code.
fn pay(server: &Server, key: &str, flags: &[&str]) -> i32 {
    let script = ["--", "sh", "-c", "echo $TENURE_KEY; kill -9 $$"];
    tenure(&server.address, &[&["once", key], flags, &script].concat()).code
}

#[test]
#[ignore = "needs libfaketime"]
fn a_retry_after_a_long_outage_needs_a_decision_unless_it_has_no_limit() {
    let mut server = Server::start(&[]);
    let retry = ["--on-unknown", "retry"];
    let forever = ["--on-unknown", "retry", "--retry-for", "forever"];
    assert_eq!([pay(&server, "charge", &retry), pay(&server, "charge", &retry)], [137, 137]);
    assert_eq!(pay(&server, "report", &forever), 137);

    server.stop();
    server.spawn_years_later(&[]);
    server.await_ready();

    assert_eq!([pay(&server, "charge", &retry), pay(&server, "report", &forever)], [16, 137]);
    assert!(ok(&server.address, &["once", "get", "charge"]).contains("`retry` is over"));
    wait_for("the metric", || metric(&server.address, "tenure_idempotency_blocking") == 1.0);
}

#[test]
fn deleting_an_unknown_outcome_names_the_decision_to_make_first() {
    let server = Server::start(&[]);
    pay(&server, "order", &[]);

    let refused = tenure(&server.address, &["once", "delete", "order"]);

    assert!(
        refused.code == 10 && refused.err.contains("once reconcile order release"),
        "{refused:?}"
    );
    ok(&server.address, &["once", "reconcile", "order", "release"]);
    ok(&server.address, &["once", "delete", "order"]);
}

#[test]
fn a_job_whose_once_is_too_late_waits_until_its_key_is_decided() {
    let server = Server::start(&[]);
    let at = &server.address;
    let id = ok(at, &["queue", "put", "q", "lamp", "--max-attempts", "2", "-o", "name"]);
    let has_state = |state| json(at, &["job", "get", id.trim()])["job"]["state"] == state;
    let once = [TENURE, "once", "charge", "--on-unknown", "retry", "--retry-for", "1s", "--"];
    let script = ["sh", "-c", "sleep 1; kill -9 $$"];
    let _worker =
        Process::start(tenure_at(at).args(["queue", "work", "q", "--"]).args(once).args(script));
    wait_for("its pause", || has_state("needs-decision"));

    assert!(ok(at, &["job", "get", id.trim()]).contains("once list --state needs-reconcile"));
    assert!(ok(at, &["once", "list", "--state", "needs-reconcile"]).contains("charge"));
    ok(at, &["once", "reconcile", "charge", "complete"]);

    wait_for("its success", || has_state("done"));
}

#[test]
fn a_job_whose_script_has_run_a_once_is_only_deleted_by_force() {
    let server = Server::start(&[]);
    let at = &server.address;
    let id = ok(at, &["queue", "put", "q", "lamp", "--max-attempts", "1", "-o", "name"]);
    let script = format!("{TENURE} once charge --command-timeout 1m true; exit 1");
    let _worker = Process::start(tenure_at(at).args(["queue", "work", "q", "sh", "-c", &script]));
    wait_for("its death", || json(at, &["job", "get", id.trim()])["job"]["state"] == "dead");

    let refused = tenure(at, &["job", "delete", id.trim()]);

    assert!(refused.code == 10 && refused.err.contains("--force"), "{refused:?}");
    ok(at, &["job", "delete", id.trim(), "--force"]);
}

#[test]
fn an_output_can_be_dropped_while_its_key_stays_used() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["once", "report", "echo", "secret"]);
    ok(at, &["once", "tick", "--output-retention", "1h", "echo", "ok"]);

    ok(at, &["once", "delete", "report", "--only-output"]);

    let again = tenure(at, &["once", "report", "echo", "secret"]);
    assert!(again.code == 0 && again.out.is_empty(), "{again:?}");
    assert!(!ok(at, &["once", "get", "report"]).contains("secret"));
    assert_eq!(json(at, &["once", "get", "tick"])["record"]["retention_ms"], "3600000");
}

#[test]
fn sales_are_neither_freed_without_their_key_nor_deleted_unasked() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["pool", "create", "finale", "3"]);
    ok(at, &["pool", "take", "finale", "2", "--key", "ada"]);
    ok(at, &["pool", "take", "finale", "1"]);

    ok(at, &["pool", "return", "finale", "1"]);
    let returned = tenure(at, &["pool", "return", "finale", "1"]);
    let deleted = tenure(at, &["pool", "delete", "finale"]);

    assert!(returned.code == 10 && returned.err.contains("pool sales finale"), "{returned:?}");
    assert!(deleted.code == 10 && deleted.err.contains("--force"), "{deleted:?}");
    ok(at, &["pool", "delete", "finale", "--force"]);
}

#[test]
fn a_sale_that_is_too_large_for_its_record_is_not_freed_without_its_key() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["pool", "create", "credit", "6000000000"]);
    ok(at, &["pool", "take", "credit", "5000000000", "--key", "whale"]);

    assert_eq!(tenure(at, &["pool", "return", "credit", "1"]).code, 10);
}

#[test]
#[ignore = "needs time"]
fn expired_keys_free_their_units_and_hold_their_job_back() {
    let server = Server::start(&[]);
    let at = &server.address;
    let call = |name, request: serde_json::Value| json(at, &["call", name, &request.to_string()]);
    ok(at, &["queue", "put", "q", "lamp"]);
    let job = call("queues:receive", json!({"queues": ["q"]}))["jobs"][0].clone();
    let id = job["id"].as_str().unwrap();
    call("idempotency:once", json!({"key": "charge", "retention_ms": 60_000, "parent_job": id}));
    call("queues:nack", json!({"id": id, "token": job["token"], "dead": true}));
    ok(at, &["pool", "create", "finale", "3", "--key-retention", "1m"]);
    ok(at, &["pool", "take", "finale", "2", "--key", "old"]);
    ok(at, &["pool", "configure", "finale", "--key-retention", "1d"]);
    ok(at, &["pool", "take", "finale", "1", "--key", "new"]);

    std::thread::sleep(std::time::Duration::from_secs(30));
    wait_for("the expiry", || tenure(at, &["pool", "get", "finale", "--key", "old"]).code != 0);

    assert_eq!(tenure(at, &["pool", "return", "finale", "3"]).code, 10);
    ok(at, &["pool", "return", "finale", "2"]);
    assert_eq!(tenure(at, &["pool", "return", "finale", "1"]).code, 10);

    assert_eq!(ok(at, &["queue", "redrive", "q"]), "redriven 0, skipped 1\n");
    let refused = tenure(at, &["job", "retry", id]);
    assert!(refused.code == 10 && refused.err.contains(&format!("job retry {id} --force")));
    ok(at, &["job", "retry", id, "--force"]);
}
