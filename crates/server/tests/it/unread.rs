//! Responses that are read slowly or never: they cost a limited amount of memory and do not slow
//! down other clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use tenure_runtime::call::frame;
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::mvccpb::KeyValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::caller::Caller;
use crate::{Fixture, TIMEOUT, checks_time_limits};

/// Puts keys with the prefix `k`. Their values have `len` bytes and depend on the key.
async fn fill(fixture: &Fixture, keys: usize, len: usize) {
    let mut kv = Caller::new(fixture.channel().await);
    let at_once = (1_000_000 / len).clamp(1, 100);
    for first in (0..keys).step_by(at_once) {
        let put = |number| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: name(number).into(),
                value: value(number, len),
                ..Default::default()
            })),
        };
        let success = (first..keys.min(first + at_once)).map(put).collect();
        kv.call(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
}

fn name(number: usize) -> String {
    format!("k{number:06}")
}

fn value(number: usize, len: usize) -> Bytes {
    vec![b'a' + (number % 26) as u8; len].into()
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn assert_all(found: &[KeyValue], keys: usize, len: usize) {
    assert_eq!(found.len(), keys);
    for (number, found) in found.iter().enumerate() {
        assert!(found.key == name(number) && found.value == value(number, len), "{:?}", found.key);
    }
}

/// Sends small puts from another client until `over` signals the end, and returns the highest
/// latency.
async fn worst_put(fixture: &Fixture, over: &Arc<AtomicBool>) -> Duration {
    let (mut kv, over) = (Caller::new(fixture.channel().await), over.clone());
    // Use a separate task, or the measurement would include the time of the test's own checks.
    let puts = tokio::spawn(async move {
        let mut worst = Duration::ZERO;
        while !over.load(Ordering::Relaxed) {
            let begun = Instant::now();
            kv.call(pb::PutRequest {
                key: "other".into(),
                value: "v".into(),
                ..Default::default()
            })
            .await
            .unwrap();
            worst = worst.max(begun.elapsed());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        worst
    });
    puts.await.unwrap()
}

const HELD: &str = "tenure_buffer_bytes{kind=\"response\"}";

const ENDED_CONNECTIONS: &str = "tenure_unread_ended_total{kind=\"connection\"}";

/// A client that never opens its flow control window for responses.
async fn stalled_client(fixture: &Fixture) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(fixture.server.address()).await.unwrap();
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(0).initial_max_send_streams(10_000);
    let (client, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    client.ready().await.unwrap()
}

type Responses = Vec<h2::client::ResponseFuture>;

async fn send_requests(
    client: &mut SendRequest<Bytes>,
    path: &str,
    message: &impl prost::Message,
    count: usize,
) -> Responses {
    let mut framed = BytesMut::new();
    frame(&message.encode_to_vec(), &mut framed);
    let framed = framed.freeze();
    let mut responses = Vec::new();
    for _ in 0..count {
        let request = http::Request::post(format!("http://localhost{path}"))
            .header("content-type", "application/grpc")
            .body(())
            .unwrap();
        *client = client.clone().ready().await.unwrap();
        let (response, mut send) = client.send_request(request, false).unwrap();
        send.send_data(framed.clone(), true).unwrap();
        responses.push(response);
    }
    responses
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn a_large_range_arrives_whole_while_others_write() {
    let fixture = Fixture::start().await;
    // Store more than the 32 MiB that all large responses on one connection may use together.
    let (keys, len) = (340, 100_000);
    fill(&fixture, keys, len).await;
    let over = Arc::new(AtomicBool::new(false));
    let reads = async {
        let mut kv = Caller::new(fixture.channel().await);
        let response = kv.call(all()).await.unwrap().into_inner();
        assert_all(&response.kvs, keys, len);
        assert_eq!((response.count, response.more), (keys as i64, false));
        let last = pb::RangeRequest {
            sort_order: pb::range_request::SortOrder::Descend.into(),
            limit: 3,
            keys_only: true,
            ..all()
        };
        let response = kv.call(last).await.unwrap().into_inner();
        let names: Vec<_> = response.kvs.iter().map(|found| found.key.clone()).collect();
        assert_eq!(names, [name(keys - 1), name(keys - 2), name(keys - 3)]);
        assert_eq!((response.count, response.more), (keys as i64, true));

        let (head, body) =
            http1(&fixture, "/v3/kv/range", r#"{"key":"aw==","range_end":"bA=="}"#).await;
        let length = format!("content-length: {}", body.len());
        assert!(head.contains(" 200 ") && head.contains(&length), "{head}");
        let response: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(response["count"], keys.to_string());
        let found = response["kvs"].as_array().unwrap();
        assert_eq!(found.len(), keys);
        for (number, found) in found.iter().enumerate() {
            let decoded = |field: &str| {
                use base64::Engine as _;
                base64::engine::general_purpose::STANDARD
                    .decode(found[field].as_str().unwrap())
                    .unwrap()
            };
            assert!(
                decoded("key") == name(number).as_bytes() && decoded("value") == value(number, len),
                "{number}"
            );
        }

        let (mut resume, mut count) = (String::new(), 0);
        loop {
            let request = serde_json::json!({ "key": "k", "prefix": true, "resume": resume });
            let (_, body) = http1(&fixture, "/v1/kv:range", &request.to_string()).await;
            let page: serde_json::Value = serde_json::from_str(&body).unwrap();
            let records = page["records"].as_array().unwrap();
            assert!(records.iter().all(|record| record["value"].as_str().unwrap().len() == len));
            count += records.len();
            resume = page["next"].as_str().unwrap().to_owned();
            if resume.is_empty() {
                break;
            }
        }
        assert_eq!(count, keys);
        over.store(true, Ordering::Relaxed);
    };
    let (worst, ()) = tokio::join!(worst_put(&fixture, &over), reads);
    if checks_time_limits() {
        assert!(worst < Duration::from_secs(2), "a small put took {worst:?}");
    }
    fixture.until_metric(HELD, |held| held == 0.0).await;
}

/// Sends a POST over HTTP/1, and returns the response's head and body. The response may lack
/// `Content-Length`.
async fn http1(fixture: &Fixture, path: &str, body: &str) -> (String, String) {
    let mut stream = TcpStream::connect(fixture.server.address()).await.unwrap();
    // HTTP/1.0 has no chunks, so the body ends with the connection.
    let request = format!(
        "POST {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

/// A client requests 300 ranges of 10 MB each, and reads none of the responses.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn unread_ranges_cost_little_and_end() {
    let timeout = Duration::from_secs(4);
    let fixture = Fixture::start_with(|config| config.http.unread_timeout = timeout).await;
    fill(&fixture, 10_000, 1_000).await;
    let mut client = stalled_client(&fixture).await;
    let responses = send_requests(&mut client, "/etcdserverpb.KV/Range", &all(), 300).await;
    fixture.until_metric(HELD, |held| held > 1e6).await;
    let over = Arc::new(AtomicBool::new(false));
    let ends = async {
        let mut most = 0.0_f64;
        let mut refused = 0;
        for response in responses {
            let response = async {
                let (head, mut body) = response.await.unwrap().into_parts();
                assert!(body.data().await.is_none_or(|data| data.is_err()), "nothing can come");
                // A range that has waited 30 s for its memory is refused in the headers.
                body.trailers().await.unwrap().unwrap_or(head.headers)
            };
            let trailers = tokio::time::timeout(TIMEOUT, response).await.unwrap();
            refused += u32::from(trailers["grpc-status"] == "8");
            if refused % 30 == 1 {
                most = most.max(fixture.metric(HELD).await);
            }
        }
        assert_eq!(refused, 300);
        assert!(most < 64e6, "{most} bytes are held");
        over.store(true, Ordering::Relaxed);
    };
    let (worst, ()) = tokio::join!(worst_put(&fixture, &over), ends);
    if checks_time_limits() {
        assert!(worst < Duration::from_secs(2), "a small put took {worst:?}");
    }
    fixture.until_metric(HELD, |held| held == 0.0).await;
    assert!(fixture.metric("tenure_unread_ended_total{kind=\"stream\"}").await >= 1.0);
}

/// The connection buffers small responses completely. It ends if they stay unread.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn unread_small_responses_end_the_connection() {
    let timeout = Duration::from_secs(1);
    let fixture = Fixture::start_with(|config| config.http.unread_timeout = timeout).await;
    fill(&fixture, 1, 1_000).await;
    let mut client = stalled_client(&fixture).await;
    let one = pb::RangeRequest { key: name(0).into(), ..Default::default() };
    let responses = send_requests(&mut client, "/etcdserverpb.KV/Range", &one, 20).await;
    for response in responses {
        // On a busy machine, the connection may end before the headers are read.
        let data = async { response.await?.into_body().data().await.transpose() };
        assert!(tokio::time::timeout(TIMEOUT, data).await.unwrap().is_err());
    }
    assert!(fixture.metric(ENDED_CONNECTIONS).await >= 1.0);
}

/// An HTTP/1.1 connection whose client reads nothing, and another with a slow client.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn a_client_that_reads_nothing_is_disconnected() {
    let timeout = Duration::from_secs(4);
    let fixture = Fixture::start_with(|config| config.http.unread_timeout = timeout).await;
    // Store more data than the client's and the server's socket buffers can hold together.
    fill(&fixture, 400, 100_000).await;
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let request = format!(
        "POST /v3/kv/range HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut streams = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(fixture.server.address()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
        streams.push(stream);
    }
    // The slow client started before the stalled one, so a timeout on the whole response would
    // wrongly disconnect it first.
    let (mut stalled, mut slow) = (streams.pop().unwrap(), streams.pop().unwrap());
    let (mut read, mut buffer, mut is_alone) = (0, vec![0; 256 << 10], false);
    while read < 53_000_000 {
        let len = slow.read(&mut buffer[..]).await.unwrap();
        assert_ne!(len, 0, "it ended after {read} bytes");
        read += len;
        if !is_alone {
            // Throttle the slow client to 4 MB/s until the server has closed the stalled client's
            // connection.
            tokio::time::sleep(Duration::from_secs(1) * len as u32 / 4_000_000).await;
            is_alone = fixture.metric(ENDED_CONNECTIONS).await > 0.0;
        }
    }
    fixture.until_metric(ENDED_CONNECTIONS, |ended| ended == 1.0).await;
    // Data that was sent earlier can still be read.
    let ended = async { while stalled.read(&mut buffer).await.is_ok_and(|len| len > 0) {} };
    tokio::time::timeout(TIMEOUT, ended).await.unwrap();
    fixture.until_metric(HELD, |held| held == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn the_keys_of_a_lease_are_charged_before_they_are_copied() {
    let fixture = Fixture::start_with(|config| config.http.buffer_bytes_max = 24 << 20).await;
    let mut caller = Caller::new(fixture.channel().await);
    caller.call(pb::LeaseGrantRequest { id: 7, ttl: 3_600 }).await.unwrap();
    for number in 0..8 {
        caller
            .call(pb::PutRequest { key: value(number, 1 << 20), lease: 7, ..Default::default() })
            .await
            .unwrap();
    }
    let refused = caller.call(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await.unwrap_err();
    assert!(refused.message().contains("no memory"), "{refused}");
    caller.call(pb::LeaseTimeToLiveRequest { id: 7, keys: false }).await.unwrap();
}
