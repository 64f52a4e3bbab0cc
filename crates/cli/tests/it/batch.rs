//! `POST /v1/batch`: each call gets the same response as if it had been sent alone.

use serde_json::{Value, json};

use crate::common::{Server, http, median_syncs};

fn batch(server: &Server, calls: Value) -> Vec<Value> {
    let response = server.post("/v1/batch", json!({ "calls": calls }).to_string());
    assert_eq!(response.status, 200, "{}", response.body);
    serde_json::from_value(serde_json::from_str::<Value>(&response.body).unwrap()["replies"].take())
        .unwrap()
}

fn statuses(responses: &[Value]) -> Vec<u64> {
    responses.iter().map(|response| response["status"].as_u64().unwrap()).collect()
}

fn put(key: &str) -> Value {
    json!({ "path": "/v1/kv:put", "body": { "key": key, "value": "1" } })
}

#[test]
fn a_refused_call_does_not_affect_the_others() {
    let server = Server::start(&[]);
    batch(&server, json!([put("old")]));
    let calls = [
        (put("a"), 200),
        (json!({ "method": "GET", "path": "/v1/kv/old?stale" }), 200),
        (json!({ "method": "GET", "path": "/v1/kv/missing" }), 404),
        (json!({ "path": "/v1/kv:put", "body": { "key": "b", "colour": "red" } }), 400),
        (json!({ "method": "PATCH", "path": "/v1/kv:put" }), 405),
        (json!({ "method": "", "path": "/v1/kv:put" }), 400),
        (json!({ "path": "/v3/kv/put" }), 404),
        (json!({ "path": "/v1/batch" }), 404),
        (put("c"), 200),
    ];
    let responses = batch(&server, calls.iter().map(|(call, _)| call.clone()).collect());
    assert_eq!(statuses(&responses), calls.map(|(_, status)| status));
    assert_eq!(responses[1]["body"]["record"]["value"], "1");
    assert_eq!(responses[2]["body"]["code"], "NOT_FOUND");
    assert_eq!(
        ["a", "b", "c"].map(|key| server.get(&format!("/v1/kv/{key}")).status),
        [200, 404, 200]
    );
}

#[test]
fn calls_that_may_wait_are_refused() {
    let server = Server::start(&[]);
    let acquire = |field: &str, value: Value| {
        json!({
            "path": "/v1/locks:acquire",
            "body": { "name": "l", "ttl_ms": 60_000, field: value },
        })
    };
    let responses = batch(
        &server,
        json!([
            acquire("wait_ms", 60_000.into()),
            acquire("forever", true.into()),
            { "path": "/v1/queues:receive", "body": { "queues": ["q"], "wait_ms": 20_000 } },
            { "method": "GET", "path": "/v1/watch:poll" },
            { "method": "GET", "path": "/v1/watch" },
            acquire("wait_ms", 0.into()),
        ]),
    );
    assert_eq!(statuses(&responses), [400, 400, 400, 400, 400, 200], "{responses:?}");
    assert!(
        responses[..5]
            .iter()
            .all(|response| response["body"]["detail"].as_str().unwrap().contains("send it alone"))
    );
}

#[test]
fn a_call_is_repeated_under_its_id_in_a_batch_or_alone() {
    let server = Server::start(&[]);
    let (id, body) = ("0b7f3c1e-8a35-4f0e-9a0f-6f0d0a3c1b2d", json!({ "name": "n", "delta": 1 }));
    let add = json!({ "path": "/v1/counters:add", "body": body, "idempotency_key": id });
    let responses = batch(&server, json!([add, add]));
    assert!(
        responses.iter().all(|response| response["body"]["counter"]["value"] == "1"),
        "{responses:?}"
    );
    let header = format!("idempotency-key: {id}\r\n");
    let alone =
        http(&server.address, "POST", "/v1/counters:add", &header, body.to_string().as_bytes())
            .unwrap();
    assert!(alone.body.contains(r#""replayed":true"#), "{}", alone.body);
}

#[test]
fn an_invalid_batch_runs_nothing() {
    let server = Server::start(&[]);
    let of = |calls: Vec<Value>| json!({ "calls": calls }).to_string();
    let large =
        json!({ "path": "/v1/kv:put", "body": { "key": "b", "value": "x".repeat(1 << 20) } });
    for (headers, body, status) in [
        ("", of(Vec::new()), 400),
        ("", of(vec![put("a"); 129]), 400),
        ("", of(vec![put("a"), json!({ "path": "/v1/kv:put", "bdy": {} })]), 400),
        ("", of(vec![put("a"), large]), 413),
        ("idempotency-key: 0b7f3c1e-8a35-4f0e-9a0f-6f0d0a3c1b2d\r\n", of(vec![put("a")]), 400),
        ("if-none-match: *\r\n", of(vec![put("a")]), 400),
    ] {
        // The server may close the connection before a large body is sent completely.
        let Ok(response) = http(&server.address, "POST", "/v1/batch", headers, body.as_bytes())
        else {
            assert_eq!(status, 413);
            continue;
        };
        assert_eq!(response.status, status, "{}", response.body);
        assert!(response.body.contains("not_applied"), "{}", response.body);
    }
    assert_eq!(server.get("/v1/kv/a").status, 404);
}

#[test]
fn the_changes_of_a_batch_share_a_sync() {
    let server = Server::start(&[]);
    // After a series of single calls, the driver runs on the caller's thread, where it could
    // process each change in a separate iteration.
    let singles = || (0..10).for_each(|_| drop(batch(&server, json!([put("a")]))));
    let twenty = |_| assert_eq!(statuses(&batch(&server, vec![put("a"); 20].into())), [200; 20]);
    let syncs = median_syncs(&server.address, singles, twenty);
    assert!((1..4).contains(&syncs), "{syncs} syncs");
}

#[test]
#[ignore = "needs time"]
fn large_reads_fill_a_batch_only_up_to_a_limit() {
    let server = Server::start(&[]);
    let value = json!({ "key": "large", "value": "x".repeat(1 << 20) });
    assert_eq!(server.post("/v1/kv:put", value.to_string()).status, 200);
    let responses =
        batch(&server, vec![json!({ "method": "GET", "path": "/v1/kv/large" }); 24].into());
    let refused: Vec<_> = responses.iter().filter(|response| response["status"] != 200).collect();
    assert_eq!(refused.len(), 8);
    assert!(refused.iter().all(|response| response["body"]["retryable"] == true), "{refused:?}");
}
