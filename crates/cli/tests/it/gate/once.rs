//! Situations where a request could run twice, or where its outcome could remain unknown.

use std::io::Error;
use std::time::{Duration, Instant};

use super::app::{App, Latch, charge, respond};
use super::wire::{Connection, request};
use super::{Gate, concurrently, is_whole_proof};
use crate::common::{Server, assert_fast, ok, wait_for};
use crate::members;

/// The application takes the money, and then responds with an error or a timeout.
#[test]
fn a_timeout_after_the_charge_does_not_free_the_key() {
    let app = App::start(|request, conn| {
        let status = request.operation().rsplit('/').next().unwrap().parse().unwrap();
        respond(conn, status, "", "sorry")
    });
    let gate = Gate::with_defaults(&app);
    let statuses = [408, 500, 501, 502, 503, 504, 507, 520, 524, 599];
    for status in statuses {
        let (path, key) = (format!("/{status}"), format!("k{status}"));
        assert_eq!(gate.post(&path, &key, "{}"), format!("{status} sorry"));
        let again = gate.keyed(&path, &key, "", "{}");
        assert_eq!(
            (again.summary(), &*again.header("idempotency-retry")),
            ("409 needs-reconcile".to_owned(), "ask")
        );
    }
    assert_eq!(app.runs(), statuses.len());
}

/// The first response comes long after its client has gone.
#[test]
fn the_exchange_continues_without_its_client() {
    let (app, latch) = App::held();
    let gate = Gate::with(&app, "[[route]]\nmatch = \"POST /impatient\"\nwait = \"0s\"\n");
    for (runs, path) in [(1, "/impatient"), (2, "/charge")] {
        let mut client = Connection::to(&gate.address);
        client
            .send(request(&format!("POST {path}"), &format!("Idempotency-Key: k{runs}\r\n"), b"{}"))
            .unwrap();
        app.await_runs(runs);
        client.end();
    }
    // By now the gate has had time to notice that both clients have gone.
    let busy = gate.send("POST /impatient", "Idempotency-Key: k1\r\n", "{}");
    assert_eq!(
        (busy.summary(), &*busy.header("idempotency-retry")),
        ("409 in-flight".to_owned(), "same-key")
    );
    assert!(busy.header("retry-after").parse::<u32>().unwrap() > 0);
    latch.open();
    // This retry may arrive while the first request is still running.
    assert_eq!(
        gate.send("POST /charge", "Idempotency-Key: k2\r\n", "{}").summary(),
        "201 charge 2, again"
    );
    let result = || gate.send("POST /impatient", "Idempotency-Key: k1\r\n", "{}").summary();
    wait_for("the first response", || result() != "409 in-flight");
    assert_eq!(result(), "201 charge 1, again");
    assert_eq!(app.runs(), 2);
}

/// The client was cut off while it sent the request.
#[test]
fn half_a_request_never_arrives() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for (n, half) in [
        "POST /charge/0 HTTP/1.1\r\nHost: a\r\nIdempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n\
         Content-Length: 20\r\n\r\n{\"amount\":",
        "POST /charge/1 HTTP/1.1\r\nHost: a\r\nIdempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n\
         Transfer-Encoding: chunked\r\n\r\n5\r\n{\"amo\r\n",
    ]
    .into_iter()
    .enumerate()
    {
        let mut client = Connection::to(&gate.address);
        client.send(half).unwrap();
        client.stream().shutdown(std::net::Shutdown::Write).unwrap();
        // The gate responds with an error or closes the connection. In both cases it has finished
        // this request.
        let _ = client.read_response("POST");
        assert_eq!(app.runs(), n, "{:?}", app.requests());
        let headers = "Host: a\r\nIdempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n";
        let whole = gate.send(&format!("POST /charge/{n}"), headers, "{}");
        assert_eq!(whole.summary(), format!("201 charge {}", n + 1));
    }
}

/// An application may close an idle connection just when the next request arrives.
#[test]
fn keyed_requests_have_connections_of_their_own() {
    // The application closes the connection after each response, as if its idle timeout had just
    // expired.
    let app = App::start(|request, conn| {
        charge(request, conn)?;
        if request.operation().starts_with("POST") {
            Err(Error::other("idle for too long"))
        } else {
            Ok(())
        }
    });
    let gate = Gate::with_defaults(&app);
    for n in 0..40 {
        // A request without a key leaves an idle connection behind.
        assert_eq!(gate.send("GET /", "", "").status(), 201);
        let result = gate.post("/charge", &format!("k{n}"), "{}");
        assert_eq!(result, format!("201 charge {}", 2 * n + 2));
    }
    let seen = app.requests();
    let keyed = seen.iter().filter(|it| it.operation() == "POST /charge");
    let shared =
        keyed.filter(|post| seen.iter().filter(|it| it.connection == post.connection).count() > 1);
    assert_eq!(shared.count(), 0, "a connection that was used before may be closed already");
}

