//! Runs the Rust examples of the documents. Those for guards are in the tests of that crate.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Extension, Json, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, routing::post};
use tenure_client::testing::TestServer;
use tenure_client::tower::IdempotencyLayer;
use tenure_client::{
    Attempt, Client, Code, Decision, Error, NewJob, OnUnknown, StoredResult, Term, v1,
};
use tonic::codegen::Service as _;

use crate::recipes::{page, root};
use crate::rust_client::{HOUR, until, within_limit};

/// These directories quote the project's own code.
const FOR_CONTRIBUTORS: [&str; 2] = ["contributing", "design"];

fn documents(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        } else if path.is_dir() && !FOR_CONTRIBUTORS.iter().any(|name| path.ends_with(name)) {
            found.extend(documents(&path));
        }
    }
    found
}

fn without_indentation(code: &str) -> String {
    code.lines().map(str::trim).collect::<Vec<_>>().join("\n")
}

#[test]
fn every_example_is_in_a_test() {
    let tests = ["crates/cli/tests/it/rust_examples.rs", "crates/guard/tests/examples.rs"];
    let tests = tests.map(|file| fs::read_to_string(root().join(file)).unwrap()).concat();
    let tests = without_indentation(&tests);

    let mut count = 0;
    for document in documents(&root().join("docs")) {
        for rest in fs::read_to_string(&document).unwrap().split("```rust\n").skip(1) {
            let (example, _) = rest.split_once("```").unwrap();
            let example = without_indentation(example)
                .replace("\"127.0.0.1:2379\"", "endpoint")
                .replace("\"margin.last\"", "margin_file");

            assert!(tests.contains(&example), "no test has this of {document:?}:\n{example}");
            count += 1;
        }
    }
    assert!(count > 0, "no example was found");
}

#[test]
fn the_program_of_the_clients_readme_is_the_one_that_is_tested() {
    let readme = page("crates/client/README.md");
    let (_, rest) = readme.split_once("Box<dyn std::error::Error>> {\n").unwrap();
    let (program, _) = rest.split_once("```").unwrap();

    let program = program.replace("\"127.0.0.1:2379\"", "endpoint");
    let program = program.replace("tokio::signal::ctrl_c()", "interrupt");

    assert!(page("crates/cli/tests/it/rust_examples.rs").contains(&program), "{program}");
}

