//! Ambiguous requests. If the gate and the application disagree on where a request ends, a client
//! can smuggle in another request past all checks.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use super::Gate;
use super::app::{App, charge, respond};
use super::wire::{Connection, request};
use crate::common::LIMIT;

const HIDDEN: &str = "GET /hidden HTTP/1.1\r\nHost: a\r\n\r\n";

/// Sends these bytes, and returns everything that the gate sends back. The gate must close the
/// connection afterwards.
fn responses_to(gate: &Gate, bytes: impl AsRef<[u8]>) -> String {
    let mut stream = TcpStream::connect(&gate.address).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(bytes.as_ref()).unwrap();
    let mut responses = Vec::new();
    let ended = stream.read_to_end(&mut responses);
    let responses = String::from_utf8_lossy(&responses).into_owned();
    // If the gate closes the connection before it has read everything, the connection is reset.
    let is_open = ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    assert!(
        !is_open,
        "the connection is still open after {:?}: {responses}",
        String::from_utf8_lossy(bytes.as_ref())
    );
    responses
}

#[test]
fn ambiguous_requests_are_refused() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let post =
        |headers: &str, body: &str| format!("POST /a HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}");
    let bad = [
        ("no host", "POST /a HTTP/1.1\r\nContent-Length: 0\r\n\r\n".to_owned()),
        ("two hosts", post("Host: b\r\nContent-Length: 0\r\n", "")),
        ("two equal hosts", post("Host: a\r\nContent-Length: 0\r\n", "")),
        ("two lengths", post("Content-Length: 0\r\nContent-Length: 34\r\n", HIDDEN)),
        ("two lengths in one", post("Content-Length: 0, 34\r\n", HIDDEN)),
        ("a length with a sign", post("Content-Length: +0\r\n", HIDDEN)),
        ("a negative length", post("Content-Length: -1\r\n", HIDDEN)),
        ("a hexadecimal length", post("Content-Length: 0x0\r\n", HIDDEN)),
        ("a length that is too large", post("Content-Length: 18446744073709551616\r\n", HIDDEN)),
        ("an empty length", post("Content-Length:\r\n", HIDDEN)),
        (
            "an unknown encoding",
            post("Transfer-Encoding: xchunked\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        (
            "chunked is not last",
            post("Transfer-Encoding: chunked, identity\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        (
            "an encoding beside chunks",
            post("Transfer-Encoding: gzip, chunked\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        (
            "a blank before the colon",
            post("Transfer-Encoding : chunked\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        ("a blank before the colon of the length", post("Content-Length : 34\r\n", HIDDEN)),
        (
            "a header that continues on the next line",
            post("Transfer-Encoding:\r\n chunked\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        (
            "a control character before a name",
            post("\u{b}Transfer-Encoding: chunked\r\n", &format!("0\r\n\r\n{HIDDEN}")),
        ),
        ("a zero in a value", post("X-A: a\0b\r\nContent-Length: 0\r\n", "")),
        ("a lone CR in a value", post("X-A: a\rX-B: b\r\nContent-Length: 0\r\n", "")),
        (
            "a chunk size with a sign",
            post("Transfer-Encoding: chunked\r\n", &format!("+0\r\n\r\n{HIDDEN}")),
        ),
        (
            "a chunk size with a prefix",
            post("Transfer-Encoding: chunked\r\n", &format!("0x0\r\n\r\n{HIDDEN}")),
        ),
        (
            "a chunk size that is too large",
            post("Transfer-Encoding: chunked\r\n", &format!("10000000000000000\r\n\r\n{HIDDEN}")),
        ),
        (
            "a chunk that is longer than it says",
            post("Transfer-Encoding: chunked\r\n", &format!("1\r\nabc\r\n0\r\n\r\n{HIDDEN}")),
        ),
        (
            "a chunk extension that ends by LF",
            post("Transfer-Encoding: chunked\r\n", &format!("2;\nxx\r\n0\r\n\r\n{HIDDEN}")),
        ),
        ("a blank in the target", "GET /a b HTTP/1.1\r\nHost: a\r\n\r\n".to_owned()),
        ("no version", "GET /a\r\nHost: a\r\n\r\n".to_owned()),
        ("an unknown version", "GET /a HTTP/3.7\r\nHost: a\r\n\r\n".to_owned()),
        (
            "a method in small letters",
            "patch /a HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".to_owned(),
        ),
        ("no HTTP", "EHLO shop.test\r\n\r\n".to_owned()),
    ];
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        for (label, bytes) in &bad {
            let responses = responses_to(&gate, bytes.replacen("\r\n", &format!("\r\n{key}"), 1));
            assert!(!responses.contains("charge"), "{label}: {responses}");
            let refused = ["", "HTTP/1.1 400", "HTTP/1.1 413", "HTTP/1.1 501", "HTTP/1.1 505"];
            assert!(
                refused.iter().any(|it| *it == responses.get(..12).unwrap_or(&responses)),
                "{label}: {responses}"
            );
            // The gate may have forwarded the beginning of a body before it found the error, but
            // never a complete one.
            let seen = app.requests();
            assert!(seen.iter().all(|it| !it.whole), "{label}: {seen:?}");
        }
    }
}

/// If a request has both `Content-Length` and chunked encoding, parsers disagree on which one
/// applies.
#[test]
fn length_and_chunks_never_arrive_together() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        for both in [
            "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
        ] {
            let bytes = format!("POST /a HTTP/1.1\r\nHost: a\r\n{key}{both}\r\n0\r\n\r\n{HIDDEN}");
            let responses = responses_to(&gate, bytes);
            assert_eq!(
                responses.matches("HTTP/1.1 ").count(),
                1,
                "the connection ends after such a request: {responses}"
            );
        }
    }
    for seen in app.requests() {
        assert_eq!(seen.operation(), "POST /a");
        assert!(!(seen.has("content-length") && seen.has("transfer-encoding")), "{}", seen.head);
    }
}

/// Unusual but valid requests are served.
#[test]
fn unusual_requests_arrive() {
    let app = App::start(|request, conn| {
        respond(conn, 200, "", format!("{} {}", request.operation(), request.text()))
    });
    let gate = Gate::with_defaults(&app);
    for (bytes, result) in [
        (
            "POST /a HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nhi",
            "POST /a hi",
        ),
        (
            "POST /a HTTP/1.1\r\nHost: a\r\nTRANSFER-encoding: Chunked\r\n\r\n2;a=b\r\nhi\r\n0\r\n\
             \r\n",
            "POST /a hi",
        ),
        ("POST /a HTTP/1.0\r\nContent-Length: 2\r\n\r\nhi", "POST /a hi"),
        ("\r\nGET /a HTTP/1.1\r\nHost:a\r\n\r\n", "GET /a "),
        ("PROPFIND /a HTTP/1.1\r\nHost: a\r\n\r\n", "PROPFIND /a "),
        ("GET http://a/b?c HTTP/1.1\r\nHost: a\r\n\r\n", "GET /b?c "),
    ] {
        let mut client = Connection::to(&gate.address);
        client.send(bytes).unwrap();
        let got = client.read_response("GET").unwrap().unwrap();
        assert_eq!(got.summary(), format!("200 {result}"), "{bytes:?}");
    }
}

/// An ambiguous response from the application must not become the response to another client.
#[test]
fn ambiguous_responses_do_not_reach_other_clients() {
    let app = App::start(|request, conn| match request.operation().split_once(' ') {
        Some(("POST", "/both")) => conn.send(
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n\
                2\r\nhi\r\n0\r\n\r\n",
        ),
        Some(("POST", "/lengths")) => conn.send(
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 42\r\n\r\n\
                hiHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nno",
        ),
        Some(("POST", "/more")) => conn.send(
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n\
            hiHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nno",
        ),
        _ => charge(request, conn),
    });
    let gate = Gate::with_defaults(&app);
    for key in ["", "Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n"] {
        for path in ["/both", "/lengths", "/more"] {
            let host = format!("Host: {}.test\r\n", &path[1..]);
            let got = gate.send(&format!("POST {path}"), &format!("{host}{key}"), "");
            assert!(got.text() == "hi" || got.status() == 502, "{path}: {got:?}");
            assert!(
                gate.send("GET /next", "", "").summary().starts_with("201 charge "),
                "after {path}"
            );
        }
    }
}

/// A frame of HTTP/2 on stream 1.
pub(super) fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Sends an HTTP/2 request that no library would allow: names and values are not checked.
fn by_http2(gate: &Gate, headers: &[(&str, &str)], body: &str) {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let usual = [(":method", "POST"), (":scheme", "http"), (":authority", "a")];
    let fields =
        usual.iter().filter(|(name, _)| !headers.iter().any(|(it, _)| it == name)).chain(headers);
    let fields: Vec<u8> =
        fields.flat_map(|(name, value)| [vec![0x10], text(name), text(value)].concat()).collect();
    let mut conn = Connection::to(&gate.address);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    conn.send(
        [preface, frame(4, 0, 0, b""), frame(1, 4, 1, &fields), frame(0, 1, 1, body.as_bytes())]
            .concat(),
    )
    .unwrap();
    // Read until the request gets a response or is reset, or the connection is closed.
    while let Ok(head) = conn.exactly::<9>() {
        let length = usize::from(head[1]) << 8 | usize::from(head[2]);
        (0..length).for_each(|_| drop(conn.exactly::<1>()));
        let is_ours = head[8] == 1 && [1, 3].contains(&head[3]);
        if is_ours || head[3] == 7 {
            break;
        }
    }
}

/// In HTTP/2 browsers send each cookie in its own header, but many frameworks read only one.
#[test]
fn cookies_of_http2_arrive_in_one_header() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    by_http2(
        &gate,
        &[(":path", "/a"), ("cookie", "theme=dark"), ("cookie", "sessionid=2")],
        "hello",
    );
    assert_eq!(app.last().all("cookie"), ["theme=dark; sessionid=2"]);
}

/// HTTP/2 sends the length of each value, so a value may contain a line break. In HTTP/1.1 that
/// would begin a new header.
#[test]
fn http2_smuggles_nothing_into_http1() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    by_http2(&gate, &[(":path", "/sound"), ("x-a", "b")], "hello");
    assert_eq!((app.last().operation(), app.last().text()), ("POST /sound", "hello".to_owned()));
    for headers in [
        [(":path", "/a"), ("x-a", "b\r\nX-Smuggled: 1")],
        [(":path", "/a"), ("x-a", "b\nX-Smuggled: 1")],
        [(":path", "/a"), ("x-a\r\nX-Smuggled", "1")],
        [(":path", "/a"), ("x-a: b\r\nX-Smuggled", "1")],
        [(":path", "/a HTTP/1.1\r\nX-Smuggled: 1\r\nX-B: "), ("x-a", "b")],
        [(":path", "/a"), (":method", "POST /x HTTP/1.1\r\nX-Smuggled: 1\r\nX-B:")],
        [(":path", "/a"), (":authority", "a\r\nX-Smuggled: 1")],
        [(":path", "/a"), ("idempotency-key", "k\r\nX-Smuggled: 1")],
        [(":path", "/a"), ("transfer-encoding", "chunked")],
        [(":path", "/a"), ("content-length", "0")],
        [(":path", "/a"), ("host", "b")],
    ] {
        by_http2(&gate, &headers, &format!("0\r\n\r\n{HIDDEN}"));
        for seen in app.requests().iter().filter(|it| it.whole) {
            assert!(!seen.head.to_lowercase().contains("smuggled"), "{headers:?}: {}", seen.head);
            let ways = seen.all("transfer-encoding").len() + seen.all("content-length").len();
            assert!(
                !seen.operation().contains("/hidden") && ways == 1,
                "{headers:?}: {}",
                seen.head
            );
            assert_eq!(seen.all("host").len(), 1, "{headers:?}: {}", seen.head);
        }
    }
}

/// Clients that send very slowly do not delay others.
#[test]
fn slow_clients_do_not_delay_others() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let slow: Vec<Connection> = (0..300)
        .map(|n| {
            let mut conn = Connection::to(&gate.address);
            let whole = request("POST /a", "Idempotency-Key: slow\r\n", b"{}");
            conn.send(&whole[..whole.len() - 1 - n % 60]).unwrap();
            conn
        })
        .collect();
    assert_eq!(gate.post("/a", "k", "{}"), "201 charge 1");
    assert_eq!(gate.send("GET /", "", "").summary(), "201 charge 2");
    drop(slow);
    assert_eq!(app.runs(), 2);
}
