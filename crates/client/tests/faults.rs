//! Tests what the client reports if a service loses responses, breaks streams, is silent or
//! replays.
//!
//! The service is a script on a bare HTTP/2 connection, so each fault happens exactly where the
//! test needs it.

#![allow(clippy::unwrap_used)]

use std::collections::HashSet;
use std::future::IntoFuture as _;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tenure_client::{
    BootTime, Client, ClientOptions, Code, Error, Failure, LeaseState, LostReason, Outcome,
    RunError, ServiceCheck, as_begun_work,
};
use tenure_wire::Method as _;
use tenure_wire::tenure::v1;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;

/// The timeout that ends a hanging test.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a call that must succeed on its first attempt.
const LONG_MS: u64 = 60_000;
/// The timeout of a call that must succeed on a retry. The first attempt times out after a third of
/// this.
const RETRY_MS: u64 = 9_000;
/// The TTL of a session that is never renewed, and must not end.
const TTL_MS: u64 = 600_000;
const TTL: Duration = Duration::from_millis(TTL_MS);

macro_rules! calls {
    ($($name:ident($request:ident, $reply:ident);)*) => {
        /// A request to the scripted service. Only the kinds that the tests inspect get their own
        /// variant.
        #[derive(Debug)]
        #[allow(dead_code, reason = "of some requests, only the kind matters")]
        enum Call {
            $($name(v1::$request),)*
            Other(v1::Request),
        }

        enum Reply {
            $($name(v1::$reply),)*
            Other(Bytes),
            Error(v1::Error),
        }

        impl From<v1::Request> for Call {
            fn from(request: v1::Request) -> Self {
                match &request.method[..] {
                    $(v1::$request::PATH => {
                        Self::$name(v1::$request::decode(request.body).unwrap())
                    })*
                    _ => Self::Other(request),
                }
            }
        }

        impl From<Reply> for v1::reply::Result {
            fn from(reply: Reply) -> Self {
                match reply {
                    $(Reply::$name(reply) => Self::Message(reply.encode_to_vec().into()),)*
                    Reply::Other(message) => Self::Message(message),
                    Reply::Error(error) => Self::Error(error),
                }
            }
        }
    };
}

calls! {
    Put(PutRequest, PutReply);
    Get(GetRequest, GetReply);
    LockAcquire(LockAcquireRequest, LockAcquireReply);
    LockRelease(LockReleaseRequest, LockReleaseReply);
    LockCancelWait(LockCancelWaitRequest, LockCancelWaitReply);
    SessionCreate(SessionCreateRequest, SessionCreateReply);
    SessionRenew(SessionRenewRequest, SessionRenewReply);
}

/// What the scripted service does with a request.
enum Action {
    Respond(Reply),
    /// Responds after this delay.
    Late(Duration, Reply),
    Silence,
    /// Closes the connection without a response.
    Break,
}

type Script = Arc<Mutex<dyn FnMut(Call) -> Action + Send>>;

/// Serves until the test ends.
async fn serve(script: impl FnMut(Call) -> Action + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let script: Script = Arc::new(Mutex::new(script));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(connection(socket, Arc::clone(&script)));
        }
    });
    address
}

async fn connection(socket: TcpStream, script: Script) {
    let mut connection = h2::server::handshake(socket).await.unwrap();
    let (break_off, mut broken) = mpsc::channel::<()>(1);
    loop {
        tokio::select! {
            accepted = connection.accept() => match accepted {
                Some(Ok((request, respond))) => {
                    let body = request.into_body();
                    tokio::spawn(stream(body, respond, Arc::clone(&script), break_off.clone()));
                }
                _ => return,
            },
            _ = broken.recv() => return,
        }
    }
}

async fn stream(
    mut body: h2::RecvStream,
    mut responder: h2::server::SendResponse<Bytes>,
    script: Script,
    break_off: mpsc::Sender<()>,
) {
    let head =
        http::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let send = Arc::new(Mutex::new(responder.send_response(head, false).unwrap()));
    let mut buffer = BytesMut::new();
    while let Some(Ok(chunk)) = body.data().await {
        body.flow_control().release_capacity(chunk.len()).unwrap();
        buffer.extend_from_slice(&chunk);
        while let Some(message) = next_message(&mut buffer) {
            for request in v1::Requests::decode(message).unwrap().requests {
                let id = request.id;
                let act = script.lock().unwrap()(request.into());
                match act {
                    Action::Respond(result) => respond(&send, id, result),
                    Action::Late(time, result) => {
                        let send = Arc::clone(&send);
                        tokio::spawn(async move {
                            tokio::time::sleep(time).await;
                            respond(&send, id, result);
                        });
                    }
                    Action::Silence => {}
                    Action::Break => break_off.send(()).await.unwrap(),
                }
            }
        }
    }
}