/// The application dies while it processes the request, and the gate does not send it again.
#[test]
fn what_was_sent_is_never_sent_twice() {
    let app =
        App::start(|request, _| Err(Error::other(format!("died of {}", request.operation()))));
    let gate = Gate::with_defaults(&app);
    for (n, body) in ["{}", ""].into_iter().enumerate() {
        let key = format!("k{n}");
        let first = gate.post("/charge", &key, body);
        assert!(first.starts_with("502 "), "{first}");
        assert_eq!(gate.post("/charge", &key, body), "409 needs-reconcile");
        assert_eq!(app.runs(), n + 1);
    }
}

/// Go's HTTP client automatically retries a request that has an idempotency key header and no body,
/// so the gate sends the effect key, under another header name.
#[test]
fn the_key_is_passed_on_under_our_own_name() {
    let app = App::charging();
    let settings = "
        [[route]]
        match = 'POST /own'
        key = 'X-Idempotency-Key'
        [[route]]
        match = 'POST /passed'
        pass_key = true";
    let gate = Gate::with(&app, settings);
    let sent = |path: &str, headers: &str| {
        assert_eq!(gate.send(&format!("POST {path}"), headers, "").status(), 201);
        let got = app.last();
        let raw = ["idempotency-key", "x-idempotency-key", "tenure_key"]
            .map(|name| got.header(name))
            .concat();
        format!("{} {raw}", got.header("tenure-key").len())
    };
    assert_eq!(sent("/charge", "Idempotency-Key: one\r\n"), "64 ");
    assert_eq!(sent("/charge", "Idempotency-Key: \"two\"\r\n"), "64 ");
    assert_eq!(sent("/charge", "Idempotency-Key: three\r\nX-Idempotency-Key: three\r\n"), "64 ");
    assert_eq!(sent("/own", "X-Idempotency-Key: four\r\n"), "64 ");
    assert_eq!(sent("/charge", "X-Idempotency-Key: older\r\n"), "64 ");
    assert_eq!(
        sent("/passed", "Idempotency-Key: \"five\"\r\n"),
        "64 \"five\"",
        "as the client sent it"
    );
    // A client cannot forge the header with which the gate reports a checked key.
    assert_eq!(sent("/charge", "Tenure-Key: forged\r\nTenure_Key: forged\r\n"), "0 ");
    assert_eq!(sent("/charge", "Tenure-Key: forged\r\nIdempotency-Key: six\r\n"), "64 ");
}

#[test]
fn the_effect_key_belongs_to_one_request_of_one_caller() {
    let app = App::start(|request, conn| {
        respond(conn, request.header("x-status").parse().unwrap(), "", "")
    });
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /named'\ncaller = 'header:X-User'");
    let effect_key = |path: &str, caller: &str, status: u16, body: &str| {
        let headers = format!("Idempotency-Key: december\r\n{caller}\r\nX-Status: {status}\r\n");
        let runs = app.runs();
        assert_eq!(
            (gate.send(&format!("POST {path}"), &headers, body).status(), app.runs()),
            (status, runs + 1)
        );
        app.last().header("tenure-key")
    };
    let of_ann = effect_key("/named", "X-User: ann", 429, "30");
    assert_ne!(effect_key("/named", "X-User: bob", 201, "30"), of_ann);
    assert_ne!(effect_key("/named", "X-User: ann", 429, "90"), of_ann);
    for status in [429, 401, 500] {
        assert_eq!(effect_key("/named", "X-User: ann", status, "30"), of_ann);
    }
    // The application's log has only the effect key, so the commands accept it too.
    assert!(ok(gate.records(), &["gate", "get", "december"]).contains(&of_ann));
    ok(gate.records(), &["gate", "settle", "release", &of_ann]);
    assert_eq!(effect_key("/named", "X-User: ann", 201, "30"), of_ann);
    ok(gate.records(), &["gate", "delete", &of_ann]);
    assert_ne!(effect_key("/named", "X-User: ann", 201, "30"), of_ann);

    // Opaque tokens name no caller. Two callers may choose the same word, but not the same UUID.
    for (key, is_one_caller) in
        [("subscription-2026-12", false), ("8e03978e-40d5-43e8-bc93-6894a57f9324", true)]
    {
        let [first, retry, other] = ["a", "a", "b"].map(|token| {
            let headers = format!(
                "Idempotency-Key: {key}\r\nAuthorization: Bearer {token}\r\nX-Status: 429\r\n"
            );
            assert_eq!(gate.send("POST /opaque", &headers, "30").status(), 429);
            app.last().header("tenure-key")
        });
        assert_eq!((first == retry, first == other), (true, is_one_caller), "{key}");
    }
}

