//! What passes through the gate: an application must work the same with and without it.

use std::fs;
use std::io::Read as _;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::app::{App, Latch, charge, respond};
use super::bad_http::frame;
use super::wire::{Connection, request, send_http2_request, send_request};
use super::{Gate, concurrently};
use crate::common::{Server, TENURE, free_address, ok, tenure, wait_for};

/// WSGI servers treat a chunked body as empty.
#[test]
fn a_length_arrives_as_it_was_sent() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        for length in [0, 5, 300_000] {
            for method in ["POST", "PATCH", "PUT"] {
                let path = format!("{method} /{length}");
                let headers = format!("Host: {method}{length}.test\r\n{key}");
                assert_eq!(gate.send(&path, &headers, "x".repeat(length)).status(), 201);
                let got = app.last();
                assert_eq!(
                    (got.operation(), got.header("content-length")),
                    (&*path, length.to_string()),
                    "{}",
                    got.head
                );
                assert!(!got.has("transfer-encoding") && got.body.len() == length, "{}", got.head);
            }
        }
    }
    // A request without a body has no length either.
    gate.send("GET /", "", "");
    assert!(
        !app.last().has("content-length") && !app.last().has("transfer-encoding"),
        "{}",
        app.last().head
    );
    // A keyed request is read completely, so its length is known.
    let mut client = Connection::to(&gate.address);
    let chunked = "Transfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n3\r\n2nd\r\n0\r\n\r\n";
    client
        .send(format!(
            "POST /c HTTP/1.1\r\nHost: a\r\nIdempotency-Key: 6c84fb90-77aa-41d2\r\n{chunked}"
        ))
        .unwrap();
    assert_eq!(client.read_response("POST").unwrap().unwrap().status(), 201);
    assert_eq!(
        (app.last().text(), app.last().header("content-length")),
        ("first2nd".to_owned(), "8".to_owned())
    );
}

/// The application refuses a 100 MB upload after reading the headers, while the client is still
/// sending.
#[test]
fn an_early_refusal_reaches_a_client_that_is_still_sending() {
    let app = App::by_hand(|conn| {
        let is_patient = conn.head()?.is_some_and(|request| request.operation() == "POST /patient");
        conn.send("HTTP/1.1 401 No\r\nContent-Length: 7\r\nConnection: close\r\n\r\nlog in!")?;
        if is_patient {
            conn.stream().shutdown(Shutdown::Write)?;
            std::io::copy(&mut conn.stream(), &mut std::io::sink())?;
        }
        Ok(())
    });
    let gate = Gate::with_defaults(&app);
    // If the connection is closed at once, the response is lost only sometimes, so this is
    // repeated.
    for path in ["/patient", "/a", "/b", "/c", "/d", "/e"] {
        let mut client = Connection::to(&gate.address);
        let _ = upload(&mut client, path, "");
        let refused = client.read_response("POST").expect("no reset").expect("a response");
        assert_eq!(refused.summary(), "401 log in!", "{path}");
    }
}

#[test]
fn a_refusal_of_the_gate_reaches_a_client_that_is_still_sending() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for header in ["Idempotency-Key: null\r\n", "Host: b\r\n"] {
        let mut client = Connection::to(&gate.address);
        upload(&mut client, "/upload", header).expect(header);
        assert_eq!(client.read_response("POST").unwrap().unwrap().status(), 400, "{header}");
    }
}

/// Sends a request of 100 MB. Many clients read nothing until they have sent everything.
fn upload(client: &mut Connection, path: &str, headers: &str) -> std::io::Result<()> {
    let part = vec![b'x'; 1 << 20];
    let size = 100 * part.len();
    client.send(format!(
        "POST {path} HTTP/1.1\r\nHost: a\r\n{headers}Content-Length: {size}\r\n\r\n"
    ))?;
    (0..100).try_for_each(|_| client.send(&part))
}