fn next_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let len = usize::try_from(u32::from_be_bytes(buffer.get(1..5)?.try_into().unwrap())).unwrap();
    if buffer.len() < 5 + len {
        return None;
    }
    buffer.advance(5);
    Some(buffer.split_to(len).freeze())
}

fn respond(send: &Mutex<h2::SendStream<Bytes>>, id: u64, reply: Reply) {
    let replies = v1::Replies { replies: vec![v1::Reply { id, result: Some(reply.into()) }] };
    // Ignore a failure: the connection may have closed by now.
    let _ = send.lock().unwrap().send_data(frame(&replies), false);
}

fn frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len()).unwrap());
    message.encode(&mut frame).unwrap();
    frame.freeze()
}

/// A frozen member: the system accepts connections for it, but it never responds.
async fn frozen() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap(), listener)
}

/// An address that refuses connections. While the socket is open, no server gets its port.
fn unreachable() -> (SocketAddr, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

/// Serves calls that do not use the pipeline. `script` returns the first response for the path of a
/// method, or `None` to break the connection. Streams stay open.
async fn serve_paths(script: fn(&str) -> Option<Bytes>) -> SocketAddr {
    serve_paths_on(TcpListener::bind("127.0.0.1:0").await.unwrap(), script)
}

fn serve_paths_on(listener: TcpListener, script: fn(&str) -> Option<Bytes>) -> SocketAddr {
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(socket).await.unwrap();
                let mut open = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let path = request.uri().path().to_owned();
                    let Some(response) = script(&path) else { return };
                    let head = http::Response::builder()
                        .header("content-type", "application/grpc")
                        .body(())
                        .unwrap();
                    let mut send = respond.send_response(head, false).unwrap();
                    send.send_data(response, false).unwrap();
                    if path.ends_with("/Watch") {
                        open.push((request, send));
                    } else {
                        send.send_trailers(http::HeaderMap::from_iter([(
                            http::HeaderName::from_static("grpc-status"),
                            http::HeaderValue::from_static("0"),
                        )]))
                        .unwrap();
                    }
                }
            });
        }
    });
    address
}

/// The responses of a healthy member.
fn live(path: &str) -> Option<Bytes> {
    Some(match path {
        "/tenure.v1.Watches/Watch" => {
            frame(&v1::WatchReply { resume: "7".to_owned(), ..Default::default() })
        }
        "/tenure.v1.Status/Get" => {
            frame(&v1::StatusGetReply { cluster_id: 1, ..Default::default() })
        }
        "/tenure.v1.Pipeline/Stream" => Bytes::new(),
        "/tenure.v1.Watches/Poll" => frame(&v1::WatchPollReply::default()),
        "/tenure.v1.Services/Get" => frame(&v1::ServiceGetReply { index: 7, ..Default::default() }),
        "/tenure.v1.Queues/Get" => frame(&v1::QueueGetReply::default()),
        other => panic!("{other}"),
    })
}

fn put_reply(revision: u64, replayed: bool) -> Reply {
    Reply::Put(v1::PutReply {
        header: Some(v1::Header { revision, replayed, ..Default::default() }),
        prev: None,
    })
}

fn refusal(code: &str, outcome: v1::Outcome) -> Reply {
    Reply::Error(v1::Error {
        code: code.to_owned(),
        message: code.to_owned(),
        outcome: outcome.into(),
        ..Default::default()
    })
}

fn created(ttl_ms: u64) -> Reply {
    Reply::SessionCreate(v1::SessionCreateReply {
        id: 5,
        token: 9,
        ttl_ms,
        remaining_ms: ttl_ms,
        header: None,
    })
}

fn renewed(ttl_ms: u64) -> Reply {
    let renewal =
        v1::SessionRenewal { id: 5, token: 9, ttl_ms, remaining_ms: ttl_ms, ..Default::default() };
    Reply::SessionRenew(v1::SessionRenewReply { header: None, renewals: vec![renewal] })
}

fn client(addresses: &[SocketAddr], timeout_ms: u64) -> Client {
    let endpoints: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    Client::with_options(
        &endpoints,
        ClientOptions::default().timeout(Duration::from_millis(timeout_ms)),
    )
    .unwrap()
}

