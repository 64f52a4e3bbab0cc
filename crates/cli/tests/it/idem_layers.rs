//! The layer for idempotency keys among other layers: transactions, CORS, compression and streams.

use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Extension, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, routing::post};
use http_body_util::BodyExt as _;
use tenure_client::testing::TestServer;
use tenure_client::tower::IdempotencyLayer;
use tenure_client::{Attempt, Decision, StoredResult};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codegen::Service as _;
use tower_http::compression::CompressionLayer;
use tower_http::cors::CorsLayer;

use crate::common::{LIMIT, http};
use crate::rust_client::{HOUR, within_limit};

fn keys(server: &TestServer) -> IdempotencyLayer {
    // Use a long lease, so that the tests fail unless the layer itself reports a dead attempt.
    IdempotencyLayer::new(server.client(), |_| Some("ann".to_owned()))
        .service("shop")
        .attempt_ttl(HOUR)
        .wait(LIMIT)
}

fn request(path: &str, key: &str) -> axum::http::request::Builder {
    Request::post(path).header("idempotency-key", key)
}

async fn call(
    app: &Router,
    request: axum::http::request::Builder,
    body: impl Into<Body>,
) -> Response {
    within_limit(app.clone().call(request.body(body.into()).unwrap())).await.unwrap()
}

/// The status and the body, or the kind of a refusal.
fn summary(status: u16, body: &[u8]) -> String {
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let kind = problem["type"].as_str().and_then(|kind| kind.rsplit(':').next());
    format!("{status} {}", kind.unwrap_or(&String::from_utf8_lossy(body)))
}

async fn read(response: Response) -> String {
    let status = response.status().as_u16();
    summary(status, &within_limit(to_bytes(response.into_body(), usize::MAX)).await.unwrap())
}

async fn listen(app: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, app).await });
    address
}

async fn send(address: &str, path: &'static str, headers: String, body: Vec<u8>) -> String {
    let address = address.to_owned();
    let response =
        tokio::task::spawn_blocking(move || http(&address, "POST", path, &headers, &body).unwrap());
    let response = response.await.unwrap();
    summary(response.status, response.body.as_bytes())
}

/// Commits after the handler, as `axum-sqlx-tx` does.
async fn transaction(request: Request, next: Next) -> Response {
    let fails = request.headers().contains_key("x-commit-fails");
    let response = next.run(request).await;
    tokio::task::yield_now().await;
    if fails {
        (StatusCode::INTERNAL_SERVER_ERROR, "rolled back").into_response()
    } else {
        response
    }
}

#[tokio::test]
async fn a_failed_commit_is_never_replayed_as_a_success() {
    let server = TestServer::start().await;
    let routes = Router::new()
        .route("/orders", post(|| async { (StatusCode::CREATED, "order") }))
        .route("/empty", post(|| async { StatusCode::NO_CONTENT }));
    let inside = routes.clone().layer(from_fn(transaction)).layer(keys(&server).service("inside"));
    let outside = routes.layer(keys(&server).service("outside")).layer(from_fn(transaction));
    for app in [inside, outside] {
        let address = listen(app).await;
        for (path, success) in [("/orders", "201 order"), ("/empty", "204 ")] {
            let ask = |headers: &str| {
                send(&address, path, format!("idempotency-key: {headers}\r\n"), Vec::new())
            };
            assert_eq!(ask("1\r\nx-commit-fails: yes").await, "500 rolled back");
            assert_eq!(ask("1").await, "409 needs-reconcile");
            assert_eq!([ask("2").await, ask("2").await], [success; 2]);
        }
    }
}

