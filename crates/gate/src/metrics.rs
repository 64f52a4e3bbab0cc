//! Counts requests by their outcome, for Prometheus.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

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

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    outcomes: [AtomicU64; NAMES.len()],
    pub(crate) connections: AtomicU64,
}

impl Metrics {
    pub(crate) fn count(&self, outcome: Outcome) {
        self.outcomes[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The metrics in the text format of Prometheus.
    pub(crate) fn text(&self) -> String {
        let name = "tenure_gate_requests_total";
        let mut text = format!("# HELP {name} Requests by outcome.\n# TYPE {name} counter\n");
        for (outcome, count) in NAMES.iter().zip(&self.outcomes) {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{name}{{outcome=\"{outcome}\"}} {}", count.load(Ordering::Relaxed));
        }
        let name = "tenure_gate_connections";
        let open = self.connections.load(Ordering::Relaxed);
        let _ = writeln!(text, "# HELP {name} Open client connections.\n# TYPE {name} gauge\n{name} {open}");
        text
    }
}