/// A fail-fast client: it has long connect and call timeouts, but gives up quickly if connections
/// are refused.
fn failing_fast(address: SocketAddr) -> Client {
    let options =
        ClientOptions::default().timeout(TEST_TIMEOUT).connect_timeout(TEST_TIMEOUT).fail_fast();
    Client::with_options([address.to_string()], options).unwrap()
}

/// The stream is already closed when the client wants to send its first request. The client must
/// report the refusal from the response stream, not an unreachable member.
#[tokio::test]
async fn a_stream_that_is_refused_at_once_reports_the_refusal() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, connections) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(0)));
    let counted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            *counted.lock().unwrap() += 1;
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(socket).await.unwrap();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    // Delay the status response, because the client sends its request only after it
                    // has received that too.
                    let delay = if request.uri().path().ends_with("/Stream") { 0 } else { 20 };
                    tokio::spawn(async move {
                        tokio::time::sleep(Duration::from_millis(delay)).await;
                        let head =
                            http::Response::builder().header("content-type", "application/grpc");
                        let mut send =
                            respond.send_response(head.body(()).unwrap(), false).unwrap();
                        let unauthenticated = [("grpc-status".parse().unwrap(), 16.into())];
                        send.send_trailers(http::HeaderMap::from_iter(unauthenticated)).unwrap();
                    });
                }
            });
        }
    });
    for tries in 1..=20 {
        let options = ClientOptions::default().timeout(TEST_TIMEOUT).connect_timeout(TEST_TIMEOUT);
        let error = Client::with_options([address.to_string()], options)
            .unwrap()
            .get("k")
            .await
            .unwrap_err();
        assert_eq!(
            (error.code(), *connections.lock().unwrap()),
            (Some(Code::Unauthenticated), tries),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_lost_response_is_retried_under_the_same_id() {
    let ids = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&ids);
    let address = serve(move |call| {
        let Call::Put(put) = call else { panic!("{call:?}") };
        let mut seen = seen.lock().unwrap();
        seen.push(put.request.unwrap());
        if seen.len() == 1 { Action::Break } else { Action::Respond(put_reply(7, true)) }
    })
    .await;
    let put = client(&[address], LONG_MS).put("k", "v").await.unwrap();
    assert_eq!((put.revision, put.replayed), (7, true));
    let ids = ids.lock().unwrap();
    assert_eq!((ids.len(), &ids[0]), (2, &ids[1]));
}

#[tokio::test]
async fn begun_work_waits_out_an_outage_under_one_id_but_no_other_refusal() {
    static IS_STOPPING: AtomicBool = AtomicBool::new(false);
    for code in ["STORE_UNAVAILABLE", "NO_QUORUM"] {
        let ids = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&ids);
        let address = serve(move |call| {
            let Call::Put(put) = call else { panic!("{call:?}") };
            let mut seen = seen.lock().unwrap();
            seen.push(put.request.unwrap());
            // The pauses between seven tries are longer than the client's timeout.
            Action::Respond(refusal(
                if seen.len() < 7 { code } else { "QUOTA" },
                v1::Outcome::NotApplied,
            ))
        })
        .await;

        let client = client(&[address], 400);
        let error = as_begun_work(String::new(), &IS_STOPPING, client.put("k", "v").into_future())
            .await
            .unwrap_err();
        assert_eq!(error.code(), Some(Code::Quota), "{error}");
        let ids = ids.lock().unwrap();
        assert!(ids.iter().all(|id| *id == ids[0]));
    }
}

#[tokio::test]
async fn a_write_stops_waiting_when_its_work_has_lost_a_lock() {
    static IS_STOPPING: AtomicBool = AtomicBool::new(false);
    let address = serve(|call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(_) => {
            Action::Respond(Reply::LockAcquire(v1::LockAcquireReply::default()))
        }
        Call::Put(_) => Action::Respond(refusal("NO_QUORUM", v1::Outcome::NotApplied)),
        _ => Action::Respond(Reply::Other(Bytes::new())),
    })
    .await;

    let client = client(&[address], LONG_MS);
    let work = as_begun_work(String::new(), &IS_STOPPING, async {
        let session = client.session().await.unwrap();
        let _held = session.lock("report").await.unwrap();
        let _ = session.clone().end().await;
        client.put("k", "v").await
    });
    assert!(tokio::time::timeout(TEST_TIMEOUT, work).await.unwrap().is_err());
}

