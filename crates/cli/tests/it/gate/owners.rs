//! A stored response goes only to the customer whose request it answered, and no record shows a
//! secret.

use serde_json::json;

use super::app::respond;
use super::{App, Gate};
use crate::common::{http, ok};

const UUID: &str = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60";
const FRONT_END: &str = "Authorization: Bearer front-end\r\n";

fn bill(gate: &Gate, key: &str, headers: &str) -> String {
    let response = gate.keyed("/invoices", key, headers, "{}");
    assert!(!response.has("tenure-owner"), "{response:?}");
    response.summary()
}

#[test]
fn a_key_that_two_customers_share_is_replayed_only_with_the_same_headers_and_cookies() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);

    for (run, name) in [(1, "X-Tenant-Id: "), (2, "Cookie: id=")] {
        let send = |customer: &str, more: &str| {
            bill(
                &gate,
                &format!("invoice-{run}"),
                &format!("{FRONT_END}{name}{customer}\r\n{more}"),
            )
        };
        assert_eq!(send("acme", "X-Request-Id: 1\r\n"), format!("201 charge {run}"));
        assert_eq!(send("globex", ""), "409 caller-unsure");
        assert_eq!(send("acme", "X-Request-Id: 2\r\n"), format!("201 charge {run}, again"));
    }
    assert!(gate.await_log("a retry is refused").contains("`caller`"));
}

#[test]
fn a_stored_conflict_binds_a_random_key_to_its_host() {
    let app = App::start(|_, conn| respond(conn, 409, "", "taken"));
    let gate = Gate::with_defaults(&app);
    let send = |host| bill(&gate, UUID, &format!("X-Forwarded-Host: {host}\r\n"));

    assert_eq!(
        ["a.example", "b.example", "a.example", "b.example"].map(send),
        ["409 taken", "409 caller-unsure", "409 taken, again", "409 caller-unsure"]
    );
}

#[test]
fn a_random_key_is_replayed_although_a_cookie_has_changed() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let send = |visit| bill(&gate, UUID, &format!("{FRONT_END}Cookie: _ga={visit}\r\n"));

    assert_eq!([send(1), send(2)], ["201 charge 1", "201 charge 1, again"]);
}

#[test]
fn a_key_never_runs_again_under_another_host() {
    let callers = ["", FRONT_END, "Authorization: Basic YWRhOnNlY3JldA==\r\n"];
    for (settings, caller) in callers
        .map(|it| ("", it))
        .into_iter()
        .chain([("caller = \"header:X-User\"", "X-User: 7\r\n")])
    {
        let app = App::charging();
        let gate = Gate::with(&app, settings);
        let send = |key, host| bill(&gate, key, &format!("{caller}X-Forwarded-Host: {host}\r\n"));

        assert_eq!(send(UUID, "shop.example"), "201 charge 1");
        assert_eq!(
            [send(UUID, "www.shop.example"), send(UUID, "10.0.0.7")],
            ["409 caller-unsure"; 2]
        );
        assert_eq!(send(UUID, "shop.example"), "201 charge 1, again");

        assert_eq!(send("invoice-2027-1001", "acme.example"), "201 charge 2");
        assert_eq!(send("invoice-2027-1001", "globex.example"), "409 caller-unsure");
    }
}

#[test]
fn hosts_that_are_tenants_share_only_random_keys() {
    let app = App::charging();
    let gate = Gate::with(&app, "hosts_are_tenants = true\nrandom_keys = 'n-[a-z]+'");
    let send = |key, host| bill(&gate, key, &format!("{FRONT_END}X-Forwarded-Host: {host}\r\n"));

    for (key, runs) in [("invoice-1001", 2), (UUID, 3), ("n-qzvk", 4)] {
        send(key, "acme.example");
        send(key, "globex.example");
        assert_eq!(app.runs(), runs, "{key}");
    }
}

