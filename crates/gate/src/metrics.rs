//! Counts requests by their outcome, for Prometheus.

use prometheus::core::Collector as _;
use prometheus::{IntCounterVec, IntGauge, Opts, TextEncoder};

macro_rules! outcomes {
    ($($(#[$doc:meta])* $outcome:ident = $name:literal,)*) => {
        /// The outcome of a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Outcome {
            $($(#[$doc])* $outcome,)*
        }

        const NAMES: &[&str] = &[$($name),*];
    };
}

outcomes! {
    /// The request had no idempotency key, so it was simply forwarded.
    Passed = "passed",
    /// The request ran, and its response is stored.
    Executed = "ran",
    /// The request got a stored response.
    Replayed = "replayed",
    /// The application did nothing, so the idempotency key can be used again.
    Released = "released",
    /// It is unknown whether the request ran.
    Unknown = "unknown",
    /// The first request with the same idempotency key is still running.
    InFlight = "in_flight",
    /// The idempotency key was already used for a different request.
    Mismatch = "mismatch",
    /// The outcome of an earlier request with the same key is unknown.
    Undecided = "undecided",
    /// The request's fencing token is stale.
    Fenced = "fenced",
    /// The Tenure server or the application could not be reached.
    Unavailable = "unavailable",
    /// The request was invalid.
    Refused = "refused",
}

impl Outcome {
    /// The outcome under which a rejection of this kind is counted.
    pub(crate) fn of(kind: &str) -> Self {
        match kind {
            "in-flight" => Self::InFlight,
            "mismatch" => Self::Mismatch,
            "needs-reconcile" => Self::Undecided,
            "guard:fenced" => Self::Fenced,
            "unavailable" | "upstream-unreachable" | "outcome-unknown" => Self::Unavailable,
            _ => Self::Refused,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Metrics {
    requests: IntCounterVec,
    pub(crate) connections: IntGauge,
}

impl Default for Metrics {
    fn default() -> Self {
        let requests = Opts::new("tenure_gate_requests_total", "Requests by outcome.");
        let requests = IntCounterVec::new(requests, &["outcome"]).expect("the names are valid");
        // An alert on an increase misses the first request of a series that does not start at zero.
        for outcome in NAMES {
            requests.with_label_values(&[outcome]);
        }
        let connections = IntGauge::new("tenure_gate_connections", "Open client connections.");
        Self { requests, connections: connections.expect("the name is valid") }
    }
}

impl Metrics {
    pub(crate) fn count(&self, outcome: Outcome) {
        self.requests.with_label_values(&[NAMES[outcome as usize]]).inc();
    }

    /// The metrics in the text format of Prometheus.
    pub(crate) fn text(&self) -> String {
        let families = [self.requests.collect(), self.connections.collect()].concat();
        TextEncoder.encode_to_string(&families).expect("every family has a name and a sample")
    }
}
