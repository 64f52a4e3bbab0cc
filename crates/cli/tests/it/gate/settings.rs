//! The settings file: each setting has its effect, and the error for a wrong one names it.

use std::fs;
use std::process::Command;

use super::app::{App, charge, respond};
use super::{Gate, concurrently};
use crate::common::{TENURE, run_to_exit};

/// An application that responds with the status in the path.
fn with_statuses() -> App {
    App::start(|request, conn| {
        let status = request.operation().rsplit('/').next().unwrap().parse().unwrap();
        respond(conn, status, "", format!("{}", request.number))
    })
}

#[test]
fn a_route_can_require_a_key() {
    let app = App::charging();
    let settings = "
        [[route]]
        match = 'POST /charges/free*'
        [[route]]
        match = 'POST /charges*'
        required = true
        [[route]]
        match = '* /all'
        required = true
        [[route]]
        match = 'DELETE /items*'
        required = true";
    let gate = Gate::with(&app, settings);
    let missing = gate.send("POST /charges?a=1", "", "{}");
    assert_eq!(
        (missing.summary(), missing.text().to_lowercase().contains("idempotency-key")),
        ("400 key-missing".to_owned(), true)
    );
    for operation in ["PATCH /all", "DELETE /items/1"] {
        assert_eq!(gate.send(operation, "", "").summary(), "400 key-missing", "{operation}");
    }
    assert_eq!(app.runs(), 0);
    // The first matching route applies. PUT and DELETE need a key only if a route names these
    // methods.
    for operation in [
        "POST /charges/free/1",
        "PATCH /charges",
        "GET /all",
        "PUT /all",
        "DELETE /all",
        "POST /other",
    ] {
        assert_eq!(gate.send(operation, "", "").status(), 201, "{operation}");
    }
    // With a key, PUT and DELETE requests run once on every route.
    for (n, operation) in ["DELETE /items/1", "PUT /all"].into_iter().enumerate() {
        let result = || gate.send(operation, &format!("Idempotency-Key: k{n}\r\n"), "").summary();
        let first = format!("201 charge {}", n + 7);
        assert_eq!([result(), result()], [first.clone(), format!("{first}, again")]);
    }
}

/// A route can avoid storing a response that contains a secret. A login may run again, because the
/// retry needs its own cookie.
#[test]
fn a_route_can_keep_less() {
    let app = App::start(|request, conn| {
        let headers = format!("Set-Cookie: session={}\r\nX-Token: SECRET-1\r\n", request.number);
        respond(conn, 201, &headers, format!("SECRET-{}", request.number))
    });
    let settings = "
        [[route]]
        match = 'POST /keys'
        store = 'status'
        [[route]]
        match = 'POST /plain'
        ignore_key = true
        [[route]]
        match = 'POST /login'
        ignore_key = true";
    let gate = Gate::with(&app, settings);
    assert_eq!(gate.post("/keys", "k", "{}"), "201 SECRET-1");
    let again = gate.keyed("/keys", "k", "", "{}");
    assert_eq!((again.summary(), again.has("x-token")), ("201 , again".to_owned(), false));
    assert!(again.all("idempotency-omitted").contains(&"body"), "{again:?}");
    assert_eq!(gate.post("/keys", "k", "[]"), "422 mismatch");
    let data = gate.directory.path().join("data");
    let found = Command::new("grep").args(["-r", "SECRET"]).arg(data).output().unwrap();
    assert_eq!(found.status.code(), Some(1), "{found:?}");
    for (path, number) in [("/plain", 2), ("/login", 4)] {
        for number in [number, number + 1] {
            let got = gate.keyed(path, "k", "", "{}");
            assert_eq!(got.summary(), format!("201 SECRET-{number}"));
            assert_eq!(got.header("set-cookie"), format!("session={number}"));
        }
    }
}

#[test]
fn profiles_decide_what_is_stored() {
    let unknown = "409 needs-reconcile";
    for (profile, kept) in [
        ("standard", [true, true, false]),
        ("stripe", [true, true, true]),
        ("2xx", [true, false, false]),
    ] {
        let app = with_statuses();
        let gate = Gate::with(&app, &format!("profile = '{profile}'\n"));
        for (status, is_kept) in [200, 404, 500].into_iter().zip(kept) {
            let path = format!("/{status}");
            let first = gate.post(&path, &path, "{}");
            let expected = match status {
                _ if is_kept => format!("{first}, again"),
                500 => unknown.to_owned(),
                _ => format!("{status} {}", app.runs() + 1),
            };
            assert_eq!(gate.post(&path, &path, "{}"), expected, "{profile} {status}");
        }
    }
}