#[test]
fn the_result_of_an_operator_is_always_a_valid_response() {
    let app = App::start(|_, conn| respond(conn, 500, "", ""));
    let gate = Gate::with_defaults(&app);
    gate.post("/charge", "k", "");
    ok(
        gate.records(),
        &[
            "gate",
            "settle",
            "complete",
            "k",
            "--status=101",
            "--header=content-length=99",
            "--body=paid",
        ],
    );
    assert_eq!(gate.post("/charge", "k", ""), "200 paid, again");
}

/// Both the client and the gate time out long before the application responds.
#[test]
fn a_long_request_is_in_flight_as_long_as_it_runs() {
    let (app, latch) = App::held();
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST *'\ntimeout = '500ms'\nwait = '500ms'\n");
    let first = gate.keyed("/export", "k", "", "{}");
    assert_eq!(
        (first.summary(), &*first.header("idempotency-retry")),
        ("504 in-flight".to_owned(), "same-key")
    );
    for _ in 0..2 {
        assert_eq!(gate.post("/export", "k", "{}"), "409 in-flight");
    }
    latch.open();
    wait_for("the response", || gate.post("/export", "k", "{}") == "201 charge 1, again");
    assert_eq!(app.runs(), 1);
}

/// Without an idempotency key, the response is not stored, so the client cannot fetch it with a
/// retry.
#[test]
fn a_plain_request_that_takes_too_long_gets_504() {
    let (app, latch) = App::held();
    let gate = Gate::with(&app, "[[route]]\nmatch = '* /slow'\ntimeout = '300ms'\n");
    for operation in ["GET /slow", "POST /slow"] {
        let response = gate.send(operation, "", "");
        assert_eq!(response.status(), 504, "{response:?}");
    }
    latch.open();
}

/// Retries a POST while the gate responds with 503 because it cannot reach its idempotency records.
/// Returns the final response.
fn post_when_available(gate: &Gate, key: &str) -> String {
    let mut result = String::new();
    wait_for("the records to be available", || {
        result = gate.post("/charge", key, "{}");
        result != "503 unavailable"
    });
    result
}

/// Two of the three members that store the idempotency records are down.
#[test]
fn without_a_majority_the_application_sees_no_keyed_request() {
    let app = App::charging();
    let (mut members, cluster) = members::stable_three(&[]);
    let endpoints: Vec<_> = members.iter().map(|it| it.address().to_owned()).collect();
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &endpoints.join(",")]);
    assert_eq!(gate.post("/charge", "before", "{}"), "201 charge 1");
    members[0].server.kill();
    members[1].server.kill();
    let begun = Instant::now();
    let refused = gate.keyed("/charge", "k", "", "{}");
    assert_eq!(
        (refused.summary(), &*refused.header("idempotency-retry")),
        ("503 unavailable".to_owned(), "same-key")
    );
    assert!(refused.has("retry-after"), "{refused:?}");
    // The gate must refuse quickly, or clients would time out first.
    assert_fast("the refusal", begun.elapsed(), Duration::from_secs(8));
    assert_eq!(app.runs(), 1);
    assert_eq!(gate.send("POST /charge", "", "{}").summary(), "201 charge 2");
    // The refusal did not consume the idempotency key: the request runs once the cluster has a
    // majority again.
    members[0].spawn_again(&["--cluster", &cluster]);
    members[0].server.await_ready();
    assert_eq!(post_when_available(&gate, "k"), "201 charge 3");
    assert_eq!(gate.post("/charge", "before", "{}"), "201 charge 1, again");
}

