//! Situations where a legitimate retry could be refused.

use std::io::Write as _;
use std::process::Command;

use super::app::{App, charge, respond};
use super::wire::{send_http2_request, send_request};
use super::{Gate, concurrently, is_whole_proof};
use crate::common::{ok, tenure};

/// `curl -F` and browsers choose a new boundary each time.
#[test]
#[ignore = "needs curl"]
fn a_form_with_a_file_is_sent_again() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cat.png");
    std::fs::write(&file, [&b"\x89PNG\r\n--x\r\n"[..], &[0; 3_000]].concat()).unwrap();
    let send = |key: &str, name: &str, title: &str| {
        let output = Command::new("curl")
            .args([
                "-sS",
                "-H",
                &format!("Idempotency-Key: {key}-retry-8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"),
                "-F",
                &format!("title={title}"),
            ])
            .arg("-F")
            .arg(format!("file=@{};filename={name}", file.display()))
            .arg(format!("http://{}/upload", gate.address))
            .output()
            .expect("curl is needed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(send("k", "cat.png", "Cat"), "charge 1");
    assert_eq!(send("k", "cat.png", "Cat"), "charge 1");
    let boundaries: Vec<_> = app.requests().iter().map(|it| it.header("content-type")).collect();
    assert!(boundaries[0].starts_with("multipart/form-data; boundary="), "{boundaries:?}");
    for (name, title) in [("dog.png", "Cat"), ("cat.png", "Dog")] {
        assert!(send("k", name, title).contains(":mismatch"), "{name} {title}");
    }
    std::fs::OpenOptions::new().append(true).open(&file).unwrap().write_all(b"!").unwrap();
    assert!(send("k", "cat.png", "Cat").contains(":mismatch"));
    assert_eq!(app.runs(), 1);
}

fn part(name: &str, value: &str) -> String {
    format!("--B\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
}

/// Two forms are equal only if all of their parts are.
#[test]
fn similar_forms_are_distinguished() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let send = |key: &str, boundary: &str, parts: &[String]| {
        let body = format!("{}--B--\r\n", parts.concat()).replace("--B", &format!("--{boundary}"));
        let headers = format!(
            "Content-Type: multipart/form-data; boundary=\"{boundary}\"\r\n\
             Idempotency-Key: {key}\r\n"
        );
        gate.send("POST /upload", &headers, body).summary()
    };
    let first = [part("a", "12"), part("b", "3")];
    assert_eq!(send("k", "B", &first), "201 charge 1");
    assert_eq!(send("k", "another one", &first), "201 charge 1, again");
    for other in [
        vec![part("a", "1"), part("b", "23")],
        vec![part("a", "12")],
        vec![part("a", "12"), part("b", "3"), part("b", "3")],
        vec![part("b", "12"), part("a", "3")],
        vec![part("a", &format!("12\r\n{}", part("b", "3").replace("--B", "--C")))],
    ] {
        assert_eq!(send("k", "B", &other), "422 mismatch", "{other:?}");
    }
    // Invalid forms are compared by their bytes.
    let broken = |key: &str, body: &str| {
        let headers =
            format!("Content-Type: multipart/form-data; boundary=B\r\nIdempotency-Key: {key}\r\n");
        gate.send("POST /upload", &headers, body).summary()
    };
    assert_eq!(broken("b", "--B\r\nno end"), "201 charge 2");
    assert_eq!(broken("b", "--B\r\nno end"), "201 charge 2, again");
    assert_eq!(broken("b", "--B\r\nno END"), "422 mismatch");
}

/// Libraries may serialise the same JSON with a different key order and whitespace.
#[test]
fn json_is_compared_by_content() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let same = [
        (
            r#"{"to":"a","cents":[1,2],"x":{"p":null,"q":true}}"#,
            "{ \"x\": {\"q\":true, \"p\":null},\n \"cents\":[1, 2],\"to\":\"a\" }",
        ),
        ("[]", " [ ] "),
        ("[10]", "[1e1]"),
        (r#""\u00e9""#, "\"é\""),
    ];
    for (n, (first, second)) in same.into_iter().enumerate() {
        assert_eq!(gate.post("/a", &format!("same{n}"), first), format!("201 charge {}", n + 1));
        assert_eq!(
            gate.post("/a", &format!("same{n}"), second),
            format!("201 charge {}, again", n + 1),
            "{second}"
        );
    }
    // Numbers that differ only in digits that a float would lose must not be equal.
    let other = [
        ("[1,2]", "[2,1]"),
        ("10000000000000000001", "10000000000000000002"),
        (r#"{"a":1}"#, r#"{"a":"1"}"#),
        (r#"{"a":null}"#, "{}"),
        // If a JSON object has a duplicate key, an application may use either the first or the last
        // value.
        (r#"{"cents":1,"cents":2}"#, r#"{"cents":2}"#),
        (r#"{"cents":1,"cents":2}"#, r#"{"cents":3,"cents":2}"#),
        // Many parsers replace half of a surrogate pair by the same character.
        (r#"["\ud800"]"#, r#"["\ud801"]"#),
        ("{\"a\":", "{\"b\":"),
    ];
    for (n, (first, second)) in other.into_iter().enumerate() {
        let key = format!("other{n}");
        assert!(gate.post("/a", &key, first).starts_with("201 "), "{first}");
        assert_eq!(gate.post("/a", &key, second), "422 mismatch", "{first} and {second}");
    }
    let deep = "[".repeat(100_000);
    assert!(gate.post("/a", "deep", &deep).starts_with("201 "));
    assert!(gate.post("/a", "deep", &deep).ends_with(", again"));
}

/// The same JSON with or without a charset, and under a custom media type.
#[test]
fn parameters_of_the_media_type_do_not_count() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let send = |kind: &str, body: &str| {
        gate.send("PATCH /a", &format!("Content-Type: {kind}\r\nIdempotency-Key: k\r\n"), body)
            .summary()
    };
    assert_eq!(send("application/vnd.api+json", r#"{"a":1,"b":2}"#), "201 charge 1");
    assert_eq!(
        send("Application/vnd.api+json; charset=utf-8", r#"{"b":2, "a":1}"#),
        "201 charge 1, again"
    );
    assert_eq!(send("text/plain", r#"{"a":1,"b":2}"#), "422 mismatch");
}

/// The application refuses a form, the user corrects it, and the page keeps its key.
#[test]
fn a_refused_form_may_be_corrected() {
    let app = App::start(|request, conn| match &*request.text() {
        r#"{"mail":"a@b.test"}"# => charge(request, conn),
        wrong => respond(
            conn,
            400 + (wrong.len() % 3) as u16 * 11,
            "",
            format!("wrong {}", request.number),
        ),
    });
    let gate = Gate::with_defaults(&app);
    for (key, wrong, status) in [("a", "{}  ", 411), ("b", "{} ", 400), ("c", "{}   ", 422)] {
        let before = app.runs();
        assert_eq!(gate.post("/form", key, wrong), format!("{status} wrong {}", before + 1));
        assert_eq!(gate.post("/form", key, wrong), format!("{status} wrong {}, again", before + 1));
        let right = gate.post("/form", key, r#"{"mail":"a@b.test"}"#);
        assert_eq!(right, format!("201 charge {}", before + 2));
        // From now on the key belongs to the accepted form.
        assert_eq!(
            gate.post("/form", key, r#"{"mail":"a@b.test"}"#),
            format!("201 charge {}, again", before + 2)
        );
        assert_eq!(gate.post("/form", key, r#"{"mail":"c@d.test"}"#), "422 mismatch");
        assert_eq!(app.runs(), before + 2);
    }
}

/// A caller that has sent an invalid form twice may still correct it under the same key, even with
/// a session cookie or an opaque token.
#[test]
fn a_form_may_be_corrected_after_a_repeat() {
    let app = App::start(|request, conn| match &*request.text() {
        "wrong" => respond(conn, 400, "", "wrong"),
        _ => charge(request, conn),
    });
    let gate = Gate::with_defaults(&app);
    for (key, caller) in [
        ("8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60", ""),
        ("b", "Cookie: sessionid=1\r\n"),
        ("c", "Authorization: Bearer 1\r\n"),
    ] {
        let result = |body: &str| gate.keyed("/form", key, caller, body).summary();
        assert_eq!([result("wrong"), result("wrong")], ["400 wrong", "400 wrong, again"]);
        let right = result("right");
        assert!(right.starts_with("201 charge"), "{caller}: {right}");
        assert_eq!(result("right"), format!("{right}, again"));
        assert_eq!(result("another"), "422 mismatch");
    }
    assert_eq!(app.runs(), 6);
}

/// Refusals that ask the client to log in, to wait or to reload are not stored.
#[test]
fn some_refusals_are_not_stored() {
    let app = App::start(|request, conn| match &*request.header("x-status") {
        "" => charge(request, conn),
        status => respond(conn, status.parse().unwrap(), "Retry-After: 1\r\n", "not now"),
    });
    let gate = Gate::with_defaults(&app);
    // After 412 the client sends the same key with another `If-Match`, and after 419 with another
    // CSRF token.
    for status in [401, 403, 407, 409, 412, 419, 421, 423, 425, 428, 429] {
        let key = format!("k{status}");
        for _ in 0..2 {
            let refused = gate.keyed("/a", &key, &format!("X-Status: {status}\r\n"), "{}");
            assert_eq!(refused.summary(), format!("{status} not now"));
            assert!(!refused.has("idempotency-key-expires"), "nothing is stored: {refused:?}");
        }
        assert!(gate.post("/a", &key, "{\"another\":1}").starts_with("201 charge"));
    }
    assert_eq!(app.runs(), 33);
}

/// Rails responds with 422 to a page that was open for too long, and ASP.NET with 400. The page
/// then gets a new CSRF token, and sends the same order under the same key.
#[test]
fn a_page_that_was_open_for_too_long_may_send_its_order_again() {
    let app = App::start(|request, conn| {
        let is_new =
            request.head.to_lowercase().contains("token: new") || request.text().contains("=new");
        let status = request.operation().rsplit('/').next().unwrap().parse().unwrap();
        if is_new { charge(request, conn) } else { respond(conn, status, "", "too old") }
    });
    let gate = Gate::with(&app, "frees_key = [400, 422]");
    let kind = "Content-Type: application/x-www-form-urlencoded\r\n";
    let pages = [
        ("/422", "", "cents=1&authenticity_token=TOKEN"),
        ("/422", "X-CSRF-Token: TOKEN\r\n", "cents=1"),
        ("/400", "", "cents=1&__RequestVerificationToken=TOKEN"),
        ("/400", "RequestVerificationToken: TOKEN\r\n", "cents=1"),
    ];
    for (n, (path, header, form)) in pages.into_iter().enumerate() {
        let order = |token: &str| {
            let headers =
                format!("{kind}Idempotency-Key: k{n}\r\n{header}").replace("TOKEN", token);
            gate.send(&format!("POST {path}"), &headers, form.replace("TOKEN", token)).summary()
        };
        assert_eq!(order("old"), format!("{} too old", &path[1..]));
        let charged = format!("201 charge {}", 2 * n + 2);
        assert_eq!(
            [order("new"), order("new")],
            [charged.clone(), format!("{charged}, again")],
            "{header}{form}"
        );
    }
}

/// Frameworks send more headers than HTTP libraries accept by default, and some invalid ones.
#[test]
fn responses_with_odd_headers_are_forwarded_and_stored() {
    let many = |count: usize| (0..count).map(|n| format!("X-{n}: {n}\r\n")).collect::<String>();
    let odd = [
        many(120),
        "X-Before: 1\r\nX-Control: a\u{1}b\r\nX-After: 2\r\n".to_owned(),
        "X-Before: 1\r\nX Space: a\r\nX-After: 2\r\n".to_owned(),
        "X-Before: 1\r\nno colon\r\nX-After: 2\r\n".to_owned(),
        format!("X-Long: {}\r\n", "x".repeat(12_000)),
        "X-Latin: caf\u{e9}\r\n".to_owned(),
    ];
    let app = App::start({
        let odd = odd.clone();
        move |request, conn| {
            let headers =
                &odd[request.operation().rsplit('/').next().unwrap().parse::<usize>().unwrap()];
            let headers: Vec<u8> = headers.chars().map(|it| it as u8).collect();
            conn.send(
                [b"HTTP/1.1 201 Made\r\nContent-Length: 4\r\n", &headers[..], b"\r\nmade"].concat(),
            )
        }
    });
    let gate = Gate::with_defaults(&app);
    for (n, headers) in odd.iter().enumerate() {
        let ask = || gate.send(&format!("POST /{n}"), &format!("Idempotency-Key: k{n}\r\n"), "");
        let (first, again) = (ask(), ask());
        assert_eq!(
            (first.summary(), again.summary()),
            ("201 made".to_owned(), "201 made, again".to_owned()),
            "{headers}"
        );
        for (name, value) in headers.lines().filter_map(|line| line.split_once(": ")) {
            let is_sound = !name.contains(' ') && !value.contains('\u{1}');
            assert_eq!(first.header(name), if is_sound { value } else { "" }, "{name}");
            // Only text headers can be stored. The replay lists the others in
            // `Idempotency-Omitted`.
            let omitted = again.header("idempotency-omitted");
            assert!(
                again.header(name) == first.header(name) || omitted == name.to_lowercase(),
                "{name}: {again:?}"
            );
        }
    }
    assert_eq!(app.runs(), odd.len());
}

/// A response with too many headers to store is still passed on.
#[test]
fn a_thousand_headers_do_not_make_the_outcome_unknown() {
    let app = App::start(|_, conn| {
        let headers: String = (0..990).map(|n| format!("X-{n}: {}\r\n", "x".repeat(900))).collect();
        respond(conn, 201, &headers, "made")
    });
    let gate = Gate::with_defaults(&app);
    let first = gate.keyed("/a", "k", "", "{}");
    assert_eq!((first.summary(), first.header("x-989").len()), ("201 made".to_owned(), 900));
    let again = gate.post("/a", "k", "{}");
    assert!(["201 made, again", "409 result-not-retained"].contains(&&*again), "{again}");
    assert_eq!(app.runs(), 1);
}

/// A deployment leaves many unknown outcomes, and one command settles them.
#[test]
fn one_command_settles_what_a_deploy_left() {
    let app = App::start(|request, conn| match &*request.header("x-attempt") {
        "" => charge(request, conn),
        _ => respond(conn, 503, "", "we are being deployed"),
    });
    let gate = Gate::with_defaults(&app);
    let keys = if is_whole_proof() { 500 } else { 150 };
    concurrently(16, |thread| {
        for n in (thread..keys).step_by(16) {
            let refused = gate.keyed("/charge/eu", &format!("k{n}"), "X-Attempt: 1\r\n", "{}");
            assert_eq!(refused.status(), 503);
        }
    });
    // These requests are not settled, because the route or the status differs.
    assert_eq!(gate.keyed("/refund", "r", "X-Attempt: 1\r\n", "{}").status(), 503);
    assert_eq!(gate.post("/charge/eu", "k0", "{}"), "409 needs-reconcile");
    let settle = [
        "gate",
        "settle",
        "release",
        "--route",
        "POST /charge*",
        "--since",
        "1h",
        "--yes",
        "--answered",
    ];
    assert_eq!(
        tenure(gate.records(), &[&settle[..], &["500"]].concat()).code,
        19,
        "none of them answered 500"
    );
    let output = ok(gate.records(), &[&settle[..], &["503"]].concat());
    assert!(output.contains(&keys.to_string()), "it says how many: {output}");
    concurrently(16, |thread| {
        for n in (thread..keys).step_by(16) {
            let result = gate.post("/charge/eu", &format!("k{n}"), "{}");
            assert!(result.starts_with("201 charge ") && !result.ends_with("again"), "{result}");
        }
    });
    assert_eq!(gate.post("/refund", "r", "{}"), "409 needs-reconcile");
    assert_eq!(app.runs(), 2 * keys + 1);
}

/// The retry arrives while the first request is still running.
#[test]
fn a_retry_waits_for_the_first_response() {
    let (app, latch) = App::held();
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /brief'\nwait = '300ms'\n");
    std::thread::scope(|scope| {
        let first = scope.spawn(|| gate.post("/charge", "k", "{}"));
        app.await_runs(1);
        let retries = scope.spawn(|| concurrently(10, |_| gate.post("/charge", "k", "{}")));
        // A different request under the same key is refused without waiting.
        assert_eq!(gate.post("/charge", "k", "[]"), "422 mismatch");
        // Each route has its own time limit for the wait.
        let brief = scope.spawn(|| gate.post("/brief", "b", "{}"));
        app.await_runs(2);
        assert_eq!(gate.post("/brief", "b", "{}"), "409 in-flight");
        latch.open();
        assert_eq!(first.join().unwrap(), "201 charge 1");
        assert_eq!(retries.join().unwrap(), ["201 charge 1, again"; 10]);
        assert_eq!(brief.join().unwrap(), "201 charge 2");
    });
}

/// The application returns 409 and 422 too, so the status alone does not identify a refusal by the
/// gate.
#[test]
fn a_header_that_only_the_gate_sets_says_what_to_do() {
    let app = App::start(|request, conn| {
        let status = request.operation().rsplit('/').next().unwrap().parse().unwrap();
        let ours = "Idempotency-Retry: ask\r\nIdempotency-Outcome: final\r\n";
        respond(
            conn,
            status,
            &format!("Content-Type: application/problem+json\r\n{ours}"),
            r#"{"type":"urn:mine"}"#,
        )
    });
    let gate = Gate::with_defaults(&app);
    for status in [409, 422, 500] {
        let ask = || gate.keyed(&format!("/{status}"), &format!("k{status}"), "", "{}");
        let (first, again) = (ask(), ask());
        assert_eq!(first.summary(), format!("{status} {{\"type\":\"urn:mine\"}}"));
        assert_eq!(
            again.summary(),
            format!("{status} {{\"type\":\"urn:mine\"}}, again"),
            "the application called it final"
        );
        assert!(
            !first.has("idempotency-outcome") && !again.has("idempotency-outcome"),
            "{again:?}"
        );
    }
    gate.post("/201", "k201", "{}");
    let other = gate.keyed("/201", "k201", "", "[]");
    // A different body under the same key may be a modified retry. The gate must not advise a new
    // key, because the work would run twice.
    assert_eq!(
        (other.summary(), &*other.header("idempotency-retry")),
        ("422 mismatch".to_owned(), "ask")
    );
    assert!(other.text().contains("may be done twice"), "{other:?}");
    let plain = gate.send("POST /409", "", "{}");
    assert_eq!((plain.status(), plain.has("idempotency-retry")), (409, false));
}

/// Providers may deliver a webhook twice, with its id in the body or in a custom header.
#[test]
fn a_route_names_where_the_key_is() {
    let app = App::charging();
    let settings = "
        [[route]]
        match = 'POST /hooks/body'
        key = '/data/id'
        profile = 'webhook'
        required = true
        [[route]]
        match = 'POST /hooks/form'
        key = '/txn_id'
        required = true
        [[route]]
        match = 'POST /hooks/header'
        key = 'Webhook-Id'
        profile = 'webhook'
        [[route]]
        match = 'POST /hooks/php'
        key = '/data[id]'
        required = true";
    let gate = Gate::with(&app, settings);
    // Send credentials, because these event ids are too short to be the keys of an anonymous
    // caller.
    let deliver = |path: &str, headers: &str, body: &str| {
        gate.send(
            &format!("POST /hooks{path}"),
            &format!("Authorization: Bearer provider\r\n{headers}"),
            body,
        )
        .summary()
    };
    // Each delivery has another time and signature.
    let json = "Content-Type: application/json\r\n";
    let signed = |n: u32| format!("{json}Webhook-Timestamp: {n}\r\nWebhook-Signature: v1,{n}\r\n");
    let event = r#"{"type":"paid","data":{"id":"evt_1"}}"#;
    assert_eq!(deliver("/body", &signed(1), event), "201 charge 1");
    assert_eq!(deliver("/body", &signed(2), event), "201 charge 1, again");
    assert_eq!(deliver("/body", &signed(3), &event.replace("evt_1", "evt_2")), "201 charge 2");
    // An id may be a number. Without an id, duplicates cannot be detected.
    assert_eq!(deliver("/body", json, r#"{"data":{"id":17}}"#), "201 charge 3");
    assert_eq!(deliver("/body", json, r#"{"data":{"id":17}}"#), "201 charge 3, again");
    for none in ["{}", r#"{"data":[]}"#, r#"{"data":{"id":null}}"#, "no JSON", ""] {
        assert_eq!(deliver("/body", json, none), "400 key-missing", "{none}");
    }
    assert_eq!(
        deliver("/header", &format!("{}Webhook-Id: msg_1\r\n", signed(1)), event),
        "201 charge 4"
    );
    assert_eq!(
        deliver("/header", &format!("{}Webhook-Id: msg_1\r\n", signed(2)), event),
        "201 charge 4, again"
    );
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    assert_eq!(deliver("/form", form, "old_txn_id=0&txn_id=61E67&mc_gross=19.95"), "201 charge 5");
    assert_eq!(
        deliver("/form", form, "old_txn_id=0&txn_id=61E67&mc_gross=19.95"),
        "201 charge 5, again"
    );
    assert_eq!(deliver("/form", form, "old_txn_id=61E67"), "400 key-missing");
    // This route ignores the `Idempotency-Key` header.
    assert_eq!(deliver("/header", "Idempotency-Key: msg_1\r\n", event), "400 key-missing");
    // Some providers send a multipart form, or names with brackets.
    let parts = format!("{}{}--B--\r\n", part("old_txn_id", "0"), part("txn_id", "7"));
    for (n, (path, kind, body)) in [
        ("/form", "multipart/form-data; boundary=B", &*parts),
        ("/php", "application/x-www-form-urlencoded", "type=subscribe&data%5Bid%5D=8a25ff1d98"),
    ]
    .into_iter()
    .enumerate()
    {
        let result = || deliver(path, &format!("Content-Type: {kind}\r\n"), body);
        assert_eq!(
            [result(), result()],
            [format!("201 charge {}", n + 6), format!("201 charge {}, again", n + 6)]
        );
    }
}

/// All anonymous callers share one key scope, so two with the same key would get the same response.
#[test]
fn the_key_of_a_guest_must_be_random_wherever_it_is() {
    let app = App::charging();
    let settings = "
        [[route]]
        match = 'POST /field'
        key = '/token'
        [[route]]
        match = 'POST /header'
        key = 'X-Booking'
        [[route]]
        match = 'POST /hook'
        key = '/token'
        profile = 'webhook'
        caller = 'header:X-Shop'";
    let gate = Gate::with(&app, settings);
    let post = |path: &str, header: &str, body: &str| {
        gate.send(&format!("POST {path}"), &format!("{header}\r\n"), body).summary()
    };
    let json = |path, value: &str| {
        post(path, "Content-Type: application/json", &format!("{{\"token\":{value}}}"))
    };
    let everywhere = |key: &str| {
        let encoded: String = key.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let parts = format!("{}--B--\r\n", part("token", key));
        [
            json("/field", &format!("\"{key}\"")),
            post(
                "/field",
                "Content-Type: application/x-www-form-urlencoded",
                &format!("token={encoded}"),
            ),
            post("/field", "Content-Type: multipart/form-data; boundary=B", &parts),
            post("/header", &format!("X-Booking: {key}"), ""),
        ]
    };
    for key in
        ["17", "abc123", "1234            ", "None", "[object Object]", "{{ booking_token }}"]
    {
        assert_eq!(everywhere(key), ["400 key-malformed"; 4], "{key}");
    }
    for login in ["Authorization: Bearer undefined", "Authorization: Bearer", "X-Api-Key: null"] {
        assert_eq!(
            post("/header", &format!("{login}\r\nX-Booking: 17"), ""),
            "400 key-malformed",
            "{login}"
        );
    }
    assert_eq!([json("/field", "0"), json("/field", "1798357000000")], ["400 key-malformed"; 2]);
    assert_eq!(
        [json("/hook", "\"undefined\""), json("/hook", "\"null\"")],
        ["400 key-malformed"; 2]
    );
    assert_eq!(app.runs(), 0);
    assert_eq!([json("/hook", "17"), json("/hook", "17")], ["201 charge 1", "201 charge 1, again"]);
    let key = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60";
    // The two form requests reuse the idempotency key of the JSON request with different content,
    // so they get 422.
    assert_eq!(everywhere(key), ["201 charge 2", "422 mismatch", "422 mismatch", "201 charge 3"]);
    assert_eq!(json("/field", &format!("\"{key}\"")), "201 charge 2, again");
}

/// A provider sends an event until it gets 2xx, and signs each attempt again. Meanwhile the service
/// is repaired.
#[test]
fn a_webhook_is_retried_until_it_is_accepted() {
    let app = App::start(|request, conn| match request.number {
        1 => respond(conn, 400, "", "wrong signature"),
        2 => respond(conn, 500, "", "no database"),
        3 => Err(std::io::Error::other("died")),
        _ => charge(request, conn),
    });
    let settings = "
        [[route]]
        match = 'POST /hook'
        key = '/id'
        profile = 'webhook'
        ignore_fields = ['?timestamp']";
    let gate = Gate::with(&app, settings);
    let deliver = |id: &str, number: u32| {
        let headers =
            format!("Content-Type: application/json\r\nAuthorization: Bearer signed-{number}\r\n");
        let event = format!("{{\"id\":{id},\"deliveries_left\":{}}}", 9 - number);
        gate.send(&format!("POST /hook?shop=1&timestamp={number}"), &headers, event).summary()
    };
    let first = "\"evt_1\"";
    assert_eq!([deliver(first, 1), deliver(first, 2)], ["400 wrong signature", "500 no database"]);
    assert_eq!(deliver(first, 3), "502 outcome-unknown");
    assert_eq!([deliver(first, 4), deliver(first, 5)], ["201 charge 4", "201 charge 4, again"]);
    // Most programs read these two ids as the same number.
    for (n, id) in ["18446744073709551616", "18446744073709551617"].into_iter().enumerate() {
        let taken = format!("201 charge {}", n + 5);
        assert_eq!([deliver(id, 6), deliver(id, 7)], [taken.clone(), format!("{taken}, again")]);
    }
    assert_eq!(app.runs(), 6);
}

/// A provider sends an event with the same id to each subscribed address. These may differ only in
/// their query.
#[test]
fn an_event_reaches_each_of_its_addresses() {
    let app = App::charging();
    let gate = Gate::with(&app, "key = '/id'\nprofile = 'webhook'\n");
    for (n, path) in ["/billing", "/mails", "/mails?version=2"].into_iter().enumerate() {
        let deliver = || {
            gate.send(&format!("POST {path}"), "Content-Type: application/json\r\n", "{\"id\":1}")
                .summary()
        };
        let taken = format!("201 charge {}", n + 1);
        assert_eq!([deliver(), deliver()], [taken.clone(), format!("{taken}, again")], "{path}");
    }
}

/// The first attempt sends the idempotency key in quotes over HTTP/1.1, and the retry sends it
/// without quotes over HTTP/2.
#[test]
fn a_key_is_the_same_however_it_is_sent() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let first = send_request(
        &gate.address,
        "POST /a?b=c",
        "Host: shop.test\r\nIdempotency-Key: \"8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\"\r\n",
        "x=1",
    );
    assert_eq!(first.summary(), "201 charge 1");
    let again = send_http2_request(
        &gate.address,
        "POST /a?b=c",
        &[("idempotency-key", "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60")],
        b"x=1",
    );
    assert_eq!(again.summary(), "201 charge 1, again");
    assert_eq!(app.runs(), 1);
}
