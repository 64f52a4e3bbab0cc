//! Metrics: counts of events since this member started.
//!
//! No decision depends on the metrics, and they are in neither snapshots nor the checksum. They
//! differ between members: after loading a snapshot, a member has not applied the entries before
//! it.

use crate::entry::calls::CallReply;
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::rule_error::RuleErrorCode;
use std::collections::BTreeMap;
use tenure_wire::tenure::v1::{self, idempotency_begin_reply::Result as BeginResult};

/// Upper bounds of the buckets of [`WaitHistogram`], in milliseconds. Longer waits are in the last
/// bucket.
pub const WAIT_BOUNDS_MS: [u64; 11] =
    [1, 5, 10, 50, 100, 500, 1_000, 5_000, 10_000, 60_000, 600_000];

/// The outcomes of attempts to begin a request with an idempotency key.
pub const BEGIN_OUTCOMES: [&str; 5] = ["granted", "replay", "in_flight", "mismatch", "reconcile"];

/// The kinds of objects that a stale token can belong to.
pub const FENCED_KINDS: [&str; 7] =
    ["lock", "requirement", "job", "attempt", "reservation", "instance", "other"];

/// A histogram of how long callers waited before they were served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitHistogram {
    pub counts: [u64; WAIT_BOUNDS_MS.len() + 1],
    pub sum_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineMetrics {
    /// The number of stale tokens, by the kind of object that they belong to.
    pub fenced: BTreeMap<&'static str, u64>,
    /// The number of idempotency `begin` calls by outcome, indexed like `BEGIN_OUTCOMES`.
    pub begins: [u64; BEGIN_OUTCOMES.len()],
    /// Deliveries of jobs, and how many of them were not the first one.
    pub deliveries: u64,
    pub redeliveries: u64,
    /// How long callers waited for locks, in log time.
    pub lock_waits: WaitHistogram,
}

/// Whether the facts of a stale receipt say that its own delivery has done the job.
fn is_done_by_caller(facts: &[(impl AsRef<str>, impl AsRef<str>)]) -> bool {
    let fact = |wanted| {
        facts.iter().find(|(name, _)| name.as_ref() == wanted).map(|(_, value)| value.as_ref())
    };
    fact("state") == Some("done") && fact("newest") == fact("presented")
}

impl MachineMetrics {
    /// Counts a refused call. `token_kind` is the kind of object that the call's tokens belong to.
    pub(crate) fn record_rejection(&mut self, token_kind: &'static str, rejection: &Rejection) {
        match rejection.cause() {
            Rejection::Fenced { .. } => self.record_fenced(token_kind),
            Rejection::Refused(refusal) => match (refusal.code, token_kind) {
                // A worker sends heartbeats until the response to its ack, which may wait for a
                // job.
                (RuleErrorCode::Fenced, "job") if is_done_by_caller(&refusal.facts) => {}
                (RuleErrorCode::Fenced, _) => self.record_fenced(token_kind),
                (RuleErrorCode::Mismatch, "attempt") => self.begins[3] += 1,
                (RuleErrorCode::NeedsReconcile, "attempt") => self.begins[4] += 1,
                _ => {}
            },
            _ => {}
        }
    }

    pub(crate) fn record_fenced(&mut self, kind: &'static str) {
        *self.fenced.entry(kind).or_default() += 1;
    }

    /// Counts a successful reply, whether it was immediate or followed a wait.
    pub(crate) fn record_reply(&mut self, reply: &OpReply) {
        let OpReply::Call(call_reply) = reply else { return };
        match &**call_reply {
            CallReply::JobReceive(received) | CallReply::JobAck(received) => {
                self.record_received(received)
            }
            CallReply::IdempotencyBegin(v1::IdempotencyBeginReply {
                result: Some(begun), ..
            }) => match begun {
                BeginResult::Granted(_) => self.begins[0] += 1,
                BeginResult::Replay(_) => self.begins[1] += 1,
                BeginResult::InFlight(_) => self.begins[2] += 1,
            },
            _ => {}
        }
    }

    fn record_received(&mut self, record_received: &v1::ReceiveReply) {
        self.deliveries += record_received.jobs.len() as u64;
        self.redeliveries +=
            record_received.jobs.iter().filter(|job| job.attempt > 1).count() as u64;
        for _ in record_received
            .settled
            .iter()
            .filter(|settled| settled.error.as_ref().is_some_and(|e| e.code == "FENCED"))
        {
            self.record_fenced("job");
        }
    }

    pub(crate) fn record_lock_wait(&mut self, waited_ms: u64) {
        let bucket = WAIT_BOUNDS_MS.partition_point(|bound| *bound < waited_ms);
        self.lock_waits.counts[bucket] += 1;
        self.lock_waits.sum_ms += waited_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_fall_into_buckets() {
        let mut metrics = MachineMetrics::default();
        for waited in [0, 1, 2, 600_000, 600_001] {
            metrics.record_lock_wait(waited);
        }
        let counts = metrics.lock_waits.counts;
        assert_eq!((counts[0], counts[1], counts[10], counts[11]), (2, 1, 1, 1));
        assert_eq!(metrics.lock_waits.sum_ms, 1_200_004);
    }
}
