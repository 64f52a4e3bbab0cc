//! How to test a retry, a crash and a lost lock. Copy this file, and add `tenure-client` with the
//! feature `testing` to your `[dev-dependencies]`.

use std::sync::atomic::{AtomicU32, Ordering};

use tenure_client::testing::TestServer;
use tenure_client::{Client, Code, RunError, RunOutcome, StoredResult};

/// The code under test: it charges each order once.
async fn pay(
    client: &Client,
    order: u64,
    charge: impl AsyncFnOnce(),
) -> Result<RunOutcome, RunError> {
    let work = async |_| {
        charge().await;
        Ok(StoredResult::new("paid"))
    };
    client.idempotent("payments").run(order, work).await
}

#[tokio::test]
async fn a_retry_does_not_charge_again() {
    let server = TestServer::start().await;
    let charges = AtomicU32::new(0);
    let charge = async || {
        charges.fetch_add(1, Ordering::SeqCst);
    };

    let first = pay(server.client(), 42, charge).await.unwrap();
    let retry = pay(server.client(), 42, charge).await.unwrap();

    assert_eq!(retry.result, first.result);
    assert_eq!(charges.into_inner(), 1);
}

#[tokio::test]
async fn after_a_crash_the_next_caller_must_reconcile() {
    let server = TestServer::start().await;
    let (charging, is_charging) = tokio::sync::oneshot::channel();
    let hang = async || {
        charging.send(()).unwrap();
        std::future::pending().await
    };
    // The payment is dropped in the middle of the charge.
    tokio::select! {
        ended = pay(server.client(), 42, hang) => panic!("the charge should hang: {ended:?}"),
        _ = is_charging => {}
    }
    server.expire_attempt(42).await;

    let retry = pay(server.client(), 42, async || panic!("charged twice")).await;

    assert!(
        matches!(retry, Err(RunError::Service(error)) if error.code() == Some(Code::NeedsReconcile))
    );
}

#[tokio::test]
async fn the_holder_of_a_lost_lock_cannot_write() {
    let server = TestServer::start().await;
    let session = server.client().session().await.unwrap();
    let lock = session.lock("report").await.unwrap();

    server.revoke_lock("report").await;
    lock.lost().await;

    assert!(server.client().put("report/last", "late").require_lock(&lock).await.is_err());
    assert!(server.client().get("report/last").await.unwrap().is_none());
}