#[test]
fn a_host_is_bound_for_as_long_as_the_newest_key_of_any_caller() {
    let app = App::charging();
    let gate = Gate::with(&app, "caller = 'header:X-User'");
    bill(&gate, "invoice-1", "X-User: ann\r\n");

    bill(&gate, "invoice-1", "X-User: bob\r\n");

    let list =
        crate::common::json(gate.records(), &["call", "idempotency", r#"{"all_scopes": true}"#]);
    let mut records = list["records"].as_array().unwrap().iter();
    let mark = records.find(|it| it["scope"].as_str().unwrap().contains("any-host")).unwrap();
    let retention = mark["retention_ms"].to_string().trim_matches('"').parse::<u64>().unwrap();
    assert!(retention > 7 * 86_400_000, "{mark}");
}

#[test]
fn a_login_runs_once_and_leaves_no_trace_of_its_content() {
    let app = App::start(|_, conn| respond(conn, 200, "X-Token: hush\r\n", "hush"));
    let gate = Gate::with_defaults(&app);
    let log_in = |password: &str| {
        // These are the Basic credentials `ada:1` and `ada:2`.
        let basic = if password == "1" { "YWRhOjE=" } else { "YWRhOjI=" };
        let headers = format!("Authorization: Basic {basic}\r\n");
        gate.keyed(&format!("/login?{password}"), UUID, &headers, password)
    };

    assert_eq!(log_in("1").summary(), "200 hush");

    // Another password is no mismatch, so the fingerprint cannot depend on it.
    let retry = log_in("2");
    assert_eq!(retry.summary(), "409 result-not-retained");
    assert!(retry.text().contains("`ignore_key = true`"), "{retry:?}");
    let found = ok(gate.records(), &["find", UUID, "-o", "json"]);
    assert!(found.contains("/login") && !found.contains("hush"), "{found}");
}

#[test]
fn the_settled_result_of_a_login_is_not_replayed() {
    let app = App::start(|_, conn| respond(conn, 500, "", ""));
    let gate = Gate::with_defaults(&app);
    let log_in =
        |user| gate.keyed("/login", UUID, &format!("Authorization: Bearer {user}\r\n"), user);
    log_in("ada");
    ok(gate.records(), &["gate", "settle", "complete", UUID, "--status=201", "--body=ticket"]);

    assert_eq!(log_in("bob").summary(), "409 caller-unsure");
    assert_eq!(app.runs(), 1);
}

#[test]
fn a_person_settles_an_outcome_that_only_its_owner_could_repeat() {
    let app = App::start(|_, conn| respond(conn, 500, "", ""));
    let gate = Gate::with(&app, "on_unknown = 'retry'");

    for (decision, runs) in [("release", 2), ("complete", 3)] {
        let key = format!("invoice-to-{decision}");
        let send = |tenant| bill(&gate, &key, &format!("{FRONT_END}X-Tenant-Id: {tenant}\r\n"));
        send("acme");
        assert_eq!(send("globex"), "409 caller-unsure");

        ok(gate.records(), &["gate", "settle", decision, &key]);

        send("globex");
        assert_eq!(app.runs(), runs);
    }
}

#[test]
fn a_client_follows_a_redirect_to_another_host_with_its_key() {
    let app = App::start(|request, conn| match &*request.header("x-forwarded-host") {
        "shop.example" => respond(conn, 308, "Location: http://www.shop.example/invoices\r\n", ""),
        _ => respond(conn, 307, "Location: /receipts/1\r\n", "paid"),
    });
    let gate = Gate::with_defaults(&app);
    let send = |host| bill(&gate, UUID, &format!("X-Forwarded-Host: {host}\r\n"));

    assert_eq!(send("shop.example"), "308 ");
    assert_eq!(
        [send("www.shop.example"), send("www.shop.example")],
        ["307 paid", "307 paid, again"]
    );
}

#[test]
fn a_conflict_frees_the_key_only_if_it_shows_that_nothing_was_done() {
    let app = App::start(|request, conn| match request.operation() {
        "POST /later" => respond(conn, 409, "Retry-After: 1\r\n", "busy"),
        "POST /repeated" if request.number == 4 => respond(conn, 504, "", ""),
        _ => respond(conn, 409, "", "taken"),
    });
    let gate = Gate::with(&app, "on_unknown = \"retry\"");

    for (path, runs) in [("/taken", 1), ("/later", 3), ("/repeated", 5)] {
        gate.post(path, UUID, "{}");
        gate.post(path, UUID, "{}");
        assert_eq!(app.runs(), runs, "{path}");
    }
    // After an unknown outcome, a conflict may be about the repeat alone.
    assert_eq!(gate.post("/repeated", UUID, "{}"), "409 taken");
}

#[test]
fn callers_whose_source_is_missing_do_not_become_one_guest() {
    for source in ["cookie:SessionId", "header:X-User"] {
        let app = App::charging();
        let gate = Gate::with(&app, &format!("caller = \"{source}\""));
        let send = |session| bill(&gate, UUID, &format!("Cookie: sessionid={session}\r\n"));

        assert_eq!([send("ann"), send("bob")], ["201 charge 1", "409 caller-unsure"]);
        assert_eq!(send("ann"), "201 charge 1, again");
    }
}

const WEBHOOK: &str = "[[route]]\nmatch = \"POST /hook\"\nprofile = \"webhook\"";

#[test]
fn a_basic_user_and_the_query_of_a_webhook_are_stored_only_as_digests() {
    let app = App::charging();
    let gate = Gate::with(&app, WEBHOOK);
    // The user is `hush`, without a password.
    let pay = || bill(&gate, UUID, "Authorization: Basic aHVzaDo=\r\n");
    let notify = |query: &str| gate.post(&format!("/hook?{query}"), "evt-1", "{}");

    assert_eq!([pay(), pay()], ["201 charge 1", "201 charge 1, again"]);
    assert_eq!([notify("t=hush"), notify("t=hush")], ["201 charge 2", "201 charge 2, again"]);
    assert_eq!(notify("t=other"), "201 charge 3");

    let list = ok(gate.records(), &["once", "list", "-o", "json"]);
    assert!(list.contains("/hook") && !list.contains("hush"), "{list}");
}

#[test]
fn an_event_that_has_a_record_under_its_query_does_not_run_again() {
    let app = App::charging();
    let gate = Gate::start(&format!("http://{}", app.address), WEBHOOK, &["--service", "shop"]);
    gate.post("/hook", "evt-1", "{}");
    let list = crate::common::json(gate.records(), &["once", "list"]);
    let mut old = json!({"key": "evt-2", "result": {"status": 200, "body": "seen"}});
    old["scope"] = format!("{}?t=hush", list["records"][0]["scope"].as_str().unwrap()).into();
    old["fingerprint"] = list["records"][0]["fingerprint"].clone();
    http(gate.records(), "POST", "/v1/idempotency:once", "", old.to_string().as_bytes()).unwrap();

    assert_eq!(gate.post("/hook?t=hush", "evt-2", "{}"), "200 seen, again");
}
