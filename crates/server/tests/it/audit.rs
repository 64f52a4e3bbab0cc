//! The audit log: its entries for the calls of all APIs, and what happens to calls when it cannot
//! be written.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::tenure::v1;
use tokio_stream::StreamExt as _;
use tonic::{Code, Request};

use crate::access::{by, text, with_users_and};
use crate::caller::{Caller, piped};
use crate::{Fixture, TIMEOUT, checks_time_limits, until};

pub(crate) fn lines(path: &Path) -> Vec<Value> {
    let read = std::fs::read_to_string(path).unwrap();
    assert!(read.is_empty() || read.ends_with('\n'));
    read.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}")))
        .collect()
}

/// Summarizes an audit log entry as a short string.
fn short(line: &Value) -> String {
    let text = |field: &str| line[field].as_str().unwrap_or("-").to_owned();
    let names: Vec<String> =
        line["names"].as_object().into_iter().flatten().map(|(k, v)| format!("{k}={v}")).collect();
    let refused = if line["refused"].as_bool().unwrap() { " refused" } else { "" };
    let claimed = line["claimed"].as_str().map_or(String::new(), |name| format!("({name})"));
    let call = text("call");
    let call = call.trim_start_matches("/tenure.v1.").trim_start_matches("/etcdserverpb.");
    format!(
        "{}{claimed} {} {call} {} {}{refused}",
        text("user"),
        text("known_by"),
        names.join(" "),
        text("code")
    )
}

