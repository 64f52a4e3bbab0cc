//! Counters and sequences on the command line and over HTTP, against a real server.

use crate::common::{Server, json, ok, tenure};
use serde_json::Value;

/// The exit codes of the command line.
const CONFLICT: i32 = 10;
const NOT_FOUND: i32 = 19;
const USAGE: i32 = 64;

#[test]
fn a_counter_stays_within_its_bounds() {
    let server = Server::start(&[]);
    let at = &server.address;
    assert_eq!(ok(at, &["counter", "add", "seats"]), "1\n");
    assert_eq!(ok(at, &["counter", "add", "seats", "4", "--max", "5"]), "5\n");

    let full = tenure(at, &["counter", "add", "seats", "1", "--max", "5"]);
    assert_eq!(full.code, CONFLICT, "{}", full.err);
    assert_eq!(full.out, "");
    assert_eq!(
        full.err,
        "error: counter `seats` is at 5; adding 1 would take it past its max of 5\n"
    );

    assert_eq!(ok(at, &["counter", "add", "seats", "-5", "--min", "0"]), "0\n");
    assert_eq!(tenure(at, &["counter", "add", "seats", "-1", "--min", "0"]).code, CONFLICT);

    // A bound only applies to the call that names it.
    assert_eq!(ok(at, &["counter", "add", "seats", "-7"]), "-7\n");
    assert_eq!(ok(at, &["counter", "get", "seats"]), "-7\n");
    let seats = &json(at, &["counter", "get", "seats"])["counter"];
    assert_eq!(seats["name"], "seats");
    assert_eq!(seats["value"], "-7");
}

#[test]
fn a_wrong_command_has_its_exit_code() {
    let server = Server::start(&[]);
    let at = &server.address;

    let missing = tenure(at, &["counter", "get", "rooms"]);
    assert_eq!(missing.code, NOT_FOUND);
    assert_eq!(missing.err, "error: counter `rooms` does not exist\n");

    assert_eq!(tenure(at, &["counter", "add", "seats", "much"]).code, USAGE);
    assert_eq!(tenure(at, &["counter", "add", "", "1"]).code, USAGE);
    assert_eq!(tenure(at, &["counter", "next", "orders", "--block", "0"]).code, USAGE);

    let overflow = tenure(at, &["counter", "next", "orders", "--at-least", "9223372036854775808"]);
    assert_eq!(overflow.code, CONFLICT, "{}", overflow.err);
}

#[test]
fn a_sequence_continues_after_a_restart() {
    let mut server = Server::start(&[]);
    let at = &server.address.clone();
    assert_eq!(ok(at, &["counter", "next", "orders"]), "1\n");
    assert_eq!(ok(at, &["counter", "next", "orders", "--block", "10"]), "2 11\n");

    server.kill();
    server.start_again(&[]);

    assert_eq!(ok(at, &["counter", "next", "orders"]), "12\n");
    assert_eq!(ok(at, &["counter", "next", "orders", "--at-least", "100"]), "100\n");
    let next = json(at, &["counter", "next", "orders"]);
    assert_eq!(next["first"], "101");
    assert_eq!(next["last"], "101");
}

#[test]
fn counters_and_sequences_work_over_http() {
    let server = Server::start(&[]);

    let added = post(&server, "/v1/counters:add", r#"{"name":"a/b","delta":"-3"}"#, 200);
    assert_eq!(added["counter"]["value"], "-3");

    let refused = post(&server, "/v1/counters:add", r#"{"name":"a/b","delta":-1,"min":-3}"#, 412);
    assert_eq!(refused["code"], "CONFLICT");
    assert_eq!(refused["facts"]["value"], "-3");
    assert_eq!(refused["facts"]["min"], "-3");

    let next = post(&server, "/v1/sequences:next", r#"{"name":"a/b","block":"5"}"#, 200);
    assert_eq!(next["first"], "1");
    assert_eq!(next["last"], "5");

    let read = get(&server, "/v1/counters/a/b");
    assert_eq!(read["counter"]["value"], "-3");
    assert!(read["header"]["member_id"].is_string(), "{read}");
    assert_eq!(get(&server, "/v1/counters?limit=1")["next"], "");
    assert_eq!(server.get("/v1/sequences/a/c").status, 404);
}

#[test]
fn bad_input_is_refused_with_its_field_and_changes_nothing() {
    let server = Server::start(&[]);
    post(&server, "/v1/counters:add", r#"{"name":"a/b","delta":"-3"}"#, 200);
    let before = get(&server, "/v1/counters/a/b");

    for (path, body, field) in [
        ("/v1/counters:add", r#"{"name":"a/b"}"#, "delta"),
        ("/v1/counters:add", r#"{"delta":1}"#, "name"),
        ("/v1/counters:add", r#"{"name":"a/b","delta":1,"min":2,"max":1}"#, "min"),
        ("/v1/counters:set", r#"{"name":"a/b"}"#, "value"),
        ("/v1/counters:set", r#"{"name":"a/b","value":1,"expect":{}}"#, "expect"),
        ("/v1/counters:delete", r#"{"name":"a/b","expect":{"absent":false}}"#, "expect.absent"),
        ("/v1/sequences:next", r#"{"name":"a/b","block":1000000001}"#, "block"),
        ("/v1/sequences:next", r#"{"name":""}"#, "name"),
    ] {
        assert_eq!(post(&server, path, body, 400)["facts"]["field"], field, "{body}");
    }
    post(&server, "/v1/counters:add", r#"{"name":"a/b","delta":1,"by":2}"#, 400);
    post(&server, "/v1/counters:add", r#"{"name":"a/b","delta":1,"namespace":"other"}"#, 404);

    assert_eq!(get(&server, "/v1/counters/a/b")["counter"], before["counter"]);
}

/// Returns the body of the response, which must have this status.
#[track_caller]
fn post(server: &Server, path: &str, body: &str, status: u16) -> Value {
    let response = server.post(path, body);
    assert_eq!(response.status, status, "{body}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

fn get(server: &Server, path: &str) -> Value {
    serde_json::from_str(&server.get(path).body).unwrap()
}