/// A proxy in front of the gate terminates TLS. Frameworks compare the host and scheme headers with
/// a form's origin.
#[test]
fn the_application_sees_the_host_that_the_client_used() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        let forwarded = "X-Forwarded-Proto: https\r\nX-Forwarded-Host: www.shop.test\r\n\
            X-Forwarded-For: 192.0.2.7\r\nX-Forwarded-For: 10.0.0.1\r\n";
        gate.send("POST /form", &format!("Host: www.shop.test:8443\r\n{forwarded}{key}"), "a=1");
        let got = app.last();
        let headers = ["host", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-for"]
            .map(|name| got.header(name));
        assert_eq!(
            headers,
            ["www.shop.test:8443", "https", "www.shop.test", "192.0.2.7, 10.0.0.1, 127.0.0.1"]
        );
    }
    gate.send("POST /form", "Host: shop.test\r\n", "a=1");
    let got = app.last();
    let headers = ["host", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-for"]
        .map(|name| got.header(name));
    assert_eq!(headers, ["shop.test", "http", "shop.test", "127.0.0.1"]);
}

/// The application's container restarts with the same name and another address.
#[test]
#[ignore = "needs user namespaces"]
fn a_host_name_is_resolved_again() {
    let directory = tempfile::tempdir().unwrap();
    let hosts = directory.path().join("hosts");
    let point_to = |addresses: &[&str]| {
        let lines: String =
            addresses.iter().map(|address| format!("{address} app.test\n")).collect();
        fs::write(&hosts, format!("127.0.0.1 localhost\n{lines}")).unwrap();
    };
    point_to(&["127.0.0.2"]);
    let port = free_address().rsplit(':').next().unwrap().to_owned();
    // An idle connection would race with the end of this application.
    let app = App::start_at(&format!("127.0.0.2:{port}"), |_, conn| {
        respond(conn, 200, "Connection: close\r\n", "old")
    });
    // A private hosts file needs a mount namespace.
    let mut program = Command::new("unshare");
    program.args(["--user", "--map-root-user", "--mount"]);
    program
        .args(["sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
        .arg(&hosts)
        .arg(TENURE);
    let gate = Gate::start_through(program, &format!("http://app.test:{port}"), "", &[]);
    assert_eq!(gate.send("GET /", "", "").summary(), "200 old");
    drop(app);
    let app = App::start_at(&format!("127.0.0.3:{port}"), |_, conn| respond(conn, 200, "", "new"));
    point_to(&["127.0.0.3"]);
    assert_eq!(gate.send("GET /", "", "").summary(), "200 new");
    assert_eq!(gate.post("/", "k", "{}"), "200 new");
    // One of two addresses is dead.
    point_to(&["127.0.0.2", "127.0.0.3"]);
    assert_eq!(gate.send("GET /", "", "").summary(), "200 new");
    assert_eq!(gate.post("/", "l", "{}"), "200 new");
    // The first address does not respond at all, like a machine that is switched off.
    let silent = TcpListener::bind(format!("127.0.0.1:{port}")).unwrap();
    // With a backlog of 0, one connection fills the queue, and Linux ignores all later ones.
    rustix::net::listen(&silent, 0).unwrap();
    let _first = TcpStream::connect(silent.local_addr().unwrap()).unwrap();
    // The application moves too, so that the gate cannot use its remembered address.
    drop(app);
    let _app = App::start_at(&format!("127.0.0.4:{port}"), |_, conn| respond(conn, 200, "", "new"));
    point_to(&["127.0.0.1", "127.0.0.4"]);
    assert_eq!(gate.post("/", "m", "{}"), "200 new");
}

/// A server with one thread accepts no other connection until the current one has ended.
#[test]
fn an_application_may_have_one_thread() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let upstream = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut conn = Connection::of(stream);
            while let Ok(Some(_)) = conn.request() {
                let _ = respond(&mut conn, 200, "", "done");
            }
        }
    });
    let gate = Gate::start(&upstream, "", &[]);
    for n in 0..5 {
        assert_eq!(gate.send("GET /", "", "").summary(), "200 done");
        assert_eq!(gate.post("/a", &format!("k{n}"), "{}"), "200 done");
        assert_eq!(gate.send("POST /a", "", "{}").summary(), "200 done");
    }
    let results = concurrently(10, |n| gate.post("/a", &format!("at once {n}"), "{}"));
    assert_eq!(results, ["200 done"; 10]);
}