fn put(key: &str) -> v1::PutRequest {
    v1::PutRequest { key: text(key), value: text("hidden"), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_api_logs_the_caller_and_the_call() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let (fixture, root, bob, eve) =
        with_users_and(|config| config.audit_log = Some(log.clone())).await;
    let mut all = Caller::new(fixture.channel().await);
    let begun = lines_when(&log, 9).await.len();

    let uuid = v1::request_meta::Id::Uuid(text("00112233-4455-6677-8899-aabbccddeeff"));
    let request = Some(v1::RequestMeta { id: Some(uuid) });
    let revision =
        all.call_as(&bob, v1::PutRequest { request, ..put("app/a") }).await.unwrap().into_inner();
    let revision = revision.header.unwrap().revision;
    all.call_as(&eve, put("app/b")).await.unwrap_err();
    all.call_as("wrong", put("app/c")).await.unwrap_err();
    all.call(pb::PutRequest { key: "app/d".into(), value: "hidden".into(), ..Default::default() })
        .await
        .unwrap_err();
    let delete =
        pb::DeleteRangeRequest { key: "app/".into(), range_end: "app0".into(), prev_kv: true };
    all.call_as(&bob, delete).await.unwrap();
    // Reads are only logged if they are refused.
    let get = |key: &str| v1::GetRequest { key: text(key), ..Default::default() };
    all.call_as(&bob, get("app/a")).await.unwrap_err();
    all.call_as(&bob, pb::RangeRequest { key: "app/a".into(), ..Default::default() })
        .await
        .unwrap();
    all.call_as(&eve, get("app/a")).await.unwrap_err();
    // Send passwords in a login request and in a header.
    for password in ["hidden", "bob!"] {
        let _ = all
            .call(v1::LoginRequest { user: text("bob"), password: text(password), ttl_ms: None })
            .await;
    }
    let mut basic = Request::new(put("app/e"));
    basic.metadata_mut().insert("authorization", "Basic Ym9iOmhpZGRlbg==".parse().unwrap());
    all.call::<v1::PutRequest>(basic).await.unwrap_err();
    let add =
        v1::UserAddRequest { name: text("new"), password: text("hidden"), ..Default::default() };
    all.call_as(&root, add).await.unwrap();
    // Calls over JSON and on a pipeline are logged too.
    let body = r#"{"key":"app/f","value":"hidden"}"#;
    let post = format!(
        "POST /v1/kv:put HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         authorization: Bearer {bob}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         \r\n{body}",
        body.len()
    );
    let response = sent(&fixture, &post).await;
    assert!(response.starts_with("HTTP/1.1 "), "{response}");
    let add = v1::CounterAddRequest { name: text("visits"), delta: Some(1), ..Default::default() };
    let requests =
        vec![piped(1, &put("app/g")), piped(2, &get("x")), piped(3, &put("x/h")), piped(4, &add)];
    let once = tokio_stream::once(v1::Requests { requests });
    let mut responses = all.exchange(by(&bob, ()).map(|()| once)).await.unwrap().into_inner();
    while let Some(response) = responses.next().await {
        response.unwrap();
    }
    // A refused watch does not end its stream.
    let create = pb::WatchCreateRequest {
        key: "secret/".into(),
        range_end: "secret0".into(),
        ..Default::default()
    };
    let union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let open = tokio_stream::once(pb::WatchRequest { request_union: union })
        .chain(tokio_stream::pending());
    let mut watching = all.exchange(by(&bob, ()).map(|()| open)).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().unwrap().canceled);
    drop(watching);
    lines_when(&log, begun + 16).await;
    fixture.server.stop().await;

    let logged = lines(&log);
    let first = &logged[begun];
    assert_eq!(first["request"], "00112233-4455-6677-8899-aabbccddeeff", "{first}");
    assert_eq!(
        (first["revision"].as_u64(), &first["member"]),
        (Some(revision), &Value::from("n0")),
        "{first}"
    );
    assert!(first["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{first}");
    assert!(first["time"].as_str().unwrap().ends_with('Z'), "{first}");
    let logged: Vec<String> = logged[begun..].iter().map(short).collect();
    let expected = [
        r#"bob token Kv/Put key=["app/a"] OK"#,
        r#"eve token Kv/Put key=["app/b"] PermissionDenied refused"#,
        r#"- - Kv/Put key=["app/c"] Unauthenticated refused"#,
        r#"- - KV/Put key=["app/d"] InvalidArgument refused"#,
        r#"bob token KV/DeleteRange key=["app/"] range_end=["app0"] OK"#,
        r#"eve token Kv/Get key=["app/a"] PermissionDenied refused"#,
        r#"-(bob) - Access/Login user=["bob"] Unauthenticated refused"#,
        r#"bob password Access/Login user=["bob"] OK"#,
        r#"-(bob) - Kv/Put key=["app/e"] Unauthenticated refused"#,
        r#"root token Users/Add name=["new"] OK"#,
        r#"bob token Kv/Put key=["app/f"] OK"#,
    ];
    assert_eq!(logged[..expected.len()], expected, "{logged:#?}");
    let mut rest = logged[expected.len()..].to_vec();
    rest.sort();
    let expected = [
        r#"bob token Counters/Add name=["visits"] PermissionDenied refused"#,
        r#"bob token Kv/Get key=["x"] PermissionDenied refused"#,
        r#"bob token Kv/Put key=["app/g"] OK"#,
        r#"bob token Kv/Put key=["x/h"] PermissionDenied refused"#,
        r#"bob token Watch/Watch key=["secret/"] range_end=["secret0"] PermissionDenied refused"#,
    ];
    assert_eq!(rest, expected);
    let all = std::fs::read_to_string(&log).unwrap();
    for secret in ["hidden", "bob!", "root!", "$2a$", "Ym9i", &bob, &root] {
        assert!(!all.contains(secret), "{secret} is in the log");
    }
}

/// HTTP/1.1 drops a handler as soon as its caller has closed the connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_that_hangs_up_leaves_no_change_without_its_line() {
    use std::io::Write as _;
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let fixture = Fixture::start_with(|config| {
        config.audit_log = Some(log.clone());
        config.ports.push(tenure_server::PortConfig::new(
            tenure_server::PortProtocol::Consul,
            "127.0.0.1:0",
        ));
    });
    let fixture = fixture.await;
    let mut all = Caller::new(fixture.channel().await);
    let consul = all
        .call(v1::StatusGetRequest::default())
        .await
        .unwrap()
        .into_inner()
        .consul
        .unwrap()
        .address;
    let own = fixture.server.address().to_string();
    let ways = [
        (&own, "PUT /v1/kv/KEY", r#"{"value":"x"}"#),
        (
            &own,
            "POST /v1/batch",
            r#"{"calls":[{"method":"PUT","path":"/v1/kv/KEY","body":{"value":"x"}}]}"#,
        ),
        (&consul, "PUT /v1/kv/KEY", "x"),
        (&consul, "PUT /v1/txn", r#"[{"KV":{"Verb":"set","Key":"KEY"}}]"#),
    ];
    let mut made = BTreeSet::new();
    for (way, (address, start, body)) in ways.into_iter().enumerate() {
        let (mut round, before) = (0, made.len());
        // Only some of the requests run at all, so continue until enough of them have.
        until("changes of callers that hang up", async || {
            for delay_us in (0..1_000).step_by(100) {
                let key = format!("quiet-{way}-{round}-{delay_us}");
                let (start, body) = (start.replace("KEY", &key), body.replace("KEY", &key));
                let head = format!(
                    "host: localhost\r\ncontent-type: application/json\r\n\
                        content-length: {}",
                    body.len()
                );
                let mut socket = std::net::TcpStream::connect(address).unwrap();
                socket
                    .write_all(format!("{start} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())
                    .unwrap();
                std::thread::sleep(Duration::from_micros(delay_us << round.min(5)));
            }
            round += 1;
            let range =
                v1::RangeRequest { key: text("quiet-"), prefix: true, ..Default::default() };
            made.extend(
                all.call(range)
                    .await
                    .unwrap()
                    .into_inner()
                    .records
                    .into_iter()
                    .map(|record| record.key),
            );
            let get = "GET /v1/kv/?keys HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
                x-tenure-agent:\r\n\r\n";
            made.extend(
                sent(&fixture, get)
                    .await
                    .split('"')
                    .filter(|part| part.starts_with("quiet-"))
                    .map(text),
            );
            made.len() >= before + 20
        })
        .await;
    }
    fixture.server.stop().await;
    let lines = lines(&log);
    let changes = lines.iter().filter(|line| line["code"] == "OK" && line["revision"].is_u64());
    let logged: BTreeSet<_> =
        changes.filter_map(|line| line["names"]["key"][0].as_str().map(text)).collect();
    assert_eq!(made.difference(&logged).collect::<Vec<_>>(), [""; 0]);
}

/// A caller must not be able to hide its change behind a refusal, whose line may be omitted.
#[tokio::test(flavor = "multi_thread")]
async fn requests_with_the_same_id_on_a_pipeline_keep_their_own_outcomes() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let (fixture, _, bob, _) = with_users_and(|config| config.audit_log = Some(log.clone())).await;
    let once = tokio_stream::once(v1::Requests {
        requests: vec![piped(1, &put("app/a")), piped(1, &put("x/b"))],
    });
    let mut all = Caller::new(fixture.channel().await);
    let mut responses = all.exchange(by(&bob, ()).map(|()| once)).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    fixture.server.stop().await;
    let logged: Vec<_> =
        lines(&log).iter().map(short).filter(|line| line.contains("Kv/Put")).collect();
    let expected = [
        r#"bob token Kv/Put key=["app/a"] OK"#,
        r#"bob token Kv/Put key=["x/b"] PermissionDenied refused"#,
    ];
    assert_eq!(logged, expected);
}

async fn sent(fixture: &Fixture, request: &str) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut stream = tokio::net::TcpStream::connect(fixture.server.address()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn lines_when(path: &Path, count: usize) -> Vec<Value> {
    let is_complete = |text: String| text.ends_with('\n') && text.lines().count() >= count;
    until("lines in the audit log", async || std::fs::read_to_string(path).is_ok_and(is_complete))
        .await;
    lines(path)
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_cannot_fill_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let (fixture, _, bob, _) = with_users_and(|config| config.audit_log = Some(log.clone())).await;
    let mut all = Caller::new(fixture.channel().await);
    let begun = lines_when(&log, 9).await.len();
    // JSON escaping turns each byte of this key into six bytes.
    let key = "\u{1}".repeat(1_000);
    let started = std::time::Instant::now();
    for _ in 0..50 {
        all.call(v1::DeleteRequest { key: key.clone(), ..Default::default() }).await.unwrap_err();
        all.call(v1::LoginRequest { user: key.clone(), ..Default::default() }).await.unwrap_err();
    }
    all.call_as(&bob, put("app/a")).await.unwrap();
    until("the line of the put", async || std::fs::read_to_string(&log).unwrap().contains("app/a"))
        .await;
    fixture.server.stop().await;
    // The audit log records at most ten entries per 10 s for unauthenticated callers.
    let lines_max = 10 * (1 + started.elapsed().as_secs() / 10);
    let logged = &lines(&log)[begun..];
    let of_strangers: Vec<&Value> = logged.iter().filter(|line| line["user"].is_null()).collect();
    let (summaries, lines): (Vec<&Value>, Vec<&Value>) =
        of_strangers.into_iter().partition(|line| line["refusals_omitted"].is_u64());
    let skipped: u64 =
        summaries.iter().map(|line| line["refusals_omitted"].as_u64().unwrap()).sum();
    assert_eq!(lines.len() as u64 + skipped, 100);
    assert!(lines.len() as u64 <= lines_max, "{skipped} were left out");
    assert!(summaries.iter().all(|line| line["address"] == "127.0.0.1"), "{summaries:?}");
    let longest = lines.iter().map(|line| line.to_string().len()).max();
    assert!(longest < Some(2_000), "{longest:?}");
    assert!(logged.iter().any(|line| line["user"] == "bob" && line["names"]["key"][0] == "app/a"));
}

/// Uses `/dev/full` as the audit log, to simulate a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_stops_no_call() {
    let fixture =
        Fixture::start_with(|config| config.audit_log = Some(PathBuf::from("/dev/full"))).await;
    let mut all = Caller::new(fixture.channel().await);
    for _ in 0..100 {
        all.call(put("k")).await.unwrap();
    }
    fixture.until_metric("tenure_audit_writable", |writable| writable == 0.0).await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_required_log_refuses_changes_only() {
    let fixture = Fixture::start_with(|config| {
        config.audit_log = Some(PathBuf::from("/dev/full"));
        config.audit_required = true;
    });
    let fixture = fixture.await;
    let mut all = Caller::new(fixture.channel().await);
    let session = all.call(v1::SessionCreateRequest::default()).await.unwrap().into_inner();
    let refused = loop {
        match all.call(put("k")).await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            Err(status) => break status,
        }
    };
    assert!(
        refused.message().contains("audit log /dev/full")
            && refused.code() == Code::ResourceExhausted,
        "{refused}"
    );
    let etcd =
        all.call(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(etcd.code(), Code::Unavailable, "{etcd}");
    let once = tokio_stream::once(v1::Requests { requests: vec![piped(1, &put("k"))] });
    let responses =
        all.exchange(once).await.unwrap().into_inner().message().await.unwrap().unwrap();
    let Some(v1::reply::Result::Error(error)) = &responses.replies[0].result else {
        panic!("{responses:?}")
    };
    assert_eq!((error.code.as_str(), error.facts["flag"].as_str()), ("QUOTA", "--audit-required"));
    // Calls that change nothing still work.
    all.call(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let at = v1::SessionRef { id: session.id, token: Some(session.token) };
    all.call(v1::SessionRenewRequest { sessions: vec![at], ..Default::default() }).await.unwrap();
    fixture.server.stop().await;
}

/// The log is a pipe that is never read, so writes to it block.
#[tokio::test(flavor = "multi_thread")]
async fn calls_finish_while_the_target_hangs() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    // A child process would briefly inherit the locks on the data directories of other tests.
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let reader = std::fs::File::options().read(true).write(true).open(&pipe).unwrap();
    let fixture = Fixture::start_with(|config| {
        config.audit_log = Some(pipe.clone());
        config.audit_reads = true;
    });
    let fixture = fixture.await;
    let mut all = Caller::new(fixture.channel().await);
    // Audit entries with 1 KB keys fill the pipe, and then the audit log's buffer for reads.
    let key = "k".repeat(1000);
    let get = v1::GetRequest { key, ..Default::default() };
    let mut slowest = Duration::ZERO;
    while fixture.metric("tenure_audit_lost_lines_total").await == 0.0 {
        let many = tokio_stream::once(v1::Requests {
            requests: (0..200).map(|id| piped(id, &get)).collect(),
        });
        let calls = async {
            let mut replies = all.exchange(many).await.unwrap().into_inner();
            while replies.message().await.unwrap().is_some() {}
        };
        let begun = std::time::Instant::now();
        tokio::time::timeout(TIMEOUT, calls).await.expect("a call waits for the log");
        slowest = slowest.max(begun.elapsed());
    }
    if checks_time_limits() {
        assert!(slowest < Duration::from_secs(2), "{slowest:?}");
    }
    // The audit log buffers writes separately from reads, so this write's entry is not lost.
    let lost = fixture.metric("tenure_audit_lost_lines_total").await;
    all.call(put("k")).await.unwrap();
    assert_eq!(fixture.metric("tenure_audit_lost_lines_total").await, lost);
    drop(reader);
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_may_be_renamed() {
    let directory = tempfile::tempdir().unwrap();
    let (log, old) = (directory.path().join("audit.log"), directory.path().join("audit.log.1"));
    // The last line is incomplete, because the disk was full before the restart.
    std::fs::write(&log, "{}\n{\"cut").unwrap();
    let fixture = Fixture::start_with(|config| config.audit_log = Some(log.clone())).await;
    let mut all = Caller::new(fixture.channel().await);
    all.call(put("a")).await.unwrap();
    until("the line of the put", async || {
        std::fs::read_to_string(&log).unwrap().contains(r#""a""#)
    })
    .await;
    std::fs::rename(&log, &old).unwrap();
    all.call(put("b")).await.unwrap();
    assert_eq!(lines_when(&log, 1).await[0]["names"]["key"][0], "b");
    let old = std::fs::read_to_string(&old).unwrap();
    let old: Vec<&str> = old.lines().collect();
    assert_eq!((old[1], old.len()), ("{\"cut", 3), "{old:?}");
    fixture.server.stop().await;
}
