//! Situations where a client could get a wrong response, or the response of another client.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use super::Gate;
use super::app::{App, Latch, charge, respond};
use super::wire::{Connection, Message, request, try_send_request};
use crate::common::{Server, ok, wait_for};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::json;

/// `charged`, compressed with gzip.
const PACKED: &[u8] =
    b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\x4b\xce\x48\x2c\x4a\x4f\x4d\x01\x00\xdd\xd5\x3c\xb9\x07\x00\x00\x00";

/// The first client understands gzip, and the retry does not.
#[test]
fn a_compressed_response_can_be_replayed() {
    let app = App::start(|_, conn| {
        let headers = "Content-Encoding: gzip\r\nContent-Disposition: attachment\r\n\
            Vary: Accept-Encoding\r\n";
        respond(conn, 200, headers, PACKED)
    });
    let gate = Gate::with_defaults(&app);
    for accept in [
        "Accept-Encoding: gzip\r\n",
        "Accept-Encoding: gzip\r\n",
        "",
        "Accept-Encoding: identity\r\n",
    ] {
        let got = gate.keyed("/a", "k", accept, "{}");
        assert_eq!(got.header("content-length"), got.body.len().to_string(), "{got:?}");
        assert_eq!(got.header("content-disposition"), "attachment");
        match &*got.header("content-encoding") {
            "gzip" => assert_eq!(got.body, PACKED),
            "" => assert_eq!(got.text(), "charged", "without an encoding it is plain text"),
            other => panic!("{other}"),
        }
    }
    assert_eq!(app.runs(), 1);
}

/// A replay is the original response, minus the headers that only apply to one request-response
/// exchange.
#[test]
fn a_replay_keeps_the_headers_of_the_application() {
    let app = App::start(|_, conn| {
        let kept = "Content-Type: text/plain\r\nLocation: /orders/1\r\nETag: \"1\"\r\n\
            X-Frame-Options: DENY\r\nLink: </a>\r\nLink: </b>\r\n\
            Content-Security-Policy: default-src 'none'\r\nCache-Control: no-store\r\n";
        let left = "Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\n\
            Traceparent: 00-1-1-01\r\nKeep-Alive: timeout=5\r\nConnection: X-Hop, keep-alive\r\n\
            X-Hop: 1\r\n";
        respond(conn, 201, &format!("{kept}{left}"), "made")
    });
    let gate = Gate::with_defaults(&app);
    let began = Instant::now();
    let (first, again) = (gate.keyed("/a", "k", "", "{}"), gate.keyed("/a", "k", "", "{}"));
    // The times in the headers are recomputed for each response and rounded to seconds, so allow a
    // tolerance.
    let tolerance = began.elapsed().as_secs() + 2;
    assert_eq!(
        (first.summary(), again.summary()),
        ("201 made".to_owned(), "201 made, again".to_owned())
    );
    let kept = [
        "content-type",
        "location",
        "etag",
        "x-frame-options",
        "content-security-policy",
        "cache-control",
    ];
    for name in kept {
        assert_eq!((first.header(name), first.has(name)), (again.header(name), true), "{name}");
    }
    assert_eq!(
        (first.all("link"), again.all("link")),
        (vec!["</a>", "</b>"], vec!["</a>", "</b>"])
    );
    assert_eq!((first.all("set-cookie"), again.all("set-cookie")), (vec!["a=1", "b=2"], vec![]));
    for name in ["x-hop", "keep-alive"] {
        assert!(
            !first.has(name) && !again.has(name),
            "{name} belongs to one connection: {first:?}"
        );
    }
    assert!(first.has("traceparent") && !again.has("traceparent"), "{again:?}");
    assert!(again.header("age").parse::<u64>().unwrap() <= tolerance, "{again:?}");
    assert!(!again.header("date").contains("1970"), "{again:?}");
    let expires = [&first, &again].map(|it| it.header("idempotency-key-expires"));
    let seconds = expires
        .each_ref()
        .map(|date| jiff::fmt::rfc2822::parse(date).unwrap().timestamp().as_second());
    assert!(
        expires[0].ends_with(" GMT") && seconds[0].abs_diff(seconds[1]) <= tolerance,
        "{expires:?}"
    );
}

