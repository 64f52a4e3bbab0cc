//! Refuses the start of a gate whose settings would hide its keys.
//!
//! If the cluster is down, the gate starts for the requests without a key, and the check follows.

use std::time::Duration;

use tenure_client::Code;
use tenure_gate::scope_changes::{ScopeChange, ScopeCheck};
use tokio::sync::watch;

use crate::error::Failure;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct StartCheck {
    check: ScopeCheck,
    accepted: Vec<String>,
    has_passed: watch::Sender<bool>,
}

impl StartCheck {
    pub(super) async fn begin(check: ScopeCheck, accepted: Vec<String>) -> Result<Self, Failure> {
        let has_passed = match check.run(&accepted).await {
            Ok(Some(change)) => return Err(refuse(&change)),
            Ok(None) => true,
            Err(error) if error.code() == Some(Code::Denied) => return Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, "requests with a key get 503 until the kept keys can be read");
                false
            }
        };
        Ok(Self { check, accepted, has_passed: watch::Sender::new(has_passed) })
    }

    pub(super) fn has_passed(&self) -> watch::Receiver<bool> {
        self.has_passed.subscribe()
    }

    /// Repeats a check that could not be made. Never returns unless that fails.
    pub(super) async fn refusal(&self) -> Failure {
        while !*self.has_passed.borrow() {
            match self.check.run(&self.accepted).await {
                Ok(Some(change)) => return refuse(&change),
                Ok(None) => drop(self.has_passed.send_replace(true)),
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        std::future::pending().await
    }
}

fn refuse(ScopeChange { reason, remedy, id }: &ScopeChange) -> Failure {
    Failure::usage(reason).hint(format!(
        "{remedy} to keep those keys. If no client will retry such a request, add \
         `--accept-change {id}`"
    ))
}