/// `localhost` also means ::1, where most development servers do not listen.
#[test]
fn localhost_is_found() {
    let app = App::charging();
    let port = app.address.rsplit(':').next().unwrap();
    let gate = Gate::start(&format!("http://localhost:{port}"), "", &[]);
    assert_eq!(gate.send("GET /", "", "").summary(), "201 charge 1");
    assert_eq!(gate.post("/", "k", "{}"), "201 charge 2");
}

/// The gate serves its own endpoints, such as `/metrics`, but never on the port that proxies the
/// application.
#[test]
fn no_path_belongs_to_the_gate() {
    let app = App::start(|request, conn| respond(conn, 200, "", request.operation()));
    let gate = Gate::with_defaults(&app);
    for path in [
        "/metrics",
        "/health",
        "/ping",
        "/livez",
        "/readyz",
        "/healthz",
        "/",
        "/v1/kv",
        "/openapi.json",
    ] {
        for method in ["GET", "POST"] {
            assert_eq!(
                gate.send(&format!("{method} {path}"), "", "").summary(),
                format!("200 {method} {path}")
            );
        }
    }
    gate.post("/a", "k", "{}");
    let pages = gate.line("pages").trim_start_matches("http://");
    for (path, expected) in [("/livez", ""), ("/readyz", ""), ("/metrics", "tenure_")] {
        let page = send_request(pages, &format!("GET {path}"), "", "");
        assert!(page.status() == 200 && page.text().contains(expected), "{path}: {page:?}");
    }
}

/// The application gets the target exactly as the client sent it.
#[test]
fn targets_arrive_unchanged() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for target in [
        "//a/../b/./c",
        "/a%2Fb%2f%00?q=%zz&&a=b=c",
        "/?",
        "/a?b?c",
        "/%E4%BD%A0",
        "/a;v=1/b,c",
        "/~u/(x)'!*$&+=:@",
        "/a|b[1]?q={a}|[b]^`\\'",
        "/%2e%2e/etc",
    ] {
        for (method, key) in
            [("GET", ""), ("POST", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n")]
        {
            let host = format!("Host: h{}.test\r\n", app.runs());
            assert_eq!(
                gate.send(&format!("{method} {target}"), &format!("{host}{key}"), "").status(),
                201,
                "{target}"
            );
            assert_eq!(app.last().operation(), format!("{method} {target}"));
        }
    }
}

/// Headers that belong to one connection are removed. All others arrive, in their order.
#[test]
fn only_hop_by_hop_headers_are_removed() {
    let app = App::start(|_, conn| {
        let headers =
            "Connection: X-Hop\r\nX-Hop: 1\r\nX-Kept: 1\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n";
        respond(conn, 200, headers, "")
    });
    let gate = Gate::with(&app, "scope_headers = ['X-Shop']\n");
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        let hop = "Connection: keep-alive, X-Hop, Host, Content-Length, X-Shop, x-user, \
            Authorization\r\nX-Hop: 1\r\nKeep-Alive: 5\r\nProxy-Connection: close\r\nTE: gzip\r\n";
        let kept = "X-Shop: 7\r\nX-User: ann\r\nCookie: a=1\r\nX-Two: b\r\nX-Two: a\r\nX-Empty:\r\n\
            X-Latin: caf\u{e9}\r\nAuthorization: Basic YTpi\r\n";
        let latin: Vec<u8> =
            format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n{hop}{kept}{key}\r\n")
                .chars()
                .map(|it| it as u8)
                .collect();
        let mut client = Connection::to(&gate.address);
        client.send(latin).unwrap();
        let got = client.read_response("POST").unwrap().unwrap();
        assert_eq!(
            (got.has("x-hop"), got.all("set-cookie"), &*got.header("x-kept")),
            (false, vec!["a=1", "b=2"], "1")
        );
        let seen = app.last();
        for name in ["x-hop", "keep-alive", "proxy-connection", "te"] {
            assert!(!seen.has(name), "{name}: {}", seen.head);
        }
        assert_eq!(
            (&*seen.header("host"), &*seen.header("content-length")),
            ("a", "0"),
            "a client cannot remove these"
        );
        let known = ["x-shop", "x-user"].map(|name| seen.header(name));
        assert_eq!(known, ["7", "ann"], "a client cannot remove its identity: {}", seen.head);
        assert_eq!((seen.all("x-two"), seen.all("x-empty")), (vec!["b", "a"], vec![""]));
        assert_eq!(
            (&*seen.header("x-latin"), &*seen.header("authorization")),
            ("caf\u{e9}", "Basic YTpi")
        );
    }
}

