//! Crashes of steps that an application's test has asked for (feature `testing`).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_wire::tenure::v1;
use tokio::time::{sleep, timeout};

use crate::once::failure::RetryableError;
use crate::once::idempotent::{Attempt, RunError};
use crate::transport::client::Client;

/// The timeout for anything that a test waits for. It is generous, because CI machines stall.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(20);
const SHORTEST_LEASE: Duration = Duration::from_secs(1);

/// The steps that a test has named, and that have not run since.
static PLANNED_CRASHES: Mutex<Vec<PlannedCrash>> = Mutex::new(Vec::new());

#[derive(PartialEq)]
struct PlannedCrash {
    /// Identifies the server, because tests run in parallel.
    issuer: String,
    step: String,
}

pub(crate) fn plan_crash(issuer: &str, step: &str) {
    planned_crashes().push(PlannedCrash { issuer: issuer.to_owned(), step: step.to_owned() });
}

/// Forgets the crashes that are still planned for a server, and returns the names of their steps.
pub(crate) fn take_unused_crashes(issuer: &str) -> Vec<String> {
    let mut crashes = planned_crashes();
    crashes.extract_if(.., |crash| crash.issuer == issuer).map(|crash| crash.step).collect()
}

/// Lets the attempt of a step expire, if a test has asked for that.
pub(crate) async fn crash_if_planned(client: &Client, attempt: &Attempt) -> Result<(), RunError> {
    let crash = PlannedCrash {
        issuer: client.issuer_of_tokens(),
        step: step_name(attempt.key()).to_owned(),
    };
    if planned_crashes().extract_if(.., |planned| *planned == crash).next().is_none() {
        return Ok(());
    }

    expire_lease(client, attempt).await;
    Err(RunError::Work(
        RetryableError::new("a test has crashed the step").delay(Duration::ZERO).into(),
    ))
}

pub(crate) async fn expire_lease(client: &Client, attempt: &Attempt) {
    attempt.stop_heartbeats();
    attempt.heartbeat(Some(SHORTEST_LEASE), None).await.expect("the attempt is still running");

    let records = client.idempotent(attempt.scope());
    let is_running = |record: v1::IdempotencyRecord| {
        record.state == "running" && record.attempt == attempt.token()
    };
    let expiry = async {
        while records.get(attempt.key()).await.is_ok_and(is_running) {
            sleep(POLL_EVERY).await;
        }
    };
    timeout(TIMEOUT, expiry).await.expect("the attempt has not expired");
}

fn planned_crashes() -> MutexGuard<'static, Vec<PlannedCrash>> {
    PLANNED_CRASHES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn step_name(key: &str) -> &str {
    key.rsplit_once('@').map_or(key, |(name, _)| name)
}