/// With the profiles `ietf` and `stripe`, a retry of a running request gets 409 immediately instead
/// of waiting.
#[test]
fn a_profile_can_refuse_to_wait() {
    for profile in ["ietf", "stripe"] {
        let (app, latch) = App::held();
        let gate = Gate::with(&app, &format!("profile = '{profile}'\n"));
        std::thread::scope(|scope| {
            let first = scope.spawn(|| gate.post("/a", "k", "{}"));
            app.await_runs(1);
            assert_eq!(gate.post("/a", "k", "{}"), "409 in-flight", "the latch is still closed");
            latch.open();
            assert_eq!(first.join().unwrap(), "201 charge 1");
        });
        assert_eq!(gate.post("/a", "k", "{}"), "201 charge 1, again");
    }
}

#[test]
#[ignore = "needs time"]
fn a_keyed_request_has_a_largest_size() {
    let app = App::charging();
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /small'\nmax_body = '1KiB'\n");
    let result = |path: &str, length: usize| {
        gate.send(&format!("POST {path}"), "Idempotency-Key: k\r\n", "x".repeat(length))
    };
    let large = result("/small", 1_025);
    assert_eq!((large.status(), app.runs()), (413, 0));
    large.summary();
    assert_eq!(result("/small", 1_024).summary(), "201 charge 1");
    assert_eq!(gate.send("POST /small", "", "x".repeat(100_000)).summary(), "201 charge 2");
    assert_eq!(
        gate.send("POST /a", "Idempotency-Key: l\r\n", "x".repeat(16 << 20)).summary(),
        "201 charge 3"
    );
    assert_eq!(
        gate.send("POST /a", "Idempotency-Key: m\r\n", "x".repeat((16 << 20) + 1)).status(),
        413
    );
}

#[test]
fn a_very_large_form_with_too_many_fields_is_not_forwarded() {
    let app = App::charging();
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /upload'\nmax_body = '64MiB'\n");
    let headers = "Idempotency-Key: k\r\nContent-Type: multipart/form-data; boundary=b\r\n";

    let response = gate.send("POST /upload", headers, "\r\n--b\r\n\r\nvalue".repeat(1_400_000));

    assert_eq!((response.status(), app.runs()), (413, 0));
}

/// Requests that may run twice need no decision by an operator.
#[test]
fn a_route_can_run_again_after_an_unknown_outcome() {
    let app = App::start(|request, conn| match request.number {
        1 => Err(std::io::Error::other("died")),
        2 => respond(conn, 500, "", "sorry"),
        _ => charge(request, conn),
    });
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /mail'\non_unknown = 'retry'\n");
    let first = gate.keyed("/mail", "k", "", "{}");
    assert_eq!((first.status(), &*first.header("idempotency-retry")), (502, "same-key"));
    assert_eq!(gate.post("/mail", "k", "{}"), "500 sorry");
    assert_eq!(gate.post("/mail", "k", "{}"), "201 charge 3");
    assert_eq!(gate.post("/mail", "k", "{}"), "201 charge 3, again");
    // Concurrent retries still run the request only once.
    let results = concurrently(10, |_| gate.post("/mail", "l", "{}"));
    assert!(results.iter().all(|result| result.starts_with("201 charge 4")), "{results:?}");
}

/// A hook, which is a program that the operator supplies, decides a request's unknown outcome.
#[test]
fn a_hook_settles_unknown_outcomes() {
    let app = App::start(|request, conn| match &*request.header("x-attempt") {
        "" => charge(request, conn),
        _ => respond(conn, 500, "", "sorry"),
    });
    let hook = App::start(|request, conn| {
        let facts: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
        let decision = facts["key"].as_str().unwrap().split('-').next().unwrap();
        respond(
            conn,
            200,
            "Content-Type: application/json\r\n",
            format!("{{\"decision\":\"{decision}\"}}"),
        )
    });
    let gate = Gate::with(
        &app,
        &format!("[[route]]\nmatch = 'POST *'\nsettle = 'http://{}/settle'\n", hook.address),
    );
    for (n, (key, runs_again)) in
        [("release-1", true), ("complete-1", false), ("ask-1", false)].iter().enumerate()
    {
        assert_eq!(gate.keyed("/a", key, "X-Attempt: 1\r\n", "{}").summary(), "500 sorry");
        let before = app.runs();
        let result = gate.post("/a", key, "{}");
        assert_eq!(app.runs() - before, usize::from(*runs_again), "{key}: {result}");
        assert!(hook.runs() > n, "{key}");
        if *key == "ask-1" {
            assert_eq!(result, "409 needs-reconcile");
        }
    }
    let request = hook.requests()[0].clone();
    let facts: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
    assert_eq!(
        (request.operation(), &facts["key"]),
        ("POST /settle", &"release-1".into()),
        "{facts}"
    );
    for fact in ["POST", "/a", "500"] {
        assert!(request.text().contains(fact), "{fact} is missing: {facts}");
    }
    // A hook that does not respond decides nothing.
    drop(hook);
    assert_eq!(gate.keyed("/a", "release-2", "X-Attempt: 1\r\n", "{}").summary(), "500 sorry");
    let retry = gate.keyed("/a", "release-2", "", "{}");
    assert_eq!(
        (&*retry.summary(), &*retry.header("idempotency-retry")),
        ("409 needs-reconcile", "same-key")
    );
}