/// Some programs compare header names case-sensitively.
#[test]
fn header_names_keep_their_case() {
    let names = "Location: /1\r\nX-Request-ID: 7\r\neTag: \"1\"\r\nWWW-Note: a\r\n";
    let app = App::start(move |_, conn| respond(conn, 201, names, "made"));
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        let got = gate.send("POST /a", &format!("X-API-Version: 1\r\nSOAPAction: a\r\n{key}"), "");
        assert!(names.lines().all(|line| got.head.contains(line)), "{}", got.head);
        let seen = app.last().head;
        assert!(
            seen.contains("\r\nX-API-Version: 1\r\n") && seen.contains("\r\nSOAPAction: a\r\n"),
            "{seen}"
        );
    }
    let again = gate.send(
        "POST /a",
        "SOAPAction: a\r\nIdempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n",
        "",
    );
    assert_eq!(again.summary(), "201 made, again");
    for name in ["Location", "eTag", "WWW-Note", "Idempotent-Replayed"] {
        assert!(again.head.contains(&format!("\r\n{name}: ")), "{name}: {}", again.head);
    }
}

/// Clients that send slowly or read nothing cost no memory, and do not occupy the application.
#[test]
#[ignore = "needs time"]
fn large_bodies_wait_on_the_disk() {
    const SIZE: usize = 4 << 20;
    const REST: usize = 10_000;
    let served = Arc::new(AtomicUsize::new(0));
    let app = App::start({
        let served = served.clone();
        move |request, conn| match request.operation() {
            "POST /upload" => respond(conn, 200, "", request.body.len().to_string()),
            _ => {
                respond(conn, 200, "", vec![b'x'; SIZE])?;
                served.fetch_add(1, Ordering::SeqCst);
                Ok(())
            }
        }
    });
    let gate = Gate::with_defaults(&app);
    assert_eq!(gate.send("POST /upload", "Idempotency-Key: k\r\n", "").summary(), "200 0");
    let before = gate.peak_memory();
    let part = vec![b'x'; SIZE - REST];
    let mut uploads = concurrently(12, |n| {
        let mut client = Connection::to(&gate.address);
        let head = format!(
            "POST /upload HTTP/1.1\r\nHost: a\r\nIdempotency-Key: upload-{n}\r\n\
             Content-Length: {SIZE}\r\n"
        );
        client.send(format!("{head}Authorization: Basic YTpi\r\n\r\n")).unwrap();
        client.send(&part).unwrap();
        client
    });
    let readers: Vec<Connection> = (0..12)
        .map(|n| {
            let mut client = Connection::to(&gate.address);
            let key = if n % 2 == 0 {
                String::new()
            } else {
                format!("Idempotency-Key: download-{n}\r\n")
            };
            client
                .send(request(
                    "POST /download",
                    &format!("Authorization: Basic YTpi\r\n{key}"),
                    b"",
                ))
                .unwrap();
            client
        })
        .collect();
    let mut rest = REST;
    wait_for("the application to be free", || {
        // The gate gives up on an upload that pauses for 30 s.
        uploads.iter_mut().for_each(|client| client.send("x").unwrap());
        rest -= 1;
        served.load(Ordering::SeqCst) == readers.len()
    });
    let grown = gate.peak_memory() - before;
    assert!(grown < 48 << 20, "{} MiB for {} MiB of bodies", grown >> 20, (24 * SIZE) >> 20);
    uploads.iter_mut().for_each(|client| client.send("x".repeat(rest)).unwrap());
    for mut client in uploads {
        assert_eq!(client.read_response("POST").unwrap().unwrap().summary(), format!("200 {SIZE}"));
    }
    for mut client in readers {
        let got = client.read_response("POST").unwrap().unwrap();
        assert_eq!((got.status(), got.body.len(), got.whole), (200, SIZE, true));
    }
}

