//! Bad input for the real binary over real sockets. Each time the error must be clear, nothing may
//! change, and the next caller is served.
//!
//! - Requests that are too large, malformed or out of range are refused by every API with its own
//!   error.
//! - Connections that stay silent, stop halfway or do not read are limited in time and memory, and
//!   delay no one.
//! - A data directory that cannot be used is refused with the reason, and a damaged one with the
//!   file and the position. Nothing in it changes.
//! - With a full disk, writes are refused and reads are served. The member recovers by itself.
//! - Wrong settings end with exit code 64, other failures with 1.

use crate::caller::{Caller, piped};
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{
    LIMIT, Server, TENURE, assert_fast, http, refused_start, run_to_exit, wait_for,
};
use base64::Engine as _;
use bytes::Bytes;
use tenure_wire::etcd::etcdserverpb as etcd;
use tenure_wire::tenure::v1;
use tonic::Code;
use tonic::codegen::tokio_stream::{self, StreamExt as _};
use tonic::transport::Channel;

type EtcdKv = Caller;

async fn channel(server: &Server) -> Channel {
    Channel::from_shared(format!("http://{}", server.address)).unwrap().connect().await.unwrap()
}

async fn etcd_kv(server: &Server) -> EtcdKv {
    EtcdKv::new(channel(server).await)
}

fn etcd_put(key: &[u8], value: impl Into<Vec<u8>>) -> etcd::PutRequest {
    // `into` converts to the fields' type, whether that is `Vec<u8>` or `Bytes`.
    etcd::PutRequest { key: key.to_vec().into(), value: value.into().into(), ..Default::default() }
}

/// The revision and the number of keys, which bad input must not change.
async fn state(kv: &mut EtcdKv) -> (i64, i64) {
    let everything = etcd::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..Default::default()
    };
    let response = kv.call(everything).await.unwrap().into_inner();
    (response.header.unwrap().revision, response.count)
}

fn base64(bytes: impl AsRef<[u8]>) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

// ---- Requests ----