/// The cookie of a sign-up is not stored, so the replay reports that it is missing.
#[test]
fn a_replay_says_that_a_cookie_was_left_out() {
    let app = App::start(|_, conn| respond(conn, 201, "Set-Cookie: session=1\r\n", "welcome"));
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /kept'\nkeep_cookies = true\n");
    assert_eq!(gate.keyed("/a", "k", "", "{}").header("set-cookie"), "session=1");
    let again = gate.keyed("/a", "k", "", "{}");
    assert_eq!(
        (again.has("set-cookie"), &*again.header("idempotency-omitted")),
        (false, "set-cookie")
    );
    for _ in 0..2 {
        let kept = gate.keyed("/kept", "l", "", "{}");
        assert_eq!(
            (&*kept.header("set-cookie"), kept.has("idempotency-omitted")),
            ("session=1", false)
        );
    }
}

/// An application that allows the pages of two origins, with the CORS headers that frameworks send.
fn with_cors() -> App {
    App::start(|request, conn| {
        let origin = request.header("origin");
        let allowed = ["https://shop.test", "https://admin.test"].contains(&&*origin);
        let mut headers = "Vary: Origin\r\n".to_owned();
        if allowed {
            headers += &format!(
                "Access-Control-Allow-Origin: {origin}\r\n\
                 Access-Control-Allow-Credentials: true\r\n"
            );
        }
        match request.operation() {
            "POST /fails" => return respond(conn, 503, &headers, ""),
            operation if !operation.starts_with("OPTIONS") => {
                return respond(conn, 201, &headers, "made");
            }
            _ => {}
        }
        if allowed {
            headers += "Access-Control-Allow-Methods: POST\r\n\
                Access-Control-Allow-Headers: content-type\r\n";
        }
        conn.send(format!("HTTP/1.1 204 No Content\r\n{headers}\r\n"))
    })
}

/// Whether a browser lets a page of this origin read the response, including the headers of the
/// gate.
fn is_readable(response: &Message, origin: &str) -> bool {
    let exposed = response.header("access-control-expose-headers").to_lowercase();
    let ours =
        ["idempotent-replayed", "idempotency-retry", "retry-after", "idempotency-key-expires"];
    response.all("access-control-allow-origin") == [origin]
        && response.all("access-control-allow-credentials") == ["true"]
        && ours.iter().all(|name| exposed.contains(name))
}

/// Without CORS headers, a cross-origin page sees only "network error".
#[test]
fn a_page_of_another_origin_can_read_every_response() {
    let app = with_cors();
    let mut records = Server::start(&[]);
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &records.address]);
    let post = |origin: &str, key: &str, body: &str| {
        gate.keyed("/a", key, &format!("Origin: {origin}\r\n"), body)
    };
    let shop = "https://shop.test";

    // The browser has cached a CORS preflight from before this gate started, so the first request
    // that the gate sees may be one that it refuses.
    let malformed = post(shop, "\"open", "{}");
    assert_eq!(
        (malformed.summary(), is_readable(&malformed, shop)),
        ("400 key-malformed".to_owned(), true),
        "{malformed:?}"
    );

    let preflight = format!(
        "Origin: {shop}\r\nAccess-Control-Request-Method: POST\r\n\
         Access-Control-Request-Headers: content-type,idempotency-key\r\n"
    );
    let preflight = gate.send("OPTIONS /a", &preflight, "");
    let allowed = preflight.header("access-control-allow-headers").to_lowercase();
    assert_eq!(
        (preflight.status(), &*preflight.header("access-control-allow-origin")),
        (204, shop)
    );
    assert!(
        allowed.contains("content-type") && allowed.contains("idempotency-key"),
        "{preflight:?}"
    );

    let result = |response: Message, origin: &str| {
        assert!(is_readable(&response, origin), "{response:?}");
        response.summary()
    };
    assert_eq!(result(post(shop, "k", "{}"), shop), "201 made");
    assert_eq!(result(post(shop, "k", "{}"), shop), "201 made, again");
    assert_eq!(result(post(shop, "k", "[]"), shop), "422 mismatch");
    // The stored response has CORS headers for the first origin, but a page of another origin must
    // be able to read the replay.
    let admin = "https://admin.test";
    assert_eq!(result(post(admin, "k", "{}"), admin), "201 made, again");

    // The gate allows only the origins that the application allows.
    for body in ["[]", "{}"] {
        let evil = post("https://evil.test", "k", body);
        assert!(!evil.has("access-control-allow-origin"), "{evil:?}");
    }
    let evil = gate.send(
        "OPTIONS /a",
        "Origin: https://evil.test\r\nAccess-Control-Request-Method: POST\r\n",
        "",
    );
    assert!(
        !evil.header("access-control-allow-headers").to_lowercase().contains("idempotency-key"),
        "{evil:?}"
    );

    // A response that an operator entered later has no CORS headers of its own.
    let fails = || gate.keyed("/fails", "f", &format!("Origin: {admin}\r\n"), "{}");
    assert_eq!(fails().status(), 503);
    ok(&records.address, &["gate", "settle", "complete", "f", "--body", "made"]);
    assert_eq!(result(fails(), admin), "200 made, again");

    // Refusals are readable too, even during an outage.
    records.kill();
    assert_eq!(result(post(shop, "l", "{}"), shop), "503 unavailable");
}