#[tokio::test]
async fn a_response_that_is_not_read_is_replayed() {
    let server = TestServer::start().await;
    let (started, finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (starting, finishing) = (started.clone(), finish.clone());
    let slow = move || async move {
        starting.notify_one();
        finishing.notified().await;
        "slow"
    };
    let effect =
        |Extension(attempt): Extension<Attempt>| async move { attempt.effect_key().to_owned() };
    // With two nested idempotency layers, the inner one must not wait for the key that the outer
    // one holds.
    let app = Router::new()
        .route("/slow", post(slow))
        .route("/effect", post(effect).layer(keys(&server)));
    let app = app.layer(keys(&server));

    let unread = call(&app, request("/effect", "1"), "").await;
    let retry = read(call(&app, request("/effect", "1"), "").await).await;
    assert_eq!((retry.len(), &retry), ("200 ".len() + 64, &read(unread).await));
    drop(call(&app, request("/effect", "2"), "").await);
    assert_eq!(
        call(&app, request("/effect", "2"), "").await.headers()["idempotent-replayed"],
        "true"
    );

    tokio::select! {
        _ = call(&app, request("/slow", "1"), "") => panic!("the client disconnects first"),
        () = started.notified() => finish.notify_one(),
    }
    assert_eq!(read(call(&app, request("/slow", "1"), "").await).await, "200 slow");
}

#[tokio::test]
async fn a_stream_is_passed_on_at_once_and_replayed_only_if_it_is_complete() {
    let server = TestServer::start().await;
    let (opening, mut opened) = mpsc::unbounded_channel();
    let events = move || async move {
        let (sender, events) = mpsc::unbounded_channel::<std::io::Result<&'static str>>();
        opening.send(sender).unwrap();
        Body::from_stream(UnboundedReceiverStream::new(events))
    };
    let app = Router::new().route("/", post(events)).layer(keys(&server));
    for key in ["read", "disconnected", "broken"] {
        let mut body = call(&app, request("/", key), "").await.into_body();
        let sender = opened.recv().await.unwrap();
        sender.send(Ok("one ")).unwrap();
        assert_eq!(within_limit(body.frame()).await.unwrap().unwrap().into_data().unwrap(), "one ");
        let body = (key != "disconnected").then_some(body);
        sender
            .send(if key == "broken" {
                Err(std::io::Error::other("no database"))
            } else {
                Ok("two")
            })
            .unwrap();
        drop(sender);
        if let Some(body) = body {
            let rest = within_limit(to_bytes(body, 100)).await.ok();
            assert_eq!(rest, (key == "read").then_some(Bytes::from("two")));
        }
        let retry = read(call(&app, request("/", key), "").await).await;
        assert_eq!(retry, if key == "broken" { "409 needs-reconcile" } else { "200 one two" });
    }
}

#[tokio::test]
async fn a_panic_is_an_unknown_outcome_at_once() {
    let server = TestServer::start().await;
    let handler = |body: String| async move { assert_eq!(body, "fine", "the handler panics") };
    let app = Router::new().route("/", post(handler)).layer(keys(&server));
    let first = tokio::spawn(app.clone().call(request("/", "1").body(Body::empty()).unwrap()));
    assert!(first.await.unwrap_err().is_panic());
    assert_eq!(read(call(&app, request("/", "1"), "").await).await, "409 needs-reconcile");
}

#[tokio::test]
async fn a_request_that_was_decided_as_failed_is_never_replayed_as_a_success() {
    let server = TestServer::start().await;
    let fail = |_, _| async { Ok(Some(Decision::Fail(StoredResult::failure("", "declined", "")))) };
    let app = Router::new()
        .route("/", post(async || StatusCode::GATEWAY_TIMEOUT))
        .layer(keys(&server).settle(fail));

    assert_eq!(read(call(&app, request("/", "1"), "").await).await, "504 ");
    assert_eq!(read(call(&app, request("/", "1"), "").await).await, "500 declined");
}

#[tokio::test]
async fn the_limit_of_a_body_is_that_of_the_gate() {
    let server = TestServer::start().await;
    let size =
        |body: Body| async move { to_bytes(body, usize::MAX).await.unwrap().len().to_string() };
    let address = listen(Router::new().route("/photos", post(size)).layer(keys(&server))).await;
    let ask = |key: &str, size| {
        send(&address, "/photos", format!("idempotency-key: {key}\r\n"), vec![7; size])
    };

    assert_eq!(ask("1", 16 << 20).await, "200 16777216");
    assert_eq!(ask("2", (16 << 20) + 1).await, "413 request-too-large");
}

#[tokio::test]
async fn replays_and_refusals_work_with_cors_and_compression_in_either_order() {
    let server = TestServer::start().await;
    let text = "an order that is long enough to be compressed";
    let routes =
        Router::new().route("/", post(move || async move { ([("set-cookie", "id=1")], text) }));
    let origins = ["https://a.example", "https://b.example"];
    let cors = CorsLayer::new()
        .allow_origin(origins.map(|origin| origin.parse().unwrap()))
        .allow_credentials(true);
    let others = (cors, CompressionLayer::new());
    // Adding the layers as a tuple gives the idempotency layer the compression layer's body type
    // instead of axum's.
    let inside = routes.clone().layer((keys(&server).service("inside"), others.clone()));
    let outside = routes.layer((others, keys(&server).service("outside")));
    let check = |headers: &HeaderMap, origin: &str| {
        assert_eq!(headers["access-control-allow-origin"], origin);
        assert_eq!(headers["access-control-allow-credentials"], "true");
        for name in headers.keys().filter(|name| *name != "vary") {
            assert_eq!(headers.get_all(name).iter().count(), 1, "{headers:?}");
        }
    };
    for app in [inside, outside] {
        let from = |origin: &str, key: &str| request("/", key).header("origin", origin);
        let first = call(&app, from(origins[0], "1").header("accept-encoding", "gzip"), "").await;
        check(first.headers(), origins[0]);
        assert!(first.headers().contains_key("set-cookie"));

        let preflight = Request::options("/").header("origin", origins[1]);
        call(&app, preflight.header("access-control-request-method", "POST"), "").await;
        for origin in origins {
            let replay = call(&app, from(origin, "1"), "").await;
            check(replay.headers(), origin);
            assert!(
                ["set-cookie", "content-encoding"]
                    .iter()
                    .all(|name| !replay.headers().contains_key(*name))
            );
            assert_eq!(read(replay).await, format!("200 {text}"));
            for (key, refusal) in [("1", "422 mismatch"), ("undefined", "400 key-malformed")] {
                let response = call(&app, from(origin, key), "other").await;
                check(response.headers(), origin);
                assert_eq!(read(response).await, refusal);
            }
        }
        let foreign = call(&app, from("https://evil.example", "1"), "").await;
        assert!(!foreign.headers().contains_key("access-control-allow-origin"));
    }
}

#[tokio::test]
async fn an_event_is_identified_by_its_id_and_its_url() {
    let server = TestServer::start().await;
    let id = |_: &_, body: &Bytes| Some(str::from_utf8(body).ok()?.split_once(':')?.0.to_owned());
    let app = Router::new().route("/events", post(|body: String| async { body }));
    let app = app.layer(IdempotencyLayer::webhook(server.client(), id).service("shop"));
    for (url, body, expected) in [
        ("/events", "7:first", "200 7:first"),
        ("/events", "7:second", "200 7:first"),
        ("/events?shop=2", "7:third", "200 7:third"),
        ("/events", "undefined:fourth", "400 key-malformed"),
        ("/events", "fifth", "400 key-malformed"),
    ] {
        assert_eq!(read(call(&app, Request::post(url), body).await).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[should_panic(expected = "needs `.service(NAME)`")]
async fn a_layer_without_the_name_of_its_service_is_refused() {
    let server = TestServer::start().await;
    let _: Router = Router::new().route("/", post(async || "")).layer(keys(&server).service(""));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_may_depend_on_the_request() {
    let server = TestServer::start().await;
    let by_host = keys(&server).service_of(|request| {
        tenure_client::http::host_name(request.headers["host"].to_str().unwrap())
    });
    let handler = async |headers: HeaderMap| headers["host"].to_str().unwrap().to_owned();
    let app = Router::new().route("/", post(handler)).layer(by_host);
    let send =
        async |host| read(call(&app, request("/", "k").header("host", host), "").await).await;

    assert_eq!(send("acme.example").await, "200 acme.example");
    assert_eq!(send("globex.example").await, "200 globex.example");
    assert_eq!(send("acme.example:80").await, "200 acme.example");
    assert_eq!(send("127.0.0.1").await, "500 service-missing");
}