/// The application is a Tenure server, and the client is `tenure`, so both use gRPC.
#[test]
fn grpc_passes() {
    let server = Server::start(&[]);
    let gate =
        Gate::start(&format!("http://{}", server.address), "", &["--endpoints", &server.address]);
    ok(&gate.address, &["put", "a", "through the gate"]);
    assert_eq!(ok(&server.address, &["get", "a"]).trim(), "through the gate");
    assert_eq!(tenure(&gate.address, &["get", "nothing"]).code, 19, "trailers arrive");
    // With a key a call runs once, and a retry gets the same result.
    let status = |key: &str| {
        let headers =
            [("content-type", "application/grpc"), ("te", "trailers"), ("idempotency-key", key)];
        let response = send_http2_request(
            &gate.address,
            "POST /etcdserverpb.Maintenance/Status",
            &headers,
            &[0; 5],
        );
        response.head + &response.trailers
    };
    for is_again in [false, true] {
        let output = status("8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60");
        assert!(
            output.contains("grpc-status: 0") && output.contains("idempotent-replayed") == is_again,
            "{output}"
        );
    }
    // gRPC clients understand a refusal of the gate.
    assert!(status("undefined").contains("grpc-status: 3"), "{}", status("undefined"));
}

/// An HTTP/2-only server responds to an HTTP/1.1 request with a frame, and does not process the
/// request.
#[test]
fn an_application_may_speak_only_http2() {
    let app = App::by_hand(|conn| {
        let settings = frame(4, 0, 0, b"");
        if conn.exactly::<3>()? != *b"PRI" {
            conn.send([settings, frame(7, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 1])].concat())?;
            return Ok(());
        }
        conn.exactly::<21>()?;
        conn.send([settings, frame(4, 1, 0, b"")].concat())?;
        loop {
            let head = conn.exactly::<9>()?;
            let length = usize::from(head[1]) << 8 | usize::from(head[2]);
            (0..length).try_for_each(|_| conn.exactly::<1>().map(drop))?;
            let is_end = head[3] < 2 && head[4] & 1 == 1;
            if is_end {
                // Respond with status 200 and no body.
                conn.send(frame(1, 5, head[8], b"\x88"))?;
            }
        }
    });
    let gate = Gate::with_defaults(&app);
    assert_eq!([(); 2].map(|()| gate.post("/a", "k", "{}")), ["200 ", "200 , again"]);
    assert_eq!([(); 2].map(|()| gate.send("POST /a", "", "{}").summary()), ["200 "; 2]);
}

/// The application processes an upload while it arrives, and the client reads the response
/// meanwhile.
#[test]
fn bodies_without_a_key_are_not_held_back() {
    const PART: usize = 50_000;
    let app = App::by_hand(|conn| {
        conn.head()?;
        // The application responds to each part before the client sends the next one.
        conn.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
        for _ in 0..3 {
            let part = conn.exactly::<PART>()?;
            conn.send(format!("2\r\n{}\n\r\n", char::from(part[PART - 1])))?;
        }
        conn.send("0\r\n\r\n")
    });
    let gate = Gate::with_defaults(&app);
    let mut client = Connection::to(&gate.address);
    client
        .send(format!("POST /talk HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", 3 * PART))
        .unwrap();
    client.send([b'a'; PART]).unwrap();
    assert_eq!(client.head().unwrap().unwrap().status(), 200);
    for (expected, next) in [("a\n", Some(b'b')), ("b\n", Some(b'c')), ("c\n", None)] {
        while client.line().unwrap() != expected {}
        if let Some(next) = next {
            client.send([next; PART]).unwrap();
        }
    }
    while client.line().unwrap() != "0\r\n" {}
}

/// A time limit that a healthy exchange meets even on a busy machine.
const SHORT_TIMEOUT: &str = "timeout = '5s'\n";