#[tokio::test]
async fn without_a_response_a_change_is_unknown_and_a_read_is_unavailable() {
    let address = serve(|call| match call {
        Call::Get(get) if get.key_bytes == "ready"[..] => {
            Action::Respond(Reply::Get(v1::GetReply::default()))
        }
        _ => Action::Break,
    })
    .await;
    let client = client(&[address], 400);
    // Without a connection, the change might never be sent in this short time.
    let connected =
        async { while let Err(Error::Unavailable { .. }) = client.get("ready").await {} };
    tokio::time::timeout(TEST_TIMEOUT, connected).await.unwrap();
    let change = client.put("k", "v").await.unwrap_err();
    assert!(matches!(change, Error::Unknown { .. }), "{change}");
    assert_eq!(change.outcome(), Outcome::Unknown);
    let read = client.get("k").await.unwrap_err();
    assert!(matches!(read, Error::Unavailable { .. }), "{read}");
}

#[tokio::test]
async fn a_call_to_an_unreachable_service_is_not_applied() {
    let (unreachable, _reserved) = unreachable();
    let error = client(&[unreachable], 300).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    let error = failing_fast(unreachable).put("k", "v").await.unwrap_err();
    assert!(error.to_string().contains(&unreachable.to_string()), "{error}");
}

#[tokio::test]
async fn a_dead_connection_does_not_use_up_a_long_connect_timeout() {
    let live = serve(|_| Action::Respond(put_reply(7, false))).await;
    let (address, listener) = frozen().await;
    tokio::spawn(async move {
        let _dead = listener.accept().await.unwrap();
        while let Ok((mut caller, _)) = listener.accept().await {
            let mut member = TcpStream::connect(live).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut caller, &mut member).await },
            );
        }
    });

    let put = failing_fast(address).put("k", "v").await.unwrap();

    assert_eq!(put.revision, 7);
}

#[tokio::test]
async fn a_call_is_not_applied_if_all_members_are_frozen() {
    let members = [frozen().await, frozen().await, frozen().await];
    let addresses: Vec<SocketAddr> = members.iter().map(|(address, _)| *address).collect();
    let error = client(&addresses, 2_000).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test]
async fn no_quorum_moves_on_to_the_next_endpoint() {
    let minority = serve(|_| Action::Respond(refusal("NO_QUORUM", v1::Outcome::NotApplied))).await;
    let majority = serve(|_| Action::Respond(put_reply(3, false))).await;
    assert_eq!(client(&[minority, majority], LONG_MS).put("k", "v").await.unwrap().revision, 3);
    let error = failing_fast(minority).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::NotApplied { .. }), "{error}");
}

/// A final attempt that timed out would turn a known outcome into an unknown one.
#[tokio::test]
async fn no_try_begins_with_too_little_time() {
    let address = serve(|_| {
        let (code, outcome) = ("NO_QUORUM".to_owned(), v1::Outcome::NotApplied.into());
        Action::Respond(Reply::Error(v1::Error {
            code,
            outcome,
            retry_after_ms: TTL_MS * 95 / 100,
            ..Default::default()
        }))
    })
    .await;
    let client = client(&[address], TTL_MS);
    let put = client.put("k", "v").into_future();
    let error = tokio::time::timeout(TEST_TIMEOUT, put)
        .await
        .expect("it waits for another try")
        .unwrap_err();
    assert!(matches!(error, Error::NotApplied { .. }), "{error}");
}

#[tokio::test]
async fn a_silent_member_is_given_up_for_the_next_one() {
    let silent = serve(|_| Action::Silence).await;
    let live = serve(|_| Action::Respond(put_reply(3, false))).await;
    assert_eq!(client(&[silent, live], RETRY_MS).put("k", "v").await.unwrap().revision, 3);
}

#[tokio::test]
async fn a_network_slower_than_the_connect_timeout_gets_more_time() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        // The client gives up before it gets a response.
        let _first = listener.accept().await.unwrap();
        while let Ok((socket, _)) = listener.accept().await {
            let script: Script =
                Arc::new(Mutex::new(|_: Call| Action::Respond(put_reply(7, false))));
            tokio::spawn(async move {
                // Simulate a slow network.
                tokio::time::sleep(Duration::from_millis(300)).await;
                connection(socket, script).await;
            });
        }
    });
    let options =
        ClientOptions::default().timeout(TEST_TIMEOUT).connect_timeout(Duration::from_millis(200));
    let client = Client::with_options([address.to_string()], options).unwrap();
    assert_eq!(client.put("k", "v").await.unwrap().revision, 7);
}