/// The key, the path and the body are the same, but a header names another operation.
#[test]
fn a_response_belongs_to_its_operation() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for (n, name) in
        ["X-HTTP-Method-Override", "SOAPAction", "X-Amz-Target"].into_iter().enumerate()
    {
        let key = format!("8e03978e-40d5-43e8-bc93-6894a57f932{n}");
        let result =
            |value: &str| gate.keyed("/a", &key, &format!("{name}: {value}\r\n"), "{}").summary();
        assert_eq!(result("PATCH"), format!("201 charge {}", n + 1));
        assert_eq!(result("DELETE"), "422 mismatch", "{name}");
        assert_eq!(result("PATCH"), format!("201 charge {}, again", n + 1));
    }
}

/// A key belongs to a method and a path. A service may pass its key on to the next service, and
/// both may be behind this gate.
#[test]
fn a_response_belongs_to_its_path() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let headers = "Content-Type: application/json\r\nIdempotency-Key: k\r\n";
    let all = [
        "POST /accounts/1/charge?a=1",
        "POST /accounts/2/charge?a=1",
        "POST /accounts/1/charge/",
        "PATCH /accounts/1/charge",
    ];
    for again in ["", ", again"] {
        for (n, operation) in all.into_iter().enumerate() {
            assert_eq!(
                gate.send(operation, headers, "{}").summary(),
                format!("201 charge {}{again}", n + 1),
                "{operation}"
            );
        }
    }
    for other in ["/accounts/1/charge?a=2", "/accounts/1/charge"] {
        assert_eq!(gate.post(other, "k", "{}"), "422 mismatch", "{other}");
    }
}

/// Two gates keep their keys in the same server. Neither service gets the other's requests or
/// responses.
#[test]
fn a_response_belongs_to_its_service() {
    let (billing, shipping) = (App::charging(), App::charging());
    let records = Server::start(&[]);
    let gates = [(&billing, "billing"), (&shipping, "shipping")].map(|(app, service)| {
        let flags = ["--endpoints", &records.address, "--service", service];
        Gate::start(&format!("http://{}", app.address), "", &flags)
    });
    for expected in ["201 charge 1", "201 charge 1, again"] {
        assert_eq!(gates.each_ref().map(|gate| gate.post("/orders", "k", "{}")), [expected; 2]);
    }
    assert_eq!([billing.runs(), shipping.runs()], [1; 2]);
}