/// An event stream may be silent for minutes, and a slow upload may take hours.
#[test]
fn the_timeout_spares_active_transfers() {
    const SIZE: usize = 30_000;
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| match request.operation() {
            "POST /upload" => respond(conn, 200, "", request.text()),
            "GET /silent" => Ok(()),
            _ => {
                conn.send("HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\none ")?;
                latch.wait();
                conn.send("two ")
            }
        }
    });
    let gate = Gate::with(&app, SHORT_TIMEOUT);
    let mut upload = Connection::to(&gate.address);
    upload
        .send(format!("POST /upload HTTP/1.1\r\nHost: a\r\nContent-Length: {SIZE}\r\n\r\n"))
        .unwrap();
    std::thread::scope(|scope| {
        let events = scope.spawn(|| gate.send("GET /events", "", "").summary());
        let keyed = scope.spawn(|| gate.send("POST /ask", "Idempotency-Key: k\r\n", "").summary());
        // This request is a canary: it starts last, so once it has timed out, the other three have
        // outlived the timeout too.
        let canary = scope.spawn(|| {
            app.await_runs(2);
            gate.send("GET /silent", "", "").status()
        });
        let mut sent = 0;
        wait_for("the time limit to pass", || {
            upload.send("x").unwrap();
            sent += 1;
            canary.is_finished()
        });
        latch.open();
        assert_eq!(canary.join().unwrap(), 504);
        upload.send("x".repeat(SIZE - sent)).unwrap();
        assert_eq!(upload.read_response("POST").unwrap().unwrap().body.len(), SIZE);
        assert_eq!([events.join().unwrap(), keyed.join().unwrap()], ["200 one two "; 2]);
    });
}

/// Trailers pass in both directions, also to an HTTP/2 client.
#[test]
fn trailers_pass() {
    let app = App::start(|request, conn| {
        let sum = request.trailers.trim().to_lowercase();
        conn.send(format!(
            "HTTP/1.1 200 OK\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n\
             0\r\nX-Sum: <{sum}>\r\n\r\n"
        ))
    });
    let gate = Gate::with_defaults(&app);
    let mut client = Connection::to(&gate.address);
    let chunked =
        "Transfer-Encoding: chunked\r\nTrailer: X-Check\r\n\r\n1\r\na\r\n0\r\nX-Check: 7\r\n\r\n";
    client.send(format!("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n{chunked}")).unwrap();
    let got = client.read_response("POST").unwrap().unwrap();
    assert_eq!(
        (got.text(), got.trailers.trim().to_lowercase()),
        ("body".to_owned(), "x-sum: <x-check: 7>".to_owned())
    );
    let got = send_http2_request(&gate.address, "GET /", &[("te", "trailers")], b"");
    assert_eq!((got.summary(), got.trailers.trim()), ("200 body".to_owned(), "x-sum: <>"));
}

/// WebSocket, and every other protocol that begins with an upgrade.
#[test]
fn an_upgraded_connection_carries_anything() {
    let app = App::by_hand(|conn| {
        let request = conn.head()?.unwrap();
        if request.operation() == "GET /silent" {
            return conn.head().map(drop);
        }
        assert_eq!(request.header("upgrade"), "websocket");
        assert!(request.header("connection").to_lowercase().contains("upgrade"), "{request:?}");
        assert_eq!(request.header("sec-websocket-key"), "dGhlIHNhbXBsZSBub25jZQ==");
        conn.send(
            "HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: x\r\n\r\nhi",
        )?;
        loop {
            let [byte] = conn.exactly::<1>()?;
            conn.send([byte.wrapping_add(1)])?;
        }
    });
    let gate = Gate::with(&app, SHORT_TIMEOUT);
    let mut client = Connection::to(&gate.address);
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    client
        .send(format!("GET /ws HTTP/1.1\r\nHost: a\r\n{upgrade}Sec-WebSocket-Version: 13\r\n\r\n"))
        .unwrap();
    let switched = client.read_response("GET").unwrap().unwrap();
    assert_eq!(
        (switched.status(), &*switched.header("sec-websocket-accept")),
        (101, "x"),
        "{switched:?}"
    );
    assert_eq!(client.exactly().unwrap(), *b"hi");
    // The connection may be silent for longer than the time limit of a response.
    assert_eq!(gate.send("GET /silent", "", "").status(), 504);
    for bytes in [[0, 1, 254], [255, 13, 10]] {
        client.send(bytes).unwrap();
        assert_eq!(client.exactly().unwrap(), bytes.map(|byte: u8| byte.wrapping_add(1)));
    }
    // Either side may close the upgraded connection.
    client.stream().shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.stream().read(&mut [0]).unwrap(), 0);
}