/// The Tenure server fails after the application has responded, but before the gate has stored the
/// response.
#[test]
fn a_response_that_could_not_be_stored_arrives_and_is_stored_later() {
    let mut records = Server::start(&[]);
    let (app, latch) = App::held();
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &records.address]);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| gate.post("/charge", "k", "{}"));
        app.await_runs(1);
        records.kill();
        latch.open();
        assert_eq!(first.join().unwrap(), "201 charge 1");
    });
    assert_eq!(gate.post("/charge", "k", "{}"), "503 unavailable");
    records.start_again(&[]);
    let mut result = String::new();
    wait_for("the record", || {
        result = gate.post("/charge", "k", "{}");
        !["503 unavailable", "409 in-flight"].contains(&&*result)
    });
    assert_eq!(result, "201 charge 1, again");
    assert_eq!(app.runs(), 1);
}

/// The Tenure server loses its data directory while the gate runs, so the gate no longer knows
/// which idempotency keys were used.
#[test]
fn nothing_runs_after_the_records_were_lost() {
    let mut records = Server::start(&[]);
    let app = App::charging();
    let mut gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &records.address]);
    for n in 1..=30 {
        assert_eq!(gate.post("/charge", &format!("k{n}"), "{}"), format!("201 charge {n}"));
    }
    records.stop();
    std::fs::remove_dir_all(&records.data).unwrap();
    records.start_again(&[]);
    let mut text = String::new();
    wait_for("the gate to notice", || {
        let refused = gate.keyed("/charge", "k1", "", "{}");
        assert_eq!(refused.summary(), "503 unavailable");
        text = refused.text();
        text.contains("restart the gate")
    });
    assert_eq!(gate.post("/charge", "new", "{}"), "503 unavailable");
    assert_eq!(app.runs(), 30, "{text}");
    gate.kill();
    gate.start_again();
    assert_eq!(gate.post("/charge", "new", "{}"), "201 charge 31");
}

#[test]
fn a_gate_continues_after_a_restore_and_asks_its_hook_first() {
    let mut records = Server::start(&[]);
    let app = App::charging();
    let decision = std::sync::Arc::new(std::sync::Mutex::new(r#"{"decision": "ask"}"#));
    let hook = App::start({
        let decision = decision.clone();
        move |_, conn| respond(conn, 200, "", *decision.lock().unwrap())
    });
    let settings = format!("[[route]]\nmatch = 'POST *'\nsettle = 'http://{}/'", hook.address);
    let gate = Gate::start(
        &format!("http://{}", app.address),
        &settings,
        &["--endpoints", &records.address],
    );
    assert_eq!(gate.post("/charge", "old", "{}"), "201 charge 1");
    let backup = records.directory.path().join("backup").display().to_string();
    ok(&records.address, &["snapshot", "save", &backup]);
    assert_eq!(gate.post("/charge", "lost", "{}"), "201 charge 2");
    records.stop();
    std::fs::remove_dir_all(&records.data).unwrap();
    ok(
        &records.address,
        &[
            "restore",
            &backup,
            "--replace",
            "--no-hold",
            "--name=n0",
            "--data-dir",
            records.data.to_str().unwrap(),
        ],
    );
    records.start_again(&[]);
    wait_for("the gate to reconnect", || {
        gate.post("/charge", "old", "{}") == "201 charge 1, again"
    });
    assert_eq!(gate.post("/charge", "lost", "{}"), "409 in-flight");
    assert!(
        !ok(&records.address, &["once", "list"]).contains("lost"),
        "nothing is left for a person"
    );
    *decision.lock().unwrap() = r#"{"decision": "complete", "status": 201, "body": "charge 2"}"#;
    assert_eq!(gate.post("/charge", "lost", "{}"), "201 charge 2, again");
    *decision.lock().unwrap() = r#"{"decision": "release"}"#;
    assert_eq!(gate.post("/charge", "new", "{}"), "201 charge 3");
    ok(&records.address, &["backup", "settle-period", "0s"]);
    assert_eq!((gate.post("/charge", "later", "{}").as_str(), hook.runs()), ("201 charge 4", 3));
}

/// An error would make the caller retry, and that would charge again.
#[test]
fn a_request_whose_record_is_lost_while_it_runs_gets_its_response() {
    let records = Server::start(&[]);
    let address = records.address.clone();
    let app = App::start(move |_, conn| {
        let listed =
            crate::common::http(&address, "GET", "/v1/idempotency?all_scopes=true", "", b"")
                .unwrap();
        for record in
            serde_json::from_str::<serde_json::Value>(&listed.body)?["records"].as_array().unwrap()
        {
            if record["key"] != "k" {
                continue;
            }
            let [scope, token] = ["scope", "attempt"].map(|field| record[field].as_str().unwrap());
            // This removes the record, as a restore does.
            let undo = serde_json::json!({"scope": scope, "key": "k", "attempt": token, "nothing_ran": true});
            ok(&address, &["call", "idempotency:fail", &undo.to_string()]);
        }
        respond(conn, 201, "", "paid")
    });
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &records.address]);
    assert_eq!(gate.post("/charge", "k", "{}"), "201 paid");
}

