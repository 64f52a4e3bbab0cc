//! Idempotency keys of a real axum service over a real server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::{HttpResponse, LIMIT, Server, http};
use crate::rust_client::{HOUR, connect, within_limit};
use axum::extract::Extension;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Router, body::Bytes};
use serde_json::Value;
use tenure_client::tower::IdempotencyLayer;
use tenure_client::{Attempt, Client};
use tokio::sync::RwLock;
use tonic::codegen::Service as _;
use tracing::Instrument as _;

#[derive(Default)]
struct Orders {
    count: AtomicU64,
    /// Blocks all order handlers while the test holds the write lock.
    gate: RwLock<()>,
}

async fn serve(layer: IdempotencyLayer, orders: Arc<Orders>) -> String {
    let slow = |Extension(attempt): Extension<Attempt>, body: Bytes| async move {
        drop(orders.gate.read().await);
        let order = orders.count.fetch_add(1, Ordering::SeqCst) + 1;
        assert!(attempt.token() > 0);
        let headers =
            [("content-encoding", "identity"), ("set-cookie", "secret=1"), ("traceparent", "t")];
        (StatusCode::CREATED, headers, format!("order {order} of {} bytes", body.len()))
    };
    let status = |headers: HeaderMap| async move {
        let code: u16 = headers["x-status"].to_str().unwrap().parse().unwrap();
        let outcome = headers.get("x-outcome").cloned().unwrap_or_else(|| "".parse().unwrap());
        (StatusCode::from_u16(code).unwrap(), [("idempotency-outcome", outcome)], "said")
    };
    let app = Router::new()
        .route("/orders", post(slow).get(|| async { "all" }))
        .route("/status", post(status))
        .route("/large", post(|| async { "x".repeat(300_000) }))
        .route("/linked", post(|| async { ([("link", "x".repeat(70_000))], "made") }))
        .route("/free", get(|| async { "free" }))
        .layer(layer);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, app).await });
    address
}

/// How long the idempotency layer waits for a response to be stored before it sends it anyway.
const STORE_WAIT: Duration = Duration::from_secs(5);
/// Whether storing a response has ever taken as long as [`STORE_WAIT`].
static HAS_STALLED: AtomicBool = AtomicBool::new(false);