#[tokio::test]
async fn a_refusal_carries_its_details() {
    let address = serve(|_| {
        let facts = [
            ("presented", "812"),
            ("newest", "900"),
            ("token", "900"),
            ("holder_session", "77"),
            ("holder", "b"),
        ];
        Action::Respond(Reply::Error(v1::Error {
            code: "FENCED".to_owned(),
            facts: facts.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            outcome: v1::Outcome::NotApplied.into(),
            ..Default::default()
        }))
    })
    .await;
    let error =
        client(&[address], LONG_MS).put("k", "v").require_lock(("l", 812)).await.unwrap_err();
    let problem = error.problem().unwrap();
    assert_eq!(
        (problem.code, problem.number("presented"), problem.number("newest")),
        (Code::Fenced, Some(812), Some(900))
    );
    let holder = problem.holder.as_ref().unwrap();
    assert_eq!((holder.token, holder.session, holder.owner.as_str()), (900, 77, "b"));
    assert!(!error.retryable());
}

#[tokio::test]
async fn many_callers_share_a_stream_and_each_gets_its_own_response() {
    let address = serve(|call| match call {
        // Respond out of order. Each response contains its key.
        Call::Get(get) => {
            let number: u64 = std::str::from_utf8(&get.key_bytes).unwrap().parse().unwrap();
            let record =
                v1::Record { key: number.to_string(), mod_revision: number, ..Default::default() };
            Action::Late(
                Duration::from_millis(number % 7),
                Reply::Get(v1::GetReply { header: None, record: Some(record) }),
            )
        }
        _ => Action::Silence,
    })
    .await;
    let client = client(&[address], LONG_MS);
    let tasks: Vec<_> = (0..500_u64)
        .map(|number| {
            let client = client.clone();
            tokio::spawn(async move {
                client.get(number.to_string()).await.unwrap().unwrap().mod_revision == number
            })
        })
        .collect();
    for task in tasks {
        assert!(task.await.unwrap());
    }
}

#[tokio::test]
async fn a_replayed_create_does_not_lengthen_the_deadline() {
    let first_try = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&first_try);
    let address = serve(move |call| match call {
        Call::SessionCreate(_) if seen.lock().unwrap().is_some() => {
            Action::Respond(created(TTL_MS))
        }
        // The first attempt was accepted, and its response is lost.
        Call::SessionCreate(_) => {
            *seen.lock().unwrap() = Some(BootTime::now());
            Action::Silence
        }
        _ => Action::Silence,
    })
    .await;
    let session = client(&[address], RETRY_MS).session().ttl(TTL).await.unwrap();
    assert_eq!(session.state(), LeaseState::Safe);
    let usable = session.deadline().since(first_try.lock().unwrap().unwrap());
    // The TTL less 1 % for drift and a margin of 10 %.
    assert!(usable <= TTL * 89 / 100, "counted from the first try: {usable:?}");
}

#[tokio::test]
async fn a_session_that_cannot_be_renewed_is_lost_by_its_own_clock() {
    let address = serve(|call| match call {
        Call::SessionCreate(_) => Action::Respond(created(4_000)),
        _ => Action::Silence,
    })
    .await;
    let before = BootTime::now();
    // The session must still be alive when its creation returns, even on a busy machine.
    let session = client(&[address], LONG_MS).session().ttl(Duration::from_secs(4)).await.unwrap();
    let usable = Duration::from_millis(3_560);
    assert!(session.deadline() <= BootTime::now().plus(usable));
    let mut states = session.states();
    let reason = tokio::time::timeout(TEST_TIMEOUT, session.lost()).await.unwrap();
    assert!(matches!(reason, LostReason::DeadlinePassed { .. }), "{reason}");
    let after = BootTime::now().since(before);
    assert!(after >= usable, "{after:?}");
    // Latency limits are only checked by `cargo xtask proof latency`, on an idle machine.
    if std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1") {
        assert!(after < usable + Duration::from_millis(160), "{after:?}");
    }
    assert!(matches!(session.check(), Err(Error::Lost(_))));
    assert_eq!(*states.borrow_and_update(), LeaseState::Lost);
    assert!(
        matches!(session.lock("l").await, Err(Error::Lost(_))),
        "a lost session requests nothing"
    );
    // Let the session's keep-alive task run once more.
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(!states.has_changed().unwrap(), "the loss is reported only once");
}

#[tokio::test]
async fn renewals_keep_a_session_until_the_server_ends_it() {
    let mut renewals = 0;
    let address = serve(move |call| match call {
        Call::SessionCreate(_) => Action::Respond(created(6_000)),
        Call::SessionRenew(_) => {
            renewals += 1;
            if renewals <= 2 {
                Action::Respond(renewed(6_000))
            } else {
                Action::Respond(refusal("SESSION_EXPIRED", v1::Outcome::NotApplied))
            }
        }
        _ => Action::Silence,
    })
    .await;
    let before = BootTime::now();
    // A session with a shorter TTL would be lost if this process were delayed for three seconds.
    let session = client(&[address], LONG_MS).session().ttl(Duration::from_secs(6)).await.unwrap();
    assert_eq!(session.lost().await, LostReason::EndedByServer);
    let lived = BootTime::now().since(before);
    assert!(lived > Duration::from_millis(5_340), "it has outlived its first deadline: {lived:?}");
}