#[test]
fn a_request_with_an_unknown_outcome_is_one_row_with_its_reason() {
    let records = Server::start(&[]);
    let app = App::start(|_, conn| respond(conn, 504, "", "late"));
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &records.address]);
    assert_eq!(gate.post("/charge", "order-7", "{}"), "504 late");
    let retry = gate.keyed("/charge", "order-7", "", "{}");
    assert!(retry.status() == 409 && !retry.text().contains("504"), "{retry:?}");
    assert_eq!(ok(&records.address, &["once", "list"]).matches("order-7").count(), 1);
    assert!(
        ok(&records.address, &["once", "get", "order-7"]).contains("outcome unknown: status 504")
    );
    ok(&records.address, &["once", "reconcile", "order-7", "release"]);
}

/// The gate is killed while the application works, which may have charged the card.
#[test]
#[ignore = "needs time"]
fn a_killed_gate_leaves_an_unknown_outcome() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| {
            if request.operation().ends_with("slow") {
                latch.wait();
            }
            charge(request, conn)
        }
    });
    let mut gate = Gate::with(&app, "[[route]]\nmatch = 'POST /slow'\nwait = '0s'\n");
    assert_eq!(gate.post("/charge", "done", "{}"), "201 charge 1");
    let mut client = Connection::to(&gate.address);
    client.send(request("POST /slow", "Idempotency-Key: cut\r\n", b"{}")).unwrap();
    app.await_runs(2);
    gate.kill();
    gate.start_again();
    assert_eq!(gate.post("/charge", "done", "{}"), "201 charge 1, again");
    let mut result = String::new();
    wait_for("the loss to be noticed", || {
        result = gate.send("POST /slow", "Idempotency-Key: cut\r\n", "{}").summary();
        result != "409 in-flight"
    });
    assert_eq!(result, "409 needs-reconcile");
    latch.open();
    assert_eq!(app.runs(), 2);
}

/// A retry reaches the other of two gates.
#[test]
fn two_gates_share_their_records() {
    let (app, latch) = App::held();
    let url = format!("http://{}", app.address);
    let one = Gate::start(&url, "", &["--service", "shop"]);
    let other = Gate::start(&url, "", &["--endpoints", one.records(), "--service", "shop"]);
    assert_eq!(other.records(), one.records());
    assert!(
        other.line("records").len() > other.records().len(),
        "the line says which gates share them: {}",
        other.output
    );
    let results = std::thread::scope(|scope| {
        let many =
            scope.spawn(|| concurrently(20, |n| [&one, &other][n % 2].post("/charge", "k", "{}")));
        app.await_runs(1);
        latch.open();
        many.join().unwrap()
    });
    assert_eq!(results.iter().filter(|result| *result == "201 charge 1").count(), 1, "{results:?}");
    assert!(results.iter().all(|result| result.starts_with("201 charge 1")), "{results:?}");
    assert_eq!(app.runs(), 1);
}

/// A phone that was offline retries after the stored response was deleted, but while the
/// idempotency key is still known. The minimum retention is a minute by the replicated log's clock,
/// which a test cannot advance.
#[test]
#[ignore = "needs time"]
fn the_key_outlives_its_response() {
    let app = App::charging();
    let gate =
        Gate::with(&app, "[[route]]\nmatch = 'POST *'\nretention = '1m'\nkey_retention = '10m'\n");
    let began = Instant::now();
    let first = gate.keyed("/charge", "k", "", "{}");
    assert!(first.has("idempotency-key-expires"), "{first:?}");
    loop {
        let result = gate.post("/charge", "k", "{}");
        // Until the retention can have expired, every retry must get the stored response.
        if began.elapsed() >= Duration::from_secs(59) {
            break;
        }
        assert_eq!(result, "201 charge 1, again", "after {:?}", began.elapsed());
        std::thread::sleep(Duration::from_millis(500));
    }
    let mut result = String::new();
    wait_for("the response to be forgotten", || {
        result = gate.post("/charge", "k", "{}");
        result != "201 charge 1, again"
    });
    assert_eq!(result, "409 result-not-retained");
    assert_eq!(gate.post("/charge", "k", "{\"other\":1}"), "422 mismatch");
    assert_eq!(app.runs(), 1);
}