/// Responses without a body, and responses whose body is not sent.
#[test]
fn responses_without_a_body_pass() {
    let app = App::start(|request, conn| match request.operation() {
        "HEAD /a" => conn.send("HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n"),
        "GET /304" => {
            conn.send("HTTP/1.1 304 Not Modified\r\nETag: \"1\"\r\nContent-Length: 1234\r\n\r\n")
        }
        "GET /hints" => {
            conn.send("HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n")?;
            respond(conn, 200, "", "hinted")
        }
        "POST /hints" => {
            conn.send("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 102 Processing\r\n\r\n")?;
            charge(request, conn)
        }
        _ => conn.send("HTTP/1.1 204 No Content\r\n\r\n"),
    });
    let gate = Gate::with_defaults(&app);
    let mut client = Connection::to(&gate.address);
    // All requests use one connection, so a body with the wrong length would break the next
    // response.
    for (operation, status, length) in [
        ("HEAD /a", 200, "1234"),
        ("GET /304", 304, ""),
        ("GET /hints", 200, "6"),
        ("DELETE /a", 204, ""),
        ("GET /hints", 200, "6"),
    ] {
        client.send(request(operation, "", b"")).unwrap();
        let got = client.read_response(operation.split(' ').next().unwrap()).unwrap().unwrap();
        assert_eq!(got.status(), status, "{operation}");
        assert!(
            length.is_empty() || got.header("content-length") == length,
            "{operation}: {got:?}"
        );
    }
    for expected in ["204 ", "204 , again"] {
        assert_eq!(gate.post("/none", "k", "{}"), expected);
    }
    let number = app.runs() + 1;
    assert_eq!(
        gate.post("/hints", "l", "{}"),
        format!("201 charge {number}"),
        "only the final response counts"
    );
    assert_eq!(gate.post("/hints", "l", "{}"), format!("201 charge {number}, again"));
}

/// curl asks for permission before it sends more than a megabyte, and otherwise waits for a second.
#[test]
fn a_client_that_expects_100_continue_gets_it() {
    let app = App::by_hand(|conn| {
        let mut head = conn.head()?.unwrap();
        if head.has("expect") {
            conn.send("HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        head.body = conn.exactly::<5>()?.to_vec();
        respond(conn, 200, "", head.text())
    });
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        let mut client = Connection::to(&gate.address);
        let head = format!(
            "POST /a HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nExpect: 100-continue\r\n{key}\r\n"
        );
        client.send(head).unwrap();
        assert_eq!(client.head().unwrap().unwrap().status(), 100);
        client.send("hello").unwrap();
        assert_eq!(client.read_response("POST").unwrap().unwrap().summary(), "200 hello");
    }
}

/// Several requests on one connection, sent without waiting for the responses.
#[test]
fn responses_arrive_in_request_order() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| {
            match request.operation() {
                "POST /first" => latch.wait(),
                _ => latch.open(),
            }
            respond(conn, 200, "", request.operation())
        }
    });
    let gate = Gate::with_defaults(&app);
    // The application holds back the first response until another client opens the latch, so that
    // response is always the last to be ready.
    let mut client = Connection::to(&gate.address);
    let all = [
        ("POST /first", "Idempotency-Key: a\r\n"),
        ("GET /second", ""),
        ("PATCH /third", "Idempotency-Key: b\r\n"),
    ];
    client
        .send(
            all.iter()
                .flat_map(|(operation, headers)| request(operation, headers, b""))
                .collect::<Vec<u8>>(),
        )
        .unwrap();
    app.await_runs(1);
    gate.send("GET /other", "", "");
    for (operation, _) in all {
        assert_eq!(client.read_response("POST").unwrap().unwrap().text(), operation);
    }
}