/// The grant arrives only in the response to the cancellation.
#[tokio::test]
async fn a_grant_to_a_dropped_caller_is_released() {
    let (acquire_sent, mut acquires) = mpsc::unbounded_channel();
    let (release_sent, mut released) = mpsc::unbounded_channel();
    let address = serve(move |call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(_) => {
            acquire_sent.send(()).unwrap();
            Action::Silence
        }
        Call::LockCancelWait(_) => {
            let granted = v1::LockAcquireReply { token: 41, session: 5, ..Default::default() };
            let result = Some(v1::lock_cancel_wait_reply::Result::Granted(granted));
            Action::Respond(Reply::LockCancelWait(v1::LockCancelWaitReply { header: None, result }))
        }
        Call::LockRelease(release) => {
            release_sent.send(release.token).unwrap();
            Action::Respond(Reply::LockRelease(v1::LockReleaseReply::default()))
        }
        _ => Action::Silence,
    })
    .await;
    let session = client(&[address], LONG_MS).session().ttl(TTL).await.unwrap();
    tokio::select! {
        result = session.lock("l").wait(TTL).into_future() => panic!("{result:?}"),
        _ = acquires.recv() => {}
    }
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, released.recv()).await.unwrap(), Some(41));
}

/// Some threads, such as rayon's, have no tokio runtime.
#[tokio::test]
async fn a_guard_that_is_dropped_on_a_plain_thread_frees_its_lock() {
    let (release_sent, mut released) = mpsc::unbounded_channel();
    let address = serve(move |call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(_) => Action::Respond(Reply::LockAcquire(v1::LockAcquireReply {
            token: 8,
            session: 5,
            ..Default::default()
        })),
        Call::LockRelease(release) => {
            release_sent.send(release.token).unwrap();
            Action::Respond(Reply::LockRelease(v1::LockReleaseReply::default()))
        }
        _ => Action::Silence,
    })
    .await;
    let session = client(&[address], LONG_MS).session().ttl(TTL).await.unwrap();
    let guard = session.lock("l").await.unwrap();
    std::thread::spawn(move || drop(guard)).join().unwrap();
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, released.recv()).await.unwrap(), Some(8));
}

#[tokio::test]
async fn lead_returns_its_result_even_if_the_release_gets_no_response() {
    let address = serve(|call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(_) => Action::Respond(Reply::LockAcquire(v1::LockAcquireReply {
            token: 8,
            session: 5,
            ..Default::default()
        })),
        _ => Action::Silence,
    })
    .await;
    // Releasing the lock uses up the whole 4 s timeout. The other calls must succeed within that
    // timeout.
    let client = client(&[address], 4_000);
    let session = client.session().ttl(TTL).await.unwrap();
    assert_eq!(session.lock("e").lead(|_| async { "done" }).await.unwrap(), "done");
}

#[tokio::test]
async fn a_waiting_acquire_survives_a_broken_stream_with_its_id_and_owner() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let address = serve(move |call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(acquire) => {
            let mut seen = seen.lock().unwrap();
            seen.push(acquire);
            match seen.len() {
                1 => Action::Break,
                _ => Action::Respond(Reply::LockAcquire(v1::LockAcquireReply {
                    token: 8,
                    session: 5,
                    ..Default::default()
                })),
            }
        }
        Call::LockRelease(_) => {
            Action::Respond(Reply::LockRelease(v1::LockReleaseReply::default()))
        }
        _ => Action::Silence,
    })
    .await;
    let session = client(&[address], LONG_MS).session().ttl(TTL).await.unwrap();
    let guard = session.lock("l").wait(TEST_TIMEOUT).await.unwrap();
    assert_eq!(guard.token(), 8);
    guard.release().await.unwrap();
    let requests = requests.lock().unwrap();
    assert_eq!(
        (requests.len(), &requests[0]),
        (2, &requests[1]),
        "a retry must be the same request"
    );
}