/// The request never reached the application, so the outcome is certain and the idempotency key
/// stays unused.
#[test]
fn an_unreachable_application_leaves_the_key_free() {
    let app = App::charging();
    let address = app.address.clone();
    let gate = Gate::with_defaults(&app);
    drop(app);
    for _ in 0..2 {
        let away = gate.keyed("/charge", "k", "", "{}");
        assert_eq!(
            (away.status(), away.header("idempotency-retry").as_str()),
            (502, "same-key"),
            "{away:?}"
        );
        assert!(!away.has("idempotency-key-expires"), "{away:?}");
        assert!(!away.text().contains(&address), "only the log has it: {away:?}");
    }
    gate.await_log(&address);
    let app = App::start_at(&address, charge);
    assert_eq!(gate.post("/charge", "k", "{\"corrected\":true}"), "201 charge 1");
    assert_eq!(app.runs(), 1);
}

/// Clients disappear at any moment: the user leaves the page or closes the app.
#[test]
fn a_client_that_hangs_up_at_once_leaves_no_doubt() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let keys = if is_whole_proof() { 300 } else { 100 };
    // Alternate between anonymous callers and callers with opaque tokens.
    let headers = |n: u64| {
        let token = if n.is_multiple_of(2) { "" } else { "Authorization: Bearer opaque\r\n" };
        format!("Idempotency-Key: 8f14e45f-ceea-467f-a8d2-{n:012}\r\n{token}")
    };
    for n in 0..keys {
        let mut client = Connection::to(&gate.address);
        client.send(request("POST /charge", &headers(n), b"{}")).unwrap();
        // Each client leaves slightly later than the one before, so that some leave while the key
        // is being stored.
        std::thread::sleep(Duration::from_micros(6_000 * n / keys));
        client.end();
    }
    let results: Vec<_> = concurrently(8, |thread| {
        let keys = (thread as u64..keys).step_by(8);
        let ask = |n| gate.send("POST /charge", &headers(n), "{}").summary();
        keys.map(ask).filter(|result| !result.starts_with("201 charge ")).collect::<Vec<_>>()
    });
    assert_eq!(results.concat(), Vec::<String>::new(), "what was not sent can be sent now");
    assert_eq!(app.runs() as u64, keys);
}

/// Java and curl offer an upgrade to HTTP/2 with their first request.
#[test]
fn an_upgrade_offer_does_not_bypass_the_key() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for (n, protocol) in ["h2c", "websocket", "TLS/1.2"].into_iter().enumerate() {
        let offer = format!(
            "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: {protocol}\r\n\
             HTTP2-Settings: AAMAAABkAAQAAP__\r\n"
        );
        assert_eq!(
            gate.keyed("/a", protocol, &offer, "{}").summary(),
            format!("201 charge {}", n + 1)
        );
        assert_eq!(
            gate.keyed("/a", protocol, &offer, "{}").summary(),
            format!("201 charge {}, again", n + 1)
        );
        assert!(!app.last().has("http2-settings"), "{}", app.last().head);
    }
}

/// Two callers with opaque tokens use the same key for different requests, and the first one is
/// refused by the application.
#[test]
fn a_key_stays_used_when_another_caller_gives_it_up() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| match &*request.text() {
            "[1]" => {
                latch.wait();
                respond(conn, 429, "", "later")
            }
            _ => charge(request, conn),
        }
    });
    let gate = Gate::with_defaults(&app);
    let by = |token: &str, body: &str| {
        gate.keyed("/a", "1", &format!("Authorization: Bearer {token}\r\n"), body).summary()
    };
    std::thread::scope(|scope| {
        let first = scope.spawn(|| by("one", "[1]"));
        app.await_runs(1);
        assert_eq!(by("two", "[2]"), "201 charge 2");
        latch.open();
        assert_eq!(first.join().unwrap(), "429 later");
    });
    assert_eq!(by("two", "[2]"), "201 charge 2, again");
    assert_eq!(app.runs(), 2);
}
