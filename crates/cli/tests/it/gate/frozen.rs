//! A gate finds the idempotency records of earlier releases. If it named a request differently, a
//! retry after its upgrade would run again.

use serde_json::{Value, json};

use super::{App, Gate};
use crate::common::http;
use crate::frozen::{check_lines, frozen_lines};

const SETTINGS: &str = r#"
[[route]]
match = "POST /webhook"
profile = "webhook"
key = "/id"
[[route]]
match = "POST /proxied"
caller = "header:X-User"
scope_headers = ["X-Organisation"]
ignore_fields = ["/sent_at", "?sent_at"]
"#;

const JSON: &str = "Content-Type: application/json\r\n";
/// A token with the issuer `shop` and the subject `ada`.
const JWT: &str =
    "Authorization: Bearer eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJzaG9wIiwic3ViIjoiYWRhIn0.c2ln\r\n";

/// Idempotency key, path, headers and body. Add rows, but never change one.
const REQUESTS: &[(&str, &str, &[&str], &str)] = &[
    ("guest-8f14e45f-ceea-467f", "/pay", &[JSON, "Cookie: theme=dark\r\n"], r#"{"eur": 10}"#),
    (
        "basic",
        "/pay?b=2&a=1",
        &[JSON, "Authorization: Basic YWRhOnNlY3JldA==\r\n"],
        r#"{"eur": 10}"#,
    ),
    ("jwt", "/orders/7/pay/", &[JSON, JWT, "X-HTTP-Method-Override: PATCH\r\n"], r#"{"eur": 10}"#),
    ("opaque", "/pay", &[JSON, "Authorization: Bearer opaque\r\n"], r#"{"eur": 10}"#),
    ("opaque-8f14e45f-ceea-467f", "/pay", &["X-Api-Key: opaque\r\nUser-Agent: curl\r\n"], "text"),
    ("query-of-the-url", "/pay?access_token=opaque&eur=10", &[], ""),
    (
        "cookie",
        "/pay",
        &[
            "Content-Type: application/x-www-form-urlencoded\r\n",
            "Cookie: sessionid=1; csrftoken=2; theme=dark\r\n",
        ],
        "eur=10&csrfmiddlewaretoken=3",
    ),
    (
        "multipart",
        "/upload",
        &[JWT, "Content-Type: multipart/form-data; boundary=B\r\n"],
        "--B\r\nContent-Disposition: form-data; name=\"eur\"\r\n\r\n10\r\n--B--\r\n",
    ),
    ("event-of-a-webhook", "/webhook", &[JSON, "X-Signature: 1\r\n"], r#"{"id": "evt_1"}"#),
    (
        "caller-from-proxy",
        "/proxied?sent_at=1",
        &[JSON, "X-User: ada\r\nX-Organisation: a b\r\n"],
        r#"{"eur": 1, "sent_at": 1}"#,
    ),
];

#[test]
fn a_gate_names_its_records_as_earlier_releases_did() {
    let app = App::charging();
    let gate = Gate::start(&format!("http://{}", app.address), SETTINGS, &["--service", "shop"]);
    let long_path = "/long".repeat(250);

    // A Basic user is now stored as a digest, unless the key has a record under the name itself.
    for line in
        frozen_lines("gate-records.txt").iter().filter(|line| line.contains("%20basic%20ada"))
    {
        let fields = serde_json::Deserializer::from_str(line).into_iter().map(Result::unwrap);
        let [key, scope, fingerprint]: [Value; 3] = Vec::from_iter(fields).try_into().unwrap();
        let post = |call: &str, body: Value| {
            let (path, body) = (format!("/v1/idempotency:{call}"), body.to_string());
            let reply = http(gate.records(), "POST", &path, "", body.as_bytes()).unwrap();
            serde_json::from_str::<Value>(&reply.body).unwrap()
        };
        let begun = post("begin", json!({"key": key, "scope": scope, "fingerprint": fingerprint}));
        let attempt = &begun["granted"]["attempt"];
        post("fail", json!({"key": key, "scope": scope, "attempt": attempt, "retryable": true}));
    }

    for &(key, path, headers, body) in
        [REQUESTS, &[("long", &long_path, &[JWT], "")]].concat().iter()
    {
        let headers = format!("Idempotency-Key: {key}\r\n{}", headers.concat());
        assert!(
            gate.send(&format!("POST {path}"), &headers, body).summary().starts_with("201 charge"),
            "{key}"
        );
    }
    let list = http(gate.records(), "GET", "/v1/idempotency?all_scopes=true", "", b"").unwrap();
    let list: Value = serde_json::from_str(&list.body).unwrap();
    let basic =
        list["records"].as_array().unwrap().iter().filter(|it| {
            it["key"] == "basic" && it["note"].as_str().is_some_and(|it| !it.is_empty())
        });
    assert_eq!(Vec::from_iter(basic.map(|record| &record["state"])), ["completed"]);
    let describe = |record: &Value| {
        format!("{} {} {}\n", record["key"], record["scope"], record["fingerprint"])
    };
    check_lines(
        "gate-records.txt",
        &String::from_iter(list["records"].as_array().unwrap().iter().map(describe)),
    );
}
