//! The requirements of `draft-ietf-httpapi-idempotency-key-header-09` (21 November 2026) for
//! servers, one by one, as bytes on the wire.
//!
//! The draft calls the server a resource. The requirements for clients are tested too: a client
//! that breaks them must be refused.

use super::app::App;
use super::wire::{Message, send_request};
use super::{Gate, concurrently};
use crate::common::ok;

/// "... with body containing a link pointing to relevant documentation", or the header `Link`.
fn has_documentation(refused: &Message) -> bool {
    let link = refused.header("link");
    link.starts_with("<https://shop.test/retries>") && link.contains("rel=\"describedby\"")
}

/// 2.1: "Idempotency-Key is an Item Structured Header Field. Its value MUST be a String."
#[test]
fn the_key_is_a_string_of_rfc_9651() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let result = |value: &str| {
        let headers = format!("Idempotency-Key: {value}\r\nAuthorization: Bearer ann\r\n");
        send_request(&gate.address, "POST /a", &headers, "{}").summary()
    };
    let strings = [
        "\"8e03978e-40d5-43e8-bc93-6894a57f9324\"",
        "\"clkyoesmbgybucifusbbtdsbohtyuuwz\"",
        "\"tenant-4821:1007\"",
        "\"with blanks, and; signs\"",
        "  \"blanks around\"  ",
        r#""a \"quoted\" word and a \\""#,
        "\"parameters\";of=items;are=?1",
    ];
    for (n, string) in strings.iter().enumerate() {
        assert_eq!(result(string), format!("201 charge {}", n + 1), "{string}");
        assert_eq!(result(string), format!("201 charge {}, again", n + 1), "{string}");
    }
    ok(gate.records(), &["gate", "get", r#"a "quoted" word and a \"#]);
    assert_eq!(
        result("\"parameters\""),
        "201 charge 7, again",
        "parameters are not part of the value"
    );
    let long = "0123456789abcdef".repeat(16)[1..].to_owned();
    assert_eq!(result(&format!("\"{long}\"")), "201 charge 8");
    for wrong in [
        "",
        "\"\"",
        "\"open",
        "\"a\" b",
        "\"a\", \"b\"",
        r#""a\b""#,
        "\"caf\u{e9}\"",
        "caf\u{e9}",
        "\"a\tb\"",
        &format!("\"{long}x\""),
        &format!("{long}x"),
    ] {
        let refused =
            send_request(&gate.address, "POST /a", &format!("Idempotency-Key: {wrong}\r\n"), "{}");
        assert_eq!(refused.summary(), "400 key-malformed", "`{wrong}`");
    }
    let two = send_request(
        &gate.address,
        "POST /a",
        "Idempotency-Key: \"a\"\r\nIdempotency-Key: \"a\"\r\n",
        "{}",
    );
    assert_eq!(two.summary(), "400 key-malformed");
    assert_eq!(app.runs(), 8);
}

/// 2.2: "The idempotency key MUST be unique and MUST NOT be reused with another request with a
/// different request payload." "Two keys are considered the same only if their values match
/// exactly."
#[test]
fn keys_are_compared_exactly() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let keys =
        ["\"key\"", "\"Key\"", "\"key \"", "\" key\"", "\"k%65y\"", "\"key;a=1\"", "\"key/\""];
    for (n, key) in keys.iter().enumerate() {
        assert_eq!(gate.post("/a", key, "{}"), format!("201 charge {}", n + 1), "{key}");
    }
    for (n, key) in keys.iter().enumerate() {
        assert_eq!(gate.post("/a", key, "{}"), format!("201 charge {}, again", n + 1), "{key}");
    }
}

/// 2.3: "The resource SHOULD define such expiration policy and publish it." Each response states
/// when its key expires.
#[test]
fn a_response_states_when_its_key_expires() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for _ in 0..2 {
        let expires = gate.keyed("/a", "k", "", "{}").header("idempotency-key-expires");
        // As in `Sun, 06 Nov 1994 08:49:37 GMT`.
        assert!(
            expires.len() == 29 && expires.ends_with(" GMT") && &expires[3..5] == ", ",
            "{expires}"
        );
    }
    assert!(!gate.send("POST /a", "", "{}").has("idempotency-key-expires"));
}

