//! Reservations on the command line and over HTTP, against a real server.

use crate::common::{
    COMMAND_TIMEOUT, CommandOutput, Server, TENURE, isolated, json, ok, tenure, wait_for,
};
use crate::supervise::{Process, SHORT_TTL, tenure_at};
use rustix::process::Signal;
use serde_json::{Value, json};

/// The response to `pools:get`: the pool, its holds and its waiters.
fn pool(at: &str, name: &str) -> Value {
    json(at, &["call", "pools:get", &json!({ "name": name }).to_string()])
}

/// Calls the API method `call` with the id and the token of a reservation.
fn about(at: &str, call: &str, pool: &str, hold: &Value) -> CommandOutput {
    let request = json!({ "pool": pool, "id": hold["id"], "token": hold["token"] });
    tenure(at, &["call", call, &request.to_string()])
}

#[test]
fn the_last_seat_goes_to_one_of_many() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let early = tenure(at, &["reserve", "seats", "1"]);
    assert!(
        early.code == 19 && early.err.contains("hint: `tenure pool create"),
        "{} {}",
        early.code,
        early.err
    );
    ok(at, &["pool", "create", "seats", "1"]);
    let buyers: Vec<_> = (0..12)
        .map(|n| {
            let (at, owner) = (at.to_owned(), format!("buyer {n}"));
            std::thread::spawn(move || {
                tenure(&at, &["reserve", "seats", "1", "--ttl", "1h", "--by", &owner, "-o", "json"])
            })
        })
        .collect();
    let said: Vec<_> = buyers.into_iter().map(|buyer| buyer.join().unwrap()).collect();
    let winners: Vec<_> = said.iter().filter(|said| said.code == 0).collect();
    assert_eq!(winners.len(), 1);
    assert!(
        said.iter()
            .filter(|said| said.code != 0)
            .all(|said| said.code == 1 && said.err.contains("--wait"))
    );
    let won: Value = serde_json::from_str(&winners[0].out).unwrap();
    let stale =
        about(at, "reservations:confirm", "seats", &json!({ "id": won["id"], "token": "1" }));
    assert_eq!(stale.code, 12, "{}", stale.err);
    let confirmed = about(at, "reservations:confirm", "seats", &won);
    assert!(confirmed.out.contains("CONFIRMED"), "{confirmed:?}");
    let seats = &json(at, &["pool", "list"])["pools"][0];
    assert_eq!((&seats["available"], &seats["confirmed"]), (&"0".into(), &"1".into()));
}

/// Without a child command, holding a reservation prints the command that confirms it.
#[test]
fn a_printed_confirmation_runs_unchanged() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["pool", "create", "two seats", "2"]);
    let printed = ok(at, &["reserve", "two seats", "2", "--ttl", "1h"]);
    let line = printed.lines().find_map(|line| line.strip_prefix("confirm with: tenure ")).unwrap();
    let mut shell = std::process::Command::new("sh");
    isolated(&mut shell)
        .args(["-c", &format!("{TENURE} {line}")])
        .env("TENURE_ENDPOINTS", at)
        .envs([COMMAND_TIMEOUT]);
    assert!(shell.status().unwrap().success(), "{line}");
    assert_eq!(pool(at, "two seats")["pool"]["confirmed"], "2");
}

#[test]
fn a_command_confirms_by_its_success_and_a_waiter_is_served_by_a_failure() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["pool", "create", "slots", "2"]);
    ok(at, &["pool", "create", "canary", "1"]);
    let shell = |ttl, script: &str| {
        tenure(at, &["reserve", "slots", "2", "--ttl", ttl, "--", "sh", "-c", script])
    };
    // The command waits until a later reservation with the same TTL has expired, so it succeeds
    // only if its own reservation is extended.
    let canary = format!("{TENURE} reserve canary 1 --ttl {SHORT_TTL} --wait 1h > /dev/null");
    let failed = shell(
        SHORT_TTL,
        &format!("{canary} && {canary} && echo $TENURE_POOL $TENURE_QUANTITY; exit 7"),
    );
    assert_eq!((failed.code, failed.out.trim()), (7, "slots 2"));
    assert_eq!(shell("1h", "true").code, 0);
    let slots = &pool(at, "slots")["pool"];
    assert_eq!((&slots["confirmed"], &slots["held"]), (&"2".into(), &"0".into()));
    ok(at, &["call", "pools:restock", r#"{"name":"slots","quantity":2}"#]);
    assert_eq!(tenure(at, &["reserve", "slots", "1", "--give-back", "--", "true"]).code, 0);
    assert_eq!(pool(at, "slots")["pool"]["available"], "2");
    assert_eq!(tenure(at, &["reserve", "slots", "1", "--", "no-such-command"]).code, 127);
    assert_eq!(pool(at, "slots")["pool"]["available"], "2");
}

/// An abandoned wait would block other waiters, and then hold units that are never used.
#[test]
fn an_interrupted_wait_has_left_the_list_when_the_command_ends() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["pool", "create", "p", "1"]);
    ok(at, &["reserve", "p", "1", "--ttl", "1h"]);
    let waiters = || pool(at, "p")["waiters"].as_array().unwrap().len();
    for command in [&["true"][..], &[]] {
        let mut waiting =
            Process::start(tenure_at(at).args(["reserve", "p", "1", "--wait", "1h"]).args(command));
        wait_for("the wait", || waiters() == 1);
        waiting.signal(Signal::INT);
        assert_eq!((waiting.wait(), waiters()), (Some(130), 0));
    }
}