/// Sends a request. If [`HAS_STALLED`] is set, retries it while its idempotency key is in flight.
async fn send_retrying(
    address: &str,
    method: &'static str,
    path: &'static str,
    headers: &str,
    body: &str,
) -> HttpResponse {
    let began = Instant::now();
    loop {
        let response = send(address, method, path, headers, body).await;
        let is_in_flight = response.status == 409 && kind(&response) == "in-flight";
        if !is_in_flight || !HAS_STALLED.load(Ordering::SeqCst) || began.elapsed() > LIMIT {
            return response;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn send(
    address: &str,
    method: &'static str,
    path: &'static str,
    headers: &str,
    body: &str,
) -> HttpResponse {
    let (address, headers, body) =
        (address.to_owned(), format!("x-user: alice\r\n{headers}"), body.to_owned());
    let began = Instant::now();
    let response = tokio::task::spawn_blocking(move || {
        http(&address, method, path, &headers, body.as_bytes())
    })
    .await;
    HAS_STALLED.fetch_or(began.elapsed() >= STORE_WAIT, Ordering::SeqCst);
    response.unwrap().unwrap()
}

/// A response with its headers.
async fn raw(address: &str, headers: &str, body: &str) -> String {
    use std::io::{Read as _, Write as _};
    let head = format!(
        "POST /orders HTTP/1.1\r\nhost: localhost\r\nx-user: alice\r\nconnection: close\r\n\
         content-length: {}",
        body.len()
    );
    let (address, request) = (address.to_owned(), format!("{head}\r\n{headers}\r\n{body}"));
    let send_retrying = move || {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    tokio::task::spawn_blocking(send_retrying).await.unwrap()
}

fn kind(response: &HttpResponse) -> String {
    let problem: Value =
        serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{}", response.body));
    problem["type"]
        .as_str()
        .unwrap()
        .trim_start_matches(tenure_client::tower::PROBLEM_TYPES)
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_runs_each_key_once() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let user = |request: &Parts| request.headers.get("x-user")?.to_str().ok().map(str::to_owned);
    let layer = IdempotencyLayer::new(&client, user)
        .service("shop")
        .request_bytes_max(1_000)
        .attempt_ttl(HOUR)
        .wait(Duration::ZERO)
        .ignore_fields(["/sent_at".to_owned()]);
    let orders = Arc::new(Orders::default());
    let address = serve(layer, orders.clone()).await;

    // Safe HTTP methods need no idempotency key. Other methods need a valid one.
    assert_eq!(send_retrying(&address, "GET", "/orders", "", "").await.body, "all");
    let missing = send_retrying(&address, "POST", "/orders", "", "{}").await;
    assert_eq!((missing.status, &*kind(&missing)), (400, "key-missing"));
    for bad in [
        "idempotency-key: \"open\r\n",
        "idempotency-key: \r\n",
        "idempotency-key: a\r\nidempotency-key: b\r\n",
    ] {
        let response = send_retrying(&address, "POST", "/orders", bad, "{}").await;
        assert_eq!((response.status, &*kind(&response)), (400, "key-malformed"), "{bad}");
    }
    let long = format!("\"{}\"", "x".repeat(1_000));
    let large = send_retrying(&address, "POST", "/orders", "idempotency-key: l\r\n", &long).await;
    assert_eq!((large.status, &*kind(&large)), (413, "request-too-large"));

    // Of twenty concurrent requests, only one runs. Retries get its response, with or without
    // quotes around the key.
    let closed = orders.gate.write().await;
    let mut at_once = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let address = address.clone();
        at_once.spawn(async move {
            send(&address, "POST", "/orders", "idempotency-key: k-1\r\n", r#"{"a":1,"sent_at":1}"#)
                .await
        });
    }
    for _ in 0..19 {
        let refused = within_limit(at_once.join_next()).await.unwrap().unwrap();
        assert_eq!((refused.status, &*kind(&refused)), (409, "in-flight"));
    }
    drop(closed);
    let created = within_limit(at_once.join_next()).await.unwrap().unwrap();
    assert_eq!((created.status, orders.count.load(Ordering::SeqCst)), (201, 1));
    let again = send_retrying(
        &address,
        "POST",
        "/orders",
        "idempotency-key: \"k-1\"\r\n",
        r#"{"sent_at": 2, "a": 1}"#,
    )
    .await;
    assert_eq!((again.status, &*again.body), (201, "order 1 of 19 bytes"));
    assert_eq!(orders.count.load(Ordering::SeqCst), 1);
    let shipping =
        serve(IdempotencyLayer::new(&client, user).service("shipping"), orders.clone()).await;
    let passed_on =
        send_retrying(&shipping, "POST", "/orders", "idempotency-key: k-1\r\n", r#"{"a":1}"#).await;
    assert_eq!(passed_on.body, "order 2 of 7 bytes", "a key belongs to its service");
    let other =
        send_retrying(&address, "POST", "/orders", "idempotency-key: k-1\r\n", r#"{"a":2}"#).await;
    assert_eq!((other.status, &*kind(&other)), (422, "mismatch"));
    let bob = {
        let address = address.clone();
        tokio::task::spawn_blocking(move || {
            http(&address, "POST", "/orders", "x-user: bob\r\nidempotency-key: k-1\r\n", b"{}")
                .unwrap()
        })
    };
    assert_eq!(bob.await.unwrap().body, "order 3 of 2 bytes", "a key belongs to its caller");

    // A replay has the headers that describe the body.
    let raw = raw(&address, "idempotency-key: k-1\r\n", r#"{"a":1}"#).await;
    assert!(
        raw.contains("content-encoding: identity") && raw.contains("idempotent-replayed: true"),
        "{raw}"
    );
    assert!(!raw.contains("set-cookie") && !raw.contains("traceparent"), "{raw}");

    // The status decides whether a response is stored, unless the service sets the outcome.
    let status_of = async |key: &str, headers: &str| {
        send_retrying(
            &address,
            "POST",
            "/status",
            &format!("idempotency-key: {key}\r\n{headers}"),
            "",
        )
        .await
        .status
    };
    assert_eq!(status_of("s1", "x-status: 404\r\n").await, 404);
    assert_eq!(status_of("s1", "x-status: 200\r\n").await, 404, "a refusal is a response");
    assert_eq!(status_of("s2", "x-status: 429\r\n").await, 429);
    assert_eq!(
        status_of("s2", "x-status: 200\r\n").await,
        200,
        "a refusal that may be temporary is not stored"
    );
    assert_eq!(status_of("s3", "x-status: 500\r\nx-outcome: final\r\n").await, 500);
    assert_eq!(status_of("s3", "x-status: 200\r\n").await, 500);
    assert_eq!(status_of("s4", "x-status: 500\r\nx-outcome: retryable\r\n").await, 500);
    assert_eq!(status_of("s4", "x-status: 200\r\n").await, 200);
    // The outcome is unknown, so the request is not repeated.
    assert_eq!(status_of("s5", "x-status: 500\r\n").await, 500);
    let dead =
        send_retrying(&address, "POST", "/status", "idempotency-key: s5\r\nx-status: 200\r\n", "")
            .await;
    assert_eq!((dead.status, &*kind(&dead)), (409, "needs-reconcile"));

    // A response that is too large to store is sent once. Retries are refused.
    let first = send_retrying(&address, "POST", "/large", "idempotency-key: big\r\n", "").await;
    assert_eq!((first.status, first.body.len()), (200, 300_000));
    let second = send_retrying(&address, "POST", "/large", "idempotency-key: big\r\n", "").await;
    assert_eq!((second.status, &*kind(&second)), (409, "result-not-retained"));
    // A response whose headers are too large to store is also sent only once.
    let first = send_retrying(&address, "POST", "/linked", "idempotency-key: links\r\n", "").await;
    assert_eq!((first.status, &*first.body), (200, "made"));
    let second = send_retrying(&address, "POST", "/linked", "idempotency-key: links\r\n", "").await;
    assert_eq!((second.status, &*kind(&second)), (409, "result-not-retained"));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_service_nothing_runs() {
    let unused = crate::common::free_address();
    let options = tenure_client::ClientOptions::default().timeout(Duration::from_millis(300));
    let client = Client::with_options([unused], options).unwrap();
    let orders = Arc::new(Orders::default());
    let address = serve(
        IdempotencyLayer::new(&client, |_| Some("alice".to_owned())).service("shop"),
        orders.clone(),
    )
    .await;
    let refused = send_retrying(&address, "POST", "/orders", "idempotency-key: k\r\n", "{}").await;
    assert_eq!((refused.status, &*kind(&refused)), (503, "unavailable"));
    assert_eq!(orders.count.load(Ordering::SeqCst), 0);
    assert_eq!(send_retrying(&address, "GET", "/free", "", "").await.body, "free");
}

/// Outside of the request's span, the service's log lines could not be attributed to a request.
#[tokio::test]
async fn a_service_runs_in_the_span_of_its_request() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let _logs = tracing::subscriber::set_default(tracing_subscriber::registry());
    let span_name =
        || async { tracing::Span::current().metadata().map_or("none", tracing::Metadata::name) };
    let layer = IdempotencyLayer::new(&client, |_| Some("alice".to_owned())).service("shop");
    let mut app: Router = Router::new().route("/", post(span_name)).layer(layer);
    let request = axum::http::Request::post("/")
        .header("idempotency-key", "1")
        .body(axum::body::Body::empty())
        .unwrap();
    let response = app.call(request).instrument(tracing::info_span!("request")).await.unwrap();
    assert_eq!(axum::body::to_bytes(response.into_body(), 100).await.unwrap(), "request");
}