/// 2.4: "If the fingerprint does not match, the resource fails the request and does not return the
/// result of the original request." "Requests that carry different idempotency keys are distinct
/// requests and are each processed, even if their fingerprints match."
#[test]
fn content_and_key_both_count() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    assert_eq!(gate.post("/a", "\"one\"", "{\"a\":1}"), "201 charge 1");
    assert_eq!(gate.post("/a", "\"two\"", "{\"a\":1}"), "201 charge 2");
    let refused = gate.keyed("/a", "\"one\"", "", "{\"a\":2}");
    assert_eq!(
        (refused.summary(), refused.text().contains("charge")),
        ("422 mismatch".to_owned(), false)
    );
}

/// 2.6: a first request is processed normally; a retry after it "SHOULD" get "a response consistent
/// with the request being completed"; a concurrent one "a resource conflict error".
#[test]
fn a_request_is_processed_once() {
    let (app, latch) = App::held();
    let gate = Gate::with(&app, "profile = 'ietf'\n");
    std::thread::scope(|scope| {
        let first = scope.spawn(|| gate.post("/a", "\"k\"", "{}"));
        app.await_runs(1);
        for refused in concurrently(10, |_| gate.keyed("/a", "\"k\"", "", "{}")) {
            assert_eq!(refused.summary(), "409 in-flight");
            assert!(refused.has("retry-after"), "{refused:?}");
        }
        latch.open();
        assert_eq!(first.join().unwrap(), "201 charge 1");
    });
    assert_eq!(concurrently(10, |_| gate.post("/a", "\"k\"", "{}")), ["201 charge 1, again"; 10]);
}

/// 2.7: the status and the documentation of each refusal. "Clients MUST correct the requests before
/// performing a retry operation, or the resource MUST fail the request and return one of the above
/// errors."
#[test]
fn refusals_have_their_status_and_a_link() {
    let app = App::charging();
    let gate = Gate::with(&app, "required = true\ndocumentation = 'https://shop.test/retries'\n");
    assert_eq!(gate.post("/a", "\"k\"", "{}"), "201 charge 1");
    for _ in 0..3 {
        let missing = gate.send("POST /a", "", "{}");
        assert_eq!(
            (missing.summary(), has_documentation(&missing)),
            ("400 key-missing".to_owned(), true),
            "{missing:?}"
        );
        let reused = gate.keyed("/a", "\"k\"", "", "[]");
        assert_eq!(
            (reused.summary(), has_documentation(&reused)),
            ("422 mismatch".to_owned(), true),
            "{reused:?}"
        );
    }
    assert_eq!(app.runs(), 1);
}

/// 5: "Always validate the key before processing any request." "Implement a unique composite key".
/// So a client that guesses a key gains nothing.
#[test]
fn a_guessed_key_is_worth_nothing() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let by = |token: &str, body: &str| {
        gate.keyed("/a", "1", &format!("Authorization: Bearer {token}\r\n"), body)
    };
    assert_eq!(by("alice", "{\"to\":\"bob\"}").summary(), "201 charge 1");
    let guessed =
        [by("mallory", "{\"to\":\"bob\"}"), gate.keyed("/a", "1", "", "{\"to\":\"bob\"}")];
    for response in guessed {
        assert!(!response.text().contains("charge 1"), "{response:?}");
    }
    // Anonymous callers share a scope, so their keys must be long and random.
    let by_stranger = |key: &str| {
        let key = format!("Cookie: theme=dark\r\nIdempotency-Key: {key}\r\n");
        [(); 2].map(|()| gate.send("POST /a", &key, "{}").summary())
    };
    for key in ["1", "order-17", "undefined", "null", "[object Object]", "$KEY", "1111111111111111"]
    {
        assert_eq!(by_stranger(key), ["400 key-malformed"; 2], "{key}");
    }
    assert_eq!(
        by_stranger("8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"),
        ["201 charge 2", "201 charge 2, again"]
    );
    // Special characters in an idempotency key are treated literally.
    for key in ["../../etc/passwd", "' OR 1=1 --", "%0d%0aX-A: b", "a\\b"] {
        let result = gate.post("/a", key, "{}");
        assert!(result.starts_with("201 charge") && !result.ends_with("again"), "{key}: {result}");
        assert!(
            ok(gate.records(), &["gate", "get", key]).contains(&app.last().header("tenure-key"))
        );
    }
}
