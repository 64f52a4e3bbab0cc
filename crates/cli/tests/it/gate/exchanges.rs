//! The exchanges of `tests/clients/conformance/idempotency.json`, which the middlewares of all
//! languages run too. Here they run against the gate, and against the layer for Rust services.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::response::Response;
use serde_json::Value;
use tenure_client::tower::IdempotencyLayer;
use tenure_client::{Client, Decision, OnUnknown, StoredResult};

use super::app::respond;
use super::wire::send_request;
use super::{App, Gate};
use crate::common::{Server, ok, wait_for};

/// The handler behind the keys. It responds as the current request of the table says.
#[derive(Default)]
struct Handler {
    request: Mutex<Value>,
    runs: AtomicUsize,
}

impl Handler {
    fn run(&self) -> (u16, Vec<(String, String)>) {
        self.runs.fetch_add(1, Ordering::SeqCst);
        let request = self.request.lock().unwrap();
        (request["status"].as_u64().unwrap_or(201) as u16, pairs(&request["response_headers"]))
    }
}

/// A gate or a layer in front of a handler.
struct Subject<'a> {
    address: &'a str,
    handler: &'a Handler,
    /// The header lines that name a caller, and those that name a tenant.
    caller: fn(&str) -> String,
    tenant: fn(&str) -> String,
    log: &'a dyn Fn() -> String,
    decide: &'a dyn Fn(&str, &str),
}

fn exchanges() -> Vec<Value> {
    let table = include_str!("../../../../../tests/clients/conformance/idempotency.json");
    serde_json::from_str::<Value>(table).unwrap()["exchanges"].as_array().unwrap().clone()
}

fn pairs(object: &Value) -> Vec<(String, String)> {
    let fields = object.as_object().into_iter().flatten();
    fields.map(|(name, value)| (name.clone(), value.as_str().unwrap().to_owned())).collect()
}

fn lines(headers: &[(String, String)]) -> String {
    headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect()
}

fn play(exchange: &Value, subject: &Subject<'_>) {
    let key = exchange["key"].as_str();
    for request in exchange["requests"].as_array().unwrap() {
        let text = |name: &str| request[name].as_str();
        let headers = [
            "Content-Type: application/json\r\n".to_owned(),
            key.map(|key| format!("Idempotency-Key: {key}\r\n")).unwrap_or_default(),
            (subject.caller)(text("caller").unwrap_or("ann")),
            text("tenant").map(subject.tenant).unwrap_or_default(),
            lines(&pairs(&request["headers"])),
        ];
        subject.handler.request.lock().unwrap().clone_from(request);

        let runs = subject.handler.runs.load(Ordering::SeqCst);
        let operation = format!("POST {}", text("path").unwrap_or("/orders"));
        let body = text("body").unwrap_or("{}");
        let response = send_request(subject.address, &operation, &headers.concat(), body);

        let problem: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let kind = problem["type"].as_str().and_then(|kind| kind.rsplit(':').next());
        let got = match kind {
            _ if subject.handler.runs.load(Ordering::SeqCst) > runs => "runs",
            Some(kind) => kind,
            None if response.text() == "settled" => "settled",
            None if response.has("idempotent-replayed") => "replay",
            None => "something else",
        };
        let context = format!("{}: {request} got {response:?}", exchange["description"]);
        let allowed = request["gets"].as_array().cloned().unwrap_or(vec![request["gets"].clone()]);
        assert!(allowed.contains(&got.into()), "{context}");

        assert_eq!(problem["error"]["code"].as_str(), kind, "{context}");
        assert_eq!(problem["error"]["message"], problem["detail"], "{context}");
        assert!(response.text().contains(text("says").unwrap_or_default()), "{context}");
        wait_for(&context, || (subject.log)().contains(text("logs").unwrap_or_default()));
        text("operator").inspect(|decision| (subject.decide)(decision, key.unwrap()));
    }
}

#[test]
fn the_gate_follows_the_table() {
    let handler = Arc::new(Handler::default());
    let behind = handler.clone();
    let app = App::start(move |_, conn| {
        let (status, headers) = behind.run();
        respond(conn, status, &lines(&headers), "")
    });
    let hook = App::start(|_, conn| {
        respond(conn, 200, "", r#"{"decision": "complete", "body": "settled"}"#)
    });

    for exchange in exchanges() {
        let mut settings = String::new();
        for (name, value) in exchange["settings"].as_object().into_iter().flatten() {
            let hook = Value::from(format!("http://{}", hook.address));
            settings += &format!("{name} = {}\n", if name == "settle" { &hook } else { value });
        }
        if exchange["key"].is_null() {
            settings += "required = true";
        }
        let gate = Gate::with(&app, &settings);

        let subject = Subject {
            address: &gate.address,
            handler: &handler,
            caller: |caller| match caller {
                "guest" => String::new(),
                _ => format!("Authorization: Bearer {caller}\r\n"),
            },
            tenant: |tenant| format!("X-Tenant-Id: {tenant}\r\n"),
            log: &|| gate.log(),
            decide: &|decision, key| drop(ok(gate.records(), &["gate", "settle", decision, key])),
        };
        play(&exchange, &subject);
    }
}

fn layer(client: &Client, service: &str, settings: &Value) -> IdempotencyLayer {
    let mut layer = IdempotencyLayer::new(client, |request| {
        request.headers.get("x-user")?.to_str().ok().map(str::to_owned)
    });
    for (name, value) in settings.as_object().into_iter().flatten() {
        layer = match &**name {
            "on_unknown" => layer.on_unknown(OnUnknown::Retry),
            "ignore_key" => layer.ignore_key(|_| true),
            "settle" => layer
                .settle(async |_, _| Ok(Some(Decision::Complete(StoredResult::new("settled"))))),
            "random_keys" => {
                let whole = format!("^(?:{})$", value.as_str().unwrap());
                let pattern = regex_lite::Regex::new(&whole).unwrap();
                layer.random_keys(move |key| pattern.is_match(key))
            }
            other => panic!("unknown setting `{other}`"),
        };
    }
    layer.service(service)
}

#[tokio::test]
async fn the_layer_follows_the_table() {
    let server = Server::start(&[]);
    let client = Client::connect([&server.address]).await.unwrap();

    for (number, exchange) in exchanges().into_iter().enumerate() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _logging = tracing::subscriber::set_default(logger);

        let handler = Arc::new(Handler::default());
        let behind = handler.clone();
        let app = Router::new().fallback(move || async move {
            let (status, headers) = behind.run();
            let response = Response::builder().status(status);
            let response =
                headers.iter().fold(response, |it, (name, value)| it.header(name, value));
            response.body(String::new()).unwrap()
        });
        let service = format!("shop-{number}");
        let app = app.layer(layer(&client, &service, &exchange["settings"]));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = tokio::spawn(async move { axum::serve(listener, app).await });

        let (records, scope) = (server.address.clone(), format!("{service} ann POST /orders"));
        let playing = tokio::task::spawn_blocking(move || {
            let subject = Subject {
                address: &address,
                handler: &handler,
                caller: |caller| format!("X-User: {caller}\r\n"),
                tenant: |tenant| format!("Host: {tenant}.example\r\n"),
                log: &|| std::fs::read_to_string(log.path()).unwrap(),
                decide: &|decision, key| {
                    ok(&records, &["once", "reconcile", key, decision, "--scope", &scope]);
                },
            };
            play(&exchange, &subject);
        });
        playing.await.unwrap();
        serving.abort();
    }
}