#[tokio::test]
async fn oversize_requests_are_refused_by_every_api() {
    const OVER: usize = 3 << 20;
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    kv.call(etcd_put(b"k", "v")).await.unwrap();
    let before = state(&mut kv).await;
    let large = "x".repeat(OVER);

    // The etcd API refuses a request that is above the request limit but below the message limit.
    // Above the message limit, the transport refuses it.
    let above_request = kv.call(etcd_put(b"k", vec![b'x'; 1600 << 10])).await.unwrap_err();
    assert_eq!(
        (above_request.code(), above_request.message()),
        (Code::InvalidArgument, "etcdserver: request is too large")
    );
    let above_message = kv.call(etcd_put(b"k", vec![b'x'; OVER])).await.unwrap_err();
    assert_eq!(above_message.code(), Code::ResourceExhausted, "{above_message}");

    let mut native = Caller::new(channel(&server).await);
    for size in [OVER, 6 << 20] {
        let put = v1::PutRequest {
            key: "k".into(),
            value_bytes: vec![0; size].into(),
            ..Default::default()
        };
        let refusal = native.call(put).await.unwrap_err();
        assert!(
            matches!(refusal.code(), Code::InvalidArgument | Code::ResourceExhausted),
            "{refusal}"
        );
        assert!(
            refusal.message().contains("large") || refusal.message().contains("at most"),
            "{refusal}"
        );
    }

    let json = server.post("/v1/kv:put", format!(r#"{{"key":"k","value":"{large}"}}"#));
    assert_eq!(json.status, 413, "{json:?}");
    assert!(json.body.contains("TOO_LARGE") && json.body.contains("not_applied"), "{json:?}");
    let json =
        server.post("/v3/kv/put", format!(r#"{{"key":"aw==","value":"{}"}}"#, base64(&large)));
    assert!(matches!(json.status, 400 | 429) && json.body.contains("large"), "{json:?}");

    // In a pipeline, only the request that is too large is refused. The others succeed.
    let put = |id, size| {
        let put = v1::PutRequest {
            key: format!("p{id}"),
            value_bytes: vec![0; size].into(),
            ..Default::default()
        };
        piped(id, &put)
    };
    let requests = v1::Requests { requests: vec![put(1, 1), put(2, OVER), put(3, 1)] };
    let stream = tokio_stream::once(requests).chain(tokio_stream::pending());
    let mut replies =
        Caller::new(channel(&server).await).exchange(stream).await.unwrap().into_inner();
    let mut outcomes = std::collections::BTreeMap::new();
    while outcomes.len() < 3 {
        for reply in replies.message().await.unwrap().unwrap().replies {
            let code = match reply.result.unwrap() {
                v1::reply::Result::Error(error) => error.code,
                _ => "ok".to_owned(),
            };
            outcomes.insert(reply.id, code);
        }
    }
    assert_eq!(outcomes.into_values().collect::<Vec<_>>(), ["ok", "TOO_LARGE", "ok"]);
    assert_eq!(
        state(&mut kv).await,
        (before.0 + 2, before.1 + 2),
        "the two neighbours and nothing else"
    );
}

#[tokio::test]
async fn a_message_too_large_for_the_pipeline_ends_the_stream_and_nothing_else() {
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    let before = state(&mut kv).await;
    let put = v1::PutRequest {
        key: "k".into(),
        value_bytes: vec![0; 6 << 20].into(),
        ..Default::default()
    };
    let requests = v1::Requests { requests: vec![piped(1, &put)] };
    let stream = tokio_stream::once(requests).chain(tokio_stream::pending());
    let mut client = Caller::new(channel(&server).await);
    let refusal = match client.exchange(stream).await {
        Err(refusal) => refusal,
        Ok(replies) => replies.into_inner().message().await.unwrap_err(),
    };
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    assert_eq!(state(&mut kv).await, before);
}

#[tokio::test]
async fn keys_leases_and_sessions_out_of_range() {
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    let before = state(&mut kv).await;
    let refusal = |status: tonic::Status| (status.code(), status.message().to_owned());
    let empty = (Code::InvalidArgument, "etcdserver: key is not provided".to_owned());
    assert_eq!(refusal(kv.call(etcd_put(b"", "v")).await.unwrap_err()), empty);
    assert_eq!(refusal(kv.call(etcd::RangeRequest::default()).await.unwrap_err()), empty);
    assert_eq!(refusal(kv.call(etcd::DeleteRangeRequest::default()).await.unwrap_err()), empty);
    let absent_lease = etcd::PutRequest { lease: -7, ..etcd_put(b"k", "v") };
    assert_eq!(refusal(kv.call(absent_lease).await.unwrap_err()).0, Code::NotFound);

    let mut lease = Caller::new(channel(&server).await);
    let grant = |ttl, id| etcd::LeaseGrantRequest { ttl, id };
    assert_eq!(lease.call(grant(9_000_000_001, 0)).await.unwrap_err().code(), Code::OutOfRange);
    assert_eq!(
        lease.call(grant(600, -5)).await.unwrap().into_inner().id,
        -5,
        "etcd accepts any number except zero"
    );
    assert!(lease.call(etcd::LeaseRevokeRequest { id: -5 }).await.is_ok());
    assert_eq!(
        lease.call(etcd::LeaseRevokeRequest { id: -5 }).await.unwrap_err().code(),
        Code::NotFound
    );
    // As in etcd, a TTL that is too small or negative is raised to the minimum.
    assert_eq!(lease.call(grant(-5, 77)).await.unwrap().into_inner().ttl, 2);
    assert_eq!(state(&mut kv).await, before);

    for (path, body) in [
        ("/v1/kv:put", r#"{"value":"v"}"#),
        ("/v1/kv:put", r#"{"key":"k","key_bytes":"aw=="}"#),
        ("/v1/sessions:create", r#"{"ttl_ms":"-5"}"#),
        ("/v1/sessions:create", r#"{"ttl_ms":"86400001"}"#),
        ("/v1/sessions:create", r#"{"id":"9223372036854775808"}"#),
        ("/v1/locks:acquire", r#"{"name":"l"}"#),
        ("/v1/locks:acquire", r#"{"name":"","ttl_ms":"5000"}"#),
        ("/v1/locks:acquire", r#"{"name":"l","ttl_ms":"5000","wait_ms":"86400001"}"#),
    ] {
        let response = server.post(path, body);
        assert_eq!(response.status, 400, "{path} {body}: {response:?}");
        assert!(response.body.contains(r#""code":"INVALID""#), "{path} {body}: {response:?}");
    }
    let long = server
        .post("/v1/locks:acquire", format!(r#"{{"name":"{}","ttl_ms":"5000"}}"#, "n".repeat(1025)));
    assert_eq!(long.status, 400, "{long:?}");
    assert_eq!(state(&mut kv).await, before);
}

#[tokio::test]
async fn unknown_fields_and_broken_json() {
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    let before = state(&mut kv).await;
    let refuse = |path: &str, body: &[u8]| {
        let response = server.post(path, body);
        assert_eq!(response.status, 400, "{path} {}: {response:?}", body.escape_ascii());
        response
    };
    let unknown = refuse("/v1/kv:put", br#"{"key":"k","value":"v","nope":1}"#);
    assert!(unknown.body.contains("nope"), "the field is named: {unknown:?}");
    for body in [
        &br#"{"key":"k""#[..],
        br#"{"key":7}"#,
        br#"{"key":"k","prev":"yes"}"#,
        br#"[1]"#,
        br#"null x"#,
        b"{\"key\":\"\xff\xfe\",\"value\":\"v\"}",
        br#"{"key":"k","session":"-1"}"#,
        br#"{"key":"k","value_bytes":"***"}"#,
    ] {
        refuse("/v1/kv:put", body);
    }
    for body in [
        &br#"{"key":{}}"#[..],
        br#"{"key":"***"}"#,
        br#"{"key":"aw==","lease":"x"}"#,
        br#"{"key":"aw=="#,
    ] {
        refuse("/v3/kv/put", body);
    }
    // Deep nesting must not crash the process.
    let deep = [b"{\"key\":".as_slice(), &[b'['; 200_000]].concat();
    refuse("/v1/kv:put", &deep);
    refuse("/v3/kv/put", &deep);
    assert_eq!(state(&mut kv).await, before);

    // etcd's gateway ignores unknown fields.
    assert_eq!(server.post("/v3/kv/put", r#"{"key":"aw==","value":"dg==","nope":1}"#).status, 200);
    assert_eq!(state(&mut kv).await, (before.0 + 1, before.1 + 1));
}

#[tokio::test]
async fn wrong_protobuf_frames_and_content_types() {
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    let before = state(&mut kv).await;
    let put = "/etcdserverpb.KV/Put";
    let native = "/tenure.v1.Kv/Put";
    let good = b"\x0a\x01k\x12\x01v";
    for (label, path, body) in [
        ("a number where bytes belong", put, frame(b"\x08\x01")),
        ("bytes where a number belongs", put, frame(b"\x0a\x01k\x1a\x01v")),
        ("a length beyond the end", put, frame(b"\x0a\x10k")),
        (
            "an endless number",
            put,
            frame(&[0x18, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01]),
        ),
        ("field zero", put, frame(b"\x02\x01k")),
        ("the end of a group", put, frame(b"\x0c")),
        ("a text that is not UTF-8", native, frame(b"\x0a\x02\xff\xfe")),
        ("a frame longer than the body", put, [&[0, 0, 0, 0, 100], &good[..]].concat()),
        ("half of a frame's head", put, vec![0, 0, 0]),
        ("no frame", put, Vec::new()),
        ("a compressed frame without a compression", put, [&[1, 0, 0, 0, 6], &good[..]].concat()),
        ("an unknown flag", put, [&[9, 0, 0, 0, 6], &good[..]].concat()),
        ("a length of four gigabytes", put, [&[0, 0xff, 0xff, 0xff, 0xff], &good[..]].concat()),
        ("two messages", put, [frame(good), frame(good)].concat()),
        ("a method that is not there", "/etcdserverpb.KV/Nope", frame(good)),
        ("a service that is not there", "/nope.Nope/Nope", frame(good)),
    ] {
        let response = grpc(&server, path, "application/grpc", &body).await;
        assert!(response.grpc_status.is_some_and(|status| status != 0), "{label}: {response:?}");
        assert!(!response.message.is_empty(), "{label}: {response:?}");
        assert_eq!(state(&mut kv).await, before, "{label}");
    }
    for content_type in ["application/json", "text/plain", "", "application/grpcx"] {
        let response = grpc(&server, put, content_type, &frame(good)).await;
        assert!(
            response.http_status >= 400 || response.grpc_status.is_some_and(|status| status != 0),
            "`{content_type}`: {response:?}"
        );
        assert_eq!(state(&mut kv).await, before, "`{content_type}`");
    }
    // gRPC needs HTTP/2, and unknown methods and paths are refused.
    let over_http1 = crate::common::http(
        &server.address,
        "POST",
        put,
        "content-type: application/grpc\r\n",
        &frame(good),
    )
    .unwrap();
    assert_eq!(over_http1.status, 505, "{over_http1:?}");
    assert_eq!(
        crate::common::http(&server.address, "DELETE", "/v1/locks/k", "", b"").unwrap().status,
        405
    );
    assert_eq!(
        crate::common::http(&server.address, "GET", "/v1/nothing", "", b"").unwrap().status,
        404
    );
    assert_eq!(state(&mut kv).await, before);

    // As usual in protobuf, the fields of newer clients are ignored.
    let unknown =
        grpc(&server, put, "application/grpc", &frame(b"\x0a\x01k\x12\x01v\xf8\x07\x01")).await;
    assert_eq!(unknown.grpc_status, Some(0), "{unknown:?}");
    assert_eq!(state(&mut kv).await, (before.0 + 1, before.1 + 1));
}

fn frame(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

#[derive(Debug, Default)]
struct GrpcResponse {
    http_status: u16,
    grpc_status: Option<u32>,
    message: String,
}

/// Makes one call with any bytes as the body. A reset of the stream is returned as status 13, an
/// error of the transport.
async fn grpc(server: &Server, path: &str, content_type: &str, body: &[u8]) -> GrpcResponse {
    let tcp = tokio::net::TcpStream::connect(&server.address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
    let connection = tokio::spawn(connection);
    let request =
        http::Request::post(format!("http://{}{path}", server.address)).header("te", "trailers");
    let request = if content_type.is_empty() {
        request
    } else {
        request.header("content-type", content_type)
    };
    let (response, mut send) = client.send_request(request.body(()).unwrap(), false).unwrap();
    // The server may reject the request after its headers without reading the body, so ignore send
    // errors.
    let _ = send.send_data(Bytes::copy_from_slice(body), true);
    let response = tokio::time::timeout(LIMIT, response).await.expect("a response in time");
    let response = match response {
        Err(error) => {
            GrpcResponse { http_status: 0, grpc_status: Some(13), message: error.to_string() }
        }
        Ok(response) => {
            let http_status = response.status().as_u16();
            let mut fields = response.headers().clone();
            let mut body = response.into_body();
            while let Ok(Some(Ok(_))) = tokio::time::timeout(LIMIT, body.data()).await {}
            if let Ok(Ok(Some(trailers))) = tokio::time::timeout(LIMIT, body.trailers()).await {
                fields.extend(trailers);
            }
            let text = |name: &str| {
                fields.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
            };
            let grpc_status = text("grpc-status").and_then(|status| status.parse().ok());
            GrpcResponse {
                http_status,
                grpc_status,
                message: text("grpc-message").unwrap_or_default(),
            }
        }
    };
    connection.abort();
    response
}

// ---- Connections ----

/// How long the server keeps a connection open when nothing follows these bytes.
fn closed_after(address: &str, label: &str, sent: &[u8]) -> Duration {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(sent).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let began = Instant::now();
    if let Err(error) = stream.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "still open after {label}");
    }
    began.elapsed()
}

/// This test waits for the server's fixed timeouts: ten seconds for a request head, and thirty for
/// a body.
#[test]
#[ignore = "needs time"]
fn stalled_connections_are_closed_and_others_are_served() {
    let server = Server::start(&[]);
    let files = server.open_files();
    let silent: Vec<TcpStream> =
        (0..300).map(|_| TcpStream::connect(&server.address).unwrap()).collect();
    let address = &server.address;
    std::thread::scope(|scope| {
        let cases: [(&str, &[u8], u64); 5] = [
            ("silence", b"", 14),
            ("half of a preface", b"PRI * HT", 14),
            ("half of a head", b"POST /v1/kv:put HTTP/1.1\r\nhost: localhost\r\ncontent-", 14),
            (
                "half of a body",
                b"POST /v1/kv:put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n{\"key\":",
                35,
            ),
            ("nonsense", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 14),
        ];
        for (label, sent, seconds) in cases {
            scope.spawn(move || {
                assert_fast(label, closed_after(address, label, sent), Duration::from_secs(seconds))
            });
        }
        let began = Instant::now();
        for i in 0..20 {
            assert_eq!(
                server.post("/v1/kv:put", format!(r#"{{"key":"k{i}","value":"v"}}"#)).status,
                200
            );
        }
        assert_fast("serving others", began.elapsed(), Duration::from_secs(5));
    });
    wait_for("the silent connections to be closed", || server.open_files() <= files + 2);
    drop(silent);
}

#[test]
fn pages_of_other_sites_are_refused() {
    let server = Server::start(&[]);
    let put = |origin: &str| {
        let headers = format!("content-type: text/plain\r\norigin: {origin}\r\n");
        http(&server.address, "POST", "/v1/kv:put", &headers, br#"{"key":"page","value":"v"}"#)
            .unwrap()
            .status
    };
    for foreign in ["http://example.org", "null", "http://127.0.0.1:1"] {
        assert_eq!(put(foreign), 403, "{foreign}");
    }
    assert_eq!(server.get("/v1/kv/page").status, 404, "nothing was written");
    assert_eq!(put(&format!("http://{}", server.address)), 200, "its own pages may");
    // Browsers send no `Origin` header for images and frames, only `Sec-Fetch-Site`.
    for page in ["/v1/watch:poll?key=page&wait_ms=100", "/metrics", "/v1/kv/page"] {
        let response =
            http(&server.address, "GET", page, "sec-fetch-site: cross-site\r\n", b"").unwrap();
        assert_eq!(response.status, 403, "{page}");
    }
}

/// DNS rebinding: a malicious page's domain resolves to the member, so the browser treats the
/// member as same-origin.
#[test]
fn dns_rebinding_is_refused() {
    let server = Server::start(&["--allowed-hosts", "proxy.example.com,.corp.example"]);
    let ask = |verb: &str, path: &str, host: &str, body: &str| {
        let mut stream = TcpStream::connect(&server.address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let length = body.len();
        write!(
            stream,
            "{verb} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\
             content-length: {length}\r\n\r\n{body}"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        (response[9..12].parse::<u16>().unwrap(), response)
    };
    let put = r#"{"key":"page","value":"v"}"#;
    let (status, response) = ask("POST", "/v1/kv:put", "evil.example:2379", put);
    assert!(status == 403 && response.contains("--allowed-hosts evil.example"), "{response}");
    for page in ["/v1/kv/page", "/metrics", "/", "/openapi.json"] {
        assert_eq!(ask("GET", page, "evil.example:2379", "").0, 403, "{page}");
    }
    assert_eq!(ask("POST", "/v3/kv/range", "evil.example", r#"{"key":"cGFnZQ=="}"#).0, 403);
    assert_eq!(server.get("/v1/kv/page").status, 404, "nothing was written");
    assert_eq!(ask("GET", "/readyz", "balancer.example", "").0, 200);
    for host in [
        server.address.as_str(),
        "localhost",
        "host.docker.internal:2379",
        "proxy.example.com",
        "a.corp.example",
    ] {
        assert_eq!(ask("POST", "/v1/kv:put", host, put).0, 200, "{host}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs time"]
async fn a_watcher_that_does_not_read_costs_little_and_catches_up() {
    const EVENTS: i64 = 1000;
    const VALUE: usize = 100 << 10;
    let server = Server::start(&[]);
    let mut kv = etcd_kv(&server).await;
    let mut slow = watch(&server, b"big").await;
    let mut other = watch(&server, b"small").await;
    let before = server.resident_bytes();
    let mut slowest = Duration::ZERO;
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let mut kv = kv.clone();
            tokio::spawn(async move {
                for _ in 0..EVENTS / 4 {
                    kv.call(etcd_put(b"big", vec![writer; VALUE])).await.unwrap();
                }
            })
        })
        .collect();
    let mut rounds = 0;
    while rounds < 20 || !writers.iter().all(|writer| writer.is_finished()) {
        let began = Instant::now();
        kv.call(etcd_put(b"small", rounds.to_string())).await.unwrap();
        let event = next_events(&mut other).await;
        assert_eq!(event.last().unwrap().0, rounds.to_string().as_bytes());
        slowest = slowest.max(began.elapsed());
        rounds += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for writer in writers {
        writer.await.unwrap();
    }
    // The history stores each value once. Any memory beyond that is the watcher's backlog, which
    // must stay small.
    let history = EVENTS as u64 * VALUE as u64;
    let grown = server.resident_bytes().saturating_sub(before);
    assert!(
        grown < history + (64 << 20),
        "{} MiB for {} MiB of history",
        grown >> 20,
        history >> 20
    );
    assert_fast("the slowest event of another watcher", slowest, Duration::from_secs(3));

    let mut seen = Vec::new();
    while (seen.len() as i64) < EVENTS {
        seen.extend(next_events(&mut slow).await.into_iter().map(|(_, revision)| revision));
    }
    assert!(
        seen.is_sorted_by(|a, b| a < b) && seen.len() as i64 == EVENTS,
        "every event once and in order"
    );
}

type WatchStream = tonic::Streaming<etcd::WatchResponse>;

/// Watches one key from now on.
async fn watch(server: &Server, key: &[u8]) -> WatchStream {
    let create = etcd::WatchCreateRequest { key: key.to_vec().into(), ..Default::default() };
    let request = etcd::WatchRequest {
        request_union: Some(etcd::watch_request::RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut client = Caller::new(channel(server).await);
    let mut stream = client.exchange(requests).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

/// Values and revisions of the next events.
async fn next_events(stream: &mut WatchStream) -> Vec<(Vec<u8>, i64)> {
    loop {
        let message = tokio::time::timeout(LIMIT, stream.message()).await.expect("events in time");
        let response = message.unwrap().expect("the stream is still open");
        assert!(!response.canceled, "{}", response.cancel_reason);
        let kvs = response.events.into_iter().filter_map(|event| event.kv);
        let events: Vec<_> = kvs.map(|kv| (kv.value.to_vec(), kv.mod_revision)).collect();
        if !events.is_empty() {
            return events;
        }
    }
}

// ---- Directories ----

/// Every file of a directory with its bytes, without the lock file.
fn contents(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap())
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect();
    files.sort();
    files
}

/// A start on this directory must be refused with an error that has all of these words, and must
/// not change the directory.
fn check_refused(data: &Path, flags: &[&str], words: &[&str]) {
    let before = contents(data);
    let (code, text) = refused_start(data, flags);
    assert_eq!(code, 1, "{text}");
    for word in words {
        assert!(text.contains(word), "`{word}` is missing: {text}");
    }
    assert!(!text.contains("panicked"), "{text}");
    assert!(contents(data) == before, "the directory has changed: {text}");
}

#[test]
fn directories_of_others_are_refused() {
    let mut server = Server::start(&[]);
    server.post("/v1/kv:put", r#"{"key":"k","value":"v"}"#);
    let (code, text) = refused_start(&server.data, &[]);
    assert!(code == 1 && text.contains("in use by another process"), "{code} {text}");
    server.stop();
    let data = server.data.clone();
    check_refused(&data, &["--cluster-token", "other"], &["tenure-cluster", "other"]);
    check_refused(&data, &["--name", "n7"], &["belongs to member"]);

    let identity = data.join("identity");
    let text = fs::read_to_string(&identity).unwrap();
    fs::write(&identity, text.replace("format 1", "format 2")).unwrap();
    check_refused(&data, &[], &["another format", "identity", "format 2"]);
    fs::write(&identity, text.replace("\nmember ", "\nmember 1")).unwrap();
    check_refused(&data, &[], &["identity", "checksum"]);
    fs::remove_file(&identity).unwrap();
    check_refused(&data, &[], &["identity", "log-"]);
    fs::write(&identity, text).unwrap();

    let newer = segments(&data).pop().unwrap();
    let whole = fs::read(&newer).unwrap();
    let mut bytes = whole.clone();
    // Change the format version, and adjust the header checksum that covers it.
    (bytes[8], bytes[16]) = (2, bytes[16] ^ 2 ^ 1);
    fs::write(&newer, bytes).unwrap();
    check_refused(&data, &[], &["another format", "log-", "format 2"]);
    // The file has the right magic bytes, but an invalid header.
    let mut bytes = whole.clone();
    bytes[12..4096].fill(0);
    fs::write(&newer, bytes).unwrap();
    check_refused(&data, &[], &["damaged", "segment"]);
    fs::write(&newer, whole).unwrap();

    server.start_again(&[]);
    assert_eq!(server.get("/v1/kv/k").status, 200, "nothing was lost by all that");
}

#[test]
fn directories_that_cannot_be_used_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "not a directory").unwrap();
    let (code, text) = refused_start(&file, &[]);
    assert!(
        code == 1 && text.contains("file") && text.contains("cannot be created"),
        "{code} {text}"
    );
    let (code, text) = refused_start(&file.join("below"), &[]);
    assert!(code == 1 && text.contains("cannot be created"), "{code} {text}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "not a directory");

    let foreign = directory.path().join("foreign");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("notes.txt"), "mine").unwrap();
    check_refused(&foreign, &[], &["notes.txt", "empty directory"]);
}

#[test]
#[ignore = "needs user namespaces"]
fn a_read_only_file_system_is_refused() {
    let mount = Tmpfs::mount("size=1m,ro");
    let (code, text) = refused_start(&mount.path, &[]);
    assert!(code == 1 && text.contains("Read-only file system"), "{code} {text}");
}

/// If an empty member replaced the etcd of a Kubernetes cluster, the cluster would lose all of its
/// objects.
#[test]
fn the_directory_of_an_etcd_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir_all(directory.path().join("member/snap")).unwrap();
    let mut as_etcd = Command::new(TENURE);
    as_etcd.arg("etcd").arg("--data-dir").arg(directory.path());
    as_etcd.args([
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
    ]);
    for (code, text) in [refused_start(directory.path(), &[]), run_to_exit(&mut as_etcd)] {
        assert!(code == 1 && text.contains("contains the data of an etcd"), "{code} {text}");
        assert!(text.contains("`tenure migrate from-etcd`"), "{text}");
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing was made");
}

fn segments(data: &Path) -> Vec<PathBuf> {
    files(data, "log-")
}

fn files(data: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries
        .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(prefix))
        .collect();
    files.sort();
    files
}

fn flip(file: &Path, offset: u64) -> Vec<u8> {
    let whole = fs::read(file).unwrap();
    let mut bytes = whole.clone();
    bytes[offset as usize] ^= 0x10;
    fs::write(file, bytes).unwrap();
    whole
}

/// The number after `at byte` in an error.
fn offset_in(text: &str) -> u64 {
    let (_, rest) =
        text.split_once("at byte ").unwrap_or_else(|| panic!("no position is named: {text}"));
    rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
}

#[test]
#[ignore = "needs time"]
fn a_flipped_byte_of_the_log_is_named_and_never_served() {
    let mut server = Server::start(&[]);
    let value = "x".repeat(10_000);
    for i in 0..20 {
        let put = server.post("/v1/kv:put", format!(r#"{{"key":"k{i}","value":"{value}"}}"#));
        assert_eq!(put.status, 200);
    }
    server.stop();
    let segment = segments(&server.data).remove(0);
    let name = segment.file_name().unwrap().to_str().unwrap().to_owned();
    for at in [5_000, 60_000, 150_000] {
        let whole = flip(&segment, at);
        check_refused(&server.data, &[], &["damaged", &name, "at byte"]);
        let (_, text) = refused_start(&server.data, &[]);
        let offset = offset_in(&text);
        assert!(offset <= at && at < offset + 11_000, "the flip is at {at}: {text}");
        fs::write(&segment, whole).unwrap();
    }
    server.start_again(&[]);
    let last = server.get("/v1/kv/k19");
    assert!(last.status == 200 && last.body.contains(&value), "{:.200}", last.body);
}

#[test]
fn a_segment_that_was_cut_short_is_refused() {
    let mut server = Server::start(&[]);
    for i in 0..20 {
        server.post("/v1/kv:put", format!(r#"{{"key":"k{i}","value":"{}"}}"#, "x".repeat(10_000)));
    }
    server.stop();
    // Log segments are preallocated, so a short one can only come from a bad copy or a repaired
    // file system.
    let segment = segments(&server.data).remove(0);
    let whole = fs::read(&segment).unwrap();
    fs::write(&segment, &whole[..100_000]).unwrap();
    let (code, text) = refused_start(&server.data, &[]);
    assert_eq!(code, 1, "acknowledged writes are gone: {text}");
    fs::write(&segment, &whole).unwrap();
    server.start_again(&[]);
    assert_eq!(server.get("/v1/kv/k19").status, 200);
}

/// A stopped server with two snapshots, whose log before them was deleted. Also returns the newest
/// key, whose value has `SNAPSHOT_VALUE` bytes.
fn with_two_snapshots() -> (Server, String) {
    let mut server = Server::start(&SNAPSHOT_FLAGS);
    let first = segments(&server.data).remove(0);
    let value = "x".repeat(SNAPSHOT_VALUE);
    let until = Instant::now() + LIMIT;
    let mut newest = String::new();
    for put in 0.. {
        if files(&server.data, "snapshot-0").len() >= 2 && !first.exists() {
            break;
        }
        assert!(Instant::now() < until, "no snapshots came");
        newest = format!("k{put}");
        assert_eq!(
            server.post("/v1/kv:put", format!(r#"{{"key":"{newest}","value":"{value}"}}"#)).status,
            200
        );
    }
    server.stop();
    (server, newest)
}

const SNAPSHOT_FLAGS: [&str; 2] = ["--snapshot-log-bytes", "256KiB"];
const SNAPSHOT_VALUE: usize = 20_000;

#[test]
fn a_flipped_byte_of_the_newest_snapshot_is_logged_and_the_older_one_is_used() {
    let (mut server, key) = with_two_snapshots();
    let newest = files(&server.data, "snapshot-0").pop().unwrap();
    flip(&newest, fs::metadata(&newest).unwrap().len() / 2);
    server.start_again(&SNAPSHOT_FLAGS);
    let last = server.get(&format!("/v1/kv/{key}"));
    assert!(
        last.status == 200 && last.body.contains(&"x".repeat(SNAPSHOT_VALUE)),
        "{:.200}",
        last.body
    );
    let name = newest.file_name().unwrap().to_str().unwrap();
    assert!(server.log().contains(name), "the damaged file is named in the log: {}", server.log());
}

#[test]
fn without_a_whole_snapshot_the_damaged_one_is_named() {
    let (server, _) = with_two_snapshots();
    for file in files(&server.data, "snapshot-0") {
        flip(&file, fs::metadata(&file).unwrap().len() / 2);
    }
    check_refused(&server.data, &SNAPSHOT_FLAGS, &["damaged", "snapshot-", "at byte"]);
    let (_, text) = refused_start(&server.data, &SNAPSHOT_FLAGS);
    assert!(offset_in(&text) > 0, "the position in it is named: {text}");
}

// ---- Full disks ----

/// A small file system. A process mounts it in its own namespace, which needs no root, and other
/// processes reach it as the working directory of that process.
struct Tmpfs {
    path: PathBuf,
    holder: Child,
    _mount_point: tempfile::TempDir,
}

impl Tmpfs {
    fn mount(options: &str) -> Self {
        let mount_point = tempfile::tempdir().unwrap();
        let script =
            r#"mount -t tmpfs -o "$0" tmpfs "$1" && cd "$1" && echo mounted && read -r line"#;
        let mut command = Command::new("unshare");
        command
            .args(["--user", "--map-root-user", "--mount", "sh", "-c", script, options])
            .arg(mount_point.path());
        let mut holder = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("`unshare` is installed");
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let mount = Self {
            path: format!("/proc/{}/cwd", holder.id()).into(),
            holder,
            _mount_point: mount_point,
        };
        assert_eq!(line, "mounted\n", "this test needs user namespaces to mount a tmpfs");
        mount
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn a_disk_that_fills_up_refuses_writes_serves_reads_and_recovers() {
    let directory = tempfile::tempdir().unwrap();
    let mount = Tmpfs::mount("size=160m");
    let filler = mount.path.join("filler");
    fs::write(&filler, vec![1; 48 << 20]).unwrap();
    let mut server = Server::start_in(directory, mount.path.join("data"), &[]);
    let kv = etcd_kv(&server).await;

    // Several clients write until they are refused.
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let mut kv = kv.clone();
            tokio::spawn(async move {
                for acknowledged in 0..10_000 {
                    if let Err(refusal) = kv
                        .call(etcd_put(format!("w{writer}").as_bytes(), vec![writer; 512 << 10]))
                        .await
                    {
                        return (acknowledged, refusal);
                    }
                }
                panic!("the disk did not fill up");
            })
        })
        .collect();
    let mut acknowledged = 0;
    for writer in writers {
        let (count, refusal) = writer.await.unwrap();
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}\n{}", server.log());
        acknowledged += count;
    }
    assert!(server.is_running(), "{}", server.log());
    let mut kv = kv;
    let full = state(&mut kv).await;
    assert_eq!(full.0, acknowledged + 1, "each acknowledged write and no other has a revision");

    // A snapshot may still let the member remove a log file, which would end the shortage. So take
    // more than it can free: it always keeps one log file and `room`, of 16 MiB each.
    fs::File::options().append(true).open(&filler).unwrap().write_all(&vec![1; 20 << 20]).unwrap();
    wait_for("the member to notice", || {
        server.post("/v1/kv:put", r#"{"key":"k","value":"v"}"#).status != 200
    });
    let json = server.post("/v1/kv:put", r#"{"key":"k","value":"v"}"#);
    assert!(json.status == 507 && json.body.contains("QUOTA"), "{json:?}");
    let read = server.get("/v1/kv/w0");
    assert_eq!(read.status, 200, "reads are still served");
    let delete = etcd::DeleteRangeRequest { key: b"w0".to_vec().into(), ..Default::default() };
    assert_eq!(kv.call(delete).await.unwrap().into_inner().deleted, 1, "a deletion is accepted");
    assert_eq!(server.post("/v3/kv/put", r#"{"key":"aw==","value":"dg=="}"#).status, 429);

    fs::remove_file(&filler).unwrap();
    wait_for("the member to take writes again", || {
        server.post("/v1/kv:put", r#"{"key":"k","value":"v"}"#).status == 200
    });
    let after = state(&mut kv).await;
    server.kill();
    server.start_again(&[]);
    let mut kv = etcd_kv(&server).await;
    assert_eq!(state(&mut kv).await, after, "accepted writes survive a crash");
}

/// Another program fills the rest of the disk.
#[test]
#[ignore = "needs user namespaces"]
fn a_member_starts_reads_and_deletes_on_a_full_disk() {
    let directory = tempfile::tempdir().unwrap();
    let mount = Tmpfs::mount("size=128m");
    let mut server =
        Server::start_in(directory, mount.path.join("data"), &["--disk-reserve", "8MiB"]);
    let put = |server: &Server, key: &str, size: usize| {
        let value = "v".repeat(size);
        server.post("/v1/kv:put", format!(r#"{{"key":"{key}","value":"{value}"}}"#)).status
    };
    for n in 0..20 {
        assert_eq!(put(&server, &format!("k{n}"), 100_000), 200);
    }
    let filler = mount.path.join("filler");
    let fill = || {
        let mut file = fs::File::options().create(true).append(true).open(&filler).unwrap();
        while file.write(&[1; 4096]).is_ok() {}
    };
    for n in 0..5 {
        server.kill();
        fill();
        server.start_again(&["--disk-reserve", "8MiB"]);
        assert_eq!(server.get(&format!("/v1/kv/k{n}")).status, 200);
        let deleted = server.post("/v1/kv:delete", format!(r#"{{"key":"k{n}"}}"#));
        assert_eq!(deleted.status, 200, "start {n}: {}\n{}", deleted.body, server.log());
    }
    fs::remove_file(&filler).unwrap();
    wait_for("the member to take writes again", || put(&server, "new", 1) == 200);
    assert_eq!((server.get("/v1/kv/k0").status, server.get("/v1/kv/k9").status), (404, 200));
}

#[test]
fn a_member_whose_directory_was_removed_stops() {
    let mut server = Server::start(&[]);
    assert_eq!(server.post("/v1/kv:put", r#"{"key":"k","value":"v"}"#).status, 200);
    // The removal fails if the member creates a file at the same moment, so retry.
    wait_for("the removal", || fs::remove_dir_all(&server.data).is_ok());
    let put = || http(&server.address, "POST", "/v1/kv:put", "", br#"{"key":"k","value":"v"}"#);
    wait_for("writes to end", || put().is_err());
    let (code, log) = server.await_exit();
    assert!(code == 1 && log.contains("was removed or replaced"), "{code} {log}");
}

// ---- Settings ----

/// The packaged unit does not restart a member after exit code 64.
#[test]
fn a_file_that_may_appear_later_is_not_a_usage_error() {
    let directory = tempfile::tempdir().unwrap();
    for flags in [
        &["--config", "/nowhere/file"][..],
        &["--cluster-secret-file", "/nowhere/file"],
        &["--cluster-secret-file", "/dev/null"],
        &["--cert-file", "/nowhere/file", "--key-file", "/nowhere/file"],
        &[
            "--peer-cert",
            "/nowhere/file",
            "--peer-key",
            "/nowhere/file",
            "--peer-ca",
            "/nowhere/file",
        ],
    ] {
        let (code, text) = refused_start(&directory.path().join("data"), flags);
        assert!(
            code == 1 && (text.contains("/nowhere/file") || text.contains("secret")),
            "{flags:?}: {code} {text}"
        );
    }
}

#[test]
fn invalid_settings_are_usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    for (flags, words) in [
        (&["--nope"][..], "--nope"),
        (&["--heartbeat", "soon"], "`soon`"),
        (&["--heartbeat", "5s"], "election timeout"),
        (&["--memory-soft-limit", "9GB"], "9GB"),
        (&["--memory-soft-limit", "9GiB"], "--memory-hard-limit"),
        (&["--max-request-bytes", "100MiB"], "64MiB"),
        (&["--max-txn-ops", "0"], "--max-txn-ops"),
        (&["--allowed-hosts", "http://a.example"], "--allowed-hosts"),
        (&["--log-format", "xml"], "xml"),
        (&["--listen", "nonsense"], "nonsense"),
        (&["--listen", "0.0.0.0:0"], "--insecure"),
        (&["--listen", "[::]:0"], "--insecure"),
        (&["--cluster", "a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3"], "--cluster"),
        (&["--cluster", "n0=127.0.0.1:1,n0=127.0.0.1:2"], "another member"),
        (&["--cluster", "n0=127.0.0.1"], "name=host:port"),
        (&["--join", "hello"], "--join"),
        (
            &["--cluster", "n0=127.0.0.1:1,n1=127.0.0.1:2", "--peer-listen", "0.0.0.0:0"],
            "--cluster-secret-file",
        ),
    ] {
        let (code, text) = refused_start(&data, flags);
        assert_eq!(code, 64, "{flags:?}: {text}");
        assert!(text.contains(words) && text.starts_with("error: "), "{flags:?}: {text}");
    }
    let file = directory.path().join("settings.toml");
    for (settings, words) in [
        ("nope = 1", "`nope`"),
        ("config = \"other.toml\"", "`config`"),
        ("advertise = [1]", "`advertise`"),
        ("listen = ", "line 1"),
        ("heartbeat = \"soon\"", "`soon`"),
        ("max-txn-ops = -1", "-1"),
    ] {
        fs::write(&file, settings).unwrap();
        let (code, text) = refused_start(&data, &["--config", file.to_str().unwrap()]);
        assert_eq!(code, 64, "{settings}: {text}");
        assert!(text.contains(words) && text.starts_with("error: "), "{settings}: {text}");
    }
    assert!(!data.exists(), "nothing was made");
}

#[test]
fn a_port_in_use_is_reported() {
    let server = Server::start(&[]);
    let data = server.directory.path().join("other");
    let (code, text) = refused_start(&data, &["--listen", &server.address]);
    assert_eq!(code, 1, "{text}");
    assert!(
        text.contains(&server.address) && text.contains("in use") && text.contains("--listen"),
        "{text}"
    );
    assert!(!data.exists(), "nothing was made");
}

#[test]
fn flags_override_environment_and_environment_overrides_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("settings.toml");
    fs::write(&file, "name = \"of-file\"\nmax-txn-ops = 0\nlisten = \"127.0.0.1:0\"\n").unwrap();
    // Flag, environment and file each set the same option. One value is always invalid, so the
    // error shows which source took precedence.
    let refusal = |flag: Option<&str>, environment: Option<&str>, in_file: &str| {
        fs::write(&file, in_file).unwrap();
        let mut command = Command::new(TENURE);
        command
            .args(["serve", "--listen", "127.0.0.1:0", "--data-dir"])
            .arg(directory.path().join("data"));
        command.arg("--config").arg(&file).args(flag);
        if let Some(value) = environment {
            command.env("TENURE_HEARTBEAT", value);
        }
        let (code, text) = run_to_exit(&mut command);
        assert_eq!(code, 64, "{text}");
        text
    };
    assert!(
        refusal(Some("--heartbeat=flagged"), Some("1s"), "heartbeat = \"1s\"").contains("flagged")
    );
    assert!(refusal(None, Some("surrounding"), "heartbeat = \"1s\"").contains("surrounding"));
    assert!(refusal(None, None, "heartbeat = \"filed\"").contains("filed"));
    // A heartbeat of 5s is too long, so the error shows that this value won over the valid ones.
    assert!(
        refusal(Some("--heartbeat=5s"), Some("100ms"), "heartbeat = \"100ms\"")
            .contains("election timeout")
    );
    assert!(refusal(None, Some("5s"), "heartbeat = \"100ms\"").contains("election timeout"));
}