/// The key and the body are the same, but the shop or the organisation differs.
#[test]
fn each_host_and_organisation_has_keys_of_its_own() {
    let app = App::charging();
    let gate = Gate::with(
        &app,
        "hosts_are_tenants = true\n[[route]]\nmatch = 'POST /org'\nscope_headers = ['X-Organisation']\n",
    );
    let result = |path: &str, headers: &str| gate.keyed(path, "k", headers, "{}").summary();
    assert_eq!(result("/a", "Host: one.test\r\n"), "201 charge 1");
    assert_eq!(result("/a", "Host: two.test\r\n"), "201 charge 2");
    assert_eq!(result("/a", "Host: ONE.test\r\n"), "201 charge 1, again");
    assert_eq!(result("/org", "X-Organisation: a\r\n"), "201 charge 3");
    assert_eq!(result("/org", "X-Organisation: b\r\n"), "201 charge 4");
    assert_eq!(result("/org", ""), "201 charge 5");
    assert_eq!(result("/org", "X-Organisation: b\r\n"), "201 charge 4, again");
    // These header values would collide if the gate joined them without escaping.
    assert_eq!(result("/org", "X-Organisation: a\r\nX-Organisation: b\r\n"), "201 charge 6");
    assert_eq!(result("/org", "X-Organisation: a x-organisation=b\r\n"), "201 charge 7");
}

fn basic(login: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login))
}

/// A token with an invalid signature, which the gate cannot check.
fn jwt(issuer: &str, subject: &str, number: u32) -> String {
    let part = |value: serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
    let claims = json!({ "iss": issuer, "sub": subject, "jti": number });
    format!(
        "Authorization: Bearer {}.{}.c2ln{number}\r\n",
        part(json!({ "alg": "RS256" })),
        part(claims)
    )
}

/// Keys may be short and guessable, so two callers may choose the same one.
#[test]
fn no_caller_gets_the_response_of_another() {
    let app = App::charging();
    let gate = Gate::with(
        &app,
        "[[route]]\nmatch = 'POST /named'\ncaller = 'header:X-User'\nscope_headers = ['X-Org']\n",
    );
    let callers = [
        basic("alice:1"),
        basic("bob:1"),
        jwt("https://a.test", "alice", 1),
        jwt("https://a.test", "bob", 1),
        jwt("https://b.test", "alice", 1),
    ];
    for (n, caller) in callers.iter().enumerate() {
        assert_eq!(
            gate.keyed("/a", "k", caller, "{}").summary(),
            format!("201 charge {}", n + 1),
            "{caller}"
        );
    }
    for (n, caller) in callers.iter().enumerate() {
        assert_eq!(
            gate.keyed("/a", "k", caller, "{}").summary(),
            format!("201 charge {}, again", n + 1),
            "{caller}"
        );
    }
    // A server in front of the gate sets the name of the caller.
    for (user, result) in
        [("a", "201 charge 6"), ("b", "201 charge 7"), ("a", "201 charge 6, again")]
    {
        assert_eq!(
            gate.keyed("/named", "k", &format!("X-User: {user}\r\n"), "{}").summary(),
            result
        );
    }
    // A user must not be able to impersonate another by choosing a name that contains the gate's
    // separators.
    assert_eq!(
        gate.keyed("/named", "k", "X-User: c\r\nX-Org: d\r\n", "{}").summary(),
        "201 charge 8"
    );
    assert_eq!(gate.keyed("/named", "k", "X-User: c x-org=d\r\n", "{}").summary(), "201 charge 9");
}