#[rustfmt::skip]
async fn lead(client: &Client, stop: impl Future<Output = ()>) -> Result<(), Error> {
    let plan = async |term: Term| {
        while term.check().is_ok() {
            client.put("plan", "mine").await?; // refused once another process leads
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok::<(), Error>(())
    };
    client.candidate("planner").value("10.0.0.7:8080").run_as_leader(stop, plan).await?;
    Ok(())
}

#[tokio::test]
async fn the_leader_of_the_clients_readme_writes_and_steps_down_at_its_stop() {
    let readme = page("crates/client/README.md");
    let example = &readme[readme.find("async fn lead(").unwrap()..];
    let (example, _) = example.split_once("```").unwrap();
    assert!(page("crates/cli/tests/it/rust_examples.rs").contains(example), "{example}");

    let server = TestServer::start().await;
    let client = server.client();
    let has_written = until("it has written", async || client.get("plan").await.unwrap().is_some());
    lead(client, has_written).await.unwrap();

    let is_free = async || client.lock_info("planner").await.unwrap().holders.is_empty();
    until("it has stepped down", is_free).await;
}

#[tokio::test]
async fn a_handler_in_the_form_of_the_clients_readme_can_capture_a_pool() {
    let server = TestServer::start().await;
    let mails = server.client().queue("mails");
    mails.enqueue(NewJob::new("ada")).await.unwrap();
    let pool = server.client().clone();

    let worker = mails.work(async move |job| {
        let address = job.payload_str().unwrap().to_owned();
        pool.put(address, "sent").await?;
        Ok::<(), Error>(())
    });

    let is_sent = async || server.client().get("ada").await.unwrap().is_some();
    worker.run_until(until("the mail is sent", is_sent)).await.unwrap();
}

#[rustfmt::skip]
#[tokio::test]
async fn the_guides_leader_writes_and_its_address_is_known() -> Result<(), Error> {
    let server = TestServer::start().await;
    let client = server.client();
    let written_token = AtomicU64::new(0);
    let write_prices = async |token| {
        written_token.store(token, Ordering::Relaxed);
        Ok::<(), Error>(())
    };

    let pricing = client.follow_leader("pricing").await?;

    let leader_address = || Option::as_ref(&pricing.get()).map(|leader| leader.value.clone());
    assert_eq!(leader_address(), None);

    let stop = until("it leads", async || {
        written_token.load(Ordering::Relaxed) > 0
            && leader_address().as_deref() == Some("10.0.0.7:8080")
    });
    let schedule = async |term: Term| {
        while term.check().is_ok() {
            write_prices(term.token()).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok::<(), Error>(())
    };
    client.candidate("pricing").value("10.0.0.7:8080").run_as_leader(stop, schedule).await?;

    until("nobody leads", async || leader_address().is_none()).await;
    Ok(())
}

#[rustfmt::skip]
#[tokio::test]
async fn the_guides_price_follows_the_margin_but_not_a_bad_one() -> Result<(), Error> {
    let server = TestServer::start().await;
    let client = server.client();
    let directory = tempfile::tempdir().unwrap();
    let margin_file = directory.path().join("margin.last");
    let publish = async |content: &str| {
        let key = "pricing/margin".into();
        let content = content.to_owned();
        client.change(v1::ConfigPublishRequest { key, content, ..Default::default() }).await
    };

    #[derive(serde::Deserialize)]
    struct Margin {
        percent: f64,
    }

    let setting = client.settings("pricing/margin").default(r#"{"percent": 10}"#);
    let opening = setting.cache(margin_file).open(|content| {
        match serde_json::from_slice::<Margin>(content)?.percent {
            percent @ 0.0..=100.0 => Ok(percent),
            _ => Err("percent must be from 0 to 100".into()),
        }
    });
    let margin = opening.await?;

    let price = |cost: f64| cost * (100.0 + *margin.get()) / 100.0;
    let has_price = |expected: f64| (price(100.0) - expected).abs() < 0.001;
    assert!(has_price(110.0));

    publish(r#"{"percent": 20}"#).await?;
    until("the margin has changed", async || has_price(120.0)).await;

    publish(r#"{"percent": 2000}"#).await?;
    until("the margin is refused", async || margin.is_stale()).await;
    assert!(has_price(120.0));
    Ok(())
}

#[rustfmt::skip]
#[tokio::test]
async fn the_guides_caller_finds_an_instance_until_it_shuts_down() -> Result<(), Error> {
    let server = TestServer::start().await;
    let client = server.client();

    let pricing = client.registry().follow("pricing").await?;

    let price_url = || pricing.get().pick().map(|one| format!("http://{}/prices", one.authority()));
    assert_eq!(price_url(), None);

    let is_known = async || price_url().as_deref() == Some("http://10.0.0.7:8080/prices");
    let sigterm = until("the instance is known", is_known);
    let shut_down_server = async || {
        assert!(client.registry().find("pricing").await.unwrap().instances.is_empty());
    };
    let registry = client.registry();
    let registration = registry.register("pricing", "pricing-1", "10.0.0.7", 8080).await?;
    sigterm.await;

    if let Err(error) = registration.deregister().await {
        eprintln!("{error}"); // in an outage, the instance expires instead
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    shut_down_server().await;
    Ok(())
}

/// The lines that [`readme_program`] has printed.
static PRINTED: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[rustfmt::skip]
async fn readme_program(endpoint: &str, interrupt: impl Future) -> Result<(), Box<dyn std::error::Error>> {
    macro_rules! println {
        ($($argument:tt)*) => {{
            let line = format!($($argument)*);
            PRINTED.lock().unwrap().push(line);
        }};
    }

    let client = Client::connect([endpoint]).await?;

    // Charge once. `Retry` is safe if your provider gets the effect key as its idempotency key.
    let charges = client.idempotent("charges").on_unknown(OnUnknown::Retry);
    let charge = charges.run("order-1", async |attempt| {
        println!("charging with key {}", attempt.effect_key());
        Ok(StoredResult::new("receipt"))
    });
    println!("{:?}", charge.await?.result.body);

    // Write under a lock. The server refuses the write if the lock was lost.
    let session = client.session().await?;
    let lock = session.lock("jobs/nightly").await?;
    client.put("report", "done").require_lock(&lock).await?;
    session.end().await?;

    // Add a job once, and run a worker until Ctrl-C.
    let mails = client.queue("mails");
    mails.enqueue(NewJob::new("ada").key("welcome-ada")).await?;
    let worker = mails.work(async move |job| {
        println!("mail to {}", job.payload_str().ok_or("not text")?);
        Ok::<(), &str>(())
    });
    worker.run_until(async { _ = interrupt.await }).await?;
    Ok(())
}

#[tokio::test]
async fn the_second_run_of_the_readme_prints_the_receipt_without_a_charge_or_a_mail() {
    let server = TestServer::start().await;
    let endpoint = server.endpoint();
    let mail = server.client().queue("mails").job("welcome-ada");
    let run = async || {
        let is_sent = async { mail.result().wait(HOUR).await.unwrap() };
        within_limit(readme_program(endpoint, is_sent)).await.unwrap();
        std::mem::take(&mut *PRINTED.lock().unwrap())
    };

    let first = run().await;
    let second = run().await;

    assert!(first[0].starts_with("charging with key "), "{first:?}");
    assert_eq!(first[1..], ["b\"receipt\"", "mail to ada"]);
    assert_eq!(second, ["b\"receipt\""]);
}

#[tokio::test]
#[rustfmt::skip]
async fn the_guides_holder_writes_under_its_lock() -> Result<(), Error> {
    let server = TestServer::start().await;
    let (endpoint, result) = (server.endpoint(), "42 orders");

    let client = tenure_client::Client::connect([endpoint]).await?;
    let session = client.session().ttl(Duration::from_secs(15)).await?;
    let guard = session.lock("jobs/nightly").wait(Duration::from_secs(30)).await?;
    // Refused if another client holds the lock by now, whatever this process believes.
    client.put("report", result).require_lock(&guard).await?;

    assert_eq!(client.get("report").await?.unwrap().value, result);
    Ok(())
}

#[tokio::test]
#[rustfmt::skip]
async fn a_transfer_holds_both_accounts() -> Result<(), Error> {
    let server = TestServer::start().await;
    let session = server.client().session().ttl(HOUR).await?;
    let rival = server.client().session().ttl(HOUR).await?;

    let both = session.acquire_many(["accounts/ann", "accounts/bob"])
        .wait(Duration::from_secs(10)).await?;

    for account in ["accounts/ann", "accounts/bob"] {
        assert_eq!(rival.lock(account).await.unwrap_err().code(), Some(Code::Held));
    }
    both.release().await
}

#[tokio::test]
async fn a_caller_picks_a_registered_instance() -> Result<(), Error> {
    let tenure = TestServer::start().await;
    let client = tenure.client();
    let registry = client.registry();
    let _instance = registry.register("invoices", "first", "10.0.0.7", 8080).await?;

    let invoices = client.registry().follow("invoices").await?;
    let server = invoices.get().pick().map(|server| server.authority());

    assert_eq!(server.as_deref(), Some("10.0.0.7:8080"));
    Ok(())
}

/// The card of an order. With `timeout`, the provider charges it, and then gives no response.
type Order = String;

/// The provider's receipt differs for each charge.
async fn charge(order: &Order, _effect_key: impl AsRef<str>) -> Response {
    static CHARGES: AtomicU64 = AtomicU64::new(0);

    match order.as_str() {
        "timeout" => StatusCode::GATEWAY_TIMEOUT.into_response(),
        _ => (StatusCode::CREATED, CHARGES.fetch_add(1, Ordering::SeqCst).to_string())
            .into_response(),
    }
}

async fn find_charge(_effect_key: &str) -> std::io::Result<Option<&'static str>> {
    Ok(Some("the receipt that was found"))
}

#[rustfmt::skip]
fn shop(client: Client) -> Router {
    let transactions = from_fn(async |request: Request, next: Next| next.run(request).await);

    let user = |request: &Parts| request.headers.get("x-user")?.to_str().ok().map(str::to_owned);
    let keys = IdempotencyLayer::new(&client, user).service("shop");
    let app = Router::new().route("/orders", post(create_order)).layer(transactions).layer(keys);

    async fn create_order(Extension(attempt): Extension<Attempt>, Json(order): Json<Order>) -> Response {
        // With this as its idempotency key, the payment provider detects a second attempt.
        charge(&order, attempt.effect_key()).await
    }

    app
}

#[rustfmt::skip]
fn with_lookup(keys: IdempotencyLayer) -> IdempotencyLayer {
    let keys = keys.settle(|unknown, _request| async move {
        Ok(match find_charge(&unknown.effect_key).await? {
            Some(receipt) => Some(Decision::Complete(StoredResult::new(receipt).status(201))),
            // This provider ends each request within 60 s, so wait for twice as long.
            None => (unknown.age.as_secs() > 120).then_some(Decision::Release),
        })
    });
    keys.wait(HOUR)
}

/// Returns the status and the body of the response.
async fn order(app: &Router, user: &str, card: &str) -> (u16, String) {
    let request = Request::post("/orders")
        .header("x-user", user)
        .header("idempotency-key", "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60")
        .header("content-type", "application/json")
        .body(Body::from(format!("\"{card}\"")));
    let response = within_limit(app.clone().call(request.unwrap())).await.unwrap();

    let status = response.status().as_u16();
    let body = within_limit(to_bytes(response.into_body(), usize::MAX)).await.unwrap();
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test]
async fn the_layer_charges_once_for_each_user_and_key() {
    let server = TestServer::start().await;
    let app = shop(server.client().clone());

    let first = order(&app, "ada", "visa").await;
    let retry = order(&app, "ada", "visa").await;
    let other_user = order(&app, "bob", "visa").await;

    assert_eq!(first.0, 201);
    assert_eq!(retry, first);
    assert_ne!(other_user, first);
}

#[tokio::test]
async fn after_a_timeout_the_retry_gets_the_receipt_that_was_looked_up() {
    let server = TestServer::start().await;
    let keys = IdempotencyLayer::new(server.client(), |_| Some("ada".to_owned())).service("shop");
    let create_order = async |Json(order): Json<Order>| charge(&order, "").await;
    let app = Router::new().route("/orders", post(create_order)).layer(with_lookup(keys));

    let first = order(&app, "ada", "timeout").await;
    let retry = order(&app, "ada", "timeout").await;

    assert_eq!(first.0, 504);
    assert_eq!(retry, (201, "the receipt that was found".to_owned()));
}