/// Webhook providers put the attempt number into the body, and web pages put a new CSRF token into
/// a form.
#[test]
fn fields_that_change_on_retry_can_be_ignored() {
    let app = App::charging();
    let gate = Gate::with(&app, "ignore_fields = ['/try/number', '/try[number]', '/csrf_token']\n");
    let result = |key: &str, kind: &str, body: &str| {
        gate.send("POST /a", &format!("Content-Type: {kind}\r\nIdempotency-Key: {key}\r\n"), body)
            .summary()
    };
    let part = |name: &str, value: &str| {
        format!("--B\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    let form =
        |token: &str, cents: &str| part("csrf_token", token) + &part("cents", cents) + "--B--\r\n";
    let kinds = [
        (
            "application/json",
            [
                r#"{"id":1,"try":{"number":1}}"#,
                r#"{"id":1,"try":{"number":2}}"#,
                r#"{"id":2,"try":{"number":1}}"#,
            ]
            .map(str::to_owned),
        ),
        (
            "application/x-www-form-urlencoded",
            ["csrf_token=a&cents=1", "csrf_token=b&cents=1", "csrf_token=a&cents=2"]
                .map(str::to_owned),
        ),
        (
            "application/x-www-form-urlencoded",
            ["try%5Bnumber%5D=1&cents=1", "try%5Bnumber%5D=2&cents=1", "try%5Bnumber%5D=1&cents=2"]
                .map(str::to_owned),
        ),
        ("multipart/form-data; boundary=B", [form("a", "1"), form("b", "1"), form("a", "2")]),
    ];
    for (n, (kind, [first, again, other])) in kinds.iter().enumerate() {
        let key = format!("k{n}");
        assert_eq!(result(&key, kind, first), format!("201 charge {}", n + 1));
        assert_eq!(result(&key, kind, again), format!("201 charge {}, again", n + 1), "{again}");
        assert_eq!(result(&key, kind, other), "422 mismatch", "{other}");
    }
}

#[test]
fn the_application_can_be_named_in_the_file() {
    let app = App::charging();
    let gate = Gate::start("", &format!("upstream = 'http://{}'\n", app.address), &[]);
    assert_eq!(gate.post("/a", "k", "{}"), "201 charge 1");
}

/// If wrong settings were ignored, a typo could go unnoticed until a double charge.
#[test]
fn a_wrong_setting_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("gate.toml");
    let route = |line: &str| format!("[[route]]\nmatch = 'POST /a'\n{line}\n");
    for (settings, named) in [
        ("upstraem = 'http://127.0.0.1:1'\n".to_owned(), "upstraem"),
        ("profile = 'strip'\n".to_owned(), "strip"),
        ("[[routes]]\n".to_owned(), "routes"),
        ("[[route]]\nrequired = true\n".to_owned(), "match"),
        (route("requierd = true"), "requierd"),
        (route("required = 'yes'"), "required"),
        (route("wait = 'ten'"), "wait"),
        (route("retention = 'soon'"), "retention"),
        (route("max_body = '-1'"), "max_body"),
        (route("check = 'POST /me'"), "check"),
        (route("caller = 'X-User'"), "caller"),
        (route("on_unknown = 'maybe'"), "on_unknown"),
        (route("settle = 'ftp://a'"), "settle"),
        (route("fence = 'reports/{2}'"), "fence"),
        (route("key = 'two words'"), "key"),
        ("[[route]]\nmatch = 'post /a'\n".to_owned(), "`POST`"),
        ("[[route]]\nmatch = 'GET /a'\nrequired = true\n".to_owned(), "no effect"),
        ("not toml".to_owned(), "gate.toml"),
    ] {
        fs::write(&file, &settings).unwrap();
        let mut gate = Command::new(TENURE);
        gate.args(["gate", "http://127.0.0.1:1", "--listen", "127.0.0.1:0", "--config"]).arg(&file);
        let (code, output) = run_to_exit(gate.arg("--data-dir").arg(directory.path().join("data")));
        assert!(code == 64 && output.contains(named), "{settings}{code} {output}");
    }
}

/// Many retries ask the hook at the same time.
#[test]
fn a_request_released_by_a_hook_runs_once() {
    let app = App::start(|request, conn| match request.number {
        1 => respond(conn, 503, "", "sorry"),
        _ => charge(request, conn),
    });
    let hook = App::start(|_, conn| {
        respond(conn, 200, "Content-Type: application/json\r\n", "{\"decision\":\"release\"}")
    });
    let gate = Gate::with(
        &app,
        &format!("[[route]]\nmatch = 'POST *'\nsettle = 'http://{}/'\n", hook.address),
    );
    assert_eq!(gate.post("/a", "k", "{}"), "503 sorry");
    let results = concurrently(20, |_| gate.post("/a", "k", "{}"));
    assert!(results.iter().all(|result| result.starts_with("201 charge 2")), "{results:?}");
    assert_eq!(app.runs(), 2);
}
