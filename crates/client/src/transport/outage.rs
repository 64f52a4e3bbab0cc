//! What counts as an outage, and whether one is going on, so that programs can show their users
//! why nothing is happening.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::transport::error::{Code, Error};

/// How long an outage must last to be reported, so that a restart or an election goes unreported.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// Whether the cluster does not serve at the moment, as opposed to refusing this client or this
/// call. All clients agree on that: see `tests/clients/conformance/outages.json`.
pub(crate) fn is_outage(error: &Error, has_certificate_problem: bool) -> bool {
    match error {
        Error::Unavailable { .. } => !has_certificate_problem,
        Error::Unknown { .. } | Error::NotApplied { .. } => true,
        Error::Refused(problem) => matches!(
            problem.code,
            Code::NoQuorum | Code::RateLimited | Code::StoreUnavailable | Code::Timeout
        ),
        Error::Lost(_) | Error::AttemptEnded | Error::Invalid(_) | Error::Protocol(_) => false,
    }
}

/// How the last call of some work has ended. The work's own error type may hide its cause.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastCall(Arc<AtomicBool>);

impl LastCall {
    pub(crate) fn has_met_outage(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

tokio::task_local! {
    static OBSERVERS: Vec<LastCall>;
}

/// Runs `work`, and reports the end of each of its calls to the observers.
pub(crate) async fn observe<F: Future>(observers: Vec<LastCall>, work: F) -> F::Output {
    OBSERVERS.scope(observers, work).await
}

pub(crate) fn note_call(has_met_outage: bool) {
    let _ = OBSERVERS.try_with(|observers| {
        observers.iter().for_each(|last| last.0.store(has_met_outage, Ordering::Relaxed));
    });
}

/// The callback of [`crate::ClientOptions::on_outage`]. It is called with the reason when an outage
/// begins, and with `None` when it is over.
pub(crate) type Listener = fn(Option<&str>);

/// The current outage, if there is one.
#[derive(Debug)]
pub(crate) struct Outage {
    listener: Option<Listener>,
    reported_after: Duration,
    current: Mutex<Option<OutageStart>>,
    /// The reason for the outage, from the first failure until the next response. Only set if there
    /// is no listener.
    reason: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct OutageStart {
    first: Instant,
    is_reported: bool,
}

impl Outage {
    pub(crate) fn new(listener: Option<Listener>) -> Self {
        Self {
            listener,
            reported_after: REPORTED_AFTER,
            current: Mutex::new(None),
            reason: watch::Sender::default(),
        }
    }

    /// Subscribes to the reason for the current outage. It is only set if the client has no
    /// listener.
    pub(crate) fn unreported(&self) -> watch::Receiver<Option<String>> {
        self.reason.subscribe()
    }

    /// Records that no endpoint responded to a request.
    pub(crate) fn record_failure(&self, reason: &str) {
        let Some(listener) = self.listener else {
            self.reason.send_replace(Some(reason.to_owned()));
            return;
        };
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let since = current
            .get_or_insert_with(|| OutageStart { first: Instant::now(), is_reported: false });
        if !since.is_reported && since.first.elapsed() >= self.reported_after {
            since.is_reported = true;
            listener(Some(reason));
        }
    }

    /// Records that an endpoint responded, which ends the outage.
    pub(crate) fn record_success(&self) {
        let Some(listener) = self.listener else {
            self.reason.send_if_modified(|reason| reason.take().is_some());
            return;
        };
        let ended = self.current.lock().unwrap_or_else(PoisonError::into_inner).take();
        if ended.is_some_and(|since| since.is_reported) {
            listener(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::error::{LostReason, Problem};
    use std::sync::atomic::AtomicUsize;

    static BEGAN: AtomicUsize = AtomicUsize::new(0);
    static ENDED: AtomicUsize = AtomicUsize::new(0);

    #[test]
    fn outages_are_those_of_the_shared_table() {
        let file =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clients/conformance/outages.json");
        let table: serde_json::Value =
            serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();

        for row in table["errors"].as_array().unwrap() {
            let kind = row["kind"].as_str().unwrap();
            let error = match kind {
                "unavailable" | "certificate" => Error::Unavailable { reason: String::new() },
                "unknown" => Error::Unknown { request: "put", reason: String::new() },
                "lost" => Error::Lost(LostReason::TakenAway),
                "invalid" => Error::Invalid(String::new()),
                // The type of the argument excludes errors of other libraries.
                "foreign" => continue,
                other => panic!("unknown kind {other}"),
            };
            assert_eq!(row["outage"], is_outage(&error, kind == "certificate"), "{kind}");
        }

        for (list, expected) in [("outage", true), ("other", false)] {
            for name in table["refusals"][list].as_array().unwrap() {
                let code = Code::from_name(name.as_str().unwrap());
                let problem = Problem { code, retryable: !expected, ..Problem::default() };
                assert_ne!(code, Code::Other, "{name}");
                assert_eq!(
                    is_outage(&Error::Refused(Box::new(problem)), false),
                    expected,
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn the_start_and_end_of_an_outage_are_each_reported_once() {
        let mut outage = Outage::new(Some(|reason| {
            if reason.is_some() { &BEGAN } else { &ENDED }.fetch_add(1, Ordering::Relaxed);
        }));
        let reported = || (BEGAN.load(Ordering::Relaxed), ENDED.load(Ordering::Relaxed));
        outage.reported_after = Duration::from_secs(3_600);
        outage.record_failure("refused");
        outage.record_success();
        assert_eq!(reported(), (0, 0), "a short outage is not reported");
        outage.reported_after = Duration::ZERO;
        (0..3).for_each(|_| outage.record_failure("refused"));
        assert_eq!(reported(), (1, 0));
        outage.record_success();
        outage.record_success();
        assert_eq!(reported(), (1, 1));
    }
}