#[tokio::test]
async fn each_guard_of_a_session_has_its_own_owner() {
    let owners = Arc::new(Mutex::new(HashSet::new()));
    let seen = Arc::clone(&owners);
    let address = serve(move |call| match call {
        Call::SessionCreate(_) => Action::Respond(created(TTL_MS)),
        Call::LockAcquire(acquire) => {
            seen.lock().unwrap().insert(acquire.owner_id);
            Action::Respond(refusal("HELD", v1::Outcome::NotApplied))
        }
        _ => Action::Silence,
    })
    .await;
    let session = client(&[address], LONG_MS).session().ttl(TTL).await.unwrap();
    for _ in 0..2 {
        assert_eq!(session.lock("l").await.unwrap_err().code(), Some(Code::Held));
    }
    let owners = owners.lock().unwrap();
    assert_eq!(owners.len(), 2);
    // After a process has ended, only the owner name identifies it in the lock's events.
    let process = format!("/{}/", std::process::id());
    assert!(owners.iter().all(|owner| owner.contains(&process)), "{owners:?}");
}

#[tokio::test]
async fn reads_skip_a_frozen_member_and_then_avoid_it() {
    let ((stopped, listener), live) = (frozen().await, serve_paths(live).await);
    let client = client(&[stopped, live], RETRY_MS);
    client.read(v1::QueueGetRequest::default()).await.unwrap();
    // The frozen member wakes up. Its responses differ from the healthy member's, so the test can
    // see which one was called.
    serve_paths_on(listener, |_| {
        Some(frame(&v1::QueueGetReply { queue: Some(v1::Queue::default()), ..Default::default() }))
    });
    let reply = client.read(v1::QueueGetRequest::default()).await.unwrap();
    assert_eq!(reply.queue, None, "it has called the frozen member again");
}

#[tokio::test]
async fn a_watch_and_a_follower_skip_a_frozen_member() {
    let ((stopped, _held), live) = (frozen().await, serve_paths(live).await);
    let (watcher, registry) =
        (client(&[stopped, live], RETRY_MS), client(&[stopped, live], RETRY_MS).registry());
    let (watch, followed) =
        tokio::join!(watcher.watch("k").into_future(), registry.follow("web").into_future());
    watch.unwrap();
    assert_eq!(followed.unwrap().get().index, 7);
}

#[tokio::test]
async fn a_read_is_retried_after_a_broken_connection() {
    let (killed, live) = (serve_paths(|_| None).await, serve_paths(live).await);
    client(&[killed, live], LONG_MS).read(v1::QueueGetRequest::default()).await.unwrap();
    let error = client(&[killed], 300).read(v1::QueueGetRequest::default()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test]
async fn config_never_starts_with_its_default_in_an_outage() {
    let (address, _reserved) = unreachable();
    let client = Client::connect([address.to_string()]).await.unwrap();
    let settings = client.settings("limit").default("10").startup_timeout(Duration::ZERO);
    let error = settings.open(|content| Ok(content.to_vec())).await.unwrap_err();
    assert!(client.is_outage(&error), "{error}");
}

/// A registration expires, and the response to the re-registration is lost. The retry uses the same
/// request id, so the client recognizes the registration as its own instead of another process's.
#[tokio::test]
async fn a_reregistration_with_a_lost_response_is_recognized_as_our_own() {
    let registered = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&registered);
    let (beat_sent, mut beats) = mpsc::unbounded_channel();
    let unary = |message: &dyn Fn(&mut BytesMut)| {
        let mut body = BytesMut::new();
        message(&mut body);
        Action::Respond(Reply::Other(body.freeze()))
    };
    let address = serve(move |call| {
        let Call::Other(call) = call else { panic!("{call:?}") };
        let mut seen = seen.lock().unwrap();
        match call.method.as_str() {
            "/tenure.v1.Services/Register" => {
                seen.push(v1::ServiceRegisterRequest::decode(call.body).unwrap().request.unwrap());
                let token = [5, 0, 9][seen.len().min(3) - 1];
                if token == 0 {
                    return Action::Silence;
                }
                let reply = v1::ServiceRegisterReply { token, ..Default::default() };
                unary(&|body| reply.encode(body).unwrap())
            }
            "/tenure.v1.Services/Heartbeat" => {
                let token = v1::ServiceHeartbeatRequest::decode(call.body).unwrap().token;
                match (seen.len(), token) {
                    (1, Some(5)) => Action::Respond(refusal("NOT_FOUND", v1::Outcome::NotApplied)),
                    (_, Some(9)) => {
                        beat_sent.send(()).unwrap();
                        unary(&|body| v1::ServiceHeartbeatReply::default().encode(body).unwrap())
                    }
                    _ => Action::Respond(refusal("FENCED", v1::Outcome::NotApplied)),
                }
            }
            _ => Action::Silence,
        }
    })
    .await;
    let registry = client(&[address], LONG_MS).registry();
    let check = ServiceCheck::ttl(Duration::from_millis(600));
    let kept = registry.register("web", "a", "10.0.0.1", 80).check(check).await.unwrap();
    tokio::select! {
        () = kept.replaced() => panic!("it took its own registration for that of another process"),
        beat = tokio::time::timeout(TEST_TIMEOUT, beats.recv()) => beat.unwrap().unwrap(),
    }
    assert_eq!(kept.token(), 9);
    let registered = registered.lock().unwrap();
    // On a busy machine, the client may also have timed out on an attempt that the server responded
    // to.
    assert!(
        registered.len() >= 3 && registered[2..].iter().all(|retry| retry.id == registered[1].id)
    );
}