/// Many services identify their callers by a custom header, which a proxy in front may set.
#[test]
fn credentials_have_many_names() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for name in [
        "X-Api-Key",
        "Api-Key",
        "Ocp-Apim-Subscription-Key",
        "X-Functions-Key",
        "X-Jwt",
        "X-Auth-Token",
        "X-Access-Token",
        "Private-Token",
        "X-Forwarded-User",
        "X-Remote-User",
        "X-Auth-Request-Email",
        "X-Forwarded-Client-Cert",
        "Cf-Access-Jwt-Assertion",
        "Proxy-Authorization",
        "X-Ms-Client-Principal-Id",
        // The cookies of a login in some frameworks.
        "Cookie: .AspNetCore.Identity.Application",
        "Cookie: .AspNetCore.Cookies",
        "Cookie: wordpress_logged_in_0f1e",
        "Cookie: _shop_key",
        "Cookie: CAKEPHP",
        "Cookie: jwt",
    ] {
        let join = if name.starts_with("Cookie") { "=" } else { ": " };
        let key = format!("the key of {name}");
        let result = |credentials: &str| {
            gate.keyed("/a", &key, &format!("{name}{join}{credentials}\r\n"), "{}").summary()
        };
        let (alice, mallory) = (result("alice"), result("mallory"));
        assert!(alice.starts_with("201 charge "), "{name}: {alice}");
        assert!(!mallory.contains(&alice), "{name}: mallory got `{mallory}`");
        assert_eq!(result("alice"), format!("{alice}, again"), "{name}");
    }
}

/// The response was lost, and the client refreshed its access token before the retry. The gate
/// cannot distinguish that from a stranger who guessed the key.
#[test]
fn other_credentials_get_neither_a_second_run_nor_the_response() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let cookie = |name: &str, value: u32| format!("Cookie: theme=dark{value}; {name}={value}\r\n");
    let pairs = [
        (basic("alice:old"), basic("alice:new")),
        (jwt("https://a.test", "alice", 1), jwt("https://a.test", "alice", 2)),
        (
            "Authorization: Bearer opaque-1\r\n".to_owned(),
            "Authorization: Bearer opaque-2\r\n".to_owned(),
        ),
        (cookie("sessionid", 1), cookie("sessionid", 2)),
        (cookie("JSESSIONID", 1), cookie("JSESSIONID", 2)),
        // An anonymous visitor has received a session cookie from another response, or has lost the
        // cookie.
        (String::new(), cookie("sessionid", 3)),
        (cookie("sessionid", 4), String::new()),
        (String::new(), jwt("https://a.test", "alice", 5)),
        (jwt("https://a.test", "alice", 6), String::new()),
        // An app switches from tokens to sessions, or back.
        (jwt("https://a.test", "alice", 7), cookie("sessionid", 7)),
        (cookie("sessionid", 8), jwt("https://a.test", "alice", 8)),
        // Some services take the token from the query.
        ("?access_token=1".to_owned(), "?access_token=2".to_owned()),
    ];
    for (n, (first, refreshed)) in pairs.iter().enumerate() {
        let key = format!("8f14e45f-ceea-467f-a8d2-{n:012}");
        let by = |credentials: &str| match credentials.starts_with('?') {
            true => gate.keyed(&format!("/a{credentials}"), &key, "", "{}"),
            false => gate.keyed("/a", &key, credentials, "{}"),
        };
        assert_eq!(by(first).summary(), format!("201 charge {}", n + 1));
        let unsure = by(refreshed);
        assert_eq!(unsure.summary(), "409 caller-unsure", "{refreshed}");
        assert!(
            unsure.text().contains("check"),
            "it names the setting that helps: {}",
            unsure.text()
        );
        assert_eq!(by(first).summary(), format!("201 charge {}, again", n + 1));
    }
    assert_eq!(app.runs(), pairs.len());
    // A refused request has not run, so another caller may run it.
    let (named, opaque) = (jwt("https://a.test", "alice", 9), cookie("sessionid", 9));
    assert!(gate.keyed("/a", "other", &named, "[1]").summary().starts_with("201 charge"));
    assert_eq!(gate.keyed("/a", "other", &named, "[2]").summary(), "422 mismatch");
    assert!(gate.keyed("/a", "other", &opaque, "[2]").summary().starts_with("201 charge"));
}