#[test]
fn the_end_of_a_hold_serves_the_next_waiter() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["pool", "create", "p", "1"]);
    let first = json(at, &["reserve", "p", "1", "--ttl", "1s"]);
    let second = json(at, &["reserve", "p", "1", "--ttl", "1h", "--wait", "1h"]);
    let token = |hold: &Value| hold["token"].as_str().unwrap().parse::<u64>().unwrap();
    assert!(token(&second) > token(&first));
    // A waiter leaves the wait list when it times out.
    assert_eq!(tenure(at, &["reserve", "p", "1", "--wait", "300ms"]).code, 1);
    assert_eq!(about(at, "reservations:cancel", "p", &second).code, 0);
    wait_for("an empty list", || pool(at, "p")["waiters"].as_array().unwrap().is_empty());
}

#[test]
fn bad_input_over_http_changes_nothing() {
    let server = Server::start(&[]);
    let check = |path: &str, body: &str, status: u16, code: &str| {
        let response = server.post(path, body);
        let problem: Value = serde_json::from_str(&response.body).unwrap();
        assert_eq!(
            (response.status, problem["code"].as_str()),
            (status, Some(code)),
            "{path} {body}: {}",
            response.body
        );
    };
    assert_eq!(server.post("/v1/pools:create", r#"{"name": "a/b", "capacity": "3"}"#).status, 200);
    check("/v1/pools:create", r#"{"name": "a/b", "capacity": "3"}"#, 412, "CONFLICT");
    check("/v1/pools:create", r#"{"capacity": "3"}"#, 400, "INVALID");
    check("/v1/pools:create", r#"{"name": "x", "capacity": "1000000000000001"}"#, 400, "INVALID");
    check("/v1/pools:create", r#"{"name": "x", "size": 3}"#, 400, "INVALID");
    check("/v1/pools:resize", r#"{"name": "a/b"}"#, 400, "INVALID");
    check("/v1/pools:resize", r#"{"name": "none", "capacity": 1}"#, 404, "NOT_FOUND");
    check("/v1/pools:return", r#"{"name": "a/b", "quantity": 1}"#, 412, "CONFLICT");
    check("/v1/pools:restock", r#"{"name": "a/b"}"#, 400, "INVALID");
    check("/v1/pools:delete", r#"{"name": "none"}"#, 404, "NOT_FOUND");
    check("/v1/reservations:reserve", r#"{"pool": "a/b"}"#, 400, "INVALID");
    check("/v1/reservations:reserve", r#"{"pool": "none", "quantity": 1}"#, 404, "NOT_FOUND");
    check("/v1/reservations:reserve", r#"{"pool": "a/b", "quantity": 4}"#, 412, "CONFLICT");
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "hold_ms": 999}"#,
        400,
        "INVALID",
    );
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "wait_ms": 86400001}"#,
        400,
        "INVALID",
    );
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "forever": true}"#,
        400,
        "INVALID",
    );
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "session": "99"}"#,
        410,
        "SESSION_EXPIRED",
    );
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "namespace": "x"}"#,
        404,
        "NOT_FOUND",
    );
    check("/v1/reservations:confirm", r#"{"pool": "a/b", "id": "1", "token": "9"}"#, 412, "FENCED");
    check("/v1/reservations:confirm", r#"{"pool": "a/b", "token": "9"}"#, 400, "INVALID");
    check("/v1/reservations:cancel", r#"{"pool": "a/b", "id": "1"}"#, 400, "INVALID");
    check(
        "/v1/reservations:extend",
        r#"{"pool": "a/b", "id": "1", "token": "9", "hold_ms": 1}"#,
        400,
        "INVALID",
    );
    check("/v1/reservations:cancel-wait", r#"{"pool": "a/b"}"#, 400, "INVALID");
    let granted = server
        .post("/v1/reservations:reserve", r#"{"pool": "a/b", "quantity": 3, "hold_ms": 3600000}"#);
    assert_eq!(granted.status, 200, "{}", granted.body);
    check("/v1/reservations:reserve", r#"{"pool": "a/b", "quantity": 1}"#, 409, "HELD");
    check(
        "/v1/reservations:reserve",
        r#"{"pool": "a/b", "quantity": 1, "wait_ms": 50}"#,
        409,
        "TIMEOUT_WAITING",
    );
    check("/v1/pools:resize", r#"{"name": "a/b", "capacity": 2}"#, 412, "CONFLICT");
    check("/v1/pools:delete", r#"{"name": "a/b"}"#, 409, "HELD");
    let pool: Value = serde_json::from_str(&server.get("/v1/pools/a/b").body).unwrap();
    assert_eq!(
        (&pool["pool"]["capacity"], &pool["pool"]["held"]),
        (&"3".into(), &"3".into()),
        "{pool}"
    );
    assert_eq!(server.get("/v1/pools/none").status, 404);
}

#[test]
fn a_command_does_not_outlive_a_hold_that_cannot_be_extended() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["pool", "create", "p", "1"]);
    let started = server.directory.path().join("started");
    // The command ignores the warning signal.
    let script = "trap '' TERM; : > started; exec sleep 600";
    let mut run = tenure_at(&server.address);
    run.args(["reserve", "p", "1", "--ttl", SHORT_TTL, "--", "sh", "-c", script])
        .current_dir(server.directory.path());
    let mut run = Process::start(&mut run);
    wait_for("the command", || started.exists());
    server.kill();
    assert_eq!(run.wait(), Some(76));
}

#[test]
fn a_key_runs_its_command_until_it_is_confirmed_and_returns_its_units_once() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["pool", "create", "p", "5"]);
    let buy = |code: &str| {
        let script = format!("printf %s $TENURE_RESERVATION_KEY; exit {code}");
        tenure(at, &["reserve", "p", "2", "--key", "order-7", "--ttl", "1h", "sh", "-c", &script])
    };
    let [failed, paid, repeated] = ["3", "0", "3"].map(buy);
    assert_eq!([failed.code, paid.code, repeated.code], [3, 0, 0], "{failed:?}");
    assert!(failed.out.len() == 64 && failed.out == paid.out && repeated.out.is_empty());
    ok(at, &["reserve", "p", "2", "--ttl", "1h", "true"]);
    for _ in 0..2 {
        ok(at, &["pool", "return", "p", "2", "--key", "order-7"]);
    }
    assert_eq!(pool(at, "p")["pool"]["available"], "3");
    assert_eq!(buy("0").code, 10);
}

#[test]
fn a_cart_is_confirmed_by_its_key_and_refunded_in_parts() {
    let server = Server::start(&[]);
    let run = |line: &str| tenure(&server.address, &line.split(' ').collect::<Vec<_>>());
    for _ in 0..2 {
        assert_eq!(run("pool create seats 5 --if-absent --key-retention 400d").code, 0);
    }
    run("reserve seats 3 --key ada --ttl 10m");

    assert!(run("pool get seats --key ada").out.contains("held"));
    assert_eq!(run("reserve extend seats --key ada --ttl 1h").code, 0);
    assert_eq!(run("reserve confirm seats --key ada").code, 64);
    assert_eq!(run("reserve confirm seats --key ada --quantity 2").code, 15);
    assert!(run("reserve confirm seats --key ada --quantity 3").out.contains("is confirmed"));
    assert!(run("reserve confirm seats --key ada --quantity 3").out.contains("already confirmed"));
    assert_eq!(run("reserve confirm seats --key bob --quantity 1").code, 19);

    assert!(run("pool return seats 1 --key ada").err.contains("--refund ID"));
    for _ in 0..2 {
        assert_eq!(run("pool return seats 1 --key ada --refund credit-1").code, 0);
    }
    assert!(run("pool return seats 1 --key bob").err.contains("keeps keys for 400 days"));
    let sales = json(&server.address, &["pool", "sales", "seats"]);
    assert_eq!((&sales["sales"][0]["returned"], &sales["unlisted"]), (&json!("1"), &json!("0")));

    assert_eq!(run("pool return seats 1").code, 10);
}