#[derive(Debug, thiserror::Error)]
#[error("the mail was not sent")]
struct NotSent(#[source] Error);

/// The next caller must not get a new attempt if this one may have done the work.
#[tokio::test]
async fn work_whose_outcome_is_unknown_is_not_free_for_the_next_caller() {
    use v1::idempotency_begin_reply::Result as BeginResult;
    use v1::idempotency_fail_request::How;
    let ends = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&ends);
    let address = serve(move |call| match call {
        Call::Other(call) if call.method == "/tenure.v1.Idempotency/Begin" => {
            let granted = v1::IdempotencyGranted {
                attempt: 7,
                attempt_no: 1,
                attempt_ttl_ms: TTL_MS,
                ..Default::default()
            };
            let reply = v1::IdempotencyBeginReply {
                result: Some(BeginResult::Granted(granted)),
                ..Default::default()
            };
            Action::Respond(Reply::Other(reply.encode_to_vec().into()))
        }
        Call::Other(call) if call.method == "/tenure.v1.Idempotency/Fail" => {
            seen.lock()
                .unwrap()
                .push(v1::IdempotencyFailRequest::decode(call.body).unwrap().how.unwrap());
            Action::Respond(Reply::Other(
                v1::IdempotencyFailReply::default().encode_to_vec().into(),
            ))
        }
        _ => Action::Silence,
    })
    .await;
    let records = client(&[address], LONG_MS).idempotent("");
    let unknown = || Error::Unknown { request: "put", reason: "no response".to_owned() };
    let failures: [(Failure, How); 4] = [
        (unknown().into(), How::Unknown(true)),
        (NotSent(unknown()).into(), How::Unknown(true)),
        (std::io::Error::other("an unreadable receipt").into(), How::Unknown(true)),
        (Failure::retryable("unknown address"), How::Retryable(true)),
    ];
    for (failure, how) in failures {
        let ran = records.run("mail=welcome", |_| async move { Err(failure) }).await;
        assert!(matches!(ran, Err(RunError::Work(_))), "{ran:?}");
        assert_eq!(ends.lock().unwrap().pop(), Some(how));
    }
}

/// The server has forgotten the request id by then, so it only knows the attempt by its name.
#[tokio::test]
async fn a_lost_grant_is_undone_by_its_name_after_a_long_outage() {
    let (names, mut seen) = mpsc::unbounded_channel();
    let is_back = Arc::new(Mutex::new(false));
    let responds = is_back.clone();
    let address = serve(move |call| match call {
        Call::Other(call)
            if call.method == v1::IdempotencyBeginRequest::PATH && *responds.lock().unwrap() =>
        {
            let _ =
                names.send((false, v1::IdempotencyBeginRequest::decode(call.body).unwrap().waiter));
            Action::Respond(Reply::Error(v1::Error {
                code: "NEEDS_RECONCILE".into(),
                ..Default::default()
            }))
        }
        Call::Other(call) if call.method == v1::IdempotencyCancelWaitRequest::PATH => {
            let _ = names
                .send((true, v1::IdempotencyCancelWaitRequest::decode(call.body).unwrap().waiter));
            Action::Respond(Reply::Other(Bytes::new()))
        }
        _ => Action::Break,
    })
    .await;
    let lost = client(&[address], RETRY_MS).idempotent("").begin("k").await.unwrap_err();
    assert_eq!(lost.outcome(), Outcome::Unknown);
    *is_back.lock().unwrap() = true;
    let cancelled = async {
        let (_, name) = seen.recv().await.unwrap();
        while seen.recv().await.unwrap() != (true, name.clone()) {}
        assert!(!name.is_empty());
    };
    tokio::time::timeout(TEST_TIMEOUT, cancelled).await.unwrap();
}