/// An unfinished record would stay in the server's memory for its whole retention.
#[test]
fn both_records_of_a_request_are_finished() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let [alice, bob] = ["alice", "bob"].map(|name| jwt("https://a.test", name, 1));
    for (key, credentials) in
        [("shared", &*alice), ("own", "Cookie: sessionid=1\r\n"), ("shared", &*bob)]
    {
        assert!(gate.keyed("/a", key, credentials, "{}").summary().starts_with("201 charge"));
    }
    let list =
        crate::common::json(gate.records(), &["call", "idempotency", r#"{"all_scopes": true}"#]);
    let records = list["records"].as_array().unwrap();
    // Each key also has the record of its host, and one record has the settings.
    assert!(records.len() == 8 && records.iter().all(|it| it["state"] == "completed"), "{list}");
    let shared = records
        .iter()
        .find(|it| it["key"] == "shared" && it["scope"].as_str().unwrap().contains("content"))
        .unwrap();
    assert_ne!(shared["retention_ms"], "86400000", "Bob's request has extended it");
}

/// `mismatch` would invite the client to repeat the request with a new key.
#[test]
fn a_lost_record_is_not_reported_as_a_mismatch() {
    let (server, app) =
        (Server::start(&[]), App::start(|_, conn| respond(conn, 201, "", "x".repeat(250_000))));
    let gate =
        Gate::start(&format!("http://{}", app.address), "", &["--endpoints", &server.address]);
    let send = |key: u32, session: u32| {
        gate.keyed("/a", &key.to_string(), &format!("Cookie: sessionid={session}\r\n"), "{}")
    };
    (0..9).for_each(|key| drop(send(key, 1)));
    let files = || crate::records::files(&server.data, "records-");
    wait_for("the record file", || files().len() == 1);
    // A snapshot ends only after the member has let go of its copy in memory.
    ok(
        &server.address,
        &["snapshot", "save", server.directory.path().join("backup").to_str().unwrap()],
    );
    std::fs::remove_file(&files()[0]).unwrap();
    assert_eq!([1, 2].map(|session| send(0, session).summary()), ["409 result-not-retained"; 2]);
    assert_eq!(app.runs(), 9);
}

/// After the login, the retry comes with a new session.
#[test]
fn a_route_can_name_the_responses_that_free_a_key() {
    let app = App::start(|request, conn| {
        let (status, target) =
            request.text().split_once(' ').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
        respond(conn, status.parse().unwrap(), &format!("Location: {target}\r\n"), "")
    });
    let gate = Gate::with(&app, "frees_key = [422, '/login', 'https://id.test/authorize']");

    for (n, (response, is_freed)) in [
        ("422 /", true),
        ("302 /login?next=/a", true),
        ("303 https://shop.test/login", true),
        ("307 https://id.test/authorize?state=7", true),
        ("400 /login", false),
        ("302 /login/gifts", false),
        ("302 https://bank.test/login", false),
        ("302 //bank.test/login", false),
    ]
    .into_iter()
    .enumerate()
    {
        let runs = app.runs();
        for _ in 0..2 {
            gate.keyed("/a", &format!("k{n}"), "Host: shop.test\r\n", response);
        }
        assert_eq!(app.runs() - runs, 1 + usize::from(is_freed), "{response}");
    }
    assert!(gate.await_log("is replayed").contains("`frees_key`"));
}

#[test]
fn a_redirect_to_the_login_that_frees_its_key_does_not_count_as_a_run() {
    let app = App::start(|request, conn| match &*request.header("cookie") {
        "sessionid=new" => charge(request, conn),
        _ => respond(conn, 302, "Location: /login?next=/a\r\n", "log in"),
    });
    let gate = Gate::with(&app, "frees_key = ['/login']");
    for (key, before) in
        [("8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60", ""), ("k2", "Cookie: sessionid=old\r\n")]
    {
        assert_eq!(gate.keyed("/a", key, before, "{}").summary(), "302 log in");
        let result = gate.keyed("/a", key, "Cookie: sessionid=new\r\n", "{}").summary();
        assert!(result.starts_with("201 charge"), "{result}");
    }
}

/// Shops respond to an order with a redirect: to its page, to its contract, or to the bank.
#[test]
fn a_redirect_after_an_order_counts_as_a_run() {
    let targets =
        ["/orders/7?from=login", "/contracts/7/signing", "https://bank.test/3ds/authenticate"];
    let app = App::start(move |request, conn| {
        let target =
            targets[request.operation().rsplit('/').next().unwrap().parse::<usize>().unwrap()];
        respond(conn, 303, &format!("Location: {target}\r\n"), "done")
    });
    let gate = Gate::with_defaults(&app);
    for (n, target) in targets.iter().enumerate() {
        let result = |headers: &str| {
            gate.keyed(&format!("/{n}"), &format!("8f14e45f-ceea-467f-a8d2-{n:012}"), headers, "{}")
                .summary()
        };
        assert_eq!(result(""), "303 done");
        assert_eq!(result("Cookie: sessionid=1\r\n"), "409 caller-unsure", "{target}");
    }
    assert_eq!(app.runs(), targets.len());
}

/// The gate's `check` request, which verifies the caller, must not inherit conditional headers such
/// as `If-Match`: they could make it fail although the original request succeeded.
#[test]
fn a_condition_of_the_request_does_not_apply_to_its_check() {
    let app = App::start(|request, conn| match request.operation() {
        "GET /me" if request.has("if-match") => respond(conn, 412, "", "your page has changed"),
        "GET /me" if request.has("if-none-match") => respond(conn, 304, "", ""),
        "GET /me" => respond(conn, 200, "", "alice"),
        _ => respond(conn, 201, "", "made"),
    });
    let gate = Gate::with(&app, "check = 'GET /me'\n");
    for (key, condition) in [("k1", "If-Match: \"7\"\r\n"), ("k2", "If-None-Match: *\r\n")] {
        assert_eq!(gate.keyed("/page", key, condition, "{}").summary(), "201 made");
        assert_eq!(gate.keyed("/page", key, condition, "{}").summary(), "201 made, again");
    }
}

/// The application decides whether a caller may still read the response.
#[test]
fn a_route_can_have_callers_checked_before_a_replay() {
    static ALLOWED: AtomicBool = AtomicBool::new(true);
    let charges = AtomicUsize::new(0);
    let app = App::start(move |request, conn| match request.operation() {
        "GET /me" => match &*request.header("authorization") {
            "Bearer gone" => respond(conn, 403, "X-Why: dismissed\r\n", "you have left"),
            known if known.starts_with("Bearer ") && ALLOWED.load(Ordering::SeqCst) => {
                respond(conn, 200, "", "alice")
            }
            _ => respond(conn, 401, "WWW-Authenticate: Bearer\r\n", "who are you?"),
        },
        _ => {
            respond(conn, 201, "", format!("charge {}", charges.fetch_add(1, Ordering::SeqCst) + 1))
        }
    });
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST /a'\ncheck = 'GET /me'\n");
    let ask = |headers: &str| gate.keyed("/a", "k", headers, "{}");
    let (first, refreshed) = (jwt("https://a.test", "alice", 1), jwt("https://a.test", "alice", 2));
    assert_eq!(ask(&first).summary(), "201 charge 1");
    assert_eq!(app.runs(), 1, "nothing is checked before the first run");
    assert_eq!(ask(&refreshed).summary(), "201 charge 1, again");
    assert_eq!(app.last().header("host"), "shop.test");
    ALLOWED.store(false, Ordering::SeqCst);
    for caller in [&first, &refreshed] {
        let refused = ask(caller);
        assert_eq!(
            (refused.summary(), &*refused.header("www-authenticate")),
            ("401 who are you?".to_owned(), "Bearer")
        );
    }
    ALLOWED.store(true, Ordering::SeqCst);
    assert_eq!(ask(&first).summary(), "201 charge 1, again");
}

/// The application is cut off in the middle of a successful response.
#[test]
fn a_partial_response_is_never_stored() {
    let app = App::start(|request, conn| {
        match request.operation() {
            "POST /length" => {
                conn.send("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{\"part\":")?
            }
            "POST /chunks" => {
                conn.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{\"par\r\n")?
            }
            "POST /last" => conn.send(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{\"par\r\n0\r\n",
            )?,
            "POST /head" => conn.send("HTTP/1.1 200 OK\r\nContent-Le")?,
            _ => conn.send("")?,
        }
        Err(std::io::Error::other("cut off"))
    });
    let gate = Gate::with_defaults(&app);
    for (n, path) in ["/length", "/chunks", "/last", "/head", "/nothing"].into_iter().enumerate() {
        let key = format!("Idempotency-Key: k{n}\r\n");
        match try_send_request(&gate.address, &format!("POST {path}"), &key, "") {
            Ok(got) => assert!(!got.whole || got.status() == 502, "a part looks whole: {got:?}"),
            Err(error) => assert!(
                n < 3,
                "no byte had arrived, so the gate could report what happened: {error}"
            ),
        }
        assert_eq!(
            gate.send(&format!("POST {path}"), &key, "").summary(),
            "409 needs-reconcile",
            "{path}"
        );
        assert_eq!(app.runs(), n + 1);
    }
}

/// Old servers mark the end of a response by closing the connection.
#[test]
fn a_response_may_end_with_its_connection() {
    let app = App::start(|_, conn| {
        conn.send("HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nall of it")?;
        Err(std::io::Error::other("the end"))
    });
    let gate = Gate::with_defaults(&app);
    assert_eq!(gate.post("/a", "k", "{}"), "200 all of it");
    assert_eq!(gate.post("/a", "k", "{}"), "200 all of it, again");
    assert_eq!(gate.send("GET /a", "", "").summary(), "200 all of it");
}

/// The client is cut off in the middle of a response, but the application completes it.
#[test]
fn a_client_that_was_cut_off_gets_the_whole_response_later() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |_, conn| {
            conn.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nfirst \r\n")?;
            latch.wait();
            conn.send("6\r\nsecond\r\n0\r\n\r\n")
        }
    });
    let gate = Gate::with(&app, "[[route]]\nmatch = 'POST *'\nwait = '0s'\n");
    let mut client = Connection::to(&gate.address);
    client.send(request("POST /a", "Idempotency-Key: k\r\n", b"{}")).unwrap();
    app.await_runs(1);
    client.end();
    assert_eq!(gate.send("POST /a", "Idempotency-Key: k\r\n", "{}").summary(), "409 in-flight");
    latch.open();
    let result = || gate.send("POST /a", "Idempotency-Key: k\r\n", "{}").summary();
    wait_for("the response", || result() != "409 in-flight");
    assert_eq!(result(), "200 first second, again");
}

