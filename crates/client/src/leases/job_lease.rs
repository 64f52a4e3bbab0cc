//! The lease of a delivered job, as its worker sees it.
//!
//! The server's leases stand still during an outage, so a lease that has run out on the worker's
//! clock may still be valid. Unlike a session, it is therefore not lost at its deadline, but only
//! once the handler has been told to stop. Until then, an accepted heartbeat revives it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::leases::lease::{LeaseTiming, LostReason};
use crate::transport::clock::BootTime;

/// Timers stop while the machine is suspended, so a wait reads the clock at least this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// Who sends the heartbeats of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supervision {
    /// The program has received the job without a worker.
    Manual,
    /// A worker is running the handler.
    Running,
    /// The worker no longer waits for the handler.
    Over,
}

#[derive(Debug)]
pub(crate) struct JobLease {
    job_id: String,
    state: watch::Sender<JobLeaseState>,
}

#[derive(Debug)]
struct JobLeaseState {
    timing: LeaseTiming,
    /// When the last accepted heartbeat was sent.
    renewed_at: BootTime,
    lost: Option<LostReason>,
    supervision: Supervision,
    is_cancel_requested: bool,
}

impl JobLeaseState {
    fn deadline(&self) -> BootTime {
        self.renewed_at.plus(self.timing.usable())
    }

    /// Whether the deadline has passed, although a heartbeat could still revive the lease.
    fn is_in_doubt(&self) -> bool {
        self.lost.is_none() && BootTime::now() >= self.deadline()
    }
}

impl JobLease {
    pub(crate) fn new(job_id: String, ttl: Duration, began: BootTime) -> Self {
        let timing = LeaseTiming::of(ttl);
        let state = JobLeaseState {
            timing,
            renewed_at: began,
            lost: None,
            supervision: Supervision::Manual,
            is_cancel_requested: false,
        };
        Self { job_id, state: watch::Sender::new(state) }
    }

    pub(crate) fn job_id(&self) -> &str {
        &self.job_id
    }

    pub(crate) fn timing(&self) -> LeaseTiming {
        self.state.borrow().timing
    }

    pub(crate) fn renewed_at(&self) -> BootTime {
        self.state.borrow().renewed_at
    }

    pub(crate) fn deadline(&self) -> BootTime {
        self.state.borrow().deadline()
    }

    pub(crate) fn supervision(&self) -> Supervision {
        self.state.borrow().supervision
    }

    pub(crate) fn set_supervision(&self, supervision: Supervision) {
        self.state.send_modify(|state| state.supervision = supervision);
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        self.state.borrow().is_cancel_requested
    }

    pub(crate) fn request_cancel(&self) {
        self.state.send_modify(|state| state.is_cancel_requested = true);
    }

    /// Records an accepted heartbeat.
    pub(crate) fn renewed(&self, sent: BootTime, ttl: Duration) {
        self.state.send_modify(|state| {
            if state.lost.is_none() && sent >= state.renewed_at {
                state.renewed_at = sent;
                state.timing = LeaseTiming::of(ttl);
            }
        });
    }

    pub(crate) fn end(&self, reason: LostReason) {
        self.state.send_modify(|state| state.lost = Some(reason));
    }

    /// Whether the lease is valid now. Unlike [`JobLease::check`], this has no lasting effect.
    pub(crate) fn is_valid(&self) -> bool {
        let state = self.state.borrow();
        state.lost.is_none() && !state.is_in_doubt()
    }

    /// Checks the lease on behalf of the handler. After a failure, the lease stays lost.
    pub(crate) fn check(&self) -> Result<(), LostReason> {
        self.state.send_if_modified(|state| {
            let has_run_out = state.is_in_doubt();
            if has_run_out {
                state.lost = Some(LostReason::DeadlinePassed {
                    after: BootTime::now().since(state.renewed_at),
                });
            }
            has_run_out
        });
        self.state.borrow().lost.clone().map_or(Ok(()), Err)
    }

    /// Checks the lease for work that no other worker can begin, so that the deadline is
    /// irrelevant.
    pub(crate) fn check_ignoring_deadline(&self) -> Result<(), LostReason> {
        match &self.state.borrow().lost {
            None | Some(LostReason::DeadlinePassed { .. }) => Ok(()),
            Some(reason) => Err(reason.clone()),
        }
    }

    /// Waits until the lease is not valid.
    pub(crate) async fn expired(&self) {
        while self.is_valid() {
            sleep(self.deadline().since(BootTime::now()).min(CLOCK_INTERVAL)).await;
        }
    }

    /// Waits until at least half of the lease is left. For a lost or cancelled job, that is never.
    pub(crate) async fn wait_until_safe(&self) {
        let is_safe = |state: &JobLeaseState| {
            let used = BootTime::now().since(state.renewed_at);
            let has_ended = state.lost.is_some() || state.is_cancel_requested;
            !has_ended && used < state.timing.at_risk_after()
        };
        // `self` has the sender, so this cannot fail.
        let _ = self.state.subscribe().wait_for(is_safe).await;
    }

    /// If the deadline has passed, waits until the worker's heartbeats show whether the lease
    /// still holds.
    pub(crate) async fn resolve_doubt(&self) {
        let is_resolved = |state: &JobLeaseState| {
            !state.is_in_doubt() || state.supervision != Supervision::Running
        };
        // `self` has the sender, so this cannot fail.
        let _ = self.state.subscribe().wait_for(is_resolved).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn run_out() -> JobLease {
        JobLease::new(String::new(), Duration::ZERO, BootTime::now())
    }

    #[test]
    fn a_heartbeat_revives_a_lease_unless_the_handler_was_told() {
        let unnoticed = run_out();
        assert!(!unnoticed.is_valid());
        assert_eq!(unnoticed.check_ignoring_deadline(), Ok(()));
        unnoticed.renewed(BootTime::now(), HOUR);
        assert_eq!(unnoticed.check(), Ok(()));

        let told = run_out();
        assert!(told.check().is_err());
        told.renewed(BootTime::now(), HOUR);
        assert!(told.check().is_err());
        assert_eq!(told.check_ignoring_deadline(), Ok(()));

        told.end(LostReason::EndedByServer);
        assert!(told.check_ignoring_deadline().is_err());
    }
}