/// A response that is too large to store is passed on completely, and the request does not run
/// again.
#[test]
fn a_large_response_is_forwarded_but_not_stored() {
    let app = App::start(|request, conn| match request.operation() {
        "POST /length" => respond(conn, 200, "", "x".repeat(300_000)),
        _ => {
            conn.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
            (0..300).try_for_each(|_| conn.send(format!("3e8\r\n{}\r\n", "x".repeat(1_000))))?;
            conn.send("0\r\n\r\n")
        }
    });
    let gate = Gate::with_defaults(&app);
    for path in ["/length", "/chunks"] {
        let first = gate.keyed(path, path, "", "{}");
        assert_eq!((first.status(), first.body.len(), first.whole), (200, 300_000, true));
        assert_eq!(gate.post(path, path, "{}"), "409 result-not-retained");
    }
    assert_eq!(app.runs(), 2);
}

/// An endless response must not fill the memory of the gate.
#[test]
fn an_endless_response_is_streamed() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |_, conn| {
            conn.send(
                "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\
                Transfer-Encoding: chunked\r\n\r\n",
            )?;
            conn.send("9\r\ndata: 1\n\n\r\n")?;
            latch.wait();
            conn.send("9\r\ndata: 2\n\n\r\n0\r\n\r\n")
        }
    });
    let gate = Gate::with_defaults(&app);
    let mut client = Connection::to(&gate.address);
    client.send(request("POST /ask", "Idempotency-Key: k\r\n", b"{}")).unwrap();
    // The first event arrives although the response has not ended.
    assert_eq!(client.head().unwrap().unwrap().status(), 200);
    while client.line().unwrap() != "data: 1\n" {}
    latch.open();
    while client.line().unwrap() != "data: 2\n" {}
}
